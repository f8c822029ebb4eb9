//! Tests of which nodes the handshake admits, and what it reports to the others.

use std::time::Duration;

use annulus_base::types::ClusterId;
use annulus_env::Net;
use annulus_env::sim::SimNet;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::time::Instant;

use crate::ledger::Secret;
use crate::peer::tests::{Echo, TestClient, TestServer, identity, node, parts, run, wait_until};
use crate::peer::{HandshakeFault, Options, Peer, PeerIdentity, PeerTarget};

/// Connects `initiator` to `responder`, expecting node 2. Both must report the expected fault, and the initiator's error
/// must contain the expected text.
fn check_refused(initiator: PeerIdentity, responder: PeerIdentity, fault: HandshakeFault, message: &str) {
    run(async {
        let net = SimNet::default();
        let service = Echo { refused: Some(node(66)), ..Echo::default() };
        let server = TestServer::with_service(&net, "10.0.0.2:1", responder, Options::default(), service).await;
        let (parts, events) = parts(net, initiator, Options::default());
        let peer = Peer::start(parts, PeerTarget { node: Some(node(2)), address: server.address });
        wait_until(|| peer.status().failure.is_some()).await;
        let failure = peer.status().failure.unwrap();
        assert_eq!(failure.fault, fault, "{failure}");
        assert!(failure.text.contains(message), "{failure}");
        wait_until(|| !server.acceptor.counters().faults.is_empty()).await;
        let faults = server.acceptor.counters().faults;
        assert!(matches!(faults[..], [(found, _)] if found == fault), "{faults:?}");
        assert!(events.lock().is_empty() && server.received_count() == 0 && !peer.is_connected());
    });
}

#[test]
fn another_cluster_is_refused() {
    let other = PeerIdentity { cluster: Some(ClusterId([8; 20])), ..identity(1) };
    check_refused(other, identity(2), HandshakeFault::Cluster, "different clusters");
}

#[test]
fn impostor_at_a_member_address_is_refused() {
    let impostor = PeerIdentity { cluster: None, secret: Secret([0; 32]), ..identity(2) };
    check_refused(identity(1), impostor, HandshakeFault::Cluster, "is in no cluster");
}

#[test]
fn another_secret_is_refused() {
    let other = PeerIdentity { secret: Secret([6; 32]), ..identity(1) };
    check_refused(other, identity(2), HandshakeFault::Secret, "cluster-secret");
}

#[test]
fn connection_to_self_is_refused() {
    check_refused(identity(2), identity(2), HandshakeFault::Itself, "connected to itself");
}

#[test]
fn another_node_at_the_address_is_refused() {
    check_refused(identity(1), identity(3), HandshakeFault::OtherNode, "answers at the address of");
}

#[test]
fn removed_node_is_refused_with_advice() {
    check_refused(identity(66), identity(2), HandshakeFault::NotAdmitted, "empty directory");
}

#[test]
fn joining_node_needs_the_join_secret() {
    let outsider = PeerIdentity { cluster: None, join_secret: Secret([6; 32]), ..identity(7) };
    check_refused(outsider, identity(2), HandshakeFault::Secret, "cluster-secret");
    let impostor = PeerIdentity { secret: Secret([4; 32]), ..identity(7) };
    check_refused(impostor, identity(2), HandshakeFault::Secret, "cluster-secret");
}

#[test]
fn joining_node_with_the_join_secret_is_admitted() {
    run(async {
        let net = SimNet::default();
        let server = TestServer::start(&net, "10.0.0.2:1", identity(2), Options::default()).await;
        let newcomer = PeerIdentity { cluster: None, secret: Secret([0; 32]), ..identity(7) };
        let (parts, _events) = parts(net, newcomer, Options::default());
        let peer = Peer::start(parts, PeerTarget { node: None, address: server.address });
        wait_until(|| peer.is_connected()).await;
        assert_eq!(peer.status().connected.map(|remote| remote.node), Some(node(2)), "now its name is known");
        let call =
            peer.call(&crate::wire::PeerMessage::cold(0, b"join"), &crate::peer::tests::call_context(1000)).unwrap();
        call.await.unwrap();
        let from = server.service.received.borrow()[0].from;
        assert_eq!((from.node, from.cluster), (node(7), None));
    });
}

#[test]
fn repeated_refusals_are_logged_rarely() {
    run(async {
        let server = TestServer::start(&SimNet::default(), "10.0.0.2:1", identity(2), Options::default()).await;
        let one = [10, 0, 0, 3].into();
        let other = [10, 0, 0, 4].into();
        let should_log = |from, fault| server.acceptor.should_log(from, fault);
        assert!(should_log(one, HandshakeFault::Cluster) && !should_log(one, HandshakeFault::Cluster));
        assert!(should_log(one, HandshakeFault::Secret) && should_log(other, HandshakeFault::Cluster));
        tokio::time::sleep(Duration::from_secs(601)).await;
        assert!(should_log(one, HandshakeFault::Cluster));
    });
}

#[test]
fn version_mismatch_reports_both_versions() {
    run(async {
        let net = SimNet::default();
        let server = TestServer::start(&net, "10.0.0.2:1", identity(2), Options::default()).await;
        let mut stream = net.connect(server.address).await.unwrap();
        let mut hello = b"annulus\n".to_vec();
        hello.extend([9, 0]);
        hello.resize(83, 1);
        stream.write_all(&hello).await.unwrap();
        let mut message = Vec::new();
        stream.read_to_end(&mut message).await.unwrap();
        assert_eq!(message[0], HandshakeFault::Version as u8);
        assert!(String::from_utf8_lossy(&message).contains("versions 9 and 1 are incompatible"), "{message:?}");
        assert_eq!(server.acceptor.counters().faults, [(HandshakeFault::Version, 1)]);
    });
}

#[test]
fn foreign_protocol_gets_no_reply() {
    run(async {
        let net = SimNet::default();
        let server = TestServer::start(&net, "10.0.0.2:1", identity(2), Options::default()).await;
        let mut stream = net.connect(server.address).await.unwrap();
        stream.write_all(b"GET / HTTP/1.1\r\n\r\n").await.unwrap();
        let mut message = Vec::new();
        stream.read_to_end(&mut message).await.unwrap();
        assert_eq!((message, server.acceptor.counters().faults), (vec![], vec![(HandshakeFault::Garbage, 1)]));
    });
}

/// That refusal stops the initiator's process.
#[test]
fn duplicate_refusal_needs_a_proof() {
    let refusal = [HandshakeFault::Duplicate as u8, 0, 0];
    let hello = [&b"annulus\n"[..], &[1, 0, 91], &[9; 20], &[2; 20 + 32]].concat();
    let after_hello = [&[0][..], &hello, &refusal, &[0; 32]].concat();
    for (answer, expected) in [(refusal.to_vec(), HandshakeFault::NotAdmitted), (after_hello, HandshakeFault::Secret)] {
        run(async {
            let net = SimNet::default();
            let listener = net.listen("10.0.0.2:1".parse().unwrap()).await.unwrap();
            let (parts, _events) = parts(net, identity(1), Options::default());
            let peer = Peer::start(parts, PeerTarget { node: None, address: listener.local_address() });
            let mut stream = listener.accept().await.unwrap().attach().unwrap();
            stream.write_all(&answer).await.unwrap();
            wait_until(|| peer.status().failure.is_some()).await;
            assert_eq!(peer.status().failure.unwrap().fault, expected);
        });
    }
}

#[test]
fn silent_connections_do_not_lock_out_members() {
    run(async {
        let net = SimNet::default();
        let options = Options { unauthenticated_connections: 4, ..Options::default() };
        let server = TestServer::start(&net, "10.0.0.2:1", identity(2), options).await;
        let mut silent = Vec::new();
        for _ in 0..20 {
            silent.push(net.connect(server.address).await.unwrap());
        }
        let begun = Instant::now();
        TestClient::connected(net.clone(), server.address, Options::default()).await;
        assert!(begun.elapsed() < Duration::from_millis(100), "{:?}", begun.elapsed());
        assert_eq!(silent[0].read(&mut [0]).await.unwrap(), 0, "the oldest made room");
    });
}

#[test]
fn joining_nodes_have_small_frames_and_separate_slots() {
    run(async {
        let net = SimNet::default();
        let options = Options { connections: 2, ..Options::default() };
        let server = TestServer::start(&net, "10.0.0.2:1", identity(2), options).await;
        let newcomer = |number| {
            let identity = PeerIdentity { cluster: None, ..identity(number) };
            let (parts, _events) = parts(net.clone(), identity, Options::default());
            Peer::start(parts, PeerTarget { node: None, address: server.address })
        };
        let newcomers = [7, 8].map(newcomer);
        wait_until(|| newcomers.iter().all(Peer::is_connected)).await;
        let third = newcomer(9);
        wait_until(|| third.status().failure.is_some()).await;
        assert!(third.status().failure.unwrap().text.contains("peer connections is reached"));
        TestClient::connected(net.clone(), server.address, Options::default()).await;
        let long = crate::wire::PeerMessage::cold(0, &[1; 20_000]);
        let call = newcomers[0].call(&long, &crate::peer::tests::call_context(1000)).unwrap();
        assert!(call.await.is_err() && server.received_count() == 0, "the length alone ends the connection");
    });
}

#[test]
fn stalled_handshake_times_out_at_both_ends() {
    run(async {
        let net = SimNet::default();
        let server = TestServer::start(&net, "10.0.0.2:1", identity(2), Options::default()).await;
        let begun = Instant::now();
        let mut stream = net.connect(server.address).await.unwrap();
        assert_eq!(stream.read(&mut [0]).await.unwrap(), 0);
        assert_eq!(
            (begun.elapsed(), server.acceptor.counters().faults),
            (Duration::from_secs(3), vec![(HandshakeFault::Slow, 1)])
        );
        let listener = net.listen("10.0.0.3:1".parse().unwrap()).await.unwrap();
        let (parts, _events) = parts(net, identity(1), Options::default());
        let peer = Peer::start(parts, PeerTarget { node: None, address: listener.local_address() });
        let _accepted = listener.accept().await.unwrap();
        wait_until(|| peer.status().failure.is_some()).await;
        assert_eq!(peer.status().failure.map(|failure| failure.fault), Some(HandshakeFault::Slow));
    });
}
