//! Verifies the pieces of an image, and writes its tables to files that the manifest does not name yet.
//!
//! Invariant: the tables of each run ascend and lie within the image's partitions. Older runs get lower file numbers, by which
//! a salvage orders them if the manifest is lost.

use std::sync::Arc;

use annulus_base::codec::Reader;

use crate::filter::Filter;
use crate::image::format::{Chain, Item, TableKeys};
use crate::image::{Image, ImageError, ImageRun, ImageScope, ImageTable, PartitionSummary};
use crate::range_hash::LEAVES;
use crate::table::{BlockKind, DecodedBlock, RunWriter, check_stored};
use crate::table_set::TableSet;
use crate::types::ScanRange;
use crate::view::LEVELS;

const OUT_OF_ORDER: ImageError = ImageError::Invalid("its items are out of order");

/// An image that is being received. Dropping it removes its files.
pub struct ImageImport {
    image: Image,
    range: ScanRange,
    chain: Chain,
    stage: Stage,
    /// The greatest key of the current run.
    last_key: Vec<u8>,
}

enum Stage {
    Header,
    Summaries,
    /// Between the tables of a run.
    Run,
    Part(Box<RunWriter>),
    Table(Box<TableCopy>),
    Ended,
}

struct TableCopy {
    writer: RunWriter,
    /// The last separators of its data blocks and of its filter blocks.
    separators: [Vec<u8>; 2],
}

impl ImageImport {
    pub(crate) fn new(tables: &TableSet, scope: ImageScope) -> Self {
        let range = scope.keys();
        let image = Image { context: Arc::clone(tables.context()), scope, summaries: Vec::new(), runs: Vec::new() };
        ImageImport { image, range, chain: Chain::default(), stage: Stage::Header, last_key: Vec::new() }
    }

    /// Whether the last piece has arrived.
    #[must_use]
    pub fn is_complete(&self) -> bool {
        matches!(self.stage, Stage::Ended)
    }

    /// Returns the image.
    ///
    /// # Errors
    /// Its last piece has not arrived.
    pub fn finish(mut self) -> Result<Image, ImageError> {
        if !self.is_complete() {
            return Err(ImageError::Invalid("it is incomplete"));
        }
        self.image.runs.retain(|run| !run.tables.is_empty());
        Ok(self.image)
    }

    pub(crate) fn add(mut self, tables: &TableSet, filter: &dyn Filter, piece: &[u8]) -> Result<Self, ImageError> {
        assert!(Arc::ptr_eq(&self.image.context, tables.context()), "an import stays with its engine");
        let mut reader = Reader::new(self.chain.open(piece)?);
        while !reader.is_empty() {
            let stage = std::mem::replace(&mut self.stage, Stage::Ended);
            self.stage = self.add_item(tables, filter, stage, Item::decode(&mut reader)?)?;
        }
        Ok(self)
    }

    fn add_item(
        &mut self,
        tables: &TableSet,
        filter: &dyn Filter,
        stage: Stage,
        item: Item<'_>,
    ) -> Result<Stage, ImageError> {
        let has_summaries = self.image.summaries.len() == self.image.scope.partitions.len();
        let level = self.image.runs.last().map_or(LEVELS as u8, |run| run.level);
        match (stage, item) {
            (Stage::Header, Item::Header { layout, first, end }) => self.check_scope(layout, first, end),
            (Stage::Summaries, Item::Summary { counts, hashes }) if !has_summaries => self.add_summary(counts, hashes),
            (Stage::Summaries | Stage::Run, Item::Run { level: next })
                if has_summaries && (next == 1 || (2..level).contains(&next)) =>
            {
                self.image.runs.push(ImageRun { level: next, tables: Vec::new() });
                self.last_key.clear();
                Ok(Stage::Run)
            }
            (Stage::Run, Item::Entry { .. } | Item::PartData { .. } | Item::PartEnd { .. }) => {
                self.add_to_part(Box::new(tables.image_writer(level)), filter, item)
            }
            (Stage::Part(writer), item) => self.add_to_part(writer, filter, item),
            (Stage::Run, Item::TableData { .. }) => {
                let copy = TableCopy { writer: tables.image_writer(level), separators: Default::default() };
                self.add_to_table(Box::new(copy), item)
            }
            (Stage::Table(copy), item) => self.add_to_table(copy, item),
            (Stage::Run, Item::End) => Ok(Stage::Ended),
            _ => Err(OUT_OF_ORDER),
        }
    }

    fn check_scope(&self, layout: u16, first: u16, end: u16) -> Result<Stage, ImageError> {
        if layout != self.image.scope.layout.partitions() {
            return Err(ImageError::Invalid("its source has another number of partitions"));
        }
        if (first..end) != self.image.scope.partitions {
            return Err(ImageError::Invalid("it has other partitions than were asked for"));
        }
        Ok(Stage::Summaries)
    }

    fn add_summary(&mut self, counts: &[u8], hashes: Option<&[u8]>) -> Result<Stage, ImageError> {
        let Image { scope, summaries, .. } = &mut self.image;
        let slots = scope.layout.slots_per_partition();
        let first = (scope.partitions.start + summaries.len() as u16) * slots;
        let summary = PartitionSummary::decode(counts, hashes, usize::from(slots) * LEAVES);
        let summary = summary.filter(|summary| summary.counts.is_plausible_for(&(first..first + slots)));
        summaries.push(summary.ok_or(ImageError::Invalid("its counts or hashes are malformed"))?);
        Ok(Stage::Summaries)
    }

    fn add_to_part(
        &mut self,
        mut writer: Box<RunWriter>,
        filter: &dyn Filter,
        item: Item<'_>,
    ) -> Result<Stage, ImageError> {
        match item {
            Item::Entry { key, value } => {
                self.add_keys(key, key)?;
                writer.add_counting_expiring(key, value, filter)?;
            }
            Item::PartData { stored } => {
                let block = DecodedBlock::new(stored, filter).map_err(ImageError::Invalid)?;
                self.add_keys(&block.first, &block.last)?;
                writer.add_block(&block)?;
            }
            Item::PartEnd { is_recent } => {
                self.add_tables(writer.finish()?.into_iter().map(|info| ImageTable { info, is_recent }));
                return Ok(Stage::Run);
            }
            _ => return Err(OUT_OF_ORDER),
        }
        Ok(Stage::Part(writer))
    }

    fn add_to_table(&mut self, mut copy: Box<TableCopy>, item: Item<'_>) -> Result<Stage, ImageError> {
        let check = |last: &mut Vec<u8>, separator: &[u8], stored, kind| {
            check_stored(stored, kind).map_err(ImageError::Invalid)?;
            if *separator <= **last {
                return Err(OUT_OF_ORDER);
            }
            separator.clone_into(last);
            Ok(())
        };
        match item {
            Item::TableData { separator, stored } => {
                check(&mut copy.separators[0], separator, stored, BlockKind::Data)?;
                copy.writer.table()?.copy_data(separator, stored)?;
            }
            Item::TableFilter { separator, stored } => {
                check(&mut copy.separators[1], separator, stored, BlockKind::Filter)?;
                copy.writer.table()?.copy_filter(separator, stored);
            }
            Item::TableEnd {
                is_recent,
                keys: TableKeys { count: count @ 1..=0xffff_ffff, expiring_bytes, first, last },
            } => {
                self.add_keys(first, last)?;
                copy.writer.table()?.copy_keys(count, first, last);
                self.add_tables(copy.writer.finish()?.into_iter().map(|mut info| {
                    info.expiring_bytes = expiring_bytes.min(info.bytes);
                    ImageTable { info, is_recent }
                }));
                return Ok(Stage::Run);
            }
            _ => return Err(OUT_OF_ORDER),
        }
        Ok(Stage::Table(copy))
    }

    fn add_keys(&mut self, first: &[u8], last: &[u8]) -> Result<(), ImageError> {
        if *first < *self.range.from || *last >= *self.range.to {
            return Err(ImageError::Invalid("it has keys of other partitions"));
        }
        if *first <= *self.last_key || last < first {
            return Err(OUT_OF_ORDER);
        }
        last.clone_into(&mut self.last_key);
        Ok(())
    }

    fn add_tables(&mut self, tables: impl Iterator<Item = ImageTable>) {
        self.image.runs.last_mut().expect("tables follow the start of a run").tables.extend(tables);
    }
}
