//! Key counts of one partition, per (slot, database) and per (database, expiry bucket), and their on-disk format.
//!
//! ```text
//! version u8 = 1 | WAL generation whose end this is (varint) | partitions (varint), then for each non-empty partition:
//!   partition (varint) | counters (varint)       | slot (u16) database (u8) keys (varint) ...
//!                      | expiry buckets (varint) | database (u8) bucket (u16) keys (varint) ...
//! ```
//!
//! Invariant: the counts are the sum of the count deltas up to a WAL position, with range drops applied, and of all
//! ingested entries. Zero entries are not written.
//!
//! The enclosing file provides the checksum.

use std::collections::BTreeMap;
use std::ops::Range;

use annulus_base::codec::{DecodeError, Reader, put_u16, put_varint};
use annulus_base::types::{DATABASES, PartitionLayout};

use crate::count_delta::{Bucket, CountDelta};
use crate::error::Error;
use crate::slot_counts::SlotCounts;
use crate::view::TableView;

const VERSION: u8 = 1;
/// Error text for a file that [`decode`] rejects.
pub(crate) const INVALID_COUNTS: &str = "invalid key counts from the last flush";

/// Slot and database: the first three bytes of a key, and the only ones that the engine interprets.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct SlotDb {
    pub(crate) slot: u16,
    pub(crate) database: u8,
}

impl SlotDb {
    /// Reads the slot and database of a key. A shorter key is padded with zeros.
    #[inline]
    pub(crate) fn from_key(key: &[u8]) -> Self {
        let byte = |index| key.get(index).copied().unwrap_or(0);
        SlotDb { slot: u16::from_be_bytes([byte(0), byte(1)]), database: byte(2) }
    }

    /// The smallest key in this slot and database.
    pub(crate) fn first_key(self) -> [u8; 3] {
        let [high, low] = self.slot.to_be_bytes();
        [high, low, self.database]
    }
}

/// The key counts of one partition.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct KeyCounts {
    keys: SlotCounts,
    expiries: BTreeMap<(u8, u16), i64>,
}

impl KeyCounts {
    /// Applies the count delta of a key in `head`.
    pub(crate) fn apply(&mut self, head: SlotDb, delta: &CountDelta) {
        if delta.keys != 0 {
            *self.keys.get_mut(head) += i64::from(delta.keys);
        }
        if delta.expiry_out != delta.expiry_in {
            for (bucket, change) in [(delta.expiry_out, -1), (delta.expiry_in, 1)] {
                if bucket.0 != 0 {
                    add(&mut self.expiries, (head.database, bucket.0), change);
                }
            }
        }
    }

    /// Adds the counts of other keys.
    pub(crate) fn add_all(&mut self, other: &KeyCounts) {
        other.keys.iter().for_each(|(head, count)| *self.keys.get_mut(head) += count);
        other.expiries.iter().for_each(|(bucket, count)| add(&mut self.expiries, *bucket, *count));
    }

    /// Zeroes the counters in `[from, to)`, and the expiry buckets of every database left without keys. Returns the
    /// number of keys removed per database.
    pub(crate) fn clear_range(&mut self, from: &[u8], to: &[u8]) -> BTreeMap<u8, i64> {
        let mut removed = BTreeMap::new();
        self.keys.retain(|head, count| {
            let hit = (from..to).contains(&head.first_key().as_slice());
            if hit {
                *removed.entry(head.database).or_insert(0) += count;
            }
            !hit
        });
        let left = self.databases();
        self.expiries.retain(|(database, _), _| left.contains_key(database));
        removed
    }

    /// Number of keys in a slot and database.
    pub(crate) fn keys(&self, head: SlotDb) -> u64 {
        self.keys.get(head).max(0).cast_unsigned()
    }

    /// Number of keys per database.
    pub(crate) fn databases(&self) -> BTreeMap<u8, i64> {
        let mut sums = BTreeMap::new();
        self.keys.iter().for_each(|(head, count)| *sums.entry(head.database).or_insert(0) += count);
        sums
    }

    /// Number of keys per expiry bucket of a database.
    pub(crate) fn expiries(&self, database: u8) -> Vec<(Bucket, u64)> {
        let of_database = self.expiries.range((database, 0)..=(database, u16::MAX));
        of_database.map(|((_, bucket), count)| (Bucket(*bucket), (*count).max(0).cast_unsigned())).collect()
    }

    /// Number of keys in the databases of clients, and how many of them are in an expiry bucket.
    pub(crate) fn client_keys(&self) -> (u64, u64) {
        let keys: i64 = self.keys.iter().filter(|(head, _)| head.database < DATABASES).map(|(_, count)| count).sum();
        let expiring: i64 = self.expiries.range(..(DATABASES, 0)).map(|(_, count)| count).sum();
        (keys.max(0).cast_unsigned(), expiring.max(0).cast_unsigned())
    }

    fn is_empty(&self) -> bool {
        self.keys.iter().next().is_none() && self.expiries.is_empty()
    }

    /// Whether all counts belong to `slots`, and are small enough to be added up.
    pub(crate) fn is_plausible_for(&self, slots: &Range<u16>) -> bool {
        let is_small = |count: i64| count.unsigned_abs() < 1 << 40;
        self.keys.iter().all(|(head, count)| slots.contains(&head.slot) && is_small(count))
            && self.expiries.values().copied().all(is_small)
    }

    fn encode(&self, partition: usize, out: &mut Vec<u8>) {
        put_varint(out, partition as u64);
        let keys = self.keys.sorted();
        put_varint(out, keys.len() as u64);
        for (head, count) in keys {
            put_u16(out, head.slot);
            out.push(head.database);
            put_varint(out, count.cast_unsigned());
        }
        put_varint(out, self.expiries.len() as u64);
        for ((database, bucket), count) in &self.expiries {
            out.push(*database);
            put_u16(out, *bucket);
            put_varint(out, count.cast_unsigned());
        }
    }

    fn decode(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        let mut key_counts = KeyCounts::default();
        for _ in 0..reader.varint()? {
            let head = SlotDb { slot: reader.u16()?, database: reader.u8()? };
            *key_counts.keys.get_mut(head) = reader.varint()?.cast_signed();
        }
        for _ in 0..reader.varint()? {
            let sum = (reader.u8()?, reader.u16()?);
            key_counts.expiries.insert(sum, reader.varint()?.cast_signed());
        }
        Ok(key_counts)
    }
}

fn add(counts: &mut BTreeMap<(u8, u16), i64>, key: (u8, u16), change: i64) {
    let count = counts.entry(key).or_insert(0);
    *count += change;
    if *count == 0 {
        counts.remove(&key);
    }
}

/// The key counts of all partitions at the end of a WAL generation.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct SavedCounts {
    pub(crate) generation: u64,
    /// The non-empty partitions, with their indices.
    pub(crate) partitions: Vec<(usize, KeyCounts)>,
}

impl SavedCounts {
    /// Encodes these counts together with those that are `added` to some partitions.
    pub(crate) fn encode_with(&self, added: &[(usize, KeyCounts)]) -> Vec<u8> {
        let all = || self.partitions.iter().chain(added);
        let mut sums = vec![KeyCounts::default(); all().map(|(index, _)| index + 1).max().unwrap_or(0)];
        all().for_each(|(index, counts)| sums[*index].add_all(counts));
        encode(self.generation, sums.iter())
    }

    /// Whether these counts can have been saved with `layout`.
    pub(crate) fn fits(&self, layout: PartitionLayout) -> bool {
        let last = usize::from(layout.partitions()) - 1;
        let index_of = |head: SlotDb| usize::from(head.slot / layout.slots_per_partition()).min(last);
        self.partitions
            .iter()
            .all(|(index, counts)| *index <= last && counts.keys.iter().all(|(head, _)| index_of(head) == *index))
    }
}

/// Returns an entry's contribution to the counts, as if its key were new.
pub(crate) type CountFn<'a> = &'a dyn Fn(&[u8], &[u8]) -> CountDelta;

/// Recomputes the key counts of every partition by scanning `view`.
///
/// # Errors
/// If a table cannot be read.
pub(crate) fn recount(view: &TableView, layout: PartitionLayout, count: CountFn<'_>) -> Result<Vec<KeyCounts>, Error> {
    let mut partitions = vec![KeyCounts::default(); usize::from(layout.partitions())];
    let mut cursor = view.cursor(&[], &[u8::MAX; 3]);
    let shift = layout.slots_per_partition().trailing_zeros();
    while cursor.advance()? {
        let head = SlotDb::from_key(cursor.key());
        let last = partitions.len() - 1;
        if let Some(key_counts) = partitions.get_mut((usize::from(head.slot) >> shift).min(last)) {
            key_counts.apply(head, &count(cursor.key(), cursor.value()));
        }
    }
    Ok(partitions)
}

/// Encodes the key counts at the end of `generation`. The iterator starts at partition 0.
pub(crate) fn encode<'a>(generation: u64, partitions: impl Iterator<Item = &'a KeyCounts>) -> Vec<u8> {
    let counting: Vec<_> = partitions.enumerate().filter(|(_, key_counts)| !key_counts.is_empty()).collect();
    let mut out = vec![VERSION];
    put_varint(&mut out, generation);
    put_varint(&mut out, counting.len() as u64);
    counting.into_iter().for_each(|(partition, key_counts)| key_counts.encode(partition, &mut out));
    out
}

/// Decodes the output of `encode`. Returns `None` if the version is unknown or the bytes are malformed.
pub(crate) fn decode(bytes: &[u8]) -> Option<SavedCounts> {
    let mut reader = Reader::new(bytes);
    if reader.u8().ok()? != VERSION {
        return None;
    }
    let mut saved = SavedCounts { generation: reader.varint().ok()?, partitions: Vec::new() };
    for _ in 0..reader.varint().ok()? {
        let partition = usize::try_from(reader.varint().ok()?).ok()?;
        saved.partitions.push((partition, KeyCounts::decode(&mut reader).ok()?));
    }
    reader.end().ok()?;
    Some(saved)
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use annulus_base::codec::any_bytes;
    use annulus_env::sim::SimDisk;
    use annulus_env::{Disk as _, OpenMode};

    use super::{KeyCounts, SavedCounts, SlotDb, decode, encode};
    use crate::count_delta::{Bucket, CountDelta};
    use crate::manifest::{read_counts, write_counts};

    fn delta(keys: i8, expiry_out: u16, expiry_in: u16) -> CountDelta {
        CountDelta { keys, expiry_out: Bucket(expiry_out), expiry_in: Bucket(expiry_in), ..CountDelta::default() }
    }

    #[test]
    fn counts_round_trip_and_omit_zeros() {
        let (mut key_counts, head) = (KeyCounts::default(), SlotDb { slot: 3, database: 1 });
        key_counts.apply(head, &delta(1, 0, 9));
        key_counts.apply(SlotDb { slot: 4, database: 0 }, &delta(2, 0, 0));
        let bytes = encode(7, [&KeyCounts::default(), &key_counts].into_iter());
        assert_eq!(decode(&bytes), Some(SavedCounts { generation: 7, partitions: vec![(1, key_counts.clone())] }));
        (0..bytes.len()).for_each(|len| assert_eq!(decode(&bytes[..len]), None));
        key_counts.apply(head, &delta(-1, 9, 0));
        assert_eq!((key_counts.keys(head), key_counts.expiries(1)), (0, vec![]));
        assert_eq!(key_counts.databases().into_iter().collect::<Vec<_>>(), [(0, 2)]);
    }

    /// A key counts file of format version 1, in hexadecimal.
    const GOLDEN: &str = include_str!("../../tests/data/tally-1.txt");

    #[test]
    fn format_matches_golden_file() {
        let (mut first, mut last) = (KeyCounts::default(), KeyCounts::default());
        first.apply(SlotDb { slot: 3, database: 1 }, &delta(1, 0, 258));
        (0..200).for_each(|_| first.apply(SlotDb { slot: 4, database: 0 }, &delta(1, 0, 0)));
        // A negative count has the longest varint encoding.
        last.apply(SlotDb { slot: 16_383, database: 15 }, &delta(-1, 7, 0));
        let partitions = [&first, &KeyCounts::default(), &last];
        let (disk, path) = (SimDisk::new(1), Path::new("tally"));
        write_counts(&disk, path, &encode(300, partitions.into_iter())).expect("a sound disk");
        let file = disk.open(path, OpenMode::Read).expect("there");
        let mut bytes = vec![0; file.len().expect("sound") as usize];
        file.read_at(&mut bytes, 0).expect("sound");
        let hex: String = bytes.iter().map(|byte| format!("{byte:02x}")).collect();
        assert_eq!(hex, GOLDEN.split_whitespace().collect::<String>());
        let saved = decode(&read_counts(&disk, path).expect("sound"));
        assert_eq!(saved, Some(SavedCounts { generation: 300, partitions: vec![(0, first), (2, last)] }));
    }

    #[test]
    fn dropped_range_clears_its_counts() {
        let mut key_counts = KeyCounts::default();
        for (slot, database) in [(3, 0), (3, 1), (4, 0)] {
            key_counts.apply(SlotDb { slot, database }, &delta(1, 0, 5));
        }
        let removed = key_counts.clear_range(&[0, 3, 0], &[0, 4, 0]);
        assert_eq!(removed.into_iter().collect::<Vec<_>>(), [(0, 1), (1, 1)]);
        assert_eq!((key_counts.expiries(0).len(), key_counts.expiries(1).len()), (1, 0));
    }

    #[test]
    fn arbitrary_bytes_decode_to_a_bounded_size() {
        let mut key_counts = KeyCounts::default();
        (0..9).for_each(|slot| key_counts.apply(SlotDb { slot, database: 1 }, &delta(1, 0, slot)));
        any_bytes::check(vec![encode(7, [&key_counts, &key_counts].into_iter())], |bytes| {
            let counts = decode(bytes)
                .map_or(0, |saved| saved.partitions.iter().map(|(_, key_counts)| key_counts.keys.iter().count()).sum());
            assert!(counts * 4 <= bytes.len(), "a slot, a database and a count");
        });
    }
}
