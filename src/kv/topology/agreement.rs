//! A member's role in topology consensus: voting, adopting decided topologies and answering other nodes.
//!
//! Invariant: a vote is sent only after it is durable. It is computed, stored and discarded under the ledger's lock.
//!
//! Invariant: an adoption is first made durable, then applied by the [`TopologyAdopter`], then made visible. After a
//! crash in between, the next start repeats the second step. One pool job takes all three steps and holds `adopting`,
//! because its caller may be cancelled. *Breaks otherwise:* the topology is adopted again, and the node drops the writes
//! that it has stored in its new partitions since.
//!
//! Lock order: `proposing`, then `adopting`. Both are held across awaits, and no other lock is.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use annulus_base::types::{Epoch, NodeId, NodeNumber};
use annulus_env::{Clock, Env, Pool};
use annulus_model::causality::{Hlc, Time};
use annulus_model::paxos::{self, AcceptorOutcome, Decided, PaxosValue, RoundZero};
use annulus_model::ring::Topology;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};
use tokio::time::{Instant, sleep};

use crate::ledger::{Cause, Facts, Ledger, TopologyValue};
use crate::peer::{CallContext, Peers};
use crate::topology::metadata::MetadataListeners;
use crate::topology::{CurrentTopology, Error, TopologyRequest, TopologyResponse};

/// Delay before retrying when the pool's queue is full.
const POOL_RETRY_DELAY: Duration = Duration::from_millis(2);

/// Applies a topology to the rest of the node before the topology becomes visible.
pub trait TopologyAdopter: Send + Sync {
    /// Returns what has to finish before the decided `topology` is stored. It takes a limited time.
    fn prepare<'a>(&'a self, _topology: &'a Topology) -> Option<BoxFuture<'a, ()>> {
        None
    }

    /// Updates the node's data to match the durable `topology`: flush times, and partitions gained or lost. It is
    /// called once per topology and again at every start, so it must be idempotent. Runs on the pool and may block.
    ///
    /// # Errors
    /// The reason why it failed. The node then keeps the previous topology.
    fn adopt(&self, topology: &Topology) -> Result<(), String>;

    /// Returns whether the node has adopted `epoch` or a later one, and has no operation of an earlier epoch in flight.
    fn has_drained(&self, _epoch: Epoch) -> bool {
        true
    }

    /// Returns `None` in cluster mode. A standalone node returns `Ok` if it could run in cluster mode after a restart,
    /// or else the setting that prevents it.
    fn standalone_status(&self) -> Option<Result<(), String>> {
        None
    }

    /// Returns whether several members consider `node` down.
    fn is_down(&self, node: NodeNumber) -> bool;
}

/// The dependencies of an [`Agreement`].
pub struct AgreementParts {
    /// The node's ledger, which must contain a topology.
    pub ledger: Ledger,
    /// The connections to the other nodes.
    pub peers: Arc<Peers>,
    /// The node's hybrid clock.
    pub hlc: Arc<Hlc>,
    /// The environment.
    pub env: Env,
    /// Applies new topologies to the node.
    pub adopter: Arc<dyn TopologyAdopter>,
    /// The cluster's wall clock, which that of a joining node must match. After a step, the clock of `env` takes long to reach it.
    pub wall_clock: Arc<dyn Clock>,
    /// Maximum clock skew of a joining node.
    pub max_skew: Duration,
}

/// A member's role in topology consensus.
pub struct Agreement {
    pub(super) me: NodeId,
    pub(super) ledger: Ledger,
    pub(super) current: Arc<CurrentTopology>,
    pub(super) peers: Arc<Peers>,
    pub(super) env: Env,
    pub(super) wall_clock: Arc<dyn Clock>,
    pub(super) max_skew: Duration,
    hlc: Arc<Hlc>,
    pub(super) adopter: Arc<dyn TopologyAdopter>,
    // Serialise proposals and adoptions, respectively.
    pub(super) proposing: tokio::sync::Mutex<Option<RoundZero>>,
    adopting: Arc<tokio::sync::Mutex<()>>,
    // A node that has mentioned an epoch unknown here.
    pub(super) ahead_node: Mutex<Option<NodeId>>,
    // A newer topology received from another node and not yet adopted.
    pub(super) received: Mutex<Option<Decided>>,
    pub(super) is_behind: Notify,
    pub(super) metadata_listeners: Arc<Mutex<MetadataListeners>>,
}

impl Agreement {
    /// Opens the agreement with the topology stored in the ledger. May block on the disk.
    ///
    /// # Errors
    /// The ledger has no topology, or one that cannot be decoded or adopted.
    pub fn open(parts: AgreementParts) -> Result<Self, Error> {
        let AgreementParts { ledger, peers, hlc, env, adopter, wall_clock, max_skew } = parts;
        let state = ledger.facts();
        let value = state.topology.as_ref().ok_or(Error::Mismatch("missing"))?;
        let topology = decode_checked(value.epoch, &value.bytes, &state)?;
        adopter.adopt(&topology).map_err(Error::NotAdopted)?;
        let metadata_listeners = Arc::new(Mutex::new(MetadataListeners::new(Arc::clone(&topology))));
        let current = Arc::new(CurrentTopology::new(topology, PaxosValue::new(&value.bytes)?));
        Ok(Agreement {
            me: state.node_id,
            ledger,
            current,
            peers,
            env,
            wall_clock,
            max_skew,
            hlc,
            adopter,
            proposing: tokio::sync::Mutex::default(),
            adopting: Arc::default(),
            ahead_node: Mutex::default(),
            metadata_listeners,
            received: Mutex::default(),
            is_behind: Notify::new(),
        })
    }

    /// This node's current topology.
    #[must_use]
    pub fn current(&self) -> &Arc<CurrentTopology> {
        &self.current
    }

    /// Returns whether this node is a member of its current topology.
    #[must_use]
    pub fn is_member(&self) -> bool {
        self.current.topology().is_member(self.me)
    }

    /// Handles a request from another node. For join requests, see [`Agreement::handle_join`].
    ///
    /// # Errors
    /// The request's effect could not be made durable.
    pub async fn handle(&self, from: NodeId, request: TopologyRequest) -> Result<TopologyResponse, Error> {
        match request {
            TopologyRequest::Vote(vote) => match self.vote(vote).await? {
                Some(answer) => Ok(TopologyResponse::Vote(answer)),
                None => {
                    self.record_newer_peer(from);
                    Ok(TopologyResponse::At(self.current.epoch()))
                }
            },
            TopologyRequest::Decided(decided) => {
                self.learn(&decided).await?;
                Ok(self.newer_than(decided.instance))
            }
            TopologyRequest::Newer(epoch) => {
                if epoch > self.current.epoch() {
                    self.record_newer_peer(from);
                }
                Ok(self.newer_than(epoch))
            }
            TopologyRequest::Join(join) => Ok(TopologyResponse::Join(self.handle_join(&join, false).await)),
            TopologyRequest::JoinInDc(join) => Ok(TopologyResponse::Join(self.handle_join(&join, true).await)),
            TopologyRequest::CopiesPages => Ok(TopologyResponse::At(self.current.epoch())),
            TopologyRequest::Drained(epoch) => {
                if epoch > self.current.epoch() {
                    self.record_newer_peer(from);
                }
                Ok(TopologyResponse::Drained(self.adopter.has_drained(epoch)))
            }
        }
    }

    /// Records that `node` has a newer topology, which is then fetched from it in the background.
    pub fn record_newer_peer(&self, node: NodeId) {
        *self.ahead_node.lock() = Some(node);
        self.is_behind.notify_one();
    }

    /// Queues a topology that arrived with another message for adoption. Returns whether it is valid and newer than the
    /// current one.
    pub fn offer_topology(&self, encoded: &[u8]) -> bool {
        let Ok(topology) = Topology::decode(encoded) else { return false };
        let Ok(value) = PaxosValue::new(encoded) else { return false };
        let instance = topology.epoch();
        let known = self.current.epoch();
        let mut received = self.received.lock();
        if instance > received.as_ref().map_or(known, |received| received.instance.max(known)) {
            *received = Some(Decided { instance, value });
            self.is_behind.notify_one();
        }
        instance > known
    }

    /// Adopts a decided topology, unless this node already has that epoch or a later one.
    ///
    /// # Errors
    /// It cannot be decoded, made durable or applied. The node then keeps the previous topology.
    pub async fn learn(&self, decided: &Decided) -> Result<(), Error> {
        let one_at_a_time = Arc::clone(&self.adopting).lock_owned().await;
        if decided.instance <= self.current.epoch() {
            return Ok(());
        }
        let topology = decode_checked(decided.instance, decided.value.bytes(), &self.ledger.facts())?;
        if let Some(preparation) = self.adopter.prepare(&topology) {
            preparation.await;
        }
        let ledger = self.ledger.clone();
        let adopter = Arc::clone(&self.adopter);
        let known = self.current.topology();
        let now_ms = self.env.clock.wall_ms();
        let stale = topology.newly_assigned(&known, ledger.facts().node_number);
        let was_dropped = topology.recovery_dropped(&known, self.me);
        let encoded = decided.value.clone();
        let current = Arc::clone(&self.current);
        let listeners = Arc::clone(&self.metadata_listeners);
        let adopted = on_pool(&self.env.pool, move || {
            let _one_at_a_time = one_at_a_time;
            let value = TopologyValue { epoch: topology.epoch(), bytes: encoded.bytes().to_vec() };
            ledger.update(|state| {
                state.adopt(value);
                // This saves the adopter a write of its own.
                topology.flushes().iter().for_each(|(database, time)| state.start_flush(*database, Time(*time)));
                state.stale.extend(stale);
                if was_dropped {
                    state.mark_suspect(Cause::GivenUp, now_ms);
                }
            })?;
            adopter.adopt(&topology).map_err(Error::NotAdopted)?;
            listeners.lock().notify(Arc::clone(&topology));
            tracing::info!(epoch = topology.epoch().0, members = topology.members().len(), "adopted a new topology");
            current.publish(topology, encoded);
            Ok(())
        });
        adopted.await?
    }

    /// Stores in the ledger which formats all members can read.
    ///
    /// # Errors
    /// The ledger cannot be written.
    pub async fn persist_formats(&self, formats: u64) -> Result<(), Error> {
        let ledger = self.ledger.clone();
        on_pool(&self.env.pool, move || ledger.update(|state| state.formats |= formats)).await??;
        Ok(())
    }

    /// Votes on `request`. Returns `None` if this node must first learn an earlier topology.
    pub(super) async fn vote(&self, request: paxos::PaxosRequest) -> Result<Option<paxos::PaxosResponse>, Error> {
        if request.instance() <= self.current.epoch() {
            return Ok(Some(paxos::PaxosResponse::Decided(self.current.decided())));
        }
        let ledger = self.ledger.clone();
        let voted = on_pool(&self.env.pool, move || {
            let mut answer = None;
            ledger.update(|state| answer = cast_vote(state, &request)).map(|_| answer)
        });
        Ok(voted.await??)
    }

    /// The epoch, time and deadline that accompany every message to another node.
    pub(super) fn call_options(&self, timeout: Duration) -> CallContext {
        let now = Instant::now();
        let time = self.hlc.reading(self.env.clock.wall_ms());
        CallContext { epoch: self.current.epoch(), time, now, deadline: now + timeout }
    }

    /// The members of `topology` that this node is connected to, and this node itself.
    pub(super) fn connected_members(&self, topology: &Topology) -> BTreeSet<NodeNumber> {
        let is_live = |id| id == self.me || self.peers.get(&id).is_some_and(|peer| peer.is_connected());
        let members = topology.members().iter().filter(|member| is_live(member.id));
        members.map(|member| member.number).collect()
    }

    fn newer_than(&self, epoch: Epoch) -> TopologyResponse {
        let decided = self.current.decided();
        if decided.instance > epoch { TopologyResponse::Newer(decided) } else { TopologyResponse::At(decided.instance) }
    }
}

/// Computes this node's vote and updates `facts`, which must be durable before the vote is sent.
fn cast_vote(state: &mut Facts, request: &paxos::PaxosRequest) -> Option<paxos::PaxosResponse> {
    match state.next_acceptor().receive(request) {
        AcceptorOutcome::Answer(answer) => Some(answer),
        AcceptorOutcome::Sync { acceptor, answer } => {
            state.acceptor = Some(acceptor);
            Some(answer)
        }
        // Already decided and durable, but not yet visible.
        AcceptorOutcome::OtherInstance if request.instance() <= state.epoch() => {
            let value = state.topology.as_ref().and_then(|topology| PaxosValue::new(&topology.bytes).ok())?;
            Some(paxos::PaxosResponse::Decided(Decided { instance: state.epoch(), value }))
        }
        AcceptorOutcome::OtherInstance => None,
    }
}

/// Decodes a topology and checks that it has `epoch` and belongs to this node's cluster.
fn decode_checked(epoch: Epoch, bytes: &[u8], state: &Facts) -> Result<Arc<Topology>, Error> {
    let topology = Topology::decode(bytes)?;
    if topology.cluster() != state.cluster_id {
        Err(Error::Mismatch("from another cluster"))
    } else if topology.epoch() != epoch {
        Err(Error::Mismatch("from an unexpected epoch"))
    } else if topology.layout() != state.layout {
        Err(Error::Mismatch("for a different number of partitions than the cluster was bootstrapped with"))
    } else {
        Ok(Arc::new(topology))
    }
}

/// Runs `job` on the pool, waiting for room in its queue.
async fn on_pool<T: Send + 'static>(
    pool: &Arc<dyn Pool>,
    job: impl FnOnce() -> T + Send + 'static,
) -> Result<T, Error> {
    // Shared, because a full queue drops the boxed job.
    let job = Arc::new(Mutex::new(Some(job)));
    loop {
        let (sender, receiver) = oneshot::channel();
        let offered = Arc::clone(&job);
        let queued = pool.run(Box::new(move || {
            let run = offered.lock().take();
            if let Some(run) = run {
                // The caller may be gone. The job runs regardless.
                drop(sender.send(run()));
            }
        }));
        if queued.is_ok() {
            return receiver.await.map_err(|_| Error::Stopping);
        }
        sleep(POOL_RETRY_DELAY).await;
    }
}
