//! A step of a graceful stop: the node has the other members stop sending to it before it closes their
//! connections. A forwarded write that is cut off cannot be sent elsewhere, because it may have taken effect.
//!
//! A member treats the node as unreachable from the notice on, and answers once its earlier requests are answered.

use std::sync::Arc;
use std::time::Duration;

use annulus_kv::coordinator::{Cluster, Leader};
use annulus_kv::peer::{IncomingRequest, Peers};
use annulus_kv::wire::{PeerMessage, topic};
use tokio::time::{Instant, sleep};

/// The notice. The other requests of its topic are those of `CLIENT PAUSE`.
pub(super) const STOPPING: &[u8] = &[2];

/// How long an unresponsive member is awaited. It may be stalled only for a moment, with a forwarded write in its queue.
const STALL_GRACE: Duration = Duration::from_millis(1500);
const POLL_INTERVAL: Duration = Duration::from_millis(1);

/// Stops leading, sends the notice, and waits for the answers for at most the request timeout.
pub(super) async fn announce(cluster: &Cluster, leader: &Leader) {
    leader.stop_leading().await;
    let (members, topology) = (cluster.members(), Arc::clone(&cluster.view().topology));
    let others = topology.members().iter().map(|member| member.number).filter(|node| *node != cluster.me());
    let reachable: Vec<_> = others.filter(|node| members.is_reachable(*node)).collect();
    cluster.ask(&reachable, topic::CONTROL, STOPPING).finish(STALL_GRACE).await;
}

/// Answers the notice of a member.
pub(super) async fn answer(peers: &Peers, cluster: Option<&Cluster>, request: &IncomingRequest) -> PeerMessage {
    // A notice that was delayed must not affect the member's next process.
    let peer = peers.get(&request.from.node);
    let incarnation = request.from.incarnation;
    if let Some(peer) = peer.filter(|peer| peer.status().connected.is_some_and(|to| to.incarnation == incarnation)) {
        peer.stop_sending();
        // Two nodes that stop at once would wait for each other's notices.
        let is_stopping = || cluster.is_some_and(Cluster::is_stopping);
        while peer.status().in_flight > 0 && !is_stopping() && Instant::now() < request.deadline {
            sleep(POLL_INTERVAL).await;
        }
    }
    PeerMessage::cold_answer(topic::CONTROL, &[])
}
