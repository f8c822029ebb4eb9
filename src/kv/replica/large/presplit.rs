//! Splits a fetched collection into chunks before its key is locked.
//!
//! Splitting takes most of the time of storing it. *Breaks otherwise:* the leader answers no ping meanwhile, another node takes over and
//! changes the collection, and the leader has to fetch it again.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use annulus_base::types::Lsn;
use annulus_model::causality::{Dot, RecordView, Time};
use annulus_storage as storage;
use annulus_storage::{Fetched, Read, Update};
use parking_lot::Mutex;

use crate::replica::Replica;
use crate::replica::cells::{Cells, ReadFn, UpdateFn};
use crate::replica::large::CellAccess;
use crate::replica::large::chunk_store::ChunkStore;
use crate::replica::large::delta::{Delta, DeltaBase};
use crate::replica::large::write::{ChunkCell, chunk_cells, put_new_chunks};

/// The header and chunks of one version. They are used if that version is stored while this value is alive.
pub(crate) struct Presplit {
    header: Vec<u8>,
    chunk_set: u64,
    cells: Vec<ChunkCell>,
}

/// An engine key and the dot of one of its versions.
type VersionKey = (Vec<u8>, Dot);

/// Weak references to the collections that are split but not stored yet.
#[derive(Default)]
pub(in crate::replica) struct Presplits(Mutex<BTreeMap<VersionKey, Weak<Presplit>>>);

impl Presplits {
    /// Writes the chunks of the version `dot` and returns its header, if it was split after `newest`, the last write of
    /// `key`.
    pub(super) fn put(&self, access: &mut impl CellAccess, (key, dot): (&[u8], Dot), newest: Time) -> Option<Vec<u8>> {
        let split = self.0.lock().remove(&(key.to_vec(), dot))?.upgrade().filter(|split| split.chunk_set > newest.0)?;
        put_new_chunks(access, split.cells.clone());
        Some(split.header.clone())
    }
}

impl Replica {
    /// Splits the collections whose elements `record` carries for the engine key `key`. Errors are ignored, since they
    /// recur when the record is stored.
    #[must_use]
    pub(crate) fn presplit(&self, key: &[u8], record: &RecordView<'_>) -> Vec<Arc<Presplit>> {
        let mut all = Vec::new();
        for version in record.versions() {
            let (kind, mut access, mut missing) = (version.kind, NoStore, Vec::new());
            let Some(Ok(Delta { base: DeltaBase::Full(value), edits: [], .. })) = Delta::parse(kind, version.payload)
            else {
                continue;
            };
            let mut store = ChunkStore::new((&mut access, &[], &mut missing), (key, 0), 0);
            let split =
                self.large_store.split_unchecked(&mut store, (kind, value), (self.clock.now(), record.newest_time()));
            let Ok((header, written)) = split else { continue };
            let chunk_set = written.chunk_set;
            let cells = chunk_cells(key, written);
            let split = Arc::new(Presplit { header, chunk_set, cells });
            let mut alive = self.large_store.presplits.0.lock();
            alive.retain(|_, split| split.strong_count() > 0);
            alive.insert((key.to_vec(), version.dot), Arc::downgrade(&split));
            all.push(split);
        }
        all
    }
}

/// A stub without access to the store, which a new chunk set does not need.
struct NoStore;

impl Cells for NoStore {
    fn read(&mut self, _: &[u8], _: ReadFn<'_>) -> Result<Read, storage::Error> {
        Ok(Read::Cold)
    }

    fn update(&mut self, _: &[u8], _: UpdateFn<'_>) -> Result<Update, storage::Error> {
        Ok(Update::Cold)
    }
}

impl CellAccess for NoStore {
    fn read_chunk(&mut self, _: &[u8], _: &[Fetched], visit: ReadFn<'_>) -> Result<Read, storage::Error> {
        visit(None);
        Ok(Read::Done(Lsn(0)))
    }

    fn put_chunk(&mut self, _: Vec<u8>, _: &[u8], _: i8) {}
}
