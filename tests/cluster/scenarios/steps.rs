//! Steps read only what has changed. The follower's keys are compared with a full read after each.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use annulus_base::types::{Database, Incarnation, NodeNumber};
use annulus_kv::replica::{MergeResult, RecordOrigin, Replica};
use annulus_kv::thresholds::Threshold;
use annulus_model::causality::{Actor, Context, Dot, Record, RecordView, Time, Version, overwrite};

use crate::oracle::thresholds::SmallThresholds;
use crate::scenarios::backups::call;
use crate::scenarios::restores::{restart_on, snapshot};
use crate::sim::cluster::{Cluster, Overrides};
use crate::sim::faults::{Fault, node_name};
use crate::sim::follower::{Follower, Step};
use crate::sim::machine::CrashKind;

const SECOND: Duration = Duration::from_secs(1);
const KEYS: usize = 200;
const ALL_SLOTS: i64 = 16_384;
/// An inline command may be a little longer.
const INLINE_BYTES: usize = 60_000;
const FAR_FUTURE_MS: u64 = 1 << 42;
/// A purge round would pass on a write that only one replica has.
const NO_PURGES: Overrides = &[("purge-interval", "24h")];

struct Followed {
    cluster: Cluster,
    follower: Follower,
    /// The node that the follower and the test's commands go to.
    node: usize,
    hosts: usize,
}

fn listed(keys: usize) -> Step {
    Step { listed: keys, ..Step::default() }
}

impl Followed {
    fn new(nodes: usize, keys: usize, overrides: Overrides) -> Followed {
        let mut cluster = Cluster::with_nodes(nodes, 9601, overrides);
        cluster.world.advance(5 * SECOND);
        let mut followed = Followed { cluster, follower: Follower::default(), node: 0, hosts: 0 };
        followed.set(0..keys, "old");
        assert_eq!(followed.step(), Step { whole_slots: ALL_SLOTS, ..Step::default() });
        assert_eq!(followed.follower.entries.len(), keys);
        followed
    }

    fn run(&mut self, commands: &str) {
        let replies = self.cluster.ask(self.node, commands);
        assert!(!replies.lines().any(|line| line.starts_with('-')), "{commands:.80}: {replies}");
        self.cluster.world.advance(SECOND / 4);
    }

    fn set(&mut self, keys: std::ops::Range<usize>, value: &str) {
        let keys_per_command = (INLINE_BYTES / value.len()).min(100);
        let command = |numbers: &[usize]| {
            format!("MSET{}", String::from_iter(numbers.iter().map(|number| format!(" key:{number} {value}"))))
        };
        let commands = Vec::from_iter(Vec::from_iter(keys).chunks(keys_per_command).map(command));
        commands.chunks(4).for_each(|commands| self.run(&commands.join("\n")));
    }

    fn take_step(&mut self, is_compared: bool) -> Step {
        let result = Rc::new(RefCell::new(None));
        let (follower, node, shared) = (self.follower.clone(), node_name(self.node), Rc::clone(&result));
        self.hosts += 1;
        self.cluster.world.add_host(&format!("client-{}", self.hosts), move |host| {
            let (mut follower, result) = (follower.clone(), Rc::clone(&shared));
            async move {
                let mut ask = async |words: Vec<Vec<u8>>| {
                    call(&host, node, &Vec::from_iter(words.iter().map(Vec::as_slice))).await
                };
                let step = follower.step(&mut ask, is_compared).await;
                result.replace(Some((follower, step)));
            }
        });
        self.cluster.world.advance_until(60 * SECOND, |_| result.borrow().is_some());
        let (follower, step) = result.take().unwrap();
        self.follower = follower;
        step.unwrap()
    }

    /// Takes a step on a snapshot that causes no flush, and then one that is compared with a full read.
    #[track_caller]
    fn step(&mut self) -> Step {
        let step = self.take_step(false);
        assert_eq!(self.take_step(true), listed(0));
        step
    }

    /// Takes steps until a node that has just come back is trusted, and returns their number of keys.
    #[track_caller]
    fn settle(&mut self) -> usize {
        let steps = [0, 0, 10].map(|seconds| {
            self.cluster.world.advance(seconds * SECOND);
            self.take_step(true)
        });
        assert!(steps.iter().all(|step| step.whole_slots == 0), "{steps:?}");
        steps.iter().map(|step| step.listed).sum()
    }

    /// Returns the record of a SET that no replica has yet. It has a TTL, so range hashes do not show it.
    fn late_write(&mut self) -> Record {
        let time =
            self.cluster.world.with_coordinator(node_name(0), |it| async move { it.replica().clock().hlc_now() });
        let dot = Dot::new(Actor::new(NodeNumber(99), Incarnation(1)), time);
        let version = Version { dot, payload: b"late", expiry: Some(FAR_FUTURE_MS), ..Version::default() };
        overwrite(&RecordView::default(), &Context::new(), Time::ZERO, version).unwrap().to_record()
    }

    /// Stores `record` as that of the key `late`, on one replica.
    fn deliver(&mut self, node: usize, record: &Record) {
        let record = record.clone();
        self.cluster.world.with_coordinator(node_name(node), |coordinator| async move {
            let origin = RecordOrigin {
                fence: Time::ZERO,
                latest: None,
                may_be_late: false,
                counts_for_quorum: false,
                bootstrap_source: None,
                commit: None,
            };
            let cell = Replica::cell(Database(0), b"late");
            let fetched = coordinator.replica().engine().fetch(&mut vec![cell.clone()]).unwrap();
            let merged = coordinator.replica().merge_record(&cell, &record.view(), origin, &fetched).unwrap();
            assert!(matches!(merged, MergeResult::Stored(_)), "{merged:?}");
        });
        self.cluster.world.advance(SECOND / 4);
    }

    fn has_late_write(&self) -> bool {
        self.follower.entries.values().any(|entry| entry.key == b"late")
    }

    fn kill(&mut self, node: usize, kind: CrashKind) {
        self.cluster.inject(Fault::Die(node, kind));
        self.cluster.world.advance(5 * SECOND);
    }

    fn start(&mut self, node: usize) {
        self.cluster.inject(Fault::Start(node));
        self.cluster.wait_for_all();
        self.cluster.world.advance(10 * SECOND);
    }
}

#[test]
fn step_reads_each_changed_key_once_at_any_size() {
    for (nodes, keys) in [(3, KEYS), (3, 10 * KEYS), (5, KEYS)] {
        let mut followed = Followed::new(nodes, keys, &[]);
        assert_eq!(followed.step(), listed(0));
        followed.run("SET key:1 new\nSET key:1 newer\nSET added 1\nDEL key:2\nEXPIRE key:3 900\nRENAME key:4 renamed");
        followed.run("MULTI\nAPPEND key:5 er\nHSET hash a 1\nEXEC\nSELECT 3\nSET key:1 other");
        followed.run(&vec![format!("RPUSH list {}", vec!["e".repeat(1000); 50].join(" ")); 8].join("\n"));
        assert_eq!(followed.step(), listed(10), "{nodes} nodes, {keys} keys");
        assert_eq!(followed.follower.entries.len(), keys + 3);
    }
}

#[test]
fn step_continues_across_batches_pages_and_flushed_segments() {
    let _small = SmallThresholds::of(&[(Threshold::StepKeys, 7), (Threshold::StepWalBytes, 4096)]);
    let mut followed = Followed::new(4, KEYS, &[("memtable-bytes", "1MB"), ("max-pair-bytes", "256KB")]);
    let earlier = followed.follower.clone();
    followed.set(0..KEYS, &"v".repeat(9000));
    followed.run("DEL key:1 key:2");
    let step = followed.step();
    assert!(step.whole_slots == 0 && step.listed >= KEYS, "{step:?}");
    // As after a kill of the follower before it has stored that step.
    followed.follower = earlier;
    assert_eq!(followed.step().whole_slots, 0);
}

#[test]
fn follower_reads_everything_once_the_wal_is_gone() {
    let mut followed =
        Followed::new(3, KEYS, &[("memtable-bytes", "1MB"), ("max-pair-bytes", "256KB"), ("wal-retention-max", "1MB")]);
    (0..3).for_each(|_| followed.set(0..KEYS, &"v".repeat(9000)));
    assert_eq!(followed.take_step(false).whole_slots, ALL_SLOTS);
    // That step has flushed the segment of its own mark, which alone exceeds the limit.
    followed.set(0..3, "new");
    assert_eq!(followed.step(), listed(3));
}

#[test]
fn step_reads_only_the_changes_during_a_rolling_restart() {
    let mut followed = Followed::new(3, KEYS, &[]);
    for (node, kind) in [(2, CrashKind::Kill), (0, CrashKind::Power), (1, CrashKind::Kill)] {
        followed.node = (node + 1) % 3;
        followed.set(0..5, "before");
        followed.kill(node, kind);
        followed.set(5..10, "during");
        assert_eq!(followed.step(), listed(10));
        followed.start(node);
        assert!(followed.settle() <= 10);
    }
}

#[test]
fn step_has_a_write_that_only_the_restarted_replicas_have_logged() {
    let mut followed = Followed::new(3, KEYS, &[]);
    followed.cluster.isolate(0);
    followed.cluster.world.advance(5 * SECOND);
    assert_eq!(followed.cluster.retry_until_ok(1, "QUORUM", "SET added 1"), "+OK\r\n");
    [1, 2].into_iter().for_each(|node| followed.kill(node, CrashKind::Kill));
    followed.cluster.inject(Fault::Heal);
    followed.cluster.inject(Fault::Start(1));
    followed.start(2);
    assert_eq!(followed.take_step(true).whole_slots, ALL_SLOTS);
    assert_eq!(followed.follower.entries.len(), KEYS + 1);
}

#[test]
fn step_drops_a_write_that_was_lost_with_its_only_replica() {
    for is_read_whole in [false, true] {
        let mut followed = Followed::new(3, KEYS, NO_PURGES);
        let record = followed.late_write();
        followed.deliver(2, &record);
        if is_read_whole {
            followed.follower = Follower::default();
        }
        followed.take_step(false);
        assert_eq!(followed.take_step(true), listed(1));
        assert!(followed.has_late_write());
        followed.kill(2, CrashKind::Kill);
        assert_eq!(followed.step(), listed(1));
        assert!(!followed.has_late_write());
    }
}

#[test]
fn replica_that_has_missed_a_step_lists_its_earlier_write_again() {
    let mut followed = Followed::new(3, KEYS, NO_PURGES);
    let record = followed.late_write();
    followed.deliver(2, &record);
    assert_eq!(followed.take_step(true), listed(1));
    followed.cluster.isolate(2);
    followed.cluster.world.advance(5 * SECOND);
    assert_eq!(followed.step(), listed(1));
    followed.deliver(1, &record);
    followed.cluster.inject(Fault::Heal);
    followed.kill(1, CrashKind::Kill);
    assert_eq!(followed.take_step(true), listed(1));
    assert!(followed.has_late_write());
}

#[test]
fn step_has_a_write_that_a_replica_had_before_its_first_mark() {
    let mut followed = Followed::new(3, KEYS, NO_PURGES);
    let record = followed.late_write();
    followed.deliver(2, &record);
    followed.cluster.isolate(2);
    followed.cluster.world.advance(5 * SECOND);
    followed.follower = Follower::default();
    followed.step();
    followed.cluster.inject(Fault::Heal);
    followed.cluster.world.advance(5 * SECOND);
    // A full read would find the write, and have it listed.
    for seconds in [0, 0, 10, 0] {
        followed.cluster.world.advance(seconds * SECOND);
        assert_eq!(followed.take_step(false).whole_slots, 0);
    }
    // Now a majority has it in any case.
    followed.deliver(1, &record);
    followed.kill(1, CrashKind::Kill);
    assert_eq!(followed.take_step(false), listed(0));
    assert!(followed.has_late_write());
}

#[test]
fn step_names_the_slots_in_which_a_backup_would_read_more() {
    let mut followed = Followed::new(3, KEYS, NO_PURGES);
    let record = followed.late_write();
    followed.kill(2, CrashKind::Kill);
    followed.step();
    assert!(followed.follower.untrusted.is_empty());
    followed.start(2);
    followed.deliver(2, &record);
    assert_eq!(followed.take_step(false), listed(0));
    assert_eq!(followed.follower.untrusted, [0, ALL_SLOTS - 1]);
    for seconds in [0, 10, 0] {
        followed.cluster.world.advance(seconds * SECOND);
        followed.take_step(false);
    }
    assert!(followed.follower.untrusted.is_empty() && followed.has_late_write());
}

#[test]
fn backup_of_a_step_has_the_write_of_a_replica_that_the_earlier_backup_has_not_read() {
    let mut followed = Followed::new(3, KEYS, NO_PURGES);
    let record = followed.late_write();
    followed.deliver(2, &record);
    let cluster = &mut followed.cluster;
    let start = |cluster: &mut Cluster| {
        cluster.world.advance(5 * SECOND);
        cluster.ask(0, "BACKUP START").lines().nth(4).unwrap().to_owned()
    };
    cluster.isolate(2);
    let partial = start(cluster);
    cluster.inject(Fault::Heal);
    let complete = start(cluster);
    // The prefix of a step's token has all its nodes read. Without it, a backup may have read any majority.
    for (since, is_read) in [(format!("s{partial}"), true), (complete.clone(), true), (format!("s{complete}"), false)] {
        let page = cluster.ask(0, &format!("BACKUP READ s{complete} 0 16383 \"\" SINCE {since}"));
        assert_eq!(page.contains("\r\nlate\r\n"), is_read, "since {since}: {page:.200}");
    }
}

#[test]
fn steps_are_refused_until_the_upgrade_is_finished() {
    let mut cluster = Cluster::with_nodes(3, 9602, &[("upgrade-hold", "yes")]);
    for command in ["BACKUP STEP x", "BACKUP STEP x READABLE", "BACKUP EDITS s1-1 0 key 0123456789abcdef"] {
        assert_eq!(cluster.ask(1, command), "-ERR steps need protocol level 4; finish the upgrade of all nodes\r\n");
    }
}

#[test]
fn step_reads_only_the_changes_during_a_join() {
    let mut followed = Followed::new(3, KEYS, &[]);
    let node = followed.cluster.join(0);
    let mut keys = 0;
    let mut steps = 0;
    while steps < 8 || !followed.cluster.ask(node, "RING").contains("moving-arcs\r\n:0\r\n") {
        steps += 1;
        assert!(steps < 60, "{}", followed.cluster.ask(node, "RING"));
        followed.set(steps..steps + 1, "new");
        followed.cluster.world.advance(2 * SECOND);
        let step = followed.take_step(true);
        assert_eq!(step.whole_slots, 0);
        keys += step.listed;
    }
    assert!((steps..=2 * steps).contains(&(keys + followed.settle())), "{keys} keys in {steps} steps");
    followed.kill(1, CrashKind::Kill);
    followed.set(0..5, "last");
    assert_eq!(followed.step(), listed(5));
}

#[test]
fn step_reads_only_the_changes_after_a_restore() {
    let mut followed = Followed::new(3, KEYS, &[]);
    let disk = snapshot(&mut followed.cluster, 2);
    followed.run("SET key:1 new\nDEL key:2");
    assert_eq!(followed.step(), listed(2));
    restart_on(&mut followed.cluster, 2, disk);
    followed.cluster.world.advance(20 * SECOND);
    assert!(followed.settle() <= 2);
    followed.kill(1, CrashKind::Kill);
    followed.run("SET key:3 new");
    assert_eq!(followed.step(), listed(1));
}

#[test]
fn step_names_flushed_databases_and_lists_only_later_writes() {
    let mut followed = Followed::new(3, KEYS, &[]);
    followed.run("SELECT 1\nMSET a 1 b 2 c 3");
    assert_eq!(followed.step(), listed(3));
    followed.run("SELECT 1\nFLUSHDB\nSET b 4");
    assert_eq!(followed.step(), Step { flushed: vec![1], ..listed(1) });
    assert_eq!(followed.follower.entries.len(), KEYS + 1);
    followed.run("FLUSHALL");
    let step = followed.step();
    assert!(step.flushed.contains(&0) && (step.listed, step.whole_slots) == (0, 0), "{step:?}");
    assert!(followed.follower.entries.is_empty());
}

#[test]
fn step_reads_everything_after_the_clocks_were_stepped() {
    let mut followed = Followed::new(3, KEYS, &[]);
    followed.run("EXPIRE key:1 900");
    assert_eq!(followed.step(), listed(1));
    followed.cluster.world.skew_all(60_000);
    followed.cluster.world.advance(10 * SECOND);
    assert_eq!(followed.take_step(false).whole_slots, ALL_SLOTS);
}
