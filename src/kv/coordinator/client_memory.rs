//! The memory that a node spends on its clients. One limit (`connection-buffers-max`) bounds all uses:
//!
//! | use | admitted while | otherwise |
//! | --- | --- | --- |
//! | the buffers of connections | the server decides, and reports their size | the connection waits |
//! | [`ReadClass::Long`] | buffers and such reads take less than three quarters of the limit | it waits, in order of arrival |
//! | [`ReadClass::Short`] | such reads take less than half of the limit, and buffers less than all | likewise |
//! | [`ReadClass::Forwarded`] | such reads take less than half of the limit | likewise |
//! | [`ReadClass::ShortForwarded`] | such reads take less than a quarter of the limit | likewise |
//! | [`MemoryUse::Batch`] | such batches take less than the limit | it runs in short parts, or waits |
//! | [`MemoryUse::ShortBatch`] | likewise | it runs in parts that need no reservation, or waits as a long one |
//! | [`MemoryUse::Session`] | sessions and transactions fit into twice the limit | it is refused |
//! | [`MemoryUse::Txn`] | the other sessions and transactions take less than three times the limit | it is rolled back, and waits |
//!
//! Sessions may keep their memory for ever, so none waits for another. Uses of up to [`FREE_BYTES`] touch no shared state.
//!
//! Invariant: a request releases its read reservation before it waits for a larger one.
//! Invariant: waiting reads cannot deadlock on their own connections' buffers, because one may go if no other of its class
//! has a reservation.
//! Invariant: nodes cannot deadlock on each other's reservations. A client's request may wait for a forwarded command, which
//! has its own class and is not forwarded again. Replicas wait for none, and transactions only without their locks.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use tokio::sync::{Mutex, Notify};
use tokio::time::{Instant, timeout_at};

use crate::coordinator::CommandProgress;
use crate::replica::Failure;
use crate::thresholds::Threshold;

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

/// The reads that share a queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReadClass {
    /// Those of this node's clients that need a small part of the limit.
    Short,
    /// The others of this node's clients.
    Long,
    /// Like `Short`, for commands that other nodes have forwarded.
    ShortForwarded,
    /// Like `Long`, for those commands.
    Forwarded,
}

/// What a [`Reservation`] is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MemoryUse {
    /// The records and values that a read or an update copies on their way to its reply.
    Read(ReadClass),
    /// The state of each command and key of a batch while that runs.
    Batch,
    /// The same for a short batch while there is no room for others, which may be waiting for a lock.
    ShortBatch,
    /// What a connection keeps between its commands, such as its name and subscriptions.
    Session,
    /// The replies and messages of a transaction, or the Lua memory of a script.
    Txn,
}

/// How long a request waits for its reservation.
#[derive(Clone, Copy)]
pub(super) enum WaitLimit<'a> {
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
    limit: usize,
    buffer_bytes: AtomicUsize,
    reads: [WaitQueue; 4],
    batches: WaitQueue,
    short_batch_bytes: AtomicUsize,
    /// Sessions and transactions.
    state: WaitQueue,
    waits: AtomicU64,
    refusals: AtomicU64,
}

/// The reads of one class, the batches, or the transactions.
#[derive(Debug, Default)]
struct WaitQueue {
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

impl WaitQueue {
    fn bytes(&self) -> usize {
        self.bytes.load(Ordering::SeqCst)
    }

    fn has_waiters(&self) -> bool {
        self.waiting.load(Ordering::SeqCst) > 0
    }

    fn wake(&self) {
        if self.has_waiters() {
            self.released.notify_one();
        }
    }
}

impl ClientMemory {
    /// Creates a budget with the given limit.
    #[must_use]
    pub fn new(limit: usize) -> Arc<ClientMemory> {
        Arc::new(ClientMemory { limit, ..ClientMemory::default() })
    }

    /// The limit in bytes.
    #[inline]
    #[must_use]
    pub fn limit(&self) -> usize {
        self.limit
    }

    /// The size of the buffers of all connections.
    #[inline]
    #[must_use]
    pub fn buffer_bytes(&self) -> usize {
        self.buffer_bytes.load(Ordering::SeqCst)
    }

    /// Whether buffers and the reads of this node's clients take three quarters of the limit.
    #[inline]
    #[must_use]
    pub fn is_scarce(&self) -> bool {
        let read_bytes = self.queue(ReadClass::Short).bytes() + self.queue(ReadClass::Long).bytes();
        self.buffer_bytes() + read_bytes >= self.limit - self.limit / 4
    }

    /// Whether a batch that needs a reservation has to wait.
    #[inline]
    #[must_use]
    pub fn is_crowded(&self) -> bool {
        self.batches.has_waiters() || !self.has_room_for_batch()
    }

    /// Waits, in order of arrival, until there is room for a batch. The caller must have no reservation, and makes that for
    /// its batch before it waits again.
    pub async fn await_room_for_batch(&self) {
        let _waiter = Waiter::new(&self.batches);
        let _turn = self.batches.turn.lock().await;
        while !self.has_room_for_batch() {
            self.batches.released.notified().await;
        }
    }

    #[inline]
    fn has_room_for_batch(&self) -> bool {
        self.batches.bytes() < self.limit
    }

    /// Whether a [`MemoryUse::ShortBatch`] may start.
    #[must_use]
    pub fn has_room_for_short_batch(&self) -> bool {
        self.short_batch_bytes.load(Ordering::SeqCst) < self.limit
    }

    /// Records that the buffers of a connection have changed their size.
    #[inline]
    pub fn resize_buffers(&self, before: usize, after: usize) {
        if after > before {
            self.buffer_bytes.fetch_add(after - before, Ordering::SeqCst);
        } else if after < before {
            self.buffer_bytes.fetch_sub(before - after, Ordering::SeqCst);
            self.queue(ReadClass::Short).wake();
            self.queue(ReadClass::Long).wake();
        }
    }

    /// Returns the current figures.
    #[must_use]
    pub fn stats(&self) -> ClientMemoryStats {
        ClientMemoryStats {
            state_bytes: self.state.bytes() as u64,
            waits: self.waits.load(Ordering::Relaxed),
            refusals: self.refusals.load(Ordering::Relaxed),
        }
    }

    #[inline]
    fn queue(&self, class: ReadClass) -> &WaitQueue {
        &self.reads[class as usize]
    }

    /// Whether a read that has reserved `own_bytes` may take more.
    fn has_room_to_read(&self, class: ReadClass, own_bytes: usize) -> bool {
        let others = self.queue(class).bytes() - own_bytes;
        let buffers = self.buffer_bytes();
        let is_only_one = others == 0 && buffers / 3 < self.limit;
        match class {
            ReadClass::Short => others < self.limit / 2 && buffers < self.limit || is_only_one,
            ReadClass::Long => others + buffers < self.limit - self.limit / 4 || is_only_one,
            ReadClass::ShortForwarded => others < self.limit / 4,
            ReadClass::Forwarded => others < self.limit / 2,
        }
    }

    /// Whether a transaction that has reserved `own_bytes` may take more.
    fn has_room_for_txn(&self, own_bytes: usize) -> bool {
        (self.state.bytes() - own_bytes) / 3 < self.limit
    }

    /// Counts a request that has to wait for its turn.
    pub fn count_wait(&self) {
        self.waits.fetch_add(1, Ordering::Relaxed);
    }

    fn refuse(&self) -> NoMemory {
        self.refusals.fetch_add(1, Ordering::Relaxed);
        NoMemory
    }

    /// Waits for a reservation of `bytes` for reading.
    pub(super) async fn await_read(
        self: &Arc<Self>,
        class: ReadClass,
        bytes: usize,
        limit: WaitLimit<'_>,
    ) -> Result<Reservation, NoMemory> {
        let mut reservation = Reservation::new(self, MemoryUse::Read(class));
        if reservation.try_grow(bytes).is_ok() {
            return Ok(reservation);
        }
        self.await_turn(self.queue(class), || self.has_room_to_read(class, 0), reservation, bytes, limit).await
    }

    /// Waits for a reservation of `bytes` for a transaction that has no locks.
    pub(super) async fn await_txn(self: &Arc<Self>, bytes: usize) -> Result<Reservation, NoMemory> {
        let reservation = Reservation::new(self, MemoryUse::Txn);
        self.await_turn(&self.state, || self.has_room_for_txn(0), reservation, bytes, WaitLimit::Stall(MAX_STALL, None))
            .await
    }

    async fn await_turn(
        &self,
        queue: &WaitQueue,
        has_room: impl Fn() -> bool,
        mut reservation: Reservation,
        bytes: usize,
        limit: WaitLimit<'_>,
    ) -> Result<Reservation, NoMemory> {
        self.count_wait();
        let _waiter = Waiter::new(queue);
        let mut admission = pin!(async move {
            let _turn = queue.turn.lock().await;
            while !has_room() {
                queue.released.notified().await;
            }
            *queue.last_admission.lock() = Some(Instant::now());
            reservation.grow(bytes);
            reservation
        });
        let (max_stall, progress) = match limit {
            WaitLimit::Until(deadline) => return timeout_at(deadline, admission).await.map_err(|_| self.refuse()),
            WaitLimit::Stall(max_stall, progress) => (max_stall, progress),
        };
        let mut moved_at = Instant::now();
        loop {
            if let Some(progress) = progress {
                progress.record(moved_at);
            }
            if let Ok(reservation) = timeout_at(moved_at + max_stall, &mut admission).await {
                return Ok(reservation);
            }
            let last_admission = *queue.last_admission.lock();
            moved_at = last_admission.filter(|last| *last > moved_at).ok_or_else(|| self.refuse())?;
        }
    }
}

/// Counts a waiting request until it is dropped.
struct Waiter<'a>(&'a WaitQueue);

impl<'a> Waiter<'a> {
    fn new(queue: &'a WaitQueue) -> Waiter<'a> {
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
    /// There is no room now. The reservation is unchanged.
    pub fn try_grow(&mut self, bytes: usize) -> Result<(), NoMemory> {
        let free_bytes = if matches!(self.purpose, MemoryUse::Read(_)) { 0 } else { FREE_BYTES };
        if bytes <= self.bytes.max(free_bytes) {
            return Ok(());
        }
        let memory = &*self.memory;
        let others = || memory.state.bytes() - self.bytes;
        match self.purpose {
            MemoryUse::Read(class) if !self.may_read_now(class, bytes) => return Err(NoMemory),
            MemoryUse::Session if (others() + bytes).div_ceil(2) > memory.limit => return Err(memory.refuse()),
            MemoryUse::Txn if !memory.has_room_for_txn(self.bytes) => return Err(NoMemory),
            MemoryUse::Read(_) | MemoryUse::Batch | MemoryUse::ShortBatch | MemoryUse::Session | MemoryUse::Txn => {
                self.grow(bytes)
            }
        }
        Ok(())
    }

    fn may_read_now(&self, class: ReadClass, bytes: usize) -> bool {
        let is_next = self.bytes > 0 || !self.memory.queue(class).has_waiters();
        is_next && bytes <= Threshold::UnqueuedReadBytes.get() && self.memory.has_room_to_read(class, self.bytes)
    }

    /// Releases what the reservation has beyond `bytes`.
    pub fn shrink_to(&mut self, bytes: usize) {
        if bytes < self.bytes {
            self.counter().fetch_sub(self.bytes - bytes, Ordering::SeqCst);
            self.bytes = bytes;
            self.queue().into_iter().for_each(WaitQueue::wake);
        }
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) fn purpose(&self) -> MemoryUse {
        self.purpose
    }

    /// Makes the reservation cover at least `bytes`, even if there is no room.
    pub(super) fn grow(&mut self, bytes: usize) {
        if bytes > self.bytes {
            self.counter().fetch_add(bytes - self.bytes, Ordering::SeqCst);
            self.bytes = bytes;
        }
    }

    fn counter(&self) -> &AtomicUsize {
        self.queue().map_or(&self.memory.short_batch_bytes, |queue| &queue.bytes)
    }

    fn queue(&self) -> Option<&WaitQueue> {
        match self.purpose {
            MemoryUse::Read(class) => Some(self.memory.queue(class)),
            MemoryUse::Batch => Some(&self.memory.batches),
            MemoryUse::Session | MemoryUse::Txn => Some(&self.memory.state),
            MemoryUse::ShortBatch => None,
        }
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

    use super::ReadClass::{Forwarded, Long, Short};
    use super::{ClientMemory, FREE_BYTES, MAX_STALL, MemoryUse, NoMemory, Reservation, WaitLimit};

    const MB: usize = 1 << 20;
    const PATIENT: WaitLimit<'static> = WaitLimit::Stall(MAX_STALL, None);

    fn reserve(memory: &Arc<ClientMemory>, purpose: MemoryUse, bytes: usize) -> Result<Reservation, NoMemory> {
        let mut reservation = Reservation::new(memory, purpose);
        reservation.try_grow(bytes).map(|()| reservation)
    }

    #[tokio::test(start_paused = true)]
    async fn long_reads_wait_in_order_and_short_ones_do_not_wait_for_them() {
        let memory = ClientMemory::new(4 * MB);
        let mut holder = reserve(&memory, MemoryUse::Read(Long), 3 * MB).unwrap();
        let mut first = pin!(memory.await_read(Long, 3 * MB, PATIENT));
        let mut second = pin!(memory.await_read(Long, MB, PATIENT));
        assert!(first.as_mut().now_or_never().is_none() && second.as_mut().now_or_never().is_none());
        assert!(reserve(&memory, MemoryUse::Read(Short), FREE_BYTES).is_ok() && holder.try_grow(5 * MB).is_ok());
        drop(holder);
        assert!(reserve(&memory, MemoryUse::Read(Long), MB).is_err(), "a new read does not overtake");
        assert!(second.as_mut().now_or_never().is_none());
        let first = first.await.unwrap();
        assert!(second.as_mut().now_or_never().is_none());
        drop(first);
        assert!(second.await.is_ok());
        assert_eq!((memory.stats().waits, memory.stats().refusals), (2, 0));
    }

    #[tokio::test(start_paused = true)]
    async fn full_buffers_admit_one_read_at_a_time_and_a_stall_fails_all() {
        let memory = ClientMemory::new(4 * MB);
        memory.resize_buffers(0, 5 * MB);
        let only = memory.await_read(Long, MB, PATIENT).await.unwrap();
        let begun = Instant::now();
        assert!(memory.await_read(Long, MB, WaitLimit::Until(begun + MAX_STALL / 2)).await.is_err());
        assert_eq!(begun.elapsed(), MAX_STALL / 2);
        drop(only);
        memory.resize_buffers(5 * MB, 12 * MB);
        let (first, second) = tokio::join!(memory.await_read(Long, MB, PATIENT), memory.await_read(Long, MB, PATIENT));
        assert!(first.is_err() && second.is_err());
        assert_eq!((begun.elapsed(), memory.stats().refusals), (MAX_STALL / 2 + MAX_STALL, 3));
    }

    #[tokio::test(start_paused = true)]
    async fn reads_wait_for_as_long_as_their_queue_moves() {
        let memory = ClientMemory::new(4 * MB);
        let read = async || {
            let _reservation = memory.await_read(Long, 3 * MB, PATIENT).await.unwrap();
            tokio::time::sleep(MAX_STALL * 3 / 4).await;
        };
        let begun = Instant::now();
        futures_util::future::join_all([read(), read(), read(), read()]).await;
        assert_eq!(begun.elapsed(), 3 * MAX_STALL);
    }

    #[test]
    fn read_grows_only_while_the_others_leave_room() {
        let memory = ClientMemory::new(4 * MB);
        let [mut first, mut second] = [(); 2].map(|()| reserve(&memory, MemoryUse::Read(Long), MB).unwrap());
        assert!(first.try_grow(10 * MB).is_ok() && second.try_grow(2 * MB).is_err());
        drop(first);
        assert!(second.try_grow(10 * MB).is_ok());
    }

    #[test]
    fn forwarded_reads_wait_only_for_each_other() {
        let memory = ClientMemory::new(4 * MB);
        let _of_clients = [Short, Long].map(|class| reserve(&memory, MemoryUse::Read(class), 4 * MB).unwrap());
        memory.resize_buffers(0, 20 * MB);
        let _first = reserve(&memory, MemoryUse::Read(Forwarded), 2 * MB).unwrap();
        assert!(reserve(&memory, MemoryUse::Read(Forwarded), MB).is_err());
    }

    #[test]
    fn sessions_leave_room_for_transactions_and_one_transaction_always_fits() {
        let memory = ClientMemory::new(4 * MB);
        let session = reserve(&memory, MemoryUse::Session, 8 * MB).unwrap();
        assert!(reserve(&memory, MemoryUse::Session, MB).is_err());
        let mut txn = reserve(&memory, MemoryUse::Txn, 4 * MB).unwrap();
        assert!(reserve(&memory, MemoryUse::Txn, MB).is_err() && txn.try_grow(100 * MB).is_ok());
        assert!(reserve(&memory, MemoryUse::Txn, FREE_BYTES).is_ok() && !memory.is_scarce());
        drop((session, txn));
        assert_eq!((memory.stats().state_bytes, memory.stats().refusals), (0, 1));
    }

    #[tokio::test(start_paused = true)]
    async fn transactions_wait_for_each_other_until_none_moves() {
        let memory = ClientMemory::new(4 * MB);
        let first = reserve(&memory, MemoryUse::Txn, 12 * MB).unwrap();
        let mut second = pin!(memory.await_txn(12 * MB));
        assert!(second.as_mut().now_or_never().is_none());
        drop(first);
        let _second = second.await.unwrap();
        let begun = Instant::now();
        assert!(memory.await_txn(MB).await.is_err() && begun.elapsed() == MAX_STALL);
    }
}
