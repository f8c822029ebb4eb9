//! A transaction on several keys whose node is cut off, at each moment of its way: all of it holds, or none.

use std::time::Duration;

use crate::faults::Fault;
use crate::machine::Death;
use crate::schedules::list_of;
use crate::trio::Trio;

const MS: Duration = Duration::from_millis(1);
/// Longer than a node listens to silence before it gives a connection up.
const NOTICED: Duration = Duration::from_secs(5);
/// How long a message of node 0 takes.
const WAY_MS: u32 = 20;

/// Three nodes, and two keys that node 0 computes.
fn found(seed: u64) -> (Trio, [String; 2]) {
    let mut trio = Trio::found(seed);
    trio.world.pass(NOTICED);
    let tag = (0..200).map(|tag| format!("{{{tag}}}")).find(|tag| list_of(&mut trio, tag) == [0, 1, 2]).unwrap();
    (trio, ["from", "to"].map(|name| format!("{tag}{name}")))
}

/// Has node 0 begin a command, and lets so many of its messages arrive that go one after the other.
fn begin(trio: &mut Trio, command: &str, ways: u32) {
    [1, 2].into_iter().for_each(|node| trio.strike(Fault::Delay(0, node, WAY_MS.into())));
    drop(trio.begin(0, command));
    trio.world.pass((ways * WAY_MS + 3 * WAY_MS / 4) * MS);
}

#[track_caller]
fn number(trio: &mut Trio, node: usize, command: &str) -> i64 {
    let reply = trio.ask(node, command);
    reply.trim_start_matches(':').trim().parse().unwrap_or_else(|_| panic!("{command}: {reply}"))
}

/// Another node changes one of the keys before the first is back. In the first round the arc has no journal yet.
#[test]
fn a_script_whose_node_is_cut_off_holds_for_all_its_keys_or_none() {
    let (mut trio, [from, to]) = found(990);
    let script = format!("EVAL \"redis.call('decr',KEYS[1]) return redis.call('incr',KEYS[2])\" 2 {from} {to}");
    let mut moved = Vec::new();
    for ways in [2, 2, 3, 4] {
        let before = number(&mut trio, 0, &format!("INCRBY {to} 0"));
        begin(&mut trio, &script, ways);
        trio.isolate(0);
        trio.world.pass(NOTICED);
        let taken = number(&mut trio, 1, &format!("INCRBY {from} 0"));
        trio.strike(Fault::Heal);
        // So that no majority settles the keys without what the first one holds.
        trio.isolate(2);
        trio.world.pass(NOTICED);
        let pair = [&from, &to].map(|key| number(&mut trio, 0, &format!("INCRBY {key} 0")));
        assert_eq!(pair, [taken, -taken], "after {ways} messages");
        moved.push(-taken - before);
        trio.strike(Fault::Heal);
        trio.wait_for_all();
        trio.world.pass(NOTICED);
        number(&mut trio, 0, &script);
        // Until the journal is empty.
        trio.world.pass(NOTICED);
    }
    assert!(moved.contains(&0) && moved.contains(&1), "{moved:?}");
}

/// Clients only read afterwards, and so ask no lead.
#[test]
fn a_move_between_long_lists_that_was_decided_is_completed_though_its_node_is_dead() {
    let (mut trio, [from, to]) = found(991);
    let jobs: Vec<String> = (0..100).map(|job| format!("{job:040}")).collect();
    for key in [&from, &to] {
        number(&mut trio, 0, &format!("RPUSH {key} {}", jobs.join(" ")));
    }
    let command = format!("LMOVE {from} {to} LEFT RIGHT");
    assert!(trio.ask(0, &command).contains(&jobs[0]));
    begin(&mut trio, &command, 3);
    trio.strike(Fault::Die(0, Death::Power));
    trio.world.pass(NOTICED);
    assert_eq!([&from, &to].map(|key| number(&mut trio, 2, &format!("LLEN {key}"))), [98, 102]);
    assert!(trio.ask(2, &format!("LINDEX {to} -1")).contains(&jobs[1]));
    assert_eq!(number(&mut trio, 1, "DBSIZE"), 2, "no client sees a journal");
}

#[test]
fn transactions_on_the_same_keys_share_their_rounds_and_let_others_in() {
    let (mut trio, [from, to]) = found(992);
    let script = format!("EVAL \"redis.call('decr',KEYS[1]) return redis.call('incr',KEYS[2])\" 2 {from} {to}");
    number(&mut trio, 0, &script);
    begin(&mut trio, &script, 0);
    let single = format!("INCR {to}");
    let asked: Vec<_> = (0..30).map(|turn| trio.begin(0, if turn % 10 == 5 { &single } else { &script })).collect();
    trio.world.pass(24 * WAY_MS * MS);
    assert!(asked.iter().all(|asked| asked.is_over()));
    assert_eq!([&from, &to].map(|key| number(&mut trio, 1, &format!("INCRBY {key} 0"))), [-29, 32]);
}
