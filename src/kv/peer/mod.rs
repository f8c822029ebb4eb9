//! Connections between nodes: authentication, requests, responses and deadlines.
//!
//! Each pair of nodes has one connection in each direction. A node sends its requests on the connection it opened and
//! receives the responses there. Many requests are in flight at once, and everything queued is sent in one write when
//! the socket is ready. Large messages are sent in fragments, unless they must stay in order, and later ones
//! may overtake them (`large_frames.rs`).
//!
//! Read in this order: `options.rs` (limits), `identity.rs`, `security.rs`, `handshake.rs` and `connect.rs`
//! (TLS and authentication), `request_slab.rs` (pending
//! requests), `send_queue.rs` (the send queue), `responsiveness.rs` and `progress.rs` (stall detection), `outbound.rs` (the outbound connection), `peer.rs`
//! (reconnecting; the facade), `peers.rs` (all peers), `service.rs`, `admission.rs` and `inbound.rs` (the inbound connection),
//! `unauthenticated.rs` (unauthenticated connections), `acceptor.rs` (the listener).
//!
//! Invariant: sending never waits. A full queue or a disconnected node is an immediate error.
//! Invariant: a connection that ends fails all its requests at once, and reports for each whether any byte of it may
//! have been sent. Only an unsent request may be retried elsewhere without checking its effect.
//! Invariant: unauthenticated connections and nodes without a cluster get few slots and small frames, and use none of a
//! member's resources.
//! Invariant: while a node is connected to a responsive member, it rejects every other process with that member's ID.
//! Invariant: no request is sent or executed before both ends have proved that they know the cluster's secret.
//!
//! A request needs no task, timer or channel: a slab slot stores its waker, and the connection's timer expires late
//! requests.
//!
//! Lock order: the state of one peer, then its round-trip times. Wakers and observers are called after both are
//! released.
//!
//! The meaning of requests is up to a [`PeerService`], and the topology determines the peers. Requests are not retried
//! here.

mod acceptor;
mod admission;
mod backoff;
mod connect;
mod error;
mod event;
mod handshake;
mod identity;
mod inbound;
mod large_frames;
mod latency;
mod options;
mod outbound;
mod pacing;
#[expect(clippy::module_inception, reason = "`peer` is one peer, `peers` is all of them")]
mod peer;
mod peers;
mod progress;
mod request_slab;
mod responsiveness;
mod security;
mod send_queue;
mod service;
mod stats;
#[cfg(test)]
mod tests;
mod unauthenticated;

pub use acceptor::{AcceptorState, PeerAcceptor};
pub use error::{CallError, HandshakeError, HandshakeFault};
pub use event::PeerEvent;
pub(crate) use event::PeerObserver;
pub use identity::{LocalIdentity, PeerIdentity, RemoteNode};
pub(crate) use latency::LatencyHistogram;
pub use options::Options;
pub use pacing::Pacing;
pub use peer::{Inbound, Peer, PeerParts, PeerStatus, PeerTarget};
pub use peers::Peers;
pub use responsiveness::Responsiveness;
pub use security::{ClusterSecrets, PeerSecurity, PeerTls};
pub use send_queue::CallContext;
pub(crate) use send_queue::PendingCall;
pub use service::{IncomingRequest, PeerService, RequestClass, ResponseFuture, ServiceResponse};
pub use stats::PeerCounters;
pub(crate) use stats::Stats;
