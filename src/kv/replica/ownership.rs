//! Partition ownership: this node's role in each partition according to the topology, and the removal of data from
//! partitions that it has lost.
//!
//! A node that lost a partition and regains it has missed tombstone purges. Its old data could resurrect deleted keys,
//! so the node drops that data and starts as a pending replica. The ledger records these partitions together with the
//! topology, so the drop is repeated after a crash.
//!
//! Invariant: once [`Replica::adopt_replica_lists`] has returned, no write planned with older replica lists of its
//! partition is applied here. *Breaks otherwise:* a write waits for a cold key; the partition starts to move and the
//! new replica syncs with this node; only then is the write appended and acknowledged under the old lists, so the new
//! replicas never receive it.
//!
//! Invariant: after a drop, writes to every partition use a new actor. Other replicas may still store versions that
//! this node wrote and dropped, and a later write by the same actor would supersede them without having seen them.
//!
//! See [`crate::repair`] for how a pending replica receives its records, and for when lost partitions may be dropped.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use annulus_base::types::{Epoch, NodeNumber, PartitionId};
use annulus_model::causality::{Actor, Time};
use annulus_model::ring::{PartitionPlacement, Topology};
use annulus_storage::{ScanLimit, ScanRange};

use crate::grace::HANDOVER_MARGIN_MS;
use crate::ledger;
use crate::replica::{Failure, Replica};

/// This node's state for one partition.
#[derive(Default)]
pub(super) struct PartitionState {
    /// Whether this node is on one of the partition's replica lists.
    pub(super) is_owned: AtomicBool,
    /// Whether this node has yet to receive the partition's data.
    is_pending: AtomicBool,
    /// Whether the current actor may have written to the partition, under this topology or an earlier one.
    was_written: AtomicBool,
    /// The epoch of the last change to the replica lists.
    pub(super) lists_epoch: AtomicU64,
    /// The node that bootstraps this partition; see [`Replica::finish_comparison`].
    pub(super) bootstrap_source: AtomicU64,
}

impl PartitionState {
    /// Applies `placement` and returns whether the replica lists changed.
    fn adopt(&self, placement: &PartitionPlacement, me: NodeNumber) -> bool {
        let is_held = placement.includes(me);
        let is_pending = placement.is_pending(me);
        self.is_owned.store(is_held, Ordering::Release);
        self.is_pending.store(is_pending, Ordering::Release);
        let is_new = self.lists_epoch.swap(placement.changed.0, Ordering::AcqRel) != placement.changed.0;
        if is_new {
            self.bootstrap_source.store(0, Ordering::Release);
        }
        is_new
    }
}

impl Replica {
    /// Applies the replica lists of `topology`, which must already be in the ledger. Idempotent. Blocks on disk, so
    /// call it only on the blocking pool.
    ///
    /// # Errors
    /// Returns storage and ledger errors, after which stale data may remain.
    pub fn adopt_replica_lists(&self, topology: &Topology) -> Result<(), Failure> {
        let facts = self.ledger.facts();
        let partitions = || (0..topology.layout().partitions()).map(PartitionId).zip(topology.partitions());
        let cutoff = Time::from_ms(self.clock.time_source().own_ms().saturating_sub(HANDOVER_MARGIN_MS));
        let mut incoming = Vec::new();
        for ((partition, placement), state) in partitions().zip(&self.ownership) {
            self.leadership.reject_before(partition, placement.changed);
            if state.adopt(placement, facts.node_number) {
                self.gc.end_rounds(partition);
                if placement.is_pending(facts.node_number) && self.is_clustered() {
                    incoming.push(partition);
                }
                // Taking the shard lock waits for writers that checked the old lists under it.
                drop(self.engine.databases_of(partition));
            }
        }
        if !incoming.is_empty() {
            // Late writes may still arrive for keys that the other replicas have deleted and purged.
            incoming.iter().for_each(|partition| self.gc.close_until(*partition, cutoff));
            self.ledger.update(|facts| incoming.iter().for_each(|partition| facts.close(*partition, cutoff)))?;
        }
        let was_written = |partition: &PartitionId| {
            self.partition_state(*partition).is_some_and(|partition| partition.was_written.load(Ordering::Acquire))
        };
        // An unreadable partition is dropped too.
        let has_any = |partition: &PartitionId| self.has_data(*partition).unwrap_or(true);
        let stale: Vec<PartitionId> =
            facts.stale.iter().copied().filter(|partition| was_written(partition) || has_any(partition)).collect();
        if !stale.is_empty() {
            self.drop_stale(&stale)?;
        }
        if !facts.stale.is_empty() {
            // This node does not know what the others have purged. Their floors arrive with their records.
            self.ledger.update(|facts| {
                for partition in std::mem::take(&mut facts.stale) {
                    facts.forget_purging(partition);
                }
            })?;
            facts.stale.iter().for_each(|partition| self.gc.floors.reset(*partition));
        }
        for ((_, placement), state) in partitions().zip(&self.ownership) {
            if placement.includes(facts.node_number) && !placement.is_pending(facts.node_number) {
                state.was_written.store(true, Ordering::Release);
            }
        }
        Ok(())
    }

    /// Drops the old data of regained partitions and switches to a new actor.
    fn drop_stale(&self, stale: &[PartitionId]) -> Result<(), Failure> {
        let mut renewed = Ok(());
        self.engine.drop_ranges(&mut || {
            renewed = self.renew_actor();
            let ranges = self.large().abandon_except_uploads(stale);
            if renewed.is_ok() {
                self.expiry.schedule.forget(|partition, _| stale.contains(&partition));
                ranges
            } else {
                Vec::new()
            }
        })?;
        Ok(renewed?)
    }

    /// Switches to a new actor. No write may be in progress.
    pub(super) fn renew_actor(&self) -> Result<(), ledger::Error> {
        let actor = self.ledger.raise(self.clock.system_time_ms())?;
        self.actor.store(actor.bits(), Ordering::Release);
        self.ownership.iter().for_each(|state| state.was_written.store(false, Ordering::Release));
        Ok(())
    }

    /// Drops the local data of the ascending `partitions`, except for partitions that this node has regained meanwhile. Blocks on disk.
    ///
    /// # Errors
    /// Returns storage errors, after which the data may remain.
    pub(crate) fn drop_partitions(&self, partitions: &[PartitionId]) -> Result<(), Failure> {
        let is_lost = |partition: &&PartitionId| {
            self.partition_state(**partition).is_some_and(|partition| !partition.is_owned.load(Ordering::Acquire))
        };
        self.engine.drop_in_partitions(partitions, &mut || {
            let lost = Vec::from_iter(partitions.iter().filter(is_lost).copied());
            self.expiry.schedule.forget(|partition, _| lost.contains(&partition));
            self.large().abandon_except_uploads(&lost)
        })?;
        Ok(())
    }

    /// Whether this node stores any record of `partition`, tombstones included.
    ///
    /// # Errors
    /// Fails if the store cannot be read.
    pub(crate) fn has_data(&self, partition: PartitionId) -> Result<bool, Failure> {
        let mut range = self.partition_range(partition);
        let mut has_any = false;
        while !has_any {
            let limit = ScanLimit { entries: 1, bytes: 1 };
            match self.engine.scan(&range, limit, &mut |_, _| has_any = true)? {
                Some(next) => range.from = next,
                None => break,
            }
        }
        Ok(has_any)
    }

    /// Total size of the records on disk and in memory, in bytes.
    #[must_use]
    pub fn stored_bytes(&self) -> u64 {
        let stats = self.engine.stats();
        stats.memtable_bytes + stats.frozen_bytes + stats.levels.iter().map(|level| level.bytes).sum::<u64>()
    }

    /// Returns the actor of this node's new dots.
    #[inline]
    pub(crate) fn actor(&self) -> Actor {
        Actor::from_bits(self.actor.load(Ordering::Acquire))
    }

    /// Whether the replica lists of `partition` have changed since `epoch`. Check it under the key's lock.
    #[inline]
    #[must_use]
    pub(crate) fn has_moved(&self, partition: PartitionId, epoch: Epoch) -> bool {
        self.partition_state(partition).is_some_and(|partition| partition.lists_epoch.load(Ordering::Acquire) > epoch.0)
    }

    /// Whether this replica may be missing versions of `partition` that its contexts cover or that it once acknowledged.
    #[must_use]
    pub(crate) fn has_gaps(&self, partition: PartitionId) -> bool {
        self.is_pending(partition) || self.has_lost(partition)
    }

    /// Whether this replica has yet to receive the data of `partition`.
    pub(crate) fn is_pending(&self, partition: PartitionId) -> bool {
        self.partition_state(partition).is_some_and(|partition| partition.is_pending.load(Ordering::Acquire))
    }

    /// Whether this replica owns `partition` and has all of its data.
    pub(crate) fn is_complete(&self, partition: PartitionId) -> bool {
        self.partition_state(partition).is_some_and(|state| state.is_owned.load(Ordering::Acquire))
            && !self.has_gaps(partition)
    }

    pub(super) fn partition_state(&self, partition: PartitionId) -> Option<&PartitionState> {
        self.ownership.get(usize::from(partition.0))
    }

    /// Returns the engine key range of `partition`.
    #[must_use]
    pub(crate) fn partition_range(&self, partition: PartitionId) -> ScanRange {
        let first = self.options.layout.first_slot(partition).0;
        let bound = |slot: u16| slot.to_be_bytes().to_vec();
        ScanRange { from: bound(first), to: bound(first + self.options.layout.slots_per_partition()) }
    }
}
