//! Applies a change to a topology to produce the next topology.
//!
//! Invariants: the result is valid; a change that is already in effect returns the same topology, epoch included; the
//! ids and numbers of members are never reused; a node that joins or rejoins a list gets a new `since`.

use std::collections::{BTreeMap, BTreeSet};

use annulus_base::types::{ClusterId, Database, Epoch, NodeId, NodeNumber, PartitionId, PartitionLayout};

use crate::ring::groups::Groups;
use crate::ring::member_index::MemberIndex;
use crate::ring::metadata::SharedMetadata;
use crate::ring::moves::with_since;
use crate::ring::plan::{PlannedList, order_in_runs, plan};
use crate::ring::replication::ReplicationFactors;
use crate::ring::{
    Candidate, ChangeError, PartitionPlacement, PreferenceList, ReplicaEntry, Topology, TopologyChange, validate,
};

/// Maximum number of members in a cluster.
pub(crate) const MAX_MEMBERS: usize = 1_000;

const _: () = assert!(MAX_MEMBERS < u16::MAX as usize, "numbers have 16 bits");

impl Topology {
    /// Builds a cluster's first topology from `candidates`, without groups. The result does not depend on their order.
    ///
    /// # Errors
    /// [`ChangeError`] if the candidates cannot form a cluster with `replicas` in each data centre.
    pub fn bootstrap(
        cluster: ClusterId,
        layout: PartitionLayout,
        replicas: u8,
        candidates: Vec<Candidate>,
    ) -> Result<Topology, ChangeError> {
        Topology::first(cluster, layout, replicas, candidates, None)
    }

    /// Like [`Topology::bootstrap`], and places the partitions in groups.
    ///
    /// # Errors
    /// As [`Topology::bootstrap`].
    pub fn bootstrap_in_groups(
        cluster: ClusterId,
        layout: PartitionLayout,
        replicas: u8,
        candidates: Vec<Candidate>,
    ) -> Result<Topology, ChangeError> {
        Topology::first(cluster, layout, replicas, candidates, Some(Groups::new()))
    }

    /// Returns this first topology with a later `epoch`, so that its ballots exceed those of all earlier epochs.
    #[must_use]
    pub fn starting_at(mut self, epoch: Epoch) -> Topology {
        self.epoch = epoch;
        self.partitions.iter_mut().for_each(|partition| partition.changed = epoch);
        self
    }

    fn first(
        cluster: ClusterId,
        layout: PartitionLayout,
        replicas: u8,
        mut candidates: Vec<Candidate>,
        groups: Option<Groups>,
    ) -> Result<Topology, ChangeError> {
        let replicas = ReplicationFactors::uniform(replicas);
        if let Some(reason) = replicas.validation_error() {
            return Err(ChangeError::Invalid(reason));
        }
        candidates.sort_by_key(|candidate| candidate.id);
        let empty = |id| PartitionPlacement { id, replicas: PreferenceList::new(), next: None, changed: Epoch(1) };
        let mut topology = Topology {
            cluster,
            layout,
            replicas,
            epoch: Epoch(1),
            members: Vec::new(),
            by_id: MemberIndex::default(),
            next_number: 1,
            removed: BTreeSet::new(),
            voters: Vec::new(),
            partitions: (0..layout.partitions()).map(PartitionId).map(empty).collect(),
            flushes: BTreeMap::new(),
            metadata: SharedMetadata::default(),
            global_log: None,
            groups,
        };
        for candidate in candidates {
            if topology.members.last().is_some_and(|last| last.id == candidate.id) {
                return Err(ChangeError::DuplicateId(candidate.id));
            }
            topology.add_member(candidate)?;
        }
        topology.check_has_data_node()?;
        let lists = plan(&topology.members, &topology.replicas, &mut topology.groups, &topology.partitions);
        for (partition, list) in topology.partitions.iter_mut().zip(lists) {
            partition.replicas = list.into_iter().map(|node| ReplicaEntry { node, since: Epoch(1) }).collect();
        }
        topology.voters = topology.choose_voters(&topology.member_numbers());
        topology.validated()
    }

    /// Returns the topology in which `change` is in effect: this one if it already is, otherwise one with the next
    /// epoch.
    ///
    /// # Errors
    /// [`ChangeError`] if the change is not allowed.
    pub fn apply(&self, change: &TopologyChange) -> Result<Topology, ChangeError> {
        let mut next = self.clone();
        next.epoch = Epoch(self.epoch.0 + 1);
        match change {
            TopologyChange::Present(candidate) => next.add_or_update_member(candidate)?,
            TopologyChange::Absent(id) => next.mark_leaving(*id)?,
            TopologyChange::Weight(node, weight) => next.set_weight(*node, *weight)?,
            TopologyChange::Flush(database, time) => next.flush(*database, *time)?,
            TopologyChange::FlushAll(databases, time) => {
                (0..*databases).try_for_each(|database| next.flush(Database(database), *time))?;
            }
            TopologyChange::Voters(voters) => next.set_voters(voters)?,
            TopologyChange::Placed => next.start_all_moves(),
            TopologyChange::Moved(moves) => {
                next.end_moves(moves, |partition| partition.replicas = partition.target().clone())
            }
            TopologyChange::Cancelled(moves) => next.end_moves(moves, |_| ()),
            TopologyChange::Ordered => next.reorder_lists(),
            TopologyChange::Step(step) => next.apply_step(step),
            TopologyChange::Gone(id) => next.remove_member(*id)?,
            TopologyChange::Replaced { lost, by } => next.replace(*lost, by)?,
            TopologyChange::Reinstated { member, replacement } => next.reinstate(*member, *replacement)?,
            TopologyChange::Metadata(edits) => next.edit_metadata(edits)?,
            TopologyChange::Replicas { dc, replicas } => next.set_replicas(dc.as_deref(), *replicas)?,
            TopologyChange::LogCreated => next.create_global_log(),
            TopologyChange::LogMoved(started) => next.end_log_move(*started),
            TopologyChange::Grouped => next.enable_groups(),
        }
        if next.voters.iter().any(|&voter| next.member(voter).is_none())
            || (self.members.len() != next.members.len() && !matches!(change, TopologyChange::Voters(_)))
        {
            next.voters = next.choose_voters(&next.member_numbers());
        }
        next.track_voters(self);
        let epoch = std::mem::replace(&mut next.epoch, self.epoch);
        if next == *self {
            return Ok(next);
        }
        next.epoch = epoch;
        next.validated()
    }

    /// Returns a copy of this topology with the next epoch.
    #[must_use]
    pub fn with_next_epoch(&self) -> Topology {
        Topology { epoch: Epoch(self.epoch.0 + 1), ..self.clone() }
    }

    /// Like [`Topology::apply`], but a new topology also replaces the voters that are not in `live`.
    ///
    /// # Errors
    /// As [`Topology::apply`].
    pub fn propose(&self, change: &TopologyChange, live: &BTreeSet<NodeNumber>) -> Result<Topology, ChangeError> {
        let mut next = self.apply(change)?;
        let keeps_voters =
            matches!(change, TopologyChange::Voters(_) | TopologyChange::LogCreated | TopologyChange::LogMoved(_));
        if next.epoch != self.epoch && !keeps_voters {
            next.voters = next.choose_voters(live);
            next.track_voters(self);
        }
        Ok(next)
    }

    /// Returns whether every partition is at, or moving to, its planned placement, so that [`TopologyChange::Placed`]
    /// would change nothing.
    #[must_use]
    pub fn is_placed(&self) -> bool {
        self.apply(&TopologyChange::Placed).is_ok_and(|next| next.epoch == self.epoch)
    }

    /// Returns whether the lists already form long enough runs, so that [`TopologyChange::Ordered`] would change
    /// nothing.
    #[must_use]
    pub fn is_ordered(&self) -> bool {
        self.apply(&TopologyChange::Ordered).is_ok_and(|next| next.epoch == self.epoch)
    }

    fn member_numbers(&self) -> BTreeSet<NodeNumber> {
        self.members.iter().map(|member| member.number).collect()
    }

    pub(super) fn validated(self) -> Result<Topology, ChangeError> {
        if self.partitions.iter().any(PartitionPlacement::has_too_many_nodes) {
            const REASON: &str = "a key would have more than 64 replicas, counting all data centres and rebalancing: \
                                  use fewer replicas or data centres";
            return Err(ChangeError::Invalid(REASON));
        }
        debug_assert_eq!(validate::topology_error(&self), None, "a topology built here must be valid on every node");
        Ok(self)
    }

    pub(super) fn check_has_data_node(&self) -> Result<(), ChangeError> {
        let has_data_node = self.members.iter().any(|member| member.effective_weight() > 0);
        has_data_node.then_some(()).ok_or(ChangeError::LastDataNode)
    }

    /// Adds `candidate`, which is not a member yet, without assigning it any partitions.
    pub(super) fn add_member(&mut self, candidate: Candidate) -> Result<(), ChangeError> {
        if let Some(reason) = candidate.validation_error() {
            return Err(ChangeError::InvalidNode { id: candidate.id, reason });
        }
        if self.members.len() == MAX_MEMBERS {
            return Err(ChangeError::Full("it has 1000 members"));
        }
        self.check_name(&candidate)?;
        let number = self.next_number;
        self.next_number = number.checked_add(1).ok_or(ChangeError::Full("all node numbers are used"))?;
        self.members.push(candidate.into_member(NodeNumber(number)));
        Ok(())
    }

    /// Checks that no other member has the candidate's name. Operators identify nodes by name, so the existing member
    /// keeps it.
    fn check_name(&self, candidate: &Candidate) -> Result<(), ChangeError> {
        let is_taken = self.members.iter().any(|member| member.id != candidate.id && member.name == candidate.name);
        if is_taken { Err(ChangeError::DuplicateName(candidate.name.clone())) } else { Ok(()) }
    }

    fn add_or_update_member(&mut self, candidate: &Candidate) -> Result<(), ChangeError> {
        let id = candidate.id;
        if self.was_removed(id) {
            return Err(ChangeError::Removed(id));
        }
        if let Some(reason) = candidate.validation_error() {
            return Err(ChangeError::InvalidNode { id, reason });
        }
        let Some(index) = self.members.iter().position(|member| member.id == id) else {
            // A new member has no partitions, so its failure cannot break any quorum.
            return self.add_member(candidate.clone());
        };
        if self.members[index].dc != candidate.dc {
            return Err(ChangeError::InvalidNode { id, reason: "a member cannot change its data centre" });
        }
        if self.members[index].name != candidate.name {
            self.check_name(candidate)?;
        }
        // After a zone change, the next `Step` moves the affected partitions.
        self.members[index].update(candidate);
        Ok(())
    }

    /// Marks a member as leaving. It keeps serving until other nodes have its data.
    fn mark_leaving(&mut self, id: NodeId) -> Result<(), ChangeError> {
        let Some(member) = self.members.iter_mut().find(|member| member.id == id && !member.is_leaving) else {
            return Ok(());
        };
        member.is_leaving = true;
        let number = member.number;
        self.check_has_data_node()?;
        self.cancel_moves_to(number);
        Ok(())
    }

    fn set_weight(&mut self, node: NodeNumber, weight: u32) -> Result<(), ChangeError> {
        let found = self.members.iter_mut().find(|member| member.number == node);
        let member = found.ok_or(ChangeError::UnknownNode(node))?;
        if member.weight == weight {
            return Ok(());
        }
        member.weight = weight;
        if let Some(reason) = member.validation_error() {
            return Err(ChangeError::InvalidNode { id: member.id, reason });
        }
        self.check_has_data_node()
    }

    fn flush(&mut self, database: Database, time: u64) -> Result<(), ChangeError> {
        if let Some(reason) = validate::flush_error(database, time) {
            return Err(ChangeError::Invalid(reason));
        }
        let flushed = self.flushes.entry(database).or_insert(time);
        *flushed = time.max(*flushed);
        Ok(())
    }

    fn set_voters(&mut self, voters: &[NodeNumber]) -> Result<(), ChangeError> {
        self.voters = voters.to_vec();
        self.voters.sort_unstable();
        if let Some(unknown) = voters.iter().find(|&&voter| self.member(voter).is_none()) {
            return Err(ChangeError::UnknownNode(*unknown));
        }
        validate::voters_error(&self.voters).map_or(Ok(()), |reason| Err(ChangeError::Invalid(reason)))
    }

    /// Reorders the lists to form long runs, if that more than halves the number of runs.
    fn reorder_lists(&mut self) {
        if self.is_moving() {
            return;
        }
        let planned = order_in_runs(&self.members, &self.replicas, &self.partitions);
        let new_order =
            |(partition, list): (&PartitionPlacement, PlannedList)| with_since(&list, &partition.replicas, self.epoch);
        let ordered: Vec<PreferenceList> = self.partitions.iter().zip(planned).map(new_order).collect();
        let is_same = |(partition, list): (&PartitionPlacement, &PreferenceList)| {
            list.len() == partition.replicas.len() && list.iter().all(|replica| partition.replicas.contains(replica))
        };
        let are_same = self.partitions.iter().zip(&ordered).all(is_same);
        let before = count_runs(self.partitions.iter().map(|partition| &partition.replicas));
        if are_same && 2 * count_runs(ordered.iter()) < before {
            self.partitions.iter_mut().zip(ordered).for_each(|(partition, list)| partition.replicas = list);
        }
    }
}

/// Counts the runs of adjacent partitions that have the same list.
fn count_runs<'a>(lists: impl Iterator<Item = &'a PreferenceList> + Clone) -> usize {
    let nodes = |list: &'a PreferenceList| list.iter().map(|replica| replica.node);
    1 + lists.clone().zip(lists.skip(1)).filter(|(list, next)| !nodes(list).eq(nodes(next))).count()
}
