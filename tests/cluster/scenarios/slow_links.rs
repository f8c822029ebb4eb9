//! Writes and transactions whose records take longer than the request timeout to cross a link.

use std::time::Duration;

use crate::scenarios::anti_entropy::coordinator_counter;
use crate::scenarios::key_locks_cluster::{
    KEY_IN_FIRST_SLOT, MS, SECOND, find_key, incr_both, is_moving_to, preference_list,
};
use crate::sim::client::PendingReply;
use crate::sim::cluster::Cluster;
use crate::sim::cluster_shape::SETTLE_TIME;
use crate::sim::faults::{Fault, node_name};
use crate::sim::machine::CrashKind;
use crate::sim::net::ip;

const MB: usize = 1_000_000;
const KEYS: usize = 12;

/// Three nodes, of which one is down, so that the executor needs `holder` for its log and for its locks.
struct SlowLink {
    cluster: Cluster,
    executor: usize,
    holder: usize,
    /// Two hash tags of partitions that the executor leads. They are equal to use the log of that partition.
    tags: [String; 2],
    sent_before: usize,
}

impl SlowLink {
    fn found(is_global: bool, bytes_per_second: usize) -> SlowLink {
        let mut cluster = Cluster::with_nodes(3, 6802, &[("memtable-bytes", "64MB")]);
        cluster.world.advance(SETTLE_TIME);
        let [executor, holder, third] = preference_list(&mut cluster, KEY_IN_FIRST_SLOT);
        let first = format!("{{{KEY_IN_FIRST_SLOT}}}");
        let second = if is_global { find_key(&mut cluster, |list| list[0] == executor) } else { first.clone() };
        cluster.inject(Fault::Die(third, CrashKind::Kill));
        cluster.world.advance(2 * SECOND);
        let mut test = SlowLink { cluster, executor, holder, tags: [first, second], sent_before: 0 };
        assert_eq!(test.ask_small(), ":1\r\n");
        test.cluster.world.network.limit_bandwidth(bytes_per_second as u32);
        test.sent_before = test.cluster.world.network.sent_bytes();
        test
    }

    fn key(&self, index: usize) -> String {
        format!("{}large{index}", self.tags[index % 2])
    }

    fn send_large(&mut self, count: usize, bytes: usize) -> PendingReply {
        let keys = Vec::from_iter((0..count).map(|index| self.key(index))).join(" ");
        let source = "for _, key in ipairs(KEYS) do redis.call('set', key, string.rep('x', ARGV[1])) end return 1";
        self.cluster.send(self.executor, &format!("EVAL \"{source}\" {count} {keys} {bytes}"))
    }

    /// Runs a small transaction in the same log.
    fn ask_small(&mut self) -> String {
        let [first, second] = &self.tags;
        let pending = self.cluster.send(self.executor, &incr_both(&format!("{first}a"), &format!("{second}b")));
        self.reply(&pending)
    }

    fn sent_bytes(&self) -> usize {
        self.cluster.world.network.sent_bytes() - self.sent_before
    }

    #[track_caller]
    fn wait_until(&mut self, is_done: impl Fn(&SlowLink) -> bool) {
        let end = self.cluster.world.elapsed() + Duration::from_secs(60);
        while !is_done(self) {
            assert!(self.cluster.world.elapsed() < end, "it never happens; {} bytes were sent", self.sent_bytes());
            self.cluster.world.advance(10 * MS);
        }
    }

    #[track_caller]
    fn reply(&mut self, pending: &PendingReply) -> String {
        self.wait_until(|_| pending.is_finished());
        self.cluster.await_reply(pending).unwrap()
    }

    /// Asserts that the log works, that the holder has all records, and that at most `max_bytes` were sent for that.
    #[track_caller]
    fn assert_delivered(&mut self, count: usize, bytes: usize, max_bytes: usize) {
        assert_eq!(self.ask_small(), ":2\r\n");
        for index in 0..count {
            let command = format!("STRLEN {}", self.key(index));
            assert_eq!(self.cluster.ask_at(self.holder, "ONE", &command), format!(":{bytes}\r\n"));
        }
        assert!(self.sent_bytes() < max_bytes, "{} bytes were sent", self.sent_bytes());
    }
}

/// The records cross it once for the log and once for the release.
#[test]
fn large_transaction_crosses_a_slow_link_once() {
    for is_global in [true, false] {
        let mut test = SlowLink::found(is_global, 4 * MB);
        let large = test.send_large(KEYS, MB);
        assert_eq!(test.reply(&large), ":1\r\n");
        test.assert_delivered(KEYS, MB, (2 * KEYS + 1) * MB);
    }
}

/// So does a part of the log. The client waits for eight seconds.
#[test]
fn record_that_outlasts_the_timeout_is_sent_once() {
    for is_global in [true, false] {
        let mut test = SlowLink::found(is_global, MB * 2 / 5);
        let large = test.send_large(2, MB * 3 / 5);
        assert_eq!(test.reply(&large), ":1\r\n");
        test.assert_delivered(2, MB * 3 / 5, 3 * MB);
    }
}

/// The value crosses a link three times: from the client, for the SET, and for the EXPIRE, which the holder forwards.
#[test]
fn plain_write_that_outlasts_the_timeout_is_sent_once() {
    let mut test = SlowLink::found(false, MB / 5);
    let set = format!("SET {} {}", test.key(0), "x".repeat(MB * 3 / 5));
    let pending = test.cluster.send_long(test.executor, &set);
    assert_eq!(test.reply(&pending), "+OK\r\n");
    let pending = test.cluster.send(test.holder, &format!("EXPIRE {} 1000", test.key(0)));
    assert_eq!(test.reply(&pending), ":1\r\n");
    test.assert_delivered(1, MB * 3 / 5, 2 * MB);
}

#[test]
fn slow_write_does_not_count_a_replica_that_has_restarted() {
    for restarts in [false, true] {
        let mut cluster = Cluster::with_nodes(3, 6803, &[("memtable-bytes", "64MB"), ("write-consistency", "ALL")]);
        cluster.world.advance(SETTLE_TIME);
        // The request arrives before the links slow down, because the client waits for eight seconds only.
        [1, 2].into_iter().for_each(|other| cluster.inject(Fault::Delay(0, other, 60)));
        let pending = cluster.send_long(0, &format!("SET page {}", "x".repeat(MB * 3 / 5)));
        cluster.world.advance(100 * MS);
        cluster.world.network.limit_bandwidth(MB as u32 / 10);
        let await_copy = |cluster: &mut Cluster, node| {
            while cluster.ask_at(node, "ONE", "EXISTS page") != ":1\r\n" {
                assert!(!pending.is_finished(), "{:?}", cluster.await_reply(&pending));
                cluster.world.advance(20 * MS);
            }
        };
        await_copy(&mut cluster, 0);
        cluster.world.advance(5400 * MS);
        cluster.inject(Fault::Hold(0, 2));
        await_copy(&mut cluster, 1);
        cluster.world.advance(100 * MS);
        if restarts {
            cluster.inject(Fault::Die(1, CrashKind::Kill));
            cluster.inject(Fault::Start(1));
        }
        cluster.world.advance(200 * MS);
        cluster.inject(Fault::Release(0, 2));
        let reply = cluster.await_reply(&pending).unwrap();
        assert!(reply.starts_with(if restarts { "-TIMEOUT" } else { "+OK" }), "{reply}");
    }
}

/// It may have discarded the first copy for an image.
#[test]
fn slow_write_is_sent_again_to_a_pending_replica() {
    let mut cluster = Cluster::with_nodes(3, 6804, &[("memtable-bytes", "64MB"), ("write-consistency", "ALL")]);
    cluster.world.advance(SETTLE_TIME);
    let new = cluster.join(0);
    // The move cannot end without these links.
    [1, 2].into_iter().for_each(|other| cluster.inject(Fault::Hold(new, other)));
    while cluster.ask(0, "RING").contains("moving-arcs\r\n:0\r") {
        cluster.world.advance(100 * MS);
    }
    cluster.world.advance(SECOND);
    let key = ["a", "b", "c", "d"].into_iter().find(|key| is_moving_to(&mut cluster, new, key)).unwrap();
    [1, 2, new].into_iter().for_each(|other| cluster.inject(Fault::Delay(0, other, 60)));
    let pending = cluster.send_long(0, &format!("SET {key} {}", "x".repeat(MB * 3 / 5)));
    cluster.world.advance(100 * MS);
    cluster.world.network.limit_bandwidth(MB as u32 / 10);
    cluster.world.advance(5400 * MS);
    cluster.inject(Fault::Hold(0, 2));
    cluster.world.network.limit_bandwidth(100 * MB as u32);
    cluster.world.advance(600 * MS);
    assert!(!pending.is_finished());
    let sent_before = cluster.world.network.sent_bytes();
    cluster.inject(Fault::Release(0, 2));
    assert_eq!(cluster.await_reply(&pending).unwrap(), "+OK\r\n");
    assert!(cluster.world.network.sent_bytes() > sent_before + MB * 3 / 5);
}

#[test]
fn delivery_continues_where_its_connection_broke() {
    let mut test = SlowLink::found(true, 3 * MB);
    let large = test.send_large(KEYS, MB);
    test.wait_until(|test| test.sent_bytes() > (KEYS + 10) * MB);
    let network = &test.cluster.world.network;
    network.break_connections(ip(node_name(test.executor)), ip(node_name(test.holder)));
    network.reset_broken();
    assert_eq!(test.reply(&large), ":1\r\n");
    // The rest, and the page that was lost, need about two seconds.
    test.cluster.world.advance(3 * SECOND);
    test.assert_delivered(KEYS, MB, (2 * KEYS + 4) * MB);
}

#[test]
fn next_executor_delivers_a_large_transaction_over_a_slow_link() {
    let mut test = SlowLink::found(true, 3 * MB);
    test.send_large(KEYS, MB);
    test.wait_until(|test| test.sent_bytes() > (KEYS + 6) * MB);
    let info = test.cluster.ask(test.holder, "INFO cluster");
    assert!(info.contains("cluster_lock_holders:1\r\n"), "the first page has unlocked the keys");
    test.cluster.inject(Fault::Die(test.executor, CrashKind::Kill));
    test.cluster.inject(Fault::Start(test.executor));
    test.cluster.world.advance(3 * SECOND);
    test.assert_delivered(KEYS, MB, (3 * KEYS + 1) * MB);
}

/// The head of the log takes longer than the request timeout to read.
#[test]
fn leader_reads_a_log_that_it_has_missed_over_a_slow_link() {
    let mut test = SlowLink::found(false, 100 * MB);
    let (executor, holder) = (test.executor, test.holder);
    let third = 3 - executor - holder;
    test.cluster.inject(Fault::Start(third));
    test.cluster.world.advance(10 * SECOND);
    test.cluster.inject(Fault::Die(executor, CrashKind::Kill));
    test.cluster.world.advance(2 * SECOND);
    test.cluster.world.network.limit_bandwidth(4 * MB as u32);
    (test.executor, test.sent_before) = (holder, test.cluster.world.network.sent_bytes());
    test.send_large(1, MB * 9 / 10);
    // The log has the record on both nodes, and the release is on its way.
    test.wait_until(|test| test.sent_bytes() > MB * 6 / 5);
    test.cluster.inject(Fault::Die(holder, CrashKind::Kill));
    test.cluster.world.network.limit_bandwidth(MB as u32 / 4);
    test.cluster.inject(Fault::Start(executor));
    test.cluster.world.advance(SECOND);
    // Only this transaction has the log recovered, and it may give up before that is done.
    test.executor = executor;
    let first = test.ask_small();
    test.cluster.world.advance(30 * SECOND);
    assert!(coordinator_counter(&mut test.cluster, executor, "completed") > 0, "nothing was recovered: {first}");
    assert_eq!(test.cluster.ask(third, &format!("STRLEN {}", test.key(0))), format!(":{}\r\n", MB * 9 / 10));
}

/// Writes at `ONE` keep the link to it busy.
#[test]
fn log_on_a_hung_disk_times_out_although_its_link_is_busy() {
    for is_global in [true, false] {
        let mut test = SlowLink::found(is_global, MB);
        let [first, second] = test.tags.clone();
        let (executor, holder) = (test.executor, test.holder);
        test.cluster.world.with_coordinator(node_name(holder), |coordinator| async move {
            coordinator.leader().unwrap().suppress_health_report();
        });
        // The locks are granted before the disk hangs.
        test.cluster.world.machine(node_name(executor)).cpu().set_script_time(SECOND);
        let source = "for i = 1, 400000 do end return redis.call('incr', KEYS[1])";
        let txn = test.cluster.send(executor, &format!("EVAL \"{source}\" 2 {first}a {second}b"));
        test.cluster.world.advance(700 * MS);
        test.cluster.world.slow_down(node_name(holder), 60 * SECOND);
        let end = test.cluster.world.elapsed() + 10 * SECOND;
        while !txn.is_finished() {
            assert!(test.cluster.world.elapsed() < end, "it never times out; is_global: {is_global}");
            test.cluster.send_at_level(executor, "ONE", &format!("SET filler {}", "x".repeat(MB * 11 / 200)));
            test.cluster.world.advance(50 * MS);
        }
        let reply = test.reply(&txn);
        assert!(reply.starts_with("-TIMEOUT"), "{reply}");
    }
}

/// Each node's handshake takes so long that the other's arrives in the middle of it.
#[test]
fn distant_nodes_reconnect() {
    let mut cluster = Cluster::with_nodes(3, 6810, &[]);
    let pairs = [(0, 1), (0, 2), (1, 2)];
    pairs.into_iter().for_each(|(one, other)| cluster.inject(Fault::Delay(one, other, 160)));
    cluster.world.advance(SETTLE_TIME);
    for (one, other) in pairs.map(|(one, other)| (ip(node_name(one)), ip(node_name(other)))) {
        cluster.world.network.break_connections(one, other);
        cluster.world.network.break_connections(other, one);
    }
    cluster.world.network.reset_broken();
    cluster.world.advance(5 * SECOND);
    (0..3).for_each(|node| assert_eq!(cluster.ask_at(node, "ALL", "SET key 1"), "+OK\r\n"));
}
