//! Counts the buffers of all connections in [`ClientMemory`]: requests, replies and the state of MULTI and WATCH.
//!
//! A connection is counted only once it uses more than [`FREE_BYTES`], so small requests touch no shared state. At
//! [`BufferBudget::is_scarce`], connections send replies in small parts, and spill those that wait for their client.
//!
//! At [`BufferShare::is_full`], a connection needs a *turn*: a reservation of extra memory, which lasts until its next batch or
//! `MULTI` block has been answered. A client that neither reads its replies nor completes its request is then closed after
//! [`BufferShare::stall_timeout`] rather than after a minute, so that it cannot keep a turn or the buffers.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use annulus_kv::coordinator::{ClientMemory, FREE_BYTES, MemoryUse, Reservation, WaitLimit};
use tokio::time::Instant;

use crate::server::buffer_pool::BufferSet;
use crate::server::connection::{Connection, ConnectionClosed};
use crate::server::unauthenticated::LoginBudget;

/// A connection is closed if its client reads no reply bytes for this long, or if no other gets a turn while it waits for one.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum time that a connection may keep its turn.
const MAX_TURN_TIME: Duration = Duration::from_secs(30);
/// While the budget is full, a client that neither reads replies nor completes its request is disconnected after this
/// long.
const STALL_TIMEOUT_WHEN_FULL: Duration = Duration::from_secs(5);
/// This many short requests have a turn at a time.
const SHORT_TURNS: usize = 16;

/// The memory budget shared by the buffers of all connections.
#[derive(Debug)]
pub struct BufferBudget {
    pub memory: Arc<ClientMemory>,
    closed: AtomicU64,
    /// The separate budget of unauthenticated connections.
    pub(super) unauthenticated: Arc<LoginBudget>,
}

impl BufferBudget {
    /// Creates a budget of `limit` bytes.
    #[must_use]
    pub fn new(limit: usize) -> Arc<Self> {
        let memory = ClientMemory::new(limit);
        Arc::new(BufferBudget { memory, closed: AtomicU64::new(0), unauthenticated: Arc::default() })
    }

    /// Returns the bytes in use, excluding connections within their free allowance.
    #[must_use]
    pub fn used_bytes(&self) -> usize {
        self.memory.bytes(MemoryUse::Buffers) + self.memory.bytes(MemoryUse::OpenBlocks)
    }

    /// Returns the number of connections closed for stalling while the budget was full.
    #[must_use]
    pub fn closed(&self) -> u64 {
        self.closed.load(Ordering::Relaxed)
    }

    /// Counts a connection that is closed for stalling.
    pub(super) fn count_closed(&self) {
        self.closed.fetch_add(1, Ordering::Relaxed);
    }

    /// Whether half of the budget is used.
    pub(super) fn is_half_used(&self) -> bool {
        self.memory.bytes(MemoryUse::Buffers) >= self.memory.limit(MemoryUse::Buffers) / 2
    }

    /// Whether three quarters of the budget are used. The rest is reserved for requests in progress and replies.
    pub(super) fn is_scarce(&self) -> bool {
        self.memory.bytes(MemoryUse::Buffers) >= self.memory.limit(MemoryUse::Buffers) / 4 * 3
    }
}

/// One connection's share of the budget, released on drop.
pub(super) struct BufferShare {
    memory: Arc<ClientMemory>,
    buffers: Reservation,
    /// The connection's turn, and when it began.
    turn: Option<(Reservation, Instant)>,
}

impl BufferShare {
    pub(super) fn new(budget: &BufferBudget) -> Self {
        let memory = Arc::clone(&budget.memory);
        BufferShare { buffers: Reservation::new(&memory, MemoryUse::Buffers), memory, turn: None }
    }

    /// Whether the buffers of this connection and those like it have reached their limit.
    #[inline]
    pub(super) fn is_full(&self) -> bool {
        self.memory.is_full(self.buffers.purpose())
    }

    /// Whether the connection uses more than the free allowance.
    #[inline]
    pub(super) fn is_counted(&self) -> bool {
        self.buffers.bytes() > 0
    }

    /// Whether the connection may take much more memory.
    #[inline]
    pub(super) fn may_grow(&self) -> bool {
        !self.is_full() || self.turn.as_ref().is_some_and(|(turn, _)| turn.bytes() >= self.memory.limit(turn.purpose()))
    }

    /// Returns how long the client may occupy buffers without making progress.
    pub(super) fn stall_timeout(&self) -> Duration {
        if self.is_full() { STALL_TIMEOUT_WHEN_FULL } else { STALL_TIMEOUT }
    }

    /// Updates the number of bytes that the connection uses, and whether it is between `MULTI` and `EXEC`.
    #[inline]
    pub(super) fn update(&mut self, bytes: usize, has_open_block: bool) {
        let bytes = if bytes <= FREE_BYTES { 0 } else { bytes };
        if bytes > 0 || self.is_counted() {
            self.resize(bytes, has_open_block);
        }
    }

    fn resize(&mut self, bytes: usize, has_open_block: bool) {
        let purpose = if has_open_block && bytes > 0 { MemoryUse::OpenBlocks } else { MemoryUse::Buffers };
        if purpose != self.buffers.purpose() || bytes == 0 {
            self.buffers = Reservation::new(&self.memory, purpose);
            self.end_turn();
        }
        self.buffers.grow(bytes);
        self.buffers.shrink_to(bytes);
        if let Some((turn, _)) = &mut self.turn
            && turn.purpose() == MemoryUse::ExtraOutput
        {
            turn.grow(bytes);
            turn.shrink_to(bytes);
        }
    }

    /// The turn that the connection needs for a request of `expected_bytes`. Only a short one shares its queue's limit, because the
    /// size is a guess.
    fn needed_turn(&self, expected_bytes: usize) -> (MemoryUse, usize) {
        if !self.is_counted() {
            return (MemoryUse::ExtraOutput, 1);
        }
        if self.buffers.purpose() == MemoryUse::OpenBlocks {
            return (MemoryUse::ExtraBlock, self.memory.limit(MemoryUse::ExtraBlock));
        }
        let short_bytes = self.memory.limit(MemoryUse::ShortInput) / SHORT_TURNS;
        // Requests that have outgrown a short turn keep their bytes while they wait again.
        let has_room = self.memory.bytes(MemoryUse::Buffers) / 2 < self.memory.limit(MemoryUse::Buffers);
        if has_room && self.buffers.bytes().max(expected_bytes) <= short_bytes {
            return (MemoryUse::ShortInput, short_bytes);
        }
        (MemoryUse::ExtraInput, self.memory.limit(MemoryUse::ExtraInput))
    }

    /// Gives up a turn for output before a long wait. One for input stays, or waiting connections could add input without limit.
    pub(super) fn end_output_turn(&mut self) {
        self.turn.take_if(|(turn, _)| turn.purpose() == MemoryUse::ExtraOutput);
    }

    /// Counts the time of the turn from now, after a wait that was not the client's doing.
    pub(super) fn restart_turn(&mut self) {
        if let Some((_, begun)) = &mut self.turn {
            *begun = Instant::now();
        }
    }

    /// Gives up the turn, if the connection has one.
    #[inline]
    pub(super) fn end_turn(&mut self) {
        self.turn = None;
    }
}

impl Connection {
    /// Waits until the connection has a turn, or the buffers are no longer full.
    pub(super) async fn wait_for_budget(&mut self, work: &mut BufferSet) -> Result<(), ConnectionClosed> {
        self.update_share(work);
        if self.has_only_trivial_request(work) {
            return Ok(());
        }
        let (purpose, bytes) = self.share.needed_turn(self.scanner.expected_bytes(&work.spans));
        if let Some((turn, begun)) = &self.share.turn
            && turn.purpose() == purpose
            && turn.bytes() >= bytes
        {
            return if begun.elapsed() < MAX_TURN_TIME { Ok(()) } else { Err(self.evict(work).await) };
        }
        self.share.end_turn();
        drop(work.batch.take_memory());
        loop {
            let was_paused = self.reactor.services.client_pause().is_some();
            let turn = tokio::select! {
                biased;
                turn = self.share.memory.reserve_within(purpose, bytes, WaitLimit::Stall(STALL_TIMEOUT, None)) => turn,
                () = self.session.client.closing() => return Err(ConnectionClosed),
            };
            match turn {
                Some(turn) => {
                    self.share.turn = self.share.is_full().then(|| (turn, Instant::now()));
                    return Ok(());
                }
                // A paused client keeps its turn.
                None if was_paused || self.reactor.services.client_pause().is_some() => {}
                None => return Err(self.evict(work).await),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use annulus_kv::coordinator::MemoryUse;

    use super::{BufferBudget, BufferShare, FREE_BYTES, STALL_TIMEOUT};

    const MB: usize = 1 << 20;

    #[test]
    fn shares_count_above_allowance_and_release_on_drop() {
        let buffers = BufferBudget::new(5 * FREE_BYTES);
        let mut shares = [(); 3].map(|()| BufferShare::new(&buffers));
        shares[0].update(FREE_BYTES, false);
        assert!(!shares[0].is_counted());
        shares[1].update(3 * FREE_BYTES, false);
        assert!(!buffers.is_scarce());
        shares[2].update(FREE_BYTES + 1, false);
        assert!(buffers.is_scarce() && !shares[0].is_full());
        shares[2].update(2 * FREE_BYTES, false);
        assert!(shares[0].is_full() && shares[0].stall_timeout() < STALL_TIMEOUT);
        shares[2].update(2 * FREE_BYTES, true);
        assert!(!shares[0].is_full(), "open blocks count apart");
        assert_eq!(buffers.used_bytes(), 5 * FREE_BYTES);
        drop(shares);
        assert_eq!((buffers.is_scarce(), buffers.used_bytes()), (false, 0));
    }

    #[test]
    fn only_short_requests_share_the_extra_memory_and_only_while_few_have_outgrown_it() {
        let buffers = BufferBudget::new(64 * MB);
        let mut share = BufferShare::new(&buffers);
        assert_eq!(share.needed_turn(4 * MB), (MemoryUse::ExtraOutput, 1));
        share.update(2 * FREE_BYTES, true);
        assert_eq!(share.needed_turn(0), (MemoryUse::ExtraBlock, 8 * MB));
        share.update(2 * FREE_BYTES, false);
        assert_eq!(share.needed_turn(100_000), (MemoryUse::ShortInput, MB / 2));
        assert_eq!(share.needed_turn(MB), (MemoryUse::ExtraInput, 8 * MB));
        let mut others = BufferShare::new(&buffers);
        others.update(128 * MB, false);
        assert_eq!(share.needed_turn(100_000), (MemoryUse::ExtraInput, 8 * MB));
    }
}
