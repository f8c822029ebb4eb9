//! The large collections whose chunks the scrub has found to be wrong on this replica.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};

use annulus_model::collection::chunk_set_id;
use parking_lot::Mutex;

use crate::replica::large::blocking::BlockingCells;
use crate::replica::large::delta::is_large;
use crate::replica::large::{LargeOps, LargeStore};
use crate::replica::{Failure, decode_key};

/// Further collections are found again by a later scrub.
const MAX_COLLECTIONS: usize = 1 << 16;
/// The entries that one call of [`LargeOps::prune_damaged_collections`] examines.
const PRUNED_AT_ONCE: usize = 256;

/// The damaged copy of a collection.
#[derive(Clone, Copy)]
pub(crate) struct DamagedCopy {
    pub(crate) chunk_set: u64,
    /// Whether this node can forget it and copy it from the other replicas. Commands on it fail until then.
    pub(crate) is_repairable: bool,
}

/// The damaged copies by engine key.
#[derive(Default)]
pub struct DamagedCollections {
    all: Mutex<BTreeMap<Vec<u8>, DamagedCopy>>,
    /// Lets commands skip the lock.
    has_repairable: AtomicBool,
}

/// Names the key and the database of the engine key `cell`.
pub(crate) fn display_key(cell: &[u8]) -> String {
    decode_key(cell)
        .map_or_else(String::new, |it| format!("\"{}\" (database {})", it.key.escape_ascii(), it.database.0))
}

impl DamagedCollections {
    /// The number of damaged collections.
    #[must_use]
    pub fn count(&self) -> usize {
        self.all.lock().len()
    }

    /// A sentence that names one of them, if there are any.
    #[must_use]
    pub fn describe(&self) -> Option<String> {
        let all = self.all.lock();
        let first = display_key(all.keys().next()?);
        Some(format!("{} large collections have lost or outdated elements on this node, such as {first}", all.len()))
    }

    /// Whether a salvage would repair any of them.
    #[inline]
    #[must_use]
    pub fn has_repairable(&self) -> bool {
        self.has_repairable.load(Ordering::Acquire)
    }

    /// Records and logs a damaged copy. Returns `false` if there are too many.
    pub(crate) fn insert(&self, cell: &[u8], copy: DamagedCopy) -> bool {
        let mut all = self.all.lock();
        if all.len() >= MAX_COLLECTIONS {
            return false;
        }
        all.insert(cell.to_vec(), copy);
        self.has_repairable.fetch_or(copy.is_repairable, Ordering::AcqRel);
        drop(all);
        let remedy = match copy.is_repairable {
            true => "it will be copied from the other replicas",
            false => "no other replica is known to be right, so restore or delete the key",
        };
        tracing::error!("the collection {} has lost or outdated elements on this node; {remedy}", display_key(cell));
        true
    }

    pub(crate) fn remove(&self, cells: &[Vec<u8>]) {
        let mut all = self.all.lock();
        if cells.iter().filter_map(|cell| all.remove(cell)).count() > 0 {
            self.has_repairable.store(all.values().any(|copy| copy.is_repairable), Ordering::Release);
        }
    }

    /// The engine keys of the collections that a salvage would repair.
    pub(in crate::replica) fn repairable(&self) -> Vec<Vec<u8>> {
        self.all.lock().iter().filter(|(_, copy)| copy.is_repairable).map(|(cell, _)| cell.clone()).collect()
    }

    /// Fails if the chunk set of the key `cell` waits for its repair.
    #[inline]
    pub(in crate::replica) fn check(&self, cell: &[u8], chunk_set: u64) -> Result<(), Failure> {
        let is_refused = |copy: &DamagedCopy| copy.is_repairable && copy.chunk_set == chunk_set;
        if self.has_repairable() && self.all.lock().get(cell).is_some_and(is_refused) {
            return Err(Failure::Storage("this replica's copy of the collection is damaged and awaits repair".into()));
        }
        Ok(())
    }
}

impl LargeStore {
    /// The collections that the scrub has found to be damaged.
    #[must_use]
    pub fn damaged_collections(&self) -> &DamagedCollections {
        &self.damaged
    }
}

impl LargeOps<'_> {
    /// Stops reporting damaged collections that have been deleted or replaced. Blocks on disk.
    pub(crate) fn prune_damaged_collections(&self) {
        let damaged = self.large_store.damaged_collections();
        let some = Vec::from_iter(damaged.all.lock().iter().take(PRUNED_AT_ONCE).map(|(cell, it)| (cell.clone(), *it)));
        let is_gone = |cell: &[u8], chunk_set: u64| -> Result<bool, Failure> {
            let (stored, _) = BlockingCells(&self.replica.engine).get(cell)?;
            let mut large = self.visible_record(cell, stored.as_deref())?.versions().filter(is_large);
            Ok(large.all(|version| chunk_set_id(version.kind, version.payload) != Ok(chunk_set)))
        };
        let gone = some.into_iter().filter(|(cell, copy)| is_gone(cell, copy.chunk_set).unwrap_or(false));
        damaged.remove(&gone.map(|(cell, _)| cell).collect::<Vec<_>>());
    }
}
