//! Range hashes of a partition, which anti-entropy compares to find out whether replicas are in sync.
//!
//! The owner of the values supplies each entry's hash, see [`HashDelta`]. It is XORed into the *leaf* that contains the key.
//! Each slot and database has [`LEAVES`] leaves, selected by the next four bits of the key, so a leaf covers a
//! contiguous key range.
//!
//! The engine keeps the current hashes only in memory. Unless they are restored or recovered after a start (see
//! `engine::hash_recovery`), an *initial scan* reads all entries once, page by page. A write behind the scan updates the
//! hashes at once, and a write ahead of it is picked up later. For a key written while its page is being read, the last
//! write counts.
//!
//! Invariant: up to the scan position, the hashes match the stored entries.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use foldhash::fast::FixedState;
use smallvec::SmallVec;

use crate::key_counts::SlotDb;
use crate::types::ScanRange;

/// Number of leaves per slot and database.
pub const LEAVES: usize = 16;

/// The hash of a key's record before and after an update; zero if it contributes nothing.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct HashDelta {
    /// Hash of the old record.
    pub before: u64,
    /// Hash of the new record.
    pub after: u64,
}

/// The leaf hashes of a partition by database, in key order.
pub type LeafHashes = BTreeMap<u8, Box<[u64]>>;

/// The range hashes of one partition.
#[derive(Debug)]
pub(crate) struct RangeHashes {
    first_slot: u16,
    slots: usize,
    total: u64,
    /// By database. There is usually only one, which is stored inline.
    leaves: SmallVec<(u8, Box<[u64]>), 1>,
    /// `None` once the initial scan is complete.
    scan: Option<Box<InitialScan>>,
    /// During a recovery, the keys whose replaced entries in the tables are still part of the hashes.
    replayed: Option<BTreeSet<Box<[u8]>>>,
    /// The leaves at the end of each unflushed generation, if they were complete then.
    frozen: Vec<(u64, LeafHashes)>,
}

/// Progress of the initial scan.
#[derive(Debug)]
struct InitialScan {
    to: Vec<u8>,
    /// Writes at or after `to` since the read of the current page began.
    page: Option<HashMap<Box<[u8]>, u64, FixedState>>,
}

impl RangeHashes {
    /// Creates the unscanned hashes of a partition of `slots` slots, which must be a power of two.
    pub(crate) fn new(first_slot: u16, slots: usize) -> Self {
        let scan = Some(Box::new(InitialScan { to: first_slot.to_be_bytes().to_vec(), page: None }));
        RangeHashes { first_slot, slots, total: 0, leaves: SmallVec::new(), scan, replayed: None, frozen: Vec::new() }
    }

    /// Applies an update of `key`.
    #[inline]
    pub(crate) fn apply(&mut self, key: &[u8], hash: HashDelta) {
        if hash.before == hash.after || self.defer_to_scan(key, hash.after) {
            return;
        }
        self.fold(key, hash.before ^ hash.after);
    }

    /// Adds an ingested entry, which precedes all unflushed generations.
    pub(crate) fn apply_ingested(&mut self, key: &[u8], hash: HashDelta) {
        self.apply(key, hash);
        self.frozen.iter_mut().for_each(|(_, leaves)| apply_to_leaves(leaves, self.slots, key, hash));
    }

    /// Keeps a copy of the leaves for the flush of `generation`, which has just ended.
    pub(crate) fn freeze(&mut self, generation: u64) {
        if let Some(leaves) = self.leaves() {
            self.frozen.push((generation, leaves));
        }
    }

    /// The leaves at the end of `generation`.
    pub(crate) fn frozen(&self, generation: u64) -> Option<&LeafHashes> {
        self.frozen.iter().find(|(frozen, _)| *frozen == generation).map(|(_, leaves)| leaves)
    }

    pub(crate) fn remove_flushed(&mut self, generation: u64) {
        self.frozen.retain(|(frozen, _)| *frozen > generation);
    }

    /// Adds the hash of an unflushed entry to restored leaves, unless a newer entry of `key` has been added. The hashes are
    /// incomplete from then on, until [`RangeHashes::remove_replaced`] has had every such key.
    pub(crate) fn add_replayed(&mut self, key: &[u8], hash: impl FnOnce() -> u64) {
        if self.replayed.get_or_insert_default().insert(key.into()) {
            self.apply(key, HashDelta { before: 0, after: hash() });
        }
    }

    /// The first `count` keys that [`RangeHashes::remove_replaced`] has not had yet.
    pub(crate) fn replayed_keys(&self, count: usize) -> Vec<Box<[u8]>> {
        self.replayed.iter().flatten().take(count).cloned().collect()
    }

    /// Removes the hashes that replayed keys had in the tables. Returns whether there are further keys.
    pub(crate) fn remove_replaced(&mut self, replaced: &[(Box<[u8]>, u64)]) -> bool {
        let Some(mut keys) = self.replayed.take() else { return false };
        // A key is missing if its range has been dropped meanwhile.
        for (key, hash) in replaced.iter().filter(|(key, _)| keys.remove(key)) {
            self.apply(key, HashDelta { before: *hash, after: 0 });
        }
        let has_more = !keys.is_empty();
        self.replayed = has_more.then_some(keys);
        has_more
    }

    /// Returns whether the scan has yet to reach `key`, and if so records the write for the page being read.
    #[inline]
    fn defer_to_scan(&mut self, key: &[u8], hash: u64) -> bool {
        let Some(scan) = self.scan.as_mut().filter(|scan| key >= &scan.to[..]) else { return false };
        if let Some(page) = &mut scan.page {
            page.insert(key.into(), hash);
        }
        true
    }

    #[inline]
    fn fold(&mut self, key: &[u8], change: u64) {
        self.total ^= change;
        let (database, index) = leaf_index(self.slots, key);
        if !self.leaves.iter().any(|(db, _)| *db == database) {
            self.leaves.push((database, vec![0; self.slots * LEAVES].into_boxed_slice()));
        }
        let leaves = self.leaves.iter_mut().find(|(db, _)| *db == database);
        if let Some(leaf) = leaves.and_then(|(_, leaves)| leaves.get_mut(index)) {
            *leaf ^= change;
        }
    }

    /// The leaf that contains `key`, if its database has any leaves.
    #[inline]
    pub(crate) fn leaf(&self, key: &[u8]) -> Option<&u64> {
        let (database, index) = leaf_index(self.slots, key);
        self.leaves.iter().find(|(db, _)| *db == database)?.1.get(index)
    }

    /// Clears the hashes of the dropped range `[from, to)`, which must not split a (slot, database).
    pub(crate) fn clear_range(&mut self, from: &[u8], to: &[u8]) {
        if let Some(scan) = &mut self.scan {
            // Entries already read for this page may have been dropped, so read it again.
            scan.page = None;
        }
        if let Some(keys) = &mut self.replayed {
            keys.retain(|key| !(from..to).contains(&&key[..]));
        }
        for (database, leaves) in &mut self.leaves {
            for (slot, run) in (self.first_slot..).zip(leaves.chunks_mut(LEAVES)) {
                let first = SlotDb { slot, database: *database }.first_key();
                if first.as_slice() >= from && first.as_slice() < to {
                    self.total ^= run.iter().fold(0, |hash, leaf| hash ^ leaf);
                    run.fill(0);
                }
            }
        }
    }

    /// Rescans from the start, after entries disappeared without a delta.
    pub(crate) fn restart_scan(&mut self) {
        *self = RangeHashes::new(self.first_slot, self.slots);
    }

    /// Takes `leaves` in place of the initial scan, unless they belong to another layout.
    pub(crate) fn restore(&mut self, leaves: LeafHashes) {
        if leaves.values().all(|leaves| leaves.len() == self.slots * LEAVES) {
            self.total = leaves.values().flatten().fold(0, |total, leaf| total ^ leaf);
            (self.leaves, self.scan, self.replayed) = (leaves.into_iter().collect(), None, None);
        }
    }

    /// Takes the `leaves` of an image, which has replaced all entries and precedes all unflushed generations.
    pub(crate) fn restore_image(&mut self, leaves: &LeafHashes) {
        self.frozen.iter_mut().for_each(|(_, frozen)| frozen.clone_from(leaves));
        self.restore(leaves.clone());
    }

    /// Starts a page and returns its first key, or `None` if the scan is complete.
    pub(crate) fn begin_page(&mut self) -> Option<Vec<u8>> {
        let scan = self.scan.as_mut()?;
        scan.page = Some(HashMap::default());
        Some(scan.to.clone())
    }

    /// Finishes a page that was read up to `next`, or to the end. `found` has the hash of each key read; concurrent
    /// writes override it.
    pub(crate) fn end_page(&mut self, next: Option<Vec<u8>>, found: &[(Vec<u8>, u64)]) {
        let Some(page) = self.scan.as_mut().and_then(|scan| scan.page.take()) else { return };
        let untouched = found.iter().filter(|(key, _)| !page.contains_key(&key[..]));
        untouched.for_each(|(key, hash)| self.fold(key, *hash));
        let written = page.iter().filter(|(key, _)| next.as_ref().is_none_or(|next| key[..] < next[..]));
        written.for_each(|(key, hash)| self.fold(key, *hash));
        self.scan = next.map(|to| Box::new(InitialScan { to, page: None }));
    }

    /// Whether the scan or the recovery has ended.
    pub(crate) fn is_complete(&self) -> bool {
        self.scan.is_none() && self.replayed.is_none()
    }

    /// The hash of the whole partition, once it is complete.
    pub(crate) fn total(&self) -> Option<u64> {
        self.is_complete().then_some(self.total)
    }

    /// The leaf hashes, once they are complete.
    pub(crate) fn leaves(&self) -> Option<LeafHashes> {
        self.is_complete().then(|| self.leaves.iter().cloned().collect())
    }
}

/// The database of `key`, and the index of its leaf in a partition of `slots` slots.
#[inline]
fn leaf_index(slots: usize, key: &[u8]) -> (u8, usize) {
    let (head, bits) = (SlotDb::from_key(key), key.get(3).map_or(0, |byte| byte >> 4));
    (head.database, (usize::from(head.slot) & (slots - 1)) * LEAVES + usize::from(bits))
}

/// Applies an update of `key` to a copy of the leaves of its partition, which has `slots` slots.
pub(crate) fn apply_to_leaves(leaves: &mut LeafHashes, slots: usize, key: &[u8], hash: HashDelta) {
    if hash.before != hash.after {
        let (database, index) = leaf_index(slots, key);
        leaves.entry(database).or_insert_with(|| vec![0; slots * LEAVES].into())[index] ^= hash.before ^ hash.after;
    }
}

/// The key range of the leaf at index `index` of `database`, in the partition that starts at `first_slot`.
#[must_use]
pub fn leaf_range(first_slot: u16, database: u8, index: usize) -> ScanRange {
    let [high, low] = (first_slot + (index / LEAVES) as u16).to_be_bytes();
    let bits = (index % LEAVES) as u8;
    let from = vec![high, low, database, bits << 4];
    let to = if usize::from(bits) + 1 == LEAVES {
        vec![high, low, database + 1]
    } else {
        vec![high, low, database, (bits + 1) << 4]
    };
    ScanRange { from, to }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::collection::vec;
    use proptest::prelude::{ProptestConfig, any, proptest};

    use super::{HashDelta, LEAVES, RangeHashes, leaf_range};

    const FIRST_SLOT: u16 = 8;
    const SLOTS: usize = 4;

    fn key(number: u8) -> Vec<u8> {
        vec![0, FIRST_SLOT as u8 + number % 4, number / 4 % 2, number.wrapping_mul(37), number]
    }

    fn scan_all(entries: &BTreeMap<Vec<u8>, u64>) -> RangeHashes {
        let mut hashes = RangeHashes::new(FIRST_SLOT, SLOTS);
        hashes.begin_page().expect("nothing was looked at");
        hashes.end_page(None, &entries.iter().map(|(key, hash)| (key.clone(), *hash)).collect::<Vec<_>>());
        hashes
    }

    fn check(hashes: &RangeHashes, entries: &BTreeMap<Vec<u8>, u64>) {
        let expected = scan_all(entries);
        assert_eq!(hashes.total(), expected.total());
        let filled = |hashes: &RangeHashes| {
            let leaves = hashes.leaves().expect("all was found");
            leaves.into_iter().filter(|(_, leaves)| leaves.iter().any(|leaf| *leaf != 0)).collect::<BTreeMap<_, _>>()
        };
        assert_eq!(filled(hashes), filled(&expected));
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(500))]

        /// Writes interleave with a scan in small pages; some fall between the read of an entry and the end of its
        /// page.
        #[test]
        fn scan_with_concurrent_writes_yields_correct_hashes(
            first in vec((any::<u8>(), 1..99_u64), 0..40),
            later in vec((any::<u8>(), 0..99_u64, 0..4_u8), 0..80),
        ) {
            let mut entries: BTreeMap<Vec<u8>, u64> = first.into_iter().map(|(number, hash)| (key(number), hash)).collect();
            let (mut hashes, mut read) = (RangeHashes::new(FIRST_SLOT, SLOTS), None);
            for (number, hash, step) in later {
                if step == 0 {
                    match read.take() {
                        None => {
                            read = hashes.begin_page().map(|from| {
                                let mut ahead = entries.range(from..).map(|(key, hash)| (key.clone(), *hash));
                                let page: Vec<_> = ahead.by_ref().take(5).collect();
                                (ahead.next().map(|(key, _)| key), page)
                            });
                        }
                        Some((next, page)) => hashes.end_page(next, &page),
                    }
                }
                if step == 1 && number < 8 {
                    let dropped = leaf_range(FIRST_SLOT, 0, usize::from(number % 4) * LEAVES).from[..3].to_vec();
                    let end = [&dropped[..2], &[dropped[2] + 1]].concat();
                    entries.retain(|key, _| *key < dropped || *key >= end);
                    hashes.clear_range(&dropped, &end);
                    read = None;
                    continue;
                }
                let before = entries.insert(key(number), hash).unwrap_or_default();
                hashes.apply(&key(number), HashDelta { before, after: hash });
            }
            while let Some(from) = hashes.begin_page() {
                let page: Vec<_> = entries.range(from..).map(|(key, hash)| (key.clone(), *hash)).collect();
                hashes.end_page(None, &page);
            }
            check(&hashes, &entries);
        }
    }

    #[test]
    fn leaf_covers_a_contiguous_key_range() {
        for number in 0..=255 {
            let key = key(number);
            let mut hashes = scan_all(&BTreeMap::from([(key.clone(), 7)]));
            let leaves = hashes.leaves().expect("all was found");
            let (database, of_database) = leaves.first_key_value().expect("one");
            let index = of_database.iter().position(|leaf| *leaf == 7).expect("it lies somewhere");
            let range = leaf_range(FIRST_SLOT, *database, index);
            assert!(range.from <= key && key < range.to, "{key:?} in {range:?}");
            hashes.apply(&key, HashDelta { before: 7, after: 0 });
            assert_eq!(hashes.total(), Some(0));
        }
    }
}
