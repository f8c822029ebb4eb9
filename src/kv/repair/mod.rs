//! Replica repair: hinted handoff, anti-entropy, rebalancing and tombstone garbage collection.
//!
//! - Hinted handoff (`handoff/mod.rs`) delivers stored hints to members that are reachable again.
//! - Anti-entropy (`anti_entropy/mod.rs`) compares partitions with other replicas and sends each side the records it is
//!   missing. Read `anti_entropy/range_diff.rs` first, which computes the difference, then `anti_entropy/message.rs`, `anti_entropy/sync_job.rs` (one partition)
//!   and `anti_entropy/service.rs` (the responding side). `anti_entropy/locality.rs` makes missing data cross to another data centre only once.
//! - Range hashes (`repair/range_hash/mod.rs`) detect within seconds where replicas differ, and queue those ranges for anti-entropy.
//! - Rebalancing (`rebalance.rs`) tracks the partitions that change owners, which are synced before all others.
//!   `images/mod.rs` first copies them as SSTables.
//! - Tombstone GC (`tombstone_gc.rs`) drops the tombstones that every replica has stored. `floor_lsn.rs` finds the SSTables
//!   that syncs need not read any more.
//!
//! `pending_requests.rs` tracks the requests of all of these, and `rate_limit.rs` limits bandwidth. Which partitions move, and when a
//! move is complete, is decided in [`annulus_model::ring`] and [`crate::topology`].

mod anti_entropy;
mod floor_lsn;
mod handoff;
mod images;
mod pending_requests;
mod range_hash;
mod rate_limit;
mod rebalance;
#[cfg(test)]
mod tests;
mod tombstone_gc;

use std::collections::BTreeSet;
use std::future::Future;
use std::pin::Pin;

use annulus_base::types::{Epoch, NodeNumber, PartitionId};
use annulus_model::ring::{PartitionPlacement, Topology};

use crate::peer::{CallContext, CallError};
use crate::wire::{Frame, PeerMessage};

pub use anti_entropy::message::{decode_incarnation, incarnation_request};
pub use anti_entropy::service::AntiEntropyService;

pub use anti_entropy::{AntiEntropy, AntiEntropyParts, AntiEntropyStats};
pub use handoff::{HandoffParts, HandoffStats, HintedHandoff};
pub use pending_requests::ResponseWaker;
pub use range_hash::{HashChecker, HashCheckerParts, HashCheckerStats};

pub use rebalance::RebalanceProgress;
pub use tombstone_gc::{TombstoneGc, TombstoneGcParts};

/// A future that resolves to a member's response.
pub type PendingResponse = Pin<Box<dyn Future<Output = Result<Frame, CallError>> + Send>>;

/// Sends repair requests to other members and reports their state.
pub trait RepairTransport: Send + Sync {
    /// Whether a request can be sent to `node` now.
    fn is_reachable(&self, node: NodeNumber) -> bool;
    /// Returns the moving partitions that `node` has reported as fully copied, each with the epoch in which its move
    /// began.
    fn copied_partitions(&self, _node: NodeNumber) -> BTreeSet<(Epoch, PartitionId)> {
        BTreeSet::new()
    }
    /// Sends a request. The future resolves to a response or an error by the deadline.
    ///
    /// # Errors
    /// The request cannot be sent now.
    fn request(
        &self,
        node: NodeNumber,
        message: &PeerMessage,
        terms: &CallContext,
    ) -> Result<PendingResponse, CallError>;
    /// Whether this node has received the gossip state of `node` since it started. Comparisons and purge rounds
    /// wait for that, because gossip also brings the cluster time and the progress of moves.
    fn has_gossip_from(&self, node: NodeNumber) -> bool;
    /// Whether this node is about to follow another member to a higher protocol level.
    fn is_level_rising(&self) -> bool {
        false
    }
    /// Whether several members consider `node` down.
    fn is_down(&self, node: NodeNumber) -> bool;
    /// Reports that `node` uses a different topology. `encoded` contains its topology if it sent a newer one.
    fn on_epoch_mismatch(&self, node: NodeNumber, encoded: &[u8]);
}

/// Whether an empty node has taken the place of `node`, which an operator does only if its data is lost.
#[must_use]
pub fn is_replaced(topology: &Topology, node: NodeNumber) -> bool {
    topology.member(node).is_some_and(|member| topology.replacement_of(member.id).is_some())
}

/// Whether both members are full replicas of a partition, and not pending ones.
fn is_shared(placement: &PartitionPlacement, one: NodeNumber, other: NodeNumber) -> bool {
    let answers = |node| placement.includes(node) && !placement.is_pending(node);
    answers(one) && answers(other)
}
