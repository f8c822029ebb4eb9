//! Tests of keys that expire while a command on them is under way.

use crate::scenarios::key_locks_cluster::{LockCluster, MS, SECOND};
use crate::sim::faults::{Fault, node_name, others};
use crate::sim::machine::PauseKind;
use crate::sim::trio::{PendingReply, Trio};

const SLOT_READ: &str = "EVAL \"return redis.call('exists', KEYS[1])\" 1 k";
const LOCKING_READ: &str = "EVAL \"return redis.call('exists', KEYS[1])\" 2 k other";

/// Returns a cluster and the leader of the key `k`.
fn found(seed: u64) -> (Trio, usize) {
    let mut trio = Trio::found(seed);
    trio.world.advance(5 * SECOND);
    let ring = trio.ask(0, "RING KEY k");
    let leader = (0..3).min_by_key(|node| ring.find(&format!("\n{}\r", node_name(*node)))).unwrap();
    (trio, leader)
}

fn large_push() -> String {
    format!("RPUSH k{}", format!(" {:0>100}", 0).repeat(100))
}

/// Returns once the TTL of `k` has passed. The leader has run `update` before that, and the result needs another 60 ms.
fn expire_during(trio: &mut Trio, leader: usize, update: &str) -> PendingReply {
    assert_eq!(trio.ask(leader, "PEXPIRE k 250"), ":1\r\n");
    trio.world.advance(10 * MS);
    others(leader).into_iter().for_each(|node| trio.inject(Fault::Delay(leader, node, 100)));
    let pending = trio.send(leader, update);
    trio.world.advance(240 * MS);
    pending
}

#[test]
fn read_does_not_miss_a_key_that_an_update_in_flight_keeps() {
    let (mut trio, leader) = found(5211);
    // Over the slow links, the recovery of the transaction log would outlast the TTL.
    trio.ask(leader, "MULTI\nSET k v\nEXEC");
    for (create, update, read) in [
        ("SET k v", "PERSIST k", "EXISTS k"),
        ("SET k v", "PEXPIRE k 60000", "STRLEN k"),
        ("SET k v", "GETEX k PERSIST", "EXISTS absent k"),
        ("SET k v", "SET k w XX", "EXISTS k"),
        ("SET k v", "MULTI\nPERSIST k\nEXEC", "EXISTS k"),
        ("SET k v", "PERSIST k", "MULTI\nGET other\nEXISTS k\nEXEC"),
        (&large_push(), "PERSIST k", "EXISTS k"),
    ] {
        trio.ask(leader, &format!("DEL k\n{create}"));
        let pending = expire_during(&mut trio, leader, update);
        let reply = trio.ask(others(leader)[0], read);
        trio.await_reply(&pending);
        trio.inject(Fault::Heal);
        trio.world.advance(SECOND);
        assert_eq!(trio.ask(leader, "EXISTS k"), ":1\r\n", "{update}");
        assert!(reply.ends_with(":1\r\n"), "{update}, {read}: {reply}");
    }
}

#[test]
fn former_leader_does_not_bring_back_a_key_that_was_shown_as_expired() {
    for read in ["EXISTS k", "PERSIST k", "SINTERCARD 2 k other", SLOT_READ, LOCKING_READ] {
        let (mut trio, leader) = found(5212);
        trio.expect_ok(leader, "SET k v");
        drop(expire_during(&mut trio, leader, "PERSIST k"));
        trio.isolate(leader);
        assert_eq!(trio.local_get(leader, "k").as_deref(), Some("v"));
        trio.world.advance(SECOND);
        assert_eq!(trio.ask(others(leader)[0], read), ":0\r\n");
        trio.inject(Fault::Heal);
        trio.wait_for_all();
        assert_eq!(trio.retry_until_ok(leader, "ALL", "EXISTS k"), ":0\r\n", "{read}");
    }
}

#[test]
fn transaction_confirms_the_expiry_of_a_large_collection() {
    for read in [SLOT_READ, LOCKING_READ] {
        let (mut trio, leader) = found(5219);
        trio.ask(leader, &format!("{}\nPEXPIRE k 50", large_push()));
        trio.world.advance(60 * MS);
        assert_eq!(trio.ask(leader, read), ":0\r\n");
        trio.world.advance(SECOND);
        for node in 0..3 {
            assert!(trio.ask(node, "INFO stats").contains("\nexpired_keys:1\r"), "{read}, node {node}");
        }
        trio.inject(Fault::Pause(leader, PauseKind::Process));
        let begun = trio.world.elapsed();
        assert_eq!(trio.ask(others(leader)[0], "LLEN k"), ":0\r\n");
        assert!(trio.world.elapsed() - begun < 150 * MS, "{read}");
    }
}

#[test]
fn expired_key_is_read_while_any_replica_hangs() {
    let (mut trio, _) = found(5213);
    for node in 0..3 {
        trio.expect_ok(node, "SET k v PX 50");
        trio.world.advance(60 * MS);
        trio.inject(Fault::Pause(node, PauseKind::Process));
        let begun = trio.world.elapsed();
        assert_eq!(trio.get(others(node)[0], "k"), None);
        assert!(trio.world.elapsed() - begun < 600 * MS, "node {node}");
        trio.inject(Fault::GoOn(node));
        trio.world.advance(2 * SECOND);
    }
}

#[test]
fn only_the_first_quorum_read_of_an_expired_key_needs_the_leader() {
    let (mut trio, leader) = found(5214);
    let reader = others(leader)[0];
    trio.expect_ok(leader, "SET {k}old v PX 50");
    trio.world.advance(11 * SECOND);
    trio.ask(leader, &format!("{}\nPEXPIRE k 50\nSET {{k}}weak v PX 50\nSET {{k}}live v EX 60", large_push()));
    trio.world.advance(100 * MS);
    assert_eq!(trio.ask(reader, "LRANGE k 0 -1"), "*0\r\n");
    trio.world.advance(100 * MS);
    trio.inject(Fault::Pause(leader, PauseKind::Process));
    let begun = trio.world.elapsed();
    assert_eq!(trio.ask(reader, "EXISTS k {k}old {k}live {k}absent"), ":1\r\n");
    assert_eq!(trio.ask_at(reader, "LOCAL_QUORUM", "EXISTS {k}weak"), ":0\r\n");
    assert_eq!(trio.local_get(reader, "{k}weak"), None);
    assert!(trio.world.elapsed() - begun < 150 * MS);
}

#[test]
fn read_of_many_keys_ends_although_they_keep_expiring() {
    let (mut trio, _) = found(5215);
    let writes = Vec::from_iter((1..=200).map(|key| format!("SET k{key} v PX {}", 20 * key)));
    trio.ask(0, &writes.join("\n"));
    trio.world.advance(SECOND / 2);
    [(0, 1), (0, 2), (1, 2)].into_iter().for_each(|(one, other)| trio.inject(Fault::Delay(one, other, 10)));
    let keys = Vec::from_iter((1..=200).map(|key| format!("k{key}")));
    let reply = trio.ask(0, &format!("EXISTS {}", keys.join(" ")));
    assert!(reply[1..].trim().parse().is_ok_and(|count: u32| (150..=175).contains(&count)), "{reply}");
}

#[test]
fn relative_ttl_counts_from_the_end_of_a_wait_for_a_lock() {
    let mut test = LockCluster::found(&[]);
    let (executor, leader, key) = (test.log[0], test.replicas[0], test.x.clone());
    for command in ["SET # 1 PX 500", "SET # 1 XX PX 500", "PSETEX # 500 1", "PEXPIRE # 500", "GETEX # PX 500"] {
        drop(test.run_until_commit(executor, &test.incr_both()));
        let waiting = test.cluster.send(leader, &command.replace('#', &key));
        test.advance(900 * MS);
        assert!(!waiting.is_finished());
        test.heal();
        test.reply(&waiting);
        assert_eq!(test.cluster.ask(leader, &format!("PERSIST {key}")), ":1\r\n", "{command}");
        test.advance(2 * SECOND);
    }
}

/// Returns a write that all nodes now refuse.
pub(crate) fn fill_disks(trio: &mut Trio) -> String {
    for node in 0..3 {
        let disk = trio.world.machine(node_name(node)).disk();
        disk.set_capacity(Some(disk.used_bytes()));
    }
    trio.world.advance(2 * SECOND);
    let fill = format!("SET filler {}", "x".repeat(30_000));
    for node in 0..3 {
        assert!((0..300).any(|_| trio.ask_at(node, "ONE", &fill).starts_with("-MISCONF")));
    }
    fill
}

#[test]
fn expired_key_is_read_while_all_disks_are_full() {
    let (mut trio, leader) = found(5216);
    trio.ask(leader, &format!("SET live v\nSET small v EX 20\nSET other v EX 20\n{}\nEXPIRE k 20", large_push()));
    let expiry = trio.world.elapsed() + 20 * SECOND;
    let fill = fill_disks(&mut trio);
    trio.world.advance(expiry + 100 * MS - trio.world.elapsed());
    assert_eq!(trio.ask(others(leader)[0], "GET small\nLLEN k\nEXISTS live"), "$-1\r\n:0\r\n:1\r\n");
    assert_eq!(trio.ask(leader, "MULTI\nEXISTS other\nEXEC"), "+OK\r\n+QUEUED\r\n*1\r\n:0\r\n");
    assert!(trio.ask(leader, &fill).starts_with("-MISCONF"));
}

#[test]
fn unconfirmed_expiry_fails_no_other_read() {
    let (mut trio, leader) = found(5217);
    trio.ask(leader, "SET live v\nSET k v PX 500");
    trio.world.advance(SECOND);
    (0..3).for_each(|node| trio.world.slow_down(node_name(node), 20 * SECOND));
    let replies = trio.ask(others(leader)[0], "EXISTS live\nGET k\nEXISTS live");
    assert!(replies.starts_with(":1\r\n-TIMEOUT") && replies.ends_with("\n:1\r\n"), "{replies}");
}

#[test]
fn live_key_is_read_while_no_successor_can_confirm_an_expiry() {
    let (mut trio, leader) = found(5218);
    trio.ask(leader, "SET live v\nSET k v PX 500");
    trio.world.advance(SECOND);
    others(leader).into_iter().for_each(|node| trio.world.slow_down(node_name(node), 20 * SECOND));
    trio.inject(Fault::Pause(leader, PauseKind::Process));
    trio.world.advance(SECOND);
    let replies = trio.ask(others(leader)[0], "GET k\nEXISTS live");
    assert!(replies.starts_with("-TIMEOUT the key's leader") && replies.ends_with("\n:1\r\n"), "{replies}");
}

/// Returns commands that create the hash `k` with the field `f`: one that is stored inline, and one in chunks.
fn hashes() -> [String; 2] {
    let fields: String = (0..200).map(|field| format!(" {field} {:0>100}", 0)).collect();
    ["HSET k f v g v".to_owned(), format!("HSET k f v{fields}")]
}

/// Returns once the TTL of the field `f` has passed. The leader has removed it before that, and the result needs another 60 ms.
fn expire_field_during_persist(trio: &mut Trio, leader: usize, create: &str) -> PendingReply {
    trio.ask(leader, &format!("DEL k\n{create}"));
    trio.world.advance(100 * MS);
    assert_eq!(trio.ask(leader, "HPEXPIRE k 250 FIELDS 1 f"), "*1\r\n:1\r\n");
    trio.world.advance(10 * MS);
    others(leader).into_iter().for_each(|node| trio.inject(Fault::Delay(leader, node, 100)));
    let pending = trio.send(leader, "HPERSIST k FIELDS 1 f");
    trio.world.advance(240 * MS);
    pending
}

#[test]
fn read_does_not_miss_a_field_that_an_update_in_flight_keeps() {
    let (mut trio, leader) = found(5220);
    for create in hashes() {
        for read in ["HGET k f", "HGETALL k", "MULTI\nGET other\nHGET k f\nEXEC"] {
            let pending = expire_field_during_persist(&mut trio, leader, &create);
            let reply = trio.ask(others(leader)[0], read);
            trio.await_reply(&pending);
            trio.inject(Fault::Heal);
            trio.world.advance(SECOND);
            assert_eq!(trio.ask(leader, "HEXISTS k f"), ":1\r\n");
            assert!(reply.contains("f\r\n$1\r\nv") || reply.ends_with("$1\r\nv\r\n") && read != "HGETALL k", "{read}");
        }
    }
}

#[test]
fn read_of_another_field_confirms_no_expiry() {
    for create in hashes() {
        let (mut trio, leader) = found(5221);
        trio.ask(leader, &format!("{create}\nHSET k other 1\nHPEXPIRE k 50 FIELDS 1 f"));
        trio.world.advance(60 * MS);
        let replies = trio.ask(others(leader)[0], "WATCH k\nHGET k other\nMULTI\nHINCRBY k other 1\nEXEC");
        assert!(replies.ends_with("*1\r\n:2\r\n"), "{replies}");
    }
}

#[test]
fn hash_with_an_expired_field_is_read_while_all_disks_are_full() {
    for create in hashes() {
        let (mut trio, leader) = found(5222);
        trio.ask(leader, &format!("{create}\nHEXPIRE k 20 FIELDS 1 f"));
        let expiry = trio.world.elapsed() + 20 * SECOND;
        fill_disks(&mut trio);
        trio.world.advance(expiry + 20 * MS - trio.world.elapsed());
        let begun = trio.world.elapsed();
        assert_eq!(trio.ask(others(leader)[0], "HEXISTS k f"), ":0\r\n");
        assert!(trio.world.elapsed() - begun < 60 * MS);
    }
}
