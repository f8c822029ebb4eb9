//! What a record adds to the sum of its arc, by which replicas see at a glance whether theirs are alike.
//!
//! It stands for the values that stay. What goes by itself, at each replica in its own time, adds nothing: deletes, and values that
//! expire. Where sums differ, whole records are compared, and those are compared once a day in any case.
//!
//! Invariant: it depends on nothing but the key and the versions.

use xxhash_rust::xxh3::xxh3_64;

use crate::causality::record::greatest;
use crate::causality::{Dot, Plan, RecordView, Version};

impl RecordView<'_> {
    /// What it adds as the record of a key with the hash `key`.
    #[inline]
    #[must_use]
    pub fn sum(&self, key: u32) -> u64 {
        sum(self.versions(), key)
    }
}

impl Plan<'_> {
    /// What the record will add.
    #[inline]
    #[must_use]
    pub fn sum(&self, key: u32) -> u64 {
        sum(self.versions().iter().copied(), key)
    }
}

#[inline]
fn sum<'a>(versions: impl Iterator<Item = Version<'a>> + Clone, key: u32) -> u64 {
    let (mut sum, mut has_grave) = (0, false);
    for version in versions.clone() {
        has_grave |= version.is_grave();
        sum ^= if version.expiry.is_none() { of(version.dot, key) } else { 0 };
    }
    if has_grave && greatest(versions).is_some_and(|version| version.is_grave()) { 0 } else { sum }
}

fn of(dot: Dot, key: u32) -> u64 {
    let mut bytes = [0; 20];
    bytes[..8].copy_from_slice(&dot.actor.bits().to_le_bytes());
    bytes[8..16].copy_from_slice(&dot.time.0.to_le_bytes());
    bytes[16..].copy_from_slice(&key.to_le_bytes());
    xxh3_64(&bytes)
}

#[cfg(test)]
mod tests {
    use crate::causality::tests::{dot, record, seen};
    use crate::causality::{Plan, RecordView, Time, Version, overwrite, reap};

    #[test]
    fn it_is_that_of_the_values_and_of_no_context() {
        let of = |entries: &[(u64, u64)], live: &[(u64, u64)]| record(entries, live).view().sum(7);
        let (one, other) = (of(&[(1, 5)], &[(1, 5)]), of(&[(2, 9)], &[(2, 9)]));
        assert!(one != 0 && other != 0 && one != other && one != record(&[(1, 5)], &[(1, 5)]).view().sum(8));
        assert_eq!(of(&[(1, 5), (2, 9)], &[(1, 5)]), one);
        assert_eq!(of(&[(1, 5), (2, 9)], &[(1, 5), (2, 9)]), one ^ other);
        assert_eq!((of(&[(1, 5)], &[]), RecordView::default().sum(7)), (0, 0));
        let both = record(&[(1, 5), (2, 9)], &[(1, 5), (2, 9)]);
        assert_eq!(Plan::unchanged(&both.view()).sum(7), one ^ other);
    }

    #[test]
    fn what_each_replica_takes_away_in_its_own_time_adds_nothing() {
        let old = record(&[(1, 5)], &[(1, 5)]);
        let after = |version| overwrite(&old.view(), &seen(&[]), Time::ZERO, version).expect("room").to_record();
        assert_eq!(after(Version::grave(dot(2, 9))).view().sum(7), 0);
        let expiring = after(Version { dot: dot(2, 9), payload: b"v", expiry: Some(77), ..Version::default() });
        let reaped = reap(&expiring.view(), 77).expect("it has expired").to_record();
        assert_eq!((expiring.view().sum(7), reaped.view().sum(7)), (0, 0));
    }
}
