//! Tests of requests and responses on a healthy connection, including timeouts and overload.

use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use annulus_base::types::Epoch;
use annulus_env::os::OsNet;
use annulus_env::sim::SimNet;
use annulus_env::{BoxFuture, Listener, Net, Stream};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Instant, sleep};

use crate::peer::tests::{
    ECHO, NEVER, SLOWLY, TestClient, TestServer, call_context, identity, node, payload, raw_server, run, wait_until,
};
use crate::peer::{CallError, Options};
use crate::wire::{MessageBuilder, MessageKind, PeerMessage};

/// Checks the behaviour that every network implementation must have.
async fn check_round_trips<N: Net + Clone + 'static>(net: N) {
    let server = TestServer::start(&net, "127.0.0.1:0", identity(2), Options::default()).await;
    let client = TestClient::connected(net.clone(), server.address, Options::default()).await;
    let calls: Vec<_> = (0..500usize).map(|length| client.call(ECHO, &vec![7; length * 40], 20_000).unwrap()).collect();
    for (length, call) in calls.into_iter().enumerate() {
        let frame = call.await.unwrap();
        assert_eq!((payload(&frame), frame.header.epoch), (vec![7; length * 40], Epoch(8)));
    }
    let big = vec![1; 3 << 20];
    assert_eq!(payload(&client.call(ECHO, &big, 20_000).unwrap().await.unwrap()), big);
    let incoming = server.service.received.borrow()[3].clone();
    assert_eq!(
        (incoming.from.node, incoming.frame.header.epoch, incoming.frame.header.time.0),
        (node(1), Epoch(7), 70)
    );
    assert!(incoming.frame.header.time_left_ms == 20_000 && incoming.deadline > Instant::now());
    let status = client.peer.status();
    assert_eq!((status.counters.requests, status.counters.responses, status.in_flight), (501, 501, 0));
    assert!(status.p50.is_some() && status.p50 <= status.p99);
    assert_eq!(server.acceptor.counters().requests, 501);
    let sent = status.counters.sent_bytes;
    let received = server.acceptor.counters().received_bytes;
    assert_eq!(sent, received);
    server.stop().await;
    wait_until(|| !client.peer.is_connected()).await;
    assert_eq!(client.call(ECHO, b"", 1000).err(), Some(CallError::NotConnected));
}

#[test]
fn responses_match_requests_in_memory() {
    run(check_round_trips(SimNet::default()));
}

#[test]
fn responses_match_requests_over_tcp() {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    tokio::task::LocalSet::new().block_on(&runtime, check_round_trips(OsNet));
}

#[test]
fn slow_request_blocks_no_other() {
    run(async {
        let net = SimNet::default();
        let server = TestServer::start(&net, "10.0.0.2:1", identity(2), Options::default()).await;
        let client = TestClient::connected(net, server.address, Options::default()).await;
        let slow = client.call(SLOWLY, &[0; 900], 1000).unwrap();
        let begun = Instant::now();
        let fast = client.call(SLOWLY, &[0; 3], 1000).unwrap().await.unwrap();
        assert!(payload(&fast).len() == 3 && begun.elapsed() < Duration::from_millis(10));
        assert_eq!(payload(&slow.await.unwrap()).len(), 900);
        assert!(client.peer.round_trip(1000) >= Some(Duration::from_millis(900)));
        assert!(client.peer.round_trip(500) < Some(Duration::from_millis(10)));
    });
}

#[test]
fn request_times_out_and_late_response_is_dropped() {
    run(async {
        let net = SimNet::default();
        let server = TestServer::start(&net, "10.0.0.2:1", identity(2), Options::default()).await;
        let client = TestClient::connected(net, server.address, Options::default()).await;
        let begun = Instant::now();
        let long = client.call(NEVER, b"", 5000).unwrap();
        let late = client.call(SLOWLY, &[0; 60], 50).unwrap();
        let error = late.await.unwrap_err();
        assert_eq!((error, error.maybe_sent()), (CallError::TimedOut, true));
        assert_eq!(begun.elapsed().as_millis(), 50);
        let next = client.call(SLOWLY, &[0; 30], 1000).unwrap().await.unwrap();
        assert_eq!(payload(&next).len(), 30, "the slot's next use got its own answer");
        assert_eq!(long.await, Err(CallError::TimedOut));
        assert_eq!(begun.elapsed().as_millis(), 5000);
        let counters = client.peer.status().counters;
        assert_eq!((counters.timed_out, counters.connected, counters.responses >= 2), (2, 1, true));
    });
}

#[test]
fn dropped_call_frees_its_slot() {
    run(async {
        let net = SimNet::default();
        let options = Options { requests: 3, ..Options::default() };
        let server = TestServer::start(&net, "10.0.0.2:1", identity(2), Options::default()).await;
        let client = TestClient::connected(net, server.address, options).await;
        let mut calls: Vec<_> = (0..3).map(|_| client.call(NEVER, b"", 10_000).unwrap()).collect();
        assert_eq!(client.call(ECHO, b"", 10_000).err(), Some(CallError::Overloaded));
        calls.pop();
        assert_eq!(payload(&client.call(ECHO, b"x", 10_000).unwrap().await.unwrap()), b"x");
        assert_eq!(client.peer.status().counters.overloaded, 1);
    });
}

#[test]
fn full_queue_fails_immediately() {
    run(async {
        let net = SimNet::default();
        let (address, accepting) = raw_server(&net, "10.0.0.2:1").await;
        let options = Options { queue_bytes: 1000, ..Options::default() };
        let client = TestClient::start(net, address, options);
        let _silent = accepting.await;
        wait_until(|| client.peer.is_connected()).await;
        // One message of any size is accepted. It fills the pipe, so the next ones stay queued.
        let _big = client.call(NEVER, &[0; 1 << 20], 10_000).unwrap();
        sleep(Duration::from_millis(1)).await;
        let _first = client.call(NEVER, &[0; 900], 10_000).unwrap();
        let error = client.call(NEVER, &[0; 100], 10_000).err();
        assert_eq!((error, error.unwrap().maybe_sent()), (Some(CallError::Overloaded), false));
        assert_eq!(client.peer.status().in_flight, 2);
    });
}

#[test]
fn server_bounds_requests_in_progress() {
    run(async {
        let net = SimNet::default();
        let few = Options { serving: 2, ..Options::default() };
        let server = TestServer::start(&net, "10.0.0.2:1", identity(2), few).await;
        let client = TestClient::connected(net, server.address, Options::default()).await;
        let calls: Vec<_> = (0..5).map(|_| client.call(SLOWLY, &[0; 100], 10_000).unwrap()).collect();
        sleep(Duration::from_millis(50)).await;
        assert_eq!(server.received_count(), 2, "the others wait");
        for call in calls {
            call.await.unwrap();
        }
        assert_eq!(server.received_count(), 5);
        let little = Options { serving_bytes: 1000, ..Options::default() };
        let net = SimNet::default();
        let server = TestServer::start(&net, "10.0.0.2:1", identity(2), little).await;
        let client = TestClient::connected(net, server.address, Options::default()).await;
        let calls: Vec<_> = (0..5).map(|_| client.call(SLOWLY, &[0; 600], 10_000).unwrap()).collect();
        sleep(Duration::from_millis(50)).await;
        assert_eq!(server.received_count(), 2, "as many bytes are held as may be");
        for call in calls {
            call.await.unwrap();
        }
    });
}

#[test]
fn urgent_request_passes_those_that_wait_for_room() {
    run(async {
        let net = SimNet::default();
        let few = Options { serving: 2, ..Options::default() };
        let server = TestServer::start(&net, "10.0.0.2:1", identity(2), few).await;
        let client = TestClient::connected(net, server.address, Options::default()).await;
        let _waiting: Vec<_> = (0..100).map(|_| client.call(NEVER, &[0; 100], 10_000).unwrap()).collect();
        client.call(super::URGENT, b"release", 100).unwrap().await.unwrap();
        assert_eq!(server.received_count(), 3);
    });
}

#[test]
fn full_class_refuses_requests_and_holds_up_no_other() {
    run(async {
        let net = SimNet::default();
        let few = Options { serving: 2, serving_bytes: 10_000, backlog_bytes: 2500, ..Options::default() };
        let server = TestServer::start(&net, "10.0.0.2:1", identity(2), few).await;
        let client = TestClient::connected(net, server.address, Options::default()).await;
        let mut calls: Vec<_> = (0..100).map(|_| client.call(NEVER, &[0; 1000], 10_000).unwrap()).collect();
        let release = client.call(super::URGENT, b"release", 100).unwrap().await.unwrap();
        assert_eq!((payload(&release), server.received_count()), (b"release".to_vec(), 3));
        for call in calls.split_off(5) {
            assert_eq!(call.await.unwrap().header.kind, MessageKind::Refused);
        }
        assert_eq!(client.peer.status().in_flight, 5, "two run and three wait");
    });
}

#[test]
fn forwarded_commands_leave_room_for_other_requests() {
    run(async {
        let forward = MessageBuilder::new(MessageKind::Forward).finish();
        let limits = [
            Options { queue_bytes: 1000, ..Options::default() },
            Options { requests: 22, ..Options::default() },
            Options { backlog_bytes: 450, ..Options::default() },
        ];
        for options in limits {
            let net = SimNet::default();
            let (address, accepting) = raw_server(&net, "10.0.0.2:1").await;
            let client = TestClient::start(net, address, options);
            let _silent = accepting.await;
            wait_until(|| client.peer.is_connected()).await;
            let calls: Vec<_> = (0..100).map_while(|_| client.peer.call(&forward, &call_context(1000)).ok()).collect();
            assert_eq!(calls.len(), 11);
            assert!(client.call(ECHO, &[0; 400], 1000).is_ok());
        }
    });
}

#[test]
fn queued_requests_share_one_write() {
    run(async {
        let net = CountingNet { inner: SimNet::default(), writes: Arc::default() };
        let server = TestServer::start(&net.inner, "10.0.0.2:1", identity(2), Options::default()).await;
        let client = TestClient::connected(net.clone(), server.address, Options::default()).await;
        let before = net.writes.load(Ordering::Relaxed);
        let message = PeerMessage::cold(ECHO, b"12345");
        let calls: Vec<_> = (0..100).map(|_| client.peer.call(&message, &call_context(1000)).unwrap()).collect();
        for call in calls {
            call.await.unwrap();
        }
        assert_eq!(net.writes.load(Ordering::Relaxed) - before, 1);
    });
}

/// Counts the writes on the connections that it opens.
#[derive(Clone)]
struct CountingNet {
    inner: SimNet,
    writes: Arc<AtomicUsize>,
}

struct CountingStream {
    inner: Box<dyn Stream>,
    writes: Arc<AtomicUsize>,
}

impl Net for CountingNet {
    fn listen(&self, address: SocketAddr) -> BoxFuture<'_, io::Result<Box<dyn Listener>>> {
        self.inner.listen(address)
    }

    fn connect(&self, address: SocketAddr) -> BoxFuture<'_, io::Result<Box<dyn Stream>>> {
        Box::pin(async move {
            let inner = self.inner.connect(address).await?;
            Ok(Box::new(CountingStream { inner, writes: Arc::clone(&self.writes) }) as Box<dyn Stream>)
        })
    }
}

impl AsyncRead for CountingStream {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut *self.inner).poll_read(cx, buf)
    }
}

impl AsyncWrite for CountingStream {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.writes.fetch_add(1, Ordering::Relaxed);
        Pin::new(&mut *self.inner).poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut *self.inner).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut *self.inner).poll_shutdown(cx)
    }
}
