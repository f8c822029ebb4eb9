//! The grants of the executor's own replica, on which an early batch runs. They are given at once from memory, or not at all, so a
//! script can lock a key at its first use.

use std::sync::Arc;

use annulus_base::types::{Lsn, PartitionId};
use annulus_model::causality::{RecordView, Time};
use parking_lot::Mutex;

use crate::coordinator::Transactions;
use crate::coordinator::locking::batch::TurnRequest;
use crate::coordinator::locking::delivery::Nodes;
use crate::coordinator::locking::locker::StringNeed;
use crate::planted::Bug;
use crate::replica::{DatabaseSet, LOOK_AHEAD, LockedKey, Mark, OmittedString, ReadResult, Sequence, put_omitting};
use crate::thresholds::Threshold;

/// Locks and reads the keys of one batch.
pub(super) struct OwnGrants {
    pub(super) txns: Arc<Transactions>,
    pub(super) log: PartitionId,
    pub(super) batch: Sequence,
    pub(super) mark: Arc<Mark>,
    /// All three, since it is not known yet which will agree.
    pub(super) holders: Nodes,
    /// The hybrid time at which the batch began.
    pub(super) begun: Time,
    pub(super) reads: Mutex<Reads>,
}

/// What the grants have read so far.
#[derive(Default)]
pub(super) struct Reads {
    keys: usize,
    bytes: usize,
    /// The engine keys whose records were not durable, each with its WAL position.
    pub(super) unsynced: Vec<(Box<[u8]>, Lsn)>,
}

/// Whether this node leads `partition`.
pub(super) fn leads(txns: &Transactions, partition: PartitionId) -> bool {
    txns.leader.is_ready_leader(partition) || Bug::EarlyWithoutLeading.is_planted()
}

impl OwnGrants {
    /// Grants the keys that `requests` name. Returns `None` unless all can be granted.
    pub(super) fn grant_all(&self, requests: &[TurnRequest]) -> Option<Vec<(Arc<[u8]>, LockedKey)>> {
        let mut wanted = Vec::new();
        for request in requests {
            wanted.extend(request.cells.iter().map(|(_, cell)| (&cell.0, request.strings == StringNeed::OnDemand)));
        }
        wanted.sort_unstable();
        wanted.dedup_by_key(|(cell, _)| *cell);
        self.lock(wanted.iter().map(|(cell, _)| &***cell))?;
        let share = Threshold::GrantBytes.get() / wanted.len().max(1);
        let mut granted = Vec::with_capacity(wanted.len());
        for (index, &(cell, is_on_demand)) in wanted.iter().enumerate() {
            if index.is_multiple_of(LOOK_AHEAD) {
                self.txns.replica.prefetch_cells(wanted[index..].iter().map(|(cell, _)| &***cell));
            }
            granted.push((Arc::clone(cell), self.read(cell, if is_on_demand { 0 } else { share })?));
        }
        Some(granted)
    }

    /// Grants a key that a script has not declared.
    pub(super) fn grant(&self, cell: &[u8]) -> Option<LockedKey> {
        let partition = self.txns.replica.partition_of_cell(cell);
        self.mark.partitions.get(&partition)?;
        self.lock([cell].into_iter())?;
        self.read(cell, 0)
    }

    fn lock<'a>(&self, cells: impl Iterator<Item = &'a [u8]>) -> Option<()> {
        let acquired = self.txns.replica.locks().acquire(self.log, self.batch, cells, DatabaseSet::default());
        acquired.cells.iter().all(|is_granted| *is_granted).then_some(())
    }

    fn read(&self, cell: &[u8], max_string_bytes: usize) -> Option<LockedKey> {
        let replica = &self.txns.replica;
        let partition = replica.partition_of_cell(cell);
        // Read before the record, so that no result of a lower ballot arrives unseen.
        let ballot = replica.leadership().promised(partition)?;
        let gc = replica.gc();
        let floor = gc.floor(partition);
        let may_compute = (self.txns.leader.leads_under(partition, ballot) || Bug::EarlyWithoutLeading.is_planted())
            && gc.closed_until(partition).max(gc.fence(partition)) < self.begun
            && !replica.large().is_copy_outpaced(cell);
        let mut record = Vec::new();
        let mut bytes = 0;
        let mut is_later = false;
        let visit = &mut |found: &RecordView<'_>| {
            // The batch's time must not precede a write that it reads.
            is_later = found.newest_time() > self.begun
                || found.greatest().and_then(|it| it.derivation).is_some_and(|source| source.ballot > ballot);
            if found.entries().len() > 0 {
                bytes = found.versions().map(|version| version.payload.len()).sum();
                put_omitting(found, max_string_bytes, &mut record);
            }
        };
        let ReadResult::Done(position) = replica.read_record(cell, &[], visit).ok()? else { return None };
        let mut reads = self.reads.lock();
        reads.keys += 1;
        reads.bytes += bytes;
        let has_room = reads.keys <= Threshold::ShortTxnKeys.get().min(Threshold::LockedKeysPerMessage.get())
            && reads.bytes <= Threshold::GrantReadBytes.get();
        if !may_compute || is_later || !has_room {
            return None;
        }
        if position > replica.engine().durable() {
            reads.unsynced.push((cell.into(), position));
        }
        Some(LockedKey {
            ballot,
            floor,
            holders: self.holders.clone(),
            is_in_sync: true,
            omitted: OmittedString::in_record(&record).into_iter().map(|omitted| (omitted, None)).collect(),
            source: None,
            disk_full: None,
            record: record.into(),
        })
    }
}
