//! The interface from commands to the node: identity, settings, status, topology changes and shutdown.
//!
//! The `node` module implements [`Admin`]; commands see nothing else of the higher layers. [`Tunables`] are the
//! settings that hot paths read. They are plain atomics, so reading one takes no lock and no call.
//!
//! Naming, parsing and storing settings is done in `config`, and gathering the status in `node`.

use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering};

use annulus_base::types::{NodeNumber, PartitionId};
use annulus_kv::coordinator::ExternalFuture;
use annulus_kv::gossip::GossipView;
use annulus_kv::topology::{MetadataListener, MetadataUpdate, MoveHistory};
use annulus_model::membership::ProtocolLevel;
use annulus_model::ring::TopologyChange;
use annulus_resp::Digits;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::command::events::EventClasses;
use crate::command::keys::encoding::EncodingLimits;
use crate::session::OutputLimit;
use crate::status::{ClusterStatus, HandshakeReport, NodeIdentity, NodeStatus};

/// The services that the node provides to commands.
pub trait Admin: Send + Sync {
    /// Returns the facts about this node that do not change while it runs.
    fn identity(&self) -> &NodeIdentity;
    /// Returns the settings that are read while commands run.
    fn tunables(&self) -> &Tunables;
    /// Returns every setting with its current value, including secret ones, in the order of the configuration file.
    fn settings(&self) -> Vec<Setting>;
    /// Applies all `changes` (name, value), or none of them.
    ///
    /// # Errors
    /// The first setting that cannot be changed, with the reason.
    fn set_settings(&self, changes: &[(&str, &str)]) -> Result<(), SettingRefused>;
    /// Returns a snapshot of the node. Takes up to a millisecond, so it is meant for INFO and metrics, not for hot
    /// paths.
    fn status(&self) -> NodeStatus;
    /// Returns why the node does not serve clients or does not count towards its quorums, or `None` if it does both.
    fn unready_reason(&self) -> Option<String>;
    /// Makes the new handshakes of a check, which asks whether the nodes `stopping` can stop if there are any. Failures are
    /// among the node's warnings afterwards.
    fn test_handshakes(self: Arc<Self>, stopping: BTreeSet<NodeNumber>) -> BoxFuture<'static, HandshakeReport>;
    /// Returns a snapshot of the cluster. Cheap enough for commands that clients poll.
    fn cluster(&self) -> ClusterStatus;
    /// Proposes `changes` to the cluster in order, starting when the result is awaited. Completes once all are in
    /// effect.
    fn propose_changes(&self, changes: Vec<TopologyChange>) -> ExternalFuture;
    /// Applies `update` atomically to the cluster-wide metadata, starting when the result is awaited. Completes once
    /// the change is durable and every responsive member has run its listeners. Also works on a standalone node.
    fn update_metadata(&self, update: MetadataUpdate) -> ExternalFuture;
    /// Calls `listener` with the cluster-wide metadata at once, and again whenever it changes. Register it at startup,
    /// before clients are served.
    fn watch_metadata(&self, listener: MetadataListener);
    /// Returns the name and value of each cluster-wide setting.
    fn cluster_settings(&self) -> Vec<(String, String)>;
    /// Makes all `changes` on all nodes, or none of them. Completes like [`Admin::update_metadata`].
    fn change_cluster_settings(&self, changes: Vec<ClusterSettingChange>) -> ExternalFuture;
    /// Returns the cluster-wide settings that members do not follow, each with the member's name.
    fn setting_drift(&self) -> Vec<(String, SettingDrift)>;
    /// Returns the protocol level in use, which a standalone node has too. Cheap enough for every command.
    fn protocol_level(&self) -> ProtocolLevel;
    /// Raises the cluster to this release's protocol level, starting when the result is awaited. Fails unless all members
    /// are known to support it.
    fn finalize_upgrade(&self) -> ExternalFuture;
    /// Ends this node's quarantine for the partitions that have an unreachable replica, or for all if `is_forced`,
    /// starting when the result is awaited.
    fn override_quarantine(&self, is_forced: bool) -> ExternalFuture;
    /// Returns the partition moves that this node has observed.
    fn move_history(&self) -> MoveHistory;
    /// Returns the time in milliseconds up to which the local replica of `partition` is known to be in sync with all others,
    /// if it is compared with any.
    fn synced_ms(&self, partition: PartitionId) -> Option<u64>;
    /// Returns what gossip knows of the members. Never blocks.
    fn gossip_view(&self) -> Arc<GossipView>;
    /// Returns the port at which `node` serves TLS clients, if it has a separate one.
    fn tls_port(&self, node: annulus_base::types::NodeId) -> Option<u16>;
    /// Starts a graceful shutdown, as SIGTERM does: pending replies are still sent. Returns immediately.
    fn shut_down(&self);
}

/// Settings that are read while commands run. Only `CONFIG SET` changes the mutable ones.
#[derive(Debug)]
pub struct Tunables {
    /// `cluster-mode`: whether the node presents itself to clients as a Redis Cluster.
    pub shows_cluster: AtomicBool,
    /// Whether `cluster-mode` is `sharded`. It may change between a command's plan and its finish.
    pub is_sharded: AtomicBool,
    /// `sentinel-port`. Never changes.
    pub sentinel_port: Option<u16>,
    /// `slowlog-log-slower-than`: microseconds; 0 logs every command, a negative number none.
    pub slowlog_slower_than_us: AtomicI64,
    /// `slowlog-max-len`: the number of entries kept.
    pub slowlog_max_len: AtomicU64,
    /// `latency-monitor-threshold`: milliseconds; 0 records nothing.
    pub latency_threshold_ms: AtomicU64,
    /// `keys-reply-max`: the maximum number of keys that `KEYS` returns.
    pub keys_reply_max: AtomicU64,
    /// `busy-reply-threshold`: milliseconds that a script may block writers before they get a BUSY error; 0 means
    /// never.
    pub busy_reply_ms: AtomicU64,
    /// `script-memory-max`: the bytes that scripts may use per thread. Never changes.
    pub script_memory_bytes: usize,
    /// `client-output-buffer-limit` for normal clients.
    pub reply_limit: OutputLimit,
    /// `client-output-buffer-limit` for pub/sub clients.
    pub message_limit: OutputLimit,
    /// The thresholds of Redis's compact collection encodings.
    pub encoding_limits: EncodingLimits,
    /// `timeout`: milliseconds after which an idle connection is closed; 0 means never.
    pub idle_timeout_ms: AtomicU64,
    /// `notify-keyspace-events`, as the bits of [`EventClasses`].
    pub event_classes: AtomicU64,
    /// `tracking-table-max-keys`; 0 means no limit.
    pub tracking_max_keys: AtomicU64,
    /// Whether `ordering` is `slot`.
    pub orders_by_slot: AtomicBool,
    /// `exactly-once-updates`.
    pub exactly_once_updates: AtomicBool,
    /// `redis-replies`.
    pub replies_as_redis: AtomicBool,
    /// `latency-tracking-info-percentiles`, or `None` if `latency-tracking` is off.
    pub latency_percentiles: Mutex<Option<Vec<f64>>>,
}

impl Tunables {
    /// `redis-replies`.
    pub(crate) fn replies_as_redis(&self) -> bool {
        self.replies_as_redis.load(Ordering::Relaxed)
    }

    /// How doubles are written.
    pub(crate) fn digits(&self) -> Digits {
        if self.replies_as_redis() { Digits::Shortest } else { Digits::Seventeen }
    }

    /// Whether the node presents itself to clients as a Redis Cluster.
    pub(crate) fn shows_cluster(&self) -> bool {
        self.shows_cluster.load(Ordering::Relaxed)
    }

    /// Whether the node answers for its shard only.
    pub(crate) fn is_sharded(&self) -> bool {
        self.is_sharded.load(Ordering::Relaxed)
    }

    /// Returns the keyspace events that are enabled.
    pub(crate) fn event_classes(&self) -> EventClasses {
        EventClasses(self.event_classes.load(Ordering::Relaxed) as u32)
    }
}

/// A setting and its current value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Setting {
    /// Its name, kebab-case.
    pub name: &'static str,
    /// Its value, in the form that `CONFIG SET` and flags accept.
    pub value: String,
    /// Whether `CONFIG SET` may change it.
    pub is_mutable: bool,
    /// Whether `CONFIG GET` hides it from clients.
    pub is_secret: bool,
}

/// The name of a setting and its new cluster-wide value. `None` returns each node to its own configuration.
pub type ClusterSettingChange = (String, Option<String>);

/// A cluster-wide setting that a node does not follow. Nodes gossip these, encoded with postcard.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SettingDrift {
    /// The name of the setting.
    pub name: String,
    /// The value that the node uses; empty if its release has no such runtime setting.
    pub value: String,
    /// Why it does not use the cluster's value.
    pub reason: String,
}

/// Why settings were not changed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SettingRefused {
    /// The name of the setting.
    pub name: String,
    /// Why it was refused.
    pub reason: RefusedReason,
}

/// Why a setting could not be changed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RefusedReason {
    /// There is no such setting.
    Unknown,
    /// It can only be changed by a restart.
    Immutable,
    /// The value is invalid. Contains a description of the valid values.
    InvalidValue(String),
    /// The value is valid, but could not be applied.
    Failed(String),
}

impl fmt::Display for RefusedReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            RefusedReason::Unknown => "there is no such setting",
            RefusedReason::Immutable => "can't set immutable config",
            RefusedReason::InvalidValue(what) | RefusedReason::Failed(what) => what,
        })
    }
}
