//! Prefetches the memtable entries of several keys into the CPU cache.
//!
//! A prefetch that misses the TLB completes only after the page walk, and a lock waits for it. The addresses are
//! therefore collected under the shard locks and prefetched after them, so that the page walks overlap. An address that
//! has become stale meanwhile is harmless.

use smallvec::SmallVec;

use crate::engine::Engine;
use crate::prefetch::{first_lines, prefetch_all, prefetch_line};

/// Number of keys that need no heap allocation.
const INLINE_KEYS: usize = 16;

impl Engine {
    /// Runs all prefetch stages for `keys`: their shards, their index slots, and their entries.
    pub fn prefetch_keys(&self, keys: &[impl AsRef<[u8]>]) {
        let mut handles = SmallVec::<_, INLINE_KEYS>::new();
        for key in keys {
            let handle = self.prefetch_handle(key.as_ref());
            prefetch_all(self.shared.shard(handle.shard));
            handles.push(handle);
        }
        let mut lines = SmallVec::<_, { 5 * INLINE_KEYS }>::new();
        for (key, handle) in keys.iter().zip(&handles) {
            let Some(shard) = self.shared.shard(handle.shard).try_lock() else { continue };
            shard.index_addresses(handle.tag, |address| lines.push(address));
            lines.extend(shard.range_hash_address(key.as_ref()));
        }
        lines.iter().copied().for_each(prefetch_line);
        lines.clear();
        for handle in &handles {
            let Some(shard) = self.shared.shard(handle.shard).try_lock() else { continue };
            first_lines(shard.bytes_with_tag(handle.tag).unwrap_or_default()).for_each(|address| lines.push(address));
        }
        lines.iter().copied().for_each(prefetch_line);
    }
}
