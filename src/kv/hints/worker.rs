//! The hint store's background worker. It merges queued records with hints on disk, recounts the hints of earlier
//! incarnations, drops expired hints and reclaims the space of removed ones.
//!
//! It also repairs the store, whichever reader has found it damaged. The hints that can still be read are kept.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use annulus_base::types::NodeNumber;
use annulus_env::worker::{WorkState, Worker, WorkerField};
use annulus_storage as storage;
use annulus_storage::{Durability, ScanLimit};

use crate::hints::HintStore;
use crate::hints::format::{self, StoredHint};
use crate::hints::store::{HintMergeResult, hint_size};
use crate::hints::usage::{HintSize, UsageByNode};

/// Number of queued records merged in one step.
const BATCH: usize = 64;
/// How much one step of a scan reads.
const PAGE: ScanLimit = ScanLimit { entries: 1024, bytes: 256 << 10 };
/// How long the worker sleeps unless it is woken.
const IDLE_INTERVAL: Duration = Duration::from_secs(1);
/// How long it waits while the engine stalls writes.
const STALL_DELAY: Duration = Duration::from_millis(20);
/// Delay before a retry after a failure.
const RETRY_DELAY: Duration = Duration::from_secs(5);
/// Appends within this time are passed to the operating system in one write.
const WRITE_OUT_DELAY: Duration = Duration::from_millis(20);
/// A node's key range is dropped once it has no hints left and at least this many were removed.
const MIN_REMOVED_TO_RECLAIM: u64 = 1024;
/// Scans for expired hints run at most this many times per maximum age.
const SCANS_PER_AGE: u32 = 16;

/// The background worker of [`HintStore`].
pub struct HintWorker {
    hints: Arc<HintStore>,
    scan: Option<HintScan>,
    /// The earliest wall time for the next scan for expired hints.
    next_scan_ms: u64,
    merged: u64,
    failures: u64,
}

/// One scan over all hints.
struct HintScan {
    from: Vec<u8>,
    /// When the scan began.
    began_ms: u64,
    /// Hints last updated before this have expired.
    cutoff_ms: u64,
    /// The time of each node's oldest remaining hint.
    oldest: Vec<(NodeNumber, u64)>,
}

impl HintWorker {
    /// Creates the worker for `hints`, which starts by recounting them.
    #[must_use]
    pub fn new(hints: Arc<HintStore>) -> Self {
        let scan = Some(HintScan::begin(&hints));
        HintWorker { hints, scan, next_scan_ms: 0, merged: 0, failures: 0 }
    }

    /// Merges a batch of queued records. Returns `None` if the queue is empty.
    fn merge_queued(&mut self) -> Result<Option<WorkState>, storage::Error> {
        let batch: Vec<_> = {
            let mut queue = self.hints.queue.lock();
            let count = queue.records.len().min(BATCH);
            queue.records.drain(..count).collect()
        };
        if batch.is_empty() {
            return Ok(None);
        }
        let mut keys = batch.iter().map(|(engine_key, _)| engine_key.clone()).collect();
        let fetched = match self.hints.engine.fetch(&mut keys) {
            Ok(fetched) => fetched,
            Err(error) => {
                let mut queue = self.hints.queue.lock();
                batch.into_iter().rev().for_each(|record| queue.records.push_front(record));
                return Err(error);
            }
        };
        let mut left = Vec::new();
        for (engine_key, record) in batch {
            let known = fetched.binary_search_by(|fetched| fetched.key().cmp(&engine_key)).ok();
            match self.hints.put(&engine_key, &record, known.and_then(|index| fetched.get(index))) {
                HintMergeResult::Deferred => left.push((engine_key, record)),
                HintMergeResult::Stored | HintMergeResult::Dropped => {
                    self.merged += 1;
                    self.hints.queue.lock().bytes -= engine_key.len() + record.len();
                }
            }
        }
        let is_stalled = !left.is_empty();
        let mut queue = self.hints.queue.lock();
        left.into_iter().rev().for_each(|record| queue.records.push_front(record));
        Ok(Some(if is_stalled { WorkState::Throttled(STALL_DELAY) } else { WorkState::Busy }))
    }

    /// Reads one page of the current scan, or starts a scan that is due. Returns `None` if there is none.
    fn scan_step(&mut self) -> Result<Option<WorkState>, storage::Error> {
        if self.scan.is_none() && self.is_scan_due() {
            self.scan = Some(HintScan::begin(&self.hints));
        }
        let Some(scan) = &mut self.scan else { return Ok(None) };
        if scan.page(&self.hints)? {
            return Ok(Some(WorkState::Busy));
        }
        scan.end(&self.hints);
        let pause = self.hints.settings.max_age / SCANS_PER_AGE;
        self.next_scan_ms = scan.began_ms.saturating_add(pause.as_millis() as u64);
        self.scan = None;
        Ok(Some(WorkState::Busy))
    }

    fn is_scan_due(&self) -> bool {
        let now_ms = self.hints.now_ms();
        let cutoff_ms = now_ms.saturating_sub(self.hints.settings.max_age.as_millis() as u64);
        now_ms >= self.next_scan_ms && self.hints.nodes().iter().any(|(_, usage)| usage.oldest_ms < cutoff_ms)
    }

    /// Reclaims the space of a node that has no hints left. Returns `None` if there is no such node.
    fn reclaim_space(&mut self) -> Result<Option<WorkState>, storage::Error> {
        let is_clear = |usage: &crate::hints::HintUsage| usage.count == 0 && usage.removed >= MIN_REMOVED_TO_RECLAIM;
        let found = {
            let by_node = self.hints.usage.lock();
            by_node.nodes().find(|(_, usage)| by_node.is_complete() && is_clear(usage))
        };
        let Some((node, _)) = found else { return Ok(None) };
        self.hints.engine.drop_ranges(&mut || {
            // No write is in progress here, so the count is exact.
            let mut by_node = self.hints.usage.lock();
            if by_node.get(node).count > 0 {
                return Vec::new();
            }
            by_node.remove_node(node);
            vec![format::range_of(node)]
        })?;
        Ok(Some(WorkState::Busy))
    }

    /// Passes the WAL appends since the last call to the operating system.
    fn write_out(&self) -> Result<Option<WorkState>, storage::Error> {
        if self.hints.settings.durability == Durability::Sync || !self.hints.is_unwritten.swap(false, Ordering::AcqRel)
        {
            return Ok(None);
        }
        self.hints.engine.await_written()?;
        Ok(Some(WorkState::Throttled(WRITE_OUT_DELAY)))
    }

    fn step(&mut self) -> Result<Option<WorkState>, storage::Error> {
        if let Some(work) = self.merge_queued()? {
            return Ok(Some(work));
        }
        if self.hints.save_marks()? {
            return Ok(Some(WorkState::Busy));
        }
        if let Some(work) = self.scan_step()? {
            return Ok(Some(work));
        }
        if let Some(work) = self.reclaim_space()? {
            return Ok(Some(work));
        }
        self.write_out()
    }

    /// Replaces the damaged tables with their readable entries, and leaves the rest to anti-entropy.
    fn repair(&mut self) -> Result<Option<WorkState>, storage::Error> {
        let damage = self.hints.engine.damage().join("; ");
        // It is unknown which hints and marks are lost.
        self.hints.mark_all_dirty();
        // Before the tables change: older hints may reappear, which were never counted.
        *self.hints.usage.lock() = UsageByNode::default();
        self.scan = Some(HintScan::begin(&self.hints));
        self.hints.engine.rewrite_corrupt_tables()?;
        tracing::warn!(%damage, "dropped the damaged hints; anti-entropy will repair the replicas that missed writes");
        Ok(Some(WorkState::Busy))
    }
}

impl Worker for HintWorker {
    fn name(&self) -> &'static str {
        "hints"
    }

    fn work(&mut self) -> WorkState {
        let stepped = self.step();
        match if self.hints.engine.damage().is_empty() { stepped } else { self.repair() } {
            Ok(work) => work.unwrap_or(WorkState::Idle(IDLE_INTERVAL)),
            Err(error) => {
                tracing::warn!(%error, "hint store error");
                self.failures += 1;
                WorkState::Throttled(RETRY_DELAY)
            }
        }
    }

    fn status(&self) -> Vec<WorkerField> {
        let field = |name, value| WorkerField { name, value };
        vec![
            field("queued", self.hints.queue.lock().records.len() as u64),
            field("merged_late", self.merged),
            field("failures", self.failures),
        ]
    }
}

impl HintScan {
    fn begin(hints: &HintStore) -> Self {
        let began_ms = hints.now_ms();
        let cutoff_ms = began_ms.saturating_sub(hints.settings.max_age.as_millis() as u64);
        HintScan { from: format::all_hints().from, began_ms, cutoff_ms, oldest: Vec::new() }
    }

    /// Processes one page, and returns whether more follow.
    fn page(&mut self, hints: &HintStore) -> Result<bool, storage::Error> {
        let mut range = format::all_hints();
        range.from.clone_from(&self.from);
        let mut page: Vec<(Vec<u8>, HintSize)> = Vec::new();
        let next = hints.engine.scan(&range, PAGE, &mut |engine_key, value| {
            if let Some(stored) = StoredHint::decode(value) {
                page.push((engine_key.to_vec(), hint_size(engine_key, Some(stored))));
            }
        })?;
        hints.usage.lock().count_page(page.clone(), next.as_deref());
        for (engine_key, size) in &page {
            let is_aged = size.is_some_and(|(_, at_ms)| at_ms < self.cutoff_ms);
            if !is_aged || !hints.remove_aged(engine_key, self.cutoff_ms)? {
                self.track_oldest(engine_key, *size);
            }
        }
        let has_more = next.is_some();
        self.from = next.unwrap_or_default();
        Ok(has_more)
    }

    fn track_oldest(&mut self, engine_key: &[u8], size: HintSize) {
        let Some((node, ..)) = format::parse_hint_key(engine_key) else { return };
        let Some((_, at_ms)) = size else { return };
        // The hints of one node are contiguous.
        match self.oldest.last_mut() {
            Some((last, oldest)) if *last == node => *oldest = at_ms.min(*oldest),
            _ => self.oldest.push((node, at_ms)),
        }
    }

    /// Updates each node's oldest hint time. Hints added during the scan are newer than its start, whether or not it
    /// saw them.
    fn end(&self, hints: &HintStore) {
        let mut by_node = hints.usage.lock();
        let nodes: Vec<NodeNumber> = by_node.nodes().map(|(node, _)| node).collect();
        for node in nodes {
            let seen = self.oldest.iter().find(|(of, _)| *of == node).map(|(_, oldest)| *oldest);
            by_node.raise_oldest(node, seen.unwrap_or(self.began_ms).min(self.began_ms));
        }
    }
}
