//! What protects a node's peer connections: TLS, and the configured secrets, which may change while it runs.
//!
//! The peer port serves both plain and TLS connections, and tells them apart by their first byte, so a switch to TLS changes no address.

use std::io;
use std::net::IpAddr;
use std::sync::Arc;

use annulus_env::Stream;
use annulus_env::tls::{Endpoint, FailureKind, PeekedStream, Service, TlsStream, linger};
use parking_lot::Mutex;

use crate::ledger::Secret;
use crate::peer::{HandshakeError, handshake};

/// The secrets derived from the settings.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClusterSecrets {
    /// The secret that the node proves first.
    pub current: Secret,
    /// A second secret that it accepts, and proves to nodes that refuse the first.
    pub previous: Option<Secret>,
}

/// TLS between nodes.
pub struct PeerTls {
    /// The node's certificates.
    pub endpoint: Arc<Endpoint>,
    /// Whether plain connections are refused. Otherwise they are accepted, and used where TLS fails.
    pub is_required: bool,
}

/// The TLS configuration and secrets that all peer connections of a node share.
#[derive(Default)]
pub struct PeerSecurity {
    pub(super) tls: Option<PeerTls>,
    secrets: Mutex<Option<ClusterSecrets>>,
}

/// A connection that is ready for the peer handshake.
pub(super) struct Transport {
    pub(super) stream: Box<dyn Stream>,
    /// Identifies the TLS session, if there is one.
    pub(super) binding: Option<[u8; 32]>,
}

impl PeerSecurity {
    /// Creates the shared state. Without `secrets`, those of the node's [`crate::peer::PeerIdentity`] apply.
    #[must_use]
    pub fn new(tls: Option<PeerTls>, secrets: Option<ClusterSecrets>) -> Self {
        PeerSecurity { tls, secrets: Mutex::new(secrets) }
    }

    /// Whether TLS is offered to other nodes.
    #[must_use]
    pub fn uses_tls(&self) -> bool {
        self.tls.is_some()
    }

    /// Returns the configured secrets.
    #[must_use]
    pub fn secrets(&self) -> Option<ClusterSecrets> {
        *self.secrets.lock()
    }

    /// Uses `secrets` for all later handshakes. Open connections are not affected.
    pub fn set_secrets(&self, secrets: ClusterSecrets) {
        *self.secrets.lock() = Some(secrets);
    }

    /// Prepares a connection that another node has opened, with TLS if that node starts it.
    pub(super) async fn accept(&self, stream: Box<dyn Stream>) -> Result<Transport, HandshakeError> {
        let Some(PeerTls { endpoint, is_required }) = &self.tls else { return Ok(self.plain(stream)) };
        let mut stream = PeekedStream::new(stream);
        if stream.starts_tls().await? {
            return Ok(Transport::over(endpoint.accept(Service::Peers, stream).await?)?);
        }
        if *is_required {
            endpoint.counters(Service::Peers).count_failure(FailureKind::Plain);
            let error = handshake::refuse_plain(&mut stream).await;
            linger(&mut stream).await;
            return Err(error);
        }
        Ok(Transport { stream: Box::new(endpoint.count_plain(Service::Peers, stream)), binding: None })
    }

    /// Prepares a connection without TLS.
    pub(super) fn plain(&self, stream: Box<dyn Stream>) -> Transport {
        let stream = match &self.tls {
            Some(tls) => Box::new(tls.endpoint.count_plain(Service::Peers, PeekedStream::new(stream))),
            None => stream,
        };
        Transport { stream, binding: None }
    }
}

impl PeerTls {
    /// Starts TLS on a connection that this node has opened to `address`.
    pub(super) async fn connect(&self, address: IpAddr, stream: Box<dyn Stream>) -> Result<Transport, HandshakeError> {
        Ok(Transport::over(self.endpoint.connect_to_peer(address, PeekedStream::new(stream)).await?)?)
    }
}

impl Transport {
    fn over(stream: TlsStream) -> io::Result<Transport> {
        Ok(Transport { binding: Some(stream.channel_binding()?), stream: Box::new(stream) })
    }
}
