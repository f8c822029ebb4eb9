//! The staged writes of a transaction's companion cells.
//!
//! An operation writes its cells in ascending order, and most transactions have one operation. Those cells are only
//! appended to a list; a tree takes the others.
//!
//! Invariant: no cell of the tree is greater than the last cell of the list.

use std::collections::BTreeMap;

use crate::staging::StagedEntry;

/// Staged entries by cell.
#[derive(Debug, Default)]
pub(crate) struct Companions {
    ascending: Vec<(Vec<u8>, StagedEntry)>,
    others: BTreeMap<Vec<u8>, StagedEntry>,
}

impl Companions {
    pub(crate) fn len(&self) -> usize {
        self.ascending.len() + self.others.len()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.ascending.is_empty()
    }

    pub(crate) fn get(&self, cell: &[u8]) -> Option<&StagedEntry> {
        self.position(cell).map(|index| &self.ascending[index].1).or_else(|| self.others.get(cell))
    }

    pub(crate) fn get_mut(&mut self, cell: &[u8]) -> Option<&mut StagedEntry> {
        match self.position(cell) {
            Some(index) => Some(&mut self.ascending[index].1),
            None => self.others.get_mut(cell),
        }
    }

    /// Adds a cell that is not staged yet.
    pub(crate) fn insert(&mut self, cell: Vec<u8>, staged: StagedEntry) {
        if self.is_after_all(&cell) {
            self.ascending.push((cell, staged));
        } else {
            self.others.insert(cell, staged);
        }
    }

    /// The cells and their entries.
    pub(crate) fn iter_mut(&mut self) -> impl Iterator<Item = (&Vec<u8>, &mut StagedEntry)> {
        self.ascending.iter_mut().map(|(cell, staged)| (&*cell, staged)).chain(&mut self.others)
    }

    fn is_after_all(&self, cell: &[u8]) -> bool {
        self.ascending.last().is_none_or(|(last, _)| last.as_slice() < cell)
    }

    fn position(&self, cell: &[u8]) -> Option<usize> {
        if self.is_after_all(cell) {
            return None;
        }
        self.ascending.binary_search_by(|(other, _)| other.as_slice().cmp(cell)).ok()
    }
}
