//! Tests of FLUSHDB with other databases, concurrent writers, crashes and a full disk.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;

use annulus_base::types::Database;
use annulus_model::causality::Time;

use crate::replica::Answer;
use crate::replica::tests::harness::{INCREMENT, TestReplica};

fn names(count: usize) -> Vec<String> {
    (0..count).map(|index| format!("k{index}")).collect()
}

fn filled(seed: u64, databases: &[u8]) -> TestReplica {
    let node = TestReplica::fresh(seed);
    for database in databases {
        names(60).iter().for_each(|key| node.set(*database, key, b"value"));
    }
    node.sync();
    node
}

fn visible(node: &TestReplica, database: u8) -> usize {
    names(60).iter().filter(|key| node.get(database, key).is_some()).count()
}

#[test]
fn a_flush_empties_its_databases_and_no_other() {
    for (flushed, compacts) in [(vec![0], false), (vec![0], true), (vec![0, 3], false), (vec![3], true)] {
        let mut node = filled(1, &[0, 3]);
        if compacts {
            node.compact();
        }
        node.flush(&flushed).expect("a sound disk");
        for _ in 0..2 {
            for database in [0, 3] {
                let left = if flushed.contains(&database) { 0 } else { 60 };
                assert_eq!((visible(&node, database), node.count(database)), (left, left as u64), "{flushed:?}");
            }
            assert!(node.ledger.facts().flushes.values().all(|flush| flush.is_applied));
            node = node.restart();
        }
        node.set(flushed[0], "k1", b"new");
        assert_eq!((visible(&node, flushed[0]), node.count(flushed[0])), (1, 1));
    }
}

#[test]
fn a_flush_is_newer_than_a_clock_that_was_ahead() {
    let node = filled(1, &[0]);
    node.machine.clock.set_wall_ms(node.now_ms() - 3_600_000);
    let node = node.restart();
    node.flush(&[0]).expect("a sound disk");
    assert_eq!((visible(&node, 0), node.count(0)), (0, 0));
    node.set(0, "k1", b"v");
    assert_eq!(visible(&node.restart(), 0), 1);
}

#[test]
fn cluster_flush_removes_only_writes_up_to_its_time() {
    for newer in [false, true] {
        let mut node = filled(1, &[0, 3]);
        node.compact();
        let time = Time::from_ms(node.now_ms() + 100);
        if newer {
            node.advance(200);
            node.set(0, "k1", b"newer");
        }
        node.replica.apply_flushes([(Database(0), time)]).expect("a sound disk");
        let left = usize::from(newer);
        assert_eq!((visible(&node, 0), visible(&node, 3)), (left, 60));
        assert!(node.replica.clock().hlc_now() >= time, "no later write falls under it");
        node.reap();
        assert_eq!((node.count(0), node.count(3)), (left as u64, 60), "newer: {newer}");
        assert!(node.ledger.facts().flushes.values().all(|flush| flush.is_applied));
        node.set(0, "k2", b"v");
        let before = node.replica.visible_lsn();
        node.replica.apply_flushes([(Database(0), time)]).expect("a sound disk");
        assert_eq!((node.replica.visible_lsn(), visible(&node.restart(), 0)), (before, left + 1), "once is enough");
    }
}

#[test]
fn cluster_flush_counts_at_once_beside_newer_writes_of_another_database() {
    let node = filled(1, &[0, 3]);
    let time = Time::from_ms(node.now_ms() + 100);
    node.advance(200);
    names(1000).iter().for_each(|key| node.set(3, key, b"newer"));
    node.replica.apply_flushes([(Database(0), time)]).expect("a sound disk");
    assert_eq!((node.count(0), node.count(3)), (0, 1000));
}

#[test]
fn missed_flush_drops_all_slots_but_those_with_newer_writes() {
    for is_stored in [false, true] {
        let node = filled(1, &[0, 3]);
        node.compact();
        let time = Time::from_ms(node.now_ms() + 100);
        node.advance(200);
        node.set(0, "k1", b"newer");
        if is_stored {
            node.ledger.update(|facts| facts.start_flush(Database(0), time)).expect("a sound disk");
        }
        let node = node.restart();
        node.replica.resume_flushes().expect("a sound disk");
        node.replica.apply_flushes([(Database(0), time)]).expect("a sound disk");
        assert_eq!((visible(&node, 0), node.count(0), node.count(3)), (1, 1, 60), "stored: {is_stored}");
    }
}

#[test]
fn flush_stored_with_its_topology_is_not_finished_before_it_is_applied() {
    for restarts in [false, true] {
        let mut node = filled(1, &[0, 3]);
        let time = node.replica.clock().hlc_now().successor();
        node.ledger.update(|facts| facts.start_flush(Database(0), time)).expect("a sound disk");
        node.reap();
        assert!(!node.ledger.facts().flush(Database(0)).is_applied);
        if restarts {
            node = node.restart();
        }
        node.replica.apply_flushes([(Database(0), time)]).expect("a sound disk");
        assert_eq!((visible(&node, 0), node.replica.has_flushed_data()), (0, restarts));
        node.set(0, "k1", b"new");
        node.sync();
        let mut node = node.restart();
        node.reap();
        assert_eq!((visible(&node, 0), node.count(0), node.count(3)), (1, 1, 60));
        assert!(node.ledger.facts().flush(Database(0)).is_applied);
    }
}

/// Increments keys until `ends` is set, and checks that each counts up by one or restarts at one after a flush.
fn count_up(node: &TestReplica, writer: usize, database: u8, flushes: &AtomicU64, ends: &AtomicBool) -> u64 {
    let keys: Vec<String> = (0..7).map(|index| format!("{writer}:{index}")).collect();
    let mut last = vec![(0, 0); keys.len()];
    let mut resets = 0;
    for turn in 0.. {
        let index = turn % keys.len();
        let flushed = flushes.load(Ordering::SeqCst);
        let Answer::Integer(count) = node.change(database, &keys[index], INCREMENT, b"") else { panic!("no number") };
        let (before, since) = last[index];
        if count != before + 1 {
            assert_eq!(count, 1, "{} went from {before}", keys[index]);
            resets += 1;
        }
        // The counter is odd during a flush. The first flush that starts after this key's last increment has ended by
        // this value.
        let next_over = since + 2 + (since & 1);
        assert!(count == 1 || database != 0 || flushed < next_over, "{count} survived a flush");
        last[index] = (count, flushes.load(Ordering::SeqCst));
        if ends.load(Ordering::SeqCst) {
            break;
        }
    }
    resets
}

#[test]
fn concurrent_writes_are_ordered_around_a_flush() {
    let node = TestReplica::fresh(5);
    let flushes = AtomicU64::new(0);
    let ends = AtomicBool::new(false);
    let resets = thread::scope(|scope| {
        let node = &node;
        let flushes = &flushes;
        let ends = &ends;
        let writers: Vec<_> =
            (0..3).map(|writer| scope.spawn(move || count_up(node, writer, writer as u8 / 2, flushes, ends))).collect();
        for _ in 0..200 {
            node.machine.pool.run_until_idle();
            // Each writer has seven keys, so eight means that both writers of the database have run.
            while node.count(0) < 8 {
                thread::yield_now();
            }
            flushes.fetch_add(1, Ordering::SeqCst);
            node.flush(&[0]).expect("a sound disk");
            flushes.fetch_add(1, Ordering::SeqCst);
        }
        ends.store(true, Ordering::SeqCst);
        writers.into_iter().map(|writer| writer.join().expect("a writer only counts")).collect::<Vec<_>>()
    });
    assert!(resets[0] > 0 && resets[1] > 0, "no flush came between: {resets:?}");
    assert_eq!(resets[2], 0, "nobody flushed database 1");
    for database in [0, 1] {
        let live = (0..3).flat_map(|writer| (0..7).map(move |index| format!("{writer}:{index}")));
        let visible = live.filter(|key| node.get(database, key).is_some()).count();
        assert_eq!(node.count(database), visible as u64, "database {database}");
    }
}

#[test]
fn flush_is_atomic_across_crashes() {
    for other in [None, Some(3)] {
        let databases: Vec<u8> = [0].into_iter().chain(other).collect();
        let mut outcomes = [0, 0, 0];
        for change in 0.. {
            let node = filled(change, &databases);
            if change % 2 == 0 {
                node.compact();
            }
            node.machine.disk.crash_at(node.machine.disk.changes() + change);
            let flushed = node.flush(&[0]);
            let is_over = !node.machine.disk.is_dead();
            let next = node.machine.crash();
            drop(node);
            let mut node = TestReplica::start(next).expect("what a crash leaves can be opened");
            let left = visible(&node, 0);
            assert!(left == 60 || left == 0, "change {change}: {left} keys");
            assert!(flushed.is_err() || left == 0, "change {change}: an acknowledged flush was taken back");
            node.set(0, "k1", b"new");
            node.reap();
            let left = if left == 0 { 1 } else { 60 };
            assert_eq!((visible(&node, 0), node.count(0)), (left, left as u64), "change {change}");
            assert!(node.ledger.facts().flushes.values().all(|flush| flush.is_applied), "change {change}");
            if other.is_some() {
                assert_eq!((visible(&node, 3), node.count(3)), (60, 60), "change {change}");
            }
            let mut node = node.restart();
            node.reap();
            assert_eq!((visible(&node, 0), node.count(0)), (left, left as u64), "change {change}");
            outcomes[if flushed.is_ok() { 2 } else { usize::from(left == 1) }] += 1;
            if is_over {
                break;
            }
        }
        assert!(outcomes.iter().all(|count| *count > 0), "not done, done unacknowledged, acknowledged: {outcomes:?}");
    }
}

/// Returns whether the refill of database 0 is present, and checks that it is atomic. `done` indicates that it was
/// acknowledged.
fn is_refilled(node: &TestReplica, done: bool, what: &str) -> bool {
    let new = node.get(0, "k1").is_some_and(|(value, _)| value == b"new");
    assert_eq!((node.get(5, "elsewhere").is_some(), node.count(5)), (new, u64::from(new)), "{what}");
    assert!(new || !done, "{what}: what was acknowledged was taken back");
    let left = if new { 1 } else { 60 };
    assert_eq!((visible(node, 0), node.count(0)), (left, left as u64), "{what}");
    assert_eq!((visible(node, 3), node.count(3)), (60, 60), "{what}");
    new
}

const REFILL: [(u8, &str); 2] = [(0, "k1"), (5, "elsewhere")];

#[test]
fn flush_and_following_writes_are_atomic_across_crashes() {
    let mut outcomes = [0, 0, 0];
    for change in 0.. {
        let what = format!("change {change}");
        let node = filled(change, &[0, 3]);
        if change % 2 == 0 {
            node.compact();
        }
        node.machine.disk.crash_at(node.machine.disk.changes() + change);
        let done = node.refill(&REFILL, b"new").is_ok();
        let is_over = !node.machine.disk.is_dead();
        let next = if change % 3 == 0 { node.machine.kill() } else { node.machine.crash() };
        drop(node);
        let node = TestReplica::start(next).expect("what a crash leaves can be opened");
        let new = is_refilled(&node, done, &what);
        assert_eq!(is_refilled(&node.restart(), done, &what), new, "{what}");
        outcomes[if done { 2 } else { usize::from(new) }] += 1;
        if is_over {
            break;
        }
    }
    assert!(outcomes.iter().all(|count| *count > 0), "not done, done unacknowledged, acknowledged: {outcomes:?}");
}

/// Lets a few seconds pass, in which the engine notices that there is space again.
fn wait_for_space(node: &mut TestReplica) {
    for _ in 0..20 {
        node.advance(250);
        node.machine.pool.run_until_idle();
    }
}

#[test]
fn flush_txn_on_full_disk_is_all_or_nothing() {
    let mut refused = 0;
    for calls in 0..60 {
        let what = format!("call {calls}");
        let mut node = filled(9, &[0, 3]);
        node.machine.disk.fail_at(node.machine.disk.operations() + calls, annulus_env::sim::Fault::Full);
        let done = node.refill(&REFILL, b"new").is_ok();
        node.machine.disk.heal();
        wait_for_space(&mut node);
        if node.replica.failure().is_some() {
            let next = node.machine.kill();
            drop(node);
            node = TestReplica::start(next).expect("a sound machine");
        }
        let new = is_refilled(&node, done, &what);
        refused += usize::from(!new);
        node.set(0, "k2", b"later");
        node.delete(0, "k2");
        node.sync();
        node.compact();
        let node = node.restart();
        assert_eq!(node.get(5, "elsewhere").is_some(), new, "{what}");
        assert_eq!(visible(&node, 0), if new { 1 } else { 59 }, "{what}");
    }
    assert!(refused > 0, "nothing was refused");
}

#[test]
fn flush_on_full_disk_hides_keys_and_finishes_later() {
    let mut seen = false;
    for calls in 0..60 {
        let mut node = filled(9, &[0, 3]);
        node.machine.disk.fail_at(node.machine.disk.operations() + calls, annulus_env::sim::Fault::Full);
        let flushed = node.replica.apply_flushes([(Database(0), node.replica.clock().hlc_now().successor())]);
        node.machine.disk.heal();
        let mut is_hidden = visible(&node, 0) == 0;
        seen |= flushed.is_err() && is_hidden && node.count(0) > 0;
        assert!(flushed.is_err() || node.count(0) == 0);
        wait_for_space(&mut node);
        if node.replica.failure().is_some() {
            // The node stops because the disk's state is unknown. The restart reveals it.
            let next = node.machine.kill();
            drop(node);
            node = TestReplica::start(next).expect("a sound machine");
            is_hidden = visible(&node, 0) == 0;
        }
        node.set(0, "k1", b"new");
        node.reap();
        let left = if is_hidden { 1 } else { 60 };
        assert_eq!((visible(&node, 0), node.count(0), visible(&node, 3)), (left, left as u64, 60), "call {calls}");
        let mut node = node.restart();
        node.reap();
        assert_eq!((visible(&node, 0), node.count(0), visible(&node, 3)), (left, left as u64, 60), "call {calls}");
    }
    assert!(seen, "no failure came between decision and drop");
}
