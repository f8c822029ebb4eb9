//! Split-block Bloom filters, with 10.5 bits per key and about 1 % false positives.
//!
//! A false positive wastes a block read, which costs ten times as much as checking all filters. Levels 0 and 1 contain
//! a small share of the keys but most of the runs that a lookup searches, so their filters use 16 bits per key, for one
//! false positive in 800.
//!
//! A filter consists of 32-byte lines. The upper half of a key's hash selects the line, and the lower half one bit in
//! each of its eight words, so a probe takes one cache miss and no division (6 ns). The older format, which is still
//! readable, takes seven lines and seven divisions (60 ns): most of the cost of looking up an absent key.
//!
//! Invariant: a filter is sized for the exact number of its keys. Its bytes start with a tag that identifies the
//! format.
//!
//! Source: Putze, Sanders, Singler, Cache-, Hash- and Space-Efficient Bloom Filters; the factors are those of Apache
//! Parquet's specification. More bits for small levels: Dayan, Athanassoulis, Idreos, Monkey. Older format: Almeida et
//! al., Scalable Bloom Filters (crate growable-bloom-filter).

use std::fmt;

use growable_bloom_filter::GrowableBloom;
use xxhash_rust::xxh3::xxh3_64;

use crate::prefetch::prefetch;
use crate::table::format::{FILTER_GROWABLE, FILTER_KEYS, FILTER_LINES};

/// Deepest level with filters of [`UPPER_BITS`].
const LAST_UPPER_LEVEL: u8 = 1;
/// Bits per key in the small levels that have many runs.
const UPPER_BITS: f64 = 16.0;
/// Bits per key in the deeper levels, which contain most keys.
const DEEP_BITS: f64 = 10.5;
const LINE_BYTES: usize = 32;
/// Memory per filter block besides its bits: its entry in the table's list, and the rest of its last line.
const BLOCK_OVERHEAD_BYTES: u64 = 80;
/// Multipliers that derive each word's bit from the hash.
const FACTORS: [u32; 8] =
    [0x47b6_137b, 0x4497_4d91, 0x8824_ad5b, 0xa2b7_289d, 0x7054_95c7, 0x2df1_424b, 0x9efc_4947, 0x5c6b_fb31];

/// The hash of a key for Bloom filters, computed once per lookup.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct KeyHash(u64);

impl KeyHash {
    #[inline]
    pub(crate) fn of(key: &[u8]) -> Self {
        KeyHash(xxh3_64(key))
    }

    /// A number below `count`.
    #[inline]
    pub(crate) fn index(self, count: u64) -> u64 {
        self.0 % count
    }

    /// The index of the key's line, out of `lines`.
    #[inline]
    fn line(self, lines: usize) -> usize {
        (((self.0 >> 32) * lines as u64) >> 32) as usize
    }

    /// The key's bit in each word of its line.
    #[inline]
    fn bits(self) -> [u32; 8] {
        FACTORS.map(|factor| 1 << ((self.0 as u32).wrapping_mul(factor) >> 27))
    }
}

/// Half a cache line, aligned so that it never straddles two.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[repr(align(32))]
struct Line([u32; 8]);

/// The Bloom filter of one key range of a table.
pub(crate) struct Bloom(Kind);

enum Kind {
    Lines(Box<[Line]>),
    Growable { filter: Box<GrowableBloom>, bytes: usize },
}

impl Bloom {
    /// The memory that the filters of `tables` in `level` take, which have `keys` in all.
    pub(crate) fn memory_for(keys: u64, tables: u64, level: u8) -> u64 {
        Bloom::bits_for(keys, level) / 8 + (keys / FILTER_KEYS as u64 + tables) * BLOCK_OVERHEAD_BYTES
    }

    /// The size in bits of the filters for this many keys in `level`.
    fn bits_for(keys: u64, level: u8) -> u64 {
        (keys as f64 * if level <= LAST_UPPER_LEVEL { UPPER_BITS } else { DEEP_BITS }) as u64
    }

    /// Builds the contents of a filter block for `keys` in a table of `level`.
    pub(crate) fn encode(keys: &[KeyHash], level: u8) -> Vec<u8> {
        let bits = Bloom::bits_for(keys.len() as u64, level) as usize;
        let mut lines = vec![Line::default(); bits.div_ceil(8 * LINE_BYTES).max(1)];
        for key in keys {
            let line = key.line(lines.len());
            lines[line].0.iter_mut().zip(key.bits()).for_each(|(word, bit)| *word |= bit);
        }
        let mut out = Vec::with_capacity(1 + lines.len() * LINE_BYTES);
        out.push(FILTER_LINES);
        lines.iter().flat_map(|line| line.0).for_each(|word| out.extend_from_slice(&word.to_le_bytes()));
        out
    }

    /// Decodes the contents of a filter block.
    ///
    /// # Errors
    /// A description of the corruption.
    pub(crate) fn decode(contents: &[u8]) -> Result<Self, &'static str> {
        match contents.split_first() {
            Some((&FILTER_LINES, rest)) => match rest.as_chunks::<LINE_BYTES>() {
                ([], _) | (_, [_, ..]) => Err("invalid Bloom filter length"),
                (lines, []) => Ok(Bloom(Kind::Lines(lines.iter().map(read_line).collect()))),
            },
            Some((&FILTER_GROWABLE, rest)) => {
                let undecodable = |_| "cannot decode a Bloom filter";
                // The crate panics on a sub-filter with more slices than bits. The sub-filters come first in its
                // encoding.
                let (parts, _) = postcard::take_from_bytes::<Vec<(&[u8], u64)>>(rest).map_err(undecodable)?;
                if parts.iter().any(|(bytes, slices)| bytes.len() as u64 * 8 < *slices) {
                    return Err("Bloom filter has more slices than bits");
                }
                let filter = postcard::from_bytes(rest).map_err(undecodable)?;
                Ok(Bloom(Kind::Growable { filter: Box::new(filter), bytes: contents.len() }))
            }
            _ => Err("unknown Bloom filter type"),
        }
    }

    /// Whether the filter may contain the key; `false` is certain.
    #[inline]
    pub(crate) fn may_contain(&self, key: KeyHash) -> bool {
        match &self.0 {
            Kind::Lines(lines) => lines.get(key.line(lines.len())).is_none_or(|line| {
                let missing = line.0.iter().zip(key.bits()).fold(0, |missing, (word, bit)| missing | (bit & !word));
                missing == 0
            }),
            Kind::Growable { filter, .. } => filter.contains(key.0),
        }
    }

    /// Starts loading what [`Bloom::may_contain`] will read into the CPU cache.
    #[inline]
    pub(crate) fn prefetch(&self, key: KeyHash) {
        if let Kind::Lines(lines) = &self.0 {
            lines.get(key.line(lines.len())).into_iter().for_each(prefetch);
        }
    }

    /// Approximate memory use in bytes.
    pub(crate) fn bytes(&self) -> usize {
        match &self.0 {
            Kind::Lines(lines) => lines.len() * LINE_BYTES,
            Kind::Growable { bytes, .. } => *bytes,
        }
    }
}

fn read_line(bytes: &[u8; LINE_BYTES]) -> Line {
    let mut line = Line::default();
    let (words, _) = bytes.as_chunks::<4>();
    line.0.iter_mut().zip(words).for_each(|(word, bytes)| *word = u32::from_le_bytes(*bytes));
    line
}

impl fmt::Debug for Bloom {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Bloom({} bytes)", self.bytes())
    }
}

#[cfg(test)]
mod tests {
    use annulus_base::codec::any_bytes;

    use super::{Bloom, KeyHash};

    fn check(level: u8, max_bits: u64, max_false_positives: usize) {
        for count in [0u64, 1, 2, 100, 20_000, 65_536] {
            let hash = |key: u64| KeyHash::of(&key.to_be_bytes());
            let keys: Vec<_> = (0..count).map(hash).collect();
            let contents = Bloom::encode(&keys, level);
            assert!(contents.len() as u64 <= 40 + count * max_bits / 8, "{count} keys take {} bytes", contents.len());
            let bloom = Bloom::decode(&contents).expect("just encoded");
            assert!(keys.iter().all(|key| bloom.may_contain(*key)), "every key of {count}");
            let false_positives = (count..count + 20_000).filter(|key| bloom.may_contain(hash(*key))).count();
            assert!(false_positives < max_false_positives, "{false_positives} of 20000 with {count} keys");
        }
    }

    #[test]
    fn filter_has_no_false_negatives_and_few_false_positives() {
        check(0, 16, 50);
        check(1, 16, 50);
        check(2, 11, 300);
    }

    #[test]
    fn malformed_filters_are_rejected() {
        assert!(Bloom::decode(&[]).is_err());
        assert!(Bloom::decode(&[9, 1, 2]).is_err());
        assert!(Bloom::decode(&[1, 2]).is_err());
        assert!(Bloom::decode(&[2]).is_err());
        assert!(Bloom::decode(&[2; 32]).is_err());
        assert!(Bloom::decode(&[2; 33]).is_ok());
    }

    #[test]
    fn arbitrary_bytes_are_rejected_or_queryable() {
        let keys: Vec<_> = (0..50_u64).map(|key| KeyHash::of(&key.to_be_bytes())).collect();
        let mut old = growable_bloom_filter::GrowableBloom::new(0.01, 50);
        for key in 0..50 {
            old.insert(key);
        }
        let old = [vec![super::FILTER_GROWABLE], postcard::to_vec(&old).expect("plain values")].concat();
        any_bytes::check(vec![Bloom::encode(&keys, 0), old], |bytes| {
            if let Ok(bloom) = Bloom::decode(bytes) {
                assert!(keys.iter().filter(|key| bloom.may_contain(**key)).count() <= keys.len());
            }
        });
    }
}
