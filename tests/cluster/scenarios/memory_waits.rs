//! Requests that wait for memory cannot deadlock, whatever those who hold it are waiting for.

use std::net::SocketAddr;
use std::time::Duration;

use annulus_kv::coordinator::MemoryUse;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use crate::scenarios::key_locks_cluster::{MS, SECOND};
use crate::sim::client::PendingReply;
use crate::sim::cluster::{Cluster, Overrides, PORT};
use crate::sim::cluster_shape::SETTLE_TIME;
use crate::sim::faults::node_name;
use crate::sim::net::ip;
use crate::sim::world::Host;

const MB: usize = 1 << 20;
const VALUE_BYTES: usize = 900_000;
const OK: &str = "+OK\r\n";
/// The spill file has no room for a value, so only closing a connection frees its memory.
const SMALL_BUDGET: Overrides = &[
    ("connection-buffers-max", "4MB"),
    ("query-buffer-max", "2MB"),
    ("memtable-bytes", "16MB"),
    ("connection-spill-max", "1MB"),
    ("busy-reply-threshold", "0"),
];

fn value() -> String {
    "x".repeat(VALUE_BYTES)
}

fn encoded_set(bytes: usize) -> String {
    format!("*3\r\n$3\r\nSET\r\n$1\r\nk\r\n${bytes}\r\n{}\r\n", "x".repeat(bytes))
}

fn start(nodes: usize) -> Cluster {
    let mut cluster = Cluster::with_nodes(nodes, 6871, SMALL_BUDGET);
    cluster.world.advance(SETTLE_TIME);
    let page = cluster.send_long(0, &format!("SET page {}", value()));
    assert_eq!(cluster.await_reply(&page).unwrap(), OK);
    cluster
}

/// Starts `count` clients that send `input` to the first node, and then neither read, write nor leave.
fn start_stalled(cluster: &mut Cluster, name: &str, count: usize, input: &str) {
    async fn stall(host: Host, input: String) {
        let mut stream = host.boot.env.net.connect(SocketAddr::new(ip(node_name(0)), PORT)).await.unwrap();
        drop(stream.write_all(input.as_bytes()).await);
        std::future::pending::<()>().await;
    }
    for number in 0..count {
        let input = input.to_owned();
        cluster.world.add_host(&format!("{name}{number}"), move |host| stall(host, input.clone()));
    }
}

fn bytes_of(cluster: &mut Cluster, node: usize, purpose: MemoryUse) -> usize {
    cluster.world.with_coordinator(node_name(node), move |it| async move { it.client_memory().bytes(purpose) })
}

/// Waits for `pending`, and checks meanwhile that small requests are quick and that the buffers stay bounded.
#[track_caller]
fn await_beside_small_requests(cluster: &mut Cluster, pending: &PendingReply, limit: Duration) -> String {
    let end = cluster.world.elapsed() + limit;
    while !pending.is_finished() {
        let begun = cluster.world.elapsed();
        assert!(begun < end, "it hangs:\n{}", cluster.world.events.text());
        assert_eq!(cluster.ask(0, "SET small 1\nGET small"), "+OK\r\n$1\r\n1\r\n");
        assert!(cluster.world.elapsed() - begun < 250 * MS);
        for purpose in [MemoryUse::Buffers, MemoryUse::OpenBlocks] {
            let bytes = bytes_of(cluster, 0, purpose);
            assert!(bytes < 8 * MB, "{bytes} bytes of {purpose:?}");
        }
        cluster.world.advance(500 * MS);
    }
    cluster.await_reply(pending).unwrap()
}

#[test]
fn requests_that_never_end_are_closed_and_the_others_finish() {
    let mut cluster = start(1);
    start_stalled(&mut cluster, "writer", 12, &encoded_set(VALUE_BYTES)[..800_000]);
    cluster.world.advance(SECOND);
    assert!(bytes_of(&mut cluster, 0, MemoryUse::Buffers) >= 4 * MB);
    let pending = cluster.send_long(0, &format!("SET other {}", value()));
    assert_eq!(await_beside_small_requests(&mut cluster, &pending, 70 * SECOND), OK);
}

#[test]
fn blocks_that_never_end_are_closed_and_the_others_finish() {
    let mut cluster = start(1);
    start_stalled(&mut cluster, "writer", 8, &format!("MULTI\r\n{}", encoded_set(VALUE_BYTES)));
    cluster.world.advance(SECOND);
    assert!(bytes_of(&mut cluster, 0, MemoryUse::OpenBlocks) >= 4 * MB);
    let sets = format!("\nSET other {}", "x".repeat(10_000)).repeat(50);
    let pending = cluster.send(0, &format!("MULTI{sets}\nEXEC"));
    let replies = await_beside_small_requests(&mut cluster, &pending, 50 * SECOND);
    assert!(replies.ends_with(&format!("*50\r\n{}", OK.repeat(50))), "{replies:.200}");
}

#[test]
fn clients_that_never_read_keep_no_reservation_from_others() {
    for nodes in [1, 3] {
        let mut cluster = start(nodes);
        start_stalled(&mut cluster, "reader", 8, &"GET page\r\n".repeat(20));
        cluster.world.advance(SECOND);
        assert!(bytes_of(&mut cluster, 0, MemoryUse::Buffers) >= 3 * MB);
        let begun = cluster.world.elapsed();
        let pending = [cluster.send(0, "GET page"), cluster.send_long(0, &format!("SET other {}", value()))];
        while !pending.iter().all(PendingReply::is_finished) {
            assert!(cluster.world.elapsed() - begun < 20 * SECOND, "it hangs:\n{}", cluster.world.events.text());
            cluster.world.advance(100 * MS);
        }
        assert!(cluster.await_reply(&pending[0]).unwrap().ends_with("xxx\r\n"));
        assert_eq!(cluster.await_reply(&pending[1]).unwrap(), OK);
    }
}

#[test]
fn paused_clients_keep_no_memory_that_the_end_of_the_pause_needs() {
    // Unlike the usual client, it has no timeout.
    async fn write(host: Host) {
        let mut stream = host.boot.env.net.connect(SocketAddr::new(ip(node_name(0)), PORT)).await.unwrap();
        stream.write_all(encoded_set(VALUE_BYTES).as_bytes()).await.unwrap();
        let mut reply = [0; OK.len()];
        stream.read_exact(&mut reply).await.unwrap();
        host.log(&format!("got {}", String::from_utf8_lossy(&reply)));
    }
    let mut cluster = start(1);
    assert_eq!(cluster.ask(0, "CLIENT PAUSE 600000 WRITE"), OK);
    let writers = Vec::from_iter((0..8).map(|number| format!("writer{number}")));
    writers.iter().for_each(|name| cluster.world.add_host(name, write));
    cluster.world.advance(SECOND);
    assert!(bytes_of(&mut cluster, 0, MemoryUse::Buffers) >= 4 * MB);
    start_stalled(&mut cluster, "pipeline", 40, &encoded_set(4000).repeat(20));
    cluster.world.advance(70 * SECOND);
    assert_eq!(cluster.ask(0, "CLIENT UNPAUSE"), OK);
    cluster.world.advance(5 * SECOND);
    writers.iter().for_each(|name| assert_eq!(cluster.world.events.count(name, "got +OK"), 1, "{name}"));
}

#[test]
fn paused_long_requests_hold_up_no_short_one() {
    let mut cluster = Cluster::with_nodes(1, 6872, &[("connection-buffers-max", "16MB"), ("query-buffer-max", "2MB")]);
    assert_eq!(cluster.ask(0, "CLIENT PAUSE 600000 WRITE"), OK);
    start_stalled(&mut cluster, "writer", 24, &encoded_set(VALUE_BYTES));
    cluster.world.advance(SECOND);
    assert!(bytes_of(&mut cluster, 0, MemoryUse::ExtraInput) > 0);
    let begun = cluster.world.elapsed();
    let read = cluster.send_long(0, &format!("EXISTS {}", "k".repeat(40_000)));
    assert_eq!(cluster.await_reply(&read).unwrap(), ":0\r\n");
    assert!(cluster.world.elapsed() - begun < SECOND);
}

#[test]
fn holder_of_a_lock_finishes_while_those_behind_it_hold_all_memory_for_commands() {
    let mut cluster = start(3);
    (0..3).for_each(|node| cluster.world.machine(node_name(node)).cpu().set_script_time(2 * SECOND));
    let script = "redis.call('set', KEYS[1], 1) for i = 1, 400000 do end return redis.call('get', KEYS[2])";
    let holder = cluster.send(0, &format!("EVAL \"{script}\" 2 locked page"));
    cluster.world.advance(200 * MS);
    let sizes = [VALUE_BYTES, 20_000].into_iter().flat_map(|bytes| [bytes; 3]).chain([20_000; 15]);
    let stuck = Vec::from_iter(sizes.map(|bytes| cluster.send_long(0, &format!("SET locked {}", "y".repeat(bytes)))));
    cluster.world.advance(200 * MS);
    assert!(bytes_of(&mut cluster, 0, MemoryUse::LargeCommands) >= 2 * MB);
    assert!(bytes_of(&mut cluster, 0, MemoryUse::SmallCommands) >= 2 * MB);
    let begun = cluster.world.elapsed();
    assert_eq!(cluster.ask(0, &["PING"; 40].join("\n")), "+PONG\r\n".repeat(40));
    assert!(cluster.world.elapsed() - begun < 250 * MS, "a short batch has waited");
    assert!(await_beside_small_requests(&mut cluster, &holder, 20 * SECOND).ends_with("xxx\r\n"));
    stuck.iter().for_each(|write| assert_eq!(cluster.await_reply(write).unwrap(), OK));
}

#[test]
fn nodes_that_forward_large_updates_and_transactions_to_each_other_finish() {
    let mut cluster = start(3);
    let mut pending = Vec::new();
    for client in 0..18 {
        let update = cluster.send_long(client % 3, &format!("SET key{} {} GET", client / 3, value()));
        pending.extend([update, cluster.send(client % 3, &format!("MULTI\nGET page\nINCR count{client}\nEXEC"))]);
    }
    for pending in &pending {
        let reply = cluster.await_reply(pending).unwrap();
        assert!(["$-1\r\n", "xxx\r\n", "xxx\r\n:1\r\n"].iter().any(|end| reply.ends_with(end)), "{reply:.200}");
    }
    cluster.world.advance(SECOND);
    for node in 0..3 {
        let stats = cluster.world.with_coordinator(node_name(node), |it| async move { it.client_memory().stats() });
        assert!(stats.waits > 0 && stats.refusals == 0 && stats.state_bytes == 0, "{stats:?}");
        assert_eq!(bytes_of(&mut cluster, node, MemoryUse::LargeCommands), 0);
    }
}
