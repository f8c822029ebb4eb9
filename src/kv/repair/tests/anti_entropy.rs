//! Tests of anti-entropy between two members that fsync only on request.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use annulus_base::types::Database;
use annulus_env::worker::Worker;
use annulus_model::causality::{Actor, Context, Dot, RecordView, Time, Version, overwrite};
use annulus_model::ring::Topology;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::peer::CallContext;
use crate::repair::anti_entropy::sync_job::{SyncContext, SyncJob, SyncProgress};
use crate::repair::range_hash::tests::TestMember;
use crate::repair::tests::AWAY;
use crate::repair::{AntiEntropyStats, ResponseWaker};
use crate::replica::{MergeResult, PurgeStep, RecordOrigin, Replica};

const KEY: &str = "k";
const MAX_STEPS: usize = 100;

/// Runs a job of the first member for the partition of [`KEY`], until it succeeds or `is_interrupted`. Returns the
/// number of records that it transferred.
fn run_job(members: &[TestMember; 2], topology: &Topology, is_interrupted: impl Fn() -> bool) -> u64 {
    let mut job = new_job(&members[0], topology).incremental(&members[0].replica);
    run(&mut job, members.each_ref(), topology, is_interrupted)
}

fn new_job(member: &TestMember, topology: &Topology) -> SyncJob {
    let partition = member.replica.partition_of(Database(0), KEY.as_bytes());
    SyncJob::new(&member.replica, partition, topology.partition(partition).changed, false)
}

/// Like [`run_job`], for any job.
fn run(job: &mut SyncJob, members: [&TestMember; 2], topology: &Topology, is_interrupted: impl Fn() -> bool) -> u64 {
    let replica = &*members[0].replica;
    let transport = members[1].transport();
    let waker = Arc::<ResponseWaker>::default();
    let stats = AntiEntropyStats::default();
    let now = Instant::now();
    let time = replica.clock().hlc_now();
    let deadline = now + Duration::from_secs(3600);
    let context = SyncContext {
        node: AWAY,
        replica,
        transport: &transport,
        waker: &waker,
        terms: CallContext { epoch: topology.epoch(), time, now, deadline },
        max_skew: Duration::from_secs(1),
        stats: &stats,
    };
    for _ in 0..MAX_STEPS {
        let progress = job.work(&context).expect("a sound disk");
        assert_ne!(progress, SyncProgress::Failed);
        if progress == SyncProgress::Done || is_interrupted() {
            return stats.sent.load(Ordering::Relaxed) + stats.received.load(Ordering::Relaxed);
        }
        for member in members {
            member.machine.pool.run_until_idle();
        }
    }
    panic!("the job does not end");
}

/// Interrupts a job as soon as it has copied a record from `source` to the other member, and retries it.
fn assert_retry_fsyncs_the_copy(source: usize) {
    let topology = Topology::uniform(2, 2);
    let members = [1, 2].map(|number| TestMember::new(number, &topology));
    let target = &members[1 - source];
    let fsyncs = || target.replica.engine().stats().syncs.count();
    members[source].put(KEY, 5);
    let before = fsyncs();
    assert_eq!(run_job(&members, &topology, || target.has(KEY)), 1);
    assert_eq!(fsyncs(), before, "the first job ends before the copy is fsynced");
    assert_eq!(run_job(&members, &topology, || false), 0, "the retry finds no difference");
    assert!(fsyncs() > before, "the retry succeeded, but a power loss would undo the copy");
}

#[test]
fn retried_sync_fsyncs_what_was_sent_before() {
    assert_retry_fsyncs_the_copy(0);
}

#[test]
fn retried_sync_fsyncs_what_was_received_before() {
    assert_retry_fsyncs_the_copy(1);
}

/// The first purge round has stopped after fencing only the member that then loses its data.
#[test]
fn own_fence_without_a_floor_does_not_reject_lost_records() {
    let topology = Topology::uniform(2, 2);
    let members = [1, 2].map(|number| TestMember::new(number, &topology));
    members[1].put(KEY, 5);
    let replica = &members[0].replica;
    let partition = replica.partition_of(Database(0), KEY.as_bytes());
    replica.fence_before_deferring(partition, Time::from_ms(10));
    replica.mark_restored().unwrap();
    run_job(&members, &topology, || false);
    assert!(members[0].has(KEY));
}

/// The first member has a record below its floor, which the second does not have. Only a loss of data can cause that.
#[test]
fn sync_skips_records_below_the_floor_only_if_both_sides_have_fenced_and_lost_nothing() {
    for (has_fenced, has_lost, transferred) in [(true, false, 0), (false, false, 1), (true, true, 1)] {
        let topology = Topology::uniform(2, 2);
        let members = [1, 2].map(|number| TestMember::new(number, &topology));
        members[0].put(KEY, 5);
        for member in &members[..=usize::from(has_fenced)] {
            let replica = &member.replica;
            let partition = replica.partition_of(Database(0), KEY.as_bytes());
            replica.purge_step(PurgeStep::Floor, AWAY, Time::from_ms(10), &[partition]).unwrap();
        }
        if has_lost {
            members[1].replica.mark_restored().unwrap();
        }
        assert_eq!(run_job(&members, &topology, || false), transferred, "{has_fenced} {has_lost}");
        assert_eq!(members[1].has(KEY), transferred > 0);
    }
}

/// A replica with gaps, the source of its copy, and another replica. The last two have [`KEY`] from the time 5.
struct CopyTest {
    topology: Topology,
    new: TestMember,
    source: TestMember,
    other: TestMember,
}

impl CopyTest {
    fn new() -> CopyTest {
        let topology = Topology::uniform(3, 3);
        let [new, source, other] = [1, 2, 3].map(|number| TestMember::new(number, &topology));
        new.replica.mark_restored().unwrap();
        source.put(KEY, 5);
        other.put(KEY, 5);
        CopyTest { topology, new, source, other }
    }

    /// Sets the floors of the source and of the other replica, copies the partition, and syncs it with the other replica.
    /// The first sync stands in for an image. `meanwhile` runs when the record has arrived, before the copy ends.
    fn copy_and_sync(&self, floors_ms: [u64; 2], meanwhile: impl Fn()) {
        let CopyTest { topology, new, source, other } = self;
        let mut first = new_job(new, topology).for_move(&new.replica, Time::ZERO, Time::ZERO);
        for (member, ms) in [source, other].into_iter().zip(floors_ms) {
            member.replica.purge_step(PurgeStep::Floor, AWAY, Time::from_ms(ms), &[first.partition]).unwrap();
        }
        run(&mut first, [new, source], topology, || new.has(KEY));
        meanwhile();
        run(&mut first, [new, source], topology, || false);
        let floor = first.floor_to_store().unwrap();
        assert_eq!(new.replica.gc().fence(first.partition), floor);
        let mut second = new_job(new, topology).for_move(&new.replica, floor, floor);
        run(&mut second, [new, other], topology, || false);
    }
}

/// Only the other replica has the second key. The test can thus tell whether its records were left out.
#[test]
fn new_replica_skips_records_only_up_to_the_fence_of_its_source() {
    for (floors_ms, is_skipped) in [([10, 10], true), ([8, 10], false)] {
        let test = CopyTest::new();
        test.other.put("{k}second", 5);
        test.copy_and_sync(floors_ms, || ());
        assert_eq!(test.new.has("{k}second"), !is_skipped, "{floors_ms:?}");
    }
}

#[test]
fn replica_rejects_a_purged_value_while_it_defers_to_another() {
    let test = CopyTest::new();
    let version = Version { dot: Dot::new(Actor::from_bits(7), Time::from_ms(5)), payload: b"v", ..Version::default() };
    let purged = overwrite(&RecordView::default(), &Context::new(), Time::ZERO, version).unwrap().to_record();
    test.copy_and_sync([10, 10], || {
        let origin = RecordOrigin::of_sync(AWAY, Time::ZERO);
        let cell = Replica::cell(Database(0), b"{k}purged");
        let merged = test.new.replica.merge_record(&cell, &purged.view(), origin, &[]);
        assert!(matches!(merged, Ok(MergeResult::Fenced(_))));
    });
}

#[test]
fn new_replica_keeps_a_sibling_that_the_other_side_has_left_out() {
    let test = CopyTest::new();
    test.copy_and_sync([10, 10], || {
        test.new.put_version(KEY, b"later", Dot::new(Actor::from_bits(8), Time::from_ms(20)))
    });
    for member in [&test.new, &test.other] {
        let cell = Replica::cell(Database(0), KEY.as_bytes());
        let mut versions = 0;
        member.replica.read_record(&cell, &[], &mut |record| versions = record.versions().count()).unwrap();
        assert_eq!(versions, 2);
    }
}

#[test]
fn records_are_stored_slowly_while_compaction_is_behind() {
    let topology = Topology::uniform(2, 2);
    let [one, two] = [1, 2].map(|number| TestMember::new(number, &topology));
    // This tag's slot is in the partition at which the round starts.
    let in_first =
        |tag: &String| one.replica.partition_of(Database(0), tag.as_bytes()).0 == topology.layout().partitions() / 2;
    let tag = (0..100_000).map(|number| number.to_string()).find(in_first).unwrap();
    (0..40).for_each(|number| two.put_value(&format!("{{{tag}}}{number}"), &vec![7; 64 << 10], 5));
    // No compaction runs between these flushes. The first has the progress of the expiry index.
    one.replica.engine().freeze().unwrap();
    for number in 0..8 {
        one.put(&number.to_string(), 5);
        one.replica.engine().freeze().unwrap();
    }
    let mut worker = one.anti_entropy(&two, watch::channel(Arc::new(topology)).1, true);
    let mut run_for_ms = |ms| {
        for _ in 0..ms {
            worker.work();
            two.machine.pool.run_until_idle();
            one.machine.clock.advance(Duration::from_millis(1));
        }
        worker.stats().received.load(Ordering::Relaxed)
    };
    assert_eq!(run_for_ms(900), 16);
    one.machine.pool.run_until_idle();
    assert_eq!(run_for_ms(200), 40);
}
