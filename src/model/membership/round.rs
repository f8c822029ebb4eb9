//! Chooses the peers for a gossip round: a few live ones, sometimes a dead one, and sometimes a seed.
//!
//! Dead nodes are tried more often the more there are, so that the two sides of a network partition find each other
//! again. A seed is tried more often the fewer nodes are known.

use std::time::Duration;

use annulus_base::types::NodeId;

use crate::membership::{GossipMessage, Membership};

/// Number of live peers per round.
pub const FAN_OUT: usize = 3;

/// The fewest rounds between two routine reports of a node.
const MIN_REPORT_ROUNDS: usize = 5;
/// How many members of a large cluster publish a routine report in one round.
const REPORTS_PER_ROUND: usize = 8;

/// Random numbers for a round: one for each live peer, one for the dead, one for the seeds.
pub type RoundRandomness = [u64; FAN_OUT + 2];

/// The nodes to send [`Membership::open`] to in one round.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GossipTargets {
    /// Distinct known nodes.
    pub peers: Vec<NodeId>,
    /// The index of a seed address, if one is to be tried.
    pub seed: Option<usize>,
}

impl Membership {
    /// The requests of the round that [`Membership::tick`] has started, each with its recipient.
    pub fn requests(&mut self, numbers: &RoundRandomness, now: Duration) -> Vec<(NodeId, GossipMessage)> {
        self.polls_and_probes(numbers, now).unwrap_or_else(|| {
            let open = self.open(now);
            self.choose_targets(numbers, 0, now).peers.into_iter().map(|peer| (peer, open.clone())).collect()
        })
    }

    /// The rounds between two routine updates of a value, such as the load. Every node receives every update, so they
    /// are rarer in a large cluster.
    #[must_use]
    pub fn report_rounds(&self) -> u32 {
        (self.members.len() / REPORTS_PER_ROUND).max(MIN_REPORT_ROUNDS) as u32
    }

    /// Uses the random `numbers` to choose among the known nodes and `seeds` seed addresses.
    #[must_use]
    pub fn choose_targets(&self, numbers: &RoundRandomness, seeds: usize, now: Duration) -> GossipTargets {
        let known = self.visible_nodes(now).map(|(id, _)| id).filter(|id| *id != self.options.me);
        let (mut live, dead): (Vec<NodeId>, Vec<NodeId>) = known.partition(|id| self.is_reachable(*id, now));
        let [for_live @ .., for_dead, for_seed] = numbers;
        let (alive, nodes) = (live.len(), live.len() + dead.len());
        let mut peers = Vec::with_capacity(FAN_OUT + 1);
        for number in for_live.iter().filter(|_| alive > 0) {
            if !live.is_empty() {
                peers.push(live.swap_remove(scale(*number, live.len())));
            }
        }
        let chances = if alive == 0 { dead.len() } else { dead.len() + alive + 1 };
        peers.extend(dead.get(scale(*for_dead, chances)));
        let seed = Some(scale(*for_seed, (seeds + nodes).max(1))).filter(|index| *index < seeds);
        GossipTargets { peers, seed }
    }
}

/// Maps `number` uniformly to `0..count`.
pub(super) fn scale(number: u64, count: usize) -> usize {
    ((u128::from(number) * count as u128) >> u64::BITS) as usize
}
