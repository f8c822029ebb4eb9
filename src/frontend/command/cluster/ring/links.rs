//! The links between members, as `RING CHECK` has found them, and the quorums that cut links would cost after a stop.

use std::collections::{BTreeMap, BTreeSet};

use annulus_base::types::NodeNumber;
use annulus_model::quorum::{ConsistencyLevel, lost_quorums};
use annulus_model::ring::{Member, Topology};

/// The result of pings between all members. A node sends its requests on its own connection, so a link has a direction.
#[derive(Default)]
pub(super) struct Links {
    /// For each member that has tested its links, those that have not answered it.
    pub(super) silent: BTreeMap<NodeNumber, BTreeSet<NodeNumber>>,
}

impl Links {
    /// Returns a line for each member that cannot reach a live one.
    pub(super) fn describe(&self, topology: &Topology) -> Vec<String> {
        let live = self.live_members(topology);
        let line = |from: &Member| {
            let silent = self.silent.get(&from.number)?;
            let cut: Vec<&str> = live.iter().filter(|to| silent.contains(&to.number)).map(|to| &to.name[..]).collect();
            (!cut.is_empty()).then(|| format!("{}: the node cannot reach {}", from.name, cut.join(", ")))
        };
        topology.members().iter().filter_map(line).collect()
    }

    /// Describes the quorums that members with cut links would lack, beyond those that all would lack. Any member may
    /// have clients, or lead, so each must reach the quorums itself.
    pub(super) fn lost_quorums(
        &self,
        topology: &Topology,
        levels: &[ConsistencyLevel],
        stopping: &BTreeSet<NodeNumber>,
        absent: &BTreeSet<NodeNumber>,
    ) -> Vec<String> {
        let stopping_dcs: BTreeSet<&str> =
            stopping.iter().filter_map(|node| topology.member(*node)).map(|member| &member.dc[..]).collect();
        let lost_by_all = lost_quorums(topology, levels, stopping, absent);
        let mut lines = Vec::new();
        for member in self.live_members(topology).into_iter().filter(|member| !stopping.contains(&member.number)) {
            let mut unusable = self.unreachable_from(member.number);
            if unusable.iter().all(|node| absent.contains(node) || stopping.contains(node)) {
                continue;
            }
            unusable.extend(absent);
            let mut levels = levels.to_vec();
            if !stopping_dcs.contains(&member.dc[..]) {
                levels.retain(|level| !matches!(level, ConsistencyLevel::LocalOne | ConsistencyLevel::LocalQuorum));
            }
            let lost = lost_quorums(topology, &levels, stopping, &unusable);
            lines.extend(lost.difference(&lost_by_all).map(|line| format!("{}: {line}", member.name)));
        }
        lines
    }

    /// The members that have tested their links, or have answered one that has.
    fn live_members<'a>(&self, topology: &'a Topology) -> Vec<&'a Member> {
        let is_live = |member: &&Member| {
            self.silent.contains_key(&member.number)
                || self.silent.values().any(|nodes| !nodes.contains(&member.number))
        };
        topology.members().iter().filter(is_live).collect()
    }

    /// For a member that could not be asked, the links towards it stand in for its own.
    fn unreachable_from(&self, node: NodeNumber) -> BTreeSet<NodeNumber> {
        let reversed =
            || self.silent.iter().filter(|(_, silent)| silent.contains(&node)).map(|(from, _)| *from).collect();
        self.silent.get(&node).cloned().unwrap_or_else(reversed)
    }
}
