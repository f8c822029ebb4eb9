//! Requests about whole databases: key scans, random keys, flushes and snapshots, which run on the blocking pool. Scans
//! across a cluster are in `coordinator/scan/mod.rs`.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use annulus_base::types::{DATABASES, Database, Lsn, NodeNumber, PartitionId, Span};
use annulus_env::Priority;
use annulus_model::causality::Time;
use annulus_model::quorum::{ConsistencyLevel, QuorumOp, QuorumUnavailable};
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout_at};

use crate::coordinator::cluster::EPOCH_PAUSE;
use crate::coordinator::{
    Batch, BroadcastKind, Cluster, ClusterView, CommitQueue, Coordinator, GlobalRequest, TxnMessages,
};
use crate::peer::CallContext;
use crate::replica::{Answer, Failure, Operand, Outcome, PageConsumer, PageQuery, PageRequest};
use crate::wire::{BODY_LIMIT, MessageBuilder as Items, MessageKind, PeerMessage};

/// How long to wait for the remaining members once a quorum has answered.
const STRAGGLER_TIMEOUT: Duration = Duration::from_millis(100);

impl Coordinator {
    /// Executes the next request of `batch`, which concerns whole databases.
    pub(super) async fn run_global(&self, batch: &mut Batch, input: &[u8], database: Database, global: GlobalRequest) {
        let outcome = match global {
            GlobalRequest::Broadcast(kind, read) => return self.scatter_gather(batch, input, kind, read).await,
            GlobalRequest::Page(request) => self.page(batch, input, database, request).await,
            GlobalRequest::RandomKey => self.random_key(batch, database).await,
            GlobalRequest::Snapshot(path) => self.snapshot(batch, input, path).await,
            GlobalRequest::Flush => self.flush(batch, Some(database)).await,
            GlobalRequest::External => match batch.take_external() {
                Some(awaited) => awaited.await.map(|bytes| {
                    if let Some(bytes) = bytes {
                        batch.phase_state().bytes = bytes;
                    }
                    Outcome::Written
                }),
                None => Err(Failure::Stopping),
            },
            GlobalRequest::FlushAll => self.flush(batch, None).await,
            GlobalRequest::CountRange { .. } => Err(Failure::Refused("a standalone node has no shards".into())),
            GlobalRequest::Count => Ok(Outcome::Count(match &batch.exclusive {
                None => self.replica.live_count(database),
                Some(held) => held.live_count(&self.replica, database),
            })),
            GlobalRequest::CountSlot(slot) => Ok(Outcome::Count(match &batch.exclusive {
                None => self.replica.live_count_in(slot, database),
                Some(held) => held.live_count_in(&self.replica, slot, database),
            })),
        };
        match outcome {
            Ok(outcome) => {
                let position = self.replica.visible_lsn();
                batch.finish_operation(outcome, position);
            }
            Err(failure) => batch.fail_operation(failure),
        }
    }

    /// Sends `read` to all other members. The outcome is a list with one item per answer.
    async fn scatter_gather(&self, batch: &mut Batch, input: &[u8], kind: BroadcastKind, read: Operand) {
        if batch.operand(read, input).len() >= BODY_LIMIT {
            return batch.fail_operation(Failure::Refused("too much data to send to other nodes at once".into()));
        }
        let answers = match &self.roles {
            Some(roles) => roles.hooks.broadcaster.ask_all(kind, batch.operand(read, input)).await,
            None => Vec::new(),
        };
        let start = batch.arena.len();
        batch.arena.extend_from_slice(&answers);
        // The outcome depends on no local data.
        batch.finish_operation(Outcome::Changed(Answer::List(Span::new(start, answers.len()))), Lsn(0));
    }

    /// In a cluster, delivers the messages of `transactions` on all members, and waits until the responsive ones have them.
    pub async fn publish(&self, transactions: Vec<TxnMessages>) {
        if let Some(roles) = &self.roles
            && !transactions.is_empty()
        {
            roles.hooks.broadcaster.publish(transactions).await;
        }
    }

    async fn page(
        &self,
        batch: &mut Batch,
        input: &[u8],
        database: Database,
        request: PageRequest,
    ) -> Result<Outcome, Failure> {
        let order = page_order(batch, input, database, request);
        let replica = Arc::clone(&self.replica);
        let held = batch.exclusive.clone();
        let page = self.io.on_pool(move || replica.page_in(&order, held.as_deref())).await?;
        Ok(batch.store_page(&page))
    }

    async fn random_key(&self, batch: &mut Batch, database: Database) -> Result<Outcome, Failure> {
        let replica = Arc::clone(&self.replica);
        let held = batch.exclusive.clone();
        let now = batch.now();
        let page = self.io.on_pool(move || replica.random_key(database, now, held.as_deref())).await?;
        Ok(batch.store_page(&page))
    }

    /// Writes a snapshot. Only one runs at a time, on its own thread, because it takes long and would delay disk reads
    /// on the pool.
    async fn snapshot(&self, batch: &Batch, input: &[u8], path: Operand) -> Result<Outcome, Failure> {
        let path = match path {
            Operand::Input(span) => span.of(input),
            Operand::Arena(span) => span.of(&batch.arena),
        };
        let path = PathBuf::from(String::from_utf8_lossy(path).into_owned());
        let (sender, receiver) = oneshot::channel();
        let guard = self.begin_snapshot()?;
        let replica = Arc::clone(&self.replica);
        let copy = move || {
            let copied = replica.snapshot(&path);
            drop(guard);
            drop(sender.send(copied));
        };
        let begun = self.io.pool.run_apart("snapshot", Priority::Low, Box::new(copy));
        begun.map_err(|_| Failure::Refused("cannot start a thread for the snapshot".into()))?;
        receiver.await.unwrap_or(Err(Failure::Stopping))?;
        Ok(Outcome::Written)
    }

    /// Blocks other snapshots until the returned guard is dropped.
    fn begin_snapshot(&self) -> Result<Arc<()>, Failure> {
        let mut guard = self.snapshot_guard.lock();
        if guard.strong_count() > 0 {
            return Err(Failure::SnapshotInProgress);
        }
        let mine = Arc::new(());
        *guard = Arc::downgrade(&mine);
        Ok(mine)
    }

    /// Deletes all keys of one database, or of all databases.
    async fn flush(&self, batch: &Batch, database: Option<Database>) -> Result<Outcome, Failure> {
        if let Some(cluster) = self.cluster() {
            return self.flush_cluster(cluster, database, batch.commit_queue()).await;
        }
        let databases: Vec<Database> = database.map_or_else(|| (0..DATABASES).map(Database).collect(), |one| vec![one]);
        let replica = Arc::clone(&self.replica);
        if let Some(held) = batch.exclusive.clone() {
            self.io
                .on_pool(move || {
                    replica.flush_exclusive(&held, &databases);
                    Ok(())
                })
                .await?;
            return Ok(Outcome::Written);
        }
        let held = self.acquire_exclusive().await?;
        self.io
            .on_pool(move || {
                replica.flush_exclusive(&held, &databases);
                replica.commit_exclusive(&held)
            })
            .await?;
        Ok(Outcome::Written)
    }
}

/// Resolves a page request into a self-contained job for the pool.
pub(super) fn page_order(batch: &Batch, input: &[u8], database: Database, request: PageRequest) -> PageQuery {
    let pattern = request.pattern.map(|pattern| match pattern {
        Operand::Input(span) => span.of(input).to_vec(),
        Operand::Arena(span) => span.of(&batch.arena).to_vec(),
    });
    PageQuery { database, request, pattern, now: batch.now(), consumer: PageConsumer::Client }
}

impl Coordinator {
    /// Flushes across the cluster: supersedes everything up to the greatest timestamp on any reachable member, then
    /// deletes values that are further ahead than the allowed clock skew.
    async fn flush_cluster(
        &self,
        cluster: &Cluster,
        database: Option<Database>,
        queue: Option<&Arc<CommitQueue>>,
    ) -> Result<Outcome, Failure> {
        if !cluster.trusts_clock() {
            // With a clock that is ahead, everything written until real time catches up would be flushed too.
            let text =
                "cannot flush before this node has confirmed its time with its peers; try again, or use another node";
            return Err(Failure::Unavailable(text.into()));
        }
        let now = Instant::now();
        let view = cluster.view();
        let deadline = now + cluster.options().timeout;
        let terms = CallContext { epoch: view.topology.epoch(), time: self.replica.clock().hlc_now(), now, deadline };
        let max_skew = cluster.options().max_skew;
        let has_future_values = AtomicBool::new(!self.replica.clock().observe(self.replica.max_dot_time(), max_skew));
        let observe_clock = async |node| {
            let frame = cluster.members().request(node, &probe(), &terms).ok()?.await.ok()?;
            has_future_values.fetch_or(!self.replica.clock().observe(frame.header.time, max_skew), Ordering::Relaxed);
            Some(node)
        };
        gather_quorum(cluster, &view, other_members(cluster, &view).map(observe_clock), deadline).await;
        let has_future_values = has_future_values.into_inner();
        let time = match has_future_values {
            // The excessive timestamp may hide others that are within the allowed skew.
            true => Time::bound(self.replica.clock().now().own_ms(), max_skew),
            false => self.replica.clock().hlc_now().successor(),
        };
        drop(view);
        self.roles().txns.flush_under_locks(database, time, queue).await?;
        let outcome = self.await_adoption(cluster).await?;
        if has_future_values && let Err(failure) = self.delete_future_values(cluster, database, time).await {
            // `BUSY` or `UNAVAILABLE` would tell the client that nothing has changed.
            tracing::warn!(%failure, "cannot delete the values with future timestamps after a flush");
            let text = "the flush has taken effect, but values with future timestamps may remain";
            return Err(Failure::TimedOut(text.into()));
        }
        Ok(outcome)
    }

    /// Waits until a majority of every key's replicas has adopted this node's current topology. After that, no majority
    /// can return flushed values.
    async fn await_adoption(&self, cluster: &Cluster) -> Result<Outcome, Failure> {
        let view = cluster.view();
        let deadline = Instant::now() + cluster.options().timeout;
        let adopting =
            other_members(cluster, &view).map(|node| self.await_member_adoption(cluster, node, &view, deadline));
        let adopted = gather_quorum(cluster, &view, adopting, deadline).await;
        match shortfall(&view, &adopted) {
            None => Ok(Outcome::Written),
            Some(short) => {
                let text = format!("the flush is committed, but {}", short.describe(&view.quorum_topology));
                Err(Failure::TimedOut(text.into()))
            }
        }
    }

    /// Returns `node` once it has adopted the topology of the given view, or `None` if it does not answer.
    async fn await_member_adoption(
        &self,
        cluster: &Cluster,
        node: NodeNumber,
        view: &ClusterView,
        deadline: Instant,
    ) -> Option<NodeNumber> {
        let epoch = view.topology.epoch();
        loop {
            let now = Instant::now();
            let terms = CallContext { epoch, time: self.replica.clock().hlc_now(), now, deadline };
            let frame = cluster.members().request(node, &probe(), &terms).ok()?.await.ok()?;
            if frame.header.epoch >= epoch {
                return Some(node);
            }
            tokio::time::sleep(EPOCH_PAUSE).await;
        }
    }
}

fn other_members(cluster: &Cluster, view: &ClusterView) -> impl Iterator<Item = NodeNumber> {
    view.topology.members().iter().map(|member| member.number).filter(|node| *node != cluster.me())
}

/// Awaits all answers concurrently and returns this node and the members that answer before `deadline`. Once they form
/// a majority of every key's replicas, stragglers get only a short grace period.
async fn gather_quorum<A>(
    cluster: &Cluster,
    view: &ClusterView,
    answers: impl Iterator<Item = A>,
    deadline: Instant,
) -> Vec<NodeNumber>
where
    A: Future<Output = Option<NodeNumber>>,
{
    let mut waiting: FuturesUnordered<A> = answers.collect();
    let mut gathered = vec![cluster.me()];
    let mut end = deadline;
    while let Ok(Some(answer)) = timeout_at(end, waiting.next()).await {
        gathered.extend(answer);
        if end == deadline && shortfall(view, &gathered).is_none() {
            end = deadline.min(Instant::now() + STRAGGLER_TIMEOUT);
        }
    }
    gathered
}

/// Returns the shortfall if `nodes` are not a majority of every key's replicas.
pub(super) fn shortfall(view: &ClusterView, nodes: &[NodeNumber]) -> Option<QuorumUnavailable> {
    (0..view.topology.layout().partitions()).find_map(|partition| {
        let requirement = view.requirement(ConsistencyLevel::Quorum, PartitionId(partition));
        requirement.shortfall(QuorumOp::Write, requirement.set_of(nodes.iter().copied()))
    })
}

/// An empty read request, whose answer carries the member's greatest timestamp and its epoch. A ping would not do: the
/// connection answers it and knows neither.
fn probe() -> PeerMessage {
    Items::new(MessageKind::Read).finish()
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use annulus_base::types::NodeNumber;
    use tokio::time::{Instant, sleep};

    use super::gather_quorum;
    use crate::coordinator::replicated::tests::TestCluster;

    #[test]
    fn gathers_in_parallel_and_waits_briefly_for_stragglers() {
        let trio = TestCluster::new();
        let cluster = trio.members[0].coordinator.cluster().expect("three members");
        let gathered = async |answers: &[(u16, u64)]| {
            let begun = Instant::now();
            let answer = async |&(node, after_ms): &(u16, u64)| {
                sleep(Duration::from_millis(after_ms)).await;
                (after_ms < 1000).then_some(NodeNumber(node))
            };
            let deadline = begun + Duration::from_millis(500);
            let nodes = gather_quorum(cluster, &cluster.view(), answers.iter().map(answer), deadline).await;
            let mut nodes: Vec<u16> = nodes.iter().map(|node| node.0).collect();
            nodes.sort_unstable();
            (nodes, begun.elapsed().as_millis() / 10 * 10)
        };
        // Each answer is a node and its delay in milliseconds. Expected are the gathered nodes and the elapsed
        // milliseconds.
        let check = |answers: &[(u16, u64)], nodes: &[u16], waited| {
            assert_eq!(trio.run(gathered(answers)), (nodes.to_vec(), waited), "{answers:?}");
        };
        check(&[(2, 300), (3, 300)], &[1, 2, 3], 300);
        check(&[(2, 50), (3, 120)], &[1, 2, 3], 120);
        check(&[(2, 50), (3, 2000)], &[1, 2], 150);
        check(&[(2, 450), (3, 2000)], &[1, 2], 500);
        check(&[(2, 2000), (3, 2000)], &[1], 500);
        check(&[], &[1], 0);
    }
}
