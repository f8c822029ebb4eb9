//! Quarantine: tracks whether this node may have lost acknowledged writes, according to its own ledger and those of
//! other members.
//!
//! A restored backup cannot detect that it is stale. The other members remember each node's last incarnation, so an
//! incarnation that does not follow it has lost the data of those in between.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;

use annulus_base::types::{Incarnation, NodeNumber, PartitionId};
use annulus_model::ring::PartitionPlacement;
use annulus_storage::{ScanRange, TableDamage};
use serde::{Deserialize, Serialize};

use crate::ledger::{Cause, Facts, SuspectData};
use crate::planted::Bug;
use crate::replica::{Damage, Failure, LostRecords, Replica};

/// How far a node that may have lost writes has been repaired. The fields that earlier releases do not know are
/// gossiped apart from the others.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RepairProgress {
    /// Always empty. It keeps its place in the encoding.
    pub compared: BTreeSet<NodeNumber>,
    /// The members for whose partitions an operator has ended the quarantine.
    pub skipped: BTreeSet<NodeNumber>,
    /// The partitions that the loss has spared, or that are repaired. Only these are stored.
    #[serde(skip)]
    pub intact: BTreeSet<PartitionId>,
    /// Differs between a node's losses, which may concern different partitions.
    #[serde(skip)]
    pub loss_id: u64,
}

impl RepairProgress {
    /// Whether this progress of `node` ends its quarantine for a partition.
    pub(crate) fn covers(&self, node: NodeNumber, placement: &PartitionPlacement) -> bool {
        self.intact.contains(&placement.id)
            || placement.replicas.iter().all(|other| other.node == node)
            || placement.nodes().any(|other| self.skipped.contains(&other))
    }
}

/// The members for which a salvage waits.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SalvageWait {
    /// Unreachable replicas of the damaged partitions.
    pub absent: BTreeSet<NodeNumber>,
    /// Members whose quarantine has to end first.
    pub quarantined: BTreeSet<NodeNumber>,
}

impl SalvageWait {
    /// Whether the salvage waits for no member.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.absent.is_empty() && self.quarantined.is_empty()
    }
}

#[derive(Default)]
pub(super) struct QuarantineState {
    partitions: BTreeSet<PartitionId>,
    /// The loss that `progress` belongs to.
    loss: Option<SuspectData>,
    progress: RepairProgress,
    /// The last loss after which this node has received the global log again.
    global_log_repaired: Option<SuspectData>,
    /// The mark that the last salvage set before it removed any data. Comparisons under that mark do not count.
    pending_salvage: Option<SuspectData>,
    /// Whether all partitions have been suspect at some time in this process.
    has_suspected_all: bool,
    /// What the current loss and its successor have removed, if only salvages of this process caused them. A restart
    /// forgets it, and the repair then waits for all replicas.
    lost_records: Vec<(SuspectData, LostRecords)>,
    /// The result of the last [`Replica::assess_damage`].
    pub(super) corrupt_tables: Vec<TableDamage>,
    salvage_wait: SalvageWait,
    /// The members that an operator has told the next salvage not to wait for.
    waived: BTreeSet<NodeNumber>,
    /// Whether the syncs that are to end the quarantine keep failing.
    is_stalled: bool,
}

impl QuarantineState {
    pub(super) fn new(facts: &Facts) -> QuarantineState {
        QuarantineState { has_suspected_all: suspects_all(facts), ..QuarantineState::default() }
    }
}

fn suspects_all(facts: &Facts) -> bool {
    facts.suspect_data.is_some() && facts.intact.is_empty()
}

impl Replica {
    /// Returns whether, and when, this node's data was salvaged, restored or partly lost in a power failure, so that
    /// acknowledged writes may be missing. Returns `None` again once the other members have repaired it.
    #[must_use]
    pub fn data_loss(&self) -> Option<SuspectData> {
        if Bug::RestoreSkipsQuarantine.is_planted() {
            return None;
        }
        self.ledger.facts().suspect_data
    }

    /// Like [`Replica::data_loss`], for one partition.
    #[must_use]
    pub(crate) fn has_lost(&self, partition: PartitionId) -> bool {
        let facts = self.ledger.facts();
        facts.suspect_data.is_some() && !facts.intact.contains(&partition) && !Bug::RestoreSkipsQuarantine.is_planted()
    }

    /// Whether the repair that is under way also makes up for a restore before this process started. The stored progress
    /// of an earlier one does not, because it is part of the restored data.
    #[must_use]
    pub fn is_repairing_all(&self) -> bool {
        self.data_loss().is_some() && (self.quarantine.lock().has_suspected_all || suspects_all(&self.ledger.facts()))
    }

    /// Like [`Replica::data_loss`], for the global transaction log, which its executor repairs.
    pub(crate) fn global_log_loss(&self) -> Option<SuspectData> {
        let loss = self.data_loss()?;
        let state = self.quarantine.lock();
        let is_spared = state.lost_records.iter().any(|(mark, _)| *mark == loss);
        (!is_spared && state.global_log_repaired != Some(loss)).then_some(loss)
    }

    /// Returns what `loss` has removed, or `None` if that may be anything.
    #[must_use]
    pub fn lost_records(&self, loss: SuspectData) -> Option<LostRecords> {
        let state = self.quarantine.lock();
        state.lost_records.iter().find(|(mark, _)| *mark == loss).map(|(_, records)| records.clone())
    }

    /// Records that the salvage under way removes the records in `ranges`, which may be more than was assessed.
    pub(super) fn add_lost_records(&self, ranges: &[ScanRange]) {
        for (_, records) in &mut self.quarantine.lock().lost_records {
            let further = Vec::from_iter(ranges.iter().filter(|range| !records.ranges.contains(range)).cloned());
            records.is_below_floor &= further.is_empty();
            records.ranges.extend(further);
        }
    }

    /// Makes the repair of `partition` wait for a replica that is down, even if the lost records are below the purge floor.
    pub(crate) fn require_all_replicas(&self, partition: PartitionId) {
        if self.has_lost(partition) {
            for (_, records) in &mut self.quarantine.lock().lost_records {
                records.need_all_replicas.extend(records.is_below_floor.then_some(partition));
            }
        }
    }

    /// See [`LostRecords::needs_one_replica`].
    pub(crate) fn needs_one_replica(&self, loss: SuspectData, partition: PartitionId) -> bool {
        let known = &self.quarantine.lock().lost_records;
        known.iter().any(|(mark, records)| *mark == loss && records.needs_one_replica(partition))
    }

    /// Returns the members for which the salvage of this node's damaged data waits.
    #[must_use]
    pub fn salvage_wait(&self) -> SalvageWait {
        self.quarantine.lock().salvage_wait.clone()
    }

    /// Sets [`Replica::salvage_wait`].
    pub fn set_salvage_wait(&self, wait: SalvageWait) {
        self.quarantine.lock().salvage_wait = wait;
    }

    /// Lets the next salvage go on without `nodes`.
    pub fn waive_for_salvage(&self, nodes: &BTreeSet<NodeNumber>) {
        self.quarantine.lock().waived.extend(nodes);
    }

    /// Returns the members that the next salvage does not wait for.
    #[must_use]
    pub fn waived_for_salvage(&self) -> BTreeSet<NodeNumber> {
        self.quarantine.lock().waived.clone()
    }

    /// Forgets what concerned the damage that is gone now.
    pub fn forget_damage(&self) {
        let mut state = self.quarantine.lock();
        state.corrupt_tables.clear();
        state.salvage_wait = SalvageWait::default();
        state.waived.clear();
    }

    /// Whether the syncs that are to end this node's quarantine keep failing.
    #[must_use]
    pub fn is_repair_stalled(&self) -> bool {
        self.quarantine.lock().is_stalled
    }

    pub(crate) fn set_repair_stalled(&self, is_stalled: bool) {
        self.quarantine.lock().is_stalled = is_stalled;
    }

    /// Records that this node has durably stored the global and auxiliary logs since `loss`.
    pub(crate) fn mark_global_log_repaired(&self, loss: SuspectData) {
        self.quarantine.lock().global_log_repaired = Some(loss);
    }

    /// Returns how far `loss` has been repaired.
    #[must_use]
    pub fn repair_progress(&self, loss: SuspectData) -> RepairProgress {
        let state = self.quarantine.lock();
        let mut progress = if state.loss == Some(loss) { state.progress.clone() } else { RepairProgress::default() };
        let facts = self.ledger.facts();
        if facts.suspect_data == Some(loss) {
            (progress.intact, progress.loss_id) = (facts.intact.clone(), loss.wall_ms);
        }
        progress
    }

    /// Changes the progress of repairing `loss`, and forgets that of any other loss.
    pub fn update_repair_progress(&self, loss: SuspectData, update: impl FnOnce(&mut RepairProgress)) {
        let mut state = self.quarantine.lock();
        if state.loss.replace(loss) != Some(loss) {
            state.progress = RepairProgress::default();
        }
        update(&mut state.progress);
    }

    /// Sets the partitions of which this replica may be missing writes, so that moves do not rely on it.
    pub fn set_quarantined(&self, partitions: impl IntoIterator<Item = PartitionId>) {
        self.quarantine.lock().partitions = partitions.into_iter().collect();
    }

    /// Whether this replica is quarantined for `partition`.
    #[must_use]
    pub(crate) fn is_quarantined(&self, partition: PartitionId) -> bool {
        self.quarantine.lock().partitions.contains(&partition)
    }

    /// Whether this replica is quarantined for any partition.
    #[must_use]
    pub(crate) fn has_quarantined_partitions(&self) -> bool {
        !self.quarantine.lock().partitions.is_empty()
    }

    /// Records that the other members have supplied all data missing since `suspect_data`. Blocks on disk.
    ///
    /// # Errors
    /// Fails if the ledger cannot be written.
    pub(crate) fn mark_repaired(&self, loss: SuspectData) -> Result<(), Failure> {
        self.fence_lost_promises(|_| true)?;
        Ok(self.ledger.make_up_for(loss)?)
    }

    /// Like [`Replica::mark_repaired`], for some partitions.
    ///
    /// # Errors
    /// Fails if the ledger cannot be written.
    pub(crate) fn mark_intact(&self, loss: SuspectData, partitions: &BTreeSet<PartitionId>) -> Result<(), Failure> {
        self.fence_lost_promises(|partition| partitions.contains(&partition))?;
        Ok(self.ledger.mark_intact(loss, partitions)?)
    }

    /// Records that a salvage is about to remove the data of `damage`. Blocks on disk.
    ///
    /// # Errors
    /// Fails if the ledger cannot be written.
    pub fn begin_salvage(&self, damage: &Damage) -> Result<(), Failure> {
        let mark = self.next_salvage_mark();
        self.quarantine.lock().pending_salvage = Some(mark);
        self.set_lost_records(mark, self.loss_after_salvage(damage));
        Ok(self.ledger.mark_salvaged_online(&damage.partitions, mark.wall_ms)?)
    }

    /// Returns what this node will be missing after a salvage of `damage`, or `None` if that may be anything.
    #[must_use]
    pub fn loss_after_salvage(&self, damage: &Damage) -> Option<LostRecords> {
        let records = damage.records.clone()?;
        match self.data_loss() {
            Some(loss) => Some(self.lost_records(loss)?.union(records)),
            None => Some(records),
        }
    }

    /// Call it before `mark` is in the ledger. Otherwise the voters' logs would be suspect for a moment.
    fn set_lost_records(&self, mark: SuspectData, records: Option<LostRecords>) {
        let current = self.data_loss();
        let mut state = self.quarantine.lock();
        state.lost_records.retain(|(loss, _)| Some(*loss) == current);
        state.lost_records.extend(records.map(|records| (mark, records)));
    }

    /// Renews the mark of [`Replica::begin_salvage`], so that anti-entropy starts again and can end the quarantine.
    /// Blocks on disk.
    ///
    /// *Breaks otherwise:* syncs skip the damaged chunks, and end the quarantine before the salvage has removed anything.
    ///
    /// # Errors
    /// Fails if the ledger cannot be written.
    pub fn end_salvage(&self) -> Result<(), Failure> {
        let mark = self.next_salvage_mark();
        self.set_lost_records(mark, self.data_loss().and_then(|loss| self.lost_records(loss)));
        Ok(self.ledger.mark_salvaged_online(&BTreeSet::new(), mark.wall_ms)?)
    }

    /// Removes the mark of [`Replica::begin_salvage`]. Call it only if no data was removed, and none was suspect before.
    /// Blocks on disk.
    ///
    /// # Errors
    /// Fails if the ledger cannot be written.
    pub fn cancel_salvage(&self) -> Result<(), Failure> {
        let pending = self.quarantine.lock().pending_salvage;
        pending.map_or(Ok(()), |mark| self.mark_repaired(mark))
    }

    /// Whether `loss` is the mark of a salvage that has yet to remove data, so that no comparison can repair it.
    pub(crate) fn is_salvage_pending(&self, loss: SuspectData) -> bool {
        self.quarantine.lock().pending_salvage == Some(loss)
    }

    /// Returns a mark that differs from the current one and from that of the last salvage.
    fn next_salvage_mark(&self) -> SuspectData {
        let pending = self.quarantine.lock().pending_salvage;
        let earlier = self.data_loss().into_iter().chain(pending).map(|mark| mark.wall_ms + 1);
        SuspectData { cause: Cause::Salvaged, wall_ms: earlier.fold(self.clock.system_time_ms(), u64::max) }
    }

    /// Records that other members remember an incarnation of this node that its data does not. Blocks on disk.
    ///
    /// # Errors
    /// Fails if the ledger cannot be written.
    pub fn mark_restored(&self) -> Result<(), Failure> {
        self.ledger.mark_restored(self.clock.system_time_ms())?;
        self.quarantine.lock().has_suspected_all = true;
        Ok(())
    }

    /// Returns the last known incarnation of `node` before `now`.
    #[must_use]
    pub(crate) fn previous_incarnation(&self, node: NodeNumber, now: Incarnation) -> Incarnation {
        self.ledger.facts().incarnation_before(node, now)
    }

    /// Whether any of these incarnations of other members is newer than the recorded one.
    #[must_use]
    pub fn has_new_incarnations(&self, incarnations: &[(NodeNumber, RangeInclusive<Incarnation>)]) -> bool {
        let facts = self.ledger.facts();
        incarnations
            .iter()
            .any(|(node, range)| facts.incarnations.get(node).is_none_or(|known| known.last < *range.end()))
    }

    /// Increments the incarnation in the ledger, which outdates all copies of the data directory. Writes keep their actor.
    /// Blocks on disk.
    ///
    /// # Errors
    /// Fails if the ledger cannot be written.
    pub fn increment_incarnation(&self) -> Result<(), Failure> {
        self.ledger.raise(0)?;
        Ok(())
    }

    /// The incarnation in the ledger.
    #[must_use]
    pub fn stored_incarnation(&self) -> Incarnation {
        self.ledger.facts().incarnation
    }

    /// Records the incarnations that the processes of other members have gone through. Blocks on disk.
    ///
    /// # Errors
    /// Fails if the ledger cannot be written.
    pub fn record_incarnations(
        &self,
        incarnations: &[(NodeNumber, RangeInclusive<Incarnation>)],
    ) -> Result<(), Failure> {
        self.ledger.update(|facts| {
            for (node, range) in incarnations {
                facts.hear_of_progress(*node, *range.start(), *range.end());
            }
        })?;
        Ok(())
    }
}
