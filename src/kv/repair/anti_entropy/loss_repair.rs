//! Tracks the syncs that repair a local loss of data: each partition that may have lost writes, with each other replica.
//!
//! All members get the partitions in the same order, so that the quarantine ends for one after another.
//!
//! Invariant: only syncs that began after the loss count, so the worker replaces this state and its jobs at each loss.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use annulus_base::types::{NodeNumber, PartitionId};
use annulus_model::ring::{PartitionPlacement, Topology};

use crate::ledger::SuspectData;
use crate::repair::anti_entropy::AntiEntropyParts;
use crate::repair::is_shared;
use crate::replica::{Failure, Replica};

/// Repaired partitions are stored together, because each time takes two writes of the ledger.
const STORE_INTERVAL: Duration = Duration::from_secs(1);

/// The repair of one loss.
pub(super) struct LossRepair {
    loss: SuspectData,
    me: NodeNumber,
    /// The partitions that were not intact at the beginning.
    lost: Vec<PartitionId>,
    /// Those that are not synced with each member yet, whether it is a replica of them or not.
    left: BTreeMap<NodeNumber, VecDeque<PartitionId>>,
    /// The members that have been reachable with nothing left to sync.
    compared: BTreeSet<NodeNumber>,
    /// The partitions that were synced with any member since the last store.
    synced: BTreeSet<PartitionId>,
    store_at: Duration,
    /// When the first sync ended, and how many have since.
    rate: Option<(Duration, u32)>,
}

impl LossRepair {
    pub(super) fn new(replica: &Replica, me: NodeNumber, loss: SuspectData) -> LossRepair {
        let lost = replica.all_partitions().into_iter().filter(|partition| replica.has_lost(*partition)).collect();
        let (left, compared, synced) = Default::default();
        LossRepair { loss, me, lost, left, compared, synced, store_at: Duration::ZERO, rate: None }
    }

    /// Whether it syncs every partition.
    pub(super) fn covers_all(&self, topology: &Topology) -> bool {
        self.lost.len() == topology.partitions().len()
    }

    /// The partitions to sync with `node`, in order.
    pub(super) fn left_with<'a>(
        &'a self,
        node: NodeNumber,
        topology: &'a Topology,
    ) -> impl Iterator<Item = PartitionId> + 'a {
        let left = self.left.get(&node).into_iter().flatten().copied();
        left.filter(move |partition| is_shared(topology.partition(*partition), (self.me, node)))
    }

    pub(super) fn mark_synced(&mut self, node: NodeNumber, partition: PartitionId, now: Duration) {
        self.left.entry(node).and_modify(|left| left.retain(|other| *other != partition));
        self.synced.insert(partition);
        self.rate = Some(self.rate.map_or((now, 0), |(since, count)| (since, count + 1)));
    }

    /// Moves a partition whose sync has failed behind the others.
    pub(super) fn retry_last(&mut self, node: NodeNumber, partition: PartitionId) {
        if let Some(left) = self.left.get_mut(&node) {
            left.retain(|other| *other != partition);
            left.push_back(partition);
        }
    }

    /// How long the remaining syncs will take at the rate so far.
    pub(super) fn time_left(&self, topology: &Topology, now: Duration) -> Option<Duration> {
        let (since, count) = self.rate?;
        let left: usize = self.left.keys().map(|node| self.left_with(*node, topology).count()).sum();
        Some(now.saturating_sub(since).checked_div(count)?.saturating_mul(left as u32))
    }

    /// Publishes the progress, and ends the quarantine of the partitions that are repaired. Blocks on disk.
    pub(super) fn track(
        &mut self,
        parts: &AntiEntropyParts,
        topology: &Topology,
        now: Duration,
    ) -> Result<(), Failure> {
        let AntiEntropyParts { replica, transport, .. } = parts;
        let me = self.me;
        self.left.retain(|node, _| topology.member(*node).is_some());
        let mut is_complete = topology.members().len() > 1;
        for node in topology.members().iter().map(|member| member.number).filter(|node| *node != me) {
            self.left.entry(node).or_insert_with(|| self.lost.iter().copied().collect());
            let is_synced = self.left_with(node, topology).next().is_none();
            if is_synced && transport.is_reachable(node) && transport.has_gossip_from(node) {
                self.compared.insert(node);
            }
            // A member that has none of the partitions cannot supply anything.
            let has_both = |placement: &PartitionPlacement| placement.includes(node) && placement.includes(me);
            let has_any = || self.lost.iter().any(|partition| has_both(topology.partition(*partition)));
            is_complete &= is_synced && (self.compared.contains(&node) || !has_any());
        }
        replica.update_repair_progress(self.loss, |progress| progress.compared.extend(&self.compared));
        let awaits_log = topology.stores_global_log(me) && replica.global_log_loss().is_some();
        if is_complete && !awaits_log {
            replica.mark_repaired(self.loss)?;
            tracing::info!("quarantine ended: anti-entropy has repaired this node from all other replicas");
        } else if now >= self.store_at && !self.synced.is_empty() {
            self.store_at = now + STORE_INTERVAL;
            let is_repaired = |partition: &PartitionId| self.is_repaired(topology.partition(*partition));
            replica.mark_intact(self.loss, &self.synced.iter().copied().filter(is_repaired).collect())?;
            self.synced.clear();
        }
        Ok(())
    }

    fn is_repaired(&self, placement: &PartitionPlacement) -> bool {
        let is_synced = |node: NodeNumber| self.left.get(&node).is_some_and(|left| !left.contains(&placement.id));
        !placement.is_moving() && placement.nodes().all(|node| node == self.me || is_synced(node))
    }
}
