//! The counters of one arc: keys per (slot, database), keys per (database, expiry bucket); and their form on disk.
//!
//! ```text
//! version u8 = 1 | log generation that it is the end of (varint) | arcs (varint), then for each arc that counts anything:
//!   arc (varint) | count of counters (varint) | slot (u16) database (u8) keys (varint) ...
//!                | count of sums (varint)     | database (u8) bucket (u16) keys (varint) ...
//! ```
//!
//! Invariant: a tally is the sum of the notes up to a point of the log, drops applied; entries that are zero are not written.
//! Left out: its checksum, which the file around it has.

use std::collections::BTreeMap;

use crate::codec::{DecodeError, Reader, put_u16, put_varint};
use crate::storage::census::Census;
use crate::storage::error::Error;
use crate::storage::note::{Bucket, Note};
use crate::storage::view::View;
use crate::types::ArcLayout;

const VERSION: u8 = 1;
/// What is wrong with a file of which [`decode`] makes nothing.
pub(crate) const SENSELESS: &str = "the tally of the last flush makes no sense";

/// First bytes of an engine key that the engine knows: slot and database.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Head {
    pub(crate) slot: u16,
    pub(crate) database: u8,
}

impl Head {
    /// The head of a key; a shorter key counts as padded with zeros.
    #[inline]
    pub(crate) fn of(key: &[u8]) -> Self {
        let byte = |index| key.get(index).copied().unwrap_or(0);
        Head { slot: u16::from_be_bytes([byte(0), byte(1)]), database: byte(2) }
    }

    /// The first key that has this head.
    pub(crate) fn first_key(self) -> [u8; 3] {
        let [high, low] = self.slot.to_be_bytes();
        [high, low, self.database]
    }
}

/// The counters of one arc.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Tally {
    keys: Census,
    expiries: BTreeMap<(u8, u16), i64>,
}

impl Tally {
    /// Adds what a note says about a key of `head`.
    pub(crate) fn apply(&mut self, head: Head, note: &Note) {
        if note.keys != 0 {
            *self.keys.counter(head) += i64::from(note.keys);
        }
        if note.expiry_out != note.expiry_in {
            for (bucket, change) in [(note.expiry_out, -1), (note.expiry_in, 1)] {
                if bucket.0 != 0 {
                    add(&mut self.expiries, (head.database, bucket.0), change);
                }
            }
        }
    }

    /// Zeroes the counters of every head in `[from, to)`, and the sums of every database that has no counter left;
    /// gives back what went, per database.
    pub(crate) fn zero(&mut self, from: &[u8], to: &[u8]) -> BTreeMap<u8, i64> {
        let mut gone = BTreeMap::new();
        self.keys.retain(|head, count| {
            let hit = (from..to).contains(&head.first_key().as_slice());
            if hit {
                *gone.entry(head.database).or_insert(0) += count;
            }
            !hit
        });
        let left = self.databases();
        self.expiries.retain(|(database, _), _| left.contains_key(database));
        gone
    }

    /// Keys of a slot and database.
    pub(crate) fn keys(&self, head: Head) -> u64 {
        self.keys.get(head).max(0).cast_unsigned()
    }

    /// Keys per database.
    pub(crate) fn databases(&self) -> BTreeMap<u8, i64> {
        let mut sums = BTreeMap::new();
        self.keys.iter().for_each(|(head, count)| *sums.entry(head.database).or_insert(0) += count);
        sums
    }

    /// The expiry sums of a database.
    pub(crate) fn expiries(&self, database: u8) -> Vec<(Bucket, u64)> {
        let of_database = self.expiries.range((database, 0)..=(database, u16::MAX));
        of_database.map(|((_, bucket), count)| (Bucket(*bucket), (*count).max(0).cast_unsigned())).collect()
    }

    fn is_empty(&self) -> bool {
        self.keys.iter().next().is_none() && self.expiries.is_empty()
    }

    fn encode(&self, arc: usize, out: &mut Vec<u8>) {
        put_varint(out, arc as u64);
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
        let mut tally = Tally::default();
        for _ in 0..reader.varint()? {
            let head = Head { slot: reader.u16()?, database: reader.u8()? };
            *tally.keys.counter(head) = reader.varint()?.cast_signed();
        }
        for _ in 0..reader.varint()? {
            let sum = (reader.u8()?, reader.u16()?);
            tally.expiries.insert(sum, reader.varint()?.cast_signed());
        }
        Ok(tally)
    }
}

fn add(counts: &mut BTreeMap<(u8, u16), i64>, key: (u8, u16), change: i64) {
    let count = counts.entry(key).or_insert(0);
    *count += change;
    if *count == 0 {
        counts.remove(&key);
    }
}

/// The tallies of all arcs at the end of a log generation.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Saved {
    /// The log generation.
    pub(crate) generation: u64,
    /// Arcs that count anything.
    pub(crate) tallies: Vec<(usize, Tally)>,
}

/// What the counters have to count of an entry, as if nothing had been there before.
pub(crate) type Count<'a> = &'a dyn Fn(&[u8], &[u8]) -> Note;

/// The tally of each arc, counted from everything that `view` shows.
///
/// # Errors
/// If a table cannot be read.
pub(crate) fn count(view: &View, layout: ArcLayout, count: Count<'_>) -> Result<Vec<Tally>, Error> {
    let mut tallies = vec![Tally::default(); usize::from(layout.arcs())];
    let mut cursor = view.cursor(&[], &[u8::MAX; 3]);
    let shift = layout.slots_per_arc().trailing_zeros();
    while cursor.advance()? {
        let head = Head::of(cursor.key());
        let last = tallies.len() - 1;
        if let Some(tally) = tallies.get_mut((usize::from(head.slot) >> shift).min(last)) {
            tally.apply(head, &count(cursor.key(), cursor.value()));
        }
    }
    Ok(tallies)
}

/// Encodes the tallies at the end of `generation`; the iterator gives them from arc 0 on.
pub(crate) fn encode<'a>(generation: u64, tallies: impl Iterator<Item = &'a Tally>) -> Vec<u8> {
    let counting: Vec<_> = tallies.enumerate().filter(|(_, tally)| !tally.is_empty()).collect();
    let mut out = vec![VERSION];
    put_varint(&mut out, generation);
    put_varint(&mut out, counting.len() as u64);
    counting.into_iter().for_each(|(arc, tally)| tally.encode(arc, &mut out));
    out
}

/// Decodes what `encode` wrote; `None` if it is not of this version or does not fit.
pub(crate) fn decode(bytes: &[u8]) -> Option<Saved> {
    let mut reader = Reader::new(bytes);
    if reader.u8().ok()? != VERSION {
        return None;
    }
    let mut saved = Saved { generation: reader.varint().ok()?, tallies: Vec::new() };
    for _ in 0..reader.varint().ok()? {
        let arc = usize::try_from(reader.varint().ok()?).ok()?;
        saved.tallies.push((arc, Tally::decode(&mut reader).ok()?));
    }
    reader.end().ok()?;
    Some(saved)
}

#[cfg(test)]
mod tests {
    use super::{Head, Saved, Tally, decode, encode};
    use std::path::Path;

    use crate::codec::any_bytes;
    use crate::env::memory::MemoryDisk;
    use crate::env::{Disk as _, OpenMode};
    use crate::storage::manifest::{read_tally, write_tally};
    use crate::storage::note::{Bucket, Note};

    fn note(keys: i8, expiry_out: u16, expiry_in: u16) -> Note {
        Note { keys, expiry_out: Bucket(expiry_out), expiry_in: Bucket(expiry_in), ..Note::default() }
    }

    #[test]
    fn a_tally_reads_back_and_forgets_zeros() {
        let (mut tally, head) = (Tally::default(), Head { slot: 3, database: 1 });
        tally.apply(head, &note(1, 0, 9));
        tally.apply(Head { slot: 4, database: 0 }, &note(2, 0, 0));
        let bytes = encode(7, [&Tally::default(), &tally].into_iter());
        assert_eq!(decode(&bytes), Some(Saved { generation: 7, tallies: vec![(1, tally.clone())] }));
        (0..bytes.len()).for_each(|len| assert_eq!(decode(&bytes[..len]), None));
        tally.apply(head, &note(-1, 9, 0));
        assert_eq!((tally.keys(head), tally.expiries(1)), (0, vec![]));
        assert_eq!(tally.databases().into_iter().collect::<Vec<_>>(), [(0, 2)]);
    }

    /// The file of a tally of format version 1, as hexadecimal digits.
    const GOLDEN: &str = include_str!("../../tests/data/tally-1.txt");

    #[test]
    fn the_format_is_the_one_of_the_golden_file() {
        let (mut first, mut last) = (Tally::default(), Tally::default());
        first.apply(Head { slot: 3, database: 1 }, &note(1, 0, 258));
        (0..200).for_each(|_| first.apply(Head { slot: 4, database: 0 }, &note(1, 0, 0)));
        // A count below zero has the longest form that a number can have.
        last.apply(Head { slot: 16_383, database: 15 }, &note(-1, 7, 0));
        let tallies = [&first, &Tally::default(), &last];
        let (disk, path) = (MemoryDisk::new(1), Path::new("tally"));
        write_tally(&disk, path, &encode(300, tallies.into_iter())).expect("a sound disk");
        let file = disk.open(path, OpenMode::Read).expect("there");
        let mut bytes = vec![0; file.len().expect("sound") as usize];
        file.read_at(&mut bytes, 0).expect("sound");
        let hex: String = bytes.iter().map(|byte| format!("{byte:02x}")).collect();
        assert_eq!(hex, GOLDEN.split_whitespace().collect::<String>());
        let saved = decode(&read_tally(&disk, path).expect("sound"));
        assert_eq!(saved, Some(Saved { generation: 300, tallies: vec![(0, first), (2, last)] }));
    }

    #[test]
    fn a_dropped_range_counts_nothing() {
        let mut tally = Tally::default();
        for (slot, database) in [(3, 0), (3, 1), (4, 0)] {
            tally.apply(Head { slot, database }, &note(1, 0, 5));
        }
        let gone = tally.zero(&[0, 3, 0], &[0, 4, 0]);
        assert_eq!(gone.into_iter().collect::<Vec<_>>(), [(0, 1), (1, 1)]);
        assert_eq!((tally.expiries(0).len(), tally.expiries(1).len()), (1, 0));
    }

    #[test]
    fn any_bytes_are_no_tally_or_no_more_than_they_hold() {
        let mut tally = Tally::default();
        (0..9).for_each(|slot| tally.apply(Head { slot, database: 1 }, &note(1, 0, slot)));
        any_bytes::check(vec![encode(7, [&tally, &tally].into_iter())], |bytes| {
            let counts =
                decode(bytes).map_or(0, |saved| saved.tallies.iter().map(|(_, tally)| tally.keys.iter().count()).sum());
            assert!(counts * 4 <= bytes.len(), "a slot, a database and a count");
        });
    }
}
