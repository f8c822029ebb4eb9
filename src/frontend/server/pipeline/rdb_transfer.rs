//! Sends an RDB file as the streamed reply to SYNC, and closes the connection.
//!
//! Invariant: no reply follows the file's mark, because `redis-cli` looks for it only at the end of what it has read.

use std::ops::Range;
use std::sync::Arc;

use annulus_base::types::plain;

use crate::command::rdb::RdbStream;
use crate::command::{CommandError, ResolvedCommand};
use crate::server::buffer_pool::{BufferSet, RequestEntry, RequestStep};
use crate::server::connection::{Connection, ConnectionClosed};
use crate::server::pipeline::long::PageSource;

impl Connection {
    /// Runs the SYNC of a client that asks only for the file.
    pub(super) async fn run_sync(
        &mut self,
        work: &mut BufferSet,
        resolved: ResolvedCommand,
        spans: Range<usize>,
    ) -> Result<(), ConnectionClosed> {
        let services = Arc::clone(&self.reactor.services);
        let client = Arc::clone(&self.session.client);
        client.set_last_command(resolved.index);
        // It writes nothing, so CLIENT PAUSE need not wait for it.
        client.end_execution();
        let begun = self.reactor.clock.monotonic();
        let waited = self.waited;
        let arrived = self.arrived;
        let contents = self.session.rdb_request.contents;
        let stream = match Box::pin(RdbStream::start(&services, contents)).await {
            Ok(stream) => stream,
            Err(failure) => {
                self.plan(work, spans, RequestStep::Refuse(CommandError::from(&failure), Some(resolved)));
                return self.run_entry(work, 0).await;
            }
        };
        let user = plain(&String::from_utf8_lossy(&client.user_name())).into_owned();
        tracing::info!(user, client = %client.address, ?contents, "sending an RDB file for SYNC");
        let operations = work.batch.len()..work.batch.len();
        work.entries.push(RequestEntry { spans, operations, step: RequestStep::Finish(resolved) });
        self.stream_reply(work, 0, PageSource::Rdb(stream)).await?;
        self.session.closing = true;
        // The transfer counts neither as latency nor as idle time.
        let now = self.reactor.clock.monotonic();
        let took = now.saturating_sub(begun);
        (self.waited, self.arrived) = (waited + took, arrived + took);
        work.batch.set_time(services.coordinator.replica().clock().now_at(now));
        Ok(())
    }
}
