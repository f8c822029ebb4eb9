//! Tests of how the cost of bookkeeping and lookups grows with the number of tables.

use std::path::Path;
use std::sync::Arc;

use annulus_base::types::{Lsn, SLOTS};
use annulus_env::Disk;

use crate::manifest::{ManifestEdit, ManifestFile, ManifestState, PlacedTable};
use crate::options::{Durability, Options};
use crate::run::Run;
use crate::table::{TableInfo, table_path};
use crate::table_set::tests::{Map, Store};
use crate::table_set::{JobProgress, RangeDrop};
use crate::visits;

/// The key at `index` of `count` evenly spaced ones.
fn spaced_key(index: u64, count: u64) -> u64 {
    ((u128::from(index) * u128::from(SLOTS)) << 48).div_ceil(u128::from(count)) as u64
}

/// A store with `count` tables in level 5, an eighth as many in level 4, and so on. Level 4 is a little too large.
/// The manifest gives them bounds and sizes; the files are links to one small table.
fn hollow_store(count: u64) -> Store {
    let store = Store::new(1);
    store.flush(&Map::from([(vec![0], vec![0])]), 1).expect("sound");
    let (mut state, view) = store.tables.state_and_view();
    let template = Arc::clone(&view.levels[0][0].tables()[0]);
    let dir = store.options.dir.clone();
    state.tables.clear();
    for (level, count) in [(5, count), (4, count / 7), (3, count / 80), (2, count / 800)] {
        for index in 0..count {
            let first = spaced_key(index, count).to_be_bytes().to_vec();
            let last = (spaced_key(index + 1, count) - 1).to_be_bytes().to_vec();
            let info = TableInfo { number: state.next_number, bytes: 32 << 20, first, last, ..template.info.clone() };
            store.disk.link(template.file.path(), &table_path(&dir, info.number)).expect("sound");
            state.tables.insert(info.number, PlacedTable { level, run: 0, info });
            state.next_number += 1;
        }
    }
    replace_manifest(&store, &dir, state);
    Store::open(store.disk, Options::new(dir, Durability::Sync)).expect("sound")
}

fn replace_manifest(store: &Store, dir: &Path, mut state: ManifestState) {
    let disk: Arc<dyn Disk> = Arc::new(store.disk.clone());
    state.next_number += 1;
    ManifestFile::create(&disk, dir, (state.next_number - 1, &state)).expect("sound");
}

/// Drops `database` in every `stride`th slot, as FLUSHDB does.
fn flush_database(store: &Store, database: u8, stride: usize) {
    let key = |slot: u16, database: u8| [&slot.to_be_bytes()[..], &[database]].concat();
    let drop = |slot| RangeDrop { from: key(slot, database), to: key(slot, database + 1), lsn: Lsn(2) };
    store.tables.drop_ranges(&(0..SLOTS).step_by(stride).map(drop).collect::<Vec<_>>()).expect("sound");
}

#[test]
fn planning_grows_linearly() {
    for count in [3_000, 30_000] {
        let mut store = hollow_store(count);
        let visits = visits::during(|| assert_eq!(store.compactor.step().expect("sound"), JobProgress::Again));
        assert!((count / 7..2 * count).contains(&(visits as u64)), "{visits} visits for {count} tables");
    }
}

#[test]
fn edits_after_flushdb_grow_linearly() {
    for (count, stride) in [(3_000, 10), (30_000, 1)] {
        let store = hollow_store(count);
        let limit = 20 * count as usize;
        flush_database(&store, 1, stride);
        let visits = visits::during(|| flush_database(&store, 2, stride));
        assert!(visits < limit, "FLUSHDB: {visits} visits for {count} tables");
        let before = store.tables.view();
        assert_eq!(before.drops.ranges().len(), 2 * usize::from(SLOTS).div_ceil(stride));
        let edit = ManifestEdit { removed: vec![before.levels[4][0].tables()[9].info.number], ..Default::default() };
        let visits = visits::during(|| assert!(store.tables.shared.commit(edit).expect("sound")));
        assert!(visits < limit, "edit: {visits} visits for {count} tables");
        let after = store.tables.view();
        let address = |runs: &[Run]| runs[0].tables().as_ptr();
        assert_eq!(address(&before.levels[5]), address(&after.levels[5]), "an unchanged run is shared");
        assert!(Arc::ptr_eq(&before.levels[4][0].tables()[10], &after.levels[4][0].tables()[9]));
    }
}
