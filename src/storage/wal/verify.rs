//! Verifies the WAL for `check` and `salvage`: reads every frame of every segment and reports all faults.
//!
//! Gaps are skipped and classified by the same code as at startup (`frame_reader.rs`).
//!
//! Invariant: records are reported in LSN order, and only from frames with a valid checksum.
//!
//! The caller decides what to do about a gap; recovery ends the WAL at the first one (`recovery.rs`).

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use annulus_base::types::Lsn;
use annulus_env::{Disk, File, OpenMode};

use crate::error::Error;
use crate::finding::Corruption;
use crate::wal::format::{
    FRAME_HEADER, SEGMENT_HEADER, SegmentHeader, parse_header, read_frame_header, segment_generation, segment_path,
};
use crate::wal::frame_reader::{FrameReader, ValidFrame, WalFault, WalFaultKind};
use crate::wal::recovery::ReplayedOp;
use crate::wal::segment_reader::SegmentReader;

/// The manifest's information about the WAL, as far as it is available.
#[derive(Clone, Debug, Default)]
pub(crate) struct WalMetadata {
    /// Segments up to this generation are flushed.
    pub(crate) generation: Option<u64>,
    /// Records up to this LSN are flushed; the WAL must continue from here.
    pub(crate) flushed_to: Option<Lsn>,
    /// The unflushed segments, which must all exist; `None` for manifests that do not list them.
    pub(crate) segments: Option<BTreeSet<u64>>,
    /// The LSN up to which the WAL was durable.
    pub(crate) logged_to: Lsn,
}

/// The result of verifying the WAL.
#[derive(Debug, Default)]
pub(crate) struct WalReport {
    /// Unflushed segments, oldest first.
    pub(crate) segments: Vec<SegmentReport>,
    /// Segments that are already flushed.
    pub(crate) old: Vec<PathBuf>,
    /// Segments that should exist but do not.
    pub(crate) missing: Vec<(PathBuf, Corruption)>,
    /// LSN of the last valid record.
    pub(crate) end: Lsn,
    /// Greatest generation of any segment.
    pub(crate) generation: u64,
}

/// The result of verifying one segment.
#[derive(Debug)]
pub(crate) struct SegmentReport {
    pub(crate) path: PathBuf,
    pub(crate) generation: u64,
    /// File size.
    pub(crate) bytes: u64,
    /// Number of valid frames.
    pub(crate) frames: u64,
    /// Number of unflushed records in them.
    pub(crate) records: u64,
    pub(crate) corruptions: Vec<Corruption>,
    /// Torn tails and harmless anomalies.
    pub(crate) torn: Vec<Corruption>,
    /// LSN ranges that are missing although they were durable.
    pub(crate) lost: Vec<(u64, Option<u64>)>,
    /// Whether an I/O error hid the rest of the file. Nothing else may show that it had durable frames.
    pub(crate) has_read_error: bool,
}

/// A callback that receives the generation of a record's segment and the record's effect.
pub(crate) type ReplayVisitor<'a> = &'a mut dyn FnMut(u64, ReplayedOp<'_>) -> Result<(), Error>;

/// Reads the whole WAL and passes its records to the callback.
///
/// # Errors
/// If the directory cannot be listed, a later release wrote a segment, or the callback fails. Unreadable data is
/// reported as corruption instead.
pub(crate) fn verify(
    disk: &dyn Disk,
    dir: &Path,
    known: &WalMetadata,
    visit: ReplayVisitor<'_>,
) -> Result<WalReport, Error> {
    let names = disk.list(dir).map_err(|source| Error::io(dir, source))?;
    let mut generations: Vec<_> = names.iter().filter_map(|name| segment_generation(name)).collect();
    generations.sort_unstable();
    let mut found = WalReport { generation: generations.last().copied().unwrap_or(0), ..WalReport::default() };
    let (old, live): (Vec<u64>, Vec<u64>) =
        generations.into_iter().partition(|generation| Some(*generation) <= known.generation);
    found.old = old.into_iter().map(|generation| segment_path(dir, generation)).collect();
    let mut reader = FrameReader::new(disk, dir, (known, &live));
    let flushed = known.flushed_to.unwrap_or_default();
    for generation in live {
        let mut segment = SegmentReport::new(segment_path(dir, generation), generation);
        match segment.read(disk, &mut reader, (flushed, &mut *visit)) {
            // After a read error, the rest of the segment counts as lost.
            Err(Error::Io { path, .. }) if path == segment.path => {
                segment.has_read_error = true;
                segment.corruptions.push(Corruption { offset: 0, what: "I/O error reading the WAL segment" });
            }
            other => other?,
        }
        found.segments.push(segment);
    }
    reader.finish();
    found.end = reader.end().unwrap_or_default().max(flushed);
    for fault in reader.faults() {
        let mut segments = found.segments.iter_mut();
        match segments.find(|segment| segment.generation == fault.position.generation) {
            Some(segment) => segment.add_fault(&fault),
            None => found.missing.push((segment_path(dir, fault.position.generation), fault.corruption())),
        }
    }
    found.segments.iter_mut().for_each(|segment| segment.corruptions.sort_by_key(|corruption| corruption.offset));
    Ok(found)
}

impl SegmentReport {
    fn new(path: PathBuf, generation: u64) -> Self {
        let (corruptions, torn, lost) = Default::default();
        SegmentReport {
            path,
            generation,
            bytes: 0,
            frames: 0,
            records: 0,
            corruptions,
            torn,
            lost,
            has_read_error: false,
        }
    }

    /// Reads the segment and passes its records above the LSN `flushed` to the callback.
    fn read(
        &mut self,
        disk: &dyn Disk,
        reader: &mut FrameReader<'_>,
        (flushed, visit): (Lsn, ReplayVisitor<'_>),
    ) -> Result<(), Error> {
        let mut file = SegmentReader::open(disk, self.path.clone(), OpenMode::Read)?;
        self.bytes = file.len;
        let generation = self.generation;
        reader.read_segment(&mut file, generation, &mut |frame| {
            self.frames += 1;
            self.corruptions.extend(stray_padding(frame));
            let corruption = frame.records(|lsn, record| {
                if lsn <= flushed {
                    return Ok(());
                }
                self.records += 1;
                ReplayedOp::from_record(lsn, record).map_or(Ok(()), |op| visit(generation, op))
            })?;
            if let Some(corruption) = corruption {
                let valid_bytes = corruption.offset - frame.offset - FRAME_HEADER as u64;
                self.lost.push((frame.head.first + valid_bytes, Some(frame.head.end())));
                self.corruptions.push(corruption);
            }
            Ok(())
        })?;
        Ok(())
    }

    fn add_fault(&mut self, fault: &WalFault) {
        match fault.kind {
            WalFaultKind::Lost { from, to } => {
                self.corruptions.push(fault.corruption());
                self.lost.push((from, to));
            }
            WalFaultKind::Header | WalFaultKind::Missing => self.corruptions.push(fault.corruption()),
            WalFaultKind::Torn | WalFaultKind::Harmless(_) => self.torn.push(fault.corruption()),
        }
    }
}

fn stray_padding(frame: &ValidFrame<'_>) -> Option<Corruption> {
    let own = FRAME_HEADER + frame.head.length as usize;
    let padding = frame.bytes.get(own..).unwrap_or(&[]);
    let corruption = Corruption { offset: frame.offset + own as u64, what: "non-zero bytes between two frames" };
    padding.iter().any(|byte| *byte != 0).then_some(corruption)
}

/// Length of the segment of `generation` up to its last frame that ends at or before `end`; 0 if there is no such
/// frame.
///
/// # Errors
/// Any I/O error.
pub(crate) fn bytes_up_to((file, path): (&dyn File, &Path), generation: u64, end: Lsn) -> Result<u64, Error> {
    let io = |source| Error::io(path, source);
    let len = file.len().map_err(io)?;
    let mut header = [0; SEGMENT_HEADER];
    let there = header.get_mut(..len.min(SEGMENT_HEADER as u64) as usize).unwrap_or_default();
    file.read_at(there, 0).map_err(io)?;
    let SegmentHeader::Good { length, salt } = parse_header(&header, generation) else { return Ok(0) };
    let first = length as u64;
    let mut offset = first;
    let mut header = [0; FRAME_HEADER];
    while offset + FRAME_HEADER as u64 <= len {
        file.read_at(&mut header, offset).map_err(io)?;
        match read_frame_header(&header, salt) {
            Ok(head) if head.length > 0 && head.end() <= end.0 => offset += head.stride() as u64,
            _ => break,
        }
    }
    Ok(if offset > first { offset } else { 0 })
}
