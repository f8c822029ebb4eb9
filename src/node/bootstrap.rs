//! Bootstraps cluster membership: opens an existing ledger, or else founds or joins a cluster as requested.
//!
//! Invariant: a new member's ledger is written in one step, with its number, cluster, secret and topology. Before that
//! step, only the id under which the node applied is stored.

use std::path::Path;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use annulus_base::types::{ClusterId, Epoch, NodeId, PartitionLayout};
use annulus_config::Settings;
use annulus_env::Env;
use annulus_frontend::server::Lifecycle;
use annulus_kv::coordinator::StoredLogs;
use annulus_kv::ledger::{Candidacy, Cause, Claim, Ledger, Membership, Secret, TopologyValue};
use annulus_kv::peer::{LocalIdentity, Options, PeerAcceptor, PeerEvent, PeerParts};
use annulus_kv::replica::Replica;
use annulus_kv::topology::{self, JoinRequest, JoinState, PendingBootstrap};
use annulus_model::membership::ProtocolLevel;
use annulus_model::ring::{Candidate, Topology};
use tokio::task::{LocalSet, spawn_local};
use tokio_util::sync::CancellationToken;

use crate::data_dir::{self, StartMode};
use crate::error::Error;
use crate::identity::{self, BoundAddresses};
use crate::peer_listener::PeerListener;
use crate::{old_data, standalone, upgrade};

/// The inputs of the bootstrap.
pub(super) struct BootstrapInputs<'a> {
    pub(super) env: &'a Env,
    pub(super) settings: &'a Settings,
    pub(super) dir: &'a Path,
    pub(super) addresses: BoundAddresses,
    pub(super) peers: &'a PeerListener,
    /// Receives a description of what the node is waiting for.
    pub(super) progress: &'a Lifecycle,
}

impl BootstrapInputs<'_> {
    /// Opens the ledger, or creates it once the node has become a member. May wait indefinitely for other nodes.
    pub(super) async fn open_ledger(&self) -> Result<Ledger, Error> {
        let mode = StartMode::from_settings(self.settings);
        data_dir::check_isolation(&*self.env.disk, self.settings, self.dir)?;
        if data_dir::check(&*self.env.disk, self.dir, mode)? {
            let done = match mode {
                StartMode::Found(_) => Some("--found is ignored"),
                StartMode::Join => Some("--join is used only to find members whose addresses have changed"),
                StartMode::Reopen => None,
            };
            if let Some(done) = done {
                tracing::info!(data = %self.dir.display(), "the data directory already belongs to a cluster; {done}");
            }
            if self.settings.has_weak_secret() {
                tracing::warn!(
                    "cluster-secret is short enough to be guessed; rotate it, using cluster-secret-previous, to a new one \
                     from: openssl rand -hex 32"
                );
            }
            match self.reopen() {
                Ok(ledger) => return self.refuse_duplicate(&ledger.facts()).await.map(|()| ledger),
                Err(Error::Left { .. } | Error::Removed { .. }) if self.is_replacement_down().await? => {
                    let aside = data_dir::archive(&Ledger::open(Arc::clone(&self.env.disk), self.dir)?)?;
                    tracing::warn!(
                        aside = %aside.display(),
                        "this node was replaced, and its replacement is down: moved the old data aside and rejoining"
                    );
                }
                Err(error) => return Err(error),
            }
        }
        self.settings.check_new_secret()?;
        if matches!(mode, StartMode::Found(_)) {
            identity::check_founder_weight(self.settings)?;
        }
        let mut candidacy = Candidacy::begin(Arc::clone(&self.env.disk), &*self.env.random, self.dir)?;
        let own = self.candidate(candidacy.id());
        let wanted = match mode {
            StartMode::Found(wanted) => wanted,
            StartMode::Join | StartMode::Reopen => 0,
        };
        if wanted != 1 {
            candidacy.keep()?;
        }
        let id = own.id;
        // Connection tasks stay on this thread.
        let (founders, level) = match wanted {
            0 => {
                let membership = LocalSet::new().run_until(self.join(own, candidacy.claim())).await?;
                return Ok(candidacy.become_member(membership)?);
            }
            1 => (vec![own], ProtocolLevel::LATEST),
            _ => LocalSet::new().run_until(self.wait_for_founders(own, wanted)).await,
        };
        // The other founders learn the level when this node accepts them.
        let level = if upgrade::is_held(self.settings) { ProtocolLevel::OLDEST } else { level };
        Ok(candidacy.become_member(self.found(id, founders, level)?)?)
    }

    /// Returns the description that this node advertises.
    pub(super) fn candidate(&self, id: NodeId) -> Candidate {
        identity::candidate(self.settings, &self.addresses, id)
    }

    /// Returns the identity with which the node `id` connects. `member` is its cluster and that cluster's secret, if it has one.
    pub(super) fn local_identity(&self, id: NodeId, member: Option<(ClusterId, Secret)>) -> LocalIdentity {
        let identity = identity::peer_identity(self.settings, self.addresses.peers, id, member);
        LocalIdentity::new(identity).with_security(Arc::clone(&self.peers.security.peers))
    }

    fn reopen(&self) -> Result<Ledger, Error> {
        let ledger = Ledger::open(Arc::clone(&self.env.disk), self.dir)?;
        let facts = ledger.facts();
        data_dir::check_store(&*self.env.disk, self.dir, &facts)?;
        if let Some(known) = &facts.topology
            && Topology::decode(&known.bytes).map_err(topology::Error::from)?.was_removed(facts.node_id)
        {
            return Err(if facts.suspect_data.is_some_and(|suspect_data| suspect_data.cause == Cause::GivenUp) {
                Error::GivenUp { path: self.dir.to_owned() }
            } else {
                Error::for_former_member(&*self.env.disk, self.dir)
            });
        }
        self.refuse_old_hold(&facts)?;
        Ok(ledger)
    }

    /// Makes this node a cluster of one, if its ledger has no topology: the ledger was replaced, or is from a version that
    /// supported only standalone nodes.
    ///
    /// The epoch is above those of all ballots in the data. *Breaks otherwise:* no leader can update those keys.
    pub(super) fn ensure_topology(&self, replica: &Replica) -> Result<(), Error> {
        let facts = replica.ledger().facts();
        if facts.topology.is_some() {
            return Ok(());
        }
        self.progress.set_waiting_for("reading all data for a new ledger");
        let latest = StoredLogs::read(replica).and_then(|logs| logs.latest_ballot_epoch(replica));
        let latest = latest.map_err(|failure| standalone::unreadable_store(&failure, self.dir))?;
        let topology = self.first_topology(facts.cluster_id, vec![self.candidate(facts.node_id)], facts.layout)?;
        let topology = topology.starting_at(Epoch(latest.unwrap_or_default().0 + 1));
        identity::check_levels(self.settings, &topology)?;
        replica.ledger().update(|facts| facts.adopt(encode_topology(&topology)))?;
        Ok(())
    }

    fn first_topology(
        &self,
        cluster: ClusterId,
        candidates: Vec<Candidate>,
        layout: PartitionLayout,
    ) -> Result<Topology, Error> {
        let replicas = self.settings.count("replicas") as u8;
        let topology = match self.settings.text("placement") == "groups" {
            true => Topology::bootstrap_in_groups(cluster, layout, replicas, candidates),
            false => Topology::bootstrap(cluster, layout, replicas, candidates),
        };
        Ok(topology.map_err(topology::Error::from)?)
    }

    /// Creates a cluster of all `candidates` and returns the membership of `own` in it.
    fn found(&self, own: NodeId, candidates: Vec<Candidate>, level: ProtocolLevel) -> Result<Membership, Error> {
        let (mut cluster, mut secret) = (ClusterId([0; 20]), Secret([0; 32]));
        self.env.random.fill(&mut cluster.0);
        self.env.random.fill(&mut secret.0);
        let topology = self.first_topology(cluster, candidates, self.settings.layout()?)?.with_global_log();
        let topology = if level >= ProtocolLevel::EARLY_COMMITS { topology.with_one_leader() } else { topology };
        identity::check_levels(self.settings, &topology)?;
        tracing::info!(%cluster, nodes = topology.members().len(), "bootstrapped a new cluster");
        membership_in(own, secret, &topology, level.formats())
    }

    /// Waits until `wanted` nodes are present, including `own`. Returns them, and a level that all support.
    async fn wait_for_founders(&self, own: Candidate, wanted: u16) -> (Vec<Candidate>, ProtocolLevel) {
        let local = Arc::new(self.local_identity(own.id, None));
        let address = own.peer;
        let bootstrap =
            Rc::new(PendingBootstrap::new(own, wanted, self.settings.duration("max-clock-skew"), self.env.clone()));
        let random = Arc::clone(&self.env.random);
        let acceptor = PeerAcceptor::new(Rc::<PendingBootstrap>::clone(&bootstrap), local, random, Options::default());
        let acceptor = Rc::new(acceptor);
        let stop = CancellationToken::new();
        let serving = spawn_local(Rc::clone(&acceptor).run(Box::new(self.peers.clone()), stop.clone()));
        let report = |present| {
            self.progress.set_waiting_for(format!("bootstrapping a cluster: {present} of {wanted} nodes are present"));
            tracing::info!(
                present,
                wanted,
                "bootstrapping; start the other nodes with: annulus serve --join {address}"
            );
        };
        let candidates = bootstrap.wait_for_candidates(report).await;
        stop.cancel();
        // Whether the task finished or was cancelled, it serves no more connections.
        drop(serving.await);
        (candidates, acceptor.lowest_level())
    }

    /// Sends join requests until this node is a member.
    async fn join(&self, own: Candidate, claim: Claim) -> Result<Membership, Error> {
        let id = own.id;
        let has_old_seed = Arc::new(AtomicBool::new(false));
        let observed = Arc::clone(&has_old_seed);
        let observer = move |event: &PeerEvent| {
            if matches!(event, PeerEvent::Connected(seed) if old_data::may_serve_below_oldest(seed)) {
                observed.store(true, Ordering::Relaxed);
            }
        };
        let parts = PeerParts {
            net: Arc::clone(&self.env.net),
            random: Arc::clone(&self.env.random),
            local: Arc::new(self.local_identity(id, None)),
            options: Options::default(),
            observer: Arc::new(observer),
        };
        let clock = &self.env.clock;
        let application = || JoinRequest { candidate: own.clone(), wall_ms: clock.wall_ms(), claim: claim.0 };
        let report = |state: &JoinState| match state {
            JoinState::Unreachable(why) => {
                self.progress.set_waiting_for(format!("no seed node is reachable yet: {why}"));
                tracing::warn!(why, "no seed node is reachable yet");
            }
            JoinState::Later(what) => {
                self.progress.set_waiting_for(format!("waiting for {what}"));
                tracing::info!(what, "waiting to join");
            }
            JoinState::Waiting { present, wanted } => {
                self.progress
                    .set_waiting_for(format!("bootstrapping a cluster: {present} of {wanted} nodes are present"));
                tracing::info!(present, wanted, "joining; waiting for the remaining bootstrap nodes");
            }
        };
        self.progress.set_waiting_for("joining a cluster");
        let is_dc_given = identity::is_given(self.settings, "dc");
        let welcome = topology::join(parts, self.settings.join(), is_dc_given, application, report).await?;
        let topology = Topology::decode(welcome.topology.value.bytes()).map_err(topology::Error::from)?;
        if topology.cluster() != welcome.cluster {
            return Err(topology::Error::Mismatch("from another cluster").into());
        }
        let formats = match welcome.formats {
            Some(formats) => ProtocolLevel::from_formats(formats).formats(),
            // Without a level, the node asks the members for theirs before it serves.
            None if has_old_seed.load(Ordering::Relaxed) => 0,
            None => ProtocolLevel::OLDEST.formats(),
        };
        membership_in(id, Secret(welcome.secret), &topology, formats)
    }
}

fn membership_in(id: NodeId, secret: Secret, topology: &Topology, formats: u64) -> Result<Membership, Error> {
    let member = topology.member_by_id(id).ok_or(topology::Error::Mismatch("without the node that it was sent to"))?;
    Ok(Membership {
        node_id: id,
        node_number: member.number,
        cluster_id: topology.cluster(),
        secret,
        layout: topology.layout(),
        topology: Some(encode_topology(topology)),
        formats,
    })
}

fn encode_topology(topology: &Topology) -> TopologyValue {
    TopologyValue { epoch: topology.epoch(), bytes: topology.encode() }
}
