//! Takes over a pipelined command that has turned out to be long, here or on the node that it was forwarded to. Its reply is
//! streamed if possible; otherwise it runs again as a transaction (`txn/long.rs`).
//!
//! Invariant: the connection's later commands have not run yet.
//! Invariant: once a part of a reply is sent, a failure closes the connection.

use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use annulus_base::types::{Args, NodeNumber};
use annulus_kv::coordinator::{Batch, ConsistencyLevels, LookupCounts};
use annulus_kv::replica::Failure;
use tokio::time::{Instant, timeout_at};

use crate::command::rdb::RdbStream;
use crate::command::{CommandError, ResolvedCommand, StreamedReply};
use crate::server::buffer_pool::BufferSet;
use crate::server::connection::{Connection, ConnectionClosed, Reactor};
use crate::server::pipeline::command::{ExecContext, ParsedCommand, protocol_of};
use crate::server::pipeline::receipts::last_keyed_command;
use crate::session::SessionLevels;

/// A client has this long to read a streamed reply, plus the time that it takes at [`MIN_BYTES_PER_SECOND`]. The reply's
/// snapshot keeps old files on disk.
const GRACE_PERIOD: Duration = Duration::from_secs(60);
const MIN_BYTES_PER_SECOND: u64 = 64 << 10;

/// Why a planned command starts again as a transaction.
#[derive(Clone, Copy)]
pub(super) enum RerunReason {
    Long,
    Atomicity,
}

/// Where the rest of a streamed reply comes from.
pub(crate) enum PageSource {
    Local(StreamedReply),
    /// The reply with this number on that node.
    Remote(NodeNumber, u64),
    /// The reply to SYNC.
    Rdb(RdbStream),
}

impl PageSource {
    async fn next_page(self, reactor: &Reactor, is_first: bool) -> Result<(Vec<u8>, Option<PageSource>), Failure> {
        match self {
            PageSource::Local(reply) => {
                let (page, rest) = reply.next_page(&reactor.services.coordinator).await?;
                Ok((page, rest.map(PageSource::Local)))
            }
            PageSource::Remote(node, id) => {
                let (page, has_more) = reactor.fetch_page(node, id, is_first).await?;
                Ok((page, has_more.then_some(self)))
            }
            PageSource::Rdb(stream) => {
                let (page, rest) = Box::pin(stream.next_page()).await?;
                Ok((page, rest.map(PageSource::Rdb)))
            }
        }
    }

    async fn close(self, reactor: &Reactor) {
        if let PageSource::Remote(node, id) = self {
            reactor.close_reply(node, id).await;
        }
    }
}

impl Connection {
    /// Finishes the command at `index`, one of whose operations was long.
    pub(super) async fn finish_long(
        &mut self,
        work: &mut BufferSet,
        index: usize,
        resolved: ResolvedCommand,
    ) -> Result<(), ConnectionClosed> {
        let snapshot = work.batch.take_snapshot();
        let entry = &work.entries[index];
        let args = Args::new(&work.input, &work.spans[entry.spans.clone()]);
        let levels = work.batch.levels(entry.operations.start);
        let services = &self.reactor.services;
        let protocol = protocol_of(&self.session);
        match snapshot.and_then(|snapshot| StreamedReply::begin(services, (resolved.command, args), snapshot, protocol))
        {
            Some(reply) => {
                self.reactor.services.stats.count_lookups(LookupCounts { hits: 1, misses: 0 });
                self.stream_reply(work, index, PageSource::Local(reply)).await
            }
            None => {
                self.run_long(work, index, resolved, levels).await;
                Ok(())
            }
        }
    }

    /// Runs the command at `index` as a long transaction.
    pub(crate) async fn run_long(
        &mut self,
        work: &mut BufferSet,
        index: usize,
        resolved: ResolvedCommand,
        levels: ConsistencyLevels,
    ) {
        // It may wait without a reservation for what its first attempt has read.
        work.batch.shrink();
        self.rerun(work, index, resolved, levels, RerunReason::Long).await;
        self.time_slice.end();
    }

    /// Runs the command at `index` as a transaction, in a batch of its own. Returns `false`, without a reply, if it has to
    /// run in parts instead, which a long one never does.
    pub(super) async fn rerun(
        &mut self,
        work: &mut BufferSet,
        index: usize,
        resolved: ResolvedCommand,
        levels: ConsistencyLevels,
        reason: RerunReason,
    ) -> bool {
        self.reactor.services.coordinator.reserve_long_read(&mut work.batch);
        let has_receipt = work.batch.receipt().is_some() && last_keyed_command(work) == Some(index);
        if has_receipt {
            // The first attempt has had no effect.
            self.begin_batch_receipt(work);
        }
        let reactor = &*self.reactor;
        let before = work.output.len();
        let mut batch = Batch::default();
        let services = &*reactor.services;
        let replica = reactor.services.coordinator.replica();
        batch.clear(replica.clock().now_at(reactor.clock.monotonic()));
        batch.set_commit_queue(&reactor.commit);
        // A batch releases only its own reservations before it waits for more.
        batch.set_memory(work.batch.take_memory());
        if has_receipt && let Some(receipt) = work.batch.receipt() {
            batch.set_receipt(0, Arc::clone(receipt));
        }
        // The later commands of the batch have been planned, so the session already shows their SELECT and CONSISTENCY.
        let last_database = self.session.database;
        let last_levels = self.session.levels;
        self.session.select(work.database_of(&work.entries[index]).unwrap_or(last_database));
        self.session.levels = SessionLevels::new(levels.read, levels.write);
        let args = Args::new(&work.input, &work.spans[work.entries[index].spans.clone()]);
        let session = &mut self.session;
        let output = &mut work.output;
        let is_isolated = services.coordinator.is_standalone();
        let mut stage = ExecContext { session, services, batch: &mut batch, output, is_isolated, is_counted: true };
        let command = ParsedCommand { resolved, args };
        let has_replied = match reason {
            RerunReason::Long => {
                Box::pin(reactor.run_long_command(&mut stage, &command, levels)).await;
                true
            }
            RerunReason::Atomicity => reactor.run_multi_key_command(&mut stage, &command).await,
        };
        self.session.select(last_database);
        self.session.levels = last_levels;
        work.batch.set_memory(batch.take_memory());
        if !has_replied {
            return false;
        }
        work.batch.raise_position(batch.position());
        work.batch.record_written(batch.writes());
        work.batch.traces().add_own_dots(batch.traces().own_dots());
        // Its batch ends before its events are published.
        work.batch.traces().take_over_hold(batch.traces());
        work.batch.extend_deferred(&batch.take_deferred());
        work.replies += usize::from(work.output.len() > before);
        self.session.replies.end_command();
        true
    }

    /// Writes the reply to the command at `index` page by page, and sends each but the last before it gets the next.
    pub(crate) async fn stream_reply(
        &mut self,
        work: &mut BufferSet,
        index: usize,
        source: PageSource,
    ) -> Result<(), ConnectionClosed> {
        let reactor = Rc::clone(&self.reactor);
        let before = work.output.len();
        let mut deadline = Instant::now() + GRACE_PERIOD;
        let mut rest = Some(source);
        let mut is_partly_sent = false;
        while let Some(source) = rest.take_if(|_| self.session.replies.is_on()) {
            let begun = Instant::now();
            let page = source.next_page(&reactor, !is_partly_sent).await;
            match page {
                Ok((page, next)) => {
                    work.output.extend_from_slice(&page);
                    rest = next;
                    deadline +=
                        begun.elapsed() + Duration::from_millis(1000 * page.len() as u64 / MIN_BYTES_PER_SECOND);
                    // A client that waits for pages is not idle.
                    self.session.client.active_ms.store(reactor.clock.wall_ms(), Ordering::Relaxed);
                    if rest.is_none() || page.is_empty() && !self.session.client.is_closing() {
                        continue;
                    }
                }
                Err(failure) if is_partly_sent => {
                    tracing::warn!(address = %self.session.client.address, %failure, "cannot finish a large reply: connection closed");
                    return Err(ConnectionClosed);
                }
                Err(failure) => {
                    self.exec_context(work).0.write_error(&CommandError::from(&failure));
                    break;
                }
            }
            is_partly_sent = true;
            // The rest may take minutes, and needs only a page at a time.
            work.batch.release_read_memory();
            if !matches!(timeout_at(deadline, self.deliver_part(work)).await, Ok(Ok(())))
                || self.session.client.is_closing()
            {
                if let Some(source) = rest {
                    source.close(&reactor).await;
                }
                return Err(ConnectionClosed);
            }
        }
        if let Some(source) = rest {
            source.close(&reactor).await;
        }
        // The last page of a reply may look like an error.
        self.end_entry(work, index, if is_partly_sent { work.output.len() } else { before });
        work.replies += usize::from(is_partly_sent);
        self.time_slice.end();
        Ok(())
    }
}
