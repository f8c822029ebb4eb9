//! Tests of the transaction log: its commit, its recovery and the delivery of its records.

use crate::scenarios::key_locks_cluster::{LockCluster, MS, SECOND, STEP, incr_both};
use crate::sim::faults::{Fault, node_name};

/// Kills the executor when only its own copy of the log has a transaction on `x` and `y`.
fn kill_executor_before_commit(test: &mut LockCluster) {
    let log = test.log;
    test.between(&log[..1], &[test.replicas[2]], Fault::Hold);
    let txn = test.run_until_commit(log[0], &test.incr_both());
    assert!(!txn.is_finished());
    assert_eq!(test.cluster.local_get(test.replicas[0], &test.x).as_deref(), Some("1"), "a record has left");
    assert!(test.has_locks(test.replicas[0]));
    test.between(&log[..1], &[log[1], log[2], test.other, test.replicas[2]], Fault::Cut);
    test.kill(log[0]);
}

#[test]
fn transaction_that_no_majority_has_logged_changes_nothing() {
    let mut test = LockCluster::found(&[]);
    kill_executor_before_commit(&mut test);
    assert_eq!(test.read_both(test.replicas[0]), [Some(1); 2]);
}

#[test]
fn transaction_that_only_reads_waits_for_a_majority_of_the_log() {
    let mut test = LockCluster::found(&[]);
    let txn = test.run_until_commit(
        test.log[0],
        &format!("EVAL \"return redis.call('mget', unpack(KEYS))\" 2 {} {}", test.x, test.y),
    );
    test.assert_waits(&txn);
    test.heal();
    assert!(test.reply(&txn).ends_with("*2\r\n$1\r\n1\r\n$1\r\n1\r\n"));
}

/// The second executor runs no batch, so only its recovery writes the log.
#[test]
fn transaction_that_one_recovery_has_missed_is_not_found_by_the_next() {
    let mut test = LockCluster::found(&[]);
    let [first, second, _] = test.log;
    kill_executor_before_commit(&mut test);
    assert_eq!(test.read_both(test.replicas[0]), [Some(1); 2]);
    test.advance(SECOND / 2);
    test.kill(second);
    test.heal();
    test.cluster.inject(Fault::Start(first));
    test.advance(2 * SECOND);
    assert_eq!(test.cluster.ask(first, &test.incr_both()), ":2\r\n");
}

/// Four acceptors store the transaction, but too few acknowledgements arrive.
#[test]
fn executor_releases_nothing_after_a_failed_write_of_the_log() {
    let mut test = LockCluster::found(&[("request-timeout", "500ms")]);
    let ([executor, second, third], leader) = (test.log, test.replicas[0]);
    // Otherwise this acceptor could take over for the leader.
    test.between(&[executor, second, third], &[test.replicas[2]], Fault::Hold);
    let txn = test.run_until_commit(executor, &test.incr_both());
    for acceptor in [second, third, test.other] {
        test.cluster.inject(Fault::Release(executor, acceptor));
        test.cluster.world.hold_one_way(node_name(acceptor), node_name(executor));
    }
    let reply = test.reply(&txn);
    assert!(reply.starts_with("-TIMEOUT"), "{reply}");
    assert!(test.has_locks(leader));
    test.kill(executor);
    assert_eq!(test.read_both(leader), [Some(2); 2]);
}

/// The second candidate has stood in for the first, which takes over again with a script that locks the database.
#[test]
fn deposed_executor_learns_the_outcome_during_a_long_batch_of_its_successor() {
    let mut test = LockCluster::found(&[]);
    let [first, second, _] = test.log;
    test.between(&[first], &[second], Fault::Hold);
    assert_eq!(test.cluster.ask(second, &test.incr_both()), ":2\r\n");
    let txn = test.run_until_commit(second, &test.incr_both());
    test.cluster.world.machine(node_name(first)).cpu().set_script_time(1500 * MS);
    let script = test.cluster.send(first, "EVAL \"redis.call('dbsize') for i = 1, 400000 do end return 1\" 0");
    test.advance(SECOND / 2);
    test.cluster.inject(Fault::Release(first, second));
    test.advance(STEP);
    test.heal();
    assert_eq!([txn, script].map(|pending| test.reply(&pending)), [":3\r\n", ":1\r\n"]);
}

/// Replicas a and c store the record and a later batch rewrites the log, all while lock holder b hears nothing.
#[test]
fn lock_holder_gets_its_record_from_the_next_executor() {
    let mut test = LockCluster::found(&[]);
    let (log, [a, b, c], x) = (test.log, test.replicas, test.x.clone());
    test.between(&log, &[c], Fault::Hold);
    assert_eq!(test.commit_without_release(&test.incr_both(), &[b]), ":2\r\n");
    test.between(&log, &[c], Fault::Release);
    test.advance(STEP);
    assert_eq!([a, c].map(|node| test.cluster.local_get(node, &x).unwrap()), ["2"; 2]);
    assert_eq!(test.cluster.ask(log[0], &incr_both(&format!("{x}other"), &format!("{}other", test.y))), ":1\r\n");
    test.kill(log[0]);
    test.between(&log[1..], &[b], Fault::Release);
    test.wait_until(5 * MS, |test| !test.has_locks(b));
    assert_eq!(test.cluster.local_get(b, &x).as_deref(), Some("2"));
}

#[test]
fn committed_record_is_accepted_after_a_change_of_leader() {
    let mut test = LockCluster::found(&[]);
    let (log, [a, b, c]) = (test.log, test.replicas);
    assert_eq!(test.commit_without_release(&test.incr_both(), &[a, b, c]), ":2\r\n");
    test.kill(a);
    assert_eq!(test.cluster.retry_until_ok(b, "QUORUM", &format!("INCR {}other", test.x)), ":1\r\n");
    test.between(&log, &[b, c], Fault::Release);
    assert_eq!(test.read_both(b), [Some(2); 2]);
}

/// While they cannot reach each other, both nodes take themselves for the executor. Each script outlasts a takeover.
#[test]
fn two_executors_with_slow_scripts_stop_deposing_each_other() {
    let mut test = LockCluster::found(&[]);
    let [first, second, _] = test.log;
    test.between(&[first], &[second], Fault::Hold);
    test.advance(2 * SECOND);
    let source = "for i = 1, 400000 do end redis.call('incr', KEYS[1]) return redis.call('incr', KEYS[2])";
    let script = format!("EVAL \"{source}\" 2 {} {}", test.x, test.y);
    let calls = [first, second].map(|node| {
        test.cluster.world.machine(node_name(node)).cpu().set_script_time(300 * MS);
        let call = test.cluster.send(node, &script);
        test.advance(100 * MS);
        call
    });
    assert!(calls.iter().all(|call| !call.is_finished()));
    test.heal();
    let mut replies = calls.map(|call| test.reply(&call));
    replies.sort();
    assert_eq!(replies, [":2\r\n", ":3\r\n"]);
}
