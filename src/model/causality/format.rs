//! The binary encoding of a record, used in the WAL, the memtable, SSTables and on the wire.
//!
//! ```text
//! SINGLE: one entry, one version, whose dot is that entry; 17 bytes and the payload (25 with expiry)
//! +-------+-----------+----------+ +--------+ +------------+ +---------------------+
//! | flags | actor u64 | time u64 | | source | | expiry u64 | | payload, to the end |
//! +-------+-----------+----------+ +--------+ +------------+ +---------------------+
//!                                  if COMPUTED  if EXPIRES
//! every other record
//! +-------+---------------+-----------------------+ +-------------+--------------------+ +---------------+--------------+
//! | flags | count, varint | count x (actor, time) | | horizon u64 | a bit for each one | | count, varint | versions ... |
//! +-------+---------------+-----------------------+ +-------------+--------------------+ +---------------+--------------+
//!                                                    if PRUNABLE
//! a version
//! +-------------+ +----------+ +--------+ +------------+ +----------------+---------+
//! | tag, varint | | time u64 | | source | | expiry u64 | | length, varint | payload |
//! +-------------+ +----------+ +--------+ +------------+ +----------------+---------+
//!                  if OLDER   if COMPUTED   if EXPIRES
//!
//! flags   bit 0 SINGLE   bit 1 EXPIRES (only with SINGLE)   bit 3 KINDS: each payload starts with its kind's number
//!         bit 2 COMPUTED: has a computed version   bit 4 PRUNABLE: has a pruning horizon   others: unknown
//! tag     (index of the actor's entry << 2) | EXPIRES 2 | OLDER 1; without OLDER the version's time is the entry's
//!         in a COMPUTED record (index << 3) | COMPUTED 4 | EXPIRES 2 | OLDER 1
//! source  time of the base u64 | actor of the base u64 | ballot, two u64
//! actor   node number << 48 | incarnation    time   HLC    expiry   ms since the Unix epoch; 0: delete marker
//! ```
//!
//! Integers are little endian. Entries are sorted by actor and versions by dot. An unknown flag is refused. See
//! `ballot.rs` for computed versions and `prune.rs` for pruning.
//!
//! Invariant: the context covers every version's dot: the dot is an entry, or older than one.
//! Invariant: the encoding is canonical: equal records have equal bytes, and the decoder refuses anything that the
//! encoder would not write. KINDS is therefore set only if some value is not a string, and COMPUTED only if some
//! version is computed; other records pay nothing for them.

use annulus_base::codec::{DecodeError, Reader, put_u64, put_varint, varint_len};
use annulus_base::types::ValueKind;

use crate::causality::{Actor, Ballot, Derivation, Dot, MAX_ACTORS, Time, Version};

/// The most versions in a record. Writes stop at far fewer (`MAX_SIBLINGS`); only merges go beyond that.
pub const MAX_VERSIONS: usize = 512;

/// Flag: the record has one version, whose dot is the only context entry.
pub(super) const SINGLE: u8 = 1;
/// Flag of a SINGLE record, and bit of a version's tag: an expiry follows.
pub(super) const EXPIRES: u8 = 2;
/// Flag: some version is computed. Also the corresponding bit of a version's tag.
pub(super) const COMPUTED: u8 = 4;
/// Flag: some value is not a string, and each payload starts with its kind's number.
pub(super) const KINDS: u8 = 8;
/// Flag: the context is followed by its horizon and a bitmap of the prunable entries, lowest bit first.
pub(super) const PRUNABLE: u8 = 16;
/// Bit of a version's tag: its time follows, because its actor's entry is later.
const OLDER: u64 = 1;
/// The number of tag bits below the entry's index, in an ordinary and in a COMPUTED record.
const TAG_BITS: u32 = 2;
const COMPUTED_TAG_BITS: u32 = 3;

/// The encoded size of a computed version's origin.
pub(super) const DERIVATION_BYTES: usize = 32;

/// Bytes of one entry of a context.
pub(super) const ENTRY_BYTES: usize = 16;

/// An encoded entry.
pub(super) type EncodedEntry = [u8; ENTRY_BYTES];

/// The error for bytes that are not a valid record or context.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FormatError {
    /// The input is too short, too long, or contains an invalid integer.
    #[error("record {0}")]
    Bytes(#[from] DecodeError),
    /// The record has flags from a newer format version.
    #[error("record has flags {flags:#04x}, which this version does not know")]
    Flags {
        /// The flags byte.
        flags: u8,
    },
    /// The record has a value kind from a newer format version.
    #[error("record has a value of kind {number}, which this version does not know")]
    Kind {
        /// The kind's number.
        number: u8,
    },
    /// The record has too many entries or versions.
    #[error("record announces {count} {what}, at most {limit} are allowed")]
    Count {
        /// The count in the input.
        count: u64,
        /// The maximum allowed.
        limit: usize,
        /// The name of the counted items.
        what: &'static str,
    },
    /// The input is something that the encoder never writes.
    #[error("record is corrupt before offset {offset}: {what}")]
    Invalid {
        /// The end of the item being read.
        offset: usize,
        /// A description of the problem.
        what: &'static str,
    },
}

/// Decodes a context entry.
#[inline]
pub(super) fn entry_dot(entry: &EncodedEntry) -> Dot {
    let mut reader = Reader::new(entry);
    let mut next = || reader.u64().unwrap_or_default();
    Dot::new(Actor::from_bits(next()), Time(next()))
}

/// Appends an entry.
#[inline]
pub(super) fn put_entry(out: &mut Vec<u8>, dot: Dot) {
    put_u64(out, dot.actor.bits());
    put_u64(out, dot.time.0);
}

/// Bytes of a context of `count` entries, its count included.
pub(super) fn context_len(count: usize) -> usize {
    varint_len(count as u64) + count * ENTRY_BYTES
}

/// Appends a context: the count, then the entries.
pub(super) fn put_context(out: &mut Vec<u8>, entries: impl ExactSizeIterator<Item = Dot>) {
    put_varint(out, entries.len() as u64);
    entries.for_each(|entry| put_entry(out, entry));
}

/// Reads and validates a context: the count, then the entries.
pub(super) fn read_context<'a>(reader: &mut Reader<'a>) -> Result<&'a [EncodedEntry], FormatError> {
    let count = read_count(reader, MAX_ACTORS, "actors")?;
    let (entries, _) = reader.bytes(count * ENTRY_BYTES)?.as_chunks();
    let mut previous = None;
    for entry in entries {
        let dot = entry_dot(entry);
        check_time(dot.time, reader)?;
        if previous.is_some_and(|actor| actor >= dot.actor) {
            return Err(invalid(reader, "actors out of order"));
        }
        previous = Some(dot.actor);
    }
    Ok(entries)
}

/// Returns the size of the horizon and the bitmap for `count` entries.
pub(super) fn prunable_len(count: usize) -> usize {
    8 + count.div_ceil(8)
}

/// Appends the horizon and the bitmap of prunable entries.
pub(super) fn put_prunable(out: &mut Vec<u8>, horizon: Time, are_prunable: impl Iterator<Item = bool>) {
    put_u64(out, horizon.0);
    for (index, is_prunable) in are_prunable.enumerate() {
        if index % 8 == 0 {
            out.push(0);
        }
        if let Some(bits) = out.last_mut().filter(|_| is_prunable) {
            *bits |= 1 << (index % 8);
        }
    }
}

/// Reads and validates the horizon and the bitmap of prunable entries.
pub(super) fn read_prunable<'a>(reader: &mut Reader<'a>, context: &[EncodedEntry]) -> Result<&'a [u8], FormatError> {
    let bytes = reader.bytes(prunable_len(context.len()))?;
    let horizon = bytes.first_chunk().map_or(0, |horizon| u64::from_le_bytes(*horizon));
    check_time(Time(horizon), reader)?;
    let beyond = context.len() % 8;
    if beyond > 0 && bytes.last().is_some_and(|last| last >> beyond != 0) {
        return Err(invalid(reader, "prunable entries that are not in the context"));
    }
    Ok(bytes)
}

/// Reads the only context entry of a SINGLE record.
#[inline]
pub(super) fn read_entry<'a>(reader: &mut Reader<'a>) -> Result<&'a [EncodedEntry], FormatError> {
    let (entries, _) = reader.bytes(ENTRY_BYTES)?.as_chunks();
    if let [entry] = entries {
        check_time(entry_dot(entry).time, reader)?;
    }
    Ok(entries)
}

/// The optional fields that a record's versions carry.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct VersionLayout {
    /// Each payload starts with its kind's number.
    pub(super) has_kinds: bool,
    /// Each tag has a bit that marks a computed version.
    pub(super) has_computed: bool,
}

impl VersionLayout {
    /// Returns the corresponding record flags.
    pub(super) fn flags(self) -> u8 {
        (if self.has_kinds { KINDS } else { 0 }) | if self.has_computed { COMPUTED } else { 0 }
    }

    pub(super) fn from_flags(flags: u8) -> VersionLayout {
        VersionLayout { has_kinds: flags & KINDS != 0, has_computed: flags & COMPUTED != 0 }
    }

    fn tag_bits(self) -> u32 {
        if self.has_computed { COMPUTED_TAG_BITS } else { TAG_BITS }
    }
}

/// Appends the origin of a computed version.
pub(super) fn put_derivation(out: &mut Vec<u8>, source: &Derivation) {
    put_u64(out, source.base.time.0);
    put_u64(out, source.base.actor.bits());
    source.ballot.to_words().into_iter().for_each(|word| put_u64(out, word));
}

/// Reads and validates the origin of the computed version `dot`.
pub(super) fn read_derivation(reader: &mut Reader<'_>, dot: Dot) -> Result<Derivation, FormatError> {
    let (time, actor) = (Time(reader.u64()?), Actor::from_bits(reader.u64()?));
    let ballot =
        Ballot::from_words([reader.u64()?, reader.u64()?]).ok_or_else(|| invalid(reader, "an invalid ballot"))?;
    check_time(time, reader)?;
    if time >= dot.time {
        return Err(invalid(reader, "a version that is not later than its base version"));
    }
    Ok(Derivation { base: Dot::new(actor, time), ballot })
}

/// Validates the versions of a record that is not SINGLE, and returns their bytes without the count.
pub(super) fn read_versions<'a>(
    reader: &mut Reader<'a>,
    (context, layout): (&[EncodedEntry], VersionLayout),
) -> Result<&'a [u8], FormatError> {
    let count = read_count(reader, MAX_VERSIONS, "versions")?;
    let mut rest = *reader;
    let (mut previous, mut found) = (None, VersionLayout::default());
    for _ in 0..count {
        let Version { dot, kind, derivation: source, .. } = read_version(reader, (context, layout))?;
        found.has_kinds |= kind != ValueKind::String;
        found.has_computed |= source.is_some();
        if previous.is_some_and(|earlier| earlier >= dot) {
            return Err(invalid(reader, "versions out of order"));
        }
        previous = Some(dot);
    }
    if let ([entry], 1) = (context, count)
        && previous == Some(entry_dot(entry))
    {
        return Err(invalid(reader, "non-canonical encoding"));
    }
    if layout.has_kinds && !found.has_kinds {
        return Err(invalid(reader, "kinds where all values are strings"));
    }
    if layout.has_computed && !found.has_computed {
        return Err(invalid(reader, "sources where all versions are plain writes"));
    }
    reader.end()?;
    Ok(rest.rest())
}

/// Reads one version of a record that is not SINGLE.
pub(super) fn read_version<'a>(
    reader: &mut Reader<'a>,
    (context, layout): (&[EncodedEntry], VersionLayout),
) -> Result<Version<'a>, FormatError> {
    let tag = reader.varint()?;
    let index = usize::try_from(tag >> layout.tag_bits()).unwrap_or(usize::MAX);
    let entry = context.get(index).ok_or_else(|| invalid(reader, "a version whose actor is not in the context"))?;
    let mut dot = entry_dot(entry);
    if tag & OLDER != 0 {
        let time = Time(reader.u64()?);
        if time == Time::ZERO || time >= dot.time {
            return Err(invalid(reader, "a version that the context does not cover"));
        }
        dot.time = time;
    }
    let is_computed = layout.has_computed && tag & u64::from(COMPUTED) != 0;
    let source = if is_computed { Some(read_derivation(reader, dot)?) } else { None };
    let expiry = if tag & u64::from(EXPIRES) != 0 { Some(reader.u64()?) } else { None };
    let payload = reader.prefixed()?;
    let (kind, payload) = if layout.has_kinds { read_kind(payload)? } else { (ValueKind::String, payload) };
    Ok(Version { dot, kind, payload, expiry, derivation: source })
}

/// Splits a payload into its kind and the remaining bytes.
pub(super) fn read_kind(payload: &[u8]) -> Result<(ValueKind, &[u8]), FormatError> {
    let (number, payload) = payload.split_first().ok_or(FormatError::Kind { number: u8::MAX })?;
    ValueKind::of_record(*number).map(|kind| (kind, payload)).ok_or(FormatError::Kind { number: *number })
}

/// Returns the encoded size of one version of a record that is not SINGLE. `entry` is its actor's context entry, at
/// `index`.
pub(super) fn version_len(version: &Version<'_>, layout: VersionLayout, (index, entry): (usize, Dot)) -> usize {
    let time = if version.dot == entry { 0 } else { 8 };
    let expiry = if version.expiry.is_some() { 8 } else { 0 };
    let source = if version.derivation.is_some() { DERIVATION_BYTES } else { 0 };
    let payload = version.payload.len() + usize::from(layout.has_kinds);
    varint_len(version_tag(version, layout, (index, entry)))
        + time
        + source
        + expiry
        + varint_len(payload as u64)
        + payload
}

/// Appends one version of a record that is not SINGLE.
pub(super) fn put_version(
    out: &mut Vec<u8>,
    version: &Version<'_>,
    layout: VersionLayout,
    (index, entry): (usize, Dot),
) {
    put_varint(out, version_tag(version, layout, (index, entry)));
    if version.dot != entry {
        put_u64(out, version.dot.time.0);
    }
    if let Some(source) = &version.derivation {
        put_derivation(out, source);
    }
    if let Some(expiry) = version.expiry {
        put_u64(out, expiry);
    }
    if layout.has_kinds {
        put_varint(out, version.payload.len() as u64 + 1);
        out.push(version.kind as u8);
        out.extend_from_slice(version.payload);
    } else {
        annulus_base::codec::put_bytes(out, version.payload);
    }
}

fn version_tag(version: &Version<'_>, layout: VersionLayout, (index, entry): (usize, Dot)) -> u64 {
    let older = if version.dot == entry { 0 } else { OLDER };
    let expires = if version.expiry.is_some() { u64::from(EXPIRES) } else { 0 };
    let computed = if version.derivation.is_some() { u64::from(COMPUTED) } else { 0 };
    ((index as u64) << layout.tag_bits()) | computed | expires | older
}

fn read_count(reader: &mut Reader<'_>, limit: usize, what: &'static str) -> Result<usize, FormatError> {
    let count = reader.varint()?;
    usize::try_from(count).ok().filter(|&count| count <= limit).ok_or(FormatError::Count { count, limit, what })
}

#[inline]
fn check_time(time: Time, reader: &Reader<'_>) -> Result<(), FormatError> {
    if time > Time::ZERO && time < Time::LIMIT { Ok(()) } else { Err(invalid(reader, "a timestamp out of range")) }
}

#[cold]
fn invalid(reader: &Reader<'_>, what: &'static str) -> FormatError {
    FormatError::Invalid { offset: reader.offset(), what }
}
