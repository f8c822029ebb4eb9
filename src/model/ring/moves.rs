//! Partition moves. As many start at a time as the limit allows, each ends independently, and a node that joins or
//! leaves meanwhile does not disturb the other moves.
//!
//! Invariant: a node that stays on a list keeps its `since`, and therefore its data of the partition.

use std::collections::{BTreeMap, BTreeSet};

use annulus_base::types::{Epoch, NodeId, NodeNumber};
use serde::{Deserialize, Serialize};

use crate::ring::placement::is_listed;
use crate::ring::plan::{PlannedList, plan};
use crate::ring::{Candidate, ChangeError, Member, MoveId, PartitionPlacement, PreferenceList, ReplicaEntry, Topology};

/// One step of a rebalance: completed moves end, and as many new moves start as the limit allows.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RebalanceStep {
    /// The completed moves.
    pub done: Vec<MoveId>,
    /// Maximum number of moving partitions that a node may take part in at a time.
    pub max_moves_per_node: u32,
    /// Members that are down. No partition moves to them, and their partitions wait unless the move replaces them.
    pub down: BTreeSet<NodeNumber>,
    /// Members that are out of space. No partition moves to them.
    pub full: BTreeSet<NodeNumber>,
}

impl RebalanceStep {
    /// Returns whether a partition may start moving to `list`.
    fn allows_move(&self, partition: &PartitionPlacement, list: &PlannedList) -> bool {
        let stays = |node: &NodeNumber| is_listed(&partition.replicas, *node);
        let is_blocked =
            partition.replicas.iter().any(|replica| self.down.contains(&replica.node) && list.contains(&replica.node));
        let can_receive = |node: &NodeNumber| !stays(node) && !self.down.contains(node) && !self.full.contains(node);
        !is_blocked && list.iter().all(|node| stays(node) || can_receive(node))
    }
}

impl Topology {
    /// Starts moving every partition that is not at its planned placement. Moves in progress continue unchanged.
    pub(super) fn start_all_moves(&mut self) {
        let all = RebalanceStep { max_moves_per_node: u32::MAX, ..RebalanceStep::default() };
        self.apply_step(&all);
    }

    /// Ends the completed moves and starts as many as `step` allows. Partitions with the fewest live replicas go first,
    /// then those of leaving members.
    pub(super) fn apply_step(&mut self, step: &RebalanceStep) {
        self.end_moves(&step.done, |partition| partition.replicas = partition.target().clone());
        let planned = plan(&self.members, &self.replicas, &mut self.groups, &self.partitions);
        let mut moves_per_node = BTreeMap::<NodeNumber, u32>::new();
        for node in self.partitions.iter().filter(|partition| partition.is_moving()).flat_map(PartitionPlacement::nodes)
        {
            *moves_per_node.entry(node).or_default() += 1;
        }
        let leaving: BTreeSet<NodeNumber> =
            self.members.iter().filter(|member| member.is_leaving).map(|member| member.number).collect();
        let is_same = |partition: &PartitionPlacement, list: &PlannedList| {
            list.len() == partition.replicas.len() && list.iter().all(|&node| is_listed(&partition.replicas, node))
        };
        let urgency = |partition: &PartitionPlacement| {
            let live = partition.replicas.iter().filter(|replica| !step.down.contains(&replica.node)).count();
            (live, !partition.replicas.iter().any(|replica| leaving.contains(&replica.node)))
        };
        let misplaced = self.partitions.iter().zip(&planned).enumerate();
        let mut misplaced: Vec<_> = misplaced
            .filter(|(_, (partition, list))| !partition.is_moving() && !is_same(partition, list))
            .map(|(index, (partition, _))| (urgency(partition), index))
            .collect();
        misplaced.sort_unstable();
        let mut all_started = true;
        for (_, index) in misplaced {
            let (partition, list) = (&mut self.partitions[index], &planned[index]);
            let nodes = partition.replicas.iter().map(|replica| replica.node);
            let nodes: BTreeSet<NodeNumber> = nodes.chain(list.iter().copied()).collect();
            let fits = nodes.iter().all(|node| {
                moves_per_node.get(node).is_none_or(|moves_per_node| *moves_per_node < step.max_moves_per_node)
            });
            if fits && step.allows_move(partition, list) {
                nodes.iter().for_each(|node| *moves_per_node.entry(*node).or_default() += 1);
                (partition.next, partition.changed) =
                    (Some(with_since(list, &partition.replicas, self.epoch)), self.epoch);
            } else {
                all_started = false;
            }
        }
        // The order within a list does not matter until all moves have started.
        for (partition, list) in
            self.partitions.iter_mut().zip(&planned).filter(|(partition, _)| all_started && !partition.is_moving())
        {
            partition.replicas = with_since(list, &partition.replicas, self.epoch);
        }
    }

    /// Ends the given moves, calling `finish` on each partition.
    pub(super) fn end_moves(&mut self, moves: &[MoveId], finish: fn(&mut PartitionPlacement)) {
        for ended in moves {
            let Some(partition) = self.partitions.get_mut(usize::from(ended.partition.0)) else { continue };
            if partition.is_moving() && partition.changed == ended.started {
                finish(partition);
                (partition.next, partition.changed) = (None, self.epoch);
            }
        }
    }

    /// Cancels all moves to `leaver`: a replica that would have left the list stays in its place. The partition's other
    /// incoming replicas keep the data that they have received.
    pub(super) fn cancel_moves_to(&mut self, leaver: NodeNumber) {
        let dcs: BTreeMap<NodeNumber, (String, bool)> =
            self.members.iter().map(|member| (member.number, (member.dc.clone(), member.is_leaving))).collect();
        let dc = |node: NodeNumber| dcs.get(&node).map(|(dc, _)| dc);
        for partition in &mut self.partitions {
            let moves_to_leaver =
                |next: &&PreferenceList| is_listed(next, leaver) && !is_listed(&partition.replicas, leaver);
            let Some(mut next) = partition.next.as_ref().filter(moves_to_leaver).cloned() else { continue };
            let goes = |replica: &&ReplicaEntry| !is_listed(&next, replica.node) && dc(replica.node) == dc(leaver);
            let leaves = |replica: &&ReplicaEntry| dcs.get(&replica.node).is_some_and(|(_, leaves)| *leaves);
            let stays = partition.replicas.iter().filter(goes).min_by_key(leaves).copied();
            next.retain(|replica| replica.node != leaver || stays.is_some());
            next.iter_mut()
                .filter(|replica| replica.node == leaver)
                .zip(stays)
                .for_each(|(place, stays)| *place = stays);
            let is_unchanged = next.len() == partition.replicas.len()
                && next.iter().all(|replica| is_listed(&partition.replicas, replica.node));
            partition.next = Some(next).filter(|next| !is_unchanged && !next.is_empty());
            partition.changed = self.epoch;
        }
    }

    /// Replaces the member `lost` with an empty node in one step. The new node takes over its place on every list, its
    /// name, its zone and its weight. No request is sent to a dead member, so no request waits for more nodes than
    /// before.
    pub(super) fn replace(&mut self, lost: NodeId, by: &Candidate) -> Result<(), ChangeError> {
        let Some(index) = self.members.iter().position(|member| member.id == lost) else {
            // The replacement may be complete, and the lost member already removed.
            let is_there = self.is_member(by.id) && self.was_removed(lost);
            return if is_there {
                Ok(())
            } else {
                Err(ChangeError::Invalid("the node to be replaced is not a member"))
            };
        };
        if self.is_member(by.id) {
            return Ok(());
        }
        let (old, name) = (self.members[index].number, self.members[index].name.clone());
        let Member { dc, zone, weight, .. } = self.members[index].clone();
        self.members[index].name = replaced_name(&name, old);
        self.members[index].is_leaving = true;
        self.add_member(Candidate { name, dc, zone, weight, ..by.clone() })?;
        self.record_predecessor(by.id, lost);
        self.substitute(old, self.members.last().map_or(old, |member| member.number));
        Ok(())
    }

    /// Returns the member that replaced the member `id`, while the latter is still leaving.
    #[must_use]
    pub fn replacement_of(&self, id: NodeId) -> Option<&Member> {
        let old = self.member_by_id(id).filter(|old| old.is_leaving)?;
        let has_name = |new: &&Member| replaced_name(&new.name, old.number) == old.name;
        self.members.iter().filter(|new| !new.is_leaving && new.dc == old.dc).find(has_name)
    }

    /// Undoes the replacement of the member `id`. It keeps its data of partitions that were still moving, and is filled again
    /// with those that had moved.
    pub(super) fn reinstate(&mut self, id: NodeId, replacement: NodeId) -> Result<(), ChangeError> {
        let member = self.member_by_id(id).ok_or(ChangeError::Removed(id))?;
        if !member.is_leaving {
            return Ok(());
        }
        let number = member.number;
        let found = self.replacement_of(id).filter(|found| found.id == replacement).cloned();
        let replacement = found.ok_or(ChangeError::Invalid("the node was not replaced by that member"))?;
        for member in &mut self.members {
            if member.number == number {
                (member.name, member.weight, member.is_leaving) = (replacement.name.clone(), replacement.weight, false);
            } else if member.number == replacement.number {
                (member.name, member.is_leaving) = (replaced_name(&member.name, member.number), true);
            }
        }
        self.record_predecessor(id, replacement.id);
        self.substitute(replacement.number, number);
        Ok(())
    }

    /// Starts moving every partition of `old` to `new`. A move from `new` to `old` is cancelled instead.
    fn substitute(&mut self, old: NodeNumber, new: NodeNumber) {
        self.groups.iter_mut().flatten().flatten().filter(|node| **node == old).for_each(|node| *node = new);
        for partition in self
            .partitions
            .iter_mut()
            .filter(|partition| is_listed(partition.target(), old) && !is_listed(partition.target(), new))
        {
            let new = ReplicaEntry { node: new, since: partition.since(new).unwrap_or(self.epoch) };
            let mut next = partition.target().clone();
            next.iter_mut().filter(|replica| replica.node == old).for_each(|replica| *replica = new);
            let stays = next.len() == partition.replicas.len()
                && next.iter().all(|replica| partition.replicas.contains(replica));
            (partition.next, partition.changed) = ((!stays).then_some(next), self.epoch);
        }
    }

    /// Removes a leaving member that has no partitions left.
    pub(super) fn remove_member(&mut self, id: NodeId) -> Result<(), ChangeError> {
        let Some(index) = self.members.iter().position(|member| member.id == id) else { return Ok(()) };
        let member = &self.members[index];
        if !member.is_leaving {
            return Err(ChangeError::Invalid("the node is not being decommissioned"));
        }
        if self.partitions.iter().any(|partition| partition.includes(member.number)) {
            return Err(ChangeError::Invalid("the node still holds keys"));
        }
        if self.is_log_acceptor(member.number) {
            return Err(ChangeError::Invalid("the node still holds the transaction log"));
        }
        self.members.remove(index);
        self.removed.insert(id);
        self.forget_predecessors(id);
        Ok(())
    }
}

/// Returns the name that a node gets when its replacement takes over its name.
pub(super) fn replaced_name(name: &str, number: NodeNumber) -> String {
    let end = format!("-lost-{}", number.0);
    let mut kept = name.len().min(crate::ring::MAX_NAME_BYTES - end.len());
    while !name.is_char_boundary(kept) {
        kept -= 1;
    }
    format!("{}{end}", &name[..kept])
}

/// Builds a preference list from `list`. Nodes that were on `old` keep their `since`, and the others get `epoch`.
pub(super) fn with_since(list: &PlannedList, old: &PreferenceList, epoch: Epoch) -> PreferenceList {
    let since =
        |node: NodeNumber| old.iter().find(|replica| replica.node == node).map_or(epoch, |replica| replica.since);
    list.iter().map(|&node| ReplicaEntry { node, since: since(node) }).collect()
}
