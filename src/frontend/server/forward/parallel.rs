//! Parallel forwarding: the commands of a batch run on several nodes at once. Those on different keys are in one batch only if
//! they need no order (`pipeline/order.rs`).
//!
//! Invariant: commands on one key take effect in order.
//!
//! Invariant: each target gets one message, which bounds the replies buffered here. Commands left without a reply, because it did not
//! fit, because there is no memory for it or because an earlier command was redirected, run later in pipeline order.

use std::collections::{BTreeMap, HashMap};
use std::ops::Range;
use std::rc::Rc;
use std::sync::Arc;

use annulus_base::types::{Args, Slot, slot_of};
use annulus_kv::coordinator::{
    ClientMemory, ExecMode, FREE_BYTES, ForwardReplies, ForwardRetry, MemoryUse, Reservation,
};
use foldhash::fast::FixedState;
use futures_util::future::{join, join_all};
use tokio::time::Instant;

use crate::server::buffer_pool::{BufferSet, ForwardRoute, RequestEntry, RequestStep};
use crate::server::connection::{Connection, ConnectionClosed};
use crate::server::forward::long::stale_stream;
use crate::server::forward::route::entry_args;

/// Consecutive commands of a pipeline that run on several nodes at once.
pub(super) struct ParallelGroup {
    pub(super) commands: Range<usize>,
    remote: Vec<RemoteShare>,
    /// The end of the operations that this node coordinates, if there are any.
    local_end: Option<usize>,
}

/// The commands of a group that have the same target, in pipeline order.
struct RemoteShare {
    target: ForwardRoute,
    commands: Vec<usize>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Assignment {
    Local,
    /// An index into [`ParallelGroup::remote`].
    Remote(usize),
}

impl ParallelGroup {
    /// The longest group that starts at the command `first`; `None` unless it has several targets.
    pub(super) fn starting_at(work: &BufferSet, first: usize) -> Option<ParallelGroup> {
        let is_forwarded = |entry: &RequestEntry| matches!(entry.step, RequestStep::Forward(..));
        let rest = work.entries.get(first..)?;
        if rest.len() < 2 || work.batch.receipt().is_some() || !rest.iter().any(is_forwarded) {
            return None;
        }
        let mut assigned: HashMap<Slot, Assignment, FixedState> = HashMap::default();
        let mut group = ParallelGroup { commands: first..first, remote: Vec::new(), local_end: None };
        for (index, entry) in (first..).zip(rest) {
            let (resolved, assignment) = match &entry.step {
                RequestStep::Finish(resolved) => (*resolved, Assignment::Local),
                RequestStep::Forward(resolved, target) => (*resolved, group.assign(target)),
                RequestStep::Refuse(..) | RequestStep::Queued => break,
            };
            let args = entry_args(work, index);
            let Some(database) = work.database_of(entry) else { break };
            let mut slots = resolved.command.key_indexes(args).map(|key| slot_of(database, args.get(key)));
            let Some(slot) = slots.next() else { break };
            if slots.next().is_some() {
                break;
            }
            if *assigned.entry(slot).or_insert(assignment) != assignment {
                break;
            }
            match assignment {
                Assignment::Local => group.local_end = Some(entry.operations.end),
                Assignment::Remote(share) => group.remote[share].commands.push(index),
            }
            group.commands.end = index + 1;
        }
        group.remote.retain(|share| !share.commands.is_empty());
        (group.remote.len() + usize::from(group.local_end.is_some()) > 1).then_some(group)
    }

    fn assign(&mut self, target: &ForwardRoute) -> Assignment {
        let known = self.remote.iter().position(|share| share.target == *target);
        Assignment::Remote(known.unwrap_or_else(|| {
            self.remote.push(RemoteShare { target: target.clone(), commands: Vec::new() });
            self.remote.len() - 1
        }))
    }
}

impl RemoteShare {
    /// Reserves memory for `replies` while they wait for those of other targets. If there is none, drops those of reads.
    fn reserve(&self, memory: &Arc<ClientMemory>, replies: &mut ForwardReplies) -> Option<Reservation> {
        let bytes: usize = replies.iter().flatten().map(|reply| reply.bytes.len()).sum();
        // The local commands may have to wait for a read reservation, so this must not be one.
        let mut reservation = (bytes > FREE_BYTES).then(|| Reservation::new(memory, MemoryUse::Session))?;
        if reservation.try_grow(bytes).is_err() && self.target.repeat == ForwardRetry::IfSlow {
            replies.clear();
        }
        Some(reservation)
    }
}

impl Connection {
    /// Runs all commands of `group` and writes their replies in pipeline order.
    pub(super) async fn run_parallel(
        &mut self,
        work: &mut BufferSet,
        group: ParallelGroup,
    ) -> Result<(), ConnectionClosed> {
        if self.is_fence_due() {
            Box::pin(self.check_fence_in_batch(work)).await?;
        }
        let ParallelGroup { commands, remote, local_end } = group;
        let reactor = Rc::clone(&self.reactor);
        let planned = work.batch.arena_bytes();
        let sent = Instant::now();
        let BufferSet { input, spans, entries, batch, .. } = &mut *work;
        let input = &**input;
        let session = &self.session;
        let remote = remote.iter().map(async |share| {
            let RemoteShare { target, commands } = share;
            let args = commands.iter().map(|index| Args::new(input, &spans[entries[*index].spans.clone()]));
            let mut outbound: Vec<_> = args.map(|args| target.command(session, args)).collect();
            let mut replies = reactor.forward(target.destination(None), &mut outbound).await;
            let reservation = share.reserve(reactor.services.coordinator.client_memory(), &mut replies);
            (commands.iter().copied().zip(replies), reservation)
        });
        let local = async {
            if let Some(until) = local_end.filter(|until| batch.done() < *until) {
                reactor.services.coordinator.execute(ExecMode::Prefix, batch, input, until).await;
            }
        };
        let (replies, ()) = join(join_all(remote), local).await;
        let (replies, _reservations): (Vec<_>, Vec<_>) = replies.into_iter().unzip();
        let mut replies: BTreeMap<usize, _> = replies.into_iter().flatten().collect();
        let mut next = commands.start;
        let mut window = usize::MAX;
        while next < commands.end {
            if let Some(reply) = replies.remove(&next) {
                let Some((node, id)) = stale_stream(&reply, sent) else {
                    self.write_forwarded_reply(work, next, reply).await?;
                    next += 1;
                    continue;
                };
                Box::pin(reactor.close_reply(node, id)).await;
            }
            let next_answered = replies.first_key_value().map_or(commands.end, |(index, _)| *index);
            next += self.run_prefix(work, next..next_answered, &mut window).await?;
        }
        work.batch.truncate_arena(planned);
        Ok(())
    }
}
