//! The state shared by a simulated disk and its open files: directory tree, file contents, locks and pending faults.
//!
//! Invariant: every call is admitted here first. Which calls fail or lose power, and how, depends only on the seed and
//! the order of calls.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};

use rand::RngExt as _;
use rustix::io::Errno;

use crate::sim::dir_tree::{DirTree, normalize};
use crate::sim::inode::Inode;
use crate::sim::operation::{Fault, FaultRule, Operation, OperationKind};
use crate::sim::power_loss::Survival;
use crate::sim::quirks::{Cached, Quirks};
use crate::sim::random::Generator;
use crate::syscall::FsSpace;

/// The lock on a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LockState {
    Exclusive,
    /// This many shared locks.
    Shared(usize),
}

/// The power state of a disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Power {
    On,
    /// Power is lost; the disk can be restarted.
    Lost,
    /// The disk was restarted, and its contents moved to the new instance.
    Restarted,
}

/// What happens to an admitted call.
enum CallOutcome {
    Proceed,
    Fail(Fault),
    /// Power is lost during the call.
    LosePower,
}

/// The free space reported when there is no limit.
const UNLIMITED_BYTES: u64 = 1 << 40;

/// Maximum file size, so that a stray offset cannot exhaust the test's memory.
const FILE_LIMIT: u64 = 1 << 32;

/// A call's kind and its path as the caller wrote it.
#[derive(Clone, Copy)]
pub(crate) struct DiskCall<'a> {
    pub(crate) kind: OperationKind,
    pub(crate) path: &'a Path,
}

/// A hook that simulates concurrent activity during a slow call.
pub(crate) type SlowCallHook = Box<dyn FnMut() + Send>;

pub(crate) struct DiskState {
    generator: Generator,
    power: Power,
    operations: u64,
    changes: u64,
    next_inode: u64,
    pub(crate) read_bytes: u64,
    pub(crate) crash_at: Option<u64>,
    pub(crate) fail_at: Option<(u64, Fault)>,
    pub(crate) rule: Option<FaultRule>,
    pub(crate) slow_call_hook: Option<SlowCallHook>,
    pub(crate) capacity: Option<u64>,
    pub(crate) quota: Option<u64>,
    pub(crate) quirks: Quirks,
    pub(crate) tree: DirTree,
    pub(crate) locked: BTreeMap<PathBuf, LockState>,
    inodes: BTreeMap<u64, Inode>,
}

impl DiskState {
    pub(crate) fn new(generator: Generator) -> Self {
        DiskState {
            generator,
            power: Power::On,
            operations: 0,
            changes: 0,
            next_inode: 0,
            read_bytes: 0,
            crash_at: None,
            fail_at: None,
            rule: None,
            slow_call_hook: None,
            capacity: None,
            quota: None,
            quirks: Quirks::NONE,
            tree: DirTree::default(),
            locked: BTreeMap::new(),
            inodes: BTreeMap::new(),
        }
    }

    pub(crate) fn operations(&self) -> u64 {
        self.operations
    }

    pub(crate) fn changes(&self) -> u64 {
        self.changes
    }

    pub(crate) fn is_on(&self) -> bool {
        self.power == Power::On
    }

    // ---- Calls ----

    /// A call that changes nothing.
    pub(crate) fn query<T>(
        &mut self,
        call: DiskCall<'_>,
        answer: impl FnOnce(&mut DiskState) -> io::Result<T>,
    ) -> io::Result<T> {
        self.change(call, answer, |_, _| {})
    }

    /// Runs a call that takes effect at once and becomes durable when synced. `fail` is the partial effect of a failing
    /// call.
    pub(crate) fn change<T>(
        &mut self,
        call: DiskCall<'_>,
        effect: impl FnOnce(&mut DiskState) -> io::Result<T>,
        fail: impl FnOnce(&mut DiskState, Fault),
    ) -> io::Result<T> {
        match self.admit(call.kind, call.path)? {
            CallOutcome::Proceed => effect(self),
            CallOutcome::Fail(fault) => {
                fail(self, fault);
                Err(fault.error())
            }
            CallOutcome::LosePower => {
                // An interrupted sync guarantees nothing. Any other call may or may not have reached the device.
                if !matches!(call.kind, OperationKind::Sync | OperationKind::SyncDir) {
                    let _ = effect(self);
                }
                self.power = Power::Lost;
                Err(no_power())
            }
        }
    }

    fn admit(&mut self, kind: OperationKind, path: &Path) -> io::Result<CallOutcome> {
        if !self.is_on() {
            return Err(no_power());
        }
        let index = self.operations;
        self.operations += 1;
        if kind.is_change() {
            self.changes += 1;
            if self.crash_at == Some(self.changes - 1) {
                return Ok(CallOutcome::LosePower);
            }
        }
        let chosen = self.fail_at.filter(|(at, _)| *at == index).map(|(_, fault)| fault);
        let ruled = self.rule.as_mut().and_then(|rule| rule(&Operation { index, kind, path: &normalize(path) }));
        let usual = (kind == OperationKind::Reserve && !self.quirks.reserves).then_some(Fault::Unsupported);
        Ok(chosen.or(ruled).or(usual).map_or(CallOutcome::Proceed, CallOutcome::Fail))
    }

    // ---- Files ----

    pub(crate) fn create(&mut self, path: &Path) -> io::Result<u64> {
        self.tree.add_file(path, self.next_inode)?;
        self.next_inode += 1;
        self.inodes.insert(self.next_inode - 1, Inode::default());
        Ok(self.next_inode - 1)
    }

    /// Counts a new handle, which keeps the file alive without a name. Returns the number of earlier failures that the
    /// handle will not see.
    pub(crate) fn open_handle(&mut self, inode: u64) -> u64 {
        let file = self.inode(inode);
        file.handles += 1;
        file.reported_errors()
    }

    /// Number of changes to the file; zero if it no longer exists.
    pub(crate) fn changes_of(&self, inode: u64) -> u64 {
        self.inodes.get(&inode).map_or(0, Inode::changes)
    }

    pub(crate) fn release(&mut self, inode: u64) {
        // After a restart the file has moved to the new disk, without its handles.
        if let Some(file) = self.inodes.get_mut(&inode) {
            file.handles -= 1;
            self.free_unreachable();
        }
    }

    pub(crate) fn free_unreachable(&mut self) {
        let reachable = self.tree.reachable();
        self.inodes.retain(|inode, file| file.handles > 0 || reachable.contains(inode));
    }

    /// # Panics
    /// If the inode does not exist; a name or a handle always keeps it alive.
    pub(crate) fn inode(&mut self, inode: u64) -> &mut Inode {
        self.inodes.get_mut(&inode).expect("a name or a handle keeps the file")
    }

    pub(crate) fn used_bytes(&self) -> u64 {
        let named: BTreeSet<u64> = self.tree.files().map(|(_, inode)| inode).collect();
        let taking = self.inodes.iter().filter(|(inode, file)| file.handles > 0 || named.contains(inode));
        taking.map(|(_, file)| file.reserved()).sum()
    }

    /// The result of `statvfs`, which ignores quotas.
    pub(crate) fn space(&self) -> FsSpace {
        let free = self.capacity.map_or(UNLIMITED_BYTES, |capacity| capacity.saturating_sub(self.used_bytes()));
        let blocks = if self.quirks.tells_free { self.capacity.unwrap_or(UNLIMITED_BYTES).max(1) } else { 0 };
        FsSpace { blocks, available: if self.quirks.tells_free { free } else { 0 }, block_bytes: 1 }
    }

    /// The bytes that can still be written, and the fault for exceeding them.
    fn room(&self) -> (u64, Fault) {
        let left = |limit: Option<u64>| limit.map_or(UNLIMITED_BYTES, |limit| limit.saturating_sub(self.used_bytes()));
        let (free, share) = (left(self.capacity), left(self.quota));
        if share < free { (share, Fault::Quota) } else { (free, Fault::Full) }
    }

    /// Writes everything, or as much as fits and returns an error.
    pub(crate) fn write(&mut self, inode: u64, bytes: &[u8], offset: u64) -> io::Result<()> {
        let end = offset.saturating_add(bytes.len() as u64);
        if end > FILE_LIMIT {
            return Err(Errno::FBIG.into());
        }
        let (free, fault) = self.room();
        let room = self.inode(inode).reserved().saturating_add(free);
        if end <= room {
            self.inode(inode).write(bytes, offset);
            return Ok(());
        }
        let fits = room.saturating_sub(offset) as usize;
        self.inode(inode).write(&bytes[..fits], offset);
        Err(fault.error())
    }

    /// The effect of a failing write: a random prefix is written.
    pub(crate) fn write_part(&mut self, inode: u64, bytes: &[u8], offset: u64) {
        let count = self.generator.random_range(0..=bytes.len());
        // The call fails anyway.
        let _ = self.write(inode, &bytes[..count], offset);
    }

    pub(crate) fn reserve(&mut self, inode: u64, bytes: u64) -> io::Result<()> {
        let more = bytes.saturating_sub(self.inode(inode).reserved());
        let (free, fault) = self.room();
        if bytes > FILE_LIMIT || more > free {
            self.reserve_part(inode, bytes);
            return Err(fault.error());
        }
        self.inode(inode).reserve(bytes);
        Ok(())
    }

    /// The effect of a failing preallocation: a random part that fits is allocated.
    pub(crate) fn reserve_part(&mut self, inode: u64, bytes: u64) {
        let reserved = self.inode(inode).reserved();
        let most = bytes.min(FILE_LIMIT).min(reserved.saturating_add(self.room().0));
        if most > reserved {
            let part = self.generator.random_range(reserved..=most);
            self.inode(inode).reserve(part);
        }
    }

    pub(crate) fn truncate(&mut self, inode: u64, bytes: u64) -> io::Result<()> {
        if bytes > FILE_LIMIT {
            return Err(Errno::FBIG.into());
        }
        self.inode(inode).truncate(bytes);
        Ok(())
    }

    pub(crate) fn fail_sync(&mut self, inode: u64) {
        let file = self.inodes.get_mut(&inode).expect("a handle keeps the file");
        file.fail_sync(&mut self.generator);
    }

    /// Loses some of the unsynced data of every file.
    pub(crate) fn fail_write_back(&mut self) {
        let DiskState { inodes, generator, .. } = self;
        inodes.values_mut().filter(|file| file.is_dirty()).for_each(|file| file.fail_sync(generator));
    }

    pub(crate) fn drop_clean_pages(&mut self) {
        self.inodes.values_mut().for_each(|file| file.drop_clean_pages(0, u64::MAX));
    }

    /// A non-blocking read; returns the number of bytes read.
    pub(crate) fn read_nonblocking(&mut self, inode: u64, bytes: &mut [u8], offset: u64) -> Result<usize, Errno> {
        let left = self.inode(inode).len().saturating_sub(offset);
        let whole = bytes.len().min(usize::try_from(left).unwrap_or(usize::MAX));
        let draw = |generator: &mut Generator, count| generator.random_range(0..count);
        let count = match self.quirks.cached {
            Cached::Always => whole,
            Cached::Never => return Err(Errno::AGAIN),
            Cached::Refused => {
                return Err([Errno::INVAL, Errno::PERM, Errno::OPNOTSUPP][draw(&mut self.generator, 3)]);
            }
            Cached::Seeded => match draw(&mut self.generator, 8) {
                0..4 => whole,
                4 => return Err(Errno::AGAIN),
                5 => return Err(Errno::INTR),
                6 => 0,
                _ => draw(&mut self.generator, whole + 1),
            },
        };
        self.inode(inode).read(&mut bytes[..count], offset);
        Ok(count)
    }

    // ---- Restarts ----

    /// The disk after its process was killed: all writes survive.
    pub(crate) fn after_kill(&mut self) -> DiskState {
        assert!(self.power != Power::Restarted, "this disk has already been restarted");
        let mut next = DiskState::new(self.generator.clone());
        std::mem::swap(&mut next.tree, &mut self.tree);
        std::mem::swap(&mut next.inodes, &mut self.inodes);
        self.power = Power::Restarted;
        self.locked.clear();
        (next.next_inode, next.capacity, next.quota) = (self.next_inode, self.capacity, self.quota);
        next.quirks = self.quirks;
        next.inodes.values_mut().for_each(|file| file.handles = 0);
        next.free_unreachable();
        next
    }

    /// The disk after a power loss.
    pub(crate) fn after_power_loss(&mut self, survival: Option<Survival>) -> DiskState {
        let mut next = self.after_kill();
        let DiskState { tree, inodes, generator, .. } = &mut next;
        let draw = |generator: &mut Generator| survival.unwrap_or_else(|| Survival::draw(generator));
        let names = draw(generator);
        tree.lose_power(names, generator);
        for file in inodes.values_mut() {
            let bytes = draw(generator);
            file.lose_power(bytes, generator);
        }
        next.free_unreachable();
        next
    }
}

fn no_power() -> io::Error {
    io::Error::other("the machine has lost power")
}
