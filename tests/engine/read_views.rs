//! Tests the disk space of read views, and that their entries stay the same while it is reduced.

use std::ops::ControlFlow;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use annulus_base::types::SLOTS;
use annulus_env::sim::{SeededRandom, SimMachine};
use annulus_env::{Disk as _, Random as _};
use annulus_storage::{Durability, Engine, Error, Options, ReadView, ScanRange, ViewLoss, salvage};

use crate::store::{State, contents, note, open, options, put, record};

const KEYS: u16 = 8192;

/// A store whose keys are spread evenly over the slots, with its expected contents.
struct Store {
    machine: SimMachine,
    options: Options,
    engine: Engine,
    random: SeededRandom,
    state: State,
    value_bytes: usize,
}

fn key(number: u16) -> Vec<u8> {
    [&(number * (SLOTS / KEYS)).to_be_bytes()[..], b"\0key"].concat()
}

fn keys(from: u16, to: u16) -> ScanRange {
    ScanRange { from: key(from)[..2].to_vec(), to: key(to)[..2].to_vec() }
}

fn scan(view: &ReadView, range: &ScanRange) -> Result<State, Error> {
    let mut state = State::new();
    let visit = |key: &[u8], value: &[u8]| {
        assert!(state.last_key_value().is_none_or(|(last, _)| last[..] < *key));
        state.insert(key.to_vec(), value.to_vec());
        ControlFlow::<()>::Continue(())
    };
    view.scan(range, visit).map(|_| state)
}

#[track_caller]
fn check(view: &ReadView, state: &State, range: &ScanRange) {
    let expected = state.range(range.from.clone()..range.to.clone());
    assert!(scan(view, range).unwrap().iter().eq(expected), "{range:?}");
}

fn loss<T>(result: Result<T, Error>) -> Option<ViewLoss> {
    result.err().as_ref().and_then(ViewLoss::of)
}

impl Store {
    fn new(seed: u64, options: Options) -> Store {
        let machine = SimMachine::new(seed);
        let engine = open(&machine, &options).unwrap();
        Store { machine, options, engine, random: SeededRandom::new(seed), state: State::new(), value_bytes: 300 }
    }

    /// Its reserve of 384 KB is large beside the manifest and a WAL segment.
    fn with_large_reserve() -> Store {
        let sizes = Options { memtable_bytes: 64 << 10, segment_bytes: 64 << 10, ..options(Durability::None) };
        Store { value_bytes: 3000, ..Store::new(1, Options { table_bytes: 64 << 10, ..sizes }) }
    }

    fn reach_reserve(&self) {
        self.machine.disk.set_capacity(Some(self.machine.disk.used_bytes() + (300 << 10)));
    }

    fn with_default_levels() -> Store {
        let defaults = Options::new("/data".into(), Durability::None);
        let sizes = Options { memtable_bytes: 16 << 10, table_bytes: 8 << 10, segment_bytes: 64 << 10, ..defaults };
        Store::new(1, Options { block_bytes: 1024, ..sizes })
    }

    /// Its levels have the garbage of earlier overwrites, and take 75% of the disk.
    fn three_quarters_full() -> Store {
        let mut store = Store::with_default_levels();
        (0..KEYS).for_each(|number| store.set(number.reverse_bits() >> (16 - KEYS.ilog2())));
        store.overwrite(KEYS / 4);
        store.machine.disk.set_capacity(Some(store.machine.disk.used_bytes() / 3 * 4));
        store
    }

    fn below(&self, bound: u16) -> u16 {
        (self.random.next_u64() % u64::from(bound)) as u16
    }

    /// Writes a value that does not compress. The write must not be refused.
    fn set(&mut self, number: u16) {
        let mut payload = vec![0; self.value_bytes];
        self.random.fill(&mut payload);
        let (key, value) = (key(number), record(0, &payload));
        put(&self.machine, &self.engine, (&key, &value)).unwrap();
        self.state.insert(key, value);
        self.machine.clock.advance(Duration::from_millis(10));
        self.machine.pool.run_until_idle();
    }

    fn overwrite(&mut self, count: u16) {
        for _ in 0..count {
            self.set(self.below(KEYS));
        }
    }
}

#[test]
fn view_is_read_to_its_end_on_a_disk_that_is_three_quarters_full() {
    const STEP: u16 = 64;
    let mut store = Store::three_quarters_full();
    let (view, state) = (store.engine.read_view().unwrap(), store.state.clone());
    let before = store.machine.disk.used_bytes();
    let mut most = before;
    for first in (0..KEYS).step_by(STEP.into()) {
        store.overwrite(2 * STEP);
        most = most.max(store.machine.disk.used_bytes());
        check(&view, &state, &keys(first, first + STEP));
        view.release(&keys(0, first + STEP));
    }
    println!("{before} bytes before, and at most {most}");
    assert_eq!(store.engine.dropped_views(), 0);
}

#[test]
fn view_is_shrunk_before_the_merge_of_a_long_backlog() {
    let mut store = Store { value_bytes: 3000, ..Store::with_default_levels() };
    (0..200).for_each(|number| store.set(number * 40));
    let (view, state) = (store.engine.read_view().unwrap(), store.state.clone());
    // New keys between the old ones make compaction replace all tables.
    (0..200).for_each(|number| store.set(number * 77 % 200 * 40 + 1));
    let Store { machine, engine, options, random, .. } = &store;
    for run in 0..16 {
        let mut payload = vec![0; 14_000];
        random.fill(&mut payload);
        put(machine, engine, (&key(run * 40 + 2), &record(0, &payload))).unwrap();
        engine.freeze().unwrap();
    }
    let capacity = machine.disk.used_bytes() + 2 * options.reserved_disk_bytes() + (8 << 10);
    machine.disk.set_capacity(Some(capacity));
    while machine.pool.step() {
        let free = capacity - machine.disk.used_bytes();
        assert!(free >= 6 * options.memtable_bytes, "with {free} bytes free, a flush would drop the view");
    }
    assert_eq!(engine.dropped_views(), 0);
    check(&view, &state, &keys(0, KEYS));
}

/// A store with two views, of which the older takes far more space than the reserve.
struct TwoViews {
    store: Store,
    older: Arc<ReadView>,
    newer: ReadView,
    newer_state: State,
}

impl TwoViews {
    fn new() -> TwoViews {
        let mut store = Store::with_large_reserve();
        (0..400).for_each(|number| store.set(number));
        let older = Arc::new(store.engine.read_view().unwrap());
        (0..1200).for_each(|number| store.set(number % 400));
        let (newer, newer_state) = (store.engine.read_view().unwrap(), store.state.clone());
        (0..60).for_each(|number| store.set(number));
        TwoViews { store, older, newer, newer_state }
    }

    #[track_caller]
    fn check_that_only_the_older_is_dropped(&mut self) {
        (0..30).for_each(|number| self.store.set(number));
        assert_eq!(self.store.engine.dropped_views(), 1);
        self.store.engine.writable().unwrap();
        assert_eq!(loss(scan(&self.older, &keys(0, KEYS))), Some(ViewLoss::Dropped));
        assert_eq!(loss(self.older.get(&key(1))), Some(ViewLoss::Dropped));
        check(&self.newer, &self.newer_state, &keys(0, KEYS));
    }
}

#[test]
fn oldest_view_is_dropped_before_a_write_is_refused() {
    let mut views = TwoViews::new();
    views.store.reach_reserve();
    views.check_that_only_the_older_is_dropped();
}

#[test]
fn newer_view_stays_while_a_read_still_uses_the_tables_of_the_dropped_one() {
    let mut views = TwoViews::new();
    let older = Arc::clone(&views.older);
    let visit = |_: &[u8], _: &[u8]| {
        let Store { machine, engine, .. } = &views.store;
        for _ in 0..2 {
            views.store.reach_reserve();
            put(machine, engine, (&key(0), &record(0, b"later"))).unwrap();
            engine.freeze().unwrap();
            engine.writable().unwrap();
        }
        ControlFlow::Break(engine.dropped_views())
    };
    assert_eq!(older.scan(&keys(0, KEYS), visit).unwrap(), ControlFlow::Break(1));
    views.check_that_only_the_older_is_dropped();
}

#[test]
fn writes_go_before_all_views_if_that_read_does_not_end() {
    let mut views = TwoViews::new();
    let older = Arc::clone(&views.older);
    let visit = |_: &[u8], _: &[u8]| {
        views.store.reach_reserve();
        for number in 0..200 {
            views.store.set(number);
            if views.store.engine.dropped_views() == 2 {
                return ControlFlow::Break(2);
            }
        }
        ControlFlow::Break(views.store.engine.dropped_views())
    };
    assert_eq!(older.scan(&keys(0, KEYS), visit).unwrap(), ControlFlow::Break(2));
}

#[test]
fn newer_view_stays_after_a_write_has_found_no_space() {
    let mut views = TwoViews::new();
    let Store { machine, engine, .. } = &views.store;
    put(machine, engine, (&key(0), &record(0, b"later"))).unwrap();
    machine.disk.set_quota(Some(machine.disk.used_bytes()));
    assert!(matches!(engine.freeze(), Err(Error::Full { .. })));
    for _ in 0..20 {
        machine.clock.advance(Duration::from_millis(250));
        machine.pool.run_until_idle();
    }
    views.check_that_only_the_older_is_dropped();
}

#[test]
fn view_is_dropped_at_the_reserve_although_nothing_is_written() {
    let store = Store::with_large_reserve();
    let Store { machine, engine, .. } = &store;
    put(machine, engine, (&key(0), &record(0, b"first"))).unwrap();
    engine.freeze().unwrap();
    let view = engine.read_view().unwrap();
    engine.drop_ranges(&mut || vec![keys(0, 1)]).unwrap();
    machine.pool.run_until_idle();
    store.reach_reserve();
    // It wakes the compaction thread.
    view.release(&keys(1, 2));
    machine.pool.run_until_idle();
    assert_eq!(loss(view.get(&key(0))), Some(ViewLoss::Dropped));
}

#[test]
fn view_that_takes_no_space_survives_a_full_disk() {
    let mut store = Store::new(1, Options::new("/data".into(), Durability::None));
    store.overwrite(100);
    store.engine.freeze().unwrap();
    let view = store.engine.read_view().unwrap();
    store.machine.disk.set_capacity(Some(store.machine.disk.used_bytes() + (8 << 20)));
    put(&store.machine, &store.engine, (&key(0), &record(0, b"later"))).unwrap();
    store.engine.freeze().unwrap();
    assert!(matches!(store.engine.writable(), Err(Error::Full { .. })));
    check(&view, &store.state, &keys(0, KEYS));
}

#[test]
fn released_keys_cannot_be_read() {
    let mut store = Store::new(1, options(Durability::None));
    (0..100).for_each(|number| store.set(number));
    let view = store.engine.read_view().unwrap();
    view.release(&keys(40, 100));
    view.release(&keys(20, 10));
    check(&view, &store.state, &keys(0, 40));
    check(&view, &store.state, &keys(100, KEYS));
    assert_eq!(loss(scan(&view, &keys(0, 41))), Some(ViewLoss::Released));
    for number in 40..100 {
        assert_eq!(loss(view.get(&key(number))), Some(ViewLoss::Released));
    }
}

#[test]
fn views_keep_their_entries_while_they_shrink() {
    const USED_KEYS: u16 = 400;
    for seed in 0..4 {
        let store = Store::new(seed, options(Durability::None));
        // Each with its entries and the first key that is not released.
        let mut views: Vec<(ReadView, State, u16)> = Vec::new();
        for step in 0..1500 {
            // Space is always short, but not at the reserve.
            let free = 2 * store.options.reserved_disk_bytes() - 1;
            store.machine.disk.set_capacity(Some(store.machine.disk.used_bytes() + free));
            let number = store.below(USED_KEYS);
            put(&store.machine, &store.engine, (&key(number), &record(0, &[step as u8; 100]))).unwrap();
            (0..store.below(8)).for_each(|_| _ = store.machine.pool.step());
            if step % 400 == 300 {
                views.push((store.engine.read_view().unwrap(), contents(&store.engine, 50).unwrap(), 0));
            } else if step % 250 == 0 {
                store.engine.drop_ranges(&mut || vec![keys(number, number + 30)]).unwrap();
            }
            for (view, state, first) in &mut views {
                if step % 50 == 0 {
                    *first += store.below(10);
                    view.release(&keys(0, *first));
                    check(view, state, &keys(*first, KEYS));
                }
                let key = key(number.max(*first));
                assert_eq!(view.get(&key).unwrap().as_ref(), state.get(&key), "seed {seed}");
            }
        }
        let is_all_live = |machine: &SimMachine, engine: &Engine| {
            machine.disk.set_capacity(None);
            machine.pool.run_until_idle();
            let files =
                machine.disk.files().into_iter().filter(|path| path.extension().is_some_and(|it| it == "table"));
            files.count() == engine.stats().levels.iter().map(|level| level.tables).sum::<usize>()
        };
        assert!(!is_all_live(&store.machine, &store.engine));
        if seed % 2 == 0 {
            views.clear();
            assert!(is_all_live(&store.machine, &store.engine), "seed {seed}");
        } else {
            let machine = store.machine.kill();
            assert!(is_all_live(&machine, &open(&machine, &store.options).unwrap()), "seed {seed}");
        }
    }
}

#[test]
fn salvage_without_a_manifest_takes_no_differences_for_records() {
    let mut store = Store::new(1, options(Durability::None));
    (0..100).for_each(|number| store.set(number));
    store.engine.freeze().unwrap();
    let _view = store.engine.read_view().unwrap();
    let Store { machine, options, engine, state, .. } = store;
    for first in (0..100).step_by(10) {
        machine.disk.set_capacity(Some(machine.disk.used_bytes() + 2 * options.reserved_disk_bytes() - 1));
        engine.drop_ranges(&mut || vec![keys(first, first + 10)]).unwrap();
        machine.pool.run_until_idle();
    }
    assert_eq!(engine.dropped_views(), 0);

    let machine = machine.kill();
    machine.disk.set_capacity(None);
    let is_manifest = |path: &Path| path.extension().is_some_and(|kind| kind == "manifest" || kind == "mirror");
    machine.disk.files().iter().filter(|path| is_manifest(path)).for_each(|path| machine.disk.lose(path));
    machine.disk.make_dir(Path::new("/keep")).unwrap();
    salvage(&machine.env(), &options, Path::new("/keep"), &|_, value| note(None, value)).unwrap();
    for (key, value) in contents(&open(&machine, &options).unwrap(), 50).unwrap() {
        assert!(state.get(&key) == Some(&value), "{key:?} never had this record");
    }
}
