//! The flush thread, which also preallocates WAL space, and the compaction threads.
//!
//! A flush writes the frozen entries of the oldest generation in shard order, which is key order. One manifest edit
//! records the tables, the key counts at the end of the generation and the new start of the WAL. Then the frozen
//! memtable and its segments are removed.
//!
//! When only the disk reserve is left (see `spare`), the memtable is flushed before it is full: its WAL takes space,
//! and a delete frees nothing until compaction merges it with the value. `pause` may also flush early while writes are
//! idle.
//!
//! Invariant: frozen entries stay in memory until their tables are in the view. Those of the last flush are kept longer
//! for lookups, unless flushing is behind and needs their memory.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use annulus_base::types::Lsn;
use annulus_env::{Priority, Step};
use parking_lot::FairMutexGuard;

use crate::cursor::Cursor;
use crate::engine::commit::WalTask;
use crate::engine::idle_flush::IdleCheck;
use crate::engine::rejection::RejectionLog;
use crate::engine::reserve::DiskReserve;
use crate::engine::{Engine, EngineShared, RETRY};
use crate::error::Error;
use crate::key_counts;
use crate::memtable::{FrozenShard, KeepFlushed, MemtableEntry, MemtableTree, TreePosition};
use crate::table_set::{Compactor, Flush, FlushInfo, JobProgress, PartStep};
use crate::wal::{DiskSpace, FrozenGeneration, WriteDebt};

/// Retry delay when an unreadable table blocks all remaining compactions.
const BLOCKED_RETRY: Duration = Duration::from_secs(60);

/// Retry delay after a compaction ran out of space, unless a flush comes first. Each attempt writes as much as fits.
const DISK_FULL_RETRY: Duration = Duration::from_secs(2);

/// The flush thread's state.
pub(crate) struct Flusher {
    current: Option<(FrozenGeneration, Flush)>,
    pub(crate) reserve: DiskReserve,
    idle: IdleCheck,
    pub(crate) rejection_log: RejectionLog,
}

impl Engine {
    /// Flushes every write that finished before the call. Blocks, so call it only on the pool.
    ///
    /// # Errors
    /// The disk is full or failed.
    pub fn freeze(&self) -> Result<(), Error> {
        // The flush thread keeps retrying, and may find space later.
        self.shared.flush_all(false).inspect_err(|_| self.shared.wake_flush())
    }
}

impl Flusher {
    pub(crate) fn new(reserve: DiskReserve) -> Self {
        Flusher { current: None, reserve, idle: IdleCheck::default(), rejection_log: RejectionLog::default() }
    }
}

impl EngineShared {
    /// Makes the current key counts durable, by a flush even if the memtable is empty.
    pub(super) fn save_key_counts(&self) -> Result<(), Error> {
        self.wal.append_marker();
        self.flush_all(true).inspect_err(|_| self.wake_flush())
    }

    fn flush_all(&self, is_forced: bool) -> Result<(), Error> {
        let mut flusher = self.flusher.lock();
        let active = self.end_generation(is_forced, &mut flusher)?;
        // Writers may freeze later generations for ever. Those are left to the flush thread.
        while self.wal.with_buffer(|buffer| buffer.oldest_frozen()).is_some_and(|oldest| oldest.generation < active) {
            self.flush_step(&mut flusher)?;
            self.make_space(&mut flusher)?;
        }
        Ok(())
    }

    /// Ends the active generation, if it has any write or `is_forced`, and returns the one that is active then.
    pub(super) fn end_generation(
        &self,
        is_forced: bool,
        flusher: &mut FairMutexGuard<'_, Flusher>,
    ) -> Result<u64, Error> {
        let first = self.wal.with_buffer(|buffer| buffer.generation());
        loop {
            self.make_space(flusher)?;
            let active = self.wal.with_buffer(|buffer| {
                // A writer may be the first to take the place that a flush has freed.
                let is_ended = buffer.generation() > first || !(is_forced || buffer.is_used()) || buffer.rotate();
                is_ended.then(|| buffer.generation())
            });
            match active {
                Some(active) => return Ok(active),
                // Too many memtables are frozen already.
                None => self.flush_step(flusher)?,
            };
        }
    }

    /// Runs one step of the flush thread.
    pub(crate) fn flush_thread(&self) -> Step {
        if self.is_closing() {
            return Step::Done;
        }
        if self.wal.failure().is_some() {
            return Step::Idle;
        }
        let mut flusher = self.flusher.lock();
        if self.wal.is_out_of_space() && flusher.reserve.on_disk_full() {
            // The commit thread or a reactor retries the write.
            self.wake_commit();
        }
        let space = self.make_space(&mut flusher);
        let is_low_on_space = flusher.reserve.space() != DiskSpace::Ample;
        // Flush even with many runs: a level 0 merge may fit only once it includes the deletes.
        if is_low_on_space && self.tables.borrow_view().level0_runs() < 2 * self.options.stop_runs {
            self.wal.with_buffer(|buffer| buffer.frozen() == 0 && buffer.is_used() && buffer.rotate());
        }
        let flushed = self.flush_step(&mut flusher);
        let is_reporting = self.log_rejection(&mut flusher);
        match flushed {
            Ok(JobProgress::Again) => Step::Again,
            Ok(JobProgress::Done) if space.is_ok() && !is_low_on_space && !is_reporting => {
                self.flush_if_idle(&mut flusher.idle).map_or(Step::Again, Step::After)
            }
            _ => Step::After(RETRY),
        }
    }

    /// Admits or rejects new values according to the free disk space.
    pub(crate) fn update_space_state(&self, flusher: &mut FairMutexGuard<'_, Flusher>) {
        let room = flusher.reserve.refresh(&self.tables, &self.wal);
        let before = self.wal.with_buffer(|buffer| std::mem::replace(&mut buffer.stall_causes().space, room));
        if before == DiskSpace::Ample && room != DiskSpace::Ample {
            self.record_error(&self.wal.full_error());
            // From now on the flush thread polls for free space.
            self.wake_flush();
        }
    }

    fn make_space(&self, flusher: &mut FairMutexGuard<'_, Flusher>) -> Result<(), Error> {
        let wants_space = self.wal.wants_space();
        let wants_check = self.tables.read_views().wants_space_check.swap(false, Ordering::Relaxed);
        if wants_space || wants_check || flusher.reserve.space() != DiskSpace::Ample {
            self.update_space_state(flusher);
        }
        if !wants_space {
            return Ok(());
        }
        let zero_fill = |space| self.on_commit_thread(WalTask::ZeroFill(space));
        let mut made = self.wal.make_space(&zero_fill);
        if matches!(made, Err(Error::Full { .. })) && flusher.reserve.on_disk_full() {
            made = self.wal.make_space(&zero_fill);
        }
        let made = made.inspect_err(|error| self.background_failed(error));
        if made.is_ok() && flusher.current.is_none() {
            self.wal.with_buffer(|buffer| buffer.stall_causes().background_full = false);
        }
        made
    }

    /// Runs one flush step. Returns `Done` if no memtable is waiting to be flushed.
    fn flush_step(&self, flusher: &mut FairMutexGuard<'_, Flusher>) -> Result<JobProgress, Error> {
        if self.wal.with_buffer(|buffer| buffer.wants_release()) {
            self.release_kept();
        }
        if flusher.current.is_none() {
            let Some(finished) = self.wal.with_buffer(|buffer| buffer.oldest_frozen()) else {
                return Ok(JobProgress::Done);
            };
            flusher.current = Some((finished, self.begin_flush(finished)));
        }
        let Some((finished, flush)) = flusher.current.as_mut() else { return Ok(JobProgress::Done) };
        let finished = *finished;
        let before = flush.memory_bytes();
        self.update_awaited();
        let step = Priority::Normal.for_io(|| flush.step());
        self.background.add(flush.memory_bytes() - before);
        match step {
            Ok(JobProgress::Again) => {}
            Ok(JobProgress::Done) => {
                flusher.current = None;
                self.end_flush(finished, flusher)?;
            }
            Err(error) => {
                flusher.current = None;
                if matches!(error, Error::Full { .. }) {
                    flusher.reserve.on_disk_full();
                }
                self.background_failed(&error);
                return Err(error);
            }
        }
        Ok(JobProgress::Again)
    }

    fn begin_flush(&self, finished: FrozenGeneration) -> Flush {
        let FrozenGeneration { generation, end, .. } = finished;
        let frozen = self.frozen_shards(generation);
        let counts = encode_counts(generation, &frozen);
        let trees = frozen.into_iter().map(|frozen| frozen.tree).filter(|tree| !tree.is_empty()).collect();
        let info = FlushInfo { max_lsn: Lsn(end), flushed_to: Lsn(end), generation, key_counts: counts };
        let mut flush = self.tables.flush((Box::new(TreesCursor::new(trees)), &self.filter), info);
        flush.set_range_hashes(self.frozen_hashes(generation, Lsn(end)));
        flush
    }

    /// Gives the running flush the key counts and range hashes of its generation again, after an ingest has changed them.
    pub(super) fn renew_flush_counts(&self, flusher: &mut Flusher) {
        if let Some((finished, flush)) = &mut flusher.current {
            flush.set_key_counts(encode_counts(finished.generation, &self.frozen_shards(finished.generation)));
            flush.set_range_hashes(self.frozen_hashes(finished.generation, Lsn(finished.end)));
        }
    }

    fn frozen_shards(&self, generation: u64) -> Vec<FrozenShard> {
        let frozen = |index| {
            let mut shard = self.shard(index).lock();
            shard.rotate(generation + 1);
            shard.frozen(generation).expect("a rotated shard has every unflushed generation").clone()
        };
        (0..self.shards.len()).map(frozen).collect()
    }

    fn end_flush(&self, finished: FrozenGeneration, flusher: &mut FairMutexGuard<'_, Flusher>) -> Result<(), Error> {
        let stays = self.wal.with_buffer(|buffer| {
            buffer.stall_causes().background_full = false;
            buffer.on_flushed()
        });
        let keep = if stays { KeepFlushed::Last } else { KeepFlushed::Nothing };
        for index in 0..self.shards.len() {
            let removed = self.shard(index).lock().remove_flushed(finished.generation, keep);
            drop(removed);
        }
        self.update_backpressure();
        // The segment is in use until a record of a later generation has been written.
        if self.wal.written() <= finished.end {
            self.on_commit_thread(WalTask::Write)?;
        }
        self.wal.remove_up_to(finished.generation).inspect_err(|error| self.record_error(error))?;
        self.update_space_state(flusher);
        if let Some(wakes) = self.wakers.get() {
            wakes.compaction.wake();
        }
        Ok(())
    }

    /// Releases the flushed memtables that were kept for lookups.
    pub(super) fn release_kept(&self) {
        for index in 0..self.shards.len() {
            let removed = self.shard(index).lock().release_kept();
            drop(removed);
        }
        self.wal.with_buffer(|buffer| buffer.on_released());
    }

    /// Throttles, stalls or resumes writes according to the level 0 backlog.
    pub(super) fn update_backpressure(&self) {
        let (runs, stop) = (self.tables.borrow_view().level0_runs(), self.options.stop_runs);
        let debt = WriteDebt::from_backlog(runs, self.options.slowdown_runs(), stop);
        self.wal.with_buffer(|buffer| {
            buffer.stall_causes().tables_behind = runs >= stop;
            buffer.stall_causes().tables_debt = debt;
        });
        self.update_awaited();
    }

    fn update_awaited(&self) {
        let is_awaited =
            self.wal.with_buffer(|buffer| buffer.is_behind() || buffer.backlog() > 0 && self.background.is_awaited());
        self.tables.context().is_awaited.store(is_awaited, Ordering::Relaxed);
    }

    fn background_failed(&self, error: &Error) {
        if matches!(error, Error::Full { .. }) {
            self.record_error(error);
            self.wal.with_buffer(|buffer| buffer.stall_causes().background_full = true);
        } else {
            self.poison(error);
        }
    }

    /// Whether values are rejected for lack of space.
    pub(super) fn is_low_on_space(&self) -> bool {
        self.wal.with_buffer(|buffer| buffer.stall_causes().space != DiskSpace::Ample)
    }

    /// How many level 0 runs there are beyond those at which writes are paced. Each frozen memtable is about to become one.
    fn excess_runs(&self, runs: usize, frozen_memtables: usize) -> Option<usize> {
        (runs + frozen_memtables).checked_sub(self.options.slowdown_runs())
    }

    /// Runs one step of a further compaction thread, which only merges parts of the first one's job.
    pub(crate) fn compaction_helper_thread(&self) -> Step {
        if self.is_closing() {
            return Step::Done;
        }
        if self.wal.failure().is_some() {
            return Step::Idle;
        }
        match self.compaction_queue.step() {
            PartStep::Empty => Step::Idle,
            PartStep::Ended => {
                self.wakers.get().inspect(|wakes| wakes.compaction.wake());
                Step::Again
            }
            PartStep::Merged(bytes) => {
                self.background.add(bytes);
                let runs = self.tables.borrow_view().level0_runs();
                self.wal.with_buffer(|buffer| {
                    let excess_runs = self.excess_runs(runs, buffer.frozen());
                    // Only the first thread starts pacing, because only it would end it.
                    buffer.pace(bytes, excess_runs.filter(|_| buffer.is_paced()));
                });
                Step::Again
            }
        }
    }

    /// Runs one step of the first compaction thread.
    pub(crate) fn compaction_thread(&self, compactor: &mut Compactor) -> Step {
        if self.is_closing() {
            return Step::Done;
        }
        if self.wal.failure().is_some() {
            return Step::Idle;
        }
        compactor.set_low_on_space(self.is_low_on_space());
        let step = compactor.step();
        if self.tables.read_views().wants_space_check.load(Ordering::Relaxed) {
            self.wake_flush();
        }
        let is_full = matches!(step, Err(Error::Full { .. }));
        let (runs, is_working) = (self.tables.borrow_view().level0_runs(), matches!(step, Ok(JobProgress::Again)));
        self.background.add(if is_working && !compactor.is_waiting() { compactor.step_bytes() } else { 0 });
        self.wal.with_buffer(|buffer| {
            buffer.stall_causes().compaction_full = is_full;
            let excess_runs = self.excess_runs(runs, buffer.frozen());
            buffer.pace(compactor.step_bytes(), excess_runs.filter(|_| is_working));
        });
        self.update_backpressure();
        self.set_blocking_table(if matches!(step, Ok(JobProgress::Done)) { compactor.blocking_table() } else { None });
        match step {
            Ok(JobProgress::Again) if compactor.is_waiting() => Step::Idle,
            Ok(JobProgress::Again) => Step::Again,
            Ok(JobProgress::Done) if compactor.blocking_table().is_some() => Step::After(BLOCKED_RETRY),
            Ok(JobProgress::Done) => compactor.idle_step(),
            Err(error @ Error::Full { .. }) => {
                self.record_error(&error);
                while self.wal.release_oldest_retained() {}
                self.flusher.lock().reserve.release();
                Step::After(DISK_FULL_RETRY)
            }
            Err(error) if compactor.can_continue_after(&error) => {
                self.record_corruption(&error);
                Step::Again
            }
            Err(error) => {
                self.poison(&error);
                Step::Idle
            }
        }
    }
}

fn encode_counts(generation: u64, shards: &[FrozenShard]) -> Vec<u8> {
    key_counts::encode(generation, shards.iter().map(|frozen| &*frozen.key_counts))
}

/// A cursor over the concatenation of several memtable trees.
struct TreesCursor {
    trees: Vec<Arc<MemtableTree>>,
    index: usize,
    position: TreePosition,
}

impl TreesCursor {
    fn new(trees: Vec<Arc<MemtableTree>>) -> Self {
        TreesCursor { trees, index: 0, position: TreePosition::BEFORE }
    }

    fn entry(&self) -> &MemtableEntry {
        let tree = self.trees.get(self.index);
        tree.and_then(|tree| tree.at(&mut { self.position })).expect("the cursor points at an entry")
    }
}

impl Cursor for TreesCursor {
    fn advance(&mut self) -> Result<bool, Error> {
        self.position = self.position.next();
        while let Some(tree) = self.trees.get(self.index) {
            if tree.at(&mut self.position).is_some() {
                tree.prefetch_leaf(self.position);
                return Ok(true);
            }
            self.index += 1;
            self.position = TreePosition::BEFORE.next();
        }
        Ok(false)
    }

    fn key(&self) -> &[u8] {
        self.entry().key()
    }

    fn value(&self) -> &[u8] {
        self.entry().value()
    }
}
