//! Data objects, which are sequences of compressed, checksummed blocks.
//!
//! ```text
//! block: frame length u32 | uncompressed length u32 | CRC-64 u64 | zstd frame
//! ```
//!
//! The checksum covers the object's name, the block's offset (u64), both lengths and the frame, so that a block is
//! valid only in its own place.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use annulus_base::codec::{Crc64, Reader, put_u32, put_u64};
use bytes::Bytes;
use zstd::bulk::{Compressor, Decompressor};

use crate::backup::error::{BackupError, Result};
use crate::backup::location::{DATA, Location};
use crate::backup::manifest::Object;

const HEADER_BYTES: u64 = 16;
const MAX_BLOCK_BYTES: usize = 256 << 20;
const COMPRESSION_LEVEL: i32 = 1;
/// An object is uploaded when it reaches this size.
const OBJECT_BYTES: usize = 8 << 20;
/// Bytes fetched with one request.
const WINDOW_BYTES: u64 = 1 << 20;
/// Objects of which a reader keeps a window.
const WINDOWS: usize = 8;

/// Where one backup writes its objects.
pub(super) struct Destination {
    pub(super) location: Location,
    pub(super) id: String,
    objects: AtomicU64,
}

impl Destination {
    pub(super) fn new(location: Location, id: String) -> Arc<Destination> {
        Arc::new(Destination { location, id, objects: AtomicU64::new(0) })
    }
}

/// The address of a block.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct BlockAddress {
    pub(super) object: Arc<str>,
    pub(super) offset: u64,
    /// The size in the object, with the header.
    pub(super) bytes: u64,
}

/// Packs blocks into objects and uploads them.
pub(super) struct BlockWriter {
    destination: Arc<Destination>,
    extension: &'static str,
    compressor: Compressor<'static>,
    /// The name of the object in `buffer`.
    name: Option<Arc<str>>,
    buffer: Vec<u8>,
    uploaded: Vec<Object>,
}

impl BlockWriter {
    pub(super) fn new(destination: &Arc<Destination>, extension: &'static str) -> Result<BlockWriter> {
        let (destination, compressor) = (Arc::clone(destination), Compressor::new(COMPRESSION_LEVEL)?);
        Ok(BlockWriter { destination, extension, compressor, name: None, buffer: Vec::new(), uploaded: Vec::new() })
    }

    pub(super) async fn append(&mut self, block: &[u8]) -> Result<BlockAddress> {
        if block.len() > MAX_BLOCK_BYTES {
            return Err(BackupError::Failed(format!("a record of {} bytes is too large for a backup", block.len())));
        }
        let Destination { id, objects, .. } = &*self.destination;
        let next_name = || format!("{id}-{}.{}", objects.fetch_add(1, Ordering::Relaxed), self.extension).into();
        let object = Arc::clone(self.name.get_or_insert_with(next_name));
        let (offset, frame) = (self.buffer.len() as u64, self.compressor.compress(block)?);
        put_u32(&mut self.buffer, frame.len() as u32);
        put_u32(&mut self.buffer, block.len() as u32);
        put_u64(&mut self.buffer, checksum(&object, offset, block.len() as u32, &frame));
        self.buffer.extend_from_slice(&frame);
        if self.buffer.len() >= OBJECT_BYTES {
            self.upload().await?;
        }
        Ok(BlockAddress { object, offset, bytes: HEADER_BYTES + frame.len() as u64 })
    }

    async fn upload(&mut self) -> Result<()> {
        let Some(name) = self.name.take() else { return Ok(()) };
        self.uploaded.push(Object { name: name.to_string(), bytes: self.buffer.len() as u64 });
        self.destination.location.put(DATA, &name, std::mem::take(&mut self.buffer)).await
    }

    /// Uploads the rest, and returns all objects so far, in order.
    pub(super) async fn flush(&mut self) -> Result<Vec<Object>> {
        self.upload().await?;
        Ok(self.uploaded.clone())
    }
}

fn checksum(object: &str, offset: u64, length: u32, frame: &[u8]) -> u64 {
    let mut crc = Crc64::new();
    for part in [object.as_bytes(), &offset.to_le_bytes(), &(frame.len() as u32).to_le_bytes(), &length.to_le_bytes()] {
        crc.update(part);
    }
    crc.update(frame);
    crc.value()
}

/// Fetched bytes of an object.
struct Window {
    object: String,
    offset: u64,
    bytes: Bytes,
}

/// Reads and verifies blocks. It reads ahead, because blocks are mostly needed in the order in which they were written.
pub(super) struct BlockReader {
    pub(super) location: Location,
    decompressor: Decompressor<'static>,
    /// Most recently used first.
    windows: VecDeque<Window>,
}

impl BlockReader {
    pub(super) fn new(location: &Location) -> Result<BlockReader> {
        Ok(BlockReader { location: location.clone(), decompressor: Decompressor::new()?, windows: VecDeque::new() })
    }

    /// Returns the contents of the block at `offset` in an object of `size` bytes, and the offset of the next block.
    pub(super) async fn read(&mut self, (object, size): (&str, u64), offset: u64) -> Result<(Bytes, u64)> {
        let header = self.fetch((object, size), offset, HEADER_BYTES).await?;
        let mut header = Reader::new(&header);
        let (Ok(stored), Ok(length), Ok(expected)) = (header.u32(), header.u32(), header.u64()) else {
            return Err(self.damaged(object, offset, "incomplete header"));
        };
        let block = self.fetch((object, size), offset, HEADER_BYTES + u64::from(stored)).await?;
        let frame = block.slice(HEADER_BYTES as usize..);
        if checksum(object, offset, length, &frame) != expected || length as usize > MAX_BLOCK_BYTES {
            return Err(self.damaged(object, offset, "checksum mismatch"));
        }
        match self.decompressor.decompress(&frame, length as usize) {
            Ok(contents) => Ok((contents.into(), offset + block.len() as u64)),
            Err(_) => Err(self.damaged(object, offset, "invalid compressed data")),
        }
    }

    /// Frees what was read ahead.
    pub(super) fn clear(&mut self) {
        self.windows.clear();
    }

    pub(super) fn damaged(&self, object: &str, offset: u64, what: &str) -> BackupError {
        self.location.damaged(DATA, object, format!("is damaged: {what} in the block at byte {offset}"))
    }

    async fn fetch(&mut self, (object, size): (&str, u64), offset: u64, count: u64) -> Result<Bytes> {
        let end = offset.checked_add(count).filter(|end| *end <= size);
        let end = end.ok_or_else(|| self.damaged(object, offset, "invalid length"))?;
        let cached = self.windows.iter().position(|window| window.object == object);
        let window = match cached.and_then(|index| self.windows.remove(index)) {
            Some(window) if window.offset <= offset && end <= window.offset + window.bytes.len() as u64 => window,
            _ => {
                let range = offset..offset.saturating_add(WINDOW_BYTES).clamp(end, size);
                Window { object: object.to_owned(), offset, bytes: self.location.get_range(object, range).await? }
            }
        };
        let bytes = window.bytes.slice((offset - window.offset) as usize..(end - window.offset) as usize);
        self.windows.push_front(window);
        self.windows.truncate(WINDOWS);
        Ok(bytes)
    }
}
