//! An open file on a simulated disk.
//!
//! Preallocation and fsync are slow on real machines, so a test can run a hook in the middle of them.

use std::io::{self, ErrorKind};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use parking_lot::Mutex;
use rustix::io::Errno;

use crate::path_error::path_error;
use crate::sim::disk_state::{DiskCall, DiskState};
use crate::sim::operation::{Fault, OperationKind};
use crate::sim::quirks::Cached;
use crate::{Advice, File, OpenMode, syscall};

pub(crate) struct SimFile {
    state: Arc<Mutex<DiskState>>,
    path: PathBuf,
    inode: u64,
    mode: OpenMode,
    /// Number of the file's writeback errors that this handle has seen.
    seen_errors: AtomicU64,
    /// Whether non-blocking reads are unsupported.
    is_nowait_unsupported: AtomicBool,
}

impl SimFile {
    /// Creates a handle to `inode`, which has already counted it. The handle reports only writeback errors beyond the
    /// given count.
    pub(crate) fn new(
        state: Arc<Mutex<DiskState>>,
        path: PathBuf,
        mode: OpenMode,
        (inode, seen_errors): (u64, u64),
    ) -> Self {
        SimFile {
            state,
            path,
            inode,
            mode,
            seen_errors: AtomicU64::new(seen_errors),
            is_nowait_unsupported: AtomicBool::new(false),
        }
    }

    fn call(&self, kind: OperationKind) -> DiskCall<'_> {
        DiskCall { kind, path: &self.path }
    }

    fn failed(&self, action: &'static str) -> impl Fn(io::Error) -> io::Error {
        move |source| path_error(action, &self.path, source)
    }

    /// Runs a call that changes the file. `fail` is the partial effect of a failing call.
    fn change(
        &self,
        kind: OperationKind,
        mut effect: impl FnMut(&mut DiskState) -> io::Result<()>,
        mut fail: impl FnMut(&mut DiskState, Fault),
    ) -> io::Result<()> {
        let mut change = |state: &mut DiskState| match self.mode {
            OpenMode::Read => Err(Errno::BADF.into()),
            OpenMode::ReadWrite | OpenMode::CreateNew => effect(state),
        };
        syscall::retry_interrupted(|| self.state.lock().change(self.call(kind), &mut change, &mut fail))
    }

    /// Runs the test's hook for concurrent activity.
    fn run_slow_call_hook(&self) {
        let hook = self.state.lock().slow_call_hook.take();
        if let Some(mut hook) = hook {
            hook();
            self.state.lock().slow_call_hook.get_or_insert(hook);
        }
    }

    fn fail_sync(&self, state: &mut DiskState, fault: Fault) {
        if fault != Fault::Interrupted {
            state.fail_sync(self.inode);
            self.observes_new_error(state);
        }
    }

    /// Marks all writeback errors as seen, and returns whether any was new to this handle.
    fn observes_new_error(&self, state: &mut DiskState) -> bool {
        let failed = state.inode(self.inode).report_errors();
        self.seen_errors.swap(failed, Ordering::Relaxed) < failed
    }
}

impl File for SimFile {
    fn read_at(&self, bytes: &mut [u8], offset: u64) -> io::Result<()> {
        let read = || {
            self.state.lock().query(self.call(OperationKind::Read), |state| {
                state.read_bytes += bytes.len() as u64;
                // An empty read succeeds at any offset.
                let is_there = bytes.is_empty() || state.inode(self.inode).read(bytes, offset);
                if is_there { Ok(()) } else { Err(ErrorKind::UnexpectedEof.into()) }
            })
        };
        syscall::retry_interrupted(read).map_err(self.failed("read"))
    }

    fn read_if_cached(&self, bytes: &mut [u8], offset: u64) -> io::Result<bool> {
        let read = |rest: &mut [u8], at| {
            let call = self.call(OperationKind::ReadIfCached);
            let read = self.state.lock().query(call, |state| Ok(state.read_nonblocking(self.inode, rest, at)?));
            read.map_err(|error| Errno::from_io_error(&error).unwrap_or(Errno::IO))
        };
        let is_read = syscall::read_if_cached(bytes, offset, &self.is_nowait_unsupported, read);
        self.state.lock().read_bytes += if is_read { bytes.len() as u64 } else { 0 };
        Ok(is_read)
    }

    fn is_cached(&self, _offset: u64, _bytes: usize) -> bool {
        self.state.lock().quirks.cached != Cached::Never
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        let write = |state: &mut DiskState| state.write(self.inode, bytes, offset);
        let fail = |state: &mut DiskState, _| state.write_part(self.inode, bytes, offset);
        self.change(OperationKind::Write, write, fail).map_err(self.failed("write to"))
    }

    fn reserve(&self, bytes: u64) -> io::Result<()> {
        let fail = |state: &mut DiskState, fault| {
            if fault != Fault::Unsupported {
                state.reserve_part(self.inode, bytes);
            }
        };
        self.run_slow_call_hook();
        let reserve = || self.change(OperationKind::Reserve, |state| state.reserve(self.inode, bytes), fail);
        syscall::reserve(reserve).map_err(self.failed("reserve space for"))
    }

    fn truncate(&self, bytes: u64) -> io::Result<()> {
        let truncate = |state: &mut DiskState| state.truncate(self.inode, bytes);
        self.change(OperationKind::Truncate, truncate, |_, _| {}).map_err(self.failed("truncate"))
    }

    fn sync(&self) -> io::Result<()> {
        // Writes made during the sync are not covered by it.
        let begun = self.state.lock().changes_of(self.inode);
        self.run_slow_call_hook();
        let sync = |state: &mut DiskState| {
            state.inode(self.inode).sync_up_to(begun);
            if self.observes_new_error(state) { Err(Errno::IO.into()) } else { Ok(()) }
        };
        let fail = |state: &mut DiskState, fault| self.fail_sync(state, fault);
        // A read-only handle can sync too.
        let synced =
            syscall::retry_interrupted(|| self.state.lock().change(self.call(OperationKind::Sync), sync, fail));
        synced.map_err(self.failed("sync"))
    }

    /// Makes nothing durable, but uses up a writeback error as a sync does.
    fn write_back(&self, _offset: u64, _bytes: u64) -> io::Result<()> {
        let report =
            |state: &mut DiskState| if self.observes_new_error(state) { Err(Errno::IO.into()) } else { Ok(()) };
        let fail = |state: &mut DiskState, fault| self.fail_sync(state, fault);
        self.change(OperationKind::Write, report, fail).map_err(self.failed("write back"))
    }

    fn len(&self) -> io::Result<u64> {
        let len = |state: &mut DiskState| Ok(state.inode(self.inode).len());
        let len = syscall::retry_interrupted(|| self.state.lock().query(self.call(OperationKind::Length), len));
        len.map_err(self.failed("get the length of"))
    }

    fn advise(&self, offset: u64, bytes: u64, advice: Advice) {
        let mut state = self.state.lock();
        if advice == Advice::DontNeed && state.is_on() {
            state.inode(self.inode).drop_clean_pages(offset, bytes);
        }
    }
}

impl Drop for SimFile {
    fn drop(&mut self) {
        self.state.lock().release(self.inode);
    }
}
