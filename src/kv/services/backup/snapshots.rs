//! The snapshots that are open on this node. Each one holds memory and disk space, so they are few and they expire.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use annulus_base::types::{DATABASES, Database, PartitionId};
use annulus_model::causality::Time;
use annulus_model::ring::Topology;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::coordinator::{Cluster, ReplicaIo, SnapshotKind, SnapshotViews};
use crate::replica::{Failure, ReplicaView};
use crate::services::backup::changes::{Baseline, Baselines};
use crate::services::backup::message::{BACKUP, BackupRequest};
use crate::services::backup::wal_keys::{StepPart, WalMarks};
use crate::services::backup::{BackupStats, Backups};

const MAX_OPEN: usize = 4;
/// How long a snapshot stays open after the last request for it.
const IDLE_LIMIT: Duration = Duration::from_secs(300);
/// The same before the first request, because the node that asked for the snapshot may have failed. It is also the limit
/// for a step that no backup shares, so that a follower can restart often.
const UNUSED_LIMIT: Duration = Duration::from_secs(30);

/// This node's part of a snapshot.
pub(super) struct Snapshot {
    pub(super) view: ReplicaView,
    /// The time at which expiry is evaluated. It is the same on all nodes.
    pub(super) own_ms: u64,
    /// The topology under which it was taken; `None` on a standalone node.
    pub(super) topology: Option<Arc<Topology>>,
    pub(super) baseline: Baseline,
    /// For each partition, the time up to which the view has every version that is not stale.
    pub(super) complete_until: Vec<Time>,
    pub(super) step: Option<StepPart>,
}

/// The snapshots that are open on this node.
#[derive(Default)]
pub struct Snapshots {
    /// By id, each with its expiry.
    open: Mutex<BTreeMap<u64, (Arc<Snapshot>, Instant)>>,
    pub(super) baselines: Baselines,
    pub(super) marks: Arc<WalMarks>,
    pub(super) read_bytes: AtomicU64,
}

impl Snapshots {
    /// Steps may keep up to `max_wal_bytes` of flushed WAL segments on the disk.
    #[must_use]
    pub fn new(max_wal_bytes: u64) -> Snapshots {
        Snapshots { marks: Arc::new(WalMarks::new(max_wal_bytes)), ..Snapshots::default() }
    }

    /// Returns a snapshot, and postpones its expiry.
    pub(super) fn get(&self, id: u64) -> Option<Arc<Snapshot>> {
        let mut open = self.open.lock();
        let (snapshot, expiry) = open.get_mut(&id)?;
        *expiry = Instant::now() + if snapshot.view.is_scannable() { IDLE_LIMIT } else { UNUSED_LIMIT };
        Some(Arc::clone(snapshot))
    }

    fn insert(&self, id: u64, snapshot: Arc<Snapshot>) -> Result<(), Failure> {
        let mut open = self.open.lock();
        Self::check_count(open.len())?;
        open.insert(id, (snapshot, Instant::now() + UNUSED_LIMIT));
        Ok(())
    }

    fn check_count(open: usize) -> Result<(), Failure> {
        if open < MAX_OPEN {
            return Ok(());
        }
        let minutes = IDLE_LIMIT.as_secs() / 60;
        let text = format!("{MAX_OPEN} backups are in progress already; an abandoned one ends after {minutes} minutes");
        Err(Failure::Refused(text.into()))
    }
}

impl SnapshotViews for Snapshots {
    fn check_room(&self) -> Result<(), Failure> {
        Self::check_count(self.open.lock().len())
    }

    fn open<'a>(
        &'a self,
        io: &'a ReplicaIo,
        id: u64,
        kind: SnapshotKind,
        own_ms: u64,
        topology: Option<Arc<Topology>>,
    ) -> BoxFuture<'a, Result<u64, Failure>> {
        Box::pin(async move {
            self.check_room()?;
            let replica = Arc::clone(&io.replica);
            let partitions = (0..replica.layout().partitions()).map(PartitionId);
            let complete_until = partitions.map(|partition| replica.complete_until(partition)).collect();
            let marks = Arc::clone(&self.marks);
            let now = Instant::now();
            let open = move || {
                let mark = (kind != SnapshotKind::Backup).then(|| marks.mark(&replica, id, now));
                let view = replica.open_view(kind != SnapshotKind::Step)?;
                Ok((view, mark.map(|mark| StepPart::new(marks, mark, replica.engine().appended()))))
            };
            let (view, step) = io.on_pool(open).await?;
            let baseline = Baseline::new(id, &view, topology.as_deref(), io.replica.clock().now().slew);
            if view.is_scannable() {
                self.baselines.add(baseline.clone());
            }
            self.insert(id, Arc::new(Snapshot { view, own_ms, topology, baseline, complete_until, step }))?;
            Ok((0..DATABASES).map(|database| io.replica.count(Database(database))).sum())
        })
    }

    fn close(&self, io: &ReplicaIo, id: u64) {
        let closed = self.open.lock().remove(&id);
        if let Some(snapshot) = closed {
            // Freeing its memtables takes too long for a reactor.
            drop(io.pool.run(Box::new(move || drop(snapshot))));
        }
    }

    fn abandon(&self, io: &ReplicaIo, cluster: &Cluster, id: u64) {
        self.close(io, id);
        drop(BACKUP.ask(cluster, &cluster.responsive_peers(), &BackupRequest::Close(id)));
    }
}

impl Backups {
    pub(super) fn close_snapshot(&self, id: u64) {
        self.snapshots.close(self.coordinator.io(), id);
    }

    /// Closes the snapshots that nobody reads, and frees the WAL that no follower needs. Call it every few seconds.
    pub fn expire_snapshots(&self) {
        let now = Instant::now();
        let open = self.snapshots.open.lock();
        let expired: Vec<u64> = open.iter().filter(|(_, (_, expiry))| *expiry <= now).map(|(id, _)| *id).collect();
        let steps = open.values().filter_map(|(snapshot, _)| snapshot.step.as_ref());
        let used = Vec::from_iter(steps.map(|step| step.mark.in_wal()));
        drop(open);
        if self.snapshots.marks.is_in_use() {
            let marks = Arc::clone(&self.snapshots.marks);
            let replica = Arc::clone(&self.replica);
            drop(self.coordinator.io().pool.run(Box::new(move || marks.expire(&replica, &used, now))));
        }
        for id in expired {
            tracing::warn!(id = format_args!("{id:016x}"), "closed the snapshot of an abandoned backup");
            self.close_snapshot(id);
        }
    }

    /// Returns this node's figures about backups.
    #[must_use]
    pub fn stats(&self) -> BackupStats {
        let read_bytes = self.snapshots.read_bytes.load(Ordering::Relaxed);
        BackupStats {
            open: self.snapshots.open.lock().len(),
            read_bytes,
            dropped: self.replica.engine().dropped_views(),
            retained_wal_bytes: self.replica.engine().retained_wal_bytes(),
        }
    }
}
