//! The replicated key-value layer.

#![cfg_attr(
    all(test, not(feature = "slow-tests")),
    allow(dead_code, unused_imports, reason = "the slow tests use them")
)]

pub mod clock;
pub mod coordinator;
pub mod gossip;
mod grace;
pub mod hints;
pub mod ledger;
pub mod peer;
pub mod planted;
pub mod repair;
pub mod replica;
pub mod services;
pub mod thresholds;
pub mod topology;
pub mod wire;
