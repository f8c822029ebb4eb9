//! Tests that background work reports a damaged block, passes it, and does not read it over and over.

use std::collections::BTreeSet;
use std::path::Path;

use annulus_base::types::{Database, Lsn};
use annulus_env::worker::Worker as _;
use annulus_model::causality::{Actor, Ballot, Dot, Time};

use crate::replica::eviction::SampleCursors;
use crate::replica::large::staged::StoredVersion;
use crate::replica::tests::expiry_index::{HOUR_MS, after, remove_index, restarted, set_keys};
use crate::replica::tests::harness::TestReplica;
use crate::replica::{CacheLimit, EvictionOrder, GLOBAL_LOG, Replica, Sequence, StagedEnd};

const KEYS: u64 = 60;
/// All keys lie in one partition.
const PREFIX: &str = "{tag} a key with a long name ";

fn cell(index: u64) -> Vec<u8> {
    Replica::cell(Database(0), format!("{PREFIX}{index}").as_bytes())
}

/// Flips a bit in the first block of the only table, and restarts.
fn damage(node: TestReplica) -> TestReplica {
    node.compact();
    let disk = &node.machine.disk;
    let tables = Vec::from_iter(disk.files().into_iter().filter(|path| path.extension() == Some("table".as_ref())));
    assert_eq!(tables.len(), 1, "{tables:?}");
    disk.flip_bit(&Path::new("data").join(tables[0].file_name().expect("a file")), 8 * 20);
    node.restart()
}

fn unreadable_keys(node: &TestReplica) -> u64 {
    let count = (0..KEYS).filter(|index| node.replica.fetch(vec![cell(*index)]).is_err()).count() as u64;
    assert!((1..KEYS / 2).contains(&count), "{count}");
    count
}

fn repair(node: &TestReplica) {
    node.replica.engine().rewrite_corrupt_tables().expect("a sound disk");
}

#[test]
fn expiry_passes_damage_and_comes_back_after_its_repair() {
    for is_indexed in [false, true] {
        let node = restarted();
        set_keys(&node, PREFIX, 0..KEYS, Some(HOUR_MS));
        if !is_indexed {
            remove_index(&node);
        }
        let mut node = damage(node);
        after(&mut node, 0);
        assert!(is_indexed || node.replica.engine().damage().len() == 1);
        after(&mut node, 2 * HOUR_MS);
        assert_eq!(node.count(0), unreadable_keys(&node), "{is_indexed}");
        assert_eq!(node.replica.describe_scans(), Vec::<String>::new());
        let scanned = node.scanned();
        after(&mut node, HOUR_MS);
        assert_eq!((node.scanned(), node.reaper_field("unindexed_partitions")), (scanned, 1), "{is_indexed}");
        repair(&node);
        assert_eq!((after(&mut node, 0), node.reaper_field("unindexed_partitions")), ((0, 0), 0));
    }
}

#[test]
fn interrupted_flush_ends_in_spite_of_damage() {
    let node = restarted();
    set_keys(&node, PREFIX, 0..KEYS, None);
    let mut node = damage(node);
    let time = Time::from_ms(node.now_ms() + 100);
    node.advance(200);
    node.set(0, "{tag} newer", b"value");
    node.replica.apply_flushes([(Database(0), time)]).expect("a sound disk");
    for _ in 0..20 {
        node.reaper.work();
        node.machine.pool.run_until_idle();
    }
    assert!(!node.replica.has_flushed_data());
    assert_eq!(node.count(0), unreadable_keys(&node) + 1);
    repair(&node);
    assert_eq!(after(&mut node, 0), (1, 1));
}

#[test]
fn cache_mode_measures_and_samples_the_keys_behind_damage() {
    let node = restarted();
    set_keys(&node, PREFIX, 0..KEYS, None);
    let node = damage(node);
    let limit = CacheLimit { max_bytes: 1, order: EvictionOrder::Random, is_volatile: false, is_agreed: true };
    node.replica.set_cache_limit(Some(limit), 0);
    node.replica.measure_data().expect("damage is passed");
    assert_eq!(node.replica.engine().damage().len(), 1);
    let bytes = node.replica.data_bytes();
    assert!(!node.replica.eviction().stats().is_measuring);
    let sample = node.replica.sample(&mut SampleCursors::default(), 1000, false);
    assert_eq!(sample.keys.len() as u64, KEYS - unreadable_keys(&node));
    assert_eq!(sample.keys.iter().map(|key| key.bytes).sum::<u64>(), bytes);
}

#[test]
fn view_of_a_backup_reports_damage() {
    let node = restarted();
    set_keys(&node, PREFIX, 0..KEYS, None);
    let node = damage(node);
    let view = node.replica.engine().read_view().expect("a sound disk");
    assert_eq!(node.replica.engine().damage(), Vec::<String>::new());
    assert!((0..KEYS).any(|index| view.get(&cell(index)).is_err()));
    assert_eq!(node.replica.engine().damage().len(), 1);
}

const END: StagedEnd = StagedEnd { header: Vec::new(), chunks: 1 };

/// Returns a replica that cannot read its first keys, and a batch and a dot for staged versions.
fn damaged_lock_holder() -> (TestReplica, Sequence, Dot) {
    let node = restarted();
    set_keys(&node, PREFIX, 0..KEYS, None);
    let node = damage(node);
    let batch = Sequence { ballot: Ballot::from_words([2, 3]).expect("a ballot"), number: 1 };
    let dot = Dot::new(Actor::from_bits(1 << 40), Time::from_ms(node.now_ms() + HOUR_MS));
    (node, batch, dot)
}

fn stored_version(cell: Vec<u8>, dot: Dot, chunk_set: u64) -> StoredVersion {
    StoredVersion { cell, dot, chunk_set, written_after: Lsn(0), unmerged_at: Lsn(0), end: END }
}

#[test]
fn unreadable_result_of_a_transaction_is_not_taken_for_a_lost_one() {
    let (node, batch, dot) = damaged_lock_holder();
    let restore = |cell| {
        node.replica.large().restore_staged(GLOBAL_LOG, batch, stored_version(cell, dot, 1));
    };
    let unreadable = (0..KEYS).map(cell).find(|cell| node.replica.fetch(vec![cell.clone()]).is_err());
    let without_chunks = Replica::cell(Database(0), b"{tag} z");
    restore(unreadable.expect("a damaged block"));
    restore(without_chunks.clone());
    assert!(node.replica.large().check_restored_versions().is_err());
    repair(&node);
    restore(without_chunks);
    assert!(matches!(node.replica.large().check_restored_versions(), Ok(false)));
    assert!(matches!(node.replica.large().check_restored_versions(), Ok(true)), "it was dropped");
}

#[test]
fn salvage_drops_only_the_staged_versions_that_may_be_damaged_and_waits_for_them() {
    let (node, batch, dot) = damaged_lock_holder();
    let cells = BTreeSet::from_iter((0..KEYS).map(cell));
    let unreadable = cells.first().expect("a key");
    let sound = cells.last().expect("a key");
    assert!(node.replica.fetch(vec![unreadable.clone()]).is_err());
    let restore = |cell: &[u8], chunk_set| {
        let version = stored_version(cell.to_vec(), dot, chunk_set);
        node.replica.large().restore_staged(GLOBAL_LOG, batch, version);
    };
    restore(sound, 2);
    let before = node.replica.assess_damage().expect("a sound disk");
    assert!(!before.has_collections && before.partitions.contains(&node.replica.partition_of_cell(sound)));
    restore(unreadable, 1);
    assert!(!node.replica.salvage(&before).expect("a sound disk"));
    let found = node.replica.assess_damage().expect("a sound disk");
    assert!(found.has_collections);
    assert!(node.replica.salvage(&found).expect("a sound disk"));
    let kept = node.replica.large_store().staged.stored(GLOBAL_LOG, batch, node.replica.engine());
    assert_eq!(Vec::from_iter(kept.iter().map(|version| &version.cell)), [sound]);
}
