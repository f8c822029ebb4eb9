//! A batch's reservations of [`ClientMemory`].
//!
//! The size of a value is known only once it has been read. A read that gets no reservation for it is therefore undone,
//! waits without its value, and runs again. So each reactor has at most one unreserved value at a time.
//!
//! In a cluster, a read round also reserves memory for the records that it collects. It leaves the operations that get none,
//! updates too, to a later segment (`replicated/read_round`). A read of a large collection reserves an estimate before it begins,
//! and starts again with more if that was far too low.
//!
//! A transaction that gets no memory is rolled back as a whole, and reserves what it has needed before its next attempt.
//!
//! Invariant: only reads are undone. An operation waits only between segments, when the batch has no lock.

use std::mem::take;
use std::sync::Arc;

use annulus_storage::Fetched;
use tokio::time::Instant;

use crate::coordinator::client_memory::{
    ClientMemory, FREE_BYTES, MAX_STALL, MemoryUse, NoMemory, Reservation, WaitLimit,
};
use crate::coordinator::{Batch, Cluster, Coordinator};
use crate::thresholds::Threshold;

/// How many copies of a value exist at once: in the record and the arena, and then in the arena and the reply.
const COPIES: usize = 2;
/// The same for the replies of a forwarded transaction, which are also written to its log and sent to that log's replicas.
const LOGGED_COPIES: usize = 4;
/// A read whose reply may have any size reserves this fraction of `connection-buffers-max`.
const LONG_READ_DIVISOR: usize = 8;
/// A reservation of up to this fraction of `connection-buffers-max` does not wait behind larger ones.
const SHORT_READ_DIVISOR: usize = 64;

/// The reservations of a batch, which last until its replies have left memory.
#[derive(Default)]
pub struct BatchMemory {
    read: Option<Reservation>,
    txn: Option<Reservation>,
    /// The size of the reservation that the next operation has to wait for, or zero.
    missing_bytes: usize,
    /// What the current attempt of a transaction has asked for and not got.
    missing_for_txn: TxnBytes,
    /// The part of `txn` that is for Lua.
    script_bytes: usize,
}

#[derive(Clone, Copy, Default, PartialEq, Eq)]
struct TxnBytes {
    replies: usize,
    script: usize,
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
    /// Makes the read rounds of a client's batch reserve memory. The node's own work does not, because those who hold
    /// reservations may be waiting for it.
    #[inline]
    pub fn use_client_memory(&mut self) {
        self.uses_client_memory = true;
    }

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
        let copies = if self.is_forwarded { LOGGED_COPIES } else { 1 };
        // Rounded up, so that a long series of short replies rarely touches shared state.
        let bytes = copies * bytes.next_multiple_of(FREE_BYTES);
        reservation
            .try_grow(bytes + self.memory.script_bytes)
            .inspect_err(|_| self.memory.missing_for_txn.replies = bytes)
    }

    /// The Lua memory for which the batch has a reservation.
    #[must_use]
    pub fn reserved_script_bytes(&self) -> usize {
        self.memory.script_bytes
    }

    /// Records that a script has been stopped, because it could not get `bytes` of Lua memory in total.
    pub fn set_missing_script_bytes(&mut self, bytes: usize) {
        self.memory.missing_for_txn.script = bytes;
    }

    /// Forgets what earlier attempts of transactions have lacked.
    #[inline]
    pub fn clear_missing_txn_memory(&mut self) {
        self.memory.missing_for_txn = TxnBytes::default();
    }

    /// Whether the last attempt of a transaction has lacked memory.
    #[must_use]
    pub fn lacks_txn_memory(&self) -> bool {
        self.memory.missing_for_txn != TxnBytes::default()
    }

    /// Waits for the memory that the last attempt has lacked. Its locks must have been released.
    ///
    /// # Errors
    /// Other transactions keep theirs.
    pub async fn await_txn_memory(&mut self, memory: &Arc<ClientMemory>) -> Result<(), NoMemory> {
        self.shrink();
        // Reads may wait while they hold the memory of a transaction.
        self.memory.read = None;
        let missing = self.memory.missing_for_txn;
        let script = take(&mut self.memory.script_bytes);
        let replies = self.memory.txn.take().map_or(0, |txn| txn.bytes() - script);
        // Doubling bounds how often a transaction that keeps growing starts again.
        let wanted = |held: usize, missing: usize| if missing > 0 { missing.max(2 * held) } else { held };
        let replies = wanted(replies, missing.replies);
        let script = wanted(script, missing.script);
        let txn = memory.reserve_within(MemoryUse::Txn, replies + script, WaitLimit::Stall(MAX_STALL, None)).await;
        self.memory.txn = Some(txn.ok_or_else(|| memory.refuse())?);
        self.memory.script_bytes = script;
        Ok(())
    }

    /// Reserves memory for values of `bytes` in total. Returns `false` if the caller must drop them.
    #[inline]
    pub(in crate::coordinator) fn reserve_values(&mut self, memory: &Arc<ClientMemory>, bytes: usize) -> bool {
        self.kept_value_bytes + bytes <= Threshold::FreeReadBytes.get()
            || self.try_reserve(memory, self.reservation_for(bytes)).is_ok()
    }

    /// The size of the values for which the batch has a reservation.
    pub(in crate::coordinator) fn reserved_value_bytes(&self) -> usize {
        self.memory.read.as_ref().map_or(0, |read| read.bytes() / COPIES).saturating_sub(self.kept_value_bytes)
    }

    /// Makes the next operation wait for a reservation for values of this size, or for none.
    #[inline]
    pub(in crate::coordinator) fn set_missing_values(&mut self, bytes: Option<usize>) {
        self.memory.missing_bytes = bytes.map_or(0, |bytes| self.reservation_for(bytes));
    }

    /// The size of the values for whose reservation the next operation has to wait.
    #[inline]
    pub(in crate::coordinator) fn missing_values(&self) -> Option<usize> {
        (self.memory.missing_bytes > 0).then_some(self.memory.missing_bytes / COPIES)
    }

    /// Frees the records from disk before a wait, unless later operations may use them and there is memory for them.
    pub(in crate::coordinator) fn drop_unreserved_fetch(&mut self, memory: &Arc<ClientMemory>) {
        if self.uses_client_memory && !self.fetched.is_empty() {
            let bytes = self.fetched.iter().map(Fetched::value_bytes).sum();
            let is_needless = self.done() == self.len() && bytes > Threshold::FreeReadBytes.get();
            if is_needless || !self.reserve_values(memory, bytes) {
                self.fetched.clear();
            }
        }
    }

    /// Rounds up, so that a long series of short values rarely touches shared state.
    fn reservation_for(&self, value_bytes: usize) -> usize {
        COPIES * (self.kept_value_bytes + value_bytes).next_multiple_of(Threshold::FreeReadBytes.get())
    }

    fn try_reserve(&mut self, memory: &Arc<ClientMemory>, bytes: usize) -> Result<(), NoMemory> {
        if self.memory.read.as_ref().is_some_and(|read| read.bytes() >= bytes) {
            return Ok(());
        }
        if bytes > Threshold::UnqueuedReadBytes.get() {
            return Err(NoMemory);
        }
        let purpose = self.read_purpose(memory, bytes);
        if let Some(read) = self.memory.read.as_mut().filter(|read| read.purpose() == purpose) {
            return read.try_grow(bytes);
        }
        let mut read = Reservation::new(memory, purpose);
        read.try_grow(bytes)?;
        self.memory.read = Some(read);
        Ok(())
    }

    fn read_purpose(&self, memory: &ClientMemory, bytes: usize) -> MemoryUse {
        match (self.is_forwarded, bytes <= memory.limit(MemoryUse::Buffers) / SHORT_READ_DIVISOR) {
            (false, true) => MemoryUse::SmallValues,
            (false, false) => MemoryUse::LargeValues,
            (true, true) => MemoryUse::SmallForwarded,
            (true, false) => MemoryUse::LargeForwarded,
        }
    }

    /// Reserves memory for the results since `mark`, or undoes them. Results that cannot be undone stay without one.
    fn reserve_or_undo(&mut self, memory: &Arc<ClientMemory>, mark: BatchMark) {
        let bytes = self.arena_bytes() - mark.arena_bytes;
        if self.reserve_values(memory, bytes)
            || self.reads_end(mark.done, self.done()) < self.done()
            || self.has_long_operation()
            || self.receipt.is_some()
        {
            return;
        }
        self.set_missing_values(Some(bytes));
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
        let done = batch.done();
        batch.reserve_or_undo(&self.client_memory, mark);
        let is_kept = batch.done() == done;
        if !is_kept {
            self.await_memory(batch, until).await;
        }
        is_kept
    }

    /// Prepares a command for running again as a transaction. If it has read large values, its reply may be far larger.
    pub fn reserve_long_read(&self, batch: &mut Batch) {
        // In the queue for small values, four such commands would hold up all other reads until they have ended.
        if let Some(read) = batch.memory.read.as_mut().filter(|read| read.purpose() == MemoryUse::LargeValues) {
            read.grow(self.client_memory.limit(MemoryUse::Buffers) / LONG_READ_DIVISOR);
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
        while batch.done() == mark.done && mark.done < until {
            self.replicate_some(cluster, batch, input, until).await;
            if batch.has_large_value(mark) {
                batch.reserve_or_undo(&self.client_memory, mark);
            }
        }
    }

    /// Waits for the reservation that the next operation is missing. If there is none, fails it, or the next reads before
    /// `until`.
    pub(in crate::coordinator) async fn await_memory(&self, batch: &mut Batch, until: usize) {
        if let Err(error) = self.await_reservation(batch).await {
            let end = batch.reads_end(batch.done(), until).max(batch.done() + 1);
            batch.fail_until(end, error.into());
        }
        batch.refresh_time(&self.replica);
    }

    /// Replaces the batch's reservation for reading with the one that it is missing.
    pub(in crate::coordinator) async fn await_reservation(&self, batch: &mut Batch) -> Result<(), NoMemory> {
        batch.shrink();
        let is_update = batch.cell(batch.done()).is_some_and(|operation| operation.action.is_write());
        let progress = batch.progress.clone();
        // The error has to come before the command counts as timed out, with an unknown effect.
        let limit = match self.cluster().map(|cluster| cluster.options().timeout * 3 / 4) {
            Some(time) if batch.is_forwarded && progress.is_none() => WaitLimit::Until(Instant::now() + time),
            Some(time) if batch.is_forwarded || is_update => WaitLimit::Stall(time, progress.as_ref()),
            _ => WaitLimit::Stall(MAX_STALL, None),
        };
        // Doubling bounds how often a read of values that keep growing starts again.
        let held_bytes = batch.memory.read.take().map_or(0, |read| read.bytes());
        let bytes = take(&mut batch.memory.missing_bytes).max(2 * held_bytes);
        let memory = &self.client_memory;
        let read = memory.reserve_within(batch.read_purpose(memory, bytes), bytes, limit).await;
        batch.memory.read = Some(read.ok_or_else(|| memory.refuse())?);
        Ok(())
    }
}
