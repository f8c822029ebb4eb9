//! Tests of handshakes during a rotation of the cluster secret, and of their binding to a TLS session.

use std::rc::Rc;
use std::sync::Arc;

use annulus_env::Net as _;
use annulus_env::sim::{SeededRandom, SimNet};
use annulus_model::membership::ProtocolLevel;
use tokio_util::sync::CancellationToken;

use crate::ledger::Secret;
use crate::peer::handshake::{self, HandshakeSide};
use crate::peer::tests::{Echo, identity, node, parts, run, wait_until};
use crate::peer::{
    ClusterSecrets, HandshakeFault, LocalIdentity, Options, Peer, PeerAcceptor, PeerParts, PeerSecurity, PeerTarget,
};

/// Returns the identity of node `number` with a current secret and perhaps a previous one.
fn local(number: u8, secrets: &[u8]) -> Arc<LocalIdentity> {
    let previous = secrets.get(1).map(|byte| Secret([*byte; 32]));
    let security = PeerSecurity::new(None, Some(ClusterSecrets { current: Secret([secrets[0]; 32]), previous }));
    Arc::new(LocalIdentity::new(identity(number)).with_security(Arc::new(security)))
}

#[test]
fn nodes_connect_if_they_have_any_secret_in_common() {
    let states: [&[u8]; 5] = [&[1], &[2, 1], &[1, 2], &[2], &[3, 2]];
    for (initiator, responder) in states.into_iter().flat_map(|one| states.map(|other| (one, other))) {
        run(async {
            let net = SimNet::default();
            let listener = net.listen("127.0.0.2:1".parse().unwrap()).await.unwrap();
            let target = PeerTarget { node: Some(node(2)), address: listener.local_address() };
            let random = Arc::new(SeededRandom::new(2));
            let acceptor = PeerAcceptor::new(Rc::<Echo>::default(), local(2, responder), random, Options::default());
            tokio::task::spawn_local(Rc::new(acceptor).run(listener, CancellationToken::new()));
            let parts = PeerParts { local: local(1, initiator), ..parts(net, identity(1), Options::default()).0 };
            let peer = Peer::start(parts, target);
            wait_until(|| peer.is_connected() || peer.status().failure.is_some()).await;
            let has_common = initiator.iter().any(|secret| responder.contains(secret));
            let fault = peer.status().failure.map(|failure| failure.fault);
            assert_eq!(fault, (!has_common).then_some(HandshakeFault::Secret), "{initiator:?} to {responder:?}");
        });
    }
}

#[test]
fn proof_from_another_tls_session_is_refused() {
    for (theirs, expected) in
        [(Some([1; 32]), None), (Some([2; 32]), Some(HandshakeFault::Secret)), (None, Some(HandshakeFault::Secret))]
    {
        run(async {
            let side = |number, binding| HandshakeSide {
                binding,
                ..HandshakeSide::new(identity(number), None, &SeededRandom::new(1))
            };
            let initiator = side(1, theirs);
            let responder = side(2, Some([1; 32]));
            let (mut one, mut other) = tokio::io::duplex(1024);
            let (initiated, responded) = tokio::join!(
                handshake::initiate(&mut one, &initiator, ProtocolLevel::OLDEST, None),
                handshake::respond(&mut other, &responder, ProtocolLevel::OLDEST, async |_| Ok(())),
            );
            assert_eq!([initiated, responded].map(|result| result.err().map(|error| error.fault)), [expected; 2]);
        });
    }
}
