//! Tests that a new replica stores its copy without the WAL, and misses nothing that happens meanwhile.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::sim::cluster::{Cluster, Overrides};
use crate::sim::faults::{Fault, Rng};
use crate::sim::machine::CrashKind;

const SECOND: Duration = Duration::from_secs(1);
/// An ingest is due every half second, and the copy takes four.
const SETTINGS: Overrides = &[
    ("memtable-bytes", "1MB"),
    ("max-pair-bytes", "256KB"),
    ("move-bandwidth", "1MB"),
    ("purge-interval", "5s"),
    ("ordering", "slot"),
];
const TAGS: u64 = 20;
const KEYS_PER_TAG: u64 = 100;
const VALUE_BYTES: usize = 2000;
const NEW: usize = 2;

/// Three nodes, of which the last is being replaced by an empty one.
struct Replacement {
    cluster: Cluster,
    expected: BTreeMap<String, Option<String>>,
    rng: Rng,
}

impl Replacement {
    /// Returns once the new node has ingested something. `options` are added to every tenth SET.
    fn begin(seed: u64, options: &str) -> Replacement {
        let (mut cluster, mut expected) = (Cluster::with_nodes(3, seed, SETTINGS), BTreeMap::new());
        for (tag, first) in (0..TAGS).flat_map(|tag| (0..KEYS_PER_TAG).step_by(10).map(move |first| (tag, first))) {
            let mut sets = Vec::new();
            for number in first..first + 10 {
                let (key, value) = (format!("{{{tag}}}{number}"), format!("{number:0>VALUE_BYTES$}"));
                sets.push(format!("SET {key} {value}{}", if number == first { options } else { "" }));
                expected.insert(key, Some(value));
            }
            assert_eq!(cluster.ask(0, &sets.join("\n")), "+OK\r\n".repeat(10));
        }
        // The records fall below the purge floor.
        cluster.world.advance(30 * SECOND);
        drop(cluster.lose_disk(NEW, 0));
        cluster.inject(Fault::Start(NEW));
        let mut replacement = Replacement { cluster, expected, rng: Rng(seed) };
        replacement.run_until(|it| it.field("move_ingested_bytes:") > 0);
        assert!(!replacement.has_ended(), "the copy is too fast for this test");
        replacement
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

    /// Checks the new node's own copy, and its count.
    #[track_caller]
    fn check(&mut self) {
        self.cluster.world.advance(2 * SECOND);
        for (key, value) in &self.expected {
            assert_eq!(&self.cluster.local_get(NEW, key), value, "{key}");
        }
        assert_eq!(self.field("db0:keys="), self.expected.values().flatten().count() as u64);
    }
}

#[test]
fn new_replica_ingests_its_copy_and_keeps_the_writes_meanwhile() {
    let mut replacement = Replacement::begin(6951, "");
    replacement.run_until(|it| {
        it.write();
        it.has_ended()
    });
    let ingested = replacement.field("move_ingested_bytes:");
    assert!(ingested > TAGS * KEYS_PER_TAG * VALUE_BYTES as u64 / 3, "{ingested} bytes");
    replacement.check();
}

#[test]
fn copy_resumes_after_a_power_loss_with_what_it_has_ingested() {
    let mut replacement = Replacement::begin(6952, "");
    let before = replacement.field("db0:keys=");
    replacement.cluster.inject(Fault::Die(NEW, CrashKind::Power));
    replacement.cluster.inject(Fault::Start(NEW));
    replacement.run_until(|it| it.field("exchange_records_received:") > 0 && it.has_ended());
    let received = replacement.field("exchange_records_received:");
    assert!(received < TAGS * KEYS_PER_TAG - before / 2, "{received} records after {before}");
    replacement.check();
}

#[test]
fn flush_during_a_copy_leaves_no_ingested_key() {
    let mut replacement = Replacement::begin(6953, "");
    replacement.cluster.world.advance(SECOND / 4);
    replacement.cluster.expect_ok(0, "FLUSHDB");
    replacement.expected.values_mut().for_each(|value| *value = None);
    replacement.write();
    replacement.run_until(Replacement::has_ended);
    replacement.cluster.world.advance(10 * SECOND);
    replacement.check();
}

#[test]
fn ingested_keys_expire() {
    let mut replacement = Replacement::begin(6954, " EX 150");
    replacement.run_until(Replacement::has_ended);
    replacement.check();
    replacement.expected.iter_mut().filter(|(key, _)| key.ends_with('0')).for_each(|(_, value)| *value = None);
    replacement.cluster.world.advance(170 * SECOND);
    replacement.check();
}
