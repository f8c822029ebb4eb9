//! The expiry timer: a worker that marks the keys of the [schedule](crate::replica::expiry::schedule) as expired when
//! their time comes, and scans partitions ahead of time for keys with long TTLs. It changes no record.
//!
//! One step handles a limited number of keys, or scans one page. The timer uses at most a quarter of one CPU.

use std::sync::Arc;
use std::time::Duration;

use annulus_base::types::PartitionId;
use annulus_env::worker::{WorkState, Worker, WorkerField};
use annulus_model::causality::RecordView;
use annulus_storage::{ScanRange, Verdict};

use crate::replica::apply::Applied;
use crate::replica::cell_op::CellOp;
use crate::replica::cells::SingleKeyCells;
use crate::replica::expiry::fields::next_field_expiry;
use crate::replica::expiry::reaper::{MIN_PAUSE, PAGE, PARTITIONS_PER_STEP, PAUSE_RATIO};
use crate::replica::expiry::schedule::{Entry, HORIZON_MS, key_expiry};
use crate::replica::key::{is_chunk_key, skip_chunks};
use crate::replica::{Failure, Outcome, Replica};

/// How long the timer sleeps when nothing is due.
const IDLE_INTERVAL: Duration = Duration::from_millis(250);
/// How long after its expiry a key is marked, so that a write that has extended the TTL just in time can arrive.
const DELAY_MS: u64 = 100;
/// A partition is scanned this long before the first of its unscheduled keys expires.
const LEAD_MS: u64 = HORIZON_MS / 2;
/// Maximum number of keys that one step marks.
const KEYS_PER_STEP: usize = 256;

/// Finds out when keys expire.
pub(crate) struct ExpiryTimer {
    replica: Arc<Replica>,
    /// The partition at which the search for due keys continues.
    next_due: u16,
    /// The partition at which the search for one to scan continues.
    next_scan: u16,
    /// The partition that is being scanned, and its remaining ranges.
    scan: Option<(PartitionId, Vec<ScanRange>)>,
    scanned: u64,
    failures: u64,
}

impl ExpiryTimer {
    /// A timer for `replica`.
    #[must_use]
    pub(crate) fn new(replica: Arc<Replica>) -> Self {
        ExpiryTimer { replica, next_due: 0, next_scan: 0, scan: None, scanned: 0, failures: 0 }
    }

    /// Marks some of the keys that had expired by `until_ms`. Returns whether more may be due.
    fn mark_due(&mut self, until_ms: u64) -> bool {
        let (schedule, partitions) = (&self.replica.expiry.schedule, self.replica.options.layout.partitions());
        let may_remove = self.replica.may_remove_fields();
        let mut budget = KEYS_PER_STEP;
        for _ in 0..partitions {
            let partition = PartitionId(self.next_due);
            self.next_due = (self.next_due + 1) % partitions;
            if schedule.due.get(partition) > until_ms {
                continue;
            }
            for entry in schedule.due_entries(partition, until_ms, budget) {
                match self.replica.mark_expired(&entry, until_ms, may_remove) {
                    Ok(()) => budget -= 1,
                    Err(Failure::Locked) => {}
                    Err(Failure::Busy { .. }) => return false,
                    Err(_) => {
                        self.failures += 1;
                        schedule.skip(partition, &entry);
                    }
                }
            }
            if budget == 0 {
                return true;
            }
        }
        false
    }

    /// Starts a scan of the next partition whose keys may expire soon. Returns whether there may be more to scan.
    fn start_scan(&mut self, now_ms: u64) -> bool {
        let (schedule, partitions) = (&self.replica.expiry.schedule, self.replica.options.layout.partitions());
        let mut budget = PARTITIONS_PER_STEP;
        for _ in 0..partitions {
            let partition = PartitionId(self.next_scan);
            self.next_scan = (self.next_scan + 1) % partitions;
            if schedule.unscheduled.get(partition) > now_ms + LEAD_MS {
                continue;
            }
            schedule.unscheduled.take(partition);
            let field_ms = self.replica.expiry.field_deadlines.get(partition);
            let has_fields = field_ms <= now_ms + HORIZON_MS;
            let (ranges, later) = self.replica.expiring_ranges(partition, now_ms + HORIZON_MS, has_fields);
            schedule.unscheduled.lower(partition, if has_fields { later } else { later.min(field_ms) });
            self.scan = Some((partition, ranges)).filter(|(_, ranges)| !ranges.is_empty());
            budget -= 1;
            if self.scan.is_some() || budget == 0 {
                return true;
            }
        }
        false
    }

    /// Schedules the keys of one page. Returns whether there may be more to scan.
    fn scan_page(&mut self, now_ms: u64) -> bool {
        let schedule = &self.replica.expiry.schedule;
        if !schedule.has_room() {
            return false;
        }
        let Some((partition, ranges)) = &mut self.scan else { return self.start_scan(now_ms) };
        let Some(range) = ranges.pop() else {
            self.scan = None;
            return true;
        };
        let until_ms = now_ms + schedule.horizon_ms();
        let next = self.replica.engine.scan(&range, PAGE, &mut |cell, value| {
            self.scanned += 1;
            let record = RecordView::decode(value).ok().filter(|_| !is_chunk_key(cell));
            let expiries = record.map(|record| [key_expiry(record.greatest()), next_field_expiry(&record, now_ms)]);
            if let Some(at_ms) = expiries.unwrap_or_default().into_iter().flatten().min() {
                schedule.add(*partition, (at_ms, cell), until_ms);
            }
        });
        match next {
            Ok(next) => ranges.extend(next.map(|from| ScanRange { from: skip_chunks(from), to: range.to })),
            // The reaper meets the same error, and logs it.
            Err(_) => {
                self.failures += 1;
                schedule.unscheduled.lower(*partition, now_ms + HORIZON_MS);
            }
        }
        true
    }
}

impl Worker for ExpiryTimer {
    fn name(&self) -> &'static str {
        "deadlines"
    }

    fn work(&mut self) -> WorkState {
        if !self.replica.clock.is_time_confirmed() {
            return WorkState::Idle(IDLE_INTERVAL);
        }
        let (begun, now_ms) = (self.replica.clock.monotonic(), self.replica.clock.now().own_ms());
        if !self.mark_due(now_ms.saturating_sub(DELAY_MS)) && !self.scan_page(now_ms) {
            return WorkState::Idle(IDLE_INTERVAL);
        }
        let elapsed = self.replica.clock.monotonic().saturating_sub(begun);
        WorkState::Throttled((elapsed * PAUSE_RATIO).clamp(MIN_PAUSE, IDLE_INTERVAL))
    }

    fn status(&self) -> Vec<WorkerField> {
        let field = |name, value| WorkerField { name, value };
        vec![field("scanned", self.scanned), field("failures", self.failures)]
    }
}

impl Replica {
    /// Checks an entry of the schedule under its key's lock. May block on disk.
    fn mark_expired(&self, entry: &Entry, until_ms: u64, may_remove: bool) -> Result<(), Failure> {
        let (cell, mut fetched) = (&entry.1, Vec::new());
        loop {
            let mut cells = SingleKeyCells { engine: &self.engine, fetched: &fetched };
            let applied = CellOp::new(self, &mut cells, cell, self.clock.now()).update(|ctx, _, _| {
                // A transaction that has locked the key may have extended its TTL.
                if self.locks.blockers(cell, true).is_some() {
                    return Err(Failure::Locked);
                }
                ctx.expire(entry, until_ms);
                ctx.check_fields(cell, until_ms, may_remove);
                Ok((Outcome::Absent, Verdict::Keep))
            })?;
            match applied {
                Applied::Done { .. } => return Ok(()),
                Applied::Cold => fetched = self.fetch(vec![cell.clone()])?,
                Applied::Failed { failure, .. } => return Err(failure),
                Applied::Busy => return Err(Failure::Busy { waited_ms: 0 }),
            }
        }
    }
}
