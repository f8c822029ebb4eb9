//! The buffered changes to the chunks of one chunk set.
//!
//! Most operations change a few dozen chunks at most, in any order. A sorted list serves those several times faster than a
//! tree. A tree takes the others, because each insertion moves half of the list.
//!
//! Invariant: no chunk is in both.

use std::collections::BTreeMap;

/// Maximum length of the list.
const LISTED_CHUNKS: usize = 128;

/// Whether a chunk existed, and its new contents.
pub(super) type ChunkChange = (bool, Option<Vec<u8>>);

/// Changes by chunk number.
#[derive(Default)]
pub(super) struct ChunkChanges {
    listed: Vec<(i64, ChunkChange)>,
    others: BTreeMap<i64, ChunkChange>,
}

impl ChunkChanges {
    #[inline]
    pub(super) fn len(&self) -> usize {
        self.listed.len() + self.others.len()
    }

    /// The new contents of a chunk, if it has changed.
    #[inline]
    pub(super) fn get(&self, number: i64) -> Option<Option<&[u8]>> {
        let (_, cell) = match self.position(number) {
            Ok(index) => &self.listed[index].1,
            Err(_) => self.others.get(&number)?,
        };
        Some(cell.as_deref())
    }

    /// Sets the new contents of a chunk. Only its first change says whether it existed.
    pub(super) fn set(&mut self, number: i64, was_there: bool, cell: Option<Vec<u8>>) {
        match self.position(number) {
            Ok(index) => self.listed[index].1.1 = cell,
            Err(index) if self.listed.len() < LISTED_CHUNKS && self.others.is_empty() => {
                self.listed.insert(index, (number, (was_there, cell)));
            }
            Err(_) => self.others.entry(number).or_insert((was_there, None)).1 = cell,
        }
    }

    /// Forgets the change of a chunk.
    pub(super) fn discard(&mut self, number: i64) {
        match self.position(number) {
            Ok(index) => drop(self.listed.remove(index)),
            Err(_) => drop(self.others.remove(&number)),
        }
    }

    /// All changes, in ascending order of their numbers.
    pub(super) fn into_sorted(self) -> Vec<(i64, ChunkChange)> {
        let ChunkChanges { mut listed, others } = self;
        if !others.is_empty() {
            listed.extend(others);
            listed.sort_by_key(|(number, _)| *number);
        }
        listed
    }

    #[inline]
    fn position(&self, number: i64) -> Result<usize, usize> {
        self.listed.binary_search_by_key(&number, |(listed, _)| *listed)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::{ChunkChange, ChunkChanges, LISTED_CHUNKS};

    #[test]
    fn chunk_changes_agree_with_a_map() {
        for chunks in [11, 3 * LISTED_CHUNKS as i64 + 1] {
            let mut changes = ChunkChanges::default();
            let mut model = BTreeMap::<i64, ChunkChange>::new();
            for step in 0..5 * chunks {
                let number = step * 97 % chunks - 5;
                assert_eq!(changes.get(number), model.get(&number).map(|(_, cell)| cell.as_deref()));
                if step % 13 == 0 {
                    changes.discard(number);
                    model.remove(&number);
                } else {
                    let was_there = step % 2 == 0;
                    let cell = (step % 3 != 0).then(|| step.to_le_bytes().to_vec());
                    changes.set(number, was_there, cell.clone());
                    model.entry(number).or_insert((was_there, None)).1 = cell;
                }
            }
            assert_eq!(changes.others.is_empty(), chunks == 11);
            assert_eq!(changes.into_sorted(), model.into_iter().collect::<Vec<_>>());
        }
    }
}
