//! Tests of requests that are in flight when something changes: the topology, which members adopt one after another,
//! the state that a delete finds, or the node itself, which pauses past all timeouts.

use std::time::Duration;

use crate::scenarios::ordering::BY_SLOT;
use crate::scenarios::schedules::hold_anti_entropy;
use crate::sim::faults::{Fault, NAMES, others};
use crate::sim::machine::{CrashKind, PauseKind};
use crate::sim::trio::{PendingReply, Trio};

const MS: Duration = Duration::from_millis(1);
const SECOND: Duration = Duration::from_secs(1);

#[test]
fn hanging_node_delays_nothing_during_topology_change() {
    for (seed, flushing) in [(110, 0), (111, 1)] {
        let mut trio = Trio::found_with(seed, BY_SLOT);
        trio.expect_ok(0, "SET k v");
        for other in others(2) {
            trio.inject(Fault::Hold(2, other));
        }
        // Waits until it is known to hang.
        trio.world.advance(SECOND / 10);
        let flush = trio.send(flushing, "SELECT 5\nFLUSHDB");
        let mut asked: Vec<(Duration, String, PendingReply)> = Vec::new();
        for round in (0..).take_while(|round| *round < 200 || !flush.is_answered()) {
            assert!(round < 1000, "the flush takes too long");
            let now = trio.world.elapsed();
            for node in [0, 1] {
                for command in [format!("SET a{round} v"), "GET k".to_owned(), format!("DEL a{} absent", round / 2)] {
                    let answer = trio.send(node, &command);
                    asked.push((now, command, answer));
                }
            }
            trio.world.advance(MS);
        }
        trio.world.advance(SECOND / 5);
        assert_eq!(trio.await_reply(&flush).as_deref(), Some("+OK\r\n+OK\r\n"));
        for (at, command, answer) in asked {
            assert!(answer.is_answered(), "{command} at {at:?}:\n{}", trio.world.events.text());
            let answer = trio.await_reply(&answer).unwrap();
            assert!(!answer.starts_with('-'), "{command} at {at:?}: {answer}\n{}", trio.world.events.text());
        }
    }
}

/// Clients have read a value that is then flushed, while its writer still waits for acknowledgements.
#[test]
fn value_read_before_flush_does_not_reappear() {
    let mut trio = Trio::found(112);
    trio.expect_ok(0, "SET k before");
    trio.world.advance(SECOND);
    trio.inject(Fault::Delay(0, 1, 50));
    trio.inject(Fault::Delay(0, 2, 400));
    let set = trio.send(0, "SET k x");
    while trio.local_get(1, "k").as_deref() != Some("x") {
        trio.world.advance(MS);
    }
    // The acknowledgement is lost.
    trio.inject(Fault::CutOneWay(1, 0));
    assert_eq!(trio.get(1, "k").as_deref(), Some("x"));
    assert_eq!(trio.ask(1, "FLUSHALL"), "+OK\r\n");
    assert!(!set.is_answered(), "{}", trio.world.events.text());
    while !set.is_answered() {
        assert_eq!((trio.get(1, "k"), trio.get(2, "k")), (None, None), "{}", trio.world.events.text());
        trio.world.advance(MS);
    }
    trio.inject(Fault::Heal);
    trio.wait_for_all();
    trio.world.advance(SECOND);
    for node in 0..3 {
        assert_eq!(trio.get(node, "k"), None, "{}", trio.world.events.text());
    }
}

#[test]
fn repeated_delete_through_stale_node_finds_nothing() {
    let mut trio = Trio::found_with(113, BY_SLOT);
    hold_anti_entropy(&mut trio);
    trio.expect_ok(0, "SET job v");
    trio.world.advance(SECOND);
    trio.isolate(2);
    trio.world.advance(5 * SECOND);
    // With two keys it is a plain delete, so this node has the hint, and not the key's leader.
    assert_eq!(trio.ask(0, "DEL job absent"), ":1\r\n");
    // Otherwise it would deliver the missed delete to the third node.
    trio.inject(Fault::Die(0, CrashKind::Kill));
    trio.inject(Fault::Heal);
    trio.world.advance(9 * SECOND);
    assert_eq!(trio.local_get(2, "job").as_deref(), Some("v"));
    assert_eq!(trio.ask(2, "DEL job absent\nDEL job"), ":0\r\n:0\r\n", "{}", trio.world.events.text());
}

#[test]
fn timed_out_write_is_dropped_after_a_pause() {
    for (seed, pause) in [(114, PauseKind::Process), (115, PauseKind::Sleep)] {
        let mut trio = Trio::found(seed);
        trio.expect_ok(0, "SET k old");
        trio.world.advance(SECOND);
        for other in others(0) {
            trio.inject(Fault::Delay(0, other, 50));
        }
        let given_up = ["SET k stale", "APPEND k +stale"].map(|command| trio.send(0, command));
        // The read round is in flight.
        trio.world.advance(20 * MS);
        trio.inject(Fault::Pause(0, pause));
        trio.world.advance(4 * SECOND);
        trio.expect_ok(1, "SET k new");
        trio.inject(Fault::GoOn(0));
        trio.world.advance(4 * SECOND);
        trio.inject(Fault::Heal);
        for asked in given_up {
            let answer = trio.await_reply(&asked);
            assert!(answer.is_none_or(|answer| answer.starts_with('-')), "{}", trio.world.events.text());
        }
        for node in 0..3 {
            assert_eq!(trio.get(node, "k").as_deref(), Some("new"), "{pause:?}\n{}", trio.world.events.text());
        }
    }
}

#[test]
fn write_survives_a_broken_peer_connection() {
    let mut trio = Trio::found(417);
    trio.expect_ok(0, "SET key before");
    trio.world.delay(NAMES[0], NAMES[1], Some(Duration::from_millis(20)));
    let asked = trio.send_at_level(0, "ALL", "SET key value");
    // Its query is answered, and the record is in flight.
    trio.world.advance(Duration::from_millis(15));
    assert!(!asked.is_finished());
    trio.world.crash(NAMES[1], CrashKind::Kill);
    trio.world.advance(Duration::from_millis(5));
    trio.world.restart(NAMES[1]);
    assert_eq!(trio.await_reply(&asked).as_deref(), Some("+OK\r\n+OK\r\n"));
    assert_eq!(trio.local_get(1, "key").as_deref(), Some("value"));
}
