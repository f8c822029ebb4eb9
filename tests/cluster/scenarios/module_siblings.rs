//! JSON documents and Bloom filters that are written on both sides of a partition.

use crate::scenarios::key_locks_cluster::SECOND;
use crate::sim::cluster::Cluster;
use crate::sim::cluster_shape::SETTLE_TIME;
use crate::sim::faults::Fault;

#[test]
fn the_latest_sibling_wins_and_the_other_is_kept() {
    let samples = [
        ("JSON.SET key $ [1]", "JSON.ARRAPPEND key $ 2", "JSON.GET key", "$5\r\n[1,2]\r\n", "JSON.SET key $ 0"),
        ("BF.INSERT key CAPACITY 300000 ITEMS a", "BF.ADD key b", "BF.CARD key", ":2\r\n", "SET key 0"),
    ];
    for (create, update, read, expected, replace) in samples {
        let mut cluster = Cluster::with_nodes(3, 9701, &[]);
        cluster.world.advance(SETTLE_TIME);
        cluster.isolate(0);
        cluster.world.advance(10 * SECOND);
        assert_eq!(cluster.ask_at(0, "ONE", "SET key earlier"), "+OK\r\n");
        cluster.world.advance(SECOND);
        // An update inherits its place in the order, and that of a key that has never existed is before any plain write.
        cluster.expect_ok(1, "SET key later");
        assert_eq!(cluster.ask(1, "DEL key"), ":1\r\n");
        assert!(!cluster.ask(1, create).starts_with('-'));
        cluster.inject(Fault::Heal);
        cluster.world.advance(60 * SECOND);
        let reply = cluster.ask(0, update);
        assert!(!reply.starts_with('-'), "{update}: {reply}");
        for node in 0..3 {
            assert_eq!(cluster.ask_at(node, "ALL", read), expected);
            assert!(cluster.ask(node, "SIBLINGS key").contains("earlier"), "{create}");
        }
        cluster.expect_ok(2, replace);
        assert!(!cluster.ask(0, "SIBLINGS key").contains("earlier"), "{replace}");
    }
}
