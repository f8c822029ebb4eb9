//! Point reads: the non-blocking `read`, the blocking `fetch`, and CPU prefetching for both reads and writes.

use std::sync::atomic::Ordering;

use annulus_base::types::{Lsn, PartitionId};
use annulus_env::Priority;

use crate::engine::Engine;
use crate::error::Error;
use crate::memtable::{HashTag, HashedKey};
use crate::prefetch::prefetch_all;
use crate::types::{Fetched, Read};
use crate::view::TableLookup;

/// A callback that receives a record, or `None` if there is none.
pub type Visit<'a> = &'a mut dyn FnMut(Option<&[u8]>);

/// Identifies a key whose memtable entry is being prefetched into the CPU cache.
#[derive(Clone, Copy, Debug)]
pub struct PrefetchHandle {
    /// Index into all shards, or into those that a transaction has locked.
    pub(crate) shard: usize,
    pub(crate) tag: HashTag,
}

impl Engine {
    /// Prefetches the shard of `partition`, on which [`Engine::prefetch_index`] would otherwise take a cache miss.
    #[inline]
    pub fn prefetch_shard(&self, partition: PartitionId) {
        self.shared.shards.get(usize::from(partition.0)).into_iter().for_each(prefetch_all);
    }

    /// First prefetch stage: the index slot and range hash of `key`. With several keys, run it for all of them before
    /// the second stage.
    #[inline]
    #[must_use]
    pub fn prefetch_index(&self, key: &[u8]) -> PrefetchHandle {
        let handle = self.prefetch_handle(key);
        if let Some(shard) = self.shared.shard(handle.shard).try_lock() {
            shard.prefetch_index(handle.tag);
            shard.prefetch_range_hash(key);
        }
        handle
    }

    /// Returns the handle of `key` without prefetching anything. Pass it to [`Engine::prefetch_slot`] once [`Engine::prefetch_shard`]
    /// has had time to complete.
    #[inline]
    #[must_use]
    pub fn prefetch_handle(&self, key: &[u8]) -> PrefetchHandle {
        PrefetchHandle { shard: self.shared.shard_index(key), tag: HashedKey::new(key).tag() }
    }

    /// Prefetches the key's index slot and the shard's key counts.
    #[inline]
    pub fn prefetch_slot(&self, handle: PrefetchHandle) {
        if let Some(shard) = self.shared.shard(handle.shard).try_lock() {
            shard.prefetch_index(handle.tag);
            shard.prefetch_key_counts();
        }
    }

    /// Second prefetch stage: the entry itself. Call it once the first stage has had time to complete.
    #[inline]
    pub fn prefetch_entry(&self, handle: PrefetchHandle) {
        if let Some(shard) = self.shared.shard(handle.shard).try_lock() {
            shard.prefetch_entry(handle.tag);
        }
    }

    /// Passes the record of `key` to the callback, which runs under the key's lock and should only copy it.
    ///
    /// # Errors
    /// A table could not be read.
    #[inline]
    pub fn read(&self, key: &[u8], fetched: Option<&Fetched>, visit: Visit<'_>) -> Result<Read, Error> {
        let shared = &*self.shared;
        {
            let shard = shared.shard(shared.shard_index(key)).lock();
            if let Some(record) = shard.lookup(&HashedKey::new(key)).record {
                visit(record.map(|entry| entry.value()));
                return Ok(Read::Done(record.map_or(Lsn(0), |entry| entry.lsn())));
            }
        }
        Ok(match shared.lookup_in_tables(key, fetched)?.record() {
            Some(record) => {
                visit(record);
                Read::Done(Lsn(0))
            }
            None => Read::Cold,
        })
    }

    /// Reads `keys` from the tables, after sorting and deduplicating them in place. Blocks, so call it only on the
    /// pool.
    ///
    /// # Errors
    /// A table could not be read.
    pub fn fetch(&self, keys: &mut Vec<Vec<u8>>) -> Result<Vec<Fetched>, Error> {
        keys.sort_unstable();
        keys.dedup();
        self.fetch_prefix(keys, usize::MAX)
    }

    /// Like [`Engine::fetch`], but never blocks. A lookup that is `Cold` also starts the device read, so this usually
    /// succeeds a moment later. Returns `None` if a key is still cold or unreadable, or if the values reach `max_bytes`
    /// before the last key.
    #[must_use]
    pub fn try_fetch(&self, keys: &[Vec<u8>], max_bytes: usize) -> Option<Vec<Fetched>> {
        let (view, mut fetched, mut bytes) = (self.shared.tables.borrow_view(), Vec::new(), 0);
        for key in keys {
            if bytes >= max_bytes {
                return None;
            }
            let value = match view.get_again(key).ok()? {
                TableLookup::Found(value) => Some(value.to_vec()),
                TableLookup::Absent => None,
                TableLookup::Cold => return None,
            };
            bytes += value.as_ref().map_or(0, Vec::len);
            fetched.push(Fetched { key: key.clone(), value, view: view.id() });
        }
        fetched.sort_unstable_by(|a, b| a.key.cmp(&b.key));
        fetched.dedup_by(|a, b| a.key == b.key);
        Some(fetched)
    }

    /// Reads `keys` from the tables in the given order, and stops after the key with which the values reach
    /// `max_bytes`. Blocks, so call it only on the pool.
    ///
    /// # Errors
    /// A table could not be read.
    pub fn fetch_prefix(&self, keys: &[Vec<u8>], max_bytes: usize) -> Result<Vec<Fetched>, Error> {
        let (view, mut fetched, mut bytes) = (self.shared.view(), Vec::with_capacity(keys.len()), 0);
        let begun = self.shared.env.clock.monotonic();
        for key in keys {
            // The lookup that was cold has already started this read.
            let value = Priority::Normal.for_io(|| view.get(key))?;
            let one = Fetched { key: key.clone(), value: value.map(|value| value.to_vec()), view: view.id() };
            bytes += one.value_bytes();
            fetched.push(one);
            if bytes >= max_bytes {
                break;
            }
        }
        let time = self.shared.env.clock.monotonic().saturating_sub(begun);
        self.shared.longest_fetch_us.fetch_max(time.as_micros() as u64, Ordering::Relaxed);
        Ok(fetched)
    }
}
