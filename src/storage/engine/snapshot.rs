//! `Engine::snapshot`: pins the current state of the store.
//!
//! With range drops and flushes locked out, the WAL is fsynced and its end becomes the snapshot's end. A marker after
//! the last record lets recovery distinguish corruption in the copy from a torn tail. The manifest state and the
//! matching view are then captured. Compaction may continue, because the view pins its tables.

use annulus_base::types::Lsn;

use crate::engine::Engine;
use crate::error::Error;
use crate::snapshot::{Snapshot, SnapshotPins};

impl Engine {
    /// Takes a snapshot of the store, ready to be copied. Blocks, so call it only on the pool.
    ///
    /// # Errors
    /// The disk is full or failed.
    pub fn snapshot(&self) -> Result<Snapshot, Error> {
        let shared = &*self.shared;
        let _no_drop = shared.drop_lock.lock();
        let _no_flush = shared.flusher.lock();
        shared.sync_wal()?;
        shared.wal.append_marker();
        let end = Lsn(shared.sync_wal()?);
        let (state, view) = shared.tables.state_and_view();
        Snapshot::pin((&shared.env.disk, &shared.options.dir), (state, Some(end)), SnapshotPins::View { _view: view })
    }
}
