//! The coordinator, which executes batches of operations, on the local replica or across the cluster.
//!
//! On a standalone node the fast path is synchronous: [`Coordinator::advance_command`] runs operations until one would
//! block, and [`Coordinator::execute`] then waits for the disk or for memory. The cold keys of a batch are fetched by
//! one sorted job on the blocking pool.
//!
//! Invariant: operations of a batch take effect in order, each exactly once; one that has to wait has had no effect.
//! Invariant: each wait for the disk fetches at least the record that the next operation needs, so every round makes
//! progress.
//! Invariant: no lock is held across an await; keys are locked and released between two awaits.

mod backup_token;
mod batch;
mod catch_up;
mod cell_loader;
mod client_memory;
mod cluster;
mod cold_reads;
mod commit_queue;
mod epochs;
mod flush_cleanup;
mod forward;
mod global;
mod hooks;
mod in_flight_work;
mod large_copy;
mod large_transfer;
mod leader;
mod local;
mod locking;
mod member_service;
mod peer_calls;
mod progress;
mod quarantine;
mod receipt;
mod refusals;
mod replica_io;
mod replicated;
mod repropose;
mod request;
mod request_class;
mod scan;
mod snapshot_limit;
mod stats;
mod txn_view;
mod uploads;

pub use backup_token::{BackupStart, BackupToken, SnapshotKind};
pub use batch::{
    Batch, BatchMark, BatchMemory, BatchPlan, BatchResults, ConsistencyLevels, ExternalFuture, LookupCounts, PhaseState,
};
pub use catch_up::CatchUpStats;
pub use client_memory::{ClientMemory, ClientMemoryStats, FREE_BYTES, MemoryUse, NoMemory, Reservation, WaitLimit};
pub use cluster::{Cluster, ClusterOptions, ClusterParts, ClusterStats, ClusterView, Members, PendingResponse};

#[cfg(test)]
pub(crate) use cluster::HintSink;
pub(crate) use cluster::NodeOrder;
pub(crate) use cluster::TIMER_RESOLUTION;
pub use commit_queue::{CommitQueue, DurabilityError};
pub use forward::{ForwardReplies, ForwardRetry, ForwardTarget, ForwardedReply, OutboundCommand};
pub use hooks::{Broadcaster, ClusterHooks, SnapshotViews, TxnMessages};
pub use leader::Leader;
pub(crate) use leader::health::UnfitNodes;
pub use local::ScriptView;
pub use locking::{
    AcceptedAttempt, AttemptId, AttemptOutcome, ForwardedAttempt, LockError, LockingTxn, LogRole, SpreadTxn,
    StoredLogs, Transactions, TurnEnd, TurnResult, TxnLabel, TxnTurn,
};
pub use txn_view::TxnView;

pub use member_service::MemberService;
pub(crate) use peer_calls::encode;
pub use peer_calls::{PeerCalls, Rpc};
pub use progress::{CommandProgress, TIMEOUT_MARGIN};
pub use quarantine::Quarantine;
pub use receipt::{KeyReceipt, Receipt, ReplicaReceipt};
pub use replica_io::ReplicaIo;
pub use replicated::{ReadSnapshot, ReadSnapshotError};
pub use request::{BroadcastKind, GlobalRequest};

use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Weak};

use annulus_base::types::Database;
use annulus_env::Pool;
use parking_lot::Mutex;
use tokio::sync::RwLock;

use crate::coordinator::replica_io::StallTimer;
use crate::grace::MAX_REQUEST_TIMEOUT;
use crate::replica::{Damage, Failure, Replica};

/// How far a batch got.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BatchProgress {
    /// All requested operations have outcomes.
    Done,
    /// The next operation needs something that takes time: see [`Coordinator::execute`].
    Waiting,
}

/// How [`Coordinator::execute`] runs operations. In a cluster they always go through quorum rounds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ExecMode {
    /// All of them, each independently.
    Each,
    /// At least one: as many as share a round and as there is room for the values they read. A caller that writes replies in between
    /// thus buffers few values at a time. Reads of large values wait for [`ClientMemory`].
    Prefix,
    /// They are one command, which a standalone node runs atomically.
    Command,
    /// They are one command with a receipt, on a standalone node, and run under the locks of their keys. If those cannot be taken,
    /// nothing runs; the caller then runs the command in another mode, and the receipt omits it.
    Receipt,
}

/// Maximum number of cold keys that one job fetches.
const FETCH_KEYS: usize = 1024;

/// Executes batches for all connections of a node.
pub struct Coordinator {
    replica: Arc<Replica>,
    io: Arc<ReplicaIo>,
    /// Has a strong reference while a snapshot is being written.
    snapshot_guard: Mutex<Weak<()>>,
    // `None` on a standalone node.
    cluster: Option<Arc<Cluster>>,
    roles: Option<ClusterRoles>,
    /// Whether keys are being reproposed in the background.
    is_reproposing: AtomicBool,
    /// How many scripts of each kind have run for longer than others are willing to wait.
    overdue_scripts: Mutex<[usize; 2]>,
    /// Queues long commands. One holds the write lock while its keys are locked; blocked writers wait for a read lock.
    long_commands: RwLock<()>,
    client_memory: Arc<ClientMemory>,
}

/// What only a member of a cluster has.
struct ClusterRoles {
    leader: Arc<Leader>,
    txns: Arc<Transactions>,
    hooks: ClusterHooks,
}

impl Coordinator {
    /// Creates the coordinator of a standalone node.
    #[must_use]
    pub fn new(replica: Arc<Replica>, pool: Arc<dyn Pool>) -> Self {
        Coordinator::from_parts(replica, pool, None)
    }

    /// Creates the coordinator of a node that is a member of `cluster`. A node that cannot restore the locks that it has
    /// granted is quarantined, like one that has lost writes. Blocks on disk.
    ///
    /// # Errors
    /// The quarantine cannot be recorded, so the node must not start.
    pub fn clustered(
        replica: Arc<Replica>,
        pool: Arc<dyn Pool>,
        cluster: Arc<Cluster>,
        hooks: ClusterHooks,
    ) -> Result<Self, Failure> {
        replica.join_cluster();
        replica.clock().set_max_skew(cluster.options().max_skew);
        replica.check_floor_lsns()?;
        if let Err(failure) = replica.load_locks(MAX_REQUEST_TIMEOUT) {
            tracing::error!(%failure, "cannot restore the locks of transactions; this node is quarantined");
            replica.begin_salvage(&Damage::unknown(replica.layout()))?;
            // There may be no corrupt table, and so no salvage that would start the repair.
            replica.end_salvage()?;
        }
        Ok(Coordinator::from_parts(replica, pool, Some((cluster, hooks))))
    }

    fn from_parts(replica: Arc<Replica>, pool: Arc<dyn Pool>, member: Option<(Arc<Cluster>, ClusterHooks)>) -> Self {
        let io = Arc::new(ReplicaIo::new(Arc::clone(&replica), pool));
        let cluster = member.as_ref().map(|(cluster, _)| Arc::clone(cluster));
        let roles = member.map(|(cluster, hooks)| {
            let leader = Arc::new(Leader::new(Arc::clone(&io), Arc::clone(&cluster)));
            ClusterRoles { txns: Transactions::new(Arc::clone(&io), cluster, Arc::clone(&leader)), leader, hooks }
        });
        Coordinator {
            replica,
            io,
            snapshot_guard: Mutex::default(),
            cluster,
            roles,
            is_reproposing: AtomicBool::new(false),
            overdue_scripts: Mutex::default(),
            long_commands: RwLock::new(()),
            client_memory: ClientMemory::new(usize::MAX),
        }
    }

    /// Limits the memory for clients.
    #[must_use]
    pub fn with_client_memory(self, client_memory: Arc<ClientMemory>) -> Self {
        Coordinator { client_memory, ..self }
    }

    /// The memory budget of this node's clients.
    #[must_use]
    pub fn client_memory(&self) -> &Arc<ClientMemory> {
        &self.client_memory
    }

    /// The cluster, or `None` on a standalone node.
    #[must_use]
    pub fn cluster(&self) -> Option<&Arc<Cluster>> {
        self.cluster.as_ref()
    }

    /// This node as a leader of partitions, or `None` on a standalone node.
    #[inline]
    #[must_use]
    pub fn leader(&self) -> Option<&Leader> {
        Some(&self.roles.as_ref()?.leader)
    }

    /// This node's part in transactions that lock, or `None` on a standalone node.
    #[inline]
    #[must_use]
    pub fn transactions(&self) -> Option<&Transactions> {
        Some(&self.roles.as_ref()?.txns)
    }

    /// For code that has been given the [`Cluster`].
    #[inline]
    fn roles(&self) -> &ClusterRoles {
        self.roles.as_ref().expect("a standalone node runs no quorum rounds and serves no members")
    }

    /// Runs work that blocks.
    #[must_use]
    pub fn io(&self) -> &ReplicaIo {
        &self.io
    }

    /// This node's replica.
    #[must_use]
    pub fn replica(&self) -> &Arc<Replica> {
        &self.replica
    }

    /// Runs the operations before `until` in order, waiting where needed.
    pub async fn execute(&self, mode: ExecMode, batch: &mut Batch, input: &[u8], until: usize) {
        match (mode, &self.cluster) {
            (ExecMode::Prefix, Some(cluster)) => Box::pin(self.replicate_prefix(cluster, batch, input, until)).await,
            (ExecMode::Each | ExecMode::Prefix, _) => self.execute_until(batch, input, until).await,
            (ExecMode::Command, _) => self.execute_command(batch, input, until).await,
            (ExecMode::Receipt, _) => self.execute_with_receipt(batch, input, until).await,
        }
    }

    /// Executes operations in order up to index `until`, waiting where needed.
    async fn execute_until(&self, batch: &mut Batch, input: &[u8], until: usize) {
        match &self.cluster {
            Some(cluster) => Box::pin(self.replicate(cluster, batch, input, until)).await,
            None => self.execute_local(batch, input, until).await,
        }
    }

    /// Backpressure: pauses briefly before a stalled write is retried. If a long command has locked one of its keys, waits
    /// for that command instead, without a time limit.
    async fn await_capacity(&self, stall_timer: &mut StallTimer, is_key_locked: bool) -> Result<(), Failure> {
        if let Some(kind) = self.overdue_script() {
            return Err(Failure::ScriptBusy(kind));
        }
        if is_key_locked && self.long_commands.try_read().is_err() {
            // Polling could miss every gap between long commands.
            drop(self.long_commands.read().await);
            return Ok(());
        }
        self.io.await_store(stall_timer).await.map_err(|failure| self.attribute_stall(failure))
    }

    /// Reports a stall as [`Failure::StoreLocked`] if the exclusive lock, which also blocks writes, is the cause.
    fn attribute_stall(&self, failure: Failure) -> Failure {
        match failure {
            Failure::Busy { waited_ms } if self.replica.is_store_locked() => Failure::StoreLocked { waited_ms },
            failure => failure,
        }
    }
}

/// What a blocked operation waits for.
enum WaitReason {
    /// Its record has to be read from disk.
    Record,
    /// The store admits no writes at the moment.
    Capacity,
    /// The request concerns whole databases.
    Global(Database, GlobalRequest),
}

#[cfg(test)]
mod tests;
