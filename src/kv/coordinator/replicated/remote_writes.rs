//! Forwards a multi-key command's writes to keys that this node does not store. Each becomes a single-key command,
//! batched with the others for the same members.

use std::collections::BTreeMap;

use annulus_base::types::{Args, Database, Epoch, NodeNumber, Span};
use futures_util::future::join_all;

use crate::coordinator::cluster::NodeOrder;
use crate::coordinator::replicated::SegmentRun;
use crate::coordinator::{ConsistencyLevels, ForwardRetry, ForwardTarget, ForwardedReply, OutboundCommand};
use crate::replica::{Action, Existed, Failure, Operation, Outcome};
use crate::wire::{CommandVerdict, ErrorClass, ErrorReply, RespVersion};

/// A command built by the coordinator, with its arguments stored contiguously.
#[derive(Default)]
struct SyntheticCommand {
    database: Database,
    bytes: Vec<u8>,
    spans: Vec<Span>,
    levels: ConsistencyLevels,
}

impl SyntheticCommand {
    fn arg(mut self, argument: &[u8]) -> Self {
        self.spans.push(Span::new(self.bytes.len(), argument.len()));
        self.bytes.extend_from_slice(argument);
        self
    }

    fn outbound(&self, wants_receipt: bool) -> OutboundCommand<'_> {
        let command =
            OutboundCommand::new(Args::new(&self.bytes, &self.spans), self.database, self.levels, RespVersion::Resp2);
        OutboundCommand { wants_receipt, wants_verdict: true, ..command }
    }
}

/// Outcomes by operation index.
type Outcomes = Vec<(usize, Result<Outcome, Failure>)>;

impl SegmentRun<'_> {
    /// Forwards each of `writes` to one of its members, which were chosen in epoch `as_of`. Writes with the same
    /// members are sent together and in order; different groups run concurrently. A write that no member accepted
    /// because its key has moved yields [`Failure::NotFirst`].
    pub(super) async fn forward_writes(&self, writes: Vec<(usize, NodeOrder)>, as_of: Epoch) -> Outcomes {
        let mut groups: BTreeMap<NodeOrder, Vec<usize>> = BTreeMap::new();
        for (index, members) in writes {
            groups.entry(members).or_default().push(index);
        }
        let passed = groups.iter().map(|(members, indexes)| self.forward_group(members, as_of, indexes));
        join_all(passed).await.into_iter().flatten().collect()
    }

    async fn forward_group(&self, members: &[NodeNumber], as_of: Epoch, indexes: &[usize]) -> Outcomes {
        let mut outcomes = Outcomes::with_capacity(indexes.len());
        let mut built = Vec::with_capacity(indexes.len());
        for index in indexes {
            match self.command_for(*index) {
                Ok(command) => built.push((*index, command)),
                Err(failure) => outcomes.push((*index, Err(failure))),
            }
        }
        let commands: Vec<_> =
            built.iter().map(|(index, built)| built.outbound(self.batch.receipt_of(*index).is_some())).collect();
        let receipt = self.batch.receipt().map(|receipt| &**receipt);
        let target = ForwardTarget { members, retry: ForwardRetry::IfUnsent, receipt, as_of: Some(as_of) };
        let mut done = 0;
        let mut all_accepted = true;
        // A write after a rejected one may be on the same key, and must not overtake it.
        while all_accepted && done < commands.len() {
            // `None` means that this node has become the first member.
            let Some(replies) = self.coordinator.forward(target, &commands[done..]).await else { break };
            all_accepted = !replies.iter().any(|reply| matches!(reply, Err(Failure::NotFirst)));
            let indexes = built[done..].iter().map(|(index, _)| *index);
            done += replies.len();
            let outcome = |(index, reply): (usize, Result<_, _>)| {
                (index, reply.and_then(|one| self.outcome_from_reply(index, &one)))
            };
            outcomes.extend(indexes.zip(replies).map(outcome));
        }
        outcomes.extend(built[done..].iter().map(|(index, _)| (*index, Err(Failure::NotFirst))));
        outcomes
    }

    /// The command for operation `index`.
    fn command_for(&self, index: usize) -> Result<SyntheticCommand, Failure> {
        // An update has a single key, so it was forwarded as a whole command.
        let elsewhere = || Failure::Unavailable("this node holds no replica of the key".into());
        let Operation { database, key, action } = self.batch.cell(index).ok_or_else(elsewhere)?;
        let built = SyntheticCommand { database, levels: self.batch.levels(index), ..SyntheticCommand::default() };
        let key = self.batch.operand(key, self.input);
        match action {
            Action::Delete => Ok(built.arg(b"DEL").arg(key)),
            Action::Write { value, expiry } => {
                let set = built.arg(b"SET").arg(key).arg(self.batch.operand(value, self.input));
                Ok(match expiry {
                    Some(at_ms) => set.arg(b"PXAT").arg(at_ms.to_string().as_bytes()),
                    None => set,
                })
            }
            Action::Store { .. } => {
                let text = "the collections in one command must hash to the same slot: give their keys the same \
                            {tag}, or use database 16 or higher";
                Err(Failure::Refused(text.into()))
            }
            Action::RemoveCovered { signed, .. } => {
                Ok(built.arg(b"VDEL").arg(key).arg(self.batch.operand(signed, self.input)))
            }
            _ => Err(elsewhere()),
        }
    }

    /// Derives the outcome of operation `index` from the reply to its command.
    fn outcome_from_reply(&self, index: usize, reply: &ForwardedReply) -> Result<Outcome, Failure> {
        let writes = self.batch.cell(index).is_some_and(|operation| matches!(operation.action, Action::Write { .. }));
        match reply.verdict {
            verdict if verdict.is_error() => {
                let class = reply.class_of(&reply.bytes).unwrap_or(ErrorClass::OTHER);
                Err(ErrorReply::from_encoded(class, &reply.bytes).into())
            }
            _ if writes => Ok(Outcome::Written),
            CommandVerdict::Nothing => Ok(Outcome::Deleted(Existed::No)),
            _ => Ok(Outcome::Deleted(Existed::Yes)),
        }
    }
}
