//! Simulated TCP connections between hosts: `env::Net` over [`Links`].
//!
//! As with a real kernel, incoming data and connections wait at a host until its process reads or accepts them, whether
//! it is running or not. The connections of a dead process are closed, and senders get a reset. A lost segment is not
//! retransmitted and blocks everything after it, so its connection stays silent.
//!
//! A host has one address, and a listener binds to it whatever address was requested. The listener still reports the
//! requested address.
//!
//! Invariant: no task is woken under the lock, because a woken task may close a connection.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::future::poll_fn;
use std::io::{self, ErrorKind};
use std::net::{IpAddr, SocketAddr};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use annulus_base::codec::crc64;
use annulus_env::{BoxFuture, Listener, Net, Stream, Unattached};
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::sim::links::Links;

/// Bytes in flight or unread at which a writer blocks.
const WINDOW_BYTES: usize = 1 << 20;

/// Maximum bytes per segment when bandwidth is limited.
const SEGMENT_BYTES: usize = 16 << 10;

/// The address of the host with the given name.
pub(crate) fn ip(name: &str) -> IpAddr {
    let [a, b, c, ..] = crc64(name.as_bytes()).to_le_bytes();
    IpAddr::from([10, a, b, c])
}

/// One end of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Endpoint {
    connection: u64,
    is_client: bool,
}

impl Endpoint {
    fn other(self) -> Endpoint {
        Endpoint { is_client: !self.is_client, ..self }
    }
}

/// A segment addressed to one end of a connection.
pub(crate) struct NetMessage {
    to: Endpoint,
    segment: Segment,
}

enum Segment {
    /// A connection request from the first address to the second.
    Syn(SocketAddr, SocketAddr),
    /// Accepts a connection. It has sequence number 1, and later segments count on from there.
    SynAck(u64),
    Bytes(u64, Vec<u8>),
    Fin(u64),
    /// No socket exists at the other end.
    Reset,
}

/// The kernel's state for one end of a connection.
struct Socket {
    host: IpAddr,
    other: IpAddr,
    is_open: bool,
    sent: u64,
    received: u64,
    /// Segments that have overtaken an earlier one.
    out_of_order: BTreeMap<u64, Segment>,
    unread: VecDeque<u8>,
    /// Bytes that the other end has not read yet.
    window_used: usize,
    /// When the last segment will have left.
    busy_until: Duration,
    has_sent_fin: bool,
    has_received_fin: bool,
    is_reset: bool,
    reader: Option<Waker>,
    writer: Option<Waker>,
}

impl Socket {
    fn new(host: IpAddr, other: IpAddr, is_open: bool) -> Socket {
        Socket {
            host,
            other,
            is_open,
            sent: 0,
            received: 0,
            out_of_order: BTreeMap::new(),
            unread: VecDeque::new(),
            window_used: 0,
            busy_until: Duration::ZERO,
            has_sent_fin: false,
            has_received_fin: false,
            is_reset: false,
            reader: None,
            writer: None,
        }
    }

    fn abort(&mut self, woken: &mut Vec<Waker>) {
        self.is_reset = true;
        woken.extend(self.reader.take());
        woken.extend(self.writer.take());
    }

    fn next_sequence(&mut self) -> u64 {
        self.sent += 1;
        self.sent
    }

    /// Receives a segment, and then any buffered ones that follow it.
    fn receive(&mut self, number: u64, segment: Segment) {
        self.out_of_order.insert(number, segment);
        while let Some(segment) = self.out_of_order.remove(&(self.received + 1)) {
            self.received += 1;
            match segment {
                Segment::SynAck(_) => self.is_open = true,
                Segment::Bytes(_, bytes) => self.unread.extend(bytes),
                Segment::Fin(_) => self.has_received_fin = true,
                Segment::Syn(..) | Segment::Reset => unreachable!("these have no number"),
            }
        }
    }
}

/// The accept queue of a listening port.
#[derive(Default)]
struct ListenQueue {
    pending: VecDeque<(Endpoint, SocketAddr)>,
    waker: Option<Waker>,
}

struct NetState {
    links: Links<NetMessage>,
    listeners: BTreeMap<SocketAddr, ListenQueue>,
    sockets: BTreeMap<Endpoint, Socket>,
    connections: u64,
    woken: Vec<Waker>,
    /// Bytes per second of each connection in each direction; `None` is unlimited.
    bandwidth: Option<u32>,
    sent_bytes: usize,
    /// How long hosts wait before they open a connection.
    connect_delays: BTreeMap<IpAddr, Duration>,
    /// The connections whose segments are all lost.
    broken: BTreeSet<u64>,
    /// While a process is being killed, the sockets that it has dropped.
    closing: Option<Vec<Endpoint>>,
}

/// The connections of all hosts.
pub(crate) struct Network(Mutex<NetState>);

impl Network {
    pub(crate) fn new(seed: u64) -> Network {
        let (listeners, sockets) = (BTreeMap::new(), BTreeMap::new());
        let (links, woken) = (Links::new(seed), Vec::new());
        Network(Mutex::new(NetState {
            links,
            listeners,
            sockets,
            connections: 0,
            woken,
            bandwidth: None,
            sent_bytes: 0,
            connect_delays: BTreeMap::new(),
            broken: BTreeSet::new(),
            closing: None,
        }))
    }

    /// Limits each connection to the given bytes per second in each direction.
    pub(crate) fn limit_bandwidth(&self, bytes: u32) {
        self.with(|state| state.bandwidth = Some(bytes));
    }

    /// Ends the limit on bandwidth, and returns when the segments that it has delayed will have left.
    pub(crate) fn lift_bandwidth_limit(&self) -> Duration {
        self.with(|state| {
            state.bandwidth = None;
            state.sockets.values().map(|socket| socket.busy_until).max().unwrap_or_default()
        })
    }

    /// Breaks the connections that `client` has opened to `server`, as a firewall may. Only `server` notices, until
    /// [`Network::reset_broken`].
    pub(crate) fn break_connections(&self, client: IpAddr, server: IpAddr) {
        self.with(|state| {
            for (end, socket) in &mut state.sockets {
                if !end.is_client && (socket.host, socket.other) == (server, client) {
                    state.broken.insert(end.connection);
                    socket.abort(&mut state.woken);
                }
            }
        });
    }

    /// Lets the clients of broken connections notice too.
    pub(crate) fn reset_broken(&self) {
        self.with(|state| {
            for connection in std::mem::take(&mut state.broken) {
                if let Some(socket) = state.sockets.get_mut(&Endpoint { connection, is_client: true }) {
                    socket.abort(&mut state.woken);
                }
            }
        });
    }

    /// Delays the connections that `host` opens, but not those that it accepts.
    pub(crate) fn delay_connects(&self, host: IpAddr, delay: Duration) {
        self.with(|state| state.connect_delays.insert(host, delay));
    }

    /// Runs `kill`, and closes the sockets that it drops, oldest first. Tokio drops a runtime's tasks in an order that depends
    /// on their ids, which count the tasks of all earlier runs and other tests too.
    pub(crate) fn close_in_order(&self, kill: impl FnOnce()) {
        self.with(|state| state.closing = Some(Vec::new()));
        kill();
        self.with(|state| {
            let mut ends = state.closing.take().unwrap_or_default();
            ends.sort_unstable();
            ends.into_iter().for_each(|end| state.close(end));
        });
    }

    /// The number of connections opened so far.
    pub(crate) fn connections(&self) -> u64 {
        self.with(|state| state.connections)
    }

    /// Bytes sent on all connections so far.
    pub(crate) fn sent_bytes(&self) -> usize {
        self.with(|state| state.sent_bytes)
    }

    fn with<T>(&self, act: impl FnOnce(&mut NetState) -> T) -> T {
        let mut state = self.0.lock();
        let answer = act(&mut state);
        let woken = std::mem::take(&mut state.woken);
        drop(state);
        woken.into_iter().for_each(Waker::wake);
        answer
    }

    /// Gives access to the links.
    pub(crate) fn links<T>(&self, act: impl FnOnce(&mut Links<NetMessage>) -> T) -> T {
        self.with(|state| act(&mut state.links))
    }

    /// Delivers all segments that have arrived by `now`.
    pub(crate) fn deliver(&self, now: Duration) {
        self.with(|state| {
            for sent in state.links.arrived(now) {
                state.receive((sent.from, sent.to), sent.message);
            }
        });
    }
}

impl NetState {
    fn send(&mut self, end: Endpoint, segment: impl FnOnce(u64) -> Segment) {
        let Some(socket) = self.sockets.get_mut(&end) else { return };
        let message = NetMessage { to: end.other(), segment: segment(socket.next_sequence()) };
        let bytes = if let Segment::Bytes(_, bytes) = &message.segment { bytes.len() } else { 0 };
        let takes = self.bandwidth.map_or(Duration::ZERO, |bandwidth| Duration::from_secs(bytes as u64) / bandwidth);
        socket.busy_until = socket.busy_until.max(self.links.now()) + takes;
        self.sent_bytes += bytes;
        self.links.send_at(socket.busy_until, (socket.host, socket.other), message);
    }

    fn reset(&mut self, from: IpAddr, to: IpAddr, end: Endpoint) {
        self.links.send(from, to, NetMessage { to: end, segment: Segment::Reset });
    }

    fn receive(&mut self, (from, host): (IpAddr, IpAddr), NetMessage { to, segment }: NetMessage) {
        if self.broken.contains(&to.connection) {
            return;
        }
        if let Segment::Syn(caller, address) = segment {
            let Some(listener) = self.listeners.get_mut(&address) else { return self.reset(host, from, to.other()) };
            listener.pending.push_back((to, caller));
            self.woken.extend(listener.waker.take());
            self.sockets.insert(to, Socket::new(host, from, true));
            return self.send(to, Segment::SynAck);
        }
        let Some(socket) = self.sockets.get_mut(&to) else {
            if !matches!(segment, Segment::Reset) {
                self.reset(host, from, to.other());
            }
            return;
        };
        match segment {
            Segment::SynAck(number) | Segment::Bytes(number, _) | Segment::Fin(number) => {
                socket.receive(number, segment)
            }
            Segment::Syn(..) | Segment::Reset => socket.is_reset = true,
        }
        self.woken.extend(socket.reader.take());
        self.woken.extend(socket.writer.take());
    }

    /// Closes one end. With unread data it sends a reset, as kernels do.
    fn close(&mut self, end: Endpoint) {
        if let Some(closing) = &mut self.closing {
            return closing.push(end);
        }
        let Some(socket) = self.sockets.get(&end) else { return };
        let (host, other) = (socket.host, socket.other);
        if !socket.unread.is_empty() {
            self.reset(host, other, end.other());
        } else if !socket.has_sent_fin {
            self.send(end, Segment::Fin);
        }
        self.sockets.remove(&end);
    }
}

/// The network as one host sees it.
pub(crate) struct HostNet {
    pub(crate) network: Arc<Network>,
    pub(crate) host: IpAddr,
}

impl Net for HostNet {
    fn listen(&self, address: SocketAddr) -> BoxFuture<'_, io::Result<Box<dyn Listener>>> {
        Box::pin(async move {
            let listener = self.network.with(|state| {
                let is_free = |port: &u16| !state.listeners.contains_key(&SocketAddr::new(self.host, *port));
                let port = if address.port() == 0 { (49_152..).find(is_free) } else { Some(address.port()) };
                let listener = port.filter(is_free).map(|port| SocketAddr::new(self.host, port));
                listener.inspect(|listener| drop(state.listeners.insert(*listener, ListenQueue::default())))
            });
            let listener = listener.ok_or(ErrorKind::AddrInUse)?;
            let network = Arc::clone(&self.network);
            Ok(Box::new(HostListener { network, address: listener, requested_ip: address.ip() }) as Box<dyn Listener>)
        })
    }

    fn connect(&self, address: SocketAddr) -> BoxFuture<'_, io::Result<Box<dyn Stream>>> {
        Box::pin(async move {
            if let Some(delay) = self.network.with(|state| state.connect_delays.get(&self.host).copied()) {
                tokio::time::sleep(delay).await;
            }
            let to = if address.ip().is_loopback() { SocketAddr::new(self.host, address.port()) } else { address };
            let stream = self.network.with(|state| {
                state.connections += 1;
                let end = Endpoint { connection: state.connections, is_client: true };
                state.sockets.insert(end, Socket::new(self.host, to.ip(), false));
                let caller = SocketAddr::new(self.host, 32_768 + (end.connection % 16_384) as u16);
                let message = NetMessage { to: end.other(), segment: Segment::Syn(caller, to) };
                state.links.send(self.host, to.ip(), message);
                SimStream { network: Arc::clone(&self.network), end }
            });
            poll_fn(|context| stream.poll_open(context)).await?;
            Ok(Box::new(stream) as Box<dyn Stream>)
        })
    }
}

struct HostListener {
    network: Arc<Network>,
    address: SocketAddr,
    requested_ip: IpAddr,
}

impl Listener for HostListener {
    fn accept(&self) -> BoxFuture<'_, io::Result<Box<dyn Unattached>>> {
        let next = |context: &mut Context<'_>| {
            self.network.with(|state| {
                let listener = state.listeners.get_mut(&self.address).expect("it is open as long as somebody listens");
                let Some((end, peer)) = listener.pending.pop_front() else {
                    listener.waker = Some(context.waker().clone());
                    return Poll::Pending;
                };
                Poll::Ready((SimStream { network: Arc::clone(&self.network), end }, peer))
            })
        };
        Box::pin(async move {
            let (stream, peer) = poll_fn(next).await;
            Ok(Box::new(Accepted { line: stream, peer }) as Box<dyn Unattached>)
        })
    }

    fn local_address(&self) -> SocketAddr {
        SocketAddr::new(self.requested_ip, self.address.port())
    }
}

impl Drop for HostListener {
    fn drop(&mut self) {
        self.network.with(|state| {
            let listener = state.listeners.remove(&self.address);
            listener.into_iter().flat_map(|listener| listener.pending).for_each(|(end, _)| state.close(end));
        });
    }
}

struct Accepted {
    line: SimStream,
    peer: SocketAddr,
}

impl Unattached for Accepted {
    fn attach(self: Box<Self>) -> io::Result<Box<dyn Stream>> {
        Ok(Box::new(self.line))
    }

    fn peer_address(&self) -> SocketAddr {
        self.peer
    }
}

/// A connection as seen by the process that opened or accepted it.
struct SimStream {
    network: Arc<Network>,
    end: Endpoint,
}

impl SimStream {
    fn on_socket<T>(&self, act: impl FnOnce(&mut Socket) -> T) -> T {
        self.network.with(|state| act(state.sockets.get_mut(&self.end).expect("it is there until this is dropped")))
    }

    fn poll_open(&self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.on_socket(|socket| {
            if socket.is_reset {
                return Poll::Ready(Err(ErrorKind::ConnectionRefused.into()));
            }
            socket.reader = Some(context.waker().clone());
            if socket.is_open { Poll::Ready(Ok(())) } else { Poll::Pending }
        })
    }
}

impl AsyncRead for SimStream {
    fn poll_read(self: Pin<&mut Self>, context: &mut Context<'_>, into: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        self.network.with(|state| {
            let socket = state.sockets.get_mut(&self.end).expect("it is there until this is dropped");
            let count = socket.unread.len().min(into.remaining());
            if count == 0 && into.remaining() > 0 && !socket.has_received_fin {
                socket.reader = Some(context.waker().clone());
                let reset = Err(ErrorKind::ConnectionReset.into());
                return if socket.is_reset { Poll::Ready(reset) } else { Poll::Pending };
            }
            let (first, second) = socket.unread.as_slices();
            let first = &first[..count.min(first.len())];
            into.put_slice(first);
            into.put_slice(&second[..count - first.len()]);
            socket.unread.drain(..count);
            if let Some(writer) = state.sockets.get_mut(&self.end.other()) {
                writer.window_used -= count;
                state.woken.extend(writer.writer.take());
            }
            Poll::Ready(Ok(()))
        })
    }
}

impl AsyncWrite for SimStream {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.network.with(|state| {
            let socket = state.sockets.get_mut(&self.end).expect("it is there until this is dropped");
            if socket.is_reset || socket.has_sent_fin {
                return Poll::Ready(Err(ErrorKind::BrokenPipe.into()));
            }
            if socket.window_used >= WINDOW_BYTES {
                socket.writer = Some(context.waker().clone());
                return Poll::Pending;
            }
            let bytes = if state.bandwidth.is_some() { &bytes[..bytes.len().min(SEGMENT_BYTES)] } else { bytes };
            socket.window_used += bytes.len();
            state.send(self.end, |number| Segment::Bytes(number, bytes.to_vec()));
            Poll::Ready(Ok(bytes.len()))
        })
    }

    fn poll_flush(self: Pin<&mut Self>, _context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.network.with(|state| {
            let socket = state.sockets.get_mut(&self.end).expect("it is there until this is dropped");
            if !std::mem::replace(&mut socket.has_sent_fin, true) {
                state.send(self.end, Segment::Fin);
            }
        });
        Poll::Ready(Ok(()))
    }
}

impl Drop for SimStream {
    fn drop(&mut self) {
        self.network.with(|state| state.close(self.end));
    }
}
