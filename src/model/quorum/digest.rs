//! Digests: a record's version metadata without its payloads, used to compare replicas in quorum reads and writes.
//!
//! Invariant: two digests are compared only above the greater of their purge floors, because one replica may already
//! have purged what the other still stores.

use smallvec::SmallVec;

use crate::causality::{Context, Derivation, Dot, RecordView, Time, Version, VersionOrder, is_stale};

/// The identity and expiry of a live version.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LiveDot {
    /// The write that created it.
    pub dot: Dot,
    /// When it expires, in milliseconds since the Unix epoch.
    pub expiry: Option<u64>,
    /// The version it was computed from, if it is the result of an update.
    pub source: Option<Derivation>,
}

impl LiveDot {
    /// Extracts the metadata of `version`.
    #[must_use]
    pub fn from_version(version: &Version<'_>) -> LiveDot {
        LiveDot { dot: version.dot, expiry: version.expiry, source: version.derivation }
    }

    /// Whether it has expired at `at_ms`.
    #[must_use]
    pub fn is_expired(&self, at_ms: u64) -> bool {
        self.version().is_expired(at_ms)
    }

    /// Whether it is a delete marker rather than a value.
    #[must_use]
    pub(crate) fn is_delete_marker(&self) -> bool {
        self.version().is_delete_marker()
    }

    /// The greatest of the given siblings, which determines the visible value.
    #[must_use]
    pub fn greatest(live: &[LiveDot]) -> Option<&LiveDot> {
        live.iter().max_by_key(|live| VersionOrder::new(live.dot, live.source))
    }

    fn version(&self) -> Version<'static> {
        Version { dot: self.dot, payload: &[], expiry: self.expiry, derivation: self.source, ..Version::default() }
    }
}

/// A replica's record of a cell, without payloads.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CellDigest {
    /// The live versions, sorted by dot.
    pub live: SmallVec<LiveDot, 1>,
    /// The context entries above the purge floor.
    pub context: Context,
    /// The replica's purge floor for the partition.
    pub floor: Time,
    /// That floor if the replica is known to be complete, and otherwise zero; see [`crate::causality::combine`].
    pub complete_until: Time,
    /// The replica's clock at the time of the response.
    pub hlc: Time,
}

impl CellDigest {
    /// The digest of `record` at a replica with this purge floor and clock.
    #[must_use]
    pub fn from_record(record: &RecordView<'_>, floor: Time, hlc: Time) -> CellDigest {
        let live = record.versions().map(|version| LiveDot::from_version(&version));
        let above = record.entries().filter(|entry| entry.time > floor);
        CellDigest { live: live.collect(), context: collect(above), floor, complete_until: Time::ZERO, hlc }
    }

    /// Records whether the replica is complete: neither pending nor suspected of having lost data.
    #[must_use]
    pub fn with_completeness(self, is_complete: bool) -> CellDigest {
        CellDigest { complete_until: if is_complete { self.floor } else { Time::ZERO }, ..self }
    }

    /// Whether both replicas store the same versions and context, ignoring what may have been purged.
    #[must_use]
    pub fn matches(&self, other: &CellDigest) -> bool {
        let floor = self.floor.max(other.floor);
        // A version's expiry changes only when it becomes a delete marker.
        self.live_after_purge(floor) == other.live_after_purge(floor)
            && self.context_above(floor).eq(other.context_above(floor))
    }

    /// Whether this replica has every version of the other, or a version that supersedes it, and none that the other
    /// may have deleted.
    #[must_use]
    pub(crate) fn includes(&self, other: &CellDigest) -> bool {
        // Fast path: replicas usually match, and no merge is needed.
        self.matches(other)
            || !self.may_be_deleted_in(other) && self.merge(other).is_some_and(|merged| merged.matches(self))
    }

    /// Whether `other` lacks a version so old that its digest would not show a delete of it.
    fn may_be_deleted_in(&self, other: &CellDigest) -> bool {
        let live = self.live_after_purge(self.floor.max(other.floor));
        live.iter().any(|live| live.dot.time <= other.floor && !other.contains(live.dot))
    }

    /// Merges two digests as their records would be combined. Returns `None` if the context has too many actors.
    #[must_use]
    pub fn merge(&self, other: &CellDigest) -> Option<CellDigest> {
        let is_stale_dot = |dot| is_stale(dot, &[self, other], |it| it.complete_until, |it| it.contains(dot));
        let kept = |mine: &CellDigest, theirs: &CellDigest| {
            let survives = |live: &LiveDot| match theirs.live.iter().find(|other| other.dot == live.dot) {
                Some(marker) if marker.is_delete_marker() => Some(*marker),
                Some(_) => Some(*live),
                None => (!theirs.context.covers(live.dot) && !is_stale_dot(live.dot)).then_some(*live),
            };
            mine.live.iter().filter_map(survives).collect::<Vec<_>>()
        };
        let mut live: SmallVec<LiveDot, 1> = SmallVec::from_vec(kept(self, other));
        live.extend(kept(other, self).into_iter().filter(|theirs| !self.contains(theirs.dot)));
        live.sort_unstable_by_key(|live| live.dot);
        let (floor, hlc) = (self.floor.max(other.floor), self.hlc.max(other.hlc));
        let context = Context::join_of(self.context_above(floor), other.context_above(floor)).ok()?;
        let complete_until = self.complete_until.max(other.complete_until);
        Some(CellDigest { live, context, floor, complete_until, hlc })
    }

    /// The live versions that remain once tombstones up to `floor` are purged.
    fn live_after_purge(&self, floor: Time) -> &[LiveDot] {
        let is_purged = |marker: &LiveDot| marker.dot.time <= floor && self.context_above(floor).next().is_none();
        match LiveDot::greatest(&self.live) {
            Some(marker) if marker.is_delete_marker() && is_purged(marker) => &[],
            _ => &self.live,
        }
    }

    fn contains(&self, dot: Dot) -> bool {
        self.live.iter().any(|live| live.dot == dot)
    }

    fn context_above(&self, floor: Time) -> impl Iterator<Item = Dot> + Clone + '_ {
        self.context.iter().filter(move |entry| entry.time > floor)
    }
}

fn collect(entries: impl Iterator<Item = Dot>) -> Context {
    Context::join_of(entries, std::iter::empty()).expect("no more entries than the record has")
}
