//! Requests for a sync of a partition with all its other replicas, which the anti-entropy worker serves.
//!
//! Invariant: only a sync that has begun after a request counts for it.

use std::collections::{BTreeMap, BTreeSet};

use annulus_base::types::{NodeNumber, PartitionId};
use parking_lot::Mutex;

struct SyncRequest {
    /// Greater than that of the partition's earlier requests.
    number: u64,
    /// The number of a WAL mark that precedes the request.
    mark: u64,
    replicas: BTreeSet<NodeNumber>,
    /// Those that are not synced yet.
    left: BTreeSet<NodeNumber>,
}

/// The latest request for each partition.
#[derive(Default)]
pub(crate) struct SyncRequests(Mutex<BTreeMap<PartitionId, SyncRequest>>);

impl SyncRequests {
    /// Whether `partition` was synced with each of `replicas` after the WAL mark with the number `mark`. If no such syncs are
    /// under way, it requests them.
    pub(crate) fn ensure_synced(&self, partition: PartitionId, replicas: BTreeSet<NodeNumber>, mark: u64) -> bool {
        let mut requests = self.0.lock();
        let (number, mark) = match requests.get(&partition) {
            Some(request) if request.mark >= mark && request.replicas == replicas => return request.left.is_empty(),
            Some(request) => (request.number + 1, request.mark.max(mark)),
            None => (0, mark),
        };
        requests.insert(partition, SyncRequest { number, mark, left: replicas.clone(), replicas });
        false
    }

    /// Returns the partitions to sync with `node`, each with the number to pass to [`SyncRequests::complete`].
    pub(crate) fn due_with(&self, node: NodeNumber) -> Vec<(PartitionId, u64)> {
        let requests = self.0.lock();
        let due = requests.iter().filter(|(_, request)| request.left.contains(&node));
        due.map(|(partition, request)| (*partition, request.number)).collect()
    }

    /// Records that a sync for the request with this `number` has succeeded.
    pub(crate) fn complete(&self, node: NodeNumber, partition: PartitionId, number: u64) {
        if let Some(request) = self.0.lock().get_mut(&partition).filter(|request| request.number == number) {
            request.left.remove(&node);
        }
    }
}

#[cfg(test)]
mod tests {
    use annulus_base::types::{NodeNumber, PartitionId};

    use super::SyncRequests;

    #[test]
    fn only_syncs_after_the_mark_with_the_current_replicas_count() {
        let requests = SyncRequests::default();
        let partition = PartitionId(3);
        let is_synced = |nodes: [u16; 2], mark| requests.ensure_synced(partition, nodes.map(NodeNumber).into(), mark);
        let sync = |node| {
            let node = NodeNumber(node);
            requests
                .due_with(node)
                .into_iter()
                .for_each(|(partition, number)| requests.complete(node, partition, number));
        };
        assert!(!is_synced([1, 2], 5));
        let [(_, earlier)] = requests.due_with(NodeNumber(1))[..] else { panic!("one request") };
        assert!(!is_synced([1, 2], 6));
        requests.complete(NodeNumber(1), partition, earlier);
        sync(2);
        assert!(!is_synced([1, 2], 0));
        sync(1);
        assert!(is_synced([1, 2], 0) && is_synced([1, 2], 6));
        assert!(!is_synced([1, 4], 0));
    }
}
