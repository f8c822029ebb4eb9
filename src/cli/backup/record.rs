//! The records of a layer. Numbers are varints, and byte strings have their length before them.
//!
//! ```text
//! record   position | entry, which is empty if the key was deleted
//! entry    database | key | expiry in Unix ms, or 0 | number of chunks | chunk .., or the value if there are none
//! chunk    SHA-256 | length | object name, empty if that of the chunk before | offset and size of its block
//! ```
//!
//! A value is a type byte and the value in RDB encoding, or a list of [siblings](annulus_kv::services::BackupSibling).

use std::sync::Arc;

use annulus_base::codec::{Reader, put_bytes, put_varint};
use bytes::Bytes;

use crate::backup::blocks::BlockAddress;

/// The RDB version whose type codes the values use.
pub(super) const RDB_VERSION: u16 = 12;

pub(super) type ChunkHash = [u8; 32];

/// A key's place in the snapshot's order, with its encoded [`Entry`].
#[derive(Clone)]
pub(super) struct Record {
    pub(super) position: Bytes,
    pub(super) entry: Bytes,
}

/// Returns the slot with which a position starts.
pub(super) fn slot_of(position: &[u8]) -> u16 {
    position.first_chunk().map_or(0, |bytes| u16::from_be_bytes(*bytes))
}

/// A key and its value.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Entry<'a> {
    pub(super) database: u64,
    pub(super) key: &'a [u8],
    pub(super) expiry: u64,
    pub(super) value: Value<'a>,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Value<'a> {
    Inline(&'a [u8]),
    Chunks(Vec<Chunk>),
}

/// A part of a large value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Chunk {
    pub(super) hash: ChunkHash,
    pub(super) length: u64,
    pub(super) block: BlockAddress,
}

impl Record {
    pub(super) fn put(position: &[u8], entry: &[u8], block: &mut Vec<u8>) {
        put_bytes(block, position);
        put_bytes(block, entry);
    }

    /// Removes the first record from a block.
    pub(super) fn take(block: &mut Bytes) -> Option<Record> {
        let mut reader = Reader::new(block);
        let (position, entry) = (reader.prefixed().ok()?, reader.prefixed().ok()?);
        let record = Record { position: block.slice_ref(position), entry: block.slice_ref(entry) };
        *block = block.slice(reader.offset()..);
        Some(record)
    }
}

impl<'a> Entry<'a> {
    pub(super) fn put(&self, out: &mut Vec<u8>) {
        put_varint(out, self.database);
        put_bytes(out, self.key);
        put_varint(out, self.expiry);
        match &self.value {
            Value::Inline(value) => {
                put_varint(out, 0);
                out.extend_from_slice(value);
            }
            Value::Chunks(chunks) => {
                put_varint(out, chunks.len() as u64);
                let mut previous = "";
                for Chunk { hash, length, block } in chunks {
                    out.extend_from_slice(hash);
                    put_varint(out, *length);
                    put_bytes(out, if *block.object == *previous { b"" } else { block.object.as_bytes() });
                    put_varint(out, block.offset);
                    put_varint(out, block.bytes);
                    previous = &block.object;
                }
            }
        }
    }

    pub(super) fn read(bytes: &'a [u8]) -> Option<Entry<'a>> {
        let mut reader = Reader::new(bytes);
        let (database, key, expiry) = (reader.varint().ok()?, reader.prefixed().ok()?, reader.varint().ok()?);
        let mut chunks: Vec<Chunk> = Vec::new();
        for _ in 0..reader.varint().ok()? {
            let (hash, length) = (reader.array().ok()?, u32::try_from(reader.varint().ok()?).ok()?);
            let object = match reader.prefixed().ok()? {
                [] => Arc::clone(&chunks.last()?.block.object),
                name => str::from_utf8(name).ok()?.into(),
            };
            let block = BlockAddress { object, offset: reader.varint().ok()?, bytes: reader.varint().ok()? };
            chunks.push(Chunk { hash, length: length.into(), block });
        }
        let value = if chunks.is_empty() { Value::Inline(reader.rest()) } else { Value::Chunks(chunks) };
        reader.is_empty().then_some(Entry { database, key, expiry, value })
    }
}
