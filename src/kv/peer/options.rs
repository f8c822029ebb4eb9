//! Limits and timeouts of a node's peer connections.

use std::time::Duration;

use annulus_model::paxos::MAX_VALUE_BYTES;

use crate::thresholds::Threshold;
use crate::wire::FRAME_LIMIT;

/// The limits for large messages do not grow beyond those for values of this size.
const MAX_SCALED_VALUE_BYTES: usize = 16 << 20;

/// Settings for connections between nodes. The defaults suit a data centre; none affects durability.
#[derive(Clone, Debug)]
pub struct Options {
    /// Maximum bytes queued for one peer. An empty queue accepts a message of any size. Large messages have a
    /// separate limit.
    pub queue_bytes: usize,
    /// Maximum requests in flight to one peer.
    pub requests: usize,
    /// Largest frame accepted from a peer.
    pub frame_bytes: usize,
    /// Largest frame that a node without a cluster accepts: enough for the topology that makes it a member.
    pub welcome_bytes: usize,
    /// Maximum requests of one class from one peer that execute concurrently.
    pub serving: usize,
    /// Bytes of those requests, or of the unsent responses to that peer, at which further requests wait.
    pub serving_bytes: usize,
    /// Bytes of the waiting requests of one class at which further ones are refused.
    pub backlog_bytes: usize,
    /// The size of the largest value, with which the limits for large messages grow.
    pub value_bytes: usize,
    /// Maximum inbound connections, counted separately for members and for nodes without a cluster. Two per member
    /// are always allowed.
    pub connections: usize,
    /// Maximum connections that have not authenticated yet. One per member is always allowed.
    pub unauthenticated_connections: usize,
    /// Largest frame accepted from a node without a cluster: enough for it to describe itself.
    pub joining_frame_bytes: usize,
    /// Timeout for connecting, including the handshake.
    pub connect_timeout: Duration,
    /// First reconnect delay; it doubles with each failure.
    pub backoff_min: Duration,
    /// Maximum reconnect delay, and how long a connection must last to reset the backoff.
    pub backoff_max: Duration,
    /// Silence after which the peer is pinged.
    pub ping_after: Duration,
    /// Silence after which the peer is pinged while responses are due.
    pub ping_due_after: Duration,
    /// Silence after a ping at which the connection is closed.
    pub ping_timeout: Duration,
}

impl Options {
    /// Returns how many times `serving_bytes` the large messages in progress may take.
    pub(super) fn large_serving_factor(&self) -> usize {
        (self.value_bytes.min(MAX_SCALED_VALUE_BYTES) / Threshold::LargeBodyBytes.production()).max(1)
    }

    /// Returns how many times `queue_bytes` the large requests that are queued for one peer may take.
    pub(super) fn large_queue_factor(&self) -> usize {
        self.large_serving_factor().div_ceil(2)
    }

    /// Returns the maximum bytes of large requests that are queued for one peer.
    pub(super) fn large_queue_bytes(&self) -> usize {
        self.queue_bytes.saturating_mul(self.large_queue_factor())
    }

    /// Returns how much more the buffers for one peer may take than they do with small values.
    #[must_use]
    pub fn large_value_bytes(&self) -> usize {
        self.serving_bytes.saturating_mul(self.large_serving_factor() - 1) + self.large_queue_bytes() - self.queue_bytes
    }
}

impl Default for Options {
    fn default() -> Self {
        Options {
            queue_bytes: 16 << 20,
            requests: 16_384,
            frame_bytes: FRAME_LIMIT,
            welcome_bytes: MAX_VALUE_BYTES + (64 << 10),
            serving: Threshold::ServedRequests.get(),
            serving_bytes: Threshold::ServedBytes.get(),
            backlog_bytes: 32 << 20,
            value_bytes: MAX_SCALED_VALUE_BYTES,
            connections: 1024,
            unauthenticated_connections: 64,
            joining_frame_bytes: 16 << 10,
            connect_timeout: Duration::from_secs(3),
            backoff_min: Duration::from_millis(50),
            backoff_max: Duration::from_secs(5),
            ping_after: Duration::from_secs(1),
            ping_due_after: Duration::from_millis(50),
            ping_timeout: Duration::from_secs(3),
        }
    }
}
