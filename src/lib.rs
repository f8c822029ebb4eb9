//! Annulus: a Dynamo-style, durable key-value store that speaks the Redis protocol.
//!
//! This page is the map for contributors. `docs/architecture` has the protocols and a glossary; the rest of `docs` is for operators.
//!
//! # Overview
//!
//! A node spreads clients and peers over a few single-threaded runtimes (reactors). A reactor parses the complete requests of a
//! connection and plans them as one batch of operations. The coordinator runs the batch on the local replica and, in a cluster,
//! on a quorum of replicas. The replica stores versioned records in an LSM engine: WAL, memtable and SSTables. Replies are sent
//! once everything they show is durable. A standalone node writes the same records as a cluster member.
//!
//! Keys hash to slots, and a range of slots is a partition, the unit of replication. Reads and plain writes need no leader. A
//! read-modify-write runs on its partition's leader. A transaction locks its keys on their replicas and commits to a replicated log.
//!
//! # Crates
//!
//! Each library crate lies in `src/<name>`, is named `annulus-<name>`, and uses only crates above it in this table.
//!
//! | crate | modules | job |
//! | --- | --- | --- |
//! | `base` | `types`, `codec`, `metrics` | identifiers, byte encodings, metric definitions |
//! | `env` | `os`, `sim`, `tls`, `worker` | clock, disk, network and threads, real or simulated; TLS; background work |
//! | `model` | `causality`, `collection`, `ring`, `quorum`, `paxos`, `membership` | pure logic, without IO |
//! | `storage` | `wal`, `memtable`, `table`, `manifest`, `compaction`, `engine` | the LSM engine; it does not use `model` |
//! | `resp` | | request scanner and reply writer |
//! | `json` | | JSON documents and their paths, without IO |
//! | `script` | | the Lua sandbox |
//! | `commit` | | a macro that finds the commit for `annulus --version` |
//! | `kv` | `wire`, `ledger`, `clock`, `grace` | messages between nodes, node metadata, time, how long late writes are expected |
//! | | `replica`, `hints`, `peer` | local records and key locks, hinted handoff storage, connections between nodes |
//! | | `gossip`, `repair`, `topology` | failure detection; anti-entropy, rebalancing, tombstone GC; ring agreement |
//! | | `coordinator` | runs a batch locally or by quorum; leaders, transactions, catch-ups of large collections |
//! | | `services` | backups, the scrub, `WAIT`, wake-ups, eviction, field expiry, broadcasts, watches of absent keys |
//! | `frontend` | `session`, `status`, `command` | connection state, INFO and metrics, the command table |
//! | | `server` | connections, pipelines, transactions, forwarding; HTTP probes and the status page |
//! | `config` | | the table of settings |
//! | `node` | `wiring` | the composition root: starts, connects and stops a node's components |
//! | `cli` | `backup`, `import`, `local` | command-line tools |
//!
//! This crate has the binary. Programs use [`node`], [`config`], [`cli`], [`storage`], [`mod@env`] and [`types`]. Their released
//! names keep working, through hidden aliases where an item was renamed. `tests/tidy/layers.rs` enforces the order of modules within
//! a crate, and among the parts of `kv/coordinator`.
//! Lower layers call upward only through traits and hooks that they declare.
//!
//! # The path of a command
//!
//! 1. `server/input.rs` reads bytes, `resp/scanner.rs` finds requests, and `server/pipeline` gathers a batch.
//! 2. `command/lookup.rs` finds the command, whose plan adds operations (see `command/strings/mod.rs`).
//! 3. `kv/coordinator/local` runs them through `kv/replica/apply.rs` and `kv/replica/cell_op.rs`.
//! 4. A GET reads the memtable and SSTables (`storage/engine/read.rs`) and picks the winning version (`model/causality/record.rs`).
//!    A SET locks the shard, builds the new record (`kv/replica/write.rs`) and appends it to the WAL (`storage/engine/write.rs`).
//! 5. The command writes its reply, and `kv/coordinator/commit_queue.rs` waits until its LSN is durable.
//!
//! In a cluster, `server/forward` sends a command to the node that must coordinate it. `kv/coordinator/replicated` runs the quorum
//! rounds, which concurrent commands share, and `kv/coordinator/member_service.rs` serves the other side. `server/txn` has the one
//! runner for `EXEC`, scripts, multi-key commands and ordered pipelines. In a cluster it uses `kv/coordinator/locking`.
//!
//! `Coordinator` runs batches. It is built on three types, each of which owns its state and uses those before it: `ReplicaIo` waits
//! for the disk, `Leader` holds this node's ballots, and `Transactions` has its executors and logs. Only members have the last two.
//! `kv/services` has the features that are built on it, each with its own type.
//!
//! # Invariants
//!
//! - No reply is sent before what it shows is durable.
//! - No reactor waits for the disk, and the engine has no async code.
//! - IO, time, randomness and threads come only from [`mod@env`], so whole clusters run in a deterministic simulator.
//! - Untrusted bytes never cause a panic. Every queue, buffer and cache has a limit, declared beside its type.
//! - A size at which work is split up or takes another path is declared in `kv/thresholds.rs`, where simulations shrink it.
//! - A new format is sent or stored only after all members can read it.
//!
//! Deliberately absent: versions or key deletion in [`storage`] (a delete is a tombstone), reads of mapped files, and rollback after Redis's
//! own errors. `docs/architecture/invariants.md` has the detailed rules, the lock order and the list of formats.
//!
//! # Tests
//!
//! Unit tests lie beside the code (`cargo test --test storage wal`). `tests/engine` crashes the engine on a simulated disk.
//! `tests/cluster` runs whole nodes in a seeded simulator, `tests/redis` and `compat/` test real processes, and `tests/fuzz` feeds
//! random bytes to every parser. `tests/models` checks protocol rules exhaustively. `cargo test` runs the quick Rust tests,
//! `cargo test-all` all of them, and `.ci/run --full` everything.
//!
//! # Where to start
//!
//! - A new command: add an entry with a plan and a finish to its family in `src/frontend/command/`, then cases to `tests/redis` and `compat/`.
//! - A new setting: add an entry to the table in [`config`]; the flag, variable and `CONFIG GET` follow. [`node`] passes it on.
//! - A new metric: count it in a plain atomic, expose it through the module's stats and `status`, and name it in `base/metrics`.

/// Settings, read from flags, environment variables and a TOML file.
pub mod config {
    pub use annulus_config::{
        Change, ChangeError, Config, Error, Kind, Listen, Origin, OutputClass, OutputLimits, SPECS, Settings, Sources,
        Spec, Value, ValueError, heading, meaning, print, redis_names, secret_in, summary, wrap,
    };

    // Released names of renamed items.
    #[doc(hidden)]
    pub use annulus_config::{Origin as Place, ValueError as Flaw};
}

/// Starts and stops a node. A [`Node`](node::Node) has no global state, so one process can run several.
pub mod node {
    pub use annulus_node::{Ending, Error, LogControl, Node, Resources, run};

    // Deprecated paths of the released API; these items are in `cli`.
    #[doc(hidden)]
    pub use annulus_cli::{
        ClusterStatus as Survey, Decommission as Departure, Import, Imported, LocalCluster, LostLedger,
        MAX_LOCAL_NODES, Recovery, Report, Salvage, SalvageMode, Scaler, check, cluster_status as survey, recover,
        salvage, snapshot,
    };
    #[doc(hidden)]
    pub use annulus_node::Resources as Surroundings;
}

/// Ids, slot and partition arithmetic, command arguments and limits.
pub mod types {
    pub use annulus_base::types::{
        Args, ClusterId, DATABASES, Database, Epoch, Incarnation, Lsn, NodeId, NodeNumber, ParseNodeIdError,
        PartitionId, PartitionLayout, PublicKind as ValueKind, SHARDED_DATABASES, SLOTS, Slot, Span, glob_match,
        hash_slot, plain, slot_of,
    };

    // Deprecated names, which programs written against the released storage API use.
    #[doc(hidden)]
    pub use annulus_base::types::{
        Lsn as Stamp, PartitionId as ArcId, PartitionLayout as ArcLayout, PublicKind as Kind,
    };
}

pub use annulus_cli as cli;
pub use annulus_env as env;
pub use annulus_storage as storage;
