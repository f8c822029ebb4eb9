//! The expiry timer: a worker that checks the keys of the [index](crate::replica::expiry::index) when their time comes.
//! It marks the expired ones in the [schedule](crate::replica::expiry::schedule), and moves or removes the entries of the
//! others. It changes no record.
//!
//! One step handles one page. The timer uses at most a quarter of one CPU.

use std::sync::Arc;
use std::time::Duration;

use annulus_env::worker::{WorkState, Worker, WorkerField};
use annulus_storage::{DueEntry, DueTime};

use crate::replica::expiry::index::{IndexCursor, IndexReader, PAGE};
use crate::replica::expiry::indexer::Indexer;
use crate::replica::expiry::reaper::{MIN_PAUSE, PAUSE_RATIO};
use crate::replica::{Failure, Replica};

/// How long the timer sleeps when nothing is due.
const IDLE_INTERVAL: Duration = Duration::from_millis(250);
/// How long after its expiry a key is marked, so that a write that has extended the TTL just in time can arrive.
const DELAY_MS: u64 = 100;

/// Finds out when keys expire.
pub(crate) struct ExpiryTimer {
    replica: Arc<Replica>,
    cursor: IndexCursor,
    indexer: Indexer,
    failures: u64,
}

impl ExpiryTimer {
    /// A timer for `replica`.
    #[must_use]
    pub(crate) fn new(replica: Arc<Replica>) -> Self {
        ExpiryTimer { cursor: replica.expiry.index.first_cursor(), replica, indexer: Indexer::default(), failures: 0 }
    }

    /// Returns whether more work may be waiting.
    fn step(&mut self) -> Result<bool, Failure> {
        let replica = &*self.replica;
        let now_ms = replica.clock.now().own_ms();
        let until_ms = now_ms.saturating_sub(DELAY_MS);
        let has_replaced_keys = replica.check_replaced_keys();
        let may_remove_fields = replica.may_remove_fields();
        replica.expiry.index.seal(&replica.engine, IndexReader::Timer, until_ms + 1);
        let has_entries = self.cursor.advance(&replica.engine, until_ms + 1, |entry| {
            let (from, to) = replica.check_entry(entry, until_ms, may_remove_fields).unwrap_or_else(|_| {
                // The reaper meets the same error, and logs it.
                self.failures += 1;
                (None, None)
            });
            if from.or(to).is_none() { Ok(()) } else { replica.move_entry(&entry.key, from, to.map(DueTime::Unsealed)) }
        })?;
        Ok(has_replaced_keys || has_entries || self.indexer.step(replica, now_ms)?)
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
        let begun = self.replica.clock.monotonic();
        let stepped = self.step();
        self.failures += u64::from(!matches!(stepped, Ok(_) | Err(Failure::Busy { .. })));
        if !matches!(stepped, Ok(true)) {
            return WorkState::Idle(IDLE_INTERVAL);
        }
        let elapsed = self.replica.clock.monotonic().saturating_sub(begun);
        WorkState::Throttled((elapsed * PAUSE_RATIO).clamp(MIN_PAUSE, IDLE_INTERVAL))
    }

    fn status(&self) -> Vec<WorkerField> {
        let field = |name, value| WorkerField { name, value };
        vec![field("scanned", self.cursor.visited + self.indexer.scanned), field("failures", self.failures)]
    }
}

impl Replica {
    /// Checks the key of an entry under its lock. Returns the times of the entry to remove and of the one to add. May
    /// block on disk.
    fn check_entry(
        &self,
        entry: &DueEntry,
        until_ms: u64,
        may_remove_fields: bool,
    ) -> Result<(Option<u64>, Option<u64>), Failure> {
        let checked = self.read_deadlines(&entry.key, |ctx, record| {
            // A transaction that has locked the key may have extended its TTL.
            if self.locks.blockers(&entry.key, true).is_some() {
                return Err(Failure::Locked);
            }
            ctx.mark_if_expired(&entry.key, until_ms);
            if may_remove_fields {
                self.check_fields(&entry.key, record, until_ms);
            }
            Ok(())
        });
        match checked {
            // The entry stays for the reaper.
            Ok(deadlines) if deadlines.first.is_some_and(|at_ms| at_ms <= until_ms) => {
                Ok((None, deadlines.next_check(until_ms)))
            }
            Ok(deadlines) => Ok((Some(entry.at_ms), deadlines.first)),
            // One key must not hold up the others.
            Err(Failure::Locked | Failure::Busy { .. }) => Ok((Some(entry.at_ms), Some(until_ms + DELAY_MS))),
            Err(failure) => Err(failure),
        }
    }

    /// Marks again the keys whose expired values have outlived a write or a flush. Returns whether more may be waiting.
    fn check_replaced_keys(&self) -> bool {
        let schedule = &self.expiry.schedule;
        let mut checked = 0;
        for cell in schedule.replaced_keys(PAGE.entries) {
            match self.confirm_mark(&cell) {
                Err(Failure::Busy { .. }) => continue,
                Err(_) => _ = schedule.check(&cell, None, 0),
                Ok(_) => {}
            }
            checked += 1;
        }
        checked == PAGE.entries
    }
}
