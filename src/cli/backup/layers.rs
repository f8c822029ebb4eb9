//! Reads the layers of a range as one sorted sequence, and decides how many of them the next backup builds on.

use std::collections::VecDeque;

use bytes::Bytes;

use crate::backup::blocks::BlockReader;
use crate::backup::checkpoint::Base;
use crate::backup::error::Result;
use crate::backup::location::Location;
use crate::backup::manifest::{Layer, Object};
use crate::backup::record::{Entry, Record};

pub(super) const MAX_LAYERS: usize = 8;

/// Returns how many of the oldest layers the next backup keeps. Its own layer replaces the others.
///
/// Layers are replaced when they are too many or mostly obsolete, which bounds the size of a backup and the time to
/// restore it.
pub(super) fn layers_to_keep(base: &Base) -> usize {
    let range = &base.range;
    // An attempt that first rewrote what the last one has stored might never get further.
    if base.is_unfinished() && range.layers.len() < MAX_LAYERS {
        return range.layers.len();
    }
    let size = |layer: &Layer| layer.objects.iter().map(|object| object.bytes).sum::<u64>();
    let sizes: Vec<u64> = range.layers.iter().map(size).collect();
    let is_outweighed = |index: &usize| sizes[*index] <= sizes[index + 1..].iter().sum();
    let records: u64 = range.layers.iter().map(|layer| layer.records).sum();
    if sizes.is_empty() || is_outweighed(&0) || records > range.keys.saturating_mul(2) {
        0
    } else if sizes.len() < MAX_LAYERS {
        sizes.len()
    } else {
        (1..MAX_LAYERS - 1).find(is_outweighed).unwrap_or(MAX_LAYERS - 1)
    }
}

/// What the layers hold for one key. An empty entry means that the key does not exist.
#[derive(Default)]
pub(super) struct Versions {
    pub(super) position: Bytes,
    /// The entry according to the kept layers.
    pub(super) kept: Bytes,
    /// The entry according to all layers.
    pub(super) latest: Bytes,
}

impl Versions {
    pub(super) fn latest_entry(&self) -> Option<Entry<'_>> {
        Entry::read(&self.latest)
    }
}

/// Merges the layers of a range.
pub(super) struct LayerMerge {
    cursors: Vec<LayerCursor>,
    kept: usize,
}

impl LayerMerge {
    /// Opens `layers`, of which the first `kept` make up [`Versions::kept`].
    pub(super) async fn open(location: &Location, layers: &[Layer], kept: usize) -> Result<LayerMerge> {
        let mut cursors = Vec::new();
        for layer in layers {
            let (reader, objects) = (BlockReader::new(location)?, layer.objects.iter().cloned().collect());
            let mut cursor = LayerCursor { reader, objects, offsets: (0, 0), block: Bytes::new(), record: None };
            cursor.advance().await?;
            cursors.push(cursor);
        }
        Ok(LayerMerge { cursors, kept })
    }

    /// Returns the position of the next key.
    pub(super) fn peek(&self) -> Option<&Bytes> {
        self.cursors.iter().filter_map(|cursor| Some(&cursor.record.as_ref()?.position)).min()
    }

    pub(super) async fn next(&mut self) -> Result<Option<Versions>> {
        let Some(position) = self.peek().cloned() else { return Ok(None) };
        let mut versions = Versions { position, ..Versions::default() };
        for (index, cursor) in self.cursors.iter_mut().enumerate() {
            if let Some(record) = cursor.record.take_if(|record| record.position == versions.position) {
                if index < self.kept {
                    versions.kept = record.entry.clone();
                }
                versions.latest = record.entry;
                cursor.advance().await?;
            }
        }
        Ok(Some(versions))
    }
}

/// Reads the records of one layer.
struct LayerCursor {
    reader: BlockReader,
    /// The current object and those after it.
    objects: VecDeque<Object>,
    /// The offsets of the current and the next block.
    offsets: (u64, u64),
    /// The unread part of the current block.
    block: Bytes,
    record: Option<Record>,
}

impl LayerCursor {
    async fn advance(&mut self) -> Result<()> {
        while let Some(Object { name, bytes }) = self.objects.front() {
            let (current, next) = self.offsets;
            if !self.block.is_empty() {
                let is_valid = |record: &Record| record.entry.is_empty() || Entry::read(&record.entry).is_some();
                let record = Record::take(&mut self.block).filter(is_valid);
                self.record = Some(record.ok_or_else(|| self.reader.damaged(name, current, "invalid record"))?);
                break;
            } else if next < *bytes {
                let (block, end) = self.reader.read((name, *bytes), next).await?;
                (self.block, self.offsets) = (block, (next, end));
            } else {
                self.objects.pop_front();
                self.reader.clear();
                self.offsets = (0, 0);
            }
        }
        Ok(())
    }
}
