//! Tests that the peer port refuses requests from nodes that are not members.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use annulus_base::types::{Args, ClusterId, Database, Epoch, NodeId, SLOTS, Span};
use annulus_env::os;
use annulus_kv::ledger::{Ledger, Secret};
use annulus_kv::peer::{CallContext, LocalIdentity, Options, Peer, PeerIdentity, PeerParts, PeerTarget};
use annulus_kv::topology::TopologyRequest;
use annulus_kv::wire::{
    KeyCountRequest, KeyPageRequest, MessageBuilder, MessageKind, OutgoingCommand, PeerMessage, PeerResponse,
    ReadExtent, ReadItem, RefusalReason, RespVersion, SlotSet,
};
use annulus_model::causality::Time;
use rustix::process::Signal;
use tokio::time::{Instant, sleep};

use crate::bootstrap::start_cluster;

/// Connects as a node that is not in the topology. It may know the cluster's secret.
async fn non_member(member: Option<(ClusterId, Secret)>, port: u16) -> Peer {
    let env = os::env(&os::Options { pool_threads: 1, pool_queue: 1 });
    let (cluster, secret) = member.map_or((None, Secret([0; 32])), |(cluster, secret)| (Some(cluster), secret));
    let identity = PeerIdentity { node: NodeId([7; 20]), cluster, secret, join_secret: Secret([0; 32]) };
    let parts = PeerParts {
        net: env.net,
        random: env.random,
        local: Arc::new(LocalIdentity::new(identity)),
        options: Options::default(),
        observer: Arc::new(|_| ()),
    };
    let peer = Peer::start(parts, PeerTarget { node: None, address: SocketAddr::from(([127, 0, 0, 1], port)) });
    while !peer.is_connected() {
        sleep(Duration::from_millis(5)).await;
    }
    peer
}

/// Whether the request is served rather than refused as coming from a non-member.
async fn is_answered(peer: &Peer, question: &PeerMessage) -> bool {
    let now = Instant::now();
    let terms = CallContext { epoch: Epoch(1), time: Time(1), now, deadline: now + Duration::from_secs(10) };
    let frame = peer.call(question, &terms).expect("it is connected").await.expect("it says something");
    match PeerResponse::decode(&frame) {
        Ok(PeerResponse::Refused(refused)) => refused.refusal.reason != RefusalReason::NotMember,
        _ => true,
    }
}

/// A message of each kind that only members may send.
fn questions() -> Vec<PeerMessage> {
    let database = Database(0);
    let words = b"SETstolen1";
    let spans = [(0, 3), (3, 6), (9, 1)].map(|(start, len)| Span { start, len });
    let (protocol, level) = (RespVersion::Resp2, "ONE");
    let arguments = Args::new(words, &spans);
    let mut commands = MessageBuilder::new(MessageKind::Forward);
    commands.push(&OutgoingCommand {
        database,
        protocol,
        read_level: level,
        write_level: level,
        watched: None,
        wants_receipt: false,
        wants_verdict: false,
        piggyback: None,
        arguments,
    });
    let mut cells = MessageBuilder::new(MessageKind::Read);
    cells.push(&ReadItem { extent: ReadExtent::Record, database, key: b"secret", ballot: None });
    let page =
        KeyPageRequest { database, cursor: 0, end_slot: SLOTS, examine: 10, pattern: None, with_tombstones: false };
    let count = KeyCountRequest { database, slots: SlotSet::default() };
    vec![
        commands.finish(),
        cells.finish(),
        MessageBuilder::new(MessageKind::Write).finish(),
        page.message(),
        count.message(),
        PeerMessage::cold(annulus_kv::wire::topic::GOSSIP, b""),
    ]
}

#[test]
fn non_members_cannot_read_write_or_gossip() {
    let mut nodes = start_cluster(&["--requirepass", "x"]);
    nodes[2].signal(Signal::KILL);
    nodes[2].wait_until_it_ends();
    let facts = Ledger::open(Arc::new(os::OsDisk), &nodes[2].data()).expect("what a member knew").facts();
    let port = nodes[0].peer_port();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
    runtime.block_on(async {
        let outside = non_member(None, port).await;
        let removed = non_member(Some((facts.cluster_id, facts.secret)), port).await;
        for question in questions() {
            assert!(!is_answered(&outside, &question).await, "{question:?}");
            assert!(!is_answered(&removed, &question).await, "{question:?}");
        }
        let newer = TopologyRequest::Newer(Epoch(0)).message();
        assert!(!is_answered(&outside, &newer).await, "the topology has all names and addresses");
        assert!(is_answered(&removed, &newer).await, "who was removed learns it");
    });
    nodes[1].connect().check(&[("AUTH x", "+OK\r\n"), ("GET stolen", "$-1\r\n")]);
}
