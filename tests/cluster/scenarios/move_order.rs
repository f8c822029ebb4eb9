//! Tests the order in which a join copies, completes and drops partitions.

use std::time::Duration;

use crate::sim::cluster::Cluster;

const SECOND: Duration = Duration::from_secs(1);
const KEYS: usize = 200;

/// The number after `label` in the reply to `command`.
fn number(cluster: &mut Cluster, (node, command): (usize, &str), label: &str) -> usize {
    let reply = cluster.try_ask(node, command).unwrap_or_default();
    let rest = reply.split(label).nth(1).unwrap_or_default();
    rest.split(|c: char| !c.is_ascii_digit()).next().and_then(|digits| digits.parse().ok()).unwrap_or(0)
}

fn stored_keys(cluster: &mut Cluster, node: usize) -> usize {
    number(cluster, (node, "INFO keyspace"), "keys=")
}

fn wait_until(cluster: &mut Cluster, is_done: impl Fn(&mut Cluster) -> bool) {
    let end = cluster.world.elapsed() + 120 * SECOND;
    while !is_done(cluster) {
        assert!(cluster.world.elapsed() < end, "it never happens:\n{}", cluster.world.events.text());
        cluster.world.advance(SECOND);
    }
}

#[test]
fn first_moves_end_early_and_their_partitions_are_dropped_together() {
    let mut cluster = Cluster::with_nodes(3, 1910, &[("move-bandwidth", "50KB")]);
    cluster.world.advance(3 * SECOND);
    let value = "x".repeat(10_000);
    (0..KEYS).for_each(|key| cluster.expect_ok(key % 3, &format!("SET k{key} {value}")));
    let new = cluster.join(0);
    let moving = |cluster: &mut Cluster| number(cluster, (0, "RING"), "moving-arcs\r\n:");
    let on_old_nodes = |cluster: &mut Cluster| (0..3).map(|node| stored_keys(cluster, node)).sum::<usize>();
    wait_until(&mut cluster, |cluster| (1..768).contains(&moving(cluster)));
    let copied = stored_keys(&mut cluster, new);
    assert!(copied < KEYS / 4, "the first move ended after {copied} keys");
    let ring = cluster.ask(0, "RING");
    assert!(ring.contains("rebalancing: about ") && ring.contains(" min left"), "{ring}");
    cluster.world.advance(15 * SECOND);
    assert_eq!(on_old_nodes(&mut cluster), 3 * KEYS);
    wait_until(&mut cluster, |cluster| on_old_nodes(cluster) < 3 * KEYS);
    assert!(moving(&mut cluster) > 0, "space is freed during a long rebalance too");
    (0..4).for_each(|node| cluster.expect_ok(node, "CONFIG SET move-bandwidth 0"));
    wait_until(&mut cluster, |cluster| moving(cluster) == 0);
    wait_until(&mut cluster, |cluster| on_old_nodes(cluster) + stored_keys(cluster, new) == 3 * KEYS);
}
