//! Estimates shares of a table's data from its index and from a sample of its blocks, without reading all of it.

use xxhash_rust::xxh3::xxh3_64;

use crate::error::Error;
use crate::table::entries::BlockCursor;
use crate::table::format::BlockHandle;
use crate::table::info::Table;
use crate::table::reader::BlockIter;

/// Number of positions at which a table is sampled.
const SAMPLE_POINTS: u64 = 64;

/// Selects entries by key and value.
pub(crate) type SelectEntry<'a> = &'a dyn Fn(&[u8], &[u8]) -> bool;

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

    /// Estimates the share of its data that `select` accepts.
    pub(crate) fn sample_share(&self, select: SelectEntry<'_>) -> Result<f64, Error> {
        let mut blocks = self.file.blocks();
        let (start, end) = offsets(&mut blocks, &self.info.first, &self.info.last)?;
        let stride = end.saturating_sub(start) / SAMPLE_POINTS;
        // Equal distances could coincide with the size of a slot, and hit the same database every time.
        let position = |point: u64| start + point * stride + xxh3_64(&point.to_le_bytes()) % stride.max(1);
        let mut positions = (0..SAMPLE_POINTS).map(position).peekable();
        let mut sum = 0.0;
        blocks.seek(&self.info.first)?;
        while let Some(handle) = blocks.next_handle()? {
            let hits = std::iter::from_fn(|| positions.next_if(|position| *position < end_of(handle))).count();
            if hits > 0 {
                sum += hits as f64 * share_of_block(&blocks, handle, select)?;
            }
        }
        Ok(sum / SAMPLE_POINTS as f64)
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

fn share_of_block(blocks: &BlockIter, handle: BlockHandle, select: SelectEntry<'_>) -> Result<f64, Error> {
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
    Ok(selected as f64 / total.max(1) as f64)
}
