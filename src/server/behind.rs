//! Commands that cannot be planned with others, run one by one behind those before them, on a node that is alone: scripts,
//! transactions, and reads of several keys such as MGET. To wait for the log and to send a reply cost more than most of them do, so a
//! pipeline of them does both once.
//!
//! Invariant: none of them waits for another client, for the replies before it would wait too.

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
        let (has_written, mut is_atomic) = (work.batch.writes(), false);
        while self.may_run_behind(work)
            && self.take_turns().await.saturating_sub(started) < ONE_MOMENT
            && let Some(spans) = self.next_behind(work, has_written || is_atomic)
            && let Some(step) = self.admit(Args::new(&work.input, &work.spans[spans.clone()]))
        {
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
        let (coordinator, session) = (&self.reactor.services.coordinator, &self.session);
        let is_one = |entry: &Entry| {
            entry.step.command().is_some_and(|one| one.command.flags.has(Flags::ATOMIC) || only_looks(one.command))
        };
        let is_among_them = || session.queue.is_some() || work.entries.last().is_some_and(is_one);
        (self.held.is_some() || work.input.len() > self.scanner.consumed() && is_among_them())
            && coordinator.is_alone()
            && !session.is_restricted()
            && !session.receipts.are_kept()
            // Should the next one begin anew, it takes back all that is to be announced.
            && work.batch.announced_bytes() == 0
            && work.entries.len() < BATCH_COMMANDS
            && work.output.len() <= PROMPT_OUTPUT_BYTES
    }

    /// The next request, if it belongs to a transaction, only looks, or runs under locks of its own and waits for nobody. Any other one
    /// is held.
    fn next_behind(&mut self, work: &mut Work, may_have_written: bool) -> Option<Range<usize>> {
        // Who waits for an element is served right behind each write, and who watches is shown commands in their order.
        let is_noticed = self.reactor.services.coordinator.replica().waiting().is_noticed();
        if is_noticed && (may_have_written || self.session.queue.is_some()) {
            return None;
        }
        let spans = match self.next_request(work)? {
            Ok(spans) => spans,
            Err(error) => {
                self.refuse_at_once(work, error);
                return None;
            }
        };
        let (is_queued, args) = (self.session.queue.is_some(), Args::new(&work.input, &work.spans[spans.clone()]));
        let is_fit = |command: &Command| match command.flags.has(Flags::NOT_QUEUED) {
            _ if is_noticed => only_looks(command),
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
