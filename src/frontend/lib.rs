//! The Redis interface: sessions, the node's status, the command table, and the server that runs commands.

#![cfg_attr(
    all(test, not(feature = "slow-tests")),
    allow(dead_code, unused_imports, reason = "the slow tests use them")
)]
#![allow(missing_docs, reason = "only the crates above use it, and obvious items need no comment")]

pub mod command;
pub mod server;
pub mod session;
pub mod status;
