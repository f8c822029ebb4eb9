//! Tests that keys stay deleted after their tombstones were purged, although restored nodes have their values again.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use annulus_base::types::{Database, ValueKind, slot_of};
use annulus_env::sim::SimDisk;
use annulus_kv::ledger::Ledger;
use annulus_kv::replica::{ReadResult, RecordOrigin, Replica};
use annulus_model::causality::{RecordDraft, RecordView, Time};

use crate::scenarios::tombstone_gc::{now_ms, parse_purge_floor};
use crate::sim::cluster::{Cluster, Overrides};
use crate::sim::faults::{Fault, node_name};
use crate::sim::machine::CrashKind;

const SECOND: Duration = Duration::from_secs(1);
const SETTINGS: Overrides = &[("purge-interval", "1s")];
const SLOW_REPAIR: Overrides = &[("purge-interval", "1s"), ("repair-bandwidth", "20KB")];

/// A hash tag of `slot`.
fn tag(slot: u16) -> String {
    let mut tags = (0..).map(|number| format!("{{{number}}}"));
    tags.find(|tag| slot_of(Database(0), tag.as_bytes()).0 == slot).unwrap()
}

impl Cluster {
    #[track_caller]
    fn advance_until_true(&mut self, what: &str, is_done: impl Fn(&mut Cluster) -> bool) {
        let end = self.world.elapsed() + 120 * SECOND;
        while !is_done(self) {
            assert!(self.world.elapsed() < end, "it never happens that {what}:\n{}", self.ask(0, "RING"));
            self.world.advance(SECOND / 4);
        }
    }

    /// The number of versions of `key` that `node` stores, delete markers included.
    pub(super) fn stored_versions(&mut self, node: usize, key: &str) -> usize {
        let cell = Replica::cell(Database(0), key.as_bytes());
        self.world.with_coordinator(node_name(node), |coordinator| async move {
            let replica = coordinator.replica();
            let fetched = replica.engine().fetch(&mut vec![cell.clone()]).unwrap();
            let mut count = 0;
            let read = replica.read_record(&cell, &fetched, &mut |record| count = record.versions().count());
            assert_ne!(read.unwrap(), ReadResult::Cold);
            count
        })
    }

    fn restorable_disk(&mut self, node: usize) -> SimDisk {
        let disk = self.world.machine(node_name(node)).copy_disk();
        Ledger::open(Arc::new(disk.clone()), Path::new("/data")).unwrap().mark_restored(1).unwrap();
        disk
    }

    /// Deletes `keys`, and waits until the first node has dropped their tombstones.
    fn delete_and_purge(&mut self, keys: &[String]) {
        keys.iter().for_each(|key| assert_eq!(self.ask_at(0, "ALL", &format!("DEL {key}")), ":1\r\n"));
        let deleted_ms = now_ms(self) + 1000;
        self.world.advance(SECOND);
        // The floor rises no further than the partition's newest write.
        keys.iter().for_each(|key| assert_eq!(self.ask_at(0, "ALL", &format!("SET {key}.later 1")), "+OK\r\n"));
        for (node, key) in (0..3).flat_map(|node| keys.iter().map(move |key| (node, key))) {
            let query = format!("RING KEY {key}");
            self.advance_until_true("the floor rises", |it| {
                parse_purge_floor(&it.ask(node, &query)) >= Some(deleted_ms)
            });
        }
        for node in [0, 1] {
            self.advance_until_true("the tombstones are dropped", |it| {
                it.ask_at(0, "ALL", &format!("MSET {} 1", keys.join(".later 1 ") + ".later"));
                it.flush_memtable(node);
                keys.iter().all(|key| it.stored_versions(node, key) == 0)
            });
        }
    }

    /// Writes a megabyte to the start of the first partition, at which a slow repair spends its first minute.
    fn write_filler(&mut self) {
        let tag = tag(1);
        for number in 0..50 {
            assert_eq!(self.ask_at(0, "ALL", &format!("SET {tag}{number} {}", "x".repeat(20_000))), "+OK\r\n");
        }
    }

    fn restore(&mut self, node: usize, disk: SimDisk) {
        self.inject(Fault::Die(node, CrashKind::Kill));
        self.world.machine(node_name(node)).set_disk(disk);
        self.inject(Fault::Start(node));
    }

    pub(super) fn is_quarantined(&mut self, node: usize) -> bool {
        self.persistence_field(node, "data_setback") != "none"
    }

    /// Restarts the `restored` nodes without a limit on their repair, and checks every replica once that has ended.
    #[track_caller]
    fn check_deleted_after_repair(&mut self, restored: &[usize], keys: &[String]) {
        self.inject(Fault::Heal);
        self.set_overrides(SETTINGS);
        for &node in restored {
            self.inject(Fault::Die(node, CrashKind::Kill));
            self.inject(Fault::Start(node));
        }
        self.wait_for_all();
        restored.iter().for_each(|node| self.advance_until_true("the quarantine ends", |it| !it.is_quarantined(*node)));
        self.advance_until_true("the moves end", |it| it.ask(0, "RING").contains("moving-arcs\r\n:0\r\n"));
        for node in self.nodes() {
            keys.iter()
                .for_each(|key| assert_eq!(self.ask_at(node, "ONE", &format!("EXISTS {key}")), ":0\r\n", "{key}"));
        }
    }
}

/// Commands on a deleted string `$` or large hash `#`, with their replies.
const COMMANDS: [(&str, &str); 10] = [
    ("GET $", "$-1\r\n"),
    ("EXISTS $", ":0\r\n"),
    ("KEYS $", "*0\r\n"),
    ("MGET $ other", "*2\r\n$-1\r\n$-1\r\n"),
    ("MULTI\nGET $\nSET elsewhere 1\nEXEC", "+OK\r\n+QUEUED\r\n+QUEUED\r\n*2\r\n$-1\r\n+OK\r\n"),
    ("INCR $\nDEL $", ":1\r\n:1\r\n"),
    ("DEL $", ":0\r\n"),
    ("HLEN #", ":0\r\n"),
    ("HSET # f1 new", ":1\r\n"),
    ("MULTI\nHLEN #\nSET elsewhere 1\nEXEC", "+OK\r\n+QUEUED\r\n+QUEUED\r\n*2\r\n:0\r\n+OK\r\n"),
];

/// One command with a key of its own, since any read may repair the key.
struct Case {
    node: usize,
    key: String,
    command: String,
    reply: &'static str,
}

/// Writes a key for each command and each of `nodes`.
fn write_cases(cluster: &mut Cluster, nodes: &[usize]) -> Vec<Case> {
    let fields = Vec::from_iter((0..100).map(|field| format!("f{field} {}", "v".repeat(200)))).join(" ");
    let mut cases = Vec::new();
    for (&node, (command, reply)) in nodes.iter().flat_map(|node| COMMANDS.map(|command| (node, command))) {
        let key = format!("{{k{}}}", cases.len());
        let write = if command.contains('#') { format!("HSET {key} {fields}") } else { format!("SET {key} 100") };
        assert!(!cluster.ask_at(0, "ALL", &write).starts_with('-'));
        cases.push(Case { node, command: command.replace(['$', '#'], &key), key, reply });
    }
    cases
}

fn keys_of(cases: &[Case]) -> Vec<String> {
    cases.iter().map(|case| case.key.clone()).collect()
}

/// Runs the commands, and deletes the hashes that they have created.
#[track_caller]
fn check_cases(cluster: &mut Cluster, cases: &[Case]) {
    let mut wrong = Vec::new();
    for Case { node, key, command, reply } in cases {
        let mut replies = vec![(cluster.ask(*node, command), *reply)];
        if command.starts_with("HSET") {
            replies.push((cluster.ask(*node, &format!("HLEN {key}\nDEL {key}")), ":1\r\n:1\r\n"));
        }
        let unexpected = replies.into_iter().filter(|(found, expected)| found != expected);
        wrong.extend(unexpected.map(|(found, _)| format!("{command:?} on node {node}: {found:?}")));
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

#[test]
fn two_restored_nodes_revive_no_deleted_key() {
    let mut trio = Cluster::with_nodes(3, 9201, SETTINGS);
    let cases = write_cases(&mut trio, &[0, 1, 2]);
    let keys = keys_of(&cases);
    let disks = [1, 2].map(|node| (node, trio.restorable_disk(node)));
    trio.delete_and_purge(&keys);
    trio.write_filler();
    trio.set_overrides(SLOW_REPAIR);
    disks.into_iter().for_each(|(node, disk)| trio.restore(node, disk));
    trio.wait_for_all();
    trio.world.advance(2 * SECOND);
    check_cases(&mut trio, &cases);
    assert!(trio.is_quarantined(1) && trio.is_quarantined(2));
    trio.check_deleted_after_repair(&[1, 2], &keys);
}

/// The new node copies the values from the restored one, and answers with them before it has synced with the others.
#[test]
fn node_that_joins_during_a_quarantine_revives_no_deleted_key() {
    let mut cluster = Cluster::with_nodes(3, 9202, SETTINGS);
    let cases = write_cases(&mut cluster, &[0, 1, 3]);
    let keys = keys_of(&cases);
    let disk = cluster.restorable_disk(2);
    cluster.delete_and_purge(&keys);
    cluster.write_filler();
    cluster.set_overrides(SLOW_REPAIR);
    cluster.restore(2, disk);
    cluster.wait_for_all();
    cluster.set_overrides(&[("purge-interval", "1s"), ("move-bandwidth", "20KB")]);
    let new = cluster.join(0);
    [0, 1].into_iter().for_each(|node| cluster.inject(Fault::Delay(node, new, 10)));
    cluster.world.advance_until(60 * SECOND, |events| events.count(node_name(new), "serves") > 0);
    cluster.advance_until_true("the moves begin", |it| !it.ask(new, "RING").contains("moving-arcs\r\n:0\r\n"));
    cluster.wait_for_all();
    keys.iter().for_each(|key| cluster.copy_record(key, 2, new));
    assert!(keys.iter().filter(|key| cluster.stored_versions(new, key) > 0).count() >= 8);
    check_cases(&mut cluster, &cases);
    assert!(cluster.is_quarantined(2));
    cluster.check_deleted_after_repair(&[2, new], &keys);
}

impl Cluster {
    /// Merges the string at `key` as a sync with a quarantined node does, if `to` is its pending replica.
    fn copy_record(&mut self, key: &str, from: usize, to: usize) {
        let name = key.to_owned();
        let is_pending = self.world.with_coordinator(node_name(to), |coordinator| async move {
            let cluster = coordinator.cluster().unwrap();
            let partition = coordinator.replica().partition_of(Database(0), name.as_bytes());
            cluster.view().topology.partition(partition).is_pending(cluster.me())
        });
        if !is_pending {
            return;
        }
        let cell = Replica::cell(Database(0), key.as_bytes());
        let source_cell = cell.clone();
        let record = self.world.with_coordinator(node_name(from), |coordinator| async move {
            let replica = coordinator.replica();
            let fetched = replica.engine().fetch(&mut vec![source_cell.clone()]).unwrap();
            let mut found = None;
            let visit = &mut |record: &RecordView<'_>| found = Some(RecordDraft::from_record(record).to_record());
            replica.read_record(&source_cell, &fetched, visit).unwrap();
            found.unwrap()
        });
        if record.view().versions().any(|version| version.kind != ValueKind::String) {
            return;
        }
        self.world.with_coordinator(node_name(to), |coordinator| async move {
            let origin = RecordOrigin {
                fence: Time::ZERO,
                latest: None,
                may_be_late: false,
                counts_for_quorum: false,
                bootstrap_source: None,
                commit: None,
            };
            coordinator.replica().merge_record(&cell, &record.view(), origin, &[]).unwrap();
        });
    }
}

#[test]
fn backup_has_no_deleted_key_of_a_node_whose_quarantine_was_overridden() {
    let mut trio = Cluster::with_nodes(3, 9204, SETTINGS);
    let keys = ["{deleted}".to_owned()];
    assert_eq!(trio.ask_at(0, "ALL", "MSET {deleted} 100 {kept} 100"), "+OK\r\n");
    let disk = trio.restorable_disk(2);
    trio.delete_and_purge(&keys);
    trio.write_filler();
    trio.inject(Fault::Die(1, CrashKind::Kill));
    trio.set_overrides(SLOW_REPAIR);
    trio.restore(2, disk);
    trio.world.advance(5 * SECOND);
    trio.expect_ok(2, "RING UNQUARANTINE");
    trio.world.advance(2 * SECOND);
    let start = trio.ask(0, "BACKUP START");
    let token = start.lines().nth(4).unwrap_or_else(|| panic!("{start}"));
    assert_eq!(trio.stored_versions(2, &keys[0]), 1);
    for (key, count) in [("{deleted}", 0), ("{kept}", 1)] {
        let slot = slot_of(Database(0), key.as_bytes()).0;
        let page = trio.ask(0, &format!("BACKUP READ {token} {slot} {slot} \"\""));
        assert!(
            page.starts_with('*') && page.matches(&format!("\r\n${}\r\n{key}\r\n", key.len())).count() == count,
            "{page}"
        );
    }
}
