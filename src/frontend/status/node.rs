//! A snapshot of a node's state, as INFO and the metrics show it.
//!
//! It consists of plain values, gathered by the composition root. Command counters are kept separately, in
//! [`crate::status::Stats`].

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use annulus_base::types::{Database, NodeId, NodeNumber};
use annulus_kv::gossip::{self, GossipView};
use annulus_kv::hints::{HintStats, HintUsage};
use annulus_kv::peer;
use annulus_model::membership::Liveness;
use annulus_model::ring::{Member, Topology};
use annulus_storage as storage;

use crate::session::PauseState;
use crate::status::{Redundancy, ScalingStatus, UpgradeStatus, Warning};

/// A snapshot of a node's state.
#[derive(Clone, Debug, Default)]
pub struct NodeStatus {
    /// Time since the start.
    pub uptime: Duration,
    /// Resource usage of the process.
    pub process: ProcessStatus,
    /// Client connections.
    pub connections: ConnectionStatus,
    /// Commands executed in the last second.
    pub commands_per_second: u64,
    /// Keys removed by expiry since the start.
    pub expired_keys: u64,
    /// The state of cache mode.
    pub eviction: annulus_kv::replica::EvictionStats,
    /// The policy by which keys are evicted now.
    pub eviction_policy: String,
    /// Keys that gained siblings on this node since the start.
    pub siblings: u64,
    /// Keys on this node whose siblings were resolved to one value, or none, since the start.
    pub siblings_resolved: u64,
    /// The largest number of node incarnations in the context of any key written here.
    pub max_key_incarnations: u64,
    /// Databases that have keys.
    pub keyspace: Vec<KeyspaceStatus>,
    /// Memory that is bounded by settings.
    pub budgets: Vec<MemoryBudget>,
    /// The store.
    pub store: StoreStatus,
    /// Membership counts and gossip counters.
    pub gossip: gossip::GossipMetrics,
    /// Background workers: the name of each, and its state as `field=value,..`.
    pub workers: Vec<(&'static str, String)>,
    /// The cluster, as this node sees it.
    pub cluster: ClusterStatus,
    /// Connections to the other members.
    pub peers: Vec<peer::PeerStatus>,
    /// TLS and the cluster secrets.
    pub security: crate::status::SecurityStatus,
    /// Hinted handoff and anti-entropy; `None` on a standalone node.
    pub hints: Option<HintsStatus>,
    /// Set if the data was salvaged or restored from a copy: the cause, and its wall time in milliseconds.
    pub last_recovery: Option<(&'static str, u64)>,
    /// Why the node cannot accept writes, if it has failed.
    pub failure: Option<String>,
    /// Whether the node accepts new values.
    pub is_writable: bool,
    /// The partitions of the ring: their availability and rebalancing.
    pub partitions: PartitionStatus,
    /// The maximum allowed clock skew (`max-clock-skew`).
    pub max_skew: Duration,
    /// The maximum age of a hint (`hints-max-age`).
    pub hints_max_age: Duration,
    /// Reasons why the node temporarily refuses reads or writes, one sentence each.
    pub refusals: Vec<Warning>,
    /// Problems that need an operator's attention although all clients are served, one sentence each.
    pub warnings: Vec<Warning>,
    /// Conditions that may be intended, or last for long. They fail neither a probe nor a check that is not strict.
    pub advisories: Vec<Warning>,
    /// The replicas that keys have in each data centre.
    pub redundancy: Vec<Redundancy>,
    /// Cluster-wide settings that this node cannot apply.
    pub unapplied_settings: usize,
    /// The protocol level, and what keeps it from rising.
    pub upgrade: UpgradeStatus,
    /// Node load and the desired number of nodes.
    pub scaling: ScalingStatus,
}

impl NodeStatus {
    /// Whether the node accepts reads and writes.
    #[must_use]
    pub(crate) fn is_healthy(&self) -> bool {
        self.failure.is_none() && self.refusals.is_empty() && self.cluster.is_member
    }
}

/// The partitions of the ring, as one node sees them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PartitionStatus {
    /// Number of partitions.
    pub count: usize,
    /// Partitions with too few reachable replicas for QUORUM.
    pub without_quorum: usize,
    /// Partitions that are being moved to other nodes.
    pub moving: usize,
    /// Partitions that are not yet on their target nodes, whether or not they are moving.
    pub to_move: u32,
    /// Estimated bytes to transfer until rebalancing is complete.
    pub to_move_bytes: u64,
    /// Estimated time until then.
    pub time_left: Option<Duration>,
    /// Moves completed since the start.
    pub completed: u64,
    /// Moves cancelled since the start.
    pub cancelled: u64,
}

/// Counters that only grow while the process runs. INFO reports them relative to the last `CONFIG RESETSTAT`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Totals {
    /// Connections accepted.
    pub connections_received: u64,
    /// Connections rejected at the limit.
    pub connections_rejected: u64,
    /// Connections closed for too much pending output.
    pub closed_at_output_limit: u64,
    /// Bytes received.
    pub received_bytes: u64,
    /// Bytes sent.
    pub sent_bytes: u64,
    /// Keys that were evicted.
    pub evicted_keys: u64,
    /// Keys that expired.
    pub expired_keys: u64,
}

impl Totals {
    /// Returns the increase since `before`.
    #[must_use]
    pub(crate) fn since(self, before: Totals) -> Totals {
        Totals {
            connections_received: self.connections_received.saturating_sub(before.connections_received),
            connections_rejected: self.connections_rejected.saturating_sub(before.connections_rejected),
            closed_at_output_limit: self.closed_at_output_limit.saturating_sub(before.closed_at_output_limit),
            received_bytes: self.received_bytes.saturating_sub(before.received_bytes),
            sent_bytes: self.sent_bytes.saturating_sub(before.sent_bytes),
            evicted_keys: self.evicted_keys.saturating_sub(before.evicted_keys),
            expired_keys: self.expired_keys.saturating_sub(before.expired_keys),
        }
    }
}

impl NodeStatus {
    /// Returns the monotonic counters.
    #[must_use]
    pub(crate) fn totals(&self) -> Totals {
        Totals {
            connections_received: self.connections.received,
            connections_rejected: self.connections.rejected,
            closed_at_output_limit: self.connections.closed_at_output_limit,
            received_bytes: self.connections.received_bytes,
            sent_bytes: self.connections.sent_bytes,
            evicted_keys: self.eviction.evicted_keys,
            expired_keys: self.expired_keys,
        }
    }
}

/// The cluster, as one node sees it.
#[derive(Clone, Debug, Default)]
pub struct ClusterStatus {
    /// Whether the node is a member of its current topology.
    pub is_member: bool,
    /// The gossip view of the members.
    pub view: Arc<GossipView>,
    /// Hinted records pending for each member, on this node and on the others as last reported.
    pub pending_hints: BTreeMap<NodeNumber, u64>,
}

/// A member's health, as shown to operators.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum MemberHealth {
    /// Heard from recently, and reachable from this node.
    Up,
    /// Heard from recently, but not reachable from this node.
    Unreachable,
    /// Reported silent, but by too few members to count as down.
    Suspected,
    /// Reported silent by several members.
    Down,
}

impl MemberHealth {
    /// Returns the name shown to operators.
    #[must_use]
    pub(crate) fn name(self) -> &'static str {
        match self {
            MemberHealth::Up => "up",
            MemberHealth::Unreachable => "unreachable",
            MemberHealth::Suspected => "suspected",
            MemberHealth::Down => "down",
        }
    }
}

impl ClusterStatus {
    /// Returns the health of `node`.
    #[must_use]
    pub(crate) fn state(&self, node: NodeId) -> MemberHealth {
        match self.view.node(node).map(|known| (&known.liveness, known.is_reachable)) {
            Some((Liveness::Up, true)) => MemberHealth::Up,
            Some((Liveness::Up, false)) | None => MemberHealth::Unreachable,
            Some((Liveness::Suspected(_), _)) => MemberHealth::Suspected,
            Some((Liveness::Down(_), _)) => MemberHealth::Down,
        }
    }

    /// Returns the members of `topology` that are down.
    #[must_use]
    pub(crate) fn down(&self, topology: &Topology) -> BTreeSet<NodeNumber> {
        let is_down = |member: &&Member| self.state(member.id) == MemberHealth::Down;
        topology.members().iter().filter(is_down).map(|member| member.number).collect()
    }

    /// Returns the members of `topology` that have not heard from `node` recently, sorted by name.
    #[must_use]
    pub(crate) fn accusers<'a>(&self, node: NodeId, topology: &'a Topology) -> Vec<&'a Member> {
        match self.view.liveness(node) {
            Some(Liveness::Suspected(accusers) | Liveness::Down(accusers)) => {
                let mut named: Vec<&Member> =
                    accusers.iter().filter_map(|accuser| topology.member_by_id(*accuser)).collect();
                named.sort_by_key(|member| &member.name);
                named
            }
            Some(Liveness::Up) | None => Vec::new(),
        }
    }

    /// Returns how many milliseconds `member` finds its clock ahead of the others, or zero if the skew is within the
    /// limit.
    #[must_use]
    pub(crate) fn clock_off_ms(&self, member: &Member) -> i64 {
        self.view.node(member.id).and_then(|known| known.clock_skew_ms).unwrap_or(0)
    }

    /// Returns the number of hinted records pending for `member` on all nodes.
    #[must_use]
    pub(crate) fn hints_for(&self, member: &Member) -> u64 {
        self.pending_hints.get(&member.number).copied().unwrap_or(0)
    }

    /// Returns whether `member` requires a client password: `yes`, `no`, or an empty string if it has not reported
    /// that.
    #[must_use]
    pub(crate) fn requires_password(&self, member: &Member) -> &'static str {
        match self.view.node(member.id).and_then(|known| known.measurements.asks_password) {
            Some(true) => "yes",
            Some(false) => "no",
            None => "",
        }
    }

    /// Returns the number of hinted records that `member` stores for others, as last reported.
    #[must_use]
    pub(crate) fn hints_kept_by(&self, member: &Member) -> u64 {
        let reported = self.view.node(member.id).and_then(|known| known.measurements.hints.as_ref());
        reported.map_or(0, |hints| hints.records)
    }

    /// Returns the number of members that this node cannot reach.
    #[must_use]
    pub(crate) fn unreachable(&self) -> usize {
        self.view.nodes().filter(|(_, known)| !known.is_reachable).count()
    }
}

/// The state of hinted handoff and anti-entropy.
#[derive(Clone, Debug, Default)]
pub struct HintsStatus {
    /// The current state of the hint store.
    pub store: HintStats,
    /// The wall time against which hint ages are measured.
    pub now_ms: u64,
    /// Hints delivered since the start.
    pub delivered: u64,
    /// Bytes sent to deliver them.
    pub sent_bytes: u64,
    /// Records that members refused.
    pub refused: u64,
    /// Handoff messages that failed.
    pub failed: u64,
    /// Anti-entropy with other members.
    pub anti_entropy: AntiEntropyStatus,
}

/// The progress of anti-entropy.
#[derive(Clone, Debug, Default)]
pub struct AntiEntropyStatus {
    /// Partitions still to be compared, for each member that has any.
    pub pending: BTreeMap<NodeNumber, u64>,
    /// The estimated time until a local loss of data is repaired.
    pub repair_time_left: Option<Duration>,
    /// For each member, the seconds since its replicas were last known to be in sync with this node's, for the stalest
    /// partition.
    pub in_sync_seconds: BTreeMap<NodeNumber, f64>,
    /// The time in milliseconds as of which all local partitions are in sync. Zero if one never was, and `None` if none
    /// is compared.
    pub synced_ms: Option<u64>,
    /// The longest time that a partition has waited to be found in sync on all its replicas.
    pub synced_age: Duration,
    /// Partitions that have waited for more than ten minutes.
    pub overdue_partitions: usize,
    /// Comparisons of one partition with one member since the start.
    pub partitions_compared: u64,
    /// Records that this node was missing.
    pub received: u64,
    /// Records that other members were missing.
    pub sent: u64,
    /// Bytes of responses received.
    pub received_bytes: u64,
    /// Bytes of requests and records sent.
    pub sent_bytes: u64,
    /// Bytes read, sent or merged for rebalancing.
    pub moved_bytes: u64,
    /// Bytes of copied records that were stored without the WAL.
    pub ingested_bytes: u64,
    /// The rebalancing rate limit in bytes per second; 0 if there is none.
    pub move_bandwidth: u64,
}

impl HintsStatus {
    /// Returns the number of records or hints dropped before delivery, by reason.
    #[must_use]
    pub(crate) fn dropped(&self) -> [(&'static str, u64); 3] {
        [("age", self.store.aged), ("overflow", self.store.overflowed), ("stranger", self.store.non_members)]
    }

    /// Returns an upper bound on the age of the oldest hint in `held`, in seconds.
    #[must_use]
    pub(crate) fn age_seconds(&self, held: &HintUsage) -> u64 {
        if held.count == 0 { 0 } else { self.now_ms.saturating_sub(held.oldest_ms) / 1000 }
    }
}

/// Resource usage of the process, as the operating system reports it.
#[derive(Clone, Copy, Debug, Default)]
pub struct ProcessStatus {
    /// The process ID.
    pub pid: u32,
    /// Resident memory, in bytes.
    pub resident_bytes: u64,
    /// Peak resident memory, in bytes.
    pub resident_peak_bytes: u64,
    /// CPU time in user mode.
    pub cpu_user: Duration,
    /// CPU time in the kernel.
    pub cpu_system: Duration,
    /// Open file descriptors.
    pub open_files: u64,
    /// The limit on open file descriptors.
    pub open_files_limit: u64,
}

/// Statistics of the spill file.
#[derive(Clone, Copy, Debug, Default)]
pub struct SpillStatus {
    /// Space in use.
    pub used_bytes: u64,
    /// Total bytes written.
    pub written_bytes: u64,
    /// Connections closed because it had no room or failed.
    pub closed: u64,
}

/// Statistics of client connections.
#[derive(Clone, Copy, Debug, Default)]
pub struct ConnectionStatus {
    /// Open connections.
    pub count: u64,
    /// Connections that are blocked in a blocking command.
    pub blocked: u64,
    /// Connections with subscriptions.
    pub subscribed: u64,
    /// Connections that watch keys.
    pub watching: u64,
    /// The state of `CLIENT PAUSE`.
    pub pause: PauseState,
    /// Whether that pause is in effect.
    pub is_paused: bool,
    /// Whether new connections are being rejected.
    pub is_at_limit: bool,
    /// The connection limit.
    pub limit: u64,
    /// Connections accepted since the start.
    pub received: u64,
    /// Connections rejected at the limit.
    pub rejected: u64,
    /// Connections closed for stalling while the buffer budget was full.
    pub closed_stalled: u64,
    /// The spill file.
    pub spill: SpillStatus,
    /// Reservations for reads, sessions and transactions.
    pub memory: annulus_kv::coordinator::ClientMemoryStats,
    /// Connections closed for too much pending output.
    pub closed_at_output_limit: u64,
    /// Total bytes received.
    pub received_bytes: u64,
    /// Total bytes sent.
    pub sent_bytes: u64,
    /// Largest unexecuted input of a connection, in bytes.
    pub largest_input_bytes: u64,
    /// Largest undelivered output of a connection, in bytes.
    pub largest_output_bytes: u64,
}

/// A database's keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KeyspaceStatus {
    /// The database.
    pub database: Database,
    /// Its keys, including expired ones that have not been reaped yet.
    pub keys: u64,
    /// Keys with a TTL.
    pub expires: u64,
}

/// A memory budget that a setting limits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MemoryBudget {
    /// Its purpose, in lower case with underscores.
    pub name: &'static str,
    /// Bytes in use.
    pub used: u64,
    /// Bytes allowed.
    pub limit: u64,
}

/// The store on disk.
#[derive(Clone, Debug, Default)]
pub struct StoreStatus {
    /// The durability mode: `sync`, `everysec` or `none`.
    pub durability: &'static str,
    /// Bytes appended to the WAL since the data directory was created.
    pub log_bytes: u64,
    /// Bytes of the WAL known to be durable.
    pub log_durable_bytes: u64,
    /// Free bytes on the data directory's filesystem.
    pub disk_free_bytes: u64,
    /// Size of that filesystem.
    pub disk_size_bytes: u64,
    /// Whether the store accepts values: it has not failed, and the disk has space.
    pub accepts_writes: bool,
    /// The engine at this moment.
    pub stats: storage::Stats,
    /// Engine figures as name and value. Names are in lower case with underscores and end in their unit.
    pub engine: Vec<(&'static str, u64)>,
    /// The last error of background work or of a sync, or of a table that could not be read.
    pub last_error: Option<String>,
    /// One sentence for each unreadable SSTable, naming the file, and one for all damaged collections.
    pub damage: Vec<String>,
    /// The scrub.
    pub scrub: ScrubStatus,
}

/// What the scrub has done and found.
#[derive(Clone, Copy, Debug, Default)]
pub struct ScrubStatus {
    /// Bytes read since the start.
    pub read_bytes: u64,
    /// When the last pass ended, in milliseconds since the Unix epoch; 0 if none has.
    pub finished_ms: u64,
    /// Large collections that are damaged now.
    pub damaged_collections: u64,
}
