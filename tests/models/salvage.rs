//! The repair of one key on three replicas, while tables are damaged and nodes are stopped, restored or replaced.
//!
//! An old value is on all replicas, and a later write or delete on a majority. If it is on all, it may be below the purge floor.
//! Then a replica with a fence accepts an unknown record only from a complete one, and may have dropped the tombstone.

use crate::search::{Model, find_violation};

const NODES: [usize; 3] = [0, 1, 2];

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum Rule {
    Product,
    /// A sync with a damaged replica fails.
    SyncFails,
    /// A partial response leaves out the readable keys of the lost range too.
    SkipsReadableKeys,
    /// A key that a partial response does not have counts as deleted.
    TrustsPartialAbsence,
    /// A stopped replica is always waited for.
    WaitsForOldData,
    /// It is never waited for.
    IgnoresStoppedReplica,
    /// A collection is forgotten without a replaced node, like any other record.
    ForgetsDuringReplacement,
    /// A salvaged replica does not ask the replacement.
    IgnoresReplacement,
    /// A quarantined replica can cover the gap of a partial sync.
    TrustsQuarantinedCover,
    /// A salvage does not wait for the quarantine of others.
    TakesNoTurns,
    /// The earlier syncs still count when another replica turns out to be quarantined.
    KeepsEarlierSyncs,
    /// A salvaged replica never counts before its repair ends.
    WaitsForLocks,
    /// It counts as soon as another replica is replaced.
    CountsAtOnce,
    /// It takes results of ended ballots from only one of the other replicas.
    KeepsBootstrapSource,
    /// Its sync counts only once the other replica has accepted its results.
    WaitsForReproposal,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
enum Record {
    Absent,
    Old,
    /// The later value, or the tombstone.
    Latest,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum Damage {
    None,
    /// The key lies in the lost range, but a point read finds it.
    Nearby,
    Unreadable,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum Role {
    Complete,
    Salvaged,
    Restored,
    /// An empty node that replaces the former one.
    Pending,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
struct Replica {
    record: Record,
    damage: Damage,
    role: Role,
    is_up: bool,
    has_fence: bool,
    /// The syncs that have counted since its loss.
    synced: [bool; 3],
    /// The replicas that were quarantined in one of them.
    found_quarantined: [bool; 3],
    /// Whether one of them was with a complete replica, and not partial.
    has_complete_source: bool,
    /// Whether it counts towards quorums while another replica is being replaced, although it is not repaired.
    counts_early: bool,
}

impl Replica {
    fn new(record: Record, role: Role, has_fence: bool) -> Replica {
        Replica {
            record,
            damage: Damage::None,
            role,
            is_up: true,
            has_fence,
            synced: [false; 3],
            found_quarantined: [false; 3],
            has_complete_source: false,
            counts_early: false,
        }
    }

    fn is_quarantined(self) -> bool {
        matches!(self.role, Role::Salvaged | Role::Restored)
    }
}

#[derive(Clone, PartialEq, Eq, Hash)]
struct State {
    rule: Rule,
    replicas: [Replica; 3],
    is_delete: bool,
    is_collection: bool,
    /// Whether the later write has a ballot that has ended, so that a complete replica takes it only from a leader.
    is_update: bool,
    /// Whether a transaction has locked the key, and only a leader can release it.
    is_locked: bool,
    is_below_floor: bool,
    faults: u8,
    max_faults: u8,
    /// Whether a fault has destroyed the last sound copy, so that no rule can keep it.
    is_destroyed: bool,
}

fn others(node: usize) -> [usize; 2] {
    [(node + 1) % 3, (node + 2) % 3]
}

impl State {
    fn with(&self, node: usize, replica: Replica) -> State {
        let mut next = self.clone();
        next.replicas[node] = replica;
        next
    }

    fn is_replacing(&self) -> bool {
        self.replicas.iter().any(|replica| replica.role == Role::Pending)
    }

    fn counts(&self, replica: Replica) -> bool {
        replica.role == Role::Complete || replica.counts_early && self.is_replacing()
    }

    /// Whether a leader finds a quorum that can read the key. With two replicas quarantined, that takes all three.
    fn can_repropose(&self) -> bool {
        let answering = || self.replicas.iter().filter(|it| it.is_up && it.damage != Damage::Unreadable);
        let quarantined = self.replicas.iter().filter(|it| it.is_quarantined()).count();
        answering().filter(|it| self.counts(**it)).count() >= 2 || quarantined >= 2 && answering().count() == 3
    }

    fn count_early(&self, node: usize) -> Option<State> {
        let is_fetched = |peer: usize| {
            let theirs = self.replicas[peer];
            let is_sound = theirs.is_up && !theirs.is_quarantined() && theirs.damage == Damage::None;
            is_sound
                && self.sync(node, peer).is_none_or(|next| next.replicas[node].record == self.replicas[node].record)
        };
        let is_due = match self.rule {
            Rule::WaitsForLocks => false,
            Rule::CountsAtOnce => self.is_replacing(),
            _ => {
                self.is_replacing()
                    && self.replicas[node].damage == Damage::None
                    && others(node).into_iter().all(is_fetched)
            }
        };
        (is_due && self.replicas[node].role == Role::Salvaged)
            .then(|| self.with(node, Replica { counts_early: true, ..self.replicas[node] }))
    }

    fn is_sound(&self, replica: Replica) -> bool {
        let is_purged = self.is_delete && self.is_below_floor && replica.role == Role::Complete;
        // The lost range overlaps the collection, so this copy is damaged too, although it may still supply edits.
        let is_any_unreadable = self.replicas.iter().any(|other| other.damage == Damage::Unreadable);
        let is_doomed = self.is_collection && replica.damage == Damage::Nearby && is_any_unreadable;
        replica.damage != Damage::Unreadable
            && !is_doomed
            && (replica.record == Record::Latest || is_purged && replica.record == Record::Absent)
    }

    /// Syncs leave out the tombstones below the floor.
    fn rejects(&self, receiver: Replica, record: Record, sender: Replica) -> bool {
        let is_left_out = self.is_delete && record == Record::Latest;
        receiver.has_fence && sender.role != Role::Complete && record > receiver.record && !is_left_out
    }

    fn faults_of(&self, node: usize) -> Vec<State> {
        let replica = self.replicas[node];
        let mut faulty = vec![Replica { is_up: false, ..replica }, Replica { damage: Damage::Unreadable, ..replica }];
        if replica.damage == Damage::None {
            faulty.push(Replica { damage: Damage::Nearby, ..replica });
        }
        if !self.is_replacing() {
            faulty.push(Replica::new(Record::Absent, Role::Pending, false));
        }
        faulty.push(Replica::new(Record::Old, Role::Restored, false));
        if replica.role == Role::Pending || self.faults == self.max_faults {
            faulty.clear();
        }
        let strike = |faulty: Replica| {
            let mut next = self.with(node, faulty);
            next.faults += 1;
            next.is_destroyed |= !next.replicas.iter().any(|replica| next.is_sound(*replica));
            if faulty.role == Role::Pending {
                next.replicas.iter_mut().for_each(|replica| replica.synced[node] = false);
            }
            next
        };
        faulty.into_iter().map(strike).collect()
    }

    /// Whether the repair of a salvage may leave out a replica.
    fn can_do_without(&self, other: Replica) -> bool {
        let is_old = match self.rule {
            Rule::WaitsForOldData => false,
            Rule::IgnoresStoppedReplica => true,
            _ => self.is_below_floor && !self.is_collection,
        };
        other.role == Role::Pending || !other.is_up && is_old
    }

    fn salvages(&self, node: usize) -> Vec<State> {
        let replica = self.replicas[node];
        let others = others(node).map(|other| self.replicas[other]);
        let is_ready = |other: &Replica| other.is_up && other.role == Role::Complete;
        let may_hurry = !self.is_collection || self.rule == Rule::ForgetsDuringReplacement;
        let allows = |other: &Replica| {
            is_ready(other)
                || self.rule == Rule::TakesNoTurns && other.is_up && other.is_quarantined()
                || may_hurry && others.iter().any(is_ready) && self.can_do_without(*other)
        };
        let has_turn = replica.is_quarantined() && !self.is_collection || others.iter().all(allows);
        let records = match replica.damage {
            _ if !has_turn => vec![],
            Damage::None => vec![],
            _ if self.is_collection => vec![Record::Absent],
            Damage::Nearby => vec![replica.record],
            Damage::Unreadable => vec![Record::Absent, replica.record.min(Record::Old)],
        };
        let role = if replica.role == Role::Restored { Role::Restored } else { Role::Salvaged };
        records.into_iter().map(|record| self.with(node, Replica::new(record, role, replica.has_fence))).collect()
    }

    fn sync(&self, node: usize, peer: usize) -> Option<State> {
        let mut mine = self.replicas[node];
        let mut theirs = self.replicas[peer];
        let is_partial = theirs.damage != Damage::None;
        let fails = mine.damage != Damage::None || is_partial && self.rule == Rule::SyncFails;
        let is_asked = theirs.role != Role::Pending || mine.role == Role::Salvaged;
        if mine.role == Role::Complete || !is_asked || !theirs.is_up || fails {
            return None;
        }
        let is_hidden = theirs.damage == Damage::Unreadable || is_partial && self.rule == Rule::SkipsReadableKeys;
        let shown = if is_hidden { Record::Absent } else { theirs.record };
        let defers = theirs.has_fence && theirs.role == Role::Complete;
        if defers && (shown != Record::Absent || !is_partial || self.rule == Rule::TrustsPartialAbsence) {
            mine.record = shown;
        }
        let pushes = !is_hidden && theirs.role != Role::Pending;
        let needs_leader = self.is_update && !self.can_repropose();
        let has_other_source = self.rule == Rule::KeepsBootstrapSource && mine.has_complete_source;
        let mut is_refused =
            self.rejects(mine, shown, theirs) || needs_leader && has_other_source && shown > mine.record;
        if !is_refused {
            mine.record = mine.record.max(shown);
        }
        is_refused |= self.is_locked && self.is_replacing() && mine.role == Role::Salvaged && !mine.counts_early;
        if pushes && self.rejects(theirs, mine.record, mine) {
            is_refused = true;
        } else if pushes && needs_leader && theirs.role == Role::Complete && mine.record > theirs.record {
            is_refused |= self.rule == Rule::WaitsForReproposal && mine.is_quarantined();
        } else if pushes {
            theirs.record = theirs.record.max(mine.record);
        }
        if !is_refused {
            mine.has_fence |= defers;
            let is_new_loss = mine.is_quarantined() && theirs.is_quarantined() && !mine.found_quarantined[peer];
            if is_new_loss && self.rule != Rule::KeepsEarlierSyncs {
                mine.found_quarantined[peer] = true;
                mine.synced = [false; 3];
            }
            let is_trusted = theirs.role == Role::Complete || self.rule == Rule::TrustsQuarantinedCover;
            mine.has_complete_source |= !is_partial && is_trusted;
            mine.synced[peer] |= match mine.role {
                Role::Pending => theirs.role == Role::Complete,
                _ => !is_partial || theirs.is_quarantined() || mine.has_complete_source,
            };
        }
        Some(self.with(node, mine).with(peer, theirs))
    }

    fn end_repair(&self, node: usize) -> Option<State> {
        let replica = self.replicas[node];
        let is_done = |other: usize| {
            let theirs = self.replicas[other];
            let may_skip = replica.role == Role::Salvaged && replica.has_complete_source;
            match theirs.role {
                Role::Pending => may_skip && (replica.synced[other] || self.rule == Rule::IgnoresReplacement),
                _ => replica.synced[other] || may_skip && self.can_do_without(theirs),
            }
        };
        let repaired = Replica::new(replica.record, Role::Complete, replica.has_fence);
        let has_source = replica.has_complete_source || replica.is_quarantined();
        (has_source && others(node).into_iter().all(is_done))
            .then(|| self.with(node, Replica { damage: replica.damage, ..repaired }))
    }

    /// The steps that need no operator.
    fn repairs(&self) -> Vec<State> {
        let mut next = Vec::new();
        for node in NODES.into_iter().filter(|node| self.replicas[*node].is_up) {
            next.extend(self.salvages(node));
            next.extend(others(node).into_iter().filter_map(|peer| self.sync(node, peer)));
            next.extend(self.end_repair(node));
            next.extend(self.count_early(node));
        }
        next
    }

    /// Whether the rules promise that the repair ends by itself.
    fn needs_no_operator(&self) -> bool {
        let has_role = |role| self.replicas.iter().any(|replica| replica.role == role);
        let is_old = self.is_below_floor && !self.is_collection;
        let is_whole = self.replicas.iter().all(|replica| replica.is_up && replica.role != Role::Pending);
        let is_any_down = self.replicas.iter().any(|replica| !replica.is_up);
        let can_do_without = !has_role(Role::Restored) && (!is_any_down || is_old && !has_role(Role::Pending));
        self.faults <= 2 && (is_whole || can_do_without)
    }
}

impl Model for State {
    fn successors(&self) -> Vec<State> {
        let starts = NODES.map(|node| self.with(node, Replica { is_up: true, ..self.replicas[node] }));
        NODES.into_iter().flat_map(|node| self.faults_of(node)).chain(starts).chain(self.repairs()).collect()
    }

    fn violation(&self) -> Option<&'static str> {
        let answers = |replica: &Replica| self.counts(*replica) && replica.damage != Damage::Unreadable;
        for quorum in NODES.map(|node| others(node).map(|other| self.replicas[other])) {
            let read = quorum[0].record.max(quorum[1].record);
            let is_right = read == Record::Latest || self.is_delete && read == Record::Absent;
            if quorum.iter().all(answers) && !is_right && !self.is_destroyed {
                return Some(if self.is_delete { "a deleted key returns" } else { "a write is lost" });
            }
        }
        let is_broken = |replica: &Replica| replica.role != Role::Complete || replica.damage != Damage::None;
        let is_unfinished = self.replicas.iter().any(|replica| replica.is_up && is_broken(replica));
        let is_stuck = is_unfinished && self.needs_no_operator() && self.repairs().iter().all(|next| next == self);
        is_stuck.then_some("the repair never ends")
    }
}

/// Returns what `rule` violates within `max_faults`, from any history.
fn violations(rule: Rule, max_faults: u8) -> Vec<&'static str> {
    use Record::{Absent, Latest, Old};
    let histories = [
        (false, false, [Latest, Latest, Old]),
        (false, true, [Latest; 3]),
        (true, false, [Latest, Latest, Old]),
        (true, true, [Latest, Latest, Absent]),
        (true, true, [Latest, Absent, Absent]),
    ];
    let mut found = Vec::new();
    for (is_delete, is_below_floor, records) in histories {
        let kinds = [(false, false, false), (false, true, false), (false, true, true), (true, true, false)];
        for (is_collection, is_update, is_locked) in kinds {
            let replicas = records.map(|record| Replica::new(record, Role::Complete, is_below_floor));
            let start = State {
                rule,
                replicas,
                is_delete,
                is_collection,
                is_update: is_update && !is_below_floor,
                is_locked,
                is_below_floor,
                faults: 0,
                max_faults,
                is_destroyed: false,
            };
            found.extend(find_violation(start));
        }
    }
    found
}

#[test]
fn repair_ends_after_two_faults_and_loses_nothing_after_three() {
    assert_eq!(violations(Rule::Product, 3), [""; 0]);
}

#[test]
fn longer_waits_never_end() {
    for rule in [
        Rule::SyncFails,
        Rule::WaitsForOldData,
        Rule::WaitsForLocks,
        Rule::WaitsForReproposal,
        Rule::KeepsBootstrapSource,
    ] {
        assert!(violations(rule, 2).contains(&"the repair never ends"), "{}", rule as u8);
    }
}

#[test]
fn shorter_waits_lose_writes() {
    for rule in [
        Rule::IgnoresStoppedReplica,
        Rule::ForgetsDuringReplacement,
        Rule::IgnoresReplacement,
        Rule::TakesNoTurns,
        Rule::CountsAtOnce,
    ] {
        assert!(violations(rule, 2).contains(&"a write is lost"), "{}", rule as u8);
    }
}

#[test]
fn partial_response_shows_what_is_readable_and_proves_no_absence() {
    assert!(violations(Rule::SkipsReadableKeys, 2).contains(&"a write is lost"));
    for rule in [Rule::TrustsPartialAbsence, Rule::TrustsQuarantinedCover] {
        assert!(violations(rule, 3).contains(&"a write is lost"), "{}", rule as u8);
    }
}

#[test]
fn syncs_are_repeated_after_the_loss_of_another_replica() {
    assert!(!violations(Rule::KeepsEarlierSyncs, 3).is_empty());
}
