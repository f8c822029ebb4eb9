//! Tests of receipts for operations on three replicas.

use std::time::Duration;

use annulus_base::types::NodeNumber;
use annulus_model::quorum::ConsistencyLevel;

use super::{APPEND, TestCluster, WRITE};
use crate::coordinator::{Receipt, ReplicaReceipt};
use crate::replica::{Action, Params};

/// Runs an operation through `node`. Returns whether its receipt has a version, and each replica's label in node order.
fn receipt_summary(
    trio: &TestCluster,
    node: u16,
    key: &str,
    action: Action,
    operand: &str,
    level: ConsistencyLevel,
) -> (bool, String) {
    let member = &trio.members[usize::from(node) - 1];
    let (mut batch, input) = trio.batch(node, key, action, operand.as_bytes(), level);
    let receipt = Receipt::new(b"test", NodeNumber(node));
    batch.set_receipt(0, receipt.clone());
    trio.run(async {
        member.coordinator.execute_until(&mut batch, &input, 1).await;
        drop(member.queue.wait(batch.position()).await);
        receipt.end();
        // Lets all outstanding requests finish.
        tokio::time::sleep(Duration::from_secs(1)).await;
    });
    let mut keys = receipt.keys();
    assert_eq!((keys.len(), keys[0].coordinator, &keys[0].key[..]), (1, NodeNumber(node), key.as_bytes()));
    assert_eq!((keys[0].command.as_str(), keys[0].level.clone()), ("TEST", level.to_string()));
    keys[0].replicas.sort_by_key(|replica| replica.node);
    let word = |replica: &ReplicaReceipt| {
        let repair = replica.repair.map_or_else(String::new, |repair| format!("+{}", repair.label()));
        format!("{}:{}{repair}", replica.node.0, replica.answer.label())
    };
    let words: Vec<String> = keys[0].replicas.iter().map(word).collect();
    (keys[0].version.is_some(), words.join(" "))
}

#[test]
fn write_receipt_shows_stored_and_hinted_replicas() {
    let trio = TestCluster::new();
    let all = (true, "1:stored 2:stored 3:stored".to_owned());
    assert_eq!(
        receipt_summary(&trio, 1, "k", WRITE, "v", ConsistencyLevel::Quorum),
        all,
        "the last one too, though nobody waited for it"
    );
    trio.isolate(3);
    let hinted = (true, "1:stored 2:stored 3:hint".to_owned());
    assert_eq!(receipt_summary(&trio, 2, "k", WRITE, "w", ConsistencyLevel::Quorum), hinted);
    assert_eq!(
        receipt_summary(&trio, 2, "k", Action::Change(APPEND, Params::default()), "x", ConsistencyLevel::One),
        hinted
    );
    assert_eq!(
        receipt_summary(&trio, 3, "k", WRITE, "x", ConsistencyLevel::Quorum),
        (false, "1:unreachable 2:unreachable".to_owned())
    );
    trio.heal();
    trio.lossy.lock().extend([(1, 2), (1, 3)]);
    let asked = (false, "1:context 3:late".to_owned());
    assert_eq!(
        receipt_summary(&trio, 1, "k", Action::Delete, "", ConsistencyLevel::Quorum),
        asked,
        "nothing was written"
    );
}

#[test]
fn read_receipt_shows_stale_and_repaired_replicas() {
    let trio = TestCluster::new();
    let read = |node, key| receipt_summary(&trio, node, key, Action::Read, "", ConsistencyLevel::All);
    assert_eq!(read(1, "k"), (false, "1:nothing 2:nothing 3:nothing".to_owned()));
    trio.isolate(3);
    trio.set(1, "k", "v", ConsistencyLevel::Quorum).expect("two are enough");
    trio.heal();
    assert_eq!(read(2, "k"), (true, "1:value 2:value 3:stale+done".to_owned()));
    assert_eq!(read(3, "k"), (true, "1:value 2:value 3:value".to_owned()));
    trio.isolate(3);
    trio.delete(2, "k");
    trio.heal();
    assert_eq!(read(3, "k"), (true, "1:nothing 2:nothing 3:stale+done".to_owned()), "the version is the delete");
    let again = receipt_summary(&trio, 1, "k", Action::Delete, "", ConsistencyLevel::All).1;
    assert_eq!(again, "1:stored 2:stored 3:stored", "all have to have the delete");
}
