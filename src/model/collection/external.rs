//! An *external* value: that of a hash field which is too long for its bucket. It lies in further chunks of the hash's chunk set.
//!
//! ```text
//! chunk (1 + number) * 2^32 + n   0x80 | the 64,000 bytes from offset 64,000 * n, or the rest of the value
//! ```
//!
//! Invariant: only a build adds such a value, and a hash that has one is never sent as an inline value. All replicas of a
//! version therefore give it the same number, so that an edit can refer to it.

use std::num::NonZeroU32;
use std::ops::Range;

use crate::collection::Unreadable;
use crate::collection::chunks::{ChunkAccess, MissingChunk};

/// Large, because deleting the value deletes each of its chunks.
pub const EXTERNAL_CHUNK_BYTES: usize = 64_000;
/// Keeps the numbers of chunks positive.
pub(super) const MAX_EXTERNAL_VALUES: u32 = 1 << 30;

/// Where an external value lies.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ExternalValue {
    pub(super) number: u32,
    pub(super) len: NonZeroU32,
}

impl ExternalValue {
    /// The length of the value.
    #[must_use]
    pub fn bytes(self) -> usize {
        self.len.get() as usize
    }

    /// The number of the chunk that has the byte at `offset`.
    #[must_use]
    pub fn chunk_at(self, offset: usize) -> i64 {
        ((i64::from(self.number) + 1) << 32) + (offset / EXTERNAL_CHUNK_BYTES) as i64
    }

    /// The numbers of all its chunks.
    pub(super) fn chunks(self) -> impl Iterator<Item = i64> {
        self.chunk_at(0)..=self.chunk_at(self.bytes() - 1)
    }

    /// Returns the bytes in `range`, as far as the value has them.
    ///
    /// # Errors
    /// Fails if a chunk is unavailable, or the result is too long for `chunks`.
    pub fn slice(self, range: Range<usize>, chunks: &mut impl ChunkAccess) -> Result<Vec<u8>, MissingChunk> {
        let (mut offset, end) = (range.start, range.end.min(self.bytes()));
        chunks.check_room(end.saturating_sub(offset))?;
        let mut out = Vec::with_capacity(end.saturating_sub(offset));
        while offset < end {
            let numbers = self.chunk_at(range.start)..=self.chunk_at(end - 1);
            let cell = chunks.read(self.chunk_at(offset)).inspect_err(|miss| {
                if *miss == MissingChunk::Missing {
                    chunks.request(numbers);
                }
            })?;
            let start = offset - offset % EXTERNAL_CHUNK_BYTES;
            let len = EXTERNAL_CHUNK_BYTES.min(self.bytes() - start);
            let bytes = cell.get(1..).filter(|bytes| bytes.len() == len).ok_or(Unreadable)?;
            out.extend_from_slice(&bytes[offset - start..len.min(end - start)]);
            offset = start + len;
        }
        Ok(out)
    }
}
