//! End-to-end tests that run the server as a process and check its replies over TCP, byte for byte.
//!
//! Every test starts its own server on free ports, with its data in a temporary directory. `compat/differential`
//! compares random commands with a real Redis; these tests cover what must hold without one.

#![allow(clippy::disallowed_types, clippy::disallowed_methods, reason = "a client has real sockets, files and time")]

mod administration;
mod atomicity;
mod backup_command;
mod backup_tools;
mod bitmaps;
mod blocking;
mod bootstrap;
mod cache_mode;
mod client_pause;
mod clients;
mod cluster_settings;
mod cluster_transactions;
mod coalescing;
mod command_line;
mod commands;
mod connections;
mod dump;
mod durability;
mod everywhere;
mod expiry;
mod field_ttl;
mod functions;
mod geo;
mod graceful_stop;
mod handoff;
mod hashes;
mod hostile;
mod hyperloglogs;
mod import;
mod keys;
mod large_collections;
mod large_lists;
mod large_values;
mod lists;
mod local;
mod long_commands;
mod maintenance;
mod metrics;
mod metrics_page;
mod missing_commands;
mod multi_key;
mod non_members;
mod numbers;
mod partial_reads;
mod process;
mod pubsub;
mod redis_settings;
mod replication;
mod replication_factor;
mod reply_modes;
mod ring_plan;
mod scaling;
mod scan;
mod scripts;
mod sentinel;
mod server;
mod sets;
mod settings_page;
mod shared_writes;
mod sorted_sets;
mod stream_wakeups;
mod streams;
mod strings;
mod substrings;
mod tls;
mod transaction_limits;
mod upgrade;
mod users;
mod versions;
mod wait;
mod watch;
