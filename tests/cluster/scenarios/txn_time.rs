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
