//! Finds the IDs after which a blocked XREAD waits for entries.

use std::ops::Range;

use annulus_base::codec::put_item;
use annulus_base::types::Args;
use annulus_kv::coordinator::{ConsistencyLevels, ForwardRetry};
use annulus_kv::wire::ErrorKind;
use futures_util::future::try_join_all;

use crate::command::{CommandError, CommandFlags, LAST_ID_PROBE, OwnedArgs, ResolvedCommand};
use crate::server::buffer_pool::{BufferSet, ForwardRoute};
use crate::server::connection::Connection;

const BEFORE_ALL: &[u8] = b"0-0";
/// How many streams are asked for their last ID at a time.
const CONCURRENT_PROBES: usize = 256;
const NO_LAST_ID: CommandError = CommandError::text("ERR a replica did not report the last ID of a stream");

impl Connection {
    /// Returns one item for each stream of an XREAD whose first attempt has found nothing. Other commands have none. Returns
    /// `None` if a stream cannot be read; the output then has the error.
    pub(super) async fn stream_ids(
        &mut self,
        work: &mut BufferSet,
        resolved: ResolvedCommand,
        spans: Range<usize>,
    ) -> Option<Vec<u8>> {
        let ids = std::mem::take(&mut work.batch.phase_state().bytes);
        if !ids.is_empty() || !resolved.command.flags.has(CommandFlags::READONLY) {
            return Some(ids);
        }
        // The attempt has run on another node. The client has no reply yet, so `$` may still be resolved now.
        let args = Args::new(&work.input, &work.spans[spans]);
        let resolved_ids = Box::pin(self.resolve_ids(resolved, args)).await;
        if let Err(error) = &resolved_ids {
            work.output.clear();
            self.exec_context(work).0.write_error(error);
        }
        resolved_ids.ok()
    }

    async fn resolve_ids(&self, resolved: ResolvedCommand, args: Args<'_>) -> Result<Vec<u8>, CommandError> {
        let keys = Vec::from_iter(resolved.command.key_indexes(args));
        let mut ids = Vec::new();
        for some in keys.chunks(CONCURRENT_PROBES) {
            let found = some.iter().map(|key| self.resolve_id(args.get(*key), args.get(key + keys.len())));
            try_join_all(found).await?.iter().for_each(|id| put_item(&mut ids, id));
        }
        Ok(ids)
    }

    async fn resolve_id(&self, key: &[u8], id: &[u8]) -> Result<Vec<u8>, CommandError> {
        match id {
            b"$" => self.last_id(key).await,
            // The attempt has found no entry, so all are new.
            b"+" => Ok(BEFORE_ALL.to_vec()),
            id => Ok(id.to_vec()),
        }
    }

    async fn last_id(&self, key: &[u8]) -> Result<Vec<u8>, CommandError> {
        let services = &self.reactor.services;
        let session = &self.session;
        let probe = OwnedArgs::from_iter([LAST_ID_PROBE.name.as_bytes(), key]);
        let route = ForwardRoute {
            epoch: services.coordinator.epoch(),
            members: services.coordinator.leader_candidates(session.database, key),
            levels: ConsistencyLevels { read: session.levels.read().0, ..ConsistencyLevels::default() },
            repeat: ForwardRetry::IfSlow,
            database: session.database,
        };
        let reply = self.reactor.forward_checked(&route, session, probe.args(), None).await;
        let reply = reply.map_err(|failure| CommandError::from(&failure))?;
        let mut lines = reply.bytes.split(|byte| *byte == b'\n').map(<[u8]>::trim_ascii_end);
        match reply.class_of(&reply.bytes).map(|class| class.kind) {
            // The key is no stream, or does not exist.
            Some(ErrorKind::Redis | ErrorKind::WrongType) => Ok(BEFORE_ALL.to_vec()),
            Some(kind) => Err(CommandError::built(kind, lines.next().unwrap_or_default()[1..].to_vec())),
            // The field precedes all entries. Its name is followed by the length of the ID, then the ID.
            None => lines.skip_while(|line| *line != b"last-generated-id").nth(2).map(<[u8]>::to_vec).ok_or(NO_LAST_ID),
        }
    }
}
