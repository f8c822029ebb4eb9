//! What gossip knows about the protocol levels of this node and of the other members.

use std::sync::atomic::Ordering;

use annulus_base::types::Epoch;
use annulus_model::causality::Time;
use annulus_model::membership::{GossipMessage, Key, ProtocolLevel};
use tokio::time::Instant;

use crate::gossip::driver::REQUEST_TIMEOUT;
use crate::gossip::{Gossip, values};
use crate::peer::{CallContext, Peer, RemoteNode};
use crate::wire::{PeerMessage, PeerResponse, topic};

/// Whether a member can rise to [`ProtocolLevel::LATEST`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum UpgradeReadiness {
    /// It can.
    Ready,
    /// It can, but waits for an operator's command.
    Holding,
    /// It runs an older release.
    Old,
    /// It is unreachable, or its reports are not current.
    Unknown,
}

/// Asks `peer` for the highest level in use in its cluster, without taking part in gossip.
pub async fn ask_level(peer: &Peer) -> Option<ProtocolLevel> {
    let now = Instant::now();
    let terms = CallContext { epoch: Epoch(0), time: Time::ZERO, now, deadline: now + REQUEST_TIMEOUT };
    let request = PeerMessage::cold(topic::GOSSIP, &GossipMessage::query().encode());
    let frame = peer.call(&request, &terms).ok()?.await.ok()?;
    let Ok(PeerResponse::Cold { topic: topic::GOSSIP, bytes }) = PeerResponse::decode(&frame) else { return None };
    let (_clock, message) = bytes.split_first_chunk::<8>()?;
    GossipMessage::decode(message).ok()?.highest_level()
}

impl Gossip {
    /// The level whose formats this node may send and store. It is on disk, and never falls.
    #[must_use]
    pub fn protocol_level(&self) -> ProtocolLevel {
        ProtocolLevel(self.level.load(Ordering::Acquire))
    }

    /// Restores the formats that an earlier incarnation knew to be agreed.
    pub fn restore_formats(&self, agreed: u64) {
        let mut state = self.state.lock();
        state.membership.restore_formats(agreed);
        self.level.store(state.membership.protocol_level().0, Ordering::Release);
    }

    /// Offers no higher level than the one in use. Call it before [`Gossip::set_topology`].
    pub fn hold_upgrade(&self) {
        self.state.lock().membership.hold_upgrade();
    }

    /// Uses and publishes `level`, which must be on disk.
    pub fn raise_level(&self, level: ProtocolLevel) {
        self.restore_formats(level.formats());
        self.state.lock().membership.publish_formats();
    }

    /// The level that each member is known to have reached.
    #[must_use]
    pub fn member_levels(&self) -> Vec<ProtocolLevel> {
        self.state.lock().membership.member_levels().collect()
    }

    /// The readiness of a connected member of the topology with `epoch`.
    ///
    /// Only what the connected process has published counts: an earlier one may have had another release or setting. A
    /// member with a later topology may know of further members.
    #[must_use]
    pub fn upgrade_readiness(&self, remote: RemoteNode, epoch: Epoch) -> UpgradeReadiness {
        if remote.level < ProtocolLevel::LATEST {
            return UpgradeReadiness::Old;
        }
        let state = self.state.lock();
        let membership = &state.membership;
        let reported: Option<Epoch> = membership.value(remote.node, Key::EPOCH).and_then(values::decode);
        let is_current = membership.incarnation(remote.node) == remote.incarnation
            && membership.is_reachable(remote.node, self.now())
            && reported.is_some_and(|reported| reported <= epoch);
        if !is_current {
            return UpgradeReadiness::Unknown;
        }
        match membership.offered_level(remote.node) {
            Some(ProtocolLevel::LATEST) => UpgradeReadiness::Ready,
            Some(_) => UpgradeReadiness::Holding,
            None => UpgradeReadiness::Unknown,
        }
    }
}
