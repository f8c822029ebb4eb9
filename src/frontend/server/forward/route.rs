//! Routing of a pipeline in a cluster. Commands that this node coordinates share their quorum rounds; consecutive commands for
//! another node are forwarded in one message.
//!
//! Invariant: a connection's commands take effect in order, except for those that `parallel` runs concurrently. Everything before a
//! forwarded command completes before it is sent, and nothing after it starts until its reply has arrived.

use std::ops::Range;

use annulus_base::types::Args;
use annulus_kv::coordinator::{ExecMode, ForwardRetry, ForwardedReply};
use annulus_kv::replica::{Failure, FeedTopics};
use tokio::time::Instant;

use crate::command::{Command, CommandError, CommandFlags, ResolvedCommand};
use crate::server::buffer_pool::{BufferSet, ForwardRoute, RequestStep};
use crate::server::connection::{Connection, ConnectionClosed};
use crate::server::forward::parallel::ParallelGroup;
use crate::server::forward::{first_key, long, wire_protocol};
use crate::server::pipeline::command::ParsedCommand;
use crate::server::pipeline::receipts::{last_keyed_command, record_forward};

impl Connection {
    /// Decides whether the command just planned, whose operations start at `first`, runs on this node. If not, discards its plan.
    pub(in crate::server) fn route(
        &self,
        work: &mut BufferSet,
        first: usize,
        resolved: ResolvedCommand,
        spans: Range<usize>,
    ) -> RequestStep {
        let coordinator = &self.reactor.services.coordinator;
        let Command { keys, numkeys_index: counter, .. } = resolved.command;
        let flags = resolved.command.flags;
        // A forwarded command must finish in one step.
        let has_steps = flags.has(CommandFlags::UNBATCHED) || flags.has(CommandFlags::BROADCAST);
        if coordinator.is_standalone() || *counter > 0 || has_steps {
            return RequestStep::Finish(resolved);
        }
        if keys.last != keys.first && !work.batch.is_update(first) {
            return self.admit_multi_key(work, first, resolved, spans);
        }
        let as_of = coordinator.epoch();
        match coordinator.route(&work.batch, &work.input, first..work.batch.len()) {
            Some(members) => {
                let levels = work.batch.levels(first);
                let database = self.session.database;
                let repeat =
                    if flags.has(CommandFlags::READONLY) { ForwardRetry::IfSlow } else { ForwardRetry::IfUnsent };
                work.batch.discard_from(first);
                RequestStep::Forward(resolved, ForwardRoute { members, epoch: as_of, levels, repeat, database })
            }
            None => RequestStep::Finish(resolved),
        }
    }

    /// Refuses a command that runs key by key if it could write only some of its keys.
    fn admit_multi_key(
        &self,
        work: &mut BufferSet,
        first: usize,
        resolved: ResolvedCommand,
        spans: Range<usize>,
    ) -> RequestStep {
        if work.batch.len() - first < 2 || !resolved.command.flags.has(CommandFlags::WRITE) {
            return RequestStep::Finish(resolved);
        }
        let args = Args::new(&work.input, &work.spans[spans]);
        let keys = &mut resolved.command.key_indexes(args).map(|index| args.get(index));
        let level = work.batch.levels(first).write;
        match self.reactor.services.coordinator.partial_write_failure(self.session.database, keys, level) {
            Some(failure) => {
                work.batch.discard_from(first);
                RequestStep::Refuse(CommandError::from(&failure), Some(resolved))
            }
            None => RequestStep::Finish(resolved),
        }
    }

    /// Runs a planned pipeline on a cluster node.
    pub(in crate::server) async fn run_replicated(&mut self, work: &mut BufferSet) -> Result<(), ConnectionClosed> {
        let mut index = 0;
        work.batch.allow_rerouting();
        if self.reactor.services.coordinator.replica().changes().active().has(FeedTopics::EVENTS) {
            work.batch.prefer_leaders();
        }
        let mut window = usize::MAX;
        while index < work.entries.len() {
            let now = self.reactor.clock.monotonic();
            if index > 0 && self.reactor.pause_detector.recently_paused(now) && self.is_closed(work).await {
                return Err(ConnectionClosed);
            }
            if let Some(group) = ParallelGroup::starting_at(work, index) {
                index = group.commands.end;
                Box::pin(self.run_parallel(work, group)).await?;
                continue;
            }
            index += self.run_prefix(work, index..work.entries.len(), &mut window).await?;
        }
        Ok(())
    }

    /// Runs the leading `commands` that have the same target, and returns how many ran. `window` limits how many are forwarded in
    /// one message; it shrinks when their replies do not fit into one response.
    pub(super) async fn run_prefix(
        &mut self,
        work: &mut BufferSet,
        commands: Range<usize>,
        window: &mut usize,
    ) -> Result<usize, ConnectionClosed> {
        if self.is_fence_due() {
            Box::pin(self.check_fence_in_batch(work)).await?;
        }
        let first = commands.start;
        let target = planned_target(work, first);
        let count = commands.take_while(|next| planned_target(work, *next) == target).count();
        let Some(target) = target.cloned() else {
            self.coordinate_entries(work, first..first + count).await?;
            return Ok(count);
        };
        let sent = count.min(*window);
        let replied = self.forward_entries(work, first..first + sent, &target).await?;
        *window = if replied < sent { 2 * replied } else { window.saturating_mul(2) };
        Ok(replied)
    }

    /// Runs commands that this node coordinates.
    async fn coordinate_entries(
        &mut self,
        work: &mut BufferSet,
        commands: Range<usize>,
    ) -> Result<(), ConnectionClosed> {
        let until = work.entries[commands.end - 1].operations.end;
        let planned = work.batch.arena_bytes();
        if work.entries.len() == 1 {
            self.reactor.services.coordinator.execute_shared(&mut work.batch, &work.input).await;
        }
        for index in commands {
            // Later commands join the same rounds, as long as there is room for the values they read.
            while work.batch.done() < work.entries[index].operations.end {
                self.reactor.services.coordinator.execute(ExecMode::Prefix, &mut work.batch, &work.input, until).await;
            }
            match self.redirection(work, index) {
                Some(target) => drop(self.forward_entries(work, index..index + 1, &target).await?),
                None => self.run_entry(work, index).await?,
            }
            // The arena is still needed if later commands already have outcomes.
            if work.batch.done() == work.entries[index].operations.end {
                work.batch.truncate_arena(planned);
            }
            if work.output.len() > self.output_limit() {
                self.deliver(work).await?;
            }
        }
        Ok(())
    }

    /// The new target of the command at `index`, if it did not run here because another node has become the leader.
    fn redirection(&self, work: &BufferSet, index: usize) -> Option<ForwardRoute> {
        let entry = work.entries.get(index)?;
        match work.batch.failure(entry.operations.start, entry.operations.end) {
            Some(Failure::NotFirst) => self.leader_target(work, index),
            _ => None,
        }
    }

    /// The current leader candidates for the key of the command at `index`.
    fn leader_target(&self, work: &BufferSet, index: usize) -> Option<ForwardRoute> {
        let entry = work.entries.get(index)?;
        let coordinator = &self.reactor.services.coordinator;
        let database = work.database_of(entry)?;
        let key = first_key(entry_args(work, index))?;
        let as_of = coordinator.epoch();
        let members = coordinator.leader_candidates(database, key);
        let levels = match &entry.step {
            RequestStep::Forward(_, target) => target.levels,
            _ => work.batch.levels(entry.operations.start),
        };
        Some(ForwardRoute { members, epoch: as_of, levels, repeat: ForwardRetry::IfUnsent, database })
    }

    /// Forwards `commands` in order and writes their replies. Returns how many were answered.
    async fn forward_entries(
        &mut self,
        work: &mut BufferSet,
        commands: Range<usize>,
        target: &ForwardRoute,
    ) -> Result<usize, ConnectionClosed> {
        let receipt = work.batch.receipt().cloned();
        let started = Instant::now();
        if commands.len() == 1 && receipt.is_none() {
            let protocol = wire_protocol(&self.session);
            let args = entry_args(work, commands.start);
            if let Some(reply) = self.reactor.forward_batched(target, protocol, args).await {
                return self.write_forwarded_reply(work, commands.start, reply).await.map(|()| 1);
            }
            if self.reactor.pause_detector.recently_paused(self.reactor.clock.monotonic()) && self.is_closed(work).await
            {
                return Err(ConnectionClosed);
            }
        }
        let mut outbound: Vec<_> =
            commands.clone().map(|index| target.command(&self.session, entry_args(work, index))).collect();
        // A receipt describes only the pipeline's last command on keys.
        let traced = receipt.as_deref().and_then(|receipt| Some((receipt, last_keyed_command(work)?)));
        let traced = traced.filter(|(_, index)| commands.contains(index));
        if let Some((receipt, index)) = traced {
            outbound[index - commands.start].wants_receipt = true;
            if let Some(resolved) = work.entries[index].step.command() {
                record_forward(receipt, &ParsedCommand { resolved, args: entry_args(work, index) }, target);
            }
        }
        let replies = self.reactor.forward(target.destination(traced.map(|(receipt, _)| receipt)), &mut outbound).await;
        drop(outbound);
        let replied = replies.len();
        for (earlier, (index, reply)) in commands.zip(replies).enumerate() {
            // No command behind a streamed reply has run.
            if let Some((node, id)) = long::stale_stream(&reply, started)
                && earlier > 0
            {
                Box::pin(self.reactor.close_reply(node, id)).await;
                return Ok(earlier);
            }
            self.write_forwarded_reply(work, index, reply).await?;
        }
        Ok(replied)
    }

    /// Writes the reply to a forwarded command. If the leader changed while the command was in flight, reroutes it first.
    pub(super) async fn write_forwarded_reply(
        &mut self,
        work: &mut BufferSet,
        index: usize,
        mut reply: Result<ForwardedReply, Failure>,
    ) -> Result<(), ConnectionClosed> {
        if matches!(reply, Err(Failure::NotFirst)) {
            reply = Box::pin(self.reroute(work, index)).await;
        }
        let before = work.output.len();
        match reply {
            Ok(reply) if long::is_long(&reply) => {
                return Box::pin(self.finish_forwarded_long(work, index, reply)).await;
            }
            Ok(reply) => {
                if work.entries[index].step.command().is_some_and(|it| it.command.flags.has(CommandFlags::WRITE)) {
                    self.session.record_executor(reply.node);
                }
                self.exec_context(work).0.write_forwarded(&reply, &reply.bytes);
            }
            Err(failure) => self.exec_context(work).0.write_error(&CommandError::from(&failure)),
        }
        self.end_entry(work, index, before);
        if work.output.len() > self.output_limit() {
            self.deliver(work).await?;
        }
        Ok(())
    }

    async fn reroute(&self, work: &BufferSet, index: usize) -> Result<ForwardedReply, Failure> {
        let Some(target) = self.leader_target(work, index) else { return Err(Failure::NotFirst) };
        let receipt = work.batch.receipt().cloned();
        self.reactor.forward_checked(&target, &self.session, entry_args(work, index), receipt.as_deref()).await
    }
}

pub(super) fn entry_args(work: &BufferSet, index: usize) -> Args<'_> {
    Args::new(&work.input, &work.spans[work.entries[index].spans.clone()])
}

/// The target chosen for the command at `index` when it was planned; `None` if it runs on this node.
fn planned_target(work: &BufferSet, index: usize) -> Option<&ForwardRoute> {
    match &work.entries.get(index)?.step {
        RequestStep::Forward(_, target) => Some(target),
        _ => None,
    }
}
