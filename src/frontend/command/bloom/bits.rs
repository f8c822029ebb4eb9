//! Tests and sets the bits of items. These are the bits that Redis or Valkey uses, so filters can move in both directions.

use std::borrow::Cow;
use std::collections::BTreeMap;

use annulus_kv::replica::{Draft, Inputs, MAX_TXN_BYTES, StringView};
use annulus_model::collection::string::CHUNK_BYTES;

use crate::command::bloom::layout::{Filter, Layer};
use crate::command::bloom::valkey;
use crate::command::hyperloglog::murmur;

const SEED: u64 = 0xc6a4_a793_5bd1_e995;
/// What it costs to look at a bit, and to change one.
const PROBE_STEPS: usize = 16;
const CHANGE_STEPS: usize = 128;
/// What it costs to read a chunk, and to write it, unless the string is stored whole.
const CHUNK_READ_STEPS: usize = 1024;
const CHUNK_WRITE_STEPS: usize = 2048;
/// A chunk with more changed bytes is written, and replicated, as one range.
const MAX_SINGLE_BYTES: usize = 16;

/// What became of an item that was to be added.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Insertion {
    Added,
    /// All its bits were set in some layer.
    Present,
    /// The filter is full and does not scale.
    Full,
    /// Another layer would not fit.
    TooLarge,
}

/// The two hashes from which all bits of an item follow.
#[derive(Clone, Copy)]
enum ItemHash {
    Redis([u64; 2]),
    Valkey([u64; 2]),
}

impl ItemHash {
    fn of(item: &[u8], filter: &Filter) -> ItemHash {
        if let Some(seeded) = &filter.seeded {
            return ItemHash::Valkey(seeded.hashes(item));
        }
        let first = murmur(item, SEED);
        ItemHash::Redis([first, murmur(item, first)])
    }

    fn probe(self, index: u64) -> u64 {
        match self {
            ItemHash::Redis([first, second]) => first.wrapping_add(index.wrapping_mul(second)),
            ItemHash::Valkey(hashes) => valkey::probe(hashes, index),
        }
    }

    /// The offset and the mask of each of its bits in a layer that starts at `start`.
    fn bits(self, layer: &Layer, start: usize) -> impl Iterator<Item = (usize, u8)> + use<> {
        let used_bits = layer.used_bits();
        let bits = (0..u64::from(layer.hashes)).map(move |index| self.probe(index) % used_bits);
        bits.map(move |bit| (start + (bit / 8) as usize, 1 << (bit % 8)))
    }
}

/// A filter during one command. Each chunk is read once.
pub(super) struct OpenFilter<'a> {
    pub(super) filter: Filter,
    string: StringView<'a>,
    inputs: &'a Inputs<'a>,
    /// Where the stored bits end. Those of new layers are zero.
    stored_end: usize,
    chunks: BTreeMap<usize, Chunk<'a>>,
    changed_chunks: usize,
    /// Whether a chunk could not be read. The command then runs again, so it goes on only to ask for all that it needs.
    is_incomplete: bool,
}

struct Chunk<'a> {
    bytes: Cow<'a, [u8]>,
    changed: Vec<usize>,
}

impl<'a> OpenFilter<'a> {
    /// Opens `filter`, which is stored in `string` unless that is empty.
    pub(super) fn new(filter: Filter, string: StringView<'a>, inputs: &'a Inputs<'a>) -> OpenFilter<'a> {
        let stored_end = filter.end_of_bits().min(string.len);
        OpenFilter {
            filter,
            string,
            inputs,
            stored_end,
            chunks: BTreeMap::new(),
            changed_chunks: 0,
            is_incomplete: false,
        }
    }

    fn chunk(&mut self, offset: usize) -> &mut Chunk<'a> {
        let start = offset - offset % CHUNK_BYTES;
        self.chunks.entry(start).or_insert_with(|| {
            let stored = start..self.stored_end.min(start + CHUNK_BYTES);
            let bytes = if stored.is_empty() { Cow::default() } else { self.string.slice(stored.clone()) };
            self.is_incomplete |= bytes.len() < stored.len();
            spend_on_chunk(self.inputs, CHUNK_READ_STEPS);
            // No limit on reads counts the chunks that were never written.
            let bytes = if bytes.iter().all(|byte| *byte == 0) { Cow::default() } else { bytes };
            Chunk { bytes, changed: Vec::new() }
        })
    }

    fn is_set(&mut self, offset: usize, mask: u8) -> bool {
        self.chunk(offset).bytes.get(offset % CHUNK_BYTES).is_some_and(|byte| byte & mask != 0)
    }

    fn set(&mut self, offset: usize, mask: u8) {
        let chunk = self.chunk(offset);
        let bytes = chunk.bytes.to_mut();
        let at = offset % CHUNK_BYTES;
        bytes.resize(bytes.len().max(at + 1), 0);
        if bytes[at] & mask == 0 {
            bytes[at] |= mask;
            chunk.changed.push(at);
            if chunk.changed.len() == 1 {
                self.changed_chunks += 1;
                spend_on_chunk(self.inputs, CHUNK_WRITE_STEPS);
            }
        }
    }

    /// Whether `item` may have been added.
    pub(super) fn contains(&mut self, item: &[u8]) -> bool {
        self.inputs.spend_steps(item.len()) && self.contains_hash(ItemHash::of(item, &self.filter))
    }

    fn contains_hash(&mut self, hash: ItemHash) -> bool {
        let mut end = self.filter.end_of_bits();
        // The newest layer has the most items.
        for index in (0..self.filter.layers.len()).rev() {
            let layer = self.filter.layers[index];
            end -= layer.bytes as usize;
            if !self.inputs.spend_steps(layer.hashes as usize * PROBE_STEPS) {
                return false;
            }
            let has_all = hash.bits(&layer, end).all(|(offset, mask)| self.is_set(offset, mask) || self.is_incomplete);
            if has_all && !self.is_incomplete {
                return true;
            }
        }
        false
    }

    /// Adds `item`, and a layer if the last one is full. The string may grow to `max_bytes`.
    pub(super) fn insert(&mut self, item: &[u8], max_bytes: usize) -> Insertion {
        let hash = ItemHash::of(item, &self.filter);
        if !self.inputs.spend_steps(item.len()) || self.contains_hash(hash) {
            return Insertion::Present;
        }
        if self.filter.layers.last().is_some_and(|last| last.items >= last.capacity) {
            if !self.filter.is_scaling() {
                return Insertion::Full;
            }
            match self.filter.expanded().filter(|filter| filter.stored_bytes() <= max_bytes) {
                Some(filter) => self.filter = filter,
                None => return Insertion::TooLarge,
            }
        }
        let end = self.filter.end_of_bits();
        let layer = self.filter.layers.last_mut().expect("a filter has a layer");
        layer.items += 1;
        self.filter.items = self.filter.items.saturating_add(1);
        self.inputs.spend_steps(layer.hashes as usize * CHANGE_STEPS);
        hash.bits(layer, end - layer.bytes as usize).for_each(|(offset, mask)| self.set(offset, mask));
        Insertion::Added
    }

    /// Whether the changed chunks are more than a command can store.
    pub(super) fn has_too_many_changes(&self) -> bool {
        self.changed_chunks > MAX_TXN_BYTES / CHUNK_BYTES
    }

    /// Writes what has changed. Bits that are still zero are left out, so a new filter takes no space for them.
    pub(super) fn write(self, draft: &mut Draft<'_>) {
        let OpenFilter { filter, string, stored_end, .. } = self;
        let end = filter.end_of_bits();
        if string.len == 0 {
            draft.overwrite(string, 0, filter.marker());
        } else if end > stored_end {
            draft.overwrite(string, stored_end, &vec![0; string.len - stored_end]);
        }
        // Before the bits, so that the string grows only once.
        draft.overwrite(string, end, &filter.trailer());
        for (start, Chunk { bytes, mut changed }) in self.chunks {
            changed.sort_unstable();
            match changed[..] {
                [first, .., last] if changed.len() > MAX_SINGLE_BYTES => {
                    draft.overwrite(string, start + first, &bytes[first..=last]);
                }
                _ => changed.into_iter().for_each(|at| draft.overwrite(string, start + at, &bytes[at..=at])),
            }
        }
    }
}

fn spend_on_chunk(inputs: &Inputs<'_>, steps: usize) {
    if inputs.string_chunks.is_some() {
        inputs.spend_steps(steps);
    }
}
