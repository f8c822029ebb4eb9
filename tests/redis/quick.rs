//! The end-to-end tests that plain `cargo test` runs: the quick modules of `main.rs`, which has them all.

#![allow(dead_code, reason = "the other modules use the remaining helpers")]
#![allow(clippy::disallowed_types, clippy::disallowed_methods, reason = "a client has real sockets, files and time")]

mod bootstrap;
mod command_line;
mod commands;
mod connections;
mod dump;
mod expiry;
mod geo;
mod hashes;
mod hyperloglogs;
mod keys;
mod process;
mod pubsub;
mod replication;
mod scan;
mod server;
mod sets;
mod settings_page;
mod sorted_sets;
mod strings;
mod watch;
