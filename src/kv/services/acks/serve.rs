//! The replica's side of `WAIT` and `WAITAOF`: reports the contexts of records once they are durable.

use std::ops::Range;
use std::sync::Arc;

use annulus_model::causality::Time;
use annulus_storage::Durability;
use serde::{Deserialize, Serialize};

use crate::coordinator::Rpc;
use crate::replica::{ContextPage, Failure};
use crate::services::acks::AckCounter;
use crate::services::acks::writes::END;
use crate::wire::{PeerMessage, topic};

pub(super) const ACKS: Rpc<AcksRequest, AcksResponse> = Rpc::new(topic::ACKS);
/// Maximum number of ranges in a request.
pub(super) const MAX_RANGES: usize = 1024;

#[derive(Clone, Serialize, Deserialize)]
pub(super) struct AcksRequest {
    /// Ranges of positions, in order and each within one partition.
    pub(super) ranges: Vec<Range<u64>>,
    /// Writes up to this time are of no interest.
    pub(super) since: u64,
    pub(super) wants_sync: bool,
}

#[derive(Default, Serialize, Deserialize)]
pub(super) struct AcksResponse {
    pub(super) page: ContextPage,
    /// Whether everything in the page is fsynced.
    pub(super) is_synced: bool,
}

impl AckCounter<'_> {
    /// Answers a member's message of [`topic::ACKS`]. Returns `None` if it is malformed.
    pub async fn serve(self, bytes: &[u8]) -> Option<PeerMessage> {
        let request: AcksRequest = postcard::from_bytes(bytes).ok()?;
        let is_valid = |range: &Range<u64>| range.start < END && range.end <= self.replica.partition_end(range.start);
        if request.ranges.len() > MAX_RANGES || !request.ranges.iter().all(is_valid) {
            return None;
        }
        Some(ACKS.answer(&self.answer(request).await))
    }

    /// A replica that cannot tell answers for no partition.
    pub(super) async fn answer(self, request: AcksRequest) -> AcksResponse {
        self.read_contexts(request).await.unwrap_or_else(|failure| {
            tracing::debug!(%failure, "cannot tell which writes this replica has");
            AcksResponse { page: ContextPage { end: u64::MAX, ..ContextPage::default() }, is_synced: false }
        })
    }

    async fn read_contexts(self, request: AcksRequest) -> Result<AcksResponse, Failure> {
        let mut partitions: Vec<_> = request.ranges.iter().map(|it| self.replica.partition_at(it.start)).collect();
        partitions.dedup();
        if !self.cluster.counts_for(partitions.iter().copied()) {
            return Err(Failure::Unavailable("this node is quarantined".into()));
        }
        // A transaction is acknowledged before its records reach the replicas that have locked their keys.
        let blockers = partitions.into_iter().flat_map(|partition| self.replica.partition_blockers(partition));
        self.txns.await_key_locks(blockers.collect()).await?;
        let replica = Arc::clone(self.replica);
        self.io
            .on_pool(move || {
                let page = replica.context_page(&request.ranges, Time(request.since))?;
                let is_synced = request.wants_sync || replica.engine().durability() == Durability::Sync;
                if is_synced {
                    replica.sync_to_disk()?;
                } else {
                    replica.engine().write_out()?;
                }
                Ok(AcksResponse { page, is_synced })
            })
            .await
    }
}
