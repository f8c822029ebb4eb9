//! Tests of how a busy cluster spreads transactions across partitions over several executors.

use crate::scenarios::anti_entropy::coordinator_counter;
use crate::scenarios::key_locks_cluster::{KEY_IN_FIRST_SLOT, MS, SECOND, find_key, incr_both, preference_list};
use crate::sim::cluster::Cluster;
use crate::sim::cluster_shape::SETTLE_TIME;
use crate::sim::faults::{Fault, node_name};
use crate::sim::machine::CrashKind;

const CLIENTS_PER_NODE: usize = 12;
/// Enough for every node to count as busy, and then to notice contention.
const WARM_UP_ROUNDS: usize = 7;

/// Returns the cluster, its nodes and the executor of the global log.
fn start(nodes: usize) -> (Cluster, Vec<usize>, usize) {
    let mut cluster = Cluster::with_nodes(nodes, 5430, &[]);
    cluster.world.advance(SETTLE_TIME);
    let global = preference_list(&mut cluster, KEY_IN_FIRST_SLOT)[0];
    (cluster, (0..nodes).collect(), global)
}

/// The hash tags keep each pair in two partitions.
fn independent(client: usize) -> String {
    incr_both(&format!("{{a}}{client}"), &format!("{{b}}{client}"))
}

/// Runs rounds of one transaction per client, and returns the nodes that have executed any.
fn run(cluster: &mut Cluster, nodes: &[usize], rounds: usize, command: impl Fn(usize) -> String) -> Vec<usize> {
    let before = Vec::from_iter(nodes.iter().map(|node| coordinator_counter(cluster, *node, "txn_batches")));
    for _ in 0..rounds {
        let clients = 0..nodes.len() * CLIENTS_PER_NODE;
        let sent = Vec::from_iter(clients.map(|client| cluster.send(nodes[client % nodes.len()], &command(client))));
        for pending in &sent {
            let reply = cluster.await_reply(pending).unwrap();
            assert!(reply.starts_with(':'), "{reply}");
        }
    }
    let counts = nodes.iter().copied().zip(before);
    let grown = counts.filter(|(node, before)| coordinator_counter(cluster, *node, "txn_batches") > *before);
    grown.map(|(node, _)| node).collect()
}

#[test]
fn independent_transactions_use_several_executors_and_survive_their_loss() {
    let (mut cluster, mut nodes, global) = start(5);
    assert_eq!(run(&mut cluster, &nodes, 1, independent), [global], "not busy yet");
    run(&mut cluster, &nodes, WARM_UP_ROUNDS, independent);
    let executors = run(&mut cluster, &nodes, 1, independent);
    assert!(executors.len() == 2 && !executors.contains(&global), "{executors:?}");

    cluster.inject(Fault::Die(executors[0], CrashKind::Kill));
    nodes.retain(|node| *node != executors[0]);
    run(&mut cluster, &nodes, 1, independent);
    assert_eq!(cluster.get(global, "{a}0"), Some((WARM_UP_ROUNDS + 3).to_string()));
    cluster.world.advance(2 * SECOND);
    assert_eq!(run(&mut cluster, &nodes, 1, independent), [global], "no longer busy");
}

fn lock_holders(cluster: &mut Cluster, node: usize) -> usize {
    cluster.world.with_coordinator(node_name(node), |coordinator| async move { coordinator.lock_holders() })
}

/// Two executors die in their batches. The second would have been the successor of the first.
#[test]
fn two_dead_executors_of_seven_nodes_leave_no_key_locked() {
    let (mut cluster, mut nodes, global) = start(7);
    let [_, dead @ ..] = preference_list(&mut cluster, KEY_IN_FIRST_SLOT);
    nodes.retain(|node| !dead.contains(node));
    let survives = |list: [usize; 3]| list.iter().all(|node| !dead.contains(node));
    let x = find_key(&mut cluster, survives);
    let leader = preference_list(&mut cluster, &x)[0];
    let y = find_key(&mut cluster, |list| survives(list) && list[0] != leader);
    let command = |client: usize| incr_both(&format!("{x}{client}"), &format!("{y}{client}"));
    run(&mut cluster, &nodes, WARM_UP_ROUNDS, command);
    assert!(dead.iter().all(|node| coordinator_counter(&mut cluster, *node, "txn_batches") > 0));

    // Slow messages make the batches last.
    for (executor, node) in dead.iter().flat_map(|executor| nodes.iter().map(move |node| (*executor, *node))) {
        cluster.inject(Fault::Delay(executor, node, 10));
    }
    let clients = 0..nodes.len() * CLIENTS_PER_NODE;
    let sent = Vec::from_iter(clients.map(|client| cluster.send(nodes[client % nodes.len()], &command(client))));
    cluster.world.advance(45 * MS);
    assert!(lock_holders(&mut cluster, leader) >= dead.len());
    for node in dead {
        cluster.inject(Fault::Die(node, CrashKind::Kill));
    }
    let count = WARM_UP_ROUNDS + 1;
    for (client, pending) in sent.iter().enumerate() {
        assert_eq!(cluster.await_reply(pending).unwrap(), format!(":{count}\r\n"));
        assert_eq!(cluster.get(global, &format!("{x}{client}")), Some(count.to_string()));
    }
    run(&mut cluster, &nodes, 1, command);
    cluster.world.advance(2 * SECOND);
    assert!(nodes.iter().all(|node| lock_holders(&mut cluster, *node) == 0));
}

#[test]
fn contended_transactions_return_to_the_global_log() {
    let (mut cluster, nodes, global) = start(5);
    run(&mut cluster, &nodes, 2 * WARM_UP_ROUNDS, |_| independent(0));
    assert!(run(&mut cluster, &nodes, 1, |_| independent(0)).contains(&global));
    let count = (2 * WARM_UP_ROUNDS + 1) * nodes.len() * CLIENTS_PER_NODE;
    assert_eq!(cluster.get(global, "{b}0"), Some(count.to_string()));
}

#[test]
fn three_nodes_keep_one_executor() {
    let (mut cluster, nodes, global) = start(3);
    assert_eq!(run(&mut cluster, &nodes, WARM_UP_ROUNDS, independent), [global]);
}
