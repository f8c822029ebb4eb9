//! A stream as rows sorted by key. Large streams store these rows in trees, and commands access the groups of any
//! stream through them.
//!
//! ```text
//! class                key                      rest of the row
//! 0 entry              id                       varint fields | (varint length, name | varint length, value) ..
//! 1 group              group                    varints: last id, 0 or entries read + 1 | name
//! 2 consumer           group | consumer         times (`consumer_times.rs`) | name
//! 3 pending            group | id               consumer | varints: delivery milliseconds, delivery count
//! 4 consumer pending   group | consumer | id    varints: delivery milliseconds, delivery count
//!
//! id: milliseconds, sequence; each as one length byte, then that many bytes, big endian
//! group, consumer: xxh3-64 of the name
//! ```
//!
//! A pending entry is stored twice, under its group and under its consumer. Either list can thus be counted, and read
//! from a given id, without a scan.
//!
//! Invariant: no key is a prefix of another key of its class. Two names with the same tag are refused, and never
//! confused.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::ops::Range;

use annulus_base::codec::{Reader, put_varint};
use xxhash_rust::xxh3::xxh3_64;

use crate::collection::Unreadable;
use crate::collection::sorted::Scored;
use crate::collection::stream::groups::{self, Consumer, ConsumerGroup, PendingEntry};
use crate::collection::stream::{ConsumerTimes, Stream, StreamEntry, StreamId};

/// The kind of a row.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum RowClass {
    /// An entry.
    Entry = 0,
    /// A consumer group.
    Group = 1,
    /// A consumer of a group.
    Consumer = 2,
    /// An unacknowledged entry, keyed by its group.
    Pending = 3,
    /// An unacknowledged entry, keyed by its group and consumer.
    ConsumerPending = 4,
}

impl RowClass {
    /// The classes whose keys start with a group's tag.
    pub(super) const GROUP_CLASSES: [RowClass; 4] =
        [RowClass::Group, RowClass::Consumer, RowClass::Pending, RowClass::ConsumerPending];

    /// Returns a row or key as a sorted set element, with the class as its score.
    pub(super) fn scored(self, row: &[u8]) -> Scored<'_> {
        (f64::from(self as u8), row)
    }

    /// Returns the group class that has this score.
    pub(super) fn from_score(score: f64) -> Result<RowClass, Unreadable> {
        RowClass::GROUP_CLASSES.into_iter().find(|class| class.scored(&[]).0 == score).ok_or(Unreadable)
    }
}

/// A row with its class.
pub(super) type Row = (RowClass, Vec<u8>);
/// A callback that receives rows.
pub(super) type RowVisitor<'a> = &'a mut dyn FnMut(&[u8]) -> Result<(), Unreadable>;

/// Ordered access to the rows of a stream. If rows are unavailable, the implementation records the reason.
pub trait StreamRows: Debug {
    /// Returns the ranks of the rows whose keys are at least `from`, and whose prefixes are at most `to`.
    ///
    /// # Errors
    /// Fails if the rows are unavailable.
    fn rank_range(&self, class: RowClass, keys: (&[u8], &[u8])) -> Result<Range<usize>, Unreadable>;

    /// Visits the rows in a range of ranks. Returns whether it stopped early, which it may do once it reaches the size
    /// limit.
    ///
    /// # Errors
    /// Fails if the rows are unavailable.
    fn slice(&self, class: RowClass, places: (Range<usize>, usize), see: RowVisitor<'_>) -> Result<bool, Unreadable>;

    /// Like [`StreamRows::slice`], for the rows with the given sorted keys.
    ///
    /// # Errors
    /// Fails if the rows are unavailable.
    fn get_by_keys(&self, class: RowClass, keys: (&[Vec<u8>], usize), see: RowVisitor<'_>) -> Result<bool, Unreadable>;

    /// Returns the approximate size of an entry.
    fn entry_bytes(&self) -> usize;
}

/// Returns the prefix of `row` that is as long as `key`.
pub(super) fn prefix<'a>(row: &'a [u8], key: &[u8]) -> &'a [u8] {
    row.get(..key.len()).unwrap_or(row)
}

/// The fixed-size hash that stands for a group or consumer name in keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct NameTag(pub(super) [u8; 8]);

impl NameTag {
    /// Returns the tag of a name.
    #[must_use]
    pub fn new(name: &[u8]) -> NameTag {
        NameTag(xxh3_64(name).to_be_bytes())
    }
}

/// Builds a key from `tags` followed by `id`.
pub(super) fn key(tags: &[NameTag], id: Option<StreamId>) -> Vec<u8> {
    let mut key = Vec::with_capacity(KEY_BYTES);
    tags.iter().for_each(|tag| key.extend_from_slice(&tag.0));
    id.into_iter().for_each(|id| put_id(id, &mut key));
    key
}

fn put_id(id: StreamId, out: &mut Vec<u8>) {
    for number in [id.ms, id.seq] {
        let zeros = number.leading_zeros() as usize / 8;
        out.push(8 - zeros as u8);
        out.extend(number.to_be_bytes().into_iter().skip(zeros));
    }
}

/// A capacity that fits most keys together with the rest of their row.
const KEY_BYTES: usize = 48;

fn read_id(reader: &mut Reader<'_>) -> Result<StreamId, Unreadable> {
    let mut number = || -> Result<u64, Unreadable> {
        let len = usize::from(reader.u8()?);
        Ok(reader.bytes(len)?.iter().fold(0, |number, byte| number << 8 | u64::from(*byte)))
    };
    Ok(StreamId { ms: number()?, seq: number()? })
}

/// Encodes an entry as a row.
pub(super) fn entry_row(entry: &StreamEntry<'_>) -> Vec<u8> {
    let mut row = Vec::with_capacity(KEY_BYTES + entry.bytes.len());
    put_id(entry.id, &mut row);
    put_varint(&mut row, entry.fields as u64);
    row.extend_from_slice(entry.bytes);
    row
}

/// Returns the key of an entry's row.
pub(super) fn entry_key(row: &[u8]) -> &[u8] {
    let mut reader = Reader::new(row);
    read_id(&mut reader).map_or(row, |_| &row[..reader.offset()])
}

/// Appends the entry stored in `row`, in the inline encoding.
pub(super) fn put_entry_from_row(row: &[u8], out: &mut Vec<u8>) -> Result<(), Unreadable> {
    let mut reader = Reader::new(row);
    read_id(&mut reader)?.put(out);
    out.extend_from_slice(reader.rest());
    Ok(())
}

/// A consumer group's name and position.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GroupRow {
    /// The group's name.
    pub name: Vec<u8>,
    /// The greatest id delivered to any of its consumers.
    pub last: StreamId,
    /// The number of entries delivered to the group, if known.
    pub read: Option<u64>,
}

impl GroupRow {
    /// Returns the group's tag.
    #[must_use]
    pub fn tag(&self) -> NameTag {
        NameTag::new(&self.name)
    }

    pub(super) fn row(&self) -> Row {
        let mut row = key(&[self.tag()], None);
        self.last.put(&mut row);
        put_varint(&mut row, self.read.map_or(0, |read| read.wrapping_add(1)));
        row.extend_from_slice(&self.name);
        (RowClass::Group, row)
    }

    pub(super) fn read(row: &[u8]) -> Result<GroupRow, Unreadable> {
        let mut reader = Reader::new(row);
        reader.array::<8>()?;
        let (last, read) = (StreamId::read(&mut reader)?, reader.varint()?.checked_sub(1));
        Ok(GroupRow { name: reader.rest().to_vec(), last, read })
    }
}

/// A member of a consumer group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConsumerRow {
    /// The tag of its group.
    pub group: NameTag,
    /// The consumer's name.
    pub name: Vec<u8>,
    /// When it was last seen and active.
    pub times: ConsumerTimes,
}

impl ConsumerRow {
    /// Returns the consumer's tag.
    #[must_use]
    pub fn tag(&self) -> NameTag {
        NameTag::new(&self.name)
    }

    pub(super) fn row(&self) -> Row {
        let mut row = key(&[self.group, self.tag()], None);
        self.times.put(&mut row);
        row.extend_from_slice(&self.name);
        (RowClass::Consumer, row)
    }

    pub(super) fn read(row: &[u8]) -> Result<ConsumerRow, Unreadable> {
        let mut reader = Reader::new(row);
        let (group, _, times) = (NameTag(reader.array()?), reader.array::<8>()?, ConsumerTimes::read(&mut reader)?);
        Ok(ConsumerRow { group, name: reader.rest().to_vec(), times })
    }
}

/// A delivered entry that has not been acknowledged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PendingRow {
    /// The group that it was delivered to.
    pub group: NameTag,
    /// The consumer that owns it.
    pub consumer: NameTag,
    /// The entry's id.
    pub id: StreamId,
    /// The time of its last delivery, in milliseconds since the Unix epoch.
    pub delivered_ms: u64,
    /// The number of times it was delivered.
    pub deliveries: u64,
}

impl PendingRow {
    pub(super) fn rows(&self) -> [Row; 2] {
        let mut pending = key(&[self.group], Some(self.id));
        pending.extend_from_slice(&self.consumer.0);
        let taken = key(&[self.group, self.consumer], Some(self.id));
        [(RowClass::Pending, pending), (RowClass::ConsumerPending, taken)].map(|(class, mut row)| {
            put_varint(&mut row, self.delivered_ms);
            put_varint(&mut row, self.deliveries);
            (class, row)
        })
    }

    pub(super) fn read(class: RowClass, row: &[u8]) -> Result<PendingRow, Unreadable> {
        let mut reader = Reader::new(row);
        let group = NameTag(reader.array()?);
        let (consumer, id) = match class {
            RowClass::ConsumerPending => (NameTag(reader.array()?), read_id(&mut reader)?),
            _ => read_id(&mut reader).and_then(|id| Ok((NameTag(reader.array()?), id)))?,
        };
        Ok(PendingRow { group, consumer, id, delivered_ms: reader.varint()?, deliveries: reader.varint()? })
    }
}

/// Visits the rows of a stream's groups, unsorted.
pub(super) fn for_each_group_row(stream: &Stream<'_>, mut visit: impl FnMut(Row)) -> Result<(), Unreadable> {
    for ConsumerGroup { name, last, entries_read: read, consumers, pending } in groups::read(stream)? {
        let group = NameTag::new(name);
        visit(GroupRow { name: name.to_vec(), last, read }.row());
        let consumer = |one: &Consumer<'_>| ConsumerRow { group, name: one.name.to_vec(), times: one.times };
        consumers.iter().for_each(|one| visit(consumer(one).row()));
        let tags: Vec<NameTag> = consumers.iter().map(|consumer| NameTag::new(consumer.name)).collect();
        for PendingEntry { id, consumer, delivered_ms, deliveries } in pending {
            let consumer = *tags.get(consumer).ok_or(Unreadable)?;
            PendingRow { group, consumer, id, delivered_ms, deliveries }.rows().into_iter().for_each(&mut visit);
        }
    }
    Ok(())
}

/// The sorted group rows of an inline stream.
#[derive(Debug, Default)]
pub(super) struct InlineRows(pub(super) Vec<Row>);

impl InlineRows {
    /// Builds the rows from an inline stream.
    pub(super) fn from_stream(stream: &Stream<'_>) -> Result<InlineRows, Unreadable> {
        let mut rows = Vec::new();
        for_each_group_row(stream, |row| rows.push(row))?;
        rows.sort_unstable();
        let are_distinct = |(class, one): &Row, (next, other): &Row| match class {
            RowClass::Group if next == class => one.get(..8) != other.get(..8),
            RowClass::Consumer if next == class => one.get(..16) != other.get(..16),
            _ => true,
        };
        if rows.is_sorted_by(are_distinct) { Ok(InlineRows(rows)) } else { Err(Unreadable) }
    }

    /// Appends the groups in the inline encoding.
    pub(super) fn put(&self, out: &mut Vec<u8>) -> Result<(), Unreadable> {
        let rows = |wanted| self.0.iter().filter(move |(class, _)| *class == wanted).map(|(_, row)| &row[..]);
        let mut heads = rows(RowClass::Group).map(GroupRow::read).collect::<Result<Vec<_>, _>>()?;
        let mut consumers = rows(RowClass::Consumer).map(ConsumerRow::read).collect::<Result<Vec<_>, _>>()?;
        heads.sort_unstable_by(|one, other| one.name.cmp(&other.name));
        consumers.sort_unstable_by(|one, other| one.name.cmp(&other.name));
        let positions: BTreeMap<NameTag, usize> = heads.iter().map(GroupRow::tag).zip(0..).collect();
        let mut groups = Vec::with_capacity(heads.len());
        for GroupRow { name, last, read } in &heads {
            groups.push(ConsumerGroup { name, last: *last, entries_read: *read, ..ConsumerGroup::default() });
        }
        let mut numbers = BTreeMap::new();
        for consumer in &consumers {
            let group = positions.get(&consumer.group).and_then(|index| groups.get_mut(*index)).ok_or(Unreadable)?;
            numbers.insert((consumer.group, consumer.tag()), group.consumers.len());
            group.consumers.push(Consumer { name: &consumer.name, times: consumer.times });
        }
        for row in rows(RowClass::Pending) {
            let PendingRow { group, consumer, id, delivered_ms, deliveries } =
                PendingRow::read(RowClass::Pending, row)?;
            let consumer = *numbers.get(&(group, consumer)).ok_or(Unreadable)?;
            let group = positions.get(&group).and_then(|index| groups.get_mut(*index)).ok_or(Unreadable)?;
            group.pending.push(PendingEntry { id, consumer, delivered_ms, deliveries });
        }
        groups::put(&groups, out);
        Ok(())
    }
}

impl StreamRows for InlineRows {
    fn rank_range(&self, class: RowClass, (from, to): (&[u8], &[u8])) -> Result<Range<usize>, Unreadable> {
        let start = self.0.partition_point(|(own, row)| (*own, &row[..]) < (class, from));
        Ok(start..self.0.partition_point(|(own, row)| (*own, prefix(row, to)) <= (class, to)).max(start))
    }

    fn slice(
        &self,
        _: RowClass,
        (positions, _): (Range<usize>, usize),
        visit: RowVisitor<'_>,
    ) -> Result<bool, Unreadable> {
        self.0.get(positions).unwrap_or_default().iter().try_for_each(|(_, row)| visit(row)).map(|()| false)
    }

    fn get_by_keys(
        &self,
        class: RowClass,
        (keys, max_bytes): (&[Vec<u8>], usize),
        visit: RowVisitor<'_>,
    ) -> Result<bool, Unreadable> {
        keys.iter().try_fold(false, |_, key| self.slice(class, (self.rank_range(class, (key, key))?, max_bytes), visit))
    }

    fn entry_bytes(&self) -> usize {
        0
    }
}
