//! Forward batching: commands that several connections send to the same leader at the same moment share one message. The leader runs
//! them like a pipeline, with one message to each replica for all of them, which makes each command much cheaper.
//!
//! All reactors fill the same batches, or each would send smaller ones. The reactor that opens a batch sends it, once its ready
//! connections have had their turn. Under load it first waits for the leader's earlier batches ([`Pacing`]).
//!
//! The commands of a batch succeed or stall together, so keys with different replicas share one only if no single failure can stall
//! them. The leader returns a command whose key is locked.
//!
//! Invariant: piggybacked reads are taken when the batch is sent. The leader uses one read for all commands on a key, so that read
//! must not be older than any of them.
//!
//! Invariant: a command that did not run is returned to its connection, which forwards it unbatched.

use std::collections::BTreeMap;
use std::ops::Range;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use annulus_base::types::{Args, Database, NodeNumber, Span};
use annulus_kv::coordinator::{ConsistencyLevels, ForwardRetry, ForwardTarget, ForwardedReply, OutboundCommand};
use annulus_kv::peer::Pacing;
use annulus_kv::replica::Failure;
use annulus_kv::thresholds::Threshold;
use annulus_kv::wire::RespVersion;
use annulus_model::quorum::ConsistencyLevel;
use parking_lot::Mutex;
use smallvec::SmallVec;
use tokio::sync::{Notify, oneshot};
use tokio::time::{Instant, timeout};

use crate::server::buffer_pool::ForwardRoute;
use crate::server::connection::Reactor;

/// The reply to a batched command; `None` if it did not run.
type BatchedReply = Option<Result<ForwardedReply, Failure>>;

/// The forward batches of a node, by leader.
#[derive(Default)]
pub(in crate::server) struct ForwardBatcher(Mutex<BTreeMap<NodeNumber, LeaderQueue>>);

#[derive(Default)]
struct LeaderQueue {
    open: Vec<ForwardBatch>,
    pacing: Pacing,
}

/// Commands share a batch only if they agree on all of this.
#[derive(PartialEq, Eq)]
struct BatchKey {
    /// The leader, then the other candidates sorted by node number if the command depends on each of them.
    members: SmallVec<NodeNumber, 8>,
    levels: ConsistencyLevels,
    database: Database,
    protocol: RespVersion,
}

struct ForwardBatch {
    key: BatchKey,
    input: Vec<u8>,
    spans: Vec<Span>,
    commands: Vec<BatchedCommand>,
    /// Ends its wait. The task that sends it knows it by this.
    due: Arc<Notify>,
}

struct BatchedCommand {
    spans: Range<usize>,
    reply: oneshot::Sender<BatchedReply>,
}

impl Reactor {
    /// Forwards a command together with those of other connections. Returns `None` if it did not run.
    pub(super) async fn forward_batched(
        self: &Rc<Self>,
        target: &ForwardRoute,
        protocol: RespVersion,
        args: Args<'_>,
    ) -> BatchedReply {
        let ForwardRoute { members, levels, repeat, database, .. } = target;
        if *repeat != ForwardRetry::IfUnsent
            || args.iter().map(<[u8]>::len).sum::<usize>() > Threshold::SharedOperationBytes.get()
        {
            return None;
        }
        let mut members = SmallVec::from(&members[..]);
        members.get_mut(1..)?.sort_unstable();
        let cluster = self.services.coordinator.cluster()?;
        let answers = |node: &NodeNumber| cluster.is_responsive(*node);
        if levels.write == ConsistencyLevel::Quorum && members.len() >= 3 && members[1..].iter().all(answers) {
            members.truncate(1);
        }
        let (sender, receiver) = oneshot::channel();
        self.add_to_batch(BatchKey { members, levels: *levels, database: *database, protocol }, args, sender);
        let lost = || Some(Err(Failure::TimedOut("this node is stopping; the command may still take effect".into())));
        receiver.await.unwrap_or_else(|_| lost())
    }

    fn add_to_batch(self: &Rc<Self>, key: BatchKey, args: Args<'_>, reply: oneshot::Sender<BatchedReply>) {
        let leader = key.members[0];
        let mut queues = self.forward_batcher.0.lock();
        let LeaderQueue { open, pacing } = queues.entry(leader).or_default();
        let max_commands = Threshold::ForwardedCommands.get();
        let index = open.iter().rposition(|batch| batch.key == key && batch.commands.len() < max_commands);
        let index = index.unwrap_or_else(|| {
            let batch = ForwardBatch::new(key);
            // A separate task, because this connection may close while others wait for the batch. It runs after all ready tasks.
            drop(tokio::task::spawn_local(Rc::clone(self).send_batch(leader, Arc::clone(&batch.due), pacing.delay())));
            open.push(batch);
            open.len() - 1
        });
        let ForwardBatch { input, spans, commands, due, .. } = &mut open[index];
        let first = spans.len();
        for argument in args.iter() {
            spans.push(Span::new(input.len(), argument.len()));
            input.extend_from_slice(argument);
        }
        commands.push(BatchedCommand { spans: first..spans.len(), reply });
        if commands.len() == max_commands {
            due.notify_one();
        }
    }

    /// Sends a batch when it is `due`, or after `delay`, and distributes its replies.
    async fn send_batch(self: Rc<Self>, leader: NodeNumber, due: Arc<Notify>, delay: Option<Duration>) {
        if let Some(delay) = delay {
            timeout(delay, due.notified()).await.unwrap_or(());
        }
        // Lets requests that reached the sockets during this turn join.
        tokio::task::yield_now().await;
        let Some(ForwardBatch { key, input, spans, commands, .. }) = self.forward_batcher.start(leader, &due) else {
            return;
        };
        if self.pause_detector.recently_paused(self.clock.monotonic()) {
            self.forward_batcher.finish(leader, None);
            // The process was paused, perhaps after they were queued: each connection must check that its client is still there.
            return commands.into_iter().for_each(|command| drop(command.reply.send(None)));
        }
        let args = commands.iter().map(|command| Args::new(&input, &spans[command.spans.clone()]));
        let mut outbound: Vec<_> =
            args.map(|args| OutboundCommand::new(args, key.database, key.levels, key.protocol)).collect();
        let target = ForwardTarget { members: &[leader], retry: ForwardRetry::Never, receipt: None, as_of: None };
        let begun = Instant::now();
        let replies = self.forward(target, &mut outbound).await;
        self.forward_batcher.finish(leader, matches!(replies.first(), Some(Ok(_))).then(|| begun.elapsed()));
        let mut replies = replies.into_iter();
        commands.into_iter().for_each(|command| drop(command.reply.send(replies.next())));
    }
}

impl ForwardBatch {
    fn new(key: BatchKey) -> ForwardBatch {
        ForwardBatch {
            key,
            input: Vec::with_capacity(512),
            spans: Vec::with_capacity(32),
            commands: Vec::with_capacity(8),
            due: Arc::default(),
        }
    }
}

impl ForwardBatcher {
    /// Closes the batch that has the signal `due`, and counts it as running.
    fn start(&self, leader: NodeNumber, due: &Arc<Notify>) -> Option<ForwardBatch> {
        let mut queues = self.0.lock();
        let queue = queues.get_mut(&leader)?;
        let index = queue.open.iter().position(|batch| Arc::ptr_eq(&batch.due, due))?;
        queue.pacing.start();
        Some(queue.open.remove(index))
    }

    fn finish(&self, leader: NodeNumber, time: Option<Duration>) {
        if let Some(queue) = self.0.lock().get_mut(&leader)
            && queue.pacing.finish(time)
        {
            queue.open.iter().for_each(|batch| batch.due.notify_one());
        }
    }
}
