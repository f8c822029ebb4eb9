//! Tests of connections that close, fall silent or carry malformed data.

use std::time::Duration;

use annulus_base::types::Epoch;
use annulus_env::sim::SimNet;
use annulus_model::causality::Time;
use annulus_model::membership::ProtocolLevel;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::time::{Instant, sleep};

use crate::peer::tests::{
    ECHO, NEVER, TestClient, TestServer, identity, node, parts, payload, raw_server, run, wait_until,
};
use crate::peer::{CallError, HandshakeFault, Options, Peer, PeerEvent, PeerIdentity, PeerTarget};
use crate::wire::{FrameHeader, MessageKind, PeerMessage, put_frame};

const MAYBE_SENT: CallError = CallError::Closed { maybe_sent: true };
const NOT_SENT: CallError = CallError::Closed { maybe_sent: false };

#[test]
fn close_fails_requests_and_reports_which_were_sent() {
    run(async {
        let net = SimNet::default();
        let (address, accepting) = raw_server(&net, "10.0.0.2:1").await;
        let client = TestClient::start(net, address, Options::default());
        let mut stream = accepting.await;
        wait_until(|| client.peer.is_connected()).await;
        let small = client.call(NEVER, b"", 60_000).unwrap();
        let big = client.call(NEVER, &[0; 1 << 20], 60_000).unwrap();
        let behind = client.call(NEVER, b"", 60_000).unwrap();
        stream.read_exact(&mut [0; 10]).await.unwrap();
        drop(stream);
        assert_eq!([small.await, big.await, behind.await], [Err(MAYBE_SENT), Err(MAYBE_SENT), Err(NOT_SENT)]);
        assert!(MAYBE_SENT.maybe_sent() && !NOT_SENT.maybe_sent());
    });
}

#[test]
fn silent_peer_is_disconnected() {
    run(async {
        let net = SimNet::default();
        let (address, accepting) = raw_server(&net, "10.0.0.2:1").await;
        let client = TestClient::start(net, address, Options::default());
        // The peer accepts all bytes and sends nothing, like a machine behind a cut cable.
        let mut stream = accepting.await;
        tokio::spawn(async move { while stream.read(&mut [0; 1000]).await.is_ok_and(|count| count > 0) {} });
        wait_until(|| client.peer.is_connected()).await;
        let begun = Instant::now();
        let call = client.call(NEVER, b"", 60_000).unwrap();
        sleep(Duration::from_millis(2500)).await;
        assert_eq!(client.peer.silence().map(|silence| silence.as_millis() / 100), Some(25));
        assert!(client.peer.responsiveness().is_stalled() && client.peer.responsiveness().is_unresponsive());
        assert_eq!(call.await, Err(MAYBE_SENT));
        assert_eq!(client.peer.silence(), None);
        let passed = begun.elapsed();
        assert!(passed >= Duration::from_millis(3040) && passed < Duration::from_millis(3100), "{passed:?}");
        assert!(matches!(client.events.lock().last(), Some(PeerEvent::Disconnected(remote)) if remote.node == node(2)));
    });
}

#[cfg(feature = "slow-tests")]
#[test]
fn idle_connection_survives_a_slow_request() {
    run(async {
        let net = SimNet::default();
        let server = TestServer::start(&net, "10.0.0.2:1", identity(2), Options::default()).await;
        let client = TestClient::connected(net, server.address, Options::default()).await;
        assert_eq!(client.call(NEVER, b"", 60_000).unwrap().await, Err(CallError::TimedOut));
        sleep(Duration::from_secs(600)).await;
        let silence = client.peer.silence().unwrap();
        assert!(silence <= Options::default().ping_after + Duration::from_millis(10), "{silence:?}");
        assert_eq!(payload(&client.call(ECHO, b"x", 1000).unwrap().await.unwrap()), b"x");
        assert_eq!((client.peer.status().counters.connected, server.received_count()), (1, 2), "pings are no requests");
    });
}

#[test]
fn server_closes_a_silent_connection() {
    run(async {
        let net = SimNet::default();
        let server = TestServer::start(&net, "10.0.0.2:1", identity(2), Options::default()).await;
        let hour = Duration::from_secs(3600);
        let patient = Options { ping_after: hour, ping_due_after: hour, ..Options::default() };
        let client = TestClient::connected(net, server.address, patient).await;
        let begun = Instant::now();
        assert_eq!(client.call(NEVER, b"", 60_000).unwrap().await, Err(MAYBE_SENT));
        assert!(begun.elapsed() >= Duration::from_millis(7900) && begun.elapsed() < Duration::from_millis(8100));
    });
}

#[test]
fn reconnects_after_peer_restart() {
    run(async {
        let net = SimNet::default();
        let server = TestServer::start(&net, "10.0.0.2:1", identity(2), Options::default()).await;
        let client = TestClient::connected(net.clone(), server.address, Options::default()).await;
        let in_flight = client.call(NEVER, b"", 60_000).unwrap();
        wait_until(|| server.received_count() == 1).await;
        let begun = Instant::now();
        server.stop().await;
        assert_eq!(in_flight.await, Err(MAYBE_SENT));
        assert!(begun.elapsed() < Duration::from_millis(5), "a closed connection is known at once");
        sleep(Duration::from_secs(60)).await;
        assert_eq!(client.peer.status().failure.map(|failure| failure.fault), Some(HandshakeFault::Unreachable));
        let server = TestServer::start(&net, "10.0.0.2:1", identity(2), Options::default()).await;
        let begun = Instant::now();
        wait_until(|| client.peer.is_connected()).await;
        assert!(begun.elapsed() <= Duration::from_secs(5), "no pause is longer than the longest");
        assert_eq!(payload(&client.call(ECHO, b"x", 1000).unwrap().await.unwrap()), b"x");
        let kinds: Vec<_> = client.events.lock().iter().map(|event| matches!(event, PeerEvent::Connected(_))).collect();
        assert_eq!(kinds, [true, false, true]);
        assert_eq!(client.peer.status().failure, None);
        drop(server);
    });
}

#[test]
fn inbound_connection_skips_the_backoff() {
    run(async {
        let net = SimNet::default();
        let client = TestClient::start(net.clone(), "10.0.0.2:1".parse().unwrap(), Options::default());
        sleep(Duration::from_secs(60)).await;
        assert!(client.peer.is_state_known(), "it cannot be reached");
        let _server = TestServer::start(&net, "10.0.0.2:1", identity(2), Options::default()).await;
        client.peer.on_inbound(None);
        let begun = Instant::now();
        wait_until(|| client.peer.is_connected()).await;
        assert!(begun.elapsed() <= Duration::from_millis(2), "{:?}", begun.elapsed());
        assert!(client.peer.is_state_known());
    });
}

#[test]
fn unreachable_address_is_retried_with_backoff() {
    run(async {
        let client = TestClient::start(SimNet::default(), "10.0.0.2:1".parse().unwrap(), Options::default());
        let attempts = || match client.peer.status().counters.faults[..] {
            [(HandshakeFault::Unreachable, count)] => count,
            ref other => panic!("{other:?}"),
        };
        sleep(Duration::from_secs(10)).await;
        let first = attempts();
        assert!((8..=12).contains(&first), "{first} attempts in ten seconds");
        sleep(Duration::from_secs(100)).await;
        let then = attempts() - first;
        assert!((20..=40).contains(&then), "{then} attempts in a hundred seconds");
        assert_eq!(client.call(ECHO, b"", 1000).err(), Some(CallError::NotConnected));
    });
}

#[test]
fn malformed_response_closes_the_connection() {
    let pong_for = |request, kind| {
        let mut out = Vec::new();
        let header = FrameHeader { kind, request, epoch: Epoch(0), time: Time::ZERO, time_left_ms: 0 };
        put_frame(&mut out, &header, PeerMessage::cold(0, b"").body());
        out
    };
    let cases = [
        b"HTTP/1.1 200 OK\r\n\r\n and much more than a header".to_vec(),
        vec![0; 100],
        pong_for(0, MessageKind::Cold),
        pong_for(0, MessageKind::WriteAnswer),
    ];
    for bytes in cases {
        run(async {
            let net = SimNet::default();
            let (address, accepting) = raw_server(&net, "10.0.0.2:1").await;
            let client = TestClient::start(net, address, Options::default());
            let mut stream = accepting.await;
            wait_until(|| client.peer.is_connected()).await;
            let call = client.call(NEVER, b"", 60_000).unwrap();
            sleep(Duration::from_millis(1)).await;
            stream.write_all(&bytes).await.unwrap();
            assert_eq!(call.await, Err(MAYBE_SENT), "{bytes:?}");
            assert!(!client.peer.is_connected());
        });
    }
}

#[test]
fn malformed_request_closes_the_connection() {
    run(async {
        let net = SimNet::default();
        let server = TestServer::start(&net, "10.0.0.2:1", identity(2), Options::default()).await;
        let mut stream = annulus_env::Net::connect(&net, server.address).await.unwrap();
        let side =
            crate::peer::handshake::HandshakeSide::new(identity(1), None, &annulus_env::sim::SeededRandom::new(1));
        crate::peer::handshake::initiate(&mut *stream, &side, ProtocolLevel::OLDEST, None).await.unwrap();
        stream.write_all(&[0; 64]).await.unwrap();
        assert_eq!(stream.read(&mut [0; 1]).await.unwrap(), 0);
        assert_eq!(server.received_count(), 0);
    });
}

#[test]
fn joining_node_rejects_large_frames() {
    run(async {
        let net = SimNet::default();
        for (cluster, stays) in [(identity(1).cluster, true), (None, false)] {
            let (address, accepting) = raw_server(&net, "10.0.0.2:1").await;
            let (parts, _events) = parts(net.clone(), PeerIdentity { cluster, ..identity(1) }, Options::default());
            let peer = Peer::start(parts, PeerTarget { node: None, address });
            let mut stream = accepting.await;
            wait_until(|| peer.is_connected()).await;
            stream.write_all(&(100_u32 << 20).to_le_bytes()).await.unwrap();
            sleep(Duration::from_millis(10)).await;
            assert_eq!(peer.is_connected(), stays, "the responder may be unauthenticated");
        }
    });
}

#[test]
fn dropping_a_peer_fails_requests_and_disconnects() {
    run(async {
        let net = SimNet::default();
        let server = TestServer::start(&net, "10.0.0.2:1", identity(2), Options::default()).await;
        let TestClient { peer, events } = TestClient::connected(net, server.address, Options::default()).await;
        let call = peer.call(&PeerMessage::cold(NEVER, b""), &crate::peer::tests::call_context(60_000)).unwrap();
        sleep(Duration::from_millis(1)).await;
        drop(peer);
        assert_eq!(call.await, Err(MAYBE_SENT));
        wait_until(|| events.lock().len() == 2).await;
        server.stop().await;
    });
}
