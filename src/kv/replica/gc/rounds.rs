//! A replica's part in purge rounds, the protocol that proves that every replica has stored a delete so that its
//! tombstone can be dropped.
//!
//! ```text
//! close   advance the clock past T; fsync all earlier writes; reject late writes up to T from now on
//! ..      the runner performs anti-entropy on the partition with each replica
//! vote    has a write up to T arrived since the close? If so, the round restarts
//! fence   if not, reject unknown versions up to T from now on
//! floor   all replicas have fenced, so tombstones up to T may be dropped
//! ```
//!
//! Invariant: a replica that does not know a round, because it has restarted since, counts as having received a new
//! write.
//!
//! Invariant: nothing up to T is merged between setting a fence and acknowledging it; a merge that started earlier
//! checks again. *Breaks otherwise:* all live versions are in sync, and a and b drop their tombstones; a late copy of
//! the deleted value reaches c, which has not fenced, and the value is resurrected for good.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use annulus_base::types::{NodeNumber, PartitionId};
use annulus_model::causality::{RecordDraft, RecordView, Time};
use annulus_storage::prefetch_all;
use parking_lot::Mutex;

use crate::ledger::Ledger;
use crate::replica::newest::NewestDots;
use crate::replica::{Failure, PurgeFloors, Replica};

/// The steps that the runner of a round requests from the replicas of its partitions, in order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[repr(u8)]
pub(crate) enum PurgeStep {
    /// Reject late writes from now on.
    Close = 0,
    /// Confirm that no write has arrived since the close.
    Vote = 1,
    /// Reject unknown versions.
    Fence = 2,
    /// Raise the floor, because all replicas have fenced.
    Floor = 3,
}

/// This replica's rounds in progress, by partition and runner.
type PurgeRounds = BTreeMap<(PartitionId, NodeNumber), PurgeRound>;

#[derive(Clone, Copy, Debug)]
struct PurgeRound {
    time: Time,
    has_new_writes: bool,
    is_fenced: bool,
}

/// The state of tombstone garbage collection: each partition's fence and floor, and the rounds in progress.
pub struct Gc {
    ledger: Ledger,
    pub(crate) floors: Arc<PurgeFloors>,
    // Purge rounds in progress.
    purge_rounds: Mutex<PurgeRounds>,
    partitions: Box<[RoundBounds]>,
}

/// What writes to one partition need to know of its rounds, readable without the lock.
struct RoundBounds {
    /// Late writes at or before this time are rejected.
    closed_until: AtomicU64,
    /// Purge rounds track newly received versions up to this time. Zero if no round is running.
    watched_until: AtomicU64,
}

impl Gc {
    /// Resumes with the bounds that `ledger` stores.
    pub(crate) fn new(ledger: Ledger, floors: Arc<PurgeFloors>, partitions: u16) -> Gc {
        let facts = ledger.facts();
        let bounds = |id| RoundBounds {
            closed_until: AtomicU64::new(facts.partition(PartitionId(id)).closed.0),
            watched_until: AtomicU64::new(0),
        };
        let partitions = (0..partitions).map(bounds).collect();
        Gc { ledger, floors, purge_rounds: Mutex::default(), partitions }
    }

    #[inline]
    fn partition(&self, partition: PartitionId) -> Option<&RoundBounds> {
        self.partitions.get(usize::from(partition.0))
    }

    /// Prefetches the state of a partition into the CPU cache.
    #[inline]
    pub(crate) fn prefetch(&self, partition: PartitionId) {
        self.partition(partition).into_iter().for_each(prefetch_all);
        self.floors.prefetch(partition);
    }

    fn begin_rounds(&self, runner: NodeNumber, time: Time, partitions: impl Iterator<Item = PartitionId>) {
        let mut rounds = self.purge_rounds.lock();
        for partition in partitions {
            rounds.insert((partition, runner), PurgeRound { time, has_new_writes: false, is_fenced: false });
            self.update_watched_time(&rounds, partition);
        }
    }

    /// Runs [`PurgeStep::Vote`].
    fn vote(&self, runner: NodeNumber, time: Time, partitions: &[PartitionId]) -> Vec<bool> {
        let rounds = self.purge_rounds.lock();
        let is_quiet = |partition: &PartitionId| {
            rounds.get(&(*partition, runner)).is_some_and(|round| round.time == time && !round.has_new_writes)
        };
        partitions.iter().map(is_quiet).collect()
    }

    /// Runs [`PurgeStep::Fence`].
    fn set_fences(&self, runner: NodeNumber, time: Time, partitions: &[PartitionId]) -> Result<Vec<bool>, Failure> {
        let fenced: Vec<bool> = partitions.iter().map(|partition| self.fence_at(*partition, runner, time)).collect();
        let done =
            || partitions.iter().zip(&fenced).filter(|(_, is_fenced)| **is_fenced).map(|(partition, _)| *partition);
        self.ledger.update(|facts| done().for_each(|partition| facts.raise_fence(partition, time)))?;
        Ok(fenced)
    }

    /// Runs [`PurgeStep::Floor`].
    fn set_floors(&self, runner: NodeNumber, time: Time, partitions: &[PartitionId]) -> Result<Vec<bool>, Failure> {
        self.ledger.update(|facts| partitions.iter().for_each(|partition| facts.raise_floor(*partition, time)))?;
        partitions.iter().for_each(|partition| self.floors.raise_floor(*partition, time));
        let mut rounds = self.purge_rounds.lock();
        partitions.iter().for_each(|partition| self.end_round(&mut rounds, *partition, runner));
        Ok(vec![true; partitions.len()])
    }

    /// Returns this replica's fence for `partition`.
    #[must_use]
    pub(crate) fn fence(&self, partition: PartitionId) -> Time {
        self.floors.fence(partition)
    }

    /// Returns this replica's purge floor for `partition`, at which digests are truncated.
    #[must_use]
    pub fn floor(&self, partition: PartitionId) -> Time {
        self.floors.floor(partition)
    }

    /// Rejects late writes at or before `time` from now on.
    pub(crate) fn close_until(&self, partition: PartitionId, time: Time) {
        if let Some(state) = self.partition(partition) {
            state.closed_until.fetch_max(time.0, Ordering::AcqRel);
        }
    }

    /// Returns the time up to which late writes to `partition` are rejected.
    #[inline]
    pub(crate) fn closed_until(&self, partition: PartitionId) -> Time {
        self.partition(partition).map_or(Time::ZERO, |state| Time(state.closed_until.load(Ordering::Acquire)))
    }

    /// Returns the time up to which purge rounds track newly received versions of `partition`, or zero if no round is
    /// running.
    #[inline]
    pub(crate) fn watched_until(&self, partition: PartitionId) -> Time {
        self.partition(partition).map_or(Time::ZERO, |state| Time(state.watched_until.load(Ordering::Acquire)))
    }

    fn fence_at(&self, partition: PartitionId, runner: NodeNumber, time: Time) -> bool {
        let mut rounds = self.purge_rounds.lock();
        let Some(round) =
            rounds.get_mut(&(partition, runner)).filter(|round| round.time == time && !round.has_new_writes)
        else {
            return false;
        };
        round.is_fenced = true;
        // Publishing before the fence is durable is safe: it only rejects more, and nothing is acknowledged yet.
        self.floors.raise_fence(partition, time);
        true
    }

    /// Reports the additions of `plan` over `old` to the partition's rounds, and returns whether they may be stored.
    /// `false` means that a fence was set after the merge. Call it under the key's lock.
    #[cold]
    pub(crate) fn admit_new_versions(
        &self,
        partition: PartitionId,
        old: &RecordView<'_>,
        plan: &RecordDraft<'_>,
    ) -> bool {
        let versions = plan.versions().iter().map(|version| version.dot);
        let versions = versions.filter(|dot| old.versions().all(|known| known.dot != *dot));
        let entries = plan.context().iter().filter(|entry| !old.covers(*entry));
        let Some(least) = versions.chain(entries).map(|dot| dot.time).min() else { return true };
        if least > self.watched_until(partition) {
            // This is the case for nearly all client writes during a round.
            return true;
        }
        let mut rounds = self.purge_rounds.lock();
        let mut is_allowed = true;
        let of_partition =
            rounds.range_mut((partition, NodeNumber(0))..=(partition, NodeNumber(u16::MAX))).map(|(_, round)| round);
        for round in of_partition.filter(|round| least <= round.time) {
            is_allowed &= !round.is_fenced;
            round.has_new_writes = true;
        }
        is_allowed
    }

    /// Cancels all rounds of `partition`, because its replica lists have changed.
    pub(crate) fn end_rounds(&self, partition: PartitionId) {
        let mut rounds = self.purge_rounds.lock();
        rounds.retain(|(of, _), _| *of != partition);
        self.update_watched_time(&rounds, partition);
    }

    fn end_round(&self, rounds: &mut PurgeRounds, partition: PartitionId, runner: NodeNumber) {
        rounds.remove(&(partition, runner));
        self.update_watched_time(rounds, partition);
    }

    /// Publishes the time up to which writes to `partition` affect a round.
    fn update_watched_time(&self, rounds: &PurgeRounds, partition: PartitionId) {
        let of_partition = rounds.range((partition, NodeNumber(0))..=(partition, NodeNumber(u16::MAX)));
        let latest = of_partition.map(|(_, round)| round.time).max().unwrap_or(Time::ZERO);
        if let Some(state) = self.partition(partition) {
            state.watched_until.store(latest.0, Ordering::Release);
        }
    }

    /// Adopts the floors of replicas that this one is bootstrapping from: every replica has fenced there. Blocks on disk.
    ///
    /// # Errors
    /// Fails if the ledger cannot be written.
    pub(crate) fn adopt_floors(&self, floors: &[(PartitionId, Time)]) -> Result<(), Failure> {
        if floors.iter().any(|(partition, time)| *time > self.floor(*partition)) {
            self.ledger
                .update(|facts| floors.iter().for_each(|(partition, time)| facts.raise_floor(*partition, *time)))?;
            floors.iter().for_each(|(partition, time)| self.floors.raise_floor(*partition, *time));
        }
        Ok(())
    }
}

impl Replica {
    /// Performs `step` on `partitions` for `runner`, and returns whether it succeeded for each partition. Blocks on disk.
    ///
    /// # Errors
    /// Returns storage and ledger errors.
    pub(crate) fn purge_step(
        &self,
        step: PurgeStep,
        runner: NodeNumber,
        time: Time,
        partitions: &[PartitionId],
    ) -> Result<Vec<bool>, Failure> {
        match step {
            PurgeStep::Close => self.close_for_purge(runner, time, partitions),
            PurgeStep::Vote => Ok(self.gc.vote(runner, time, partitions)),
            PurgeStep::Fence => {
                self.check_watches_before_purge(partitions, time);
                self.gc.set_fences(runner, time, partitions)
            }
            PurgeStep::Floor => self.gc.set_floors(runner, time, partitions),
        }
    }

    fn close_for_purge(
        &self,
        runner: NodeNumber,
        time: Time,
        partitions: &[PartitionId],
    ) -> Result<Vec<bool>, Failure> {
        let is_complete =
            |partition: PartitionId| self.oldest_logged_time(partition).is_none_or(|oldest| oldest > time);
        let can_close = |partition: &PartitionId| {
            self.is_complete(*partition) && time > self.gc.fence(*partition) && is_complete(*partition)
        };
        let closed: Vec<bool> = partitions.iter().map(can_close).collect();
        let done =
            || partitions.iter().zip(&closed).filter(|(_, is_closed)| **is_closed).map(|(partition, _)| *partition);
        self.clock.hlc().raise_floor(time);
        self.gc.begin_rounds(runner, time, done());
        done().for_each(|partition| self.gc.close_until(partition, time));
        // A writer allocates its dot and appends under the partition's lock, so taking the lock waits for all dots up
        // to T.
        done().for_each(|partition| drop(self.engine.databases_of(partition)));
        self.engine.sync_to(self.engine.appended())?;
        self.ledger.update(|facts| done().for_each(|partition| facts.close(partition, time)))?;
        Ok(closed)
    }

    /// Returns the fence to send along with this replica's records. It is zero while records may be missing or
    /// resurrected.
    #[must_use]
    pub(crate) fn advertised_fence(&self, partition: PartitionId) -> Time {
        let fence = self.gc.fence(partition);
        if fence > Time::ZERO && self.has_gaps(partition) { Time::ZERO } else { fence }
    }

    /// Returns the time up to which this replica has every version of `partition` that is not stale.
    #[must_use]
    pub(crate) fn complete_until(&self, partition: PartitionId) -> Time {
        if self.is_complete(partition) { self.gc.floor(partition) } else { Time::ZERO }
    }

    /// Raises the fence to the `floor` of a complete replica, before this one drops the versions that are unknown there.
    ///
    /// *Breaks otherwise:* a and b are restored; a drops a deleted value in its sync with c; b sends it again before that sync
    /// ends; a becomes complete with the value, and passes it on.
    pub(crate) fn fence_before_deferring(&self, partition: PartitionId, floor: Time) {
        if floor > self.gc.fence(partition) {
            self.gc.floors.raise_fence(partition, floor);
            // Taking the shard lock waits for the merges that have read the old fence.
            drop(self.engine.databases_of(partition));
        }
    }

    /// Whether `partition` has been written since its floor was set.
    #[must_use]
    pub(crate) fn has_writes_above_floor(&self, partition: PartitionId) -> bool {
        let newest = self.newest.get(usize::from(partition.0)).map(NewestDots::of_all);
        newest.is_some_and(|newest| self.gc.floor(partition) < newest)
    }
}
