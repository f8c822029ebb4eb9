//! How a pending replica takes a partition as an *image*: a copy of one old replica's SSTables and memtables.
//!
//! The pending replica accepts writes and locks as in any move. Each quorum of a move includes a majority of the old replicas,
//! so a write that has succeeded is on those too. It may therefore discard its records for an image, and merges nothing.
//! If it refused writes until then instead, a partition with one or two replicas could not be written during its copy.
//!
//! 1. An image counts only if it is complete and intact. Otherwise the replica asks another source, or gives up on images.
//! 2. A quarantined replica is no source.
//! 3. An image replaces all records of the partition.
//! 4. It is installed only if its source had applied every flush that the replica has.
//! 5. Before writes resume, the fence rises to the source's floor, and the bound on the stored dots to the source's.
//! 6. An image counts as no sync, so its source waits for no lock. The usual syncs follow, with every old replica. They leave out
//!    the records up to a floor that the source's fence had reached.
//! 7. They begin only once no round can count an acknowledgement of the discarded records: the highest request timeout after the
//!    install, or after a restart. Such a write may not have reached the old replicas yet. A round that lasts longer sends the write
//!    to the pending replicas again, once the old ones have it.
//! 8. Before its first sync, the replica durably notes that its syncs have begun, with or without an image.
//! 9. It installs no image after that.
//!
//! One key moves from the replicas 0, 1 and 2 to 1, 2 and 3. It has a history from before the move, and gets one more write.
//! Any two faults happen, of which one may lose data. With a flush, the second needs `ANNULUS_LARGE_MODELS=1`. A source that
//! restarts leaves an incomplete image. The ballots of updates, the levels below `QUORUM` and the expiry index are not modelled.

use crate::search::{Model, find_counterexample, find_violation};

const LOST_WRITE: &str = "a quorum of the new replicas misses an acknowledged write";
const INCOMPLETE: &str = "the new replica misses a write below the floor";
const REVIVED: &str = "a replica that counts has a deleted value";
const UNFLUSHED: &str = "a replica stores a record that it has flushed";
const OVERFLUSHED: &str = "a flush would drop a later write";

/// A record is the time of its newest write. A flush has the time of the tombstone.
const NOTHING: u8 = 0;
const VALUE: u8 = 1;
const TOMBSTONE: u8 = 2;
const NEW_VALUE: u8 = 3;

const PENDING: usize = 3;
/// Sets of replicas have a bit for each.
const OLD_LIST: u8 = 0b0111;
const NEW_LIST: u8 = 0b1110;
const OLD_MAJORITIES: [u8; 3] = [0b011, 0b101, 0b110];

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Rule {
    Product,
    AcceptsDamagedImage,
    AcceptsIncompleteImage,
    AcceptsQuarantinedSource,
    /// The image is installed below the replica's own records.
    KeepsOwnRecords,
    IgnoresFlushes,
    /// The fence rises only when the syncs begin.
    RaisesFenceLate,
    KeepsBoundOnDots,
    CountsImageAsSync,
    /// The syncs leave out records up to any floor.
    IgnoresSourceFence,
    SyncsDuringOpenRounds,
    /// A restart forgets that the syncs have begun.
    ForgetsSyncs,
    /// An image that was given up is installed after all.
    InstallsDuringSyncs,
}

/// What has happened before the move.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum History {
    /// These replicas have acknowledged a SET.
    Written(u8),
    /// A purge round has passed the SET.
    BelowFloor,
    /// A DEL has followed, and these replicas have purged it. A stale copy of the SET may still arrive.
    Purged(u8),
    /// A transaction has committed early, and these replicas have yet to get its record. The executor's mark counts as a lock.
    CommittedEarly(u8),
}

/// What clients do during the move.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Workload {
    Set,
    Transaction,
    SetAndFlush,
    Idle,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
enum Health {
    #[default]
    Sound,
    Down,
    /// The key's block cannot be read.
    Damaged,
    Quarantined,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
struct Replica {
    record: u8,
    /// Whether its bound on the stored dots is after the flush. If not, the flush drops the whole range.
    has_later_dots: bool,
    fence: u8,
    floor: u8,
    has_flushed: bool,
    is_locked: bool,
    health: Health,
}

impl Replica {
    fn merge(&mut self, record: u8, sender_fence: u8) {
        let is_fenced = record <= self.fence && sender_fence < self.fence;
        let is_flushed = self.has_flushed && record <= TOMBSTONE;
        if record > self.record && !is_fenced && !is_flushed {
            self.record = record;
            self.has_later_dots |= record == NEW_VALUE;
        }
    }

    fn flush(&mut self) {
        self.has_flushed = true;
        if self.record <= TOMBSTONE {
            self.record = NOTHING;
        }
    }

    fn has_all_its_data(&self) -> bool {
        matches!(self.health, Health::Sound | Health::Down)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Image {
    source: usize,
    contents: Replica,
}

/// What the pending replica loses in a restart.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
struct Process {
    received: Option<Image>,
    /// Whether it has dropped its records for that image. Writes wait meanwhile.
    is_installing: bool,
    /// The fence and the floor of the installed image.
    installed: Option<(u8, u8)>,
    synced: u8,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct State {
    rule: Rule,
    history: History,
    workload: Workload,
    replicas: [Replica; 4],
    process: Process,
    /// The pending replica's ledger.
    has_begun_syncs: bool,
    stored_fence: u8,
    /// The controller may act on a report at any later time.
    has_reported: bool,
    is_finished: bool,
    /// The replicas that have acknowledged the SET, or granted the lock.
    answered: u8,
    is_acknowledged: bool,
    faults_left: u8,
}

fn is_large() -> bool {
    std::env::var_os("ANNULUS_LARGE_MODELS").is_some()
}

fn has_majority(nodes: u8, list: u8) -> bool {
    (nodes & list).count_ones() >= 2
}

impl State {
    fn new(rule: Rule, history: History, workload: Workload) -> State {
        let mut replicas = [Replica::default(); 4];
        for (node, replica) in replicas.iter_mut().enumerate().take(PENDING) {
            let is_in = |nodes: u8| nodes & (1 << node) != 0;
            (replica.record, replica.fence, replica.floor) = match history {
                History::Written(nodes) => (if is_in(nodes) { VALUE } else { NOTHING }, 0, 0),
                History::BelowFloor | History::CommittedEarly(_) => (VALUE, VALUE, VALUE),
                History::Purged(nodes) if is_in(nodes) => (NOTHING, TOMBSTONE, TOMBSTONE),
                History::Purged(_) => (TOMBSTONE, TOMBSTONE, VALUE),
            };
            replica.is_locked = matches!(history, History::CommittedEarly(nodes) if is_in(nodes));
        }
        State {
            rule,
            history,
            workload,
            replicas,
            process: Process::default(),
            has_begun_syncs: false,
            stored_fence: 0,
            has_reported: false,
            is_finished: false,
            answered: 0,
            is_acknowledged: matches!(history, History::CommittedEarly(_)),
            faults_left: if workload == Workload::SetAndFlush && !is_large() { 1 } else { 2 },
        }
    }

    fn after(&self, change: impl FnOnce(&mut State)) -> State {
        let mut state = *self;
        change(&mut state);
        state
    }

    fn client_steps(&self, node: usize, next: &mut Vec<State>) {
        let replica = self.replicas[node];
        if replica.health == Health::Down || node == PENDING && self.process.is_installing {
            return;
        }
        if self.workload != Workload::Idle && !self.is_acknowledged && !self.is_finished {
            next.push(self.after(|state| state.answer(node)));
        }
        if replica.is_locked && self.is_acknowledged {
            next.push(self.after(|state| {
                state.replicas[node].merge(NEW_VALUE, 0);
                state.replicas[node].is_locked = false;
            }));
        }
        if self.workload == Workload::SetAndFlush {
            next.push(self.after(|state| state.replicas[node].flush()));
        }
        if matches!(self.history, History::Purged(_)) {
            next.push(self.after(|state| state.replicas[node].merge(VALUE, 0)));
        }
    }

    fn answer(&mut self, node: usize) {
        let replica = &mut self.replicas[node];
        match self.workload {
            Workload::Transaction => replica.is_locked = true,
            _ => replica.merge(NEW_VALUE, 0),
        }
        self.answered |= u8::from(replica.health == Health::Sound) << node;
        if has_majority(self.answered, OLD_LIST) && has_majority(self.answered, NEW_LIST) {
            self.is_acknowledged = true;
            self.answered = 0;
        }
    }

    fn fault_steps(&self, next: &mut Vec<State>) {
        let Some(faults_left) = self.faults_left.checked_sub(1) else { return };
        let faulty = State { faults_left, ..*self };
        next.push(faulty.after(State::restart_pending));
        let may_lose_data = self.replicas.iter().all(Replica::has_all_its_data);
        for node in (0..PENDING).filter(|node| self.replicas[*node].health == Health::Sound) {
            let with = |replica| faulty.after(|state| state.replicas[node] = replica);
            let replica = self.replicas[node];
            next.push(with(Replica { health: Health::Down, ..replica }));
            if may_lose_data {
                next.push(with(Replica { health: Health::Damaged, ..replica }));
                // A salvage keeps the fence, and may uncover an older record.
                let uncovers = matches!(self.history, History::Purged(_)) && !replica.has_flushed;
                let record = if uncovers { VALUE } else { NOTHING };
                next.push(with(Replica { health: Health::Quarantined, record, is_locked: false, ..replica }));
            }
        }
    }

    fn restart_pending(&mut self) {
        self.process = Process::default();
        self.replicas[PENDING].fence = self.stored_fence;
        self.has_begun_syncs &= self.rule != Rule::ForgetsSyncs;
    }

    fn receive_steps(&self, source: usize, next: &mut Vec<State>) {
        let contents = self.replicas[source];
        let without_key = Replica { record: NOTHING, ..contents };
        let mut receive = |contents| next.push(self.after(|it| it.process.received = Some(Image { source, contents })));
        match (contents.health, self.rule) {
            (Health::Sound, Rule::AcceptsIncompleteImage) => [contents, without_key].into_iter().for_each(receive),
            (Health::Sound, _) | (Health::Quarantined, Rule::AcceptsQuarantinedSource) => receive(contents),
            (Health::Damaged, Rule::AcceptsDamagedImage) => receive(without_key),
            _ => {}
        }
    }

    fn drop_records(&mut self, image: Image) {
        let pending = &mut self.replicas[PENDING];
        if pending.has_flushed && !image.contents.has_flushed && self.rule != Rule::IgnoresFlushes {
            self.process.received = None;
            return;
        }
        self.process.is_installing = true;
        if self.rule != Rule::KeepsOwnRecords {
            pending.record = NOTHING;
        }
        if self.rule != Rule::RaisesFenceLate {
            pending.fence = pending.fence.max(image.contents.floor);
        }
        pending.has_later_dots |= image.contents.has_later_dots && self.rule != Rule::KeepsBoundOnDots;
    }

    fn install(&mut self, Image { source, contents }: Image) {
        let pending = &mut self.replicas[PENDING];
        if pending.record == NOTHING {
            pending.record = contents.record;
        }
        let synced = self.process.synced | u8::from(self.rule == Rule::CountsImageAsSync) << source;
        self.process = Process { installed: Some((contents.fence, contents.floor)), synced, ..Process::default() };
    }

    fn begin_syncs(&mut self) {
        let pending = &mut self.replicas[PENDING];
        pending.fence = pending.fence.max(self.process.installed.map_or(0, |(_, floor)| floor));
        self.has_begun_syncs = true;
        if self.workload != Workload::Transaction && self.rule != Rule::SyncsDuringOpenRounds {
            self.answered &= OLD_LIST;
        }
        if self.rule != Rule::InstallsDuringSyncs {
            self.process.received = None;
        }
    }

    /// A sync needs the same epoch on both sides, and waits for their locks.
    fn can_sync(&self, node: usize) -> bool {
        let [pending, old] = [self.replicas[PENDING], self.replicas[node]];
        let can_read = matches!(old.health, Health::Sound | Health::Quarantined);
        can_read && old.has_flushed == pending.has_flushed && !old.is_locked && !pending.is_locked
    }

    fn sync(&mut self, node: usize) {
        let [pending, old] = [self.replicas[PENDING], self.replicas[node]];
        let is_sound = old.health == Health::Sound;
        let floor = old.floor.max(pending.fence);
        let copied_until = self.process.installed.map_or(0, |(fence, _)| fence);
        let is_incremental = is_sound && (copied_until >= floor || self.rule == Rule::IgnoresSourceFence);
        let is_sent = |record| if is_incremental { record > floor } else { record != TOMBSTONE || record > floor };
        if is_sound && !is_incremental && pending.record == VALUE && old.record != VALUE && old.fence >= VALUE {
            self.replicas[PENDING].record = NOTHING;
        }
        if is_sent(old.record) {
            self.replicas[PENDING].merge(old.record, if is_sound { u8::MAX } else { 0 });
        }
        if is_sent(pending.record) {
            self.replicas[node].merge(pending.record, 0);
        }
        if is_sound {
            self.replicas[PENDING].fence = floor;
            self.process.synced |= 1 << node;
        }
    }

    fn is_filled(&self) -> bool {
        let is_done =
            |node: usize| self.process.synced & (1 << node) != 0 || self.replicas[node].health != Health::Sound;
        has_majority(self.process.synced, OLD_LIST) && (0..PENDING).all(is_done)
    }

    fn move_steps(&self, next: &mut Vec<State>) {
        match self.process.received {
            Some(image) if self.process.is_installing => return next.push(self.after(|state| state.install(image))),
            Some(image) => next.push(self.after(|state| state.drop_records(image))),
            None if self.has_begun_syncs || self.process.installed.is_some() => {}
            None => (0..PENDING).for_each(|source| self.receive_steps(source, next)),
        }
        if !self.has_begun_syncs {
            return next.push(self.after(State::begin_syncs));
        }
        next.extend((0..PENDING).filter(|node| self.can_sync(*node)).map(|node| self.after(|state| state.sync(node))));
        if self.is_filled() {
            next.push(State { has_reported: true, stored_fence: self.replicas[PENDING].fence, ..*self });
        }
    }
}

impl Model for State {
    fn successors(&self) -> Vec<State> {
        let mut next = Vec::new();
        (0..=PENDING).for_each(|node| self.client_steps(node, &mut next));
        self.fault_steps(&mut next);
        if !self.is_finished {
            self.move_steps(&mut next);
            next.extend(self.has_reported.then_some(State { is_finished: true, ..*self }));
        }
        next
    }

    fn violation(&self) -> Option<&'static str> {
        if self.replicas.iter().any(|replica| replica.has_flushed && replica.record == VALUE) {
            return Some(UNFLUSHED);
        }
        if self.replicas.iter().any(|replica| replica.record == NEW_VALUE && !replica.has_later_dots) {
            return Some(OVERFLUSHED);
        }
        if !self.is_finished {
            return None;
        }
        let counting = || self.replicas[1..].iter().filter(|replica| replica.has_all_its_data());
        let is_deleted = matches!(self.history, History::Purged(_));
        if is_deleted && counting().any(|replica| replica.record == VALUE) {
            return Some(REVIVED);
        }
        let has_value = !is_deleted && self.replicas.iter().all(|replica| !replica.has_flushed);
        if has_value && self.history == History::BelowFloor && self.replicas[PENDING].record == NOTHING {
            return Some(INCOMPLETE);
        }
        let newest = if self.is_acknowledged { NEW_VALUE } else { VALUE * u8::from(has_value) };
        let outdated = counting().filter(|replica| !replica.is_locked && replica.record < newest);
        (outdated.count() >= 2).then_some(LOST_WRITE)
    }
}

/// The starting states. Replicas 1 and 2 are interchangeable.
fn starts(rule: Rule) -> Vec<State> {
    let mut scopes = vec![
        (History::BelowFloor, Workload::Set),
        (History::BelowFloor, Workload::Transaction),
        (History::BelowFloor, Workload::SetAndFlush),
    ];
    for nodes in [0b011, 0b110] {
        scopes.push((History::Written(nodes), Workload::Set));
        scopes.push((History::CommittedEarly(nodes), Workload::Idle));
    }
    scopes.extend([0b001, 0b010, 0b011, 0b110, 0b111].map(|nodes| (History::Purged(nodes), Workload::Idle)));
    scopes.push((History::Purged(0b111), Workload::Set));
    if is_large() {
        let histories = OLD_MAJORITIES.into_iter().map(History::Written).chain((1..8).map(History::Purged));
        scopes.extend(histories.flat_map(|it| [(it, Workload::Transaction), (it, Workload::SetAndFlush)]));
    }
    scopes.into_iter().map(|(history, workload)| State::new(rule, history, workload)).collect()
}

#[test]
fn move_with_an_image_loses_no_write_and_revives_no_key() {
    for start in starts(Rule::Product) {
        let mut finishes_with_image = false;
        let visit = |state: &State| finishes_with_image |= state.is_finished && state.process.installed.is_some();
        assert_eq!(find_counterexample(start, visit), None);
        assert!(finishes_with_image, "{start:?}");
    }
}

#[test]
fn each_rule_is_needed() {
    let purged = History::Purged(0b111);
    for (rule, history, workload, violation) in [
        (Rule::AcceptsDamagedImage, History::BelowFloor, Workload::Idle, INCOMPLETE),
        (Rule::AcceptsIncompleteImage, History::BelowFloor, Workload::Idle, INCOMPLETE),
        (Rule::AcceptsQuarantinedSource, History::BelowFloor, Workload::Idle, INCOMPLETE),
        (Rule::AcceptsQuarantinedSource, purged, Workload::Idle, REVIVED),
        (Rule::KeepsOwnRecords, purged, Workload::Idle, REVIVED),
        (Rule::SyncsDuringOpenRounds, History::BelowFloor, Workload::Set, LOST_WRITE),
        (Rule::IgnoresFlushes, History::BelowFloor, Workload::SetAndFlush, UNFLUSHED),
        (Rule::RaisesFenceLate, purged, Workload::Idle, REVIVED),
        (Rule::KeepsBoundOnDots, History::BelowFloor, Workload::SetAndFlush, OVERFLUSHED),
        (Rule::CountsImageAsSync, History::BelowFloor, Workload::Set, LOST_WRITE),
        (Rule::CountsImageAsSync, History::CommittedEarly(0b011), Workload::Idle, LOST_WRITE),
        (Rule::IgnoresSourceFence, History::BelowFloor, Workload::Idle, INCOMPLETE),
        (Rule::ForgetsSyncs, History::Written(0b011), Workload::Idle, LOST_WRITE),
        (Rule::InstallsDuringSyncs, History::Written(0b011), Workload::Idle, LOST_WRITE),
    ] {
        assert_eq!(find_violation(State::new(rule, history, workload)), Some(violation), "{rule:?}");
    }
}
