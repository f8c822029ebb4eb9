//! The real network: TCP sockets, and what Unix sockets share with them.
//!
//! Invariant: an accepted connection is not registered with any reactor before `attach`. Accepting waits on the
//! listener through `AsyncFd`, because tokio's own `accept` would register each connection with the accepting reactor.

#![expect(clippy::disallowed_types, reason = "these are the sockets that the rest of the crate is handed")]

use std::io::{self, ErrorKind};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::os::fd::AsRawFd;
use std::path::Path;
use std::time::Duration;

use rustix::io::Errno;
use socket2::{Domain, Protocol, SockRef, Socket, TcpKeepalive, Type};
use tokio::io::unix::AsyncFd;

use crate::os::platform::native;
use crate::os::unix_socket;
use crate::{BoxFuture, Listener, Net, Stream, Unattached, UnixSocket};

/// The listen backlog.
pub(super) const BACKLOG: i32 = 1024;
/// Idle time before TCP keepalive probes start, like Redis's `tcp-keepalive`.
const KEEPALIVE: Duration = Duration::from_secs(300);
/// What waits in a socket cannot be overtaken. On a slow link, a whole buffer of a large request would delay the small ones.
const MAX_UNSENT_BYTES: u32 = 256 << 10;

/// The machine's sockets.
#[derive(Clone, Copy, Debug)]
pub struct OsNet;

impl OsNet {
    /// Connects to the Unix socket at `path`. Only the tools do that, so the simulated network lacks it.
    ///
    /// # Errors
    /// Fails if no server accepts there.
    pub async fn connect_unix(path: &Path) -> io::Result<Box<dyn Stream>> {
        unix_socket::connect(path).await
    }
}

impl Net for OsNet {
    fn listen(&self, address: SocketAddr) -> BoxFuture<'_, io::Result<Box<dyn Listener>>> {
        Box::pin(async move {
            let listener = listen(address).map_err(|error| net_error("listen on", address, &error))?;
            Ok(Box::new(listener) as Box<dyn Listener>)
        })
    }

    fn listen_unix(&self, path: &Path, mode: Option<u16>) -> io::Result<UnixSocket> {
        unix_socket::listen(path, mode)
    }

    fn connect(&self, address: SocketAddr) -> BoxFuture<'_, io::Result<Box<dyn Stream>>> {
        Box::pin(async move {
            let stream = tokio::net::TcpStream::connect(address).await;
            let stream = stream.map_err(|error| net_error("connect to", address, &error))?;
            configure(SockRef::from(&stream))?;
            native::limit_unsent_bytes(&SockRef::from(&stream), MAX_UNSENT_BYTES);
            Ok(Box::new(stream) as Box<dyn Stream>)
        })
    }

    fn resolve<'a>(&'a self, host_port: &'a str) -> BoxFuture<'a, io::Result<Vec<SocketAddr>>> {
        Box::pin(async move {
            let found = tokio::net::lookup_host(host_port).await;
            let found =
                found.map_err(|error| io::Error::new(error.kind(), format!("cannot resolve {host_port}: {error}")));
            let mut addresses: Vec<SocketAddr> = found?.collect();
            addresses.dedup();
            if addresses.is_empty() {
                return Err(io::Error::new(ErrorKind::NotFound, format!("{host_port} has no address")));
            }
            Ok(addresses)
        })
    }
}

fn net_error(action: &str, address: SocketAddr, source: &io::Error) -> io::Error {
    io::Error::new(source.kind(), format!("cannot {action} {address}: {source}"))
}

#[expect(
    deprecated,
    reason = "its successor is an unsafe function; a TcpListener owns its descriptor until it is dropped"
)]
fn listen(address: SocketAddr) -> io::Result<OsListener> {
    let socket = Socket::new(Domain::for_address(address), Type::STREAM, Some(Protocol::TCP))?;
    // A restart must not wait for old connections in TIME_WAIT.
    socket.set_reuse_address(true)?;
    socket.set_nonblocking(true)?;
    socket.bind(&address.into())?;
    socket.listen(BACKLOG)?;
    let socket = TcpListener::from(socket);
    let address = socket.local_addr()?;
    Ok(OsListener { socket: AsyncFd::new(socket)?, address })
}

/// Enables TCP_NODELAY, so that replies are sent at once, and keepalive, so that a dead peer is detected.
fn configure(socket: SockRef<'_>) -> io::Result<()> {
    socket.set_tcp_nodelay(true)?;
    socket.set_tcp_keepalive(&TcpKeepalive::new().with_time(KEEPALIVE).with_interval(KEEPALIVE / 3).with_retries(3))
}

struct OsListener {
    socket: AsyncFd<TcpListener>,
    address: SocketAddr,
}

impl Listener for OsListener {
    fn accept(&self) -> BoxFuture<'_, io::Result<Box<dyn Unattached>>> {
        Box::pin(async move {
            let accepted = next_connection(&self.socket, TcpListener::accept).await;
            let (stream, peer) = accepted.map_err(|error| net_error("accept on", self.address, &error))?;
            Ok(Box::new(Accepted { stream, peer }) as Box<dyn Unattached>)
        })
    }

    fn local_address(&self) -> SocketAddr {
        self.address
    }
}

/// Waits until `accept` returns a connection of `listener`.
pub(super) async fn next_connection<L: AsRawFd, C>(
    listener: &AsyncFd<L>,
    accept: fn(&L) -> io::Result<C>,
) -> io::Result<C> {
    let mut skipped = 0;
    loop {
        let mut ready = listener.readable().await?;
        match ready.try_io(|listener| accept(listener.get_ref())) {
            // Skip at most one backlog's worth, so that a persistent error cannot keep this thread spinning.
            Ok(Err(error)) if is_connection_error(&error) && skipped < BACKLOG => skipped += 1,
            Ok(accepted) => return accepted,
            Err(_would_block) => {}
        }
    }
}

/// Whether `accept` failed for one connection rather than for the listener, so that the next one may be ready.
///
/// Linux returns a new connection's pending network errors from `accept`, and accept(2) lists them. The remaining
/// errors mean that descriptors or memory are exhausted, which an immediate retry would not fix.
fn is_connection_error(error: &io::Error) -> bool {
    // The client gave up before it was accepted, or a firewall rule forbids the connection.
    const OVER: [Errno; 4] = [Errno::CONNABORTED, Errno::CONNRESET, Errno::INTR, Errno::PERM];
    const PENDING: [Errno; 8] = [
        Errno::NETDOWN,
        Errno::PROTO,
        Errno::NOPROTOOPT,
        Errno::HOSTDOWN,
        Errno::HOSTUNREACH,
        Errno::OPNOTSUPP,
        Errno::NETUNREACH,
        Errno::TIMEDOUT,
    ];
    Errno::from_io_error(error).is_some_and(|errno| {
        OVER.contains(&errno) || PENDING.contains(&errno) || native::ACCEPT_ERRORS.contains(&errno)
    })
}

/// Converts an IPv4-mapped IPv6 address to IPv4.
fn canonical(address: SocketAddr) -> SocketAddr {
    SocketAddr::new(address.ip().to_canonical(), address.port())
}

struct Accepted {
    stream: TcpStream,
    peer: SocketAddr,
}

impl Unattached for Accepted {
    fn attach(self: Box<Self>) -> io::Result<Box<dyn Stream>> {
        self.stream.set_nonblocking(true)?;
        match configure(SockRef::from(&self.stream)) {
            // macOS refuses options on a connection that was reset. The first read reports that, as on Linux.
            Err(error) if error.kind() == ErrorKind::InvalidInput && self.stream.peer_addr().is_err() => {}
            configured => configured?,
        }
        Ok(Box::new(tokio::net::TcpStream::from_std(self.stream)?))
    }

    fn peer_address(&self) -> SocketAddr {
        canonical(self.peer)
    }

    fn local_address(&self) -> Option<SocketAddr> {
        self.stream.local_addr().ok().map(canonical)
    }

    fn descriptor(&self) -> Option<i32> {
        Some(self.stream.as_raw_fd())
    }
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;

    use rustix::io::Errno;

    use super::{OsNet, is_connection_error};
    use crate::Net as _;

    #[test]
    fn only_listener_errors_stop_accepting() {
        for errno in [Errno::CONNABORTED, Errno::PROTO, Errno::NETUNREACH, Errno::HOSTUNREACH, Errno::PERM] {
            assert!(is_connection_error(&errno.into()), "{errno}");
        }
        for errno in [Errno::MFILE, Errno::NFILE, Errno::NOBUFS, Errno::NOMEM, Errno::INVAL] {
            assert!(!is_connection_error(&errno.into()), "{errno}");
        }
    }

    #[tokio::test]
    async fn connection_knows_its_local_address() {
        let listener = OsNet.listen(SocketAddr::from(([0, 0, 0, 0], 0))).await.expect("a free port");
        // macOS has only one IPv4 loopback address.
        let host = if cfg!(target_os = "linux") { 7 } else { 1 };
        let address = SocketAddr::from(([127, 0, 0, host], listener.local_address().port()));
        let (stream, accepted) = tokio::join!(OsNet.connect(address), listener.accept());
        assert!(stream.is_ok());
        assert_eq!(accepted.expect("one has come").local_address(), Some(address));
    }
}
