//! The joining side: a candidate asks until it is accepted or rejected. `admission.rs` produces the answers.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

use annulus_base::types::Epoch;
use annulus_model::causality::Time;
use tokio::time::{Instant, sleep, timeout};

use crate::peer::{CallContext, HandshakeFault, Peer, PeerParts, PeerTarget};
use crate::topology::{JoinGrant, JoinRequest, JoinResponse, TopologyRequest, TopologyResponse};

/// Interval between join requests.
const RETRY_INTERVAL: Duration = Duration::from_millis(200);
/// Interval between DNS lookups.
const RESOLVE_INTERVAL: Duration = Duration::from_secs(2);
/// Timeout of a join request or a DNS lookup.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// The reason why a node cannot join, with advice for the operator.
#[derive(Debug, thiserror::Error)]
#[error("{address}: {text}")]
pub struct JoinError {
    /// The node that rejected it.
    pub address: SocketAddr,
    /// The reason and the advice.
    pub text: String,
}

/// What a candidate is waiting for, for its log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum JoinState {
    /// No node answers, for this reason.
    Unreachable(String),
    /// It can join later, after what the text describes.
    Later(String),
    /// The bootstrap is waiting for more nodes.
    Waiting {
        /// The number of nodes present, including the founder.
        present: u16,
        /// The number of nodes required.
        wanted: u16,
    },
}

/// Sends join requests to all `seeds` (`HOST:PORT`) until one accepts the candidate. Calls `changed` whenever the
/// reason for waiting changes. Names are resolved repeatedly, and each of their addresses is tried. Must run on the
/// runtime that serves the connections. Unless `is_dc_given`, a replacement inherits its data centre.
///
/// # Errors
/// [`JoinError`] if one of them rejects the candidate permanently.
pub async fn join(
    parts: PeerParts,
    seeds: &[String],
    is_dc_given: bool,
    request: impl Fn() -> JoinRequest,
    mut changed: impl FnMut(&JoinState),
) -> Result<JoinGrant, JoinError> {
    let mut peers = BTreeMap::new();
    let mut last = None;
    let mut resolved_at = None::<Instant>;
    loop {
        let mut state = None;
        if resolved_at.is_none_or(|at| at.elapsed() >= RESOLVE_INTERVAL) {
            state = resolve_seeds(&parts, seeds, &mut peers).await.map(JoinState::Unreachable);
            resolved_at = Some(Instant::now());
        }
        for peer in peers.values() {
            match try_join(peer, request(), is_dc_given).await? {
                Attempt::Accepted(welcome) => return Ok(welcome),
                Attempt::Wait(waiting @ (JoinState::Waiting { .. } | JoinState::Later(_))) => state = Some(waiting),
                Attempt::Wait(other) => state = state.or(Some(other)),
                Attempt::NoAnswer => {}
            }
        }
        if let Some(state) = state.filter(|state| last.as_ref() != Some(state)) {
            changed(&state);
            last = Some(state);
        }
        sleep(RETRY_INTERVAL).await;
    }
}

/// Resolves `seeds` and starts connecting to the addresses that are not yet in `peers`. Returns the reason if a name
/// does not resolve. Addresses that no name resolves to any more are dropped, unless a lookup failed.
async fn resolve_seeds(parts: &PeerParts, seeds: &[String], peers: &mut BTreeMap<SocketAddr, Peer>) -> Option<String> {
    let mut addresses = BTreeSet::new();
    let mut failure = None;
    for place in seeds {
        match timeout(REQUEST_TIMEOUT, parts.net.resolve(place)).await {
            Ok(Ok(found)) => addresses.extend(found),
            Ok(Err(error)) => failure = Some(error.to_string()),
            Err(_) => failure = Some(format!("{place} was not resolved within {REQUEST_TIMEOUT:?}")),
        }
    }
    if failure.is_none() {
        peers.retain(|address, _| addresses.contains(address));
    }
    for address in addresses {
        peers.entry(address).or_insert_with(|| Peer::start(parts.clone(), PeerTarget { node: None, address }));
    }
    failure
}

enum Attempt {
    Accepted(JoinGrant),
    Wait(JoinState),
    NoAnswer,
}

async fn try_join(peer: &Peer, request: JoinRequest, is_dc_given: bool) -> Result<Attempt, JoinError> {
    let address = peer.target().address;
    if !peer.is_connected() {
        return match peer.status().failure {
            None => Ok(Attempt::NoAnswer),
            Some(failure) if failure.fault == HandshakeFault::Garbage => {
                let text = format!(
                    "{}; --join takes the peer port, which is the client port + 10000 by default",
                    failure.text
                );
                Err(JoinError { address, text })
            }
            Some(failure) if is_permanent(failure.fault) => Err(JoinError { address, text: failure.text }),
            Some(failure) => Ok(Attempt::Wait(JoinState::Unreachable(failure.text))),
        };
    }
    let now = Instant::now();
    let terms = CallContext { epoch: Epoch(0), time: Time::ZERO, now, deadline: now + REQUEST_TIMEOUT };
    let request = if is_dc_given { TopologyRequest::JoinInDc(request) } else { TopologyRequest::Join(request) };
    let Ok(call) = peer.call(&request.message(), &terms) else { return Ok(Attempt::NoAnswer) };
    let Ok(frame) = call.await else { return Ok(Attempt::NoAnswer) };
    match TopologyResponse::decode(&frame) {
        Some(TopologyResponse::Join(JoinResponse::Accepted(welcome))) => Ok(Attempt::Accepted(welcome)),
        Some(TopologyResponse::Join(JoinResponse::AcceptedAtLevel(welcome, formats))) => {
            Ok(Attempt::Accepted(JoinGrant { formats: Some(formats), ..welcome }))
        }
        Some(TopologyResponse::Join(JoinResponse::Waiting { present, wanted })) => {
            Ok(Attempt::Wait(JoinState::Waiting { present, wanted }))
        }
        Some(TopologyResponse::Join(JoinResponse::Later(text))) => Ok(Attempt::Wait(JoinState::Later(text))),
        Some(TopologyResponse::Join(JoinResponse::Refused(text))) => Err(JoinError { address, text }),
        _ => Ok(Attempt::NoAnswer),
    }
}

/// Returns whether the fault needs an operator, so that retrying is pointless.
fn is_permanent(fault: HandshakeFault) -> bool {
    match fault {
        HandshakeFault::Version
        | HandshakeFault::Cluster
        | HandshakeFault::Secret
        | HandshakeFault::Itself
        | HandshakeFault::NotAdmitted
        | HandshakeFault::Tls
        | HandshakeFault::Garbage => true,
        HandshakeFault::Unreachable | HandshakeFault::OtherNode | HandshakeFault::Slow | HandshakeFault::Duplicate => {
            false
        }
    }
}
