//! Finds the IDs after which a blocked XREAD waits for entries.

use std::ops::Range;

use annulus_base::codec::put_item;
use annulus_base::types::Args;
use annulus_kv::wire::ErrorKind;

use crate::command::{CommandFlags, OwnedArgs, ResolvedCommand, resolve_internal};
use crate::server::buffer_pool::BufferSet;
use crate::server::connection::Connection;
use crate::server::pipeline::command::ParsedCommand;

const BEFORE_ALL: &[u8] = b"0-0";

impl Connection {
    /// Returns one item for each stream of an XREAD whose first attempt has found nothing. Other commands have none. Returns
    /// `None` if a stream cannot be read; the output then has the error.
    pub(super) async fn stream_ids(
        &mut self,
        work: &mut BufferSet,
        resolved: ResolvedCommand,
        spans: Range<usize>,
    ) -> Option<Vec<u8>> {
        let mut ids = std::mem::take(&mut work.batch.phase_state().bytes);
        if !ids.is_empty() || !resolved.command.flags.has(CommandFlags::READONLY) {
            return Some(ids);
        }
        // The attempt has run on another node. The client has no reply yet, so `$` may still be resolved now.
        let command = OwnedArgs::copy_of(Args::new(&work.input, &work.spans[spans]));
        let args = command.args();
        let streams = resolved.command.key_indexes(args).count();
        for key in resolved.command.key_indexes(args) {
            match args.get(key + streams) {
                b"$" => put_item(&mut ids, &Box::pin(self.last_id(work, args.get(key))).await?),
                // The attempt has found no entry, so all are new.
                b"+" => put_item(&mut ids, BEFORE_ALL),
                id => put_item(&mut ids, id),
            }
        }
        Some(ids)
    }

    async fn last_id(&mut self, work: &mut BufferSet, key: &[u8]) -> Option<Vec<u8>> {
        let words = OwnedArgs::from_iter([&b"XINFO"[..], b"STREAM", key]);
        let args = words.args();
        self.run_once(work, &ParsedCommand { resolved: resolve_internal(args).ok()?, args }).await;
        if let Some(error) = self.exec_context(work).0.error_at(0) {
            // Redis's own error means that the key does not exist.
            return (error.kind == ErrorKind::Redis).then(|| BEFORE_ALL.to_vec());
        }
        // The field precedes all entries. Its name is followed by the length of the ID, then the ID.
        let lines = work.output.split(|byte| *byte == b'\n').map(<[u8]>::trim_ascii_end);
        lines.skip_while(|line| *line != b"last-generated-id").nth(2).map(<[u8]>::to_vec)
    }
}
