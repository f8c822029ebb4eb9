//! The replicated key-value layer.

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
