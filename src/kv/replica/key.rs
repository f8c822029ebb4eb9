//! Engine key encoding: how a cell's address (database, key, path) maps to bytes in disk order.
//!
//! ```text
//! slot u16 BE | database u8 | xxh3-32 of the key, u32 BE | varint key length | key | cell path
//! ```
//!
//! The slot comes first, so a partition is a contiguous key range. The hash precedes the key, so a SCAN cursor is
//! `slot << 32 | hash`, which is stateless and below 2^46. A string is the cell with the empty path.

use annulus_base::codec::{Reader, put_varint, varint_len};
use annulus_base::types::{Database, SLOTS, Slot, slot_of};
use annulus_storage::ScanRange;
use xxhash_rust::xxh3::xxh3_64;

/// Added to the database byte of chunk keys, so that chunks sort after all other keys of their slot.
pub(super) const CHUNK_DATABASE_OFFSET: u8 = 64;
/// Size of a chunk key's suffix: the chunk set and the chunk number.
const CHUNK_SUFFIX_BYTES: usize = 16;

/// Returns the engine key of a chunk. `key` is the engine key of the collection's own cell.
#[must_use]
pub(super) fn chunk_key(key: &[u8], chunk_set: u64, number: i64) -> Vec<u8> {
    let mut cell = Vec::with_capacity(key.len() + CHUNK_SUFFIX_BYTES);
    cell.extend_from_slice(key);
    if let Some(database) = cell.get_mut(2) {
        *database += CHUNK_DATABASE_OFFSET;
    }
    cell.extend_from_slice(&chunk_set.to_be_bytes());
    cell.extend_from_slice(&[0; 8]);
    renumber(&mut cell, number);
    cell
}

/// Returns the start of the engine keys of all chunks in a chunk set.
#[must_use]
pub(super) fn chunk_set_prefix(key: &[u8], chunk_set: u64) -> Vec<u8> {
    let mut prefix = chunk_key(key, chunk_set, 0);
    prefix.truncate(prefix.len() - size_of::<i64>());
    prefix
}

/// Changes the chunk number in a chunk's engine key.
#[inline]
pub(super) fn renumber(cell: &mut [u8], number: i64) {
    if let Some(last) = cell.last_chunk_mut() {
        // Flipping the sign bit makes byte order match numeric order.
        *last = (number.cast_unsigned() ^ 1 << 63).to_be_bytes();
    }
}

/// Returns the chunk number in a chunk's engine key.
#[must_use]
pub(super) fn chunk_number(cell: &[u8]) -> Option<i64> {
    cell.last_chunk().map(|last| (u64::from_be_bytes(*last) ^ 1 << 63).cast_signed())
}

/// Returns the key at which a scan of records resumes: `next`, or the following slot if only chunks remain in its own.
#[must_use]
pub(super) fn skip_chunks(next: Vec<u8>) -> Vec<u8> {
    match key_head(&next) {
        Some((slot, _)) if is_chunk_key(&next) => (slot.0 + 1).to_be_bytes().to_vec(),
        _ => next,
    }
}

#[inline]
#[must_use]
pub(crate) fn is_chunk_key(cell: &[u8]) -> bool {
    cell.get(2).is_some_and(|database| *database >= CHUNK_DATABASE_OFFSET)
}

/// Returns the slot in which a range that starts at `bound` begins. A bound may be shorter than any key.
pub(super) fn slot_at(bound: &[u8]) -> Slot {
    Slot(u16::from_be_bytes([0, 1].map(|index| bound.get(index).copied().unwrap_or_default())))
}

/// Returns the engine key of the collection that a chunk belongs to, and the chunk set.
#[must_use]
pub(super) fn parse_chunk_key(cell: &[u8]) -> Option<(Vec<u8>, u64)> {
    let (key, rest) = cell.split_at_checked(cell.len().checked_sub(CHUNK_SUFFIX_BYTES)?)?;
    let mut key = key.to_vec();
    let database = key.get_mut(2)?;
    *database = database.checked_sub(CHUNK_DATABASE_OFFSET)?;
    Some((key, u64::from_be_bytes(*rest.first_chunk()?)))
}

/// Returns ranges that contain the records in `lost`, and the records of the chunks in it.
#[must_use]
pub(super) fn records_affected_by(lost: &ScanRange) -> Vec<ScanRange> {
    let mut ranges = vec![lost.clone()];
    // In later slots, the records precede their chunks and so lie in the range themselves.
    let Some(slot) = lost.from.first_chunk::<2>() else { return ranges };
    let first_chunk = [slot[0], slot[1], CHUNK_DATABASE_OFFSET];
    if *lost.to <= first_chunk[..] {
        return ranges;
    }
    // Bounds may be shortened, so only their heads are used.
    let owner_head = |bound: &[u8]| {
        let mut head = Some(bound).filter(|it| it.starts_with(slot) && is_chunk_key(it))?.to_vec();
        head.truncate(HEAD_BYTES);
        head[2] -= CHUNK_DATABASE_OFFSET;
        Some(head)
    };
    let from = owner_head(&lost.from).unwrap_or_else(|| slot.to_vec());
    let to = owner_head(&lost.to).map_or_else(|| first_chunk.to_vec(), |head| [head, vec![u8::MAX; 16]].concat());
    ranges.push(ScanRange { from, to });
    ranges
}

/// Bytes before the key's length: slot, database, hash.
pub(super) const HEAD_BYTES: usize = 7;

/// Writes the engine key of `key`'s string cell into `out`, which is cleared first.
#[inline]
pub(crate) fn encode_key(database: Database, key: &[u8], out: &mut Vec<u8>) {
    out.clear();
    append_key(database, key, out);
}

/// Like [`encode_key`], but appends to `out`.
#[inline]
pub(super) fn append_key(database: Database, key: &[u8], out: &mut Vec<u8>) {
    out.reserve(HEAD_BYTES + varint_len(key.len() as u64) + key.len());
    out.extend_from_slice(&slot_of(database, key).0.to_be_bytes());
    out.push(database.0);
    out.extend_from_slice(&key_hash(key).to_be_bytes());
    put_varint(out, key.len() as u64);
    out.extend_from_slice(key);
}

/// Whether `bytes` is the engine key of `key`'s string cell. The slot and hash are not compared, since they follow from
/// the rest.
#[inline]
#[must_use]
pub(super) fn is_key_of(bytes: &[u8], database: Database, key: &[u8]) -> bool {
    let len = HEAD_BYTES + varint_len(key.len() as u64) + key.len();
    bytes.len() == len && bytes[2] == database.0 && bytes.ends_with(key)
}

/// Whether `bytes` is what [`encode_key`] yields for some key of a stored database.
#[must_use]
pub(crate) fn is_valid_key(bytes: &[u8]) -> bool {
    decode_key(bytes).is_some_and(|CellKey { slot, database, hash, key, path }| {
        database.is_stored() && path.is_empty() && slot == slot_of(database, key) && hash == key_hash(key)
    })
}

/// The hash that orders keys inside a slot.
#[inline]
#[must_use]
pub(super) fn key_hash(key: &[u8]) -> u32 {
    xxh3_64(key) as u32
}

/// A decoded engine key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CellKey<'a> {
    /// Slot of the key.
    pub slot: Slot,
    /// Database.
    pub database: Database,
    /// Hash of the key.
    pub hash: u32,
    /// The user's key.
    pub key: &'a [u8],
    /// The path inside the key; empty for a string.
    pub path: &'a [u8],
}

/// Decodes an engine key, or returns `None` if it is malformed.
#[must_use]
pub fn decode_key(bytes: &[u8]) -> Option<CellKey<'_>> {
    let (head, rest) = bytes.split_at_checked(HEAD_BYTES)?;
    let (slot, database) = key_head(head)?;
    let hash = u32::from_be_bytes(head.get(3..)?.try_into().ok()?);
    let mut reader = Reader::new(rest);
    let key_bytes = usize::try_from(reader.varint().ok()?).ok()?;
    let key = reader.bytes(key_bytes).ok()?;
    let path = reader.bytes(reader.remaining()).ok()?;
    Some(CellKey { slot, database, hash, key, path })
}

/// Slot and database of an engine key.
#[must_use]
pub(super) fn key_head(bytes: &[u8]) -> Option<(Slot, Database)> {
    match bytes {
        [high, low, database, ..] => Some((Slot(u16::from_be_bytes([*high, *low])), Database(*database))),
        _ => None,
    }
}

/// First possible engine key of (slot, database) whose hash is at least `hash`.
#[must_use]
pub(super) fn range_start(slot: u16, database: Database, hash: u32) -> Vec<u8> {
    let mut key = Vec::with_capacity(HEAD_BYTES);
    key.extend_from_slice(&slot.to_be_bytes());
    key.push(database.0);
    key.extend_from_slice(&hash.to_be_bytes());
    key
}

/// First engine key after all of (slot, database).
#[must_use]
pub(super) fn range_end(slot: u16, database: Database) -> Vec<u8> {
    let mut key = Vec::with_capacity(3);
    key.extend_from_slice(&slot.to_be_bytes());
    key.push(database.0 + 1);
    key
}

/// Returns the SCAN cursor `slot << 32 | hash`.
#[must_use]
pub(super) fn encode_cursor(slot: Slot, hash: u32) -> u64 {
    u64::from(slot.0) << 32 | u64::from(hash)
}

/// Returns the cursor of a page that starts at `key`.
#[must_use]
pub(crate) fn cursor_for_key(database: Database, key: &[u8]) -> u64 {
    encode_cursor(slot_of(database, key), key_hash(key))
}

/// Returns the slot and hash of a cursor, or `None` if it is past the last slot.
#[must_use]
pub(super) fn decode_cursor(cursor: u64) -> Option<(Slot, u32)> {
    let slot = u16::try_from(cursor >> 32).ok().filter(|slot| *slot < SLOTS)?;
    Some((Slot(slot), cursor as u32))
}

#[cfg(test)]
mod tests {
    use annulus_base::codec::any_bytes;
    use annulus_base::types::{Database, slot_of};
    use annulus_storage::ScanRange;

    use super::{
        CellKey, chunk_key, decode_cursor, decode_key, encode_cursor, encode_key, is_chunk_key, is_key_of,
        is_valid_key, key_hash, parse_chunk_key, records_affected_by,
    };

    #[test]
    fn only_the_exact_encoding_is_a_valid_key() {
        let mut key = Vec::new();
        encode_key(Database(3), b"list", &mut key);
        assert!(is_valid_key(&key));
        for index in 0..key.len() {
            let mut changed = key.clone();
            changed[index] ^= 0x40;
            assert!(!is_valid_key(&changed) && !is_valid_key(&key[..index]), "byte {index}");
        }
        key.push(0);
        assert!(!is_valid_key(&key));
    }

    #[test]
    fn chunk_keys_sort_in_order_after_all_keys() {
        let mut key = Vec::new();
        encode_key(Database(15), b"list", &mut key);
        let cells = [(1, i64::MIN), (1, -1), (1, 0), (1, 5), (2, -9)]
            .map(|(chunk_set, number)| chunk_key(&key, chunk_set, number));
        assert!(
            cells.is_sorted() && cells[0] > key && cells.iter().all(|cell| is_chunk_key(cell)) && !is_chunk_key(&key)
        );
        assert_eq!(parse_chunk_key(&cells[4]), Some((key.clone(), 2)));
        assert_eq!((parse_chunk_key(&key), parse_chunk_key(b"")), (None, None));
    }

    #[test]
    fn lost_range_affects_the_records_of_all_its_cells() {
        let mut cells = Vec::new();
        for (database, name) in [(0, "{a}1"), (0, "{a}2"), (0, "{a}3"), (1, "{a}1"), (0, "{b}1"), (0, "{b}2"), (0, "c")]
        {
            let mut key = Vec::new();
            encode_key(Database(database), name.as_bytes(), &mut key);
            cells.extend([key.clone(), chunk_key(&key, 5, 0), chunk_key(&key, 5, 1)].map(|cell| (cell, key.clone())));
        }
        cells.sort();
        for (first, last) in (0..cells.len()).flat_map(|first| (first..cells.len()).map(move |last| (first, last))) {
            let lost = ScanRange { from: cells[first].0.clone(), to: [&cells[last].0[..], &[0]].concat() };
            let ranges = records_affected_by(&lost);
            for (_, key) in &cells {
                let is_affected = cells[first..=last].iter().any(|(_, owner)| owner == key);
                let is_covered = ranges.iter().any(|range| (&range.from..&range.to).contains(&key));
                assert_eq!(is_covered, is_affected, "cells {first} to {last}");
            }
        }
    }

    #[test]
    fn engine_key_round_trips() {
        let mut bytes = Vec::new();
        for key in [&b"foo"[..], b"", &[0xff; 300]] {
            encode_key(Database(3), key, &mut bytes);
            let cell =
                CellKey { slot: slot_of(Database(3), key), database: Database(3), hash: key_hash(key), key, path: b"" };
            assert_eq!(decode_key(&bytes), Some(cell));
            assert!(is_key_of(&bytes, Database(3), key) && !is_key_of(&bytes, Database(2), key));
            assert!(!is_key_of(&bytes, Database(3), b"fop") && !is_key_of(&bytes, Database(3), b"o"));
        }
        assert_eq!(decode_key(b"short"), None);
        assert_eq!(decode_key(&[0, 0, 0, 0, 0, 0, 0, 200]), None);
    }

    #[test]
    fn cursor_round_trips() {
        let slot = slot_of(Database(0), b"k");
        assert_eq!(decode_cursor(encode_cursor(slot, u32::MAX)), Some((slot, u32::MAX)));
        assert_eq!(decode_cursor(1 << 46), None);
    }

    #[test]
    fn decode_key_handles_arbitrary_bytes() {
        let mut sample = Vec::new();
        encode_key(Database(3), b"foo", &mut sample);
        any_bytes::check(vec![sample], |bytes| {
            if let Some(cell) = decode_key(bytes) {
                assert!(bytes.ends_with(&[cell.key, cell.path].concat()));
            }
        });
    }
}
