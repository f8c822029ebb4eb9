//! Lists, sets, hashes and sorted sets, and by way of `streams` those too, in the format of Redis's snapshot files.
//!
//! ```text
//! 1 list, 2 set   count, strings                     9 zipmap   10 ziplist   11 intset    12, 13 ziplists of a sorted set, of a hash
//! 4 hash          count, fields and values           14, 18 quicklists: count, nodes     16, 17, 20 listpacks of a hash, a sorted set,
//! 3, 5 sorted set count, members and scores                                                         a set: each in one string
//! 24 hash         first expiry, count, then expiry, field, value: 0 for none, else milliseconds after the first + 1      22 without the first
//! 25 hash         first expiry, listpack of fields, values and expiries                                                 23 without the first
//! 22 of Valkey    count, then field, value, expiry as i64: -1 for none
//! ```
//!
//! The plain ones are written, which every Redis reads, and 24 for hashes with fields that expire, which 7.4 is the first to read; all are
//! read.
//! Invariant: what is read takes no more than the limit, whatever the bytes say, and has no element twice.

use crate::causality::Course;
use crate::codec::{Reader, put_bytes, put_varint};
use crate::collection::list::List;
use crate::collection::sorted::{self, SortedSet};
use crate::collection::{Element, Hash, Set, Unreadable, Wanted, is_fleeting};
use crate::command::keys::dump::packed::{self, See};
use crate::command::keys::dump::payload::{PayloadError, length, put_length, put_string, read_string};
use crate::command::keys::dump::streams;
use crate::resp::parse_i64;
use crate::types::Kind;

const LIST: u8 = 1;
const SET: u8 = 2;
const SORTED_SET_OF_TEXTS: u8 = 3;
const HASH: u8 = 4;
const SORTED_SET: u8 = 5;
const FLEETING_HASH: u8 = 24;

/// A node of a quicklist that is one element.
const PLAIN: u64 = 1;

/// Appends the type and the value of a collection.
pub(super) fn put(kind: Kind, value: &[u8], course: Course, out: &mut Vec<u8>) -> Result<(), Unreadable> {
    match kind {
        Kind::String => return Err(Unreadable),
        Kind::Stream => streams::put(value, out)?,
        Kind::List => {
            let list = List::read(value)?;
            begin(LIST, list.count(), out);
            for element in list.elements() {
                put_string(element?, out);
            }
        }
        Kind::Set => {
            let set = Set::of(Some(value))?;
            begin(SET, set.len(), out);
            for element in set.elements() {
                put_string(element?.name, out);
            }
        }
        Kind::Hash => {
            let hash = Hash::of(Some(value))?;
            let expiries = hash.elements().filter_map(|element| element.ok()?.expiry);
            let first = if is_fleeting(value) { expiries.min().map(|first| course.wall_at(first)) } else { None };
            match first {
                None => begin(HASH, hash.len(), out),
                Some(first) => {
                    out.push(FLEETING_HASH);
                    out.extend_from_slice(&first.to_le_bytes());
                    put_length(hash.len() as u64, out);
                }
            }
            for element in hash.elements() {
                let Element { name, value, expiry } = element?;
                if let Some(first) = first {
                    put_length(expiry.map_or(0, |expiry| course.wall_at(expiry).saturating_sub(first) + 1), out);
                }
                put_string(name, out);
                put_string(value, out);
            }
        }
        Kind::SortedSet => {
            let set = SortedSet::read(value)?;
            begin(SORTED_SET, set.len(), out);
            for element in set.elements() {
                let element = element?;
                put_string(element.member, out);
                out.extend_from_slice(&element.score.to_le_bytes());
            }
        }
    }
    Ok(())
}

/// Whether what was written can be read by the newest Redis alone.
pub(super) fn is_of_newest(written: &[u8]) -> bool {
    written.first() == Some(&FLEETING_HASH)
}

fn begin(code: u8, count: usize, out: &mut Vec<u8>) {
    out.push(code);
    put_length(count as u64, out);
}

/// Byte strings that were read, in the form of a list's elements.
struct Gathered {
    bytes: Vec<u8>,
    count: usize,
    limit: usize,
    /// When each field expires, by the wall clock, 0 for never; none where no field does.
    expiries: Vec<u64>,
}

impl Gathered {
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

    /// Why it could not be filled.
    fn error(&self) -> PayloadError {
        let bytes = self.bytes.len();
        if bytes > self.limit { PayloadError::TooLarge { bytes: bytes as u64 } } else { PayloadError::Format }
    }
}

/// Shows the elements of a packed value.
type Walk = fn(&[u8], See<'_>) -> Option<()>;

/// The kind of collection that has the type `code`.
pub(super) fn kind_of(code: u8) -> Option<Kind> {
    match code {
        LIST | 10 | 14 | 18 => Some(Kind::List),
        SET | 11 | 20 => Some(Kind::Set),
        HASH | 9 | 13 | 16 | 22..=25 => Some(Kind::Hash),
        SORTED_SET | SORTED_SET_OF_TEXTS | 12 | 17 => Some(Kind::SortedSet),
        streams::FIRST | streams::SECOND | streams::THIRD | streams::FOURTH | streams::FIFTH => Some(Kind::Stream),
        _ => None,
    }
}

/// The value of a collection whose type is `code`, at most `limit` bytes of it.
///
/// # Errors
/// [`PayloadError`].
pub(super) fn read(
    code: u8,
    reader: &mut Reader<'_>,
    (limit, course): (usize, Course),
) -> Result<(Kind, Vec<u8>), PayloadError> {
    let mut found = Gathered { bytes: Vec::new(), count: 0, limit, expiries: Vec::new() };
    let kind = kind_of(code).ok_or(PayloadError::Type(code))?;
    if kind == Kind::Stream {
        return streams::read(code, reader, limit).map(|value| (kind, value));
    }
    let walk: Option<Walk> = match code {
        9 => Some(packed::zipmap),
        10 | 12 | 13 => Some(packed::ziplist),
        11 => Some(packed::intset),
        16 | 17 | 20 => Some(packed::listpack),
        _ => None,
    };
    match walk {
        Some(walk) => {
            let packed = read_string(reader, limit)?;
            walk(&packed, &mut |element| found.push(element)).ok_or_else(|| found.error())?;
        }
        None if code == 14 || code == 18 => read_quicklist(code, reader, &mut found)?,
        None if code >= 22 => read_fleeting(code, reader, &mut found)?,
        None => read_plain(code, reader, &mut found)?,
    }
    let value = built(kind, &found, (is_binary(code), course))?;
    Ok((kind, value))
}

/// Whether scores lie there as the 8 bytes of a double.
fn is_binary(code: u8) -> bool {
    code == SORTED_SET || code == SORTED_SET_OF_TEXTS
}

fn read_quicklist(code: u8, reader: &mut Reader<'_>, found: &mut Gathered) -> Result<(), PayloadError> {
    for _ in 0..length(reader)? {
        let is_plain = code == 18 && length(reader)? == PLAIN;
        let node = read_string(reader, found.limit)?;
        let read = match (is_plain, code) {
            (true, _) => found.push(&node),
            (_, 18) => packed::listpack(&node, &mut |element| found.push(element)),
            _ => packed::ziplist(&node, &mut |element| found.push(element)),
        };
        read.ok_or_else(|| found.error())?;
    }
    Ok(())
}

fn read_plain(code: u8, reader: &mut Reader<'_>, found: &mut Gathered) -> Result<(), PayloadError> {
    for _ in 0..length(reader)? {
        let name = read_string(reader, found.limit)?;
        found.push(&name).ok_or_else(|| found.error())?;
        let other = match code {
            HASH => read_string(reader, found.limit)?.into_owned(),
            SORTED_SET => reader.bytes(8).map_err(|_| PayloadError::Format)?.to_vec(),
            SORTED_SET_OF_TEXTS => score_of_text(reader).ok_or(PayloadError::Format)?.to_le_bytes().to_vec(),
            _ => continue,
        };
        found.push(&other).ok_or_else(|| found.error())?;
    }
    Ok(())
}

/// A hash with fields that expire.
fn read_fleeting(code: u8, reader: &mut Reader<'_>, found: &mut Gathered) -> Result<(), PayloadError> {
    let has_first = code >= FLEETING_HASH;
    let first = if has_first { reader.u64().map_err(|_| PayloadError::Format)? } else { 1 };
    if code % 2 == 1 {
        let (packed, mut place) = (read_string(reader, found.limit)?, 0);
        let mut see = |element: &[u8]| {
            place += 1;
            if place % 3 > 0 {
                return found.push(element);
            }
            found.expiries.push(u64::try_from(parse_i64(element)?).ok()?);
            Some(())
        };
        let is_whole = packed::listpack(&packed, &mut see).is_some() && place % 3 == 0;
        return if is_whole { Ok(()) } else { Err(found.error()) };
    }
    for _ in 0..length(reader)? {
        let after = length(reader)?;
        let expiry = if after == 0 { Some(0) } else { first.checked_add(after - 1) };
        found.expiries.push(expiry.ok_or(PayloadError::Format)?);
        for _ in 0..2 {
            let word = read_string(reader, found.limit)?;
            found.push(&word).ok_or_else(|| found.error())?;
        }
    }
    Ok(())
}

/// Reads Valkey's hash with field TTLs.
pub(super) fn read_valkey_hash(
    reader: &mut Reader<'_>,
    (limit, course): (usize, Course),
) -> Result<Vec<u8>, PayloadError> {
    let mut found = Gathered { bytes: Vec::new(), count: 0, limit, expiries: Vec::new() };
    for _ in 0..length(reader)? {
        for _ in 0..2 {
            let word = read_string(reader, limit)?;
            found.push(&word).ok_or_else(|| found.error())?;
        }
        found.expiries.push(match reader.array().map(i64::from_le_bytes) {
            Ok(-1) => 0,
            Ok(expiry @ 0..) => expiry.max(1) as u64,
            _ => return Err(PayloadError::Format),
        });
    }
    built(Kind::Hash, &found, (false, course))
}

/// A score as the oldest files have it: its length and its text, or one of three numbers for what has none.
fn score_of_text(reader: &mut Reader<'_>) -> Option<f64> {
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

/// The value that was read. No collection is empty, or has an element twice.
fn built(kind: Kind, found: &Gathered, (has_binary_scores, course): (bool, Course)) -> Result<Vec<u8>, PayloadError> {
    let mut out = Vec::with_capacity(found.bytes.len() + 16);
    let pairs = if matches!(kind, Kind::Hash | Kind::SortedSet) { 2 } else { 1 };
    let count = found.count / pairs;
    if count == 0 || !found.count.is_multiple_of(pairs) {
        return Err(PayloadError::Format);
    }
    let named = match kind {
        Kind::Set => found.iter().map(Element::named).collect::<Wanted<'_>>(),
        Kind::Hash => {
            let expiries = found.expiries.iter().copied().chain(std::iter::repeat(0));
            let element = |((name, value), expiry)| Element {
                name,
                value,
                expiry: Some(expiry).filter(|expiry| *expiry > 0).map(|expiry| course.own_at(expiry)),
            };
            found.pairs().zip(expiries).map(element).collect()
        }
        Kind::SortedSet => {
            let mut elements = Vec::with_capacity(count);
            for (member, score) in found.pairs() {
                let score = match has_binary_scores {
                    true => score.try_into().ok().map(f64::from_le_bytes),
                    false => parse_score(score),
                };
                let score = score.filter(|score| !score.is_nan()).ok_or(PayloadError::Format)?;
                elements.push((score, member));
            }
            if elements.iter().map(|(_, member)| Element::named(member)).collect::<Wanted<'_>>().len() != count {
                return Err(PayloadError::Format);
            }
            elements.sort_unstable_by(|one, other| sorted::order(*one, *other));
            sorted::encode(&elements, &mut out);
            return Ok(out);
        }
        Kind::List | Kind::String | Kind::Stream => {
            put_varint(&mut out, 2 * count as u64);
            out.extend_from_slice(&found.bytes);
            return Ok(out);
        }
    };
    if named.len() != count {
        return Err(PayloadError::Format);
    }
    if kind == Kind::Set {
        Set::put_all(&mut out, named.elements())
    } else {
        Hash::put_all(&mut out, named.elements())
    }
    Ok(out)
}
