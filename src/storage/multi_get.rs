//! Multi-get: a consistent read of several keys. Their shards are locked together, and records are copied only on
//! request.
//!
//! All keys are looked up first and read afterwards. A lookup mostly waits for memory, and with no lock between two
//! lookups the CPU can overlap those waits.
//!
//! Invariant: shards are locked in ascending order. Write stalls do not affect a multi-get.

use annulus_base::types::Lsn;
use parking_lot::MutexGuard;
use smallvec::SmallVec;

use crate::engine::{Engine, EngineShared, Visit};
use crate::error::Error;
use crate::memtable::{EntryIndex, HashedKey, Shard};
use crate::types::{Fetched, Read};

/// Number of keys that need no heap allocation.
const INLINE_KEYS: usize = 8;

/// A set of keys whose shards are locked for reading.
pub struct MultiGet<'a> {
    shared: &'a EngineShared,
    /// The locked shards, without duplicates.
    shards: SmallVec<MutexGuard<'a, Shard>, INLINE_KEYS>,
    /// In the caller's order.
    keys: SmallVec<Key<'a>, INLINE_KEYS>,
}

struct Key<'a> {
    probe: HashedKey<'a>,
    /// Index into the locked shards.
    shard: usize,
    /// Position of its entry in the active memtable.
    found: Option<EntryIndex>,
}

impl Engine {
    /// Locks the shards of `keys` and looks the keys up.
    #[must_use]
    pub fn multi_get<'a>(&'a self, keys: impl Iterator<Item = &'a [u8]>) -> MultiGet<'a> {
        let shared = self.shared();
        let mut keys: SmallVec<Key<'a>, INLINE_KEYS> =
            keys.map(|key| Key { probe: HashedKey::new(key), shard: shared.shard_index(key), found: None }).collect();
        let mut order: SmallVec<(usize, usize), INLINE_KEYS> =
            keys.iter().enumerate().map(|(index, key)| (key.shard, index)).collect();
        order.sort_unstable();
        let mut shards = SmallVec::<MutexGuard<'a, Shard>, INLINE_KEYS>::new();
        let mut last = None;
        for (shard, index) in order {
            if last.replace(shard) != Some(shard) {
                shards.push(shared.shard(shard).lock());
            }
            keys[index].shard = shards.len() - 1;
        }
        for key in &mut keys {
            key.found = shards[key.shard].find(&key.probe);
        }
        MultiGet { shared, shards, keys }
    }
}

impl MultiGet<'_> {
    /// Like [`Engine::read`], for the key at `index`. `fetched` must be sorted.
    ///
    /// # Errors
    /// A table could not be read.
    ///
    /// # Panics
    /// If `index` is out of range.
    pub fn read(&self, index: usize, fetched: &[Fetched], visit: Visit<'_>) -> Result<Read, Error> {
        let Key { probe, shard, found } = &self.keys[index];
        if let Some(record) = self.shards[*shard].lookup_at(*found, probe).record {
            visit(record.map(|entry| entry.value()));
            return Ok(Read::Done(record.map_or(Lsn(0), |entry| entry.lsn())));
        }
        Ok(match self.shared.lookup_in_tables(probe.key(), Fetched::find(fetched, probe.key()))?.record() {
            Some(record) => {
                visit(record);
                Read::Done(Lsn(0))
            }
            None => Read::Cold,
        })
    }
}
