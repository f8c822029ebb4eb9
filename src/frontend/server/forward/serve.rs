//! The receiving side of forwarding: runs commands from another node as if a client had sent them, and returns the encoded replies.
//!
//! The commands of one message run like a pipeline: in shared quorum rounds, with one wait for durability.
//!
//! Invariant: the commands that run are a prefix of the message. It ends when the replies reach [`Threshold::FrameBytes`],
//! or after a request timeout, and the sender sends the rest again if it is still waiting. Nothing runs if the message is that late.

use std::mem::take;
use std::ops::Range;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use annulus_base::types::{Args, Lsn, NodeNumber, Span};
use annulus_env::Clock;
use annulus_kv::coordinator::{Batch, BatchMemory, CommandProgress, CommitQueue, ExecMode, Receipt, TIMEOUT_MARGIN};
use annulus_kv::peer::IncomingRequest;
use annulus_kv::replica::{Failure, Fingerprint};
use annulus_kv::thresholds::Threshold;
use annulus_kv::wire::{
    self, CommandVerdict, ErrorKind, MessageBuilder as Items, MessageKind, OutgoingCommand, PeerMessage, PeerRequest,
    Refusal, RefusalReason, RefusedFrame, WatchedFingerprint, topic,
};
use annulus_model::causality::Time;
use annulus_model::quorum::ConsistencyLevel;
use annulus_resp::AuthState;
use futures_util::future::LocalBoxFuture;
use tokio::time::Instant;

use crate::command::{
    Command, CommandError, CommandFlags, FinishResult, Services, answer_idle_query, answer_pubsub_query,
    publish_deferred, resolve_internal,
};
use crate::server::backpressure;
use crate::server::forward::envelope::{Envelope, attach, attach_denials, attached_user, header_length};
use crate::server::pipeline::command::{ExecContext, RunningCommand};
use crate::server::scripts::ScriptRuntime;
use crate::session::{LevelChoice, Session, User};

const MULTI_STEP: CommandError =
    CommandError::new(ErrorKind::Limit, "ERR a multi-step command cannot be forwarded by another node");

/// Runs forwarded commands. Must stay on the reactor that owns its commit queue.
pub struct ForwardedService {
    services: Arc<Services>,
    clock: Arc<dyn Clock>,
    commit: Arc<CommitQueue>,
    scripting: ScriptRuntime,
}

/// How one forwarded command is handled.
enum Disposition {
    /// A single-key command, already planned.
    Planned(RunningCommand),
    /// A whole transaction.
    Transaction,
    /// A request for the next page of a streamed reply.
    NextPage(u64),
    /// The end of a streamed reply.
    CloseReply(u64),
    /// Answered with this error.
    Refused(CommandError),
    /// Not run: this node may not coordinate it, or not together with the others.
    WrongNode,
}

impl Disposition {
    /// Returns to its sender a command that did not run because those of other clients would have waited for it.
    fn or_returned(self, batch: &Batch) -> Disposition {
        let Disposition::Planned(run) = &self else { return self };
        let Range { start, end } = run.operations();
        if batch.failure(start, end).is_some_and(Failure::has_to_run_alone) { Disposition::WrongNode } else { self }
    }
}

/// The node that forwarded a message.
#[derive(Clone, Copy)]
pub(super) struct ForwardSender {
    node: NodeNumber,
    /// Its clock, or zero if that is too far ahead.
    time: Time,
    /// Whether it is in another data centre.
    is_remote_dc: bool,
    /// Whether each command comes from another of its clients.
    is_shared: bool,
}

/// The response to a message, while it is built.
struct Response {
    items: Items,
    /// No command starts after this time.
    deadline: Instant,
    /// Set if the sender waits for as long as the commands make progress.
    progress: Option<CommandProgress>,
    sender: Option<ForwardSender>,
    /// The user that came with the message. Its reply then starts with the denials.
    user: Option<Arc<User>>,
    /// Whether the sender wants to know what scripts call.
    is_traced: bool,
    /// The WAL position that must be durable before the response is sent.
    position: Lsn,
    writes: bool,
    /// The reservations for the replies, which last until the response is sent.
    memory: BatchMemory,
}

impl Response {
    /// Answers a command that has not run. Its sender routes it again, and sends it alone.
    fn return_command(&mut self) {
        self.items.push(&wire::Reply::Refused(Refusal::bare(RefusalReason::NotMember)));
    }

    /// The reason to start no further command, if there is one.
    fn stop_reason(&self) -> Option<RefusalReason> {
        let stops = self.items.body_bytes() >= Threshold::FrameBytes.get() || Instant::now() >= self.deadline;
        stops.then(|| if self.items.count() > 0 { RefusalReason::Busy } else { RefusalReason::Late })
    }
}

impl ForwardedService {
    /// Creates a service whose replies wait in `commit` until the data they show is durable.
    #[must_use]
    pub fn new(services: Arc<Services>, clock: Arc<dyn Clock>, commit: Arc<CommitQueue>) -> Self {
        let scripting = ScriptRuntime::new(&services, &clock);
        ForwardedService { services, clock, commit, scripting }
    }

    /// The positions of the keys among a forwarded command's arguments. A transaction has one key that represents all.
    #[must_use]
    pub fn key_indexes(args: Args<'_>) -> Vec<usize> {
        let header = header_length(args);
        let args = args.from(header);
        match resolve_internal(args) {
            Ok(resolved) => resolved.command.key_indexes(args).map(|index| header + index).collect(),
            Err(_) if matches!(Envelope::decode(args), Some(Envelope::Txn { key: Some(_), .. })) => vec![header + 2],
            Err(_) => Vec::new(),
        }
    }

    /// Answers a query that was broadcast to all members.
    #[must_use]
    pub fn answer_broadcast(&self, query: &[u8]) -> Option<PeerMessage> {
        let answer = answer_idle_query(&self.services, query)
            .or_else(|| answer_pubsub_query(&self.services, query, self.clock.wall_ms()))?;
        Some(PeerMessage::cold_answer(topic::BROADCAST, &answer))
    }

    /// Answers a message of forwarded commands. Returns `None` for any other kind of message.
    pub fn serve<'a>(&'a self, request: &'a IncomingRequest) -> LocalBoxFuture<'a, Option<PeerMessage>> {
        // Boxed here, or the caller's crate would compile the whole path of a command again.
        Box::pin(self.answer(request))
    }

    async fn answer(&self, request: &IncomingRequest) -> Option<PeerMessage> {
        let frame = &request.frame;
        if frame.header.kind != MessageKind::Forward {
            return None;
        }
        let items = match PeerRequest::decode(frame) {
            Ok(PeerRequest::Forward(items)) => items,
            Ok(_) => return None,
            Err(error) => return Some(refusal_message(RefusalReason::Malformed, &error.to_string())),
        };
        let is_shared = items.is_shared();
        let commands: Vec<wire::IncomingCommand<'_>> = items.collect();
        let spans: Vec<Span> = commands.iter().flat_map(|command| command.arguments.spans()).collect();
        let mut rest = &spans[..];
        let forwarded = commands.iter().map(|command| {
            let wire::IncomingCommand { database, protocol, read_level, write_level, watched: seen, piggyback, .. } =
                *command;
            let wire::IncomingCommand { wants_receipt, wants_verdict, .. } = *command;
            let own;
            (own, rest) = rest.split_at(command.arguments.count());
            let arguments = Args::new(&frame.body, own);
            OutgoingCommand {
                database,
                protocol,
                read_level,
                write_level,
                watched: seen,
                wants_receipt,
                wants_verdict,
                piggyback,
                arguments,
            }
        });
        let forwarded: Vec<OutgoingCommand<'_>> = forwarded.collect();
        Some(self.execute_request(request, &forwarded, is_shared).await)
    }

    /// Runs the `commands` of `request`, and gives up on them if its sender would wait for ever.
    async fn execute_request(
        &self,
        request: &IncomingRequest,
        commands: &[OutgoingCommand<'_>],
        is_shared: bool,
    ) -> PeerMessage {
        let progress = CommandProgress::start_if_awaited(&request.frame.header);
        let sender = self.sender(request, is_shared);
        let execution = pin!(self.execute(commands, self.deadline(request), sender, progress.clone()));
        // A transaction may take any time, and its sender looks out for a hung disk.
        let is_watched = progress.is_some() && !is_txn(commands);
        let watched = if is_watched { progress.zip(self.services.coordinator.cluster()) } else { None };
        let Some((progress, cluster)) = watched else { return execution.await };
        progress.watch(cluster, execution).await.unwrap_or_else(|| {
            let mut items = Items::new(MessageKind::ForwardAnswer);
            let text = "the key's coordinator did not answer in time";
            refuse_rest(&mut items, commands.len(), Refusal { reason: RefusalReason::Failed, text });
            items.finish()
        })
    }

    fn sender(&self, request: &IncomingRequest, is_shared: bool) -> Option<ForwardSender> {
        let coordinator = &self.services.coordinator;
        let id = request.from.node;
        let time = request.frame.header.time;
        let cluster = coordinator.cluster()?;
        let is_plausible = coordinator.replica().clock().observe(time, cluster.options().max_skew);
        let time = if is_plausible { time } else { Time::ZERO };
        Some(ForwardSender {
            node: cluster.member(id)?,
            time,
            is_remote_dc: cluster.remote_member(id).is_some(),
            is_shared,
        })
    }

    /// Runs commands in order until `deadline`, and returns the response. Their arguments must share one buffer.
    pub(super) async fn execute(
        &self,
        commands: &[OutgoingCommand<'_>],
        deadline: Instant,
        sender: Option<ForwardSender>,
        progress: Option<CommandProgress>,
    ) -> PeerMessage {
        let items = Items::new(MessageKind::ForwardAnswer);
        let mut response = Response {
            items,
            deadline,
            progress,
            sender,
            user: None,
            is_traced: false,
            position: Lsn(0),
            writes: false,
            memory: BatchMemory::default(),
        };
        // A command with a user or a trace is always sent alone. Among others it is an unknown command.
        let without_header;
        let commands = match commands {
            [only] if header_length(only.arguments) > 0 => {
                response.is_traced = matches!(Envelope::decode(only.arguments), Some(Envelope::Traced(_)));
                let rest = only.arguments.from(usize::from(response.is_traced));
                response.user = attached_user(rest).map(Arc::new);
                without_header =
                    [OutgoingCommand { arguments: only.arguments.from(header_length(only.arguments)), ..*only }];
                &without_header
            }
            commands => commands,
        };
        let mut stopped = None;
        // Usually one group: consecutive commands of one connection.
        for group in commands.chunk_by(can_share_batch) {
            if stopped.is_none() {
                stopped = self.execute_group(group, &mut response).await;
            }
        }
        if let Some(reason) = stopped {
            refuse_rest(&mut response.items, commands.len(), Refusal::bare(reason));
        }
        let Response { mut items, position, writes, memory, .. } = response;
        if writes && !self.commit.is_durable(position) {
            self.commit.throttle().await;
        }
        if let Err(error) = self.commit.wait(position).await {
            items = Items::new(MessageKind::ForwardAnswer);
            let text = &error.to_string();
            refuse_rest(&mut items, commands.len(), Refusal { reason: RefusalReason::Failed, text });
        }
        if writes && backpressure::is_needed(&self.services.coordinator) {
            Box::pin(backpressure::delay_forwarded(&self.services.coordinator, deadline)).await;
        }
        if memory.is_empty() { items.finish() } else { items.finish().with_guard(memory) }
    }

    /// When the sender gives up. The message carries the time that was left when it was sent, but that is counted from when it is
    /// read, and it may have waited in a buffer while this node or the network hung. Only its send time reveals that, so its age is
    /// subtracted, unless clock skew could explain the age.
    fn deadline(&self, request: &IncomingRequest) -> Instant {
        let Some(cluster) = self.services.coordinator.cluster() else { return request.deadline };
        // A sender may wait for much longer, but only for what has begun.
        let deadline = request.deadline.min(Instant::now() + cluster.options().timeout + TIMEOUT_MARGIN);
        let sent = request.frame.header.time;
        if sent == Time::ZERO || !cluster.trusts_clock() {
            // One of the two clocks is wrong.
            return deadline;
        }
        let skew = cluster.options().max_skew;
        let now = self.services.coordinator.replica().clock().hlc_now();
        let age = Duration::from_millis(now.wall_ms().saturating_sub(sent.wall_ms()));
        // A sender without a fixed deadline has not given up while this node was answering it and working off earlier commands.
        let age = age.saturating_sub(request.queued);
        let deadline = if age > skew { deadline.checked_sub(age) } else { Some(deadline) };
        deadline.unwrap_or_else(Instant::now)
    }

    /// Runs commands that have the same session settings. Returns the reason if it stops early.
    async fn execute_group(&self, commands: &[OutgoingCommand<'_>], response: &mut Response) -> Option<RefusalReason> {
        let first = commands.first()?;
        let mut session = self.session(first, response);
        let body = first.arguments.buffer();
        let mut batch = self.new_batch(first.watched, response);
        let mut output = Vec::new();
        let services = &*self.services;
        let session = &mut session;
        let batch = &mut batch;
        let output = &mut output;
        let mut stage = ExecContext { session, services, batch, output, is_isolated: false, is_counted: false };
        let dispositions = plan_group(&mut stage, commands, response.sender);
        stage.batch.limit_work(self.may_return_long(commands));
        let until = stage.batch.len();
        let planned = stage.batch.arena_bytes();
        if response.stop_reason().is_none() && are_all_planned(&dispositions) {
            services.coordinator.execute_shared(stage.batch, body).await;
        }
        let mut stopped = None;
        for (index, (command, (first, disposition))) in commands.iter().zip(dispositions).enumerate() {
            // A command whose operations have started is always answered.
            stopped = stopped.or_else(|| if stage.batch.done() > first { None } else { response.stop_reason() });
            if stopped.is_some() && stage.batch.done() <= first {
                break;
            }
            let end = if let Disposition::Planned(run) = &disposition { run.operations().end } else { first };
            while stage.batch.done() < end {
                services.coordinator.execute(ExecMode::Prefix, stage.batch, body, until).await;
            }
            let mut verdict = None;
            match disposition.or_returned(stage.batch) {
                Disposition::Planned(run) if stage.lost_leadership(&run) => {
                    response.return_command();
                    // Later commands are resent, unless they ran before a flush had this one planned again.
                    stopped = Some(RefusalReason::Busy);
                    continue;
                }
                Disposition::Planned(run) if let Some(resolved) = run.if_long(stage.batch) => {
                    stage.return_long(resolved, command.arguments);
                    self.push_reply(response, &mut stage, None, index + 1 == commands.len()).await;
                    stopped = Some(RefusalReason::Busy);
                    break;
                }
                Disposition::NextPage(id) => Box::pin(stage.answer_page_request(id)).await,
                Disposition::CloseReply(id) => services.remote_replies.close(id),
                Disposition::Planned(mut run) => stage.finish_in_one_step(&mut run, command.arguments),
                Disposition::Transaction => {
                    if let Some(Envelope::Txn { header, body, .. }) = Envelope::decode(command.arguments) {
                        verdict = Box::pin(stage.run_forwarded_txn(header, body, &self.scripting)).await;
                    }
                    if verdict.is_none() {
                        response.return_command();
                        continue;
                    }
                }
                Disposition::Refused(error) => stage.write_error(&error),
                Disposition::WrongNode => {
                    response.return_command();
                    continue;
                }
            }
            let verdict = command.wants_verdict.then(|| verdict.unwrap_or_else(|| stage.verdict_at(0)));
            self.push_reply(response, &mut stage, verdict, index + 1 == commands.len()).await;
            if stage.batch.done() == end {
                stage.batch.truncate_arena(planned);
            }
        }
        self.end_group(batch, response).await;
        stopped
    }

    /// Publishes the messages of a finished batch, and adds its writes and reservations to `response`.
    async fn end_group(&self, batch: &mut Batch, response: &mut Response) {
        // A failure is detected again before the response is sent.
        if batch.has_messages() && self.commit.wait(batch.position()).await.is_ok() {
            publish_deferred(&self.services, batch);
        }
        response.position = response.position.max(batch.position());
        response.writes |= batch.writes();
        response.memory = batch.take_memory();
    }

    /// Whether the sender takes a long command back. It does for those of a client's pipeline, which ask for no verdict.
    fn may_return_long(&self, commands: &[OutgoingCommand<'_>]) -> bool {
        !self.services.coordinator.is_standalone() && commands.iter().all(|command| !command.wants_verdict)
    }

    /// Creates a batch. With `expected`, its command runs only if the key still has that fingerprint.
    fn new_batch(&self, expected: Option<WatchedFingerprint>, response: &mut Response) -> Batch {
        let mut batch = Batch::default();
        batch.clear(self.services.coordinator.replica().clock().now_at(self.clock.monotonic()));
        batch.set_commit_queue(&self.commit);
        batch.allow_rerouting();
        batch.mark_forwarded(response.progress.clone());
        batch.use_client_memory();
        batch.set_memory(take(&mut response.memory));
        if let Some(WatchedFingerprint { hash, newest }) = expected {
            batch.expect_unchanged(Fingerprint { hash, newest });
        }
        batch
    }

    /// Appends the reply to a command. The last reply carries the receipt, if one was requested, once the writes it reports are durable
    /// on this node.
    async fn push_reply(
        &self,
        response: &mut Response,
        stage: &mut ExecContext<'_>,
        verdict: Option<CommandVerdict>,
        is_last: bool,
    ) {
        let mut encoded = None;
        if is_last && let Some(receipt) = stage.batch.receipt() {
            // A failure is detected again before the response is sent.
            drop(self.commit.wait(stage.batch.position()).await);
            receipt.end();
            encoded = Some(receipt.encode());
        }
        if response.user.is_some() {
            attach_denials(stage.output, &stage.session.script_denials);
        }
        if let Some(trace) = &stage.session.script_trace {
            attach(stage.output, trace.as_bytes());
        }
        let reply = &**stage.output;
        let receipt = encoded.as_deref().unwrap_or_default();
        response.items.push(&match (stage.session.last_error, verdict) {
            (None, None) if encoded.is_none() => wire::Reply::Bytes(reply),
            (None, None) => wire::Reply::WithReceipt { reply, receipt },
            (None, Some(verdict)) => wire::Reply::WithVerdict { verdict, reply, receipt },
            (Some(class), verdict) => wire::Reply::WithError {
                class,
                verdict: verdict.unwrap_or_else(|| stage.verdict_at(0)),
                reply,
                receipt,
            },
        });
        stage.output.clear();
        stage.session.last_error = None;
    }

    /// Recreates the client's session, as far as a forwarded command can observe it.
    fn session(&self, command: &OutgoingCommand<'_>, response: &Response) -> Session {
        let mut session =
            Session::new(self.services.registry.peer_client(), AuthState::Authenticated, self.services.levels);
        if let Some(user) = &response.user {
            session.client.set_user(Arc::clone(user));
        }
        session.script_trace = response.is_traced.then(Box::default);
        session.select(command.database);
        session.set_protocol(command.protocol as u8);
        // Local consistency levels refer to the client's data centre.
        let remote = response.sender.filter(|sender| sender.is_remote_dc);
        let localize = |level: ConsistencyLevel| remote.map_or(level, |remote| level.for_client_of(remote.node));
        let level = |text: &str| text.parse::<ConsistencyLevel>().ok().map(localize);
        session.levels.choose(LevelChoice { read: level(command.read_level), write: level(command.write_level) });
        session
    }
}

impl ExecContext<'_> {
    /// Writes the reply of a forwarded command, or an error if the command needs another step.
    #[inline]
    fn finish_in_one_step(&mut self, run: &mut RunningCommand, args: Args<'_>) {
        if self.step(run, args) != FinishResult::Done {
            self.write_error(&MULTI_STEP);
        }
    }

    /// Whether a command did not run because another node has become the leader.
    fn lost_leadership(&self, run: &RunningCommand) -> bool {
        let Range { start, end } = run.operations();
        matches!(self.batch.failure(start, end), Some(Failure::NotFirst))
    }
}

/// Plans commands into one batch, with their receipt and piggybacked reads. Returns each one's first operation and disposition.
fn plan_group(
    stage: &mut ExecContext<'_>,
    commands: &[OutgoingCommand<'_>],
    sender: Option<ForwardSender>,
) -> Vec<(usize, Disposition)> {
    let is_only = commands.len() == 1;
    if !is_only {
        stage.batch.mark_shared();
    }
    let is_shared = sender.is_some_and(|sender| sender.is_shared);
    let plan = |command: &OutgoingCommand<'_>| {
        let first = stage.batch.len();
        let disposition = plan(stage, command.arguments, is_only);
        // It could not be returned once its first operation has run.
        if is_shared && stage.batch.len() > first + 1 {
            stage.batch.discard_from(first);
            return (first, Disposition::WrongNode);
        }
        (first, disposition)
    };
    let planned: Vec<_> = commands.iter().map(plan).collect();
    if is_shared {
        stage.batch.mark_operations_independent();
    }
    if let Some((command, (first, _))) = commands.iter().zip(&planned).find(|(command, _)| command.wants_receipt) {
        let me = stage.services.admin.identity().node_number;
        stage.batch.set_receipt(*first, Receipt::new(command.arguments.get(0), me));
    }
    for (command, (_, disposition)) in commands.iter().zip(&planned) {
        if let (Some(sender), Some(read), Disposition::Planned(run)) = (sender, &command.piggyback, disposition)
            && run.operations().len() == 1
        {
            stage.batch.accept_piggyback(run.operations().start, sender.node, sender.time, read);
        }
    }
    planned
}

fn is_txn(commands: &[OutgoingCommand<'_>]) -> bool {
    let [only] = commands else { return false };
    matches!(Envelope::decode(only.arguments.from(header_length(only.arguments))), Some(Envelope::Txn { .. }))
}

fn are_all_planned(dispositions: &[(usize, Disposition)]) -> bool {
    dispositions.iter().all(|(_, disposition)| matches!(disposition, Disposition::Planned(_)))
}

/// Plans one command, if this node may coordinate it.
fn plan(stage: &mut ExecContext<'_>, args: Args<'_>, is_only: bool) -> Disposition {
    if is_only && matches!(Envelope::decode(args), Some(Envelope::Txn { .. })) {
        return Disposition::Transaction;
    }
    let resolved = match resolve_internal(args) {
        Ok(resolved) if is_single_key(resolved.command, args.count()) => resolved,
        Ok(resolved) if resolved.command.is_single_pop(args) || resolved.command.is_single_stream_read(args) => {
            resolved
        }
        Ok(_) => return Disposition::WrongNode,
        Err(error) => {
            return match Envelope::decode(args) {
                Some(Envelope::NextPage(id)) => Disposition::NextPage(id),
                Some(Envelope::CloseReply(id)) => Disposition::CloseReply(id),
                _ => Disposition::Refused(error),
            };
        }
    };
    match stage.plan(resolved, args) {
        Err(error) => Disposition::Refused(error),
        // The sender may disagree about which nodes are live. That is safe: an update needs a ballot, and plain writes at worst
        // create siblings.
        Ok(operations)
            if !stage.services.coordinator.coordinates_operation(stage.batch, args.buffer(), operations.start) =>
        {
            stage.batch.discard_from(operations.start);
            Disposition::WrongNode
        }
        Ok(operations) => Disposition::Planned(RunningCommand::new(resolved, operations, 0)),
    }
}

/// Whether a command with `count` arguments is a plain command on one key, so that this node can check that it is a replica.
pub(in crate::server) fn is_single_key(command: &Command, count: usize) -> bool {
    // OBJECT IDLETIME counts, because 0.4.0 forwards it. It asks no other node at that protocol level.
    let is_special = command.flags.has(CommandFlags::UNBATCHED) || command.flags.has(CommandFlags::PUBSUB);
    command.keys.indexes(count).count() == 1 && command.numkeys_index == 0 && !is_special
}

/// Whether two commands can share a batch: they have the same session settings, and neither is conditional on a fingerprint.
fn can_share_batch(one: &OutgoingCommand<'_>, next: &OutgoingCommand<'_>) -> bool {
    let settings =
        |command: &OutgoingCommand<'_>| (command.database, command.protocol as u8, command.watched.is_some());
    one.watched.is_none()
        && settings(one) == settings(next)
        && (one.read_level, one.write_level) == (next.read_level, next.write_level)
}

/// Answers all remaining commands with `refusal`.
fn refuse_rest(items: &mut Items, count: usize, refusal: Refusal<'_>) {
    while items.count() < count {
        items.push(&wire::Reply::Refused(refusal));
    }
}

fn refusal_message(reason: RefusalReason, text: &str) -> PeerMessage {
    PeerMessage::refused(&RefusedFrame { refusal: Refusal { reason, text }, payload: &[] })
}

#[cfg(test)]
mod tests {
    use annulus_base::types::{Args, Span};

    use super::is_single_key;
    use crate::command::resolve;

    /// The spans of the words in `line`.
    fn word_spans(line: &str) -> Vec<Span> {
        let mut start = 0;
        let span = |word: &str| {
            let span = Span::new(start, word.len());
            start += word.len() + 1;
            span
        };
        line.split(' ').map(span).collect()
    }

    #[test]
    fn only_single_key_commands_are_accepted() {
        let is_accepted = |line: &str| {
            let spans = word_spans(line);
            let resolved = resolve(Args::new(line.as_bytes(), &spans)).expect("a command with all it needs");
            is_single_key(resolved.command, spans.len())
        };
        for line in ["GET k", "SET k v PXAT 1", "DEL k", "INCR k", "OBJECT ENCODING k", "VSET k token v", "DUMP k"] {
            assert!(is_accepted(line), "{line}");
        }
        assert!(is_accepted("OBJECT IDLETIME k") && !is_accepted("SPUBLISH channel message"));
        let others = ["CONFIG SET requirepass x", "CONSISTENCY WRITE ONE", "SELECT 1", "PING", "DBSIZE", "CLIENT ID"];
        for line in others.into_iter().chain(["DEL a b", "MSET a 1 b 2", "RENAME a b", "FLUSHALL", "SHUTDOWN", "EXEC"])
        {
            assert!(!is_accepted(line), "{line}");
        }
    }
}
