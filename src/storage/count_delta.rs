//! Count deltas: how one WAL record changes the key counts and the expiry bucket counts. Replay rebuilds the counts
//! from the deltas alone, without reading any table.
//!
//! ```text
//! flags u8: bits 0-1 keys (0: none, 1: +1, 2: -1, 3: the i8 that follows) | bit 2 expiry_out | bit 3 expiry_in
//! [keys i8] [expiry_out u16] [expiry_in u16]           little endian, at most 6 bytes
//! ```
//!
//! Invariant: a delta is the difference between the record that an update read and the one it wrote, so the deltas of
//! consecutive updates add up to one.
//!
//! Invariant: bits 4-7 of the flags are zero in a delta; the WAL uses bit 7 for records without a key.
//!
//! The owner of the values defines what a bucket means. Range hashes are not logged: see `engine::hash_recovery`.

use annulus_base::codec::{DecodeError, Reader, put_u16};

use crate::range_hash::HashDelta;

/// Identifies a counter of expiring keys. The owner of the values chooses the number; 0 means none.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Bucket(pub u16);

/// A write's effect on the key counts and range hashes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CountDelta {
    /// Change in the number of keys in the key's slot and database.
    pub keys: i8,
    /// The expiry bucket to decrement.
    pub expiry_out: Bucket,
    /// The expiry bucket to increment.
    pub expiry_in: Bucket,
    /// The change to the partition's range hashes; not logged.
    pub sum: HashDelta,
}

const KEYS_UP: u8 = 1;
const KEYS_DOWN: u8 = 2;
const KEYS_FOLLOW: u8 = 3;
const EXPIRY_OUT: u8 = 1 << 2;
const EXPIRY_IN: u8 = 1 << 3;
const KNOWN_FLAGS: u8 = KEYS_FOLLOW | EXPIRY_OUT | EXPIRY_IN;

impl CountDelta {
    /// Whether any key count or expiry bucket changes.
    #[inline]
    pub(crate) fn changes_counts(&self) -> bool {
        self.keys != 0 || self.expiry_out != self.expiry_in
    }

    /// Combines this delta with the `next` one of the same key.
    pub(crate) fn followed_by(self, next: CountDelta) -> CountDelta {
        debug_assert_eq!(
            self.expiry_in, next.expiry_out,
            "a delta must start from the record that the previous one left"
        );
        let sum = HashDelta { before: self.sum.before, after: next.sum.after };
        CountDelta { keys: self.keys + next.keys, expiry_out: self.expiry_out, expiry_in: next.expiry_in, sum }
    }

    /// Appends the encoded delta to `out`.
    #[inline]
    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        let keys = match self.keys {
            0 => 0,
            1 => KEYS_UP,
            -1 => KEYS_DOWN,
            _ => KEYS_FOLLOW,
        };
        let flag = |set, bit| if set { bit } else { 0 };
        let expiry = flag(self.expiry_out.0 != 0, EXPIRY_OUT) | flag(self.expiry_in.0 != 0, EXPIRY_IN);
        out.push(keys | expiry);
        if keys == KEYS_FOLLOW {
            out.push(self.keys.cast_unsigned());
        }
        for bucket in [self.expiry_out, self.expiry_in].into_iter().filter(|bucket| bucket.0 != 0) {
            put_u16(out, bucket.0);
        }
    }

    /// Decodes a delta; returns `None` if a flag is unknown.
    pub(crate) fn decode(reader: &mut Reader<'_>) -> Result<Option<CountDelta>, DecodeError> {
        let flags = reader.u8()?;
        if flags & !KNOWN_FLAGS != 0 {
            return Ok(None);
        }
        let keys = match flags & KEYS_FOLLOW {
            KEYS_UP => 1,
            KEYS_DOWN => -1,
            KEYS_FOLLOW => reader.u8()?.cast_signed(),
            _ => 0,
        };
        let expiry_out = Bucket(if flags & EXPIRY_OUT != 0 { reader.u16()? } else { 0 });
        let expiry_in = Bucket(if flags & EXPIRY_IN != 0 { reader.u16()? } else { 0 });
        Ok(Some(CountDelta { keys, expiry_out, expiry_in, sum: HashDelta::default() }))
    }
}

#[cfg(test)]
mod tests {
    use annulus_base::codec::{Reader, any_bytes};

    use super::{Bucket, CountDelta};
    use crate::range_hash::HashDelta;

    #[test]
    fn delta_round_trips_in_at_most_6_bytes() {
        for keys in [0, 1, -1, 2, -128, 127] {
            for (expiry_out, expiry_in) in [(0, 0), (7, 0), (0, 65_535), (1, 2)] {
                let (expiry_out, expiry_in) = (Bucket(expiry_out), Bucket(expiry_in));
                let delta = CountDelta { keys, expiry_out, expiry_in, sum: HashDelta::default() };
                let mut bytes = Vec::new();
                delta.encode(&mut bytes);
                assert!(bytes.len() <= 6, "{delta:?}");
                let mut reader = Reader::new(&bytes);
                assert_eq!((CountDelta::decode(&mut reader), reader.remaining()), (Ok(Some(delta)), 0));
            }
        }
        assert_eq!(CountDelta::decode(&mut Reader::new(&[0x10])), Ok(None));
    }

    #[test]
    fn deltas_of_one_key_add_up() {
        let delta = |keys, (expiry_out, expiry_in), (before, after)| CountDelta {
            keys,
            expiry_out: Bucket(expiry_out),
            expiry_in: Bucket(expiry_in),
            sum: HashDelta { before, after },
        };
        // Creating a key, changing its expiry and deleting it cancel out.
        let (made, moved, deleted) = (delta(1, (0, 5), (0, 6)), delta(0, (5, 9), (6, 3)), delta(-1, (9, 0), (3, 0)));
        assert_eq!(made.followed_by(moved), delta(1, (0, 9), (0, 3)));
        assert_eq!(made.followed_by(moved).followed_by(deleted), delta(0, (0, 0), (0, 0)));
        assert_eq!(CountDelta::default().followed_by(made), made);
    }

    #[test]
    fn arbitrary_bytes_are_rejected_or_round_trip() {
        any_bytes::check(vec![vec![0x0f; 6]], |bytes| {
            if let Ok(Some(delta)) = CountDelta::decode(&mut Reader::new(bytes)) {
                let mut again = Vec::new();
                delta.encode(&mut again);
                assert_eq!(CountDelta::decode(&mut Reader::new(&again)), Ok(Some(delta)));
            }
        });
    }
}
