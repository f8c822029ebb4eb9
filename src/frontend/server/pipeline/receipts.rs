//! Starts receipts for connections that keep them. A receipt describes the last command of a batch that has keys, or a
//! whole transaction.

use annulus_kv::coordinator::{ExecMode, Receipt};

use crate::command::{CommandFlags, KeyRange, ResolvedCommand};
use crate::server::buffer_pool::{BufferSet, ForwardRoute};
use crate::server::connection::{Connection, ConnectionClosed};
use crate::server::pipeline::Gathered;
use crate::server::pipeline::command::ParsedCommand;

/// Returns the index of the last command in the batch that has keys.
pub(crate) fn last_keyed_command(work: &BufferSet) -> Option<usize> {
    let is_on_keys =
        |resolved: ResolvedCommand| resolved.command.keys != KeyRange::NONE || resolved.command.numkeys_index > 0;
    work.entries.iter().rposition(|entry| entry.step.command().is_some_and(is_on_keys))
}

/// Records in the receipt which member a command is forwarded to. That member may add details.
#[cold]
pub(crate) fn record_forward(receipt: &Receipt, part: &ParsedCommand<'_>, target: &ForwardRoute) {
    let ParsedCommand { resolved: ResolvedCommand { command, .. }, args } = part;
    let ForwardRoute { members, levels, database, .. } = target;
    let level = if command.flags.has(CommandFlags::WRITE) { levels.write } else { levels.read };
    let Some(node) = members.first() else { return };
    for key in command.key_indexes(*args) {
        receipt.record_forward(*node, *database, args.get(key), level);
    }
}

impl Connection {
    /// Starts a receipt for the gathered batch, if any of its commands has keys.
    #[cold]
    pub(crate) fn begin_batch_receipt(&mut self, work: &mut BufferSet) {
        let Some(index) = last_keyed_command(work) else { return };
        let entry = &work.entries[index];
        let first = entry.operations.start;
        let name = entry.spans.start;
        self.begin_receipt(work, first, name);
    }

    /// Starts a receipt for the gathered requests. An `EXEC` without `MULTI` gets none.
    #[cold]
    pub(super) fn begin_gathered_receipt(&mut self, work: &mut BufferSet, gathered: &Gathered) {
        match gathered {
            Gathered::Batch => self.begin_batch_receipt(work),
            Gathered::Run(run) => self.begin_receipt(work, 0, run.requests[0].spans.start),
            Gathered::Atomic(resolved, spans)
                if self.session.queue.is_some() || !resolved.command.flags.has(CommandFlags::RUNS_QUEUE) =>
            {
                self.begin_receipt(work, 0, spans.start);
            }
            Gathered::Atomic(..) | Gathered::Nothing | Gathered::Held | Gathered::Wait(..) | Gathered::Sync(..) => {}
        }
    }

    fn begin_receipt(&mut self, work: &mut BufferSet, first: usize, name: usize) {
        let me = self.reactor.services.admin.identity().node_number;
        let name = work.spans.get(name).map_or(&[][..], |name| name.of(&work.input));
        let receipt = Receipt::new(name, me);
        self.session.receipts.record(&receipt);
        work.batch.set_receipt(first, receipt);
    }

    /// On a standalone node, runs the rest of a batch, starting with the command that the receipt describes.
    #[cold]
    pub(crate) async fn run_with_receipt(&mut self, work: &mut BufferSet, from: usize) -> Result<(), ConnectionClosed> {
        for index in from..work.entries.len() {
            let until = work.entries[index].operations.end;
            self.reactor.services.coordinator.execute(ExecMode::Receipt, &mut work.batch, &work.input, until).await;
            self.run_entry(work, index).await?;
            if work.output.len() > self.output_limit() {
                self.deliver(work).await?;
            }
        }
        Ok(())
    }
}
