//! Rewrites hashes with field TTLs for the server that will load an export, or to correct deferred expiries.
//!
//! ```text
//! 24, Redis 7.4   first expiry u64 | count | each: expiry as milliseconds after the first + 1, or 0 | field | value
//! 22, Valkey 9    count | each: field | value | expiry i64, or -1
//! 4, no TTLs      count | each: field | value
//! ```

use annulus_base::codec::Reader;
use clap::builder::PossibleValue;

use crate::cli::import::real_expiry;
use crate::command::payload::{VALKEY_HASH, put_length, read_len, read_string};

/// The type that a snapshot uses for a hash with field TTLs.
pub(super) const REDIS_HASH: u8 = 24;
const PLAIN_HASH: u8 = 4;
/// Starts a length of eight bytes.
const LENGTH_64: u8 = 0x81;

/// What an export does with field TTLs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum FieldTtls {
    Redis,
    Valkey,
    Drop,
}

impl clap::ValueEnum for FieldTtls {
    fn value_variants<'a>() -> &'a [Self] {
        &[FieldTtls::Redis, FieldTtls::Valkey, FieldTtls::Drop]
    }

    fn to_possible_value(&self) -> Option<PossibleValue> {
        let (name, help) = match self {
            FieldTtls::Redis => ("redis", "Keep them; only Redis 7.4 and later load the file"),
            FieldTtls::Valkey => ("valkey", "Keep them; only Valkey 9 and later load the file"),
            FieldTtls::Drop => ("drop", "Make such fields permanent; every server loads the file"),
        };
        Some(PossibleValue::new(name).help(help))
    }
}

impl FieldTtls {
    /// Returns the type with which such a hash is written.
    pub(super) fn hash_type(self) -> u8 {
        match self {
            FieldTtls::Redis => REDIS_HASH,
            FieldTtls::Valkey => VALKEY_HASH,
            FieldTtls::Drop => PLAIN_HASH,
        }
    }
}

/// Converts one hash of type 24 to one of the three types, from pieces that are cut anywhere. Fields that have already
/// expired are left out, since type 4 would make them permanent.
pub(super) struct HashConverter {
    output: FieldTtls,
    now_ms: u64,
    /// The fields that were written, and those that were left out.
    counts: (u64, u64),
    has_live_ttl: bool,
    /// The first expiry and the number of fields still to come, once the header has been read.
    state: Option<(u64, u64)>,
    /// An incomplete header or field.
    pending: Vec<u8>,
}

impl HashConverter {
    /// Returns `None` if the hash needs no conversion.
    pub(super) fn new(choice: FieldTtls, now_ms: u64) -> Option<HashConverter> {
        (choice != FieldTtls::Redis).then(|| HashConverter::with_output(choice, now_ms))
    }

    /// Keeps type 24 and all fields, but corrects the expiries that a live import has deferred.
    pub(super) fn with_real_expiries() -> HashConverter {
        HashConverter::with_output(FieldTtls::Redis, 0)
    }

    fn with_output(output: FieldTtls, now_ms: u64) -> HashConverter {
        HashConverter { output, now_ms, counts: (0, 0), has_live_ttl: false, state: None, pending: Vec::new() }
    }

    /// Takes the next bytes after the type, and appends the fields that they complete to `out`.
    pub(super) fn push(&mut self, bytes: &[u8], out: &mut Vec<u8>) {
        let mut pending = std::mem::take(&mut self.pending);
        pending.extend_from_slice(bytes);
        let mut start = 0;
        while let Some(length) = self.convert_next(&pending[start..], out) {
            start += length;
        }
        pending.drain(..start);
        self.pending = pending;
    }

    pub(super) fn is_complete(&self) -> bool {
        matches!(self.state, Some((_, 0))) && self.pending.is_empty()
    }

    pub(super) fn has_live_field(&self) -> bool {
        self.counts.0 > 0
    }

    /// Returns whether a field that has not expired had a TTL.
    pub(super) fn has_live_ttl(&self) -> bool {
        self.has_live_ttl
    }

    /// Returns the true number of fields, if it is less than the one that the output starts with.
    pub(super) fn corrected_count(&self) -> Option<u64> {
        let (written, expired) = self.counts;
        (expired > 0).then_some(written)
    }

    /// Converts the header or one field if `bytes` has all of it, and returns its length.
    fn convert_next(&mut self, bytes: &[u8], out: &mut Vec<u8>) -> Option<usize> {
        let mut reader = Reader::new(bytes);
        let Some((first, left)) = self.state else {
            let (first, count) = (reader.u64().ok()?, read_len(&mut reader).ok()?);
            self.state = Some((first, count));
            if self.output == FieldTtls::Redis {
                // The earliest real expiry is not known yet. Counted from 1, each is written as it is.
                out.extend_from_slice(&1_u64.to_le_bytes());
            }
            out.extend_from_slice(&count_bytes(count));
            return Some(reader.offset());
        };
        let (left, after) = (left.checked_sub(1)?, read_len(&mut reader).ok()?);
        let start = reader.offset();
        skip_string(&mut reader)?;
        skip_string(&mut reader)?;
        self.state = Some((first, left));
        let expiry = after.checked_sub(1).map(|after| first.saturating_add(after));
        if expiry.is_some_and(|expiry| expiry <= self.now_ms) {
            self.counts.1 += 1;
        } else {
            self.counts.0 += 1;
            self.has_live_ttl |= expiry.is_some();
            if self.output == FieldTtls::Redis {
                put_length(expiry.map_or(0, |expiry| real_expiry(expiry as i64) as u64), out);
            }
            out.extend_from_slice(&bytes[start..reader.offset()]);
            if self.output == FieldTtls::Valkey {
                out.extend_from_slice(&expiry.map_or(-1, |expiry| expiry as i64).to_le_bytes());
            }
        }
        Some(reader.offset())
    }
}

/// Encodes a count with a fixed width, so that it can be corrected in place.
pub(super) fn count_bytes(count: u64) -> Vec<u8> {
    [&[LENGTH_64][..], &count.to_be_bytes()].concat()
}

/// A snapshot has no compressed strings, so none may expand.
fn skip_string(reader: &mut Reader<'_>) -> Option<()> {
    read_string(reader, 0).ok().map(drop)
}

#[cfg(test)]
mod tests {
    use super::{FieldTtls, HashConverter, count_bytes};

    #[test]
    fn hashes_are_converted_wherever_they_are_cut() {
        let hash = [&1000_u64.to_le_bytes()[..], b"\x02\x06\x01a\xc0\x01\0\x01b\x02xy"].concat();
        let valkey = [b"\x01a\xc0\x01", &1005_i64.to_le_bytes()[..], b"\x01b\x02xy", &[0xff; 8]].concat();
        for (choice, expected) in [(FieldTtls::Valkey, &valkey[..]), (FieldTtls::Drop, b"\x01a\xc0\x01\x01b\x02xy")] {
            for size in 1..=hash.len() {
                let (mut converter, mut out) = (HashConverter::new(choice, 1004).unwrap(), Vec::new());
                for piece in hash.chunks(size) {
                    assert!(!converter.is_complete());
                    converter.push(piece, &mut out);
                }
                assert!(converter.is_complete());
                assert_eq!(out, [&count_bytes(2), expected].concat());
            }
        }
    }
}
