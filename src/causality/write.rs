//! What one write makes of a record: SET, DEL, VSET, VDEL, INCR, EXPIRE, and the end of expired versions; and what purging
//! leaves of it.
//!
//! What a write takes the place of is what its writer has read, or said to be rid of:
//!
//! | write | takes the place of |
//! | --- | --- |
//! | SET with any option, GETSET, DEL, GETDEL | all versions: the key is set or deleted as a whole |
//! | VSET, VDEL | what the token covers |
//! | INCR, APPEND, SETRANGE, SETBIT | the value that it was computed from; siblings, which nobody has read, stay |
//! | HSET, LPUSH, SADD, ZADD and all that changes a collection | the collection that it was computed from, and hidden ones of its kind |
//! | EXPIRE, PERSIST, GETEX | none: every value gets the expiry. If only the latest did, an older one would show after it |
//!
//! What the lead of an arc makes ([`Source`]) has a place of its own: right behind the plain write that it comes from. It takes the
//! place of the greatest version and of all that was computed before; plain siblings, which stand below it, stay.
//!
//! Among several replicas a DEL is a SET of a grave ([`Version::grave`]), and so is the end of the version that is greatest. *Breaks
//! otherwise:* `SET k s` is slow; `SET k w` is the later one; `DEL k` covers w alone; now s arrives, which w had replaced, and shows.
//! Where there is one replica nothing arrives late, and a delete leaves its dot in the context only.
//!
//! Every function takes the record under its key's lock, the dot drawn after all times that the write will cover
//! (`Hlc::next(now, max(old.newest_time(), covered.newest_time()))`), and the arc's purge floor, at which the old record's
//! context is first cut as `Plan::cut` says: without that each restart of a node would leave one more entry in the records
//! it writes, for ever.
//!
//! Left out on purpose: conditions (`NX`, `XX`), which are judged before; what the old record was is the caller's to keep.

use smallvec::smallvec;

#[cfg(doc)]
use crate::causality::Source;
use crate::causality::{Context, Dot, MAX_VERSIONS, Plan, PlanError, RecordView, Time, Version};
use crate::types::Kind;

/// Most versions that a write may leave in its coordinator's record.
pub const MAX_SIBLINGS: usize = 16;

/// Most versions that INCR and its like may leave. They add none to those they find, so a counter goes on where VSET is refused;
/// but members of a release without ballots leave one each time that they race, and nobody resolves those of a counter.
const MAX_UNRESOLVED: usize = MAX_VERSIONS / 4;

const _: () = assert!(MAX_SIBLINGS < MAX_UNRESOLVED, "who adds no sibling may go on for longer");
const _: () =
    assert!(3 * MAX_UNRESOLVED < MAX_VERSIONS, "what three coordinators leave at once must be encodable after merging");

/// SET: `version` in the place of everything that the record and `seen`, what a majority has seen, cover.
///
/// # Errors
/// [`PlanError`] if the context is full or time is over.
///
/// # Panics
/// If the dot is not later than all that it covers.
#[inline]
pub fn overwrite<'a>(
    old: &RecordView<'a>,
    seen: &Context,
    floor: Time,
    version: Version<'a>,
) -> Result<Plan<'a>, PlanError> {
    if is_uncut(old, floor) {
        return Ok(Plan { context: covering_all(old, seen, version.dot)?, versions: smallvec![version], faded: None });
    }
    let mut plan = delete(old, seen, floor, version.dot)?;
    plan.versions.push(version);
    Ok(plan)
}

/// DEL on the only replica: no version in the place of everything that the record and `seen` cover; the dot stays in the
/// context only.
///
/// # Errors
/// As [`overwrite`].
///
/// # Panics
/// As [`overwrite`].
#[inline]
pub fn delete<'a>(old: &RecordView<'a>, seen: &Context, floor: Time, dot: Dot) -> Result<Plan<'a>, PlanError> {
    if is_uncut(old, floor) {
        return Ok(Plan { context: covering_all(old, seen, dot)?, versions: smallvec![], faded: None });
    }
    let mut plan = covering(old, seen, floor, dot)?;
    plan.versions.clear();
    Ok(plan)
}

/// Whether there is nothing to cut, as nearly always: then there is no need to look at the versions that go.
#[inline]
fn is_uncut(old: &RecordView<'_>, floor: Time) -> bool {
    !old.has_horizon() && (old.newest_time() > floor || old.entries().next().is_none())
}

/// The context of such a record after a write that covers `seen` too.
#[inline]
fn covering_all(old: &RecordView<'_>, seen: &Context, dot: Dot) -> Result<Context, PlanError> {
    let mut context = old.context();
    context.join(seen)?;
    cover(&mut context, dot)?;
    Ok(context)
}

/// VSET: `version` in the place of what the context `token` covers; the record's other versions stay beside it.
///
/// # Errors
/// [`PlanError::Siblings`] if more than [`MAX_SIBLINGS`] versions would be left; else as [`overwrite`].
///
/// # Panics
/// As [`overwrite`].
pub fn replace_covered<'a>(
    old: &RecordView<'a>,
    token: &Context,
    floor: Time,
    version: Version<'a>,
) -> Result<Plan<'a>, PlanError> {
    let plan = remove_covered(old, token, floor, version.dot)?;
    beside(old, plan, version, MAX_SIBLINGS)
}

/// VDEL: nothing in the place of what the context `token` covers; the record's other versions stay.
///
/// # Errors
/// As [`overwrite`].
///
/// # Panics
/// As [`overwrite`].
pub fn remove_covered<'a>(old: &RecordView<'a>, token: &Context, floor: Time, dot: Dot) -> Result<Plan<'a>, PlanError> {
    let mut plan = covering(old, token, floor, dot)?;
    plan.versions.retain(|kept| !token.covers(kept.dot));
    Ok(plan)
}

/// RENAME, of what it has read: as [`remove_covered`], but if the greatest version goes there is a grave in its place. That goes on
/// hiding what it had replaced, should it arrive late.
///
/// # Errors
/// As [`overwrite`].
///
/// # Panics
/// As [`overwrite`].
pub fn bury_covered<'a>(old: &RecordView<'a>, token: &Context, floor: Time, dot: Dot) -> Result<Plan<'a>, PlanError> {
    let mut plan = remove_covered(old, token, floor, dot)?;
    if let Some(gone) = old.greatest().filter(|version| token.covers(version.dot)) {
        let index = plan.versions.partition_point(|kept| kept.dot < gone.dot);
        plan.versions.insert(index, gone.buried());
    }
    Ok(plan)
}

/// INCR, APPEND: `version` in the place of the one that a read at `at_ms` shows, from which it was computed. Siblings stay,
/// unless they have the same value. A collection also drops hidden siblings of its kind, which no command can read.
///
/// # Errors
/// [`PlanError::Siblings`] if more than `MAX_UNRESOLVED` versions would be left; else as [`overwrite`].
///
/// # Panics
/// As [`overwrite`].
pub fn replace_winner<'a>(
    old: &RecordView<'a>,
    at_ms: u64,
    floor: Time,
    version: Version<'a>,
) -> Result<Plan<'a>, PlanError> {
    let mut plan = covering(old, &Context::new(), floor, version.dot)?;
    let base = old.winner(at_ms);
    let is_base = |kept: &Version<'_>| match version.kind {
        Kind::String => base.is_some_and(|base| base.has_value_of(kept)),
        kind => kept.kind == kind,
    };
    let stays = |kept: &Version<'_>| version.source.is_none() || kept.source.is_none();
    plan.versions.retain(|kept| !kept.is_expired(at_ms) && !is_base(kept) && stays(kept));
    beside(old, plan, version, MAX_UNRESOLVED)
}

/// EXPIRE under a ballot, or the same value once more: `version` in the place of the greatest one, be that a grave or expired.
///
/// # Errors
/// As [`replace_winner`].
///
/// # Panics
/// As [`overwrite`].
pub fn replace_greatest<'a>(old: &RecordView<'a>, floor: Time, version: Version<'a>) -> Result<Plan<'a>, PlanError> {
    let mut plan = covering(old, &Context::new(), floor, version.dot)?;
    let greatest = old.greatest().map(|greatest| greatest.dot);
    plan.versions.retain(|kept| Some(kept.dot) != greatest && kept.source.is_none());
    beside(old, plan, version, MAX_UNRESOLVED)
}

/// Adds `version` to those of `old` that are kept, if that makes no more than `most`.
fn beside<'a>(
    old: &RecordView<'a>,
    mut plan: Plan<'a>,
    version: Version<'a>,
    most: usize,
) -> Result<Plan<'a>, PlanError> {
    if plan.versions.len() >= most && plan.values() >= most {
        return Err(PlanError::Siblings { count: old.values().count() });
    }
    let index = plan.versions.partition_point(|kept| kept.dot < version.dot);
    plan.versions.insert(index, version);
    Ok(plan)
}

/// EXPIRE, PERSIST: every value that is there at `at_ms` once more, with `expiry`, under dots that `next_dot` draws after the
/// time it is given. The latest stays the latest. Siblings of the same value become one.
///
/// # Errors
/// As [`overwrite`].
///
/// # Panics
/// As [`overwrite`].
pub fn retime<'a>(
    old: &RecordView<'a>,
    at_ms: u64,
    floor: Time,
    expiry: Option<u64>,
    mut next_dot: impl FnMut(Time) -> Dot,
) -> Result<Plan<'a>, PlanError> {
    let mut plan = Plan::unchanged(old);
    plan.cut(floor);
    plan.versions.retain(|version| !version.is_expired(at_ms));
    plan.versions.sort_unstable_by_key(Version::order);
    let values = std::mem::take(&mut plan.versions);
    for (index, version) in values.iter().enumerate() {
        if !values[index + 1..].iter().any(|later| later.has_value_of(version)) {
            let dot = next_dot(plan.context.newest_time());
            cover(&mut plan.context, dot)?;
            plan.versions.push(Version { dot, expiry, source: None, ..*version });
        }
    }
    plan.keep_faded();
    Ok(plan)
}

/// The record without the values that expired at `until_ms` or before; their dots stay in the context. In the place of the
/// greatest version, and of one that is greater than a value, there is a grave then, which goes on hiding what it hid. `None` if
/// nothing changes. Any replica may do this alone, once `until_ms` lies safely behind every clock.
#[must_use]
pub fn reap<'a>(old: &RecordView<'a>, until_ms: u64) -> Option<Plan<'a>> {
    let greatest = old.greatest()?.dot;
    let hides = |version: &Version<'_>| {
        version.dot == greatest || old.unexpired(until_ms).any(|other| other.order() < version.order())
    };
    if !old.versions().any(|version| version.is_expired(until_ms) && !(version.is_grave() && hides(&version))) {
        return None;
    }
    let mut plan = Plan::unchanged(old);
    plan.versions.retain(|version| !version.is_expired(until_ms) || hides(version));
    for version in plan.versions.iter_mut().filter(|version| version.is_expired(until_ms)) {
        *version = version.buried();
    }
    Some(plan)
}

/// What purging makes of a record that lies somewhere and is not being written.
#[derive(Clone, Debug, PartialEq, Eq)]
#[expect(clippy::large_enum_variant, reason = "it is looked at where it was made")]
pub enum Purged<'a> {
    /// It stays as it is.
    Unchanged,
    /// It needs less context; versions, and so all counters, stay as they were.
    Less(Plan<'a>),
    /// Nothing of it is needed any more.
    Nothing,
}

/// What is left of a record of an arc whose purge floor is `floor`.
#[must_use]
pub fn purge<'a>(old: &RecordView<'a>, floor: Time) -> Purged<'a> {
    if old.newest_time() > floor {
        let has_faded = old.has_horizon() && old.horizon() <= floor;
        return if has_faded { Purged::Less(cut(old, floor)) } else { Purged::Unchanged };
    }
    if old.is_tombstone() {
        return Purged::Nothing;
    }
    let is_needed = |entry: Dot| old.versions().any(|version| version.dot.actor == entry.actor);
    if old.entries().all(is_needed) {
        return Purged::Unchanged;
    }
    Purged::Less(cut(old, floor))
}

fn cut<'a>(old: &RecordView<'a>, floor: Time) -> Plan<'a> {
    let mut plan = Plan::unchanged(old);
    plan.cut(floor);
    plan
}

/// The record, cut, its context joined with `covered` and the dot of the write; versions as they were.
#[inline]
fn covering<'a>(old: &RecordView<'a>, covered: &Context, floor: Time, dot: Dot) -> Result<Plan<'a>, PlanError> {
    let mut plan = Plan::unchanged(old);
    // Cut before anything new comes in: now it is a record that this replica holds, which is what the rule speaks of. The
    // entries of versions that this write supersedes stay, because other replicas still hold those versions.
    plan.cut(floor);
    plan.context.join(covered)?;
    cover(&mut plan.context, dot)?;
    plan.keep_faded();
    Ok(plan)
}

/// Adds the dot of a new write to what it covers.
#[inline]
fn cover(context: &mut Context, dot: Dot) -> Result<(), PlanError> {
    let newest = context.newest_time();
    assert!(dot.time > newest, "the dot {dot} has to lie after {newest}, which it covers");
    if dot.time >= Time::LIMIT {
        return Err(PlanError::NoTimeLeft { newest });
    }
    Ok(context.insert(dot)?)
}

#[cfg(test)]
mod tests {
    use super::{
        MAX_SIBLINGS, MAX_UNRESOLVED, Purged, bury_covered, delete, overwrite, purge, reap, remove_covered,
        replace_covered, replace_greatest, replace_winner, retime,
    };
    use crate::causality::tests::{check_record, dot, record, seen};
    use crate::causality::{
        Ballot, ContextFull, MAX_ACTORS, Plan, PlanError, PurgeBounds, Record, RecordView, Source, Time, Version, merge,
    };

    fn value(actor: u64, time: u64) -> Version<'static> {
        Version { dot: dot(actor, time), payload: b"new", expiry: None, ..Version::default() }
    }

    #[test]
    fn a_set_covers_the_record_and_what_a_majority_has_seen() {
        let old = record(&[(1, 5), (2, 3)], &[(1, 5), (2, 3)]);
        let plan = overwrite(&old.view(), &seen(&[(3, 7)]), Time::ZERO, value(2, 9)).expect("room");
        check_record(&plan, &[(1, 5), (2, 9), (3, 7)], &[(2, 9)]);
        let plan = overwrite(&RecordView::default(), &seen(&[]), Time::ZERO, value(2, 9)).expect("room");
        check_record(&plan, &[(2, 9)], &[(2, 9)]);
    }

    #[test]
    fn a_delete_leaves_its_dot_in_the_context() {
        let old = record(&[(1, 5)], &[(1, 5)]);
        let plan = delete(&old.view(), &seen(&[]), Time::ZERO, dot(2, 9)).expect("room");
        check_record(&plan, &[(1, 5), (2, 9)], &[]);
        assert_eq!((plan.is_tombstone(), plan.change_from(&old.view()).keys()), (true, -1));
    }

    #[test]
    fn restarts_do_not_make_contexts_grow() {
        let mut current = record(&[], &[]);
        for life in 1..2000 {
            let floor = Time(life - 1);
            let next = overwrite(&current.view(), &seen(&[]), floor, value(life, life)).expect("room").to_record();
            assert!(next.view().entries().len() <= 2, "life {life}");
            current = next;
        }
    }

    #[test]
    fn a_context_that_the_floor_has_not_reached_is_not_cut() {
        let old = record(&[(1, 5), (2, 8)], &[(2, 8)]);
        let plan = overwrite(&old.view(), &seen(&[]), Time(7), value(3, 9)).expect("room");
        check_record(&plan, &[(1, 5), (2, 8), (3, 9)], &[(3, 9)]);
        let plan = overwrite(&old.view(), &seen(&[]), Time(8), value(3, 9)).expect("room");
        check_record(&plan, &[(2, 8), (3, 9)], &[(3, 9)]);
    }

    #[test]
    fn a_full_context_refuses_the_write() {
        let full: Vec<_> = (0..MAX_ACTORS as u64).map(|actor| (actor, actor + 1)).collect();
        let old = record(&full, &[]);
        let refused = overwrite(&old.view(), &seen(&[]), Time::ZERO, value(9_999, 9_999));
        assert_eq!(refused.expect_err("full"), PlanError::Context(ContextFull));
        assert!(overwrite(&old.view(), &seen(&[]), Time(512), value(9_999, 9_999)).is_ok(), "purging makes room");
    }

    #[test]
    fn what_a_token_does_not_cover_is_kept() {
        let old = record(&[(1, 5), (2, 3), (4, 6)], &[(1, 5), (2, 3), (4, 2), (4, 6)]);
        let token = seen(&[(1, 5), (4, 4)]);
        let plan = replace_covered(&old.view(), &token, Time::ZERO, value(3, 9)).expect("room");
        check_record(&plan, &[(1, 5), (2, 3), (3, 9), (4, 6)], &[(2, 3), (3, 9), (4, 6)]);
        let plan = remove_covered(&old.view(), &token, Time::ZERO, dot(3, 9)).expect("room");
        check_record(&plan, &[(1, 5), (2, 3), (3, 9), (4, 6)], &[(2, 3), (4, 6)]);
    }

    #[test]
    fn what_is_buried_hides_what_it_had_replaced() {
        let old = record(&[(1, 5), (2, 7)], &[(1, 5), (2, 7)]);
        let bury = |token: &[(u64, u64)]| {
            bury_covered(&old.view(), &seen(token), Time::ZERO, dot(3, 9)).expect("room").to_record()
        };
        let read = bury(&[(2, 7)]);
        assert_eq!((read.view().is_tombstone(), read.view().values().count()), (true, 1), "an older one stays, hidden");
        assert!(bury(&[(1, 5), (2, 7)]).view().is_tombstone());
        let later = bury(&[(1, 5)]);
        assert_eq!(later.view().winner(0).map(|version| version.dot), Some(dot(2, 7)), "a later one is shown");
        assert_eq!(later.view().versions().count(), 1);
    }

    #[test]
    fn the_seventeenth_sibling_is_refused() {
        let mut current = record(&[], &[]);
        for actor in 1..=MAX_SIBLINGS as u64 {
            let plan = replace_covered(&current.view(), &seen(&[]), Time::ZERO, value(actor, actor));
            let next = plan.expect("room").to_record();
            current = next;
        }
        assert_eq!(current.view().versions().count(), MAX_SIBLINGS);
        let refused = replace_covered(&current.view(), &seen(&[]), Time::ZERO, value(20, 20));
        assert_eq!(refused.expect_err("full"), PlanError::Siblings { count: MAX_SIBLINGS });
        let resolved = replace_covered(&current.view(), &current.view().context(), Time::ZERO, value(20, 20));
        assert_eq!(resolved.expect("covers all").versions().len(), 1);
    }

    /// A record of these values, each written beside the others by an actor of its own.
    fn siblings(values: &[(&str, Option<u64>)]) -> Record {
        let mut current = record(&[], &[]);
        for (&(payload, expiry), actor) in values.iter().zip(1..) {
            let version = Version { dot: dot(actor, actor), payload: payload.as_bytes(), expiry, ..Version::default() };
            let one = overwrite(&RecordView::default(), &seen(&[]), Time::ZERO, version).expect("room").to_record();
            let both = merge(&current.view(), &one.view(), PurgeBounds::default()).expect("room").plan.to_record();
            current = both;
        }
        current
    }

    fn values<'a>(plan: &Plan<'a>) -> Vec<(&'a str, Option<u64>)> {
        let text = |payload| std::str::from_utf8(payload).expect("text");
        plan.versions().iter().map(|version| (text(version.payload), version.expiry)).collect()
    }

    #[test]
    fn a_computed_value_takes_the_place_of_what_it_was_computed_from() {
        let check = |old: &[(&str, Option<u64>)], left: &[(&str, Option<u64>)]| {
            let old = siblings(old);
            let plan = replace_winner(&old.view(), 50, Time::ZERO, value(99, 99)).expect("room");
            assert_eq!(values(&plan), left);
            assert!(old.view().entries().all(|entry| plan.context().covers(entry)));
        };
        check(&[], &[("new", None)]);
        check(&[("a", None)], &[("new", None)]);
        check(&[("a", None), ("b", None)], &[("a", None), ("new", None)]);
        // It had been replaced, and nobody has read it.
        check(&[("a", None), ("b", Some(50))], &[("a", None), ("new", None)]);
        check(&[("b", None), ("a", Some(60)), ("b", None)], &[("a", Some(60)), ("new", None)]);
    }

    #[test]
    fn a_counter_that_nobody_resolves_goes_on_and_drops_nothing() {
        let texts: Vec<String> = (0..=MAX_UNRESOLVED).map(|number| number.to_string()).collect();
        let values: Vec<_> = texts.iter().map(|text| (&**text, None)).collect();
        for count in [MAX_SIBLINGS, MAX_SIBLINGS + 1, 48, MAX_UNRESOLVED] {
            let old = siblings(&values[..count]);
            let plan = replace_winner(&old.view(), 0, Time::ZERO, value(999, 999)).expect("room");
            let kept: Vec<_> = plan.versions().iter().map(|version| version.payload).collect();
            let unread = texts[..count - 1].iter().map(|text| text.as_bytes());
            assert!(kept.into_iter().eq(unread.chain([&b"new"[..]])), "{count}");
        }
        let old = siblings(&values);
        let refused = replace_winner(&old.view(), 0, Time::ZERO, value(999, 999));
        assert_eq!(refused.expect_err("full"), PlanError::Siblings { count: MAX_UNRESOLVED + 1 });
    }

    #[test]
    fn what_a_lead_makes_leaves_plain_siblings_below_it_and_nothing_that_was_computed() {
        let ballot = Ballot::of_words([7, 1]).expect("a ballot");
        let source = |base| Some(Source { base, ballot });
        let old = siblings(&[("a", None), ("b", None)]);
        let first = Version { source: source(dot(2, 2)), ..value(9, 5) };
        let counted = replace_winner(&old.view(), 0, Time::ZERO, first).expect("room").to_record();
        assert_eq!(counted.view().winner(0).map(|version| version.payload), Some(&b"new"[..]));
        let again = Version { source: source(dot(2, 2)), payload: b"again", ..value(9, 6) };
        for plan in [
            replace_winner(&counted.view(), 0, Time::ZERO, again).expect("room"),
            replace_greatest(&counted.view(), Time::ZERO, again).expect("room"),
        ] {
            assert_eq!(values(&plan), [("a", None), ("again", None)]);
            assert_eq!(plan.to_record().view().winner(0), Some(again));
        }
        // A SET that was under way and has another base is not hidden, though its dot is earlier.
        let late = record(&[(4, 4)], &[(4, 4)]);
        let both = merge(&counted.view(), &late.view(), PurgeBounds::default()).expect("room").plan.to_record();
        assert_eq!(both.view().winner(0).map(|version| version.dot), Some(dot(4, 4)));
        let reaped = Version { expiry: Some(10), ..first };
        let reaped = replace_greatest(&old.view(), Time::ZERO, reaped).expect("room").to_record();
        let reaped = reap(&reaped.view(), 10).expect("it has expired").to_record();
        assert!(reaped.view().is_tombstone(), "its end stands where it stood");
    }

    #[test]
    fn a_new_expiry_is_that_of_every_value() {
        let check = |old: &[(&str, Option<u64>)], left: &[(&str, Option<u64>)]| {
            let (old, mut last) = (siblings(old), 0);
            let next_dot = |after: Time| {
                last = after.0 + 1;
                dot(9, last)
            };
            let plan = retime(&old.view(), 50, Time::ZERO, Some(70), next_dot).expect("room");
            assert_eq!(values(&plan), left);
            assert!(plan.versions().iter().all(|version| !old.view().covers(version.dot)), "new names");
            assert!(plan.versions().last().is_none_or(|version| plan.context().newest_time() == version.dot.time));
            assert_eq!(plan.to_record().view().versions().count(), left.len());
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
            let next = replace_covered(&current.view(), &seen(&[]), Time::ZERO, version).expect("room").to_record();
            current = next;
        }
        assert!(reap(&current.view(), 99).is_none());
        let plan = reap(&current.view(), 100).expect("one has expired");
        check_record(&plan, &[(1, 1), (2, 2), (3, 3)], &[(2, 2), (3, 3)]);
        let plan = reap(&current.view(), 101).expect("two have");
        check_record(&plan, &[(1, 1), (2, 2), (3, 3)], &[(2, 2), (3, 3)]);
        assert!(plan.is_tombstone() && plan.versions()[1].payload.is_empty(), "the greatest goes on hiding the others");
        assert!(reap(&plan.to_record().view(), 101).is_none(), "once");
        let old = siblings(&[("a", Some(100))]);
        check_record(&reap(&old.view(), 100).expect("it has expired").without_graves(), &[(1, 1)], &[]);
        let old = siblings(&[("a", None), ("b", Some(100)), ("c", None)]);
        let plan = reap(&old.view(), 100).expect("one has expired").to_record();
        assert!(
            plan.view().versions().nth(1).is_some_and(|version| version.is_grave()),
            "a may be left when c is taken away"
        );
        assert!(reap(&plan.view(), 100).is_none(), "once");
    }

    #[test]
    fn purging_takes_what_no_version_needs_once_all_of_it_is_old() {
        let check = |entries: &[(u64, u64)], live: &[(u64, u64)], floor, left: Option<&[(u64, u64)]>| {
            let old = record(entries, live);
            match (purge(&old.view(), Time(floor)), left) {
                (Purged::Unchanged, Some(left)) => assert_eq!(left, entries),
                (Purged::Less(plan), Some(left)) => check_record(&plan, left, live),
                (Purged::Nothing, None) => {}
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
        let buried = replace_covered(&old.view(), &seen(&[]), Time::ZERO, Version::grave(dot(2, 9))).expect("room");
        let buried = buried.to_record();
        assert_eq!(purge(&buried.view(), Time(8)), Purged::Unchanged);
        assert_eq!(purge(&buried.view(), Time(9)), Purged::Nothing, "with what it hides");
    }

    #[test]
    #[should_panic(expected = "has to lie after")]
    fn a_dot_before_what_it_covers_is_a_mistake() {
        let _ = overwrite(&RecordView::default(), &seen(&[(1, 9)]), Time::ZERO, value(2, 9));
    }

    #[test]
    fn after_the_last_time_nothing_is_written() {
        let last = Time::LIMIT.0 - 1;
        let refused = overwrite(&RecordView::default(), &seen(&[(1, last)]), Time::ZERO, value(1, last + 1));
        assert_eq!(refused.expect_err("over"), PlanError::NoTimeLeft { newest: Time(last) });
    }
}
