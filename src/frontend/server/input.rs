//! Reads a connection's input: from its backlog while it has one, and otherwise from the socket.
//!
//! A connection that waits for its client, or in a blocking command, keeps reading, because the client may not read
//! before it has written all its requests. What the input buffer has no room for goes to the backlog. If that cannot
//! grow, the connection is closed.

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll, Waker, ready};

use annulus_resp::Scanner;
use bytes::BufMut as _;
use tokio_util::io::poll_read_buf;

use crate::server::backlog::Backlog;
use crate::server::buffer_pool::{BufferSet, READ_BYTES};
use crate::server::connection::{Connection, ConnectionClosed};
use crate::server::spill::SpillError;

/// Input buffers grow by doubling up to this size.
const DOUBLING_LIMIT_BYTES: usize = 1 << 20;

/// What happens to input for which the input buffer has no room.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Overflow {
    /// It stays in the socket, which slows the client down.
    Leave,
    /// It goes to the backlog.
    Spill,
}

impl Connection {
    /// Appends the next available bytes to `input`. Returns `false` at the end of the stream or after an error.
    #[inline]
    pub(super) fn poll_receive(&mut self, input: &mut Vec<u8>, context: &mut Context<'_>) -> Poll<bool> {
        if self.backlog.is_some()
            && let Some(has_received) = ready!(self.poll_backlog(input, context))
        {
            return Poll::Ready(has_received);
        }
        make_room(input, &self.scanner, READ_BYTES);
        // Otherwise each connection could add the megabytes in its socket to a full budget.
        let input = &mut input.limit(if self.share.may_grow() { usize::MAX } else { READ_BYTES });
        let count = ready!(poll_read_buf(Pin::new(&mut *self.stream), context, input)).unwrap_or(0);
        self.session.client.count_received(count);
        Poll::Ready(count > 0)
    }

    /// Like [`Connection::poll_receive`]. Returns `None` if the backlog is used up and the socket is next.
    #[cold]
    fn poll_backlog(&mut self, input: &mut Vec<u8>, context: &mut Context<'_>) -> Poll<Option<bool>> {
        let Some(backlog) = &mut self.backlog else { return Poll::Ready(None) };
        Poll::Ready(match ready!(backlog.poll_take(context)) {
            Ok(bytes) if bytes.is_empty() => self.backlog.take().filter(|it| it.has_ended()).map(|_| false),
            Ok(bytes) => {
                make_room(input, &self.scanner, bytes.len());
                input.extend_from_slice(&bytes);
                Some(true)
            }
            Err(error) => {
                self.abandon(&error);
                Some(false)
            }
        })
    }

    /// Gives up a connection whose bytes cannot be spilled or read back.
    #[cold]
    pub(super) fn abandon(&mut self, error: &SpillError) -> ConnectionClosed {
        (self.backlog, self.at_eof) = (None, true);
        self.session.client.kill();
        self.reactor.spill.count_closed();
        tracing::warn!(
            address = %self.session.client.address,
            %error,
            "cannot buffer the pipeline of a client on disk: connection closed"
        );
        ConnectionClosed
    }

    /// Whether more input may be read from the socket into memory before any is executed. A little always may, unless there is a
    /// backlog, so that a disconnect right after a waiting request is noticed.
    pub(super) fn has_input_room(&self, work: &BufferSet) -> bool {
        if self.backlog.is_some() {
            return false;
        }
        // Such input may stay for long, so it must not make the budget scarce.
        work.input.len().saturating_sub(self.scanner.consumed()) < READ_BYTES
            || work.input.len() < self.reactor.limits.query_bytes && !self.reactor.buffers.is_half_used()
    }

    /// Reads input while the connection waits for something else; is ready once no more can follow. After
    /// [`Overflow::Leave`] there may be no wake-up, so the caller has to poll again from time to time.
    pub(super) fn poll_while_waiting(
        &mut self,
        work: &mut BufferSet,
        overflow: Overflow,
        context: &mut Context<'_>,
    ) -> Poll<()> {
        while !self.has_input_ended() {
            self.update_share(work);
            if self.has_input_room(work) {
                self.at_eof = !ready!(self.poll_receive(&mut work.input, context));
                let unexecuted = work.input.len().saturating_sub(self.scanner.consumed());
                self.session.client.query_bytes.store(unexecuted as u64, Ordering::Relaxed);
                continue;
            }
            if overflow == Overflow::Leave {
                return Poll::Pending;
            }
            let reactor = &self.reactor;
            let backlog = self
                .backlog
                .get_or_insert_with(|| Backlog::new(&reactor.services.coordinator, &reactor.spill, Vec::new()));
            match ready!(backlog.poll_fill(&mut *self.stream, context)) {
                Ok(count) => self.session.client.count_received(count),
                Err(error) => _ = self.abandon(&error),
            }
        }
        Poll::Ready(())
    }

    fn has_input_ended(&self) -> bool {
        self.at_eof || self.backlog.as_ref().is_some_and(|backlog| backlog.has_ended())
    }

    /// Whether the client has closed the connection, judging by the input that is available now and has room.
    #[cold]
    pub(super) async fn is_closed(&mut self, work: &mut BufferSet) -> bool {
        poll_fn(|context| Poll::Ready(self.poll_while_waiting(work, Overflow::Leave, context).is_ready())).await
    }

    /// Waits until the client closes the connection.
    pub(super) async fn closed(&mut self, work: &mut BufferSet) {
        poll_fn(|context| self.poll_closed(work, Overflow::Spill, context)).await;
    }

    /// Like [`Connection::poll_while_waiting`], for a wait in which many clients may stay for a long time.
    pub(super) fn poll_closed(
        &mut self,
        work: &mut BufferSet,
        overflow: Overflow,
        context: &mut Context<'_>,
    ) -> Poll<()> {
        drop(work.batch.take_memory());
        self.command_memory = None;
        self.share.end_output_turn();
        work.output.shrink_to(READ_BYTES);
        let closed = self.poll_while_waiting(work, overflow, context);
        if work.input.len() < READ_BYTES {
            work.input.shrink_to_fit();
        }
        closed
    }

    /// Reads what has arrived of a long pipeline, until the input has `max_bytes`, so that more commands share a commit.
    pub(super) fn read_ahead(&mut self, work: &mut BufferSet, max_bytes: usize) {
        if work.input.len() >= READ_BYTES / 2 && !self.reactor.buffers.is_scarce() {
            // The end of the stream is remembered, and the next wait for input registers its own waker.
            let context = &mut Context::from_waker(Waker::noop());
            while !self.at_eof
                && work.input.len() < max_bytes.min(self.reactor.limits.query_bytes)
                && let Poll::Ready(has_received) = self.poll_receive(&mut work.input, context)
            {
                self.at_eof = !has_received;
            }
            self.update_share(work);
        }
    }
}

/// Ensures that `input` has room for at least `bytes` more.
#[inline]
fn make_room(input: &mut Vec<u8>, scanner: &Scanner, bytes: usize) {
    if input.capacity() - input.len() < bytes {
        // Large buffers grow by an eighth, because doubling a 64 MB buffer would waste too much.
        let step = input.len() / if input.len() < DOUBLING_LIMIT_BYTES { 1 } else { 8 };
        // Every step copies the buffer, so a long argument takes few. Memory still follows the bytes received.
        let for_argument = (scanner.bytes_needed(input.len()) + 2 * READ_BYTES).min(7 * input.len());
        input.reserve_exact(bytes.max(step).max(if input.len() > READ_BYTES { for_argument } else { 0 }));
    }
}
