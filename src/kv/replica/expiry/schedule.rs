//! The expiry schedule: the keys that expire soon, and those that have expired but are not reaped yet.
//!
//! The reaper leaves an expired value in place for [`GRACE_MS`], because a wrong clock must not destroy data. The
//! schedule lets the replica report the expiry, and leave the key out of its counts, without waiting for that. It is
//! kept only in memory and changes no record.
//!
//! Writes add the keys that expire within the horizon, and the [timer](crate::replica::expiry::timer) finds the
//! others. A write may be refused or rolled back, so it never removes or postpones an upcoming entry. An entry only says
//! when the timer has to check the key's record. A key that is not in the schedule, for example because the schedule is
//! full, is reported when its value is removed.
//!
//! Invariant: a key with a TTL that is refused or dropped lowers its partition's deadline, so the reaper scans for it.
//! Invariant: a key is among the expired ones only while the engine counts it.
//! Invariant: a partition's schedule is a leaf lock.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use annulus_base::types::{DATABASES, Database, PartitionId, Slot};
use annulus_model::causality::Version;
use parking_lot::Mutex;
use xxhash_rust::xxh3::xxh3_64;

use crate::replica::Replica;
use crate::replica::expiry::deadlines::ExpiryDeadlines;
use crate::replica::key::{decode_key, key_head};
use crate::replica::write::WriteContext;

/// The shortest horizon: keys that expire within this time are scheduled unless the schedule is full.
pub(super) const HORIZON_MS: u64 = 20_000;
/// How often the horizon doubles between a half-full schedule and an empty one.
const HORIZON_DOUBLINGS: usize = 8;
/// Maximum memory of the schedule.
const MAX_BYTES: usize = 16 << 20;
/// Memory of an entry, apart from its key.
const ENTRY_BYTES: usize = 96;

/// A time and the engine key that it belongs to.
pub(super) type Entry = (u64, Vec<u8>);

/// The expiry schedule of a replica.
#[derive(Debug)]
pub(crate) struct ExpirySchedule {
    partitions: Box<[Mutex<PartitionSchedule>]>,
    /// When the timer next has to look at each partition's entries.
    pub(super) due: ExpiryDeadlines,
    /// The earliest expiry of each partition's keys that are not in the schedule.
    pub(super) unscheduled: ExpiryDeadlines,
    /// The same for the reaper, which scans separately and also looks for siblings.
    pub(super) deadlines: ExpiryDeadlines,
    /// The earliest expiry of each partition's marked keys that the reaper has not been given.
    marked: ExpiryDeadlines,
    /// The number of expired keys per database.
    expired: [AtomicU64; DATABASES as usize],
    /// No key was marked with a later expiry.
    marked_until_ms: AtomicU64,
    bytes: AtomicUsize,
}

#[derive(Debug, Default)]
struct PartitionSchedule {
    /// The keys to check, each once.
    upcoming: BTreeSet<Entry>,
    /// The same by the hash of the key.
    checks: BTreeMap<u64, Check>,
    /// Reported, and still stored.
    expired: BTreeSet<Entry>,
    /// The number of expired keys per slot and database.
    counts: BTreeMap<(Slot, Database), u64>,
}

#[derive(Clone, Copy, Debug)]
struct Check {
    at_ms: u64,
    /// An expiry that was reported, and whose value may have been removed since.
    reported_ms: Option<u64>,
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
        let schedule = &self.replica.expiry.schedule;
        let expiries = versions.iter().filter_map(|version| key_expiry(Some(*version)));
        if let Some(sibling_ms) = expiries.filter(|at_ms| Some(*at_ms) != after).min() {
            schedule.deadlines.lower(self.partition, sibling_ms);
        }
        if before == after || self.is_overlay {
            return;
        }
        let now_ms = self.replica.clock.expiry_time(self.now).own_ms();
        if before.is_some_and(|at_ms| schedule.replace(self.partition, (at_ms, cell), now_ms)) {
            self.report_expiry(cell);
        }
        if let Some(at_ms) = after {
            schedule.add(self.partition, (at_ms, cell), now_ms.saturating_add(schedule.horizon_ms()));
        }
    }

    /// Checks an upcoming key against its record, and marks it if it had expired by `until_ms`.
    pub(super) fn expire(&self, entry: &Entry, until_ms: u64) {
        let stored = key_expiry(self.raw.after_flush(self.flushed).greatest());
        if self.replica.expiry.schedule.expire(self.partition, entry, stored, until_ms) {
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
            deadlines: ExpiryDeadlines::unknown(partitions),
            marked: ExpiryDeadlines::never(partitions),
            expired: std::array::from_fn(|_| AtomicU64::new(0)),
            marked_until_ms: AtomicU64::new(0),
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

    /// How far ahead keys are scheduled. The further, the later their partition has to be scanned again.
    pub(super) fn horizon_ms(&self) -> u64 {
        let free = (MAX_BYTES / 2).saturating_sub(self.bytes.load(Ordering::Relaxed));
        HORIZON_MS << (free * HORIZON_DOUBLINGS).div_ceil(MAX_BYTES / 2)
    }

    fn reserve(&self, cell: &[u8]) -> bool {
        let grow = |bytes: usize| Some(bytes + ENTRY_BYTES + cell.len()).filter(|bytes| *bytes <= MAX_BYTES);
        self.bytes.fetch_update(Ordering::Relaxed, Ordering::Relaxed, grow).is_ok()
    }

    fn release(&self, cell: &[u8]) {
        self.bytes.fetch_sub(ENTRY_BYTES + cell.len(), Ordering::Relaxed);
    }

    /// Schedules a key, or leaves it to a later scan if it expires after `until_ms` or there is no room.
    pub(super) fn add(&self, partition: PartitionId, (at_ms, cell): (u64, &[u8]), until_ms: u64) {
        let check = Check { at_ms, reported_ms: None };
        if at_ms > until_ms || !self.insert(partition, &mut self.of(partition).lock(), cell, check) {
            self.unscheduled.lower(partition, at_ms);
            self.deadlines.lower(partition, at_ms);
        }
    }

    /// Makes sure that a key is checked no later than `new` says. Returns `false` if there is no room.
    fn insert(&self, partition: PartitionId, schedule: &mut PartitionSchedule, cell: &[u8], new: Check) -> bool {
        let hash = xxh3_64(cell);
        if let Some(check) = schedule.checks.get_mut(&hash) {
            check.reported_ms = new.reported_ms.or(check.reported_ms);
            if check.at_ms <= new.at_ms {
                return true;
            }
            let Some((_, cell)) = schedule.upcoming.take(&(check.at_ms, cell.to_vec())) else { return false };
            check.at_ms = new.at_ms;
            schedule.upcoming.insert((new.at_ms, cell));
        } else if self.reserve(cell) {
            schedule.checks.insert(hash, new);
            schedule.upcoming.insert((new.at_ms, cell.to_vec()));
        } else {
            return false;
        }
        self.due.lower(partition, new.at_ms);
        true
    }

    /// Unmarks a key whose value is being replaced or removed. Returns whether it has expired without a report.
    fn replace(&self, partition: PartitionId, (at_ms, cell): (u64, &[u8]), now_ms: u64) -> bool {
        if at_ms > now_ms.max(self.marked_until_ms.load(Ordering::Relaxed)) {
            return false;
        }
        let schedule = &mut *self.of(partition).lock();
        if schedule.expired.remove(&(at_ms, cell.to_vec())) {
            self.unmark(partition, schedule, (at_ms, cell));
            return false;
        }
        let reported_ms = Some(at_ms);
        if at_ms > now_ms || schedule.checks.get(&xxh3_64(cell)).is_some_and(|it| it.reported_ms == reported_ms) {
            return false;
        }
        self.insert(partition, schedule, cell, Check { at_ms, reported_ms });
        true
    }

    /// Accounts for a key that was taken from the expired ones. The timer marks it again if its value turns out to stay.
    fn unmark(&self, partition: PartitionId, schedule: &mut PartitionSchedule, (at_ms, cell): (u64, &[u8])) {
        self.count(&mut schedule.counts, cell, -1);
        self.release(cell);
        if !self.insert(partition, schedule, cell, Check { at_ms, reported_ms: Some(at_ms) }) {
            self.deadlines.lower(partition, at_ms);
        }
    }

    /// Ends the check of an upcoming key whose record has the expiry `stored`. Returns whether that is to be reported.
    fn expire(&self, partition: PartitionId, entry: &Entry, stored: Option<u64>, until_ms: u64) -> bool {
        let mut schedule = self.of(partition).lock();
        let Some((_, cell)) = schedule.upcoming.take(entry) else { return false };
        let is_reported = schedule.checks.remove(&xxh3_64(&cell)).is_some_and(|check| check.reported_ms == stored);
        let Some(at_ms) = stored.filter(|at_ms| *at_ms <= until_ms || is_reported) else {
            drop(schedule);
            self.release(&cell);
            if let Some(at_ms) = stored {
                self.add(partition, (at_ms, &cell), until_ms.saturating_add(self.horizon_ms()));
            }
            return false;
        };
        self.marked.lower(partition, at_ms);
        if !schedule.expired.insert((at_ms, cell)) {
            self.release(&entry.1);
            return false;
        }
        self.marked_until_ms.fetch_max(at_ms, Ordering::Relaxed);
        self.count(&mut schedule.counts, &entry.1, 1);
        !is_reported
    }

    /// Drops an upcoming key whose record cannot be read.
    pub(super) fn skip(&self, partition: PartitionId, entry: &Entry) {
        self.expire(partition, entry, None, 0);
        self.deadlines.lower(partition, entry.0);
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

    /// Returns up to `limit` upcoming keys that were due by `until_ms`. The partition stays due until a call finds none.
    pub(super) fn due_entries(&self, partition: PartitionId, until_ms: u64, limit: usize) -> Vec<Entry> {
        let schedule = self.of(partition).lock();
        self.due.take(partition);
        if let Some((at_ms, _)) = schedule.upcoming.first() {
            self.due.lower(partition, *at_ms);
        }
        schedule.upcoming.iter().take_while(|entry| entry.0 <= until_ms).take(limit).cloned().collect()
    }

    /// Returns the marked keys that had expired by `until_ms`. The caller must reap each, or lower its deadline.
    pub(super) fn reapable_keys(&self, until_ms: u64) -> Vec<Vec<u8>> {
        let mut keys = Vec::new();
        for (partition, schedule) in (0..).map(PartitionId).zip(&self.partitions) {
            if self.marked.get(partition) > until_ms {
                continue;
            }
            let schedule = schedule.lock();
            self.marked.take(partition);
            for (at_ms, cell) in &schedule.expired {
                if *at_ms > until_ms {
                    self.marked.lower(partition, *at_ms);
                    break;
                }
                keys.push(cell.clone());
            }
        }
        keys
    }

    /// Unmarks the keys whose ranges are being dropped. Call it while no write is in progress.
    pub(in crate::replica) fn forget(&self, is_dropped: impl Fn(PartitionId, Database) -> bool) {
        for (partition, schedule) in (0..).map(PartitionId).zip(&self.partitions) {
            let is_dropped = |entry: &Entry| is_dropped(partition, key_head(&entry.1).unwrap_or_default().1);
            let schedule = &mut *schedule.lock();
            for (at_ms, cell) in schedule.expired.extract_if(.., is_dropped).collect::<Vec<_>>() {
                self.unmark(partition, schedule, (at_ms, &cell));
            }
        }
    }
}
