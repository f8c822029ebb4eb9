//! Fence pointers: a sorted list of items by first key, searched for the item whose range contains a key.
//!
//! Invariant: keys are ascending.
//!
//! The first 8 bytes of each key are in a separate array, which decides nearly every search without reading the keys (a
//! key's slot, database and hash take 7 bytes). The keys are stored contiguously, because one allocation each would
//! take more memory than they do. If all keys share a long prefix, as the chunks of one collection do, the array stores
//! the 8 bytes after it.

use std::cmp::Ordering;
use std::mem::size_of;

use crate::table::entries::common_len;

/// Items sorted by their first keys.
#[derive(Clone, Debug)]
pub(crate) struct Fence<T> {
    /// Length of the prefix common to all keys, which `prefixes` omit.
    skipped: usize,
    prefixes: Vec<u64>,
    /// Where each key ends in `keys`.
    ends: Vec<u32>,
    keys: Vec<u8>,
    items: Vec<T>,
}

impl<T> Fence<T> {
    pub(crate) fn new() -> Self {
        Fence { skipped: 0, prefixes: Vec::new(), ends: Vec::new(), keys: Vec::new(), items: Vec::new() }
    }

    /// Adds an item that starts at `key`, which must be greater than all earlier keys.
    ///
    /// # Panics
    /// If the keys total 4 GB or more; they come from blocks, which are smaller.
    pub(crate) fn push(&mut self, key: &[u8], item: T) {
        debug_assert_eq!(self.skipped, 0, "it is finished");
        self.prefixes.push(prefix(key));
        self.keys.extend_from_slice(key);
        self.ends.push(u32::try_from(self.keys.len()).expect("the keys of a fence are below 4 GB"));
        self.items.push(item);
    }

    /// Ends construction: strips the common prefix and frees excess capacity.
    pub(crate) fn finish(&mut self) {
        let common = common_len(self.key(0), self.key(self.items.len().saturating_sub(1)));
        if common >= size_of::<u64>() && self.items.len() > 1 {
            // The keys of a corrupt index may be unordered, and shorter than the common prefix.
            let rest = |index| self.key(index).get(common..).unwrap_or_default();
            self.prefixes = (0..self.items.len()).map(|index| prefix(rest(index))).collect();
            self.skipped = common;
        }
        self.prefixes.shrink_to_fit();
        self.ends.shrink_to_fit();
        self.keys.shrink_to_fit();
        self.items.shrink_to_fit();
    }

    /// The items in order.
    #[inline]
    pub(crate) fn items(&self) -> &[T] {
        &self.items
    }

    /// Approximate memory use in bytes.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes_with::<T>()
    }

    /// Approximate memory use in bytes with items of another type.
    pub(crate) fn bytes_with<U>(&self) -> usize {
        self.items.len() * (size_of::<u64>() + size_of::<u32>() + size_of::<U>()) + self.keys.len()
    }

    /// A copy with other items.
    pub(crate) fn map<U>(&self, item: impl Fn(&T) -> U) -> Fence<U> {
        Fence {
            skipped: self.skipped,
            prefixes: self.prefixes.clone(),
            ends: self.ends.clone(),
            keys: self.keys.clone(),
            items: self.items.iter().map(item).collect(),
        }
    }

    /// Index of the last item that begins at or before `key`.
    #[inline]
    pub(crate) fn floor_index(&self, key: &[u8]) -> Option<usize> {
        let (front, rest) = key.split_at(self.skipped.min(key.len()));
        if self.skipped > 0 {
            match front.cmp(&self.keys[..self.skipped]) {
                Ordering::Less => return None,
                Ordering::Equal => {}
                Ordering::Greater => return self.items.len().checked_sub(1),
            }
        }
        let probe = prefix(rest);
        let mut after = self.prefixes.partition_point(|prefix| *prefix < probe);
        if self.prefixes.get(after) == Some(&probe) {
            after = self.first_after(after, (key, probe));
        }
        after.checked_sub(1)
    }

    /// The last item that begins at or before `key`.
    #[inline]
    pub(crate) fn floor(&self, key: &[u8]) -> Option<&T> {
        self.items.get(self.floor_index(key)?)
    }

    /// Index of the first item from `start` on that begins after `key`. Uses binary search, because all chunks of a
    /// collection share one prefix.
    fn first_after(&self, mut start: usize, (key, probe): (&[u8], u64)) -> usize {
        let mut end = self.prefixes.partition_point(|prefix| *prefix <= probe);
        while start < end {
            let middle = start.midpoint(end);
            if self.key(middle) <= key { start = middle + 1 } else { end = middle }
        }
        start
    }

    fn key(&self, index: usize) -> &[u8] {
        let end = |index: usize| self.ends.get(index).map_or(0, |end| *end as usize);
        let start = index.checked_sub(1).map_or(0, end);
        self.keys.get(start..end(index)).unwrap_or(&[])
    }
}

/// The first 8 bytes of a key, zero-padded. Prefixes sort like their keys, except for ties.
#[inline]
pub(crate) fn prefix(key: &[u8]) -> u64 {
    match key.first_chunk::<8>() {
        Some(bytes) => u64::from_be_bytes(*bytes),
        None => key.iter().rev().fold(0, |prefix, byte| (prefix >> 8) | (u64::from(*byte) << 56)),
    }
}

#[cfg(test)]
mod tests {
    use super::{Fence, prefix};

    #[test]
    fn the_prefix_of_a_short_key_is_padded() {
        assert_eq!(prefix(b"ab"), u64::from_be_bytes(*b"ab\0\0\0\0\0\0"));
        assert_eq!(prefix(b"abcdefghij"), u64::from_be_bytes(*b"abcdefgh"));
    }

    /// A linear search would make 20 billion comparisons here.
    #[test]
    fn equal_prefixes_use_binary_search() {
        let key = |number: u64| [*b"the same", number.to_be_bytes()].concat();
        let mut fence = Fence::new();
        (0..200_000).for_each(|number| fence.push(&key(2 * number), number));
        (0..200_000).for_each(|number| assert_eq!(fence.floor(&key(2 * number + number % 2)), Some(&number)));
    }

    #[test]
    fn common_prefix_is_compared_too() {
        let keys: [&[u8]; 5] =
            [b"the same one", b"the same one\0", b"the same one 1234567a", b"the same one 1234567c", b"the same one!"];
        let mut fence = Fence::new();
        (0..).zip(keys).for_each(|(index, key)| fence.push(key, index));
        fence.finish();
        assert_eq!(fence.skipped, 12);
        let probes: [&[u8]; 7] =
            [b"", b"the same", b"the same ond~", b"the same one 1234567b", b"the same one~", b"the same onf", b"u"];
        for probe in keys.iter().chain(&probes) {
            assert_eq!(fence.floor(probe).copied(), keys.iter().rposition(|key| key <= probe), "{probe:?}");
        }
    }

    #[test]
    fn keys_out_of_order_are_searched_without_a_panic() {
        let mut fence = Fence::new();
        [&b"the same one"[..], b"a", b"the same one too"].into_iter().for_each(|key| fence.push(key, ()));
        fence.finish();
        assert_eq!((fence.floor_index(b"a"), fence.floor_index(b"z")), (None, Some(2)));
    }

    #[test]
    fn the_floor_is_the_last_item_at_or_before() {
        let keys: [&[u8]; 7] = [b"b", b"b\0", b"bb", b"cccccccc", b"cccccccc\0", b"ccccccccd", b"d"];
        let mut fence = Fence::new();
        for (index, key) in keys.iter().enumerate() {
            fence.push(key, index);
        }
        let probes: [&[u8]; 9] = [b"", b"a", b"b", b"b\0\0", b"c", b"cccccccc", b"ccccccccc", b"cccccccce", b"z"];
        for probe in keys.iter().chain(&probes) {
            let wanted = keys.iter().rposition(|key| key <= probe);
            assert_eq!(fence.floor(probe).copied(), wanted, "{probe:?}");
        }
        assert_eq!(Fence::<u8>::new().floor(b"a"), None);
    }
}
