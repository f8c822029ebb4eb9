//! The deterministic simulator: hosts, network, clocks, faults and test clients.

pub(crate) mod application;
pub(crate) mod churn;
pub(crate) mod client;
pub(crate) mod cluster;
pub(crate) mod cluster_shape;
pub(crate) mod cpu;
pub(crate) mod faults;
pub(crate) mod follower;
pub(crate) mod gossip_model;
pub(crate) mod links;
pub(crate) mod machine;
pub(crate) mod net;
pub(crate) mod panics;
pub(crate) mod process;
pub(crate) mod random_commands;
pub(crate) mod raw_replies;
pub(crate) mod resp_value;
pub(crate) mod ring_model;
pub(crate) mod schedule_runner;
pub(crate) mod transaction_clients;
pub(crate) mod transaction_workload;
pub(crate) mod trio;
pub(crate) mod world;
