//! What a connection remembers of its writes, and how many replicas are known to have them.
//!
//! A write costs one number, the position of its key. Beyond [`MAX_KEYS`], positions give way to a range that includes
//! them, which only makes `WAIT` check more than it has to.
//!
//! Invariant: every write is among the new ones, or in a group whose count holds for it, until all its replicas have
//! fsynced it.

use std::ops::Range;

use annulus_base::codec::{Reader, put_u64, put_varint};
use annulus_base::types::{Database, NodeNumber, SLOTS, Slot};
use smallvec::SmallVec;

use crate::replica::{Moment, key_position, slot_position};

/// Maximum number of new keys, and of the ranges in a group.
const MAX_KEYS: usize = 512;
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
        let (stored, synced) = (self.stored.min(other.stored), self.synced.min(other.synced));
        Acks { stored, synced, is_synced_here: self.is_synced_here && other.is_synced_here }
    }

    /// The greater of each count.
    pub(super) fn max(self, other: Acks) -> Acks {
        let (stored, synced) = (self.stored.max(other.stored), self.synced.max(other.synced));
        Acks { stored, synced, is_synced_here: self.is_synced_here || other.is_synced_here }
    }
}

/// The writes of one connection in a cluster.
#[derive(Debug, Default)]
pub struct ClientWrites {
    /// The positions of the keys written since the last [`ClientWrites::seal`].
    keys: SmallVec<[u64; 4]>,
    /// Whether any key may have been written since then.
    has_any_key: bool,
    /// Whether one of them may have reached fewer replicas than its level guarantees.
    has_timed_out: bool,
    /// The own time before the first of these writes.
    since_ms: Option<u64>,
    /// The other nodes that have run some of them, unless their level put them on a majority.
    executors: SmallVec<[NodeNumber; 4]>,
    /// The earlier writes. No two groups have the same counts.
    pub(super) groups: Vec<WriteGroup>,
}

/// Writes that are known to be on the same number of replicas.
#[derive(Clone, Debug)]
pub(super) struct WriteGroup {
    pub(super) acks: Acks,
    /// The number of replicas that have each acknowledged write, by its level.
    pub(super) guaranteed: usize,
    /// The positions of their keys, in order.
    pub(super) ranges: Vec<Range<u64>>,
    pub(super) since_ms: u64,
    pub(super) executors: SmallVec<[NodeNumber; 4]>,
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
        self.since_ms.get_or_insert_with(|| now.own_ms());
        (self.has_any_key, self.keys) = (true, SmallVec::new());
    }

    /// Records that a command, which may have been a write, has timed out.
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
        self.since_ms.get_or_insert_with(|| now.own_ms());
        self.keys.push(position);
        if self.keys.len() == MAX_KEYS {
            self.keys.sort_unstable();
            self.keys.dedup();
            if self.keys.len() > MAX_KEYS / 2 {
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
        let (keys, executors) = (std::mem::take(&mut self.keys), std::mem::take(&mut self.executors));
        let Some(since_ms) = self.since_ms.take() else { return };
        let any_key = std::mem::take(&mut self.has_any_key).then_some(0..END);
        let ranges = keys.into_iter().map(|position| position..position + 1).chain(any_key).collect();
        self.insert(WriteGroup { acks: Acks { stored, ..Acks::default() }, guaranteed, ranges, since_ms, executors });
    }

    /// The counts that hold for all sealed writes, or `None` if all replicas have fsynced all of them.
    #[must_use]
    pub fn acks(&self) -> Option<Acks> {
        self.groups.iter().map(|group| group.acks).reduce(Acks::min)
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

    pub(super) fn insert(&mut self, mut new: WriteGroup) {
        if let Some(index) = self.groups.iter().position(|group| group.acks == new.acks) {
            let old = self.groups.swap_remove(index);
            new.ranges.extend(old.ranges);
            new.guaranteed = new.guaranteed.min(old.guaranteed);
            new.since_ms = new.since_ms.min(old.since_ms);
            new.executors.extend(old.executors);
            new.executors.sort_unstable();
            new.executors.dedup();
        }
        new.ranges.sort_unstable_by_key(|range| range.start);
        let is_too_long = new.ranges.len() > MAX_KEYS;
        new.ranges.dedup_by(|next, range| {
            let joins = next.start <= range.end || is_too_long;
            if joins {
                range.end = range.end.max(next.end);
            }
            joins
        });
        new.ranges.shrink_to_fit();
        self.groups.push(new);
    }
}

#[cfg(test)]
mod tests {
    use annulus_base::types::Database;

    use super::{ClientWrites, END, MAX_KEYS};
    use crate::replica::key_position;

    fn covers(writes: &ClientWrites, number: usize) -> bool {
        let position = key_position(Database(3), &number.to_le_bytes());
        writes.groups.iter().flat_map(|group| &group.ranges).any(|range| range.contains(&position))
    }

    #[test]
    fn any_number_of_writes_stays_covered_in_bounded_memory() {
        for (distinct, seal_every) in [(10, 5000), (5000, 5000), (5000, 1), (5000, 300)] {
            let mut writes = ClientWrites::default();
            for number in 1..=5000 {
                writes.add_key(Database(3), &(number % distinct as usize).to_le_bytes(), 7.into());
                assert!(writes.keys.len() < MAX_KEYS);
                if number % seal_every == 0 || number == 5000 {
                    writes.seal(2);
                    assert!(writes.groups.len() == 1 && writes.groups[0].ranges.len() <= MAX_KEYS);
                }
            }
            assert!((0..distinct as usize).all(|number| covers(&writes, number)));
            assert!(distinct > 10 || writes.groups[0].ranges.len() == 10, "a few keys stay exact");
        }
    }

    #[test]
    fn a_split_loses_no_position() {
        let mut writes = ClientWrites::default();
        writes.add_any_key(7.into());
        writes.seal(1);
        let first = writes.split_off(0, 100);
        assert_eq!((first.ranges.first(), writes.groups[0].ranges.first()), (Some(&(0..100)), Some(&(100..END))));
        writes.split_off(0, u64::MAX);
        assert_eq!(writes.acks(), None);
    }

    #[test]
    fn encoded_writes_round_trip_and_truncated_ones_are_refused() {
        let (mut sent, mut bytes) = (ClientWrites::default(), Vec::new());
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
