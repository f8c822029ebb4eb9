//! Lends a large sorted set to a read that learns only as it goes which elements it needs, such as a geo search.

use std::cell::{Cell, RefCell};
use std::fmt;
use std::ops::Range;

use annulus_model::collection::chunks::{ChunkAccess, MissingChunk};
use annulus_model::collection::sorted::{LargeSortedSet, ScoreRange, SortedRange, SortedSet};
use annulus_model::collection::{ElementSet, Unreadable};

/// Reads parts of a large sorted set. After an error, the operation's answer is discarded. If chunks were missing, the
/// operation runs again once all that it has asked for are fetched.
#[expect(clippy::missing_errors_doc, reason = "the trait's comment describes all errors")]
pub trait SortedSetReader: fmt::Debug {
    /// Returns the score of a member.
    fn score(&self, member: &[u8]) -> Result<Option<f64>, Unreadable>;
    /// Returns the ranks of the elements in a range of scores.
    fn ranks(&self, scores: ScoreRange) -> Result<Range<usize>, Unreadable>;
    /// Returns the elements in a range of ranks, as an inline value.
    fn slice(&self, ranks: Range<usize>) -> Result<Vec<u8>, Unreadable>;
}

/// Calls `read` with a reader of `set`. Its result is returned only if all chunks that it needed were available.
pub(super) fn with_reader<T>(
    set: &LargeSortedSet,
    chunks: &mut impl ChunkAccess,
    read: impl FnOnce(&dyn SortedSetReader) -> T,
) -> Result<T, MissingChunk> {
    let reader = ChunkReader { set, chunks: RefCell::new(chunks), error: Cell::new(None) };
    let result = read(&reader);
    reader.error.get().map_or(Ok(result), Err)
}

struct ChunkReader<'a, C> {
    set: &'a LargeSortedSet,
    chunks: RefCell<&'a mut C>,
    error: Cell<Option<MissingChunk>>,
}

impl<C> ChunkReader<'_, C> {
    fn read<T>(&self, read: impl FnOnce(&mut C) -> Result<T, MissingChunk>) -> Result<T, Unreadable> {
        read(&mut self.chunks.borrow_mut()).map_err(|error| {
            // A fetch does not help once the read has failed or exceeded its limit.
            if self.error.get() != Some(MissingChunk::Unreadable) {
                self.error.set(Some(error));
            }
            Unreadable
        })
    }
}

impl<C> fmt::Debug for ChunkReader<'_, C> {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.set.fmt(formatter)
    }
}

impl<C: ChunkAccess> SortedSetReader for ChunkReader<'_, C> {
    fn score(&self, member: &[u8]) -> Result<Option<f64>, Unreadable> {
        let found = self.read(|chunks| self.set.get_many(&ElementSet::from_names(std::iter::once(member)), chunks))?;
        Ok(SortedSet::read(&found)?.rank(member)?.map(|(_, score)| score))
    }

    fn ranks(&self, scores: ScoreRange) -> Result<Range<usize>, Unreadable> {
        self.read(|chunks| self.set.rank_range(&SortedRange::Scores(scores), chunks))
    }

    fn slice(&self, ranks: Range<usize>) -> Result<Vec<u8>, Unreadable> {
        self.read(|chunks| self.set.slice(ranks, chunks))
    }
}
