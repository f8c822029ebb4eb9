//! Tests of a replica's part in purge rounds.

use annulus_base::types::{Database, NodeNumber};
use annulus_model::causality::{Ballot, Context, Record, Time};
use annulus_model::ring::{Topology, TopologyChange};

use crate::replica::tests::harness::TestReplica;
use crate::replica::tests::replication::{REPAIR, member, merge_record, set};
use crate::replica::{
    LeaderContext, MergeResult, PurgeStep, RecordOrigin, Replica, TxnHistory, TxnLogCell, TxnRecords,
};

/// Returns a member whose clock is a minute ahead of the other members' writes.
fn member_ahead() -> TestReplica {
    let node = member(1);
    adopt(&node);
    node.advance(60_000);
    node
}

fn adopt(node: &TestReplica) {
    node.replica
        .adopt_replica_lists(&Topology::uniform_with_layout(node.replica.layout(), 2, 2))
        .expect("nothing has to go");
}

/// Returns a record written by another member.
fn written(number: u64) -> Record {
    set(&member(number), "k", b"v", &Context::new())
}

/// Runs the steps of a round whose time is 50 seconds in the past, and returns whether each succeeded.
fn run_steps(node: &TestReplica, steps: &[PurgeStep]) -> Vec<bool> {
    let partition = node.replica.partition_of(Database(0), b"k");
    let time = Time::from_ms(node.now_ms() - 50_000);
    let step =
        |step: &PurgeStep| node.replica.purge_step(*step, NodeNumber(0), time, &[partition]).expect("a sound disk");
    steps.iter().flat_map(step).collect()
}

#[test]
fn old_write_during_a_round_restarts_it() {
    let node = member_ahead();
    assert_eq!(run_steps(&node, &[PurgeStep::Close, PurgeStep::Vote]), [true, true]);
    assert!(matches!(merge_record(&node, "k", &written(2).view(), REPAIR), MergeResult::Stored(_)));
    assert_eq!(run_steps(&node, &[PurgeStep::Vote, PurgeStep::Fence]), [false, false]);
    assert_eq!(run_steps(&node, &[PurgeStep::Close, PurgeStep::Vote, PurgeStep::Fence]), [true, true, true]);
    assert!(
        matches!(merge_record(&node, "k", &written(3).view(), REPAIR), MergeResult::Fenced(_)),
        "nothing old is learned any more"
    );
}

#[test]
fn restart_during_a_round_restarts_it() {
    let node = member_ahead();
    assert_eq!(run_steps(&node, &[PurgeStep::Close]), [true]);
    let node = node.restart();
    adopt(&node);
    assert_eq!(run_steps(&node, &[PurgeStep::Vote, PurgeStep::Fence]), [false, false]);
}

#[test]
fn delayed_write_is_rejected_after_close() {
    let node = member_ahead();
    let delayed = RecordOrigin { may_be_late: true, ..REPAIR };
    assert!(matches!(merge_record(&node, "k", &written(2).view(), delayed), MergeResult::Stored(_)));
    assert_eq!(run_steps(&node, &[PurgeStep::Close]), [true]);
    assert!(matches!(merge_record(&node, "k", &written(3).view(), delayed), MergeResult::Fenced(_)));
    assert!(
        matches!(merge_record(&node, "k", &written(3).view(), REPAIR), MergeResult::Stored(_)),
        "another member holds it"
    );
}

#[test]
fn round_does_not_close_past_the_txn_log() {
    let node = member_ahead();
    let partition = node.replica.partition_of(Database(0), b"k");
    let promised = node.replica.leadership().promised(partition).expect("it goes by some lists");
    let ballot = Ballot::after(Some(promised), promised.epoch(), NodeNumber(1)).expect("a turn");
    node.replica.leadership().promise(&[(partition, ballot)]).expect("a sound disk");
    let mut changes = TxnRecords::default();
    changes.push(Replica::cell(Database(0), b"k"), written(2).as_bytes().to_vec());
    for (changes, may_close) in [(changes, false), (TxnRecords::default(), true)] {
        let value = TxnLogCell::encode(&TxnHistory::default(), &changes);
        let cell = node.replica.txn_log().txn_log_cell(partition);
        let leader = LeaderContext::without_quorum(ballot);
        drop(
            node.replica
                .write_txn_log(&cell, leader, &Default::default(), &value, &[], &mut Vec::new())
                .expect("a sound disk"),
        );
        assert_eq!(run_steps(&node, &[PurgeStep::Close]), [may_close]);
    }
}

/// The other replicas may have deleted and purged the key, and their fence has not arrived yet.
#[test]
fn pending_replica_rejects_delayed_writes() {
    let node = member(1);
    let delayed = RecordOrigin { may_be_late: true, ..REPAIR };
    let me = node.ledger.facts().node_number;
    let without = Topology::uniform_with_layout(node.replica.layout(), 2, 2).with_partitions_moved(me, 0);
    let coming = without.apply(&TopologyChange::Weight(me, 100)).and_then(|heavy| heavy.apply(&TopologyChange::Placed));
    node.replica.join_cluster();
    node.advance(60_000);
    node.replica.adopt_replica_lists(&coming.expect("it may come")).expect("a sound disk");
    assert!(matches!(merge_record(&node, "k", &written(2).view(), delayed), MergeResult::Fenced(_)));
    assert!(
        matches!(merge_record(&node, "k", &written(2).view(), REPAIR), MergeResult::Stored(_)),
        "another member holds it"
    );
}
