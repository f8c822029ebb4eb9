//! Tests of how a busy cluster spreads transactions across partitions over several executors.

use annulus::storage::{ScanLimit, ScanRange};

use crate::scenarios::anti_entropy::coordinator_counter;
use crate::scenarios::key_locks_cluster::{
    KEY_IN_FIRST_SLOT, MS, SECOND, find_key, incr_both, preference_list, topology_of,
};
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
    cluster
        .world
        .with_coordinator(node_name(node), |coordinator| async move { coordinator.replica().locks().holders() })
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

/// How many auxiliary logs have an accepted entry on `node`. `locking/store/cells.rs` has the format.
fn stored_auxiliary_logs(cluster: &mut Cluster, node: usize) -> usize {
    cluster.world.with_coordinator(node_name(node), |coordinator| async move {
        let mut range = ScanRange { from: vec![0x40, 2], to: vec![0x41, 0] };
        let limit = ScanLimit { entries: 1024, bytes: 1 << 20 };
        let mut logs = 0;
        let mut add = |key: &[u8], value: &[u8]| logs += usize::from(key[3..] == [1] && value.len() > 1);
        while let Some(next) = coordinator.replica().engine().scan(&range, limit, &mut add).unwrap() {
            range.from = next;
        }
        logs
    })
}

fn voters_among(cluster: &mut Cluster, nodes: &[usize]) -> Vec<usize> {
    let topology = topology_of(cluster, nodes[0]);
    let is_voter = |node: &usize| topology.voters().contains(&topology.find_member(node_name(*node)).unwrap().number);
    nodes.iter().copied().filter(is_voter).collect()
}

#[test]
fn auxiliary_logs_follow_the_voters_when_their_executors_are_decommissioned() {
    let (mut cluster, mut nodes, global) = start(7);
    let mut executors = run(&mut cluster, &nodes, WARM_UP_ROUNDS, independent);
    executors.retain(|node| *node != global);
    let mut leaving = voters_among(&mut cluster, &executors);
    leaving.truncate(2);
    assert!(!leaving.is_empty(), "{executors:?}");
    nodes.retain(|node| !leaving.contains(node));

    // The removal overlaps the next round.
    let names = Vec::from_iter(leaving.iter().map(|node| node_name(*node)));
    let removal = cluster.send(global, &format!("RING REMOVE {}", names.join(" ")));
    run(&mut cluster, &nodes, 1, independent);
    assert_eq!(cluster.await_reply(&removal).unwrap(), "+OK\r\n");
    let mut rounds = WARM_UP_ROUNDS + 1;
    let end = cluster.world.elapsed() + 180 * SECOND;
    while names.iter().any(|name| cluster.world.events.count(name, "ended") == 0) {
        assert!(cluster.world.elapsed() < end, "they never leave:\n{}", cluster.world.events.text());
        run(&mut cluster, &nodes, 1, independent);
        rounds += 1;
        if topology_of(&mut cluster, global).global_log_move().is_none() {
            cluster.world.advance(SECOND / 2);
        }
    }

    // This outlasts the pause in spreading that conflicts may have caused.
    cluster.world.advance(6 * SECOND);
    assert_eq!(topology_of(&mut cluster, global).global_log_move(), None);
    assert!(nodes.iter().all(|node| lock_holders(&mut cluster, *node) == 0));
    for voter in voters_among(&mut cluster, &nodes) {
        assert_eq!(stored_auxiliary_logs(&mut cluster, voter), 6, "idle logs move too");
    }
    assert!(run(&mut cluster, &nodes, WARM_UP_ROUNDS, independent).len() > 1);
    for client in 0..nodes.len() * CLIENTS_PER_NODE {
        for key in [format!("{{a}}{client}"), format!("{{b}}{client}")] {
            assert_eq!(cluster.get(global, &key), Some((rounds + WARM_UP_ROUNDS).to_string()), "{key}");
        }
    }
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
