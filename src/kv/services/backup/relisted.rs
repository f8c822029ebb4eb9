//! The keys that a node lists again in the next step, although its WAL may not have them: a step has read a write of each
//! that too few replicas had.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use crate::wire::Blob;

/// Beyond this size, the oldest keys are forgotten.
const MAX_BYTES: usize = 8 << 20;
/// The memory that a key takes besides its bytes.
const KEY_OVERHEAD_BYTES: usize = 48;

#[derive(Default)]
pub(super) struct RelistedKeys {
    /// By the number of the node's latest mark at the time.
    by_mark: BTreeMap<u64, BTreeSet<Blob>>,
    bytes: usize,
    /// Keys of the marks before this one were forgotten.
    complete_from: u64,
}

fn size(key: &Blob) -> usize {
    key.0.len() + KEY_OVERHEAD_BYTES
}

impl RelistedKeys {
    pub(super) fn add(&mut self, mark: u64, keys: Vec<Blob>) {
        let of_mark = self.by_mark.entry(mark).or_default();
        self.bytes += keys.into_iter().filter(|key| of_mark.insert(key.clone())).map(|key| size(&key)).sum::<usize>();
        while self.bytes > MAX_BYTES {
            self.forget_oldest();
        }
    }

    pub(super) fn forget_before(&mut self, mark: u64) {
        while self.by_mark.keys().next().is_some_and(|oldest| *oldest < mark) {
            self.forget_oldest();
        }
    }

    fn forget_oldest(&mut self) {
        if let Some((mark, keys)) = self.by_mark.pop_first() {
            self.bytes -= keys.iter().map(size).sum::<usize>();
            self.complete_from = self.complete_from.max(mark + 1);
        }
    }

    pub(super) fn is_complete_from(&self, mark: u64) -> bool {
        mark >= self.complete_from
    }

    /// Returns the keys of a step between two marks, unless some were forgotten.
    pub(super) fn between(&self, marks: Range<u64>) -> Option<Vec<Blob>> {
        let sets = self.by_mark.range(marks.start..).take_while(|(mark, _)| **mark < marks.end);
        self.is_complete_from(marks.start).then(|| sets.flat_map(|(_, keys)| keys).cloned().collect())
    }
}

#[cfg(test)]
mod tests {
    use super::{MAX_BYTES, RelistedKeys};
    use crate::wire::Blob;

    #[test]
    fn step_has_all_keys_since_its_mark_or_none() {
        let key = |byte: u8| Blob::from(&vec![byte; MAX_BYTES / 4][..]);
        let mut relisted = RelistedKeys::default();
        (1..=4).for_each(|mark| relisted.add(mark, vec![key(mark as u8), key(mark as u8)]));
        assert!(relisted.between(1..5).is_none());
        assert!(relisted.between(2..4) == Some(vec![key(2), key(3)]));
        relisted.forget_before(4);
        assert!(relisted.between(3..5).is_none());
        assert!(relisted.between(4..5) == Some(vec![key(4)]));
    }
}
