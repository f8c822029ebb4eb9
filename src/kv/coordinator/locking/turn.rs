//! A transaction's turn on the overlay: runs its operations, and fetches what they found missing.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use annulus_base::types::{Database, Lsn};
use annulus_model::causality::{RecordView, Time};
use annulus_model::quorum::ConsistencyLevel;
use futures_util::future::try_join_all;
use tokio::sync::OwnedMutexGuard;

use crate::coordinator::batch::NextRequest;
use crate::coordinator::leader::owned_key;
use crate::coordinator::locking::batch::{OpenBatch, Ticket};
use crate::coordinator::locking::flush::flushed_databases;
use crate::coordinator::locking::message::TxnRequest;
use crate::coordinator::receipt::{ReplicaAnswer, newest_dot};
use crate::coordinator::request::BatchRequest;
use crate::coordinator::{Batch, Coordinator, GlobalRequest, Transactions, TxnView};
use crate::replica::{
    Attempt, ChunkFetch, ChunkFetches, ChunkRequest, Failure, MissingListing, Moment, Outcome, Overlay, PageLimit,
    PageRequest, ReadCoverage, Replica, WatchState, WatchedKey,
};
use crate::wire::Blob;

/// How many chunks a batch asks for at a time. Replicas buffer their answers.
pub(super) const CHUNKS_IN_FLIGHT: usize = 4096;
/// The least and the most that one request counts for. A chunk may be large, and an answer ends at 4 MB.
const MIN_REQUEST_CHUNKS: usize = 32;
const MAX_REQUEST_CHUNKS: usize = 512;

/// Exclusive access to the overlay of a batch.
pub struct TxnTurn {
    pub(super) overlay: OwnedMutexGuard<Overlay>,
    /// The first value of `TIME`, in own time.
    pub(super) first_us: u64,
    /// Keeps the executor serving its queue while a thread has the turn of a transaction whose task is gone.
    pub(super) ticket: Ticket,
}

impl TxnTurn {
    /// Has `batch` run at the time of this turn.
    pub fn set_time_of(&self, batch: &mut Batch) {
        batch.set_time(self.overlay.time);
        batch.assigned_us = Some(self.first_us..self.first_us);
    }

    /// Records that its scripts have used up their time on the reactor.
    pub fn record_slow(&self) {
        self.ticket.0.slow_turns.fetch_add(1, Ordering::Relaxed);
    }

    /// Bytes of records and chunks that its batch has in memory.
    #[must_use]
    pub fn held_bytes(&self) -> usize {
        self.overlay.bytes()
    }

    /// Bytes of the omitted strings that its attempt has lacked.
    #[must_use]
    pub fn missing_value_bytes(&self) -> usize {
        self.overlay.plan_value_fetches(self.overlay.attempt.missing_values.iter().map(Vec::as_slice), 0).bytes
    }

    /// Returns the outcome of a request about whole databases, or `None` if the attempt has to run again.
    fn run_global(
        &mut self,
        coordinator: &Coordinator,
        batch: &mut Batch,
        input: &[u8],
        database: Database,
        global: GlobalRequest,
    ) -> Option<Result<Outcome, Failure>> {
        let replica = &coordinator.replica;
        let overlay = &mut *self.overlay;
        let at_ms = overlay.time.own_ms();
        let page = match global {
            GlobalRequest::Page(PageRequest { cursor, limit, pattern, .. })
                if !matches!(limit, PageLimit::First(_)) =>
            {
                let pattern = pattern.map(|pattern| batch.operand(pattern, input));
                overlay.page(database, pattern, cursor, limit, at_ms)?
            }
            GlobalRequest::RandomKey => overlay.random_key(database, batch.next_random(replica), at_ms)?,
            GlobalRequest::Count => return overlay.count(database, at_ms).map(|count| Ok(Outcome::Count(count))),
            GlobalRequest::CountSlot(slot) => return Some(Ok(Outcome::Count(replica.live_count_in(slot, database)))),
            GlobalRequest::Flush | GlobalRequest::FlushAll => {
                let database = matches!(global, GlobalRequest::Flush).then_some(database);
                replica.flush_overlay(overlay, &flushed_databases(database), Time::ZERO);
                return Some(Ok(Outcome::Written));
            }
            _ => Err(Failure::Refused("the command cannot run inside a transaction or script in a cluster".into())),
        };
        Some(page.map(|page| batch.store_page(&page)))
    }
}

impl TxnView for TxnTurn {
    fn time(&self, _: &Replica) -> Moment {
        self.overlay.time
    }

    fn begin_unit(&mut self) {
        self.overlay.attempt.begin_unit();
    }

    fn try_apply(&mut self, coordinator: &Coordinator, batch: &mut Batch, input: &[u8]) -> bool {
        let NextRequest { request, work, .. } = batch.next_request(input);
        match *request {
            BatchRequest::Cell(operation) => {
                let applied = coordinator.replica.apply_to_overlay(&mut self.overlay, &operation, work);
                batch.record_applied(applied).is_none()
            }
            BatchRequest::GlobalRequest(database, global) => {
                let outcome = self.run_global(coordinator, batch, input, database, global);
                outcome.map(|outcome| batch.push_outcome(outcome)).is_some()
            }
        }
    }

    fn check_watched(&mut self, replica: &Replica, watched: WatchedKey<'_>, now: Moment) -> WatchState {
        match replica.has_changed_in_overlay(&mut self.overlay, watched, now) {
            true => WatchState::Changed(Lsn(0)),
            false => WatchState::Unchanged,
        }
    }

    fn has_missing_chunks(&self) -> bool {
        !self.overlay.attempt.missing_chunks.is_empty()
    }

    fn purge_bound(&self, _: &Replica, watched: WatchedKey<'_>) -> Time {
        self.overlay.key(&Replica::cell(watched.database, watched.key)).map_or(Time::ZERO, |key| key.floor)
    }

    fn is_speculative(&self) -> bool {
        self.overlay.attempt.is_speculative || self.overlay.attempt.has_missing_data()
    }
}

impl Transactions {
    /// Adds chunks to the overlay of `open`. Returns `false` if a collection cannot be read at the version
    /// that the batch has locked.
    pub(super) async fn fetch_missing(
        &self,
        open: &OpenBatch,
        ChunkFetches { own, guard, awaited }: ChunkFetches,
    ) -> Result<bool, Failure> {
        let fetches = own.into_iter().map(|fetch| self.fetch_chunks(open, fetch));
        let mut are_current = try_join_all(fetches).await?.into_iter().all(|is_current| is_current);
        // Otherwise two transactions could wait for each other.
        drop(guard);
        if are_current && !awaited.is_empty() {
            for (_, end) in &awaited {
                end.cancelled().await;
            }
            // If all repeated a failed fetch, one after the other, each would take a timeout.
            let overlay = open.overlay.lock().await;
            are_current = awaited.iter().all(|(chunk, _)| overlay.has_chunk(chunk));
        }
        Ok(are_current)
    }

    async fn fetch_chunks(
        &self,
        open: &OpenBatch,
        ChunkFetch { source, mut request, is_read_ahead }: ChunkFetch,
    ) -> Result<bool, Failure> {
        while !request.chunks.is_empty() {
            let weight = request.chunks.len().clamp(MIN_REQUEST_CHUNKS, MAX_REQUEST_CHUNKS) as u32;
            let _permit = open.chunk_permits.acquire_many(weight).await.expect("the semaphore is never closed");
            let overlay = open.overlay.lock().await;
            if is_read_ahead && !overlay.has_room_to_read_ahead() {
                break;
            }
            overlay.check_size(self.replica.max_pair_bytes())?;
            drop(overlay);
            let chunks = match source {
                None => self.local_chunks(request.clone()).await?,
                Some(node) => {
                    let request = TxnRequest::Chunks(request.clone());
                    self.ask_txn(node, self.cluster.options().timeout, &request).await.ok().flatten()
                }
            };
            let Some(chunks) = chunks.filter(|chunks| (1..=request.chunks.len()).contains(&chunks.len())) else {
                return Ok(false);
            };
            let mut overlay = open.overlay.lock().await;
            for (cell, Blob(chunk)) in request.chunks.drain(..chunks.len()).zip(chunks) {
                if !is_read_ahead || overlay.has_room_to_read_ahead() {
                    overlay.add_chunk(cell, chunk.to_vec());
                }
            }
            overlay.check_size(self.replica.max_pair_bytes())?;
        }
        Ok(true)
    }

    /// Reads a prefix of the requested chunks, or returns `None` if the collection has changed.
    pub(super) async fn local_chunks(&self, request: ChunkRequest) -> Result<Option<Vec<Blob>>, Failure> {
        let replica = Arc::clone(&self.replica);
        let chunks = self.io.on_pool(move || replica.read_chunks(&request)).await?;
        Ok(chunks.map(|chunks| chunks.iter().map(|chunk| chunk[..].into()).collect()))
    }

    /// Adds a listing or a count to the overlay of `open`.
    pub(super) async fn fetch_listing(&self, open: &OpenBatch, missing: MissingListing) -> Result<(), Failure> {
        let coordinator = self.coordinator()?;
        let cluster = &self.cluster;
        match missing {
            MissingListing::Count(database) => {
                let count = coordinator.count_cluster_keys(cluster, database).await?;
                open.overlay.lock().await.add_count(database, count);
            }
            MissingListing::Keys { database, pattern, cursor, limit } => {
                let limit = match limit {
                    PageLimit::Examine(count) => PageLimit::Examine(open.overlay.lock().await.next_listing_keys(count)),
                    limit => limit,
                };
                let reads_all = open.overlay.lock().await.coverage == ReadCoverage::All;
                let level = if reads_all { ConsistencyLevel::All } else { ConsistencyLevel::Quorum };
                let listing = coordinator.list_locked_keys(cluster, database, pattern, cursor, limit, level).await?;
                let mut overlay = open.overlay.lock().await;
                overlay.add_listing(listing);
                overlay.check_size(self.replica.max_pair_bytes())?;
            }
        }
        Ok(())
    }

    /// Lists the keys of a valid attempt, with their lock holders, in the batch's receipt.
    pub(super) fn fill_receipt(&self, batch: &Batch, overlay: &Overlay, attempt: &Attempt, level: ConsistencyLevel) {
        let Some(receipt) = batch.receipt() else { return };
        for (cell, key) in
            BTreeSet::from_iter(attempt.cells()).into_iter().filter_map(|cell| Some((cell, overlay.key(cell)?)))
        {
            let entry = owned_key(cell).and_then(|(database, key)| receipt.begin_key(database, &key, level));
            let Some(entry) = entry else { return };
            let record = RecordView::decode_or_empty(overlay.finished_record(cell)).unwrap_or_default();
            let answer = match record.winner(self.replica.clock().now().own_ms()) {
                _ if attempt.written().any(|written| written == cell) => ReplicaAnswer::Stored,
                Some(_) => ReplicaAnswer::Value,
                None => ReplicaAnswer::Nothing,
            };
            key.holders.iter().for_each(|node| receipt.record_answer(entry, *node, ReplicaAnswer::Context));
            receipt.finish_read(entry, newest_dot(&record), answer);
        }
    }
}
