//! Decides from the audits of several replicas whether the local copy of a collection is damaged.
//!
//! A replica that has received the whole collection from another one repeats its errors, and so is no second witness. The number
//! of a chunk set is the time at which it was begun, so the *originals* are those that are about as old as the oldest.

use annulus_model::causality::Time;

use crate::replica::AuditResult;

/// With fewer replicas, a node cannot be quarantined without an outage, and no majority can outvote it.
const MIN_REPLICAS_TO_REPAIR: usize = 3;
/// The replicas of a write begin their chunk sets within this time, as measured by their own clocks.
const ORIGINAL_MARGIN_MS: u64 = 2000;

/// What one replica has found.
#[derive(Clone, Copy, Debug)]
pub(super) struct Finding {
    pub(super) result: AuditResult,
    /// When it began its chunk set. `None` if it has not reported that, and so may be a copy.
    pub(super) begun: Option<u64>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    Sound,
    /// It contradicts its header, and can be copied from the others.
    Repairable,
    /// A majority with more independent witnesses has other elements.
    Outvoted,
    /// It is or may be wrong, and no other copy is known to be better.
    Damaged,
    /// The results allow no decision.
    Undecided,
}

/// Judges the result `own`, given those of the `others` that were asked. `is_final` means that no more can be asked.
pub(super) fn judge(own: Finding, others: &[Finding], replicas: usize, is_final: bool) -> Verdict {
    let (version, digest) = match own.result {
        AuditResult::Unknown => return Verdict::Undecided,
        AuditResult::Digest { version, digest } => (version, digest),
        AuditResult::Inconsistent => {
            let has_source = others.iter().any(|other| matches!(other.result, AuditResult::Digest { .. }));
            return match (replicas >= MIN_REPLICAS_TO_REPAIR, has_source) {
                (true, true) => Verdict::Repairable,
                (true, false) if !is_final || others.is_empty() => Verdict::Undecided,
                _ => Verdict::Damaged,
            };
        }
    };
    let of_same_version = |finding: &Finding| match finding.result {
        AuditResult::Digest { version: theirs, digest } if theirs == version => Some((digest, finding.begun)),
        _ => None,
    };
    let all: Vec<(u64, Option<u64>)> = others.iter().chain([&own]).filter_map(of_same_version).collect();
    let begun_ms = |begun: Option<u64>| begun.map(|number| Time(number).wall_ms());
    let oldest_ms = all.iter().filter_map(|(_, begun)| begun_ms(*begun)).min().unwrap_or_default();
    let is_original = |begun| begun_ms(begun).is_some_and(|ms| ms - oldest_ms <= ORIGINAL_MARGIN_MS);
    let with = |wanted: u64| all.iter().filter(move |(digest, _)| *digest == wanted);
    let witnesses = |wanted: u64| with(wanted).filter(|(_, begun)| is_original(*begun)).count().max(1);
    let wins = |wanted: u64| {
        2 * with(wanted).count() > replicas
            && all.iter().all(|(other, _)| *other == wanted || witnesses(*other) < witnesses(wanted))
    };
    if all.len() > 1 && with(digest).count() == all.len() || wins(digest) {
        Verdict::Sound
    } else if all.iter().any(|(other, _)| wins(*other)) {
        Verdict::Outvoted
    } else if all.len() == replicas {
        Verdict::Damaged
    } else {
        Verdict::Undecided
    }
}

#[cfg(test)]
mod tests {
    use annulus_model::causality::Time;

    use super::{Finding, Verdict, judge};
    use crate::replica::{AuditResult, AuditedDot};

    const INCONSISTENT: Finding = Finding { result: AuditResult::Inconsistent, begun: Some(1) };
    const UNKNOWN: Finding = Finding { result: AuditResult::Unknown, begun: None };

    fn digest(time: u64, digest: u64) -> Finding {
        Finding { result: AuditResult::Digest { version: AuditedDot(time, 1), digest }, begun: Some(1) }
    }

    #[test]
    fn copy_is_no_second_witness() {
        let copied = |finding| Finding { begun: Some(Time::from_ms(60_000).0), ..finding };
        let [own, other] = [digest(1, 7), digest(1, 8)];
        let unreported = Finding { begun: None, ..other };
        for (own, others, expected) in [
            (own, &[other, copied(other)][..], Verdict::Damaged),
            (own, &[copied(other), copied(other)], Verdict::Damaged),
            (own, &[unreported, unreported], Verdict::Damaged),
            (own, &[other, copied(own)], Verdict::Damaged),
            (copied(own), &[other, other], Verdict::Outvoted),
            (own, &[other, other, copied(other), copied(own)], Verdict::Outvoted),
            (own, &[other, other, copied(other), own], Verdict::Damaged),
        ] {
            assert_eq!(judge(own, others, others.len() + 1, true), expected, "{own:?} against {others:?}");
        }
    }

    #[test]
    fn only_a_majority_with_the_same_version_outvotes_a_consistent_copy() {
        let own = digest(1, 7);
        let other = digest(1, 8);
        let third = digest(1, 9);
        let newer = digest(2, 8);
        for (others, replicas, expected) in [
            (&[][..], 1, Verdict::Sound),
            (&[], 3, Verdict::Undecided),
            (&[own], 3, Verdict::Sound),
            (&[own], 5, Verdict::Sound),
            (&[other], 3, Verdict::Undecided),
            (&[other, own], 3, Verdict::Sound),
            (&[other, other], 3, Verdict::Outvoted),
            (&[other, newer], 3, Verdict::Undecided),
            (&[other, INCONSISTENT], 3, Verdict::Undecided),
            (&[other, third], 3, Verdict::Damaged),
            (&[other], 2, Verdict::Damaged),
            (&[other, other, UNKNOWN, UNKNOWN], 5, Verdict::Undecided),
            (&[other, other, other, own], 5, Verdict::Outvoted),
        ] {
            assert_eq!(judge(own, others, replicas, true), expected, "{others:?} of {replicas}");
        }
    }

    #[test]
    fn inconsistent_copy_is_replaced_only_if_another_is_sound() {
        assert_eq!(judge(INCONSISTENT, &[], 1, true), Verdict::Damaged);
        assert_eq!(judge(INCONSISTENT, &[], 3, true), Verdict::Undecided);
        assert_eq!(judge(INCONSISTENT, &[INCONSISTENT, UNKNOWN], 3, true), Verdict::Damaged);
        assert_eq!(judge(INCONSISTENT, &[INCONSISTENT], 3, false), Verdict::Undecided);
        assert_eq!(judge(INCONSISTENT, &[INCONSISTENT, digest(1, 7)], 3, true), Verdict::Repairable);
        assert_eq!(judge(INCONSISTENT, &[INCONSISTENT, INCONSISTENT], 3, true), Verdict::Damaged);
        assert_eq!(judge(INCONSISTENT, &[digest(1, 7)], 2, true), Verdict::Damaged);
    }
}
