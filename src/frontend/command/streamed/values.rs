//! The long values within a streamed reply. A step only marks their places, and their bytes are read as the pages are sent.

use std::collections::VecDeque;
use std::ops::Range;

use annulus_kv::replica::ViewChunks;
use annulus_model::collection::chunks::MissingChunk;
use annulus_model::collection::string::ChunkedString;
use annulus_model::collection::{EXTERNAL_CHUNK_BYTES, Element, ExternalValue};
use annulus_resp::Reply;

/// The bytes of a value that are read at a time.
const PART_BYTES: usize = 4 * EXTERNAL_CHUNK_BYTES;

#[derive(Clone, Copy)]
enum Source {
    String(ChunkedString),
    Field(ExternalValue),
}

struct LongValue {
    source: Source,
    /// The bytes that remain to be written.
    left: Range<usize>,
    /// Its place in the page of its step.
    offset: usize,
    /// What that step has written between it and the next value.
    following: Vec<u8>,
}

/// The long values of the last step that are not completely written.
#[derive(Default)]
pub(in crate::command) struct LongValues(VecDeque<LongValue>);

impl LongValues {
    /// Writes the value of `field` as a bulk string.
    pub(in crate::command) fn write_field(&mut self, field: Element<'_>, reply: &mut Reply<'_>) {
        match field.external {
            Some(value) => self.write(Source::Field(value), 0..value.bytes(), reply),
            None => reply.bulk(field.value),
        }
    }

    /// Writes a `range` within `string` as a bulk string.
    pub(in crate::command) fn write_string(
        &mut self,
        string: ChunkedString,
        range: Range<usize>,
        reply: &mut Reply<'_>,
    ) {
        self.write(Source::String(string), range, reply);
    }

    fn write(&mut self, source: Source, left: Range<usize>, reply: &mut Reply<'_>) {
        reply.raw(format!("${}\r\n", left.len()).as_bytes());
        self.0.push_back(LongValue { source, left, offset: reply.buffered_bytes(), following: Vec::new() });
        reply.raw(b"\r\n");
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Takes what a step has written to `page` after the place of its first value.
    pub(super) fn take_following(&mut self, page: &mut Vec<u8>) {
        self.0.iter_mut().rev().for_each(|value| value.following = page.split_off(value.offset));
    }

    /// Appends the next part of the first value, and what follows its end.
    pub(super) fn write_next(&mut self, chunks: &mut ViewChunks<'_>, page: &mut Vec<u8>) -> Result<(), MissingChunk> {
        let Some(LongValue { source, left, following, .. }) = self.0.front_mut() else { return Ok(()) };
        let part = left.start..left.end.min(left.start + PART_BYTES);
        left.start = part.end;
        page.append(&mut match source {
            Source::String(string) => string.slice(part, chunks)?,
            Source::Field(value) => value.slice(part, chunks)?,
        });
        if left.start == left.end {
            page.append(following);
            self.0.pop_front();
        }
        Ok(())
    }
}
