//! A sequential reader of RDB primitives (lengths, strings), with a fixed-size buffer.
//!
//! The reader can capture the bytes that it passes, up to a limit, so that a value is copied without being decoded.

use std::io::{self, Read};
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

use annulus_base::codec::{Crc64, lzf};
use annulus_env::os::{OsDisk, OsRandom};
use annulus_env::{Disk, File, OpenMode, Random as _};
use annulus_resp::format_i64;

use crate::import::error::RdbError;

/// Bytes read from the file at once.
const BUFFER_BYTES: u64 = 256 << 10;

/// The first byte of a specially encoded string.
const INT8: u8 = 0xC0;
const INT16: u8 = 0xC1;
const INT32: u8 = 0xC2;
const LZF: u8 = 0xC3;

/// Random access to RDB bytes: a dump file, or one value of a backup.
pub(crate) trait ReadAt: Send + Sync {
    /// Fills `bytes` from `offset`.
    fn read_at(&self, bytes: &mut [u8], offset: u64) -> io::Result<()>;
}

impl ReadAt for Box<dyn File> {
    fn read_at(&self, bytes: &mut [u8], offset: u64) -> io::Result<()> {
        File::read_at(&**self, bytes, offset)
    }
}

impl ReadAt for Vec<u8> {
    fn read_at(&self, bytes: &mut [u8], offset: u64) -> io::Result<()> {
        let found = self.get(offset as usize..offset as usize + bytes.len()).ok_or(io::ErrorKind::UnexpectedEof)?;
        bytes.copy_from_slice(found);
        Ok(())
    }
}

/// Creates a file that is deleted when it is closed.
pub(crate) fn temporary_file(dir: &Path) -> io::Result<Box<dyn File>> {
    let path = dir.join(format!("annulus-import-{:016x}", OsRandom.next_u64()));
    let file = OsDisk.open(&path, OpenMode::CreateNew)?;
    OsDisk.remove(&path)?;
    Ok(file)
}

/// A buffered, checksumming reader of a dump file.
pub(super) struct RdbReader {
    file: Arc<dyn ReadAt>,
    size: u64,
    /// The file offset at which the buffer ends.
    buffer_end: u64,
    buffer: Vec<u8>,
    position: usize,
    /// The buffer position up to which the checksum has been computed.
    checksummed: usize,
    checksum: Crc64,
    captured: Capture,
    /// Bytes that compression has saved in the strings skipped so far.
    saved: u64,
}

/// A copy of the bytes read since capturing started.
#[derive(Default)]
struct Capture {
    bytes: Vec<u8>,
    limit: usize,
    is_on: bool,
}

impl RdbReader {
    pub(super) fn open(disk: &dyn Disk, path: &Path) -> Result<RdbReader, RdbError> {
        let file = disk.open(path, OpenMode::Read)?;
        let size = file.len()?;
        Ok(RdbReader::new(Arc::new(file), size, 0))
    }

    /// Copies `input` to a temporary file, because a dump is read more than once.
    pub(super) fn spool(input: &mut dyn Read) -> Result<RdbReader, RdbError> {
        let file = temporary_file(&std::env::temp_dir()).map_err(RdbError::Spool)?;
        let mut piece = Vec::new();
        let mut size = 0;
        while (&mut *input).take(BUFFER_BYTES).read_to_end(&mut piece)? > 0 {
            file.write_at(&piece, size).map_err(RdbError::Spool)?;
            size += piece.len() as u64;
            piece.clear();
        }
        Ok(RdbReader::new(Arc::new(file), size, 0))
    }

    pub(super) fn from_bytes(bytes: Vec<u8>) -> RdbReader {
        let size = bytes.len() as u64;
        RdbReader::new(Arc::new(bytes), size, 0)
    }

    /// An independent reader of a part of the same file.
    pub(super) fn part(&self, range: Range<u64>) -> RdbReader {
        RdbReader::new(Arc::clone(&self.file), range.end, range.start)
    }

    /// An independent reader of the same file, starting at `offset`.
    pub(super) fn at(&self, offset: u64) -> RdbReader {
        RdbReader::new(Arc::clone(&self.file), self.size, offset)
    }

    /// A reader of `size` bytes, starting at the offset `read`.
    pub(super) fn new(file: Arc<dyn ReadAt>, size: u64, read: u64) -> RdbReader {
        let (buffer, checksum, kept) = (Vec::new(), Crc64::redis(), Capture::default());
        RdbReader {
            file,
            size,
            buffer_end: read,
            buffer,
            position: 0,
            checksummed: 0,
            checksum,
            captured: kept,
            saved: 0,
        }
    }

    /// Returns the offset as if no skipped string were compressed. The difference of two such offsets is the
    /// uncompressed size between them.
    pub(super) fn uncompressed_offset(&self) -> u64 {
        self.offset().saturating_add(self.saved)
    }

    /// Returns the file offset of the next byte.
    pub(super) fn offset(&self) -> u64 {
        self.buffer_end - (self.buffer.len() - self.position) as u64
    }

    /// Length of the file.
    pub(super) fn size(&self) -> u64 {
        self.size
    }

    /// Returns the checksum of all bytes read so far.
    pub(super) fn checksum(&mut self) -> u64 {
        self.checksum.update(self.buffer.get(self.checksummed..self.position).unwrap_or_default());
        self.checksummed = self.position;
        self.checksum.value()
    }

    /// Starts capturing the bytes read, after the prefix `head`, up to `limit` bytes.
    pub(super) fn start_capture(&mut self, head: &[u8], limit: usize) {
        self.captured.limit = limit;
        self.captured.bytes.clear();
        self.captured.bytes.extend_from_slice(head);
        self.captured.is_on = true;
    }

    /// Ends capturing and returns the bytes, or `None` if they exceeded the limit.
    pub(super) fn captured(&mut self) -> Option<Vec<u8>> {
        std::mem::take(&mut self.captured.is_on).then(|| std::mem::take(&mut self.captured.bytes))
    }

    /// Skips `count` bytes.
    pub(super) fn skip(&mut self, count: u64) -> Result<(), RdbError> {
        self.consume(count, &mut |_| {})
    }

    fn consume(&mut self, mut count: u64, visit: &mut dyn FnMut(&[u8])) -> Result<(), RdbError> {
        while count > 0 {
            if self.position == self.buffer.len() {
                self.fill()?;
            }
            let rest = self.buffer.get(self.position..).unwrap_or_default();
            let piece = rest.get(..usize::try_from(count).unwrap_or(usize::MAX)).unwrap_or(rest);
            visit(piece);
            if self.captured.is_on {
                self.captured.is_on = self.captured.bytes.len() + piece.len() <= self.captured.limit;
                if self.captured.is_on {
                    self.captured.bytes.extend_from_slice(piece);
                }
            }
            self.position += piece.len();
            count -= piece.len() as u64;
        }
        Ok(())
    }

    fn fill(&mut self) -> Result<(), RdbError> {
        let count = BUFFER_BYTES.min(self.size - self.buffer_end);
        if count == 0 {
            return Err(RdbError::Truncated { bytes: self.size });
        }
        self.checksum();
        self.buffer.resize(count as usize, 0);
        (self.position, self.checksummed) = (0, 0);
        self.file.read_at(&mut self.buffer, self.buffer_end)?;
        self.buffer_end += count;
        Ok(())
    }

    /// Reads the next `N` bytes.
    pub(super) fn array<const N: usize>(&mut self) -> Result<[u8; N], RdbError> {
        let (mut bytes, mut filled) = ([0; N], 0);
        self.consume(N as u64, &mut |piece| {
            let end = filled + piece.len();
            bytes.get_mut(filled..end).into_iter().for_each(|target| target.copy_from_slice(piece));
            filled = end;
        })?;
        Ok(bytes)
    }

    pub(super) fn u8(&mut self) -> Result<u8, RdbError> {
        let [byte] = self.array()?;
        Ok(byte)
    }

    /// Reads a length, or any other number in length encoding.
    pub(super) fn read_length(&mut self) -> Result<u64, RdbError> {
        let first = self.u8()?;
        self.decode_length(first)
    }

    /// Skips `count` lengths.
    pub(super) fn skip_lengths(&mut self, count: usize) -> Result<(), RdbError> {
        (0..count).try_for_each(|_| self.read_length().map(|_| ()))
    }

    fn decode_length(&mut self, first: u8) -> Result<u64, RdbError> {
        Ok(match first {
            0..=0x3F => u64::from(first),
            0x40..=0x7F => u64::from(u16::from_be_bytes([first & 0x3F, self.u8()?])),
            0x80 => u64::from(u32::from_be_bytes(self.array()?)),
            0x81 => u64::from_be_bytes(self.array()?),
            _ => return Err(self.corrupt("invalid length encoding")),
        })
    }

    pub(super) fn skip_string(&mut self) -> Result<(), RdbError> {
        let count = match self.u8()? {
            INT8 => 1,
            INT16 => 2,
            INT32 => 4,
            LZF => {
                let compressed = self.read_length()?;
                self.saved = self.read_length()?.saturating_sub(compressed).saturating_add(self.saved);
                compressed
            }
            first => self.decode_length(first)?,
        };
        self.skip(count)
    }

    /// Skips `count` strings, and returns where they lie in the file.
    pub(super) fn skip_strings(&mut self, count: u64) -> Result<Range<u64>, RdbError> {
        let start = self.offset();
        (0..count).try_for_each(|_| self.skip_string())?;
        Ok(start..self.offset())
    }

    /// Reads a string of at most `limit` bytes. Skips a longer one and returns `None`.
    pub(super) fn read_string(&mut self, limit: u64) -> Result<Option<Vec<u8>>, RdbError> {
        let (compressed, bytes) = match self.u8()? {
            first @ (INT8 | INT16 | INT32) => {
                let number = match first {
                    INT8 => i64::from(i8::from_le_bytes(self.array()?)),
                    INT16 => i64::from(i16::from_le_bytes(self.array()?)),
                    _ => i64::from(i32::from_le_bytes(self.array()?)),
                };
                let mut text = Vec::new();
                format_i64(number, &mut text);
                return Ok(Some(text));
            }
            LZF => (Some(self.read_length()?), self.read_length()?),
            first => (None, self.decode_length(first)?),
        };
        let count = compressed.unwrap_or(bytes);
        if count.max(bytes) > limit {
            return self.skip(count).map(|()| None);
        }
        let mut text = Vec::new();
        self.consume(count, &mut |piece| text.extend_from_slice(piece))?;
        if compressed.is_some() {
            text = lzf::decompress(&text, bytes as usize).ok_or_else(|| self.corrupt("invalid compressed string"))?;
        }
        Ok(Some(text))
    }

    /// Returns a corruption error at the current offset.
    pub(super) fn corrupt(&self, what: &'static str) -> RdbError {
        RdbError::Damaged { at: self.offset(), what }
    }
}
