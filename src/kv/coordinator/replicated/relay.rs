//! Cross-data-centre relays: each remote data centre receives one copy of a write, and the receiving replica relays it
//! to the others there.
//!
//! ```text
//! coordinator ---> replicas in its own data centre
//!             ---> one replica in each other data centre, as `wire::Origin::Relay` ---> the other replicas there
//! ```
//!
//! The relay acknowledges only for itself, as soon as the write is durable. It is then responsible for the others and
//! stores hints for those that miss the write. If it refuses or does not answer in time, the coordinator sends the
//! write to all of them.
//!
//! Invariant: a write is relayed only if the directly contacted replicas can satisfy its level; otherwise it is sent to
//! all.
//! Invariant: a hint for an unreachable remote data centre is stored once, for one of its replicas, and its delivery is
//! relayed too.

use std::sync::Arc;
use std::time::Duration;

use annulus_base::types::{NodeId, NodeNumber, slot_of};
use annulus_model::quorum::{ConsistencyLevel, DcIndex, QuorumTopology, WriteQuorum};
use smallvec::SmallVec;

use crate::coordinator::cluster::{Cluster, ClusterStats, ClusterView};
use crate::coordinator::receipt::ReplicaAnswer;
use crate::coordinator::replicated::in_flight::{InFlight, ReplicaOp, ReplicaRequest, ReplicaRequests};
use crate::coordinator::replicated::write_round::{BackgroundWrites, PendingWrite, PendingWrites};
use crate::peer::CallContext;
use crate::wire::{WriteItem, WriteOrigin};

/// Nodes of one data centre.
type Nodes = SmallVec<NodeNumber, 4>;

/// A replica that relays a write to others.
struct Relay {
    job: usize,
    node: NodeNumber,
    others: Nodes,
}

/// The relays of some writes, except those that have refused.
#[derive(Default)]
pub(super) struct Relays(Vec<Relay>);

impl Relays {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// How long to wait for the relays before writing to the other replicas directly: twice the usual latency of the
    /// slowest.
    pub(super) fn timeout(&self, cluster: &Cluster) -> Duration {
        let most = cluster.options().timeout / 4;
        let usual = self.0.iter().filter_map(|relay| cluster.members().pace(relay.node).p99).max();
        usual.map_or(most, |usual| most.min(2 * usual))
    }

    /// Returns the replicas that `node` was to relay a write to, if any. A relay that accepted is kept, because the
    /// level may need more acknowledgements.
    fn on_response(&mut self, job: usize, node: NodeNumber, has_accepted: bool) -> Option<Nodes> {
        let index = self.0.iter().position(|relay| (relay.job, relay.node) == (job, node))?;
        Some(if has_accepted { self.0[index].others.clone() } else { self.0.swap_remove(index).others })
    }
}

impl PendingWrites {
    /// The requests for all writes, with one relay standing in for each remote data centre.
    pub(super) fn relayed_requests(&mut self, cluster: &Cluster) -> ReplicaRequests {
        let view = cluster.view();
        let mut requests = ReplicaRequests::new();
        for (job, write) in self.all.iter().enumerate() {
            let relays = choose_relays(job, write, cluster, &view);
            for node in write.quorum.members().iter().copied().filter(|node| *node != cluster.me()) {
                if relays.iter().any(|relay| relay.others.contains(&node)) {
                    continue;
                }
                let op =
                    if relays.iter().any(|relay| relay.node == node) { ReplicaOp::Relay } else { ReplicaOp::Write };
                requests.push(ReplicaRequest { node, job, op });
            }
            ClusterStats::add(&cluster.stats().relayed, relays.len() as u64);
            self.relays.0.extend(relays);
        }
        requests
    }

    /// Records whether a node has accepted a write that it may have been asked to relay.
    #[inline]
    pub(super) fn on_relay_response(&mut self, job: usize, node: NodeNumber, has_accepted: bool) {
        if !self.relays.is_empty() {
            self.end_relay(job, node, has_accepted);
        }
    }

    #[cold]
    fn end_relay(&mut self, job: usize, node: NodeNumber, has_accepted: bool) {
        let Some(others) = self.relays.on_response(job, node, has_accepted) else { return };
        let write = &mut self.all[job];
        if !has_accepted {
            write.resend_to.extend(others);
            return;
        }
        for node in others {
            write.quorum.delegate(node);
            if let Some(witness) = &self.recorder {
                witness.record_answer(job, node, ReplicaAnswer::Relayed);
            }
        }
    }

    /// Schedules writes that still need acknowledgements to be sent directly to the replicas behind their relays.
    pub(super) fn bypass_relays(&mut self) {
        for Relay { job, others, .. } in std::mem::take(&mut self.relays.0) {
            if self.all[job].is_pending() {
                self.all[job].resend_to.extend(others);
            }
        }
    }
}

/// Chooses a relay for each remote data centre with several replicas: the first responsive one in the preference list.
/// This spreads the relaying across members.
fn choose_relays(job: usize, write: &PendingWrite, cluster: &Cluster, view: &ClusterView) -> SmallVec<Relay, 2> {
    let mut relays = SmallVec::<Relay, 2>::new();
    if write.origin != WriteOrigin::Fresh {
        return relays;
    }
    let members = write.quorum.members();
    let can_be_asked =
        |node: &NodeNumber| cluster.members().pace_if_reachable(*node).is_some_and(|pace| !pace.is_stalled());
    for (dc, nodes) in
        remote_data_centres(&view.quorum_topology, members).into_iter().filter(|(_, nodes)| nodes.len() > 1)
    {
        let Some(node) = nodes.iter().copied().find(can_be_asked) else { continue };
        debug_assert_eq!(view.quorum_topology.dc_of(node), Some(dc), "a relay forwards only within its data centre");
        let others = nodes.into_iter().filter(|other| *other != node).collect();
        relays.push(Relay { job, node, others });
    }
    let is_asked = |node: &NodeNumber| !relays.iter().any(|relay| relay.others.contains(node));
    let can_answer = |node: &NodeNumber| is_asked(node) && (*node == cluster.me() || can_be_asked(node));
    if !write.quorum.would_suffice(members.iter().copied().filter(can_answer)) {
        relays.clear();
    }
    relays
}

/// Groups the members outside this data centre by data centre.
fn remote_data_centres(quorum_topology: &QuorumTopology, members: &[NodeNumber]) -> SmallVec<(DcIndex, Nodes), 2> {
    let mut data_centres = SmallVec::<(DcIndex, Nodes), 2>::new();
    for node in members {
        let Some(dc) = quorum_topology.dc_of(*node).filter(|dc| *dc != quorum_topology.local()) else { continue };
        match data_centres.iter_mut().find(|(known, _)| *known == dc) {
            Some((_, nodes)) => nodes.push(*node),
            None => data_centres.push((dc, Nodes::from([*node]))),
        }
    }
    data_centres
}

impl Cluster {
    /// The number of a member.
    #[must_use]
    pub fn member(&self, id: NodeId) -> Option<NodeNumber> {
        Some(self.view().topology.member_by_id(id)?.number)
    }

    /// The number of a member, if it is in another data centre.
    #[must_use]
    pub fn remote_member(&self, id: NodeId) -> Option<NodeNumber> {
        let view = self.view();
        if !view.quorum_topology.is_multi_dc() {
            return None;
        }
        let node = view.topology.member_by_id(id)?.number;
        (view.quorum_topology.dc_of(node) != Some(view.quorum_topology.local())).then_some(node)
    }
}

/// Keeps one node of each remote data centre among those that need a hint.
pub(super) fn keep_one_per_data_centre(quorum_topology: &QuorumTopology, missing: &mut Vec<NodeNumber>) {
    let data_centres = remote_data_centres(quorum_topology, missing);
    missing.retain(|node| !data_centres.iter().any(|(_, nodes)| nodes[1..].contains(node)));
}

/// Writes that this node has to relay to the other replicas in its data centre.
#[derive(Default)]
pub(in crate::coordinator) struct RelayedWrites(Option<Box<(Arc<ClusterView>, PendingWrites)>>);

impl RelayedWrites {
    /// Adds a write that has been merged locally.
    #[cold]
    pub(in crate::coordinator) fn add(&mut self, cluster: &Cluster, item: &WriteItem<'_>) {
        let (view, writes) = &mut **self.0.get_or_insert_with(|| Box::new((cluster.view(), PendingWrites::default())));
        let epoch = view.topology.epoch();
        let partition = view.topology.layout().partition_of(slot_of(item.database, item.key));
        let mut quorum = WriteQuorum::new(view.requirement(ConsistencyLevel::One, partition), epoch);
        quorum.acknowledged(cluster.me(), epoch);
        let is_remote = |node: &NodeNumber| view.quorum_topology.dc_of(*node) != Some(view.quorum_topology.local());
        let remote: Nodes = quorum.members().iter().copied().filter(is_remote).collect();
        remote.into_iter().for_each(|node| quorum.delegate(node));
        let begin = writes.bytes.len();
        writes.bytes.extend_from_slice(item.key);
        let key = begin..writes.bytes.len();
        writes.bytes.extend_from_slice(item.record);
        let record = key.end..writes.bytes.len();
        writes.all.push(PendingWrite {
            indexes: SmallVec::new(),
            database: item.database,
            key,
            record,
            fence: item.fence,
            origin: if item.origin == WriteOrigin::Relay { WriteOrigin::Fresh } else { WriteOrigin::Hint },
            level: ConsistencyLevel::One,
            quorum,
            resend_to: SmallVec::new(),
            disconnected: SmallVec::new(),
            has_queried: true,
            is_flushed: false,
            is_deposed: false,
            is_locked: false,
        });
    }

    /// Sends the writes to the other replicas and tracks them in the background.
    pub(in crate::coordinator) fn send(self, cluster: &Cluster, terms: impl FnOnce() -> CallContext) {
        let Some((view, writes)) = self.0.map(|all| *all) else { return };
        let epoch = view.topology.epoch();
        let is_local = |node| view.quorum_topology.dc_of(node) == Some(view.quorum_topology.local());
        let mut flight = InFlight::new(cluster, CallContext { epoch, ..terms() });
        let requests = writes.requests(cluster.me(), |_, node| is_local(node));
        flight.send(requests, |request, message| writes.put(request, message));
        cluster.track_in_background(BackgroundWrites { writes, sent: flight.into_sent(), epoch });
    }
}
