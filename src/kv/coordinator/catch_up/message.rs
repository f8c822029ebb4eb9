//! The requests by which a replica catches up with a large collection, and their answers.
//!
//! ```text
//! answer   flags u8: 1 sender is busy, 2 urgent | edits or chunks
//! edits    fence u64 | record, prefixed | has more u8 | count, varint | count x (dot | chunk set u64)
//!          | to the end: dot | base dot | edits, prefixed
//! chunks   is last u8 | [dot | header, prefixed] | to the end: number u64 | cell, prefixed
//! whole    to the end: fence u64 | record, prefixed         the answer about several small collections; it has no flags
//! dot      actor u64 | time u64
//! ```

use annulus_base::codec::{DecodeError, Reader, put_bytes, put_u64, put_varint};
use annulus_model::causality::{Actor, Dot, Record, Time};
use serde::{Deserialize, Serialize};

use crate::replica::{ChunkPage, EditPage, EditStep};

const IS_BUSY: u8 = 1;
const IS_URGENT: u8 = 2;

/// A request about the collection at some key.
#[derive(Serialize, Deserialize)]
pub(in crate::coordinator) enum CatchUpRequest {
    /// Send the record, with the steps that lead to it from one of these versions, each an actor and a time.
    Edits(Vec<(u64, u64)>),
    /// Send a page of the copy `id` of a chunk set.
    Chunks { id: u64, chunk_set: u64, page: u64 },
}

impl CatchUpRequest {
    pub(super) fn edits(known: &[Dot]) -> CatchUpRequest {
        CatchUpRequest::Edits(known.iter().map(|dot| (dot.actor.bits(), dot.time.0)).collect())
    }
}

/// What the sender says about itself in every answer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct SenderState {
    /// It is catching up in the same partition, or cannot run the partition's commands for another reason.
    pub(super) is_busy: bool,
    /// Clients wait for the receiver.
    pub(super) is_urgent: bool,
}

impl SenderState {
    /// Begins an answer.
    pub(super) fn encode(self) -> Vec<u8> {
        vec![u8::from(self.is_busy) * IS_BUSY + u8::from(self.is_urgent) * IS_URGENT]
    }

    /// Returns the state and the rest of an answer.
    pub(super) fn decode(answer: &[u8]) -> Option<(SenderState, &[u8])> {
        let (flags, rest) = answer.split_first()?;
        Some((SenderState { is_busy: flags & IS_BUSY != 0, is_urgent: flags & IS_URGENT != 0 }, rest))
    }
}

pub(super) fn dot_of(actor: u64, time: u64) -> Dot {
    Dot::new(Actor::from_bits(actor), Time(time))
}

fn put_dot(out: &mut Vec<u8>, dot: Dot) {
    put_u64(out, dot.actor.bits());
    put_u64(out, dot.time.0);
}

fn read_dot(reader: &mut Reader<'_>) -> Result<Dot, DecodeError> {
    Ok(dot_of(reader.u64()?, reader.u64()?))
}

pub(super) fn put_edits(out: &mut Vec<u8>, fence: Time, page: &EditPage) {
    put_u64(out, fence.0);
    put_bytes(out, &page.record);
    out.push(u8::from(page.has_more));
    put_varint(out, page.chunk_sets.len() as u64);
    for (dot, chunk_set) in &page.chunk_sets {
        put_dot(out, *dot);
        put_u64(out, *chunk_set);
    }
    for step in &page.steps {
        put_dot(out, step.dot);
        put_dot(out, step.base);
        put_bytes(out, &step.edits);
    }
}

pub(super) fn read_edits(bytes: &[u8]) -> Result<(Time, EditPage), DecodeError> {
    let reader = &mut Reader::new(bytes);
    let fence = Time(reader.u64()?);
    let record = reader.prefixed()?.to_vec();
    let has_more = reader.u8()? != 0;
    let mut page = EditPage { record, has_more, ..EditPage::default() };
    for _ in 0..reader.varint()? {
        page.chunk_sets.push((read_dot(reader)?, reader.u64()?));
    }
    while !reader.is_empty() {
        page.steps.push(EditStep { dot: read_dot(reader)?, base: read_dot(reader)?, edits: reader.prefixed()?.into() });
    }
    Ok((fence, page))
}

pub(super) fn put_chunks(out: &mut Vec<u8>, page: &ChunkPage) {
    out.push(u8::from(page.end.is_some()));
    if let Some((dot, header)) = &page.end {
        put_dot(out, *dot);
        put_bytes(out, header);
    }
    for (number, chunk) in &page.chunks {
        put_u64(out, number.cast_unsigned());
        put_bytes(out, chunk);
    }
}

pub(super) fn read_chunks(bytes: &[u8]) -> Result<ChunkPage, DecodeError> {
    let reader = &mut Reader::new(bytes);
    let mut page = ChunkPage::default();
    if reader.u8()? != 0 {
        page.end = Some((read_dot(reader)?, reader.prefixed()?.to_vec()));
    }
    while !reader.is_empty() {
        page.chunks.insert(reader.u64()?.cast_signed(), reader.prefixed()?.to_vec());
    }
    Ok(page)
}

pub(super) fn put_whole(out: &mut Vec<u8>, fence: Time, record: &[u8]) {
    put_u64(out, fence.0);
    put_bytes(out, record);
}

/// Returns the records with their fences, or `None` if the bytes are malformed.
pub(super) fn read_whole(bytes: &[u8]) -> Option<Vec<(Record, Time)>> {
    let mut reader = Reader::new(bytes);
    let mut records = Vec::new();
    while !reader.is_empty() {
        let fence = Time(reader.u64().ok()?);
        records.push((Record::decode(reader.prefixed().ok()?.to_vec()).ok()?, fence));
    }
    Some(records)
}

#[cfg(test)]
mod tests {
    use annulus_base::codec::any_bytes;
    use annulus_model::causality::{RecordDraft, RecordView, Time};

    use super::{dot_of, put_chunks, put_edits, put_whole, read_chunks, read_edits, read_whole};
    use crate::replica::{ChunkPage, EditPage, EditStep};

    #[test]
    fn whole_records_round_trip_and_arbitrary_bytes_decode_to_a_bounded_size() {
        let record = RecordDraft::from_record(&RecordView::default()).to_record();
        let mut bytes = Vec::new();
        [Time(3), Time(4)].into_iter().for_each(|fence| put_whole(&mut bytes, fence, record.as_bytes()));
        assert_eq!(read_whole(&bytes), Some(vec![(record.clone(), Time(3)), (record, Time(4))]));
        assert_eq!(read_whole(&bytes[..bytes.len() - 1]), None);
        any_bytes::check(vec![bytes], |bytes| assert!(8 * read_whole(bytes).map_or(0, |all| all.len()) <= bytes.len()));
    }

    #[test]
    fn pages_round_trip_and_arbitrary_bytes_decode_to_a_bounded_size() {
        let dot = dot_of(1, 9);
        let base = dot_of(2, 7);
        let steps = vec![EditStep { dot, base, edits: [1, 2].into() }];
        let edits = EditPage { record: vec![3], chunk_sets: vec![(dot, 4)], steps, has_more: true };
        let chunks = ChunkPage { chunks: [(-5, vec![6]), (8, Vec::new())].into(), end: Some((dot, vec![7])) };
        let mut first = Vec::new();
        let mut second = Vec::new();
        put_edits(&mut first, Time(5), &edits);
        put_chunks(&mut second, &chunks);
        assert_eq!((read_edits(&first).ok(), read_chunks(&second).ok()), (Some((Time(5), edits)), Some(chunks)));
        any_bytes::check(vec![first, second], |bytes| {
            let steps = read_edits(bytes).map_or(0, |(_, page)| page.steps.len() + page.chunk_sets.len());
            let chunks = read_chunks(bytes).map_or(0, |page| page.chunks.len());
            assert!(8 * steps.max(chunks) <= bytes.len());
        });
    }
}
