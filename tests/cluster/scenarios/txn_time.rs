//! Tests of the time at which a transaction runs, and of keys that differ from one attempt to the next.

use annulus_model::causality::Time;

use crate::scenarios::key_locks_cluster::{LockCluster, MS, SECOND};
use crate::sim::cluster::Cluster;
use crate::sim::faults::{Fault, node_name};
use crate::sim::machine::CrashKind;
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
    let waiting = test.cluster.send(leader, &format!("CONSISTENCY WRITE TWO\nINCR {}\nPERSIST {key}", test.x));
    test.advance(900 * MS);
    assert_eq!(test.cluster.get(leader, &key), None);
    test.heal();
    assert_eq!(test.reply(&waiting), "+OK\r\n:3\r\n:0\r\n");
}

/// The script follows a chain of keys, one per round trip, for longer than purge rounds lag the clock. It then writes to a few
/// partitions while purge rounds run.
#[test]
fn fence_rejects_no_write_of_a_script_that_arrived_long_ago() {
    const LINKS: usize = 61;
    const KEYS: usize = 8;
    let mut test = LockCluster::found(&[("purge-interval", "1s"), ("request-timeout", "5s")]);
    let (executor, x) = (test.log[0], test.x.clone());
    // A purge round on the executor would advance its clock. So it stores none of the keys, and the first pass has to end.
    let name = format!("\r\n{}\r\n", node_name(executor));
    let is_elsewhere = |key: &String| !test.cluster.ask(0, &format!("RING KEY {key}")).contains(&name);
    let keys = Vec::from_iter((0..).map(|number| format!("k{number}")).filter(is_elsewhere).take(KEYS)).join("','");
    test.advance(14 * SECOND);
    let chain: Vec<String> = (0..LINKS).map(|link| format!("{x}{link} {x}{}", link + 1)).collect();
    test.cluster.expect_ok(executor, &format!("MSET {}", chain.join(" ")));
    let increment =
        format!("local sum = 0 for _, k in ipairs({{'{keys}'}}) do sum = sum + redis.call('incr', k) end return sum");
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

/// Runs `body` from several clients at once. It defines `id`, and the script writes a key that is made from that.
fn assert_converges(trio: &mut Trio, keys: &str, body: &str) {
    let script = format!("EVAL \"{body} redis.call('incr', 'job:' .. id) return id\" {keys}");
    let begun = trio.world.elapsed();
    let pending: Vec<_> = (0..6).map(|client| trio.send(client % 3, &script)).collect();
    let replies: Vec<_> = pending.iter().map(|pending| trio.await_reply(pending).unwrap()).collect();
    let elapsed = trio.world.elapsed() - begun;
    assert!(elapsed < SECOND, "{body}: {elapsed:?}");
    for reply in &replies {
        assert!(reply.starts_with('$'), "{body}: {reply}");
        let count = replies.iter().filter(|other| *other == reply).count();
        assert_eq!(trio.get(0, &format!("job:{}", reply.lines().nth(1).unwrap())), Some(count.to_string()), "{body}");
    }
}

#[test]
fn script_with_keys_made_from_random_elements_converges() {
    let mut trio = Trio::found(5202);
    let fill = "for i = 1, 300 do redis.call('sadd', 's', 's' .. i) redis.call('hset', 'h', 'h' .. i, 1) \
                redis.call('zadd', 'z', i, 'z' .. i) end return 1";
    assert_eq!(trio.ask(0, &format!("EVAL \"{fill}\" 3 s h z")), ":1\r\n");
    delay_all_links(&mut trio, 3);
    for (command, key) in [("spop", "s"), ("srandmember", "s"), ("hrandfield", "h"), ("zrandmember", "z")] {
        let body = format!("local id = table.concat(redis.call('{command}', KEYS[1], 5))");
        assert_converges(&mut trio, &format!("1 {key}"), &body);
    }
    let draw = "table.concat(redis.call('srandmember', KEYS[1], 5))";
    let script = format!("EVAL \"return {draw}\" 1 s");
    assert_ne!(trio.ask(0, &script), trio.ask(0, &script));
    assert_eq!(trio.ask(0, &format!("EVAL \"return {draw} ~= {draw}\" 1 s")), ":1\r\n");
}

#[test]
fn script_with_keys_made_from_the_time_converges() {
    let mut trio = Trio::found(5203);
    delay_all_links(&mut trio, 3);
    let time = "local id = table.concat(redis.call('time'), '.')";
    assert_converges(&mut trio, "0", time);
    assert_converges(&mut trio, "2 a b", time);
    assert_converges(&mut trio, "1 s", "local id = redis.call('xadd', KEYS[1], '*', 'f', 'v')");
}

/// The locks are slow and the commit is fast, so the script's time is still far ahead when it has run.
#[test]
fn script_is_not_answered_before_its_time() {
    let mut test = LockCluster::found(&[]);
    let (executor, replicas) = (test.log[0], test.replicas);
    test.between(&[executor], &replicas, |one, other| Fault::Delay(one, other, 50));
    let time = "local t = redis.call('time') local ms = t[1] * 1000 + t[2] / 1000";
    let write = format!("EVAL \"{time} redis.call('set', KEYS[1] .. ms, 1) return ms\" 2 {} {}", test.x, test.y);
    let [ran, answered] = [write, format!("EVAL \"{time} return ms\" 0")]
        .map(|script| test.cluster.ask(executor, &script)[1..].trim().parse::<u64>().unwrap());
    assert!((ran..ran + 50).contains(&answered), "{ran} {answered}");
}

/// Appends the time in microseconds to the list `times`, and returns nothing.
const APPEND_TIME: &str = "EVAL \"local t = redis.call('time') \
    redis.call('rpush', KEYS[1], t[1] .. string.format('%06d', t[2]))\"";

/// Sends pipelines of scripts through all of `nodes` at once, and checks the times that they have appended to one list.
fn check_increasing_times(cluster: &mut Cluster, nodes: &[usize]) {
    // These use different logs, whose executors have different clocks.
    let forms = [format!("{APPEND_TIME} 1 times"), format!("{APPEND_TIME} 2 times other")];
    let mut count = 0;
    for round in 0..6 {
        let pipeline = vec![forms[round % 2].as_str(); 1 + round].join("\n");
        let calls = Vec::from_iter(nodes.iter().cycle().take(9).map(|node| cluster.send(*node, &pipeline)));
        calls.iter().for_each(|call| assert_eq!(cluster.await_reply(call), Some("$-1\r\n".repeat(1 + round))));
        count += calls.len() * (1 + round);
    }
    let reply = cluster.ask(nodes[0], "LRANGE times 0 -1");
    let times = Vec::from_iter(reply.lines().filter_map(|line| line.parse::<u64>().ok()));
    assert_eq!(times.len(), count, "{reply}");
    assert!(times.is_sorted_by(|one, next| one < next), "{times:?}");
}

#[test]
fn transactions_that_share_a_key_see_increasing_microseconds() {
    for nodes in [3, 5] {
        let mut cluster = Cluster::with_nodes(nodes, 6706, &[]);
        // All hybrid clocks then stand at one millisecond for a while.
        for node in cluster.nodes() {
            cluster.world.with_coordinator(node_name(node), |coordinator| async move {
                let clock = coordinator.replica().clock();
                assert!(clock.observe(Time::from_ms(clock.hlc_now().wall_ms() + 400), SECOND));
            });
        }
        let all = cluster.nodes();
        check_increasing_times(&mut cluster, &all);
    }
}

#[test]
fn time_stands_still_within_a_block_of_a_pipeline() {
    let mut trio = Trio::found(6707);
    let call = format!("{APPEND_TIME} 1 times");
    for node in 0..3 {
        drop(trio.ask(node, &format!("DEL times\nMULTI\n{call}\n{call}\nEXEC\n{call}")));
        let reply = trio.ask(node, "LRANGE times 0 -1");
        let times = Vec::from_iter(reply.lines().filter_map(|line| line.parse::<u64>().ok()));
        assert!(times.len() == 3 && times[0] == times[1] && times[1] < times[2], "{reply}");
    }
}

#[test]
fn time_does_not_make_a_reading_transaction_lock_its_keys() {
    let mut trio = Trio::found(6708);
    trio.expect_ok(0, "SET k v");
    trio.inject(Fault::Die(2, CrashKind::Kill));
    trio.world.advance(3 * SECOND);
    let reply = trio.ask(0, "CONSISTENCY WRITE ALL\nMULTI\nGET k\nTIME\nEXEC");
    assert!(reply.contains("*2\r\n$1\r\nv\r\n*2\r\n"), "{reply}");
}
