//! A batch's reservations of [`ClientMemory`].
//!
//! The size of a value is known only once it has been read. A read that gets no reservation for it is therefore undone,
//! waits without its value, and runs again. So each reactor has at most one unreserved value at a time.
//!
//! Invariant: only reads are undone or wait, and only between segments, when the batch has no lock.

use std::mem::take;
use std::sync::Arc;

use tokio::time::Instant;

use crate::coordinator::client_memory::{ClientMemory, FREE_BYTES, MemoryUse, NoMemory, ReadClass, Reservation};
use crate::coordinator::{Batch, Cluster, Coordinator};
use crate::thresholds::Threshold;

/// How many copies of a value exist at once: in the record and the arena, and then in the arena and the reply.
const COPIES: usize = 2;
/// A read whose reply may have any size reserves this fraction of the limit.
const LONG_READ_DIVISOR: usize = 8;
/// A reservation of up to this fraction of the limit does not wait behind larger ones.
const SHORT_READ_DIVISOR: usize = 64;

/// The reservations of a batch, which last until its replies have left memory.
#[derive(Default)]
pub struct BatchMemory {
    read: Option<Reservation>,
    txn: Option<Reservation>,
    /// The size of the reservation that the next operation has to wait for, or zero.
    missing_bytes: usize,
    /// Whether the caller waits for that, so that a read round may defer even its first read.
    may_defer: bool,
}

impl BatchMemory {
    /// Records that the values are in the buffer of a connection, which counts them. Until that is sent or spilled, the
    /// reservation only keeps a waiting read from going ahead as if it were the only one.
    pub fn shrink_read(&mut self) {
        self.read.iter_mut().for_each(|read| read.shrink_to(1));
    }

    /// Whether there is no reservation.
    #[inline]
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.read.is_none() && self.txn.is_none()
    }

    /// Lets waiting reads go ahead.
    pub fn release_read(&mut self) {
        self.read = None;
    }
}

/// How far a batch had got before some operations were executed.
#[derive(Clone, Copy)]
pub struct BatchMark {
    done: usize,
    arena_bytes: usize,
}

impl Batch {
    /// Marks the position before the next operation.
    #[inline]
    #[must_use]
    pub fn mark(&self) -> BatchMark {
        BatchMark { done: self.done(), arena_bytes: self.arena_bytes() }
    }

    /// Whether the results since `mark` need a reservation.
    #[inline]
    #[must_use]
    pub fn has_large_results(&self, mark: BatchMark) -> bool {
        self.arena_bytes() > mark.arena_bytes + Threshold::FreeReadBytes.get()
    }

    /// Whether a segment's results since `mark` are large on average, or exceed a segment, which takes a large value.
    fn has_large_value(&self, mark: BatchMark) -> bool {
        let operations = self.done().saturating_sub(mark.done).max(1);
        let free_bytes = Threshold::FreeReadBytes.get();
        let small_bytes = (operations * free_bytes).min(Threshold::SegmentReadBytes.get() + free_bytes);
        self.arena_bytes() > mark.arena_bytes + small_bytes
    }

    /// Whether the batch has a reservation for reading.
    #[inline]
    #[must_use]
    pub fn has_read_memory(&self) -> bool {
        self.memory.read.is_some()
    }

    /// Releases that reservation.
    pub fn release_read_memory(&mut self) {
        self.memory.release_read();
    }

    /// Removes the reservations.
    #[inline]
    pub fn take_memory(&mut self) -> BatchMemory {
        take(&mut self.memory)
    }

    /// Takes over the reservations of an earlier batch of the same request.
    #[inline]
    pub fn set_memory(&mut self, memory: BatchMemory) {
        self.memory = memory;
    }

    /// Reserves `bytes` in total for the replies and messages of the running transaction.
    ///
    /// # Errors
    /// The transaction has to be aborted.
    pub fn reserve_for_txn(&mut self, memory: &Arc<ClientMemory>, bytes: usize) -> Result<(), NoMemory> {
        let reservation = self.memory.txn.get_or_insert_with(|| Reservation::new(memory, MemoryUse::Txn));
        // Rounded up, so that a long series of short replies rarely touches shared state.
        reservation.try_grow(bytes.next_multiple_of(FREE_BYTES))
    }

    /// Reserves memory for a record that a read round keeps. Returns `false` if the round has to defer its read.
    #[inline]
    pub(in crate::coordinator) fn reserve_record(&mut self, memory: &Arc<ClientMemory>, bytes: usize) -> bool {
        let may_defer = || self.memory.may_defer && self.receipt.is_none() && !self.writes();
        bytes <= FREE_BYTES || !may_defer() || self.reserve_for_read(memory, bytes)
    }

    /// Reserves memory for a value of `bytes`. Otherwise the caller must drop it, and the next operation waits.
    fn reserve_for_read(&mut self, memory: &Arc<ClientMemory>, bytes: usize) -> bool {
        let is_reserved = self.try_reserve(memory, COPIES * bytes).is_ok();
        self.memory.missing_bytes = if is_reserved { 0 } else { COPIES * bytes };
        is_reserved
    }

    fn try_reserve(&mut self, memory: &Arc<ClientMemory>, bytes: usize) -> Result<(), NoMemory> {
        let purpose = MemoryUse::Read(self.read_class(memory, bytes));
        if let Some(read) = self.memory.read.as_mut().filter(|read| read.purpose() == purpose || read.bytes() >= bytes)
        {
            return read.try_grow(bytes);
        }
        let mut read = Reservation::new(memory, purpose);
        read.try_grow(bytes)?;
        self.memory.read = Some(read);
        Ok(())
    }

    fn read_class(&self, memory: &ClientMemory, bytes: usize) -> ReadClass {
        if self.is_forwarded {
            ReadClass::Forwarded
        } else if bytes <= memory.limit() / SHORT_READ_DIVISOR {
            ReadClass::Short
        } else {
            ReadClass::Long
        }
    }

    /// Reserves memory for the results since `mark`, or undoes them. Results that cannot be undone stay without one.
    fn reserve_or_undo(&mut self, memory: &Arc<ClientMemory>, mark: BatchMark) {
        if self.reserve_for_read(memory, self.arena_bytes() - mark.arena_bytes) {
            return;
        }
        if self.reads_end(mark.done, self.done()) < self.done() || self.has_long_operation() || self.receipt.is_some() {
            self.memory.missing_bytes = 0;
            return;
        }
        self.roll_back(mark.done, mark.arena_bytes);
        self.has_read_by_key = false;
    }

    /// The end of the consecutive reads from `first` on, at most `until`.
    fn reads_end(&self, first: usize, until: usize) -> usize {
        let is_read = |index: &usize| self.cell(*index).is_some_and(|operation| !operation.action.is_write());
        first + (first..until).take_while(is_read).count()
    }
}

impl Coordinator {
    /// Reserves memory for the large results since `mark`, which end at `until`. Returns `false` if they were undone
    /// instead; the operations have then waited, and have to be executed again.
    pub async fn reserve_results(&self, batch: &mut Batch, mark: BatchMark, until: usize) -> bool {
        batch.reserve_or_undo(&self.client_memory, mark);
        let is_kept = batch.memory.missing_bytes == 0;
        if !is_kept {
            self.await_memory(batch, until).await;
        }
        is_kept
    }

    /// Prepares a command for running again as a transaction. If it has read large values, its reply may be far larger.
    pub fn reserve_long_read(&self, batch: &mut Batch) {
        if let Some(read) = &mut batch.memory.read {
            read.grow(self.client_memory.limit() / LONG_READ_DIVISOR);
        }
    }

    /// Implements [`ExecMode::Prefix`](crate::coordinator::ExecMode::Prefix) in a cluster.
    pub(in crate::coordinator) async fn replicate_prefix(
        &self,
        cluster: &Cluster,
        batch: &mut Batch,
        input: &[u8],
        until: usize,
    ) {
        let mark = batch.mark();
        while batch.done() == mark.done {
            batch.memory.may_defer = true;
            self.replicate_some(cluster, batch, input, until).await;
            batch.memory.may_defer = false;
            if batch.has_large_value(mark) {
                batch.reserve_or_undo(&self.client_memory, mark);
            }
            if batch.done() > mark.done || batch.memory.missing_bytes == 0 {
                break;
            }
            Box::pin(self.await_memory(batch, until)).await;
            // The caller first checks whether later writes are still wanted.
            batch.segment_limit = Some(1);
        }
    }

    /// Waits for the reservation that the next read is missing. If there is none, fails the next reads before `until`.
    async fn await_memory(&self, batch: &mut Batch, until: usize) {
        batch.shrink();
        // The answer has to reach the sender of a forwarded command before that gives up.
        let cluster = self.cluster().filter(|_| batch.is_forwarded);
        let deadline = cluster.map(|cluster| Instant::now() + cluster.options().timeout * 3 / 4);
        // Doubling bounds how often a read of values that keep growing starts again.
        let held_bytes = batch.memory.read.take().map_or(0, |read| read.bytes());
        let bytes = take(&mut batch.memory.missing_bytes).max(2 * held_bytes);
        match self.client_memory.await_read(batch.read_class(&self.client_memory, bytes), bytes, deadline).await {
            Ok(reservation) => batch.memory.read = Some(reservation),
            Err(error) => {
                let end = batch.reads_end(batch.done(), until);
                batch.fail_until(end, error.into());
            }
        }
        batch.refresh_time(&self.replica);
    }
}
