//! Tests that a forwarded transaction is answered exactly once when its executor dies or hangs.

use std::time::Duration;

use crate::scenarios::anti_entropy::coordinator_counter;
use crate::scenarios::key_locks_cluster::{KEY_IN_FIRST_SLOT, MS, SECOND, incr_both, preference_list};
use crate::sim::cluster::{Cluster, Overrides};
use crate::sim::cluster_shape::SETTLE_TIME;
use crate::sim::faults::{Fault, node_name};
use crate::sim::machine::{CrashKind, PauseKind};
use crate::sim::net::ip;

pub(crate) const EXACTLY_ONCE: Overrides = &[("exactly-once-updates", "yes")];

/// Increments of one counter, sent through a node that stays up.
struct Counter {
    cluster: Cluster,
    executor: usize,
    origin: usize,
    command: String,
    count: usize,
}

impl Counter {
    fn new(nodes: usize, overrides: Overrides, led_key: &str, command: &str) -> Counter {
        let mut cluster = Cluster::with_nodes(nodes, 5360, overrides);
        cluster.world.advance(SETTLE_TIME);
        let [executor, _, origin] = preference_list(&mut cluster, led_key);
        Counter { cluster, executor, origin, command: command.to_owned(), count: 0 }
    }

    /// Injects `faults` while increments are at every stage, and checks that each gets its own number within `limit`.
    fn interrupt(&mut self, faults: &[Fault], limit: Duration) {
        let cluster = &mut self.cluster;
        self.count += 1;
        assert_eq!(cluster.ask(self.origin, &self.command), format!(":{}\r\n", self.count));
        // Replies are then in flight for longer than a batch takes.
        cluster.inject(Fault::Delay(self.origin, self.executor, 15));
        let mut calls = Vec::new();
        for _ in 0..30 + self.count % 7 {
            calls.push(cluster.send(self.origin, &self.command));
            cluster.world.advance(3 * MS);
        }
        cluster.inject(Fault::Hold(self.origin, self.executor));
        cluster.world.advance(40 * MS);
        faults.iter().for_each(|fault| cluster.inject(*fault));
        let begun = cluster.world.elapsed();
        let replies: Vec<String> = calls.iter().map(|call| cluster.await_reply(call).unwrap()).collect();
        assert!(cluster.world.elapsed() - begun < limit, "{:?}", cluster.world.elapsed() - begun);
        let mut numbers: Vec<usize> = replies.iter().map(|reply| reply[1..].trim_end().parse().expect(reply)).collect();
        numbers.sort_unstable();
        assert_eq!(numbers, Vec::from_iter(self.count + 1..=self.count + calls.len()));
        self.count += calls.len();
    }

    /// Delivers the attempts that were on their way, and checks that none of them runs.
    fn resume(&mut self, faults: &[Fault]) {
        faults.iter().for_each(|fault| self.cluster.inject(*fault));
        self.cluster.inject(Fault::Release(self.origin, self.executor));
        self.cluster.inject(Fault::Heal);
        self.cluster.world.advance(4 * SECOND);
        assert_eq!(self.cluster.get(self.origin, "n"), Some(self.count.to_string()));
    }

    fn survive_faults(mut self) {
        let executor = self.executor;
        self.interrupt(&[Fault::Pause(executor, PauseKind::Process)], 2 * SECOND);
        self.resume(&[Fault::GoOn(executor)]);
        self.interrupt(&[], 2 * SECOND);
        self.resume(&[]);
        self.interrupt(&[Fault::Die(executor, CrashKind::Kill)], SECOND);
        self.resume(&[Fault::Start(executor)]);
        let [lookups, replayed] =
            ["txn_lookups", "txn_replayed"].map(|name| coordinator_counter(&mut self.cluster, self.origin, name));
        assert!(0 < replayed && replayed < lookups, "{replayed} of {lookups} lost attempts had committed");
    }
}

#[test]
fn script_on_the_global_log_runs_once() {
    for nodes in [3, 5] {
        Counter::new(nodes, &[], KEY_IN_FIRST_SLOT, &incr_both("other", "n")).survive_faults();
    }
}

#[test]
fn script_on_one_key_runs_once() {
    Counter::new(5, &[], "n", "EVAL \"return redis.call('incr',KEYS[1])\" 1 n").survive_faults();
}

#[test]
fn update_runs_once_with_the_setting() {
    Counter::new(3, EXACTLY_ONCE, "n", "INCR n").survive_faults();
}

/// Interrupts the leader of `command` at each of its stages. `command` deletes [`KEY_IN_FIRST_SLOT`].
fn delete_once(nodes: usize, overrides: Overrides, command: &str, reply: &str) {
    let Counter { mut cluster, executor, origin, .. } = Counter::new(nodes, overrides, KEY_IN_FIRST_SLOT, command);
    let key = KEY_IN_FIRST_SLOT;
    cluster.expect_ok(origin, &format!("SET {key} v"));
    for delay_ms in [20, 50, 65, 110] {
        for (fault, recovery) in [
            (Fault::Pause(executor, PauseKind::Process), Fault::GoOn(executor)),
            (Fault::Die(executor, CrashKind::Kill), Fault::Start(executor)),
        ] {
            for other in (0..nodes).filter(|other| *other != executor) {
                cluster.inject(Fault::Delay(executor, other, 10));
            }
            let pending = cluster.send(origin, command);
            cluster.world.advance(delay_ms * MS);
            cluster.inject(fault);
            assert_eq!(cluster.await_reply(&pending).as_deref(), Some(reply), "{fault:?} after {delay_ms} ms");
            assert_eq!(cluster.get(origin, key), None);
            cluster.expect_ok(origin, &format!("SET {key} later"));
            cluster.inject(recovery);
            cluster.inject(Fault::Heal);
            cluster.world.advance(4 * SECOND);
            assert_eq!(cluster.get(origin, key).as_deref(), Some("later"), "{fault:?} after {delay_ms} ms");
        }
    }
}

#[test]
fn lone_delete_runs_once_with_the_setting() {
    delete_once(3, EXACTLY_ONCE, &format!("DEL {KEY_IN_FIRST_SLOT}"), ":1\r\n");
    delete_once(5, EXACTLY_ONCE, &format!("UNLINK {KEY_IN_FIRST_SLOT}"), ":1\r\n");
}

#[test]
fn lone_flush_runs_once() {
    delete_once(3, &[], "FLUSHALL", "+OK\r\n");
    delete_once(5, &[], "FLUSHDB", "+OK\r\n");
}

/// Sends eight increments in large batches, closes the connection at another stage of each, and returns the counter.
fn count_in_large_batches() -> Option<String> {
    let Counter { mut cluster, executor, origin, .. } = Counter::new(3, &[], KEY_IN_FIRST_SLOT, "");
    for key in ["large1", "large2"] {
        let large = cluster.send_long(origin, &format!("SET {key} {}", "x".repeat(550_000)));
        assert_eq!(cluster.await_reply(&large).as_deref(), Some("+OK\r\n"));
    }
    cluster.world.slow_down(node_name(executor), 20 * MS);
    for count in 1..=8 {
        let pending = cluster.send(origin, "MULTI\nEXISTS large1 large2\nINCR n\nEXEC");
        cluster.world.advance(count * 9 * MS);
        // If the origin noticed at once, its lookup would depose the executor before the commit.
        cluster.world.network.break_connections(ip(node_name(origin)), ip(node_name(executor)));
        cluster.world.advance(150 * MS);
        cluster.world.network.reset_broken();
        let reply = cluster.await_reply(&pending).unwrap();
        assert!(reply.contains("*2\r\n:2\r\n:"), "call {count}: {reply}");
        cluster.world.advance(2 * SECOND);
    }
    assert!(coordinator_counter(&mut cluster, origin, "txn_lookups") > 0);
    cluster.get(origin, "n")
}

/// A large batch finishes each attempt on the pool, where the work goes on when its request is dropped.
#[test]
fn transaction_in_a_large_batch_runs_once_if_its_connection_closes() {
    assert_eq!(count_in_large_batches().as_deref(), Some("8"));
    #[cfg(debug_assertions)]
    {
        use annulus_kv::planted::{Bug, plant};
        plant(Some(Bug::ReplyJoinsBatchLate));
        let with_bug = count_in_large_batches();
        plant(None);
        assert_ne!(with_bug.as_deref(), Some("8"), "no connection has closed at the critical stage");
    }
}
