//! Schedules on whole nodes that lose, hide or duplicate an update if one of the leadership rules is removed. Where
//! timing matters, a schedule is repeated with one step earlier or later.
//!
//! Two members act as leaders at the same time if neither can reach the other and both can reach the third, until they
//! report the cut. Otherwise the first member leads.

use std::time::Duration;

use ScheduleStep::{Ask, Inject};

use crate::sim::faults::{Fault, NAMES};
use crate::sim::machine::{CrashKind, PauseKind};
use crate::sim::schedule_runner::{ScheduleRunner, ScheduleStep};

const SECOND: Duration = Duration::from_secs(1);
/// Longer than a node takes to give up a silent connection.
const DETECTION_TIME: Duration = Duration::from_secs(5);
const ALL: [usize; 3] = [0, 1, 2];

/// Nodes 0 and 1 cannot reach each other, and both have run updates with the third. The last one to do so leads and
/// needs one read round; the other has to take over first.
fn two_leaders(seed: u64) -> ScheduleRunner {
    let mut stage = ScheduleRunner::new(seed, &[]);
    stage.trio.suppress_health_reports();
    stage.trio.inject(Fault::Cut(0, 1));
    stage.trio.world.advance(DETECTION_TIME);
    stage.ask_each(&[0, 1, 0, 1], "INCR");
    stage.assert_linearizable("slowly");
    stage
}

/// Version order: a result is ordered directly after its base. The links slow down only just before, so that the clocks
/// are still in sync.
#[test]
fn update_hides_no_value_it_had_not_seen() {
    let mut stage = ScheduleRunner::new(970, &[]);
    let far = |ms: u64| [1, 2].map(|node| Inject(Fault::Delay(0, node, ms)));
    for command in ["INCR", "GETDEL", "EXPIRE -1", "SET # XX GET", "APPEND 7"] {
        for at in [35, 45, 55, 65] {
            stage.ask_each(&[1], "SET #");
            stage.advance(1000);
            stage.play(&far(40).map(|step| (0, step)));
            stage.play(&[(0, Ask(0, command)), (at, Ask(1, "SET #"))]);
            stage.wait();
            stage.play(&far(1).map(|step| (0, step)));
            stage.ask_each(&ALL, "GET");
            stage.assert_linearizable(&format!("SET {at} ms after {command}"));
        }
    }
}

/// Of two results with the same base, the later leader's wins. Node 0 has results with later timestamps that no replica
/// accepted.
#[test]
fn deposed_leaders_unreplicated_results_hide_nothing() {
    let mut stage = two_leaders(971);
    stage.trio.inject(Fault::Delay(0, 2, 30));
    stage.ask_each(&[2], "SET #");
    stage.ask_each(&[0], "INCR");
    let counted = (0..6).map(|at| (at, Ask(0, "INCR")));
    let beside = [(35, Ask(1, "SET # XX GET")), (55, Inject(Fault::CutOneWay(0, 2)))];
    stage.play(&counted.chain(beside).collect::<Vec<_>>());
    stage.wait();
    stage.trio.inject(Fault::Heal);
    stage.trio.inject(Fault::Die(2, CrashKind::Kill));
    stage.advance(9000);
    stage.ask_each(&[0, 1], "GET");
    stage.ask_each(&[1, 0], "INCR");
    stage.assert_linearizable("with what both have");
}

/// Node 0 has purged a delete and node 1 has not. An increment of the absent key must be ordered above node 1's
/// tombstone.
#[test]
fn update_of_purged_key_wins_over_unpurged_delete() {
    let mut stage = ScheduleRunner::new(972, &[("purge-interval", "1s")]);
    for node in [0, 2] {
        stage.trio.inject(Fault::Delay(1, node, 60));
    }
    for phase in 0..12 {
        stage.ask_each(&[0, 2], "SET #");
        stage.ask_each(&[0], "DEL");
        // One of these delays falls between the two nodes learning of the purge.
        stage.advance(900 + 100 * phase);
        stage.ask_each(&[0], "INCR");
        stage.ask_each(&[1, 2, 0], "GET");
        stage.ask_each(&[1], "INCR");
        stage.assert_linearizable(&format!("after phase {phase}"));
    }
}

/// A replica that has promised one leader accepts nothing from the other. The third node is slow, so that either leader
/// may write meanwhile.
#[test]
fn competing_leaders_return_each_count_once() {
    let mut stage = two_leaders(973);
    for (slow, other) in [(0, 1), (1, 0)] {
        stage.trio.inject(Fault::Delay(slow, 2, 30));
        for at in [0, 20, 35, 50, 65, 85, 100] {
            stage.ask_each(&[2], "SET #");
            stage.ask_each(&[slow], "INCR");
            stage.play(&[(0, Ask(slow, "INCR")), (at, Ask(other, "INCR"))]);
            stage.wait();
            stage.ask_each(&[2, other, slow], "GET");
            stage.assert_linearizable(&format!("node {other} {at} ms after node {slow}"));
        }
        stage.trio.inject(Fault::Delay(slow, 2, 1));
    }
    stage.trio.inject(Fault::Heal);
    stage.trio.wait_for_all();
    stage.ask_each(&ALL, "INCR");
    stage.assert_linearizable("afterwards");
}

/// A result that arrives late must not count, neither where it was replaced nor when a reader delivers it.
#[test]
fn late_write_of_deposed_leader_does_not_count() {
    let mut stage = two_leaders(974);
    stage.trio.inject(Fault::Delay(0, 2, 30));
    for command in ["SET #", "GET", "GETDEL", "SET # NX", "DEL"] {
        for (at, by) in [(40, 2), (65, 0), (65, 1), (95, 2)] {
            stage.ask_each(&[2], "SET #");
            stage.ask_each(&[0], "INCR");
            stage.play(&[(0, Ask(0, "INCR")), (45, Ask(1, "INCR")), (at, Ask(by, command)), (at + 9, Ask(1, "GET"))]);
            stage.wait();
            stage.ask_each(&ALL, "GET");
            stage.assert_linearizable(&format!("{command} by way of {by} after {at} ms"));
        }
    }
}

/// The promises and data of the node that both leaders reach survive its power loss.
#[test]
fn promises_survive_power_loss_of_shared_follower() {
    let mut stage = two_leaders(975);
    stage.trio.inject(Fault::Delay(0, 2, 30));
    for at in [32, 50, 70] {
        stage.ask_each(&[2], "SET #");
        stage.ask_each(&[0], "INCR");
        stage.play(&[
            (0, Ask(0, "INCR")),
            (25, Ask(1, "INCR")),
            (at, Inject(Fault::Die(2, CrashKind::Power))),
            (at + 1, Inject(Fault::Start(2))),
            (at + 1500, Ask(0, "INCR")),
            (at + 1510, Ask(1, "INCR")),
        ]);
        stage.wait();
        stage.ask_each(&[0, 1, 0], "INCR");
        stage.assert_linearizable(&format!("without power after {at} ms"));
    }
}

/// A restarted node takes a new ballot. It had sent a result that only one replica has, and that replica returns it
/// while the node updates again.
#[test]
fn restarted_leader_builds_on_its_visible_result() {
    let mut stage = ScheduleRunner::new(976, &[("repair-bandwidth", "10KB")]);
    // Its own disk is slow, so that other replicas store the result first.
    stage.trio.world.slow_down(NAMES[0], Duration::from_millis(25));
    for at in [8, 12, 16, 20, 26] {
        stage.ask_each(&[2], "SET #");
        stage.ask_each(&[0], "INCR");
        stage.advance(100);
        stage.trio.inject(Fault::Delay(0, 1, 300));
        stage.play(&[
            (0, Ask(0, "INCR")),
            (at, Inject(Fault::Die(0, CrashKind::Power))),
            (at + 1, Inject(Fault::Heal)),
            (at + 1, Inject(Fault::Start(0))),
        ]);
        stage.wait();
        stage.trio.wait_for_all();
        stage.trio.inject(Fault::Delay(0, 2, 200));
        stage.trio.inject(Fault::Delay(1, 2, 10));
        stage.play(&[(0, Ask(2, "GET")), (12, Ask(0, "INCR"))]);
        stage.wait();
        stage.trio.inject(Fault::Heal);
        stage.ask_each(&ALL, "GET");
        stage.assert_linearizable(&format!("without power after {at} ms"));
    }
}

/// Node 0 is paused and node 1 takes over; then both run updates.
#[test]
fn resumed_leader_loses_no_updates_of_its_successor() {
    let mut stage = ScheduleRunner::new(977, &[]);
    stage.trio.inject(Fault::Delay(1, 2, 60));
    stage.trio.inject(Fault::Delay(0, 2, 150));
    stage.trio.inject(Fault::Delay(0, 1, 20));
    for at in (310..490).step_by(15) {
        stage.ask_each(&[2], "SET #");
        stage.ask_each(&[0], "INCR");
        stage.advance(300);
        stage.play(&[
            (0, Inject(Fault::Pause(0, PauseKind::Process))),
            (5, Ask(1, "INCR")),
            (at, Inject(Fault::GoOn(0))),
            (at + 1, Ask(0, "INCR")),
            (at + 30, Ask(2, "INCR")),
        ]);
        stage.wait();
        stage.ask_each(&ALL, "INCR");
        stage.assert_linearizable(&format!("back after {at} ms"));
    }
}

/// Concurrent commands on one key, none of which waits for the previous one.
#[test]
fn leader_builds_on_its_own_concurrent_writes() {
    let mut stage = ScheduleRunner::new(978, &[]);
    for node in [1, 2] {
        stage.trio.inject(Fault::Delay(0, node, 30));
    }
    let steps: Vec<(u64, ScheduleStep)> = (0..30).map(|at| (at * 5, Ask(at as usize % 3, "INCR"))).collect();
    stage.play(&steps);
    stage.assert_linearizable("thirty at once");
}

/// The base of an increment is flushed while the increment waits for its read round.
#[test]
fn update_of_flushed_value_is_flushed_too() {
    let mut stage = ScheduleRunner::new(979, &[]);
    for node in [1, 2] {
        stage.trio.inject(Fault::Delay(0, node, 100));
    }
    for at in [150, 250, 350, 450, 550] {
        stage.ask_each(&[1], "SET #");
        stage.advance(300);
        stage.flush(1);
        stage.play(&[(at, Ask(0, "INCR"))]);
        stage.wait();
        stage.ask_each(&ALL, "GET");
        stage.assert_linearizable(&format!("INCR {at} ms after FLUSHALL"));
    }
}

/// Only node 0 has a value and reports that it exists; all other nodes then have to return it.
#[test]
fn value_that_refused_set_nx_is_visible_everywhere() {
    let mut stage = ScheduleRunner::new(980, &[("repair-bandwidth", "10KB")]);
    let key = stage.key();
    // It dies before it stores hints.
    stage.trio.inject(Fault::CutOneWay(0, 1));
    stage.trio.inject(Fault::CutOneWay(0, 2));
    assert_eq!(stage.trio.ask_at(0, "ONE", &format!("SET {key} 70000")), "+OK\r\n");
    stage.trio.inject(Fault::Die(0, CrashKind::Kill));
    stage.trio.inject(Fault::Heal);
    stage.trio.inject(Fault::Start(0));
    stage.trio.wait_for_all();
    assert_eq!([1, 2].map(|node| stage.trio.local_get(node, &key)), [None, None]);
    for node in [1, 2] {
        stage.trio.inject(Fault::Delay(0, node, 50));
    }
    let refused = stage.trio.ask(0, &format!("SET {key} mine NX"));
    stage.trio.inject(Fault::Die(0, CrashKind::Power));
    stage.trio.world.advance(SECOND);
    let shown = [1, 2].map(|node| stage.trio.get(node, &key));
    let expected = if refused == "$-1\r\n" { "70000" } else { "mine" };
    assert!(shown.iter().all(|shown| shown.as_deref() == Some(expected)), "{refused:?}, then {shown:?}");
}

/// Node 0 has not received a write that the others have acknowledged.
#[test]
fn leader_reads_a_majority_before_updating() {
    let mut stage = ScheduleRunner::new(981, &[]);
    for node in [1, 2] {
        stage.trio.inject(Fault::Delay(0, node, 80));
    }
    for command in ["INCR", "GETDEL", "SET # NX", "SET # XX GET"] {
        stage.ask_each(&[0], "INCR");
        stage.ask_each(&[1], "SET #");
        stage.ask_each(&[0], command);
        stage.ask_each(&ALL, "GET");
        stage.assert_linearizable(command);
    }
}

/// All replicas converge, even where only a deposed leader had a result.
#[test]
fn replicas_converge_after_competing_leaders() {
    let mut stage = two_leaders(982);
    stage.trio.inject(Fault::Delay(0, 2, 30));
    let mut keys = Vec::new();
    for at in [20, 45, 70] {
        keys.push(stage.key());
        stage.ask_each(&[2], "SET #");
        stage.play(&[(0, Ask(0, "INCR")), (at, Ask(1, "INCR"))]);
        stage.assert_linearizable(&format!("{at} ms"));
    }
    stage.trio.inject(Fault::Heal);
    stage.trio.wait_for_all();
    stage.trio.world.advance(20 * SECOND);
    for key in &keys {
        let values = ALL.map(|node| stage.trio.local_get(node, key));
        assert!(values.iter().all(|one| one.is_some() && *one == values[0]), "{key}: {values:?}");
    }
}

/// Each of two scripts sets a key unless the other's key exists. Their nodes cannot reach each other, and the third
/// knows which led last. A result computed from a key that has since changed must not be reported as done.
#[test]
fn only_one_of_two_exclusive_scripts_succeeds() {
    let mut stage = two_leaders(983);
    stage.trio.inject(Fault::Delay(0, 2, 30));
    for at in (20..100).step_by(5) {
        stage.ask_each(&[0], "INCR");
        let key = stage.key();
        let set = |own: &str, other: &str| {
            let script = "if redis.call('exists',KEYS[2])==1 then return 0 end redis.call('set',KEYS[1],1) return 1";
            format!("EVAL \"{script}\" 2 {key}{own} {key}{other}")
        };
        let first = stage.trio.send(0, &set("a", "b"));
        stage.advance(at);
        let second = stage.trio.send(1, &set("b", "a"));
        let replies = [stage.trio.await_reply(&first), stage.trio.await_reply(&second)];
        let done = replies.iter().filter(|replies| replies.as_deref() == Some(":1\r\n")).count();
        assert!(done <= 1, "{at} ms: {replies:?}");
        stage.assert_linearizable("the key that tells who leads");
    }
}
