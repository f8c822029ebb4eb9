//! Streams: entries with increasing ids, and the state of their consumer groups.
//!
//! ```text
//! varint 2 * count | last id | varint entries ever added | greatest id that was deleted
//! varint length, groups
//! each entry:   id | varint fields | (varint length, name | varint length, value) ..
//! id:           varint milliseconds | varint number
//! ```
//!
//! That is the inline encoding; `large.rs` has the large one. Commands read both through a [`StreamView`], and describe
//! their updates to either as [`StreamChanges`].
//!
//! Invariant: entries are sorted by id, and none is above the last id. A stream without entries is still a value.

mod changes;
mod consumer_times;
pub mod groups;
mod lag;
mod large;
mod rows;
#[cfg(test)]
mod tests;
mod view;

pub(crate) use changes::longest_row;
pub use changes::{GroupRows, StreamChanges};
pub use consumer_times::ConsumerTimes;
pub use lag::StreamTotals;
pub use large::LargeStream;
pub(crate) use large::large_stream_size;
pub use large::stored_bytes;
pub use rows::{ConsumerRow, GroupRow, NameTag, PendingRow, StreamRows};
pub use view::{PendingOwner, StreamView};

use annulus_base::codec::{Reader, put_bytes, put_varint};

use crate::collection::Unreadable;

/// The id of an entry.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct StreamId {
    /// Milliseconds since the Unix epoch, or any number that the writer chose.
    pub ms: u64,
    /// The sequence number, which distinguishes ids with the same milliseconds.
    pub seq: u64,
}

impl StreamId {
    /// The greatest id.
    pub const MAX: StreamId = StreamId { ms: u64::MAX, seq: u64::MAX };

    /// The bounds of the range that contains all ids.
    pub const ALL: (StreamId, StreamId) = (StreamId { ms: 0, seq: 0 }, StreamId::MAX);

    /// Returns the next id, if there is one.
    #[must_use]
    pub fn next(self) -> Option<StreamId> {
        match self.seq.checked_add(1) {
            Some(number) => Some(StreamId { seq: number, ..self }),
            None => self.ms.checked_add(1).map(|ms| StreamId { ms, seq: 0 }),
        }
    }

    /// Returns the previous id, if there is one.
    #[must_use]
    pub fn previous(self) -> Option<StreamId> {
        match self.seq.checked_sub(1) {
            Some(number) => Some(StreamId { seq: number, ..self }),
            None => self.ms.checked_sub(1).map(|ms| StreamId { ms, seq: u64::MAX }),
        }
    }

    pub(super) fn read(reader: &mut Reader<'_>) -> Result<StreamId, Unreadable> {
        Ok(StreamId { ms: reader.varint()?, seq: reader.varint()? })
    }

    pub(super) fn put(self, out: &mut Vec<u8>) {
        put_varint(out, self.ms);
        put_varint(out, self.seq);
    }
}

/// A zero-copy view of an inline stream.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Stream<'a> {
    /// Number of entries.
    pub count: usize,
    /// The greatest id that the stream has ever had.
    pub last: StreamId,
    /// The number of entries ever added.
    pub added: u64,
    /// The greatest id deleted with XDEL.
    pub max_deleted: StreamId,
    /// The encoded consumer groups; see `groups.rs`.
    pub groups: &'a [u8],
    /// The encoded entries; see [`entries`].
    pub entries: &'a [u8],
}

/// A stream entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StreamEntry<'a> {
    /// The entry's id.
    pub id: StreamId,
    fields: usize,
    /// The encoded fields and values, alternating.
    bytes: &'a [u8],
    /// The entry's byte range within the encoded entries.
    start: usize,
    end: usize,
}

impl<'a> StreamEntry<'a> {
    /// Iterates over the fields and values, alternating.
    pub fn fields_and_values(&self) -> impl ExactSizeIterator<Item = &'a [u8]> + use<'a> {
        let mut reader = Reader::new(self.bytes);
        // Cannot fail: they were validated when the entry was read.
        (0..2 * self.fields).map(move |_| reader.prefixed().unwrap_or_default())
    }

    /// Returns the entry's bytes within `all`, the entries that it was read from.
    fn bytes_in(&self, all: &'a [u8]) -> &'a [u8] {
        all.get(self.start..self.end).unwrap_or_default()
    }
}

/// A stream's entries, sorted by id for lookup.
#[derive(Debug)]
pub struct EntryIndex<'a>(Vec<StreamEntry<'a>>);

impl<'a> EntryIndex<'a> {
    /// Indexes all entries in `bytes`, for many lookups by id.
    ///
    /// # Errors
    /// Fails if an entry cannot be decoded.
    pub fn new(bytes: &'a [u8]) -> Result<EntryIndex<'a>, Unreadable> {
        entries(bytes).collect::<Result<Vec<_>, _>>().map(EntryIndex)
    }

    /// The entry with this id.
    #[must_use]
    pub fn find(&self, id: StreamId) -> Option<&StreamEntry<'a>> {
        let index = self.0.binary_search_by(|entry| entry.id.cmp(&id)).ok()?;
        self.0.get(index)
    }
}

/// The trimming strategy of XTRIM and XADD.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StreamTrim {
    /// MAXLEN: keep this many entries.
    MaxLen(u64),
    /// MINID: keep the entries from this id on.
    MinId(StreamId),
}

impl StreamTrim {
    /// The most entries in one Redis stream node. Approximate trimming removes only whole nodes.
    pub const NODE_ENTRIES: usize = 100;
    /// The size limit of a node with several entries.
    const NODE_BYTES: usize = 4096;
}

/// Iterates over the entries in `bytes`, in order. An error ends the iteration.
pub fn entries(bytes: &[u8]) -> impl Iterator<Item = Result<StreamEntry<'_>, Unreadable>> {
    let mut reader = Reader::new(bytes);
    std::iter::from_fn(move || {
        if reader.is_empty() {
            return None;
        }
        let entry = read_entry(&mut reader, bytes);
        if entry.is_err() {
            reader.rest();
        }
        Some(entry)
    })
}

fn read_entry<'a>(reader: &mut Reader<'a>, all: &'a [u8]) -> Result<StreamEntry<'a>, Unreadable> {
    let start = reader.offset();
    let id = StreamId::read(reader)?;
    let fields = usize::try_from(reader.varint()?).ok().filter(|fields| *fields <= reader.remaining());
    let (fields, first) = (fields.ok_or(Unreadable)?, reader.offset());
    for _ in 0..2 * fields {
        reader.prefixed()?;
    }
    let end = reader.offset();
    Ok(StreamEntry { id, fields, bytes: all.get(first..end).unwrap_or_default(), start, end })
}

/// Appends an entry.
pub fn put_entry<'w>(id: StreamId, words: impl ExactSizeIterator<Item = &'w [u8]>, out: &mut Vec<u8>) {
    id.put(out);
    put_varint(out, words.len() as u64 / 2);
    words.for_each(|word| put_bytes(out, word));
}

impl<'a> Stream<'a> {
    /// Decodes a stream's header.
    ///
    /// # Errors
    /// Fails if the header is invalid.
    pub fn read(value: &'a [u8]) -> Result<Self, Unreadable> {
        let mut reader = Reader::new(value);
        let doubled = reader.varint()?;
        let count = usize::try_from(doubled / 2).ok().filter(|_| doubled % 2 == 0).ok_or(Unreadable)?;
        let (last, added, deleted) = (StreamId::read(&mut reader)?, reader.varint()?, StreamId::read(&mut reader)?);
        let (groups, entries) = (reader.prefixed()?, reader.rest());
        if count > entries.len() {
            return Err(Unreadable);
        }
        Ok(Stream { count, last, added, max_deleted: deleted, groups, entries })
    }

    /// Appends the stream.
    pub fn put(&self, out: &mut Vec<u8>) {
        out.reserve(self.entries.len() + self.groups.len() + 64);
        put_varint(out, 2 * self.count as u64);
        self.last.put(out);
        put_varint(out, self.added);
        self.max_deleted.put(out);
        put_bytes(out, self.groups);
        out.extend_from_slice(self.entries);
    }

    /// Returns the id of the first entry, or the lowest id if there is none.
    ///
    /// # Errors
    /// Fails if the entry cannot be decoded.
    pub fn first(&self) -> Result<StreamId, Unreadable> {
        Ok(self.entries().next().transpose()?.map_or(StreamId::default(), |entry| entry.id))
    }

    /// Iterates over all entries. An error ends the iteration.
    pub fn entries(&self) -> impl Iterator<Item = Result<StreamEntry<'a>, Unreadable>> + use<'a> {
        entries(self.entries)
    }

    /// Returns the bytes and the count of the entries in an inclusive range of ids. Takes the first `limit` of them, or
    /// the last `limit` in reverse mode.
    ///
    /// # Errors
    /// Fails if an entry cannot be decoded.
    pub(crate) fn range(
        &self,
        (from, to): (StreamId, StreamId),
        limit: usize,
        is_reverse: bool,
    ) -> Result<(&'a [u8], usize), Unreadable> {
        let mut ranges = std::collections::VecDeque::new();
        for entry in self.entries() {
            let entry = entry?;
            if entry.id > to || !is_reverse && ranges.len() >= limit {
                break;
            }
            if entry.id >= from {
                ranges.push_back((entry.start, entry.end));
                if ranges.len() > limit {
                    ranges.pop_front();
                }
            }
        }
        let ends = ranges.front().zip(ranges.back()).map(|((start, _), (_, end))| *start..*end);
        Ok((ends.and_then(|range| self.entries.get(range)).unwrap_or_default(), ranges.len()))
    }

    /// Returns the stream with its entries replaced.
    #[must_use]
    pub(crate) fn with_entries<'b>(&self, count: usize, entries: &'b [u8]) -> Stream<'b>
    where
        'a: 'b,
    {
        Stream {
            count,
            last: self.last,
            added: self.added,
            max_deleted: self.max_deleted,
            groups: self.groups,
            entries,
        }
    }
}
