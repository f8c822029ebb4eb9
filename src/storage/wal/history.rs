//! Reads the keys of past WAL records, and retains flushed segments for that.
//!
//! A retained segment is removed from the directory as usual, and only stays open. So recovery, a salvage, a copy of the
//! directory and older releases never see it, and the end of the process frees its space.
//!
//! Invariant: a listing has every record between its positions, or fails. Each frame must begin at the LSN at which the
//! previous one ends.

use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use annulus_base::codec::Reader;
use annulus_base::types::Lsn;
use annulus_env::{File, OpenMode};

use crate::disk_queue::{DiskQueue, UNIT_BYTES};
use crate::error::Error;
use crate::table_set::ViewLoss;
use crate::wal::format::{
    FRAME_HEADER, SEGMENT_HEADER, WalRecord, open_frame, read_frame_header, read_record, segment_path,
};
use crate::wal::{Files, Wal};

/// Each takes a file descriptor.
const MAX_RETAINED_SEGMENTS: usize = 64;

/// A point between two frames of the WAL. It is valid until the store is closed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct WalPosition {
    /// The end of the records before it.
    pub lsn: Lsn,
    /// The number of the segment.
    pub segment: u64,
    /// The offset in the segment.
    pub offset: u64,
}

/// Which flushed segments are kept.
#[derive(Clone, Copy, Debug)]
pub struct WalRetention {
    /// The number of the oldest one that is needed.
    pub from_segment: u64,
    /// Beyond this size, the oldest are given up although they are needed. One stays in any case, because a view that is
    /// scanned flushes the segment of its own mark.
    pub max_bytes: u64,
}

#[derive(Default)]
pub(super) struct RetainedSegments {
    wanted: Option<WalRetention>,
    /// Where a listing has failed. Trying again from there would fail for ever.
    unreadable_at: Option<Lsn>,
    /// By generation, each with its size.
    segments: BTreeMap<u64, (Arc<dyn File>, u64)>,
}

impl RetainedSegments {
    fn bytes(&self) -> u64 {
        self.segments.values().map(|(_, bytes)| bytes).sum()
    }

    /// Takes out the segments beyond the limits. Close them outside the lock: freeing their space takes milliseconds.
    pub(super) fn take_excess(&mut self) -> Vec<Arc<dyn File>> {
        let mut excess = Vec::new();
        while let Some(oldest) = self.segments.keys().next().copied() {
            let fits = |wanted: WalRetention| {
                oldest >= wanted.from_segment && (self.segments.len() == 1 || self.bytes() <= wanted.max_bytes)
            };
            if self.segments.len() <= MAX_RETAINED_SEGMENTS && self.wanted.is_some_and(fits) {
                break;
            }
            excess.extend(self.segments.remove(&oldest).map(|(file, _)| file));
        }
        excess
    }
}

impl Wal {
    /// The end of the frames that have been written.
    pub(crate) fn written_position(&self) -> WalPosition {
        let writer = self.writer.lock();
        let lsn = Lsn(self.written());
        // The writer leaves a flushed segment only with its next frame.
        match self.files.lock().existing.keys().next().copied() {
            Some(segment) if segment > writer.segment.generation => {
                WalPosition { lsn, segment, offset: SEGMENT_HEADER as u64 }
            }
            _ => WalPosition { lsn, segment: writer.segment.generation, offset: writer.offset },
        }
    }

    pub(crate) fn set_retention(&self, wanted: Option<WalRetention>) {
        let mut files = self.files.lock();
        files.retained.wanted = wanted;
        let excess = files.retained.take_excess();
        drop(files);
        drop(excess);
    }

    pub(crate) fn retained_bytes(&self) -> u64 {
        self.files.lock().retained.bytes()
    }

    /// Gives up the oldest retained segment, and returns whether there was one.
    pub(crate) fn release_oldest_retained(&self) -> bool {
        let oldest = self.files.lock().retained.segments.pop_first();
        oldest.is_some()
    }

    /// Opens those of the `flushed` segments that are wanted. Failing that only makes a later listing fail.
    pub(super) fn retain(&self, retained: &mut RetainedSegments, flushed: &BTreeMap<u64, PathBuf>) {
        let Some(wanted) = retained.wanted else { return };
        for (generation, path) in flushed.range(wanted.from_segment..) {
            match self.disk.open(path, OpenMode::Read).and_then(|file| Ok((file.len()?, file))) {
                Ok((bytes, file)) => drop(retained.segments.insert(*generation, (file.into(), bytes))),
                Err(error) => {
                    tracing::warn!(%error, "cannot retain a WAL segment");
                    retained.segments.clear();
                }
            }
        }
    }

    /// Whether the records from `position` on still exist.
    pub(crate) fn has_position(&self, position: WalPosition) -> bool {
        let files = self.files.lock();
        let Files { existing, retained, .. } = &*files;
        retained.unreadable_at < Some(position.lsn)
            && (existing.contains_key(&position.segment) || retained.segments.contains_key(&position.segment))
    }

    fn open_segment<'a>(&self, generation: u64, queue: &'a DiskQueue) -> Result<SegmentWindow<'a>, Error> {
        let path = segment_path(&self.dir, generation);
        // Under the lock, so that a flush does not remove the file in between.
        let files = self.files.lock();
        let file = match files.retained.segments.get(&generation) {
            Some((file, _)) => Ok(Arc::clone(file)),
            None if files.existing.contains_key(&generation) => self.disk.open(&path, OpenMode::Read).map(Arc::from),
            None => Err(io::Error::other(ViewLoss::WalRemoved)),
        };
        drop(files);
        match file.and_then(|file| Ok((file.len()?, file))) {
            Ok((len, file)) => Ok(SegmentWindow { path, file, len, queue, start: 0, bytes: Vec::new() }),
            Err(source) => Err(Error::io(&path, source)),
        }
    }

    /// See [`crate::Engine::wal_keys`]. The records up to `until` must have been written.
    pub(crate) fn keys(
        &self,
        mut at: WalPosition,
        until: Lsn,
        queue: &DiskQueue,
        visit: &mut dyn FnMut(&[u8]),
    ) -> Result<WalPosition, Error> {
        let read = self.read_keys(&mut at, until, queue, visit);
        if read.is_err() {
            let retained = &mut self.files.lock().retained;
            retained.unreadable_at = retained.unreadable_at.max(Some(at.lsn.min(until)));
        }
        read.map(|()| at)
    }

    fn read_keys(
        &self,
        at: &mut WalPosition,
        until: Lsn,
        queue: &DiskQueue,
        visit: &mut dyn FnMut(&[u8]),
    ) -> Result<(), Error> {
        let last_segment = self.written_position().segment;
        while at.lsn < until {
            let mut segment = self.open_segment(at.segment, queue)?;
            while at.lsn < until {
                let head = read_frame_header(segment.get(at.offset, FRAME_HEADER)?, self.salt);
                let Some(head) = head.ok().filter(|head| head.length > 0) else { break };
                let frame = segment.get(at.offset, FRAME_HEADER + head.length as usize)?;
                let records = open_frame(frame, self.salt).filter(|_| head.first == at.lsn.0);
                if records.and_then(|records| visit_keys(records, visit)).is_none() {
                    return Err(segment.unreadable());
                }
                at.lsn = Lsn(head.end());
                at.offset += head.stride() as u64;
            }
            if at.lsn < until {
                if at.segment >= last_segment {
                    return Err(segment.unreadable());
                }
                *at = WalPosition { segment: at.segment + 1, offset: SEGMENT_HEADER as u64, ..*at };
            }
        }
        Ok(())
    }
}

fn visit_keys(records: &[u8], visit: &mut dyn FnMut(&[u8])) -> Option<()> {
    let mut reader = Reader::new(records);
    while !reader.is_empty() {
        if let WalRecord::Put { key, .. } = read_record(&mut reader).ok()?? {
            visit(key);
        }
    }
    Some(())
}

/// Reads a segment through the disk queue, a unit or a frame at a time.
struct SegmentWindow<'a> {
    path: PathBuf,
    file: Arc<dyn File>,
    len: u64,
    queue: &'a DiskQueue,
    start: u64,
    bytes: Vec<u8>,
}

impl SegmentWindow<'_> {
    /// Returns `count` bytes at `offset`, or fewer at the end of the file. Offsets must not decrease.
    fn get(&mut self, offset: u64, count: usize) -> Result<&[u8], Error> {
        let left = usize::try_from(self.len.saturating_sub(offset)).unwrap_or(usize::MAX);
        let count = count.min(left);
        if offset.saturating_add(count as u64) > self.start + self.bytes.len() as u64 {
            self.start = offset;
            self.bytes.resize(count.max(UNIT_BYTES).min(left), 0);
            self.queue.read(&*self.file, &mut self.bytes, offset).map_err(|source| Error::io(&self.path, source))?;
        }
        Ok(&self.bytes[(offset - self.start) as usize..][..count])
    }

    fn unreadable(&self) -> Error {
        Error::io(&self.path, io::Error::other(ViewLoss::WalUnreadable))
    }
}
