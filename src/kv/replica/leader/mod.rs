//! The replica's side of partition leadership: ballots, promises, and the read-modify-write step of the leader.
//!
//! A leader has promises from a majority, which rejects results of lower ballots from then on. Under the key's lock,
//! the leader merges the majority's records with its own and computes the update in the same step. It never stores the
//! majority's records on their own.
//!
//! ```text
//! leader   reads with a ballot  | member  promises it, on disk, before it replies
//!          writes its result    |         rejects results of lower ballots that it does not have
//! ```
//!
//! Invariant: a promise is on disk before any reply depends on it. *Breaks otherwise:* the member loses power and then
//! accepts a write from the previous leader, so two updates of the same value are acknowledged.
//!
//! Invariant: a replica that adopts changed replica lists has promised to reject results computed under older lists.
//!
//! Invariant: a result of a lower ballot is rejected whenever the acknowledgement counts towards a client's reply, even
//! if it is already superseded here. Hinted handoff and anti-entropy may deliver it if it does not survive the merge,
//! since they would otherwise resend it forever.
//!
//! Invariant: an update that changes nothing is based on a value that a majority stores, or reproposes that value
//! ([`Repropose`]).
//!
//! See [`crate::coordinator`] for leader election.

pub(crate) mod lineage;

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;

use annulus_base::types::{Epoch, NodeNumber, PartitionId};
use annulus_model::causality::{
    Ballot, Derivation, Dot, Record, RecordDraft, RecordView, ReplicaRecord, Time, Version, merge, replace_greatest,
    without_stale,
};
use annulus_storage as storage;
use annulus_storage::{Verdict, prefetch_all};
use parking_lot::Mutex;

use crate::grace::GRACE_MS;
use crate::ledger::Ledger;
use crate::planted::Bug;
use crate::replica::expiry::fields::{confirmed_until, has_unconfirmed_field};
use crate::replica::large::delta::is_delta;
use crate::replica::leader::lineage::Lineage;
use crate::replica::operation::Outcome;
use crate::replica::ownership::PartitionState;
use crate::replica::write::WriteContext;
use crate::replica::{Failure, Replica, Retry};

/// Marks a partition whose bootstrap is over, so that the ballots of all incoming versions are checked.
const BOOTSTRAP_DONE: u64 = u64::MAX;

/// The authority under which a leader computes an update.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LeaderContext<'a> {
    /// The promised ballot.
    pub ballot: Ballot,
    /// The greatest purge floor among the replicas that were read.
    pub floor: Time,
    /// The same among those that are complete. A version up to then that the quorum's record lacks is stale.
    pub complete_until: Time,
    /// The quorum's state, or `None` if it has already been merged into the local record.
    pub quorum: Option<MajorityRead<'a>>,
    /// When to repropose the key's value.
    pub repropose: Repropose,
    /// Where results are ordered among plain writes.
    pub base: BaseRule,
}

/// Which base a result takes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum BaseRule {
    /// That of the version it is computed from, so it hides no write that it has not seen.
    Inherited,
    /// Its own time, like a plain write. Only for results that a log commits: one that reached too few replicas would later hide
    /// the updates of the next leader.
    Own,
    /// `Own` if the key has a value, and otherwise `Inherited`.
    OwnIfLive,
    /// The base that the key had before its transaction deleted it.
    Restored(Dot),
}

impl LeaderContext<'_> {
    /// The authority to write a cell that only leaders write, and whose majority record is already merged.
    pub(crate) fn without_quorum(ballot: Ballot) -> Self {
        LeaderContext {
            ballot,
            floor: Time::ZERO,
            complete_until: Time::ZERO,
            quorum: None,
            repropose: Repropose::IfNeeded,
            base: BaseRule::Inherited,
        }
    }
}

/// The result of reading a key from a majority.
#[derive(Clone, Copy, Debug)]
pub(crate) struct MajorityRead<'a> {
    /// The merged records.
    pub record: &'a Record,
    /// The lowest fence that the replicas reported.
    pub fence: Time,
    /// Whether every one of those replicas stores the whole merged record.
    pub is_in_sync: bool,
}

/// When to rewrite a key's visible value under the current ballot, so that every member accepts it regardless of what
/// it has missed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Repropose {
    /// Only if a reply depends on a value on which the replicas disagreed.
    #[default]
    IfNeeded,
    /// Always.
    Always,
    /// Always, for the txn log. This works on a full disk too, and sends the elements of a large collection only to
    /// replicas that are missing them.
    ForTxnLog,
    /// Always, but fails unless the value is still the result with this source, or derives from it.
    IfStill(Derivation),
}

/// This replica's side of leader election: the ballots of each partition, and the keys whose values have to be reproposed.
pub(crate) struct Leadership {
    ledger: Ledger,
    partitions: Box<[Ballots]>,
    // Engine keys of records received from peers that must first be reproposed.
    needs_repropose: Mutex<BTreeSet<Vec<u8>>>,
    lineage: Lineage,
}

/// The ballots of one partition.
struct Ballots {
    /// The greatest ballot promised.
    promised: Mutex<Option<Ballot>>,
    /// The greatest ballot seen.
    highest_seen: Mutex<Option<Ballot>>,
}

/// Raises `greatest` to at least `ballot`.
fn raise_ballot(greatest: &Mutex<Option<Ballot>>, ballot: Option<Ballot>) {
    let mut greatest = greatest.lock();
    *greatest = greatest.max(ballot);
}

impl Leadership {
    /// Resumes with the promises that `ledger` stores.
    pub(super) fn new(ledger: Ledger, partitions: u16) -> Leadership {
        let facts = ledger.facts();
        let ballots = |id| Ballots {
            promised: Mutex::new(facts.partition(PartitionId(id)).promised),
            highest_seen: Mutex::default(),
        };
        let partitions = (0..partitions).map(ballots).collect();
        Leadership { ledger, partitions, needs_repropose: Mutex::default(), lineage: Lineage::default() }
    }

    #[inline]
    fn ballots(&self, partition: PartitionId) -> Option<&Ballots> {
        self.partitions.get(usize::from(partition.0))
    }

    /// Prefetches the state of a partition into the CPU cache.
    #[inline]
    pub(super) fn prefetch(&self, partition: PartitionId) {
        self.ballots(partition).into_iter().for_each(prefetch_all);
    }

    /// Rejects all ballots of epochs before `epoch` from now on. The ledger already stores the topology of that epoch.
    pub(super) fn reject_before(&self, partition: PartitionId, epoch: Epoch) {
        if let Some(known) = self.ballots(partition) {
            raise_ballot(&known.promised, Ballot::initial(epoch));
        }
    }

    /// Returns the greatest ballot promised for `partition`.
    #[inline]
    #[must_use]
    pub(crate) fn promised(&self, partition: PartitionId) -> Option<Ballot> {
        *self.ballots(partition)?.promised.lock()
    }

    /// Returns the greatest ballot promised or seen for `partition`. The next ballot must be greater.
    #[inline]
    #[must_use]
    pub(crate) fn highest_ballot(&self, partition: PartitionId) -> Option<Ballot> {
        let known = self.ballots(partition)?;
        let promised = known.promised.lock();
        let heard = known.highest_seen.lock();
        (*promised).max(*heard)
    }

    /// Whether updates may be computed under `ballot`: it is promised here, and no greater ballot has been seen.
    #[inline]
    #[must_use]
    pub(crate) fn is_leader(&self, partition: PartitionId, ballot: Ballot) -> bool {
        let leadership = |known: &Ballots| {
            let promised = *known.promised.lock();
            promised == Some(ballot) && *known.highest_seen.lock() <= promised
        };
        self.ballots(partition).is_some_and(leadership)
    }

    /// Gives up leadership under `ballot`.
    pub(crate) fn resign(&self, partition: PartitionId, ballot: Ballot) {
        if let Some(next) = Ballot::after(Some(ballot), ballot.epoch(), ballot.node()) {
            self.observe_ballot(partition, next);
        }
    }

    /// Records that other replicas have promised `ballot`, or computed under it.
    pub(crate) fn observe_ballot(&self, partition: PartitionId, ballot: Ballot) {
        if let Some(known) = self.ballots(partition) {
            raise_ballot(&known.highest_seen, Some(ballot));
        }
    }

    /// Durably promises `ballots`. Blocks on disk.
    ///
    /// # Errors
    /// Fails if the ledger cannot be written.
    pub(crate) fn promise(&self, ballots: &[(PartitionId, Ballot)]) -> Result<(), Failure> {
        self.ledger
            .update(|facts| ballots.iter().for_each(|(partition, ballot)| facts.promise(*partition, *ballot)))?;
        for (partition, ballot) in ballots {
            if let Some(known) = self.ballots(*partition) {
                raise_ballot(&known.promised, Some(*ballot));
            }
        }
        Ok(())
    }

    /// Whether any keys wait to be reproposed.
    #[must_use]
    pub(crate) fn has_pending_reproposals(&self) -> bool {
        !self.needs_repropose.lock().is_empty()
    }

    /// Takes the engine keys of received records that must be reproposed before this replica can accept them.
    #[must_use]
    pub(crate) fn take_pending_reproposals(&self) -> BTreeSet<Vec<u8>> {
        std::mem::take(&mut *self.needs_repropose.lock())
    }

    /// Queues the engine key `cell` for reproposal. If the queue is full, the key is dropped and found again later.
    #[cold]
    pub(crate) fn queue_reproposal(&self, cell: &[u8]) {
        let mut pending = self.needs_repropose.lock();
        if pending.len() < MAX_PENDING_REPROPOSALS {
            pending.insert(cell.to_vec());
        }
    }
}

impl PartitionState {
    /// Has the ballots of all incoming versions checked, because an image has brought those of one source.
    pub(super) fn end_bootstrap(&self) {
        self.bootstrap_source.store(BOOTSTRAP_DONE, Ordering::Release);
    }
}

impl Replica {
    /// Promises a ballot above any that this node can have promised before it lost data, which forces every leader to
    /// obtain a new promise from it for the selected partitions, unless they are intact. Blocks on disk.
    ///
    /// *Breaks otherwise:* b has a promise from c, and a result that no other node has; c is restored from a backup; a,
    /// which never saw b's ballot, continues with c; b returns, and its result hides all of those updates.
    ///
    /// # Errors
    /// Fails if the ledger cannot be written.
    pub fn fence_lost_promises(&self, is_selected: impl Fn(PartitionId) -> bool) -> Result<(), Failure> {
        let now_ms = self.clock.time_source().own_ms();
        let facts = self.ledger.facts();
        let is_due = |partition: PartitionId| is_selected(partition) && !facts.intact.contains(&partition);
        let owned = (0..)
            .map(PartitionId)
            .zip(&self.ownership)
            .filter(|(partition, state)| is_due(*partition) && state.is_owned.load(Ordering::Acquire));
        let beyond = |(partition, state): (PartitionId, &PartitionState)| {
            Some((partition, Ballot::above_all(Epoch(state.lists_epoch.load(Ordering::Acquire)), now_ms)?))
        };
        self.leadership.promise(&owned.filter_map(beyond).collect::<Vec<_>>())
    }

    /// Whether any of `versions` is missing from `mine` and was computed under a ballot below the promised one. Call it
    /// under the key's lock.
    ///
    /// A replica with gaps accepts some of them; see `accepts_stale_result`. `source_node` is the sender, if it may act
    /// as the bootstrap source.
    #[cold]
    pub(super) fn has_stale_ballot<'a>(
        &self,
        partition: PartitionId,
        mine: &RecordView<'_>,
        versions: impl Iterator<Item = Version<'a>>,
        source_node: Option<NodeNumber>,
    ) -> bool {
        let promised = if Bug::StaleBallotAccepted.is_planted() { None } else { self.leadership.promised(partition) };
        let is_stale = |version: &Version<'_>| version.derivation.is_some_and(|source| Some(source.ballot) < promised);
        let is_new = |version: &Version<'_>| mine.versions().all(|own| own.dot != version.dot);
        let stale = versions.filter(|version| is_stale(version) && is_new(version));
        let newest = stale.map(|version| version.dot.time).max();
        newest.is_some_and(|time| !source_node.is_some_and(|node| self.accepts_stale_result(partition, node, time)))
    }

    /// Whether `record` has a version that was computed under a ballot below the one promised for `cell`.
    pub(crate) fn has_old_ballot(&self, cell: &[u8], record: &RecordView<'_>) -> bool {
        self.has_stale_ballot(self.partition_of_cell(cell), &RecordView::default(), record.versions(), None)
    }

    /// Lets all partitions choose a bootstrap source again, as a restart would, after data was lost.
    pub(crate) fn reopen_bootstraps(&self) {
        self.ownership.iter().for_each(|state| state.bootstrap_source.store(0, Ordering::Release));
    }

    /// Makes `node` the bootstrap source. All comparisons of the partition must then be repeated.
    pub(crate) fn set_bootstrap_source(&self, partition: PartitionId, node: NodeNumber) {
        if let Some(state) = self.partition_state(partition) {
            state.bootstrap_source.store(u64::from(node.0) + 1, Ordering::Release);
        }
    }

    /// Whether this replica takes a result of an ended ballot, which was computed at `time`, from `node`.
    fn accepts_stale_result(&self, partition: PartitionId, node: NodeNumber, time: Time) -> bool {
        let Some(state) = self.partition_state(partition) else { return false };
        if !self.has_gaps(partition) {
            return false;
        }
        // A salvage that is cancelled ends the quarantine without the comparisons that check what the source has sent.
        if self.data_loss().is_some_and(|loss| self.is_salvage_pending(loss)) {
            return false;
        }
        // Such a repair may end without a replica, whose results it then does not see. It needs only those up to the
        // floor, which every replica has. *Breaks otherwise:* an unacknowledged result is copied and read, and
        // then loses to another one on the replica that was down.
        if !self.is_pending(partition) && self.data_loss().is_some_and(|loss| self.needs_one_replica(loss, partition)) {
            return time <= self.gc.floor(partition);
        }
        let node = u64::from(node.0) + 1;
        let before = state.bootstrap_source.compare_exchange(0, node, Ordering::AcqRel, Ordering::Acquire);
        // A quarantine ends only when this replica has the greatest result of all, so it needs no reproposal. *Breaks
        // otherwise:* a damaged replica leaves no majority for one, and its salvage waits for this quarantine.
        before.is_ok() || before == Err(node) || !self.is_pending(partition) && self.is_quarantined(partition)
    }

    /// Records that a full comparison of the partition with `node` has finished, and returns whether it counts. It does
    /// not count if `node` was the bootstrap source, whose data may be unknown to every other replica and differ from
    /// the majority's.
    ///
    /// *Breaks otherwise:* a move copies a result that was never acknowledged to two of three replicas, and the next
    /// read shows it to be gone.
    #[must_use]
    pub(crate) fn finish_comparison(&self, partition: PartitionId, node: NodeNumber) -> bool {
        let Some(state) = self.partition_state(partition) else { return true };
        let node = u64::from(node.0) + 1;
        state.bootstrap_source.compare_exchange(node, BOOTSTRAP_DONE, Ordering::AcqRel, Ordering::Acquire).is_err()
    }
}

const MAX_PENDING_REPROPOSALS: usize = 4096;

/// What has an expiry that the leader has yet to confirm.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Expired {
    Key,
    Field,
}

/// Whether `version` has expired within `window_ms` before `now_ms`, and an update may have found it alive.
pub(crate) fn has_unconfirmed_expiry(version: &Version<'_>, now_ms: u64, window_ms: u64) -> bool {
    let since_ms = confirmed_until(version.dot, now_ms, window_ms);
    version.is_expired(now_ms) && !version.is_expired(since_ms) && !version.is_delete_marker()
}

impl WriteContext<'_> {
    /// Returns the source of the write `dot` that is computed from `old`, or `None` for a plain write.
    #[inline]
    pub(super) fn source(&self, old: &RecordView<'_>, dot: Dot) -> Option<Derivation> {
        self.leader.map(|leader| self.source_under(&leader, old, dot))
    }

    #[cold]
    fn source_under(&self, leader: &LeaderContext<'_>, old: &RecordView<'_>, dot: Dot) -> Derivation {
        let from_absent = || Derivation::from_absent(self.deleted_until(leader), leader.ballot).base;
        let inherited = old.greatest().map_or_else(from_absent, |greatest| greatest.base());
        // The record format requires a version to be later than its base.
        let own = Dot { time: Time(dot.time.0.saturating_sub(1)), ..dot };
        let own = std::cmp::max_by_key(inherited, own, |base| base.recency());
        let base = match leader.base {
            BaseRule::Own if Bug::OverwriteInheritsBase.is_planted() => inherited,
            BaseRule::Own => own,
            BaseRule::OwnIfLive if old.winner(self.now.own_ms()).is_some() => own,
            BaseRule::Inherited | BaseRule::OwnIfLive => inherited,
            BaseRule::Restored(base) => base,
        };
        Derivation { base, ballot: leader.ballot }
    }

    /// Returns the time up to which every unknown version counts as deleted.
    pub(super) fn deleted_until(&self, leader: &LeaderContext<'_>) -> Time {
        leader.floor.max(self.purge_floor()).max(self.flushed)
    }

    /// Merges the quorum's record with `mine`, and returns `None` if that changes nothing.
    ///
    /// # Errors
    /// Returns [`Failure::Deposed`] if a greater ballot has been used, and [`Failure::Moved`] if the quorum must be
    /// read again.
    #[cold]
    pub(super) fn merge_quorum(
        &self,
        leader: &LeaderContext<'_>,
        mine: &RecordView<'_>,
        cell: &[u8],
    ) -> Result<Option<Record>, Failure> {
        if !self.replica.leadership.is_leader(self.partition, leader.ballot) {
            return Err(Failure::Deposed);
        }
        let mut merged_record = None;
        if let Some(found) = &leader.quorum {
            let theirs = found.record.view().after_flush(self.flushed);
            let cut = without_stale(mine, &[ReplicaRecord { record: theirs, complete_until: leader.complete_until }]);
            let current = cut.as_ref().map_or(*mine, Record::view);
            let mut merged = merge(&current, &theirs, self.bounds(found.fence))?;
            if merged.plan.adds_to(mine) && !Bug::LeaderIgnoresMajority.is_planted() {
                if self.replica.gc.watched_until(self.partition) > Time::ZERO
                    && !self.replica.gc.admit_new_versions(self.partition, mine, &merged.plan)
                {
                    merged = merge(&current, &theirs, self.bounds(found.fence))?;
                }
                if merged.fenced > 0 {
                    return Err(Failure::Moved);
                }
                if merged.plan.versions().iter().any(is_delta) {
                    return Err(Failure::Retry(Retry::Large));
                }
                merged_record = Some(merged.plan.to_record());
            }
        }
        let view = merged_record.as_ref().map(Record::view);
        let greatest = view.as_ref().unwrap_or(mine).greatest().and_then(|greatest| greatest.derivation);
        if let Some(source) = greatest.filter(|source| source.ballot > leader.ballot) {
            self.replica.leadership.observe_ballot(self.partition, source.ballot);
            return Err(Failure::Deposed);
        }
        let lineage = &self.replica.leadership.lineage;
        if let Some(source) = greatest.filter(|source| source.ballot < leader.ballot) {
            lineage.record(cell, source, leader.ballot);
        }
        let holds = |earlier| greatest.is_some_and(|later| lineage.descends(cell, later, earlier));
        match leader.repropose {
            Repropose::IfStill(source) if !holds(source) => Err(Failure::Changed),
            _ => Ok(merged_record),
        }
    }

    /// Finishes a command's decision. If the command wrote nothing, or was rejected, based on a value that a majority
    /// may not store, this reproposes the visible value.
    ///
    /// # Errors
    /// Fails if the write cannot be applied to the record.
    pub(super) fn repropose_if_needed(
        &self,
        leader: &LeaderContext<'_>,
        old: &RecordView<'_>,
        decided: Result<(Outcome, Verdict), Failure>,
        draft: &mut storage::Draft<'_>,
    ) -> Result<(Result<Outcome, Failure>, Verdict), Failure> {
        let decided = match decided {
            Ok((outcome, Verdict::Keep)) => Ok(outcome),
            Ok((outcome, verdict)) => return Ok((Ok(outcome), verdict)),
            Err(failure @ Failure::WrongKind) => Err(failure),
            Err(failure) => return Err(failure),
        };
        // After a mere merge, a write may follow that has to report the expiry before its own event.
        let is_last_step = matches!(decided, Ok(Outcome::Changed(_))) || leader.repropose == Repropose::Always;
        let ends_batch = self.is_overlay && leader.repropose == Repropose::ForTxnLog;
        let expired = if is_last_step && leader.quorum.is_some() || ends_batch { self.just_expired(old) } else { None };
        let Some(plan) = self.reproposal(leader, old, expired)? else { return Ok((decided, Verdict::Keep)) };
        self.store_written(plan, draft);
        Ok((decided, if leader.repropose == Repropose::ForTxnLog { Verdict::Relieve } else { Verdict::Put }))
    }

    /// The window is wider than that of a read, which asks until the expiry is confirmed.
    fn just_expired(&self, old: &RecordView<'_>) -> Option<Expired> {
        let now_ms = self.replica.clock.expiry_time(self.now).own_ms();
        let version = old.greatest()?;
        if version.is_expired(now_ms) {
            return has_unconfirmed_expiry(&version, now_ms, 2 * GRACE_MS).then_some(Expired::Key);
        }
        has_unconfirmed_field(&version, now_ms, 2 * GRACE_MS).then_some(Expired::Field)
    }

    /// Plans a record with the same visible value as `old` that every member accepts. Returns `None` if a majority
    /// already stores the value. A key's expiry is confirmed by a delete marker, and a field's by a later dot. Both hide
    /// the results of earlier leaders.
    fn reproposal<'a>(
        &self,
        leader: &LeaderContext<'_>,
        old: &RecordView<'a>,
        expired: Option<Expired>,
    ) -> Result<Option<RecordDraft<'a>>, Failure> {
        let is_on_majority = |found: MajorityRead<'_>| {
            let theirs = found.record.view();
            found.is_in_sync && old.entries().all(|entry| entry.time <= leader.floor || theirs.covers(entry))
        };
        if leader.repropose == Repropose::IfNeeded && leader.quorum.is_none_or(is_on_majority) && expired.is_none() {
            return Ok(None);
        }
        let dot = self.next_dot(old);
        let source = Some(self.source_under(leader, old, dot));
        let greatest = if expired == Some(Expired::Key) { None } else { old.greatest() };
        let version = match greatest {
            Some(greatest) => Version { dot, derivation: source, ..greatest },
            None => Version { derivation: source, ..Version::delete_marker(dot) },
        };
        self.with_hidden_results(replace_greatest(old, self.purge_floor(), version)?, old, source).map(Some)
    }
}
