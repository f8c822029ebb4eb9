//! The server as a process, over TCP: replies byte for byte, as a client sees them.
//!
//! Every test has a server of its own, on free ports, with its data in a temporary directory. What random commands can
//! compare with a real Redis is left to `compat/differential`; here stands what has to hold without one.

#![allow(clippy::disallowed_types, clippy::disallowed_methods, reason = "a client has real sockets, files and time")]

mod administration;
mod atomicity;
mod bitmaps;
mod blocking;
mod clients;
mod command_line;
mod commands;
mod dump;
mod durability;
mod expiry;
mod fields;
mod founding;
mod handoff;
mod hashes;
mod hostile;
mod hyperloglogs;
mod import;
mod keys;
mod large;
mod lists;
mod local;
mod maintenance;
mod messages;
mod metrics;
mod metrics_page;
mod numbers;
mod pages;
mod places;
mod plans;
mod process;
mod ranges;
mod replication;
mod reply_modes;
mod scaling;
mod scripts;
mod server;
mod sets;
mod several;
mod sorted;
mod strangers;
mod streaks;
mod streams;
mod strings;
mod upgrade;
mod versions;
mod watch;
