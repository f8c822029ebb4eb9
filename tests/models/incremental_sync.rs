//! When a sync may skip the records up to the purge floor, and how a replica finds the others without reading them all
//! (`docs/architecture/repair.md`).
//!
//! One key has three replicas. A SET at time 1 and a DEL at time 2 reach any of them at any moment, unless a fence rejects
//! them. A purge round closes, syncs and votes in one step, and may then reach only some replicas with its fence or floor.
//! The last replica suffers one loss of data, and has a WAL whose unsynced end a crash may remove. In every state, each sync
//! must deliver the DEL, and the SET unless it is stale, if a full one would.
//! `images.rs` checks when a new replica may skip records.
//! Partial rounds and the WAL are explored apart, because together they take minutes.

use crate::search::{Model, find_violation};

const MISSED_WRITE: &str = "a sync leaves a replica without a write";
const MISSED_DELETE: &str = "a sync leaves a replica with a deleted value";

/// A record is the time of its newest write.
const NOTHING: u8 = 0;
const VALUE: u8 = 1;
const TOMBSTONE: u8 = 2;
const FAULTY: usize = 2;
/// A replica with gaps can receive and drop a stale value any number of times.
const MAX_LSN: u8 = 8;

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum Rule {
    Product,
    /// A replica that is new or has lost data skips records too.
    IgnoresGaps,
    /// A replica skips records up to a floor that its own fence has not reached.
    IgnoresFence,
    /// A sync skips the records up to the lower fence.
    SkipsUpToFence,
    /// The floor's LSN is advanced before the floor has passed the records below it.
    AdvancesEarly,
    /// It may lie beyond the fsynced WAL.
    SkipsFsync,
    /// It outlives a store that is rebuilt.
    KeepsLsnOfLostStore,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum Focus {
    /// Three rounds, each of which may end at any point. Every write is fsynced, and scans read everything.
    PartialRounds,
    /// Two rounds that reach all replicas, and the last replica's WAL.
    Wal,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum Loss {
    /// A salvage removes the record from a running node.
    Salvage,
    /// The store is replaced by an empty one, whose LSNs begin again.
    LostStore,
    /// Another node takes the replica's place.
    NewReplica,
    /// The disk goes back to an image, and the node is quarantined.
    Restore,
    /// The same, and no member notices.
    UnnoticedRestore,
}

#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
struct Store {
    record: u8,
    /// The LSN of the record, which is also the end of the WAL. It stays zero in a replica without a WAL.
    lsn: u8,
}

#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
struct Replica {
    store: Store,
    synced: Store,
    fence: u8,
    floor: u8,
    /// Scans of the records above the floor skip those up to this LSN. `None` in a replica without a WAL.
    floor_lsn: Option<u8>,
    /// An LSN, and the newest time that a scan has found up to it.
    sample: Option<(u8, u8)>,
    has_gaps: bool,
    is_pending: bool,
}

fn unless_purgeable(record: u8, floor: u8) -> u8 {
    if record == TOMBSTONE && TOMBSTONE <= floor { NOTHING } else { record }
}

impl Replica {
    fn advertised_fence(&self) -> u8 {
        if self.has_gaps { 0 } else { self.fence }
    }

    fn write(&mut self, record: u8) {
        self.store = Store { record, lsn: self.store.lsn + u8::from(self.floor_lsn.is_some()) };
        if self.floor_lsn.is_none() {
            self.synced = self.store;
        }
    }

    /// Returns `false` if the fence rejects the record.
    fn merge(&mut self, record: u8, sender_fence: u8) -> bool {
        let is_new = unless_purgeable(record, self.floor) > unless_purgeable(self.store.record, self.floor);
        let is_fenced = record == VALUE && VALUE <= self.fence && sender_fence < self.fence;
        if is_new && !is_fenced {
            self.write(record);
        }
        !(is_new && is_fenced)
    }

    fn record_above_floor_lsn(&self) -> u8 {
        if self.floor_lsn.is_some_and(|lsn| self.store.lsn <= lsn) { NOTHING } else { self.store.record }
    }

    fn after_crash(self) -> Replica {
        Replica { store: self.synced, sample: None, ..self }
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
struct State {
    rule: Rule,
    focus: Focus,
    replicas: [Replica; 3],
    /// The loss that is still to come.
    loss: Option<Loss>,
    image: Option<Replica>,
    may_crash: bool,
    /// Whether the DEL has reached any replica, or a floor has passed a SET that no replica had.
    is_value_stale: bool,
}

impl State {
    fn new(rule: Rule, focus: Focus, loss: Option<Loss>) -> State {
        let mut replicas = [Replica::default(); 3];
        replicas[FAULTY].floor_lsn = (focus == Focus::Wal).then_some(0);
        State { rule, focus, replicas, loss, image: None, may_crash: focus == Focus::Wal, is_value_stale: false }
    }

    /// The time up to which a sync skips records, if it may skip any.
    fn skipped_until(&self, pair: [Replica; 2]) -> Option<u8> {
        let floor = pair[0].floor.max(pair[1].floor);
        let may_skip = |replica: &Replica| match self.rule {
            Rule::IgnoresGaps => replica.fence >= floor,
            Rule::IgnoresFence => !replica.has_gaps,
            _ => replica.advertised_fence() >= floor,
        };
        let until = if self.rule == Rule::SkipsUpToFence { pair[0].fence.min(pair[1].fence) } else { floor };
        (floor > 0 && pair.iter().all(may_skip)).then_some(until)
    }

    /// Returns `false` if a fence has rejected a record.
    fn sync(&mut self, nodes: [usize; 2], is_full: bool) -> bool {
        let pair = nodes.map(|node| self.replicas[node]);
        let (floor, skipped_until) = (pair[0].floor.max(pair[1].floor), self.skipped_until(pair).filter(|_| !is_full));
        let mut is_accepted = true;
        for (node, sender) in [(nodes[0], pair[1]), (nodes[1], pair[0])] {
            let record = match skipped_until {
                Some(time) if sender.store.record <= time => NOTHING,
                Some(_) => sender.record_above_floor_lsn(),
                None => unless_purgeable(sender.store.record, floor),
            };
            let (receiver, fence) = (&mut self.replicas[node], sender.advertised_fence());
            let defers = receiver.has_gaps && fence > 0;
            if defers && skipped_until.is_none() && receiver.store.record == VALUE && record == NOTHING {
                receiver.write(NOTHING);
            }
            is_accepted &= receiver.merge(record, if defers { u8::MAX } else { fence });
            if defers {
                (receiver.fence, receiver.floor) = (receiver.fence.max(sender.floor), receiver.floor.max(sender.floor));
            }
            receiver.synced = receiver.store;
        }
        is_accepted
    }

    /// The outcomes of a purge round. Its second pass stands for the restart after a replica has learned a write.
    fn purge_rounds(mut self, runner: usize, next: &mut Vec<State>) {
        let time = 1 + self.replicas.iter().map(|replica| replica.fence).max().unwrap_or_default();
        let (last_time, reached) = if self.focus == Focus::Wal { (2, 7..8) } else { (3, 1..8) };
        if time > last_time || self.replicas.iter().any(|replica| replica.has_gaps) {
            return;
        }
        let mut is_accepted = true;
        for offset in [1, 2, 1, 2] {
            is_accepted &= self.sync([runner, (runner + offset) % 3], false);
        }
        let with = |state: State, nodes: usize, change: &dyn Fn(&mut Replica)| {
            let mut state = state;
            (0..3).filter(|node| nodes & (1 << node) != 0).for_each(|node| change(&mut state.replicas[node]));
            state
        };
        let fenced = |nodes| with(self, nodes, &|replica| replica.fence = time);
        next.extend(reached.clone().map(fenced));
        if is_accepted {
            let mut all = fenced(7);
            all.is_value_stale |= all.replicas[0].store.record != VALUE;
            next.extend(reached.map(|nodes| with(all, nodes, &|replica| replica.floor = time)));
        }
    }

    fn after_loss(&self, loss: Loss) -> Option<Replica> {
        let old = self.replicas[FAULTY];
        let empty = Replica { floor_lsn: old.floor_lsn.and(Some(0)), has_gaps: true, ..Replica::default() };
        let floor_lsn = if self.rule == Rule::KeepsLsnOfLostStore { old.floor_lsn } else { empty.floor_lsn };
        let salvaged = Store { record: NOTHING, ..old.store };
        match loss {
            Loss::Salvage => Some(Replica { store: salvaged, synced: salvaged, has_gaps: true, ..old }),
            Loss::LostStore => Some(Replica { fence: old.fence, floor: old.floor, floor_lsn, ..empty }),
            Loss::NewReplica => Some(Replica { is_pending: true, ..empty }),
            Loss::Restore => self.image.map(|image| Replica { floor_lsn: empty.floor_lsn, has_gaps: true, ..image }),
            Loss::UnnoticedRestore => self.image,
        }
    }

    /// The steps that only the faulty replica takes.
    fn local_steps(&self, next: &mut Vec<State>) {
        let own = self.replicas[FAULTY];
        let with = |replica| State { replicas: [self.replicas[0], self.replicas[1], replica], ..*self };
        if self.focus == Focus::Wal && own.sample.is_none() && !own.has_gaps && own.floor > 0 {
            let synced = if self.rule == Rule::SkipsFsync { own.synced } else { own.store };
            next.push(with(Replica { sample: Some((own.store.lsn, own.record_above_floor_lsn())), synced, ..own }));
        }
        if let Some((lsn, _)) = own.sample.filter(|(_, time)| *time <= own.floor || self.rule == Rule::AdvancesEarly) {
            next.push(with(Replica { floor_lsn: Some(lsn), sample: None, ..own }));
        }
        // Records change without a new write, as when one is reaped.
        if self.focus == Focus::Wal && own.store.lsn == 0 {
            next.push(with(Replica { store: Store { lsn: own.store.lsn + 1, ..own.store }, ..own }));
        }
        if self.may_crash {
            next.push(State { may_crash: false, ..with(own.after_crash()) });
        }
        if self.image.is_none() && matches!(self.loss, Some(Loss::Restore | Loss::UnnoticedRestore)) {
            next.push(State { image: Some(own.after_crash()), ..*self });
        }
        if let Some(replica) = self.loss.and_then(|loss| self.after_loss(loss)) {
            next.push(State { loss: None, image: None, ..with(replica) });
        }
        let mut repaired = *self;
        if own.has_gaps && repaired.sync([FAULTY, 0], false) && repaired.sync([FAULTY, 1], false) {
            repaired.replicas[FAULTY] = Replica { has_gaps: false, is_pending: false, ..repaired.replicas[FAULTY] };
            next.push(repaired);
        }
    }
}

impl Model for State {
    fn successors(&self) -> Vec<State> {
        let mut next = Vec::new();
        for (node, replica) in self.replicas.iter().enumerate() {
            let mut change = |change: &dyn Fn(&mut State)| {
                let mut state = *self;
                change(&mut state);
                next.push(state);
            };
            // A pending replica rejects a client's write from before the last round. The SET also stands for a delayed repair.
            let is_closed = replica.is_pending && self.replicas.iter().any(|other| other.fence >= TOMBSTONE);
            for record in [VALUE, TOMBSTONE] {
                if record <= replica.fence || (record == TOMBSTONE && is_closed) {
                    continue;
                }
                change(&|state| {
                    state.replicas[node].merge(record, 0);
                    state.is_value_stale |= record == TOMBSTONE;
                });
            }
            change(&|state| _ = state.sync([node, (node + 1) % 3], false));
            if replica.store.record == TOMBSTONE && TOMBSTONE <= replica.floor {
                change(&|state| {
                    let replica = &mut state.replicas[node];
                    (replica.store.record, replica.synced.record) = (NOTHING, NOTHING);
                });
            }
        }
        [0, FAULTY].into_iter().for_each(|runner| self.purge_rounds(runner, &mut next));
        self.local_steps(&mut next);
        next.retain(|state| state.replicas[FAULTY].store.lsn <= MAX_LSN);
        next
    }

    fn violation(&self) -> Option<&'static str> {
        (0..3).map(|node| [node, (node + 1) % 3]).find_map(|nodes| {
            let [found, wanted] = [false, true].map(|is_full| {
                let mut state = *self;
                state.sync(nodes, is_full);
                nodes.map(|node| state.replicas[node].store.record)
            });
            found.into_iter().zip(wanted).find_map(|records| match records {
                (VALUE, NOTHING | TOMBSTONE) | (NOTHING, TOMBSTONE) => Some(MISSED_DELETE),
                // A full sync may spread a stale value that a restored replica has. That need not be matched.
                (NOTHING, VALUE) if !self.is_value_stale => Some(MISSED_WRITE),
                _ => None,
            })
        })
    }
}

fn is_violated(rule: Rule, focus: Focus, loss: Option<Loss>) -> bool {
    find_violation(State::new(rule, focus, loss)).is_some()
}

#[test]
fn sync_above_the_floor_delivers_what_a_full_one_would() {
    for loss in [Loss::Salvage, Loss::LostStore, Loss::NewReplica, Loss::Restore, Loss::UnnoticedRestore] {
        for focus in [Focus::PartialRounds, Focus::Wal] {
            let violation = find_violation(State::new(Rule::Product, focus, Some(loss)));
            assert_eq!(violation, None, "loss {}, focus {}", loss as u8, focus as u8);
        }
    }
}

#[test]
fn replica_with_gaps_needs_a_full_sync() {
    assert!(is_violated(Rule::IgnoresGaps, Focus::PartialRounds, Some(Loss::Salvage)));
}

#[test]
fn replica_whose_fence_is_below_the_floor_needs_a_full_sync() {
    assert!(is_violated(Rule::IgnoresFence, Focus::PartialRounds, Some(Loss::UnnoticedRestore)));
}

#[test]
fn replicas_may_differ_below_their_fences() {
    assert!(is_violated(Rule::SkipsUpToFence, Focus::PartialRounds, None));
}

#[test]
fn lsn_of_the_floor_waits_for_the_floor() {
    assert!(is_violated(Rule::AdvancesEarly, Focus::Wal, None));
}

#[test]
fn lsn_of_the_floor_is_fsynced() {
    assert!(is_violated(Rule::SkipsFsync, Focus::Wal, None));
}

#[test]
fn lsn_of_the_floor_is_lost_with_its_store() {
    assert!(is_violated(Rule::KeepsLsnOfLostStore, Focus::Wal, Some(Loss::LostStore)));
}
