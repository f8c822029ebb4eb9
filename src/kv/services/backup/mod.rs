//! Cluster backups: one consistent snapshot across all nodes, which is then read in pages.
//! `docs/architecture/backups.md` has the rules and why each is needed.
//!
//! ```text
//! start   under a lock on all databases, each node opens a view of its store      coordinator/locking/snapshot.rs
//! read    any node merges pages from a majority of each partition's views         read/mod.rs, serve.rs
//!         it skips what has not changed since an earlier snapshot                 changes.rs
//! step    a start that also plans how to read the difference from the last step   step.rs, positions.rs
//! changes any node merges the keys in the nodes' WALs from all views              read/step.rs, wal_keys.rs
//!         a key whose write is on too few replicas is listed again                 relisted.rs
//!         a large value comes as the edits since the follower's version           edits.rs
//! release the views give up the slots that have been read                         mod.rs
//! end     the views are closed, or expire when nobody reads them                  snapshots.rs
//! ```

mod changes;
mod edits;
mod message;
mod positions;
mod read;
mod relisted;
mod serve;
mod siblings;
mod snapshots;
mod step;
mod wal_keys;

pub use read::{BackupItem, BackupPage, BackupReadOptions, BackupValue, ValueEdits, ValueVersion};
pub use serve::{EncodePiece, LargeSource, Piece};
pub use siblings::BackupSibling;
pub use snapshots::Snapshots;
pub use step::StepStart;

use std::ops::RangeInclusive;
use std::sync::Arc;

use annulus_base::types::{NodeNumber, Slot};
use annulus_model::membership::ProtocolLevel;
use annulus_storage::ScanRange;

use crate::coordinator::{BackupStart, BackupToken, Cluster, Coordinator, SnapshotKind, SnapshotViews as _};
use crate::replica::{Failure, Replica};
use crate::services::backup::message::{BACKUP, BackupRequest};
use crate::services::backup::read::slot_key;

/// This node's part in backups, for metrics.
#[derive(Clone, Copy, Debug, Default)]
pub struct BackupStats {
    /// The snapshots that are open.
    pub open: usize,
    /// The bytes read from snapshots so far.
    pub read_bytes: u64,
    /// The snapshots that were dropped for lack of disk space.
    pub dropped: u64,
    /// The disk space of the flushed WAL segments that are kept for steps.
    pub retained_wal_bytes: u64,
}

/// Takes, reads and serves the snapshots of backups.
pub struct Backups {
    coordinator: Arc<Coordinator>,
    replica: Arc<Replica>,
    snapshots: Arc<Snapshots>,
}

impl Backups {
    /// In a cluster, `snapshots` must be the [views](crate::coordinator::ClusterHooks::views) that `coordinator` was given.
    #[must_use]
    pub fn new(coordinator: Arc<Coordinator>, snapshots: Arc<Snapshots>) -> Self {
        Backups { replica: Arc::clone(coordinator.replica()), coordinator, snapshots }
    }

    /// Takes a snapshot of all databases. It has every write that a majority has acknowledged, and each transaction whole
    /// or not at all.
    ///
    /// # Errors
    /// Too few nodes are available, or too many snapshots are open.
    pub async fn start(&self) -> Result<BackupStart, Failure> {
        let start = self.take_snapshot(SnapshotKind::Backup).await?;
        self.keep_snapshot(&start.token);
        tracing::info!(token = %start.token, keys = start.keys, "backup started");
        Ok(start)
    }

    async fn take_snapshot(&self, kind: SnapshotKind) -> Result<BackupStart, Failure> {
        Ok(match self.coordinator.transactions() {
            Some(txns) => Box::pin(txns.snapshot_under_locks(kind)).await?,
            None => {
                let id = self.replica.next_random();
                let now = self.replica.clock().now();
                let keys = self.snapshots.open(self.coordinator.io(), id, kind, now.own_ms(), None).await?;
                let token = BackupToken::new(id, vec![self.own_number()]);
                BackupStart { token, wall_ms: now.wall_ms, keys }
            }
        })
    }

    /// Lets the nodes free the disk space that a snapshot takes for `slots`, which can then no longer be read. It does not
    /// wait for the other nodes; one that misses it only keeps the space for longer.
    ///
    /// # Errors
    /// No thread can be started.
    pub async fn release(&self, token: &BackupToken, slots: RangeInclusive<Slot>) -> Result<(), Failure> {
        if !self.can_release() {
            return Ok(());
        }
        let range = ScanRange { from: slot_key(slots.start().0), to: slot_key(slots.end().0 + 1) };
        if let Some(cluster) = self.coordinator.cluster() {
            drop(BACKUP.ask(cluster, &peers(cluster, token), &BackupRequest::Release(token.id, (&range).into())));
        }
        self.release_own(token.id, range).await
    }

    async fn release_own(&self, id: u64, range: ScanRange) -> Result<(), Failure> {
        let Some(snapshot) = self.snapshots.get(id) else { return Ok(()) };
        let release = move || {
            snapshot.view.release(&range);
            Ok(())
        };
        self.in_background(release).await
    }

    fn can_release(&self) -> bool {
        self.coordinator.cluster().is_none_or(|cluster| cluster.level() >= ProtocolLevel::BACKUP_RELEASES)
    }

    /// Closes the views of a snapshot. Those on unreachable nodes expire.
    pub async fn end(&self, token: &BackupToken) {
        self.close_snapshot(token.id);
        if let Some(cluster) = self.coordinator.cluster() {
            let mut calls = BACKUP.ask(cluster, &peers(cluster, token), &BackupRequest::Close(token.id));
            while calls.next().await.is_some() {}
        }
    }

    /// Like [`Backups::end`], but does not wait for the other nodes.
    pub fn end_without_waiting(&self, token: &BackupToken) {
        self.close_snapshot(token.id);
        if let Some(cluster) = self.coordinator.cluster() {
            drop(BACKUP.ask(cluster, &peers(cluster, token), &BackupRequest::Close(token.id)));
        }
    }

    /// Postpones the expiry of a snapshot on all its nodes, including those that are not being read.
    fn keep_snapshot(&self, token: &BackupToken) {
        self.snapshots.get(token.id);
        if let Some(cluster) = self.coordinator.cluster() {
            drop(BACKUP.ask(cluster, &peers(cluster, token), &BackupRequest::Keep(token.id)));
        }
    }

    fn own_number(&self) -> NodeNumber {
        self.coordinator.cluster().map_or_else(|| self.replica.ledger().facts().node_number, |cluster| cluster.me())
    }
}

fn peers(cluster: &Arc<Cluster>, token: &BackupToken) -> Vec<NodeNumber> {
    token.nodes.iter().copied().filter(|node| *node != cluster.me()).collect()
}
