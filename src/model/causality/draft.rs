//! A draft of a record that is about to be written. Its exact encoded size is known in advance, so it needs only one
//! allocation.
//!
//! Invariant: entries are sorted by actor and versions by dot, and the context covers every version's dot.
//!
//! Up to four actors and two versions need no allocation. Payloads are borrowed until they are encoded.

use annulus_base::codec::{put_varint, varint_len};
use annulus_base::types::ValueKind;
use smallvec::SmallVec;

use crate::causality::format::{self, PRUNABLE, VersionLayout};
use crate::causality::prune::PrunableEntries;
use crate::causality::record::greatest;
use crate::causality::{
    Context, ContextFull, Dot, MAX_VERSIONS, Presence, PresenceChange, Record, RecordView, SingleVersion, Time, Version,
};

/// The number of versions stored inline.
const INLINE: usize = 2;

/// The reason why a changed record cannot be built.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DraftError {
    /// Too many actors.
    #[error(transparent)]
    Context(#[from] ContextFull),
    /// A write would leave more siblings than allowed.
    #[error("key has {count} concurrent values; read them with VGET and resolve")]
    Siblings {
        /// The number of siblings in the record.
        count: usize,
    },
    /// A merge would exceed the hard limit of the format.
    #[error("a record holds at most {MAX_VERSIONS} concurrent values")]
    Versions,
    /// The record covers a write with the greatest possible timestamp.
    #[error("the record's newest write is at {newest}, and no later timestamp exists")]
    NoTimeLeft {
        /// Greatest time covered.
        newest: Time,
    },
}

/// A decoded record that can be changed and then encoded.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RecordDraft<'a> {
    pub(super) context: Context,
    pub(super) versions: SmallVec<Version<'a>, INLINE>,
    /// Context entries that are marked for pruning.
    pub(super) prunable: Option<Box<PrunableEntries>>,
}

impl<'a> RecordDraft<'a> {
    /// Creates a draft that equals `record`.
    #[must_use]
    pub fn from_record(record: &RecordView<'a>) -> Self {
        RecordDraft {
            context: record.context(),
            versions: record.versions().collect(),
            prunable: PrunableEntries::from_record(record),
        }
    }

    /// The live versions in order of dots.
    #[must_use]
    pub fn versions(&self) -> &[Version<'a>] {
        &self.versions
    }

    /// The context.
    #[must_use]
    pub fn context(&self) -> &Context {
        &self.context
    }

    /// Returns whether the record has no visible value at any time; see [`RecordView::is_tombstone`].
    #[must_use]
    pub(crate) fn is_tombstone(&self) -> bool {
        greatest(self.versions.iter().copied()).is_none_or(|version| version.is_delete_marker())
    }

    /// Returns the number of versions that are not delete markers.
    #[must_use]
    pub fn value_count(&self) -> usize {
        self.versions.iter().filter(|version| !version.is_delete_marker()).count()
    }

    /// Removes the delete markers if there are no other versions. This is for a standalone replica, at which no write
    /// can arrive late.
    #[must_use]
    pub fn without_delete_markers(mut self) -> Self {
        if self.value_count() == 0 {
            self.versions.clear();
        }
        self
    }

    /// Replaces the payload of the version `dot`. The new payload must read the same at all future times, because other
    /// replicas keep the old one.
    pub fn replace_payload(&mut self, dot: Dot, payload: &'a [u8]) {
        if let Some(version) = self.versions.iter_mut().find(|version| version.dot == dot) {
            version.payload = payload;
        }
    }

    /// Makes the version `dot` a whole string.
    pub fn replace_with_string(&mut self, dot: Dot, payload: &'a [u8]) {
        self.replace_value(dot, ValueKind::String, payload);
    }

    /// Gives the version `dot` another representation of its value.
    pub fn replace_value(&mut self, dot: Dot, kind: ValueKind, payload: &'a [u8]) {
        if let Some(version) = self.versions.iter_mut().find(|version| version.dot == dot) {
            *version = Version { kind, payload, ..*version };
        }
    }

    /// Replaces the version that has the dot of `replacement`.
    pub fn replace_version(&mut self, replacement: Version<'a>) {
        if let Some(version) = self.versions.iter_mut().find(|version| version.dot == replacement.dot) {
            *version = replacement;
        }
    }

    /// Turns the version `dot` into a delete marker, because all its contents have expired on every replica.
    pub fn mark_deleted(&mut self, dot: Dot) {
        if let Some(version) = self.versions.iter_mut().find(|version| version.dot == dot) {
            *version = version.to_delete_marker();
        }
    }

    /// Covers and removes the version `dot`, which another version is known to have replaced.
    ///
    /// # Errors
    /// [`DraftError`] if the context would have too many actors.
    pub fn supersede(&mut self, dot: Dot) -> Result<(), DraftError> {
        self.context.insert(dot)?;
        self.versions.retain(|version| version.dot != dot);
        self.retain_prunable();
        Ok(())
    }

    /// Returns whether this draft has a write or a deletion that `record` is missing, so that the replica storing
    /// `record` needs an update. Context entries removed by purging do not count.
    #[must_use]
    pub fn adds_to(&self, record: &RecordView<'_>) -> bool {
        let named = |version: Version<'_>| (version.dot, version.is_delete_marker());
        !self.versions.iter().copied().map(named).eq(record.versions().map(named))
            || self.context.iter().any(|entry| !record.covers(entry))
    }

    /// Returns the effect on the key counts of replacing `old` with this draft.
    #[must_use]
    pub fn change_from(&self, old: &RecordView<'_>) -> PresenceChange {
        PresenceChange { before: old.presence(), after: Presence::from_versions(self.versions.iter().copied()) }
    }

    /// Bytes that [`RecordDraft::encode`] appends.
    #[must_use]
    pub fn encoded_len(&self) -> usize {
        if let Some(single) = self.as_single_version() {
            return single.encoded_len();
        }
        let layout = self.layout();
        let versions = self
            .versions_with_entries()
            .map(|(version, index, entry)| format::version_len(version, layout, (index, entry)));
        let prunable = if self.prunable.is_some() { format::prunable_len(self.context.len()) } else { 0 };
        let counts = 1 + format::context_len(self.context.len()) + prunable + varint_len(self.versions.len() as u64);
        counts + versions.sum::<usize>()
    }

    /// Appends the record's bytes to `out`.
    pub fn encode(&self, out: &mut Vec<u8>) {
        debug_assert!(self.versions.is_sorted_by(|one, next| one.dot < next.dot), "versions are sorted by dot");
        debug_assert!(self.versions.iter().all(|version| self.context.covers(version.dot)), "dots are covered");
        if let Some(single) = self.as_single_version() {
            return single.encode(out);
        }
        let layout = self.layout();
        out.push(layout.flags() | if self.prunable.is_some() { PRUNABLE } else { 0 });
        format::put_context(out, self.context.iter());
        if let Some(prunable) = &self.prunable {
            let are_prunable = self.context.iter().map(|entry| prunable.entries.binary_search(&entry).is_ok());
            format::put_prunable(out, prunable.horizon, are_prunable);
        }
        put_varint(out, self.versions.len() as u64);
        let put = |(version, index, entry)| format::put_version(out, version, layout, (index, entry));
        self.versions_with_entries().for_each(put);
    }

    /// Encodes the draft into an owned record.
    #[must_use]
    pub fn to_record(&self) -> Record {
        let mut bytes = Vec::with_capacity(self.encoded_len());
        self.encode(&mut bytes);
        Record::from_encoded(bytes)
    }

    /// Trims the record as far as purging allows. If every entry is at or below `floor`, drops the entries of actors
    /// without a live version, and drops everything if the record is a tombstone.
    ///
    /// This is all or nothing. An entry above the floor means that the record is newer than what every member is known
    /// to have. An entry below the floor may then be what prevents a deleted version, still stored by others, from
    /// reappearing.
    pub(super) fn trim(&mut self, floor: Time) {
        self.prune(floor);
        if self.context.iter().any(|entry| entry.time > floor) {
            return;
        }
        if self.is_tombstone() {
            self.versions.clear();
        }
        let RecordDraft { context, versions, .. } = self;
        context.retain(|entry| versions.iter().any(|version| version.dot.actor == entry.actor));
        self.retain_prunable();
    }

    fn layout(&self) -> VersionLayout {
        VersionLayout {
            has_kinds: self.versions.iter().any(|version| version.kind != ValueKind::String),
            has_computed: self.versions.iter().any(|version| version.derivation.is_some()),
        }
    }

    /// Returns the record as a single version, if it has the short encoding.
    fn as_single_version(&self) -> Option<SingleVersion<'_>> {
        let mut entries = self.context.iter();
        match (self.versions.as_slice(), entries.next(), entries.next()) {
            ([version], Some(entry), None) if version.dot == entry => Some(SingleVersion(version)),
            _ => None,
        }
    }

    /// Iterates over the versions, each with the index and value of its actor's context entry.
    fn versions_with_entries(&self) -> impl Iterator<Item = (&Version<'a>, usize, Dot)> {
        self.versions.iter().map(|version| {
            let (index, entry) = self.context.entry_of(version.dot.actor).expect("the context covers every version");
            (version, index, entry)
        })
    }
}
