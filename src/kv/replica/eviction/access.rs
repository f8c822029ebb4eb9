//! The table of accesses: when and how often this node's clients have used keys, in a fixed amount of memory.
//!
//! ```text
//! entry   tag of the key's hash, 20 bits | count, 8 bits | time of the last use in ticks, 36 bits
//! ```
//!
//! A key's hash selects a bucket, in which a new key replaces the one that has been idle longest. There are no locks:
//! of two simultaneous updates one may be lost, which only makes an estimate less exact.

use std::sync::atomic::{AtomicU64, Ordering};

use annulus_base::types::Database;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64_with_seed;

const BUCKET_ENTRIES: usize = 4;
const TIME_BITS: u32 = 36;
const TIME_MASK: u64 = (1 << TIME_BITS) - 1;
const TAG_SHIFT: u32 = TIME_BITS + u8::BITS;
const TICK_MS: u64 = 4;
/// Counts are halved whenever the time passes a multiple of this, about every nine minutes.
const HALVING_TICKS: u64 = 1 << 17;

/// What one node knows of the use of a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct KeyAccess {
    /// The time since its last use.
    pub idle_ms: u64,
    /// How often it was used, with older uses counting less.
    pub count: u8,
}

/// Identifies a key in the tables of all nodes.
pub(crate) fn access_hash(database: Database, key: &[u8]) -> u64 {
    xxh3_64_with_seed(key, u64::from(database.0))
}

pub(super) struct AccessTable {
    buckets: Box<[[AtomicU64; BUCKET_ENTRIES]]>,
}

impl AccessTable {
    pub(super) fn new(bytes: usize) -> Self {
        let buckets = (bytes / size_of::<[AtomicU64; BUCKET_ENTRIES]>()).max(1);
        AccessTable { buckets: (0..buckets).map(|_| Default::default()).collect() }
    }

    pub(super) fn bytes(&self) -> u64 {
        size_of_val(&*self.buckets) as u64
    }

    pub(super) fn touch(&self, hash: u64, now_ms: u64) {
        let (bucket, tag) = self.locate(hash);
        let mut replaced = &bucket[0];
        let mut longest_ms = 0;
        let mut count = 1;
        for slot in bucket {
            let entry = slot.load(Ordering::Relaxed);
            let access = decode(entry, now_ms);
            if entry >> TAG_SHIFT == tag {
                (replaced, count) = (slot, access.count.saturating_add(1));
                break;
            }
            let idle_ms = if entry == 0 { u64::MAX } else { access.idle_ms };
            if idle_ms > longest_ms {
                (replaced, longest_ms) = (slot, idle_ms);
            }
        }
        let entry = (tag << TAG_SHIFT) | (u64::from(count) << TIME_BITS) | ((now_ms / TICK_MS) & TIME_MASK);
        // A hot key's entry rarely changes, and a load avoids cache line contention.
        if replaced.load(Ordering::Relaxed) != entry {
            replaced.store(entry, Ordering::Relaxed);
        }
    }

    pub(super) fn get(&self, hash: u64, now_ms: u64) -> Option<KeyAccess> {
        let (bucket, tag) = self.locate(hash);
        let mut entries = bucket.iter().map(|slot| slot.load(Ordering::Relaxed));
        entries.find(|entry| entry >> TAG_SHIFT == tag).map(|entry| decode(entry, now_ms))
    }

    /// Returns the bucket and the tag of a key. No tag is zero, which marks an unused entry.
    fn locate(&self, hash: u64) -> (&[AtomicU64; BUCKET_ENTRIES], u64) {
        let index = (hash & ((1 << TAG_SHIFT) - 1)) % self.buckets.len() as u64;
        (&self.buckets[index as usize], (hash >> TAG_SHIFT).max(1))
    }
}

fn decode(entry: u64, now_ms: u64) -> KeyAccess {
    let used = entry & TIME_MASK;
    // A use that seems to be years ago is in fact slightly ahead of `now_ms`.
    let idle = Some((now_ms / TICK_MS).wrapping_sub(used) & TIME_MASK).filter(|idle| *idle <= TIME_MASK / 2);
    let idle = idle.unwrap_or(0);
    let halvings = (used % HALVING_TICKS + idle) / HALVING_TICKS;
    KeyAccess { idle_ms: idle * TICK_MS, count: ((entry >> TIME_BITS) as u8).unbounded_shr(halvings as u32) }
}

#[cfg(test)]
mod tests {
    use super::{AccessTable, HALVING_TICKS, KeyAccess, TAG_SHIFT, TICK_MS};

    const PERIOD_MS: u64 = HALVING_TICKS * TICK_MS;
    const START_MS: u64 = 3_000_000 * PERIOD_MS;

    #[test]
    fn full_bucket_forgets_the_longest_idle_key() {
        let table = AccessTable::new(0);
        for (step, key) in [1, 2, 3, 4, 1, 5].into_iter().enumerate() {
            table.touch(key << TAG_SHIFT, START_MS + 100 * step as u64);
        }
        let idle = |key: u64| table.get(key << TAG_SHIFT, START_MS + 500).map(|access| access.idle_ms);
        assert_eq!([1, 2, 3, 4, 5].map(idle), [Some(100), None, Some(300), Some(200), Some(0)]);
    }

    #[test]
    fn counts_saturate_and_decay() {
        let table = AccessTable::new(1024);
        (0..300).for_each(|_| table.touch(7, START_MS));
        assert_eq!(table.get(7, START_MS - 1000), Some(KeyAccess { idle_ms: 0, count: 255 }));
        assert_eq!(table.get(7, START_MS + 2 * PERIOD_MS).unwrap().count, 63);
        assert_eq!(table.get(7, START_MS + 1000 * PERIOD_MS).unwrap().count, 0);
    }
}
