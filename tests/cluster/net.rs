//! Connections between hosts, as the kernels of real ones keep them: `env::Net` over [`Links`].
//!
//! What a process is sent waits at its host until it reads, whether it runs or not; so do connections until it accepts them. A
//! process that is gone has its connections closed, and whoever sends to it is told. A segment that is lost is not sent again,
//! and nothing behind it is shown: its connection is silent from then on.
//!
//! A host has one address for everybody, so that whatever address is asked for, all of the host is listened on. What a node
//! says of itself keeps the address that was asked for.
//!
//! Invariant: nobody is woken under the lock, because whoever wakes up may close a connection.

use std::collections::{BTreeMap, VecDeque};
use std::future::poll_fn;
use std::io::{self, ErrorKind};
use std::net::{IpAddr, SocketAddr};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use annulus::codec::crc64;
use annulus::env::{BoxFuture, Listener, Net, Stream, Unattached};
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::links::Links;

/// Bytes that are sent, or wait to be read, before a writer has to wait.
const ROOM: usize = 1 << 20;

/// Most bytes in one segment when bandwidth is limited.
const SEGMENT: usize = 16 << 10;

/// The address of the host of that name.
pub(crate) fn ip(name: &str) -> IpAddr {
    let [a, b, c, ..] = crc64(name.as_bytes()).to_le_bytes();
    IpAddr::from([10, a, b, c])
}

/// One end of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct End {
    connection: u64,
    is_caller: bool,
}

impl End {
    fn other(self) -> End {
        End { is_caller: !self.is_caller, ..self }
    }
}

/// What goes to one end of a connection.
pub(crate) struct Message {
    to: End,
    segment: Segment,
}

enum Segment {
    /// Somebody at the first address calls the second.
    Call(SocketAddr, SocketAddr),
    /// The call was taken. Numbered from 1 like all that comes after it.
    Open(u64),
    Bytes(u64, Vec<u8>),
    Last(u64),
    /// There is nobody.
    Reset,
}

/// An end of a connection as its host keeps it.
struct Socket {
    host: IpAddr,
    other: IpAddr,
    is_open: bool,
    sent: u64,
    received: u64,
    /// What has overtaken an earlier segment.
    early: BTreeMap<u64, Segment>,
    unread: VecDeque<u8>,
    /// Bytes that the other end has not read yet.
    room_taken: usize,
    /// When the last segment will have left.
    busy_until: Duration,
    has_said_last: bool,
    has_heard_last: bool,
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
            early: BTreeMap::new(),
            unread: VecDeque::new(),
            room_taken: 0,
            busy_until: Duration::ZERO,
            has_said_last: false,
            has_heard_last: false,
            is_reset: false,
            reader: None,
            writer: None,
        }
    }

    fn number(&mut self) -> u64 {
        self.sent += 1;
        self.sent
    }

    /// Takes a segment, and those that have waited for it.
    fn take(&mut self, number: u64, segment: Segment) {
        self.early.insert(number, segment);
        while let Some(segment) = self.early.remove(&(self.received + 1)) {
            self.received += 1;
            match segment {
                Segment::Open(_) => self.is_open = true,
                Segment::Bytes(_, bytes) => self.unread.extend(bytes),
                Segment::Last(_) => self.has_heard_last = true,
                Segment::Call(..) | Segment::Reset => unreachable!("these have no number"),
            }
        }
    }
}

/// A port that somebody listens on.
#[derive(Default)]
struct Door {
    callers: VecDeque<(End, SocketAddr)>,
    waker: Option<Waker>,
}

struct State {
    links: Links<Message>,
    doors: BTreeMap<SocketAddr, Door>,
    sockets: BTreeMap<End, Socket>,
    connections: u64,
    woken: Vec<Waker>,
    /// Bytes per second of each connection in each direction; `None` is unlimited.
    bandwidth: Option<u32>,
    sent_bytes: usize,
}

/// All hosts' connections.
pub(crate) struct Network(Mutex<State>);

impl Network {
    pub(crate) fn new(seed: u64) -> Network {
        let (doors, sockets) = (BTreeMap::new(), BTreeMap::new());
        let (links, woken) = (Links::new(seed), Vec::new());
        Network(Mutex::new(State { links, doors, sockets, connections: 0, woken, bandwidth: None, sent_bytes: 0 }))
    }

    /// Limits each connection to so many bytes per second in each direction.
    pub(crate) fn limit_bandwidth(&self, bytes: u32) {
        self.with(|state| state.bandwidth = Some(bytes));
    }

    /// Bytes sent on all connections so far.
    pub(crate) fn sent_bytes(&self) -> usize {
        self.with(|state| state.sent_bytes)
    }

    fn with<T>(&self, act: impl FnOnce(&mut State) -> T) -> T {
        let mut state = self.0.lock();
        let answer = act(&mut state);
        let woken = std::mem::take(&mut state.woken);
        drop(state);
        woken.into_iter().for_each(Waker::wake);
        answer
    }

    /// What the links are told.
    pub(crate) fn links<T>(&self, act: impl FnOnce(&mut Links<Message>) -> T) -> T {
        self.with(|state| act(&mut state.links))
    }

    /// Hands everything out that has arrived by now.
    pub(crate) fn deliver(&self, now: Duration) {
        self.with(|state| {
            for sent in state.links.arrived(now) {
                state.receive((sent.from, sent.to), sent.message);
            }
        });
    }
}

impl State {
    fn send(&mut self, end: End, segment: impl FnOnce(u64) -> Segment) {
        let Some(socket) = self.sockets.get_mut(&end) else { return };
        let message = Message { to: end.other(), segment: segment(socket.number()) };
        let bytes = if let Segment::Bytes(_, bytes) = &message.segment { bytes.len() } else { 0 };
        let takes = self.bandwidth.map_or(Duration::ZERO, |bandwidth| Duration::from_secs(bytes as u64) / bandwidth);
        socket.busy_until = socket.busy_until.max(self.links.now()) + takes;
        self.sent_bytes += bytes;
        self.links.send_at(socket.busy_until, (socket.host, socket.other), message);
    }

    fn reset(&mut self, from: IpAddr, to: IpAddr, end: End) {
        self.links.send(from, to, Message { to: end, segment: Segment::Reset });
    }

    fn receive(&mut self, (from, host): (IpAddr, IpAddr), Message { to, segment }: Message) {
        if let Segment::Call(caller, address) = segment {
            let Some(door) = self.doors.get_mut(&address) else { return self.reset(host, from, to.other()) };
            door.callers.push_back((to, caller));
            self.woken.extend(door.waker.take());
            self.sockets.insert(to, Socket::new(host, from, true));
            return self.send(to, Segment::Open);
        }
        let Some(socket) = self.sockets.get_mut(&to) else {
            if !matches!(segment, Segment::Reset) {
                self.reset(host, from, to.other());
            }
            return;
        };
        match segment {
            Segment::Open(number) | Segment::Bytes(number, _) | Segment::Last(number) => socket.take(number, segment),
            Segment::Call(..) | Segment::Reset => socket.is_reset = true,
        }
        self.woken.extend(socket.reader.take());
        self.woken.extend(socket.writer.take());
    }

    /// Closes one end. Whoever has not read everything says so, as kernels do.
    fn close(&mut self, end: End) {
        let Some(socket) = self.sockets.get(&end) else { return };
        let (host, other) = (socket.host, socket.other);
        if !socket.unread.is_empty() {
            self.reset(host, other, end.other());
        } else if !socket.has_said_last {
            self.send(end, Segment::Last);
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
            let door = self.network.with(|state| {
                let is_free = |port: &u16| !state.doors.contains_key(&SocketAddr::new(self.host, *port));
                let port = if address.port() == 0 { (49_152..).find(is_free) } else { Some(address.port()) };
                let door = port.filter(is_free).map(|port| SocketAddr::new(self.host, port));
                door.inspect(|door| drop(state.doors.insert(*door, Door::default())))
            });
            let door = door.ok_or(ErrorKind::AddrInUse)?;
            let network = Arc::clone(&self.network);
            Ok(Box::new(HostListener { network, door, asked: address.ip() }) as Box<dyn Listener>)
        })
    }

    fn connect(&self, address: SocketAddr) -> BoxFuture<'_, io::Result<Box<dyn Stream>>> {
        Box::pin(async move {
            let to = if address.ip().is_loopback() { SocketAddr::new(self.host, address.port()) } else { address };
            let line = self.network.with(|state| {
                state.connections += 1;
                let end = End { connection: state.connections, is_caller: true };
                state.sockets.insert(end, Socket::new(self.host, to.ip(), false));
                let caller = SocketAddr::new(self.host, 32_768 + (end.connection % 16_384) as u16);
                let message = Message { to: end.other(), segment: Segment::Call(caller, to) };
                state.links.send(self.host, to.ip(), message);
                Line { network: Arc::clone(&self.network), end }
            });
            poll_fn(|context| line.poll_open(context)).await?;
            Ok(Box::new(line) as Box<dyn Stream>)
        })
    }
}

struct HostListener {
    network: Arc<Network>,
    door: SocketAddr,
    asked: IpAddr,
}

impl Listener for HostListener {
    fn accept(&self) -> BoxFuture<'_, io::Result<Box<dyn Unattached>>> {
        let next = |context: &mut Context<'_>| {
            self.network.with(|state| {
                let door = state.doors.get_mut(&self.door).expect("it is open as long as somebody listens");
                let Some((end, peer)) = door.callers.pop_front() else {
                    door.waker = Some(context.waker().clone());
                    return Poll::Pending;
                };
                Poll::Ready((Line { network: Arc::clone(&self.network), end }, peer))
            })
        };
        Box::pin(async move {
            let (line, peer) = poll_fn(next).await;
            Ok(Box::new(Accepted { line, peer }) as Box<dyn Unattached>)
        })
    }

    fn local_address(&self) -> SocketAddr {
        SocketAddr::new(self.asked, self.door.port())
    }
}

impl Drop for HostListener {
    fn drop(&mut self) {
        self.network.with(|state| {
            let door = state.doors.remove(&self.door);
            door.into_iter().flat_map(|door| door.callers).for_each(|(end, _)| state.close(end));
        });
    }
}

struct Accepted {
    line: Line,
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

/// A connection as the process has it that opened or accepted it.
struct Line {
    network: Arc<Network>,
    end: End,
}

impl Line {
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

impl AsyncRead for Line {
    fn poll_read(self: Pin<&mut Self>, context: &mut Context<'_>, into: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        self.network.with(|state| {
            let socket = state.sockets.get_mut(&self.end).expect("it is there until this is dropped");
            let count = socket.unread.len().min(into.remaining());
            if count == 0 && into.remaining() > 0 && !socket.has_heard_last {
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
                writer.room_taken -= count;
                state.woken.extend(writer.writer.take());
            }
            Poll::Ready(Ok(()))
        })
    }
}

impl AsyncWrite for Line {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.network.with(|state| {
            let socket = state.sockets.get_mut(&self.end).expect("it is there until this is dropped");
            if socket.is_reset || socket.has_said_last {
                return Poll::Ready(Err(ErrorKind::BrokenPipe.into()));
            }
            if socket.room_taken >= ROOM {
                socket.writer = Some(context.waker().clone());
                return Poll::Pending;
            }
            let bytes = if state.bandwidth.is_some() { &bytes[..bytes.len().min(SEGMENT)] } else { bytes };
            socket.room_taken += bytes.len();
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
            if !std::mem::replace(&mut socket.has_said_last, true) {
                state.send(self.end, Segment::Last);
            }
        });
        Poll::Ready(Ok(()))
    }
}

impl Drop for Line {
    fn drop(&mut self) {
        self.network.with(|state| state.close(self.end));
    }
}
