//! The Redis interface: sessions, the node's status, the command table, and the server that runs commands.

#![allow(missing_docs, reason = "only the crates above use it, and obvious items need no comment")]

pub mod command;
pub mod server;
pub mod session;
pub mod status;
