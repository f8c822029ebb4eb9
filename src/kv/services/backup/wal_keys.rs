//! A node's part in steps: it marks its WAL at each, keeps the WAL since recent marks, and lists the keys in it.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use annulus_base::types::{DATABASES, Database, Lsn, NodeNumber, PartitionId, SLOTS};
use annulus_model::causality::Time;
use annulus_storage::{Engine, WalMark, WalPosition, WalRetention};
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::replica::{Failure, Replica, decode_key};
use crate::services::backup::message::ListedKeys;
use crate::services::backup::positions::{BatchStart, NodeMark, NodePosition, NodeReport, PartitionSet, Trust};
use crate::services::backup::relisted::RelistedKeys;
use crate::services::backup::snapshots::Snapshot;
use crate::thresholds::Threshold;
use crate::wire::Blob;

/// While steps go on, a mark is kept for this long after its last use. A follower may go back to it, or be a second one.
const MARK_REUSE_TIME: Duration = Duration::from_secs(120);
/// Without steps, it is kept for this long.
const FOLLOWER_ABSENCE: Duration = Duration::from_secs(3600);
/// A page of keys ends at this size.
const PAGE_BYTES: usize = 256 << 10;

/// The marks that followers may still use.
#[derive(Default)]
pub(super) struct WalMarks {
    max_bytes: u64,
    /// The id of the first step of this process. No other process of this node has opened that snapshot and reported it.
    process: OnceLock<u64>,
    /// Held while the engine is told, so lock it only on the pool.
    state: Mutex<MarksInUse>,
}

#[derive(Default)]
struct MarksInUse {
    /// By number, each with its segment and the time of its last use.
    marks: BTreeMap<u64, (u64, Instant)>,
    latest: u64,
    relisted: RelistedKeys,
}

impl WalMarks {
    pub(super) fn new(max_bytes: u64) -> WalMarks {
        WalMarks { max_bytes, ..WalMarks::default() }
    }

    pub(super) fn is_in_use(&self) -> bool {
        self.process.get().is_some()
    }

    /// Keeps what steps from the `used` marks need, and forgets the marks that were unused for longer than `limit`.
    fn update(&self, replica: &Replica, used: &[WalMark], now: Instant, limit: Duration) {
        let MarksInUse { marks, latest, relisted } = &mut *self.state.lock();
        marks.extend(used.iter().map(|mark| (mark.number, (mark.position.segment, now))));
        marks.retain(|_, (_, last_use)| now.saturating_duration_since(*last_use) <= limit);
        *latest = used.iter().map(|mark| mark.number).fold(*latest, u64::max);
        relisted.forget_before(marks.keys().next().copied().unwrap_or(u64::MAX));
        let oldest = marks.values().map(|(segment, _)| *segment).min();
        replica
            .engine()
            .retain_wal(oldest.map(|from_segment| WalRetention { from_segment, max_bytes: self.max_bytes }));
        replica.large_store().set_followed(oldest.is_some());
    }

    /// Forgets the marks of followers that have stopped. `open` has those of the open snapshots.
    pub(super) fn expire(&self, replica: &Replica, open: &[WalMark], now: Instant) {
        self.update(replica, open, now, FOLLOWER_ABSENCE);
    }

    /// Marks the WAL for the snapshot `id`, before its view is opened.
    pub(super) fn mark(&self, replica: &Replica, id: u64, now: Instant) -> NodeMark {
        // An earlier mark goes first, because a flush may remove the segment at any time.
        self.update(replica, &[replica.engine().mark_wal()], now, FOLLOWER_ABSENCE);
        let mark = replica.engine().mark_wal();
        self.update(replica, &[mark], now, FOLLOWER_ABSENCE);
        let slew = replica.clock().now().slew.start();
        NodeMark { process: *self.process.get_or_init(|| id), number: mark.number, place: mark.position.into(), slew }
    }

    /// Has the steps from all marks so far list `keys`. A step that is being read already is not affected.
    pub(super) fn relist(&self, keys: Vec<Blob>) {
        let MarksInUse { latest, relisted, .. } = &mut *self.state.lock();
        relisted.add(*latest, keys);
    }
}

/// The keys of clients in a part of the WAL.
struct KeyBatch {
    from: BatchStart,
    /// Sorted and distinct.
    keys: Vec<Blob>,
    next: Option<BatchStart>,
}

/// What a step's snapshot has beside its view.
pub(super) struct StepPart {
    marks: Arc<WalMarks>,
    pub(super) mark: NodeMark,
    /// The view has no later record.
    end: Lsn,
    /// The batch that is being read.
    batch: Mutex<Option<Arc<KeyBatch>>>,
}

impl Snapshot {
    /// Reports to a follower that has the position `old` for this node, whose number is `me`.
    pub(super) fn report(
        &self,
        old: Option<NodePosition>,
        me: NodeNumber,
        replica: &Replica,
        now: Instant,
    ) -> Result<NodeReport, Failure> {
        let StepPart { marks, mark, .. } = self.step()?;
        let times = (0..DATABASES).map(Database).zip(self.view.flush_times());
        let flush_times = times.filter(|(_, time)| **time > Time::ZERO).map(|(database, time)| (database, time.0));
        let mut report = NodeReport { mark: *mark, flush_times: flush_times.collect(), ..NodeReport::default() };
        let Some(old) = old.filter(|old| old.mark.process == mark.process && old.mark.number <= mark.number) else {
            return Ok(report);
        };
        marks.update(replica, &[old.mark.in_wal(), mark.in_wal()], now, MARK_REUSE_TIME);
        if marks.state.lock().relisted.is_complete_from(old.mark.number) {
            report.unlogged = replica.engine().unlogged_since(old.mark.in_wal()).map(PartitionSet::from_iter);
        }
        let Some(topology) = &self.topology else { return Ok(report) };
        let is_synced = |partition: &PartitionId| {
            let since = match old.trust(*partition) {
                Some(Trust::New) => old.mark.number,
                // The request was made in an earlier step.
                Some(Trust::Syncing) => 0,
                Some(Trust::Trusted) | None => return false,
            };
            let replicas = topology.partition(*partition).replicas.iter().map(|replica| replica.node);
            replica.sync_requests.ensure_synced(*partition, replicas.filter(|node| *node != me).collect(), since)
        };
        report.synced = (0..topology.layout().partitions()).map(PartitionId).filter(is_synced).collect();
        Ok(report)
    }
}

impl StepPart {
    pub(super) fn new(marks: Arc<WalMarks>, mark: NodeMark, end: Lsn) -> StepPart {
        StepPart { marks, mark, end, batch: Mutex::default() }
    }

    /// Returns a page of the keys of `partitions` in the batch that begins at `from`, from the key `first` on.
    pub(super) fn keys(
        &self,
        replica: &Replica,
        from: BatchStart,
        first: &[u8],
        partitions: &PartitionSet,
    ) -> Result<ListedKeys, Failure> {
        let cached = self.batch.lock().clone().filter(|batch| batch.from == from);
        let batch = match cached {
            Some(batch) => batch,
            None => Arc::new(self.read_batch(replica.engine(), from)?),
        };
        *self.batch.lock() = Some(Arc::clone(&batch));
        let rest = &batch.keys[batch.keys.partition_point(|key| *key.0 < *first)..];
        let mut page = ListedKeys { keys: Vec::new(), next_key: None, next_batch: batch.next };
        let mut bytes = 0;
        for key in rest.iter().filter(|key| partitions.contains(replica.partition_of_cell(&key.0))) {
            if page.keys.len() >= Threshold::StepKeys.get() || bytes >= PAGE_BYTES {
                page.next_key = Some(key.clone());
                break;
            }
            bytes += key.0.len();
            page.keys.push(key.clone());
        }
        Ok(page)
    }

    fn read_batch(&self, engine: &Engine, from: BatchStart) -> Result<KeyBatch, Failure> {
        let start = WalPosition::from(from.place);
        let until = self.end.min(Lsn(start.lsn.0.saturating_add(Threshold::StepWalBytes.get() as u64)));
        let relisted = |since| self.marks.state.lock().relisted.between(since..self.mark.number);
        let forgotten = || Failure::BackupLost("the replicas differ in too many keys".into());
        let mut keys = from.mark.map_or(Some(Vec::new()), relisted).ok_or_else(forgotten)?;
        let reached = engine.wal_keys(start, until, &mut |cell| {
            // The others are chunks, locks, logs and the expiry index.
            if decode_key(cell).is_some_and(|key| key.slot.0 < SLOTS && key.database.0 < DATABASES) {
                keys.push(cell.into());
            }
        })?;
        keys.sort_unstable();
        keys.dedup();
        Ok(KeyBatch {
            from,
            keys,
            next: (reached.lsn < self.end).then(|| BatchStart { place: reached.into(), mark: None }),
        })
    }
}
