//! A stream as commands read it, be it short or long: each question reads what it is about, and no more.
//!
//! All errors say that something cannot be read, or not now.

#![expect(clippy::missing_errors_doc, reason = "all have the same")]

use std::borrow::Cow;
use std::cell::OnceCell;
use std::collections::BTreeMap;
use std::ops::Range;

use crate::collection::Unreadable;
use crate::collection::stream::progress::Totals;
use crate::collection::stream::rows::{Class, ConsumerRow, Flat, GroupRow, PendingRow, Rows, Tag, key, put_entry_of};
use crate::collection::stream::{Changes, Id, Stream, Trim, entries};

/// About so many bytes of entries are given to a reader at a time: who asks for all of a long stream gets on with it.
const PORTION_BYTES: usize = 16 << 20;
/// What an entry takes beside itself when it is given to a consumer.
const GIVEN_BYTES: usize = 64;

/// A stream.
#[derive(Debug, Default)]
pub struct View<'a> {
    /// All of a short one; of a long one the newest entries.
    edge: Stream<'a>,
    /// The rest of a long one, and how many entries that are.
    rest: Option<(&'a dyn Rows, usize)>,
    /// The groups of a short one, once they are asked for.
    flat: OnceCell<Result<Flat, Unreadable>>,
}

/// Whose pending entries are meant.
#[derive(Clone, Copy, Debug)]
pub enum Holder {
    /// Those of a group.
    Group(Tag),
    /// Those of a consumer, the second, of a group.
    Consumer(Tag, Tag),
}

impl Holder {
    fn class(self) -> Class {
        if matches!(self, Holder::Group(_)) { Class::Pending } else { Class::Taken }
    }

    fn key(self, id: Id) -> Vec<u8> {
        match self {
            Holder::Group(group) => key(&[group], Some(id)),
            Holder::Consumer(group, consumer) => key(&[group, consumer], Some(id)),
        }
    }
}

impl<'a> View<'a> {
    /// The stream that `value` is, or is the edge of.
    pub fn new(value: &'a [u8], rest: Option<(&'a dyn Rows, usize)>) -> Result<View<'a>, Unreadable> {
        Ok(View { edge: Stream::read(value)?, rest, flat: OnceCell::new() })
    }

    /// Number of entries.
    #[must_use]
    pub fn count(&self) -> usize {
        self.edge.count + self.rest.map_or(0, |(_, older)| older)
    }

    /// The greatest id that it has had.
    #[must_use]
    pub fn last(&self) -> Id {
        self.edge.last
    }

    /// What tells how far groups have come.
    pub fn totals(&self) -> Result<Totals, Unreadable> {
        let first = self.edge.with(1, &self.range(Id::ALL, 1, false)?).first()?;
        let Stream { last, added, deleted, .. } = self.edge;
        Ok(Totals { count: self.count(), first, last, added, deleted })
    }

    /// What has become of a group that was given the entries `ids`.
    pub fn advanced(&self, group: &GroupRow, ids: &[Id]) -> Result<GroupRow, Unreadable> {
        let Stream { last, added, deleted, .. } = self.edge;
        // Mostly it only counts on, and the first entry need not be looked for.
        let totals = match group.read.is_some() && deleted == Id::default() {
            true => Totals { count: self.count(), first: Id::default(), last, added, deleted },
            false => self.totals()?,
        };
        let mut group = group.clone();
        ids.iter().for_each(|id| group.advance(*id, &totals));
        Ok(group)
    }

    /// How many entries a reader is given at a time, were they all of one length.
    #[must_use]
    pub fn portion(&self) -> usize {
        self.rest.map_or(usize::MAX, |(rows, _)| (PORTION_BYTES / (rows.entry_bytes() + GIVEN_BYTES)).max(1))
    }

    /// No changes yet.
    #[must_use]
    pub fn unchanged(&self) -> Changes {
        Changes::of(&self.edge)
    }

    /// Appends what a change leaves: all of a short stream, what becomes of a long one.
    pub fn put(&self, changes: &Changes, out: &mut Vec<u8>) -> Result<(), Unreadable> {
        if self.rest.is_none() {
            return changes.apply(&self.edge, out);
        }
        changes.put(out);
        Ok(())
    }

    /// The rows of entries, if some from `id` on may lie there.
    fn older(&self, id: Id) -> Result<Option<&'a dyn Rows>, Unreadable> {
        let Some((rows, _)) = self.rest.filter(|(_, older)| *older > 0 && id <= self.edge.last) else {
            return Ok(None);
        };
        Ok((self.edge.count == 0 || id < self.edge.first()?).then_some(rows))
    }

    /// As [`Stream::range`].
    pub fn range(&self, (from, to): (Id, Id), limit: usize, from_behind: bool) -> Result<Cow<'a, [u8]>, Unreadable> {
        self.range_within((from, to), (limit, usize::MAX), from_behind)
    }

    /// The first `count` entries behind an id, or a portion of them.
    pub fn behind(&self, id: Id, count: usize) -> Result<Cow<'a, [u8]>, Unreadable> {
        let Some(next) = id.next() else { return Ok(Cow::default()) };
        self.range_within((next, Id::MAX), (count.min(self.portion()), PORTION_BYTES), false)
    }

    fn range_within(
        &self,
        (from, to): (Id, Id),
        (limit, most): (usize, usize),
        from_behind: bool,
    ) -> Result<Cow<'a, [u8]>, Unreadable> {
        let (newer, count) = self.edge.range((from, to), limit, from_behind)?;
        let wanted = if from_behind { limit - count } else { limit };
        let Some(rows) = self.older(from)?.filter(|_| wanted > 0) else { return Ok(Cow::Borrowed(newer)) };
        // The ends of all rows are found without a look.
        let bound = |id: Id, is_end: bool| key(&[], Some(id).filter(|_| !is_end));
        let keys = (bound(from, from == Id::default()), bound(to, to >= self.edge.last));
        let Range { start, end } = rows.places(Class::Entry, (&keys.0, &keys.1))?;
        let (older, mut found) = (wanted.min(end - start), Vec::new());
        let places = if from_behind { end - older..end } else { start..start + older };
        if rows.slice(Class::Entry, (places, most), &mut |row| put_entry_of(row, &mut found))? {
            return Ok(Cow::Owned(found));
        }
        found.extend_from_slice(if from_behind { newer } else { self.edge.range((from, to), limit - older, false)?.0 });
        Ok(Cow::Owned(found))
    }

    /// The entries that there are of `ids`, which are named in their order.
    pub fn find(&self, ids: &[Id]) -> Result<Vec<u8>, Unreadable> {
        Ok(self.find_within(ids, usize::MAX)?.0)
    }

    /// The same of as many of them as make a portion, and how many that are.
    pub fn find_some(&self, ids: &[Id]) -> Result<(Vec<u8>, usize), Unreadable> {
        self.find_within(ids, PORTION_BYTES)
    }

    fn find_within(&self, ids: &[Id], most: usize) -> Result<(Vec<u8>, usize), Unreadable> {
        let mut found = Vec::new();
        if let Some(rows) = self.older(ids.first().copied().unwrap_or(Id::MAX))? {
            let keys: Vec<Vec<u8>> = ids.iter().map(|id| key(&[], Some(*id))).collect();
            if rows.pick(Class::Entry, (&keys, most), &mut |row| put_entry_of(row, &mut found))? {
                let last = entries(&found).last().ok_or(Unreadable)??.id;
                return Ok((found, ids.partition_point(|id| *id <= last)));
            }
        }
        for entry in self.edge.entries() {
            let entry = entry?;
            if ids.binary_search(&entry.id).is_ok() {
                found.extend_from_slice(entry.within(self.edge.entries));
            }
        }
        Ok((found, ids.len()))
    }

    /// How many entries go at the front, if there is one more with the id `new`; with `limit` only as Redis would that takes whole
    /// nodes, and no more than that.
    pub fn trimmed(&self, (trim, limit): (Trim, Option<u64>), new: Option<Id>) -> Result<usize, Unreadable> {
        let count = self.count() + usize::from(new.is_some());
        let gone = match trim {
            Trim::Length(length) => count.saturating_sub(usize::try_from(length).unwrap_or(usize::MAX)),
            Trim::From(first) => self.before(first)? + usize::from(new.is_some_and(|new| new < first)),
        };
        let Some(limit) = limit else { return Ok(gone) };
        let limit = usize::try_from(limit).ok().filter(|limit| *limit > 0).unwrap_or(usize::MAX);
        let whole = if gone == count { gone } else { gone - gone % Trim::NODE_ENTRIES };
        Ok(if whole <= limit { whole } else { limit - limit % Trim::NODE_ENTRIES })
    }

    /// How many entries lie before `id`.
    fn before(&self, id: Id) -> Result<usize, Unreadable> {
        if let Some(rows) = self.older(id)? {
            return Ok(rows.places(Class::Entry, (&key(&[], Some(id)), &[]))?.start);
        }
        Ok(self.count() - self.edge.range((id, Id::MAX), usize::MAX, false)?.1.min(self.edge.count))
    }

    /// The rows of groups.
    fn rows(&self) -> Result<&dyn Rows, Unreadable> {
        match self.rest {
            Some((rows, _)) => Ok(rows),
            None => Ok(self.flat.get_or_init(|| Flat::of(&self.edge)).as_ref().map_err(|_| Unreadable)?),
        }
    }

    fn picked<T>(
        &self,
        (class, keys): (Class, &[Vec<u8>]),
        read: impl Fn(&[u8]) -> Result<T, Unreadable>,
    ) -> Result<Vec<T>, Unreadable> {
        let mut found = Vec::new();
        self.rows()?.pick(class, (keys, usize::MAX), &mut |row| read(row).map(|row| found.push(row)))?;
        Ok(found)
    }

    fn sliced<T>(
        &self,
        (class, places): (Class, Range<usize>),
        read: impl Fn(&[u8]) -> Result<T, Unreadable>,
    ) -> Result<Vec<T>, Unreadable> {
        let mut found = Vec::new();
        self.rows()?.slice(class, (places, usize::MAX), &mut |row| read(row).map(|row| found.push(row)))?;
        Ok(found)
    }

    /// The group of this name.
    pub fn group(&self, name: &[u8]) -> Result<Option<GroupRow>, Unreadable> {
        let found = self.picked((Class::Group, &[key(&[Tag::of(name)], None)]), GroupRow::read)?.pop();
        if found.as_ref().is_some_and(|group| group.name != name) { Err(Unreadable) } else { Ok(found) }
    }

    /// All groups, in the order of their names.
    pub fn groups(&self) -> Result<Vec<GroupRow>, Unreadable> {
        let mut groups = self.sliced((Class::Group, self.rows()?.places(Class::Group, (&[], &[]))?), GroupRow::read)?;
        groups.sort_unstable_by(|one, other| one.name.cmp(&other.name));
        Ok(groups)
    }

    /// The consumer of this name.
    pub fn consumer(&self, group: Tag, name: &[u8]) -> Result<Option<ConsumerRow>, Unreadable> {
        let found = self.picked((Class::Consumer, &[key(&[group, Tag::of(name)], None)]), ConsumerRow::read)?.pop();
        if found.as_ref().is_some_and(|consumer| consumer.name != name) { Err(Unreadable) } else { Ok(found) }
    }

    /// Takes note in `changes` that a consumer asks for something.
    pub fn see(&self, (group, name): (Tag, &[u8]), now_ms: u64, changes: &mut Changes) -> Result<(), Unreadable> {
        let new = ConsumerRow { group, name: name.to_vec(), seen_ms: now_ms };
        changes.consumer(self.consumer(group, name)?.as_ref(), Some(&new));
        Ok(())
    }

    /// How many consumers a group has.
    pub fn consumer_count(&self, group: Tag) -> Result<usize, Unreadable> {
        Ok(self.rows()?.places(Class::Consumer, (&group.0, &group.0))?.len())
    }

    /// All consumers of a group in the order of their names, each with where its pending entries lie.
    pub fn consumers(&self, group: Tag) -> Result<Vec<(ConsumerRow, Range<usize>)>, Unreadable> {
        let places = self.rows()?.places(Class::Consumer, (&group.0, &group.0))?;
        let mut consumers = self.sliced((Class::Consumer, places), ConsumerRow::read)?;
        consumers.sort_unstable_by(|one, other| one.name.cmp(&other.name));
        // All are asked for before a failure counts, so that what is missing is fetched together.
        let places = consumers.iter().map(|consumer| self.places(Holder::Consumer(group, consumer.tag()), Id::ALL));
        let places: Vec<_> = places.collect();
        consumers.into_iter().zip(places).map(|(consumer, places)| Ok((consumer, places?))).collect()
    }

    /// The names of the consumers that have these entries.
    pub fn names(&self, pending: &[PendingRow]) -> Result<BTreeMap<Tag, Vec<u8>>, Unreadable> {
        let mut keys: Vec<Vec<u8>> = pending.iter().map(|one| key(&[one.group, one.consumer], None)).collect();
        keys.sort_unstable();
        keys.dedup();
        let consumers = self.picked((Class::Consumer, &keys), ConsumerRow::read)?;
        Ok(consumers.into_iter().map(|consumer| (consumer.tag(), consumer.name)).collect())
    }

    /// Where the pending entries between two ids lie, both included.
    pub fn places(&self, holder: Holder, (from, to): (Id, Id)) -> Result<Range<usize>, Unreadable> {
        self.rows()?.places(holder.class(), (&holder.key(from), &holder.key(to)))
    }

    /// The first `limit` pending entries in such places.
    pub fn pending(&self, holder: Holder, places: &Range<usize>, limit: usize) -> Result<Vec<PendingRow>, Unreadable> {
        let places = places.start..places.start + limit.min(places.len());
        self.sliced((holder.class(), places), |row| PendingRow::read(holder.class(), row))
    }

    /// All of them in pages, of `first` entries and then of twice as many each time: who has to fetch them begins again but seldom.
    pub fn pages(
        &self,
        (holder, mut places): (Holder, Range<usize>),
        first: usize,
    ) -> impl Iterator<Item = Result<Vec<PendingRow>, Unreadable>> {
        let mut size = first.max(1);
        std::iter::from_fn(move || {
            let page = (!places.is_empty()).then(|| self.pending(holder, &places, size));
            (places.start, size) = (places.start + size.min(places.len()), size.saturating_mul(2));
            page
        })
    }

    /// What a group has pending of `ids`, which are named in their order.
    pub fn pending_of(&self, group: Tag, ids: &[Id]) -> Result<BTreeMap<Id, PendingRow>, Unreadable> {
        let keys: Vec<Vec<u8>> = ids.iter().map(|id| key(&[group], Some(*id))).collect();
        let found = self.picked((Class::Pending, &keys), |row| PendingRow::read(Class::Pending, row))?;
        Ok(found.into_iter().map(|pending| (pending.id, pending)).collect())
    }
}
