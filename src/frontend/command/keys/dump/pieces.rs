//! Encodes a large collection in Redis's RDB format, piece by piece, so that its size is not limited by memory. The
//! pieces concatenate to one value.
//!
//! The bytes depend only on the elements, not on how a replica has divided them into chunks, and a local change of the
//! collection changes them only locally, except for XDEL. Incremental backups rely on both.

use annulus_base::types::ValueKind;
use annulus_kv::replica::ViewChunks;
use annulus_kv::services::{LargeSource, Piece};
use annulus_model::collection::chunks::MissingChunk;
use annulus_model::collection::list::large::LargeList;
use annulus_model::collection::sorted::{LargeSortedSet, SortedSet};
use annulus_model::collection::string::ChunkedString;
use annulus_model::collection::{
    EXTERNAL_CHUNK_BYTES, Element, ElementCodec, HashCodec, LargeMap, SetCodec, Unreadable, first_expiry,
};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::command::bloom::layout::Filter;
use crate::command::keys::dump::collections::{put_field, put_header, put_members};
use crate::command::keys::dump::modules::put_filter_part;
use crate::command::keys::dump::payload::{TYPE_STRING, put_length, put_string};
use crate::command::keys::dump::stream_pieces;

/// A piece ends at this size.
pub(super) const PIECE_BYTES: usize = 256 << 10;
const EXTERNAL_PIECE_BYTES: usize = PIECE_BYTES.next_multiple_of(EXTERNAL_CHUNK_BYTES);
/// The time from which field expiries are counted. The earliest expiry would do, but all fields would change with it.
const EXPIRY_BASE: u64 = 1;
/// Only writers need the limit for inline collections.
pub(in crate::command) const NO_INLINE_LIMIT: usize = 0;

/// Encodes the piece at `position`, which is empty for the first.
pub fn encode_piece(
    source: LargeSource<'_>,
    position: &[u8],
    chunks: &mut ViewChunks<'_>,
) -> Result<Piece, MissingChunk> {
    let LargeSource { kind, header, slew } = source;
    match kind {
        ValueKind::String | ValueKind::Json => Err(Unreadable.into()),
        ValueKind::ChunkedString => encode_string(&ChunkedString::read(header)?, position, chunks),
        ValueKind::Stream => stream_pieces::encode(header, position, chunks),
        ValueKind::List => {
            let list = LargeList::read(header, NO_INLINE_LIMIT)?;
            let start = |out: &mut Vec<u8>| put_header(kind, list.count(), None, out);
            fill(position, start, |part, out| list.visit_part(part, chunks, |element| put_string(element, out)))
        }
        ValueKind::Set => {
            let set = LargeMap::<SetCodec>::read(header, NO_INLINE_LIMIT)?;
            let start = |out: &mut Vec<u8>| put_header(kind, set.len(), None, out);
            fill(position, start, |at, out| {
                put_bucket(&set, at, chunks, out, |member, out| put_string(member.name, out))
            })
        }
        ValueKind::Hash => {
            let hash = LargeMap::<HashCodec>::read(header, NO_INLINE_LIMIT)?;
            // Expired fields are counted in the header, so they are written too. Readers drop them.
            let base = first_expiry(header).map(|_| EXPIRY_BASE);
            let start = |out: &mut Vec<u8>| put_header(kind, hash.len(), base, out);
            fill(position, start, |at, out| {
                put_bucket(&hash, at, chunks, out, |field, out| put_field(field, (base, slew), out))
            })
        }
        ValueKind::SortedSet => {
            let set = LargeSortedSet::read(header, NO_INLINE_LIMIT)?;
            let start = |out: &mut Vec<u8>| put_header(kind, set.len(), None, out);
            fill(position, start, |rank: usize, out| {
                let slice = set.slice_within((rank..set.len(), PIECE_BYTES), chunks)?;
                let members = SortedSet::read(&slice)?;
                put_members(&members, out)?;
                let next = Some(rank + members.len()).filter(|next| *next < set.len());
                if next == Some(rank) { Err(Unreadable.into()) } else { Ok(next) }
            })
        }
    }
}

/// Encodes a piece of a string, or of the Bloom filter that it is.
fn encode_string(string: &ChunkedString, position: &[u8], chunks: &mut ViewChunks<'_>) -> Result<Piece, MissingChunk> {
    let len = string.bytes();
    let mut result = Ok(());
    let filter = Filter::read(len, |range| {
        string.slice(range, chunks).inspect_err(|miss| result = Err(*miss)).unwrap_or_default()
    });
    result?;
    let start = |out: &mut Vec<u8>| {
        if filter.is_none() {
            out.push(TYPE_STRING);
            put_length(len as u64, out);
        }
    };
    fill(position, start, |offset: usize, out| {
        let range = offset.min(len)..offset.saturating_add(PIECE_BYTES).min(len);
        let bytes = string.slice(range.clone(), chunks)?;
        match &filter {
            Some(filter) => put_filter_part(filter, range.clone(), &bytes, out),
            None => out.extend(bytes),
        }
        Ok((range.end < len).then_some(range.end))
    })
}

/// A position in a hash or a set.
#[derive(Default, Serialize, Deserialize)]
struct BucketPosition {
    /// The lowest hash of the bucket.
    from: u32,
    /// The number of elements before it.
    count: usize,
    /// Within the bucket: the number of elements that are complete, and the bytes of the next one's external value.
    skipped: usize,
    offset: usize,
}

/// Appends a bucket with `put`, up to and including a part of an external value, and returns the next position. A lost bucket
/// looks like an empty one, so this fails if the buckets do not add up to the count that the encoding began with.
fn put_bucket<F: ElementCodec>(
    map: &LargeMap<F>,
    BucketPosition { from, count, skipped, offset }: BucketPosition,
    chunks: &mut ViewChunks<'_>,
    out: &mut Vec<u8>,
    put: impl Fn(Element<'_>, &mut Vec<u8>),
) -> Result<Option<BucketPosition>, MissingChunk> {
    let (mut index, mut external) = (0, None);
    let next = map.visit_bucket(from, chunks, |element| {
        if index >= skipped && external.is_none() {
            external = element.external.map(|value| (index, value));
            if offset == 0 {
                put(element, out);
            }
        }
        index += 1;
    })?;
    if let Some((index, value)) = external {
        let end = offset.saturating_add(EXTERNAL_PIECE_BYTES);
        out.extend(value.slice(offset..end, chunks)?);
        let (skipped, offset) = if end < value.bytes() { (index, end) } else { (index + 1, 0) };
        return Ok(Some(BucketPosition { from, count, skipped, offset }));
    }
    if next.is_none() && count + index != map.len() {
        return Err(MissingChunk::Unreadable);
    }
    Ok(next.map(|from| BucketPosition { from, count: count + index, ..BucketPosition::default() }))
}

/// Builds a piece from steps, each of which appends some bytes and returns the position of the next. `start` writes
/// what precedes the first step.
pub(super) fn fill<P: Default + Serialize + DeserializeOwned>(
    position: &[u8],
    start: impl FnOnce(&mut Vec<u8>),
    mut step: impl FnMut(P, &mut Vec<u8>) -> Result<Option<P>, MissingChunk>,
) -> Result<Piece, MissingChunk> {
    let mut bytes = Vec::new();
    let mut next = Some(if position.is_empty() {
        start(&mut bytes);
        P::default()
    } else {
        postcard::from_bytes(position).map_err(|_| Unreadable)?
    });
    while let Some(position) = next.take_if(|_| bytes.len() < PIECE_BYTES) {
        next = step(position, &mut bytes)?;
    }
    let next = next.map(|position| postcard::to_vec(&position).expect("writing to a vector cannot fail"));
    Ok(Piece { bytes, next })
}
