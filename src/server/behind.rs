//! Commands that cannot be planned with others, run one by one behind those before them, on a node that is alone: scripts,
//! transactions, and reads of several keys such as MGET. To wait for the log and to send a reply cost more than most of them do, so a
//! pipeline of them does both once.
//!
//! Invariant: none of them waits for another client, for the replies before it would wait too.
//! Invariant: who waits for an element that one of them has written tries before the next one runs, as in Redis.

use std::ops::Range;
use std::time::Duration;

use crate::command::{Command, Flags, resolve};
use crate::server::connection::{Connection, Ended, PROMPT_OUTPUT_BYTES};
use crate::server::execute::BATCH_COMMANDS;
use crate::server::work::{Entry, EntryStep, Work};
use crate::types::Args;

/// Commands that came together see the same time, as long as it is hardly another one.
const ONE_MOMENT: Duration = Duration::from_millis(10);

/// Whether a command reads the keys that it names, and is planned by itself for that.
fn only_looks(command: &Command) -> bool {
    let has = |flag| command.flags.has(flag);
    has(Flags::ALONE) && has(Flags::READONLY) && !has(Flags::ATOMIC) && !has(Flags::GLOBAL)
}

impl Connection {
    /// Runs those that came behind what was just carried out; whether a script or a transaction was among them.
    pub(super) async fn run_behind(&mut self, work: &mut Work, started: Duration) -> Result<bool, Ended> {
        let mut is_atomic = false;
        while self.may_run_behind(work) {
            if self.has_called(work) {
                self.let_called_try().await;
            }
            if self.take_turns().await.saturating_sub(started) >= ONE_MOMENT {
                break;
            }
            let Some(spans) = self.next_behind(work) else { break };
            let Some(step) = self.admit(Args::new(&work.input, &work.spans[spans.clone()])) else { break };
            match step {
                EntryStep::Finish(resolved) if resolved.command.flags.has(Flags::ATOMIC) => {
                    self.run_atomic(work, resolved, spans).await;
                    is_atomic = true;
                }
                step => {
                    let index = work.entries.len();
                    // What was read before has been answered.
                    work.batch.truncate_arena(0);
                    self.plan(work, spans, step);
                    self.run_entry(work, index).await?;
                }
            }
        }
        Ok(is_atomic)
    }

    /// Whether there may be some, and nothing that has to follow upon each command by itself.
    #[inline]
    pub(super) fn may_run_behind(&self, work: &Work) -> bool {
        let (services, session) = (&self.reactor.services, &self.session);
        let is_one = |entry: &Entry| {
            entry.step.command().is_some_and(|one| one.command.flags.has(Flags::ATOMIC) || only_looks(one.command))
        };
        let is_among_them = || session.queue.is_some() || work.entries.last().is_some_and(is_one);
        (self.held.is_some() || work.input.len() > self.scanner.consumed() && is_among_them())
            && services.coordinator.is_alone()
            && !session.is_restricted()
            && !session.receipts.are_kept()
            && !services.monitors.are_there()
            // Should the next one begin anew, it takes back all that is to be announced.
            && work.batch.announced_bytes() == 0
            && work.entries.len() < BATCH_COMMANDS
            && work.output.len() <= PROMPT_OUTPUT_BYTES
    }

    /// The next request, if it belongs to a transaction, only looks, or runs under locks of its own and waits for nobody. Any other one
    /// is held.
    fn next_behind(&mut self, work: &mut Work) -> Option<Range<usize>> {
        let spans = match self.next_request(work)? {
            Ok(spans) => spans,
            Err(error) => {
                self.refuse_at_once(work, error);
                return None;
            }
        };
        let (is_queued, args) = (self.session.queue.is_some(), Args::new(&work.input, &work.spans[spans.clone()]));
        let is_fit = |command: &Command| match command.flags.has(Flags::NOT_QUEUED) {
            true => command.flags.has(Flags::RUNS_QUEUE) || command.name == "multi",
            false => {
                is_queued
                    || only_looks(command)
                    || command.flags.has(Flags::ATOMIC)
                        && (!command.flags.has(Flags::BLOCKING)
                            || command.flags.has(Flags::STREAMS) && command.wait(args).is_none())
                        && command.is_alone(spans.len(), || false)
            }
        };
        if resolve(args).is_ok_and(|resolved| is_fit(resolved.command)) {
            return Some(spans);
        }
        self.held = Some(spans);
        None
    }
}
