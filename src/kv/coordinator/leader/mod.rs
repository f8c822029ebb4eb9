//! Partition leadership: which partitions this node leads and how it takes over. A leader serialises updates
//! (read-modify-writes) under a ballot that a majority has promised.
//!
//! There is no election. Commands go to the first live and fit replica of a partition (`ranking.rs`). A node that must run an
//! update and has no ballot picks the next one, promises it locally, and sends it with its reads. No data is copied on
//! takeover: the previous leader's results are found key by key and in the partition's transaction log.
//!
//! ```text
//! take over   pick the next ballot for all partitions that this node should lead, announce it, and ask for promises
//! update      as long as that ballot is still the one promised locally
//! step down   on hearing of a greater ballot: start nothing new, and finish what is in flight (`step_down.rs`)
//! ```
//!
//! Invariant: leadership ends with the process; a restarted node picks a new ballot. *Breaks otherwise:* a result is
//! sent and its sender loses power; a client reads it where it arrived, and after the restart a different result is
//! computed under the same ballot without it.
//! Invariant: a takeover waits for promises no longer than [`TAKEOVER_TIMEOUT`]; later reads discover what the others
//! have promised.

mod disk_check;
mod flow_control;
pub(crate) mod handover;
pub(super) mod health;
mod in_flight;
mod link_check;
mod ranking;
pub(super) mod step_down;

use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use annulus_base::types::{Database, Epoch, NodeNumber, PartitionId};
use annulus_model::causality::Ballot;
use annulus_model::membership::ProtocolLevel;
use annulus_model::quorum::ConsistencyLevel;
use futures_util::future::join_all;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep, timeout};

use crate::coordinator::catch_up::CatchUpRequest;
use crate::coordinator::cluster::{Cluster, ClusterStats, ClusterView};
use crate::coordinator::large_transfer::{OnTransfer, WriteBlocking};
use crate::coordinator::leader::flow_control::FlowControl;
use crate::coordinator::leader::health::HealthState;
use crate::coordinator::leader::in_flight::InFlightWork;
use crate::coordinator::leader::step_down::TakeoverDelays;
use crate::coordinator::{Batch, CommandProgress, ConsistencyLevels, Coordinator};
use crate::peer::CallContext;
use crate::replica::{
    Action, Change, Current, Draft, Effect, Failure, Inputs, Params, Repropose, TxnHistory, decode_key,
};
use crate::thresholds::Threshold;
use crate::wire::{self, PeerMessage, Refusal, RefusalReason, RefusedFrame, topic};

/// How long to wait for promises when taking over, and for running work before a promise.
const TAKEOVER_TIMEOUT: Duration = Duration::from_millis(50);
/// Minimum time between two takeovers by one node, so that two competing leaders each make progress. A deposed leader
/// leaves its successor at least this long.
pub(super) const MIN_TERM: Duration = Duration::from_millis(20);
const POLL_PAUSE: Duration = Duration::from_millis(1);
/// How often a member whose answer is awaited is checked for signs of life.
const LIVENESS_POLL: Duration = Duration::from_millis(20);

/// An update that changes nothing. Its key is read exactly as for a real update.
pub(super) const NOOP_UPDATE: Change = |_: Option<Current<'_>>, _: &Inputs<'_>, _: &mut Draft<'_>| Effect::Keep;

/// A database and a key in it.
pub(super) type OwnedKey = (Database, Vec<u8>);

/// A leadership or transfer request to another member.
#[derive(Serialize, Deserialize)]
pub(super) enum LeaderRequest {
    /// Promise these ballots. The answer lists the greater ballots that the member has already promised.
    Promise(Vec<(PartitionId, Ballot)>),
    /// Repropose the current values of these keys, so that a majority stores them and every replica accepts them.
    Repropose(Vec<OwnedKey>),
    /// Lead this partition, and report which entries of its transaction log are committed.
    History(PartitionId),
    /// Never sent, and refused. It keeps the positions of the later variants.
    Page { key: OwnedKey, snapshot: u64, offset: usize },
    /// Fetch this key's collection from `leader`, unless you have the versions of `header`.
    CatchUp { key: OwnedKey, leader: NodeNumber, header: Vec<u8> },
    /// Send edits or chunks of this key's collection.
    Missed(OwnedKey, CatchUpRequest),
    /// Like `Repropose`, for large collections that a transaction cannot lock until a majority has caught up.
    ReproposeUrgently(Vec<OwnedKey>),
    /// Have a majority store whether these keys have expired. Sent only from protocol level 2 on.
    ConfirmExpiries(Vec<OwnedKey>),
    /// Finish your updates under lesser ballots. The answer lists the greater ballots that the member knows. This and the
    /// following need protocol level 2 too.
    StepDown(Vec<(PartitionId, Ballot)>),
    /// Finish your updates of these partitions, whose lists change in this epoch.
    Pause(Epoch, Vec<PartitionId>),
    /// Ping these members. The answer lists those that have responded.
    Probe(Vec<NodeNumber>),
    /// Answer once the writes that are stalled now have been stored.
    DrainWrites,
    /// Send the records of these keys with the elements of small collections, as far as they fit a page. Needs
    /// [`annulus_model::membership::ProtocolLevel::BATCHED_CATCH_UPS`].
    SmallCollections(Vec<OwnedKey>),
}

/// Who waits for a reproposal.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Requester {
    /// No client does, so a leader that is late is not worth deposing: that could fail its updates in flight.
    Background,
    Command,
    Transaction,
}

/// The partitions that this node leads.
pub(super) struct LeaderState {
    /// This node's ballot for each partition that it leads.
    ballot: Box<[Mutex<Option<Ballot>>]>,
    is_taking_over: AtomicBool,
    /// When this node last took over.
    last_takeover: Mutex<Option<Instant>>,
    /// Whether a takeover is waiting for the disk.
    is_promising: AtomicBool,
    delays: TakeoverDelays,
    /// The updates whose results are being replicated.
    updates: InFlightWork,
    /// The running batches of transactions.
    batches: InFlightWork,
    health: HealthState,
    flow_control: FlowControl,
    /// Whether keys are being reproposed in the background.
    is_reproposing: AtomicBool,
}

impl LeaderState {
    pub(super) fn new(partitions: u16) -> Self {
        LeaderState {
            ballot: (0..partitions).map(|_| Mutex::default()).collect(),
            is_taking_over: AtomicBool::new(false),
            last_takeover: Mutex::default(),
            is_promising: AtomicBool::new(false),
            delays: TakeoverDelays::default(),
            updates: InFlightWork::default(),
            batches: InFlightWork::default(),
            health: HealthState::default(),
            flow_control: FlowControl::default(),
            is_reproposing: AtomicBool::new(false),
        }
    }

    fn ballot(&self, partition: PartitionId) -> Option<Ballot> {
        *self.ballot.get(usize::from(partition.0))?.lock()
    }

    fn set(&self, partition: PartitionId, ballot: Option<Ballot>) {
        if let Some(own) = self.ballot.get(usize::from(partition.0)) {
            *own.lock() = ballot;
        }
    }
}

/// Clears a flag on drop. Used for tasks of which only one may run at a time.
pub(super) struct FlagGuard<'a>(pub(super) &'a AtomicBool);

impl Drop for FlagGuard<'_> {
    fn drop(&mut self) {
        self.0.store(false, Ordering::Release);
    }
}

impl Cluster {
    /// Returns the guard that an update holds from before its ballot is checked until its result is replicated.
    pub(super) fn update_guard(&self) -> Arc<()> {
        self.leader_state().updates.begin()
    }

    /// Returns the guard that a batch of transactions holds until it has committed.
    pub(super) fn batch_guard(&self) -> Arc<()> {
        self.leader_state().batches.begin()
    }
}

impl Coordinator {
    /// This node's ballot for partition `partition`, if it is the leader.
    pub(super) fn ballot(&self, cluster: &Cluster, partition: PartitionId) -> Option<Ballot> {
        let own = cluster.leader_state().ballot(partition)?;
        self.replica.leadership().is_leader(partition, own).then_some(own)
    }

    /// Takes over partition `partition`, and all others that this node should lead but does not. The caller must not hold a
    /// view.
    ///
    /// # Errors
    /// Fails if the ledger cannot be written.
    pub(super) async fn take_leadership(&self, cluster: &Cluster, partition: PartitionId) -> Result<(), Failure> {
        let state = cluster.leader_state();
        let announces = cluster.level() >= ProtocolLevel::LEADER_REQUESTS;
        if announces && cluster.delays_takeover(partition) || state.is_taking_over.swap(true, Ordering::AcqRel) {
            sleep(POLL_PAUSE).await;
            return Ok(());
        }
        let _guard = FlagGuard(&state.is_taking_over);
        let last = state.last_takeover.lock().replace(Instant::now());
        if let Some(early) = last.and_then(|last| MIN_TERM.checked_sub(last.elapsed())) {
            sleep(early).await;
        }
        let ballots = match announces {
            true => self.announce_ballots(cluster, partition).await,
            false => self.next_ballots(cluster, &cluster.view(), partition),
        };
        if ballots.is_empty() {
            // Another node is taking over, or this one has not adopted the partition's new lists yet.
            sleep(POLL_PAUSE).await;
            return Ok(());
        }
        let (replica, own) = (Arc::clone(&self.replica), ballots.clone());
        state.is_promising.store(true, Ordering::Release);
        let promising = FlagGuard(&state.is_promising);
        self.on_pool(move || replica.leadership().promise(&own)).await?;
        drop(promising);
        let view = cluster.view();
        let answers = |node: &NodeNumber| cluster.is_reachable(*node) && !cluster.members().pace(*node).is_stalled();
        let asked = other_members(&view, cluster.me()).into_iter().filter(answers);
        let asked = asked.map(|node| self.request_promises(cluster, (node, &view), &ballots));
        // A member that hangs is asked again with the first read.
        drop(timeout(TAKEOVER_TIMEOUT, join_all(asked)).await);
        for (partition, ballot) in ballots {
            state.set(partition, Some(ballot));
        }
        ClusterStats::add(&cluster.stats().takeovers, 1);
        Ok(())
    }

    /// This node's next ballots for partition `partition` and for the other partitions that it should lead.
    fn next_ballots(
        &self,
        cluster: &Cluster,
        view: &ClusterView,
        partition: PartitionId,
    ) -> Vec<(PartitionId, Ballot)> {
        let me = cluster.me();
        let is_mine = |id: &PartitionId| {
            self.ballot(cluster, *id).is_none() && (*id == partition || cluster.is_first_candidate(view.placement(*id)))
        };
        let partitions = (0..view.topology.layout().partitions()).map(PartitionId).filter(is_mine);
        let next = |id: PartitionId| {
            Some((id, Ballot::after(self.replica.leadership().highest_ballot(id), view.placement(id).changed, me)?))
        };
        partitions.filter_map(next).collect()
    }

    async fn request_promises(
        &self,
        cluster: &Cluster,
        (node, view): (NodeNumber, &ClusterView),
        ballots: &[(PartitionId, Ballot)],
    ) {
        let held = ballots.iter().filter(|(partition, _)| view.placement(*partition).includes(node));
        let asked: Vec<_> = held.copied().collect();
        if asked.is_empty() {
            return;
        }
        let Some(bytes) = self.call_member(cluster, node, &LeaderRequest::Promise(asked)).await else { return };
        let greater: Vec<(PartitionId, Ballot)> = postcard::from_bytes(&bytes).unwrap_or_default();
        self.observe_ballots(&greater);
    }

    async fn call_member(&self, cluster: &Cluster, node: NodeNumber, request: &LeaderRequest) -> Option<Vec<u8>> {
        self.call_unless_hung(cluster, node, request, cluster.options().timeout).await
    }

    /// Like [`Coordinator::call_with_timeout`], but gives up as soon as `node` hangs.
    pub(super) async fn call_unless_hung(
        &self,
        cluster: &Cluster,
        node: NodeNumber,
        request: &LeaderRequest,
        limit: Duration,
    ) -> Option<Vec<u8>> {
        let mut call = pin!(self.call_with_timeout(cluster, (node, limit), request));
        loop {
            match timeout(LIVENESS_POLL, &mut call).await {
                Ok(answer) => return answer,
                Err(_) if cluster.is_hung(node) => return None,
                Err(_) => {}
            }
        }
    }

    /// Returns the answer of `node`, unless it refuses or takes longer than `limit`.
    pub(super) async fn call_with_timeout(
        &self,
        cluster: &Cluster,
        (node, limit): (NodeNumber, Duration),
        request: &LeaderRequest,
    ) -> Option<Vec<u8>> {
        let bytes = encode(request);
        let (now, epoch) = (Instant::now(), cluster.view().topology.epoch());
        let terms = CallContext { epoch, time: self.replica.clock().hlc_now(), now, deadline: now + limit };
        let answer =
            cluster.members().request(node, &PeerMessage::cold(topic::LEADER, &bytes), &terms).ok()?.await.ok()?;
        match wire::PeerResponse::decode(&answer) {
            Ok(wire::PeerResponse::Cold { topic: topic::LEADER, bytes }) => Some(bytes.to_vec()),
            _ => None,
        }
    }

    /// Answers a message of [`topic::LEADER`] from a member.
    pub(super) async fn serve_leader_request(&self, cluster: &Cluster, bytes: &[u8]) -> PeerMessage {
        let refused = |reason, text: &str| {
            PeerMessage::refused(&RefusedFrame { refusal: Refusal { reason, text }, payload: &[] })
        };
        let answer = match postcard::from_bytes(bytes) {
            Ok(LeaderRequest::Promise(asked)) => self.promise(cluster, asked).await.map(|greater| encode(&greater)),
            Ok(LeaderRequest::StepDown(ballots)) => Ok(encode(&self.serve_step_down(cluster, ballots).await)),
            Ok(LeaderRequest::Pause(epoch, partitions)) => {
                self.pause_leading(cluster, epoch, &partitions).await;
                Ok(Vec::new())
            }
            Ok(LeaderRequest::Probe(targets)) => Ok(encode(&cluster.serve_probe(targets).await)),
            Ok(LeaderRequest::DrainWrites) => {
                cluster.drain_stalled_writes().await;
                Ok(Vec::new())
            }
            Ok(LeaderRequest::Repropose(keys)) => {
                self.repropose_for_peer(cluster, &keys, WriteBlocking::Never).await.map(|()| Vec::new())
            }
            Ok(LeaderRequest::ReproposeUrgently(keys)) => {
                self.repropose_for_peer(cluster, &keys, WriteBlocking::UntilMajority).await.map(|()| Vec::new())
            }
            Ok(LeaderRequest::ConfirmExpiries(keys)) => {
                self.confirm_expiries(cluster, &keys).await.map(|()| Vec::new())
            }
            Ok(LeaderRequest::Page { .. }) => {
                return refused(RefusalReason::Failed, "collections are copied in chunks");
            }
            Ok(LeaderRequest::CatchUp { key, leader, header }) => self.catch_up(cluster, (&key, leader), &header).await,
            Ok(LeaderRequest::Missed(key, request)) => request.serve(self, cluster, &key).await,
            Ok(LeaderRequest::SmallCollections(keys)) => self.serve_small_collections(keys).await,
            Ok(LeaderRequest::History(partition)) => {
                Box::pin(self.history(cluster, partition)).await.map(|history| encode(&history))
            }
            Err(_) => return refused(RefusalReason::Malformed, "invalid leadership message"),
        };
        match answer {
            Ok(bytes) => PeerMessage::cold_answer(topic::LEADER, &bytes),
            Err(failure) => refused(RefusalReason::Failed, &failure.to_string()),
        }
    }

    /// Asks the first leader candidate of `partition` to recover its transaction log and report which entries are committed.
    pub(super) async fn request_history(&self, cluster: &Cluster, partition: PartitionId) -> Option<TxnHistory> {
        let first = *cluster.leader_candidates(cluster.view().placement(partition)).first()?;
        if first == cluster.me() {
            return self.history(cluster, partition).await.ok();
        }
        postcard::from_bytes(&self.call_member(cluster, first, &LeaderRequest::History(partition)).await?).ok()
    }

    /// Promises the `asked` ballots. Where a greater ballot is already promised, returns that one.
    ///
    /// # Errors
    /// Fails if the ledger cannot be written.
    pub(super) async fn promise(
        &self,
        cluster: &Cluster,
        asked: Vec<(PartitionId, Ballot)>,
    ) -> Result<Vec<(PartitionId, Ballot)>, Failure> {
        let promised = |partition| self.replica.leadership().promised(partition);
        let (fresh, rest): (Vec<_>, Vec<_>) =
            asked.into_iter().partition(|(partition, ballot)| promised(*partition) < Some(*ballot));
        if !fresh.is_empty() {
            cluster.record_successors(&fresh, Duration::ZERO);
            if self.stop_computing(cluster, &fresh).await {
                cluster.leader_state().updates.drain(TAKEOVER_TIMEOUT).await;
            }
            let (replica, fresh) = (Arc::clone(&self.replica), fresh);
            self.on_pool(move || replica.leadership().promise(&fresh)).await?;
        }
        let greater = |(partition, ballot): (PartitionId, Ballot)| {
            Some((partition, promised(partition).filter(|own| *own > ballot)?))
        };
        Ok(rest.into_iter().filter_map(greater).collect())
    }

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
            let members = self.leader_candidates((*database, key));
            let (now, later): (Vec<OwnedKey>, _) =
                left.into_iter().partition(|(database, key)| self.leader_candidates((*database, key)) == members);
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
                    let answer = self.call_with_timeout(cluster, (node, cluster.options().timeout), &request).await;
                    answer.map(|_| ()).ok_or(Failure::Deposed)
                } else {
                    self.call_member(cluster, node, &request).await.map(|_| ()).ok_or(Failure::Deposed)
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
    async fn repropose_for_peer(
        &self,
        cluster: &Cluster,
        keys: &[OwnedKey],
        blocks: WriteBlocking,
    ) -> Result<(), Failure> {
        let until = Instant::now() + cluster.options().timeout / 4;
        let mut batch = self.repropose_batch(keys, (Repropose::Always, ConsistencyLevel::Quorum));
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
        how: (Repropose, ConsistencyLevel),
        refused: u8,
        progress: Option<CommandProgress>,
    ) -> Pin<Box<dyn Future<Output = Result<(), Failure>> + Send + 'a>> {
        Box::pin(async move {
            let mut batch = self.repropose_batch(&keys, how);
            batch.refusals = refused;
            batch.progress = progress;
            self.run_reproposal(cluster, &mut batch).await
        })
    }

    /// A batch that reproposes `keys`.
    pub(super) fn repropose_batch(&self, keys: &[OwnedKey], (mode, write): (Repropose, ConsistencyLevel)) -> Batch {
        let levels = ConsistencyLevels { read: ConsistencyLevel::Quorum, write };
        let keys = keys.iter().map(|(database, key)| (*database, &key[..]));
        let noop = Action::Change(NOOP_UPDATE, Params { kind: None, ..Params::default() });
        let mut batch = Batch::for_keys((self.replica.clock().now(), levels), keys, noop);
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
            self.await_durable(batch.position(), None).await
        })
    }

    /// Reproposes, in the background and in small batches, the keys whose incoming records this replica had to refuse.
    /// A key that fails is detected again later.
    pub fn repropose_refused(self: &Arc<Self>) {
        let Some(cluster) = self.cluster().cloned() else { return };
        self.replica.expire_copies();
        if !self.replica.leadership().has_pending_reproposals()
            || cluster.leader_state().is_reproposing.swap(true, Ordering::AcqRel)
        {
            return;
        }
        let cells = self.replica.leadership().take_pending_reproposals();
        let coordinator = Arc::clone(self);
        let late = Arc::clone(&cluster);
        late.background().spawn(async move {
            let _guard = FlagGuard(&cluster.leader_state().is_reproposing);
            let keys: Vec<OwnedKey> = cells.iter().filter_map(|cell| owned_key(cell)).collect();
            for some in keys.chunks(Threshold::ReproposedKeys.get()) {
                if let Err(failure) = coordinator.repropose_for_repair(&cluster, some.to_vec()).await {
                    tracing::debug!(%failure, "cannot reconcile keys that differ between replicas now");
                }
            }
        });
    }
}

pub(super) fn encode(value: &impl Serialize) -> Vec<u8> {
    postcard::to_allocvec(value).expect("encoding into memory cannot fail")
}

pub(super) fn owned_key(cell: &[u8]) -> Option<OwnedKey> {
    let key = decode_key(cell)?;
    Some((key.database, key.key.to_vec()))
}

fn other_members(view: &ClusterView, me: NodeNumber) -> Vec<NodeNumber> {
    view.topology.members().iter().map(|member| member.number).filter(|node| *node != me).collect()
}
