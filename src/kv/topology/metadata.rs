//! Changes of the cluster-wide metadata, and the listeners that apply it to a node.
//!
//! Invariant: listeners see the metadata in epoch order, after its topology is durable and before it is published. A
//! member that confirms an epoch has therefore applied its metadata.

use std::sync::Arc;
use std::time::Duration;

use annulus_model::membership::SMALL_CLUSTER_MEMBERS;
use annulus_model::paxos::PaxosValue;
use annulus_model::ring::{Metadata, MetadataEdit, Topology, TopologyChange};
use futures_util::future::join_all;
use tokio::time::{Instant, sleep};

use crate::gossip::{Gossip, NodeView};
use crate::replica::Failure;
use crate::topology::{Agreement, Error, TopologyRequest, TopologyResponse};

/// How long the voters may take to agree on an update, including its retries.
const UPDATE_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a refusal waits for the members to confirm that this node is not behind.
const CONFIRM_TIMEOUT: Duration = Duration::from_millis(500);
/// How long an update waits for the other members to adopt it.
const ADOPTION_TIMEOUT: Duration = Duration::from_secs(3);
/// The least time that a topology is given to pass down the broadcast tree of a large cluster.
const MIN_RELAY_TIME: Duration = Duration::from_millis(250);
/// That time per member: both the depth of the tree and the size of the topology grow with the cluster.
const RELAY_TIME_PER_MEMBER: Duration = Duration::from_micros(1500);
/// How long a starting node waits for a newer topology that it has heard of.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(1);
/// How often the gossip state is checked during these waits.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Edits a copy of the metadata, or refuses with the error that the client gets. It runs again whenever another change
/// is decided first, and must not block. Concurrent updates that make the same edits may take effect as one.
pub type MetadataUpdate = Box<dyn FnMut(&mut Metadata) -> Result<(), Failure> + Send>;

/// Applies the metadata to the node. It runs on the pool, before [`Agreement::current`] shows the new topology. The
/// agreement owns it, so it must refer to the node only weakly.
pub type MetadataListener = Box<dyn FnMut(&Metadata) + Send>;

/// The listeners, and the last topology that they have seen.
pub(super) struct MetadataListeners {
    seen: Arc<Topology>,
    listeners: Vec<MetadataListener>,
}

impl MetadataListeners {
    pub(super) fn new(topology: Arc<Topology>) -> Self {
        MetadataListeners { seen: topology, listeners: Vec::new() }
    }

    /// Calls the listeners if `topology` is newer and has other metadata.
    pub(super) fn notify(&mut self, topology: Arc<Topology>) {
        if topology.epoch() <= self.seen.epoch() {
            return;
        }
        if topology.metadata() != self.seen.metadata() {
            self.listeners.iter_mut().for_each(|listener| listener(topology.metadata()));
        }
        self.seen = topology;
    }
}

impl Agreement {
    /// Calls `listener` now, and again whenever this node adopts a topology with other metadata.
    pub fn watch_metadata(&self, mut listener: MetadataListener) {
        let mut all = self.metadata_listeners.lock();
        listener(all.seen.metadata());
        all.listeners.push(listener);
    }

    /// Applies `update` atomically to the latest metadata. Returns once the result is decided and the responsive
    /// members have adopted it.
    ///
    /// # Errors
    /// That of `update`, or of the proposal. After [`Failure::TimedOut`] the update may still take effect.
    pub async fn update_metadata(&self, update: MetadataUpdate) -> Result<(), Failure> {
        self.check_majority()?;
        self.decide_update(update, Instant::now() + UPDATE_TIMEOUT).await?;
        self.wait_for_adoption().await;
        Ok(())
    }

    /// An update that changes nothing takes an epoch too, because only consensus shows that this node's metadata is the
    /// latest. *Breaks otherwise:* a node that missed the creation of a user reports that it has deleted that user. A
    /// refusal takes one for the same reason, unless all members confirm this node's topology.
    async fn decide_update(&self, mut update: MetadataUpdate, deadline: Instant) -> Result<(), Failure> {
        let _one_at_a_time = self.proposing.lock().await;
        loop {
            let base = self.current.topology();
            let (next, edits) = match self.apply_update(&mut update, &base) {
                Ok((next, edits)) => (next, Ok(edits)),
                Err(refusal) if self.is_latest_everywhere(&base).await => return Err(refusal),
                Err(refusal) => (base.with_next_epoch(), Err(refusal)),
            };
            let value = PaxosValue::new(&next.encode()).map_err(Error::from)?;
            let mut was_offered = false;
            let mut on_accept = |offered: &PaxosValue| was_offered |= *offered == value;
            let decided = self.decide_observed(&base, value.clone(), deadline, &mut on_accept).await?;
            self.learn(&decided).await?;
            // Another proposer may have completed this proposal and decided further epochs, but only if the voters were
            // offered it. Otherwise this node was behind, and its edits may be incomplete even if they are in effect.
            let now = self.current.topology();
            let is_in_effect = |edits: &Vec<MetadataEdit>| {
                !edits.is_empty() && edits.iter().all(|edit| edit.is_in_effect(now.metadata()))
            };
            let may_have_won = decided.instance > next.epoch() && edits.as_ref().is_ok_and(is_in_effect);
            if was_offered && (decided.value == value || may_have_won) {
                return edits.map(drop).inspect_err(|_| self.broadcast());
            }
            self.broadcast();
        }
    }

    /// Returns the topology that follows `base` if `update` is decided, and its edits.
    fn apply_update(
        &self,
        update: &mut MetadataUpdate,
        base: &Topology,
    ) -> Result<(Topology, Vec<MetadataEdit>), Failure> {
        let mut wanted = base.metadata().clone();
        update(&mut wanted)?;
        let edits = MetadataEdit::between(base.metadata(), &wanted);
        if edits.is_empty() {
            return Ok((base.with_next_epoch(), edits));
        }
        let next = base.propose(&TopologyChange::Metadata(edits.clone()), &self.connected_members(base));
        Ok((next.map_err(|refusal| Failure::Refused(refusal.to_string().into()))?, edits))
    }

    /// Whether all members confirm that they have no later topology than `base`. No later update can then have been
    /// acknowledged, because its node adopts it before it replies.
    async fn is_latest_everywhere(&self, base: &Topology) -> bool {
        let request = TopologyRequest::Newer(base.epoch());
        let others = base.members().iter().map(|member| member.id).filter(|id| *id != self.me);
        let answers = join_all(others.map(|id| self.call(id, &request, CONFIRM_TIMEOUT))).await;
        answers.iter().all(|answer| matches!(answer, Some(TopologyResponse::At(_))))
            && self.current.epoch() == base.epoch()
    }

    /// Sends the current topology to the members, and waits a limited time until they have adopted it. Members that are
    /// disconnected or hang fetch it later.
    pub async fn wait_for_adoption(&self) {
        let topology = self.current.topology();
        let request = TopologyRequest::Decided(self.current.decided());
        let responds =
            |id: &_| self.peers.get(id).is_some_and(|peer| peer.responsiveness().ping_overdue < ADOPTION_TIMEOUT);
        let others = topology.members().iter().map(|member| member.id).filter(|id| *id != self.me && responds(id));
        let is_large = topology.members().len() > SMALL_CLUSTER_MEMBERS;
        if is_large {
            self.broadcast();
            sleep(MIN_RELAY_TIME.max(RELAY_TIME_PER_MEMBER * topology.members().len() as u32)).await;
        }
        let deadline = Instant::now() + ADOPTION_TIMEOUT;
        let confirm = async |id| {
            // Most members of a large cluster have it from the broadcast tree by now, and need no copy from here.
            if is_large {
                match self.call(id, &TopologyRequest::Newer(topology.epoch()), ADOPTION_TIMEOUT).await {
                    Some(TopologyResponse::At(epoch)) if epoch < topology.epoch() => {}
                    _ => return,
                }
            }
            self.call(id, &request, deadline.saturating_duration_since(Instant::now())).await;
        };
        join_all(others.map(confirm)).await;
    }

    /// Waits a limited time until this node has the latest topology that gossip reports. A starting node thus serves no
    /// client with the users and settings from before it went down.
    pub async fn wait_until_current(&self, gossip: &Gossip) {
        let deadline = Instant::now() + CATCH_UP_TIMEOUT;
        let is_ahead = |node: &NodeView| node.is_reachable && node.epoch > Some(self.current.epoch());
        while gossip.view().nodes().any(|(_, node)| is_ahead(node)) && Instant::now() < deadline {
            sleep(POLL_INTERVAL).await;
        }
    }
}
