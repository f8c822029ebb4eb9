//! The request pipeline: gathers requests into a batch, plans it, executes it and writes each command's reply.
//!
//! A batch ends at [`Threshold::BatchCommands`], at [`Threshold::BatchBytes`] of input, and before and after a command that is
//! planned on its own, unless that command may follow the batch (`unbatched.rs`). Each command is executed and finished
//! before the next one begins, so its results do not stay in the arena. The wait for durability happens once, at the
//! end (`durable.rs`). Records are prefetched a few commands ahead, because a pipelined command otherwise spends most of
//! its time on CPU cache misses.
//!
//! In a cluster, `group.rs` decides where a batch ends, and which requests execute as one transaction instead.

mod admission;
pub(crate) mod command;
mod command_memory;
pub(crate) mod durable;
pub(crate) mod group;
pub(crate) mod key_turns;
pub(crate) mod long;
mod lookahead;
mod multi_key;
mod order;
mod outage;
mod partial;
mod pause;
pub(crate) mod prefetch;
mod rdb_transfer;
pub(crate) mod receipts;
mod run;
pub(crate) mod sampling;
pub(crate) mod stats;
mod tracking;
pub(crate) mod unbatched;

use std::mem::take;
use std::time::Duration;

use annulus_base::types::{Args, Span};
use annulus_kv::coordinator::{BatchProgress, ExecMode, ExternalFuture, FREE_BYTES};
use annulus_kv::replica::Failure;
use annulus_kv::thresholds::Threshold;
use annulus_kv::wire::ErrorKind;
use annulus_resp::{Reply, Scanned};

use crate::command::{
    Command, CommandError, CommandFlags, CommandRole, FinishResult, ResolvedCommand, is_sentinel_command, resolve,
};
use crate::server::buffer_pool::{BufferSet, RequestEntry, RequestStep};
use crate::server::connection::{Connection, ConnectionClosed};
use crate::server::pipeline::command::{ExecContext, RunningCommand, protocol_of};
use crate::server::pipeline::durable::ExecutedBatch;
use crate::server::pipeline::group::RequestGroup;
use crate::server::pipeline::lookahead::Run;
use crate::server::pipeline::receipts::last_keyed_command;
use crate::server::pipeline::stats::LapTimer;
use crate::server::time_slice::COMMANDS_PER_CLOCK_CHECK;
use crate::server::txn::{is_multi_key_read_txn, touches_keys};

/// Results are dropped from the arena once they reach this size.
const ARENA_BYTES: usize = 64 << 10;

/// The reply to an unauthenticated client for every command except a login.
const NO_AUTH: CommandError = CommandError::text("NOAUTH Authentication required.");

/// The result of scanning the next requests in the input.
enum Gathered {
    /// No complete request.
    Nothing,
    /// A request that has to wait for the end of `CLIENT PAUSE`.
    Held,
    /// A planned batch.
    Batch,
    /// A command whose keys are locked together, or `EXEC`.
    Atomic(ResolvedCommand, std::ops::Range<usize>),
    /// Requests that execute as one transaction.
    Run(Box<Run>),
    /// `WAIT` or `WAITAOF`.
    Wait(ResolvedCommand, std::ops::Range<usize>),
    /// A `SYNC` that gets an RDB file.
    Sync(ResolvedCommand, std::ops::Range<usize>),
}

/// Whether a command name is the start of an HTTP line. A web page can make a browser send an HTTP request here with
/// commands in its body.
fn is_http(name: &[u8]) -> bool {
    name.eq_ignore_ascii_case(b"POST") || name.eq_ignore_ascii_case(b"Host:")
}

/// Whether a command runs while the others get `BUSY`: those that Redis allows, and those that operators need.
fn allowed_while_busy(command: &Command) -> bool {
    command.flags.has(CommandFlags::NO_AUTH)
        || command.flags.has(CommandFlags::ADMIN)
        || command.flags.has(CommandFlags::ALLOW_BUSY)
}

/// Returns the error for a command that is not allowed on a subscribed connection.
fn subscribed_mode_error(args: Args<'_>, resolved: ResolvedCommand) -> CommandError {
    let mut name = String::from_utf8_lossy(args.get(0)).to_ascii_lowercase();
    if resolved.is_subcommand() {
        name = format!("{name}|{}", resolved.command.name);
    }
    CommandError::line(format!(
        "ERR Can't execute '{name}': only (P|S)SUBSCRIBE / (P|S)UNSUBSCRIBE / PING / QUIT / RESET are allowed in this context"
    ))
}

/// Whether MONITOR shows a command. Commands with passwords and administrative commands are hidden.
pub(super) fn is_monitored(command: &Command) -> bool {
    !command.flags.has(CommandFlags::SECRET) && !command.flags.has(CommandFlags::ADMIN)
}

/// Whether any of the gathered commands may write.
#[cold]
fn writes(gathered: &Gathered, work: &BufferSet) -> bool {
    let may_write = |resolved: ResolvedCommand| !resolved.command.flags.has(CommandFlags::READONLY);
    match gathered {
        Gathered::Nothing | Gathered::Held | Gathered::Wait(..) | Gathered::Sync(..) => false,
        Gathered::Batch => work.entries.iter().filter_map(|entry| entry.step.command()).any(may_write),
        Gathered::Atomic(resolved, _) => may_write(*resolved),
        Gathered::Run(run) => run.commands().any(|request| may_write(request.resolved)),
    }
}

impl Connection {
    /// Executes the next batch of the input and writes its replies. Returns `None` if no request is complete.
    pub(super) async fn execute_next(
        &mut self,
        work: &mut BufferSet,
    ) -> Result<Option<ExecutedBatch>, ConnectionClosed> {
        self.waited = Duration::ZERO;
        let started = self.yield_if_due().await;
        self.arrived = started.saturating_sub(self.waited);
        let was_stalled = self.reactor.pause_detector.recently_paused(started) && self.session.is_authenticated();
        self.waited = Duration::ZERO;
        work.begin(self.reactor.services.coordinator.replica().clock().now_at(started));
        work.batch.set_commit_queue(&self.reactor.commit);
        self.busy_script = self.reactor.services.shared_scripts.busy_script();
        let gathered = if self.begin_execution() {
            self.gather_during_pause(work)
        } else {
            self.gather(work, Threshold::BatchCommands.get())
        };
        self.reserve_for_commands(work, &gathered);
        let bulk_bytes = self.bulk_bytes(work, &gathered);
        if was_stalled && writes(&gathered, work) && self.is_closed(work).await {
            return Err(ConnectionClosed);
        }
        if self.session.receipts.is_enabled() {
            self.begin_gathered_receipt(work, &gathered);
        }
        let is_tracked =
            self.reactor.services.tracking.is_used() && !matches!(gathered, Gathered::Nothing | Gathered::Held);
        let tracked = is_tracked.then(|| self.begin_tracking(work, &gathered));
        match gathered {
            Gathered::Nothing => {
                self.drop_consumed(work);
                return Ok(None);
            }
            Gathered::Held => return Box::pin(self.wait_out_pause(work)).await.map(Some),
            Gathered::Batch => self.run_batch(work).await?,
            Gathered::Run(mut run) => Box::pin(self.execute_run(work, &mut run)).await?,
            Gathered::Wait(resolved, spans) => Box::pin(self.run_wait(work, resolved, spans)).await?,
            Gathered::Sync(resolved, spans) => Box::pin(self.run_sync(work, resolved, spans)).await?,
            Gathered::Atomic(resolved, spans) if resolved.command.flags.has(CommandFlags::BLOCKING) => {
                Box::pin(self.run_blocking(work, resolved, spans)).await?;
            }
            Gathered::Atomic(resolved, spans) => {
                if let Some(fetched) = self.fetch_scripts(resolved, Args::new(&work.input, &work.spans[spans.clone()]))
                {
                    // A script that is still missing is reported by its command.
                    drop(fetched.await);
                }
                self.run_atomic(work, resolved, spans).await;
            }
        }
        let mut laps = LapTimer::new(started);
        if self.has_unbatched_input(work) && !was_stalled {
            self.run_unbatched(work, &mut laps).await?;
        }
        if let Some(mut keys) = tracked {
            self.end_tracking(work, &mut keys);
        }
        if self.has_woken_waiters(work) {
            self.yield_to_waiters().await;
        }
        let at = self.reactor.clock.monotonic();
        self.end_lap(work, &mut laps, at);
        self.record_batch(work);
        self.close_after_outage(work);
        if work.scanned.is_empty() {
            self.drop_consumed(work);
        }
        Ok(Some(ExecutedBatch { finished_at: at, share_ns: laps.share_ns(), bulk_bytes }))
    }

    /// Whether the input is one short request, such as PING, whose reply is short too.
    #[cold]
    pub(super) fn has_only_trivial_request(&mut self, work: &mut BufferSet) -> bool {
        if work.input.len() > FREE_BYTES || self.session.queue.is_some() {
            return false;
        }
        let Some(request) = self.peek_request(work, 0) else { return false };
        work.scanned.len() == 1
            && work.input.len() == self.scanner.consumed()
            && request.has(CommandFlags::FAST)
            && !request.has(CommandFlags::PUBSUB)
            && !touches_keys(&request.parsed(&work.input, &work.spans))
    }

    /// In a cluster, returns the future that fetches from other nodes the uncached scripts of a command or an `EXEC`.
    fn fetch_scripts(&self, resolved: ResolvedCommand, args: Args<'_>) -> Option<ExternalFuture> {
        let services = &self.reactor.services;
        if services.coordinator.is_standalone() {
            return None;
        }
        match &self.session.queue {
            Some(queue) if resolved.command.flags.has(CommandFlags::RUNS_QUEUE) => {
                services.shared_scripts.fetch_missing((0..queue.count()).map(|index| queue.command(index)))
            }
            _ => services.shared_scripts.fetch_missing([args]),
        }
    }

    /// Yields to other connections if this one's time slice is used up. Returns the time afterwards.
    pub(super) async fn yield_if_due(&mut self) -> Duration {
        let now = self.reactor.clock.monotonic();
        if !self.time_slice.is_expired(now) {
            return now;
        }
        tokio::task::yield_now().await;
        self.time_slice.end();
        let back = self.reactor.clock.monotonic();
        self.waited += back.saturating_sub(now);
        back
    }

    /// Drops the executed requests. Their bytes are removed only once they make up half of the input, so that a long
    /// pipeline is not moved once per batch.
    fn drop_consumed(&mut self, work: &mut BufferSet) {
        if self.scanner.consumed() * 2 < work.input.len() {
            return self.scanner.drop_spans(&mut work.spans);
        }
        let consumed = self.scanner.rebase(&mut work.spans);
        work.input.drain(..consumed);
        if consumed > FREE_BYTES {
            // The buffer budget counts only the bytes in use.
            work.input.shrink_to(self.output_limit());
        }
    }

    /// Scans and plans requests until the batch is full or no complete request is left.
    fn gather(&mut self, work: &mut BufferSet, max_commands: usize) -> Gathered {
        let max_commands = match self.reactor.services.coordinator.is_standalone() {
            true => max_commands,
            false => match self.next_group(work, max_commands) {
                RequestGroup::Batch(count) => count,
                RequestGroup::Run(run) => return Gathered::Run(run),
            },
        };
        let before = self.scanner.consumed();
        while work.entries.len() < max_commands {
            let spans = match self.next_request(work) {
                Some(Ok(spans)) => spans,
                Some(Err(error)) => {
                    self.refuse(work, error);
                    continue;
                }
                None => break,
            };
            let args = Args::new(&work.input, &work.spans[spans.clone()]);
            let Some(step) = self.admit(args) else { break };
            if let RequestStep::Finish(resolved) = step
                && resolved.command.is_unbatched(spans.len(), || !self.reactor.services.coordinator.is_standalone())
            {
                if !work.entries.is_empty() {
                    work.defer(spans);
                    break;
                }
                if resolved.command.flags.has(CommandFlags::ATOMIC)
                    || !self.reactor.services.coordinator.is_standalone() && is_multi_key_read_txn(resolved.command)
                {
                    return Gathered::Atomic(resolved, spans);
                }
                if resolved.command.waits_for_replicas() {
                    return Gathered::Wait(resolved, spans);
                }
                if resolved.command.role == CommandRole::Sync && self.session.rdb_request.can_be_served() {
                    return Gathered::Sync(resolved, spans);
                }
                self.plan(work, spans, step);
                break;
            }
            self.plan(work, spans, step);
            let full = self.scanner.consumed() - before >= Threshold::BatchBytes.get();
            if full || !self.session.is_authenticated() || self.session.closing {
                break;
            }
        }
        if work.entries.is_empty() { Gathered::Nothing } else { Gathered::Batch }
    }

    /// Returns the spans of the next request, or the error reply for invalid input.
    #[inline]
    pub(super) fn next_request(
        &mut self,
        work: &mut BufferSet,
    ) -> Option<Result<std::ops::Range<usize>, CommandError>> {
        if self.session.closing {
            return None;
        }
        self.scanner.set_auth(self.session.trust);
        let scanned = match work.scanned.pop_front() {
            Some(scanned) => Ok(scanned),
            None => self.scanner.next(&mut work.input, &mut work.spans),
        };
        match scanned {
            Ok(Scanned::Request(spans)) => Some(Ok(spans)),
            // No valid login is this large.
            Ok(Scanned::TooLarge(_)) if !self.session.is_authenticated() => Some(Err(NO_AUTH)),
            Ok(Scanned::TooLarge(error)) => {
                let refusal = self.uploads.as_mut().and_then(|uploads| uploads.refusal.take());
                Some(Err(refusal.unwrap_or_else(|| CommandError::built(ErrorKind::Limit, error.to_string()))))
            }
            Ok(Scanned::Incomplete) => None,
            Err(error) => {
                self.session.closing = true;
                Some(Err(CommandError::line(error.to_string())))
            }
        }
    }

    /// Decides before planning whether a request runs, is queued or is refused. Returns `None` if the request closes
    /// the connection.
    #[inline]
    pub(super) fn admit(&mut self, args: Args<'_>) -> Option<RequestStep> {
        match resolve(args) {
            Ok(resolved) => Some(self.admit_known(args, resolved)),
            Err(_) if is_http(args.get(0)) => {
                self.session.closing = true;
                self.reactor.warn_of_http(&self.session.client.address);
                None
            }
            Err(error) => Some(self.refuse_before_plan(args, error)),
        }
    }

    fn admit_known(&mut self, args: Args<'_>, resolved: ResolvedCommand) -> RequestStep {
        let flags = resolved.command.flags;
        if (self.session.may_refuse() || self.busy_script.is_some())
            && let Some(error) = self.restriction(args, resolved)
        {
            return self.refuse_before_plan(args, error);
        }
        if flags.has(CommandFlags::NOT_QUEUED) {
            return RequestStep::Finish(resolved);
        }
        let Some(queue) = &mut self.session.queue else { return RequestStep::Finish(resolved) };
        if flags.has(CommandFlags::NO_MULTI) {
            queue.aborted = true;
            self.reactor.services.stats.count_rejected(resolved.index);
            return RequestStep::Refuse(CommandError::text("ERR Command not allowed inside a transaction"), None);
        }
        if !queue.push(args) {
            queue.aborted = true;
            self.reactor.services.stats.count_rejected(resolved.index);
            return RequestStep::Refuse(CommandError::new(ErrorKind::Limit, "ERR transaction queue is full"), None);
        }
        self.session.sync_txn_counts();
        RequestStep::Queued
    }

    /// Returns the error if the connection's state, its user or a running script does not allow this command.
    #[cold]
    pub(super) fn restriction(&self, args: Args<'_>, resolved: ResolvedCommand) -> Option<CommandError> {
        if !self.session.is_authenticated() && !resolved.command.flags.has(CommandFlags::NO_AUTH) {
            self.reactor.services.stats.count_rejected(resolved.index);
            return Some(NO_AUTH);
        }
        if self.session.client.is_on_sentinel_port() && !is_sentinel_command(args.get(0)) {
            return Some(CommandError::unknown_command(args));
        }
        if let Some(error) = self.permission_error(resolved, args) {
            return Some(error);
        }
        if let Some(kind) = self.busy_script
            && !allowed_while_busy(resolved.command)
        {
            self.reactor.services.stats.count_rejected(resolved.index);
            return Some(CommandError::from(&Failure::ScriptBusy(kind)));
        }
        let is_allowed =
            !self.session.is_subscribed_resp2() || resolved.command.flags.has(CommandFlags::ALLOW_SUBSCRIBED);
        (!is_allowed).then(|| subscribed_mode_error(args, resolved))
    }

    /// Refuses a command before planning. An open transaction continues, but its EXEC will fail; a refused EXEC
    /// discards the transaction.
    fn refuse_before_plan(&mut self, args: Args<'_>, error: CommandError) -> RequestStep {
        if !args.get(0).eq_ignore_ascii_case(b"EXEC") {
            self.abort_queue();
            return RequestStep::Refuse(error, None);
        }
        self.session.discard();
        RequestStep::Refuse(error.as_exec_abort(), None)
    }

    fn abort_queue(&mut self) {
        if let Some(queue) = &mut self.session.queue {
            queue.aborted = true;
        }
    }

    fn refuse(&mut self, work: &mut BufferSet, error: CommandError) {
        self.abort_queue();
        let operations = work.batch.len()..work.batch.len();
        work.entries.push(RequestEntry { spans: 0..0, operations, step: RequestStep::Refuse(error, None) });
    }

    /// Refuses a request immediately. All earlier requests must have been answered.
    pub(super) fn refuse_now(&mut self, work: &mut BufferSet, error: CommandError) {
        let index = work.entries.len();
        let before = work.output.len();
        self.refuse(work, error);
        self.reply_without_running(work, index);
        self.end_entry(work, index, before);
    }

    #[inline]
    pub(super) fn plan(&mut self, work: &mut BufferSet, spans: std::ops::Range<usize>, step: RequestStep) {
        let first = work.batch.len();
        let step = match step {
            RequestStep::Finish(resolved) => {
                let (mut exec, input, all) = self.exec_context(work);
                match exec.plan(resolved, Args::new(input, &all[spans.clone()])) {
                    Ok(_) => self.route(work, first, resolved, spans.clone()),
                    Err(error) => RequestStep::Refuse(error, Some(resolved)),
                }
            }
            step => step,
        };
        let operations = first..work.batch.len();
        work.entries.push(RequestEntry { spans, operations, step });
    }

    async fn run_batch(&mut self, work: &mut BufferSet) -> Result<(), ConnectionClosed> {
        work.batch.limit_work(true);
        if self.reactor.services.coordinator.cluster().is_some() {
            return self.run_replicated(work).await;
        }
        if multi_key::is_long_key_list(&work.entries) {
            let before = work.output.len();
            if Box::pin(self.rerun_atomically(work, 0, before)).await {
                return Ok(());
            }
        }
        let planned = work.batch.arena_bytes();
        let mut prefetched_until = 0;
        let count = work.entries.len();
        let receipt_index = work.batch.receipt().and_then(|_| last_keyed_command(work));
        for index in 0..receipt_index.unwrap_or(count) {
            if index % COMMANDS_PER_CLOCK_CHECK == COMMANDS_PER_CLOCK_CHECK - 1 {
                self.yield_if_due().await;
                if self.is_fence_due() {
                    Box::pin(self.check_fence_in_batch(work)).await?;
                }
                work.batch.refresh_time(self.reactor.services.coordinator.replica());
            }
            let first = work.entries[index].operations.start;
            if first >= prefetched_until {
                prefetched_until = work
                    .coalesce_or_prefetch(&self.reactor.services.coordinator, index..receipt_index.unwrap_or(count));
            }
            self.run_entry(work, index).await?;
            // The results of coalesced commands stay in the arena until the last reply is written.
            if work.batch.arena_bytes() > planned + ARENA_BYTES
                && work.batch.done() <= work.entries[index].operations.end
            {
                work.batch.truncate_arena(planned);
            }
            if work.output.len() > self.output_limit() {
                self.deliver(work).await?;
                work.batch.refresh_time(self.reactor.services.coordinator.replica());
            }
        }
        if let Some(from) = receipt_index {
            return self.run_with_receipt(work, from).await;
        }
        Ok(())
    }

    /// Runs one command of the batch, in as many steps as it takes.
    pub(super) async fn run_entry(&mut self, work: &mut BufferSet, index: usize) -> Result<(), ConnectionClosed> {
        let mut before = work.output.len();
        let RequestEntry { step: RequestStep::Finish(resolved), operations, .. } = &work.entries[index] else {
            self.reply_without_running(work, index);
            self.end_entry(work, index, before);
            return Ok(());
        };
        let mut run = RunningCommand::new(*resolved, operations.clone(), before);
        let command = resolved.command;
        let mut may_rerun = operations.len() > 1
            && unbatched::is_multi_key_read(command)
            && self.reactor.services.coordinator.is_standalone();
        let mut is_partly_sent = false;
        loop {
            let until = run.operations().end;
            let coordinator = &self.reactor.services.coordinator;
            let mark = work.batch.mark();
            let waits = coordinator.advance_command(&mut work.batch, &work.input, until) == BatchProgress::Waiting;
            // Waiting would not help SUNION and the like: a multi-get cannot read large collections.
            let needs_locks = waits && may_rerun && is_multi_key_read_txn(command);
            if waits && !needs_locks {
                coordinator.execute(ExecMode::Command, &mut work.batch, &work.input, until).await;
                self.time_slice.end();
            }
            if work.batch.has_large_results(mark)
                && !Box::pin(coordinator.reserve_results(&mut work.batch, mark, until)).await
            {
                continue;
            }
            if waits && (work.batch.take_read_by_key() || needs_locks) && take(&mut may_rerun) {
                if Box::pin(self.rerun_atomically(work, index, before)).await {
                    return Ok(());
                }
                continue;
            }
            if is_partly_sent && run.has_failed(&work.batch) {
                // Part of the reply is already sent, so an error cannot replace it.
                return Err(ConnectionClosed);
            }
            if let Some(resolved) = run.if_long(&work.batch) {
                work.output.truncate(before);
                Box::pin(self.finish_long(work, index, resolved)).await?;
                work.batch.refresh_time(self.reactor.services.coordinator.replica());
                return Ok(());
            }
            let spans = work.entries[index].spans.clone();
            let (mut exec, input, all) = self.exec_context(work);
            if exec.step(&mut run, Args::new(input, &all[spans])) == FinishResult::Done {
                break;
            }
            if take(&mut may_rerun) && Box::pin(self.rerun_atomically(work, index, before)).await {
                return Ok(());
            }
            work.entries[index].operations = run.operations();
            self.yield_if_due().await;
            if !self.session.replies.is_on() {
                work.output.truncate(before);
            } else if work.output.len() - before > self.output_limit() {
                self.deliver_part(work).await?;
                (is_partly_sent, before) = (true, 0);
                run.reset_reply_start();
            }
            work.batch.refresh_time(self.reactor.services.coordinator.replica());
        }
        self.end_entry(work, index, before);
        Ok(())
    }

    /// Returns the execution context for the commands in `work`, with the input and its argument spans.
    #[inline]
    pub(super) fn exec_context<'a>(&'a mut self, work: &'a mut BufferSet) -> (ExecContext<'a>, &'a [u8], &'a [Span]) {
        let BufferSet { input, spans, batch, output, .. } = work;
        let session = &mut self.session;
        let services = &*self.reactor.services;
        let exec = ExecContext { session, services, batch, output, is_isolated: false, is_counted: true };
        (exec, input, spans)
    }

    /// Replies to a request that was queued or refused.
    fn reply_without_running(&mut self, work: &mut BufferSet, index: usize) {
        let mut reply = Reply::new(&mut work.output, protocol_of(&self.session));
        match &work.entries[index].step {
            RequestStep::Queued => reply.simple("QUEUED"),
            RequestStep::Refuse(error, _) => {
                self.session.record_error(&error.0, false);
                reply.error(error.as_bytes());
            }
            // These get their replies when they are executed.
            RequestStep::Finish(_) | RequestStep::Forward(..) => {}
        }
    }

    /// Finishes the command whose reply starts at offset `before`.
    pub(super) fn end_entry(&mut self, work: &mut BufferSet, index: usize, before: usize) {
        let blamed = work.entries[index].step.command();
        self.exec_context(work).0.end(before, blamed);
        work.replies += usize::from(work.output.len() > before);
        self.session.replies.end_command();
        if work.batch.has_read_memory() {
            self.release_read_memory(work, index);
        }
    }

    /// Releases the reservation for the values read so far, if they are all in replies that are not sent yet: the next
    /// command may wait for a lock or for another node, whose reads may wait for this node in turn.
    #[cold]
    fn release_read_memory(&mut self, work: &mut BufferSet, index: usize) {
        if work.batch.done() <= work.entries[index].operations.end && work.output.len() <= self.output_limit() {
            self.update_share(work);
            work.batch.release_read_memory();
        }
    }
}
