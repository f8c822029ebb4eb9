//! Plans which nodes of a local cluster stay, join and leave.
//!
//! A node that has left keeps its directory until its number is reused. The directory is then renamed to a name that no
//! node uses.

use annulus_env::Disk as _;
use annulus_env::os::OsDisk;
use annulus_kv::ledger::Ledger;
use annulus_model::ring::Topology;
use annulus_node::Error;

use crate::local::{LocalCluster, MAX_LOCAL_NODES};

/// The default size of a new cluster.
const DEFAULT_NODES: u16 = 3;

/// The numbers of the nodes that stay, join and leave.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct ResizePlan {
    /// Members that stay, or the founders if there is no cluster yet.
    pub(super) stay: Vec<u16>,
    /// Nodes that will join.
    pub(super) join: Vec<u16>,
    /// Members that will leave.
    pub(super) leave: Vec<u16>,
    /// Whether the cluster already exists.
    pub(super) is_founded: bool,
}

/// The state of a node's data directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum DirState {
    /// No data, or only files of a node that never became a member.
    Empty,
    Member,
    /// The node has left the cluster.
    Left,
}

impl ResizePlan {
    /// Plans the changes that bring `cluster` to its requested size.
    pub(super) fn new(cluster: &LocalCluster) -> Result<ResizePlan, Error> {
        let found = (1..=MAX_LOCAL_NODES).map(|number| Ok((number, cluster.dir_state(number)?)));
        let found = found.collect::<Result<Vec<_>, Error>>()?;
        let members = found.iter().filter(|(_, found)| *found == DirState::Member).count() as u16;
        let nodes = cluster.scale.map(|(min, max)| members.clamp(min, max)).or(cluster.nodes);
        Ok(ResizePlan::from_dirs(&found, nodes))
    }

    fn from_dirs(found: &[(u16, DirState)], nodes: Option<u16>) -> ResizePlan {
        let members: Vec<u16> =
            found.iter().filter(|(_, found)| *found == DirState::Member).map(|(number, _)| *number).collect();
        if members.is_empty() {
            return ResizePlan { stay: (1..=nodes.unwrap_or(DEFAULT_NODES)).collect(), ..ResizePlan::default() };
        }
        let nodes = nodes.unwrap_or(members.len() as u16);
        let (stay, go) = members.split_at(members.len().min(usize::from(nodes)));
        let free = found.iter().filter(|(_, found)| *found != DirState::Member).map(|(number, _)| *number);
        let come = free.take(usize::from(nodes).saturating_sub(members.len())).collect();
        ResizePlan { stay: stay.to_vec(), join: come, leave: go.to_vec(), is_founded: true }
    }

    /// Returns the nodes to pass to node `number` in `--join`.
    pub(super) fn seeds_for(&self, number: u16) -> impl Iterator<Item = u16> {
        // In a new cluster only the first node founds, and all others join that node.
        let known = if self.is_founded { self.stay.len() } else { usize::from(self.stay.first() != Some(&number)) };
        self.stay.iter().copied().take(known).filter(move |other| *other != number)
    }
}

impl LocalCluster {
    fn dir_state(&self, number: u16) -> Result<DirState, Error> {
        let dir = self.node_data(number);
        if !Ledger::exists(&OsDisk, &dir)? {
            return Ok(DirState::Empty);
        }
        let facts = Ledger::peek(&OsDisk, &dir)?;
        let topology = facts.topology.as_ref().and_then(|value| Topology::decode(&value.bytes).ok());
        let has_left = topology.is_some_and(|topology| topology.was_removed(facts.node_id));
        Ok(if has_left { DirState::Left } else { DirState::Member })
    }

    /// Returns the number of nodes that share the machine once the cluster has its largest size.
    pub(super) fn max_nodes(&self) -> u16 {
        let existing = || (1..=MAX_LOCAL_NODES).filter(|number| self.is_member(*number)).count() as u16;
        self.scale.map(|(_, max)| max).or(self.nodes).unwrap_or_else(|| existing().max(DEFAULT_NODES))
    }

    /// Returns whether a node is a member. An unreadable directory counts as a member.
    pub(super) fn is_member(&self, number: u16) -> bool {
        !matches!(self.dir_state(number), Ok(DirState::Empty | DirState::Left))
    }

    /// Returns whether a node has left the cluster, according to its own ledger.
    pub(super) fn has_left(&self, number: u16) -> bool {
        matches!(self.dir_state(number), Ok(DirState::Left))
    }

    /// Renames the directories of departed nodes whose numbers are being reused.
    pub(super) fn archive_departed(&self, plan: &ResizePlan) -> Result<(), Error> {
        for &number in plan.join.iter().filter(|number| self.has_left(**number)) {
            let names = (1..).map(|count| self.data.join(format!("node-{number}-left-{count}")));
            let free = names.into_iter().find(|path| OsDisk.list(path).is_err());
            let moved = free.map_or(Ok(()), |free| OsDisk.rename(&self.node_data(number), &free));
            moved.map_err(|source| Error::Machine { tried: "cannot move a former node's data aside", source })?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::{DirState, ResizePlan};

    #[test]
    fn plan_adds_or_removes_nodes_to_reach_count() {
        let found = |members: &[u16], left: &[u16]| {
            let of = |number: u16| match (members.contains(&number), left.contains(&number)) {
                (true, _) => DirState::Member,
                (_, true) => DirState::Left,
                _ => DirState::Empty,
            };
            (1..=9).map(|number| (number, of(number))).collect::<Vec<_>>()
        };
        let check = |members: &[u16], left: &[u16], nodes, expected: [&[u16]; 3]| {
            let plan = ResizePlan::from_dirs(&found(members, left), Some(nodes).filter(|nodes| *nodes > 0));
            assert_eq!([&*plan.stay, &*plan.join, &*plan.leave], expected, "{nodes} of {members:?}");
        };
        // No node count is given.
        check(&[], &[], 0, [&[1, 2, 3], &[], &[]]);
        check(&[1, 2, 3, 4, 5], &[6], 0, [&[1, 2, 3, 4, 5], &[], &[]]);
        check(&[], &[], 3, [&[1, 2, 3], &[], &[]]);
        check(&[1, 2, 3], &[], 3, [&[1, 2, 3], &[], &[]]);
        check(&[1, 2, 3], &[], 5, [&[1, 2, 3], &[4, 5], &[]]);
        check(&[1, 2, 3, 4, 5], &[], 3, [&[1, 2, 3], &[], &[4, 5]]);
        check(&[1, 3], &[2, 4], 3, [&[1, 3], &[2], &[]]);
        check(&[2, 3, 4], &[1], 9, [&[2, 3, 4], &[1, 5, 6, 7, 8, 9], &[]]);
    }
}
