//! Temporary files for what the source has sent and the node has not yet applied.
//!
//! The source disconnects a replica that lets its output buffer grow, so the stream is read as fast as it comes. The
//! files have no names, so that nothing is left behind, however the process ends.

use std::collections::VecDeque;
use std::io;
use std::path::{Path, PathBuf};

use annulus_env::File;

use crate::import::error::LiveError;
use crate::import::reader::temporary_file;

const SEGMENT_BYTES: u64 = 64 << 20;

pub(super) fn spool_error(dir: &Path, error: &io::Error) -> LiveError {
    LiveError::Failed(format!("cannot spool to {}: {error}; choose another directory with --spool-dir", dir.display()))
}

/// A range of a replication stream, addressed by replication offset.
pub(super) struct Spool {
    dir: PathBuf,
    segments: VecDeque<Box<dyn File>>,
    /// The offset at which the first segment starts.
    start: u64,
    end: u64,
}

impl Spool {
    pub(super) fn new(dir: &Path, offset: u64) -> Spool {
        Spool { dir: dir.to_owned(), segments: VecDeque::new(), start: offset, end: offset }
    }

    /// Returns the offset after the last byte.
    pub(super) fn end(&self) -> u64 {
        self.end
    }

    /// Returns how many of its bytes follow `offset`.
    pub(super) fn bytes_after(&self, offset: u64) -> u64 {
        self.end.saturating_sub(offset.max(self.start))
    }

    pub(super) fn append(&mut self, mut bytes: &[u8]) -> Result<(), LiveError> {
        let failed = |error| spool_error(&self.dir, &error);
        while !bytes.is_empty() {
            let (index, at) = self.locate(self.end);
            if index == self.segments.len() {
                self.segments.push_back(temporary_file(&self.dir).map_err(failed)?);
            }
            let piece;
            (piece, bytes) = bytes.split_at(bytes.len().min((SEGMENT_BYTES - at) as usize));
            self.segments[index].write_at(piece, at).map_err(failed)?;
            self.end += piece.len() as u64;
        }
        Ok(())
    }

    /// Returns up to `limit` bytes from `offset`.
    pub(super) fn read(&self, offset: u64, limit: usize) -> Result<Vec<u8>, LiveError> {
        if offset < self.start {
            return Err(LiveError::NeedsSnapshot("the checkpoint has gone back to an earlier offset".to_owned()));
        }
        let (mut bytes, mut filled) = (vec![0; self.end.saturating_sub(offset).min(limit as u64) as usize], 0);
        while filled < bytes.len() {
            let (index, at) = self.locate(offset + filled as u64);
            let end = bytes.len().min(filled + (SEGMENT_BYTES - at) as usize);
            self.segments[index]
                .read_at(&mut bytes[filled..end], at)
                .map_err(|error| spool_error(&self.dir, &error))?;
            filled = end;
        }
        Ok(bytes)
    }

    /// Deletes the full segments before `offset`.
    pub(super) fn release(&mut self, offset: u64) {
        while self.start + SEGMENT_BYTES <= offset.min(self.end) {
            self.segments.pop_front();
            self.start += SEGMENT_BYTES;
        }
    }

    /// Returns the segment of an offset, and the position in it.
    fn locate(&self, offset: u64) -> (usize, u64) {
        (((offset - self.start) / SEGMENT_BYTES) as usize, (offset - self.start) % SEGMENT_BYTES)
    }
}
