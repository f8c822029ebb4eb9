//! Reads a chunked string on a node that does not store it, as an MGET that runs key by key has to.

use annulus_base::types::{Args, Span, ValueKind};
use annulus_model::causality::{RecordDraft, RecordView};
use annulus_model::collection::string::MAX_SPLIT_BYTES;

use crate::coordinator::replicated::{CurrentOp, SegmentRun};
use crate::coordinator::{ForwardRetry, ForwardTarget, OutboundCommand};
use crate::replica::{Action, Failure, Outcome, chunked_string_len};
use crate::thresholds::Threshold;
use crate::wire::RespVersion;

/// Unlike that of GET, its reply is streamed only if the string is too long for this path anyway.
const GETRANGE: &[u8] = b"GETRANGE";
const TOO_LONG: &str =
    "a string above 32 MB cannot be read together with other keys at this consistency level; use GET";

impl SegmentRun<'_> {
    /// Whether the operation needs a chunked string of `record` that only other nodes can read.
    pub(super) fn needs_remote_string(&self, turn: &CurrentOp, record: &RecordView<'_>) -> bool {
        let key = self.batch.operand(turn.operation.key, self.input);
        record.greatest().is_some_and(|version| version.kind == ValueKind::ChunkedString)
            && !matches!(turn.operation.action, Action::Versions)
            && !self.coordinator.coordinates_key(turn.operation.database, key)
    }

    /// Reads the string from a replica, at the operation's level, and runs the operation on its value. Returns
    /// [`Failure::Moved`] if there is none, so that the replicas are read again.
    pub(super) async fn read_remote_string(
        &mut self,
        turn: CurrentOp,
        record: &RecordView<'_>,
    ) -> Result<Outcome, Failure> {
        let CurrentOp { index, operation, local } = turn;
        let len = chunked_string_len(record);
        // A GET is forwarded instead, so that a replica streams the reply.
        if matches!(operation.action, Action::Read) && self.batch.is_routed && len > Threshold::ShortReadBytes.get() {
            return Err(Failure::NotFirst);
        }
        if len > MAX_SPLIT_BYTES {
            return Err(Failure::Refused(TOO_LONG.into()));
        }
        let mut words = Vec::new();
        let key = self.batch.operand(operation.key, self.input);
        let spans = [GETRANGE, key, b"0", b"-1"].map(|word| {
            words.extend_from_slice(word);
            Span::new(words.len() - word.len(), word.len())
        });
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
        // A chunked string is not empty, but a missing key is.
        let value = bulk_string(&reply.bytes).filter(|value| !value.is_empty());
        let (version, value) = record.greatest().zip(value).ok_or(Failure::Moved)?;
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
