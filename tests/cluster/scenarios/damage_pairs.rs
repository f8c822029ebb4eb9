//! Tests that a damaged SSTable and a second fault do not hold up each other's repair, and lose nothing together.

use std::time::Duration;

use annulus_base::types::Database;
use annulus_env::sim::SimDisk;
use annulus_kv::replica::Replica;

use crate::scenarios::damaged_tables::{ONE_REACTOR, SETTINGS, damage_texts, element};
use crate::scenarios::key_locks_cluster::{LockCluster, preference_list, replicas_first};
use crate::scenarios::quarantine::snapshot;
use crate::sim::cluster::{Cluster, Overrides};
use crate::sim::faults::{Fault, node_name};
use crate::sim::machine::CrashKind;

pub(super) const SECOND: Duration = Duration::from_secs(1);
pub(super) const PURGING: Overrides = &[("reactors", "1"), ("purge-interval", "1s")];
/// The hash tags of two partitions, each with enough strings for many blocks.
pub(super) const TAGS: [&str; 2] = ["{p}", "{q}"];
const STRINGS: u64 = 120;
const HASHES: u64 = 16;

#[derive(Clone, Copy, PartialEq)]
pub(super) enum Data {
    Strings,
    /// The records of large collections lie between the strings, so a salvage forgets some.
    WithHashes,
}

/// A cluster whose nodes have flushed the data, and what each query must return.
pub(super) struct Fixture {
    pub(super) cluster: Cluster,
    expected: Vec<(String, String)>,
}

pub(super) fn value(tag: &str, generation: u64, index: u64) -> String {
    let key = if tag == TAGS[0] { "string" } else { "list" };
    (0..10).map(|part| element(key, generation, 10 * index + part)).collect()
}

pub(super) fn bulk(text: &str) -> String {
    format!("${}\r\n{text}\r\n", text.len())
}

impl Fixture {
    pub(super) fn new(nodes: usize, seed: u64, settings: Overrides, data: Data) -> Fixture {
        let mut fixture = Fixture { cluster: Cluster::with_nodes(nodes, seed, settings), expected: Vec::new() };
        for tag in TAGS {
            fixture.write_strings(0, "ALL", tag, 0);
        }
        for hash in 0..if data == Data::WithHashes { HASHES } else { 0 } {
            let fields = Vec::from_iter((0..200).map(|index| format!("f{index} {}", element("hash", hash, index))));
            let command = format!("HSET {{p}}hash{hash} {}", fields.join(" "));
            assert_eq!(fixture.cluster.ask_at(0, "ALL", &command), ":200\r\n");
            fixture.expect(format!("HGET {{p}}hash{hash} f100"), bulk(&element("hash", hash, 100)));
        }
        fixture.cluster.world.advance(SECOND);
        (0..nodes).for_each(|node| fixture.cluster.flush_memtable(node));
        fixture.cluster.world.advance(SECOND);
        fixture
    }

    pub(super) fn expect(&mut self, query: String, reply: String) {
        self.expected.retain(|(other, _)| *other != query);
        self.expected.push((query, reply));
    }

    fn write_strings(&mut self, node: usize, level: &str, tag: &str, generation: u64) {
        // A pipeline could put the values into a transaction log too, and have them damaged there.
        for index in 0..STRINGS {
            let command = format!("SET {tag}{index} {}", value(tag, generation, index));
            assert_eq!(self.cluster.ask_at(node, level, &command), "+OK\r\n");
            self.expect(format!("GET {tag}{index}"), bulk(&value(tag, generation, index)));
        }
    }

    /// Updates the strings of the first partition.
    pub(super) fn append_to_strings(&mut self, node: usize, letter: &str) {
        for index in 0..STRINGS {
            let reply = self.cluster.ask(node, &format!("APPEND {{p}}{index} {letter}"));
            assert!(reply.starts_with(':'), "{reply}");
            let query = format!("GET {{p}}{index}");
            let (_, old) = self.expected.iter().find(|(other, _)| *other == query).unwrap();
            self.expect(query, bulk(&(old.lines().nth(1).unwrap().to_owned() + letter)));
        }
    }

    /// Flips a bit in the strings with these `ranks` in key order. The node has yet to notice.
    pub(super) fn damage(&mut self, node: usize, tag: &str, ranks: &[usize]) {
        self.damage_generation(node, tag, 0, ranks);
    }

    fn damage_generation(&mut self, node: usize, tag: &str, generation: u64, ranks: &[usize]) {
        let values = Vec::from_iter((0..STRINGS).map(|index| value(tag, generation, index)));
        damage_texts(&self.cluster.world.machine(node_name(node)).disk(), &values, ranks);
    }

    /// Reads the strings of the first partition through `node`.
    fn read_strings(&mut self, node: usize) -> Vec<String> {
        (0..STRINGS).map(|index| self.cluster.ask(node, &format!("GET {{p}}{index}"))).collect()
    }

    fn find_damage(&mut self, node: usize) {
        self.cluster.find_damage(node);
        assert_eq!(self.cluster.persistence_field(node, "tables_damaged"), "1");
    }

    /// Finds damage that the block cache hides.
    pub(super) fn scrub(&mut self, node: usize) {
        self.cluster.world.with_coordinator(node_name(node), |coordinator| async move {
            let engine = coordinator.replica().engine();
            for mut scrub in engine.table_numbers().into_iter().filter_map(|number| engine.scrub_table(number)) {
                while scrub.step(engine, 1 << 20).is_some() {}
            }
        });
    }

    /// Empties the block cache of `node`, which would hide damage.
    pub(super) fn restart(&mut self, node: usize) {
        self.kill(node);
        self.cluster.inject(Fault::Start(node));
        self.wait_for_notice(node, "epoch");
    }

    pub(super) fn kill(&mut self, node: usize) {
        self.cluster.inject(Fault::Die(node, CrashKind::Kill));
    }

    pub(super) fn replace(&mut self, node: usize, by: usize) {
        drop(self.cluster.lose_disk(node, by));
        self.cluster.inject(Fault::Start(node));
    }

    #[track_caller]
    fn wait_until(&mut self, nodes: &[usize], is_reached: impl Fn(&mut Cluster, usize) -> bool) {
        let end = self.cluster.world.elapsed() + 90 * SECOND;
        while let Some(node) = nodes.iter().copied().find(|node| !is_reached(&mut self.cluster, *node)) {
            assert!(self.cluster.world.elapsed() < end, "node {node}: {:?}", self.cluster.try_ask(node, "RING"));
            self.cluster.world.advance(SECOND);
        }
    }

    #[track_caller]
    pub(super) fn wait_for_notice(&mut self, node: usize, text: &str) {
        self.wait_until(&[node], |cluster, node| cluster.try_ask(node, "RING").is_some_and(|it| it.contains(text)));
    }

    /// Waits until `nodes` are repaired and no partition moves, and checks the data through each at `level`.
    #[track_caller]
    pub(super) fn check(&mut self, nodes: &[usize], level: &str) {
        self.wait_until(nodes, |cluster, node| {
            let mut has = |command, text| cluster.try_ask(node, command).is_some_and(|reply| reply.contains(text));
            has("RING", "moving-arcs\r\n:0\r\n")
                && has("INFO persistence", "tables_damaged:0")
                && has("INFO persistence", "data_setback:none")
        });
        self.cluster.world.advance(SECOND);
        let (queries, replies): (Vec<String>, String) = self.expected.iter().cloned().unzip();
        for &node in nodes {
            let found = self.cluster.ask_at(node, level, &queries.join("\n"));
            let difference = found.lines().zip(replies.lines()).find(|(found, expected)| found != expected);
            assert!(found == replies, "node {node}: {difference:?}");
        }
    }

    #[track_caller]
    pub(super) fn check_all(&mut self) {
        let nodes = self.cluster.nodes();
        self.check(&nodes, "ONE");
    }

    /// Waits until the data is below the purge floor, and the floor LSNs have followed.
    pub(super) fn await_purge(&mut self) {
        self.cluster.world.advance(30 * SECOND);
    }
}

#[test]
fn replacement_ends_although_a_survivor_is_damaged() {
    for (nodes, settings, data) in [(3, SETTINGS, Data::Strings), (5, ONE_REACTOR, Data::WithHashes)] {
        let mut fixture = Fixture::new(nodes, 9201, settings, data);
        let [damaged, sound, lost] = preference_list(&mut fixture.cluster, TAGS[0]);
        fixture.damage(damaged, TAGS[0], &[10, 50, 90]);
        fixture.replace(lost, sound);
        fixture.check_all();
    }
}

/// Below protocol level 4, no sync can leave out an unreadable range.
#[test]
fn replacement_ends_while_the_upgrade_is_held() {
    let mut fixture = Fixture::new(3, 9216, &[("reactors", "1"), ("upgrade-hold", "yes")], Data::Strings);
    fixture.damage(0, TAGS[0], &[50]);
    fixture.replace(2, 1);
    fixture.check_all();
}

#[test]
fn replacement_ends_although_both_survivors_are_damaged() {
    for data in [Data::Strings, Data::WithHashes] {
        let mut fixture = Fixture::new(3, 9202, ONE_REACTOR, data);
        fixture.damage(0, TAGS[0], &[10]);
        fixture.damage(1, TAGS[0], &[50]);
        fixture.replace(2, 1);
        fixture.check_all();
    }
}

/// The writes are in the memtable, and their keys in the unreadable range. A salvage would forget some of the hashes.
#[test]
fn replacement_keeps_the_writes_that_only_the_damaged_node_has() {
    let mut fixture = Fixture::new(3, 9203, ONE_REACTOR, Data::WithHashes);
    fixture.kill(1);
    fixture.cluster.world.advance(5 * SECOND);
    fixture.write_strings(2, "QUORUM", TAGS[0], 1);
    for hash in 0..HASHES {
        assert_eq!(fixture.cluster.ask(2, &format!("HSET {{p}}hash{hash} new 1")), ":1\r\n");
        fixture.expect(format!("HGET {{p}}hash{hash} new"), bulk("1"));
    }
    // A restart empties the block cache.
    fixture.kill(0);
    fixture.damage(0, TAGS[0], &[10, 50, 90]);
    fixture.replace(2, 1);
    [0, 1].into_iter().for_each(|node| fixture.cluster.inject(Fault::Start(node)));
    fixture.check_all();
}

/// The other survivor refuses the result for its old ballot, and a reproposal needs the quarantined node.
#[test]
fn replacement_ends_although_only_the_salvaged_node_has_an_update() {
    let mut fixture = Fixture::new(5, 9217, ONE_REACTOR, Data::Strings);
    let [lost, damaged, missed] = preference_list(&mut fixture.cluster, TAGS[0]);
    fixture.kill(missed);
    fixture.cluster.world.advance(5 * SECOND);
    assert_eq!(fixture.cluster.ask(lost, "INCR {p}counter"), ":1\r\n");
    fixture.expect("GET {p}counter".to_owned(), bulk("1"));
    fixture.damage(damaged, TAGS[0], &[50]);
    fixture.restart(damaged);
    fixture.find_damage(damaged);
    fixture.replace(lost, damaged);
    fixture.cluster.world.advance(10 * SECOND);
    fixture.cluster.inject(Fault::Start(missed));
    fixture.check_all();
}

/// The salvaged node gets older results from the other survivor first. Its fence would reject the replacement's records
/// for their old siblings, if those came first.
fn damage_updates_that_the_replacement_has_copied(data: Data) -> (Fixture, [usize; 3]) {
    let mut fixture = Fixture::new(5, 9218, PURGING, data);
    let [lost, damaged, missed] = preference_list(&mut fixture.cluster, TAGS[0]);
    for index in 0..STRINGS {
        let sibling = format!("VSET {{p}}{index} '' {}", value(TAGS[0], 0, index));
        assert!(fixture.cluster.ask(lost, &sibling).ends_with(":2\r\n"));
    }
    fixture.append_to_strings(lost, "a");
    fixture.await_purge();
    fixture.kill(missed);
    fixture.cluster.world.advance(5 * SECOND);
    fixture.append_to_strings(lost, "b");
    fixture.cluster.flush_memtable(damaged);
    fixture.replace(lost, damaged);
    fixture.cluster.world.advance(5 * SECOND);
    // The replacement is admitted only while both survivors are up.
    fixture.cluster.inject(Fault::Start(missed));
    while fixture.cluster.ask(damaged, "RING").contains("moving-arcs\r\n:0\r\n") {
        fixture.cluster.world.advance(SECOND / 200);
    }
    fixture.kill(missed);
    fixture.cluster.world.advance(30 * SECOND);
    fixture.damage(damaged, TAGS[0], if data == Data::Strings { &[50] } else { &[10, 30, 50, 70, 90] });
    fixture.restart(damaged);
    fixture.find_damage(damaged);
    fixture.cluster.inject(Fault::Delay(damaged, missed, 20));
    fixture.cluster.inject(Fault::Start(missed));
    (fixture, [lost, damaged, missed])
}

#[test]
fn salvaged_node_takes_the_updates_that_only_the_replacement_has() {
    damage_updates_that_the_replacement_has_copied(Data::Strings).0.check_all();
}

/// The salvage forgets collections, so it waits for the move. The other survivor refuses the updates.
#[test]
fn replacement_ends_although_only_it_can_read_some_updates() {
    damage_updates_that_the_replacement_has_copied(Data::WithHashes).0.check_all();
}

#[test]
fn override_after_a_restart_keeps_the_updates_that_only_the_replacement_has() {
    let (mut fixture, [replacement, damaged, missed]) = damage_updates_that_the_replacement_has_copied(Data::Strings);
    // Otherwise the move would end, and with it the wait for an operator.
    fixture.cut_only(&[(replacement, missed)]);
    while fixture.cluster.persistence_field(damaged, "tables_damaged") != "0" {
        fixture.cluster.world.advance(SECOND / 200);
    }
    fixture.restart(damaged);
    fixture.cluster.world.advance(30 * SECOND);
    fixture.assert_quarantined(damaged);
    fixture.cluster.expect_ok(damaged, "RING UNQUARANTINE");
    fixture.cluster.world.advance(5 * SECOND);
    fixture.cut_only(&[]);
    fixture.check_all();
}

/// Returns the replicas. The first is down, and the third has missed an update whose ballot has ended.
fn miss_update_of_stopped_node(seed: u64) -> (Fixture, [usize; 3]) {
    let mut fixture = Fixture::new(3, seed, PURGING, Data::Strings);
    let [stopped, updated, missed] = preference_list(&mut fixture.cluster, TAGS[0]);
    fixture.await_purge();
    fixture.cut_only(&[(stopped, missed), (updated, missed)]);
    assert_eq!(fixture.cluster.ask(stopped, "INCR {p}counter"), ":1\r\n");
    fixture.expect("GET {p}counter".to_owned(), bulk("1"));
    fixture.kill(stopped);
    fixture.cut_only(&[]);
    fixture.cluster.world.advance(4 * SECOND);
    assert_eq!(fixture.cluster.ask(updated, "INCR {p}other"), ":1\r\n");
    assert_eq!(fixture.cluster.ask_at(missed, "ONE", "GET {p}counter"), "$-1\r\n");
    (fixture, [stopped, updated, missed])
}

#[test]
fn old_data_is_repaired_although_an_update_needs_a_reproposal() {
    let (mut fixture, [_, damaged, missed]) = miss_update_of_stopped_node(9220);
    fixture.damage(damaged, TAGS[0], &[50]);
    fixture.scrub(damaged);
    fixture.check(&[damaged, missed], "QUORUM");
}

/// The second salvage has to wait until the first node has no gaps, although that counts towards quorums earlier.
#[test]
fn replacement_ends_although_both_survivors_have_damaged_old_data() {
    let (mut fixture, [lost, first, second]) = miss_update_of_stopped_node(9221);
    for (node, rank) in [(first, 20), (second, 100)] {
        fixture.damage(node, TAGS[0], &[rank]);
        fixture.scrub(node);
    }
    fixture.replace(lost, first);
    fixture.check_all();
}

#[test]
fn join_ends_although_two_replicas_are_damaged() {
    let mut fixture = Fixture::new(3, 9204, ONE_REACTOR, Data::WithHashes);
    for tag in TAGS {
        fixture.damage(0, tag, &[10]);
        fixture.damage(1, tag, &[50]);
    }
    fixture.cluster.join(2);
    fixture.cluster.wait_for_all();
    [0, 1].into_iter().for_each(|node| fixture.cluster.find_damage(node));
    fixture.check_all();
}

#[test]
fn decommission_ends_although_the_node_and_another_are_damaged() {
    let mut fixture = Fixture::new(5, 9205, ONE_REACTOR, Data::WithHashes);
    let [leaving, damaged, sound] = preference_list(&mut fixture.cluster, TAGS[0]);
    fixture.damage(leaving, TAGS[0], &[10]);
    fixture.damage(damaged, TAGS[0], &[50]);
    fixture.cluster.leave(sound, &[leaving]);
    fixture.cluster.wait_until_ended(leaving, 120 * SECOND);
    fixture.check_all();
}

#[test]
fn salvage_does_not_wait_for_a_node_without_the_partition() {
    let mut fixture = Fixture::new(5, 9206, ONE_REACTOR, Data::Strings);
    let [damaged, second, third, fourth, stopped] = replicas_first(&mut fixture.cluster, TAGS[0]);
    fixture.kill(stopped);
    fixture.damage(damaged, TAGS[0], &[50]);
    fixture.find_damage(damaged);
    fixture.check(&[damaged, second, third, fourth], "QUORUM");
}

#[test]
fn old_data_is_repaired_without_a_stopped_replica() {
    let mut fixture = Fixture::new(3, 9207, PURGING, Data::Strings);
    fixture.await_purge();
    fixture.kill(2);
    fixture.damage(0, TAGS[0], &[50]);
    fixture.restart(0);
    fixture.find_damage(0);
    fixture.check(&[0, 1], "QUORUM");
    assert_eq!(fixture.cluster.ask(0, "MSETNX {p}new 1 {q}new 1"), ":1\r\n");
}

/// Returns three nodes. Node 0 has lost writes that node 1 has missed, and node 2, which has them, is stopped.
fn lose_writes_of_stopped_node(seed: u64) -> Fixture {
    let mut fixture = Fixture::new(3, seed, PURGING, Data::Strings);
    fixture.await_purge();
    fixture.kill(1);
    fixture.cluster.world.advance(5 * SECOND);
    fixture.write_strings(2, "QUORUM", TAGS[0], 1);
    fixture.cluster.flush_memtable(0);
    fixture.cluster.world.advance(SECOND);
    fixture.kill(2);
    fixture.damage_generation(0, TAGS[0], 1, &[50]);
    fixture.cluster.inject(Fault::Start(1));
    fixture.restart(0);
    fixture.find_damage(0);
    fixture.wait_for_notice(0, &format!("start {}", node_name(2)));
    fixture.cluster.world.advance(15 * SECOND);
    let replies = fixture.read_strings(1);
    for (reply, index) in replies.iter().zip(0..) {
        assert!(reply.starts_with('-') || *reply == bulk(&value(TAGS[0], 1, index)), "{index}: {reply}");
    }
    assert_eq!(fixture.cluster.persistence_field(0, "data_setback"), "none");
    assert_eq!(fixture.cluster.persistence_field(0, "tables_damaged"), "1");
    assert!(replies.iter().any(|reply| reply.starts_with('-')), "{}", fixture.cluster.ask(0, "RING"));
    fixture
}

#[test]
fn salvage_waits_for_the_only_node_with_the_latest_write() {
    let mut fixture = lose_writes_of_stopped_node(9208);
    fixture.cluster.inject(Fault::Start(2));
    fixture.check_all();
}

#[test]
fn operator_ends_the_wait_of_a_salvage() {
    let mut fixture = lose_writes_of_stopped_node(9209);
    fixture.cluster.expect_ok(0, "RING UNQUARANTINE");
    fixture.wait_for_notice(0, "reads may be stale");
    fixture.cluster.world.advance(SECOND);
    assert!(fixture.read_strings(1).iter().all(|reply| reply.starts_with("$320")));
    fixture.cluster.inject(Fault::Start(2));
    fixture.cluster.wait_until_repaired(0);
}

/// The record changes only a TTL, so it omits the string. That is below the purge floor, and lost before the release.
#[test]
fn lock_holder_that_loses_the_base_of_a_record_waits_for_the_other() {
    let mut test = LockCluster::found(PURGING);
    let [damaged, missed, holder] = test.replicas;
    let log = test.log;
    let tag = test.x.clone();
    let mut strings = Vec::from_iter((0..STRINGS).map(|index| (format!("{tag}{index}"), value(&tag, 0, index))));
    for (key, value) in &strings {
        assert_eq!(test.cluster.ask_at(damaged, "ALL", &format!("SET {key} {value}")), "+OK\r\n");
    }
    // The block in the middle has no locks or logs.
    strings.sort_by_key(|(key, _)| Replica::cell(Database(0), key.as_bytes()));
    let (key, base) = &strings[strings.len() / 2];
    test.cluster.flush_memtable(damaged);
    test.advance(30 * SECOND);
    test.kill(missed);
    test.advance(5 * SECOND);
    assert_eq!(test.cluster.ask(log[0], &test.incr_both()), ":2\r\n");
    test.advance(SECOND);
    let expire = format!("MULTI\nEXPIREAT {key} 2100000000\nEXPIREAT {} 2100000000\nEXEC", test.y);
    assert!(test.commit_without_release(&expire, &[damaged, holder]).ends_with("*2\r\n:1\r\n:1\r\n"));

    // The executor's hint must not arrive.
    test.between(&log, &[missed], Fault::Cut);
    let disk = test.cluster.stop_for_damage(damaged);
    damage_texts(&disk, &Vec::from_iter((0..10).map(|part| base[32 * part..].to_owned())), &[0]);
    [damaged, missed].into_iter().for_each(|node| test.cluster.inject(Fault::Start(node)));
    test.advance(10 * SECOND);
    test.kill(holder);
    // The release precedes the first sync.
    test.cluster.inject(Fault::Delay(damaged, missed, 200));
    test.cluster.find_damage(damaged);
    test.wait_until(SECOND / 100, |test| test.cluster.persistence_field(damaged, "tables_damaged") == "0");
    assert!(test.has_locks(damaged));

    test.between(&log, &[damaged], Fault::Release);
    let query = format!("EXPIRETIME {key}");
    for _ in 0..15 {
        test.advance(SECOND);
        assert_ne!(test.cluster.try_ask(damaged, &query).as_deref(), Some(":-1\r\n"));
    }
    assert_eq!(test.cluster.persistence_field(damaged, "data_setback"), "salvaged");
    test.heal();
    test.cluster.inject(Fault::Start(holder));
    test.cluster.wait_until_repaired(damaged);
    assert_eq!(test.cluster.retry_until_ok(damaged, "QUORUM", &query), ":2100000000\r\n");
}

/// The other replicas have purged the tombstones, and one of them cannot read the place of some.
#[test]
fn restored_node_is_repaired_from_a_damaged_one_and_revives_nothing() {
    for nodes in [3, 5] {
        let mut fixture = Fixture::new(nodes, 9210, PURGING, Data::WithHashes);
        let [restored, damaged, _] = preference_list(&mut fixture.cluster, TAGS[0]);
        let disk = snapshot(&mut fixture.cluster, restored);
        for index in (1..STRINGS).step_by(2) {
            assert_eq!(fixture.cluster.ask_at(0, "ALL", &format!("DEL {{p}}{index}")), ":1\r\n");
            fixture.expect(format!("GET {{p}}{index}"), "$-1\r\n".to_owned());
        }
        fixture.await_purge();
        [restored, damaged].into_iter().for_each(|node| fixture.kill(node));
        fixture.cluster.world.machine(node_name(restored)).set_disk(disk);
        fixture.damage(damaged, TAGS[0], &[10, 50, 90]);
        [restored, damaged].into_iter().for_each(|node| fixture.cluster.inject(Fault::Start(node)));
        fixture.check_all();
    }
}

/// The damaged node cannot apply the edits, so the restored one has a newer version than it.
#[test]
fn restored_node_is_repaired_although_a_damaged_collection_changes() {
    let mut fixture = Fixture::new(3, 9214, ONE_REACTOR, Data::WithHashes);
    let disk = snapshot(&mut fixture.cluster, 0);
    [0, 1].into_iter().for_each(|node| fixture.kill(node));
    fixture.cluster.world.machine(node_name(0)).set_disk(disk);
    damage_texts(&fixture.cluster.world.machine(node_name(1)).disk(), &[element("hash", 0, 100)], &[0]);
    [0, 1].into_iter().for_each(|node| fixture.cluster.inject(Fault::Start(node)));
    fixture.cluster.wait_for_all();
    // Its outcome may be unknown, but is the same on all nodes in the end.
    drop(fixture.cluster.ask(2, "HSET {p}hash0 f100 changed"));
    fixture.expected.retain(|(query, _)| query != "HGET {p}hash0 f100");
    fixture.check_all();
    let reply = fixture.cluster.ask_at(2, "ALL", "HGET {p}hash0 f100");
    assert!([bulk("changed"), bulk(&element("hash", 0, 100))].contains(&reply), "{reply}");
    fixture.expect("HGET {p}hash0 f100".to_owned(), reply);
    fixture.check_all();
}

/// A read would otherwise find the keys absent.
#[test]
fn keys_without_a_readable_copy_are_not_given_up_unasked() {
    let mut fixture = Fixture::new(3, 9215, ONE_REACTOR, Data::Strings);
    [0, 1].into_iter().for_each(|node| fixture.damage(node, TAGS[0], &[50]));
    fixture.replace(2, 1);
    fixture.wait_for_notice(0, "RING UNQUARANTINE");
    fixture.cluster.world.advance(30 * SECOND);
    assert!(!fixture.read_strings(1).contains(&"$-1\r\n".to_owned()));
}

#[test]
fn several_damaged_replicas_repair_each_other() {
    let [first, second] = TAGS;
    let cases: [(usize, &[&str]); 4] =
        [(3, &[first, first]), (3, &[first, first, first]), (5, &[first, first, first]), (3, &[first, second, second])];
    for (nodes, tags) in cases {
        let mut fixture = Fixture::new(nodes, 9211, ONE_REACTOR, Data::WithHashes);
        let replicas = preference_list(&mut fixture.cluster, first);
        for ((node, tag), string) in replicas.into_iter().zip(tags).zip([10, 50, 90]) {
            fixture.damage(node, tag, &[string]);
        }
        replicas[..tags.len()].iter().for_each(|node| fixture.find_damage(*node));
        fixture.check_all();
    }
}

#[test]
fn all_nodes_are_restored_and_damaged() {
    let mut fixture = Fixture::new(3, 9212, ONE_REACTOR, Data::Strings);
    for (node, tag, string) in [(0, TAGS[0], 10), (1, TAGS[0], 50), (2, TAGS[1], 90)] {
        let disk = snapshot(&mut fixture.cluster, node);
        fixture.kill(node);
        fixture.cluster.world.machine(node_name(node)).set_disk(disk);
        fixture.damage(node, tag, &[string]);
    }
    (0..3).for_each(|node| fixture.cluster.inject(Fault::Start(node)));
    fixture.check_all();
}

#[test]
fn quarantine_that_waits_names_the_remedy_and_no_time() {
    let mut fixture = Fixture::new(3, 9213, ONE_REACTOR, Data::Strings);
    let disk = snapshot(&mut fixture.cluster, 0);
    [0, 2].into_iter().for_each(|node| fixture.kill(node));
    fixture.cluster.world.machine(node_name(0)).set_disk(disk);
    fixture.cluster.inject(Fault::Start(0));
    fixture.cluster.world.advance(20 * SECOND);
    let status = fixture.cluster.ask(0, "RING");
    assert!(!status.contains("min left") && status.contains(&format!("start {}", node_name(2))), "{status}");
}

impl Fixture {
    fn restore(&mut self, node: usize, disk: SimDisk) {
        self.kill(node);
        self.cluster.world.machine(node_name(node)).set_disk(disk);
    }

    pub(super) fn cut_only(&mut self, links: &[(usize, usize)]) {
        self.cluster.inject(Fault::Heal);
        links.iter().for_each(|(one, other)| self.cluster.inject(Fault::Cut(*one, *other)));
    }

    #[track_caller]
    fn assert_quarantined(&mut self, node: usize) {
        let status = self.cluster.ask(node, "RING");
        assert!(status.contains("it is quarantined"), "{status}");
    }
}

/// The writes pass from node 2 to node 1, between the syncs of node 0 with the two.
#[test]
fn repair_asks_again_if_another_replica_is_restored_meanwhile() {
    let mut fixture = Fixture::new(3, 9217, ONE_REACTOR, Data::Strings);
    let [first, second, third] = [0, 1, 2].map(|node| snapshot(&mut fixture.cluster, node));
    fixture.write_strings(2, "ALL", TAGS[0], 1);
    fixture.restore(0, first);
    fixture.restore(1, second);
    fixture.cut_only(&[(0, 2), (1, 2)]);
    [0, 1].into_iter().for_each(|node| fixture.cluster.inject(Fault::Start(node)));
    fixture.cluster.world.advance(40 * SECOND);
    fixture.cut_only(&[(0, 1), (0, 2)]);
    fixture.cluster.world.advance(40 * SECOND);
    fixture.restore(2, third);
    fixture.cut_only(&[(0, 1), (1, 2)]);
    fixture.cluster.inject(Fault::Start(2));
    fixture.cluster.world.advance(40 * SECOND);
    fixture.assert_quarantined(0);
    fixture.cut_only(&[]);
    fixture.check_all();
}

/// Node 0 has synced all that it shares with node 3, which then takes over partitions of node 2.
#[test]
fn quarantine_waits_for_a_replica_that_a_move_has_added() {
    let mut fixture = Fixture::new(4, 9218, ONE_REACTOR, Data::Strings);
    let disk = snapshot(&mut fixture.cluster, 0);
    fixture.restore(0, disk);
    fixture.cut_only(&[(0, 2)]);
    fixture.cluster.inject(Fault::Start(0));
    fixture.cluster.world.advance(40 * SECOND);
    fixture.cluster.inject(Fault::Delay(0, 3, 30));
    fixture.cluster.leave(1, &[2]);
    // It has yet to copy these from node 2.
    fixture.wait_for_notice(0, "no quorum of 256 partitions");
    let status = fixture.cluster.ask(0, "RING");
    assert!(!status.contains("anti-entropy pending"), "{status}");
    fixture.cut_only(&[]);
    fixture.check(&[0, 1, 3], "ONE");
}

#[test]
fn damaged_node_serves_its_other_keys_while_another_is_quarantined() {
    let mut fixture = Fixture::new(3, 9219, ONE_REACTOR, Data::Strings);
    let [damaged, restored, sound] = preference_list(&mut fixture.cluster, TAGS[0]);
    let disk = snapshot(&mut fixture.cluster, restored);
    fixture.restore(restored, disk);
    // Each partition takes a round trip, so the quarantine lasts.
    fixture.cluster.inject(Fault::Delay(restored, damaged, 40));
    fixture.cluster.inject(Fault::Delay(sound, damaged, 10));
    fixture.cluster.inject(Fault::Start(restored));
    fixture.cluster.world.advance(2 * SECOND);
    fixture.damage(damaged, TAGS[0], &[50]);
    fixture.restart(damaged);
    fixture.cluster.world.advance(5 * SECOND);
    let refused =
        (0..STRINGS).find(|index| fixture.cluster.ask(sound, &format!("APPEND {{p}}{index} x")).starts_with('-'));
    assert!(refused.is_some());
    for node in [damaged, restored, sound].repeat(10) {
        for counter in 0..5 {
            let reply = fixture.cluster.ask(node, &format!("INCR counter{counter}"));
            assert!(reply.starts_with(':'), "{reply}");
        }
        fixture.cluster.world.advance(SECOND / 10);
    }
    fixture.assert_quarantined(restored);
}
