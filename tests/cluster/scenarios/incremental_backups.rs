//! Backups that read only what has changed. Each one is compared with a full read of the same snapshot.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use annulus_base::types::{SLOTS, Slot};
use annulus_kv::coordinator::BackupToken;
use annulus_kv::services::{BackupReadOptions, Backups, EncodePiece, Piece};
use annulus_kv::thresholds::Threshold;

use crate::sim::cluster::{Cluster, Overrides};
use crate::sim::faults::{Fault, node_name};
use crate::sim::machine::CrashKind;

const SECOND: Duration = Duration::from_secs(1);
const KEYS: usize = 200;

/// The keys of a snapshot.
#[derive(Clone, Default)]
struct Backup {
    token: Option<BackupToken>,
    /// By position.
    items: BTreeMap<Vec<u8>, String>,
    /// How many of them were not taken from an earlier backup.
    read: usize,
}

async fn read(backups: &Backups, token: &BackupToken, earlier: &Backup) -> Backup {
    let no_large_values: EncodePiece = |_, _, _| unreachable!("all values are small");
    let mut backup = Backup { token: Some(token.clone()), ..Backup::default() };
    let mut cursor = Some(Vec::new());
    while let Some(position) = cursor {
        let options = BackupReadOptions { since: earlier.token.clone(), ..BackupReadOptions::default() };
        let slots = Slot(0)..=Slot(SLOTS - 1);
        let page = backups.read(token, slots, &position, options, no_large_values).await.unwrap();
        backup.read += page.items.len();
        let kept = page.unchanged.into_iter().flat_map(|range| earlier.items.range(range.from..range.to));
        let kept = kept.map(|(position, item)| (position.clone(), item.clone()));
        let new = page.items.iter().map(|item| (item.position.to_vec(), format!("{item:?}")));
        for (position, item) in kept.chain(new) {
            assert_eq!(backup.items.insert(position, item), None);
        }
        cursor = page.next;
    }
    backup
}

/// Takes a backup that builds on `earlier`, and checks it.
#[track_caller]
fn back_up(cluster: &mut Cluster, earlier: &Backup) -> Backup {
    let earlier = earlier.clone();
    let (backup, full) = cluster.world.with_backups(node_name(0), |backups: Arc<Backups>| async move {
        let token = backups.start().await.unwrap().token;
        let backup = read(&backups, &token, &earlier).await;
        let full = read(&backups, &token, &Backup::default()).await;
        backups.end(&token).await;
        (backup, full)
    });
    assert!(backup.items == full.items, "{} keys instead of {}", backup.items.len(), full.items.len());
    backup
}

/// Returns a cluster with `keys` keys, and its first backup.
fn found(keys: usize, overrides: Overrides) -> (Cluster, Backup) {
    fill(Cluster::found_with(6901, overrides), keys)
}

fn fill(mut cluster: Cluster, keys: usize) -> (Cluster, Backup) {
    cluster.world.advance(5 * SECOND);
    for first in (0..keys).step_by(100) {
        let pairs = Vec::from_iter((first..first + 100).map(|number| format!("key:{number} old")));
        cluster.expect_ok(0, &format!("MSET {}", pairs.join(" ")));
    }
    cluster.world.advance(SECOND);
    let backup = back_up(&mut cluster, &Backup::default());
    assert_eq!(backup.read, keys);
    (cluster, backup)
}

fn run(cluster: &mut Cluster, commands: &str) {
    let replies = cluster.ask(0, commands);
    assert!(!replies.lines().any(|line| line.starts_with('-')), "{commands}: {replies}");
    cluster.world.advance(SECOND);
}

#[test]
fn backup_reads_only_what_has_changed_at_any_size() {
    Threshold::ChangedRanges.set(2);
    for keys in [KEYS, 10 * KEYS] {
        let (mut cluster, first) = found(keys, &[]);
        let unchanged = back_up(&mut cluster, &first);
        assert_eq!(unchanged.read, 0, "of {keys}");
        run(&mut cluster, "SET key:1 new\nSET added 1\nDEL key:2\nEXPIRE key:3 900\nRENAME key:4 renamed");
        run(&mut cluster, "MULTI\nAPPEND key:5 er\nHSET hash a 1\nEXEC");
        for earlier in [&unchanged, &first] {
            let changed = back_up(&mut cluster, earlier);
            assert_eq!(changed.items.len(), keys + 1);
            assert!((6..12).contains(&changed.read), "{} of {keys}", changed.read);
        }
    }
    Threshold::ChangedRanges.set(Threshold::ChangedRanges.production());
}

/// Returns how many bytes of records one node reads for each of `keys` large lists in one slot.
fn record_bytes_per_list(keys: usize) -> usize {
    const LIST_BYTES: usize = 5000;
    let padding: EncodePiece = |_, _, _| Ok(Piece { bytes: vec![0; LIST_BYTES], next: None });
    let (mut cluster, _) = found(0, &[]);
    let elements = vec!["e".repeat(LIST_BYTES / 10); 10].join(" ");
    for first in (0..keys).step_by(50) {
        let pushes = Vec::from_iter((first..first + 50).map(|number| format!("RPUSH {{tag}}{number} {elements}")));
        run(&mut cluster, &pushes.join("\n"));
    }
    let (items, read) = cluster.world.with_backups(node_name(0), move |backups: Arc<Backups>| async move {
        let token = backups.start().await.unwrap().token;
        let (mut cursor, mut items) = (Some(Vec::new()), 0);
        while let Some(position) = cursor {
            let (slots, options) = (Slot(0)..=Slot(SLOTS - 1), BackupReadOptions::default());
            let page = backups.read(&token, slots, &position, options, padding).await.unwrap();
            (cursor, items) = (page.next, items + page.items.len());
        }
        (items, backups.stats().read_bytes as usize)
    });
    assert_eq!(items, keys);
    read / keys - LIST_BYTES
}

#[test]
fn backup_does_not_read_the_records_of_large_collections_again_for_each_page() {
    let [few, many] = [100, 1000].map(record_bytes_per_list);
    assert!(many <= 2 * few, "{many} bytes per key, and {few} among a tenth of the keys");
}

#[test]
fn backup_omits_keys_that_were_purged_reaped_or_flushed() {
    let (mut cluster, first) = found(KEYS, &[("purge-interval", "1s")]);
    run(&mut cluster, "SELECT 1\nMSET a 1 b 2 c 3");
    let second = back_up(&mut cluster, &first);
    run(&mut cluster, "DEL key:1\nPEXPIRE key:2 100");
    cluster.world.advance(20 * SECOND);
    // Only a compaction drops the tombstones.
    for number in 0..24 {
        let fill = "redis.call('setrange', KEYS[1], 0, string.rep('x', 1000000))";
        run(&mut cluster, &format!("SELECT 2\nEVAL \"{fill}\" 1 {{t}}{number}"));
    }
    run(&mut cluster, "SELECT 2\nFLUSHDB\nSELECT 1\nFLUSHDB\nSET b 4");
    let third = back_up(&mut cluster, &second);
    assert_eq!(third.items.len(), KEYS - 1);
    assert!(third.read < 10, "{}", third.read);
    run(&mut cluster, "FLUSHALL");
    assert_eq!(back_up(&mut cluster, &third).items.len(), 0);
}

#[test]
fn backup_has_a_write_that_its_own_node_has_missed() {
    let (mut cluster, first) = found(KEYS, &[]);
    cluster.world.partition(node_name(0), node_name(2));
    cluster.world.advance(5 * SECOND);
    assert_eq!(cluster.retry_until_ok(2, "QUORUM", "SET added 1"), "+OK\r\n");
    assert_eq!(cluster.local_get(0, "added"), None);
    assert_eq!(back_up(&mut cluster, &first).items.len(), KEYS + 1);
}

#[test]
fn backup_reads_everything_while_a_replica_cannot_report_its_changes() {
    let (mut cluster, first) = found(KEYS, &[]);
    cluster.inject(Fault::Die(2, CrashKind::Kill));
    cluster.world.advance(5 * SECOND);
    run(&mut cluster, "DEL key:1");
    let without_one = back_up(&mut cluster, &first);
    assert_eq!(without_one.read, KEYS - 1);
    assert_eq!(back_up(&mut cluster, &without_one).read, 0);
    cluster.inject(Fault::Start(2));
    cluster.wait_for_all();
    cluster.world.advance(15 * SECOND);
    assert_eq!(back_up(&mut cluster, &without_one).read, 0);
    let restarted = back_up(&mut cluster, &first);
    assert_eq!(restarted.read, KEYS - 1);
    assert_eq!(back_up(&mut cluster, &restarted).read, 0);
}

#[test]
fn backup_reads_everything_after_partitions_have_moved() {
    let (mut cluster, first) = found(KEYS, &[]);
    let node = cluster.join(0);
    cluster.world.advance(15 * SECOND);
    let end = cluster.world.elapsed() + 120 * SECOND;
    while !cluster.ask(node, "RING").contains("moving-arcs\r\n:0\r\n") {
        assert!(cluster.world.elapsed() < end, "{}", cluster.ask(node, "RING"));
        cluster.world.advance(SECOND);
    }
    cluster.world.advance(2 * SECOND);
    assert_eq!(back_up(&mut cluster, &first).read, KEYS);
}

#[test]
fn backup_reads_everything_after_the_clocks_were_stepped() {
    let (mut cluster, first) = found(KEYS, &[]);
    run(&mut cluster, "EXPIRE key:1 900");
    let second = back_up(&mut cluster, &first);
    cluster.world.skew_all(60_000);
    cluster.world.advance(10 * SECOND);
    assert_eq!(back_up(&mut cluster, &second).read, KEYS);
}
