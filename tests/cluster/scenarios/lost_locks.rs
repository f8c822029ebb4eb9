//! Tests that a node which cannot read its stored locks joins no quorum until it has been repaired.

use std::path::Path;

use annulus::cli::{LostLedger, SalvageMode, salvage};
use annulus_base::codec::crc64;
use annulus_base::types::{Database, SLOTS};
use annulus_env::{Disk as _, OpenMode};

use crate::scenarios::key_locks_cluster::{SECOND, incr_both};
use crate::sim::cluster::Cluster;
use crate::sim::faults::{Fault, node_name};
use crate::sim::machine::CrashKind;

const DATA_BLOCK: u8 = 1;

/// Damages the last data block of each table. The cells of locks sort after all keys.
fn damage_locks(cluster: &mut Cluster, node: usize) {
    let disk = cluster.world.machine(node_name(node)).disk();
    let store = Path::new("/data/store");
    let tables: Vec<_> = disk.list(store).unwrap().into_iter().filter(|name| name.ends_with(".table")).collect();
    assert!(!tables.is_empty());
    for name in tables {
        let file = disk.open(&store.join(name), OpenMode::ReadWrite).unwrap();
        let mut bytes = vec![0; file.len().unwrap() as usize];
        file.read_at(&mut bytes, 0).unwrap();
        let mut end = 0;
        while bytes[end + 8] == DATA_BLOCK {
            // A block starts with the checksum of the rest of it, and does not state its compressed length.
            let (checksum, rest) = bytes[end..].split_first_chunk().unwrap();
            end += 8 + (1..rest.len()).find(|len| crc64(&rest[..*len]) == u64::from_le_bytes(*checksum)).unwrap();
        }
        file.write_at(&[!bytes[end - 1]], end as u64 - 1).unwrap();
        file.sync().unwrap();
    }
}

/// Returns three nodes whose locks are in tables, and whose key `recent` is not.
fn cluster_with_flushed_locks() -> Cluster {
    let mut cluster = Cluster::with_nodes(3, 6791, &[("reactors", "4")]);
    cluster.world.advance(2 * SECOND);
    assert_eq!(cluster.ask(0, &incr_both("a", "b")), ":1\r\n");
    let value = "x".repeat(30_000);
    for key in 0..300 {
        cluster.expect_ok(0, &format!("SET {{filler}}{key} {value}"));
    }
    cluster.expect_ok(0, "SET recent 1");
    cluster.world.advance(5 * SECOND);
    cluster
}

#[test]
fn quarantine_for_lost_locks_ends_without_a_corrupt_table() {
    let mut cluster = Cluster::with_nodes(3, 6792, &[("reactors", "4")]);
    cluster.world.advance(2 * SECOND);
    cluster.world.with_coordinator(node_name(1), |it| async move {
        let lock_cell = [&SLOTS.to_be_bytes()[..], &[Database::TXN_LOGS.0, 0, 7]].concat();
        it.replica().engine().overwrite(&lock_cell, &[&b"no locks"[..]]).is_ok()
    });
    assert_eq!(cluster.ask_at(1, "ALL", "SET recent 1"), "+OK\r\n");
    cluster.inject(Fault::Die(1, CrashKind::Kill));
    cluster.inject(Fault::Start(1));
    cluster.wait_for_all();
    assert_eq!(cluster.persistence_field(1, "data_setback"), "salvaged");
    cluster.wait_until_repaired(1);
    cluster.inject(Fault::Die(0, CrashKind::Kill));
    cluster.world.advance(5 * SECOND);
    assert_eq!(cluster.get(1, "recent").as_deref(), Some("1"));
}

#[test]
fn node_that_cannot_load_its_locks_is_quarantined() {
    let mut cluster = cluster_with_flushed_locks();
    // While a member is down, no table is repaired.
    [1, 2].into_iter().for_each(|node| cluster.inject(Fault::Die(node, CrashKind::Kill)));
    damage_locks(&mut cluster, 1);
    cluster.inject(Fault::Start(1));
    cluster.world.advance(10 * SECOND);
    for node in [0, 1] {
        for command in ["GET recent", "SET recent 2"] {
            let reply = cluster.ask(node, command);
            assert!(reply.starts_with("-UNAVAILABLE") && reply.contains("quarantined"), "{command}: {reply}");
        }
    }

    cluster.inject(Fault::Start(2));
    let is_repaired = (0..120).any(|_| {
        cluster.world.advance(SECOND);
        let info = cluster.ask(1, "INFO persistence");
        info.contains("data_setback:none") && info.contains("tables_damaged:0")
    });
    assert!(is_repaired, "{}", cluster.ask(1, "RING"));
    cluster.inject(Fault::Die(0, CrashKind::Kill));
    cluster.world.advance(5 * SECOND);
    assert_eq!(cluster.get(1, "recent").as_deref(), Some("1"));
    assert_eq!(cluster.ask(1, &incr_both("a", "b")), ":2\r\n");
}

#[test]
fn last_member_that_cannot_read_its_locks_serves_after_a_salvage() {
    let mut cluster = cluster_with_flushed_locks();
    (0..3).for_each(|node| cluster.inject(Fault::Die(node, CrashKind::Kill)));
    damage_locks(&mut cluster, 1);
    cluster.recover(1, &[0, 2]);
    cluster.world.advance_until(20 * SECOND, |events| events.count(node_name(1), "annulus salvage --data") == 1);
    cluster.inject(Fault::Die(1, CrashKind::Kill));
    let env = cluster.world.machine(node_name(1)).start().env;
    assert!(salvage(&env, Path::new("/data"), (SalvageMode::Write, LostLedger::Refuse)).unwrap().is_sound());
    cluster.inject(Fault::Start(1));
    cluster.world.advance_until(20 * SECOND, |events| events.count(node_name(1), "serves") == 2);
    assert_eq!(cluster.get(1, "recent").as_deref(), Some("1"));
}
