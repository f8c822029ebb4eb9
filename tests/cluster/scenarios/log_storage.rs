//! Tests of where transaction logs are stored: the global log on the voters, and large records in pieces.

use std::path::Path;
use std::sync::Arc;

use annulus::storage::{ScanLimit, ScanRange};
use annulus_base::types::Database;
use annulus_kv::ledger::Ledger;

use crate::scenarios::key_locks_cluster::{
    KEY_IN_FIRST_SLOT, LockCluster, MS, SECOND, find_key, incr_both, preference_list, topology_of,
};
use crate::sim::cluster::Cluster;
use crate::sim::cluster_shape::SETTLE_TIME;
use crate::sim::faults::{Fault, node_name};
use crate::sim::machine::CrashKind;

/// The bytes of all logs and locks that `node` stores.
fn logged_bytes(cluster: &mut Cluster, node: usize) -> usize {
    cluster.world.with_coordinator(node_name(node), |coordinator| async move {
        let mut range = ScanRange { from: vec![0, 0], to: vec![0x41, 0] };
        let limit = ScanLimit { entries: 1024, bytes: 1 << 20 };
        let mut bytes = 0;
        let mut add = |key: &[u8], value: &[u8]| bytes += if key[2] == Database::TXN_LOGS.0 { value.len() } else { 0 };
        while let Some(next) = coordinator.replica().engine().scan(&range, limit, &mut add).unwrap() {
            range.from = next;
        }
        bytes
    })
}

fn wal_bytes(cluster: &mut Cluster, node: usize) -> u64 {
    cluster.world.with_coordinator(node_name(node), |coordinator| async move { coordinator.replica().visible_lsn().0 })
}

#[track_caller]
fn wait_until(cluster: &mut Cluster, mut is_done: impl FnMut(&mut Cluster) -> bool) {
    let end = cluster.world.elapsed() + 180 * SECOND;
    while !is_done(cluster) {
        assert!(cluster.world.elapsed() < end, "it never happens:\n{}", cluster.world.events.text());
        cluster.world.advance(SECOND / 4);
    }
}

/// Only the third replica of partition 0 is left with the committed transaction.
#[test]
fn global_log_survives_two_of_seven_nodes() {
    let mut test = LockCluster::found(&[]);
    let (log, [a, b, c]) = (test.log, test.replicas);
    test.between(&log, &[c], Fault::Hold);
    assert_eq!(test.commit_without_release(&test.incr_both(), &[a, b]), ":2\r\n");
    for node in [log[0], log[1]] {
        test.cluster.isolate(node);
        test.kill(node);
    }
    test.heal();
    assert_eq!(test.read_both(a), [Some(2); 2]);
    assert_eq!(test.cluster.ask(a, &test.incr_both()), ":3\r\n");
    // Once the log has followed the new voters, it survives the next failure.
    test.wait_until(SECOND, |test| {
        let topology = topology_of(&mut test.cluster, a);
        log[..2].iter().all(|dead| !topology.stores_global_log(topology.find_member(node_name(*dead)).unwrap().number))
    });
    test.kill(log[2]);
    assert_eq!(test.cluster.ask(a, &test.incr_both()), ":4\r\n");
}

#[test]
fn all_voters_are_replaced_under_transactions() {
    let mut cluster = Cluster::with_nodes(3, 5340, &[]);
    let new = [(); 3].map(|()| cluster.join(0));
    cluster
        .world
        .advance_until(30 * SECOND, |events| new.iter().all(|node| events.count(node_name(*node), "serves") > 0));
    cluster.wait_for_all();
    cluster.leave(new[0], &[0, 1, 2]);
    let mut count = 0;
    wait_until(&mut cluster, |cluster| {
        let have_left = (0..3).all(|node| cluster.world.events.count(node_name(node), "ended") > 0);
        count += 1;
        assert_eq!(cluster.ask(new[count % 3], &incr_both("a", "b")), format!(":{count}\r\n"));
        have_left
    });
    assert_eq!(cluster.get(new[0], "a"), Some(count.to_string()));
    assert_eq!(topology_of(&mut cluster, new[0]).global_log_move(), None);
}

/// Three of five acceptors store a transaction. Two of them are down, and the third has forgotten it.
#[test]
fn restored_acceptor_does_not_complete_a_majority() {
    let mut test = LockCluster::found(&[]);
    let (log @ [executor, intact, restored], [a, b, c]) = (test.log, test.replicas);
    let snapshot = test.cluster.world.machine(node_name(restored)).copy_disk();
    Ledger::open(Arc::new(snapshot.clone()), Path::new("/data")).unwrap().mark_restored(1).unwrap();
    test.between(&log, &[c], Fault::Hold);
    assert_eq!(test.commit_without_release(&test.incr_both(), &[a, b]), ":2\r\n");
    for node in log {
        test.cluster.isolate(node);
        test.kill(node);
    }
    test.heal();
    test.cluster.world.machine(node_name(restored)).set_disk(snapshot);
    test.cluster.inject(Fault::Start(restored));
    test.advance(8 * SECOND);
    let reply = test.cluster.ask(a, &test.incr_both());
    assert!(reply.starts_with("-UNAVAILABLE") && reply.contains("RING UNQUARANTINE on "), "{reply}");
    assert!(test.has_locks(a));
    test.cluster.inject(Fault::Start(intact));
    test.wait_until(SECOND / 4, |test| !test.has_locks(a));
    assert_eq!(test.read_both(a), [Some(2); 2]);
    test.cluster.inject(Fault::Start(executor));
    test.wait_until(SECOND, |test| test.cluster.ask(restored, "INFO persistence").contains("data_setback:none"));
}

#[test]
fn dead_lock_holder_does_not_burden_the_global_log() {
    check_dead_lock_holder(true);
}

#[test]
fn dead_lock_holder_does_not_burden_the_log_of_a_partition() {
    check_dead_lock_holder(false);
}

/// The holder dies during a script that writes more than one part. The next executor delivers that, and all nodes free it.
fn check_dead_lock_holder(is_global: bool) {
    const VALUE_BYTES: usize = 700_000;
    let mut cluster = Cluster::with_nodes(3, 5341, &[]);
    cluster.world.advance(SETTLE_TIME);
    let [executor, holder, third] = preference_list(&mut cluster, KEY_IN_FIRST_SLOT);
    let x = format!("{{{KEY_IN_FIRST_SLOT}}}");
    let y = if is_global { find_key(&mut cluster, |list| list[0] == executor) } else { format!("{x}y") };
    // It is slow too, so that it uses the log of the large one.
    let small = incr_both(&format!("{x}n"), &format!("{y}n")).replacen('"', "\"for i = 1, 400000 do end ", 1);
    assert_eq!(cluster.ask(executor, &small), ":1\r\n");
    cluster.inject(Fault::Hold(executor, third));
    cluster.world.machine(node_name(executor)).cpu().set_script_time(300 * MS);
    let source = "for i = 1, 400000 do end \
                  for _, key in ipairs(KEYS) do redis.call('setrange', key, 0, string.rep('x', ARGV[1])) end";
    let large = cluster.send(executor, &format!("EVAL \"{source} return 1\" 2 {x} {y} {VALUE_BYTES}"));
    cluster.world.advance(150 * MS);
    cluster.inject(Fault::Die(holder, CrashKind::Kill));
    cluster.inject(Fault::Heal);
    assert_eq!(cluster.await_reply(&large).unwrap(), ":1\r\n");
    cluster.world.advance(SECOND);
    assert!(logged_bytes(&mut cluster, third) > 2 * VALUE_BYTES);

    let before = wal_bytes(&mut cluster, third);
    (2..12).for_each(|count| assert_eq!(cluster.ask(executor, &small), format!(":{count}\r\n")));
    let written = wal_bytes(&mut cluster, third) - before;
    assert!(written < 50_000, "{written}");

    cluster.inject(Fault::Die(executor, CrashKind::Kill));
    cluster.inject(Fault::Start(holder));
    wait_until(&mut cluster, |cluster| {
        cluster.try_ask(holder, "INFO cluster").is_some_and(|info| info.contains("cluster_lock_holders:0\r\n"))
    });
    assert_eq!(cluster.ask_at(holder, "ONE", &format!("STRLEN {y}")), format!(":{VALUE_BYTES}\r\n"));
    cluster.inject(Fault::Start(executor));
    cluster.wait_for_all();
    wait_until(&mut cluster, |cluster| (0..3).all(|node| logged_bytes(cluster, node) < 10_000));
}
