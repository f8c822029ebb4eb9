//! Tests of BACKUP STEP, CHANGES, EDITS and VALUE, through which a follower reads what has changed.

use std::collections::BTreeMap;

use annulus_base::codec::crc64_redis;
use annulus_env::Random as _;
use annulus_env::sim::SeededRandom;
use redis::{Connection, FromRedisValue, Value};
use rustix::process::Signal;

use crate::backup_command::{call, connect, try_call};
use crate::bootstrap::{all_are_connected, start_cluster, wait_until};
use crate::server::Server;

type Item = (Vec<u8>, i64, String, i64, usize, bool, Vec<u8>, Vec<u8>);

/// Keeps database 0 of a target equal to that of a source.
struct Mirror {
    source: Connection,
    target: Connection,
    positions: Vec<u8>,
    versions: BTreeMap<String, Vec<u8>>,
}

/// What a step has read.
#[derive(Debug, Default)]
struct Step {
    is_whole: bool,
    keys: Vec<String>,
    whole_values: usize,
    /// Of values and commands.
    bytes: usize,
}

fn backup<T: FromRedisValue>(client: &mut Connection, words: &[&[u8]]) -> redis::RedisResult<T> {
    redis::cmd("BACKUP").arg(words).query(client)
}

impl Mirror {
    fn new(source: &Server, target: &Server) -> Mirror {
        Mirror { source: connect(source), target: connect(target), positions: Vec::new(), versions: BTreeMap::new() }
    }

    fn items(&mut self, command: &[&[u8]], mut cursor: Vec<u8>) -> Vec<Item> {
        let mut all = Vec::new();
        loop {
            let words = [command, &[&cursor[..], b"VERSIONS"]].concat();
            let (next, items, _): (Vec<u8>, Vec<Item>, i64) = backup(&mut self.source, &words).expect("a page");
            all.extend(items);
            if next.is_empty() {
                return all;
            }
            cursor = next;
        }
    }

    fn apply(&mut self, token: &[u8], items: Vec<Item>, step: &mut Step) {
        let mut value = Vec::new();
        for (_, _, key, expiry, offset, is_last, bytes, version) in items {
            if offset == 0 && !is_last && bytes.is_empty() {
                self.edit(token, &key, step);
                self.versions.insert(key, version);
                continue;
            }
            if offset == 0 {
                self.versions.insert(key.clone(), version);
            }
            value.truncate(offset);
            value.extend(bytes);
            if !is_last {
                continue;
            }
            step.bytes += value.len();
            step.keys.push(key.clone());
            if value.is_empty() {
                call::<()>(&mut self.target, &format!("DEL {key}"));
            } else {
                value.extend(12_u16.to_le_bytes());
                value.extend(crc64_redis(&value).to_le_bytes());
                let mut restore = redis::cmd("RESTORE");
                restore.arg(&key).arg(expiry).arg(&value).arg("REPLACE").arg("ABSTTL");
                restore.exec(&mut self.target).expect("a valid value");
            }
        }
    }

    fn edit(&mut self, token: &[u8], key: &str, step: &mut Step) {
        let edits = self.versions.get(key).filter(|version| !version.is_empty()).and_then(|version| {
            let words = [b"EDITS", token, b"0", key.as_bytes(), version];
            backup::<Option<Vec<Vec<Vec<u8>>>>>(&mut self.source, &words).expect("edits or nil")
        });
        let Some(commands) = edits else {
            step.whole_values += 1;
            let items = self.items(&[b"VALUE", token, b"0", key.as_bytes()], Vec::new());
            return self.apply(token, items, step);
        };
        step.keys.push(key.to_owned());
        for words in commands {
            step.bytes += words.concat().len();
            redis::Cmd::new().arg(words).exec(&mut self.target).expect("a valid command");
        }
    }

    fn step(&mut self) -> Step {
        let reply: BTreeMap<String, Value> = backup(&mut self.source, &[b"STEP", &self.positions]).expect("a step");
        let bytes = |name: &str| Vec::<u8>::from_redis_value_ref(&reply[name]).expect("bytes");
        let numbers = |name: &str| Vec::<i64>::from_redis_value_ref(&reply[name]).expect("numbers");
        let token = bytes("token");
        let mut step = Step { is_whole: !numbers("whole").is_empty(), ..Step::default() };
        if step.is_whole || numbers("flushed").contains(&0) {
            call::<()>(&mut self.target, "FLUSHDB");
            self.versions.clear();
        }
        if step.is_whole {
            assert_eq!(numbers("whole"), [0, 16_383]);
            let items = self.items(&[b"READ", &token, b"0", b"16383"], Vec::new());
            self.apply(&token, items, &mut step);
        } else {
            let items = self.items(&[b"CHANGES", &token], bytes("cursor"));
            self.apply(&token, items, &mut step);
        }
        backup::<()>(&mut self.source, &[b"END", &token]).expect("a reply");
        self.positions = bytes("positions");
        step.keys.sort();
        step
    }

    #[track_caller]
    fn compare(&mut self, commands: &[&str]) {
        for command in commands {
            assert!(call::<Value>(&mut self.source, command) == call::<Value>(&mut self.target, command), "{command}");
        }
    }
}

/// Returns a cluster whose nodes all take part in snapshots.
fn cluster() -> Vec<Server> {
    let nodes = start_cluster(&["--request-timeout", "5s"]);
    wait_until("that all are connected", || all_are_connected(&nodes));
    wait_until("that a step has all nodes", || {
        let mut client = connect(&nodes[0]);
        let Ok(reply) = backup::<Vec<Value>>(&mut client, &[b"STEP", b""]) else { return false };
        let token = String::from_redis_value_ref(&reply[1]).expect("a token");
        call::<()>(&mut client, &format!("BACKUP END {token}"));
        token.matches('-').count() == nodes.len()
    });
    nodes
}

#[test]
fn steps_of_one_node_have_writes_deletes_and_flushes() {
    let (node, target) = (Server::start(), Server::start());
    let mut mirror = Mirror::new(&node, &target);
    call::<()>(&mut mirror.source, "MSET a 1 b 2 c 3");
    assert!(mirror.step().is_whole);
    assert!(mirror.step().keys.is_empty());
    for command in ["INCR a", "INCR a", "DEL b", "SET d 4 EX 1000", "SETRANGE large 400000 x"] {
        call::<()>(&mut mirror.source, command);
    }
    assert_eq!(mirror.step().keys, ["a", "b", "d", "large"]);
    mirror.compare(&["MGET a b c d large", "PEXPIRETIME d"]);
    call::<()>(&mut mirror.source, "FLUSHALL");
    call::<()>(&mut mirror.source, "SET e 5");
    assert_eq!(mirror.step().keys, ["e"]);
    mirror.compare(&["KEYS *"]);
    call::<()>(&mut mirror.source, "BACKUP DONE 1500 STEP");
    wait_until("that it reports the step", || {
        node.http("/metrics").contains("annulus_last_step_timestamp_seconds 1.5")
    });
    assert!(node.http("/metrics").contains("annulus_last_backup_timestamp_seconds 0"));
}

#[test]
fn bad_requests_for_steps_are_refused() {
    let (node, other) = (Server::start(), Server::start());
    let mut mirror = Mirror::new(&node, &other);
    mirror.step();
    let foreign = backup::<()>(&mut mirror.target, &[b"STEP", &mirror.positions]).expect_err("another cluster");
    assert_eq!(foreign.detail(), Some("invalid step positions"));
    let reply: Vec<Value> = backup(&mut mirror.source, &[b"STEP", &mirror.positions]).expect("a step");
    let token = String::from_redis_value_ref(&reply[1]).expect("a token");
    let scan = backup::<()>(&mut mirror.source, &[b"READ", token.as_bytes(), b"0", b"1", b""]).expect_err("no scans");
    assert!(scan.code() == Some("NOBACKUP") && scan.to_string().contains("READABLE"), "{scan}");
    node.connect().check(&[
        ("BACKUP STEP nonsense", "-ERR invalid step positions\r\n"),
        ("BACKUP STEP x OTHER", "-ERR syntax error\r\n"),
        ("BACKUP DONE 1 OTHER", "-ERR syntax error\r\n"),
        (&format!("BACKUP CHANGES {token} x"), "-ERR invalid backup cursor\r\n"),
        (&format!("BACKUP CHANGES {token} x SINCE {token}"), "-ERR syntax error\r\n"),
        (&format!("BACKUP VALUE {token} 0 key x"), "-ERR invalid backup cursor\r\n"),
        (&format!("BACKUP VALUE {token} 200 key x"), "-ERR DB index is out of range\r\n"),
        (&format!("BACKUP EDITS {token} 0 key x"), "-ERR invalid version of a value\r\n"),
        (&format!("BACKUP EDITS {token} 0 key 0123456789abcdef"), "*-1\r\n"),
        (
            &format!("BACKUP EDITS {} 0 key 0123456789abcdef", &token[1..]),
            "-ERR this token is not from BACKUP STEP\r\n",
        ),
    ]);
}

#[test]
fn push_to_a_large_list_is_one_command_also_after_a_kill() {
    let (nodes, target) = (cluster(), Server::start());
    let mut mirror = Mirror::new(&nodes[0], &target);
    let elements = vec!["e".repeat(400); 500].join(" ");
    (0..3).for_each(|_| call::<()>(&mut mirror.source, &format!("RPUSH list {elements}")));
    assert!(mirror.step().is_whole);
    for is_killed in [false, true] {
        if is_killed {
            nodes[2].signal(Signal::KILL);
            wait_until("that the others serve", || {
                ["LREM list 1 absent", "DBSIZE"]
                    .iter()
                    .all(|command| try_call::<()>(&mut connect(&nodes[0]), command).is_ok())
            });
        }
        call::<()>(&mut mirror.source, "RPUSH list last");
        let step = mirror.step();
        assert!(!step.is_whole && step.keys == ["list"] && step.bytes == "RPUSHlistlast".len(), "{step:?}");
        assert!(mirror.positions.len() < 600, "{}", mirror.positions.len());
    }
    mirror.compare(&["LRANGE list 0 -1"]);
}

fn random_edit(random: &SeededRandom) -> String {
    let number = random.next_u64() as usize % 1200;
    let small = number % 5;
    let name = format!("{number:0100}");
    let commands = [
        format!("RPUSH list r{number} s"),
        format!("LPUSH list l{number} m"),
        format!("LPOP list {small}"),
        format!("RPOP list {small}"),
        format!("LSET list {} x", number / 2),
        format!("LTRIM list {small} -2"),
        format!("LREM list 0 {name}"),
        "LMOVE list list LEFT RIGHT".to_owned(),
        format!("SADD set {name} n{number}"),
        format!("SREM set {name}"),
        "SPOP set 2".to_owned(),
        format!("HSET hash {name} new"),
        format!("HDEL hash {name}"),
        format!("HPEXPIREAT hash 4102444800{number:03} FIELDS 1 {name}"),
        format!("HPERSIST hash FIELDS 1 {name}"),
        format!("ZINCRBY zset 0.1 {name}"),
        format!("ZADD zset -inf {name}"),
        format!("ZREM zset {name}"),
        "ZPOPMAX zset 2".to_owned(),
        format!("SETRANGE string {} abc", number * 400),
        format!("SETBIT string {} 1", number * 5000),
        "APPEND string end".to_owned(),
        format!("XADD stream * f {number}"),
        format!("XADD stream MAXLEN {} * f {number}", 995 + small),
        format!("XDEL stream {number}-1"),
        format!("XTRIM stream MINID {}", number / 20),
        format!("XREADGROUP GROUP g c{small} COUNT 9 STREAMS stream >"),
        format!("XREADGROUP GROUP g c{small} COUNT 3 STREAMS stream 0"),
        format!("XACK stream g {}-1", number / 10),
        format!("XAUTOCLAIM stream g c{small} 0 {} COUNT 3", number / 10),
        format!("XGROUP DELCONSUMER stream g c{}", number % 15),
        format!("XGROUP SETID stream other {number}"),
    ];
    commands[random.next_u64() as usize % commands.len()].clone()
}

#[test]
fn edits_of_large_values_give_the_same_elements() {
    check_random_edits(&cluster()[0]);
}

#[test]
fn edits_on_one_node_give_the_same_elements() {
    check_random_edits(&Server::start());
}

#[test]
fn one_node_has_the_edits_of_pipelines_transactions_and_expiries() {
    let (node, target) = (Server::start(), Server::start());
    let mut mirror = Mirror::new(&node, &target);
    call::<()>(&mut mirror.source, &format!("RPUSH list {}", vec!["e".repeat(400); 500].join(" ")));
    call::<()>(&mut mirror.source, &format!("ZADD zset 1 {} 2 b", "a".repeat(100_000)));
    assert!(mirror.step().is_whole);
    let mut pipeline = redis::pipe();
    pipeline.rpush("list", 1).rpush("list", 2).rpop("list", None).lpush("list", 3).expire("list", 900).rpush("list", 4);
    pipeline.zincr("zset", "b", 1).zincr("zset", "b", 1).zadd("zset", "c", 7).zrem("zset", "c");
    for is_atomic in [false, true] {
        if is_atomic {
            pipeline.atomic();
        }
        pipeline.exec(&mut mirror.source).expect("the commands succeed");
        let step = mirror.step();
        assert!(step.keys == ["list", "zset"] && step.whole_values == 0 && step.bytes < 200, "{step:?}");
        mirror.compare(&["LRANGE list 0 -1", "ZRANGE zset 0 -1 WITHSCORES"]);
    }
}

#[test]
fn steps_have_json_documents_and_bloom_filters() {
    let (nodes, target) = (cluster(), Server::start());
    let mut mirror = Mirror::new(&nodes[0], &target);
    for command in [r#"JSON.SET doc $ {"n":1}"#, "BF.ADD small a", "BF.RESERVE large 0.001 200000", "BF.ADD large a"] {
        call::<()>(&mut mirror.source, command);
    }
    assert!(mirror.step().is_whole);
    for command in ["JSON.NUMINCRBY doc $.n 2", "BF.ADD small b", "BF.ADD large b"] {
        call::<()>(&mut mirror.source, command);
    }
    let step = mirror.step();
    assert!(step.keys == ["doc", "large", "small"] && step.whole_values == 0 && step.bytes < 4096, "{step:?}");
    mirror.compare(&["JSON.GET doc", "BF.MEXISTS small a b c", "BF.MEXISTS large a b c", "BF.INFO large"]);
}

fn check_random_edits(source: &Server) {
    let target = Server::start();
    let mut mirror = Mirror::new(source, &target);
    let words = |word: fn(usize) -> String| (1..=1000).map(word).collect::<Vec<_>>().join(" ");
    let mut pipeline = redis::pipe();
    for id in 1..=1000 {
        pipeline.cmd("XADD").arg("stream").arg(format!("{id}-1")).arg("f").arg(&[b'x'; 120]);
    }
    pipeline.exec(&mut mirror.source).expect("the entries are added");
    for command in [
        format!("RPUSH list {}", words(|index| format!("{index:0100}"))),
        format!("SADD set {}", words(|index| format!("{index:0100}"))),
        format!("HSET hash {}", words(|index| format!("{index:0100} {index}"))),
        format!("ZADD zset {}", words(|index| format!("{index} {index:0100}"))),
        format!("SET string {}", "s".repeat(300_000)),
        "APPEND string chunked".to_owned(),
        "XGROUP CREATE stream g 0".to_owned(),
    ] {
        call::<()>(&mut mirror.source, &command);
    }
    assert!(mirror.step().is_whole);
    call::<()>(&mut mirror.source, "XGROUP CREATE stream other $");
    let random = SeededRandom::new(1);
    for _ in 0..8 {
        (0..50).for_each(|_| call::<()>(&mut mirror.source, &random_edit(&random)));
        let step = mirror.step();
        assert!(!step.is_whole && step.whole_values == 0 && step.bytes < 20_000, "{step:?}");
    }
    let fields = words(|index| format!("{index:0100}"));
    mirror.compare(&[
        "LRANGE list 0 -1",
        "SORT set ALPHA",
        "HLEN hash",
        &format!("HMGET hash {fields}"),
        &format!("HPEXPIRETIME hash FIELDS 1000 {fields}"),
        "ZRANGE zset 0 -1 WITHSCORES",
        "GET string",
        "XRANGE stream - +",
        "XINFO GROUPS stream",
        "XPENDING stream g",
    ]);
    let [source, target] = [&mut mirror.source, &mut mirror.target].map(|client| {
        let pending: Vec<(String, String, u64, u64)> = call(client, "XPENDING stream g - + 1000");
        Vec::from_iter(pending.into_iter().map(|(id, consumer, _idle, deliveries)| (id, consumer, deliveries)))
    });
    assert!(source.len() > 10 && source == target, "{source:?}\n{target:?}");
    // No command inserts at an index.
    call::<()>(&mut mirror.source, "LSET list 300 pivot");
    call::<()>(&mut mirror.source, "LINSERT list AFTER pivot inserted");
    assert_eq!(mirror.step().whole_values, 1);
    mirror.compare(&["LRANGE list 0 -1"]);
}
