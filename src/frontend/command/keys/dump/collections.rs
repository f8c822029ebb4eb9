//! Encodes and decodes lists, sets, hashes and sorted sets in Redis's RDB format. Streams are delegated to
//! `streams.rs`.
//!
//! ```text
//! 1 list, 2 set   count, strings                     9 zipmap   10 ziplist   11 intset    12, 13 ziplists of a sorted set, of a hash
//! 4 hash          count, fields and values           14, 18 quicklists: count, nodes     16, 17, 20 listpacks of a hash, a sorted set,
//! 3, 5 sorted set count, members and scores                                                         a set: each in one string
//! 24 hash         first expiry, count, then expiry, field, value: 0 for none, else milliseconds after the first + 1      22 without the first
//! 25 hash         first expiry, listpack of fields, values and expiries                                                 23 without the first
//! 22 of Valkey    count, then field, value, expiry as i64: -1 for none
//! 29 hash         names, listpack of a template's id and the values       names: 0, listpack | 1, count, strings
//! 31 hash         names, values
//! ```
//!
//! All these types are read. Only the plain ones are written, which every Redis reads, plus type 24 for hashes with
//! field TTLs, which needs Redis 7.4.
//!
//! Invariant: a decoded value never exceeds the limit, whatever the input claims, and has no duplicate elements.

use annulus_base::codec::{Reader, put_bytes, put_varint};
use annulus_base::types::ValueKind;
use annulus_model::causality::ClockSlew;
use annulus_model::collection::list::List;
use annulus_model::collection::sorted::{self, SortedSet};
use annulus_model::collection::{Element, ElementSet, Hash, Set, Unreadable, has_field_ttls};
use annulus_resp::parse_i64;

use crate::command::keys::dump::packed::{self, Visitor};
use crate::command::keys::dump::payload::{
    PACKED_NAMES, PLAIN_NAMES, PayloadError, TEMPLATE_ARRAY, TEMPLATE_LISTPACK, put_length, put_string, read_len,
    read_string,
};
use crate::command::keys::dump::streams;

const LIST: u8 = 1;
const SET: u8 = 2;
const SORTED_SET_TEXT_SCORES: u8 = 3;
const HASH: u8 = 4;
const SORTED_SET: u8 = 5;
const HASH_WITH_TTLS: u8 = 24;

/// The container type of a quicklist node that is a single element.
const PLAIN: u64 = 1;

/// Appends the RDB type and the encoded value of a collection.
pub(super) fn put(kind: ValueKind, value: &[u8], slew: ClockSlew, out: &mut Vec<u8>) -> Result<(), Unreadable> {
    match kind {
        ValueKind::String | ValueKind::ChunkedString | ValueKind::Json => return Err(Unreadable),
        ValueKind::Stream => streams::put(value, out)?,
        ValueKind::List => {
            let list = List::read(value)?;
            put_header(kind, list.count(), None, out);
            for element in list.elements() {
                put_string(element?, out);
            }
        }
        ValueKind::Set => {
            let set = Set::decode_or_empty(Some(value))?;
            put_header(kind, set.len(), None, out);
            for element in set.elements() {
                put_string(element?.name, out);
            }
        }
        ValueKind::Hash => {
            let hash = Hash::decode_or_empty(Some(value))?;
            let expiries = hash.elements().filter_map(|element| element.ok()?.expiry);
            let first = if has_field_ttls(value) { expiries.min().map(|first| slew.to_wall_ms(first)) } else { None };
            put_header(kind, hash.len(), first, out);
            for field in hash.elements() {
                put_field(field?, (first, slew), out);
            }
        }
        ValueKind::SortedSet => {
            let set = SortedSet::read(value)?;
            put_header(kind, set.len(), None, out);
            put_members(&set, out)?;
        }
    }
    Ok(())
}

/// Appends a field of a hash. `first` is the time in the hash's header, if it has one.
pub(super) fn put_field(field: Element<'_>, (first, slew): (Option<u64>, ClockSlew), out: &mut Vec<u8>) {
    if let Some(first) = first {
        put_length(field.expiry.map_or(0, |expiry| slew.to_wall_ms(expiry).saturating_sub(first) + 1), out);
    }
    put_string(field.name, out);
    match field.external {
        // The caller adds its bytes.
        Some(value) => put_length(value.bytes() as u64, out),
        None => put_string(field.value, out),
    }
}

pub(super) fn put_members(set: &SortedSet<'_>, out: &mut Vec<u8>) -> Result<(), Unreadable> {
    for element in set.elements() {
        let element = element?;
        put_string(element.member, out);
        out.extend_from_slice(&element.score.to_le_bytes());
    }
    Ok(())
}

/// Whether an encoded value needs the RDB version of Redis 7.4.
pub(super) fn needs_field_ttl_version(written: &[u8]) -> bool {
    written.first() == Some(&HASH_WITH_TTLS)
}

/// Appends the type and length of a list, set, hash or sorted set. No field of a hash expires before `first_expiry`.
pub(super) fn put_header(kind: ValueKind, count: usize, first_expiry: Option<u64>, out: &mut Vec<u8>) {
    out.push(match kind {
        ValueKind::List => LIST,
        ValueKind::Set => SET,
        ValueKind::SortedSet => SORTED_SET,
        ValueKind::Hash if first_expiry.is_some() => HASH_WITH_TTLS,
        ValueKind::Hash => HASH,
        ValueKind::String | ValueKind::ChunkedString | ValueKind::Json | ValueKind::Stream => {
            unreachable!("these have no such header")
        }
    });
    out.extend(first_expiry.into_iter().flat_map(u64::to_le_bytes));
    put_length(count as u64, out);
}

/// Decoded byte strings, stored like the elements of a list.
struct DecodedElements {
    bytes: Vec<u8>,
    count: usize,
    limit: usize,
    /// The wall-clock expiry of each field, 0 for none. Empty if no field has one.
    expiries: Vec<u64>,
}

impl DecodedElements {
    fn new(limit: usize) -> DecodedElements {
        DecodedElements { bytes: Vec::new(), count: 0, limit, expiries: Vec::new() }
    }

    fn push(&mut self, element: &[u8]) -> Option<()> {
        put_bytes(&mut self.bytes, element);
        self.count += 1;
        (self.bytes.len() <= self.limit).then_some(())
    }

    fn iter(&self) -> impl Iterator<Item = &[u8]> {
        let mut reader = Reader::new(&self.bytes);
        std::iter::from_fn(move || reader.prefixed().ok())
    }

    fn pairs(&self) -> impl Iterator<Item = (&[u8], &[u8])> {
        let mut elements = self.iter();
        std::iter::from_fn(move || elements.next().zip(elements.next()))
    }

    /// Returns the reason why decoding stopped.
    fn error(&self) -> PayloadError {
        let bytes = self.bytes.len();
        if bytes > self.limit { PayloadError::TooLarge { bytes: bytes as u64 } } else { PayloadError::Format }
    }
}

/// Passes each element of a packed value to a visitor.
type PackedDecoder = fn(&[u8], Visitor<'_>) -> Option<()>;

/// Returns the collection type for the RDB type `code`.
pub(super) fn kind_of(code: u8) -> Option<ValueKind> {
    match code {
        LIST | 10 | 14 | 18 => Some(ValueKind::List),
        SET | 11 | 20 => Some(ValueKind::Set),
        HASH | 9 | 13 | 16 | 22..=25 | TEMPLATE_LISTPACK | TEMPLATE_ARRAY => Some(ValueKind::Hash),
        SORTED_SET | SORTED_SET_TEXT_SCORES | 12 | 17 => Some(ValueKind::SortedSet),
        streams::STREAM_V1 | streams::STREAM_V2 | streams::STREAM_V3 | streams::STREAM_V4 | streams::STREAM_V5 => {
            Some(ValueKind::Stream)
        }
        _ => None,
    }
}

/// Decodes a collection of RDB type `code` into at most `limit` bytes.
///
/// # Errors
/// [`PayloadError`].
pub(super) fn read(
    code: u8,
    reader: &mut Reader<'_>,
    (limit, slew): (usize, ClockSlew),
) -> Result<(ValueKind, Vec<u8>), PayloadError> {
    let mut decoded = DecodedElements::new(limit);
    let kind = kind_of(code).ok_or(PayloadError::Type(code))?;
    if kind == ValueKind::Stream {
        return streams::read(code, reader, limit).map(|value| (kind, value));
    }
    let decoder: Option<PackedDecoder> = match code {
        9 => Some(packed::zipmap),
        10 | 12 | 13 => Some(packed::ziplist),
        11 => Some(packed::intset),
        16 | 17 | 20 => Some(packed::listpack),
        _ => None,
    };
    match decoder {
        Some(decoder) => {
            let packed = read_string(reader, limit)?;
            decoder(&packed, &mut |element| decoded.push(element)).ok_or_else(|| decoded.error())?;
        }
        None if code == 14 || code == 18 => read_quicklist(code, reader, &mut decoded)?,
        None if code >= TEMPLATE_LISTPACK => read_template_hash(code, reader, &mut decoded)?,
        None if code >= 22 => read_hash_with_ttls(code, reader, &mut decoded)?,
        None => read_plain(code, reader, &mut decoded)?,
    }
    let value = build_value(kind, &decoded, (has_binary_scores(code), slew))?;
    Ok((kind, value))
}

/// Whether the decoded scores are the 8 bytes of a double rather than text.
fn has_binary_scores(code: u8) -> bool {
    code == SORTED_SET || code == SORTED_SET_TEXT_SCORES
}

fn read_quicklist(code: u8, reader: &mut Reader<'_>, decoded: &mut DecodedElements) -> Result<(), PayloadError> {
    for _ in 0..read_len(reader)? {
        let is_plain = code == 18 && read_len(reader)? == PLAIN;
        let node = read_string(reader, decoded.limit)?;
        let read = match (is_plain, code) {
            (true, _) => decoded.push(&node),
            (_, 18) => packed::listpack(&node, &mut |element| decoded.push(element)),
            _ => packed::ziplist(&node, &mut |element| decoded.push(element)),
        };
        read.ok_or_else(|| decoded.error())?;
    }
    Ok(())
}

fn read_plain(code: u8, reader: &mut Reader<'_>, decoded: &mut DecodedElements) -> Result<(), PayloadError> {
    for _ in 0..read_len(reader)? {
        let name = read_string(reader, decoded.limit)?;
        decoded.push(&name).ok_or_else(|| decoded.error())?;
        let other = match code {
            HASH => read_string(reader, decoded.limit)?.into_owned(),
            SORTED_SET => reader.bytes(8).map_err(|_| PayloadError::Format)?.to_vec(),
            SORTED_SET_TEXT_SCORES => read_text_score(reader).ok_or(PayloadError::Format)?.to_le_bytes().to_vec(),
            _ => continue,
        };
        decoded.push(&other).ok_or_else(|| decoded.error())?;
    }
    Ok(())
}

/// Reads a hash with field TTLs.
fn read_hash_with_ttls(code: u8, reader: &mut Reader<'_>, decoded: &mut DecodedElements) -> Result<(), PayloadError> {
    let has_first = code >= HASH_WITH_TTLS;
    let first = if has_first { reader.u64().map_err(|_| PayloadError::Format)? } else { 1 };
    if code % 2 == 1 {
        let (packed, mut position) = (read_string(reader, decoded.limit)?, 0);
        let mut visit = |element: &[u8]| {
            position += 1;
            if position % 3 > 0 {
                return decoded.push(element);
            }
            decoded.expiries.push(u64::try_from(parse_i64(element)?).ok()?);
            Some(())
        };
        let is_complete = packed::listpack(&packed, &mut visit).is_some() && position % 3 == 0;
        return if is_complete { Ok(()) } else { Err(decoded.error()) };
    }
    for _ in 0..read_len(reader)? {
        let after = read_len(reader)?;
        let expiry = if after == 0 { Some(0) } else { first.checked_add(after - 1) };
        decoded.expiries.push(expiry.ok_or(PayloadError::Format)?);
        for _ in 0..2 {
            let word = read_string(reader, decoded.limit)?;
            decoded.push(&word).ok_or_else(|| decoded.error())?;
        }
    }
    Ok(())
}

/// Reads a hash whose field names precede all its values.
fn read_template_hash(code: u8, reader: &mut Reader<'_>, decoded: &mut DecodedElements) -> Result<(), PayloadError> {
    let limit = decoded.limit;
    let mut template = DecodedElements::new(limit);
    match read_len(reader)? {
        PACKED_NAMES => {
            let packed = read_string(reader, limit)?;
            packed::listpack(&packed, &mut |name| template.push(name)).ok_or_else(|| template.error())?;
        }
        PLAIN_NAMES => read_plain(LIST, reader, &mut template)?,
        _ => return Err(PayloadError::Format),
    }
    let mut names = template.iter();
    if code == TEMPLATE_ARRAY {
        for name in names {
            let value = read_string(reader, limit)?;
            decoded.push(name).and_then(|()| decoded.push(&value)).ok_or_else(|| decoded.error())?;
        }
        return Ok(());
    }
    let packed = read_string(reader, limit)?;
    let mut is_id = true;
    let mut visit = |value: &[u8]| {
        if std::mem::take(&mut is_id) {
            return Some(());
        }
        decoded.push(names.next()?)?;
        decoded.push(value)
    };
    let is_complete = packed::listpack(&packed, &mut visit).is_some() && names.next().is_none();
    if is_complete { Ok(()) } else { Err(decoded.error()) }
}

/// Reads Valkey's hash with field TTLs.
pub(super) fn read_valkey_hash(
    reader: &mut Reader<'_>,
    (limit, slew): (usize, ClockSlew),
) -> Result<Vec<u8>, PayloadError> {
    let mut decoded = DecodedElements::new(limit);
    for _ in 0..read_len(reader)? {
        for _ in 0..2 {
            let word = read_string(reader, limit)?;
            decoded.push(&word).ok_or_else(|| decoded.error())?;
        }
        decoded.expiries.push(match reader.array().map(i64::from_le_bytes) {
            Ok(-1) => 0,
            Ok(expiry @ 0..) => expiry.max(1) as u64,
            _ => return Err(PayloadError::Format),
        });
    }
    build_value(ValueKind::Hash, &decoded, (false, slew))
}

/// Reads a score in the oldest format: a length and text, or one of three codes for NaN and the infinities.
fn read_text_score(reader: &mut Reader<'_>) -> Option<f64> {
    match reader.u8().ok()? {
        253 => None,
        254 => Some(f64::INFINITY),
        255 => Some(f64::NEG_INFINITY),
        length => parse_score(reader.bytes(usize::from(length)).ok()?),
    }
}

fn parse_score(text: &[u8]) -> Option<f64> {
    std::str::from_utf8(text).ok()?.parse::<f64>().ok()
}

/// Builds the stored value from decoded elements. Rejects an empty collection and duplicate members or fields.
fn build_value(
    kind: ValueKind,
    decoded: &DecodedElements,
    (binary_scores, slew): (bool, ClockSlew),
) -> Result<Vec<u8>, PayloadError> {
    let mut out = Vec::with_capacity(decoded.bytes.len() + 16);
    let pairs = if matches!(kind, ValueKind::Hash | ValueKind::SortedSet) { 2 } else { 1 };
    let count = decoded.count / pairs;
    if count == 0 || !decoded.count.is_multiple_of(pairs) {
        return Err(PayloadError::Format);
    }
    let named = match kind {
        ValueKind::Set => decoded.iter().map(Element::named).collect::<ElementSet<'_>>(),
        ValueKind::Hash => {
            let expiries = decoded.expiries.iter().copied().chain(std::iter::repeat(0));
            let element = |((name, value), expiry)| Element {
                name,
                value,
                expiry: Some(expiry).filter(|expiry| *expiry > 0).map(|expiry| slew.to_node_ms(expiry)),
                external: None,
            };
            decoded.pairs().zip(expiries).map(element).collect()
        }
        ValueKind::SortedSet => {
            let mut elements = Vec::with_capacity(count);
            for (member, score) in decoded.pairs() {
                let score = match binary_scores {
                    true => score.try_into().ok().map(f64::from_le_bytes),
                    false => parse_score(score),
                };
                let score = score.filter(|score| !score.is_nan()).ok_or(PayloadError::Format)?;
                elements.push((score, member));
            }
            if elements.iter().map(|(_, member)| Element::named(member)).collect::<ElementSet<'_>>().len() != count {
                return Err(PayloadError::Format);
            }
            elements.sort_unstable_by(|one, other| sorted::order(*one, *other));
            sorted::encode(&elements, &mut out);
            return Ok(out);
        }
        ValueKind::List | ValueKind::String | ValueKind::ChunkedString | ValueKind::Json | ValueKind::Stream => {
            put_varint(&mut out, 2 * count as u64);
            out.extend_from_slice(&decoded.bytes);
            return Ok(out);
        }
    };
    if named.len() != count {
        return Err(PayloadError::Format);
    }
    if kind == ValueKind::Set {
        Set::put_all(&mut out, named.elements())
    } else {
        Hash::put_all(&mut out, named.elements())
    }
    Ok(out)
}
