//! The identity of a node: names, addresses and other facts that do not change while it runs.

use std::net::SocketAddr;

use annulus_base::types::{NodeId, NodeNumber};
use annulus_model::membership::ProtocolLevel;

/// The Redis version reported to clients, whose command set is implemented.
pub(crate) const REDIS_VERSION: &str = "7.4.0";

/// A module of Redis whose commands are built in.
pub(crate) struct Module {
    pub(crate) name: &'static str,
    /// The version whose commands it has: 20800 is 2.8.0.
    pub(crate) version: i64,
}

/// JSON and Bloom filters.
pub(crate) const MODULES: &[Module] =
    &[Module { name: "ReJSON", version: 20800 }, Module { name: "bf", version: 20800 }];

/// Returns the modules whose commands work at `level`. A program that finds one listed will use it.
pub(crate) fn modules_at(level: ProtocolLevel) -> &'static [Module] {
    if level >= ProtocolLevel::JSON_AND_BLOOM { MODULES } else { &[] }
}

/// Names and addresses of this node.
#[derive(Clone, Debug)]
pub struct NodeIdentity {
    /// Its permanent ID.
    pub node_id: NodeId,
    /// Its short ID within the cluster.
    pub node_number: NodeNumber,
    /// The ID of this run of the process: 40 hexadecimal digits.
    pub run_id: String,
    /// Its human-readable name.
    pub name: String,
    /// Rack or availability zone.
    pub zone: String,
    /// Data centre.
    pub dc: String,
    /// Its share of the ring, relative to the weights of other nodes.
    pub weight: u32,
    /// Version of Annulus.
    pub version: &'static str,
    /// Where clients connect. The address may be unspecified (`0.0.0.0`, all interfaces).
    pub client_address: SocketAddr,
    /// The path of its Unix socket for clients, if it has one.
    pub unix_socket: Option<String>,
    /// Whether clients reach it at a different, announced address, which the topology stores.
    pub is_announced: bool,
    /// Where other nodes connect.
    pub peer_address: SocketAddr,
    /// Where `/metrics` and `/health` are served, if anywhere.
    pub http_address: Option<SocketAddr>,
    /// When this run of the process started, in milliseconds since the Unix epoch.
    pub started_ms: u64,
    /// The data directory.
    pub data: String,
    /// Operating system, its release and the architecture.
    pub system: String,
    /// The configuration file, if one was read.
    pub config_file: Option<String>,
}
