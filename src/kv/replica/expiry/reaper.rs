//! The reaper: a worker that removes expired values and hash fields, and completes interrupted flushes.
//!
//! It follows the [index](crate::replica::expiry::index), and rewrites the records like any other write, updating their
//! counts. The dots stay in the contexts, and in a cluster a delete marker remains. One step processes one page of the index
//! and one of a flushed database. The reaper uses at most a quarter of one CPU, unless it falls behind.
//!
//! Invariant: nothing is reaped until its expiry is [`GRACE_MS`] in the past, so that no clock within the skew bound
//! still considers it live.
//!
//! Invariant: nothing is reaped right after a clock jump, or before a majority of nodes has confirmed the time, because
//! what one replica reaps disappears from all.
//!
//! Reads hide expired values themselves, and key counts use the [schedule](crate::replica::expiry::schedule). Neither
//! waits for the reaper.

use std::sync::Arc;
use std::time::Duration;

use annulus_base::types::{DATABASES, Database, PartitionId};
use annulus_env::worker::{WorkState, Worker, WorkerField};
use annulus_model::causality::RecordView;
use annulus_storage::{DueTime, Read, ScanRange};

use crate::grace::GRACE_MS;
use crate::replica::expiry::deadlines::next_visit;
use crate::replica::expiry::index::{AFTER_REPAIR, IndexCursor, IndexReader, PAGE};
use crate::replica::expiry::scans::ScanProgress;
use crate::replica::flush_db::UnfinishedFlush;
use crate::replica::key::slot_at;
use crate::replica::{Failure, Replica};

/// How long the reaper sleeps when nothing is due.
const IDLE_INTERVAL: Duration = Duration::from_secs(1);
/// The pause after a step, as a multiple of the step's duration.
pub(super) const PAUSE_RATIO: u32 = 3;
pub(super) const MIN_PAUSE: Duration = Duration::from_micros(500);
/// If the reaper is further behind, its pauses are minimal. Keys that expire faster than it works would fill the disk.
const MAX_LAG_MS: u64 = 60_000;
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
    cursor: IndexCursor,
    is_behind: bool,
    flush: Option<FlushSweep>,
    jumps: ClockJumps,
    // Number of records read for flushes.
    scanned: u64,
    failures: u64,
}

/// The removal of a flushed database's records.
struct FlushSweep {
    flush: UnfinishedFlush,
    // Scanned from last to first.
    ranges: Vec<ScanRange>,
    // Keys found and not yet reaped.
    found: Vec<Vec<u8>>,
}

impl Reaper {
    /// A reaper for `replica`.
    #[must_use]
    pub(crate) fn new(replica: Arc<Replica>) -> Self {
        let cursor = replica.expiry.index.first_cursor();
        let jumps = ClockJumps::default();
        Reaper { replica, cursor, is_behind: false, flush: None, jumps, scanned: 0, failures: 0 }
    }

    /// Reaps the keys of one page of the index. Returns whether more may be due.
    fn reap_page(&mut self) -> Result<bool, Failure> {
        // Read first, so that the check covers it.
        let mut before_ms = self.replica.clock.now().own_ms().saturating_sub(GRACE_MS) + 1;
        if !self.has_stable_clock() {
            before_ms = before_ms.min(self.cursor.at_ms());
        }
        let replica = &*self.replica;
        let until_ms = before_ms.saturating_sub(1);
        replica.expiry.index.seal(&replica.engine, IndexReader::Reaper, before_ms);
        let has_more = self.cursor.advance(&replica.engine, before_ms, |entry| {
            let reaped = replica.reap_keys(&mut vec![entry.key.clone()], until_ms);
            let next_ms = match reaped.and_then(|()| replica.confirm_mark(&entry.key)) {
                Ok(deadlines) => deadlines.first,
                // One key must not hold up the others.
                Err(Failure::Busy { .. }) => Some(until_ms),
                Err(_)
                    if replica.is_unreadable(&entry.key)
                        && replica.leave_to_repair([replica.partition_of_cell(&entry.key)]) =>
                {
                    self.failures += 1;
                    None
                }
                Err(failure) => {
                    tracing::warn!(%failure, "cannot remove an expired key");
                    self.failures += 1;
                    Some(until_ms + GRACE_MS)
                }
            };
            // The timer has handled the deadlines that it has passed.
            let to = next_ms.map(|at_ms| DueTime::Exact(next_visit(at_ms, until_ms)));
            replica.move_entry(&entry.key, Some(entry.at_ms), to)
        });
        replica.maintain_index(self.cursor.at_ms());
        self.is_behind = matches!(has_more, Ok(true)) && self.cursor.at_ms() + MAX_LAG_MS < before_ms;
        has_more
    }

    /// Removes one page of an interrupted flush. Returns whether there is one. It resumes after backpressure, and restarts
    /// after a failure.
    fn sweep_flush(&mut self) -> Result<bool, Failure> {
        let replica = &*self.replica;
        // Expiry has to go on, because it frees space on a full disk.
        if let Err(failure) = replica.record_dropped_flushes() {
            tracing::debug!(%failure, "cannot record a finished flush in the ledger now");
        }
        let begin = |flush: UnfinishedFlush| FlushSweep {
            flush,
            ranges: replica.database_ranges(&[flush.database]).0,
            found: Vec::new(),
        };
        let Some(mut sweep) = self.flush.take().or_else(|| replica.unfinished_flush().map(begin)) else {
            return Ok(false);
        };
        let has_more = sweep.step(replica, &mut self.scanned);
        self.flush = matches!(has_more, Ok(true) | Err(Failure::Busy { .. })).then_some(sweep);
        has_more.map(|_| true)
    }

    fn publish_scans(&self) {
        let replica = &*self.replica;
        let partitions =
            replica.expiry.index.progress.lock().unindexed.values().filter(|from| **from != AFTER_REPAIR).count();
        let mut scans = replica.expiry.scans.lock();
        let now = replica.clock.monotonic();
        // A new store builds its index too, in a moment.
        let has_keys = partitions > 0 && (0..DATABASES).any(|database| replica.count(Database(database)) > 0);
        ScanProgress::update(&mut scans.index, if has_keys { partitions } else { 0 }, now);
        ScanProgress::update(&mut scans.flush, self.flush.as_ref().map_or(0, FlushSweep::slots_left), now);
    }

    /// Whether the time has advanced evenly for long enough and is confirmed.
    fn has_stable_clock(&mut self) -> bool {
        let clock = &self.replica.clock;
        !self.jumps.is_recent(&self.replica) && clock.monotonic() >= PROBATION && clock.is_time_confirmed()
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
        let results = (self.reap_page(), self.sweep_flush());
        self.publish_scans();
        match results {
            (Ok(false), Ok(false)) => return WorkState::Idle(IDLE_INTERVAL),
            (Ok(_), Ok(_)) => {}
            (Err(Failure::Busy { .. }), _) | (Ok(_), Err(Failure::Busy { .. })) => {
                return WorkState::Throttled(RETRY_DELAY);
            }
            (Err(failure), _) | (_, Err(failure)) => {
                tracing::warn!(%failure, "cannot remove expired keys");
                self.failures += 1;
                return WorkState::Throttled(RETRY_DELAY);
            }
        }
        let elapsed = self.replica.clock.monotonic().saturating_sub(begun);
        WorkState::Throttled(if self.is_behind { MIN_PAUSE } else { (elapsed * PAUSE_RATIO).max(MIN_PAUSE) })
    }

    fn status(&self) -> Vec<WorkerField> {
        let field = |name, value| WorkerField { name, value };
        let progress = self.replica.expiry.index.progress.lock();
        vec![
            field("reaped", self.replica.expiry.reaped()),
            field("scanned", self.cursor.visited + self.scanned),
            field("arcs_read", progress.partitions_read),
            field("failures", self.failures),
            field("index_entries", progress.entries(&self.replica.engine)),
            field("unindexed_partitions", progress.unindexed.len() as u64),
        ]
    }
}

impl FlushSweep {
    fn slots_left(&self) -> usize {
        self.ranges
            .iter()
            .map(|range| usize::from(slot_at(&range.to).0.saturating_sub(slot_at(&range.from).0).max(1)))
            .sum()
    }

    /// Removes the flushed versions from one page of records. Returns whether more follow.
    fn step(&mut self, replica: &Replica, scanned: &mut u64) -> Result<bool, Failure> {
        if self.found.is_empty()
            && let Some(range) = self.ranges.pop()
        {
            let page = replica.engine.scan_readable(&range, PAGE, &mut |key, value| {
                *scanned += 1;
                // Skip an undecodable record; a read of it reports the error.
                let Ok(record) = RecordView::decode(value) else { return };
                if record.versions().any(|version| version.dot.time <= self.flush.time) {
                    self.found.push(key.to_vec());
                }
            });
            if page.has_gaps {
                let [first, last] = [&range.from, page.next.as_ref().unwrap_or(&range.to)]
                    .map(|cell| replica.partition_of_cell(cell).0.min(replica.layout().partitions() - 1));
                replica.leave_to_repair((first..=last).map(PartitionId));
            }
            self.ranges.extend(page.next.map(|from| ScanRange { from, to: range.to }));
        }
        replica.reap_flushed(&mut self.found, &mut |cell| {
            _ = replica.leave_to_repair([replica.partition_of_cell(cell)])
        })?;
        if self.ranges.is_empty() {
            replica.finish_flush(&[self.flush.database], self.flush.time)?;
        }
        Ok(!self.ranges.is_empty())
    }
}

impl Replica {
    /// Whether the record at the engine key `cell` lies in a damaged part of the store. Blocks on disk.
    fn is_unreadable(&self, cell: &[u8]) -> bool {
        match self.engine.read(cell, None, &mut |_| ()) {
            Ok(Read::Done(_)) => false,
            Ok(Read::Cold) => self.fetch(vec![cell.to_vec()]).is_err(),
            Err(_) => true,
        }
    }

    /// Removes the flushed versions at the engine keys `cells`, and pops each when it is done or has been passed to `on_damage`.
    pub(super) fn reap_flushed(
        &self,
        cells: &mut Vec<Vec<u8>>,
        on_damage: &mut dyn FnMut(&[u8]),
    ) -> Result<(), Failure> {
        while let Err(failure) = self.reap_keys(cells, 0) {
            if !matches!(failure, Failure::Storage(_)) {
                return Err(failure);
            }
            let count = cells.len();
            cells.extract_if(.., |cell| self.is_unreadable(cell)).for_each(|cell| on_damage(&cell));
            if cells.len() == count {
                return Err(failure);
            }
        }
        Ok(())
    }
}
