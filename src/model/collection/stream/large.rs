//! Large streams. The entries are stored as rows in one B-tree, and the consumer groups in another. The newest entries
//! stay in the key's cell, the **edge**, until they fill half a leaf, so most XADDs write only one cell.
//!
//! ```text
//! 1 | chunk set id u64 | varints: entry count | bytes of entry rows | bytes of group rows
//!   | tree of entries, prefixed | tree of groups, prefixed | edge: an inline stream without groups
//! ```
//!
//! Trees are used instead of a list of chunks because XDEL leaves holes of any size, which the readers of a list would
//! have to walk through.
//!
//! Invariant: all entries in the tree precede those in the edge.

use std::cell::{Cell, RefCell};
use std::fmt;
use std::ops::Range;

use annulus_base::codec::{Reader, put_bytes, put_u64, put_varint};

use crate::collection::Unreadable;
use crate::collection::chunks::{ChunkAccess, MissingChunk};
use crate::collection::map::large::LARGE_TAG;
use crate::collection::sorted::{RankTree, Scored, SortedSet, order};
use crate::collection::stream::rows::{
    InlineRows, RowClass, RowVisitor, StreamRows, entry_key, entry_row, for_each_group_row, key, prefix,
    put_entry_from_row,
};
use crate::collection::stream::{Stream, StreamChanges};

/// The trees size their nodes as if the inline limit were this many times larger.
const NODE_SIZE_FACTOR: usize = 4;
/// The most row bytes that are read to measure a range. It equals the size limit of a replicated stream.
const MAX_MEASURED_BYTES: usize = 48 << 20;
/// In a larger tree, a range is read only if it seems to be at most this size. Otherwise its size is estimated.
const SMALL_RANGE_BYTES: usize = 8 << 20;
/// While changes are staged, the edge may grow to this many times the inline limit.
const STAGED_EDGE_FACTOR: usize = 8;
/// The approximate overhead of a row in its leaf.
const ROW_OVERHEAD: usize = 3;

/// A stream whose entries and groups are stored in chunks.
#[derive(Clone, Debug)]
pub struct LargeStream {
    /// The size above which a stream is stored in chunks.
    inline_max: usize,
    chunk_set: u64,
    entries: RowTree,
    groups: RowTree,
    edge: Vec<u8>,
}

/// A tree and the total size of its rows.
#[derive(Clone, Debug)]
struct RowTree {
    tree: RankTree,
    bytes: usize,
}

/// Returns the entry count of a large stream, and the size of its chunks.
///
/// # Errors
/// Fails if the value is not a large stream.
pub(crate) fn large_stream_size(value: &[u8]) -> Result<(usize, usize), Unreadable> {
    let (_, [count, entries, groups]) = read_header(&mut Reader::new(value))?;
    Ok((count, entries.saturating_add(groups)))
}

/// The bytes that [`large_stream_size`] will report for the entries and groups of `stream`.
pub fn stored_bytes(stream: &Stream<'_>) -> Result<usize, Unreadable> {
    let mut bytes = 0;
    for entry in stream.entries() {
        bytes += entry_row(&entry?).len() + ROW_OVERHEAD;
    }
    for_each_group_row(stream, |(_, row)| bytes += row.len() + ROW_OVERHEAD)?;
    Ok(bytes)
}

fn read_header(reader: &mut Reader<'_>) -> Result<(u64, [usize; 3]), Unreadable> {
    if reader.u8()? != LARGE_TAG {
        return Err(Unreadable);
    }
    let chunk_set = reader.u64()?;
    let mut size = || usize::try_from(reader.varint()?).map_err(|_| Unreadable);
    Ok((chunk_set, [size()?, size()?, size()?]))
}

impl LargeStream {
    /// Converts the inline `value` to a large stream in a new chunk set.
    ///
    /// # Errors
    /// Fails if the value cannot be decoded.
    pub fn from_inline(
        (chunk_set, inline_max): (u64, usize),
        value: &[u8],
        chunks: &mut impl ChunkAccess,
    ) -> Result<LargeStream, MissingChunk> {
        let (stream, empty) =
            (Stream::read(value)?, RowTree { tree: RankTree::new(NODE_SIZE_FACTOR * inline_max), bytes: 0 });
        let (entries, groups) = (empty.clone(), empty);
        let mut large = LargeStream { inline_max, chunk_set, entries, groups, edge: Vec::new() };
        large.flush_edge(&Stream { groups: &[], ..stream }, chunks)?;
        let InlineRows(rows) = InlineRows::from_stream(&stream)?;
        large.groups.tree.number_after(&large.entries.tree);
        large.groups.edit(&rows.iter().map(|(class, row)| (class.scored(row), true)).collect::<Vec<_>>(), chunks)?;
        Ok(large)
    }

    /// Decodes the value in the key's cell.
    ///
    /// # Errors
    /// Fails if it has another format.
    pub fn read(value: &[u8], inline_max: usize) -> Result<LargeStream, Unreadable> {
        let mut reader = Reader::new(value);
        let (chunk_set, [count, entries, groups]) = read_header(&mut reader)?;
        let mut row_tree = |bytes| -> Result<RowTree, Unreadable> {
            Ok(RowTree {
                tree: RankTree::decode(&mut Reader::new(reader.prefixed()?), NODE_SIZE_FACTOR * inline_max)?,
                bytes,
            })
        };
        let (entries, groups) = (row_tree(entries)?, row_tree(groups)?);
        let large = LargeStream { inline_max, chunk_set, entries, groups, edge: reader.rest().to_vec() };
        if large.count()? == count { Ok(large) } else { Err(Unreadable) }
    }

    /// Appends the value for the key's cell.
    ///
    /// # Errors
    /// Fails if the edge or a root cannot be decoded.
    pub fn encode(&self, out: &mut Vec<u8>) -> Result<(), Unreadable> {
        out.reserve(self.edge.len() + self.inline_max);
        out.push(LARGE_TAG);
        put_u64(out, self.chunk_set);
        [self.count()?, self.entries.bytes, self.groups.bytes]
            .into_iter()
            .for_each(|size| put_varint(out, size as u64));
        let mut tree = Vec::with_capacity(self.inline_max);
        for row_tree in [&self.entries, &self.groups] {
            tree.clear();
            row_tree.tree.encode(&mut tree);
            put_bytes(out, &tree);
        }
        out.extend_from_slice(&self.edge);
        Ok(())
    }

    /// Returns the number of entries.
    ///
    /// # Errors
    /// Fails if the edge or the root cannot be decoded.
    pub(crate) fn count(&self) -> Result<usize, Unreadable> {
        self.edge().and_then(|(edge, older)| Stream::read(edge)?.count.checked_add(older).ok_or(Unreadable))
    }

    /// Returns the number of entries and group rows, plus one for the stream itself, which exists even when it is
    /// empty.
    #[must_use]
    pub fn element_count(&self) -> usize {
        [self.count(), self.groups.tree.count()].into_iter().flatten().fold(1, usize::saturating_add)
    }

    /// Returns the edge and the number of entries before it.
    ///
    /// # Errors
    /// Fails if the root cannot be decoded.
    pub fn edge(&self) -> Result<(&[u8], usize), Unreadable> {
        Ok((&self.edge, self.entries.tree.count()?))
    }

    /// Returns the whole stream as an inline value.
    ///
    /// # Errors
    /// Fails if a chunk is unavailable.
    pub fn to_inline(&self, chunks: &mut impl ChunkAccess) -> Result<Vec<u8>, MissingChunk> {
        let [older, rows] = [&self.entries, &self.groups].map(|row_tree| row_tree.tree.slice(0..usize::MAX, chunks));
        let (older, rows, edge) = (older?, rows?, Stream::read(&self.edge)?);
        let (mut entries, mut groups) = (Vec::with_capacity(older.len() + edge.entries.len()), Vec::new());
        visit_rows(&older, &mut |row| put_entry_from_row(row, &mut entries))?;
        drop(older);
        entries.extend_from_slice(edge.entries);
        let rows = SortedSet::read(&rows)?.elements();
        let rows = rows.map(|row| row.and_then(|row| Ok((RowClass::from_score(row.score)?, row.member.to_vec()))));
        InlineRows(rows.collect::<Result<_, _>>()?).put(&mut groups)?;
        let mut value = Vec::new();
        Stream { count: self.count()?, groups: &groups, entries: &entries, ..edge }.put(&mut value);
        Ok(value)
    }

    /// Visits about `max_bytes` of the rows from `index` on, with their scores, and returns the next index. After the
    /// trees, the entries of the edge and the stream's header are visited as rows.
    pub(crate) fn visit_rows_from(
        &self,
        index: usize,
        max_bytes: usize,
        chunks: &mut impl ChunkAccess,
        mut visit: impl FnMut(f64, &[u8]),
    ) -> Result<Option<usize>, MissingChunk> {
        let mut rank = index;
        for tree in [&self.entries.tree, &self.groups.tree] {
            let count = tree.count()?;
            if rank < count {
                let rows = tree.slice_within((rank..count, max_bytes), chunks)?;
                let rows = SortedSet::read(&rows).ok().filter(|rows| rows.len() > 0).ok_or(Unreadable)?;
                rows.elements().try_for_each(|row| row.map(|row| visit(row.score, row.member)))?;
                return Ok(Some(index + rows.len()));
            }
            rank -= count;
        }
        let edge = Stream::read(&self.edge)?;
        let (score, _) = RowClass::Entry.scored(&[]);
        edge.entries().try_for_each(|entry| entry.map(|entry| visit(score, &entry_row(&entry))))?;
        let mut header = Vec::new();
        edge.with_entries(0, &[]).put(&mut header);
        visit(score, &header);
        Ok(None)
    }

    /// Calls `read` with the stream's rows. Its result is returned only if all rows that it accessed were available.
    ///
    /// # Errors
    /// Fails if a chunk was unavailable.
    pub fn with_rows<T>(
        &self,
        chunks: &mut impl ChunkAccess,
        read: impl FnOnce(&dyn StreamRows) -> T,
    ) -> Result<T, MissingChunk> {
        let borrowed = BorrowedRows { stream: self, chunks: RefCell::new(chunks), error: Cell::new(None) };
        let result = read(&borrowed);
        borrowed.error.get().map_or(Ok(result), Err)
    }

    /// Applies `changes`.
    ///
    /// # Errors
    /// Fails if a chunk is unavailable. The stream must then be discarded.
    pub fn apply(&mut self, changes: &StreamChanges, chunks: &mut impl ChunkAccess) -> Result<(), MissingChunk> {
        self.stage(changes, chunks)?;
        self.flush(chunks)
    }

    /// Like [`LargeStream::apply`], but lets the edge grow until [`LargeStream::flush`], which extends the tree once for
    /// many commands.
    ///
    /// # Errors
    /// Fails if a chunk is unavailable. The stream must then be discarded.
    pub fn stage(&mut self, changes: &StreamChanges, chunks: &mut impl ChunkAccess) -> Result<(), MissingChunk> {
        self.entries.tree.number_after(&self.groups.tree);
        if !changes.removed.is_empty() {
            let keys: Vec<Vec<u8>> = changes.removed.iter().map(|id| key(&[], Some(*id))).collect();
            let found = self.entries.tree.get_by_keys((&scored(RowClass::Entry, &keys), usize::MAX), chunks)?;
            let found = SortedSet::read(&found)?.slice(0..usize::MAX)?;
            self.entries.edit(&found.iter().map(|row| ((row.score, row.member), false)).collect::<Vec<_>>(), chunks)?;
        }
        let older = if changes.trimmed == 0 { 0 } else { changes.trimmed.min(self.entries.tree.count()?) };
        self.entries.remove_range(0..older, chunks)?;
        if changes.removed.is_empty() && changes.trimmed == older {
            changes.append_to(&mut self.edge)?;
        } else {
            let old = std::mem::take(&mut self.edge);
            changes.apply_to_entries((&Stream::read(&old)?, changes.trimmed - older), &mut self.edge)?;
        }
        if self.edge.len() > STAGED_EDGE_FACTOR * self.inline_max {
            self.flush(chunks)?;
        }
        self.groups.tree.number_after(&self.entries.tree);
        if let Some(tag) = changes.destroyed {
            for class in RowClass::GROUP_CLASSES {
                let ranks = self.rank_range(class, (&tag.0, &tag.0), chunks)?;
                self.groups.remove_range(ranks, chunks)?;
            }
        }
        let rows = changes.rows.iter().map(|((class, row), is_present)| (class.scored(row), *is_present));
        self.groups.edit(&rows.collect::<Vec<_>>(), chunks)
    }

    /// Moves the entries of the edge into the tree, if they fill half a leaf.
    ///
    /// # Errors
    /// Fails if a chunk is unavailable. The stream must then be discarded.
    pub fn flush(&mut self, chunks: &mut impl ChunkAccess) -> Result<(), MissingChunk> {
        if Stream::read(&self.edge)?.entries.len() <= self.inline_max / 2 {
            return Ok(());
        }
        self.entries.tree.number_after(&self.groups.tree);
        let edge = std::mem::take(&mut self.edge);
        self.flush_edge(&Stream::read(&edge)?, chunks)
    }

    /// Moves the entries of `edge` into the tree, and keeps its header as the new edge.
    fn flush_edge(&mut self, edge: &Stream<'_>, chunks: &mut impl ChunkAccess) -> Result<(), MissingChunk> {
        let rows = edge.entries().map(|entry| entry.map(|entry| entry_row(&entry))).collect::<Result<Vec<_>, _>>()?;
        self.entries.bytes += rows.iter().map(|row| row.len() + ROW_OVERHEAD).sum::<usize>();
        self.entries.tree.append(&scored(RowClass::Entry, &rows), entry_key, chunks)?;
        self.edge.clear();
        edge.with_entries(0, &[]).put(&mut self.edge);
        Ok(())
    }

    fn tree_of(&self, class: RowClass) -> &RankTree {
        if class == RowClass::Entry { &self.entries.tree } else { &self.groups.tree }
    }

    /// As [`StreamRows::rank_range`].
    fn rank_range(
        &self,
        class: RowClass,
        (from, to): (&[u8], &[u8]),
        chunks: &mut impl ChunkAccess,
    ) -> Result<Range<usize>, MissingChunk> {
        let (tree, is_end) = (self.tree_of(class), |key: &[u8]| class == RowClass::Entry && key.is_empty());
        let start = if is_end(from) { Ok(0) } else { tree.rank(|row| order(row, class.scored(from)).is_lt(), chunks) };
        let is_inside = |(score, row): Scored<'_>| order((score, prefix(row, to)), class.scored(to)).is_le();
        let end = if is_end(to) { tree.count()? } else { tree.rank(is_inside, chunks)? };
        start.map(|start| start..end.max(start))
    }
}

impl RowTree {
    fn edit(&mut self, edits: &[(Scored<'_>, bool)], chunks: &mut impl ChunkAccess) -> Result<(), MissingChunk> {
        if edits.is_empty() {
            return Ok(());
        }
        for ((_, row), is_present) in edits {
            let bytes = row.len() + ROW_OVERHEAD;
            self.bytes = if *is_present { self.bytes + bytes } else { self.bytes.saturating_sub(bytes) };
        }
        self.tree.edit(edits, chunks)
    }

    fn remove_range(&mut self, ranks: Range<usize>, chunks: &mut impl ChunkAccess) -> Result<(), MissingChunk> {
        if ranks.is_empty() {
            return Ok(());
        }
        let count = self.tree.count()?.max(ranks.end);
        let gone = (self.bytes as u128 * ranks.len() as u128 / count as u128) as usize;
        let left = if ranks.len() == count {
            Some(0)
        } else if self.bytes <= MAX_MEASURED_BYTES || gone <= SMALL_RANGE_BYTES {
            self.measure(ranks.clone(), chunks)?.map(|gone| self.bytes.saturating_sub(gone))
        } else if ranks.start == 0 && self.bytes - gone <= SMALL_RANGE_BYTES {
            self.measure(ranks.end..count, chunks)?.or(Some(self.bytes))
        } else {
            None
        };
        self.bytes = left.unwrap_or(self.bytes - gone);
        self.tree.remove_range(ranks, chunks)
    }

    /// Returns the size of the rows in a range of ranks, or `None` if they are too large to read.
    fn measure(&self, ranks: Range<usize>, chunks: &mut impl ChunkAccess) -> Result<Option<usize>, MissingChunk> {
        let rows = self.tree.slice_within((ranks.clone(), MAX_MEASURED_BYTES), chunks)?;
        let rows = SortedSet::read(&rows)?;
        let bytes = rows.elements().try_fold(0, |bytes, row| row.map(|row| bytes + row.member.len() + ROW_OVERHEAD))?;
        Ok((rows.len() == ranks.len()).then_some(bytes))
    }
}

fn scored(class: RowClass, keys: &[Vec<u8>]) -> Vec<Scored<'_>> {
    keys.iter().map(|key| class.scored(key)).collect()
}

/// Visits the rows that a tree has returned.
fn visit_rows(rows: &[u8], visit: RowVisitor<'_>) -> Result<(), Unreadable> {
    SortedSet::read(rows)?.elements().try_for_each(|row| visit(row?.member))
}

/// The rows of a large stream, as lent to a command.
struct BorrowedRows<'a, C> {
    stream: &'a LargeStream,
    chunks: RefCell<&'a mut C>,
    /// The reason why some rows were unavailable.
    error: Cell<Option<MissingChunk>>,
}

impl<C> BorrowedRows<'_, C> {
    fn read<T>(&self, read: impl FnOnce(&mut C) -> Result<T, MissingChunk>) -> Result<T, Unreadable> {
        read(&mut self.chunks.borrow_mut()).map_err(|error| {
            self.error.set(Some(error));
            Unreadable
        })
    }
}

impl<C> fmt::Debug for BorrowedRows<'_, C> {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.stream.fmt(formatter)
    }
}

impl<C: ChunkAccess> StreamRows for BorrowedRows<'_, C> {
    fn rank_range(&self, class: RowClass, keys: (&[u8], &[u8])) -> Result<Range<usize>, Unreadable> {
        self.read(|chunks| self.stream.rank_range(class, keys, chunks))
    }

    fn slice(
        &self,
        class: RowClass,
        (ranks, max_bytes): (Range<usize>, usize),
        visit: RowVisitor<'_>,
    ) -> Result<bool, Unreadable> {
        if ranks.is_empty() {
            return Ok(false);
        }
        let rows = self.read(|chunks| self.stream.tree_of(class).slice_within((ranks, max_bytes), chunks))?;
        visit_rows(&rows, visit).map(|()| rows.len() >= max_bytes)
    }

    fn get_by_keys(
        &self,
        class: RowClass,
        (keys, max_bytes): (&[Vec<u8>], usize),
        visit: RowVisitor<'_>,
    ) -> Result<bool, Unreadable> {
        let rows =
            self.read(|chunks| self.stream.tree_of(class).get_by_keys((&scored(class, keys), max_bytes), chunks))?;
        visit_rows(&rows, visit).map(|()| rows.len() >= max_bytes)
    }

    fn entry_bytes(&self) -> usize {
        self.stream.entries.bytes / self.stream.entries.tree.count().unwrap_or(1).max(1)
    }
}
