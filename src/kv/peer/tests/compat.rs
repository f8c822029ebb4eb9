//! Tests of handshake compatibility with the first release, whose side is reproduced byte for byte.

use annulus_env::sim::SimNet;
use annulus_env::{Net as _, Stream};
use hmac::{Hmac, Mac as _};
use sha2::Sha256;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use crate::peer::tests::{TestClient, TestServer, identity, parts, run, wait_until};
use crate::peer::{HandshakeFault, Options, Peer, PeerIdentity, PeerTarget};

const HELLO_BYTES: usize = 83;
type Hello = [u8; HELLO_BYTES];

/// Returns the first release's hello.
fn hello(identity: &PeerIdentity, nonce: u8) -> Hello {
    let cluster = identity.cluster.map_or([0; 20], |cluster| cluster.0);
    let parts =
        [b"annulus\n", &[1, 0, u8::from(identity.cluster.is_some())][..], &cluster, &identity.node.0, &[nonce; 32]];
    parts.concat().try_into().unwrap()
}

fn proof(identity: &PeerIdentity, role: &str, hellos: [&Hello; 2]) -> Vec<u8> {
    let mut mac = Hmac::<Sha256>::new_from_slice(&identity.secret.0).unwrap();
    mac.update(role.as_bytes());
    hellos.into_iter().for_each(|hello| mac.update(hello));
    mac.finalize().into_bytes().to_vec()
}

/// Initiates the handshake as the first release does. A refusal is returned as its first byte and its text.
async fn initiate(stream: &mut dyn Stream, own: &PeerIdentity) -> Result<(), (u8, String)> {
    let hello = hello(own, 1);
    stream.write_all(&hello).await.unwrap();
    read_status(stream).await?;
    let mut theirs = [0; HELLO_BYTES];
    stream.read_exact(&mut theirs).await.unwrap();
    let mut proved = [0; 32];
    stream.read_exact(&mut proved).await.unwrap();
    assert_eq!(proved[..], proof(own, "annulus peer answerer", [&hello, &theirs]));
    stream.write_all(&[&[0], &proof(own, "annulus peer asker", [&hello, &theirs])[..]].concat()).await.unwrap();
    read_status(stream).await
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

/// Responds to the handshake as the first release does.
async fn respond(stream: &mut dyn Stream, own: &PeerIdentity) {
    let mut theirs = [0; HELLO_BYTES];
    stream.read_exact(&mut theirs).await.unwrap();
    assert_eq!((&theirs[..10], theirs[10] != 0), (&b"annulus\n\x01\x00"[..], true), "what that release looks at");
    let hello = hello(own, 2);
    let proved = proof(own, "annulus peer answerer", [&theirs, &hello]);
    stream.write_all(&[&[0], &hello[..], &proved].concat()).await.unwrap();
    read_status(stream).await.unwrap();
    let mut proved = [0; 32];
    stream.read_exact(&mut proved).await.unwrap();
    assert_eq!(proved[..], proof(own, "annulus peer asker", [&theirs, &hello]));
    stream.write_all(&[0]).await.unwrap();
}

#[test]
fn old_handshake_is_accepted_until_all_members_upgrade() {
    run(async {
        let net = SimNet::default();
        let server = TestServer::start(&net, "10.0.0.2:1", identity(2), Options::default()).await;
        let mut stream = net.connect(server.address).await.unwrap();
        initiate(&mut *stream, &identity(1)).await.unwrap();
        server.local.refuse_old_handshake();
        let mut stream = net.connect(server.address).await.unwrap();
        let (fault, text) = initiate(&mut *stream, &identity(1)).await.unwrap_err();
        assert!(fault == HandshakeFault::Version as u8 && text.contains("run a newer release"), "{text}");
        TestClient::connected(net, server.address, Options::default()).await;
    });
}

#[test]
fn connects_to_a_first_release_node() {
    run(async {
        let net = SimNet::default();
        let listener = net.listen("10.0.0.2:1".parse().unwrap()).await.unwrap();
        let client = TestClient::start(net, listener.local_address(), Options::default());
        let mut stream = listener.accept().await.unwrap().attach().unwrap();
        respond(&mut *stream, &identity(2)).await;
        wait_until(|| client.peer.is_connected()).await;
    });
}

#[test]
fn unauthenticated_initiator_gets_no_proof() {
    run(async {
        let net = SimNet::default();
        let server = TestServer::start(&net, "10.0.0.2:1", identity(2), Options::default()).await;
        server.local.refuse_old_handshake();
        let mut stream = net.connect(server.address).await.unwrap();
        let mut hello = hello(&identity(1), 1);
        hello[10] = 3;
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
fn release_without_key_locks_is_refused_once_all_members_have_them() {
    run(async {
        let net = SimNet::default();
        let server = TestServer::start(&net, "10.0.0.2:1", identity(2), Options::default()).await;
        let mut hello = hello(&identity(1), 1);
        hello[10] = 3;
        for requires_locks in [false, true] {
            if requires_locks {
                server.local.require_locks();
            }
            let mut stream = net.connect(server.address).await.unwrap();
            stream.write_all(&hello).await.unwrap();
            assert_eq!(read_status(&mut *stream).await.is_err(), requires_locks);
        }
        TestClient::connected(net, server.address, Options::default()).await;
    });
}

#[test]
fn release_without_functions_is_refused_once_all_members_have_them() {
    run(async {
        let net = SimNet::default();
        let server = TestServer::start(&net, "10.0.0.2:1", identity(2), Options::default()).await;
        let mut hello = hello(&identity(1), 1);
        hello[10] = 11;
        server.local.require_locks();
        for requires_functions in [false, true] {
            if requires_functions {
                server.local.require_functions();
            }
            let mut stream = net.connect(server.address).await.unwrap();
            stream.write_all(&hello).await.unwrap();
            assert_eq!(read_status(&mut *stream).await.is_err(), requires_functions);
        }
        TestClient::connected(net, server.address, Options::default()).await;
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
