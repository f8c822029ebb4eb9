//! What a connection remembers of its writes, and how many replicas are known to have them.
//!
//! A write costs one number, the position of its key. Beyond a limit, positions give way to the range of all keys,
//! which makes `WAIT` scan.
//!
//! Invariant: every write is among the new ones, or in a group whose count holds for it, until all its replicas have
//! fsynced it.

use std::ops::Range;

use annulus_base::codec::{Reader, put_u64, put_varint};
use annulus_base::types::{Database, NodeNumber, SLOTS, Slot};
use smallvec::SmallVec;

use crate::replica::{Moment, key_position, slot_position};

/// Maximum number of new keys, and of the ranges in a group. A list that gets this long loses its duplicates, and is
/// given up unless that halves it.
const MAX_KEYS: usize = 32_768;
/// The limit for the keys of a connection that has never called `WAIT`, and probably never will.
const MAX_KEYS_BEFORE_WAIT: usize = 4096;
/// The position after all keys.
pub(super) const END: u64 = slot_position(Slot(SLOTS));

/// How many replicas have a write.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Acks {
    /// The number of replicas that have stored it.
    pub stored: usize,
    /// The number of replicas that have fsynced it.
    pub synced: usize,
    /// Whether this node has fsynced it or, if this node is not one of its replicas, any replica has.
    pub is_synced_here: bool,
}

impl Acks {
    /// The counts of a write that is fsynced on all of `replicas`.
    #[must_use]
    pub fn complete(replicas: usize) -> Acks {
        Acks { stored: replicas, synced: replicas, is_synced_here: true }
    }

    /// Whether these counts reach `goal`.
    #[must_use]
    pub fn reach(self, goal: Acks) -> bool {
        self.min(goal) == goal
    }

    /// The lesser of each count.
    #[must_use]
    pub fn min(self, other: Acks) -> Acks {
        let stored = self.stored.min(other.stored);
        let synced = self.synced.min(other.synced);
        Acks { stored, synced, is_synced_here: self.is_synced_here && other.is_synced_here }
    }

    /// The greater of each count.
    pub(super) fn max(self, other: Acks) -> Acks {
        let stored = self.stored.max(other.stored);
        let synced = self.synced.max(other.synced);
        Acks { stored, synced, is_synced_here: self.is_synced_here || other.is_synced_here }
    }
}

/// The writes of one connection in a cluster.
#[derive(Debug, Default)]
pub struct ClientWrites {
    /// The positions of the keys written since the last [`ClientWrites::seal`].
    keys: SmallVec<u64, 4>,
    /// Whether any key may have been written since then.
    has_any_key: bool,
    /// Whether one of them may have reached fewer replicas than its level guarantees.
    has_timed_out: bool,
    /// The own time before the first of these writes.
    since_ms: Option<u64>,
    /// The other nodes that have run some of them, unless their level put them on a majority.
    executors: SmallVec<NodeNumber, 4>,
    /// Whether [`ClientWrites::seal`] was ever called.
    has_waited: bool,
    /// Whether it has ever found a write.
    has_written: bool,
    /// The earlier writes. No two groups have the same counts.
    pub(super) groups: Vec<WriteGroup>,
}

/// Writes that are known to be on the same number of replicas.
#[derive(Clone, Debug)]
pub(super) struct WriteGroup {
    pub(super) acks: Acks,
    /// The number of replicas that have each acknowledged write, by its level.
    pub(super) guaranteed: usize,
    /// The positions of their keys. Only [`WriteGroup::merge_ranges`] puts them in order.
    pub(super) ranges: Vec<Range<u64>>,
    pub(super) since_ms: u64,
    pub(super) executors: SmallVec<NodeNumber, 4>,
}

impl WriteGroup {
    /// Sorts the ranges and joins those that touch.
    pub(super) fn merge_ranges(&mut self) {
        self.ranges.sort_unstable_by_key(|range| range.start);
        self.ranges.dedup_by(|next, range| {
            let joins = next.start <= range.end;
            if joins {
                range.end = range.end.max(next.end);
            }
            joins
        });
    }
}

impl ClientWrites {
    /// Whether further keys add nothing.
    #[inline]
    #[must_use]
    pub fn has_any_key(&self) -> bool {
        self.has_any_key
    }

    /// Records a write of `key` that starts at `now` or later.
    #[inline]
    pub fn add_key(&mut self, database: Database, key: &[u8], now: Moment) {
        self.add_position(key_position(database, key), now);
    }

    /// Records a write of unknown keys that starts at `now` or later.
    pub fn add_any_key(&mut self, now: Moment) {
        self.since_ms.get_or_insert_with(|| now.chosen_ms());
        (self.has_any_key, self.keys) = (true, SmallVec::new());
    }

    /// Records that one of the new writes has timed out.
    pub fn add_timeout(&mut self) {
        self.has_timed_out = true;
    }

    /// Records that `node` has run a write.
    #[inline]
    pub fn add_executor(&mut self, node: NodeNumber) {
        if !self.executors.contains(&node) {
            self.executors.push(node);
        }
    }

    #[inline]
    fn add_position(&mut self, position: u64, now: Moment) {
        if self.has_any_key || self.keys.last() == Some(&position) {
            return;
        }
        self.since_ms.get_or_insert_with(|| now.chosen_ms());
        self.keys.push(position);
        let limit = if self.has_waited { MAX_KEYS } else { MAX_KEYS_BEFORE_WAIT };
        if self.keys.len() == limit {
            self.keys.sort_unstable();
            self.keys.dedup();
            if self.keys.len() > limit / 2 {
                self.add_any_key(now);
            }
        }
    }

    /// Takes over the new writes of a script that started at `now` or later.
    #[inline]
    pub fn take_from(&mut self, script: &mut ClientWrites, now: Moment) {
        if script.since_ms.take().is_none() {
            return;
        }
        if std::mem::take(&mut script.has_any_key) {
            self.add_any_key(now);
        }
        script.keys.drain(..).for_each(|position| self.add_position(position, now));
    }

    /// Appends the new writes: zero for any key, or else the number of keys plus one, and their positions.
    pub fn encode(&self, out: &mut Vec<u8>) {
        put_varint(out, if self.has_any_key { 0 } else { self.keys.len() as u64 + 1 });
        self.keys.iter().for_each(|position| put_u64(out, *position));
    }

    /// Records the output of [`ClientWrites::encode`] at the start of `bytes`, for writes that started at `now` or later.
    /// Returns the rest, or `None` if it is malformed.
    pub fn add_encoded<'a>(&mut self, bytes: &'a [u8], now: Moment) -> Option<&'a [u8]> {
        let mut reader = Reader::new(bytes);
        let count = reader.varint().ok()?;
        if count == 0 {
            self.add_any_key(now);
        }
        for _ in 1..count {
            self.add_position(reader.u64().ok().filter(|position| *position < END)?, now);
        }
        Some(reader.rest())
    }

    /// Puts the new writes into a group. Their consistency levels guarantee that so many replicas have each.
    pub fn seal(&mut self, guaranteed: usize) {
        let stored = if std::mem::take(&mut self.has_timed_out) { 1 } else { guaranteed };
        let keys = std::mem::take(&mut self.keys);
        let executors = std::mem::take(&mut self.executors);
        self.has_waited = true;
        let Some(since_ms) = self.since_ms.take() else { return };
        self.has_written = true;
        let any_key = std::mem::take(&mut self.has_any_key).then_some(0..END);
        let ranges = keys.into_iter().map(|position| position..position + 1).chain(any_key).collect();
        self.insert(WriteGroup { acks: Acks { stored, ..Acks::default() }, guaranteed, ranges, since_ms, executors });
    }

    /// The counts that hold for all sealed writes, or `None` if there never was one. `all` stands for every replica.
    #[must_use]
    pub fn acks(&self, all: Acks) -> Option<Acks> {
        self.has_written.then(|| self.groups.iter().map(|group| group.acks).fold(all, Acks::min))
    }

    /// Removes the positions below `end` from the group at `index`, and returns them as a group.
    pub(super) fn split_off(&mut self, index: usize, end: u64) -> WriteGroup {
        let group = &mut self.groups[index];
        let mut first = group.clone();
        first.ranges.retain_mut(|range| {
            range.end = range.end.min(end);
            !range.is_empty()
        });
        group.ranges.retain_mut(|range| {
            range.start = range.start.max(end);
            !range.is_empty()
        });
        self.groups.retain(|group| !group.ranges.is_empty());
        first
    }

    pub(super) fn insert(&mut self, new: WriteGroup) {
        let Some(group) = self.groups.iter_mut().find(|group| group.acks == new.acks) else {
            return self.groups.push(new);
        };
        group.guaranteed = group.guaranteed.min(new.guaranteed);
        group.since_ms = group.since_ms.min(new.since_ms);
        group.executors.extend(new.executors);
        group.executors.sort_unstable();
        group.executors.dedup();
        if group.ranges.first() != Some(&(0..END)) {
            group.ranges.extend(new.ranges);
        }
        if group.ranges.len() >= MAX_KEYS {
            group.merge_ranges();
            if group.ranges.len() > MAX_KEYS / 2 {
                group.ranges = std::iter::once(0..END).collect();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use annulus_base::types::Database;

    use super::{Acks, ClientWrites, END, MAX_KEYS, MAX_KEYS_BEFORE_WAIT};
    use crate::replica::key_position;

    fn covers(writes: &ClientWrites, number: usize) -> bool {
        let position = key_position(Database(3), &number.to_le_bytes());
        writes.groups.iter().flat_map(|group| &group.ranges).any(|range| range.contains(&position))
    }

    fn write(writes: &mut ClientWrites, numbers: impl Iterator<Item = usize>) {
        numbers.for_each(|number| writes.add_key(Database(3), &number.to_le_bytes(), 7.into()));
    }

    #[test]
    fn any_number_of_writes_stays_covered_in_bounded_memory() {
        for (distinct, batch) in [(10, 50_000), (50_000, 50_000), (50_000, 1), (50_000, 1000)] {
            let mut writes = ClientWrites::default();
            for first in (0..50_000).step_by(batch) {
                write(&mut writes, (first..first + batch).map(|number| number % distinct));
                assert!(writes.keys.len() < MAX_KEYS_BEFORE_WAIT);
                writes.seal(2);
                assert!(writes.groups.len() == 1 && writes.groups[0].ranges.len() < MAX_KEYS);
            }
            writes.groups[0].merge_ranges();
            assert!((0..distinct).all(|number| covers(&writes, number)));
            assert!(distinct > 10 || writes.groups[0].ranges.len() == 10, "a few keys stay exact");
        }
    }

    #[test]
    fn batches_need_no_scan_and_restart_none() {
        let scanned = |writes: &ClientWrites| -> Vec<_> {
            writes.groups[0].ranges.iter().filter(|range| range.end - range.start > 1).cloned().collect()
        };
        let mut writes = ClientWrites::default();
        for batch in [0..4000, 4000..20_000] {
            write(&mut writes, batch);
            writes.seal(2);
            assert!(scanned(&writes).is_empty());
        }
        let mut writes = ClientWrites::default();
        writes.add_any_key(7.into());
        writes.seal(2);
        writes.split_off(0, END / 2);
        write(&mut writes, 0..2000);
        writes.seal(2);
        assert_eq!(scanned(&writes).iter().map(|range| range.start).min(), Some(END / 2));
    }

    #[test]
    fn a_split_loses_no_position() {
        let mut writes = ClientWrites::default();
        writes.add_any_key(7.into());
        writes.seal(1);
        let first = writes.split_off(0, 100);
        assert_eq!((first.ranges.first(), writes.groups[0].ranges.first()), (Some(&(0..100)), Some(&(100..END))));
        writes.split_off(0, u64::MAX);
        let all = Acks::complete(3);
        assert_eq!((writes.acks(all), ClientWrites::default().acks(all)), (Some(all), None));
    }

    #[test]
    fn encoded_writes_round_trip_and_truncated_ones_are_refused() {
        let mut sent = ClientWrites::default();
        let mut bytes = Vec::new();
        (0..3_usize).for_each(|number| sent.add_key(Database(3), &number.to_le_bytes(), 7.into()));
        sent.encode(&mut bytes);
        (0..bytes.len()).for_each(|len| assert_eq!(ClientWrites::default().add_encoded(&bytes[..len], 7.into()), None));
        bytes.extend_from_slice(b"+OK");
        let mut received = ClientWrites::default();
        assert_eq!(received.add_encoded(&bytes, 7.into()), Some(&b"+OK"[..]));
        received.seal(2);
        assert_eq!([0, 1, 2, 3].map(|number| covers(&received, number)), [true, true, true, false]);
    }
}
