//! Clients that take long to send large requests while the buffers are scarce.

use std::net::SocketAddr;
use std::time::Duration;

use annulus_kv::coordinator::MemoryUse;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::time::sleep;

use crate::scenarios::key_locks_cluster::{MS, SECOND};
use crate::sim::cluster::{Cluster, Overrides, PORT};
use crate::sim::cluster_shape::SETTLE_TIME;
use crate::sim::faults::node_name;
use crate::sim::net::ip;
use crate::sim::world::Host;

const SMALL_BUDGET: Overrides =
    &[("connection-buffers-max", "8MB"), ("query-buffer-max", "2MB"), ("memtable-bytes", "16MB")];
const VALUE_BYTES: usize = 900_000;
/// The bytes of a request that are sent before the pause.
const FIRST_BYTES: usize = 800_000;

/// Sends `count` SETs, each with a pause inside it, and logs the replies.
async fn upload(host: Host, count: usize, pause: Duration) {
    let mut stream = host.boot.env.net.connect(SocketAddr::new(ip(node_name(0)), PORT)).await.unwrap();
    let request = format!("*3\r\n$3\r\nSET\r\n$1\r\nk\r\n${VALUE_BYTES}\r\n{}\r\n", "x".repeat(VALUE_BYTES));
    let (first, rest) = request.as_bytes().split_at(FIRST_BYTES);
    let mut replies = vec![0; count * "+OK\r\n".len()];
    let exchange = async {
        for _ in 0..count {
            stream.write_all(first).await?;
            sleep(pause).await;
            stream.write_all(rest).await?;
        }
        stream.read_exact(&mut replies).await
    };
    let result = exchange.await;
    host.log(&format!("ended: {result:?}, {:?}", String::from_utf8_lossy(&replies)));
}

/// Starts `clients` that each [`upload`], and returns their names.
fn start_uploads(cluster: &mut Cluster, clients: usize, count: usize, pause: Duration) -> Vec<String> {
    let names = Vec::from_iter((0..clients).map(|number| format!("uploader{number}")));
    names.iter().for_each(|name| cluster.world.add_host(name, move |host| upload(host, count, pause)));
    names
}

#[track_caller]
fn check_all_succeed(cluster: &mut Cluster, names: &[String], count: usize) {
    let wanted = format!("{:?}", "+OK\r\n".repeat(count));
    for name in names {
        while cluster.world.events.count(name, "ended") == 0 {
            assert!(cluster.world.elapsed() < 600 * SECOND, "{name} hangs:\n{}", cluster.world.events.text());
            cluster.world.advance(SECOND);
        }
        assert_eq!(cluster.world.events.count(name, &wanted), 1, "{name}:\n{}", cluster.world.events.text());
    }
}

#[test]
fn spilled_request_may_pause_for_long_while_nobody_waits_for_buffers() {
    let mut cluster = Cluster::with_nodes(1, 6861, SMALL_BUDGET);
    let names = start_uploads(&mut cluster, 7, 1, 70 * SECOND);
    check_all_succeed(&mut cluster, &names, 1);
}

#[test]
fn slow_spill_file_closes_no_connection() {
    let mut cluster = Cluster::with_nodes(1, 6862, SMALL_BUDGET);
    cluster.world.slow_down(node_name(0), 10 * SECOND);
    cluster.world.advance(100 * MS);
    let names = start_uploads(&mut cluster, 14, 1, SECOND);
    cluster.world.advance(SECOND);
    cluster.world.slow_down(node_name(0), MS);
    check_all_succeed(&mut cluster, &names, 1);
}

#[test]
fn long_pipelines_take_turns_while_the_buffers_are_full() {
    let mut cluster = Cluster::with_nodes(1, 6863, SMALL_BUDGET);
    cluster.world.slow_down(node_name(0), 4 * SECOND);
    let names = start_uploads(&mut cluster, 14, 4, Duration::ZERO);
    cluster.world.advance(70 * SECOND);
    cluster.world.slow_down(node_name(0), MS);
    check_all_succeed(&mut cluster, &names, 4);
}

#[test]
fn pipelines_that_wait_for_their_turn_stay_in_their_sockets() {
    let mut cluster = Cluster::with_nodes(3, 6864, SMALL_BUDGET);
    cluster.world.advance(SETTLE_TIME);
    (1..3).for_each(|node| cluster.world.delay(node_name(0), node_name(node), Some(150 * MS)));
    let names = start_uploads(&mut cluster, 16, 3, Duration::ZERO);
    for _ in 0..30 {
        cluster.world.advance(200 * MS);
        let bytes = cluster
            .world
            .with_coordinator(node_name(0), |it| async move { it.client_memory().bytes(MemoryUse::Buffers) });
        assert!(bytes < 11 << 20, "{bytes} bytes");
    }
    check_all_succeed(&mut cluster, &names, 3);
}

/// Sends `count` SETs of `key`, closes its sending side after `timeout`, and logs the replies.
async fn send_and_close(host: Host, key: String, count: usize, timeout: Duration) {
    let mut stream = host.boot.env.net.connect(SocketAddr::new(ip(node_name(0)), PORT)).await.unwrap();
    let value = "x".repeat(VALUE_BYTES);
    let request = format!("*3\r\n$3\r\nSET\r\n${}\r\n{key}\r\n${VALUE_BYTES}\r\n{value}\r\n", key.len());
    stream.write_all(request.repeat(count).as_bytes()).await.unwrap();
    sleep(timeout).await;
    stream.shutdown().await.unwrap();
    let mut replies = String::new();
    let result = stream.read_to_string(&mut replies).await;
    host.log(&format!("ended: {result:?}, {replies:?}"));
}

#[test]
fn request_that_waits_runs_if_its_client_has_half_closed_but_not_if_that_has_given_up() {
    for count in [1, 2] {
        let mut cluster = Cluster::with_nodes(3, 6865, &[]);
        cluster.world.advance(SETTLE_TIME);
        (1..3).for_each(|node| cluster.world.delay(node_name(0), node_name(node), Some(150 * MS)));
        let names = Vec::from_iter((0..24).map(|number| format!("uploader{number}")));
        for name in &names {
            let key = name.clone();
            cluster.world.add_host(name, move |host| send_and_close(host, key.clone(), count, Duration::ZERO));
        }
        cluster.world.advance(200 * MS);
        cluster.world.add_host("impatient", |host| send_and_close(host, "abandoned".to_owned(), 1, 2 * SECOND));
        check_all_succeed(&mut cluster, &names, count);
        cluster.world.advance(5 * SECOND);
        assert_eq!(cluster.world.events.count("impatient", "it was not executed"), 1);
        assert_eq!(cluster.ask(0, "EXISTS abandoned"), ":0\r\n");
    }
}
