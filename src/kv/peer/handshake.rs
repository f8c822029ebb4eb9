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
//! flags   1: has a cluster | 2: the initiator can prove itself first. Without a cluster the flags are 0, and the 2 is the
//!         first byte of the cluster field | 4, with a cluster only: the nonce begins with the incarnation, u64
//!         | 8, placed like the 2: the node honours the key locks of transactions | 16, placed likewise: it knows FCALL
//! ```
//!
//! Integers are little-endian. The magic and version keep their position in every version, so that any two versions can
//! identify each other.
//!
//! In the first release the responder's proof comes with its hello, and the last message is a single 0. Any initiator
//! thus gets material for guessing the secret offline. That release ignores flag 2. If either hello lacks the flag,
//! both ends use the old handshake, until all members support [`annulus_model::membership::WireFormat::INITIATOR_FIRST`]; from
//! then on such a hello is refused. Likewise, once all members support
//! [`annulus_model::membership::WireFormat::LOCKS`], both ends refuse a hello without flag 8: that node would answer reads
//! of locked keys. The same goes for [`annulus_model::membership::WireFormat::FUNCTIONS`] and flag 16: that node would run a
//! forwarded transaction without the commands that it does not know.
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
use hmac::{Hmac, Mac as _};
use sha2::Sha256;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use crate::ledger::Secret;
use crate::peer::identity::HandshakeMode;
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
const INITIATOR_FIRST: u8 = 2;
const HAS_INCARNATION: u8 = 4;
const HAS_LOCKS: u8 = 8;
const HAS_FUNCTIONS: u8 = 16;
/// The flags that describe this release.
const FEATURES: u8 = INITIATOR_FIRST | HAS_LOCKS | HAS_FUNCTIONS;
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

/// Runs the handshake as the initiator. `expected` is the node expected at the other end, if known.
pub(super) async fn initiate(
    stream: &mut dyn Stream,
    (side, mode): (&HandshakeSide, HandshakeMode),
    expected: Option<NodeId>,
) -> Result<RemoteNode, HandshakeError> {
    let own = side.hello();
    send(stream, &own).await?;
    read_status(stream).await.map_err(downgrade_unproven)?;
    let theirs: Hello = read_array(stream).await?;
    let is_new = proves_first(&theirs);
    let early = if is_new { None } else { Some(read_array::<PROOF_BYTES>(stream).await?) };
    let check = |remote: &RemoteNode, proof: &[u8]| {
        side.verify(&side.identity.secret_for(remote), RESPONDER, [&own, &theirs], proof)
    };
    let agreed = side.check_hello(&theirs).and_then(|remote| {
        expect_mode(&theirs, mode)?;
        expect_cluster(&side.identity, &remote)?;
        early.map_or(Ok(()), |proof| check(&remote, &proof))?;
        expect_node(expected, remote.node).map(|()| remote)
    });
    let remote = match agreed {
        Ok(remote) => remote,
        Err(error) => return Err(refuse(stream, error).await),
    };
    let proof = side.prove(&side.identity.secret_for(&remote), INITIATOR, [&own, &theirs]).finalize().into_bytes();
    send(stream, &[&[ACCEPTED][..], &proof].concat()).await?;
    let agreed = match read_status(stream).await {
        Err(error) if error.fault != HandshakeFault::Duplicate => return Err(error),
        agreed => agreed,
    };
    if is_new {
        check(&remote, &read_array::<PROOF_BYTES>(stream).await?)?;
    }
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

/// Runs the handshake as the responder, if `mode` allows the initiator's variant. `admit` may still reject an
/// authenticated node.
pub(super) async fn respond(
    stream: &mut dyn Stream,
    (side, mode): (&HandshakeSide, HandshakeMode),
    admit: impl AsyncFnOnce(RemoteNode) -> Result<(), HandshakeError>,
) -> Result<RemoteNode, HandshakeError> {
    let theirs: Hello = read_hello(stream).await?;
    let is_new = proves_first(&theirs);
    let remote = match side.check_hello(&theirs).and_then(|remote| expect_mode(&theirs, mode).map(|()| remote)) {
        Ok(remote) => remote,
        // Send nothing to a client that does not speak the protocol.
        Err(error) if error.fault == HandshakeFault::Garbage => return Err(error),
        Err(error) => return Err(refuse(stream, error).await),
    };
    let own = side.hello();
    let key = side.identity.secret_for(&remote);
    let own_proof = |key: &Secret| side.prove(key, RESPONDER, [&theirs, &own]).finalize().into_bytes().to_vec();
    let early = if is_new { Vec::new() } else { own_proof(&key) };
    send(stream, &[&[ACCEPTED][..], &own, &early].concat()).await?;
    read_status(stream).await?;
    let proof: [u8; PROOF_BYTES] = read_array(stream).await?;
    let check = |key: Secret| side.verify(&key, INITIATOR, [&theirs, &own], &proof).map(|()| key);
    let late = match check(key).or_else(|error| side.previous_secret.map_or(Err(error), check)) {
        Ok(key) if is_new => own_proof(&key),
        Ok(_) => Vec::new(),
        Err(error) => return Err(refuse(stream, error).await),
    };
    match admit(remote).await {
        Ok(()) => send(stream, &[&[ACCEPTED][..], &late].concat()).await.map(|()| remote),
        Err(error) if error.fault == HandshakeFault::Duplicate => Err(refuse_with(stream, error, &late).await),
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
                    // Older releases read a fixed-length hello and do not inspect the nonce.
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
    fn check_hello(&self, hello: &Hello) -> Result<RemoteNode, HandshakeError> {
        let mut reader = Reader::new(hello);
        let garbage =
            |_| HandshakeError::new(HandshakeFault::Garbage, "the remote end does not speak the Annulus peer protocol");
        let magic = reader.array::<8>().map_err(garbage)?;
        let version = reader.u16().map_err(garbage)?;
        let flags = reader.u8().map_err(garbage)?;
        let (cluster, node) = (reader.array().map_err(garbage)?, reader.array().map_err(garbage)?);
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
            node: NodeId(node),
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
        Ok(remote)
    }
}

/// Whether the sender of `hello` supports the handshake in which the initiator proves itself first.
fn proves_first(hello: &Hello) -> bool {
    has_flag(hello, INITIATOR_FIRST)
}

fn has_flag(hello: &Hello, flag: u8) -> bool {
    matches!(hello.get(MAGIC.len() + 2..), Some([0, flags, ..] | [flags, ..]) if flags & flag != 0)
}

fn expect_mode(hello: &Hello, mode: HandshakeMode) -> Result<(), HandshakeError> {
    let is_accepted = match mode {
        HandshakeMode::All => true,
        HandshakeMode::InitiatorFirst => proves_first(hello),
        HandshakeMode::Locks => proves_first(hello) && has_flag(hello, HAS_LOCKS),
        HandshakeMode::Functions => proves_first(hello) && has_flag(hello, HAS_FUNCTIONS),
    };
    if is_accepted {
        return Ok(());
    }
    let text = "all members of this cluster run a newer release and no longer accept this handshake; upgrade the node \
                to their release";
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
