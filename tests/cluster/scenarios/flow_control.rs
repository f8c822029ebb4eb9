//! Tests that a bulk load slows down to the pace of a replica that is behind, unless that replica hangs, and that no
//! command times out in a write stall that makes progress.

use std::net::SocketAddr;
use std::time::Duration;

use futures_util::future::{join, join_all};
use tokio::time::sleep;

use crate::scenarios::key_locks_cluster::preference_list;
use crate::scenarios::wakeups::{info, total};
use crate::sim::client::PendingReply;
use crate::sim::cluster::{Cluster, Overrides, PORT};
use crate::sim::cluster_shape::SETTLE_TIME;
use crate::sim::faults::{Fault, node_name};
use crate::sim::machine::PauseKind;
use crate::sim::net::ip;
use crate::sim::raw_replies;
use crate::sim::world::Host;

const SECOND: Duration = Duration::from_secs(1);
const LOADER: &str = "loader";
const PIPELINES: usize = 90;
const PIPELINE_KEYS: usize = 16;
const VALUE_BYTES: usize = 16_000;
/// The load offers 8 MB/s.
const PIPELINE_INTERVAL: Duration = Duration::from_millis(30);
/// The slow replica flushes 3 MB/s. No stall is long enough for its disk to count as slow.
const FLUSH_STEP_MS: u64 = 20;

async fn load(host: Host, node: usize, tags: Vec<String>) {
    let mut stream = host.boot.env.net.connect(SocketAddr::new(ip(node_name(node)), PORT)).await.unwrap();
    let value = "x".repeat(VALUE_BYTES);
    for number in 0..PIPELINES {
        let request = Vec::from_iter(tags.iter().map(|tag| format!("SET {tag}{number} {value}\r\n"))).concat();
        let (replies, ()) = join(raw_replies::ask(&mut *stream, &request, tags.len()), sleep(PIPELINE_INTERVAL)).await;
        assert_eq!(replies, Some("+OK\r\n".repeat(tags.len())), "pipeline {number}");
        host.log("stored");
    }
}

/// Returns a cluster under load, and its slow node. That stores all keys but leads none, so no quorum waits for it.
fn start_load(nodes: usize, ordering: &'static str) -> (Cluster, usize) {
    println!("{nodes} nodes, ordering {ordering}");
    let settings = vec![("memtable-bytes", "1MB"), ("max-pair-bytes", "256KB"), ("ordering", ordering)];
    let mut cluster = Cluster::with_nodes(nodes, 5405, settings.leak());
    cluster.world.advance(SETTLE_TIME);
    // The leader of this key executes the transactions that span partitions.
    let [_, home, slow] = preference_list(&mut cluster, "06S");
    let tags = (0..2000).map(|tag| format!("{{{tag}}}"));
    let tags = tags.filter(|tag| preference_list(&mut cluster, tag)[1..].contains(&slow));
    let tags = Vec::from_iter(tags.take(PIPELINE_KEYS));
    cluster.world.machine(node_name(slow)).cpu().set_flush_step_ms(FLUSH_STEP_MS);
    cluster.world.add_host(LOADER, move |host| load(host, home, tags.clone()));
    (cluster, slow)
}

fn await_pipelines(cluster: &mut Cluster, count: usize, limit: Duration) {
    cluster.world.advance_until(limit, |events| events.count(LOADER, "stored") >= count);
}

#[test]
fn bulk_load_keeps_to_the_pace_of_a_replica_that_is_behind() {
    for (nodes, ordering) in [(3, "global"), (3, "slot"), (5, "global"), (5, "slot")] {
        let (mut cluster, slow) = start_load(nodes, ordering);
        await_pipelines(&mut cluster, PIPELINES, 60 * SECOND);
        assert_eq!(cluster.ask_at(slow, "ALL", "SET 06S v"), "+OK\r\n");
        // Writes that are still queued time out, and become hints.
        cluster.world.advance(3 * SECOND);
        assert!(info(&mut cluster, slow, "write_stalls") > 0);
        assert!(total(&mut cluster, "coordinated_flow_control_waits") > 0);
        assert_eq!(total(&mut cluster, "hints_kept"), 0);
    }
}

#[test]
fn replica_that_is_behind_and_then_hangs_is_not_awaited() {
    for (nodes, ordering, is_disk) in [(3, "global", false), (5, "slot", true)] {
        let (mut cluster, slow) = start_load(nodes, ordering);
        await_pipelines(&mut cluster, 2 * PIPELINES / 3, 60 * SECOND);
        assert!(total(&mut cluster, "coordinated_flow_control_waits") > 0);
        match is_disk {
            true => cluster.world.slow_down(node_name(slow), 60 * SECOND),
            false => cluster.inject(Fault::Pause(slow, PauseKind::Process)),
        }
        // Waiting for it would cost each of the remaining pipelines at least half a second.
        await_pipelines(&mut cluster, PIPELINES, 5 * SECOND);
    }
}

const SMALL_MEMTABLES: Overrides = &[("memtable-bytes", "1MB"), ("max-pair-bytes", "256KB")];

/// Returns a cluster whose nodes take `step_ms` to flush 64 KB.
fn with_slow_flushes(nodes: usize, seed: u64, step_ms: u64) -> Cluster {
    let mut cluster = Cluster::with_nodes(nodes, seed, SMALL_MEMTABLES);
    cluster.world.advance(SETTLE_TIME);
    for node in cluster.nodes() {
        cluster.world.machine(node_name(node)).cpu().set_flush_step_ms(step_ms);
    }
    cluster
}

/// Commands of each path through a cluster, on keys that end with `name`.
fn small_commands(name: &str) -> [String; 4] {
    [
        format!("SET plain{name} 1"),
        format!("INCR counter{name}"),
        format!("MULTI\nINCR first{name}\nINCR second{name}\nEXEC"),
        format!("MULTI\nINCR {{{name}}}first\nINCR {{{name}}}second\nEXEC"),
    ]
}

#[test]
fn no_command_times_out_in_a_stall_that_makes_progress() {
    for (nodes, seed) in [(3, 5406), (5, 5406), (5, 5408), (5, 5409)] {
        let mut cluster = with_slow_flushes(nodes, seed, 450);
        // Each is too small to be paced.
        let (value, [leader, ..]) = ("x".repeat(50_000), preference_list(&mut cluster, "{bulk}"));
        let mut sent =
            Vec::from_iter((0..112).map(|key| cluster.send(key % nodes, &format!("SET {{bulk}}{key} {value}"))));
        while info(&mut cluster, leader, "memtables_frozen") < 4 {
            assert!(!sent.iter().all(PendingReply::is_finished), "there was no stall");
            cluster.world.advance(SECOND / 20);
        }
        cluster.world.advance(SECOND / 10);
        let begun = cluster.world.elapsed();
        for node in 0..nodes {
            sent.extend(small_commands(&node.to_string()).map(|command| cluster.send(node, &command)));
        }
        for pending in &sent {
            let reply = cluster.await_reply(pending);
            assert!(reply.as_ref().is_some_and(|reply| !reply.contains('-')), "{nodes} nodes: {reply:?}");
        }
        assert!(cluster.world.elapsed() - begun > 2 * SECOND, "the stall was too short");
        for node in 0..nodes {
            let counts = cluster.ask(0, &format!("MGET counter{node} first{node} {{{node}}}second"));
            assert_eq!(counts, format!("*3\r\n{}", "$1\r\n1\r\n".repeat(3)));
        }
    }
}

#[test]
fn crowd_of_large_writes_leaves_a_memtable_free() {
    for nodes in [1, 3] {
        let mut cluster = with_slow_flushes(nodes, 5407, 20);
        let value = "x".repeat(100_000);
        cluster.world.add_host(LOADER, move |host| {
            let value = value.clone();
            async move {
                let write = async |client: usize| {
                    let address = SocketAddr::new(ip(node_name(client % nodes)), PORT);
                    let mut stream = host.boot.env.net.connect(address).await.unwrap();
                    for number in 0..10 {
                        let key = format!("key:{client:02}:{number}");
                        let request = format!("*3\r\n$3\r\nSET\r\n$8\r\n{key}\r\n$100000\r\n{value}\r\n");
                        assert_eq!(raw_replies::ask(&mut *stream, &request, 1).await.as_deref(), Some("+OK\r\n"));
                    }
                };
                join_all((0..12).map(write)).await;
            }
        });
        let (end, mut most_frozen) = (cluster.world.elapsed() + 60 * SECOND, 0);
        while cluster.ask(0, "DBSIZE") != ":120\r\n" {
            assert!(cluster.world.elapsed() < end);
            most_frozen = most_frozen.max(info(&mut cluster, 0, "memtables_frozen"));
            cluster.world.advance(SECOND / 20);
        }
        assert!((1..4).contains(&most_frozen), "{most_frozen} frozen memtables on {nodes} nodes");
    }
}
