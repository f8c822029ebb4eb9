//! Tests of both ends of a peer connection under failures, on the simulated network with a paused clock. Basic
//! behaviour is also tested over TCP.

mod calls;
mod compat;
mod failures;
mod handshakes;
mod secrets;

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::future::Future;
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use annulus_base::types::{ClusterId, Epoch, NodeId};
use annulus_env::sim::{SeededRandom, SimNet};
use annulus_env::{Net, Stream};
use annulus_model::causality::Time;
use annulus_model::membership::ProtocolLevel;
use parking_lot::Mutex;
use tokio::task::LocalSet;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use crate::ledger::Secret;
use crate::peer::handshake::{self, HandshakeSide};
use crate::peer::{
    CallContext, CallError, IncomingRequest, LocalIdentity, Options, Peer, PeerAcceptor, PeerEvent, PeerIdentity,
    PeerParts, PeerService, PeerTarget, PendingCall, RemoteNode, RequestClass, ResponseFuture, ServiceResponse,
};
use crate::wire::{Frame, PeerMessage, PeerRequest, PeerResponse};

/// Topics of cold messages, which select the service's behaviour.
const ECHO: u8 = 0;
const NEVER: u8 = 1;
/// Echoes after one millisecond per byte of the message.
const SLOWLY: u8 = 2;
/// Echoes, even on a full connection.
const URGENT: u8 = 3;

fn node(number: u8) -> NodeId {
    NodeId([number; 20])
}

fn identity(number: u8) -> PeerIdentity {
    PeerIdentity {
        node: node(number),
        cluster: Some(ClusterId([9; 20])),
        secret: Secret([5; 32]),
        join_secret: Secret([4; 32]),
    }
}

/// Waits until `done` returns true. Time advances only when nothing else can run.
async fn wait_until(done: impl Fn() -> bool) {
    for _ in 0..20_000 {
        if done() {
            return;
        }
        sleep(Duration::from_millis(1)).await;
    }
    panic!("it never happens");
}

fn run(test: impl Future<Output = ()>) {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().start_paused(true).build();
    LocalSet::new().block_on(&runtime.unwrap(), test);
}

#[derive(Default)]
struct Echo {
    received: RefCell<Vec<IncomingRequest>>,
    refused: Option<NodeId>,
}

impl PeerService for Echo {
    fn admit(&self, from: &RemoteNode) -> Result<(), String> {
        if self.refused == Some(from.node) {
            Err("it was removed; start it with an empty directory".into())
        } else {
            Ok(())
        }
    }

    fn classify(&self, request: &Frame) -> RequestClass {
        if request.body.first() == Some(&URGENT) { RequestClass::Urgent } else { RequestClass::Replica }
    }

    fn serve(&self, request: IncomingRequest) -> ResponseFuture<'_> {
        self.received.borrow_mut().push(request.clone());
        Box::pin(async move {
            let Ok(PeerRequest::Cold { topic, bytes }) = PeerRequest::decode(&request.frame) else {
                panic!("only cold ones")
            };
            match topic {
                ECHO | URGENT => (),
                SLOWLY => sleep(Duration::from_millis(bytes.len() as u64)).await,
                _ => std::future::pending().await,
            }
            ServiceResponse { message: PeerMessage::cold_answer(topic, bytes), epoch: Epoch(8), time: Time(80) }
        })
    }
}

/// A node that serves requests.
struct TestServer {
    address: SocketAddr,
    acceptor: Rc<PeerAcceptor>,
    service: Rc<Echo>,
    local: Arc<LocalIdentity>,
    stop: CancellationToken,
    task: tokio::task::JoinHandle<()>,
}

impl TestServer {
    async fn start(net: &dyn Net, address: &str, identity: PeerIdentity, options: Options) -> TestServer {
        TestServer::with_service(net, address, identity, options, Echo::default()).await
    }

    async fn with_service(
        net: &dyn Net,
        address: &str,
        identity: PeerIdentity,
        options: Options,
        service: Echo,
    ) -> TestServer {
        let listener = net.listen(address.parse().unwrap()).await.unwrap();
        let address = listener.local_address();
        let service = Rc::new(service);
        let local = Arc::new(LocalIdentity::new(identity));
        let random = Arc::new(SeededRandom::new(2));
        let acceptor = Rc::new(PeerAcceptor::new(Rc::<Echo>::clone(&service), Arc::clone(&local), random, options));
        let stop = CancellationToken::new();
        let task = tokio::task::spawn_local(Rc::clone(&acceptor).run(listener, stop.clone()));
        TestServer { address, acceptor, service, local, stop, task }
    }

    async fn stop(self) {
        self.stop.cancel();
        self.task.await.unwrap();
    }

    fn received_count(&self) -> usize {
        self.service.received.borrow().len()
    }
}

/// A node that sends requests to node 2.
struct TestClient {
    peer: Peer,
    events: Arc<Mutex<Vec<PeerEvent>>>,
}

fn parts(net: impl Net + 'static, identity: PeerIdentity, options: Options) -> (PeerParts, Arc<Mutex<Vec<PeerEvent>>>) {
    let events = Arc::<Mutex<Vec<PeerEvent>>>::default();
    let sink = Arc::clone(&events);
    let parts = PeerParts {
        net: Arc::new(net),
        random: Arc::new(SeededRandom::new(1)),
        local: Arc::new(LocalIdentity::new(identity)),
        options,
        observer: Arc::new(move |event: &PeerEvent| sink.lock().push(event.clone())),
    };
    (parts, events)
}

impl TestClient {
    fn start(net: impl Net + 'static, address: SocketAddr, options: Options) -> TestClient {
        let (parts, events) = parts(net, identity(1), options);
        TestClient { peer: Peer::start(parts, PeerTarget { node: Some(node(2)), address }), events }
    }

    async fn connected(net: impl Net + 'static, address: SocketAddr, options: Options) -> TestClient {
        let client = TestClient::start(net, address, options);
        wait_until(|| client.peer.is_connected()).await;
        client
    }

    fn call(&self, topic: u8, bytes: &[u8], timeout_ms: u64) -> Result<PendingCall, CallError> {
        self.peer.call(&PeerMessage::cold(topic, bytes), &call_context(timeout_ms))
    }
}

fn call_context(timeout_ms: u64) -> CallContext {
    let now = Instant::now();
    CallContext { epoch: Epoch(7), time: Time(70), now, deadline: now + Duration::from_millis(timeout_ms) }
}

/// Returns the payload of a cold response.
fn payload(frame: &Frame) -> Vec<u8> {
    match PeerResponse::decode(frame) {
        Ok(PeerResponse::Cold { bytes, .. }) => bytes.to_vec(),
        other => panic!("{other:?}"),
    }
}

/// Listens as node 2 and yields the raw stream after the handshake, so that a test can misbehave on it.
async fn raw_server(net: &SimNet, address: &str) -> (SocketAddr, impl Future<Output = Box<dyn Stream>> + use<>) {
    let listener = net.listen(address.parse().unwrap()).await.unwrap();
    let address = listener.local_address();
    let accepting = async move {
        let mut stream = listener.accept().await.unwrap().attach().unwrap();
        let side = HandshakeSide::new(identity(2), None, &SeededRandom::new(3));
        handshake::respond(&mut *stream, &side, ProtocolLevel::OLDEST, async |_| Ok(())).await.unwrap();
        stream
    };
    (address, accepting)
}

#[test]
fn peers_are_kept_while_in_the_topology() {
    run(async {
        let net = SimNet::default();
        let server = TestServer::start(&net, "10.0.0.2:1", identity(2), Options::default()).await;
        let (parts, events) = parts(net, identity(1), Options::default());
        let peers = crate::peer::Peers::new(parts);
        let named = |addresses: &[(u8, SocketAddr)]| {
            addresses.iter().map(|(number, address)| (node(*number), *address)).collect::<BTreeMap<_, _>>()
        };
        let elsewhere = "10.0.0.3:1".parse().unwrap();
        peers.set_targets(&named(&[(1, elsewhere), (2, server.address), (3, elsewhere)]));
        assert!(peers.get(&node(1)).is_none(), "a node is no peer of its own");
        let first = peers.get(&node(2)).unwrap();
        wait_until(|| first.is_connected()).await;
        peers.set_targets(&named(&[(2, server.address)]));
        assert!(Arc::ptr_eq(&first, &peers.get(&node(2)).unwrap()) && peers.get(&node(3)).is_none());
        assert_eq!(peers.status().len(), 1);
        drop(first);
        peers.set_targets(&named(&[(2, elsewhere)]));
        wait_until(|| events.lock().len() == 2).await;
        assert!(matches!(events.lock()[1], PeerEvent::Disconnected(_)), "the address is another one");
        assert_eq!(server.acceptor.counters().connected, 1);
    });
}
