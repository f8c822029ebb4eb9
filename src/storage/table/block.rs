//! Encodes and decodes stored blocks: checksum, header, and compressed or raw contents. The layout is in `format.rs`.
//!
//! Invariant: contents are returned only after the checksum of the stored bytes has matched, and no length is trusted
//! for an allocation before that.
//!
//! zstd contexts are thread-local, because creating one costs as much as compressing a 4 KB block.

use std::cell::RefCell;
use std::sync::Arc;

use annulus_base::codec::{Reader, crc64};
use zstd::bulk::{Compressor, Decompressor};

use crate::table::format::{BLOCK_HEADER_BYTES, BlockKind, MAX_CONTENT_BYTES};

/// The compression of a block.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Compression {
    /// Uncompressed.
    Raw,
    /// zstd at this level, unless it saves less than a tenth.
    Zstd(i32),
}

impl Compression {
    /// For level 0, whose tables are soon rewritten. It leaves literals uncompressed, is twice as fast as zstd level 1
    /// (490 MB a second), and saves a third of what a flush writes.
    pub(crate) const FAST: Compression = Compression::Zstd(-1);
}

const RAW: u8 = 0;
const ZSTD: u8 = 1;
/// The largest buffer that a thread keeps between blocks. No memory budget covers these.
const MAX_KEPT_BYTES: usize = 256 << 10;

thread_local! {
    static COMPRESSOR: RefCell<Option<Compressor<'static>>> = const { RefCell::new(None) };
    static DECOMPRESSOR: RefCell<Option<Decompressor<'static>>> = const { RefCell::new(None) };
    static SCRATCH: RefCell<Vec<u8>> = const { RefCell::new(Vec::new()) };
}

/// Frees a thread's buffer if a large block has grown it.
pub(super) fn release_if_large(buffer: &mut Vec<u8>) {
    if buffer.capacity() > MAX_KEPT_BYTES {
        *buffer = Vec::new();
    }
}

/// Appends `contents` to `out` as a block, and returns the block's stored length.
///
/// # Panics
/// If `contents` exceed the maximum block size.
pub(crate) fn seal(kind: BlockKind, contents: &[u8], compression: Compression, out: &mut Vec<u8>) -> u32 {
    assert!(contents.len() <= MAX_CONTENT_BYTES, "a block holds at most {MAX_CONTENT_BYTES} bytes");
    let start = out.len();
    out.extend_from_slice(&[0; 8]);
    let packed = match compression {
        Compression::Raw => None,
        Compression::Zstd(level) => compress(contents, level),
    };
    out.extend_from_slice(&[kind as u8, if packed.is_some() { ZSTD } else { RAW }]);
    out.extend_from_slice(&(contents.len() as u32).to_le_bytes());
    match packed {
        Some(packed) => SCRATCH.with_borrow(|scratch| out.extend_from_slice(&scratch[..packed])),
        None => out.extend_from_slice(contents),
    }
    SCRATCH.with_borrow_mut(release_if_large);
    let crc = crc64(&out[start + 8..]).to_le_bytes();
    out[start..start + 8].copy_from_slice(&crc);
    (out.len() - start) as u32
}

/// Verifies the checksum of a stored block, and returns the bytes that it covers.
///
/// # Errors
/// A description of the corruption.
#[inline]
pub(super) fn check(stored: &[u8]) -> Result<&[u8], &'static str> {
    match stored.split_first_chunk().filter(|_| stored.len() >= BLOCK_HEADER_BYTES) {
        Some((crc, rest)) if u64::from_le_bytes(*crc) == crc64(rest) => Ok(rest),
        Some(_) => Err("block checksum mismatch"),
        None => Err("block is shorter than its header"),
    }
}

/// Validates and decompresses a stored block of the given kind.
///
/// # Errors
/// A description of the corruption.
pub(crate) fn open(stored: &[u8], kind: BlockKind) -> Result<Arc<[u8]>, &'static str> {
    let mut reader = Reader::new(check(stored)?);
    let short = |_| "block is shorter than its header";
    if reader.u8().map_err(short)? != kind as u8 {
        return Err("unexpected block type");
    }
    let compression = reader.u8().map_err(short)?;
    let len = reader.u32().map_err(short)? as usize;
    match compression {
        RAW if reader.remaining() == len => Ok(Arc::from(reader.rest())),
        RAW => Err("block length mismatch"),
        ZSTD if len <= MAX_CONTENT_BYTES => {
            let contents = decompress(reader.rest(), len);
            SCRATCH.with_borrow_mut(release_if_large);
            contents
        }
        ZSTD => Err("block length exceeds the maximum"),
        _ => Err("unknown block compression"),
    }
}

/// The stored length of a block, given the compression and content length from its header and the bytes after the
/// header; `None` if it cannot be determined.
pub(crate) fn stored_len(compression: u8, len: u32, body: &[u8]) -> Option<u32> {
    let body = match compression {
        RAW => len,
        ZSTD => u32::try_from(zstd::zstd_safe::find_frame_compressed_size(body).ok()?).ok()?,
        _ => return None,
    };
    body.checked_add(BLOCK_HEADER_BYTES as u32)
}

/// Compresses into the scratch buffer and returns the length, or `None` if that saves less than a tenth.
fn compress(contents: &[u8], level: i32) -> Option<usize> {
    let max_len = contents.len() - contents.len() / 10;
    COMPRESSOR.with_borrow_mut(|slot| {
        if slot.is_none() {
            *slot = Compressor::new(level).ok();
        }
        let compressor = slot.as_mut()?;
        compressor.set_compression_level(level).ok()?;
        SCRATCH.with_borrow_mut(|scratch| {
            scratch.clear();
            // Reserve only the largest useful size: zstd stops as soon as the destination is full.
            scratch.reserve(max_len);
            let packed = compressor.compress_to_buffer(contents, scratch).ok()?;
            (packed < max_len).then_some(packed)
        })
    })
}

fn decompress(packed: &[u8], len: usize) -> Result<Arc<[u8]>, &'static str> {
    DECOMPRESSOR.with_borrow_mut(|slot| {
        if slot.is_none() {
            *slot = Decompressor::new().ok();
        }
        let decompressor = slot.as_mut().ok_or("out of memory while decompressing a block")?;
        SCRATCH.with_borrow_mut(|scratch| {
            scratch.clear();
            scratch.reserve(len);
            let found = decompressor.decompress_to_buffer(packed, scratch).map_err(|_| "cannot decompress a block")?;
            if found != len {
                return Err("block length mismatch");
            }
            Ok(Arc::from(&scratch[..]))
        })
    })
}

#[cfg(test)]
mod tests {
    use super::{Compression, MAX_KEPT_BYTES, SCRATCH, open, seal};
    use crate::table::format::{BLOCK_HEADER_BYTES, BlockKind};

    fn check(contents: &[u8], compression: Compression) -> usize {
        let mut out = b"before".to_vec();
        let len = seal(BlockKind::Data, contents, compression, &mut out) as usize;
        assert_eq!(out.len(), 6 + len);
        assert_eq!(open(&out[6..], BlockKind::Data).as_deref(), Ok(contents));
        assert!(open(&out[6..], BlockKind::Index).is_err(), "another kind");
        len
    }

    #[test]
    fn contents_round_trip() {
        let noise: Vec<u8> =
            (0..512u64).flat_map(|i| xxhash_rust::xxh3::xxh3_64(&i.to_le_bytes()).to_le_bytes()).collect();
        for contents in [&b""[..], b"x", &[7; 4096], &noise] {
            check(contents, Compression::Raw);
            check(contents, Compression::Zstd(1));
            check(contents, Compression::Zstd(3));
        }
        assert!(check(&[7; 4096], Compression::Zstd(1)) < 100);
        assert_eq!(check(&noise, Compression::Zstd(1)), BLOCK_HEADER_BYTES + 4096, "raw if nothing is saved");
    }

    #[test]
    fn thread_keeps_no_large_buffer() {
        let contents = vec![7; 2 * MAX_KEPT_BYTES];
        check(&contents, Compression::Zstd(1));
        assert!(SCRATCH.with_borrow(Vec::capacity) <= MAX_KEPT_BYTES);
    }

    #[test]
    fn any_bit_flip_or_truncation_is_detected() {
        for compression in [Compression::Raw, Compression::Zstd(1)] {
            let mut stored = Vec::new();
            seal(BlockKind::Data, &b"annulus ".repeat(20), compression, &mut stored);
            for bit in 0..stored.len() * 8 {
                stored[bit / 8] ^= 1 << (bit % 8);
                assert!(open(&stored, BlockKind::Data).is_err(), "bit {bit}");
                stored[bit / 8] ^= 1 << (bit % 8);
            }
            for len in 0..stored.len() {
                assert!(open(&stored[..len], BlockKind::Data).is_err(), "cut at {len}");
            }
        }
    }
}
