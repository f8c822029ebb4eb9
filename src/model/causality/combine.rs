//! Combines the records with which several replicas have answered for one cell: for reads, updates, locks and backups.
//!
//! A merge alone would bring back a deleted value once its tombstone is purged. But a replica that has lost nothing stores
//! every version up to its purge floor that was not superseded. So a version that all such replicas lack is *stale*.
//!
//! Invariant: the result has no stale version. *Breaks otherwise:* a restored replica, or a new one that has copied from it,
//! answers with a deleted value, and an update writes that again under a new dot.

use smallvec::SmallVec;

use crate::causality::{Dot, DraftError, PurgeBounds, Record, RecordDraft, RecordView, Time, merge};

/// One replica's answer.
#[derive(Clone, Copy, Debug)]
pub struct ReplicaRecord<'a> {
    /// Its record; empty if it has none.
    pub record: RecordView<'a>,
    /// Its purge floor from before it read the record, or zero if it is pending or may have lost data.
    pub complete_until: Time,
}

/// Merges `answers` without their stale versions.
///
/// # Errors
/// [`DraftError`] if the result would have too many actors or versions.
pub fn combine(answers: &[ReplicaRecord<'_>]) -> Result<Record, DraftError> {
    let cut: SmallVec<Option<Record>, 4> = answers.iter().map(|it| without_stale(&it.record, answers)).collect();
    let mut records = answers.iter().zip(&cut).map(|(answer, cut)| cut.as_ref().map_or(answer.record, Record::view));
    let first = records.next().unwrap_or_default();
    let mut merged: Option<Record> = None;
    for record in records {
        let so_far = merged.as_ref().map_or(first, Record::view);
        // Each replica applies its own bounds when it stores the result.
        let next = merge(&so_far, &record, PurgeBounds::default())?.plan.to_record();
        merged = Some(next);
    }
    Ok(merged.unwrap_or_else(|| RecordDraft::from_record(&first).to_record()))
}

/// Returns `record` without the versions that `answers` show to be stale, or `None` if it has none.
///
/// Its context stays, so that the result removes those versions wherever it is stored. But if a stale write has replaced a
/// version that the others have kept, nothing of the record counts.
#[must_use]
pub fn without_stale(record: &RecordView<'_>, answers: &[ReplicaRecord<'_>]) -> Option<Record> {
    let is_stale_dot = |dot: Dot| {
        let stores = |answer: &ReplicaRecord<'_>| answer.record.versions().any(|version| version.dot == dot);
        is_stale(dot, answers, |answer| answer.complete_until, stores)
    };
    if !record.versions().any(|version| is_stale_dot(version.dot)) {
        return None;
    }
    let mut draft = RecordDraft::from_record(record);
    draft.versions.retain(|version| !is_stale_dot(version.dot));
    let is_removed = |dot: Dot| record.covers(dot) && record.versions().all(|version| version.dot != dot);
    let contradicts = |answer: &ReplicaRecord<'_>| {
        record.newest_time() <= answer.complete_until && answer.record.versions().any(|it| is_removed(it.dot))
    };
    if answers.iter().any(contradicts) {
        draft = RecordDraft::from_record(&RecordView::default());
    }
    Some(draft.to_record())
}

/// Whether some of `answers` are complete up to the version `dot`, and none of those stores it.
pub(crate) fn is_stale<A>(
    dot: Dot,
    answers: &[A],
    complete_until: impl Fn(&A) -> Time,
    stores: impl Fn(&A) -> bool,
) -> bool {
    let mut complete = answers.iter().filter(|answer| dot.time <= complete_until(answer)).peekable();
    complete.peek().is_some() && !complete.any(stores)
}

#[cfg(test)]
mod tests {
    use super::{ReplicaRecord, combine};
    use crate::causality::tests::{check_record, record};
    use crate::causality::{Record, RecordDraft, Time};

    #[track_caller]
    fn check(answers: &[(&Record, u64)], entries: &[(u64, u64)], live: &[(u64, u64)]) {
        let answers =
            answers.iter().map(|(record, floor)| ReplicaRecord { record: record.view(), complete_until: Time(*floor) });
        let mut answers = Vec::from_iter(answers);
        for _ in 0..2 {
            let combined = combine(&answers).unwrap();
            check_record(&RecordDraft::from_record(&combined.view()), entries, live);
            answers.reverse();
        }
    }

    #[test]
    fn version_up_to_the_floor_of_a_complete_replica_is_dropped() {
        let [old, none] = [record(&[(1, 5)], &[(1, 5)]), record(&[], &[])];
        check(&[(&old, 0), (&none, 5)], &[(1, 5)], &[]);
        check(&[(&old, 0), (&old, 4), (&none, 5)], &[(1, 5)], &[]);
        check(&[(&old, 0), (&none, 4)], &[(1, 5)], &[(1, 5)]);
        check(&[(&old, 0), (&none, 0)], &[(1, 5)], &[(1, 5)]);
    }

    #[test]
    fn newer_sibling_of_a_stale_version_stays() {
        let both = record(&[(1, 5), (2, 9)], &[(1, 5), (2, 9)]);
        check(&[(&both, 0), (&record(&[], &[]), 7)], &[(1, 5), (2, 9)], &[(2, 9)]);
    }

    /// The other one may have purged it as expired, by a wrong clock.
    #[test]
    fn version_stays_if_any_complete_replica_stores_it() {
        let [old, none] = [record(&[(1, 5)], &[(1, 5)]), record(&[], &[])];
        check(&[(&old, 0), (&old, 5), (&none, 7)], &[(1, 5)], &[(1, 5)]);
    }

    #[test]
    fn stale_write_replaces_nothing_and_a_later_one_does() {
        let kept = record(&[(1, 3)], &[(1, 3)]);
        let overwritten = record(&[(1, 3), (2, 5)], &[(2, 5)]);
        check(&[(&overwritten, 0), (&kept, 7)], &[(1, 3)], &[(1, 3)]);
        check(&[(&overwritten, 0), (&kept, 4)], &[(1, 3), (2, 5)], &[(2, 5)]);
    }
}
