//! Pipelining of commands that cannot be planned as part of a batch: scripts, transactions and multi-key reads such as
//! MGET.
//!
//! On a standalone node they run one by one after the preceding batch. Waiting for the WAL and sending a reply cost
//! more than most of these commands, so a pipeline of them, even with a few ordinary commands in between, does both
//! only once. In a cluster, only the requests from `MULTI` to `EXEC` follow each other in this way.
//!
//! Invariant: none of these commands blocks on another client, because the replies before it would be delayed too.
//! Invariant: a client blocked on a key that one of them wrote retries before the next one runs, as in Redis.

use std::ops::Range;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use annulus_base::types::Args;
use annulus_kv::thresholds::Threshold;

use crate::command::{Command, CommandFlags, CommandRole, ResolvedCommand, resolve};
use crate::server::buffer_pool::{BufferSet, RequestEntry, RequestStep};
use crate::server::connection::{Connection, ConnectionClosed, IMMEDIATE_SEND_BYTES};
use crate::server::pipeline::key_turns::KeyTurn;
use crate::server::pipeline::stats::LapTimer;

/// Pipelined commands share one pass for at most this long.
const MAX_SHARED_TIME: Duration = Duration::from_millis(10);
/// Maximum number of consecutive batchable commands that run unbatched. Further ones start a new batch.
const MAX_BATCHABLE_IN_A_ROW: usize = 8;

/// Whether a command only reads the keys it names and is planned on its own for that.
pub(super) fn is_multi_key_read(command: &Command) -> bool {
    let has = |flag| command.flags.has(flag);
    has(CommandFlags::UNBATCHED)
        && has(CommandFlags::READONLY)
        && !has(CommandFlags::ATOMIC)
        && !has(CommandFlags::GLOBAL)
}

/// Whether an unbatched command may follow others in the same pass: it begins or ends a transaction, only reads, or
/// takes its own locks and never blocks.
fn may_follow(command: &Command, args: Args<'_>) -> bool {
    let has = |flag| command.flags.has(flag);
    if has(CommandFlags::NOT_QUEUED) {
        return has(CommandFlags::RUNS_QUEUE) || command.role == CommandRole::Multi;
    }
    let may_wait =
        || has(CommandFlags::BLOCKING) && (!has(CommandFlags::STREAMS) || command.blocking_spec(args).is_some());
    is_multi_key_read(command) || has(CommandFlags::ATOMIC) && !may_wait()
}

impl Connection {
    /// Whether more input follows an unbatched command, or an unbatched command follows the batch just executed.
    #[inline]
    pub(crate) fn has_unbatched_input(&self, work: &BufferSet) -> bool {
        let is_one = |entry: &RequestEntry| {
            entry
                .step
                .command()
                .is_some_and(|one| one.command.flags.has(CommandFlags::ATOMIC) || is_multi_key_read(one.command))
        };
        let is_among_them = || self.session.queue.is_some() || work.entries.last().is_some_and(is_one);
        !work.scanned.is_empty() || work.input.len() > self.scanner.consumed() && is_among_them()
    }

    /// Runs the commands that follow the batch just executed.
    pub(crate) async fn run_unbatched(
        &mut self,
        work: &mut BufferSet,
        laps: &mut LapTimer,
    ) -> Result<(), ConnectionClosed> {
        let reactor = Rc::clone(&self.reactor);
        let turn = KeyTurn::new(&reactor.key_queues);
        turn.run(pin!(self.run_in_turn(work, laps, &turn))).await
    }

    async fn run_in_turn(
        &mut self,
        work: &mut BufferSet,
        laps: &mut LapTimer,
        turn: &KeyTurn<'_>,
    ) -> Result<(), ConnectionClosed> {
        let mut batchable = 0;
        let mut end = laps.started + MAX_SHARED_TIME;
        work.batch.limit_work(self.reactor.services.coordinator.is_standalone());
        while self.may_run_unbatched(work) {
            if self.has_woken_waiters(work) {
                self.yield_to_waiters().await;
            }
            let now = self.yield_if_due().await;
            self.end_lap(work, laps, now);
            if now >= end {
                break;
            }
            let Some(spans) = self.next_unbatched(work, &mut batchable) else { break };
            let Some(step) = self.admit(Args::new(&work.input, &work.spans[spans.clone()])) else { break };
            // The values read so far have already been copied into replies.
            work.batch.truncate_arena(0);
            match step {
                RequestStep::Finish(resolved) if resolved.command.flags.has(CommandFlags::ATOMIC) => {
                    let args = Args::new(&work.input, &work.spans[spans.clone()]);
                    if let Some(fetched) = self.fetch_scripts(resolved, args) {
                        drop(fetched.await);
                    }
                    let key = resolved.command.key_indexes(args).next().map(|index| args.get(index));
                    if turn.follow(key, &mut self.last_key_hash).await {
                        let waited = self.reactor.clock.monotonic().saturating_sub(now);
                        self.time_slice.end();
                        self.waited += waited;
                        end += waited;
                    }
                    self.run_atomic(work, resolved, spans).await;
                }
                step => {
                    work.batch.set_time(self.reactor.services.coordinator.replica().clock().now_at(now));
                    let index = work.entries.len();
                    self.plan(work, spans, step);
                    self.run_entry(work, index).await?;
                }
            }
        }
        Ok(())
    }

    /// Whether more input is available and no feature needs a step after each individual command.
    fn may_run_unbatched(&self, work: &BufferSet) -> bool {
        let services = &self.reactor.services;
        let session = &self.session;
        (!work.scanned.is_empty() || work.input.len() > self.scanner.consumed())
            && (services.coordinator.is_standalone() || session.queue.is_some() && !services.tracking.is_used())
            && !session.is_restricted()
            && !session.receipts.is_enabled()
            && session.tracking.is_none()
            && !services.monitors.is_active()
            && !services.registry.pause.may_be_active()
            // A retry of the next command would discard all pending pub/sub messages.
            && work.batch.deferred_bytes() == 0
            && work.entries.len() < Threshold::BatchCommands.get()
            && work.output.len() <= IMMEDIATE_SEND_BYTES
    }

    /// Returns the next request if it may run unbatched; otherwise defers it to the next batch. `batchable` counts
    /// consecutive batchable commands.
    fn next_unbatched(&mut self, work: &mut BufferSet, batchable: &mut usize) -> Option<Range<usize>> {
        let spans = match self.next_request(work)? {
            Ok(spans) => spans,
            Err(error) => {
                self.refuse_now(work, error);
                return None;
            }
        };
        let args = Args::new(&work.input, &work.spans[spans.clone()]);
        let is_eligible = resolve(args).is_ok_and(|ResolvedCommand { command, .. }| {
            let is_queued = self.session.queue.is_some() && !command.flags.has(CommandFlags::NOT_QUEUED);
            let is_batchable = !is_queued && !command.is_unbatched(spans.len(), || false);
            *batchable = if is_batchable { *batchable + 1 } else { 0 };
            if is_batchable { *batchable <= MAX_BATCHABLE_IN_A_ROW } else { is_queued || may_follow(command, args) }
        });
        if is_eligible {
            return Some(spans);
        }
        work.defer(spans);
        None
    }
}
