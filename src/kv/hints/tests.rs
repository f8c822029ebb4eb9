//! Tests of the hint store on a simulated machine, with power losses, tiny limits and SSTables.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use annulus_base::types::{Database, NodeNumber, PartitionLayout, slot_of};
use annulus_env::sim::SimMachine;
use annulus_env::worker::{WorkState, Worker};
use annulus_model::causality::{Actor, Context, Dot, Record, RecordView, Time, Version, overwrite};
use annulus_model::ring::Topology;
use annulus_storage::Durability;
use tokio::sync::watch;

use crate::hints::{DirtyMark, Hint, HintSettings, HintStore, HintStoreParts, HintWorker};

const AWAY: NodeNumber = NodeNumber(2);
const OTHER: NodeNumber = NodeNumber(3);
const HOUR: Duration = Duration::from_secs(3600);

fn topology() -> Arc<Topology> {
    Arc::new(Topology::uniform(3, 3))
}

/// A hint store with its worker on a simulated machine.
struct TestStore {
    machine: SimMachine,
    hints: Arc<HintStore>,
    worker: HintWorker,
    _topology: watch::Sender<Arc<Topology>>,
}

impl TestStore {
    fn open(machine: SimMachine, durability: Durability, max_bytes: u64) -> TestStore {
        let (sender, topology) = watch::channel(topology());
        let settings = HintSettings { dir: Path::new("data/hints").into(), durability, max_bytes, max_age: HOUR };
        let hints = HintStore::open(HintStoreParts { env: machine.env(), topology, settings }).expect("a sound disk");
        let worker = HintWorker::new(Arc::clone(&hints));
        TestStore { machine, hints, worker, _topology: sender }
    }

    fn new(max_bytes: u64) -> TestStore {
        let mut fixture = TestStore::open(SimMachine::new(1), Durability::Sync, max_bytes);
        fixture.run_worker();
        fixture
    }

    /// Runs the worker until it is idle.
    fn run_worker(&mut self) {
        while !matches!(self.worker.work(), WorkState::Idle(_)) {
            self.machine.clock.advance(Duration::from_millis(100));
            self.machine.pool.run_until_idle();
        }
    }

    fn store(&self, node: NodeNumber, key: &str, record: &Record) {
        self.hints.store(node, Database(0), key.as_bytes(), record.as_bytes());
    }

    fn page(&self, node: NodeNumber) -> Vec<(String, Record)> {
        let mut all = Vec::new();
        let mut from = None;
        loop {
            let page = self.hints.page(node, from, 200).expect("a sound disk");
            let read = |hint: Hint| {
                (String::from_utf8(hint.key).expect("text"), Record::decode(hint.record).expect("a record"))
            };
            all.extend(page.hints.into_iter().map(read));
            from = page.next;
            if from.is_none() {
                return all;
            }
        }
    }

    fn usage(&self, node: NodeNumber) -> (u64, u64) {
        let usage = self.hints.nodes().into_iter().find(|(of, _)| *of == node);
        usage.map_or((0, 0), |(_, usage)| (usage.count, usage.bytes))
    }

    fn remove_delivered(&self, key: &str, record: &Record) {
        let hint = Hint { database: Database(0), key: key.into(), record: record.as_bytes().to_vec() };
        self.hints.remove_delivered(AWAY, &hint).expect("a sound disk");
    }
}

/// Builds a record in which one version by `actor` replaces `old`.
fn record(old: Option<&Record>, actor: u64, time: u64, payload: &[u8]) -> Record {
    let none = RecordView::default();
    let old = old.map(Record::view).unwrap_or(none);
    let version =
        Version { dot: Dot::new(Actor::from_bits(actor), Time(time)), payload, expiry: None, ..Version::default() };
    overwrite(&old, &Context::new(), Time::ZERO, version).expect("room").to_record()
}

fn bytes_of(key: &str, record: &Record) -> u64 {
    (3 + key.len() + record.as_bytes().len()) as u64
}

#[test]
fn records_merge_per_key_and_survive_power_loss() {
    let mut fixture = TestStore::new(1 << 20);
    let one = record(None, 1, 5, b"one");
    let sibling = record(None, 2, 6, b"beside");
    let two = record(Some(&one), 1, 7, b"two");
    [&two, &one, &sibling].into_iter().for_each(|record| fixture.store(AWAY, "k", record));
    fixture.store(AWAY, "l", &one);
    fixture.store(OTHER, "k", &one);
    fixture.machine.pool.run_until_idle();
    let check = |fixture: &TestStore| {
        let stored = fixture.page(AWAY);
        assert_eq!(stored.iter().map(|(key, _)| key.as_str()).collect::<Vec<_>>(), ["k", "l"]);
        let both = stored[0].1.view();
        assert_eq!(both.versions().map(|version| version.payload).collect::<Vec<_>>(), [&b"two"[..], b"beside"]);
        assert_eq!(fixture.page(OTHER), [("k".to_owned(), one.clone())]);
        (fixture.usage(AWAY), fixture.usage(OTHER))
    };
    let before = check(&fixture);
    assert_eq!(before.1, (1, bytes_of("k", &one)));
    assert_eq!(fixture.hints.stats().stored, 5);
    fixture = TestStore::open(fixture.machine.crash(), Durability::Sync, 1 << 20);
    assert_eq!((fixture.usage(AWAY), fixture.hints.stats().is_counted), ((0, 0), false), "counted later");
    fixture.store(AWAY, "k", &record(Some(&two), 1, 9, b"three"));
    fixture.run_worker();
    assert_eq!((fixture.usage(OTHER), fixture.hints.stats().is_counted), (before.1, true));
    assert_eq!(fixture.usage(AWAY), (2, before.0.1 + 2), "`three` is 2 bytes longer than `two`");
}

#[test]
fn worker_writes_out_appends_without_sync() {
    for durability in [Durability::EverySec, Durability::None] {
        let mut fixture = TestStore::open(SimMachine::new(1), durability, 1 << 20);
        fixture.run_worker();
        fixture.store(AWAY, "k", &record(None, 1, 5, b"one"));
        assert!(!matches!(fixture.worker.work(), WorkState::Idle(_)));
        let fixture = TestStore::open(fixture.machine.kill(), durability, 1 << 20);
        assert_eq!(fixture.page(AWAY).len(), 1);
    }
}

#[test]
fn overflow_is_counted_and_marks_the_partition() {
    let fixture = TestStore::new(600);
    let large = record(None, 1, 5, &[7; 400]);
    fixture.store(AWAY, "a", &large);
    fixture.store(AWAY, "b", &large);
    fixture.store(OTHER, "a", &record(None, 1, 5, b"small"));
    let stats = fixture.hints.stats();
    assert_eq!((stats.stored, stats.overflowed, stats.dirty_partitions), (2, 1, 1));
    assert_eq!(stats.bytes, fixture.usage(AWAY).1 + fixture.usage(OTHER).1);
    assert!(stats.bytes <= stats.limit_bytes);
    let partition = PartitionLayout::default().partition_of(slot_of(Database(0), b"b"));
    let marked: Vec<_> = fixture.hints.dirty_partitions(AWAY).into_iter().map(|(partition, _)| partition).collect();
    assert_eq!((marked, fixture.hints.dirty_partitions(OTHER).len()), (vec![partition], 0));
    fixture.remove_delivered("a", &large);
    fixture.store(AWAY, "b", &large);
    assert_eq!((fixture.usage(AWAY).0, fixture.hints.stats().overflowed), (1, 1), "there is room again");
}

#[test]
fn mark_survives_power_loss_until_compared() {
    let mut fixture = TestStore::new(10);
    let one = record(None, 1, 5, b"one");
    let lose = |fixture: &TestStore| fixture.store(AWAY, "k", &one);
    let marked = |fixture: &TestStore| fixture.hints.dirty_partitions(AWAY).first().copied();
    lose(&fixture);
    let (partition, number) = marked(&fixture).expect("it did not fit");
    lose(&fixture);
    fixture.hints.clear_mark(DirtyMark { node: AWAY, partition }, number);
    assert!(marked(&fixture).is_some(), "more was given up meanwhile");
    let crash = |mut fixture: TestStore| {
        fixture.run_worker();
        TestStore::open(fixture.machine.crash(), Durability::Sync, 10)
    };
    fixture = crash(fixture);
    let (same, number) = marked(&fixture).expect("it is on disk");
    assert_eq!(same, partition);
    fixture.hints.clear_mark(DirtyMark { node: AWAY, partition }, number);
    fixture = crash(fixture);
    assert_eq!((marked(&fixture), fixture.hints.dirty_nodes().len()), (None, 0));
}

#[test]
fn no_hint_is_stored_for_a_non_member() {
    let fixture = TestStore::new(1 << 20);
    fixture.store(NodeNumber(9), "k", &record(None, 1, 5, b"one"));
    let stats = fixture.hints.stats();
    assert_eq!((stats.non_members, stats.stored, stats.nodes), (1, 0, Vec::new()));
}

#[test]
fn updated_hint_is_not_removed() {
    let fixture = TestStore::new(1 << 20);
    let one = record(None, 1, 5, b"one");
    fixture.store(AWAY, "k", &one);
    let two = record(Some(&one), 1, 7, b"two");
    fixture.store(AWAY, "k", &two);
    fixture.remove_delivered("k", &one);
    assert_eq!(fixture.page(AWAY), [("k".to_owned(), two.clone())]);
    fixture.remove_delivered("k", &record(Some(&two), 2, 9, b"three"));
    assert_eq!((fixture.page(AWAY).len(), fixture.usage(AWAY), fixture.hints.stats().delivered), (0, (0, 0), 1));
}

#[test]
fn expired_hint_is_dropped_and_marks_the_partition() {
    let mut fixture = TestStore::new(1 << 20);
    let one = record(None, 1, 5, b"one");
    fixture.store(AWAY, "old", &one);
    fixture.store(AWAY, "added-to", &one);
    fixture.machine.clock.advance(HOUR / 2);
    fixture.store(AWAY, "young", &one);
    fixture.store(AWAY, "added-to", &record(Some(&one), 1, 7, b"two"));
    fixture.run_worker();
    assert_eq!(fixture.usage(AWAY).0, 3, "nothing is too old yet");
    fixture.machine.clock.advance(HOUR / 2 + Duration::from_millis(1));
    fixture.run_worker();
    let keys: Vec<String> = fixture.page(AWAY).into_iter().map(|(key, _)| key).collect();
    assert_eq!(keys, ["added-to", "young"]);
    let stats = fixture.hints.stats();
    assert_eq!((stats.aged, stats.dirty_partitions, fixture.usage(AWAY).0), (1, 1, 2));
    let now_ms = annulus_env::Clock::wall_ms(&*fixture.machine.clock);
    assert!(stats.nodes[0].1.oldest_ms + HOUR.as_millis() as u64 > now_ms);
    fixture.machine.clock.advance(HOUR);
    fixture.run_worker();
    assert_eq!((fixture.page(AWAY).len(), fixture.hints.stats().aged), (0, 3));
}

#[test]
fn record_merges_with_a_hint_on_disk() {
    let mut fixture = TestStore::new(1 << 20);
    let one = record(None, 1, 5, b"one");
    fixture.store(AWAY, "k", &one);
    fixture.hints.engine.freeze().expect("a sound disk");
    fixture.store(AWAY, "l", &one);
    fixture.hints.engine.freeze().expect("a sound disk");
    let sibling = record(None, 2, 6, b"beside");
    fixture.store(AWAY, "k", &sibling);
    assert_eq!(fixture.page(AWAY)[0].1, one, "no reactor reads a table");
    fixture.run_worker();
    assert_eq!(fixture.page(AWAY)[0].1.view().versions().count(), 2);
    assert_eq!((fixture.usage(AWAY).0, fixture.hints.queue.lock().bytes), (2, 0));
    fixture.remove_delivered("l", &one);
    assert_eq!(fixture.usage(AWAY).0, 1, "from disk too");
}

#[test]
fn corrupt_hints_are_dropped_and_new_ones_stored() {
    let fixture = TestStore::new(1 << 20);
    let one = record(None, 1, 5, b"one");
    fixture.store(AWAY, "k", &one);
    fixture.store(OTHER, "k", &one);
    fixture.hints.engine.freeze().expect("a sound disk");
    fixture.machine.pool.run_until_idle();
    let machine = fixture.machine.kill();
    let tables: Vec<_> =
        machine.disk.files().into_iter().filter(|path| path.extension() == Some("table".as_ref())).collect();
    assert!(!tables.is_empty());
    tables.iter().for_each(|table| machine.disk.flip_bit(table, 8 * 20));
    let mut fixture = TestStore::open(machine, Durability::Sync, 1 << 20);
    // The record must be merged with a hint that cannot be read.
    fixture.store(AWAY, "k", &one);
    fixture.run_worker();
    let stats = fixture.hints.stats();
    assert!(
        stats.is_counted && stats.dirty_partitions == 3 * u64::from(PartitionLayout::default().partitions()),
        "{stats:?}"
    );
    assert_eq!((fixture.page(AWAY).len(), fixture.page(OTHER).len()), (1, 0));
    fixture.store(OTHER, "l", &one);
    assert_eq!((fixture.usage(AWAY).0, fixture.usage(OTHER).0), (1, 1));
}

#[test]
fn space_of_removed_hints_is_reclaimed() {
    let mut fixture = TestStore::new(1 << 20);
    let one = record(None, 1, 5, b"one");
    let keys: Vec<String> = (0..1500).map(|number| format!("k{number}")).collect();
    keys.iter().for_each(|key| fixture.store(AWAY, key, &one));
    fixture.store(OTHER, "k", &one);
    keys.iter().for_each(|key| fixture.remove_delivered(key, &one));
    let entries = |fixture: &TestStore| {
        let mut count = 0;
        let limit = annulus_storage::ScanLimit { entries: 1 << 20, bytes: 1 << 30 };
        let range = super::format::all_hints();
        fixture.hints.engine.scan(&range, limit, &mut |_, _| count += 1).expect("a sound disk");
        count
    };
    assert_eq!(entries(&fixture), 1501);
    fixture.run_worker();
    assert_eq!((entries(&fixture), fixture.page(OTHER).len()), (1, 1));
    fixture.store(AWAY, "k0", &one);
    fixture = TestStore::open(fixture.machine.kill(), Durability::Sync, 1 << 20);
    fixture.run_worker();
    assert_eq!(
        (fixture.usage(AWAY).0, fixture.usage(OTHER).0, entries(&fixture)),
        (0, 1, 1),
        "unsynced, as `kill` leaves it"
    );
}
