//! How a Bloom filter is stored in a string. It is a series of layers, each larger and more exact than the one before.
//!
//! ```text
//! marker | the bits of each layer | a description of each layer | seed, only in a filter of Valkey | summary
//! description   bytes u64 | bits u64 | items u64 | error rate f64 | bits per item f64 | hashes u32 | capacity u64 | power u8
//! seed          32 bytes | tightening f64
//! summary       items u64 | layers u32 | options u32 | expansion u32
//! ```
//!
//! The descriptions are at the end, so that a new layer moves no bits. They and the summary are encoded as in BF.SCANDUMP.
//!
//! Invariant: string commands can change any byte, so a filter is validated whenever it is read.

use std::f64::consts::LN_2;
use std::ops::Range;

use annulus_base::codec::Reader;
use annulus_model::collection::string::MAX_STRING_BYTES;

use crate::command::bloom::valkey::{self, Seeded};

/// The first bytes of a string that is a filter of Redis.
pub const MARKER: &[u8] = b"\xffBLOOM\x00\x01";
/// Those of a filter of Valkey.
pub const VALKEY_MARKER: &[u8] = b"\xffBLOOM\x01\x01";
const DESCRIPTION_BYTES: usize = 53;
const SUMMARY_BYTES: usize = 20;

/// The options of all filters that Redis has created since RedisBloom 2.0: sizes that are no power of two, and hashes of 64 bits.
const DEFAULT_OPTIONS: u32 = 1 | WIDE_HASHES;
const WIDE_HASHES: u32 = 4;
const NON_SCALING: u32 = 8;
/// Marks a filter of Valkey. Redis has no such option.
const SEEDED: u32 = 1 << 16;
/// The error rate halves with each layer, so a double allows no more layers, and needs no more hashes.
pub(in crate::command) const MAX_LAYERS: usize = 1100;
const MAX_HASHES: u32 = 1100;

/// Everything about a filter except its bits.
#[derive(Clone, Debug, PartialEq)]
pub(in crate::command) struct Filter {
    pub(in crate::command) items: u64,
    pub(in crate::command) options: u32,
    /// The factor between the capacities of two layers.
    pub(in crate::command) expansion: u32,
    pub(in crate::command) layers: Vec<Layer>,
    pub(in crate::command) seeded: Option<Seeded>,
}

/// One array of bits.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(in crate::command) struct Layer {
    pub(in crate::command) bytes: u64,
    pub(in crate::command) bits: u64,
    pub(in crate::command) items: u64,
    pub(in crate::command) error_rate: f64,
    pub(in crate::command) bits_per_item: f64,
    pub(in crate::command) hashes: u32,
    pub(in crate::command) capacity: u64,
    /// If it is not 0, only 2 to this power of the bits are used.
    pub(in crate::command) power: u8,
}

impl Layer {
    /// Returns a layer as Redis would make it, which may be invalid.
    fn new(capacity: u64, error_rate: f64) -> Option<Layer> {
        // The square of ln 2, rounded as in Redis.
        let bits_per_item = -error_rate.ln() / 0.480_453_013_918_201;
        let bits = ((capacity as f64 * bits_per_item) as u64).max(1).checked_next_multiple_of(64)?;
        let hashes = (LN_2 * bits_per_item).ceil() as u32;
        Some(Layer { bytes: bits / 8, bits, items: 0, error_rate, bits_per_item, hashes, capacity, power: 0 })
    }

    fn is_valid(&self) -> bool {
        self.bytes <= MAX_STRING_BYTES as u64
            && self.power < 64
            && (1..=self.bytes * 8).contains(&self.used_bits())
            && (1..=MAX_HASHES).contains(&self.hashes)
            && self.error_rate > 0.0
            && self.error_rate < 1.0
            && (1..=i64::MAX as u64 / MAX_LAYERS as u64).contains(&self.capacity)
    }

    pub(super) fn used_bits(&self) -> u64 {
        if self.power > 0 { 1 << self.power } else { self.bits }
    }

    fn read(reader: &mut Reader<'_>) -> Option<Layer> {
        Some(Layer {
            bytes: reader.u64().ok()?,
            bits: reader.u64().ok()?,
            items: reader.u64().ok()?,
            error_rate: f64::from_bits(reader.u64().ok()?),
            bits_per_item: f64::from_bits(reader.u64().ok()?),
            hashes: u32::from_le_bytes(reader.array().ok()?),
            capacity: reader.u64().ok()?,
            power: reader.u8().ok()?,
        })
    }

    fn put(&self, out: &mut Vec<u8>) {
        let numbers = [self.bytes, self.bits, self.items, self.error_rate.to_bits(), self.bits_per_item.to_bits()];
        out.extend(numbers.into_iter().flat_map(u64::to_le_bytes));
        out.extend(self.hashes.to_le_bytes());
        out.extend(self.capacity.to_le_bytes());
        out.push(self.power);
    }
}

impl Filter {
    /// Returns an empty filter, or `None` if it would not fit a string.
    pub(in crate::command) fn new(capacity: u64, error_rate: f64, expansion: u32, is_scaling: bool) -> Option<Filter> {
        // The rates of all layers add up to at most the rate of the filter.
        let layer = Layer::new(capacity, if is_scaling { error_rate / 2.0 } else { error_rate })?;
        let options = if is_scaling { DEFAULT_OPTIONS } else { DEFAULT_OPTIONS | NON_SCALING };
        Filter { items: 0, options, expansion, layers: vec![layer], seeded: None }.validated()
    }

    /// Returns a filter of Valkey, if it is valid. With an `expansion` of 0 it does not scale.
    pub(in crate::command) fn of_valkey(seeded: Seeded, expansion: u32, layers: Vec<Layer>) -> Option<Filter> {
        let items = layers.iter().try_fold(0_u64, |sum, layer| sum.checked_add(layer.items))?;
        let options = DEFAULT_OPTIONS | SEEDED | if expansion == 0 { NON_SCALING } else { 0 };
        Filter { items, options, expansion, layers, seeded: Some(seeded) }.validated()
    }

    /// Returns it with another layer, or `None` if that would not fit a string.
    pub(in crate::command) fn expanded(&self) -> Option<Filter> {
        let last = self.layers.last()?;
        let capacity = last.capacity.checked_mul(self.expansion.into())?;
        let mut filter = self.clone();
        filter.layers.push(match self.seeded {
            Some(seeded) => {
                valkey::new_layer(capacity, seeded.error_rate(self.layers[0].error_rate, self.layers.len()))?
            }
            None => Layer::new(capacity, last.error_rate / 2.0)?,
        });
        filter.validated()
    }

    /// Returns it if commands can work with it.
    pub(in crate::command) fn validated(self) -> Option<Filter> {
        let is_valid = self.options & WIDE_HASHES != 0
            && (self.options & SEEDED != 0) == self.seeded.is_some()
            && self.seeded.is_none_or(|seeded| seeded.tightening > 0.0 && seeded.tightening < 1.0)
            && (1..=MAX_LAYERS).contains(&self.layers.len())
            && self.layers.iter().all(Layer::is_valid)
            && self.stored_bytes() <= MAX_STRING_BYTES;
        is_valid.then_some(self)
    }

    pub(in crate::command) fn marker(&self) -> &'static [u8] {
        if self.seeded.is_some() { VALKEY_MARKER } else { MARKER }
    }

    pub(super) fn is_scaling(&self) -> bool {
        self.options & NON_SCALING == 0
    }

    /// Each layer, with the place of its bits in the string.
    pub(in crate::command) fn placed_layers(&self) -> impl Iterator<Item = (&Layer, Range<usize>)> {
        self.layers.iter().scan(MARKER.len(), |offset, layer| {
            let start = *offset;
            *offset += layer.bytes as usize;
            Some((layer, start..*offset))
        })
    }

    /// Where the descriptions start.
    pub(in crate::command) fn end_of_bits(&self) -> usize {
        MARKER.len() + self.layers.iter().map(|layer| layer.bytes as usize).sum::<usize>()
    }

    /// The length of the string.
    pub(in crate::command) fn stored_bytes(&self) -> usize {
        self.end_of_bits() + description_bytes(self.layers.len(), self.seeded.is_some()) + SUMMARY_BYTES
    }

    /// Reads a string of `len` bytes through `slice`. Returns `None` unless it is a filter.
    pub(in crate::command) fn read<B: AsRef<[u8]>>(
        len: usize,
        mut slice: impl FnMut(Range<usize>) -> B,
    ) -> Option<Filter> {
        let summary_start = len.checked_sub(SUMMARY_BYTES)?;
        // Both are read before either is used, so that their chunks are fetched together.
        let marker = slice(0..MARKER.len());
        let summary = slice(summary_start..len);
        if ![MARKER, VALKEY_MARKER].contains(&marker.as_ref()) {
            return None;
        }
        let count = u32::from_le_bytes(*summary.as_ref().get(8..)?.first_chunk()?) as usize;
        let start =
            summary_start.checked_sub(description_bytes(count.min(MAX_LAYERS), marker.as_ref() == VALKEY_MARKER))?;
        let filter = Filter::decode(summary.as_ref(), slice(start..summary_start).as_ref())?;
        (filter.stored_bytes() == len && filter.marker() == marker.as_ref()).then_some(filter)
    }

    /// Like [`Filter::read`], for a whole string.
    pub(in crate::command) fn of_string(string: &[u8]) -> Option<Filter> {
        Filter::read(string.len(), |range| &string[range])
    }

    /// Decodes the first chunk of BF.SCANDUMP.
    pub(in crate::command) fn from_dump_header(header: &[u8]) -> Option<Filter> {
        let (summary, descriptions) = header.split_at_checked(SUMMARY_BYTES)?;
        Filter::decode(summary, descriptions)
    }

    fn decode(summary: &[u8], descriptions: &[u8]) -> Option<Filter> {
        let mut summary = Reader::new(summary);
        let items = summary.u64().ok()?;
        let mut number = || summary.array().ok().map(u32::from_le_bytes);
        let [count, options, expansion] = [number()?, number()?, number()?];
        let is_seeded = options & SEEDED != 0;
        if count as usize > MAX_LAYERS || descriptions.len() != description_bytes(count as usize, is_seeded) {
            return None;
        }
        let mut descriptions = Reader::new(descriptions);
        let layers = (0..count).map(|_| Layer::read(&mut descriptions)).collect::<Option<_>>()?;
        Filter { items, options, expansion, layers, seeded: Seeded::read(&mut descriptions) }.validated()
    }

    /// The end of the string: the descriptions and the summary.
    pub(in crate::command) fn trailer(&self) -> Vec<u8> {
        let mut out = Vec::with_capacity(description_bytes(self.layers.len(), true) + SUMMARY_BYTES);
        self.layers.iter().for_each(|layer| layer.put(&mut out));
        if let Some(seeded) = &self.seeded {
            seeded.put(&mut out);
        }
        out.extend(self.items.to_le_bytes());
        out.extend([self.layers.len() as u32, self.options, self.expansion].into_iter().flat_map(u32::to_le_bytes));
        out
    }

    /// The first chunk of BF.SCANDUMP.
    pub(in crate::command) fn dump_header(&self) -> Vec<u8> {
        let mut header = self.trailer();
        header.rotate_right(SUMMARY_BYTES);
        header
    }
}

/// The bytes between the bits and the summary.
fn description_bytes(layers: usize, is_seeded: bool) -> usize {
    layers * DESCRIPTION_BYTES + if is_seeded { Seeded::BYTES } else { 0 }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::{any, proptest};
    use proptest::test_runner::{Config, RngSeed};

    use super::{Filter, MARKER};

    #[test]
    fn layers_have_the_sizes_of_redis() {
        let sizes = |filter: &Filter| Vec::from_iter(filter.layers.iter().map(|it| (it.capacity, it.bytes, it.hashes)));
        let scaling = Filter::new(100, 0.01, 2, true).unwrap();
        assert_eq!(sizes(&scaling.expanded().unwrap()), [(100, 144, 8), (200, 312, 9)]);
        assert_eq!(sizes(&Filter::new(100, 0.01, 2, false).unwrap()), [(100, 120, 7)]);
        assert_eq!(Filter::new(u64::MAX, 0.01, 2, true), None);
        assert_eq!(Filter::new(500_000_000, 0.01, 2, true), None);
    }

    proptest! {
        #![proptest_config(Config { cases: 2000, rng_seed: RngSeed::Fixed(1), ..Config::default() })]

        #[test]
        fn changed_descriptions_are_refused_or_stay_within_the_string(from_end in 1..=126_usize, byte in any::<u8>()) {
            let filter = Filter::new(10, 0.01, 2, true).unwrap().expanded().unwrap();
            assert_eq!(Filter::from_dump_header(&filter.dump_header()).as_ref(), Some(&filter));
            let mut string = MARKER.to_vec();
            string.resize(filter.end_of_bits(), 0);
            string.extend(filter.trailer());
            let at = string.len() - from_end;
            string[at] = byte;
            if let Some(changed) = Filter::of_string(&string) {
                assert_eq!(changed.trailer(), string[changed.end_of_bits()..]);
                assert!(changed.placed_layers().all(|(layer, place)| layer.used_bits() <= 8 * place.len() as u64));
            }
        }
    }
}
