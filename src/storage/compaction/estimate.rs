//! Estimates the share of garbage in a whole store, from a sample whose size does not depend on the store's.
//!
//! Table properties cannot tell: one small delete orphans all chunks of a collection, and a small value may replace a
//! large one. Blocks are drawn in batches, in proportion to their size, until the share is clearly above or below a
//! limit. A store without garbage takes one batch.

use crate::compaction::other_runs::OtherRuns;
use crate::filter::Filter;
use crate::table::{Sample, sample_points};
use crate::view::TableView;

/// Blocks per batch.
const BATCH_POINTS: u64 = 16;
/// The most blocks of one estimate. The standard error is then 2 % of the store.
const MAX_POINTS: u64 = 512;
/// No further batch is read after this many bytes, because the block of a large value is as large.
const MAX_BYTES: u64 = 64 << 20;
/// A sample is too small if fewer of its blocks than this would be garbage at the limit.
const MIN_EXPECTED_POINTS: f64 = 5.0;

/// An estimate in progress.
#[derive(Debug, Default)]
pub(super) struct StoreEstimate {
    points: u64,
    garbage_points: f64,
    bytes: u64,
}

impl StoreEstimate {
    /// Reads one batch, whose positions depend on `seed`, and returns its bytes. An unreadable block counts as live.
    pub(super) fn add_batch(&mut self, view: &TableView, filter: &dyn Filter, seed: u64) -> u64 {
        let total = view.bytes() as f64;
        let mut offsets = sample_points(BATCH_POINTS, seed).into_iter().map(|point| point * total).peekable();
        let (mut start, mut bytes) = (0.0, 0);
        for place in view.places() {
            let table = view.table(place);
            let len = table.info.bytes as f64;
            let inside = std::iter::from_fn(|| offsets.next_if(|offset| *offset < start + len));
            let points: Vec<f64> = inside.map(|offset| (offset - start) / len).collect();
            start += len;
            if points.is_empty() {
                continue;
            }
            // A droppable tombstone counts even above its value, which a sweep removes first.
            let mut runs = OtherRuns::new(&view.newer_runs(place), &[], &view.drops);
            let Sample { share, bytes: read } = runs.sample(table, &points, filter).unwrap_or_default();
            self.garbage_points += share * points.len() as f64;
            bytes += read;
        }
        self.points += BATCH_POINTS;
        self.bytes += bytes;
        bytes
    }

    /// The share of garbage, or `None` if comparing it with `limit` takes another batch.
    pub(super) fn share(&self, limit: f64) -> Option<f64> {
        let share = self.garbage_points / self.points.max(1) as f64;
        let is_clear =
            self.points as f64 * limit >= MIN_EXPECTED_POINTS && !(limit / 2.0..=limit * 2.0).contains(&share);
        (is_clear || limit >= 1.0 || self.points >= MAX_POINTS || self.bytes >= MAX_BYTES).then_some(share)
    }
}
