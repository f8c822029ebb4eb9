//! Finds the key ranges that may differ from an earlier snapshot, so that a backup need not read the others.
//!
//! Invariant: a key counts as unchanged only if it has the same record on every replica from which the earlier snapshot
//! may have been read, and those are still its replicas. Whatever a node cannot prove counts as changed.

use std::collections::VecDeque;

use annulus_base::types::{DATABASES, Database};
use annulus_model::causality::{ClockSlew, Time};
use annulus_model::ring::Topology;
use annulus_storage::{ChangedRanges, ScanRange};
use parking_lot::Mutex;
use xxhash_rust::xxh3::xxh3_64;

use crate::replica::{Replica, ReplicaView};

/// The engine remembers no more views.
const MAX_BASELINES: usize = 255;

/// What a node remembers of a snapshot, also after it is closed.
#[derive(Clone)]
pub(super) struct Baseline {
    id: u64,
    view_number: u64,
    /// A flush hides versions without writing their keys.
    flush_times: Vec<Time>,
    /// A hash of the replicas of all partitions.
    placement: u64,
    /// A backup has expiries in wall-clock time.
    slew: ClockSlew,
}

impl Baseline {
    pub(super) fn new(id: u64, view: &ReplicaView, topology: Option<&Topology>, slew: ClockSlew) -> Baseline {
        let mut replicas = Vec::new();
        for partition in topology.iter().flat_map(|topology| topology.partitions()) {
            let mut nodes = Vec::from_iter(partition.replicas.iter().map(|replica| replica.node.0));
            nodes.sort_unstable();
            nodes.insert(0, nodes.len() as u16);
            replicas.extend(nodes.into_iter().flat_map(u16::to_le_bytes));
        }
        let placement = xxh3_64(&replicas);
        Baseline { id, view_number: view.number(), flush_times: view.flush_times().to_vec(), placement, slew }
    }

    /// Returns up to `limit` parts of `range` in which this snapshot may differ from `earlier` on this node.
    pub(super) fn changes(
        &self,
        earlier: Option<Baseline>,
        replica: &Replica,
        range: ScanRange,
        limit: usize,
    ) -> ChangedRanges {
        let is_comparable = |earlier: &Baseline| {
            earlier.view_number <= self.view_number && earlier.placement == self.placement && earlier.slew == self.slew
        };
        let Some(earlier) = earlier.filter(is_comparable) else { return ChangedRanges::all(range) };
        let times = (0..DATABASES).zip(earlier.flush_times.iter().zip(&self.flush_times));
        let flushed = Vec::from_iter(times.filter(|(_, (old, new))| old != new).map(|(number, _)| Database(number)));
        replica.changed_ranges(earlier.view_number, &flushed, range, limit)
    }
}

/// The latest snapshots of this process, oldest first.
#[derive(Default)]
pub(super) struct Baselines(Mutex<VecDeque<Baseline>>);

impl Baselines {
    pub(super) fn add(&self, baseline: Baseline) {
        let mut baselines = self.0.lock();
        if baselines.len() == MAX_BASELINES {
            baselines.pop_front();
        }
        baselines.push_back(baseline);
    }

    pub(super) fn get(&self, id: u64) -> Option<Baseline> {
        self.0.lock().iter().find(|baseline| baseline.id == id).cloned()
    }
}

/// Combines the pages of several nodes, which begin at the same key, as far as all of them reach.
pub(super) fn union(pages: Vec<ChangedRanges>) -> Option<ChangedRanges> {
    let end = pages.iter().map(|page| &page.end).min()?.clone();
    let mut all = Vec::from_iter(pages.into_iter().flat_map(|page| page.ranges).filter(|range| range.from < end));
    all.sort_unstable_by(|one, other| one.from.cmp(&other.from));
    let mut ranges: Vec<ScanRange> = Vec::new();
    for ScanRange { from, to } in all {
        let to = to.min(end.clone());
        match ranges.last_mut() {
            Some(last) if from <= last.to => last.to = to.max(std::mem::take(&mut last.to)),
            _ => ranges.push(ScanRange { from, to }),
        }
    }
    Some(ChangedRanges { ranges, end })
}

/// Returns the parts of `read` that none of the sorted ranges `changed` covers.
pub(super) fn unchanged_parts(read: &ScanRange, changed: &[ScanRange]) -> Vec<ScanRange> {
    let starts = std::iter::once(&read.from).chain(changed.iter().map(|range| &range.to));
    let ends = changed.iter().map(|range| (&range.from).min(&read.to)).chain([&read.to]);
    let parts = starts.zip(ends).filter(|(from, to)| from < to);
    parts.map(|(from, to)| ScanRange { from: from.clone(), to: to.clone() }).collect()
}

#[cfg(test)]
mod tests {
    use annulus_storage::{ChangedRanges, ScanRange};

    use super::{unchanged_parts, union};

    fn ranges(bounds: &[(u8, u8)]) -> Vec<ScanRange> {
        bounds.iter().map(|(from, to)| ScanRange { from: vec![*from], to: vec![*to] }).collect()
    }

    #[test]
    fn range_is_unchanged_only_if_every_node_says_so() {
        let page = |bounds: &[(u8, u8)], end| ChangedRanges { ranges: ranges(bounds), end: vec![end] };
        let pages = vec![page(&[(2, 6), (9, 20)], 30), page(&[(3, 4), (6, 7)], 12), page(&[(14, 15)], 30)];
        let changed = union(pages).unwrap();
        assert_eq!(changed, page(&[(2, 7), (9, 12)], 12));
        assert_eq!(union(Vec::new()), None);
        let unchanged = |to| unchanged_parts(&ScanRange { from: vec![1], to: vec![to] }, &changed.ranges);
        assert_eq!(unchanged(12), ranges(&[(1, 2), (7, 9)]));
        assert_eq!(unchanged(8), ranges(&[(1, 2), (7, 8)]));
        assert_eq!(unchanged(5), ranges(&[(1, 2)]));
        assert_eq!(unchanged(1), []);
    }
}
