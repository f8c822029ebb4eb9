//! Estimates shares of a table's data from its index and from a sample of its blocks, without reading all of it.

use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::error::Error;
use crate::table::entries::BlockCursor;
use crate::table::format::BlockHandle;
use crate::table::info::Table;
use crate::table::reader::BlockIter;

/// Selects entries by key and value.
pub(crate) type SelectEntry<'a> = &'a mut dyn FnMut(&[u8], &[u8]) -> bool;

/// What a sample of blocks has shown.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Sample {
    /// The share of the data that was selected.
    pub(crate) share: f64,
    /// Bytes of the entries that were read.
    pub(crate) bytes: u64,
}

/// One position in each of `count` equal parts of the range from 0 to 1. Equal distances could coincide with the size
/// of a slot, and hit the same database every time.
pub(crate) fn sample_points(count: u64, seed: u64) -> Vec<f64> {
    let fraction = |part: u64| (xxh3_64_with_seed(&part.to_le_bytes(), seed) >> 32) as f64 / (1_u64 << 32) as f64;
    (0..count).map(|part| (part as f64 + fraction(part)) / count as f64).collect()
}

impl Table {
    /// The share of its data that lies in blocks which overlap `ranges`. These are ascending pairs of inclusive bounds.
    /// Reads only the index.
    pub(crate) fn share_of_blocks<'a>(&self, ranges: impl Iterator<Item = (&'a [u8], &'a [u8])>) -> Result<f64, Error> {
        let mut blocks = self.file.blocks();
        let (start, end) = offsets(&mut blocks, &self.info.first, &self.info.last)?;
        let (mut bytes, mut counted_to) = (0, start);
        for (first, last) in ranges {
            let (from, to) = offsets(&mut blocks, first, last)?;
            bytes += to.saturating_sub(from.max(counted_to));
            counted_to = counted_to.max(to);
        }
        Ok(bytes as f64 / end.saturating_sub(start).max(1) as f64)
    }

    /// Estimates the share of its data that `select` accepts, from the blocks at `points`. These are ascending
    /// fractions of its size.
    pub(crate) fn sample(&self, points: &[f64], select: SelectEntry<'_>) -> Result<Sample, Error> {
        let mut blocks = self.file.blocks();
        let (start, end) = offsets(&mut blocks, &self.info.first, &self.info.last)?;
        let len = end.saturating_sub(start) as f64;
        let mut positions = points.iter().map(|point| start + (point * len) as u64).peekable();
        let mut total = Sample::default();
        while let Some(position) = positions.next() {
            let Some(handle) = blocks.handle_at(position)? else { break };
            let hits = 1 + std::iter::from_fn(|| positions.next_if(|position| *position < end_of(handle))).count();
            let Sample { share, bytes } = sample_block(&blocks, handle, select)?;
            total.share += share * hits as f64 / points.len() as f64;
            total.bytes += bytes;
        }
        Ok(total)
    }
}

/// The start of the block that may contain `first`, and the end of the one that may contain `last`.
fn offsets(blocks: &mut BlockIter, first: &[u8], last: &[u8]) -> Result<(u64, u64), Error> {
    blocks.seek(first)?;
    let start = blocks.next_handle()?.map_or(0, |handle| handle.offset);
    blocks.seek(last)?;
    Ok((start, blocks.next_handle()?.map_or(0, end_of)))
}

fn end_of(handle: BlockHandle) -> u64 {
    handle.offset.saturating_add(u64::from(handle.bytes))
}

fn sample_block(blocks: &BlockIter, handle: BlockHandle, select: SelectEntry<'_>) -> Result<Sample, Error> {
    let mut stored = Vec::new();
    blocks.read_ahead(handle, 0, &mut stored)?;
    let mut entries = BlockCursor::default();
    entries.open(blocks.contents(handle, &stored)?).map_err(|_| blocks.malformed_error(handle))?;
    let (mut selected, mut total) = (0, 0);
    while entries.advance().map_err(|_| blocks.malformed_error(handle))? {
        let bytes = entries.key().len() + entries.value().len();
        total += bytes;
        if select(entries.key(), entries.value()) {
            selected += bytes;
        }
    }
    Ok(Sample { share: selected as f64 / total.max(1) as f64, bytes: total as u64 })
}
