//! Maps a record to its bucket in the engine's counts of keys with a TTL.
//!
//! The bucket depends only on the version's expiry and write time, so a change updates the same counters on every node
//! and in every recovery. Expiries within 48 hours of the write are counted per hour, those within 60 days per day, and
//! later ones together. Hours and days are numbered modulo [`WINDOW`]. Only the sum is used, but all releases store these buckets.

use annulus_model::causality::EarliestExpiry;
use annulus_storage::Bucket;

const HOUR_MS: u64 = 3_600_000;
const DAY_MS: u64 = 24 * HOUR_MS;
/// Expiries up to this many hours after the write are counted per hour.
const HOURS: u64 = 48;
/// Expiries up to this many days after the write are counted per day.
const DAYS: u64 = 60;
/// Number of distinct hour buckets (341 days) and day buckets (22 years).
const WINDOW: u64 = 8192;
const FIRST_HOUR: u64 = 1;
const FIRST_DAY: u64 = FIRST_HOUR + WINDOW;
const FAR: u64 = FIRST_DAY + WINDOW;

const _: () = assert!(FAR <= u16::MAX as u64, "buckets are numbered in 16 bits");

/// Returns the bucket of a record whose earliest expiry is `expiry`, or bucket 0 if it does not expire.
#[inline]
#[must_use]
pub(crate) fn bucket_of(expiry: Option<EarliestExpiry>) -> Bucket {
    let Some(expiry) = expiry else { return Bucket(0) };
    let ahead = expiry.at_ms.saturating_sub(expiry.written.wall_ms());
    let number = if ahead < HOURS * HOUR_MS {
        FIRST_HOUR + expiry.at_ms / HOUR_MS % WINDOW
    } else if ahead < DAYS * DAY_MS {
        FIRST_DAY + expiry.at_ms / DAY_MS % WINDOW
    } else {
        FAR
    };
    Bucket(number as u16)
}

#[cfg(test)]
mod tests {
    use annulus_model::causality::{EarliestExpiry, Time};
    use annulus_storage::Bucket;

    use super::{DAY_MS, HOUR_MS, bucket_of};

    const NOW: u64 = 1_800_000_000_000;

    #[test]
    fn buckets_keep_their_numbers() {
        assert_eq!(bucket_of(None), Bucket(0));
        for (ahead, number) in [(0, 289), (47 * HOUR_MS, 336), (3 * DAY_MS, 12_645), (60 * DAY_MS, 16_385)] {
            let expiry = EarliestExpiry { at_ms: NOW + ahead, written: Time::from_ms(NOW) };
            assert_eq!(bucket_of(Some(expiry)), Bucket(number), "{ahead}");
        }
    }
}
