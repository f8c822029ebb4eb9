//! The loop of one client connection: receive, execute, send.
//!
//! `input.rs` reads, `slow_request.rs` waits for the rest of a request, `upload.rs` takes long values, and `output.rs` sends. The
//! scanner rejects a single request that is too long.
//!
//! Rarely awaited futures are boxed: the smaller a connection's task is, the more tasks fit in the CPU cache.
//!
//! An unauthenticated connection has separate limits (`unauthenticated.rs`) and is closed as soon as a reply cannot be sent
//! immediately.

use std::cell::Cell;
use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll};
use std::time::Duration;

use annulus_base::types::ScriptKind;
use annulus_env::{Clock, Stream, yield_to_ready};
use annulus_kv::coordinator::{CommitQueue, FREE_BYTES, Reservation};
use annulus_kv::thresholds::Threshold;
use annulus_resp::{RequestLimits, Scanner};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::command::Services;
use crate::server::backlog::Backlog;
use crate::server::backpressure::{self, PacedWrite};
use crate::server::blocking::Outage;
use crate::server::buffer_budget::{BufferBudget, BufferShare};
use crate::server::buffer_pool::{BufferPool, BufferSet, READ_BYTES};
use crate::server::forward::{ForwardBatcher, PageQueues};
use crate::server::pause_detector::PauseDetector;
use crate::server::pipeline::durable::ExecutedBatch;
use crate::server::pipeline::group::RunLimits;
use crate::server::pipeline::key_turns::KeyQueues;
use crate::server::pipeline::sampling::KeySampler;
use crate::server::scripts::ScriptRuntime;
use crate::server::spill::SpillFile;
use crate::server::time_slice::TimeSlice;
use crate::server::unauthenticated::{self, PendingLogin};
use crate::server::upload::Uploads;
use crate::session::{ClientAddress, ClientEvent, Session};

/// Larger replies are sent immediately: they cost more than a context switch, and use memory while they wait.
pub(super) const IMMEDIATE_SEND_BYTES: usize = 16 << 10;
/// How often a waiting connection checks its timeouts and limits.
pub(super) const STALL_CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// How long the input of an evicted client is drained, so that it can read the error.
const CLOSE_LINGER: Duration = Duration::from_secs(2);

/// Minimum time between two warnings of the same kind.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// Sent to a connection that is closed for stalling while the buffer budget is full.
const BUFFERS_FULL_REPLY: &[u8] = b"-ERR connection buffers are full; closing this stalled connection\r\n";

/// Size limits that apply to every connection.
#[derive(Clone, Copy, Debug)]
pub struct ConnectionLimits {
    /// Longest argument that is buffered (`max-pair-bytes`).
    pub pair_bytes: usize,
    /// Maximum bytes of buffered requests (`query-buffer-max`).
    pub query_bytes: usize,
}

impl ConnectionLimits {
    fn request_limits(self) -> RequestLimits {
        RequestLimits { argument_bytes: self.pair_bytes, request_bytes: self.query_bytes }
    }

    fn scanner(self, session: &Session) -> Scanner {
        let mut scanner = Scanner::new(self.request_limits());
        scanner.set_auth(session.trust);
        scanner.stop_at_long_arguments(Threshold::UploadedStringBytes.get() as u32);
        scanner
    }
}

/// State shared by the connections of one reactor.
pub(super) struct Reactor {
    pub(super) services: Arc<Services>,
    pub(super) clock: Arc<dyn Clock>,
    pub(super) commit: Arc<CommitQueue>,
    pub(super) pause_detector: PauseDetector,
    pub(super) pool: BufferPool,
    pub(super) key_sampler: KeySampler,
    pub(super) limits: ConnectionLimits,
    pub(super) buffers: Arc<BufferBudget>,
    pub(super) spill: Arc<SpillFile>,
    pub(super) last_http_warning: Cell<Option<Duration>>,
    pub(super) last_outage_warning: Cell<Option<Duration>>,
    pub(super) last_buffers_warning: Cell<Option<Duration>>,
    pub(super) scripting: ScriptRuntime,
    pub(super) forward_batcher: Arc<ForwardBatcher>,
    pub(super) page_queues: PageQueues,
    pub(super) key_queues: Arc<KeyQueues>,
}

impl Reactor {
    /// Counts that the client at `address` was evicted to free buffers, and logs it at most once per [`WARNING_INTERVAL`].
    pub(super) fn record_eviction(&self, address: &ClientAddress) {
        self.buffers.count_closed();
        if self.is_warning_due(&self.last_buffers_warning) {
            tracing::warn!(
                %address,
                closed = self.buffers.closed(),
                "connection buffers are full (connection-buffers-max): closed a stalled client"
            );
        }
    }

    /// Logs that the client at `address` sent HTTP, at most once per [`WARNING_INTERVAL`].
    pub(super) fn warn_of_http(&self, address: &ClientAddress) {
        if self.is_warning_due(&self.last_http_warning) {
            tracing::warn!(
                %address,
                "possible cross-protocol attack: a client sent HTTP (POST or Host:), as a browser does when a web page \
                 targets this port; connection closed"
            );
        }
    }

    /// Logs the `error` that the client at `address` has not been sent, at most once per [`WARNING_INTERVAL`].
    pub(super) fn warn_of_outage(&self, address: &ClientAddress, error: &[u8]) {
        if self.is_warning_due(&self.last_outage_warning) {
            let error = String::from_utf8_lossy(error.strip_prefix(b"-").unwrap_or(error).trim_ascii_end());
            tracing::warn!(%address, ?error, "closed a connection instead of replying with an error (redis-replies)");
        }
    }

    fn is_warning_due(&self, last: &Cell<Option<Duration>>) -> bool {
        let now = self.clock.monotonic();
        let is_due = last.get().is_none_or(|before| now.saturating_sub(before) >= WARNING_INTERVAL);
        if is_due {
            last.set(Some(now));
        }
        is_due
    }
}

/// The connection has ended. The cause is not reported.
#[derive(Debug)]
pub(super) struct ConnectionClosed;

impl From<io::Error> for ConnectionClosed {
    fn from(_: io::Error) -> Self {
        ConnectionClosed
    }
}

/// The state of one client connection.
pub(super) struct Connection {
    pub(super) reactor: Rc<Reactor>,
    pub(super) session: Session,
    pub(super) scanner: Scanner,
    pub(super) run_limits: RunLimits,
    // The script for which the current batch gets `BUSY`. Read once, so that grouping and admission agree.
    pub(super) busy_script: Option<ScriptKind>,
    // Time within the current batch spent sending replies or yielding to other connections.
    pub(super) waited: Duration,
    // Arrival time of the current batch, moved forward by the time the client took to read earlier replies.
    pub(super) arrived: Duration,
    // How long it has waited for the client to send the rest of the current request.
    pub(super) request_wait: Duration,
    // That of the current blocking command.
    pub(super) outage: Outage,
    pub(super) time_slice: TimeSlice,
    // Of the first key of the last pipelined command that took its own locks.
    pub(super) last_key_hash: Option<u64>,
    pub(super) stream: Box<dyn Stream>,
    pub(super) backlog: Option<Box<Backlog>>,
    pub(super) uploads: Option<Box<Uploads>>,
    pub(super) share: BufferShare,
    // That of the running batch, until it is done or waits for its client.
    pub(super) command_memory: Option<Reservation>,
    // Present until the connection authenticates.
    pub(super) pending_login: Option<Box<PendingLogin>>,
    // No input follows that in the buffer.
    pub(super) at_eof: bool,
}

impl Connection {
    /// Creates a connection for a stream that was just attached to this reactor.
    pub(super) fn new(reactor: Rc<Reactor>, stream: Box<dyn Stream>, session: Session) -> Self {
        let scanner = reactor.limits.scanner(&session);
        let share = BufferShare::new(&reactor.buffers);
        let mut connection = Connection {
            reactor,
            session,
            scanner,
            run_limits: RunLimits::default(),
            busy_script: None,
            waited: Duration::ZERO,
            arrived: Duration::ZERO,
            request_wait: Duration::ZERO,
            outage: Outage::default(),
            time_slice: TimeSlice::default(),
            last_key_hash: None,
            stream,
            backlog: None,
            uploads: None,
            share,
            command_memory: None,
            pending_login: None,
            at_eof: false,
        };
        connection.update_auth_limits();
        connection
    }

    /// Makes the scanner of an authenticated connection expect a request at the start of the input.
    pub(super) fn reset_scanner(&mut self) {
        self.scanner = self.reactor.limits.scanner(&self.session);
    }

    /// Switches between the limits of authenticated and unauthenticated connections if the login state has changed.
    fn update_auth_limits(&mut self) {
        if self.session.is_authenticated() != self.pending_login.is_some() {
            return;
        }
        let registry = &self.reactor.services.registry;
        if self.session.is_authenticated() {
            self.pending_login = None;
            self.scanner.set_limits(self.reactor.limits.request_limits());
            registry.mark_authenticated(self.session.client.id);
        } else {
            self.pending_login =
                Some(PendingLogin::new(&self.reactor.buffers.unauthenticated, self.reactor.clock.monotonic()));
            self.scanner.set_limits(unauthenticated::LIMITS);
            registry.mark_unauthenticated(self.session.client.id);
        }
    }

    /// Serves the connection until it ends.
    #[expect(clippy::manual_async_fn, reason = "its future would hold the connection twice")]
    pub(super) fn serve(mut self) -> impl Future<Output = ()> {
        async move {
            let mut slot = None;
            // The error needs no handling: the client is gone or has already received the reason.
            let _ended = self.run(&mut slot).await;
            if let Some(work) = slot {
                self.reactor.pool.put(work);
            }
            self.reactor.services.unsubscribe_all(&mut self.session);
            self.reactor.services.registry.remove(self.session.client.id);
        }
    }

    async fn run(&mut self, slot: &mut Option<Box<BufferSet>>) -> Result<(), ConnectionClosed> {
        let client = Arc::clone(&self.session.client);
        loop {
            let work = tokio::select! {
                biased;
                work = self.receive(slot) => work?,
                call = client.next_event() => match call {
                    ClientEvent::Close => return Ok(()),
                    // The connection was interrupted while sending the reason for its close.
                    ClientEvent::Messages if self.session.closing => return Ok(()),
                    ClientEvent::Messages => {
                        // Let publishers get their replies first: their next messages arrive while these are sent, and
                        // can then be sent together.
                        yield_to_ready().await;
                        slot.take().unwrap_or_else(|| self.reactor.pool.take())
                    }
                },
            };
            *slot = Some(self.serve_input(work).await?);
            if self.session.closing || self.at_eof || client.is_closing() {
                return Ok(());
            }
        }
    }

    /// Executes every complete request in the input and sends the replies. Returns the buffers with the remaining
    /// input.
    async fn serve_input(&mut self, mut work: Box<BufferSet>) -> Result<Box<BufferSet>, ConnectionClosed> {
        loop {
            if self.share.is_full() && self.pending_login.is_none() {
                Box::pin(self.wait_for_budget(&mut work)).await?;
            }
            // The last read may have brought megabytes, and other connections read while this one waits.
            if work.input.len() > FREE_BYTES {
                self.update_share(&work);
            }
            // The box reuses the allocation that the previous connection just freed, so it is already in the CPU cache.
            let executed = Box::pin(self.admit_and_execute(&mut work)).await?;
            self.session.client.end_execution();
            self.session.release_unused_memory();
            if let Some(executed) = executed {
                self.request_wait = Duration::ZERO;
                if work.output.len() > FREE_BYTES {
                    self.update_share(&work);
                }
                let coordinator = &self.reactor.services.coordinator;
                let is_throttled = backpressure::is_needed(coordinator) && work.batch.writes();
                let paced =
                    executed.bulk_bytes.and_then(|bytes| PacedWrite::begin(coordinator, &mut work.batch, bytes));
                work = self.await_durable(work, executed).await?;
                // Only the replies wait. The batch's messages and keyspace events have been published.
                if let Some(paced) = paced {
                    Box::pin(paced.wait(&self.reactor.services.coordinator)).await;
                }
                if is_throttled {
                    Box::pin(backpressure::delay_client(&self.reactor.services.coordinator)).await;
                }
            }
            self.command_memory = None;
            self.update_auth_limits();
            // All results have been copied into replies.
            work.batch.truncate_arena(0);
            self.append_messages(&mut work);
            self.send(&mut work).await?;
            if executed.is_some() && self.session.queue.is_none() || !self.share.is_counted() {
                self.share.end_turn();
            }
            if self.session.closing || self.session.client.is_closing() {
                return Ok(work);
            }
            if executed.is_none() || work.input.is_empty() {
                self.release_uploads();
                let Some(argument) = self.scanner.long_argument(&work.spans) else { return Ok(work) };
                Box::pin(self.take_long_argument(&mut work, argument)).await?;
            }
        }
    }

    /// Executes the next batch, if one is complete, once the node has room for it.
    async fn admit_and_execute(&mut self, work: &mut BufferSet) -> Result<Option<ExecutedBatch>, ConnectionClosed> {
        if self.may_lack_command_memory(work) {
            Box::pin(self.await_command_memory(work)).await?;
        }
        if self.is_fence_due() {
            Box::pin(self.check_fence(work)).await?;
        }
        self.execute_next(work).await
    }

    /// Appends pending push messages to the output, which must end with a complete reply.
    pub(super) fn append_messages(&self, work: &mut BufferSet) {
        if self.session.client.outbox.pending_bytes() > 0 {
            self.session.client.outbox.move_into(&mut work.output);
            // A client that receives messages is not idle.
            self.session.client.active_ms.store(self.reactor.clock.wall_ms(), Ordering::Relaxed);
        }
    }

    /// Reports the connection's current memory use to the buffer budget.
    pub(super) fn update_share(&mut self, work: &BufferSet) {
        let messages = self.session.client.outbox.used_bytes();
        let backlog = self.backlog.as_ref().map_or(0, |backlog| backlog.used_bytes());
        let bytes = work.used_bytes() + self.session.txn_bytes() + messages + backlog;
        self.share.update(bytes, self.session.queue.is_some());
    }

    /// Frees the connection's buffers and sends the client an error before the connection is closed.
    pub(super) async fn evict(&mut self, work: &mut BufferSet) -> ConnectionClosed {
        self.session.closing = true;
        self.reactor.record_eviction(&self.session.client.address);
        (self.session.queue, work.input, work.output) = (None, vec![0; READ_BYTES], Vec::new());
        drop(self.session.watched.take());
        self.backlog = None;
        self.share.update(0, false);
        let close = async {
            self.stream.write_all(BUFFERS_FULL_REPLY).await?;
            self.stream.shutdown().await?;
            // Closing with unread input would reset the connection, and the error would be lost.
            while self.stream.read(&mut work.input).await? > 0 {}
            io::Result::Ok(())
        };
        // Best effort: a client that still does not read misses the error.
        drop(tokio::time::timeout(CLOSE_LINGER, close).await);
        work.input.clear();
        ConnectionClosed
    }

    /// Whether a wait that started at `begun` has reached the stall timeout. A client cannot send while its input is being spilled.
    pub(super) fn has_stalled(&self, begun: Duration) -> bool {
        self.reactor.clock.monotonic().saturating_sub(begun) >= self.share.stall_timeout()
            && !self.backlog.as_ref().is_some_and(|backlog| backlog.is_writing())
    }

    /// Waits for input, subject to the timeouts that apply to this connection.
    async fn receive(&mut self, slot: &mut Option<Box<BufferSet>>) -> Result<Box<BufferSet>, ConnectionClosed> {
        if self.pending_login.is_some() {
            return Box::pin(self.receive_unauthenticated(slot)).await;
        }
        // Empty buffers return to the pool, however large the last reply has made them.
        let buffered = slot.as_ref().filter(|work| !work.is_idle()).map_or(0, |work| work.used_bytes());
        self.share.update(buffered + self.session.txn_bytes(), self.session.queue.is_some());
        if self.share.is_counted() {
            return Box::pin(self.receive_rest(slot)).await;
        }
        poll_fn(|context| self.poll_request(slot, context)).await
    }

    /// Waits for input from an unauthenticated client until its login timeout, keeping only the bytes received so far.
    async fn receive_unauthenticated(
        &mut self,
        slot: &mut Option<Box<BufferSet>>,
    ) -> Result<Box<BufferSet>, ConnectionClosed> {
        self.share.update(0, false);
        let Some(mut login) = self.pending_login.take() else { return Err(ConnectionClosed) };
        if let Some(work) = slot.take() {
            let has_room = login.save_input(&work);
            self.reactor.pool.put(work);
            if !has_room {
                self.try_send(unauthenticated::BUDGET_FULL_REPLY).await;
                return Err(ConnectionClosed);
            }
        }
        let waited = self.reactor.clock.monotonic().saturating_sub(login.since);
        let receiving = poll_fn(|context| self.poll_request(slot, context));
        let received = tokio::time::timeout(unauthenticated::LOGIN_TIMEOUT.saturating_sub(waited), receiving).await;
        let mut work = received.map_err(|_| ConnectionClosed)??;
        login.restore_input(&mut work);
        self.pending_login = Some(login);
        Ok(work)
    }

    /// Sends a line if the socket accepts it without blocking.
    async fn try_send(&mut self, line: &[u8]) {
        poll_fn(|context| {
            // Best effort: a client that does not read misses the line.
            drop(Pin::new(&mut *self.stream).poll_write(context, line));
            Poll::Ready(())
        })
        .await;
    }

    /// Polls for input and returns the buffers that contain it. Empty buffers go back to the pool.
    #[inline]
    pub(super) fn poll_request(
        &mut self,
        slot: &mut Option<Box<BufferSet>>,
        context: &mut Context<'_>,
    ) -> Poll<Result<Box<BufferSet>, ConnectionClosed>> {
        let mut work = slot.take().unwrap_or_else(|| self.reactor.pool.take());
        match self.poll_receive(&mut work.input, context) {
            Poll::Pending => {
                self.time_slice.end();
                if work.is_idle() {
                    self.reactor.pool.put(work);
                } else {
                    *slot = Some(work);
                }
                Poll::Pending
            }
            Poll::Ready(true) => Poll::Ready(Ok(work)),
            Poll::Ready(false) => {
                *slot = Some(work);
                Poll::Ready(Err(ConnectionClosed))
            }
        }
    }
}
