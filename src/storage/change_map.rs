//! Records which key ranges of a partition have changed since each read view, so that a backup can skip the others.
//!
//! The keys of each slot and database are divided into *buckets* by the first bits of their hash. A bucket takes one
//! byte: the number of the last view that was opened before its latest change. When those numbers wrap around, all
//! earlier views are forgotten. Nothing is stored on disk, so a restart forgets them too.
//!
//! Invariant: a shard learns the number of a view before that view is taken, and records each change under the lock that
//! makes it. *Breaks otherwise:* a write is neither in the view nor marked as later.

use std::iter::repeat_n;
use std::ops::Range;

use annulus_base::types::DATABASES;

use crate::key_counts::SlotDb;
use crate::types::ScanRange;

/// Buckets are split when they have more keys than this on average.
const BUCKET_KEYS: usize = 8;
/// The view numbers that one byte can tell apart.
const NUMBERS: u64 = 256;

/// The changes of one partition, in the databases of clients.
#[derive(Debug)]
pub(crate) struct ChangeMap {
    slots: Range<u16>,
    /// The number of the latest view. It is never a multiple of [`NUMBERS`], because a byte of 0 means no change.
    view: u64,
    /// The buckets of each database, slot by slot. A database without any has not changed.
    databases: Vec<Box<[u8]>>,
}

impl ChangeMap {
    pub(crate) fn new(slots: Range<u16>) -> ChangeMap {
        ChangeMap { slots, view: 0, databases: Vec::new() }
    }

    /// Begins the changes after the next view, and returns its number. `counts` has the keys of each database.
    pub(crate) fn next_view(&mut self, counts: impl IntoIterator<Item = (u8, i64)>) -> u64 {
        self.view += 1;
        if self.view.is_multiple_of(NUMBERS) {
            self.databases.clear();
            self.view += 1;
        }
        let slots = self.slots.len();
        for (database, keys) in counts.into_iter().filter(|(database, _)| *database < DATABASES) {
            let wanted = slots * (keys.max(0) as usize).div_ceil(slots * BUCKET_KEYS).next_power_of_two();
            let buckets = self.buckets_mut(database);
            if wanted > buckets.len() {
                let parts = wanted / buckets.len();
                *buckets = buckets.iter().flat_map(|bucket| repeat_n(*bucket, parts)).collect();
            }
        }
        self.view
    }

    fn buckets_mut(&mut self, database: u8) -> &mut Box<[u8]> {
        let index = usize::from(database);
        if index >= self.databases.len() {
            self.databases.resize_with(index + 1, Box::default);
        }
        let buckets = &mut self.databases[index];
        if buckets.is_empty() {
            *buckets = vec![0; self.slots.len()].into();
        }
        buckets
    }

    /// The positions of a slot's buckets among the `total` of a database.
    fn slot_span(&self, slot: u16, total: usize) -> Range<usize> {
        let count = total / self.slots.len();
        let first = usize::from(slot - self.slots.start) * count;
        first..first + count
    }

    fn slot_buckets_mut(&mut self, head: SlotDb) -> &mut [u8] {
        let total = self.buckets_mut(head.database).len();
        let span = self.slot_span(head.slot, total);
        &mut self.databases[usize::from(head.database)][span]
    }

    /// Records a write of `key`.
    pub(crate) fn record(&mut self, key: &[u8]) {
        let head = SlotDb::from_key(key);
        if head.database < DATABASES && self.slots.contains(&head.slot) {
            let view = self.view as u8;
            let buckets = self.slot_buckets_mut(head);
            buckets[bucket_of(key, buckets.len())] = view;
        }
    }

    /// Records that any key in `[from, to)` may have changed.
    pub(crate) fn record_range(&mut self, from: &[u8], to: &[u8]) {
        let (first, view) = (SlotDb::from_key(from), self.view as u8);
        for slot in first.slot.max(self.slots.start)..=SlotDb::from_key(to).slot.min(self.slots.end - 1) {
            let heads = (0..DATABASES).map(|database| SlotDb { slot, database });
            for head in heads.filter(|head| *head >= first && head.first_key().as_slice() < to) {
                self.slot_buckets_mut(head).fill(view);
            }
        }
    }

    /// Whether the changes after the view with this number are known.
    pub(crate) fn remembers(&self, view: u64) -> bool {
        view <= self.view && view / NUMBERS == self.view / NUMBERS
    }

    /// The ranges of a slot and database that have changed after a view that is remembered, in order. It may leave out
    /// what lies before the key `from`.
    pub(crate) fn changes(&self, view: u64, head: SlotDb, from: &[u8]) -> impl Iterator<Item = ScanRange> + use<'_> {
        let all = self.databases.get(usize::from(head.database)).map_or(&[][..], |buckets| &buckets[..]);
        let buckets = &all[self.slot_span(head.slot, all.len())];
        let mut next = if SlotDb::from_key(from) == head { bucket_of(from, buckets.len()) } else { 0 };
        let has_changed = move |bucket: &u8| *bucket >= view as u8;
        std::iter::from_fn(move || {
            let first = next + buckets[next..].iter().position(has_changed)?;
            next = first + buckets[first..].iter().take_while(|bucket| has_changed(bucket)).count();
            Some(ScanRange { from: bound(head, first, buckets.len()), to: bound(head, next, buckets.len()) })
        })
    }
}

/// Which of its slot's `count` buckets has `key`.
fn bucket_of(key: &[u8], count: usize) -> usize {
    let hash = u32::from_be_bytes([3, 4, 5, 6].map(|index| key.get(index).copied().unwrap_or(0)));
    ((u64::from(hash) * count as u64) >> 32) as usize
}

/// The first key of the bucket `index`, or the end of the last one. `count` is a power of two.
pub(crate) fn bound(head: SlotDb, index: usize, count: usize) -> Vec<u8> {
    if index == 0 {
        head.first_key().to_vec()
    } else if index == count {
        SlotDb { database: head.database + 1, ..head }.first_key().to_vec()
    } else {
        let hash = (((index as u64) << 32) / count as u64) as u32;
        [&head.first_key()[..], &hash.to_be_bytes()[..]].concat()
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::{any, proptest};

    use super::{BUCKET_KEYS, ChangeMap};
    use crate::key_counts::SlotDb;
    use crate::types::ScanRange;

    fn key(slot: u16, database: u8, hash: u32) -> Vec<u8> {
        [&SlotDb { slot, database }.first_key()[..], &hash.to_be_bytes()[..], &b"key"[..]].concat()
    }

    fn has_changed(map: &ChangeMap, view: u64, key: &[u8], from: &[u8]) -> bool {
        map.changes(view, SlotDb::from_key(key), from).any(|range| range.from[..] <= *key && *key < range.to[..])
    }

    proptest! {
        #[test]
        fn every_write_is_found_from_all_earlier_views_while_buckets_split(
            periods in vec((0..5000_i64, vec((8..12_u16, 0..3_u8, any::<u32>()), 0..8)), 1..8),
        ) {
            let mut map = ChangeMap::new(8..12);
            let mut written = Vec::new();
            for (keys, writes) in periods {
                let view = map.next_view([(1, keys), (64, keys)]);
                for (slot, database, hash) in writes {
                    map.record(&key(slot, database, hash));
                    written.push((view, key(slot, database, hash)));
                }
            }
            let last = map.next_view([]);
            for (view, key) in written {
                assert!((1..=view).all(|view| has_changed(&map, view, &key, &[]) && has_changed(&map, view, &key, &key)));
                assert!(!has_changed(&map, last, &key, &[]));
            }
        }
    }

    #[test]
    fn one_write_marks_a_few_keys_at_any_size() {
        for keys in [1000, 10_000] {
            let mut map = ChangeMap::new(8..9);
            let view = map.next_view([(0, i64::from(keys))]);
            let all = Vec::from_iter((0..keys).map(|index| key(8, 0, u32::MAX / keys * index)));
            map.record(&all[700]);
            let marked = all.iter().filter(|key| has_changed(&map, view, key, &[])).count();
            assert!((1..=BUCKET_KEYS).contains(&marked), "{marked} of {keys}");
        }
    }

    #[test]
    fn range_marks_only_its_slots_and_databases() {
        let mut map = ChangeMap::new(8..12);
        let view = map.next_view([(1, 1000)]);
        map.record_range(&[0, 9, 1], &[0, 9, 2]);
        map.record_range(&[0, 11], &[0, 200]);
        map.record_range(&[0, 0], &[0, 8]);
        let heads = (8..12).flat_map(|slot| (0..2).map(move |database| SlotDb { slot, database }));
        let whole = |slot, database| ScanRange { from: vec![0, slot, database], to: vec![0, slot, database + 1] };
        let changes = Vec::from_iter(heads.flat_map(|head| map.changes(view, head, &[])));
        assert_eq!(changes, [whole(9, 1), whole(11, 0), whole(11, 1)]);
    }

    #[test]
    fn views_are_forgotten_when_their_numbers_wrap_around() {
        let mut map = ChangeMap::new(8..9);
        let mut previous = map.next_view([]);
        let mut forgotten = 0;
        for _ in 0..600 {
            map.record(&key(8, 0, 1));
            let view = map.next_view([]);
            forgotten += usize::from(!map.remembers(previous));
            assert!(!map.remembers(previous) || has_changed(&map, previous, &key(8, 0, 1), &[]));
            assert!(map.remembers(view) && !has_changed(&map, view, &key(8, 0, 1), &[]));
            previous = view;
        }
        assert_eq!(forgotten, 2);
    }
}
