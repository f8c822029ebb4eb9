//! The table of all settings. Each is a flag of `annulus serve`, a key in the file and an `ANNULUS_*` variable.
//!
//! Invariant: this is the only list of settings. The help, the file, the variables, `CONFIG GET` and
//! `annulus config --print` are all derived from it.

use annulus_model::ring::Candidate;

use crate::value::Kind;

/// When a setting may change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Change {
    /// Only at startup.
    AtStart,
    /// Also at run time, with `CONFIG SET`.
    WhileRunning,
}

/// The definition of one setting.
#[derive(Debug)]
pub struct Spec {
    /// The name, in kebab-case.
    pub name: &'static str,
    /// The type and allowed range of the value.
    pub kind: Kind,
    /// The default value, as text.
    pub default: &'static str,
    /// The description, in full sentences.
    pub meaning: &'static str,
    /// When it may change.
    pub change: Change,
    /// Whether `CONFIG GET` omits it.
    pub is_secret: bool,
}

impl Spec {
    const fn new(name: &'static str, kind: Kind, default: &'static str, meaning: &'static str) -> Spec {
        Spec { name, kind, default, meaning, change: Change::AtStart, is_secret: false }
    }

    const fn live(self) -> Spec {
        Spec { change: Change::WhileRunning, ..self }
    }

    const fn secret(self) -> Spec {
        Spec { is_secret: true, ..self }
    }

    /// Returns the name of the setting's environment variable.
    #[must_use]
    pub fn variable(&self) -> String {
        format!("ANNULUS_{}", self.name.to_ascii_uppercase().replace('-', "_"))
    }
}

const KB: u64 = 1 << 10;
const MB: u64 = 1 << 20;
const GB: u64 = 1 << 30;

/// Every setting, in the order of the printed file.
pub static SPECS: &[Spec] = &[
    Spec::new(
        "listen",
        Kind::Addresses,
        "localhost:6379",
        "Addresses for client connections. The first is announced to other nodes. localhost means 127.0.0.1, and ::1 \
         if IPv6 is available. Port 0 picks a free port.",
    ),
    Spec::new(
        "unixsocket",
        Kind::Text,
        "",
        "Path of a Unix socket on which the node also serves clients, without TLS. It must be outside the data \
         directory. Empty: none.",
    ),
    Spec::new(
        "unixsocketperm",
        Kind::Number(0, 777),
        "0",
        "Permissions of unixsocket in octal, such as 770. Clients need write permission. 0: the umask decides.",
    ),
    Spec::new(
        "peer-listen",
        Kind::DerivedAddress,
        "",
        "Address for connections from other nodes. It must be a local address that they can reach. Empty: the first \
         client address, with its port + 10000.",
    ),
    Spec::new(
        "http-listen",
        Kind::OptionalAddresses,
        "",
        "HTTP addresses for the status page, /metrics, /health, /ready and /live. They need no password. Empty: the \
         client addresses, with their ports + 2000; off: disabled.",
    ),
    Spec::new(
        "announce-host",
        Kind::Text,
        "",
        "Address or host name announced to other nodes and clients. Set it if it differs from the listen address, as \
         in a container or behind NAT. A name is resolved once, at startup.",
    ),
    Spec::new(
        "announce-port",
        Kind::Number(0, 65_535),
        "0",
        "Client port announced with announce-host. Ignored without announce-host. 0: the listening port.",
    ),
    Spec::new(
        "announce-peer-port",
        Kind::Number(0, 65_535),
        "0",
        "Peer port announced with announce-host. Ignored without announce-host. 0: the listening port.",
    ),
    Spec::new("data", Kind::Text, "annulus-data", "The data directory."),
    Spec::new(
        "found",
        Kind::Number(0, 1000),
        "0",
        "Bootstrap a new cluster of this many nodes if the data directory is empty. Without a number, the cluster has \
         only this node; otherwise the node waits for the others to start with --join. Pass it once, on the command \
         line, and never put it in a service file.",
    ),
    Spec::new(
        "join",
        Kind::Places,
        "",
        "Peer addresses (HOST:PORT) of the cluster to join if the data directory is empty. List members, or the node \
         that is waiting to bootstrap the cluster. Names are resolved repeatedly until a node answers. A restart needs \
         this only if all members may have new addresses. With it, a decommissioned node does not exit: it waits, and \
         joins as a new node when autoscaling requests one.",
    ),
    Spec::new(
        "cluster-secret",
        Kind::Text,
        "",
        "Shared secret that authenticates nodes to each other. A multi-node cluster needs the same secret on every \
         node, unless all of them listen for peers on loopback.",
    )
    .secret(),
    Spec::new(
        "cluster-secret-file",
        Kind::Text,
        "",
        "File that contains only the cluster secret. Unlike a flag, it keeps the secret out of the process list.",
    ),
    Spec::new(
        "cluster-secret-previous",
        Kind::Text,
        "",
        "The old cluster secret, during a rotation. The node accepts it too, and uses it with nodes that lack the new one.",
    )
    .secret(),
    Spec::new(
        "cluster-secret-previous-file",
        Kind::Text,
        "",
        "File that contains the old cluster secret during a rotation, and is otherwise empty or missing. With this \
         setting, both secret files are reloaded when they change.",
    ),
    Spec::new(
        "replicas",
        Kind::Number(1, 15),
        "3",
        "Replication factor in each data centre. A data centre with fewer nodes has one replica per node. It applies \
         when the cluster is bootstrapped; after that, use RING REPLICAS.",
    ),
    Spec::new(
        "partitions",
        Kind::Number(1024, 16_384),
        "1024",
        "Number of partitions, a power of two. It applies when the cluster is bootstrapped and cannot be changed \
         afterwards. Allow at least 10 for each node that a data centre will ever have.",
    ),
    Spec::new(
        "placement",
        Kind::Choice(&["groups", "spread"]),
        "groups",
        "How partitions are placed. With groups, sets of as many nodes as replicas store the same partitions, so that \
         writes scale. With spread, a dead node's load and rebuild fall on many nodes. It applies when the cluster is \
         bootstrapped; after that, use RING REGROUP.",
    ),
    Spec::new(
        "name",
        Kind::Word,
        "",
        "Unique name of this node. Empty: derived from the node id. A restart does not need name, zone, dc or weight \
         again.",
    ),
    Spec::new(
        "zone",
        Kind::Word,
        "zone1",
        "Rack or availability zone of this node. If it changes, replicas are rebalanced to stay in different zones.",
    ),
    Spec::new("dc", Kind::Word, Candidate::DEFAULT_DC, "Data centre of this node. Fixed once the node is in a cluster."),
    Spec::new(
        "weight",
        Kind::Number(0, 10_000),
        "100",
        "This node's share of the keys, relative to the weights of other nodes. It applies when the node bootstraps or \
         joins a cluster; after that, use RING WEIGHT. A node that joins with 0 stores no keys, but can vote.",
    ),
    Spec::new(
        "durability",
        Kind::Choice(&["sync", "everysec", "none"]),
        "sync",
        "When a write is acknowledged. sync: after the WAL is fsynced. everysec: after the WAL is written to the \
         operating system, with an fsync every second. none: like everysec, but without the fsync.",
    ),
    Spec::new("requirepass", Kind::Text, "", "Password that clients must authenticate with. Empty: no password.")
        .live(),
    Spec::new(
        "requirepass-file",
        Kind::Text,
        "",
        "File that contains only the client password. Unlike a flag, it keeps the password out of the process list.",
    ),
    Spec::new(
        "allow-open",
        Kind::Switch,
        "false",
        "Allow listening on a non-loopback address without a password. Anyone who can reach it can read and delete all \
         data.",
    ),
    Spec::new(
        "aclfile",
        Kind::Text,
        "",
        "File of users, which ACL LOAD reads and ACL SAVE writes. At startup it applies only if the cluster has never \
         stored users.",
    ),
    Spec::new(
        "acl-pubsub-default",
        Kind::Choice(&["resetchannels", "allchannels"]),
        "resetchannels",
        "Whether users and selectors that are created through this node start with no channels or with all.",
    )
    .live(),
    Spec::new("acllog-max-len", Kind::Number(0, 100_000), "128", "Maximum number of entries in ACL LOG.").live(),
    Spec::new(
        "acl-recovery",
        Kind::Switch,
        "false",
        "For an operator who is locked out: on this node the default user may do everything, and its password is \
         requirepass.",
    ),
    Spec::new("max-clients", Kind::Number(1, 1_000_000), "10000", "Maximum number of client connections.").live(),
    Spec::new(
        "tls-port",
        Kind::Number(0, 65_535),
        "0",
        "Port for TLS clients, on the hosts of listen. It may be the port of listen. 0: clients cannot use TLS.",
    ),
    Spec::new(
        "plain-clients",
        Kind::Choice(&["auto", "yes", "no"]),
        "auto",
        "Whether the addresses of listen serve clients without TLS. auto: yes, unless tls-port is their port.",
    )
    .live(),
    Spec::new(
        "tls-cluster",
        Kind::Choice(&["no", "optional", "yes"]),
        "no",
        "Whether connections between nodes use mutual TLS. optional: where both nodes have it, which lets a running \
         cluster switch node by node. yes: plain connections are refused.",
    ),
    Spec::new(
        "tls-http",
        Kind::Choice(&["no", "optional", "yes"]),
        "no",
        "Whether the HTTP port uses TLS. optional: it serves both HTTP and HTTPS. It never asks for a client certificate.",
    ),
    Spec::new(
        "tls-cert-file",
        Kind::Text,
        "",
        "PEM file with this node's certificate, followed by its intermediates. All TLS files are reloaded when they change.",
    )
    .live(),
    Spec::new("tls-key-file", Kind::Text, "", "PEM file with the unencrypted private key of tls-cert-file.").live(),
    Spec::new(
        "tls-client-cert-file",
        Kind::Text,
        "",
        "PEM file with the certificate for connecting to other nodes. Empty: tls-cert-file.",
    )
    .live(),
    Spec::new("tls-client-key-file", Kind::Text, "", "PEM file with the private key of tls-client-cert-file.").live(),
    Spec::new("tls-ca-cert-file", Kind::Text, "", "PEM file with the CAs that sign the certificates of clients and nodes.")
        .live(),
    Spec::new(
        "tls-auth-clients",
        Kind::Choice(&["yes", "optional", "no"]),
        "yes",
        "Whether TLS clients must present a certificate. optional: a certificate must be valid if one is presented.",
    )
    .live(),
    Spec::new("tls-protocols", Kind::Text, "", "Allowed TLS versions, TLSv1.2 or TLSv1.3, separated by a space. Empty: both.")
        .live(),
    Spec::new(
        "tls-cluster-name",
        Kind::Text,
        "",
        "DNS name that the certificate of every node must contain. Empty: any certificate of the CAs is accepted.",
    )
    .live(),
    Spec::new(
        "read-consistency",
        Kind::Level,
        "QUORUM",
        "Default consistency level for reads. A connection can override it with CONSISTENCY.",
    ),
    Spec::new(
        "write-consistency",
        Kind::Level,
        "QUORUM",
        "Default consistency level for writes. A connection can override it with CONSISTENCY.",
    ),
    Spec::new(
        "ordering",
        Kind::Choice(&["global", "slot"]),
        "global",
        "Where pipelined commands stay in order and MSET, MGET and DEL are atomic. global: among all keys, as on one \
         Redis; slot: within a slot, as in Redis Cluster. A connection can override it with CONSISTENCY.",
    )
    .live(),
    Spec::new(
        "exactly-once-updates",
        Kind::Choice(&["yes", "no"]),
        "no",
        "Whether updates such as INCR, and forwarded SETs, run as transactions. They are slower, but get their reply \
         instead of TIMEOUT when another node fails.",
    )
    .live(),
    Spec::new(
        "cluster-mode",
        Kind::Choice(&["yes", "no", "sharded"]),
        "yes",
        "Whether the node presents itself to clients as a Redis Cluster. With no, it answers as a standalone Redis, \
         for clients that would otherwise disable databases or multi-key commands. With sharded, SCAN, KEYS, \
         DBSIZE, PUBSUB and keyspace events cover only its own share, for clients that ask every master. Every node \
         serves every key in all modes.",
    )
    .live(),
    Spec::new(
        "redis-replies",
        Kind::Choice(&["yes", "no"]),
        "no",
        "Whether digits and errors are those of Redis 7.4. UNAVAILABLE and TIMEOUT then close the connection instead.",
    )
    .live(),
    Spec::new(
        "shared-client-names",
        Kind::Text,
        "bull:*",
        "A glob pattern. Connections whose name matches it appear in CLIENT LIST on all nodes. The default matches \
         BullMQ's workers. Empty: none do.",
    )
    .live(),
    Spec::new(
        "sentinel-port",
        Kind::Number(0, 65_535),
        "0",
        "Port on the hosts of listen at which the node is only a Sentinel, for clients that require that. 0: none. \
         The client port answers SENTINEL in any case.",
    ),
    Spec::new(
        "sentinel-master-names",
        Kind::Text,
        "mymaster",
        "The master names that SENTINEL MASTERS lists, separated by commas. Clients such as redis-py look for their \
         name in this list. The other SENTINEL commands accept any name.",
    )
    .live(),
    Spec::new(
        "request-timeout",
        Kind::Duration(10, 3_600_000),
        "2s",
        "How long to wait for replicas to answer a read or write before returning an error. Values above 5s count as \
         5s.",
    )
    .live(),
    Spec::new(
        "max-clock-skew",
        Kind::Duration(1, 60_000),
        "500ms",
        "Clock skew between nodes above which the log, /health and `annulus status` warn. A new node with more skew \
         cannot join. A member's wrong clock does not fail writes, because nodes use the median of their clocks.",
    ),
    Spec::new(
        "hints-max-bytes",
        Kind::Bytes(MB, 1024 * GB),
        "1GB",
        "Maximum disk space for hints. A hint is a write that another node missed, stored until that node is back \
         (hinted handoff). Anti-entropy repairs the writes that do not fit.",
    ),
    Spec::new(
        "hints-max-age",
        Kind::Duration(60_000, 8_760 * 3_600_000),
        "24h",
        "How long a hint is kept for a node that stays down.",
    ),
    Spec::new(
        "handoff-bandwidth",
        Kind::Bytes(10 * KB, 64 * GB),
        "16MB",
        "Bytes per second for delivering hints to nodes that are back.",
    ),
    Spec::new(
        "repair-bandwidth",
        Kind::Bytes(10 * KB, 64 * GB),
        "32MB",
        "Bytes per second that anti-entropy may read or send, and at which a node copies large collections.",
    )
    .live(),
    Spec::new(
        "move-bandwidth",
        Kind::Bytes(0, 64 * GB),
        "0",
        "Bytes per second that this node may read, receive or send for rebalancing. 0: no limit.",
    )
    .live(),
    Spec::new(
        "autoscale",
        Kind::Choice(&["off", "advise", "on"]),
        "advise",
        "Whether the node count of each data centre follows its load. off: disabled. advise: recommendations are \
         logged and shown by RING SCALE. on: the cluster requests nodes, which `annulus scaler` starts, and \
         decommissions surplus nodes. One node decides, so set the autoscaling settings with RING CONFIG SET.",
    )
    .live(),
    Spec::new(
        "autoscale-min",
        Kind::Number(1, 1000),
        "1",
        "Minimum number of nodes per data centre. Autoscaling never goes below the replication factor.",
    )
    .live(),
    Spec::new(
        "autoscale-max",
        Kind::Number(0, 1000),
        "0",
        "Maximum number of nodes per data centre. 0: no limit, which allows recommendations only.",
    )
    .live(),
    Spec::new(
        "autoscale-victim",
        Kind::Choice(&["last", "highest"]),
        "last",
        "Which node is decommissioned when scaling in. last: the newest node in the zone with the most nodes. highest: \
         the node whose name ends in the highest number, which is the pod that a Kubernetes StatefulSet removes.",
    )
    .live(),
    Spec::new(
        "autoscale-patience",
        Kind::Duration(1000, 86_400_000),
        "3m",
        "How long nodes must be overloaded before scaling out. A node is decommissioned after being surplus for ten \
         times as long.",
    )
    .live(),
    Spec::new(
        "autoscale-cpu-percent",
        Kind::Number(0, 1_000_000),
        "0",
        "CPU allowance against which this node's load is measured, in percent of one core. 50 is half a core. 0: all \
         the CPU of the machine or container.",
    ),
    Spec::new(
        "timeout",
        Kind::Number(0, i32::MAX as i64),
        "0",
        "Seconds after which an idle client connection is closed. Blocked clients, subscribers and MONITOR are exempt. \
         0: never.",
    )
    .live(),
    Spec::new(
        "drain-timeout",
        Kind::Duration(0, 3_600_000),
        "5s",
        "How long shutdown waits for clients to read their last replies. By default, a container is killed 10 seconds \
         after its stop signal.",
    ),
    Spec::new(
        "upgrade-hold",
        Kind::Choice(&["yes", "no"]),
        "no",
        "Whether the cluster stays at its protocol level after an upgrade until RING FINALIZE, so that nodes can go \
         back to the previous release. One member with yes holds the whole cluster. With no on all members, the \
         level rises as soon as all are upgraded.",
    ),
    Spec::new(
        "upgrade-without",
        Kind::Text,
        "",
        "Comma-separated names of lost members, for which an upgrade of older data does not wait.",
    ),
    Spec::new(
        "snapshot-dir",
        Kind::Text,
        "",
        "Directory in which SNAPSHOT creates snapshots, each in its own subdirectory. Empty: SNAPSHOT is refused.",
    ),
    Spec::new(
        "purge-interval",
        Kind::Duration(1000, 86_400_000),
        "1m",
        "Interval between rounds of tombstone garbage collection.",
    ),
    Spec::new(
        "scrub-interval",
        Kind::Duration(0, 365 * 86_400_000),
        "168h",
        "Time between two scrubs. A scrub slowly reads all data, verifies its checksums, and compares large collections \
         with their other replicas. 0s: never.",
    ),
    Spec::new(
        "max-data-bytes",
        Kind::Bytes(0, 1 << 50),
        "0",
        "Size of the live keys and values on a node's disk above which keys are evicted. It needs an evicting \
         maxmemory-policy, and the same values on all nodes. At run time only RING CONFIG SET changes it. 0: no limit.",
    )
    .live(),
    Spec::new(
        "maxmemory-policy",
        Kind::Choice(&[
            "volatile-lru",
            "volatile-lfu",
            "volatile-random",
            "volatile-ttl",
            "allkeys-lru",
            "allkeys-lfu",
            "allkeys-random",
            "noeviction",
        ]),
        "noeviction",
        "Which keys are evicted above max-data-bytes. Without that setting it has no effect. At run time only RING \
         CONFIG SET changes it.",
    )
    .live(),
    Spec::new(
        "max-pair-bytes",
        Kind::Bytes(KB, 512 * MB),
        "16448KB",
        "Maximum size of a key plus one value or element, unless max-string-bytes allows more. The default allows 16 MB \
         and a key of 64 KB. It shrinks with memtable-bytes and query-buffer-max, to no less than 1MB.",
    ),
    Spec::new(
        "max-string-bytes",
        Kind::Bytes(KB, 512 * MB),
        "512MB",
        "Maximum size of a string, or of the value of a hash field. Those above max-pair-bytes go to disk in chunks, and \
         need no memory of their size. The default is 512MB, or max-pair-bytes if you set that.",
    ),
    Spec::new(
        "collection-inline-max",
        Kind::Bytes(64, 64 * KB),
        "4KB",
        "Maximum size of a set, sorted set or hash that is stored inline. For lists and streams the limit is a quarter \
         of this. Larger collections are stored in chunks, and a command reads and writes only the chunks it needs.",
    ),
    Spec::new(
        "query-buffer-max",
        Kind::Bytes(MB, 2 * GB),
        "32MB",
        "Maximum size of a single request, and of the requests that one connection keeps in memory.",
    ),
    Spec::new(
        "connection-buffers-max",
        Kind::Bytes(2 * MB, 64 * GB),
        "64MB",
        "Memory for the requests and replies of all connections. With open MULTI blocks and running commands, clients \
         can take 9.25 times as much. The first 32 KB of each connection do not count. At the limit, connections that \
         use this memory and make no progress are closed.",
    ),
    Spec::new(
        "connection-spill-max",
        Kind::Bytes(MB, 1024 * GB),
        "4GB",
        "Total disk space for what connections cannot buffer in memory. A client that writes more without reading its \
         replies is disconnected.",
    ),
    Spec::new(
        "client-output-buffer-limit",
        Kind::OutputLimits,
        "normal 0 0 0 slave 268435456 67108864 60 pubsub 33554432 8388608 60",
        "Output buffer limits for each client class. A client is disconnected as soon as it exceeds the hard limit \
         (first size), or after exceeding the soft limit (second size) for the given seconds. 0: no limit.",
    )
    .live(),
    Spec::new(
        "busy-reply-threshold",
        Kind::Number(0, i64::MAX),
        "5000",
        "Milliseconds that a script may block other writers before they get a BUSY error. 0: they keep waiting.",
    )
    .live(),
    Spec::new(
        "script-memory-max",
        Kind::Bytes(4 * MB, 16 * GB),
        "64MB",
        "Maximum Lua memory for each thread that runs scripts.",
    ),
    Spec::new("keys-reply-max", Kind::Number(1, 100_000_000), "1000000", "Maximum number of keys in a KEYS reply.")
        .live(),
    Spec::new(
        "memtable-bytes",
        Kind::Bytes(MB, 16 * GB),
        "64MB",
        "Size of a memtable, which buffers recent writes until they are flushed to an SSTable. Up to five exist at a \
         time. The default is 64MB, and shrinks on a machine with too little memory.",
    ),
    Spec::new(
        "wal-retention-max",
        Kind::Bytes(0, 16 * GB),
        "4GB",
        "Disk space for the flushed WAL that a continuous backup has not read yet. It takes at most a twentieth of the \
         disk, and is freed first when the disk fills up. A backup that falls further behind reads all keys again.",
    ),
    Spec::new(
        "cache-bytes",
        Kind::Bytes(MB, 1024 * GB),
        "128MB",
        "Size of the cache for SSTable blocks, filters and indexes. The default grows from 128MB to a quarter of the \
         memory that the other budgets leave, and shrinks on a machine with too little.",
    ),
    Spec::new(
        "reactors",
        Kind::Number(0, 1024),
        "0",
        "Number of threads that serve connections. 0: one fewer than the number of cores, but at least one. This \
         leaves a core for commits, flushes and compaction.",
    ),
    Spec::new(
        "reactor-nap",
        Kind::Number(0, 1000),
        "0",
        "Deprecated. It has no effect.",
    ),
    Spec::new(
        "read-threads",
        Kind::Number(1, 256),
        "6",
        "Number of threads for reads that wait for the disk. The default grows from 6 to two per core, at most 64 and \
         one per 128 MB of memory.",
    ),
    Spec::new(
        "compaction-threads",
        Kind::Number(1, 16),
        "1",
        "Number of threads among which a large compaction is divided. The default grows from 1 to one per four \
         cores, at most 4 and one per GB of memory.",
    ),
    Spec::new(
        "nodes-per-machine",
        Kind::Number(1, 1000),
        "1",
        "Number of nodes that share this machine or container. The defaults that grow with memory and cores use only \
         this node's share. `annulus local` sets it.",
    ),
    Spec::new(
        "notify-keyspace-events",
        Kind::Text,
        "",
        "The keyspace events to publish, in Redis's letters, such as Ex or KEA. Empty: none. Unlike for other settings, \
         CONFIG SET changes it on all nodes.",
    )
    .live(),
    Spec::new(
        "tracking-table-max-keys",
        Kind::Number(0, i64::MAX),
        "1000000",
        "Maximum number of keys that this node tracks for CLIENT TRACKING. Beyond it, keys are invalidated early. 0: \
         limited only by a size of 256 MB.",
    )
    .live(),
    Spec::new(
        "slowlog-log-slower-than",
        Kind::Number(-1, i64::MAX),
        "10000",
        "Execution time in microseconds from which a command is recorded in SLOWLOG. 0: every command; -1: none.",
    )
    .live(),
    Spec::new("slowlog-max-len", Kind::Number(0, 1_000_000), "128", "Maximum number of entries in SLOWLOG.").live(),
    Spec::new("latency-tracking", Kind::Choice(&["yes", "no"]), "yes", "Enables INFO latencystats.").live(),
    Spec::new(
        "latency-tracking-info-percentiles",
        Kind::Text,
        "50 99 99.9",
        "The percentiles in INFO latencystats.",
    )
    .live(),
    Spec::new(
        "latency-monitor-threshold",
        Kind::Number(0, i64::MAX),
        "0",
        "Time in milliseconds from which LATENCY records a spike. 0: none is recorded.",
    )
    .live(),
    Spec::new(
        "log-level",
        Kind::Choice(&["error", "warn", "info", "debug", "trace"]),
        "info",
        "Minimum level of log messages. The levels are error, warn, info, debug and trace.",
    )
    .live(),
    Spec::new(
        "log-format",
        Kind::Choice(&["text", "json"]),
        "text",
        "Format of the log on standard error: text or json.",
    ),
];

/// Returns the setting called `name` and its index in the table.
#[must_use]
pub(super) fn find(name: &str) -> Option<(usize, &'static Spec)> {
    SPECS.iter().enumerate().find(|(_, spec)| spec.name == name)
}

/// Returns the setting name most similar to `name`, if one is close enough to be a typo.
pub(super) fn suggestion(name: &str) -> Option<&'static str> {
    let distances = SPECS.iter().map(|spec| (edit_distance(name, spec.name), spec.name));
    distances.min().filter(|(distance, _)| *distance <= 2).map(|(_, name)| name)
}

/// Returns the Levenshtein distance.
fn edit_distance(from: &str, to: &str) -> usize {
    let mut row: Vec<usize> = (0..=to.len()).collect();
    for (line, a) in from.bytes().enumerate() {
        let mut diagonal = row[0];
        row[0] = line + 1;
        for (column, b) in to.bytes().enumerate() {
            let replaced = diagonal + usize::from(a != b);
            diagonal = row[column + 1];
            row[column + 1] = replaced.min(diagonal + 1).min(row[column] + 1);
        }
    }
    row[to.len()]
}

#[cfg(test)]
mod tests {
    use super::{SPECS, suggestion};

    #[test]
    fn defaults_are_valid_and_canonical() {
        for spec in SPECS {
            let value = spec.kind.parse(spec.default).unwrap_or_else(|error| panic!("{}: {error}", spec.name));
            assert_eq!(value.to_string(), spec.default, "{}", spec.name);
            assert!(spec.meaning.ends_with('.'), "{}", spec.name);
        }
        let mut names: Vec<_> = SPECS.iter().map(|spec| spec.name).collect();
        names.sort_unstable();
        names.dedup();
        assert_eq!(names.len(), SPECS.len());
    }

    #[test]
    fn typo_suggests_nearest_setting() {
        assert_eq!(suggestion("listne"), Some("listen"));
        assert_eq!(suggestion("max-client"), Some("max-clients"));
        assert_eq!(suggestion("colour"), None);
    }
}
