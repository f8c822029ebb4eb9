//! The changes that a command makes to a stream. They apply equally to inline and large streams, and are the delta that
//! other replicas receive.
//!
//! ```text
//! 3 | last id | varint entries ever added | greatest deleted id | appended entry, prefixed
//!   | varint count, ids of removed entries | varint count trimmed from the front | tag of a destroyed group, prefixed
//!   | each group row:   2 * class + 1 if it is added, 0 if it is removed | row, prefixed
//! ```
//!
//! Invariant: a removed row was present, and an added row was not.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry::{Occupied, Vacant};

use annulus_base::codec::{Reader, put_bytes, put_varint};

use crate::collection::Unreadable;
use crate::collection::stream::rows::{ConsumerRow, GroupRow, InlineRows, NameTag, PendingRow, Row, RowClass};
use crate::collection::stream::{Stream, StreamEntry, StreamId, entries, put_entry};

/// The first byte of encoded changes. No stream starts with it.
const CHANGES_TAG: u8 = 3;

/// The changes to a stream, applied in field order.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StreamChanges {
    /// The greatest id that the stream has ever had.
    pub last: StreamId,
    /// The number of entries ever added.
    pub added: u64,
    /// The greatest id deleted with XDEL.
    pub max_deleted: StreamId,
    pub(super) appended: Vec<u8>,
    /// The ids of the removed entries, in order.
    pub removed: Vec<StreamId>,
    /// The number of entries then trimmed from the front.
    pub trimmed: usize,
    /// A group that is destroyed, with its consumers and pending entries.
    pub destroyed: Option<NameTag>,
    /// The changed rows, each with whether it is present afterwards.
    pub(super) rows: BTreeMap<Row, bool>,
}

/// The result of [`StreamChanges::group_rows`].
#[derive(Debug, Default)]
pub struct GroupRows {
    /// The groups.
    pub groups: Vec<GroupRow>,
    /// The consumers.
    pub consumers: Vec<ConsumerRow>,
    /// The pending entries, by group and id.
    pub pending: Vec<PendingRow>,
}

impl StreamChanges {
    /// Returns the empty changes for `stream`.
    pub(super) fn none_for(stream: &Stream<'_>) -> StreamChanges {
        StreamChanges {
            last: stream.last,
            added: stream.added,
            max_deleted: stream.max_deleted,
            ..StreamChanges::default()
        }
    }

    /// Appends an entry.
    pub fn add<'w>(&mut self, id: StreamId, words: impl ExactSizeIterator<Item = &'w [u8]>) {
        put_entry(id, words, &mut self.appended);
        (self.last, self.added) = (id, self.added.wrapping_add(1));
    }

    /// Iterates over the appended entries. An error ends the iteration.
    pub fn appended(&self) -> impl Iterator<Item = Result<StreamEntry<'_>, Unreadable>> {
        entries(&self.appended)
    }

    /// Decodes the rows that are added if `is_added`, and otherwise those that are removed. A changed row is in both.
    ///
    /// # Errors
    /// Fails if a row is malformed.
    pub fn group_rows(&self, is_added: bool) -> Result<GroupRows, Unreadable> {
        let mut rows = GroupRows::default();
        for ((class, row), _) in self.rows.iter().filter(|(_, is_present)| **is_present == is_added) {
            match class {
                RowClass::Group => rows.groups.push(GroupRow::read(row)?),
                RowClass::Consumer => rows.consumers.push(ConsumerRow::read(row)?),
                RowClass::Pending => rows.pending.push(PendingRow::read(*class, row)?),
                RowClass::Entry | RowClass::ConsumerPending => {}
            }
        }
        Ok(rows)
    }

    /// Replaces a group's row.
    pub fn set_group(&mut self, old: Option<&GroupRow>, new: &GroupRow) {
        self.replace(old.map(GroupRow::row), Some(new.row()));
    }

    /// Adds, replaces or removes a consumer.
    pub fn set_consumer(&mut self, old: Option<&ConsumerRow>, new: Option<&ConsumerRow>) {
        self.replace(old.map(ConsumerRow::row), new.map(ConsumerRow::row));
    }

    /// Whether more consumers are added than removed.
    #[must_use]
    pub fn adds_consumer(&self) -> bool {
        let consumers = self.rows.iter().filter(|((class, _), _)| *class == RowClass::Consumer);
        consumers.map(|(_, is_present)| if *is_present { 1 } else { -1 }).sum::<i64>() > 0
    }

    /// Adds, replaces or removes a pending entry.
    pub fn set_pending(&mut self, old: Option<&PendingRow>, new: Option<&PendingRow>) {
        self.replace(old.into_iter().flat_map(PendingRow::rows), new.into_iter().flat_map(PendingRow::rows));
    }

    fn replace(&mut self, old: impl IntoIterator<Item = Row>, new: impl IntoIterator<Item = Row>) {
        for (row, is_present) in old.into_iter().map(|row| (row, false)).chain(new.into_iter().map(|row| (row, true))) {
            match self.rows.entry(row) {
                Occupied(undone) => drop(undone.remove()),
                Vacant(vacant) => drop(vacant.insert(is_present)),
            }
        }
    }

    /// Appends the encoded changes.
    pub(crate) fn put(&self, out: &mut Vec<u8>) {
        out.push(CHANGES_TAG);
        self.last.put(out);
        put_varint(out, self.added);
        self.max_deleted.put(out);
        put_bytes(out, &self.appended);
        put_varint(out, self.removed.len() as u64);
        self.removed.iter().for_each(|id| id.put(out));
        put_varint(out, self.trimmed as u64);
        put_bytes(out, self.destroyed.as_ref().map_or(&[], |tag| &tag.0));
        for ((class, row), is_present) in &self.rows {
            out.push(2 * *class as u8 + u8::from(*is_present));
            put_bytes(out, row);
        }
    }

    /// Decodes the output of [`StreamChanges::put`].
    ///
    /// # Errors
    /// Fails if the bytes are malformed.
    pub fn read(bytes: &[u8]) -> Result<StreamChanges, Unreadable> {
        let mut reader = Reader::new(bytes.strip_prefix(&[CHANGES_TAG]).ok_or(Unreadable)?);
        let (last, added, deleted) = (StreamId::read(&mut reader)?, reader.varint()?, StreamId::read(&mut reader)?);
        let mut changes = StreamChanges {
            last,
            added,
            max_deleted: deleted,
            appended: reader.prefixed()?.to_vec(),
            ..StreamChanges::default()
        };
        for _ in 0..reader.varint()? {
            changes.removed.push(StreamId::read(&mut reader)?);
        }
        changes.trimmed = usize::try_from(reader.varint()?).map_err(|_| Unreadable)?;
        changes.destroyed = reader.prefixed()?.try_into().ok().map(NameTag);
        while !reader.is_empty() {
            let both = reader.u8()?;
            changes
                .rows
                .insert((RowClass::from_score(f64::from(both / 2))?, reader.prefixed()?.to_vec()), both % 2 == 1);
        }
        if changes.removed.is_sorted() { Ok(changes) } else { Err(Unreadable) }
    }

    /// Applies the changes to an inline stream and appends the result.
    ///
    /// # Errors
    /// Fails if the stream cannot be decoded.
    pub(crate) fn apply(&self, stream: &Stream<'_>, out: &mut Vec<u8>) -> Result<(), Unreadable> {
        if self.rows.is_empty() && self.destroyed.is_none() {
            return self.apply_to_entries((stream, self.trimmed), out);
        }
        let (InlineRows(mut rows), mut groups) = (InlineRows::from_stream(stream)?, Vec::new());
        rows.retain(|row| !self.rows.contains_key(row) && self.destroyed.is_none_or(|tag| !row.1.starts_with(&tag.0)));
        rows.extend(self.rows.iter().filter(|(_, is_present)| **is_present).map(|(row, _)| row.clone()));
        rows.sort();
        InlineRows(rows).put(&mut groups)?;
        self.apply_to_entries((&Stream { groups: &groups, ..*stream }, self.trimmed), out)
    }

    /// Like [`StreamChanges::apply_to_entries`] in place, for an inline stream that loses no entry.
    pub(super) fn append_to(&self, value: &mut Vec<u8>) -> Result<(), Unreadable> {
        let (stream, mut header) = (Stream::read(value)?, Vec::new());
        let count = entries(&self.appended).try_fold(stream.count, |count, entry| entry.map(|_| count + 1))?;
        let StreamChanges { last, added, max_deleted, .. } = *self;
        Stream { count, last, added, max_deleted, groups: stream.groups, entries: &[] }.put(&mut header);
        let old = ..value.len() - stream.entries.len();
        value.splice(old, header);
        value.extend_from_slice(&self.appended);
        Ok(())
    }

    /// Like [`StreamChanges::apply`], but leaves the groups unchanged and trims `trimmed` entries from the front.
    pub(super) fn apply_to_entries(
        &self,
        (stream, trimmed): (&Stream<'_>, usize),
        out: &mut Vec<u8>,
    ) -> Result<(), Unreadable> {
        let (mut left, mut count) = (Vec::with_capacity(stream.entries.len() + self.appended.len()), 0);
        let mut trimmed = trimmed;
        for (bytes, known) in [(stream.entries, Some(stream.count)), (&self.appended[..], None)] {
            if let Some(known) = known.filter(|_| trimmed == 0 && self.removed.is_empty()) {
                left.extend_from_slice(bytes);
                count += known;
                continue;
            }
            for entry in entries(bytes) {
                let entry = entry?;
                if self.removed.binary_search(&entry.id).is_ok() {
                    continue;
                }
                if let Some(more) = trimmed.checked_sub(1) {
                    trimmed = more;
                    continue;
                }
                left.extend_from_slice(entry.bytes_in(bytes));
                count += 1;
            }
        }
        let StreamChanges { last, added, max_deleted: deleted, .. } = *self;
        Stream { count, last, added, max_deleted: deleted, groups: stream.groups, entries: &left }.put(out);
        Ok(())
    }
}

/// Returns the size of the longest entry or group row in an inline stream or in encoded changes.
///
/// # Errors
/// Fails if the value cannot be decoded.
pub(crate) fn longest_row(value: &[u8]) -> Result<usize, Unreadable> {
    let longest_entry =
        |bytes| entries(bytes).try_fold(0, |most, entry| entry.map(|entry| most.max(entry.bytes.len())));
    if value.first() == Some(&CHANGES_TAG) {
        let StreamChanges { appended: come, rows, .. } = StreamChanges::read(value)?;
        let new = rows.iter().filter(|(_, is_present)| **is_present);
        return Ok(new.map(|((_, row), _)| row.len()).fold(longest_entry(&come)?, usize::max));
    }
    let stream = Stream::read(value)?;
    Ok(InlineRows::from_stream(&stream)?
        .0
        .iter()
        .map(|(_, row)| row.len())
        .fold(longest_entry(stream.entries)?, usize::max))
}
