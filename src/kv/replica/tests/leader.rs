//! Tests of which computed results a replica accepts or rejects, depending on their ballots.

use annulus_base::types::{Database, Epoch, NodeNumber};
use annulus_model::causality::{Ballot, Context, Derivation, Record, RecordView, Time, Version, overwrite};
use annulus_model::ring::Topology;

use crate::replica::tests::harness::TestReplica;
use crate::replica::tests::replication::{REPAIR, member, merge_record, read_record, set};
use crate::replica::{Applied, Failure, LeaderContext, MajorityRead, MergeResult, PurgeStep, RecordOrigin};

const COUNTED: RecordOrigin = RecordOrigin { counts_for_quorum: true, ..REPAIR };

fn ballot(turn: u16) -> Ballot {
    (0..turn).fold(None, |last, _| Ballot::after(last, Epoch(1), NodeNumber(7))).expect("a turn")
}

/// Returns the record that the leader with `ballot` computes from `old` on another replica.
fn computed(at: &TestReplica, old: &RecordView<'_>, ballot: Ballot) -> Record {
    let base = old.greatest().expect("a value").dot;
    let dot = annulus_model::causality::Dot::new(
        annulus_model::causality::Actor::from_bits(1 << 50),
        old.newest_time().max(at.replica.clock().hlc_now()).successor(),
    );
    let source = Some(Derivation { base, ballot });
    let version = Version { dot, payload: b"computed", derivation: source, ..Version::default() };
    overwrite(old, &Context::new(), Time::ZERO, version).expect("room").to_record()
}

#[test]
fn promise_rejects_results_of_lower_ballots() {
    let a = member(1);
    let old = set(&a, "k", b"old", &Context::new());
    let result = computed(&a, &old.view(), ballot(1));
    let partition = a.replica.partition_of(Database(0), b"k");
    a.replica.leadership().promise(&[(partition, ballot(2))]).expect("a sound disk");
    assert_eq!(merge_record(&a, "k", &result.view(), COUNTED), MergeResult::Deposed);
    assert_eq!(read_record(&a, "k"), old, "nothing was done");
    assert_eq!(a.replica.leadership().take_pending_reproposals().len(), 1, "and somebody has to settle it");
    let a = a.restart();
    assert_eq!(
        (a.replica.leadership().promised(partition), merge_record(&a, "k", &result.view(), COUNTED)),
        (Some(ballot(2)), MergeResult::Deposed)
    );
    let next = computed(&a, &old.view(), ballot(2));
    assert!(matches!(merge_record(&a, "k", &next.view(), REPAIR), MergeResult::Stored(_)));
    a.replica.leadership().promise(&[(partition, ballot(3))]).expect("a sound disk");
    assert!(matches!(merge_record(&a, "k", &next.view(), REPAIR), MergeResult::Stored(_)), "it holds that already");
    // This delivery counts for no quorum, and the merge drops it in favour of the later result.
    assert!(matches!(merge_record(&a, "k", &result.view(), REPAIR), MergeResult::Stored(_)));
    assert_eq!(read_record(&a, "k").view().versions().count(), 1);
}

#[test]
fn hint_from_before_the_close_is_obsolete_whatever_its_ballot() {
    let a = member(1);
    a.replica.adopt_replica_lists(&Topology::uniform_with_layout(a.replica.layout(), 2, 2)).expect("nothing has to go");
    let old = set(&a, "k", b"old", &Context::new());
    let result = computed(&a, &old.view(), ballot(1));
    a.advance(60_000);
    let partition = a.replica.partition_of(Database(0), b"k");
    let time = Time::from_ms(a.now_ms() - 10_000);
    assert_eq!(
        a.replica.purge_step(PurgeStep::Close, NodeNumber(0), time, &[partition]).expect("a sound disk"),
        [true]
    );
    a.replica.leadership().promise(&[(partition, ballot(2))]).expect("a sound disk");
    let hint = RecordOrigin { may_be_late: true, ..REPAIR };
    assert!(matches!(merge_record(&a, "k", &result.view(), hint), MergeResult::Fenced(_)));
    assert_eq!(read_record(&a, "k"), old);
}

#[test]
fn new_replica_lists_end_older_ballots() {
    let a = member(1);
    let topology = Topology::uniform_with_layout(a.replica.layout(), 2, 2);
    a.replica.adopt_replica_lists(&topology).expect("nothing has to go");
    let old = set(&a, "k", b"old", &Context::new());
    let result = computed(&a, &old.view(), ballot(2));
    a.replica.adopt_replica_lists(&topology.with_partitions_reassigned(NodeNumber(2), 0)).expect("nothing has to go");
    assert_eq!(merge_record(&a, "k", &result.view(), COUNTED), MergeResult::Deposed);
}

/// A single member's data may differ from the majority's.
#[test]
fn bootstrap_source_is_trusted_but_compared_again() {
    let a = member(1);
    let other = member(2);
    let pending = Topology::uniform_with_layout(a.replica.layout(), 2, 2).with_partitions_reassigned(NodeNumber(1), 0);
    a.replica.adopt_replica_lists(&pending).expect("nothing has to go");
    let partition = a.replica.partition_of(Database(0), b"k");
    let old = set(&other, "k", b"old", &Context::new());
    let result = |turn| computed(&other, &old.view(), ballot(turn));
    let take_from = |node, turn| {
        let origin = RecordOrigin { bootstrap_source: Some(NodeNumber(node)), ..REPAIR };
        merge_record(&a, "k", &result(turn).view(), origin)
    };
    assert!(matches!(take_from(2, 1), MergeResult::Stored(_)));
    other.advance(1000);
    assert_eq!(take_from(3, 2), MergeResult::Deposed, "another one is looked at");
    assert!(
        !a.replica.finish_comparison(partition, NodeNumber(2)) && a.replica.finish_comparison(partition, NodeNumber(3))
    );
    assert_eq!(take_from(2, 2), MergeResult::Deposed);
    assert!(a.replica.finish_comparison(partition, NodeNumber(2)));
}

/// Runs an update under the second ballot, with `found` as the quorum's record.
fn compute(at: &TestReplica, found: &Record) -> Applied {
    let found = Some(MajorityRead { record: found, fence: Time::ZERO, is_in_sync: false });
    at.compute("k", b"new", LeaderContext { quorum: found, ..LeaderContext::without_quorum(ballot(2)) })
}

#[test]
fn leader_is_deposed_by_a_higher_ballots_result() {
    let a = member(1);
    let partition = a.replica.partition_of(Database(0), b"k");
    let old = set(&a, "k", b"old", &Context::new());
    a.replica.leadership().promise(&[(partition, ballot(2))]).expect("a sound disk");
    let greater = compute(&a, &computed(&a, &old.view(), ballot(3)));
    assert!(matches!(greater, Applied::Failed { failure: Failure::Deposed, .. }), "{greater:?}");
    assert_eq!(
        (read_record(&a, "k"), a.replica.leadership().highest_ballot(partition)),
        (old.clone(), Some(ballot(3)))
    );
    let lesser = computed(&a, &old.view(), ballot(1));
    assert!(matches!(compute(&a, &lesser), Applied::Failed { failure: Failure::Deposed, .. }), "its turn is over");
    let b = member(2);
    b.replica.leadership().promise(&[(partition, ballot(2))]).expect("a sound disk");
    assert!(matches!(compute(&b, &lesser), Applied::Done { .. }));
}

/// The value was read from a replica that missed its delete, which all others are about to purge.
#[test]
fn update_fails_on_a_fenced_version() {
    let a = member(1);
    let other = member(2);
    a.replica.adopt_replica_lists(&Topology::uniform_with_layout(a.replica.layout(), 2, 2)).expect("nothing has to go");
    let found = set(&other, "k", b"old", &Context::new());
    a.advance(60_000);
    let partition = a.replica.partition_of(Database(0), b"k");
    let time = Time::from_ms(a.now_ms() - 10_000);
    for step in [PurgeStep::Close, PurgeStep::Vote, PurgeStep::Fence] {
        assert_eq!(a.replica.purge_step(step, NodeNumber(0), time, &[partition]).expect("a sound disk"), [true]);
    }
    a.replica.leadership().promise(&[(partition, ballot(2))]).expect("a sound disk");
    let computed = compute(&a, &found);
    assert!(matches!(computed, Applied::Failed { failure: Failure::Moved, .. }), "{computed:?}");
    assert!(read_record(&a, "k").view().versions().next().is_none());
}
