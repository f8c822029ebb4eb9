//! Traits for everything that a node needs from its machine: clock, randomness, disk, network, threads and reactors.
//!
//! All other code uses these traits, so a test can supply a disk that loses power, a clock that jumps or a network that
//! splits. [`os`] implements them on the real machine, and [`sim`] as a deterministic simulation with fault
//! injection.
//!
//! Invariant: no other module uses `std::fs`, sockets, `std::time`, `rand` or threads (enforced by `.clippy.toml`).
//! Timers come from tokio, whose time a simulation can pause; wall time comes from [`Clock`].

#[cfg(test)]
mod conformance;
mod path_error;
mod priority;
pub mod sim;
mod syscall;
mod urgent;

// Deprecated name of the released API.
#[doc(hidden)]
pub use sim as memory;

pub mod os;
pub mod tls;
pub mod worker;

pub use urgent::spawn_urgent;

use std::future::{Future, poll_fn};
use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite};

/// A boxed future that can move between threads.
pub type BoxFuture<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

/// A boxed future that stays on the reactor that created it.
pub type LocalFuture = Pin<Box<dyn Future<Output = ()>>>;

/// The machine services that a node uses, supplied by the composition root.
#[derive(Clone)]
pub struct Env {
    /// Wall and monotonic time.
    pub clock: Arc<dyn Clock>,
    /// Random bytes.
    pub random: Arc<dyn Random>,
    /// Files.
    pub disk: Arc<dyn Disk>,
    /// Sockets.
    pub net: Arc<dyn Net>,
    /// Threads for blocking work.
    pub pool: Arc<dyn Pool>,
}

/// A wall clock and a monotonic clock.
pub trait Clock: Send + Sync {
    /// Milliseconds since the Unix epoch; may jump when the machine's clock is set.
    fn wall_ms(&self) -> u64;
    /// The same in microseconds, as far as the clock has them.
    fn wall_us(&self) -> u64 {
        self.wall_ms().saturating_mul(1000)
    }
    /// Time since an arbitrary moment in this process; never goes backwards.
    fn monotonic(&self) -> Duration;
    /// How long the machine has been suspended since an arbitrary moment in this process, to within a second or two.
    /// [`Clock::monotonic`] excludes this time.
    fn asleep(&self) -> Duration {
        Duration::ZERO
    }
    /// An id of the machine's current boot, or zero if unknown. Unsynced writes of an earlier process survive only if
    /// the id is unchanged.
    fn boot(&self) -> u64 {
        0
    }
    /// Blocks the calling thread, which must be a job's own. Returns `false` at once if nothing else could run meanwhile, as
    /// in a simulation.
    fn block_for(&self, _length: Duration) -> bool {
        false
    }
}

/// A source of random bytes.
pub trait Random: Send + Sync {
    /// Fills `bytes`.
    fn fill(&self, bytes: &mut [u8]);

    /// A random number below 2^64.
    fn next_u64(&self) -> u64 {
        let mut bytes = [0; 8];
        self.fill(&mut bytes);
        u64::from_le_bytes(bytes)
    }
}

/// How a file is opened.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OpenMode {
    /// An existing file, for reading.
    Read,
    /// An existing file, for reading and writing.
    ReadWrite,
    /// A new file, for reading and writing; it must not exist yet. Its directory entry is durable after
    /// [`Disk::sync_dir`].
    CreateNew,
}

/// A filesystem. The creation or removal of a directory entry is durable only after [`Disk::sync_dir`] of its
/// directory.
pub trait Disk: Send + Sync {
    /// Opens or creates a file.
    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Box<dyn File>>;
    /// Names of the entries of a directory, sorted.
    fn list(&self, dir: &Path) -> io::Result<Vec<String>>;
    /// Renames a file, atomically replacing any file at `to`.
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;
    /// Creates a hard link at `to`, which must not exist yet.
    ///
    /// # Errors
    /// `CrossesDevices` if the paths are on different filesystems; `Unsupported` or `PermissionDenied` if hard links
    /// are unavailable. The caller then has to copy the file.
    fn link(&self, from: &Path, to: &Path) -> io::Result<()>;
    /// Removes a file.
    fn remove(&self, path: &Path) -> io::Result<()>;
    /// Creates a directory and its parents; no error if it exists.
    fn make_dir(&self, dir: &Path) -> io::Result<()>;
    /// Makes the entries of `dir` durable.
    fn sync_dir(&self, dir: &Path) -> io::Result<()>;
    /// Takes an exclusive lock on the file `path`, creating it if needed. The lock lasts until the guard is dropped or
    /// the process ends.
    ///
    /// # Errors
    /// `WouldBlock` if another process, or another guard in this one, holds a lock on it.
    fn lock(&self, path: &Path) -> io::Result<Box<dyn FileLock>>;
    /// Takes a shared lock on the file `path`, which excludes [`lock`](Disk::lock) until the guard is dropped. Creates
    /// nothing: returns `None` if the file does not exist, which means that nobody has locked it.
    ///
    /// # Errors
    /// `WouldBlock` if the file is locked exclusively.
    fn lock_to_read(&self, path: &Path) -> io::Result<Option<Box<dyn FileLock>>>;
    /// Removes an empty directory.
    fn remove_dir(&self, dir: &Path) -> io::Result<()>;
    /// The canonical path of an existing file or directory.
    fn resolve(&self, path: &Path) -> io::Result<PathBuf>;
    /// Whether the directory is world-writable.
    fn is_open_to_all(&self, dir: &Path) -> io::Result<bool>;
    /// Bytes available to an unprivileged user on the filesystem of `dir`, as it reports them. A quota may allow less.
    ///
    /// # Errors
    /// `Unsupported` if the filesystem does not report free space.
    fn free_bytes(&self, dir: &Path) -> io::Result<u64>;
    /// Size of the filesystem of `dir` in bytes; zero if it is not reported.
    fn size_bytes(&self, dir: &Path) -> io::Result<u64>;
}

/// A guard that holds a file lock until it is dropped.
pub trait FileLock: Send + Sync {}

/// An access pattern hint for a range of a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Advice {
    /// The range will be read soon.
    WillNeed,
    /// The range will not be read again.
    DontNeed,
}

/// An open file. All I/O is positional, so threads can share a file.
pub trait File: Send + Sync {
    /// Fills `bytes` from `offset`. Returns `UnexpectedEof` if the file is too short.
    fn read_at(&self, bytes: &mut [u8], offset: u64) -> io::Result<()>;
    /// Fills `bytes` if that does not wait for a device. Returns `false`, leaving `bytes` unspecified, if it might
    /// wait, or if the file is too short or unreadable; a blocking read reports those errors.
    fn read_if_cached(&self, bytes: &mut [u8], offset: u64) -> io::Result<bool>;
    /// Whether the page cache is known to have the whole range. Unlike [`File::read_if_cached`], it starts no read.
    fn is_cached(&self, _offset: u64, _bytes: usize) -> bool {
        false
    }
    /// Like [`File::read_at`], but reads only that range from the device, and neither adds pages to the page cache nor drops
    /// any. Where the system cannot do that, it is an ordinary read.
    fn read_uncached(&self, bytes: &mut [u8], offset: u64) -> io::Result<()> {
        self.read_at(bytes, offset)
    }
    /// Writes all of `bytes` at `offset`, extending the file where needed.
    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()>;
    /// Preallocates the file up to `bytes`, so that later writes below that cannot run out of space. The file grows to
    /// that length and reads as zeros. May take long; concurrent writes are safe, because it never shrinks the file.
    ///
    /// # Errors
    /// `Unsupported`, with nothing changed, if the filesystem cannot preallocate; only written blocks have space there.
    /// After any other error, part of the space may be allocated and the length may have grown.
    fn reserve(&self, bytes: u64) -> io::Result<()>;
    /// Truncates or extends the file to `bytes`.
    fn truncate(&self, bytes: u64) -> io::Result<()>;
    /// Makes data and length durable (`fdatasync`, or `F_FULLFSYNC` on macOS).
    fn sync(&self) -> io::Result<()>;
    /// Writes a range to the device and waits for that, so that a later [`File::sync`] has less to do. It promises no
    /// durability.
    ///
    /// # Errors
    /// As [`File::sync`], which does not report the same error again.
    fn write_back(&self, _offset: u64, _bytes: u64) -> io::Result<()> {
        self.sync()
    }
    /// Length in bytes.
    fn len(&self) -> io::Result<u64>;
    /// Whether the file has no bytes.
    fn is_empty(&self) -> io::Result<bool> {
        Ok(self.len()? == 0)
    }
    /// Gives the kernel an access pattern hint.
    fn advise(&self, offset: u64, bytes: u64, advice: Advice);
}

/// A byte stream of one connection, registered with the reactor that attached it. It may buffer, so writers must flush.
pub trait Stream: AsyncRead + AsyncWrite + Unpin + Send {}

impl<T: AsyncRead + AsyncWrite + Unpin + Send> Stream for T {}

/// An accepted connection that is not registered with any reactor yet.
pub trait Unattached: Send {
    /// Registers the connection with the runtime of the calling task.
    fn attach(self: Box<Self>) -> io::Result<Box<dyn Stream>>;
    /// The remote address.
    fn peer_address(&self) -> SocketAddr;
    /// The local address that the peer connected to, even if the listener is bound to all addresses. `None` if the
    /// network knows only the listening address.
    fn local_address(&self) -> Option<SocketAddr> {
        None
    }
    /// The file descriptor of the socket, if it has one.
    fn descriptor(&self) -> Option<i32> {
        None
    }
}

/// A listening socket.
pub trait Listener: Send + Sync {
    /// Waits for the next connection.
    fn accept(&self) -> BoxFuture<'_, io::Result<Box<dyn Unattached>>>;
    /// The address that was bound, with the port that the machine chose if 0 was asked for.
    fn local_address(&self) -> SocketAddr;
    /// The path of a Unix socket. Its address, and that of its connections, is `0.0.0.0:0`.
    fn path(&self) -> Option<&Path> {
        None
    }
}

/// A guard that removes the file of a Unix socket when it is dropped, unless another file has taken its place. Drop it
/// before the listener.
pub trait SocketFile: Send + Sync {}

/// A listening Unix socket.
pub struct UnixSocket {
    /// Its file.
    pub file: Box<dyn SocketFile>,
    /// Its listener.
    pub listener: Box<dyn Listener>,
}

/// Sockets.
pub trait Net: Send + Sync {
    /// Binds `address` (port 0 for any free port) and listens. Must be called on the runtime that will accept.
    fn listen(&self, address: SocketAddr) -> BoxFuture<'_, io::Result<Box<dyn Listener>>>;
    /// Listens on a new Unix socket at `path`, in place of one that nobody listens on. No client can connect before the
    /// file has the permissions `mode`; with `None`, the umask decides. Must be called on the runtime that will accept.
    ///
    /// # Errors
    /// `AddrInUse` if a server listens there, `AlreadyExists` for another kind of file, `InvalidInput` if the path is too
    /// long, and `Unsupported` if the network has no Unix sockets.
    fn listen_unix(&self, _path: &Path, _mode: Option<u16>) -> io::Result<UnixSocket> {
        Err(io::ErrorKind::Unsupported.into())
    }
    /// Connects to `address`.
    fn connect(&self, address: SocketAddr) -> BoxFuture<'_, io::Result<Box<dyn Stream>>>;
    /// Resolves `HOST:PORT` to at least one address. A network without name resolution accepts only literal addresses.
    fn resolve<'a>(&'a self, host_port: &'a str) -> BoxFuture<'a, io::Result<Vec<SocketAddr>>> {
        let address = host_port.parse().map(|address| vec![address]);
        Box::pin(async move { address.map_err(|_| io::ErrorKind::AddrNotAvailable.into()) })
    }
}

/// When a background task wants its next step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// Run the next step soon.
    Again,
    /// Run the next step after this delay, or when woken.
    After(Duration),
    /// Run the next step when woken.
    Idle,
    /// The task is finished.
    Done,
}

/// A cheap handle to a background task, usable from any thread.
pub trait Wake: Send + Sync {
    /// Makes an idle task run its next step soon. A wake during a step causes one more step.
    fn wake(&self);
    /// Waits until the task has returned [`Step::Done`]. It does not ask the task to stop.
    ///
    /// # Panics
    /// If the task panicked, or (in simulation) if it is idle and nothing will wake it.
    fn join(&self);
    /// Whether the task has a thread of its own that is not the caller's, so that the caller may block until it has
    /// done something. In a simulation it has none.
    fn is_other_thread(&self) -> bool {
        false
    }
}

/// The scheduling priority of a background thread.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Priority {
    /// Normal priority, for work that clients wait for.
    Normal,
    /// Low priority, for work that yields the CPU to all other threads, and takes turns at the disk.
    Low,
}

/// A pool rejected a job because its queue is full.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("the queue of the read pool is full")]
pub struct PoolFull;

/// Threads for blocking work.
pub trait Pool: Send + Sync {
    /// Runs `job` once on one of the pool's threads.
    ///
    /// # Errors
    /// [`PoolFull`] if the bounded queue has no room; the job is dropped.
    fn run(&self, job: Box<dyn FnOnce() + Send>) -> Result<(), PoolFull>;
    /// Calls `step` repeatedly on a dedicated thread until it returns [`Step::Done`]. In simulation, the seed schedules
    /// it instead.
    fn drive(&self, name: &'static str, priority: Priority, step: Box<dyn FnMut() -> Step + Send>) -> Arc<dyn Wake>;
    /// Like [`Pool::drive`], at normal priority while `is_awaited` and at low priority otherwise.
    fn drive_boosted(
        &self,
        name: &'static str,
        _is_awaited: Box<dyn Fn() -> bool + Send + Sync>,
        step: Box<dyn FnMut() -> Step + Send>,
    ) -> Arc<dyn Wake> {
        self.drive(name, Priority::Low, step)
    }
    /// Runs a long `job` once on a dedicated thread.
    ///
    /// # Errors
    /// [`PoolFull`] if no thread can be started; the job is dropped.
    fn run_apart(&self, name: &'static str, priority: Priority, job: Box<dyn FnOnce() + Send>) -> Result<(), PoolFull> {
        self.drive(name, priority, once(job));
        Ok(())
    }
    /// Waits until every background task has returned [`Step::Done`] and all queued jobs have run.
    fn join(&self);
}

/// Wraps `job` as a task with a single step.
fn once(job: Box<dyn FnOnce() + Send>) -> Box<dyn FnMut() -> Step + Send> {
    let mut job = Some(job);
    Box::new(move || {
        if let Some(job) = job.take() {
            job();
        }
        Step::Done
    })
}

/// Builds a reactor's main future, on that reactor's thread.
pub type MakeReactor = Box<dyn FnOnce() -> LocalFuture + Send>;

/// The CPU time that this process has used since it started, and its CPU limit.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Effort {
    /// CPU time of the whole process.
    pub process: Duration,
    /// CPU time of each reactor.
    pub reactors: Vec<Duration>,
    /// Number of cores available; may be fractional in a container.
    pub cores: f64,
}

/// Single-threaded runtimes that serve connections.
pub trait Reactors: Send + Sync {
    /// Number of reactors.
    fn count(&self) -> usize;
    /// Starts reactor `index` with the future that `make` builds. The reactor ends when that future does.
    fn run(&self, index: usize, make: MakeReactor);
    /// Has no effect.
    #[deprecated(note = "reactors no longer sleep to gather requests")]
    fn expect_more(&self, _index: usize) {}
    /// Waits until every started reactor has ended.
    fn join(&self);
    /// The CPU usage of the reactors and the process; `None` if it is not measured. Takes about 100 microseconds.
    fn effort(&self) -> Option<Effort> {
        None
    }
}

/// Yields to the tasks that are already ready. `yield_now` would poll for new requests first, which costs a system call
/// and lengthens the wait.
pub async fn yield_to_ready() {
    let mut has_yielded = false;
    poll_fn(|context| {
        if std::mem::replace(&mut has_yielded, true) {
            return Poll::Ready(());
        }
        context.waker().wake_by_ref();
        Poll::Pending
    })
    .await;
}
