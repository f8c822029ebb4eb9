//! The keys of a batch. Each has one row, from its lock or its first use until the commit.
//!
//! An attempt lists the rows that it uses, with its own changes. It leaves no other trace in them, so dropping it undoes it.

use std::collections::HashMap;
use std::sync::Arc;

use annulus_base::types::NodeNumber;
use annulus_model::causality::{RecordView, Time};
use foldhash::fast::RandomState;
use smallvec::SmallVec;

use crate::replica::key::is_chunk_key;
use crate::replica::large::delta::DeltaChain;
use crate::replica::overlay::{Attempt, LockedKey, Overlay};
use crate::replica::txn_log::KeyRecords;

/// What a batch knows of one key.
pub(super) struct Row {
    pub(super) cell: Arc<[u8]>,
    /// `None` while attempts only guess its record.
    pub(super) key: Option<LockedKey>,
    /// The records to commit, in the replication encoding.
    pub(super) records: KeyRecords,
    /// The record that the finished transactions have left, unless that is the last of `records`.
    pub(super) changed: Option<Vec<u8>>,
    /// Whether a finished transaction has only read it.
    pub(super) was_read: bool,
    /// Its position in [`Attempt::keys`], if the entry there names this row.
    position: usize,
}

impl Row {
    /// The record that the finished transactions have left, if it is not the locked one.
    pub(super) fn written(&self) -> Option<&[u8]> {
        self.changed.as_ref().or(self.records.last()).map(Vec::as_slice)
    }
}

/// What an attempt has done with one key.
pub(super) struct KeyUse {
    pub(super) row: usize,
    pub(super) cell: Arc<[u8]>,
    /// The number of the last execution unit that has used it.
    pub(super) unit: Option<u32>,
    /// Its new record, or a guess. An empty one stands for none.
    pub(super) staged: Option<Vec<u8>>,
    /// Its changes, if it is written.
    pub(super) chain: Option<DeltaChain>,
}

#[derive(Default)]
pub(super) struct KeyTable {
    pub(super) rows: Vec<Row>,
    indexes: HashMap<Arc<[u8]>, usize, RandomState>,
    /// The row of the running operation, which looks it up many times.
    recent: usize,
    /// The number of rows that are locked.
    pub(super) locked: usize,
}

impl KeyTable {
    pub(super) fn reserve(&mut self, count: usize) {
        self.rows.reserve(count);
        self.indexes.reserve(count);
    }

    #[inline]
    fn find(&self, cell: &[u8]) -> Option<usize> {
        let is_recent = self.rows.get(self.recent).is_some_and(|row| *row.cell == *cell);
        if is_recent { Some(self.recent) } else { self.indexes.get(cell).copied() }
    }

    fn find_or_add(&mut self, cell: Arc<[u8]>) -> usize {
        *self.indexes.entry(cell).or_insert_with_key(|cell| {
            let cell = Arc::clone(cell);
            let records = KeyRecords::new();
            self.rows.push(Row { cell, key: None, records, changed: None, was_read: false, position: 0 });
            self.rows.len() - 1
        })
    }

    pub(super) fn add_locked(&mut self, cell: Arc<[u8]>, key: LockedKey) {
        let row = self.find_or_add(cell);
        self.locked += usize::from(self.rows[row].key.replace(key).is_none());
    }

    pub(super) fn row(&self, cell: &[u8]) -> Option<&Row> {
        Some(&self.rows[self.find(cell)?])
    }

    pub(super) fn row_mut(&mut self, cell: &[u8]) -> Option<&mut Row> {
        self.find(cell).map(|row| &mut self.rows[row])
    }

    /// The key at `cell`, if it is locked.
    pub(super) fn get(&self, cell: &[u8]) -> Option<&LockedKey> {
        self.row(cell)?.key.as_ref()
    }

    pub(super) fn is_locked(&self, cell: &[u8]) -> bool {
        self.get(cell).is_some()
    }
}

impl Attempt {
    fn entry_of(&self, table: &KeyTable, row: usize) -> Option<&KeyUse> {
        self.keys.get(table.rows[row].position).filter(|entry| entry.row == row)
    }

    /// Its entry for the key at `cell`, which is added if necessary.
    pub(super) fn entry(&mut self, table: &mut KeyTable, cell: &[u8]) -> &mut KeyUse {
        let row = table.find(cell).unwrap_or_else(|| table.find_or_add(cell.into()));
        table.recent = row;
        if self.entry_of(table, row).is_none() {
            table.rows[row].position = self.keys.len();
            self.keys.push(KeyUse {
                row,
                cell: Arc::clone(&table.rows[row].cell),
                unit: None,
                staged: None,
                chain: None,
            });
        }
        &mut self.keys[table.rows[row].position]
    }

    /// Records that it uses `cell`, and returns the number of the last execution unit that has.
    pub(super) fn use_cell(&mut self, table: &mut KeyTable, cell: &[u8]) -> Option<u32> {
        let unit = self.unit.number;
        self.entry(table, cell).unit.replace(unit)
    }

    /// The engine keys of all keys that it has used.
    pub(crate) fn cells(&self) -> impl Iterator<Item = &[u8]> {
        self.keys.iter().filter(|entry| entry.unit.is_some()).map(|entry| &*entry.cell)
    }

    /// The engine keys of the keys that it has written.
    pub(crate) fn written(&self) -> impl Iterator<Item = &[u8]> {
        self.keys.iter().filter(|entry| entry.chain.is_some()).map(|entry| &*entry.cell)
    }
}

impl Overlay {
    fn key_use(&self, cell: &[u8]) -> Option<&KeyUse> {
        self.attempt.entry_of(&self.keys, self.keys.find(cell)?)
    }

    /// Whether the attempt has written the key at `cell`.
    pub(super) fn is_written(&self, cell: &[u8]) -> bool {
        self.key_use(cell).is_some_and(|entry| entry.chain.is_some())
    }

    /// The attempt's own record or chunk at `cell`.
    pub(super) fn staged(&self, cell: &[u8]) -> Option<&[u8]> {
        if is_chunk_key(cell) {
            return self.attempt.layer.cells.get(cell).map(Vec::as_slice);
        }
        self.key_use(cell)?.staged.as_deref()
    }

    /// Replaces the attempt's record or chunk at `cell`.
    pub(super) fn stage(&mut self, cell: impl AsRef<[u8]> + Into<Vec<u8>>, value: Vec<u8>) {
        if is_chunk_key(cell.as_ref()) {
            return self.attempt.layer.put(cell.into(), value);
        }
        self.attempt.layer.bytes += value.len();
        let old = self.attempt.entry(&mut self.keys, cell.as_ref()).staged.replace(value);
        self.attempt.layer.bytes -= old.map_or(0, |old| old.len());
    }

    /// The records to commit, each with its engine key and lock holders. They are in the order of the keys or of their writes, and
    /// those of one key stay together and in order.
    pub(crate) fn records(&self, by_time: bool) -> impl Iterator<Item = (&[u8], &[u8], SmallVec<NodeNumber, 4>)> {
        // The head of an engine key nearly always decides, and is compared without following a pointer.
        let head = |row: &Row| row.cell.first_chunk().map_or(0, |head| u64::from_be_bytes(*head));
        let written = self.keys.rows.iter().filter(|row| !row.records.is_empty());
        let mut rows = Vec::from_iter(written.map(|row| (head(row), row)));
        rows.sort_unstable_by(|one, other| one.0.cmp(&other.0).then_with(|| one.1.cell.cmp(&other.1.cell)));
        if by_time {
            rows.sort_by_cached_key(|(_, row)| {
                RecordView::decode(&row.records[0]).map_or(Time::ZERO, |it| it.newest_time())
            });
        }
        rows.into_iter().flat_map(|(_, row)| {
            let holders = move || row.key.as_ref().map(|key| key.holders.clone()).unwrap_or_default();
            row.records.iter().map(move |record| (&*row.cell, &record[..], holders()))
        })
    }
}
