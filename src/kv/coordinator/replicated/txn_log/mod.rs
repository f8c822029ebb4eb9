//! Atomic commit through the transaction log: a command's changes to several keys go into their partition's log first,
//! and to the keys once a majority has stored the log.
//!
//! ```text
//! commit     pending, in memory -> the log, on a majority -> the keys, locally and on a majority -> the reply
//! recovery   a new leader reads the log from a majority, rewrites it under its own ballot, and completes it before any update
//! ```
//!
//! The log is thus a Paxos register, and its value decides the outcome. This costs one round and one fsync more than
//! writing the keys directly and marking them as belonging together. In that design, however, an isolated leader would
//! have overwritten values of which it may have the only reachable copy, and a version cannot be retracted. Here no key
//! shows any trace of an uncommitted transaction.
//!
//! Invariant: no update runs on a partition under a ballot that has not recovered its log. *Breaks otherwise:* an INCR
//! starts from the old value of one key, and the transaction applies only to the others.
//! Invariant: on any failure of an entry, its leader resigns, so that crash recovery is the only recovery path.
//!
//! Plain reads do not go through the leader: they may see one key written and the next not yet.

mod commit;
mod recovery;

pub(in crate::coordinator) use commit::TxnLogWriter;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use annulus_base::types::PartitionId;
use annulus_model::causality::Ballot;
use annulus_model::membership::WireFormat;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout_at};

use crate::coordinator::Coordinator;
use crate::coordinator::cluster::Cluster;
use crate::coordinator::replicated::SegmentRun;
use crate::coordinator::replicated::segment::BatchSegment;
use crate::replica::{Replica, TxnHistory};

/// This node's transaction log state for all partitions.
pub(in crate::coordinator) struct TxnLogStates {
    partitions: Box<[PartitionTxnState]>,
    /// Whether all members support transaction logs.
    is_supported: AtomicBool,
    /// Whether a sweep of logs with old entries is running.
    is_sweeping: AtomicBool,
}

#[derive(Default)]
struct PartitionTxnState {
    /// The term of the last ballot that recovered the log on this node.
    term: Mutex<Option<Arc<LeaderTerm>>>,
    recovering: tokio::sync::Mutex<()>,
    /// The number of single-key commands that wait for the pending transactions to finish.
    claims: AtomicUsize,
    /// Notified when the pending transactions or the claims decrease.
    shrunk: Notify,
}

/// The period in which one ballot writes a transaction log.
struct LeaderTerm {
    ballot: Ballot,
    /// Locked by the writer. `None` until a majority is known to have a log.
    history: tokio::sync::Mutex<Option<TxnHistory>>,
}

/// Blocks the admission of further pending transactions, which could otherwise starve a single-key command.
pub(super) struct AdmissionBlock<'a>(&'a PartitionTxnState);

impl Drop for AdmissionBlock<'_> {
    fn drop(&mut self) {
        if self.0.claims.fetch_sub(1, Ordering::AcqRel) == 1 {
            self.0.shrunk.notify_waiters();
        }
    }
}

impl TxnLogStates {
    pub(in crate::coordinator) fn new(partitions: u16) -> Self {
        let (is_supported, is_sweeping) = Default::default();
        TxnLogStates {
            partitions: (0..partitions).map(|_| PartitionTxnState::default()).collect(),
            is_supported,
            is_sweeping,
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

impl PartitionTxnState {
    /// Waits until `is_free` returns true or the deadline passes.
    async fn wait(&self, deadline: Instant, is_free: impl Fn() -> bool) {
        loop {
            // The future receives notifications from its creation on, even before it is polled.
            let shrunk = self.shrunk.notified();
            if is_free() || timeout_at(deadline, shrunk).await.is_err() {
                return;
            }
        }
    }
}

impl Cluster {
    /// Whether transaction logs are in use, which they are once all members support them.
    pub(super) fn has_txn_logs(&self) -> bool {
        let is_supported = &self.txn_logs().is_supported;
        if !is_supported.load(Ordering::Relaxed) && self.members().all_support(WireFormat::TXN_LOGS) {
            is_supported.store(true, Ordering::Relaxed);
        }
        is_supported.load(Ordering::Relaxed)
    }
}

impl Coordinator {
    /// Waits until partition `partition` admits another pending transaction, or the deadline passes.
    pub(super) async fn await_admission(&self, cluster: &Cluster, partition: PartitionId, deadline: Instant) {
        let state = cluster.txn_logs().partition(partition);
        let is_free =
            || state.claims.load(Ordering::Acquire) == 0 && self.replica.txn_log().has_room_for_txn(partition);
        state.wait(deadline, is_free).await;
    }
}

impl<'a> SegmentRun<'a> {
    /// Waits until no pending transaction has a key that the segment depends on. Must be called before the segment
    /// writes: a pending transaction may depend on records that are not sent yet.
    pub(super) async fn await_pending_txns(&self, segment: &mut BatchSegment<'_>) -> Vec<AdmissionBlock<'a>> {
        let (replica, mut claims) = (&self.coordinator.replica, Vec::new());
        let updates = segment.reads.iter().filter(|read| read.ballot.is_some());
        for (database, key) in updates.map(|read| (read.database, read.key)).chain(segment.token_writes.iter().copied())
        {
            let key = self.batch.operand(key, self.input);
            let partition = replica.partition_of(database, key);
            let is_free = || {
                !replica.txn_log().has_pending_txns(partition)
                    || !replica.txn_log().has_pending_record(partition, &Replica::cell(database, key))
            };
            if !is_free() {
                let state = self.cluster.txn_logs().partition(partition);
                state.claims.fetch_add(1, Ordering::AcqRel);
                claims.push(AdmissionBlock(state));
                state.wait(self.deadline(), is_free).await;
                segment.is_late = self.is_past_deadline();
            }
        }
        claims
    }
}
