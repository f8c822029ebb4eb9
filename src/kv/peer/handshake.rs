//! The connection handshake: exchanges identities and proves knowledge of the shared secret.
//!
//! ```text
//! initiator                                 responder
//! hello                              ->
//!                                    <-     0, hello            or  fault u8, length u16, text
//! 0, proof  or  fault, length, text  ->
//!                                    <-     0, proof            or  fault u8, length u16, text
//!
//! hello   "annulus\n" | version u16 | flags u8 | cluster, 20 bytes | node, 20 bytes | nonce, 32 bytes
//! proof   HMAC-SHA-256 of: role | initiator's hello | responder's hello | over TLS, the session's channel binding
//!         The key is the secret, or the join secret if one end has no cluster
//! flags   1: has a cluster | 4, with a cluster only: the nonce begins with the incarnation, u64 | 2, 8 and 16: protocol
//!         level 1 | the top three bits: further levels that the release supports. Without a cluster the byte is 0, and the
//!         flags are the first byte of the cluster field
//! ```
//!
//! Integers are little-endian. The magic and version keep their position in every version, so that any two versions can
//! identify each other.
//!
//! Both ends refuse a release below the cluster's level or [`ProtocolLevel::OLDEST`]. The initiator proves itself first,
//! so that it gets no material for guessing the secret offline.
//!
//! Invariant: a proof covers its role and both hellos, so it can be neither reflected nor replayed. No proof is sent
//! before the other end has agreed on version and cluster.
//! Invariant: [`HandshakeFault::Duplicate`] stops the initiator's process, so the responder's proof follows it and the
//! initiator verifies that proof.
//! Invariant: proofs are compared in constant time, by the crate that computes them.
//!
//! During a rotation the responder also accepts a proof of the previous secret, and answers with a proof of the same one.
//!
//! Without TLS, later traffic has no confidentiality or integrity against an on-path attacker. With it, the channel binding keeps
//! even a holder of a valid certificate from relaying the proofs.

use annulus_base::codec::{Reader, put_u16};
use annulus_base::types::{ClusterId, Incarnation, NodeId, plain};
use annulus_env::{Random, Stream};
use annulus_model::membership::ProtocolLevel;
use hmac::{Hmac, KeyInit as _, Mac as _};
use sha2::Sha256;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use crate::ledger::Secret;
use crate::peer::{HandshakeError, HandshakeFault, PeerIdentity, RemoteNode};

/// Version of the protocol after the handshake, and of the handshake's second half.
pub(super) const VERSION: u16 = 1;
/// The prefix of every hello.
const MAGIC: [u8; 8] = *b"annulus\n";
const HELLO_BYTES: usize = 8 + 2 + 1 + 20 + 20 + NONCE_BYTES;
const NONCE_BYTES: usize = 32;
const PROOF_BYTES: usize = 32;
/// Maximum length of a refusal's text.
const TEXT_LIMIT: usize = 512;
/// The status byte for success. A refusal has its fault there.
const ACCEPTED: u8 = 0;
/// Flags of a hello.
const HAS_CLUSTER: u8 = 1;
const HAS_INCARNATION: u8 = 4;
const FIRST_LEVEL: u8 = 2 | 8 | 16;
const LEVEL_SHIFT: u32 = 5;
/// The flags that describe this release.
const FEATURES: u8 = FIRST_LEVEL | ((ProtocolLevel::LATEST.0 - 1) * (1 << LEVEL_SHIFT));
/// Roles in proofs.
const INITIATOR: &[u8] = b"annulus peer asker";
const RESPONDER: &[u8] = b"annulus peer answerer";
/// The refusal that a node without TLS gets.
pub(super) const TLS_REQUIRED: &str =
    "the cluster accepts only TLS between nodes: give the connecting node tls-cluster and a certificate";
/// The start of a TLS handshake.
const TLS_RECORD: [u8; 2] = [0x16, 0x03];

type Hello = [u8; HELLO_BYTES];
type Nonce = [u8; NONCE_BYTES];

/// The local side of a handshake.
pub(super) struct HandshakeSide {
    pub(super) identity: PeerIdentity,
    /// The incarnation of this process, if it is a member.
    pub(super) incarnation: Option<Incarnation>,
    /// Random bytes, new for each connection.
    pub(super) nonce: Nonce,
    /// A second secret that a responder accepts.
    pub(super) previous_secret: Option<Secret>,
    /// Identifies the TLS session, if there is one.
    pub(super) binding: Option<[u8; 32]>,
}

/// Runs the handshake as the initiator, in a cluster at `level`. `expected` is the node expected at the other end, if known.
pub(super) async fn initiate(
    stream: &mut dyn Stream,
    side: &HandshakeSide,
    level: ProtocolLevel,
    expected: Option<NodeId>,
) -> Result<RemoteNode, HandshakeError> {
    let own = side.hello();
    send(stream, &own).await?;
    read_status(stream).await.map_err(downgrade_unproven)?;
    let theirs: Hello = read_array(stream).await?;
    let agreed = side.check_hello(&theirs, level).and_then(|remote| {
        expect_cluster(&side.identity, &remote)?;
        expect_node(expected, remote.node).map(|()| remote)
    });
    let remote = match agreed {
        Ok(remote) => remote,
        Err(error) => return Err(refuse(stream, error).await),
    };
    let key = side.identity.secret_for(&remote);
    let proof = side.prove(&key, INITIATOR, [&own, &theirs]).finalize().into_bytes();
    send(stream, &[&[ACCEPTED][..], &proof].concat()).await?;
    let agreed = match read_status(stream).await {
        Err(error) if error.fault != HandshakeFault::Duplicate => return Err(error),
        agreed => agreed,
    };
    side.verify(&key, RESPONDER, [&own, &theirs], &read_array::<PROOF_BYTES>(stream).await?)?;
    agreed.map(|()| remote)
}

/// Downgrades a refusal that only an authenticated member may give.
fn downgrade_unproven(error: HandshakeError) -> HandshakeError {
    if error.fault == HandshakeFault::Duplicate {
        HandshakeError { fault: HandshakeFault::NotAdmitted, ..error }
    } else {
        error
    }
}

/// Runs the handshake as the responder, in a cluster at `level`. `admit` may still reject an authenticated node.
pub(super) async fn respond(
    stream: &mut dyn Stream,
    side: &HandshakeSide,
    level: ProtocolLevel,
    admit: impl AsyncFnOnce(RemoteNode) -> Result<(), HandshakeError>,
) -> Result<RemoteNode, HandshakeError> {
    let theirs: Hello = read_hello(stream).await?;
    let remote = match side.check_hello(&theirs, level) {
        Ok(remote) => remote,
        // Send nothing to a client that does not speak the protocol.
        Err(error) if error.fault == HandshakeFault::Garbage => return Err(error),
        Err(error) => return Err(refuse(stream, error).await),
    };
    let own = side.hello();
    let key = side.identity.secret_for(&remote);
    send(stream, &[&[ACCEPTED][..], &own].concat()).await?;
    read_status(stream).await?;
    let proof: [u8; PROOF_BYTES] = read_array(stream).await?;
    let check = |key: Secret| side.verify(&key, INITIATOR, [&theirs, &own], &proof).map(|()| key);
    let own_proof = match check(key).or_else(|error| side.previous_secret.map_or(Err(error), check)) {
        Ok(key) => side.prove(&key, RESPONDER, [&theirs, &own]).finalize().into_bytes(),
        Err(error) => return Err(refuse(stream, error).await),
    };
    match admit(remote).await {
        Ok(()) => send(stream, &[&[ACCEPTED][..], &own_proof].concat()).await.map(|()| remote),
        Err(error) if error.fault == HandshakeFault::Duplicate => Err(refuse_with(stream, error, &own_proof).await),
        Err(error) => Err(refuse(stream, error).await),
    }
}

/// Refuses an initiator because it does not use TLS.
pub(super) async fn refuse_plain(stream: &mut dyn Stream) -> HandshakeError {
    match read_hello(stream).await {
        Ok(_) => {
            let sent = refuse(stream, HandshakeError::new(HandshakeFault::NotAdmitted, TLS_REQUIRED)).await;
            HandshakeError { fault: HandshakeFault::Tls, ..sent }
        }
        Err(error) => error,
    }
}

impl HandshakeSide {
    /// Creates the side of a plain connection with one secret.
    pub(super) fn new(identity: PeerIdentity, incarnation: Option<Incarnation>, random: &dyn Random) -> Self {
        let mut nonce = [0; NONCE_BYTES];
        random.fill(&mut nonce);
        HandshakeSide { identity, incarnation, nonce, previous_secret: None, binding: None }
    }

    fn prove(&self, key: &Secret, role: &[u8], hellos: [&Hello; 2]) -> Hmac<Sha256> {
        let mut mac = Hmac::<Sha256>::new_from_slice(&key.0).expect("HMAC accepts keys of any length");
        mac.update(role);
        hellos.into_iter().for_each(|hello| mac.update(hello));
        self.binding.iter().for_each(|binding| mac.update(binding));
        mac
    }

    fn verify(&self, key: &Secret, role: &[u8], hellos: [&Hello; 2], proof: &[u8]) -> Result<(), HandshakeError> {
        let text = "the two nodes do not have the same cluster-secret";
        self.prove(key, role, hellos).verify_slice(proof).map_err(|_| HandshakeError::new(HandshakeFault::Secret, text))
    }

    fn hello(&self) -> Hello {
        let mut out = Vec::with_capacity(HELLO_BYTES);
        out.extend_from_slice(&MAGIC);
        put_u16(&mut out, VERSION);
        let mut nonce = self.nonce;
        match self.identity.cluster {
            Some(cluster) => {
                out.push(HAS_CLUSTER | FEATURES | self.incarnation.map_or(0, |_| HAS_INCARNATION));
                if let Some(incarnation) = self.incarnation {
                    nonce[..8].copy_from_slice(&incarnation.0.to_le_bytes());
                }
                out.extend_from_slice(&cluster.0);
            }
            None => {
                out.extend_from_slice(&[0, FEATURES]);
                out.extend_from_slice(&[0; 19]);
            }
        }
        out.extend_from_slice(&self.identity.node.0);
        out.extend_from_slice(&nonce);
        out.try_into().expect("the fields of a hello add up to its length")
    }

    /// Parses `hello` and checks that its sender is compatible with this side.
    fn check_hello(&self, hello: &Hello, level: ProtocolLevel) -> Result<RemoteNode, HandshakeError> {
        let mut reader = Reader::new(hello);
        let garbage =
            |_| HandshakeError::new(HandshakeFault::Garbage, "the remote end does not speak the Annulus peer protocol");
        let magic = reader.array::<8>().map_err(garbage)?;
        let version = reader.u16().map_err(garbage)?;
        let flags = reader.u8().map_err(garbage)?;
        let cluster: [u8; 20] = reader.array().map_err(garbage)?;
        let node = NodeId(reader.array().map_err(garbage)?);
        if magic != MAGIC {
            return Err(HandshakeError::new(
                HandshakeFault::Garbage,
                "the remote end does not speak the Annulus peer protocol",
            ));
        }
        if version != VERSION {
            let text = format!("peer protocol versions {version} and {VERSION} are incompatible; run the same release");
            return Err(HandshakeError::new(HandshakeFault::Version, text));
        }
        let incarnation = Incarnation(u64::from_le_bytes(reader.array().map_err(garbage)?));
        let remote = RemoteNode {
            node,
            level: supported_level(if flags == 0 { cluster[0] } else { flags }),
            cluster: (flags != 0).then_some(ClusterId(cluster)),
            incarnation: (flags & HAS_INCARNATION != 0).then_some(incarnation),
        };
        if let (Some(theirs), Some(own)) = (remote.cluster, self.identity.cluster)
            && theirs != own
        {
            return Err(HandshakeError::new(
                HandshakeFault::Cluster,
                format!("the nodes belong to different clusters, {theirs} and {own}"),
            ));
        }
        if remote.node == self.identity.node {
            let text = format!("node {} has connected to itself; another node's address points to it", remote.node);
            return Err(HandshakeError::new(HandshakeFault::Itself, text));
        }
        expect_level(&remote, level).map(|()| remote)
    }
}

/// The highest level of the release that sends `flags`; 0 for release 0.1.0, which has none.
fn supported_level(flags: u8) -> ProtocolLevel {
    ProtocolLevel(if flags & FIRST_LEVEL == FIRST_LEVEL { 1 + (flags >> LEVEL_SHIFT) } else { 0 })
}

/// Both ends log the refusal, so it names the node instead of saying "this" or "the other".
fn expect_level(remote: &RemoteNode, required: ProtocolLevel) -> Result<(), HandshakeError> {
    let RemoteNode { node, level, .. } = *remote;
    let text = if level < ProtocolLevel::OLDEST {
        let (release, steps) = match level.0 {
            0 => ("0.1.0", "0.2.0, to 0.3.0, to 0.4.0"),
            1 => ("0.2.0", "0.3.0, to 0.4.0"),
            _ => ("0.3.0", "0.4.0"),
        };
        format!(
            "node {node} runs release {release}, which cannot be a peer of the new version: either upgrade node by node to \
             {steps} and then to the new version, or stop all nodes and start them all on the new version"
        )
    } else if level < required {
        format!(
            "node {node} runs a release of protocol level {level}, but the cluster has risen to level {required} and \
             cannot go back: start that node with the version of the other members"
        )
    } else {
        return Ok(());
    };
    Err(HandshakeError::new(HandshakeFault::Version, text))
}

/// A member connects only to members, which must prove the cluster's secret. Otherwise anyone could listen at the
/// address of a member that is down, claim to have no cluster, and receive that member's data.
fn expect_cluster(own: &PeerIdentity, remote: &RemoteNode) -> Result<(), HandshakeError> {
    if own.cluster.is_some() && remote.cluster.is_none() {
        let text = format!("node {} answers at a member's address, but is in no cluster", remote.node);
        return Err(HandshakeError::new(HandshakeFault::Cluster, text));
    }
    Ok(())
}

fn expect_node(expected: Option<NodeId>, found: NodeId) -> Result<(), HandshakeError> {
    match expected {
        Some(expected) if expected != found => Err(HandshakeError::new(
            HandshakeFault::OtherNode,
            format!("node {found} answers at the address of node {expected}"),
        )),
        _ => Ok(()),
    }
}

async fn send(stream: &mut dyn Stream, bytes: &[u8]) -> Result<(), HandshakeError> {
    stream.write_all(bytes).await?;
    Ok(stream.flush().await?)
}

/// Sends the reason for refusing the connection, ignoring a failure to send, and returns the error.
async fn refuse(stream: &mut dyn Stream, error: HandshakeError) -> HandshakeError {
    refuse_with(stream, error, &[]).await
}

/// Like [`refuse`], with `proof` after the refusal.
async fn refuse_with(stream: &mut dyn Stream, error: HandshakeError, proof: &[u8]) -> HandshakeError {
    let end = error.text.floor_char_boundary(TEXT_LIMIT);
    let text = error.text.get(..end).unwrap_or_default().as_bytes();
    let mut out = vec![error.fault as u8];
    put_u16(&mut out, text.len() as u16);
    out.extend_from_slice(text);
    out.extend_from_slice(proof);
    drop(send(stream, &out).await);
    drop(stream.shutdown().await);
    error
}

/// Reads a hello, stopping after the magic if that is wrong.
async fn read_hello(stream: &mut dyn Stream) -> Result<Hello, HandshakeError> {
    let magic: [u8; MAGIC.len()] = read_array(stream).await?;
    if magic.starts_with(&TLS_RECORD) {
        // The reply is not TLS, which tells the initiator more than a closed connection would.
        let text = "the other node connects with TLS, and this one has tls-cluster no";
        let sent = refuse(stream, HandshakeError::new(HandshakeFault::NotAdmitted, text)).await;
        return Err(HandshakeError { fault: HandshakeFault::Tls, ..sent });
    }
    if magic != MAGIC {
        return Err(HandshakeError::new(
            HandshakeFault::Garbage,
            "the remote end does not speak the Annulus peer protocol",
        ));
    }
    let rest: [u8; HELLO_BYTES - MAGIC.len()] = read_array(stream).await?;
    let mut hello = [0; HELLO_BYTES];
    let (head, tail) = hello.split_at_mut(MAGIC.len());
    head.copy_from_slice(&magic);
    tail.copy_from_slice(&rest);
    Ok(hello)
}

/// Reads the other end's status: success, or a refusal.
async fn read_status(stream: &mut dyn Stream) -> Result<(), HandshakeError> {
    let [status] = read_array(stream).await?;
    if status == ACCEPTED {
        return Ok(());
    }
    let garbage =
        || HandshakeError::new(HandshakeFault::Garbage, "the remote end does not speak the Annulus peer protocol");
    let fault = HandshakeFault::ALL.into_iter().find(|fault| *fault as u8 == status).ok_or_else(garbage)?;
    let length = u16::from_le_bytes(read_array(stream).await?);
    if usize::from(length) > TEXT_LIMIT {
        return Err(garbage());
    }
    let mut text = vec![0; usize::from(length)];
    stream.read_exact(&mut text).await?;
    Err(HandshakeError::new(fault, plain(&String::from_utf8_lossy(&text))))
}

async fn read_array<const N: usize>(stream: &mut dyn Stream) -> Result<[u8; N], HandshakeError> {
    let mut bytes = [0; N];
    stream.read_exact(&mut bytes).await?;
    Ok(bytes)
}
