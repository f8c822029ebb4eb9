//! What is done for commands of a pipeline before their turn, on a node that is alone.
//!
//! Invariant: only repetitions of one command are carried out ahead. Another one may look at the store, or publish, as it replies.

use std::ops::Range;

use crate::replica::{LOOK_AHEAD, Replica};
use crate::server::work::{Entry, Work};

/// Commands of a streak, at most: others wait for its lock.
const STREAK_COMMANDS: usize = 64;
/// A command that changes so many keys has them fetched by its transaction, which has their locks in any case.
const OWN_KEYS: usize = 4;

impl Work {
    /// Carries out the first of `commands` together if they are about one collection, or else has the processor fetch their
    /// records, unless their transaction will; the first operation that nothing was done for.
    #[inline]
    pub(super) fn go_ahead(&mut self, replica: &Replica, commands: Range<usize>) -> usize {
        let entries = &self.entries[commands];
        let first = entries[0].operations.start;
        if entries[0].operations.len() >= OWN_KEYS && self.batch.cell(first).is_some_and(|one| one.action.is_write()) {
            return entries[0].operations.end;
        }
        let name = |entry: &Entry| entry.step.command().map(|resolved| resolved.index);
        let joins = |entry: &&Entry| {
            entry.operations.len() == 1
                && self.batch.cell(entry.operations.start).is_some_and(|operation| operation.action.joins_streak())
                && name(entry) == name(&entries[0])
        };
        let count = entries.iter().take(STREAK_COMMANDS).take_while(joins).count();
        if count > 1 {
            self.batch.run_streak(replica, &self.input, first + count);
            if self.batch.done() > first {
                return self.batch.done();
            }
        }
        self.batch.look_ahead(replica, &self.input, first);
        first + LOOK_AHEAD
    }
}
