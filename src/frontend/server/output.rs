//! Sends a connection's replies. While the socket is full, the connection executes nothing, but keeps reading
//! (`input.rs`).
//!
//! While the buffer budget is scarce, replies that wait for their client move to the spill file, so that nobody else has
//! to wait for that client.
//!
//! A client that neither reads nor writes for [`BufferBudget::stall_timeout`] is disconnected; a killed client is
//! disconnected at once, even with unsent replies.
//!
//! [`BufferBudget::stall_timeout`]: crate::server::buffer_budget::BufferBudget::stall_timeout

use std::collections::VecDeque;
use std::future::poll_fn;
use std::mem::take;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll};
use std::time::Duration;

use annulus_kv::coordinator::BatchMemory;

use crate::server::buffer_pool::BufferSet;
use crate::server::connection::{Connection, ConnectionClosed, STALL_CHECK_INTERVAL};
use crate::server::input::Overflow;
use crate::server::spill::{BLOCK_BYTES, SpillBlock, spill_job};

/// Replies beyond this size are sent before more commands are executed.
const MAX_OUTPUT_BYTES: usize = 1 << 20;
/// Replaces [`MAX_OUTPUT_BYTES`] while the buffer budget is scarce.
const SCARCE_OUTPUT_BYTES: usize = 64 << 10;
/// A smaller output buffer is not spilled, because a block of it would return to memory at once.
const MIN_SPILLED_BYTES: usize = 4 * BLOCK_BYTES;

/// When a client last made progress, and how many bytes it had written by then.
struct Progress {
    at: Duration,
    received_bytes: u64,
}

impl Connection {
    /// Sends all replies.
    pub(super) async fn send(&mut self, work: &mut BufferSet) -> Result<(), ConnectionClosed> {
        if work.output.is_empty() {
            return Ok(());
        }
        let bytes = work.output.len();
        let mut sent = 0;
        // The last round flushes, because TLS may still hold the end of the output.
        loop {
            let is_flush = sent == bytes;
            // A timer is created only if the socket does not accept everything at once.
            match poll_fn(|context| Poll::Ready(self.poll_write(&work.output[sent..], context))).await {
                Poll::Ready(count) => sent += count?,
                Poll::Pending if self.pending_login.is_some() => return Err(ConnectionClosed),
                Poll::Pending => break Box::pin(self.send_rest(work, sent)).await?,
            }
            if is_flush {
                break;
            }
        }
        self.session.client.outbox.mark_flushed();
        self.session.client.count_sent(bytes);
        self.session.client.reply_bytes.store(0, Ordering::Relaxed);
        work.output.clear();
        (work.replies, work.is_partly_sent) = (0, false);
        work.output.shrink_to(self.output_limit());
        if self.share.is_counted() {
            self.update_share(work);
        }
        drop(work.batch.take_memory());
        Ok(())
    }

    /// Sends and flushes the output from offset `sent`, as fast as the client reads.
    async fn send_rest(&mut self, work: &mut BufferSet, mut sent: usize) -> Result<(), ConnectionClosed> {
        let mut progress = self.progress_now();
        let mut overflow = Overflow::Leave;
        let mut unsent_bytes = work.output.len() - sent;
        let mut spilled = VecDeque::new();
        let mut may_spill = work.output.capacity() >= MIN_SPILLED_BYTES;
        self.update_share(work);
        // Others may wait for these reservations only as long as spilling can end the wait.
        let mut memory = Some(work.batch.take_memory());
        if !may_spill {
            memory = None;
        }
        memory.iter_mut().for_each(BatchMemory::shrink_read);
        self.command_memory = None;
        loop {
            self.update_share(work);
            self.check_output_limit(unsent_bytes)?;
            // This includes reads, which wait for these replies to leave memory.
            let is_scarce = self.reactor.buffers.memory.is_scarce();
            if is_scarce || unsent_bytes > MAX_OUTPUT_BYTES {
                work.batch.shrink();
            }
            if is_scarce && take(&mut may_spill) {
                match self.spill_output(work, sent).await {
                    Some(blocks) => (spilled, sent, memory) = (blocks.into(), 0, None),
                    None => memory.iter_mut().for_each(BatchMemory::release_read),
                }
            }
            if sent == work.output.len()
                && let Some(block) = spilled.pop_front()
            {
                let read = spill_job(&self.reactor.services.coordinator, move || SpillBlock::read(block)).await;
                (work.output, sent) = (read.map_err(|error| self.abandon(&error))?, 0);
            }
            match self.send_some(work, sent, overflow).await? {
                Some(_) if unsent_bytes == 0 => return Ok(()),
                Some(count) => {
                    sent += count;
                    unsent_bytes -= count;
                    // A client that reads replies is not idle, and can be slowed down without a deadlock.
                    self.session.client.active_ms.store(self.reactor.clock.wall_ms(), Ordering::Relaxed);
                    (progress, overflow) = (self.progress_now(), Overflow::Leave);
                }
                None => {
                    // Other clients' keyspace events do not wait for a client that does not read.
                    work.batch.traces().stop_holding();
                    self.check_progress(&mut progress)?;
                    overflow = Overflow::Spill;
                }
            }
        }
    }

    /// Empties the output, and returns its bytes from offset `sent` as blocks. Changes nothing if the spill file has no room.
    async fn spill_output(&mut self, work: &mut BufferSet, sent: usize) -> Option<Vec<SpillBlock>> {
        if !self.reactor.spill.has_spare_room(work.output.len() - sent) {
            return None;
        }
        let output = Arc::new(take(&mut work.output));
        let spill = Arc::clone(&self.reactor.spill);
        let lent = Arc::clone(&output);
        let written = spill_job(&self.reactor.services.coordinator, move || spill.write(&lent[sent..])).await;
        if let Err(error) = &written {
            tracing::debug!(address = %self.session.client.address, %error, "cannot spill a reply");
            work.output = Arc::unwrap_or_clone(output);
        }
        self.update_share(work);
        written.ok()
    }

    /// Waits until the socket accepts some of the output from offset `sent`, and returns the byte count. Returns `None`
    /// after [`STALL_CHECK_INTERVAL`].
    async fn send_some(
        &mut self,
        work: &mut BufferSet,
        sent: usize,
        overflow: Overflow,
    ) -> Result<Option<usize>, ConnectionClosed> {
        let client = Arc::clone(&self.session.client);
        let written = poll_fn(|context| {
            let written = self.poll_write(&work.output[sent..], context);
            if written.is_pending() {
                // A client that has closed its sending side may still read.
                _ = self.poll_while_waiting(work, overflow, context);
            }
            written
        });
        tokio::select! {
            biased;
            () = client.killed() => Err(ConnectionClosed),
            written = tokio::time::timeout(STALL_CHECK_INTERVAL, written) => written.ok().transpose(),
        }
    }

    /// Writes some of `bytes`, or flushes the stream if there are none.
    #[inline]
    fn poll_write(&mut self, bytes: &[u8], context: &mut Context<'_>) -> Poll<Result<usize, ConnectionClosed>> {
        let stream = Pin::new(&mut *self.stream);
        let written = if bytes.is_empty() {
            stream.poll_flush(context).map_ok(|()| 0)
        } else {
            stream.poll_write(context, bytes)
        };
        written.map_err(ConnectionClosed::from)
    }

    fn progress_now(&self) -> Progress {
        let received_bytes = self.session.client.received_bytes.load(Ordering::Relaxed);
        Progress { at: self.reactor.clock.monotonic(), received_bytes }
    }

    /// Closes the connection if its client, which does not read, is not writing a pipeline either.
    fn check_progress(&mut self, last: &mut Progress) -> Result<(), ConnectionClosed> {
        let now = self.progress_now();
        if now.received_bytes - last.received_bytes >= BLOCK_BYTES as u64 {
            self.session.client.active_ms.store(self.reactor.clock.wall_ms(), Ordering::Relaxed);
            *last = now;
        }
        if !self.has_stalled(last.at) {
            return Ok(());
        }
        let address = &self.session.client.address;
        if self.share.is_full() {
            self.reactor.record_eviction(address);
        } else {
            tracing::warn!(%address, "a client has not read its replies for a minute: connection closed");
        }
        Err(ConnectionClosed)
    }

    /// Closes the connection if `unsent_bytes` and its push messages exceed its output limit. While the buffer budget is
    /// scarce, any large amount with unread push messages does, because it starves other clients.
    fn check_output_limit(&self, unsent_bytes: usize) -> Result<(), ConnectionClosed> {
        let client = &self.session.client;
        let tunables = self.reactor.services.admin.tunables();
        client.reply_bytes.store(unsent_bytes as u64, Ordering::Relaxed);
        let limit = if client.is_subscribed() { &tunables.message_limit } else { &tunables.reply_limit };
        let bytes = unsent_bytes + client.outbox.pending_bytes();
        let starves_others =
            client.outbox.pending_bytes() > 0 && bytes > MAX_OUTPUT_BYTES && self.reactor.buffers.is_scarce();
        if starves_others || limit.is_exceeded(client, (bytes, self.reactor.clock.wall_ms())) {
            client.kill_at_output_limit();
            return Err(ConnectionClosed);
        }
        Ok(())
    }

    /// Returns the output size above which replies are sent before more commands are executed.
    pub(super) fn output_limit(&self) -> usize {
        if self.reactor.buffers.is_scarce() { SCARCE_OUTPUT_BYTES } else { MAX_OUTPUT_BYTES }
    }
}
