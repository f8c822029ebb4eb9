//! The exclusive lock for some keys only: their writers stall, and all others go on. It excludes every other exclusive
//! lock, and its holder may only read and write these keys and their companion cells.
//!
//! Invariant: the commit appends to the WAL under the locks of its shards, as a transaction does. *Breaks otherwise:*
//! another writer starts a new generation in a shard before the entries of the previous one are inserted.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use annulus_base::types::Lsn;
use parking_lot::Mutex;

use crate::engine::exclusive::{ExclusiveLock, StagedWrites};
use crate::engine::{DatabaseDeltas, Engine, EngineShared, PendingInsert, growth};
use crate::error::Error;
use crate::memtable::HashedKey;
use crate::staging::StagedEntry;
use crate::wal::Admission;

impl Engine {
    /// Stalls the writers of `keys` until the lock is dropped. Returns `None` if an exclusive lock is already taken.
    #[must_use]
    pub fn lock_keys<'a>(self: &Arc<Self>, keys: impl Iterator<Item = &'a [u8]>) -> Option<ExclusiveLock> {
        if self.shared.is_locked_exclusively.swap(true, Ordering::AcqRel) {
            return None;
        }
        let keys: Arc<BTreeSet<Vec<u8>>> = Arc::new(keys.map(<[u8]>::to_vec).collect());
        *self.shared.locked_keys.lock() = Some(Arc::clone(&keys));
        for key in keys.iter() {
            self.shared.shard(self.shared.shard_index(key)).lock().locked_keys.insert(key.clone());
        }
        Some(ExclusiveLock { engine: Arc::clone(self), staged: Mutex::default(), keys: Some(keys) })
    }

    /// The keys of the exclusive lock, if it is taken and does not cover the whole store.
    #[must_use]
    pub fn locked_keys(&self) -> Option<Arc<BTreeSet<Vec<u8>>>> {
        self.shared.locked_keys.lock().clone()
    }
}

impl ExclusiveLock {
    /// Whether it locks the whole store.
    #[must_use]
    pub fn covers_all_keys(&self) -> bool {
        self.keys.is_none()
    }

    /// Whether it locks `key`.
    #[must_use]
    pub fn covers(&self, key: &[u8]) -> bool {
        self.keys.as_ref().is_none_or(|keys| keys.contains(key))
    }
}

impl EngineShared {
    pub(super) fn unlock_keys(&self, keys: &BTreeSet<Vec<u8>>) {
        for key in keys {
            self.shard(self.shard_index(key)).lock().locked_keys.remove(key);
        }
        *self.locked_keys.lock() = None;
    }

    /// Appends the staged entries as one WAL frame, and inserts them.
    pub(super) fn commit_locked_keys(&self, staged: StagedWrites) -> Result<Lsn, Error> {
        assert!(staged.drops.is_empty(), "only the lock of the whole store drops ranges");
        if let Some(refusal) = self.wal.rejection()
            && (self.wal.admission() == Admission::Full || matches!(refusal, Error::Poisoned { .. }))
        {
            return Err(refusal);
        }
        let indexes: BTreeSet<usize> = staged.entries.keys().map(|key| self.shard_index(key)).collect();
        let mut shards: BTreeMap<_, _> = indexes.into_iter().map(|index| (index, self.shard(index).lock())).collect();
        let growth_of = |(key, staged): (&Vec<u8>, &StagedEntry)| {
            let shard = &shards[&self.shard_index(key)];
            growth(shard, shard.find(&HashedKey::new(key)), staged.entry.len())
        };
        let growths: Vec<_> = staged.entries.iter().map(growth_of).collect();
        let records = staged.entries.values().zip(&growths).map(|(it, growth)| (&it.delta, &*it.entry, *growth));
        let mut appended = Vec::with_capacity(growths.len());
        let has_rotated = self.wal.append_all((&[], staged.quota.bytes()), records, |each| appended.push(each));
        let (mut old, mut counts) = (Vec::new(), DatabaseDeltas::default());
        for ((key, StagedEntry { entry, delta }), appended) in staged.entries.into_iter().zip(&appended) {
            let shard = shards.get_mut(&self.shard_index(&key)).expect("the shard of every entry is locked");
            if let Some(live) = shard.live_bytes.as_mut().filter(|_| staged.has_unknown_sizes) {
                live.restart_scan();
            } else if let Some(replaced) = staged.replaced.get(&key) {
                shard.count_bytes(*replaced, &entry);
            }
            let probe = HashedKey::new(&key);
            let insert =
                PendingInsert { probe, found: shard.find(&probe), bytes: entry.into(), delta, appended: *appended };
            counts.add(insert.key_delta());
            old.extend(insert.into_shard(shard));
        }
        self.apply_deltas(&counts);
        drop(shards);
        if has_rotated {
            self.wake_flush();
        }
        Ok(Lsn(appended.last().map_or(0, |last| last.lsn)))
    }
}
