//! The report from which INFO and the metrics are rendered.

use std::sync::Arc;

use annulus_kv::coordinator::ClusterStats;
use annulus_kv::services::BackupStats;
use annulus_model::ring::Topology;

use crate::session::{Channels, SessionLevels, TrackingStats};
use crate::status::{NodeIdentity, NodeStatus, Stats};

/// Everything that INFO and the metrics show of a node at one moment.
pub(crate) struct StatusReport<'a> {
    /// The node's identity.
    pub identity: &'a NodeIdentity,
    /// Its current state.
    pub status: NodeStatus,
    /// Its command statistics.
    pub stats: &'a Stats,
    /// The percentiles that INFO shows of each command, if it shows any latencies.
    pub latency_percentiles: Option<Vec<f64>>,
    /// Its current topology.
    pub topology: Arc<Topology>,
    /// Counters of quorum operations; `None` on a standalone node.
    pub cluster: Option<&'a ClusterStats>,
    /// The registrations of blocked clients that it holds as a leader.
    pub wakeup_registrations: usize,
    /// The number of times that a blocked client of this node was woken.
    pub client_wakeups: u64,
    /// The transaction logs that hold locks on it.
    pub lock_holders: usize,
    /// The commands that it has run on a thread of their own.
    pub long_commands: u64,
    /// Bytes that they have written to new chunk sets.
    pub built_bytes: u64,
    /// Bytes of the values that clients have sent as uploads.
    pub uploaded_bytes: u64,
    /// The replies that are being streamed from its snapshots.
    pub streamed_replies: usize,
    /// The number of scripts in its cache.
    pub cached_scripts: usize,
    /// The INFO fields about function libraries.
    pub functions: [(&'static str, usize); 4],
    /// Its part in cluster backups.
    pub backups: BackupStats,
    /// The default consistency levels.
    pub levels: SessionLevels,
    /// Pub/sub subscriptions.
    pub channels: &'a Channels,
    /// Client-side caching.
    pub tracking: TrackingStats,
    /// The number of keyspace events that it has published to its subscribers.
    pub keyspace_events: u64,
    /// Whether the node presents itself to clients as a Redis Cluster.
    pub shows_cluster: bool,
    /// Whether the report is for a client of the Sentinel port.
    pub shows_sentinel: bool,
    /// Its wall clock, in milliseconds since the Unix epoch.
    pub now_ms: u64,
}
