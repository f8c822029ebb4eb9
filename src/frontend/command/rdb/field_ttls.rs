//! Rewrites hashes with field TTLs for the server that will load an export, or to correct deferred expiries.
//!
//! ```text
//! 24, Redis 7.4   first expiry u64 | count | each: expiry as milliseconds after the first + 1, or 0 | field | value
//! 22, Valkey 9    count | each: field | value | expiry i64, or -1
//! 4, no TTLs      count | each: field | value
//! ```

use annulus_base::codec::Reader;

use crate::command::payload::{VALKEY_HASH, put_length, read_len, read_string};
use crate::command::rdb::unfinished_import::real;

/// The type that a snapshot uses for a hash with field TTLs.
pub const REDIS_HASH: u8 = 24;
const PLAIN_HASH: u8 = 4;
/// Starts a length of eight bytes.
const LENGTH_64: u8 = 0x81;
/// The lowest first byte of a string that is encoded as an integer.
const FIRST_INTEGER: u8 = 0xC0;

/// What an export does with field TTLs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FieldTtls {
    Redis,
    Valkey,
    Drop,
}

impl FieldTtls {
    /// Returns the type with which such a hash is written.
    pub(crate) fn hash_type(self) -> u8 {
        match self {
            FieldTtls::Redis => REDIS_HASH,
            FieldTtls::Valkey => VALKEY_HASH,
            FieldTtls::Drop => PLAIN_HASH,
        }
    }
}

/// Converts one hash of type 24 to one of the three types, from pieces that are cut anywhere. Fields that have already
/// expired are left out, since type 4 would make them permanent.
#[derive(Clone)]
pub struct HashConverter {
    output: FieldTtls,
    now_ms: u64,
    /// The fields that were written, and those that were left out.
    counts: (u64, u64),
    /// The count that the output starts with, if the live fields were counted beforehand.
    stated_count: Option<u64>,
    has_live_ttl: bool,
    /// The first expiry and the number of fields still to come, once the header has been read.
    state: Option<(u64, u64)>,
    /// The value of the current field. It may be too long to be buffered.
    value: Option<OpenValue>,
    /// An incomplete header, or the incomplete start of a field.
    pending: Vec<u8>,
}

#[derive(Clone, Copy)]
struct OpenValue {
    bytes_left: u64,
    expiry: Option<u64>,
    is_live: bool,
}

impl HashConverter {
    /// Returns `None` if the hash needs no conversion.
    pub fn new(choice: FieldTtls, now_ms: u64) -> Option<HashConverter> {
        (choice != FieldTtls::Redis).then(|| HashConverter::with_output(choice, now_ms))
    }

    /// Keeps type 24 and all fields, but corrects the expiries that a live import has deferred.
    pub(crate) fn with_real_expiries() -> HashConverter {
        HashConverter::with_output(FieldTtls::Redis, 0)
    }

    /// Returns one that is used only for [`HashConverter::has_live_ttl`] and [`HashConverter::corrected_count`].
    pub(crate) fn for_finding_ttls(now_ms: u64) -> HashConverter {
        HashConverter::with_output(FieldTtls::Drop, now_ms)
    }

    /// Makes the output start with this count, if any, so that it needs no correction.
    pub(super) fn stating(self, stated_count: Option<u64>) -> HashConverter {
        HashConverter { stated_count, ..self }
    }

    fn with_output(output: FieldTtls, now_ms: u64) -> HashConverter {
        HashConverter {
            output,
            now_ms,
            counts: (0, 0),
            stated_count: None,
            has_live_ttl: false,
            state: None,
            value: None,
            pending: Vec::new(),
        }
    }

    /// Takes the next bytes after the type, and appends their conversion to `out`.
    pub fn push(&mut self, bytes: &[u8], out: &mut Vec<u8>) {
        let mut pending = std::mem::take(&mut self.pending);
        pending.extend_from_slice(bytes);
        let mut start = 0;
        while let Some(length) = self.convert_next(&pending[start..], out) {
            start += length;
        }
        pending.drain(..start);
        self.pending = pending;
    }

    pub fn is_complete(&self) -> bool {
        matches!(self.state, Some((_, 0))) && self.value.is_none() && self.pending.is_empty()
    }

    pub fn has_live_field(&self) -> bool {
        self.counts.0 > 0
    }

    /// Returns whether a field that has not expired had a TTL.
    pub(crate) fn has_live_ttl(&self) -> bool {
        self.has_live_ttl
    }

    /// Returns the true number of fields, if none is left or the output starts with another.
    pub(crate) fn corrected_count(&self) -> Option<u64> {
        let (written, expired) = self.counts;
        self.stated_count.map_or(expired > 0, |stated| stated != written || written == 0).then_some(written)
    }

    /// Converts the header or the start of a field if `bytes` has all of it, or else a part of a value. Returns its length.
    fn convert_next(&mut self, bytes: &[u8], out: &mut Vec<u8>) -> Option<usize> {
        if let Some(value) = self.value {
            return self.copy_value(value, bytes, out);
        }
        let mut reader = Reader::new(bytes);
        let Some((first, left)) = self.state else {
            let (first, count) = (reader.u64().ok()?, read_len(&mut reader).ok()?);
            self.state = Some((first, count));
            if self.output == FieldTtls::Redis {
                // The earliest real expiry is not known yet. Counted from 1, each is written as it is.
                out.extend_from_slice(&1_u64.to_le_bytes());
            }
            out.extend_from_slice(&count_bytes(self.stated_count.unwrap_or(count)));
            return Some(reader.offset());
        };
        let (left, after) = (left.checked_sub(1)?, read_len(&mut reader).ok()?);
        let start = reader.offset();
        skip_string(&mut reader)?;
        let bytes_left = if *bytes.get(reader.offset())? >= FIRST_INTEGER {
            skip_string(&mut reader)?;
            0
        } else {
            read_len(&mut reader).ok()?
        };
        self.state = Some((first, left));
        let expiry = after.checked_sub(1).map(|after| first.saturating_add(after));
        let is_live = expiry.is_none_or(|expiry| expiry > self.now_ms);
        self.value = Some(OpenValue { bytes_left, expiry, is_live });
        if is_live {
            self.counts.0 += 1;
            self.has_live_ttl |= expiry.is_some();
            if self.output == FieldTtls::Redis {
                put_length(expiry.map_or(0, |expiry| real(expiry as i64) as u64), out);
            }
            out.extend_from_slice(&bytes[start..reader.offset()]);
        } else {
            self.counts.1 += 1;
        }
        Some(reader.offset())
    }

    fn copy_value(&mut self, value: OpenValue, bytes: &[u8], out: &mut Vec<u8>) -> Option<usize> {
        let count = value.bytes_left.min(bytes.len() as u64) as usize;
        let bytes_left = value.bytes_left - count as u64;
        self.value = (bytes_left > 0).then_some(OpenValue { bytes_left, ..value });
        if value.is_live {
            out.extend_from_slice(&bytes[..count]);
            if bytes_left == 0 && self.output == FieldTtls::Valkey {
                out.extend_from_slice(&value.expiry.map_or(-1, |expiry| expiry as i64).to_le_bytes());
            }
        }
        (count > 0 || bytes_left == 0).then_some(count)
    }
}

/// Encodes a count with a fixed width, so that it can be corrected in place.
pub(crate) fn count_bytes(count: u64) -> Vec<u8> {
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

    #[test]
    fn values_are_not_buffered() {
        let (mut converter, mut out) = (HashConverter::for_finding_ttls(0), Vec::new());
        converter.push(b"\x01\0\0\0\0\0\0\0\x01\0\x01f\x04ab", &mut out);
        assert!(out.ends_with(b"\x01f\x04ab") && !converter.is_complete());
        converter.push(b"cd", &mut out);
        assert!(out.ends_with(b"\x04abcd") && converter.is_complete());
    }
}
