//! Reading records: a zero-copy view of an encoded record, and an owned record.
//!
//! A view is validated once, on creation, and none of its methods can fail afterwards. A missing record, a record
//! without entries and the default view are equivalent: the cell was never written, or has been purged.

use annulus_base::codec::Reader;
use annulus_base::types::ValueKind;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::causality::format::{
    self, COMPUTED, EXPIRES, EncodedEntry, KINDS, PRUNABLE, SINGLE, VersionLayout, entry_dot,
};
use crate::causality::{Actor, Context, Derivation, Dot, EarliestExpiry, FormatError, Presence, Time, VersionOrder};

/// The expiry that encodes a delete marker. It is earlier than any value's expiry.
const DELETE_MARKER_EXPIRY: u64 = 0;

/// One live version of a record. It is immutable, except that it becomes a delete marker once it has expired on every
/// node's clock: a dot always identifies the same payload and expiry.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Version<'a> {
    /// The write that created it.
    pub dot: Dot,
    /// The value's data type.
    pub kind: ValueKind,
    /// The value's bytes.
    pub payload: &'a [u8],
    /// When it expires, in milliseconds since the Unix epoch; `None` if never.
    pub expiry: Option<u64>,
    /// The origin of a computed version, or `None` for a plain write.
    pub derivation: Option<Derivation>,
}

impl Version<'_> {
    /// Creates a delete marker, the version that a replicated delete writes. It has no value, but takes part in version
    /// ordering, so that a delayed older write does not become visible. Releases without delete markers read it as an
    /// expired value.
    #[must_use]
    pub fn delete_marker(dot: Dot) -> Self {
        Version { dot, kind: ValueKind::String, payload: &[], expiry: Some(DELETE_MARKER_EXPIRY), derivation: None }
    }

    /// Returns a delete marker with this version's dot and order.
    #[must_use]
    pub(crate) fn to_delete_marker(self) -> Self {
        Version { derivation: self.derivation, ..Version::delete_marker(self.dot) }
    }

    /// Returns the version's sort key among its siblings.
    #[inline]
    #[must_use]
    pub fn order(&self) -> VersionOrder {
        VersionOrder::new(self.dot, self.derivation)
    }

    /// Returns the dot by which it is ordered first: that of the write it derives from, or its own.
    #[inline]
    #[must_use]
    pub fn base(&self) -> Dot {
        self.derivation.map_or(self.dot, |source| source.base)
    }

    /// Returns the timestamp that a database flush must reach to remove this version.
    #[inline]
    #[must_use]
    fn base_time(&self) -> Time {
        self.base().time
    }

    /// Returns whether both versions have the same value, regardless of writer and expiry.
    #[inline]
    #[must_use]
    pub fn has_same_value(&self, other: &Version<'_>) -> bool {
        (self.kind, self.payload) == (other.kind, other.payload)
    }

    /// Returns whether this is a delete marker.
    #[inline]
    #[must_use]
    pub fn is_delete_marker(&self) -> bool {
        self.expiry == Some(DELETE_MARKER_EXPIRY)
    }

    /// Returns the contribution to the key counts of a record with only this version.
    #[inline]
    pub(super) fn presence(&self) -> Presence {
        let expiry = self.expiry.map(|at_ms| EarliestExpiry { at_ms, written: self.dot.time });
        if self.is_delete_marker() { Presence::default() } else { Presence { is_live: true, expiry } }
    }

    /// Returns whether the version has expired at `at_ms`.
    #[inline]
    #[must_use]
    pub fn is_expired(&self, at_ms: u64) -> bool {
        self.expiry.is_some_and(|expiry| expiry <= at_ms)
    }
}

/// A validated, encoded record that is read in place.
#[derive(Clone, Copy, Debug, Default)]
pub struct RecordView<'a> {
    context: &'a [EncodedEntry],
    /// The encoded horizon and bitmap of prunable entries; empty if there is no horizon.
    prunable: &'a [u8],
    versions: Versions<'a>,
}

/// Returns whether the encoded record contains a value that is not a string.
#[inline]
#[must_use]
pub fn has_kinds(bytes: &[u8]) -> bool {
    bytes.first().is_some_and(|flags| flags & KINDS != 0)
}

/// Returns whether `bytes` are a valid record without versions, such as a standalone node's delete leaves.
#[inline]
#[must_use]
pub fn has_no_versions(bytes: &[u8]) -> bool {
    bytes.first().is_some_and(|flags| flags & SINGLE == 0)
        && RecordView::decode(bytes).is_ok_and(|record| record.versions.listed.is_empty())
}

impl<'a> RecordView<'a> {
    /// Validates `bytes` and returns a view of them.
    ///
    /// # Errors
    /// [`FormatError`] if they are not a record. Nothing is allocated for any input.
    pub fn decode(bytes: &'a [u8]) -> Result<Self, FormatError> {
        let mut reader = Reader::new(bytes);
        let flags = reader.u8()?;
        if flags & SINGLE != 0 {
            return Self::decode_single(reader, flags);
        }
        if flags & !(KINDS | PRUNABLE | COMPUTED) != 0 {
            return Err(FormatError::Flags { flags });
        }
        let layout = VersionLayout::from_flags(flags);
        let context = format::read_context(&mut reader)?;
        let prunable = if flags & PRUNABLE != 0 { format::read_prunable(&mut reader, context)? } else { &[] };
        let listed = format::read_versions(&mut reader, (context, layout))?;
        let versions = Versions { single: None, listed: Reader::new(listed), context, layout, flushed: Time::ZERO };
        Ok(RecordView { context, prunable, versions })
    }

    /// Decodes the result of an engine lookup. `None`, a cell that was never written, gives the empty record.
    ///
    /// # Errors
    /// [`FormatError`] if the bytes are not a record.
    #[inline]
    pub fn decode_or_empty(bytes: Option<&'a [u8]>) -> Result<Self, FormatError> {
        bytes.map_or(Ok(RecordView::default()), RecordView::decode)
    }

    #[inline]
    fn decode_single(mut reader: Reader<'a>, flags: u8) -> Result<Self, FormatError> {
        let has_rare_flags = flags & !(SINGLE | EXPIRES) != 0;
        if has_rare_flags && flags & !(SINGLE | EXPIRES | KINDS | COMPUTED) != 0 {
            return Err(FormatError::Flags { flags });
        }
        let context = format::read_entry(&mut reader)?;
        let dot = context.first().map(entry_dot).unwrap_or_default();
        let source = if has_rare_flags && flags & COMPUTED != 0 {
            Some(format::read_derivation(&mut reader, dot)?)
        } else {
            None
        };
        let expiry = if flags & EXPIRES != 0 { Some(reader.u64()?) } else { None };
        let has_kind = has_rare_flags && flags & KINDS != 0;
        let (kind, payload) =
            if has_kind { read_collection(reader.rest())? } else { (ValueKind::String, reader.rest()) };
        let single = Some(Version { dot, kind, payload, expiry, derivation: source });
        let versions = Versions { single, context, ..Versions::default() };
        Ok(RecordView { context, prunable: &[], versions })
    }

    /// Returns the record as it is after a flush of its database at `time`: versions up to that time are gone, but
    /// their dots stay covered. All operations on the result see it that way.
    #[inline]
    #[must_use]
    pub fn after_flush(mut self, time: Time) -> Self {
        self.versions.flushed = self.versions.flushed.max(time);
        self
    }

    /// The live versions in order of dots.
    #[inline]
    #[must_use]
    pub fn versions(&self) -> Versions<'a> {
        self.versions
    }

    /// Returns whether the record may have several versions. Most have at most one.
    #[inline]
    #[must_use]
    pub fn may_have_siblings(&self) -> bool {
        !self.versions.listed.is_empty()
    }

    /// The context's entries in order of actors.
    #[inline]
    pub fn entries(&self) -> impl ExactSizeIterator<Item = Dot> + Clone + use<'a> {
        self.context.iter().map(entry_dot)
    }

    /// Returns whether the record has a pruning horizon; see `prune.rs`.
    #[inline]
    pub(super) fn has_horizon(&self) -> bool {
        !self.prunable.is_empty()
    }

    /// Iterates over the prunable entries in actor order.
    pub(super) fn prunable(&self) -> impl Iterator<Item = Dot> + use<'a> {
        let bits = self.prunable.get(8..).unwrap_or_default();
        let is_set = move |index: usize| bits.get(index / 8).is_some_and(|byte| byte & (1 << (index % 8)) != 0);
        self.entries().enumerate().filter(move |(index, _)| is_set(*index)).map(|(_, entry)| entry)
    }

    /// Returns the time by which the versions covered by the prunable entries were replaced, or zero.
    pub(super) fn horizon(&self) -> Time {
        self.prunable.first_chunk().map_or(Time::ZERO, |horizon| Time(u64::from_le_bytes(*horizon)))
    }

    /// Returns an owned copy of the context.
    #[must_use]
    pub fn context(&self) -> Context {
        Context::from_checked(self.entries())
    }

    /// Returns the greatest covered timestamp of `actor`, or zero if there is none.
    #[must_use]
    pub(crate) fn time_of(&self, actor: Actor) -> Time {
        let found = self.context.binary_search_by_key(&actor, |entry| entry_dot(entry).actor);
        found.ok().and_then(|index| self.context.get(index)).map_or(Time::ZERO, |entry| entry_dot(entry).time)
    }

    /// Returns whether the write `dot` has been seen: its version is present, superseded or expired.
    #[must_use]
    pub fn covers(&self, dot: Dot) -> bool {
        dot.time <= self.time_of(dot.actor)
    }

    /// Returns the version that a plain read sees at `at_ms`: the greatest one, unless it is a delete marker or has
    /// expired. In that case nothing is visible, because it replaced the older versions.
    #[inline]
    #[must_use]
    pub fn winner(&self, at_ms: u64) -> Option<Version<'a>> {
        self.greatest().filter(|version| !version.is_expired(at_ms))
    }

    /// Returns the greatest version, which may be a delete marker, or `None` if there is no live version.
    #[inline]
    #[must_use]
    pub fn greatest(&self) -> Option<Version<'a>> {
        // Going through the iterator would add 5% to the instructions of a `GET`.
        match self.versions.single {
            Some(single) => (single.base_time() > self.versions.flushed).then_some(single),
            None => greatest(self.versions()),
        }
    }

    /// Returns whether the record may contain computed versions. Most contain none.
    #[inline]
    #[must_use]
    pub fn may_be_computed(&self) -> bool {
        self.versions.layout.has_computed || self.versions.single.is_some_and(|version| version.derivation.is_some())
    }

    /// The live versions that are values, in order of dots.
    #[inline]
    pub fn values(&self) -> impl Iterator<Item = Version<'a>> + Clone + use<'a> {
        self.versions().filter(|version| !version.is_delete_marker())
    }

    /// Iterates over the versions that have not expired at `at_ms`, in dot order.
    #[inline]
    pub fn unexpired(&self, at_ms: u64) -> impl Iterator<Item = Version<'a>> + Clone + use<'a> {
        self.versions().filter(move |version| !version.is_expired(at_ms))
    }

    /// Returns the newest write seen, by (time, actor), even if its version is gone. A new dot must be later.
    #[must_use]
    #[cfg(test)]
    pub(crate) fn newest_dot(&self) -> Option<Dot> {
        self.entries().max_by_key(|dot| dot.recency())
    }

    /// The time of the newest write seen; zero if there is none.
    #[inline]
    #[must_use]
    pub fn newest_time(&self) -> Time {
        self.entries().map(|dot| dot.time).max().unwrap_or(Time::ZERO)
    }

    /// The earliest expiry of a value, in milliseconds since the Unix epoch.
    #[must_use]
    pub fn earliest_expiry(&self) -> Option<u64> {
        self.values().filter_map(|version| version.expiry).min()
    }

    /// Returns whether the record has no visible value at any time: it has no live version, or the greatest is a delete
    /// marker.
    #[inline]
    #[must_use]
    pub fn is_tombstone(&self) -> bool {
        self.greatest().is_none_or(|version| version.is_delete_marker())
    }

    /// Returns the record's contribution to the key and expiry counts.
    #[inline]
    #[must_use]
    pub fn presence(&self) -> Presence {
        match &self.versions.single {
            Some(single) if single.base_time() > self.versions.flushed => single.presence(),
            _ if self.may_have_siblings() => Presence::from_versions(self.versions()),
            _ => Presence::default(),
        }
    }

    /// Returns a hash of the set of versions that are unexpired at `at_ms`, or zero if a plain read sees none. Together
    /// with [`RecordView::newest_time`], which every write increases, it lets `WATCH` detect every write, merge and
    /// expiry. Reaping and purging are invisible to clients and change neither.
    #[must_use]
    pub fn fingerprint(&self, at_ms: u64) -> u64 {
        if self.winner(at_ms).is_none() {
            return 0;
        }
        self.unexpired(at_ms).fold(0, |seed, version| {
            let mut entry = [0; format::ENTRY_BYTES];
            let (actor, time) = entry.split_at_mut(8);
            let Dot { actor: from, time: at } = version.dot;
            actor.copy_from_slice(&from.bits().to_le_bytes());
            time.copy_from_slice(&at.0.to_le_bytes());
            xxh3_64_with_seed(&entry, seed)
        })
    }
}

/// The live versions of a record in order of dots.
#[derive(Clone, Copy, Debug)]
pub struct Versions<'a> {
    single: Option<Version<'a>>,
    listed: Reader<'a>,
    context: &'a [EncodedEntry],
    layout: VersionLayout,
    flushed: Time,
}

impl Default for Versions<'_> {
    fn default() -> Self {
        let layout = VersionLayout::default();
        Versions { single: None, listed: Reader::new(&[]), context: &[], layout, flushed: Time::ZERO }
    }
}

impl<'a> Iterator for Versions<'a> {
    type Item = Version<'a>;

    #[inline]
    fn next(&mut self) -> Option<Version<'a>> {
        if let Some(version) = self.single.take() {
            return (version.base_time() > self.flushed).then_some(version);
        }
        while !self.listed.is_empty() {
            // Cannot fail: the view was validated on creation.
            let version = format::read_version(&mut self.listed, (self.context, self.layout)).ok()?;
            if version.base_time() > self.flushed {
                return Some(version);
            }
        }
        None
    }
}

/// Splits the payload of a SINGLE record with the KINDS flag into its kind and its bytes.
#[cold]
fn read_collection(payload: &[u8]) -> Result<(ValueKind, &[u8]), FormatError> {
    let read = format::read_kind(payload)?;
    if read.0 == ValueKind::String { Err(FormatError::Flags { flags: SINGLE | KINDS }) } else { Ok(read) }
}

/// A record that owns its bytes, for sending, for keeping across a wait, or as received from a peer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Record {
    bytes: Vec<u8>,
}

impl Record {
    /// Validates `bytes` and takes ownership of them.
    ///
    /// # Errors
    /// [`FormatError`] if they are not a record.
    pub fn decode(bytes: Vec<u8>) -> Result<Self, FormatError> {
        RecordView::decode(&bytes)?;
        Ok(Record { bytes })
    }

    /// Wraps bytes that a draft has just encoded, without validating them.
    pub(super) fn from_encoded(bytes: Vec<u8>) -> Self {
        Record { bytes }
    }

    /// Returns a view of the record.
    ///
    /// # Panics
    /// Never: the bytes were validated, or written by this module.
    #[must_use]
    pub fn view(&self) -> RecordView<'_> {
        RecordView::decode(&self.bytes).expect("the bytes were checked when the record was made")
    }

    /// The encoded bytes.
    #[must_use]
    pub fn as_bytes(&self) -> &[u8] {
        &self.bytes
    }

    /// Returns the encoded bytes by value.
    #[must_use]
    pub fn into_bytes(self) -> Vec<u8> {
        self.bytes
    }
}

/// Returns the greatest version, which determines the visible value.
#[inline]
pub(super) fn greatest<'a>(versions: impl Iterator<Item = Version<'a>>) -> Option<Version<'a>> {
    // There is usually only one, so no order is computed.
    versions.max_by(|one, other| one.order().cmp(&other.order()))
}

impl Presence {
    /// Returns the contribution of a record with these live versions.
    pub(super) fn from_versions<'a>(versions: impl Iterator<Item = Version<'a>> + Clone) -> Presence {
        let presence = Presence::from_all_versions(versions.clone());
        // A delete marker has the earliest possible expiry, so any marker shows up here.
        match presence.expiry {
            Some(EarliestExpiry { at_ms: DELETE_MARKER_EXPIRY, .. }) => Presence::from_values(versions),
            _ => presence,
        }
    }

    fn from_all_versions<'a>(versions: impl Iterator<Item = Version<'a>>) -> Presence {
        versions.fold(Presence::default(), |presence, version| {
            let own = version.expiry.map(|at_ms| EarliestExpiry { at_ms, written: version.dot.time });
            let earliest = [presence.expiry, own].into_iter().flatten().min();
            Presence { is_live: true, expiry: earliest }
        })
    }

    /// The slow path for versions that include delete markers. If the greatest is one, it hides all others.
    #[cold]
    fn from_values<'a>(versions: impl Iterator<Item = Version<'a>> + Clone) -> Presence {
        if greatest(versions.clone()).is_some_and(|version| version.is_delete_marker()) {
            return Presence::default();
        }
        Presence::from_all_versions(versions.filter(|version| !version.is_delete_marker()))
    }
}

#[cfg(test)]
mod tests {
    use annulus_base::types::ValueKind;
    use proptest::collection::vec;
    use proptest::prelude::{ProptestConfig, any, proptest};
    use proptest::sample::select;

    use super::{Record, RecordView, Version};
    use crate::causality::tests::{context_of, dot, record};
    use crate::causality::{
        Ballot, Derivation, EarliestExpiry, FormatError, MAX_ACTORS, Presence, PurgeBounds, RecordDraft, Time, merge,
        overwrite, replace_covered,
    };

    /// One record per line: a name, a space and the bytes in hex.
    const GOLDEN: &str = include_str!("../../../tests/data/records.txt");

    fn version(actor: u64, time: u64, expiry: Option<u64>) -> Version<'static> {
        Version { dot: dot(actor, time), payload: b"value", expiry, ..Version::default() }
    }

    fn with_kind(kind: ValueKind, version: Version<'static>) -> Version<'static> {
        Version { kind, ..version }
    }

    fn samples() -> Vec<(&'static str, Record)> {
        let after = |old: &Record, version| {
            let plan = replace_covered(&old.view(), &context_of(&[]), Time::ZERO, version);
            plan.expect("room").to_record()
        };
        let node_2 = (2 << 48) | 1_800_000_000_000;
        let none = record(&[], &[]);
        let single = after(&none, version(node_2, 1_800_000_000_123 << 16, None));
        let siblings = after(&after(&none, version(1, 5, None)), version(2, 9, Some(77)));
        let older = after(&siblings, version(1, 11, None));
        let before = record(&[(1, 5), (2, 9), (7, 3)], &[(7, 3)]);
        let mut prunable = overwrite(&before.view(), &context_of(&[]), Time::ZERO, version(3, 10, None)).expect("room");
        prunable.mark_prunable(&before.view());
        let prunable = prunable.to_record();
        let source = Derivation { base: dot(3, 4), ballot: Ballot::from_words([7, 5 << 16 | 2]).expect("a ballot") };
        vec![
            ("never-written", none.clone()),
            ("single", single),
            ("single-expiring", after(&none, version(1, 5, Some(1_800_000_000_500)))),
            ("tombstone", record(&[(1, 5), (2, 9)], &[])),
            ("after-restart", record(&[(1, 5), (2, 9)], &[(2, 9)])),
            ("siblings", siblings),
            ("older-sibling-of-one-actor", older),
            ("one-older-version", record(&[(1, 8)], &[(1, 3)])),
            ("grave", after(&none, Version::delete_marker(dot(1, 5)))),
            ("grave-above-a-value", after(&after(&none, version(1, 5, None)), Version::delete_marker(dot(2, 9)))),
            ("hash", after(&none, with_kind(ValueKind::Hash, version(1, 5, None)))),
            ("list-expiring", after(&none, with_kind(ValueKind::List, version(1, 5, Some(77))))),
            ("faded-entries", prunable),
            ("computed", after(&none, Version { derivation: Some(source), ..version(1, 5, None) })),
            (
                "computed-hash-expiring",
                after(
                    &none,
                    with_kind(ValueKind::Hash, Version { derivation: Some(source), ..version(1, 5, Some(77)) }),
                ),
            ),
            (
                "computed-beside-a-plain-write",
                after(&after(&none, version(1, 5, None)), Version { derivation: Some(source), ..version(2, 9, None) }),
            ),
            (
                "set-beside-a-string",
                after(&after(&none, version(1, 5, None)), with_kind(ValueKind::Set, version(2, 9, None))),
            ),
        ]
    }

    #[test]
    fn encoding_matches_golden_file() {
        let hex = |record: &Record| record.as_bytes().iter().map(|byte| format!("{byte:02x}")).collect::<String>();
        let written: String = samples().iter().map(|(name, record)| format!("{name} {}\n", hex(record))).collect();
        assert_eq!(written, GOLDEN, "a stored record would no longer be read: this needs a new flag");
        assert_eq!(samples()[1].1.as_bytes().len(), 17 + b"value".len());
    }

    #[test]
    fn truncation_and_unknown_flags_are_refused() {
        for (name, record) in samples() {
            let bytes = record.as_bytes();
            let head = if bytes[0] & 1 == 0 { bytes.len() } else { bytes.len() - b"value".len() };
            for end in 0..head {
                assert!(RecordView::decode(&bytes[..end]).is_err(), "{name} cut at {end}");
            }
            for flag in [2, 32, 64, 128].into_iter().filter(|flag| bytes[0] & 1 == 0 || *flag != 2) {
                let mut changed = bytes.to_vec();
                changed[0] |= flag;
                let refused = RecordView::decode(&changed).expect_err(name);
                assert_eq!(refused, FormatError::Flags { flags: changed[0] }, "{name}");
            }
        }
    }

    #[test]
    fn kinds_flag_is_set_only_for_collections() {
        for (name, record) in samples() {
            let kinds: Vec<ValueKind> = record.view().versions().map(|version| version.kind).collect();
            let has_others = kinds.iter().any(|kind| *kind != ValueKind::String);
            assert_eq!(record.as_bytes()[0] & 8 != 0, has_others, "{name}: {kinds:?}");
            let mut changed = record.as_bytes().to_vec();
            changed[0] ^= 8;
            let read = RecordView::decode(&changed).map(|view| view.versions().map(|version| version.kind).collect());
            assert_ne!(read.as_ref(), Ok(&kinds), "{name} with the flag turned");
        }
        let hash = samples().pop().map(|(_, record)| record.as_bytes().to_vec()).unwrap_or_default();
        let later: Vec<u8> = hash.iter().map(|byte| if *byte == ValueKind::Set as u8 { 5 } else { *byte }).collect();
        assert!(RecordView::decode(&later).is_err(), "a kind that a later version has brought");
    }

    #[test]
    fn non_canonical_encodings_are_refused() {
        let entry = |actor: u64, time: u64| [actor.to_le_bytes(), time.to_le_bytes()].concat();
        let check = |parts: &[&[u8]], what: &str| {
            let refused = RecordView::decode(&parts.concat()).expect_err(what).to_string();
            assert!(refused.contains(what), "{refused}");
        };
        check(&[&[0, 2], &entry(2, 1), &entry(1, 1), &[0]], "actors out of order");
        check(&[&[0, 2], &entry(1, 1), &entry(1, 2), &[0]], "actors out of order");
        check(&[&[0, 1], &entry(1, 0), &[0]], "timestamp out of range");
        check(&[&[1], &entry(1, u64::MAX)], "timestamp out of range");
        check(&[&[0, 1], &entry(1, 1), &[1, 0, 0]], "non-canonical encoding");
        check(&[&[0, 1], &entry(1, 1), &[1, 4, 0]], "not in the context");
        check(&[&[0, 1], &entry(1, 1), &[1, 1], &9u64.to_le_bytes(), &[0]], "does not cover");
        check(&[&[0, 2], &entry(1, 1), &entry(2, 1), &[2, 4, 0, 0, 0]], "versions out of order");
        check(&[&[0, 0, 0, 0]], "1 trailing bytes");
        check(&[&[0, 0x81, 4]], "announces 513 actors, at most 512 are allowed");
        check(&[&[0, 0, 0x81, 4]], "announces 513 versions, at most 512 are allowed");
        check(&[&[0, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 1]], "announces 18446744073709551615");
        check(&[&[0, 1], &entry(1, 1), &[1, 0, 0xff, 0xff, 3]], "ends at offset");
        check(&[&[]], "ends at offset 0");
    }

    #[test]
    fn greatest_version_wins_even_if_expired() {
        let mut current = record(&[], &[]);
        for version in [version(3, 5, None), version(2, 5, None), version(1, 9, Some(100))] {
            // Written concurrently on different nodes, and merged here.
            let one =
                overwrite(&RecordView::default(), &context_of(&[]), Time::ZERO, version).expect("room").to_record();
            let both = merge(&current.view(), &one.view(), PurgeBounds::default()).expect("room").plan.to_record();
            current = both;
        }
        let view = current.view();
        let winner = |at_ms| view.winner(at_ms).map(|version| version.dot);
        assert_eq!((winner(99), winner(100)), (Some(dot(1, 9)), None));
        assert_eq!((view.newest_dot(), view.newest_time()), (Some(dot(1, 9)), Time(9)));
        assert_eq!((view.earliest_expiry(), view.unexpired(100).count()), (Some(100), 2));
        let expiry = Some(EarliestExpiry { at_ms: 100, written: Time(9) });
        assert_eq!(view.presence(), Presence { is_live: true, expiry });
        assert_eq!(view.after_flush(Time(5)).versions().count(), 1);
        assert!(view.after_flush(Time(9)).is_tombstone());
        let none = RecordView::decode_or_empty(None).expect("nothing is read");
        assert_eq!((none.winner(0), none.newest_dot(), none.presence()), (None, None, Presence::default()));
    }

    #[test]
    fn delete_marker_hides_older_versions_and_is_not_counted() {
        let delete = |over: &[(u64, u64)], at| {
            let old = record(over, over);
            let plan =
                replace_covered(&old.view(), &context_of(&[]), Time::ZERO, Version::delete_marker(at)).expect("room");
            assert_eq!((plan.is_tombstone(), plan.value_count()), (true, over.len()));
            plan.to_record()
        };
        for hidden in [&[][..], &[(1, 5)], &[(1, 5), (3, 2)]] {
            let record = delete(hidden, dot(2, 9));
            let view = record.view();
            assert_eq!((view.winner(0), view.presence(), view.fingerprint(0)), (None, Presence::default(), 0));
            assert_eq!((view.is_tombstone(), view.values().count()), (true, hidden.len()), "siblings can be read");
        }
        let deleted = delete(&[], dot(2, 9));
        let later =
            replace_covered(&deleted.view(), &context_of(&[]), Time::ZERO, version(1, 11, Some(77))).expect("room");
        let later = later.to_record();
        let expiry = Some(EarliestExpiry { at_ms: 77, written: Time(11) });
        assert_eq!((later.view().presence(), later.view().versions().count()), (Presence { is_live: true, expiry }, 2));
        assert_eq!((later.view().is_tombstone(), later.view().earliest_expiry()), (false, Some(77)));
    }

    #[test]
    fn fingerprint_tracks_visible_versions() {
        let print = |entries: &[(u64, u64)], live: &[(u64, u64)]| record(entries, live).view().fingerprint(0);
        let siblings = print(&[(1, 5), (2, 9)], &[(1, 5), (2, 9)]);
        let mut prints =
            vec![print(&[(1, 5)], &[]), print(&[(1, 5)], &[(1, 5)]), print(&[(2, 9)], &[(2, 9)]), siblings];
        assert_eq!(print(&[(1, 5), (2, 9)], &[(1, 5)]), prints[1], "purging a context is no change");
        assert_eq!(record(&[(1, 5)], &[(1, 5)]).view().after_flush(Time(9)).fingerprint(0), 0, "as good as gone");
        let expiring =
            overwrite(&RecordView::default(), &context_of(&[]), Time::ZERO, version(1, 5, Some(77))).expect("room");
        let expiring = expiring.to_record();
        assert_eq!((expiring.view().fingerprint(76), expiring.view().fingerprint(77)), (prints[1], 0));
        let count = prints.len();
        prints.sort_unstable();
        prints.dedup();
        assert_eq!((prints.len(), prints[0]), (count, 0));
    }

    #[test]
    fn draft_reports_what_it_adds() {
        let [old, new] = [record(&[(1, 5)], &[(1, 5)]), record(&[(1, 5), (2, 9)], &[(2, 9)])];
        let adds = |plan: &Record, to: &Record| RecordDraft::from_record(&plan.view()).adds_to(&to.view());
        assert!(adds(&new, &old) && adds(&record(&[(1, 5)], &[]), &old));
        assert!(!adds(&old, &old) && !adds(&new, &new));
        assert!(!adds(&record(&[(2, 9)], &[(2, 9)]), &new), "a context that was cut adds nothing");
        let plan = RecordDraft::from_record(&RecordView::default());
        assert_eq!(plan.change_from(&old.view()).key_delta(), -1);
        let first = version(1, 5, None);
        let plan = overwrite(&RecordView::default(), &context_of(&[]), Time::ZERO, first).expect("room");
        assert_eq!(plan.change_from(&RecordView::default()).key_delta(), 1);
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(2000))]

        #[test]
        fn any_bytes_are_refused_or_read_back_the_same(
            flags in select(vec![0u8, 1, 2, 3, 4, 5, 8, 9, 12, 16, 24]),
            counts in (0u8..4, 0u8..4),
            bytes in vec(0u8..6, 0..120),
            noise in any::<Vec<u8>>(),
        ) {
            let _ = RecordView::decode(&noise);
            let mut near = vec![flags, counts.0];
            near.extend(bytes.iter().copied());
            if let Some(byte) = near.get_mut(2 + 16 * usize::from(counts.0)) {
                *byte = counts.1;
            }
            if let Ok(view) = RecordView::decode(&near) {
                let plan = RecordDraft::from_record(&view);
                assert_eq!(plan.to_record().as_bytes(), near, "one record, one encoding");
                assert_eq!(plan.encoded_len(), near.len());
            }
        }

        #[test]
        fn a_changed_byte_never_panics(sample in 0usize..10, at in any::<usize>(), byte in any::<u8>()) {
            let mut bytes = samples()[sample].1.clone().into_bytes();
            let at = at % bytes.len();
            bytes[at] = byte;
            if let Ok(record) = Record::decode(bytes) {
                let view = record.view();
                let _ = (view.fingerprint(0), view.presence(), view.winner(0), view.context());
                assert_eq!(RecordDraft::from_record(&view).to_record(), record, "one record, one encoding");
            }
        }
    }

    #[test]
    fn largest_context_round_trips() {
        let entries: Vec<_> = (0..MAX_ACTORS as u64).map(|actor| (actor, actor + 1)).collect();
        let record = record(&entries, &[(511, 3)]);
        assert_eq!(record.view().context(), context_of(&entries));
        assert_eq!((record.view().time_of(dot(100, 1).actor), record.view().covers(dot(511, 600))), (Time(101), false));
    }
}
