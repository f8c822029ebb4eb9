//! Snapshots of single collections, from which long replies are streamed while writers go on.
//!
//! Invariant: the snapshots of a node keep at most [`MAX_RETAINED_BYTES`] of old memtable entries alive, or those of one
//! snapshot if that is more. The next check cancels the oldest beyond that. The memtables' current contents come on top.

use std::collections::BTreeSet;
use std::sync::{Arc, Weak};

use annulus_base::types::ValueKind;
use annulus_model::collection::Unreadable;
use annulus_model::collection::chunks::MissingChunk;
use annulus_storage::RangeView;
use parking_lot::Mutex;

use crate::replica::key::chunk_key;
use crate::replica::large::LargeOps;
use crate::replica::read::OwnedValue;
use crate::replica::{Failure, LargeStore, Moment, Replica, ViewChunks};

const MAX_RETAINED_BYTES: u64 = 128 << 20;
const CANCELLED: &str = "the reply was read too slowly, and its snapshot of the collection was released";

/// A view that another thread may cancel.
type SharedView = Mutex<Option<Arc<RangeView>>>;

/// One version of a large collection, with the read that found it too long.
pub struct CollectionSnapshot {
    /// The collection's type.
    pub kind: ValueKind,
    /// The value in the key's cell.
    pub header: Vec<u8>,
    /// The numeric parameters of the read.
    pub numbers: [i64; 3],
    /// The operand of the read.
    pub operand: Vec<u8>,
    /// The time at which expiry is evaluated.
    pub now: Moment,
    /// The engine key of one of its chunks.
    cell: Vec<u8>,
    view: Arc<SharedView>,
}

/// The snapshots that are being read.
#[derive(Default)]
pub(super) struct OpenSnapshots {
    /// Oldest first. Empty exactly while no task enforces the limit.
    views: Mutex<Vec<Weak<SharedView>>>,
}

impl CollectionSnapshot {
    pub(super) fn new(
        key: &[u8],
        chunk_set: u64,
        OwnedValue { kind, value: header, .. }: OwnedValue,
        view: RangeView,
        numbers: [i64; 3],
        operand: Vec<u8>,
        now: Moment,
    ) -> CollectionSnapshot {
        let cell = chunk_key(key, chunk_set, 0);
        let view = Arc::new(Mutex::new(Some(Arc::new(view))));
        CollectionSnapshot { kind, header, numbers, operand, now, cell, view }
    }

    /// Runs `read` on the chunks. Blocks, so call it only on the pool.
    ///
    /// # Errors
    /// [`Failure::ReadTooLarge`] if it needs more than `max_bytes`. Also fails if the snapshot was cancelled or a chunk
    /// cannot be read.
    pub fn read<T>(
        &self,
        replica: &Replica,
        max_bytes: usize,
        read: impl FnOnce(&mut ViewChunks<'_>) -> Result<T, MissingChunk>,
    ) -> Result<T, Failure> {
        let view = self.view.lock().clone().ok_or_else(|| Failure::Refused(CANCELLED.into()))?;
        let mut left = max_bytes;
        let get = move |cell: &[u8]| {
            let chunk = view.get(&replica.engine, cell)?;
            left = left.checked_sub(chunk.as_ref().map_or(0, Vec::len)).ok_or(Failure::ReadTooLarge)?;
            Ok(chunk)
        };
        let mut chunks = ViewChunks::new(self.cell.clone(), get);
        let result = read(&mut chunks);
        result.map_err(|_| chunks.failure.take().unwrap_or_else(|| Unreadable.into()))
    }
}

impl LargeStore {
    /// Counts `snapshot` against the node's limit until it is dropped. Returns whether the caller has to start the task
    /// that calls [`LargeOps::limit_snapshots`].
    pub(crate) fn register_snapshot(&self, snapshot: &CollectionSnapshot) -> bool {
        let mut views = self.snapshots.views.lock();
        views.push(Arc::downgrade(&snapshot.view));
        views.len() == 1
    }

    /// The number of snapshots from which replies are being streamed.
    #[must_use]
    pub fn open_snapshots(&self) -> usize {
        self.snapshots.views.lock().iter().filter(|view| view.strong_count() > 0).count()
    }
}

impl LargeOps<'_> {
    /// Cancels the oldest snapshots while all together retain too much memory. Returns `false` if none is open, which
    /// ends the task. Can be slow, so call it on the pool.
    pub(crate) fn limit_snapshots(&self) -> bool {
        let open = {
            let mut views = self.large_store.snapshots.views.lock();
            views.retain(|view| view.strong_count() > 0);
            views.clone()
        };
        let mut counted = BTreeSet::new();
        let mut total = 0;
        for shared in open.iter().rev().filter_map(Weak::upgrade) {
            let Some(view) = shared.lock().clone() else { continue };
            let (bytes, addresses) = view.retained_bytes(&self.replica.engine, &counted);
            if total > 0 && bytes > 0 && total + bytes > MAX_RETAINED_BYTES {
                *shared.lock() = None;
            } else {
                counted.extend(addresses);
                total += bytes;
            }
        }
        !open.is_empty()
    }
}
