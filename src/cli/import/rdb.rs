//! A streaming parser for the RDB dump files of Redis and Valkey.
//!
//! ```text
//! REDIS + 4 digits, or VALKEY + 3 digits (version) | item .. | 255 (end) | CRC-64, or 0 (since version 5)
//! 254 database | 251 table sizes | 250 auxiliary field | 244 slot sizes | 245 function library | 247 module data
//! 243 in Valkey: name and slot ranges of a migration to this server | 242 in Redis: a template of hashes
//! key: [253 expiry in seconds, 252 in milliseconds] | [248 idle time] | [249 frequency]
//!      | [243 in Redis: module metadata] | type | key | value
//! ```
//!
//! Values are only scanned for their end here. Small ones become the payload of a RESTORE; `large` reads the others
//! again. A dump of any version is read, up to the first unknown type or opcode.
//!
//! Source: Redis 7.0 `rdb.c`; for later versions, dumps from the real servers and third-party descriptions.

use std::io;
use std::ops::RangeInclusive;
use std::sync::Arc;

use annulus_base::codec::crc64_redis;
use annulus_base::types::{SLOTS, ValueKind, hash_slot};
use annulus_frontend::command::payload::{
    ARRAY, KEY_METADATA, TYPE_MODULE, VALKEY_HASH, VALKEY_PATH_HASH, VALKEY_VERSION, kind_of, module_kind, module_name,
    with_footer,
};
use annulus_resp::parse_i64;

use crate::import::error::RdbError;
use crate::import::large::{LargeValue, PIECE_BYTES};
use crate::import::origin::DumpOrigin;
use crate::import::reader::{RdbReader, ReadAt};
use crate::import::templates::{self, Templates};
use crate::import::{VALUE_BYTES, display_key};

const FIRST_CHECKSUM_VERSION: u16 = 5;
/// Nodes of release 0.4.0 refuse a payload of a later Redis version. None of the later types is sent.
const LAST_PAYLOAD_VERSION: u16 = 14;
/// Opcodes count down from 255, and types up from 0.
const FIRST_OPCODE: u8 = 200;
const PLAIN_HASH: u8 = 4;
/// The hex digits that end a diskless transfer. `redis-cli --rdb -` cannot remove them from its output.
const TRANSFER_MARK_BYTES: usize = 40;
/// Longer keys are refused.
const MAX_KEY_BYTES: u64 = 1 << 20;
const MAX_LIBRARY_BYTES: u64 = 32 << 20;
/// Longer auxiliary fields are skipped.
const MAX_AUXILIARY_BYTES: u64 = 64;
/// Valkey's record of a slot migration.
const SLOT_IMPORT: u8 = 243;

/// A dump file that is being parsed.
pub(super) struct RdbParser {
    bytes: RdbReader,
    /// The version of the payloads, which is [`VALKEY_VERSION`] for all of Valkey's own.
    version: u16,
    limit: usize,
    templates: Templates,
    /// What the items so far say about the dump.
    pub(super) origin: DumpOrigin,
    /// Slots that were being migrated to the server. Its keys in them are incomplete copies.
    migrating: Vec<RangeInclusive<u64>>,
    /// In a snapshot for a replica, the database in which the replication stream continues.
    pub(super) stream_database: u64,
}

/// One item of a dump.
pub(super) enum RdbItem {
    /// The keys of this database follow.
    Database(u64),
    Pair(RdbPair),
    /// The source code of a function library.
    Library(Vec<u8>),
    /// A description of content that is not imported.
    Skipped(String),
    End,
}

/// A key with its value.
pub(crate) struct RdbPair {
    pub(super) key: Vec<u8>,
    /// The expiry time in milliseconds since the Unix epoch.
    pub(super) expiry: Option<i64>,
    /// Bytes of the value in the dump's format, without compression.
    pub(crate) size: u64,
    pub(super) value: RdbValue,
}

/// How a value is sent to the node.
pub(super) enum RdbValue {
    /// A ready RESTORE payload.
    Payload(Vec<u8>),
    Large(Box<LargeValue>),
    /// The value is not sent, for this reason.
    Refused(String),
}

impl RdbValue {
    pub(super) fn is_hash(&self) -> bool {
        match self {
            RdbValue::Payload(payload) => kind_of(payload) == ValueKind::Hash,
            RdbValue::Large(large) => large.is_hash(),
            RdbValue::Refused(_) => false,
        }
    }
}

impl RdbPair {
    /// Builds a pair from a type byte and a value of this RDB version.
    pub(crate) fn from_bytes(key: Vec<u8>, expiry: Option<i64>, value: Vec<u8>, version: u16) -> RdbPair {
        RdbPair { key, expiry, size: value.len() as u64, value: RdbValue::Payload(with_footer(value, version)) }
    }

    /// Like [`RdbPair::from_bytes`], but a large value is read only while it is sent.
    pub(crate) fn from_source(
        key: Vec<u8>,
        expiry: Option<i64>,
        (source, size): (Arc<dyn ReadAt>, u64),
        version: u16,
    ) -> io::Result<RdbPair> {
        let is_small = size <= VALUE_BYTES as u64;
        let mut start = vec![0; if is_small { size as usize } else { 1 }];
        source.read_at(&mut start, 0)?;
        if is_small {
            return Ok(RdbPair::from_bytes(key, expiry, start, version));
        }
        Ok(RdbPair::from_large(key, expiry, LargeValue::of_source(source, size, start[0], version), size))
    }

    pub(crate) fn from_large(key: Vec<u8>, expiry: Option<i64>, value: LargeValue, size: u64) -> RdbPair {
        RdbPair { key, expiry, size, value: RdbValue::Large(Box::new(value)) }
    }
}

impl RdbParser {
    /// Starts parsing a dump. Values of at most `limit` uncompressed bytes are returned as payloads.
    pub(super) fn new(mut bytes: RdbReader, limit: usize) -> Result<RdbParser, RdbError> {
        let head = bytes.array::<9>().map_err(|error| match error {
            RdbError::Truncated { .. } => RdbError::NotRdb,
            error => error,
        })?;
        if head.starts_with(b"VCS") {
            return Err(RdbError::Compressed);
        }
        let digits = head.strip_prefix(b"VALKEY").or(head.strip_prefix(b"REDIS")).ok_or(RdbError::NotRdb)?;
        let version: u16 = String::from_utf8_lossy(digits).parse().map_err(|_| RdbError::NotRdb)?;
        Ok(RdbParser::after_header(bytes, version, head.starts_with(b"VALKEY"), limit))
    }

    fn after_header(bytes: RdbReader, version: u16, is_valkey: bool, limit: usize) -> RdbParser {
        RdbParser {
            bytes,
            version: if is_valkey { VALKEY_VERSION } else { version.min(LAST_PAYLOAD_VERSION) },
            limit,
            templates: Templates::default(),
            origin: DumpOrigin::new(version),
            migrating: Vec::new(),
            stream_database: 0,
        }
    }

    /// Parses a reply to DUMP: `[243 module metadata] | type | value | version | CRC-64`.
    pub(super) fn parse_payload(key: Vec<u8>, expiry: Option<i64>, payload: Vec<u8>) -> Result<RdbItem, RdbError> {
        let truncated = || RdbError::Truncated { bytes: payload.len() as u64 };
        let (checked, checksum) = payload.split_last_chunk::<8>().ok_or_else(truncated)?;
        let (body, version) = checked.split_last_chunk::<2>().ok_or_else(truncated)?;
        let version = u16::from_le_bytes(*version);
        if ![0, crc64_redis(checked)].contains(&u64::from_le_bytes(*checksum)) {
            return Err(RdbError::Checksum);
        }
        let size = body.len() as u64;
        let mut bytes = RdbReader::new(Arc::new(payload), size, 0);
        let mut code = bytes.u8()?;
        if code == KEY_METADATA {
            skip_key_metadata(&mut bytes)?;
            code = bytes.u8()?;
        }
        let mut parser = RdbParser::after_header(bytes, version, version >= VALKEY_VERSION, VALUE_BYTES);
        // Unlike in a file, the end of the value is known without parsing it.
        let why = match parser.pair((key.len() as u64 <= MAX_KEY_BYTES).then(|| key.clone()), code, expiry) {
            Err(RdbError::UnknownType { code, .. }) => format!("values of the unknown type {code} are not supported"),
            Err(RdbError::Module { module, .. }) => format!("values of the module {module} are not supported"),
            parsed => return parsed,
        };
        Ok(RdbItem::Pair(RdbPair { key, expiry, size, value: RdbValue::Refused(why) }))
    }

    /// Returns how much of the file has been read, in percent.
    pub(super) fn percent(&self) -> u64 {
        self.bytes.offset() * 100 / self.bytes.size().max(1)
    }

    /// Parses the next item.
    pub(super) fn next(&mut self) -> Result<RdbItem, RdbError> {
        let (bytes, mut expiry) = (&mut self.bytes, None);
        loop {
            match bytes.u8()? {
                255 => return self.end().map(|()| RdbItem::End),
                254 => return bytes.read_length().map(RdbItem::Database),
                253 => expiry = Some(i64::from(i32::from_le_bytes(bytes.array()?)) * 1000),
                252 => expiry = Some(i64::from_le_bytes(bytes.array()?)),
                251 => bytes.skip_lengths(2)?,
                250 => {
                    let name = bytes.read_string(MAX_AUXILIARY_BYTES)?.unwrap_or_default();
                    let value = bytes.read_string(MAX_AUXILIARY_BYTES)?.unwrap_or_default();
                    self.origin.note_field(&name, &value);
                    if name == b"repl-stream-db" {
                        self.stream_database = parse_i64(&value).map_or(0, |number| number.max(0) as u64);
                    }
                }
                249 => bytes.skip(1)?,
                248 => bytes.skip_lengths(1)?,
                247 => {
                    let module = module_name(bytes.read_length()?);
                    bytes.skip_lengths(2)?;
                    skip_module(bytes)?;
                    return Ok(RdbItem::Skipped(format!("auxiliary data of module {module}")));
                }
                245 => {
                    let code = bytes.read_string(MAX_LIBRARY_BYTES)?;
                    return code.map(RdbItem::Library).ok_or_else(|| bytes.corrupt("a function library exceeds 32 MB"));
                }
                244 => {
                    self.origin.note_slot_sizes();
                    bytes.skip_lengths(3)?;
                }
                SLOT_IMPORT if self.version == VALKEY_VERSION => {
                    bytes.skip_string()?;
                    for _ in 0..bytes.read_length()? {
                        if self.migrating.len() >= usize::from(SLOTS) {
                            return Err(bytes.corrupt("more slot ranges than slots"));
                        }
                        self.migrating.push(bytes.read_length()?..=bytes.read_length()?);
                    }
                }
                KEY_METADATA => skip_key_metadata(bytes)?,
                templates::OPCODE if self.version != VALKEY_VERSION => self.templates.read(bytes)?,
                code @ FIRST_OPCODE.. => return Err(RdbError::UnknownOpcode { code, at: bytes.offset() - 1 }),
                code => {
                    let key = bytes.read_string(MAX_KEY_BYTES)?;
                    return self.pair(key, code, expiry);
                }
            }
        }
    }

    /// Parses the value of `key`, which is `None` if it is too long.
    fn pair(&mut self, key: Option<Vec<u8>>, code: u8, expiry: Option<i64>) -> Result<RdbItem, RdbError> {
        let is_key_too_long = key.is_none();
        let key = key.unwrap_or_else(|| b"(a key of more than 1 MB)".to_vec());
        let (size, mut value) = self.value(&key, code)?;
        if is_key_too_long {
            value = RdbValue::Refused(format!("the key is longer than {MAX_KEY_BYTES} bytes"));
        }
        if self.migrating.iter().any(|slots| slots.contains(&u64::from(hash_slot(&key).0))) {
            let what = "keys of slots that were being migrated to this server; import the dump of their owner";
            return Ok(RdbItem::Skipped(what.to_owned()));
        }
        Ok(RdbItem::Pair(RdbPair { key, expiry, size, value }))
    }

    /// Parses a value of the type `code`, and returns it with its uncompressed size.
    fn value(&mut self, key: &[u8], code: u8) -> Result<(u64, RdbValue), RdbError> {
        let bytes = &mut self.bytes;
        let is_valkey = self.version == VALKEY_VERSION;
        let last_type = if is_valkey { VALKEY_PATH_HASH } else { templates::LAST_TYPE };
        if code == 8 || code > last_type {
            return Err(RdbError::UnknownType { key: display_key(key), code, at: bytes.offset() });
        }
        let start = bytes.uncompressed_offset();
        let why = match code {
            6 => return Err(RdbError::Module { module: module_name(bytes.read_length()?), key: display_key(key) }),
            TYPE_MODULE => {
                let offset = bytes.offset();
                bytes.start_capture(&[code], self.limit);
                let kind = module_kind(bytes.read_length()?);
                skip_module(bytes)?;
                match kind {
                    Ok(_) => return Ok(scanned_value(bytes, offset, start, code, self.version, self.limit)),
                    Err(why) => {
                        bytes.captured();
                        why
                    }
                }
            }
            VALKEY_PATH_HASH if is_valkey => {
                skip_path_hash(bytes).map(|()| "path hashes are not supported".to_owned())?
            }
            ARRAY => skip_array(bytes).map(|()| "arrays are not supported".to_owned())?,
            templates::FIRST_TYPE.. => match self.templates.plain_hash(bytes, code)? {
                Some(mut hash) => return scan_value(&mut hash, PLAIN_HASH, self.version, self.limit),
                None => format!("its listpack exceeds the read limit ({PIECE_BYTES})"),
            },
            _ => return scan_value(bytes, code, self.version, self.limit),
        };
        Ok((bytes.uncompressed_offset() - start, RdbValue::Refused(why)))
    }

    /// Verifies the checksum and that no data follows it.
    fn end(&mut self) -> Result<(), RdbError> {
        let is_checked = self.version >= FIRST_CHECKSUM_VERSION;
        let checksum = self.bytes.checksum();
        let found = if is_checked { u64::from_le_bytes(self.bytes.array()?) } else { 0 };
        if found != 0 && found != checksum {
            return Err(RdbError::Checksum);
        }
        let left = self.bytes.size() - self.bytes.offset();
        if left == 0 {
            return Ok(());
        }
        if matches!(self.bytes.at(self.bytes.offset()).u8()?, b'*' | b'#') {
            return Err(RdbError::AppendOnly);
        }
        let is_mark = left == TRANSFER_MARK_BYTES as u64
            && self.bytes.array::<TRANSFER_MARK_BYTES>()?.iter().all(u8::is_ascii_hexdigit);
        if is_mark { Ok(()) } else { Err(RdbError::TrailingData { bytes: left }) }
    }
}

/// Returns whether the type code is that of a stream.
pub(super) fn is_stream(code: u8) -> bool {
    matches!(code, 15 | 19 | 21 | 26 | 27)
}

/// Returns whether the type code is that of a hash with field TTLs, in Redis or Valkey.
pub(super) fn has_field_ttls(code: u8) -> bool {
    matches!(code, 22..=25)
}

/// Returns whether a value of this type is a count followed by that many items: elements, or nodes of several elements.
pub(super) fn has_items(code: u8) -> bool {
    is_stream(code) || matches!(code, 1..=5 | 14 | 18 | 22 | 24)
}

/// Returns the number of bytes before a value's count or string. They store the earliest expiry of a hash's fields.
pub(super) fn prefix_bytes(code: u8) -> u64 {
    if matches!(code, 24 | 25) { 8 } else { 0 }
}

/// Scans a value of the type `code`. Returns its uncompressed size, and a payload if that is below `limit`.
fn scan_value(bytes: &mut RdbReader, code: u8, version: u16, limit: usize) -> Result<(u64, RdbValue), RdbError> {
    let offset = bytes.offset();
    let start = bytes.uncompressed_offset();
    bytes.start_capture(&[code], limit);
    skip_value(bytes, code, version)?;
    Ok(scanned_value(bytes, offset, start, code, version, limit))
}

/// Ends the capture of a value that began at `offset`, and at the uncompressed offset `start`.
fn scanned_value(
    bytes: &mut RdbReader,
    offset: u64,
    start: u64,
    code: u8,
    version: u16,
    limit: usize,
) -> (u64, RdbValue) {
    let size = bytes.uncompressed_offset() - start;
    let value = match bytes.captured() {
        Some(body) if size < limit as u64 => RdbValue::Payload(with_footer(body, version)),
        _ => RdbValue::Large(Box::new(LargeValue::new(bytes.at(offset), bytes.offset() - offset, code, version))),
    };
    (size, value)
}

/// Skips a value of the type `code`.
fn skip_value(bytes: &mut RdbReader, code: u8, version: u16) -> Result<(), RdbError> {
    bytes.skip(prefix_bytes(code))?;
    if !has_items(code) {
        return bytes.skip_string();
    }
    for _ in 0..bytes.read_length()? {
        skip_element(bytes, code, version)?;
    }
    if is_stream(code) {
        bytes.skip_lengths(stream_counters(code))?;
        skip_groups(bytes, code)?;
        skip_producers(bytes, code)?;
    }
    Ok(())
}

/// Skips one item of a value that [`has_items`].
pub(super) fn skip_element(bytes: &mut RdbReader, code: u8, version: u16) -> Result<(), RdbError> {
    if code == VALKEY_HASH && version == VALKEY_VERSION {
        bytes.skip_string()?;
        bytes.skip_string()?;
        return bytes.skip(8);
    }
    if matches!(code, 18 | 22 | 24) {
        bytes.skip_lengths(1)?;
    }
    bytes.skip_string()?;
    match code {
        // A score as text. Three length values stand for NaN and the infinities.
        3 => match bytes.u8()? {
            253..=255 => Ok(()),
            length => bytes.skip(u64::from(length)),
        },
        4 | 22 | 24 => bytes.skip_string(),
        5 => bytes.skip(8),
        _ if is_stream(code) => bytes.skip_string(),
        _ => Ok(()),
    }
}

/// Returns how many numbers lie between a stream's nodes and its groups: the entry count and last id, and since 7.0 the
/// first id, the greatest deleted id and the number of entries ever added.
pub(super) fn stream_counters(code: u8) -> usize {
    if code == 15 { 3 } else { 8 }
}

/// Skips the consumer groups of a stream.
pub(super) fn skip_groups(bytes: &mut RdbReader, code: u8) -> Result<(), RdbError> {
    let skip_ids = |bytes: &mut RdbReader| bytes.read_length().and_then(|count| bytes.skip(count.saturating_mul(16)));
    for _ in 0..bytes.read_length()? {
        bytes.skip_string()?;
        bytes.skip_lengths(if code == 15 { 2 } else { 3 })?;
        for _ in 0..bytes.read_length()? {
            bytes.skip(16 + 8)?;
            bytes.skip_lengths(1)?;
        }
        for _ in 0..bytes.read_length()? {
            bytes.skip_string()?;
            bytes.skip(if code >= 21 { 16 } else { 8 })?;
            skip_ids(bytes)?;
        }
        if code >= 27 {
            skip_ids(bytes)?;
        }
    }
    Ok(())
}

/// Skips the state that Redis 8.6 stores for XADD IDMP: two settings, each producer's messages with their ids, and two
/// counters.
fn skip_producers(bytes: &mut RdbReader, code: u8) -> Result<(), RdbError> {
    if code < 26 {
        return Ok(());
    }
    bytes.skip_lengths(2)?;
    for _ in 0..bytes.read_length()? {
        bytes.skip_string()?;
        for _ in 0..bytes.read_length()? {
            bytes.skip_string()?;
            bytes.skip_lengths(2)?;
        }
    }
    bytes.skip_lengths(2)
}

/// Skips an array: count, optional insert position, and for each element its index, a tag and a string or a number.
fn skip_array(bytes: &mut RdbReader) -> Result<(), RdbError> {
    let count = bytes.read_length()?;
    if bytes.read_length()? != 0 {
        bytes.skip_lengths(1)?;
    }
    for _ in 0..count {
        bytes.skip_lengths(1)?;
        match bytes.read_length()? {
            0 | 3 => bytes.skip_string()?,
            1 | 2 => bytes.skip(8)?,
            _ => return Err(bytes.corrupt("unknown array element type")),
        }
    }
    Ok(())
}

/// Skips a path hash: a count, and for each path its name, a count, and fields with their values.
fn skip_path_hash(bytes: &mut RdbReader) -> Result<(), RdbError> {
    for _ in 0..bytes.read_length()? {
        bytes.skip_string()?;
        let fields = bytes.read_length()?;
        bytes.skip_strings(fields.saturating_mul(2))?;
    }
    Ok(())
}

fn skip_key_metadata(bytes: &mut RdbReader) -> Result<(), RdbError> {
    for _ in 0..bytes.read_length()? {
        bytes.skip(4)?;
        skip_module(bytes)?;
    }
    Ok(())
}

/// Skips module data: a sequence of tagged fields that ends with the tag 0.
fn skip_module(bytes: &mut RdbReader) -> Result<(), RdbError> {
    loop {
        match bytes.read_length()? {
            0 => return Ok(()),
            1 | 2 => bytes.skip_lengths(1)?,
            3 => bytes.skip(4)?,
            4 => bytes.skip(8)?,
            5 => bytes.skip_string()?,
            _ => return Err(bytes.corrupt("invalid module opcode")),
        }
    }
}

#[cfg(test)]
mod tests {
    use annulus_base::codec::crc64_redis;

    use super::{RdbItem, RdbParser, RdbValue};
    use crate::import::reader::RdbReader;

    const LIMIT: usize = 100;

    /// Parses a file with these bytes. Returns its items, keys with their payload lengths, or the error.
    fn parse_all(bytes: &[u8]) -> Result<Vec<String>, String> {
        let mut dump =
            RdbParser::new(RdbReader::from_bytes(bytes.to_vec()), LIMIT).map_err(|error| error.to_string())?;
        let mut found = Vec::new();
        loop {
            found.push(match dump.next().map_err(|error| error.to_string())? {
                RdbItem::Database(number) => format!("database {number}"),
                RdbItem::Skipped(what) => what,
                RdbItem::Library(code) => format!("library {}", code.escape_ascii()),
                RdbItem::Pair(pair) => {
                    let key = String::from_utf8_lossy(&pair.key).into_owned();
                    let length = if let RdbValue::Payload(payload) = pair.value { Some(payload.len()) } else { None };
                    format!("{key} {:?} {length:?}", pair.expiry)
                }
                RdbItem::End => return Ok(found),
            });
        }
    }

    fn build_dump(version: &[u8], parts: &[&[u8]]) -> Vec<u8> {
        let mut bytes = [b"REDIS", version, &parts.concat(), b"\xff"].concat();
        let checksum = crc64_redis(&bytes);
        bytes.extend_from_slice(&checksum.to_le_bytes());
        bytes
    }

    const AUX: &[u8] = b"\xfa\x09redis-ver\x067.0.15\xfa\x05ctime\xc2\x01\x02\x03\x04";

    #[test]
    fn every_item_kind_is_parsed() {
        let soon = [&b"\xfc"[..], &77i64.to_le_bytes(), b"\xf8\x05\0\x01a\x01x"].concat();
        let long = [&b"\0\xc0\x07\x40\x96"[..], &[b'x'; 150]].concat();
        let module = [&b"\xf7\x81"[..], &(8u64 << 58 | 3).to_be_bytes(), b"\x02\x01\x05\x01x\x02\x07\0"].concat();
        let dump = build_dump(
            b"0010",
            &[
                AUX,
                b"\xf5\x03lua",
                &module,
                b"\xfe\x03\xfb\x02\x01",
                &soon,
                b"\xfd\x02\0\0\0\x04\x01h\x01\x01f\xc0\x05",
                &long,
            ],
        );
        let found = parse_all(&dump).expect("a dump");
        let expected = [
            "library lua",
            "auxiliary data of module IAAAAAAAA",
            "database 3",
            "a Some(77) Some(13)",
            "h Some(2000) Some(16)",
            "7 None None",
        ];
        assert_eq!(found, expected);
    }

    #[test]
    fn invalid_or_truncated_dump_is_refused() {
        let pairs: [&[u8]; 2] = [AUX, b"\xfe\0\0\x01a\x01x"];
        let dump = build_dump(b"0010", &pairs);
        for end in 0..dump.len() {
            let reported = parse_all(&dump[..end]).expect_err("truncated");
            let expected = if end < 9 { "is not an RDB file" } else { "is truncated" };
            assert!(reported.starts_with(expected), "{end}: {reported}");
        }
        let mut damaged = dump.clone();
        damaged[dump.len() - 10] ^= 1;
        let unchecked = [&dump[..dump.len() - 8], &[0; 8]].concat();
        assert_eq!(parse_all(&unchecked).map(|found| found.len()), Ok(2), "a checksum of 0 is none");
        for (bytes, expected) in [
            (damaged, "is damaged: checksum"),
            (b"appendonly no\n".to_vec(), "is not an RDB file"),
            ([&dump[..], b"*1\r\n"].concat(), "has commands after the end marker"),
            (build_dump(b"0010", &[b"\x08\x01a\x01x"]), "contains key `a` of unknown type 8 at byte"),
            (
                build_dump(b"0010", &[b"\x06\x01a\x81\0\0\0\0\0\0\0\0\0"]),
                "contains data of module AAAAAAAAA in key `a`",
            ),
        ] {
            let reported = parse_all(&bytes).expect_err(expected);
            assert!(reported.starts_with(expected), "{reported}");
        }
    }
}
