//! Tests of handshake compatibility with earlier releases, whose side is reproduced byte for byte.

use std::time::Duration;

use annulus_env::sim::SimNet;
use annulus_env::{Net as _, Stream};
use annulus_model::membership::ProtocolLevel;
use hmac::{Hmac, KeyInit as _, Mac as _};
use sha2::Sha256;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::time::timeout;

use crate::peer::tests::{TestClient, TestServer, identity, parts, run, wait_until};
use crate::peer::{HandshakeFault, Options, Peer, PeerIdentity, PeerTarget};

/// Far less than it takes to close a silent connection.
const AT_ONCE: Duration = Duration::from_millis(100);
const HELLO_BYTES: usize = 83;
type Hello = [u8; HELLO_BYTES];

/// The flags by which the releases describe themselves.
const RELEASE_0_1_0: [u8; 2] = [0, 2];
const RELEASE_0_2_0: u8 = 2 | 8 | 16;
const RELEASE_0_3_0: u8 = RELEASE_0_2_0 | 32;
const RELEASE_0_4_0: u8 = RELEASE_0_2_0 | 64;

fn hello(identity: &PeerIdentity, release: u8) -> Hello {
    let cluster = match identity.cluster {
        Some(cluster) => [&[release | 1][..], &cluster.0].concat(),
        None => [&[0, release][..], &[0; 19]].concat(),
    };
    [&b"annulus\n\x01\x00"[..], &cluster, &identity.node.0, &[1; 32]].concat().try_into().unwrap()
}

fn joiner() -> PeerIdentity {
    PeerIdentity { cluster: None, secret: identity(7).join_secret, ..identity(7) }
}

fn proof(identity: &PeerIdentity, role: &str, hellos: [&Hello; 2]) -> Vec<u8> {
    let mut mac = Hmac::<Sha256>::new_from_slice(&identity.secret.0).unwrap();
    mac.update(role.as_bytes());
    hellos.into_iter().for_each(|hello| mac.update(hello));
    mac.finalize().into_bytes().to_vec()
}

/// Initiates the handshake. A refusal is returned as its first byte and its text.
async fn initiate(stream: &mut dyn Stream, own: &PeerIdentity, release: u8) -> Result<(), (u8, String)> {
    let hello = hello(own, release);
    stream.write_all(&hello).await.unwrap();
    read_status(stream).await?;
    let mut theirs = [0; HELLO_BYTES];
    stream.read_exact(&mut theirs).await.unwrap();
    stream.write_all(&[&[0], &proof(own, "annulus peer asker", [&hello, &theirs])[..]].concat()).await.unwrap();
    read_status(stream).await?;
    let mut proved = [0; 32];
    stream.read_exact(&mut proved).await.unwrap();
    assert_eq!(proved[..], proof(own, "annulus peer answerer", [&hello, &theirs]));
    Ok(())
}

async fn read_status(stream: &mut dyn Stream) -> Result<(), (u8, String)> {
    let status = stream.read_u8().await.unwrap();
    if status == 0 {
        return Ok(());
    }
    let mut text = vec![0; usize::from(stream.read_u16_le().await.unwrap())];
    stream.read_exact(&mut text).await.unwrap();
    Err((status, String::from_utf8(text).unwrap()))
}

async fn respond(stream: &mut dyn Stream, own: &PeerIdentity, release: u8) -> Result<(), (u8, String)> {
    let mut theirs = [0; HELLO_BYTES];
    stream.read_exact(&mut theirs).await.unwrap();
    assert!(theirs.starts_with(b"annulus\n\x01\x00") && theirs[10] & RELEASE_0_2_0 == RELEASE_0_2_0);
    assert!(theirs[10] >> 5 >= release >> 5, "that release refuses a lower level");
    let hello = hello(own, release);
    stream.write_all(&[&[0], &hello[..]].concat()).await.unwrap();
    read_status(stream).await?;
    let mut proved = [0; 32];
    stream.read_exact(&mut proved).await.unwrap();
    assert_eq!(proved[..], proof(own, "annulus peer asker", [&theirs, &hello]));
    stream.write_all(&[&[0], &proof(own, "annulus peer answerer", [&theirs, &hello])[..]].concat()).await.unwrap();
    Ok(())
}

#[track_caller]
fn expect_refusal(result: Result<(), (u8, String)>, parts: &[&str]) {
    let (fault, text) = result.unwrap_err();
    assert!(fault == HandshakeFault::Version as u8 && parts.iter().all(|part| text.contains(part)), "{text}");
}

#[test]
fn older_releases_are_refused_with_both_ways_to_upgrade() {
    for (release, name, steps) in [
        (RELEASE_0_1_0[0], "0.1.0", "0.2.0, to 0.3.0, to 0.4.0"),
        (RELEASE_0_1_0[1], "0.1.0", "0.2.0, to 0.3.0, to 0.4.0"),
        (RELEASE_0_2_0, "0.2.0", "0.3.0, to 0.4.0"),
        (RELEASE_0_3_0, "0.3.0", "0.4.0"),
    ] {
        let way = &*format!(
            "runs release {name}, which cannot be a peer of the new version: either upgrade node by node to {steps} and"
        );
        let ways = [way, "stop all nodes and start them all on the new version"];
        run(async {
            let net = SimNet::default();
            let server = TestServer::start(&net, "10.0.0.2:1", identity(2), Options::default()).await;
            for own in [identity(1), joiner()] {
                let mut stream = net.connect(server.address).await.unwrap();
                expect_refusal(initiate(&mut *stream, &own, release).await, &ways);
            }
            let listener = net.listen("10.0.0.3:1".parse().unwrap()).await.unwrap();
            let _client = TestClient::start(net, listener.local_address(), Options::default());
            let mut stream = listener.accept().await.unwrap().attach().unwrap();
            expect_refusal(respond(&mut *stream, &identity(2), release).await, &ways);
        });
    }
}

#[test]
fn last_release_is_accepted_until_the_level_rises() {
    for own in [identity(1), joiner()] {
        run(async {
            let net = SimNet::default();
            let server = TestServer::start(&net, "10.0.0.2:1", identity(2), Options::default()).await;
            server.local.require_level(ProtocolLevel(3));
            let mut stream = net.connect(server.address).await.unwrap();
            initiate(&mut *stream, &own, RELEASE_0_4_0).await.unwrap();
            wait_until(|| server.acceptor.lowest_level() == ProtocolLevel(3)).await;
            server.local.require_level(ProtocolLevel::LATEST);
            assert_eq!(timeout(AT_ONCE, stream.read(&mut [0])).await.unwrap().unwrap(), 0);
            let mut stream = net.connect(server.address).await.unwrap();
            expect_refusal(initiate(&mut *stream, &own, RELEASE_0_4_0).await, &["has risen to level 4"]);
            TestClient::connected(net, server.address, Options::default()).await;
        });
    }
}

#[test]
fn connects_to_the_last_release_until_the_level_rises() {
    run(async {
        let net = SimNet::default();
        let listener = net.listen("10.0.0.2:1".parse().unwrap()).await.unwrap();
        let (parts, _events) = parts(net, identity(1), Options::default());
        let peer = Peer::start(parts.clone(), PeerTarget { node: None, address: listener.local_address() });
        let mut stream = listener.accept().await.unwrap().attach().unwrap();
        respond(&mut *stream, &identity(2), RELEASE_0_4_0).await.unwrap();
        wait_until(|| peer.remote().is_some_and(|remote| remote.level == ProtocolLevel(3))).await;
        parts.local.require_level(ProtocolLevel::LATEST);
        timeout(AT_ONCE, wait_until(|| !peer.is_connected())).await.unwrap();
        let mut stream = listener.accept().await.unwrap().attach().unwrap();
        expect_refusal(respond(&mut *stream, &identity(2), RELEASE_0_4_0).await, &["has risen to level 4"]);
    });
}

#[test]
fn unauthenticated_initiator_gets_no_proof() {
    run(async {
        let net = SimNet::default();
        let server = TestServer::start(&net, "10.0.0.2:1", identity(2), Options::default()).await;
        let mut stream = net.connect(server.address).await.unwrap();
        let hello = hello(&identity(1), RELEASE_0_4_0);
        stream.write_all(&hello).await.unwrap();
        read_status(&mut *stream).await.unwrap();
        stream.read_exact(&mut [0; HELLO_BYTES]).await.unwrap();
        stream.write_all(&[0; 33]).await.unwrap();
        let mut rest = Vec::new();
        stream.read_to_end(&mut rest).await.unwrap();
        assert!(rest[0] == HandshakeFault::Secret as u8 && rest.ends_with(b"cluster-secret"), "{rest:?}");
    });
}

#[test]
fn reflected_proof_is_refused() {
    run(async {
        let net = SimNet::default();
        let server = TestServer::start(&net, "10.0.0.2:1", identity(2), Options::default()).await;
        // The initiator's hello and nonce are identical both times; only the responder's nonce differs.
        let hello = hello(&identity(1), RELEASE_0_4_0);
        let mut proofs = Vec::new();
        for _ in 0..2 {
            let mut stream = net.connect(server.address).await.unwrap();
            stream.write_all(&hello).await.unwrap();
            read_status(&mut *stream).await.unwrap();
            let mut theirs = [0; HELLO_BYTES];
            stream.read_exact(&mut theirs).await.unwrap();
            let reflected = proof(&identity(2), "annulus peer answerer", [&hello, &theirs]);
            stream.write_all(&[&[0], &reflected[..]].concat()).await.unwrap();
            assert_eq!(read_status(&mut *stream).await.unwrap_err().0, HandshakeFault::Secret as u8);
            proofs.push(reflected);
        }
        assert_ne!(proofs[0], proofs[1]);
        assert_eq!(server.acceptor.counters().faults, [(HandshakeFault::Secret, 2)]);
    });
}

#[test]
fn remote_refusal_text_is_escaped() {
    run(async {
        let net = SimNet::default();
        let listener = net.listen("10.0.0.2:1".parse().unwrap()).await.unwrap();
        let (parts, _events) = parts(net, identity(1), Options::default());
        let peer = Peer::start(parts, PeerTarget { node: None, address: listener.local_address() });
        let mut stream = listener.accept().await.unwrap().attach().unwrap();
        let text = "no\r\n2026 INFO forged \u{1b}[31m";
        let length = [text.len() as u8, 0];
        stream.write_all(&[&[HandshakeFault::OtherNode as u8], &length[..], text.as_bytes()].concat()).await.unwrap();
        wait_until(|| peer.status().failure.is_some()).await;
        assert_eq!(peer.status().failure.unwrap().text, r"no\r\n2026 INFO forged \u{1b}[31m");
    });
}
