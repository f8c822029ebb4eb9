//! The cells of a key and of its elements, under a transaction's locks or while the whole store is held.

use crate::replica::cells::{Cells, OfHold, See};
use crate::storage::{self, Ahead, Fetched, Read, Transaction, Update, Verdict};

/// Cells with those of their elements.
pub(in crate::replica) trait Scene: Cells {
    /// As [`Transaction::approach`], where that is of use.
    fn approach(&self, _cell: &[u8]) -> Option<Ahead> {
        None
    }
    /// As [`Transaction::arrive`].
    fn arrive(&self, _ahead: Ahead) {}
    fn read_element(&mut self, cell: &[u8], fetched: &[Fetched], see: See<'_>) -> Result<Read, storage::Error>;
    /// Whether the cell can be written without anything being fetched.
    fn is_writable(&mut self, cell: &[u8]) -> Result<bool, storage::Error>;
    /// Writes a cell; `keys` is by how much the elements of its slot get more.
    fn put_element(&mut self, cell: Vec<u8>, record: &[u8], keys: i8) -> Result<(), storage::Error>;
}

impl Scene for Transaction<'_> {
    fn approach(&self, cell: &[u8]) -> Option<Ahead> {
        Some(Transaction::approach(self, cell))
    }

    fn arrive(&self, ahead: Ahead) {
        Transaction::arrive(self, ahead);
    }

    fn read_element(&mut self, cell: &[u8], fetched: &[Fetched], see: See<'_>) -> Result<Read, storage::Error> {
        self.read_beside(cell, fetched, see)
    }

    fn is_writable(&mut self, _: &[u8]) -> Result<bool, storage::Error> {
        Ok(true)
    }

    fn put_element(&mut self, cell: Vec<u8>, record: &[u8], keys: i8) -> Result<(), storage::Error> {
        self.put_beside(cell, record, keys);
        Ok(())
    }
}

impl Scene for OfHold<'_> {
    fn read_element(&mut self, cell: &[u8], fetched: &[Fetched], see: See<'_>) -> Result<Read, storage::Error> {
        self.hold.read(cell, Fetched::find(fetched, cell), see)
    }

    fn is_writable(&mut self, cell: &[u8]) -> Result<bool, storage::Error> {
        Ok(self.hold.read(cell, Fetched::find(self.fetched, cell), &mut |_| ())? != Read::Cold)
    }

    fn put_element(&mut self, cell: Vec<u8>, record: &[u8], keys: i8) -> Result<(), storage::Error> {
        let put = &mut |_: Option<&[u8]>, draft: &mut storage::Draft<'_>| {
            draft.value(record.len()).extend_from_slice(record);
            draft.note.keys = keys;
            Verdict::Relieve
        };
        match self.hold.update(&cell, Fetched::find(self.fetched, &cell), put)? {
            Update::Done(_) => Ok(()),
            Update::Cold | Update::Stalled => unreachable!("the cell was found to be writable"),
        }
    }
}
