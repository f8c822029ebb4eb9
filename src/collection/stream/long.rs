//! Streams that are too long for one cell: their entries lie as rows in one tree, their groups in another. The newest entries wait in the
//! key's cell, the **edge**, until they fill half a leaf; so most XADDs write one cell.
//!
//! ```text
//! 1 | edition u64 | varints: count of entries | bytes of their rows | bytes of those of groups
//!   | tree of entries, prefixed | tree of groups, prefixed | edge: a stream of the short form without groups
//! ```
//!
//! Trees and not a list of chunks, for XDEL leaves holes of any size, through which readers of a list would have to walk.
//!
//! Invariant: all entries of the tree lie before those of the edge.

use std::cell::{Cell, RefCell};
use std::fmt;
use std::ops::Range;

use crate::codec::{Reader, put_bytes, put_u64, put_varint};
use crate::collection::Unreadable;
use crate::collection::chunks::{Chunks, Lack};
use crate::collection::sorted::{Scored, SortedSet, Tree, order};
use crate::collection::spread::SPREAD;
use crate::collection::stream::rows::{Class, Flat, Rows, See, each_group_row, entry_row, front, key, put_entry_of};
use crate::collection::stream::{Changes, Stream};

/// Nodes of the trees are those of a collection that is split at so many times the length.
const NODES: usize = 4;
/// So many bytes of rows are read at most to learn what a range takes: all that replicas share of a stream.
const WEIGHED_BYTES: usize = 48 << 20;
/// Of a tree with more only a range is read that seems to have no more than this. Else what it takes is estimated.
const FEW_BYTES: usize = 8 << 20;
/// So many rows of groups are changed where they lie, each by itself: as many as one entry takes that is given to a consumer.
const ONE_BY_ONE: usize = 6;
/// What a row takes in its leaf beside itself, about.
const BESIDE: usize = 3;

/// A stream whose entries and groups lie in chunks.
#[derive(Clone, Debug)]
pub struct LongStream {
    /// From what length on streams are split.
    piece: usize,
    edition: u64,
    entries: Shelf,
    groups: Shelf,
    edge: Vec<u8>,
    has_grown: bool,
}

/// A tree, and how many bytes its rows have.
#[derive(Clone, Debug)]
struct Shelf {
    tree: Tree,
    bytes: usize,
}

/// How many entries a long stream has, and how many bytes lie in its chunks.
///
/// # Errors
/// It is none.
pub fn long_size(value: &[u8]) -> Result<(usize, usize), Unreadable> {
    let (_, [count, entries, groups]) = read_front(&mut Reader::new(value))?;
    Ok((count, entries.saturating_add(groups)))
}

/// The bytes that [`long_size`] will report for the entries and groups of `stream`.
pub(crate) fn stored_bytes(stream: &Stream<'_>) -> Result<usize, Unreadable> {
    let mut bytes = 0;
    for entry in stream.entries() {
        bytes += entry_row(&entry?).len() + BESIDE;
    }
    each_group_row(stream, |(_, row)| bytes += row.len() + BESIDE)?;
    Ok(bytes)
}

fn read_front(reader: &mut Reader<'_>) -> Result<(u64, [usize; 3]), Unreadable> {
    if reader.u8()? != SPREAD {
        return Err(Unreadable);
    }
    let edition = reader.u64()?;
    let mut size = || usize::try_from(reader.varint()?).map_err(|_| Unreadable);
    Ok((edition, [size()?, size()?, size()?]))
}

impl LongStream {
    /// The edition with all of `value`, which is of the short form.
    ///
    /// # Errors
    /// It cannot be read.
    pub fn split((edition, piece): (u64, usize), value: &[u8], chunks: &mut impl Chunks) -> Result<LongStream, Lack> {
        let (stream, empty) = (Stream::read(value)?, Shelf { tree: Tree::new(NODES * piece), bytes: 0 });
        let (entries, groups) = (empty.clone(), empty);
        let mut long = LongStream { piece, edition, entries, groups, edge: Vec::new(), has_grown: false };
        long.shelve(&Stream { groups: &[], ..stream }, chunks)?;
        let Flat(rows) = Flat::of(&stream)?;
        long.groups.tree.number_behind(&long.entries.tree);
        long.groups.edit(&rows.iter().map(|(class, row)| (class.with(row), true)).collect::<Vec<_>>(), chunks)?;
        Ok(long)
    }

    /// What a value holds.
    ///
    /// # Errors
    /// It is of another form.
    pub fn read(value: &[u8], piece: usize) -> Result<LongStream, Unreadable> {
        let mut reader = Reader::new(value);
        let (edition, [count, entries, groups]) = read_front(&mut reader)?;
        let mut shelf = |bytes| -> Result<Shelf, Unreadable> {
            Ok(Shelf { tree: Tree::decode(&mut Reader::new(reader.prefixed()?), NODES * piece)?, bytes })
        };
        let (entries, groups) = (shelf(entries)?, shelf(groups)?);
        let long = LongStream { piece, edition, entries, groups, edge: reader.rest().to_vec(), has_grown: false };
        if long.count()? == count { Ok(long) } else { Err(Unreadable) }
    }

    /// Appends what lies in the key's cell.
    ///
    /// # Errors
    /// It cannot be read.
    pub fn encode(&self, out: &mut Vec<u8>) -> Result<(), Unreadable> {
        out.reserve(self.edge.len() + self.piece);
        out.push(SPREAD);
        put_u64(out, self.edition);
        [self.count()?, self.entries.bytes, self.groups.bytes]
            .into_iter()
            .for_each(|size| put_varint(out, size as u64));
        let mut tree = Vec::with_capacity(self.piece);
        for shelf in [&self.entries, &self.groups] {
            tree.clear();
            shelf.tree.encode(&mut tree);
            put_bytes(out, &tree);
        }
        out.extend_from_slice(&self.edge);
        Ok(())
    }

    /// Number of entries.
    ///
    /// # Errors
    /// It cannot be read.
    pub fn count(&self) -> Result<usize, Unreadable> {
        self.edge().and_then(|(edge, older)| Stream::read(edge)?.count.checked_add(older).ok_or(Unreadable))
    }

    /// Number of entries and of rows of groups, and one for itself: it is there without any.
    #[must_use]
    pub fn elements(&self) -> usize {
        [self.count(), self.groups.tree.count()].into_iter().flatten().fold(1, usize::saturating_add)
    }

    /// Whether an entry was added since it was read.
    #[must_use]
    pub fn has_grown(&self) -> bool {
        self.has_grown
    }

    /// The edge, and how many entries lie before it.
    ///
    /// # Errors
    /// It cannot be read.
    pub fn edge(&self) -> Result<(&[u8], usize), Unreadable> {
        Ok((&self.edge, self.entries.tree.count()?))
    }

    /// All of it, as a value of the short form.
    ///
    /// # Errors
    /// A chunk cannot be had.
    pub fn whole(&self, chunks: &mut impl Chunks) -> Result<Vec<u8>, Lack> {
        let [older, rows] = [&self.entries, &self.groups].map(|shelf| shelf.tree.slice(0..usize::MAX, chunks));
        let (older, rows, edge) = (older?, rows?, Stream::read(&self.edge)?);
        let (mut entries, mut groups) = (Vec::with_capacity(older.len() + edge.entries.len()), Vec::new());
        show(&older, &mut |row| put_entry_of(row, &mut entries))?;
        drop(older);
        entries.extend_from_slice(edge.entries);
        let rows = SortedSet::read(&rows)?.elements();
        let rows = rows.map(|row| row.and_then(|row| Ok((Class::of(row.score)?, row.member.to_vec()))));
        Flat(rows.collect::<Result<_, _>>()?).put(&mut groups)?;
        let mut value = Vec::new();
        Stream { count: self.count()?, groups: &groups, entries: &entries, ..edge }.put(&mut value);
        Ok(value)
    }

    /// Lends its rows to `read`, whose result counts only if all could be had.
    ///
    /// # Errors
    /// A chunk could not.
    pub fn lend<T>(&self, chunks: &mut impl Chunks, read: impl FnOnce(&dyn Rows) -> T) -> Result<T, Lack> {
        let lent = Lent { stream: self, chunks: RefCell::new(chunks), lack: Cell::new(None) };
        let result = read(&lent);
        lent.lack.get().map_or(Ok(result), Err)
    }

    /// Carries changes out.
    ///
    /// # Errors
    /// A chunk cannot be had; the stream is of no use then.
    pub fn change(&mut self, changes: &Changes, chunks: &mut impl Chunks) -> Result<(), Lack> {
        self.has_grown |= !changes.come.is_empty();
        self.entries.tree.number_behind(&self.groups.tree);
        if !changes.gone.is_empty() {
            let keys: Vec<Vec<u8>> = changes.gone.iter().map(|id| key(&[], Some(*id))).collect();
            let found = self.entries.tree.pick((&scored(Class::Entry, &keys), usize::MAX), chunks)?;
            let found = SortedSet::read(&found)?.slice(0..usize::MAX)?;
            self.entries.edit(&found.iter().map(|row| ((row.score, row.member), false)).collect::<Vec<_>>(), chunks)?;
        }
        let older = changes.trimmed.min(self.entries.tree.count()?);
        self.entries.cut(0..older, chunks)?;
        let mut edge = Vec::new();
        changes.apply_to_entries((&Stream::read(&self.edge)?, changes.trimmed - older), &mut edge)?;
        match Stream::read(&edge)? {
            full if full.entries.len() > self.piece / 2 => self.shelve(&full, chunks)?,
            _ => self.edge = edge,
        }
        self.groups.tree.number_behind(&self.entries.tree);
        if let Some(tag) = changes.destroyed {
            for class in Class::OF_GROUPS {
                let places = self.places(class, (&tag.0, &tag.0), chunks)?;
                self.groups.cut(places, chunks)?;
            }
        }
        let rows = changes.rows.iter().map(|((class, row), is_there)| (class.with(row), *is_there));
        self.groups.edit(&rows.collect::<Vec<_>>(), chunks)
    }

    /// Puts the entries of `edge` into the tree, and keeps the rest of it.
    fn shelve(&mut self, edge: &Stream<'_>, chunks: &mut impl Chunks) -> Result<(), Lack> {
        let rows = edge.entries().map(|entry| entry.map(|entry| entry_row(&entry))).collect::<Result<Vec<_>, _>>()?;
        self.entries.edit(&rows.iter().map(|row| (Class::Entry.with(row), true)).collect::<Vec<_>>(), chunks)?;
        self.edge.clear();
        edge.with(0, &[]).put(&mut self.edge);
        Ok(())
    }

    fn tree_of(&self, class: Class) -> &Tree {
        if class == Class::Entry { &self.entries.tree } else { &self.groups.tree }
    }

    /// As [`Rows::places`].
    fn places(&self, class: Class, (from, to): (&[u8], &[u8]), chunks: &mut impl Chunks) -> Result<Range<usize>, Lack> {
        let (tree, is_end) = (self.tree_of(class), |key: &[u8]| class == Class::Entry && key.is_empty());
        let start = if is_end(from) { Ok(0) } else { tree.rank(|row| order(row, class.with(from)).is_lt(), chunks) };
        let is_inside = |(score, row): Scored<'_>| order((score, front(row, to)), class.with(to)).is_le();
        let end = if is_end(to) { tree.count()? } else { tree.rank(is_inside, chunks)? };
        start.map(|start| start..end.max(start))
    }
}

impl Shelf {
    fn edit(&mut self, edits: &[(Scored<'_>, bool)], chunks: &mut impl Chunks) -> Result<(), Lack> {
        if edits.is_empty() {
            return Ok(());
        }
        for ((_, row), is_there) in edits {
            let bytes = row.len() + BESIDE;
            self.bytes = if *is_there { self.bytes + bytes } else { self.bytes.saturating_sub(bytes) };
        }
        // Entries come side by side, and make a leaf too long.
        let is_of_groups = edits.first().is_some_and(|((class, _), _)| Class::of(*class).is_ok());
        self.tree.edit_keyed((edits, if is_of_groups { ONE_BY_ONE } else { 0 }), chunks)
    }

    fn cut(&mut self, places: Range<usize>, chunks: &mut impl Chunks) -> Result<(), Lack> {
        if places.is_empty() {
            return Ok(());
        }
        let count = self.tree.count()?.max(places.end);
        let gone = (self.bytes as u128 * places.len() as u128 / count as u128) as usize;
        let left = if places.len() == count {
            Some(0)
        } else if self.bytes <= WEIGHED_BYTES || gone <= FEW_BYTES {
            self.weigh(places.clone(), chunks)?.map(|gone| self.bytes.saturating_sub(gone))
        } else if places.start == 0 && self.bytes - gone <= FEW_BYTES {
            self.weigh(places.end..count, chunks)?.or(Some(self.bytes))
        } else {
            None
        };
        self.bytes = left.unwrap_or(self.bytes - gone);
        self.tree.cut(places, chunks)
    }

    /// The bytes of the rows in some places, unless they are too many to be read.
    fn weigh(&self, places: Range<usize>, chunks: &mut impl Chunks) -> Result<Option<usize>, Lack> {
        let rows = self.tree.slice_within((places.clone(), WEIGHED_BYTES), chunks)?;
        let rows = SortedSet::read(&rows)?;
        let bytes = rows.elements().try_fold(0, |bytes, row| row.map(|row| bytes + row.member.len() + BESIDE))?;
        Ok((rows.len() == places.len()).then_some(bytes))
    }
}

fn scored(class: Class, keys: &[Vec<u8>]) -> Vec<Scored<'_>> {
    keys.iter().map(|key| class.with(key)).collect()
}

/// Shows the rows that a tree has answered with.
fn show(rows: &[u8], see: See<'_>) -> Result<(), Unreadable> {
    SortedSet::read(rows)?.elements().try_for_each(|row| see(row?.member))
}

/// The rows of a long stream in the hands of a command.
struct Lent<'a, C> {
    stream: &'a LongStream,
    chunks: RefCell<&'a mut C>,
    /// Why some could not be had.
    lack: Cell<Option<Lack>>,
}

impl<C> Lent<'_, C> {
    fn read<T>(&self, read: impl FnOnce(&mut C) -> Result<T, Lack>) -> Result<T, Unreadable> {
        read(&mut self.chunks.borrow_mut()).map_err(|lack| {
            self.lack.set(Some(lack));
            Unreadable
        })
    }
}

impl<C> fmt::Debug for Lent<'_, C> {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.stream.fmt(formatter)
    }
}

impl<C: Chunks> Rows for Lent<'_, C> {
    fn places(&self, class: Class, keys: (&[u8], &[u8])) -> Result<Range<usize>, Unreadable> {
        self.read(|chunks| self.stream.places(class, keys, chunks))
    }

    fn slice(&self, class: Class, (places, most): (Range<usize>, usize), see: See<'_>) -> Result<bool, Unreadable> {
        if places.is_empty() {
            return Ok(false);
        }
        let rows = self.read(|chunks| self.stream.tree_of(class).slice_within((places, most), chunks))?;
        show(&rows, see).map(|()| rows.len() >= most)
    }

    fn pick(&self, class: Class, (keys, most): (&[Vec<u8>], usize), see: See<'_>) -> Result<bool, Unreadable> {
        let rows = self.read(|chunks| self.stream.tree_of(class).pick((&scored(class, keys), most), chunks))?;
        show(&rows, see).map(|()| rows.len() >= most)
    }

    fn entry_bytes(&self) -> usize {
        self.stream.entries.bytes / self.stream.entries.tree.count().unwrap_or(1).max(1)
    }
}
