//! The memory that a node spends on its clients. Each [`MemoryUse`] has a multiple of `connection-buffers-max`.
//!
//! There is one way to wait. A request gets its [`Reservation`] in order of arrival, once the others of that use take less than
//! its limit. So a request of any size runs in the end, and a use exceeds its limit by one request at most.
//!
//! Invariant: a request waits only for a later use than those that it holds, in the order of [`MemoryUse`]. If a reservation is
//! too small, the request releases it before it waits for a larger one.
//! Invariant: nobody waits for memory while it has locks, and replicas wait for none.
//! Invariant: nodes cannot deadlock on each other's values. A forwarded command has uses of its own, and is not forwarded again.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use tokio::sync::{Mutex, Notify};
use tokio::time::{Instant, timeout_at};

use crate::coordinator::CommandProgress;
use crate::replica::Failure;

/// Each use may take this much without being counted.
pub const FREE_BYTES: usize = 32 << 10;
/// Waiting reads and transactions fail once none of their queue has been admitted for this long.
pub(super) const MAX_STALL: Duration = Duration::from_secs(10);

/// A request has got no memory, and has had no effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("other requests use all memory for clients (connection-buffers-max); try again later")]
pub struct NoMemory;

impl From<NoMemory> for Failure {
    fn from(error: NoMemory) -> Failure {
        Failure::Refused(error.to_string().into())
    }
}

/// What a [`Reservation`] is for. Clients may keep the first three for ever, so those are only counted, and have no queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MemoryUse {
    /// What a connection keeps between its commands, such as its name and subscriptions. Beyond the limit it is refused.
    Session,
    /// The requests and replies of connections.
    Buffers,
    /// The same between `MULTI` and `EXEC`, with the queued commands.
    OpenBlocks,
    /// The replies to small requests while the buffers are full.
    ExtraOutput,
    /// The rest of short requests while the buffers are full. Partly received requests would free nothing by waiting.
    ShortInput,
    /// The same for long requests. One that blocks or is paused keeps it, so short ones must not need it.
    ExtraInput,
    /// The same for open blocks.
    ExtraBlock,
    /// The state of each command and key of a running batch, and the copies of its arguments.
    ShortCommands,
    /// The same for longer batches, of which a few fill the limit while they wait for a lock.
    SmallCommands,
    /// The same for large batches. Few run at a time, because other writes wait behind theirs for the replicas' disks.
    LargeCommands,
    /// The replies and messages of a transaction, or the Lua memory of a script.
    Txn,
    /// The pages of keys that replicas send for a scan. A crowd of scans would otherwise share the CPUs, and time out together.
    Scans,
    /// The records and values that a read or an update copies on their way to its reply.
    SmallValues,
    /// The same for large values.
    LargeValues,
    /// Like `SmallValues`, for commands that other nodes have forwarded.
    SmallForwarded,
    /// Like `LargeValues`, for those commands.
    LargeForwarded,
}

/// The limit of each [`MemoryUse`], in eighths of `connection-buffers-max`.
const LIMIT_EIGHTHS: [(MemoryUse, usize); 16] = [
    (MemoryUse::Session, 16),
    (MemoryUse::Buffers, 8),
    (MemoryUse::OpenBlocks, 8),
    (MemoryUse::ExtraOutput, 2),
    (MemoryUse::ShortInput, 1),
    (MemoryUse::ExtraInput, 1),
    (MemoryUse::ExtraBlock, 1),
    (MemoryUse::ShortCommands, 3),
    (MemoryUse::SmallCommands, 4),
    (MemoryUse::LargeCommands, 4),
    (MemoryUse::Txn, 24),
    (MemoryUse::Scans, 2),
    (MemoryUse::SmallValues, 4),
    (MemoryUse::LargeValues, 6),
    (MemoryUse::SmallForwarded, 2),
    (MemoryUse::LargeForwarded, 4),
];

/// How long a request waits for its reservation.
#[derive(Clone, Copy)]
pub enum WaitLimit<'a> {
    /// Until this time.
    Until(Instant),
    /// Until its queue has admitted nobody for this long. Admissions count as the command's progress.
    Stall(Duration, Option<&'a CommandProgress>),
}

/// The figures of a [`ClientMemory`].
#[derive(Clone, Copy, Debug, Default)]
pub struct ClientMemoryStats {
    /// Bytes of sessions and transactions.
    pub state_bytes: u64,
    /// How often a request has waited.
    pub waits: u64,
    /// How often a request has got [`NoMemory`].
    pub refusals: u64,
}

/// The memory budget of all clients of a node.
#[derive(Debug, Default)]
pub struct ClientMemory {
    queues: [Queue; LIMIT_EIGHTHS.len()],
    waits: AtomicU64,
    refusals: AtomicU64,
}

/// The requests of one [`MemoryUse`].
#[derive(Debug, Default)]
struct Queue {
    limit: usize,
    /// The sum of their reservations.
    bytes: AtomicUsize,
    /// The number of those that wait.
    waiting: AtomicUsize,
    /// They wait for this lock, in order of arrival.
    turn: Mutex<()>,
    last_admission: parking_lot::Mutex<Option<Instant>>,
    /// Wakes the first of them.
    released: Notify,
}

impl Queue {
    #[inline]
    fn has_waiters(&self) -> bool {
        self.waiting.load(Ordering::SeqCst) > 0
    }
}

impl ClientMemory {
    /// Creates a budget for the given `connection-buffers-max`.
    #[must_use]
    pub fn new(setting: usize) -> Arc<ClientMemory> {
        let mut memory = ClientMemory::default();
        for (purpose, eighths) in LIMIT_EIGHTHS {
            memory.queues[purpose as usize].limit = (setting / 8).saturating_mul(eighths);
        }
        Arc::new(memory)
    }

    /// The limit of one use, in bytes.
    #[inline]
    #[must_use]
    pub fn limit(&self, purpose: MemoryUse) -> usize {
        self.queue(purpose).limit
    }

    /// The sum of all limits. That of transactions includes the sessions.
    #[must_use]
    pub fn total_limit(&self) -> usize {
        self.queues.iter().map(|queue| queue.limit).sum::<usize>() - self.limit(MemoryUse::Session)
    }

    /// The sum of the reservations for one use.
    #[inline]
    #[must_use]
    pub fn bytes(&self, purpose: MemoryUse) -> usize {
        self.queue(purpose).bytes.load(Ordering::SeqCst)
    }

    /// Whether one use has reached its limit.
    #[inline]
    #[must_use]
    pub fn is_full(&self, purpose: MemoryUse) -> bool {
        self.bytes(purpose) >= self.limit(purpose)
    }

    /// Whether one use has reached its limit, or requests wait for it.
    #[inline]
    #[must_use]
    pub fn is_crowded(&self, purpose: MemoryUse) -> bool {
        self.is_full(purpose) || self.queue(purpose).has_waiters()
    }

    /// Whether buffers and the values of this node's clients leave no room for large values.
    #[inline]
    #[must_use]
    pub fn is_scarce(&self) -> bool {
        let value_bytes = self.bytes(MemoryUse::SmallValues) + self.bytes(MemoryUse::LargeValues);
        self.bytes(MemoryUse::Buffers) + value_bytes >= self.limit(MemoryUse::LargeValues)
    }

    /// Returns the current figures.
    #[must_use]
    pub fn stats(&self) -> ClientMemoryStats {
        ClientMemoryStats {
            state_bytes: (self.bytes(MemoryUse::Session) + self.bytes(MemoryUse::Txn)) as u64,
            waits: self.waits.load(Ordering::Relaxed),
            refusals: self.refusals.load(Ordering::Relaxed),
        }
    }

    #[inline]
    fn queue(&self, purpose: MemoryUse) -> &Queue {
        &self.queues[purpose as usize]
    }

    /// Whether a request that has reserved `own_bytes` may take more.
    fn has_room(&self, purpose: MemoryUse, own_bytes: usize) -> bool {
        let others = self.bytes(purpose) - own_bytes;
        let limit = self.limit(purpose);
        let buffers = self.bytes(MemoryUse::Buffers);
        match purpose {
            MemoryUse::ExtraOutput | MemoryUse::ShortInput | MemoryUse::ExtraInput => {
                others < limit || !self.is_full(MemoryUse::Buffers)
            }
            MemoryUse::ExtraBlock => others < limit || !self.is_full(MemoryUse::OpenBlocks),
            MemoryUse::Txn => others + self.bytes(MemoryUse::Session) < limit,
            // Values become replies, which pile up if the spill file has no room.
            MemoryUse::SmallValues | MemoryUse::LargeValues if buffers / 3 >= self.limit(MemoryUse::Buffers) => false,
            // The buffers may be those of the waiting requests, so one of these always goes ahead.
            MemoryUse::LargeValues => others + buffers < limit || others == 0,
            _ => others < limit,
        }
    }

    /// Counts a refusal.
    pub(super) fn refuse(&self) -> NoMemory {
        self.refusals.fetch_add(1, Ordering::Relaxed);
        NoMemory
    }

    /// Waits for a reservation of `bytes`.
    pub async fn reserve(self: &Arc<Self>, purpose: MemoryUse, bytes: usize) -> Reservation {
        let mut reservation = Reservation::new(self, purpose);
        if reservation.try_grow(bytes).is_ok() {
            return reservation;
        }
        self.waits.fetch_add(1, Ordering::Relaxed);
        let queue = self.queue(purpose);
        let _waiter = Waiter::new(queue);
        let _turn = queue.turn.lock().await;
        while !self.has_room(purpose, 0) {
            queue.released.notified().await;
        }
        *queue.last_admission.lock() = Some(Instant::now());
        reservation.grow(bytes);
        reservation
    }

    /// Like [`ClientMemory::reserve`]. Returns `None` at the `limit`.
    pub async fn reserve_within(
        self: &Arc<Self>,
        purpose: MemoryUse,
        bytes: usize,
        limit: WaitLimit<'_>,
    ) -> Option<Reservation> {
        let mut admission = pin!(self.reserve(purpose, bytes));
        let (max_stall, progress) = match limit {
            WaitLimit::Until(deadline) => return timeout_at(deadline, admission).await.ok(),
            WaitLimit::Stall(max_stall, progress) => (max_stall, progress),
        };
        let mut moved_at = Instant::now();
        loop {
            if let Some(progress) = progress {
                progress.record(moved_at);
            }
            if let Ok(reservation) = timeout_at(moved_at + max_stall, &mut admission).await {
                return Some(reservation);
            }
            let last_admission = *self.queue(purpose).last_admission.lock();
            moved_at = last_admission.filter(|last| *last > moved_at)?;
        }
    }
}

/// Counts a waiting request until it is dropped.
struct Waiter<'a>(&'a Queue);

impl<'a> Waiter<'a> {
    fn new(queue: &'a Queue) -> Waiter<'a> {
        queue.waiting.fetch_add(1, Ordering::SeqCst);
        Waiter(queue)
    }
}

impl Drop for Waiter<'_> {
    fn drop(&mut self) {
        self.0.waiting.fetch_sub(1, Ordering::SeqCst);
    }
}

/// A part of a [`ClientMemory`], released on drop.
#[derive(Debug)]
pub struct Reservation {
    memory: Arc<ClientMemory>,
    purpose: MemoryUse,
    bytes: usize,
}

impl Reservation {
    /// Creates an empty reservation.
    #[must_use]
    pub fn new(memory: &Arc<ClientMemory>, purpose: MemoryUse) -> Reservation {
        Reservation { memory: Arc::clone(memory), purpose, bytes: 0 }
    }

    /// Makes the reservation cover at least `bytes`.
    ///
    /// # Errors
    /// There is no room now, or the reservation is empty and others wait. It is unchanged.
    pub fn try_grow(&mut self, bytes: usize) -> Result<(), NoMemory> {
        let Reservation { memory, purpose, .. } = &*self;
        if bytes <= self.bytes {
            return Ok(());
        }
        if *purpose == MemoryUse::Session {
            if memory.bytes(*purpose) - self.bytes + bytes > memory.limit(*purpose) {
                return Err(memory.refuse());
            }
        } else if self.bytes == 0 && memory.queue(*purpose).has_waiters() || !memory.has_room(*purpose, self.bytes) {
            return Err(NoMemory);
        }
        self.grow(bytes);
        Ok(())
    }

    /// Makes the reservation cover at least `bytes`, even if there is no room.
    #[inline]
    pub fn grow(&mut self, bytes: usize) {
        if bytes > self.bytes {
            self.memory.queue(self.purpose).bytes.fetch_add(bytes - self.bytes, Ordering::SeqCst);
            self.bytes = bytes;
        }
    }

    /// Releases what the reservation has beyond `bytes`.
    pub fn shrink_to(&mut self, bytes: usize) {
        if bytes < self.bytes {
            self.memory.queue(self.purpose).bytes.fetch_sub(self.bytes - bytes, Ordering::SeqCst);
            self.bytes = bytes;
            // Buffers and sessions also take the room of other uses.
            for queue in self.memory.queues.iter().filter(|queue| queue.has_waiters()) {
                queue.released.notify_one();
            }
        }
    }

    /// Its size.
    #[inline]
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// What it is for.
    #[inline]
    #[must_use]
    pub fn purpose(&self) -> MemoryUse {
        self.purpose
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.shrink_to(0);
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::sync::Arc;

    use futures_util::FutureExt as _;
    use tokio::time::Instant;

    use super::MemoryUse::{Buffers, LargeForwarded, LargeValues, Session, SmallValues, Txn};
    use super::{ClientMemory, FREE_BYTES, LIMIT_EIGHTHS, MAX_STALL, MemoryUse, NoMemory, Reservation, WaitLimit};

    const MB: usize = 1 << 20;
    const PATIENT: WaitLimit<'static> = WaitLimit::Stall(MAX_STALL, None);

    fn take(memory: &Arc<ClientMemory>, purpose: MemoryUse, bytes: usize) -> Result<Reservation, NoMemory> {
        let mut reservation = Reservation::new(memory, purpose);
        reservation.try_grow(bytes).map(|()| reservation)
    }

    #[tokio::test(start_paused = true)]
    async fn every_queue_admits_in_order_and_survives_a_request_that_leaves() {
        for (purpose, _) in &LIMIT_EIGHTHS[3..] {
            let memory = ClientMemory::new(4 * MB);
            let _full = [Buffers, MemoryUse::OpenBlocks].map(|buffers| take(&memory, buffers, 4 * MB).unwrap());
            let holder = take(&memory, *purpose, 100 * MB).unwrap();
            let mut leaving = Box::pin(memory.reserve(*purpose, MB));
            let mut first = pin!(memory.reserve(*purpose, 100 * MB));
            let mut second = pin!(memory.reserve(*purpose, 1));
            assert!(leaving.as_mut().now_or_never().is_none());
            assert!(first.as_mut().now_or_never().is_none() && second.as_mut().now_or_never().is_none());
            drop((holder, leaving));
            assert!(take(&memory, *purpose, 1).is_err(), "{purpose:?}: a new request does not overtake");
            assert!(second.as_mut().now_or_never().is_none());
            let first = first.await;
            assert!(second.as_mut().now_or_never().is_none());
            drop(first);
            drop(second.await);
            assert_eq!((memory.bytes(*purpose), memory.stats().waits), (0, 3));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn full_buffers_admit_one_read_at_a_time_and_a_stall_ends_all_waits() {
        let memory = ClientMemory::new(4 * MB);
        let read = |limit| memory.reserve_within(LargeValues, MB, limit);
        let mut buffers = take(&memory, Buffers, 5 * MB).unwrap();
        let only = read(PATIENT).await.unwrap();
        let begun = Instant::now();
        assert!(read(WaitLimit::Until(begun + MAX_STALL / 2)).await.is_none());
        drop(only);
        buffers.grow(12 * MB);
        let (first, second) = tokio::join!(read(PATIENT), read(PATIENT));
        assert!(first.is_none() && second.is_none());
        assert_eq!(begun.elapsed(), MAX_STALL / 2 + MAX_STALL);
        let (woken, ()) = tokio::join!(read(PATIENT), async { drop(buffers) });
        assert!(woken.is_some() && begun.elapsed() < 2 * MAX_STALL);
    }

    #[tokio::test(start_paused = true)]
    async fn requests_wait_for_as_long_as_their_queue_moves() {
        let memory = ClientMemory::new(4 * MB);
        let read = async || {
            let _reservation = memory.reserve_within(LargeValues, 3 * MB, PATIENT).await.unwrap();
            tokio::time::sleep(MAX_STALL * 3 / 4).await;
        };
        let begun = Instant::now();
        futures_util::future::join_all([read(), read(), read(), read()]).await;
        assert_eq!(begun.elapsed(), 3 * MAX_STALL);
    }

    #[test]
    fn read_grows_only_while_the_others_leave_room() {
        let memory = ClientMemory::new(4 * MB);
        let [mut first, mut second] = [(); 2].map(|()| take(&memory, LargeValues, MB).unwrap());
        assert!(first.try_grow(10 * MB).is_ok() && second.try_grow(2 * MB).is_err());
        assert!(take(&memory, SmallValues, FREE_BYTES).is_ok());
        drop(first);
        assert!(second.try_grow(10 * MB).is_ok());
    }

    #[test]
    fn forwarded_reads_wait_only_for_each_other() {
        let memory = ClientMemory::new(4 * MB);
        let _of_clients = [SmallValues, LargeValues, Buffers].map(|purpose| take(&memory, purpose, 20 * MB).unwrap());
        let _first = take(&memory, LargeForwarded, 2 * MB).unwrap();
        assert!(take(&memory, LargeForwarded, MB).is_err());
    }

    #[test]
    fn sessions_leave_room_for_transactions_and_one_transaction_always_fits() {
        let memory = ClientMemory::new(4 * MB);
        let session = take(&memory, Session, 8 * MB).unwrap();
        assert!(take(&memory, Session, MB).is_err());
        let mut txn = take(&memory, Txn, 4 * MB).unwrap();
        assert!(take(&memory, Txn, MB).is_err() && txn.try_grow(100 * MB).is_ok());
        drop((session, txn));
        assert_eq!((memory.stats().state_bytes, memory.stats().refusals), (0, 1));
    }
}
