//! Checks for a node that starts on existing data: whether the data is a copy of a running member's, and whether a node that
//! was replaced should join again.
//!
//! Members refuse a second process with the id of one that they are connected to (see [`annulus_kv::peer`]). The check here comes
//! earlier, before the copy serves a client or changes its data, and also works against older releases.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use annulus_base::types::{Epoch, Incarnation, NodeId};
use annulus_config::Settings;
use annulus_kv::ledger::{Facts, Ledger};
use annulus_kv::peer::{CallContext, HandshakeFault, Options, Peer, PeerParts, PeerStatus, PeerTarget, Peers};
use annulus_kv::topology::{self, TopologyRequest, TopologyResponse};
use annulus_model::causality::Time;
use annulus_model::ring::{Candidate, Member, Topology};
use futures_util::future::join_all;
use tokio::time::{Instant, sleep, timeout};

use crate::bootstrap::BootstrapInputs;
use crate::data_dir::StartMode;
use crate::error::Error;
use crate::identity::{self, BoundAddresses};

/// How long a start waits for addresses that do not answer.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);
const PROBE_POLL: Duration = Duration::from_millis(5);

impl BootstrapInputs<'_> {
    /// Fails if another process runs as this member. A node that starts at its recorded address is not checked, so an
    /// ordinary restart does not wait.
    pub(super) async fn refuse_duplicate(&self, facts: &Facts) -> Result<(), Error> {
        let Some(topology) = stored_topology(facts)?.filter(Topology::is_multi_node) else { return Ok(()) };
        let own = self.candidate(facts.node_id).peer;
        if topology.member_by_id(facts.node_id).is_none_or(|member| member.peer == own) {
            return Ok(());
        }
        self.progress
            .set_waiting_for("this node has a new address; checking that it is not still running at the old one");
        let addresses = topology.members().iter().map(|member| member.peer).filter(|address| *address != own);
        let probed = self.probe(facts, addresses).await;
        let reason = probed.iter().map(Peer::status).find_map(|PeerStatus { target, failure, .. }| match failure {
            Some(failure) if failure.fault == HandshakeFault::Duplicate => Some(failure.text),
            // This process does not answer handshakes yet, so the reply came from another process with the same id.
            Some(failure) if failure.fault == HandshakeFault::Itself => {
                Some(format!("node {} is already running at {}", facts.node_id, target.address))
            }
            _ => None,
        });
        reason.map_or(Ok(()), |reason| Err(Error::Duplicate { path: self.dir.to_owned(), reason }))
    }

    /// Whether this node, which was removed, was replaced by a member that is down now. It then replaces that member in turn.
    ///
    /// It has to join with an empty store: the others may have purged tombstones of keys that its old data still holds.
    pub(super) async fn is_replacement_down(&self) -> Result<bool, Error> {
        let facts = Ledger::peek(&*self.env.disk, self.dir)?;
        let (Some(known), Some(joiner)) =
            (stored_topology(&facts)?, joiner(self.settings, &self.addresses, facts.node_id))
        else {
            return Ok(false);
        };
        if replacement(&known, &joiner).is_none() {
            return Ok(false);
        }
        // The ledger's topology dates from this node's removal. The replacement may have moved or been removed since.
        let Some(current) = self.fetch_topology(&facts, &known, joiner.peer).await else {
            tracing::warn!(
                "this node was replaced, and no member is reachable; it can rejoin only if one is reachable at \
                 startup"
            );
            return Ok(false);
        };
        let Some(member) = replacement(&current, &joiner) else { return Ok(false) };
        if member.peer == joiner.peer {
            return Ok(true);
        }
        let probed = self.probe(&facts, [member.peer].into_iter()).await;
        Ok(!probed.iter().any(|peer| may_be_up(&peer.status(), member.id)))
    }

    /// Whether a member now has the name or address of this removed node. Returns `None` if no member answers.
    pub(super) async fn has_successor(&self, facts: &Facts) -> Result<Option<bool>, Error> {
        let Some(known) = stored_topology(facts)? else { return Ok(Some(false)) };
        let joiner = self.candidate(facts.node_id);
        let current = self.fetch_topology(facts, &known, joiner.peer).await;
        Ok(current.map(|current| successor(&current, &joiner).is_some()))
    }

    /// Returns the newest topology among the members of `known` and the `--join` addresses. Returns `None` if no
    /// responding node is at least as up to date as `known`.
    async fn fetch_topology(&self, facts: &Facts, known: &Topology, own: SocketAddr) -> Option<Topology> {
        let peers = self.probe(facts, self.member_addresses(known, own).await.into_iter()).await;
        let topologies = join_all(peers.iter().map(ask_topology)).await.into_iter().flatten();
        topologies.filter(|topology| topology.epoch() >= known.epoch()).max_by_key(Topology::epoch)
    }

    /// Returns the addresses of the members of `known` and those of `--join`, without `own`.
    pub(super) async fn member_addresses(&self, known: &Topology, own: SocketAddr) -> BTreeSet<SocketAddr> {
        let mut addresses: BTreeSet<SocketAddr> = known.members().iter().map(|member| member.peer).collect();
        for seed in self.settings.join() {
            if let Ok(Ok(found)) = timeout(PROBE_TIMEOUT, self.env.net.resolve(seed)).await {
                addresses.extend(found);
            }
        }
        addresses.remove(&own);
        addresses
    }

    /// Attempts a handshake with each address, as the node that `facts` describe.
    async fn probe(&self, facts: &Facts, addresses: impl Iterator<Item = SocketAddr>) -> Vec<Peer> {
        let member = Some((facts.cluster_id, facts.secret));
        let parts = PeerParts {
            net: Arc::clone(&self.env.net),
            random: Arc::clone(&self.env.random),
            // No running process has incarnation zero.
            local: Arc::new(self.local_identity(facts.node_id, member).with_incarnation(Incarnation(0))),
            options: Options::default(),
            observer: Arc::new(|_| ()),
        };
        let peers: Vec<Peer> =
            addresses.map(|address| Peer::start(parts.clone(), PeerTarget { node: None, address })).collect();
        let deadline = Instant::now() + PROBE_TIMEOUT;
        let is_done = |status: PeerStatus| status.connected.is_some() || status.failure.is_some();
        while !peers.iter().map(Peer::status).all(is_done) && Instant::now() < deadline {
            sleep(PROBE_POLL).await;
        }
        peers
    }
}

async fn ask_topology(peer: &Peer) -> Option<Topology> {
    let now = Instant::now();
    let terms = CallContext { epoch: Epoch(0), time: Time::ZERO, now, deadline: now + PROBE_TIMEOUT };
    let frame = peer.call(&TopologyRequest::Newer(Epoch(0)).message(), &terms).ok()?.await.ok()?;
    let TopologyResponse::Newer(decided) = TopologyResponse::decode(&frame)? else { return None };
    Topology::decode(decided.value.bytes()).ok()
}

/// Whether the member `id` answered a probe, or a node that may be that member refused it.
fn may_be_up(status: &PeerStatus, id: NodeId) -> bool {
    let is_refusal = |fault| {
        matches!(
            fault,
            HandshakeFault::Version
                | HandshakeFault::Secret
                | HandshakeFault::Tls
                | HandshakeFault::NotAdmitted
                | HandshakeFault::Duplicate
        )
    };
    status.connected.is_some_and(|remote| remote.node == id)
        || status.failure.as_ref().is_some_and(|failure| is_refusal(failure.fault))
}

/// Returns the description under which the node `id` would join, if it was started with `--join`.
pub(super) fn joiner(settings: &Settings, addresses: &BoundAddresses, id: NodeId) -> Option<Candidate> {
    (StartMode::from_settings(settings) == StartMode::Join).then(|| identity::candidate(settings, addresses, id))
}

/// Returns the member that has replaced the removed node `joiner`, and still has its name or address.
pub(super) fn replacement<'a>(topology: &'a Topology, joiner: &Candidate) -> Option<&'a Member> {
    successor(topology, joiner).filter(|member| topology.may_have_replaced(member.id, joiner.id))
}

/// Returns the member that has the name or address of the removed node `joiner`.
fn successor<'a>(topology: &'a Topology, joiner: &Candidate) -> Option<&'a Member> {
    topology.members().iter().find(|member| !member.is_leaving && joiner.replaces(member))
}

/// Whether more members refuse this process, because they are connected to another one with the same id, than accept it.
///
/// One refusal is not enough: after a network partition each of the two processes may have members on its side.
pub(super) fn is_refused_as_duplicate(peers: &Peers) -> bool {
    let statuses = peers.status();
    let failures = statuses.iter().filter_map(|status| status.failure.as_ref());
    let refusing = failures.filter(|failure| failure.fault == HandshakeFault::Duplicate).count();
    refusing > statuses.iter().filter(|status| status.connected.is_some()).count()
}

pub(super) fn stored_topology(facts: &Facts) -> Result<Option<Topology>, topology::Error> {
    Ok(facts.topology.as_ref().map(|value| Topology::decode(&value.bytes)).transpose()?)
}
