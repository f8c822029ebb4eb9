//! Tests that all replicas have equal elements again after a block of an SSTable is damaged on one of them.
//!
//! `ANNULUS_CLUSTER_SEEDS` above 1 damages more blocks, and fails the power at every point.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use annulus::cli::{LostLedger, SalvageMode, salvage};
use annulus_env::sim::{self, OperationKind, SimDisk};
use annulus_env::{Disk as _, OpenMode};

use crate::scenarios::random_registers::env_number;
use crate::sim::cluster::{Cluster, Overrides};
use crate::sim::faults::{Fault, Rng, node_name};
use crate::sim::machine::CrashKind;
use crate::sim::resp_value::RespValue;

const SECOND: Duration = Duration::from_secs(1);
const REPAIR_TIMEOUT: Duration = Duration::from_secs(600);
const ELEMENTS: u64 = 200;
/// How many entries of the stream each generation delivers to a consumer.
const DELIVERED: u64 = 150;
/// The size of the chunked string, in elements.
const STRING_ELEMENTS: u64 = 2400;
const ELEMENT_BYTES: u64 = 32;

pub(super) const SETTINGS: Overrides = &[("reactors", "4")];
/// For the tests that mostly wait.
pub(super) const ONE_REACTOR: Overrides = &[("reactors", "1")];
/// One collection of each chunked type.
pub(super) const KEYS: [&str; 7] = ["hash", "set", "zset", "list", "stream", "string", "ttls"];

/// An element that occurs only in one generation of one key, and does not compress.
pub(super) fn element(key: &str, generation: u64, index: u64) -> String {
    let position = KEYS.iter().position(|other| *other == key).unwrap() as u64;
    let mut rng = Rng(Rng(position << 40 | generation << 20 | index).next());
    format!("{:016x}{:016x}", rng.next(), rng.next())
}

/// The commands that turn `key` from the previous generation into this one. Except for the stream, its size stays.
fn commands(key: &str, generation: u64) -> Vec<String> {
    let new = |index| element(key, generation, index);
    let all = |each: &dyn Fn(u64) -> String| (0..ELEMENTS).map(each).collect::<Vec<_>>();
    let old = all(&|index| element(key, generation.checked_sub(1).unwrap_or(999), index)).join(" ");
    let hset = format!("HSET {key} {}", all(&|index| format!("f{index} {}", new(index))).join(" "));
    match key {
        "hash" => vec![hset],
        "ttls" => {
            let (expiry, fields) = (2_000_000_000 + generation, all(&|index| format!("f{index}")).join(" "));
            vec![hset, format!("HEXPIREAT ttls {expiry} FIELDS {ELEMENTS} {fields}")]
        }
        "set" => vec![format!("SADD set {}", all(&new).join(" ")), format!("SREM set {old}")],
        "zset" => {
            let members = all(&|index| format!("{index} {}", new(index))).join(" ");
            vec![format!("ZADD zset {members}"), format!("ZREM zset {old}")]
        }
        "list" if generation == 0 => vec![format!("RPUSH list {}", all(&new).join(" "))],
        "list" => all(&|index| format!("LSET list {index} {}", new(index))),
        "stream" => {
            // The root of the tree is in the record, so the entries must not fit in one node.
            let (time, padding) = (generation + 1, "x".repeat(200));
            let mut commands = all(&|index| format!("XADD stream {time}-{index} f {} g {padding}", new(index)));
            commands.extend((generation == 0).then(|| "XGROUP CREATE stream group 0".to_owned()));
            commands.push(format!("XREADGROUP GROUP group c{generation} COUNT {DELIVERED} STREAMS stream >"));
            commands
                .push(format!("XACK stream group {}", all(&|index| format!("{generation}-{}", 2 * index)).join(" ")));
            commands
        }
        _ => (0..STRING_ELEMENTS)
            .step_by(ELEMENTS as usize)
            .map(|first| format!("SETRANGE string {} {}", first * ELEMENT_BYTES, all(&|it| new(first + it)).concat()))
            .collect(),
    }
}

/// The commands that show everything about `key`.
fn queries(key: &str) -> Vec<String> {
    let fields = Vec::from_iter((0..ELEMENTS).map(|index| format!("f{index}"))).join(" ");
    let queries = match key {
        "hash" => format!("HLEN hash;HMGET hash {fields}"),
        "ttls" => format!("HMGET ttls {fields};HEXPIRETIME ttls FIELDS {ELEMENTS} {fields}"),
        "set" => "SMEMBERS set".to_owned(),
        "zset" => "ZRANGE zset 0 -1 WITHSCORES;ZSCAN zset 0 COUNT 1000".to_owned(),
        "list" => "LRANGE list 0 -1".to_owned(),
        "stream" => "XRANGE stream - +;XPENDING stream group;XINFO GROUPS stream".to_owned(),
        _ => "GET string".to_owned(),
    };
    queries.split(';').map(str::to_owned).collect()
}

/// Sorts the elements of unordered replies.
fn normalized(query: &str, reply: RespValue) -> RespValue {
    match reply {
        RespValue::Array(mut items) if query.starts_with("SMEMBERS") => {
            items.sort();
            RespValue::Array(items)
        }
        RespValue::Array(items) if query.starts_with("ZSCAN") => {
            RespValue::Array(items.into_iter().map(|item| normalized("SMEMBERS", item)).collect())
        }
        reply => reply,
    }
}

fn read_file(disk: &SimDisk, path: &Path) -> Vec<u8> {
    let file = disk.open(path, OpenMode::Read).unwrap();
    let mut bytes = vec![0; file.len().unwrap() as usize];
    file.read_at(&mut bytes, 0).unwrap();
    bytes
}

/// The files of the store whose names contain `kind`, newest first.
fn store_files(disk: &SimDisk, kind: &str) -> Vec<PathBuf> {
    let store = Path::new("/data/store");
    disk.list(store).unwrap().into_iter().rev().filter(|name| name.contains(kind)).map(|it| store.join(it)).collect()
}

/// Flips a bit in one of the middle elements of `key`, in the newest file of `kind` that has them.
pub(super) fn damage_element(disk: &SimDisk, kind: &str, key: &str, generation: u64) {
    let found = store_files(disk, kind).into_iter().find_map(|path| {
        let bytes = read_file(disk, &path);
        let offset_of = |index| {
            let element = element(key, generation, index);
            bytes.windows(element.len()).position(|window| window == element.as_bytes())
        };
        // The first entries of a stream are also in the reply to XREADGROUP, which the transaction log stores.
        let first = if key == "stream" { DELIVERED + 5 } else { ELEMENTS / 2 };
        let offset = (first..ELEMENTS).find_map(offset_of)?;
        Some((path, offset))
    });
    let (path, offset) = found.unwrap_or_else(|| panic!("no {kind} file has an element of {key}"));
    disk.flip_bit(&path, 8 * offset as u64);
}

/// Flips a bit in some of `texts`, in the newest table that has them. `ranks` count them in the order of the file, and are
/// approximate, because compression hides a few.
pub(super) fn damage_texts(disk: &SimDisk, texts: &[String], ranks: &[usize]) {
    let found = store_files(disk, ".table").into_iter().find_map(|path| {
        let bytes = Vec::from_iter(read_file(disk, &path).into_iter().map(|byte| byte & 0x7f));
        let contents = String::from_utf8(bytes).unwrap();
        let offsets: Vec<usize> = texts.iter().filter_map(|text| contents.find(&text[..16])).collect();
        (!offsets.is_empty()).then_some((path, offsets))
    });
    let (path, mut offsets) = found.expect("a table has the texts");
    offsets.sort_unstable();
    ranks.iter().for_each(|rank| disk.flip_bit(&path, 8 * offsets[rank * offsets.len() / texts.len()] as u64));
}

/// Flips a bit in the middle of the newest table, which may be compressed.
pub(super) fn damage_middle(disk: &SimDisk) {
    let table = &store_files(disk, ".table")[0];
    disk.flip_bit(table, 4 * read_file(disk, table).len() as u64);
}

impl Cluster {
    /// Writes a generation of all collections to all replicas.
    pub(super) fn write_generation(&mut self, generation: u64) {
        for key in KEYS {
            // In one pipeline with XREADGROUP, all entries would be in the transaction log too, and be damaged there.
            for pipeline in commands(key, generation).chunk_by(|_, next| !next.starts_with("XREADGROUP")) {
                let reply = self.ask_at(0, "ALL", &pipeline.join("\n"));
                assert!(!reply.starts_with('-') && !reply.contains("\n-"), "{key}: {reply}");
            }
        }
    }

    /// Writes two generations, each of which `node` flushes to an SSTable of its own.
    pub(super) fn write_two_tables(&mut self, node: usize) {
        for generation in 0..2 {
            self.write_generation(generation);
            self.flush_memtable(node);
        }
    }

    /// Writes the record of each collection and none of its chunks, so that the record is not lost with their block.
    pub(super) fn rewrite_records(&mut self) {
        let commands = KEYS.map(|key| format!("EXPIREAT {key} 2100000000")).join("\n");
        assert_eq!(self.ask_at(0, "ALL", &commands), ":1\r\n".repeat(KEYS.len()));
    }

    pub(super) fn flush_memtable(&mut self, node: usize) {
        self.world.with_coordinator(node_name(node), |it| async move { it.replica().engine().freeze().unwrap() });
    }

    /// Reads all collections through `node`, from one replica.
    pub(super) fn elements(&mut self, node: usize) -> Vec<Vec<RespValue>> {
        let mut read = |query: String| {
            normalized(&query, RespValue::parse(self.ask_at(node, "ONE", &query).as_bytes()).unwrap().0)
        };
        KEYS.iter().map(|key| queries(key).into_iter().map(&mut read).collect()).collect()
    }

    /// The keys whose elements on some node are not the `expected` ones.
    pub(super) fn wrong_keys(&mut self, expected: &[Vec<RespValue>]) -> Vec<(usize, &'static str)> {
        let mut wrong = Vec::new();
        for node in self.nodes() {
            let found = self.elements(node);
            wrong.extend((0..KEYS.len()).filter(|key| found[*key] != expected[*key]).map(|key| (node, KEYS[key])));
        }
        wrong
    }

    pub(super) fn persistence_field(&mut self, node: usize, name: &str) -> String {
        let info = self.ask(node, "INFO persistence");
        info.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':')).unwrap_or_default().to_owned()
    }

    /// Kills `node` and returns its disk.
    pub(super) fn stop_for_damage(&mut self, node: usize) -> SimDisk {
        self.inject(Fault::Die(node, CrashKind::Kill));
        self.world.machine(node_name(node)).disk()
    }

    /// Starts `node`, and has it read all its tables.
    fn start_and_find_damage(&mut self, node: usize) {
        self.inject(Fault::Start(node));
        self.wait_for_all();
        self.find_damage(node);
    }

    /// Has `node` read its tables, up to the first damaged block.
    pub(super) fn find_damage(&mut self, node: usize) {
        self.world.with_coordinator(node_name(node), |coordinator| async move {
            let range = annulus::storage::ScanRange { from: Vec::new(), to: vec![u8::MAX] };
            let limit = annulus::storage::ScanLimit { entries: usize::MAX, bytes: usize::MAX };
            drop(coordinator.replica().engine().scan(&range, limit, &mut |_, _| ()));
        });
    }

    #[track_caller]
    pub(super) fn wait_until_repaired(&mut self, node: usize) {
        let end = self.world.elapsed() + REPAIR_TIMEOUT;
        while self.persistence_field(node, "tables_damaged") != "0"
            || self.persistence_field(node, "collections_damaged") != "0"
            || self.persistence_field(node, "data_setback") != "none"
        {
            assert!(self.world.elapsed() < end, "{}", self.ask(node, "RING"));
            self.world.advance(SECOND / 2);
        }
        self.world.advance(SECOND);
    }

    /// Runs `annulus salvage` on a stopped node, and returns its report.
    pub(super) fn salvage_offline(&mut self, node: usize, mode: SalvageMode) -> String {
        let env = self.world.machine(node_name(node)).start().env;
        salvage(&env, Path::new("/data"), (mode, LostLedger::Refuse)).unwrap().text()
    }

    fn leader_of(&mut self, key: &str) -> usize {
        let place = self.ask(0, &format!("RING KEY {key}"));
        let replicas = place.split_once("replicas").unwrap().1;
        let position = |node: &usize| replicas.find(&format!("\n{}\r", node_name(*node))).unwrap_or(usize::MAX);
        self.nodes().into_iter().min_by_key(position).unwrap()
    }
}

#[test]
fn lost_chunks_of_every_type_are_restored() {
    let mut trio = Cluster::with_nodes(3, 6701, SETTINGS);
    trio.write_generation(0);
    trio.flush_memtable(1);
    let expected = trio.elements(0);
    let disk = trio.stop_for_damage(1);
    KEYS.iter().for_each(|key| damage_element(&disk, ".table", key, 0));
    trio.start_and_find_damage(1);
    trio.wait_until_repaired(1);
    assert_eq!(trio.wrong_keys(&expected), []);
    assert!(trio.ask(1, "INFO keyspace").contains("keys=7,"));
}

#[test]
fn damage_is_repaired_during_a_join() {
    let mut cluster = Cluster::with_nodes(3, 6901, &[("move-bandwidth", "16KB")]);
    let is_moving = |cluster: &mut Cluster| !cluster.ask(0, "RING").contains("moving-arcs\r\n:0\r\n");
    let value = |number| (0..10).map(|part| element("string", part, number)).collect::<String>();
    let sets = Vec::from_iter((0..3000).map(|number| format!("SET key{number} {}", value(number))));
    sets.chunks(100).for_each(|part| assert!(!cluster.ask_at(0, "ALL", &part.join("\n")).contains('-')));
    cluster.flush_memtable(1);
    let new = cluster.join(0);
    while !is_moving(&mut cluster) {
        cluster.world.advance(SECOND / 2);
    }
    damage_middle(&cluster.stop_for_damage(1));
    cluster.start_and_find_damage(1);
    assert_eq!(cluster.persistence_field(1, "tables_damaged"), "1");
    let end = cluster.world.elapsed() + REPAIR_TIMEOUT;
    while cluster.persistence_field(1, "tables_damaged") != "0" {
        assert!(is_moving(&mut cluster) && cluster.world.elapsed() < end, "the salvage has waited for the join");
        cluster.world.advance(SECOND / 2);
    }
    while is_moving(&mut cluster) {
        assert!(cluster.world.elapsed() < end, "{}", cluster.ask(0, "RING"));
        cluster.world.advance(SECOND);
    }
    cluster.wait_until_repaired(1);
    for (node, first) in [1, new].into_iter().flat_map(|node| (0..3000).step_by(100).map(move |first| (node, first))) {
        let gets = Vec::from_iter((first..first + 100).map(|number| format!("GET key{number}"))).join("\n");
        let expected: String = (first..first + 100).map(|number| format!("$320\r\n{}\r\n", value(number))).collect();
        assert!(cluster.ask_at(node, "ONE", &gets) == expected, "node {node}, from key {first}");
    }
}

/// The older chunks have the same size, and the records are in the memtable.
#[test]
fn older_chunks_do_not_reappear() {
    let mut trio = Cluster::with_nodes(3, 6702, SETTINGS);
    trio.write_two_tables(2);
    trio.rewrite_records();
    let disk = trio.stop_for_damage(2);
    let expected = trio.elements(0);
    KEYS.iter().for_each(|key| damage_element(&disk, ".table", key, 1));
    trio.start_and_find_damage(2);
    trio.wait_until_repaired(2);
    assert_eq!(trio.wrong_keys(&expected), []);
}

#[test]
fn damaged_leader_of_five_nodes_loses_no_increment() {
    let mut five = Cluster::with_nodes(5, 6703, SETTINGS);
    let leader = five.leader_of("hash");
    let other = (leader + 1) % 5;
    for count in [100, 200] {
        let fields = Vec::from_iter((0..ELEMENTS).map(|index| format!("{} {count}", element("hash", 0, index))));
        assert!(five.ask_at(other, "ALL", &format!("HSET hash {}", fields.join(" "))).starts_with(':'));
        five.flush_memtable(leader);
    }
    damage_element(&five.stop_for_damage(leader), ".table", "hash", 0);
    five.start_and_find_damage(leader);
    five.wait_until_repaired(leader);
    five.world.advance(15 * SECOND);
    for index in 0..ELEMENTS {
        assert_eq!(five.ask(other, &format!("HINCRBY hash {} 1", element("hash", 0, index))), ":201\r\n");
    }
}

/// Each round damages another block of the newest table: records, chunks, filters, the index or the footer.
#[test]
fn any_block_may_be_damaged() {
    let mut trio = Cluster::with_nodes(3, 6704, SETTINGS);
    let mut rng = Rng(6704);
    trio.write_generation(0);
    for round in 1..=2 * env_number("ANNULUS_CLUSTER_SEEDS", 1) {
        let node = round as usize % 3;
        trio.flush_memtable(node);
        trio.write_generation(round);
        let expected = trio.elements((node + 1) % 3);
        trio.flush_memtable(node);
        let disk = trio.stop_for_damage(node);
        let table = &store_files(&disk, ".table")[0];
        let bytes = read_file(&disk, table).len() as u64;
        match round {
            1 => disk.cut(table, bytes / 2),
            2 => disk.flip_bit(table, 8 * bytes - 1),
            3 => disk.flip_bit(table, 8 * (bytes - 400)),
            4 => disk.flip_bit(table, 8 * 20),
            5 => disk.cut(table, 0),
            _ => disk.flip_bit(table, rng.below(8 * bytes)),
        }
        trio.start_and_find_damage(node);
        trio.wait_until_repaired(node);
        assert_eq!(trio.wrong_keys(&expected), [], "round {round}");
        assert!(trio.ask(node, "INFO keyspace").contains("keys=7,"), "round {round}");
    }
}

/// Fails the disk from change number `change` on, counted from the next creation of a table.
fn fail_during_salvage(disk: &SimDisk, change: u64) -> Arc<AtomicBool> {
    let (has_failed, mut changes) = (Arc::new(AtomicBool::new(false)), None);
    let shared = Arc::clone(&has_failed);
    disk.fail_where(move |operation| {
        if operation.kind == OperationKind::Create && operation.path.extension().is_some_and(|it| it == "table") {
            changes.get_or_insert(0);
        }
        let changes = changes.as_mut().filter(|_| operation.kind.is_change())?;
        *changes += 1;
        shared.store(*changes > change, Ordering::Relaxed);
        (*changes > change).then_some(sim::Fault::Io)
    });
    has_failed
}

/// The power fails later and later in the salvage, until one of them has replaced the table.
#[test]
fn salvage_survives_a_power_loss_at_any_point() {
    let mut trio = Cluster::with_nodes(3, 6705, ONE_REACTOR);
    trio.write_two_tables(1);
    let disk = trio.stop_for_damage(1);
    let expected = trio.elements(0);
    KEYS.iter().for_each(|key| damage_element(&disk, ".table", key, 1));
    let step = if env_number("ANNULUS_CLUSTER_SEEDS", 1) > 1 { 1 } else { 4 };
    let mut change = 0;
    trio.start_and_find_damage(1);
    while trio.persistence_field(1, "tables_damaged") != "0" {
        let disk = trio.world.machine(node_name(1)).disk();
        let has_failed = fail_during_salvage(&disk, change);
        trio.world.advance_until(90 * SECOND, |_| has_failed.load(Ordering::Relaxed));
        trio.inject(Fault::Die(1, CrashKind::Power));
        change += step;
        trio.start_and_find_damage(1);
    }
    assert!(change > 5, "{change}");
    trio.wait_until_repaired(1);
    assert_eq!(trio.wrong_keys(&expected), []);
    assert!(trio.ask(1, "INFO keyspace").contains("keys=7,"), "{}", trio.ask(1, "INFO keyspace"));
}

#[test]
fn offline_salvage_of_a_table_has_the_collections_copied() {
    let mut trio = Cluster::with_nodes(3, 6706, SETTINGS);
    trio.write_two_tables(1);
    let disk = trio.stop_for_damage(1);
    let expected = trio.elements(0);
    KEYS.iter().for_each(|key| damage_element(&disk, ".table", key, 1));
    trio.salvage_offline(1, SalvageMode::Write);
    trio.start_and_find_damage(1);
    trio.wait_until_repaired(1);
    assert_eq!(trio.wrong_keys(&expected), []);
    assert!(trio.ask(1, "INFO keyspace").contains("keys=7,"));
}

/// The later frames have newer records, which refer to the lost chunks.
#[test]
fn offline_salvage_of_the_wal_has_the_collections_copied() {
    let mut trio = Cluster::with_nodes(3, 6707, ONE_REACTOR);
    trio.write_generation(0);
    trio.flush_memtable(1);
    trio.write_generation(1);
    trio.rewrite_records();
    let disk = trio.stop_for_damage(1);
    let expected = trio.elements(0);
    KEYS.iter().for_each(|key| damage_element(&disk, "log-", key, 1));
    trio.salvage_offline(1, SalvageMode::Write);
    trio.start_and_find_damage(1);
    trio.wait_until_repaired(1);
    assert_eq!(trio.wrong_keys(&expected), []);
}

#[test]
fn salvage_of_a_single_node_names_the_collections() {
    let mut alone = Cluster::with_nodes(1, 6708, SETTINGS);
    alone.write_generation(0);
    alone.flush_memtable(0);
    alone.rewrite_records();
    damage_element(&alone.stop_for_damage(0), ".table", "hash", 0);
    for mode in [SalvageMode::Tell, SalvageMode::Write] {
        let report = alone.salvage_offline(0, mode);
        let named: Vec<_> = report.lines().filter(|line| line.starts_with("incomplete: ")).collect();
        assert!(named.len() == 1 && named[0].contains("\"hash\" (database 0)"), "{report}");
    }
    alone.inject(Fault::Start(0));
    alone.wait_for_all();
    let left: u64 = alone.ask(0, "HLEN hash")[1..].trim().parse().unwrap();
    assert!((1..ELEMENTS).contains(&left), "{left}");
    assert!(alone.ask(0, "HKEYS hash").starts_with(&format!("*{left}\r\n")));
}
