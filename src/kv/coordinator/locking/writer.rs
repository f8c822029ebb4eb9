//! Writes a transaction log under its leader's ballot. The recovery of the older log uses this too.

use std::sync::Arc;

use annulus_base::types::{Lsn, PartitionId};
use annulus_model::causality::{Ballot, Context};

use crate::coordinator::cluster::Cluster;
use crate::coordinator::{CommitQueue, ReplicaIo, StallTimer};
use crate::replica::{Applied, Failure, LeaderContext};

/// Writes a partition's transaction log and keys on behalf of its leader.
#[derive(Clone, Copy)]
pub(in crate::coordinator) struct TxnLogWriter<'a> {
    pub(in crate::coordinator) io: &'a ReplicaIo,
    pub(in crate::coordinator) cluster: &'a Cluster,
    /// The reactor's commit queue, if a client is waiting.
    pub(in crate::coordinator) queue: Option<&'a Arc<CommitQueue>>,
    pub(in crate::coordinator) partition: PartitionId,
    pub(in crate::coordinator) ballot: Ballot,
}

impl TxnLogWriter<'_> {
    /// Writes `value` to the local copy of the log at `cell`. Returns the record to replicate, and its WAL position.
    pub(in crate::coordinator) async fn store_log(
        self,
        cell: &[u8],
        leader: LeaderContext<'_>,
        drafts: &Context,
        value: &[u8],
    ) -> Result<(Vec<u8>, Lsn), Failure> {
        let mut record = Vec::new();
        let mut fetched = Vec::new();
        let mut stall_timer = StallTimer::default();
        loop {
            match self.io.replica.write_txn_log(cell, leader, drafts, value, &fetched, &mut record)? {
                Applied::Done { position, .. } => return Ok((record, position)),
                Applied::Failed { failure, .. } => return Err(failure),
                Applied::Cold => fetched = self.io.fetch_some(vec![cell.to_vec()]).await?,
                Applied::Busy => self.io.await_admission(&mut stall_timer).await?,
            }
        }
    }

    /// Gives up the ballot, so that the next one recovers the partition's logs.
    pub(super) fn resign(self) {
        self.io.replica.leadership().resign(self.partition, self.ballot);
    }
}
