//! Command forwarding: sends a command to the node that must coordinate it, and returns that node's reply.
//!
//! - `route` decides which commands of a pipeline are forwarded, and keeps them in order with those that run locally.
//! - `parallel` sends independent commands of a pipeline to several nodes at once.
//! - `batch` combines commands of several connections into one message.
//! - `envelope` has the pseudo-commands, which carry transactions, permissions and requests for traces or pages.
//! - `long` returns long commands to their senders, and carries the pages of streamed replies.
//! - `serve` is the receiving side.
//!
//! Every sender builds [`OutboundCommand`]s and calls [`Coordinator::forward`](annulus_kv::coordinator::Coordinator::forward), which
//! encodes them and retries among the candidate nodes as [`ForwardRetry`] allows. This file adds the steps that need to understand
//! commands: piggybacking, running them locally if this node turns out to be first, and following a change of leader.

mod batch;
mod envelope;
mod long;
mod parallel;
mod route;
mod serve;

pub(super) use batch::ForwardBatcher;
pub(super) use envelope::Envelope;
pub(super) use long::PageQueues;
pub use serve::ForwardedService;
pub(super) use serve::is_single_key;

use std::sync::Arc;
use std::time::Duration;

use annulus_base::types::Args;
use annulus_kv::coordinator::{
    CommandProgress, Coordinator, ForwardReplies, ForwardRetry, ForwardTarget, ForwardedReply, OutboundCommand, Receipt,
};
use annulus_kv::replica::{Failure, LOOK_AHEAD};
use annulus_kv::wire;
use annulus_resp::Protocol;
use smallvec::SmallVec;
use tokio::time::{Instant, sleep};

use crate::command::{OwnedArgs, resolve_internal};
use crate::server::buffer_pool::ForwardRoute;
use crate::server::connection::Reactor;
use crate::server::pipeline::command::protocol_of;
use crate::session::Session;

/// Delay before a command is sent again while its partition changes leader.
const REROUTE_DELAY: Duration = Duration::from_millis(2);

/// Initial capacity of a piggybacked read; enough for the digest of most records.
const DIGEST_BYTES: usize = 128;

/// How one attempt to reach a leader has ended.
pub(super) enum Step<T> {
    Done(T),
    /// It has had no effect, and the leader is changing.
    Retry,
    /// It has had no effect, but has shown where to go on. The caller bounds how often that happens.
    Restart,
}

/// Repeats `attempt`, which chooses the leader anew each time. Returns `None` if it has been refused for a whole request timeout.
pub(super) async fn follow_leader<T>(
    coordinator: &Coordinator,
    mut attempt: impl AsyncFnMut() -> Step<T>,
) -> Option<T> {
    let mut first_refusal = None;
    loop {
        match attempt().await {
            Step::Done(result) => return Some(result),
            Step::Restart => first_refusal = None,
            Step::Retry => {
                if first_refusal.get_or_insert_with(Instant::now).elapsed() >= coordinator.cluster()?.options().timeout
                {
                    return None;
                }
                sleep(REROUTE_DELAY).await;
            }
        }
    }
}

impl ForwardRoute {
    fn destination<'a>(&'a self, receipt: Option<&'a Receipt>) -> ForwardTarget<'a> {
        ForwardTarget { members: &self.members, retry: self.repeat, receipt, as_of: Some(self.epoch) }
    }

    fn command<'a>(&self, session: &Session, args: Args<'a>) -> OutboundCommand<'a> {
        OutboundCommand::new(args, self.database, self.levels, wire_protocol(session))
    }
}

impl Reactor {
    /// Forwards commands in one message, with piggybacked reads where they help. Returns the replies to a prefix of `commands`; the
    /// rest did not run.
    async fn forward(&self, destination: ForwardTarget<'_>, commands: &mut [OutboundCommand<'_>]) -> ForwardReplies {
        if destination.members.is_empty() {
            let failure =
                self.services.coordinator.cluster().map_or(Failure::Stopping, |cluster| cluster.no_coordinator_error());
            return vec![Err(failure); commands.len()];
        }
        if let Some(first) = commands.first_mut()
            && destination.retry == ForwardRetry::IfUnsent
        {
            first.key = first_key(first.args);
        }
        // Plain reads gain nothing from it, and a receipt has to list every replica that was asked.
        if destination.retry != ForwardRetry::IfSlow && destination.receipt.is_none() {
            self.piggyback_reads(commands);
        }
        self.send_or_serve(destination, commands).await
    }

    /// Forwards a command, script or transaction like [`Reactor::forward_checked`]. If it may run a script, the session's user goes
    /// with it.
    pub(super) async fn forward_one(
        &self,
        target: &ForwardRoute,
        session: &mut Session,
        args: Args<'_>,
        receipt: Option<&Receipt>,
    ) -> Result<ForwardedReply, Failure> {
        let message = match session.client.restricted_user() {
            Some(user) if envelope::may_run_scripts(args) => {
                Some(Envelope::AsUser { name: &user.name, rules: &user.permissions(), command: args }.encode())
            }
            _ => None,
        };
        let is_traced = session.script_trace.is_some() && envelope::may_run_scripts(args);
        let args = message.as_ref().map_or(args, OwnedArgs::args);
        let traced = is_traced.then(|| Envelope::Traced(args).encode());
        let args = traced.as_ref().map_or(args, OwnedArgs::args);
        let mut reply = self.forward_checked(target, session, args, receipt).await?;
        if is_traced && let Some(trace) = session.script_trace.as_mut() {
            trace.extend(&envelope::detach(&mut reply.bytes)?);
        }
        if message.is_some() {
            envelope::detach_denials(&mut reply.bytes, &mut session.script_denials)?;
        }
        Ok(reply)
    }

    /// Forwards one command, and follows changes of its key's leader, which may be this node, until the request timeout.
    /// The receiver does not check its permissions again.
    pub(super) async fn forward_checked(
        &self,
        target: &ForwardRoute,
        session: &Session,
        args: Args<'_>,
        receipt: Option<&Receipt>,
    ) -> Result<ForwardedReply, Failure> {
        let wants_receipt = receipt.is_some();
        let key = if target.repeat == ForwardRetry::IfUnsent { first_key(args) } else { None };
        let command = [OutboundCommand { wants_receipt, wants_verdict: true, key, ..target.command(session, args) }];
        let coordinator = &self.services.coordinator;
        let mut moved_key = None;
        let attempt = async || {
            let rerouted = moved_key.map(|key| {
                let epoch = coordinator.epoch();
                ForwardRoute { members: coordinator.leader_candidates(target.database, key), epoch, ..*target }
            });
            let replies = self.send_or_serve(rerouted.as_ref().unwrap_or(target).destination(receipt), &command).await;
            let reply = replies.into_iter().next().unwrap_or(Err(Failure::Stopping));
            moved_key = if matches!(reply, Err(Failure::NotFirst)) { first_key(args) } else { None };
            if moved_key.is_some() { Step::Retry } else { Step::Done(reply) }
        };
        follow_leader(coordinator, attempt).await.unwrap_or(Err(Failure::NotFirst))
    }

    /// Sends the commands, or runs them here if no candidate ahead of this node responds.
    async fn send_or_serve(&self, destination: ForwardTarget<'_>, commands: &[OutboundCommand<'_>]) -> ForwardReplies {
        match self.services.coordinator.forward(destination, commands).await {
            Some(replies) => replies,
            None => Box::pin(self.serve_locally(commands, destination.receipt)).await,
        }
    }

    async fn serve_locally(&self, commands: &[OutboundCommand<'_>], receipt: Option<&Receipt>) -> ForwardReplies {
        let Reactor { services, clock, commit, .. } = self;
        let service = ForwardedService::new(Arc::clone(services), Arc::clone(clock), Arc::clone(commit));
        let commands: Vec<_> = commands.iter().map(OutboundCommand::to_wire).collect();
        let response = service.execute(&commands, self.forward_deadline(), None, Some(CommandProgress::start())).await;
        services.coordinator.parse_local_replies(&response, commands.len(), receipt)
    }

    /// Attaches this node's own read of each command's key, which saves the leader a round trip.
    fn piggyback_reads(&self, commands: &mut [OutboundCommand<'_>]) {
        let coordinator = &self.services.coordinator;
        if !coordinator.can_piggyback() {
            return;
        }
        let keys: SmallVec<_, 8> =
            commands.iter().map(|command| Some((command.database, first_key(command.args)?))).collect();
        if keys.len() > 1 {
            let prefetch: SmallVec<_, LOOK_AHEAD> = keys.iter().flatten().copied().take(LOOK_AHEAD).collect();
            coordinator.replica().prefetch_keys(&prefetch);
        }
        for (command, key) in commands.iter_mut().zip(keys) {
            let mut digest = Vec::with_capacity(DIGEST_BYTES);
            let ballot =
                key.and_then(|(database, key)| coordinator.write_piggyback(database, key, &self.commit, &mut digest));
            command.piggyback = ballot.map(|ballot| (ballot, digest));
        }
    }

    fn forward_deadline(&self) -> Instant {
        Instant::now() + self.services.coordinator.cluster().map_or(Duration::ZERO, |cluster| cluster.options().timeout)
    }
}

fn wire_protocol(session: &Session) -> wire::RespVersion {
    match protocol_of(session) {
        Protocol::Resp2 => wire::RespVersion::Resp2,
        Protocol::Resp3 => wire::RespVersion::Resp3,
    }
}

fn first_key(args: Args<'_>) -> Option<&[u8]> {
    let args = args.from(envelope::header_length(args));
    let key = resolve_internal(args).ok()?.command.key_indexes(args).next()?;
    Some(args.get(key))
}
