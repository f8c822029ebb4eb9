//! A listener that passes peer connections from the runtime that accepts them to the runtime that serves them.
//!
//! The port is bound before any reactor exists, because a node also listens while it founds a cluster.
//! Accepting therefore stays on the original runtime, as it does for
//! clients. Accepted connections wait in a short queue for the current server: first the founding handshake, then the
//! member.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use annulus_env::{BoxFuture, Listener, Unattached};
use annulus_frontend::server::AcceptBackoff;
use tokio::sync::{Mutex, mpsc};
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::security::Security;

/// Accepted connections that may wait to be served. Further ones wait in the kernel.
const QUEUE_LENGTH: usize = 64;

/// A listener whose connections can be served on any runtime. Clones share the port, which closes when the last clone
/// is dropped.
#[derive(Clone)]
pub(crate) struct PeerListener {
    address: SocketAddr,
    queue: Arc<Mutex<mpsc::Receiver<Box<dyn Unattached>>>>,
    /// The certificates and secrets of the node that listens.
    pub(super) security: Arc<Security>,
    _accepting: Arc<DropGuard>,
}

impl PeerListener {
    /// Starts accepting on `listener`. Must be called on the runtime that bound it.
    pub(super) fn new(listener: Box<dyn Listener>, security: Arc<Security>) -> Self {
        let (sender, receiver) = mpsc::channel(QUEUE_LENGTH);
        let (address, stop) = (listener.local_address(), CancellationToken::new());
        let stopped = stop.clone();
        tokio::spawn(async move {
            tokio::select! {
                biased;
                () = stopped.cancelled() => {}
                () = accept(&*listener, &sender) => {}
            }
        });
        PeerListener {
            address,
            queue: Arc::new(Mutex::new(receiver)),
            security,
            _accepting: Arc::new(stop.drop_guard()),
        }
    }
}

async fn accept(listener: &dyn Listener, sender: &mpsc::Sender<Box<dyn Unattached>>) {
    let mut backoff = AcceptBackoff::new("peers");
    loop {
        match listener.accept().await {
            Ok(connection) => {
                if sender.send(connection).await.is_err() {
                    return;
                }
            }
            Err(error) => backoff.pause(&error).await,
        }
    }
}

impl Listener for PeerListener {
    fn accept(&self) -> BoxFuture<'_, io::Result<Box<dyn Unattached>>> {
        Box::pin(async move {
            match self.queue.lock().await.recv().await {
                Some(connection) => Ok(connection),
                // The accepting runtime has shut down, so no more connections will arrive.
                None => std::future::pending().await,
            }
        })
    }

    fn local_address(&self) -> SocketAddr {
        self.address
    }
}
