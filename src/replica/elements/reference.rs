//! A long collection in a record that goes to another replica. Where elements lie is each replica's own business, so what travels is a
//! *reference*: a version that the other one is likely to hold, and what has become of it since; or else all elements.
//!
//! ```text
//! ten bytes that begin no collection | varints: count of elements, about how many bytes
//!     | 0, a dot: actor u64, time u64                         | changes, see `collection::edits`
//!     | 1, all elements as a value of the short form, prefixed |
//! ```
//!
//! Invariant: no replica keeps one. Who holds neither the version nor what it names refuses the record, and the key is settled: then all
//! elements are transferred.

use smallvec::SmallVec;

use crate::causality::{Actor, Dot, Plan, RecordView, Time, Version};
use crate::codec::{Reader, put_bytes, put_u64, put_varint};
use crate::collection::{TOLD, Unreadable, has_chunks, large_bytes, large_count};
use crate::types::Kind;

const OF_VERSION: u8 = 0;
const OF_ALL: u8 = 1;

/// What the other replica begins with.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::replica) enum Base<'a> {
    /// What this version holds.
    Version(Dot),
    /// These elements, as a value of the short form.
    All(&'a [u8]),
}

/// A long collection as others are told of it.
#[derive(Clone, Copy, Debug)]
pub(in crate::replica) struct Reference<'a> {
    /// How many elements it has.
    pub(in crate::replica) count: usize,
    /// About how many bytes.
    pub(in crate::replica) bytes: usize,
    pub(in crate::replica) base: Base<'a>,
    /// What has become of that.
    pub(in crate::replica) edits: &'a [u8],
}

impl<'a> Reference<'a> {
    /// The reference in the place of a value; `None` if `payload` is the value.
    #[inline]
    pub(in crate::replica) fn of(kind: Kind, payload: &'a [u8]) -> Option<Result<Reference<'a>, Unreadable>> {
        if kind == Kind::String { None } else { payload.strip_prefix(&TOLD).map(Reference::read) }
    }

    fn read(bytes: &'a [u8]) -> Result<Reference<'a>, Unreadable> {
        let mut reader = Reader::new(bytes);
        let mut size = || usize::try_from(reader.varint()?).map_err(|_| Unreadable);
        let (count, bytes) = (size()?, size()?);
        let base = match reader.u8()? {
            OF_VERSION => Base::Version(Dot { actor: Actor::from_bits(reader.u64()?), time: Time(reader.u64()?) }),
            OF_ALL => Base::All(reader.prefixed()?),
            _ => return Err(Unreadable),
        };
        Ok(Reference { count, bytes, base, edits: reader.rest() })
    }

    /// What stands in the place of a version's value.
    fn to(version: &Version<'_>, base: Base<'a>, edits: &'a [u8]) -> Self {
        let count = large_count(version.kind, version.payload).unwrap_or_default();
        Reference { count, bytes: large_bytes(version.kind, version.payload), base, edits }
    }

    fn encode(&self) -> Vec<u8> {
        let all = if let Base::All(value) = self.base { value.len() } else { 0 };
        let mut out = Vec::with_capacity(TOLD.len() + 50 + all + self.edits.len());
        out.extend_from_slice(&TOLD);
        [self.count, self.bytes].into_iter().for_each(|size| put_varint(&mut out, size as u64));
        match self.base {
            Base::Version(Dot { actor, time }) => {
                out.push(OF_VERSION);
                put_u64(&mut out, actor.bits());
                put_u64(&mut out, time.0);
            }
            Base::All(value) => {
                out.push(OF_ALL);
                put_bytes(&mut out, value);
            }
        }
        out.extend_from_slice(self.edits);
        out
    }
}

/// What an operation has done to the elements of a long collection.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(in crate::replica) enum News {
    /// Nothing.
    #[default]
    Nothing,
    /// These changes.
    Edits(Vec<u8>),
    /// All of them are new: a value of the short form.
    All(Vec<u8>),
}

/// Bytes of changes under one lock. Of more all elements are sent, once they are asked for.
const MOST_EDITS: usize = 8 << 20;

/// What a key held at one moment.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(in crate::replica) struct State {
    /// The newest write that was known.
    pub(in crate::replica) newest: Time,
    /// The greatest version, and a number for what names its elements.
    pub(in crate::replica) version: Option<(Dot, u64)>,
}

/// What has become of a long collection under one lock.
#[derive(Clone, Debug, Default)]
pub(in crate::replica) struct Trail {
    /// The version that it was before, unless all is new.
    begun: Option<Dot>,
    all: Option<Vec<u8>>,
    edits: Vec<u8>,
    /// The version that it has led to.
    last: Option<Dot>,
}

impl Trail {
    /// The trail of a record that [`put_written`] has made.
    pub(in crate::replica) fn of_written(record: &[u8]) -> Option<Trail> {
        let version = RecordView::decode(record).ok()?.greatest()?;
        let Base::Version(base) = Reference::of(version.kind, version.payload)?.ok()?.base else { return None };
        Some(Trail { begun: Some(base), last: Some(version.dot), ..Trail::default() })
    }

    /// An operation has made the version `now` of `before`.
    pub(in crate::replica) fn follow(&mut self, before: State, now: State, news: News) {
        let dot = |state: State| state.version.map(|(dot, _)| dot);
        let (was, is) = (dot(before), dot(now));
        let edits = match news {
            News::All(value) => {
                *self = Trail { all: Some(value), last: is, ..Trail::default() };
                return;
            }
            _ if was == is => return,
            News::Edits(edits) => edits,
            News::Nothing if before.version.map(|(_, names)| names) == now.version.map(|(_, names)| names) => {
                Vec::new()
            }
            // Nobody has said what was changed: others have to be sent everything.
            News::Nothing => {
                *self = Trail::default();
                return;
            }
        };
        if self.last.is_none() || self.last != was {
            *self = Trail { begun: was, ..Trail::default() };
        }
        self.edits.extend_from_slice(&edits);
        self.last = is;
        if self.edits.len() > MOST_EDITS {
            *self = Trail::default();
        }
    }

    fn base(&self) -> Option<Base<'_>> {
        self.all.as_deref().map(Base::All).or(self.begun.map(Base::Version))
    }
}

/// Whether a version holds a reference.
#[inline]
pub(in crate::replica) fn is_reference(version: &Version<'_>) -> bool {
    version.kind != Kind::String && version.payload.starts_with(&TOLD)
}

/// Whether elements of `version` lie in cells of their own.
#[inline]
pub(in crate::replica) fn is_large(version: &Version<'_>) -> bool {
    version.kind != Kind::String && !is_reference(version) && has_chunks(version.kind, version.payload)
}

/// Appends a record as others are told of it: `trail` is what was done to its collection, if that is known.
#[inline]
pub(in crate::replica) fn put_told(record: &RecordView<'_>, trail: Option<&Trail>, out: &mut Vec<u8>) {
    if record.versions().any(|version| is_large(&version)) {
        return put_references(record, trail, out);
    }
    put_with(record, &[], out);
}

#[cold]
fn put_references(record: &RecordView<'_>, trail: Option<&Trail>, out: &mut Vec<u8>) {
    let refer = |version: Version<'_>| {
        let trail = trail.filter(|trail| trail.last == Some(version.dot));
        let base = trail.and_then(Trail::base).unwrap_or(Base::Version(version.dot));
        (version.dot, Reference::to(&version, base, trail.map_or(&[], |trail| &trail.edits)).encode())
    };
    let references: Payloads = record.versions().filter(is_large).map(refer).collect();
    put_with(record, &references, out);
}

/// Appends a record with all elements of some versions: values of the short form, by their dots.
pub(in crate::replica) fn put_all(record: &RecordView<'_>, all: &[(Dot, Vec<u8>)], out: &mut Vec<u8>) {
    let value = |dot| all.iter().find(|(known, _)| *known == dot).map(|(_, value)| &value[..]);
    let refer = |version: Version<'_>| {
        Some((version.dot, Reference::to(&version, Base::All(value(version.dot)?), &[]).encode()))
    };
    let references: Payloads = record.versions().filter_map(refer).collect();
    put_with(record, &references, out);
}

/// What versions hold instead.
type Payloads = SmallVec<[(Dot, Vec<u8>); 1]>;

fn put_with(record: &RecordView<'_>, payloads: &[(Dot, Vec<u8>)], out: &mut Vec<u8>) {
    let mut plan = Plan::unchanged(record);
    payloads.iter().for_each(|(dot, payload)| plan.shorten(*dot, payload));
    out.reserve(plan.encoded_len());
    plan.encode(out);
}

/// Appends the record that was written in the place of `old`, as others are told of it. No element was changed.
#[cold]
pub(in crate::replica) fn put_written(old: &RecordView<'_>, written: &RecordView<'_>, out: &mut Vec<u8>) {
    let mut trail = Trail::default();
    for version in written.versions().filter(is_large) {
        let before = old.versions().find(|before| before.has_value_of(&version));
        trail = Trail { begun: before.map(|before| before.dot), last: Some(version.dot), ..Trail::default() };
    }
    put_told(written, Some(&trail), out);
}

/// Whether a record that others have sent has a reference in the place of a value.
#[must_use]
pub fn tells_of_elements(record: &RecordView<'_>) -> bool {
    record.versions().any(|version| is_reference(&version))
}

/// How a record goes to others whose key was written before, in a record that nobody was sent yet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Next {
    /// In the place of that one: it says all.
    Alone,
    /// The same, as these bytes.
    Joined(Vec<u8>),
    /// Behind it: it begins with what that one leads to, or with what came from elsewhere in between.
    Behind,
}

/// Longer changes are not copied once more for the next one.
const JOINED_BYTES: usize = 64 << 10;

/// How the record `next` goes to others behind `last`.
#[must_use]
pub fn behind(last: &[u8], next: &[u8]) -> Next {
    let (Ok(last_record), Ok(next_record)) = (RecordView::decode(last), RecordView::decode(next)) else {
        return Next::Alone;
    };
    let mut made = Payloads::new();
    for version in next_record.versions().filter(is_reference) {
        let Some(Ok(reference)) = Reference::of(version.kind, version.payload) else { return Next::Behind };
        let Base::Version(base) = reference.base else { continue };
        let is_base = |known: &Version<'_>| known.dot == base && known.kind == version.kind;
        let known = last_record.versions().find(is_base).filter(|_| last.len() + next.len() <= JOINED_BYTES);
        let Some(known) = known else { return Next::Behind };
        let (base, earlier) = match Reference::of(known.kind, known.payload) {
            Some(Ok(earlier)) => (earlier.base, earlier.edits),
            Some(Err(_)) => return Next::Behind,
            None => (Base::All(known.payload), &[][..]),
        };
        let edits = [earlier, reference.edits].concat();
        made.push((version.dot, Reference { base, edits: &edits, ..reference }.encode()));
    }
    rewritten(&next_record, &made).map_or(Next::Alone, Next::Joined)
}

/// The record without the elements that it brings, to be kept for somebody who is away; `None` if it brings none. Whoever gets it has the
/// key settled.
#[must_use]
pub fn without_elements(bytes: &[u8]) -> Option<Vec<u8>> {
    let record = RecordView::decode(bytes).ok()?;
    let mut made = Payloads::new();
    for version in record.versions().filter(is_reference) {
        let reference = Reference::of(version.kind, version.payload)?.ok()?;
        made.push((version.dot, Reference { base: Base::Version(version.dot), edits: &[], ..reference }.encode()));
    }
    rewritten(&record, &made)
}

/// The record `header` with the elements that `whole` has of the same versions; `None` if there are none.
#[must_use]
pub fn with_elements(header: &[u8], whole: &RecordView<'_>) -> Option<Vec<u8>> {
    let header = RecordView::decode(header).ok()?;
    let is_wanted = |version: &Version<'_>| {
        is_reference(version) && header.versions().any(|other| other.dot == version.dot && is_reference(&other))
    };
    let found: Payloads =
        whole.versions().filter(is_wanted).map(|version| (version.dot, version.payload.to_vec())).collect();
    rewritten(&header, &found)
}

fn rewritten(record: &RecordView<'_>, payloads: &[(Dot, Vec<u8>)]) -> Option<Vec<u8>> {
    if payloads.is_empty() {
        return None;
    }
    let mut bytes = Vec::new();
    put_with(record, payloads, &mut bytes);
    Some(bytes)
}
