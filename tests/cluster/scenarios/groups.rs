//! Tests of placement in groups.

use std::collections::BTreeSet;
use std::time::Duration;

use crate::sim::cluster::Cluster;
use crate::sim::faults::Fault;
use crate::sim::machine::CrashKind;

const KEYS: usize = 12;
const SECOND: Duration = Duration::from_secs(1);

/// The integer that follows `field` in the reply to `command`.
fn number(cluster: &mut Cluster, command: &str, field: &str) -> u64 {
    let reply = cluster.ask(0, command);
    let line = reply.lines().skip_while(|line| *line != field).nth(1);
    line.and_then(|line| line.strip_prefix(':')?.parse().ok()).unwrap_or_else(|| panic!("no {field}: {reply}"))
}

/// Increments each counter once more, through changing nodes, and checks its value.
fn count(cluster: &mut Cluster, rounds: &mut usize) {
    *rounds += 1;
    let nodes = cluster.nodes();
    for key in 0..KEYS {
        let reply = cluster.ask(nodes[(*rounds + key) % nodes.len()], &format!("INCR count{key}"));
        assert_eq!(reply, format!(":{rounds}\r\n"), "count{key}");
    }
}

/// Counts until the partitions have arrived on `sets` replica sets.
fn count_until_placed(cluster: &mut Cluster, rounds: &mut usize, sets: u64) {
    while number(cluster, "RING", "replica-sets") != sets || number(cluster, "RING", "moving-arcs") > 0 {
        count(cluster, rounds);
        cluster.world.advance(SECOND / 2);
        assert!(*rounds < 600, "{}", cluster.ask(0, "RING"));
    }
}

#[test]
fn upgraded_cluster_regroups_only_on_command_and_loses_no_update() {
    let mut cluster = Cluster::with_nodes(6, 7101, &[("upgrade-hold", "yes")]);
    let mut rounds = 0;
    count(&mut cluster, &mut rounds);
    let spread = number(&mut cluster, "RING", "replica-sets");
    assert!(spread > 10);
    cluster.world.advance(5 * SECOND);
    cluster.expect_ok(0, "RING FINALIZE");
    let preview = cluster.ask(0, "RING PLAN REGROUP");
    assert!(preview.contains(&format!("replica sets: {spread} -> 2")), "{preview}");
    let with_node = cluster.ask(0, "RING PLAN ADD regroup");
    assert!(with_node.contains("\r\nregroup\r\n"), "{with_node}");
    cluster.world.advance(15 * SECOND);
    assert_eq!(number(&mut cluster, "RING", "replica-sets"), spread);
    cluster.expect_ok(0, "RING REGROUP");
    count_until_placed(&mut cluster, &mut rounds, 2);
    assert_eq!(number(&mut cluster, "RING PLAN REGROUP", "moving-arcs"), 0);
    cluster.inject(Fault::Die(1, CrashKind::Kill));
    cluster.world.advance(5 * SECOND);
    (0..KEYS).for_each(|key| assert_eq!(cluster.get(0, &format!("count{key}")), Some(rounds.to_string())));
}

#[test]
fn one_node_leads_a_group_only_without_cluster_clients() {
    let (mut cluster, mut rounds) = (Cluster::with_nodes(6, 7103, &[("placement", "groups")]), 0);
    let leaders = |cluster: &mut Cluster| {
        BTreeSet::from_iter((0..60).map(|key| number(cluster, &format!("RING KEY count{key}"), "number")))
    };
    count(&mut cluster, &mut rounds);
    assert_eq!(leaders(&mut cluster).len(), 6);
    cluster.expect_ok(0, "RING CONFIG SET cluster-mode no");
    assert_eq!(leaders(&mut cluster).len(), 2);
    (0..6).for_each(|_| count(&mut cluster, &mut rounds));
    // A node forwards every update of a key that it does not lead.
    let forwarded = |cluster: &mut Cluster, node: usize| {
        let info = cluster.ask(node, "INFO all");
        info.lines().find_map(|line| line.strip_prefix("coordinated_forwarded:")?.parse::<usize>().ok()).unwrap()
    };
    let forwards_all = |node: &usize| {
        let before = forwarded(&mut cluster, *node);
        (0..30).for_each(|key| assert!(cluster.ask(*node, &format!("INCR other{key}")).starts_with(':')));
        forwarded(&mut cluster, *node) >= before + 30
    };
    assert_eq!((0..6).filter(forwards_all).count(), 4);
}

#[test]
fn joining_node_completes_a_group() {
    let (mut cluster, mut rounds) = (Cluster::with_nodes(5, 7102, &[("placement", "groups")]), 0);
    assert_eq!(number(&mut cluster, "RING", "replica-sets"), 4);
    count(&mut cluster, &mut rounds);
    cluster.join(0);
    cluster.world.advance(5 * SECOND);
    cluster.wait_for_all();
    count_until_placed(&mut cluster, &mut rounds, 2);
    count(&mut cluster, &mut rounds);
}
