//! The sorted set that a geo search runs on. Of a large one, it reads only the ranges of scores that the search scans.

use std::ops::{ControlFlow, Range};

use annulus_kv::replica::{Current, Inputs, SortedSetReader};
use annulus_model::collection::Unreadable;
use annulus_model::collection::sorted::{ScoreRange, ScoredElement, SortedSet};

/// The locations in a key.
pub(super) enum GeoIndex<'a> {
    /// All elements, in order.
    Inline(Vec<ScoredElement<'a>>),
    Large(&'a dyn SortedSetReader),
}

impl<'a> GeoIndex<'a> {
    /// Opens the value of an operation with `Reach::SortedSeek`.
    pub(super) fn open(current: Current<'a>, inputs: &Inputs<'a>) -> Result<GeoIndex<'a>, Unreadable> {
        match inputs.sorted_set {
            Some(reader) => Ok(GeoIndex::Large(reader)),
            None => SortedSet::read(current.value)?.slice(0..usize::MAX).map(GeoIndex::Inline),
        }
    }

    pub(super) fn score(&self, member: &[u8]) -> Result<Option<f64>, Unreadable> {
        match self {
            GeoIndex::Inline(all) => Ok(all.iter().find(|element| element.member == member).map(|found| found.score)),
            GeoIndex::Large(reader) => reader.score(member),
        }
    }

    /// Visits the elements in a range of scores, in order. A large set is read in pages that start at `first_page`
    /// elements and double in size, because `visit` may stop early.
    pub(super) fn scan(
        &self,
        (scores, first_page): (Range<u64>, usize),
        mut visit: impl FnMut(&ScoredElement<'_>) -> ControlFlow<()>,
    ) -> Result<(), Unreadable> {
        let (min, max) = (scores.start as f64, scores.end as f64);
        let reader = match self {
            GeoIndex::Inline(all) => {
                let rest = &all[all.partition_point(|element| element.score < min)..];
                let _ = rest.iter().take_while(|element| element.score < max).try_for_each(visit);
                return Ok(());
            }
            GeoIndex::Large(reader) => reader,
        };
        let mut ranks = reader.ranks(ScoreRange { min, max, is_min_exclusive: false, is_max_exclusive: true })?;
        let mut page_count = first_page;
        while !ranks.is_empty() {
            let end = ranks.start + page_count.min(ranks.len());
            for element in SortedSet::read(&reader.slice(ranks.start..end)?)?.elements() {
                if visit(&element?).is_break() {
                    return Ok(());
                }
            }
            (ranks.start, page_count) = (end, page_count.saturating_mul(2));
        }
        Ok(())
    }
}
