//! A batch of hints in flight: one message to each target member, and the handling of their responses.
//!
//! Invariant: a hint counts as delivered only when every target has answered, in the epoch in which it was sent, that
//! it has stored the record or that the record is obsolete. A node that is not a replica of the key also drops a hint
//! that is refused with [`RefusalReason::Deposed`]. Responses from other epochs are ignored, because the member may no
//! longer be a replica of the partition.

use std::collections::BTreeMap;
use std::sync::Arc;

use annulus_base::types::{Epoch, NodeNumber};
use annulus_model::causality::Time;

use crate::hints::Hint;
use crate::peer::CallContext;
use crate::repair::RepairTransport;
use crate::repair::pending_requests::{PendingRequests, ResponseWaker};
use crate::wire::{
    Frame, MessageBuilder, MessageKind, PeerResponse, RefusalReason, WriteAnswer, WriteItem, WriteOrigin,
};

/// A hint with its target members.
pub(crate) struct AddressedHint {
    pub(crate) hint: Hint,
    pub(crate) nodes: Vec<NodeNumber>,
    /// Whether the targets only store it, or also relay it within their data centre.
    pub(crate) origin: WriteOrigin,
    /// Whether this node is still a replica of the key.
    pub(crate) is_replica: bool,
}

/// A hint with the number of targets that have yet to acknowledge it.
pub(crate) struct PendingHint {
    pub(crate) hint: Hint,
    awaited_acks: usize,
    is_replica: bool,
}

/// How members have received what they were sent.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct DeliveryErrors {
    /// Messages that were not sent, not answered or refused as a whole.
    pub(crate) failed: u64,
    /// Records that a member refused.
    pub(crate) refused: u64,
}

/// One page of a node's hints in flight.
pub(crate) struct HintBatch {
    epoch: Epoch,
    hints: Vec<PendingHint>,
    /// The requests, each with the indexes of its hints in order.
    requests: PendingRequests<Vec<usize>>,
    errors: DeliveryErrors,
    /// Total bytes of the messages.
    pub(crate) bytes: usize,
}

impl HintBatch {
    /// Sends each hint to its targets.
    pub(crate) fn start(hints: Vec<AddressedHint>, transport: &dyn RepairTransport, terms: &CallContext) -> Self {
        let mut messages: BTreeMap<NodeNumber, (MessageBuilder, Vec<usize>)> = BTreeMap::new();
        let mut pending = Vec::with_capacity(hints.len());
        for (index, AddressedHint { hint, nodes, origin, is_replica }) in hints.into_iter().enumerate() {
            for node in &nodes {
                let (batch, indexes) =
                    messages.entry(*node).or_insert_with(|| (MessageBuilder::new(MessageKind::Write), Vec::new()));
                batch.push(&item(&hint, origin));
                indexes.push(index);
            }
            pending.push(PendingHint { hint, awaited_acks: nodes.len(), is_replica });
        }
        let requests = PendingRequests::default();
        let errors = DeliveryErrors::default();
        let mut in_flight = HintBatch { epoch: terms.epoch, hints: pending, requests, errors, bytes: 0 };
        for (node, (batch, pending)) in messages {
            let message = batch.finish();
            in_flight.bytes += message.body().len();
            if in_flight.requests.send(node, pending, &message, terms, transport).is_err() {
                in_flight.errors.failed += 1;
            }
        }
        in_flight
    }

    /// Processes the responses that have arrived, and returns whether none is outstanding. `waker` is woken when more
    /// arrive.
    pub(crate) fn poll(&mut self, transport: &dyn RepairTransport, waker: &Arc<ResponseWaker>) -> bool {
        for (node, pending, frame) in self.requests.collect(waker) {
            match frame {
                Some(frame) => self.receive(node, &pending, &frame, transport),
                None => self.errors.failed += 1,
            }
        }
        self.requests.is_empty()
    }

    /// Counts the unanswered requests as failed.
    pub(crate) fn abandon(&mut self) {
        self.errors.failed += self.requests.abandon() as u64;
    }

    /// Returns the hints that all targets have acknowledged, and the error counts.
    pub(crate) fn finish(self) -> (Vec<Hint>, DeliveryErrors) {
        let delivered = self.hints.into_iter().filter(|entry| entry.awaited_acks == 0).map(|entry| entry.hint);
        (delivered.collect(), self.errors)
    }

    fn receive(&mut self, node: NodeNumber, pending: &[usize], frame: &Frame, transport: &dyn RepairTransport) {
        match PeerResponse::decode(frame) {
            Ok(PeerResponse::Write(answers)) if answers.len() == pending.len() && frame.header.epoch == self.epoch => {
                for (index, answer) in pending.iter().zip(answers) {
                    let entry = &mut self.hints[*index];
                    match answer {
                        WriteAnswer::Merged | WriteAnswer::Ignored => entry.awaited_acks -= 1,
                        // Repairs and purges continue without this node, so a delta or a result of an old leader may
                        // never apply again. Dropping it loses no quorum write, because anti-entropy or a move
                        // passes that on from the replicas that acknowledged it.
                        WriteAnswer::Refused(refusal)
                            if refusal.reason == RefusalReason::Deposed && !entry.is_replica =>
                        {
                            entry.awaited_acks -= 1;
                        }
                        WriteAnswer::Refused(refusal) => {
                            let key = String::from_utf8_lossy(&entry.hint.key);
                            tracing::debug!(%key, member = node.0, ?refusal, "a hint was refused");
                            self.errors.refused += 1;
                        }
                    }
                }
            }
            Ok(PeerResponse::Refused(refused)) => {
                self.errors.failed += 1;
                if refused.refusal.reason == RefusalReason::OtherEpoch {
                    transport.on_epoch_mismatch(node, refused.payload);
                }
            }
            _ => self.errors.failed += 1,
        }
    }
}

/// Builds the write for a hint. It carries no fence: the record has been waiting here, and must not resurrect data that
/// was deleted everywhere meanwhile.
fn item(hint: &Hint, origin: WriteOrigin) -> WriteItem<'_> {
    WriteItem { origin, database: hint.database, fence: Time::ZERO, key: &hint.key, record: &hint.record }
}
