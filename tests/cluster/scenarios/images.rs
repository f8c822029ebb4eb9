//! Tests that a new replica copies the SSTables of its partitions, and misses nothing that happens meanwhile.

use std::collections::BTreeMap;
use std::time::Duration;

use annulus_base::types::{Database, PartitionId, slot_of};
use annulus_kv::thresholds::Threshold;

use crate::oracle::thresholds::SmallThresholds;
use crate::scenarios::damaged_tables::damage_middle;
use crate::scenarios::key_locks_cluster::is_moving_to;
use crate::sim::cluster::{Cluster, Overrides};
use crate::sim::faults::{Fault, Rng, node_name};
use crate::sim::machine::CrashKind;

const SECOND: Duration = Duration::from_secs(1);
/// An install is due every two seconds, and the copy takes twelve.
const SETTINGS: Overrides = &[
    ("memtable-bytes", "1MB"),
    ("max-pair-bytes", "256KB"),
    ("move-bandwidth", "256KB"),
    ("purge-interval", "5s"),
    ("ordering", "slot"),
];
const TAGS: u64 = 20;
const KEYS_PER_TAG: u64 = 100;
const VALUE_BYTES: usize = 2000;
const NEW: usize = 2;
const THRESHOLDS: [(Threshold, usize); 3] =
    [(Threshold::MinImageBytes, 16), (Threshold::ImageBytes, 512 << 10), (Threshold::ImagePieceBytes, 32 << 10)];
const LIST_ELEMENTS: usize = 500;

/// Three nodes, of which the last is being replaced by an empty one.
struct Replacement {
    cluster: Cluster,
    expected: BTreeMap<String, Option<String>>,
    rng: Rng,
    _thresholds: SmallThresholds,
}

impl Replacement {
    /// Returns once the new node has installed something. `options` are added to every tenth SET.
    fn begin(seed: u64, options: &str) -> Replacement {
        let mut replacement = Replacement::prepare(seed, options);
        replacement.start();
        replacement
    }

    /// Writes the strings, and a chunked list for each tag.
    fn prepare(seed: u64, options: &str) -> Replacement {
        let _thresholds = SmallThresholds::of(&THRESHOLDS);
        let mut cluster = Cluster::with_nodes(3, seed, SETTINGS);
        let mut expected = BTreeMap::new();
        let mut rng = Rng(seed);
        for tag in 0..TAGS {
            let push = format!("RPUSH {{{tag}}}list{}", " 0123456789".repeat(LIST_ELEMENTS));
            assert_eq!(cluster.ask(0, &push), format!(":{LIST_ELEMENTS}\r\n"));
        }
        for (tag, first) in (0..TAGS).flat_map(|tag| (0..KEYS_PER_TAG).step_by(10).map(move |first| (tag, first))) {
            let mut sets = Vec::new();
            for number in first..first + 10 {
                let key = format!("{{{tag}}}{number}");
                let value = String::from_iter((0..VALUE_BYTES).map(|_| char::from(b'0' + rng.below(43) as u8)));
                sets.push(format!("SET {key} {value}{}", if number == first { options } else { "" }));
                expected.insert(key, Some(value));
            }
            assert_eq!(cluster.ask(0, &sets.join("\n")), "+OK\r\n".repeat(10));
        }
        // The records fall below the purge floor.
        cluster.world.advance(30 * SECOND);
        Replacement { cluster, expected, rng, _thresholds }
    }

    fn start(&mut self) {
        drop(self.cluster.lose_disk(NEW, 0));
        self.cluster.inject(Fault::Start(NEW));
        self.run_until(|it| it.field("move_ingested_bytes:") > 0);
        assert!(!self.has_ended(), "the copy is too fast for this test");
    }

    fn hashes(&mut self, node: usize) -> Option<Vec<u64>> {
        self.cluster.world.with_coordinator(node_name(node), |it| async move {
            let partitions = (0..it.replica().layout().partitions()).map(PartitionId);
            partitions.map(|partition| it.replica().engine().range_hash(partition)).collect()
        })
    }

    /// A number in the new node's `INFO`, or 0.
    fn field(&mut self, prefix: &str) -> u64 {
        let info = self.cluster.try_ask(NEW, "INFO").unwrap_or_default();
        let number = |line: &str| line.strip_prefix(prefix)?.split(',').next()?.parse().ok();
        info.lines().find_map(number).unwrap_or(0)
    }

    fn has_ended(&mut self) -> bool {
        self.cluster.ask(0, "RING").contains("moving-arcs\r\n:0\r")
    }

    #[track_caller]
    fn run_until(&mut self, mut is_done: impl FnMut(&mut Replacement) -> bool) {
        let end = self.cluster.world.elapsed() + 180 * SECOND;
        while !is_done(self) {
            assert!(self.cluster.world.elapsed() < end, "{:?}", self.cluster.try_ask(NEW, "INFO"));
            self.cluster.world.advance(SECOND / 20);
        }
    }

    /// Overwrites, extends or deletes a few random keys.
    fn write(&mut self) {
        for _ in 0..3 {
            let key = format!("{{{}}}{}", self.rng.below(TAGS), self.rng.below(KEYS_PER_TAG));
            let (command, value) = match self.rng.below(3) {
                0 => (format!("DEL {key}"), None),
                1 => (format!("SET {key} new"), Some("new".to_owned())),
                _ => (format!("APPEND {key} +"), Some(self.expected[&key].clone().unwrap_or_default() + "+")),
            };
            let reply = self.cluster.ask(0, &command);
            assert!(!reply.starts_with('-'), "{command}: {reply}");
            self.expected.insert(key, value);
        }
    }

    /// Checks the new node's own copy, its count and its range hashes.
    #[track_caller]
    fn check(&mut self, lists: u64) {
        self.cluster.world.advance(2 * SECOND);
        for (key, value) in &self.expected {
            assert_eq!(&self.cluster.local_get(NEW, key), value, "{key}");
        }
        assert_eq!(self.field("db0:keys="), self.expected.values().flatten().count() as u64 + lists);
        for tag in 0..lists {
            let list = self.cluster.ask_at(NEW, "ONE", &format!("LRANGE {{{tag}}}list 0 -1"));
            assert_eq!(list.matches("0123456789").count(), LIST_ELEMENTS);
        }
        self.run_until(|it| it.hashes(NEW).is_some());
        assert!(self.hashes(NEW) == self.hashes(0));
    }
}

#[test]
fn new_replica_copies_tables_and_keeps_the_writes_meanwhile() {
    let mut replacement = Replacement::begin(6951, "");
    replacement.run_until(|it| {
        it.write();
        it.has_ended()
    });
    let installed = replacement.field("move_ingested_bytes:");
    assert!(installed > TAGS * KEYS_PER_TAG * VALUE_BYTES as u64 / 3, "{installed} bytes");
    replacement.check(TAGS);
}

#[test]
fn syncs_wait_for_open_rounds_only_after_records_were_discarded() {
    let [idle, busy] = [false, true].map(|writes| {
        let mut replacement = Replacement::prepare(6955, "");
        drop(replacement.cluster.lose_disk(NEW, 0));
        replacement.cluster.inject(Fault::Start(NEW));
        replacement.run_until(|it| it.field("exchange_received_bytes:") > 0);
        for tag in (0..TAGS).filter(|_| writes) {
            replacement.cluster.expect_ok(0, &format!("SET {{{tag}}}0 new"));
        }
        assert_eq!(replacement.field("move_ingested_bytes:"), 0);
        replacement.run_until(|it| it.field("move_ingested_bytes:") > 0);
        let installed_at = replacement.cluster.world.elapsed();
        let slots = Vec::from_iter((0..TAGS).map(|tag| slot_of(Database(0), format!("{{{tag}}}").as_bytes())));
        replacement.run_until(|it| {
            let facts = it.cluster.ledger_facts(NEW);
            slots.iter().any(|slot| facts.copied_at.contains_key(&facts.layout.partition_of(*slot)))
        });
        replacement.cluster.world.elapsed() - installed_at
    });
    assert!(idle < SECOND && busy > 9 * SECOND / 2, "{idle:?}, {busy:?}");
}

#[test]
fn copy_resumes_after_a_power_loss_with_what_it_has_installed() {
    let mut replacement = Replacement::begin(6952, "");
    replacement.run_until(|it| it.field("db0:keys=") > TAGS * KEYS_PER_TAG / 3);
    replacement.cluster.world.advance(SECOND / 4);
    let before = replacement.field("move_ingested_bytes:");
    replacement.cluster.inject(Fault::Die(NEW, CrashKind::Power));
    replacement.cluster.inject(Fault::Start(NEW));
    replacement.run_until(|it| it.field("move_ingested_bytes:") > 0 && it.has_ended());
    let after = replacement.field("move_ingested_bytes:");
    assert!(before + after < TAGS * KEYS_PER_TAG * VALUE_BYTES as u64 * 11 / 10, "{after} bytes after {before}");
    assert_eq!(replacement.field("exchange_records_received:"), 0);
    replacement.check(TAGS);
}

#[test]
fn range_hashes_of_images_survive_a_crash() {
    let mut replacement = Replacement::begin(6956, "");
    replacement.run_until(Replacement::has_ended);
    replacement.write();
    replacement.cluster.inject(Fault::Die(NEW, CrashKind::Kill));
    replacement.cluster.inject(Fault::Start(NEW));
    replacement.cluster.wait_for_all();
    replacement.check(TAGS);
}

#[test]
fn copy_goes_on_after_its_sources_restart() {
    let mut replacement = Replacement::begin(6957, "");
    for source in [0, 1] {
        replacement.cluster.inject(Fault::Die(source, CrashKind::Kill));
        replacement.cluster.world.advance(2 * SECOND);
        replacement.cluster.inject(Fault::Start(source));
        replacement.cluster.world.advance(2 * SECOND);
    }
    replacement.run_until(Replacement::has_ended);
    assert_eq!(replacement.field("exchange_records_received:"), 0);
    replacement.check(TAGS);
}

#[test]
fn damaged_source_gives_way_to_another() {
    let mut replacement = Replacement::prepare(6958, "");
    replacement.cluster.flush_memtable(1);
    damage_middle(&replacement.cluster.stop_for_damage(1));
    replacement.cluster.inject(Fault::Start(1));
    replacement.cluster.wait_for_all();
    replacement.start();
    replacement.run_until(Replacement::has_ended);
    replacement.check(TAGS);
}

#[test]
fn flush_during_a_copy_leaves_no_key() {
    let mut replacement = Replacement::begin(6953, "");
    replacement.cluster.world.advance(SECOND);
    replacement.cluster.expect_ok(0, "FLUSHDB");
    replacement.expected.values_mut().for_each(|value| *value = None);
    replacement.write();
    replacement.run_until(Replacement::has_ended);
    replacement.cluster.world.advance(10 * SECOND);
    replacement.check(0);
}

#[test]
fn copy_gives_up_on_images_that_flushes_keep_outdating() {
    let mut replacement = Replacement::prepare(6959, "");
    drop(replacement.cluster.lose_disk(NEW, 0));
    replacement.cluster.inject(Fault::Start(NEW));
    replacement.run_until(|it| it.field("exchange_received_bytes:") > 0);
    replacement.run_until(|it| {
        assert_eq!(it.cluster.ask(0, "SELECT 5\nFLUSHDB\nSELECT 0"), "+OK\r\n".repeat(3));
        it.cluster.world.advance(SECOND);
        it.field("exchange_records_received:") > TAGS * KEYS_PER_TAG / 2
    });
    let received = replacement.field("exchange_received_bytes:");
    assert!(received < 2 * TAGS * KEYS_PER_TAG * VALUE_BYTES as u64, "{received} bytes");
    replacement.run_until(Replacement::has_ended);
    replacement.check(TAGS);
}

/// No topology has that flush, so the new node never applies it.
#[test]
fn node_that_was_flushed_while_standalone_is_a_source() {
    let _thresholds = SmallThresholds::of(&THRESHOLDS);
    let mut cluster = Cluster::with_nodes(1, 6960, &[]);
    for command in ["SET old 1", "FLUSHALL", "SET new 2"] {
        cluster.expect_ok(0, command);
    }
    let new = cluster.join(0);
    cluster.restart_as_member(0);
    cluster.world.advance(60 * SECOND);
    assert!(!cluster.ask(new, "INFO").contains("move_ingested_bytes:0\r"));
    assert_eq!(["old", "new"].map(|key| cluster.local_get(new, key)), [None, Some("2".to_owned())]);
}

#[test]
fn node_that_was_flushed_while_standalone_installs_images() {
    let _thresholds = SmallThresholds::of(&THRESHOLDS);
    let mut cluster = Cluster::with_nodes(1, 6962, &[]);
    for command in ["SET old 1", "FLUSHALL"] {
        cluster.expect_ok(0, command);
    }
    cluster.join(0);
    cluster.restart_as_member(0);
    cluster.world.advance(60 * SECOND);
    let last = [(); 2].map(|()| cluster.join(0))[1];
    cluster.world.advance(120 * SECOND);
    let keys = Vec::from_iter((0..KEYS_PER_TAG).map(|key| format!("new:{key}")));
    keys.iter().for_each(|key| cluster.expect_ok(0, &format!("SET {key} 2")));
    assert!(cluster.ask(0, "INFO").contains("move_ingested_bytes:0\r"));
    cluster.leave(0, &[last]);
    cluster.world.advance(60 * SECOND);
    assert!(!cluster.ask(0, "INFO").contains("move_ingested_bytes:0\r"));
    for key in keys {
        assert_eq!(cluster.local_get(0, &key).as_deref(), Some("2"), "{key}");
    }
}

#[test]
fn pending_replica_keeps_its_writes_after_a_forced_recovery() {
    let Replacement { mut cluster, _thresholds, .. } = Replacement::prepare(6961, "");
    let new = cluster.join(0);
    while cluster.ask(0, "RING").contains("moving-arcs\r\n:0\r") {
        cluster.world.advance(SECOND / 10);
    }
    cluster.inject(Fault::Die(2, CrashKind::Kill));
    cluster.world.advance(SECOND / 2);
    let mut keys = Vec::from_iter((0..TAGS).map(|tag| format!("{{{tag}}}late")));
    keys.iter().for_each(|key| cluster.expect_ok(0, &format!("SET {key} 1")));
    cluster.world.advance(SECOND / 10);
    keys.retain(|key| is_moving_to(&mut cluster, new, key));
    assert!(keys.len() > 5, "{keys:?}");
    for node in [0, 1, new] {
        cluster.inject(Fault::Die(node, CrashKind::Kill));
    }
    cluster.recover(new, &[0, 1]);
    cluster.inject(Fault::Start(2));
    cluster.world.advance(90 * SECOND);
    for key in keys {
        assert_eq!(cluster.get(2, &key).as_deref(), Some("1"), "{key}");
    }
}

#[test]
fn copied_keys_expire_even_after_a_power_loss() {
    let mut replacement = Replacement::begin(6954, " EX 150");
    replacement.cluster.inject(Fault::Die(NEW, CrashKind::Power));
    replacement.cluster.inject(Fault::Start(NEW));
    replacement.run_until(|it| it.field("move_ingested_bytes:") > 0 && it.has_ended());
    replacement.check(TAGS);
    replacement.expected.iter_mut().filter(|(key, _)| key.ends_with('0')).for_each(|(_, value)| *value = None);
    replacement.cluster.world.advance(170 * SECOND);
    replacement.check(TAGS);
}
