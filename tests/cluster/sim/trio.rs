//! A three-node cluster in which every node is a replica of every key, as most tests need.

use crate::sim::cluster::{Cluster, Overrides};
use crate::sim::faults::NAMES;

pub(crate) use crate::sim::client::PendingReply;
pub(crate) use crate::sim::cluster::{PORT, serve, serve_standalone};

/// A cluster of three nodes.
pub(crate) type Trio = Cluster;

impl Trio {
    /// Founds the cluster and waits until its nodes are connected.
    pub(crate) fn found(seed: u64) -> Trio {
        Trio::found_with(seed, &[])
    }

    /// Like [`Trio::found`], with some settings overridden.
    pub(crate) fn found_with(seed: u64, chosen: Overrides) -> Trio {
        Cluster::with_nodes(3, seed, chosen)
    }
}

/// The replicas of `key` in preference order. The first live one leads its updates.
pub(crate) fn preference_list(trio: &mut Trio, key: &str) -> Vec<usize> {
    let reply = trio.ask(0, &format!("RING KEY {key}"));
    let mut list: Vec<usize> = (0..3).collect();
    list.sort_by_key(|node| reply.find(&format!("\r\n{}\r\n", NAMES[*node])));
    list
}
