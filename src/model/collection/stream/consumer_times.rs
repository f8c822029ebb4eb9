//! The timestamps of a consumer, in milliseconds since the Unix epoch.
//!
//! ```text
//! both equal   varint seen
//! otherwise    0x80 0x00 | varint seen | varint 0 or active + 1
//! ```

use annulus_base::codec::{Reader, put_varint};

use crate::collection::Unreadable;

/// A padded varint, which `put_varint` never writes.
const BOTH_TIMES: [u8; 2] = [0x80, 0];

/// When a consumer was last seen, and when it was last active.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ConsumerTimes {
    /// The time of its last recorded request.
    pub seen_ms: u64,
    /// When it last read new entries or claimed some, if it ever has.
    pub active_ms: Option<u64>,
}

impl ConsumerTimes {
    /// Returns the times of a consumer whose last request, at `ms`, got entries.
    #[must_use]
    pub fn active_at(ms: u64) -> ConsumerTimes {
        ConsumerTimes { seen_ms: ms, active_ms: Some(ms) }
    }

    pub(super) fn put(self, out: &mut Vec<u8>) {
        if self.active_ms == Some(self.seen_ms) {
            put_varint(out, self.seen_ms);
        } else {
            out.extend_from_slice(&BOTH_TIMES);
            put_varint(out, self.seen_ms);
            put_varint(out, self.active_ms.map_or(0, |ms| ms.wrapping_add(1)));
        }
    }

    pub(super) fn read(reader: &mut Reader<'_>) -> Result<ConsumerTimes, Unreadable> {
        let mut ahead = *reader;
        if ahead.array::<2>().ok() != Some(BOTH_TIMES) {
            return Ok(ConsumerTimes::active_at(reader.varint()?));
        }
        *reader = ahead;
        Ok(ConsumerTimes { seen_ms: reader.varint()?, active_ms: reader.varint()?.checked_sub(1) })
    }
}

#[cfg(test)]
mod tests {
    use annulus_base::codec::Reader;

    use super::ConsumerTimes;

    #[test]
    fn encoding_is_stable() {
        for (seen_ms, active_ms, bytes) in [
            (0, Some(0), &b"\x00"[..]),
            (128, Some(128), b"\x80\x01"),
            (9, None, b"\x80\x00\x09\x00"),
            (9, Some(4), b"\x80\x00\x09\x05"),
        ] {
            let times = ConsumerTimes { seen_ms, active_ms };
            let mut encoded = Vec::new();
            times.put(&mut encoded);
            assert_eq!(encoded, bytes);
            assert_eq!(ConsumerTimes::read(&mut Reader::new(bytes)).ok(), Some(times));
        }
    }
}
