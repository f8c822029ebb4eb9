//! Raises the ledger of a node to [`ProtocolLevel::OLDEST`] before its store is opened.
//!
//! The node follows a member that serves at that level or above. Otherwise it waits until all members wait too. Waiting nodes
//! refuse every connection, and learn from the handshakes who else is there.
//!
//! Invariant: nothing is written before the rise, so a node that exits here can go back to its release.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::future::pending;
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use annulus_base::types::{Incarnation, NodeId};
use annulus_kv::gossip::ask_level;
use annulus_kv::ledger::{Facts, Ledger};
use annulus_kv::peer::{
    HandshakeFault, IncomingRequest, Options, Peer, PeerAcceptor, PeerParts, PeerService, PeerTarget, RemoteNode,
    ResponseFuture,
};
use annulus_model::membership::ProtocolLevel;
use annulus_model::ring::Topology;
use futures_util::future::join_all;
use tokio::task::{LocalSet, spawn_local};
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use crate::bootstrap::BootstrapInputs;
use crate::error::Error;
use crate::preflight::stored_topology;
use crate::{data_dir, upgrade};

/// The longest pause between two handshakes with a member, and between two looks at their results.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// For how long after its last handshake a member counts as waiting.
const PRESENCE: Duration = Duration::from_secs(5);

/// Whether the release of `remote` is one that also serves below [`ProtocolLevel::OLDEST`].
pub(super) fn may_serve_below_oldest(remote: &RemoteNode) -> bool {
    remote.level <= ProtocolLevel::OLDEST
}

/// Whether the handshake of `remote` shows that it has risen. Only a node that has opened its store has an incarnation.
fn has_risen(remote: &RemoteNode) -> bool {
    !may_serve_below_oldest(remote) && remote.incarnation > Some(Incarnation(0))
}

/// What the handshakes of connecting members have shown.
#[derive(Default)]
struct Arrivals {
    /// When each waiting member last connected.
    waiting: RefCell<BTreeMap<NodeId, Instant>>,
    has_risen: Cell<bool>,
}

impl Arrivals {
    fn is_waiting(&self, node: NodeId) -> bool {
        self.waiting.borrow().get(&node).is_some_and(|at| at.elapsed() < PRESENCE)
    }
}

impl PeerService for Arrivals {
    fn admit(&self, from: &RemoteNode) -> Result<(), String> {
        // A node without a cluster may have proved nothing.
        if from.cluster.is_some() && !may_serve_below_oldest(from) {
            self.has_risen.set(self.has_risen.get() || has_risen(from));
            self.waiting.borrow_mut().insert(from.node, Instant::now());
        }
        Err("the node is being upgraded, and accepts connections once all members have started".to_owned())
    }

    fn serve(&self, _: IncomingRequest) -> ResponseFuture<'_> {
        // No connection is admitted.
        Box::pin(pending())
    }
}

impl BootstrapInputs<'_> {
    /// Fails if `upgrade-hold` forbids the rise. A node that has only just joined has no release to go back to.
    pub(super) fn refuse_old_hold(&self, facts: &Facts) -> Result<(), Error> {
        if facts.level() >= ProtocolLevel::OLDEST
            || facts.incarnation == Incarnation(0)
            || !upgrade::is_held(self.settings)
        {
            return Ok(());
        }
        Err(self.old_level_error(format!(
            "upgrade-hold keeps it at level {}. Either start all nodes with --upgrade-hold no, after which they cannot go \
             back, or upgrade them to 0.4.0 and run RING FINALIZE there first",
            facts.level()
        )))
    }

    /// Returns once the ledger has at least [`ProtocolLevel::OLDEST`]. May wait indefinitely for other members.
    pub(super) async fn rise_to_oldest_level(&self, ledger: &Ledger) -> Result<(), Error> {
        let facts = ledger.facts();
        if facts.level() >= ProtocolLevel::OLDEST {
            return Ok(());
        }
        if let Some(topology) = stored_topology(&facts)?.filter(Topology::is_multi_node) {
            // Connection tasks stay on this thread.
            LocalSet::new().run_until(Box::pin(self.meet_members(&facts, &topology))).await?;
        }
        data_dir::make_room_for(ledger);
        ledger.update(|facts| facts.formats |= ProtocolLevel::OLDEST.formats())?;
        upgrade::log_rise(ProtocolLevel::OLDEST);
        Ok(())
    }

    /// Makes and answers handshakes until this node may rise.
    async fn meet_members(&self, facts: &Facts, topology: &Topology) -> Result<(), Error> {
        self.settings.check_among_peers(self.addresses.peers)?;
        let parts = PeerParts {
            net: Arc::clone(&self.env.net),
            random: Arc::clone(&self.env.random),
            local: Arc::new(self.local_identity(facts.node_id, Some((facts.cluster_id, facts.secret)))),
            options: Options { backoff_max: RETRY_INTERVAL, ..Options::default() },
            observer: Arc::new(|_| ()),
        };
        let arrivals = Rc::<Arrivals>::default();
        let service = Rc::<Arrivals>::clone(&arrivals);
        let acceptor =
            PeerAcceptor::new(service, Arc::clone(&parts.local), Arc::clone(&parts.random), Options::default());
        let stop = CancellationToken::new();
        let serving = spawn_local(Rc::new(acceptor).run(Box::new(self.peers.clone()), stop.clone()));
        let result = self.wait_for_members(facts.node_id, topology, &parts, &arrivals).await;
        stop.cancel();
        // Whether the task finished or was cancelled, it serves no more connections.
        drop(serving.await);
        result
    }

    async fn wait_for_members(
        &self,
        me: NodeId,
        topology: &Topology,
        parts: &PeerParts,
        arrivals: &Arrivals,
    ) -> Result<(), Error> {
        let gone: BTreeSet<&str> = self.settings.text("upgrade-without").split(',').map(str::trim).collect();
        let awaited = || topology.members().iter().filter(|member| member.id != me && !gone.contains(&*member.name));
        let mut peers = BTreeMap::<SocketAddr, Peer>::new();
        let mut reported = String::new();
        loop {
            for address in self.member_addresses(topology, self.candidate(me).peer).await {
                peers.entry(address).or_insert_with(|| Peer::start(parts.clone(), PeerTarget { node: None, address }));
            }
            sleep(RETRY_INTERVAL).await;
            if arrivals.has_risen.get() || self.has_any_risen(&peers).await? {
                return Ok(());
            }
            let missing: Vec<&str> =
                awaited().filter(|member| !arrivals.is_waiting(member.id)).map(|member| &*member.name).collect();
            if missing.is_empty() {
                return Ok(());
            }
            let names = missing.join(",");
            if names != reported {
                let skipped: Vec<&str> = gone.iter().copied().filter(|name| !name.is_empty()).chain(missing).collect();
                let text = format!(
                    "this node has data of an older release, and serves once all members run this version; waiting for \
                     {names}. If they have moved, pass their addresses with --join. If they are gone for good, restart \
                     with --upgrade-without {}",
                    skipped.join(",")
                );
                tracing::warn!("{text}");
                self.progress.set_waiting_for(text);
                reported = names;
            }
        }
    }

    /// Whether one of `peers` has risen. Fails if none has, and one serves at a lower level.
    async fn has_any_risen(&self, peers: &BTreeMap<SocketAddr, Peer>) -> Result<bool, Error> {
        let level_of = async |(address, peer): (&SocketAddr, &Peer)| {
            let level = if has_risen(&peer.remote()?) { ProtocolLevel::OLDEST } else { ask_level(peer).await? };
            Some((level, *address))
        };
        match join_all(peers.iter().map(level_of)).await.into_iter().flatten().max() {
            Some((level, _)) if level >= ProtocolLevel::OLDEST => Ok(true),
            Some((level, address)) => Err(self.old_level_error(format!(
                "the member at {address} serves at level {level}. Either start this node with 0.4.0 and run RING FINALIZE \
                 first, or stop all nodes and start them all on this version"
            ))),
            None => {
                let mut failures = peers.values().filter_map(|peer| peer.status().failure);
                let refusal = failures.find(|failure| failure.fault == HandshakeFault::Version);
                refusal.map_or(Ok(false), |refusal| Err(self.old_level_error(refusal.text)))
            }
        }
    }

    fn old_level_error(&self, why: String) -> Error {
        Error::OldLevel { path: self.dir.to_owned(), why }
    }
}
