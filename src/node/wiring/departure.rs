//! The last step of a graceful stop: the node has the other members stop sending to it before it closes their
//! connections. A forwarded write that is cut off cannot be sent elsewhere, because it may have taken effect.
//!
//! A member treats the node as unreachable from the notice on, and answers once its earlier requests are answered.

use std::time::Duration;

use annulus_kv::coordinator::Cluster;
use annulus_kv::peer::{IncomingRequest, Peers};
use annulus_kv::wire::PeerMessage;
use annulus_model::membership::WireFormat;
use tokio::time::{Instant, sleep};

use crate::command::CONTROL_TOPIC;

/// The notice. The other requests of its topic are those of `CLIENT PAUSE`.
pub(super) const STOPPING: &[u8] = &[2];

const POLL_INTERVAL: Duration = Duration::from_millis(1);

/// Stops coordinating, sends the notice, and waits for the answers for at most the request timeout.
pub(super) async fn announce(cluster: &Cluster) {
    cluster.stop_coordinating();
    let mut peers = cluster.responsive_peers();
    peers.retain(|node| cluster.members().supports(*node, WireFormat::CLIENT_PAUSE));
    let mut calls = cluster.ask(&peers, CONTROL_TOPIC, STOPPING);
    while calls.next().await.is_some() {}
}

/// Answers the notice of a member.
pub(super) async fn answer(peers: &Peers, request: &IncomingRequest) -> PeerMessage {
    // A notice that was delayed must not affect the member's next process.
    let peer = peers.get(&request.from.node);
    let incarnation = request.from.incarnation;
    if let Some(peer) = peer.filter(|peer| peer.status().connected.is_some_and(|to| to.incarnation == incarnation)) {
        peer.stop_sending();
        while peer.status().in_flight > 0 && Instant::now() < request.deadline {
            sleep(POLL_INTERVAL).await;
        }
    }
    PeerMessage::cold_answer(CONTROL_TOPIC, &[])
}
