//! Verifies a large collection against its header, and computes a digest of its elements.
//!
//! Invariant: the digest is a sum over the elements, so it does not depend on how a replica has divided them into chunks.

use annulus_base::types::ValueKind;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::collection::chunks::{ChunkAccess, MissingChunk};
use crate::collection::list::large::LargeList;
use crate::collection::map::large::BucketWalk;
use crate::collection::sorted::{LargeSortedSet, SortedSet};
use crate::collection::stream::LargeStream;
use crate::collection::string::ChunkedString;
use crate::collection::{Element, ExternalValue, HashCodec, LargeMap, SetCodec, Unreadable};

/// What one step reads of a tree or a string. A string's digest depends on it.
const STEP_BYTES: usize = 64_000;
/// Reading does not depend on the inline limit.
const ANY_INLINE_LIMIT: usize = 4096;

enum Collection {
    Set(LargeMap<SetCodec>),
    Hash(LargeMap<HashCodec>),
    SortedSet(LargeSortedSet),
    List(LargeList),
    Stream(LargeStream),
    String(ChunkedString),
}

/// A digest that is computed in steps.
pub struct ElementDigest {
    collection: Collection,
    expired_until_ms: u64,
    buckets: BucketWalk,
    /// The next index, rank or offset.
    index: usize,
    /// The next chunk of a list.
    chunk: i64,
    /// The external values of the last bucket that remain to be read, each with the hash of its field.
    external: Vec<(u64, ExternalValue)>,
    sum: u64,
    /// The sum over the buckets of a sorted set, which must equal that over its tree.
    bucket_sum: u64,
}

impl ElementDigest {
    /// Begins the digest of the collection with this header. It leaves out the fields that expire by
    /// `expired_until_ms`, because each replica removes those at its own pace.
    ///
    /// # Errors
    /// Fails if the header cannot be decoded.
    pub fn new(kind: ValueKind, header: &[u8], expired_until_ms: u64) -> Result<ElementDigest, Unreadable> {
        let collection = match kind {
            ValueKind::Set => Collection::Set(LargeMap::read(header, ANY_INLINE_LIMIT)?),
            ValueKind::Hash => Collection::Hash(LargeMap::read(header, ANY_INLINE_LIMIT)?),
            ValueKind::SortedSet => Collection::SortedSet(LargeSortedSet::read(header, ANY_INLINE_LIMIT)?),
            ValueKind::List => Collection::List(LargeList::read(header, ANY_INLINE_LIMIT)?),
            ValueKind::Stream => Collection::Stream(LargeStream::read(header, ANY_INLINE_LIMIT)?),
            ValueKind::ChunkedString => Collection::String(ChunkedString::read(header)?),
            ValueKind::String | ValueKind::Json => return Err(Unreadable),
        };
        let (buckets, external) = Default::default();
        Ok(ElementDigest { collection, expired_until_ms, buckets, external, index: 0, chunk: 0, sum: 0, bucket_sum: 0 })
    }

    /// Reads one more chunk, or a few. Returns the digest after the last one.
    ///
    /// # Errors
    /// Fails if a chunk is unavailable, or the chunks do not match the header. The digest must then be discarded.
    pub fn step(&mut self, chunks: &mut impl ChunkAccess) -> Result<Option<u64>, MissingChunk> {
        let ElementDigest { collection, expired_until_ms, buckets, index, chunk, external, sum, bucket_sum } = self;
        if let Some(&(seed, value)) = external.last() {
            add(sum, seed.wrapping_add(*index as u64), &value.slice(*index..*index + STEP_BYTES, chunks)?);
            *index += STEP_BYTES;
            if *index >= value.bytes() {
                (_, *index) = (external.pop(), 0);
            }
            return Ok((buckets.is_done && external.is_empty()).then_some(*sum));
        }
        let add_field = |field: Element<'_>| {
            if field.expiry.is_none_or(|expiry| expiry > *expired_until_ms) {
                let seed = xxh3_64_with_seed(field.name, field.expiry.unwrap_or(0));
                add(sum, seed, field.value);
                external.extend(field.external.map(|value| (seed, value)));
            }
        };
        let is_done = match collection {
            Collection::Set(set) => set.verify_bucket(buckets, chunks, add_field).map(|()| buckets.is_done)?,
            Collection::Hash(hash) => hash.verify_bucket(buckets, chunks, add_field).map(|()| buckets.is_done)?,
            Collection::SortedSet(set) if !buckets.is_done => {
                set.verify_bucket(buckets, chunks, |score, member| add_scored(bucket_sum, score, member))?;
                false
            }
            Collection::SortedSet(set) if *index < set.len() => {
                let slice = set.slice_within((*index..set.len(), STEP_BYTES), chunks)?;
                let members = SortedSet::read(&slice).ok().filter(|members| members.len() > 0).ok_or(Unreadable)?;
                members.elements().try_for_each(|it| it.map(|it| add_scored(sum, it.score, it.member)))?;
                *index += members.len();
                false
            }
            Collection::SortedSet(_) if sum == bucket_sum => true,
            Collection::SortedSet(_) => return Err(MissingChunk::Unreadable),
            Collection::List(list) => {
                let next = list.visit_part((*index, *chunk), chunks, |element| {
                    add(sum, *index as u64, element);
                    *index += 1;
                })?;
                match next {
                    Some((_, next)) => *chunk = next,
                    None if *index == list.count() => {}
                    None => return Err(MissingChunk::Unreadable),
                }
                next.is_none()
            }
            Collection::Stream(stream) => {
                let next =
                    stream.visit_rows_from(*index, STEP_BYTES, chunks, |score, row| add_scored(sum, score, row))?;
                *index = next.unwrap_or_default();
                next.is_none()
            }
            Collection::String(string) => {
                add(sum, *index as u64, &string.slice(*index..*index + STEP_BYTES, chunks)?);
                *index += STEP_BYTES;
                *index >= string.bytes()
            }
        };
        Ok((is_done && external.is_empty()).then_some(*sum))
    }
}

fn add(sum: &mut u64, seed: u64, bytes: &[u8]) {
    *sum = sum.wrapping_add(xxh3_64_with_seed(bytes, seed));
}

fn add_scored(sum: &mut u64, score: f64, member: &[u8]) {
    // Adding zero turns -0 into 0.
    add(sum, (score + 0.0).to_bits(), member);
}
