//! Reads a chunked string on a node that does not store it, as an MGET that runs key by key has to.

use annulus_base::types::{Args, Span, ValueKind};
use annulus_model::causality::{RecordDraft, RecordView};

use crate::coordinator::replicated::{CurrentOp, SegmentRun};
use crate::coordinator::{ForwardRetry, ForwardTarget, OutboundCommand};
use crate::replica::{Action, Failure, Outcome};
use crate::wire::RespVersion;

const GET: &[u8] = b"GET";

impl SegmentRun<'_> {
    /// Whether the operation needs a chunked string of `record` that only other nodes can read.
    pub(super) fn needs_remote_string(&self, turn: &CurrentOp, record: &RecordView<'_>) -> bool {
        let key = self.batch.operand(turn.operation.key, self.input);
        record.greatest().is_some_and(|version| version.kind == ValueKind::ChunkedString)
            && !matches!(turn.operation.action, Action::Versions)
            && !self.coordinator.coordinates_key((turn.operation.database, key))
    }

    /// Sends a GET to a replica, at the operation's level, and runs the operation on its value. Returns
    /// [`Failure::Moved`] if there is none, so that the replicas are read again.
    pub(super) async fn read_remote_string(
        &mut self,
        turn: CurrentOp,
        record: &RecordView<'_>,
    ) -> Result<Outcome, Failure> {
        let CurrentOp { index, operation, local } = turn;
        let words = [GET, self.batch.operand(operation.key, self.input)].concat();
        let spans = [Span::new(0, GET.len()), Span::new(GET.len(), words.len() - GET.len())];
        let levels = self.batch.levels(index);
        let commands =
            [OutboundCommand::new(Args::new(&words, &spans), operation.database, levels, RespVersion::Resp2)];
        let as_of = Some(self.coordinator.epoch());
        let members = self.cluster.coordinators(self.cluster.view().placement(local.partition));
        let target = ForwardTarget { members: &members, retry: ForwardRetry::IfSlow, receipt: None, as_of };
        let replies = self.coordinator.forward(target, &commands).await;
        let reply = match replies.and_then(|replies| replies.into_iter().next()) {
            None | Some(Err(Failure::NotFirst)) => return Err(Failure::Moved),
            Some(reply) => reply?,
        };
        let (version, value) = record.greatest().zip(bulk_string(&reply.bytes)).ok_or(Failure::Moved)?;
        let mut plan = RecordDraft::from_record(record);
        plan.replace_with_string(version.dot, value);
        let whole = plan.to_record();
        let outcome =
            self.coordinator.replica.read_outcome(&operation, &whole.view(), self.batch.workspace(self.input));
        outcome.unwrap_or(Err(Failure::Moved))
    }
}

fn bulk_string(reply: &[u8]) -> Option<&[u8]> {
    reply.strip_prefix(b"$")?.splitn(2, |byte| *byte == b'\n').nth(1)?.strip_suffix(b"\r\n")
}
