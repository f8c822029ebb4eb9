//! Catch-ups: a replica that has missed changes to a large collection fetches them, in one background task per key.
//! It starts for the leader's repair (`large_transfer.rs`), for a sync (`syncs.rs`) or for a record that was refused
//! (`refused.rs`). `docs/architecture/collections.md` explains the rules.
//!
//! ```text
//! 1  ask the other replicas for the edits since a version that is stored here
//! 2  if none has them, copy the chunks from one of them, and go back to 1 with the copied version
//! 3  prepare the result, and merge the sender's record like any other
//! 4  merge the deltas that were refused since step 1
//! ```
//!
//! A leader refuses the record in step 3, because its ballot is newer. The prepared version then stays, and is stored
//! together with the reproposal. A sync's job likewise stores what the rules of syncs accept and those of step 3 do not.
//!
//! Invariant: a replica whose catch-up takes long *yields* the partition: it neither leads nor coordinates it meanwhile.
//! *Breaks otherwise:* a restarted node takes the lead back, and the key is unavailable for the whole copy.
//! Invariant: it yields only to a live sender that is not catching up in that partition too. *Breaks otherwise:* all
//! replicas yield, and no key of the partition is available.

mod message;
mod refused;
mod syncs;
mod task;

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use annulus_base::types::{NodeNumber, PartitionId};
use annulus_model::causality::Dot;
use annulus_model::ring::PartitionPlacement;
use parking_lot::Mutex;
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;

use crate::coordinator::catch_up::message::{SenderState, dot_of, put_chunks, put_edits};
use crate::coordinator::catch_up::task::CatchUpTask;
use crate::coordinator::large_transfer::{Permits, QUEUED_FETCHES, too_many_transfers};
use crate::coordinator::leader::OwnedKey;
use crate::coordinator::{Cluster, Coordinator};
use crate::grace::MAX_REQUEST_TIMEOUT;
use crate::replica::{Failure, Replica, SyncCatchUp};
use crate::thresholds::Threshold;

pub(super) use message::CatchUpRequest;
pub(super) use refused::fetch_committed;
pub(super) use task::Goal;

/// Copies that a node receives at a time. Each keeps one page in memory.
const COPY_PERMITS: usize = 8;
/// Pause between two checks whether a catch-up has become slow, or the node is stopping.
const POLL_PAUSE: Duration = Duration::from_millis(20);

/// Counters of this node's catch-ups.
#[derive(Debug, Default)]
pub struct CatchUpStats {
    /// Catch-ups that are running or queued.
    pub running: AtomicU64,
    /// Catch-ups that needed only edits.
    pub from_edits: AtomicU64,
    /// Complete copies received.
    pub copies: AtomicU64,
    /// Bytes of edits and chunks received.
    pub received_bytes: AtomicU64,
}

impl CatchUpStats {
    /// All counters, with their names in INFO.
    #[must_use]
    pub fn named_counters(&self) -> [(&'static str, u64); 4] {
        [
            ("collections_behind", &self.running),
            ("collection_catch_ups_from_edits", &self.from_edits),
            ("collection_copies", &self.copies),
            ("collection_received_bytes", &self.received_bytes),
        ]
        .map(|(name, counter)| (name, counter.load(Ordering::Relaxed)))
    }
}

/// The state of a running catch-up.
struct CatchUp {
    partition: PartitionId,
    done: CancellationToken,
    /// Bytes received so far.
    bytes: usize,
    is_slow: bool,
    /// The sender of the last answer, while it can run the partition's commands.
    substitute: Option<NodeNumber>,
}

impl CatchUp {
    fn is_yielding(&self) -> bool {
        self.is_slow && self.substitute.is_some()
    }
}

/// The catch-ups of this node.
#[derive(Default)]
pub(super) struct CatchUps {
    /// By engine key.
    running: Mutex<BTreeMap<Vec<u8>, CatchUp>>,
    /// Lets commands skip the lock.
    is_yielding: AtomicBool,
    copy_permits: Permits<COPY_PERMITS>,
    /// The time until which the bandwidth for copies is used up.
    paced_until: Mutex<Option<Instant>>,
    progress: Mutex<Progress>,
}

/// When the catch-ups that this node runs, or sends copies to, have last made progress. A pause for bandwidth counts until its end.
#[derive(Default)]
struct Progress {
    any: Option<Instant>,
    /// By engine key. An entry outlives its catch-up, because a command that has waited for that may have too little time left.
    by_cell: BTreeMap<Vec<u8>, Instant>,
    pruned_at: Option<Instant>,
}

impl CatchUps {
    /// Whether this node yields any partition.
    #[inline]
    pub(super) fn is_yielding(&self) -> bool {
        self.is_yielding.load(Ordering::Relaxed)
    }

    fn update(&self, change: impl FnOnce(&mut BTreeMap<Vec<u8>, CatchUp>)) {
        let mut running = self.running.lock();
        change(&mut running);
        self.is_yielding.store(running.values().any(CatchUp::is_yielding), Ordering::Relaxed);
    }

    fn record_progress(&self, cell: &[u8], until: Instant) {
        let mut progress = self.progress.lock();
        progress.any = progress.any.max(Some(until));
        let now = Instant::now();
        if progress.pruned_at.is_none_or(|pruned_at| now >= pruned_at + MAX_REQUEST_TIMEOUT) {
            progress.by_cell.retain(|_, last| now < *last + MAX_REQUEST_TIMEOUT);
            progress.pruned_at = Some(now);
        }
        progress.by_cell.insert(cell.to_vec(), until);
    }

    /// Returns when the next page may be requested, after one of `bytes`. Up to a second of unused bandwidth is saved.
    fn pace(&self, bytes: usize, bandwidth: u64) -> Instant {
        let mut until = self.paced_until.lock();
        let now = Instant::now();
        let burst = Duration::from_secs(1);
        let next = until.unwrap_or(now).clamp(now, now + 10 * burst)
            + Duration::from_secs_f64(bytes as f64 / bandwidth as f64);
        *until = Some(next);
        now + (next - now).saturating_sub(burst)
    }
}

impl Cluster {
    /// How long a write waits for a copy that cannot keep up. It leaves the write enough time to succeed.
    pub(super) fn max_wait_for_copy(&self) -> Duration {
        self.options().timeout / 4
    }

    /// Whether this node yields the partition of `placement`, which must be part of the current view.
    #[inline]
    pub(super) fn yields(&self, placement: &PartitionPlacement) -> bool {
        self.catch_ups().is_yielding() && self.yields_partition(placement)
    }

    #[cold]
    fn yields_partition(&self, placement: &PartitionPlacement) -> bool {
        let view = self.view();
        // Other partitions may have equal placements.
        let is_of_placement = |catch_up: &CatchUp| std::ptr::eq(view.placement(catch_up.partition), placement);
        self.catch_ups().running.lock().values().any(|catch_up| catch_up.is_yielding() && is_of_placement(catch_up))
    }

    /// Whether a catch-up of the engine key `cell` is running.
    pub(super) fn is_catching_up(&self, cell: &[u8]) -> bool {
        self.catch_ups().running.lock().contains_key(cell)
    }

    /// When the catch-up of the engine key `cell` has last made progress, or one behind which it may be queued.
    pub(super) fn catch_up_progress(&self, cell: &[u8]) -> Option<Instant> {
        let is_pending = self.is_catching_up(cell) || self.transfers().is_repairing(cell);
        let progress = self.catch_ups().progress.lock();
        if is_pending { progress.any } else { progress.by_cell.get(cell).copied() }
    }

    /// Starts to catch up with `key`, unless a catch-up of that key is running. `sources` are
    /// asked in order. Returns a token that is cancelled at the end, whatever the result.
    pub(super) fn start_catch_up(
        &self,
        key: &OwnedKey,
        goal: Goal,
        sources: Vec<NodeNumber>,
        sync: Option<Weak<SyncCatchUp>>,
    ) -> Result<CancellationToken, Failure> {
        let (coordinator, cluster) = self.coordinator().zip(self.weak_self()).ok_or(Failure::Stopping)?;
        let cell = Replica::cell(key.0, &key.1);
        let done = CancellationToken::new();
        let partition = coordinator.replica.partition_of_cell(&cell);
        let mut running = self.catch_ups().running.lock();
        if let Some(catch_up) = running.get(&cell) {
            return Ok(catch_up.done.clone());
        }
        if running.len() >= QUEUED_FETCHES {
            return Err(too_many_transfers());
        }
        running.insert(
            cell.clone(),
            CatchUp { partition, done: done.clone(), bytes: 0, is_slow: false, substitute: None },
        );
        drop(running);
        self.stats().catch_ups.running.fetch_add(1, Ordering::Relaxed);
        self.background()
            .spawn(CatchUpTask { coordinator, cluster, key: key.clone(), cell, goal, sources, sync }.run());
        Ok(done)
    }
}

/// Waits until the leader has prepared the version `wanted` of `key`, which `node` stores, or has failed to.
///
/// # Errors
/// Returns [`Failure::NotFirst`] if this node yields the partition. The catch-up continues.
pub(super) async fn catch_up_as_leader(
    coordinator: &Coordinator,
    cluster: &Cluster,
    key: &OwnedKey,
    node: NodeNumber,
    wanted: Dot,
) -> Result<(), Failure> {
    let partition = coordinator.replica.partition_of(key.0, &key.1);
    // The next leader comes first, because only the leader can slow the writers down.
    let mut sources = coordinator.followers(cluster, key).0;
    if !sources.contains(&node) {
        sources.push(node);
    }
    let done = cluster.start_catch_up(key, Goal::AsAt(node, wanted), sources, None)?;
    while timeout(POLL_PAUSE, done.cancelled()).await.is_err() {
        if cluster.yields(cluster.view().placement(partition)) {
            return Err(Failure::NotFirst);
        }
    }
    Ok(())
}

impl CatchUpRequest {
    /// Answers a replica that is catching up with `key`.
    pub(super) async fn serve(
        self,
        coordinator: &Coordinator,
        cluster: &Cluster,
        key: &OwnedKey,
    ) -> Result<Vec<u8>, Failure> {
        let replica = Arc::clone(&coordinator.replica);
        let cell = Replica::cell(key.0, &key.1);
        let partition = replica.partition_of_cell(&cell);
        // Even a catch-up that has just begun counts, because it may become slow before the next answer.
        let is_behind = cluster.catch_ups().running.lock().values().any(|it| it.partition == partition);
        let is_busy = is_behind || !cluster.coordinates(cluster.view().placement(partition));
        let mut state = SenderState { is_busy, is_urgent: cluster.transfers().blocks_writes(key) };
        match self {
            CatchUpRequest::Edits(known) => {
                let known = known.into_iter().map(|(actor, time)| dot_of(actor, time));
                let fence = replica.advertised_fence(partition);
                let read = move || {
                    let (page, position) = replica.large().edit_page(&cell, &known.collect::<Vec<_>>())?;
                    let mut answer = state.encode();
                    put_edits(&mut answer, fence, &page);
                    Ok((answer, position))
                };
                let (answer, position) = coordinator.io.on_copy_thread(read).await?;
                coordinator.io.await_copy_durable(position).await?;
                Ok(answer)
            }
            CatchUpRequest::Chunks { id, chunk_set, page } => {
                state.is_urgent |= replica.large_store().sources.is_urgent(id);
                // The copy may keep the link so busy that its receiver cannot be asked in time.
                cluster.catch_ups().record_progress(&cell, Instant::now());
                let read = move || {
                    let page = replica.large().chunk_page(&cell, chunk_set, id, page)?;
                    let mut answer = state.encode();
                    answer.reserve(Threshold::CatchUpPageBytes.get());
                    put_chunks(&mut answer, &page);
                    Ok(answer)
                };
                coordinator.io.on_copy_thread(read).await
            }
        }
    }
}
