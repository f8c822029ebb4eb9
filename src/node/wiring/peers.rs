//! Builds a member's cluster-facing components (peer connections, gossip, topology consensus) and runs them on the
//! reactors.

use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use annulus_base::types::{Incarnation, NodeId};
use annulus_config::Settings;
use annulus_env::{Env, LocalFuture};
use annulus_frontend::command::{Admin, ClusterPause, Services};
use annulus_frontend::server::{ForwardedService, ResidentTask};
use annulus_kv::coordinator::{Cluster, ClusterOptions, ClusterParts, CommitQueue, Leader, MemberService, Members};
use annulus_kv::gossip::{self, Gossip, GossipContext, NodeAddresses};
use annulus_kv::ledger::Ledger;
use annulus_kv::peer::{AcceptorState, LocalIdentity, Options, PeerEvent, PeerParts, Peers};
use annulus_kv::repair::AntiEntropyService;
use annulus_kv::replica::{OwnTime, Replica};
use annulus_kv::services::Wakeups;
use annulus_kv::topology::{Agreement, AgreementParts};
use annulus_model::causality::Hlc;
use annulus_model::membership::Key;
use annulus_model::ring::Candidate;
use futures_util::future::OptionFuture;
use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use crate::admin::NodeAdmin;
use crate::error::Error;
use crate::identity::{self, BoundAddresses};
use crate::memory_budget::peer_options;
use crate::peer_listener::PeerListener;
use crate::ports::advertised_port;
use crate::upgrade::Upgrade;
use crate::wiring::adopter::NodeAdopter;
use crate::wiring::controller::ControllerTask;
use crate::wiring::departure;
use crate::wiring::discovery::Discovery;
use crate::wiring::members::ClusterMembers;
use crate::wiring::peer_reactors::PeerReactors;
use crate::wiring::peer_service::NodeService;
use crate::wiring::quarantine::{self, QuarantineMonitor};
use crate::wiring::repair::{RepairDeps, RepairServices};

/// The longest that a starting node waits for its peers before serving clients.
const PEER_WAIT: Duration = Duration::from_secs(1);
/// How often a starting node checks whether its peers have connected.
const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// Constructor arguments of a [`PeerWiring`].
pub(crate) struct PeerWiringParts {
    pub(crate) ledger: Ledger,
    pub(crate) hlc: Arc<Hlc>,
    pub(crate) addresses: BoundAddresses,
    pub(crate) replica: Arc<Replica>,
    /// The incarnation that last used the data.
    pub(crate) previous: Incarnation,
    /// Whether that incarnation ended without a clean shutdown.
    pub(crate) was_unclean: bool,
}

/// A member's peer connections, gossip and topology consensus.
pub(crate) struct PeerWiring {
    pub(crate) agreement: Arc<Agreement>,
    pub(crate) gossip: Arc<Gossip>,
    pub(crate) peers: Arc<Peers>,
    pub(crate) upgrade: Arc<Upgrade>,
    cluster: Arc<OnceLock<Weak<Cluster>>>,
    local: Arc<LocalIdentity>,
    env: Env,
    hlc: Arc<Hlc>,
    addresses: BoundAddresses,
    /// The incarnation that last used the data, and the current one.
    incarnations: (Incarnation, Incarnation),
    was_unclean: bool,
    /// Addresses at which to look for members that have moved.
    seeds: Vec<String>,
    options: Options,
}

fn publish_client_ports(gossip: &Gossip, settings: &Settings) {
    for (key, port) in [(Key::TLS_PORT, settings.tls_port()), (Key::SENTINEL_PORT, settings.sentinel_port())] {
        // Without the value, the other members do not name the port to clients.
        let _ = advertised_port(settings, port).map(|port| gossip.set_value(key, &port.to_le_bytes()));
    }
}

impl PeerWiring {
    /// Builds the components and adopts the ledger's topology, without connecting to any peer yet. May block on the
    /// disk.
    pub(crate) fn open(
        env: &Env,
        settings: &Settings,
        parts: PeerWiringParts,
        port: &PeerListener,
    ) -> Result<PeerWiring, Error> {
        let PeerWiringParts { ledger, hlc, addresses, replica, previous: last, was_unclean } = parts;
        let facts = ledger.facts();
        let member = Some((facts.cluster_id, facts.secret));
        let (me, incarnation) = (facts.node_id, facts.incarnation);
        let local = LocalIdentity::new(identity::peer_identity(settings, addresses.peers, me, member));
        let local = Arc::new(local.with_incarnation(incarnation).with_security(Arc::clone(&port.security.peers)));
        let max_skew = settings.duration("max-clock-skew");
        let time = Arc::clone(replica.clock().time_source());
        let has_met_members = !facts.incarnations.is_empty();
        let gossip = gossip::GossipParts {
            me,
            incarnation,
            has_met_members,
            env: env.clone(),
            time: Arc::clone(&time),
            max_skew,
        };
        let gossip = Arc::new(Gossip::new(gossip));
        gossip.restore_formats(facts.formats);
        publish_client_ports(&gossip, settings);
        // Hints and gossip use the cluster's time, not this machine's wall clock.
        let env = &Env { clock: Arc::new(OwnTime(Arc::clone(&time))), ..env.clone() };
        let observing = Arc::clone(&gossip);
        let peers = Arc::new(Peers::new(PeerParts {
            net: Arc::clone(&env.net),
            random: Arc::clone(&env.random),
            local: Arc::clone(&local),
            options: peer_options(settings),
            observer: Arc::new(move |event: &PeerEvent| observing.observe(event)),
        }));
        let cluster = Arc::<OnceLock<Weak<Cluster>>>::default();
        let can_cluster = settings.check_among_peers(addresses.peers).map_err(|error| error.to_string());
        let agreement = Agreement::open(AgreementParts {
            ledger,
            peers: Arc::clone(&peers),
            hlc: Arc::clone(&hlc),
            env: env.clone(),
            adopter: Arc::new(NodeAdopter { replica, cluster: Arc::clone(&cluster), can_cluster }),
            wall_clock: time,
            max_skew: settings.duration("max-clock-skew"),
        })?;
        let (agreement, env, seeds) = (Arc::new(agreement), env.clone(), settings.join().to_vec());
        let upgrade = Upgrade::new(&agreement, &gossip, &peers, &local, settings);
        gossip.set_topology(&agreement.current().topology());
        Ok(PeerWiring {
            agreement,
            gossip,
            peers,
            upgrade,
            cluster,
            local,
            env,
            hlc,
            addresses,
            incarnations: (last, incarnation),
            was_unclean,
            seeds,
            options: peer_options(settings),
        })
    }

    /// Builds the coordinator's view of the cluster, or returns `None` on a standalone node.
    ///
    /// Also starts hinted handoff and repair, and registers them with `admin`. May block on the disk.
    pub(crate) fn cluster(&self, admin: &NodeAdmin, settings: &Settings) -> Result<Option<Arc<Cluster>>, Error> {
        let topology = self.agreement.current().topology();
        if !topology.is_multi_node() {
            return Ok(None);
        }
        let (agreement, gossip, peers) =
            (Arc::clone(&self.agreement), Arc::clone(&self.gossip), Arc::clone(&self.peers));
        let cluster_members = ClusterMembers { agreement, gossip, peers };
        let (members, identity): (Arc<dyn Members>, _) = (Arc::new(cluster_members), admin.identity());
        let deps = RepairDeps {
            me: identity.node_number,
            current: self.agreement.current(),
            members: Arc::clone(&members),
            hlc: Arc::clone(&self.hlc),
            replica: Arc::clone(&admin.replica),
            is_suspect: self.was_unclean,
            has_run_before: self.incarnations.0 > Incarnation(0),
        };
        let repair = RepairServices::open_and_start(&self.env, settings, &admin.runner, deps)?;
        let hints = Arc::clone(&repair.hints);
        admin.set_repair(repair);
        let cluster = Cluster::new(ClusterParts {
            me: identity.node_number,
            dc: identity.dc.clone(),
            topology,
            members,
            hints,
            options: ClusterOptions {
                timeout: settings.duration("request-timeout"),
                max_skew: settings.duration("max-clock-skew"),
                copy_bandwidth: settings.bytes("repair-bandwidth"),
                keys_among: ForwardedService::key_indexes,
            },
        });
        cluster.set_starting(true);
        quarantine::require_confirmation(&admin.replica, &cluster);
        // Set only once, at startup.
        drop(self.cluster.set(Arc::downgrade(&cluster)));
        admin.set_cluster(Arc::clone(&cluster));
        Ok(Some(cluster))
    }

    /// In a cluster, checks that the settings make this node reachable and give it a secret. A standalone node instead
    /// records its current address in the topology before it serves clients.
    pub(crate) async fn check_or_update_address(
        &self,
        candidate: &Candidate,
        settings: &Settings,
    ) -> Result<(), Error> {
        if self.agreement.current().topology().is_multi_node() {
            Ok(settings.check_among_peers(self.addresses.peers)?)
        } else {
            Ok(self.agreement.announce_once(candidate).await?)
        }
    }

    /// Waits, for at most a second, until all reachable members have connected back to this node and reported their
    /// clocks. Then learns from them whether clients are paused.
    ///
    /// Until then they act as leader in its place. If it served clients meanwhile, two nodes could update the same
    /// value, and one result would be lost. If the clock readings take longer, the node forwards time-dependent
    /// commands to other members ([`Cluster::set_starting`]).
    pub(crate) fn wait_for_peers(&self, services: &Services) -> impl Future<Output = ()> + Send + use<> {
        let (peers, topology) = (Arc::clone(&self.peers), self.agreement.current().topology());
        let (gossip, me) = (Arc::clone(&self.gossip), self.local.identity().node);
        let cluster = services.coordinator.cluster().cloned();
        let (agreement, pause) = (Arc::clone(&self.agreement), ClusterPause::new(services));
        let upgrade = Arc::clone(&self.upgrade);
        async move {
            let others = || topology.members().iter().map(|member| member.id).filter(|id| *id != me);
            let are_states_known = || others().all(|id| peers.get(&id).is_some_and(|peer| peer.is_state_known()));
            let is_connected = |id: &NodeId| peers.get(id).is_some_and(|peer| peer.is_connected());
            let have_clocks = || gossip.has_clock_samples(&others().filter(is_connected).collect::<Vec<_>>());
            let until = Instant::now() + PEER_WAIT;
            let counts = || {
                cluster.as_ref().is_none_or(|cluster| {
                    cluster.counts_in_quorum() || !cluster.reaches_majority() && cluster.is_confirmed_by_contacts()
                })
            };
            while !(are_states_known() && have_clocks() && counts()) && Instant::now() < until {
                sleep(POLL_INTERVAL).await;
            }
            if let Some(cluster) = &cluster {
                cluster.set_starting(false);
            }
            agreement.wait_until_current(&gossip).await;
            // The background task retries, and logs the error.
            drop(upgrade.advance().await);
            pause.synchronize().await;
        }
    }

    fn probe_parts(&self) -> PeerParts {
        PeerParts {
            net: Arc::clone(&self.env.net),
            random: Arc::clone(&self.env.random),
            local: Arc::clone(&self.local),
            options: Options::default(),
            observer: Arc::new(|_| ()),
        }
    }

    /// Returns one task for each reactor. All serve peers, and the first also runs the cluster's background tasks.
    pub(crate) fn into_tasks(
        self,
        port: PeerListener,
        candidate: Candidate,
        services: &Arc<Services>,
        admin: &Arc<NodeAdmin>,
    ) -> Vec<ResidentTask> {
        let Candidate { peer, clients, http, .. } = candidate;
        self.gossip.set_addresses(&NodeAddresses { peer, clients, http });
        let acceptor = AcceptorState::new(Arc::clone(&self.local), Arc::clone(&self.env.random), self.options.clone());
        let acceptor = acceptor.refusing_duplicates_of(Arc::clone(&self.peers));
        let (reactors, each) = PeerReactors::create(admin.reactors.count(), acceptor);
        let (senders, started): (Vec<_>, Vec<_>) = each.iter().map(|_| oneshot::channel::<Handle>()).unzip();
        let tasks = Arc::new(PeerTasks {
            wiring: self,
            services: Arc::clone(services),
            admin: Arc::clone(admin),
            reactors,
            stopping: CancellationToken::new(),
        });
        let mut background = Some(BackgroundParts { port, candidate, started });
        let mut residents: Vec<ResidentTask> = Vec::new();
        for (reactor, sender) in each.into_iter().zip(senders) {
            let tasks = Arc::clone(&tasks);
            let background = background.take();
            residents.push(Box::new(move |drained: CancellationToken, commit: Arc<CommitQueue>| -> LocalFuture {
                Box::pin(async move {
                    let serving = tokio::task::spawn_local(reactor.run(tasks.service(commit), tasks.stopping.clone()));
                    drop(sender.send(Handle::current()));
                    if let Some(parts) = background {
                        Box::pin(tasks.run_background(parts, drained)).await;
                    }
                    drop(serving.await);
                })
            }));
        }
        residents
    }
}

/// What the tasks of all reactors share.
struct PeerTasks {
    wiring: PeerWiring,
    services: Arc<Services>,
    admin: Arc<NodeAdmin>,
    reactors: Arc<PeerReactors>,
    stopping: CancellationToken,
}

/// What only the first reactor gets.
struct BackgroundParts {
    port: PeerListener,
    candidate: Candidate,
    /// The runtime of each reactor, once it runs.
    started: Vec<oneshot::Receiver<Handle>>,
}

impl PeerTasks {
    /// Builds the request handler of the reactor that owns `commit`.
    fn service(&self, commit: Arc<CommitQueue>) -> NodeService {
        let PeerWiring { agreement, gossip, peers, local, env, .. } = &self.wiring;
        let coordinator = &self.services.coordinator;
        let replica = coordinator.replica();
        let cluster = coordinator.cluster().cloned();
        NodeService {
            me: local.identity().node,
            agreement: Arc::clone(agreement),
            gossip: Arc::clone(gossip),
            peers: Arc::clone(peers),
            replica: Arc::clone(replica),
            records: cluster.map(|cluster| MemberService::new(Arc::clone(coordinator), cluster, Arc::clone(&commit))),
            anti_entropy: AntiEntropyService::new(Arc::clone(replica), Arc::clone(&env.pool), self.admin.hints())
                .with_move_bandwidth(self.admin.move_bandwidth()),
            commands: ForwardedService::new(Arc::clone(&self.services), Arc::clone(&env.clock), commit),
            services: Arc::clone(&self.services),
        }
    }

    async fn run_background(&self, parts: BackgroundParts, drained: CancellationToken) {
        let PeerTasks { wiring, services, admin, reactors, stopping } = self;
        let PeerWiring { agreement, gossip, peers, .. } = wiring;
        let BackgroundParts { port, candidate, started } = parts;
        let mut runtimes = Vec::new();
        for runtime in started {
            runtimes.extend(runtime.await.ok());
        }
        peers.set_runtimes(runtimes);
        let controller = ControllerTask {
            me: wiring.local.identity().node,
            agreement: Arc::clone(agreement),
            gossip: Arc::clone(gossip),
            peers: Arc::clone(peers),
            admin: Arc::clone(admin),
        };
        let discovery = Discovery {
            seeds: wiring.seeds.clone(),
            own: candidate.peer,
            parts: wiring.probe_parts(),
            peers: Arc::clone(peers),
            agreement: Arc::clone(agreement),
            gossip: Arc::clone(gossip),
        };
        let clients = run_until_departure(Arc::clone(services), drained, stopping.clone());
        let around = GossipContext { owner: &**admin, peers, topologies: agreement.current().watch() };
        let gossiping = gossip.run(around, stopping.clone());
        let coordinator = &services.coordinator;
        let background = async {
            tokio::select! {
                biased;
                () = stopping.cancelled() => {}
                () = discovery.run() => {}
                () = controller.run() => {}
                Some(()) = OptionFuture::from(Wakeups::new(coordinator).map(Wakeups::run)) => {}
                Some(()) = OptionFuture::from(coordinator.leader().map(Leader::run_health_checks)) => {}
            }
        };
        let monitoring = stopping.run_until_cancelled(self.monitor_member());
        let accepting = stopping.run_until_cancelled(reactors.accept(port));
        let upgrading = stopping.run_until_cancelled(admin.upgrade.run());
        let agreeing = agreement.run(candidate, stopping.clone());
        tokio::join!(agreeing, gossiping, background, monitoring, upgrading, clients, accepting);
    }

    /// Follows this node's quarantine and the load of its reactors, unless it is standalone.
    async fn monitor_member(&self) {
        let coordinator = &self.services.coordinator;
        let Some(cluster) = coordinator.cluster() else { return };
        let quarantine = QuarantineMonitor {
            incarnations: self.wiring.incarnations,
            replica: Arc::clone(coordinator.replica()),
            cluster: Arc::clone(cluster),
            gossip: Arc::clone(&self.wiring.gossip),
            peers: Arc::clone(&self.wiring.peers),
            pool: Arc::clone(&self.wiring.env.pool),
        };
        tokio::join!(quarantine.run(), self.reactors.balance.run(&*self.admin.reactors));
    }
}

/// Keeps the Sentinel master and the pause of clients up to date until the last client is gone (`drained`). Then tells the
/// other members that this node stops, finishes their requests and the background work, and cancels `stopping`.
async fn run_until_departure(services: Arc<Services>, drained: CancellationToken, stopping: CancellationToken) {
    let pause = ClusterPause::new(&services);
    tokio::select! {
        biased;
        () = drained.cancelled() => {}
        _ = async { tokio::join!(services.sentinel.run(&services), pause.run()) } => {}
    }
    if let Some((cluster, leader)) = services.coordinator.cluster().zip(services.coordinator.leader()) {
        departure::announce(cluster, leader).await;
        // Only now, because an executor runs for as long as it is sent transactions. Writes that some replicas have not
        // acknowledged become hints at the latest when they time out.
        cluster.drain_background().await;
    }
    stopping.cancel();
}
