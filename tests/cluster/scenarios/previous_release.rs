//! Tests of the entries that releases before 0.3.0 leave in the older transaction log. No node of this release writes any, so the
//! tests do.

use std::time::Duration;

use annulus_base::codec::{Reader, put_bytes};
use annulus_base::types::{Database, PartitionId};
use annulus_kv::coordinator::{Batch, ConsistencyLevels, Coordinator, ExecMode};
use annulus_kv::replica::{Action, Outcome};
use annulus_model::quorum::ConsistencyLevel;
use tokio::time::sleep;

use crate::scenarios::txn_log::{DETECTION_TIME, ask_integer, found, send_and_advance, transfer};
use crate::sim::faults::{Fault, node_name};
use crate::sim::machine::CrashKind;
use crate::sim::trio::Trio;

const MS: Duration = Duration::from_millis(1);
/// The older log without records. Its history, from which a deposed leader learns what it has committed, has one ballot.
const EMPTY_LOG: [u8; 19] = [1, 1, 1, 0, 0, 0, 0, 0, 0, 0, 1, 0, 0, 0, 0, 0, 0, 0, 7];

/// The key of the older log of `partition`. That of the current log has a zero byte before it.
fn older_log_key(coordinator: &Coordinator, partition: PartitionId) -> [u8; 2] {
    coordinator.replica().layout().first_slot(partition).some_key()
}

/// Writes `value` to a log on all replicas, or without one returns the local copy.
async fn access_log(coordinator: &Coordinator, log: &[u8], value: Option<&[u8]>) -> Option<Vec<u8>> {
    let mut batch = Batch::default();
    batch.clear(coordinator.replica().clock().hlc_now().wall_ms());
    batch.set_levels(ConsistencyLevels { read: ConsistencyLevel::One, write: ConsistencyLevel::All });
    let action = value.map_or(Action::Read, |value| Action::Write { value: batch.store(value), expiry: None });
    let log = batch.store(log);
    batch.push(Database::TXN_LOGS, log, action);
    coordinator.execute(ExecMode::Each, &mut batch, &[], 1).await;
    assert!(batch.failure(0, 1).is_none(), "{:?}", batch.failure(0, 1));
    if let Outcome::Found(found) = batch.outcome(0) { Some(batch.bytes(found.value).to_vec()) } else { None }
}

/// Converts the records of a current log's first batch to an older log. `None` if there are none.
fn to_older_log(current: &[u8]) -> Option<Vec<u8>> {
    let mut reader = Reader::new(current.strip_prefix(&[3])?);
    for _ballot in 0..reader.varint().unwrap() {
        reader.varint().and(reader.varint()).and(reader.varint()).unwrap();
    }
    assert_eq!(reader.varint().unwrap(), 0, "flushes");
    if reader.varint().unwrap() == 0 {
        return None;
    }
    skip_holders(&mut reader);
    assert_eq!(reader.varint().unwrap(), 0, "the records are in the head");
    let mut reader = Reader::new(reader.prefixed().unwrap());
    let mut older = EMPTY_LOG.to_vec();
    while !reader.is_empty() {
        put_bytes(&mut older, reader.prefixed().unwrap());
        put_bytes(&mut older, reader.prefixed().unwrap());
        skip_holders(&mut reader);
    }
    Some(older)
}

fn skip_holders(reader: &mut Reader<'_>) {
    for _holder in 0..reader.varint().unwrap() {
        reader.varint().unwrap();
    }
}

/// Runs the first transaction of the partition of `key` on node 0, and returns an older log with its records.
fn record_entry(trio: &mut Trio, key: &str, command: &str) -> Vec<u8> {
    let pending = trio.send(0, command);
    let key = key.to_owned();
    let entry = trio.world.with_coordinator(node_name(0), |coordinator| async move {
        let log = coordinator.transactions().unwrap().log_for(&[(Database(0), key.as_bytes())]).unwrap();
        let [high, low] = older_log_key(&coordinator, log);
        loop {
            match access_log(&coordinator, &[0, high, low], None).await.as_deref().and_then(to_older_log) {
                Some(entry) => return entry,
                None => sleep(MS).await,
            }
        }
    });
    let reply = trio.await_reply(&pending).unwrap();
    assert!(!reply.starts_with('-'), "{reply}");
    entry
}

/// [`access_log`] through node 2, for the older log of the partition of `key`.
fn access_older_log(trio: &mut Trio, key: &str, value: Option<Vec<u8>>) -> Option<Vec<u8>> {
    let key = key.to_owned();
    trio.world.with_coordinator(node_name(2), |coordinator| async move {
        let partition = coordinator.replica().partition_of(Database(0), key.as_bytes());
        access_log(&coordinator, &older_log_key(&coordinator, partition), value.as_deref()).await
    })
}

/// Returns a cluster whose node 0 has committed an LMOVE between two large lists to the older log, and has written neither
/// list. The records come from another run with the same seed.
fn found_with_unapplied_move(seed: u64) -> (Trio, [String; 2]) {
    let found_with_lists = || {
        let (mut trio, keys) = found(seed);
        let jobs = Vec::from_iter((0..100).map(|job| format!("{job:040}"))).join(" ");
        for key in &keys {
            ask_integer(&mut trio, 0, &format!("RPUSH {key} {jobs}"));
        }
        trio.world.advance(100 * MS);
        (trio, keys)
    };
    let entry = {
        let (mut trio, [from, to]) = found_with_lists();
        record_entry(&mut trio, &from, &format!("LMOVE {from} {to} LEFT RIGHT"))
    };
    let (mut trio, keys) = found_with_lists();
    trio.world.advance(100 * MS);
    access_older_log(&mut trio, &keys[0], Some(entry));
    assert_eq!(lengths(&mut trio, &keys), [100, 100]);
    (trio, keys)
}

fn lengths(trio: &mut Trio, keys: &[String; 2]) -> [i64; 2] {
    keys.each_ref().map(|key| ask_integer(trio, 2, &format!("LLEN {key}")))
}

/// No command before this check involves a leader.
fn assert_move_is_swept(trio: &mut Trio, keys: &[String; 2]) {
    trio.world.advance(DETECTION_TIME);
    assert_eq!(access_older_log(trio, &keys[0], None).unwrap(), EMPTY_LOG);
    assert_eq!(lengths(trio, keys), [99, 101]);
    assert_eq!(trio.ask(2, &format!("LINDEX {} -1", keys[1])), format!("$40\r\n{:040}\r\n", 0));
    assert_eq!(ask_integer(trio, 1, "DBSIZE"), 2);
}

#[test]
fn older_log_is_swept_after_its_leader_dies() {
    let (mut trio, keys) = found_with_unapplied_move(995);
    trio.inject(Fault::Die(0, CrashKind::Power));
    assert_move_is_swept(&mut trio, &keys);
}

#[test]
fn older_log_is_swept_after_all_nodes_restart() {
    let (mut trio, keys) = found_with_unapplied_move(996);
    (0..3).for_each(|node| trio.inject(Fault::Die(node, CrashKind::Kill)));
    (0..3).for_each(|node| trio.inject(Fault::Start(node)));
    trio.wait_for_all();
    assert_move_is_swept(&mut trio, &keys);
}

/// The commands arrive before the entry is old enough for the sweep.
#[test]
fn successor_recovers_the_older_log_before_it_computes() {
    for locks_keys in [false, true] {
        let (mut trio, [from, to]) = found_with_unapplied_move(997);
        trio.inject(Fault::Die(0, CrashKind::Kill));
        trio.world.advance(100 * MS);
        let command = if locks_keys { format!("LMOVE {from} {to} LEFT RIGHT") } else { format!("LPOP {from}") };
        assert_eq!(trio.ask(1, &command), format!("$40\r\n{:040}\r\n", 1));
        assert_eq!(lengths(&mut trio, &[from, to]), [98, 101 + i64::from(locks_keys)]);
    }
}

/// An applied entry stays in the older log until it is swept.
#[test]
fn successor_recovers_the_older_log_while_its_keys_are_locked() {
    let (mut trio, [from, to]) = found(994);
    let entry = record_entry(&mut trio, &from, &transfer(&from, &to));
    access_older_log(&mut trio, &from, Some(entry));
    trio.world.advance(300 * MS);
    send_and_advance(&mut trio, &transfer(&from, &to), 0);
    let is_locked = (0..100).any(|_| {
        trio.world.advance(MS);
        trio.ask(1, "INFO cluster").contains("cluster_lock_holders:1")
    });
    assert!(is_locked, "the transaction has locked nothing");
    trio.inject(Fault::Die(0, CrashKind::Kill));
    trio.world.advance(DETECTION_TIME);
    let pair = [&from, &to].map(|key| ask_integer(&mut trio, 1, &format!("INCRBY {key} 0")));
    assert!(pair == [-1, 1] || pair == [-2, 2], "{pair:?}");
}
