//! The choice of voters, the nodes that decide the next topology. They are few, so that consensus is fast, and spread
//! over as many data centres and zones as possible.

use std::collections::{BTreeMap, BTreeSet};

use annulus_base::types::NodeNumber;

use crate::ring::{Member, Topology};

/// The number of voters for a cluster of this size. It is odd, because an even number tolerates no more failures.
fn voter_count(members: usize) -> usize {
    match members {
        0..3 => 1,
        3..5 => 3,
        5..20 => 5,
        _ => 7,
    }
}

impl Topology {
    /// Chooses the voters, given the nodes that are `live`. They are spread over data centres and zones, current voters
    /// are preferred, and dead or leaving nodes are chosen only if there are too few others.
    ///
    /// A node can be a voter, or raise the number of voters, only if it has a partition, or is up, stays and has weight 0.
    /// *Breaks otherwise:* a single node admits two nodes that never start. Only one of three voters is alive, and it
    /// can no longer decide anything, not even to remove them.
    #[must_use]
    pub fn choose_voters(&self, live: &BTreeSet<NodeNumber>) -> Vec<NodeNumber> {
        let data_nodes: BTreeSet<NodeNumber> =
            self.partitions.iter().flat_map(|partition| &partition.replicas).map(|replica| replica.node).collect();
        let is_eligible = |member: &&Member| {
            data_nodes.contains(&member.number)
                || (member.weight == 0 && !member.is_leaving && live.contains(&member.number))
        };
        let mut rest: Vec<&Member> = self.members.iter().filter(is_eligible).collect();
        let wanted = voter_count(rest.len());
        let (mut dcs, mut zones) = (BTreeMap::new(), BTreeMap::new());
        let mut voters = Vec::new();
        while voters.len() < wanted {
            let key = |member: &Member| {
                let is_available = live.contains(&member.number) && !member.is_leaving;
                let in_dc: usize = dcs.get(&member.dc).copied().unwrap_or(0);
                let in_zone: usize = zones.get(&(&member.dc, &member.zone)).copied().unwrap_or(0);
                (!is_available, in_dc, in_zone, !self.voters.contains(&member.number), member.number)
            };
            let Some(best) = (0..rest.len()).min_by_key(|&index| key(rest[index])) else { break };
            let member = rest.swap_remove(best);
            *dcs.entry(&member.dc).or_insert(0) += 1;
            *zones.entry((&member.dc, &member.zone)).or_insert(0) += 1;
            voters.push(member.number);
        }
        voters.sort_unstable();
        voters
    }
}
