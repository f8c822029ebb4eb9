//! Tests that repair reads what has changed or is damaged, and not what is stored, and that it misses nothing that way.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use annulus_base::types::{Database, Lsn, PartitionId, slot_of};
use annulus_kv::ledger::{Facts, Ledger};
use annulus_kv::thresholds::Threshold;
use annulus_storage::{ScanLimit, ScanRange};

use crate::oracle::thresholds::SmallThresholds;
use crate::scenarios::damaged_tables::damage_middle;
use crate::scenarios::tombstone_gc::{now_ms, parse_purge_floor};
use crate::sim::cluster::{Cluster, Overrides};
use crate::sim::faults::{Fault, Rng, node_name};

const SECOND: Duration = Duration::from_secs(1);
const SETTINGS: Overrides = &[
    ("reactors", "1"),
    ("purge-interval", "5s"),
    ("scrub-interval", "0s"),
    ("memtable-bytes", "64MB"),
    ("cache-bytes", "1MB"),
    ("ordering", "slot"),
];

impl Cluster {
    /// Writes `count` keys of 2 KB that hardly compress.
    fn write_noise(&mut self, prefix: &str, count: u64) {
        let mut rng = Rng(count);
        let mut value = || String::from_iter((0..2000).map(|_| char::from(b'0' + rng.below(43) as u8)));
        let sets = Vec::from_iter((0..count).map(|key| format!("SET {prefix}{key} {}", value())));
        for some in sets.chunks(50) {
            assert_eq!(self.ask(0, &some.join("\n")), "+OK\r\n".repeat(some.len()));
        }
        self.world.advance(SECOND / 2);
    }

    fn flush_all_memtables(&mut self) {
        self.nodes().into_iter().for_each(|node| self.flush_memtable(node));
    }

    /// Has `node` read the slot of `tag`.
    fn read_slot(&mut self, node: usize, tag: &str) {
        let slot = slot_of(Database(0), tag.as_bytes()).0;
        let range = ScanRange { from: slot.to_be_bytes().into(), to: (slot + 1).to_be_bytes().into() };
        self.world.with_coordinator(node_name(node), |coordinator| async move {
            let limit = ScanLimit { entries: usize::MAX, bytes: usize::MAX };
            drop(coordinator.replica().engine().scan(&range, limit, &mut |_, _| ()));
        });
    }

    pub(super) fn ledger_facts(&mut self, node: usize) -> Facts {
        Ledger::peek(&self.world.machine(node_name(node)).disk(), Path::new("/data")).unwrap()
    }

    fn start_and_wait(&mut self, node: usize) {
        self.inject(Fault::Start(node));
        self.wait_for_all();
    }

    #[track_caller]
    fn wait_for(&mut self, seconds: u32, mut is_done: impl FnMut(&mut Cluster) -> bool) {
        let end = self.world.elapsed() + seconds * SECOND;
        while !is_done(self) {
            assert!(self.world.elapsed() < end, "{}{}", self.ask(0, "RING"), self.ask(0, "INFO"));
            self.world.advance(SECOND / 2);
        }
    }

    /// The bytes that all nodes read during `event`, which may restart only the nodes that are down before it.
    fn bytes_read_during(&mut self, event: impl FnOnce(&mut Cluster)) -> u64 {
        let total = |cluster: &mut Cluster| -> u64 {
            (0..3).map(|node| cluster.world.machine(node_name(node)).disk().read_bytes()).sum()
        };
        let before = total(self);
        event(self);
        total(self) - before
    }
}

/// Returns the size of one node's SSTables, and what the cluster reads for a crash, a purge pass and a flipped bit.
fn costs(keys: u64) -> (u64, [u64; 3]) {
    let mut trio = Cluster::with_nodes(3, 6901, SETTINGS);
    trio.write_noise("k", keys);
    assert_eq!(trio.ask(0, &format!("RPUSH list{}", " 0123456789".repeat(500))), ":500\r\n");
    trio.flush_all_memtables();
    trio.write_noise("{damaged}", 20);
    trio.flush_all_memtables();
    // The range hashes are saved once a minute.
    trio.world.advance(65 * SECOND);
    let stored = trio.world.with_coordinator(node_name(0), |it| async move { it.replica().stored_bytes() });

    trio.stop_for_damage(0);
    let crash = trio.bytes_read_during(|trio| {
        trio.start_and_wait(0);
        trio.world.advance(SECOND);
        trio.wait_for(60, |trio| {
            let info = trio.ask(0, "INFO");
            info.contains("exchange_arcs_left:0\r") && info.contains("arcs_unknown=0,")
        });
    });

    let writes = Vec::from_iter((0..500).map(|key| format!("SET gone{key} v\nDEL gone{key}")));
    writes.chunks(50).for_each(|some| assert_eq!(trio.ask(1, &some.join("\n")), "+OK\r\n:1\r\n".repeat(50)));
    let deleted = now_ms(&mut trio);
    let queries = Vec::from_iter((0..500).step_by(25).map(|key| format!("RING KEY gone{key}")));
    let purge = trio.bytes_read_during(|trio| {
        // Ten seconds of grace, and two passes.
        trio.wait_for(30, |trio| queries.iter().all(|query| parse_purge_floor(&trio.ask(2, query)) >= Some(deleted)));
    });

    trio.world.with_coordinator(node_name(0), |it| async move { it.replica().save_range_hashes() });
    damage_middle(&trio.stop_for_damage(0));
    let flipped_bit = trio.bytes_read_during(|trio| {
        trio.start_and_wait(0);
        trio.read_slot(0, "damaged");
        trio.wait_for(30, |trio| trio.ask(0, "RING").contains("joins no quorum of 1 partitions"));
        trio.wait_until_repaired(0);
    });
    assert!((0..20).all(|key| trio.local_get(0, &format!("{{damaged}}{key}")).is_some()));
    (stored, [crash, purge, flipped_bit])
}

#[test]
fn crash_purge_and_flipped_bit_cost_no_more_on_ten_times_the_data() {
    let [(_, small), (stored, large)] = [600, 6000].map(costs);
    let is_cheap = |event: usize| large[event] < stored / 4 && large[event] <= 2 * small[event];
    assert!((0..3).all(is_cheap), "read {small:?}, and {large:?} with {stored} bytes stored");
}

/// Returns the size of one node's SSTables, and what it reads until it has its range hashes after a crash under writes. They
/// must then equal those of a node that has stayed up.
fn cost_of_a_crash_under_writes(keys: u64) -> (u64, u64) {
    let mut trio = Cluster::with_nodes(3, 6907, SETTINGS);
    trio.write_noise("k", keys);
    assert_eq!(trio.ask(0, &format!("RPUSH list{}", " 0123456789".repeat(500))), ":500\r\n");
    trio.flush_all_memtables();
    trio.world.advance(20 * SECOND);
    let change = |trio: &mut Cluster, first: u64| {
        for key in (first..first + 30).step_by(3) {
            let commands = format!("SET k{key} new\nDEL k{}\nEXPIRE k{} 9000\nINCR count", key + 1, key + 2);
            assert!(trio.ask(1, &commands).starts_with("+OK\r\n:"));
        }
        assert!(trio.ask(1, "MULTI\nRPUSH list more\nSET k0 again\nEXEC").ends_with("+OK\r\n"));
    };
    change(&mut trio, 0);
    trio.flush_all_memtables();
    // The deleted keys are purged meanwhile.
    trio.world.advance(20 * SECOND);
    change(&mut trio, 15);
    trio.world.advance(SECOND);
    let stored = trio.world.with_coordinator(node_name(0), |it| async move { it.replica().stored_bytes() });
    let hashes = |trio: &mut Cluster, node: usize| {
        trio.world.with_coordinator(node_name(node), |it| async move {
            let partitions = (0..it.replica().layout().partitions()).map(PartitionId);
            partitions.map(|partition| it.replica().engine().range_hash(partition)).collect::<Option<Vec<u64>>>()
        })
    };
    let before = trio.stop_for_damage(0).read_bytes();
    trio.start_and_wait(0);
    trio.wait_for(60, |trio| hashes(trio, 0).is_some());
    let read = trio.world.machine(node_name(0)).disk().read_bytes() - before;
    assert!(hashes(&mut trio, 0) == hashes(&mut trio, 1));
    (stored, read)
}

#[test]
fn crash_under_writes_costs_no_more_on_ten_times_the_data() {
    let [(_, small), (stored, large)] = [600, 6000].map(cost_of_a_crash_under_writes);
    assert!(large < stored / 4 && large <= 2 * small, "read {small}, and {large} with {stored} bytes stored");
}

/// Returns what the cluster reads until the moves to a new node end, and the bytes of that node's values. It replaces the last node or joins.
fn cost_of_a_new_node(keys: u64, replaces: bool) -> (u64, u64) {
    let mut cluster = Cluster::with_nodes(3, 6906, SETTINGS);
    for tag in 0..20 {
        cluster.write_noise(&format!("{{{tag}}}"), keys / 20);
        let others =
            format!("INCR {{{tag}}}count\nRPUSH {{{tag}}}list{}\nEXPIRE {{{tag}}}1 9000", " 0123456789".repeat(200));
        assert_eq!(cluster.ask(0, &others), ":1\r\n:200\r\n:1\r\n");
    }
    cluster.flush_all_memtables();
    cluster.world.advance(40 * SECOND);
    let read_bytes = |cluster: &mut Cluster| -> u64 {
        cluster.nodes().into_iter().map(|node| cluster.world.machine(node_name(node)).disk().read_bytes()).sum()
    };
    let new = if replaces {
        drop(cluster.lose_disk(2, 0));
        cluster.inject(Fault::Start(2));
        2
    } else {
        cluster.join(0)
    };
    let is_moving = |cluster: &mut Cluster| !cluster.ask(0, "RING").contains("moving-arcs\r\n:0\r");
    let (before, mut after) = (read_bytes(&mut cluster), 0);
    cluster.wait_for(120, is_moving);
    // The compactions that free the space of the old replicas come later.
    cluster.wait_for(120, |cluster| {
        let read = read_bytes(cluster);
        let has_ended = !is_moving(cluster);
        after = if has_ended { after } else { read };
        has_ended
    });
    // Its SSTables are no measure, because images compress better than the flushes of its sources.
    let keys = cluster.world.with_coordinator(node_name(new), |it| async move { it.replica().count(Database(0)) });
    (after - before, keys * 2000)
}

fn check_data_is_read_once(replaces: bool) {
    let _thresholds = SmallThresholds::of(&[(Threshold::MinImageBytes, 16)]);
    let costs = [1000, 10_000].map(|keys| cost_of_a_new_node(keys, replaces));
    println!("bytes read and stored: {costs:?}");
    // The new node reads its copy too, for the expiry index.
    assert!(costs.iter().all(|(read, stored)| *read < 5 * stored / 2), "{costs:?}");
    assert!(costs[1].0 > costs[1].1 / 2 && costs[1].1 > 5 * costs[0].1, "the copy was not measured: {costs:?}");
}

#[test]
fn join_reads_the_data_once_at_any_size() {
    check_data_is_read_once(false);
}

#[test]
fn replace_reads_the_data_once_at_any_size() {
    check_data_is_read_once(true);
}

/// The deletes stay in the memtables, and the settings are the defaults.
#[test]
fn purge_floor_keeps_up_with_deletes_at_any_rate() {
    let lags_ms = [20, 200].map(|per_step| {
        let mut trio = Cluster::with_nodes(3, 6907, &[("reactors", "1"), ("ordering", "slot")]);
        let mut lag_ms = 0;
        for step in 0..40 {
            let writes = Vec::from_iter(
                (0..per_step).map(|key| format!("SET {{{}}}{step}:{key} v\nDEL {{{0}}}{step}:{key}", key % 4)),
            );
            writes.chunks(20).for_each(|some| assert_eq!(trio.ask(1, &some.join("\n")), "+OK\r\n:1\r\n".repeat(20)));
            trio.world.advance(5 * SECOND);
            for tag in (0..4).filter(|_| step >= 16) {
                let floor_ms = parse_purge_floor(&trio.ask(2, &format!("RING KEY {{{tag}}}"))).unwrap_or(0);
                lag_ms = lag_ms.max(now_ms(&mut trio) - floor_ms);
            }
        }
        lag_ms
    });
    // Ten seconds of grace, the interval of a minute, and the pass itself.
    assert!(lags_ms.iter().all(|lag_ms| *lag_ms < 80_000), "{lags_ms:?}");
}

/// Range hashes omit keys with a TTL, so only the syncs can find these.
#[test]
fn incremental_syncs_find_writes_and_deletes_whose_hints_were_lost() {
    let mut trio = Cluster::with_nodes(3, 6902, SETTINGS);
    trio.expect_ok(0, "SET {t}deleted v EX 9000");
    trio.flush_all_memtables();
    trio.wait_for(40, |trio| (0..3).all(|node| trio.ledger_facts(node).floor_lsns.len() == 1024));
    trio.stop_for_damage(2);
    trio.expect_ok(0, "SET {t}written v EX 9000");
    assert_eq!(trio.ask(0, "DEL {t}deleted"), ":1\r\n");
    [0, 1].into_iter().for_each(|node| trio.flush_memtable(node));
    // The floor LSNs must not pass these records meanwhile.
    trio.world.advance(25 * SECOND);
    for node in [0, 1] {
        trio.stop_for_damage(node).lose(Path::new("/data/hints"));
    }
    [0, 1].into_iter().for_each(|node| trio.inject(Fault::Start(node)));
    trio.start_and_wait(2);
    trio.wait_for(30, |trio| trio.local_get(2, "{t}written").is_some() && trio.local_get(2, "{t}deleted").is_none());
}

#[test]
fn store_that_ends_before_a_floor_lsn_is_quarantined() {
    let mut trio = Cluster::with_nodes(3, 6905, SETTINGS);
    trio.expect_ok(0, "SET k v");
    let ledger = Ledger::open(Arc::new(trio.stop_for_damage(0)), Path::new("/data")).unwrap();
    ledger.update(|facts| facts.floor_lsns = [(PartitionId(0), Lsn(1 << 40))].into()).unwrap();
    drop(ledger);
    trio.start_and_wait(0);
    assert_eq!(trio.persistence_field(0, "data_setback"), "restored");
    assert!(trio.ledger_facts(0).floor_lsns.is_empty());
}

#[test]
fn nodes_with_damage_in_different_partitions_both_repair_it() {
    let mut trio = Cluster::with_nodes(3, 6903, SETTINGS);
    let tags = ["a", "b"];
    for (node, tag) in tags.into_iter().enumerate() {
        trio.flush_memtable(node);
        trio.write_noise(&format!("{{{tag}}}"), 20);
        trio.flush_memtable(node);
    }
    [0, 1].into_iter().for_each(|node| damage_middle(&trio.stop_for_damage(node)));
    trio.inject(Fault::Start(0));
    trio.start_and_wait(1);
    for (node, tag) in tags.into_iter().enumerate() {
        trio.read_slot(node, tag);
    }
    // Each is quarantined, and yet a majority is left for every key.
    trio.wait_for(30, |trio| (0..2).all(|node| trio.ask(node, "RING").contains("joins no quorum of 1 partitions")));
    assert!(["{a}10", "{b}10", "{a}9", "{b}9"].iter().all(|key| trio.get(2, key).is_some()));
    for (node, tag) in tags.into_iter().enumerate() {
        trio.wait_until_repaired(node);
        assert!((0..20).all(|key| trio.local_get(node, &format!("{{{tag}}}{key}")).is_some()), "{tag}");
    }
}

#[test]
fn restart_does_not_widen_the_quarantine_after_a_flipped_bit() {
    let mut trio = Cluster::with_nodes(3, 6908, SETTINGS);
    trio.write_noise("k", 50);
    trio.flush_memtable(0);
    trio.write_noise("{damaged}", 20);
    trio.flush_memtable(0);
    damage_middle(&trio.stop_for_damage(0));
    trio.start_and_wait(0);
    trio.read_slot(0, "damaged");
    trio.wait_for(30, |trio| trio.ask(0, "RING").contains("joins no quorum of 1 partitions"));

    trio.stop_for_damage(0);
    assert_eq!(trio.ledger_facts(0).intact.len(), 1023);
    trio.start_and_wait(0);
    trio.read_slot(0, "damaged");
    let mut quarantined_polls = 0;
    trio.wait_for(60, |trio| {
        let facts = trio.ledger_facts(0);
        if facts.suspect_data.is_some() {
            assert!(facts.intact.len() >= 1023, "{} partitions are intact", facts.intact.len());
            quarantined_polls += 1;
        }
        facts.suspect_data.is_none()
    });
    println!("quarantined in {quarantined_polls} polls after the restart");
    assert!(quarantined_polls > 0, "the restart has ended the quarantine");
    trio.wait_until_repaired(0);
    assert!((0..20).all(|key| trio.local_get(0, &format!("{{damaged}}{key}")).is_some()));
}

#[test]
fn progress_of_a_quarantine_survives_a_restart_but_not_a_restore() {
    let mut trio = Cluster::with_nodes(3, 6904, SETTINGS);
    trio.write_noise("k", 50);
    Ledger::open(Arc::new(trio.stop_for_damage(0)), Path::new("/data")).unwrap().mark_restored(1).unwrap();
    [1, 2].into_iter().for_each(|node| trio.inject(Fault::Delay(0, node, 5)));
    trio.start_and_wait(0);
    trio.wait_for(60, |trio| trio.ledger_facts(0).intact.len() >= 100);
    assert!(trio.ask(0, "RING").contains("about 1 min left"), "{}", trio.ask(0, "RING"));

    trio.stop_for_damage(0);
    let (image, left) = (trio.world.machine(node_name(0)).copy_disk(), 1024 - trio.ledger_facts(0).intact.len());
    assert!(left > 0);
    trio.start_and_wait(0);
    trio.world.advance(2 * SECOND);
    assert!(trio.ask(0, "RING").contains(&format!("no quorum of {left} partitions")), "{}", trio.ask(0, "RING"));

    trio.stop_for_damage(0);
    trio.world.machine(node_name(0)).set_disk(image);
    trio.start_and_wait(0);
    trio.world.advance(2 * SECOND);
    assert!(trio.ask(0, "RING").contains("no quorum of 1024 partitions"), "{}", trio.ask(0, "RING"));
    trio.inject(Fault::Heal);
    trio.wait_until_repaired(0);
}
