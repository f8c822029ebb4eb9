//! When a transaction may commit a record that has only the header of a large result (`docs/architecture/collections.md`).
//!
//! A key has three replicas. The first two hold its lock, and the third has it too but does not count. The executor sends
//! them pages and the end, and then commits or dies. Its own copy may vanish at any time, and so does the source at the commit.
//! Replicas crash, compact and release at any moment, and one loses data or is replaced. One may also salvage a table from
//! before the staging. A read, a backup or a purge round
//! takes any majority that is neither locked nor quarantined, and must then find a committed version.

use crate::search::{Model, find_violation};

const MISSED_COMMIT: &str = "a majority lacks a committed version";
const LOST_CHUNKS: &str = "a record refers to chunks that are gone";
const HOLDERS: usize = 2;

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum Rule {
    Product,
    /// One lock holder and the third replica suffice.
    CommitsOnAnyMajority,
    /// A replica answers before it has stored the version with its locks.
    AnswersEarly,
    /// Compaction runs after a restart before the stored versions are spared.
    CompactsBeforeRestore,
    /// A restored version is not checked for missing chunks.
    TrustsRestored,
    /// A replica accepts the end although a restart has lost the pages.
    IgnoresMissingPages,
    /// A new replica copies the partition without waiting for locks.
    MoveIgnoresLocks,
    /// A replica that cannot merge the record passes only the lock to the next batch.
    PassesOnlyLock,
    /// A loss stays below the purge floor although it has kept a lock holder from merging the record.
    IgnoresMissedCommit,
    /// The salvage of an older table drops a staged version whose key lies in the lost range.
    DropsNewerVersion,
}

#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
enum Progress {
    #[default]
    Nothing,
    Pages,
    Complete,
}

#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
struct Replica {
    is_locked: bool,
    /// What it knows in memory. Compaction spares the chunks meanwhile.
    progress: Progress,
    /// Whether its lock cell has the version.
    is_stored: bool,
    has_chunks: bool,
    has_record: bool,
    is_quarantined: bool,
    /// Whether a sync with one other replica ends its quarantine.
    is_below_floor: bool,
    /// What the executor has seen it answer.
    answered: Progress,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
struct State {
    rule: Rule,
    replicas: [Replica; 3],
    /// Whether the batch has committed, once that is decided.
    outcome: Option<bool>,
    has_had_loss: bool,
    has_salvaged_old_table: bool,
}

impl State {
    fn with(mut self, index: usize, change: impl FnOnce(&mut Replica)) -> State {
        change(&mut self.replicas[index]);
        self
    }

    fn stage(self, index: usize) -> Option<State> {
        let replica = Some(self.replicas[index]).filter(|it| it.is_locked && !it.is_quarantined)?;
        match replica.answered {
            Progress::Nothing => Some(self.with(index, |it| {
                (it.progress, it.has_chunks, it.answered) = (Progress::Pages, true, Progress::Pages)
            })),
            Progress::Pages if replica.progress == Progress::Pages || self.rule == Rule::IgnoresMissingPages => {
                let is_stored = self.rule != Rule::AnswersEarly;
                Some(self.with(index, |it| {
                    (it.progress, it.is_stored, it.answered) = (Progress::Complete, is_stored, Progress::Complete);
                }))
            }
            _ => None,
        }
    }

    fn restart(self, index: usize) -> State {
        self.with(index, |it| {
            it.has_chunks &= it.has_record || self.rule != Rule::CompactsBeforeRestore;
            let is_damaged = it.is_stored && !it.has_chunks && !it.has_record;
            let is_dropped = is_damaged && !matches!(self.rule, Rule::TrustsRestored | Rule::CompactsBeforeRestore);
            it.is_quarantined |= is_dropped;
            it.is_below_floor = false;
            it.progress = if it.is_stored && !is_dropped { Progress::Complete } else { Progress::Nothing };
        })
    }

    fn release(self, index: usize, is_committed: bool) -> State {
        self.with(index, |it| {
            it.has_record |= is_committed && it.progress == Progress::Complete;
            it.is_below_floor &= !is_committed || it.has_record || self.rule == Rule::IgnoresMissedCommit;
            (it.is_locked, it.is_stored, it.progress) = (false, false, Progress::Nothing);
        })
    }

    /// The merge of the committed record fails, for now.
    fn pass_lock_on(self, index: usize) -> State {
        if self.rule != Rule::PassesOnlyLock {
            return self;
        }
        self.with(index, |it| (it.is_stored, it.progress) = (false, Progress::Nothing))
    }

    /// A quarantined or new replica syncs with both others.
    fn sync(self, index: usize) -> Option<State> {
        let is_ready = self.rule == Rule::MoveIgnoresLocks || self.replicas.iter().all(|it| !it.is_locked);
        let has_record = self.replicas.iter().any(|it| it.has_record);
        (self.replicas[index].is_quarantined && is_ready).then(|| {
            self.with(index, |it| {
                it.has_chunks |= has_record;
                (it.has_record, it.is_quarantined) = (has_record, false);
            })
        })
    }

    fn sync_with_one(self, index: usize, other: Replica) -> Option<State> {
        let replica = self.replicas[index];
        let has_record = replica.has_record || other.has_record;
        let is_ready = !replica.is_locked && !other.is_locked && !other.is_quarantined;
        (replica.is_quarantined && replica.is_below_floor && is_ready).then(|| {
            self.with(index, |it| (it.has_record, it.has_chunks, it.is_quarantined) = (has_record, has_record, false))
        })
    }

    /// A merged version is an ordinary collection, whose salvage `salvage.rs` checks.
    fn salvage_old_table(self, index: usize) -> Option<State> {
        let is_possible = !self.has_salvaged_old_table && !self.replicas[index].has_record;
        is_possible.then(|| {
            State { has_salvaged_old_table: true, ..self }.with(index, |it| {
                it.is_quarantined = true;
                if self.rule == Rule::DropsNewerVersion {
                    (it.has_chunks, it.progress) = (false, Progress::Nothing);
                }
            })
        })
    }

    fn losses(self, index: usize) -> [State; 3] {
        let after = State { has_had_loss: true, ..self };
        let salvaged = after.with(index, |it| {
            *it = Replica {
                is_locked: it.is_locked,
                is_stored: it.is_stored,
                answered: it.answered,
                ..Replica::default()
            };
        });
        let replaced = after.with(index, |it| *it = Replica { answered: it.answered, ..Replica::default() });
        let lost_old_data = after.with(index, |it| {
            it.has_chunks = it.has_record;
            it.progress = Progress::Nothing;
            it.is_below_floor = true;
        });
        [salvaged, replaced, lost_old_data].map(|state| state.with(index, |it| it.is_quarantined = true))
    }
}

impl Model for State {
    fn successors(&self) -> Vec<State> {
        let mut next = Vec::new();
        for (index, replica) in self.replicas.into_iter().enumerate() {
            next.push(self.restart(index));
            next.push(self.with(index, |it| it.has_chunks &= it.has_record || it.progress != Progress::Nothing));
            next.extend(self.sync(index));
            next.extend(self.salvage_old_table(index));
            next.extend(self.replicas.into_iter().filter_map(|other| self.sync_with_one(index, other)));
            next.extend(self.losses(index).into_iter().filter(|_| !self.has_had_loss));
            match self.outcome {
                None => next.extend(self.stage(index)),
                Some(is_committed) if replica.is_locked => {
                    next.push(self.release(index, is_committed));
                    next.extend(is_committed.then(|| self.pass_lock_on(index)));
                }
                Some(_) => {}
            }
        }
        let complete = |replicas: &[Replica]| replicas.iter().filter(|it| it.answered == Progress::Complete).count();
        let counted =
            if self.rule == Rule::CommitsOnAnyMajority { &self.replicas[..] } else { &self.replicas[..HOLDERS] };
        if self.outcome.is_none() {
            next.push(State { outcome: Some(false), ..*self });
            next.extend((complete(counted) >= HOLDERS).then_some(State { outcome: Some(true), ..*self }));
        }
        // The log does not keep the record for the third replica, which may therefore unlock without it.
        next.extend(self.replicas[HOLDERS].is_locked.then(|| self.release(HOLDERS, false)));
        next
    }

    fn violation(&self) -> Option<&'static str> {
        if self.replicas.iter().any(|it| it.has_record && !it.has_chunks) {
            return Some(LOST_CHUNKS);
        }
        let stale = self.replicas.iter().filter(|it| !it.is_locked && !it.is_quarantined && !it.has_record);
        (self.outcome == Some(true) && stale.count() >= 2).then_some(MISSED_COMMIT)
    }
}

fn check(rule: Rule) -> Option<&'static str> {
    let locked = Replica { is_locked: true, ..Replica::default() };
    let third_replicas = [locked, Replica::default()];
    let start = |third| State {
        rule,
        replicas: [locked, locked, third],
        outcome: None,
        has_had_loss: false,
        has_salvaged_old_table: false,
    };
    third_replicas.into_iter().find_map(|third| find_violation(start(third)))
}

#[test]
fn a_committed_version_is_never_lost() {
    assert_eq!(check(Rule::Product), None);
}

#[test]
fn each_rule_is_needed() {
    assert_eq!(check(Rule::CommitsOnAnyMajority), Some(MISSED_COMMIT));
    assert_eq!(check(Rule::AnswersEarly), Some(MISSED_COMMIT));
    assert_eq!(check(Rule::CompactsBeforeRestore), Some(LOST_CHUNKS));
    assert_eq!(check(Rule::TrustsRestored), Some(LOST_CHUNKS));
    assert_eq!(check(Rule::IgnoresMissingPages), Some(LOST_CHUNKS));
    assert_eq!(check(Rule::MoveIgnoresLocks), Some(MISSED_COMMIT));
    assert_eq!(check(Rule::PassesOnlyLock), Some(MISSED_COMMIT));
    assert_eq!(check(Rule::IgnoresMissedCommit), Some(MISSED_COMMIT));
    assert_eq!(check(Rule::DropsNewerVersion), Some(MISSED_COMMIT));
}
