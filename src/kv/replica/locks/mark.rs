//! An executor's *mark*: the partitions in which it commits early, without waiting for the fsync of its own locks. A restart turns it
//! into a lock on all their keys.
//!
//! Invariant: a mark is removed only while no batch of its ballot has locks here.
//!
//! ```text
//! key     that of the log's lock cell | 0
//! value   0x80, which starts no record | version u8 = 1 | unless removed: ballot, two u64 | to the end: partitions, each a varint
//! ```

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use annulus_base::codec::{Reader, put_u64, put_varint};
use annulus_base::types::{Database, PartitionId, PartitionLayout};
use annulus_model::causality::Ballot;
use annulus_storage::{Engine, Update};

use crate::planted::Bug;
use crate::replica::Failure;
use crate::replica::key::key_head;
use crate::replica::locks::store::{PREFIX, lock_cell};
use crate::replica::locks::{BatchLocks, DatabaseSet, Held, KeyLocks, Sequence, Unmerged};

/// The partitions in which the executor with `ballot` may commit early.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Mark {
    pub ballot: Ballot,
    pub layout: PartitionLayout,
    pub partitions: BTreeSet<PartitionId>,
}

impl Mark {
    /// The logs' own keys are exempt, because only a recovery of its log ends it.
    pub(super) fn covers(&self, cell: &[u8]) -> bool {
        key_head(cell).is_some_and(|(slot, database)| {
            database != Database::TXN_LOGS && self.partitions.contains(&self.layout.partition_of(slot))
        })
    }

    fn encode(&self) -> Vec<u8> {
        let mut out = PREFIX.to_vec();
        self.ballot.to_words().into_iter().for_each(|word| put_u64(&mut out, word));
        self.partitions.iter().for_each(|partition| put_varint(&mut out, partition.0.into()));
        out
    }

    pub(super) fn decode(bytes: &[u8], layout: PartitionLayout) -> Option<Mark> {
        let mut reader = Reader::new(bytes.strip_prefix(&PREFIX)?);
        let ballot = Ballot::from_words([reader.u64().ok()?, reader.u64().ok()?])?;
        let mut partitions = BTreeSet::new();
        while !reader.is_empty() {
            partitions.insert(PartitionId(reader.varint().ok()?.try_into().ok()?));
        }
        Some(Mark { ballot, layout, partitions })
    }
}

pub(super) fn mark_cell(log: PartitionId) -> Vec<u8> {
    [&lock_cell(log)[..], &[0]].concat()
}

impl KeyLocks {
    /// The mark of `log` that is in the WAL.
    pub(crate) fn mark(&self, log: PartitionId) -> Option<Arc<Mark>> {
        self.table.lock().marks.get(&log).cloned()
    }

    /// Whether `log` has a mark that no lock depends on, and that `is_over`.
    pub(crate) fn has_unused_mark(&self, log: PartitionId, is_over: impl Fn(&Mark) -> bool) -> bool {
        let table = self.table.lock();
        let is_used = |mark: &Mark| table.held.get(&log).is_some_and(|held| held.locks.batch.ballot <= mark.ballot);
        table.marks.get(&log).is_some_and(|mark| is_over(mark) && !is_used(mark))
    }

    /// Replaces or removes the mark of `log` in the WAL. Call it with [`KeyLocks::applied`] locked.
    ///
    /// # Errors
    /// Returns storage errors.
    pub(crate) fn store_mark(
        &self,
        engine: &Engine,
        log: PartitionId,
        mark: Option<Arc<Mark>>,
    ) -> Result<Update, Failure> {
        let value = match &mark {
            Some(mark) if !Bug::MarkNotStored.is_planted() => mark.encode(),
            _ => PREFIX.to_vec(),
        };
        let update = engine.overwrite(&mark_cell(log), &[&value])?;
        if let Update::Done(_) = update {
            let marks = &mut self.table.lock().marks;
            match mark {
                Some(mark) => marks.insert(log, mark),
                None => marks.remove(&log),
            };
        }
        Ok(update)
    }

    /// Locks all keys that `mark` covers, until a message of a later ballot arrives. Call it after the log's other locks are restored.
    pub(super) fn restore_mark(&self, log: PartitionId, mark: Mark) -> Option<()> {
        let mut applied = self.applied(log)?.try_lock().ok()?;
        *applied = applied.max(Some(Sequence { ballot: mark.ballot, number: u64::MAX }));
        let mut table = self.table.lock();
        let held = table.held.entry(log).or_insert_with(|| Held {
            locks: BatchLocks::new(log, Sequence { ballot: mark.ballot, number: 0 }, Unmerged::new()),
            cells: Vec::new(),
            databases: DatabaseSet::default(),
            is_stored: false,
        });
        // Its executor is gone, so the log's leader is asked at the first opportunity.
        held.locks.age.store(u32::MAX / 2, Ordering::Relaxed);
        let mark = Arc::new(mark);
        table.restored_marks.insert(log, Arc::clone(&mark));
        table.marks.insert(log, mark);
        self.holders.store(table.held.len(), Ordering::Release);
        Some(())
    }
}

#[cfg(test)]
mod tests {
    use annulus_base::types::{Database, PartitionId, PartitionLayout, slot_of};
    use annulus_model::causality::Ballot;

    use super::{Mark, mark_cell};
    use crate::replica::{DatabaseSet, GLOBAL_LOG, KeyLocks, Replica, Sequence, Unmerged};

    fn mark(partitions: &[PartitionId]) -> Mark {
        let ballot = Ballot::from_words([2, 3]).expect("a ballot");
        Mark { ballot, layout: PartitionLayout::default(), partitions: partitions.iter().copied().collect() }
    }

    #[test]
    fn the_format_is_stable() {
        let mark = mark(&[PartitionId(1), PartitionId(200)]);
        let bytes = mark.encode();
        assert_eq!(bytes, b"\x80\x01\x02\0\0\0\0\0\0\0\x03\0\0\0\0\0\0\0\x01\xc8\x01");
        assert_eq!(mark_cell(GLOBAL_LOG), b"\x40\0\x20\xff\xff\0");
        assert_eq!(Mark::decode(&bytes[..bytes.len() - 1], mark.layout), None);
        assert_eq!(Mark::decode(&bytes, mark.layout), Some(mark));
    }

    #[test]
    fn restored_mark_locks_the_keys_of_its_partitions_until_the_release() {
        let partition = |database| PartitionLayout::default().partition_of(slot_of(database, b"k"));
        let mark = mark(&[partition(Database(0)), partition(Database::TXN_LOGS)]);
        let later = Sequence { ballot: Ballot::from_words([2, 4]).expect("a ballot"), number: 1 };
        let locks = KeyLocks::new(4);
        locks.restore_mark(PartitionId(3), mark).expect("the log exists");
        let cell = Replica::cell(Database(0), b"k");
        assert!(locks.blockers(&cell, true).is_some() && !locks.has_unused_mark(PartitionId(3), |_| true));
        for free in [Replica::cell(Database(0), b"other"), Replica::cell(Database::TXN_LOGS, b"k")] {
            assert!(locks.blockers(&free, true).is_none());
        }
        let acquire = || locks.acquire(GLOBAL_LOG, later, [&cell[..]].into_iter(), DatabaseSet(2));
        assert!(acquire().cells == [false] && !acquire().databases);
        locks.release(PartitionId(3), later, &Unmerged::new());
        assert!(acquire().cells == [true] && acquire().databases && locks.has_unused_mark(PartitionId(3), |_| true));
    }
}
