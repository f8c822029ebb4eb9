//! The real disk, with positional I/O.
//!
//! Invariant: every error names the path and the attempted action, and keeps the kind of the kernel's error.
//!
//! Nothing is read through memory maps: a failed read would raise a signal, and they cannot be simulated.

#![expect(
    clippy::disallowed_types,
    clippy::disallowed_methods,
    reason = "this is the disk the rest of the crate is handed"
)]

use std::io::{self, ErrorKind};
use std::num::NonZeroU64;
use std::os::unix::fs::{DirBuilderExt as _, FileExt as _, MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::atomic::AtomicBool;

use rustix::fs::{FlockOperation, flock};

use crate::os::platform::native;
use crate::path_error::path_error;
use crate::syscall::{self, FsSpace, retry_interrupted};
use crate::{Advice, Disk, File, FileLock, OpenMode};

/// New files and directories are private to the node's user regardless of the umask, because they contain the cluster
/// secret and all data. Existing ones keep their mode.
const PRIVATE_FILE: u32 = 0o600;
const PRIVATE_DIR: u32 = 0o700;

/// The machine's filesystem.
#[derive(Clone, Copy, Debug)]
pub struct OsDisk;

impl Disk for OsDisk {
    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Box<dyn File>> {
        let mut options = std::fs::OpenOptions::new();
        match mode {
            OpenMode::Read => options.read(true),
            OpenMode::ReadWrite => options.read(true).write(true),
            OpenMode::CreateNew => options.read(true).write(true).create_new(true).mode(PRIVATE_FILE),
        };
        let file = options.open(path).map_err(|error| path_error("open", path, error))?;
        Ok(Box::new(OsFile { file, path: path.to_owned(), is_nowait_unsupported: AtomicBool::new(false) }))
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        let read = || -> io::Result<Vec<String>> {
            let mut names = Vec::new();
            for entry in std::fs::read_dir(dir)? {
                // A name that is not UTF-8 is not one of ours.
                names.extend(entry?.file_name().into_string());
            }
            names.sort_unstable();
            Ok(names)
        };
        retry_interrupted(read).map_err(|error| path_error("list", dir, error))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        retry_interrupted(|| native::rename(from, to)).map_err(|error| path_error("rename", from, error))
    }

    fn link(&self, from: &Path, to: &Path) -> io::Result<()> {
        retry_interrupted(|| std::fs::hard_link(from, to)).map_err(|error| path_error("link", from, error))
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        retry_interrupted(|| std::fs::remove_file(path)).map_err(|error| path_error("remove", path, error))
    }

    fn make_dir(&self, dir: &Path) -> io::Result<()> {
        let make = || std::fs::DirBuilder::new().recursive(true).mode(PRIVATE_DIR).create(dir);
        retry_interrupted(make).map_err(|error| path_error("create the directory", dir, error))
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        // The parent of a one-part relative path is the empty path, which names the current directory.
        let opened = if dir.as_os_str().is_empty() { Path::new(".") } else { dir };
        let sync = || std::fs::File::open(opened)?.sync_all();
        sync().map_err(|error| path_error("sync the directory", dir, error))
    }

    fn lock(&self, path: &Path) -> io::Result<Box<dyn FileLock>> {
        let mut options = std::fs::OpenOptions::new();
        let file = options.read(true).write(true).create(true).truncate(false).mode(PRIVATE_FILE).open(path);
        let file = file.map_err(|error| path_error("open", path, error))?;
        // `flock` belongs to the open file description, so a second guard in the same process is rejected too.
        let lock = || flock(&file, FlockOperation::NonBlockingLockExclusive).map_err(io::Error::from);
        retry_interrupted(lock).map_err(|error| path_error("lock", path, error))?;
        Ok(Box::new(OsLock { file }))
    }

    fn lock_to_read(&self, path: &Path) -> io::Result<Option<Box<dyn FileLock>>> {
        let file = match std::fs::File::open(path) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            opened => opened.map_err(|error| path_error("open", path, error))?,
        };
        // Shared, because NFS gives an exclusive lock only on files that are open for writing.
        let lock = || flock(&file, FlockOperation::NonBlockingLockShared).map_err(io::Error::from);
        retry_interrupted(lock).map_err(|error| path_error("lock", path, error))?;
        Ok(Some(Box::new(OsLock { file })))
    }

    fn remove_dir(&self, dir: &Path) -> io::Result<()> {
        retry_interrupted(|| std::fs::remove_dir(dir)).map_err(|error| path_error("remove the directory", dir, error))
    }

    fn resolve(&self, path: &Path) -> io::Result<PathBuf> {
        std::fs::canonicalize(path).map_err(|error| path_error("find", path, error))
    }

    fn is_open_to_all(&self, dir: &Path) -> io::Result<bool> {
        let found = std::fs::metadata(dir).map_err(|error| path_error("read the permissions of", dir, error))?;
        Ok(found.mode() & 0o002 != 0)
    }

    fn free_bytes(&self, dir: &Path) -> io::Result<u64> {
        space(dir).and_then(FsSpace::free_bytes).map_err(|error| path_error("get the free space of", dir, error))
    }

    fn size_bytes(&self, dir: &Path) -> io::Result<u64> {
        space(dir).map(FsSpace::size_bytes).map_err(|error| path_error("get the disk size of", dir, error))
    }
}

fn space(dir: &Path) -> io::Result<FsSpace> {
    let stat = retry_interrupted(|| Ok(rustix::fs::statvfs(dir)?))?;
    Ok(FsSpace { blocks: stat.f_blocks, available: stat.f_bavail, block_bytes: stat.f_frsize })
}

struct OsLock {
    file: std::fs::File,
}

impl FileLock for OsLock {}

impl Drop for OsLock {
    fn drop(&mut self) {
        // Closing alone would leave the lock with a child that another thread has just forked, until its `exec`.
        let _ = flock(&self.file, FlockOperation::Unlock);
    }
}

struct OsFile {
    file: std::fs::File,
    path: PathBuf,
    /// Whether the filesystem does not support non-blocking reads.
    is_nowait_unsupported: AtomicBool,
}

impl OsFile {
    fn failed(&self, action: &'static str, source: impl Into<io::Error>) -> io::Error {
        path_error(action, &self.path, source)
    }
}

impl File for OsFile {
    fn read_at(&self, bytes: &mut [u8], offset: u64) -> io::Result<()> {
        self.file.read_exact_at(bytes, offset).map_err(|error| self.failed("read", error))
    }

    fn read_if_cached(&self, bytes: &mut [u8], offset: u64) -> io::Result<bool> {
        Ok(syscall::read_if_cached(bytes, offset, &self.is_nowait_unsupported, |rest, at| {
            native::read_without_waiting(&self.file, rest, at)
        }))
    }

    fn is_cached(&self, offset: u64, bytes: usize) -> bool {
        native::is_cached(&self.file, offset, bytes)
    }

    fn read_uncached(&self, bytes: &mut [u8], offset: u64) -> io::Result<()> {
        if native::read_direct(&self.file, bytes, offset) { Ok(()) } else { self.read_at(bytes, offset) }
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.file.write_all_at(bytes, offset).map_err(|error| self.failed("write to", error))
    }

    fn reserve(&self, bytes: u64) -> io::Result<()> {
        if bytes == 0 {
            return Ok(());
        }
        let reserve = || native::preallocate(&self.file, bytes).map_err(io::Error::from);
        syscall::reserve(reserve).map_err(|error| self.failed("reserve space for", error))
    }

    fn truncate(&self, bytes: u64) -> io::Result<()> {
        self.file.set_len(bytes).map_err(|error| self.failed("truncate", error))
    }

    fn sync(&self) -> io::Result<()> {
        self.file.sync_data().map_err(|error| self.failed("sync", error))
    }

    fn write_back(&self, offset: u64, bytes: u64) -> io::Result<()> {
        let Some(bytes) = NonZeroU64::new(bytes) else { return Ok(()) };
        let write_back = || native::write_back(&self.file, offset, bytes);
        retry_interrupted(write_back).map_err(|error| self.failed("write back", error))
    }

    fn len(&self) -> io::Result<u64> {
        self.file.metadata().map(|data| data.len()).map_err(|error| self.failed("get the length of", error))
    }

    fn advise(&self, offset: u64, bytes: u64, advice: Advice) {
        if let Some(bytes) = NonZeroU64::new(bytes) {
            // Only a hint, so a failure costs nothing but speed.
            let _ = native::advise(&self.file, offset, bytes, advice);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::MetadataExt as _;

    use super::OsDisk;
    use crate::{Disk, OpenMode};

    #[test]
    fn new_files_and_directories_are_private() {
        let temp = tempfile::tempdir().unwrap();
        let (dir, file, lock) = (temp.path().join("a/b"), temp.path().join("a/file"), temp.path().join("a/lock"));
        OsDisk.make_dir(&dir).unwrap();
        OsDisk.open(&file, OpenMode::CreateNew).unwrap();
        drop(OsDisk.lock(&lock).unwrap());
        let mode = |path| std::fs::metadata(path).unwrap().mode() & 0o777;
        assert_eq!([mode(temp.path().join("a")), mode(dir)], [0o700; 2]);
        assert_eq!([mode(file), mode(lock)], [0o600; 2]);
    }
}
