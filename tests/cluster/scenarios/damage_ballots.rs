//! Tests the repair of a damaged node that has lost or missed the results of ended ballots.

use crate::scenarios::damage_pairs::{Data, Fixture, PURGING, SECOND, TAGS, bulk, value};
use crate::scenarios::damaged_tables::{ONE_REACTOR, damage_texts};
use crate::scenarios::key_locks_cluster::preference_list;
use crate::sim::cluster::{Cluster, Overrides};
use crate::sim::faults::{Fault, node_name};

impl Fixture {
    /// Waits until a sync of `node` receives more records.
    #[track_caller]
    fn await_page(&mut self, node: usize) {
        let received = |cluster: &mut Cluster| {
            let info = cluster.ask(node, "INFO cluster");
            info.lines().find(|line| line.starts_with("exchange_records_received:")).unwrap().to_owned()
        };
        let (before, end) = (received(&mut self.cluster), self.cluster.world.elapsed() + 60 * SECOND);
        while received(&mut self.cluster) == before {
            assert!(self.cluster.world.elapsed() < end, "node {node} receives nothing");
            self.cluster.world.advance(SECOND / 50);
        }
    }

    /// Kills `leader` when only it has stored the result of `update`.
    fn strand(&mut self, leader: usize, update: &str) {
        let others = Vec::from_iter(self.cluster.nodes().into_iter().filter(|other| *other != leader));
        assert!(self.cluster.ask(leader, "INCR {p}counter").starts_with(':'));
        others.iter().for_each(|other| self.cluster.inject(Fault::Delay(leader, *other, 40)));
        let pending = self.cluster.send(leader, update);
        // The read has been answered, and the write not yet sent.
        self.cluster.world.advance(SECOND * 6 / 100);
        others.iter().for_each(|other| self.cluster.inject(Fault::CutOneWay(leader, *other)));
        self.cluster.world.advance(SECOND / 10);
        assert!(!pending.is_answered());
        self.kill(leader);
    }

    /// Writes `count` values of 6.4 KB, which keep throttled syncs from the first partition for a while.
    fn write_other_partitions(&mut self, node: usize, count: usize) {
        // The small values use up the last room for hints.
        for (index, parts) in (0..).zip(std::iter::repeat_n(20, count).chain([1; 40])) {
            let text = String::from_iter((0..parts).map(|part| value(TAGS[0], 1, 20 * index + part)));
            self.cluster.expect_ok(node, &format!("SET {index} {text}"));
        }
    }
}

/// The lost records are the results of an earlier ballot, and take many pages.
#[test]
fn old_data_is_repaired_although_a_replica_dies_twice_during_the_syncs() {
    let mut fixture = Fixture::new(3, 9222, PURGING, Data::Strings);
    let [leader, damaged, third] = preference_list(&mut fixture.cluster, TAGS[0]);
    let values = Vec::from_iter((0..400).map(|index| value(TAGS[0], 1, index).repeat(9)));
    for (index, value) in values.iter().enumerate() {
        assert_eq!(fixture.cluster.ask(leader, &format!("APPEND {{p}}new{index} {value}")), ":2880\r\n");
        fixture.expect(format!("GET {{p}}new{index}"), bulk(value));
    }
    fixture.cluster.flush_memtable(damaged);
    fixture.kill(leader);
    fixture.cluster.world.advance(4 * SECOND);
    assert_eq!(fixture.cluster.ask(third, "INCR {p}counter"), ":1\r\n");
    fixture.restart(leader);
    fixture.await_purge();
    fixture.cluster.expect_ok(damaged, "CONFIG SET repair-bandwidth 50KB");
    damage_texts(&fixture.cluster.world.machine(node_name(damaged)).disk(), &values, &Vec::from_iter(20..380));
    fixture.scrub(damaged);
    // The member with the lower number is asked first.
    let (dying, other) = (leader.min(third), leader.max(third));
    fixture.await_page(damaged);
    fixture.kill(dying);
    fixture.cluster.world.advance(4 * SECOND);
    fixture.await_page(damaged);
    fixture.restart(dying);
    (0..2).for_each(|_| fixture.await_page(damaged));
    fixture.kill(dying);
    fixture.check(&[damaged, other], "QUORUM");
}

/// Two leaders have each left an unacknowledged result. If the earlier one were copied, a read would return it before the other wins.
#[test]
fn salvaged_node_does_not_copy_an_unacknowledged_result() {
    let mut fixture = Fixture::new(3, 9223, PURGING, Data::Strings);
    let [first, second, damaged] = preference_list(&mut fixture.cluster, TAGS[0]);
    fixture.await_purge();
    fixture.strand(first, "APPEND {p}stranded x");
    fixture.cluster.inject(Fault::Start(first));
    fixture.cut_only(&[(first, second), (first, damaged)]);
    fixture.cluster.world.advance(4 * SECOND);
    fixture.write_other_partitions(second, 40);
    fixture.strand(second, "APPEND {p}stranded y");
    fixture.damage(damaged, TAGS[0], &[50]);
    fixture.scrub(damaged);
    // An ordinary sync would have the key reproposed, if it got there before the salvage.
    for node in [first, damaged] {
        fixture.cluster.expect_ok(node, "CONFIG SET repair-bandwidth 10KB");
    }
    fixture.cluster.world.advance(4 * SECOND);
    fixture.cut_only(&[]);
    fixture.check(&[damaged, first], "QUORUM");
    let seen = fixture.cluster.ask(damaged, "GET {p}stranded");
    assert_eq!(seen, bulk("x"));
    fixture.expect("GET {p}stranded".to_owned(), seen);
    fixture.kill(first);
    fixture.restart(second);
    fixture.cluster.world.advance(5 * SECOND);
    fixture.check(&[second, damaged], "QUORUM");
}

#[derive(Clone, Copy, PartialEq)]
enum Case {
    MissedByQuarantined,
    MissedByThird,
    /// The quarantined replica has missed them, and each of the others can read a different part.
    BothOthersDamaged,
    /// The quarantined replica has missed them, and a fourth node is down.
    BystanderDown,
}

/// One replica has missed updates that their former leader cannot read, so no majority can repropose them. The former
/// leader's salvage waits for the quarantine of another replica.
fn miss_updates_that_another_replica_cannot_read(case: Case, is_loss_old: bool) {
    const FEW_HINTS: Overrides = &[("reactors", "1"), ("purge-interval", "1s"), ("hints-max-bytes", "1MB")];
    const THROTTLED: Overrides = &[FEW_HINTS[0], FEW_HINTS[1], FEW_HINTS[2], ("repair-bandwidth", "10KB")];
    let nodes = if case == Case::BystanderDown { 4 } else { 3 };
    let mut fixture = Fixture::new(nodes, 9222, FEW_HINTS, Data::Strings);
    let [leader, quarantined, third] = preference_list(&mut fixture.cluster, TAGS[0]);
    let (behind, current) = if case == Case::MissedByThird { (third, quarantined) } else { (quarantined, third) };
    if is_loss_old {
        fixture.await_purge();
    }
    fixture.kill(behind);
    fixture.cluster.world.advance(5 * SECOND);
    fixture.write_other_partitions(leader, if nodes == 3 { 200 } else { 1000 });
    if case == Case::MissedByThird {
        // The quarantined node then has a second reason to sync the partition, and those syncs are refused.
        fixture.write_other_partitions(quarantined, 200);
        fixture.cluster.expect_ok(quarantined, &format!("SET {{p}}unhinted {}", "v".repeat(1000)));
    }
    fixture.append_to_strings(leader, "a");
    let damaged = [(leader, 50), (third, 90)];
    let damaged = &damaged[..if case == Case::BothOthersDamaged { 2 } else { 1 }];
    damaged.iter().for_each(|(node, _)| fixture.cluster.flush_memtable(*node));
    fixture.kill(leader);
    fixture.damage(quarantined, TAGS[0], &[20]);
    fixture.cluster.expect_ok(current, "CONFIG SET repair-bandwidth 10KB");
    fixture.cluster.set_overrides(THROTTLED);
    fixture.restart(behind);
    fixture.cluster.world.advance(SECOND);
    assert_eq!(fixture.cluster.ask(current, "INCR {p}counter"), ":1\r\n");
    fixture.restart(leader);
    fixture.scrub(quarantined);
    fixture.wait_for_notice(quarantined, "it is quarantined");
    // Of two replicas that begin a salvage together, the leader would go first.
    fixture.cluster.world.advance(SECOND / 2);
    for &(node, rank) in damaged {
        fixture.damage(node, TAGS[0], &[rank]);
        fixture.scrub(node);
    }
    let replicas = [leader, quarantined, third];
    (0..nodes).filter(|node| !replicas.contains(node)).for_each(|bystander| fixture.kill(bystander));
    replicas.into_iter().for_each(|node| fixture.cluster.expect_ok(node, "CONFIG SET repair-bandwidth 100MB"));
    fixture.check(&replicas, "ONE");
}

#[test]
fn repair_of_old_data_takes_missed_updates_from_their_only_readable_replica() {
    miss_updates_that_another_replica_cannot_read(Case::MissedByQuarantined, true);
}

#[test]
fn repair_of_new_data_takes_missed_updates_from_their_only_readable_replica() {
    miss_updates_that_another_replica_cannot_read(Case::MissedByQuarantined, false);
}

#[test]
fn repair_of_old_data_ends_although_another_replica_refuses_updates() {
    miss_updates_that_another_replica_cannot_read(Case::MissedByThird, true);
}

#[test]
fn repair_of_new_data_ends_although_another_replica_refuses_updates() {
    miss_updates_that_another_replica_cannot_read(Case::MissedByThird, false);
}

#[test]
fn repair_of_old_data_takes_missed_updates_from_two_damaged_replicas() {
    miss_updates_that_another_replica_cannot_read(Case::BothOthersDamaged, true);
}

#[test]
fn repair_of_new_data_takes_missed_updates_from_two_damaged_replicas() {
    miss_updates_that_another_replica_cannot_read(Case::BothOthersDamaged, false);
}

#[test]
fn repair_of_old_data_takes_missed_updates_although_another_node_is_down() {
    miss_updates_that_another_replica_cannot_read(Case::BystanderDown, true);
}

/// The move ends all ballots, and no majority can read the damaged keys. The salvages forget collections, so they wait for it.
fn replace_beside_damaged_updates(damage: &[(usize, usize)]) {
    let mut fixture = Fixture::new(3, 9224, ONE_REACTOR, Data::WithHashes);
    fixture.append_to_strings(0, "a");
    fixture.cluster.world.advance(SECOND);
    (0..2).for_each(|node| fixture.cluster.flush_memtable(node));
    fixture.kill(2);
    for &(node, rank) in damage {
        fixture.damage(node, TAGS[0], &[rank, rank + 10, rank + 20, rank + 30]);
        fixture.restart(node);
    }
    fixture.replace(2, 1);
    fixture.check_all();
}

#[test]
fn replacement_takes_the_updates_that_the_first_survivor_cannot_read() {
    replace_beside_damaged_updates(&[(0, 10)]);
}

#[test]
fn replacement_takes_the_updates_that_the_second_survivor_cannot_read() {
    replace_beside_damaged_updates(&[(1, 10)]);
}

#[test]
fn replacement_takes_updates_from_two_damaged_survivors() {
    replace_beside_damaged_updates(&[(0, 10), (1, 80)]);
}
