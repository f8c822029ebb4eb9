//! Tests of merging and serving records between replicas.

use std::time::Duration;

use annulus_base::types::{Database, Lsn, NodeNumber};
use annulus_env::sim::SimMachine;
use annulus_model::causality::{Context, Record, RecordView, Time};
use annulus_model::ring::Topology;

use crate::replica::tests::harness::TestReplica;
use crate::replica::{
    Action, Applied, Failure, MergeResult, Operand, PurgeStep, ReadResult, RecordOrigin, Replica, put_record,
};

pub(super) const REPAIR: RecordOrigin = RecordOrigin {
    fence: Time::ZERO,
    latest: None,
    may_be_late: false,
    counts_for_quorum: false,
    bootstrap_source: None,
    commit: None,
};

/// Starts a replica with a distinct actor.
pub(super) fn member(number: u64) -> TestReplica {
    let machine = SimMachine::new(number);
    machine.clock.advance(Duration::from_millis(number));
    TestReplica::start(machine).expect("a sound machine")
}

pub(super) fn set(node: &TestReplica, key: &str, value: &[u8], seen: &Context) -> Record {
    let action = Action::Write { value: Operand::default(), expiry: None };
    Record::decode(node.replicate(key, action, value, seen)).expect("a record")
}

pub(super) fn read_record(node: &TestReplica, key: &str) -> Record {
    let mut bytes = Vec::new();
    let cell = Replica::cell(Database(0), key.as_bytes());
    let shown = node.replica.read_record(&cell, &[], &mut |record| put_record(record, &mut bytes)).expect("readable");
    assert!(matches!(shown, ReadResult::Done(_)));
    Record::decode(bytes).expect("a record")
}

pub(super) fn merge_record(
    node: &TestReplica,
    key: &str,
    record: &RecordView<'_>,
    origin: RecordOrigin,
) -> MergeResult {
    let cell = Replica::cell(Database(0), key.as_bytes());
    let mut fetched = Vec::new();
    loop {
        match node.replica.merge_record(&cell, record, origin, &fetched).expect("room") {
            MergeResult::Cold => {
                let cold = node.replica.cold_cells(&cell, std::iter::empty());
                fetched = node.replica.fetch_batch(&cold).expect("a sound disk");
            }
            MergeResult::Busy => drop(node.machine.pool.run_until_idle()),
            result => return result,
        }
    }
}

#[test]
fn record_replicates_in_both_directions() {
    let a = member(1);
    let b = member(2);
    let none = Context::new();
    let sent = set(&a, "k", b"one", &none);
    assert_eq!(sent, read_record(&a, "k"), "what is sent is what is stored");
    assert!(matches!(merge_record(&b, "k", &sent.view(), REPAIR), MergeResult::Stored(lsn) if lsn > Lsn(0)));
    assert_eq!((b.get(0, "k"), read_record(&b, "k")), (Some((b"one".into(), None)), sent.clone()));
    let before = b.replica.visible_lsn();
    assert!(matches!(merge_record(&b, "k", &sent.view(), REPAIR), MergeResult::Stored(_)));
    assert_eq!(b.replica.visible_lsn(), before, "what teaches nothing is not written");
    let later = set(&b, "k", b"two", &none);
    assert!(matches!(merge_record(&a, "k", &later.view(), REPAIR), MergeResult::Stored(_)));
    assert!(
        matches!(merge_record(&a, "k", &sent.view(), REPAIR), MergeResult::Stored(_)),
        "an old copy is known already"
    );
    assert_eq!((a.get(0, "k"), a.count(0)), (Some((b"two".into(), None)), 1));
}

#[test]
fn concurrent_writes_stay_until_a_quorum_context_covers_them() {
    let a = member(1);
    let b = member(2);
    let none = Context::new();
    let one = set(&a, "k", b"one", &none);
    let two = set(&b, "k", b"two", &none);
    merge_record(&a, "k", &two.view(), REPAIR);
    merge_record(&b, "k", &one.view(), REPAIR);
    assert_eq!(read_record(&a, "k"), read_record(&b, "k"));
    assert_eq!(read_record(&a, "k").view().versions().count(), 2, "neither knew of the other");
    // a and others have acknowledged `SET k 1`. Then `DEL k` is sent to c, which has not received it.
    let c = member(3);
    let tombstone = c.replicate("k", Action::Delete, b"", &read_record(&a, "k").view().context());
    let tombstone = Record::decode(tombstone).expect("a record");
    merge_record(&a, "k", &tombstone.view(), REPAIR);
    assert_eq!((a.get(0, "k"), a.count(0)), (None, 0));
    assert!(c.replicate("none", Action::Delete, b"", &none).is_empty(), "nobody has anything: nothing is stored");
    let next = set(&c, "k", b"next", &read_record(&b, "k").view().context());
    merge_record(&b, "k", &next.view(), REPAIR);
    assert_eq!((b.get(0, "k"), b.count(0)), (Some((b"next".into(), None)), 1));
}

#[test]
fn future_write_is_rejected_unless_it_is_a_repair() {
    let a = member(1);
    let b = member(2);
    a.advance(10_000);
    let sent = set(&a, "k", b"v", &Context::new());
    let fresh = RecordOrigin { latest: Some(Time::from_ms(b.now_ms() + 500)), ..REPAIR };
    assert_eq!(merge_record(&b, "k", &sent.view(), fresh), MergeResult::TooFarAhead);
    assert_eq!(b.get(0, "k"), None);
    assert!(matches!(merge_record(&b, "k", &sent.view(), REPAIR), MergeResult::Stored(_)));
    assert!(b.replica.clock().hlc_now() < a.replica.clock().hlc_now(), "it does not drag the clock");
    let covering = set(&b, "k", b"w", &Context::new());
    assert!(covering.view().newest_time() > sent.view().newest_time(), "but what covers it lies behind it");
}

#[test]
fn fence_rejects_stale_copies_of_purged_keys() {
    let a = member(1);
    let mut b = member(2);
    let stray = set(&a, "k", b"v", &Context::new());
    merge_record(&b, "k", &stray.view(), REPAIR);
    b.delete(0, "k");
    b.advance(60_000);
    b.purge();
    b.compact_all();
    assert!(b.raw().is_empty(), "nothing is left that would know the copy");
    let fence = b.replica.gc().fence(b.replica.partition_of(Database(0), b"k"));
    assert!(
        fence > stray.view().newest_time() && fence == b.replica.gc().floor(b.replica.partition_of(Database(0), b"k"))
    );
    assert!(matches!(merge_record(&b, "k", &stray.view(), REPAIR), MergeResult::Fenced(_)));
    assert_eq!(b.get(0, "k"), None);
    // A sender with an equal fence has no stale copies, so its versions were never deleted.
    assert!(matches!(merge_record(&b, "k", &stray.view(), RecordOrigin { fence, ..REPAIR }), MergeResult::Stored(_)));
    assert_eq!(b.get(0, "k"), Some((b"v".into(), None)));
}

#[test]
fn purged_delete_is_acknowledged_without_a_write() {
    let a = member(1);
    let b = member(2);
    merge_record(&b, "k", &set(&a, "k", b"v", &Context::new()).view(), REPAIR);
    let deleted = Record::decode(a.replicate("k", Action::Delete, b"", &Context::new())).expect("a record");
    merge_record(&b, "k", &deleted.view(), REPAIR);
    b.replica.adopt_replica_lists(&Topology::uniform_with_layout(b.replica.layout(), 2, 2)).expect("nothing has to go");
    b.advance(60_000);
    let partition = b.replica.partition_of(Database(0), b"k");
    let time = Time::from_ms(b.now_ms() - 10_000);
    for step in [PurgeStep::Close, PurgeStep::Vote, PurgeStep::Fence, PurgeStep::Floor] {
        let done = b.replica.purge_step(step, NodeNumber(0), time, &[partition]).expect("a sound disk");
        assert_eq!(done, [true], "{step:?}");
    }
    b.compact_all();
    assert!(b.raw().is_empty());
    // A repeated delete, sent through a replica that still has the tombstone, must be acknowledged.
    let fresh = RecordOrigin {
        latest: Some(Time::from_ms(b.now_ms() + 500)),
        may_be_late: true,
        counts_for_quorum: true,
        ..REPAIR
    };
    assert!(matches!(merge_record(&b, "k", &deleted.view(), fresh), MergeResult::Stored(_)));
    assert!(b.raw().is_empty());
}

#[test]
fn restored_replica_drops_versions_purged_elsewhere() {
    let a = member(1);
    let mut b = member(2);
    let other = member(3);
    let deleted = set(&a, "k", b"v", &Context::new());
    merge_record(&b, "k", &deleted.view(), REPAIR);
    b.delete(0, "k");
    b.advance(60_000);
    b.purge();
    b.compact_all();
    let fence = b.replica.gc().fence(b.replica.partition_of(Database(0), b"k"));
    let give_up = |theirs: &RecordView<'_>, fence| {
        let result = a.replica.defer_to(&Replica::cell(Database(0), b"k"), NodeNumber(2), theirs, fence, &[]);
        assert!(matches!(result, Ok(MergeResult::Stored(_))));
    };
    give_up(&RecordView::default(), Time::ZERO);
    assert!(a.get(0, "k").is_some(), "who may lack something itself proves nothing");
    // A version later than the fence has simply not been replicated yet.
    other.advance(120_000);
    let later = set(&other, "k", b"w", &Context::new());
    merge_record(&a, "k", &later.view(), REPAIR);
    assert_eq!(read_record(&a, "k").view().versions().count(), 2);
    give_up(&RecordView::default(), fence);
    assert_eq!((read_record(&a, "k").view().versions().count(), a.get(0, "k")), (1, Some((b"w".into(), None))));
    assert!(
        matches!(merge_record(&b, "k", &read_record(&a, "k").view(), REPAIR), MergeResult::Stored(_)),
        "nothing of it is a stray"
    );
}

#[test]
fn restored_replica_takes_back_a_value_whose_replacement_is_fenced() {
    let restored = member(1);
    let complete = member(2);
    let value = set(&complete, "k", b"acknowledged", &Context::new());
    merge_record(&restored, "k", &value.view(), REPAIR);
    restored.advance(1000);
    let fence = set(&restored, "k", b"never replicated", &Context::new()).view().newest_time();
    let result = restored.replica.defer_to(&Replica::cell(Database(0), b"k"), NodeNumber(2), &value.view(), fence, &[]);
    assert!(matches!(result, Ok(MergeResult::Stored(_))));
    merge_record(&complete, "k", &read_record(&restored, "k").view(), REPAIR);
    for replica in [restored, complete] {
        assert_eq!(replica.get(0, "k"), Some((b"acknowledged".into(), None)));
    }
}

/// Why a replica may be missing versions that its contexts cover.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Gap {
    None,
    Salvaged,
    Pending,
}

#[test]
fn incomplete_replica_merges_nothing_of_a_fenced_record() {
    let a = member(1);
    let stray = set(&a, "k", b"v", &Context::new());
    // Two siblings: one that was purged elsewhere, and a later one.
    let c = member(3);
    c.advance(120_000);
    set(&c, "k", b"w", &Context::new());
    merge_record(&c, "k", &stray.view(), REPAIR);
    let both = read_record(&c, "k");
    assert_eq!(both.view().versions().count(), 2);
    for gap in [Gap::None, Gap::Salvaged, Gap::Pending] {
        let mut b = member(2);
        merge_record(&b, "k", &stray.view(), REPAIR);
        b.delete(0, "k");
        b.advance(60_000);
        b.purge();
        b.compact_all();
        match gap {
            Gap::None => {}
            Gap::Salvaged => drop(b.ledger.mark_salvaged(b.now_ms()).expect("a sound disk")),
            Gap::Pending => {
                let topology = Topology::uniform_with_layout(b.replica.layout(), 2, 2)
                    .with_partitions_reassigned(NodeNumber(1), 0);
                b.replica.adopt_replica_lists(&topology).expect("nothing has to go");
            }
        }
        let before = b.replica.visible_lsn();
        assert!(matches!(merge_record(&b, "k", &both.view(), REPAIR), MergeResult::Fenced(_)));
        let found = b.get(0, "k");
        let was_written = b.replica.visible_lsn() > before;
        if gap == Gap::None {
            assert_eq!((found, was_written), (Some((b"w".into(), None)), true));
        } else {
            // Its context would cover a missing version, and the next anti-entropy round would delete that everywhere.
            assert_eq!((found, was_written), (None, false), "{gap:?}");
        }
        // Records that pass the fence are merged as usual.
        let other = set(&c, "other", b"x", &Context::new());
        assert!(matches!(merge_record(&b, "other", &other.view(), REPAIR), MergeResult::Stored(_)));
    }
}

#[test]
fn write_after_partition_drop_does_not_cover_old_versions() {
    let a = member(1);
    let b = member(2);
    let none = Context::new();
    merge_record(&a, "k", &set(&b, "k", b"old", &none).view(), REPAIR);
    set(&b, "other", b"v", &none);
    let partition = b.replica.partition_of(Database(0), b"k");
    b.ledger.update(|facts| facts.stale = [partition].into()).expect("a sound disk");
    b.replica.adopt_replica_lists(&Topology::uniform_with_layout(b.replica.layout(), 2, 2)).expect("a sound disk");
    assert_eq!((b.get(0, "k"), b.get(0, "other").is_some()), (None, true));
    assert!(b.ledger.facts().stale.is_empty());
    merge_record(&a, "k", &set(&b, "k", b"new", &none).view(), REPAIR);
    assert_eq!(
        read_record(&a, "k").view().versions().count(),
        2,
        "under its old name it would cover what it has not seen"
    );
}

#[test]
fn regained_partition_renews_the_actor() {
    let node = member(1);
    let me = node.ledger.facts().node_number;
    let partition = node.replica.partition_of(Database(0), b"k");
    let first = Topology::uniform_with_layout(node.replica.layout(), 2, 2);
    node.replica.adopt_replica_lists(&first).expect("nothing has to go");
    set(&node, "k", b"old", &Context::new());
    let actor = node.replica.actor();
    node.replica.adopt_replica_lists(&first.with_partitions_moved(me, 0)).expect("nothing has to go");
    node.replica.drop_partitions(&[partition]).expect("a sound disk");
    assert_eq!((node.get(0, "k"), node.replica.actor()), (None, actor), "giving away costs no name");
    node.ledger.update(|facts| facts.stale = [partition].into()).expect("a sound disk");
    node.replica.adopt_replica_lists(&first.with_partitions_reassigned(me, 0)).expect("a sound disk");
    assert_ne!(node.replica.actor(), actor, "nothing lies here of what it wrote, but others hold it");
}

#[test]
fn write_planned_with_older_replica_lists_is_rejected() {
    let node = member(1);
    let topology = Topology::uniform_with_layout(node.replica.layout(), 2, 2);
    node.replica.adopt_replica_lists(&topology).expect("nothing has to go");
    let none = Context::new();
    assert!(!set(&node, "k", b"v", &none).view().is_tombstone());
    // The write waited for a cold key while the partition started to move.
    let moved = topology.with_partitions_reassigned(NodeNumber(2), 0);
    assert!(moved.partition(node.replica.partition_of(Database(0), b"k")).changed > topology.epoch());
    node.replica.adopt_replica_lists(&moved).expect("nothing has to go");
    assert!(matches!(node.try_replicate("k", b"w"), Applied::Failed { failure: Failure::Moved, .. }));
    assert_eq!(node.get(0, "k"), Some((b"v".to_vec(), None)));
}
