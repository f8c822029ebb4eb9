//! The anti-entropy queue for one member. It transfers one partition at a time, with one request in flight.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use annulus_base::types::PartitionId;
use annulus_model::ring::Topology;

use crate::repair::anti_entropy::suspect_ranges::SuspectRange;
use crate::repair::anti_entropy::sync_job::SyncJob;
use crate::thresholds::Threshold;

/// Time from the end of one round to the next.
const ROUND_INTERVAL: Duration = Duration::from_secs(24 * 3600);

/// One in this many rounds compares the records up to the purge floor too, in case a fault has made them differ.
const FULL_ROUND_EVERY: u32 = 30;

/// The queue's backoff after one failure, and its maximum after many.
const BASE_BACKOFF: Duration = Duration::from_secs(1);
const MAX_BACKOFF: Duration = Duration::from_secs(60);
/// Backoff for a moving partition that could not be synced.
pub(crate) const MOVE_BACKOFF: Duration = Duration::from_secs(5);

/// The delay before a partition with refused records is synced again. A reproposal usually takes less.
const REFUSAL_BACKOFF: Duration = Duration::from_millis(500);

/// A partition whose last syncs had refused records.
#[derive(Default)]
struct Postponed {
    /// How many in a row.
    times: u32,
    until: Duration,
}

/// The postponed partitions. The syncs that repair a loss have their own entry. *Breaks otherwise:* a sync that goes first and
/// is always refused keeps postponing that repair.
#[derive(Default)]
pub(crate) struct Postponements(BTreeMap<(PartitionId, bool), Postponed>);

impl Postponements {
    pub(crate) fn contains(&self, partition: PartitionId, reason: SyncReason, now: Duration) -> bool {
        self.0.get(&(partition, reason.repairs_loss())).is_some_and(|postponed| now < postponed.until)
    }

    pub(crate) fn remove(&mut self, partition: PartitionId, reason: SyncReason) {
        self.0.remove(&(partition, reason.repairs_loss()));
    }
}

/// The anti-entropy state for one member.
pub(crate) struct PeerQueue {
    pub(crate) job: Option<(SyncJob, SyncReason)>,
    /// Earlier jobs of moves, which only wait for fsyncs. They do not count yet.
    pub(crate) ending: Vec<SyncJob>,
    /// When those are checked next.
    pub(crate) ending_at: Duration,
    /// The number of partitions done in the current round, if one is running.
    pub(crate) round: Option<u16>,
    /// The first partition of each round. It differs per queue, so that a missing record comes from one member rather
    /// than from all.
    pub(crate) first: u16,
    /// Round positions that failed or had to wait. They are retried at the end of the round until they succeed.
    pub(crate) retries: VecDeque<u16>,
    /// Partitions that failed, each with the end of its backoff, so that none blocks the others.
    pub(crate) backed_off: BTreeMap<PartitionId, Duration>,
    pub(crate) postponed: Postponements,
    /// Partitions that a preferred pair of members should sync first, each with the time since which it has waited.
    pub(crate) deferred: BTreeMap<PartitionId, Duration>,
    /// When the next round starts.
    pub(crate) round_at: Duration,
    /// The rounds that have ended since the start.
    rounds: u32,
    pub(crate) not_before: Duration,
    pub(crate) failures: u32,
    /// Its position among the queues for the same member. Only the first runs rounds.
    pub(crate) index: u8,
    /// The range that the job covers, if it is not the whole partition.
    pub(crate) range: Option<SuspectRange>,
}

/// Why a partition is synced.
#[derive(Clone, Copy)]
pub(crate) enum SyncReason {
    /// It is being rebalanced.
    Move,
    /// Hints were dropped. Contains the sequence number of the dirty mark.
    DroppedHints(u64),
    /// The hashes of one of its ranges differ.
    HashMismatch,
    /// This node may have lost some of its writes.
    DataLoss,
    /// This node has lost data, and has to count towards quorums before that is repaired.
    FirstPass,
    /// A step waits for it. Contains the number of the request.
    Requested(u64),
    /// It is at this position in a round.
    Round(u16),
}

impl SyncReason {
    fn repairs_loss(self) -> bool {
        matches!(self, SyncReason::DataLoss | SyncReason::FirstPass)
    }
}

impl PeerQueue {
    /// Creates an idle queue whose rounds start at the partition `first`.
    pub(crate) fn new(first: u16, round_at: Duration, not_before: Duration) -> Self {
        PeerQueue {
            job: None,
            ending: Vec::new(),
            ending_at: Duration::ZERO,
            round: None,
            first,
            retries: VecDeque::new(),
            backed_off: BTreeMap::new(),
            postponed: Postponements::default(),
            deferred: BTreeMap::new(),
            round_at,
            rounds: 0,
            not_before,
            failures: 0,
            index: 0,
            range: None,
        }
    }

    /// Creates an additional queue for a member.
    pub(crate) fn extra(index: u8, first: u16, now: Duration) -> Self {
        PeerQueue { index, ..PeerQueue::new(first, Duration::MAX, now) }
    }

    /// Ends the round, if one is running or due. The member with the lower number starts the next.
    pub(crate) fn end_round(&mut self, is_lower: bool, now: Duration) {
        self.round_at = if is_lower { now + ROUND_INTERVAL } else { Duration::MAX };
        (self.round, self.rounds) = (None, self.rounds + 1);
        self.retries.clear();
    }

    /// Whether the current round leaves out no records.
    pub(crate) fn is_full_round(&self) -> bool {
        (self.rounds + 1).is_multiple_of(FULL_ROUND_EVERY)
    }

    /// Advances the round past position `position`.
    pub(crate) fn advance_round(&mut self, position: u16) {
        if self.round == Some(position) {
            self.round = Some(position + 1);
        }
    }

    /// Returns the partitions of all its jobs, each with whether it is synced for a move.
    pub(crate) fn partitions(&self) -> impl Iterator<Item = (PartitionId, bool)> + '_ {
        let current = self.job.iter().map(|(job, reason)| (job.partition, matches!(reason, SyncReason::Move)));
        current.chain(self.ending.iter().map(|job| (job.partition, true)))
    }

    /// Whether the next job may start while this one waits.
    pub(crate) fn can_set_aside(&self, job: &SyncJob, reason: SyncReason) -> bool {
        matches!(reason, SyncReason::Move) && job.is_ending() && self.ending.len() < Threshold::EndingMoves.get()
    }

    /// Cancels the jobs that `is_cancelled` selects, so that their partitions are synced again.
    pub(crate) fn cancel(&mut self, is_cancelled: impl Fn(&SyncJob, SyncReason) -> bool) {
        self.ending.retain(|job| !is_cancelled(job, SyncReason::Move));
        if let Some((_, reason)) = self.job.take_if(|(job, reason)| is_cancelled(job, *reason)) {
            self.requeue(reason);
        }
    }

    /// Cancels all jobs, and ends the backoffs. The damage that a salvage has removed may have caused them.
    pub(crate) fn restart(&mut self, now: Duration) {
        self.cancel(|_, _| true);
        self.backed_off.clear();
        self.postponed.0.clear();
        self.failures = 0;
        self.not_before = now;
    }

    /// Cancels the jobs whose replica lists have changed.
    pub(crate) fn cancel_outdated(&mut self, topology: &Topology) {
        self.cancel(|job, _| topology.partition(job.partition).changed != job.changed);
    }

    /// Records that a job has failed.
    pub(crate) fn fail(&mut self, partition: PartitionId, reason: SyncReason, now: Duration) {
        let pause = match reason {
            SyncReason::Move => MOVE_BACKOFF,
            SyncReason::DroppedHints(_) | SyncReason::HashMismatch | SyncReason::Requested(_) => MAX_BACKOFF,
            SyncReason::DataLoss | SyncReason::FirstPass | SyncReason::Round(_) => Duration::ZERO,
        };
        self.backed_off.insert(partition, now + pause);
        self.requeue(reason);
        self.failures = self.failures.saturating_add(1);
        // Rebalancing is urgent, so it does not back off exponentially.
        let max_backoff = if matches!(reason, SyncReason::Move) { BASE_BACKOFF } else { MAX_BACKOFF };
        let backoff = BASE_BACKOFF.saturating_mul(1 << (self.failures - 1).min(6)).min(max_backoff);
        self.not_before = now + backoff;
    }

    /// Records that a job has ended with refused records. The member works, so only that partition backs off.
    pub(crate) fn postpone(&mut self, partition: PartitionId, reason: SyncReason, now: Duration) {
        let max_backoff = if matches!(reason, SyncReason::Move) { MOVE_BACKOFF } else { MAX_BACKOFF };
        let postponed = self.postponed.0.entry((partition, reason.repairs_loss())).or_default();
        postponed.until = now + REFUSAL_BACKOFF.saturating_mul(1 << postponed.times.min(7)).min(max_backoff);
        postponed.times = postponed.times.saturating_add(1);
        self.requeue(reason);
        self.failures = 0;
    }

    /// Records that a job has succeeded but does not count, so that its partition is synced again.
    pub(crate) fn repeat(&mut self, reason: SyncReason) {
        if let SyncReason::Round(position) = reason
            && self.round != Some(position)
        {
            self.retries.push_front(position);
        }
        self.failures = 0;
    }

    /// Moves a failed round position to the end of the round.
    fn requeue(&mut self, reason: SyncReason) {
        if let SyncReason::Round(position) = reason {
            self.retries.push_back(position);
            self.advance_round(position);
        }
    }

    /// Returns the partition at position `position` in a round over `partitions` partitions.
    pub(crate) fn partition_at(&self, position: u16, partitions: u16) -> PartitionId {
        PartitionId(((u32::from(self.first) + u32::from(position)) % u32::from(partitions)) as u16)
    }
}
