//! Divides a merge into key ranges of about equal size.
//!
//! A range ends where a partition or an input table begins. The former keeps partitions in whole tables. The latter is
//! for deep levels, where a merge lies within one partition.

use annulus_base::types::PartitionId;

use crate::compaction::plan::{MergePlan, bytes_below};
use crate::options::Options;

/// The least size of a part, in tables. The last table of each part is short.
const MIN_PART_TABLES: u64 = 2;

/// The ascending keys, all below `plan.to`, that divide `plan` into at most `max_parts` parts.
pub(super) fn split_keys(plan: &MergePlan, options: &Options, max_parts: usize) -> Vec<Vec<u8>> {
    let inputs = || plan.inputs.iter().flatten();
    let below = |key: Option<&[u8]>| -> u64 {
        let begun = inputs().filter(|table| key.is_none_or(|key| *table.info.first < *key));
        begun.map(|table| bytes_below(table, key)).sum()
    };
    let total = below(plan.to.as_deref());
    let parts = (total / options.table_bytes.saturating_mul(MIN_PART_TABLES).max(1)).min(max_parts as u64);
    if parts < 2 {
        return Vec::new();
    }
    let layout = options.layout;
    let partitions =
        (0..layout.partitions()).map(|index| layout.first_slot(PartitionId(index)).0.to_be_bytes().to_vec());
    let mut candidates: Vec<Vec<u8>> = inputs().map(|table| table.info.first.clone()).chain(partitions).collect();
    candidates.retain(|key| plan.to.as_ref().is_none_or(|to| key < to));
    candidates.sort();
    let end_of = |part: u64| candidates.get(candidates.partition_point(|key| below(Some(key)) < total / parts * part));
    let mut keys: Vec<Vec<u8>> =
        (1..parts).filter_map(end_of).filter(|key| below(Some(key)) < total).cloned().collect();
    keys.dedup();
    keys
}
