//! Tests that a command is answered exactly once when another node dies, hangs or is cut off.

use std::time::Duration;

use crate::scenarios::anti_entropy::coordinator_counter;
use crate::scenarios::expiry::fill_disks;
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

/// Requests on a key of their own, for which `%` stands.
struct Case {
    setup: &'static str,
    /// Each has a connection of its own, and comes with the end of its replies.
    requests: &'static [(&'static str, &'static str)],
    /// A read with its reply, which shows that each request has taken effect once.
    audit: (&'static str, &'static str),
}

impl Case {
    const fn new(
        setup: &'static str,
        requests: &'static [(&'static str, &'static str)],
        audit: (&'static str, &'static str),
    ) -> Case {
        Case { setup, requests, audit }
    }
}

const OK: &str = "+OK\r\n";
const POPPED: &str = "\r\nx\r\n";
const PUSH_TWICE: &str = "EVAL \"return redis.call('rpush', KEYS[1], 'x', 'x')\" 1 %";

/// Kills, freezes and cuts off a leader, while the requests of another node's clients are at every stage.
fn answer_once(nodes: usize, overrides: Overrides, cases: &[Case]) {
    let Counter { mut cluster, executor, origin, .. } = Counter::new(nodes, overrides, KEY_IN_FIRST_SLOT, "");
    let others = Vec::from_iter((0..nodes).filter(|node| *node != executor));
    let outages = [
        (vec![Fault::Die(executor, CrashKind::Kill)], Fault::Start(executor)),
        (vec![Fault::Pause(executor, PauseKind::Process)], Fault::GoOn(executor)),
        (others.iter().map(|other| Fault::Cut(executor, *other)).collect(), Fault::Heal),
    ];
    for (round, (faults, recovery)) in outages.into_iter().enumerate() {
        let keys = (0..120).map(|number| format!("k{round}-{number}"));
        let keyed_cases = Vec::from_iter(keys.zip(cases.iter().cycle()));
        let setup = Vec::from_iter(keyed_cases.iter().map(|(key, case)| case.setup.replace('%', key)));
        assert!(!cluster.ask(origin, &setup.join("\n")).contains('-'));
        others.iter().for_each(|other| cluster.inject(Fault::Delay(executor, *other, 10)));
        let mut calls = Vec::new();
        for (key, case) in &keyed_cases {
            for (request, end) in case.requests {
                let request = request.replace('%', key);
                calls.push((cluster.send(origin, &request), request, end));
            }
            cluster.world.advance(MS);
        }
        assert!(calls.iter().any(|(pending, ..)| !pending.is_finished()));
        faults.iter().for_each(|fault| cluster.inject(*fault));
        for (pending, request, end) in &calls {
            let reply = cluster.await_reply(pending).unwrap_or_default();
            let has_error = reply.lines().any(|line| line.starts_with('-'));
            assert!(reply.ends_with(*end) && !has_error, "{nodes} nodes, {:?}, {request}: {reply}", faults[0]);
        }
        cluster.inject(recovery);
        cluster.inject(Fault::Heal);
        cluster.world.advance(4 * SECOND);
        for (key, Case { audit: (read, reply), .. }) in &keyed_cases {
            let read = read.replace('%', key);
            assert_eq!(cluster.ask(origin, &read), *reply, "{nodes} nodes, {:?}, {read}", faults[0]);
        }
    }
}

#[test]
fn blocking_pops_run_once_without_the_setting() {
    const ONE_IN_LIST: (&str, &str) = ("LLEN %", ":1\r\n");
    const ONE_IN_SET: (&str, &str) = ("ZCARD %", ":1\r\n");
    let cases = [
        Case::new("RPUSH % x y", &[("BLPOP % 0", POPPED)], ONE_IN_LIST),
        Case::new("RPUSH % y x", &[("BRPOP % 0", POPPED)], ONE_IN_LIST),
        Case::new("RPUSH % x y", &[("BLMPOP 0 1 % LEFT", POPPED)], ONE_IN_LIST),
        Case::new("ZADD % 1 x 2 y", &[("BZPOPMIN % 0", "\r\n1\r\n")], ONE_IN_SET),
        Case::new("ZADD % 1 x 2 y", &[("BZPOPMAX % 0", "\r\n2\r\n")], ONE_IN_SET),
        Case::new("PING", &[("BRPOP empty % 0", POPPED), (PUSH_TWICE, ":2\r\n")], ONE_IN_LIST),
    ];
    for nodes in [3, 5] {
        answer_once(nodes, &[], &cases);
    }
}

const WRITES: &[Case] = &[
    Case::new("PING", &[("SET % v", OK)], ("STRLEN %", ":1\r\n")),
    Case::new("PING", &[("SETEX % 1000 v", OK)], ("STRLEN %", ":1\r\n")),
    Case::new("PING", &[("SET %a v\nSET %b v PX 1000000\nSET %c v", OK)], ("EXISTS %a %b %c", ":3\r\n")),
    Case::new("PING", &[("MSET %a v %b v %c v", OK)], ("EXISTS %a %b %c", ":3\r\n")),
    Case::new("MSET %a v %b v", &[("DEL %a %b %c", ":2\r\n")], ("EXISTS %a %b", ":0\r\n")),
    Case::new("PING", &[("INCR %\nGET %", "\r\n1\r\n"), ("GET %", "\r\n")], ("INCR %", ":2\r\n")),
    Case::new("PING", &[("INCR %", "\r\n"), ("SET % 5", OK)], ("EXISTS %", ":1\r\n")),
    Case::new("PING", &[("VSET % '' v", ":1\r\n")], ("VSET % '' w", "*2\r\n$-1\r\n:2\r\n")),
    Case::new("SET % v", &[("VDEL % ''", ":1\r\n")], ("STRLEN %", ":1\r\n")),
];

#[test]
fn all_writes_run_once_with_the_setting() {
    for nodes in [3, 5] {
        answer_once(nodes, EXACTLY_ONCE, WRITES);
    }
}

#[test]
fn all_writes_run_once_under_weaker_orderings() {
    answer_once(5, &[("exactly-once-updates", "yes"), ("ordering", "slot")], WRITES);
    let by_key = [
        Case::new("PING", &[("CONSISTENCY ORDERING KEY\nSET %a v\nSET %b v", OK)], ("EXISTS %a %b", ":2\r\n")),
        Case::new("PING", &[("CONSISTENCY ORDERING KEY\nMSET %a v %b v", OK)], ("EXISTS %a %b", ":2\r\n")),
    ];
    answer_once(5, EXACTLY_ONCE, &by_key);
}

/// While someone listens to keyspace events, even a replica forwards a plain write to the leader.
#[test]
fn set_runs_once_with_keyspace_events() {
    const SETTINGS: Overrides = &[("exactly-once-updates", "yes"), ("notify-keyspace-events", "KA")];
    let Counter { mut cluster, executor, origin, .. } = Counter::new(3, SETTINGS, "k", "");
    let subscriber = cluster.converse(origin, "SUBSCRIBE __keyspace@0__:k");
    cluster.world.advance(SECOND);
    cluster.inject(Fault::Delay(executor, origin, 10));
    let pending = cluster.send(origin, "SET k v");
    cluster.world.advance(8 * MS);
    cluster.inject(Fault::Die(executor, CrashKind::Kill));
    assert_eq!(cluster.await_reply(&pending).as_deref(), Some(OK));
    assert!(!subscriber.is_finished());
}

fn logged_txns(cluster: &mut Cluster) -> u64 {
    cluster.nodes().into_iter().map(|node| coordinator_counter(cluster, node, "journaled")).sum()
}

#[test]
fn weak_levels_and_sets_on_a_replica_need_no_transaction() {
    let mut cluster = Cluster::with_nodes(5, 5361, EXACTLY_ONCE);
    cluster.world.advance(SETTLE_TIME);
    for node in preference_list(&mut cluster, "k") {
        cluster.expect_ok(node, "SET k v");
    }
    for (node, level) in (0..5).flat_map(|node| [(node, "ONE"), (node, "LOCAL_QUORUM")]) {
        assert_eq!(cluster.ask_at(node, level, "SET k v"), OK);
        assert_eq!(cluster.ask_at(node, level, "RPUSH list x"), ":1\r\n");
        assert!(cluster.ask_at(node, level, "BLPOP list 0").ends_with(POPPED));
    }
    assert_eq!(logged_txns(&mut cluster), 0);
}

/// Transactions on large values share a log with long scripts.
#[test]
fn large_updates_and_pops_are_not_refused_beside_a_busy_script() {
    const SETTINGS: Overrides =
        &[("exactly-once-updates", "yes"), ("busy-reply-threshold", "500"), ("memtable-bytes", "64MB")];
    let Counter { mut cluster, executor, origin, .. } = Counter::new(3, SETTINGS, "t", "");
    let value = "x".repeat(4_300_000);
    let push = cluster.send_long(origin, &format!("RPUSH {{t}}list {value}"));
    assert_eq!(cluster.await_reply(&push).unwrap(), ":1\r\n");
    cluster.world.machine(node_name(executor)).cpu().set_script_time(7 * SECOND);
    let script = cluster.send(origin, "EVAL \"redis.call('incr', KEYS[1]) for i = 1, 400000 do end\" 1 {t}other");
    cluster.world.advance(SECOND);
    let append = cluster.send_long(origin, &format!("APPEND {{t}}string {value}"));
    let pop = cluster.send(origin, "BLPOP {t}list 0");
    assert_eq!(cluster.await_reply(&append).unwrap(), ":4300000\r\n");
    let popped = cluster.await_reply(&pop).unwrap();
    assert!(popped.ends_with("xxx\r\n"), "{popped:.200}");
    assert!(!script.is_finished());
    assert!(!cluster.ask(origin, "INFO errorstats").contains("BUSY"));
}

#[test]
fn full_disks_refuse_no_more_updates_as_transactions() {
    let commands = [
        "LPOP list",
        "BLPOP list 0",
        "LTRIM list 0 0",
        "BLPOP last 0",
        "HDEL hash a",
        "SPOP set",
        "BZPOPMIN sorted 0",
        "GETDEL string",
        "PEXPIREAT expiring 1",
        "UNLINK a b",
        "INCR n",
    ];
    let [on_leaders, as_txns] = ["LOCAL_QUORUM", "QUORUM"].map(|level| {
        let mut cluster = Cluster::with_nodes(3, 5362, &[("exactly-once-updates", "yes"), ("ordering", "slot")]);
        cluster.world.advance(SETTLE_TIME);
        cluster.ask(0, "RPUSH list a b c d\nRPUSH last a\nHSET hash a 1 b 2\nSADD set a\nZADD sorted 1 a 2 b");
        cluster.expect_ok(0, "MSET string v expiring v a v b v");
        fill_disks(&mut cluster);
        commands.map(|command| (command, cluster.ask_at(0, level, command).split(' ').next().unwrap().to_owned()))
    });
    assert_eq!(on_leaders[commands.len() - 1].1, "-MISCONF");
    assert_eq!(as_txns, on_leaders);
}

/// After a cut, a leader reaches the client's node before it reaches a majority.
#[test]
fn returning_leader_fails_no_command() {
    let mut cluster = Cluster::with_nodes(5, 5363, EXACTLY_ONCE);
    cluster.world.advance(SETTLE_TIME);
    let replicas = preference_list(&mut cluster, KEY_IN_FIRST_SLOT);
    let leader = replicas[0];
    let origin = (0..5).find(|node| !replicas.contains(node)).unwrap();
    cluster.isolate(leader);
    cluster.world.advance(10 * SECOND);
    cluster.inject(Fault::Heal);
    for other in (0..5).filter(|node| ![leader, origin].contains(node)) {
        cluster.inject(Fault::Delay(leader, other, 100));
    }
    let mut calls = Vec::new();
    for number in 0..100 {
        let key = format!("{{{KEY_IN_FIRST_SLOT}}}{number}");
        for command in [format!("GET {key}"), format!("INCR {key}"), format!("MSET {key}a 1 other{number} 1")] {
            calls.push((cluster.send(origin, &command), command));
        }
        cluster.world.advance(50 * MS);
    }
    let replies = calls.iter().map(|(pending, command)| (command, cluster.await_reply(pending).unwrap()));
    let errors = Vec::from_iter(replies.filter(|(_, reply)| reply.starts_with('-')));
    assert!(errors.is_empty(), "{errors:#?}");
}
