//! Which operations may share a round: small ones that wait for nothing but a majority's answers.

use annulus_model::quorum::ConsistencyLevel;

use crate::coordinator::cluster::{Cluster, ClusterView};
use crate::coordinator::{Batch, ConsistencyLevels, Coordinator};
use crate::replica::{Action, Operand, Operation, Replica};
use crate::thresholds::Threshold;

/// A longer batch has rounds of its own.
const MAX_OPERATIONS: usize = 64;

/// Operations share a round only if they agree on all of this.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct RoundKey {
    /// Reads have their own rounds, which need no fsync.
    pub(super) writes: bool,
    /// Whether the round waits for the previous one under load. If every node stores every key, the clients of a round
    /// return together anyway.
    pub(super) is_paced: bool,
    levels: ConsistencyLevels,
}

impl Coordinator {
    /// Returns which rounds the operations of `batch` may join, or `None` if they have to run alone.
    pub(super) fn round_key(&self, cluster: &Cluster, batch: &Batch, input: &[u8]) -> Option<RoundKey> {
        let writes = batch.cell(0)?.action.is_write();
        let levels = batch.levels(0);
        let is_plain = batch.receipt().is_none() && batch.expected.is_none() && !(writes && batch.prefers_leaders);
        if !is_plain || !batch.is_routed || batch.done() > 0 || batch.len() > MAX_OPERATIONS {
            return None;
        }
        let view = cluster.borrow_view();
        let stores_all = cluster.coordinates_all(&view);
        for index in 0..batch.len() {
            let operation = batch.cell(index).filter(|operation| operation.action.is_write() == writes)?;
            let operand = batch.operand(operand_if_shared(operation.action, levels, stores_all)?, input);
            let key = batch.operand(operation.key, input);
            if key.len() + operand.len() > Threshold::SharedOperationBytes.get()
                || !self.is_quick(cluster, &view, &operation, key)
            {
                return None;
            }
        }
        Some(RoundKey { writes, is_paced: writes && !stores_all, levels })
    }

    /// Whether this node can run `operation` without waiting for its disk, a lock, a takeover or a second quorum.
    fn is_quick(&self, cluster: &Cluster, view: &ClusterView, operation: &Operation, key: &[u8]) -> bool {
        let partition = self.replica.partition_of(operation.database, key);
        let placement = view.placement(partition);
        if placement.is_moving() {
            return false;
        }
        if !cluster.coordinates(placement) {
            return matches!(operation.action, Action::Read) && !placement.includes(cluster.me());
        }
        if matches!(operation.action, Action::Change(..)) && !self.roles().leader.is_ready_leader(partition) {
            return false;
        }
        let cell = Replica::cell(operation.database, key);
        self.replica.is_quick_to_read(&cell, Threshold::SharedValueBytes.get())
            && self.roles().txns.blockers(&cell).is_none()
    }
}

/// Returns the operand of `action`, if such actions share rounds at `levels`.
fn operand_if_shared(action: Action, levels: ConsistencyLevels, stores_all: bool) -> Option<Operand> {
    // At a higher level, one slow node would delay keys that it does not store.
    let is_majority = |level| matches!(level, ConsistencyLevel::Quorum | ConsistencyLevel::LocalQuorum);
    match action {
        Action::Read | Action::Stat if is_majority(levels.read) => Some(Operand::default()),
        Action::Examine(_, params) if is_majority(levels.read) => Some(params.operand),
        Action::Write { value, .. } if stores_all || is_majority(levels.write) => Some(value),
        // If every node is a replica, piggybacked reads save more.
        Action::Change(_, params) if !stores_all && levels.write == ConsistencyLevel::Quorum => Some(params.operand),
        _ => None,
    }
}
