//! Tests that a multi-key transaction is atomic when its leader is cut off at any step.

use std::time::Duration;

use crate::scenarios::schedules::preference_list;
use crate::sim::faults::Fault;
use crate::sim::machine::CrashKind;
use crate::sim::trio::Trio;

const MS: Duration = Duration::from_millis(1);
/// Longer than a node takes to give up a silent connection.
const DETECTION_TIME: Duration = Duration::from_secs(5);
/// The latency of node 0's messages.
const LATENCY_MS: u32 = 20;

/// Returns three nodes, and two keys that node 0 leads.
fn found(seed: u64) -> (Trio, [String; 2]) {
    let mut trio = Trio::with_nodes(3, seed, &[]);
    trio.world.advance(DETECTION_TIME);
    let tag =
        (0..200).map(|tag| format!("{{{tag}}}")).find(|tag| preference_list(&mut trio, tag) == [0, 1, 2]).unwrap();
    (trio, ["from", "to"].map(|name| format!("{tag}{name}")))
}

/// A script that moves one unit between two counters.
fn transfer(from: &str, to: &str) -> String {
    format!("EVAL \"redis.call('decr',KEYS[1]) return redis.call('incr',KEYS[2])\" 2 {from} {to}")
}

/// Starts a command on node 0, and advances until the given number of its successive messages have arrived.
fn send_and_advance(trio: &mut Trio, command: &str, hops: u32) {
    [1, 2].into_iter().for_each(|node| trio.inject(Fault::Delay(0, node, LATENCY_MS.into())));
    drop(trio.send(0, command));
    trio.world.advance((hops * LATENCY_MS + 3 * LATENCY_MS / 4) * MS);
}

#[track_caller]
fn ask_integer(trio: &mut Trio, node: usize, command: &str) -> i64 {
    let reply = trio.ask(node, command);
    reply.trim_start_matches(':').trim().parse().unwrap_or_else(|_| panic!("{command}: {reply}"))
}

/// Another node updates one of the keys before the first returns. In the first round the partition has no transaction
/// log yet.
#[test]
fn isolated_script_applies_to_all_keys_or_none() {
    let (mut trio, [from, to]) = found(990);
    let script = transfer(&from, &to);
    let mut moved = Vec::new();
    for hops in [2, 2, 3, 4] {
        let before = ask_integer(&mut trio, 0, &format!("INCRBY {to} 0"));
        send_and_advance(&mut trio, &script, hops);
        trio.isolate(0);
        trio.world.advance(DETECTION_TIME);
        let taken = ask_integer(&mut trio, 1, &format!("INCRBY {from} 0"));
        trio.inject(Fault::Heal);
        // Prevents a majority from reproposing the keys without the first node's data.
        trio.isolate(2);
        trio.world.advance(DETECTION_TIME);
        let pair = [&from, &to].map(|key| ask_integer(&mut trio, 0, &format!("INCRBY {key} 0")));
        assert_eq!(pair, [taken, -taken], "after {hops} messages");
        moved.push(-taken - before);
        trio.inject(Fault::Heal);
        trio.wait_for_all();
        trio.world.advance(DETECTION_TIME);
        ask_integer(&mut trio, 0, &script);
        // Waits until the transaction log is empty.
        trio.world.advance(DETECTION_TIME);
    }
    assert!(moved.contains(&0) && moved.contains(&1), "{moved:?}");
}

/// Clients only read afterwards, so no command involves a leader.
#[test]
fn committed_move_completes_after_leader_dies() {
    let (mut trio, [from, to]) = found(991);
    let jobs: Vec<String> = (0..100).map(|job| format!("{job:040}")).collect();
    for key in [&from, &to] {
        ask_integer(&mut trio, 0, &format!("RPUSH {key} {}", jobs.join(" ")));
    }
    let command = format!("LMOVE {from} {to} LEFT RIGHT");
    assert!(trio.ask(0, &command).contains(&jobs[0]));
    send_and_advance(&mut trio, &command, 3);
    trio.inject(Fault::Die(0, CrashKind::Power));
    trio.world.advance(DETECTION_TIME);
    assert_eq!([&from, &to].map(|key| ask_integer(&mut trio, 2, &format!("LLEN {key}"))), [98, 102]);
    assert!(trio.ask(2, &format!("LINDEX {to} -1")).contains(&jobs[1]));
    assert_eq!(ask_integer(&mut trio, 1, "DBSIZE"), 2, "no client sees a journal");
}

#[test]
fn transactions_share_rounds_without_starving_others() {
    let (mut trio, [from, to]) = found(992);
    let script = transfer(&from, &to);
    ask_integer(&mut trio, 0, &script);
    send_and_advance(&mut trio, &script, 0);
    let single = format!("INCR {to}");
    let asked: Vec<_> = (0..30).map(|turn| trio.send(0, if turn % 10 == 5 { &single } else { &script })).collect();
    trio.world.advance(24 * LATENCY_MS * MS);
    assert!(asked.iter().all(|asked| asked.is_finished()));
    assert_eq!([&from, &to].map(|key| ask_integer(&mut trio, 1, &format!("INCRBY {key} 0"))), [-29, 32]);
}

/// The second transaction replaces the first in the log, so only the keys' replicas still have the first.
#[test]
fn transaction_survives_its_leader_after_its_entry_is_replaced() {
    let (mut trio, [from, to]) = found(993);
    for suffix in ["", "2"] {
        assert_eq!(ask_integer(&mut trio, 0, &transfer(&format!("{from}{suffix}"), &format!("{to}{suffix}"))), 1);
    }
    trio.inject(Fault::Die(0, CrashKind::Power));
    trio.world.advance(DETECTION_TIME);
    assert_eq!([&from, &to].map(|key| ask_integer(&mut trio, 1, &format!("INCRBY {key} 0"))), [-1, 1]);
}
