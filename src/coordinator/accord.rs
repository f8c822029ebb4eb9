//! What members can do for each other while they go by different topologies: whatever is about keys whose lists are the same in both
//! ([`Known::agrees`]).
//!
//! Questions, records and commands say since when nothing of what they are about has changed, for as long as others may not have heard of the
//! topology here; at any other time they say its epoch, which costs nothing. Whoever has refused that is told the epoch from then on.
//! Commands need their lists in the same order too. What is asked about all keys needs the same topology.

use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::time::Instant;

use crate::coordinator::cluster::{Cluster, View};
use crate::membership::Format;
use crate::ring::{ArcPlacement, Known, Topology};
use crate::types::{Epoch, NodeNumber, slot_of};
use crate::wire::{Frame, KeysAmong, Kind, Message, each_key};

/// By then all members that can be reached go by a new topology.
const KNOWN_TO_ALL: Duration = Duration::from_secs(5);

/// When a topology came, and since when nothing was flushed and no list was put in another order.
pub(super) struct News {
    begun: Instant,
    flushed: Epoch,
    ordered: Epoch,
    /// The oldest topology that others may still go by. No older one is said: who has started since knows nothing of it.
    oldest: Epoch,
}

impl News {
    /// What is known of a topology that another one may have come before.
    pub(super) fn of(topology: &Topology, before: Option<&View>) -> News {
        let (begun, epoch) = (Instant::now(), topology.epoch());
        let Some(View { topology: last, news, .. }) = before else {
            return News { begun, flushed: epoch, ordered: epoch, oldest: epoch };
        };
        let is_reordered =
            |(was, is): (&ArcPlacement, &ArcPlacement)| was.changed == is.changed && !was.nodes().eq(is.nodes());
        News {
            begun,
            flushed: if last.flushes() == topology.flushes() { news.flushed } else { epoch },
            ordered: if last.arcs().iter().zip(topology.arcs()).any(is_reordered) { epoch } else { news.ordered },
            oldest: if begun < news.begun + KNOWN_TO_ALL { news.oldest } else { last.epoch() },
        }
    }
}

impl View {
    /// What is known here of what a message is about; `None` if that is not only keys.
    fn known(&self, kind: Kind, body: &[u8], keys_among: KeysAmong) -> Option<Known> {
        let News { flushed, ordered, .. } = self.news;
        let mut changed = if kind == Kind::Forward { flushed.max(ordered) } else { flushed };
        let is_all = each_key(kind, body, keys_among, &mut |database, key| {
            changed = changed.max(self.topology.at(slot_of(database, key)).changed);
        });
        is_all.then(|| Known { epoch: self.topology.epoch(), changed })
    }
}

impl Cluster {
    /// Whether members may not have heard yet of the topology that holds `now`.
    #[inline]
    pub(super) fn has_news(&self, now: Instant) -> bool {
        self.has_news.load(Ordering::Relaxed) && self.has_fresh_news(now)
    }

    #[cold]
    fn has_fresh_news(&self, now: Instant) -> bool {
        let is_fresh = now < self.view().news.begun + KNOWN_TO_ALL;
        self.has_news.store(is_fresh, Ordering::Relaxed);
        is_fresh
    }

    /// What a message to `node` says that goes by the topology of `epoch`.
    #[cold]
    pub(super) fn said(&self, node: NodeNumber, message: &Message, epoch: Epoch) -> Epoch {
        let view = self.view();
        let format = if message.kind() == Kind::Write { Format::ARC_EPOCHS } else { Format::COMMAND_EPOCHS };
        if view.topology.epoch() != epoch || !self.members().reads(node, format) {
            return epoch;
        }
        let known = view.known(message.kind(), message.body(), self.options().keys_among);
        known.map_or(epoch, |known| known.changed.max(view.news.oldest))
    }

    /// Whether what a request is about is the same here as for whoever has sent it.
    #[cold]
    pub(super) fn agrees(&self, request: &Frame) -> bool {
        let known = self.view().known(request.header.kind, &request.body, self.options().keys_among);
        known.is_some_and(|known| known.agrees(request.header.epoch))
    }
}
