//! The effect of each write on a record (SET, DEL, VSET, VDEL, INCR, EXPIRE), and of reaping expired versions and
//! purging.
//!
//! A write replaces the versions that its writer has read or has asked to remove:
//!
//! | write | replaces |
//! | --- | --- |
//! | SET with any option, GETSET, DEL, GETDEL | all versions: the key is set or deleted as a whole |
//! | VSET, VDEL | the versions that the token covers |
//! | INCR, APPEND, SETRANGE, SETBIT | the value that it was computed from; unread siblings stay |
//! | HSET, LPUSH, SADD, ZADD and other collection updates | the collection that it was computed from; unread siblings stay |
//! | EXPIRE, PERSIST, GETEX | nothing: every value gets the expiry, or an older one would reappear when the latest expires |
//!
//! A version computed by the partition's leader ([`Derivation`]) sorts directly after the plain write that it derives
//! from. It replaces the greatest version and all earlier computed ones, of which [`keep_hidden_results`] puts back
//! those that are siblings. Plain siblings, which sort below it, stay.
//!
//! With several replicas, a DEL is a SET of a delete marker ([`Version::delete_marker`]), and the greatest version
//! becomes one when it expires. *Breaks otherwise:* `SET k s` is delayed; `SET k w` is the later write; `DEL k` covers
//! only w; then s arrives and becomes visible, although w had replaced it. With one replica nothing arrives late, and a
//! delete leaves only its dot in the context.
//!
//! Every function takes the record, read under its key's lock; a dot later than all timestamps that the write will
//! cover (`Hlc::next(now, max(old.newest_time(), covered.newest_time()))`); and the partition's purge floor. The old
//! context is first trimmed at that floor, as `RecordDraft::trim` describes. Otherwise each restart of a node would
//! permanently add an entry to the records that it writes.
//!
//! The caller evaluates conditions (`NX`, `XX`) beforehand, and keeps the old record if it needs it.

use smallvec::SmallVec;

use crate::causality::{Context, Derivation, Dot, DraftError, MAX_VERSIONS, RecordDraft, RecordView, Time, Version};

/// The most versions that a write may leave in its coordinator's record.
pub const MAX_SIBLINGS: usize = 16;

/// The most versions that INCR and similar commands may leave. They add no siblings, so a counter keeps working where
/// VSET is refused. However, members on a release without ballots leave one sibling each time they race, and clients
/// never resolve a counter's siblings.
const MAX_UNRESOLVED: usize = MAX_VERSIONS / 4;

const _: () = assert!(MAX_SIBLINGS < MAX_UNRESOLVED, "updates that add no sibling need the higher limit");
const _: () = assert!(
    3 * MAX_UNRESOLVED < MAX_VERSIONS,
    "the versions of three concurrent coordinators must be encodable after merging"
);

/// SET: replaces everything covered by the record or by `context_of`, the context read from a majority, with `version`.
///
/// # Errors
/// [`DraftError`] if the context is full or the timestamps are exhausted.
///
/// # Panics
/// If the dot is not later than everything that it covers.
#[inline]
pub fn overwrite<'a>(
    old: &RecordView<'a>,
    seen: &Context,
    floor: Time,
    version: Version<'a>,
) -> Result<RecordDraft<'a>, DraftError> {
    if needs_no_trim(old, floor) {
        return Ok(RecordDraft {
            context: context_after_write(old, seen, version.dot)?,
            versions: SmallVec::from([version]),
            prunable: None,
        });
    }
    let mut draft = delete(old, seen, floor, version.dot)?;
    draft.versions.push(version);
    Ok(draft)
}

/// DEL on a standalone replica: removes everything covered by the record or by `context_of`, and records the dot only
/// in the context.
///
/// # Errors
/// As [`overwrite`].
///
/// # Panics
/// As [`overwrite`].
#[inline]
pub fn delete<'a>(old: &RecordView<'a>, seen: &Context, floor: Time, dot: Dot) -> Result<RecordDraft<'a>, DraftError> {
    if needs_no_trim(old, floor) {
        return Ok(RecordDraft {
            context: context_after_write(old, seen, dot)?,
            versions: SmallVec::new(),
            prunable: None,
        });
    }
    let mut draft = draft_covering(old, seen, floor, dot)?;
    draft.versions.clear();
    Ok(draft)
}

/// Returns whether there is nothing to trim, which is almost always the case. The replaced versions then need not be
/// read.
#[inline]
fn needs_no_trim(old: &RecordView<'_>, floor: Time) -> bool {
    !old.has_horizon() && (old.newest_time() > floor || old.entries().next().is_none())
}

/// Returns the context of an untrimmed record after a write that also covers `context_of`.
#[inline]
fn context_after_write(old: &RecordView<'_>, seen: &Context, dot: Dot) -> Result<Context, DraftError> {
    let mut context = old.context();
    context.join(seen)?;
    cover(&mut context, dot)?;
    Ok(context)
}

/// VSET: replaces the versions that `token` covers with `version`. The other versions stay as siblings.
///
/// # Errors
/// [`DraftError::Siblings`] if more than [`MAX_SIBLINGS`] versions would remain; otherwise as [`overwrite`].
///
/// # Panics
/// As [`overwrite`].
pub fn replace_covered<'a>(
    old: &RecordView<'a>,
    token: &Context,
    floor: Time,
    version: Version<'a>,
) -> Result<RecordDraft<'a>, DraftError> {
    let draft = remove_covered(old, token, floor, version.dot)?;
    add_sibling(old, draft, version, MAX_SIBLINGS)
}

/// VDEL: removes the versions that `token` covers. The other versions stay.
///
/// # Errors
/// As [`overwrite`].
///
/// # Panics
/// As [`overwrite`].
pub fn remove_covered<'a>(
    old: &RecordView<'a>,
    token: &Context,
    floor: Time,
    dot: Dot,
) -> Result<RecordDraft<'a>, DraftError> {
    let mut draft = draft_covering(old, token, floor, dot)?;
    draft.versions.retain(|kept| !token.covers(kept.dot));
    Ok(draft)
}

/// Removes the source versions that RENAME has read. Like [`remove_covered`], except that a removed greatest version is
/// replaced by a delete marker, which keeps hiding older writes that arrive late.
///
/// # Errors
/// As [`overwrite`].
///
/// # Panics
/// As [`overwrite`].
pub fn delete_covered<'a>(
    old: &RecordView<'a>,
    token: &Context,
    floor: Time,
    dot: Dot,
) -> Result<RecordDraft<'a>, DraftError> {
    let mut draft = remove_covered(old, token, floor, dot)?;
    if let Some(gone) = old.greatest().filter(|version| token.covers(version.dot)) {
        let index = draft.versions.partition_point(|kept| kept.dot < gone.dot);
        draft.versions.insert(index, gone.to_delete_marker());
    }
    Ok(draft)
}

/// INCR, APPEND: replaces the version visible at `at_ms` with `version`, which was computed from it. Siblings stay
/// unless they have the same value.
///
/// # Errors
/// [`DraftError::Siblings`] if more than `MAX_UNRESOLVED` versions would remain; otherwise as [`overwrite`].
///
/// # Panics
/// As [`overwrite`].
pub fn replace_winner<'a>(
    old: &RecordView<'a>,
    at_ms: u64,
    floor: Time,
    version: Version<'a>,
) -> Result<RecordDraft<'a>, DraftError> {
    let mut draft = draft_covering(old, &Context::new(), floor, version.dot)?;
    let base = old.winner(at_ms);
    let is_base = |kept: &Version<'_>| base.is_some_and(|base| base.has_same_value(kept));
    let stays = |kept: &Version<'_>| version.derivation.is_none() || kept.derivation.is_none();
    draft.versions.retain(|kept| !kept.is_expired(at_ms) && !is_base(kept) && stays(kept));
    add_sibling(old, draft, version, MAX_UNRESOLVED)
}

/// EXPIRE under a ballot, or a rewrite of the same value: replaces the greatest version with `version`, even if it is a
/// delete marker or has expired.
///
/// # Errors
/// As [`replace_winner`].
///
/// # Panics
/// As [`overwrite`].
pub fn replace_greatest<'a>(
    old: &RecordView<'a>,
    floor: Time,
    version: Version<'a>,
) -> Result<RecordDraft<'a>, DraftError> {
    let mut draft = draft_covering(old, &Context::new(), floor, version.dot)?;
    let greatest = old.greatest().map(|greatest| greatest.dot);
    draft.versions.retain(|kept| Some(kept.dot) != greatest && kept.derivation.is_none());
    add_sibling(old, draft, version, MAX_UNRESOLVED)
}

/// Adds the computed values of `old` that a write with a later base has hidden to `draft`, the leader's next record, whose
/// result has `source`. Those of another ballot are written again, because replicas that lack them would reject the record.
/// `next_dot` returns a dot later than its argument.
///
/// # Errors
/// As [`overwrite`].
///
/// # Panics
/// As [`overwrite`].
pub fn keep_hidden_results<'a>(
    old: &RecordView<'a>,
    at_ms: u64,
    source: Derivation,
    draft: &mut RecordDraft<'a>,
    mut next_dot: impl FnMut(Time) -> Dot,
) -> Result<(), DraftError> {
    let Some(greatest) = old.greatest() else { return Ok(()) };
    for mut hidden in old.unexpired(at_ms) {
        let Some(Derivation { base, ballot }) = hidden.derivation else { continue };
        let is_sibling = base.recency() < greatest.base().recency().min(source.base.recency());
        let is_kept = draft.versions.iter().any(|kept| kept.has_same_value(&hidden) && !kept.is_expired(at_ms));
        if !is_sibling || is_kept || hidden.has_same_value(&greatest) {
            continue;
        }
        if ballot != source.ballot {
            hidden.dot = next_dot(draft.context.newest_time());
            hidden.derivation = Some(Derivation { base, ballot: source.ballot });
            cover(&mut draft.context, hidden.dot)?;
        }
        let index = draft.versions.partition_point(|kept| kept.dot < hidden.dot);
        draft.versions.insert(index, hidden);
    }
    draft.retain_prunable();
    Ok(())
}

/// Adds `version` to the versions kept from `old`, unless that exceeds the sibling limit.
fn add_sibling<'a>(
    old: &RecordView<'a>,
    mut draft: RecordDraft<'a>,
    version: Version<'a>,
    max_siblings: usize,
) -> Result<RecordDraft<'a>, DraftError> {
    if draft.versions.len() >= max_siblings && draft.value_count() >= max_siblings {
        return Err(DraftError::Siblings { count: old.values().count() });
    }
    let index = draft.versions.partition_point(|kept| kept.dot < version.dot);
    draft.versions.insert(index, version);
    Ok(draft)
}

/// EXPIRE, PERSIST: rewrites every value that is unexpired at `at_ms` with the new `expiry`. `next_dot` returns a dot
/// later than its argument. The latest value stays the latest, and siblings with equal values are merged.
///
/// # Errors
/// As [`overwrite`].
///
/// # Panics
/// As [`overwrite`].
pub fn set_expiry<'a>(
    old: &RecordView<'a>,
    at_ms: u64,
    floor: Time,
    expiry: Option<u64>,
    mut next_dot: impl FnMut(Time) -> Dot,
) -> Result<RecordDraft<'a>, DraftError> {
    let mut draft = RecordDraft::from_record(old);
    draft.trim(floor);
    draft.versions.retain(|version| !version.is_expired(at_ms));
    draft.versions.sort_unstable_by_key(Version::order);
    let values = std::mem::take(&mut draft.versions);
    for (index, version) in values.iter().enumerate() {
        if !values[index + 1..].iter().any(|later| later.has_same_value(version)) {
            let dot = next_dot(draft.context.newest_time());
            cover(&mut draft.context, dot)?;
            draft.versions.push(Version { dot, expiry, derivation: None, ..*version });
        }
    }
    draft.retain_prunable();
    Ok(draft)
}

/// Removes the values that expired at or before `until_ms`; their dots stay in the context. The greatest version, and
/// any version above a remaining value, becomes a delete marker, so that it keeps hiding older versions. Returns `None`
/// if nothing changes. Each replica may do this independently once `until_ms` is safely behind every node's clock.
#[must_use]
pub fn reap<'a>(old: &RecordView<'a>, until_ms: u64) -> Option<RecordDraft<'a>> {
    let greatest = old.greatest()?.dot;
    let hides = |version: &Version<'_>| {
        version.dot == greatest || old.unexpired(until_ms).any(|other| other.order() < version.order())
    };
    if !old.versions().any(|version| version.is_expired(until_ms) && !(version.is_delete_marker() && hides(&version))) {
        return None;
    }
    let mut draft = RecordDraft::from_record(old);
    draft.versions.retain(|version| !version.is_expired(until_ms) || hides(version));
    for version in draft.versions.iter_mut().filter(|version| version.is_expired(until_ms)) {
        *version = version.to_delete_marker();
    }
    Some(draft)
}

/// The effect of purging on a stored record that is not being written.
#[derive(Clone, Debug, PartialEq, Eq)]
#[expect(clippy::large_enum_variant, reason = "the value is matched at once and never stored")]
pub enum PurgeOutcome<'a> {
    /// The record is unchanged.
    Unchanged,
    /// The context shrinks. The versions, and therefore all counts, are unchanged.
    Trimmed(RecordDraft<'a>),
    /// The whole record can be removed.
    Removed,
}

/// Purges a record of a partition whose purge floor is `floor`.
#[must_use]
pub fn purge<'a>(old: &RecordView<'a>, floor: Time) -> PurgeOutcome<'a> {
    if old.newest_time() > floor {
        let can_prune = old.has_horizon() && old.horizon() <= floor;
        return if can_prune { PurgeOutcome::Trimmed(trimmed(old, floor)) } else { PurgeOutcome::Unchanged };
    }
    if old.is_tombstone() {
        return PurgeOutcome::Removed;
    }
    let is_needed = |entry: Dot| old.versions().any(|version| version.dot.actor == entry.actor);
    if old.entries().all(is_needed) {
        return PurgeOutcome::Unchanged;
    }
    PurgeOutcome::Trimmed(trimmed(old, floor))
}

fn trimmed<'a>(old: &RecordView<'a>, floor: Time) -> RecordDraft<'a> {
    let mut draft = RecordDraft::from_record(old);
    draft.trim(floor);
    draft
}

/// Returns the trimmed record with `covered` and the write's dot added to its context. The versions are unchanged.
#[inline]
fn draft_covering<'a>(
    old: &RecordView<'a>,
    covered: &Context,
    floor: Time,
    dot: Dot,
) -> Result<RecordDraft<'a>, DraftError> {
    let mut draft = RecordDraft::from_record(old);
    // Trim before adding anything, because the trimming rule applies only to a record as this replica stores it. The
    // entries of the versions that this write supersedes stay, because other replicas still store those versions.
    draft.trim(floor);
    draft.context.join(covered)?;
    cover(&mut draft.context, dot)?;
    draft.retain_prunable();
    Ok(draft)
}

/// Adds the dot of a new write to the context that it covers.
#[inline]
fn cover(context: &mut Context, dot: Dot) -> Result<(), DraftError> {
    let newest = context.newest_time();
    assert!(dot.time > newest, "the dot {dot} must be later than {newest}, which it covers");
    if dot.time >= Time::LIMIT {
        return Err(DraftError::NoTimeLeft { newest });
    }
    Ok(context.insert(dot)?)
}

#[cfg(test)]
mod tests {
    use super::{
        MAX_SIBLINGS, MAX_UNRESOLVED, PurgeOutcome, delete, delete_covered, keep_hidden_results, overwrite, purge,
        reap, remove_covered, replace_covered, replace_greatest, replace_winner, set_expiry,
    };
    use crate::causality::tests::{check_record, context_of, dot, record};
    use crate::causality::{
        Ballot, ContextFull, Derivation, DraftError, MAX_ACTORS, PurgeBounds, Record, RecordDraft, RecordView, Time,
        Version, merge,
    };

    fn value(actor: u64, time: u64) -> Version<'static> {
        Version { dot: dot(actor, time), payload: b"new", expiry: None, ..Version::default() }
    }

    #[test]
    fn set_covers_record_and_quorum_context() {
        let old = record(&[(1, 5), (2, 3)], &[(1, 5), (2, 3)]);
        let draft = overwrite(&old.view(), &context_of(&[(3, 7)]), Time::ZERO, value(2, 9)).expect("room");
        check_record(&draft, &[(1, 5), (2, 9), (3, 7)], &[(2, 9)]);
        let draft = overwrite(&RecordView::default(), &context_of(&[]), Time::ZERO, value(2, 9)).expect("room");
        check_record(&draft, &[(2, 9)], &[(2, 9)]);
    }

    #[test]
    fn delete_leaves_its_dot_in_the_context() {
        let old = record(&[(1, 5)], &[(1, 5)]);
        let draft = delete(&old.view(), &context_of(&[]), Time::ZERO, dot(2, 9)).expect("room");
        check_record(&draft, &[(1, 5), (2, 9)], &[]);
        assert_eq!((draft.is_tombstone(), draft.change_from(&old.view()).key_delta()), (true, -1));
    }

    #[test]
    fn restarts_do_not_grow_contexts() {
        let mut current = record(&[], &[]);
        for incarnation in 1..2000 {
            let floor = Time(incarnation - 1);
            let next = overwrite(&current.view(), &context_of(&[]), floor, value(incarnation, incarnation))
                .expect("room")
                .to_record();
            assert!(next.view().entries().len() <= 2, "life {incarnation}");
            current = next;
        }
    }

    #[test]
    fn context_above_floor_is_not_trimmed() {
        let old = record(&[(1, 5), (2, 8)], &[(2, 8)]);
        let draft = overwrite(&old.view(), &context_of(&[]), Time(7), value(3, 9)).expect("room");
        check_record(&draft, &[(1, 5), (2, 8), (3, 9)], &[(3, 9)]);
        let draft = overwrite(&old.view(), &context_of(&[]), Time(8), value(3, 9)).expect("room");
        check_record(&draft, &[(2, 8), (3, 9)], &[(3, 9)]);
    }

    #[test]
    fn full_context_refuses_the_write() {
        let full: Vec<_> = (0..MAX_ACTORS as u64).map(|actor| (actor, actor + 1)).collect();
        let old = record(&full, &[]);
        let refused = overwrite(&old.view(), &context_of(&[]), Time::ZERO, value(9_999, 9_999));
        assert_eq!(refused.expect_err("full"), DraftError::Context(ContextFull));
        assert!(overwrite(&old.view(), &context_of(&[]), Time(512), value(9_999, 9_999)).is_ok(), "purging makes room");
    }

    #[test]
    fn versions_not_covered_by_token_are_kept() {
        let old = record(&[(1, 5), (2, 3), (4, 6)], &[(1, 5), (2, 3), (4, 2), (4, 6)]);
        let token = context_of(&[(1, 5), (4, 4)]);
        let draft = replace_covered(&old.view(), &token, Time::ZERO, value(3, 9)).expect("room");
        check_record(&draft, &[(1, 5), (2, 3), (3, 9), (4, 6)], &[(2, 3), (3, 9), (4, 6)]);
        let draft = remove_covered(&old.view(), &token, Time::ZERO, dot(3, 9)).expect("room");
        check_record(&draft, &[(1, 5), (2, 3), (3, 9), (4, 6)], &[(2, 3), (4, 6)]);
    }

    #[test]
    fn delete_covered_keeps_hiding_older_versions() {
        let old = record(&[(1, 5), (2, 7)], &[(1, 5), (2, 7)]);
        let remove = |token: &[(u64, u64)]| {
            delete_covered(&old.view(), &context_of(token), Time::ZERO, dot(3, 9)).expect("room").to_record()
        };
        let read = remove(&[(2, 7)]);
        assert_eq!((read.view().is_tombstone(), read.view().values().count()), (true, 1), "an older one stays, hidden");
        assert!(remove(&[(1, 5), (2, 7)]).view().is_tombstone());
        let later = remove(&[(1, 5)]);
        assert_eq!(later.view().winner(0).map(|version| version.dot), Some(dot(2, 7)), "a later one is shown");
        assert_eq!(later.view().versions().count(), 1);
    }

    #[test]
    fn seventeenth_sibling_is_refused() {
        let mut current = record(&[], &[]);
        for actor in 1..=MAX_SIBLINGS as u64 {
            let draft = replace_covered(&current.view(), &context_of(&[]), Time::ZERO, value(actor, actor));
            let next = draft.expect("room").to_record();
            current = next;
        }
        assert_eq!(current.view().versions().count(), MAX_SIBLINGS);
        let refused = replace_covered(&current.view(), &context_of(&[]), Time::ZERO, value(20, 20));
        assert_eq!(refused.expect_err("full"), DraftError::Siblings { count: MAX_SIBLINGS });
        let resolved = replace_covered(&current.view(), &current.view().context(), Time::ZERO, value(20, 20));
        assert_eq!(resolved.expect("covers all").versions().len(), 1);
    }

    /// Returns a record with these values as siblings, each written by a different actor.
    fn siblings(values: &[(&str, Option<u64>)]) -> Record {
        let mut current = record(&[], &[]);
        for (&(payload, expiry), actor) in values.iter().zip(1..) {
            let version = Version { dot: dot(actor, actor), payload: payload.as_bytes(), expiry, ..Version::default() };
            let one =
                overwrite(&RecordView::default(), &context_of(&[]), Time::ZERO, version).expect("room").to_record();
            let both = merge(&current.view(), &one.view(), PurgeBounds::default()).expect("room").plan.to_record();
            current = both;
        }
        current
    }

    fn values<'a>(draft: &RecordDraft<'a>) -> Vec<(&'a str, Option<u64>)> {
        let text = |payload| std::str::from_utf8(payload).expect("text");
        draft.versions().iter().map(|version| (text(version.payload), version.expiry)).collect()
    }

    #[test]
    fn computed_value_replaces_its_base() {
        let check = |old: &[(&str, Option<u64>)], left: &[(&str, Option<u64>)]| {
            let old = siblings(old);
            let draft = replace_winner(&old.view(), 50, Time::ZERO, value(99, 99)).expect("room");
            assert_eq!(values(&draft), left);
            assert!(old.view().entries().all(|entry| draft.context().covers(entry)));
        };
        check(&[], &[("new", None)]);
        check(&[("a", None)], &[("new", None)]);
        check(&[("a", None), ("b", None)], &[("a", None), ("new", None)]);
        // "a" had been replaced, and the update has not read it.
        check(&[("a", None), ("b", Some(50))], &[("a", None), ("new", None)]);
        check(&[("b", None), ("a", Some(60)), ("b", None)], &[("a", Some(60)), ("new", None)]);
    }

    #[test]
    fn unresolved_counter_keeps_working_and_drops_nothing() {
        let texts: Vec<String> = (0..=MAX_UNRESOLVED).map(|number| number.to_string()).collect();
        let values: Vec<_> = texts.iter().map(|text| (&**text, None)).collect();
        for count in [MAX_SIBLINGS, MAX_SIBLINGS + 1, 48, MAX_UNRESOLVED] {
            let old = siblings(&values[..count]);
            let draft = replace_winner(&old.view(), 0, Time::ZERO, value(999, 999)).expect("room");
            let kept: Vec<_> = draft.versions().iter().map(|version| version.payload).collect();
            let unread = texts[..count - 1].iter().map(|text| text.as_bytes());
            assert!(kept.into_iter().eq(unread.chain([&b"new"[..]])), "{count}");
        }
        let old = siblings(&values);
        let refused = replace_winner(&old.view(), 0, Time::ZERO, value(999, 999));
        assert_eq!(refused.expect_err("full"), DraftError::Siblings { count: MAX_UNRESOLVED + 1 });
    }

    #[test]
    fn leader_update_keeps_plain_siblings_and_drops_computed() {
        let ballot = Ballot::from_words([7, 1]).expect("a ballot");
        let source = |base| Some(Derivation { base, ballot });
        let old = siblings(&[("a", None), ("b", None)]);
        let first = Version { derivation: source(dot(2, 2)), ..value(9, 5) };
        let counted = replace_winner(&old.view(), 0, Time::ZERO, first).expect("room").to_record();
        assert_eq!(counted.view().winner(0).map(|version| version.payload), Some(&b"new"[..]));
        let again = Version { derivation: source(dot(2, 2)), payload: b"again", ..value(9, 6) };
        for draft in [
            replace_winner(&counted.view(), 0, Time::ZERO, again).expect("room"),
            replace_greatest(&counted.view(), Time::ZERO, again).expect("room"),
        ] {
            assert_eq!(values(&draft), [("a", None), ("again", None)]);
            assert_eq!(draft.to_record().view().winner(0), Some(again));
        }
        // A concurrent SET with another base is not hidden, although its dot is earlier.
        let late = record(&[(4, 4)], &[(4, 4)]);
        let both = merge(&counted.view(), &late.view(), PurgeBounds::default()).expect("room").plan.to_record();
        assert_eq!(both.view().winner(0).map(|version| version.dot), Some(dot(4, 4)));
        let reaped = Version { expiry: Some(10), ..first };
        let reaped = replace_greatest(&old.view(), Time::ZERO, reaped).expect("room").to_record();
        let reaped = reap(&reaped.view(), 10).expect("it has expired").to_record();
        assert!(reaped.view().is_tombstone(), "its end stands where it stood");
    }

    #[test]
    fn hidden_result_survives_updates_under_any_ballot() {
        let [first, second] = [1, 2].map(|turn| Ballot::from_words([1, turn]).expect("a ballot"));
        let source = Derivation { base: dot(9, 1), ballot: first };
        let result = Version { derivation: Some(source), payload: b"result", ..value(9, 2) };
        let old = overwrite(&RecordView::default(), &context_of(&[]), Time::ZERO, result).expect("room").to_record();
        let old = replace_covered(&old.view(), &context_of(&[]), Time::ZERO, value(3, 5)).expect("room").to_record();
        for ballot in [first, second] {
            let source = Derivation { base: dot(3, 5), ballot };
            let update = Version { derivation: Some(source), payload: b"update", ..value(9, 6) };
            let mut draft = replace_winner(&old.view(), 0, Time::ZERO, update).expect("room");
            keep_hidden_results(&old.view(), 0, source, &mut draft, |after| dot(9, after.0 + 1)).expect("room");
            let new = draft.to_record();
            let merged = merge(&old.view(), &new.view(), PurgeBounds::default()).expect("room").plan;
            let mut left = values(&merged);
            left.sort_unstable();
            assert_eq!(left, [("result", None), ("update", None)]);
            assert_eq!(merged.to_record().view().winner(0), Some(update));
            assert!(merged.versions().iter().all(|version| version.derivation.is_some_and(|it| it.ballot == ballot)));
        }
    }

    #[test]
    fn new_expiry_applies_to_every_sibling() {
        let check = |old: &[(&str, Option<u64>)], left: &[(&str, Option<u64>)]| {
            let (old, mut last) = (siblings(old), 0);
            let next_dot = |after: Time| {
                last = after.0 + 1;
                dot(9, last)
            };
            let draft = set_expiry(&old.view(), 50, Time::ZERO, Some(70), next_dot).expect("room");
            assert_eq!(values(&draft), left);
            assert!(draft.versions().iter().all(|version| !old.view().covers(version.dot)), "new names");
            assert!(draft.versions().last().is_none_or(|version| draft.context().newest_time() == version.dot.time));
            assert_eq!(draft.to_record().view().versions().count(), left.len());
        };
        check(&[("a", None)], &[("a", Some(70))]);
        check(&[("a", None), ("b", Some(60)), ("c", Some(50))], &[("a", Some(70)), ("b", Some(70))]);
        check(&[("b", None), ("a", None), ("b", None)], &[("a", Some(70)), ("b", Some(70))]);
    }

    #[test]
    fn expired_versions_are_reaped_and_stay_covered() {
        let version = |actor, expiry| Version { expiry, ..value(actor, actor) };
        let mut current = record(&[], &[]);
        for version in [version(1, Some(100)), version(2, None), version(3, Some(101))] {
            let next =
                replace_covered(&current.view(), &context_of(&[]), Time::ZERO, version).expect("room").to_record();
            current = next;
        }
        assert!(reap(&current.view(), 99).is_none());
        let draft = reap(&current.view(), 100).expect("one has expired");
        check_record(&draft, &[(1, 1), (2, 2), (3, 3)], &[(2, 2), (3, 3)]);
        let draft = reap(&current.view(), 101).expect("two have");
        check_record(&draft, &[(1, 1), (2, 2), (3, 3)], &[(2, 2), (3, 3)]);
        assert!(
            draft.is_tombstone() && draft.versions()[1].payload.is_empty(),
            "the greatest goes on hiding the others"
        );
        assert!(reap(&draft.to_record().view(), 101).is_none(), "once");
        let old = siblings(&[("a", Some(100))]);
        check_record(&reap(&old.view(), 100).expect("it has expired").without_delete_markers(), &[(1, 1)], &[]);
        let old = siblings(&[("a", None), ("b", Some(100)), ("c", None)]);
        let draft = reap(&old.view(), 100).expect("one has expired").to_record();
        assert!(
            draft.view().versions().nth(1).is_some_and(|version| version.is_delete_marker()),
            "a may be left when c is taken away"
        );
        assert!(reap(&draft.view(), 100).is_none(), "once");
    }

    #[test]
    fn purge_removes_unneeded_entries_below_floor() {
        let check = |entries: &[(u64, u64)], live: &[(u64, u64)], floor, left: Option<&[(u64, u64)]>| {
            let old = record(entries, live);
            match (purge(&old.view(), Time(floor)), left) {
                (PurgeOutcome::Unchanged, Some(left)) => assert_eq!(left, entries),
                (PurgeOutcome::Trimmed(draft), Some(left)) => check_record(&draft, left, live),
                (PurgeOutcome::Removed, None) => {}
                other => panic!("{entries:?} {live:?} {floor}: {other:?}"),
            }
        };
        check(&[], &[], 0, None);
        check(&[(1, 5), (2, 9)], &[], 8, Some(&[(1, 5), (2, 9)]));
        check(&[(1, 5), (2, 9)], &[], 9, None);
        check(&[(1, 5), (2, 9)], &[(2, 9)], 8, Some(&[(1, 5), (2, 9)]));
        check(&[(1, 5), (2, 9)], &[(2, 9)], 9, Some(&[(2, 9)]));
        check(&[(1, 5), (2, 9)], &[(1, 3)], 9, Some(&[(1, 5)]));
        check(&[(1, 5)], &[(1, 5)], 9, Some(&[(1, 5)]));
        let old = record(&[(1, 5)], &[(1, 5)]);
        let deleted = replace_covered(&old.view(), &context_of(&[]), Time::ZERO, Version::delete_marker(dot(2, 9)))
            .expect("room");
        let deleted = deleted.to_record();
        assert_eq!(purge(&deleted.view(), Time(8)), PurgeOutcome::Unchanged);
        assert_eq!(purge(&deleted.view(), Time(9)), PurgeOutcome::Removed, "with what it hides");
    }

    #[test]
    #[should_panic(expected = "must be later than")]
    fn dot_before_covered_time_panics() {
        let _ = overwrite(&RecordView::default(), &context_of(&[(1, 9)]), Time::ZERO, value(2, 9));
    }

    #[test]
    fn write_at_time_limit_is_refused() {
        let last = Time::LIMIT.0 - 1;
        let refused = overwrite(&RecordView::default(), &context_of(&[(1, last)]), Time::ZERO, value(1, last + 1));
        assert_eq!(refused.expect_err("over"), DraftError::NoTimeLeft { newest: Time(last) });
    }
}
