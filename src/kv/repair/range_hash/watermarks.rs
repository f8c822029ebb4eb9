//! Sync watermarks (*synced as of*): for each local partition, the time up to which it is known to be in sync with all
//! other replicas.
//!
//! Partitions that are moving, or of which this node has no replica or the only one, have no watermark, because their
//! hashes are not compared.

use std::collections::BTreeMap;

use annulus_base::types::PartitionId;

/// A partition not found in sync for this long is overdue.
const OVERDUE_MS: u64 = 600_000;

/// The sync watermarks of the local partitions, in milliseconds of cluster time. Zero means not yet in sync.
#[derive(Debug, Default)]
pub struct SyncWatermarks(BTreeMap<PartitionId, Times>);

#[derive(Clone, Copy, Debug)]
struct Times {
    as_of_ms: u64,
    /// When this node started to compare the partition.
    begun_ms: u64,
}

impl SyncWatermarks {
    /// Recomputes the watermarks from `in_sync`, which lists each partition once per other replica.
    pub(super) fn update(&mut self, in_sync: impl Iterator<Item = (PartitionId, u64)>, now_ms: u64) {
        self.0.values_mut().for_each(|times| times.as_of_ms = u64::MAX);
        for (partition, as_of_ms) in in_sync {
            let times = self.0.entry(partition).or_insert(Times { as_of_ms, begun_ms: now_ms });
            times.as_of_ms = times.as_of_ms.min(as_of_ms);
        }
        self.0.retain(|_, times| times.as_of_ms != u64::MAX);
    }

    /// Returns the watermark of `partition`, if this node compares it.
    #[must_use]
    pub fn as_of_ms(&self, partition: PartitionId) -> Option<u64> {
        self.0.get(&partition).map(|times| times.as_of_ms)
    }

    /// Returns the lowest watermark, if any partition is compared.
    #[must_use]
    pub fn min_ms(&self) -> Option<u64> {
        self.0.values().map(|times| times.as_of_ms).min()
    }

    /// Returns the longest time that a partition has waited to be found in sync, again or for the first time.
    #[must_use]
    pub fn age_ms(&self, now_ms: u64) -> u64 {
        self.ages_ms(now_ms).max().unwrap_or_default()
    }

    /// Returns the number of partitions that have waited for more than ten minutes.
    #[must_use]
    pub fn overdue(&self, now_ms: u64) -> usize {
        self.ages_ms(now_ms).filter(|age_ms| *age_ms > OVERDUE_MS).count()
    }

    fn ages_ms(&self, now_ms: u64) -> impl Iterator<Item = u64> {
        self.0.values().map(move |times| now_ms.saturating_sub(times.as_of_ms.max(times.begun_ms)))
    }
}

#[cfg(test)]
mod tests {
    use annulus_base::types::PartitionId;

    use super::{OVERDUE_MS, SyncWatermarks};

    #[test]
    fn watermark_follows_the_stalest_member() {
        let mut synced = SyncWatermarks::default();
        let [one, two, gone] = [1, 2, 3].map(PartitionId);
        synced.update([(one, 0), (two, 0), (gone, 0)].into_iter(), 100);
        synced.update([(one, 700), (two, 0), (one, 900), (two, 900)].into_iter(), 1000);
        assert_eq!([one, two, gone].map(|partition| synced.as_of_ms(partition)), [Some(700), Some(0), None]);
        assert_eq!((synced.min_ms(), synced.age_ms(1000)), (Some(0), 900), "what never was alike ages too");
        assert_eq!([100, 101, 701].map(|ms| synced.overdue(OVERDUE_MS + ms)), [0, 1, 2]);
    }
}
