//! Tracks which results of this node's earlier ballots its later ballots have built on.
//!
//! Members reject a result whose ballot is stale, as all ballots are after a partition moves. The result still takes
//! effect if the next value that a majority accepts was computed from it. The record shows this only until the next
//! ballot writes to it, which on a hot key happens before most waiting commands have checked.
//!
//! Invariant: for each key, base and ballot, the last read that found another ballot's version on top is the one that
//! counts; once this ballot has written the key, no such read follows. If an entry was evicted, the reply is "may still
//! take effect".

use std::collections::BTreeMap;

use annulus_model::causality::{Ballot, Derivation, Dot};
use parking_lot::Mutex;

/// Maximum number of entries. Keys longer than the limit below are not tracked.
const MAX_ENTRIES: usize = 16_384;
const MAX_KEY_BYTES: usize = 1024;

/// An engine key, with the base and the ballot of its versions.
type LineageKey = (Vec<u8>, Dot, Ballot);

/// Maps each entry to the ballot whose result it built on.
#[derive(Default)]
pub(crate) struct Lineage(Mutex<BTreeMap<LineageKey, Ballot>>);

impl Lineage {
    /// Records that `ballot` computes at `cell` from the version `from` of a lower ballot. Call it under the key's
    /// lock.
    pub(crate) fn record(&self, cell: &[u8], from: Derivation, ballot: Ballot) {
        let entry = (cell.to_vec(), from.base, ballot);
        let mut entries = self.0.lock();
        // No local command waits for another node's result.
        if from.ballot.node() != ballot.node() || cell.len() > MAX_KEY_BYTES {
            entries.remove(&entry);
            return;
        }
        if entries.len() >= MAX_ENTRIES {
            entries.clear();
        }
        entries.insert(entry, from.ballot);
    }

    /// Whether the version of `cell` with source `later` is this node's result with source `earlier`, or derives from
    /// it.
    pub(crate) fn descends(&self, cell: &[u8], later: Derivation, earlier: Derivation) -> bool {
        let entries = self.0.lock();
        let before = |ballot: &Ballot| entries.get(&(cell.to_vec(), later.base, *ballot)).copied();
        later.base == earlier.base && std::iter::successors(Some(later.ballot), before).any(|one| one == earlier.ballot)
    }
}

#[cfg(test)]
mod tests {
    use annulus_base::types::{Epoch, NodeNumber};
    use annulus_model::causality::{Ballot, Derivation, Time};

    use super::Lineage;

    #[test]
    fn result_survives_only_if_last_read_built_on_it() {
        let by = |epoch, node| Ballot::after(None, Epoch(epoch), NodeNumber(node)).expect("a first turn");
        let [first, foreign, second, third] =
            [by(1, 1), by(2, 2), by(3, 1), by(4, 1)].map(|ballot| Derivation::from_absent(Time(5), ballot));
        let lineage = Lineage::default();
        lineage.record(b"k", first, second.ballot);
        lineage.record(b"k", second, third.ballot);
        assert!([first, second, third].into_iter().all(|later| lineage.descends(b"k", later, first)));
        assert!(!lineage.descends(b"other", second, first) && !lineage.descends(b"k", first, second));
        assert!(
            !lineage.descends(b"k", Derivation::from_absent(Time(9), second.ballot), first),
            "it was set meanwhile"
        );
        // Nothing was written, and the next read finds a value that another leader computed without the result.
        lineage.record(b"k", foreign, second.ballot);
        assert!(!lineage.descends(b"k", third, first) && lineage.descends(b"k", third, second));
    }
}
