//! Commands that cannot be planned with others, run one by one behind those before them, on a node that is alone: scripts,
//! transactions, and reads of several keys such as MGET. To wait for the log and to send a reply cost more than most of them do, so a
//! pipeline of them, with a few others in between, does both once.
//!
//! Invariant: none of them waits for another client, for the replies before it would wait too.
//! Invariant: who waits for an element that one of them has written tries before the next one runs, as in Redis.

use std::ops::Range;
use std::time::Duration;

use crate::command::{Command, Flags, Resolved, resolve};
use crate::server::connection::{Connection, Ended, PROMPT_OUTPUT_BYTES};
use crate::server::execute::BATCH_COMMANDS;
use crate::server::observe::Laps;
use crate::server::work::{Entry, EntryStep, Work};
use crate::types::Args;

/// Commands that came together see the same time, as long as it is hardly another one.
const ONE_MOMENT: Duration = Duration::from_millis(10);
/// Commands in a row that could be planned together and run here all the same, at most. More begin a batch of their own.
const FEW_PLAIN: usize = 8;

/// Whether a command reads the keys that it names, and is planned by itself for that.
fn only_looks(command: &Command) -> bool {
    let has = |flag| command.flags.has(flag);
    has(Flags::ALONE) && has(Flags::READONLY) && !has(Flags::ATOMIC) && !has(Flags::GLOBAL)
}

/// Whether a command that is not planned with others may run behind them: it begins or ends a transaction, only looks, or runs under
/// locks of its own and waits for nobody.
fn may_follow(command: &Command, args: Args<'_>) -> bool {
    let has = |flag| command.flags.has(flag);
    if has(Flags::NOT_QUEUED) {
        return has(Flags::RUNS_QUEUE) || command.name == "multi";
    }
    let may_wait = || has(Flags::BLOCKING) && (!has(Flags::STREAMS) || command.wait(args).is_some());
    only_looks(command) || has(Flags::ATOMIC) && !may_wait()
}

impl Connection {
    /// Whether more has come behind such a command, or one behind what was just carried out.
    #[inline]
    pub(super) fn is_followed(&self, work: &Work) -> bool {
        let is_one = |entry: &Entry| {
            entry.step.command().is_some_and(|one| one.command.flags.has(Flags::ATOMIC) || only_looks(one.command))
        };
        let is_among_them = || self.session.queue.is_some() || work.entries.last().is_some_and(is_one);
        self.held.is_some() || work.input.len() > self.scanner.consumed() && is_among_them()
    }

    /// Runs those that came behind what was just carried out; whether a script or a transaction was among them.
    pub(super) async fn run_behind(&mut self, work: &mut Work, laps: &mut Laps) -> Result<bool, Ended> {
        let (mut is_atomic, mut plain) = (false, 0);
        while self.may_run_behind(work) {
            if self.has_called(work) {
                self.let_called_try().await;
            }
            let now = self.take_turns().await;
            self.end_lap(work, laps, now);
            if now.saturating_sub(laps.started) >= ONE_MOMENT {
                break;
            }
            let Some(spans) = self.next_behind(work, &mut plain) else { break };
            let Some(step) = self.admit(Args::new(&work.input, &work.spans[spans.clone()])) else { break };
            // What was read before has been answered.
            work.batch.truncate_arena(0);
            match step {
                EntryStep::Finish(resolved) if resolved.command.flags.has(Flags::ATOMIC) => {
                    self.run_atomic(work, resolved, spans).await;
                    is_atomic = true;
                }
                step => {
                    let index = work.entries.len();
                    self.plan(work, spans, step);
                    self.run_entry(work, index).await?;
                }
            }
        }
        Ok(is_atomic)
    }

    /// Whether there may be another, and nothing that has to follow upon each command by itself.
    fn may_run_behind(&self, work: &Work) -> bool {
        let (services, session) = (&self.reactor.services, &self.session);
        (self.held.is_some() || work.input.len() > self.scanner.consumed())
            && services.coordinator.is_alone()
            && !session.is_restricted()
            && !session.receipts.are_kept()
            && !services.monitors.are_there()
            // Should the next one begin anew, it takes back all that is to be announced.
            && work.batch.announced_bytes() == 0
            && work.entries.len() < BATCH_COMMANDS
            && work.output.len() <= PROMPT_OUTPUT_BYTES
    }

    /// The next request, if it may run behind so many `plain` ones in a row, which it counts. Any other one is held.
    fn next_behind(&mut self, work: &mut Work, plain: &mut usize) -> Option<Range<usize>> {
        let spans = match self.next_request(work)? {
            Ok(spans) => spans,
            Err(error) => {
                self.refuse_at_once(work, error);
                return None;
            }
        };
        let args = Args::new(&work.input, &work.spans[spans.clone()]);
        let is_fit = resolve(args).is_ok_and(|Resolved { command, .. }| {
            let is_queued = self.session.queue.is_some() && !command.flags.has(Flags::NOT_QUEUED);
            let is_plain = !is_queued && !command.is_alone(spans.len(), || false);
            *plain = if is_plain { *plain + 1 } else { 0 };
            if is_plain { *plain <= FEW_PLAIN } else { is_queued || may_follow(command, args) }
        });
        if is_fit {
            return Some(spans);
        }
        self.held = Some(spans);
        None
    }
}
