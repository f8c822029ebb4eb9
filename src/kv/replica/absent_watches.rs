//! Follows watched absent keys through flushes and tombstone collection, which both erase the traces of writes.
//!
//! A flush drops records without a trace, so a fingerprint counts it as a write to every key. This node therefore keeps
//! the absent keys that its own clients watch, and looks each one up just before a flush. If the key is still
//! unwritten, the watch moves to the time of the flush, as if it had begun there.
//!
//! Tombstone collection likewise counts as a write if it has passed the start of the watch, unless the key was looked up first.
//!
//! A watch that cannot be checked, because this node is not a replica of its key or has missed a flush, stays where it
//! is. One replica may lack a write at a flush, so in a cluster a majority has to agree (`services/watches.rs`).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use annulus_base::types::{Database, PartitionId};
use annulus_model::causality::Time;
use annulus_storage::Read;
use parking_lot::Mutex;

use crate::grace::GRACE_MS;
use crate::replica::cell_op::raw_view;
use crate::replica::cells::{Cells, ExclusiveCells, SingleKeyCells};
use crate::replica::key::key_head;
use crate::replica::{ExclusiveTxn, Fingerprint, Replica};

/// The absent keys that this node's clients watch, by the address of their state. Each client's list has a limit.
#[derive(Default)]
pub(super) struct AbsentWatches(Mutex<BTreeMap<usize, Arc<WatchedCell>>>);

struct WatchedCell {
    cell: Vec<u8>,
    /// The [`Fingerprint::newest`] that the client saw.
    seen: Time,
    /// The time of the last flush that found the key unwritten, or `seen`.
    unwritten_at: AtomicU64,
    /// See [`AbsentWatch::checked_until`].
    checked_until: AtomicU64,
}

/// A client's watch of an absent key. It ends when this is dropped.
pub struct AbsentWatch {
    replica: Arc<Replica>,
    watched: Arc<WatchedCell>,
}

impl AbsentWatch {
    /// Starts to follow flushes for a key with the fingerprint `seen`. Returns `None` if the key exists, since any
    /// flush then changes it.
    #[must_use]
    pub fn start(replica: &Arc<Replica>, database: Database, key: &[u8], seen: Fingerprint) -> Option<Self> {
        if seen.hash != 0 {
            return None;
        }
        let cell = Replica::cell(database, key);
        let seen = seen.newest;
        // The margin covers clock skew, and writes that were under way during the client's read.
        let begun = Time::from_ms(replica.clock.hlc_now().wall_ms().saturating_sub(GRACE_MS / 2));
        let checked_until = begun.max(replica.purge_bound(database, key)).0.into();
        let watched = Arc::new(WatchedCell { cell, seen, unwritten_at: seen.0.into(), checked_until });
        replica.absent_watches.0.lock().insert(Arc::as_ptr(&watched).addr(), Arc::clone(&watched));
        Some(AbsentWatch { replica: Arc::clone(replica), watched })
    }

    /// The time up to which tombstones may be collected without hiding a change of the key.
    #[must_use]
    pub fn checked_until(&self) -> Time {
        Time(self.watched.checked_until.load(Ordering::Acquire))
    }

    /// Like [`AbsentWatch::fingerprint`], but passes a flush only if this is the key's only replica.
    #[must_use]
    pub fn certain_fingerprint(&self) -> Fingerprint {
        if self.replica.is_clustered() {
            Fingerprint { hash: 0, newest: self.watched.seen }
        } else {
            self.fingerprint()
        }
    }

    /// The fingerprint that the key has now if it has not changed.
    #[must_use]
    pub fn fingerprint(&self) -> Fingerprint {
        let WatchedCell { cell, seen, unwritten_at, .. } = &*self.watched;
        let moved = Time(unwritten_at.load(Ordering::Acquire));
        // A write from before the flush may have reached this replica after it. A record on disk may be one.
        let is_written = || self.replica.read_warm(cell).is_none_or(|record| self.watched.is_written(&record));
        Fingerprint { hash: 0, newest: if moved > *seen && !is_written() { moved } else { *seen } }
    }
}

impl Drop for AbsentWatch {
    fn drop(&mut self) {
        self.replica.absent_watches.0.lock().remove(&Arc::as_ptr(&self.watched).addr());
    }
}

impl std::fmt::Debug for AbsentWatch {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("AbsentWatch").field("seen", &self.watched.seen).finish_non_exhaustive()
    }
}

impl WatchedCell {
    /// Whether the stored `record`, which is empty if there is none, has a write that the client has not seen.
    fn is_written(&self, record: &[u8]) -> bool {
        !record.is_empty() && !raw_view(Some(record)).is_ok_and(|record| record.newest_time() <= self.seen)
    }
}

impl Replica {
    /// The latest time up to which any replica may have collected tombstones of `key`.
    #[must_use]
    pub fn purge_bound(&self, database: Database, key: &[u8]) -> Time {
        let partition = self.partition_of(database, key);
        if self.has_all_of(partition) {
            return self.gc.fence(partition);
        }
        Time::from_ms(self.clock.hlc_now().wall_ms().saturating_sub(GRACE_MS))
    }

    fn has_all_of(&self, partition: PartitionId) -> bool {
        !self.is_clustered() || self.is_complete(partition)
    }

    /// Looks up the watched keys in `partitions`, before those are fenced at `time`. This replica then has every write up to that
    /// time, and none has collected its tombstone. May block on disk.
    pub(super) fn check_watches_before_purge(&self, partitions: &[PartitionId], time: Time) {
        let watches: Vec<_> = self.absent_watches.0.lock().values().cloned().collect();
        for watched in watches {
            let partition = self.partition_of_cell(&watched.cell);
            if partitions.contains(&partition)
                && (self.gc.fence(partition).0..time.0).contains(&watched.checked_until.load(Ordering::Acquire))
                && self.has_all_of(partition)
                && self.is_unwritten(&watched, None) == Some(true)
            {
                watched.checked_until.fetch_max(time.0, Ordering::AcqRel);
            }
        }
    }

    /// Moves the watches of unwritten keys in `database` from its `previous` flush to the one at `time`. Call it before
    /// the records are dropped, while no write is in progress. May block on disk.
    pub(super) fn advance_watches(&self, database: Database, previous: Time, time: Time, txn: Option<&ExclusiveTxn>) {
        let watches: Vec<_> = self.absent_watches.0.lock().values().cloned().collect();
        for watched in watches {
            let (slot, its_database) = key_head(&watched.cell).unwrap_or_default();
            if its_database == database
                && watched.unwritten_at.load(Ordering::Acquire) >= previous.0
                && self.has_all_of(self.options.layout.partition_of(slot))
                && self.is_unwritten(&watched, txn) == Some(true)
            {
                watched.unwritten_at.fetch_max(time.0, Ordering::AcqRel);
            }
        }
    }

    /// Returns `None` if the record cannot be read.
    fn is_unwritten(&self, watched: &WatchedCell, txn: Option<&ExclusiveTxn>) -> Option<bool> {
        let mut fetched = Vec::new();
        let mut is_written = true;
        loop {
            let visit = &mut |record: Option<&[u8]>| is_written = watched.is_written(record.unwrap_or_default());
            let read = match txn {
                Some(txn) => ExclusiveCells { lock: &txn.lock, fetched: &fetched }.read(&watched.cell, visit),
                None => SingleKeyCells { engine: &self.engine, fetched: &fetched }.read(&watched.cell, visit),
            };
            match read.ok()? {
                Read::Done(_) => return Some(!is_written),
                Read::Cold => fetched = self.fetch(vec![watched.cell.clone()]).ok()?,
            }
        }
    }
}
