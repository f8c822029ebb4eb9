//! The coordinator's state of the cluster: the topology, access to other members, timeouts and counters.
//!
//! A standalone node has no such state, and its coordinator runs synchronously.

use std::collections::{BTreeMap, BTreeSet};
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use annulus_base::types::{Database, Epoch, Incarnation, NodeNumber, PartitionId};
use annulus_model::causality::Time;
use annulus_model::membership::ProtocolLevel;
use annulus_model::quorum::{ConsistencyLevel, HedgeBudget, NodeNames, QuorumOp, QuorumRequirement, QuorumTopology};
use annulus_model::ring::{PartitionPlacement, PreferenceList, Topology, TopologyChange};
use arc_swap::{ArcSwap, Guard};
use parking_lot::Mutex;
use smallvec::SmallVec;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout};
use tokio_util::task::TaskTracker;

use crate::coordinator::Coordinator;
use crate::coordinator::catch_up::CatchUps;
use crate::coordinator::epochs::EpochHistory;
use crate::coordinator::large_transfer::Transfers;
use crate::coordinator::leader::handover::{LeaderHandover, OrderAge};
use crate::coordinator::leader::health::ClusterHealth;
use crate::coordinator::quarantine::{Quarantine, SharedQuarantine};
use crate::grace::MAX_REQUEST_TIMEOUT;
use crate::hints::HintStore;
use crate::peer::{CallContext, CallError, Inbound, Responsiveness};
use crate::repair::RepairTransport;
use crate::replica::Failure;
use crate::wire::{KeyIndexesFn, PeerMessage};

pub use crate::coordinator::stats::ClusterStats;
pub use crate::repair::PendingResponse;

/// The coordinator's interface to the other members.
pub trait Members: Send + Sync {
    /// Returns the response times of `node`, or `None` if no request can be sent to it now.
    fn pace_if_reachable(&self, node: NodeNumber) -> Option<Responsiveness>;
    /// Whether a request can be sent to `node` now.
    fn is_reachable(&self, node: NodeNumber) -> bool {
        self.pace_if_reachable(node).is_some()
    }
    /// Whether `node` has just connected to this node, and the connection back is still being attempted.
    fn is_connecting_back(&self, _node: NodeNumber) -> bool {
        false
    }
    /// The last connection of `node` to this node.
    fn last_inbound(&self, _node: NodeNumber) -> Option<Inbound> {
        None
    }
    /// Sends a request. The returned future fails at the deadline at the latest, unless the message is timed by progress.
    ///
    /// # Errors
    /// Fails if the request cannot be sent now.
    fn request(
        &self,
        node: NodeNumber,
        message: &PeerMessage,
        terms: &CallContext,
    ) -> Result<PendingResponse, CallError>;
    /// Returns the response times of `node`. A request that takes longer than usual is hedged.
    fn pace(&self, node: NodeNumber) -> Responsiveness;
    /// The bytes of all requests that have been sent to `node`.
    fn sent_bytes(&self, _node: NodeNumber) -> u64 {
        0
    }
    /// Has the cluster agree that all versions in one database, or in all, are superseded up to `time`. Resolves once
    /// this node has adopted the decision. [`Failure::TimedOut`] means that it may still be agreed.
    fn flush(
        &self,
        database: Option<Database>,
        time: Time,
    ) -> Pin<Box<dyn Future<Output = Result<(), Failure>> + Send>>;
    /// Has the cluster agree on `change`. Resolves once this node has adopted the decision.
    fn propose(&self, change: TopologyChange) -> Pin<Box<dyn Future<Output = Result<(), Failure>> + Send>>;
    /// Whether this node has received the gossip state of `node` since it started.
    fn has_gossip_from(&self, node: NodeNumber) -> bool;
    /// Whether this node has learned the cluster's time from other members.
    fn is_clock_synced(&self) -> bool;
    /// The protocol level whose messages all members understand.
    fn level(&self) -> ProtocolLevel;
    /// Whether this node is about to follow another member to a higher level.
    fn is_level_rising(&self) -> bool {
        false
    }
    /// Whether several members consider `node` down.
    fn is_down(&self, node: NodeNumber) -> bool;
    /// The incarnation with which the latest known process of `node` started. `node` may be this one.
    fn incarnation(&self, _node: NodeNumber) -> Option<Incarnation> {
        None
    }
    /// The moving partitions that `node` has reported as fully copied, each with the epoch in which its move began.
    fn copied_partitions(&self, _node: NodeNumber) -> BTreeSet<(Epoch, PartitionId)> {
        BTreeSet::new()
    }
    /// Sends this node's health report to all members at once. An empty one retracts the last.
    fn publish_health(&self, _report: &[u8]) {}
    /// The health report of `node`, if it has published one.
    fn health_report(&self, _node: NodeNumber) -> Option<Vec<u8>> {
        None
    }
    /// Reports that `node` uses a different topology. `encoded` is its topology if that is newer and was sent,
    /// otherwise empty.
    fn on_topology_mismatch(&self, node: NodeNumber, encoded: &[u8]);
}

/// Stores hints: writes for members that have not acknowledged them.
pub trait HintSink: Send + Sync {
    /// Stores a record for `node`, merged with any existing hint. A hint that does not fit is left to anti-entropy.
    fn keep(&self, node: NodeNumber, database: Database, key: &[u8], record: &[u8]);
}

impl HintSink for HintStore {
    fn keep(&self, node: NodeNumber, database: Database, key: &[u8], record: &[u8]) {
        HintStore::store(self, node, database, key, record);
    }
}

/// Repair reaches the members through the same interface as the coordinator.
impl RepairTransport for Arc<dyn Members> {
    fn is_reachable(&self, node: NodeNumber) -> bool {
        (**self).is_reachable(node)
    }

    fn request(
        &self,
        node: NodeNumber,
        message: &PeerMessage,
        terms: &CallContext,
    ) -> Result<PendingResponse, CallError> {
        (**self).request(node, message, terms)
    }

    fn has_gossip_from(&self, node: NodeNumber) -> bool {
        (**self).has_gossip_from(node)
    }

    fn copied_partitions(&self, node: NodeNumber) -> BTreeSet<(Epoch, PartitionId)> {
        (**self).copied_partitions(node)
    }

    fn is_level_rising(&self) -> bool {
        (**self).is_level_rising()
    }

    fn is_down(&self, node: NodeNumber) -> bool {
        (**self).is_down(node)
    }

    fn on_epoch_mismatch(&self, node: NodeNumber, encoded: &[u8]) {
        (**self).on_topology_mismatch(node, encoded);
    }
}

/// How long a node waits before it asks again a member that had another epoch. No event tells when that member has caught up.
pub(super) const EPOCH_PAUSE: Duration = Duration::from_millis(3);
/// How far past its usual response time a member counts as slow.
pub(crate) const TIMER_RESOLUTION: Duration = Duration::from_millis(1);

/// Flag: this node has not yet learned the time from other members.
const AWAITS_TIME: u8 = 1;
/// Flag: this node may have lost writes.
const QUARANTINED: u8 = 2;
/// Flag: this node is about to stop.
const STOPPING: u8 = 4;
/// Flag: this node is making its first connections, so it cannot tell yet whether it is cut off.
const STARTING: u8 = 8;

/// A topology, with data that is derived from it once.
pub struct ClusterView {
    /// The agreed topology.
    pub topology: Arc<Topology>,
    /// The data centres of the members, relative to this node.
    pub quorum_topology: QuorumTopology,
    /// The QUORUM requirement of each partition.
    quorums: Vec<Arc<QuorumRequirement>>,
    /// Whether this node may coordinate for every partition.
    pub(super) coordinates_all: bool,
    /// See [`Topology::preferred_coordinators`].
    pub(super) preferred_coordinators: Vec<NodeNumber>,
    /// See [`Topology::preferred_leaders`].
    pub(super) preferred_leaders: Vec<NodeNumber>,
    /// How long the partitions have had their current first replicas.
    pub(super) order_age: OrderAge,
    pub(super) history: EpochHistory,
    pub(super) quarantine: Arc<SharedQuarantine>,
}

/// How long a flushing transaction waits for writes that it could not read, and the age from which a flushed write is not
/// acknowledged. Different nodes apply the two rules, so this must not depend on a setting.
pub(super) const UNSEEN_WRITE_WAIT: Duration = Duration::from_secs(2);

/// Settings of a coordinator in a cluster.
#[derive(Clone, Copy, Debug)]
pub struct ClusterOptions {
    /// How long a read or a write may take.
    pub timeout: Duration,
    /// How far ahead of the local clock the dot of a fresh write may be.
    pub max_skew: Duration,
    /// Bytes per second at which this node copies large collections, unless clients wait for them.
    pub copy_bandwidth: u64,
    /// Finds the keys of a forwarded command.
    pub keys_among: KeyIndexesFn,
}

/// The parts of a [`Cluster`].
pub struct ClusterParts {
    /// This node's number.
    pub me: NodeNumber,
    /// This node's data centre.
    pub dc: String,
    /// The topology at the start.
    pub topology: Arc<Topology>,
    /// The other members.
    pub members: Arc<dyn Members>,
    /// Stores writes that members have missed.
    pub hints: Arc<dyn HintSink>,
    /// Timeouts and other settings.
    pub options: ClusterOptions,
}

/// The cluster as this node's coordinator sees it.
pub struct Cluster {
    // Gives background tasks an owned reference.
    weak_self: Weak<Cluster>,
    coordinator: OnceLock<Weak<Coordinator>>,
    me: NodeNumber,
    dc: String,
    view: ArcSwap<ClusterView>,
    view_changed: Notify,
    handover: LeaderHandover,
    pub(super) health: ClusterHealth,
    transfers: Transfers,
    catch_ups: CatchUps,
    members: Arc<dyn Members>,
    hints: Arc<dyn HintSink>,
    timeout_ms: AtomicU64,
    copy_bandwidth: AtomicU64,
    max_skew: Duration,
    keys_among: KeyIndexesFn,
    stats: ClusterStats,
    hedges: Mutex<HedgeBudget>,
    // Whether other members may not know the current topology yet.
    pub(super) has_recent_topology: AtomicBool,
    // One bit for each reason why this node must not coordinate.
    unready_flags: AtomicU8,
    pub(super) quarantine: Arc<SharedQuarantine>,
    background: TaskTracker,
}

impl Cluster {
    /// The protocol level whose formats this node may send and store. It never falls.
    #[must_use]
    pub fn level(&self) -> ProtocolLevel {
        self.members().level()
    }

    /// Creates the cluster state for this node.
    #[must_use]
    pub fn new(parts: ClusterParts) -> Arc<Self> {
        let ClusterParts { me, dc, topology, members, hints, options } = parts;
        let quorum_topology = QuorumTopology::new(topology.members(), &dc);
        let quarantine = Arc::<SharedQuarantine>::default();
        Arc::new_cyclic(|itself| Cluster {
            weak_self: Weak::clone(itself),
            coordinator: OnceLock::new(),
            me,
            dc,
            view: ArcSwap::from_pointee(ClusterView::new(me, topology, quorum_topology, Arc::clone(&quarantine))),
            view_changed: Notify::new(),
            handover: LeaderHandover::default(),
            health: ClusterHealth::default(),
            transfers: Transfers::default(),
            catch_ups: CatchUps::default(),
            members,
            hints,
            timeout_ms: AtomicU64::new(options.timeout.as_millis() as u64),
            copy_bandwidth: AtomicU64::new(options.copy_bandwidth),
            max_skew: options.max_skew,
            keys_among: options.keys_among,
            stats: ClusterStats::default(),
            hedges: Mutex::default(),
            has_recent_topology: AtomicBool::new(true),
            unready_flags: AtomicU8::new(0),
            quarantine,
            background: TaskTracker::new(),
        })
    }

    /// Switches to a newer topology and ignores an older one. Calls must not overlap.
    pub fn adopt(&self, topology: Arc<Topology>) {
        let view = self.view();
        if topology.epoch() <= view.topology.epoch() {
            return;
        }
        self.handover.prepare(self.me, &view, &topology);
        let quorum_topology = QuorumTopology::new(topology.members(), &self.dc);
        let age = OrderAge::after(&view, &topology);
        let update = EpochHistory::new(&topology, Some(&*view));
        self.view.store(Arc::new(ClusterView {
            order_age: age,
            history: update,
            ..ClusterView::new(self.me, topology, quorum_topology, Arc::clone(&self.quarantine))
        }));
        self.has_recent_topology.store(true, Ordering::Relaxed);
        self.view_changed.notify_waiters();
    }

    /// Waits until this node has left `epoch`, or for [`EPOCH_PAUSE`]: the other member may be the one that is behind.
    pub(super) async fn await_view_after(&self, epoch: Epoch) {
        let changed = self.view_changed.notified();
        if self.epoch() == epoch {
            _ = timeout(EPOCH_PAUSE, changed).await;
        }
    }

    pub(super) fn attach(&self, coordinator: &Arc<Coordinator>) {
        self.coordinator.get_or_init(|| Arc::downgrade(coordinator));
    }

    /// This node's coordinator, from when it serves other members until it is dropped.
    #[must_use]
    pub fn coordinator(&self) -> Option<Arc<Coordinator>> {
        self.coordinator.get().and_then(Weak::upgrade)
    }

    pub(super) fn transfers(&self) -> &Transfers {
        &self.transfers
    }

    pub(super) fn catch_ups(&self) -> &CatchUps {
        &self.catch_ups
    }

    pub(super) fn handover(&self) -> &LeaderHandover {
        &self.handover
    }

    /// This node's number.
    #[must_use]
    pub fn me(&self) -> NodeNumber {
        self.me
    }

    /// The current view.
    #[must_use]
    pub fn view(&self) -> Arc<ClusterView> {
        self.view.load_full()
    }

    pub(super) fn epoch(&self) -> Epoch {
        self.borrow_view().topology.epoch()
    }

    /// The current view for a brief look, which is cheaper. Do not keep it across an await.
    #[inline]
    pub(super) fn borrow_view(&self) -> Guard<Arc<ClusterView>> {
        self.view.load()
    }

    /// The coordinator's current settings.
    #[inline]
    #[must_use]
    pub fn options(&self) -> ClusterOptions {
        ClusterOptions {
            timeout: Duration::from_millis(self.timeout_ms.load(Ordering::Relaxed)).min(MAX_REQUEST_TIMEOUT),
            max_skew: self.max_skew,
            copy_bandwidth: self.copy_bandwidth.load(Ordering::Relaxed),
            keys_among: self.keys_among,
        }
    }

    /// Changes [`ClusterOptions::timeout`] and [`ClusterOptions::copy_bandwidth`].
    pub fn set_limits(&self, timeout: Duration, copy_bandwidth: u64) {
        self.timeout_ms.store(timeout.as_millis() as u64, Ordering::Relaxed);
        self.copy_bandwidth.store(copy_bandwidth, Ordering::Relaxed);
    }

    /// Counters since the node started.
    #[must_use]
    pub fn stats(&self) -> &ClusterStats {
        &self.stats
    }

    /// The other members.
    #[must_use]
    pub fn members(&self) -> &dyn Members {
        &*self.members
    }

    /// Waits for all background work, such as outstanding replication. Call it once no new work is started.
    pub async fn drain_background(&self) {
        self.background.close();
        self.background.wait().await;
    }

    pub(super) fn hints(&self) -> &Arc<dyn HintSink> {
        &self.hints
    }

    /// The display name of `node`.
    pub(crate) fn node_name(&self, node: NodeNumber) -> String {
        self.view().quorum_topology.node(node).into_owned()
    }

    pub(super) fn weak_self(&self) -> Option<Arc<Cluster>> {
        self.weak_self.upgrade()
    }

    pub(crate) fn background(&self) -> &TaskTracker {
        &self.background
    }

    /// The reachable replicas of a partition: this node first, then by response time.
    #[cfg(test)]
    pub(super) fn order(&self, placement: &PartitionPlacement) -> NodeOrder {
        ReachabilityCache::new(self).order(placement)
    }

    /// Whether `node` is this node or can be sent a request now.
    pub(super) fn is_reachable(&self, node: NodeNumber) -> bool {
        node == self.me || self.members.is_reachable(node)
    }

    /// Counts a read, which adds to the hedging budget.
    pub(super) fn record_read(&self) {
        ClusterStats::add(&self.stats.reads, 1);
        self.hedges.lock().record_read();
    }

    /// Whether to hedge a request that was sent to `slow` at `asked`. If that member hangs, the budget does not apply,
    /// because a request that it never serves adds no load.
    pub(super) fn may_hedge(&self, slow: NodeNumber, asked: Instant) -> bool {
        let pace = self.members.pace(slow);
        let may = pace.is_stalled() || self.hedges.lock().try_hedge(asked.elapsed(), self.usual_time(&pace));
        ClusterStats::add(&self.stats.hedges, u64::from(may));
        may
    }

    /// Returns when to reconsider hedging a request that was sent to `node` at `asked` and is still unanswered at
    /// `now`.
    pub(super) fn next_hedge_check(&self, node: NodeNumber, asked: Instant, now: Instant) -> Instant {
        let pace = self.members.pace(node);
        let first = asked + self.usual_time(&pace).min(pace.stall_timeout()) + TIMER_RESOLUTION;
        if first > now {
            return first;
        }
        now + pace.stall_timeout().saturating_sub(pace.overdue) + TIMER_RESOLUTION
    }

    fn usual_time(&self, pace: &Responsiveness) -> Duration {
        pace.p99.unwrap_or(self.options().timeout / 4)
    }

    /// Sets whether this node is making its first connections. Meanwhile it does not treat itself as cut off. Nor does it
    /// coordinate, because it could not ask the current leaders to step down.
    pub fn set_starting(&self, is_starting: bool) {
        self.set_flag(STARTING, is_starting);
        if is_starting {
            // It does not coordinate until it has learned the time from other members. With a wrong clock its dots
            // would be refused, and its writes would expire too early or too late. It relies on its own clock only while it is
            // cut off from the majority.
            self.set_flag(AWAITS_TIME, true);
        }
    }

    /// Replaces what this node knows about lost data. Calls must not overlap.
    pub fn set_quarantine(&self, quarantine: Quarantine) {
        let is_affected = quarantine.confirmed_by.is_some() || quarantine.suspects.contains_key(&self.me);
        self.quarantine.store(quarantine);
        self.set_flag(QUARANTINED, is_affected);
    }

    /// Stops this node from coordinating for good. Forwarded commands that have not started go back to their senders, and it does not
    /// compete with the next leaders of its partitions.
    pub(super) fn stop_coordinating(&self) {
        self.set_flag(STOPPING, true);
    }

    /// Whether [`Leader::stop_leading`](super::Leader::stop_leading) has been called.
    #[must_use]
    pub fn is_stopping(&self) -> bool {
        self.unready_flags.load(Ordering::Relaxed) & STOPPING != 0
    }

    fn set_flag(&self, flag: u8, is_set: bool) {
        match is_set {
            true => self.unready_flags.fetch_or(flag, Ordering::Relaxed),
            false => self.unready_flags.fetch_and(!flag, Ordering::Relaxed),
        };
    }

    /// Whether this node's data is unconfirmed or suspect.
    #[inline]
    pub(super) fn may_be_quarantined(&self) -> bool {
        self.unready_flags.load(Ordering::Relaxed) & QUARANTINED != 0
    }

    /// Whether this node may coordinate at all.
    #[inline]
    #[must_use]
    pub(crate) fn is_ready(&self) -> bool {
        let flags = self.unready_flags.load(Ordering::Relaxed);
        flags == 0 || (flags & (STOPPING | STARTING) == 0 && self.trusts_clock() && self.is_confirmed())
    }

    /// Whether this node's clock is reliable enough for it to coordinate.
    #[inline]
    #[must_use]
    pub fn trusts_clock(&self) -> bool {
        self.unready_flags.load(Ordering::Relaxed) & AWAITS_TIME == 0 || self.check_clock_sync()
    }

    /// Checked on every call, because a member that knows the time may have just connected.
    #[cold]
    fn check_clock_sync(&self) -> bool {
        if self.members.is_clock_synced() {
            self.set_flag(AWAITS_TIME, false);
            return true;
        }
        self.is_cut_off()
    }

    /// Other members can reach this node before it reaches them. If it treated itself as cut off then, it would fail
    /// their forwarded commands, and answer their quorum reads from unconfirmed data.
    pub(super) fn is_cut_off(&self) -> bool {
        self.unready_flags.load(Ordering::Relaxed) & STARTING == 0 && !self.is_majority(|node| self.is_in_contact(node))
    }

    pub(super) fn is_in_contact(&self, node: NodeNumber) -> bool {
        self.members.is_connecting_back(node) || self.is_reachable(node)
    }

    /// Whether this node and the members that it reaches are a majority.
    #[must_use]
    pub fn reaches_majority(&self) -> bool {
        self.is_majority(|node| self.is_reachable(node))
    }

    fn is_majority(&self, is_counted: impl Fn(NodeNumber) -> bool) -> bool {
        let view = self.view.load();
        let members = view.topology.members();
        2 * members.iter().filter(|member| is_counted(member.number)).count() > members.len()
    }

    /// Whether this node may coordinate for a partition.
    pub(super) fn coordinates(&self, placement: &PartitionPlacement) -> bool {
        self.is_ready()
            && coordinates(placement, self.me)
            && !self.yields(placement)
            && self.may_use_own_replica(placement)
            && !self.avoids_own_disk(placement)
    }

    /// Whether this node may coordinate for every partition.
    pub(super) fn coordinates_all(&self, view: &ClusterView) -> bool {
        view.coordinates_all
            && self.is_ready()
            && self.counts_in_quorum()
            && !self.catch_ups.is_yielding()
            && !self.has_bad_disk(self.me)
    }

    /// The error for a command that neither this node nor any reachable member may coordinate.
    #[must_use]
    pub fn no_coordinator_error(&self) -> Failure {
        let nobody = "no replica of the key is reachable to run the command";
        Failure::Unavailable(match (self.trusts_clock(), self.counts_in_quorum()) {
            (true, true) => nobody.into(),
            (true, false) => {
                format!("this node is quarantined until anti-entropy has repaired it, and {nobody}").into()
            }
            (false, _) => {
                format!("this node has just started and has not yet confirmed its time with its peers, and {nobody}")
                    .into()
            }
        })
    }
}

/// Whether `node` may coordinate for the partition: it is a replica and not a pending one.
pub(super) fn coordinates(placement: &PartitionPlacement, node: NodeNumber) -> bool {
    placement.includes(node) && !placement.is_pending(node)
}

/// Caches the reachability and latency of each member for the duration of one segment.
pub(super) struct ReachabilityCache<'a> {
    cluster: &'a Cluster,
    known: SmallVec<(NodeNumber, Option<Latency>), 4>,
}

/// Members in order of preference.
pub(crate) type NodeOrder = SmallVec<NodeNumber, 4>;

/// How much a member's slowest responses add to its expected latency. They may have waited for a lock or for another
/// node, which is no reason to read from a distant replica instead.
const MAX_TAIL: Duration = Duration::from_millis(100);

/// The expected latency of a member, ordered from best to worst.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Latency {
    Local,
    Usual(Duration),
    Hanging,
}

impl<'a> ReachabilityCache<'a> {
    pub(super) fn new(cluster: &'a Cluster) -> Self {
        ReachabilityCache { cluster, known: SmallVec::new() }
    }

    /// Returns the requirement of a level, if enough replicas are reachable.
    pub(super) fn check(
        &mut self,
        view: &ClusterView,
        level: ConsistencyLevel,
        purpose: QuorumOp,
        partition: PartitionId,
    ) -> Result<Arc<QuorumRequirement>, Failure> {
        let cluster = self.cluster;
        cluster.check_quarantine(view, level, partition)?;
        let requirement = view.read_requirement(level, partition);
        let is_usable = |node: &NodeNumber| match *node == cluster.me {
            true if level.has_query() => cluster.counts_for([partition]),
            true => cluster.may_use_own_replica(view.placement(partition)),
            false => self.latency(*node).is_some(),
        };
        let up = requirement.set_of(requirement.nodes().iter().copied().filter(is_usable));
        match requirement.shortfall(purpose, up) {
            None => Ok(requirement),
            Some(short) => Err(Failure::Unavailable(short.describe(&view.quorum_topology).into())),
        }
    }

    /// The reachable replicas of a partition: this node first, then by response time.
    pub(super) fn order(&mut self, placement: &PartitionPlacement) -> NodeOrder {
        let mut order: SmallVec<(Latency, NodeNumber), 4> =
            placement.nodes().filter_map(|node| self.latency(node).map(|speed| (speed, node))).collect();
        if !self.cluster.may_use_own_replica(placement) {
            order.retain(|(_, node)| *node != self.cluster.me);
        }
        // Pending replicas are still receiving data and would disagree with the others. Only those that hang are worse.
        order.sort_by_key(|(speed, node)| (*speed == Latency::Hanging, placement.is_pending(*node), *speed));
        if let Some(unfit) = self.cluster.unfit_nodes() {
            order.sort_by_key(|(speed, node)| match *node == self.cluster.me {
                true => self.cluster.avoids_own_disk(placement),
                false => unfit.has_bad_disk(*node) || *speed == Latency::Hanging,
            });
        }
        if let Some(quarantine) = self.cluster.quarantine.if_active() {
            order.sort_by_key(|(_, node)| *node != self.cluster.me && quarantine.contains(*node, placement));
        }
        order.into_iter().map(|(_, node)| node).collect()
    }

    fn latency(&mut self, node: NodeNumber) -> Option<Latency> {
        if let Some((_, speed)) = self.known.iter().find(|(known, _)| *known == node) {
            return *speed;
        }
        let latency_of = |pace: Responsiveness| match pace.is_stalled() {
            true => Latency::Hanging,
            false => Latency::Usual(pace.p99.unwrap_or_default().min(pace.median.unwrap_or_default() + MAX_TAIL)),
        };
        let speed = match node == self.cluster.me {
            true => Some(Latency::Local),
            false => self.cluster.members.pace_if_reachable(node).map(latency_of),
        };
        self.known.push((node, speed));
        speed
    }
}

impl ClusterView {
    fn new(
        me: NodeNumber,
        topology: Arc<Topology>,
        quorum_topology: QuorumTopology,
        quarantine: Arc<SharedQuarantine>,
    ) -> ClusterView {
        let partitions = topology.partitions().iter();
        let coordinates_all = partitions.clone().all(|placement| coordinates(placement, me));
        // Partitions with the same lists share one requirement, which keeps it in the CPU cache.
        let mut known = BTreeMap::<_, Arc<QuorumRequirement>>::new();
        let nodes = |list: &PreferenceList| list.iter().map(|replica| replica.node).collect::<NodeOrder>();
        let quorum = |placement: &PartitionPlacement| {
            let lists = (nodes(&placement.replicas), placement.next.as_ref().map(nodes));
            Arc::clone(
                known
                    .entry(lists)
                    .or_insert_with(|| quorum_topology.requirement(ConsistencyLevel::Quorum, placement).into()),
            )
        };
        let quorums = partitions.map(quorum).collect();
        let update = EpochHistory::new(&topology, None);
        ClusterView {
            preferred_coordinators: topology.preferred_coordinators(),
            preferred_leaders: topology.preferred_leaders(),
            topology,
            quorum_topology,
            quorums,
            coordinates_all,
            order_age: OrderAge::default(),
            history: update,
            quarantine,
        }
    }

    /// Returns what `level` requires of the replicas of partition `partition`.
    pub(super) fn requirement(&self, level: ConsistencyLevel, partition: PartitionId) -> Arc<QuorumRequirement> {
        match self.quorums.get(usize::from(partition.0)) {
            Some(quorum) if level == ConsistencyLevel::Quorum => Arc::clone(quorum),
            _ => self.quorum_topology.requirement(level, self.placement(partition)).into(),
        }
    }

    /// Returns the requirement for the context query before a write at `level`, or `None` if that level has no query.
    pub(super) fn query_requirement(
        &self,
        level: ConsistencyLevel,
        partition: PartitionId,
    ) -> Option<Arc<QuorumRequirement>> {
        match level {
            _ if self.reads_all_replicas(level, partition) => Some(self.requirement(ConsistencyLevel::All, partition)),
            ConsistencyLevel::Quorum => Some(self.requirement(level, partition)),
            _ => self.quorum_topology.query(level, self.placement(partition)).map(Arc::new),
        }
    }

    /// The replicas of a partition.
    #[must_use]
    pub fn placement(&self, partition: PartitionId) -> &PartitionPlacement {
        self.topology.partition(partition)
    }
}
