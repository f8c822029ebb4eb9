//! Values that a plain write has just replaced, which a delta on its way may still need as its base.
//!
//! An edit that the write has not seen is its sibling. Without the base, this replica would have to copy the whole result. It
//! could not even do that for a transaction, whose result exists only as a delta until some replica has applied it.
//!
//! Invariant: a chunk set serves as a base only until a record refers to it again, because edits change it in place.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use annulus_base::types::ValueKind;
use annulus_model::causality::{Dot, RecordDraft, RecordView, Version};
use annulus_model::collection::chunk_set_id;
use parking_lot::Mutex;

use crate::replica::gc::chunks::SparedSet;
use crate::replica::large::LargeOps;
use crate::replica::large::delta::is_large;
use crate::thresholds::Threshold;

/// How long a value is kept, or longer while its key is locked. A later delta needs a catch-up.
const KEEP_TIME: Duration = Duration::from_secs(10);
/// Beyond this much memory, no further value is kept. Chunks stay on disk, and do not count.
const MAX_BYTES: usize = 64 << 20;
/// The memory that a value takes besides its key and payload.
const OVERHEAD_BYTES: usize = 256;

/// A version that its record no longer has.
pub(super) struct ReplacedValue {
    dot: Dot,
    kind: ValueKind,
    payload: Vec<u8>,
    set: Option<Arc<SparedSet>>,
    replaced_at: Duration,
    is_reused: AtomicBool,
}

impl ReplacedValue {
    pub(super) fn version(&self) -> Version<'_> {
        Version { dot: self.dot, kind: self.kind, payload: &self.payload, ..Version::default() }
    }

    /// Records that its chunks may change. They are still spared, because the record that refers to them may not be stored yet.
    pub(super) fn mark_reused(&self) {
        self.is_reused.store(true, Ordering::Relaxed);
    }

    fn is_usable(&self) -> bool {
        self.set.as_ref().is_none_or(|set| set.is_intact() && !self.is_reused.load(Ordering::Relaxed))
    }

    fn set_of(&self, version: &Version<'_>) -> Option<&Arc<SparedSet>> {
        self.set.as_ref().filter(|set| chunk_set_of(version) == Some(set.id()))
    }
}

fn chunk_set_of(version: &Version<'_>) -> Option<u64> {
    if is_large(version) { chunk_set_id(version.kind, version.payload).ok() } else { None }
}

fn memory_for(cell: &[u8], payload: &[u8]) -> usize {
    OVERHEAD_BYTES + cell.len() + payload.len()
}

#[derive(Default)]
struct ValuesByCell {
    values: BTreeMap<Vec<u8>, Vec<Arc<ReplacedValue>>>,
    bytes: usize,
}

/// The replaced values of all keys. Those of one key are added and used under that key's lock.
#[derive(Default)]
pub(super) struct ReplacedValues {
    all: Mutex<ValuesByCell>,
    /// Lets writes skip the lock.
    has_any: AtomicBool,
}

impl ReplacedValues {
    /// Returns the version `dot` of the engine key `cell`, if it can still be a base.
    pub(super) fn find(&self, cell: &[u8], dot: Dot) -> Option<Arc<ReplacedValue>> {
        self.of_cell(cell).into_iter().find(|value| value.dot == dot && value.is_usable())
    }

    fn of_cell(&self, cell: &[u8]) -> Vec<Arc<ReplacedValue>> {
        if !self.has_any.load(Ordering::Acquire) {
            return Vec::new();
        }
        self.all.lock().values.get(cell).cloned().unwrap_or_default()
    }

    fn has_room_for(&self, bytes: usize) -> bool {
        self.all.lock().bytes + bytes <= MAX_BYTES
    }

    fn add(&self, cell: &[u8], value: ReplacedValue) {
        let mut all = self.all.lock();
        all.bytes += memory_for(cell, &value.payload);
        all.values.entry(cell.to_vec()).or_default().push(Arc::new(value));
        self.has_any.store(true, Ordering::Release);
    }

    /// Removes and returns the values of `cell` that `is_old` selects.
    fn take(&self, cell: &[u8], is_old: impl Fn(&ReplacedValue) -> bool) -> Vec<Arc<ReplacedValue>> {
        let mut all = self.all.lock();
        let Some(values) = all.values.get_mut(cell) else { return Vec::new() };
        let old = Vec::from_iter(values.extract_if(.., |value| is_old(value)));
        if values.is_empty() {
            all.values.remove(cell);
        }
        all.bytes -= old.iter().map(|value| memory_for(cell, &value.payload)).sum::<usize>();
        self.has_any.store(!all.values.is_empty(), Ordering::Release);
        old
    }
}

impl LargeOps<'_> {
    /// Keeps the possible bases of deltas that storing `new` in place of `old` removes. Call it under the lock of the engine key `cell`.
    #[inline]
    pub(in crate::replica) fn keep_replaced(&self, cell: &[u8], old: &RecordView<'_>, new: &RecordDraft<'_>) {
        for version in new.versions().iter().filter(|version| is_large(version)) {
            let earlier = self.large_store.replaced.of_cell(cell);
            earlier.iter().filter(|value| value.set_of(version).is_some()).for_each(|value| value.mark_reused());
        }
        // The leader's later deltas start from its own result.
        if new.versions().iter().any(|version| version.derivation.is_some() && !old.covers(version.dot)) {
            return;
        }
        for version in old.values() {
            // Only a transaction refers to a value that is not in chunks.
            let may_be_referred_to =
                version.kind.is_collection() || version.payload.len() > Threshold::GrantedStringBytes.get();
            if may_be_referred_to
                && new.versions().iter().all(|kept| kept.dot != version.dot)
                && (is_large(&version) || self.replica.locks.blockers(cell, true).is_some())
            {
                self.keep_version(cell, &version);
            }
        }
    }

    #[cold]
    fn keep_version(&self, cell: &[u8], version: &Version<'_>) {
        let replaced = &self.large_store.replaced;
        if version.is_expired(self.replica.clock.now().own_ms())
            || !replaced.has_room_for(memory_for(cell, version.payload))
        {
            return;
        }
        // Dropping a second handle of a set would end the sparing for both.
        let spared = replaced.of_cell(cell).iter().find_map(|value| value.set_of(version).cloned());
        let spare = |id| Arc::new(self.replica.gc.floors.chunk_gc.spare(self.replica.partition_of_cell(cell), id));
        let value = ReplacedValue {
            dot: version.dot,
            kind: version.kind,
            payload: version.payload.to_vec(),
            set: spared.or_else(|| chunk_set_of(version).map(spare)),
            replaced_at: self.replica.clock.monotonic(),
            is_reused: AtomicBool::new(false),
        };
        replaced.add(cell, value);
    }

    /// Drops the replaced values that no delta is expected to need any more.
    pub(super) fn expire_replaced(&self) {
        let replaced = &self.large_store.replaced;
        let now = self.replica.clock.monotonic();
        let is_old = |value: &ReplacedValue| now >= value.replaced_at + KEEP_TIME;
        let all = replaced.all.lock();
        let due = all.values.iter().filter(|(_, values)| values.iter().any(|value| is_old(value)));
        let cells = Vec::from_iter(due.map(|(cell, _)| cell.clone()));
        drop(all);
        for cell in cells.iter().filter(|cell| self.replica.locks.blockers(cell, true).is_none()) {
            drop(replaced.take(cell, is_old));
        }
    }
}
