//! Errors of requests, handshakes and established connections.

use annulus_env::tls::{Failure, FailureKind};

use crate::wire::WireError;

/// Why a request got no response.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CallError {
    /// The peer is not connected.
    #[error("is not connected")]
    NotConnected,
    /// The peer's send queue or request limit is full.
    #[error("is overloaded: its queue is full")]
    Overloaded,
    /// The deadline passed.
    #[error("did not answer in time")]
    TimedOut,
    /// The connection ended before the response arrived.
    #[error("closed the connection")]
    Closed {
        /// Whether any byte of the request may have been sent.
        maybe_sent: bool,
    },
}

impl CallError {
    /// Whether the request may have been, or may yet be, executed. If not, it is safe to retry elsewhere.
    #[must_use]
    pub(crate) fn maybe_sent(self) -> bool {
        match self {
            CallError::NotConnected | CallError::Overloaded => false,
            CallError::TimedOut => true,
            CallError::Closed { maybe_sent } => maybe_sent,
        }
    }
}

/// Why a connection could not be established.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[repr(u8)]
pub enum HandshakeFault {
    /// The address does not answer, or the connection broke.
    Unreachable = 0,
    /// The other end speaks another protocol version.
    Version = 1,
    /// The other end belongs to another cluster.
    Cluster = 2,
    /// The other end does not know the cluster's secret.
    Secret = 3,
    /// The other end is this node.
    Itself = 4,
    /// A different node listens at the address.
    OtherNode = 5,
    /// One end authenticated the other but did not admit it.
    NotAdmitted = 6,
    /// The other end sent something that is not a handshake.
    Garbage = 7,
    /// The handshake timed out.
    Slow = 8,
    /// The accepting member is connected to another process with this node's ID.
    Duplicate = 9,
    /// A certificate was refused, or only one end uses TLS. Never sent, because older releases do not know it.
    Tls = 10,
}

impl HandshakeFault {
    /// All faults, in numeric order.
    pub(crate) const ALL: [HandshakeFault; 11] = [
        HandshakeFault::Unreachable,
        HandshakeFault::Version,
        HandshakeFault::Cluster,
        HandshakeFault::Secret,
        HandshakeFault::Itself,
        HandshakeFault::OtherNode,
        HandshakeFault::NotAdmitted,
        HandshakeFault::Garbage,
        HandshakeFault::Slow,
        HandshakeFault::Duplicate,
        HandshakeFault::Tls,
    ];

    /// Whether only an operator can fix it.
    pub(super) fn needs_operator(self) -> bool {
        match self {
            HandshakeFault::Version
            | HandshakeFault::Cluster
            | HandshakeFault::Secret
            | HandshakeFault::NotAdmitted
            | HandshakeFault::Tls
            | HandshakeFault::OtherNode => true,
            HandshakeFault::Unreachable
            | HandshakeFault::Itself
            | HandshakeFault::Garbage
            | HandshakeFault::Slow
            | HandshakeFault::Duplicate => false,
        }
    }
}

/// A failed connection attempt.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{text}")]
pub struct HandshakeError {
    /// The kind of failure.
    pub fault: HandshakeFault,
    /// A human-readable description of the problem and its remedy.
    pub text: String,
}

impl HandshakeError {
    pub(super) fn new(fault: HandshakeFault, text: impl Into<String>) -> Self {
        HandshakeError { fault, text: text.into() }
    }
}

impl From<std::io::Error> for HandshakeError {
    fn from(error: std::io::Error) -> Self {
        match Failure::inside(&error) {
            Some(failure) => failure.clone().into(),
            None => HandshakeError::new(HandshakeFault::Unreachable, error.to_string()),
        }
    }
}

impl From<Failure> for HandshakeError {
    fn from(failure: Failure) -> Self {
        let fault = if failure.kind == FailureKind::Closed { HandshakeFault::Unreachable } else { HandshakeFault::Tls };
        HandshakeError::new(fault, failure.to_string())
    }
}

/// Why an established connection ended.
#[derive(Debug, thiserror::Error)]
pub(super) enum LinkError {
    #[error("closed by the peer")]
    Closed,
    #[error(transparent)]
    Io(#[from] std::io::Error),
    #[error("the peer sent a malformed message: {0}")]
    Malformed(#[from] WireError),
    #[error("the peer sent an unexpected response")]
    UnexpectedResponse,
    #[error("the peer was silent for {0:?}")]
    Silent(std::time::Duration),
    #[error("the peer's release does not support the cluster's new protocol level")]
    Outdated,
}
