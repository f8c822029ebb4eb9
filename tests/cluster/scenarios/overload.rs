//! Tests of peer connections and executors that have more requests than they serve at a time.

use annulus_kv::thresholds::Threshold;

use crate::scenarios::anti_entropy::coordinator_counter;
use crate::scenarios::key_locks_cluster::{KEY_IN_FIRST_SLOT, MS, SECOND, find_key, preference_list};
use crate::scenarios::large_transfers::is_error;
use crate::sim::faults::{Fault, node_name};
use crate::sim::machine::CrashKind;
use crate::sim::trio::Trio;

/// Each command needs the other node's answers, and the commands alone exceed what a connection serves.
#[test]
fn commands_that_two_nodes_forward_to_each_other_do_not_block_their_writes() {
    let limit = Threshold::ServedBytes.least();
    Threshold::ServedBytes.set(limit);
    let mut trio = Trio::found(6801);
    trio.world.advance(10 * SECOND);
    let tags = [0, 1].map(|leader| find_key(&mut trio, |list| list[0] == leader));
    trio.inject(Fault::Die(2, CrashKind::Kill));
    trio.world.advance(2 * SECOND);
    let value = "x".repeat(limit / 4);
    let mut pending = Vec::new();
    for client in 0..56 {
        let tag = tags[client % 2].trim_matches(['{', '}']);
        pending.push(trio.send(1 - client % 2, &format!("HSET {{{tag}}}{client} body {value}")));
    }
    let replies: Vec<_> = pending.iter().map(|pending| trio.await_reply(pending).unwrap()).collect();
    drop(trio);
    Threshold::ServedBytes.set(Threshold::ServedBytes.production());
    assert_eq!(replies, [":1\r\n"; 56]);
}

/// Small batches and slow links leave the executor time for about 30 transactions a second.
#[test]
fn transactions_that_queue_for_longer_than_the_timeout_all_run_once() {
    let small = [Threshold::TxnBatchKeys, Threshold::ServedRequests];
    Threshold::TxnBatchKeys.set(4);
    Threshold::ServedRequests.set(Threshold::ServedRequests.least());
    let mut trio = Trio::found(6803);
    trio.world.advance(10 * SECOND);
    let [executor, origin, _] = preference_list(&mut trio, KEY_IN_FIRST_SLOT);
    let txn = |client: usize| format!("MULTI\nINCR a{client}\nINCR b{client}\nEXEC");
    (0..20).for_each(|client| drop(trio.ask(origin, &txn(1000 + client))));
    (0..3).for_each(|node| trio.inject(Fault::Delay(node, (node + 1) % 3, 10)));
    trio.world.advance(100 * MS);
    let begun = trio.world.elapsed();
    let pending = Vec::from_iter((0..130).map(|client| trio.send([executor, origin][client % 2], &txn(client))));
    let replies = Vec::from_iter(pending.iter().map(|pending| trio.await_reply(pending).unwrap_or_default()));
    let (time, timeouts) = (trio.world.elapsed() - begun, coordinator_counter(&mut trio, executor, "timeouts"));
    drop(trio);
    small.iter().for_each(|threshold| threshold.set(threshold.production()));
    let failed = Vec::from_iter(replies.iter().filter(|reply| is_error(reply) || !reply.ends_with(":1\r\n:1\r\n")));
    assert!(
        failed.is_empty() && timeouts == 0,
        "{} failed in {time:?}, {timeouts} timeouts: {:?}",
        failed.len(),
        failed.first()
    );
    assert!(time > 3 * SECOND, "the queue was short: {time:?}");
}

/// A script has locked the key of the first one, which goes to the back of a queue of several timeouts.
#[test]
fn transaction_whose_locks_were_refused_waits_in_a_long_queue() {
    Threshold::TxnBatchKeys.set(4);
    let mut trio = Trio::found(6805);
    trio.world.advance(10 * SECOND);
    let [executor, ..] = preference_list(&mut trio, KEY_IN_FIRST_SLOT);
    let txn = |client: usize| format!("MULTI\nINCR a{client}\nINCR b{client}\nEXEC");
    (0..20).for_each(|client| drop(trio.ask(executor, &txn(1000 + client))));
    let held = find_key(&mut trio, |list| list[0] != executor);
    for node in 0..3 {
        trio.inject(Fault::Delay(node, (node + 1) % 3, 10));
        trio.world.machine(node_name(node)).cpu().set_script_time(SECOND);
    }
    trio.send(executor, &format!("EVAL \"for i = 1, 400000 do end return redis.call('incr', KEYS[1])\" 1 {held}"));
    trio.world.advance(400 * MS);
    let (begun, refused) =
        (trio.world.elapsed(), trio.send(executor, &format!("MULTI\nINCR {held}\nINCR other\nEXEC")));
    trio.world.advance(10 * MS);
    (0..220).for_each(|client| drop(trio.send(executor, &txn(client))));
    let (reply, time) = (trio.await_reply(&refused).unwrap_or_default(), trio.world.elapsed() - begun);
    drop(trio);
    Threshold::TxnBatchKeys.set(Threshold::TxnBatchKeys.production());
    assert!(reply.ends_with(":2\r\n:1\r\n") && time > 4 * SECOND, "{reply} after {time:?}");
}

/// Eight requests for the lock would take longer than the timeout.
#[test]
fn key_that_cannot_be_locked_fails_no_other_transaction_on_slow_links() {
    let mut trio = Trio::found(6806);
    trio.world.advance(10 * SECOND);
    let [executor, ..] = preference_list(&mut trio, KEY_IN_FIRST_SLOT);
    let txn = |client: usize| format!("MULTI\nINCR a{client}\nINCR b{client}\nEXEC");
    (0..4).for_each(|client| drop(trio.ask(executor, &txn(client))));
    let held = find_key(&mut trio, |list| list[0] != executor);
    (0..3).for_each(|node| trio.world.machine(node_name(node)).cpu().set_script_time(5 * SECOND));
    trio.send(executor, &format!("EVAL \"for i = 1, 400000 do end return redis.call('incr', KEYS[1])\" 1 {held}"));
    trio.world.advance(500 * MS);
    (0..3).for_each(|node| trio.inject(Fault::Delay(node, (node + 1) % 3, 140)));
    trio.world.advance(SECOND);
    let stuck = trio.send(executor, &format!("MULTI\nINCR {held}\nINCR other\nEXEC"));
    for pending in Vec::from_iter((0..4).map(|client| trio.send(executor, &txn(client)))) {
        let reply = trio.await_reply(&pending).unwrap_or_default();
        assert!(reply.ends_with(":2\r\n:2\r\n"), "{reply}");
    }
    assert!(!stuck.is_finished(), "{:?}", trio.await_reply(&stuck));
}

/// The connection serves four of them at a time, and each takes a round trip.
#[test]
fn forwarded_commands_wait_for_their_turn_without_a_timeout() {
    let limit = Threshold::ServedBytes.least();
    Threshold::ServedBytes.set(limit);
    let mut trio = Trio::found(6804);
    trio.world.advance(10 * SECOND);
    let tag = find_key(&mut trio, |list| list[0] == 1);
    trio.ask(0, &format!("INCR {tag}"));
    (0..3).for_each(|node| trio.inject(Fault::Delay(node, (node + 1) % 3, 60)));
    let (begun, value) = (trio.world.elapsed(), "x".repeat(limit / 4));
    let pending = Vec::from_iter((0..140).map(|client| trio.send(0, &format!("APPEND {tag}{client} {value}"))));
    let replies = Vec::from_iter(pending.iter().map(|pending| trio.await_reply(pending).unwrap()));
    let time = trio.world.elapsed() - begun;
    drop(trio);
    Threshold::ServedBytes.set(Threshold::ServedBytes.production());
    assert_eq!(replies.iter().find(|reply| is_error(reply)), None);
    assert!(time > 3 * SECOND, "the queue was short: {time:?}");
}
