//! The view through which commands read an inline or large stream. Each query reads only the rows that it needs.
//!
//! Every error means that the data is corrupt or must first be fetched.

#![expect(clippy::missing_errors_doc, reason = "the module comment describes all errors")]

use std::borrow::Cow;
use std::cell::OnceCell;
use std::collections::BTreeMap;
use std::ops::Range;

use crate::collection::Unreadable;
use crate::collection::stream::lag::StreamTotals;
use crate::collection::stream::rows::{
    ConsumerRow, GroupRow, InlineRows, NameTag, PendingRow, RowClass, StreamRows, key, put_entry_from_row,
};
use crate::collection::stream::{ConsumerTimes, Stream, StreamChanges, StreamId, StreamTrim, entries};

/// The approximate size limit of the entries in one read, so that a reader that asks for all of a large stream still
/// makes progress.
const MAX_READ_BYTES: usize = 16 << 20;
/// The overhead of delivering one entry to a consumer.
const DELIVERY_OVERHEAD: usize = 64;

/// A read-only view of a stream.
#[derive(Debug, Default)]
pub struct StreamView<'a> {
    /// The whole of an inline stream, or the newest entries of a large one.
    edge: Stream<'a>,
    /// The rows of a large stream, and the number of entries among them.
    rest: Option<(&'a dyn StreamRows, usize)>,
    /// The group rows of an inline stream, built on first use.
    inline_rows: OnceCell<Result<InlineRows, Unreadable>>,
}

/// The owner of a pending entries list.
#[derive(Clone, Copy, Debug)]
pub enum PendingOwner {
    /// A group.
    Group(NameTag),
    /// A consumer: the group's tag, then its own.
    Consumer(NameTag, NameTag),
}

impl PendingOwner {
    fn class(self) -> RowClass {
        if matches!(self, PendingOwner::Group(_)) { RowClass::Pending } else { RowClass::ConsumerPending }
    }

    fn key(self, id: StreamId) -> Vec<u8> {
        match self {
            PendingOwner::Group(group) => key(&[group], Some(id)),
            PendingOwner::Consumer(group, consumer) => key(&[group, consumer], Some(id)),
        }
    }
}

impl<'a> StreamView<'a> {
    /// Creates a view of `value`, which is an inline stream or the edge of a large one.
    pub fn new(value: &'a [u8], rest: Option<(&'a dyn StreamRows, usize)>) -> Result<StreamView<'a>, Unreadable> {
        Ok(StreamView { edge: Stream::read(value)?, rest, inline_rows: OnceCell::new() })
    }

    /// Number of entries.
    #[must_use]
    pub fn count(&self) -> usize {
        self.edge.count + self.rest.map_or(0, |(_, older)| older)
    }

    /// Returns the greatest id that the stream has ever had.
    #[must_use]
    pub fn last(&self) -> StreamId {
        self.edge.last
    }

    /// Returns the counters from which the groups' lag is computed.
    pub fn totals(&self) -> Result<StreamTotals, Unreadable> {
        let first = self.edge.with_entries(1, &self.range(StreamId::ALL, 1, false)?).first()?;
        let Stream { last, added, max_deleted: deleted, .. } = self.edge;
        Ok(StreamTotals { count: self.count(), first, last, added, max_deleted: deleted })
    }

    /// Returns the state of `group` after the entries `ids` are delivered to it.
    pub fn advanced(&self, group: &GroupRow, ids: &[StreamId]) -> Result<GroupRow, Unreadable> {
        let Stream { last, added, max_deleted: deleted, .. } = self.edge;
        // For a group that keeps up the counter just increments, so the first entry need not be looked up.
        let keeps_up = self.edge.count > 0 && self.edge.first()? <= group.last;
        let totals = match keeps_up && group.read.is_some() && deleted == StreamId::default() {
            true => StreamTotals { count: self.count(), first: StreamId::default(), last, added, max_deleted: deleted },
            false => self.totals()?,
        };
        let mut group = group.clone();
        ids.iter().for_each(|id| group.advance(*id, &totals));
        Ok(group)
    }

    /// Returns the most entries in one read, assuming that all have the average size.
    #[must_use]
    pub fn max_read_count(&self) -> usize {
        self.rest.map_or(usize::MAX, |(rows, _)| (MAX_READ_BYTES / (rows.entry_bytes() + DELIVERY_OVERHEAD)).max(1))
    }

    /// Returns empty changes for this stream.
    #[must_use]
    pub fn new_changes(&self) -> StreamChanges {
        StreamChanges::none_for(&self.edge)
    }

    /// Appends the result of an update: the whole new value for an inline stream, or the encoded changes for a large
    /// one.
    pub fn put(&self, changes: &StreamChanges, out: &mut Vec<u8>) -> Result<(), Unreadable> {
        if self.rest.is_none() {
            return changes.apply(&self.edge, out);
        }
        changes.put(out);
        Ok(())
    }

    /// Returns the tree's rows if they may contain entries at or after `id`.
    fn tree_rows(&self, id: StreamId) -> Result<Option<&'a dyn StreamRows>, Unreadable> {
        let Some((rows, _)) = self.rest.filter(|(_, older)| *older > 0 && id <= self.edge.last) else {
            return Ok(None);
        };
        Ok((self.edge.count == 0 || id < self.edge.first()?).then_some(rows))
    }

    /// As [`Stream::range`].
    pub fn range(
        &self,
        (from, to): (StreamId, StreamId),
        limit: usize,
        is_reverse: bool,
    ) -> Result<Cow<'a, [u8]>, Unreadable> {
        self.range_within((from, to), (limit, usize::MAX), is_reverse)
    }

    /// Returns the first `count` entries after `id`, up to the size limit of one read.
    pub fn after(&self, id: StreamId, count: usize) -> Result<Cow<'a, [u8]>, Unreadable> {
        let Some(next) = id.next() else { return Ok(Cow::default()) };
        self.range_within((next, StreamId::MAX), (count.min(self.max_read_count()), MAX_READ_BYTES), false)
    }

    fn range_within(
        &self,
        (from, to): (StreamId, StreamId),
        (limit, max_bytes): (usize, usize),
        is_reverse: bool,
    ) -> Result<Cow<'a, [u8]>, Unreadable> {
        let (newer, count) = self.edge.range((from, to), limit, is_reverse)?;
        let wanted = if is_reverse { limit - count } else { limit };
        let Some(rows) = self.tree_rows(from)?.filter(|_| wanted > 0) else { return Ok(Cow::Borrowed(newer)) };
        // An empty key stands for an end of the tree, which is found without a lookup.
        let bound = |id: StreamId, is_end: bool| key(&[], (!is_end).then_some(id));
        let keys = (bound(from, from == StreamId::default()), bound(to, to >= self.edge.last));
        let Range { start, end } = rows.rank_range(RowClass::Entry, (&keys.0, &keys.1))?;
        let (older, mut found) = (wanted.min(end - start), Vec::new());
        let ranks = if is_reverse { end - older..end } else { start..start + older };
        if rows.slice(RowClass::Entry, (ranks, max_bytes), &mut |row| put_entry_from_row(row, &mut found))? {
            return Ok(Cow::Owned(found));
        }
        found.extend_from_slice(if is_reverse { newer } else { self.edge.range((from, to), limit - older, false)?.0 });
        Ok(Cow::Owned(found))
    }

    /// Returns the entries that exist among the sorted `ids`.
    pub fn find(&self, ids: &[StreamId]) -> Result<Vec<u8>, Unreadable> {
        Ok(self.find_within(ids, usize::MAX)?.0)
    }

    /// Like [`StreamView::find`], up to the size limit of one read. Also returns how many of the ids were processed.
    pub fn find_limited(&self, ids: &[StreamId]) -> Result<(Vec<u8>, usize), Unreadable> {
        self.find_within(ids, MAX_READ_BYTES)
    }

    fn find_within(&self, ids: &[StreamId], max_bytes: usize) -> Result<(Vec<u8>, usize), Unreadable> {
        let mut found = Vec::new();
        if let Some(rows) = self.tree_rows(ids.first().copied().unwrap_or(StreamId::MAX))? {
            let keys: Vec<Vec<u8>> = ids.iter().map(|id| key(&[], Some(*id))).collect();
            if rows.get_by_keys(RowClass::Entry, (&keys, max_bytes), &mut |row| put_entry_from_row(row, &mut found))? {
                let last = entries(&found).last().ok_or(Unreadable)??.id;
                return Ok((found, ids.partition_point(|id| *id <= last)));
            }
        }
        for entry in self.edge.entries() {
            let entry = entry?;
            if ids.binary_search(&entry.id).is_ok() {
                found.extend_from_slice(entry.bytes_in(self.edge.entries));
            }
        }
        Ok((found, ids.len()))
    }

    /// Returns how many entries trimming removes from the front, after an entry with the id `new` is added. With
    /// `limit`, trims approximately, as Redis does: only whole nodes, and at most that many entries.
    pub fn trim_count(
        &self,
        (trim, limit): (StreamTrim, Option<u64>),
        new: Option<StreamId>,
    ) -> Result<usize, Unreadable> {
        let count = self.count() + usize::from(new.is_some());
        let gone = match trim {
            StreamTrim::MaxLen(length) => count.saturating_sub(usize::try_from(length).unwrap_or(usize::MAX)),
            StreamTrim::MinId(first) => self.count_before(first)? + usize::from(new.is_some_and(|new| new < first)),
        };
        let Some(limit) = limit else { return Ok(gone) };
        let limit = usize::try_from(limit).ok().filter(|limit| *limit > 0).unwrap_or(usize::MAX);
        let node = self.node_entries();
        let whole = if gone == count { gone } else { gone - gone % node };
        Ok(if whole <= limit { whole } else { limit - limit % node })
    }

    /// Returns how many entries of the average size fit into a Redis stream node.
    fn node_entries(&self) -> usize {
        let bytes = self.edge.entries.len() + self.rest.map_or(0, |(rows, older)| rows.entry_bytes() * older);
        let average = bytes / self.count().max(1);
        (StreamTrim::NODE_BYTES / average.max(1)).clamp(1, StreamTrim::NODE_ENTRIES)
    }

    /// Returns the number of entries before `id`.
    ///
    /// # Errors
    /// Fails if the stream cannot be read.
    pub fn count_before(&self, id: StreamId) -> Result<usize, Unreadable> {
        if let Some(rows) = self.tree_rows(id)? {
            return Ok(rows.rank_range(RowClass::Entry, (&key(&[], Some(id)), &[]))?.start);
        }
        Ok(self.count() - self.edge.range((id, StreamId::MAX), usize::MAX, false)?.1.min(self.edge.count))
    }

    /// Returns the group rows.
    fn rows(&self) -> Result<&dyn StreamRows, Unreadable> {
        match self.rest {
            Some((rows, _)) => Ok(rows),
            None => Ok(self
                .inline_rows
                .get_or_init(|| InlineRows::from_stream(&self.edge))
                .as_ref()
                .map_err(|_| Unreadable)?),
        }
    }

    fn rows_by_keys<T>(
        &self,
        (class, keys): (RowClass, &[Vec<u8>]),
        read: impl Fn(&[u8]) -> Result<T, Unreadable>,
    ) -> Result<Vec<T>, Unreadable> {
        let mut found = Vec::new();
        self.rows()?.get_by_keys(class, (keys, usize::MAX), &mut |row| read(row).map(|row| found.push(row)))?;
        Ok(found)
    }

    fn rows_in_range<T>(
        &self,
        (class, ranks): (RowClass, Range<usize>),
        read: impl Fn(&[u8]) -> Result<T, Unreadable>,
    ) -> Result<Vec<T>, Unreadable> {
        let mut found = Vec::new();
        self.rows()?.slice(class, (ranks, usize::MAX), &mut |row| read(row).map(|row| found.push(row)))?;
        Ok(found)
    }

    /// Returns the group with this name.
    pub fn group(&self, name: &[u8]) -> Result<Option<GroupRow>, Unreadable> {
        let found = self.rows_by_keys((RowClass::Group, &[key(&[NameTag::new(name)], None)]), GroupRow::read)?.pop();
        if found.as_ref().is_some_and(|group| group.name != name) { Err(Unreadable) } else { Ok(found) }
    }

    /// Returns all groups, sorted by name.
    pub fn groups(&self) -> Result<Vec<GroupRow>, Unreadable> {
        let mut groups = self
            .rows_in_range((RowClass::Group, self.rows()?.rank_range(RowClass::Group, (&[], &[]))?), GroupRow::read)?;
        groups.sort_unstable_by(|one, other| one.name.cmp(&other.name));
        Ok(groups)
    }

    /// Returns the consumer with this name.
    pub fn consumer(&self, group: NameTag, name: &[u8]) -> Result<Option<ConsumerRow>, Unreadable> {
        let found = self
            .rows_by_keys((RowClass::Consumer, &[key(&[group, NameTag::new(name)], None)]), ConsumerRow::read)?
            .pop();
        if found.as_ref().is_some_and(|consumer| consumer.name != name) { Err(Unreadable) } else { Ok(found) }
    }

    /// Records in `changes` that a consumer has got entries, creating the consumer if necessary.
    pub fn touch_consumer(
        &self,
        (group, name): (NameTag, &[u8]),
        now_ms: u64,
        changes: &mut StreamChanges,
    ) -> Result<(), Unreadable> {
        let new = ConsumerRow { group, name: name.to_vec(), times: ConsumerTimes::active_at(now_ms) };
        changes.set_consumer(self.consumer(group, name)?.as_ref(), Some(&new));
        Ok(())
    }

    /// Returns the number of consumers in a group.
    pub fn consumer_count(&self, group: NameTag) -> Result<usize, Unreadable> {
        Ok(self.rows()?.rank_range(RowClass::Consumer, (&group.0, &group.0))?.len())
    }

    /// Returns a group's consumers, sorted by name, each with the ranks of its pending entries.
    pub fn consumers(&self, group: NameTag) -> Result<Vec<(ConsumerRow, Range<usize>)>, Unreadable> {
        let ranks = self.rows()?.rank_range(RowClass::Consumer, (&group.0, &group.0))?;
        let mut consumers = self.rows_in_range((RowClass::Consumer, ranks), ConsumerRow::read)?;
        consumers.sort_unstable_by(|one, other| one.name.cmp(&other.name));
        // Run all lookups before checking for errors, so that missing chunks are fetched together.
        let ranks = consumers
            .iter()
            .map(|consumer| self.pending_ranks(PendingOwner::Consumer(group, consumer.tag()), StreamId::ALL));
        let ranks: Vec<_> = ranks.collect();
        consumers.into_iter().zip(ranks).map(|(consumer, ranks)| Ok((consumer, ranks?))).collect()
    }

    /// Returns the names of the consumers that own these entries.
    pub fn consumer_names(&self, pending: &[PendingRow]) -> Result<BTreeMap<NameTag, Vec<u8>>, Unreadable> {
        let mut keys: Vec<Vec<u8>> = pending.iter().map(|one| key(&[one.group, one.consumer], None)).collect();
        keys.sort_unstable();
        keys.dedup();
        let consumers = self.rows_by_keys((RowClass::Consumer, &keys), ConsumerRow::read)?;
        Ok(consumers.into_iter().map(|consumer| (consumer.tag(), consumer.name)).collect())
    }

    /// Returns the ranks of the pending entries in an inclusive range of ids.
    pub fn pending_ranks(
        &self,
        owner: PendingOwner,
        (from, to): (StreamId, StreamId),
    ) -> Result<Range<usize>, Unreadable> {
        self.rows()?.rank_range(owner.class(), (&owner.key(from), &owner.key(to)))
    }

    /// Returns the first `limit` pending entries in a range of ranks.
    pub fn pending(
        &self,
        owner: PendingOwner,
        ranks: &Range<usize>,
        limit: usize,
    ) -> Result<Vec<PendingRow>, Unreadable> {
        let ranks = ranks.start..ranks.start + limit.min(ranks.len());
        self.rows_in_range((owner.class(), ranks), |row| PendingRow::read(owner.class(), row))
    }

    /// Iterates over pending entries in pages that start at `first` entries and double in size, so that a command that
    /// must fetch them is rarely restarted.
    pub fn pending_pages(
        &self,
        (owner, mut ranks): (PendingOwner, Range<usize>),
        first: usize,
    ) -> impl Iterator<Item = Result<Vec<PendingRow>, Unreadable>> {
        let mut size = first.max(1);
        std::iter::from_fn(move || {
            let page = (!ranks.is_empty()).then(|| self.pending(owner, &ranks, size));
            (ranks.start, size) = (ranks.start + size.min(ranks.len()), size.saturating_mul(2));
            page
        })
    }

    /// Returns the group's pending entries among the sorted `ids`.
    pub fn pending_by_ids(
        &self,
        group: NameTag,
        ids: &[StreamId],
    ) -> Result<BTreeMap<StreamId, PendingRow>, Unreadable> {
        let keys: Vec<Vec<u8>> = ids.iter().map(|id| key(&[group], Some(*id))).collect();
        let found = self.rows_by_keys((RowClass::Pending, &keys), |row| PendingRow::read(RowClass::Pending, row))?;
        Ok(found.into_iter().map(|pending| (pending.id, pending)).collect())
    }
}
