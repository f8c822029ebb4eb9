//! Tests that a bulk load slows down to the pace of a replica that is behind, unless that replica hangs.

use std::net::SocketAddr;
use std::time::Duration;

use futures_util::future::join;
use tokio::time::sleep;

use crate::scenarios::key_locks_cluster::preference_list;
use crate::scenarios::wakeups::{info, total};
use crate::sim::cluster::{Cluster, PORT};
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
