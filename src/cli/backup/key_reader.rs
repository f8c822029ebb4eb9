//! Reads the keys of one range of a backup, with the changes of later steps applied.

use std::io;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;

use crate::backup::chunks::{ChunkReader, ChunkedValue};
use crate::backup::error::{BackupError, Result};
use crate::backup::layers::LayerMerge;
use crate::backup::location::Location;
use crate::backup::manifest::SlotRange;
use crate::backup::overlay::{NetChange, Overlay, OverlayReader, StartValue};
use crate::backup::record::Value;
use crate::backup::spool::Blob;
use crate::backup::step::Edit;
use crate::import::{LaterEdits, display_key, encode_request};

/// A key that exists, unless it has expired.
pub(super) struct StoredKey {
    pub(super) position: Bytes,
    pub(super) database: u64,
    pub(super) key: Bytes,
    /// In milliseconds since the Unix epoch, or 0.
    pub(super) expiry: u64,
    /// A type byte and the value in RDB encoding, or a list of siblings.
    pub(super) value: Blob,
    pub(super) edits: StoredEdits,
}

/// The encoded [edits](Edit) that follow a value.
#[derive(Default)]
pub(super) struct StoredEdits(pub(super) Vec<Blob>);

impl LaterEdits for StoredEdits {
    fn requests(&self, batch: usize, key: &[u8]) -> io::Result<Option<Vec<Vec<u8>>>> {
        let Some(blob) = self.0.get(batch) else { return Ok(None) };
        let bytes = blob.read_all()?;
        let edits = Edit::read_all(&bytes).ok_or_else(|| io::Error::other("a temporary file is damaged"))?;
        Ok(Some(edits.into_iter().map(|edit| encode_request(&edit.for_key(key).words)).collect()))
    }
}

pub(super) struct KeyReader {
    layers: LayerMerge,
    chunks: Arc<Mutex<ChunkReader>>,
    overlay: Arc<Overlay>,
    changes: OverlayReader,
}

impl KeyReader {
    pub(super) async fn open(location: &Location, range: &SlotRange, overlay: &Arc<Overlay>) -> Result<KeyReader> {
        Ok(KeyReader {
            layers: LayerMerge::open(location, &range.layers, 0).await?,
            chunks: Arc::new(Mutex::new(ChunkReader::new(location, range.packs.clone())?)),
            overlay: Arc::clone(overlay),
            changes: OverlayReader::new(overlay, range.slots)?,
        })
    }

    /// Returns the keys in the order of their positions.
    pub(super) async fn next(&mut self) -> Result<Option<StoredKey>> {
        loop {
            let position = match (self.layers.peek(), self.changes.peek()) {
                (Some(stored), Some(changed)) if stored[..] <= *changed => stored.clone(),
                (_, Some(changed)) => Bytes::copy_from_slice(changed),
                (Some(stored), None) => stored.clone(),
                (None, None) => return Ok(None),
            };
            let mut found = if self.layers.peek() == Some(&position) { self.next_of_backup().await? } else { None };
            if let Some(change) = self.changes.take(&position)? {
                found = self.apply(found, change)?;
            }
            if found.is_some() {
                return Ok(found);
            }
        }
    }

    async fn next_of_backup(&mut self) -> Result<Option<StoredKey>> {
        let Some(versions) = self.layers.next().await? else { return Ok(None) };
        let Some(entry) = versions.latest_entry() else { return Ok(None) };
        if self.overlay.has_flushed(entry.database) {
            return Ok(None);
        }
        let value = match entry.value {
            Value::Inline(value) => Blob::Memory(versions.latest.slice_ref(value)),
            Value::Chunks(chunks) => {
                let value = ChunkedValue::new(&self.chunks, chunks);
                Blob::Stored { size: value.size(), source: Arc::new(value) }
            }
        };
        Ok(Some(StoredKey {
            position: versions.position.clone(),
            database: entry.database,
            key: versions.latest.slice_ref(entry.key),
            expiry: entry.expiry,
            value,
            edits: StoredEdits::default(),
        }))
    }

    fn apply(&self, earlier: Option<StoredKey>, change: NetChange) -> Result<Option<StoredKey>> {
        let spool = &self.overlay.spool;
        let value = match (change.start, earlier) {
            (StartValue::New(value), _) => value.into_blob(spool),
            (StartValue::Earlier, Some(earlier)) => earlier.value,
            (StartValue::Deleted, _) if change.edits.is_empty() => return Ok(None),
            (StartValue::Earlier | StartValue::Deleted, _) => {
                let key = display_key(&change.key);
                return Err(BackupError::Damaged {
                    object: format!("the key `{key}`"),
                    what: "is edited by a step, but has no earlier value".to_owned(),
                });
            }
        };
        // An empty one has changed only the expiry.
        let edits = change.edits.into_iter().filter(|extent| extent.size > 0);
        Ok(Some(StoredKey {
            position: change.position.into(),
            database: change.database,
            key: change.key.into(),
            expiry: change.expiry,
            value,
            edits: StoredEdits(edits.map(|extent| spool.blob(extent)).collect()),
        }))
    }
}
