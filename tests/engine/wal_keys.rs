//! Tests the listing of keys from the WAL, the segments that are retained for it, and views for lookups.

use std::collections::BTreeSet;
use std::path::Path;

use annulus_base::types::{Lsn, PartitionId};
use annulus_env::sim::SimMachine;
use annulus_env::{Disk as _, OpenMode};
use annulus_storage::{Durability, Engine, Error, Options, ScanRange, ViewLoss, WalMark, WalRetention};

use crate::store::{MODES, contents, get, key, open, options, put, put_all, record};

struct Store {
    machine: SimMachine,
    engine: Engine,
}

impl Store {
    /// Returns a store that retains up to `max_bytes`, and its first mark.
    fn new(options: &Options, max_bytes: u64) -> (Store, WalMark) {
        let machine = SimMachine::new(1);
        let engine = open(&machine, options).unwrap();
        let mark = engine.mark_wal();
        engine.retain_wal(Some(WalRetention { from_segment: mark.position.segment, max_bytes }));
        (Store { machine, engine }, mark)
    }

    fn set(&self, numbers: std::ops::Range<u16>, bytes: usize) {
        for number in numbers {
            put(&self.machine, &self.engine, (&key(number), &record(0, &vec![number as u8; bytes]))).unwrap();
            self.machine.pool.run_until_idle();
        }
    }

    /// Lists the keys since `mark`, in parts of a few frames.
    fn keys(&self, mark: WalMark) -> Result<BTreeSet<Vec<u8>>, Error> {
        let mut keys = BTreeSet::new();
        let mut at = mark.position;
        while at.lsn < self.engine.appended() {
            let until = self.engine.appended().min(Lsn(at.lsn.0 + 700));
            at = self.engine.wal_keys(at, until, &mut |key| _ = keys.insert(key.to_vec()))?;
        }
        Ok(keys)
    }

    fn segment_files(&self) -> Vec<String> {
        let names = self.machine.disk.list(Path::new("/data")).unwrap();
        names.into_iter().filter(|name| name.starts_with("log-")).collect()
    }
}

#[test]
fn keys_since_each_mark_are_listed_across_flushes() {
    for durability in MODES {
        let (store, first) = Store::new(&options(durability), u64::MAX);
        let mut marks = vec![(0, first)];
        for end in (20..=200).step_by(20) {
            store.set(end - 20..end, 100);
            if end % 60 == 0 {
                store.engine.freeze().unwrap();
            }
            store.engine.await_written().unwrap();
            marks.push((end, store.engine.mark_wal()));
        }
        for (start, mark) in marks {
            assert_eq!(store.engine.unlogged_since(mark), Some(Vec::new()));
            assert_eq!(store.keys(mark).unwrap(), (start..200).map(key).collect(), "{durability:?} from {start}");
        }
    }
}

#[test]
fn mark_after_a_flush_needs_no_flushed_segment() {
    let (store, _) = Store::new(&options(Durability::None), 0);
    store.set(0..5, 100);
    store.engine.freeze().unwrap();
    let mark = store.engine.mark_wal();
    store.set(5..6, 100);
    assert_eq!(store.engine.unlogged_since(mark), Some(Vec::new()));
    assert_eq!(store.keys(mark).unwrap(), [key(5)].into());
}

#[test]
fn retained_segments_are_bounded_and_have_no_names() {
    let (store, mark) = Store::new(&options(Durability::Sync), 40 << 10);
    store.set(0..400, 100);
    assert!((20 << 10..=40 << 10).contains(&store.engine.retained_wal_bytes()));
    assert!(store.segment_files().len() <= 2, "{:?}", store.segment_files());
    assert_eq!(store.engine.unlogged_since(mark), None);
    assert_eq!(ViewLoss::of(&store.keys(mark).unwrap_err()), Some(ViewLoss::WalRemoved));
    let used = store.machine.disk.used_bytes();
    store.engine.retain_wal(None);
    assert!(store.machine.disk.used_bytes() <= used - (20 << 10));
}

#[test]
fn full_disk_frees_retained_segments_before_it_refuses_a_write() {
    let sizes = Options { memtable_bytes: 64 << 10, segment_bytes: 64 << 10, ..options(Durability::None) };
    let (store, mark) = Store::new(&Options { table_bytes: 64 << 10, ..sizes }, u64::MAX);
    store.machine.disk.set_capacity(Some(store.machine.disk.used_bytes() + (1 << 20)));
    (0..100).for_each(|_| store.set(0..10, 3000));
    assert!(store.engine.retained_wal_bytes() > 0);
    assert_eq!(store.engine.unlogged_since(mark), None);
}

#[test]
fn damaged_frame_fails_the_listing_and_ends_the_earlier_marks() {
    // Zeros look like the end of a segment.
    for (offset, damage) in [(0, [0; 28]), (40, [0xff; 28])] {
        let (store, first) = Store::new(&options(Durability::None), u64::MAX);
        store.set(0..3, 100);
        store.engine.await_written().unwrap();
        let damaged = store.engine.mark_wal().position;
        store.set(3..6, 100);
        store.engine.await_written().unwrap();
        let path = Path::new("/data").join(&store.segment_files()[0]);
        store
            .machine
            .disk
            .open(&path, OpenMode::ReadWrite)
            .unwrap()
            .write_at(&damage, damaged.offset + offset)
            .unwrap();
        store.set(6..100, 100);
        assert_eq!(ViewLoss::of(&store.keys(first).unwrap_err()), Some(ViewLoss::WalUnreadable));
        assert_eq!(store.engine.unlogged_since(first), None);
        assert_eq!(store.engine.unlogged_since(store.engine.mark_wal()), Some(Vec::new()));
    }
}

#[test]
fn dropped_partitions_are_reported_until_the_next_mark() {
    let (store, mark) = Store::new(&options(Durability::None), u64::MAX);
    let slots = |from: u16, to: u16| vec![ScanRange { from: from.to_be_bytes().into(), to: to.to_be_bytes().into() }];
    store.engine.drop_hidden_ranges(&mut || slots(0, 64)).unwrap();
    store.engine.drop_ranges(&mut || slots(64, 129)).unwrap();
    store.engine.drop_in_partitions(&[PartitionId(7)], &mut || slots(448, 512)).unwrap();
    assert_eq!(store.engine.unlogged_since(mark), Some([1, 2, 7].map(PartitionId).into()));
    assert_eq!(store.engine.unlogged_since(store.engine.mark_wal()), Some(Vec::new()));
}

#[test]
fn lookup_view_causes_no_flush_and_keeps_its_moment() {
    let (store, _) = Store::new(&options(Durability::None), 0);
    store.set(0..100, 100);
    let state = contents(&store.engine, 50).unwrap();
    let files = store.machine.disk.files();
    let view = store.engine.lookup_view();
    store.machine.pool.run_until_idle();
    assert_eq!(store.machine.disk.files(), files);
    let check = || (0..150).map(key).for_each(|key| assert_eq!(view.get(&key).unwrap().as_ref(), state.get(&key)));
    put_all(&store.machine, &store.engine, &[99, 98, 0, 149].map(|number| (key(number), record(0, b"new")))).unwrap();
    assert_eq!(get(&store.engine, &key(99)).unwrap(), Some(record(0, b"new")));
    check();
    store.set(50..150, 7);
    check();
    let all = ScanRange { from: vec![0, 0], to: vec![0x40, 0] };
    store.engine.drop_ranges(&mut || vec![all.clone()]).unwrap();
    check();
    let scan = view.scan(&all, |_, _| std::ops::ControlFlow::<()>::Continue(()));
    assert_eq!(ViewLoss::of(&scan.unwrap_err()), Some(ViewLoss::NotScannable));
}
