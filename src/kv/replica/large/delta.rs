//! The replication encoding of large collections. Chunk layout is local to each replica, so a replicated record carries
//! a *delta* instead: a base version that the receiver probably stores plus the edits since, or else all elements.
//!
//! ```text
//! ten-byte marker that starts no collection | varints: element count, approximate bytes
//!     | 0, a dot: actor u64, time u64                       | edits, see `collection::edits`
//!     | 1, all elements as a length-prefixed inline value   |
//! ```
//!
//! Invariant: no replica stores a delta. A replica that has neither the version nor its base rejects the record, and
//! then fetches what it has missed.

use annulus_base::codec::{Reader, put_bytes, put_u64, put_varint};
use annulus_base::types::ValueKind;
use annulus_model::causality::{Actor, Dot, RecordDraft, RecordView, Time, Version};
use annulus_model::collection::{DELTA_PREFIX, Unreadable, has_chunks, large_bytes, large_count};
use smallvec::SmallVec;

use crate::replica::large::omitted::OmittedString;
use crate::thresholds::Threshold;

const BASE_VERSION: u8 = 0;
const BASE_FULL: u8 = 1;

/// The value that a delta's edits apply to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::replica) enum DeltaBase<'a> {
    /// The value of this version.
    Version(Dot),
    /// These elements, as an inline value.
    Full(&'a [u8]),
}

/// A large collection as it is sent to other replicas.
#[derive(Clone, Copy, Debug)]
pub(in crate::replica) struct Delta<'a> {
    /// The number of elements.
    pub(in crate::replica) count: usize,
    /// The approximate size in bytes.
    pub(in crate::replica) bytes: usize,
    pub(in crate::replica) base: DeltaBase<'a>,
    /// The edits to apply to the base.
    pub(in crate::replica) edits: &'a [u8],
}

impl<'a> Delta<'a> {
    /// Parses a payload as a delta, or returns `None` if it is an ordinary value.
    #[inline]
    pub(in crate::replica) fn parse(kind: ValueKind, payload: &'a [u8]) -> Option<Result<Delta<'a>, Unreadable>> {
        // An outline has one in place of a JSON document too.
        if kind != ValueKind::String { payload.strip_prefix(&DELTA_PREFIX).map(Delta::read) } else { None }
    }

    fn read(bytes: &'a [u8]) -> Result<Delta<'a>, Unreadable> {
        let mut reader = Reader::new(bytes);
        let mut size = || usize::try_from(reader.varint()?).map_err(|_| Unreadable);
        let count = size()?;
        let bytes = size()?;
        let base = match reader.u8()? {
            BASE_VERSION => {
                DeltaBase::Version(Dot { actor: Actor::from_bits(reader.u64()?), time: Time(reader.u64()?) })
            }
            BASE_FULL => DeltaBase::Full(reader.prefixed()?),
            _ => return Err(Unreadable),
        };
        Ok(Delta { count, bytes, base, edits: reader.rest() })
    }

    /// Creates the delta that replaces a version's value.
    fn for_version(version: &Version<'_>, base: DeltaBase<'a>, edits: &'a [u8]) -> Self {
        let count = large_count(version.kind, version.payload).unwrap_or_default();
        Delta { count, bytes: large_bytes(version.kind, version.payload), base, edits }
    }

    pub(in crate::replica) fn encode(&self) -> Vec<u8> {
        let all = if let DeltaBase::Full(value) = self.base { value.len() } else { 0 };
        let mut out = Vec::with_capacity(DELTA_PREFIX.len() + 50 + all + self.edits.len());
        out.extend_from_slice(&DELTA_PREFIX);
        [self.count, self.bytes].into_iter().for_each(|size| put_varint(&mut out, size as u64));
        match self.base {
            DeltaBase::Version(Dot { actor, time }) => {
                out.push(BASE_VERSION);
                put_u64(&mut out, actor.bits());
                put_u64(&mut out, time.0);
            }
            DeltaBase::Full(value) => {
                out.push(BASE_FULL);
                put_bytes(&mut out, value);
            }
        }
        out.extend_from_slice(self.edits);
        out
    }
}

/// How an operation changed the elements of a large collection.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(in crate::replica) enum ElementChange {
    /// No change.
    #[default]
    Nothing,
    /// These encoded edits.
    Edits(Vec<u8>),
    /// All elements were replaced by this inline value.
    Replaced(Vec<u8>),
    /// The collection was made from this inline value and these edits.
    Split(Vec<u8>, Vec<u8>),
}

/// Maximum size of the edits under one lock. Beyond it, the other replicas have to copy the whole collection.
const MAX_EDIT_BYTES: usize = 48 << 20;

/// A summary of a key's record at one moment.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(in crate::replica) struct KeyState {
    /// The newest time in the context.
    pub(in crate::replica) newest: Time,
    /// The greatest version's dot, and a hash of its header.
    pub(in crate::replica) version: Option<(Dot, u64)>,
    /// The same for its large siblings.
    pub(in crate::replica) hidden: Vec<(Dot, u64)>,
}

/// The accumulated changes to a large collection under one lock.
#[derive(Clone, Debug, Default)]
pub(in crate::replica) struct DeltaChain {
    /// The version that the edits start from, unless all elements were replaced.
    base_dot: Option<Dot>,
    full_value: Option<Vec<u8>>,
    edits: Vec<u8>,
    /// The version that the edits lead to.
    last: Option<Dot>,
    /// Versions that were written again unchanged, such as siblings under a new ballot: each new dot with the old one.
    rewritten: Vec<(Dot, Dot)>,
}

impl DeltaChain {
    /// Recovers the chain from a record that [`put_written`] encoded.
    pub(in crate::replica) fn from_written(record: &[u8]) -> Option<DeltaChain> {
        let version = RecordView::decode(record).ok()?.greatest()?;
        let DeltaBase::Version(base) = Delta::parse(version.kind, version.payload)?.ok()?.base else { return None };
        Some(DeltaChain { base_dot: Some(base), last: Some(version.dot), ..DeltaChain::default() })
    }

    /// Adds the versions that were written again in a record that [`put_written`] encoded.
    pub(in crate::replica) fn add_rewritten(&mut self, record: &[u8]) {
        for version in RecordView::decode(record).unwrap_or_default().versions() {
            if let Some(Ok(Delta { base: DeltaBase::Version(base), .. })) = Delta::parse(version.kind, version.payload)
            {
                self.rewritten.push((version.dot, base));
            }
        }
    }

    /// The dot that the unchanged version `dot` had when the chain began.
    fn original_dot(&self, dot: Dot) -> Dot {
        self.rewritten.iter().rfind(|(new, _)| *new == dot).map_or(dot, |(_, old)| *old)
    }

    /// Adds an operation that changed the state from `before` to `now`.
    pub(in crate::replica) fn extend(&mut self, before: &KeyState, now: &KeyState, change: ElementChange) {
        let with_original = |(dot, header_hash): &(Dot, u64)| {
            let (old, _) = before.version.iter().chain(&before.hidden).find(|(_, other)| other == header_hash)?;
            Some((*dot, self.original_dot(*old)))
        };
        let rewritten = now.hidden.iter().filter_map(with_original).collect();
        self.extend_greatest(before, now, change);
        self.rewritten = rewritten;
    }

    fn extend_greatest(&mut self, before: &KeyState, now: &KeyState, change: ElementChange) {
        let dot = |state: &KeyState| state.version.map(|(dot, _)| dot);
        let was = dot(before);
        let is = dot(now);
        let edits = match change {
            ElementChange::Replaced(value) => {
                *self = DeltaChain { full_value: Some(value), last: is, ..DeltaChain::default() };
                return;
            }
            ElementChange::Split(value, edits) => {
                *self = DeltaChain { full_value: Some(value), edits, last: is, ..DeltaChain::default() };
                return;
            }
            _ if was == is => return,
            ElementChange::Edits(edits) => edits,
            ElementChange::Nothing
                if before.version.map(|(_, header_hash)| header_hash)
                    == now.version.map(|(_, header_hash)| header_hash) =>
            {
                Vec::new()
            }
            // The change is unknown, so other replicas need all elements.
            ElementChange::Nothing => {
                *self = DeltaChain::default();
                return;
            }
        };
        if self.last.is_none() || self.last != was {
            *self = DeltaChain { base_dot: was, ..DeltaChain::default() };
        }
        self.edits.extend_from_slice(&edits);
        self.last = is;
        if self.edits.len() > MAX_EDIT_BYTES {
            *self = DeltaChain::default();
        }
    }

    pub(in crate::replica) fn leads_to(&self, dot: Dot) -> bool {
        self.last == Some(dot)
    }

    fn base(&self) -> Option<DeltaBase<'_>> {
        self.full_value.as_deref().map(DeltaBase::Full).or(self.base_dot.map(DeltaBase::Version))
    }
}

/// Whether a version's payload is a delta.
#[inline]
pub(in crate::replica) fn is_delta(version: &Version<'_>) -> bool {
    version.kind != ValueKind::String && version.payload.starts_with(&DELTA_PREFIX)
}

/// Whether `version` is stored in chunks.
#[inline]
pub(in crate::replica) fn is_large(version: &Version<'_>) -> bool {
    version.kind.is_collection() && !is_delta(version) && has_chunks(version.kind, version.payload)
}

/// Appends a record in its replication encoding. `chain` has the changes to its collection, if they are known.
#[inline]
pub(in crate::replica) fn put_replicated(record: &RecordView<'_>, chain: Option<&DeltaChain>, out: &mut Vec<u8>) {
    if record.versions().any(|version| is_large(&version)) {
        return put_deltas(record, chain, out);
    }
    put_with_payloads(record, &[], out);
}

#[cold]
fn put_deltas(record: &RecordView<'_>, chain: Option<&DeltaChain>, out: &mut Vec<u8>) {
    let to_delta = |version: Version<'_>| {
        let original = chain.map_or(version.dot, |chain| chain.original_dot(version.dot));
        let chain = chain.filter(|chain| chain.last == Some(version.dot));
        let base = chain.and_then(DeltaChain::base).unwrap_or(DeltaBase::Version(original));
        (version.dot, Delta::for_version(&version, base, chain.map_or(&[], |chain| &chain.edits)).encode())
    };
    let deltas: Payloads = record.versions().filter(is_large).map(to_delta).collect();
    put_with_payloads(record, &deltas, out);
}

/// Appends a record with all elements of some versions, given as inline values by dot.
pub(in crate::replica) fn put_full(record: &RecordView<'_>, all: &[(Dot, Vec<u8>)], out: &mut Vec<u8>) {
    let value = |dot| all.iter().find(|(known, _)| *known == dot).map(|(_, value)| &value[..]);
    let to_delta = |version: Version<'_>| {
        Some((version.dot, Delta::for_version(&version, DeltaBase::Full(value(version.dot)?), &[]).encode()))
    };
    let deltas: Payloads = record.versions().filter_map(to_delta).collect();
    put_with_payloads(record, &deltas, out);
}

/// Replacement payloads by dot.
type Payloads = SmallVec<(Dot, Vec<u8>), 1>;

fn put_with_payloads(record: &RecordView<'_>, payloads: &[(Dot, Vec<u8>)], out: &mut Vec<u8>) {
    let mut plan = RecordDraft::from_record(record);
    payloads.iter().for_each(|(dot, payload)| plan.replace_payload(*dot, payload));
    out.reserve(plan.encoded_len());
    plan.encode(out);
}

/// Appends the record that replaced `old`, in its replication encoding, for a write that changed no elements.
#[cold]
pub(in crate::replica) fn put_written(old: &RecordView<'_>, written: &RecordView<'_>, out: &mut Vec<u8>) {
    let mut chain = DeltaChain::default();
    for version in written.versions().filter(is_large) {
        let before = old.versions().find(|before| before.has_same_value(&version));
        chain.rewritten.extend(before.map(|before| (version.dot, before.dot)));
    }
    put_replicated(written, Some(&chain), out);
}

/// Whether a received record contains a delta.
#[must_use]
pub(crate) fn has_delta(record: &RecordView<'_>) -> bool {
    record.versions().any(|version| is_delta(&version))
}

fn deltas<'a>(record: &RecordView<'a>) -> impl Iterator<Item = Delta<'a>> {
    record.versions().filter_map(|version| Delta::parse(version.kind, version.payload)?.ok())
}

/// The approximate size of the collections that the deltas of a received record stand for.
fn collection_bytes(record: &RecordView<'_>) -> usize {
    deltas(record).fold(0, |sum, delta| sum.saturating_add(delta.bytes))
}

/// Whether repairs send the collections of a received record whole.
#[must_use]
pub(crate) fn is_small(record: &RecordView<'_>) -> bool {
    collection_bytes(record) <= Threshold::WholeCollectionBytes.get()
}

/// What sending `record` without its elements counts against limits, because its receiver may fetch them. A catch-up of
/// a larger collection has limits of its own.
#[must_use]
pub(crate) fn fetch_bytes(record: &[u8]) -> usize {
    RecordView::decode(record).map_or(0, |record| collection_bytes(&record).min(Threshold::WholeCollectionBytes.get()))
}

/// Whether a received record has a delta that needs a base version.
#[must_use]
pub(crate) fn lacks_elements(record: &RecordView<'_>) -> bool {
    deltas(record).any(|delta| matches!(delta.base, DeltaBase::Version(_)))
}

/// How to send a record when an earlier record of the same key is still queued.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Coalesced {
    /// The record replaces the queued one, because it is self-contained.
    Replace,
    /// These merged bytes replace the queued record.
    Merged(Vec<u8>),
    /// The record follows the queued one, because its base is that record's result or a version that arrived in
    /// between.
    Append,
}

/// Decides how to send the record `next` while `last` is still queued.
#[must_use]
pub(crate) fn coalesce(last: &[u8], next: &[u8]) -> Coalesced {
    let Ok(last_record) = RecordView::decode(last) else { return Coalesced::Replace };
    let Ok(next_record) = RecordView::decode(next) else { return Coalesced::Replace };
    let mut made = Payloads::new();
    // The base of an omitted string is the version that was granted, never the queued one.
    for version in next_record.versions().filter(|it| is_delta(it) && OmittedString::of_version(it).is_none()) {
        let Some(Ok(delta)) = Delta::parse(version.kind, version.payload) else { return Coalesced::Append };
        let DeltaBase::Version(base) = delta.base else { continue };
        let is_base = |known: &Version<'_>| known.dot == base && known.kind == version.kind;
        if last.len() + next.len() > Threshold::MergedDeltaBytes.get() {
            return Coalesced::Append;
        }
        let Some(known) = last_record.versions().find(is_base) else { return Coalesced::Append };
        let (base, earlier) = match Delta::parse(known.kind, known.payload) {
            Some(Ok(earlier)) => (earlier.base, earlier.edits),
            Some(Err(_)) => return Coalesced::Append,
            None => (DeltaBase::Full(known.payload), &[][..]),
        };
        let edits = [earlier, delta.edits].concat();
        made.push((version.dot, Delta { base, edits: &edits, ..delta }.encode()));
    }
    replace_payloads(&next_record, &made).map_or(Coalesced::Replace, Coalesced::Merged)
}

/// Returns the record without its elements and edits, for storing as a hint, or `None` if it has no delta. Its receiver
/// fetches them.
#[must_use]
pub(crate) fn without_elements(bytes: &[u8]) -> Option<Vec<u8>> {
    let record = RecordView::decode(bytes).ok()?;
    let mut made = Payloads::new();
    for version in record.versions().filter(is_delta) {
        let delta = Delta::parse(version.kind, version.payload)?.ok()?;
        made.push((version.dot, Delta { base: DeltaBase::Version(version.dot), edits: &[], ..delta }.encode()));
    }
    replace_payloads(&record, &made)
}

fn replace_payloads(record: &RecordView<'_>, payloads: &[(Dot, Vec<u8>)]) -> Option<Vec<u8>> {
    if payloads.is_empty() {
        return None;
    }
    let mut bytes = Vec::new();
    put_with_payloads(record, payloads, &mut bytes);
    Some(bytes)
}
