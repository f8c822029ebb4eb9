//! Computes the outcome of a read-only operation from a record, whether it was read locally or merged from several
//! replicas.

use std::borrow::Cow;

use annulus_base::types::{Span, ValueKind};
use annulus_model::causality::{RecordDraft, RecordView, Time, Version, reap};
use annulus_model::collection::list::large::{EdgeWindow, ListHead};
use annulus_model::collection::list::{List, ListEnd};
use annulus_model::collection::{key_expiry, large_bytes, without_expired};

use crate::replica::apply::{Workspace, detached_operand};
use crate::replica::large::contents::Contents;
use crate::replica::large::elements_needed;
use crate::replica::operation::{
    Action, Current, Effect, Examine, Existed, Fingerprint, Found, Inputs, Operation, Outcome, Reach,
};
use crate::replica::{Failure, Moment, Retry};

/// Copies the winning value to the arena, and returns it with its metadata.
#[inline]
pub(super) fn found_value(record: &RecordView<'_>, now: Moment, arena: &mut Vec<u8>) -> Result<Outcome, Failure> {
    let Some(version) = record.winner(now.own_ms()) else { return Ok(Outcome::Absent) };
    let Contents::Inline(value) = Contents::of(&version) else { return Err(Failure::Retry(Retry::Large)) };
    Ok(found(&version, now, copy_value(&without_expired_fields(version.kind, value, now), arena)))
}

/// Returns the metadata of the winning value, with a span that carries only its size, as far as that is known.
#[inline]
pub(super) fn found_size(record: &RecordView<'_>, now: Moment) -> Outcome {
    let Some(version) = record.winner(now.own_ms()) else { return Outcome::Absent };
    let bytes = match Contents::of(&version) {
        Contents::Inline(value) => without_expired_fields(version.kind, value, now).len(),
        Contents::Chunked { len, .. } | Contents::Omitted { len, .. } if version.kind == ValueKind::ChunkedString => {
            len
        }
        Contents::Chunked { header, .. } => large_bytes(version.kind, header),
        Contents::Omitted { bytes, .. } => bytes,
    };
    found(&version, now, Span::new(0, bytes.min(u32::MAX as usize)))
}

#[inline]
fn found(version: &Version<'_>, now: Moment, value: Span) -> Outcome {
    Outcome::Found(Found {
        kind: version.kind.visible(),
        value,
        expiry: wall_expiry(version, now),
        written: version.dot.time,
    })
}

/// Like `found_value`, but fails with `WrongKind` unless the value is a string.
#[inline]
pub(super) fn found_string(record: &RecordView<'_>, now: Moment, arena: &mut Vec<u8>) -> Result<Outcome, Failure> {
    match record.winner(now.own_ms()) {
        None => Ok(Outcome::Absent),
        Some(version) if version.kind == ValueKind::ChunkedString => Err(Failure::Retry(Retry::Large)),
        Some(version) if version.kind != ValueKind::String => Err(Failure::WrongKind),
        Some(version) => {
            let kind = ValueKind::String;
            let value = copy_value(version.payload, arena);
            Ok(Outcome::Found(Found { kind, value, expiry: wall_expiry(&version, now), written: version.dot.time }))
        }
    }
}

/// Returns `value`, without its expired fields if it is a hash.
#[inline]
fn without_expired_fields(kind: ValueKind, value: &[u8], now: Moment) -> Cow<'_, [u8]> {
    let rest = if kind == ValueKind::Hash { without_expired(value, now.own_ms()) } else { None };
    rest.map_or(Cow::Borrowed(value), Cow::Owned)
}

/// Returns the value that an update or an examination of a `kind` value operates on.
#[inline]
pub(super) fn base_value<'a>(
    record: &RecordView<'a>,
    now: Moment,
    kind: Option<ValueKind>,
    reach: Reach,
    numbers: [i64; 3],
) -> Result<Option<BaseValue<'a>>, Failure> {
    let Some(version) = record.winner(now.own_ms()) else { return Ok(None) };
    if kind.is_some_and(|kind| kind != version.kind.visible()) {
        return Err(Failure::WrongKind);
    }
    let kind = version.kind.visible();
    let expiry = wall_expiry(&version, now);
    let written = version.dot.time;
    let (EdgeWindow { value, before, after }, edge) = match Contents::of(&version) {
        Contents::Inline(value) => {
            let value = without_expired_fields(kind, value, now);
            return Ok(Some(BaseValue { kind, value, expiry, written, before: 0, after: 0, edge: None }));
        }
        Contents::Chunked { header, .. } if kind == ValueKind::List => list_part(header, reach, numbers)?,
        Contents::Chunked { len, .. } | Contents::Omitted { len, .. } => (length_only(kind, len, reach)?, None),
    };
    Ok(Some(BaseValue { kind, value: Cow::Borrowed(value), expiry, written, before, after, edge }))
}

/// Returns an empty part of a value of `len` elements, if that is enough for an operation.
fn length_only(kind: ValueKind, len: usize, reach: Reach) -> Result<EdgeWindow<'static>, Failure> {
    match kind {
        ValueKind::String if reach == Reach::Bytes || reach.scans_string() => Err(Failure::Retry(Retry::Large)),
        ValueKind::String => Ok(EdgeWindow { value: &[], before: len, after: 0 }),
        _ if matches!(reach, Reach::Nothing | Reach::Bytes | Reach::ByteScan) => {
            Ok(EdgeWindow { value: &[0], before: len, after: 0 })
        }
        _ => Err(Failure::Retry(Retry::Large)),
    }
}

/// Returns the part of a large list that an operation needs, provided that the key's cell contains it. Also returns the
/// edge if the operation works at one end.
fn list_part(value: &[u8], reach: Reach, numbers: [i64; 3]) -> Result<(EdgeWindow<'_>, Option<Edge<'_>>), Failure> {
    let head = ListHead::read(value)?;
    let part = match reach {
        Reach::End { end } => head.outermost(end, elements_needed(numbers))?,
        Reach::Edge { end } => head.outermost(end, 0)?,
        Reach::IndexRange => head.edge_containing(&List::index_range_of(head.count(), numbers[0], numbers[1]))?,
        Reach::All | Reach::Index | Reach::Trim | Reach::Rotate { .. } => None,
        Reach::Find | Reach::Remove | Reach::Insert { .. } => None,
        _ => Some(EdgeWindow { value: &[0], before: head.count(), after: 0 }),
    };
    Ok((part.ok_or(Failure::Retry(Retry::Large))?, reach.end().map(|end| (head, end))))
}

/// The head of a large list, and the end that an update works on.
type Edge<'a> = (ListHead<'a>, ListEnd);

/// Returns the length of the record's greatest version if that is a chunked string, and otherwise 0.
pub(crate) fn chunked_string_len(record: &RecordView<'_>) -> usize {
    let string = record.greatest().filter(|version| version.kind == ValueKind::ChunkedString);
    string.and_then(|version| Contents::of(&version).large_len()).unwrap_or(0)
}

/// A copy of the value in a key's own cell, with its metadata.
pub(super) struct OwnedValue {
    pub(super) kind: ValueKind,
    pub(super) value: Vec<u8>,
    /// In wall clock time.
    pub(super) expiry: Option<u64>,
    pub(super) written: Time,
}

/// Returns a copy of the record's visible value. Fails if that is omitted.
pub(super) fn owned_value(record: &RecordView<'_>, now: Moment) -> Result<Option<OwnedValue>, Failure> {
    let Some(version) = record.winner(now.own_ms()) else { return Ok(None) };
    let value = without_expired_fields(version.kind, Contents::of(&version).stored()?, now).into_owned();
    Ok(Some(OwnedValue { kind: version.kind, value, expiry: wall_expiry(&version, now), written: version.dot.time }))
}

/// The value that an operation works on. It owns its bytes if they had to be rebuilt.
pub(super) struct BaseValue<'a> {
    kind: ValueKind,
    value: Cow<'a, [u8]>,
    expiry: Option<u64>,
    written: Time,
    /// Number of elements of a large list before and after `value`.
    before: usize,
    after: usize,
    edge: Option<Edge<'a>>,
}

impl BaseValue<'_> {
    #[inline]
    pub(super) fn current(&self) -> Current<'_> {
        let BaseValue { kind, expiry, written, before, after, .. } = *self;
        Current { kind, value: &self.value, expiry, written, before, after }
    }

    /// Whether the value is one end of a large list.
    #[inline]
    pub(super) fn is_edge(&self) -> bool {
        self.edge.is_some()
    }

    /// Whether the value differs from the bytes in the record.
    #[inline]
    pub(super) fn is_rebuilt(&self) -> bool {
        matches!(self.value, Cow::Owned(_))
    }

    /// Turns the updated edge of a large list in `value` into the new contents of the key's cell. Returns `None` if the
    /// update did not start from an edge.
    ///
    /// # Errors
    /// Returns `Retry::Large` if the update needs other cells too.
    #[inline]
    pub(super) fn splice_edge(
        &self,
        effect: Effect,
        piece: usize,
        value: &mut Vec<u8>,
    ) -> Option<Result<Effect, Failure>> {
        let (head, end) = self.edge.as_ref()?;
        match effect {
            Effect::Remove => {
                value.clear();
                value.push(0);
            }
            Effect::Write => {}
            _ => return Some(Ok(effect)),
        }
        let is_enough = head.try_replace_edge(*end, piece, value);
        Some(
            is_enough
                .map_err(Failure::from)
                .and_then(|is| if is { Ok(Effect::Write) } else { Err(Failure::Retry(Retry::Large)) }),
        )
    }
}

/// Returns the key's expiry in wall clock time.
#[inline]
fn wall_expiry(version: &Version<'_>, now: Moment) -> Option<u64> {
    let expiry =
        if version.kind == ValueKind::Hash { key_expiry(version.payload, version.expiry) } else { version.expiry };
    expiry.map(|expiry| now.slew.to_wall_ms(expiry))
}

/// Appends the value to the arena.
#[inline]
fn copy_value(value: &[u8], arena: &mut Vec<u8>) -> Span {
    let start = arena.len();
    arena.extend_from_slice(value);
    Span::new(start, value.len())
}

/// Runs `examine` on the record's visible value.
pub(super) fn run_examine(
    record: &RecordView<'_>,
    now: Moment,
    examine: Examine,
    kind: Option<ValueKind>,
    reach: Reach,
    inputs: &Inputs<'_>,
    arena: &mut Vec<u8>,
) -> Result<Outcome, Failure> {
    let start = base_value(record, now, kind, reach, inputs.numbers)?;
    let existed = if start.is_some() { Existed::Yes } else { Existed::No };
    let current = start.as_ref().map(BaseValue::current);
    let arena_len = arena.len();
    let answer = examine(current, &Inputs { now_ms: now.wall_ms, slew: now.slew, ..*inputs }, arena);
    inputs.check_steps().inspect_err(|_| arena.truncate(arena_len))?;
    Ok(Outcome::Examined(answer, existed))
}

/// Returns the record without expired or flushed values. Fails if all that remains is a visible collection or document, which has
/// commands of its own.
pub(super) fn live_versions<'a>(record: &RecordView<'a>, at_ms: u64) -> Result<RecordDraft<'a>, Failure> {
    let plan = reap(record, at_ms).unwrap_or_else(|| RecordDraft::from_record(record));
    let is_other_kind = record.winner(at_ms).is_some_and(|winner| winner.kind.visible() != ValueKind::String);
    if is_other_kind && plan.value_count() == 1 { Err(Failure::WrongKind) } else { Ok(plan) }
}

/// Copies the [`live_versions`] to the arena.
pub(super) fn versions(record: &RecordView<'_>, at_ms: u64, arena: &mut Vec<u8>) -> Result<Outcome, Failure> {
    let plan = live_versions(record, at_ms)?;
    if plan.versions().iter().any(|version| !matches!(Contents::of(version), Contents::Inline(_))) {
        return Err(Failure::Retry(Retry::Large));
    }
    let start = arena.len();
    plan.encode(arena);
    Ok(Outcome::Record(Span::new(start, arena.len() - start)))
}

/// Returns the fingerprint of a record whose database was flushed at `flushed`. A flush counts as a write to every key,
/// because the keys it removed are no longer known.
pub(super) fn fingerprint_of(record: &RecordView<'_>, at_ms: u64, flushed: Time) -> Fingerprint {
    Fingerprint { hash: record.fingerprint(at_ms), newest: record.newest_time().max(flushed) }
}

/// Wraps `fingerprint_of` in an outcome.
pub(super) fn fingerprint(record: &RecordView<'_>, at_ms: u64, flushed: Time) -> Outcome {
    Outcome::Fingerprint(fingerprint_of(record, at_ms, flushed))
}

/// Returns the outcome of a read-only operation on `record`, or `None` if the operation is a write.
pub(super) fn read_outcome(
    operation: &Operation,
    record: &RecordView<'_>,
    flushed: Time,
    work: Workspace<'_>,
) -> Option<Result<Outcome, Failure>> {
    let Workspace { input, arena, scratch, now, .. } = work;
    Some(Ok(match operation.action {
        Action::Read => return Some(found_string(record, now, arena)),
        Action::ReadAny => return Some(found_value(record, now, arena)),
        Action::Stat => found_size(record, now),
        Action::Versions => return Some(versions(record, now.own_ms(), arena)),
        Action::Fingerprint => fingerprint(record, now.own_ms(), flushed),
        Action::Examine(examine, params) => {
            let operand = &*detached_operand(params.operand, input, arena);
            let inputs = Inputs::at(now, params.numbers, operand);
            return Some(scratch.work_limit.metered(|meter| {
                run_examine(record, now, examine, params.kind, params.reach, &inputs.with(meter), arena)
            }));
        }
        Action::Write { .. } | Action::Store { .. } | Action::Delete | Action::Change(..) => return None,
        Action::ReplaceCovered { .. } | Action::RemoveCovered { .. } | Action::Build(..) => return None,
    }))
}
