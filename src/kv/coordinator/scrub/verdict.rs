//! Decides from the audits of several replicas whether the local copy of a collection is damaged.

use crate::replica::AuditResult;

/// With fewer replicas, a node cannot be quarantined without an outage, and no majority can outvote it.
const MIN_REPLICAS_TO_REPAIR: usize = 3;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    Sound,
    /// It is wrong, and can be copied from the others.
    Repairable,
    /// It is or may be wrong, and no other copy is known to be better.
    Damaged,
    /// The results allow no decision.
    Undecided,
}

/// Judges the result `own` in a cluster whose replicas cannot be asked, and are taken to be sound.
pub(super) fn judge_alone(own: AuditResult, replicas: usize) -> Verdict {
    match own {
        AuditResult::Inconsistent if replicas >= MIN_REPLICAS_TO_REPAIR => Verdict::Repairable,
        _ => judge(own, &[], replicas, true),
    }
}

/// Judges the result `own`, given those of the `others` that were asked. `is_final` means that no more can be asked.
pub(super) fn judge(own: AuditResult, others: &[AuditResult], replicas: usize, is_final: bool) -> Verdict {
    let (version, digest) = match own {
        AuditResult::Unknown => return Verdict::Undecided,
        AuditResult::Digest { version, digest } => (version, digest),
        AuditResult::Inconsistent => {
            let has_source = others.iter().any(|other| matches!(other, AuditResult::Digest { .. }));
            return match (replicas >= MIN_REPLICAS_TO_REPAIR, has_source) {
                (true, true) => Verdict::Repairable,
                (true, false) if !is_final || others.is_empty() => Verdict::Undecided,
                _ => Verdict::Damaged,
            };
        }
    };
    let of_same_version = |other: &AuditResult| match *other {
        AuditResult::Digest { version: theirs, digest } if theirs == version => Some(digest),
        _ => None,
    };
    let digests: Vec<u64> = others.iter().filter_map(of_same_version).collect();
    let votes = |wanted: u64| digests.iter().filter(|other| **other == wanted).count();
    if !digests.is_empty() && votes(digest) == digests.len() || 2 * (votes(digest) + 1) > replicas {
        Verdict::Sound
    } else if digests.iter().any(|other| 2 * votes(*other) > replicas) {
        Verdict::Repairable
    } else if digests.len() + 1 == replicas {
        Verdict::Damaged
    } else {
        Verdict::Undecided
    }
}

#[cfg(test)]
mod tests {
    use super::{Verdict, judge, judge_alone};
    use crate::replica::AuditResult::{self, Inconsistent, Unknown};
    use crate::replica::AuditedDot;

    fn digest(time: u64, digest: u64) -> AuditResult {
        AuditResult::Digest { version: AuditedDot(time, 1), digest }
    }

    #[test]
    fn only_a_majority_with_the_same_version_outvotes_a_consistent_copy() {
        let (own, other, third, newer) = (digest(1, 7), digest(1, 8), digest(1, 9), digest(2, 8));
        for (others, replicas, expected) in [
            (&[][..], 1, Verdict::Sound),
            (&[], 3, Verdict::Undecided),
            (&[own], 3, Verdict::Sound),
            (&[own], 5, Verdict::Sound),
            (&[other], 3, Verdict::Undecided),
            (&[other, own], 3, Verdict::Sound),
            (&[other, other], 3, Verdict::Repairable),
            (&[other, newer], 3, Verdict::Undecided),
            (&[other, Inconsistent], 3, Verdict::Undecided),
            (&[other, third], 3, Verdict::Damaged),
            (&[other], 2, Verdict::Damaged),
            (&[other, other, Unknown, Unknown], 5, Verdict::Undecided),
            (&[other, other, other, own], 5, Verdict::Repairable),
        ] {
            assert_eq!(judge(own, others, replicas, true), expected, "{others:?} of {replicas}");
        }
    }

    #[test]
    fn inconsistent_copy_is_replaced_only_if_another_is_sound() {
        assert_eq!(judge_alone(Inconsistent, 3), Verdict::Repairable);
        assert_eq!(judge_alone(Inconsistent, 1), Verdict::Damaged);
        assert_eq!(judge(Inconsistent, &[], 3, true), Verdict::Undecided);
        assert_eq!(judge(Inconsistent, &[Inconsistent, Unknown], 3, true), Verdict::Damaged);
        assert_eq!(judge(Inconsistent, &[Inconsistent], 3, false), Verdict::Undecided);
        assert_eq!(judge(Inconsistent, &[Inconsistent, digest(1, 7)], 3, true), Verdict::Repairable);
        assert_eq!(judge(Inconsistent, &[Inconsistent, Inconsistent], 3, true), Verdict::Damaged);
        assert_eq!(judge(Inconsistent, &[digest(1, 7)], 2, true), Verdict::Damaged);
    }
}
