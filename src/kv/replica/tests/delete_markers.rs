//! Tests that deletes in a cluster leave delete markers, and that clients never see them.

use annulus_base::types::{Database, SLOTS};
use annulus_model::causality::{Context, Record};
use annulus_storage::CountDelta;

use crate::replica::tests::harness::{APPEND, TestReplica};
use crate::replica::tests::replication::{REPAIR, member, merge_record, read_record, set};
use crate::replica::{
    Action, Existed, MergeResult, Operand, Outcome, PageConsumer, PageLimit, PageQuery, PageRequest, Params, recount,
};

fn cluster_member(number: u64) -> TestReplica {
    let node = member(number);
    node.join_cluster();
    node
}

fn delete(node: &TestReplica, key: &str, seen: &Context) -> Vec<u8> {
    node.replicate(key, Action::Delete, b"", seen)
}

fn keys(node: &TestReplica) -> usize {
    let request = PageRequest { cursor: 0, end_slot: SLOTS, limit: PageLimit::All(100), pattern: None };
    let now = node.replica.clock().now();
    let visibility = PageConsumer::Node;
    let order = PageQuery { database: Database(0), request, pattern: None, now, consumer: visibility };
    node.replica.page(&order).expect("a readable store").keys.len()
}

/// Returns the number of stored versions, including delete markers.
fn versions(node: &TestReplica) -> usize {
    node.raw().iter().map(|raw| raw.versions).sum()
}

#[test]
fn delete_marker_is_uncounted_and_hides_late_writes() {
    let late = cluster_member(1);
    let mut node = cluster_member(2);
    let none = Context::new();
    let replaced = set(&late, "k", b"replaced", &none);
    node.advance(10);
    set(&node, "k", b"v", &none);
    let sent = Record::decode(delete(&node, "k", &none)).expect("a record");
    assert_eq!((sent.view().is_tombstone(), versions(&node)), (true, 1));
    assert_eq!(recount(sent.as_bytes()), CountDelta::default(), "whoever counts anew counts the same");
    assert_eq!((node.get(0, "k"), node.count(0), keys(&node)), (None, 0, 0));
    assert!(matches!(merge_record(&node, "k", &replaced.view(), REPAIR), MergeResult::Stored(_)));
    for _ in 0..2 {
        assert_eq!((node.get(0, "k"), node.count(0), keys(&node), versions(&node)), (None, 0, 0, 2));
        node.compact();
        node = node.restart();
        node.join_cluster();
    }
    let before = node.replica.visible_lsn();
    assert!(!node.delete(0, "k"));
    assert_eq!(node.replica.visible_lsn(), before, "it is gone already");
    // An update neither builds on the hidden version nor discards it.
    node.change(0, "k", APPEND, b"new");
    assert_eq!((node.get(0, "k"), node.count(0)), (Some((b"new".into(), None)), 1));
    assert_eq!(read_record(&node, "k").view().values().count(), 2);
    assert!(node.delete(0, "k"));
    assert_eq!((node.count(0), versions(&node)), (0, 1));
}

/// The quorum read takes 20 s.
#[test]
fn update_does_not_hide_a_concurrent_write() {
    let other = cluster_member(1);
    let node = cluster_member(2);
    let none = Context::new();
    set(&node, "k", b"old", &none);
    let begun = node.replica.clock().now();
    other.advance(1_000);
    let beside = set(&other, "k", b"beside", &none);
    node.advance(20_000);
    node.replicate_since(begun, "k", Action::Change(APPEND, Params::default()), b"+", &none);
    assert_eq!(node.get(0, "k"), Some((b"old+".into(), None)));
    assert!(matches!(merge_record(&node, "k", &beside.view(), REPAIR), MergeResult::Stored(_)));
    assert_eq!(node.get(0, "k"), Some((b"beside".into(), None)));
}

#[test]
fn only_cluster_members_write_delete_markers() {
    let node = cluster_member(1);
    node.set(0, "k", b"v");
    assert!(node.delete(0, "k"));
    assert_eq!((versions(&node), node.count(0)), (1, 0));
    let standalone = member(2);
    standalone.set(0, "k", b"v");
    standalone.delete(0, "k");
    assert_eq!(versions(&standalone), 0, "nothing comes late where nobody else is");
}

#[test]
fn reaped_value_leaves_one_delete_marker() {
    let mut node = cluster_member(3);
    node.set_until(0, "k", b"v", Some(node.now_ms() + 1000));
    node.set_until(0, "past", b"v", Some(1));
    assert_eq!((node.count(0), versions(&node)), (1, 2), "what is written with an expiry in the past is a delete");
    node.advance(12_000);
    node.reap();
    assert_eq!((node.count(0), versions(&node), node.replica.expiry().reaped()), (0, 2, 1));
    let before = node.replica.visible_lsn();
    node.advance(60_000);
    node.reap();
    assert_eq!((node.replica.visible_lsn(), node.replica.expiry().reaped()), (before, 1));
    assert_eq!((node.replica.expiry().expired(), node.replica.siblings()), (1, 0));
}

#[test]
fn token_delete_does_not_undo_a_delete() {
    let late = cluster_member(1);
    let node = cluster_member(2);
    let replaced = set(&late, "k", b"replaced", &Context::new());
    node.advance(10);
    node.set(0, "k", b"v");
    node.delete(0, "k");
    let remove = |record: &Record| {
        let mut token = Vec::new();
        record.view().context().encode(&mut token);
        let action = Action::RemoveCovered { token: Operand::default(), signed: Operand::default() };
        match node.apply(0, "k", action, &token).0 {
            Outcome::Deleted(existed) => existed,
            other => panic!("{other:?}"),
        }
    };
    let read = read_record(&node, "k");
    merge_record(&node, "k", &replaced.view(), REPAIR);
    assert_eq!((remove(&read), node.get(0, "k")), (Existed::Yes, None), "it is there for VGET, and stays");
    assert_eq!(read_record(&node, "k").view().values().count(), 1);
    assert_eq!(remove(&read_record(&node, "k")), Existed::Yes, "now it was read");
    assert_eq!((read_record(&node, "k").view().values().count(), node.get(0, "k")), (0, None));
}
