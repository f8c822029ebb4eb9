//! Tests that every key with a TTL is in the expiry index, and of what the index costs.

use std::ops::Range;
use std::path::Path;

use annulus_base::types::{Database, slot_of};
use annulus_env::worker::Worker;
use annulus_env::{Disk as _, OpenMode};
use annulus_model::causality::Context;
use annulus_storage::{DueEntry, ScanLimit, ScanRange};

use crate::replica::expiry::index::PROGRESS_KEY;
use crate::replica::tests::harness::{TestReplica, key_set};
use crate::replica::tests::replication::{REPAIR, merge_record, read_record};
use crate::replica::{Action, Operand, Replica};

pub(super) const HOUR_MS: u64 = 3_600_000;

pub(super) fn restarted() -> TestReplica {
    let node = TestReplica::fresh(1);
    node.advance(10_000);
    node.restart()
}

pub(super) fn set_keys(node: &TestReplica, prefix: &str, indexes: Range<u64>, ttl_ms: Option<u64>) {
    for index in indexes {
        node.set_until(0, &format!("{prefix}{index}"), b"value", ttl_ms.map(|ttl_ms| node.now_ms() + ttl_ms));
    }
}

fn entries(node: &TestReplica) -> Vec<DueEntry> {
    let all = ScanLimit { entries: usize::MAX, bytes: usize::MAX };
    node.replica.engine().due_page(&DueEntry::default(), u64::MAX, all).expect("a sound disk").entries
}

/// Leaves the store as a release without the index would have written it.
pub(super) fn remove_index(node: &TestReplica) {
    remove_entries(node);
    node.machine.pool.run_until_idle();
    let removed = node.replica.engine().overwrite(&PROGRESS_KEY, &[DueEntry::REMOVED]);
    assert!(matches!(removed, Ok(annulus_storage::Update::Done(_))));
}

fn remove_entries(node: &TestReplica) {
    for DueEntry { at_ms, key } in entries(node) {
        node.machine.pool.run_until_idle();
        drop(node.replica.engine().move_due(&key, Some(at_ms), None));
    }
    assert_eq!(entries(node), []);
}

/// Lets `ms` pass and runs both workers. Returns the numbers of live keys and stored keys.
pub(super) fn after(node: &mut TestReplica, ms: u64) -> (u64, u64) {
    node.advance(ms);
    node.reap();
    (node.replica.live_count(Database(0)), node.count(0))
}

#[test]
fn expiry_reads_two_entries_per_key_at_any_size() {
    for others in [400, 4000] {
        let mut node = restarted();
        set_keys(&node, "kept", 0..others / 2, None);
        set_keys(&node, "later", 0..others / 2, Some(9 * HOUR_MS));
        set_keys(&node, "due", 0..100, Some(2 * HOUR_MS));
        node.compact();
        node = node.restart();
        assert_eq!(after(&mut node, 2 * HOUR_MS + 99), (others + 100, others + 100));
        assert_eq!(after(&mut node, 1), (others, others + 100));
        assert_eq!(after(&mut node, 10_000), (others, others));
        assert_eq!((node.scanned(), node.reaper_field("arcs_read")), (200, 0), "{others} other keys");
        assert_eq!((node.replica.expiry().expired(), entries(&node).len() as u64), (100, others / 2));
    }
}

#[test]
fn only_a_new_or_earlier_ttl_adds_an_entry() {
    let mut node = restarted();
    let added = |node: &TestReplica| node.replica.engine().due_changes().added;
    set_keys(&node, "plain", 0..10, None);
    assert_eq!(added(&node), 0);
    for _ in 0..150 {
        set_keys(&node, "sliding", 0..10, Some(60_000));
        assert_eq!(after(&mut node, 1000), (20, 20));
    }
    assert_eq!((added(&node), node.scanned(), entries(&node).len()), (30, 20, 10), "one entry per key and TTL");
    set_keys(&node, "sliding", 0..5, Some(1000));
    assert_eq!(after(&mut node, 1100), (15, 20));
    node = node.restart();
    assert_eq!(after(&mut node, 57_999), (15, 15));
    assert_eq!(after(&mut node, 1), (10, 15));
    assert_eq!((after(&mut node, 10_000), entries(&node)), ((10, 10), vec![]));
}

#[test]
fn ttl_that_is_jittered_or_set_separately_reuses_its_entry() {
    let mut node = restarted();
    for round in 0..300 {
        set_keys(&node, "jittered", 0..1, Some(300_000 + round % 2 * 30_000));
        set_keys(&node, "separate", 0..1, None);
        set_keys(&node, "separate", 0..1, Some(300_000));
        node.advance(10);
    }
    assert!(entries(&node).len() <= 6, "{:?}", entries(&node));
    assert_eq!((after(&mut node, 300_089), after(&mut node, 1)), ((2, 2), (1, 2)));
    assert_eq!((after(&mut node, 60_000), entries(&node)), ((0, 0), vec![]));
}

#[test]
fn key_that_is_set_again_before_it_is_reaped_expires_on_time() {
    let mut node = restarted();
    for expired in 1..=3 {
        set_keys(&node, "k", 0..1, Some(1000));
        assert_eq!((after(&mut node, 1100), node.replica.expiry().expired()), ((0, 1), expired));
    }
}

#[test]
fn transactions_and_merges_add_entries() {
    let mut node = restarted();
    let sender = restarted();
    let write = Action::Write { value: Operand::default(), expiry: Some(node.now_ms() + 1000) };
    // The index lies in the shard of the last partition.
    let is_last = |tag: &String| node.replica.layout().partition_of(slot_of(Database(0), tag.as_bytes())).0 == 255;
    let last = (0..10_000).map(|index| format!("{{{index}}}")).find(is_last).expect("some tag is there");
    for tag in ["{first}", &last] {
        let name = |path: &str| format!("{tag}{path}");
        node.apply(0, &name("plain"), write, b"v");
        let keys = key_set(&[&name("locked")]);
        let mut locked = node.lock(&keys);
        node.apply_locked(&mut locked, &name("locked"), write, b"v");
        locked.commit().expect("a sound disk");
        let txn = node.replica.lock_exclusive().expect("nobody else holds it");
        node.apply_exclusive(&txn, &name("exclusive"), write);
        node.replica.commit_exclusive(&txn).expect("a sound disk");
        drop(txn);
        sender.replicate(&name("merged"), write, b"v", &Context::new());
        let record = read_record(&sender, &name("merged"));
        merge_record(&node, &name("merged"), &record.view(), REPAIR);
    }
    node = node.restart();
    assert_eq!((after(&mut node, 1100), after(&mut node, 10_000)), ((0, 8), (0, 0)));
}

#[cfg(debug_assertions)]
#[test]
fn ttl_of_a_string_that_is_edited_in_place_adds_an_entry() {
    use crate::replica::{Change, Effect, Params};
    use crate::thresholds::Threshold;

    let expire: Change = |_, inputs, draft| {
        draft.expiry = Some(inputs.numbers[0].cast_unsigned());
        Effect::Touch
    };
    let mut node = restarted();
    let params = Params { numbers: [(node.now_ms() + 1000).cast_signed(), 0, 0], ..Params::default() };
    let actions = [Action::Write { value: Operand::default(), expiry: None }, Action::Change(expire, params)];
    Threshold::InPlaceBytes.set(Threshold::InPlaceBytes.least());
    let keys = key_set(&["locked"]);
    let mut locked = node.lock(&keys);
    for action in actions {
        node.apply_locked(&mut locked, "locked", action, b"v");
    }
    locked.commit().expect("a sound disk");
    let txn = node.replica.lock_exclusive().expect("nobody else holds it");
    for action in actions {
        node.apply_exclusive(&txn, "exclusive", action);
    }
    node.replica.commit_exclusive(&txn).expect("a sound disk");
    drop(txn);
    Threshold::InPlaceBytes.set(Threshold::InPlaceBytes.production());
    assert_eq!((after(&mut node, 1100), after(&mut node, 10_000)), ((0, 2), (0, 0)));
}

#[test]
fn record_that_arrives_expired_is_reaped() {
    let mut node = restarted();
    let sender = restarted();
    set_keys(&sender, "k", 0..1, Some(1000));
    set_keys(&node, "other", 0..600, Some(1000));
    assert_eq!(after(&mut node, HOUR_MS), (0, 0));
    node = node.restart();
    merge_record(&node, "k0", &read_record(&sender, "k0").view(), REPAIR);
    node = node.restart();
    assert_eq!((node.count(0), after(&mut node, 20_000)), (1, (0, 0)));
}

#[test]
fn locked_key_holds_up_no_other() {
    let mut node = restarted();
    set_keys(&node, "k", 0..20, Some(1000));
    let txn = node.replica.lock_keys(&key_set(&["k7"])).expect("nobody else holds it");
    assert_eq!((after(&mut node, 1100), after(&mut node, 20_000)), ((1, 20), (1, 1)));
    drop(txn);
    assert_eq!((after(&mut node, 250), after(&mut node, 10_000)), ((0, 1), (0, 0)));
    assert_eq!(entries(&node), []);
}

#[cfg(feature = "slow-tests")]
#[test]
fn keys_expire_after_a_power_loss_at_any_point() {
    for change in (0..120).step_by(3) {
        let mut node = restarted();
        set_keys(&node, "k", 0..300, Some(1000));
        set_keys(&node, "k", 0..150, Some(HOUR_MS));
        node.sync();
        node.advance(20_000);
        node.machine.disk.crash_at(node.machine.disk.changes() + change);
        for _ in 0..40 {
            node.timer.lock().work();
            node.reaper.work();
            node.machine.pool.run_until_idle();
        }
        let next = node.machine.crash();
        drop(node);
        let mut node = TestReplica::start(next).expect("what a crash leaves can be opened");
        assert_eq!((after(&mut node, 20_000), after(&mut node, HOUR_MS)), ((150, 150), (0, 0)), "change {change}");
    }
}

#[test]
fn old_store_is_indexed_by_one_resumable_scan() {
    let mut node = restarted();
    set_keys(&node, "old", 0..1000, Some(HOUR_MS));
    set_keys(&node, "soon", 0..1, Some(1000));
    remove_index(&node);
    node = node.restart();
    let partitions = node.reaper_field("unindexed_partitions");
    set_keys(&node, "soon", 0..1, Some(2000));
    node.advance(2100);
    node.machine.pool.run_until_idle();
    node.timer.lock().work();
    assert_eq!(node.replica.expiry().expired(), 1, "a key that is written meanwhile does not wait for the scan");
    while node.reaper_field("arcs_read") < 100 {
        node.timer.lock().work();
        node.machine.pool.run_until_idle();
    }
    node.run_reaper();
    let scanned = node.scanned();
    node = node.restart();
    assert_eq!(node.reaper_field("unindexed_partitions"), partitions - 100);
    node.run_timer();
    // A page that meets backpressure is partly read again.
    assert!((1001..1100).contains(&(scanned + node.scanned())), "{scanned} + {}", node.scanned());
    assert_eq!((node.reaper_field("unindexed_partitions"), after(&mut node, HOUR_MS + 10_000)), (0, (0, 0)));
}

#[test]
fn old_store_on_a_full_disk_frees_its_expired_keys() {
    let mut node = restarted();
    set_keys(&node, "{k}due", 0..10, Some(1000));
    set_keys(&node, "{k}later", 0..10, Some(HOUR_MS));
    remove_index(&node);
    node = node.restart();
    node.machine.disk.set_capacity(Some(node.machine.disk.used_bytes() + (90 << 10)));
    node.replica.engine().freeze().expect("the reserve is for flushes too");
    assert!(node.replica.engine().check_space().is_err());
    after(&mut node, 2000);
    assert_eq!((after(&mut node, 11_000), entries(&node)), ((10, 10), vec![]));
    node.machine.disk.set_capacity(None);
    node.replica.engine().freeze().expect("there is room");
    after(&mut node, 20_000);
    assert_eq!(after(&mut node, HOUR_MS), (0, 0));
}

#[test]
fn lost_entries_are_added_again_after_a_salvage() {
    let mut node = restarted();
    set_keys(&node, "k", 0..50, Some(HOUR_MS));
    remove_entries(&node);
    let mut repair = node.replica.engine().begin_repair().expect("a sound disk");
    repair.add_lost(DueEntry::range());
    drop(node.replica.reindex_after(&mut repair));
    repair.commit().expect("a sound disk");
    node = node.restart();
    assert_eq!((after(&mut node, 0), after(&mut node, 2 * HOUR_MS)), ((50, 50), (0, 0)));
}

const DAMAGED_KEYS: u64 = 50;
/// The number of places at which a table is damaged.
const PLACES: u64 = 16;

/// Writes keys with a TTL and their entries to one table, and flips a bit in it. One more key stays in the WAL.
fn with_damaged_table(place: u64) -> TestReplica {
    let node = restarted();
    set_keys(&node, "a key with a long name ", 0..DAMAGED_KEYS, Some(HOUR_MS));
    node.compact();
    set_keys(&node, "unflushed", 0..1, Some(HOUR_MS));
    let disk = &node.machine.disk;
    let dir = Path::new("data");
    let tables = Vec::from_iter(disk.list(dir).expect("it exists").into_iter().filter(|name| name.contains(".table")));
    assert_eq!(tables.len(), 1, "{tables:?}");
    let table = dir.join(&tables[0]);
    let bytes = disk.open(&table, OpenMode::Read).and_then(|file| file.len()).expect("it exists");
    disk.flip_bit(&table, 8 * (bytes * place / PLACES));
    node.restart()
}

/// Reads all tables, as the scrub would. Returns the number of keys with a readable record, and whether only entries are lost.
fn find_damage(node: &TestReplica) -> (u64, bool) {
    let engine = node.replica.engine();
    let all = ScanRange { from: Vec::new(), to: vec![u8::MAX] };
    drop(engine.scan(&all, ScanLimit { entries: usize::MAX, bytes: usize::MAX }, &mut |_, _| ()));
    let is_readable = |index: &u64| {
        node.replica
            .fetch(vec![Replica::cell(Database(0), format!("a key with a long name {index}").as_bytes())])
            .is_ok()
    };
    let lost = engine.damaged_ranges().expect("the table can be opened");
    let is_in_index = !lost.is_empty() && lost.iter().all(|range| range.from >= DueEntry::range().from);
    ((0..DAMAGED_KEYS).filter(is_readable).count() as u64, is_in_index)
}

#[test]
fn keys_expire_although_any_block_of_the_index_is_damaged() {
    let mut replaced = 0;
    for place in 0..PLACES {
        let (readable, is_in_index) = find_damage(&with_damaged_table(place));
        let mut node = with_damaged_table(place);
        for _ in 0..4 {
            after(&mut node, HOUR_MS);
        }
        let stored = node.count(0);
        let damage = node.replica.engine().damage();
        assert_eq!(node.get(0, "unflushed0"), None);
        assert_eq!(stored, DAMAGED_KEYS - readable, "place {place}: {damage:?}");
        assert!(!is_in_index || damage.is_empty(), "place {place}: {damage:?}");
        assert!(readable == DAMAGED_KEYS || !damage.is_empty(), "place {place}: lost records need a salvage");
        replaced += u64::from(is_in_index);
    }
    assert!(replaced > 0, "no place is in the index");
}

#[cfg(feature = "slow-tests")]
#[test]
fn repair_of_the_index_survives_a_power_loss_at_any_point() {
    let place = (0..PLACES).find(|place| find_damage(&with_damaged_table(*place)).1).expect("one is in the index");
    let mut replaced = Vec::new();
    for change in 0..40 {
        let mut node = with_damaged_table(place);
        find_damage(&node);
        node.machine.disk.crash_at(node.machine.disk.changes() + change);
        node.reaper.work();
        let next = node.machine.crash();
        drop(node);
        let mut node = TestReplica::start(next).expect("what a crash leaves can be opened");
        replaced.push(!find_damage(&node).1);
        let counts = [(); 4].map(|()| after(&mut node, HOUR_MS));
        assert_eq!((counts[3], node.replica.engine().damage()), ((0, 0), vec![]), "change {change}");
    }
    assert!(!replaced[0] && replaced[39], "{replaced:?}");
}

#[cfg(feature = "slow-tests")]
#[test]
fn entries_of_deleted_and_flushed_keys_do_not_pile_up() {
    for flushes in [false, true] {
        let mut node = restarted();
        set_keys(&node, "gone", 0..6000, Some(1000 * HOUR_MS));
        if flushes {
            node.flush(&[0]).expect("a sound disk");
        } else {
            (0..6000).for_each(|index| assert!(node.delete(0, &format!("gone{index}"))));
        }
        set_keys(&node, "kept", 0..50, Some(HOUR_MS));
        set_keys(&node, "kept", 0..25, Some(2 * HOUR_MS));
        node.machine.pool.run_until_idle();
        node.run_reaper();
        node = node.restart();
        assert_eq!((after(&mut node, 0), after(&mut node, 1000)), ((50, 50), (50, 50)));
        assert_eq!(entries(&node).len(), 50, "flushes: {flushes}");
        assert_eq!((after(&mut node, HOUR_MS), after(&mut node, HOUR_MS + 10_000)), ((25, 50), (0, 0)));
    }
}
