//! Tests of what a locked key does to other commands, and of the results that an executor computes for its leader.

use crate::scenarios::key_locks_cluster::{LockCluster, MS, SECOND, STEP, find_key, incr_both};
use crate::sim::client::PendingReply;
use crate::sim::faults::{Fault, node_name};
use crate::sim::machine::CrashKind;

/// The latency of a slow link, which leaves time to lock a key between two rounds of a command.
const LATENCY_MS: u32 = 50;

fn slow(one: usize, other: usize) -> Fault {
    Fault::Delay(one, other, LATENCY_MS.into())
}

/// Replica c has no lock, so its answer and that of one lock holder would be a majority for the old value.
#[test]
fn read_of_a_locked_key_waits_for_the_release() {
    let mut test = LockCluster::found(&[]);
    let (log, [a, b, c]) = (test.log, test.replicas);
    test.between(&log, &[c], Fault::Hold);
    assert_eq!(test.commit_without_release(&test.incr_both(), &[a, b]), ":2\r\n");
    let reads = [a, c].map(|node| test.cluster.send(node, &format!("GET {}", test.x)));
    reads.iter().for_each(|read| test.assert_waits(read));
    test.heal();
    assert_eq!(reads.map(|read| test.reply(&read)), ["$1\r\n2\r\n"; 2]);
}

/// The transaction creates its keys, and no replica has them before the release.
#[test]
fn counting_keys_waits_for_the_release() {
    let mut test = LockCluster::found(&[]);
    let (other, replicas) = (test.other, test.replicas);
    let txn = incr_both(&format!("{}new", test.x), &format!("{}new", test.y));
    assert_eq!(test.commit_without_release(&txn, &replicas), ":1\r\n");
    let counts = [replicas[0], other].map(|node| test.cluster.send(node, "DBSIZE"));
    test.advance(STEP);
    test.heal();
    assert_eq!(counts.map(|count| test.reply(&count)), [":4\r\n"; 2]);
}

/// A replica cannot tell that the transaction has not committed yet.
#[test]
fn listing_keys_waits_for_the_release() {
    let mut test = LockCluster::found(&[]);
    let txn = incr_both(&format!("{}new", test.x), &format!("{}new", test.y));
    let txn = test.run_until_commit(test.log[0], &txn);
    let keys = test.cluster.send(test.replicas[0], "KEYS *");
    test.assert_waits(&keys);
    test.heal();
    assert_eq!(test.reply(&txn), ":1\r\n");
    assert!(test.reply(&keys).starts_with("*4\r\n"));
}

/// Starts `SET x 100` on c. Returns when it has queried a and b and has its timestamp, but has not reached them yet.
fn set_after_query(test: &mut LockCluster) -> PendingReply {
    let (log, [a, b, c]) = (test.log, test.replicas);
    test.between(&log, &[c], Fault::Hold);
    test.between(&[c], &[a, b], slow);
    let set = test.cluster.send(c, &format!("SET {} 100", test.x));
    test.advance((2 * LATENCY_MS + 20) * MS);
    assert_eq!(test.cluster.local_get(c, &test.x).as_deref(), Some("100"));
    set
}

#[test]
fn write_of_a_locked_key_is_stored_but_not_acknowledged() {
    let mut test = LockCluster::found(&[]);
    let set = set_after_query(&mut test);
    let txn = test.run_until_commit(test.log[0], &incr_both(&test.y, &test.x));
    test.assert_waits(&set);
    assert_eq!(test.cluster.local_get(test.replicas[0], &test.x).as_deref(), Some("100"));
    test.heal();
    assert_eq!([txn, set].map(|pending| test.reply(&pending)), [":2\r\n", "+OK\r\n"]);
}

#[test]
fn transaction_hides_no_write_that_it_has_not_seen() {
    let mut test = LockCluster::found(&[]);
    let set = set_after_query(&mut test);
    assert_eq!(test.cluster.ask(test.log[0], &incr_both(&test.y, &test.x)), ":2\r\n");
    assert_eq!(test.reply(&set), "+OK\r\n");
    assert_eq!(test.read_both(test.replicas[0]), [Some(100), Some(2)]);
}

/// The key is locked after the replicas have answered the leader's read, and before those answers arrive.
#[test]
fn leader_computes_nothing_from_a_locked_key() {
    let mut test = LockCluster::found(&[]);
    let [a, b, c] = test.replicas;
    test.between(&[a], &[b, c], slow);
    let incr = test.cluster.send(a, &format!("INCR {}", test.x));
    test.advance((LATENCY_MS + 20) * MS);
    let txn = test.run_until_commit(test.log[0], &incr_both(&test.y, &test.x));
    test.assert_waits(&incr);
    test.heal();
    assert_eq!([txn, incr].map(|pending| test.reply(&pending)), [":2\r\n", ":3\r\n"]);
}

#[test]
fn lock_survives_a_power_loss() {
    let mut test = LockCluster::found(&[]);
    let (log, [a, b, c], x) = (test.log, test.replicas, test.x.clone());
    test.between(&log, &[c], Fault::Hold);
    assert_eq!(test.commit_without_release(&test.incr_both(), &[a, b]), ":2\r\n");
    test.cluster.inject(Fault::Die(b, CrashKind::Power));
    test.cluster.inject(Fault::Start(b));
    test.wait_until(STEP, |test| test.cluster.try_ask(b, "PING").is_some());
    test.cluster.retry_until_ok(c, "ALL", &format!("GET {x}unlocked"));
    let read = test.cluster.send(c, &format!("GET {x}"));
    test.assert_waits(&read);
    test.heal();
    assert_eq!(test.read_both(c), [Some(2); 2]);
}

#[test]
fn lock_is_granted_only_after_its_fsync() {
    let mut test = LockCluster::found(&[]);
    let leader = node_name(test.replicas[0]);
    test.cluster.world.slow_down(leader, SECOND / 2);
    test.advance(STEP);
    let txn = test.cluster.send(test.log[0], &test.incr_both());
    test.assert_waits(&txn);
    test.cluster.world.slow_down(leader, MS);
    assert_eq!(test.reply(&txn), ":2\r\n");
}

#[test]
fn late_release_of_a_deposed_executor_unlocks_nothing() {
    let mut test = LockCluster::found(&[]);
    let ([old, new, third], replicas) = (test.log, test.replicas);
    assert_eq!(test.commit_without_release(&test.incr_both(), &replicas), ":2\r\n");
    test.between(&[old], &[new, third], Fault::Hold);
    test.between(&[new, third], &replicas, Fault::Release);
    assert_eq!(test.cluster.ask(new, &test.incr_both()), ":3\r\n");
    let txn = test.run_until_commit(new, &test.incr_both());
    test.between(&[new, third], &replicas, Fault::Hold);
    test.cluster.inject(Fault::Release(new, third));
    assert_eq!(test.reply(&txn), ":4\r\n");
    test.between(&[old], &replicas, Fault::Release);
    let read = test.cluster.send(replicas[0], &format!("GET {}", test.x));
    test.assert_waits(&read);
    test.heal();
    assert_eq!(test.read_both(replicas[0]), [Some(4); 2]);
}

#[test]
fn key_is_granted_to_one_log_at_a_time() {
    let mut test = LockCluster::found(&[]);
    let (leader, x) = (test.replicas[0], test.x.clone());
    let global = test.run_until_commit(test.log[0], &incr_both(&test.y, &x));
    let in_partition = test.cluster.send(leader, &incr_both(&format!("{x}other"), &x));
    test.advance(STEP);
    test.heal();
    assert_eq!([global, in_partition].map(|pending| test.reply(&pending)), [":2\r\n", ":3\r\n"]);
}

#[test]
fn result_of_a_deposed_leader_does_not_hide_a_transaction() {
    let mut test = LockCluster::found(&[]);
    let ([a, b, c], x) = (test.replicas, test.x.clone());
    // Each restart raises the leader's ballot, until it is greater than the executor's own.
    for _ in 0..2 {
        test.kill(a);
        test.cluster.inject(Fault::Start(a));
        test.cluster.wait_for_all();
        test.advance(SECOND / 2);
        test.cluster.retry_until_ok(a, "QUORUM", &format!("INCR {x}other"));
    }
    test.between(&[a], &[b, c], slow);
    drop(test.cluster.send(a, &format!("INCRBY {x} 100")));
    test.advance((2 * LATENCY_MS + 20) * MS);
    test.cluster.isolate(a);
    assert_eq!(test.cluster.local_get(a, &x).as_deref(), Some("101"));
    test.kill(a);
    assert_eq!(test.cluster.ask(test.log[0], &incr_both(&test.y, &x)), ":2\r\n");
    test.heal();
    test.cluster.inject(Fault::Start(a));
    test.cluster.wait_for_all();
    assert_eq!(test.cluster.retry_until_ok(a, "ALL", &format!("GET {x}")), "$1\r\n2\r\n");
}

#[test]
fn value_that_a_transaction_has_read_survives_its_only_replica() {
    let mut test = LockCluster::found(&[]);
    let ([a, b, c], x) = (test.replicas, test.x.clone());
    test.between(&[a], &[b, c], Fault::Hold);
    assert_eq!(test.cluster.ask_at(a, "ONE", &format!("SET {x} 7")), "+OK\r\n");
    let reply =
        test.cluster.ask(test.log[0], &format!("EVAL \"return redis.call('mget', unpack(KEYS))\" 2 {x} {}", test.y));
    assert!(reply.ends_with("*2\r\n$1\r\n7\r\n$1\r\n1\r\n"), "{reply}");
    test.kill(a);
    assert_eq!(test.read(b, &x), Some(7));
}

#[test]
fn write_at_one_waits_for_a_lock_only_on_the_executor() {
    let mut test = LockCluster::found(&[]);
    let [executor, second, third] = test.log;
    let key =
        find_key(&mut test.cluster, |list| list[0] == executor && !list.contains(&second) && !list.contains(&third));
    let txn = incr_both(&key, &test.x);
    assert_eq!(test.cluster.ask(executor, &txn), ":2\r\n");
    let txn = test.run_until_commit(executor, &txn);
    let own = test.cluster.send_at_level(executor, "ONE", &format!("SET {key} 100"));
    test.assert_waits(&own);
    assert_eq!(test.cluster.ask_at(test.replicas[0], "ONE", &format!("SET {} 100", test.x)), "+OK\r\n");
    test.heal();
    assert_eq!([txn, own].map(|pending| test.reply(&pending)), [":3\r\n", "+OK\r\n+OK\r\n"]);
    assert_eq!([key, test.x.clone()].map(|key| test.read(executor, &key)), [Some(100); 2]);
}

/// Keys keep arriving under the lock of the database. Writes at ONE do that without having to query before the lock.
#[test]
fn listings_and_reads_of_a_transaction_agree_about_concurrent_writes() {
    let mut test = LockCluster::found(&[]);
    let (executor, replicas, x) = (test.log[0], test.replicas, test.x.clone());
    test.between(&[executor], &replicas, |one, other| Fault::Delay(one, other, 10));
    let script = "local first, second = redis.call('keys', '*new*'), redis.call('keys', '*ne*') \
                  return {#second - #first, redis.call('exists', 'absent', unpack(first)) - #first}";
    let txn = test.cluster.send(executor, &format!("EVAL \"{script}\" 0"));
    for key in (0..200).take_while(|_| !txn.is_finished()) {
        drop(test.cluster.send_at_level(replicas[0], "ONE", &format!("SET {x}new{key} v")));
        test.advance(5 * MS);
    }
    assert_eq!(test.reply(&txn), "*2\r\n:0\r\n:0\r\n");
}

#[test]
fn count_and_listing_of_a_transaction_agree_about_concurrent_writes() {
    let mut test = LockCluster::found(&[]);
    let (executor, replicas, x) = (test.log[0], test.replicas, test.x.clone());
    test.between(&[executor], &replicas, |one, other| Fault::Delay(one, other, 10));
    let txn = test.cluster.send(executor, "EVAL \"return redis.call('dbsize') - #redis.call('keys', '*')\" 0");
    for key in (0..200).take_while(|_| !txn.is_finished()) {
        drop(test.cluster.send_at_level(replicas[0], "ONE", &format!("SET {x}new{key} v")));
        test.advance(5 * MS);
    }
    assert_eq!(test.reply(&txn), ":0\r\n");
}

/// The value is on a and c, and its delete only on a. The transaction lists a and b, neither of which has a value.
#[test]
fn listing_of_a_transaction_completes_a_partial_delete() {
    let mut test = LockCluster::found(&[]);
    let (executor, [a, b, c], key) = (test.log[0], test.replicas, format!("{}new", test.x));
    test.between(&[b], &[a, c], Fault::Cut);
    test.cluster.expect_ok(a, &format!("SET {key} v"));
    test.between(&[c], &[a, executor], Fault::Cut);
    assert_eq!(test.cluster.ask_at(a, "ONE", &format!("DEL {key}")), ":1\r\n");
    test.advance(SECOND);
    assert_eq!(test.cluster.ask(executor, "EVAL \"return #redis.call('keys', '*new')\" 0"), ":0\r\n");
    assert_eq!(test.cluster.local_get(c, &key).as_deref(), Some("v"));
    test.kill(a);
    test.heal();
    assert_eq!(test.cluster.retry_until_ok(c, "QUORUM", &format!("EXISTS {key}")), ":0\r\n");
}

/// Only c stores the write when the transaction reads, and c is the last to answer.
#[test]
fn transaction_sees_the_writes_that_it_flushes() {
    let mut test = LockCluster::found(&[]);
    let (executor, [a, b, c], x) = (test.log[0], test.replicas, test.x.clone());
    test.cluster.expect_ok(executor, "FLUSHDB");
    test.between(&[c], &[a, b], |one, other| Fault::Delay(one, other, 200));
    test.cluster.inject(Fault::Delay(executor, c, 5));
    for (read, seen) in [(&*format!("GET {x}"), "100"), ("KEYS *", &x), ("DBSIZE", ":1")] {
        test.advance(SECOND);
        let set = test.cluster.send(c, &format!("SET {x} 100"));
        test.wait_until(5 * MS, |test| test.cluster.local_get(c, &x).is_some());
        let replies = test.cluster.ask(executor, &format!("MULTI\n{read}\nFLUSHDB\nEXEC"));
        assert_eq!((&*test.reply(&set), test.read(a, &x)), ("+OK\r\n", None), "{read}");
        assert!(replies.ends_with(&format!("{seen}\r\n+OK\r\n")), "{read}: {replies}");
    }
}

#[test]
fn flushed_write_that_the_transaction_could_not_see_is_not_acknowledged() {
    flush_unseen_write(LockCluster::found(&[]));
}

#[test]
fn raised_timeout_acknowledges_no_flushed_write_that_the_transaction_could_not_see() {
    let mut test = LockCluster::found(&[]);
    test.cluster.expect_ok(test.replicas[2], "CONFIG SET request-timeout 5s");
    flush_unseen_write(test);
}

fn flush_unseen_write(mut test: LockCluster) {
    let (log, [a, b, c], x) = (test.log, test.replicas, test.x.clone());
    test.between(&log[..1], &[c], Fault::Hold);
    test.between(&[c], &[a, b], |one, other| Fault::Delay(one, other, 200));
    test.advance(5 * SECOND);
    let set = test.cluster.send(c, &format!("SET {x} 100"));
    test.wait_until(5 * MS, |test| test.cluster.local_get(c, &x).as_deref() == Some("100"));
    let replies = test.cluster.ask(log[1], &format!("MULTI\nGET {x}\nFLUSHDB\nEXEC"));
    assert!(replies.ends_with("$1\r\n1\r\n+OK\r\n"), "{replies}");
    let reply = test.reply(&set);
    assert!(reply.starts_with("-TIMEOUT"), "{reply}");
}

#[test]
fn transaction_reads_and_flushes_although_a_replica_has_a_slow_disk() {
    let mut test = LockCluster::found(&[]);
    let (log, [.., c], x) = (test.log, test.replicas, test.x.clone());
    test.cluster.world.slow_down(node_name(c), 20 * SECOND);
    let begun = test.cluster.world.elapsed();
    let replies = test.cluster.ask(log[1], &format!("MULTI\nGET {x}\nFLUSHDB\nEXEC"));
    assert!(replies.ends_with("$1\r\n1\r\n+OK\r\n"), "{replies}");
    let waited = test.cluster.world.elapsed() - begun;
    assert!(waited > SECOND, "it waits for the writes that it could not see");
    // Half a timeout for its grant, one for its writes, and one for it to adopt the flush.
    assert!(waited < 6 * SECOND, "it waits for the default timeout, not the highest: {waited:?}");
}
