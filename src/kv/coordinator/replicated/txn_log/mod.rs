//! The older transaction log of each partition. This release adds no entries to it, but earlier ones may have left some on
//! disk.
//!
//! The log is a Paxos register with the records of at most one entry, which is committed once a majority has stored it. A new
//! leader reads the log from a majority, rewrites it under its own ballot, writes the records to their keys, and empties it.
//! If it finds no log it writes nothing, because a majority stores an empty log before the first entry.
//!
//! Invariant: no update runs on a partition under a ballot that has not recovered its log. *Breaks otherwise:* an INCR
//! starts from the old value of one key, and the transaction applies only to the others.

mod recovery;
mod replicate;

use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use annulus_base::types::PartitionId;
use annulus_model::causality::Ballot;
use parking_lot::Mutex;

use crate::replica::TxnHistory;

/// This node's transaction log state for all partitions.
pub(in crate::coordinator) struct TxnLogStates {
    partitions: Box<[PartitionTxnState]>,
    /// Whether a sweep of logs with old entries is running.
    is_sweeping: AtomicBool,
}

#[derive(Default)]
struct PartitionTxnState {
    /// The term of the last ballot that recovered the log on this node.
    term: Mutex<Option<Arc<LeaderTerm>>>,
    recovering: tokio::sync::Mutex<()>,
}

/// A ballot that has recovered a log, and what it found.
struct LeaderTerm {
    ballot: Ballot,
    /// `None` if the partition has no log.
    history: Option<TxnHistory>,
}

impl TxnLogStates {
    pub(in crate::coordinator) fn new(partitions: u16) -> Self {
        TxnLogStates {
            partitions: (0..partitions).map(|_| PartitionTxnState::default()).collect(),
            is_sweeping: AtomicBool::new(false),
        }
    }

    /// Whether `ballot` has recovered the transaction log of partition `partition`.
    pub(in crate::coordinator) fn is_recovered(&self, partition: PartitionId, ballot: Ballot) -> bool {
        self.partition(partition).term.lock().as_ref().is_some_and(|term| term.ballot == ballot)
    }

    fn term(&self, partition: PartitionId, ballot: Ballot) -> Option<Arc<LeaderTerm>> {
        self.partition(partition).term.lock().clone().filter(|term| term.ballot == ballot)
    }

    fn partition(&self, partition: PartitionId) -> &PartitionTxnState {
        &self.partitions[usize::from(partition.0)]
    }
}
