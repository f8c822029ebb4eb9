//! The write-ahead log (WAL): one buffer in memory, and one segment file per memtable generation.
//!
//! Writers append to the buffer. The committing thread takes the buffered records, seals them as one frame and writes
//! it without holding the buffer lock. The positions are `appended` >= `written` (in the operating system) >= `synced`
//! (on stable storage).
//!
//! Invariant: frames are written in LSN order, so a crash leaves a prefix of what was appended.
//!
//! Invariant: a frame that found no space is truncated from the file, kept in memory, and written before any later
//! frame. A failed fsync or truncation, or any other write error, stops writing permanently, because the state of the
//! device is unknown. Linux discards pages it could not write and reports success for the next fsync, so after the
//! first failure no position advances, whatever later calls return.
//!
//! Invariant: below the writer's offset, only frames are written and nothing is truncated.
//!
//! Lock order: syncing, writer, then files or buffer; `poison_lock` innermost. The writer lock is held during a write
//! but never during an fsync.
//!
//! The WAL has no threads; `engine::commit` decides when to commit, and on which thread.

mod buffer;
pub(crate) mod format;
mod frame_reader;
mod history;
mod recovery;
mod segment;
mod segment_reader;
mod stalls;
mod throttle;
mod verify;

use std::collections::{BTreeMap, VecDeque};
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use annulus_base::metrics::{BucketedDuration, DurationHistogram, HistogramSnapshot};
use annulus_env::{Clock, Disk, Env};
use parking_lot::{Mutex, MutexGuard};

use crate::count_delta::CountDelta;
use crate::error::Error;
use crate::options::{Durability, Options};
use crate::types::ScanRange;
use crate::wal::buffer::{PendingFrame, WalBuffer};
use crate::wal::format::Salt;
use crate::wal::history::RetainedSegments;
use crate::wal::segment::{Preallocation, Reserved, WalSegment};
use crate::wal::stalls::StallTracker;

pub(crate) use crate::wal::buffer::{Admission, Appended, DiskSpace, FrozenGeneration, MemtableGrowth};
pub(crate) use crate::wal::format::segment_generation;
pub use crate::wal::history::{WalPosition, WalRetention};
pub(crate) use crate::wal::recovery::{Replayed, ReplayedOp, Truncation, WalRecovery, Write, replay};
pub use crate::wal::stalls::Stalled;
pub(crate) use crate::wal::throttle::WriteDebt;
pub(crate) use crate::wal::verify::{SegmentReport, WalMetadata, bytes_up_to, verify};

/// Maximum and minimum space preallocated in one step. A step equals the segment's current length, so an idle store
/// uses half a megabyte for its WAL, and a busy one preallocates rarely.
const MAX_RESERVE_STEP: u64 = 16 << 20;
const MIN_RESERVE_STEP: u64 = 256 << 10;
/// Zeros written at once, which bounds what they add to a commit.
const FILL_BYTES: u64 = 128 << 10;

/// Maximum bytes by which a record exceeds its entry: a count delta and a length.
const MAX_RECORD_OVERHEAD: usize = 16 + 5;

/// Durably records that a generation's segment exists. Otherwise the loss of the newest segment would go unnoticed.
pub(crate) type RegisterSegmentFn = Box<dyn Fn(u64) -> Result<(), Error> + Send + Sync>;

/// The space that a segment needs, on a filesystem where only written blocks have space.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ZeroFill {
    generation: u64,
    to: u64,
}

/// The write-ahead log.
pub(crate) struct Wal {
    // Fixed after construction.
    clock: Arc<dyn Clock>,
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    salt: Salt,
    reserve_step: u64,
    preallocation: Preallocation,
    // Internally synchronised.
    admission: AtomicU8,
    debt: AtomicU8,
    appended: AtomicU64,
    records: AtomicU64,
    written: AtomicU64,
    synced: AtomicU64,
    syncs: DurationHistogram,
    longest_sync_us: AtomicU64,
    stalls: StallTracker,
    /// Whether a write found no space and is waiting to be retried.
    is_out_of_space: AtomicBool,
    /// Whether the segment will soon exhaust its preallocated space.
    wants_preallocation: AtomicBool,
    failure: OnceLock<String>,
    /// Held while advancing a position and while poisoning, so that the two are ordered.
    poison_lock: Mutex<()>,
    register: OnceLock<RegisterSegmentFn>,
    // Guarded.
    buffer: Mutex<WalBuffer>,
    writer: Mutex<Writer>,
    files: Mutex<Files>,
    /// Only the commit thread takes it, unless the pool has no threads.
    syncing: Mutex<()>,
}

/// The end of the WAL on disk.
struct Writer {
    segment: Arc<WalSegment>,
    offset: u64,
    /// Earlier segments that have unsynced writes and are not flushed yet.
    unsynced: Vec<Arc<WalSegment>>,
    /// A frame that found no space and has to be written next.
    unwritten: Option<SealedFrame>,
}

struct SealedFrame {
    bytes: Vec<u8>,
    end: u64,
    generation: u64,
}

/// The segment files that exist, and those prepared for future generations.
struct Files {
    newest: u64,
    prepared: VecDeque<Arc<WalSegment>>,
    existing: BTreeMap<u64, PathBuf>,
    retained: RetainedSegments,
}

impl Wal {
    /// Starts a new generation after the replayed records. `memory` is the memtable size of the replayed entries.
    pub(crate) fn create(env: &Env, options: &Options, from: Replayed, memory: u64) -> Result<Self, Error> {
        let (disk, salt) = (Arc::clone(&env.disk), Salt(env.random.next_u64()));
        let of_memtable = (options.memtable_bytes / 4).max(MIN_RESERVE_STEP);
        let reserve_step = MAX_RESERVE_STEP.min(of_memtable).min(options.segment_bytes);
        let generation = from.next_generation;
        // Zero-filling speeds up fsyncs, which pays only if clients wait for them.
        let blocks =
            if options.durability == Durability::Sync { Preallocation::ZeroFilled } else { Preallocation::Reserved };
        let room = (reserve_step_at(0, reserve_step), blocks);
        let segment = Arc::new(WalSegment::create(&*disk, &options.dir, (generation, salt), room)?);
        let mut existing: BTreeMap<_, _> = from.segments.into_iter().collect();
        existing.insert(generation, segment.path.clone());
        let end = from.end.0;
        Ok(Wal {
            clock: Arc::clone(&env.clock),
            disk,
            dir: options.dir.clone(),
            salt,
            reserve_step,
            preallocation: blocks,
            admission: AtomicU8::new(Admission::Open as u8),
            debt: AtomicU8::new(0),
            appended: AtomicU64::new(end),
            records: AtomicU64::new(0),
            written: AtomicU64::new(end),
            synced: AtomicU64::new(end),
            syncs: DurationHistogram::default(),
            longest_sync_us: AtomicU64::new(0),
            stalls: StallTracker::default(),
            is_out_of_space: AtomicBool::new(false),
            wants_preallocation: AtomicBool::new(false),
            failure: OnceLock::new(),
            poison_lock: Mutex::new(()),
            register: OnceLock::new(),
            buffer: Mutex::new(WalBuffer::new(options, end, generation, memory)),
            writer: Mutex::new(Writer {
                segment,
                offset: format::SEGMENT_HEADER as u64,
                unsynced: Vec::new(),
                unwritten: None,
            }),
            files: Mutex::new(Files {
                newest: generation,
                prepared: VecDeque::new(),
                existing,
                retained: RetainedSegments::default(),
            }),
            syncing: Mutex::new(()),
        })
    }

    /// Sets the callback that records each segment before anything is written to it.
    pub(crate) fn register_with(&self, register: RegisterSegmentFn) {
        let _ = self.register.set(register);
    }

    // ---- Appending ----

    /// Which writes are admitted.
    #[inline]
    pub(crate) fn admission(&self) -> Admission {
        match self.admission.load(Ordering::Relaxed) {
            0 => Admission::Open,
            1 => Admission::DeletesOnly,
            2 => Admission::Stalled,
            3 => Admission::Full,
            _ => Admission::Poisoned,
        }
    }

    /// Whether all writes are admitted.
    #[inline]
    pub(crate) fn is_open(&self) -> bool {
        self.admission.load(Ordering::Relaxed) == Admission::Open as u8
    }

    /// How far background work is behind.
    #[inline]
    pub(crate) fn debt(&self) -> WriteDebt {
        WriteDebt(self.debt.load(Ordering::Relaxed))
    }

    /// The reason why writes are rejected, at least those that free no space.
    pub(crate) fn rejection(&self) -> Option<Error> {
        match self.admission() {
            Admission::Open | Admission::Stalled => None,
            Admission::DeletesOnly | Admission::Full => Some(self.full_error()),
            Admission::Poisoned => Some(self.poisoned()),
        }
    }

    /// Appends one record. `growth` is its effect on the memtable size.
    #[inline]
    pub(crate) fn append(&self, delta: &CountDelta, entry: &[u8], growth: MemtableGrowth) -> Appended {
        let mut buffer = self.buffer.lock();
        let rotated = buffer.rotate_if_due();
        let appended = buffer.append(delta, entry, growth);
        self.publish(&buffer);
        Appended { rotated, ..appended }
    }

    /// Appends drops and then records to a single frame, and passes each one's LSN to the callback. `bytes` is the
    /// total size of the entries. Returns whether a new generation began.
    pub(crate) fn append_all<'a>(
        &self,
        (drops, bytes): (&[ScanRange], usize),
        records: impl Iterator<Item = (&'a CountDelta, &'a [u8], MemtableGrowth)>,
        mut on_appended: impl FnMut(Appended),
    ) -> bool {
        let mut buffer = self.buffer.lock();
        let rotated = buffer.rotate_if_due();
        buffer.reserve(bytes + records.size_hint().0 * MAX_RECORD_OVERHEAD);
        drops.iter().for_each(|range| on_appended(buffer.append_drop(range)));
        records.for_each(|(delta, entry, growth)| on_appended(buffer.append(delta, entry, growth)));
        self.publish(&buffer);
        rotated
    }

    /// Appends a marker record, which only occupies an LSN.
    pub(crate) fn append_marker(&self) -> Appended {
        let mut buffer = self.buffer.lock();
        let appended = buffer.append_marker();
        self.publish(&buffer);
        appended
    }

    #[inline]
    fn publish(&self, buffer: &MutexGuard<'_, WalBuffer>) {
        self.appended.store(buffer.end(), Ordering::Release);
        self.records.store(buffer.records(), Ordering::Release);
        let admission = buffer.admission() as u8;
        if self.admission.load(Ordering::Relaxed) != admission {
            self.admission.store(admission, Ordering::Release);
            self.stalls.record(admission == Admission::Stalled as u8, self.clock.monotonic());
        }
        let debt = buffer.debt().0;
        if self.debt.load(Ordering::Relaxed) != debt {
            self.debt.store(debt, Ordering::Relaxed);
        }
    }

    /// Runs `change` on the buffer and then republishes the admission state.
    pub(crate) fn with_buffer<T>(&self, change: impl FnOnce(&mut WalBuffer) -> T) -> T {
        let mut buffer = self.buffer.lock();
        let result = change(&mut buffer);
        self.publish(&buffer);
        result
    }

    // ---- Positions ----

    pub(crate) fn appended(&self) -> u64 {
        self.appended.load(Ordering::Acquire)
    }

    pub(crate) fn written(&self) -> u64 {
        self.written.load(Ordering::Acquire)
    }

    pub(crate) fn synced(&self) -> u64 {
        self.synced.load(Ordering::Acquire)
    }

    /// Number of records appended since the WAL was opened.
    pub(crate) fn records(&self) -> u64 {
        self.records.load(Ordering::Acquire)
    }

    /// Count and durations of fsyncs since the WAL was opened.
    pub(crate) fn syncs(&self) -> HistogramSnapshot {
        self.syncs.read()
    }

    /// The longest fsync since the last call.
    pub(crate) fn take_longest_sync(&self) -> Duration {
        Duration::from_micros(self.longest_sync_us.swap(0, Ordering::Relaxed))
    }

    /// How often and how long writes were stalled.
    pub(crate) fn stalled(&self) -> Stalled {
        self.stalls.read(self.clock.monotonic())
    }

    // ---- Writing ----

    /// Writes all appended records to the operating system.
    ///
    /// # Errors
    /// `Full`: the records stay buffered and the next call retries. Any other error stops writing permanently.
    pub(crate) fn write_out(&self) -> Result<u64, Error> {
        self.check_poisoned()?;
        if self.written() == self.appended() {
            return Ok(self.written());
        }
        let mut writer = self.writer.lock();
        self.check_poisoned()?;
        while let Some(frame) = writer.unwritten.take().or_else(|| self.next_frame()) {
            if let Err(error) = self.write_frame(&mut writer, &frame) {
                writer.unwritten = Some(frame);
                self.wants_preallocation.store(self.is_short(&writer), Ordering::Relaxed);
                return Err(self.on_write_error(error));
            }
            self.advance(&self.written, frame.end)?;
            self.is_out_of_space.store(false, Ordering::Release);
            self.wants_preallocation.store(self.is_short(&writer), Ordering::Relaxed);
            self.with_buffer(|buffer| {
                buffer.recycle(frame.bytes);
                buffer.stall_causes().append_full = false;
            });
        }
        Ok(self.written())
    }

    /// Turns the frame that found no space into markers. Returns `false` if it has been written meanwhile.
    pub(crate) fn void_unwritten_frame(&self) -> bool {
        let mut writer = self.writer.lock();
        writer.unwritten.as_mut().is_some_and(|frame| format::void_frame(&mut frame.bytes, self.salt).is_ok())
    }

    fn next_frame(&self) -> Option<SealedFrame> {
        let chunk = self.buffer.lock().take()?;
        let (end, PendingFrame { mut bytes, first, generation }) = (chunk.end(), chunk);
        format::seal_frame(&mut bytes, self.salt, first, self.synced());
        Some(SealedFrame { bytes, end, generation })
    }

    fn write_frame(&self, writer: &mut Writer, frame: &SealedFrame) -> Result<(), Error> {
        while writer.segment.generation < frame.generation {
            let next = self.files.lock().prepared.pop_front().expect("a generation begins with its segment ready");
            let old = std::mem::replace(&mut writer.segment, next);
            writer.unsynced.push(old);
            writer.offset = format::SEGMENT_HEADER as u64;
        }
        let written = writer.segment.write(&frame.bytes, writer.offset);
        if let Err(error @ Error::Full { .. }) = written {
            writer.segment.truncate(writer.offset).map_err(|_| Error::Poisoned { reason: error.to_string() })?;
            return Err(error);
        }
        writer.offset += frame.bytes.len() as u64;
        written
    }

    fn on_write_error(&self, error: Error) -> Error {
        if matches!(error, Error::Full { .. }) {
            self.is_out_of_space.store(true, Ordering::Release);
            self.with_buffer(|buffer| buffer.stall_causes().append_full = true);
        } else {
            self.poison(&error);
        }
        error
    }

    /// Writes all appended records and waits until they are on stable storage.
    ///
    /// # Errors
    /// As `write_out`; a failed fsync stops writing permanently.
    pub(crate) fn sync(&self) -> Result<u64, Error> {
        self.sync_if(|end| self.synced() < end)
    }

    /// Like [`Wal::sync`], but does nothing if `lsn` is on stable storage.
    pub(crate) fn sync_to(&self, lsn: u64) -> Result<u64, Error> {
        self.check_poisoned()?;
        if self.synced() >= lsn { Ok(self.synced()) } else { self.sync() }
    }

    /// Writes all appended records, and fsyncs if `is_needed` says so for their end.
    fn sync_if(&self, is_needed: impl Fn(u64) -> bool) -> Result<u64, Error> {
        // A second fsync must not overtake one that is syncing an earlier segment, or take its error.
        let _syncing = self.syncing.lock();
        self.write_out()?;
        let mut writer = self.writer.lock();
        let end = self.written();
        if !is_needed(end) {
            return Ok(self.synced());
        }
        self.zero_fill_ahead(&writer, end - self.synced())?;
        let mut segments = std::mem::take(&mut writer.unsynced);
        segments.push(Arc::clone(&writer.segment));
        drop(writer);
        let begun = self.clock.monotonic();
        for segment in &segments {
            segment.sync().map_err(|error| self.poison_with(&error))?;
        }
        let time = self.clock.monotonic().saturating_sub(begun);
        self.syncs.add(BucketedDuration::from(time), 1);
        self.longest_sync_us.fetch_max(time.as_micros() as u64, Ordering::Relaxed);
        self.advance(&self.synced, end)?;
        Ok(self.synced())
    }

    /// Adds zeros to a commit that has gone past the last ones. Its fsync has to record new blocks anyway, and those of
    /// the next commits then need not.
    fn zero_fill_ahead(&self, Writer { segment, offset, .. }: &Writer, commit_bytes: u64) -> Result<(), Error> {
        // Zeros save a fixed time per fsync, but double its bytes.
        let is_worthwhile = self.preallocation == Preallocation::ZeroFilled && commit_bytes <= FILL_BYTES / 2;
        if !is_worthwhile || *offset <= segment.zeroed() {
            return Ok(());
        }
        match segment.write_zeros(*offset..segment.reserved().min(offset + FILL_BYTES)) {
            // The frames do not depend on the zeros.
            Ok(()) | Err(Error::Full { .. }) => Ok(()),
            Err(error) => Err(self.poison_with(&error)),
        }
    }

    // ---- Failure ----

    /// Stops writing permanently.
    pub(crate) fn poison(&self, error: &Error) {
        let ending = self.poison_lock.lock();
        // Keep the first failure.
        let _ = self.failure.set(error.to_string());
        drop(ending);
        self.with_buffer(|buffer| buffer.stall_causes().poisoned = true);
    }

    /// Why writing has stopped, if it has.
    pub(crate) fn failure(&self) -> Option<&str> {
        self.failure.get().map(String::as_str)
    }

    /// Stops writing permanently after a failed fsync, even one that only reports a full disk: earlier writes may be
    /// lost.
    fn poison_with(&self, error: &Error) -> Error {
        self.poison(error);
        self.poisoned()
    }

    /// Fails if writing has stopped.
    fn check_poisoned(&self) -> Result<(), Error> {
        if self.failure.get().is_some() { Err(self.poisoned()) } else { Ok(()) }
    }

    /// Advances a position, unless writing has stopped meanwhile.
    fn advance(&self, position: &AtomicU64, end: u64) -> Result<(), Error> {
        let _ending = self.poison_lock.lock();
        self.check_poisoned()?;
        position.fetch_max(end, Ordering::AcqRel);
        Ok(())
    }

    /// The error of a WAL that has failed or is closed.
    pub(crate) fn poisoned(&self) -> Error {
        Error::Poisoned { reason: self.failure().unwrap_or("closed").to_owned() }
    }

    // ---- Segments ----

    /// Number of segment files.
    pub(crate) fn segments(&self) -> usize {
        self.files.lock().existing.len()
    }

    /// Whether a write found no space, so that appended records wait indefinitely.
    pub(crate) fn is_out_of_space(&self) -> bool {
        self.is_out_of_space.load(Ordering::Acquire)
    }

    /// The out-of-space error for this WAL.
    pub(crate) fn full_error(&self) -> Error {
        Error::Full { path: self.dir.clone() }
    }

    /// Whether the current segment needs more preallocated space.
    #[inline]
    pub(crate) fn wants_preallocation(&self) -> bool {
        self.wants_preallocation.load(Ordering::Relaxed)
    }

    /// Whether more space or the next segment has to be allocated.
    pub(crate) fn wants_space(&self) -> bool {
        let mut buffer = self.buffer.lock();
        let wants = buffer.wants_segment() || buffer.stall_causes().segment_full;
        drop(buffer);
        wants || self.wants_preallocation()
    }

    /// Preallocates space and the next segment. `zero_fill` has the commit thread call [`Wal::zero_fill`].
    ///
    /// # Errors
    /// `Full` leaves the files unchanged.
    pub(crate) fn make_space(&self, zero_fill: &dyn Fn(ZeroFill) -> Result<u64, Error>) -> Result<(), Error> {
        let reserved = self.reserve(zero_fill);
        // On a full disk, admit nothing more, so that the buffered records fit in the space already allocated.
        let is_full = matches!(reserved, Err(Error::Full { .. }));
        self.with_buffer(|buffer| buffer.stall_causes().segment_full = is_full);
        reserved?;
        if !self.buffer.lock().wants_segment() {
            return Ok(());
        }
        let generation = self.files.lock().newest + 1;
        let room = (reserve_step_at(0, self.reserve_step), self.preallocation);
        let segment = Arc::new(WalSegment::create(&*self.disk, &self.dir, (generation, self.salt), room)?);
        if let Some(Err(error)) = self.register.get().map(|register| register(generation)) {
            // After any other error the manifest may reference the segment, so keep it.
            if matches!(error, Error::Full { .. }) {
                let _ = self.disk.remove(&segment.path);
            }
            return Err(error);
        }
        let mut files = self.files.lock();
        files.newest = generation;
        files.existing.insert(generation, segment.path.clone());
        files.prepared.push_back(segment);
        drop(files);
        self.with_buffer(WalBuffer::segment_ready);
        Ok(())
    }

    /// Preallocates the next step of the current segment, if it is short of space.
    fn reserve(&self, zero_fill: &dyn Fn(ZeroFill) -> Result<u64, Error>) -> Result<(), Error> {
        if let Some((segment, to)) = self.short_segment()
            && segment.reserve(to)? == Reserved::Nothing
        {
            while zero_fill(ZeroFill { generation: segment.generation, to })? < to {}
        }
        self.wants_preallocation.store(self.is_short(&self.writer.lock()), Ordering::Relaxed);
        Ok(())
    }

    /// Allocates the next piece of a segment by writing zeros, and returns the offset that it has reached.
    ///
    /// # Errors
    /// As [`Wal::sync`].
    pub(crate) fn zero_fill(&self, ZeroFill { generation, to }: ZeroFill) -> Result<u64, Error> {
        self.check_poisoned()?;
        let writer = self.writer.lock();
        // Frames may have reached this far already and must not be overwritten.
        let from = writer.segment.reserved().max(writer.offset);
        if writer.segment.generation != generation || from >= to {
            return Ok(to);
        }
        let end = to.min(from + FILL_BYTES);
        writer.segment.write_zeros(from..end)?;
        drop(writer);
        if self.preallocation == Preallocation::ZeroFilled {
            // Otherwise one commit would wait for all pieces.
            self.sync_if(|_| true)?;
        }
        Ok(end)
    }

    /// The current segment and its target size, if less than half a step of its space is left.
    fn short_segment(&self) -> Option<(Arc<WalSegment>, u64)> {
        let writer = self.writer.lock();
        let step = reserve_step_at(writer.offset, self.reserve_step);
        self.is_short(&writer).then(|| (Arc::clone(&writer.segment), writer.offset + step))
    }

    fn is_short(&self, writer: &Writer) -> bool {
        writer.segment.reserved().saturating_sub(writer.offset) < reserve_step_at(writer.offset, self.reserve_step) / 2
    }

    /// Removes the segments up to `generation`, which are flushed and need no further fsync. They are also closed here:
    /// in a mode that never syncs they would otherwise stay open and keep their space.
    ///
    /// # Errors
    /// If a file could not be removed; the next open removes it.
    pub(crate) fn remove_up_to(&self, generation: u64) -> Result<(), Error> {
        let mut files = self.files.lock();
        let kept = files.existing.split_off(&(generation + 1));
        let flushed = std::mem::replace(&mut files.existing, kept);
        self.retain(&mut files.retained, &flushed);
        let excess = files.retained.take_excess();
        drop(files);
        drop(excess);
        for path in flushed.values() {
            self.disk.remove(path).map_err(|source| Error::io(path, source))?;
        }
        // Close them outside the lock: freeing a removed file's space takes milliseconds.
        drop(self.take_unsynced(generation));
        Ok(())
    }

    fn take_unsynced(&self, generation: u64) -> Vec<Arc<WalSegment>> {
        let mut writer = self.writer.lock();
        writer.unsynced.extract_if(.., |segment| segment.generation <= generation).collect()
    }

    /// Earlier segments that the next sync will sync.
    #[cfg(test)]
    pub(crate) fn unsynced(&self) -> usize {
        self.writer.lock().unsynced.len()
    }
}

/// The preallocation step for a segment of `bytes`, capped at the given maximum.
fn reserve_step_at(bytes: u64, max: u64) -> u64 {
    bytes.max(MIN_RESERVE_STEP).min(max)
}

#[cfg(test)]
mod tests {
    use std::path::Path;
    use std::sync::Arc;

    use annulus_base::types::Lsn;
    use annulus_env::Disk as _;
    use annulus_env::sim::{Fault, Operation, OperationKind, SimMachine};
    use parking_lot::Mutex;

    use crate::count_delta::CountDelta;
    use crate::error::Error;
    use crate::options::{Durability, Options};
    use crate::wal::{MemtableGrowth, Replayed, Wal, WalMetadata, replay};

    const MODES: [Durability; 3] = [Durability::Sync, Durability::EverySec, Durability::None];

    fn log_on(machine: &SimMachine, durability: Durability) -> Wal {
        machine.disk.make_dir(Path::new("data")).expect("an empty disk");
        let from = Replayed { end: Lsn(0), next_generation: 1, segments: Vec::new(), truncation: None };
        Wal::create(&machine.env(), &Options::new("data".into(), durability), from, 0).expect("a sound disk")
    }

    fn append(wal: &Wal, bytes: u32) {
        wal.append(
            &CountDelta::default(),
            &vec![7; bytes as usize],
            MemtableGrowth { bytes: bytes.into(), replaced: 0, generation: 1, reusable_lsn: 0 },
        );
    }

    fn is_sync(call: &Operation<'_>) -> bool {
        call.kind == OperationKind::Sync
    }

    fn make_space(wal: &Wal) -> Result<(), Error> {
        wal.make_space(&|piece| wal.zero_fill(piece))
    }

    #[test]
    fn failed_zero_fill_sync_fails_the_next_commit() {
        let machine = SimMachine::new(1);
        let wal = log_on(&machine, Durability::Sync);
        append(&wal, 200 << 10);
        wal.write_out().expect("a sound disk");
        machine.disk.fail_where(|call| match call.kind {
            OperationKind::Reserve => Some(Fault::Unsupported),
            _ => is_sync(call).then_some(Fault::Io),
        });
        assert!(matches!(make_space(&wal), Err(Error::Poisoned { .. })));
        machine.disk.heal();
        assert!(wal.sync().is_err());
        assert_eq!(wal.synced(), 0);
    }

    #[test]
    fn zeros_share_the_fsyncs_of_small_commits() {
        let cases =
            [(Durability::Sync, 10 << 10, 6), (Durability::Sync, 100 << 10, 0), (Durability::EverySec, 10 << 10, 0)];
        for (durability, bytes, fills) in cases {
            let machine = SimMachine::new(5);
            let wal = log_on(&machine, durability);
            make_space(&wal).expect("a sound disk");
            let calls = Arc::new(Mutex::new(Vec::new()));
            let seen = Arc::clone(&calls);
            machine.disk.fail_where(move |call| {
                seen.lock().push(call.kind);
                None
            });
            for _ in 0..100 {
                append(&wal, bytes);
                wal.sync().expect("a sound disk");
                make_space(&wal).expect("a sound disk");
            }
            let count = |kind| calls.lock().iter().filter(|seen| **seen == kind).count();
            let counts = [OperationKind::Write, OperationKind::Sync].map(count);
            assert_eq!(counts, [100 + fills, 100], "{durability:?} {bytes}");
        }
    }

    #[test]
    fn commit_survives_a_full_disk_under_its_zeros_but_no_other_error() {
        for (fault, is_committed) in [(Fault::Full, true), (Fault::Io, false)] {
            let machine = SimMachine::new(6);
            let wal = log_on(&machine, Durability::Sync);
            append(&wal, 250 << 10);
            wal.sync().expect("a sound disk");
            make_space(&wal).expect("a sound disk");
            append(&wal, 10 << 10);
            wal.write_out().expect("a sound disk");
            machine.disk.fail_where(move |call| (call.kind == OperationKind::Write).then_some(fault));
            assert_eq!(wal.sync().is_ok(), is_committed, "{fault:?}");
            assert_eq!((wal.synced() == wal.appended(), wal.failure().is_none()), (is_committed, is_committed));
        }
    }

    #[test]
    fn first_failed_fsync_is_final() {
        for (durability, fault) in MODES.into_iter().flat_map(|mode| [(mode, Fault::Io), (mode, Fault::Full)]) {
            let machine = SimMachine::new(2);
            let wal = log_on(&machine, durability);
            append(&wal, 100);
            machine.disk.fail_where(move |call| is_sync(call).then_some(fault));
            assert!(matches!(wal.sync(), Err(Error::Poisoned { .. })));
            // Like Linux, the disk reports success from now on.
            machine.disk.heal();
            let written = wal.written();
            assert!(wal.sync().is_err() && wal.write_out().is_err(), "{durability:?} {fault:?}");
            append(&wal, 100);
            assert!(wal.sync().is_err() && wal.write_out().is_err(), "{durability:?} {fault:?}");
            assert_eq!((wal.synced(), wal.written()), (0, written));
        }
    }

    #[test]
    fn running_fsync_confirms_nothing_after_another_fails() {
        let machine = SimMachine::new(3);
        let wal = Arc::new(log_on(&machine, Durability::Sync));
        append(&wal, 100);
        let failing = Arc::downgrade(&wal);
        machine.disk.fail_where(move |call| {
            let wal = failing.upgrade().filter(|_| is_sync(call));
            wal.iter().for_each(|wal| wal.poison(&Error::Full { path: "elsewhere".into() }));
            None
        });
        assert!(wal.sync().is_err());
        assert_eq!(wal.synced(), 0);
    }

    #[test]
    fn frames_survive_preallocation_and_its_failures() {
        let faults = [None, Some(Fault::Unsupported), Some(Fault::Full)];
        for (durability, fault) in MODES.into_iter().flat_map(|mode| faults.map(|fault| (mode, fault))) {
            let machine = SimMachine::new(4);
            let is_missing = fault == Some(Fault::Unsupported);
            let fail = move |call: &Operation<'_>| fault.filter(|_| call.kind == OperationKind::Reserve);
            if is_missing {
                machine.disk.fail_where(fail);
            }
            let wal = log_on(&machine, durability);
            machine.disk.fail_where(fail);
            for _ in 0..3 {
                // More than is preallocated so far.
                append(&wal, 300 << 10);
                wal.write_out().expect("there is space");
                let made = make_space(&wal);
                assert_eq!(made.is_ok(), fault != Some(Fault::Full), "{durability:?} {fault:?}: {made:?}");
            }
            append(&wal, 100);
            wal.write_out().expect("there is space");
            drop(wal);
            let disk = machine.kill().env().disk;
            let mut records = 0;
            let known = WalMetadata { generation: Some(0), flushed_to: Some(Lsn(0)), ..WalMetadata::default() };
            let read = replay(&*disk, Path::new("data"), &known, &mut |_| records += 1);
            assert!(read.is_ok_and(|recovery| recovery.truncation.is_none()), "{durability:?} {fault:?}");
            assert_eq!(records, 4, "{durability:?} {fault:?}");
        }
    }
}
