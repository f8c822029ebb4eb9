//! Counts the round trips between nodes that a call takes. `bench/results.md.in` has the same table.

use std::time::Duration;

use crate::scenarios::early_commits::GROUPS;
use crate::sim::faults::Fault;
use crate::sim::trio::Trio;

const ROUND_TRIP_MS: u64 = 100;

pub(crate) fn move_apart(trio: &mut Trio) {
    for one in trio.nodes() {
        (0..one).for_each(|other| trio.inject(Fault::Delay(one, other, ROUND_TRIP_MS / 2)));
    }
    trio.world.advance(Duration::from_secs(10));
}

/// Returns the round trips between nodes that `lines` take, whose replies must end with `ending`. It is the fewest of three
/// calls, because the first may wait for a takeover or for a script's source.
pub(crate) fn round_trips(trio: &mut Trio, node: usize, lines: &str, ending: &str) -> u64 {
    let times = (0..3).map(|_| {
        let (begun, replies) = (trio.world.elapsed(), trio.ask(node, lines));
        assert!(replies.ends_with(ending), "{lines}: {replies}");
        (trio.world.elapsed() - begun).as_millis() as u64
    });
    let least = times.min().unwrap();
    println!("{lines:?} on {node}: {least} ms");
    least / ROUND_TRIP_MS
}

#[test]
fn calls_take_the_documented_round_trips() {
    let mut trio = Trio::found_with(99, GROUPS);
    move_apart(&mut trio);
    let script = "EVAL \"redis.call('incr', KEYS[1]) return 1\" 1 n";
    let calls = [
        ("SET a 1", "+OK\r\n", (2, 2)),
        ("GET a", "1\r\n", (1, 1)),
        ("MGET b c a", "1\r\n", (1, 1)),
        ("INCRBY counter 0", ":0\r\n", (2, 2)),
        ("SET a 1\nSET b 1", "+OK\r\n", (1, 2)),
        ("MULTI\nINCR x\nSET y 1\nEXEC", "+OK\r\n", (1, 2)),
        (script, ":1\r\n", (1, 2)),
        ("MULTI\nINCR x\nSET y 1\nPUBLISH news x\nEXEC", ":0\r\n", (3, 4)),
    ];
    let counted = calls.map(|(lines, ending, _)| {
        let mut counts = [0, 1, 2].map(|node| round_trips(&mut trio, node, lines, ending));
        counts.sort_unstable();
        (lines, (counts[0], counts[2]))
    });
    assert_eq!(counted, calls.map(|(lines, _, expected)| (lines, expected)));
}

#[test]
fn mixed_pipeline_on_different_slots_shares_its_round_trips() {
    let mut trio = Trio::found_with(99, &[("ordering", "slot")]);
    move_apart(&mut trio);
    let pipeline = |commands: &str| Vec::from_iter((0..16).map(|n| commands.replace('%', &n.to_string()))).join("\n");
    for node in 0..3 {
        assert_eq!(round_trips(&mut trio, node, &pipeline("SET a% 1\nGET b%"), "+OK\r\n$-1\r\n"), 2);
        assert!(round_trips(&mut trio, node, &pipeline("INCRBY n% 0\nSET c% 1\nGET d%"), ":0\r\n+OK\r\n$-1\r\n") <= 3);
    }
    let replies = trio.ask(0, &pipeline("SET e% 1\nGET f%\nSET g% 2\nGET e%\nSET f% 3\nGET f%"));
    assert_eq!(replies, "+OK\r\n$-1\r\n+OK\r\n$1\r\n1\r\n+OK\r\n$1\r\n3\r\n".repeat(16));
}

#[test]
fn blocking_pop_reads_all_its_keys_at_once() {
    let mut trio = Trio::found(99);
    move_apart(&mut trio);
    let keys = Vec::from_iter((0..270).map(|n| format!("queue{n}"))).join(" ");
    assert_eq!(round_trips(&mut trio, 0, &format!("BRPOP {keys} 0.001"), "*-1\r\n"), 1);
}
