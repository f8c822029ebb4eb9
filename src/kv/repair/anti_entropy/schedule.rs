//! Chooses the next sync with a member, from all reasons for one.

use std::time::Duration;

use annulus_base::types::{NodeNumber, PartitionId};
use annulus_model::ring::Topology;

use crate::repair::anti_entropy::peer_queue::{PeerQueue, SyncReason};
use crate::repair::anti_entropy::{AntiEntropy, locality};

impl AntiEntropy {
    /// Chooses the next partition to sync with `node`, and the reason.
    pub(super) fn next_partition(
        &self,
        node: NodeNumber,
        queue: &mut PeerQueue,
        topology: &Topology,
        now: Duration,
    ) -> Option<(PartitionId, SyncReason)> {
        queue.backed_off.retain(|_, until| now < *until);
        if let Some(partition) = self.next_move(node, queue, topology, now) {
            return Some((partition, SyncReason::Move));
        }
        // A partition always has the same queue, which knows its backoff.
        let queues = if topology.in_same_dc(self.parts.me, node) { 1 } else { locality::CROSS_DC_QUEUES };
        let index = queue.index;
        let is_own = |partition: &PartitionId| partition.0 % u16::from(queues) == u16::from(index);
        if let Some(repair) = &self.loss_repair
            && self.first_pass(node, topology).next().is_some()
        {
            let is_due = |it: &PartitionId| {
                !queue.postponed.contains(*it, SyncReason::FirstPass, now) && repair.may_fetch(node, *it, topology)
            };
            let partition = self.first_pass(node, topology).filter(is_own).find(is_due)?;
            return Some((partition, SyncReason::FirstPass));
        }
        self.drop_marks(node, |partition| {
            !topology.partition(partition).is_moving() && !self.is_shared(topology.partition(partition), node)
        });
        let is_due = |partition: &PartitionId| {
            self.is_shared(topology.partition(*partition), node)
                && !queue.backed_off.contains_key(partition)
                && !queue.postponed.contains(*partition, SyncReason::HashMismatch, now)
        };
        queue.deferred.retain(|_, since| now < *since + 2 * locality::CROSS_DC_DELAY);
        let is_reachable = |node| node == self.parts.me || self.parts.transport.is_reachable(node);
        let mut is_turn = |partition: PartitionId| {
            locality::is_preferred_pair(topology, topology.partition(partition), self.parts.me, node, is_reachable)
                || now >= *queue.deferred.entry(partition).or_insert(now) + locality::CROSS_DC_DELAY
        };
        let marked = self.parts.hints.dirty_partitions(node).into_iter().find(|(partition, _)| {
            is_due(partition) && !self.jobs_in_progress.contains(&(node, *partition)) && is_turn(*partition)
        });
        if let Some((partition, number)) = marked {
            return Some((partition, SyncReason::DroppedHints(number)));
        }
        queue.range = self.suspect_ranges.next(node, &mut is_turn).filter(|part| is_due(&part.partition));
        if let Some(part) = &queue.range {
            return Some((part.partition, SyncReason::HashMismatch));
        }
        if let Some(repair) = self.loss_repair.as_ref()
            && let Some(partition) = repair
                .left_with(node, topology)
                .filter(is_own)
                .find(|it| self.is_ready(*it, SyncReason::DataLoss, node, queue, now))
        {
            return Some((partition, SyncReason::DataLoss));
        }
        let mut requested = self.parts.replica.sync_requests.due_with(node).into_iter();
        if let Some((partition, number)) = requested.find(|(partition, _)| is_own(partition) && is_due(partition)) {
            return Some((partition, SyncReason::Requested(number)));
        }
        let position = self.next_in_round(node, queue, topology, now)?;
        Some((queue.partition_at(position, topology.layout().partitions()), SyncReason::Round(position)))
    }

    /// A moving partition is synced with one member at a time, so that later members send only the differences.
    fn next_move(
        &self,
        node: NodeNumber,
        queue: &PeerQueue,
        topology: &Topology,
        now: Duration,
    ) -> Option<PartitionId> {
        let is_ready = |partition: &PartitionId| {
            !self.moves_in_progress.contains(partition)
                && !queue.backed_off.contains_key(partition)
                && !queue.postponed.contains(*partition, SyncReason::Move, now)
        };
        let is_needed = |partition: &PartitionId| {
            !self.rebalancer.can_spare(topology.partition(*partition), node, |other| self.parts.is_available(other))
        };
        self.rebalancer.due_with(node).filter(|it| self.images.permits_syncs(*it)).filter(is_ready).find(is_needed)
    }

    /// The partitions that this node has to fetch from `node` before it counts towards their quorums.
    pub(super) fn first_pass<'a>(
        &'a self,
        node: NodeNumber,
        topology: &'a Topology,
    ) -> impl Iterator<Item = PartitionId> + 'a {
        self.loss_repair.iter().flat_map(move |repair| repair.left_to_fetch(&self.parts.replica, node, topology))
    }

    /// Chooses the next position of the round with `node`, which it starts or ends if that is due.
    fn next_in_round(
        &self,
        node: NodeNumber,
        queue: &mut PeerQueue,
        topology: &Topology,
        now: Duration,
    ) -> Option<u16> {
        if queue.round.is_none() && now >= queue.round_at {
            queue.round = Some(0);
        }
        let from = queue.round?;
        let partitions = topology.layout().partitions();
        let mut retries = std::mem::take(&mut queue.retries);
        let is_shared =
            |position: &u16| self.is_shared(topology.partition(queue.partition_at(*position, partitions)), node);
        let is_ready = |position: &u16| {
            self.is_ready(queue.partition_at(*position, partitions), SyncReason::Round(*position), node, queue, now)
        };
        let next = (from..partitions).filter(is_shared).find(is_ready);
        let reached = next.unwrap_or(partitions);
        retries.extend(from..reached);
        retries.retain(is_shared);
        let position = next.or_else(|| retries.remove(retries.iter().position(is_ready)?));
        (queue.round, queue.retries) = (Some(reached), retries);
        if position.is_none() && queue.retries.is_empty() {
            queue.end_round(self.parts.me < node, now);
        }
        position
    }

    fn is_ready(
        &self,
        partition: PartitionId,
        reason: SyncReason,
        node: NodeNumber,
        queue: &PeerQueue,
        now: Duration,
    ) -> bool {
        !queue.postponed.contains(partition, reason, now) && !self.is_refilled_by_other(partition, node)
    }

    /// Whether this node has lost data and is syncing `partition` with a member other than `node`. Both would send the
    /// same records.
    fn is_refilled_by_other(&self, partition: PartitionId, node: NodeNumber) -> bool {
        let is_other = |&(other, synced): &(NodeNumber, PartitionId)| {
            synced == partition && other != node && self.parts.transport.is_reachable(other)
        };
        self.data_loss.is_some() && self.jobs_in_progress.iter().any(is_other)
    }
}
