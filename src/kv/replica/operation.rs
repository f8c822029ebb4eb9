//! The plain values that commands send to a replica: operations, update functions and outcomes.
//!
//! An operation refers to its key and value by position, in the request buffer or the batch's arena, instead of owning
//! them. A pipeline of a thousand SETs is therefore a thousand small structs and no allocation. A read-modify-write is
//! a function pointer with a few parameters, and runs under the key's lock.

use std::borrow::Cow;
use std::ops::Range;

use annulus_base::codec::Items;
#[cfg(test)]
use annulus_base::codec::put_item;
use annulus_base::types::{Database, Span, ValueKind};
use annulus_model::causality::{ClockSlew, Time};
use annulus_model::collection::list::ListEnd;
use annulus_model::collection::stream::StreamRows;
use annulus_model::collection::{Element, string};

use crate::planted::Bug;
use crate::replica::Recipe;
use crate::replica::large::long::WorkMeter;
use crate::replica::{Failure, Moment, Retry, SortedSetReader, StringReader, Wakes};
use crate::wire::ErrorKind;

/// The location of an operation's bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Operand {
    /// In the buffer that the request arrived in.
    Input(Span),
    /// In the arena of the batch.
    Arena(Span),
}

impl Operand {
    /// The number of bytes.
    pub(super) fn len(self) -> usize {
        let (Operand::Input(span) | Operand::Arena(span)) = self;
        span.len as usize
    }
}

impl Default for Operand {
    fn default() -> Self {
        Operand::Input(Span::default())
    }
}

/// One operation on one cell.
#[derive(Clone, Copy, Debug)]
pub struct Operation {
    /// The key's database.
    pub database: Database,
    /// The user's key.
    pub key: Operand,
    /// What to do.
    pub action: Action,
}

/// What an operation does with its cell.
#[derive(Clone, Copy, Debug)]
pub enum Action {
    /// Reads the string that an ordinary client sees: the greatest version, unless it has expired. Fails for other
    /// types.
    Read,
    /// Like `Read`, for a value of any type.
    ReadAny,
    /// Reads only the metadata: presence, length, expiry and write time.
    Stat,
    /// Computes an answer from the visible value, copying only what the answer needs.
    Examine(Examine, Params),
    /// Returns the record's current fingerprint, for WATCH.
    Fingerprint,
    /// A plain SET, which supersedes everything that the record's context covers. An expiry in the past leaves no
    /// value.
    Write {
        /// The new value.
        value: Operand,
        /// When it expires, in milliseconds since the Unix epoch.
        expiry: Option<u64>,
    },
    /// Like `Write`, for a value of any type.
    Store {
        /// The value's type.
        kind: ValueKind,
        /// The new value.
        value: Operand,
        /// When it expires, in milliseconds since the Unix epoch.
        expiry: Option<u64>,
    },
    /// A plain DEL.
    Delete,
    /// Returns all unexpired versions and the record's causal context.
    Versions,
    /// Writes a value that supersedes the versions that `token` covers, and keeps other siblings. An expiry in the past
    /// leaves no new value.
    ReplaceCovered {
        /// The encoded context to supersede.
        token: Operand,
        /// The new value.
        value: Operand,
        /// When it expires, in milliseconds since the Unix epoch.
        expiry: Option<u64>,
    },
    /// Deletes the versions that `token` covers, and keeps other siblings.
    RemoveCovered {
        /// The encoded context to delete.
        token: Operand,
        /// The token in the signed form that clients use, for forwarding the command to another member.
        signed: Operand,
    },
    /// A read-modify-write.
    Change(Change, Params),
    /// Writes the chunks of a large value for this key, without changing the key. It finds their header, or a short value,
    /// for `Store` in the same transaction. It finds nothing if the command has to compute the value itself.
    Build(Recipe, Params),
}

impl Action {
    /// Whether the action may use the stored value, and not only its versions, type, size and expiry.
    #[inline]
    #[must_use]
    pub fn needs_value(&self) -> bool {
        !matches!(self, Action::Stat | Action::Fingerprint)
    }
}

/// Computes a new value from the current one, under the key's lock.
pub type Change = fn(Option<Current<'_>>, &Inputs<'_>, &mut Draft<'_>) -> Effect;

/// Computes an answer from the current value, and appends the answer's bytes to the arena.
pub type Examine = fn(Option<Current<'_>>, &Inputs<'_>, &mut Vec<u8>) -> Answer;

/// The parameters of an update or examination. The function defines their meaning.
#[derive(Clone, Copy, Debug)]
pub struct Params {
    /// The expected value type, a string by default. A key of another type fails before the function is called. `None`
    /// accepts any type.
    pub kind: Option<ValueKind>,
    /// Numeric parameters.
    pub numbers: [i64; 3],
    /// A byte string, or several encoded as [`Items`].
    pub operand: Operand,
    /// The part of a large collection that the function needs.
    pub reach: Reach,
    /// Whether a value that the update stores is the handle of an [`Upload`](crate::replica::Upload).
    pub has_uploads: bool,
}

// Every operation of a pipeline has room for them, even a GET.
const _: () = assert!(size_of::<Params>() <= 40);

/// The part of a large collection that an operation needs. The value passed to the function contains at least that
/// part, with the number of elements before and after it. Indexes and counts are shared with the function, in
/// [`Params::numbers`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[expect(missing_docs, reason = "each variant describes its fields")]
pub enum Reach {
    /// All elements. A write replaces the whole value.
    #[default]
    All,
    /// Only existence and the element count. A write replaces the whole value.
    Nothing,
    /// `count` elements at one end; of a list, at least one. Low scores are on the left. A write replaces the given elements.
    /// Numbers: `[_, count]`.
    End { end: ListEnd },
    /// Like `End`, for a push, so there may be no elements.
    Edge { end: ListEnd },
    /// The element at a Redis-style index. A write replaces the given elements with the same number of elements.
    /// Numbers: `[index]`.
    Index,
    /// The elements between two Redis-style indexes. Read-only.
    /// Numbers: `[start, stop]`.
    IndexRange,
    /// No elements, or at least those that stay. The list is trimmed to these indexes, and the answer is `OK`.
    /// Numbers: `[start, stop]`.
    Trim,
    /// No elements. The outermost element at `from` moves to `to`, and is the answer.
    Rotate { from: ListEnd, to: ListEnd },
    /// No elements. The answer is [`Answer::indexes`] of the list elements that equal the operand, with the options of `LPOS`.
    /// Numbers: `[rank, count, max_len]`.
    Find,
    /// No elements, or all of them. The elements that `Find` would find are removed, and the answer is their number.
    /// Numbers: `[rank, count]`.
    Remove,
    /// No elements, or all of them. The operand's second item is inserted before or after the first list element that equals its
    /// first. The answer is the new length, or -1.
    Insert { is_after: bool },
    /// All elements of a collection that has members; only existence for a list.
    Members,
    /// Like `Members` if the collection is small enough, otherwise only the element count.
    AllIfSmall,
    /// No elements. The answer is the size of a large set or sorted set, in bytes.
    Size,
    /// No elements of a large sorted set, but [`Inputs::sorted_set`] to read them. Read-only.
    SortedSeek,
    /// The element that the operand names. A write replaces the given elements.
    Name,
    /// Like `Name`, for the elements that the operand's items name.
    Names,
    /// Like `Names`, with items that alternate between a name and a value.
    Pairs,
    /// Random elements, which are distinct unless `count` is negative. A write replaces the given elements. If they are most of
    /// the collection, the function receives all elements and samples them itself.
    /// Numbers: `[count, seed]`.
    Random,
    /// A scan page, plus some following elements.
    /// Numbers: `[cursor, count]`.
    Page,
    /// The element that the operand names, with its rank given by the number of elements before and after it.
    Rank,
    /// The elements in the range that the operand encodes. A negative `limit` is none. An update must remove them, and answer
    /// their number.
    /// Numbers: `[_, offset, limit]`.
    Range { is_reverse: bool },
    /// No elements, or all of them. The answer is the number of elements in the range.
    RangeCount,
    /// Of a large hash, the expired fields in one of `parts` ranges. A write replaces them. An inline hash is stored without its
    /// expired fields, even if the function keeps it.
    /// Numbers: `[part, parts]`.
    ExpiredFields,
    /// No elements. Removes the fields that have expired by `until_ms`. The answer is the hash to resume from.
    /// Numbers: `[from_hash, until_ms]`.
    SweepExpired,
    /// The newest entries of a stream, with [`Inputs::rows`] for the rest. A write consists of its changes.
    StreamSeek,
    /// Of a string, only the bytes that the arguments name or the answer contains, through [`Inputs::string`]. A write
    /// consists of calls of [`Draft::overwrite`].
    Bytes,
    /// Any bytes of a string, through [`Inputs::string`]. Otherwise like `Nothing`.
    ByteScan,
}

impl Reach {
    /// The end at which the operation works, if it needs only that.
    pub(super) fn end(self) -> Option<ListEnd> {
        if let Reach::End { end } | Reach::Edge { end } = self { Some(end) } else { None }
    }

    /// Whether the function needs all of a string as its value.
    pub(super) fn needs_whole_string(self) -> bool {
        matches!(self, Reach::All | Reach::Members)
    }

    /// Whether the work may grow with the length of a string.
    pub(super) fn scans_string(self) -> bool {
        self.needs_whole_string() || self == Reach::ByteScan
    }

    /// Whether an update's result replaces only the given elements rather than the whole value.
    pub(super) fn writes_part(self) -> bool {
        match self {
            Reach::End { .. } | Reach::Edge { .. } | Reach::Index | Reach::StreamSeek | Reach::ExpiredFields => true,
            Reach::Name | Reach::Names | Reach::Pairs | Reach::Random | Reach::Range { .. } => true,
            Reach::All | Reach::Nothing | Reach::IndexRange | Reach::Trim | Reach::Rotate { .. } => false,
            Reach::Find | Reach::Remove | Reach::Insert { .. } => false,
            Reach::Size | Reach::SortedSeek | Reach::Bytes | Reach::ByteScan => false,
            Reach::Members
            | Reach::AllIfSmall
            | Reach::Page
            | Reach::Rank
            | Reach::RangeCount
            | Reach::SweepExpired => false,
        }
    }
}

impl Default for Params {
    fn default() -> Self {
        Params {
            kind: Some(ValueKind::String),
            numbers: [0; 3],
            operand: Operand::default(),
            reach: Reach::All,
            has_uploads: false,
        }
    }
}

/// The current value, as passed to an update or examination.
#[derive(Clone, Copy, Debug)]
pub struct Current<'a> {
    /// The value's type.
    pub kind: ValueKind,
    /// The payload.
    pub value: &'a [u8],
    /// When it expires, in milliseconds since the Unix epoch.
    pub expiry: Option<u64>,
    /// The time of its version, which every write changes.
    pub written: Time,
    /// Number of elements of a large collection before those in `value`.
    pub before: usize,
    /// Number of elements after those in `value`.
    pub after: usize,
}

impl Current<'_> {
    /// Whether `value` is only a part of the collection.
    #[must_use]
    pub fn is_partial(&self) -> bool {
        self.before + self.after > 0
    }
}

/// The arguments of an update or examination.
#[derive(Clone, Copy, Debug, Default)]
pub struct Inputs<'a> {
    /// The command's numeric parameters.
    pub numbers: [i64; 3],
    /// The bytes of `Params::operand`.
    pub operand: &'a [u8],
    /// The time at which expiry is evaluated, in milliseconds since the Unix epoch.
    pub now_ms: u64,
    /// Converts between wall clock time and the time in which expiries are stored.
    pub slew: ClockSlew,
    /// Access to the chunks of a large stream.
    pub rows: Option<&'a dyn StreamRows>,
    /// Access to the chunks of a large sorted set.
    pub sorted_set: Option<&'a dyn SortedSetReader>,
    /// Access to the chunks of a string, or to the external values of a hash.
    pub string_chunks: Option<&'a dyn StringReader>,
    /// Limits the work that the function reports with [`Inputs::spend_steps`].
    pub meter: Option<&'a WorkMeter>,
}

/// A string, whether it is stored whole or in chunks. A missing key is an empty string.
#[derive(Clone, Copy, Debug)]
pub struct StringView<'a> {
    /// Its length.
    pub len: usize,
    whole: &'a [u8],
    chunks: Option<&'a dyn StringReader>,
}

impl<'a> StringView<'a> {
    /// Returns the bytes in `range`. The result may be shorter, as at the end of the string.
    #[inline]
    #[must_use]
    pub fn slice(&self, range: Range<usize>) -> Cow<'a, [u8]> {
        match self.chunks {
            Some(chunks) => Cow::Owned(chunks.slice(range)),
            None => Cow::Borrowed(self.whole.get(range.start..range.end.min(self.len)).unwrap_or_default()),
        }
    }

    /// Returns all bytes.
    #[inline]
    #[must_use]
    pub fn all(&self) -> Cow<'a, [u8]> {
        self.slice(0..self.len)
    }

    /// Returns the byte at `index`.
    #[inline]
    #[must_use]
    pub fn get(&self, index: usize) -> Option<u8> {
        self.slice(index..index + 1).first().copied()
    }
}

impl<'a> Inputs<'a> {
    /// Creates the arguments of an operation that runs at `now`.
    #[inline]
    pub(super) fn at(now: Moment, numbers: [i64; 3], operand: &'a [u8]) -> Self {
        Inputs {
            numbers,
            operand,
            now_ms: now.wall_ms,
            slew: now.slew,
            rows: None,
            sorted_set: None,
            string_chunks: None,
            meter: None,
        }
    }

    #[inline]
    pub(super) fn with(self, meter: &'a WorkMeter) -> Self {
        Inputs { meter: Some(meter), ..self }
    }

    /// The steps that the function may take before its operation is long. A step takes about as long as scanning a byte.
    #[must_use]
    pub fn steps_left(&self) -> usize {
        self.meter.map_or(usize::MAX, WorkMeter::left)
    }

    /// Counts work that the size of the chunks read does not bound. Returns `false` if the operation is now long. The function
    /// should then stop, and its result is discarded.
    pub fn spend_steps(&self, steps: usize) -> bool {
        self.meter.is_none_or(|meter| meter.spend(steps))
    }

    /// Fails if the function has taken too many steps.
    #[inline]
    pub(super) fn check_steps(&self) -> Result<(), Failure> {
        if self.steps_left() > 0 { Ok(()) } else { Err(Failure::Retry(Retry::Long)) }
    }

    /// Returns the string `current`, for [`Reach::Bytes`] and [`Reach::ByteScan`].
    #[inline]
    #[must_use]
    pub fn string<'s>(&'s self, current: Option<Current<'s>>) -> StringView<'s> {
        let (whole, before) = current.map_or((&[][..], 0), |current| (current.value, current.before));
        StringView { len: before + whole.len(), whole, chunks: self.string_chunks }
    }

    /// Returns the value of a hash's field. If it is external and cannot be read now, the operation's result is discarded.
    #[inline]
    #[must_use]
    pub fn value_of<'e>(&self, field: &Element<'e>) -> Cow<'e, [u8]> {
        match field.external {
            None => Cow::Borrowed(field.value),
            Some(value) => Cow::Owned(self.string_chunks.map(|chunks| chunks.external(value)).unwrap_or_default()),
        }
    }

    /// Returns the byte strings in the operand.
    #[inline]
    #[must_use]
    pub fn items(&self) -> Items<'a> {
        Items::new(self.operand)
    }
}

/// The output of an update function.
#[derive(Debug)]
pub struct Draft<'a> {
    /// The new value, empty at first; used when the effect is [`Effect::Write`] or [`Effect::Replace`].
    pub value: &'a mut Vec<u8>,
    /// The new value's type. Initially the type that the update expects.
    pub kind: ValueKind,
    /// The new value's expiry; starts as the current one's (as `KEEPTTL` does).
    pub expiry: Option<u64>,
    /// The command's answer.
    pub answer: Answer,
    /// Storage for the answer's bytes: append them, then refer to their span.
    pub arena: &'a mut Vec<u8>,
    /// Whether the update did more than its command's name says, which has a keyspace event of its own: XADD has trimmed
    /// the stream, XREADGROUP has created a consumer, or HEXPIRE has deleted fields.
    pub has_side_effect: bool,
    /// The blocked clients for which the new value may have something.
    pub wakes: Wakes,
    /// Receives the edits of [`Draft::overwrite`] instead of `value`, if the string is changed in place.
    pub(super) patches: Option<&'a mut Vec<Patch>>,
    /// Whether `value` lacks an edit that would have padded it with many zeros.
    pub(super) has_gap: bool,
}

/// An edit that would pad a whole string with more zeros runs again on chunks.
const MAX_PADDING_BYTES: usize = 1 << 20;

/// New bytes for a part of a string.
#[derive(Debug)]
pub(super) struct Patch {
    pub(super) offset: usize,
    pub(super) bytes: Vec<u8>,
}

impl<'a> Draft<'a> {
    /// Creates a draft with the type that the update expects, and the current expiry.
    #[inline]
    pub(crate) fn new(kind: ValueKind, expiry: Option<u64>, value: &'a mut Vec<u8>, arena: &'a mut Vec<u8>) -> Self {
        Draft {
            value,
            kind,
            expiry,
            answer: Answer::Nil,
            arena,
            has_side_effect: false,
            wakes: Wakes::All,
            patches: None,
            has_gap: false,
        }
    }

    /// Makes the new value the current string `old` with `bytes` at `offset`, padded with zeros up to there. Further
    /// calls add to that. An update that calls this must not use `value`, because a transaction may skip the copy.
    pub fn overwrite(&mut self, old: StringView<'_>, offset: usize, bytes: &[u8]) {
        if let Some(patches) = &mut self.patches {
            return patches.push(Patch { offset, bytes: bytes.to_vec() });
        }
        if offset > old.len + MAX_PADDING_BYTES {
            self.has_gap = true;
            return;
        }
        if self.value.is_empty() {
            self.value.reserve(old.len.max(offset + bytes.len()));
            self.value.extend_from_slice(old.whole);
        }
        string::overwrite(self.value, offset, bytes);
    }

    /// Puts `bytes` into the arena and answers with them.
    pub fn answer_bytes(&mut self, bytes: &[u8]) {
        self.answer = Answer::bytes(bytes, self.arena);
    }
}

/// What an update does to the cell.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Effect {
    /// Nothing.
    Keep,
    /// Replaces the current value with the draft's, which was computed from it. Other siblings are kept.
    Write,
    /// Replaces all values with the draft's value and expiry, as SET does. An expiry in the past leaves no value.
    Replace,
    /// Gives all values the draft's expiry, which is not in the past.
    Touch,
    /// Deletes the key with all its values, as DEL does.
    Remove,
}

/// The answer of an update or examination.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub enum Answer {
    /// No value.
    #[default]
    Nil,
    /// `+OK`.
    Ok,
    /// A number.
    Integer(i64),
    /// Bytes of the arena.
    Bytes(Span),
    /// Byte strings in the arena, as [`Items`].
    List(Span),
    /// An error. The value is left unchanged.
    Error(AnswerError),
}

/// The kind of an error, and its line, which starts with the error code and has no leading dash.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum AnswerError {
    /// With a constant line.
    Static(ErrorKind, &'static str),
    /// With a line in the arena.
    Stored(ErrorKind, Span),
}

impl Answer {
    /// The error for a stored collection that cannot be decoded. The value is left unchanged.
    pub const UNREADABLE: Answer = Answer::limit("ERR the stored value cannot be read");

    /// An error that Redis would give too.
    #[must_use]
    pub const fn error(line: &'static str) -> Answer {
        Answer::Error(AnswerError::Static(ErrorKind::Redis, line))
    }

    /// An error that Redis would not give.
    #[must_use]
    pub const fn limit(line: &'static str) -> Answer {
        Answer::Error(AnswerError::Static(ErrorKind::Limit, line))
    }

    /// Appends `bytes` to the arena and returns them as an answer.
    #[inline]
    #[must_use]
    pub fn bytes(bytes: &[u8], arena: &mut Vec<u8>) -> Answer {
        let start = arena.len();
        arena.extend_from_slice(bytes);
        Answer::Bytes(Span::new(start, bytes.len()))
    }

    /// Appends `items` to the arena and returns them as an answer.
    #[cfg(test)]
    pub(crate) fn list<'a>(items: impl IntoIterator<Item = &'a [u8]>, arena: &mut Vec<u8>) -> Answer {
        let start = arena.len();
        items.into_iter().for_each(|item| put_item(arena, item));
        Answer::list_from(start, arena)
    }

    /// Returns a list answer of the items in the arena from offset `start`.
    #[must_use]
    pub fn list_from(start: usize, arena: &[u8]) -> Answer {
        Answer::List(Span::new(start, arena.len() - start))
    }
}

impl Fingerprint {
    /// Whether the record has changed since `seen`. A value that has expired since counts as changed, as in Redis 7.
    /// One that had already expired and has now been removed does not.
    #[must_use]
    pub fn has_changed_since(&self, seen: Fingerprint) -> bool {
        self.hash != seen.hash || self.newest > seen.newest && !Bug::WatchIgnoresTombstone.is_planted()
    }
}

/// The range and limit of a key scan.
#[derive(Clone, Copy, Debug)]
pub struct PageRequest {
    /// Where to begin: a cursor as `SCAN` shows it (`slot << 32 | hash`), 0 for the first page.
    pub cursor: u64,
    /// The exclusive end slot; 16,384 scans to the end.
    pub end_slot: u16,
    /// Where the page ends.
    pub limit: PageLimit,
    /// A glob pattern that returned keys must match.
    pub pattern: Option<Operand>,
}

/// Where a page ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PageLimit {
    /// For `SCAN`: after examining about this many live keys, matching or not, or very many dead ones. Never between
    /// keys of equal hash.
    Examine(usize),
    /// For `CLUSTER GETKEYSINSLOT`: after returning this many keys, without a cursor.
    First(usize),
    /// For `KEYS`: at the end of the range. More than this many keys is an error.
    All(usize),
}

/// The result of an operation.
#[derive(Clone, Copy, Debug)]
pub enum Outcome {
    /// Not applied yet.
    Pending,
    /// There is no value.
    Absent,
    /// A value was found.
    Found(Found),
    /// The write is done.
    Written,
    /// The delete is done. Reports whether an unexpired value existed.
    Deleted(Existed),
    /// The update is done, or decided to change nothing.
    Changed(Answer),
    /// The value was examined, if there was one.
    Examined(Answer, Existed),
    /// The record's fingerprint.
    Fingerprint(Fingerprint),
    /// An encoded record in the arena, with its full context but without expired or flushed versions.
    Record(Span),
    /// A write that supersedes selected siblings is done.
    Replaced {
        /// Number of remaining unexpired versions, including the new one.
        versions: usize,
        /// The record's encoded context in the arena, if the new version is the only one.
        context: Option<Span>,
    },
    /// A page: keys are `Results::page_keys[first..first + count]`.
    Page {
        /// Index of the first key.
        first: usize,
        /// Number of keys.
        count: usize,
        /// The cursor of the next page, or 0 at the end.
        cursor: u64,
    },
    /// A number of keys.
    Count(u64),
    /// The operation failed. The value is the index of its failure in the batch.
    Failed(usize),
}

impl Outcome {
    /// Returns an update's answer, or `None` for other outcomes.
    #[must_use]
    pub fn changed(self) -> Option<Answer> {
        match self {
            Outcome::Changed(answer) => Some(answer),
            _ => None,
        }
    }

    /// Returns whether a read found a value, or `None` for other outcomes.
    #[must_use]
    pub fn looked_up(self) -> Option<Existed> {
        match self {
            Outcome::Found(_) => Some(Existed::Yes),
            Outcome::Absent => Some(Existed::No),
            Outcome::Examined(_, existed) => Some(existed),
            _ => None,
        }
    }
}

/// Whether a key existed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Existed {
    /// An unexpired value existed.
    Yes,
    /// No unexpired value existed.
    No,
}

/// A value that was read.
#[derive(Clone, Copy, Debug)]
pub struct Found {
    /// The value's type.
    pub kind: ValueKind,
    /// The value in the arena. For `Action::Stat` only its length is meaningful.
    pub value: Span,
    /// When it expires, in milliseconds since the Unix epoch.
    pub expiry: Option<u64>,
    /// When it was written.
    pub written: Time,
}

/// A record's state in a few bytes, compared by `EXEC` with what `WATCH` saw.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Fingerprint {
    /// Hash over the dots of unexpired versions; 0 if there are none.
    pub hash: u64,
    /// The time of the newest write in the record's context, or of its database's last flush. Only this reveals a key
    /// that was written and deleted again. Purging lowers it, so only a later time indicates a change.
    pub newest: Time,
}
