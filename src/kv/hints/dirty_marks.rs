//! Dirty marks: for each member, the partitions with hints that were dropped before delivery, which only anti-entropy
//! can now repair.
//!
//! A mark takes effect in memory at once, and the worker persists it shortly after. It is cleared when the partition
//! has been compared, unless another hint was dropped meanwhile.

use std::collections::{BTreeMap, BTreeSet};

use annulus_base::types::{NodeNumber, PartitionId, slot_of};
use annulus_storage as storage;
use annulus_storage::{ScanLimit, Update};

use crate::hints::{HintStore, format};

/// How much is read at a time when the marks are loaded.
const PAGE: ScanLimit = ScanLimit { entries: 4096, bytes: 256 << 10 };

/// A partition that must be compared with `node`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct DirtyMark {
    /// The member that may be missing records.
    pub node: NodeNumber,
    /// The partition.
    pub partition: PartitionId,
}

/// All dirty marks.
#[derive(Debug, Default)]
pub(super) struct DirtyMarks {
    /// Each mark with the sequence number of its last dropped hint.
    all: BTreeMap<DirtyMark, u64>,
    sequence: u64,
    /// Marks whose state on disk is out of date.
    unsaved: BTreeSet<DirtyMark>,
}

impl DirtyMarks {
    pub(super) fn len(&self) -> usize {
        self.all.len()
    }

    fn set(&mut self, mark: DirtyMark) {
        self.sequence += 1;
        if self.all.insert(mark, self.sequence).is_none() {
            self.unsaved.insert(mark);
        }
    }
}

impl HintStore {
    /// Returns the partitions to compare with `node`, each with the sequence number to pass to
    /// [`HintStore::clear_mark`].
    #[must_use]
    pub(crate) fn dirty_partitions(&self, node: NodeNumber) -> Vec<(PartitionId, u64)> {
        let first = DirtyMark { node, partition: PartitionId(0) };
        let last = DirtyMark { node, partition: PartitionId(u16::MAX) };
        self.marks.lock().all.range(first..=last).map(|(mark, sequence)| (mark.partition, *sequence)).collect()
    }

    /// Returns the members that have marks.
    #[must_use]
    pub(crate) fn dirty_nodes(&self) -> BTreeSet<NodeNumber> {
        self.marks.lock().all.keys().map(|mark| mark.node).collect()
    }

    /// Clears a mark after its partition was compared, unless a hint was dropped after the one with this `sequence`.
    pub(crate) fn clear_mark(&self, mark: DirtyMark, sequence: u64) {
        let mut marks = self.marks.lock();
        if marks.all.get(&mark) == Some(&sequence) {
            marks.all.remove(&mark);
            marks.unsaved.insert(mark);
            drop(marks);
            self.wake();
        }
    }

    /// Marks the partition of the hint at `engine_key`.
    pub(super) fn mark_dirty(&self, engine_key: &[u8]) {
        if let Some((node, database, key)) = format::parse_hint_key(engine_key) {
            let topology = self.topology.borrow().clone();
            let partition = topology.layout().partition_of(slot_of(database, key));
            let dc = |node| topology.member(node).map(|member| member.dc.as_str());
            let members = || topology.partition(partition).nodes();
            let is_multi_dc = members().any(|other| dc(other) != dc(node));
            let mut marks = self.marks.lock();
            marks.set(DirtyMark { node, partition });
            // The hint may have been stored for all replicas in that data centre.
            members()
                .filter(|other| is_multi_dc && *other != node && dc(*other) == dc(node))
                .for_each(|node| marks.set(DirtyMark { node, partition }));
            drop(marks);
            self.wake();
        }
    }

    /// Marks all partitions for all their replicas, for when it is unknown which hints were dropped.
    pub fn mark_all_dirty(&self) {
        let topology = self.topology.borrow().clone();
        let mut marks = self.marks.lock();
        for (partition, placement) in (0..).map(PartitionId).zip(topology.partitions()) {
            placement.nodes().for_each(|node| marks.set(DirtyMark { node, partition }));
        }
        // Stored marks may be lost too.
        let DirtyMarks { all, unsaved, .. } = &mut *marks;
        unsaved.extend(all.keys());
        drop(marks);
        self.wake();
    }

    /// Loads the marks of earlier incarnations. Blocks on disk IO.
    pub(super) fn load_marks(&self) -> Result<(), storage::Error> {
        let mut range = format::all_marks();
        loop {
            let mut found = Vec::new();
            let next = self.engine.scan(&range, PAGE, &mut |engine_key, value| {
                if !value.is_empty() {
                    found.extend(format::parse_mark_key(engine_key));
                }
            })?;
            let mut marks = self.marks.lock();
            for mark in found {
                marks.set(mark);
                marks.unsaved.remove(&mark);
            }
            match next {
                Some(next) => range.from = next,
                None => return Ok(()),
            }
        }
    }

    /// Persists set and cleared marks, and returns whether there were any. Blocks on disk IO.
    pub(super) fn save_marks(&self) -> Result<bool, storage::Error> {
        let unsaved: Vec<(DirtyMark, bool)> = {
            let marks = self.marks.lock();
            marks.unsaved.iter().map(|mark| (*mark, marks.all.contains_key(mark))).collect()
        };
        for (mark, is_set) in &unsaved {
            // Allowed on a full disk: a mark is small, and stands for a hint that did not fit.
            let value: &[u8] = if *is_set { &[1] } else { &[] };
            if matches!(self.engine.overwrite(&format::mark_key(*mark), &[value])?, Update::Stalled) {
                return Ok(false);
            }
            let mut marks = self.marks.lock();
            if marks.all.contains_key(mark) == *is_set {
                marks.unsaved.remove(mark);
            }
        }
        if !unsaved.is_empty() {
            self.schedule_write_out();
        }
        Ok(!unsaved.is_empty())
    }
}
