//! The trait through which a node serves its peers' requests. The node's wiring implements it.

use std::future::Future;
use std::pin::Pin;

use annulus_base::types::Epoch;
use annulus_model::causality::Time;
use tokio::time::Instant;

use crate::peer::RemoteNode;
use crate::wire::{Frame, PeerMessage};

/// A request from a peer.
#[derive(Clone, Debug)]
pub struct IncomingRequest {
    /// The sender.
    pub from: RemoteNode,
    /// When the sender gives up, estimated as the arrival time plus the time left in the header.
    pub deadline: Instant,
    /// The request, to be decoded with [`crate::wire::PeerRequest::decode`].
    pub frame: Frame,
}

/// A response to a peer.
#[derive(Clone, Debug)]
pub struct ServiceResponse {
    /// A message of the kind that matches the request, or [`PeerMessage::refused`].
    pub message: PeerMessage,
    /// The epoch of this node's topology.
    pub epoch: Epoch,
    /// This node's hybrid logical clock.
    pub time: Time,
}

/// A pending response. It stays on the runtime of its connection.
pub type ResponseFuture<'a> = Pin<Box<dyn Future<Output = ServiceResponse> + 'a>>;

/// Executes requests from peers.
pub trait PeerService {
    /// Decides whether an authenticated node may send requests.
    ///
    /// # Errors
    /// The reason and the remedy, for that node's operators.
    fn admit(&self, from: &RemoteNode) -> Result<(), String>;

    /// Sees requests that arrived together before the first one starts, to prefetch their data.
    fn prefetch(&self, _from: &RemoteNode, _requests: &[Frame]) {}

    /// Whether requests in progress may be waiting for `request`, so that it has to start even if they fill the
    /// connection.
    fn is_urgent(&self, _request: &Frame) -> bool {
        false
    }

    /// Executes one request. The requests of a connection start in order, except for urgent ones, and run concurrently.
    fn serve(&self, request: IncomingRequest) -> ResponseFuture<'_>;
}
