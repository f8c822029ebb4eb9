//! The cluster shapes for randomised runs, including the nodes that join or leave during a run.
//!
//! Under churn, groups of keys take turns: each rests long enough for its tombstones to be purged before it is used
//! again.

use std::time::Duration;

use crate::sim::churn::{INITIAL_NODES, MAX_NODES};
use crate::sim::cluster::{Cluster, Overrides, with_reactors};
use crate::sim::faults::{Rng, node_name};
use crate::sim::trio::Trio;

/// The shape of the cluster in a randomised run.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum ClusterShape {
    #[default]
    ThreeNodes,
    /// A fourth node joins shortly before the run and receives most partitions during it.
    Rebalancing,
    /// Two of the three nodes are in a second data centre and relay writes to each other.
    TwoDataCentres,
    /// Four nodes at first, with members joining and leaving throughout; see `tests/cluster/sim/churn.rs`.
    Churn,
}

/// How long the nodes of a new cluster take to store each other's incarnations and measure their response times.
pub(crate) const SETTLE_TIME: Duration = Duration::from_secs(5);
/// Time from a node's arrival until partitions move to it.
const REBALANCE_DELAY: Duration = Duration::from_millis(10_500);
/// How long one group of keys is in use. Purged tombstones are at least ten seconds old.
const GROUP_PERIOD: Duration = Duration::from_secs(4);
/// Groups of keys under churn.
const GROUPS: u64 = 4;
/// Long enough for the first group to get a second turn.
pub(crate) const CHURN_RUN_TIME: Duration = Duration::from_secs((GROUPS + 1) * GROUP_PERIOD.as_secs());

impl ClusterShape {
    /// Founds the cluster, with the given settings unless the shape needs its own.
    pub(crate) fn found(self, seed: u64, defaults: Overrides) -> Trio {
        match self {
            ClusterShape::ThreeNodes => Trio::with_nodes(3, seed, with_reactors(seed, defaults)),
            ClusterShape::Rebalancing => {
                let mut trio = Trio::with_nodes(3, seed, with_reactors(seed, defaults));
                trio.join(0);
                trio.world.advance(REBALANCE_DELAY);
                trio
            }
            ClusterShape::TwoDataCentres => {
                let overrides: Overrides = &[("purge-interval", "10s"), ("replicas", "2")];
                Trio::in_data_centres(&["east", "west", "west"], seed, with_reactors(seed, overrides))
            }
            ClusterShape::Churn => {
                Cluster::with_nodes(INITIAL_NODES, seed, with_reactors(seed, &[("purge-interval", "1s")]))
            }
        }
    }

    /// A random node, which may not currently exist.
    pub(crate) fn random_node(self, rng: &mut Rng) -> &'static str {
        node_name(rng.below(if self == ClusterShape::Churn { MAX_NODES as u64 } else { 3 }) as usize)
    }

    /// The number of key groups.
    pub(crate) fn groups(self) -> u64 {
        if self == ClusterShape::Churn { GROUPS } else { 1 }
    }

    /// The key group in use at `now`.
    pub(crate) fn group(self, now: Duration) -> u64 {
        now.as_secs() / GROUP_PERIOD.as_secs() % self.groups()
    }
}
