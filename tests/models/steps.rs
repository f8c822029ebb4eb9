//! How a follower gets every acknowledged write from the nodes' WALs (`docs/architecture/steps.md`).
//!
//! The model has one key and three replicas. A write may reach any replica at any time, or never, and a step may lack any
//! replica. A replica may restart, be restored, move to another node, or get an image of its partition. The database may be
//! flushed.

use crate::search::{Model, find_violation};

const REPLICAS: usize = 3;
const WRITES: u8 = 2;
/// Sets of replicas, as bits.
const MAJORITIES: [u8; 4] = [0b011, 0b101, 0b110, ALL];
const ALL: u8 = 0b111;

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum Rule {
    Chosen,
    /// A listed key is read from any majority of the step's nodes.
    ReadsMajority,
    /// So is a partition that is read whole.
    ReadsWholeFromMajority,
    /// A key is not listed again, although no majority has its write.
    NeverRelists,
    /// Only the replica that has the write lists the key again.
    OnlyHolderRelists,
    /// One trusted replica is enough.
    NeedsNoMajority,
    /// A replica is trusted after some steps, without a sync.
    TrustsWithoutSync,
    /// A position stays valid when a restore takes the node back.
    SurvivesRestore,
    /// It stays valid when the partition is replaced by an image.
    IgnoresImages,
    IgnoresFlushes,
    FlushesLast,
    /// A step with a backup only lists, although one of its replicas is not trusted.
    BacksUpUntrusted,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum Position {
    Missing,
    /// The replica lists its WAL, and has to sync.
    New,
    /// It has synced, which no step knows yet.
    Synced,
    Trusted,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
struct Replica {
    /// The number of the latest write that it has, or 0.
    value: u8,
    /// Whether it lists the key in the next step that it takes part in.
    lists: bool,
    position: Position,
}

#[derive(Clone, PartialEq, Eq, Hash)]
struct State {
    rule: Rule,
    replicas: [Replica; REPLICAS],
    /// The latest write that a majority has stored since the last flush.
    acknowledged: u8,
    flushed: u8,
    has_new_flush: bool,
    follower: u8,
    events_left: u8,
    violation: Option<&'static str>,
}

const LOST_WRITE: Option<&str> = Some("a step lacks an acknowledged write");
const KEPT_WRITE: Option<&str> = Some("a step has a write that none of its replicas has");
const OTHER_BACKUP: Option<&str> = Some("a backup differs from its step");

fn members(nodes: u8) -> impl Iterator<Item = usize> {
    (0..REPLICAS).filter(move |node| nodes >> node & 1 == 1)
}

impl State {
    fn changed(&self, change: impl FnOnce(&mut State)) -> State {
        let mut next = self.clone();
        change(&mut next);
        next
    }

    fn merged(&self, nodes: u8) -> u8 {
        members(nodes).map(|node| self.replicas[node].value).max().unwrap_or(0)
    }

    fn is_on_majority(&self, write: u8, nodes: u8) -> bool {
        members(nodes).filter(|node| self.replicas[*node].value == write).count() >= 2
    }

    fn deliver(&mut self, node: usize, write: u8) {
        if self.replicas[node].value < write {
            self.replicas[node].value = write;
            self.replicas[node].lists = true;
        }
        if self.is_on_majority(write, ALL) {
            self.acknowledged = self.acknowledged.max(write);
        }
    }

    /// Only what the replica passes on matters.
    fn sync(&mut self, node: usize) {
        let write = self.replicas[node].value;
        members(ALL).for_each(|other| self.deliver(other, write));
        self.replicas[node].position = Position::Synced;
    }

    /// The replica comes back with the data of the others, of which its WAL shows nothing.
    fn replace_data(&mut self, node: usize, keeps_position: bool) {
        let position = if keeps_position { self.replicas[node].position } else { Position::Missing };
        let value = self.merged(ALL & !(1 << node));
        self.replicas[node] = Replica { value, lists: false, position };
        self.deliver(node, value);
    }

    fn flush(&mut self) {
        self.flushed = self.flushed.max(self.merged(ALL));
        self.replicas.iter_mut().for_each(|replica| replica.value = 0);
        self.acknowledged = 0;
        self.has_new_flush = true;
    }

    /// Takes a step on `nodes`. A rule that reads only a majority takes `majority`. The node `syncing` ends its sync between
    /// the snapshot and its report.
    fn step(&mut self, nodes: u8, majority: u8, syncing: Option<usize>, has_backup: bool) {
        let rule = self.rule;
        let trusted = members(nodes).filter(|node| self.replicas[*node].position == Position::Trusted).count();
        let is_whole = trusted < if rule == Rule::NeedsNoMajority { 1 } else { 2 };
        let is_listed =
            members(nodes).map(|node| self.replicas[node]).any(|it| it.lists && it.position != Position::Missing);
        let is_compared = has_backup && trusted < members(nodes).count() && rule != Rule::BacksUpUntrusted;
        let has_flush = std::mem::take(&mut self.has_new_flush);
        if has_flush && rule != Rule::IgnoresFlushes {
            self.follower = 0;
        }
        let mut is_relisted = false;
        if is_whole || is_listed || is_compared {
            let reads_majority = rule == if is_whole { Rule::ReadsWholeFromMajority } else { Rule::ReadsMajority };
            let sources = if reads_majority { majority } else { nodes };
            self.follower = self.merged(sources);
            is_relisted = rule != Rule::NeverRelists && !self.is_on_majority(self.follower, sources);
        }
        for node in members(nodes) {
            let replica = &mut self.replicas[node];
            replica.lists = is_relisted && (rule != Rule::OnlyHolderRelists || replica.value == self.follower);
        }
        if has_flush && rule == Rule::FlushesLast {
            self.follower = 0;
        }
        if self.follower < self.acknowledged {
            self.violation = LOST_WRITE;
        } else if self.follower > self.merged(nodes) {
            self.violation = KEPT_WRITE;
        } else if has_backup && self.follower != self.merged(nodes) {
            self.violation = OTHER_BACKUP;
        }
        syncing.into_iter().for_each(|node| self.sync(node));
        for node in members(nodes) {
            let position = &mut self.replicas[node].position;
            *position = match *position {
                _ if is_whole => Position::Trusted,
                Position::Missing => Position::New,
                Position::New if rule != Rule::TrustsWithoutSync => Position::New,
                _ => Position::Trusted,
            };
        }
    }

    fn events(&self) -> Vec<State> {
        let mut next = vec![self.changed(State::flush)];
        for node in 0..REPLICAS {
            // A restart.
            next.push(self.changed(|state| state.replicas[node].position = Position::Missing));
            // A move to another node, or a restore and its repair.
            next.push(self.changed(|state| state.replace_data(node, self.rule == Rule::SurvivesRestore)));
            // The partition moves away and back between two steps.
            next.push(self.changed(|state| state.replace_data(node, self.rule == Rule::IgnoresImages)));
        }
        next.iter_mut().for_each(|state| state.events_left -= 1);
        next
    }
}

impl Model for State {
    fn successors(&self) -> Vec<State> {
        let mut next = Vec::new();
        let unsynced = || members(ALL).filter(|node| self.replicas[*node].position == Position::New);
        for (node, replica) in self.replicas.iter().enumerate() {
            let writes = self.flushed.max(replica.value) + 1..=WRITES;
            next.extend(writes.map(|write| self.changed(|state| state.deliver(node, write))));
        }
        next.extend(unsynced().map(|node| self.changed(|state| state.sync(node))));
        for nodes in MAJORITIES {
            let majorities = MAJORITIES.into_iter().filter(|majority| majority & nodes == *majority);
            next.extend(majorities.map(|majority| self.changed(|state| state.step(nodes, majority, None, false))));
            next.extend(unsynced().map(|node| self.changed(|state| state.step(nodes, nodes, Some(node), false))));
            // The other rules are to fail for their own reasons.
            if matches!(self.rule, Rule::Chosen | Rule::BacksUpUntrusted) {
                let syncing = unsynced().map(Some).chain([None]);
                next.extend(syncing.map(|node| self.changed(|state| state.step(nodes, nodes, node, true))));
            }
        }
        if self.events_left > 0 {
            next.extend(self.events());
        }
        next
    }

    fn violation(&self) -> Option<&'static str> {
        self.violation
    }
}

fn check(rule: Rule) -> Option<&'static str> {
    find_violation(State {
        rule,
        replicas: [Replica { value: 0, lists: false, position: Position::Missing }; REPLICAS],
        acknowledged: 0,
        flushed: 0,
        has_new_flush: false,
        follower: 0,
        events_left: 3,
        violation: None,
    })
}

#[test]
fn each_step_has_the_acknowledged_writes_and_no_lost_or_flushed_one() {
    assert_eq!(check(Rule::Chosen), None);
}

#[test]
fn keys_are_read_from_all_nodes_of_the_step() {
    assert_eq!([Rule::ReadsMajority, Rule::ReadsWholeFromMajority].map(check), [LOST_WRITE; 2]);
}

#[test]
fn all_nodes_list_a_key_again_until_a_majority_has_its_write() {
    assert_eq!([Rule::NeverRelists, Rule::OnlyHolderRelists].map(check), [KEPT_WRITE; 2]);
}

#[test]
fn listing_needs_a_trusted_majority() {
    assert_eq!(check(Rule::NeedsNoMajority), LOST_WRITE);
}

#[test]
fn replica_is_trusted_only_after_its_sync() {
    assert_eq!(check(Rule::TrustsWithoutSync), LOST_WRITE);
}

#[test]
fn change_without_a_wal_record_ends_a_position() {
    assert_eq!([Rule::SurvivesRestore, Rule::IgnoresImages].map(|rule| check(rule).is_some()), [true; 2]);
}

#[test]
fn step_with_a_backup_reads_what_an_untrusted_replica_has() {
    assert_eq!(check(Rule::BacksUpUntrusted), OTHER_BACKUP);
}

#[test]
fn flushes_come_first() {
    assert_eq!([Rule::IgnoresFlushes, Rule::FlushesLast].map(check), [KEPT_WRITE, LOST_WRITE]);
}
