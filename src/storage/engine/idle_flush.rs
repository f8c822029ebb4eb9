//! Idle flush: flushes the memtable while writes are paused, if that frees much space.
//!
//! Normally a memtable is flushed only when it is full, however long that takes. Until then the tables keep the values
//! that its deletes and overwrites hide, and the WAL keeps every write. After everything was deleted, that may be all
//! that is on the disk. Once the memtable is flushed, compaction does the rest.

use std::sync::atomic::Ordering;
use std::time::Duration;

use crate::engine::EngineShared;
use crate::run::Run;

/// Time between checks. A workload that resumes after every pause pays for at most one flush per pause.
const CHECK_INTERVAL: Duration = Duration::from_secs(120);
/// Writes count as idle if the records since the last check are at most one in this many memtable entries.
const IDLE_DIVISOR: u64 = 8;
/// Tolerated garbage, as a fraction of the bytes on disk and of the memtable size.
const GARBAGE_DIVISOR: u64 = 8;
const MEMTABLE_GARBAGE_DIVISOR: u64 = 64;

/// The last idle check.
#[derive(Debug, Default)]
pub(crate) struct IdleCheck {
    at: Option<Duration>,
    /// The number of records appended at that time.
    records: u64,
}

impl EngineShared {
    /// Starts a flush if a check is due and finds it worthwhile. Otherwise returns the time until the next check.
    pub(crate) fn flush_if_idle(&self, last: &mut IdleCheck) -> Option<Duration> {
        let now = self.env.clock.monotonic();
        if let Some(left) = last.at.and_then(|at| (at + CHECK_INTERVAL).checked_sub(now)).filter(|left| !left.is_zero())
        {
            return Some(left);
        }
        let records = self.wal.with_buffer(|buffer| buffer.records());
        let IdleCheck { at, records: before } = std::mem::replace(last, IdleCheck { at: Some(now), records });
        let begins = at.is_some()
            && self.is_worth_a_flush(records - before)
            && self.wal.with_buffer(|buffer| buffer.frozen() == 0 && buffer.rotate());
        if begins {
            // The writer closes a segment only with the first record of the next one. An open file keeps its space
            // after it is removed, and the next write may be far off.
            self.wal.append_marker();
        }
        (!begins).then_some(CHECK_INTERVAL)
    }

    /// Whether a flush would free more than the tolerated garbage, and few records were `written` recently.
    fn is_worth_a_flush(&self, written: u64) -> bool {
        let (is_used, memory) = self.wal.with_buffer(|buffer| (buffer.is_used(), buffer.memory()));
        if !is_used {
            return false;
        }
        let mut entries = 0;
        let mut expiring_keys = 0;
        for shard in &self.shards {
            let shard = shard.0.lock();
            entries += shard.active_entries() as u64;
            expiring_keys += shard.key_counts().client_keys().1;
        }
        let view = self.tables.view();
        let keys: u64 = view.runs().flat_map(Run::tables).map(|table| table.info.keys).sum();
        let bytes = view.bytes();
        let values = self.database_keys.iter().map(|keys| keys.load(Ordering::Relaxed).max(0).cast_unsigned());
        // Every entry that is neither a live value nor its entry in the due index is hidden or hides another.
        let live = values.sum::<u64>() + expiring_keys;
        let hidden = entries.min((keys + entries).saturating_sub(live)).min(keys) * (bytes / keys.max(1));
        let superseded = (self.wal.appended() - self.tables.flushed_to().0).saturating_sub(memory);
        let tolerated =
            ((bytes + memory) / GARBAGE_DIVISOR).max(self.options.memtable_bytes / MEMTABLE_GARBAGE_DIVISOR);
        written <= entries / IDLE_DIVISOR && hidden + superseded > tolerated
    }
}
