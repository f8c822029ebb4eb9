//! Splits large values into content-defined chunks, and reads them back.
//!
//! An edit of a collection changes only the chunks around it, so the others are shared with the previous backup.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::io;
use std::sync::Arc;

use bytes::Bytes;
use fastcdc::v2020::FastCDC;
use parking_lot::Mutex;
use sha2::{Digest as _, Sha256};
use tokio::runtime::Handle;
use tokio::task::block_in_place;

use crate::backup::blocks::{BlockAddress, BlockReader, BlockWriter, Destination};
use crate::backup::error::Result;
use crate::backup::location::{DATA, Location};
use crate::backup::manifest::Pack;
use crate::backup::record::{Chunk, ChunkHash};
use crate::import::ReadAt;

const AVERAGE_CHUNK_BYTES: usize = 32 << 10;
/// The average doubles after this many chunks of a value, so that the list of a huge value stays short.
const CHUNKS_PER_SIZE: usize = 16_384;
const MAX_DOUBLINGS: usize = 7;

/// Stores the large values of one range, one after the other.
pub(super) struct ChunkWriter {
    writer: BlockWriter,
    /// Reads the packs of the previous backup.
    previous: ChunkReader,
    /// The bytes that finished values use in each pack.
    used: HashMap<Arc<str>, u64>,
    /// The stored chunks that the current value may use.
    known: HashMap<ChunkHash, BlockAddress>,
    chunks: Vec<Chunk>,
    /// Bytes of the current value that are not yet in a chunk.
    pending: Vec<u8>,
}

impl ChunkWriter {
    pub(super) fn new(destination: &Arc<Destination>, previous: BTreeMap<String, Pack>) -> Result<ChunkWriter> {
        let (writer, used, known) = (BlockWriter::new(destination, "chunks")?, HashMap::new(), HashMap::new());
        let previous = ChunkReader::new(&destination.location, previous)?;
        Ok(ChunkWriter { writer, previous, used, known, chunks: Vec::new(), pending: Vec::new() })
    }

    /// Offers the chunks that the current key had in the previous backup. Those in a pack that is mostly unused are
    /// stored again, so that the pack can be deleted.
    pub(super) fn offer(&mut self, chunks: Vec<Chunk>) {
        let is_dense = |pack: &Pack| pack.used_bytes >= pack.bytes / 2;
        let packs = &self.previous.packs;
        let usable = chunks.into_iter().filter(|chunk| packs.get(&*chunk.block.object).is_some_and(is_dense));
        self.known.extend(usable.map(|chunk| (chunk.hash, chunk.block)));
    }

    /// Adds a value that has not changed since the previous backup, where it had these chunks. Returns its chunks now.
    pub(super) async fn keep(&mut self, chunks: Vec<Chunk>) -> Result<Vec<Chunk>> {
        self.offer(chunks.clone());
        for chunk in chunks {
            let block = match self.known.get(&chunk.hash) {
                Some(block) => block.clone(),
                None => self.writer.append(&self.previous.read(&chunk).await?).await?,
            };
            self.known.insert(chunk.hash, block.clone());
            self.chunks.push(Chunk { block, ..chunk });
        }
        Ok(self.end_value())
    }

    /// Discards the bytes of the current value. Its stored chunks remain usable.
    pub(super) fn restart(&mut self) {
        self.chunks.clear();
        self.pending.clear();
    }

    /// Adds the next bytes of the current value. The chunks do not depend on how the value is divided among calls.
    pub(super) async fn push(&mut self, bytes: &[u8], is_last: bool) -> Result<()> {
        self.pending.extend_from_slice(bytes);
        let mut start = 0;
        loop {
            let average = AVERAGE_CHUNK_BYTES << (self.chunks.len() / CHUNKS_PER_SIZE).min(MAX_DOUBLINGS);
            let (rest, longest) = (&self.pending[start..], 4 * average);
            if rest.is_empty() || (rest.len() < longest && !is_last) {
                break;
            }
            let (_, length) = FastCDC::new(rest, average / 4, average, longest).cut(0, rest.len());
            let contents = &rest[..length];
            let hash: ChunkHash = Sha256::digest(contents).into();
            let block = match self.known.get(&hash) {
                Some(block) => block.clone(),
                None => self.writer.append(contents).await?,
            };
            self.known.insert(hash, block.clone());
            self.chunks.push(Chunk { hash, length: length as u64, block });
            start += length;
        }
        self.pending.drain(..start);
        Ok(())
    }

    /// Ends the current value and returns its chunks.
    pub(super) fn end_value(&mut self) -> Vec<Chunk> {
        let mut seen = HashSet::new();
        for Chunk { block, .. } in self.chunks.iter().filter(|chunk| seen.insert(chunk.hash)) {
            *self.used.entry(Arc::clone(&block.object)).or_default() += block.bytes;
        }
        self.known = HashMap::new();
        std::mem::take(&mut self.chunks)
    }

    /// Uploads the rest, and returns the packs that the values so far use.
    pub(super) async fn flush(&mut self) -> Result<BTreeMap<String, Pack>> {
        let new = self.writer.flush().await?.into_iter().map(|object| (object.name, object.bytes));
        let all = self.previous.packs.iter().map(|(name, pack)| (name.clone(), pack.bytes)).chain(new);
        let in_use = |(name, bytes): (String, u64)| {
            let used_bytes = *self.used.get(name.as_str())?;
            Some((name, Pack { bytes, used_bytes }))
        };
        Ok(all.filter_map(in_use).collect())
    }

    pub(super) fn previous_packs(&self) -> &BTreeMap<String, Pack> {
        &self.previous.packs
    }
}

/// Reads and verifies the chunks of one range.
pub(super) struct ChunkReader {
    reader: BlockReader,
    packs: BTreeMap<String, Pack>,
}

impl ChunkReader {
    pub(super) fn new(location: &Location, packs: BTreeMap<String, Pack>) -> Result<ChunkReader> {
        Ok(ChunkReader { reader: BlockReader::new(location)?, packs })
    }

    pub(super) async fn verify(&mut self, chunk: &Chunk) -> Result<()> {
        if ChunkHash::from(Sha256::digest(self.read(chunk).await?)) != chunk.hash {
            return Err(self.reader.damaged(&chunk.block.object, chunk.block.offset, "hash mismatch"));
        }
        Ok(())
    }

    /// Checks only the block's checksum. The hash costs far more, and a restore has verified it before.
    async fn read(&mut self, chunk: &Chunk) -> Result<Bytes> {
        let BlockAddress { object, offset, .. } = &chunk.block;
        let unlisted = || self.reader.location.damaged(DATA, object, "is needed, but is not in the manifest");
        let size = self.packs.get(&**object).ok_or_else(unlisted)?.bytes;
        let (contents, _) = self.reader.read((object, size), *offset).await?;
        if contents.len() as u64 != chunk.length {
            return Err(self.reader.damaged(object, *offset, "wrong length"));
        }
        Ok(contents)
    }
}

/// Blocking random access to a large value, for the import code.
pub(super) struct ChunkedValue {
    reader: Arc<Mutex<ChunkReader>>,
    /// Each chunk with the offset at which it ends.
    chunks: Vec<(u64, Chunk)>,
}

impl ChunkedValue {
    pub(super) fn new(reader: &Arc<Mutex<ChunkReader>>, chunks: Vec<Chunk>) -> ChunkedValue {
        let mut end = 0;
        let with_end = |chunk: Chunk| {
            end += chunk.length;
            (end, chunk)
        };
        ChunkedValue { reader: Arc::clone(reader), chunks: chunks.into_iter().map(with_end).collect() }
    }

    pub(super) fn size(&self) -> u64 {
        self.chunks.last().map_or(0, |(end, _)| *end)
    }
}

impl ReadAt for ChunkedValue {
    fn read_at(&self, mut bytes: &mut [u8], mut offset: u64) -> io::Result<()> {
        let mut reader = self.reader.lock();
        while !bytes.is_empty() {
            let index = self.chunks.partition_point(|(end, _)| *end <= offset);
            let (end, chunk) = self.chunks.get(index).ok_or(io::ErrorKind::UnexpectedEof)?;
            let contents = block_in_place(|| Handle::current().block_on(reader.read(chunk)));
            let contents = contents.map_err(io::Error::other)?;
            let rest = &contents[(chunk.length - (end - offset)) as usize..];
            offset += io::Write::write(&mut bytes, rest)? as u64;
        }
        Ok(())
    }
}
