//! Opens an authenticated connection to a peer.
//!
//! While a cluster switches to TLS or to a new secret, its nodes differ. This node tries its own choice first and then the older one, so
//! nodes can change in any order, and older releases need not know about either.

use annulus_env::Stream;
use tokio::time::timeout;

use crate::peer::handshake::{self, HandshakeSide, TLS_REQUIRED};
use crate::peer::identity::PROBE_ID;
use crate::peer::security::Transport;
use crate::peer::{HandshakeError, HandshakeFault, PeerIdentity, PeerParts, PeerTarget, RemoteNode};

type Connected = Result<(Box<dyn Stream>, RemoteNode), HandshakeError>;

pub(super) async fn connect(parts: &PeerParts, target: PeerTarget) -> Connected {
    let (identity, previous) = parts.local.with_previous_secret();
    match (connect_as(parts, target, identity).await, previous) {
        (Err(error), Some(secret)) if error.fault == HandshakeFault::Secret => {
            connect_as(parts, target, identity.with_secret(secret)).await
        }
        (connected, _) => connected,
    }
}

async fn connect_as(parts: &PeerParts, target: PeerTarget, identity: PeerIdentity) -> Connected {
    let security = &parts.local.security;
    let address = target.address;
    let plain = async || introduce(parts, target, identity, security.plain(parts.net.connect(address).await?)).await;
    let Some(tls) = &security.tls else { return in_time(parts, target, plain()).await };
    let stream = in_time(parts, target, async { Ok(parts.net.connect(address).await?) }).await?;
    let encrypted = async { introduce(parts, target, identity, tls.connect(address.ip(), stream).await?).await };
    let failure = match in_time(parts, target, encrypted).await {
        // A release without TLS just closes the connection.
        Err(error) if !tls.is_required && matches!(error.fault, HandshakeFault::Tls | HandshakeFault::Unreachable) => {
            error
        }
        connected => return connected,
    };
    match in_time(parts, target, plain()).await {
        Ok(connected) if identity.node == PROBE_ID => Ok(connected),
        Ok(connected) => {
            tracing::warn!(%address, reason = %failure, "connected to a peer without TLS, as tls-cluster optional allows");
            Ok(connected)
        }
        Err(error) if error.text == TLS_REQUIRED => Err(failure),
        Err(error) => Err(error),
    }
}

async fn introduce(parts: &PeerParts, target: PeerTarget, identity: PeerIdentity, transport: Transport) -> Connected {
    let Transport { mut stream, binding } = transport;
    let side = HandshakeSide { binding, ..HandshakeSide::new(identity, parts.local.incarnation, &*parts.random) };
    let remote = handshake::initiate(&mut *stream, &side, parts.local.required_level(), target.node).await?;
    Ok((stream, remote))
}

async fn in_time<T>(
    parts: &PeerParts,
    target: PeerTarget,
    step: impl Future<Output = Result<T, HandshakeError>>,
) -> Result<T, HandshakeError> {
    let limit = parts.options.connect_timeout;
    let slow =
        || HandshakeError::new(HandshakeFault::Slow, format!("{} did not answer within {limit:?}", target.address));
    timeout(limit, step).await.unwrap_or_else(|_| Err(slow()))
}
