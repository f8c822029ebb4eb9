//! The uncommitted writes of a transaction: the newest entry of each key, with one count delta for all its updates.
//!
//! Intermediate states are never visible, so they are neither stored nor logged: a key updated a thousand times costs
//! the memory, WAL space and accounting of one update.
//!
//! Invariant: whatever commands request, all transactions of a store together stage at most [`STAGED_BYTES`], plus one
//! value under construction. The exception is a write that may not be refused, whose sender has bounded it.
//!
//! The map from keys to entries is kept elsewhere and not counted; the size of the commands bounds it.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use crate::count_delta::CountDelta;
use crate::error::Error;
use crate::memtable::split_entry;

/// Limit on the bytes staged by all running transactions together. It leaves room for the 32 MB of commands that one
/// transaction may queue; commands such as SETRANGE can write far more than their own size.
pub const STAGED_BYTES: usize = 64 << 20;

/// Transactions that stage less than this skip the shared counter. Most write only a few short keys.
const UNCOUNTED_BYTES: usize = 64 << 10;

/// Changes a staged record in place. It receives a buffer, and the offset from which the record fills it. It returns the
/// count delta, or `None` if it has changed nothing.
pub type EditStaged<'a> = &'a mut dyn FnMut(&mut Vec<u8>, usize) -> Option<CountDelta>;

/// The net result of all updates of one key.
#[derive(Debug)]
pub(crate) struct StagedEntry {
    /// The entry written by the last update. It has spare capacity only after an edit in place.
    pub(crate) entry: Vec<u8>,
    /// The combined count delta of all updates.
    pub(crate) delta: CountDelta,
}

impl StagedEntry {
    /// The record written by the last update.
    pub(crate) fn record(&self) -> &[u8] {
        split_entry(&self.entry).1
    }

    /// Applies a later update and returns the superseded entry.
    pub(crate) fn replace(&mut self, (entry, delta): (Box<[u8]>, CountDelta)) -> Vec<u8> {
        self.delta = self.delta.followed_by(delta);
        std::mem::replace(&mut self.entry, entry.into_vec())
    }

    /// Applies a later update in place, and returns its count delta if it has changed the record.
    pub(crate) fn edit(&mut self, edit: EditStaged<'_>) -> Option<CountDelta> {
        let start = self.entry.len() - self.record().len();
        let delta = edit(&mut self.entry, start)?;
        self.delta = self.delta.followed_by(delta);
        Some(delta)
    }
}

/// One transaction's share of the limit on staged bytes.
#[derive(Debug, Default)]
pub(crate) struct StagingQuota {
    bytes: usize,
    /// The shared counter, set once this transaction is large enough to be counted.
    total: Option<Arc<AtomicUsize>>,
    /// Whether it is counted but never refused.
    pub(crate) is_unlimited: bool,
}

impl StagingQuota {
    /// Bytes staged by this transaction.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Accounts for an entry that replaces one of `replaced` bytes. Fails if the shared limit is exceeded.
    pub(crate) fn stage(&mut self, total: &Arc<AtomicUsize>, bytes: usize, replaced: usize) -> Result<(), Error> {
        self.bytes = self.bytes + bytes - replaced;
        if self.total.is_some() {
            total.fetch_add(bytes, Ordering::Relaxed);
            total.fetch_sub(replaced, Ordering::Relaxed);
        } else if self.bytes > UNCOUNTED_BYTES {
            total.fetch_add(self.bytes, Ordering::Relaxed);
            self.total = Some(Arc::clone(total));
        } else {
            return Ok(());
        }
        let is_over_limit = total.load(Ordering::Relaxed) > STAGED_BYTES && !self.is_unlimited;
        if is_over_limit { Err(Error::TooMuch { limit: STAGED_BYTES }) } else { Ok(()) }
    }

    /// Releases `bytes` of staged entries.
    pub(crate) fn release(&mut self, bytes: usize) {
        self.bytes -= bytes;
        if let Some(total) = &self.total {
            total.fetch_sub(bytes, Ordering::Relaxed);
        }
    }
}

impl Drop for StagingQuota {
    fn drop(&mut self) {
        self.release(self.bytes);
    }
}
