//! A node's end of TLS connections. Its configuration can be replaced at any time; open connections keep the one that they began with.

use std::net::IpAddr;
use std::sync::Arc;

use parking_lot::RwLock;
use rustls::pki_types::ServerName;
use tokio_rustls::{TlsAcceptor, TlsConnector};

use crate::tls::counters::OpenConnection;
use crate::tls::{Certificate, Context, Counters, Failure, FailureKind, PeekedStream, Service, TlsStream, linger};

/// Performs a node's handshakes and counts them. Callers limit their duration and number.
pub struct Endpoint {
    context: RwLock<Arc<Context>>,
    counters: [Arc<Counters>; Service::ALL.len()],
}

impl Endpoint {
    /// Creates an endpoint with its first configuration.
    #[must_use]
    pub fn new(context: Context) -> Self {
        Endpoint { context: RwLock::new(Arc::new(context)), counters: Default::default() }
    }

    /// Uses `context` for all later handshakes.
    pub fn replace(&self, context: Context) {
        *self.context.write() = Arc::new(context);
    }

    /// Returns the certificates in use.
    #[must_use]
    pub fn certificates(&self) -> Vec<Certificate> {
        self.context().certificates.clone()
    }

    /// Returns the counters of `service`.
    #[must_use]
    pub fn counters(&self, service: Service) -> &Arc<Counters> {
        &self.counters[service as usize]
    }

    /// Counts `stream` as a connection without TLS for as long as it is open.
    #[must_use]
    pub fn count_plain(&self, service: Service, mut stream: PeekedStream) -> PeekedStream {
        stream.open = Some(OpenConnection::new(self.counters(service), false));
        stream
    }

    /// Runs the server's side of a handshake.
    ///
    /// # Errors
    /// Returns why it failed. The other end has been told.
    pub async fn accept(&self, service: Service, stream: PeekedStream) -> Result<TlsStream, Failure> {
        let context = self.context();
        let config = match service {
            Service::Clients => &context.clients,
            Service::Http => &context.http,
            Service::Peers => &context.peers.as_ref().ok_or_else(no_peers)?.0,
        };
        // The future is large, and callers embed this one.
        let accepted = Box::pin(TlsAcceptor::from(Arc::clone(config)).accept(stream).into_fallible()).await;
        let (failure, mut stream) = match accepted {
            Ok(stream) => return Ok(TlsStream::new(stream, Some(OpenConnection::new(self.counters(service), true)))),
            Err((error, stream)) => (Failure::of_handshake(&error), stream),
        };
        self.counters(service).count_failure(failure.kind);
        linger(&mut stream).await;
        Err(failure)
    }

    /// Runs the client's side of a handshake with the node at `address`.
    ///
    /// # Errors
    /// Returns why it failed.
    pub async fn connect_to_peer(&self, address: IpAddr, stream: PeekedStream) -> Result<TlsStream, Failure> {
        let config = Arc::clone(&self.context().peers.as_ref().ok_or_else(no_peers)?.1);
        let counters = self.counters(Service::Peers);
        match Box::pin(TlsConnector::from(config).connect(ServerName::from(address), stream)).await {
            Ok(stream) => Ok(TlsStream::new(stream, Some(OpenConnection::new(counters, true)))),
            Err(error) => {
                let failure = Failure::of_handshake(&error);
                counters.count_failure(failure.kind);
                Err(failure)
            }
        }
    }

    fn context(&self) -> Arc<Context> {
        Arc::clone(&self.context.read())
    }
}

fn no_peers() -> Failure {
    Failure::new(FailureKind::Protocol, "this node does not use TLS with other nodes")
}
