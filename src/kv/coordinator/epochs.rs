//! Epoch compatibility: members on different topologies can still serve each other's requests for keys whose preference
//! lists are the same in both ([`EpochRange::accepts`]).
//!
//! While other members may not know this node's topology yet, reads, writes and forwarded commands carry the epoch in
//! which their keys' placement last changed. At all other times they carry the current epoch, which costs nothing to
//! compute. After a member refuses the older epoch, the sender uses the current one. Forwarded commands also need the
//! lists to be in the same order. Requests about all keys need the same topology.
//!
//! A lock request also releases keys that it does not name, so it needs the lists of all partitions to be unchanged.

use std::sync::atomic::Ordering;
use std::time::Duration;

use annulus_base::types::{Epoch, slot_of};
use annulus_model::ring::{EpochRange, PartitionPlacement, Topology};
use tokio::time::Instant;

use crate::coordinator::cluster::{Cluster, ClusterView};
use crate::coordinator::locking::is_partition_lock_request;
use crate::wire::{Frame, KeyIndexesFn, MessageKind, PeerMessage, for_each_key};

/// Time after which all reachable members are assumed to have adopted a new topology.
const PROPAGATION_TIME: Duration = Duration::from_secs(5);

/// When a topology was adopted, and the epochs of the last database flush and the last reordering of a preference list.
pub(super) struct EpochHistory {
    adopted_at: Instant,
    last_flush: Epoch,
    last_reorder: Epoch,
    /// The oldest epoch that other members may still use. No older one is sent, because a node that has started since
    /// does not know it.
    oldest: Epoch,
}

impl EpochHistory {
    /// Derives the history of `topology` from the previous view, if there is one.
    pub(super) fn new(topology: &Topology, before: Option<&ClusterView>) -> EpochHistory {
        let begun = Instant::now();
        let epoch = topology.epoch();
        let Some(ClusterView { topology: last, history, .. }) = before else {
            return EpochHistory { adopted_at: begun, last_flush: epoch, last_reorder: epoch, oldest: epoch };
        };
        let is_reordered = |(was, is): (&PartitionPlacement, &PartitionPlacement)| {
            was.changed == is.changed && !was.nodes().eq(is.nodes())
        };
        EpochHistory {
            adopted_at: begun,
            last_flush: if last.flushes() == topology.flushes() { history.last_flush } else { epoch },
            last_reorder: if last.partitions().iter().zip(topology.partitions()).any(is_reordered) {
                epoch
            } else {
                history.last_reorder
            },
            oldest: if begun < history.adopted_at + PROPAGATION_TIME { history.oldest } else { last.epoch() },
        }
    }
}

impl ClusterView {
    /// Returns the current epoch and the last one that affected the keys of a message, or `None` if the message is not
    /// only about keys.
    fn key_epochs(&self, kind: MessageKind, body: &[u8], keys_among: KeyIndexesFn) -> Option<EpochRange> {
        let EpochHistory { last_flush: flushed, last_reorder: ordered, .. } = self.history;
        if kind == MessageKind::Cold && is_partition_lock_request(body) {
            let changes = self.topology.partitions().iter().map(|placement| placement.changed);
            let changed = changes.fold(flushed.max(ordered), Ord::max);
            return Some(EpochRange { epoch: self.topology.epoch(), changed });
        }
        let mut changed = if kind == MessageKind::Forward { flushed.max(ordered) } else { flushed };
        let is_all = for_each_key(kind, body, keys_among, &mut |database, key| {
            changed = changed.max(self.topology.placement_at(slot_of(database, key)).changed);
        });
        is_all.then(|| EpochRange { epoch: self.topology.epoch(), changed })
    }
}

impl Cluster {
    /// Whether, at `now`, some members may not know the current topology yet.
    #[inline]
    pub(super) fn topology_is_recent(&self, now: Instant) -> bool {
        self.has_recent_topology.load(Ordering::Relaxed) && self.recheck_recent_topology(now)
    }

    #[cold]
    fn recheck_recent_topology(&self, now: Instant) -> bool {
        let is_fresh = now < self.view().history.adopted_at + PROPAGATION_TIME;
        self.has_recent_topology.store(is_fresh, Ordering::Relaxed);
        is_fresh
    }

    /// Returns the epoch to put in a message that was planned under `epoch`.
    #[cold]
    pub(super) fn epoch_to_send(&self, message: &PeerMessage, epoch: Epoch) -> Epoch {
        let view = self.view();
        if view.topology.epoch() != epoch {
            return epoch;
        }
        let known = view.key_epochs(message.kind(), message.body(), self.options().keys_among);
        known.map_or(epoch, |known| known.changed.max(view.history.oldest))
    }

    /// Whether the keys of a request have the same placement here as in the sender's topology.
    #[cold]
    pub(super) fn is_epoch_compatible(&self, request: &Frame) -> bool {
        let known = self.view().key_epochs(request.header.kind, &request.body, self.options().keys_among);
        known.is_some_and(|known| known.accepts(request.header.epoch))
    }
}
