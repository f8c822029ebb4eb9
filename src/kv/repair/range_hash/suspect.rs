//! Decides whether a partition's hash mismatch comes from a missing record or only from writes in flight.
//!
//! Writes in flight give a different hash difference at each check, while a missing record gives the same one every
//! time. A difference that remains after a comparison is ignored for a day, because one replica has purged what the
//! other still stores.

use std::collections::BTreeMap;
use std::time::Duration;

use annulus_storage::LeafHashes;

/// A leaf of a partition: its database and its index there.
pub(super) type Leaf = (u8, usize);

/// Number of checks after which a leaf is compared even though its difference never stabilised.
const MAX_CHECKS: u32 = 10;

/// The state of a partition whose hash differs.
#[derive(Debug)]
pub(super) struct SuspectPartition {
    /// The time up to which the partition is in sync once every leaf has matched or been compared.
    pub(super) since_ms: u64,
    /// When it is checked next.
    pub(super) next_at: Duration,
    checks: u32,
    /// Leaves that have not matched yet, with their last difference.
    unresolved: BTreeMap<Leaf, u64>,
}

impl SuspectPartition {
    pub(super) fn new(since_ms: u64, next_at: Duration) -> Self {
        SuspectPartition { since_ms, next_at, checks: 0, unresolved: BTreeMap::new() }
    }

    /// Records the current leaf differences and returns the leaves to compare. `known` has the differences that
    /// earlier comparisons did not remove.
    pub(super) fn check(&mut self, differences: &BTreeMap<Leaf, u64>, known: &BTreeMap<Leaf, u64>) -> Vec<(Leaf, u64)> {
        let is_known = |leaf: &Leaf, difference: &u64| known.get(leaf) == Some(difference);
        let now = || differences.iter().filter(|(leaf, difference)| !is_known(leaf, difference));
        self.checks += 1;
        if self.checks == 1 {
            self.unresolved = now().map(|(leaf, difference)| (*leaf, *difference)).collect();
            return Vec::new();
        }
        let before = std::mem::take(&mut self.unresolved);
        let is_stable =
            |leaf: &Leaf, difference: u64| before.get(leaf) == Some(&difference) || self.checks > MAX_CHECKS;
        let (stable, changing): (BTreeMap<Leaf, u64>, BTreeMap<Leaf, u64>) = now()
            .filter(|(leaf, _)| before.contains_key(leaf))
            .map(|(leaf, difference)| (*leaf, *difference))
            .partition(|(leaf, difference)| is_stable(leaf, *difference));
        self.unresolved = changing;
        stable.into_iter().collect()
    }

    /// Whether every leaf has matched once or is being compared.
    pub(super) fn is_cleared(&self) -> bool {
        self.checks > 0 && self.unresolved.is_empty()
    }
}

/// Returns the XOR of two members' leaf hashes, omitting equal leaves.
pub(super) fn differences(mine: &LeafHashes, theirs: &LeafHashes) -> BTreeMap<Leaf, u64> {
    let mut found = BTreeMap::new();
    for (database, leaves) in mine.iter().chain(theirs) {
        for (index, hash) in leaves.iter().enumerate().filter(|(_, hash)| **hash != 0) {
            *found.entry((*database, index)).or_insert(0) ^= hash;
        }
    }
    found.retain(|_, difference| *difference != 0);
    found
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::time::Duration;

    use annulus_storage::LeafHashes;

    use super::{Leaf, MAX_CHECKS, SuspectPartition, differences};

    fn run_checks(checks: &[&[(Leaf, u64)]]) -> (Vec<(Leaf, u64)>, bool) {
        let mut suspect = SuspectPartition::new(0, Duration::ZERO);
        let known = BTreeMap::from([((9, 9), 99)]);
        let found = checks.iter().flat_map(|look| suspect.check(&look.iter().copied().collect(), &known)).collect();
        (found, suspect.is_cleared())
    }

    #[test]
    fn in_flight_writes_differ_from_missing_records() {
        let one: Leaf = (0, 1);
        let other: Leaf = (0, 2);
        assert_eq!(run_checks(&[&[]]), (vec![], true));
        assert_eq!(run_checks(&[&[(one, 5)]]), (vec![], false));
        assert_eq!(run_checks(&[&[(one, 5)], &[]]), (vec![], true), "it has arrived");
        assert_eq!(run_checks(&[&[(one, 5)], &[(one, 5)]]), (vec![(one, 5)], true), "it is missing");
        assert_eq!(run_checks(&[&[(one, 5)], &[(one, 6)]]), (vec![], false), "another write is under way");
        assert_eq!(run_checks(&[&[(one, 5)], &[(one, 6)], &[(one, 6)]]), (vec![(one, 6)], true));
        assert_eq!(run_checks(&[&[(one, 5)], &[(other, 5)]]), (vec![], true), "each was in sync once");
        assert_eq!(run_checks(&[&[((9, 9), 99)]]), (vec![], true), "it was compared in vain");
    }

    #[test]
    fn constantly_changing_leaf_is_eventually_compared() {
        let checks: Vec<[(Leaf, u64); 1]> = (0..=u64::from(MAX_CHECKS)).map(|look| [((0, 1), 1 + look)]).collect();
        let checks: Vec<&[(Leaf, u64)]> = checks.iter().map(|look| &look[..]).collect();
        assert_eq!(run_checks(&checks[..MAX_CHECKS as usize]), (vec![], false));
        assert_eq!(run_checks(&checks).0.len(), 1);
    }

    #[test]
    fn differences_are_the_xor_of_leaf_hashes() {
        let leaves = |database, hashes: &[u64]| LeafHashes::from([(database, hashes.into())]);
        assert!(differences(&leaves(0, &[1, 2, 0]), &leaves(0, &[1, 2, 0])).is_empty());
        assert_eq!(differences(&leaves(0, &[1, 2]), &leaves(0, &[1, 7])), BTreeMap::from([((0, 1), 5)]));
        assert_eq!(differences(&leaves(0, &[0, 2]), &LeafHashes::new()), BTreeMap::from([((0, 1), 2)]));
    }
}
