//! The DUMP payload: one value in Redis's RDB format, followed by a version and a checksum.
//!
//! ```text
//! type u8 (0: string) | value | version u16 LE | CRC-64 of all before it, u64 LE, initial value 0
//! string: length, bytes               length: 00xxxxxx | 01xxxxxx x8 | 0x80 u32 BE | 0x81 u64 BE
//!         0xC0 i8 | 0xC1 i16 LE | 0xC2 i32 LE                              an integer's decimal text
//!         0xC3 packed length, length, packed bytes                         LZF
//! ```
//!
//! Integers and plain strings are written. LZF is read as well. The other types are in `collections.rs` and `modules.rs`.
//! As in Redis, bytes between the value and the footer are ignored.
//!
//! A new encoding always gets a new type code, so any version is read. The version only tells whether the codes are
//! those of Redis or of Valkey.
//!
//! Source: Redis 7.0 `rdb.c`, `cluster.c` (`createDumpPayload`, `verifyDumpPayload`).

use std::borrow::Cow;

use annulus_base::codec::{Reader, crc64_redis, lzf, put_u16, put_u64};
use annulus_base::types::ValueKind;
use annulus_model::causality::ClockSlew;
use annulus_model::collection::Unreadable;
use annulus_resp::{format_i64, parse_i64};

use crate::command::bloom::layout::Filter;
use crate::command::keys::dump::{collections, modules, packed, streams};

pub use crate::command::keys::dump::modules::{module_kind, module_name};

/// The RDB version that Redis 7.0 writes, and the newest that it reads.
const VERSION: u16 = 10;
/// The RDB version of Redis 7.4 and 8.0, which is written for hashes with field TTLs.
const FIELD_TTL_VERSION: u16 = 12;
/// The RDB version of Redis 8.8, from which on a payload may have 0 for a checksum. Redis 8.10 replicates HIMPORT so.
const OPTIONAL_CHECKSUM_VERSION: u16 = 14;
/// The RDB version of Valkey 9.0. In it and in later ones, the type codes from 22 on differ from those of Redis.
pub const VALKEY_VERSION: u16 = 80;
/// A value of a module, such as a JSON document or a Bloom filter.
pub const TYPE_MODULE: u8 = 7;
/// Valkey's hash with field TTLs.
pub const VALKEY_HASH: u8 = 22;
/// The path hash of Valkey 9.2, which has no counterpart here.
pub const VALKEY_PATH_HASH: u8 = 23;
/// The array type of Redis 8.8, which has no counterpart here.
pub const ARRAY: u8 = 28;
/// A template hash of Redis 8.10 that has its field names with it, and its values in a listpack.
pub const TEMPLATE_LISTPACK: u8 = 29;
/// The same with a string for each value.
pub const TEMPLATE_ARRAY: u8 = 31;
/// Precedes the field names of a template hash if they are in a listpack.
pub const PACKED_NAMES: u64 = 0;
/// Precedes them if they are a count and strings.
pub const PLAIN_NAMES: u64 = 1;
/// Precedes the type of a key to which modules have attached metadata, since Redis 8.6.
pub const KEY_METADATA: u8 = 243;
/// Part of RESTORE's error for [`PayloadError::TooLarge`]. Tools of other releases recognise it, so it must not change.
pub const TOO_LARGE_AT_ONCE: &str = "is longer than this node takes at once";
/// Version and checksum.
pub(super) const FOOTER_BYTES: usize = 10;
pub(super) const TYPE_STRING: u8 = 0;
const INT8: u8 = 0xC0;
const INT16: u8 = 0xC1;
const INT32: u8 = 0xC2;
const LZF: u8 = 0xC3;
const LENGTH_32: u8 = 0x80;
const LENGTH_64: u8 = 0x81;

/// Why a payload could not be decoded.
#[derive(Debug, PartialEq, Eq)]
pub enum PayloadError {
    /// It is too short or has a wrong checksum.
    Footer,
    /// The value is malformed.
    Format,
    /// The value has this unsupported type.
    Type(u8),
    /// The value has a type that no known server has, in a version that is newer than theirs.
    UnknownType(u8),
    /// The value would exceed the size limit.
    TooLarge {
        /// Length in bytes.
        bytes: u64,
    },
}

/// Encodes a value as a payload. `slew` converts field expiries to wall-clock time.
///
/// # Errors
/// The bytes are not a valid value of that type.
pub fn encode(kind: ValueKind, value: &[u8], slew: ClockSlew) -> Result<Vec<u8>, Unreadable> {
    let mut out = Vec::with_capacity(value.len() + 10 + FOOTER_BYTES);
    put_value(kind, value, slew, &mut out)?;
    let version = version_of(&out);
    Ok(with_footer(out, version))
}

/// Returns the RDB version for a value whose encoding starts with `start`.
pub(super) fn version_of(start: &[u8]) -> u16 {
    if collections::needs_field_ttl_version(start) { FIELD_TTL_VERSION } else { VERSION }
}

/// Appends the type and the value of a payload.
pub(crate) fn put_value(kind: ValueKind, value: &[u8], slew: ClockSlew, out: &mut Vec<u8>) -> Result<(), Unreadable> {
    match kind {
        ValueKind::String if let Some(filter) = Filter::of_string(value) => {
            modules::put_filter_part(&filter, 0..value.len(), value, out);
        }
        ValueKind::String => {
            out.push(TYPE_STRING);
            put_string(value, out);
        }
        ValueKind::Json => modules::put_json(value, out),
        _ => collections::put(kind, value, slew, out)?,
    }
    Ok(())
}

/// Appends version and checksum to an encoded type and value.
pub fn with_footer(mut body: Vec<u8>, version: u16) -> Vec<u8> {
    put_u16(&mut body, version);
    let checksum = crc64_redis(&body);
    put_u64(&mut body, checksum);
    body
}

/// Appends a string.
pub(super) fn put_string(value: &[u8], out: &mut Vec<u8>) {
    if !put_integer(value, out) {
        put_length(value.len() as u64, out);
        out.extend_from_slice(value);
    }
}

/// Appends the value as an integer if it is the text of one that fits in 32 bits, and returns whether it did.
fn put_integer(value: &[u8], out: &mut Vec<u8>) -> bool {
    let Some(number) = parse_i64(value) else { return false };
    if let Ok(number) = i8::try_from(number) {
        out.push(INT8);
        out.extend_from_slice(&number.to_le_bytes());
    } else if let Ok(number) = i16::try_from(number) {
        out.push(INT16);
        out.extend_from_slice(&number.to_le_bytes());
    } else if let Ok(number) = i32::try_from(number) {
        out.push(INT32);
        out.extend_from_slice(&number.to_le_bytes());
    } else {
        return false;
    }
    true
}

/// Appends a length.
pub fn put_length(length: u64, out: &mut Vec<u8>) {
    if length < 1 << 6 {
        out.push(length as u8);
    } else if length < 1 << 14 {
        out.extend_from_slice(&(length as u16 | 1 << 14).to_be_bytes());
    } else if let Ok(length) = u32::try_from(length) {
        out.push(LENGTH_32);
        out.extend_from_slice(&length.to_be_bytes());
    } else {
        out.push(LENGTH_64);
        out.extend_from_slice(&length.to_be_bytes());
    }
}

/// Returns the data type that a payload declares, or string if it declares no collection or document.
pub fn kind_of(payload: &[u8]) -> ValueKind {
    let reader = &mut Reader::new(payload);
    let kind = match read_type(reader) {
        Ok(TYPE_MODULE) => read_len(reader).ok().and_then(|id| module_kind(id).ok()),
        code => code.ok().and_then(collections::kind_of),
    };
    kind.unwrap_or_default()
}

/// Estimates the work of decoding a payload, in bytes of an uncompressed one.
pub(crate) fn decoding_cost(payload: &[u8]) -> usize {
    let reader = &mut Reader::new(payload);
    let text_bytes = (read_type(reader) == Ok(TYPE_MODULE)).then(|| modules::max_text_bytes(reader)).flatten();
    text_bytes.unwrap_or(0).max(payload.len())
}

/// Reads the length that a string has when it is decompressed.
pub(super) fn read_string_len(reader: &mut Reader<'_>) -> Option<u64> {
    match read_string_header(reader)? {
        StringHeader::Length(bytes) | StringHeader::Lzf { bytes, .. } => Some(bytes),
        StringHeader::Integer(_) => Some(0),
    }
}

/// Whether a payload declares a JSON document or a Bloom filter.
pub(super) fn is_module_value(payload: &[u8]) -> bool {
    let reader = &mut Reader::new(payload);
    read_type(reader) == Ok(TYPE_MODULE) && read_len(reader).is_ok_and(|id| module_kind(id).is_ok())
}

/// Reads the type of a value, skipping any module metadata before it.
fn read_type(reader: &mut Reader<'_>) -> Result<u8, PayloadError> {
    let skip = |reader: &mut Reader<'_>, count| reader.bytes(count).map(drop).map_err(|_| PayloadError::Format);
    let code = reader.u8().map_err(|_| PayloadError::Format)?;
    if code != KEY_METADATA {
        return Ok(code);
    }
    for _ in 0..read_len(reader)? {
        skip(reader, 4)?;
        loop {
            match read_len(reader)? {
                0 => break,
                1 | 2 => read_len(reader).map(drop)?,
                3 => skip(reader, 4)?,
                4 => skip(reader, 8)?,
                5 => match read_string_header(reader).ok_or(PayloadError::Format)? {
                    StringHeader::Integer(_) => {}
                    StringHeader::Length(bytes) | StringHeader::Lzf { packed_bytes: bytes, .. } => {
                        skip(reader, usize::try_from(bytes).unwrap_or(usize::MAX))?;
                    }
                },
                _ => return Err(PayloadError::Format),
            }
        }
    }
    reader.u8().map_err(|_| PayloadError::Format)
}

/// Decodes a payload into a value of at most `limit` bytes.
///
/// # Errors
/// [`PayloadError`]. Nothing larger than `limit` is allocated, whatever the input claims.
pub fn decode(payload: &[u8], (limit, slew): (usize, ClockSlew)) -> Result<(ValueKind, Cow<'_, [u8]>), PayloadError> {
    let (body, version) = verify_footer(payload).ok_or(PayloadError::Footer)?;
    read_value(body, version, (limit, slew))
}

/// Decodes a type and some of a collection's elements, cut from a dump of this version. For a stream, `part` contains
/// only nodes and the result only entries. Field TTLs stay in wall-clock time.
///
/// # Errors
/// [`PayloadError`].
pub fn decode_part(part: &[u8], version: u16, limit: usize) -> Result<(ValueKind, Cow<'_, [u8]>), PayloadError> {
    if kind_of(part) != ValueKind::Stream {
        return read_value(part, version, (limit, ClockSlew::default()));
    }
    let nodes = &mut Reader::new(part.get(1..).unwrap_or_default());
    streams::read_entries(nodes, limit).map(|entries| (ValueKind::Stream, Cow::Owned(entries)))
}

fn read_value(
    body: &[u8],
    version: u16,
    bounds: (usize, ClockSlew),
) -> Result<(ValueKind, Cow<'_, [u8]>), PayloadError> {
    let (mut reader, is_valkey) = (Reader::new(body), version >= VALKEY_VERSION);
    let (kind, value) = match read_type(&mut reader)? {
        TYPE_STRING => return Ok((ValueKind::String, read_string(&mut reader, bounds.0)?)),
        TYPE_MODULE => modules::read(&mut reader, bounds.0)?,
        VALKEY_HASH if is_valkey => (ValueKind::Hash, collections::read_valkey_hash(&mut reader, bounds)?),
        VALKEY_PATH_HASH if is_valkey => return Err(PayloadError::Type(VALKEY_PATH_HASH)),
        code if is_valkey && code > VALKEY_PATH_HASH => return Err(unknown_type(code, version)),
        code @ (1..=6 | 9..=TEMPLATE_LISTPACK | TEMPLATE_ARRAY) => collections::read(code, &mut reader, bounds)?,
        code => return Err(unknown_type(code, version)),
    };
    Ok((kind, Cow::Owned(value)))
}

fn unknown_type(code: u8, version: u16) -> PayloadError {
    if is_newer_version(version) { PayloadError::UnknownType(code) } else { PayloadError::Format }
}

/// Returns whether an RDB version is newer than those of Redis 8.10 and Valkey 9.2, and so may have unknown types.
fn is_newer_version(version: u16) -> bool {
    !matches!(version, 0..=15 | VALKEY_VERSION..=81)
}

/// Returns the number of elements in a listpack, and their encoding as strings. Returns `None` if it is malformed.
pub fn unpack(listpack: &[u8]) -> Option<(u64, Vec<u8>)> {
    let mut count = 0;
    let mut strings = Vec::with_capacity(listpack.len());
    packed::listpack(listpack, &mut |element| {
        count += 1;
        put_string(element, &mut strings);
        Some(())
    })?;
    Some((count, strings))
}

/// Verifies the footer, and returns the payload without it and the version.
pub fn verify_footer(payload: &[u8]) -> Option<(&[u8], u16)> {
    let (body, footer) = payload.split_at_checked(payload.len().checked_sub(FOOTER_BYTES)?)?;
    let mut footer = Reader::new(footer);
    let version = footer.u16().ok()?;
    let checksum = footer.u64().ok()?;
    let is_unchecked = checksum == 0 && version >= OPTIONAL_CHECKSUM_VERSION;
    let (covered, _) = payload.split_at_checked(payload.len().checked_sub(8)?)?;
    (is_unchecked || checksum == crc64_redis(covered)).then_some((body, version))
}

/// Reads a string. A compressed one may not expand beyond `limit`.
pub fn read_string<'a>(reader: &mut Reader<'a>, limit: usize) -> Result<Cow<'a, [u8]>, PayloadError> {
    match read_string_header(reader).ok_or(PayloadError::Format)? {
        StringHeader::Length(bytes) => {
            let bytes = usize::try_from(bytes).map_err(|_| PayloadError::Format)?;
            reader.bytes(bytes).map(Cow::Borrowed).map_err(|_| PayloadError::Format)
        }
        StringHeader::Integer(number) => {
            let mut text = Vec::new();
            format_i64(number, &mut text);
            Ok(Cow::Owned(text))
        }
        StringHeader::Lzf { packed_bytes, bytes } => {
            let packed = usize::try_from(packed_bytes).ok().and_then(|count| reader.bytes(count).ok());
            let packed = packed.ok_or(PayloadError::Format)?;
            let length = usize::try_from(bytes).ok().filter(|bytes| *bytes <= limit);
            let length = length.ok_or(PayloadError::TooLarge { bytes })?;
            lzf::decompress(packed, length).map(Cow::Owned).ok_or(PayloadError::Format)
        }
    }
}

/// The header of an encoded string.
enum StringHeader {
    Length(u64),
    Integer(i64),
    Lzf { packed_bytes: u64, bytes: u64 },
}

fn read_string_header(reader: &mut Reader<'_>) -> Option<StringHeader> {
    Some(match reader.u8().ok()? {
        INT8 => StringHeader::Integer(i64::from(i8::from_le_bytes(reader.array().ok()?))),
        INT16 => StringHeader::Integer(i64::from(i16::from_le_bytes(reader.array().ok()?))),
        INT32 => StringHeader::Integer(i64::from(i32::from_le_bytes(reader.array().ok()?))),
        LZF => {
            let first = reader.u8().ok()?;
            let packed_bytes = read_len_after(first, reader)?;
            let first = reader.u8().ok()?;
            StringHeader::Lzf { packed_bytes, bytes: read_len_after(first, reader)? }
        }
        first => StringHeader::Length(read_len_after(first, reader)?),
    })
}

/// Reads a length.
pub fn read_len(reader: &mut Reader<'_>) -> Result<u64, PayloadError> {
    let first = reader.u8().map_err(|_| PayloadError::Format)?;
    read_len_after(first, reader).ok_or(PayloadError::Format)
}

/// Reads the rest of a length whose first byte is `first`.
fn read_len_after(first: u8, reader: &mut Reader<'_>) -> Option<u64> {
    Some(match first {
        0..=0x3F => u64::from(first),
        0x40..=0x7F => u64::from(u16::from_be_bytes([first & 0x3F, reader.u8().ok()?])),
        LENGTH_32 => u64::from(u32::from_be_bytes(reader.array().ok()?)),
        LENGTH_64 => u64::from_be_bytes(reader.array().ok()?),
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use std::borrow::Cow;

    use annulus_base::codec::{crc64_redis, put_u16, put_u64};
    use annulus_base::types::ValueKind;
    use annulus_model::causality::ClockSlew;
    use annulus_model::collection::{Hash, Unreadable};
    use proptest::prelude::{any, proptest};

    use super::{FIELD_TTL_VERSION, FOOTER_BYTES, PayloadError, VERSION, verify_footer};

    const LIMIT: usize = 1 << 20;

    fn decode(payload: &[u8], limit: usize) -> Result<Cow<'_, [u8]>, PayloadError> {
        super::decode(payload, (limit, ClockSlew::default())).map(|(_, value)| value)
    }

    fn encode(kind: ValueKind, value: &[u8]) -> Result<Vec<u8>, Unreadable> {
        super::encode(kind, value, ClockSlew::default())
    }

    fn payload_of(body: &[u8], version: u16) -> Vec<u8> {
        let mut payload = body.to_vec();
        put_u16(&mut payload, version);
        let checksum = crc64_redis(&payload);
        put_u64(&mut payload, checksum);
        payload
    }

    #[test]
    fn values_are_encoded_as_redis_does() {
        let long = "x".repeat(70_000);
        for (value, head) in [
            ("", &[0, 0][..]),
            ("12", &[0, 0xC0, 12]),
            ("-128", &[0, 0xC0, 0x80]),
            ("-129", &[0, 0xC1, 0x7F, 0xFF]),
            ("70000", &[0, 0xC2, 0x70, 0x11, 1, 0]),
            ("3000000000", &[0, 10, b'3']),
            ("01", &[0, 2, b'0', b'1']),
            (&long[..63], &[0, 63, b'x']),
            (&long[..64], &[0, 0x40, 64, b'x']),
            (&long[..16_383], &[0, 0x7F, 0xFF, b'x']),
            (&long[..16_384], &[0, 0x80, 0, 0, 0x40, 0, b'x']),
            (&long, &[0, 0x80, 0, 1, 0x11, 0x70, b'x']),
        ] {
            let payload = encode(ValueKind::String, value.as_bytes()).expect("a string is always one");
            assert!(payload.starts_with(head), "{:?}", payload.get(..20));
            assert_eq!(decode(&payload, LIMIT).as_deref(), Ok(value.as_bytes()));
        }
    }

    /// The DUMP of 100 times the letter x, from Redis 7.0.15.
    const FROM_REDIS: &[u8] = b"\x00\xc3\x09\x40\x64\x01xx\xe0\x57\x00\x01xx\x0a\x00\x5d\xb7\xf6\x63\xbb\x08\x62\x5f";

    #[test]
    fn lzf_strings_from_redis_are_read() {
        assert_eq!(decode(FROM_REDIS, LIMIT).as_deref(), Ok(&[b'x'; 100][..]));
        assert_eq!(decode(FROM_REDIS, 99), Err(PayloadError::TooLarge { bytes: 100 }));
    }

    /// Compares packed collections dumped by Redis 7.0.15 with their plain encoding.
    #[test]
    fn collections_of_redis_are_read() {
        for (packed, plain) in PACKED {
            let given = (LIMIT, ClockSlew::default());
            let (kind, value) = super::decode(packed, given).unwrap_or_else(|error| panic!("{error:?} {packed:?}"));
            let encoded = encode(kind, &value).expect("what was read is whole");
            assert_eq!(encoded.get(..encoded.len() - FOOTER_BYTES), Some(*plain));
            assert_eq!(super::decode(&encoded, given), Ok((kind, value)));
        }
    }

    const PACKED: &[(&[u8], &[u8])] = &[
        (
            b"\x12\x01\x02\x18\x18\x00\x00\x00\x05\x00\x81a\x02\x05\x01\xdf\xff\x02\xf1\x88\x13\x03\xf2\xa0\x86\x01\x04\xff\x0a\x00\x81\xf4\xbb1\xc7\x98\xf4\x87",
            b"\x01\x05\x01a\xc0\x05\xc0\xff\xc1\x88\x13\xc2\xa0\x86\x01\x00",
        ),
        (
            b"\x0b\x0e\x02\x00\x00\x00\x03\x00\x00\x00\xff\xff\x01\x00\x88\x13\x0a\x00\x96\x82\x19\x14\x02#PZ",
            b"\x02\x03\xc0\xff\xc0\x01\xc1\x88\x13",
        ),
        (
            b"\x10\x16\x16\x00\x00\x00\x04\x00\x82f1\x03\x82v1\x03\x82f2\x03\xde\xd4\x02\xff\x0a\x00\xb1\x08/`0\xc4\x933",
            b"\x04\x02\x02f1\x02v1\x02f2\xc1\xd4\xfe",
        ),
        (
            b"\x11**\x00\x00\x00\x08\x00\x81c\x02\x84-inf\x05\x81a\x02\x831.5\x04\x81b\x02\x02\x01\x81d\x02\xf4\x00\x00\x8a]xEc\x01\x09\xff\x0a\x00\x14\xae\xdfr\xa4\x00Y\xb3",
            b"\x05\x04\x01c\x00\x00\x00\x00\x00\x00\xf0\xff\x01a\x00\x00\x00\x00\x00\x00\xf8?\x01b\x00\x00\x00\x00\x00\x00\x00@\x01d\x00\xa0\xd8\x85W4vC",
        ),
        (
            b"\x02\x01\x01a\x0a\x00b\x96\xe9~D\xd2\x1am",
            b"\x02\x01\x01a",
        ),
    ];

    fn hash_expiries(value: &[u8]) -> Vec<Option<u64>> {
        Hash::decode_or_empty(Some(value))
            .expect("a hash")
            .elements()
            .map(|field| field.expect("a field").expiry)
            .collect()
    }

    /// One field that expires in 2100 and one without TTL, as written by Redis 7.4 and by its release candidates.
    #[test]
    fn fields_keep_their_expiry() {
        const AT: &[u8; 8] = b"\0\xd8\xc3\x2c\xbb\x03\0\0";
        const PACKED: &[u8] =
            b"\x1d\x1d\0\0\0\x06\0\x81a\x02\x01\x01\xf4\0\xd8\xc3\x2c\xbb\x03\0\0\x09\x81b\x02\x02\x01\0\x01\xff";
        let ahead = ClockSlew::new(1_800_000_000_000, 1_900_000_000_000);
        let plain = [&b"\x18"[..], AT, b"\x02\x01\x01a\xc0\x01\0\x01b\xc0\x02"].concat();
        let absolute = b"\x16\x02\x81\0\0\x03\xbb\x2c\xc3\xd8\0\x01a\xc0\x01\0\x01b\xc0\x02";
        for body in [&plain[..], absolute, &[b"\x19", &AT[..], PACKED].concat(), &[b"\x17", PACKED].concat()] {
            let payload = payload_of(body, FIELD_TTL_VERSION);
            let read = |slew| super::decode(&payload, (LIMIT, slew)).map(|(_, value)| value.into_owned());
            let value = read(ClockSlew::default()).unwrap_or_else(|error| panic!("{error:?} {body:?}"));
            assert_eq!(encode(ValueKind::Hash, &value), Ok(payload_of(&plain, FIELD_TTL_VERSION)), "{body:?}");
            let expiries = read(ahead).map(|value| hash_expiries(&value));
            assert_eq!(expiries, Ok(vec![Some(ahead.to_node_ms(4_102_444_800_000)), None]), "{body:?}");
        }
    }

    #[test]
    fn invalid_payloads_are_rejected() {
        let good = encode(ValueKind::String, b"hello").expect("a string is always one");
        for version in [1, 9, 10, 11, 12, 13, 14, 15, 79, 80, 81, 82] {
            assert_eq!(decode(&payload_of(b"\0\x02hi", version), LIMIT).as_deref(), Ok(&b"hi"[..]));
        }
        assert_eq!(decode(&good[..FOOTER_BYTES - 1], LIMIT), Err(PayloadError::Footer));
        for index in 0..good.len() {
            let mut bad = good.clone();
            bad[index] ^= 1;
            assert_eq!(decode(&bad, LIMIT), Err(PayloadError::Footer), "byte {index}");
        }
        for (body, error) in [
            (&b""[..], PayloadError::Format),
            (b"\x07\x01\x01a\x01b", PayloadError::Type(7)),
            (b"\x0f\x01\x01a\x01b", PayloadError::Format),
            (b"\x04\x02\x01a\x01b\x01a\x01c", PayloadError::Format),
            (b"\x02\x00", PayloadError::Format),
            (b"\x08\x00", PayloadError::Format),
            (b"\xff\x00", PayloadError::Format),
            (b"\0", PayloadError::Format),
            (b"\0\x05hell", PayloadError::Format),
            (b"\0\x82\x01", PayloadError::Format),
            (b"\0\xc4\x01", PayloadError::Format),
            (b"\0\xc1\x01", PayloadError::Format),
            (b"\0\x81\xff\xff\xff\xff\xff\xff\xff\xffx", PayloadError::Format),
            (b"\0\xc3\x01\x81\xff\xff\xff\xff\xff\xff\xff\xffx", PayloadError::TooLarge { bytes: u64::MAX }),
            (b"\0\xc3\x02\x03\x20\x00", PayloadError::Format),
            (b"\0\xc3\x00\x00", PayloadError::Format),
        ] {
            assert_eq!(decode(&payload_of(body, VERSION), LIMIT), Err(error), "{body:?}");
        }
    }

    #[test]
    fn bytes_after_the_value_are_ignored() {
        assert_eq!(decode(&payload_of(b"\0\x02hi and more", VERSION), LIMIT).as_deref(), Ok(&b"hi"[..]));
    }

    proptest! {
        #[test]
        fn arbitrary_bytes_never_panic(body in proptest::collection::vec(any::<u8>(), 0..60), kind in 0xC0u8..0xC5) {
            let payload = payload_of(&[&[0, kind], &body[..]].concat(), VERSION);
            assert!(verify_footer(&payload).is_some());
            if let Ok(value) = decode(&payload, 1000) {
                assert!(value.len() <= 1000);
            }
        }
    }
}
