//! The three ways to access cells in the engine: one key at a time, several keys locked together, or any key under the
//! exclusive lock.

use annulus_storage as storage;
use annulus_storage::{Draft, EditStaged, Engine, ExclusiveLock, Fetched, Read, Transaction, Update, Verdict};

use crate::thresholds::Threshold;

/// A callback that receives a record.
pub(super) type ReadFn<'a> = &'a mut dyn FnMut(Option<&[u8]>);
/// A callback that builds a new record from the old one.
pub(super) type UpdateFn<'a> = &'a mut dyn FnMut(Option<&[u8]>, &mut Draft<'_>) -> Verdict;

/// Reads and updates cells by engine key.
pub(super) trait Cells {
    /// Whether these are an executor's private copies of locked keys, on which it computes in their leaders' stead.
    const IS_OVERLAY: bool = false;
    /// Whether writes stay private until a commit.
    const IS_STAGED: bool = false;

    /// Calls `edit` if the transaction has staged at least [`Threshold::InPlaceBytes`] for `key`, and may change them.
    fn edit_staged(&mut self, _key: &[u8], _edit: EditStaged<'_>) {}
    fn read(&mut self, key: &[u8], see: ReadFn<'_>) -> Result<Read, storage::Error>;
    fn update(&mut self, key: &[u8], change: UpdateFn<'_>) -> Result<Update, storage::Error>;
}

/// Each call takes and releases the key's lock by itself.
pub(super) struct SingleKeyCells<'a> {
    pub(super) engine: &'a Engine,
    pub(super) fetched: &'a [Fetched],
}

impl Cells for SingleKeyCells<'_> {
    #[inline]
    fn read(&mut self, key: &[u8], visit: ReadFn<'_>) -> Result<Read, storage::Error> {
        self.engine.read(key, Fetched::find(self.fetched, key), visit)
    }

    #[inline]
    fn update(&mut self, key: &[u8], change: UpdateFn<'_>) -> Result<Update, storage::Error> {
        self.engine.update(key, Fetched::find(self.fetched, key), change)
    }
}

/// Access under the exclusive lock. No call keeps a key locked, and all other writers wait.
pub(super) struct ExclusiveCells<'a> {
    pub(super) lock: &'a ExclusiveLock,
    pub(super) fetched: &'a [Fetched],
}

impl Cells for ExclusiveCells<'_> {
    const IS_STAGED: bool = true;

    fn edit_staged(&mut self, key: &[u8], edit: EditStaged<'_>) {
        self.lock.edit_staged(key, Threshold::InPlaceBytes.get(), edit);
    }

    fn read(&mut self, key: &[u8], visit: ReadFn<'_>) -> Result<Read, storage::Error> {
        self.lock.read(key, Fetched::find(self.fetched, key), visit)
    }

    fn update(&mut self, key: &[u8], change: UpdateFn<'_>) -> Result<Update, storage::Error> {
        self.lock.update(key, Fetched::find(self.fetched, key), change)
    }
}

/// A key that is not locked is reported as cold, because a transaction must know its keys in advance.
impl Cells for Transaction<'_> {
    const IS_STAGED: bool = true;

    fn edit_staged(&mut self, key: &[u8], edit: EditStaged<'_>) {
        Transaction::edit_staged(self, key, Threshold::InPlaceBytes.get(), edit);
    }

    fn read(&mut self, key: &[u8], visit: ReadFn<'_>) -> Result<Read, storage::Error> {
        Ok(Transaction::read(self, key, visit).map_or(Read::Cold, Read::Done))
    }

    fn update(&mut self, key: &[u8], change: UpdateFn<'_>) -> Result<Update, storage::Error> {
        Ok(Transaction::update(self, key, change).map_or(Update::Cold, Update::Done))
    }
}
