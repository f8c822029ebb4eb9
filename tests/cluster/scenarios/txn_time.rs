//! Tests of the time at which a transaction runs, and of keys that differ from one attempt to the next.

use crate::scenarios::key_locks_cluster::{LockCluster, MS, SECOND};
use crate::sim::faults::Fault;
use crate::sim::trio::Trio;

fn delay_all_links(trio: &mut Trio, ms: u64) {
    [(0, 1), (0, 2), (1, 2)].into_iter().for_each(|(one, other)| trio.inject(Fault::Delay(one, other, ms)));
}

/// Locking or reading the keys takes longer than the TTL.
#[test]
fn no_key_expires_inside_a_transaction() {
    let mut trio = Trio::found(5201);
    delay_all_links(&mut trio, 30);
    for (key, other) in [("a", "a"), ("{b}1", "{b}2"), ("c", "d")] {
        let reply = trio.ask(0, &format!("MULTI\nGET {other}\nSET {key} 0 PX 10 NX\nINCR {key}\nPTTL {key}\nEXEC"));
        assert!(reply.ends_with("+OK\r\n:1\r\n:10\r\n"), "{key}: {reply}");
    }
}

/// The transaction waits for longer than the allowed clock skew.
#[test]
fn queued_transaction_does_not_bring_back_an_expired_key() {
    let mut test = LockCluster::found(&[]);
    let (executor, leader) = (test.log[0], test.replicas[0]);
    let key = format!("{}short", test.x);
    test.cluster.expect_ok(leader, &format!("SET {key} v PX 300"));
    let first = test.run_until_commit(executor, &test.incr_both());
    let queued = test.cluster.send(executor, &format!("MULTI\nGET {}\nPERSIST {key}\nEXEC", test.y));
    test.advance(SECOND);
    assert_eq!(test.cluster.get(leader, &key), None);
    test.heal();
    assert_eq!(test.reply(&first), ":2\r\n");
    let reply = test.reply(&queued);
    assert!(reply.ends_with(":0\r\n"), "{reply}");
    assert_eq!(test.cluster.get(leader, &key), None);
}

#[test]
fn update_that_has_waited_does_not_bring_back_an_expired_key() {
    let mut test = LockCluster::found(&[]);
    let (executor, leader) = (test.log[0], test.replicas[0]);
    let key = format!("{}short", test.x);
    test.cluster.expect_ok(leader, &format!("SET {key} v PX 300"));
    drop(test.run_until_commit(executor, &test.incr_both()));
    let waiting = test.cluster.send(leader, &format!("INCR {}\nPERSIST {key}", test.x));
    test.advance(900 * MS);
    assert_eq!(test.cluster.get(leader, &key), None);
    test.heal();
    assert_eq!(test.reply(&waiting), ":3\r\n:0\r\n");
}

/// The script follows a chain of keys, one per round trip, for longer than purge rounds lag the clock. It then writes to many
/// partitions while purge rounds run.
#[test]
fn fence_rejects_no_write_of_a_script_that_arrived_long_ago() {
    const LINKS: usize = 60;
    const KEYS: usize = 400;
    let mut test = LockCluster::found(&[("purge-interval", "1s"), ("request-timeout", "5s")]);
    let (executor, x) = (test.log[0], test.x.clone());
    let chain: Vec<String> = (0..LINKS).map(|link| format!("{x}{link} {x}{}", link + 1)).collect();
    test.cluster.expect_ok(executor, &format!("MSET {}", chain.join(" ")));
    let increment =
        format!("local sum = 0 for i = 1, {KEYS} do sum = sum + redis.call('incr', 'k' .. i) end return sum");
    assert_eq!(test.cluster.ask(executor, &format!("EVAL \"{increment}\" 0")), format!(":{KEYS}\r\n"));
    for node in test.cluster.nodes() {
        (0..node).for_each(|other| test.cluster.inject(Fault::Delay(node, other, 100)));
    }
    let follow = format!("local key = KEYS[1] for i = 1, {LINKS} do key = redis.call('get', key) end");
    // The client gives up before the reply.
    drop(test.cluster.send(executor, &format!("EVAL \"{follow} {increment}\" 2 {x}0 {}", test.y)));
    test.advance(11 * SECOND);
    let leader = test.replicas[0];
    assert!(test.has_locks(leader));
    test.wait_until(SECOND / 2, |test| !test.has_locks(leader));
    test.advance(SECOND);
    test.heal();
    assert_eq!(test.cluster.ask(executor, &format!("EVAL \"{increment}\" 0")), format!(":{}\r\n", 3 * KEYS));
}
