//! The older txn log: a per-partition cell, hidden from clients, in which earlier releases store the records of a
//! transaction before they write any to its key.
//!
//! The cell is an ordinary computed version: ballots protect it, and hinted handoff, anti-entropy and rebalancing carry
//! it.
//!
//! Invariant: no purge round closes a partition past a record in its txn log. *Breaks otherwise:* all nodes are down
//! for a minute, and the fence then rejects the half of a transaction that has yet to be written.
//!
//! See [`crate::coordinator`] for how its entries are completed.

mod apply;
mod format;

pub(super) use apply::delta_bases;
pub(super) use format::{KeyRecords, push_record};
pub(crate) use format::{TxnHistory, TxnLogCell, TxnRecords};

use std::sync::atomic::{AtomicBool, Ordering};

use annulus_base::types::{Database, PartitionId, PartitionLayout, ValueKind};
use annulus_model::causality::{Context, Time};
use annulus_storage::Fetched;

use crate::replica::cell_op::CellOp;
use crate::replica::cells::SingleKeyCells;
use crate::replica::{Applied, Failure, LeaderContext, ReadResult, Replica, Replication};

/// The in-memory state of each partition's txn log. The log itself is a cell, which [`Replica`] reads and writes.
pub(crate) struct TxnLog {
    layout: PartitionLayout,
    partitions: Box<[PartitionLog]>,
}

#[derive(Default)]
struct PartitionLog {
    /// Whether the txn log is known to contain no records.
    is_txn_log_empty: AtomicBool,
}

impl TxnLog {
    pub(super) fn new(layout: PartitionLayout) -> TxnLog {
        TxnLog { layout, partitions: (0..layout.partitions()).map(|_| PartitionLog::default()).collect() }
    }

    /// Returns the key of the txn log of `partition` in [`Database::TXN_LOGS`].
    #[must_use]
    pub(crate) fn txn_log_key(&self, partition: PartitionId) -> [u8; 2] {
        self.layout.first_slot(partition).some_key()
    }

    /// Returns the engine key of the txn log of `partition`.
    #[must_use]
    pub(crate) fn txn_log_cell(&self, partition: PartitionId) -> Vec<u8> {
        Replica::cell(Database::TXN_LOGS, &self.txn_log_key(partition))
    }

    /// Records that the txn log of `partition` may now contain records.
    pub(super) fn mark_txn_log_nonempty(&self, partition: PartitionId) {
        if let Some(state) = self.partitions.get(usize::from(partition.0)) {
            state.is_txn_log_empty.store(false, Ordering::Release);
        }
    }
}

impl Replica {
    /// Writes `value` to the txn log at the engine key `cell`, and appends the log's record to `record`. Only leaders
    /// write a log, so only the first write under a ballot has a quorum's record to merge. It also supersedes the `drafts` of early commits.
    ///
    /// # Errors
    /// Returns storage errors.
    pub(crate) fn write_txn_log(
        &self,
        cell: &[u8],
        leader: LeaderContext<'_>,
        drafts: &Context,
        value: &[u8],
        fetched: &[Fetched],
        record: &mut Vec<u8>,
    ) -> Result<Applied, Failure> {
        let nothing = &Context::new();
        let others = Replication {
            context: drafts,
            digest: None,
            acknowledged: nothing,
            record,
            expected: None,
            epoch: leader.ballot.epoch(),
            is_quorum: true,
        };
        let mut cells = SingleKeyCells { engine: &self.engine, fetched };
        let mut op = CellOp::new(self, &mut cells, cell, self.clock.now())
            .with_replication(Some(others))
            .with_leader(Some(leader));
        let applied = op.write(ValueKind::String, value, None);
        self.txn_log.mark_txn_log_nonempty(self.partition_of_cell(cell));
        applied
    }

    /// Whether [`Replica::stale_txn_logs`] may find any txn log.
    #[must_use]
    pub(crate) fn has_logged_txns(&self) -> bool {
        self.count(Database::TXN_LOGS) > 0
            && self.txn_log.partitions.iter().any(|partition| !partition.is_txn_log_empty.load(Ordering::Acquire))
    }

    /// Returns the partitions whose txn logs contain a record from `time` or earlier. May block on disk.
    #[must_use]
    pub(crate) fn stale_txn_logs(&self, time: Time) -> Vec<PartitionId> {
        let mut stale = Vec::new();
        for (partition, state) in (0..).map(PartitionId).zip(&self.txn_log.partitions) {
            // Set the flag before reading, so that a concurrent write is not missed.
            if state.is_txn_log_empty.swap(true, Ordering::AcqRel) {
                continue;
            }
            if let Some(oldest) = self.oldest_logged_time(partition) {
                self.txn_log.mark_txn_log_nonempty(partition);
                stale.extend((oldest <= time).then_some(partition));
            }
        }
        stale
    }

    /// Returns the time of the oldest record in the txn log of `partition`, or zero if the log is unreadable. May block on
    /// disk.
    pub(super) fn oldest_logged_time(&self, partition: PartitionId) -> Option<Time> {
        if self.count_in(self.options.layout.first_slot(partition), Database::TXN_LOGS) == 0 {
            return None;
        }
        self.read_txn_log(partition).map_or(Some(Time::ZERO), |log| log?.changes.oldest())
    }

    fn read_txn_log(&self, partition: PartitionId) -> Result<Option<TxnLogCell>, Failure> {
        let cell = self.txn_log.txn_log_cell(partition);
        let mut fetched = Vec::new();
        let mut log = Ok(None);
        while self.read_record(&cell, &fetched, &mut |record| log = TxnLogCell::from_record(record))?
            == ReadResult::Cold
        {
            fetched = self.fetch(vec![cell.clone()])?;
        }
        log
    }
}
