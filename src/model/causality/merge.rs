//! Merges two replicas' records of one cell.
//!
//! The merge is commutative, associative and idempotent. It never collapses siblings and never reads a clock. Its
//! inputs are whole records, never deltas, because a version without its context could not be distinguished from a
//! superseded one.
//!
//! Invariant: a version is dropped only if the other record covers it without containing it, or the fence refuses it.
//! Invariant: a computed version that a later leader of the partition has not covered is dropped when it meets a
//! version of that leader, because it was never acknowledged. *Breaks otherwise:* no other member accepts it, and the
//! replicas never converge.
//! Invariant: a delete marker stays even if a greater version hides it, because a client that has seen only that
//! version may remove it (VDEL). *Breaks otherwise:* a replica's visible value would depend on the order in which it
//! received the two.

use crate::causality::{Context, Derivation, DraftError, MAX_VERSIONS, RecordDraft, RecordView, Time, Version};

/// The progress of tombstone garbage collection in a partition.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PurgeBounds {
    /// Unknown versions at or before this time are refused. Zero if the sender's own fence is not below this replica's,
    /// because its versions then cannot be stale copies of purged ones.
    pub fence: Time,
    /// Every member is known to have a fence at least this high, so contexts may be trimmed up to it. Never above the
    /// partition's fence.
    pub floor: Time,
}

/// A merged record, and the number of incoming versions that were refused.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MergeResult<'a> {
    /// The merged record. `plan.adds_to(&mine)` returns whether it must be stored.
    pub plan: RecordDraft<'a>,
    /// The number of unknown versions that the fence refused. If it is not zero, the reply is "ignored", which counts
    /// for no quorum, and a pending or salvaged member must not store the plan at all. Delete markers and the versions
    /// that they hide are not counted, because dropping them loses nothing.
    pub fenced: usize,
}

/// Merges `theirs` into `mine`.
///
/// # Errors
/// [`DraftError`] if the result would have too many actors or versions.
pub fn merge<'a>(
    mine: &RecordView<'a>,
    theirs: &RecordView<'a>,
    bounds: PurgeBounds,
) -> Result<MergeResult<'a>, DraftError> {
    let (mine, theirs) = (&unless_purgeable(mine, bounds.floor), &unless_purgeable(theirs, bounds.floor));
    let context = Context::join_of(mine.entries(), theirs.entries())?;
    let plan = RecordDraft { context, versions: Default::default(), prunable: None };
    let mut merged = MergeResult { plan, fenced: 0 };
    merged.plan.merge_prunable([mine, theirs]);
    let (mut ours, mut others) = (mine.versions(), theirs.versions());
    let (mut own, mut other) = (ours.next(), others.next());
    let is_missed = |version: &Version<'_>| !version.is_delete_marker() && !theirs.is_tombstone();
    loop {
        let next = match (&own, &other) {
            (None, None) => break,
            (Some(own), Some(other)) => {
                ((own.dot <= other.dot).then_some(own), (other.dot <= own.dot).then_some(other))
            }
            (own, other) => (own.as_ref(), other.as_ref()),
        };
        match next {
            // Either side may already have reaped the expired value, or its expired parts.
            (Some(own), Some(other)) => merged.push_version(if other.is_delete_marker() { *other } else { *own })?,
            (Some(own), None) if !theirs.covers(own.dot) => merged.push_version(*own)?,
            (None, Some(other)) if !mine.covers(other.dot) && other.dot.time <= bounds.fence => {
                merged.fenced += usize::from(is_missed(other));
            }
            (None, Some(other)) if !mine.covers(other.dot) => merged.push_version(*other)?,
            _ => {}
        }
        let is_consumed = (next.0.is_some(), next.1.is_some());
        if is_consumed.0 {
            own = ours.next();
        }
        if is_consumed.1 {
            other = others.next();
        }
    }
    if merged.plan.versions.len() > 1 {
        merged.plan.drop_deposed();
    }
    merged.plan.trim(bounds.floor);
    Ok(merged)
}

impl RecordDraft<'_> {
    /// Drops a version computed under a superseded ballot if a version of a later ballot sorts above it, or if it was
    /// computed from an absent key.
    fn drop_deposed(&mut self) {
        let ballots = |versions: &[Version<'_>]| versions.iter().filter_map(|version| version.derivation).count();
        if ballots(&self.versions) < 2 {
            return;
        }
        let all = self.versions.clone();
        let is_superseded = |version: &Version<'_>, source: Derivation| {
            let mut later =
                all.iter().filter(|other| other.derivation.is_some_and(|other| other.ballot > source.ballot));
            later.any(|other| source.is_from_absent() || version.order() < other.order())
        };
        self.versions.retain(|version| version.derivation.is_none_or(|source| !is_superseded(version, source)));
    }
}

/// Returns the record, or the empty record if purging would remove it.
///
/// *Breaks otherwise:* a delete marker hides a value; one replica purges both, and a later write there covers only the
/// marker; merging that write at a replica that has purged neither would uncover the value.
#[must_use]
pub fn unless_purgeable<'a>(record: &RecordView<'a>, floor: Time) -> RecordView<'a> {
    let is_purgeable = floor > Time::ZERO && record.newest_time() <= floor && record.is_tombstone();
    if is_purgeable { RecordView::default() } else { *record }
}

impl<'a> MergeResult<'a> {
    fn push_version(&mut self, version: Version<'a>) -> Result<(), DraftError> {
        if self.plan.versions.len() == MAX_VERSIONS {
            return Err(DraftError::Versions);
        }
        self.plan.versions.push(version);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::{PurgeBounds, merge};
    use crate::causality::tests::{check_record, context_of, dot, record};
    use crate::causality::{
        Ballot, Derivation, DraftError, MAX_ACTORS, MAX_VERSIONS, Record, RecordView, Time, Version, overwrite,
    };

    const OPEN: PurgeBounds = PurgeBounds { fence: Time::ZERO, floor: Time::ZERO };

    fn bounds(fence: u64, floor: u64) -> PurgeBounds {
        PurgeBounds { fence: Time(fence), floor: Time(floor) }
    }

    fn check(mine: &Record, theirs: &Record, entries: &[(u64, u64)], live: &[(u64, u64)]) {
        for (left, right) in [(mine, theirs), (theirs, mine)] {
            let (left, right) = (left.view(), right.view());
            check_record(&merge(&left, &right, OPEN).expect("room").plan, entries, live);
        }
    }

    #[test]
    fn concurrent_versions_become_siblings_and_covered_ones_are_dropped() {
        let (a, b) = (record(&[(1, 5)], &[(1, 5)]), record(&[(2, 7)], &[(2, 7)]));
        check(&a, &b, &[(1, 5), (2, 7)], &[(1, 5), (2, 7)]);
        check(&a, &a, &[(1, 5)], &[(1, 5)]);
        check(&a, &record(&[(1, 5), (2, 7)], &[(2, 7)]), &[(1, 5), (2, 7)], &[(2, 7)]);
        check(&a, &record(&[(1, 9)], &[]), &[(1, 9)], &[]);
        check(&record(&[(1, 9)], &[(1, 5), (1, 9)]), &a, &[(1, 9)], &[(1, 5), (1, 9)]);
        check(&a, &record(&[], &[]), &[(1, 5)], &[(1, 5)]);
    }

    #[test]
    fn deposed_leader_version_yields_to_successor() {
        let [first, second] = [1, 2].map(|turn| Ballot::from_words([1, turn]).expect("a ballot"));
        let computed = |actor, time, source| {
            let version =
                Version { dot: dot(actor, time), payload: b"r", derivation: Some(source), ..Version::default() };
            overwrite(&RecordView::default(), &context_of(&[]), Time::ZERO, version).expect("room").to_record()
        };
        let from = |base, ballot| Derivation { base, ballot };
        let w = dot(9, 3);
        // The deposed leader's clock was ahead.
        let (mine, theirs) = (computed(1, 90, from(w, first)), computed(2, 8, from(w, second)));
        check(&mine, &theirs, &[(1, 90), (2, 8)], &[(2, 8)]);
        // One member had purged a version that the other still stored.
        let (mine, theirs) =
            (computed(1, 90, Derivation::from_absent(Time(50), first)), computed(2, 8, from(w, second)));
        check(&mine, &theirs, &[(1, 90), (2, 8)], &[(2, 8)]);
        // A plain write came in between, which the second leader had not read.
        let (mine, theirs) = (computed(1, 90, from(dot(9, 70), first)), computed(2, 8, from(w, second)));
        check(&mine, &theirs, &[(1, 90), (2, 8)], &[(1, 90), (2, 8)]);
    }

    #[test]
    fn value_hidden_by_purged_delete_marker_stays_hidden() {
        let hidden = record(&[(1, 5)], &[(1, 5)]);
        let marker = Version::delete_marker(crate::causality::tests::dot(3, 7));
        let deleted =
            overwrite(&record(&[], &[]).view(), &context_of(&[]), Time::ZERO, marker).expect("room").to_record();
        let both = merge(&hidden.view(), &deleted.view(), OPEN).expect("room").plan.to_record();
        assert!(both.view().is_tombstone() && both.view().versions().count() == 2);
        // Written at a replica that had purged both.
        let later = record(&[(3, 9)], &[]);
        let merged = merge(&both.view(), &later.view(), bounds(7, 7)).expect("room").plan;
        check_record(&merged, &[(3, 9)], &[]);
    }

    #[test]
    fn delete_covers_write_that_coordinator_missed() {
        // a and c acknowledge `SET k 1`; then `DEL k` goes through b, which missed the write.
        let (at_a, at_b) = (record(&[(1, 5)], &[(1, 5)]), record(&[], &[]));
        let asked = at_a.view().context();
        let dot = crate::causality::tests::dot(2, 9);
        let deleted = crate::causality::delete(&at_b.view(), &asked, Time::ZERO, dot).expect("room").to_record();
        check(&at_a, &deleted, &[(1, 5), (2, 9)], &[]);
    }

    #[test]
    fn context_is_trimmed_entirely_or_not_at_all() {
        // All replicas store v@b:1, the purge floor is 1, and a DEL misses b. Trimmed entry by entry, the delete would
        // no longer cover v.
        let (live, deleted) = (record(&[(2, 1)], &[(2, 1)]), record(&[(1, 2), (2, 1)], &[]));
        let at_a = merge(&live.view(), &deleted.view(), bounds(1, 1)).expect("room").plan.to_record();
        assert_eq!(at_a.view().context(), context_of(&[(1, 2), (2, 1)]));
        let at_b = merge(&live.view(), &at_a.view(), bounds(1, 1)).expect("room").plan;
        assert!(at_b.is_tombstone(), "v is back");
        let all_old = merge(&deleted.view(), &deleted.view(), bounds(2, 2)).expect("room").plan;
        check_record(&all_old, &[], &[]);
        let kept = record(&[(1, 2), (2, 1)], &[(1, 2)]);
        check_record(&merge(&kept.view(), &kept.view(), bounds(2, 2)).expect("room").plan, &[(1, 2)], &[(1, 2)]);
    }

    #[test]
    fn delayed_copy_of_purged_value_is_refused() {
        // a and y purge their tombstones; a delayed copy of the deleted value reaches z.
        let (purged, copy) = (record(&[], &[]), record(&[(2, 4)], &[(2, 4)]));
        let (mine, theirs) = (purged.view(), copy.view());
        let merged = merge(&mine, &theirs, bounds(4, 4)).expect("room");
        assert_eq!((merged.fenced, merged.plan.is_tombstone(), merged.plan.adds_to(&mine)), (1, true, false));
        let later = merge(&mine, &theirs, bounds(3, 3)).expect("room");
        assert_eq!((later.fenced, later.plan.is_tombstone(), later.plan.adds_to(&mine)), (0, false, true));
    }

    /// `SET k s` is delayed; `SET k w` is the later write; `DEL k` covers only w; then s arrives.
    #[test]
    fn overwritten_value_arriving_after_delete_stays_hidden() {
        let (s, w) = (record(&[(1, 5)], &[(1, 5)]), record(&[(2, 7)], &[(2, 7)]));
        let nothing = context_of(&[]);
        let marker = Version::delete_marker(crate::causality::tests::dot(3, 9));
        let deleted = overwrite(&w.view(), &nothing, Time::ZERO, marker).expect("room").to_record();
        check(&deleted, &w, &[(2, 7), (3, 9)], &[(3, 9)]);
        check(&deleted, &s, &[(1, 5), (2, 7), (3, 9)], &[(1, 5), (3, 9)]);
        let together = merge(&deleted.view(), &s.view(), OPEN).expect("room").plan;
        assert!(together.is_tombstone(), "s is back, which w had replaced");
    }

    #[test]
    fn reaped_value_merges_to_delete_marker() {
        let version =
            Version { dot: crate::causality::tests::dot(1, 5), payload: b"v", expiry: Some(77), ..Version::default() };
        let value =
            overwrite(&record(&[], &[]).view(), &context_of(&[]), Time::ZERO, version).expect("room").to_record();
        let reaped = crate::causality::reap(&value.view(), 77).expect("it has expired").to_record();
        for (mine, theirs) in [(&value, &reaped), (&reaped, &value), (&reaped, &reaped)] {
            let plan = merge(&mine.view(), &theirs.view(), OPEN).expect("room").plan;
            assert_eq!((plan.to_record(), plan.adds_to(&mine.view())), (reaped.clone(), mine == &value));
        }
    }

    #[test]
    fn fence_drops_tombstones_without_counting_them() {
        let (s, none) = (record(&[(1, 3)], &[(1, 3)]), record(&[], &[]));
        let marker = Version::delete_marker(crate::causality::tests::dot(2, 4));
        let hidden = crate::causality::replace_covered(&s.view(), &context_of(&[]), Time::ZERO, marker).expect("room");
        let hidden = hidden.to_record();
        let merged = merge(&none.view(), &hidden.view(), bounds(4, 4)).expect("room");
        assert_eq!((merged.fenced, merged.plan.adds_to(&none.view())), (0, false));
        let value = crate::causality::tests::dot(3, 9);
        let value = Version { dot: value, payload: b"v", expiry: None, ..Version::default() };
        let above =
            crate::causality::replace_covered(&hidden.view(), &context_of(&[]), Time::ZERO, value).expect("room");
        assert_eq!(
            merge(&none.view(), &above.to_record().view(), bounds(4, 0)).expect("room").fenced,
            1,
            "s is missed"
        );
    }

    #[test]
    fn fence_admits_known_versions() {
        let mine = record(&[(1, 3), (2, 4)], &[(2, 4)]);
        let theirs = record(&[(1, 3), (2, 4)], &[(1, 3), (2, 4)]);
        let merged = merge(&mine.view(), &theirs.view(), bounds(9, 0)).expect("room");
        check_record(&merged.plan, &[(1, 3), (2, 4)], &[(2, 4)]);
        assert_eq!(merged.fenced, 0, "what is held or was superseded here is not unknown");
    }

    #[test]
    fn merge_never_collapses_siblings() {
        // a merges siblings 1-17, b merges 2-18.
        let siblings = |range: std::ops::RangeInclusive<u64>| range.map(|actor| (actor, actor)).collect::<Vec<_>>();
        let (a, b) = (siblings(1..=17), siblings(2..=18));
        check(&record(&a, &a), &record(&b, &b), &siblings(1..=18), &siblings(1..=18));
    }

    #[test]
    fn merge_beyond_limits_is_refused() {
        let actors = |range: std::ops::Range<u64>| range.map(|actor| (actor, 1)).collect::<Vec<_>>();
        let half = MAX_ACTORS as u64 / 2;
        let (low, high) = (record(&actors(0..half + 1), &[]), record(&actors(half..2 * half + 1), &[]));
        let refused = merge(&low.view(), &high.view(), OPEN);
        assert!(matches!(refused, Err(DraftError::Context(_))), "{refused:?}");
        let times = |range: std::ops::Range<u64>| range.map(|time| (1, time)).collect::<Vec<_>>();
        let most = MAX_VERSIONS as u64;
        let (many, more) = (record(&[(1, 2)], &[(1, 2)]), record(&[(2, most)], &versions_of(2, most)));
        let refused = merge(&many.view(), &more.view(), OPEN);
        assert_eq!(refused.expect_err("too many"), DraftError::Versions);
        let whole = record(&[(1, most)], &times(1..most + 1));
        assert_eq!(merge(&whole.view(), &whole.view(), OPEN).expect("room").plan.versions().len(), MAX_VERSIONS);
    }

    fn versions_of(actor: u64, most: u64) -> Vec<(u64, u64)> {
        (1..=most).map(|time| (actor, time)).collect()
    }

    #[test]
    fn flushed_version_is_dropped_but_stays_covered() {
        let (mine, theirs) = (record(&[(1, 5)], &[(1, 5)]), record(&[(1, 5), (2, 8)], &[(1, 5), (2, 8)]));
        let (mine, theirs) = (mine.view().after_flush(Time(6)), theirs.view().after_flush(Time(6)));
        assert!(mine.is_tombstone() && mine.winner(0).is_none());
        check_record(&merge(&mine, &theirs, OPEN).expect("room").plan, &[(1, 5), (2, 8)], &[(2, 8)]);
        let value =
            Version { dot: crate::causality::tests::dot(3, 9), payload: b"", expiry: None, ..Version::default() };
        check_record(
            &overwrite(&mine, &context_of(&[]), Time::ZERO, value).expect("room"),
            &[(1, 5), (3, 9)],
            &[(3, 9)],
        );
    }
}
