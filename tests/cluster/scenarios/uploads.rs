//! Strings and hash fields above `max-pair-bytes`, sparse bitmaps and builds, while leaders change, partitions move, disks fill
//! up and nodes restart.

use std::net::SocketAddr;
use std::time::Duration;

use annulus_base::types::SLOTS;
use annulus_env::sim::Cached;
use annulus_kv::thresholds::Threshold;
use annulus_storage::{ScanLimit, ScanRange};

use crate::oracle::thresholds::SmallThresholds;
use crate::scenarios::key_locks_cluster::{MS, SECOND, replicas_first};
use crate::sim::cluster::{Cluster, Overrides, PORT};
use crate::sim::faults::{Fault, node_name};
use crate::sim::machine::CrashKind;
use crate::sim::net::ip;
use crate::sim::raw_replies::ask;
use crate::sim::trio::preference_list;

const LIMITS: Overrides = &[("max-pair-bytes", "16KB"), ("max-string-bytes", "512MB"), ("request-timeout", "5s")];
const OK: &str = "+OK\r\n";
/// An upload of one page.
const ONE_PAGE: usize = 20_001;
/// It takes several pages to receive, and to copy.
const SEVERAL_PAGES: usize = 600_001;
/// A bitmap of this length has 25,000 chunks unless it is sparse.
const LAST_BIT: usize = 800_000_000;
/// The least database byte in the engine key of a chunk.
const CHUNK_DATABASE: u8 = 64;
/// How long a move, a repair or compaction may take.
const BACKGROUND_LIMIT: Duration = Duration::from_secs(120);

fn found(nodes: usize, seed: u64) -> Cluster {
    let mut cluster = Cluster::with_nodes(nodes, seed, LIMITS);
    cluster.world.advance(10 * SECOND);
    cluster
}

/// Returns a value in which a misplaced part would be noticed.
fn value(name: &str, bytes: usize) -> String {
    let mut text = String::from_iter((0..bytes.div_ceil(8)).map(|number| format!("{name}{number:08}")));
    text.truncate(bytes);
    text
}

fn bulk(value: &str) -> String {
    format!("${}\r\n{value}\r\n", value.len())
}

fn ask_long(cluster: &mut Cluster, node: usize, command: &str) -> String {
    let pending = cluster.send_long(node, command);
    cluster.await_reply(&pending).unwrap()
}

#[track_caller]
fn expect_read(cluster: &mut Cluster, (node, level): (usize, &str), command: &str, expected: &str) {
    let reply = cluster.ask_at(node, level, command);
    assert!(reply == expected, "{command} at {level} on node {node}: {reply:.200}");
}

/// Checks `has_happened` a thousand times within `limit`.
#[track_caller]
fn wait_until(cluster: &mut Cluster, limit: Duration, event: &str, mut has_happened: impl FnMut(&mut Cluster) -> bool) {
    let end = cluster.world.elapsed() + limit;
    while !has_happened(cluster) {
        assert!(cluster.world.elapsed() < end, "not within {limit:?}: {event}");
        cluster.world.advance(limit / 1000);
    }
}

/// The chunks that `node` stores, including those that no record refers to.
fn chunks(cluster: &mut Cluster, node: usize) -> usize {
    cluster.world.with_coordinator(node_name(node), |coordinator| async move {
        let (engine, limit) = (coordinator.replica().engine(), ScanLimit { entries: 4096, bytes: 1 << 20 });
        let (mut range, mut count) = (ScanRange { from: vec![0; 3], to: SLOTS.to_be_bytes().to_vec() }, 0);
        // A deleted chunk has one byte.
        let mut visit = |key: &[u8], cell: &[u8]| count += usize::from(key[2] >= CHUNK_DATABASE && cell.len() > 1);
        while let Some(next) = engine.scan(&range, limit, &mut visit).unwrap() {
            range.from = next;
        }
        count
    })
}

fn flush(cluster: &mut Cluster, node: usize) {
    cluster.world.with_coordinator(node_name(node), |it| async move { it.replica().engine().freeze().unwrap() });
}

/// Leaves less space than the store's reserve, which the flush makes it notice.
fn fill_disk(cluster: &mut Cluster, node: usize) {
    let disk = cluster.world.machine(node_name(node)).disk();
    disk.set_capacity(Some(disk.used_bytes() + (16 << 20)));
    flush(cluster, node);
}

/// Frees all disks, and waits until compaction has dropped every chunk.
fn expect_reclaimed(cluster: &mut Cluster) {
    for node in cluster.nodes() {
        cluster.world.machine(node_name(node)).disk().set_capacity(None);
    }
    cluster.world.advance(SECOND);
    cluster.nodes().into_iter().for_each(|node| flush(cluster, node));
    for node in cluster.nodes() {
        wait_until(cluster, BACKGROUND_LIMIT, "the pages are reclaimed", |cluster| chunks(cluster, node) == 0);
    }
}

fn replicas_of(cluster: &mut Cluster, key: &str) -> Vec<usize> {
    let nodes = cluster.nodes();
    let reply = cluster.ask(nodes[0], &format!("RING KEY {key}"));
    nodes.into_iter().filter(|node| reply.contains(&format!("\r\n{}\r\n", node_name(*node)))).collect()
}

/// Twelve hash tags, so that every node stores some, and the length of their values.
fn tags() -> impl Iterator<Item = (String, usize)> {
    (0..12).map(|number| (format!("{{{number}}}"), if number % 6 == 0 { SEVERAL_PAGES } else { ONE_PAGE }))
}

/// Stores a long string, a hash with long fields and a sparse bitmap under each tag.
fn store_values(cluster: &mut Cluster) {
    for ((tag, bytes), node) in tags().zip(cluster.nodes().into_iter().cycle()) {
        let [text, one, two] = [("t", bytes), ("a", bytes), ("b", ONE_PAGE)].map(|(name, bytes)| value(name, bytes));
        assert_eq!(ask_long(cluster, node, &format!("SET {tag}text {text}")), OK);
        assert_eq!(ask_long(cluster, node, &format!("HSET {tag}hash a {one} n 1 b {two}")), ":3\r\n");
        for bit in [LAST_BIT, 7] {
            assert_eq!(cluster.ask(node, &format!("SETBIT {tag}bits {bit} 1")), ":0\r\n");
        }
    }
    cluster.world.advance(2 * SECOND);
}

/// Reads the values from each of their replicas, and then from a quorum.
fn check_values(cluster: &mut Cluster) {
    for ((tag, bytes), node) in tags().zip(cluster.nodes().into_iter().cycle()) {
        let reads = [
            (format!("GET {tag}text"), bulk(&value("t", bytes))),
            (format!("HGET {tag}hash a"), bulk(&value("a", bytes))),
            (format!("HMGET {tag}hash b n"), format!("*2\r\n{}{}", bulk(&value("b", ONE_PAGE)), bulk("1"))),
            (format!("STRLEN {tag}bits"), format!(":{}\r\n", LAST_BIT / 8 + 1)),
            (format!("GETBIT {tag}bits 7"), ":1\r\n".to_owned()),
            (format!("GETBIT {tag}bits {}", LAST_BIT / 2), ":0\r\n".to_owned()),
            (format!("GETBIT {tag}bits {LAST_BIT}"), ":1\r\n".to_owned()),
        ];
        let local = replicas_of(cluster, &tag).into_iter().map(|replica| (replica, "ONE"));
        for reader in local.chain([(node, "QUORUM")]) {
            reads.iter().for_each(|(command, expected)| expect_read(cluster, reader, command, expected));
        }
    }
}

fn forwarded(cluster: &mut Cluster, node: usize) -> usize {
    let info = cluster.ask(node, "INFO cluster");
    info.lines().find_map(|line| line.strip_prefix("coordinated_forwarded:")?.parse().ok()).unwrap()
}

/// A command that is sent again to a new leader runs there without a work limit.
#[test]
fn upload_follows_a_change_of_leader() {
    let mut cluster = found(5, 7011);
    cluster.suppress_health_reports();
    let [leader, second, third, entry, _] = replicas_first(&mut cluster, "k");
    let text = value("t", ONE_PAGE);
    cluster.inject(Fault::Die(leader, CrashKind::Kill));
    cluster.world.advance(2 * SECOND);
    cluster.expect_ok(entry, "SET k old NX");
    [second, third].into_iter().for_each(|node| cluster.inject(Fault::Hold(entry, node)));
    cluster.world.advance(500 * MS);
    let before = forwarded(&mut cluster, entry);
    let pending = cluster.send_long(entry, &format!("SET k {text}"));
    wait_until(&mut cluster, 2 * SECOND, "it waits for a leader", |cluster| forwarded(cluster, entry) > before);
    cluster.inject(Fault::Start(leader));
    wait_until(&mut cluster, 2 * SECOND, "it is sent again", |cluster| forwarded(cluster, entry) > before + 1);
    [second, third].into_iter().for_each(|node| cluster.inject(Fault::Release(entry, node)));
    assert_eq!(cluster.await_reply(&pending).as_deref(), Some(OK));
    cluster.nodes().into_iter().for_each(|node| expect_read(&mut cluster, (node, "QUORUM"), "GET k", &bulk(&text)));
}

#[test]
fn replica_that_has_reaped_a_long_field_gets_it_back_if_its_ttl_was_removed() {
    let mut cluster = found(3, 7012);
    let [leader, _, late]: [usize; 3] = preference_list(&mut cluster, "{t}").try_into().unwrap();
    // It has two chunks. Without it, the first hash is small enough to be inline.
    let field = value("a", 100_001);
    let hashes = [("{t}small", "short".to_owned()), ("{t}large", value("b", ONE_PAGE))];
    for (key, other) in &hashes {
        assert_eq!(ask_long(&mut cluster, leader, &format!("HSET {key} a {field} b {other}")), ":2\r\n");
        cluster.world.advance(100 * MS);
        assert_eq!(cluster.ask(leader, &format!("HEXPIRE {key} 5 FIELDS 1 a")), "*1\r\n:1\r\n");
    }
    cluster.world.advance(100 * MS);
    let before = chunks(&mut cluster, late);
    cluster.isolate(late);
    for (key, _) in &hashes {
        assert_eq!(cluster.ask(leader, &format!("HPERSIST {key} FIELDS 1 a")), "*1\r\n:1\r\n");
    }
    wait_until(&mut cluster, BACKGROUND_LIMIT, "the fields are reaped", |cluster| chunks(cluster, late) + 4 <= before);
    cluster.inject(Fault::Heal);
    cluster.wait_for_all();
    for (key, other) in &hashes {
        let exists = format!("HEXISTS {key} a");
        wait_until(&mut cluster, BACKGROUND_LIMIT, key, |cluster| cluster.ask_at(late, "ONE", &exists) == ":1\r\n");
        let expected = format!("*2\r\n{}{}", bulk(&field), bulk(other));
        expect_read(&mut cluster, (late, "ONE"), &format!("HMGET {key} a b"), &expected);
    }
}

#[test]
fn join_and_leave_move_long_values() {
    let mut cluster = found(5, 7013);
    store_values(&mut cluster);
    let is_still = |cluster: &mut Cluster| cluster.ask(0, "RING").contains("moving-arcs\r\n:0\r\n");
    let new = cluster.join(0);
    wait_until(&mut cluster, BACKGROUND_LIMIT, "the new node has its partitions", |cluster| {
        tags().any(|(tag, _)| replicas_of(cluster, &tag).contains(&new)) && is_still(cluster)
    });
    cluster.wait_for_all();
    check_values(&mut cluster);
    let stored = chunks(&mut cluster, new);
    assert!((1..10_000).contains(&stored), "{stored} chunks");

    let leaver = replicas_of(&mut cluster, "{0}").into_iter().find(|node| ![0, new].contains(node)).unwrap();
    let name = node_name(leaver);
    let remove = format!("RING REMOVE {name}");
    wait_until(&mut cluster, BACKGROUND_LIMIT, &remove, |cluster| cluster.ask(0, &remove) == OK);
    wait_until(&mut cluster, BACKGROUND_LIMIT, "the node has left", |cluster| cluster.world.has_ended(name));
    cluster.wait_until_ended(leaver, SECOND);
    wait_until(&mut cluster, BACKGROUND_LIMIT, "all moves have ended", is_still);
    cluster.wait_for_all();
    check_values(&mut cluster);
}

/// Starts a client of node 0 that queues a SET of each key, and sends EXEC after `pause`.
fn queue_uploads(cluster: &mut Cluster, name: &'static str, keys: usize, pause: Duration) {
    cluster.world.add_host(name, move |host| async move {
        let mut streams = Vec::new();
        for key in (0..keys).map(|number| format!("{name}{number}")) {
            let mut stream = host.boot.env.net.connect(SocketAddr::new(ip(node_name(0)), PORT)).await.unwrap();
            let block = format!("MULTI\r\n*3\r\n{}{}{}", bulk("SET"), bulk(&key), bulk(&value(&key, ONE_PAGE)));
            ask(&mut *stream, &block, 2).await.unwrap();
            streams.push(stream);
        }
        tokio::time::sleep(pause).await;
        for mut stream in streams {
            assert_eq!(ask(&mut *stream, "EXEC\r\n", 1).await.unwrap(), format!("*1\r\n{OK}"));
        }
        host.log("all are stored");
    });
}

#[test]
fn uploads_outlive_the_loss_and_the_return_of_their_partitions() {
    let _thresholds = SmallThresholds::of(&[(Threshold::MinImageBytes, 16)]);
    const KEYS: usize = 12;
    let mut cluster = found(3, 7019);
    queue_uploads(&mut cluster, "lost", KEYS, BACKGROUND_LIMIT);
    queue_uploads(&mut cluster, "regained", KEYS, 3 * BACKGROUND_LIMIT);
    let expect_stored = |cluster: &mut Cluster, name: &str| {
        cluster.world.advance_until(3 * BACKGROUND_LIMIT, |events| events.count(name, "all are stored") > 0);
        for key in (0..KEYS).map(|number| format!("{name}{number}")) {
            expect_read(cluster, (1, "QUORUM"), &format!("GET {key}"), &bulk(&value(&key, ONE_PAGE)));
        }
    };
    cluster.world.advance(2 * SECOND);
    let joined = [cluster.join(0), cluster.join(0)];
    expect_stored(&mut cluster, "lost");
    for name in ["lost", "regained"] {
        assert!((0..KEYS).any(|number| !replicas_of(&mut cluster, &format!("{name}{number}")).contains(&0)));
    }
    cluster.leave(0, &joined);
    joined.into_iter().for_each(|node| cluster.wait_until_ended(node, BACKGROUND_LIMIT));
    expect_stored(&mut cluster, "regained");
    cluster.expect_ok(0, "FLUSHALL");
    expect_reclaimed(&mut cluster);
}

#[test]
fn long_values_are_read_cold_after_a_restart() {
    for nodes in [1, 5] {
        let mut cluster = found(nodes, 7014);
        store_values(&mut cluster);
        (0..nodes).for_each(|node| flush(&mut cluster, node));
        (0..nodes).for_each(|node| cluster.inject(Fault::Die(node, CrashKind::Power)));
        for node in 0..nodes {
            cluster.world.machine(node_name(node)).disk().set_cached(Cached::Never);
            cluster.inject(Fault::Start(node));
        }
        cluster.wait_for_all();
        cluster.world.advance(10 * SECOND);
        check_values(&mut cluster);
    }
}

#[test]
fn disk_that_fills_during_an_upload_keeps_the_old_value() {
    for nodes in [1, 3] {
        let mut cluster = found(nodes, 7015);
        cluster.expect_ok(0, "SET k old");
        cluster.world.network.limit_bandwidth(4 << 20);
        let pending = cluster.send_long(0, &format!("SET k {}", value("t", 2_000_000)));
        wait_until(&mut cluster, 2 * SECOND, "a page is written", |cluster| chunks(cluster, 0) > 0);
        fill_disk(&mut cluster, 0);
        let reply = cluster.await_reply(&pending).unwrap();
        assert!(reply.starts_with("-MISCONF "), "{nodes} nodes: {reply}");
        (0..nodes).for_each(|node| assert_eq!(cluster.get(node, "k").as_deref(), Some("old")));
        expect_reclaimed(&mut cluster);
    }
}

/// A build takes no simulated time, so the disks fill up while its pages are sent to other nodes.
#[test]
fn disks_that_fill_during_a_build_keep_the_old_values() {
    let upload = format!("SET target {}", value("t", 2_000_000));
    for command in ["RENAME source target", "ZUNIONSTORE target 1 source", upload.as_str()] {
        let mut cluster = found(3, 7016);
        cluster.suppress_health_reports();
        cluster.expect_ok(0, "SET target old");
        for first in (0..1000).step_by(50) {
            let members = Vec::from_iter((first..first + 50).map(|number| format!("{number} {number:01000}")));
            assert_eq!(ask_long(&mut cluster, 0, &format!("ZADD source {}", members.join(" "))), ":50\r\n");
        }
        cluster.world.advance(SECOND);
        (0..3).for_each(|node| flush(&mut cluster, node));
        let before = [0, 1, 2].map(|node| chunks(&mut cluster, node));
        cluster.world.network.limit_bandwidth(4 << 20);
        let pending = cluster.send_long(0, command);
        wait_until(&mut cluster, 10 * SECOND, "a second node has a page", |cluster| {
            (0..3).filter(|node| chunks(cluster, *node) > before[*node]).count() >= 2
        });
        (0..3).for_each(|node| fill_disk(&mut cluster, node));
        let reply = cluster.await_reply(&pending).unwrap();
        assert!(reply.starts_with("-MISCONF "), "{command:.30}: {reply}");
        for node in 0..3 {
            expect_read(&mut cluster, (node, "QUORUM"), "GET target", &bulk("old"));
            expect_read(&mut cluster, (node, "QUORUM"), "ZCOUNT source -inf +inf", ":1000\r\n");
            expect_read(&mut cluster, (node, "QUORUM"), &format!("ZSCORE source {:01000}", 777), &bulk("777"));
        }
        assert_eq!(cluster.ask(0, "DEL source"), ":1\r\n");
        expect_reclaimed(&mut cluster);
    }
}

#[test]
fn one_full_disk_refuses_no_string_that_fits_in_memory() {
    let mut cluster = Cluster::with_nodes(3, 7017, &[("memtable-bytes", "32MB"), ("request-timeout", "5s")]);
    cluster.world.advance(10 * SECOND);
    cluster.expect_ok(0, "SET k old");
    fill_disk(&mut cluster, 0);
    cluster.world.advance(5 * SECOND);
    let set = format!("SET k {}", value("t", (4 << 20) + 1));
    (0..2).for_each(|node| assert_eq!(ask_long(&mut cluster, node, &set), OK, "through node {node}"));
}

#[test]
fn one_full_disk_stops_no_build() {
    let (text, set) = (value("t", ONE_PAGE), |key| format!("SET {key} {}", value("t", ONE_PAGE)));
    for full in 0..3 {
        let (mut cluster, entry) = (found(3, 7018), (full + 1) % 3);
        cluster.expect_ok(entry, "SET k old");
        fill_disk(&mut cluster, full);
        cluster.world.advance(5 * SECOND);
        for key in ["a", "b", "c", "d", "e", "f"] {
            assert_eq!(ask_long(&mut cluster, entry, &set(key)), OK, "node {full} is full");
            cluster.expect_ok(entry, &format!("RENAME {key} renamed"));
            expect_read(&mut cluster, (entry, "QUORUM"), "GET renamed", &bulk(&text));
        }
    }
}
