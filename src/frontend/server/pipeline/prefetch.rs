//! Look-ahead in a pipeline on a standalone node: coalesces commands on one collection and multi-key writes, and
//! prefetches records into the CPU cache.
//!
//! Invariant: only repetitions of the same command are executed early. A different command may read the store or
//! publish while it writes its reply.

use std::ops::Range;

use annulus_kv::coordinator::Coordinator;
use annulus_kv::replica::LOOK_AHEAD;

use crate::server::buffer_pool::{BufferSet, RequestEntry};

/// Maximum number of commands coalesced under one lock, which other connections may be waiting for.
const MAX_COALESCED_COMMANDS: usize = 64;
/// A command that writes at least this many keys leaves prefetching to its transaction, which locks them anyway.
const TXN_PREFETCH_KEYS: usize = 4;

impl BufferSet {
    /// Executes the leading `commands` together if they address one collection, or write a few keys each. Otherwise
    /// prefetches their records, unless their transaction will. Returns the index of the first operation that was not
    /// covered.
    #[inline]
    pub(crate) fn coalesce_or_prefetch(&mut self, coordinator: &Coordinator, commands: Range<usize>) -> usize {
        let replica = coordinator.replica();
        let entries = &self.entries[commands];
        let first = entries[0].operations.start;
        let name = |entry: &RequestEntry| entry.step.command().map(|resolved| resolved.index);
        if entries[0].operations.len() > 1 && self.batch.cell(first).is_some_and(|one| one.action.is_write()) {
            // Few keys are locked together, because other reactors wait for their shards.
            let fits =
                |entry: &&RequestEntry| name(entry) == name(&entries[0]) && entry.operations.end <= first + LOOK_AHEAD;
            if let Some(last) = entries[1..].iter().take(LOOK_AHEAD).take_while(fits).last() {
                coordinator.try_coalesce_writes(&mut self.batch, &self.input, last.operations.end);
            }
            if self.batch.done() > first || entries[0].operations.len() >= TXN_PREFETCH_KEYS {
                return self.batch.done().max(entries[0].operations.end);
            }
        }
        let joins = |entry: &&RequestEntry| {
            entry.operations.len() == 1
                && self.batch.cell(entry.operations.start).is_some_and(|operation| operation.action.can_coalesce())
                && name(entry) == name(&entries[0])
        };
        let count = entries.iter().take(MAX_COALESCED_COMMANDS).take_while(joins).count();
        if count > 1 {
            self.batch.run_coalesced(replica, &self.input, first + count);
            if self.batch.done() > first {
                return self.batch.done();
            }
        }
        self.batch.prefetch(replica, &self.input, first);
        first + LOOK_AHEAD
    }
}
