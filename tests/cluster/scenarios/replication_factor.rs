//! Tests that the replication factor changes while clients read and write, without data loss or errors.
//! `random_transactions.rs` changes it under faults.

use std::time::Duration;

use crate::scenarios::rebalance::Workload;
use crate::sim::cluster::Cluster;
use crate::sim::faults::Fault;
use crate::sim::machine::CrashKind;

const SECOND: Duration = Duration::from_secs(1);

/// Returns whether a reply to RING shows that all partitions are at their planned placement.
pub(crate) fn is_placed(ring: &str) -> bool {
    ring.contains("moving-arcs\r\n:0\r\n") && ring.contains("progress\r\n*0\r\n")
}

/// Runs the workload until each data centre stores every key as often as `factors` says.
fn work_until_stored(workload: &mut Workload, factors: &[(&str, usize)]) {
    workload.work_until(|workload| {
        let keys: usize = workload.cluster.ask(0, "KEYS *").lines().next().unwrap()[1..].parse().unwrap();
        is_placed(&workload.cluster.ask(0, "RING"))
            && factors.iter().all(|(dc, factor)| {
                let nodes = workload.cluster.nodes_in(dc);
                nodes.into_iter().map(|node| workload.key_count(node)).sum::<usize>() == factor * keys
            })
    });
}

#[test]
fn replication_factor_grows_and_shrinks_per_data_centre_without_errors() {
    let data_centres = ["east", "east", "east", "east", "east", "west", "west"];
    let mut workload = Workload::on_cluster(Cluster::in_data_centres(&data_centres, 3700, &[("replicas", "1")]));
    for (change, east, west) in [("3", 3, 2), ("5 DC east", 5, 2), ("2 DC east", 2, 2), ("1 DC west", 2, 1)] {
        workload.cluster.expect_ok(6, &format!("RING REPLICAS {change}"));
        work_until_stored(&mut workload, &[("east", east), ("west", west)]);
    }
    // Each key has three replicas now, so any node may fail.
    workload.cluster.inject(Fault::Die(0, CrashKind::Kill));
    workload.targets.remove(0);
    workload.cluster.world.advance(10 * SECOND);
    workload.check_all();
}

/// A node that has missed writes becomes the only replica of their keys.
#[test]
fn last_replica_fetches_the_writes_that_it_missed() {
    let mut cluster = Cluster::with_nodes(3, 3701, &[]);
    cluster.world.advance(5 * SECOND);
    cluster.isolate(2);
    cluster.world.advance(8 * SECOND);
    (0..60).for_each(|key| cluster.expect_ok(0, &format!("SET k{key} v")));
    cluster.expect_ok(1, "RING REPLICAS 1");
    // The node that holds the hints dies. Only node 1 has the writes now.
    cluster.inject(Fault::Die(0, CrashKind::Kill));
    cluster.inject(Fault::Heal);
    let end = cluster.world.elapsed() + 120 * SECOND;
    let is_only_replica = |cluster: &mut Cluster, key: &usize| {
        let reply = cluster.ask(2, &format!("RING KEY k{key}"));
        reply.contains("replicas\r\n*1\r\n") && reply.contains("self\r\n:1\r\n")
    };
    let keys = loop {
        let keys: Vec<usize> = (0..60).filter(|key| is_only_replica(&mut cluster, key)).collect();
        if keys.len() >= 5 {
            break keys;
        }
        assert!(cluster.world.elapsed() < end, "nothing moves:\n{}", cluster.world.events.text());
        cluster.world.advance(SECOND / 2);
    };
    for key in keys {
        assert_eq!(cluster.get(2, &format!("k{key}")).as_deref(), Some("v"), "k{key}");
    }
}
