//! Rebalance progress: how far the partitions are from their planned placement.

use std::collections::{BTreeMap, BTreeSet};

use annulus_base::types::NodeNumber;

use crate::ring::{PreferenceList, Topology};

/// How a rebalance affects a member's share of the data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RebalanceRole {
    /// Its share stays the same.
    Stays,
    /// It has partitions still to receive.
    Gains,
    /// It has partitions still to hand over.
    Gives,
    /// It hands over all its partitions and then stops.
    Leaves,
}

impl RebalanceRole {
    /// Returns the name shown to users.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            RebalanceRole::Stays => "stays",
            RebalanceRole::Gains => "gains",
            RebalanceRole::Gives => "gives",
            RebalanceRole::Leaves => "leaves",
        }
    }
}

/// A member's share of the data, now and after the rebalance.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NodeProgress {
    /// The member.
    pub node: NodeNumber,
    /// How its share changes.
    pub role: RebalanceRole,
    /// The number of partitions that it stores in full.
    pub current: u32,
    /// The number of partitions that it will store.
    pub target: u32,
}

/// The progress of the whole rebalance.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RebalanceProgress {
    /// One entry per member, in member order.
    pub nodes: Vec<NodeProgress>,
    /// The number of partitions not yet at their planned placement, whether moving or not.
    pub misplaced: u32,
    /// The number of those that cannot start moving because a member of their planned list is down.
    pub blocked: u32,
    /// The down members that block them.
    pub blocked_by: BTreeSet<NodeNumber>,
}

impl Topology {
    /// Returns the rebalance progress. No partition moves to or from the members in `down`.
    #[must_use]
    pub fn progress(&self, down: &BTreeSet<NodeNumber>) -> RebalanceProgress {
        // A forecast without changes cannot fail for a valid topology.
        let after = self.forecast(&[]).unwrap_or_else(|_| self.clone());
        let nodes = |list: &PreferenceList| list.iter().map(|replica| replica.node).collect::<BTreeSet<NodeNumber>>();
        let (mut elsewhere, mut held_up, mut awaited) = (0, 0, BTreeSet::new());
        for (partition, then) in self.partitions.iter().zip(&after.partitions) {
            let (now, then) = (nodes(&partition.replicas), nodes(then.target()));
            elsewhere += u32::from(now != then);
            let mut missing = then.intersection(down).filter(|_| now != then && !partition.is_moving()).peekable();
            held_up += u32::from(missing.peek().is_some());
            awaited.extend(missing);
        }
        let mut counts = BTreeMap::<NodeNumber, (u32, u32)>::new();
        for (partition, then) in self.partitions.iter().zip(&after.partitions) {
            partition.replicas.iter().for_each(|replica| counts.entry(replica.node).or_default().0 += 1);
            then.target().iter().for_each(|replica| counts.entry(replica.node).or_default().1 += 1);
        }
        let node_progress = |member: &crate::ring::Member| {
            let (now, then) = counts.get(&member.number).copied().unwrap_or_default();
            let role = match now.cmp(&then) {
                _ if member.is_leaving => RebalanceRole::Leaves,
                std::cmp::Ordering::Less => RebalanceRole::Gains,
                std::cmp::Ordering::Equal => RebalanceRole::Stays,
                std::cmp::Ordering::Greater => RebalanceRole::Gives,
            };
            NodeProgress { node: member.number, role, current: now, target: then }
        };
        RebalanceProgress {
            nodes: self.members.iter().map(node_progress).collect(),
            misplaced: elsewhere,
            blocked: held_up,
            blocked_by: awaited,
        }
    }

    /// Describes the progress for operators, with one line per unfinished item.
    #[must_use]
    pub fn progress_lines(&self, down: &BTreeSet<NodeNumber>) -> Vec<String> {
        let progress = self.progress(down);
        let name = |node: NodeNumber| self.member(node).map_or("", |member| &member.name);
        let mut lines = Vec::new();
        for NodeProgress { node, role, current: now, target: then } in progress.nodes {
            let name = name(node);
            match role {
                RebalanceRole::Stays | RebalanceRole::Gives => {}
                RebalanceRole::Gains => lines.push(format!("{name} has {now} of its {then} partitions")),
                RebalanceRole::Leaves if now == 0 => {
                    lines.push(format!("{name} is leaving: handing off its remaining hints"))
                }
                RebalanceRole::Leaves => lines.push(format!("{name} is leaving: {now} partitions left to move")),
            }
        }
        match self.overreplicated_partitions() {
            0 => {}
            count => lines.push(format!("{count} partitions have yet to drop surplus replicas")),
        }
        if progress.blocked > 0 {
            let names: Vec<&str> = progress.blocked_by.iter().map(|node| name(*node)).collect();
            let (are, them) = if names.len() == 1 { ("is", "it") } else { ("are", "them") };
            let (held_up, names) = (progress.blocked, names.join(", "));
            lines.push(format!(
                "{held_up} partitions wait for {names}, which {are} down: start, replace or remove {them}"
            ));
        }
        lines
    }
}

#[cfg(test)]
mod tests {
    use annulus_base::types::NodeNumber;

    use super::{RebalanceProgress, RebalanceRole};
    use crate::ring::{RebalanceStep, Topology, TopologyChange};

    fn roles(progress: &RebalanceProgress) -> Vec<RebalanceRole> {
        progress.nodes.iter().map(|node| node.role).collect()
    }

    #[test]
    fn progress_reports_joining_and_leaving_nodes() {
        let (four, five) = (Topology::uniform(4, 3), Topology::uniform(5, 3));
        let none = [].into();
        assert!(four.progress_lines(&none).is_empty() && roles(&four.progress(&none)) == [RebalanceRole::Stays; 4]);
        let newcomer = five.members().last().expect("there are five").to_candidate();
        let joined = four.apply(&TopologyChange::Present(newcomer)).expect("it is allowed");
        let progress = joined.progress(&none);
        assert_eq!(roles(&progress)[4], RebalanceRole::Gains);
        assert!(
            progress.misplaced > 600 && progress.nodes[4].current == 0 && progress.nodes[4].target > 600,
            "{progress:?}"
        );
        let step = RebalanceStep { max_moves_per_node: 64, ..RebalanceStep::default() };
        let moving = joined.apply(&TopologyChange::Step(step)).expect("it is allowed");
        assert_eq!(moving.progress(&none).nodes[4], progress.nodes[4], "it has nothing whole yet");
        let lines = joined.progress_lines(&[NodeNumber(2)].into());
        assert!(
            lines[0].starts_with("node-5 has 0 of its 6") && lines[1].contains("partitions wait for node-2"),
            "{lines:?}"
        );
        let leaver = four.members()[0].id;
        let leaving = four.apply(&TopologyChange::Absent(leaver)).expect("it is allowed");
        assert_eq!(
            roles(&leaving.progress(&none)),
            [RebalanceRole::Leaves, RebalanceRole::Gains, RebalanceRole::Gains, RebalanceRole::Gains]
        );
        assert_eq!(leaving.progress_lines(&none)[0], "node-1 is leaving: 768 partitions left to move");
    }
}
