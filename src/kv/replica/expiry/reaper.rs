//! The reaper: a worker that removes expired values and hash fields, and completes interrupted flushes.
//!
//! The schedule supplies the keys that the timer has marked. For everything else the reaper sweeps: it scans key ranges
//! page by page. It rewrites the affected records like any other write, updating their counts. The dots stay in the
//! contexts, and in a cluster a delete marker remains. One step processes one page of marked keys and one of a sweep.
//! The reaper uses at most a quarter of one CPU.
//!
//! A partition is scanned only if something outside the schedule may be due. [`crate::replica::expiry::deadlines`] knows
//! that time once the partition has been scanned; until then the engine's expiry counters decide.
//!
//! Invariant: nothing is reaped until its expiry is [`GRACE_MS`] in the past, so that no clock within the skew bound
//! still considers it live.
//!
//! Invariant: nothing is reaped right after a clock jump, or before a majority of nodes has confirmed the time, because
//! what one replica reaps disappears from all.
//!
//! Invariant: a sweep interrupted by backpressure resumes where it stopped, and a failed sweep restarts.
//!
//! Reads hide expired values themselves, and key counts use the [schedule](crate::replica::expiry::schedule). Neither
//! waits for the reaper.

use std::sync::Arc;
use std::time::Duration;

use annulus_base::types::PartitionId;
use annulus_env::worker::{WorkState, Worker, WorkerField};
use annulus_model::causality::{RecordView, reap};
use annulus_storage::{ScanLimit, ScanRange};

use crate::replica::expiry::buckets::bucket_start;
use crate::replica::expiry::deadlines::UNKNOWN;
use crate::replica::expiry::fields::next_field_expiry;
use crate::replica::expiry::schedule::key_expiry;
use crate::replica::flush_db::UnfinishedFlush;
use crate::replica::key::{is_chunk_key, key_head};
use crate::replica::{Failure, GRACE_MS, Replica};

/// The scan limit of one step.
pub(super) const PAGE: ScanLimit = ScanLimit { entries: 256, bytes: 256 << 10 };
/// Number of partitions whose expiry counters one step checks.
pub(super) const PARTITIONS_PER_STEP: u16 = 64;
/// How long the reaper sleeps when nothing is due.
const IDLE_INTERVAL: Duration = Duration::from_secs(1);
/// The pause after a step, as a multiple of the step's duration.
pub(super) const PAUSE_RATIO: u32 = 3;
pub(super) const MIN_PAUSE: Duration = Duration::from_micros(500);
/// Maximum drift between two clock checks that does not count as a jump.
const JUMP_MS: u64 = 1000;
/// How long the reaper waits after a clock jump or process start, so that other nodes can confirm the time.
pub(super) const PROBATION: Duration = Duration::from_secs(10);
/// The pause after backpressure or a failure.
const RETRY_DELAY: Duration = Duration::from_millis(250);

/// Notices when the clock jumps.
#[derive(Debug, Default)]
pub(super) struct ClockJumps {
    // Own time minus the monotonic clock.
    offset_ms: Option<u64>,
    // In monotonic time.
    last: Option<Duration>,
}

impl ClockJumps {
    /// Checks the clock, and returns whether a jump was noticed within [`PROBATION`].
    pub(super) fn is_recent(&mut self, replica: &Replica) -> bool {
        let now = replica.clock.monotonic();
        let offset_ms = replica.clock.now().own_ms().saturating_sub(now.as_millis() as u64);
        if self.offset_ms.get_or_insert(offset_ms).abs_diff(offset_ms) > JUMP_MS {
            *self = ClockJumps { offset_ms: Some(offset_ms), last: Some(now) };
        }
        self.last.is_some_and(|last| now.saturating_sub(last) < PROBATION)
    }
}

/// Reaps expired values and completes flushes in the background.
pub(crate) struct Reaper {
    replica: Arc<Replica>,
    // Keys from the schedule that are not reaped yet.
    marked: Vec<Vec<u8>>,
    marked_until_ms: u64,
    sweep: Option<Sweep>,
    next: PartitionId,
    // Number of partitions not yet checked in this round.
    remaining: u16,
    jumps: ClockJumps,
    scanned: u64,
    partitions_read: u64,
    failures: u64,
}

/// A scan in progress, and what to do when it ends.
struct Sweep {
    // Scanned from last to first.
    ranges: Vec<ScanRange>,
    // Keys found and not yet reaped.
    found: Vec<Vec<u8>>,
    until_ms: u64,
    target: SweepTarget,
}

enum SweepTarget {
    /// A partition, and the earliest expiry found that is neither due nor a key's own.
    Partition(PartitionId, u64),
    Flush(UnfinishedFlush),
}

/// The result of one step.
enum StepResult {
    Worked,
    Idle,
}

impl Reaper {
    /// A reaper for `replica`.
    #[must_use]
    pub(crate) fn new(replica: Arc<Replica>) -> Self {
        Reaper {
            replica,
            marked: Vec::new(),
            marked_until_ms: 0,
            sweep: None,
            next: PartitionId(0),
            remaining: 0,
            jumps: ClockJumps::default(),
            scanned: 0,
            partitions_read: 0,
            failures: 0,
        }
    }

    fn step(&mut self) -> Result<StepResult, Failure> {
        // Marked keys that waited for a long sweep would fill the schedule, and so cause further sweeps.
        let result = self.reap_marked()?;
        if self.sweep.is_none() {
            self.sweep = self.next_sweep();
        }
        let Some(sweep) = &mut self.sweep else { return Ok(result) };
        if sweep.found.is_empty()
            && let Some(range) = sweep.ranges.pop()
        {
            let rest = sweep.read(&self.replica, &range, &mut self.scanned)?;
            sweep.ranges.extend(rest);
        }
        self.replica.reap_keys(&mut sweep.found, sweep.until_ms)?;
        if sweep.ranges.is_empty() {
            self.partitions_read += u64::from(matches!(sweep.target, SweepTarget::Partition(..)));
            sweep.finish(&self.replica)?;
            self.sweep = None;
        }
        Ok(StepResult::Worked)
    }

    /// Reaps one page of the keys that the timer has marked. The result is idle if no further page is waiting.
    fn reap_marked(&mut self) -> Result<StepResult, Failure> {
        // Read first, so that the check covers it.
        let until_ms = self.replica.reapable_ms();
        if !self.has_stable_clock() {
            return Ok(StepResult::Idle);
        }
        let schedule = &self.replica.expiry.schedule;
        if self.marked.is_empty() {
            (self.marked, self.marked_until_ms) = (schedule.reapable_keys(until_ms), until_ms);
        }
        for _ in 0..PAGE.entries {
            let Some(key) = self.marked.pop() else { return Ok(StepResult::Idle) };
            let (slot, _) = key_head(&key).unwrap_or_default();
            // One at a time, because their values may be large.
            let mut left = vec![key];
            self.replica.reap_keys(&mut left, self.marked_until_ms).inspect_err(|failure| match failure {
                Failure::Busy { .. } => self.marked.append(&mut left),
                _ => schedule.deadlines.lower(self.replica.options.layout.partition_of(slot), UNKNOWN),
            })?;
        }
        Ok(StepResult::Worked)
    }

    /// Returns the next sweep, if one is due among the partitions that one step may check.
    fn next_sweep(&mut self) -> Option<Sweep> {
        // Expiry has to go on, because it frees space on a full disk.
        if let Err(failure) = self.replica.record_dropped_flushes() {
            tracing::debug!(%failure, "cannot record a finished flush in the ledger now");
        }
        if let Some(unfinished) = self.replica.unfinished_flush() {
            let ranges = self.replica.database_ranges(&[unfinished.database]);
            return Some(Sweep { ranges, found: Vec::new(), until_ms: 0, target: SweepTarget::Flush(unfinished) });
        }
        if !self.has_stable_clock() {
            self.remaining = 0;
            return None;
        }
        let partitions = self.replica.options.layout.partitions();
        if self.remaining == 0 {
            self.remaining = partitions;
        }
        let until_ms = self.replica.reapable_ms();
        let mut budget = PARTITIONS_PER_STEP;
        while self.remaining > 0 && budget > 0 {
            let partition = self.next;
            self.next = PartitionId((partition.0 + 1) % partitions);
            self.remaining -= 1;
            let expiry = &self.replica.expiry;
            if expiry.schedule.deadlines.get(partition).min(expiry.field_deadlines.get(partition)) <= until_ms {
                budget -= 1;
                if let Some(sweep) = Sweep::for_partition(&self.replica, partition, until_ms) {
                    return Some(sweep);
                }
            }
        }
        None
    }

    /// Whether the time has advanced evenly for long enough and is confirmed.
    fn has_stable_clock(&mut self) -> bool {
        let clock = &self.replica.clock;
        !self.jumps.is_recent(&self.replica) && clock.monotonic() >= PROBATION && clock.is_time_confirmed()
    }

    /// Abandons the current sweep after a failure, so that it restarts later.
    fn abort_sweep(&mut self) {
        self.failures += 1;
        if let Some(Sweep { target: SweepTarget::Partition(partition, _), .. }) = self.sweep.take() {
            self.replica.expiry.schedule.deadlines.lower(partition, UNKNOWN);
            self.replica.expiry.field_deadlines.lower(partition, UNKNOWN);
        }
    }
}

impl Worker for Reaper {
    fn name(&self) -> &'static str {
        "expiry"
    }

    fn work(&mut self) -> WorkState {
        let begun = self.replica.clock.monotonic();
        if self.replica.clock.is_time_confirmed() {
            self.replica.clock.save(self.replica.engine.appended(), self.replica.max_dot_time());
        }
        match self.step() {
            Ok(StepResult::Idle) if self.remaining == 0 => return WorkState::Idle(IDLE_INTERVAL),
            Ok(_) => {}
            Err(Failure::Busy { .. }) => return WorkState::Throttled(RETRY_DELAY),
            Err(failure) => {
                tracing::warn!(%failure, "cannot remove expired keys");
                self.abort_sweep();
                return WorkState::Throttled(RETRY_DELAY);
            }
        }
        let elapsed = self.replica.clock.monotonic().saturating_sub(begun);
        WorkState::Throttled((elapsed * PAUSE_RATIO).max(MIN_PAUSE))
    }

    fn status(&self) -> Vec<WorkerField> {
        let field = |name, value| WorkerField { name, value };
        vec![
            field("reaped", self.replica.expiry.reaped()),
            field("scanned", self.scanned),
            field("arcs_read", self.partitions_read),
            field("failures", self.failures),
        ]
    }
}

impl Sweep {
    /// Takes the deadline of `partition` and returns a sweep of its due ranges, or `None` if nothing can be due.
    fn for_partition(replica: &Replica, partition: PartitionId, until_ms: u64) -> Option<Sweep> {
        replica.expiry.schedule.deadlines.take(partition);
        // No counter records which database has the hash.
        let has_fields = replica.expiry.field_deadlines.get(partition) <= until_ms;
        if has_fields {
            replica.expiry.field_deadlines.take(partition);
        }
        let (ranges, later) = replica.expiring_ranges(partition, until_ms, has_fields);
        if ranges.is_empty() {
            replica.expiry.schedule.deadlines.lower(partition, later);
            return None;
        }
        Some(Sweep { ranges, found: Vec::new(), until_ms, target: SweepTarget::Partition(partition, later) })
    }

    /// Scans one page of `range` and returns the remainder.
    fn read(&mut self, replica: &Replica, range: &ScanRange, scanned: &mut u64) -> Result<Option<ScanRange>, Failure> {
        let until_ms = self.until_ms;
        let (schedule, now) = (&replica.expiry.schedule, replica.clock.now());
        let (found, target) = (&mut self.found, &mut self.target);
        let next = replica.engine.scan(range, PAGE, &mut |key, value| {
            *scanned += 1;
            // Skip an undecodable record; a read of it reports the error.
            let Ok(record) = RecordView::decode(value) else { return };
            let needs_reaping = match target {
                SweepTarget::Flush(flush) => record.versions().any(|version| version.dot.time <= flush.time),
                SweepTarget::Partition(partition, earliest) => {
                    let field = next_field_expiry(&record, until_ms);
                    if field.is_some_and(|at_ms| at_ms > until_ms) {
                        replica.expiry.schedule_field_expiry(*partition, key, record.winner(until_ms).into_iter(), now);
                    }
                    let own = key_expiry(record.greatest()).filter(|at_ms| *at_ms > until_ms && !is_chunk_key(key));
                    if let Some(at_ms) = own {
                        schedule.add(*partition, (at_ms, key), now.own_ms().saturating_add(schedule.horizon_ms()));
                    }
                    let expiries = record.unexpired(until_ms).filter_map(|version| version.expiry);
                    *earliest = expiries.filter(|at_ms| Some(*at_ms) != own).fold(*earliest, u64::min);
                    field.is_some_and(|at_ms| at_ms <= until_ms) || reap(&record, until_ms).is_some()
                }
            };
            if needs_reaping {
                found.push(key.to_vec());
            }
        })?;
        Ok(next.map(|from| ScanRange { from, to: range.to.clone() }))
    }

    fn finish(&self, replica: &Replica) -> Result<(), Failure> {
        match &self.target {
            SweepTarget::Partition(partition, earliest) => {
                replica.expiry.schedule.deadlines.lower(*partition, *earliest)
            }
            SweepTarget::Flush(flush) => replica.finish_flush(&[flush.database], flush.time)?,
        }
        Ok(())
    }
}

impl Replica {
    /// Returns the latest expiry that may be reaped now.
    fn reapable_ms(&self) -> u64 {
        self.clock.now().own_ms().saturating_sub(GRACE_MS)
    }

    /// Returns the ranges of `partition` in which keys may expire by `until_ms`, or all if it `has_fields` that do, and a
    /// lower bound on the expiries outside them.
    pub(super) fn expiring_ranges(
        &self,
        partition: PartitionId,
        until_ms: u64,
        has_fields: bool,
    ) -> (Vec<ScanRange>, u64) {
        let all = self.engine.databases_of(partition);
        let (mut due, mut later) = (Vec::new(), u64::MAX);
        for database in &all {
            let begins = self.engine.expiry_counts(partition, *database).into_iter();
            match begins.map(|(bucket, _)| bucket_start(bucket, until_ms)).min() {
                Some(begin) if begin <= until_ms => due.push(*database),
                _ if has_fields => due.push(*database),
                begin => later = later.min(begin.unwrap_or(u64::MAX)),
            }
        }
        let ranges = match due.len() {
            0 => Vec::new(),
            count if count == all.len() => vec![self.reap_range(partition)],
            _ => self.nonempty_ranges_in(partition, &due),
        };
        (ranges, later)
    }

    fn reap_range(&self, partition: PartitionId) -> ScanRange {
        let layout = self.options.layout;
        let first = layout.first_slot(partition).0;
        let bound = |slot: u16| slot.to_be_bytes().to_vec();
        ScanRange { from: bound(first), to: bound(first + layout.slots_per_partition()) }
    }
}
