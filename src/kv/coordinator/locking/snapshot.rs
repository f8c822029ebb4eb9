//! The snapshot of a cluster backup, as a transaction of the global log. It locks all databases, and each node opens a
//! view of its store meanwhile (`docs/architecture/backups.md`).

use std::sync::Arc;
use std::time::Duration;

use annulus_base::types::{Epoch, NodeNumber, PartitionId};
use annulus_model::quorum::ConsistencyLevel;
use futures_util::future::BoxFuture;
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep, timeout_at};

use crate::coordinator::global::shortfall;
use crate::coordinator::locking::flush::flushed_databases;
use crate::coordinator::locking::message::{NoAnswer, TxnRequest};
use crate::coordinator::locking::{LockError, LockingTxn, TurnEnd, TurnResult};
use crate::coordinator::peer_calls::ping_all;
use crate::coordinator::{BackupStart, BackupToken, Batch, Cluster, Coordinator, SnapshotKind, Transactions};
use crate::replica::{DatabaseSet, Failure, GLOBAL_LOG, Sequence};

/// Clients wait while the nodes open their views, for this fraction of the request timeout at most.
const OPEN_DIVISOR: u32 = 4;
/// How often a node checks whether it has the lock, and whether the nodes that it waits for are alive.
const POLL_INTERVAL: Duration = Duration::from_millis(2);
/// The pause after a failed attempt, in which clients get their turn.
const RETRY_PAUSE: Duration = Duration::from_millis(200);
const ATTEMPTS: usize = 5;

/// Asks a node to open its view while `batch` has locked all databases there.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub(super) struct OpenRequest {
    id: u64,
    batch: Sequence,
    epoch: Epoch,
    own_ms: u64,
}

/// Why there is no snapshot.
#[derive(Serialize, Deserialize)]
pub(super) enum SnapshotError {
    /// Another attempt may succeed.
    Later(String),
    Refused(String),
}

impl From<Failure> for SnapshotError {
    fn from(failure: Failure) -> Self {
        match failure {
            Failure::Refused(text) => SnapshotError::Refused(text.to_string()),
            failure => SnapshotError::Later(failure.to_string()),
        }
    }
}

impl From<LockError> for SnapshotError {
    fn from(error: LockError) -> Self {
        match error {
            LockError::Failed(Failure::TimedOut(_))
            | LockError::Unknown(_)
            | LockError::NeedsGlobalLog
            | LockError::NeedsLongLog
            | LockError::TooLarge => later("the databases could not be locked in time"),
            LockError::Failed(failure) => failure.into(),
        }
    }
}

fn later(text: &str) -> SnapshotError {
    SnapshotError::Later(text.to_owned())
}

/// A node's number of keys, once its view is open.
type Opened = Result<u64, SnapshotError>;

/// Closes the views of a snapshot whose start has failed or was cancelled. They would count towards the limit until they expire.
struct ViewsGuard<'a> {
    coordinator: &'a Coordinator,
    cluster: &'a Cluster,
    id: u64,
    is_kept: bool,
}

impl Drop for ViewsGuard<'_> {
    fn drop(&mut self) {
        if !self.is_kept {
            self.coordinator.roles().hooks.views.abandon(&self.coordinator.io, self.cluster, self.id);
        }
    }
}

impl Transactions {
    /// Has the leader of the global log take a snapshot.
    pub(crate) async fn snapshot_under_locks(&self, kind: SnapshotKind) -> Result<BackupStart, Failure> {
        let request = if kind == SnapshotKind::Backup { TxnRequest::Snapshot } else { TxnRequest::StepSnapshot(kind) };
        let mut attempts = 0;
        loop {
            // The leader needs up to one timeout each to lock, to commit and to unlock.
            let limit = 4 * self.cluster.options().timeout;
            let taken = match self.ask_leader(GLOBAL_LOG, limit, &request).await {
                None => self.take_snapshot(kind).await,
                Some(Ok(taken)) => taken,
                Some(Err(NoAnswer::CannotLead)) => Err(self.cluster.no_coordinator_error().into()),
                Some(Err(_)) => Err(later("the leader of the transaction log did not answer")),
            };
            attempts += 1;
            match taken {
                Ok(start) => return Ok(start),
                Err(SnapshotError::Refused(text)) => return Err(Failure::Refused(text.into())),
                Err(SnapshotError::Later(_)) if attempts < ATTEMPTS => sleep(RETRY_PAUSE).await,
                Err(SnapshotError::Later(text)) => {
                    return Err(Failure::Unavailable(format!("cannot take a snapshot: {text}").into()));
                }
            }
        }
    }

    /// Takes a snapshot on the leader of the global log.
    pub(super) async fn take_snapshot(&self, kind: SnapshotKind) -> Result<BackupStart, SnapshotError> {
        let cluster = &self.cluster;
        let coordinator = self.coordinator()?;
        coordinator.roles().hooks.views.check_room()?;
        // Clients would otherwise wait behind the lock until a frozen member is noticed.
        ping_all(cluster, cluster.responsive_peers().into_iter()).await;
        check_quarantines(cluster)?;
        let id = self.replica.next_random();
        let batch = Batch::default();
        let mut txn = LockingTxn::new(self, GLOBAL_LOG, ConsistencyLevel::Quorum, []);
        txn.label.name = "the start of a backup";
        txn.databases = all_databases();
        let mut attempt = async || {
            let turn = self.await_turn(&mut txn, &batch).await?;
            let sequence = txn.batch().ok_or_else(|| later("the leader has changed"))?;
            let start = self.open_views(id, kind, sequence).await?;
            // The commit proves that no successor has released the lock on one node before another had opened its view.
            match self.end_turn(&mut txn, turn, TurnEnd::Commit, &batch).await? {
                TurnResult::Committed => Ok(start),
                TurnResult::RolledBack | TurnResult::Retry => Err(later("the leader has changed")),
            }
        };
        let mut views = ViewsGuard { coordinator: &coordinator, cluster, id, is_kept: false };
        let started = Box::pin(attempt()).await;
        views.is_kept = started.is_ok();
        started
    }

    /// Has all members open their views. It waits for more than a majority, so that the backup survives a node.
    async fn open_views(&self, id: u64, kind: SnapshotKind, batch: Sequence) -> Result<BackupStart, SnapshotError> {
        let cluster = &self.cluster;
        let view = cluster.view();
        let now = self.replica.clock().now();
        let limit = cluster.options().timeout / OPEN_DIVISOR;
        let deadline = Instant::now() + limit;
        let request = OpenRequest { id, batch, epoch: view.topology.epoch(), own_ms: now.own_ms() };
        let open = |node: NodeNumber| -> BoxFuture<'_, (NodeNumber, Opened)> {
            Box::pin(async move {
                if node == cluster.me() {
                    return (node, self.open_locked_view(request, kind, deadline).await);
                }
                let request = match kind {
                    SnapshotKind::Backup => TxnRequest::OpenView(request),
                    SnapshotKind::Step | SnapshotKind::ReadableStep => TxnRequest::OpenStepView(request, kind),
                };
                let answer = self.ask_txn(node, limit, &request).await;
                (node, answer.unwrap_or_else(|_| Err(later("no answer"))))
            })
        };
        let mut silent: Vec<_> = view.topology.members().iter().map(|member| member.number).collect();
        let mut calls: FuturesUnordered<_> = silent.iter().copied().map(open).collect();
        let mut nodes = Vec::new();
        let mut keys = 0;
        let mut error = None;
        while silent.iter().any(|node| cluster.is_responsive(*node)) && Instant::now() < deadline {
            let Ok(Some((node, opened))) = timeout_at(Instant::now() + POLL_INTERVAL, calls.next()).await else {
                continue;
            };
            silent.retain(|other| *other != node);
            match opened {
                Ok(count) => {
                    nodes.push(node);
                    keys += count;
                }
                Err(SnapshotError::Refused(text)) => return Err(SnapshotError::Refused(text)),
                Err(SnapshotError::Later(text)) => error = Some(format!(" ({}: {text})", cluster.node_name(node))),
            }
        }
        if let Some(short) = shortfall(&view, &nodes) {
            return Err(later(&format!("{}{}", short.describe(&view.quorum_topology), error.unwrap_or_default())));
        }
        nodes.sort_unstable();
        let partitions = view.topology.layout().partitions();
        let copies_of =
            |partition| view.placement(PartitionId(partition)).nodes().filter(|it| nodes.contains(it)).count();
        let keys =
            keys.saturating_mul(u64::from(partitions)) / (0..partitions).map(copies_of).sum::<usize>().max(1) as u64;
        Ok(BackupStart { token: BackupToken::new(id, nodes), wall_ms: now.wall_ms, keys })
    }

    /// Opens this node's view, once the batch's lock is the only one here.
    pub(super) async fn open_locked_view(&self, request: OpenRequest, kind: SnapshotKind, deadline: Instant) -> Opened {
        let is_locked = || self.replica.locks().is_sole_holder(request.batch, all_databases());
        let check = || match self.cluster.view() {
            _ if !self.cluster.counts_in_quorum() => Err(later("quarantined")),
            view if view.topology.epoch() != request.epoch => Err(later("the topology has changed")),
            view => Ok(view),
        };
        let topology = Arc::clone(&check()?.topology);
        while !is_locked() {
            if Instant::now() >= deadline {
                return Err(later("other transactions still hold locks"));
            }
            sleep(POLL_INTERVAL).await;
        }
        let coordinator = self.coordinator()?;
        let views = &coordinator.roles().hooks.views;
        let keys = views.open(&self.io, request.id, kind, request.own_ms, Some(topology)).await?;
        let still_valid = check().and_then(|_| if is_locked() { Ok(keys) } else { Err(later("the lock has ended")) });
        still_valid.inspect_err(|_| views.close(&self.io, request.id))
    }
}

/// Fails if a quarantine leaves too few members to open views. The attempt would hold its locks until it times out, which
/// delays both the clients and the syncs that end the quarantine.
fn check_quarantines(cluster: &Cluster) -> Result<(), SnapshotError> {
    let Some(quarantine) = cluster.quarantine.if_active() else { return Ok(()) };
    let view = cluster.view();
    let is_quarantined = |node| view.topology.partitions().iter().any(|placement| quarantine.contains(node, placement));
    let members = view.topology.members().iter().map(|member| member.number);
    let (quarantined, mut intact): (Vec<_>, Vec<_>) = members.partition(|node| is_quarantined(*node));
    intact.retain(|node| cluster.is_reachable(*node));
    if quarantined.is_empty() || shortfall(&view, &intact).is_none() {
        return Ok(());
    }
    let names = Vec::from_iter(quarantined.into_iter().map(|node| cluster.node_name(node))).join(", ");
    Err(later(&format!("too few replicas are left while the data on {names} is quarantined")))
}

fn all_databases() -> DatabaseSet {
    DatabaseSet::of(flushed_databases(None))
}
