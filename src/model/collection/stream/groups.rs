//! The inline encoding of a stream's consumer groups: each group's position, its consumers and its pending entries.
//!
//! ```text
//! varint groups, each:   varint length, name | last id | 0 or varint entries read + 1
//!                        varint consumers, each:  varint length, name | times (`consumer_times.rs`)
//!                        varint pending, each:    id | varint index of its consumer | varint milliseconds of its delivery | varint deliveries
//! ```
//!
//! Invariant: consumers are sorted by name, and pending entries by id.

use annulus_base::codec::{Reader, put_bytes, put_varint};

use crate::collection::Unreadable;
use crate::collection::stream::{ConsumerTimes, Stream, StreamId};

/// A consumer group.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ConsumerGroup<'a> {
    /// The group's name.
    pub name: &'a [u8],
    /// The greatest id delivered to any of its consumers.
    pub last: StreamId,
    /// The number of entries delivered to the group, if known.
    pub entries_read: Option<u64>,
    /// The group's consumers.
    pub consumers: Vec<Consumer<'a>>,
    /// The entries that were delivered but not acknowledged.
    pub pending: Vec<PendingEntry>,
}

/// A member of a consumer group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Consumer<'a> {
    /// The consumer's name.
    pub name: &'a [u8],
    /// When it was last seen and active.
    pub times: ConsumerTimes,
}

/// A delivered entry that has not been acknowledged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PendingEntry {
    /// The entry's id.
    pub id: StreamId,
    /// The index of the consumer that owns it.
    pub consumer: usize,
    /// The time of its last delivery, in milliseconds since the Unix epoch.
    pub delivered_ms: u64,
    /// The number of times it was delivered.
    pub deliveries: u64,
}

/// Decodes the groups of a stream.
///
/// # Errors
/// Fails if the bytes are malformed.
pub fn read<'a>(stream: &Stream<'a>) -> Result<Vec<ConsumerGroup<'a>>, Unreadable> {
    let mut reader = Reader::new(stream.groups);
    let mut groups = Vec::new();
    if reader.is_empty() {
        return Ok(groups);
    }
    for _ in 0..reader.varint()? {
        let (name, last, read) = (reader.prefixed()?, StreamId::read(&mut reader)?, reader.varint()?.checked_sub(1));
        let mut group = ConsumerGroup { name, last, entries_read: read, ..ConsumerGroup::default() };
        for _ in 0..reader.varint()? {
            group.consumers.push(Consumer { name: reader.prefixed()?, times: ConsumerTimes::read(&mut reader)? });
        }
        for _ in 0..reader.varint()? {
            let id = StreamId::read(&mut reader)?;
            let consumer = usize::try_from(reader.varint()?).ok();
            let consumer = consumer.filter(|index| *index < group.consumers.len()).ok_or(Unreadable)?;
            let (delivered_ms, deliveries) = (reader.varint()?, reader.varint()?);
            group.pending.push(PendingEntry { id, consumer, delivered_ms, deliveries });
        }
        groups.push(group);
    }
    reader.end()?;
    Ok(groups)
}

/// Appends the encoded groups. An empty list takes no bytes.
pub fn put(groups: &[ConsumerGroup<'_>], out: &mut Vec<u8>) {
    if groups.is_empty() {
        return;
    }
    put_varint(out, groups.len() as u64);
    for ConsumerGroup { name, last, entries_read: read, consumers, pending } in groups {
        put_bytes(out, name);
        last.put(out);
        put_varint(out, read.map_or(0, |read| read.wrapping_add(1)));
        put_varint(out, consumers.len() as u64);
        for consumer in consumers {
            put_bytes(out, consumer.name);
            consumer.times.put(out);
        }
        put_varint(out, pending.len() as u64);
        for PendingEntry { id, consumer, delivered_ms, deliveries } in pending {
            id.put(out);
            put_varint(out, *consumer as u64);
            put_varint(out, *delivered_ms);
            put_varint(out, *deliveries);
        }
    }
}

#[cfg(test)]
mod tests {
    use annulus_base::codec::any_bytes;

    use super::{Consumer, ConsumerGroup, PendingEntry, put, read};
    use crate::collection::stream::{ConsumerTimes, Stream, StreamId};

    fn id(ms: u64) -> StreamId {
        StreamId { ms, seq: 0 }
    }

    /// Builds a group whose consumers each have a last-seen time and one pending entry.
    fn group(last: u64, consumers: &[(&'static [u8], u64, u64)]) -> ConsumerGroup<'static> {
        let mut group = ConsumerGroup { name: b"g", last: id(last), entries_read: Some(2), ..ConsumerGroup::default() };
        for (consumer, (name, seen_ms, ms)) in consumers.iter().copied().enumerate() {
            group.consumers.push(Consumer { name, times: ConsumerTimes::active_at(seen_ms) });
            group.pending.push(PendingEntry { id: id(ms), consumer, delivered_ms: 9, deliveries: 1 });
        }
        group
    }

    fn bytes() -> Vec<u8> {
        let mut out = Vec::new();
        put(&[group(5, &[(b"a", 8, 4), (b"b", 9, 5)])], &mut out);
        out
    }

    #[test]
    fn group_encoding_is_stable() {
        let bytes = bytes();
        assert_eq!(bytes, b"\x01\x01g\x05\x00\x03\x02\x01a\x08\x01b\x09\x02\x04\x00\x00\x09\x01\x05\x00\x01\x09\x01");
        let groups = read(&Stream { groups: &bytes, ..Stream::default() }).expect("groups");
        let mut again = Vec::new();
        put(&groups, &mut again);
        assert_eq!(again, bytes);
    }

    #[test]
    fn any_bytes_are_read_without_a_panic() {
        any_bytes::check(vec![bytes()], |groups| drop(read(&Stream { groups, ..Stream::default() })));
    }
}
