//! The definitions of all metrics, grouped by topic, in output order.
//!
//! Help texts are for people who have never seen Annulus: they say what the number counts and, where useful, what is
//! normal. Units are seconds, bytes and ratios. A metric released under another name or unit stays, and its help names
//! its successor.

use crate::metrics::declare::{counter, gauge, histogram};
use crate::metrics::{Metric, MetricGroup};

/// Declares metrics by topic, and the list of all topics.
macro_rules! topics {
    ($($title:literal { $($name:ident = $metric:expr;)* })*) => {
        $($(#[doc = concat!("See its help: `", stringify!($metric), "`.")] pub static $name: Metric = $metric;)*)*
        /// All metric groups.
        pub static TOPICS: &[MetricGroup] = &[$(MetricGroup { title: $title, metrics: &[$(&$name),*] }),*];
    };
}

topics! {
    "Node" {
        NODE = gauge(
            "annulus_node_info",
            &["version", "node_id", "name", "zone", "dc"],
            "Always 1. The labels identify the node."
        );
        HEALTHY = gauge(
            "annulus_healthy",
            &[],
            "1 if this node accepts reads and writes, otherwise 0. /health gives the reason."
        );
        WRITABLE = gauge(
            "annulus_writable",
            &[],
            "1 if this node accepts new values. 0 if its disk is full or has failed, or it reaches too few nodes for \
             any write at the default consistency level."
        );
        UPTIME = gauge("annulus_uptime_seconds", &[], "Time since the process started.");
        PROCESS_START = gauge(
            "process_start_time_seconds",
            &[],
            "Start time of the process, in seconds since the Unix epoch."
        );
        PROCESS_CPU = counter("process_cpu_seconds_total", &[], "Total user and system CPU time of the process.");
        CPU = counter("annulus_cpu_seconds_total", &["mode"], "CPU time of the process, by mode (user or system).");
        PROCESS_MEMORY = gauge("process_resident_memory_bytes", &[], "Resident memory of the process.");
        MEMORY_USED = gauge("annulus_memory_used_bytes", &["budget"], "Memory in use, by budget.");
        MEMORY_LIMIT = gauge(
            "annulus_memory_limit_bytes",
            &["budget"],
            "Limit of each memory budget. All but the transaction budget come from settings. Usage near the limit is \
             normal: work that does not fit waits."
        );
        PROCESS_FILES = gauge("process_open_fds", &[], "Open file descriptors (files and connections).");
        PROCESS_FILES_LIMIT = gauge("process_max_fds", &[], "Maximum number of open file descriptors.");
    }
    "Clients" {
        CONNECTIONS = gauge("annulus_connections", &[], "Open client connections.");
        CONNECTIONS_LIMIT =
            gauge("annulus_connections_limit", &[], "Maximum number of client connections (max-clients).");
        CONNECTIONS_AT_LIMIT =
            gauge("annulus_connections_at_limit", &[], "1 at max-clients, and for 10 seconds after a rejection.");
        CLIENTS_PAUSED = gauge("annulus_clients_paused", &[], "1 while CLIENT PAUSE holds writes or all commands.");
        CONNECTIONS_RECEIVED = counter("annulus_connections_received_total", &[], "Connections accepted.");
        CONNECTIONS_REJECTED = counter(
            "annulus_connections_rejected_total",
            &[],
            "Connections rejected because max-clients was reached."
        );
        CONNECTIONS_CLOSED = counter(
            "annulus_connections_closed_for_room_total",
            &[],
            "Connections closed because they held buffers without making progress while connection-buffers-max was \
             reached."
        );
        CONNECTIONS_CLOSED_FOR_SPILL = counter(
            "annulus_connections_closed_for_spill_total",
            &[],
            "Connections closed because the spill file had no room for their pipeline, or failed."
        );
        SPILL_BYTES = gauge("annulus_spill_bytes", &[], "Space in use in the spill file (connection-spill-max).");
        SPILLED_BYTES = counter("annulus_spilled_bytes_total", &[], "Bytes written to the spill file.");
        CLIENT_STATE_BYTES = gauge(
            "annulus_client_state_bytes",
            &[],
            "Memory reserved for transactions, scripts, subscriptions and client names."
        );
        MEMORY_WAITS = counter("annulus_memory_waits_total", &[], "Requests for large values or many keys that waited for memory.");
        MEMORY_REFUSALS = counter("annulus_memory_refusals_total", &[], "Requests refused for lack of memory.");
        RECEIVED_BYTES = counter("annulus_received_bytes_total", &[], "Bytes received from clients.");
        LONG_COMMANDS = counter("annulus_long_commands_total", &[], "Commands on large values that ran here on a thread of their own.");
        BUILT_BYTES = counter("annulus_built_bytes_total", &[], "Bytes of the large results that those commands have written.");
        UPLOADED_BYTES = counter("annulus_uploaded_bytes_total", &[], "Bytes of long values that were written to disk as clients sent them.");
        STREAMED_REPLIES = gauge(
            "annulus_streamed_replies",
            &[],
            "Replies that are being streamed from this node's snapshots of large collections."
        );
        PIPELINE_RUNS = counter(
            "annulus_pipeline_runs_total",
            &[],
            "Transactions started for pipelined commands, for MSET and the like, and for exactly-once updates."
        );
        PIPELINE_SPLITS = counter(
            "annulus_pipeline_splits_total",
            &[],
            "Transactions of pipelined commands that failed without effect and were split."
        );
        COMMANDS_IN_PARTS = counter(
            "annulus_commands_in_parts_total",
            &[],
            "Calls of MGET, MSET, DEL and the like that exceeded the limits of a transaction, and so ran in parts."
        );
        SENT_BYTES = counter("annulus_sent_bytes_total", &[], "Bytes sent to clients.");
    }
    "Commands" {
        COMMAND_DURATION = histogram(
            "annulus_command_duration_seconds",
            &["family", "level"],
            "Command latency from the arrival of a request until its reply is sent, including waits for the disk and \
             other nodes. Families: read, write (blind write), update (read-modify-write), whole (whole databases), \
             transaction (EXEC, scripts), other."
        );
        COMMAND_CALLS = counter("annulus_command_calls_total", &["command"], "Calls of each command.");
        COMMAND_SECONDS = counter(
            "annulus_command_seconds_total",
            &["command"],
            "Execution time of each command, excluding waits for the disk. Pipelined calls that were timed together \
             get equal shares."
        );
        COMMAND_FAILURES = counter("annulus_command_failures_total", &["command"], "Calls that returned an error.");
        COMMAND_REJECTIONS = counter(
            "annulus_command_rejections_total",
            &["command"],
            "Calls rejected before execution."
        );
        ACL_DENIALS = counter(
            "annulus_acl_denials_total",
            &["reason"],
            "Failed logins (auth), and commands that a user was refused (command, key or channel)."
        );
        ERROR_REPLIES = counter(
            "annulus_error_replies_total",
            &["code"],
            "Error replies, by error code (the first word). Codes that scripts make up count as OTHER; \
             INFO errorstats lists up to 128 of them."
        );
        LOOKUP_HITS = counter(
            "annulus_keyspace_hits_total",
            &[],
            "Key lookups by read-only commands that found the key."
        );
        LOOKUP_MISSES = counter(
            "annulus_keyspace_misses_total",
            &[],
            "Key lookups by read-only commands that did not find the key."
        );
    }
    "Data" {
        KEYS = gauge("annulus_keys", &["database"], "Keys, including expired keys that have not been removed yet.");
        KEYS_EXPIRING = gauge("annulus_keys_expiring", &["database"], "Keys with a TTL.");
        EXPIRED_KEYS = counter("annulus_expired_keys_total", &[], "Keys removed because their TTL expired.");
        EVICTED_KEYS = counter(
            "annulus_evicted_keys_total",
            &[],
            "Keys evicted in cache mode. Only a key's leader counts it, so the sum over all nodes is the cluster's total."
        );
        DATA_BYTES = gauge("annulus_data_bytes", &[], "Live data that counts against `max-data-bytes`; 0 outside cache mode.");
        DATA_LIMIT = gauge("annulus_data_limit_bytes", &[], "`max-data-bytes` while keys may be evicted, otherwise 0.");
        EVICTION_WAIT = counter(
            "annulus_eviction_wait_seconds_total",
            &[],
            "Time that writers have waited because eviction was behind, summed over connections."
        );
        SIBLINGS = counter(
            "annulus_siblings_total",
            &[],
            "Write conflicts on this node: times that a key went from one value to several siblings because of \
             concurrent writes."
        );
        SIBLINGS_RESOLVED = counter(
            "annulus_siblings_resolved_total",
            &[],
            "Conflicts resolved on this node: times that a key went from several siblings to one value or none."
        );
        KEY_STARTS = gauge(
            "annulus_key_starts_max",
            &[],
            "Most version vector entries seen in a key written on this node. A key has one entry per node restart \
             after which it was written, and can have at most 512."
        );
        SUSPECT_DATA = gauge(
            "annulus_data_setback_timestamp_seconds",
            &["cause"],
            "Unix time from which acknowledged writes may be missing, after a salvage, a restore from a snapshot (the \
             time of the snapshot) or a power loss before fsync. Absent if no writes are missing."
        );
    }
    "Cluster" {
        CLUSTER_EPOCH = gauge(
            "annulus_cluster_epoch",
            &[],
            "Topology epoch on this node. It increases with each membership change and soon converges on all nodes."
        );
        CLUSTER_NODES = gauge("annulus_cluster_nodes", &[], "Nodes in the cluster.");
        CLUSTER_UNREACHABLE = gauge("annulus_cluster_nodes_unreachable", &[], "Nodes that this node cannot reach.");
        CLUSTER_MEMBER_STATES = gauge(
            "annulus_cluster_standings",
            &["standing"],
            "Nodes by failure detector state: up, suspected or down."
        );
        CLUSTER_NODE_UP = gauge(
            "annulus_cluster_node_up",
            &["node"],
            "1 if the node is up and reachable; 0 if it is unreachable, suspected or down."
        );
        CLUSTER_ACCUSERS = gauge(
            "annulus_cluster_accusers",
            &["node"],
            "Peers that have recently missed the node's heartbeats."
        );
        REPLICATION_FACTOR = gauge(
            "annulus_replication_factor", &["dc"], "Replication factor of each data centre, as set by RING REPLICAS."
        );
        REPLICAS_MISSING = gauge(
            "annulus_replicas_missing", &["dc"], "The factor minus the fewest replicas that a key has, up or down."
        );
        CLUSTER_METADATA_BYTES = gauge(
            "annulus_cluster_metadata_bytes",
            &[],
            "Size of the users, cluster-wide settings and function libraries. The limit is 1 MB."
        );
        CLUSTER_SETTINGS_UNAPPLIED = gauge(
            "annulus_cluster_settings_unapplied",
            &[],
            "Values from RING CONFIG that this node cannot apply. Normally 0."
        );
        CLUSTER_PROTOCOL_LEVEL = gauge(
            "annulus_cluster_protocol_level",
            &[],
            "Protocol level in use. Releases with a lower level are refused."
        );
        CLUSTER_UPGRADE_HELD = gauge(
            "annulus_cluster_upgrade_held",
            &[],
            "1 while upgrade-hold on a reachable member keeps the protocol level from rising."
        );
        PARTITIONS = gauge(
            "annulus_arcs",
            &[],
            "Partitions in the ring. Each is a range of slots with its own set of replicas."
        );
        PARTITIONS_WITHOUT_QUORUM = gauge(
            "annulus_arcs_without_quorum",
            &[],
            "Partitions for which this node cannot reach a majority of replicas. QUORUM commands on their keys fail. \
             Normally 0."
        );
        PARTITIONS_MOVING = gauge("annulus_arcs_moving", &[], "Partitions that are being moved to other nodes.");
        PARTITIONS_TO_MOVE = gauge(
            "annulus_arcs_to_move",
            &[],
            "Partitions still to be rebalanced after a join, decommission or weight change. Falls to 0."
        );
        PARTITIONS_TO_MOVE_BYTES = gauge(
            "annulus_arcs_to_move_bytes",
            &[],
            "Estimated bytes still to be transferred for rebalancing."
        );
        MOVE_BYTES =
            counter("annulus_move_bytes_total", &[], "Bytes that this node read, sent or merged for rebalancing.");
        MOVE_INGESTED_BYTES =
            counter("annulus_move_ingested_bytes_total", &[], "Bytes of copied records stored without the WAL.");
        MOVE_BANDWIDTH = gauge(
            "annulus_move_bandwidth_bytes",
            &[],
            "Rebalancing rate limit in bytes per second, from move-bandwidth. 0 if unlimited."
        );
        PARTITION_MOVES = counter(
            "annulus_arc_moves_total",
            &["result"],
            "Finished partition moves seen by this node, by result: arrived (completed) or called_off (cancelled \
             because the new replicas were unavailable)."
        );
        CLUSTER_LEAVING = gauge(
            "annulus_cluster_nodes_leaving",
            &[],
            "Nodes being decommissioned. Each exits once its data has moved to other nodes."
        );
        NODES_WANTED = gauge(
            "annulus_nodes_wanted",
            &["dc"],
            "Desired node count of a data centre: its members plus the nodes that autoscaling has requested. Intended \
             for external autoscalers."
        );
        LOAD = gauge(
            "annulus_load_ratio",
            &["resource"],
            "Utilisation of this node over the last minute, by resource: CPU, the busiest reactor, and the time that \
             writes waited for flushes and compaction. The highest is the node's load; an average of 0.7 means \
             overload."
        );
        CLUSTER_CLOCK_AHEAD = gauge(
            "annulus_cluster_clock_ahead_seconds",
            &[],
            "Offset of this node's clock from the cluster median. Negative if it is behind."
        );
        CLUSTER_CLOCK_OFF = gauge(
            "annulus_cluster_clock_off",
            &[],
            "1 if this node's clock offset exceeds max-clock-skew. The node then follows the clocks of the other \
             nodes."
        );
        CLUSTER_CLOCK_SKEW = gauge(
            "annulus_cluster_clocks_apart_seconds",
            &[],
            "Largest clock skew between any two nodes. It should stay below max-clock-skew."
        );
        CLOCK_SKEW_LIMIT = gauge(
            "annulus_clock_skew_limit_seconds",
            &[],
            "Clock skew above which nodes warn (max-clock-skew). Nodes use the median of their clocks."
        );
        GOSSIP_ROUNDS = counter("annulus_gossip_rounds_total", &[], "Gossip rounds started by this node.");
        GOSSIP_MESSAGES = counter(
            "annulus_gossip_messages_total",
            &["direction"],
            "Gossip messages sent and received."
        );
        GOSSIP_BYTES = counter("annulus_gossip_bytes_total", &["direction"], "Gossip bytes sent and received.");
        GOSSIP_FAILURES = counter(
            "annulus_gossip_failures_total",
            &["kind"],
            "Unanswered gossip exchanges and malformed gossip messages."
        );
    }
    "Consistency" {
        QUORUMS = counter(
            "annulus_quorums_total",
            &["kind", "level", "result"],
            "Replicated reads and writes coordinated by this node, by result: met (enough replicas answered for the \
             consistency level), unavailable (too few were reachable, so nothing was done), timeout (too few answered \
             in time)."
        );
        QUERIES = counter(
            "annulus_queries_total",
            &[],
            "Writes that first read the causal context from a majority of replicas, as writes at the QUORUM levels do."
        );
        WRITE_BACKS = counter(
            "annulus_write_backs_total",
            &[],
            "Read repairs: values that reads sent to stale replicas. Some are normal after a node was down, or during \
             concurrent writes."
        );
        HEDGES = counter(
            "annulus_hedges_total",
            &[],
            "Hedged requests: extra replicas contacted because another was slow to answer."
        );
        RELAYED = counter(
            "annulus_relayed_writes_total",
            &[],
            "Writes sent to one node in another data centre, which relays them to the other replicas there."
        );
        FORWARDED = counter(
            "annulus_forwarded_commands_total",
            &[],
            "Commands forwarded to a replica of their key or, for read-modify-write commands such as INCR, to the \
             partition's leader. Cluster-aware clients cause few."
        );
        FORWARDED_IN_BATCHES = counter(
            "annulus_convoyed_commands_total",
            &[],
            "Forwarded commands (see annulus_forwarded_commands_total) that were batched with those of other \
             connections, which is cheaper."
        );
        WAKEUP_REGISTRATIONS = gauge(
            "annulus_wakeup_registrations",
            &[],
            "Registrations of blocked clients (BLPOP and similar) with this node as leader: about one for each key \
             and each node whose clients wait for it."
        );
        WAKEUPS = counter(
            "annulus_wakeups_total",
            &[],
            "Wake-ups that this node sent as leader, to itself or another node, because a key has something for a \
             blocked client."
        );
        LATE_WAKEUPS = counter(
            "annulus_late_wakeups_total",
            &[],
            "Times that the once-per-second check of this node's blocked clients found something for one of them. A \
             few are normal under load; many, compared with annulus_wakeups_total, mean that wake-ups get lost."
        );
        SCRIPT_LOOKUPS = counter(
            "annulus_script_lookups_total",
            &[],
            "Scripts that this node looked for on the other nodes, because a client named a SHA-1 that was not in its \
             cache."
        );
        SCRIPTS_FETCHED = counter(
            "annulus_scripts_fetched_total",
            &[],
            "Scripts that this node found on another node and cached (see annulus_script_lookups_total)."
        );
        TAKEOVERS = counter(
            "annulus_takeovers_total",
            &[],
            "Times that this node took over as leader of its partitions. Restarts and rebalancing cause a few; one per \
             second means that nodes cannot reach each other."
        );
        LEADER_UNFIT = gauge(
            "annulus_leader_unfit",
            &["reason"],
            "1 while this node leaves leading to other replicas, by reason: a full, slow or failing disk, or a cut link."
        );
        REPROPOSED = counter(
            "annulus_settled_keys_total",
            &[],
            "Keys rewritten after a leader change because a replica had an update from the previous leader."
        );
        TXN_LOGGED = counter(
            "annulus_journaled_commands_total",
            &[],
            "Transactions, scripts and multi-key commands that this node wrote to a transaction log to make them \
             atomic."
        );
        TXN_BATCHES = counter(
            "annulus_transaction_batches_total",
            &[],
            "Writes of a transaction log by this node. Each commits all transactions that were waiting."
        );
        TXN_EARLY = counter("annulus_transaction_early_commits_total", &[], "Batches committed in one round trip.");
        TXN_GIVEN_UP = counter(
            "annulus_transaction_early_failures_total",
            &[],
            "Batches of transactions that ran again in two round trips, because the other replicas had other values."
        );
        TXN_LOOKUPS = counter(
            "annulus_transaction_lookups_total",
            &[],
            "Forwarded transactions whose answer was lost, so that this node looked up their outcome in the log."
        );
        TXN_REPLAYED = counter(
            "annulus_transaction_replays_total",
            &[],
            "Look-ups that found the transaction committed, and returned its stored reply."
        );
        TXN_RERUNS = counter(
            "annulus_transaction_reruns_total",
            &[],
            "Times that this node ran a transaction or script again, with keys that it had not declared or with \
             elements fetched from disk or from a replica."
        );
        LOCK_WAITS = counter(
            "annulus_lock_waits_total",
            &[],
            "Times that a read or write waited on this node because a transaction had locked its key."
        );
        LOCK_HOLDERS = gauge(
            "annulus_lock_holders",
            &[],
            "Transaction logs that hold key locks on this node. Above 0 without transactions, it means that a log \
             has no majority."
        );
        COMPLETED = counter(
            "annulus_completed_keys_total",
            &[],
            "Keys that this node wrote from a transaction log on becoming leader, because the previous leader \
             committed a transaction but did not finish it. Normally 0, apart from a few after a node failure or \
             rebalancing."
        );
        LAST_BACKUP = gauge(
            "annulus_last_backup_timestamp_seconds",
            &[],
            "Unix time of the snapshot in the cluster's last complete backup, or 0 if there has been none."
        );
        LAST_STEP = gauge("annulus_last_step_timestamp_seconds", &[], "Unix time of a continuous backup's last step, or 0.");
        WAL_RETAINED = gauge("annulus_wal_retained_bytes", &[], "Flushed WAL that is kept for a continuous backup (wal-retention-max).");
        BACKUPS_OPEN = gauge(
            "annulus_backups_open",
            &[],
            "Snapshots that this node keeps for running backups and exports. Each one holds on to memtables and SSTables."
        );
        BACKUP_READ_BYTES =
            counter("annulus_backup_read_bytes_total", &[], "Bytes that backups and exports have read from this node's snapshots.");
        BACKUPS_DROPPED = counter("annulus_backups_dropped_total", &[], "Snapshots dropped for lack of disk space.");
        COLLECTIONS_BEHIND = gauge(
            "annulus_collections_behind",
            &[],
            "Large collections that this node is fetching because it missed changes. Each has one replica fewer \
             meanwhile, so wait for 0 before stopping another node."
        );
        COLLECTION_CATCH_UPS = counter(
            "annulus_collection_catch_ups_total",
            &["method"],
            "Large collections that this node brought up to date, from the edits that it missed or by a full copy."
        );
        COLLECTION_RECEIVED_BYTES = counter(
            "annulus_collection_received_bytes_total",
            &[],
            "Bytes that this node fetched to bring large collections up to date."
        );
        HINTS = gauge("annulus_hints", &["node"], "Hints stored for a node that missed writes, one per key.");
        HINTS_BYTES = gauge("annulus_hints_bytes", &["node"], "Size of the hints stored for a node.");
        HINTS_AGE = gauge(
            "annulus_hints_age_seconds",
            &["node"],
            "Upper bound on the age of the oldest hint for a node."
        );
        HINTS_AGE_LIMIT = gauge(
            "annulus_hints_age_limit_seconds",
            &[],
            "Age at which hints are dropped (hints-max-age)."
        );
        HINTS_LIMIT = gauge("annulus_hints_limit_bytes", &[], "Maximum size of all stored hints (hints-max-bytes).");
        HINTS_MARKED = gauge(
            "annulus_hints_arcs_to_compare",
            &[],
            "Partitions that need anti-entropy because their hints were dropped before delivery."
        );
        CLUSTER_HINTS = gauge(
            "annulus_cluster_hints",
            &["node"],
            "Hints stored for a node across the whole cluster, as last reported by gossip."
        );
        HINTS_KEPT = counter("annulus_hints_kept_total", &[], "Hints stored.");
        HINTS_DELIVERED = counter("annulus_hints_delivered_total", &[], "Hints delivered to all their target nodes.");
        HINTS_REFUSED = counter(
            "annulus_hints_refused_total",
            &[],
            "Hints that a target node rejected. They remain stored."
        );
        HINTS_DROPPED = counter("annulus_hints_dropped_total", &["reason"], "Hints dropped before delivery.");
        HANDOFF_BYTES = counter("annulus_handoff_sent_bytes_total", &[], "Bytes sent for hinted handoff.");
        HANDOFF_FAILURES = counter("annulus_handoff_failures_total", &[], "Hinted handoff messages that failed.");
        EXCHANGE_LEFT = gauge(
            "annulus_exchange_arcs_left",
            &["node"],
            "Partitions that anti-entropy has yet to compare with a node."
        );
        IN_SYNC = gauge(
            "annulus_copies_alike_age_seconds",
            &["node"],
            "Time since all partitions shared with a node were last known to be in sync. Both nodes have all earlier \
             writes. Normally below 20."
        );
        SYNCED_AGE = gauge(
            "annulus_copies_synced_age_seconds",
            &[],
            "Time since the stalest partition on this node was last in sync with all its other replicas. Normally \
             below 20."
        );
        OVERDUE_PARTITIONS = gauge(
            "annulus_copies_overdue_arcs",
            &[],
            "Partitions on this node that have not been in sync for more than 10 minutes. Normally 0."
        );
        ANTI_ENTROPY_PARTITIONS = counter(
            "annulus_exchange_arcs_total",
            &[],
            "Partitions that anti-entropy has compared with another replica."
        );
        EXCHANGE_RECORDS = counter(
            "annulus_exchange_records_total",
            &["direction"],
            "Records repaired by anti-entropy: missing on this node (received) or on other nodes (sent)."
        );
        EXCHANGE_BYTES = counter(
            "annulus_exchange_bytes_total",
            &["direction"],
            "Bytes sent and received for anti-entropy."
        );
    }
    "Peer connections" {
        PEER_ROUND_TRIP = gauge(
            "annulus_peer_round_trip_seconds",
            &["node"],
            "p99 latency of recent requests to a peer, including its processing time. A value far above the others \
             indicates a slow node or network link."
        );
        PEER_REQUESTS = counter("annulus_peer_requests_total", &["node"], "Requests sent to a peer.");
        MOVED_REQUESTS =
            counter("annulus_moved_requests_total", &[], "Peer requests that a busy reactor passed to another.");
        FLOW_CONTROL_WAITS = counter(
            "annulus_flow_control_waits_total",
            &[],
            "Times that replies to writes waited for a replica whose flushes or compactions are behind."
        );
        PEER_TIMEOUTS = counter("annulus_peer_timeouts_total", &["node"], "Requests to a peer that timed out.");
        PEER_CONNECTIONS = counter(
            "annulus_peer_connections_total",
            &["node"],
            "Connections opened to a peer. Each one after the first is a reconnect."
        );
        PEER_HANDSHAKE_FAILING = gauge(
            "annulus_peer_handshake_failing", &["node"], "1 if a running peer does not accept a new connection."
        );
        PEER_QUEUED_BYTES = gauge(
            "annulus_peer_queued_bytes",
            &["node"],
            "Bytes queued for sending to a peer. Normally close to 0."
        );
        PEER_SENT_BYTES = counter("annulus_peer_sent_bytes_total", &["node"], "Bytes of requests sent to a peer.");
        PEER_RECEIVED_BYTES = counter(
            "annulus_peer_received_bytes_total",
            &["node"],
            "Bytes of responses received from a peer."
        );
        DC_BYTES = counter(
            "annulus_data_centre_bytes_total",
            &["dc", "direction"],
            "Bytes of requests sent to another data centre, and of responses received from it. A cluster with one data \
             centre reports 0 for that one."
        );
    }
    "Notifications and client-side caching" {
        KEYSPACE_EVENTS = counter(
            "annulus_keyspace_events_total",
            &[],
            "Keyspace events of the whole cluster that this node has published, while it had subscribers for them."
        );
        TRACKING_CLIENTS = gauge("annulus_tracking_clients", &[], "Connections with CLIENT TRACKING on.");
        TRACKING_KEYS = gauge("annulus_tracking_keys", &[], "Keys that those connections may have cached.");
        TRACKING_FLUSHES = counter(
            "annulus_tracking_flushes_total",
            &[],
            "Times that those connections were told to drop their caches: after a flush, or because this node may have \
             missed writes."
        );
    }
    "TLS and secrets" {
        TLS_CONNECTIONS = gauge(
            "annulus_tls_connections",
            &["service", "transport"],
            "Open connections of each service that offers TLS (clients, peers, http), by transport (tls or plain)."
        );
        TLS_HANDSHAKES = counter("annulus_tls_handshakes_total", &["service"], "Completed TLS handshakes.");
        TLS_HANDSHAKE_FAILURES = counter(
            "annulus_tls_handshake_failures_total",
            &["service", "reason"],
            "Failed TLS handshakes. The reasons: certificate (the other end's was refused), rejected (it refused this \
             node's), plain (it does not use TLS), protocol, timeout and closed."
        );
        TLS_CERTIFICATE_START = gauge(
            "annulus_tls_certificate_start_timestamp_seconds",
            &["role", "subject"],
            "Start of the validity of each certificate in use, in seconds since the Unix epoch."
        );
        TLS_CERTIFICATE_EXPIRY = gauge(
            "annulus_tls_certificate_expiry_timestamp_seconds",
            &["role", "subject"],
            "When each certificate in use expires, in seconds since the Unix epoch. The role is server, client or ca."
        );
        CLUSTER_SECRETS = gauge(
            "annulus_cluster_secrets",
            &[],
            "Configured cluster secrets that this node accepts: 2 during a rotation, otherwise 1, or 0 if none is set."
        );
        CREDENTIAL_RELOADS = counter(
            "annulus_credential_reloads_total",
            &["files"],
            "Times that changed files (certificates or cluster-secrets) took effect."
        );
        CREDENTIAL_RELOAD_FAILURES = counter(
            "annulus_credential_reload_failures_total",
            &["files"],
            "Times that changed files were refused, so that the old contents stayed in use."
        );
        CREDENTIAL_RELOAD_FAILING = gauge(
            "annulus_credential_reload_failing",
            &["files"],
            "1 while the files on disk are refused, otherwise 0. /health gives the reason."
        );
    }
    "WAL and disk" {
        COMMIT_DURATION = histogram(
            "annulus_commit_duration_seconds",
            &[],
            "Time that replies waited for their data to become durable, as defined by the durability setting. Replies \
             that did not wait are not counted."
        );
        LOG_SYNC_DURATION = histogram("annulus_log_sync_duration_seconds", &[], "Duration of each WAL fsync.");
        LOG_BYTES = counter(
            "annulus_log_bytes_total",
            &[],
            "Bytes appended to the WAL since the data directory was created."
        );
        LOG_DURABLE_BYTES = counter("annulus_log_durable_bytes_total", &[], "Bytes of the WAL that count as durable.");
        LOG_SEGMENTS = gauge("annulus_log_segments", &[], "WAL segment files. Normally 2 or 3.");
        DISK_FREE = gauge("annulus_disk_free_bytes", &[], "Free space on the filesystem of the data directory.");
        DISK_SIZE = gauge("annulus_disk_size_bytes", &[], "Size of the filesystem of the data directory.");
    }
    "Memtables and SSTables" {
        MEMTABLE_BYTES = gauge(
            "annulus_memtable_bytes",
            &["state"],
            "Size of the memtables, by state: active (receiving writes) or frozen (being flushed to SSTables). Their \
             data is also in the WAL."
        );
        TABLES = gauge(
            "annulus_tables",
            &["level"],
            "SSTables, by level. Level 0 has the newest data, deeper levels older data."
        );
        TABLE_BYTES = gauge("annulus_table_bytes", &["level"], "Compressed size of the SSTables, by level.");
        TABLES_OPEN = gauge("annulus_tables_open", &[], "Open SSTable files.");
        TABLES_DAMAGED = gauge(
            "annulus_tables_damaged",
            &[],
            "Live SSTables that could not be read. Their data is missing on this node until it is repaired. Normally \
             0."
        );
        COLLECTIONS_DAMAGED =
            gauge("annulus_collections_damaged", &[], "Large collections that the scrub found damaged. Normally 0.");
        SCRUB_READ_BYTES = counter("annulus_scrub_read_bytes_total", &[], "Bytes that the scrub has verified.");
        SCRUB_FINISHED =
            gauge("annulus_scrub_finished_timestamp_seconds", &[], "Unix time at which the last scrub ended, or 0.");
        FLUSHES = counter("annulus_flushes_total", &[], "Memtable flushes to SSTables.");
        FLUSHED_BYTES = counter("annulus_flushed_bytes_total", &[], "Bytes of SSTables written by flushes.");
        COMPACTIONS = counter(
            "annulus_compactions_total",
            &[],
            "Compactions, which merge SSTables and drop overwritten and deleted data."
        );
        COMPACTION_READ_BYTES = counter(
            "annulus_compaction_read_bytes_total",
            &[],
            "Bytes of SSTables replaced by compaction."
        );
        COMPACTION_WRITTEN_BYTES = counter(
            "annulus_compaction_written_bytes_total",
            &[],
            "Bytes of SSTables written by compaction."
        );
        COMPACTION_DEBT = gauge(
            "annulus_compaction_debt_ratio",
            &[],
            "Backlog of flushes and compaction. Normally 0; above 0 writes are throttled, and at 1 they stall."
        );
        BACKGROUND_IO = counter("annulus_background_io_total", &[], "Disk reads and writes of background work.");
        BACKGROUND_IO_BYTES = counter("annulus_background_io_bytes_total", &[], "Bytes of background disk IO.");
        WRITE_DELAYS = counter(
            "annulus_write_delays_total",
            &[],
            "Write batches delayed by a few milliseconds because flushes and compaction were behind."
        );
        WRITE_STALLS = counter(
            "annulus_write_stalls_total",
            &[],
            "Write stalls: times that all writes stopped because flushes and compaction were too far behind."
        );
        WRITE_STALL_SECONDS = counter("annulus_write_stall_seconds_total", &[], "Time spent in write stalls.");
        CACHE_HITS = counter("annulus_cache_hits_total", &[], "Block cache hits.");
        CACHE_MISSES = counter(
            "annulus_cache_misses_total",
            &[],
            "Block cache misses, which read the block from an SSTable file."
        );
        DEVICE_READS = counter(
            "annulus_device_reads_total",
            &[],
            "Block cache misses that also missed the operating system's page cache and waited for the disk."
        );
    }
    "Deprecated" {
        COMMAND_MICROSECONDS = counter(
            "annulus_command_duration_microseconds_total",
            &["command"],
            "The same as annulus_command_seconds_total, in microseconds."
        );
        COMMAND_LATENCY = gauge(
            "annulus_command_latency_seconds",
            &["command", "quantile"],
            "Quantiles of command execution time since startup or CONFIG RESETSTAT. They cannot be aggregated across \
             nodes; use annulus_command_duration_seconds."
        );
        COMMIT_WAITS = counter("annulus_commit_waits_total", &[], "The same as annulus_commit_duration_seconds_count.");
        COMMIT_WAIT_MICROSECONDS = counter(
            "annulus_commit_wait_microseconds_total",
            &[],
            "The same as annulus_commit_duration_seconds_sum, in microseconds."
        );
        CPU_MILLISECONDS = counter(
            "annulus_cpu_milliseconds_total",
            &["mode"],
            "The same as annulus_cpu_seconds_total, in milliseconds."
        );
        MEMORY_RESIDENT = gauge("annulus_memory_resident_bytes", &[], "The same as process_resident_memory_bytes.");
        COORDINATED = counter(
            "annulus_coordinated_total",
            &["what"],
            "Combines annulus_quorums_total, annulus_queries_total, annulus_write_backs_total, \
             annulus_hedges_total and annulus_forwarded_commands_total, as in INFO cluster."
        );
        ENGINE = gauge("annulus_engine", &["field"], "The WAL and SSTable metrics, as in INFO persistence.");
    }
}
