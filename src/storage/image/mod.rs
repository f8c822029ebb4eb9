//! Images: copies of consecutive partitions that go from one store to another mostly as stored blocks.
//!
//! An image keeps the runs of its source apart, so nothing is merged or compressed again except the memtables and level 0.
//! `export` produces it in pieces, which `format` describes, and `import` verifies them and writes its tables.
//! [`Engine::install_images`](crate::Engine::install_images) makes those part of the store.

mod export;
mod format;
mod import;
mod memtables;
#[cfg(test)]
mod tests;

use std::ops::Range;
use std::sync::Arc;

use annulus_base::types::{PartitionId, PartitionLayout};

use crate::error::Error;
use crate::key_counts::KeyCounts;
use crate::range_hash::LeafHashes;
use crate::table::{TableContext, TableInfo, table_path};
use crate::types::ScanRange;

pub use export::ImageExport;
pub use import::ImageImport;
pub(crate) use memtables::ShardCopy;

/// Why an image could not be exported, received or installed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ImageError {
    /// The image is damaged, incomplete, or not the one that was expected.
    #[error("the image is not valid: {0}")]
    Invalid(&'static str),
    /// This store has failed.
    #[error(transparent)]
    Storage(#[from] Error),
}

/// A complete and verified image that is not part of the store yet. Dropping it removes its files, and so does the next start.
pub struct Image {
    pub(crate) context: Arc<TableContext>,
    pub(crate) scope: ImageScope,
    /// One for each partition.
    pub(crate) summaries: Vec<PartitionSummary>,
    /// Oldest first.
    pub(crate) runs: Vec<ImageRun>,
}

/// The partitions of an image.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ImageScope {
    pub(crate) layout: PartitionLayout,
    pub(crate) partitions: Range<u16>,
}

/// What the engine derives from the entries of a partition.
#[derive(Debug)]
pub(crate) struct PartitionSummary {
    pub(crate) counts: KeyCounts,
    /// `None` if the source has not computed them.
    pub(crate) hashes: Option<LeafHashes>,
}

pub(crate) struct ImageRun {
    /// Never 0.
    pub(crate) level: u8,
    pub(crate) tables: Vec<ImageTable>,
}

pub(crate) struct ImageTable {
    pub(crate) info: TableInfo,
    /// Whether a scan of the source's recent entries would have read it.
    pub(crate) is_recent: bool,
}

impl Image {
    /// The size of its files.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.runs.iter().flat_map(|run| &run.tables).map(|table| table.info.bytes).sum()
    }

    /// The number of its files. An install fsyncs each while writes stall.
    #[must_use]
    pub fn file_count(&self) -> usize {
        self.runs.iter().map(|run| run.tables.len()).sum()
    }
}

impl Drop for Image {
    fn drop(&mut self) {
        for table in self.runs.iter().flat_map(|run| &run.tables) {
            let _ = self.context.disk.remove(&table_path(&self.context.dir, table.info.number));
        }
    }
}

impl ImageScope {
    /// # Panics
    /// If `partitions` is empty, or the layout lacks one of them.
    pub(crate) fn new(layout: PartitionLayout, partitions: Range<PartitionId>) -> Self {
        let partitions = partitions.start.0..partitions.end.0;
        assert!(!partitions.is_empty() && partitions.end <= layout.partitions(), "an image has existing partitions");
        ImageScope { layout, partitions }
    }

    pub(crate) fn shards(&self) -> Range<usize> {
        self.partitions.start.into()..self.partitions.end.into()
    }

    pub(crate) fn keys(&self) -> ScanRange {
        let bound = |partition: u16| (partition * self.layout.slots_per_partition()).to_be_bytes().to_vec();
        ScanRange { from: bound(self.partitions.start), to: bound(self.partitions.end) }
    }
}
