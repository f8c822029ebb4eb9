//! SSTables: immutable, sorted, compressed and checksummed table files. `format.rs` describes the layout.
//!
//! Reading order: `format.rs`, `block.rs`, `entries.rs`, `bloom.rs`, `writer.rs`, `bounds.rs`, `run_writer.rs`,
//! `meta_block.rs`, `block_list.rs`, `reader.rs`, `read_ahead.rs`, `obsolete.rs`, `cursor.rs`, `estimate.rs`,
//! `verify.rs`, `checksums.rs`, `stored.rs`, `decoded_block.rs`.
//!
//! The manifest records which tables exist, and the view determines the order in which they are searched.

mod block;
mod block_list;
mod bloom;
mod bounds;
mod checksums;
mod compression_choice;
mod cursor;
mod decoded_block;
mod entries;
mod estimate;
mod fence;
mod format;
mod info;
mod meta_block;
mod obsolete;
mod open_tables;
mod read_ahead;
mod reader;
mod run_writer;
mod stored;
mod verify;
mod writer;

#[cfg(test)]
mod tests;

pub(crate) use block::Compression;
pub(crate) use bloom::{Bloom, KeyHash};
pub(crate) use bounds::{BOUND_BYTES, shorten_first, shorten_last};
pub(crate) use checksums::ChecksumScan;
pub(crate) use cursor::{KeyBounds, ReadPattern, TableCursor};
pub(crate) use decoded_block::DecodedBlock;
pub(crate) use entries::common_len;
pub(crate) use estimate::{Sample, sample_points};
pub(crate) use fence::{Fence, prefix};
pub(crate) use format::{BlockKind, TableProperties};
pub(crate) use info::{Table, TableInfo};
pub(crate) use meta_block::IndexBlock;
pub(crate) use open_tables::OpenTables;
pub(crate) use reader::{
    BlockValue, FilterSlot, LastBlock, ReadMode, TableContext, TableFile, TableLookup, table_path,
};
pub(crate) use run_writer::{RunOptions, RunWriter};
pub(crate) use stored::{StoredBlocks, check_stored, set_lsn};
pub use verify::LostKeys;
pub(crate) use verify::{TableReport, verify};
pub(crate) use writer::{TableOptions, write_file};
