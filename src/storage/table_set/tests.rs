//! Model tests of the table set: flushes, compaction, drops and reads against a map, with a crash at every disk change.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};

use annulus_base::types::Lsn;
use annulus_env::sim::{Cached, Fault, ManualClock, OperationKind, SimDisk, SimMachine};
use annulus_env::{Disk as _, Wake};
use rand::rngs::SmallRng;
use rand::{RngExt as _, SeedableRng as _};

use crate::cursor::Cursor;
use crate::error::Error;
use crate::filter::{Depth, Filter, FilterDecision};
use crate::manifest::read_counts;
use crate::options::{Durability, Options};
use crate::run::Run;
use crate::table::BOUND_BYTES;
use crate::table_set::{Compactor, FlushInfo, JobProgress, LoadedTables, RangeDrop, TableSet};
use crate::view::{TableLookup, TableView};

pub(crate) type Map = BTreeMap<Vec<u8>, Vec<u8>>;

const DIR: &str = "/data";
/// A value that the filter may drop.
pub(crate) const TOMBSTONE: &[u8] = b"gone";

/// A filter that drops every tombstone. Compaction has to ensure that no older value reappears.
#[derive(Debug, Default)]
pub(crate) struct TombstoneFilter {
    /// While set, no tombstone is dropped.
    pub(crate) keeps_tombstones: AtomicBool,
}

impl Filter for TombstoneFilter {
    fn judge(&self, _: &[u8], value: &[u8], _: Depth) -> FilterDecision {
        match value {
            TOMBSTONE if self.keeps_tombstones.load(Ordering::Relaxed) => FilterDecision::Keep,
            TOMBSTONE => FilterDecision::Drop,
            b"replace" => FilterDecision::Replace(b"replaced".to_vec()),
            _ => FilterDecision::Keep,
        }
    }

    fn is_spent(&self, value: &[u8]) -> bool {
        value == TOMBSTONE
    }
}

pub(crate) fn options() -> Options {
    let mut options = Options::new(DIR.into(), Durability::Sync);
    options.block_bytes = 512;
    options.table_bytes = 4096;
    options.memtable_bytes = 2048;
    options.level0_runs = 2;
    options.level1_runs = 2;
    options.fanout = 2;
    options.cache_bytes = 64 << 10;
    options.open_tables = 4;
    options
}

/// A cursor over a map's entries.
pub(crate) struct MapCursor {
    entries: Vec<(Vec<u8>, Vec<u8>)>,
    next: usize,
}

impl MapCursor {
    pub(crate) fn new(map: &Map) -> Self {
        MapCursor { entries: map.iter().map(|(key, value)| (key.clone(), value.clone())).collect(), next: 0 }
    }
}

impl Cursor for MapCursor {
    fn advance(&mut self) -> Result<bool, Error> {
        self.next += 1;
        Ok(self.next <= self.entries.len())
    }

    fn key(&self) -> &[u8] {
        &self.entries[self.next - 1].0
    }

    fn value(&self) -> &[u8] {
        &self.entries[self.next - 1].1
    }
}

/// A compaction thread that runs only when a test steps the queue.
struct ManualHelper;

impl Wake for ManualHelper {
    fn wake(&self) {}
    fn join(&self) {}
}

/// A table set on a simulated disk.
pub(crate) struct Store {
    pub(crate) disk: SimDisk,
    pub(crate) clock: Arc<ManualClock>,
    pub(crate) tables: TableSet,
    pub(crate) compactor: Compactor,
    pub(crate) filter: Arc<TombstoneFilter>,
    /// The key counts of the last flush before the store was opened.
    pub(crate) key_counts: Option<Vec<u8>>,
    pub(crate) options: Options,
}

impl Store {
    pub(crate) fn new(seed: u64) -> Self {
        let disk = SimDisk::new(seed);
        disk.make_dir(Path::new(DIR)).expect("a new disk takes a directory");
        disk.sync_dir(Path::new("/")).expect("sound");
        Store::open(disk, options()).expect("a new store opens")
    }

    pub(crate) fn open(disk: SimDisk, options: Options) -> Result<Self, Error> {
        let machine = SimMachine::new(1);
        let mut env = machine.env();
        env.disk = Arc::new(disk.clone());
        let found = LoadedTables::read(&env, &options)?;
        let key_counts = found.counts_path().map(|path| read_counts(&disk, &path)).transpose()?;
        let wal = found.wal_metadata(None);
        let tables = found.open(&env, &options, wal)?;
        let filter = Arc::new(TombstoneFilter::default());
        let compactor = tables.compactor(Arc::clone(&filter) as Arc<dyn Filter>);
        Ok(Store { disk, clock: machine.clock, tables, compactor, filter, key_counts, options })
    }

    pub(crate) fn reopen(self) -> Self {
        let Store { disk, options, .. } = self;
        Store::open(disk, options).expect("sound")
    }

    /// Divides compactions as if there were `count` threads.
    pub(crate) fn with_threads(self, count: u64) -> Self {
        (1..count).for_each(|_| self.compactor.queue().add_helper(Arc::new(ManualHelper)));
        self
    }

    pub(crate) fn flush(&self, map: &Map, lsn: u64) -> Result<(), Error> {
        let key_counts = lsn.to_be_bytes().to_vec();
        let end = FlushInfo { max_lsn: Lsn(lsn), flushed_to: Lsn(lsn + 1), generation: lsn, key_counts };
        let filter: Arc<dyn Filter> = Arc::clone(&self.filter) as _;
        let mut flush = self.tables.flush((Box::new(MapCursor::new(map)), &filter), end);
        while flush.step()? == JobProgress::Again {}
        Ok(())
    }

    pub(crate) fn compact(&mut self) -> Result<(), Error> {
        while self.compactor.step()? == JobProgress::Again {}
        Ok(())
    }

    /// Counts the file reads from now on.
    pub(crate) fn count_reads(&self) -> Arc<AtomicU32> {
        let reads = Arc::new(AtomicU32::new(0));
        let counter = Arc::clone(&reads);
        self.disk.fail_where(move |operation| {
            counter.fetch_add(u32::from(operation.kind == OperationKind::Read), Ordering::Relaxed);
            None
        });
        reads
    }

    pub(crate) fn drop_range(&self, from: &[u8], to: &[u8], lsn: u64) -> Result<(), Error> {
        self.tables.drop_ranges(&[RangeDrop { from: from.to_vec(), to: to.to_vec(), lsn: Lsn(lsn) }])?;
        self.tables.remove_obsolete_tables();
        Ok(())
    }
}

/// All entries of a view, except tombstones.
pub(crate) fn live_entries(view: &TableView) -> Map {
    let mut cursor = view.cursor(&[], &[255; 4]);
    let mut found = Map::new();
    while cursor.advance().expect("sound") {
        if cursor.value() != TOMBSTONE {
            assert!(found.insert(cursor.key().to_vec(), cursor.value().to_vec()).is_none(), "a key comes once");
        }
    }
    found
}

fn live(value: Option<Vec<u8>>) -> Option<Vec<u8>> {
    value.filter(|value| value != TOMBSTONE)
}

pub(crate) fn check_reads(view: &TableView, model: &Map, keys: &BTreeSet<Vec<u8>>) {
    assert_eq!(&live_entries(view), model);
    for key in keys {
        let wanted = model.get(key);
        let found = live(view.get(key).expect("sound").map(|value| value.to_vec()));
        assert_eq!(found.as_ref(), wanted, "{key:?}");
        match view.get_cached(key).expect("sound") {
            TableLookup::Found(value) => assert_eq!(live(Some(value.to_vec())).as_ref(), wanted),
            TableLookup::Absent => assert_eq!(None, wanted),
            TableLookup::Cold => {}
        }
    }
}

/// Keys in a few slots, some of them long, with values of mixed length. Some overwrite and some delete.
fn batch(random: &mut SmallRng) -> Map {
    let count = random.random_range(1..40);
    let entry = |random: &mut SmallRng| {
        let slot = random.random_range(0u16..200);
        let tail =
            vec![random.random_range(254..=u8::MAX); if random.random_ratio(1, 4) { 2 * BOUND_BYTES } else { 0 }];
        let key = [&slot.to_be_bytes()[..], &[random.random_range(0..3)], &tail].concat();
        let value = match random.random_range(0..10) {
            0..=2 => TOMBSTONE.to_vec(),
            _ => vec![random.random(); random.random_range(0..200)],
        };
        (key, value)
    };
    (0..count).map(|_| entry(random)).collect()
}

fn put(model: &mut Map, batch: &Map) {
    for (key, value) in batch {
        if value == TOMBSTONE {
            model.remove(key);
        } else {
            model.insert(key.clone(), value.clone());
        }
    }
}

fn random_range(random: &mut SmallRng) -> (Vec<u8>, Vec<u8>) {
    let slot = random.random_range(0u16..200);
    let width = if random.random_range(0..3) == 0 { 100 } else { random.random_range(1..10) };
    (slot.to_be_bytes().to_vec(), (slot + width).to_be_bytes().to_vec())
}

#[cfg(feature = "slow-tests")]
#[test]
fn random_histories_agree_with_a_map() {
    for seed in 0..6 {
        let mut random = SmallRng::seed_from_u64(seed);
        let threads = 1 + seed % 2 * 3;
        let mut store = Store::new(seed).with_threads(threads);
        let (mut model, mut keys, mut lsn) = (Map::new(), BTreeSet::new(), 0);
        let mut old: Option<(Arc<TableView>, Map)> = None;
        for _ in 0..80 {
            lsn += 1;
            match random.random_range(0..10) {
                0..=4 => {
                    let batch = batch(&mut random);
                    store.flush(&batch, lsn).expect("sound");
                    put(&mut model, &batch);
                    keys.extend(batch.into_keys());
                }
                5 => {
                    let (from, to) = random_range(&mut random);
                    store.drop_range(&from, &to, lsn).expect("sound");
                    model.retain(|key, _| *key < from || *key >= to);
                }
                6 => {
                    // Low space starts a sweep for garbage at once.
                    store.compactor.set_low_on_space(random.random());
                    store.compact().expect("sound");
                }
                7 => {
                    // Views do not survive a restart.
                    old = None;
                    store = store.reopen().with_threads(threads);
                }
                8 => {
                    if let Some((view, model)) = old.replace((store.tables.view(), model.clone())) {
                        check_reads(&view, &model, &keys);
                    }
                }
                // Run part of a compaction, so that flushes, drops and restarts interrupt it.
                _ => (0..random.random_range(0..20)).for_each(|_| {
                    store.compactor.step().expect("sound");
                }),
            }
            check_reads(&store.tables.view(), &model, &keys);
        }
        drop(old);
        store.compact().expect("sound");
        let view = store.tables.view();
        assert!(view.levels[0].len() < 2 && view.levels[1].len() < 2, "seed {seed}");
        check_reads(&view, &model, &keys);
        let view_files = view.runs().map(|run| run.tables().len()).sum::<usize>();
        drop(view);
        store.compact().expect("sound");
        let files = store.disk.files();
        let count =
            |kind: &str| files.iter().filter(|path| path.extension().is_some_and(|found| found == kind)).count();
        assert_eq!((count("table"), count("manifest")), (view_files, 1), "seed {seed}: {files:?}");
        assert!(count("tally") <= 1);
    }
}

/// Flushes, drops and compacts until an error. Returns the model after each step; after an error, the last step may not
/// have taken effect.
fn run_history(store: &mut Store, seed: u64) -> (Vec<(u64, Map)>, Result<(), Error>) {
    let mut random = SmallRng::seed_from_u64(seed);
    let mut models = vec![(0, Map::new())];
    for lsn in 1..14 {
        let mut model = models.last().map(|(_, model)| model.clone()).unwrap_or_default();
        let done = if lsn % 6 == 5 {
            let (from, to) = random_range(&mut random);
            model.retain(|key, _| *key < from || *key >= to);
            models.push((lsn, model));
            store.drop_range(&from, &to, lsn)
        } else {
            let batch = batch(&mut random);
            put(&mut model, &batch);
            models.push((lsn, model));
            store.flush(&batch, lsn)
        };
        // The last compaction includes a sweep for garbage.
        store.compactor.set_low_on_space(lsn > 9);
        let done = done.and_then(|()| if lsn % 3 == 0 { store.compact() } else { Ok(()) });
        if done.is_err() {
            return (models, done);
        }
    }
    (models, Ok(()))
}

#[cfg(feature = "slow-tests")]
#[test]
fn crash_at_any_point_loses_no_acknowledged_change() {
    let changes = {
        let mut store = Store::new(1);
        let begin = store.disk.changes();
        run_history(&mut store, 5).1.expect("sound");
        begin..store.disk.changes()
    };
    assert!(changes.end - changes.start > 100, "{changes:?}");
    for change in changes {
        let mut store = Store::new(change);
        store.disk.crash_at(change);
        // It may still succeed, because failing to remove an unreferenced file is not an error.
        let (models, ended) = run_history(&mut store, 5);
        let disk = store.disk.crash();
        // A second power loss during recovery.
        disk.crash_at(change % 4);
        let disk = match Store::open(disk.clone(), options()) {
            Ok(store) => store.disk,
            Err(_) => disk.crash(),
        };
        disk.crash_at(u64::MAX);
        let mut store = Store::open(disk, options()).unwrap_or_else(|error| panic!("change {change}: {error}"));
        let found = live_entries(&store.tables.view());
        let possible = &models[models.len() - if ended.is_ok() { 1 } else { 2 }..];
        let matching = possible.iter().find(|(_, model)| *model == found);
        let (lsn, model) = matching.unwrap_or_else(|| panic!("change {change} shows what never was"));
        if let Some(key_counts) = &store.key_counts {
            assert_eq!(
                store.tables.flushed_to().0 - 1,
                u64::from_be_bytes(key_counts[..].try_into().expect("8 bytes"))
            );
        }
        assert!(store.tables.flushed_to().0 <= lsn + 1);
        store.compact().expect("sound");
        store.flush(&Map::from([(vec![1], vec![2])]), 99).expect("sound");
        let mut model = model.clone();
        model.insert(vec![1], vec![2]);
        assert_eq!(live_entries(&store.tables.view()), model, "change {change}");
    }
}

#[cfg(feature = "slow-tests")]
#[test]
fn full_disk_fails_a_flush_and_leaves_the_store_usable() {
    let calls = {
        let mut store = Store::new(1);
        let begin = store.disk.operations();
        run_history(&mut store, 8).1.expect("sound");
        begin..store.disk.operations()
    };
    for call in calls.step_by(5) {
        let mut store = Store::new(call);
        store.disk.set_cached(Cached::Always);
        store.disk.fail_at(call, Fault::Full);
        let (models, ended) = run_history(&mut store, 8);
        store.disk.heal();
        if ended.is_err() && matches!(store.flush(&Map::new(), 50), Err(Error::Poisoned { .. })) {
            continue;
        }
        let possible = &models[models.len().saturating_sub(2)..];
        let found = live_entries(&store.tables.view());
        assert!(possible.iter().any(|(_, model)| *model == found), "call {call}");
        store.compact().expect("space is back");
        let store = store.reopen();
        assert_eq!(live_entries(&store.tables.view()), found, "call {call}");
    }
}

#[test]
fn long_keys_have_short_bounds_in_memory() {
    let mut random = SmallRng::seed_from_u64(1);
    let mut entry = |slot: u16| (slot.to_be_bytes().into_iter().chain(random.random::<[u8; 900]>()).collect(), vec![1]);
    let map: Map = (0..60).map(&mut entry).collect();
    let mut store = Store::new(1);
    let check = |store: &Store| {
        let view = store.tables.view();
        let tables: Vec<_> = view.runs().flat_map(Run::tables).collect();
        assert!(tables.len() > 4, "{}", tables.len());
        let bounds = tables.iter().flat_map(|table| [&table.info.first, &table.info.last]);
        assert!(bounds.map(Vec::len).max() <= Some(BOUND_BYTES));
        check_reads(&view, &map, &map.keys().cloned().collect());
    };
    for lsn in 1..4 {
        store.flush(&map, lsn).expect("sound");
        check(&store);
    }
    store.compact().expect("sound");
    check(&store);
    check(&store.reopen());
}

#[test]
fn missing_table_is_reported_at_open() {
    let store = Store::new(1);
    store.flush(&Map::from([(vec![1], vec![2])]), 1).expect("sound");
    let table = store.disk.files().into_iter().find(|path| path.extension().is_some_and(|kind| kind == "table"));
    store.disk.remove(&Path::new("/").join(table.expect("one was flushed"))).expect("sound");
    assert!(matches!(Store::open(store.disk.clone(), options()), Err(Error::Corrupt { .. })));
}

#[test]
fn io_error_fails_the_flush_and_keeps_the_data() {
    let store = Store::new(1);
    store.flush(&Map::from([(vec![1], vec![2])]), 1).expect("sound");
    store.disk.fail_where(|operation| (operation.kind == OperationKind::Sync).then_some(Fault::Io));
    assert!(matches!(store.flush(&Map::from([(vec![3], vec![4])]), 2), Err(Error::Io { .. })));
    store.disk.heal();
    let store = store.reopen();
    assert_eq!(live_entries(&store.tables.view()), Map::from([(vec![1], vec![2])]));
    assert_eq!(store.tables.flushed_to(), Lsn(2));
}
