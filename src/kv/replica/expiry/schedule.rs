//! The expiry schedule: the keys that expire soon, and those that have expired but are not reaped yet.
//!
//! The reaper leaves an expired value in place for [`GRACE_MS`], because a wrong clock must not destroy data. The
//! schedule lets the replica report the expiry, and leave the key out of its counts, without waiting for that. It is
//! kept only in memory and changes no record.
//!
//! Writes add the keys that expire within [`HORIZON_MS`], and the [monitor](crate::replica::expiry::monitor) finds the
//! others. A write may be rolled back, so an upcoming entry is only a hint, which the monitor checks against the record.
//! A key that is not in the schedule, for example because the schedule is full, is reported when its value is removed.
//!
//! Invariant: a key is among the expired ones only while the engine counts it.
//! Invariant: a partition's schedule is a leaf lock.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use annulus_base::types::{DATABASES, Database, PartitionId, Slot};
use annulus_model::causality::Version;
use parking_lot::Mutex;

use crate::replica::expiry::deadlines::{ExpiryDeadlines, UNKNOWN};
use crate::replica::key::{decode_key, key_head};
use crate::replica::write::WriteContext;
use crate::replica::{GRACE_MS, Replica};

/// Keys that expire within this time are scheduled.
pub(super) const HORIZON_MS: u64 = 20_000;
/// How long after its expiry an overwritten key is remembered. The reaper has normally been there by then.
const REPLACED_MS: u64 = 2 * GRACE_MS;
/// Maximum memory of the schedule.
const MAX_BYTES: usize = 16 << 20;
/// Memory of an entry, apart from its key.
const ENTRY_BYTES: usize = 64;

/// An expiry time and the engine key that it belongs to.
pub(super) type Entry = (u64, Vec<u8>);

/// The expiry schedule of a replica.
#[derive(Debug)]
pub(crate) struct ExpirySchedule {
    partitions: Box<[Mutex<PartitionSchedule>]>,
    /// When the monitor next has to look at each partition's entries.
    pub(super) due: ExpiryDeadlines,
    /// The earliest expiry of each partition's keys that are not in the schedule.
    pub(super) unscheduled: ExpiryDeadlines,
    /// The number of expired keys per database.
    expired: [AtomicU64; DATABASES as usize],
    bytes: AtomicUsize,
}

#[derive(Debug, Default)]
struct PartitionSchedule {
    upcoming: BTreeSet<Entry>,
    /// Reported, and still stored.
    expired: BTreeSet<Entry>,
    /// Reported, and then overwritten. A transaction that runs again overwrites them again.
    replaced: BTreeSet<Entry>,
    /// The number of expired keys per slot and database.
    counts: BTreeMap<(Slot, Database), u64>,
    /// No entry expires later.
    latest_ms: u64,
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
        let schedule = self.expiry.schedule.of(self.options.layout.partition_of(slot)).lock();
        schedule.counts.get(&(slot, database)).copied().unwrap_or(0)
    }

    /// Number of keys of a database in one slot, without expired ones.
    #[must_use]
    pub(crate) fn live_count_in(&self, slot: Slot, database: Database) -> u64 {
        self.count_in(slot, database).saturating_sub(self.expired_count_in(slot, database))
    }
}

/// When a record whose greatest version is `greatest` stops showing a value.
pub(super) fn key_expiry(greatest: Option<Version<'_>>) -> Option<u64> {
    greatest.filter(|version| !version.is_delete_marker())?.expiry
}

impl WriteContext<'_> {
    /// Updates the schedule for a write that leaves `versions` at the engine key `cell`.
    #[inline(never)]
    pub(in crate::replica) fn reschedule(&self, cell: &[u8], versions: &[Version<'_>]) {
        let before = key_expiry(self.raw.after_flush(self.flushed).greatest());
        let after = key_expiry(versions.iter().copied().max_by_key(Version::order));
        if before == after || self.is_overlay {
            return;
        }
        let (schedule, now_ms) = (&self.replica.expiry.schedule, self.replica.clock.expiry_time(self.now).own_ms());
        if before.is_some_and(|at_ms| schedule.replace(self.partition, (at_ms, cell), now_ms)) {
            self.report_expiry(cell);
        }
        if let Some(at_ms) = after {
            schedule.add(self.partition, (at_ms, cell), now_ms);
        }
    }

    /// Marks an upcoming key as expired, or drops the entry if the record has another expiry.
    pub(super) fn expire(&self, entry: &Entry) {
        let is_stored = key_expiry(self.raw.after_flush(self.flushed).greatest()) == Some(entry.0);
        if self.replica.expiry.schedule.expire(self.partition, entry, is_stored) {
            self.report_expiry(&entry.1);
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
    pub(super) fn new(partitions: u16) -> ExpirySchedule {
        ExpirySchedule {
            partitions: (0..partitions).map(|_| Mutex::default()).collect(),
            due: ExpiryDeadlines::never(partitions),
            unscheduled: ExpiryDeadlines::unknown(partitions),
            expired: std::array::from_fn(|_| AtomicU64::new(0)),
            bytes: AtomicUsize::new(0),
        }
    }

    fn of(&self, partition: PartitionId) -> &Mutex<PartitionSchedule> {
        &self.partitions[usize::from(partition.0)]
    }

    /// Whether there is enough room to make a scan for more keys worthwhile.
    pub(super) fn has_room(&self) -> bool {
        self.bytes.load(Ordering::Relaxed) < MAX_BYTES / 4 * 3
    }

    fn reserve(&self, cell: &[u8]) -> bool {
        let grow = |bytes: usize| Some(bytes + ENTRY_BYTES + cell.len()).filter(|bytes| *bytes <= MAX_BYTES);
        self.bytes.fetch_update(Ordering::Relaxed, Ordering::Relaxed, grow).is_ok()
    }

    fn release(&self, cell: &[u8]) {
        self.bytes.fetch_sub(ENTRY_BYTES + cell.len(), Ordering::Relaxed);
    }

    /// Schedules a key, or leaves it to a later scan if its expiry is far away or there is no room.
    pub(super) fn add(&self, partition: PartitionId, (at_ms, cell): (u64, &[u8]), now_ms: u64) {
        if at_ms > now_ms.saturating_add(HORIZON_MS) || !self.reserve(cell) {
            return self.unscheduled.lower(partition, at_ms);
        }
        let (entry, mut schedule) = ((at_ms, cell.to_vec()), self.of(partition).lock());
        if schedule.expired.contains(&entry) || schedule.replaced.contains(&entry) || !schedule.upcoming.insert(entry) {
            return self.release(cell);
        }
        schedule.latest_ms = schedule.latest_ms.max(at_ms);
        self.due.lower(partition, at_ms);
    }

    /// Unschedules a key whose value is being replaced or removed. Returns whether it has expired without a report.
    fn replace(&self, partition: PartitionId, (at_ms, cell): (u64, &[u8]), now_ms: u64) -> bool {
        let mut schedule = self.of(partition).lock();
        if at_ms > schedule.latest_ms.max(now_ms) {
            return false;
        }
        let entry = (at_ms, cell.to_vec());
        let was_expired = schedule.expired.remove(&entry);
        if was_expired {
            self.count(&mut schedule.counts, cell, -1);
        }
        if was_expired || schedule.upcoming.remove(&entry) {
            self.release(cell);
        }
        if at_ms > now_ms || schedule.replaced.contains(&entry) {
            return false;
        }
        // The reaper, which comes later, is never rolled back.
        if now_ms - at_ms < GRACE_MS && self.reserve(cell) {
            schedule.replaced.insert(entry);
            self.due.lower(partition, at_ms + REPLACED_MS);
        }
        !was_expired
    }

    /// Moves an upcoming key to the expired ones if it `is_stored`, and otherwise drops it. Returns whether it moved.
    fn expire(&self, partition: PartitionId, entry: &Entry, is_stored: bool) -> bool {
        let mut schedule = self.of(partition).lock();
        let Some(entry) = schedule.upcoming.take(entry) else { return false };
        if is_stored {
            self.count(&mut schedule.counts, &entry.1, 1);
            schedule.expired.insert(entry);
        } else {
            self.release(&entry.1);
        }
        is_stored
    }

    /// Drops an upcoming key whose record cannot be read.
    pub(super) fn skip(&self, partition: PartitionId, entry: &Entry) {
        self.expire(partition, entry, false);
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

    /// Returns up to `limit` upcoming keys that had expired by `until_ms`, and forgets old overwritten keys. The
    /// partition stays due until a call finds no such key.
    pub(super) fn due_entries(&self, partition: PartitionId, until_ms: u64, limit: usize) -> Vec<Entry> {
        let mut schedule = self.of(partition).lock();
        let forget_at = |entry: &Entry| entry.0 + REPLACED_MS;
        while schedule.replaced.first().is_some_and(|entry| forget_at(entry) <= until_ms) {
            schedule.replaced.pop_first().inspect(|entry| self.release(&entry.1));
        }
        self.due.take(partition);
        let next = [schedule.upcoming.first().map(|entry| entry.0), schedule.replaced.first().map(forget_at)];
        next.into_iter().flatten().for_each(|at_ms| self.due.lower(partition, at_ms));
        schedule.upcoming.iter().take_while(|entry| entry.0 <= until_ms).take(limit).cloned().collect()
    }

    /// Forgets the keys whose ranges are being dropped. Call it while no write is in progress. A scan finds the keys
    /// that survive the drop.
    pub(in crate::replica) fn forget(&self, is_dropped: impl Fn(PartitionId, Database) -> bool) {
        for (partition, schedule) in (0..).map(PartitionId).zip(&self.partitions) {
            let is_dropped = |entry: &Entry| is_dropped(partition, key_head(&entry.1).unwrap_or_default().1);
            let PartitionSchedule { upcoming, expired, counts, .. } = &mut *schedule.lock();
            for (_, cell) in upcoming.extract_if(.., is_dropped) {
                self.release(&cell);
                self.unscheduled.lower(partition, UNKNOWN);
            }
            for (_, cell) in expired.extract_if(.., is_dropped) {
                self.release(&cell);
                self.count(counts, &cell, -1);
            }
        }
    }
}
