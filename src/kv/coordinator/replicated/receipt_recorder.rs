//! Records the requests and responses of quorum rounds in a batch's receipt.

use std::sync::Arc;

use annulus_base::types::{Epoch, NodeNumber, slot_of};
use annulus_model::causality::RecordView;
use annulus_model::quorum::LiveDot;

use crate::coordinator::Batch;
use crate::coordinator::receipt::{ReadRepairStatus, Receipt, ReplicaAnswer, newest_dot};
use crate::coordinator::replicated::in_flight::{CompletedMessage, ReplicaOp, ReplicaRequest, ReplicaResponse};
use crate::coordinator::replicated::quorum_read::{CellRead, QuorumResult};
use crate::coordinator::replicated::segment::{BatchSegment, OpPlan};
use crate::replica::Failure;
use crate::wire::{ReadAnswer, WriteAnswer};

/// Maps the jobs of a round to the keys of a receipt.
pub(super) struct ReceiptRecorder {
    receipt: Arc<Receipt>,
    /// The index of each job's key in the receipt, if it has one.
    key_indexes: Vec<Option<usize>>,
}

impl ReceiptRecorder {
    /// Creates a recorder without jobs.
    pub(super) fn new(receipt: &Arc<Receipt>) -> Box<ReceiptRecorder> {
        Box::new(ReceiptRecorder { receipt: Arc::clone(receipt), key_indexes: Vec::new() })
    }

    /// Creates a recorder for the reads of a segment, or returns `None` if the batch has no receipt.
    pub(super) fn for_reads(batch: &Batch, input: &[u8], segment: &BatchSegment<'_>) -> Option<Box<ReceiptRecorder>> {
        let mut recorder = ReceiptRecorder::new(batch.receipt()?);
        recorder.key_indexes.resize(segment.reads.len(), None);
        for (index, plan) in (batch.done()..).zip(&segment.plans) {
            let Some(receipt) = batch.receipt_of(index) else { continue };
            let Some(operation) = batch.cell(index) else { continue };
            let key = batch.operand(operation.key, input);
            let levels = batch.levels(index);
            let level = if operation.action.is_write() { levels.write } else { levels.read };
            let Some(key_index) = receipt.begin_key(operation.database, key, level) else { continue };
            match plan {
                Ok(OpPlan::Local(here)) => {
                    if let Some(known) = here.read.and_then(|read| recorder.key_indexes.get_mut(read)) {
                        *known = Some(key_index);
                    }
                }
                Ok(OpPlan::Remote(members)) => {
                    members.first().into_iter().for_each(|node| receipt.set_coordinator(key_index, *node));
                }
                Err(Failure::Unavailable(_)) => {
                    let nodes = segment.view.topology.placement_at(slot_of(operation.database, key)).nodes();
                    let away = nodes.filter(|node| !segment.cluster.is_reachable(*node));
                    away.for_each(|node| receipt.record_answer(key_index, node, ReplicaAnswer::Unreachable));
                }
                Err(_) => {}
            }
        }
        Some(recorder)
    }

    /// Records that requests were sent.
    pub(super) fn record_sent(&self, requests: &[ReplicaRequest]) {
        for ReplicaRequest { node, job, op } in requests {
            match op {
                ReplicaOp::Read(_) => self.record_answer(*job, *node, ReplicaAnswer::Pending),
                ReplicaOp::Write | ReplicaOp::Relay => self.record_repair(*job, *node, ReadRepairStatus::Sent),
            }
        }
    }

    /// Records a replica's answer for `job`.
    pub(super) fn record_answer(&self, job: usize, node: NodeNumber, answer: ReplicaAnswer) {
        if let Some(key_index) = self.key_index(job) {
            self.receipt.record_answer(key_index, node, answer);
        }
    }

    /// Records that a read repair for `job` was sent or acknowledged.
    pub(super) fn record_repair(&self, job: usize, node: NodeNumber, repair: ReadRepairStatus) {
        if let Some(key_index) = self.key_index(job) {
            self.receipt.record_repair(key_index, node, repair);
        }
    }

    /// Records the response to a message that was sent in `epoch`.
    pub(super) fn record_response(&self, completed: &CompletedMessage, epoch: Epoch) {
        let node = completed.node;
        let jobs = completed.requests.iter().map(|sync_job| sync_job.job);
        match completed.response(epoch) {
            ReplicaResponse::Read(_, items) => {
                for (job, item) in jobs.zip(items) {
                    let is_refused = matches!(item, ReadAnswer::Refused(_));
                    self.record_answer(
                        job,
                        node,
                        if is_refused { ReplicaAnswer::Error } else { ReplicaAnswer::Context },
                    );
                }
            }
            ReplicaResponse::Write(items) => {
                let merged = jobs.zip(items).filter(|(_, item)| *item == WriteAnswer::Merged);
                merged.for_each(|(job, _)| self.record_repair(job, node, ReadRepairStatus::Done));
            }
            ReplicaResponse::Failed => jobs.for_each(|job| self.record_answer(job, node, ReplicaAnswer::Error)),
            ReplicaResponse::EpochMismatch(_) | ReplicaResponse::Stale => {}
        }
    }

    /// Records the results of the finished reads.
    pub(super) fn record_results(&self, reads: &[CellRead]) {
        for (job, read) in reads.iter().enumerate() {
            let Some(key_index) = self.key_index(job) else { continue };
            let (version, agreed) = match read.result() {
                Ok(QuorumResult::Record(record, at)) => {
                    let record = record.view();
                    let is_there = record.winner(at.wall_ms()).is_some();
                    (newest_dot(&record), if is_there { ReplicaAnswer::Value } else { ReplicaAnswer::Nothing })
                }
                Ok(QuorumResult::Contexts(contexts)) if contexts.is_already_deleted => {
                    (LiveDot::greatest(&contexts.merged.live).map(|live| live.dot), ReplicaAnswer::Nothing)
                }
                Ok(QuorumResult::Contexts(_)) | Err(_) => (None, ReplicaAnswer::Context),
            };
            self.receipt.finish_read(key_index, version, agreed);
        }
    }

    /// Records that `record`, written locally as `job`, is sent to `members`.
    pub(super) fn record_write(&mut self, job: usize, key_index: Option<usize>, record: &[u8], members: &[NodeNumber]) {
        self.key_indexes.resize(self.key_indexes.len().max(job + 1), None);
        self.key_indexes[job] = key_index;
        if let (Some(key_index), Ok(record)) = (key_index, RecordView::decode(record)) {
            self.receipt.record_write(key_index, &record, members);
        }
    }

    fn key_index(&self, job: usize) -> Option<usize> {
        self.key_indexes.get(job).copied().flatten()
    }
}
