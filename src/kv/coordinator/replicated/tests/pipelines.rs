//! Tests that the traffic and memory of a pipeline are bounded by its keys, not by its commands.

use std::sync::atomic::Ordering;

use annulus_base::types::{Database, PartitionId};
use annulus_model::causality::{Actor, Ballot, Context, Derivation, Dot, RecordView, Time, Version, overwrite};
use annulus_model::quorum::ConsistencyLevel;

use super::{TestCluster, WRITE};
use crate::coordinator::replicated::write_round::{LocalWrite, WriteRound};
use crate::coordinator::{Batch, ExecMode};
use crate::peer::CallContext;
use crate::replica::{Action, Change, Effect, Params};
use crate::thresholds::Threshold;
use crate::wire::WriteOrigin;

#[test]
fn pipelined_writes_to_one_key_send_one_record() {
    let trio = TestCluster::new();
    let set = |key, value| (key, WRITE, value, ConsistencyLevel::Quorum);
    trio.pipeline(
        1,
        &[
            set("k", "1"),
            set("other", "x"),
            set("k", "2"),
            ("k", Action::Delete, "", ConsistencyLevel::Quorum),
            set("k", "3"),
        ],
    );
    trio.quiesce();
    assert_eq!(trio.links[0].records.load(Ordering::Relaxed), 4, "two keys, two members");
    for node in 1..=3 {
        assert_eq!(trio.local_record(node, "k"), trio.local_record(1, "k"));
        assert_eq!(trio.get(node, "k", ConsistencyLevel::One).expect("held here").as_deref(), Some("3"));
        assert_eq!(trio.get(node, "other", ConsistencyLevel::One).expect("held here").as_deref(), Some("x"));
    }
    trio.pipeline(1, &[set("k", "4"), ("k", WRITE, "5", ConsistencyLevel::All)]);
    trio.quiesce();
    assert_eq!(trio.links[0].records.load(Ordering::Relaxed), 8, "each level counts its own acknowledgements");
}

#[test]
fn pipelined_writes_buffer_only_the_last_record() {
    const RECORD: usize = 10_000;
    let trio = TestCluster::new();
    let cluster = trio.members[0].coordinator.cluster().expect("one of three");
    let view = cluster.view();
    let now = tokio::time::Instant::now();
    let terms = CallContext { epoch: view.topology.epoch(), time: Time::ZERO, now, deadline: now };
    let mut writes = WriteRound::new(cluster, terms);
    let keys = ["one", "another"];
    let mut most = 0;
    for index in 0..1_000 {
        let before = writes.records().len();
        writes.records().extend([index as u8; RECORD]);
        most = most.max(writes.records().len());
        let cell = index % 2;
        let level = ConsistencyLevel::Quorum;
        let database = Database(0);
        let key = keys[cell].as_bytes();
        let fence = Time::ZERO;
        let origin = WriteOrigin::Fresh;
        let written =
            LocalWrite { index, cell, database, key, offset: before, level, fence, origin, has_queried: true };
        writes.add(&written, || view.requirement(level, PartitionId(0)));
    }
    assert!(most < 20 * RECORD, "{most} bytes for two records of {RECORD}");
    // Dropped before anything was sent, the round stores hints of the last records.
    drop(writes);
    let last = |cell: usize| (keys[cell].as_bytes().to_vec(), vec![(998 + cell) as u8; RECORD]);
    let kept: Vec<_> = trio.members[0].hints.records.lock().clone();
    assert_eq!(kept, [last(0), last(0), last(1), last(1)]);
}

/// Another connection's plain write can land between two updates of a pipeline, and change their base.
#[test]
fn updates_share_a_record_only_if_they_have_the_same_base() {
    let trio = TestCluster::new();
    let cluster = trio.members[0].coordinator.cluster().expect("one of three");
    let view = cluster.view();
    let now = tokio::time::Instant::now();
    let mut writes =
        WriteRound::new(cluster, CallContext { epoch: view.topology.epoch(), time: Time::ZERO, now, deadline: now });
    let dot = |actor, time| Dot::new(Actor::from_bits(actor), Time(time));
    let ballot = Ballot::from_words([1, 1]).expect("a ballot");
    let records = [(10, 1), (11, 1), (12, 2)].map(|(time, base)| {
        let source = Some(Derivation { base: dot(9, base), ballot });
        let version = Version { dot: dot(1, time), derivation: source, ..Version::default() };
        overwrite(&RecordView::default(), &Context::new(), Time::ZERO, version).expect("room").to_record().into_bytes()
    });
    for (index, record) in records.iter().enumerate() {
        let before = writes.records().len();
        writes.records().extend_from_slice(record);
        let database = Database(0);
        let level = ConsistencyLevel::Quorum;
        let fence = Time::ZERO;
        let origin = WriteOrigin::Fresh;
        let written =
            LocalWrite { index, cell: 0, database, key: b"k", offset: before, level, fence, origin, has_queried: true };
        writes.add(&written, || view.requirement(level, PartitionId(0)));
    }
    // Each record that would have been sent becomes a hint for both other replicas.
    drop(writes);
    let hinted: Vec<_> = trio.members[0].hints.records.lock().iter().map(|(_, record)| record.clone()).collect();
    assert_eq!(hinted, [1, 1, 2, 2].map(|index| records[index].clone()));
}

#[cfg(feature = "slow-tests")]
#[test]
fn pipelined_updates_buffer_few_large_records() {
    const VALUE: usize = 300_000;
    const FILL: Change = |_, _, draft| {
        draft.value.resize(VALUE, 0);
        Effect::Write
    };
    let trio = TestCluster::new();
    let fitting = Threshold::SegmentWrittenBytes.get().div_ceil(VALUE);
    let keys: Vec<String> = (0..2 * fitting).map(|number| format!("key-{number}")).collect();
    let fill = Action::Change(FILL, Params::default());
    let operations: Vec<_> = keys.iter().map(|key| (key.as_str(), fill, "", ConsistencyLevel::Quorum)).collect();
    let mut batch = trio.batch_of(1, &operations);
    while batch.done() < operations.len() {
        let begun = batch.done();
        trio.run(trio.members[0].coordinator.execute(ExecMode::Prefix, &mut batch, b"", operations.len()));
        assert!(batch.done() - begun <= fitting, "{} operations in one segment", batch.done() - begun);
    }
    assert_eq!(batch.failure(0, operations.len()).map(ToString::to_string), None);
}

#[test]
fn pipelined_reads_buffer_few_large_values() {
    const VALUE: usize = 300_000;
    let trio = TestCluster::with_size(4, 3);
    let keys: Vec<String> = (0..20).map(|number| format!("key-{number}")).collect();
    for (key, letter) in keys.iter().zip('a'..) {
        let value = letter.to_string().repeat(VALUE);
        let coordinator = &trio.members[0].coordinator;
        let partition = coordinator.replica().partition_of(Database(0), key.as_bytes());
        let view = coordinator.cluster().expect("one of four").view();
        let holder = view.placement(partition).nodes().next().expect("three hold it");
        trio.set(holder.0, key, &value, ConsistencyLevel::All).expect("all are there");
    }
    // Each key is read several times, which takes one quorum read. Each node stores some of the keys and asks for the
    // others.
    let reads: Vec<(usize, &String)> = keys.iter().enumerate().flat_map(|read| [read; 5]).collect();
    for member in &trio.members {
        let mut batch = Batch::default();
        batch.clear(member.coordinator.replica().clock().now());
        for (_, key) in &reads {
            let key = batch.store(key.as_bytes());
            batch.push(Database(0), key, Action::Read);
        }
        let planned = batch.arena_bytes();
        while batch.done() < reads.len() {
            let begun = batch.done();
            trio.run(member.coordinator.execute(ExecMode::Prefix, &mut batch, b"", reads.len()));
            assert!(
                batch.arena_bytes() - planned < Threshold::SegmentReadBytes.get() + VALUE,
                "{} bytes",
                batch.arena_bytes()
            );
            for (index, (number, _)) in reads.iter().enumerate().take(batch.done()).skip(begun) {
                let value = batch.value(index).map(|value| (value.len(), value[0], value[VALUE - 1]));
                let letter = b'a' + *number as u8;
                assert_eq!(value, Some((VALUE, letter, letter)), "{index}: {:?}", batch.failure(index, index + 1));
            }
            batch.truncate_arena(planned);
        }
    }
}
