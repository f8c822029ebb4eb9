//! Samples of the keys that may be evicted.
//!
//! A sample consists of runs of adjacent keys, which are cheap to read and, because keys are ordered by hash, unrelated.
//! A partition is picked in proportion to its keys, so that a single-slot database is sampled like any other. Each run
//! continues where the partition's last one ended, so no key is examined twice before the others have been.

use annulus_base::types::{DATABASES, Database, PartitionId, ValueKind};
use annulus_model::causality::{Time, Version};
use annulus_model::collection;
use annulus_storage::{ScanLimit, ScanRange};

use crate::replica::Replica;
use crate::replica::cell_op::view;
use crate::replica::eviction::{IMPORT_CHECKPOINT_KEY, RESTORE_MARKER_KEY, record_size};
use crate::replica::key::{HEAD_BYTES, decode_key, skip_chunks};

/// The keys in one run.
const RUN_KEYS: usize = 64;
const PAGE: ScanLimit = ScanLimit { entries: 128, bytes: 256 << 10 };
/// A sample ends early after this many entries, most of which are then tombstones or keys without a TTL.
const MAX_ENTRIES: usize = 1 << 18;
/// It also ends after this many bytes; after an eighth of them if it has [`MIN_KEYS`].
const MAX_BYTES: usize = 256 << 20;
const MIN_KEYS: usize = 16;

/// A key as it was when it was sampled.
#[derive(Debug)]
pub(crate) struct SampledKey {
    pub database: Database,
    pub key: Vec<u8>,
    /// What it counts for against the limit.
    pub bytes: u64,
    /// The time of its visible version, which every write changes.
    pub written: Time,
    /// When its last value expires, if all have a TTL. Eviction deletes every sibling.
    pub expiry: Option<u64>,
    pub is_expired: bool,
}

/// The result of sampling.
#[derive(Debug, Default)]
pub(crate) struct Sample {
    pub keys: Vec<SampledKey>,
    /// How many keys the policy allows to be evicted on this node.
    pub candidates: u64,
    /// The time of the sample, as in versions and expiries.
    pub at_ms: u64,
    read_entries: usize,
    read_bytes: usize,
}

impl Sample {
    fn has_read_enough(&self) -> bool {
        let max_bytes = if self.keys.len() >= MIN_KEYS { MAX_BYTES / 8 } else { MAX_BYTES };
        self.read_entries >= MAX_ENTRIES || self.read_bytes >= max_bytes
    }
}

/// For each partition, the slot, database and hash at which its next run starts, as one number.
#[derive(Debug, Default)]
pub(crate) struct SampleCursors(Vec<u64>);

impl Replica {
    /// Samples about `count` keys, or only keys with a TTL if `is_volatile`. Blocks on disk, so call it only on the
    /// blocking pool.
    pub(crate) fn sample(&self, cursors: &mut SampleCursors, count: usize, is_volatile: bool) -> Sample {
        cursors.0.resize(usize::from(self.options.layout.partitions()), 0);
        let mut sample = Sample { at_ms: self.clock.expiry_time(self.clock.now()).own_ms(), ..Sample::default() };
        let mut runs: Vec<(PartitionId, u64)> = Vec::new();
        for partition in self.owned_partitions() {
            let (all, expiring) = self.engine.client_keys(partition);
            let keys = if is_volatile { expiring } else { all };
            sample.candidates += keys;
            runs.extend((keys > 0).then_some((partition, keys.div_ceil(RUN_KEYS as u64))));
        }
        let mut total: u64 = runs.iter().map(|(_, runs)| runs).sum();
        while total > 0 && sample.keys.len() < count && !sample.has_read_enough() {
            let mut rest = self.random.next_u64() % total;
            let is_picked =
                |(_, runs): &&mut (PartitionId, u64)| rest.checked_sub(*runs).map(|less| rest = less).is_none();
            let Some((partition, left)) = runs.iter_mut().find(is_picked) else { break };
            let cursor = &mut cursors.0[usize::from(partition.0)];
            self.sample_run(*partition, cursor, is_volatile, &mut sample);
            // A partition that starts over could yield the same keys again.
            let used = if *cursor == 0 { *left } else { 1 };
            *left -= used;
            total -= used;
        }
        sample
    }

    /// Adds the next run of a partition to `sample`. The cursor is zero afterwards if the run reached the end.
    fn sample_run(&self, partition: PartitionId, cursor: &mut u64, is_volatile: bool, sample: &mut Sample) {
        let layout = self.options.layout;
        let first_slot = layout.first_slot(partition).0;
        let to = (first_slot + layout.slots_per_partition()).to_be_bytes().to_vec();
        *cursor = position_of(&first_slot.to_be_bytes()).max(*cursor);
        let wanted = sample.keys.len() + RUN_KEYS;
        while sample.keys.len() < wanted && !sample.has_read_enough() {
            let range = ScanRange { from: cursor.to_be_bytes()[8 - HEAD_BYTES..].to_vec(), to: to.clone() };
            let page = self.engine.scan_readable(&range, PAGE, &mut |cell, record| {
                sample.read_entries += 1;
                sample.read_bytes += cell.len() + record.len();
                let key = self.sampled_key(cell, record, sample.at_ms);
                sample.keys.extend(key.filter(|key| !is_volatile || key.expiry.is_some()));
            });
            let Some(next) = page.next.map(skip_chunks).filter(|next| *next < to) else {
                *cursor = 0;
                break;
            };
            // Keys of equal hash may fill a whole page.
            *cursor = position_of(&next).max(*cursor + 1);
        }
    }

    /// Describes an entry, if it is a client's key that counts against the limit.
    fn sampled_key(&self, cell: &[u8], record: &[u8], at_ms: u64) -> Option<SampledKey> {
        let cell = decode_key(cell).filter(|cell| cell.database.0 < DATABASES)?;
        let record = view(Some(record), self.flush_time(cell.database)).ok()?;
        let version = record.greatest().filter(|version| !version.is_delete_marker())?;
        let is_exempt = cell.database == Database(0) && [RESTORE_MARKER_KEY, IMPORT_CHECKPOINT_KEY].contains(&cell.key);
        (!is_exempt).then(|| SampledKey {
            database: cell.database,
            key: cell.key.to_vec(),
            bytes: record_size(cell.key, &record),
            written: version.dot.time,
            expiry: record.values().try_fold(0, |latest, value| Some(key_expiry(&value)?.max(latest))),
            is_expired: record.values().all(|value| value.is_expired(at_ms)),
        })
    }
}

/// The TTL of the key itself. The version of a hash also expires with its last field.
fn key_expiry(version: &Version<'_>) -> Option<u64> {
    match version.kind {
        ValueKind::Hash => collection::key_expiry(version.payload, version.expiry),
        ValueKind::String
        | ValueKind::ChunkedString
        | ValueKind::Json
        | ValueKind::List
        | ValueKind::Set
        | ValueKind::SortedSet
        | ValueKind::Stream => version.expiry,
    }
}

/// The first bytes of an engine key as a number, padded with zeros.
fn position_of(cell: &[u8]) -> u64 {
    (0..HEAD_BYTES).fold(0, |position, index| (position << 8) | u64::from(cell.get(index).copied().unwrap_or(0)))
}
