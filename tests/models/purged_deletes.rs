//! How a key stays deleted after its tombstone was purged, although some replicas have its old value again
//! (`docs/architecture/repair.md`).
//!
//! The model has one key, three replicas, and a fourth that may join. It begins after a purge round: all have fenced, and some
//! may have missed the floor and so keep the tombstone. The key is either deleted or live. Two events follow, each a
//! restore, a salvage or the join. One replica always stays complete.

use crate::search::{Model, find_violation};

const REPLICAS: usize = 4;
const JOINING: usize = 3;

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum Rule {
    Chosen,
    /// Answers are merged without regard to their floors.
    IgnoresFloor,
    /// The floor of a quarantined replica counts too.
    TrustsEveryFloor,
    /// A replica that defers to another raises its fence only at the end of the sync.
    FencesAfterSync,
}

/// A merge keeps the greater one.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
enum Record {
    Nothing,
    Value,
    Tombstone,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum Role {
    Outside,
    Pending,
    Quarantined,
    Complete,
}

/// A sync that has compared the key, and has not ended yet.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
struct SyncJob {
    source: usize,
    is_source_complete: bool,
    adopts_floor: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
struct Replica {
    role: Role,
    record: Record,
    has_fence: bool,
    has_floor: bool,
    synced: [bool; REPLICAS],
    job: Option<SyncJob>,
}

impl Replica {
    fn new(role: Role, record: Record) -> Replica {
        Replica { role, record, has_fence: false, has_floor: false, synced: [false; REPLICAS], job: None }
    }

    /// Merges the record of `sender`, and returns whether the fence has let it through.
    fn receive(&mut self, sender: &Replica) -> bool {
        let is_unknown = sender.record == Record::Value && self.record == Record::Nothing;
        if is_unknown && self.has_fence && sender.role != Role::Complete {
            return false;
        }
        self.record = self.record.max(sender.record);
        true
    }
}

#[derive(Clone, PartialEq, Eq, Hash)]
struct State {
    rule: Rule,
    is_deleted: bool,
    replicas: [Replica; REPLICAS],
    events_left: u8,
}

impl State {
    fn new(rule: Rule, is_deleted: bool, has_floor: [bool; 3]) -> State {
        let mut replicas = [Replica::new(Role::Outside, Record::Nothing); REPLICAS];
        for (replica, has_floor) in replicas.iter_mut().zip(has_floor) {
            let record = match (is_deleted, has_floor) {
                (false, _) => Record::Value,
                (true, false) => Record::Tombstone,
                (true, true) => Record::Nothing,
            };
            *replica = Replica { has_fence: true, has_floor, ..Replica::new(Role::Complete, record) };
        }
        State { rule, is_deleted, replicas, events_left: 2 }
    }

    fn with(&self, node: usize, replica: Replica) -> State {
        let mut next = self.clone();
        next.replicas[node] = replica;
        next
    }

    fn count(&self, role: Role) -> usize {
        self.replicas[..JOINING].iter().filter(|replica| replica.role == role).count()
    }

    /// A restore also takes back the fence and the floor. A salvage keeps them, and loses the value or uncovers it.
    fn faults(&self, node: usize) -> Vec<State> {
        let old = self.replicas[node];
        if self.events_left == 0 || node == JOINING || old.role != Role::Complete || self.count(Role::Complete) == 1 {
            return Vec::new();
        }
        let restored = [Record::Nothing, Record::Value].map(|record| Replica::new(Role::Quarantined, record));
        let salvaged = restored.map(|new| Replica { has_fence: old.has_fence, has_floor: old.has_floor, ..new });
        let faulty = restored.into_iter().chain(salvaged);
        faulty.map(|replica| State { events_left: self.events_left - 1, ..self.with(node, replica) }).collect()
    }

    /// A replica with gaps compares the key with `source`, and defers to it if that is complete.
    fn compare(&self, node: usize, source: usize) -> Option<State> {
        let mut own = self.replicas[node];
        let theirs = self.replicas[source];
        let is_source_complete = theirs.role == Role::Complete;
        if is_source_complete {
            own.has_fence |= theirs.has_floor && self.rule != Rule::FencesAfterSync;
            own.record = theirs.record;
        } else if !own.receive(&theirs) {
            return None;
        }
        own.job = Some(SyncJob { source, is_source_complete, adopts_floor: is_source_complete && theirs.has_floor });
        Some(self.with(node, own))
    }

    fn end_sync(&self, node: usize, job: SyncJob) -> State {
        let mut own = Replica { job: None, ..self.replicas[node] };
        own.has_floor |= job.adopts_floor;
        own.has_fence |= job.adopts_floor;
        own.synced[job.source] = own.role == Role::Quarantined || job.is_source_complete;
        let synced = own.synced[..JOINING].iter().filter(|is_synced| **is_synced).count();
        if synced == 2 {
            own = Replica { role: Role::Complete, synced: [false; REPLICAS], ..own };
        }
        self.with(node, own)
    }

    /// The result of a read from the replicas in the bit set `nodes`, unless they are no quorum.
    fn read(&self, nodes: u8) -> Option<Record> {
        let answers = || (0..REPLICAS).filter(|node| nodes >> node & 1 == 1).map(|node| &self.replicas[node]);
        let old_list = (nodes & 0b111).count_ones();
        let is_quorum = match self.count(Role::Quarantined) {
            0 | 1 => old_list >= 2 && answers().all(|answer| answer.role != Role::Quarantined),
            _ => old_list == 3,
        };
        if !is_quorum {
            return None;
        }
        let is_witness = |answer: &&Replica| match self.rule {
            Rule::IgnoresFloor => false,
            Rule::TrustsEveryFloor => answer.has_floor,
            Rule::Chosen | Rule::FencesAfterSync => answer.has_floor && answer.role == Role::Complete,
        };
        let witnesses = || answers().filter(is_witness);
        let is_stale = witnesses().count() > 0 && witnesses().all(|witness| witness.record != Record::Value);
        answers().map(|answer| answer.record).filter(|record| *record != Record::Value || !is_stale).max()
    }
}

impl Model for State {
    fn successors(&self) -> Vec<State> {
        let mut next = Vec::new();
        for (node, own) in self.replicas.iter().enumerate() {
            next.extend(self.faults(node));
            match (own.role, own.job) {
                (Role::Outside, _) if self.events_left > 0 => {
                    let joined = self.with(node, Replica::new(Role::Pending, Record::Nothing));
                    next.push(State { events_left: self.events_left - 1, ..joined });
                }
                (Role::Outside | Role::Complete, _) => {}
                (_, Some(job)) => next.push(self.end_sync(node, job)),
                (_, None) => {
                    let sources = (0..JOINING).filter(|source| *source != node);
                    next.extend(sources.filter_map(|source| self.compare(node, source)));
                }
            }
            // The sync of any other replica may send its record at any time.
            for sender in self.replicas.iter().filter(|_| own.role != Role::Outside) {
                let mut receiver = *own;
                receiver.receive(sender);
                next.push(self.with(node, receiver));
            }
        }
        next
    }

    fn violation(&self) -> Option<&'static str> {
        let is_wrong = |record: Record| (record == Record::Value) == self.is_deleted;
        if self.replicas.iter().any(|replica| replica.role == Role::Complete && is_wrong(replica.record)) {
            return Some("a complete replica is wrong");
        }
        let has_wrong_read = (0..1 << REPLICAS).filter_map(|nodes| self.read(nodes)).any(is_wrong);
        has_wrong_read.then_some(if self.is_deleted {
            "a read finds the deleted value"
        } else {
            "a read loses the value"
        })
    }
}

fn check(rule: Rule, is_deleted: bool) -> Option<&'static str> {
    let floors = [[true; 3], [true, true, false], [true, false, false]];
    floors.into_iter().find_map(|has_floor| find_violation(State::new(rule, is_deleted, has_floor)))
}

#[test]
fn deleted_key_stays_deleted_and_live_key_stays_live() {
    assert_eq!([true, false].map(|is_deleted| check(Rule::Chosen, is_deleted)), [None, None]);
}

#[test]
fn answers_are_combined_under_the_floor() {
    assert_eq!(check(Rule::IgnoresFloor, true), Some("a read finds the deleted value"));
}

#[test]
fn floor_of_a_quarantined_replica_proves_nothing() {
    assert_eq!(check(Rule::TrustsEveryFloor, true), Some("a read finds the deleted value"));
    assert_eq!(check(Rule::TrustsEveryFloor, false), Some("a read loses the value"));
}

#[test]
fn fence_rises_before_a_replica_defers() {
    assert_eq!(check(Rule::FencesAfterSync, true), Some("a complete replica is wrong"));
}
