//! Writes a sorted run: splits entries in ascending key order into as many tables as needed.
//!
//! Invariant: a table ends at the first partition boundary after half its target size, and at its target size at the
//! latest, so a range of partitions consists mostly of whole tables. The files of an unfinished run are removed.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use annulus_base::types::{PartitionId, PartitionLayout, Slot};

use crate::error::Error;
use crate::filter::Filter;
use crate::range_drop::TableAge;
use crate::table::bounds::shorten_between;
use crate::table::decoded_block::DecodedBlock;
use crate::table::info::TableInfo;
use crate::table::reader::{TableContext, table_path};
use crate::table::writer::{TableOptions, TableWriter};

/// Options for writing a run.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RunOptions {
    /// Options for each table.
    pub(crate) table: TableOptions,
    /// Target size of a table.
    pub(crate) table_bytes: u64,
    /// How slots map to partitions.
    pub(crate) layout: PartitionLayout,
    /// The age of its tables relative to range drops.
    pub(crate) age: TableAge,
}

/// Writes the tables of one run.
pub(crate) struct RunWriter {
    context: Arc<TableContext>,
    numbers: Arc<AtomicU64>,
    options: RunOptions,
    current: Option<(u64, TableWriter)>,
    entry_bytes: EntryBytes,
    finished: Vec<TableInfo>,
}

/// Uncompressed entry bytes of the current table.
#[derive(Clone, Copy, Debug, Default)]
struct EntryBytes {
    total: u64,
    expiring: u64,
}

impl RunWriter {
    /// Creates an empty run that takes its table numbers from `numbers`.
    pub(crate) fn new(context: Arc<TableContext>, numbers: Arc<AtomicU64>, options: RunOptions) -> Self {
        RunWriter { context, numbers, options, current: None, entry_bytes: EntryBytes::default(), finished: Vec::new() }
    }

    /// Adds an entry, and counts it as expiring if `filter` says so. `key` must be greater than all earlier keys.
    #[inline]
    pub(crate) fn add_counting_expiring(&mut self, key: &[u8], value: &[u8], filter: &dyn Filter) -> Result<(), Error> {
        self.add(key, value)?;
        if filter.is_spent(value) {
            self.entry_bytes.expiring += (key.len() + value.len()) as u64;
        }
        Ok(())
    }

    /// Adds an entry. `key` must be greater than all earlier keys.
    pub(crate) fn add(&mut self, key: &[u8], value: &[u8]) -> Result<(), Error> {
        if self.should_split_before(key) {
            self.end_table()?;
        }
        self.entry_bytes.total += (key.len() + value.len()) as u64;
        self.table()?.add(key, value)
    }

    /// Adds the entries of a data block, whose keys must be greater than all earlier ones.
    pub(crate) fn add_block(&mut self, block: &DecodedBlock<'_>) -> Result<(), Error> {
        if self.should_split_before(&block.first) {
            self.end_table()?;
        }
        self.entry_bytes.total += block.entry_bytes;
        self.entry_bytes.expiring += block.expiring_bytes;
        self.table()?.add_block(block)
    }

    /// The current table, which it creates if there is none.
    #[inline]
    pub(crate) fn table(&mut self) -> Result<&mut TableWriter, Error> {
        if self.current.is_none() {
            let number = self.numbers.fetch_add(1, Ordering::Relaxed);
            let path = table_path(&self.context.dir, number);
            let writer = TableWriter::create(&self.context, &path, self.options.table)?;
            self.current = Some((number, writer));
        }
        Ok(self.current.as_mut().map(|(_, writer)| writer).expect("a table was just created"))
    }

    /// Finishes and syncs all tables. The caller must sync the directory.
    pub(crate) fn finish(mut self) -> Result<Vec<TableInfo>, Error> {
        self.end_table()?;
        Ok(std::mem::take(&mut self.finished))
    }

    fn should_split_before(&self, key: &[u8]) -> bool {
        let Some((_, writer)) = &self.current else { return false };
        let (bytes, limit) = (writer.len(), self.options.table_bytes);
        bytes >= limit
            || (bytes >= limit / 2
                && partition_of(self.options.layout, key) != partition_of(self.options.layout, writer.last_key()))
    }

    /// Finishes and syncs the current table.
    pub(crate) fn end_table(&mut self) -> Result<(), Error> {
        let Some((number, writer)) = self.current.take() else { return Ok(()) };
        let written = writer.finish(self.options.age.max_lsn).inspect_err(|_| self.remove(number))?;
        let entry_bytes = std::mem::take(&mut self.entry_bytes);
        let mut info = TableInfo {
            number,
            bytes: written.bytes,
            keys: written.properties.keys,
            expiring_bytes: entry_bytes.expiring_share(written.bytes),
            max_lsn: written.properties.max_lsn,
            cleaned: self.options.age.cleaned,
            first: written.properties.first,
            last: written.properties.last,
        };
        if let Some(before) = self.finished.last_mut() {
            shorten_between(&mut before.last, &mut info.first);
        }
        self.finished.push(info);
        Ok(())
    }

    /// Removes an abandoned table. A failure leaves an orphan, which the next open removes.
    fn remove(&self, number: u64) {
        let path: PathBuf = table_path(&self.context.dir, number);
        let _ = self.context.disk.remove(&path);
    }
}

impl EntryBytes {
    /// The expiring share of a table of `bytes`.
    fn expiring_share(self, bytes: u64) -> u64 {
        (u128::from(bytes) * u128::from(self.expiring) / u128::from(self.total.max(1))) as u64
    }
}

impl Drop for RunWriter {
    fn drop(&mut self) {
        let current = self.current.take().map(|(number, _)| number);
        for number in self.finished.iter().map(|info| info.number).chain(current) {
            self.remove(number);
        }
    }
}

/// The partition of an engine key, whose first two bytes are the slot.
fn partition_of(layout: PartitionLayout, key: &[u8]) -> PartitionId {
    layout.partition_of(Slot(key.first_chunk::<2>().map_or(0, |slot| u16::from_be_bytes(*slot))))
}
