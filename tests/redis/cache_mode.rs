//! Tests of cache mode: what starts it, what its limit measures, and which keys each policy evicts.

use std::ops::Range;
use std::time::Duration;

use rustix::process::Signal;

use crate::bootstrap::{all_are_connected, start_cluster, wait_at_most, wait_until};
use crate::server::{Connection, Server};

const OK: &str = "+OK\r\n";
const LIMIT: u64 = 1 << 20;
/// What each key of [`write`] counts for: a name of 8 bytes, its value and the overhead.
const KEY_BYTES: u64 = 1024;
const VALUE_BYTES: usize = 1024 - 8 - 64;

fn info(node: &Server, name: &str) -> String {
    let info = node.connect().line("INFO memory stats");
    let value = info.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'));
    value.unwrap_or_else(|| panic!("{name} is missing: {info}")).to_owned()
}

fn number(node: &Server, name: &str) -> u64 {
    info(node, name).parse().expect("a number")
}

fn evicted(nodes: &[Server]) -> u64 {
    nodes.iter().map(|node| number(node, "evicted_keys")).sum()
}

fn names(prefix: char, numbers: Range<usize>) -> Vec<String> {
    numbers.map(|number| format!("{prefix}{number:07}")).collect()
}

/// Sends `command` for each key in pipelines, with `rest` after the key. No reply may be an error.
fn for_each(client: &mut Connection, command: &str, keys: &[String], rest: &[&[u8]]) {
    for keys in keys.chunks(100) {
        keys.iter().for_each(|key| client.send(&[&[command.as_bytes(), key.as_bytes()], rest].concat()));
        for reply in keys.iter().map(|_| client.reply()) {
            assert!(!reply.starts_with(b"-"), "{}", reply.escape_ascii());
        }
    }
}

fn write(client: &mut Connection, keys: &[String], options: &[&[u8]]) {
    for_each(client, "SET", keys, &[&[&[b'v'; VALUE_BYTES][..]], options].concat());
}

fn existing(client: &mut Connection, keys: &[String]) -> u64 {
    keys.chunks(200).map(|keys| client.number(&format!("EXISTS {}", keys.join(" "))) as u64).sum()
}

/// Waits until all nodes have the same data and are within the limit, and returns the number of keys.
fn settle(nodes: &[Server]) -> u64 {
    wait_at_most(Duration::from_secs(120), "that the data is within the limit", || {
        let keys = |node: &Server| -> u64 {
            let info = node.connect().line("INFO keyspace");
            info.lines().filter_map(|line| line.split_once(":keys=")?.1.split(',').next()?.parse::<u64>().ok()).sum()
        };
        let bytes = keys(&nodes[0]) * KEY_BYTES;
        bytes <= LIMIT && nodes.iter().all(|node| number(node, "data_bytes") == bytes)
    });
    number(&nodes[0], "data_bytes") / KEY_BYTES
}

/// Empties the cluster and sets its policy.
fn begin(nodes: &[Server], policy: &str) -> Connection {
    let mut client = nodes[0].connect();
    client.check(&[("FLUSHALL", OK), (&format!("RING CONFIG SET max-data-bytes 1MB maxmemory-policy {policy}"), OK)]);
    assert_eq!(settle(nodes), 0);
    client
}

#[test]
fn cluster_evicts_by_each_policy() {
    let mut nodes = start_cluster(&["--request-timeout", "5s"]);
    wait_until("that all are connected", || all_are_connected(&nodes));
    lru_keeps_keys_that_are_read_through_any_node(&nodes);
    lfu_keeps_keys_that_were_read_often(&nodes);
    volatile_policies_spare_keys_without_a_ttl(&nodes);
    returning_node_evicts_nothing_for_its_stale_keys(&mut nodes);
    let mut client = nodes[0].connect();
    client.check(&[("RING CONFIG RESET maxmemory-policy", OK), ("FLUSHALL", OK)]);
    wait_until("that all have the policy", || nodes.iter().all(|node| info(node, "maxmemory_policy") == "noeviction"));
    write(&mut client, &names('k', 0..1200), &[]);
    client.check(&[("DBSIZE", ":1200\r\n")]);
}

fn lru_keeps_keys_that_are_read_through_any_node(nodes: &[Server]) {
    let mut client = begin(nodes, "allkeys-lru");
    let (hot, cold) = (names('h', 0..30), names('c', 0..2500));
    let mut single_slot = nodes[1].connect();
    single_slot.check(&[("SELECT 20", OK)]);
    write(&mut client, &hot, &[]);
    write(&mut single_slot, &names('s', 0..300), &[]);
    let mut readers: Vec<Connection> = nodes.iter().map(Server::connect).collect();
    readers[2].check(&[("CONSISTENCY READ ONE", OK)]);
    for keys in cold.chunks(100) {
        write(&mut client, keys, &[]);
        readers.iter_mut().zip(hot.chunks(10)).for_each(|(reader, keys)| for_each(reader, "GET", keys, &[]));
    }
    let kept = settle(nodes);
    assert!(kept >= 900, "only {kept} keys are left");
    wait_until("that each eviction is counted once", || evicted(nodes) + settle(nodes) == 2830);
    assert_eq!((existing(&mut client, &hot), existing(&mut client, &cold[2400..])), (30, 100));
    assert!(existing(&mut client, &cold[..500]) + single_slot.number("DBSIZE") as u64 <= 40);
    assert!(nodes[0].http("/metrics").contains("\nannulus_data_limit_bytes 1048576\n"));
}

fn lfu_keeps_keys_that_were_read_often(nodes: &[Server]) {
    let mut client = begin(nodes, "allkeys-lfu");
    let often = names('o', 0..20);
    write(&mut client, &often, &[]);
    (0..12).for_each(|round| for_each(&mut nodes[round % 3].connect(), "GET", &often, &[]));
    write(&mut client, &names('f', 0..1500), &[]);
    settle(nodes);
    assert_eq!(existing(&mut client, &often), 20);
}

fn volatile_policies_spare_keys_without_a_ttl(nodes: &[Server]) {
    let mut client = begin(nodes, "volatile-ttl");
    let (lasting, late) = (names('p', 0..1100), names('l', 0..30));
    write(&mut client, &lasting[..500], &[]);
    write(&mut client, &late, &[b"EX", b"90000"]);
    write(&mut client, &names('e', 0..800), &[b"EX", b"9000"]);
    settle(nodes);
    assert_eq!(existing(&mut client, &late), 30);
    client.check(&[("RING CONFIG SET maxmemory-policy volatile-random", OK)]);
    write(&mut client, &lasting[500..800], &[]);
    settle(nodes);
    client.check(&[("RING CONFIG SET maxmemory-policy volatile-lru", OK)]);
    write(&mut client, &lasting[800..], &[]);
    wait_until("the warning", || nodes[1].http("/health").contains("allows no key to be evicted"));
    assert_eq!((existing(&mut client, &lasting), existing(&mut client, &late)), (1100, 0));
}

fn returning_node_evicts_nothing_for_its_stale_keys(nodes: &mut [Server]) {
    let mut client = begin(nodes, "allkeys-random");
    client.check(&[("RING CONFIG SET max-data-bytes 4MB", OK)]);
    write(&mut client, &names('r', 0..2500), &[]);
    wait_until("that it has all keys", || number(&nodes[2], "data_bytes") == 2500 * KEY_BYTES);
    nodes[2].signal(Signal::TERM);
    nodes[2].wait_until_it_ends();
    client.check(&[("RING CONFIG SET max-data-bytes 1MB", OK)]);
    let kept = settle(&nodes[..2]);
    assert!(kept >= 900, "only {kept} keys are left");
    nodes[2].start_again(&[]);
    wait_until("that it is back", || all_are_connected(nodes));
    let left = settle(nodes);
    // Each of the two may have been in its last round, which evicts at most a fiftieth of the data.
    assert!(left + 45 >= kept, "only {left} of {kept} keys are left");
}

#[test]
fn only_a_choice_of_all_nodes_starts_eviction() {
    let redis_conf = ["--maxmemory", "1mb", "--maxmemory-policy", "allkeys-lru"];
    let both = [&redis_conf[..], &["--max-data-bytes", "1MB"]].concat();
    let mut nodes = start_cluster(&redis_conf);
    wait_until("that all are connected", || all_are_connected(&nodes));
    nodes[0].wait_until_it_logs("`maxmemory` has no effect");
    nodes[0].wait_until_it_logs("cache mode needs both a size and an evicting policy: RING CONFIG SET max-data-bytes");
    let mut client = nodes[0].connect();
    for setting in ["maxmemory 1mb", "max-data-bytes 1MB", "maxmemory-policy allkeys-random"] {
        let reply = client.line(&format!("CONFIG SET {setting}"));
        assert!(reply.starts_with("-ERR") && reply.contains("RING CONFIG SET max-data-bytes"), "{reply}");
    }
    client.check(&[("CONFIG SET maxmemory 0 maxmemory-policy allkeys-lru", OK)]);
    write(&mut client, &names('k', 0..1500), &[]);
    for index in 0..3 {
        assert_eq!((nodes[0].connect().number("DBSIZE"), evicted(&nodes)), (1500, 0));
        nodes[index].signal(Signal::TERM);
        nodes[index].wait_until_it_ends();
        nodes[index].start_again(&both);
        wait_until("that all are connected", || all_are_connected(&nodes));
        if index < 2 {
            nodes[index].wait_until_it_logs("has another max-data-bytes or maxmemory-policy");
        }
    }
    assert!(settle(&nodes) >= 900);
    wait_until("that INFO shows it", || nodes.iter().all(|node| info(node, "maxmemory_policy") == "allkeys-lru"));
}

#[test]
fn size_follows_every_kind_of_write() {
    let flags = ["--max-data-bytes", "1GB", "--maxmemory-policy", "allkeys-lru"];
    let mut server = Server::with(&flags);
    let mut client = server.connect();
    let has = |server: &Server, bytes: u64| {
        let is_exact = || (number(server, "data_bytes"), number(server, "data_bytes_measuring")) == (bytes, 0);
        wait_until(&format!("a size of {bytes}"), is_exact);
    };
    has(&server, 0);
    client.check(&[("MSET a 12345 b 1 c 1", OK), ("SET a 1", OK), ("APPEND b 23", ":3\r\n"), ("DEL c", ":1\r\n")]);
    has(&server, 66 + 68);
    for line in ["MULTI", "SET a 1234", "SET a 12", "RENAME b d", "DBSIZE", "EXEC", "SELECT 1", "SET other 1"] {
        assert!(!client.line(line).starts_with('-'), "{line}");
    }
    has(&server, 67 + 68 + 70);
    let fields = names('f', 0..1000).join(" 0123456789 ");
    client.check(&[("FLUSHDB", OK), ("SELECT 0", OK), (&format!("HSET large {fields} x"), ":1000\r\n")]);
    wait_until("that the hash counts", || (18_000..100_000).contains(&number(&server, "data_bytes")));
    let counted = number(&server, "data_bytes");
    server.signal(Signal::TERM);
    server.wait_until_it_ends();
    server.start_again(&flags);
    has(&server, counted);
    let mut client = server.connect();
    client.check(&[("DEL large", ":1\r\n")]);
    has(&server, 67 + 68);
    client.check(&[(&format!("HSET large {fields} x"), ":1000\r\n"), ("RING CONFIG SET max-data-bytes 1", OK)]);
    client.until("DBSIZE", 0);
    wait_until("that all are counted", || number(&server, "evicted_keys") == 3);
}

#[test]
fn fast_writer_cannot_outrun_eviction() {
    let server = Server::with(&["--max-data-bytes", "1MB", "--maxmemory-policy", "allkeys-lru"]);
    wait_until("that it has measured", || number(&server, "data_bytes_measuring") == 0);
    let mut client = server.connect();
    for keys in names('k', 0..8000).chunks(1000) {
        write(&mut client, keys, &[]);
        let keys = client.number("DBSIZE");
        assert!(keys < 4000, "{keys} keys, where 1024 fit");
    }
    assert!(settle(std::slice::from_ref(&server)) >= 1000);
}

#[test]
fn eviction_waits_for_a_pause_and_spares_the_import_checkpoint() {
    let server = Server::start();
    let mut client = server.connect();
    write(&mut client, &names('k', 0..100), &[]);
    client.check(&[
        ("SET annulus:unfinished-import 1", OK),
        ("CLIENT PAUSE 600000 WRITE", OK),
        ("RING CONFIG SET max-data-bytes 1 maxmemory-policy allkeys-random", OK),
    ]);
    wait_until("that it has measured", || number(&server, "data_bytes") > 100 * KEY_BYTES);
    // Gives a wrong eviction time to happen.
    std::thread::sleep(Duration::from_millis(300));
    client.check(&[("DBSIZE", ":101\r\n"), ("CLIENT UNPAUSE", OK)]);
    wait_until("the evictions", || number(&server, "evicted_keys") >= 100);
    client.check(&[("EXISTS annulus:unfinished-import", ":1\r\n")]);
}

#[test]
fn no_touch_reads_do_not_protect_keys() {
    let server = Server::with(&["--max-data-bytes", "1MB", "--maxmemory-policy", "allkeys-lru"]);
    let (mut client, mut reader, old) = (server.connect(), server.connect(), names('o', 0..30));
    reader.check(&[("CLIENT NO-TOUCH ON", OK)]);
    write(&mut client, &old, &[]);
    for keys in names('k', 0..2500).chunks(100) {
        write(&mut client, keys, &[]);
        for_each(&mut reader, "GET", &old, &[]);
    }
    settle(std::slice::from_ref(&server));
    assert!(existing(&mut client, &old) < 15);
}
