//! Starts a step: takes a snapshot, and compares its nodes' marks with a follower's positions.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use annulus_base::types::{ClusterId, Database, PartitionId, Slot};
use annulus_model::membership::ProtocolLevel;

use crate::coordinator::{BackupStart, SnapshotKind};
use crate::replica::Failure;
use crate::services::backup::Backups;
use crate::services::backup::positions::{Positions, StepPlan};
use crate::services::backup::read::first_changes_cursor;

/// The result of [`Backups::step`].
#[derive(Debug)]
pub struct StepStart {
    /// The snapshot.
    pub start: BackupStart,
    /// For the next step, once this one is stored.
    pub positions: Vec<u8>,
    /// The databases that were flushed. That precedes all other changes.
    pub flushed: Vec<Database>,
    /// The slots whose changes cannot be listed, and which need [`Backups::read`].
    pub whole: Vec<RangeInclusive<Slot>>,
    /// The other slots in which [`Backups::read`] may find a write that the step does not list, because no majority has it.
    pub untrusted: Vec<RangeInclusive<Slot>>,
    /// The first cursor of [`Backups::read_changes`], unless there is nothing to list.
    pub cursor: Option<Vec<u8>>,
}

impl Backups {
    /// Takes a snapshot like [`Backups::start`], and finds out how it can be read as a difference from the step that returned
    /// `positions`. They are empty at first. [`Backups::read`] works on it only if `is_readable`, or if slots need that.
    ///
    /// # Errors
    /// As [`Backups::start`], or `positions` are not those of `cluster`, or its protocol level is too low.
    pub async fn step(&self, cluster: ClusterId, positions: &[u8], is_readable: bool) -> Result<StepStart, Failure> {
        self.check_level_for_steps()?;
        let old =
            Positions::decode(positions, cluster).ok_or_else(|| Failure::Refused("invalid step positions".into()))?;
        let mut kind =
            if is_readable || positions.is_empty() { SnapshotKind::ReadableStep } else { SnapshotKind::Step };
        loop {
            let mut start = self.take_snapshot(kind).await?;
            start.token.is_step = true;
            let plan = self.plan_step(&start, &old).await;
            if plan.as_ref().is_ok_and(|plan| plan.whole.is_empty() || kind == SnapshotKind::ReadableStep) {
                let StepPlan { positions, flushed, whole, untrusted, listers } = plan?;
                start.token.has_whole_slots = !whole.is_empty();
                let positions = positions.encode(cluster);
                let whole = self.slots_of(&whole);
                let untrusted = self.slots_of(&untrusted);
                let cursor = first_changes_cursor(listers);
                return Ok(StepStart { start, positions, flushed, whole, untrusted, cursor });
            }
            self.end_without_waiting(&start.token);
            plan?;
            kind = SnapshotKind::ReadableStep;
        }
    }

    pub(super) fn check_level_for_steps(&self) -> Result<(), Failure> {
        if self.coordinator.cluster().is_some_and(|cluster| cluster.level() < ProtocolLevel::BACKUP_STEPS) {
            return Err(Failure::Refused("steps need protocol level 4; finish the upgrade of all nodes".into()));
        }
        Ok(())
    }

    async fn plan_step(&self, start: &BackupStart, old: &Positions) -> Result<StepPlan, Failure> {
        let (topology, reports): (_, BTreeMap<_, _>) = self.ask_for_reports(&start.token, old).await?;
        let replicas_of = |partition| match &topology {
            Some(topology) => topology.partition(partition).replicas.iter().map(|replica| replica.node).collect(),
            None => start.token.nodes.clone(),
        };
        let replicas = Vec::from_iter((0..self.replica.layout().partitions()).map(PartitionId).map(replicas_of));
        Ok(old.plan(&reports, &replicas, start.wall_ms))
    }

    fn slots_of(&self, partitions: &[PartitionId]) -> Vec<RangeInclusive<Slot>> {
        let layout = self.replica.layout();
        let last_slot = |partition| Slot(layout.first_slot(partition).0 + layout.slots_per_partition() - 1);
        let runs = partitions.chunk_by(|one, next| one.0 + 1 == next.0);
        runs.map(|run| layout.first_slot(run[0])..=last_slot(run[run.len() - 1])).collect()
    }
}
