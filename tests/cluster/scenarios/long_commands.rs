//! Tests of long commands in a cluster, with a power failure while they run.

use std::time::Duration;

use crate::sim::faults::{Fault, node_name};
use crate::sim::machine::CrashKind;
use crate::sim::trio::Trio;

const SECOND: Duration = Duration::from_secs(1);
/// Enough elements of a kilobyte for the replicas to write them ahead of the header.
const COUNT: usize = 1200;

fn element(number: usize) -> String {
    format!("{number:0>1000}")
}

#[test]
fn long_rename_is_atomic_when_a_node_loses_power() {
    let mut trio = Trio::found(3901);
    trio.world.advance(10 * SECOND);
    for first in (0..COUNT).step_by(50) {
        let elements: Vec<String> = (first..first + 50).map(element).collect();
        assert_eq!(trio.ask(0, &format!("RPUSH first {}", elements.join(" "))), format!(":{}\r\n", first + 50));
    }
    trio.expect_ok(0, "RENAME first one");
    assert!((0..3).any(|node| trio.ask(node, "INFO stats").contains("long_commands:1")));
    let (mut from, mut to) = ("one", "other");
    for round in 0..3 {
        let (away, entry) = (round % 3, (round + 1) % 3);
        let pending = trio.send(entry, &format!("RENAME {from} {to}"));
        trio.world.advance(Duration::from_millis(2 + 10 * round as u64));
        trio.inject(Fault::Die(away, CrashKind::Power));
        let reply = trio.await_reply(&pending);
        trio.inject(Fault::Start(away));
        trio.wait_for_all();
        trio.world.advance(10 * SECOND);
        let exists = [from, to].map(|key| trio.retry_until_ok(entry, "ALL", &format!("EXISTS {key}")) == ":1\r\n");
        assert!(exists[0] != exists[1] && (exists[1] || reply.as_deref() != Some("+OK\r\n")), "{reply:?}, {exists:?}");
        if exists[1] {
            (from, to) = (to, from);
        }
        for node in 0..3 {
            let index = 100 + 300 * node + round;
            let found = trio.ask_at(node, "ONE", &format!("LINDEX {from} {index}"));
            assert_eq!(found, format!("$1000\r\n{}\r\n", element(index)), "round {round}, node {node}");
        }
    }
}

#[test]
fn transactions_on_its_keys_wait_for_a_large_commit_without_a_timeout() {
    let mut trio = Trio::found(3902);
    trio.suppress_health_reports();
    trio.world.advance(10 * SECOND);
    for first in (0..COUNT).step_by(50) {
        let elements: Vec<String> = (first..first + 50).map(element).collect();
        trio.ask(0, &format!("RPUSH list {}", elements.join(" ")));
    }
    let increment = |trio: &mut Trio| trio.ask(1, "MULTI\nINCR a\nLLEN copy\nEXEC");
    increment(&mut trio);
    trio.world.advance(5 * SECOND);
    let copy = trio.send(1, "COPY list copy");
    // With this seed, the locks do not need this node, but the release waits for it.
    trio.world.slow_down(node_name(0), 3 * SECOND);
    trio.world.advance(SECOND / 5);
    trio.world.slow_down(node_name(0), SECOND / 1000);
    let (begun, reply) = (trio.world.elapsed(), increment(&mut trio));
    assert!(reply.ends_with(&format!("*2\r\n:2\r\n:{COUNT}\r\n")), "{reply}");
    assert!(trio.world.elapsed() - begun > 5 * SECOND / 2, "it has waited for longer than the request timeout");
    assert_eq!(trio.await_reply(&copy).as_deref(), Some(":1\r\n"));
}
