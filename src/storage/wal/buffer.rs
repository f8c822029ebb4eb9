//! The WAL buffer: records are appended under one short lock, and the writing thread takes them a frame at a time. It
//! also accounts for memtable memory and decides on write admission.
//!
//! Invariant: LSNs follow the order of the bytes. A pending frame contains records of one generation only.
//!
//! Invariant: a frame becomes durable and is replayed as a whole, so a later write may overwrite one of its values until
//! it is taken. No range drop lies between the two, because writes are blocked until a drop is durable.
//!
//! Invariant: an append never fails. `Admission` enforces the limits before an update runs, so they are exceeded by at
//! most one record per running update.
//!
//! The buffer knows neither files nor memtable entries.

use std::collections::VecDeque;
use std::mem;

use crate::count_delta::CountDelta;
use crate::memtable::split_entry;
use crate::options::Options;
use crate::types::ScanRange;
use crate::wal::format::{FRAME_HEADER, MARKER, put_drop, put_record};
use crate::wal::throttle::{WriteBudget, WriteDebt};

/// The backlog at which bulk writes are slower than a [`WriteBudget`] allows, so that they leave some of it to small ones.
const PACED_BACKLOG: u64 = 4;
const DEBT_PER_BACKLOG: u64 = 32;

/// Records of one generation that will be written as one frame.
#[derive(Debug)]
pub(crate) struct PendingFrame {
    /// Space for the frame header, followed by the records.
    pub(crate) bytes: Vec<u8>,
    /// LSN before the first record.
    pub(crate) first: u64,
    pub(crate) generation: u64,
}

impl PendingFrame {
    /// LSN of its last record.
    pub(crate) fn end(&self) -> u64 {
        self.first + self.len() as u64
    }

    fn len(&self) -> usize {
        self.bytes.len() - FRAME_HEADER
    }
}

/// Which writes are admitted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub(crate) enum Admission {
    /// All writes.
    Open = 0,
    /// Only writes that free space; the disk is full except for the reserve.
    DeletesOnly = 1,
    /// None for now; background work is behind.
    Stalled = 2,
    /// None; the disk is completely full.
    Full = 3,
    /// None; a failure stopped writing permanently.
    Poisoned = 4,
}

/// How much free space the disk has.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum DiskSpace {
    /// Enough for all writes.
    #[default]
    Ample,
    /// Only the reserve.
    Reserve,
    /// Less than half of the reserve.
    Critical,
}

/// A generation whose memtable is frozen and waiting to be flushed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct FrozenGeneration {
    pub(crate) generation: u64,
    /// LSN of its end.
    pub(crate) end: u64,
    /// Memory used by its entries.
    memory: u64,
}

/// External conditions that stall or reject writes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct StallCauses {
    /// The free disk space.
    pub(crate) space: DiskSpace,
    /// A WAL write found no space.
    pub(crate) append_full: bool,
    /// Preallocation failed, and the segment's remaining space is needed for records already appended.
    pub(crate) segment_full: bool,
    /// Creating the next segment, or a flush, found no space.
    pub(crate) background_full: bool,
    /// The running compaction found no space.
    pub(crate) compaction_full: bool,
    /// Level 0 has reached the number of runs that stalls writes.
    pub(crate) tables_behind: bool,
    /// How far compaction is behind.
    pub(crate) tables_debt: WriteDebt,
    /// Writing has stopped permanently.
    pub(crate) poisoned: bool,
}

/// The result of an append.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Appended {
    /// LSN of the record.
    pub(crate) lsn: u64,
    /// Generation that the entry belongs to.
    pub(crate) generation: u64,
    /// Whether this append started the generation, so that a flush is due.
    pub(crate) rotated: bool,
}

/// An entry's effect on the memtable size.
#[derive(Clone, Copy, Debug)]
pub(crate) struct MemtableGrowth {
    /// Memory used by the new entry.
    pub(crate) bytes: u64,
    /// Memory used by the entry it replaces. It is freed only if that entry is of the current generation.
    pub(crate) replaced: u64,
    /// The generation of the replaced entry.
    pub(crate) generation: u64,
    /// The LSN of the replaced entry, if the new one may share it; otherwise 0.
    pub(crate) reusable_lsn: u64,
}

#[derive(Debug)]
struct Limits {
    memtable_bytes: u64,
    segment_bytes: u64,
    buffer_bytes: usize,
    frozen: usize,
}

/// The in-memory tail of the WAL.
#[derive(Debug)]
pub(crate) struct WalBuffer {
    limits: Limits,
    current: PendingFrame,
    sealed: VecDeque<PendingFrame>,
    sealed_bytes: usize,
    recycled: Option<Vec<u8>>,
    taken_bytes: usize,
    /// Memory used by the active generation's entries.
    memory: u64,
    /// WAL bytes of the active generation.
    logged: u64,
    frozen: VecDeque<FrozenGeneration>,
    /// Memory used by the flushed generation that is kept for lookups; zero if there is none.
    kept: u64,
    /// The oldest generation that may be kept.
    keep_from: u64,
    /// Memory that the active generation may use; unlimited if no frozen or kept memtable could be released.
    memory_budget: u64,
    segments_ready: u64,
    records: u64,
    stall_causes: StallCauses,
    /// Present while writes are paced by compaction.
    budget: Option<WriteBudget>,
}

impl WalBuffer {
    /// Creates an empty buffer at the given LSN in `generation`, whose memtable already uses `memory` bytes.
    pub(crate) fn new(options: &Options, lsn: u64, generation: u64, memory: u64) -> Self {
        let limits = Limits {
            memtable_bytes: options.memtable_bytes,
            segment_bytes: options.segment_bytes,
            buffer_bytes: options.log_buffer_bytes,
            frozen: options.frozen_memtables,
        };
        WalBuffer {
            limits,
            current: PendingFrame { bytes: vec![0; FRAME_HEADER], first: lsn, generation },
            sealed: VecDeque::new(),
            sealed_bytes: 0,
            recycled: None,
            taken_bytes: 0,
            memory,
            logged: 0,
            frozen: VecDeque::new(),
            kept: 0,
            keep_from: 0,
            memory_budget: u64::MAX,
            segments_ready: 0,
            records: 0,
            stall_causes: StallCauses::default(),
            budget: None,
        }
    }

    /// Appends the record of an entry and accounts for its memtable growth.
    #[inline]
    pub(crate) fn append(&mut self, delta: &CountDelta, entry: &[u8], growth: MemtableGrowth) -> Appended {
        if growth.reusable_lsn > self.current.first && growth.bytes == growth.replaced && !delta.changes_counts() {
            return self.overwrite(growth.reusable_lsn, entry);
        }
        let before = self.current.bytes.len();
        put_record(&mut self.current.bytes, delta, entry);
        self.logged += (self.current.bytes.len() - before) as u64;
        // An earlier generation's entry stays in memory until it is flushed.
        let replaced = if growth.generation == self.current.generation { growth.replaced } else { 0 };
        self.memory = (self.memory + growth.bytes).saturating_sub(replaced);
        if let Some(budget) = &mut self.budget {
            budget.spend(growth.bytes.saturating_sub(replaced));
        }
        self.records += 1;
        Appended { lsn: self.current.end(), generation: self.current.generation, rotated: false }
    }

    /// Overwrites the value of the current frame's record at `lsn`, which has the key and the length of `entry`.
    fn overwrite(&mut self, lsn: u64, entry: &[u8]) -> Appended {
        let (value, end) = (split_entry(entry).1, FRAME_HEADER + (lsn - self.current.first) as usize);
        self.current.bytes[end - value.len()..end].copy_from_slice(value);
        self.records += 1;
        Appended { lsn, generation: self.current.generation, rotated: false }
    }

    /// Reverts the memory accounting of the newest records, which will not be inserted after all.
    pub(crate) fn undo_growth(&mut self, growths: &[MemtableGrowth]) {
        let generation = self.current.generation;
        let replaced = growths.iter().filter(|growth| growth.generation == generation).map(|growth| growth.replaced);
        let bytes: u64 = growths.iter().map(|growth| growth.bytes).sum();
        self.memory = (self.memory + replaced.sum::<u64>()).saturating_sub(bytes);
    }

    /// Allocates exactly for records that exceed the buffer limit, to avoid growth by doubling.
    pub(crate) fn reserve(&mut self, bytes: usize) {
        if bytes > self.limits.buffer_bytes {
            self.current.bytes.reserve_exact(bytes);
        }
    }

    /// Appends a range drop.
    pub(crate) fn append_drop(&mut self, range: &ScanRange) -> Appended {
        put_drop(&mut self.current.bytes, &range.from, &range.to);
        self.records += 1;
        Appended { lsn: self.current.end(), generation: self.current.generation, rotated: false }
    }

    /// Appends a marker record, which only occupies an LSN.
    pub(crate) fn append_marker(&mut self) -> Appended {
        self.current.bytes.push(MARKER);
        self.records += 1;
        Appended { lsn: self.current.end(), generation: self.current.generation, rotated: false }
    }

    /// Starts the next generation if the memtable or the segment is full and rotation is possible.
    #[inline]
    pub(crate) fn rotate_if_due(&mut self) -> bool {
        self.is_due() && self.rotate()
    }

    /// Starts the next generation. Returns `false` if no segment is ready or too many memtables are frozen.
    pub(crate) fn rotate(&mut self) -> bool {
        if !self.can_rotate() {
            return false;
        }
        let (end, generation) = (self.current.end(), self.current.generation);
        self.frozen.push_back(FrozenGeneration { generation, end, memory: self.memory });
        self.segments_ready -= 1;
        (self.memory, self.logged) = (0, 0);
        self.update_memory_budget();
        let next = PendingFrame { bytes: self.empty_frame(), first: end, generation: generation + 1 };
        let old = mem::replace(&mut self.current, next);
        if old.len() > 0 {
            self.sealed_bytes += old.len();
            self.sealed.push_back(old);
        }
        true
    }

    /// The active generation.
    pub(crate) fn generation(&self) -> u64 {
        self.current.generation
    }

    /// The generations that are waiting to be flushed, oldest first.
    pub(crate) fn frozen_generations(&self) -> Vec<u64> {
        self.frozen.iter().map(|frozen| frozen.generation).collect()
    }

    /// Whether the active generation contains anything to flush.
    pub(crate) fn is_used(&self) -> bool {
        self.memory > 0 || self.logged > 0
    }

    fn is_due(&self) -> bool {
        self.memory >= self.limits.memtable_bytes || self.logged >= self.limits.segment_bytes
    }

    fn can_rotate(&self) -> bool {
        self.segments_ready > 0 && self.frozen.len() + usize::from(self.kept > 0) < self.limits.frozen
    }

    /// Whether there is memory for one more frozen memtable. If not, none may be kept for lookups.
    pub(crate) fn can_keep_flushed(&self) -> bool {
        self.frozen.len() + 2 < self.limits.frozen && self.memory + self.limits.memtable_bytes <= self.memory_budget
    }

    /// Recomputes the active generation's memory budget. Memtables are limited in size and number, but a transaction
    /// may overfill one, and recovery puts all unflushed data into one. The budget is at least one memtable, so that
    /// deletes are admitted on a full disk.
    fn update_memory_budget(&mut self) {
        let others = self.frozen_memory() + self.kept;
        let all = self.limits.memtable_bytes * (self.limits.frozen as u64 + 1);
        self.memory_budget =
            if others == 0 { u64::MAX } else { all.saturating_sub(others).max(self.limits.memtable_bytes) };
    }

    /// Accounts for `bytes` of entries removed from `generation`.
    pub(crate) fn on_freed(&mut self, generation: u64, bytes: u64) {
        let finished = self.frozen.iter_mut().find(|finished| finished.generation == generation);
        let memory = match finished {
            Some(finished) => &mut finished.memory,
            None if generation == self.current.generation => &mut self.memory,
            None => return,
        };
        *memory = memory.saturating_sub(bytes);
        self.update_memory_budget();
    }

    /// Whether the memtable kept for lookups must be released, so that writes do not stall on its memory.
    pub(crate) fn wants_release(&self) -> bool {
        self.kept > 0 && !self.can_keep_flushed()
    }

    /// Takes the oldest records that are not being written yet.
    pub(crate) fn take(&mut self) -> Option<PendingFrame> {
        let chunk = match self.sealed.pop_front() {
            Some(chunk) => {
                self.sealed_bytes -= chunk.len();
                chunk
            }
            None if self.current.len() == 0 => return None,
            None => {
                let (first, generation) = (self.current.end(), self.current.generation);
                let next = PendingFrame { bytes: self.empty_frame(), first, generation };
                mem::replace(&mut self.current, next)
            }
        };
        self.taken_bytes = chunk.len();
        Some(chunk)
    }

    /// Recycles the allocation of a written frame.
    pub(crate) fn recycle(&mut self, mut bytes: Vec<u8>) {
        self.taken_bytes = 0;
        // Do not retain the allocation of a transaction much larger than the buffer.
        if bytes.capacity() <= 2 * self.limits.buffer_bytes {
            bytes.truncate(FRAME_HEADER);
            self.recycled = Some(bytes);
        }
    }

    fn empty_frame(&mut self) -> Vec<u8> {
        self.recycled.take().unwrap_or_else(|| vec![0; FRAME_HEADER])
    }

    /// Which writes are admitted now.
    #[inline]
    pub(crate) fn admission(&self) -> Admission {
        let blocked = self.memory >= self.memory_budget || (self.is_due() && !self.can_rotate());
        match self.stall_causes {
            StallCauses { poisoned: true, .. } => Admission::Poisoned,
            StallCauses { append_full: true, .. } | StallCauses { segment_full: true, .. } => Admission::Full,
            StallCauses { background_full: true, .. } if blocked => Admission::Full,
            StallCauses { tables_behind: true, compaction_full: false, .. } => Admission::Stalled,
            _ if blocked || self.pending() >= self.limits.buffer_bytes => Admission::Stalled,
            // Only deletes can help a compaction that has no space.
            StallCauses { space: DiskSpace::Reserve | DiskSpace::Critical, .. }
            | StallCauses { tables_behind: true, .. } => Admission::DeletesOnly,
            _ if self.budget.is_some_and(WriteBudget::is_spent) => Admission::Stalled,
            _ => Admission::Open,
        }
    }

    /// Paces writes after a compaction step that merged `bytes`. Without `excess_runs`, pacing ends.
    pub(crate) fn pace(&mut self, bytes: u64, excess_runs: Option<usize>) {
        self.budget = excess_runs.map(|excess_runs| {
            let mut budget = self.budget.unwrap_or_else(|| WriteBudget::new(self.limits.memtable_bytes));
            budget.refill(bytes, excess_runs);
            budget
        });
    }

    pub(crate) fn is_paced(&self) -> bool {
        self.budget.is_some()
    }

    /// How far flushes or compaction are behind. Writes are throttled before they have to stall.
    #[inline]
    pub(crate) fn debt(&self) -> WriteDebt {
        WriteDebt::from_backlog(self.frozen.len(), self.limits.frozen.div_ceil(2), self.limits.frozen)
            .max(self.stall_causes.tables_debt)
    }

    /// The frozen memtables, plus a few more while compaction is behind. Zero if they cannot be flushed, so that waiting is useless.
    pub(crate) fn backlog(&self) -> u64 {
        let StallCauses { background_full, poisoned, tables_debt, .. } = self.stall_causes;
        let of_tables = if self.is_paced() { PACED_BACKLOG + u64::from(tables_debt.0) / DEBT_PER_BACKLOG } else { 0 };
        if background_full || poisoned { 0 } else { self.frozen.len() as u64 + of_tables }
    }

    pub(crate) fn is_behind(&self) -> bool {
        self.is_paced() || self.debt().delay().is_some()
    }

    /// Bytes appended but not yet written.
    pub(crate) fn pending(&self) -> usize {
        self.current.len() + self.sealed_bytes + self.taken_bytes
    }

    pub(crate) fn stall_causes(&mut self) -> &mut StallCauses {
        &mut self.stall_causes
    }

    /// Counts a newly prepared segment.
    pub(crate) fn segment_ready(&mut self) {
        self.segments_ready += 1;
    }

    /// Whether the next generation still needs a segment.
    pub(crate) fn wants_segment(&self) -> bool {
        self.segments_ready == 0
    }

    /// The oldest generation waiting to be flushed.
    pub(crate) fn oldest_frozen(&self) -> Option<FrozenGeneration> {
        self.frozen.front().copied()
    }

    pub(crate) fn frozen(&self) -> usize {
        self.frozen.len()
    }

    /// Memory used by the frozen generations.
    pub(crate) fn frozen_memory(&self) -> u64 {
        self.frozen.iter().map(|finished| finished.memory).sum()
    }

    /// Removes the oldest frozen generation after its flush. Returns whether there is memory to keep it for lookups.
    pub(crate) fn on_flushed(&mut self) -> bool {
        let flushed = self.frozen.pop_front();
        self.kept = flushed.map_or(0, |finished| finished.memory);
        self.update_memory_budget();
        let stays = self.can_keep_flushed() && flushed.is_some_and(|finished| finished.generation >= self.keep_from);
        if !stays {
            self.on_released();
        }
        stays
    }

    /// Forbids keeping memtables older than `generation` for lookups.
    pub(crate) fn keep_from(&mut self, generation: u64) {
        self.keep_from = generation;
    }

    /// Accounts for the release of the memtable kept for lookups.
    pub(crate) fn on_released(&mut self) {
        self.kept = 0;
        self.update_memory_budget();
    }

    /// Memory used by the memtable kept for lookups.
    pub(crate) fn kept(&self) -> u64 {
        self.kept
    }

    /// LSN of the last record.
    pub(crate) fn end(&self) -> u64 {
        self.current.end()
    }

    /// Number of records appended so far.
    pub(crate) fn records(&self) -> u64 {
        self.records
    }

    /// Memory used by the active generation's entries.
    pub(crate) fn memory(&self) -> u64 {
        self.memory
    }
}

#[cfg(test)]
mod tests {
    use crate::count_delta::CountDelta;
    use crate::options::{Durability, Options};
    use crate::wal::buffer::{Admission, DiskSpace, MemtableGrowth, WalBuffer};

    #[test]
    fn writes_are_admitted_after_replaying_an_oversized_memtable() {
        let options = Options::new("data".into(), Durability::None);
        let mut buffer = WalBuffer::new(&options, 0, 1, options.memtable_bytes * 10);
        buffer.segment_ready();
        assert!(buffer.rotate());
        assert_eq!(buffer.admission(), Admission::Open);
        buffer.stall_causes().background_full = true;
        buffer.stall_causes().space = DiskSpace::Reserve;
        assert_eq!(buffer.admission(), Admission::DeletesOnly, "deletes make room on a full disk");
    }

    #[test]
    fn record_of_an_earlier_generation_is_not_overwritten() {
        let mut buffer = WalBuffer::new(&Options::new("data".into(), Durability::None), 0, 1, 1_000);
        let growth = |reusable_lsn| MemtableGrowth { bytes: 75, replaced: 75, generation: 1, reusable_lsn };
        let lsn = buffer.append(&CountDelta::default(), b"\x01ka", growth(0)).lsn;
        assert_eq!(buffer.append(&CountDelta::default(), b"\x01kb", growth(lsn)).lsn, lsn);
        buffer.segment_ready();
        assert!(buffer.rotate());
        assert_eq!(buffer.append(&CountDelta::default(), b"\x01kc", growth(lsn)).lsn, 2 * lsn);
        let values: Vec<u8> = std::iter::from_fn(|| buffer.take()?.bytes.pop()).collect();
        assert_eq!(values, b"bc");
    }

    #[test]
    fn undone_growth_is_not_counted() {
        let mut buffer = WalBuffer::new(&Options::new("data".into(), Durability::None), 0, 1, 1_000);
        let growths = [
            MemtableGrowth { bytes: 300, replaced: 200, generation: 1, reusable_lsn: 0 },
            MemtableGrowth { bytes: 50, replaced: 70, generation: 0, reusable_lsn: 0 },
        ];
        for growth in growths {
            let _ = buffer.append(&CountDelta::default(), b"\x01k", growth);
        }
        assert_eq!(buffer.memory(), 1_150);
        buffer.undo_growth(&growths);
        assert_eq!(buffer.memory(), 1_000);
    }
}
