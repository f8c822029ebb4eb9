//! The bytes of a dump file in their order, through a buffer of fixed size.
//!
//! What is read can be kept while it goes by, up to a limit, so that a value is copied whole without being understood.

use std::path::Path;
use std::sync::Arc;

use crate::codec::{Crc64, lzf};
use crate::env::{Disk, File, OpenMode};
use crate::node::import::flaw::Flaw;
use crate::resp::format_i64;

/// Bytes that are read from the file at once.
const BUFFER_BYTES: u64 = 256 << 10;

/// How a string begins that is no plain one.
const INT8: u8 = 0xC0;
const INT16: u8 = 0xC1;
const INT32: u8 = 0xC2;
const LZF: u8 = 0xC3;

/// The bytes of a file.
pub(super) struct Bytes {
    file: Arc<dyn File>,
    size: u64,
    /// Where the buffer ends in the file.
    read: u64,
    buffer: Vec<u8>,
    place: usize,
    /// Up to where the checksum has it.
    summed: usize,
    checksum: Crc64,
    kept: Kept,
    /// Bytes that compression has saved in the strings skipped so far.
    saved: u64,
}

/// A copy of what goes by.
#[derive(Default)]
struct Kept {
    bytes: Vec<u8>,
    limit: usize,
    is_on: bool,
}

impl Bytes {
    /// Those of the file `path`.
    pub(super) fn open(disk: &dyn Disk, path: &Path) -> Result<Bytes, Flaw> {
        let file = disk.open(path, OpenMode::Read)?;
        let size = file.len()?;
        Ok(Bytes::new(file.into(), size, 0))
    }

    /// An independent reader of the same file, starting at `offset`.
    pub(super) fn at(&self, offset: u64) -> Bytes {
        Bytes::new(Arc::clone(&self.file), self.size, offset)
    }

    fn new(file: Arc<dyn File>, size: u64, read: u64) -> Bytes {
        let (buffer, checksum, kept) = (Vec::new(), Crc64::of_redis(), Kept::default());
        Bytes { file, size, read, buffer, place: 0, summed: 0, checksum, kept, saved: 0 }
    }

    /// The offset as if no skipped string were compressed. The difference of two is the size of what lies between.
    pub(super) fn uncompressed_offset(&self) -> u64 {
        self.offset().saturating_add(self.saved)
    }

    /// Where the next byte lies in the file.
    pub(super) fn offset(&self) -> u64 {
        self.read - (self.buffer.len() - self.place) as u64
    }

    /// Length of the file.
    pub(super) fn size(&self) -> u64 {
        self.size
    }

    /// The checksum of all that was read.
    pub(super) fn checksum(&mut self) -> u64 {
        self.checksum.update(self.buffer.get(self.summed..self.place).unwrap_or_default());
        self.summed = self.place;
        self.checksum.value()
    }

    /// Keeps what is read from now on, behind `head`, up to `limit` bytes.
    pub(super) fn keep(&mut self, head: &[u8], limit: usize) {
        self.kept.limit = limit;
        self.kept.bytes.clear();
        self.kept.bytes.extend_from_slice(head);
        self.kept.is_on = true;
    }

    /// What was kept; nothing if it was more than the limit.
    pub(super) fn kept(&mut self) -> Option<Vec<u8>> {
        std::mem::take(&mut self.kept.is_on).then(|| std::mem::take(&mut self.kept.bytes))
    }

    /// Passes over `count` bytes.
    pub(super) fn skip(&mut self, count: u64) -> Result<(), Flaw> {
        self.pass(count, &mut |_| {})
    }

    fn pass(&mut self, mut count: u64, see: &mut dyn FnMut(&[u8])) -> Result<(), Flaw> {
        while count > 0 {
            if self.place == self.buffer.len() {
                self.fill()?;
            }
            let rest = self.buffer.get(self.place..).unwrap_or_default();
            let piece = rest.get(..usize::try_from(count).unwrap_or(usize::MAX)).unwrap_or(rest);
            see(piece);
            if self.kept.is_on {
                self.kept.is_on = self.kept.bytes.len() + piece.len() <= self.kept.limit;
                if self.kept.is_on {
                    self.kept.bytes.extend_from_slice(piece);
                }
            }
            self.place += piece.len();
            count -= piece.len() as u64;
        }
        Ok(())
    }

    fn fill(&mut self) -> Result<(), Flaw> {
        let count = BUFFER_BYTES.min(self.size - self.read);
        if count == 0 {
            return Err(Flaw::Short { bytes: self.size });
        }
        self.checksum();
        self.buffer.resize(count as usize, 0);
        (self.place, self.summed) = (0, 0);
        self.file.read_at(&mut self.buffer, self.read)?;
        self.read += count;
        Ok(())
    }

    /// The next `N` bytes.
    pub(super) fn array<const N: usize>(&mut self) -> Result<[u8; N], Flaw> {
        let (mut bytes, mut filled) = ([0; N], 0);
        self.pass(N as u64, &mut |piece| {
            let end = filled + piece.len();
            bytes.get_mut(filled..end).into_iter().for_each(|place| place.copy_from_slice(piece));
            filled = end;
        })?;
        Ok(bytes)
    }

    pub(super) fn u8(&mut self) -> Result<u8, Flaw> {
        let [byte] = self.array()?;
        Ok(byte)
    }

    /// A length, or any other number that is written as one.
    pub(super) fn length(&mut self) -> Result<u64, Flaw> {
        let first = self.u8()?;
        self.length_of(first)
    }

    /// Passes over some lengths.
    pub(super) fn lengths(&mut self, count: usize) -> Result<(), Flaw> {
        (0..count).try_for_each(|_| self.length().map(|_| ()))
    }

    fn length_of(&mut self, first: u8) -> Result<u64, Flaw> {
        Ok(match first {
            0..=0x3F => u64::from(first),
            0x40..=0x7F => u64::from(u16::from_be_bytes([first & 0x3F, self.u8()?])),
            0x80 => u64::from(u32::from_be_bytes(self.array()?)),
            0x81 => u64::from_be_bytes(self.array()?),
            _ => return Err(self.damage("no length begins so")),
        })
    }

    /// Passes over a string.
    pub(super) fn string(&mut self) -> Result<(), Flaw> {
        let count = match self.u8()? {
            INT8 => 1,
            INT16 => 2,
            INT32 => 4,
            LZF => {
                let packed = self.length()?;
                self.saved = self.length()?.saturating_sub(packed).saturating_add(self.saved);
                packed
            }
            first => self.length_of(first)?,
        };
        self.skip(count)
    }

    /// A string of at most `limit` bytes; nothing for a longer one.
    pub(super) fn text(&mut self, limit: u64) -> Result<Option<Vec<u8>>, Flaw> {
        let (packed, bytes) = match self.u8()? {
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
            LZF => (Some(self.length()?), self.length()?),
            first => (None, self.length_of(first)?),
        };
        let count = packed.unwrap_or(bytes);
        if count.max(bytes) > limit {
            return self.skip(count).map(|()| None);
        }
        let mut text = Vec::new();
        self.pass(count, &mut |piece| text.extend_from_slice(piece))?;
        if packed.is_some() {
            text = lzf::unpack(&text, bytes as usize).ok_or_else(|| self.damage("a packed string is broken"))?;
        }
        Ok(Some(text))
    }

    /// What is wrong here.
    pub(super) fn damage(&self, what: &'static str) -> Flaw {
        Flaw::Damaged { at: self.offset(), what }
    }
}
