//! The hint store's operations: storing, paging and removing hints.

use std::collections::VecDeque;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use annulus_base::types::{Database, NodeNumber, PartitionId, PartitionLayout};
use annulus_env::worker::WorkerWaker;
use annulus_env::{Clock, Env};
use annulus_model::causality::{PurgeBounds, RecordView, merge};
use annulus_model::ring::Topology;
use annulus_storage as storage;
use annulus_storage::{Durability, Engine, Fetched, Options, ScanLimit, Update, Verdict};
use parking_lot::Mutex;
use tokio::sync::watch;

use crate::hints::HintUsage;
use crate::hints::dirty_marks::DirtyMarks;
use crate::hints::format::{self, StoredHint};
use crate::hints::usage::{HintSize, UsageByNode};

/// Records that wait for the worker to read their existing hints from disk may exceed this size by one record.
const QUEUE_BYTES: usize = 8 << 20;
/// Maximum number of hints in a page.
const PAGE_HINTS: usize = 1024;

/// The user's settings for the hint store.
#[derive(Clone, Debug)]
pub struct HintSettings {
    /// The directory of the hint store.
    pub dir: PathBuf,
    /// The durability mode. No client waits for it.
    pub durability: Durability,
    /// Maximum bytes of keys and records stored.
    pub max_bytes: u64,
    /// How long a hint is kept after its last update.
    pub max_age: Duration,
}

/// The dependencies of the hint store.
pub struct HintStoreParts {
    /// The environment.
    pub env: Env,
    /// The topology, which provides the members and the partition layout.
    pub topology: watch::Receiver<Arc<Topology>>,
    /// The user's settings.
    pub settings: HintSettings,
}

/// Stores records for members that are unreachable.
pub struct HintStore {
    // Fixed after construction.
    pub(super) settings: HintSettings,
    clock: Arc<dyn Clock>,
    waker: OnceLock<WorkerWaker>,
    // Internally synchronised.
    pub(super) engine: Engine,
    pub(super) topology: watch::Receiver<Arc<Topology>>,
    pub(super) counts: HintCounters,
    /// Whether the WAL has appends that were not yet passed to the operating system.
    pub(super) is_unwritten: AtomicBool,
    // Guarded by their own locks.
    pub(super) usage: Mutex<UsageByNode>,
    pub(super) queue: Mutex<MergeQueue>,
    pub(super) marks: Mutex<DirtyMarks>,
}

/// Records waiting to be merged by the worker.
#[derive(Debug, Default)]
pub(super) struct MergeQueue {
    pub(super) records: VecDeque<(Vec<u8>, Vec<u8>)>,
    pub(super) bytes: usize,
}

#[derive(Debug, Default)]
pub(super) struct HintCounters {
    stored: AtomicU64,
    delivered: AtomicU64,
    aged: AtomicU64,
    overflowed: AtomicU64,
    non_members: AtomicU64,
}

/// A snapshot of the hint store's statistics.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HintStats {
    /// The usage of each node that has hints.
    pub nodes: Vec<(NodeNumber, HintUsage)>,
    /// Bytes stored.
    pub bytes: u64,
    /// The limit on bytes stored.
    pub limit_bytes: u64,
    /// Whether the hints of earlier incarnations have been recounted.
    pub is_counted: bool,
    /// Records stored since the start.
    pub stored: u64,
    /// Hints removed after delivery.
    pub delivered: u64,
    /// Hints dropped because of their age.
    pub aged: u64,
    /// Records dropped because the store was full or failed.
    pub overflowed: u64,
    /// Records dropped because their node is not a member.
    pub non_members: u64,
    /// Dirty marks: pairs of member and partition that must be compared because a hint was dropped.
    pub dirty_partitions: u64,
    /// Memory that the store uses.
    pub memory_bytes: u64,
    /// The limit on that memory.
    pub memory_limit_bytes: u64,
    /// The store's last error.
    pub last_error: Option<String>,
}

/// A hint to deliver.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Hint {
    /// The database of its cell.
    pub database: Database,
    /// The key of its cell.
    pub key: Vec<u8>,
    /// The encoded record.
    pub record: Vec<u8>,
}

/// One page of a node's hints.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct HintPage {
    /// The hints, in engine key order.
    pub hints: Vec<Hint>,
    /// Where the next page starts; `None` after the last page.
    pub next: Option<Vec<u8>>,
}

impl HintPage {
    /// Ends this page of `node` before the first hint that does not fit.
    pub(crate) fn truncate(&mut self, node: NodeNumber, mut fits: impl FnMut(&Hint) -> bool) {
        if let Some(count) = self.hints.iter().position(|hint| !fits(hint)) {
            self.next = Some(format::hint_key(node, self.hints[count].database, &self.hints[count].key));
            self.hints.truncate(count);
        }
    }
}

/// The result of merging a record into its hint.
pub(super) enum HintMergeResult {
    /// The record is stored.
    Stored,
    /// The record must wait: the engine is stalling, or the existing hint must be fetched from disk first.
    Deferred,
    /// The record was dropped.
    Dropped,
}

impl HintStore {
    /// Opens or creates the store. Existing hints are recounted later by the [`HintWorker`](crate::hints::HintWorker).
    ///
    /// # Errors
    /// The engine cannot be opened or read.
    pub fn open(parts: HintStoreParts) -> Result<Arc<Self>, storage::Error> {
        let HintStoreParts { env, topology, settings } = parts;
        let engine = Engine::open(&env, engine_options(&settings), Arc::new(format::DropRemoved))?;
        let hints = HintStore {
            settings,
            clock: env.clock,
            waker: OnceLock::new(),
            engine,
            topology,
            counts: HintCounters::default(),
            is_unwritten: AtomicBool::new(false),
            usage: Mutex::default(),
            queue: Mutex::default(),
            marks: Mutex::default(),
        };
        hints.load_marks()?;
        Ok(Arc::new(hints))
    }

    /// Sets the worker's waker. Without it the worker finds new work slightly later.
    pub fn set_waker(&self, waker: WorkerWaker) {
        // Ignore a second waker, since its worker would find the same work.
        let _ = self.waker.set(waker);
    }

    /// Makes this store's background IO take turns with that of `engine`.
    pub fn share_disk_queue(&self, engine: &Engine) {
        self.engine.share_disk_queue(engine);
    }

    /// Stores a record that `node` has not acknowledged, merged with any existing hint for the key. Never blocks.
    pub(crate) fn store(&self, node: NodeNumber, database: Database, key: &[u8], record: &[u8]) {
        if self.topology.borrow().member(node).is_none() {
            add(&self.counts.non_members, 1);
            return;
        }
        let engine_key = format::hint_key(node, database, key);
        match self.put(&engine_key, record, None) {
            HintMergeResult::Stored | HintMergeResult::Dropped => {}
            HintMergeResult::Deferred => self.enqueue(engine_key, record),
        }
        self.schedule_write_out();
    }

    /// Returns a page of `node`'s hints starting at `from`: about `bytes`, and at least one hint if there is any. May
    /// block on disk IO.
    ///
    /// # Errors
    /// An SSTable could not be read.
    pub(crate) fn page(
        &self,
        node: NodeNumber,
        from: Option<Vec<u8>>,
        bytes: usize,
    ) -> Result<HintPage, storage::Error> {
        let mut range = format::range_of(node);
        range.from = from.unwrap_or(range.from);
        let mut page = HintPage::default();
        let limit = ScanLimit { entries: PAGE_HINTS, bytes };
        page.next = self.engine.scan(&range, limit, &mut |engine_key, value| {
            if let (Some(stored), Some((_, database, key))) =
                (StoredHint::decode(value), format::parse_hint_key(engine_key))
            {
                page.hints.push(Hint { database, key: key.to_vec(), record: stored.record.to_vec() });
            }
        })?;
        Ok(page)
    }

    /// Removes a delivered hint of `node`, unless it has been updated meanwhile. May block on disk IO.
    ///
    /// # Errors
    /// The store cannot be read or written. The hint is then delivered again later, which is harmless.
    pub(crate) fn remove_delivered(&self, node: NodeNumber, delivered: &Hint) -> Result<(), storage::Error> {
        let engine_key = format::hint_key(node, delivered.database, &delivered.key);
        let is_delivered = |stored: &StoredHint<'_>| {
            stored.record == delivered.record
                || matches!(merge_records(&delivered.record, stored.record), RecordMerge::Nothing)
        };
        if self.remove_if(&engine_key, &is_delivered)? {
            add(&self.counts.delivered, 1);
        }
        self.schedule_write_out();
        Ok(())
    }

    /// Returns the usage of each node that has hints.
    #[must_use]
    pub fn nodes(&self) -> Vec<(NodeNumber, HintUsage)> {
        self.usage.lock().nodes().filter(|(_, node_usage)| node_usage.count > 0).collect()
    }

    /// Whether there are any hints or dirty marks, or the recount is incomplete.
    #[must_use]
    pub fn has_pending(&self) -> bool {
        let is_kept = |accounts: &UsageByNode| accounts.bytes() > 0 || !accounts.is_complete();
        is_kept(&self.usage.lock()) || self.marks.lock().len() > 0
    }

    /// Like [`HintStore::has_pending`], but only for members that replicate one of `partitions`.
    #[must_use]
    pub(crate) fn has_pending_for(&self, partitions: &[PartitionId]) -> bool {
        let topology = Arc::clone(&self.topology.borrow());
        let holds = |node: NodeNumber| partitions.iter().any(|partition| topology.partition(*partition).includes(node));
        !self.usage.lock().is_complete()
            || self.nodes().into_iter().any(|(node, _)| holds(node))
            || self.dirty_nodes().into_iter().any(holds)
    }

    /// Returns the store's statistics.
    #[must_use]
    pub fn stats(&self) -> HintStats {
        let nodes = self.nodes();
        let load = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        let (bytes, is_counted) = {
            let accounts = self.usage.lock();
            (accounts.bytes(), accounts.is_complete())
        };
        let stats = self.engine.stats();
        let options = engine_options(&self.settings);
        HintStats {
            nodes,
            bytes,
            limit_bytes: self.settings.max_bytes,
            is_counted,
            stored: load(&self.counts.stored),
            delivered: load(&self.counts.delivered),
            aged: load(&self.counts.aged),
            overflowed: load(&self.counts.overflowed),
            non_members: load(&self.counts.non_members),
            dirty_partitions: self.marks.lock().len() as u64,
            memory_bytes: stats.memtables_bytes() + stats.cache_bytes + stats.log_buffer_bytes as u64,
            memory_limit_bytes: options.memtables_limit() + options.cache_bytes + options.log_buffer_bytes as u64,
            last_error: stats.last_error,
        }
    }

    /// Closes the store or, if it is still shared, only syncs it. May block.
    ///
    /// # Errors
    /// Writing to disk failed.
    pub fn close(self: Arc<Self>) -> Result<(), storage::Error> {
        match Arc::try_unwrap(self) {
            Ok(hints) => hints.engine.close(),
            Err(hints) => hints.engine.sync_for_exit(),
        }
    }

    /// Merges a record into the hint at `engine_key`.
    pub(super) fn put(&self, engine_key: &[u8], record: &[u8], fetched: Option<&Fetched>) -> HintMergeResult {
        let now_ms = self.clock.wall_ms();
        if self.usage.lock().bytes() + (engine_key.len() + record.len()) as u64 > self.settings.max_bytes {
            return self.drop_record(engine_key);
        }
        let mut is_dropped = false;
        let updated = self.engine.update(engine_key, fetched, &mut |old, draft| {
            let old = old.and_then(StoredHint::decode);
            let next = match old.map(|old| merge_records(old.record, record)) {
                None => Some(record.to_vec()),
                Some(RecordMerge::Adds(both)) => Some(both),
                Some(RecordMerge::Nothing) => None,
                Some(RecordMerge::Impossible) => {
                    is_dropped = true;
                    None
                }
            };
            let Some(next) = next else { return Verdict::Keep };
            if draft.is_disk_full() {
                is_dropped = true;
                return Verdict::Keep;
            }
            let new = StoredHint { at_ms: now_ms, record: &next };
            self.usage.lock().change(engine_key, hint_size(engine_key, old), hint_size(engine_key, Some(new)));
            new.put(draft.value(new.len()));
            Verdict::Put
        });
        match updated {
            Ok(Update::Done(_)) if is_dropped => self.drop_record(engine_key),
            Ok(Update::Done(_)) => {
                add(&self.counts.stored, 1);
                HintMergeResult::Stored
            }
            Ok(Update::Cold | Update::Stalled) => HintMergeResult::Deferred,
            Err(error) => {
                tracing::debug!(%error, "cannot store a hint");
                self.drop_record(engine_key)
            }
        }
    }

    /// Removes the hint at `engine_key` if `should_remove` accepts it, and returns whether it did. May block on disk IO.
    pub(super) fn remove_if(
        &self,
        engine_key: &[u8],
        should_remove: &dyn Fn(&StoredHint<'_>) -> bool,
    ) -> Result<bool, storage::Error> {
        let mut fetched = Vec::new();
        loop {
            let mut is_removed = false;
            let updated = self.engine.update(engine_key, fetched.first(), &mut |old, draft| {
                let old = old.and_then(StoredHint::decode);
                is_removed = old.as_ref().is_some_and(should_remove);
                if !is_removed {
                    return Verdict::Keep;
                }
                self.usage.lock().change(engine_key, hint_size(engine_key, old), None);
                draft.value(0);
                Verdict::Relieve
            })?;
            match updated {
                Update::Done(_) => return Ok(is_removed),
                Update::Cold => fetched = self.engine.fetch(&mut vec![engine_key.to_vec()])?,
                // Leave the hint for a later attempt.
                Update::Stalled => return Ok(false),
            }
        }
    }

    /// Removes the hint at `engine_key` if it was last updated before `before_ms`, and returns whether it did.
    pub(super) fn remove_aged(&self, engine_key: &[u8], before_ms: u64) -> Result<bool, storage::Error> {
        let is_removed = self.remove_if(engine_key, &|stored| stored.at_ms < before_ms)?;
        if is_removed {
            add(&self.counts.aged, 1);
            self.mark_dirty(engine_key);
        }
        Ok(is_removed)
    }

    pub(super) fn now_ms(&self) -> u64 {
        self.clock.wall_ms()
    }

    fn enqueue(&self, engine_key: Vec<u8>, record: &[u8]) {
        let bytes = engine_key.len() + record.len();
        let mut queue = self.queue.lock();
        if queue.bytes >= QUEUE_BYTES {
            drop(queue);
            self.drop_record(&engine_key);
            return;
        }
        queue.bytes += bytes;
        queue.records.push_back((engine_key, record.to_vec()));
        drop(queue);
        self.wake();
    }

    /// Schedules the WAL appends to be written or synced, according to the durability mode.
    pub(super) fn schedule_write_out(&self) {
        if self.settings.durability == Durability::Sync {
            self.engine.request_sync(1);
        } else if !self.is_unwritten.swap(true, Ordering::AcqRel) {
            self.wake();
        }
    }

    pub(super) fn wake(&self) {
        if let Some(waker) = self.waker.get() {
            waker.wake();
        }
    }

    fn drop_record(&self, engine_key: &[u8]) -> HintMergeResult {
        add(&self.counts.overflowed, 1);
        self.mark_dirty(engine_key);
        HintMergeResult::Dropped
    }
}

/// The result of merging a second record into a first one.
enum RecordMerge {
    /// The second adds something; this is the merged record.
    Adds(Vec<u8>),
    Nothing,
    /// A record is malformed, or the result would exceed the limits of a record.
    Impossible,
}

fn merge_records(first: &[u8], second: &[u8]) -> RecordMerge {
    let Ok(mine) = RecordView::decode(first) else { return RecordMerge::Impossible };
    let Ok(theirs) = RecordView::decode(second) else { return RecordMerge::Impossible };
    match merge(&mine, &theirs, PurgeBounds::default()) {
        Ok(merged) if merged.plan.adds_to(&mine) => {
            let mut bytes = Vec::with_capacity(merged.plan.encoded_len());
            merged.plan.encode(&mut bytes);
            RecordMerge::Adds(bytes)
        }
        Ok(_) => RecordMerge::Nothing,
        Err(_) => RecordMerge::Impossible,
    }
}

pub(super) fn hint_size(engine_key: &[u8], stored: Option<StoredHint<'_>>) -> HintSize {
    stored.map(|stored| (engine_key.len() + stored.record.len(), stored.at_ms))
}

fn add(counter: &AtomicU64, count: u64) {
    counter.fetch_add(count, Ordering::Relaxed);
}

/// Returns the engine options. Hints are usually few and are read once, in order, so they need little memory and hardly
/// any cache.
fn engine_options(settings: &HintSettings) -> Options {
    let defaults = Options::new(settings.dir.clone(), settings.durability);
    Options {
        layout: PartitionLayout::new(256).unwrap_or_default(),
        memtable_bytes: 8 << 20,
        segment_bytes: 32 << 20,
        cache_bytes: 4 << 20,
        open_tables: 32,
        ..defaults
    }
}
