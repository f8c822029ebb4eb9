//! Cluster-wide key scans and counts: SCAN, KEYS, RANDOMKEY and DBSIZE.
//!
//! A page merges the pages of several members: for each partition as many as the consistency level requires, this node
//! first. The union is cut at the smallest cursor, so a scan is stateless and can continue on whichever members are up.
//! A key on which its replicas agree is returned directly. Any other key is read like a GET at the same level and
//! returned if it has a value. A scan thus agrees with GET, and performs read repair as it goes.
//!
//! `coordinator/scan/window.rs` chooses the members for a range of the ring and `coordinator/scan/merge.rs` merges
//! their pages; neither does IO. `coordinator/scan/round.rs` sends the requests, `coordinator/scan/count.rs` sums the
//! counts of one live replica per partition, and `coordinator/scan/serve.rs` is the replica side.
//!
//! Invariant: a page returns a cursor beyond its start, after a bounded amount of work.
//! Invariant: only a partition's own replicas are believed about its keys.
//!
//! Commands about a node's own share (`CLUSTER GETKEYSINSLOT`, `INFO`) are not handled here.

mod count;
mod merge;
mod round;
mod serve;
#[cfg(test)]
mod tests;
mod window;

use std::ops::Range;
use std::sync::Arc;

use annulus_base::types::{Database, Lsn, SLOTS, Slot};
use annulus_model::quorum::ConsistencyLevel;
use tokio::time::Instant;

use crate::coordinator::locking::HolderQuery;
use crate::coordinator::scan::merge::{KeyList, MergedPage, merge_pages};
use crate::coordinator::scan::round::{MemberPage, ScanRound};
use crate::coordinator::scan::window::{ScanWindow, next_window};
use crate::coordinator::{Batch, Cluster, ClusterView, ConsistencyLevels, Coordinator, GlobalRequest, MemoryUse};
use crate::replica::{
    Action, Failure, KeyListing, Outcome, Page, PageConsumer, PageLimit, PageQuery, PageRequest, Replica,
};
use crate::thresholds::Threshold;
use crate::wire::KeyPageRequest;

/// Maximum number of keys that a member examines for one message.
const PART_KEYS: usize = 1 << 16;
/// The keys of a short part. Sixteen of those run at a time, because each may have to skip many tombstones, or two longer ones.
const SHORT_PART_KEYS: usize = 4096;
/// Maximum number of parts in a resumable page. Members skip a bounded number of deleted keys per part and report them
/// as not examined.
const PAGE_PARTS: usize = 16;
/// Maximum number of keys that a page examines, whatever the client asks for.
const PAGE_KEYS: usize = 1 << 20;
/// A resumable page ends once its keys take this many bytes.
const PAGE_BYTES: usize = 16 << 20;
/// Hard limit on the bytes of keys in one page.
const PAGE_BYTES_MAX: usize = 256 << 20;
/// With more disputed keys in one part, a replica is far behind, and a majority is listed rather than all those keys locked.
const MAX_DISPUTES_OF_ALL: usize = 256;
/// Keys examined in the first attempt to find a random key.
const RANDOM_KEYS: usize = 16;

// Full parts must suffice for the largest page.
const _: () = assert!(PAGE_PARTS * PART_KEYS >= PAGE_KEYS);
// Spans use 32-bit offsets.
const _: () = assert!(PAGE_BYTES < PAGE_BYTES_MAX && PAGE_BYTES_MAX < u32::MAX as usize / 2);

/// The cursor after the last slot.
const END_CURSOR: u64 = cursor_of(SLOTS);

/// The cursor at which a slot begins.
const fn cursor_of(slot: u16) -> u64 {
    (slot as u64) << 32
}

/// The slot of a cursor, or `None` after the last slot.
fn slot_at(cursor: u64) -> Option<Slot> {
    u16::try_from(cursor >> 32).ok().filter(|slot| *slot < SLOTS).map(Slot)
}

/// A scan in progress, which collects keys part by part.
struct ClusterScan<'a> {
    coordinator: &'a Coordinator,
    cluster: &'a Cluster,
    round: ScanRound<'a>,
    database: Database,
    level: ConsistencyLevel,
    pattern: Option<Vec<u8>>,
    now_ms: u64,
    /// How many members the next window may ask.
    max_nodes: usize,
    keys: KeyList,
    /// If set, the keys on which the replicas disagree are listed here too instead of being read, because they are locked.
    unverified: Option<KeyList>,
    /// A transaction must notice a delete that only a minority has. Asking all replicas is cheaper than comparing tombstones.
    prefers_all: bool,
    /// The local position that must be durable before the keys are returned.
    position: Lsn,
}

/// How far one part of a scan got.
struct PartProgress {
    next: u64,
    examined: usize,
}

impl Coordinator {
    /// Executes the next request of `batch`, which concerns whole databases, across the cluster.
    pub(super) async fn run_cluster_global(
        &self,
        cluster: &Cluster,
        batch: &mut Batch,
        input: &[u8],
        database: Database,
        global: GlobalRequest,
    ) {
        loop {
            let begun = Instant::now();
            let Err(failure) = self.try_cluster_global(cluster, batch, input, database, global).await else { return };
            if let Err(failure) = self.roles().txns.check_progress(HolderQuery::default(), begun, failure).await {
                return batch.fail_operation(failure);
            }
            batch.refresh_time(&self.replica);
        }
    }

    /// Makes one attempt at such a request. If it returns an error, the request has no outcome yet.
    async fn try_cluster_global(
        &self,
        cluster: &Cluster,
        batch: &mut Batch,
        input: &[u8],
        database: Database,
        global: GlobalRequest,
    ) -> Result<(), Failure> {
        let (page, position) = match global {
            GlobalRequest::Page(request) if !matches!(request.limit, PageLimit::First(_)) => {
                let pattern = request.pattern.map(|pattern| batch.operand(pattern, input).to_vec());
                ClusterScan::new(self, cluster, &*batch, database, pattern).page(request).await?
            }
            GlobalRequest::RandomKey => ClusterScan::new(self, cluster, &*batch, database, None).random_key().await?,
            GlobalRequest::Count => return self.count(cluster, batch, database, 0..SLOTS).await,
            GlobalRequest::CountRange { first, end } => return self.count(cluster, batch, database, first..end).await,
            // These concern only this node's share, or go through the agreed topology.
            _ => {
                self.run_global(batch, input, database, global).await;
                return Ok(());
            }
        };
        let outcome = batch.store_page(&page);
        batch.finish_operation(outcome, position);
        Ok(())
    }
}

/// Waits for the transactions that have locked keys here. Their release needs a majority, which a weak `level` must not depend on.
async fn await_local_locks(coordinator: &Coordinator, level: ConsistencyLevel) -> Result<(), Failure> {
    if !level.has_query() && coordinator.cluster().is_some_and(|cluster| cluster.is_cut_off()) {
        return Ok(());
    }
    coordinator.roles().txns.await_key_locks(coordinator.replica.locks().all()).await
}

impl Coordinator {
    /// A page of this node's keys, for a read at `level`.
    async fn local_page(&self, order: PageQuery, level: ConsistencyLevel) -> Result<Page, Failure> {
        await_local_locks(self, level).await?;
        let replica = Arc::clone(&self.replica);
        self.io.on_pool(move || replica.page(&order)).await
    }

    /// Lists keys of a database for the transaction that has locked it.
    pub(super) async fn list_locked_keys(
        &self,
        cluster: &Cluster,
        database: Database,
        pattern: Option<Vec<u8>>,
        cursor: u64,
        limit: PageLimit,
        level: ConsistencyLevel,
    ) -> Result<KeyListing, Failure> {
        let mut batch = Batch::default();
        batch.clear(self.replica.clock().now());
        let mut scan = ClusterScan::new(self, cluster, &batch, database, pattern.clone());
        (scan.level, scan.prefers_all) = (level, level != ConsistencyLevel::All);
        scan.unverified = Some(KeyList::default());
        let next = scan.fill_page(cursor..END_CURSOR, limit).await?;
        let cells =
            |keys: &KeyList| keys.spans.iter().map(|key| Replica::cell(database, key.of(&keys.bytes))).collect();
        let listed = cells(&scan.keys);
        let disputed = scan.unverified.as_ref().map(cells).unwrap_or_default();
        Ok(KeyListing { database, pattern, cursors: cursor..next, cells: listed, disputed })
    }
}

impl<'a> ClusterScan<'a> {
    fn new(
        coordinator: &'a Coordinator,
        cluster: &'a Cluster,
        batch: &Batch,
        database: Database,
        pattern: Option<Vec<u8>>,
    ) -> Self {
        ClusterScan {
            coordinator,
            cluster,
            round: ScanRound::new(coordinator, cluster),
            database,
            level: batch.levels(batch.done()).read,
            pattern,
            now_ms: batch.now().own_ms(),
            max_nodes: 0,
            keys: KeyList::default(),
            unverified: None,
            prefers_all: false,
            position: Lsn(0),
        }
    }

    /// Returns the page that a client requested.
    async fn page(mut self, request: PageRequest) -> Result<(Page, Lsn), Failure> {
        let end = cursor_of(request.end_slot.min(SLOTS));
        let next = self.fill_page(request.cursor..end, request.limit).await?;
        let cursor = match request.limit {
            PageLimit::Examine(_) if next < end => next,
            _ => 0,
        };
        Ok(self.finish(cursor))
    }

    /// Returns a random key, if there is any: one of the first after a random cursor. Keys after a gap are more likely.
    async fn random_key(mut self) -> Result<(Page, Lsn), Failure> {
        let random = self.coordinator.replica.next_random();
        let place = match self.database.only_slot() {
            Some(slot) => cursor_of(slot.0) + (random >> 32),
            None => random % END_CURSOR,
        };
        let mut examine = RANDOM_KEYS;
        for mut range in [place..END_CURSOR, 0..place] {
            while !range.is_empty() && self.keys.is_empty() {
                let part = self.scan_part(range.clone(), examine).await?;
                range.start = part.next;
                examine = PART_KEYS.min(examine * 4);
            }
        }
        self.keys.keep_one(random);
        Ok(self.finish(0))
    }

    fn finish(self, cursor: u64) -> (Page, Lsn) {
        let KeyList { bytes, spans } = self.keys;
        (Page { keys: spans, bytes, cursor, ..Page::default() }, self.position)
    }

    /// Scans parts from the start of the range until the page is full. Returns the next cursor.
    async fn fill_page(&mut self, mut range: Range<u64>, limit: PageLimit) -> Result<u64, Failure> {
        let (wanted, most_parts) = match limit {
            PageLimit::Examine(count) => (count.clamp(1, PAGE_KEYS), PAGE_PARTS),
            PageLimit::First(_) | PageLimit::All(_) => (usize::MAX, usize::MAX),
        };
        let mut examined = 0;
        let mut parts = 0;
        while !range.is_empty() && examined < wanted && parts < most_parts {
            parts += 1;
            // Listing a small database needs no long part.
            let may_be_small = wanted == usize::MAX && examined < SHORT_PART_KEYS && self.unverified.is_none();
            let examine = if may_be_small { SHORT_PART_KEYS } else { PART_KEYS.min(wanted - examined) };
            let part = self.scan_part(range.clone(), examine).await?;
            range.start = part.next;
            examined += part.examined;
            match limit {
                PageLimit::All(most) if self.keys.len() > most => return Err(Failure::TooManyKeys { limit: most }),
                _ if self.keys.bytes.len() > PAGE_BYTES_MAX => {
                    return Err(Failure::TooManyKeyBytes { limit: PAGE_BYTES_MAX });
                }
                PageLimit::Examine(_) if self.keys.bytes.len() >= PAGE_BYTES => break,
                PageLimit::First(count) if self.keys.len() >= count => break,
                _ => {}
            }
        }
        Ok(range.start)
    }

    /// Scans one part from the start of the range, with at least one key if there is any.
    async fn scan_part(&mut self, range: Range<u64>, examine: usize) -> Result<PartProgress, Failure> {
        let Some(from) = slot_at(range.start) else { return Ok(PartProgress { next: range.end, examined: 0 }) };
        let memory = self.coordinator.client_memory();
        let bytes = memory.limit(MemoryUse::Scans) / if examine <= SHORT_PART_KEYS { 16 } else { 2 };
        // A transaction holds up its database, and its batch runs one listing at a time.
        let reservation =
            if self.unverified.is_none() { Some(memory.reserve(MemoryUse::Scans, bytes).await) } else { None };
        self.round.begin_part();
        let union = loop {
            if let Some(union) = self.query_window(range.clone(), from, examine).await? {
                break union;
            }
        };
        drop(reservation);
        self.keys.append(&union.agreed)?;
        match &mut self.unverified {
            Some(unverified) => unverified.append(&union.disputed).and(self.keys.append(&union.disputed))?,
            None => self.verify_keys(&union.disputed).await?,
        }
        Ok(PartProgress { next: union.next, examined: union.examined })
    }

    /// Queries the members that cover the start of the range, which lies in slot `from`. Returns `None` if other
    /// members have to be tried.
    async fn query_window(
        &mut self,
        range: Range<u64>,
        from: Slot,
        examine: usize,
    ) -> Result<Option<MergedPage>, Failure> {
        let view = self.cluster.view();
        let mut order = self.round.order();
        let of_all = self.window_of_all(&view, from);
        let is_optional = of_all.is_some();
        let with_tombstones = self.unverified.is_some() && !is_optional && self.level != ConsistencyLevel::All;
        let window = of_all.map_or_else(|| next_window(&view, self.level, self.max_nodes, from, &mut order), Ok);
        let window = window.map_err(|short| self.round.shortfall_error(&view, &short))?;
        let range = range.start..range.end.min(cursor_of(window.end_slot));
        let ask = KeyPageRequest {
            database: self.database,
            cursor: range.start,
            // Rounds up, so that a slot which the range ends in is included.
            end_slot: u16::try_from(range.end.div_ceil(cursor_of(1))).unwrap_or(SLOTS),
            examine: u32::try_from(examine).unwrap_or(u32::MAX),
            pattern: self.pattern.as_deref(),
            with_tombstones,
        };
        let asks = window.nodes.iter().map(|node| (*node, ask.message())).collect();
        let pending = self.round.send(&view, asks)?;
        let own = if window.nodes.contains(&self.cluster.me()) {
            let page = match self.coordinator.local_page(peer_page_order(&ask, self.now_ms), self.level).await {
                Err(failure @ Failure::Storage(_)) => {
                    self.round.fail_locally(failure);
                    return Ok(None);
                }
                page => page?,
            };
            self.position = self.position.max(self.coordinator.replica.visible_lsn());
            Some(MemberPage::from_local(self.cluster.me(), page))
        } else {
            None
        };
        let Some(mut pages) = self.round.collect_pages(pending, range.start).await? else { return Ok(None) };
        pages.extend(own);
        // If the window was sparse, the next one covers more of the ring.
        self.max_nodes = window.nodes.len() * 2;
        let merged = merge_pages(self.database, consumer_of(&ask), &pages, range, &view.topology)?;
        if is_optional && merged.disputed.len() > MAX_DISPUTES_OF_ALL {
            self.prefers_all = false;
            return Ok(None);
        }
        Ok(Some(merged))
    }

    /// Returns a window with all replicas, if the scan prefers that and none of them is slow or still filling.
    fn window_of_all(&self, view: &ClusterView, from: Slot) -> Option<ScanWindow> {
        let mut order = self.prefers_all.then(|| self.round.order())?;
        let is_stalled = |node| node != self.cluster.me() && self.cluster.members().pace(node).is_stalled();
        let window = next_window(view, ConsistencyLevel::All, self.max_nodes, from, &mut |placement| {
            let mut nodes = order(placement);
            nodes.retain(|node| !placement.is_pending(*node) && !is_stalled(*node));
            nodes
        });
        window.ok()
    }

    /// Reads `keys` at the scan's level and adds those that have a value.
    async fn verify_keys(&mut self, keys: &KeyList) -> Result<(), Failure> {
        for spans in keys.spans.chunks(Threshold::DisputedKeys.get()) {
            let mut batch = Batch::default();
            batch.clear(self.now_ms);
            batch.set_levels(ConsistencyLevels { read: self.level, ..ConsistencyLevels::default() });
            for span in spans {
                let key = batch.store(span.of(&keys.bytes));
                batch.push(self.database, key, Action::Stat);
            }
            let end = spans.len();
            while batch.done() < end {
                Box::pin(self.coordinator.replicate_segment(self.cluster, &mut batch, &[], end)).await;
            }
            self.position = self.position.max(batch.position());
            if let Some(failure) = batch.failure(0, end) {
                return Err(failure.clone());
            }
            for (index, span) in spans.iter().enumerate() {
                if matches!(batch.outcome(index), Outcome::Found(_)) {
                    self.keys.push(span.of(&keys.bytes))?;
                }
            }
        }
        Ok(())
    }
}

fn consumer_of(ask: &KeyPageRequest<'_>) -> PageConsumer {
    if ask.with_tombstones { PageConsumer::Txn } else { PageConsumer::Node }
}

/// Converts another node's page request into a job for the replica.
fn peer_page_order(ask: &KeyPageRequest<'_>, now_ms: u64) -> PageQuery {
    let limit = PageLimit::Examine((ask.examine as usize).min(PART_KEYS));
    PageQuery {
        database: ask.database,
        request: PageRequest { cursor: ask.cursor, end_slot: ask.end_slot, limit, pattern: None },
        pattern: ask.pattern.map(<[u8]>::to_vec),
        now: now_ms.into(),
        consumer: consumer_of(ask),
    }
}
