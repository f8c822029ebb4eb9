//! Backups on disks with little free space, while clients overwrite keys.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use annulus_base::types::{SLOTS, Slot};
use annulus_kv::coordinator::BackupToken;
use annulus_kv::replica::Failure;
use annulus_kv::services::{BackupReadOptions, BackupValue, Backups, EncodePiece};

use crate::sim::cluster::{Cluster, Overrides};
use crate::sim::faults::{Rng, node_name};

const SECOND: Duration = Duration::from_secs(1);
const KEYS: u64 = 140;
/// The free space below which a node refuses values.
const RESERVE_BYTES: u64 = 192 << 20;
const ALL_SLOTS: RangeInclusive<Slot> = Slot(0)..=Slot(SLOTS - 1);

type Values = BTreeMap<Vec<u8>, Vec<u8>>;

/// Three nodes with an open snapshot.
struct Fixture {
    cluster: Cluster,
    rng: Rng,
    token: BackupToken,
    /// What the snapshot has.
    values: Values,
}

/// Sets keys to values that compress little. No write may be refused.
fn write(cluster: &mut Cluster, rng: &mut Rng, numbers: &[u64]) -> Values {
    let mut values = Values::new();
    for batch in numbers.chunks(20) {
        let mut command = "CONSISTENCY ORDERING SLOT".to_owned();
        for number in batch {
            let value = String::from_iter((0..8000).map(|_| char::from(b'a' + rng.below(26) as u8)));
            command += &format!("\nSET key:{number} {value}");
            values.insert(format!("key:{number}").into_bytes(), value.into_bytes());
        }
        assert_eq!(cluster.ask(2, &command), "+OK\r\n".repeat(1 + batch.len()));
        cluster.world.advance(SECOND / 20);
    }
    values
}

impl Fixture {
    fn new(keys: u64, overrides: Overrides) -> Fixture {
        let mut cluster = Cluster::found_with(1, overrides);
        let mut rng = Rng(1);
        cluster.world.advance(5 * SECOND);
        let values = write(&mut cluster, &mut rng, &Vec::from_iter(0..keys));
        let start = |backups: Arc<Backups>| async move { backups.start().await.unwrap().token };
        let token = cluster.world.with_backups(node_name(0), start);
        Fixture { cluster, rng, token, values }
    }

    /// Makes `count` writes, to the first `keys` keys in turn.
    fn overwrite(&mut self, count: u64, keys: u64) {
        let numbers = Vec::from_iter((0..count).map(|number| number % keys));
        write(&mut self.cluster, &mut self.rng, &numbers);
    }

    fn set_free_bytes(&mut self, node: usize, bytes: u64) {
        let disk = self.cluster.world.machine(node_name(node)).disk();
        disk.set_capacity(Some(disk.used_bytes() + bytes));
    }

    fn fill_disk_briefly(&mut self, node: usize) {
        self.set_free_bytes(node, RESERVE_BYTES / 4 * 3);
        self.overwrite(KEYS, KEYS / 2);
        self.set_free_bytes(node, 2 * RESERVE_BYTES);
        self.cluster.world.advance(2 * SECOND);
    }

    fn release(&mut self, slots: RangeInclusive<Slot>) {
        let command = format!("BACKUP RELEASE {} {} {}", self.token, slots.start().0, slots.end().0);
        self.cluster.expect_ok(0, &command);
        self.cluster.world.advance(SECOND);
    }

    fn read(&mut self, node: usize, slots: RangeInclusive<Slot>) -> Result<Values, Failure> {
        let token = self.token.clone();
        self.cluster.world.with_backups(node_name(node), |backups: Arc<Backups>| async move {
            let no_large_values: EncodePiece = |_, _, _| unreachable!("all values are small");
            let mut values = Values::new();
            let mut cursor = Some(Vec::new());
            while let Some(position) = cursor {
                let options = BackupReadOptions::default();
                let page = backups.read(&token, slots.clone(), &position, options, no_large_values).await?;
                for item in page.items {
                    let BackupValue::Whole(_, value) = item.value else { panic!("{item:?}") };
                    values.insert(item.key, value);
                }
                cursor = page.next;
            }
            Ok(values)
        })
    }

    fn dropped(&mut self, node: usize) -> u64 {
        self.cluster.world.with_backups(node_name(node), |backups: Arc<Backups>| async move { backups.stats().dropped })
    }
}

#[test]
fn backup_continues_until_a_majority_has_dropped_its_snapshot() {
    let mut fixture = Fixture::new(KEYS, &[("memtable-bytes", "1MB"), ("max-pair-bytes", "64KB")]);
    // The nodes shrink their views, in which half of the values are overwritten.
    (0..3).for_each(|node| fixture.set_free_bytes(node, 2 * RESERVE_BYTES));
    fixture.overwrite(5 * KEYS, KEYS / 2);
    assert_eq!([0, 1, 2].map(|node| fixture.dropped(node)), [0; 3]);
    assert!(fixture.read(0, ALL_SLOTS).unwrap() == fixture.values);

    fixture.fill_disk_briefly(0);
    assert_eq!([0, 1, 2].map(|node| fixture.dropped(node)), [1, 0, 0]);
    assert!(fixture.read(0, ALL_SLOTS).unwrap() == fixture.values);

    fixture.fill_disk_briefly(1);
    let Err(Failure::BackupLost(reasons)) = fixture.read(2, ALL_SLOTS) else { panic!("the snapshot is not lost") };
    assert_eq!(reasons.matches("the disk was nearly full").count(), 2, "{reasons}");
}

#[test]
fn released_slots_cannot_be_read_through_any_node() {
    let mut fixture = Fixture::new(20, &[]);
    let (lower, upper) = (Slot(0)..=Slot(7999), Slot(8000)..=Slot(SLOTS - 1));
    let mut values = fixture.read(0, lower.clone()).unwrap();
    fixture.release(lower);
    for node in 0..3 {
        let read = fixture.read(node, Slot(7999)..=Slot(8000));
        assert!(matches!(&read, Err(Failure::BackupLost(why)) if why.contains("has been released")), "{read:?}");
    }
    values.extend(fixture.read(1, upper).unwrap());
    assert!(values == fixture.values);
}

#[test]
fn nothing_is_released_while_a_member_may_not_know_the_request() {
    let mut fixture = Fixture::new(20, &[("upgrade-hold", "yes")]);
    fixture.release(ALL_SLOTS);
    assert!(fixture.read(0, ALL_SLOTS).unwrap() == fixture.values);
}
