//! The part of [`ClientMemory`] for the buffers of all connections (`connection-buffers-max`), which bounds memory
//! however many clients misbehave.
//!
//! The budget covers requests, replies and the state of MULTI and WATCH. A connection is counted only once it uses more
//! than [`FREE_BYTES`], so small requests touch no shared state. There are two thresholds. At
//! [`BufferBudget::is_scarce`], connections send replies in small parts, and spill those that wait for their client.
//! At [`BufferShare::is_full`], connections with large buffers wait, and one that neither reads its replies nor
//! completes its request is closed after [`BufferShare::stall_timeout`] rather than after a minute.
//!
//! Partly sent transactions free nothing by waiting for each other. One connection at a time therefore gets *priority*:
//! it may exceed the limit until its next batch or `MULTI` block has been answered. The one that began to wait first is next. Uncounted
//! connections do not wait at all as long as an extra quarter of the limit is available to them, and never with a request such as PING.
//!
//! A few connections with short requests get a *pass* instead, so that they do not wait behind a crowd of large ones. Each may exceed the
//! limit by a small part of it, and keeps its pass for as long as it is counted.
//!
//! A client may leave a large `MULTI` block open for long. Such connections therefore have a [`Pool`] of their own, with the same limit
//! and rules, and keep only each other waiting.
//!
//! Connections that wait for the end of `CLIENT PAUSE` cannot free their buffers. They give up priority and take nothing
//! from that quarter, so that `CLIENT UNPAUSE` gets through. Once they fill the limit alone, nobody gets priority.
//!
//! Invariant: the usage of a pool is the sum of its live [`BufferShare`]s. It exceeds the limit only by the usage of the priority
//! connection (a transaction is bounded), that extra quarter, the passes, one read or reply per reactor, and the free allowance
//! and a short read per connection. Paused connections may add as much as the limit and one request.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use annulus_kv::coordinator::{ClientMemory, FREE_BYTES};
use parking_lot::Mutex;

use crate::server::buffer_pool::READ_BYTES;
use crate::server::pipeline::large_writes::WriteTurns;
use crate::server::unauthenticated::LoginBudget;

/// A client that reads no reply bytes for this long is disconnected.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum time that a connection may keep priority, because it blocks the others.
const MAX_PRIORITY_TIME: Duration = Duration::from_secs(30);
/// While the budget is full, a client that neither reads replies nor completes its request is disconnected after this
/// long.
const STALL_TIMEOUT_WHEN_FULL: Duration = Duration::from_secs(5);
/// A pass is good for this fraction of the limit.
const PASS_DIVISOR: usize = 128;
const MAX_PASSES: usize = 16;

/// The memory budget shared by the buffers of all connections.
#[derive(Debug)]
pub struct BufferBudget {
    pub memory: Arc<ClientMemory>,
    pools: [PoolState; 2],
    /// The usage of [`Pool::OpenBlocks`]. That of the other is in `memory`.
    open_block_bytes: AtomicUsize,
    closed: AtomicU64,
    tickets: AtomicU64,
    /// The separate budget of unauthenticated connections.
    pub(super) unauthenticated: Arc<LoginBudget>,
    pub(super) write_turns: Arc<WriteTurns>,
}

/// The connections that share one limit.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Pool {
    Ordinary,
    /// The counted ones between `MULTI` and `EXEC`.
    OpenBlocks,
}

#[derive(Debug, Default)]
struct PoolState {
    /// Bytes used by the connection that has priority.
    priority_bytes: AtomicUsize,
    priority_taken: AtomicBool,
    priority_turns: AtomicU64,
    /// The tickets of the connections that wait for priority now. A leaf lock.
    waiting: Mutex<BTreeSet<u64>>,
    /// Bytes used by paused connections.
    paused_bytes: AtomicUsize,
    passes: AtomicUsize,
}

impl BufferBudget {
    /// Creates a budget of `limit` bytes.
    #[must_use]
    pub fn new(limit: usize) -> Arc<Self> {
        Arc::new(BufferBudget {
            memory: ClientMemory::new(limit),
            pools: Default::default(),
            open_block_bytes: AtomicUsize::new(0),
            closed: AtomicU64::new(0),
            tickets: AtomicU64::new(0),
            unauthenticated: Arc::default(),
            write_turns: Arc::default(),
        })
    }

    /// Returns the bytes in use, excluding connections within their free allowance.
    #[must_use]
    pub fn used_bytes(&self) -> usize {
        self.bytes_of(Pool::Ordinary) + self.bytes_of(Pool::OpenBlocks)
    }

    #[inline]
    fn bytes_of(&self, pool: Pool) -> usize {
        match pool {
            Pool::Ordinary => self.memory.buffer_bytes(),
            Pool::OpenBlocks => self.open_block_bytes.load(Ordering::Relaxed),
        }
    }

    #[inline]
    fn resize(&self, pool: Pool, before: usize, after: usize) {
        match pool {
            Pool::Ordinary => self.memory.resize_buffers(before, after),
            Pool::OpenBlocks => _ = self.open_block_bytes.fetch_add(after.wrapping_sub(before), Ordering::Relaxed),
        }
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

    /// Whether three quarters of the budget are used. The rest is reserved for requests in progress and replies.
    pub(super) fn is_scarce(&self) -> bool {
        self.memory.buffer_bytes() >= self.memory.limit() - self.memory.limit() / 4
    }

    fn pass_bytes(&self) -> usize {
        self.memory.limit() / PASS_DIVISOR
    }

    /// Whether even uncounted connections have to wait.
    fn is_exhausted(&self) -> bool {
        let PoolState { priority_bytes, paused_bytes, waiting, passes, .. } = &self.pools[Pool::Ordinary as usize];
        // Each has read this much before it was counted. Otherwise a few hundred of them would stop all small requests.
        let of_waiting = waiting.lock().len() * (FREE_BYTES + READ_BYTES);
        let of_passes = passes.load(Ordering::Relaxed) * self.pass_bytes();
        let exempt =
            priority_bytes.load(Ordering::Relaxed) + paused_bytes.load(Ordering::Relaxed) + of_waiting + of_passes;
        self.memory.buffer_bytes().saturating_sub(exempt) >= self.memory.limit() + self.memory.limit() / 4
    }
}

/// One connection's share of the budget, released on drop.
pub(super) struct BufferShare {
    buffers: Arc<BufferBudget>,
    pool: Pool,
    bytes: usize,
    /// When the connection got priority, if it has it.
    priority_since: Option<Duration>,
    /// Its place in the order for priority, which it keeps until it gets that or its buffers are empty.
    ticket: Option<u64>,
    has_pass: bool,
    is_paused: bool,
}

/// Whether a connection may execute its next requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum BufferAdmission {
    /// It may proceed.
    Now,
    /// It must wait for other connections.
    Later,
    /// It has had priority for too long.
    Expired,
}

impl BufferShare {
    pub(super) fn new(buffers: &Arc<BufferBudget>) -> Self {
        BufferShare {
            buffers: Arc::clone(buffers),
            pool: Pool::Ordinary,
            bytes: 0,
            priority_since: None,
            ticket: None,
            has_pass: false,
            is_paused: false,
        }
    }

    fn state(&self) -> &PoolState {
        &self.buffers.pools[self.pool as usize]
    }

    /// Whether the connection's pool has reached the limit.
    #[inline]
    pub(super) fn is_full(&self) -> bool {
        self.buffers.bytes_of(self.pool) >= self.buffers.memory.limit()
    }

    /// Whether the connection may take much more memory.
    #[inline]
    pub(super) fn may_grow(&self) -> bool {
        !self.is_full() || self.priority_since.is_some()
    }

    /// Returns how long the client may occupy buffers without making progress.
    pub(super) fn stall_timeout(&self) -> Duration {
        if self.is_full() { STALL_TIMEOUT_WHEN_FULL } else { STALL_TIMEOUT }
    }

    /// Updates the number of bytes that the connection uses, and whether it is between `MULTI` and `EXEC`.
    pub(super) fn update(&mut self, bytes: usize, has_open_block: bool) {
        let pool = if has_open_block && bytes > FREE_BYTES { Pool::OpenBlocks } else { Pool::Ordinary };
        if pool != self.pool {
            self.set_bytes(0);
            self.pool = pool;
        }
        self.set_bytes(bytes);
    }

    fn set_bytes(&mut self, bytes: usize) {
        let bytes = if bytes <= FREE_BYTES { 0 } else { bytes };
        self.buffers.resize(self.pool, self.bytes, bytes);
        if self.is_paused {
            self.state().paused_bytes.fetch_add(bytes, Ordering::Relaxed);
            self.state().paused_bytes.fetch_sub(self.bytes, Ordering::Relaxed);
        }
        self.bytes = bytes;
        if bytes == 0 && self.ticket.is_some() {
            self.stop_waiting();
            self.ticket = None;
        }
        if bytes == 0 && std::mem::take(&mut self.has_pass) {
            self.state().passes.fetch_sub(1, Ordering::Relaxed);
        }
        if self.priority_since.is_some() {
            self.state().priority_bytes.store(bytes, Ordering::Relaxed);
            if bytes == 0 {
                self.release_priority();
            }
        }
    }

    /// Marks the start or the end of the connection's wait for `CLIENT PAUSE`.
    pub(super) fn set_paused(&mut self, is_paused: bool) {
        match (std::mem::replace(&mut self.is_paused, is_paused), is_paused) {
            (false, true) => {
                self.state().paused_bytes.fetch_add(self.bytes, Ordering::Relaxed);
                self.release_priority();
            }
            (true, false) => {
                self.state().paused_bytes.fetch_sub(self.bytes, Ordering::Relaxed);
            }
            _ => {}
        }
    }

    /// Takes a pass, if one is free, for a connection whose request is expected to have `bytes`.
    pub(super) fn try_pass(&mut self, bytes: usize) {
        if !self.has_pass && self.is_counted() && self.bytes.max(bytes) <= self.buffers.pass_bytes() {
            let take = |passes| (passes < MAX_PASSES).then_some(passes + 1);
            self.has_pass = self.state().passes.fetch_update(Ordering::Relaxed, Ordering::Relaxed, take).is_ok();
        }
    }

    /// Decides whether the connection may proceed at `now`. If the budget is full and no connection has priority, a
    /// counted connection takes it.
    pub(super) fn admission(&mut self, now: Duration) -> BufferAdmission {
        if !self.is_full() {
            self.stop_waiting();
            self.release_priority();
            return BufferAdmission::Now;
        }
        match self.priority_since {
            Some(since) if now.saturating_sub(since) >= MAX_PRIORITY_TIME => BufferAdmission::Expired,
            Some(_) => BufferAdmission::Now,
            None if self.bytes == 0 => {
                if self.buffers.is_exhausted() {
                    BufferAdmission::Later
                } else {
                    BufferAdmission::Now
                }
            }
            None if self.has_pass && self.bytes <= self.buffers.pass_bytes() => {
                self.stop_waiting();
                BufferAdmission::Now
            }
            None if self.state().paused_bytes.load(Ordering::Relaxed) >= self.buffers.memory.limit() => {
                BufferAdmission::Later
            }
            None => {
                if !self.take_priority() {
                    return BufferAdmission::Later;
                }
                self.priority_since = Some(now);
                self.state().priority_turns.fetch_add(1, Ordering::Relaxed);
                self.state().priority_bytes.store(self.bytes, Ordering::Relaxed);
                BufferAdmission::Now
            }
        }
    }

    /// Returns `false`, and queues the connection, unless priority is free and no other has waited longer.
    fn take_priority(&mut self) -> bool {
        let ticket = *self.ticket.get_or_insert_with(|| self.buffers.tickets.fetch_add(1, Ordering::Relaxed));
        let mut waiting = self.state().waiting.lock();
        waiting.insert(ticket);
        if waiting.first() != Some(&ticket) || self.state().priority_taken.swap(true, Ordering::Relaxed) {
            return false;
        }
        waiting.remove(&ticket);
        drop(waiting);
        self.ticket = None;
        true
    }

    fn stop_waiting(&self) {
        if let Some(ticket) = self.ticket {
            self.state().waiting.lock().remove(&ticket);
        }
    }

    /// How often a connection of its pool has got priority.
    pub(super) fn priority_turns(&self) -> u64 {
        self.state().priority_turns.load(Ordering::Relaxed)
    }

    /// Gives up priority, if the connection has it.
    pub(super) fn release_priority(&mut self) {
        if self.priority_since.take().is_some() {
            self.state().priority_bytes.store(0, Ordering::Relaxed);
            self.state().priority_taken.store(false, Ordering::Relaxed);
        }
    }

    /// Whether the connection uses more than the free allowance.
    pub(super) fn is_counted(&self) -> bool {
        self.bytes > 0
    }
}

impl Drop for BufferShare {
    fn drop(&mut self) {
        self.set_bytes(0);
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::{BufferAdmission, BufferBudget, BufferShare, FREE_BYTES, MAX_PASSES, MAX_PRIORITY_TIME};

    #[test]
    fn shares_count_above_allowance_and_release_on_drop() {
        let buffers = BufferBudget::new(5 * FREE_BYTES);
        let mut shares = [(); 3].map(|()| BufferShare::new(&buffers));
        shares[0].set_bytes(FREE_BYTES);
        assert!(!shares[0].is_counted());
        shares[1].set_bytes(3 * FREE_BYTES);
        assert!(!buffers.is_scarce());
        shares[2].set_bytes(FREE_BYTES + 1);
        assert!(buffers.is_scarce() && !shares[0].is_full());
        shares[2].set_bytes(2 * FREE_BYTES);
        assert!(shares[0].is_full() && shares[0].stall_timeout() < super::STALL_TIMEOUT);
        assert_eq!(buffers.used_bytes(), 5 * FREE_BYTES);
        drop(shares);
        assert_eq!((buffers.is_scarce(), buffers.used_bytes()), (false, 0));
    }

    #[test]
    fn priority_goes_to_the_connection_that_began_to_wait_first() {
        let buffers = BufferBudget::new(2 * FREE_BYTES);
        let mut shares = [(); 4].map(|()| BufferShare::new(&buffers));
        shares.iter_mut().for_each(|share| share.set_bytes(3 * FREE_BYTES));
        let is_admitted = |share: &mut BufferShare| share.admission(Duration::ZERO) == BufferAdmission::Now;
        assert_eq!(shares.each_mut().map(is_admitted), [true, false, false, false]);
        let [first, second, mut third, mut fourth] = shares;
        drop(first);
        assert!(!is_admitted(&mut fourth) && !is_admitted(&mut third));
        drop(second);
        assert!(!is_admitted(&mut fourth) && is_admitted(&mut third));
    }

    #[test]
    fn crowd_that_waits_for_priority_leaves_room_for_small_connections() {
        let buffers = BufferBudget::new(8 * FREE_BYTES);
        let mut shares = [(); 100].map(|()| BufferShare::new(&buffers));
        for share in &mut shares {
            share.set_bytes(FREE_BYTES + super::READ_BYTES);
            share.admission(Duration::ZERO);
        }
        let mut small = BufferShare::new(&buffers);
        assert!(!small.may_grow() && !shares[99].may_grow());
        assert_eq!(small.admission(Duration::ZERO), BufferAdmission::Now);
    }

    #[test]
    fn few_short_requests_pass_those_that_wait_for_priority() {
        let limit = 64 << 20;
        let short = 2 * FREE_BYTES;
        let buffers = BufferBudget::new(limit);
        let admit = |bytes, needed| {
            let mut share = BufferShare::new(&buffers);
            share.set_bytes(bytes);
            share.try_pass(needed);
            (share.admission(Duration::ZERO) == BufferAdmission::Now, share)
        };
        let first = admit(limit, limit);
        let long = admit(short, 4 << 20);
        assert!(first.0 && !long.0);
        let mut passed = Vec::from_iter((0..MAX_PASSES).map(|_| admit(short, short)));
        assert!(passed.iter().all(|(is_admitted, _)| *is_admitted) && !admit(short, short).0);
        passed[0].1.set_bytes(1 << 20);
        assert_eq!(passed[0].1.admission(Duration::ZERO), BufferAdmission::Later);
        assert!(!admit(short, short).0, "a request that outgrows its pass keeps it");
        passed.pop();
        assert!(admit(short, short).0);
    }

    #[test]
    fn open_blocks_keep_only_each_other_waiting() {
        let buffers = BufferBudget::new(8 * FREE_BYTES);
        let mut shares = [(); 3].map(|()| BufferShare::new(&buffers));
        shares.iter_mut().for_each(|share| share.update(12 * FREE_BYTES, true));
        shares[2].update(2 * FREE_BYTES, false);
        let admissions = shares.each_mut().map(|share| share.admission(Duration::ZERO));
        assert_eq!(admissions, [BufferAdmission::Now, BufferAdmission::Later, BufferAdmission::Now]);
        assert_eq!((buffers.used_bytes(), buffers.is_scarce()), (26 * FREE_BYTES, false));
        shares[0].update(0, false);
        assert_eq!(shares[1].admission(Duration::ZERO), BufferAdmission::Now);
        drop(shares);
        assert_eq!(buffers.used_bytes(), 0);
    }

    #[test]
    fn paused_connections_give_up_priority_and_leave_room_for_small_ones() {
        let buffers = BufferBudget::new(8 * FREE_BYTES);
        let mut shares = [(); 4].map(|()| BufferShare::new(&buffers));
        shares[..3].iter_mut().for_each(|share| share.set_bytes(6 * FREE_BYTES));
        for share in &mut shares[..2] {
            assert_eq!(share.admission(Duration::ZERO), BufferAdmission::Now);
            share.set_paused(true);
        }
        assert_eq!(shares[2].admission(Duration::ZERO), BufferAdmission::Later);
        assert_eq!(shares[3].admission(Duration::ZERO), BufferAdmission::Now);
        shares[0].set_paused(false);
        assert_eq!(shares[0].admission(MAX_PRIORITY_TIME), BufferAdmission::Now);
    }

    #[test]
    fn one_connection_exceeds_limit_and_small_ones_proceed() {
        let buffers = BufferBudget::new(8 * FREE_BYTES);
        let mut shares = [(); 3].map(|()| BufferShare::new(&buffers));
        let mut admit = |now: u64| shares.each_mut().map(|share| share.admission(Duration::from_secs(now)));
        assert_eq!(admit(0), [BufferAdmission::Now; 3]);
        shares[0].set_bytes(4 * FREE_BYTES);
        shares[1].set_bytes(4 * FREE_BYTES);
        let mut admit = |now: u64| shares.each_mut().map(|share| share.admission(Duration::from_secs(now)));
        assert_eq!(admit(1), [BufferAdmission::Now, BufferAdmission::Later, BufferAdmission::Now]);
        shares[0].set_bytes(40 * FREE_BYTES);
        let mut admit = |now: u64| shares.each_mut().map(|share| share.admission(Duration::from_secs(now)));
        assert_eq!(
            admit(2),
            [BufferAdmission::Now, BufferAdmission::Later, BufferAdmission::Now],
            "what leads takes nothing from the small"
        );
        assert_eq!(admit(1 + MAX_PRIORITY_TIME.as_secs())[0], BufferAdmission::Expired);
        shares[0].set_bytes(0);
        shares[1].set_bytes(12 * FREE_BYTES);
        assert_eq!(
            shares[2].admission(Duration::ZERO),
            BufferAdmission::Later,
            "what is left for the small is taken too"
        );
        assert_eq!(shares[1].admission(Duration::ZERO), BufferAdmission::Now, "the next one leads");
        drop(shares);
        assert!(!buffers.pools[0].priority_taken.load(std::sync::atomic::Ordering::Relaxed));
    }
}
