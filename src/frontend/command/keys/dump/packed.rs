//! Redis's compact encodings of small collections: listpack, ziplist, intset and zipmap.
//!
//! ```text
//! listpack  u32 total bytes | u16 elements | element .. | 0xFF      element: head, bytes, then its own length, backwards
//! ziplist   u32 total bytes | u32 offset of the last | u16 elements | element .. | 0xFF    element: previous length, head, bytes
//! intset    u32 width of a number | u32 count | number ..
//! zipmap    u8 count | (length, field, length, u8 spare, value, spare bytes) .. | 0xFF
//! ```
//!
//! All numbers are little-endian, except the lengths in ziplists.
//!
//! Invariant: any malformed input yields `None`.
//!
//! Source: Redis 7.2 `listpack.c`, `ziplist.c`, `intset.c`, `zipmap.c`.

use annulus_base::codec::Reader;
use annulus_resp::{format_i64, parse_i64};

/// A callback that receives each element, and stops decoding by returning `None`.
pub(super) type Visitor<'a> = &'a mut dyn FnMut(&[u8]) -> Option<()>;

const END: u8 = 0xFF;

fn visit_number(number: i64, visit: Visitor<'_>) -> Option<()> {
    let mut text = Vec::new();
    format_i64(number, &mut text);
    visit(&text)
}

/// Reads a signed 24-bit integer.
fn read_i24(reader: &mut Reader<'_>) -> Option<i64> {
    let [low, middle, high] = reader.array().ok()?;
    Some(i64::from(i32::from_le_bytes([0, low, middle, high]) >> 8))
}

fn read_i16(reader: &mut Reader<'_>) -> Option<i64> {
    reader.array().ok().map(|bytes| i64::from(i16::from_le_bytes(bytes)))
}

fn read_i32(reader: &mut Reader<'_>) -> Option<i64> {
    reader.array().ok().map(|bytes| i64::from(i32::from_le_bytes(bytes)))
}

fn read_i64(reader: &mut Reader<'_>) -> Option<i64> {
    reader.array().ok().map(i64::from_le_bytes)
}

/// Visits the elements of a listpack.
pub(super) fn listpack(bytes: &[u8], visit: Visitor<'_>) -> Option<()> {
    let mut reader = Reader::new(bytes);
    (reader.u32().ok()? as usize == bytes.len()).then_some(())?;
    reader.u16().ok()?;
    loop {
        let start = reader.offset();
        let head = reader.u8().ok()?;
        let length = match head {
            END => return reader.is_empty().then_some(()),
            0..=0x7F => {
                visit_number(i64::from(head), visit)?;
                None
            }
            0x80..=0xBF => Some(usize::from(head & 0x3F)),
            0xC0..=0xDF => {
                // A signed 13-bit integer.
                let bits = i16::from_be_bytes([head & 0x1F, reader.u8().ok()?]);
                visit_number(i64::from(bits << 3 >> 3), visit)?;
                None
            }
            0xE0..=0xEF => Some(usize::from(u16::from_be_bytes([head & 0x0F, reader.u8().ok()?]))),
            0xF0 => Some(reader.u32().ok()? as usize),
            0xF1..=0xF4 => {
                let number = match head {
                    0xF1 => read_i16(&mut reader)?,
                    0xF2 => read_i24(&mut reader)?,
                    0xF3 => read_i32(&mut reader)?,
                    _ => read_i64(&mut reader)?,
                };
                visit_number(number, visit)?;
                None
            }
            _ => return None,
        };
        if let Some(length) = length {
            visit(reader.bytes(length).ok()?)?;
        }
        skip_backlen(reader.offset() - start, &mut reader)?;
    }
}

/// Skips the trailing length of an element. Redis 7 pads lengths such as 16,383 with a leading zero byte, whereas Redis
/// 8.8 and Valkey 9 do not.
fn skip_backlen(length: usize, reader: &mut Reader<'_>) -> Option<()> {
    let is_padded = reader.u8().ok()? == 0;
    let width = if is_padded { backlen_bytes(length) } else { length.ilog2() as usize / 7 + 1 };
    reader.bytes(width - 1).ok().map(drop)
}

/// Builds a listpack.
#[derive(Clone, Debug, Default)]
pub(super) struct ListpackWriter {
    elements: Vec<u8>,
    count: usize,
}

impl ListpackWriter {
    /// Returns the size of the elements in bytes.
    pub(super) fn len(&self) -> usize {
        self.elements.len()
    }

    /// Adds an element. The text of an integer is stored as an integer.
    pub(super) fn push(&mut self, element: &[u8]) {
        if let Some(number) = parse_i64(element) {
            return self.push_number(number);
        }
        let start = self.elements.len();
        match element.len() {
            length @ 0..=0x3F => self.elements.push(0x80 | length as u8),
            length @ 0x40..=0xFFF => self.elements.extend_from_slice(&(0xE000 | length as u16).to_be_bytes()),
            length => {
                self.elements.push(0xF0);
                self.elements.extend_from_slice(&(length as u32).to_le_bytes());
            }
        }
        self.elements.extend_from_slice(element);
        self.finish_element(start);
    }

    pub(super) fn push_number(&mut self, number: i64) {
        let (start, elements) = (self.elements.len(), &mut self.elements);
        let bytes = number.to_le_bytes();
        let width = match number {
            0..=127 => 0,
            -4096..=4095 => 1,
            -0x8000..=0x7FFF => 2,
            -0x80_0000..=0x7F_FFFF => 3,
            -0x8000_0000..=0x7FFF_FFFF => 4,
            _ => 8,
        };
        match width {
            0 => elements.push(number as u8),
            1 => elements.extend_from_slice(&(0xC000 | number as u16 & 0x1FFF).to_be_bytes()),
            8 => elements.push(0xF4),
            width => elements.push(0xEF + width),
        }
        if width > 1 {
            elements.extend(bytes.into_iter().take(usize::from(width)));
        }
        self.finish_element(start);
    }

    /// Appends the elements of another listpack.
    pub(super) fn append(&mut self, other: &ListpackWriter) {
        self.elements.extend_from_slice(&other.elements);
        self.count += other.count;
    }

    /// Returns the complete listpack, with header and terminator.
    pub(super) fn to_bytes(&self) -> Vec<u8> {
        let mut listpack_bytes = Vec::with_capacity(self.elements.len() + 7);
        listpack_bytes.extend_from_slice(&(self.elements.len() as u32 + 7).to_le_bytes());
        // A count of 65,535 means that readers have to count the elements.
        listpack_bytes.extend_from_slice(&(self.count.min(usize::from(u16::MAX)) as u16).to_le_bytes());
        listpack_bytes.extend_from_slice(&self.elements);
        listpack_bytes.push(END);
        listpack_bytes
    }

    /// Appends the length of the element that starts at `start`, seven bits per byte, to be read backwards.
    fn finish_element(&mut self, start: usize) {
        let length = self.elements.len() - start;
        let width = backlen_bytes(length);
        for index in (0..width).rev() {
            let bits = (length >> (7 * index) & 0x7F) as u8;
            self.elements.push(if index + 1 == width { bits } else { bits | 0x80 });
        }
        self.count += 1;
    }
}

/// Returns the size of the trailing length of an element, as Redis 7 writes it.
fn backlen_bytes(length: usize) -> usize {
    match length {
        0..=127 => 1,
        128..=16_382 => 2,
        16_383..=2_097_150 => 3,
        2_097_151..=268_435_454 => 4,
        _ => 5,
    }
}

/// Visits the elements of a ziplist.
pub(super) fn ziplist(bytes: &[u8], visit: Visitor<'_>) -> Option<()> {
    let mut reader = Reader::new(bytes);
    (reader.u32().ok()? as usize == bytes.len()).then_some(())?;
    reader.bytes(6).ok()?;
    loop {
        match reader.u8().ok()? {
            END => return reader.is_empty().then_some(()),
            0xFE => drop(reader.bytes(4).ok()?),
            _ => {}
        }
        let head = reader.u8().ok()?;
        let length = match head {
            0..=0x3F => usize::from(head),
            0x40..=0x7F => usize::from(u16::from_be_bytes([head & 0x3F, reader.u8().ok()?])),
            0x80 => u32::from_be_bytes(reader.array().ok()?) as usize,
            _ => {
                let number = match head {
                    0xC0 => read_i16(&mut reader)?,
                    0xD0 => read_i32(&mut reader)?,
                    0xE0 => read_i64(&mut reader)?,
                    0xF0 => read_i24(&mut reader)?,
                    0xFE => i64::from(i8::from_le_bytes(reader.array().ok()?)),
                    0xF1..=0xFD => i64::from(head & 0x0F) - 1,
                    _ => return None,
                };
                visit_number(number, visit)?;
                continue;
            }
        };
        visit(reader.bytes(length).ok()?)?;
    }
}

/// Visits the numbers of an intset.
pub(super) fn intset(bytes: &[u8], visit: Visitor<'_>) -> Option<()> {
    let mut reader = Reader::new(bytes);
    let (width, count) = (reader.u32().ok()?, reader.u32().ok()?);
    (u64::from(width) * u64::from(count) == reader.remaining() as u64).then_some(())?;
    for _ in 0..count {
        let number = match width {
            2 => read_i16(&mut reader)?,
            4 => read_i32(&mut reader)?,
            8 => read_i64(&mut reader)?,
            _ => return None,
        };
        visit_number(number, visit)?;
    }
    Some(())
}

/// Visits the fields and values of a zipmap.
pub(super) fn zipmap(bytes: &[u8], visit: Visitor<'_>) -> Option<()> {
    let mut reader = Reader::new(bytes);
    reader.u8().ok()?;
    loop {
        let Some(length) = zipmap_length(&mut reader)? else { return reader.is_empty().then_some(()) };
        visit(reader.bytes(length).ok()?)?;
        let length = zipmap_length(&mut reader)??;
        let spare = reader.u8().ok()?;
        visit(reader.bytes(length).ok()?)?;
        reader.bytes(usize::from(spare)).ok()?;
    }
}

/// Reads a zipmap length. The inner `None` marks the end of the map.
fn zipmap_length(reader: &mut Reader<'_>) -> Option<Option<usize>> {
    Some(match reader.u8().ok()? {
        END => None,
        0xFE => Some(reader.u32().ok()? as usize),
        short => Some(usize::from(short)),
    })
}

#[cfg(test)]
mod tests {
    use annulus_base::codec::any_bytes;

    use super::{ListpackWriter, Visitor, intset, listpack, ziplist, zipmap};

    type PackedDecoder = fn(&[u8], Visitor<'_>) -> Option<()>;

    fn elements(decoder: PackedDecoder, bytes: &[u8]) -> Option<Vec<String>> {
        let mut found = Vec::new();
        let walked = decoder(bytes, &mut |element| {
            found.push(String::from_utf8_lossy(element).into_owned());
            Some(())
        });
        walked.map(|()| found)
    }

    const LISTPACK: &[u8] =
        b"\x18\x00\x00\x00\x05\x00\x81a\x02\x05\x01\xdf\xff\x02\xf1\x88\x13\x03\xf2\xa0\x86\x01\x04\xff";
    const ZIPLIST: &[u8] = b"\x18\x00\x00\x00\x13\x00\x00\x00\x04\x00\x00\x01a\x03\xf6\x02\xfe\x9c\x03\xc0\x88\x13\xff";
    const INTSET: &[u8] = b"\x02\x00\x00\x00\x03\x00\x00\x00\xff\xff\x01\x00\x88\x13";
    const ZIPMAP: &[u8] = b"\x02\x02f1\x02\x00v1\x02f2\x03\x01v22_\xff";

    #[test]
    fn all_packed_encodings_decode() {
        assert_eq!(
            elements(ziplist, &with_length(ZIPLIST)),
            Some(vec!["a".into(), "5".into(), "-100".into(), "5000".into()])
        );
        let expected = ["a", "5", "-1", "5000", "100000"].map(String::from).to_vec();
        assert_eq!(elements(listpack, &with_length(LISTPACK)), Some(expected));
        assert_eq!(elements(intset, INTSET), Some(vec!["-1".into(), "1".into(), "5000".into()]));
        let expected = ["f1", "v1", "f2", "v22"].map(String::from).to_vec();
        assert_eq!(elements(zipmap, ZIPMAP), Some(expected));
    }

    #[test]
    fn listpack_round_trips() {
        let mut pack = ListpackWriter::default();
        [&b"a"[..], b"5", b"-1", b"5000", b"100000"].into_iter().for_each(|element| pack.push(element));
        assert_eq!(pack.to_bytes(), with_length(LISTPACK));
        let edges =
            [127, 128, 4095, 4096, 32_767, 32_768, 8_388_607, 8_388_608, 2_147_483_647, 2_147_483_648, i64::MAX];
        let numbers =
            edges.into_iter().flat_map(|number| [number, -number, -number - 1]).map(|number| number.to_string());
        let texts = [0, 63, 64, 120, 126, 4095, 4096, 16_377, 16_378, 70_000].map(|length| "x".repeat(length));
        let elements_given: Vec<String> = numbers.chain(texts).chain(["007".into(), "-0".into()]).collect();
        let mut pack = ListpackWriter::default();
        elements_given.iter().for_each(|element| pack.push(element.as_bytes()));
        assert_eq!(elements(listpack, &pack.to_bytes()), Some(elements_given));
    }

    /// Returns `bytes` with a correct total length in its header.
    fn with_length(bytes: &[u8]) -> Vec<u8> {
        [&(bytes.len() as u32).to_le_bytes()[..], &bytes[4..]].concat()
    }

    #[cfg(feature = "slow-tests")]
    #[test]
    fn arbitrary_bytes_never_panic() {
        for (decoder, sample) in [
            (listpack as PackedDecoder, with_length(LISTPACK)),
            (ziplist, with_length(ZIPLIST)),
            (intset, INTSET.to_vec()),
            (zipmap, ZIPMAP.to_vec()),
        ] {
            any_bytes::check(vec![sample], |bytes| drop(elements(decoder, bytes)));
        }
    }
}
