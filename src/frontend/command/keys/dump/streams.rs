//! Encodes and decodes streams in Redis's RDB format.
//!
//! ```text
//! stream     nodes, each: id, listpack | entries | last id | groups
//!            since 7.0, after the last id: first id | greatest deleted id | entries ever added
//!            since 8.6, after the groups: the state of idempotent producers, which is ignored
//! group      name | last id | since 7.0: entries read | pending, each: id, time, deliveries | consumers
//!            since 8.8, after the consumers: ids that XNACK has released
//! consumer   name | seen time | since 7.2: active time | ids of its pending entries
//! listpack   entries | deleted entries | field count | field .. | 0 | entry ..
//! entry      flags | id minus the node's id | [field count] | ([field] | value) .. | count of this entry's earlier elements
//! ```
//!
//! The format of Redis 7.0 is written; all formats up to that of 8.8 are read.
//!
//! Invariant: a decoded stream never exceeds the limit, and its IDs are strictly increasing.

use std::collections::BTreeMap;

use annulus_base::codec::{Reader, put_bytes};
use annulus_model::collection::Unreadable;
use annulus_model::collection::stream::groups::{self, Consumer, ConsumerGroup, PendingEntry};
use annulus_model::collection::stream::{ConsumerTimes, Stream, StreamEntry, StreamId, StreamTotals, put_entry};
use annulus_resp::parse_i64;

use crate::command::keys::dump::packed::{self, ListpackWriter};
use crate::command::keys::dump::payload::{PayloadError, put_length, put_string, read_len, read_string};

/// The stream type of Redis 5.0 and 6.
pub(super) const STREAM_V1: u8 = 15;
/// The stream type of Redis 7.0.
pub(super) const STREAM_V2: u8 = 19;
/// The stream type of Redis 7.2.
pub(super) const STREAM_V3: u8 = 21;
/// The stream type of Redis 8.6.
pub(super) const STREAM_V4: u8 = 26;
/// The stream type of Redis 8.8.
pub(super) const STREAM_V5: u8 = 27;

// Flags of an entry.
const DELETED: i64 = 1;
const SAME_FIELDS: i64 = 2;

/// A node is full at this many entries or bytes.
const NODE_ENTRIES: i64 = 100;
pub(super) const NODE_BYTES: usize = 4096;

/// The value for an unknown count of entries read.
const UNKNOWN: u64 = u64::MAX;

/// Appends the RDB type and the encoded value of a stream.
pub(super) fn put(value: &[u8], out: &mut Vec<u8>) -> Result<(), Unreadable> {
    let stream = Stream::read(value)?;
    out.push(STREAM_V2);
    let (mut nodes, mut count, mut open) = (Vec::new(), 0, None::<ListpackNode<'_>>);
    for entry in stream.entries() {
        let entry = entry?;
        if let Some(full) = open.take_if(|node| node.is_full()) {
            full.put(&mut nodes);
        }
        let node = open.get_or_insert_with(|| {
            count += 1;
            ListpackNode { first: entry, count: 0, entries: ListpackWriter::default() }
        });
        node.push(&entry);
    }
    if let Some(last) = open {
        last.put(&mut nodes);
    }
    put_length(count, out);
    out.extend_from_slice(&nodes);
    let (Stream { count, last, added, max_deleted, .. }, groups) = (stream, groups::read(&stream)?);
    put_totals(&StreamTotals { count, first: stream.first()?, last, added, max_deleted }, groups.len(), out);
    groups.iter().for_each(|group| put_group(group, out));
    Ok(())
}

/// Appends one node with these entries, unless there are none.
pub(super) fn put_node(entries: &[StreamEntry<'_>], out: &mut Vec<u8>) {
    let Some(first) = entries.first() else { return };
    let mut node = ListpackNode { first: *first, count: 0, entries: ListpackWriter::default() };
    entries.iter().for_each(|entry| node.push(entry));
    node.put(out);
}

/// Appends what lies between the nodes and the first group.
pub(super) fn put_totals(totals: &StreamTotals, groups: usize, out: &mut Vec<u8>) {
    put_length(totals.count as u64, out);
    for id in [totals.last, totals.first, totals.max_deleted] {
        put_id(id, out);
    }
    put_length(totals.added, out);
    put_length(groups as u64, out);
}

/// The entries of one listpack.
struct ListpackNode<'a> {
    first: StreamEntry<'a>,
    count: i64,
    entries: ListpackWriter,
}

impl ListpackNode<'_> {
    fn is_full(&self) -> bool {
        self.count >= NODE_ENTRIES || self.entries.len() >= NODE_BYTES
    }

    fn push(&mut self, entry: &StreamEntry<'_>) {
        let (pack, fields) = (&mut self.entries, entry.fields_and_values().len() as i64 / 2);
        let is_same = entry.fields_and_values().step_by(2).eq(self.first.fields_and_values().step_by(2));
        pack.push_number(if is_same { SAME_FIELDS } else { 0 });
        pack.push_number(entry.id.ms.wrapping_sub(self.first.id.ms) as i64);
        pack.push_number(entry.id.seq.wrapping_sub(self.first.id.seq) as i64);
        if is_same {
            entry.fields_and_values().skip(1).step_by(2).for_each(|value| pack.push(value));
            pack.push_number(3 + fields);
        } else {
            pack.push_number(fields);
            entry.fields_and_values().for_each(|word| pack.push(word));
            pack.push_number(4 + 2 * fields);
        }
        self.count += 1;
    }

    fn put(&self, out: &mut Vec<u8>) {
        let (mut node, names) = (ListpackWriter::default(), self.first.fields_and_values().step_by(2));
        [self.count, 0, names.len() as i64].into_iter().for_each(|number| node.push_number(number));
        names.for_each(|name| node.push(name));
        node.push_number(0);
        node.append(&self.entries);
        put_string(&id_bytes(self.first.id), out);
        put_string(&node.to_bytes(), out);
    }
}

/// Encodes an ID big-endian, so that the bytes sort like the IDs.
pub(super) fn id_bytes(id: StreamId) -> Vec<u8> {
    [id.ms.to_be_bytes(), id.seq.to_be_bytes()].concat()
}

fn put_id(id: StreamId, out: &mut Vec<u8>) {
    put_length(id.ms, out);
    put_length(id.seq, out);
}

/// Appends a group's name, last id and entries read, and the number of its pending entries.
pub(super) fn put_group_header((name, last, read): (&[u8], StreamId, Option<u64>), pending: usize, out: &mut Vec<u8>) {
    put_string(name, out);
    put_id(last, out);
    put_length(read.unwrap_or(UNKNOWN), out);
    put_length(pending as u64, out);
}

pub(super) fn put_pending(id: StreamId, delivered_ms: u64, deliveries: u64, out: &mut Vec<u8>) {
    out.extend_from_slice(&id_bytes(id));
    out.extend_from_slice(&delivered_ms.to_le_bytes());
    put_length(deliveries, out);
}

pub(super) fn put_consumer_header(name: &[u8], seen_ms: u64, pending: usize, out: &mut Vec<u8>) {
    put_string(name, out);
    out.extend_from_slice(&seen_ms.to_le_bytes());
    put_length(pending as u64, out);
}

fn put_group(group: &ConsumerGroup<'_>, out: &mut Vec<u8>) {
    put_group_header((group.name, group.last, group.entries_read), group.pending.len(), out);
    let mut taken: BTreeMap<usize, Vec<StreamId>> = BTreeMap::new();
    for pending in &group.pending {
        put_pending(pending.id, pending.delivered_ms, pending.deliveries, out);
        taken.entry(pending.consumer).or_default().push(pending.id);
    }
    put_length(group.consumers.len() as u64, out);
    for (index, consumer) in group.consumers.iter().enumerate() {
        let ids = taken.remove(&index).unwrap_or_default();
        put_consumer_header(consumer.name, consumer.times.seen_ms, ids.len(), out);
        ids.into_iter().for_each(|id| out.extend_from_slice(&id_bytes(id)));
    }
}

/// Decodes a stream of RDB type `code` into at most `limit` bytes.
///
/// # Errors
/// [`PayloadError`].
pub(super) fn read(code: u8, reader: &mut Reader<'_>, limit: usize) -> Result<Vec<u8>, PayloadError> {
    let decoded = read_nodes(reader, limit)?;
    let (count, last) = (read_len(reader)?, read_id(reader)?);
    let (deleted, added) = match code {
        STREAM_V1 => (StreamId::default(), count),
        _ => {
            read_id(reader)?;
            (read_id(reader)?, read_len(reader)?)
        }
    };
    if count != decoded.count as u64 || last < decoded.last {
        return Err(PayloadError::Format);
    }
    let groups = read_groups(code, reader, limit)?;
    let stream =
        Stream { count: decoded.count, last, added, max_deleted: deleted, groups: &groups, entries: &decoded.entries };
    let mut out = Vec::new();
    stream.put(&mut out);
    Ok(out)
}

/// Reads a count and that many nodes, and returns their entries.
pub(super) fn read_entries(reader: &mut Reader<'_>, limit: usize) -> Result<Vec<u8>, PayloadError> {
    read_nodes(reader, limit).map(|decoded| decoded.entries)
}

fn read_nodes(reader: &mut Reader<'_>, limit: usize) -> Result<DecodedEntries, PayloadError> {
    let mut decoded = DecodedEntries { entries: Vec::new(), count: 0, last: StreamId::default(), limit };
    for _ in 0..read_len(reader)? {
        let (id, node) = (read_string(reader, limit)?, read_string(reader, limit)?);
        let id = read_id_bytes(&mut Reader::new(&id)).ok_or(PayloadError::Format)?;
        read_node(id, &node, &mut decoded).ok_or_else(|| decoded.error())?;
    }
    Ok(decoded)
}

/// The entries decoded so far.
struct DecodedEntries {
    entries: Vec<u8>,
    count: usize,
    last: StreamId,
    limit: usize,
}

impl DecodedEntries {
    fn add(&mut self, id: StreamId, words: &[&[u8]]) -> Option<()> {
        let is_ascending = self.count == 0 || id > self.last;
        put_entry(id, words.iter().copied(), &mut self.entries);
        (self.count, self.last) = (self.count + 1, id);
        (is_ascending && self.entries.len() <= self.limit).then_some(())
    }

    /// Returns the reason why decoding stopped.
    fn error(&self) -> PayloadError {
        let bytes = self.entries.len();
        if bytes > self.limit { PayloadError::TooLarge { bytes: bytes as u64 } } else { PayloadError::Format }
    }
}

/// Reads the elements of a listpack one by one.
struct ElementReader<'a>(Reader<'a>);

impl<'a> ElementReader<'a> {
    fn element(&mut self) -> Option<&'a [u8]> {
        self.0.prefixed().ok()
    }

    fn number(&mut self) -> Option<i64> {
        parse_i64(self.element()?)
    }

    /// Reads a count of following elements, each of which takes at least one byte.
    fn count(&mut self) -> Option<usize> {
        usize::try_from(self.number()?).ok().filter(|count| *count <= self.0.remaining())
    }

    fn elements(&mut self, count: usize) -> Option<Vec<&'a [u8]>> {
        (0..count).map(|_| self.element()).collect()
    }
}

fn read_node(first: StreamId, node: &[u8], decoded: &mut DecodedEntries) -> Option<()> {
    let mut bytes = Vec::new();
    packed::listpack(node, &mut |element| {
        put_bytes(&mut bytes, element);
        Some(())
    })?;
    let mut words = ElementReader(Reader::new(&bytes));
    let (live, deleted, fields) = (words.count()?, words.count()?, words.count()?);
    let names = words.elements(fields)?;
    (words.number()? == 0).then_some(())?;
    for _ in 0..live + deleted {
        let flags = words.number()?;
        let (ms, number) = (words.number()? as u64, words.number()? as u64);
        let id = StreamId { ms: first.ms.wrapping_add(ms), seq: first.seq.wrapping_add(number) };
        let pairs = if flags & SAME_FIELDS == 0 {
            let fields = words.count()?;
            words.elements(2 * fields)?
        } else {
            let values = words.elements(fields)?;
            names.iter().copied().zip(values).flat_map(|(name, value)| [name, value]).collect()
        };
        words.number()?;
        if flags & DELETED == 0 {
            decoded.add(id, &pairs)?;
        }
    }
    words.0.is_empty().then_some(())
}

fn read_id(reader: &mut Reader<'_>) -> Result<StreamId, PayloadError> {
    Ok(StreamId { ms: read_len(reader)?, seq: read_len(reader)? })
}

fn read_id_bytes(reader: &mut Reader<'_>) -> Option<StreamId> {
    Some(StreamId { ms: u64::from_be_bytes(reader.array().ok()?), seq: u64::from_be_bytes(reader.array().ok()?) })
}

fn read_ids(reader: &mut Reader<'_>) -> Result<Vec<StreamId>, PayloadError> {
    (0..read_len(reader)?).map(|_| read_id_bytes(reader).ok_or(PayloadError::Format)).collect()
}

/// Reads a time in milliseconds. A negative time, which means none, becomes 0.
fn read_ms(reader: &mut Reader<'_>) -> Option<u64> {
    reader.array().ok().map(|bytes| i64::from_le_bytes(bytes).max(0) as u64)
}

/// A decoded consumer group that owns its names.
struct OwnedGroup {
    name: Vec<u8>,
    last: StreamId,
    read: Option<u64>,
    /// ID, delivery time and delivery count of each pending entry.
    pending: Vec<(StreamId, u64, u64)>,
    /// Name, seen time and pending IDs of each consumer.
    consumers: Vec<(Vec<u8>, u64, Vec<StreamId>)>,
}

fn read_groups(code: u8, reader: &mut Reader<'_>, limit: usize) -> Result<Vec<u8>, PayloadError> {
    let (mut owned, mut room): (Vec<OwnedGroup>, usize) = (Vec::new(), limit);
    let mut name = |reader: &mut Reader<'_>| {
        let name = read_string(reader, room)?.into_owned();
        room = room.checked_sub(name.len()).ok_or(PayloadError::TooLarge { bytes: limit as u64 + 1 })?;
        Ok::<_, PayloadError>(name)
    };
    for _ in 0..read_len(reader)? {
        let (name_of_group, last) = (name(reader)?, read_id(reader)?);
        let read = if code == STREAM_V1 { UNKNOWN } else { read_len(reader)? };
        let (mut pending, mut consumers) = (Vec::new(), Vec::new());
        for _ in 0..read_len(reader)? {
            let given = read_id_bytes(reader).zip(read_ms(reader)).ok_or(PayloadError::Format)?;
            pending.push((given.0, given.1, read_len(reader)?));
        }
        for _ in 0..read_len(reader)? {
            let (name, seen_ms) = (name(reader)?, read_ms(reader).ok_or(PayloadError::Format)?);
            if code >= STREAM_V3 {
                read_ms(reader).ok_or(PayloadError::Format)?;
            }
            consumers.push((name, seen_ms, read_ids(reader)?));
        }
        // Here every pending entry has a consumer. Released entries get the empty name, which XPENDING also shows for
        // them in Redis.
        let released = if code >= STREAM_V5 { read_ids(reader)? } else { Vec::new() };
        match consumers.iter_mut().find(|(name, ..)| name.is_empty()) {
            Some((_, _, ids)) => ids.extend(released),
            None if released.is_empty() => {}
            None => consumers.push((Vec::new(), 0, released)),
        }
        let read = Some(read).filter(|read| *read != UNKNOWN);
        owned.push(OwnedGroup { name: name_of_group, last, read, pending, consumers });
    }
    let groups: Vec<ConsumerGroup<'_>> =
        owned.iter().map(OwnedGroup::group).collect::<Option<_>>().ok_or(PayloadError::Format)?;
    if !groups.is_sorted_by(|one, next| one.name < next.name) {
        return Err(PayloadError::Format);
    }
    let mut out = Vec::new();
    groups::put(&groups, &mut out);
    Ok(out)
}

impl OwnedGroup {
    /// Builds the group, if the pending entries of its consumers match its own.
    fn group(&self) -> Option<ConsumerGroup<'_>> {
        let mut group =
            ConsumerGroup { name: &self.name, last: self.last, entries_read: self.read, ..ConsumerGroup::default() };
        let mut owners = BTreeMap::new();
        let mut consumers: Vec<_> = self.consumers.iter().collect();
        consumers.sort_unstable_by_key(|(name, ..)| name);
        for (index, (name, seen_ms, ids)) in consumers.into_iter().enumerate() {
            group.consumers.last().is_none_or(|last| last.name != name).then_some(())?;
            group.consumers.push(Consumer { name, times: ConsumerTimes::active_at(*seen_ms) });
            for id in ids {
                owners.insert(*id, index).is_none().then_some(())?;
            }
        }
        for (id, delivered_ms, deliveries) in &self.pending {
            let consumer = owners.remove(id)?;
            group.pending.push(PendingEntry {
                id: *id,
                consumer,
                delivered_ms: *delivered_ms,
                deliveries: *deliveries,
            });
        }
        let is_consistent = owners.is_empty() && group.pending.is_sorted_by(|one, next| one.id < next.id);
        is_consistent.then_some(group)
    }
}

#[cfg(test)]
mod tests {
    use annulus_base::codec::{Reader, any_bytes};
    use annulus_model::collection::stream::{Stream, groups};

    use super::{STREAM_V1, STREAM_V2, STREAM_V3, STREAM_V5, put, read};
    use crate::command::keys::dump::payload::PayloadError;

    const LIMIT: usize = 1 << 16;

    /// A dump from Redis 7.0.15: a stream of three entries, after a fourth was deleted, with a group of two consumers.
    const FROM_REDIS: &[u8] = b"\x01\x10\x00\x00\x00\x00\x00\x00\x00\x05\x00\x00\x00\x00\x00\x00\x00\x01@NN\x00\x00\x00\x1f\x00\x03\x01\x01\x01\x02\x01\x81a\x02\x81b\x02\x00\x01\x02\x01\x00\x01\x00\x01\x01\x01\x81x\x02\x05\x01\x03\x01\x00\x01\x01\x01\x02\x01\x81y\x02\x05\x01\x00\x01\x02\x01\xdf\xff\x02\x01\x01\x81c\x02\xde\xd4\x02\x06\x01\x02\x01\x04\x01\xdf\xff\x02\x03\x01\x81z\x02\x05\x01\xff\x03\x09\x00\x05\x01\x05\x02\x04\x01\x01g\x09\x00\x04\x02\x00\x00\x00\x00\x00\x00\x00\x05\x00\x00\x00\x00\x00\x00\x00\x01\xe8\x03\x00\x00\x00\x00\x00\x00\x04\x00\x00\x00\x00\x00\x00\x00\x07\x00\x00\x00\x00\x00\x00\x00\x00\x87q\x93\x92\xa2\x01\x00\x00\x01\x02\x02al\x87q\x93\x92\xa2\x01\x00\x00\x01\x00\x00\x00\x00\x00\x00\x00\x05\x00\x00\x00\x00\x00\x00\x00\x01\x03bob\x87q\x93\x92\xa2\x01\x00\x00\x01\x00\x00\x00\x00\x00\x00\x00\x07\x00\x00\x00\x00\x00\x00\x00\x00";

    fn value(code: u8, bytes: &[u8]) -> Result<Vec<u8>, PayloadError> {
        read(code, &mut Reader::new(bytes), LIMIT)
    }

    #[test]
    fn streams_of_redis_are_read_and_written_back() {
        let stream = value(STREAM_V2, FROM_REDIS).expect("a stream");
        let read = Stream::read(&stream).expect("a stream");
        let shown =
            |(ms, number, words): (u64, u64, Vec<&[u8]>)| format!("{ms}-{number} {}", words.concat().escape_ascii());
        let entries = read.entries().map(|entry| entry.expect("whole"));
        let entries: Vec<_> =
            entries.map(|entry| shown((entry.id.ms, entry.id.seq, entry.fields_and_values().collect()))).collect();
        assert_eq!(entries, ["5-1 a1bx", "7-0 c-300", "9-0 a3bz"]);
        assert_eq!((read.added, read.max_deleted.ms, read.max_deleted.seq), (4, 5, 2));
        let group = &groups::read(&read).expect("groups")[0];
        let pending = group.pending.iter().map(|pending| (pending.id.ms, pending.consumer, pending.deliveries));
        assert_eq!(pending.collect::<Vec<_>>(), [(5, 0, 4), (7, 1, 1)]);
        assert_eq!(group.consumers.iter().map(|consumer| consumer.name).collect::<Vec<_>>(), [&b"al"[..], b"bob"]);
        assert_eq!((group.last.ms, group.entries_read, group.consumers.len()), (9, Some(4), 2));
        let mut again = Vec::new();
        put(&stream, &mut again).expect("whole");
        assert_eq!((again[0], value(STREAM_V2, &again[1..])), (STREAM_V2, Ok(stream)));
    }

    #[test]
    fn many_entries_take_several_nodes() {
        let (mut entries, fields) = (Vec::new(), [&b"f"[..], b"v", b"g", &[b'w'; 30]]);
        for ms in 1..=250 {
            let id = super::StreamId { ms, seq: 0 };
            super::put_entry(id, fields.into_iter().take(if ms % 7 == 0 { 2 } else { 4 }), &mut entries);
        }
        let last = super::StreamId { ms: 250, seq: 0 };
        let (mut stream, mut dump) = (Vec::new(), Vec::new());
        Stream { count: 250, last, added: 250, entries: &entries, ..Stream::default() }.put(&mut stream);
        put(&stream, &mut dump).expect("whole");
        assert_eq!((dump[1], value(STREAM_V2, &dump[1..])), (3, Ok(stream)));
        let is_refused =
            matches!(read(STREAM_V2, &mut Reader::new(&dump[1..]), 1000), Err(PayloadError::TooLarge { .. }));
        assert!(is_refused, "a limit is a limit");
    }

    #[test]
    fn arbitrary_bytes_never_panic() {
        any_bytes::check(vec![FROM_REDIS.to_vec()], |bytes| {
            for code in [STREAM_V1, STREAM_V2, STREAM_V3, STREAM_V5] {
                if let Ok(stream) = value(code, bytes) {
                    put(&stream, &mut Vec::new()).expect("what was read is whole");
                }
            }
        });
    }
}
