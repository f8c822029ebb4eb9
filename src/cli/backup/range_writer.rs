//! Writes one range of a backup: compares the snapshot with the previous backup, and stores the differences as a layer.

use std::sync::Arc;

use annulus_frontend::command::rdb::Piece;
use annulus_kv::services::BackupSibling;
use annulus_storage::ScanRange;

use crate::backup::blocks::{BlockWriter, Destination};
use crate::backup::checkpoint::{Base, Part};
use crate::backup::chunks::ChunkWriter;
use crate::backup::error::Result;
use crate::backup::expiry::has_ttl_passed;
use crate::backup::layers::{LayerMerge, Versions, layers_to_keep};
use crate::backup::manifest::{Layer, SlotRange};
use crate::backup::record::{Entry, Record, Value, slot_of};

/// Longer values are stored as chunks.
const MAX_INLINE_BYTES: usize = 32 << 10;
/// A block of records is closed when it reaches this size.
const BLOCK_BYTES: usize = 256 << 10;

/// Writes one range.
pub(super) struct RangeWriter {
    /// The range so far: the layers that it keeps, and the count of keys.
    range: SlotRange,
    previous: LayerMerge,
    had_siblings: bool,
    /// The snapshots of which the kept layers are a copy.
    kept_parts: Vec<Part>,
    /// All keys of earlier slots are written.
    slot: u16,
    records: RecordWriter,
    chunks: ChunkWriter,
    /// What the previous backup has for the unfinished key.
    current: Option<Versions>,
    /// The unfinished value, while it may still be stored inline.
    inline: Option<Vec<u8>>,
}

impl RangeWriter {
    /// Starts a range that builds on `base`, which has no layers for a full backup.
    pub(super) async fn new(destination: &Arc<Destination>, base: Base) -> Result<RangeWriter> {
        let kept = layers_to_keep(&base);
        let Base { range: mut previous, parts } = base;
        let keeps_all = kept == previous.layers.len();
        let kept_parts = if keeps_all { parts } else { vec![Part { slots: previous.slots, snapshot: None }] };
        let merge = LayerMerge::open(&destination.location, &previous.layers, kept).await?;
        previous.layers.truncate(kept);
        Ok(RangeWriter {
            range: SlotRange { slots: previous.slots, layers: previous.layers, ..SlotRange::default() },
            previous: merge,
            had_siblings: previous.has_siblings,
            kept_parts,
            slot: previous.slots.0,
            records: RecordWriter { writer: BlockWriter::new(destination, "keys")?, block: Vec::new(), count: 0 },
            chunks: ChunkWriter::new(destination, previous.packs)?,
            current: None,
            inline: None,
        })
    }

    /// Adds the next piece of the snapshot.
    pub(super) async fn push(&mut self, piece: &Piece) -> Result<()> {
        let versions = match self.current.take() {
            Some(versions) => versions,
            None => self.seek(Some(&piece.position)).await?.unwrap_or_default(),
        };
        if piece.offset == 0 {
            self.slot = slot_of(&piece.position);
            self.range.has_siblings |= piece.bytes.starts_with(&[BackupSibling::TYPE]);
            self.chunks.restart();
            self.inline = Some(Vec::new());
        }
        if let Some(start) = self.inline.take_if(|start| start.len() + piece.bytes.len() > MAX_INLINE_BYTES) {
            if let Some(Entry { value: Value::Chunks(chunks), .. }) = versions.latest_entry() {
                self.chunks.offer(chunks);
            }
            self.chunks.push(&start, false).await?;
        }
        match &mut self.inline {
            Some(value) => value.extend_from_slice(&piece.bytes),
            None => self.chunks.push(&piece.bytes, piece.is_last).await?,
        }
        if !piece.is_last {
            self.current = Some(versions);
            return Ok(());
        }
        let chunks = self.chunks.end_value();
        let value = self.inline.as_deref().map_or(Value::Chunks(chunks), Value::Inline);
        let mut entry = Vec::new();
        Entry { database: piece.database, key: &piece.key, expiry: piece.expiry, value }.put(&mut entry);
        self.range.keys += 1;
        if versions.kept == entry { Ok(()) } else { self.records.push(&piece.position, &entry).await }
    }

    /// Adds the keys that the previous backup has in the next range of positions, except those that have expired by
    /// `time_ms`. Returns their number.
    pub(super) async fn keep(&mut self, unchanged: &ScanRange, time_ms: u64) -> Result<u64> {
        let before = self.range.keys;
        while self.previous.peek().is_some_and(|next| next[..] < unchanged.to[..]) {
            let Some(versions) = self.previous.next().await? else { break };
            let exists = |entry: &Entry<'_>| {
                versions.position[..] >= unchanged.from[..] && !has_ttl_passed(entry.expiry, time_ms)
            };
            let mut rewritten = Vec::new();
            let entry = match versions.latest_entry().filter(exists) {
                Some(Entry { value: Value::Inline(value), .. }) => {
                    self.range.has_siblings |= value.starts_with(&[BackupSibling::TYPE]);
                    &versions.latest[..]
                }
                Some(Entry { database, key, expiry, value: Value::Chunks(chunks) }) => {
                    // Only its first chunk would tell.
                    self.range.has_siblings |= self.had_siblings;
                    let value = Value::Chunks(self.chunks.keep(chunks).await?);
                    Entry { database, key, expiry, value }.put(&mut rewritten);
                    &rewritten[..]
                }
                None => &[][..],
            };
            self.range.keys += u64::from(!entry.is_empty());
            if versions.kept[..] != *entry {
                self.records.push(&versions.position, entry).await?;
            }
        }
        self.slot = slot_of(&unchanged.to);
        Ok(self.range.keys - before)
    }

    /// Returns what the previous backup has at `position`, and records that its keys before that were deleted. `None`
    /// stands for the end of the range.
    async fn seek(&mut self, position: Option<&[u8]>) -> Result<Option<Versions>> {
        while self.previous.peek().is_some_and(|next| position.is_none_or(|position| &next[..] <= position)) {
            let Some(versions) = self.previous.next().await? else { break };
            if position == Some(&versions.position[..]) {
                return Ok(Some(versions));
            }
            if !versions.kept.is_empty() {
                self.records.push(&versions.position, &[]).await?;
            }
        }
        Ok(None)
    }

    /// Uploads the rest, and returns the range's part of the manifest.
    pub(super) async fn finish(mut self) -> Result<SlotRange> {
        self.seek(None).await?;
        self.flush().await
    }

    /// Uploads all keys so far, which are a copy of `snapshot`, and returns a base for a later attempt.
    pub(super) async fn save(&mut self, snapshot: Option<String>) -> Result<Base> {
        let mut range = self.flush().await?;
        range.has_siblings |= self.had_siblings;
        range.packs.extend(self.chunks.previous_packs().clone());
        Ok(Base::stopped_at(range, self.slot, snapshot, &self.kept_parts))
    }

    async fn flush(&mut self) -> Result<SlotRange> {
        let mut range = self.range.clone();
        range.layers.extend(self.records.flush().await?);
        range.packs = self.chunks.flush().await?;
        Ok(range)
    }
}

/// Writes a layer.
struct RecordWriter {
    writer: BlockWriter,
    block: Vec<u8>,
    count: u64,
}

impl RecordWriter {
    async fn push(&mut self, position: &[u8], entry: &[u8]) -> Result<()> {
        if self.block.len() >= BLOCK_BYTES {
            self.writer.append(&self.block).await?;
            self.block.clear();
        }
        Record::put(position, entry, &mut self.block);
        self.count += 1;
        Ok(())
    }

    /// Uploads the rest, and returns the layer so far, unless it is empty.
    async fn flush(&mut self) -> Result<Option<Layer>> {
        if !self.block.is_empty() {
            self.writer.append(&self.block).await?;
            self.block.clear();
        }
        let objects = self.writer.flush().await?;
        Ok((self.count > 0).then_some(Layer { records: self.count, objects }))
    }
}
