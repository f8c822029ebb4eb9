//! Tests that a multi-key transaction is atomic when its leader is cut off at any step. A transaction with VSET or VDEL
//! commits through the same log.

use std::time::Duration;

use crate::sim::faults::Fault;
use crate::sim::machine::CrashKind;
use crate::sim::trio::{Trio, preference_list};

const MS: Duration = Duration::from_millis(1);
/// Longer than a node takes to give up a silent connection.
pub(crate) const DETECTION_TIME: Duration = Duration::from_secs(5);
/// The latency of node 0's messages.
const LATENCY_MS: u32 = 20;

/// Founds three nodes, and returns two keys of one slot that node 0 leads.
pub(crate) fn found(seed: u64) -> (Trio, [String; 2]) {
    let mut trio = Trio::found(seed);
    trio.world.advance(DETECTION_TIME);
    let tag =
        (0..200).map(|tag| format!("{{{tag}}}")).find(|tag| preference_list(&mut trio, tag) == [0, 1, 2]).unwrap();
    (trio, ["from", "to"].map(|name| format!("{tag}{name}")))
}

/// A script that moves one unit between two counters.
pub(crate) fn transfer(from: &str, to: &str) -> String {
    format!("EVAL \"redis.call('decr',KEYS[1]) return redis.call('incr',KEYS[2])\" 2 {from} {to}")
}

/// Starts a command on node 0, and advances until the given number of its successive messages have arrived.
pub(crate) fn send_and_advance(trio: &mut Trio, command: &str, hops: u32) {
    [1, 2].into_iter().for_each(|node| trio.inject(Fault::Delay(0, node, LATENCY_MS.into())));
    drop(trio.send(0, command));
    trio.world.advance((hops * LATENCY_MS + 3 * LATENCY_MS / 4) * MS);
}

#[track_caller]
pub(crate) fn ask_integer(trio: &mut Trio, node: usize, command: &str) -> i64 {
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

/// The reply to `command` as the only one of an `EXEC` at the write level `level`.
fn exec_at(trio: &mut Trio, node: usize, level: &str, command: &str) -> String {
    let reply = trio.ask(node, &format!("CONSISTENCY WRITE {level}\nMULTI\n{command}\nEXEC"));
    reply.strip_prefix("+OK\r\n+OK\r\n+QUEUED\r\n*1\r\n").unwrap_or_else(|| panic!("{reply}")).to_owned()
}

/// The token in a reply to VGET or VSET.
fn token_in(reply: &str) -> String {
    reply.lines().nth(2).unwrap_or_else(|| panic!("{reply}")).to_owned()
}

/// The sorted values of `key`, read at `level`.
fn siblings(trio: &mut Trio, node: usize, level: &str, key: &str) -> Vec<String> {
    let reply = trio.ask_at(node, level, &format!("VGET {key}"));
    let mut values = Vec::from_iter(reply.lines().skip(4).step_by(2).map(str::to_owned));
    values.sort();
    values
}

#[test]
fn token_writes_in_a_transaction_on_one_key_replace_only_what_they_cover() {
    let (mut trio, keys) = found(988);
    for node in 0..3 {
        let key = format!("{}{node}", keys[0]);
        let first = token_in(&exec_at(&mut trio, node, "QUORUM", &format!("VSET {key} '' a")));
        let second = token_in(&exec_at(&mut trio, node, "QUORUM", &format!("VSET {key} {first} b")));
        assert_eq!(exec_at(&mut trio, node, "QUORUM", &format!("VSET {key} {first} c")), "*2\r\n$-1\r\n:2\r\n");
        assert_eq!(siblings(&mut trio, 2, "QUORUM", &key), ["b", "c"]);
        assert_eq!(exec_at(&mut trio, node, "QUORUM", &format!("VDEL {key} {second}")), ":1\r\n");
        assert_eq!(siblings(&mut trio, 2, "QUORUM", &key), ["c"]);
        let script = format!("EVAL \"return redis.call('vset',ARGV[1],'','d')[2]\" 0 {key}");
        assert_eq!(ask_integer(&mut trio, node, &script), 2);
        let both = token_in(&trio.ask(1, &format!("VGET {key}")));
        exec_at(&mut trio, node, "QUORUM", &format!("VSET {key} {both} e"));
        assert_eq!(siblings(&mut trio, 2, "QUORUM", &key), ["e"]);
    }
}

#[test]
fn token_writes_in_a_transaction_on_one_key_meet_their_level() {
    let (mut trio, [key, _]) = found(989);
    let vset = |trio: &mut Trio, level, value| exec_at(trio, 0, level, &format!("VSET {key} '' {value}"));
    trio.inject(Fault::Delay(0, 2, LATENCY_MS.into()));
    assert!(vset(&mut trio, "ALL", "a").ends_with(":1\r\n"));
    assert_eq!(siblings(&mut trio, 2, "ONE", &key), ["a"]);
    trio.inject(Fault::Die(2, CrashKind::Kill));
    trio.world.advance(DETECTION_TIME);
    assert!(vset(&mut trio, "ALL", "refused").starts_with("-UNAVAILABLE"));
    assert!(vset(&mut trio, "QUORUM", "b").starts_with("*2\r\n"));
    // Lets the release reach the replicas.
    trio.world.advance(100 * MS);
    trio.inject(Fault::Die(1, CrashKind::Kill));
    trio.world.advance(DETECTION_TIME);
    for level in ["QUORUM", "ONE"] {
        let refused = vset(&mut trio, level, "refused");
        assert!(refused.starts_with("-UNAVAILABLE"), "{level}: {refused}");
    }
    assert_eq!(siblings(&mut trio, 0, "ONE", &key), ["a", "b"]);
}
