//! The topology, the value that the whole cluster agrees on, and its queries.
//!
//! Invariants, upheld by all code that builds or decodes a topology: members are sorted by number, their ids are
//! distinct, and none of them has been removed; there is one placement per partition; a list has distinct members, at
//! most 15 per data centre, grouped by data centre; voters are distinct members and odd in number; no epoch in the
//! topology is later than its own.

use std::collections::{BTreeMap, BTreeSet};

#[cfg(test)]
use std::ops::RangeInclusive;

#[cfg(test)]
use annulus_base::types::SLOTS;
use annulus_base::types::{ClusterId, Database, Epoch, NodeId, NodeNumber, PartitionId, PartitionLayout, Slot};

use crate::ring::groups::Groups;
use crate::ring::member_index::MemberIndex;
use crate::ring::metadata::SharedMetadata;
use crate::ring::replication::ReplicationFactors;
use crate::ring::{LogPlacement, Member, PartitionPlacement, ReplicaEntry};

/// One agreed state of the cluster. It is immutable: a change produces the next topology.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Topology {
    // Fixed at bootstrap.
    pub(super) cluster: ClusterId,
    pub(super) layout: PartitionLayout,
    // May change with each epoch.
    pub(super) replicas: ReplicationFactors,
    pub(super) epoch: Epoch,
    pub(super) members: Vec<Member>,
    pub(super) by_id: MemberIndex,
    pub(super) next_number: u16,
    pub(super) removed: BTreeSet<NodeId>,
    pub(super) voters: Vec<NodeNumber>,
    pub(super) partitions: Vec<PartitionPlacement>,
    pub(super) flushes: BTreeMap<Database, u64>,
    pub(super) metadata: SharedMetadata,
    pub(super) global_log: Option<LogPlacement>,
    pub(super) groups: Option<Groups>,
}

/// A node's share of the ring, counted over the lists that apply once all moves have finished.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NodeShare {
    /// The node.
    pub node: NodeNumber,
    /// The number of partitions that it is a replica of.
    pub partitions: u32,
    /// The number of partitions for which it is the first replica in its data centre.
    pub primaries: u32,
}

impl Topology {
    /// The cluster's permanent id.
    #[must_use]
    pub fn cluster(&self) -> ClusterId {
        self.cluster
    }

    /// The topology's sequence number. The first usually has 1, and each later one has its predecessor's plus one.
    #[must_use]
    pub fn epoch(&self) -> Epoch {
        self.epoch
    }

    /// How the slots are divided into partitions.
    #[must_use]
    pub fn layout(&self) -> PartitionLayout {
        self.layout
    }

    /// All members, sorted by number.
    #[must_use]
    pub fn members(&self) -> &[Member] {
        &self.members
    }

    /// Returns whether there is more than one member. A node that starts as the only member is *standalone* until it
    /// restarts.
    #[must_use]
    pub fn is_multi_node(&self) -> bool {
        self.members.len() > 1
    }

    /// The member with this number.
    #[must_use]
    pub fn member(&self, number: NodeNumber) -> Option<&Member> {
        let index = self.members.binary_search_by_key(&number, |member| member.number).ok()?;
        self.members.get(index)
    }

    /// The member with this id.
    #[must_use]
    pub fn member_by_id(&self, id: NodeId) -> Option<&Member> {
        self.members.get(self.by_id.position(&self.members, id)?)
    }

    /// Whether a node with this id is in the cluster.
    #[must_use]
    pub fn is_member(&self, id: NodeId) -> bool {
        self.member_by_id(id).is_some()
    }

    /// Returns whether a node with this id was removed from the cluster. It can never rejoin.
    #[must_use]
    pub fn was_removed(&self, id: NodeId) -> bool {
        self.removed.contains(&id)
    }

    /// Returns whether `number` belonged to a former member. Numbers are not reused.
    #[must_use]
    pub fn has_left(&self, number: NodeNumber) -> bool {
        number.0 < self.next_number && self.member(number).is_none()
    }

    /// The ids of all removed members.
    pub fn removed(&self) -> impl Iterator<Item = NodeId> + '_ {
        self.removed.iter().copied()
    }

    /// The names of the data centres, sorted.
    #[must_use]
    pub fn dcs(&self) -> BTreeSet<&str> {
        self.members.iter().map(|member| member.dc.as_str()).collect()
    }

    /// The members that vote on the next topology.
    #[must_use]
    pub fn voters(&self) -> &[NodeNumber] {
        &self.voters
    }

    /// The raw hybrid time up to which every version of `database` is superseded; 0 if it was never flushed.
    #[must_use]
    pub fn flushed_to(&self, database: Database) -> u64 {
        self.flushes.get(&database).copied().unwrap_or(0)
    }

    /// The time of the last flush of each database that was ever flushed.
    #[must_use]
    pub fn flushes(&self) -> &BTreeMap<Database, u64> {
        &self.flushes
    }

    /// All placements, in partition order.
    #[must_use]
    pub fn partitions(&self) -> &[PartitionPlacement] {
        &self.partitions
    }

    /// Returns the placement of `partition` in constant time.
    ///
    /// # Panics
    /// If the layout has no such partition.
    #[inline]
    #[must_use]
    pub fn partition(&self, partition: PartitionId) -> &PartitionPlacement {
        &self.partitions[usize::from(partition.0)]
    }

    /// Returns the preference list of `partition` in constant time. During a move, this is the old list.
    ///
    /// # Panics
    /// If the layout has no such partition.
    #[inline]
    #[must_use]
    pub(crate) fn preference_list(&self, partition: PartitionId) -> &[ReplicaEntry] {
        &self.partition(partition).replicas
    }

    /// Returns the placement of the partition that contains `slot`, in constant time.
    #[inline]
    #[must_use]
    pub fn placement_at(&self, slot: Slot) -> &PartitionPlacement {
        self.partition(self.layout.partition_of(slot))
    }

    /// Returns the preference list of `partition` for a client in data centre `dc`, with that data centre's replicas first.
    pub fn preference_list_for_dc<'a>(
        &'a self,
        partition: PartitionId,
        dc: &'a str,
    ) -> impl Iterator<Item = &'a Member> {
        let members = || self.preference_list(partition).iter().filter_map(|replica| self.member(replica.node));
        let local = members().filter(move |member| member.dc == dc);
        local.chain(members().filter(move |member| member.dc != dc))
    }

    /// Returns whether any partition is moving.
    #[must_use]
    pub fn is_moving(&self) -> bool {
        self.partitions.iter().any(PartitionPlacement::is_moving)
    }

    /// Returns the partitions that have `node` on either list, in ascending order.
    pub fn partitions_of(&self, node: NodeNumber) -> impl Iterator<Item = PartitionId> + '_ {
        self.placements().filter(move |(_, placement)| placement.includes(node)).map(|(partition, _)| partition)
    }

    /// Returns the slots that have `node` on either list, as maximal ranges in ascending order.
    #[must_use]
    #[cfg(test)]
    pub(crate) fn slots_of(&self, node: NodeNumber) -> Vec<RangeInclusive<u16>> {
        let mut ranges: Vec<RangeInclusive<u16>> = Vec::new();
        for partition in self.partitions_of(node) {
            let first = self.layout.first_slot(partition).0;
            let last = first + (self.layout.slots_per_partition() - 1);
            debug_assert!(last < SLOTS, "partitions divide the slots evenly");
            match ranges.last_mut() {
                Some(range) if range.end() + 1 == first => *range = *range.start()..=last,
                _ => ranges.push(first..=last),
            }
        }
        ranges
    }

    /// Returns each member's share, in member order.
    #[must_use]
    pub fn shares(&self) -> Vec<NodeShare> {
        let empty = |member: &Member| NodeShare { node: member.number, partitions: 0, primaries: 0 };
        let mut shares: Vec<NodeShare> = self.members.iter().map(empty).collect();
        for placement in &self.partitions {
            let mut dc = None;
            for replica in placement.target() {
                let Ok(index) = shares.binary_search_by_key(&replica.node, |share| share.node) else { continue };
                shares[index].partitions += 1;
                let own = Some(self.members[index].dc.as_str());
                shares[index].primaries += u32::from(own != dc);
                dc = own;
            }
        }
        shares
    }

    /// Iterates over the partitions with their placements, in order.
    pub(super) fn placements(&self) -> impl Iterator<Item = (PartitionId, &PartitionPlacement)> {
        (0..self.layout.partitions()).map(PartitionId).zip(&self.partitions)
    }
}
