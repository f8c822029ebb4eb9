//! With `cluster-mode sharded`, a node answers for its shard only, because cluster clients add up the masters' answers.
//!
//! Invariant: the shard consists of the slots whose master this node is in its own reply to `CLUSTER SLOTS`,
//! as long as it reaches a majority of their replicas.

use std::ops::Range;
use std::sync::Arc;

use annulus_base::types::{Database, PartitionId, hash_slot};
use annulus_kv::gossip::GossipView;
use annulus_model::ring::Topology;

use crate::command::context::Services;
use crate::session::Session;
use crate::status::NodeIdentity;

/// This node's slots at one moment.
pub(in crate::command) struct Shard<'a> {
    identity: &'a NodeIdentity,
    topology: Arc<Topology>,
    view: Arc<GossipView>,
}

impl<'a> Shard<'a> {
    /// Returns `None` if the node answers for all of `database`. Cluster clients use only database 0.
    pub(in crate::command) fn of(services: &'a Services, database: Database) -> Option<Self> {
        let admin = &*services.admin;
        let is_sharded = admin.tunables().is_sharded() && database.0 == 0 && !services.coordinator.is_standalone();
        is_sharded.then(|| Shard {
            identity: admin.identity(),
            topology: services.topology.topology(),
            view: admin.gossip_view(),
        })
    }

    /// Like [`Shard::of`]. A transaction or script sees all keys, because it may run on any node.
    pub(in crate::command) fn of_command(services: &'a Services, session: &Session, is_isolated: bool) -> Option<Self> {
        Shard::of(services, session.database).filter(|_| !is_isolated && !session.in_exec)
    }

    pub(in crate::command) fn has_key(&self, key: &[u8]) -> bool {
        self.has_partition(self.topology.layout().partition_of(hash_slot(key)))
    }

    /// Returns the ranges of consecutive slots, in order.
    pub(in crate::command) fn ranges(&self) -> Vec<Range<u16>> {
        let layout = self.topology.layout();
        let mut ranges: Vec<Range<u16>> = Vec::new();
        for partition in (0..layout.partitions()).map(PartitionId).filter(|partition| self.has_partition(*partition)) {
            let first = layout.first_slot(partition).0;
            let end = first + layout.slots_per_partition();
            match ranges.last_mut().filter(|last| last.end == first) {
                Some(last) => last.end = end,
                None => ranges.push(first..end),
            }
        }
        ranges
    }

    fn has_partition(&self, partition: PartitionId) -> bool {
        let me = self.identity.node_id;
        let mut replicas = self.topology.preference_list_for_dc(partition, &self.identity.dc).map(|member| member.id);
        replicas.find(|id| *id == me || self.view.is_reachable(*id)) == Some(me)
    }
}
