//! Annulus: a Dynamo-style, leaderless, durable key-value store that speaks the Redis protocol.
//!
//! This page is the map for contributors. `README.md` and `docs/` are for operators.
//!
//! # Overview
//!
//! A node spreads its connections over a few single-threaded runtimes (reactors). A reactor parses the complete requests of a
//! connection and plans them as one batch of operations. The coordinator runs the batch on the local replica and, in a cluster,
//! on a quorum of replicas. The replica stores versioned records in an LSM engine: WAL, memtable and SSTables. Replies are sent
//! once everything they show is durable. A standalone node writes the same records as a cluster member.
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
//! | `script` | | the Lua sandbox |
//! | `commit` | | a macro that finds the commit for `annulus --version` |
//! | `kv` | `wire`, `ledger`, `clock` | messages between nodes, node metadata, time |
//! | | `replica`, `hints`, `peer` | local records and key locks, hinted handoff storage, connections between nodes |
//! | | `gossip`, `repair`, `topology` | failure detection; anti-entropy, rebalancing, tombstone GC; ring agreement |
//! | | `coordinator` | runs a batch locally or by quorum; transactions, wake-ups, catch-ups of large collections, backups, eviction |
//! | this one | `session`, `status`, `command` | connection state, INFO and metrics, the command table |
//! | | `server` | connections, pipelines, transactions, forwarding |
//! | | [`config`], [`node`], [`cli`] | settings, the composition root, command-line tools |
//!
//! Programs use [`node`], [`config`], [`cli`], [`storage`], [`mod@env`] and [`types`]. Their released names keep working,
//! through hidden aliases where an item was renamed. `tests/tidy/layers.rs` enforces the order of modules within a crate.
//! Lower layers call upward only through traits and hooks that they declare.
//!
//! # Invariants
//!
//! - No reply is sent before what it shows is durable. Every outcome carries an LSN, and the batch waits for the greatest.
//! - No mutex holder and no reactor waits for the disk. The engine returns `Cold` or `Stalled`, and the coordinator waits
//!   asynchronously for a pool job or for memory, at most ten seconds.
//! - No mutex is held across an await, except those that serialise topology changes, txn log writes and uploads, a log's lock requests and
//!   turns on an overlay. On a standalone node, long exclusive work (`EXEC` with `KEYS` or `FLUSHDB`) makes other writers wait
//!   while reads continue. A long command makes only the writers of its keys wait (`server/txn/long.rs`).
//! - A connection's commands take effect, and are answered, in order. In a cluster, the ordering `slot` and weak levels let
//!   those on different slots execute in parallel.
//! - A read-modify-write runs under the key's lock, on the partition's leader. A majority has durably promised that leader's
//!   ballot and rejects lower ballots.
//! - In a cluster, a transaction that writes locks each key on a majority of its replicas, durably, before it reads. No record
//!   leaves its executor before a majority stores it in the txn log.
//! - A replica answers no quorum read of a locked key, and acknowledges no quorum write of it, until the release.
//! - A record's context covers a write only if the record contains it, merged what superseded it, or outlived its TTL.
//! - A crash leaves a prefix of the WAL. A local transaction is one WAL frame, so it survives whole or not at all.
//! - Every change to the set of files is one fsynced manifest edit, made before any reader sees it. The manifest names every
//!   SSTable and WAL segment, so a missing file is corruption. It is written twice, to distinguish a torn write from corruption.
//! - Nothing is written after a failed fsync. A full disk is not a failure: new values are refused, while reads, deletes and
//!   expiry continue from a reserve.
//! - Untrusted bytes never cause a panic, or an allocation for a length that was only announced. Foreign text is escaped.
//! - Unauthenticated clients and peers have their own connection, byte and time limits.
//! - A new format is sent or stored only after all members can read it.
//! - An unfinished topology proposal is resolved within seconds, so that no later change revives it.
//! - Every queue, buffer and cache has a limit, declared beside its type.
//!
//! Deliberately absent: versions or key deletion in [`storage`] (a delete is a tombstone); IO, time, randomness or threads outside
//! [`mod@env`]; async in the engine; per-command tasks, channels or allocations on the hot path, apart from the stored entry,
//! the expiry schedule's entry for a short TTL and the growth of a connection's list of written keys;
//! globals other than the logger, the allocator and, for tests, `kv/planted.rs`;
//! rollback after Redis's own errors; mapped files. `unsafe` is confined to the allocator,
//! the platform calls, CPU prefetching, the Lua bridge and `build.rs`.
//!
//! # Lock order
//!
//! Outermost first. A thread never takes a lock that comes before one it holds.
//!
//! 1. The database flush lock, then the range drop lock, then the ledger's writer (held across its disk write).
//! 2. The memtable flusher (flush thread, freeze, reserve file), then the writes staged under the exclusive lock.
//! 3. Memtable shards, in ascending order. A shard's mutex is the lock of its keys.
//! 4. The manifest, held across the fsync of an edit and never together with a shard.
//! 5. The WAL: sync, writer, files or buffer, then its stopped flag. Under a shard, only the buffer is taken.
//! 6. Leaf locks, one at a time: all others. Under a shard may be taken: blocked clients, the table of key locks, the edit log,
//!    the change feed, the expiry schedule, due hashes, copy sources and targets, list scans, missing and prepared chunks, saved
//!    ranges, tombstone GC rounds, hint accounting, and a partition's
//!    ballots. An outbox is taken under the pub/sub or monitor list, and a peer's round-trip times under its
//!    queue. The list of files to remove may be taken under any lock.
//!
//! The gossip state is taken before a peer's queue.
//! The table of users is taken before the list of connections and the pub/sub maps, and those before a connection's user.
//! The feed inbox is taken before the tracking table and the pub/sub maps, and those before outboxes.
//! The publisher of pending messages is locked before the pub/sub maps and before their queue, which may be taken under a shard.
//! The metadata listeners, then the cluster-wide settings, are locked before the node's settings.
//! The queue of long commands, the followed watches, and the async mutexes of an overlay and of a log's lock requests come first.
//! Transactions cannot deadlock on their key locks: the global log waits for a partition's log, never the reverse.
//!
//! # Glossary
//!
//! - **slot**: one of 16,384 classes of keys, as in Redis Cluster. Each database from 16 on has all its keys in one slot.
//! - **partition**: a range of slots; the unit of placement, rebalancing and repair. RING, INFO and metrics call it an arc.
//! - **cell**: one versioned entry of a key. A large collection is stored as chunks, one cell each.
//! - **record**: a causal context and the live versions (siblings) of a cell. A **dot** identifies one write.
//! - **delete marker**: a version without a value. A **tombstone** is a record that shows nothing at any time.
//! - **leader**: the replica that serialises a partition's read-modify-write commands, under a **ballot**.
//! - **txn log**: stores committed transactions until the replicas that locked their keys have them. Each partition has one, and
//!   its leader is that log's **executor**. Transactions across partitions use the **global log**, which the voters store.
//! - **origin**: the node of a forwarded transaction's client. A **run** is a part of a pipeline that executes as one transaction.
//! - **overlay**: an executor's private copy of the locked keys, on which transactions run.
//! - **edit log**: the recent deltas of large collections, in memory. A stale replica **catches up** from it, or by a copy.
//! - **change feed**: a node's log, in memory, of changed keys and keyspace events, which nodes with interested clients poll.
//! - **voter**: a node that votes on the topology. The **controller** is the voter that proposes rebalancing.
//! - **ledger**: a node's durable metadata, in a file of its own.
//!
//! # The path of a command
//!
//! 1. `server/connection.rs` reads bytes, `resp/scanner.rs` finds requests, and `server/pipeline` gathers a batch.
//! 2. `command/lookup.rs` finds the command, whose plan adds operations (see `command/strings/mod.rs`).
//! 3. `kv/coordinator/local` runs them through `kv/replica/apply.rs` and `kv/replica/cell_op.rs`.
//! 4. A GET reads the memtable and SSTables (`storage/engine/read.rs`) and picks the winning version (`model/causality/record.rs`).
//!    A SET locks the shard, builds the new record (`kv/replica/write.rs`) and appends it to the WAL (`storage/engine/write.rs`).
//! 5. The command writes its reply, and `kv/coordinator/commit_queue.rs` waits until its LSN is durable.
//!
//! In a cluster, `server/forward` sends a command to the node that must coordinate it. `kv/coordinator/replicated/read_round.rs` reads
//! a quorum, `write_round.rs` replicates the new records, and `kv/coordinator/member_service.rs` serves the other side. `server/txn`
//! has the one runner for `EXEC`, scripts, multi-key commands and runs. In a cluster it uses `kv/coordinator/locking`.
//!
//! # Durability
//!
//! | mode | a reply waits until the WAL is | an acknowledged write can be lost by |
//! | --- | --- | --- |
//! | `sync` | fsynced, with group commit | loss of the device only |
//! | `everysec` | written; fsynced every second or 4 MB | power loss: about the last second |
//! | `none` | written | power loss: whatever the kernel had not written back |
//!
//! A process crash loses no acknowledged write in any mode. SSTables, the manifest, the ledger, `FLUSHALL` and a clean shutdown are
//! always fsynced, and so is whatever recovery has read. Each WAL frame records what was durable when it was written: damage below
//! that point is corruption and stops the start; damage above it is a torn tail and is truncated.
//!
//! # Formats and tests
//!
//! Each format is documented beside its code: in the `format.rs` files, `kv/replica/key.rs`, `storage/key_counts.rs`,
//! `storage/count_delta.rs`, `kv/clock/file.rs`, `kv/coordinator/locking/log.rs` and `kv/replica/locks/store.rs`.
//! A format change adds a golden file to `tests/data/` and alters none.
//!
//! Unit tests lie beside the code (`cargo test --test storage wal`). `tests/engine` crashes the engine on a simulated disk.
//! `tests/cluster` runs whole nodes in a seeded simulator, `tests/redis` and `compat/` test real processes, and `tests/fuzz` feeds
//! random bytes to every parser. `.ci/run --full` runs everything.
//!
//! # Where to start
//!
//! - A new command: add an entry with a plan and a finish to its family in `src/command/`, then cases to `tests/redis` and `compat/`.
//! - A new setting: add an entry to the table in [`config`]; the flag, variable and `CONFIG GET` follow. [`node`] passes it on.
//! - A new metric: count it in a plain atomic, expose it through the module's stats and `status`, and name it in `base/metrics`.

mod command;
mod session;
mod status;

mod server;

pub mod config;
pub mod node;

pub mod cli;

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

pub use annulus_env as env;
pub use annulus_storage as storage;
