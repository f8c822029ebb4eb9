//! Tests keyspace events and invalidations when messages are slow, clocks differ and replicas miss writes.

use std::net::SocketAddr;
use std::time::Duration;

use annulus_kv::thresholds::Threshold;
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};

use crate::oracle::thresholds::SmallThresholds;
use crate::sim::faults::{NAMES, Rng};
use crate::sim::net::ip;
use crate::sim::trio::{PORT, Trio};
use crate::sim::world::Host;

const SECOND: Duration = Duration::from_secs(1);

/// Sends `requests` to the third node, and logs the keyspace events and the null invalidations that follow their replies.
async fn listen(host: Host, requests: &'static str) {
    let mut stream = host.boot.env.net.connect(SocketAddr::new(ip(NAMES[2]), PORT)).await.unwrap();
    stream.write_all(format!("{requests}PING ready\r\n").as_bytes()).await.unwrap();
    let mut lines = BufReader::new(stream).lines();
    while lines.next_line().await.unwrap().unwrap() != "ready" {}
    host.log("listens");
    while let Ok(Some(line)) = lines.next_line().await {
        if line.starts_with("__keyspace") && !line.ends_with('*') {
            lines.next_line().await.unwrap();
            host.log(&format!("heard {}", lines.next_line().await.unwrap().unwrap()));
        } else if line == "invalidate" {
            host.log(&format!("heard {}", lines.next_line().await.unwrap().unwrap()));
        }
    }
}

pub(crate) fn start(seed: u64, requests: &'static str) -> Trio {
    start_nodes(3, seed, requests)
}

fn start_nodes(nodes: usize, seed: u64, requests: &'static str) -> Trio {
    with_listener(Trio::with_nodes(nodes, seed, &[("notify-keyspace-events", "KA")]), requests)
}

fn with_listener(mut trio: Trio, requests: &'static str) -> Trio {
    trio.world.advance(2 * SECOND);
    trio.world.add_host("listener", move |host| listen(host, requests));
    trio.world.advance_until(5 * SECOND, |events| events.count("listener", "listens") == 1);
    trio
}

pub(crate) fn heard(trio: &Trio) -> Vec<String> {
    trio.world.events.text().lines().filter_map(|line| Some(line.split_once("heard ")?.1.to_owned())).collect()
}

#[test]
fn events_of_a_key_keep_their_order_over_slow_links() {
    for (seed, slow) in [(1, 0), (2, 1)] {
        let mut trio = start(seed, "SUBSCRIBE __keyspace@0__:k\r\n");
        trio.world.delay(NAMES[slow], NAMES[2], Some(Duration::from_millis(40)));
        trio.world.skew(NAMES[slow], 100);
        let script = "EVAL \"redis.call('incr', KEYS[2]) return redis.call('append', KEYS[1], '1')\" 2 k other";
        let mut wanted = Vec::new();
        for round in 0..12 {
            for (command, event) in [("SET k 1", "set"), (script, "append"), ("INCR k", "incrby"), ("DEL k", "del")] {
                assert!(!trio.ask((round + wanted.len()) % 3, command).starts_with('-'));
                wanted.push(event);
            }
        }
        trio.world.advance(3 * SECOND);
        assert_eq!(heard(&trio), wanted);
    }
}

#[test]
fn events_of_racing_writes_end_with_the_winner() {
    let mut trio = start(3, "SUBSCRIBE __keyspace@0__:k\r\n");
    for round in 0..18 {
        trio.world.delay(
            NAMES[round % 3],
            NAMES[(round + 1) % 3],
            Some(Duration::from_millis(10 * (round as u64 % 4))),
        );
        let (set, append) = (trio.send(round % 3, "SET k set"), trio.send(round / 3 % 3, "APPEND k +append"));
        assert!(trio.await_reply(&set).is_some() && trio.await_reply(&append).is_some());
        trio.world.advance(SECOND);
        let value = trio.get(0, "k").unwrap();
        assert_eq!(heard(&trio).last().map(String::as_str), value.rsplit('+').next(), "round {round}");
    }
}

#[test]
fn replica_that_missed_persist_publishes_no_expiry() {
    for stale in [0, 1] {
        let mut trio = start(4, "PSUBSCRIBE __keyspace@0__:*\r\n");
        trio.expect_ok(2, "SET kept 1 PX 6000");
        trio.expect_ok(2, "SET gone 1 PX 6000");
        trio.world.advance(SECOND);
        trio.isolate(stale);
        trio.world.advance(3 * SECOND);
        assert_eq!(trio.ask(2, "PERSIST kept"), ":1\r\n");
        trio.world.advance(4 * SECOND);
        (0..3).filter(|node| *node != stale).for_each(|node| trio.world.heal(NAMES[stale], NAMES[node]));
        trio.world.advance(20 * SECOND);
        assert_eq!(heard(&trio), ["set", "expire", "set", "expire", "persist", "expired"]);
    }
}

/// The new replicas install images with old TTLs, and the former ones keep theirs until they drop the partitions.
#[test]
fn moving_keys_with_sliding_ttls_publish_no_expiry() {
    const KEYS: usize = 40;
    let _thresholds = SmallThresholds::of(&[(Threshold::MinImageBytes, 16), (Threshold::ImagePieceBytes, 32 << 10)]);
    let cluster = Trio::with_nodes(3, 10, &[("notify-keyspace-events", "Kx"), ("move-bandwidth", "64KB")]);
    let mut cluster = with_listener(cluster, "PSUBSCRIBE __keyspace@0__:*\r\n");
    let mut rng = Rng(10);
    for key in 0..KEYS {
        let value = String::from_iter((0..40_000).map(|_| char::from(b'0' + rng.below(43) as u8)));
        cluster.expect_ok(0, &format!("SET k{key} {value}"));
    }
    let renewals = Vec::from_iter((0..KEYS).map(|key| format!("EXPIRE beat{key} 4"))).join("\n");
    (0..KEYS).for_each(|key| cluster.expect_ok(0, &format!("SET beat{key} 1 EX 60")));
    let joined = [(); 3].map(|()| cluster.join(0));
    for _ in 0..90 {
        assert_eq!(cluster.ask(0, &renewals), ":1\r\n".repeat(KEYS));
        cluster.world.advance(SECOND);
    }
    assert!(joined.iter().all(|node| !cluster.ask(*node, "INFO").contains("move_ingested_bytes:0\r")));
    assert!(heard(&cluster).is_empty());
    cluster.world.advance(10 * SECOND);
    assert_eq!(heard(&cluster), ["expired"; KEYS]);
}

#[test]
fn isolated_node_invalidates_everything() {
    let mut trio = start(5, "HELLO 3\r\nCLIENT TRACKING ON\r\nGET k\r\n");
    trio.world.advance(10 * SECOND);
    assert!(heard(&trio).is_empty());
    trio.isolate(2);
    trio.world.advance_until(3 * SECOND, |events| events.count("listener", "heard _") > 0);
}

#[test]
fn expired_fields_are_removed_and_published_once() {
    // The hash with long values is stored in chunks.
    for (nodes, bytes) in [(3, 1), (3, 3000), (5, 1)] {
        let mut trio = start_nodes(nodes, 6, "SUBSCRIBE __keyspace@0__:h\r\n");
        let value = "v".repeat(bytes);
        assert_eq!(trio.ask(0, &format!("HSET h a {value} b {value} c {value}")), ":3\r\n");
        trio.ask(1, "HEXPIRE h 1 FIELDS 1 a");
        trio.ask(2, "HEXPIRE h 25 FIELDS 2 b c");
        trio.world.advance(2 * SECOND);
        (0..nodes).for_each(|node| assert_eq!(trio.ask(node, "HLEN h"), ":2\r\n"));
        trio.world.advance(25 * SECOND);
        (0..nodes).for_each(|node| assert_eq!(trio.ask(node, "EXISTS h"), ":0\r\n"));
        assert_eq!(heard(&trio), ["hset", "hexpire", "hexpire", "hexpired", "hexpired", "del"]);
    }
}

#[test]
fn large_hash_loses_only_its_expired_fields_on_five_nodes() {
    let mut cluster = start_nodes(5, 9, "SUBSCRIBE __keyspace@0__:h\r\n");
    let value = "v".repeat(4000);
    // It is searched in four parts.
    for number in 0..20 {
        cluster.ask(number % 5, &format!("HSET h plain{number} {value} renewed{number} {value} gone{number} {value}"));
    }
    let fields = |name: &str| (0..20).map(|number| format!("{name}{number}")).collect::<Vec<_>>().join(" ");
    for (name, seconds) in [("renewed", 1), ("renewed", 100), ("gone", 4)] {
        cluster.ask(0, &format!("HEXPIRE h {seconds} FIELDS 20 {}", fields(name)));
    }
    let is_unchanged = |cluster: &mut Trio, seconds: u32| {
        !cluster.ask(1, &format!("WATCH h\nBLPOP idle {seconds}\nMULTI\nHLEN h\nEXEC")).ends_with("*-1\r\n")
    };
    assert!(is_unchanged(&mut cluster, 2), "only the old TTL of the renewed fields has passed");
    assert!(!heard(&cluster).iter().any(|event| event == "hexpired"));
    assert!(!is_unchanged(&mut cluster, 4));
    for node in 0..5 {
        assert!(cluster.ask_at(node, "ONE", "HLEN h").ends_with(":40\r\n"));
        let names = cluster.ask(node, "HKEYS h");
        assert_eq!(["plain", "renewed", "gone"].map(|name| names.matches(name).count()), [20, 20, 0]);
    }
    assert!(is_unchanged(&mut cluster, 2));
    assert_eq!(heard(&cluster).last().unwrap(), "hexpired");
}

#[test]
fn past_field_expiry_publishes_hdel() {
    for bytes in [1, 3000] {
        let mut trio = start(6, "SUBSCRIBE __keyspace@0__:h\r\n");
        let value = "v".repeat(bytes);
        trio.ask(0, &format!("HSET h a {value} b {value} c {value} d {value}"));
        trio.ask(1, "HEXPIRE h 0 FIELDS 1 a");
        trio.ask(2, "HGETEX h PXAT 1 FIELDS 1 b");
        trio.ask(0, "HSETEX h PXAT 1 FIELDS 1 c v");
        trio.world.advance(SECOND);
        assert_eq!(heard(&trio), ["hset", "hdel", "hdel", "hset", "hdel"]);
    }
}

#[test]
fn shortest_ttl_publishes_expired() {
    let mut trio = start(7, "SUBSCRIBE __keyspace@0__:k\r\n");
    for (node, name) in NAMES.into_iter().enumerate() {
        // This node's write takes the leader's hybrid clock past the TTL.
        trio.world.skew(name, 50 * (node as i64 + 1));
        trio.expect_ok(node, "SET k 1");
        assert_eq!(trio.ask(node, "PEXPIRE k 1"), ":1\r\n");
        trio.world.advance(SECOND);
    }
    assert_eq!(heard(&trio), ["set", "expire", "expired"].repeat(3));
}

#[test]
fn broadcast_skips_own_writes_and_groups_keys_by_prefix() {
    let requests = "HELLO 3\r\nCLIENT TRACKING ON BCAST NOLOOP PREFIX a PREFIX b\r\nINCR a1\r\nTIME\r\nINCR a2\r\nTIME\r\n\
                    INCR a3\r\nTIME\r\nSET b1 1\r\nTIME\r\nMSET a4 1 b2 1\r\n";
    for nodes in [3, 5] {
        let mut cluster = start_nodes(nodes, 8, requests);
        cluster.world.advance(SECOND);
        cluster.expect_ok(0, "MSET a1 1 b1 1 a2 1 b2 1 a3 1 c 1");
        cluster.world.advance(SECOND);
        assert_eq!(heard(&cluster), ["*3", "*2"], "{nodes} nodes");
    }
}
