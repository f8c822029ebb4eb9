//! Coming to a cluster: a candidate asks until it is welcomed or refused. What it hears `admission` says.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};

use crate::causality::Time;
use crate::peer::{Fault, Parts, Peer, Target, Terms};
use crate::topology::{Answer, Application, Reception, Request, Welcome};
use crate::types::Epoch;

/// How often a candidate asks.
const ASK_EVERY: Duration = Duration::from_millis(200);
/// How often names are looked up.
const LOOK_UP_EVERY: Duration = Duration::from_secs(2);
/// How long an answer is waited for, be it that of a name server.
const PATIENCE: Duration = Duration::from_secs(2);

/// Why a node cannot be a member; what to do, for people.
#[derive(Debug, thiserror::Error)]
#[error("{address}: {text}")]
pub struct JoinError {
    /// Who says so.
    pub address: SocketAddr,
    /// Why, and what to do.
    pub text: String,
}

/// What a candidate sees while it waits, for its log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum JoinState {
    /// Nobody answers; why.
    Unreachable(String),
    /// It can be a member later; what it waits for.
    Later(String),
    /// The founding waits for more nodes.
    Waiting {
        /// Nodes that have come, the founder included.
        present: u16,
        /// Nodes that it waits for.
        wanted: u16,
    },
}

/// Asks at all `places` (`HOST:PORT`) until one of them makes the candidate a member; `changed` is told what it waits for
/// whenever that is something else. Names are looked up again and again, and each of their addresses is asked. Must run on
/// the runtime that is to serve the connections.
///
/// # Errors
/// [`JoinError`] if one of them says that it never will.
pub async fn join(
    parts: Parts,
    places: &[String],
    application: impl Fn() -> Application,
    mut changed: impl FnMut(&JoinState),
) -> Result<Welcome, JoinError> {
    let mut peers = BTreeMap::new();
    let (mut last, mut looked_up) = (None, None::<Instant>);
    loop {
        let mut state = None;
        if looked_up.is_none_or(|at| at.elapsed() >= LOOK_UP_EVERY) {
            state = look_up(&parts, places, &mut peers).await.map(JoinState::Unreachable);
            looked_up = Some(Instant::now());
        }
        for peer in peers.values() {
            match ask(peer, application()).await? {
                Asked::Welcome(welcome) => return Ok(welcome),
                Asked::Wait(waiting @ (JoinState::Waiting { .. } | JoinState::Later(_))) => state = Some(waiting),
                Asked::Wait(other) => state = state.or(Some(other)),
                Asked::Nothing => {}
            }
        }
        if let Some(state) = state.filter(|state| last.as_ref() != Some(state)) {
            changed(&state);
            last = Some(state);
        }
        sleep(ASK_EVERY).await;
    }
}

/// Begins to connect to all addresses that `places` stand for and `peers` has not; answers why one stands for none. An address
/// that no name stands for any more is dropped, unless one could not be looked up.
async fn look_up(parts: &Parts, places: &[String], peers: &mut BTreeMap<SocketAddr, Peer>) -> Option<String> {
    let (mut addresses, mut failure) = (BTreeSet::new(), None);
    for place in places {
        match timeout(PATIENCE, parts.net.resolve(place)).await {
            Ok(Ok(found)) => addresses.extend(found),
            Ok(Err(error)) => failure = Some(error.to_string()),
            Err(_) => failure = Some(format!("{place} was not resolved within {PATIENCE:?}")),
        }
    }
    if failure.is_none() {
        peers.retain(|address, _| addresses.contains(address));
    }
    for address in addresses {
        peers.entry(address).or_insert_with(|| Peer::start(parts.clone(), Target { node: None, address }));
    }
    failure
}

enum Asked {
    Welcome(Welcome),
    Wait(JoinState),
    Nothing,
}

async fn ask(peer: &Peer, application: Application) -> Result<Asked, JoinError> {
    let address = peer.target().address;
    if !peer.is_connected() {
        return match peer.status().failure {
            None => Ok(Asked::Nothing),
            Some(failure) if failure.fault == Fault::Garbage => {
                let text = format!(
                    "{}; --join takes the port for other nodes, which is that for clients + 10000 if nothing else was set",
                    failure.text
                );
                Err(JoinError { address, text })
            }
            Some(failure) if is_final(failure.fault) => Err(JoinError { address, text: failure.text }),
            Some(failure) => Ok(Asked::Wait(JoinState::Unreachable(failure.text))),
        };
    }
    let now = Instant::now();
    let terms = Terms { epoch: Epoch(0), time: Time::ZERO, now, deadline: now + PATIENCE };
    let Ok(call) = peer.call(&Request::Join(application).message(), &terms) else { return Ok(Asked::Nothing) };
    let Ok(frame) = call.await else { return Ok(Asked::Nothing) };
    match Answer::decode(&frame) {
        Some(Answer::Join(Reception::Welcome(welcome))) => Ok(Asked::Welcome(welcome)),
        Some(Answer::Join(Reception::Waiting { present, wanted })) => {
            Ok(Asked::Wait(JoinState::Waiting { present, wanted }))
        }
        Some(Answer::Join(Reception::Later(text))) => Ok(Asked::Wait(JoinState::Later(text))),
        Some(Answer::Join(Reception::Refused(text))) => Err(JoinError { address, text }),
        _ => Ok(Asked::Nothing),
    }
}

/// Whether only people can help.
fn is_final(fault: Fault) -> bool {
    match fault {
        Fault::Version | Fault::Cluster | Fault::Secret | Fault::Itself | Fault::NotAdmitted | Fault::Garbage => true,
        Fault::Unreachable | Fault::OtherNode | Fault::Slow | Fault::Duplicate => false,
    }
}
