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
mod disk_comparison;
mod flow_control;
pub(crate) mod handover;
pub(super) mod health;
mod link_check;
mod ranking;
pub(super) mod step_down;

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use annulus_base::types::{Database, Epoch, NodeNumber, PartitionId};
use annulus_model::causality::Ballot;
use futures_util::future::join_all;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep, timeout};

use crate::coordinator::ReplicaIo;
use crate::coordinator::catch_up::CatchUpRequest;
use crate::coordinator::cluster::{Cluster, ClusterStats, ClusterView};
use crate::coordinator::encode;
use crate::coordinator::in_flight_work::{InFlightWork, POLL_PAUSE};
use crate::coordinator::leader::flow_control::FlowControl;
use crate::coordinator::leader::health::HealthState;
use crate::coordinator::leader::step_down::TakeoverDelays;
use crate::coordinator::replicated::TxnLogStates;
use crate::peer::CallContext;
use crate::replica::{Change, Current, Draft, Effect, Failure, Inputs, Replica, decode_key};
use crate::wire::{self, PeerMessage, topic};

/// How long to wait for promises when taking over, and for running work before a promise.
const TAKEOVER_TIMEOUT: Duration = Duration::from_millis(50);
/// Minimum time between two takeovers by one node, so that two competing leaders each make progress. A deposed leader
/// leaves its successor at least this long.
pub(super) const MIN_TERM: Duration = Duration::from_millis(20);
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
    /// Have a majority store whether these keys have expired.
    ConfirmExpiries(Vec<OwnedKey>),
    /// Finish your updates under lesser ballots. The answer lists the greater ballots that the member knows.
    StepDown(Vec<(PartitionId, Ballot)>),
    /// Finish your updates of these partitions, whose lists change in this epoch.
    Pause(Epoch, Vec<PartitionId>),
    /// Ping these members. The answer lists those that have responded.
    Probe(Vec<NodeNumber>),
    /// Answer once the writes that are stalled now have been stored.
    DrainWrites,
    /// Send the records of these keys with the elements of small collections, as far as they fit a page.
    SmallCollections(Vec<OwnedKey>),
    /// Measure the latency of your disk.
    ProbeDisk,
}

/// Clears a flag on drop. Used for tasks of which only one may run at a time.
pub(super) struct FlagGuard<'a>(pub(super) &'a AtomicBool);

impl Drop for FlagGuard<'_> {
    fn drop(&mut self) {
        self.0.store(false, Ordering::Release);
    }
}

/// This node as the leader of partitions: its ballots, its work under them, and its fitness to lead.
pub struct Leader {
    replica: Arc<Replica>,
    io: Arc<ReplicaIo>,
    cluster: Arc<Cluster>,
    /// This node's ballot for each partition that it leads.
    ballots: Box<[Mutex<Option<Ballot>>]>,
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
    pub(super) txn_logs: TxnLogStates,
}

impl Leader {
    pub(super) fn new(io: Arc<ReplicaIo>, cluster: Arc<Cluster>) -> Self {
        let partitions = cluster.view().topology.layout().partitions();
        Leader {
            replica: Arc::clone(&io.replica),
            io,
            cluster,
            ballots: (0..partitions).map(|_| Mutex::default()).collect(),
            is_taking_over: AtomicBool::new(false),
            last_takeover: Mutex::default(),
            is_promising: AtomicBool::new(false),
            delays: TakeoverDelays::default(),
            updates: InFlightWork::default(),
            batches: InFlightWork::default(),
            health: HealthState::default(),
            flow_control: FlowControl::default(),
            txn_logs: TxnLogStates::new(partitions),
        }
    }

    fn last_ballot(&self, partition: PartitionId) -> Option<Ballot> {
        *self.ballots.get(usize::from(partition.0))?.lock()
    }

    fn set_ballot(&self, partition: PartitionId, ballot: Option<Ballot>) {
        if let Some(own) = self.ballots.get(usize::from(partition.0)) {
            *own.lock() = ballot;
        }
    }

    /// Returns the guard that an update holds from before its ballot is checked until its result is replicated.
    pub(super) fn update_guard(&self) -> Arc<()> {
        self.updates.begin()
    }

    /// Returns the guard that a batch of transactions holds until it has committed.
    pub(super) fn batch_guard(&self) -> Arc<()> {
        self.batches.begin()
    }

    /// This node's ballot for partition `partition`, if it is the leader.
    pub(super) fn ballot(&self, partition: PartitionId) -> Option<Ballot> {
        let own = self.last_ballot(partition)?;
        self.replica.leadership().is_leader(partition, own).then_some(own)
    }

    /// Whether this node is a replica of `partition` that is neither quarantined nor catching up.
    pub(super) fn may_lead(&self, partition: PartitionId) -> bool {
        let cluster = &self.cluster;
        let view = self.cluster.borrow_view();
        partition.0 < self.replica.layout().partitions()
            && (cluster.coordinates_all(&view) || cluster.coordinates(view.placement(partition)))
    }

    /// Whether this node leads `partition` and may compute from its keys.
    pub(super) fn is_ready_leader(&self, partition: PartitionId) -> bool {
        self.ballot(partition).is_some_and(|ballot| self.txn_logs.is_recovered(partition, ballot))
    }

    pub(super) fn leads_under(&self, partition: PartitionId, ballot: Ballot) -> bool {
        ballot.node() == self.cluster.me()
            && self.ballot(partition) == Some(ballot)
            && self.txn_logs.is_recovered(partition, ballot)
    }

    /// Takes over partition `partition`, and all others that this node should lead but does not. The caller must not hold a
    /// view.
    ///
    /// # Errors
    /// Fails if the ledger cannot be written.
    pub(super) async fn take_leadership(&self, partition: PartitionId) -> Result<(), Failure> {
        let cluster = &self.cluster;
        if self.delays_takeover(partition) || self.is_taking_over.swap(true, Ordering::AcqRel) {
            sleep(POLL_PAUSE).await;
            return Ok(());
        }
        let _guard = FlagGuard(&self.is_taking_over);
        let last = self.last_takeover.lock().replace(Instant::now());
        if let Some(early) = last.and_then(|last| MIN_TERM.checked_sub(last.elapsed())) {
            sleep(early).await;
        }
        let ballots = self.announce_ballots(partition).await;
        if ballots.is_empty() {
            // Another node is taking over, or this one has not adopted the partition's new lists yet.
            sleep(POLL_PAUSE).await;
            return Ok(());
        }
        let replica = Arc::clone(&self.replica);
        let own = ballots.clone();
        self.is_promising.store(true, Ordering::Release);
        let promising = FlagGuard(&self.is_promising);
        self.io.on_pool(move || replica.leadership().promise(&own)).await?;
        drop(promising);
        let view = cluster.view();
        let answers = |node: &NodeNumber| cluster.is_reachable(*node) && !cluster.members().pace(*node).is_stalled();
        let asked = other_members(&view, cluster.me()).into_iter().filter(answers);
        let asked = asked.map(|node| self.request_promises(node, &view, &ballots));
        // A member that hangs is asked again with the first read.
        drop(timeout(TAKEOVER_TIMEOUT, join_all(asked)).await);
        for (partition, ballot) in ballots {
            self.set_ballot(partition, Some(ballot));
        }
        ClusterStats::add(&cluster.stats().takeovers, 1);
        Ok(())
    }

    /// This node's next ballots for partition `partition` and for the other partitions that it should lead.
    fn next_ballots(&self, view: &ClusterView, partition: PartitionId) -> Vec<(PartitionId, Ballot)> {
        let me = self.cluster.me();
        let is_mine = |id: &PartitionId| {
            self.ballot(*id).is_none() && (*id == partition || self.cluster.is_first_candidate(view.placement(*id)))
        };
        let partitions = (0..view.topology.layout().partitions()).map(PartitionId).filter(is_mine);
        let next = |id: PartitionId| {
            Some((id, Ballot::after(self.replica.leadership().highest_ballot(id), view.placement(id).changed, me)?))
        };
        partitions.filter_map(next).collect()
    }

    async fn request_promises(&self, node: NodeNumber, view: &ClusterView, ballots: &[(PartitionId, Ballot)]) {
        let held = ballots.iter().filter(|(partition, _)| view.placement(*partition).includes(node));
        let asked: Vec<_> = held.copied().collect();
        if asked.is_empty() {
            return;
        }
        let Some(bytes) = self.call_member(node, &LeaderRequest::Promise(asked)).await else { return };
        let greater: Vec<(PartitionId, Ballot)> = postcard::from_bytes(&bytes).unwrap_or_default();
        self.observe_ballots(&greater);
    }

    pub(super) async fn call_member(&self, node: NodeNumber, request: &LeaderRequest) -> Option<Vec<u8>> {
        self.call_unless_hung(node, request, self.cluster.options().timeout).await
    }

    /// Like [`Leader::call_with_timeout`], but gives up as soon as `node` hangs.
    pub(super) async fn call_unless_hung(
        &self,
        node: NodeNumber,
        request: &LeaderRequest,
        limit: Duration,
    ) -> Option<Vec<u8>> {
        let mut call = pin!(self.call_with_timeout(node, limit, request));
        loop {
            match timeout(LIVENESS_POLL, &mut call).await {
                Ok(answer) => return answer,
                Err(_) if self.cluster.is_hung(node) => return None,
                Err(_) => {}
            }
        }
    }

    /// Returns the answer of `node`, unless it refuses or takes longer than `limit`.
    pub(super) async fn call_with_timeout(
        &self,
        node: NodeNumber,
        limit: Duration,
        request: &LeaderRequest,
    ) -> Option<Vec<u8>> {
        let bytes = encode(request);
        let now = Instant::now();
        let epoch = self.cluster.view().topology.epoch();
        let terms = CallContext { epoch, time: self.replica.clock().hlc_now(), now, deadline: now + limit };
        let answer =
            self.cluster.members().request(node, &PeerMessage::cold(topic::LEADER, &bytes), &terms).ok()?.await.ok()?;
        match wire::PeerResponse::decode(&answer) {
            Ok(wire::PeerResponse::Cold { topic: topic::LEADER, bytes }) => Some(bytes.to_vec()),
            _ => None,
        }
    }

    /// Promises the `asked` ballots. Where a greater ballot is already promised, returns that one.
    ///
    /// # Errors
    /// Fails if the ledger cannot be written.
    pub(super) async fn promise(
        &self,
        asked: Vec<(PartitionId, Ballot)>,
    ) -> Result<Vec<(PartitionId, Ballot)>, Failure> {
        let promised = |partition| self.replica.leadership().promised(partition);
        let (fresh, rest): (Vec<_>, Vec<_>) =
            asked.into_iter().partition(|(partition, ballot)| promised(*partition) < Some(*ballot));
        if !fresh.is_empty() {
            self.record_successors(&fresh, Duration::ZERO);
            if self.stop_computing(&fresh).await {
                self.updates.drain(TAKEOVER_TIMEOUT).await;
            }
            let replica = Arc::clone(&self.replica);
            self.io.on_pool(move || replica.leadership().promise(&fresh)).await?;
        }
        let greater = |(partition, ballot): (PartitionId, Ballot)| {
            Some((partition, promised(partition).filter(|own| *own > ballot)?))
        };
        Ok(rest.into_iter().filter_map(greater).collect())
    }
}

pub(super) fn owned_key(cell: &[u8]) -> Option<OwnedKey> {
    let key = decode_key(cell)?;
    Some((key.database, key.key.to_vec()))
}

fn other_members(view: &ClusterView, me: NodeNumber) -> Vec<NodeNumber> {
    view.topology.members().iter().map(|member| member.number).filter(|node| *node != me).collect()
}
