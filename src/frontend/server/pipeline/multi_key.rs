//! Keeps multi-key commands atomic on a standalone node if one step does not suffice: a large MGET, a DEL of many keys, or
//! a SINTER of large sets. They start again as a transaction. One that is too large for that goes on in parts.
//!
//! Invariant: the command is the last one planned, and has neither written a key nor sent a part of its reply.

use annulus_base::types::Args;

use crate::command::CommandFlags;
use crate::server::buffer_pool::{BufferSet, RequestEntry, RequestStep};
use crate::server::connection::Connection;
use crate::server::pipeline::command::ParsedCommand;
use crate::server::pipeline::group::has_independent_keys;
use crate::server::pipeline::long::RerunReason;
use crate::server::pipeline::lookahead::key_count;
use crate::server::pipeline::run::MAX_COMMAND_KEYS;

/// Whether a batch consists of a DEL or the like, of which only the first part is planned.
#[inline]
pub(super) fn is_long_key_list(entries: &[RequestEntry]) -> bool {
    let [RequestEntry { step: RequestStep::Finish(resolved), spans, .. }] = entries else { return false };
    resolved.command.flags.has(CommandFlags::CHUNKED) && resolved.command.is_unbatched(spans.len(), || false)
}

impl Connection {
    /// Runs the command at `index` as a transaction, and replaces its reply so far, which starts at offset `before`.
    /// Returns `false`, with nothing changed, if it has to go on in parts.
    pub(super) async fn rerun_atomically(&mut self, work: &mut BufferSet, index: usize, before: usize) -> bool {
        let entry = &work.entries[index];
        let Some(resolved) = entry.step.command() else { return false };
        let first = entry.operations.start;
        let command = ParsedCommand { resolved, args: Args::new(&work.input, &work.spans[entry.spans.clone()]) };
        let ordering = self.reactor.services.ordering(&self.session);
        if has_independent_keys(&command) && !self.is_atomic_under(ordering, &command) {
            return false;
        }
        if has_independent_keys(&command) && key_count(&command) > MAX_COMMAND_KEYS {
            self.reactor.services.stats.count_command_in_parts();
            return false;
        }
        let levels = work.batch.levels(first);
        let partial_reply = before..work.output.len();
        if !self.rerun(work, index, resolved, levels, RerunReason::Atomicity).await {
            return false;
        }
        work.output.drain(partial_reply);
        // The transaction has counted the lookups.
        work.batch.discard_from(first);
        work.entries[index].operations = first..first;
        work.batch.refresh_time(self.reactor.services.coordinator.replica());
        true
    }
}
