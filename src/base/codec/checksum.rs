//! CRC-64 with Redis's polynomial (Jones, reflected), with two seeds.
//!
//! Everything Annulus stores or sends is seeded with all ones ([`crc64()`], [`Crc64`]): with Redis's seed of zero, any run of
//! zero bytes has the checksum zero, so a block that the device zeroed would pass. [`crc64_redis`] keeps the zero seed for
//! output that must equal Redis's byte for byte (`DUMP`).
//!
//! They use `crc-fast` (carry-less multiplication where the CPU has it), except for a streamed `DUMP`, which uses `crc64`.
//! The tests compare the two.

use crc_fast::{CrcAlgorithm, Digest};

/// The initial state for everything except `DUMP`.
const SEED: u64 = !0;

/// CRC-64 of `bytes`, seeded with all ones.
// Not `#[inline]`: each calling crate would compile its own copy of the vector code, unoptimised in a debug build.
#[must_use]
pub fn crc64(bytes: &[u8]) -> u64 {
    let mut digest = Digest::new_with_init_state(CrcAlgorithm::Crc64Redis, SEED);
    digest.update(bytes);
    digest.finalize()
}

/// CRC-64 of `bytes` exactly as Redis computes it: seeded with zero.
#[must_use]
pub fn crc64_redis(bytes: &[u8]) -> u64 {
    crc_fast::checksum(CrcAlgorithm::Crc64Redis, bytes)
}

/// [`crc64_redis`] of some bytes whose checksum is `checksum`, followed by `bytes`.
#[must_use]
pub fn continue_crc64_redis(checksum: u64, bytes: &[u8]) -> u64 {
    ::crc64::crc64(checksum, bytes)
}

/// An incremental CRC-64, equal to [`crc64()`] of the concatenated pieces.
#[derive(Clone, Debug)]
pub struct Crc64 {
    digest: Digest,
}

impl Crc64 {
    /// Starts a checksum seeded with all ones.
    #[must_use]
    pub fn new() -> Self {
        Crc64 { digest: Digest::new_with_init_state(CrcAlgorithm::Crc64Redis, SEED) }
    }

    /// Starts a checksum with Redis's seed of zero, equal to [`crc64_redis`] of the concatenated pieces.
    #[must_use]
    pub fn redis() -> Self {
        Crc64 { digest: Digest::new(CrcAlgorithm::Crc64Redis) }
    }

    /// Adds the next piece.
    #[inline]
    pub fn update(&mut self, bytes: &[u8]) {
        self.digest.update(bytes);
    }

    /// The checksum of all pieces so far.
    #[must_use]
    pub fn value(&self) -> u64 {
        self.digest.finalize()
    }
}

impl Default for Crc64 {
    fn default() -> Self {
        Crc64::new()
    }
}

#[cfg(test)]
mod tests {
    use super::{Crc64, crc64, crc64_redis};

    fn sample(len: usize) -> Vec<u8> {
        (0..len).map(|index| (index * 131 + index / 7) as u8).collect()
    }

    #[test]
    fn checksums_match_independent_implementation() {
        assert_eq!(crc64_redis(b"123456789"), 0xe9c6_d914_c4b8_d9ca);
        for len in (0..300).chain([1023, 4096, 65_537]) {
            let bytes = sample(len);
            assert_eq!(crc64_redis(&bytes), ::crc64::crc64(0, &bytes), "redis, {len} bytes");
            assert_eq!(crc64(&bytes), ::crc64::crc64(!0, &bytes), "seeded, {len} bytes");
        }
    }

    #[test]
    fn incremental_checksum_equals_whole() {
        let bytes = sample(1000);
        for cut in [0, 1, 7, 8, 63, 64, 500, 999, 1000] {
            let mut crc = Crc64::new();
            crc.update(&bytes[..cut]);
            crc.update(&bytes[cut..]);
            assert_eq!(crc.value(), crc64(&bytes), "cut at {cut}");
            let mut crc = Crc64::redis();
            [&bytes[..cut], &bytes[cut..]].into_iter().for_each(|piece| crc.update(piece));
            assert_eq!(crc.value(), crc64_redis(&bytes), "cut at {cut}");
        }
    }

    #[test]
    fn zeroed_block_has_nonzero_checksum() {
        for len in [0, 1, 8, 16, 512, 4096] {
            let zeros = vec![0; len];
            assert_ne!(crc64(&zeros), 0, "{len} zeros");
            assert_eq!(crc64_redis(&zeros), 0, "the seed of zero is what lets {len} zeros pass");
        }
    }
}
