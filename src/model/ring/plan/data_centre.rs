//! The planner's view of a data centre: its nodes, indexed in the order of their numbers.

use std::collections::{BTreeMap, BTreeSet};

use annulus_base::types::NodeNumber;

use crate::ring::Member;

/// The nodes of one data centre that may store data. Its vectors are indexed by node.
#[derive(Debug)]
pub(super) struct DataCentre {
    pub(super) name: String,
    pub(super) numbers: Vec<NodeNumber>,
    /// All positive.
    pub(super) weights: Vec<u32>,
    /// Each node's zone, as a zero-based index.
    pub(super) zones: Vec<usize>,
    pub(super) zone_count: usize,
}

impl DataCentre {
    /// Returns all data centres, sorted by name.
    pub(super) fn all(members: &[Member]) -> Vec<DataCentre> {
        let mut dcs: BTreeMap<&str, Vec<&Member>> = BTreeMap::new();
        for member in members.iter().filter(|member| member.effective_weight() > 0) {
            dcs.entry(&member.dc).or_default().push(member);
        }
        dcs.into_iter().map(|(name, nodes)| DataCentre::new(name, &nodes)).collect()
    }

    fn new(name: &str, nodes: &[&Member]) -> DataCentre {
        let names: BTreeSet<&str> = nodes.iter().map(|node| node.zone.as_str()).collect();
        let names: BTreeMap<&str, usize> = names.into_iter().zip(0..).collect();
        DataCentre {
            name: name.to_owned(),
            numbers: nodes.iter().map(|node| node.number).collect(),
            weights: nodes.iter().map(|node| node.effective_weight()).collect(),
            zones: nodes.iter().map(|node| names[node.zone.as_str()]).collect(),
            zone_count: names.len(),
        }
    }

    /// Returns these nodes in another order, in which [`DataCentre::index`] does not work.
    pub(super) fn reordered(&self, order: &[usize]) -> DataCentre {
        DataCentre {
            name: self.name.clone(),
            numbers: order.iter().map(|&node| self.numbers[node]).collect(),
            weights: order.iter().map(|&node| self.weights[node]).collect(),
            zones: order.iter().map(|&node| self.zones[node]).collect(),
            zone_count: self.zone_count,
        }
    }

    pub(super) fn len(&self) -> usize {
        self.numbers.len()
    }

    /// The index of the node with this number.
    pub(super) fn index(&self, number: NodeNumber) -> Option<usize> {
        self.numbers.binary_search(&number).ok()
    }

    /// The number of nodes in each zone.
    pub(super) fn zone_sizes(&self) -> Vec<usize> {
        (0..self.zone_count).map(|zone| self.nodes_in(zone).count()).collect()
    }

    pub(super) fn nodes_in(&self, zone: usize) -> impl Iterator<Item = usize> + '_ {
        (0..self.len()).filter(move |&node| self.zones[node] == zone)
    }

    /// A deterministic pseudo-random number derived from `node` and `salt`.
    pub(super) fn tie_breaker(&self, node: usize, salt: usize) -> u64 {
        mix(u64::from(self.numbers[node].0) << 32 | salt as u64)
    }
}

/// The SplitMix64 finaliser (Steele, Lea, Flood: Fast Splittable Pseudorandom Number Generators, 2014).
fn mix(seed: u64) -> u64 {
    let mut z = seed.wrapping_add(0x9E37_79B9_7F4A_7C15);
    z = (z ^ (z >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
    z = (z ^ (z >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
    z ^ (z >> 31)
}
