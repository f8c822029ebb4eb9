//! Transactions on several keys of any partitions: two-phase locking on a majority of each key's replicas, and a redo
//! log. `docs/architecture/transactions.md` has the rules and why each is needed.
//!
//! Each partition has a transaction log, and the voters have the global one and a few auxiliary ones.
//! A log's leader is its *executor*. It runs transactions in batches:
//!
//! ```text
//! recover   once per ballot: read the log from a majority and write it again       term.rs, log.rs, store
//! lock      lock and read the keys of all waiting transactions                     locker.rs, quorum.rs
//! run       each in turn, on an overlay; if they missed keys, lock those and rerun batch.rs, txn, turn.rs
//! commit    write the batch's records to the log, on a majority; reply             batch.rs, outcome.rs
//! release   send the records to the replicas, which then unlock                    delivery.rs
//! ```
//!
//! An early commit merges the second and the fourth step (`early.rs`, `own_grants.rs`, `condition.rs`).
//! `executor.rs` has the task that drives these steps, `serve.rs` and `grant.rs` the replica's side, and `wait.rs` what other commands do
//! at a locked key. `fairness.rs` keeps them from starving there.
//! `time.rs` chooses the time at which transactions run, and `choice.rs` and `spread.rs` their log.
//! `long.rs` and `prefetch.rs` keep long and cold ones from holding up others. `values.rs` fetches what grants omit.
//! `own_copy.rs` lets a quarantined node be an executor, and `unreadable.rs` steers executors away from damaged chunks.
//! `lagging.rs` has collections repaired that cannot be locked. `staging.rs` moves large sources and results.
//! `origin.rs` and `completions.rs` let a forwarded transaction run exactly once. `holder.rs` decides what follows a timeout.
//! `stored.rs` completes the logs of a node that has no peers left.
//!
//! Invariant: a replica never has to learn whether a batch has committed. Any later message of the log carries the
//! records that it needs, and releases it.

mod batch;
mod choice;
mod completions;
mod condition;
mod delivery;
mod early;
mod executor;
mod fairness;
mod flush;
mod grant;
mod holder;
mod lagging;
mod locker;
mod log;
mod long;
mod message;
mod origin;
mod outcome;
mod own_copy;
mod own_grants;
mod prefetch;
mod quorum;
mod serve;
mod snapshot;
mod spread;
mod staging;
mod store;
mod stored;
mod term;
#[cfg(test)]
mod tests;
mod time;
mod turn;
mod txn;
mod unreadable;
mod values;
mod wait;
mod writer;

pub use completions::AttemptId;
pub(super) use holder::HolderQuery;
pub use holder::TxnLabel;
pub use long::LogRole;
pub(super) use message::{is_partition_lock_request, txn_request_class};
pub use origin::{AcceptedAttempt, AttemptOutcome, ForwardedAttempt};
pub use spread::SpreadTxn;
pub(super) use store::is_lock_log;
pub use stored::StoredLogs;
pub use turn::TxnTurn;
pub use txn::{LockError, LockingTxn, TurnEnd, TurnResult};
pub(super) use writer::TxnLogWriter;

use std::sync::{Arc, OnceLock, Weak};

use annulus_base::types::PartitionId;

use crate::coordinator::locking::choice::LogChoice;
use crate::coordinator::locking::completions::Acknowledgement;
use crate::coordinator::locking::executor::Executor;
use crate::coordinator::locking::long::KeyReservations;
use crate::coordinator::locking::origin::OwnAttempts;
use crate::coordinator::locking::spread::Spreading;
use crate::coordinator::locking::store::LogStores;
use crate::coordinator::locking::unreadable::UnreadableCollections;
use crate::coordinator::{Cluster, Coordinator, Leader, ReplicaIo};
use crate::replica::{Failure, Replica, VOTER_LOGS, log_index};

/// This node's part in transactions that lock: its executors, its copies of the logs, and the attempts that it has forwarded.
pub struct Transactions {
    // Gives background tasks an owned reference.
    weak_self: Weak<Transactions>,
    replica: Arc<Replica>,
    io: Arc<ReplicaIo>,
    cluster: Arc<Cluster>,
    leader: Arc<Leader>,
    executors: Box<[OnceLock<Arc<Executor>>]>,
    stores: LogStores,
    choice: LogChoice,
    spreading: Spreading,
    reservations: Arc<KeyReservations>,
    attempts: OwnAttempts,
    unreadable: UnreadableCollections,
}

impl Transactions {
    pub(super) fn new(io: Arc<ReplicaIo>, cluster: Arc<Cluster>, leader: Arc<Leader>) -> Arc<Self> {
        let logs = cluster.view().topology.layout().partitions() + VOTER_LOGS;
        Arc::new_cyclic(|itself| Transactions {
            weak_self: Weak::clone(itself),
            replica: Arc::clone(&io.replica),
            io,
            cluster,
            leader,
            executors: (0..logs).map(|_| OnceLock::new()).collect(),
            stores: LogStores::default(),
            choice: LogChoice::default(),
            spreading: Spreading::default(),
            reservations: Arc::default(),
            attempts: OwnAttempts::default(),
            unreadable: UnreadableCollections::default(),
        })
    }

    fn owned(&self) -> Arc<Self> {
        self.weak_self.upgrade().expect("`new` puts it into an `Arc`")
    }

    /// For the work that is not part of locking: quorum reads, reproposals, listings, messages, scripts and backups.
    fn coordinator(&self) -> Result<Arc<Coordinator>, Failure> {
        self.cluster.coordinator().ok_or(Failure::Stopping)
    }

    fn executor(&self, log: PartitionId) -> Option<&Arc<Executor>> {
        Some(self.executors.get(log_index(log))?.get_or_init(|| Executor::new(log)))
    }

    fn acknowledge(&self, log: PartitionId, acknowledgement: Acknowledgement) {
        if let Some(executor) = self.executor(log) {
            executor.queue.lock().acknowledgements.push(acknowledgement);
        }
    }
}
