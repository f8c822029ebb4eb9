//! The engine's API for the keys that were written since an earlier moment: see `wal/history.rs`.

use std::collections::BTreeMap;

use annulus_base::types::{Lsn, PartitionId};

use crate::engine::{Engine, EngineShared};
use crate::error::Error;
use crate::wal::{WalPosition, WalRetention};

/// A moment from which on changes can be listed. It is valid until the store is closed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WalMark {
    /// Later marks have greater numbers.
    pub number: u64,
    /// No later record lies before it. A few earlier ones may lie after it.
    pub position: WalPosition,
}

/// The changes that no WAL record shows.
#[derive(Default)]
pub(super) struct UnloggedChanges {
    latest_mark: u64,
    /// For each shard, the latest mark before its last such change.
    shards: BTreeMap<usize, u64>,
}

impl EngineShared {
    /// Records that these shards have gained or lost entries without WAL records of their keys.
    pub(super) fn record_unlogged(&self, shards: impl IntoIterator<Item = usize>) {
        let mut unlogged = self.unlogged.lock();
        let mark = unlogged.latest_mark;
        unlogged.shards.extend(shards.into_iter().map(|shard| (shard, mark)));
    }
}

impl Engine {
    /// Marks the present. Blocks, so call it only on the pool.
    #[must_use]
    pub fn mark_wal(&self) -> WalMark {
        let position = self.shared.wal.written_position();
        let mut unlogged = self.shared.unlogged.lock();
        unlogged.latest_mark += 1;
        WalMark { number: unlogged.latest_mark, position }
    }

    /// Sets which segments stay readable after their flush. A disk that reaches its reserve gives them up before anything
    /// else. Blocks, so call it only on the pool.
    pub fn retain_wal(&self, wanted: Option<WalRetention>) {
        self.shared.wal.set_retention(wanted);
    }

    /// The disk space that flushed segments take.
    #[must_use]
    pub fn retained_wal_bytes(&self) -> u64 {
        self.shared.wal.retained_bytes()
    }

    /// Returns the partitions whose changes since `mark` [`Engine::wal_keys`] does not list, because of a drop, an image, an
    /// ingest or a repair. Returns `None` if the WAL no longer reaches back to the mark.
    ///
    /// The caller has to know of [`Engine::drop_hidden_ranges`] and [`crate::ExclusiveLock::empty`] itself.
    #[must_use]
    pub fn unlogged_since(&self, mark: WalMark) -> Option<Vec<PartitionId>> {
        if !self.shared.wal.has_position(mark.position) {
            return None;
        }
        let unlogged = self.shared.unlogged.lock();
        let changed = unlogged.shards.iter().filter(|(_, latest_mark)| **latest_mark >= mark.number);
        Some(changed.map(|(shard, _)| PartitionId(*shard as u16)).collect())
    }

    /// Passes the key of each record from `from` on to `visit`, up to the end of the frame that reaches `until`, and returns
    /// the position there. Blocks, so call it only on the pool.
    ///
    /// # Errors
    /// A [`ViewLoss`](crate::ViewLoss) if the records are gone or damaged; the disk is full or failed.
    pub fn wal_keys(&self, from: WalPosition, until: Lsn, visit: &mut dyn FnMut(&[u8])) -> Result<WalPosition, Error> {
        let shared = &*self.shared;
        if shared.wal.written() < until.0 {
            self.await_written()?;
        }
        shared.wal.keys(from, until, &shared.tables.context().queue.load_full(), visit)
    }
}
