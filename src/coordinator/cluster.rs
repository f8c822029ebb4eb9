//! What a coordinator knows of the cluster it belongs to: the topology, how the members are reached, how long it waits.
//!
//! A node that is alone has none of this: then the coordinator is a branch, not a future.

use std::collections::{BTreeMap, BTreeSet};
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use arc_swap::ArcSwap;
use parking_lot::Mutex;
use smallvec::SmallVec;
use tokio::time::Instant;
use tokio_util::task::TaskTracker;

use crate::causality::Time;
use crate::coordinator::accord::News;
use crate::coordinator::forward::coordinates;
use crate::coordinator::leads::Leads;
use crate::coordinator::quorums::Quorums;
use crate::coordinator::replicated::Journals;
use crate::coordinator::succession::{Age, Succession};
use crate::coordinator::transfer::Transfers;
use crate::hints::Hints;
use crate::membership::Format;
use crate::peer::{CallError, Pace, Terms};
use crate::quorum::{HedgeBudget, Level, Names, Requirement, Seating};
use crate::repair::Courier;
use crate::replica::Failure;
use crate::ring::{ArcPlacement, Replicas, Topology};
use crate::types::{ArcId, DATABASES, Database, Epoch, NodeNumber, SPREAD_DATABASES};
use crate::wire::{KeysAmong, Message};

pub use crate::repair::Answering;

/// The other members, as the coordinator uses them.
pub trait Members: Send + Sync {
    /// How `node` answers, if a request can be sent to it now.
    fn reach(&self, node: NodeNumber) -> Option<Pace>;
    /// Whether a request can be sent to `node` now.
    fn is_reachable(&self, node: NodeNumber) -> bool {
        self.reach(node).is_some()
    }
    /// Sends a request. That it is not answered is known when the deadline has come, at the latest.
    ///
    /// # Errors
    /// It cannot be sent now.
    fn ask(&self, node: NodeNumber, message: &Message, terms: &Terms) -> Result<Answering, CallError>;
    /// How `node` answers: past its usual time another member is asked too.
    fn pace(&self, node: NodeNumber) -> Pace;
    /// Has the cluster agree that all versions of a database, or of every one, are superseded up to `time`; what is answered is
    /// that this node goes by it, or why not: [`Failure::TimedOut`] where it may still be agreed.
    fn flush(
        &self,
        database: Option<Database>,
        time: Time,
    ) -> Pin<Box<dyn Future<Output = Result<(), Failure>> + Send>>;
    /// Whether all of them read `format`.
    fn read(&self, format: Format) -> bool;
    /// Whether `node` is known to read it.
    fn reads(&self, node: NodeNumber, format: Format) -> bool;
    /// Whether they have told this node what time it is.
    fn have_told_time(&self) -> bool;
    /// Whether several members take `node` for down.
    fn is_down(&self, node: NodeNumber) -> bool;
    /// The moving arcs of which `node` has everything, by the epoch that began their move, as far as it has told.
    fn copied(&self, _node: NodeNumber) -> BTreeSet<(Epoch, ArcId)> {
        BTreeSet::new()
    }
    /// A member goes by another topology; what it sent of a newer one, if it did.
    fn meets_topology(&self, node: NodeNumber, encoded: &[u8]);
}

/// Where writes are kept for members that have not acknowledged them.
pub trait KeepHints: Send + Sync {
    /// Keeps a record for `node`, merged with what is kept already. What does not fit is left to repair.
    fn keep(&self, node: NodeNumber, database: Database, key: &[u8], record: &[u8]);
}

impl KeepHints for Hints {
    fn keep(&self, node: NodeNumber, database: Database, key: &[u8], record: &[u8]) {
        Hints::keep(self, node, database, key, record);
    }
}

/// Repair reaches the members as the coordinator does.
impl Courier for Arc<dyn Members> {
    fn is_reachable(&self, node: NodeNumber) -> bool {
        (**self).is_reachable(node)
    }

    fn ask(&self, node: NodeNumber, message: &Message, terms: &Terms) -> Result<Answering, CallError> {
        (**self).ask(node, message, terms)
    }

    fn can_compare(&self, node: NodeNumber) -> bool {
        self.reads(node, Format::EXCHANGE)
    }

    fn can_relay(&self) -> bool {
        self.read(Format::RELAYS)
    }

    fn copied(&self, node: NodeNumber) -> BTreeSet<(Epoch, ArcId)> {
        (**self).copied(node)
    }

    fn can_tell_doubt(&self, node: NodeNumber) -> bool {
        self.reads(node, Format::ASIDE)
    }

    fn can_purge(&self, node: NodeNumber) -> bool {
        self.reads(node, Format::PURGES)
    }

    fn can_sum(&self, node: NodeNumber) -> bool {
        self.reads(node, Format::SUMS)
    }

    fn is_down(&self, node: NodeNumber) -> bool {
        (**self).is_down(node)
    }

    fn meets_topology(&self, node: NodeNumber, encoded: &[u8]) {
        (**self).meets_topology(node, encoded);
    }
}

/// How far past its time a member counts as slow: the resolution of timers.
const PAST: Duration = Duration::from_millis(1);

/// This node has yet to hear from the others what time it is.
const AWAITS_TIME: u8 = 1;
/// Its copies may lack something.
const STANDS_ASIDE: u8 = 2;

/// A topology with what is derived from it once.
pub struct View {
    /// The value that was agreed.
    pub topology: Arc<Topology>,
    /// Where its members sit, as this node counts them.
    pub seating: Seating,
    /// What QUORUM requires of each arc's members.
    quorums: Vec<Arc<Requirement>>,
    /// Whether this node coordinates for every arc.
    pub(super) coordinates_all: bool,
    /// Of the order of its lists.
    pub(super) age: Age,
    pub(super) news: News,
}

/// How a coordinator behaves.
#[derive(Clone, Copy, Debug)]
pub struct ClusterOptions {
    /// How long a read or a write may take.
    pub timeout: Duration,
    /// How far ahead of the clock here the dot of a fresh write may lie.
    pub max_skew: Duration,
    /// Finds the keys of a forwarded command.
    pub keys_among: KeysAmong,
}

/// Counts since the start.
#[derive(Debug, Default)]
pub struct ClusterStats {
    /// Reads that several members were asked for.
    pub reads: AtomicU64,
    /// Writes that were sent to other members.
    pub writes: AtomicU64,
    /// Rounds that asked a majority what it has seen.
    pub queries: AtomicU64,
    /// Records that reads sent to members that lacked them.
    pub write_backs: AtomicU64,
    /// Members asked beside those that were slow.
    pub hedges: AtomicU64,
    /// Writes that some member had not acknowledged when their time was over.
    pub hinted: AtomicU64,
    /// Writes that one member of another data centre took for all there.
    pub relayed: AtomicU64,
    /// Commands sent to members for them to carry out.
    pub forwarded: AtomicU64,
    /// Those of them that went with commands of other connections.
    pub convoyed: AtomicU64,
    /// How often this node took over what is computed from old values.
    pub takeovers: AtomicU64,
    /// Keys that were written once more so that every member takes them.
    pub settled: AtomicU64,
    /// Commands that went by way of a journal.
    pub journaled: AtomicU64,
    /// Keys that were written from a journal that an earlier lead had left.
    pub completed: AtomicU64,
    /// Operations refused because too few members could be reached.
    pub unavailable: AtomicU64,
    /// Operations that too few members answered in time.
    pub timeouts: AtomicU64,
    /// Reads and writes of keys by how they ended.
    pub quorums: Quorums,
}

/// The parts of a [`Cluster`].
pub struct ClusterParts {
    /// This node's number.
    pub me: NodeNumber,
    /// Its data centre.
    pub dc: String,
    /// The topology at the start.
    pub topology: Arc<Topology>,
    /// The other members.
    pub members: Arc<dyn Members>,
    /// Where missed writes are kept.
    pub hints: Arc<dyn KeepHints>,
    /// How to behave.
    pub options: ClusterOptions,
}

/// The cluster as this node's coordinator sees it.
pub struct Cluster {
    // For what is followed up in the background.
    itself: Weak<Cluster>,
    me: NodeNumber,
    dc: String,
    view: ArcSwap<View>,
    succession: Succession,
    leads: Leads,
    journals: Journals,
    transfers: Transfers,
    members: Arc<dyn Members>,
    hints: Arc<dyn KeepHints>,
    options: ClusterOptions,
    stats: ClusterStats,
    hedges: Mutex<HedgeBudget>,
    // Whether others may not have heard of the topology yet.
    pub(super) has_news: AtomicBool,
    // Why this node coordinates nothing, if it does not: a bit for each reason.
    held_back: AtomicU8,
    late: TaskTracker,
}

impl Cluster {
    /// The cluster that this node is a member of.
    #[must_use]
    pub fn new(parts: ClusterParts) -> Arc<Self> {
        let ClusterParts { me, dc, topology, members, hints, options } = parts;
        let seating = Seating::new(topology.members(), &dc);
        let (leads, journals) = (Leads::new(topology.layout().arcs()), Journals::new(topology.layout().arcs()));
        Arc::new_cyclic(|itself| Cluster {
            itself: Weak::clone(itself),
            me,
            dc,
            view: ArcSwap::from_pointee(View::new(me, topology, seating)),
            succession: Succession::default(),
            leads,
            journals,
            transfers: Transfers::default(),
            members,
            hints,
            options,
            stats: ClusterStats::default(),
            hedges: Mutex::default(),
            has_news: AtomicBool::new(true),
            held_back: AtomicU8::new(0),
            late: TaskTracker::new(),
        })
    }

    /// Goes by a newer topology from now on; an older one changes nothing. To be called for one after the other.
    pub fn adopt(&self, topology: Arc<Topology>) {
        let view = self.view();
        if topology.epoch() <= view.topology.epoch() {
            return;
        }
        self.succession.prepare(self.me, &view, &topology);
        let seating = Seating::new(topology.members(), &self.dc);
        let (age, news) = (Age::after(&view, &topology), News::of(&topology, Some(&*view)));
        self.view.store(Arc::new(View { age, news, ..View::new(self.me, topology, seating) }));
        self.has_news.store(true, Ordering::Relaxed);
    }

    pub(super) fn leads(&self) -> &Leads {
        &self.leads
    }

    pub(super) fn journals(&self) -> &Journals {
        &self.journals
    }

    pub(super) fn transfers(&self) -> &Transfers {
        &self.transfers
    }

    pub(super) fn succession(&self) -> &Succession {
        &self.succession
    }

    /// This node's number.
    #[must_use]
    pub fn me(&self) -> NodeNumber {
        self.me
    }

    /// What is agreed now.
    #[must_use]
    pub fn view(&self) -> Arc<View> {
        self.view.load_full()
    }

    /// How it behaves.
    #[must_use]
    pub fn options(&self) -> &ClusterOptions {
        &self.options
    }

    /// Counts since the start.
    #[must_use]
    pub fn stats(&self) -> &ClusterStats {
        &self.stats
    }

    /// How many databases all members know.
    #[must_use]
    pub fn databases(&self) -> u8 {
        if self.members().read(Format::ONLY_SLOTS) { DATABASES } else { SPREAD_DATABASES }
    }

    /// The other members.
    #[must_use]
    pub fn members(&self) -> &dyn Members {
        &*self.members
    }

    /// Waits until no write is followed up any more: to be called when nothing new is begun.
    pub async fn settle(&self) {
        self.late.close();
        self.late.wait().await;
    }

    /// Whether members of other data centres take writes for each other.
    pub(super) fn relays(&self) -> bool {
        self.view.load().seating.is_wide() && self.members.read(Format::RELAYS)
    }

    pub(super) fn hints(&self) -> &Arc<dyn KeepHints> {
        &self.hints
    }

    /// What people call `node`.
    pub(super) fn name(&self, node: NodeNumber) -> String {
        self.view().seating.node(node).into_owned()
    }

    pub(super) fn itself(&self) -> Option<Arc<Cluster>> {
        self.itself.upgrade()
    }

    pub(super) fn late(&self) -> &TaskTracker {
        &self.late
    }

    /// The members of an arc that can be reached, this node first, then those that answer soonest.
    #[cfg(test)]
    pub(super) fn order(&self, placement: &ArcPlacement) -> Order {
        Reached::new(self).order(placement)
    }

    /// Whether `node` is this one, or can be asked now.
    pub(super) fn reaches(&self, node: NodeNumber) -> bool {
        node == self.me || self.members.is_reachable(node)
    }

    /// Takes note of a read, for the share of them that may be hedged.
    pub(super) fn note_read(&self) {
        ClusterStats::add(&self.stats.reads, 1);
        self.hedges.lock().note_read();
    }

    /// Whether one more member is to be asked now beside `slow`, which was asked at `asked`. If it hangs there is no question:
    /// what it does not do is no load.
    pub(super) fn may_hedge(&self, slow: NodeNumber, asked: Instant) -> bool {
        let pace = self.members.pace(slow);
        let may = pace.hangs() || self.hedges.lock().take(asked.elapsed(), self.usual_time(&pace));
        ClusterStats::add(&self.stats.hedges, u64::from(may));
        may
    }

    /// When to look again after a request that `node` was sent at `asked`, and has not answered until `now`.
    pub(super) fn next_look(&self, node: NodeNumber, (asked, now): (Instant, Instant)) -> Instant {
        let pace = self.members.pace(node);
        let first = asked + self.usual_time(&pace).min(pace.patience()) + PAST;
        if first > now {
            return first;
        }
        now + pace.patience().saturating_sub(pace.overdue) + PAST
    }

    fn usual_time(&self, pace: &Pace) -> Duration {
        pace.usual.unwrap_or(self.options.timeout / 4)
    }

    /// Has this node coordinate nothing until it has heard from the others what time it is: by a wrong clock the dots that it draws
    /// would be refused, and what it writes would expire too soon or too late. Only while too few of them are there to tell it, so
    /// that no majority can be asked either, it goes by its own clock.
    pub fn await_time(&self) {
        self.held_back.fetch_or(AWAITS_TIME, Ordering::Relaxed);
    }

    /// Says whether the copies here may lack something, so that they count for no quorum: others are asked in their place, and
    /// coordinate what this node is asked for. Only while too few can be reached for any quorum they are better than nothing.
    pub fn stand_aside(&self, is_aside: bool) {
        match is_aside {
            true => self.held_back.fetch_or(STANDS_ASIDE, Ordering::Relaxed),
            false => self.held_back.fetch_and(!STANDS_ASIDE, Ordering::Relaxed),
        };
    }

    /// Whether the copies here count.
    #[must_use]
    pub fn counts(&self) -> bool {
        self.held_back.load(Ordering::Relaxed) & STANDS_ASIDE == 0 || !self.reaches_majority()
    }

    /// Whether this node may coordinate at all.
    #[inline]
    #[must_use]
    pub fn is_ready(&self) -> bool {
        self.held_back.load(Ordering::Relaxed) == 0 || (self.trusts_clock() && self.counts())
    }

    /// Whether this node knows what time it is, and so may coordinate.
    #[inline]
    #[must_use]
    pub fn trusts_clock(&self) -> bool {
        self.held_back.load(Ordering::Relaxed) & AWAITS_TIME == 0 || self.learns_time()
    }

    /// Looked at anew each time: whoever can tell the time may have come this moment.
    #[cold]
    fn learns_time(&self) -> bool {
        if self.members.have_told_time() {
            self.held_back.fetch_and(!AWAITS_TIME, Ordering::Relaxed);
            return true;
        }
        !self.reaches_majority()
    }

    fn reaches_majority(&self) -> bool {
        let view = self.view.load();
        let members = view.topology.members();
        2 * members.iter().filter(|member| self.reaches(member.number)).count() > members.len()
    }

    /// Whether this node may coordinate for an arc.
    pub(super) fn coordinates(&self, placement: &ArcPlacement) -> bool {
        self.is_ready() && coordinates(placement, self.me)
    }

    /// Whether this node may coordinate for every arc.
    pub(super) fn coordinates_all(&self, view: &View) -> bool {
        view.coordinates_all && self.is_ready()
    }

    /// Why there is nobody to carry out what this node may not.
    #[must_use]
    pub fn nobody(&self) -> Failure {
        let nobody = "no replica of the key can be reached to carry the command out";
        Failure::Unavailable(match (self.trusts_clock(), self.counts()) {
            (true, true) => nobody.into(),
            (true, false) => format!("this node's data may lack something until it was compared, and {nobody}").into(),
            (false, _) => format!("this node has just started and is yet to be told the time, and {nobody}").into(),
        })
    }

    /// The members that may coordinate for an arc and can be asked, those that hang last.
    pub(super) fn coordinators(&self, placement: &ArcPlacement) -> Order {
        self.fit(placement, Pace::hangs)
    }

    /// The members that may coordinate what computes from the old value, the one that has to first. All nodes should name the
    /// same, so that it takes more to be passed over than to be slow: only whose process gives no sign of life is.
    pub(super) fn changers(&self, placement: &ArcPlacement) -> Order {
        self.fit(placement, Pace::is_lifeless)
    }

    /// Whether this node is the first of [`Cluster::changers`].
    pub(super) fn changes_first(&self, placement: &ArcPlacement) -> bool {
        self.heads(placement) || self.changers(placement).first() == Some(&self.me)
    }

    /// Whether it is so whoever else can be asked.
    pub(super) fn heads(&self, placement: &ArcPlacement) -> bool {
        placement.nodes().next() == Some(self.me) && self.coordinates(placement)
    }

    /// The members that may coordinate for an arc and can be asked, in the arc's order; at the end those that `are_last`.
    fn fit(&self, placement: &ArcPlacement, are_last: impl Fn(&Pace) -> bool) -> Order {
        let (mut first, mut last) = (Order::new(), Order::new());
        for node in placement.nodes().filter(|node| coordinates(placement, *node)) {
            let is_last = match node == self.me {
                true => self.is_ready().then_some(false),
                false => self.members.reach(node).map(|pace| are_last(&pace)),
            };
            match is_last {
                Some(false) => first.push(node),
                Some(true) => last.push(node),
                None => {}
            }
        }
        first.extend(last);
        first
    }
}

/// Which members can be reached, and how soon they answer: looked up once for each member and segment.
pub(super) struct Reached<'a> {
    cluster: &'a Cluster,
    known: SmallVec<[(NodeNumber, Option<Speed>); 4]>,
}

/// Members, best first.
pub(super) type Order = SmallVec<[NodeNumber; 4]>;

/// How soon a member answers; this node at once.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Speed {
    Here,
    Usually(Duration),
    /// It hangs.
    Never,
}

impl<'a> Reached<'a> {
    pub(super) fn new(cluster: &'a Cluster) -> Self {
        Reached { cluster, known: SmallVec::new() }
    }

    /// Whether `node` is this one, or can be asked.
    pub(super) fn has(&mut self, node: NodeNumber) -> bool {
        self.speed(node).is_some()
    }

    /// The members of an arc that can be reached, this node first, then those that answer soonest.
    pub(super) fn order(&mut self, placement: &ArcPlacement) -> Order {
        let mut order: SmallVec<[(Speed, NodeNumber); 4]> =
            placement.nodes().filter_map(|node| self.speed(node).map(|speed| (speed, node))).collect();
        // Who is still to get what the others have would answer something else than they do.
        order.sort_by_key(|(speed, node)| (placement.is_pending(*node), *speed));
        order.into_iter().map(|(_, node)| node).collect()
    }

    fn speed(&mut self, node: NodeNumber) -> Option<Speed> {
        if let Some((_, speed)) = self.known.iter().find(|(known, _)| *known == node) {
            return *speed;
        }
        let speed_of = |pace: Pace| match pace.hangs() {
            true => Speed::Never,
            false => Speed::Usually(pace.usual.unwrap_or_default()),
        };
        let speed = match node == self.cluster.me {
            true => self.cluster.counts().then_some(Speed::Here),
            false => self.cluster.members.reach(node).map(speed_of),
        };
        self.known.push((node, speed));
        speed
    }
}

impl View {
    fn new(me: NodeNumber, topology: Arc<Topology>, seating: Seating) -> View {
        let arcs = topology.arcs().iter();
        let coordinates_all = arcs.clone().all(|placement| coordinates(placement, me));
        // Arcs with the same lists share one, which so stays in the processor's cache.
        let mut known = BTreeMap::<_, Arc<Requirement>>::new();
        let nodes = |list: &Replicas| list.iter().map(|replica| replica.node).collect::<Order>();
        let quorum = |placement: &ArcPlacement| {
            let lists = (nodes(&placement.replicas), placement.next.as_ref().map(nodes));
            Arc::clone(known.entry(lists).or_insert_with(|| seating.requirement(Level::Quorum, placement).into()))
        };
        let quorums = arcs.map(quorum).collect();
        let news = News::of(&topology, None);
        View { topology, seating, quorums, coordinates_all, age: Age::default(), news }
    }

    /// What `level` requires of the members of `arc`.
    pub(super) fn requirement(&self, level: Level, arc: ArcId) -> Arc<Requirement> {
        match self.quorums.get(usize::from(arc.0)) {
            Some(quorum) if level == Level::Quorum => Arc::clone(quorum),
            _ => self.seating.requirement(level, self.placement(arc)).into(),
        }
    }

    /// What the query before a write at `level` requires of the members of `arc`; `None` where there is no query.
    pub(super) fn query(&self, level: Level, arc: ArcId) -> Option<Arc<Requirement>> {
        match level {
            Level::Quorum => Some(self.requirement(level, arc)),
            _ => self.seating.query(level, self.placement(arc)).map(Arc::new),
        }
    }

    /// Who holds `arc`.
    #[must_use]
    pub fn placement(&self, arc: ArcId) -> &ArcPlacement {
        self.topology.arc(arc)
    }
}

impl ClusterStats {
    /// All counts, by the names that people see.
    #[must_use]
    pub fn counted(&self) -> [(&'static str, u64); 15] {
        let of = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        [
            ("reads", of(&self.reads)),
            ("writes", of(&self.writes)),
            ("queries", of(&self.queries)),
            ("write_backs", of(&self.write_backs)),
            ("hedges", of(&self.hedges)),
            ("hinted", of(&self.hinted)),
            ("relayed", of(&self.relayed)),
            ("forwarded", of(&self.forwarded)),
            ("convoyed", of(&self.convoyed)),
            ("takeovers", of(&self.takeovers)),
            ("settled", of(&self.settled)),
            ("journaled", of(&self.journaled)),
            ("completed", of(&self.completed)),
            ("unavailable", of(&self.unavailable)),
            ("timeouts", of(&self.timeouts)),
        ]
    }

    pub(super) fn add(counter: &AtomicU64, count: u64) {
        counter.fetch_add(count, Ordering::Relaxed);
    }
}
