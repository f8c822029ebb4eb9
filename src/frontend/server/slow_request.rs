//! Waits for the rest of a large request.
//!
//! Slow clients could fill the buffer budget with partial requests, and would then finish one at a time while all others wait. So once
//! the budget is half used, such a request moves to the backlog, and returns to memory when it is complete.
//!
//! Invariant: the backlog has the request from its first byte and the scanner is reset, so the wait can end at any time.

use std::future::poll_fn;
use std::mem::take;
use std::task::Poll;
use std::time::Duration;

use annulus_resp::{RequestLimits, Scanned, Scanner};
use tokio::time::timeout;

use crate::server::backlog::Backlog;
use crate::server::buffer_pool::BufferSet;
use crate::server::connection::{Connection, ConnectionClosed, STALL_CHECK_INTERVAL};
use crate::server::spill::BLOCK_BYTES;

/// A shorter part takes little more memory than a backlog does. An inline request is never this long.
const MIN_SPILLED_BYTES: usize = 2 * BLOCK_BYTES;

/// Finds the end of a request without keeping its bytes.
struct RequestEnd {
    /// Its limits make it skip every argument.
    scanner: Scanner,
    unscanned: Vec<u8>,
}

impl RequestEnd {
    fn new() -> RequestEnd {
        RequestEnd {
            scanner: Scanner::new(RequestLimits { argument_bytes: 0, request_bytes: 0 }),
            unscanned: Vec::new(),
        }
    }

    /// Takes the next bytes, and returns whether the request has ended or is invalid.
    fn is_within(&mut self, bytes: &[u8]) -> bool {
        let mut spans = Vec::new();
        bytes.chunks(BLOCK_BYTES).any(|block| {
            self.unscanned.extend_from_slice(block);
            let scanned = self.scanner.next(&mut self.unscanned, &mut spans);
            self.unscanned = self.unscanned.split_off(self.scanner.rebase(&mut spans));
            !matches!(scanned, Ok(Scanned::Incomplete))
        })
    }
}

impl Connection {
    /// Returns the buffers with more input. Evicts the connection if it stalls while the buffer budget is full.
    pub(super) async fn receive_rest(
        &mut self,
        slot: &mut Option<Box<BufferSet>>,
    ) -> Result<Box<BufferSet>, ConnectionClosed> {
        let mut last_input = self.reactor.clock.monotonic();
        loop {
            if let Some(work) = slot.as_mut().filter(|work| self.should_spill(work)) {
                self.spill_request(work).await?;
                last_input = self.reactor.clock.monotonic();
            }
            let begun = self.reactor.clock.monotonic();
            let received = timeout(STALL_CHECK_INTERVAL, poll_fn(|context| self.poll_request(slot, context))).await;
            self.request_wait += self.reactor.clock.monotonic().saturating_sub(begun);
            if let Ok(work) = received {
                return work;
            }
            // With a backlog, the input comes from the disk.
            if self.backlog.is_none() && self.is_due_for_eviction(last_input) {
                let work = slot.get_or_insert_with(|| self.reactor.pool.take());
                return Err(self.evict(work).await);
            }
        }
    }

    pub(super) fn is_due_for_eviction(&self, last_input: Duration) -> bool {
        self.share.is_full() && self.has_stalled(last_input)
    }

    /// The queue of an open `MULTI` block would stay in memory, and such connections delay only each other.
    fn should_spill(&self, work: &BufferSet) -> bool {
        let bytes = work.input.len().saturating_sub(self.scanner.consumed());
        self.request_wait >= STALL_CHECK_INTERVAL
            && bytes >= MIN_SPILLED_BYTES
            && self.reactor.buffers.is_half_used()
            && self.backlog.is_none()
            && self.session.queue.is_none()
            && work.scanned.is_empty()
            && !self.scanner.has_replaced_argument()
            && self.reactor.spill.has_spare_room(bytes + self.scanner.bytes_needed(work.input.len()))
    }

    /// Moves the partial request to a backlog, and fills that until the request is complete or the spill file has no room.
    async fn spill_request(&mut self, work: &mut BufferSet) -> Result<(), ConnectionClosed> {
        let mut request = take(&mut work.input);
        let mut end = RequestEnd::new();
        request.drain(..self.scanner.consumed());
        let mut is_over = end.is_within(&request);
        work.spans.clear();
        self.reset_scanner();
        take(&mut self.request_wait);
        self.backlog = Some(Backlog::new(&self.reactor.services.coordinator, &self.reactor.spill, request));
        let mut last_input = self.reactor.clock.monotonic();
        while !is_over {
            let filled = poll_fn(|context| {
                let Some(backlog) = &mut self.backlog else { return Poll::Ready(None) };
                let filled = backlog.poll_fill(&mut *self.stream, context).map(Result::ok);
                if backlog.used_bytes() <= BLOCK_BYTES {
                    self.share.end_turn();
                }
                self.update_share(work);
                filled
            });
            match timeout(STALL_CHECK_INTERVAL, filled).await {
                Ok(None | Some(0)) => break,
                Ok(Some(count)) => {
                    self.session.client.count_received(count);
                    last_input = self.reactor.clock.monotonic();
                    is_over = self.backlog.as_ref().is_none_or(|backlog| end.is_within(backlog.newest(count)))
                        || !self.reactor.spill.has_spare_room(BLOCK_BYTES);
                }
                Err(_) if self.is_due_for_eviction(last_input) => return Err(self.evict(work).await),
                Err(_) => {}
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::RequestEnd;

    #[test]
    fn end_is_found_however_the_request_is_split() {
        let value = "*1\r\n".repeat(30_000);
        let request = format!("*4\r\n$4\r\nHSET\r\n$0\r\n\r\n${}\r\n{value}\r\n$1\r\nv\r\n", value.len());
        for size in [1, 2, 7, 4096, 100_000, request.len()] {
            let mut end = RequestEnd::new();
            let last = request.as_bytes().chunks(size).position(|part| end.is_within(part) || end.unscanned.len() > 16);
            assert_eq!(last, Some((request.len() - 1) / size), "parts of {size}");
        }
        assert!(RequestEnd::new().is_within(b"*2\r\n$1\r\na\r\n+"[..].repeat(2).as_slice()), "a protocol error");
    }
}
