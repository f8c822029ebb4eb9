//! Describes calls on a simulated disk and the faults that a test can inject into them.

use std::io;
use std::path::Path;

use rustix::io::Errno;

/// The kind of a disk call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OperationKind {
    /// Opening a file that exists.
    Open,
    /// Creating a file.
    Create,
    /// Listing a directory.
    List,
    /// Renaming; the path is the old name.
    Rename,
    /// Creating a hard link; the path is the existing name.
    Link,
    /// Removing a file.
    Remove,
    /// Creating a directory.
    MakeDir,
    /// Syncing a directory.
    SyncDir,
    /// Taking a file lock.
    Lock,
    /// Querying free space.
    FreeBytes,
    /// Reading.
    Read,
    /// A non-blocking read.
    ReadIfCached,
    /// Writing, or writing a range back.
    Write,
    /// Preallocating space.
    Reserve,
    /// Setting the length.
    Truncate,
    /// Making data durable.
    Sync,
    /// Querying the length.
    Length,
}

impl OperationKind {
    /// Whether the call can change the disk, which makes it a crash point worth testing.
    #[must_use]
    pub fn is_change(self) -> bool {
        !matches!(
            self,
            OperationKind::Open
                | OperationKind::List
                | OperationKind::FreeBytes
                | OperationKind::Read
                | OperationKind::ReadIfCached
                | OperationKind::Length
        )
    }
}

/// One disk call.
#[derive(Clone, Copy, Debug)]
pub struct Operation<'a> {
    /// Number of earlier calls since the last restart.
    pub index: u64,
    /// The kind of call.
    pub kind: OperationKind,
    /// The path, relative to the root.
    pub path: &'a Path,
}

/// An injected failure of a disk call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// EIO: the device failed. A write may be partly done. A failed sync loses some of the data, and a later sync
    /// succeeds without restoring it.
    Io,
    /// ENOSPC: the disk is full. A write or preallocation may be partly done.
    Full,
    /// EDQUOT: the user's quota is exceeded.
    Quota,
    /// EOPNOTSUPP: the filesystem does not support the call.
    Unsupported,
    /// EINTR: a signal arrived. The call may be partly done, and is retried.
    Interrupted,
}

impl Fault {
    /// The corresponding operating system error.
    pub(crate) fn error(self) -> io::Error {
        let errno = match self {
            Fault::Io => Errno::IO,
            Fault::Full => Errno::NOSPC,
            Fault::Quota => Errno::DQUOT,
            Fault::Unsupported => Errno::OPNOTSUPP,
            Fault::Interrupted => Errno::INTR,
        };
        errno.into()
    }
}

/// Decides for each call whether and how it fails.
pub(crate) type FaultRule = Box<dyn FnMut(&Operation<'_>) -> Option<Fault> + Send>;
