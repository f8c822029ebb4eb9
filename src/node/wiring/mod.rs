//! Connects a node's components (peers, gossip, topology, hints, repair) and runs the background tasks that span several of them.

pub(crate) mod adopter;
pub(crate) mod controller;
mod departure;
pub(crate) mod discovery;
pub(crate) mod gossip;
pub(crate) mod members;
mod peer_reactors;
pub(crate) mod peer_service;
pub(crate) mod peers;
pub(crate) mod quarantine;
mod reactor_balance;
pub(crate) mod rebalance;
pub mod repair;
