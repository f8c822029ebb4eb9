//! Tests of nodes with several reactors.

use std::time::Duration;

use crate::scenarios::anti_entropy::coordinator_counter;
use crate::sim::cluster::Cluster;
use crate::sim::faults::node_name;

const CLIENTS: usize = 120;
const KEYS: usize = 12;

fn moved_requests(cluster: &mut Cluster) -> u64 {
    cluster.nodes().into_iter().map(|node| coordinator_counter(cluster, node, "moved_requests")).sum()
}

#[test]
fn busy_reactors_pass_batches_on_and_keep_single_requests() {
    for nodes in [3, 5] {
        let mut cluster = Cluster::with_nodes(nodes, 5402, &[("reactors", "4")]);
        cluster.world.advance(Duration::from_secs(10));
        (0..KEYS).for_each(|key| assert_eq!(cluster.ask(0, &format!("INCRBY k{key} 0")), ":0\r\n"));
        let before = moved_requests(&mut cluster);
        (0..KEYS).for_each(|key| assert_eq!(cluster.ask(0, &format!("INCRBY k{key} 0")), ":0\r\n"));
        assert_eq!(moved_requests(&mut cluster), before);

        let send = |client: usize| cluster.send(client / KEYS % nodes, &format!("INCR k{}", client % KEYS));
        let pending: Vec<_> = (0..CLIENTS).map(send).collect();
        pending.iter().for_each(|reply| assert!(cluster.await_reply(reply).unwrap().starts_with(':')));
        assert!(moved_requests(&mut cluster) > before);
        (0..KEYS).for_each(|key| assert_eq!(cluster.get(1, &format!("k{key}")), Some((CLIENTS / KEYS).to_string())));
    }
}

#[test]
fn all_reactors_end_at_shutdown() {
    let mut cluster = Cluster::with_nodes(3, 5403, &[("reactors", "4")]);
    cluster.expect_ok(1, "SET k v");
    let _pending = cluster.send(1, "SHUTDOWN");
    cluster.world.advance(Duration::from_secs(5));
    assert_eq!(cluster.world.events.count(node_name(1), "ended: Asked"), 1);
    assert_eq!(cluster.get(0, "k").as_deref(), Some("v"));
}
