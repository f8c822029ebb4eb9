//! The node's implementation of [`Admin`], through which commands read status, change settings and request shutdown.
//!
//! Invariant: a change of settings is validated as a whole before any of it is applied. A later failure (the logger has
//! shut down) is reported, and the settings stay unchanged.
//! Lock order: the settings mutex is held while a change is applied; no callee takes it.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use annulus_base::types::{NodeNumber, PartitionId};
use annulus_config::{Change, ChangeError, OutputClass, Settings, ValueError};
use annulus_env::worker::WorkerRunner;
use annulus_env::{Env, Reactors};
use annulus_frontend::command::{Admin, EncodingLimits, RefusedReason, Setting, SettingRefused, Tunables, Users};
use annulus_frontend::command::{ClusterSettingChange, RedisSetting, SettingDrift};
use annulus_frontend::server::{BufferBudget, SpillFile};
use annulus_frontend::session::{ClientRegistry, OutputLimit};
use annulus_frontend::status::{
    ClusterStatus, HandshakeReport, HintsStatus, HotKeys, NodeIdentity, NodeStatus, Remedy, Warning,
};
use annulus_kv::coordinator::{Cluster, ExternalFuture};
use annulus_kv::gossip::Gossip;
use annulus_kv::hints::HintStore;
use annulus_kv::peer::Peers;
use annulus_kv::repair::AntiEntropyStats;
use annulus_kv::replica::Replica;
use annulus_kv::services::ScrubStats;
use annulus_kv::topology::{Agreement, MetadataListener, MetadataUpdate, MoveHistory};
use annulus_model::membership::ProtocolLevel;
use annulus_model::ring;
use annulus_storage::Options;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::autoscale::AutoscaleSettings;
use crate::cluster_settings::ClusterSettings;
use crate::fd_budget::FdBudget;
use crate::identity::check_levels;
use crate::logging::LogControl;
use crate::security::Security;
use crate::upgrade::Upgrade;
use crate::wiring::repair::RepairServices;
use crate::wiring::{members, quarantine};
use crate::{Ending, engine_options, handshakes, readiness, status, users};

/// The node's interface to commands.
pub(crate) struct NodeAdmin {
    pub(super) env: Env,
    pub(super) hot_keys: Arc<HotKeys>,
    pub(super) scrub_stats: Arc<ScrubStats>,
    pub(super) reactors: Arc<dyn Reactors>,
    pub(super) identity: NodeIdentity,
    pub(super) replica: Arc<Replica>,
    pub(super) agreement: Arc<Agreement>,
    pub(super) gossip: Arc<Gossip>,
    pub(super) peers: Arc<Peers>,
    pub(super) upgrade: Arc<Upgrade>,
    pub(super) security: Arc<Security>,
    pub(super) registry: Arc<ClientRegistry>,
    pub(super) buffers: Arc<BufferBudget>,
    pub(super) spill: Arc<SpillFile>,
    pub(super) runner: WorkerRunner,
    pub(super) started: Duration,
    pub(super) log: Option<LogControl>,
    pub(super) store: Options,
    fd_budget: FdBudget,
    repair: OnceLock<RepairServices>,
    pub(super) cluster: OnceLock<Arc<Cluster>>,
    pub(super) cluster_settings: ClusterSettings,
    tunables: Tunables,
    commands_per_second: AtomicU64,
    stop: Notify,
    /// Whether another process runs with this node's id and a later incarnation.
    has_duplicate: AtomicBool,
    /// Whether the node has closed its clients' connections in order to leave the cluster.
    pub(super) has_disconnected_clients: AtomicBool,
    pub(super) users: Arc<Users>,
    move_history: Mutex<MoveHistory>,
    settings: Mutex<Settings>,
}

/// Constructor arguments of a [`NodeAdmin`].
pub(super) struct AdminParts {
    pub(super) env: Env,
    pub(super) reactors: Arc<dyn Reactors>,
    pub(super) identity: NodeIdentity,
    pub(super) replica: Arc<Replica>,
    pub(super) agreement: Arc<Agreement>,
    pub(super) gossip: Arc<Gossip>,
    pub(super) peers: Arc<Peers>,
    pub(super) upgrade: Arc<Upgrade>,
    pub(super) security: Arc<Security>,
    pub(super) registry: Arc<ClientRegistry>,
    pub(super) buffers: Arc<BufferBudget>,
    pub(super) log: Option<LogControl>,
    pub(super) store: Options,
    pub(super) fd_budget: FdBudget,
}

impl NodeAdmin {
    pub(super) fn new(parts: AdminParts, settings: &Settings, users: Arc<Users>) -> Arc<Self> {
        let AdminParts {
            env,
            reactors,
            identity,
            replica,
            agreement,
            gossip,
            peers,
            upgrade,
            security,
            registry,
            buffers,
            log,
            store,
            fd_budget,
        } = parts;
        replica.changes().enable_events(settings.event_classes().is_enabled());
        Arc::new(NodeAdmin {
            runner: WorkerRunner::new(&env),
            spill: SpillFile::new(Arc::clone(&env.disk), engine_options::spill_options(settings, &store)),
            hot_keys: Arc::default(),
            scrub_stats: Arc::default(),
            started: env.clock.monotonic(),
            env,
            reactors,
            identity,
            replica,
            agreement,
            gossip,
            peers,
            upgrade,
            security,
            registry,
            buffers,
            log,
            store,
            fd_budget,
            repair: OnceLock::new(),
            cluster: OnceLock::new(),
            cluster_settings: ClusterSettings::new(settings),
            tunables: tunables(settings),
            commands_per_second: AtomicU64::new(0),
            stop: Notify::new(),
            has_duplicate: AtomicBool::new(false),
            has_disconnected_clients: AtomicBool::new(false),
            users,
            move_history: Mutex::default(),
            settings: Mutex::new(settings.clone()),
        })
    }

    /// Registers the hinted handoff and repair services. Called once, at startup.
    pub(super) fn set_repair(&self, repair: RepairServices) {
        drop(self.repair.set(repair));
    }

    /// Returns the hint store, if there is one.
    pub(super) fn hints(&self) -> Option<Arc<HintStore>> {
        self.repair.get().map(|repair| Arc::clone(&repair.hints))
    }

    /// Returns the current bandwidth limit for rebalancing, which changes over time.
    pub(super) fn move_bandwidth(&self) -> Option<Arc<AtomicU64>> {
        self.repair.get().map(|repair| Arc::clone(&repair.move_bandwidth))
    }

    /// Returns the anti-entropy statistics.
    pub(super) fn anti_entropy_stats(&self) -> Option<Arc<AntiEntropyStats>> {
        self.repair.get().map(|repair| Arc::clone(&repair.anti_entropy_stats))
    }

    /// Returns the status of hinted handoff and repair.
    pub(super) fn hints_status(&self) -> Option<HintsStatus> {
        self.repair.get().map(|repair| repair.status(self.replica.clock().hlc_now().wall_ms()))
    }

    /// Triggers hinted handoff to reachable members immediately.
    pub(super) fn deliver_hints(&self) {
        if let Some(repair) = self.repair.get() {
            repair.wake();
        }
    }

    /// Registers the cluster in which this node coordinates. Called once, at startup.
    pub(super) fn set_cluster(&self, cluster: Arc<Cluster>) {
        drop(self.cluster.set(cluster));
        // Cluster-wide values may have been applied already.
        self.apply_cluster_limits(&self.settings.lock());
    }

    fn apply_cluster_limits(&self, settings: &Settings) {
        if let Some((cluster, repair)) = self.cluster.get().zip(self.repair.get()) {
            cluster.set_limits(settings.duration("request-timeout"), settings.bytes("repair-bandwidth"));
            repair.limit_repair(settings.bytes("repair-bandwidth"));
        }
    }

    /// Requests shutdown because another process is using this node's id.
    pub(super) fn stop_as_duplicate(&self) {
        self.has_duplicate.store(true, Ordering::Release);
        self.stop.notify_one();
    }

    /// Waits until a client or a duplicate process causes a shutdown request.
    pub(super) async fn stop_requested(&self) -> Ending {
        self.stop.notified().await;
        if self.has_duplicate.load(Ordering::Acquire) { Ending::Twin } else { Ending::Asked }
    }

    /// Records which partitions are currently moving.
    pub(super) fn record_moves(&self) {
        let topology = self.agreement.current().topology();
        self.move_history.lock().observe(&topology, self.env.clock.wall_ms());
    }

    /// Returns the number of misplaced partitions, and the numbers of completed and cancelled moves.
    pub(super) fn rebalance_progress(&self) -> (u32, (u64, u64)) {
        self.record_moves();
        let topology = self.agreement.current().topology();
        let mut history = self.move_history.lock();
        (history.misplaced(&topology), history.counts())
    }

    /// Estimates how long rebalancing will still take.
    pub(super) fn rebalance_time_left(&self) -> Option<Duration> {
        let topology = self.agreement.current().topology();
        self.move_history.lock().time_left(&topology, self.env.clock.wall_ms())
    }

    /// Returns conditions that need an operator's attention and are not logged elsewhere.
    pub(super) fn warnings(&self) -> Vec<String> {
        let settings = self.current_settings();
        let mut warnings = status::logged_warnings(self, &settings);
        warnings.extend(self.cluster_settings.warnings().into_iter().chain(self.level_warning(&settings)));
        warnings.extend(self.cluster_settings.cache_warning(self));
        warnings.into_iter().map(|warning| warning.text).collect()
    }

    /// Returns a warning if the replication factor has been lowered below a default consistency level.
    fn level_warning(&self, settings: &Settings) -> Option<Warning> {
        let error = check_levels(settings, &self.agreement.current().topology()).err()?;
        Some(Warning { text: error.to_string(), remedy: Remedy::LowerLevel })
    }

    /// Returns a copy of the settings in effect.
    pub(super) fn current_settings(&self) -> Settings {
        self.settings.lock().clone()
    }

    /// Returns the autoscaling settings.
    pub(super) fn scaling_settings(&self) -> AutoscaleSettings {
        AutoscaleSettings::from_settings(&self.settings.lock())
    }

    /// Records the number of commands executed in the last second.
    pub(super) fn set_command_rate(&self, commands_per_second: u64) {
        self.commands_per_second.store(commands_per_second, Ordering::Relaxed);
    }

    /// Returns the number of commands executed in the last second.
    pub(super) fn command_rate(&self) -> u64 {
        self.commands_per_second.load(Ordering::Relaxed)
    }

    /// Applies `settings`. Only values that differ from `before` can cause a refusal.
    fn apply_settings(&self, settings: &Settings, before: &Settings) -> Result<(), String> {
        let clients = settings.count("max-clients");
        let has_changed = |name| settings.value(name) != before.value(name);
        if has_changed("max-clients") && clients > self.fd_budget.clients && clients > self.registry.limit() {
            let ceiling = self.fd_budget.clients;
            return Err(format!("the open-file limit allows {ceiling} clients; raise `ulimit -n` and restart"));
        }
        if has_changed("requirepass") {
            users::check_requirepass(&self.users)?;
        }
        if let Some(log) = self.log.as_ref().filter(|_| has_changed("log-level")) {
            log.set_level(settings.text("log-level"))?;
        }
        // It is never raised again, because lowering `max-clients` closes no connection.
        self.replica.engine().lower_open_tables_limit(self.fd_budget.open_tables(settings));
        self.registry.set_limit(clients.min(self.fd_budget.clients));
        let new = tunables(settings);
        let pairs = [
            (&self.tunables.slowlog_max_len, new.slowlog_max_len),
            (&self.tunables.latency_threshold_ms, new.latency_threshold_ms),
            (&self.tunables.keys_reply_max, new.keys_reply_max),
            (&self.tunables.idle_timeout_ms, new.idle_timeout_ms),
            (&self.tunables.busy_reply_ms, new.busy_reply_ms),
            (&self.tunables.event_classes, new.event_classes),
            (&self.tunables.tracking_max_keys, new.tracking_max_keys),
        ];
        pairs.into_iter().for_each(|(old, new)| old.store(new.into_inner(), Ordering::Relaxed));
        let switches = [
            (&self.tunables.shows_cluster, new.shows_cluster),
            (&self.tunables.is_sharded, new.is_sharded),
            (&self.tunables.orders_by_slot, new.orders_by_slot),
            (&self.tunables.exactly_once_updates, new.exactly_once_updates),
            (&self.tunables.replies_as_redis, new.replies_as_redis),
        ];
        switches.into_iter().for_each(|(old, new)| old.store(new.into_inner(), Ordering::Relaxed));
        self.replica.changes().enable_events(settings.event_classes().is_enabled());
        *self.tunables.latency_percentiles.lock() = new.latency_percentiles.into_inner();
        self.tunables.reply_limit.replace(new.reply_limit);
        self.tunables.message_limit.replace(new.message_limit);
        self.tunables.slowlog_slower_than_us.store(new.slowlog_slower_than_us.into_inner(), Ordering::Relaxed);
        self.users.configure(users::user_settings(settings));
        self.apply_cluster_limits(settings);
        if let Some(repair) = self.repair.get().filter(|_| has_changed("move-bandwidth")) {
            repair.limit_moves(settings.bytes("move-bandwidth"));
        }
        Ok(())
    }
}

impl Admin for NodeAdmin {
    fn identity(&self) -> &NodeIdentity {
        &self.identity
    }

    fn tunables(&self) -> &Tunables {
        &self.tunables
    }

    fn settings(&self) -> Vec<Setting> {
        let topology = self.agreement.current().topology();
        let settings = self.settings.lock();
        let shown = settings.iter().map(|(spec, value)| Setting {
            name: spec.name,
            value: match spec.name {
                "replicas" => topology.replicas_in(&self.identity.dc).to_string(),
                "placement" => topology.placement_name().to_owned(),
                _ => value.to_string(),
            },
            is_mutable: spec.change == Change::WhileRunning,
            is_secret: spec.is_secret,
        });
        let ignored = RedisSetting::ignored().map(|(name, kept_as, default)| {
            let value = settings.kept().iter().find(|(kept, _)| *kept == kept_as).map_or(default, |(_, value)| value);
            Setting { name, value: value.to_owned(), is_mutable: true, is_secret: false }
        });
        shown.chain(ignored).collect()
    }

    fn set_settings(&self, changes: &[(&str, &str)]) -> Result<(), SettingRefused> {
        let mut settings = self.settings.lock();
        let changed = settings.changed(changes);
        let changed = changed.map_err(|(name, error)| SettingRefused { name, reason: refusal_reason(error) })?;
        let tls = self.security.prepare(&changed, changes);
        tls.and_then(|tls| self.apply_settings(&changed, &settings).map(|()| self.security.apply(tls))).map_err(
            |what| {
                let name = changes.first().map_or("", |(name, _)| name).to_owned();
                SettingRefused { name, reason: RefusedReason::Failed(what) }
            },
        )?;
        *settings = changed;
        Ok(())
    }

    fn status(&self) -> NodeStatus {
        let settings = self.current_settings();
        let mut status = NodeStatus { commands_per_second: self.command_rate(), ..status::gather(self, &settings) };
        let unapplied = self.cluster_settings.warnings();
        status.unapplied_settings = unapplied.len();
        status.warnings.extend(unapplied.into_iter().chain(self.level_warning(&settings)));
        status.warnings.extend(self.cluster_settings.cache_warning(self));
        status
    }

    fn unready_reason(&self) -> Option<String> {
        readiness::unready_reason(self, &self.current_settings())
    }

    fn test_handshakes(self: Arc<Self>, stopping: BTreeSet<NodeNumber>) -> BoxFuture<'static, HandshakeReport> {
        Box::pin(async move { handshakes::test_for_check(&self, &stopping).await })
    }

    fn cluster(&self) -> ClusterStatus {
        status::cluster(self)
    }

    fn propose_changes(&self, changes: Vec<ring::TopologyChange>) -> ExternalFuture {
        let (agreement, gossip) = (Arc::clone(&self.agreement), Arc::clone(&self.gossip));
        Box::pin(async move {
            let changes_settings = changes.iter().any(ring::TopologyChange::changes_settings);
            if changes_settings {
                gossip.wait_for_founders(&agreement.current().topology()).await;
            }
            members::propose_all(Arc::clone(&agreement), changes).await?;
            if changes_settings {
                agreement.wait_for_adoption().await;
            }
            Ok(())
        })
    }

    fn update_metadata(&self, update: MetadataUpdate) -> ExternalFuture {
        let (agreement, gossip) = (Arc::clone(&self.agreement), Arc::clone(&self.gossip));
        Box::pin(async move {
            gossip.wait_for_founders(&agreement.current().topology()).await;
            agreement.update_metadata(update).await
        })
    }

    fn watch_metadata(&self, listener: MetadataListener) {
        self.agreement.watch_metadata(listener);
    }

    fn cluster_settings(&self) -> Vec<(String, String)> {
        self.cluster_settings.values()
    }

    fn change_cluster_settings(&self, changes: Vec<ClusterSettingChange>) -> ExternalFuture {
        self.update_metadata(self.cluster_settings.update(changes))
    }

    fn setting_drift(&self) -> Vec<(String, SettingDrift)> {
        self.cluster_settings.drift(self)
    }

    fn protocol_level(&self) -> ProtocolLevel {
        self.upgrade.level()
    }

    fn finalize_upgrade(&self) -> ExternalFuture {
        Box::pin(Arc::clone(&self.upgrade).finalize())
    }

    fn override_quarantine(&self, is_forced: bool) -> ExternalFuture {
        Box::pin(quarantine::skip_comparison(Arc::clone(&self.replica), self.cluster.get().cloned(), is_forced))
    }

    fn move_history(&self) -> MoveHistory {
        self.record_moves();
        self.move_history.lock().clone()
    }

    fn synced_ms(&self, partition: PartitionId) -> Option<u64> {
        self.repair.get()?.synced_ms(partition)
    }

    fn gossip_view(&self) -> Arc<annulus_kv::gossip::GossipView> {
        self.gossip.view()
    }

    fn tls_port(&self, node: annulus_base::types::NodeId) -> Option<u16> {
        Some(u16::from_le_bytes(self.gossip.value(node, annulus_model::membership::Key::TLS_PORT)?.try_into().ok()?))
    }

    fn shut_down(&self) {
        self.stop.notify_one();
    }
}

fn output_limit([hard, soft, seconds]: OutputClass) -> OutputLimit {
    OutputLimit { hard_bytes: hard.into(), soft_bytes: soft.into(), soft_ms: seconds.saturating_mul(1000).into() }
}

fn tunables(settings: &Settings) -> Tunables {
    let limits = settings.output_limits("client-output-buffer-limit");
    let encoding_limits = EncodingLimits::default();
    let configured = settings.kept().iter().filter_map(|(name, value)| EncodingLimits::parse(name, value)?.ok());
    configured.for_each(|limit| encoding_limits.set(limit));
    Tunables {
        shows_cluster: (settings.text("cluster-mode") != "no").into(),
        is_sharded: (settings.text("cluster-mode") == "sharded").into(),
        sentinel_port: settings.sentinel_port(),
        slowlog_slower_than_us: settings.number("slowlog-log-slower-than").into(),
        slowlog_max_len: settings.count("slowlog-max-len").into(),
        latency_threshold_ms: settings.count("latency-monitor-threshold").into(),
        keys_reply_max: settings.count("keys-reply-max").into(),
        encoding_limits,
        idle_timeout_ms: (settings.count("timeout") * 1000).into(),
        busy_reply_ms: settings.count("busy-reply-threshold").into(),
        script_memory_bytes: settings.bytes("script-memory-max") as usize,
        reply_limit: output_limit(limits.normal),
        message_limit: output_limit(limits.pubsub),
        event_classes: u64::from(settings.event_classes().0).into(),
        tracking_max_keys: settings.count("tracking-table-max-keys").into(),
        orders_by_slot: (settings.text("ordering") == "slot").into(),
        exactly_once_updates: (settings.text("exactly-once-updates") == "yes").into(),
        latency_percentiles: Mutex::new(settings.latency_percentiles()),
        replies_as_redis: (settings.text("redis-replies") == "yes").into(),
    }
}

/// Translates a rejected change into the wording that Redis uses.
pub(super) fn refusal_reason(error: ChangeError) -> RefusedReason {
    match error {
        ChangeError::Unknown => RefusedReason::Unknown,
        ChangeError::AtStart => RefusedReason::Immutable,
        ChangeError::Unfit(what) => RefusedReason::InvalidValue(what),
        ChangeError::Value(value_error) => RefusedReason::InvalidValue(match value_error {
            ValueError::NotANumber => "argument couldn't be parsed into an integer".into(),
            ValueError::OutOfRange(min, max) => format!("argument must be between {min} and {max} inclusive"),
            ValueError::NotAChoice(words) => {
                format!("argument(s) must be one of the following: {}", words.join(", "))
            }
            ValueError::Malformed(kind) => format!("argument must be {kind}"),
        }),
    }
}
