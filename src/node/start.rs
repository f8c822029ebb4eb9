//! Node startup: builds the components in order and connects them.

use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use annulus_base::types::NodeNumber;
use annulus_config::{Config, Settings};
use annulus_env::{Env, Priority, Reactors};
use annulus_frontend::command::{
    self, Admin, FeedInbox, PendingMessages, Services, SharedScripts, SlowLog, TokenSigner, Users,
};
use annulus_frontend::server::{
    BufferBudget, ConnectionLimits, HttpServer, Lifecycle, LoadingServer, Server, ServerOptions,
};
use annulus_frontend::session::{ClientRegistry, Monitors, SessionLevels, TrackingTable};
use annulus_frontend::status::NodeIdentity;
use annulus_kv::coordinator::{Cluster, ClusterHooks, Coordinator};
use annulus_kv::ledger::Ledger;
use annulus_kv::replica::{PurgeFloors, Replica, ReplicaOptions, ReplicaParts, TimeSource};
use annulus_kv::services::{Backups, Broadcasts, Scrubber, Snapshots, Watches};
use annulus_kv::topology;
use annulus_model::ring::{Candidate, Topology};
use annulus_script::ScriptCache;
use annulus_storage::{Durability, Engine, Options};
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use crate::admin::{AdminParts, NodeAdmin};
use crate::bootstrap::BootstrapInputs;
use crate::cluster_settings::ClusterSettings;
use crate::data_dir::{self, StartMode, StartedIncarnation};
use crate::decommission::LeaverClients;
use crate::error::Error;
use crate::identity::{BoundAddresses, announced_ip, candidate, check_levels, member_settings};
use crate::logging::LogControl;
use crate::peer_listener::PeerListener;
use crate::ports::Ports;
use crate::preflight::joiner;
use crate::wiring::peers::{PeerWiring, PeerWiringParts};
use crate::{Node, engine_options, fd_budget, housekeeping, rejoin, standalone, users};

/// How long a node may take to resolve its own address.
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(30);

/// The resources that the process gives to a node.
pub struct Resources {
    /// Access to the clock, disk, network and threads.
    pub env: Env,
    /// The reactors that serve connections.
    pub reactors: Arc<dyn Reactors>,
    /// The process's logger, if the node may change its level.
    pub log: Option<LogControl>,
    /// The description of the operating system that `INFO` reports.
    pub system: String,
    /// The process's limit on open files and connections.
    pub open_files: u64,
}

/// The listeners that answer requests while the node is starting.
struct StartupListeners {
    progress: Arc<Lifecycle>,
    http: HttpServer,
    loading: LoadingServer,
    users: Arc<Users>,
}

impl Node {
    /// Starts a node. Must be called on the runtime that will accept connections. Clients that connect during startup
    /// receive a reply that says what the node is waiting for.
    ///
    /// # Errors
    /// Fails if the node cannot serve. Nothing is left running in that case.
    pub async fn start(resources: Resources, config: &Config) -> Result<Node, Error> {
        let settings = &config.settings;
        let env = &resources.env;
        let dir = PathBuf::from(settings.text("data"));
        data_dir::check_socket(&*env.disk, settings, &dir)?;
        data_dir::check(&*env.disk, &dir, StartMode::from_settings(settings))?;
        let known = last_known_topology(env, &dir);
        let users = users::open(env, settings, known.as_ref())?;
        let ports = Ports::bind(env, settings).await?;
        let addresses = ports.addresses();
        let progress = Lifecycle::new();
        let mode = loading_mode(settings, known.as_ref());
        let startup = StartupListeners {
            http: HttpServer::serve(ports.http, Arc::clone(&progress)),
            loading: LoadingServer::serve(ports.clients, &progress, &users, mode, settings.sentinel_port()),
            users,
            progress: Arc::clone(&progress),
        };
        let mut node = tokio::select! {
            biased;
            () = progress.stop_requested() => return Err(Error::Asked),
            node = Node::assemble(resources, config, (addresses, ports.peers), startup) => node?,
        };
        node.socket_file = ports.socket_file;
        Ok(node)
    }

    /// Establishes membership, opens the store, and starts serving.
    async fn assemble(
        resources: Resources,
        config: &Config,
        (addresses, peers): (BoundAddresses, PeerListener),
        StartupListeners { progress, http, loading, users }: StartupListeners,
    ) -> Result<Node, Error> {
        let (settings, env) = (&config.settings, &resources.env);
        let dir = Path::new(settings.text("data"));
        let announced_ip = resolve_announce_host(env, settings, &progress).await?;
        let addresses = BoundAddresses { announced_ip, ..addresses };
        let inputs = &BootstrapInputs { env, settings, dir, addresses, peers: &peers, progress: &progress };
        let ledger = rejoin::open_ledger(inputs).await?;
        let settings = &effective_settings(settings, &ledger)?;
        inputs.rise_to_oldest_level(&ledger).await?;
        progress.set_waiting_for("opening the store");
        let may_lose = engine_options::durability(settings) != Durability::Sync && has_others(&ledger)?;
        let incarnation = data_dir::begin_incarnation(env, ledger, may_lose)?;
        let (ledger, hlc, previous, was_unclean) =
            (incarnation.ledger.clone(), Arc::clone(&incarnation.hlc), incarnation.previous, incarnation.was_unclean);
        let candidate = candidate(settings, &addresses, ledger.facts().node_id);
        let identity = identity(&resources, config, (&candidate, &addresses), ledger.facts().node_number);
        let fd_budget = fd_budget::divide(resources.open_files, member_count(&ledger)?);
        let mut store = engine_options::options(settings, dir, incarnation.ledger.facts().layout);
        store.open_tables = fd_budget.open_tables(settings);
        let tokens = TokenSigner::new(&incarnation.ledger.facts().secret);
        let replica = Arc::new(open_replica(env, settings, &store, incarnation)?);
        inputs.ensure_topology(&replica)?;
        let registry = Arc::new(ClientRegistry::new(client_limit(settings, fd_budget.clients)));
        let Resources { mut env, reactors, log, .. } = resources;
        let parts = PeerWiringParts { ledger, hlc, addresses, replica: Arc::clone(&replica), previous, was_unclean };
        let wiring = PeerWiring::open(&env, settings, parts, &peers)?;
        wiring.check_or_update_address(&candidate, settings).await?;
        if wiring.agreement.current().topology().is_multi_node() {
            // From here on, only gossip reads the machine's own wall clock.
            env.clock = Arc::<TimeSource>::clone(replica.clock().time_source());
        }
        Box::pin(standalone::complete_transactions(&env, dir, &replica, &wiring.agreement)).await?;
        let parts = AdminParts {
            env: env.clone(),
            reactors: Arc::clone(&reactors),
            identity,
            replica,
            agreement: Arc::clone(&wiring.agreement),
            gossip: Arc::clone(&wiring.gossip),
            peers: Arc::clone(&wiring.peers),
            upgrade: Arc::clone(&wiring.upgrade),
            security: Arc::clone(&peers.security),
            registry,
            buffers: BufferBudget::new(settings.bytes("connection-buffers-max") as usize),
            log,
            store,
            fd_budget,
        };
        let admin = NodeAdmin::new(parts, settings, users);
        let services = services(&admin, settings, (tokens, wiring.cluster(&admin, settings)?))?;
        let peers_ready = wiring.wait_for_peers(&services);
        let residents = wiring.into_tasks(peers, candidate, &services, &admin);
        let server = Server::start(&env, reactors, Arc::clone(&services), residents, &server_options(settings, &admin));
        let listeners = loading.stop().await;
        peers_ready.await;
        // Publish the state first, because a client may query it as soon as it has been served.
        progress.set_serving(Arc::clone(&services));
        listeners.into_iter().for_each(|listener| server.serve(&env, listener));
        let stopping = CancellationToken::new();
        let joiner = joiner(&config.settings, &addresses, admin.identity.node_id);
        let clients = LeaverClients { listeners: server.listeners(), lifecycle: Arc::clone(&progress) };
        let task = housekeeping::run(Arc::clone(&services), Arc::clone(&admin), joiner, clients, stopping.clone());
        let (housekeeping, drain_timeout) = (tokio::spawn(task), settings.duration("drain-timeout"));
        Ok(Node { socket_file: None, admin, services, server, http, progress, drain_timeout, stopping, housekeeping })
    }
}

/// A new node has no ledger yet, and a damaged one is reported when it is opened.
fn last_known_topology(env: &Env, dir: &Path) -> Option<Topology> {
    let stored = Ledger::peek(&*env.disk, dir).ok()?.topology?;
    Topology::decode(&stored.bytes).ok()
}

/// Returns the `redis_mode` of a starting node. Clients may keep it, so the cluster-wide value applies already.
fn loading_mode(settings: &Settings, known: Option<&Topology>) -> &'static str {
    let stored = known.and_then(|topology| ClusterSettings::stored_value(topology.metadata(), "cluster-mode"));
    if stored.as_deref().unwrap_or(settings.text("cluster-mode")) == "no" { "standalone" } else { "cluster" }
}

/// Resolves `announce-host`, if it is set. Retries, because a new machine's name may take a while to appear in DNS.
async fn resolve_announce_host(env: &Env, settings: &Settings, progress: &Lifecycle) -> Result<Option<IpAddr>, Error> {
    let deadline = Instant::now() + RESOLVE_TIMEOUT;
    loop {
        match announced_ip(&*env.net, settings).await {
            Err(error) if Instant::now() < deadline => {
                tracing::warn!(%error, "this node's address is not known yet; retrying");
                progress.set_waiting_for(error.to_string());
                sleep(RESOLVE_TIMEOUT / 15).await;
            }
            announced => return announced,
        }
    }
}

/// Returns the settings of a starting member. For cluster-related settings, the stored topology takes precedence.
fn effective_settings(settings: &Settings, ledger: &Ledger) -> Result<Settings, Error> {
    match stored_topology(ledger)? {
        Some(topology) => {
            check_levels(settings, &topology)?;
            member_settings(settings, &topology, ledger.facts().node_id)
        }
        None => Ok(settings.clone()),
    }
}

/// Returns whether there are other members, which may have writes that this node loses.
fn has_others(ledger: &Ledger) -> Result<bool, Error> {
    Ok(stored_topology(ledger)?.is_some_and(|topology| topology.is_multi_node()))
}

fn member_count(ledger: &Ledger) -> Result<usize, Error> {
    Ok(stored_topology(ledger)?.map_or(1, |topology| topology.members().len()))
}

/// Returns the topology stored in the ledger.
fn stored_topology(ledger: &Ledger) -> Result<Option<Topology>, Error> {
    let facts = ledger.facts();
    let topology = facts.topology.as_ref().map(|value| Topology::decode(&value.bytes)).transpose();
    Ok(topology.map_err(topology::Error::from)?)
}

fn identity(
    resources: &Resources,
    config: &Config,
    (candidate, addresses): (&Candidate, &BoundAddresses),
    node_number: NodeNumber,
) -> NodeIdentity {
    let mut run_id = [0; 20];
    resources.env.random.fill(&mut run_id);
    NodeIdentity {
        node_id: candidate.id,
        node_number,
        run_id: annulus_base::types::NodeId(run_id).to_string(),
        name: candidate.name.clone(),
        zone: candidate.zone.clone(),
        dc: candidate.dc.clone(),
        weight: candidate.weight,
        version: env!("CARGO_PKG_VERSION"),
        client_address: addresses.clients,
        unix_socket: config.settings.unix_socket().map(str::to_owned),
        is_announced: addresses.announced_ip.is_some(),
        peer_address: addresses.peers,
        http_address: addresses.http,
        started_ms: resources.env.clock.wall_ms(),
        data: config.settings.text("data").to_owned(),
        system: resources.system.clone(),
        config_file: config.file.as_ref().map(|path| path.display().to_string()),
    }
}

/// Returns `max-clients`, capped at what the machine allows.
fn client_limit(settings: &Settings, ceiling: u64) -> u64 {
    let wanted = settings.count("max-clients");
    if wanted > ceiling {
        tracing::warn!(wanted, allowed = ceiling, "fewer clients than max-clients can connect; raise `ulimit -n`");
    }
    wanted.min(ceiling)
}

/// Recovers the engine and opens the replica over it.
pub(super) fn open_replica(
    env: &Env,
    settings: &Settings,
    store: &Options,
    incarnation: StartedIncarnation,
) -> Result<Replica, Error> {
    let StartedIncarnation { ledger, actor, hlc, .. } = incarnation;
    let layout = store.layout;
    let floors = PurgeFloors::new(&ledger.facts());
    let filter = Arc::<PurgeFloors>::clone(&floors);
    let data = Path::new(settings.text("data"));
    let engine = Engine::open(env, store.clone(), filter).map_err(|source| Error::from_storage(source, data))?;
    engine.add_compaction_threads(settings.count("compaction-threads") as usize - 1);
    // The engine has created its folder. The directory entry must be as durable as the contents.
    env.disk.sync_dir(data).map_err(|source| Error::Machine { tried: "cannot fsync the data directory", source })?;
    ledger.record_store()?;
    let parts = ReplicaParts {
        engine: Arc::new(engine),
        ledger,
        floors,
        hlc,
        clock: Arc::clone(&env.clock),
        random: Arc::clone(&env.random),
    };
    let max_pair_bytes = settings.bytes("max-pair-bytes") as usize;
    let inline_bytes = settings.bytes("collection-inline-max") as usize;
    let replica = Replica::open(parts, ReplicaOptions { actor, layout, max_pair_bytes })
        .with_string_limit(settings.bytes("max-string-bytes") as usize);
    Ok(replica.with_inline_limit(inline_bytes).with_edit_log_limit(settings.bytes("memtable-bytes") as usize))
}

/// Applies the cluster-wide settings, builds the services that commands use, and starts the replica's background workers.
fn services(
    admin: &Arc<NodeAdmin>,
    settings: &Settings,
    (tokens, cluster): (TokenSigner, Option<Arc<Cluster>>),
) -> Result<Arc<Services>, Error> {
    ClusterSettings::follow(admin);
    if cluster.is_some()
        && let Err(failure) = admin.replica.resume_flushes()
    {
        tracing::warn!(%failure, "cannot drop flushed keys at once; they are removed in the background");
    }
    let purge_interval = cluster.is_none().then(|| settings.duration("purge-interval"));
    for worker in Replica::workers(&admin.replica, purge_interval) {
        admin.runner.start(Priority::Low, worker);
    }
    let levels = SessionLevels::new(settings.level("read-consistency"), settings.level("write-consistency"));
    let snapshots = Arc::new(Snapshots::new(max_retained_wal_bytes(admin, settings)));
    let coordinator = Arc::new(coordinator(admin, cluster.clone(), Arc::clone(&snapshots))?);
    let scripts = Arc::<ScriptCache>::default();
    let services = Arc::new(Services {
        shared_scripts: SharedScripts::new(&scripts, &coordinator, &admin.env.clock),
        libraries: command::Libraries::follow(&**admin, &admin.env.clock),
        backups: Arc::new(Backups::new(Arc::clone(&coordinator), snapshots)),
        watches: Watches::new(Arc::clone(&admin.replica), cluster.clone()),
        scrubber: Arc::new(Scrubber::new(Arc::clone(&admin.replica), Arc::clone(&admin.env.pool), cluster)),
        coordinator,
        registry: Arc::clone(&admin.registry),
        stats: command::new_stats(),
        slow_log: SlowLog::default(),
        hot_keys: Arc::clone(&admin.hot_keys),
        access_times: command::AccessTimes::new(
            admin.replica.clock().now().own_ms(),
            admin.agreement.current().topology().removed().count(),
        ),
        summary: command::SummaryCache::default(),
        latency: command::LatencyMonitor::default(),
        sentinel: command::Sentinel::new(Arc::clone(&admin.gossip)),
        scripts,
        channels: Arc::default(),
        pending_messages: PendingMessages::default(),
        was_channel_lookup_slow: false.into(),
        remote_replies: Arc::default(),
        long_commands: 0.into(),
        tracking: TrackingTable::default(),
        feeds: FeedInbox::new(Arc::clone(&admin.env.clock)),
        users: Arc::clone(&admin.users),
        monitors: Monitors::default(),
        tokens,
        levels,
        topology: Arc::clone(admin.agreement.current()),
        admin: Arc::clone(admin) as Arc<dyn Admin>,
    });
    users::follow_cluster(&services);
    Ok(services)
}

fn max_retained_wal_bytes(admin: &NodeAdmin, settings: &Settings) -> u64 {
    let limit = settings.bytes("wal-retention-max");
    match admin.env.disk.size_bytes(Path::new(settings.text("data"))) {
        Ok(size @ 1..) => limit.min(size / 20),
        // The disk does not report its size.
        _ => limit,
    }
}

fn coordinator(
    admin: &NodeAdmin,
    cluster: Option<Arc<Cluster>>,
    snapshots: Arc<Snapshots>,
) -> Result<Coordinator, Error> {
    let replica = Arc::clone(&admin.replica);
    let pool = Arc::clone(&admin.env.pool);
    let coordinator = match cluster {
        Some(cluster) => {
            let broadcaster = Box::new(Broadcasts::new(Arc::clone(&replica), Arc::clone(&cluster)));
            Coordinator::clustered(replica, pool, cluster, ClusterHooks { broadcaster, views: snapshots })?
        }
        None => Coordinator::new(replica, pool),
    };
    Ok(coordinator.with_client_memory(Arc::clone(&admin.buffers.memory)))
}

fn server_options(settings: &Settings, admin: &NodeAdmin) -> ServerOptions {
    let limits = ConnectionLimits {
        pair_bytes: settings.bytes("max-pair-bytes") as usize,
        query_bytes: settings.bytes("query-buffer-max") as usize,
    };
    ServerOptions {
        limits,
        buffers: Arc::clone(&admin.buffers),
        spill: Arc::clone(&admin.spill),
        durability: engine_options::durability(settings),
    }
}
