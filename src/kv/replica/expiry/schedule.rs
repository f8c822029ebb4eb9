//! The expiry schedule: the keys whose expiry has been reported, and which wait to be reaped or checked again.
//!
//! The reaper leaves an expired value in place for [`GRACE_MS`](crate::grace::GRACE_MS), because a wrong clock must not
//! destroy data. The schedule lets the replica report the expiry, and leave the key out of its counts, without waiting for
//! that. It is kept only in memory and changes no record. A key that does not fit is reported when its value is removed.
//!
//! Invariant: a key is marked only while the engine counts it.
//! Invariant: the schedule's mutex is a leaf lock.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};

use annulus_base::types::{DATABASES, Database, PartitionId, PartitionLayout, Slot};
use parking_lot::Mutex;

use crate::replica::Replica;
use crate::replica::key::{decode_key, key_head};
use crate::replica::write::WriteContext;

/// Maximum memory of the schedule.
const MAX_BYTES: usize = 16 << 20;
/// Memory of an entry, apart from its key.
const ENTRY_BYTES: usize = 96;

/// The expiry schedule of a replica.
#[derive(Debug)]
pub(crate) struct ExpirySchedule {
    layout: PartitionLayout,
    keys: Mutex<ReportedKeys>,
    /// The number of marked keys per database.
    expired: [AtomicU64; DATABASES as usize],
    /// No key was marked with a later expiry.
    marked_until_ms: AtomicU64,
}

/// Engine keys with the expiry that was reported. No key is in both maps.
#[derive(Debug, Default)]
struct ReportedKeys {
    /// The value is still stored.
    marked: BTreeMap<Vec<u8>, u64>,
    /// A write or a flush has removed the value, unless it was refused or rolled back.
    replaced: BTreeMap<Vec<u8>, u64>,
    /// The number of marked keys per slot and database.
    counts: BTreeMap<(Slot, Database), u64>,
    bytes: usize,
}

impl ReportedKeys {
    fn reserve(&mut self, cell: &[u8]) -> bool {
        let bytes = Some(self.bytes + ENTRY_BYTES + cell.len()).filter(|bytes| *bytes <= MAX_BYTES);
        self.bytes = bytes.unwrap_or(self.bytes);
        bytes.is_some()
    }
}

impl Replica {
    /// Number of keys of a database that have expired and are not reaped yet.
    #[must_use]
    pub fn expired_count(&self, database: Database) -> u64 {
        let count = self.expiry.schedule.expired.get(usize::from(database.0));
        count.map_or(0, |count| count.load(Ordering::Relaxed))
    }

    /// Number of keys of a database, without expired ones.
    #[must_use]
    pub fn live_count(&self, database: Database) -> u64 {
        self.count(database).saturating_sub(self.expired_count(database))
    }

    /// Number of keys of a database in one slot that have expired and are not reaped yet.
    pub(crate) fn expired_count_in(&self, slot: Slot, database: Database) -> u64 {
        if self.expired_count(database) == 0 {
            return 0;
        }
        self.expiry.schedule.keys.lock().counts.get(&(slot, database)).copied().unwrap_or(0)
    }

    /// Number of keys of a database in one slot, without expired ones.
    #[must_use]
    pub(crate) fn live_count_in(&self, slot: Slot, database: Database) -> u64 {
        self.count_in(slot, database).saturating_sub(self.expired_count_in(slot, database))
    }
}

impl WriteContext<'_> {
    /// Handles a write that replaces or removes the value of `cell`, which expires at `at_ms`.
    pub(super) fn replace_expiring(&self, cell: &[u8], at_ms: u64, now_ms: u64) {
        if self.replica.expiry.schedule.replace(cell, at_ms, now_ms) {
            self.report_expiry(cell);
        }
    }

    /// Marks `cell` if its stored value had expired by `until_ms`, or was reported as expired before.
    pub(super) fn mark_if_expired(&self, cell: &[u8], until_ms: u64) {
        let value = self.raw.after_flush(self.flushed).greatest().filter(|version| !version.is_delete_marker());
        if self.replica.expiry.schedule.check(cell, value.and_then(|value| value.expiry), until_ms) {
            self.report_expiry(cell);
        }
    }

    /// Runs once per expiry, under the key's lock, and before a write that replaces the expired value is stored. After a
    /// restart it runs again for the keys that had expired and were not reaped yet.
    fn report_expiry(&self, cell: &[u8]) {
        self.replica.expiry.expired.fetch_add(1, Ordering::Relaxed);
        if let Some(cell) = decode_key(cell) {
            self.observe_expiry(cell.key);
        }
    }
}

impl ExpirySchedule {
    pub(super) fn new(layout: PartitionLayout) -> ExpirySchedule {
        let expired = std::array::from_fn(|_| AtomicU64::new(0));
        ExpirySchedule { layout, keys: Mutex::default(), expired, marked_until_ms: AtomicU64::new(0) }
    }

    /// Unmarks a key whose value is being replaced or removed. Returns whether it has expired without a report.
    fn replace(&self, cell: &[u8], at_ms: u64, now_ms: u64) -> bool {
        if at_ms > now_ms.max(self.marked_until_ms.load(Ordering::Relaxed)) {
            return false;
        }
        let keys = &mut *self.keys.lock();
        let reported = self.remove(keys, cell);
        let is_new = at_ms <= now_ms && reported != Some(at_ms);
        if let Some(at_ms) = is_new.then_some(at_ms).or(reported)
            && keys.reserve(cell)
        {
            keys.replaced.insert(cell.to_vec(), at_ms);
        }
        is_new
    }

    /// Updates the state of a key whose record has the expiry `stored`. Returns whether that is to be reported.
    pub(super) fn check(&self, cell: &[u8], stored: Option<u64>, until_ms: u64) -> bool {
        let keys = &mut *self.keys.lock();
        if stored.is_some() && keys.marked.get(cell) == stored.as_ref() {
            return false;
        }
        let is_reported = self.remove(keys, cell) == stored;
        let Some(at_ms) = stored.filter(|at_ms| (*at_ms <= until_ms || is_reported) && keys.reserve(cell)) else {
            return false;
        };
        keys.marked.insert(cell.to_vec(), at_ms);
        self.marked_until_ms.fetch_max(at_ms, Ordering::Relaxed);
        self.count(&mut keys.counts, cell, 1);
        !is_reported
    }

    /// Removes a key, and returns the expiry that was reported for it.
    fn remove(&self, keys: &mut ReportedKeys, cell: &[u8]) -> Option<u64> {
        let marked = keys.marked.remove(cell).inspect(|_| self.count(&mut keys.counts, cell, -1));
        let at_ms = marked.or_else(|| keys.replaced.remove(cell))?;
        keys.bytes -= ENTRY_BYTES + cell.len();
        Some(at_ms)
    }

    fn count(&self, counts: &mut BTreeMap<(Slot, Database), u64>, cell: &[u8], change: i64) {
        let head = key_head(cell).unwrap_or_default();
        let count = counts.entry(head).or_default();
        *count = count.saturating_add_signed(change);
        if *count == 0 {
            counts.remove(&head);
        }
        if let Some(total) = self.expired.get(usize::from(head.1.0)) {
            total.fetch_add(change.cast_unsigned(), Ordering::Relaxed);
        }
    }

    /// Returns up to `limit` keys that have to be marked again if their values have stayed.
    pub(super) fn replaced_keys(&self, limit: usize) -> Vec<Vec<u8>> {
        self.keys.lock().replaced.keys().take(limit).cloned().collect()
    }

    /// Unmarks the keys whose ranges are being dropped. Call it while no write is in progress.
    pub(in crate::replica) fn forget(&self, is_dropped: impl Fn(PartitionId, Database) -> bool) {
        let ReportedKeys { marked, replaced, counts, .. } = &mut *self.keys.lock();
        let is_dropped = |cell: &Vec<u8>, _: &mut u64| {
            key_head(cell).is_some_and(|(slot, database)| is_dropped(self.layout.partition_of(slot), database))
        };
        for (cell, at_ms) in marked.extract_if(.., is_dropped) {
            self.count(counts, &cell, -1);
            replaced.insert(cell, at_ms);
        }
    }
}
