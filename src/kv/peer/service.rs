//! The trait through which a node serves its peers' requests. The node's wiring implements it.

use std::future::Future;
use std::pin::Pin;
use std::time::Duration;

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
    /// How long it has waited for earlier requests of its class, without pauses of this node.
    pub queued: Duration,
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

/// What a request may wait for. Each class has its own share of a connection, and its requests wait only for those of later
/// classes. The exceptions are background work, of which too little is in flight to fill a class.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RequestClass {
    /// Forwarded commands that take more room than a batch of small ones.
    LargeCommand,
    /// Any other forwarded commands.
    Command,
    /// A request for which a leader or an executor asks other nodes.
    Leader,
    /// A request that may wait for the locks of transactions.
    Replica,
    /// A read or write for several clients. It waits for no lock, and so must not queue behind those that do.
    Shared,
    /// A listing or count of keys. It waits for locks too, but an executor that has locked databases waits for it.
    Listing,
    /// A request that the release of locks may depend on.
    Urgent,
}

impl RequestClass {
    /// A longer message of forwarded commands is a [`RequestClass::LargeCommand`].
    pub(crate) const MAX_COMMAND_BYTES: usize = 256 << 10;
    pub(super) const COUNT: usize = RequestClass::Urgent as usize + 1;
}

/// Executes requests from peers.
pub trait PeerService {
    /// Decides whether an authenticated node may send requests.
    ///
    /// # Errors
    /// The reason and the remedy, for that node's operators.
    fn admit(&self, from: &RemoteNode) -> Result<(), String>;

    /// Sees requests that arrived together before the first one starts, to prefetch their data.
    fn prefetch(&self, _from: &RemoteNode, _requests: &[Frame]) {}

    /// Returns the class within whose limits `request` runs.
    fn classify(&self, _request: &Frame) -> RequestClass {
        RequestClass::Replica
    }

    /// When this node's store last made progress during a write stall. Requests that are timed by progress count from then.
    fn stall_progress(&self) -> Option<Instant> {
        None
    }

    /// Executes one request. A connection's requests of one class start in order, and run concurrently.
    fn serve(&self, request: IncomingRequest) -> ResponseFuture<'_>;
}
