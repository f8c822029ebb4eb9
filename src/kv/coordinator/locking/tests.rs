//! Tests of lock requests: their format, and their way across epochs.

use std::sync::Arc;

use annulus_base::types::{Database, NodeNumber, PartitionId};
use annulus_model::causality::{Ballot, Time};
use annulus_model::ring::{Topology, TopologyChange};
use tokio::time::Instant;

use crate::coordinator::encode;
use crate::coordinator::locking::message::{KeyRecord, KeyRequest, LockRequest, TxnRequest};
use crate::coordinator::replicated::tests::TestCluster;
use crate::replica::{GLOBAL_LOG, Replica, Sequence};
use crate::wire::{Frame, FrameHeader};

const OWN_LOG: PartitionId = PartitionId(3);
const FLUSH: TopologyChange = TopologyChange::Flush(Database(0), 1);

fn release(log: PartitionId, number: u64) -> LockRequest<'static> {
    LockRequest::new(log, Sequence { ballot: Ballot::from_words([2, 3]).expect("a ballot"), number })
}

#[test]
fn lock_request_has_the_format_of_earlier_releases() {
    let records = vec![KeyRecord { cell: b"a", record: b"bc" }];
    let keys = vec![KeyRequest { cell: b"d", is_leader: true, promise: None }];
    let bytes = encode(&TxnRequest::Lock(LockRequest { records, keys, ..release(OWN_LOG, 9) }));
    assert_eq!(bytes, b"\0\x03\x02\x03\x09\x01\x01a\x02bc\0\x01\x01d\x01\0\0\0\0");
    // Release 0.4.0 sends no condition, and 0.3.0 no limits either.
    for missing in [1, 2] {
        let older = postcard::from_bytes(&bytes[..bytes.len() - missing]);
        assert!(matches!(older, Ok(TxnRequest::Lock(it)) if it.records[0].record == b"bc" && it.keys.len() == 1));
    }
}

#[test]
fn lock_request_crosses_only_epochs_without_a_move_or_flush() {
    let first = Topology::uniform(4, 3);
    let harmless = first.with_next_epoch();
    for (what, next, log, crosses) in [
        ("no list changes", harmless.clone(), OWN_LOG, true),
        ("the global log", harmless, GLOBAL_LOG, false),
        ("some partitions move", first.with_partitions_moved(NodeNumber(4), 20), OWN_LOG, false),
        ("a flush", first.apply(&FLUSH).expect("a valid change"), OWN_LOG, false),
    ] {
        let test = TestCluster::with_size(4, 3);
        let cluster = test.members[0].coordinator.cluster().expect("a member");
        let epoch = next.epoch();
        cluster.adopt(Arc::new(next));
        let message = TxnRequest::Lock(release(log, 1)).to_message();
        assert_eq!(cluster.epoch_to_send(&message, epoch) == first.epoch(), crosses, "{what}");
        let header =
            FrameHeader { kind: message.kind(), request: 1, epoch: first.epoch(), time: Time::ZERO, time_left_ms: 1 };
        let frame = Frame { header, body: message.body().to_vec().into() };
        assert_eq!(cluster.is_epoch_compatible(&frame), crosses, "{what}");
    }
}

#[test]
fn flushed_replica_grants_no_lock_of_an_earlier_epoch() {
    let trio = TestCluster::new();
    let coordinator = &trio.members[0].coordinator;
    let cluster = coordinator.cluster().expect("a member");
    let next = cluster.view().topology.apply(&FLUSH).expect("a valid change");
    coordinator.replica().adopt_flushes(&next).expect("a sound disk");
    for (number, epoch) in [(1, coordinator.epoch()), (2, next.epoch())] {
        let cell = Replica::cell(Database(0), b"k");
        let key = KeyRequest { cell: &cell, is_leader: false, promise: None };
        let request = LockRequest { batch: Some(1), keys: vec![key], ..release(OWN_LOG, number) };
        let response = trio.run(async {
            let deadline = Instant::now() + cluster.options().timeout;
            coordinator.transactions().expect("a member").apply_lock_request(&request, None, epoch, deadline).await
        });
        assert_eq!(response.is_ok(), epoch == next.epoch());
    }
}
