//! Tests that damage which cannot be repaired yet, because a node is down, affects only its own keys.

use std::path::{Path, PathBuf};
use std::time::Duration;

use annulus_base::types::Database;
use annulus_env::sim::{Cached, SimDisk};
use annulus_env::{Disk as _, OpenMode};
use annulus_kv::replica::Replica;

use crate::scenarios::damaged_tables::{ONE_REACTOR, SETTINGS, damage_element, damage_texts, element};
use crate::scenarios::key_locks_cluster::{KEY_IN_FIRST_SLOT, LockCluster, find_key, preference_list, replicas_first};
use crate::scenarios::quarantined_transactions::unused_keys;
use crate::sim::client::PendingReply;
use crate::sim::cluster::Cluster;
use crate::sim::faults::{Fault, node_name};

const SECOND: Duration = Duration::from_secs(1);
/// Its partition has a transaction log.
const TAG: &str = "{t2724}";
/// Compression does not hide this name.
const DESTINATION: &str = "Qw7-Zk2_Lp9+Vx4=Hn6";
const CHANGED_HASH: &str = "+OK\r\n+QUEUED\r\n+QUEUED\r\n*2\r\n:1\r\n:1\r\n";

/// Where the damaged record of a key lies, in relation to its staged version.
#[derive(Clone, Copy, PartialEq)]
enum DamagedBlock {
    InOlderTable,
    BesideChunks,
    WithChunks,
}

/// It changes the chunk that [`damage_element`] damages, adds a field, and writes a key of another partition.
fn change_hash(key: &str) -> String {
    format!("MULTI\nHSET {key} f100 new added 1\nINCR changes\nEXEC")
}

fn tables_in(disk: &SimDisk, dir: &str) -> Vec<PathBuf> {
    let names = disk.list(Path::new(dir)).unwrap().into_iter().filter(|name| name.ends_with(".table"));
    names.map(|name| Path::new(dir).join(name)).collect()
}

impl Cluster {
    fn write_flushed_hash(&mut self, key: &str, flushed: usize) {
        let fields = Vec::from_iter((0..200).map(|index| format!("f{index} {}", element("hash", 0, index))));
        assert_eq!(self.ask_at(0, "ALL", &format!("HSET {key} {}", fields.join(" "))), ":200\r\n");
        self.flush_memtable(flushed);
        assert_eq!(self.ask_at(0, "ALL", &format!("EXPIREAT {key} 2100000000")), ":1\r\n");
    }

    /// Writes 120 strings to one slot. Returns a key whose block has nothing else, and the parts of its value.
    fn write_strings(&mut self) -> (String, Vec<String>) {
        let parts = |index: u64| Vec::from_iter((0..10).map(|part| element("string", 0, 10 * index + part)));
        let mut strings = Vec::from_iter((0..120).map(|index| (format!("{TAG}{index}"), parts(index))));
        for (key, parts) in &strings {
            assert_eq!(self.ask_at(0, "ALL", &format!("SET {key} {}", parts.concat())), "+OK\r\n");
        }
        strings.sort_by_key(|(key, _)| Replica::cell(Database(0), key.as_bytes()));
        strings.swap_remove(60)
    }

    /// Writes a hash whose copy is staged.
    fn write_large_source(&mut self, node: usize) {
        for first in (0..4000).step_by(50) {
            let fields = Vec::from_iter((first..first + 50).map(|number| format!("f{number} {number:0>1000}")));
            assert_eq!(self.ask_at(node, "ALL", &format!("HSET source {}", fields.join(" "))), ":50\r\n");
        }
    }

    /// Starts a transaction that copies that hash, and returns once `holder` has staged a part of it.
    fn begin_copy_of_source(&mut self, destination: &str, executor: usize, holder: usize) -> PendingReply {
        self.inject(Fault::Delay(executor, holder, 10));
        let before = self.wal_end(holder);
        let copy = self.send(executor, &format!("MULTI\nCOPY source {destination} REPLACE\nINCR changes\nEXEC"));
        while self.wal_end(holder) < before + 100_000 {
            assert!(!copy.is_answered());
            self.world.advance(Duration::from_millis(1));
        }
        copy
    }

    /// Commits such a copy while the third replica is down. The second one can read the destination's record when it locks it,
    /// but not at the commit. Returns the replicas, of which the first is the executor.
    fn commit_unmerged_copy(&mut self, place: DamagedBlock) -> [usize; 3] {
        let [executor, damaged, stopped] = preference_list(self, KEY_IN_FIRST_SLOT);
        self.write_large_source(executor);
        let mut texts = vec![DESTINATION.to_owned()];
        if place == DamagedBlock::BesideChunks {
            self.flush_memtable(damaged);
            texts = Vec::from_iter((0..500).map(|part| element("string", 0, part)));
            assert_eq!(self.ask_at(executor, "ALL", &format!("SET {DESTINATION} {}", texts.concat())), "+OK\r\n");
        } else {
            // The older record of a large collection makes the salvage wait for a replacement.
            self.write_flushed_hash(DESTINATION, damaged);
        }
        // Further blocks keep the damage away from the stored locks.
        for key in 0..100 {
            assert_eq!(self.ask_at(executor, "ALL", &format!("SET other{key} {}", "x".repeat(1000))), "+OK\r\n");
        }
        self.stop_for_damage(stopped);
        self.world.advance(5 * SECOND);
        let shares_table = place != DamagedBlock::InOlderTable;
        let early_copy = shares_table.then(|| self.begin_copy_of_source(DESTINATION, executor, damaged));
        self.flush_memtable(damaged);
        self.world.advance(Duration::from_millis(20));
        damage_texts(&self.world.machine(node_name(damaged)).disk(), &texts, &[0]);

        let copy = early_copy.unwrap_or_else(|| self.begin_copy_of_source(DESTINATION, executor, damaged));
        // A node keeps its last memtable for reads.
        self.flush_memtable(damaged);
        self.world.advance(Duration::from_millis(20));
        assert_eq!(self.await_reply(&copy).as_deref(), Some(CHANGED_HASH));
        self.inject(Fault::Heal);
        self.world.advance(SECOND);
        assert!(self.lock_holders_on(damaged) > 0);
        assert_eq!(self.get(executor, "changes").as_deref(), Some("1"));
        [executor, damaged, stopped]
    }

    fn expect_copy_after_move(&mut self, damaged: usize) {
        self.wait_for_all();
        self.wait_until_repaired(damaged);
        assert!(self.ask(damaged, "RING").contains("moving-arcs\r\n:0\r\n"));
        self.world.advance(30 * SECOND);
        (0..3).for_each(|node| assert_eq!(self.ask_at(node, "ONE", &format!("HLEN {DESTINATION}")), ":4000\r\n"));
        assert_eq!(self.lock_holders_on(damaged), 0);
    }

    /// Writes a hash of 200 fields, of which `damaged` cannot read one chunk, and stops another node.
    fn damage_hash(&mut self, key: &str, damaged: usize, stopped: usize) {
        self.write_flushed_hash(key, damaged);
        self.stop_for_damage(stopped);
        damage_element(&self.stop_for_damage(damaged), ".table", "hash", 0);
        self.inject(Fault::Start(damaged));
        self.world.advance(5 * SECOND);
    }

    fn cluster_field(&mut self, node: usize, name: &str) -> u64 {
        let info = self.ask(node, "INFO cluster");
        info.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':')).unwrap().parse().unwrap()
    }

    /// Waits until no partition moves and `damaged` is repaired, and checks that every node has the result of [`change_hash`].
    fn expect_changed_hash_after_move(&mut self, damaged: usize) {
        self.wait_for_all();
        self.wait_until_repaired(damaged);
        assert!(self.ask(damaged, "RING").contains("moving-arcs\r\n:0\r\n"));
        self.world.advance(30 * SECOND);
        for node in 0..3 {
            assert_eq!(self.ask_at(node, "ONE", "HMGET hash f100 added"), "*2\r\n$3\r\nnew\r\n$1\r\n1\r\n");
        }
        assert_eq!(self.lock_holders_on(damaged), 0);
    }

    fn wal_end(&mut self, node: usize) -> u64 {
        self.world.with_coordinator(node_name(node), |it| async move { it.replica().engine().appended().0 })
    }

    fn lock_holders_on(&mut self, node: usize) -> usize {
        self.world.with_coordinator(node_name(node), |it| async move { it.replica().locks().holders() })
    }
}

#[test]
fn lock_holder_that_cannot_merge_a_record_goes_on_with_other_keys() {
    let mut trio = Cluster::with_nodes(3, 9250, SETTINGS);
    let [executor, damaged, stopped] = preference_list(&mut trio, KEY_IN_FIRST_SLOT);
    trio.damage_hash("hash", damaged, stopped);
    assert_eq!(trio.ask(executor, &change_hash("hash")), CHANGED_HASH);
    trio.expect_transactions(&[executor, damaged], &mut unused_keys());
    assert_eq!(trio.get(damaged, "changes").as_deref(), Some("1"));
    let reply = trio.ask(executor, "DEL hash other");
    assert!(reply.starts_with("-MISCONF") && reply.contains("is damaged"), "{reply}");

    trio.inject(Fault::Start(stopped));
    trio.wait_for_all();
    trio.wait_until_repaired(damaged);
    assert_eq!(trio.ask_at(damaged, "ONE", "HMGET hash f100 added"), "*2\r\n$3\r\nnew\r\n$1\r\n1\r\n");
    assert_eq!(trio.ask(executor, "DEL hash other"), ":1\r\n");
    trio.world.advance(SECOND);
    assert_eq!(trio.lock_holders_on(damaged), 0);
}

/// The salvage waits for the replacement, and only the salvage unlocks the key.
#[test]
fn replacement_ends_although_a_survivor_cannot_merge_a_record() {
    let mut trio = Cluster::with_nodes(3, 9250, SETTINGS);
    let [executor, damaged, lost] = preference_list(&mut trio, KEY_IN_FIRST_SLOT);
    trio.damage_hash("hash", damaged, lost);
    assert_eq!(trio.ask(executor, &change_hash("hash")), CHANGED_HASH);
    trio.world.advance(SECOND);
    assert!(trio.lock_holders_on(damaged) > 0);

    drop(trio.lose_disk(lost, executor));
    trio.inject(Fault::Start(lost));
    trio.expect_changed_hash_after_move(damaged);
}

/// The third replica has missed the transaction, so only the log still has its record.
#[test]
fn replacement_of_the_other_lock_holder_keeps_an_unmerged_record() {
    let mut trio = Cluster::with_nodes(3, 9250, SETTINGS);
    let [lost, damaged, stopped] = preference_list(&mut trio, KEY_IN_FIRST_SLOT);
    trio.damage_hash("hash", damaged, stopped);
    assert_eq!(trio.ask(lost, &change_hash("hash")), CHANGED_HASH);
    trio.world.advance(SECOND);
    assert!(trio.lock_holders_on(damaged) > 0);

    drop(trio.lose_disk(lost, damaged));
    [stopped, lost].into_iter().for_each(|node| trio.inject(Fault::Start(node)));
    trio.expect_changed_hash_after_move(damaged);
}

/// The second delta does not fail on the damaged replica. It only lacks its base.
#[test]
fn lock_holder_keeps_both_deltas_of_an_unmerged_key_for_syncs() {
    let LockCluster { mut cluster, log: [executor, ..], replicas: [_, damaged, stopped], x, .. } =
        LockCluster::found(ONE_REACTOR);
    let key = format!("{x}hash");
    cluster.damage_hash(&key, damaged, stopped);

    // The last two queue behind the first, and share a batch. Their deltas are too large to be merged into one.
    cluster.inject(Fault::Delay(executor, damaged, 20));
    let add = |field| format!("HSET {key} f100 new {field} {}", "x".repeat(40_000));
    let pending = [format!("INCR {key}count"), add("a"), add("b")].map(|command| {
        cluster.world.advance(Duration::from_millis(5));
        cluster.send(executor, &format!("MULTI\n{command}\nINCR {KEY_IN_FIRST_SLOT}\nEXEC"))
    });
    for pending in pending {
        let reply = cluster.await_reply(&pending).unwrap();
        assert!(reply.contains("*2\r\n:1\r\n:"), "{reply}");
    }
    cluster.inject(Fault::Heal);
    cluster.world.advance(SECOND / 5);
    let count =
        cluster.world.with_coordinator(node_name(damaged), |it| async move { it.replica().locks().unmerged_records() });
    assert_eq!(count, 2);

    cluster.inject(Fault::Start(stopped));
    cluster.wait_for_all();
    cluster.wait_until_repaired(damaged);
    assert_eq!(cluster.ask_at(damaged, "ONE", &format!("HLEN {key}")), ":202\r\n");
}

/// No replica of the key stores the log, so no recovery sends the record again.
#[test]
fn replacement_of_a_lock_holder_outside_the_log_ends_with_an_unmerged_record() {
    let mut cluster = Cluster::with_nodes(7, 9257, ONE_REACTOR);
    let log = preference_list(&mut cluster, KEY_IN_FIRST_SLOT);
    let key = find_key(&mut cluster, |list| list.iter().all(|node| !log.contains(node)));
    let [lost, damaged, stopped] = preference_list(&mut cluster, &key);
    cluster.damage_hash(&key, damaged, stopped);
    let change = format!("MULTI\nHSET {key} f100 new added 1\nINCR {KEY_IN_FIRST_SLOT}\nEXEC");
    assert_eq!(cluster.ask(log[0], &change), CHANGED_HASH);
    cluster.world.advance(SECOND);
    assert!(cluster.lock_holders_on(damaged) > 0);

    drop(cluster.lose_disk(lost, damaged));
    cluster.inject(Fault::Start(lost));
    cluster.world.advance(10 * SECOND);
    cluster.inject(Fault::Start(stopped));
    cluster.wait_for_all();
    cluster.wait_until_repaired(damaged);
    cluster.world.advance(30 * SECOND);
    assert!(cluster.ask(damaged, "RING").contains("moving-arcs\r\n:0\r\n"));
    for node in [lost, damaged, stopped] {
        assert_eq!(cluster.ask_at(node, "ONE", &format!("HMGET {key} f100 added")), "*2\r\n$3\r\nnew\r\n$1\r\n1\r\n");
    }
}

#[test]
fn replacement_ends_although_a_survivor_cannot_merge_a_staged_version() {
    let mut trio = Cluster::with_nodes(3, 9256, SETTINGS);
    let [executor, damaged, lost] = trio.commit_unmerged_copy(DamagedBlock::WithChunks);
    drop(trio.lose_disk(lost, executor));
    trio.inject(Fault::Start(lost));
    trio.expect_copy_after_move(damaged);
}

#[test]
fn replacement_copies_a_staged_version_that_only_a_damaged_node_has() {
    use DamagedBlock::{BesideChunks, InOlderTable};
    for (place, restarts) in [(InOlderTable, false), (InOlderTable, true), (BesideChunks, true)] {
        let mut trio = Cluster::with_nodes(3, 9256, SETTINGS);
        let [lost, damaged, missed] = trio.commit_unmerged_copy(place);
        drop(trio.lose_disk(lost, damaged));
        if restarts {
            trio.stop_for_damage(damaged);
            trio.inject(Fault::Start(damaged));
        }
        [missed, lost].into_iter().for_each(|node| trio.inject(Fault::Start(node)));
        trio.expect_copy_after_move(damaged);
    }
}

/// The staged version is newer than the damaged table, and no other replica has it.
#[test]
fn salvage_keeps_the_last_copy_of_a_staged_version() {
    let mut trio = Cluster::with_nodes(3, 9258, SETTINGS);
    let [lost, damaged, missed] = preference_list(&mut trio, KEY_IN_FIRST_SLOT);
    trio.write_large_source(lost);
    let (key, texts) = trio.write_strings();
    trio.stop_for_damage(missed);
    trio.world.advance(5 * SECOND);
    // The node reads the key from its last memtable until the next flush.
    trio.flush_memtable(damaged);
    trio.world.advance(Duration::from_millis(100));
    damage_texts(&trio.world.machine(node_name(damaged)).disk(), &texts, &[0]);

    let copy = trio.begin_copy_of_source(&key, lost, damaged);
    trio.flush_memtable(damaged);
    assert_eq!(trio.await_reply(&copy).as_deref(), Some(CHANGED_HASH));
    trio.inject(Fault::Heal);
    trio.world.advance(SECOND);
    assert!(trio.lock_holders_on(damaged) > 0);

    drop(trio.lose_disk(lost, damaged));
    [missed, lost].into_iter().for_each(|node| trio.inject(Fault::Start(node)));
    // The version has an old ballot, and its reproposal needs the quarantined node.
    trio.world.advance(90 * SECOND);
    assert_eq!(trio.persistence_field(damaged, "data_setback"), "none");
    assert!(trio.ask(damaged, "RING").contains("moving-arcs\r\n:0\r\n"));
    (0..3).for_each(|node| assert_eq!(trio.ask_at(node, "ONE", &format!("HLEN {key}")), ":4000\r\n"));
    assert_eq!(trio.get(missed, "changes").as_deref(), Some("1"));
}

/// The syncs of the salvaged node wait for a lock, and the recovery of the log needs that node.
#[test]
fn repair_ends_although_a_replaced_executor_has_left_a_lock() {
    let mut trio = Cluster::with_nodes(3, 9261, SETTINGS);
    let [lost, damaged, sound] = preference_list(&mut trio, TAG);
    let (_, texts) = trio.write_strings();
    trio.flush_memtable(damaged);
    trio.world.advance(SECOND);
    damage_texts(&trio.stop_for_damage(damaged), &texts, &[0]);
    trio.inject(Fault::Start(damaged));
    trio.wait_for_all();
    trio.find_damage(damaged);
    // The lock precedes the first sync.
    trio.inject(Fault::Delay(damaged, sound, 200));
    while trio.persistence_field(damaged, "tables_damaged") != "0" {
        trio.world.advance(SECOND / 100);
    }

    trio.inject(Fault::Delay(lost, sound, 20));
    drop(trio.send(lost, &format!("MULTI\nINCR {TAG}x\nINCR {TAG}y\nEXEC")));
    trio.world.advance(Duration::from_millis(1));
    while trio.lock_holders_on(sound) == 0 {
        trio.world.advance(Duration::from_millis(1));
    }
    drop(trio.lose_disk(lost, sound));
    trio.inject(Fault::Heal);
    trio.world.advance(12 * SECOND);
    assert!(trio.lock_holders_on(sound) > 0);
    trio.inject(Fault::Start(lost));
    trio.world.advance(90 * SECOND);
    assert_eq!(trio.persistence_field(damaged, "data_setback"), "none");
    assert!(trio.ask(damaged, "RING").contains("moving-arcs\r\n:0\r\n"));
    assert_eq!(trio.ask(sound, &format!("MGET {TAG}x {TAG}y")), "*2\r\n$-1\r\n$-1\r\n");
}

#[test]
fn keys_are_listed_by_the_other_replicas_if_the_own_one_is_damaged() {
    let mut trio = Cluster::with_nodes(3, 9260, SETTINGS);
    let (_, texts) = trio.write_strings();
    trio.flush_memtable(0);
    trio.world.advance(SECOND);
    damage_texts(&trio.stop_for_damage(0), &texts, &[0]);
    trio.inject(Fault::Start(0));
    trio.wait_for_all();
    for listing in ["KEYS *", "SCAN 0 COUNT 1000", "MULTI\nKEYS *\nEXEC"] {
        let reply = trio.ask(0, listing);
        assert_eq!(reply.matches(TAG).count(), 120, "{listing}: {reply}");
    }
    assert_eq!(trio.persistence_field(0, "tables_damaged"), "1");
    let reply = trio.ask_at(0, "ALL", "KEYS *");
    assert!(reply.starts_with("-MISCONF "), "{reply}");
}

#[test]
fn keys_are_listed_if_two_replicas_are_damaged_in_different_places() {
    let mut trio = Cluster::with_nodes(3, 9262, SETTINGS);
    trio.write_strings();
    let texts = Vec::from_iter((0..1200).map(|part| element("string", 0, part)));
    for (node, rank) in [(0, 200), (1, 1000)] {
        trio.flush_memtable(node);
        trio.world.advance(SECOND);
        damage_texts(&trio.stop_for_damage(node), &texts, &[rank]);
    }
    (0..2).for_each(|node| trio.inject(Fault::Start(node)));
    trio.wait_for_all();
    for node in 0..3 {
        for listing in ["KEYS *", "SCAN 0 COUNT 1000", "MULTI\nKEYS *\nEXEC"] {
            let reply = trio.ask(node, listing);
            assert_eq!(reply.matches(TAG).count(), 120, "{listing} on {node}: {reply}");
        }
    }
    (0..2).for_each(|node| assert_eq!(trio.persistence_field(node, "tables_damaged"), "1"));
}

#[test]
fn empty_database_is_listed_if_two_replicas_are_damaged_in_another() {
    let mut trio = Cluster::with_nodes(3, 9264, SETTINGS);
    let texts = Vec::from_iter((0..1200).map(|part| element("string", 0, part)));
    for (key, parts) in texts.chunks(10).enumerate() {
        assert_eq!(trio.ask_at(0, "ALL", &format!("SET key{key} {}", parts.concat())), "+OK\r\n");
    }
    for (node, rank) in [(0, 200), (1, 900)] {
        trio.flush_memtable(node);
        trio.world.advance(SECOND);
        damage_texts(&trio.stop_for_damage(node), &texts, &[rank]);
    }
    (0..2).for_each(|node| trio.inject(Fault::Start(node)));
    trio.wait_for_all();
    assert_eq!(trio.ask(2, "SELECT 1\nMULTI\nKEYS *\nEXEC"), "+OK\r\n+OK\r\n+QUEUED\r\n*1\r\n*0\r\n");
}

#[test]
fn combination_of_one_key_does_without_a_damaged_replica() {
    let mut trio = Cluster::with_nodes(3, 9263, ONE_REACTOR);
    let [damaged, ..] = preference_list(&mut trio, "set");
    let members = Vec::from_iter((0..200).map(|index| element("set", 0, index)));
    assert_eq!(trio.ask_at(0, "ALL", &format!("SADD set {}", members.join(" "))), ":200\r\n");
    trio.flush_memtable(damaged);
    assert_eq!(trio.ask_at(0, "ALL", "EXPIREAT set 2100000000"), ":1\r\n");
    // A node keeps its last memtable for reads.
    trio.flush_memtable(damaged);
    damage_element(&trio.world.machine(node_name(damaged)).disk(), ".table", "set", 0);
    for command in ["SINTERCARD 1", "ZINTERCARD 1", "SINTER", "SUNION", "SDIFF", "ZINTER 1", "ZUNION 1", "ZDIFF 1"] {
        for level in ["QUORUM", "ONE"] {
            let reply = trio.ask_at(damaged, level, &format!("{command} set"));
            assert!(reply[1..].starts_with("200\r\n"), "{command} at {level}: {reply}");
        }
    }
    assert_eq!(trio.persistence_field(damaged, "tables_damaged"), "1");
}

/// Only a blocking read finds the damage, as with an unreadable sector or on a filesystem without non-blocking reads.
#[test]
fn lock_holder_whose_damaged_chunk_is_always_cold_goes_on_with_other_keys() {
    let mut trio = Cluster::with_nodes(3, 9250, SETTINGS);
    let [executor, damaged, stopped] = preference_list(&mut trio, KEY_IN_FIRST_SLOT);
    trio.damage_hash("hash", damaged, stopped);
    trio.world.machine(node_name(damaged)).disk().set_cached(Cached::Never);
    assert_eq!(trio.ask(executor, &change_hash("hash")), CHANGED_HASH);
    trio.expect_transactions(&[executor, damaged], &mut unused_keys());
    assert_eq!(trio.get(damaged, "changes").as_deref(), Some("1"));
}

#[test]
fn read_of_a_damaged_chunk_that_is_always_cold_fails() {
    let mut single = Cluster::with_nodes(1, 9259, SETTINGS);
    single.write_flushed_hash("hash", 0);
    damage_element(&single.stop_for_damage(0), ".table", "hash", 0);
    single.inject(Fault::Start(0));
    single.wait_for_all();
    single.world.machine(node_name(0)).disk().set_cached(Cached::Never);
    let reply = single.ask(0, "HMGET hash f100 f0");
    assert!(reply.starts_with("-MISCONF") && reply.contains("is damaged"), "{reply}");
}

/// An executor that is no replica reads the chunks from the leader.
#[test]
fn transaction_reads_a_damaged_chunk_from_the_next_leader() {
    let mut five = Cluster::with_nodes(5, 9254, ONE_REACTOR);
    let [executor, ..] = preference_list(&mut five, KEY_IN_FIRST_SLOT);
    let key = find_key(&mut five, |replicas| !replicas.contains(&executor));
    let [leader, _, stopped] = preference_list(&mut five, &key);
    five.damage_hash(&key, leader, stopped);
    assert_eq!(five.ask(executor, &change_hash(&key)), CHANGED_HASH);
}

/// The replica that has missed the transaction reaches only the damaged one, which has restarted.
#[test]
fn lock_holder_that_cannot_merge_a_record_never_confirms_the_old_value() {
    let mut five = Cluster::with_nodes(5, 9251, SETTINGS);
    let [sound, damaged, stopped, fourth, fifth] = replicas_first(&mut five, "hash");
    five.damage_hash("hash", damaged, stopped);
    assert_eq!(five.ask(fourth, &change_hash("hash")), CHANGED_HASH);
    five.expect_transactions(&[sound, damaged, fourth, fifth], &mut unused_keys());

    five.stop_for_damage(damaged);
    five.inject(Fault::Start(damaged));
    five.world.advance(5 * SECOND);
    five.expect_transactions(&[sound, damaged, fourth, fifth], &mut unused_keys().map(|key| format!("later{key}")));
    assert!(five.lock_holders_on(damaged) > 0);
    [sound, fourth, fifth].into_iter().for_each(|node| five.inject(Fault::Cut(stopped, node)));
    five.inject(Fault::Start(stopped));
    for _ in 0..10 {
        five.world.advance(SECOND / 2);
        let reply = five.try_ask(stopped, "HLEN hash").unwrap_or_default();
        assert_ne!(reply, ":200\r\n");
    }
}

/// One block has the stored locks, the global log and the heads of the partitions' logs.
#[test]
fn transactions_do_without_a_damaged_block_of_locks_and_logs() {
    let mut trio = Cluster::with_nodes(3, 9252, ONE_REACTOR);
    trio.stop_for_damage(2);
    // The second table has only what each transaction writes.
    for _ in 0..2 {
        trio.world.advance(2 * SECOND);
        for key in 0..12 {
            assert_eq!(trio.ask(0, &format!("MULTI\nSET {key} v\nEXEC")), "+OK\r\n+QUEUED\r\n*1\r\n+OK\r\n");
        }
        trio.expect_ok(0, "MSET a 1 b 2");
        trio.world.advance(2 * SECOND);
        trio.flush_memtable(1);
    }
    let disk = trio.world.machine(node_name(1)).disk();
    disk.flip_bit(tables_in(&disk, "/data/store").last().unwrap(), 8 * 20);
    let locks_of_global_log = vec![0x40, 0, Database::TXN_LOGS.0, 0xff, 0xff];
    assert!(trio.world.with_coordinator(node_name(1), |it| async move {
        it.replica().engine().fetch(&mut vec![locks_of_global_log]).is_err()
    }));
    trio.stop_for_damage(0);
    trio.inject(Fault::Start(0));
    trio.world.advance(5 * SECOND);
    trio.expect_transactions(&[0, 1], &mut unused_keys());
    assert_eq!(trio.persistence_field(1, "tables_damaged"), "1");
}

#[test]
fn flipped_bit_among_the_hints_loses_only_those_of_its_block() {
    const KEYS: u64 = 300;
    let mut trio = Cluster::with_nodes(3, 9253, ONE_REACTOR);
    trio.stop_for_damage(2);
    trio.world.advance(2 * SECOND);
    let value = "x".repeat(30_000);
    (0..KEYS).for_each(|key| trio.expect_ok(0, &format!("SET key{key} {value}")));
    trio.world.advance(3 * SECOND);
    let disk = trio.world.machine(node_name(0)).disk();
    let table = &tables_in(&disk, "/data/hints")[0];
    disk.flip_bit(table, 4 * disk.open(table, OpenMode::Read).unwrap().len().unwrap());

    trio.inject(Fault::Start(2));
    trio.world.advance(20 * SECOND);
    assert_eq!(trio.cluster_field(0, "hints_delivered"), KEYS - 1);
    assert!((0..KEYS).all(|key| trio.ask_at(2, "ONE", &format!("STRLEN key{key}")) == ":30000\r\n"));
}

/// The command is the first to meet the damage, on the node that leads the key and its log.
#[test]
fn command_that_finds_damage_runs_on_another_replica() {
    let script = "EVAL \"return redis.call('HSTRLEN', KEYS[1], 'f100') + redis.call('INCR', KEYS[2])\" 2 # #count";
    let cases = [
        ("HSET # f100 new added 1", ":1\r\n"),
        ("HSTRLEN # f100", ":32\r\n"),
        (script, ":33\r\n"),
        (&change_hash("#"), CHANGED_HASH),
    ];
    for ((command, expected), rank) in cases.into_iter().zip([1, 0, 0, 2]) {
        let mut trio = Cluster::with_nodes(3, 9255, ONE_REACTOR);
        let [executor, ..] = preference_list(&mut trio, KEY_IN_FIRST_SLOT);
        let key = find_key(&mut trio, |replicas| replicas[0] == executor) + "hash";
        let nodes = preference_list(&mut trio, &key);
        trio.write_flushed_hash(&key, nodes[0]);
        // A node keeps its last memtable for reads.
        trio.flush_memtable(nodes[0]);
        damage_element(&trio.world.machine(node_name(nodes[0])).disk(), ".table", "hash", 0);
        assert_eq!(trio.persistence_field(nodes[0], "tables_damaged"), "0");
        assert_eq!(trio.ask(nodes[rank], &command.replace('#', &key)), expected, "{command}");
        assert_eq!(trio.persistence_field(nodes[0], "tables_damaged"), "1", "{command}");
    }
}
