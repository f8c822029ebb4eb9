//! The real machine: implementations of the environment traits on the operating system.
//!
//! It is measured on Linux. All unsafe code, and every call that differs on macOS, is in `platform`. Where a system or
//! a filesystem does not support a feature, a slower method with the same guarantee is used.

mod child;
mod clock;
mod disk;
mod memory_limit;
mod net;
mod permissions;
mod platform;
mod pool;
mod process;
mod random;
mod reactors;
mod unix_socket;

use std::sync::Arc;
use std::time::Duration;

use crate::Env;

pub use child::{Child, end_with_parent, reexec};
pub use clock::OsClock;
pub use disk::OsDisk;
pub use memory_limit::{MemoryLimit, memory_limit};
pub use net::OsNet;
pub use permissions::{is_special_file, keep_new_files_private, others_can_read};
pub use pool::OsPool;
pub use process::{Usage, cores, raise_open_files, refuse_huge_pages, system_name, usage};
pub use random::OsRandom;
pub use reactors::OsReactors;

// For the binary's allocator.
#[doc(hidden)]
pub use {platform::remap, pool::repeat_in_background};

// Released names of renamed items.
#[doc(hidden)]
pub use child::reexec as begin_anew;

/// The size of the blocking pool and its queue.
#[derive(Clone, Copy, Debug)]
pub struct Options {
    /// Number of threads for reads from disk.
    pub pool_threads: usize,
    /// Capacity of their job queue.
    pub pool_queue: usize,
}

impl Options {
    /// Six threads, which is enough to fill a device's queue with small reads and few enough for two cores. The queue
    /// has room for one job each from a thousand connections.
    #[must_use]
    pub fn new() -> Self {
        Options { pool_threads: 6, pool_queue: 1024 }
    }
}

impl Default for Options {
    fn default() -> Self {
        Options::new()
    }
}

/// The real machine as an [`Env`]. Starts the pool's threads.
#[must_use]
pub fn env(options: &Options) -> Env {
    Env {
        clock: Arc::new(OsClock::new()),
        random: Arc::new(OsRandom),
        disk: Arc::new(OsDisk),
        net: Arc::new(OsNet),
        pool: Arc::new(OsPool::new(options.pool_threads, options.pool_queue)),
    }
}

/// Like [`OsReactors::with_threads`]; `_nap` is ignored.
#[deprecated(note = "use `OsReactors::with_threads`")]
#[must_use]
pub fn reactors(count: usize, _nap: Duration) -> OsReactors {
    OsReactors::with_threads(count)
}
