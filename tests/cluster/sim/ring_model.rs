//! Builds and grows the topologies of large clusters with the real planner. `bench/scale` includes this file.

use annulus_base::codec::crc64;
use annulus_base::types::{ClusterId, NodeId, PartitionId, PartitionLayout};
use annulus_model::ring::{Candidate, MoveId, NodeShare, RebalanceStep, Topology, TopologyChange};

/// The limit that the controller sets for nodes that store much data.
const MOVES_PER_NODE: u32 = 64;

/// A node with a scattered id, in one of `zones` zones.
pub(crate) fn candidate(number: usize, zones: usize) -> Candidate {
    let [high, low] = (number as u16).to_be_bytes();
    let address = |port| ([10, 0, high, low], port).into();
    let mut id = [0; 20];
    id[..8].copy_from_slice(&crc64(format!("the id of node {number}").as_bytes()).to_le_bytes());
    Candidate {
        id: NodeId(id),
        name: format!("node-{number}"),
        dc: "dc1".into(),
        zone: format!("zone{}", number % zones),
        weight: 100,
        peer: address(16_379),
        clients: address(6379),
        http: Some(address(9379)),
    }
}

/// A new cluster with a replication factor of 3.
pub(crate) fn bootstrap(nodes: usize, zones: usize, partitions: u16) -> Topology {
    let candidates = (0..nodes).map(|number| candidate(number, zones)).collect();
    let layout = PartitionLayout::new(partitions).expect("a power of two");
    Topology::bootstrap(ClusterId([1; 20]), layout, 3, candidates).expect("a valid cluster")
}

/// The greatest relative distance of a node from the mean, in replicas and in primaries.
pub(crate) fn imbalance(topology: &Topology) -> (f64, f64) {
    let shares = topology.shares();
    let of = |count: fn(&NodeShare) -> u32| {
        let mean = f64::from(shares.iter().map(count).sum::<u32>()) / shares.len() as f64;
        shares.iter().map(|share| (f64::from(count(share)) / mean - 1.0).abs()).fold(0.0, f64::max)
    };
    (of(|share| share.partitions), of(|share| share.primaries))
}

/// The result of a rebalance.
pub(crate) struct Joined {
    pub(crate) topology: Topology,
    /// The replicas that were copied, relative to those that the new nodes have in the end.
    pub(crate) moved_ratio: f64,
    /// The topologies that were decided after the admissions.
    pub(crate) steps: usize,
}

/// Admits `candidates` together, and steps through the rebalance as the controller does.
pub(crate) fn join(topology: &Topology, candidates: &[Candidate]) -> Joined {
    let admit = |topology: Topology, candidate: &Candidate| {
        topology.apply(&TopologyChange::Present(candidate.clone())).expect("room for a member")
    };
    let mut topology = candidates.iter().fold(topology.clone(), admit);
    let (mut moved, mut steps) = (0, 0);
    loop {
        let placements = (0..).map(PartitionId).zip(topology.partitions());
        let moving: Vec<_> = placements.filter(|(_, placement)| placement.is_moving()).collect();
        moved += moving.iter().map(|(_, it)| it.nodes().filter(|node| it.is_pending(*node)).count()).sum::<usize>();
        let done = moving.iter().map(|(partition, it)| MoveId { partition: *partition, started: it.changed }).collect();
        let step = RebalanceStep { done, max_moves_per_node: MOVES_PER_NODE, ..RebalanceStep::default() };
        let next = topology.apply(&TopologyChange::Step(step)).expect("a valid step");
        if next.epoch() == topology.epoch() {
            break;
        }
        (topology, steps) = (next, steps + 1);
    }
    let least: u32 = topology.shares().iter().rev().take(candidates.len()).map(|share| share.partitions).sum();
    Joined { topology, moved_ratio: moved as f64 / f64::from(least), steps }
}
