//! The on-disk format of the WAL.
//!
//! ```text
//! segment = header | frames, each starting at a multiple of 8 | zeros (preallocated space)
//! header  = "annulog" 0 | format version u32 = 2 | 40 u32 | generation u64 | salt u64 | CRC-64 u64       40 bytes
//! frame   = length of the records u32 | CRC-64 u64 | first LSN u64 | durable_before u64 | records       28 bytes + records
//! record  = count delta | key length varint | key | value length varint | value    a key's new value
//!         | 0x80                                                                   a marker
//!         | 0x81 | length varint | first key | length varint | end key (exclusive) a range drop
//! ```
//!
//! All fixed-size integers are little endian. The CRC covers the length and everything after the CRC. An LSN is the
//! number of record bytes written before a position since the data directory was created. A record's LSN is that of its
//! end, and a frame's first LSN is the end of the previous frame, in whichever segment. `durable_before` is the LSN
//! known to be on stable storage when the frame was written: damage below it is corruption, and damage above it is a
//! torn tail.
//!
//! The salt is random and never revealed to clients. The three header fields after a frame's length are XORed with it,
//! the CRC last. A client therefore cannot write a value that a search for frames would accept, or spend time
//! checksumming.
//!
//! Version 1 has a 24-byte header, with 0 in place of the 40 and without salt and CRC; its frames use salt 0. Not all
//! releases that write version 1 know the record 0x81.
//!
//! Invariant: the records of a frame are applied atomically.

use std::path::{Path, PathBuf};

use annulus_base::codec::{Crc64, DecodeError, Reader, crc64, put_bytes, put_varint, varint_len};

use crate::count_delta::CountDelta;
use crate::memtable::split_entry;

/// Bytes before a segment's first frame.
pub(crate) const SEGMENT_HEADER: usize = 40;
/// Size of the segment header in format version 1.
pub(super) const V1_SEGMENT_HEADER: usize = 24;
/// Bytes before a frame's records.
pub(crate) const FRAME_HEADER: usize = 28;
/// Frames start at multiples of this.
pub(crate) const FRAME_ALIGN: usize = 8;
/// Format version of the segments that this release writes.
pub(crate) const VERSION: u32 = 2;
/// A marker record, which only occupies an LSN.
pub(crate) const MARKER: u8 = 0x80;
/// A record that drops a range.
const DROP: u8 = 0x81;

const MAGIC: &[u8; 8] = b"annulog\0";
const PREFIX: &str = "log-";

/// Name of the segment of a generation.
pub(crate) fn segment_name(generation: u64) -> String {
    format!("{PREFIX}{generation:016x}")
}

pub(crate) fn segment_path(dir: &Path, generation: u64) -> PathBuf {
    dir.join(segment_name(generation))
}

/// The generation of a segment with this name.
pub(crate) fn segment_generation(name: &str) -> Option<u64> {
    let generation = u64::from_str_radix(name.strip_prefix(PREFIX)?, 16).ok()?;
    (segment_name(generation) == name).then_some(generation)
}

/// A random value that distinguishes real frames from look-alike bytes inside values.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Salt(pub(crate) u64);

/// Encodes a segment header.
pub(crate) fn segment_header(generation: u64, salt: Salt) -> Vec<u8> {
    let mut out = MAGIC.to_vec();
    out.extend_from_slice(&VERSION.to_le_bytes());
    out.extend_from_slice(&(SEGMENT_HEADER as u32).to_le_bytes());
    out.extend_from_slice(&generation.to_le_bytes());
    out.extend_from_slice(&salt.0.to_le_bytes());
    out.extend_from_slice(&crc64(&out).to_le_bytes());
    out
}

/// The result of parsing a segment header.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SegmentHeader {
    /// A valid header for this generation; frames start at `length`.
    Good { length: usize, salt: Salt },
    /// Written by a later release.
    Future(u32),
    /// Not a valid header for this generation.
    Bad,
}

/// Parses a segment header from the file's first `SEGMENT_HEADER` bytes, or fewer if the file is shorter.
pub(crate) fn parse_header(bytes: &[u8], generation: u64) -> SegmentHeader {
    let mut reader = Reader::new(bytes);
    let fields =
        (|| -> Result<_, DecodeError> { Ok((reader.array::<8>()?, reader.u32()?, reader.u32()?, reader.u64()?)) })();
    let Ok((magic, version, second, number)) = fields else { return SegmentHeader::Bad };
    let salt = Salt(reader.u64().unwrap_or_default());
    // Compare everything after the version, including the checksum, which covers the version.
    let is_ours = bytes.get(12..SEGMENT_HEADER) == segment_header(generation, salt).get(12..);
    match version {
        _ if magic != *MAGIC => SegmentHeader::Bad,
        1 if second == 0 && number == generation => {
            SegmentHeader::Good { length: V1_SEGMENT_HEADER, salt: Salt::default() }
        }
        VERSION if is_ours => SegmentHeader::Good { length: SEGMENT_HEADER, salt },
        // If the rest matches our version, the version field has a flipped bit and is not from a later release.
        _ if version > VERSION && version < 1 << 16 && !is_ours => SegmentHeader::Future(version),
        _ => SegmentHeader::Bad,
    }
}

/// The fields of a frame header, except the checksum.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct FrameHeader {
    pub(crate) length: u32,
    pub(crate) first: u64,
    pub(crate) durable_before: u64,
}

impl FrameHeader {
    /// Bytes from the frame's start to the next frame's.
    pub(crate) fn stride(&self) -> usize {
        (FRAME_HEADER + self.length as usize).next_multiple_of(FRAME_ALIGN)
    }

    /// LSN of the end of its last record.
    pub(crate) fn end(&self) -> u64 {
        self.first.saturating_add(u64::from(self.length))
    }
}

/// Fills in the header of `frame`, which has `FRAME_HEADER` bytes of space followed by the records, and pads it to the
/// alignment.
///
/// # Panics
/// If the records are 4 GB or more; the buffer limit is far below that.
pub(crate) fn seal_frame(frame: &mut Vec<u8>, salt: Salt, first: u64, durable_before: u64) {
    let length = u32::try_from(frame.len() - FRAME_HEADER).expect("a frame is below 4 GB");
    frame[..4].copy_from_slice(&length.to_le_bytes());
    frame[12..20].copy_from_slice(&(first ^ salt.0).to_le_bytes());
    frame[20..28].copy_from_slice(&(durable_before ^ salt.0).to_le_bytes());
    let crc = frame_crc(&frame[..4], &frame[12..]) ^ salt.0;
    frame[4..12].copy_from_slice(&crc.to_le_bytes());
    frame.resize(frame.len().next_multiple_of(FRAME_ALIGN), 0);
}

fn frame_crc(length: &[u8], rest: &[u8]) -> u64 {
    let mut crc = Crc64::new();
    crc.update(length);
    crc.update(rest);
    crc.value()
}

/// Reads a frame header without validating it.
pub(crate) fn read_frame_header(bytes: &[u8], salt: Salt) -> Result<FrameHeader, DecodeError> {
    let mut reader = Reader::new(bytes);
    let length = reader.u32()?;
    let _crc = reader.u64()?;
    Ok(FrameHeader { length, first: reader.u64()? ^ salt.0, durable_before: reader.u64()? ^ salt.0 })
}

/// The salt under which `bytes` would start with a valid frame; `None` if they are too short.
pub(crate) fn salt_of(bytes: &[u8]) -> Option<Salt> {
    let mut reader = Reader::new(bytes);
    let length = reader.array::<4>().ok()?;
    let crc = reader.u64().ok()?;
    let covered = reader.bytes(16 + u32::from_le_bytes(length) as usize).ok()?;
    Some(Salt(frame_crc(&length, covered) ^ crc))
}

/// The records of the frame at the start of `bytes`; `None` if the checksum does not match.
pub(crate) fn open_frame(bytes: &[u8], salt: Salt) -> Option<&[u8]> {
    let length = u32::from_le_bytes(*bytes.first_chunk()?) as usize;
    (salt_of(bytes) == Some(salt)).then(|| bytes.get(FRAME_HEADER..FRAME_HEADER + length))?
}

/// Appends a put record for the encoded `entry`.
#[inline]
pub(crate) fn put_record(out: &mut Vec<u8>, delta: &CountDelta, entry: &[u8]) {
    let (key, value) = split_entry(entry);
    let head = varint_len(key.len() as u64) + key.len();
    delta.encode(out);
    out.extend_from_slice(&entry[..head]);
    put_varint(out, value.len() as u64);
    // Without room for the frame's padding, a large value would be copied again when the frame is sealed.
    out.reserve(value.len() + FRAME_ALIGN);
    out.extend_from_slice(value);
}

/// Appends a record that drops all older entries in `[from, to)`.
pub(crate) fn put_drop(out: &mut Vec<u8>, from: &[u8], to: &[u8]) {
    out.push(DROP);
    put_bytes(out, from);
    put_bytes(out, to);
}

/// Replaces the records of a sealed frame with markers, so that it occupies the same LSNs but has no effect.
pub(crate) fn void_frame(frame: &mut Vec<u8>, salt: Salt) -> Result<(), DecodeError> {
    let head = read_frame_header(frame, salt)?;
    frame.truncate(FRAME_HEADER + head.length as usize);
    frame.iter_mut().skip(FRAME_HEADER).for_each(|byte| *byte = MARKER);
    seal_frame(frame, salt, head.first, head.durable_before);
    Ok(())
}

/// One WAL record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum WalRecord<'a> {
    /// A key's new value.
    Put { delta: CountDelta, key: &'a [u8], value: &'a [u8] },
    /// A range drop.
    Drop { from: &'a [u8], to: &'a [u8] },
    /// Only occupies an LSN.
    Marker,
}

/// Reads one record; `None` if its kind is unknown.
pub(crate) fn read_record<'a>(reader: &mut Reader<'a>) -> Result<Option<WalRecord<'a>>, DecodeError> {
    let mut ahead = *reader;
    let other = match ahead.u8()? {
        MARKER => Some(WalRecord::Marker),
        DROP => Some(WalRecord::Drop { from: ahead.prefixed()?, to: ahead.prefixed()? }),
        _ => None,
    };
    if other.is_some() {
        *reader = ahead;
        return Ok(other);
    }
    let Some(delta) = CountDelta::decode(reader)? else { return Ok(None) };
    Ok(Some(WalRecord::Put { delta, key: reader.prefixed()?, value: reader.prefixed()? }))
}

#[cfg(test)]
mod tests {
    use annulus_base::codec::{Reader, put_bytes};

    use super::{
        FRAME_ALIGN, FRAME_HEADER, FrameHeader, MARKER, SEGMENT_HEADER, Salt, SegmentHeader, V1_SEGMENT_HEADER,
        WalRecord, open_frame, parse_header, put_drop, put_record, read_frame_header, read_record, seal_frame,
        segment_generation, segment_header, segment_name,
    };
    use crate::count_delta::{Bucket, CountDelta};

    const SALT: Salt = Salt(0x0123_4567_89ab_cdef);

    #[test]
    fn frame_round_trips_and_detects_any_bit_flip() {
        let (mut entry, mut frame) = (Vec::new(), vec![0; FRAME_HEADER]);
        put_bytes(&mut entry, b"key");
        entry.extend_from_slice(b"value");
        let delta = CountDelta { keys: 1, ..CountDelta::default() };
        put_record(&mut frame, &delta, &entry);
        frame.push(MARKER);
        let length = (frame.len() - FRAME_HEADER) as u32;
        seal_frame(&mut frame, SALT, 77, 70);
        let head = FrameHeader { length, first: 77, durable_before: 70 };
        assert_eq!(
            (read_frame_header(&frame, SALT), head.stride(), frame.len() % FRAME_ALIGN),
            (Ok(head), frame.len(), 0)
        );
        let mut reader = Reader::new(open_frame(&frame, SALT).unwrap());
        assert_eq!(read_record(&mut reader), Ok(Some(WalRecord::Put { delta, key: b"key", value: b"value" })));
        assert_eq!((read_record(&mut reader), reader.is_empty()), (Ok(Some(WalRecord::Marker)), true));
        for bit in 0..(FRAME_HEADER + length as usize) * 8 {
            frame[bit / 8] ^= 1 << (bit % 8);
            assert!(open_frame(&frame, SALT).is_none(), "bit {bit}");
            frame[bit / 8] ^= 1 << (bit % 8);
        }
        assert!(open_frame(&frame, Salt(SALT.0 ^ 1)).is_none() && open_frame(&[0; 64], SALT).is_none());
    }

    /// A segment of each format version, in hexadecimal. Every release must read what earlier ones wrote.
    const GOLDEN: [&str; 2] =
        [include_str!("../../../tests/data/log-1.txt"), include_str!("../../../tests/data/log-2.txt")];

    /// The records of the first and second frame of the golden segments.
    fn golden_records(version: usize) -> [Vec<u8>; 2] {
        let (mut first, mut second) = (Vec::new(), Vec::new());
        let delta = CountDelta { keys: 1, expiry_in: Bucket(7), ..CountDelta::default() };
        put_record(&mut first, &delta, b"\x03keyvalue");
        put_record(&mut first, &CountDelta::default(), b"\x03key");
        if version > 1 {
            put_drop(&mut second, b"from", b"to");
        }
        second.push(MARKER);
        [first, second]
    }

    #[test]
    fn format_matches_golden_file() {
        let mut segment = segment_header(5, SALT);
        let [first, second] = golden_records(2).map(|records| [vec![0; FRAME_HEADER], records].concat());
        let end = 100 + (first.len() - FRAME_HEADER) as u64;
        for (mut frame, lsn, durable) in [(first, 100, 90), (second, end, end)] {
            seal_frame(&mut frame, SALT, lsn, durable);
            segment.extend(frame);
        }
        let hex: String = segment.iter().map(|byte| format!("{byte:02x}")).collect();
        assert_eq!(hex, GOLDEN[1].split_whitespace().collect::<String>());
    }

    #[test]
    fn golden_segments_read_back() {
        for (version, golden) in (1..).zip(GOLDEN) {
            let digits: String = golden.split_whitespace().collect();
            let byte = |at: usize| u8::from_str_radix(&digits[at..at + 2], 16).expect("hexadecimal digits");
            let bytes: Vec<u8> = (0..digits.len()).step_by(2).map(byte).collect();
            let SegmentHeader::Good { length, salt } = parse_header(&bytes, 5) else { panic!("version {version}") };
            let wanted = [(V1_SEGMENT_HEADER, Salt(0)), (SEGMENT_HEADER, SALT)][version - 1];
            assert_eq!((length, salt), wanted);
            let (mut offset, mut lsn) = (length, 100);
            for records in golden_records(version) {
                let head = read_frame_header(&bytes[offset..], salt).expect("a frame");
                assert_eq!((open_frame(&bytes[offset..], salt), head.first), (Some(&*records), lsn));
                (offset, lsn) = (offset + head.stride(), head.end());
            }
            assert_eq!(offset, bytes.len());
        }
    }

    #[test]
    fn segment_name_and_header_identify_the_generation() {
        assert_eq!(segment_generation(&segment_name(0xabc)), Some(0xabc));
        assert!(
            ["log-", "log-1", "log-00000000000000AB", "lock"].iter().all(|name| segment_generation(name).is_none())
        );
        let mut header = segment_header(5, SALT);
        let good = SegmentHeader::Good { length: SEGMENT_HEADER, salt: SALT };
        assert_eq!((parse_header(&header, 5), parse_header(&header, 6)), (good, SegmentHeader::Bad));
        for bit in 0..SEGMENT_HEADER * 8 {
            header[bit / 8] ^= 1 << (bit % 8);
            assert_ne!(parse_header(&header, 5), good, "bit {bit}");
            header[bit / 8] ^= 1 << (bit % 8);
        }
        // Two flipped bits turn it into version 1, whose frames have no salt.
        header[8] = 1;
        assert_eq!(parse_header(&header, 5), SegmentHeader::Bad);
        // A later release would have a different checksum.
        header[8] = 9;
        assert_eq!((parse_header(&header, 5), parse_header(&header[..9], 5)), (SegmentHeader::Bad, SegmentHeader::Bad));
        header[39] ^= 1;
        assert_eq!(parse_header(&header, 5), SegmentHeader::Future(9));
    }
}
