//! Nodes that start on the wrong data: a copy beside the running original, an empty volume, or a snapshot.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use annulus_env::Disk as _;
use annulus_env::sim::SimDisk;
use annulus_kv::ledger::Ledger;

use crate::scenarios::tombstone_gc::{now_ms, parse_purge_floor};
use crate::sim::cluster::{Cluster, Overrides, PORT};
use crate::sim::faults::{Fault, node_name};
use crate::sim::machine::CrashKind;
use crate::sim::net::ip;

const SECOND: Duration = Duration::from_secs(1);
const LIMIT: Duration = Duration::from_secs(120);
const KEYS: usize = 20;

fn filled(seed: u64, overrides: Overrides) -> Cluster {
    let mut cluster = Cluster::with_nodes(3, seed, overrides);
    cluster.world.advance(3 * SECOND);
    set_all(&mut cluster, 0, "old");
    cluster
}

fn set_all(cluster: &mut Cluster, node: usize, prefix: &str) {
    (0..KEYS).for_each(|key| cluster.expect_ok(node, &format!("SET {prefix}{key} {key}")));
}

#[track_caller]
fn check_all(cluster: &mut Cluster, node: usize, level: &str, prefix: &str) {
    for key in (0..KEYS).map(|key| key.to_string()) {
        let reply = cluster.ask_at(node, level, &format!("GET {prefix}{key}"));
        assert_eq!(reply, format!("${}\r\n{key}\r\n", key.len()), "{prefix}{key} at {}", node_name(node));
    }
}

/// Repeats `command` until its reply satisfies `is_done`.
#[track_caller]
fn wait(cluster: &mut Cluster, (node, command): (usize, &str), is_done: impl Fn(&str) -> bool) {
    let end = cluster.world.elapsed() + LIMIT;
    while !cluster.try_ask(node, command).is_some_and(|reply| is_done(&reply)) {
        assert!(cluster.world.elapsed() < end, "{}", cluster.world.events.text());
        cluster.world.advance(SECOND / 4);
    }
}

/// Returns a disk like the one that `SNAPSHOT` makes of a running node.
pub(super) fn snapshot(cluster: &mut Cluster, node: usize) -> SimDisk {
    let copy = cluster.world.machine(node_name(node)).copy_disk();
    Ledger::open(Arc::new(copy.clone()), Path::new("/data")).unwrap().mark_restored(1).unwrap();
    copy
}

pub(super) fn restart_on(cluster: &mut Cluster, node: usize, disk: SimDisk) {
    cluster.inject(Fault::Die(node, CrashKind::Kill));
    cluster.world.machine(node_name(node)).set_disk(disk);
    cluster.inject(Fault::Start(node));
}

/// The original has not stopped, is still up for the others, and takes part in writes.
#[track_caller]
fn check_original(cluster: &mut Cluster) {
    cluster.inject(Fault::Heal);
    cluster.world.advance(8 * SECOND);
    assert_eq!(cluster.world.events.count("three", "ended"), 0, "{}", cluster.world.events.text());
    cluster.wait_for_all();
    assert!(!cluster.ask(0, "RING NODES").contains("down"));
    assert_eq!(cluster.ask_at(0, "ALL", "SET k v"), "+OK\r\n");
}

#[test]
fn a_copy_does_not_start_while_the_original_is_up() {
    let mut cluster = filled(1101, &[]);
    // It reaches everybody, only the other members, or only the original.
    for cut in [&[][..], &[2], &[0, 1]] {
        let disk = snapshot(&mut cluster, 2);
        let copy = cluster.start_copy(2, disk);
        cut.iter().for_each(|node| cluster.inject(Fault::Cut(copy, *node)));
        cluster.wait_until_ended(copy, 10 * SECOND);
        let events = &cluster.world.events;
        assert_eq!(events.count(node_name(copy), "is a copy of a running node's data"), 1, "{}", events.text());
    }
    check_original(&mut cluster);
}

#[test]
fn a_copy_that_started_in_isolation_stops_when_it_reaches_the_cluster() {
    for (seed, is_original_newer) in [(1102, false), (1103, true)] {
        let mut cluster = filled(seed, &[]);
        let disk = snapshot(&mut cluster, 2);
        let copy = cluster.start_copy(2, disk);
        cluster.isolate(copy);
        cluster.world.advance_until(10 * SECOND, |events| events.count(node_name(copy), "serves") == 1);
        assert_eq!(cluster.local_get(copy, "old1").as_deref(), Some("1"), "a backup can be read in isolation");
        if is_original_newer {
            cluster.inject(Fault::Die(2, CrashKind::Kill));
            cluster.inject(Fault::Start(2));
            cluster.wait_for_all();
        }
        cluster.inject(Fault::Heal);
        cluster.world.advance_until(20 * SECOND, |events| events.count(node_name(copy), "ended: Twin") == 1);
        cluster.inject(Fault::Die(copy, CrashKind::Kill));
        check_original(&mut cluster);
    }
}

/// The original's machine vanishes without closing its connections, so the members still have them when the copy starts.
#[test]
fn a_copy_takes_over_at_a_new_address_when_the_original_is_down() {
    let mut cluster = filled(1104, &[]);
    let disk = snapshot(&mut cluster, 2);
    set_all(&mut cluster, 0, "new");
    cluster.isolate(2);
    let copy = cluster.start_copy(2, disk);
    cluster.inject(Fault::Cut(copy, 2));
    wait_until_caught_up(&mut cluster, copy);
    check_all(&mut cluster, copy, "ONE", "new");
    // Now the original is the duplicate.
    cluster.inject(Fault::Heal);
    cluster.world.advance_until(20 * SECOND, |events| events.count("three", "ended: Twin") == 1);
    cluster.inject(Fault::Die(2, CrashKind::Kill));
    check_all(&mut cluster, copy, "ALL", "old");
    assert_eq!(cluster.world.events.count(node_name(copy), "ended"), 0);
}

/// Starts the third node on an empty disk, waits until it has replaced itself, and returns its real disk.
fn start_unmounted(cluster: &mut Cluster) -> SimDisk {
    let served = cluster.world.events.count("three", "serves");
    let real = cluster.lose_disk(2, 0);
    cluster.inject(Fault::Start(2));
    cluster.world.advance_until(LIMIT, |events| events.count("three", "serves") > served);
    real
}

fn wait_for_three_members(cluster: &mut Cluster) {
    wait(cluster, (0, "INFO cluster"), |info| {
        info.contains("cluster_nodes:3\r") && info.contains("cluster_nodes_unreachable:0\r")
    });
    wait(cluster, (0, "RING"), |ring| ring.contains("moving-arcs\r\n:0\r\n"));
    let nodes = cluster.ask(0, "RING NODES");
    assert!(nodes.contains("\r\nthree\r\n") && !nodes.contains("lost"), "{nodes}");
}

fn has_old_data_dir(cluster: &mut Cluster, node: usize) -> bool {
    let names = cluster.world.machine(node_name(node)).disk().list(Path::new("/data")).unwrap();
    names.iter().any(|name| name.starts_with("left-"))
}

/// With one replica the replacement can never be filled, and the real disk has the only copy of its keys.
#[test]
fn a_node_that_is_still_being_replaced_takes_its_place_back_with_its_data() {
    let overrides: [Overrides; 2] = [&[("move-bandwidth", "20KB")], &[("replicas", "1")]];
    for (seed, overrides) in (1111..).zip(overrides) {
        let mut cluster = filled(seed, overrides);
        let value = "x".repeat(10_000);
        (0..40).for_each(|key| cluster.expect_ok(0, &format!("SET large{key} {value}")));
        let real = start_unmounted(&mut cluster);
        let has_quorum = overrides[0].0 != "replicas";
        if has_quorum {
            set_all(&mut cluster, 2, "new");
            // Some partitions have moved by then, and others have not.
            cluster.world.advance(9 * SECOND);
        }
        assert!(cluster.ask(0, "RING NODES").contains("three-lost-"));
        restart_on(&mut cluster, 2, real);
        // It may be restarted while it has the name of a replaced node.
        wait(&mut cluster, (2, "RING NODES"), |nodes| nodes.contains("three-lost-"));
        cluster.inject(Fault::Die(2, CrashKind::Kill));
        cluster.inject(Fault::Start(2));
        wait_for_three_members(&mut cluster);
        assert!(!has_old_data_dir(&mut cluster, 2));
        check_all(&mut cluster, 2, "ALL", "old");
        if has_quorum {
            check_all(&mut cluster, 2, "ALL", "new");
        }
    }
}

#[test]
fn a_node_that_was_replaced_rejoins_with_the_writes_and_deletes_that_it_missed() {
    let mut cluster = filled(1113, &[("purge-interval", "1s")]);
    cluster.expect_ok(0, "SET deleted v");
    cluster.world.advance(SECOND);
    let real = start_unmounted(&mut cluster);
    wait_for_three_members(&mut cluster);
    assert_eq!(cluster.ask(2, "DEL deleted"), ":1\r\n");
    let deleted_ms = now_ms(&mut cluster);
    wait(&mut cluster, (0, "RING KEY deleted"), |reply| parse_purge_floor(reply) >= Some(deleted_ms));
    // Only the first node and the replacement have these, and the replacement takes the hints with it.
    cluster.inject(Fault::Die(1, CrashKind::Kill));
    set_all(&mut cluster, 2, "new");
    restart_on(&mut cluster, 2, real);
    cluster.inject(Fault::Start(1));
    cluster.world.advance_until(LIMIT, |events| events.count("three", "ended: Replaced") == 1);
    cluster.inject(Fault::Die(2, CrashKind::Kill));
    cluster.inject(Fault::Start(2));
    wait_for_three_members(&mut cluster);
    assert!(has_old_data_dir(&mut cluster, 2));
    cluster.inject(Fault::Die(0, CrashKind::Power));
    for prefix in ["old", "new"] {
        check_all(&mut cluster, 2, "ONE", prefix);
    }
    assert_eq!([1, 2].map(|node| cluster.local_get(node, "deleted")), [None, None]);
}

/// Stops the third node, starts it on `disk` at a new address, and waits until the topology has that address.
fn move_third(cluster: &mut Cluster, disk: SimDisk) {
    cluster.inject(Fault::Die(2, CrashKind::Kill));
    let moved = cluster.start_copy(2, disk);
    let address = format!("{}:{PORT}", ip(node_name(moved)));
    wait(cluster, (0, "RING NODES"), |nodes| nodes.contains(&address));
    wait_for_three_members(cluster);
}

#[test]
fn a_reinstated_node_announces_its_new_address() {
    let mut cluster = filled(1115, &[("replicas", "1")]);
    let real = start_unmounted(&mut cluster);
    move_third(&mut cluster, real);
    check_all(&mut cluster, 0, "ALL", "old");
}

/// Replaces the third node, and runs its old disk on another machine until that learns of the replacement. Returns that
/// machine's index.
fn with_old_disk(seed: u64) -> (Cluster, usize) {
    let mut cluster = filled(seed, &[]);
    let old = start_unmounted(&mut cluster);
    wait_for_three_members(&mut cluster);
    let revived = cluster.start_copy(2, old);
    cluster.wait_until_ended(revived, LIMIT);
    (cluster, revived)
}

/// Starts `node`, which must exit with "has left" and keep its data in place.
#[track_caller]
fn check_stays_out(cluster: &mut Cluster, node: usize) {
    let before = cluster.world.events.count(node_name(node), "has left its cluster");
    cluster.inject(Fault::Start(node));
    cluster.world.advance_until(10 * SECOND, |events| events.count(node_name(node), "has left its cluster") > before);
    cluster.inject(Fault::Die(node, CrashKind::Kill));
    assert!(!has_old_data_dir(cluster, node));
}

#[test]
fn an_old_disk_does_not_displace_a_replacement_that_is_up_at_any_address() {
    let (mut cluster, revived) = with_old_disk(1114);
    check_stays_out(&mut cluster, revived);
    let disk = cluster.world.machine(node_name(2)).copy_disk();
    move_third(&mut cluster, disk);
    check_stays_out(&mut cluster, revived);
    check_all(&mut cluster, 0, "ALL", "old");
}

#[test]
fn an_old_disk_does_not_rejoin_after_its_replacement_was_removed() {
    let (mut cluster, revived) = with_old_disk(1116);
    cluster.expect_ok(0, "RING REMOVE three FORCE");
    cluster.wait_until_ended(2, LIMIT);
    check_stays_out(&mut cluster, revived);
    assert!(cluster.ask(0, "INFO cluster").contains("cluster_nodes:2\r"));
}

#[test]
fn a_removed_node_does_not_displace_a_later_node_of_its_name() {
    let mut cluster = filled(1118, &[]);
    let old = cluster.lose_disk(2, 0);
    cluster.world.advance(15 * SECOND);
    cluster.expect_ok(0, "RING REMOVE three FORCE");
    wait(&mut cluster, (0, "INFO cluster"), |info| info.contains("cluster_nodes:2\r"));
    cluster.inject(Fault::Start(2));
    wait_for_three_members(&mut cluster);
    cluster.inject(Fault::Die(2, CrashKind::Kill));
    let revived = cluster.start_copy(2, old);
    cluster.wait_until_ended(revived, LIMIT);
    check_stays_out(&mut cluster, revived);
}

#[test]
fn an_old_disk_is_not_moved_aside_if_no_member_answers() {
    let (mut cluster, revived) = with_old_disk(1117);
    cluster.isolate(revived);
    check_stays_out(&mut cluster, revived);
}

fn wait_until_caught_up(cluster: &mut Cluster, node: usize) {
    wait(cluster, (node, "INFO persistence"), |info| info.contains("data_setback:none"));
}

#[test]
fn a_disk_image_of_a_running_node_is_quarantined_but_a_crashed_node_is_not() {
    for nodes in [3, 5] {
        let mut cluster = Cluster::with_nodes(nodes, 1119, &[]);
        cluster.world.advance(35 * SECOND);
        cluster.inject(Fault::Die(1, CrashKind::Kill));
        cluster.world.advance(SECOND);
        cluster.inject(Fault::Start(1));
        cluster.wait_for_all();
        cluster.world.advance(SECOND);
        assert!(cluster.ask(1, "INFO persistence").contains("data_setback:none"));
        let image = cluster.world.machine(node_name(2)).copy_disk();
        set_all(&mut cluster, 0, "new");
        cluster.world.advance(65 * SECOND);
        restart_on(&mut cluster, 2, image);
        wait(&mut cluster, (2, "INFO persistence"), |info| info.contains("data_setback:restored"));
        check_all(&mut cluster, 2, "QUORUM", "new");
    }
}

/// Takes snapshots of the first two nodes, writes, and restores both, with `pause` between them. Returns how many acknowledged
/// SETs and INCRs are lost.
fn restore_two(seed: u64, is_third_down: bool, pause: impl Fn(&mut Cluster)) -> (usize, usize) {
    let mut cluster = filled(seed, &[("ordering", "slot")]);
    let pipeline =
        |command: &str| (0..KEYS).map(|key| command.replace('#', &key.to_string()) + "\n").collect::<String>();
    let [first, second] = [0, 1].map(|node| snapshot(&mut cluster, node));
    if is_third_down {
        cluster.inject(Fault::Die(2, CrashKind::Kill));
    }
    set_all(&mut cluster, 0, "new");
    assert_eq!(cluster.ask(0, &pipeline("INCR n#")), ":1\r\n".repeat(KEYS));
    restart_on(&mut cluster, 0, first);
    if is_third_down {
        cluster.inject(Fault::Start(2));
    }
    pause(&mut cluster);
    restart_on(&mut cluster, 1, second);
    cluster.wait_for_all();
    cluster.world.advance(SECOND);
    let lost_increments = cluster.ask(0, &pipeline("INCR n#")).matches(":1\r\n").count();
    cluster.inject(Fault::Heal);
    (0..2).for_each(|node| wait_until_caught_up(&mut cluster, node));
    (cluster.ask(2, &pipeline("GET new#")).matches("$-1").count(), lost_increments)
}

#[test]
fn nodes_that_are_restored_one_after_the_other_lose_nothing() {
    assert_eq!(restore_two(1121, true, |cluster| wait_until_caught_up(cluster, 0)), (0, 0));
}

/// Three and a half seconds on a network that is too slow for the first node to catch up in that time.
fn too_short(cluster: &mut Cluster) {
    [(0, 1), (0, 2), (1, 2)].into_iter().for_each(|(one, other)| cluster.inject(Fault::Delay(one, other, 10)));
    cluster.world.advance(7 * SECOND / 2);
    assert!(cluster.ask(0, "INFO persistence").contains("data_setback:restored"));
}

#[test]
fn overlapping_restores_keep_the_values_that_the_third_replica_has() {
    assert_eq!(restore_two(1122, false, too_short), (0, 0));
}

#[test]
fn a_snapshot_takes_no_locks_while_quarantines_leave_no_majority() {
    let mut cluster = Cluster::with_nodes(4, 1123, &[]);
    cluster.world.advance(5 * SECOND);
    let disks = [2, 3].map(|node| (node, snapshot(&mut cluster, node)));
    // So that the quarantines last for some seconds.
    (0..4).for_each(|one| (0..one).for_each(|other| cluster.inject(Fault::Delay(one, other, 20))));
    disks.into_iter().for_each(|(node, disk)| restart_on(&mut cluster, node, disk));
    cluster.wait_for_all();
    wait(&mut cluster, (0, "BACKUP START"), |reply| reply.contains("too few replicas are left while the data on"));
    cluster.inject(Fault::Heal);
    wait(&mut cluster, (0, "BACKUP START"), |reply| reply.contains("token"));
}
