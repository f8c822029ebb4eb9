//! Test helpers: a small store on the simulated machine, and the format of its records.
//!
//! A record is either empty (a deleted key) or starts with its expiry bucket (u16), so the expected counters can be
//! derived from the records alone.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;

use annulus_base::types::{Database, Lsn, PartitionId, PartitionLayout, Slot};
use annulus_env::sim::SimMachine;
use annulus_storage::{
    Access, Begin, Bucket, CountDelta, Depth, Draft, Durability, Engine, Error, Fetched, Filter, FilterDecision,
    HashDelta, Options, Read, ScanLimit, ScanRange, Transaction, Update, Verdict,
};

/// A store's contents: records by key.
pub(crate) type State = BTreeMap<Vec<u8>, Vec<u8>>;

/// All durability modes. In each of them, a prefix of the WAL survives a crash.
pub(crate) const MODES: [Durability; 3] = [Durability::Sync, Durability::EverySec, Durability::None];

/// Only the start of a record is hashed, so that a compaction filter may change the rest.
pub(crate) const HASHED_BYTES: usize = 64;

pub(crate) struct KeepAll;

impl Filter for KeepAll {
    fn judge(&self, _key: &[u8], _value: &[u8], _depth: Depth) -> FilterDecision {
        FilterDecision::Keep
    }

    fn count(&self, _key: &[u8], value: &[u8]) -> CountDelta {
        note(None, value)
    }
}

/// Options with sizes so small that a few hundred writes exercise every component.
pub(crate) fn options(durability: Durability) -> Options {
    let mut options = Options::new(PathBuf::from("/data"), durability);
    options.layout = PartitionLayout::new(256).unwrap();
    options.memtable_bytes = 4 << 10;
    options.segment_bytes = 8 << 10;
    options.log_buffer_bytes = 2 << 10;
    options.block_bytes = 512;
    options.cache_bytes = 16 << 10;
    options.table_bytes = 4 << 10;
    options.level0_runs = 2;
    options.level1_runs = 2;
    options.fanout = 2;
    options.stop_runs = 6;
    options
}

pub(crate) fn open(machine: &SimMachine, options: &Options) -> Result<Engine, Error> {
    let engine = Engine::open(&machine.env(), options.clone(), Arc::new(KeepAll))?;
    engine.enable_range_hashes();
    Ok(engine)
}

/// Builds key `number`. Keys are spread over a few slots and databases.
pub(crate) fn key(number: u16) -> Vec<u8> {
    let slot = number % 7 * 2_000;
    let database = (number / 7 % 2) as u8;
    let mut key = slot.to_be_bytes().to_vec();
    key.push(database);
    // Some keys share their whole prefix.
    key.extend_from_slice(&(u32::from(number) / 20).to_be_bytes());
    key.extend_from_slice(format!("key-{number}").as_bytes());
    key
}

pub(crate) fn record(bucket: u16, payload: &[u8]) -> Vec<u8> {
    [&bucket.to_le_bytes()[..], payload].concat()
}

fn bucket(record: &[u8]) -> Bucket {
    record.first_chunk().map_or(Bucket(0), |bytes| Bucket(u16::from_le_bytes(*bytes)))
}

/// Returns a record's contribution to its partition's range hash.
pub(crate) fn sum(record: &[u8]) -> u64 {
    record
        .iter()
        .take(HASHED_BYTES)
        .fold(0, |sum: u64, byte| (sum ^ u64::from(*byte)).wrapping_add(1).wrapping_mul(0x9E37_79B9_7F4A_7C15))
}

/// Returns the count delta for replacing `old` with `new`.
pub(crate) fn note(old: Option<&[u8]>, new: &[u8]) -> CountDelta {
    let old = old.unwrap_or(&[]);
    CountDelta {
        keys: i8::from(!new.is_empty()) - i8::from(!old.is_empty()),
        expiry_out: bucket(old),
        expiry_in: bucket(new),
        sum: HashDelta { before: sum(old), after: sum(new) },
    }
}

pub(crate) fn write(new: &[u8]) -> impl FnMut(Option<&[u8]>, &mut Draft<'_>) -> Verdict {
    move |old, draft| {
        draft.value(new.len()).extend_from_slice(new);
        draft.note = note(old, new);
        if new.is_empty() { Verdict::Relieve } else { Verdict::Put }
    }
}

/// Writes a record, running background tasks while the engine is stalled. Returns the write's LSN.
pub(crate) fn put(machine: &SimMachine, engine: &Engine, (key, new): (&[u8], &[u8])) -> Result<Lsn, Error> {
    let mut fetched: Vec<Fetched> = Vec::new();
    loop {
        match engine.update(key, fetched.first(), &mut write(new))? {
            Update::Done(lsn) => return Ok(lsn),
            Update::Cold => fetched = engine.fetch(&mut vec![key.to_vec()])?,
            Update::Stalled => assert!(wait(machine), "a stalled engine has work to do"),
        }
    }
}

/// Runs one background step, or advances the clock if none is due. Returns `false` if none will ever be due.
pub(crate) fn wait(machine: &SimMachine) -> bool {
    if !machine.pool.step() {
        let Some(due) = machine.pool.next_due() else { return false };
        machine.clock.advance(due.saturating_sub(machine.env().clock.monotonic()));
    }
    true
}

pub(crate) fn begin<'a>(machine: &SimMachine, engine: &'a Engine, keys: &[&'a [u8]]) -> Result<Transaction<'a>, Error> {
    let mut fetched = Vec::new();
    loop {
        match engine.begin(keys, &fetched, (Access::Change, usize::MAX))? {
            Begin::Ready(transaction) => return Ok(transaction),
            Begin::Cold => fetched = engine.fetch(&mut keys.iter().map(|key| key.to_vec()).collect())?,
            Begin::Stalled => assert!(wait(machine), "a stalled engine has work to do"),
            Begin::Large => unreachable!("the records are small"),
        }
    }
}

/// Writes all of `records` in one transaction.
pub(crate) fn put_all(machine: &SimMachine, engine: &Engine, records: &[(Vec<u8>, Vec<u8>)]) -> Result<Lsn, Error> {
    let keys: Vec<&[u8]> = records.iter().map(|(key, _)| key.as_slice()).collect();
    let mut transaction = begin(machine, engine, &keys)?;
    for (key, new) in records {
        transaction.update(key, &mut write(new));
    }
    transaction.commit()
}

pub(crate) fn get(engine: &Engine, key: &[u8]) -> Result<Option<Vec<u8>>, Error> {
    let mut fetched: Vec<Fetched> = Vec::new();
    loop {
        let mut seen = None;
        match engine.read(key, fetched.first(), &mut |value| seen = value.map(<[u8]>::to_vec))? {
            Read::Done(_) => return Ok(seen),
            Read::Cold => fetched = engine.fetch(&mut vec![key.to_vec()])?,
        }
    }
}

/// Scans the whole store, in pages of `limit` entries.
pub(crate) fn contents(engine: &Engine, limit: usize) -> Result<State, Error> {
    let mut state = State::new();
    let mut from = Some(Vec::new());
    while let Some(next) = from {
        let range = ScanRange { from: next, to: vec![0xff] };
        let limit = ScanLimit { entries: limit, bytes: 4 << 10 };
        from = engine.scan(&range, limit, &mut |key, value| {
            let last = state.last_key_value().map(|(key, _)| key.as_slice());
            assert!(last.is_none_or(|last| last < key), "a scan goes on behind its last key");
            state.insert(key.to_vec(), value.to_vec());
        })?;
    }
    Ok(state)
}

/// Asserts that scans, reads of `keys` and the counters all match `state`.
pub(crate) fn check(engine: &Engine, state: &State, keys: impl Iterator<Item = Vec<u8>>) {
    assert_eq!(&contents(engine, 13).unwrap(), state);
    for key in keys {
        assert_eq!(get(engine, &key).unwrap().as_ref(), state.get(&key), "{key:?}");
    }
    check_counters(engine, state);
}

/// Asserts that the counters match `state`.
pub(crate) fn check_counters(engine: &Engine, state: &State) {
    let layout = PartitionLayout::new(256).unwrap();
    let (mut keys, mut databases, mut expiries) = (BTreeMap::new(), BTreeMap::new(), BTreeMap::new());
    for (key, record) in state.iter().filter(|(_, record)| !record.is_empty()) {
        let (slot, database) = (Slot(u16::from_be_bytes([key[0], key[1]])), Database(key[2]));
        *keys.entry((slot, database)).or_insert(0) += 1;
        *databases.entry(database).or_insert(0) += 1;
        if bucket(record).0 != 0 {
            *expiries
                .entry((layout.partition_of(slot), database))
                .or_insert_with(BTreeMap::new)
                .entry(bucket(record))
                .or_insert(0) += 1u64;
        }
    }
    for (slot, database) in
        (0..7).flat_map(|slot| [(Slot(slot * 2_000), Database(0)), (Slot(slot * 2_000), Database(1))])
    {
        let wanted = keys.get(&(slot, database)).copied().unwrap_or(0);
        assert_eq!(engine.key_count(slot, database), wanted, "{slot:?} {database:?}");
        let partition: PartitionId = layout.partition_of(slot);
        let wanted: Vec<_> = expiries.get(&(partition, database)).cloned().unwrap_or_default().into_iter().collect();
        assert_eq!(engine.expiry_counts(partition, database), wanted, "{partition:?} {database:?}");
    }
    for database in [Database(0), Database(1)] {
        assert_eq!(engine.database_count(database), databases.get(&database).copied().unwrap_or(0));
    }
    check_range_hashes(engine, state);
}

/// Asserts that the range hashes match `state`, whether computed now or maintained since the last check.
fn check_range_hashes(engine: &Engine, state: &State) {
    let layout = PartitionLayout::new(256).unwrap();
    let partition_of = |key: &[u8]| layout.partition_of(Slot(u16::from_be_bytes([key[0], key[1]])));
    for partition in (0..7).map(|slot| layout.partition_of(Slot(slot * 2_000))) {
        let limit = ScanLimit { entries: 7, bytes: 4 << 10 };
        while engine.hash_existing(partition, limit, &|_, record| sum(record)).unwrap().is_some() {}
        let wanted = state
            .iter()
            .filter(|(key, _)| partition_of(key) == partition)
            .fold(0, |all, (_, record)| all ^ sum(record));
        assert_eq!(engine.range_hash(partition), Some(wanted), "{partition:?}");
    }
}
