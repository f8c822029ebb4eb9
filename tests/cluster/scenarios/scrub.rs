//! Tests that the scrub finds damage that no client reads, including what a salvage by release 0.3.0 has left.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use annulus::cli::{SalvageMode, check};
use annulus::storage::{Durability, Options};
use annulus_base::codec::continue_crc64_redis;
use annulus_env::{Disk, OpenMode};
use annulus_kv::replica::recount;
use annulus_kv::thresholds::Threshold;

use crate::oracle::thresholds::SmallThresholds;
use crate::scenarios::damaged_tables::{KEYS, ONE_REACTOR, SETTINGS, damage_element, damage_middle, element};
use crate::sim::cluster::{Cluster, Overrides};
use crate::sim::faults::{Fault, node_name};
use crate::sim::resp_value::RespValue;

const SECOND: Duration = Duration::from_secs(1);

impl Cluster {
    /// Damages a chunk of each of `keys`, and leaves the stopped `node` as 0.3.0 does after its repair: without the
    /// lost blocks, with all records, and not quarantined.
    fn repair_like_previous_release(&mut self, node: usize, keys: &[&str], generation: u64) {
        self.rewrite_records();
        let disk = self.stop_for_damage(node);
        keys.iter().for_each(|key| damage_element(&disk, ".table", key, generation));
        let env = self.world.machine(node_name(node)).start().env;
        let (options, keep) = (Options::new("/data/store".into(), Durability::Sync), Path::new("/kept"));
        disk.make_dir(keep).unwrap();
        annulus::storage::salvage(&env, &options, keep, &|_, value| recount(value)).unwrap();
        disk.lose(Path::new("/data/scrub"));
    }

    fn check_offline(&mut self, node: usize) -> Vec<String> {
        let disk: Arc<dyn Disk> = Arc::new(self.world.machine(node_name(node)).disk());
        check(&disk, Path::new("/data")).unwrap().damages().map(|finding| finding.what.clone()).collect()
    }

    #[track_caller]
    fn wait_for_scrubs(&mut self, node: usize, passes: u64) {
        let end = self.world.elapsed() + 120 * SECOND;
        while self.persistence_field(node, "scrub_passes").parse::<u64>().unwrap() < passes {
            assert!(self.world.elapsed() < end, "{}", self.ask(node, "INFO persistence"));
            self.world.advance(SECOND / 2);
        }
    }

    /// Checks that `node` has kept its outvoted string, which has elements of both generations, in an RDB file.
    fn check_set_aside_string(&mut self, node: usize) {
        let disk = self.world.machine(node_name(node)).disk();
        let dir = Path::new("/data/outvoted");
        let names = disk.list(dir).unwrap();
        assert_eq!(self.persistence_field(node, "scrub_outvoted_collections"), names.len().to_string());
        let read = |name: &String| {
            let file = disk.open(&dir.join(name), OpenMode::Read).unwrap();
            let mut bytes = vec![0; file.len().unwrap() as usize];
            file.read_at(&mut bytes, 0).unwrap();
            bytes
        };
        let has = |bytes: &[u8], part: &[u8]| bytes.windows(part.len()).any(|window| window == part);
        let file = names.iter().map(read).find(|bytes| has(bytes, b"\x00\x06string")).unwrap();
        let (body, checksum) = file.split_last_chunk().unwrap();
        assert!(body.starts_with(b"REDIS") && continue_crc64_redis(0, body) == u64::from_le_bytes(*checksum));
        assert!(has(body, element("string", 0, 100).as_bytes()) && has(body, element("string", 1, 2399).as_bytes()));
    }

    fn start_and_scrub(&mut self, node: usize) {
        self.inject(Fault::Start(node));
        self.wait_for_all();
        self.wait_for_scrubs(node, 1);
    }
}

/// Compaction samples the blocks of a small table every ten seconds, and would find the damage too.
const UNREAD_TIME: Duration = Duration::from_secs(7);

/// Returns a cluster in which a chunk on node 1 is damaged, and the right elements. Nothing reads it for `UNREAD_TIME`.
fn damage_unread_chunk(overrides: Overrides) -> (Cluster, Vec<Vec<RespValue>>) {
    let mut trio = Cluster::with_nodes(3, 6711, overrides);
    trio.write_generation(0);
    let expected = trio.elements(0);
    trio.flush_memtable(1);
    trio.world.advance(11 * SECOND);
    damage_middle(&trio.world.machine(node_name(1)).disk());
    (trio, expected)
}

#[test]
fn only_the_scrub_finds_a_damaged_block_that_nobody_reads() {
    let (mut trio, _) = damage_unread_chunk(&[("scrub-interval", "0s")]);
    trio.world.advance(UNREAD_TIME);
    trio.stop_for_damage(1);
    assert_eq!(trio.check_offline(1), ["block checksum mismatch"]);

    let (mut trio, expected) = damage_unread_chunk(&[("scrub-interval", "2s")]);
    trio.world.advance(UNREAD_TIME);
    trio.wait_until_repaired(1);
    assert_eq!(trio.wrong_keys(&expected), []);
    trio.stop_for_damage(1);
    assert_eq!(trio.check_offline(1), [""; 0]);
}

#[test]
fn missing_chunks_are_found_and_restored_after_a_repair_by_an_older_release() {
    let mut trio = Cluster::with_nodes(3, 6712, &[("reactors", "4")]);
    trio.write_generation(0);
    trio.flush_memtable(1);
    let expected = trio.elements(0);
    trio.repair_like_previous_release(1, &KEYS, 0);
    let findings = trio.check_offline(1);
    for key in KEYS {
        assert!(findings.iter().any(|what| what.contains(&format!("\"{key}\" (database 0)"))), "{key}: {findings:?}");
    }
    trio.start_and_scrub(1);
    trio.wait_until_repaired(1);
    assert_eq!(trio.wrong_keys(&expected), []);
    trio.stop_for_damage(1);
    assert_eq!(trio.check_offline(1), [""; 0]);
}

/// The older chunks of the hash, the list and the string have the same counts and sizes as the lost ones.
#[test]
fn stale_chunks_are_outvoted_and_restored() {
    let mut trio = Cluster::with_nodes(3, 6713, ONE_REACTOR);
    trio.write_two_tables(1);
    trio.repair_like_previous_release(1, &KEYS, 1);
    let expected = trio.elements(0);
    assert!(!trio.check_offline(1).concat().contains("\"string\""));
    trio.start_and_scrub(1);
    trio.wait_until_repaired(1);
    assert_eq!(trio.wrong_keys(&expected), []);
    trio.check_set_aside_string(1);
    let passes = trio.persistence_field(1, "scrub_passes");
    trio.world.advance(20 * SECOND);
    assert_eq!(trio.persistence_field(1, "scrub_passes"), passes);
    trio.stop_for_damage(1);
    trio.inject(Fault::Start(1));
    trio.world.advance(12 * SECOND);
    assert_eq!(trio.persistence_field(1, "scrub_passes"), "0");
}

#[test]
fn copy_of_a_wrong_collection_does_not_outvote_the_sound_one() {
    replace_node_beside_a_wrong_collection();
}

#[test]
fn image_with_a_wrong_collection_does_not_outvote_the_sound_one() {
    let _thresholds = SmallThresholds::of(&[(Threshold::MinImageBytes, 16)]);
    let mut trio = replace_node_beside_a_wrong_collection();
    assert!(!trio.ask(2, "INFO").contains("move_ingested_bytes:0\r"));
}

/// The third node is replaced, and copies the string from the second, which has an outdated chunk.
fn replace_node_beside_a_wrong_collection() -> Cluster {
    let mut trio = Cluster::with_nodes(3, 6719, ONE_REACTOR);
    trio.write_two_tables(1);
    trio.repair_like_previous_release(1, &["string"], 1);
    let sound = trio.ask_at(0, "ONE", "GET string");
    trio.set_overrides(&[("reactors", "1"), ("scrub-interval", "0s")]);
    trio.inject(Fault::Start(1));
    trio.wait_for_all();
    trio.lose_disk(2, 1);
    trio.inject(Fault::Cut(0, 2));
    trio.inject(Fault::Start(2));
    trio.world.advance_until(60 * SECOND, |events| events.count(node_name(2), "serves") > 1);
    trio.world.advance(15 * SECOND);
    assert_eq!(trio.stored_versions(2, "string"), 1);
    trio.inject(Fault::Heal);
    let is_replaced = |trio: &mut Cluster| {
        !trio.ask(1, "RING NODES").contains("three-lost-") && trio.ask(1, "RING").contains("moving-arcs\r\n:0\r\n")
    };
    while !is_replaced(&mut trio) {
        assert!(trio.world.elapsed() < 300 * SECOND, "{}", trio.ask(0, "RING"));
        trio.world.advance(SECOND);
    }
    trio.wait_for_all();
    assert!([1, 2].iter().all(|node| trio.ask_at(*node, "ONE", "GET string") != sound));
    trio.set_overrides(&[("reactors", "1"), ("scrub-interval", "30s")]);
    trio.stop_for_damage(0);
    trio.start_and_scrub(0);
    trio.world.advance(20 * SECOND);
    assert!(trio.ask_at(0, "ONE", "GET string") == sound, "the only sound copy was replaced");
    assert!(trio.ask(0, "RING CHECK").contains("\"string\" (database 0)"));
    trio
}

/// No replica can supply the lost chunk, but the rest of the string must stay, and so must a quorum.
#[test]
fn replicas_that_are_damaged_together_keep_the_collection() {
    let mut trio = Cluster::with_nodes(3, 6718, ONE_REACTOR);
    trio.write_generation(0);
    let expected = trio.elements(0);
    (0..3).for_each(|node| trio.flush_memtable(node));
    trio.rewrite_records();
    for node in 0..3 {
        damage_element(&trio.stop_for_damage(node), ".table", "string", 0);
    }
    (0..3).for_each(|node| trio.inject(Fault::Start(node)));
    trio.wait_for_all();
    trio.world.advance(5 * SECOND);
    let reads = [0, 1, 2].map(|node| trio.send_at_level(node, "ONE", "GET string"));
    reads.iter().for_each(|read| drop(trio.await_reply(read)));
    trio.world.advance(12 * SECOND);
    assert_eq!(trio.ask(0, "STRLEN string"), format!(":{}\r\n", 2400 * 32));
    assert_eq!(trio.elements(1)[..5], expected[..5]);
}

#[test]
fn comparison_waits_for_an_absent_replica() {
    let mut trio = Cluster::with_nodes(3, 6714, ONE_REACTOR);
    trio.write_two_tables(1);
    trio.repair_like_previous_release(1, &["string"], 1);
    let expected = trio.elements(0);
    trio.stop_for_damage(2);
    trio.inject(Fault::Start(1));
    trio.world.advance(SECOND);
    trio.wait_for_scrubs(1, 1);
    assert_ne!(trio.persistence_field(1, "scrub_uncompared_collections"), "0");
    trio.inject(Fault::Start(2));
    trio.wait_for_scrubs(1, 2);
    trio.wait_until_repaired(1);
    assert_eq!(trio.wrong_keys(&expected), []);
}

#[test]
fn damaged_copy_is_not_used_while_it_cannot_be_repaired() {
    let mut trio = Cluster::with_nodes(3, 6715, ONE_REACTOR);
    trio.write_generation(0);
    trio.flush_memtable(1);
    let expected = trio.elements(0);
    trio.repair_like_previous_release(1, &["hash"], 0);
    trio.stop_for_damage(2);
    trio.inject(Fault::Start(1));
    trio.world.advance(SECOND);
    trio.wait_for_scrubs(1, 1);
    assert!(trio.ask(1, "RING CHECK").contains("\"hash\" (database 0)"));
    let reads = Vec::from_iter((0..200).map(|index| format!("HGET hash f{index}"))).join("\n");
    assert!(!trio.ask_at(1, "ONE", &reads).contains("$-1"));
    trio.stop_for_damage(1);
    trio.inject(Fault::Start(2));
    trio.start_and_scrub(1);
    trio.wait_until_repaired(1);
    assert_eq!(trio.wrong_keys(&expected), []);
}

/// The replicas split at different sizes, fields expire, and each key is written all the time.
#[test]
fn busy_collections_are_compared_without_false_alarms() {
    let mut five = Cluster::with_nodes(5, 6716, &[("reactors", "4"), ("scrub-interval", "1s")]);
    five.set_overrides(&[("reactors", "4"), ("scrub-interval", "1s"), ("collection-inline-max", "1KB")]);
    for node in [1, 3] {
        five.stop_for_damage(node);
        five.inject(Fault::Start(node));
        five.wait_for_all();
    }
    five.world.advance(5 * SECOND);
    (0..2).for_each(|generation| five.write_generation(generation));
    for node in 0..5 {
        (0..node).for_each(|other| five.inject(Fault::Delay(node, other, 3 + 2 * node as u64)));
    }
    for round in 0..400 {
        let index = round % 200;
        let writes = [
            format!("HSET hash f{index} {round}"),
            format!("SADD set {round}"),
            format!("ZADD zset {round} {index}"),
            format!("RPUSH list {round}"),
            format!("XADD stream * f {round}"),
            format!("XREADGROUP GROUP group c{} COUNT 1 STREAMS stream >", round % 3),
            format!("SETRANGE string {round} x"),
            format!("HPEXPIRE ttls 50 FIELDS 1 f{}", round / 8),
        ];
        writes.iter().for_each(|write| drop(five.send(round % 5, write)));
        five.world.advance(SECOND / 36);
    }
    for node in five.nodes() {
        assert!(five.persistence_field(node, "scrub_passes").parse::<u64>().unwrap() >= 2);
        let fields = ["collections_damaged", "scrub_uncompared_collections", "data_setback"];
        assert_eq!(fields.map(|name| five.persistence_field(node, name)), ["0", "0", "none"], "node {node}");
    }
}

#[test]
fn single_node_reports_a_damaged_hash_and_never_returns_a_part_as_the_whole() {
    let mut alone = Cluster::with_nodes(1, 6717, SETTINGS);
    alone.write_generation(0);
    alone.flush_memtable(0);
    alone.repair_like_previous_release(0, &["hash", "list"], 0);
    alone.start_and_scrub(0);
    assert_eq!(alone.persistence_field(0, "collections_damaged"), "2");
    for command in ["HGETALL hash", "DUMP hash"] {
        assert_eq!(alone.ask(0, command), "-ERR the stored value cannot be read\r\n");
    }
    assert_eq!(alone.ask(0, "DEL list"), ":1\r\n");
    alone.world.advance(11 * SECOND);
    assert_eq!(alone.persistence_field(0, "collections_damaged"), "1");
    alone.stop_for_damage(0);
    assert!(alone.salvage_offline(0, SalvageMode::Write).contains("incomplete: \"hash\""));
    assert_eq!(alone.check_offline(0), [""; 0]);
    alone.inject(Fault::Start(0));
    alone.wait_for_all();
    assert!(alone.ask(0, "HGETALL hash").starts_with('*'));
}
