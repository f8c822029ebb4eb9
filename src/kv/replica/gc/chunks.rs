//! Garbage collection of orphaned chunks. Compaction drops the chunks that no version of their key references, because
//! the collection was deleted, replaced or rewritten.
//!
//! Invariant: a chunk is dropped only after the WAL is fsynced up to the record that orphaned it. Otherwise a power
//! loss could undo the delete after the chunks were dropped, and leave a collection without its elements.
//! Invariant: the chunk set of a copy or a build is spared until a record refers to it. A crash leaves it as
//! garbage.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, Weak};

use annulus_base::types::{Lsn, PartitionId};
use annulus_model::causality::{RecordView, Version};
use annulus_model::collection::{chunk_set_id, large_count};
use annulus_storage as storage;
use annulus_storage::{Depth, Engine, FilterDecision, Read};
use parking_lot::{Mutex, MutexGuard};
use smallvec::SmallVec;

use crate::replica::key::parse_chunk_key;
use crate::replica::large::CHUNK_TOMBSTONE;

/// A fetched record may be cold again on the next read, so a lookup makes up to this many attempts.
const MAX_READ_ATTEMPTS: usize = 4;
/// How often a cached lookup is reused. The collection may be deleted meanwhile, and a caller that only samples chunks
/// looks up rarely.
const MAX_CACHE_USES: u32 = 256;

/// The compaction filter for chunks. It keeps all live chunks until an engine is attached.
#[derive(Debug, Default)]
pub(crate) struct ChunkGc {
    engine: OnceLock<Weak<Engine>>,
    /// The last keys looked up, least recently used first, since a key's chunks are adjacent. Chunk sets that a key
    /// referenced are kept while it is cached. A lookup first removes an entry, so there are at most as many as threads.
    cached: Mutex<Vec<LiveChunkSets>>,
    /// Whether a chunk was dropped based on a read that may not be durable yet.
    needs_sync: AtomicBool,
    spared: Arc<Mutex<SparedSets>>,
}

/// The chunk sets that are kept although no record refers to them.
#[derive(Debug, Default)]
struct SparedSets {
    partitions: BTreeMap<u64, PartitionId>,
    /// How many sets have been released. A record may have come to refer to one, so each release outdates the last
    /// lookup.
    releases: u64,
}

/// Keeps a chunk set from being collected until dropped.
pub(crate) struct SparedSet {
    all: Arc<Mutex<SparedSets>>,
    id: u64,
    /// All its chunks were written after this LSN. It is 0 if that is unknown, or if a record may refer to the set.
    written_after: AtomicU64,
}

impl SparedSet {
    pub(in crate::replica) fn id(&self) -> u64 {
        self.id
    }

    pub(in crate::replica) fn written_after(&self) -> Lsn {
        Lsn(self.written_after.load(Ordering::Acquire))
    }

    pub(in crate::replica) fn set_written_after(&self, position: Lsn) {
        self.written_after.store(position.0, Ordering::Release);
    }

    /// Whether the set is known to have no chunk in a table whose LSNs end at `max_lsn`.
    pub(in crate::replica) fn is_newer_than(&self, max_lsn: Lsn) -> bool {
        self.written_after() >= max_lsn.max(Lsn(1))
    }

    /// Whether the set still has all chunks that were written to it.
    pub(crate) fn is_intact(&self) -> bool {
        self.all.lock().partitions.contains_key(&self.id)
    }
}

impl Drop for SparedSet {
    fn drop(&mut self) {
        let mut all = self.all.lock();
        all.partitions.remove(&self.id);
        all.releases += 1;
    }
}

#[derive(Debug)]
struct LiveChunkSets {
    key: Vec<u8>,
    /// The chunk sets that the key's versions reference.
    chunk_sets: SmallVec<u64, 2>,
    /// Chunk sets up to this number were created before the lookup.
    until: u64,
    /// Remaining uses of this entry.
    uses: u32,
    /// [`SparedSets::releases`] before the lookup.
    releases: u64,
}

impl ChunkGc {
    /// Attaches the engine in which the keys of chunks are looked up.
    pub(crate) fn attach(&self, engine: &Arc<Engine>) {
        let _ = self.engine.set(Arc::downgrade(engine));
    }

    /// Spares the new chunk set `id` of a key in `partition`.
    pub(in crate::replica) fn spare(&self, partition: PartitionId, id: u64) -> SparedSet {
        self.spared.lock().partitions.insert(id, partition);
        SparedSet { all: Arc::clone(&self.spared), id, written_after: AtomicU64::new(0) }
    }

    pub(in crate::replica) fn spares_any(&self) -> bool {
        !self.spared.lock().partitions.is_empty()
    }

    /// Gives up the spared sets that are losing data, as told by their partition and number. No write may be in progress.
    pub(in crate::replica) fn abandon(&self, loses_data: impl Fn(PartitionId, u64) -> bool) {
        let mut spared = self.spared.lock();
        spared.partitions.retain(|set, partition| !loses_data(*partition, *set));
        spared.releases += 1;
    }

    /// Decides whether compaction keeps or drops a chunk's cell.
    pub(crate) fn judge(&self, cell: &[u8], value: &[u8], depth: Depth) -> FilterDecision {
        if depth != Depth::Deepest {
            return FilterDecision::Keep;
        }
        if value == CHUNK_TOMBSTONE {
            return FilterDecision::Drop;
        }
        let Some((key, chunk_set)) = parse_chunk_key(cell) else { return FilterDecision::Keep };
        let releases = match &*self.spared.lock() {
            spared if spared.partitions.contains_key(&chunk_set) => return FilterDecision::Keep,
            spared => spared.releases,
        };
        let mut cached = self.cached.lock();
        let index = cached.iter().position(|it| it.key == key).unwrap_or(0);
        let removed = (index < cached.len()).then(|| cached.remove(index));
        let current =
            removed.filter(|it| it.key == key && chunk_set <= it.until && it.uses > 0 && it.releases == releases);
        // A lookup may wait for the disk, and the other parts of the compaction must not wait with it.
        let found = current.or_else(|| MutexGuard::unlocked(&mut cached, || self.look_up(key, releases)));
        let Some(mut live) = found else { return FilterDecision::Keep };
        live.uses -= 1;
        let is_referenced = live.chunk_sets.contains(&chunk_set);
        cached.push(live);
        drop(cached);
        // A write that removes the reference may have spared the set during the lookup.
        if is_referenced || self.spared.lock().partitions.contains_key(&chunk_set) {
            return FilterDecision::Keep;
        }
        self.needs_sync.store(true, Ordering::Release);
        FilterDecision::Drop
    }

    fn look_up(&self, key: Vec<u8>, releases: u64) -> Option<LiveChunkSets> {
        let engine = self.engine.get()?.upgrade()?;
        let mut fetched = Vec::new();
        for _ in 0..MAX_READ_ATTEMPTS {
            let mut cached = None;
            let read = engine.read(&key, fetched.first(), &mut |bytes| {
                // An undecodable record keeps its chunks.
                let Ok(record) = RecordView::decode_or_empty(bytes) else { return };
                let large = |version: &Version<'_>| large_count(version.kind, version.payload).is_some();
                let chunk_sets =
                    record.versions().filter(large).map(|version| chunk_set_id(version.kind, version.payload));
                if let Ok(chunk_sets) = chunk_sets.collect::<Result<SmallVec<u64, 2>, _>>() {
                    // A new chunk set's number is later than every time in its key's record.
                    let until = chunk_sets.iter().copied().fold(record.newest_time().0, u64::max);
                    cached =
                        Some(LiveChunkSets { key: key.clone(), chunk_sets, until, uses: MAX_CACHE_USES, releases });
                }
            });
            match read.ok()? {
                Read::Done(_) => return cached,
                Read::Cold => fetched = engine.fetch(&mut vec![key.clone()]).ok()?,
            }
        }
        None
    }

    /// Fsyncs the WAL if a chunk was dropped based on a read.
    pub(crate) fn sync(&self) -> Result<(), storage::Error> {
        // The next compaction starts with a fresh lookup.
        self.cached.lock().clear();
        if !self.needs_sync.swap(false, Ordering::AcqRel) {
            return Ok(());
        }
        let engine = self.engine.get().and_then(Weak::upgrade);
        engine.map_or(Ok(()), |engine| engine.sync_to(engine.appended()))
    }
}
