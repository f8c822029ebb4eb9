//! Per-partition purge floors and fences, and the compaction filter that drops tombstones below the floor.
//!
//! The floors are loaded from the ledger before the engine opens, because compaction may run before the replica exists.
//! The engine and the replica share them.
//!
//! Invariant: a floor published here is durable in the ledger.
//!
//! Invariant: compaction never changes a key count, so it drops only records without versions and never alters
//! versions. Expired and flushed versions still count until a write removes them and updates the counts.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use annulus_base::types::{PartitionId, PartitionLayout, SLOTS};
use annulus_model::causality::{PurgeOutcome, RecordView, Time, purge};
use annulus_model::collection::chunks::CHUNK_TAG;
use annulus_storage::{CountDelta, Depth, Error, Filter, FilterDecision, prefetch_all};

use crate::ledger::Facts;
use crate::replica::gc::chunks::ChunkGc;
use crate::replica::key::{is_chunk_key, key_head};
use crate::replica::large::CHUNK_TOMBSTONE;
use crate::replica::recount::recount;

/// The purge floor and fence of every partition.
#[derive(Debug)]
pub struct PurgeFloors {
    layout: PartitionLayout,
    floors: Box<[AtomicU64]>,
    fences: Box<[AtomicU64]>,
    /// The filter for chunks of large collections.
    pub(crate) chunk_gc: ChunkGc,
}

impl PurgeFloors {
    /// Loads the floors and fences from the ledger.
    #[must_use]
    pub fn new(facts: &Facts) -> Arc<PurgeFloors> {
        let partitions = || (0..facts.layout.partitions()).map(|partition| facts.partition(PartitionId(partition)));
        Arc::new(PurgeFloors {
            layout: facts.layout,
            floors: partitions().map(|partition| AtomicU64::new(partition.floor.0)).collect(),
            fences: partitions().map(|partition| AtomicU64::new(partition.fence.0)).collect(),
            chunk_gc: ChunkGc::default(),
        })
    }

    /// Returns the floor of `partition`: a time at which every replica is known to have fenced.
    #[inline]
    #[must_use]
    pub(crate) fn floor(&self, partition: PartitionId) -> Time {
        self.floors.get(usize::from(partition.0)).map_or(Time::ZERO, |floor| Time(floor.load(Ordering::Acquire)))
    }

    /// Prefetches the floor of `partition` into the CPU cache.
    #[inline]
    pub(crate) fn prefetch(&self, partition: PartitionId) {
        self.floors.get(usize::from(partition.0)).into_iter().for_each(prefetch_all);
    }

    /// Returns the fence of `partition`. Unknown versions at or below this time are rejected.
    #[must_use]
    pub(crate) fn fence(&self, partition: PartitionId) -> Time {
        self.fences.get(usize::from(partition.0)).map_or(Time::ZERO, |fence| Time(fence.load(Ordering::Acquire)))
    }

    /// Publishes a fence.
    pub(crate) fn raise_fence(&self, partition: PartitionId, time: Time) {
        if let Some(fence) = self.fences.get(usize::from(partition.0)) {
            fence.fetch_max(time.0, Ordering::AcqRel);
        }
    }

    /// Resets the floor and fence of `partition`, mirroring the ledger.
    pub(crate) fn reset(&self, partition: PartitionId) {
        for times in [&self.floors, &self.fences] {
            times.get(usize::from(partition.0)).into_iter().for_each(|time| time.store(0, Ordering::Release));
        }
    }

    /// Publishes a floor that is durable in the ledger, and raises the fence to at least that time.
    pub(crate) fn raise_floor(&self, partition: PartitionId, time: Time) {
        self.raise_fence(partition, time);
        if let Some(floor) = self.floors.get(usize::from(partition.0)) {
            floor.fetch_max(time.0, Ordering::AcqRel);
        }
    }
}

impl Filter for PurgeFloors {
    fn judge(&self, key: &[u8], value: &[u8], depth: Depth) -> FilterDecision {
        if is_chunk_key(key) {
            return self.chunk_gc.judge(key, value, depth);
        }
        let Some((slot, _)) = key_head(key) else { return FilterDecision::Keep };
        // A deleted cell of the global transaction log or the expiry index.
        if slot.0 >= SLOTS && value == CHUNK_TOMBSTONE && depth == Depth::Deepest {
            return FilterDecision::Drop;
        }
        // Keep an undecodable record unchanged, so that a read reports the error.
        let Ok(record) = RecordView::decode(value) else { return FilterDecision::Keep };
        match purge(&record, self.floor(self.layout.partition_of(slot))) {
            PurgeOutcome::Removed if depth == Depth::Deepest => FilterDecision::Drop,
            PurgeOutcome::Unchanged | PurgeOutcome::Removed => FilterDecision::Keep,
            PurgeOutcome::Trimmed(plan) => FilterDecision::Replace(plan.to_record().into_bytes()),
        }
    }

    #[inline]
    fn is_spent(&self, value: &[u8]) -> bool {
        // A chunk is dropped with its collection, whose state the chunk alone does not reveal.
        value.first() == Some(&CHUNK_TAG) || RecordView::decode(value).is_ok_and(|record| record.is_tombstone())
    }

    fn count(&self, key: &[u8], value: &[u8]) -> CountDelta {
        if is_chunk_key(key) {
            CountDelta { keys: i8::from(value != CHUNK_TOMBSTONE), ..CountDelta::default() }
        } else {
            recount(value)
        }
    }

    fn settle(&self) -> Result<(), Error> {
        self.chunk_gc.sync()
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use annulus_base::types::{Database, PartitionId, PartitionLayout, slot_of};
    use annulus_env::sim::SimMachine;
    use annulus_model::causality::{Actor, Context, Dot, Record, RecordView, Time, Version, delete, overwrite};
    use annulus_storage::{Depth, Filter, FilterDecision};

    use super::PurgeFloors;
    use crate::ledger::Ledger;
    use crate::replica::key::encode_key;

    fn write(old: &Record, actor: u64, time: u64) -> Record {
        let version = Version { dot: dot(actor, time), payload: b"v", expiry: None, ..Version::default() };
        overwrite(&old.view(), &Context::new(), Time::ZERO, version).expect("room").to_record()
    }

    fn dot(actor: u64, time: u64) -> Dot {
        Dot::new(Actor::from_bits(actor), Time(time))
    }

    #[test]
    fn tombstones_drop_only_below_floor_at_deepest_level() {
        let env = SimMachine::new(1).env();
        let layout = PartitionLayout::default();
        let ledger = Ledger::found(env.disk.clone(), &*env.random, Path::new("data"), layout).expect("an empty disk");
        let floors = PurgeFloors::new(&ledger.facts());
        floors.raise_floor(layout.partition_of(slot_of(Database(0), b"k")), Time(10));
        let other = "other";
        assert_ne!(
            layout.partition_of(slot_of(Database(0), other.as_bytes())),
            layout.partition_of(slot_of(Database(0), b"k"))
        );
        let none = Record::decode(vec![0, 0, 0]).expect("the empty record");
        let written = write(&none, 1, 5);
        let deleted =
            |time| delete(&written.view(), &Context::new(), Time::ZERO, dot(2, time)).expect("room").to_record();
        let restarted = |time| write(&written, 2, time);
        let judge = |name: &str, record: &Record, depth| {
            let mut key = Vec::new();
            encode_key(Database(0), name.as_bytes(), &mut key);
            floors.judge(&key, record.as_bytes(), depth)
        };
        for (record, deepest, above) in [
            (&none, FilterDecision::Drop, FilterDecision::Keep),
            (&written, FilterDecision::Keep, FilterDecision::Keep),
            (&deleted(10), FilterDecision::Drop, FilterDecision::Keep),
            (&deleted(11), FilterDecision::Keep, FilterDecision::Keep),
            (&restarted(11), FilterDecision::Keep, FilterDecision::Keep),
        ] {
            assert_eq!(judge("k", record, Depth::Deepest), deepest, "{:?}", record.view());
            assert_eq!(judge("k", record, Depth::Above), above, "{:?}", record.view());
            if record != &none {
                assert_eq!(judge(other, record, Depth::Deepest), FilterDecision::Keep, "the other arc has no floor");
            }
        }
        for depth in [Depth::Deepest, Depth::Above] {
            let FilterDecision::Replace(bytes) = judge("k", &restarted(10), depth) else { panic!("nothing was cut") };
            let cut = RecordView::decode(&bytes).expect("a record");
            assert_eq!(cut.entries().collect::<Vec<_>>(), [dot(2, 10)]);
            assert_eq!(cut.presence(), restarted(10).view().presence());
        }
        assert_eq!(floors.judge(b"\0", b"", Depth::Deepest), FilterDecision::Keep);
        assert_eq!(floors.judge(b"\xff\xff\0", written.as_bytes(), Depth::Deepest), FilterDecision::Keep);
        assert_eq!(floors.floor(PartitionId(u16::MAX)), Time::ZERO);
    }
}
