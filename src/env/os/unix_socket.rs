//! Unix sockets, and the files that belong to them.
//!
//! Invariant: the only files that are removed are a socket that refuses connections, and the listener's own.

use std::io::{self, ErrorKind};
use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4};
use std::os::fd::AsRawFd as _;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};

use rustix::fs::{FileType, Mode, RawMode, Stat, chmod, fchmod, lstat, unlink};
use rustix::io::Errno;
use socket2::{Domain, SockAddr, Socket, Type};
use tokio::io::unix::AsyncFd;

use crate::os::net::{BACKLOG, next_connection};
use crate::path_error::path_error;
use crate::{BoxFuture, Listener, SocketFile, Stream, Unattached, UnixSocket};

const NO_ADDRESS: SocketAddr = SocketAddr::V4(SocketAddrV4::new(Ipv4Addr::UNSPECIFIED, 0));
/// The size of `sun_path`, without its terminator.
const MAX_PATH_BYTES: usize = if cfg!(target_os = "linux") { 107 } else { 103 };

/// See [`Net::listen_unix`](crate::Net::listen_unix).
pub(super) fn listen(path: &Path, mode: Option<u16>) -> io::Result<UnixSocket> {
    let mode = mode.map(|mode| Mode::from_raw_mode(mode as RawMode));
    let (file, listener) = bind(path, mode).map_err(|error| path_error("listen on", path, error))?;
    Ok(UnixSocket { file: Box::new(file), listener: Box::new(listener) })
}

#[expect(
    deprecated,
    reason = "its successor is an unsafe function; a UnixListener owns its descriptor until it is dropped"
)]
fn bind(path: &Path, mode: Option<Mode>) -> io::Result<(OwnFile, PathListener)> {
    if path.as_os_str().len() > MAX_PATH_BYTES {
        let why = format!("the path of a socket may have at most {MAX_PATH_BYTES} bytes");
        return Err(io::Error::new(ErrorKind::InvalidInput, why));
    }
    let address = SockAddr::unix(path)?;
    remove_stale(path, &address)?;
    let socket = new_socket()?;
    if let Some(mode) = mode {
        // Linux then creates the file with at most these permissions. macOS refuses the call.
        let _ = fchmod(&socket, mode);
    }
    socket.bind(&address)?;
    let file = OwnFile { path: path.to_owned(), created: lstat(path)? };
    // Connections are refused until `listen`. Changing the umask instead would affect the files of other threads.
    if let Some(mode) = mode {
        chmod(path, mode)?;
    }
    socket.listen(BACKLOG)?;
    Ok((file, PathListener { socket: AsyncFd::new(UnixListener::from(socket))?, path: path.to_owned() }))
}

pub(super) async fn connect(path: &Path) -> io::Result<Box<dyn Stream>> {
    let stream = tokio::net::UnixStream::connect(path).await;
    Ok(Box::new(stream.map_err(|error| path_error("connect to", path, error))?))
}

fn new_socket() -> io::Result<Socket> {
    let socket = Socket::new(Domain::UNIX, Type::STREAM, None)?;
    socket.set_nonblocking(true)?;
    Ok(socket)
}

/// Removes the socket that a killed server has left at `path`. Fails if anything else is there.
fn remove_stale(path: &Path, address: &SockAddr) -> io::Result<()> {
    let found = match lstat(path) {
        Err(Errno::NOENT) => return Ok(()),
        found => found?,
    };
    if FileType::from_raw_mode(found.st_mode) != FileType::Socket {
        return Err(io::Error::new(ErrorKind::AlreadyExists, "it exists and is not a socket"));
    }
    match new_socket()?.connect(address) {
        Err(error) if error.kind() == ErrorKind::ConnectionRefused => unlink(path).map_err(io::Error::from),
        // `WouldBlock` comes from a server whose backlog is full.
        Err(error) if error.kind() != ErrorKind::WouldBlock => Err(error),
        _ => Err(io::Error::new(ErrorKind::AddrInUse, "another server is listening on it")),
    }
}

struct OwnFile {
    path: PathBuf,
    created: Stat,
}

impl SocketFile for OwnFile {}

impl Drop for OwnFile {
    fn drop(&mut self) {
        let own = (self.created.st_dev, self.created.st_ino);
        if lstat(self.path.as_path()).is_ok_and(|found| (found.st_dev, found.st_ino) == own) {
            // The next start replaces a file that remains.
            let _ = unlink(self.path.as_path());
        }
    }
}

struct PathListener {
    socket: AsyncFd<UnixListener>,
    path: PathBuf,
}

impl Listener for PathListener {
    fn accept(&self) -> BoxFuture<'_, io::Result<Box<dyn Unattached>>> {
        Box::pin(async move {
            let accepted = next_connection(&self.socket, UnixListener::accept).await;
            let (stream, _) = accepted.map_err(|error| path_error("accept on", &self.path, error))?;
            Ok(Box::new(Accepted(stream)) as Box<dyn Unattached>)
        })
    }

    fn local_address(&self) -> SocketAddr {
        NO_ADDRESS
    }

    fn path(&self) -> Option<&Path> {
        Some(self.path.as_path())
    }
}

struct Accepted(UnixStream);

impl Unattached for Accepted {
    fn attach(self: Box<Self>) -> io::Result<Box<dyn Stream>> {
        self.0.set_nonblocking(true)?;
        Ok(Box::new(tokio::net::UnixStream::from_std(self.0)?))
    }

    fn peer_address(&self) -> SocketAddr {
        NO_ADDRESS
    }

    fn descriptor(&self) -> Option<i32> {
        Some(self.0.as_raw_fd())
    }
}
