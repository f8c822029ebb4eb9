//! Repair of a large collection on replicas that have missed changes to it.
//!
//! Reads between replicas and reproposals carry only a collection's header. A replica fetches the elements by a catch-up
//! (`catch_up/mod.rs`). The partition's leader runs at most one repair per key, in a task of its own:
//!
//! ```text
//! 1  if its own copy is behind, it fetches the elements from a replica that has them
//! 2  it reproposes the key under its ballot, because replicas refuse versions of older ones
//! 3  it sends the header to the other replicas; those that are behind fetch the elements from the leader
//! ```
//!
//! Writes go on during step 3, unless their quorum needs the lagging replica. That replica refuses their deltas, keeps
//! them, and applies them after what it has fetched. *Breaks otherwise:* on a busy key it is behind again at the end.
//!
//! Invariant: the leader stores fetched elements only together with its reproposal, and a follower only through the
//! usual ballot check.
//!
//! Permits bound the collections that a node keeps in memory. There is one pool each for repairs, transaction log
//! recoveries and fetches as a follower. A holder waits only for pools later in that list, on any node.
//! *Breaks otherwise:* with one pool, two nodes whose recoveries hold all permits wait for each other's fetches.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use annulus_base::types::NodeNumber;
use annulus_model::causality::{Dot, Record, RecordDraft, RecordView, Time};
use annulus_model::quorum::{ConsistencyLevel, QuorumOp};
use futures_util::FutureExt as _;
use futures_util::stream::{self, FuturesUnordered, StreamExt as _};
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tokio_util::sync::CancellationToken;

use crate::coordinator::batch::OnTransfer;
use crate::coordinator::catch_up::Goal;
use crate::coordinator::cell_loader::{CellLoader, POLLS_PER_KEY};
use crate::coordinator::leader::{LeaderRequest, OwnedKey, owned_key};
use crate::coordinator::{Cluster, Coordinator};
use crate::replica::{Failure, MergeResult, RecordOrigin, Replica, Repropose, has_delta, missing_versions, put_record};

/// Time for one page.
pub(super) const PAGE_TIMEOUT: Duration = Duration::from_secs(30);
/// How long the leader waits for a follower to fetch a collection.
const FETCH_TIMEOUT: Duration = Duration::from_secs(300);
/// A follower whose catch-up takes longer than this answers [`STILL_FETCHING`].
const PROGRESS_INTERVAL: Duration = Duration::from_millis(500);
const STILL_FETCHING: &[u8] = &[1];
/// Buffered deltas that are merged before other tasks get their turn.
const DELTAS_PER_TURN: usize = 64;
/// Pause after a failure.
pub(super) const RETRY_PAUSE: Duration = Duration::from_millis(20);
/// Pause between two checks whether a delta has arrived.
const POLL_PAUSE: Duration = Duration::from_millis(1);
/// Bytes of deltas that a follower buffers per key during a fetch. Beyond that it needs another fetch.
const DELTA_BYTES: usize = 32 << 20;
/// Repairs that one anti-entropy request runs at a time.
const PARALLEL: usize = 8;
/// Permits in each pool for fetching.
const FETCH_PERMITS: usize = 4;
/// Fetches that a follower runs or queues. Each occupies a request slot of the leader's connection, which pages need too.
pub(super) const QUEUED_FETCHES: usize = 256;

/// A node-wide pool of permits.
pub(super) struct Permits<const COUNT: usize>(Arc<Semaphore>);

impl<const COUNT: usize> Default for Permits<COUNT> {
    fn default() -> Self {
        Permits(Arc::new(Semaphore::new(COUNT)))
    }
}

impl<const COUNT: usize> Permits<COUNT> {
    pub(super) async fn acquire(&self) -> TransferPermit {
        Arc::new(Arc::clone(&self.0).acquire_owned().await.expect("the semaphore is never closed"))
    }
}

/// Shared by all collections that one batch fetches, so that it never waits for a second one.
pub(super) type TransferPermit = Arc<OwnedSemaphorePermit>;

/// How long writes of a key wait for its repair.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum WriteBlocking {
    Never,
    UntilMajority,
    /// A majority was not enough for some write.
    UntilDone,
}

/// The progress of a repair. A token is cancelled when its stage is over, even if that has failed.
#[derive(Clone)]
pub(super) struct CollectionRepair {
    /// Steps 1 and 2.
    pub(super) leader: CancellationToken,
    /// Step 3, for a majority of the replicas.
    majority: CancellationToken,
    /// All steps.
    pub(super) done: CancellationToken,
    blocks: WriteBlocking,
}

impl CollectionRepair {
    /// The stage that blocked writes wait for.
    pub(super) fn writable(&self) -> &CancellationToken {
        if self.blocks == WriteBlocking::UntilDone { &self.done } else { &self.majority }
    }
}

/// Deltas that were refused during a fetch.
#[derive(Default)]
struct Deltas {
    records: Vec<(Record, Time)>,
    bytes: usize,
}

/// The transfers that this node takes part in.
#[derive(Default)]
pub(super) struct Transfers {
    repairs: Mutex<BTreeMap<OwnedKey, CollectionRepair>>,
    /// The number of running repairs, which lets commands skip the lock.
    running: AtomicUsize,
    /// By engine key, for each collection that this node fetches as a follower.
    deltas: Mutex<BTreeMap<Vec<u8>, Deltas>>,
    repair_permits: Permits<FETCH_PERMITS>,
    recovery_permits: Permits<FETCH_PERMITS>,
    follower_permits: Permits<FETCH_PERMITS>,
}

impl Transfers {
    /// Whether any repair is running.
    pub(super) fn has_repairs(&self) -> bool {
        self.running.load(Ordering::Relaxed) > 0
    }

    /// Whether a repair of the engine key `cell` is running.
    pub(super) fn is_repairing(&self, cell: &[u8]) -> bool {
        self.has_repairs() && owned_key(cell).is_some_and(|key| self.repairs.lock().contains_key(&key))
    }

    /// Whether writes of `key` have to wait for its repair.
    pub(super) fn blocks_writes(&self, key: &OwnedKey) -> bool {
        self.repairs
            .lock()
            .get(key)
            .is_some_and(|repair| repair.blocks != WriteBlocking::Never && !repair.writable().is_cancelled())
    }

    /// Keeps the refused deltas of `cell` until the guard is dropped.
    pub(super) fn buffer_deltas<'a>(&'a self, cell: &'a [u8]) -> FetchGuard<'a> {
        self.deltas.lock().insert(cell.to_vec(), Deltas::default());
        FetchGuard(self, cell)
    }

    /// Waits for a permit to keep the fetched elements and the deltas of one key in memory.
    pub(super) async fn follower_permit(&self) -> TransferPermit {
        self.follower_permits.acquire().await
    }

    /// Keeps a refused delta if `cell` is being fetched, and returns whether it is.
    pub(super) fn keep_delta(&self, cell: &[u8], record: &RecordView<'_>, fence: Time) -> bool {
        let mut all = self.deltas.lock();
        let Some(deltas) = all.get_mut(cell) else { return false };
        if deltas.bytes < DELTA_BYTES {
            let record = RecordDraft::from_record(record).to_record();
            deltas.bytes += record.as_bytes().len();
            deltas.records.push((record, fence));
        }
        true
    }

    /// Waits for a permit to fetch as the leader, for a transaction log recovery or for a repair.
    pub(super) async fn leader_permit(&self, is_recovery: bool) -> TransferPermit {
        let permits = if is_recovery { &self.recovery_permits } else { &self.repair_permits };
        permits.acquire().await
    }
}

pub(super) fn too_many_transfers() -> Failure {
    Failure::Unavailable("too many collections are being transferred".into())
}

/// Ends a repair when its task ends, however it ends.
struct RepairGuard(Arc<Cluster>, OwnedKey);

impl Drop for RepairGuard {
    fn drop(&mut self) {
        let transfers = self.0.transfers();
        let repair = transfers.repairs.lock().remove(&self.1);
        transfers.running.fetch_sub(1, Ordering::Relaxed);
        if let Some(repair) = repair {
            repair.done.cancel();
        }
    }
}

/// Buffers the deltas of an engine key until dropped.
pub(super) struct FetchGuard<'a>(&'a Transfers, &'a [u8]);

impl Drop for FetchGuard<'_> {
    fn drop(&mut self) {
        self.0.deltas.lock().remove(self.1);
    }
}

impl Cluster {
    /// Starts the repair of `key` unless it is running. Further writes of the key wait for it at least as `blocks` says.
    pub(super) fn repair(&self, key: OwnedKey, blocks: WriteBlocking) -> CollectionRepair {
        let transfers = self.transfers();
        let mut repairs = transfers.repairs.lock();
        if let Some(repair) = repairs.get_mut(&key) {
            repair.blocks = repair.blocks.max(blocks);
            return repair.clone();
        }
        let done = CancellationToken::new();
        let repair = CollectionRepair { leader: done.child_token(), majority: done.child_token(), done, blocks };
        let Some((coordinator, cluster)) = self.coordinator().zip(self.weak_self()) else {
            repair.done.cancel();
            return repair;
        };
        repairs.insert(key.clone(), repair.clone());
        transfers.running.fetch_add(1, Ordering::Relaxed);
        drop(repairs);
        let running = RepairGuard(cluster, key);
        let stages = repair.clone();
        self.background().spawn(async move { coordinator.run_repair(&running, &stages).await });
        repair
    }

    /// Repairs `keys` in the background, and waits for the repairs until `until` at the latest.
    pub(super) async fn repair_all(&self, keys: Vec<OwnedKey>, blocks: WriteBlocking, until: Instant) {
        if keys.is_empty() {
            return;
        }
        let Some(cluster) = self.weak_self() else { return };
        let all = stream::iter(keys).for_each_concurrent(PARALLEL, move |key| {
            let done = (!cluster.background().is_closed()).then(|| cluster.repair(key, blocks).done);
            async move {
                if let Some(done) = done {
                    done.cancelled().await;
                }
            }
        });
        drop(timeout_at(until, self.background().spawn(all)).await);
    }
}

impl Coordinator {
    async fn run_repair(&self, RepairGuard(cluster, key): &RepairGuard, repair: &CollectionRepair) {
        if let Err(failure) = self.repropose_fetched(cluster, std::slice::from_ref(key)).await {
            tracing::debug!(%failure, "a large collection was not reproposed to a majority");
            sleep(RETRY_PAUSE).await;
        }
        repair.leader.cancel();
        // Also after a failure, which lagging followers may have caused.
        self.update_followers(cluster, key, Some(&repair.majority)).await;
    }

    /// Steps 1 and 2 of the repairs of `keys`. Versions that are prepared need not be fetched.
    pub(super) async fn repropose_fetched(&self, cluster: &Cluster, keys: &[OwnedKey]) -> Result<(), Failure> {
        let are_all_live = keys.iter().map(|key| self.followers(cluster, key)).all(|(live, all)| live.len() == all);
        // `Always` waits for every replica that is connected.
        let mode = if are_all_live { Repropose::Always } else { Repropose::ForTxnLog };
        let mut batch = self.repropose_batch(keys, mode, ConsistencyLevel::Quorum);
        batch.on_transfer = OnTransfer::Fetch;
        self.run_reproposal(cluster, &mut batch).await?;
        keys.iter().for_each(|key| self.replica.large_store().forget_fetched(&Replica::cell(key.0, &key.1)));
        Ok(())
    }

    /// The other replicas of `key` that show signs of life, and how many others are connected.
    pub(super) fn followers(&self, cluster: &Cluster, (database, key): &OwnedKey) -> (Vec<NodeNumber>, usize) {
        let view = cluster.view();
        let nodes = view.placement(self.replica.partition_of(*database, key)).nodes();
        let mut nodes: Vec<_> = nodes.filter(|node| *node != cluster.me() && cluster.is_reachable(*node)).collect();
        let connected = nodes.len();
        nodes.retain(|node| cluster.is_responsive(*node));
        (nodes, connected)
    }

    /// Has the other replicas fetch the collection at `key` if they are behind. Cancels `majority` once a majority has
    /// it. From then on, does not wait for long catch-ups, so that the next repair can serve another replica.
    pub(super) async fn update_followers(
        &self,
        cluster: &Cluster,
        key: &OwnedKey,
        majority: Option<&CancellationToken>,
    ) {
        let all = async { while self.ask_followers(cluster, key, majority).await {} };
        tokio::pin!(all);
        // A node that stops waits for its tasks.
        while timeout_at(Instant::now() + RETRY_PAUSE, &mut all).await.is_err() && !cluster.background().is_closed() {}
    }

    /// Sends the header of `key` to the other replicas, and returns whether one that a majority needs is still fetching.
    async fn ask_followers(&self, cluster: &Cluster, key: &OwnedKey, majority: Option<&CancellationToken>) -> bool {
        let cell = Replica::cell(key.0, &key.1);
        let mut header = Vec::new();
        let mut loader = CellLoader::new(&self.io, cluster);
        let shown = loader.read(&cell, &Vec::new, &mut |record| put_record(record, &mut header)).await;
        drop(loader);
        if shown.is_err() || !RecordView::decode(&header).is_ok_and(|header| has_delta(&header)) {
            return false;
        }
        let request = LeaderRequest::CatchUp { key: key.clone(), leader: cluster.me(), header };
        let asked = self.followers(cluster, key).0.into_iter();
        let ask = |node| self.roles().leader.call_unless_hung(node, &request, FETCH_TIMEOUT).map(move |it| (node, it));
        let mut answers: FuturesUnordered<_> = asked.map(ask).collect();
        // While the partition moves, this is a majority of both preference lists.
        let quorum = cluster.view().requirement(ConsistencyLevel::Quorum, self.replica.partition_of_cell(&cell));
        let mut caught_up = vec![cluster.me()];
        let mut has_quorum = false;
        let mut is_fetching = false;
        while let Some((node, answer)) = answers.next().await {
            is_fetching |= answer.as_deref() == Some(STILL_FETCHING);
            caught_up.extend(answer.filter(|answer| answer != STILL_FETCHING).map(|_| node));
            has_quorum = quorum.shortfall(QuorumOp::Write, quorum.set_of(caught_up.iter().copied())).is_none();
            if has_quorum && let Some(majority) = majority {
                majority.cancel();
            }
        }
        is_fetching && !has_quorum
    }

    /// A version in `theirs` whose elements are neither included there nor stored at `cell`. With `accepts_prepared`,
    /// they may also be prepared.
    pub(super) async fn missing_locally(
        &self,
        cluster: &Cluster,
        cell: &[u8],
        theirs: &RecordView<'_>,
        accepts_prepared: bool,
    ) -> Result<Option<Dot>, Failure> {
        let mut missing = None;
        let visit = &mut |mine: &RecordView<'_>| {
            let mut dots = missing_versions(mine, theirs).map(|version| version.dot);
            missing = dots.find(|dot| !(accepts_prepared && self.replica.large_store().is_prepared(cell, *dot, mine)));
        };
        CellLoader::new(&self.io, cluster).read(cell, &Vec::new, visit).await?;
        Ok(missing)
    }

    /// Fetches the collection at `key`, unless this replica has the versions of `header`. Returns the answer to `leader`.
    pub(super) async fn catch_up(
        &self,
        cluster: &Cluster,
        key: &OwnedKey,
        leader: NodeNumber,
        header: &[u8],
    ) -> Result<Vec<u8>, Failure> {
        let cell = Replica::cell(key.0, &key.1);
        let header = RecordView::decode(header).unwrap_or_default();
        let mut polls = 0;
        // The delta that produces this version may still be in flight.
        let wanted = loop {
            match self.missing_locally(cluster, &cell, &header, false).await? {
                None => return Ok(Vec::new()),
                Some(wanted) if polls == POLLS_PER_KEY => break wanted,
                Some(_) => polls += 1,
            }
            sleep(POLL_PAUSE).await;
        };
        let promised = self.replica.leadership().promised(self.replica.partition_of_cell(&cell));
        if header.greatest().and_then(|it| it.derivation).is_some_and(|source| Some(source.ballot) < promised) {
            return Err(Failure::Deposed);
        }
        let others = self.followers(cluster, key).0.into_iter().filter(|node| *node != leader);
        let done = cluster.start_catch_up(
            key,
            Goal::AtLeast(wanted),
            std::iter::once(leader).chain(others).collect(),
            None,
        )?;
        if timeout(PROGRESS_INTERVAL, done.cancelled()).await.is_err() {
            return Ok(STILL_FETCHING.to_vec());
        }
        self.missing_locally(cluster, &cell, &header, false).await?.map_or(Ok(Vec::new()), |_| Err(Failure::Changed))
    }

    /// Merges a fetched record, and then the deltas that were refused meanwhile. With `is_for_sync`, the job of a sync
    /// deals with what is refused.
    pub(super) async fn store_fetched(
        &self,
        cluster: &Cluster,
        cell: &[u8],
        record: Record,
        fence: Time,
        is_for_sync: bool,
    ) -> Result<(), Failure> {
        let mut records = vec![(record, fence)];
        let mut loader = CellLoader::new(&self.io, cluster);
        let mut merged = 0_usize;
        while !records.is_empty() {
            for (record, fence) in records {
                if !cluster.view().placement(self.replica.partition_of_cell(cell)).includes(cluster.me()) {
                    return Err(Failure::Moved);
                }
                let origin = RecordOrigin {
                    fence,
                    latest: None,
                    may_be_late: true,
                    counts_for_quorum: false,
                    bootstrap_source: None,
                    commit: None,
                };
                match loader.merge(cell, &Vec::new, &record.view(), origin).await? {
                    MergeResult::Stored(_) if merged == 0 => self.replica.large_store().forget_fetched(cell),
                    // After a long copy, the version may be too old to be accepted.
                    MergeResult::Fenced(_) | MergeResult::Deposed if !is_for_sync => {
                        self.replica.leadership().queue_reproposal(cell);
                    }
                    _ => {}
                }
                merged += 1;
                if merged.is_multiple_of(DELTAS_PER_TURN) {
                    tokio::task::yield_now().await;
                }
            }
            records = cluster.transfers().deltas.lock().get_mut(cell).map(std::mem::take).unwrap_or_default().records;
            records.sort_by_key(|(record, _)| record.view().newest_time());
        }
        Ok(())
    }
}
