//! The filters of Valkey, which hash with a seed and size their layers differently. They keep that form, so they can move back.
//!
//! Source: the crate `bloomfilter` 3, which Valkey uses, and with which the tests compare.

use std::f64::consts::LN_2;
use std::hash::Hasher as _;

use annulus_base::codec::Reader;
use siphasher::sip::SipHasher13;

use crate::command::bloom::layout::Layer;

/// The largest prime below 2^64.
const PRIME: u64 = u64::MAX - 58;

/// What a filter of Valkey has besides the fields of one of Redis.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(in crate::command) struct Seeded {
    pub(in crate::command) seed: [u8; 32],
    /// The factor between the error rates of two layers.
    pub(in crate::command) tightening: f64,
}

impl Seeded {
    pub(super) const BYTES: usize = 40;

    pub(super) fn read(reader: &mut Reader<'_>) -> Option<Seeded> {
        Some(Seeded { seed: reader.array().ok()?, tightening: f64::from_bits(reader.u64().ok()?) })
    }

    pub(super) fn put(&self, out: &mut Vec<u8>) {
        out.extend(self.seed);
        out.extend(self.tightening.to_le_bytes());
    }

    /// The error rate of the layer at `index`.
    pub(in crate::command) fn error_rate(&self, first_rate: f64, index: usize) -> f64 {
        first_rate * self.tightening.powi(index as i32)
    }

    pub(super) fn hashes(&self, item: &[u8]) -> [u64; 2] {
        let (keys, _) = self.seed.as_chunks();
        [0, 1].map(|half| {
            let mut hasher = SipHasher13::new_with_key(&keys[half]);
            hasher.write(&(item.len() as u64).to_le_bytes());
            hasher.write(item);
            hasher.finish()
        })
    }
}

/// The number from which an item's bit at `index` follows.
pub(super) fn probe([first, second]: [u64; 2], index: u64) -> u64 {
    match index {
        0 => first,
        1 => second,
        _ => first.wrapping_add(index.wrapping_mul(second)) % PRIME,
    }
}

pub(in crate::command) fn new_layer(capacity: u64, error_rate: f64) -> Option<Layer> {
    let bytes = (capacity as f64 * error_rate.ln() / (-8.0 * LN_2 * LN_2)).ceil() as u64;
    let bits_per_item = bytes.checked_mul(8)? as f64 / capacity as f64;
    Some(layer(bytes, ((bits_per_item * LN_2).round() as u32).max(1), capacity, error_rate))
}

/// Returns an empty layer, which may be invalid.
pub(in crate::command) fn layer(bytes: u64, hashes: u32, capacity: u64, error_rate: f64) -> Layer {
    let bits = bytes * 8;
    Layer {
        bytes,
        bits,
        items: 0,
        error_rate,
        bits_per_item: bits as f64 / capacity as f64,
        hashes,
        capacity,
        power: 0,
    }
}

#[cfg(test)]
mod tests {
    use bloomfilter::Bloom;

    use super::{Seeded, new_layer, probe};

    #[test]
    fn sizes_and_bits_are_those_of_valkeys_library() {
        let seeded = Seeded { seed: std::array::from_fn(|index| index as u8), tightening: 0.5 };
        for (capacity, error_rate) in [(1, 0.9), (100, 0.01), (777, 1e-9), (5000, 0.3)] {
            let mut reference = Bloom::<[u8]>::new_for_fp_rate_with_seed(capacity, error_rate, &seeded.seed).unwrap();
            let layer = new_layer(capacity as u64, error_rate).unwrap();
            assert_eq!((layer.bits, layer.hashes), (reference.len(), reference.number_of_hash_functions()));
            let mut bytes = vec![0_u8; layer.bytes as usize];
            for item in (0..20).map(|len| "x".repeat(len)) {
                reference.set(item.as_bytes());
                for index in 0..layer.hashes {
                    let bit = probe(seeded.hashes(item.as_bytes()), index.into()) % layer.bits;
                    bytes[bit as usize / 8] |= 1 << (bit % 8);
                }
            }
            assert!(reference.as_slice().ends_with(&bytes), "{capacity} {error_rate}");
        }
    }
}
