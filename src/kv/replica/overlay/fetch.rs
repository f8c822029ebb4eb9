//! Decides which chunks to fetch for an attempt that has missed some.
//!
//! A script that pops a queue learns of each chunk only from the one before it, and runs again for every fetch. So a collection that
//! is missed repeatedly is read ahead, by a distance that grows exponentially. A crowd of transactions that pop one queue misses the same
//! chunks, so only the first fetches them.

use std::collections::{BTreeMap, BTreeSet};

use annulus_base::types::NodeNumber;
use annulus_model::causality::RecordView;
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::replica::MAX_TXN_BYTES;
use crate::replica::key::{chunk_key, chunk_number, parse_chunk_key};
use crate::replica::overlay::{ChunkRequest, Overlay, large_versions_hash};

/// One operation may need this many fetches, such as for a bucket and a node of a tree.
const FETCHES_WITHOUT_READ_AHEAD: u32 = 2;
const READ_AHEAD_GROWTH: usize = 4;
/// Buckets are numbered by hash, so their neighbours do not exist. This many misses per existing chunk end the read-ahead.
const MAX_ABSENT_PER_CHUNK: usize = 16;
/// Limits the engine keys that one request reads ahead.
const MAX_READ_AHEAD_KEY_BYTES: usize = 1 << 20;
/// Beyond this size of the overlay, guesses could use up the room that its transactions need.
const MAX_BYTES_FOR_READ_AHEAD: usize = MAX_TXN_BYTES / 2;

/// Chunks of one collection to add to an overlay.
pub(crate) struct ChunkFetch {
    /// The replica to ask, or `None` for the local one.
    pub source: Option<NodeNumber>,
    pub request: ChunkRequest,
    /// Whether no attempt has needed them yet.
    pub is_read_ahead: bool,
}

/// How an attempt gets the chunks that it has missed.
#[derive(Default)]
pub(crate) struct ChunkFetches {
    pub own: Vec<ChunkFetch>,
    /// Wakes the transactions that wait for `own` when it is dropped.
    pub guard: Option<DropGuard>,
    /// The chunks that other transactions are fetching, each with a token for the end of that.
    pub awaited: Vec<(Vec<u8>, CancellationToken)>,
}

impl Overlay {
    /// Groups the `missing` chunks by collection, and adds those to read ahead. `counts` has their transaction's fetches so far,
    /// by engine key.
    pub(crate) fn plan_fetches(
        &mut self,
        missing: BTreeSet<Vec<u8>>,
        counts: &mut BTreeMap<Vec<u8>, u32>,
    ) -> ChunkFetches {
        let mut by_key = BTreeMap::<Vec<u8>, Vec<Vec<u8>>>::new();
        for chunk in missing {
            if let Some((cell, _)) = parse_chunk_key(&chunk) {
                by_key.entry(cell).or_default().push(chunk);
            }
        }
        let mut fetches = Vec::new();
        let mut awaited = Vec::new();
        for (cell, mut chunks) in by_key {
            let Some(key) = self.keys.get(&cell[..]) else { continue };
            let source = key.source;
            let Some(header) = large_versions_hash(&RecordView::decode(&key.record).unwrap_or_default()) else {
                continue;
            };
            let count = counts.entry(cell.clone()).or_default();
            *count += 1;
            chunks.retain(|chunk| {
                self.end_of_fetch(chunk).map(|end| awaited.push((chunk.clone(), end.clone()))).is_none()
            });
            if chunks.is_empty() {
                continue;
            }
            let distance = READ_AHEAD_GROWTH.saturating_pow(count.saturating_sub(FETCHES_WITHOUT_READ_AHEAD));
            let reads_ahead = distance > 1 && self.has_room_to_read_ahead();
            let ahead = if reads_ahead { self.neighbours(&cell, &chunks, distance) } else { Vec::new() };
            if !ahead.is_empty() {
                let request = ChunkRequest { cell: cell.clone(), header, chunks: ahead };
                fetches.push(ChunkFetch { source, request, is_read_ahead: true });
            }
            fetches.push(ChunkFetch { source, request: ChunkRequest { cell, header, chunks }, is_read_ahead: false });
        }
        let end = (!fetches.is_empty()).then(CancellationToken::new);
        if let Some(end) = &end {
            let chunks = fetches.iter().flat_map(|fetch| &fetch.request.chunks);
            self.requested_chunks.extend(chunks.map(|chunk| (chunk.clone(), end.clone())));
        }
        ChunkFetches { own: fetches, guard: end.map(CancellationToken::drop_guard), awaited }
    }

    /// A token for the end of the fetch of `chunk`, if one is running.
    fn end_of_fetch(&self, chunk: &[u8]) -> Option<&CancellationToken> {
        self.requested_chunks.get(chunk).filter(|end| !end.is_cancelled())
    }

    /// Whether the batch has read or written `chunk`.
    pub(crate) fn has_chunk(&self, chunk: &[u8]) -> bool {
        self.batch.cells.contains_key(chunk)
    }

    /// The chunks on both sides of the `missing` ones that nobody has asked for. The missing ones share `distance`.
    fn neighbours(&self, cell: &[u8], missing: &[Vec<u8>], distance: usize) -> Vec<Vec<u8>> {
        let distance = distance.min(self.remaining_misses(cell, missing));
        let mut found = BTreeSet::new();
        for chunk in missing {
            let Some(((_, chunk_set), number)) = parse_chunk_key(chunk).zip(chunk_number(chunk)) else { continue };
            let share = (distance.min(MAX_READ_AHEAD_KEY_BYTES / chunk.len() / 2) / missing.len()) as i64;
            let numbers = number.saturating_sub(share)..=number.saturating_add(share);
            found.extend(numbers.map(|number| chunk_key(cell, chunk_set, number)));
        }
        found.retain(|chunk| {
            missing.binary_search(chunk).is_err() && !self.has_chunk(chunk) && self.end_of_fetch(chunk).is_none()
        });
        Vec::from_iter(found)
    }

    /// How many more absent chunks may be read from the chunk set of the `missing` ones.
    fn remaining_misses(&self, cell: &[u8], missing: &[Vec<u8>]) -> usize {
        let Some((_, chunk_set)) = missing.first().and_then(|chunk| parse_chunk_key(chunk)) else { return 0 };
        let mut existing = 0;
        let mut absent = 0;
        let all = chunk_key(cell, chunk_set, i64::MIN)..=chunk_key(cell, chunk_set, i64::MAX);
        for (_, chunk) in self.batch.cells.range(all) {
            if chunk.is_empty() { absent += 1 } else { existing += 1 }
        }
        (MAX_ABSENT_PER_CHUNK * existing).saturating_sub(absent)
    }

    /// Whether chunks that no attempt has needed yet may be added.
    pub(crate) fn has_room_to_read_ahead(&self) -> bool {
        self.bytes() < MAX_BYTES_FOR_READ_AHEAD
    }
}
