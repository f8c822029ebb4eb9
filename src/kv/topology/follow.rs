//! Background tasks that keep the peer connections in line with the topology and fetch topologies that this node
//! missed.
//!
//! A node learns of a decision in four ways: the proposer broadcasts it, in a large cluster along a tree; a node that
//! rejects a message of an older epoch attaches the newer topology ([`Agreement::offer_topology`]); a message of a
//! newer epoch makes the node ask its sender ([`Agreement::record_newer_peer`]); and the node periodically polls a
//! random member.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use annulus_base::types::NodeId;
use annulus_model::paxos::Decided;
use annulus_model::ring::{Candidate, Member, Topology, TopologyChange};
use tokio::time::{Instant, sleep, sleep_until};
use tokio_util::sync::CancellationToken;

use crate::topology::{Agreement, Error, TopologyRequest, TopologyResponse};

/// The longest interval between polls of another member. The shortest is half of it.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// Timeout of a poll.
const POLL_TIMEOUT: Duration = Duration::from_secs(1);
/// Timeout of one attempt to record this node's addresses in the topology.
const ANNOUNCE_TIMEOUT: Duration = Duration::from_secs(10);

impl Agreement {
    /// Runs the background tasks until `stopping`. Must run on the runtime that serves the connections. `candidate` is
    /// what the topology should record for this node: its current addresses, name and zone.
    pub async fn run(&self, candidate: Candidate, stopping: CancellationToken) {
        let mut changes = self.current.watch();
        let mut known = self.current.topology();
        self.peers.set_names(member_names(&known));
        self.peers.set_targets(&member_addresses(&known));
        let connecting = async {
            while changes.changed().await.is_ok() {
                let topology = changes.borrow_and_update().clone();
                self.peers.set_names(member_names(&topology));
                self.peers.set_targets(&self.peer_addresses(&topology, &known));
                self.relay(&topology);
                known = topology;
            }
        };
        tokio::select! {
            biased;
            () = stopping.cancelled() => {}
            () = connecting => {}
            () = self.poll_topologies() => {}
            () = self.finish_open_rounds() => {}
            () = self.announce(candidate) => {}
            () = self.reclaim_place() => {}
        }
        self.peers.set_targets(&BTreeMap::new());
    }

    /// Returns the members' addresses. A member that is connected at another address than the one in `known` keeps that
    /// address until a topology changes its entry.
    fn peer_addresses(&self, topology: &Topology, known: &Topology) -> BTreeMap<NodeId, SocketAddr> {
        let mut targets = member_addresses(topology);
        for (node, address) in &mut targets {
            let is_as_before = known.member_by_id(*node).is_some_and(|member| member.peer == *address);
            let connected = self.peers.get(node).filter(|peer| is_as_before && peer.is_connected());
            connected.into_iter().for_each(|peer| *address = peer.target().address);
        }
        targets
    }

    /// Makes one attempt to update this node's entry in the topology to match `candidate`.
    ///
    /// # Errors
    /// Those of [`Agreement::propose`].
    pub async fn announce_once(&self, candidate: &Candidate) -> Result<(), Error> {
        let topology = self.current.topology();
        let Some(member) = topology.member_by_id(self.me) else { return Ok(()) };
        let mut candidate = candidate.clone();
        // The cluster renames a member that it replaces or reinstates, possibly after this process has started.
        if member.is_leaving || member.is_replaced_name(&candidate.name) {
            candidate.name.clone_from(&member.name);
        }
        if matches_candidate(member, &candidate) {
            return Ok(());
        }
        tracing::info!(peer = %candidate.peer, clients = %candidate.clients, "this node has new addresses or names");
        self.propose(&TopologyChange::Present(candidate), Instant::now() + ANNOUNCE_TIMEOUT).await.map(drop)
    }

    /// Keeps this node's entry up to date. Never returns. It checks every new topology, because a process running on a
    /// copy of this node's data may have announced itself instead.
    async fn announce(&self, candidate: Candidate) {
        let mut changes = self.current.watch();
        loop {
            changes.mark_unchanged();
            match self.announce_once(&candidate).await {
                Ok(()) => {}
                Err(error @ Error::NoMajority { .. }) => {
                    tracing::warn!(%error, "cannot announce this node's addresses to the cluster");
                    sleep(POLL_INTERVAL).await;
                    continue;
                }
                // A later topology may allow it: a replaced node gets its name back when it is reinstated.
                Err(error) => tracing::error!(%error, "the cluster rejected this node's addresses or names"),
            }
            if changes.changed().await.is_err() {
                return std::future::pending().await;
            }
        }
    }

    /// Fetches and adopts newer topologies. Never returns.
    async fn poll_topologies(&self) {
        loop {
            let nanos = POLL_INTERVAL.as_nanos() as u64;
            let pause = POLL_INTERVAL / 2 + Duration::from_nanos(self.env.random.next_u64() % (nanos / 2));
            tokio::select! {
                biased;
                () = self.is_behind.notified() => {}
                () = sleep_until(Instant::now() + pause) => {}
            }
            if let Some(decided) = self.fetch_newer().await
                && let Err(error) = self.learn(&decided).await
            {
                tracing::error!(%error, epoch = decided.instance.0, "a newer topology was not adopted");
            }
        }
    }

    /// Returns a newer topology: one already received, or else one fetched from another member.
    async fn fetch_newer(&self) -> Option<Decided> {
        let received = self.received.lock().take();
        if received.is_some() {
            return received;
        }
        match self.call(self.node_to_poll()?, &TopologyRequest::Newer(self.current.epoch()), POLL_TIMEOUT).await {
            Some(TopologyResponse::Newer(decided)) => Some(decided),
            _ => None,
        }
    }

    fn node_to_poll(&self) -> Option<NodeId> {
        if let Some(node) = self.ahead_node.lock().take() {
            return Some(node);
        }
        let topology = self.current.topology();
        let ids = topology.members().iter().map(|member| member.id);
        let reachable: Vec<NodeId> =
            ids.filter(|id| self.peers.get(id).is_some_and(|peer| peer.is_connected())).collect();
        let index = self.env.random.next_u64().checked_rem(reachable.len() as u64)?;
        reachable.get(index as usize).copied()
    }
}

fn member_names(topology: &Topology) -> BTreeMap<NodeId, String> {
    topology.members().iter().map(|member| (member.id, member.name.clone())).collect()
}

fn member_addresses(topology: &Topology) -> BTreeMap<NodeId, SocketAddr> {
    topology.members().iter().map(|member| (member.id, member.peer)).collect()
}

/// Returns whether `member` matches `candidate`. The weight is ignored, because it is changed separately.
fn matches_candidate(member: &Member, candidate: &Candidate) -> bool {
    let Candidate { id: _, name, dc, zone, weight: _, peer, clients, http } = candidate;
    (&member.name, &member.dc, &member.zone) == (name, dc, zone)
        && (member.peer, member.clients, member.http) == (*peer, *clients, *http)
}
