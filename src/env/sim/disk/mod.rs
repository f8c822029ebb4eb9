//! A simulated disk that can lose power, fill up, fail and corrupt data on request.
//!
//! Clones share the disk. [`SimDisk::crash`] and [`SimDisk::kill`] return the disk as the next start finds it.
//! From then on every call on the old disk, its clones and its open files fails, as for a dead process.
//!
//! Invariant: only synced data and synced directory entries are certain to survive a crash. Everything else survives
//! independently, per file and with directory entries separate from data: nothing, everything, a prefix, a prefix with
//! a torn write, or arbitrary sectors.
//!
//! Invariant: the same seed and the same calls give the same disk.
//!
//! Permissions, symbolic links and timestamps are not modelled. Directory entries whose sync failed are retried by the
//! next sync.

use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};

use crate::path_error::path_error;
use crate::sim::dir_tree::normalize;
use crate::sim::disk_state::{DiskCall, DiskState, LockState};
use crate::sim::file::SimFile;
use crate::sim::operation::{Fault, Operation, OperationKind};
use crate::sim::power_loss::Survival;
use crate::sim::quirks::{Cached, Quirks};
use crate::sim::random::generator;
use crate::{Disk, File, FileLock, OpenMode, syscall};

/// A simulated disk, from one start to the next crash or kill. It starts with only the root directory.
#[derive(Clone)]
pub struct SimDisk {
    state: Arc<Mutex<DiskState>>,
}

impl SimDisk {
    /// An empty disk of unlimited size, whose cached reads succeed half of the time.
    #[must_use]
    pub fn new(seed: u64) -> Self {
        SimDisk::from(DiskState::new(generator(seed)))
    }

    fn from(state: DiskState) -> Self {
        SimDisk { state: Arc::new(Mutex::new(state)) }
    }

    fn state(&self) -> MutexGuard<'_, DiskState> {
        self.state.lock()
    }

    // ---- Fault injection ----

    /// Limits the total size of all files, including preallocated space; `None` lifts the limit.
    pub fn set_capacity(&self, bytes: Option<u64>) {
        self.state().capacity = bytes;
    }

    /// Sets a quota: limits the total size of all files without reducing the reported free space. `None` lifts it.
    pub fn set_quota(&self, bytes: Option<u64>) {
        self.state().quota = bytes;
    }

    /// Sets the behaviour of non-blocking reads.
    pub fn set_cached(&self, cached: Cached) {
        self.state().quirks.cached = cached;
    }

    /// Sets the kernel and filesystem behaviour to simulate.
    pub fn set_quirks(&self, quirks: Quirks) {
        self.state().quirks = quirks;
    }

    /// Runs the hook in the middle of every preallocation and sync, to simulate concurrent activity. It may use the
    /// disk; its own slow calls do not run it again.
    pub fn meanwhile(&self, hook: impl FnMut() + Send + 'static) {
        self.state().slow_call_hook = Some(Box::new(hook));
    }

    /// Simulates a transient device failure during writeback: some unsynced data is lost, although reads still see it.
    /// The next sync of each file fails, and the one after succeeds.
    pub fn fail_write_back(&self) {
        self.state().fail_write_back();
    }

    /// Evicts clean pages from the simulated page cache, so that reads see what is on the device.
    pub fn forget_clean(&self) {
        self.state().drop_clean_pages();
    }

    /// Loses power during change number `change`, counted from 0 like [`SimDisk::changes`]. That call and all later
    /// ones fail, and [`SimDisk::crash`] returns the surviving disk.
    pub fn crash_at(&self, change: u64) {
        self.state().crash_at = Some(change);
    }

    /// Fails call number `operation`, counted from 0 like [`SimDisk::operations`].
    pub fn fail_at(&self, operation: u64, fault: Fault) {
        self.state().fail_at = Some((operation, fault));
    }

    /// Fails every call for which `rule` returns a fault. The rule must not use the disk, and replaces any earlier
    /// rule.
    pub fn fail_where(&self, rule: impl FnMut(&Operation<'_>) -> Option<Fault> + Send + 'static) {
        self.state().rule = Some(Box::new(rule));
    }

    /// Cancels [`SimDisk::fail_at`], [`SimDisk::fail_where`] and [`SimDisk::meanwhile`].
    pub fn heal(&self) {
        let mut state = self.state();
        let ended = (state.fail_at.take(), state.rule.take(), state.slow_call_hook.take());
        drop(state);
        // Drop them outside the lock, because their captured values may use the disk.
        drop(ended);
    }

    /// Flips bit `bit` of a file, including its synced copy. Bit 8 is the lowest bit of the second byte.
    ///
    /// # Panics
    /// If there is no such file or bit.
    pub fn flip_bit(&self, path: &Path, bit: u64) {
        let mut state = self.state();
        let inode = state.tree.file(&normalize(path)).expect("the file to damage exists");
        state.inode(inode).flip_bit(bit);
    }

    /// Durably truncates a file to `bytes`, as a filesystem repair might.
    ///
    /// # Panics
    /// If there is no such file, or it is shorter.
    pub fn cut(&self, path: &Path, bytes: u64) {
        let mut state = self.state();
        let inode = state.tree.file(&normalize(path)).expect("the file to truncate exists");
        state.inode(inode).cut(bytes);
    }

    /// Durably removes a file or a whole directory tree, as if its disk were not mounted.
    ///
    /// # Panics
    /// If the path does not exist.
    pub fn lose(&self, path: &Path) {
        let mut state = self.state();
        assert!(state.tree.lose(&normalize(path)), "the path to lose exists");
        state.free_unreachable();
    }

    // ---- Inspection ----

    /// Number of calls since the last restart.
    #[must_use]
    pub fn operations(&self) -> u64 {
        self.state().operations()
    }

    /// Number of calls since the last restart that may have changed the disk. All crashes between two of them are
    /// equivalent.
    #[must_use]
    pub fn changes(&self) -> u64 {
        self.state().changes()
    }

    /// Bytes read from files since the last restart.
    #[must_use]
    pub fn read_bytes(&self) -> u64 {
        self.state().read_bytes
    }

    /// Whether power was lost, or the disk was crashed or killed.
    #[must_use]
    pub fn is_dead(&self) -> bool {
        !self.state().is_on()
    }

    /// Space used by files, including removed ones that are still open.
    #[must_use]
    pub fn used_bytes(&self) -> u64 {
        self.state().used_bytes()
    }

    /// Sorted paths of all files, relative to the root.
    #[must_use]
    pub fn files(&self) -> Vec<PathBuf> {
        self.state().tree.files().map(|(path, _)| path.to_owned()).collect()
    }

    // ---- Restarts ----

    /// Loses power, unless [`SimDisk::crash_at`] already has, and returns the disk that the next start finds. Limits
    /// are kept; counters, locks and pending faults are reset.
    ///
    /// # Panics
    /// If this disk was already crashed or killed.
    #[must_use]
    pub fn crash(&self) -> SimDisk {
        SimDisk::from(self.state().after_power_loss(None))
    }

    /// Like [`SimDisk::crash`], with the same outcome for all files and directory entries.
    ///
    /// # Panics
    /// If this disk was already crashed or killed.
    #[must_use]
    pub fn crash_with(&self, survival: Survival) -> SimDisk {
        SimDisk::from(self.state().after_power_loss(Some(survival)))
    }

    /// Simulates `kill -9`: the process ends but the machine does not, so all writes survive, synced or not.
    ///
    /// # Panics
    /// If this disk was already crashed or killed.
    #[must_use]
    pub fn kill(&self) -> SimDisk {
        SimDisk::from(self.state().after_kill())
    }

    /// Runs a path-based call with fault injection.
    fn call<T>(
        &self,
        (kind, path, action): (OperationKind, &Path, &'static str),
        mut effect: impl FnMut(&mut DiskState) -> io::Result<T>,
    ) -> io::Result<T> {
        let result =
            syscall::retry_interrupted(|| self.state().change(DiskCall { kind, path }, &mut effect, |_, _| {}));
        result.map_err(|source| path_error(action, path, source))
    }
}

impl Disk for SimDisk {
    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Box<dyn File>> {
        let kind = if mode == OpenMode::CreateNew { OperationKind::Create } else { OperationKind::Open };
        let opened = self.call((kind, path, "open"), |state| {
            let inode = match mode {
                OpenMode::CreateNew => state.create(&normalize(path))?,
                OpenMode::Read | OpenMode::ReadWrite => state.tree.file(&normalize(path))?,
            };
            Ok((inode, state.open_handle(inode)))
        })?;
        Ok(Box::new(SimFile::new(Arc::clone(&self.state), path.to_owned(), mode, opened)))
    }

    fn list(&self, path: &Path) -> io::Result<Vec<String>> {
        self.call((OperationKind::List, path, "list"), |state| state.tree.list(&normalize(path)))
    }

    fn rename(&self, path: &Path, to: &Path) -> io::Result<()> {
        self.call((OperationKind::Rename, path, "rename"), |state| {
            state.tree.rename(&normalize(path), &normalize(to))?;
            state.free_unreachable();
            Ok(())
        })
    }

    fn link(&self, path: &Path, to: &Path) -> io::Result<()> {
        self.call((OperationKind::Link, path, "link"), |state| {
            let inode = state.tree.file(&normalize(path))?;
            state.tree.add_file(&normalize(to), inode)
        })
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        self.call((OperationKind::Remove, path, "remove"), |state| state.tree.remove(&normalize(path)))
    }

    fn make_dir(&self, path: &Path) -> io::Result<()> {
        let make = |state: &mut DiskState| state.tree.add_directories(&normalize(path));
        self.call((OperationKind::MakeDir, path, "create the directory"), make)
    }

    fn sync_dir(&self, path: &Path) -> io::Result<()> {
        self.call((OperationKind::SyncDir, path, "sync the directory"), |state| {
            state.tree.sync(&normalize(path))?;
            state.free_unreachable();
            Ok(())
        })
    }

    fn lock(&self, path: &Path) -> io::Result<Box<dyn FileLock>> {
        let name = normalize(path);
        self.call((OperationKind::Lock, path, "lock"), |state| {
            match state.tree.file(&name) {
                Err(error) if error.kind() == ErrorKind::NotFound => state.create(&name)?,
                other => other?,
            };
            if state.locked.contains_key(&name) {
                return Err(ErrorKind::WouldBlock.into());
            }
            state.locked.insert(name.clone(), LockState::Exclusive);
            Ok(())
        })?;
        Ok(Box::new(SimLock { state: Arc::clone(&self.state), path: name }))
    }

    fn lock_to_read(&self, path: &Path) -> io::Result<Option<Box<dyn FileLock>>> {
        let name = normalize(path);
        let is_there = self.call((OperationKind::Open, path, "lock"), |state| {
            match state.tree.file(&name) {
                Err(error) if error.kind() == ErrorKind::NotFound => return Ok(false),
                other => other?,
            };
            match state.locked.entry(name.clone()).or_insert(LockState::Shared(0)) {
                LockState::Exclusive => Err(ErrorKind::WouldBlock.into()),
                LockState::Shared(count) => {
                    *count += 1;
                    Ok(true)
                }
            }
        })?;
        let held = || -> Box<dyn FileLock> { Box::new(SimLock { state: Arc::clone(&self.state), path: name }) };
        Ok(is_there.then(held))
    }

    fn remove_dir(&self, path: &Path) -> io::Result<()> {
        let remove = |state: &mut DiskState| state.tree.remove_directory(&normalize(path));
        self.call((OperationKind::Remove, path, "remove the directory"), remove)
    }

    fn resolve(&self, path: &Path) -> io::Result<PathBuf> {
        self.call((OperationKind::List, path, "find"), |state| {
            let name = normalize(path);
            state.tree.directory(&name).or_else(|_| state.tree.file(&name).map(|_| ()))?;
            Ok(name)
        })
    }

    fn is_open_to_all(&self, _dir: &Path) -> io::Result<bool> {
        Ok(false)
    }

    fn free_bytes(&self, path: &Path) -> io::Result<u64> {
        self.call((OperationKind::FreeBytes, path, "get the free space of"), |state| state.space().free_bytes())
    }

    fn size_bytes(&self, path: &Path) -> io::Result<u64> {
        let ask = "get the disk size of";
        self.call((OperationKind::FreeBytes, path, ask), |state| Ok(state.space().size_bytes()))
    }
}

struct SimLock {
    state: Arc<Mutex<DiskState>>,
    path: PathBuf,
}

impl FileLock for SimLock {}

impl Drop for SimLock {
    fn drop(&mut self) {
        let mut state = self.state.lock();
        match state.locked.get_mut(&self.path) {
            Some(LockState::Shared(count)) if *count > 1 => *count -= 1,
            _ => drop(state.locked.remove(&self.path)),
        }
    }
}

#[cfg(test)]
mod tests;
