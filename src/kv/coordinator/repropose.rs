//! Reproposals: a key's leader writes its current value again, so that a majority stores it and every replica accepts it.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use annulus_model::quorum::ConsistencyLevel;
use tokio::time::Instant;

use crate::coordinator::batch::OnTransfer;
use crate::coordinator::large_transfer::WriteBlocking;
use crate::coordinator::leader::{FlagGuard, LeaderRequest, NOOP_UPDATE, OwnedKey, owned_key};
use crate::coordinator::{Batch, Cluster, ClusterStats, CommandProgress, ConsistencyLevels, Coordinator};
use crate::replica::{Action, Failure, Params, Repropose};
use crate::thresholds::Threshold;

/// Who waits for a reproposal.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Requester {
    /// No client does, so a leader that is late is not worth deposing: that could fail its updates in flight.
    Background,
    Command,
    Transaction,
}

impl Coordinator {
    /// Asks the leaders of `keys` to repropose their current values, so that every replica accepts them.
    ///
    /// # Errors
    /// Fails if no leader candidate succeeds. After `request-timeout`, no further one is asked.
    pub(super) async fn repropose(&self, cluster: &Cluster, keys: Vec<OwnedKey>) -> Result<(), Failure> {
        self.request_reproposal(cluster, keys, Requester::Command).await
    }

    /// Like [`Coordinator::repropose`], for repairs that no client waits for.
    pub(super) async fn repropose_for_repair(&self, cluster: &Cluster, keys: Vec<OwnedKey>) -> Result<(), Failure> {
        self.request_reproposal(cluster, keys, Requester::Background).await
    }

    /// Like [`Coordinator::repropose`], for large collections that clients wait for. Their copies run at full speed.
    pub(super) async fn repropose_urgently(&self, cluster: &Cluster, keys: Vec<OwnedKey>) -> Result<(), Failure> {
        self.request_reproposal(cluster, keys, Requester::Transaction).await
    }

    async fn request_reproposal(
        &self,
        cluster: &Cluster,
        keys: Vec<OwnedKey>,
        requester: Requester,
    ) -> Result<(), Failure> {
        let blocks = match requester {
            Requester::Background | Requester::Command => WriteBlocking::Never,
            Requester::Transaction => WriteBlocking::UntilMajority,
        };
        let mut left = keys;
        while let Some((database, key)) = left.first() {
            let members = self.leader_candidates(*database, key);
            let (now, later): (Vec<OwnedKey>, _) =
                left.into_iter().partition(|(database, key)| self.leader_candidates(*database, key) == members);
            left = later;
            let request = match blocks {
                WriteBlocking::Never => LeaderRequest::Repropose(now.clone()),
                _ => LeaderRequest::ReproposeUrgently(now.clone()),
            };
            let mut reproposed = Err(cluster.no_coordinator_error());
            let deadline = Instant::now() + cluster.options().timeout;
            for node in members {
                reproposed = if node == cluster.me() {
                    self.repropose_for_peer(cluster, &now, blocks).await
                } else if requester == Requester::Background {
                    let answer = self.roles().leader.call_with_timeout(node, cluster.options().timeout, &request).await;
                    answer.map(|_| ()).ok_or(Failure::Deposed)
                } else {
                    self.roles().leader.call_member(node, &request).await.map(|_| ()).ok_or(Failure::Deposed)
                };
                // A leader that timed out may be competing with another. Asking the next replica would make that one
                // depose it again, so that the next request times out too.
                if reproposed.is_ok() || Instant::now() >= deadline {
                    break;
                }
            }
            reproposed?;
        }
        Ok(())
    }

    /// Runs [`Coordinator::repropose`] as the leader. Large collections may still be under repair when it returns,
    /// because a repair can take longer than the requester waits.
    pub(super) async fn repropose_for_peer(
        &self,
        cluster: &Cluster,
        keys: &[OwnedKey],
        blocks: WriteBlocking,
    ) -> Result<(), Failure> {
        let until = Instant::now() + cluster.options().timeout / 4;
        let mut batch = self.repropose_batch(keys, Repropose::Always, ConsistencyLevel::Quorum);
        batch.on_transfer = OnTransfer::Skip;
        let reproposed = self.run_reproposal(cluster, &mut batch).await;
        let is_large =
            |index: &usize| matches!(batch.failure(*index, index + 1), Some(Failure::Retry(_) | Failure::ReadTooLarge));
        let large = (0..keys.len()).filter(is_large).map(|index| keys[index].clone()).collect();
        cluster.repair_all(large, blocks, until).await;
        reproposed
    }

    /// Reproposes `keys`, which this node leads, and whose writes replicas have `refused` this many times in a row.
    pub(super) fn retry_repropose<'a>(
        &'a self,
        cluster: &'a Cluster,
        keys: Vec<OwnedKey>,
        mode: Repropose,
        write: ConsistencyLevel,
        refused: u8,
        progress: Option<CommandProgress>,
    ) -> Pin<Box<dyn Future<Output = Result<(), Failure>> + Send + 'a>> {
        Box::pin(async move {
            let mut batch = self.repropose_batch(&keys, mode, write);
            batch.refusals = refused;
            batch.progress = progress;
            self.run_reproposal(cluster, &mut batch).await
        })
    }

    /// A batch that reproposes `keys`.
    pub(super) fn repropose_batch(&self, keys: &[OwnedKey], mode: Repropose, write: ConsistencyLevel) -> Batch {
        let levels = ConsistencyLevels { read: ConsistencyLevel::Quorum, write };
        let keys = keys.iter().map(|(database, key)| (*database, &key[..]));
        let noop = Action::Change(NOOP_UPDATE, Params { kind: None, ..Params::default() });
        let mut batch = Batch::for_keys(self.replica.clock().now(), levels, keys, noop);
        batch.repropose = mode;
        batch
    }

    /// Runs a [`Coordinator::repropose_batch`]. Skipped keys do not count as failures.
    pub(super) fn run_reproposal<'a>(
        &'a self,
        cluster: &'a Cluster,
        batch: &'a mut Batch,
    ) -> Pin<Box<dyn Future<Output = Result<(), Failure>> + Send + 'a>> {
        Box::pin(async move {
            let end = batch.len();
            ClusterStats::add(&cluster.stats().reproposed, end as u64);
            while batch.done() < end {
                self.replicate_segment(cluster, batch, &[], end).await;
            }
            let is_skipped = |failure: &Failure| {
                batch.on_transfer == OnTransfer::Skip && matches!(failure, Failure::Retry(_) | Failure::ReadTooLarge)
            };
            let failure = (0..end).filter_map(|index| batch.failure(index, index + 1)).find(|it| !is_skipped(it));
            failure.map_or(Ok(()), |failure| Err(failure.clone()))?;
            // The local replica was counted towards the quorum.
            self.io.await_durable(batch.position(), None).await
        })
    }

    /// Reproposes, in the background and in small batches, the keys whose incoming records this replica had to refuse.
    /// A key that fails is detected again later.
    pub fn repropose_refused(self: &Arc<Self>) {
        let Some(cluster) = self.cluster().cloned() else { return };
        self.replica.large().expire_copies();
        if !self.replica.leadership().has_pending_reproposals() || self.is_reproposing.swap(true, Ordering::AcqRel) {
            return;
        }
        let cells = self.replica.leadership().take_pending_reproposals();
        let coordinator = Arc::clone(self);
        let late = Arc::clone(&cluster);
        late.background().spawn(async move {
            let _guard = FlagGuard(&coordinator.is_reproposing);
            let keys: Vec<OwnedKey> = cells.iter().filter_map(|cell| owned_key(cell)).collect();
            for some in keys.chunks(Threshold::ReproposedKeys.get()) {
                if let Err(failure) = coordinator.repropose_for_repair(&cluster, some.to_vec()).await {
                    tracing::debug!(%failure, "cannot reconcile keys that differ between replicas now");
                }
            }
        });
    }
}
