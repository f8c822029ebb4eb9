//! Tests with a node that hangs: its connections stay open and accept data, but it sends nothing.

use std::time::Duration;

use crate::scenarios::exactly_once::EXACTLY_ONCE;
use crate::scenarios::ordering::BY_SLOT;
use crate::sim::cluster_shape::ClusterShape;
use crate::sim::faults::{Fault, others};
use crate::sim::trio::{PendingReply, Trio, preference_list};

const SECOND: Duration = Duration::from_secs(1);
/// Time for a client's connection, its request and one round of messages, including disk scheduling.
const USUAL_LATENCY: Duration = Duration::from_millis(25);
/// Extra latency that a hanging node may cause.
const EXTRA_LATENCY: Duration = Duration::from_millis(30);

/// How long a leader may be silent before another member takes over.
const FAILOVER_TIME: Duration = Duration::from_millis(300);

/// Holds all messages between `node` and the other two.
fn hang(trio: &mut Trio, node: usize) {
    others(node).into_iter().for_each(|other| trio.inject(Fault::Hold(node, other)));
}

fn resume(trio: &mut Trio, node: usize) {
    others(node).into_iter().for_each(|other| trio.inject(Fault::Release(node, other)));
}

/// Sends both `nodes` concurrent reads and writes for the given time, asserts that none fails, and returns the highest
/// latency.
fn max_latency(trio: &mut Trio, nodes: [usize; 2], deletes: &[&str], time: Duration) -> Duration {
    let (end, mut longest) = (trio.world.elapsed() + time, Duration::ZERO);
    let mut round = 0;
    while trio.world.elapsed() < end {
        round += 1;
        let mut commands = vec![format!("SET key-{round} {round}"), format!("GET key-{}", round - 1)];
        commands.extend(deletes.iter().map(|delete| delete.replace("KEY", &format!("key-{}", round / 2))));
        let begun = trio.world.elapsed();
        let ask = |command: &String| nodes.map(|node| trio.send(node, command));
        let asked: Vec<PendingReply> = commands.iter().flat_map(ask).collect();
        for asked in asked {
            let answer = trio.await_reply(&asked).unwrap();
            assert!(!answer.starts_with('-'), "round {round}: {answer}{}", trio.world.events.text());
        }
        longest = longest.max(trio.world.elapsed() - begun);
        trio.world.advance(Duration::from_millis(round % 7));
    }
    longest
}

/// A node that is in both lists of a partition needs a substitute in each.
#[test]
fn hanging_node_fails_no_read_of_a_moving_partition() {
    let mut cluster = ClusterShape::Rebalancing.found(5350, &[]);
    [0, 1, 3].into_iter().for_each(|other| cluster.inject(Fault::Hold(2, other)));
    // Before and after the others have noticed.
    for _ in 0..2 {
        let reads: Vec<_> = (0..60).map(|key| cluster.send(key % 2, &format!("GET k{key}"))).collect();
        cluster.world.advance(SECOND / 2);
        assert!(reads.iter().all(PendingReply::is_answered), "{}", cluster.world.events.text());
        reads.iter().for_each(|read| assert_eq!(cluster.await_reply(read).unwrap(), "$-1\r\n"));
    }
}

#[test]
fn hanging_node_delays_no_reads_or_writes() {
    for hanging in 0..3 {
        let mut trio = Trio::found_with(40 + hanging as u64, BY_SLOT);
        let nodes = others(hanging);
        let usual = max_latency(&mut trio, nodes, &["DEL one other"], SECOND);
        assert!(usual <= USUAL_LATENCY, "{usual:?}");
        for _ in 0..2 {
            hang(&mut trio, hanging);
            let waited = max_latency(&mut trio, nodes, &["DEL one other"], 6 * SECOND);
            assert!(
                waited <= USUAL_LATENCY + EXTRA_LATENCY,
                "{waited:?} while {hanging} hangs:\n{}",
                trio.world.events.text()
            );
            resume(&mut trio, hanging);
            let waited = max_latency(&mut trio, nodes, &["DEL one other"], SECOND);
            assert!(
                waited <= USUAL_LATENCY + EXTRA_LATENCY,
                "{waited:?} after {hanging} hung:\n{}",
                trio.world.events.text()
            );
        }
    }
}

#[test]
fn hanging_node_fails_no_delete_and_delays_it_only_by_a_failover() {
    let cases = [(&[][..], &["DEL one other"]), (EXACTLY_ONCE, &["DEL KEY"])];
    for (hanging, (overrides, deletes)) in (0..3).flat_map(|hanging| cases.map(|case| (hanging, case))) {
        let mut trio = Trio::found_with(45 + hanging as u64, overrides);
        let nodes = others(hanging);
        trio.world.advance(2 * SECOND);
        max_latency(&mut trio, nodes, deletes, SECOND / 2);
        hang(&mut trio, hanging);
        let waited = max_latency(&mut trio, nodes, deletes, 2 * SECOND);
        assert!(waited <= 3 * FAILOVER_TIME, "{waited:?} while {hanging} hangs");
        let waited = max_latency(&mut trio, nodes, deletes, SECOND);
        assert!(waited < FAILOVER_TIME, "{waited:?} after the failover from {hanging}");
    }
}

#[test]
fn updates_fail_over_when_the_leader_hangs() {
    let mut trio = Trio::found(50);
    let [first, second, third] = preference_list(&mut trio, "n").try_into().unwrap();
    for count in 1..=5 {
        assert_eq!(trio.ask(third, "INCR n"), format!(":{count}\r\n"));
    }
    hang(&mut trio, first);
    let in_flight = trio.send(third, "INCR n");
    trio.world.advance(SECOND / 2);
    let mut count = 5;
    for round in 0..20 {
        for node in [second, third] {
            count += 1;
            let begun = trio.world.elapsed();
            assert_eq!(trio.ask(node, "INCR n"), format!(":{count}\r\n"), "{}", trio.world.events.text());
            let (waited, most) = (trio.world.elapsed() - begun, if round == 0 { FAILOVER_TIME } else { EXTRA_LATENCY });
            assert!(waited <= USUAL_LATENCY + most, "{waited:?} in round {round}:\n{}", trio.world.events.text());
            assert_eq!(trio.ask(node, "DBSIZE"), ":1\r\n");
        }
    }
    let answer = trio.await_reply(&in_flight).unwrap();
    assert!(answer.starts_with("-TIMEOUT") && answer.contains("may still take effect"), "{answer}");
    resume(&mut trio, first);
    trio.world.advance(SECOND);
    // The in-flight command is not executed when the node resumes: its client has already got a timeout.
    assert_eq!(trio.ask(second, "INCR n"), format!(":{}\r\n", count + 1));
}
