//! Tests whether this node could connect to its peers again. Open connections outlive a change of secrets or certificates, so
//! only a new handshake shows that the nodes' files no longer match.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use annulus_base::types::{NodeId, NodeNumber};
use annulus_frontend::status::HandshakeReport;
use annulus_kv::peer::HandshakeError;
use annulus_model::ring::Topology;
use tokio::time::sleep;

use crate::admin::NodeAdmin;

/// The time between two tests that no check has asked for. Each tests one more peer.
const INTERVAL: Duration = Duration::from_secs(10);
/// How many peers each node tests for a check, so that its cost is linear in the size of the cluster.
const PEERS_PER_CHECK: usize = 8;

/// Tests the peers that have failed and, if this node reloads its credentials, all others in turn. Never returns.
pub(super) async fn test_periodically(admin: &NodeAdmin) {
    for turn in (0..=usize::MAX).cycle() {
        sleep(INTERVAL).await;
        let mut nodes = failing_peers(admin);
        if admin.security.reloads_credentials() {
            let peers = successors(admin, &admin.agreement.current().topology());
            nodes.extend(peers.get(turn % peers.len().max(1)));
        }
        admin.peers.probe(&nodes).await;
    }
}

/// Tests the links that a restart of `stopping` needs, or without any, those to the next members.
pub(super) async fn test_for_check(admin: &NodeAdmin, stopping: &BTreeSet<NodeNumber>) -> HandshakeReport {
    let topology = admin.agreement.current().topology();
    let peers = successors(admin, &topology);
    let is_stopping = stopping.contains(&admin.identity.node_number);
    let mut nodes = failing_peers(admin);
    if is_stopping {
        nodes.extend(peers);
    } else if stopping.is_empty() {
        nodes.extend(peers.into_iter().take(PEERS_PER_CHECK));
    } else {
        nodes.extend(stopping.iter().filter_map(|node| topology.member(*node)).map(|member| member.id));
    }
    let tests_restart = is_stopping || stopping.is_empty();
    let restart = async { if tests_restart { test_restart(admin, &topology, &nodes).await } else { None } };
    let (failures, restart_problems) = tokio::join!(admin.peers.probe(&nodes), restart);
    HandshakeReport { failures: describe(&topology, failures), restart_problems }
}

/// Returns the problems of a restart, or `None` if it would use the same credentials as this process.
async fn test_restart(admin: &NodeAdmin, topology: &Topology, nodes: &BTreeSet<NodeId>) -> Option<Vec<String>> {
    let security = match admin.security.read_for_restart().await {
        Ok(security) => security?,
        Err(problem) => return Some(vec![problem]),
    };
    let failures = describe(topology, admin.peers.probe_with(nodes, security).await);
    Some(failures.into_values().map(|failure| format!("with the files that a restart reads, {failure}")).collect())
}

/// The sentence for a failed handshake with a peer that is still connected.
pub(super) fn failure_text(name: &str, error: &HandshakeError) -> String {
    format!("a new connection to {name} would fail: {error}")
}

fn describe(topology: &Topology, failures: BTreeMap<NodeId, HandshakeError>) -> BTreeMap<NodeNumber, String> {
    let described = failures.into_iter().filter_map(|(node, error)| {
        let member = topology.member_by_id(node)?;
        Some((member.number, failure_text(&member.name, &error)))
    });
    described.collect()
}

/// The connected peers whose last test has failed.
fn failing_peers(admin: &NodeAdmin) -> BTreeSet<NodeId> {
    let statuses = admin.peers.status().into_iter();
    statuses.filter(|status| status.failure.is_some()).filter_map(|status| Some(status.connected?.node)).collect()
}

/// The other members, beginning after this node. Any two sets of nodes that do not match thus have a pair that is tested.
fn successors(admin: &NodeAdmin, topology: &Topology) -> Vec<NodeId> {
    let me = admin.identity.node_number;
    let after = topology.members().iter().filter(|member| member.number > me);
    let before = topology.members().iter().filter(|member| member.number < me);
    after.chain(before).map(|member| member.id).collect()
}
