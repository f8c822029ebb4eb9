//! The anti-entropy worker: compares partitions with the other replicas and sends each side the records it is missing.
//!
//! Each member has a queue that syncs one partition at a time, with one request in flight; a member in another data
//! centre has several. The priority order is: partitions being rebalanced ([`Rebalancer`]); partitions for which hints
//! to that member were dropped; ranges whose hashes differ ([`SuspectRanges`]); partitions in which this node may
//! have lost data ([`LossRepair`]); those that a step waits for; and a *round* over all shared partitions. A round starts
//! immediately after a crash, which may have lost hints. Otherwise the member with the lower number starts one daily, and
//! after a cluster recovery.
//!
//! A move has three or more syncs for each partition, and each ends with an fsync on both sides. So its queue sets a job
//! aside for that, and starts the next. A new replica first gets most of a partition from the [`ImageCopier`].
//!
//! Invariant: a dirty mark is cleared, and a round advances, only after the partition was compared from start to end
//! with unchanged replica lists. No partial progress is stored: after a failure the partition restarts, and only
//! records that are still missing are transferred.

pub(crate) mod coverage;
pub(crate) mod locality;
mod loss_repair;
pub(crate) mod message;
mod missing_collections;
pub(crate) mod peer_queue;
pub(crate) mod range_diff;
mod schedule;
pub(crate) mod service;
pub(crate) mod suspect_ranges;
pub(crate) mod sync_job;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::Wake;
use std::time::Duration;

use annulus_base::types::{Epoch, NodeNumber, PartitionId};
use annulus_env::worker::{WorkState, Worker, WorkerField};
use annulus_env::{Clock, Pool, Priority};
use annulus_model::ring::{PartitionPlacement, Topology};
use parking_lot::Mutex;
use tokio::sync::oneshot::error::TryRecvError;
use tokio::sync::{oneshot, watch};
use tokio::time::Instant;

use crate::hints::{DirtyMark, HintStore};
use crate::ledger::SuspectData;
use crate::peer::CallContext;
use crate::repair::anti_entropy::loss_repair::LossRepair;
use crate::repair::anti_entropy::peer_queue::{MOVE_BACKOFF, PeerQueue, SyncReason};
use crate::repair::anti_entropy::suspect_ranges::SuspectRanges;
use crate::repair::anti_entropy::sync_job::{SyncContext, SyncJob, SyncProgress};
use crate::repair::images::{CopyContext, ImageCopier};
use crate::repair::rate_limit::BandwidthLimiter;
use crate::repair::rebalance::{RebalanceProgress, Rebalancer};
use crate::repair::{RepairTransport, ResponseWaker, is_shared};
use crate::replica::Replica;

/// Bytes per second stored while compaction is behind. Clients need the few writes that the engine admits then.
const BANDWIDTH_WHILE_BEHIND: u64 = 1 << 20;
/// Response timeout. The member may read a whole partition for one response.
const TIMEOUT: Duration = Duration::from_secs(20);
/// How often the worker checks for work.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How often progress is published while the worker is busy.
const PUBLISH_INTERVAL: Duration = Duration::from_millis(50);
/// While other partitions are moving, those that were handed over are kept for this long and then dropped together.
/// Compaction rewrites every SSTable that a drop cuts.
const DROP_DELAY: Duration = Duration::from_secs(30);
/// Time from a clean start to the first round.
const FIRST_ROUND_DELAY: Duration = Duration::from_secs(3600);

/// The dependencies and settings of the anti-entropy worker.
pub struct AntiEntropyParts {
    /// The pool that drops partitions.
    pub pool: Arc<dyn Pool>,
    /// This node.
    pub me: NodeNumber,
    /// The hint store, whose dirty marks list the partitions with dropped hints.
    pub hints: Arc<HintStore>,
    /// The local replica.
    pub replica: Arc<Replica>,
    /// The current topology.
    pub topology: watch::Receiver<Arc<Topology>>,
    /// The transport to the other members.
    pub transport: Arc<dyn RepairTransport>,
    /// The clock for delays.
    pub clock: Arc<dyn Clock>,
    /// Maximum bytes per second read or sent, excluding rebalancing.
    pub bandwidth: Arc<AtomicU64>,
    /// The bandwidth limit for rebalancing; 0 means none. It may change at any time.
    pub move_bandwidth: Arc<AtomicU64>,
    /// The maximum allowed clock skew.
    pub max_skew: Duration,
    /// Whether to compare all partitions immediately, because the last incarnation did not stop cleanly.
    pub is_suspect: bool,
    /// Whether an earlier process has used the data.
    pub has_run_before: bool,
}

impl AntiEntropyParts {
    pub(super) fn is_available(&self, node: NodeNumber) -> bool {
        self.transport.is_reachable(node) && self.transport.has_gossip_from(node)
    }

    /// The resources for a step that begins now.
    pub(super) fn sync_context<'a>(
        &'a self,
        node: NodeNumber,
        topology: &Topology,
        waker: &'a Arc<ResponseWaker>,
        stats: &'a AntiEntropyStats,
    ) -> SyncContext<'a> {
        let now = Instant::now();
        let time = self.replica.clock().hlc_now();
        SyncContext {
            node,
            replica: &self.replica,
            transport: &*self.transport,
            waker,
            terms: CallContext { epoch: topology.epoch(), time, now, deadline: now + TIMEOUT },
            max_skew: self.max_skew,
            stats,
        }
    }
}

/// Anti-entropy counters since the start.
#[derive(Debug, Default)]
pub struct AntiEntropyStats {
    /// Partitions compared completely.
    pub partitions: AtomicU64,
    /// Records that this node was missing.
    pub received: AtomicU64,
    /// Records that other members were missing.
    pub sent: AtomicU64,
    /// Bytes of responses received.
    pub received_bytes: AtomicU64,
    /// Bytes of requests and records sent.
    pub sent_bytes: AtomicU64,
    /// Bytes read, sent or merged for rebalancing.
    pub moved_bytes: AtomicU64,
    /// Bytes of the images that were installed.
    pub ingested_bytes: AtomicU64,
    /// Sync jobs that failed and must be repeated.
    pub failed: AtomicU64,
    /// Partitions still to be compared, by member.
    pub pending: Mutex<BTreeMap<NodeNumber, u64>>,
    /// The estimated time until a local loss of data is repaired.
    pub repair_time_left: Mutex<Option<Duration>>,
    /// The progress of rebalancing.
    pub moves: Mutex<RebalanceProgress>,
}

impl AntiEntropyStats {
    pub(super) fn add(counter: &AtomicU64, count: usize) {
        counter.fetch_add(count as u64, Ordering::Relaxed);
    }
}

/// The anti-entropy worker.
pub struct AntiEntropy {
    parts: AntiEntropyParts,
    stats: Arc<AntiEntropyStats>,
    waker: Arc<ResponseWaker>,
    queues: BTreeMap<NodeNumber, PeerQueue>,
    /// Additional queues for members in other data centres.
    extra_queues: BTreeMap<(NodeNumber, u8), PeerQueue>,
    rebalancer: Rebalancer,
    images: ImageCopier,
    /// Partitions that are currently being synced for rebalancing.
    moves_in_progress: BTreeSet<PartitionId>,
    /// Since when there have been partitions that were handed over and are not dropped yet.
    handed_over_since: Option<Duration>,
    /// The running drop. It returns its partitions unless it fails.
    dropping: Option<oneshot::Receiver<Vec<PartitionId>>>,
    /// All running jobs, as member and partition.
    jobs_in_progress: BTreeSet<(NodeNumber, PartitionId)>,
    /// The data loss that the local replica must repair by comparing with all other members.
    data_loss: Option<SuspectData>,
    /// Its repair. `None` while a salvage has yet to remove the data.
    loss_repair: Option<LossRepair>,
    /// The last topology epoch seen.
    known_epoch: Epoch,
    limiter: BandwidthLimiter,
    /// The limiter for rebalancing.
    move_limiter: BandwidthLimiter,
    /// The limiter for records that are stored while compaction is behind.
    backlog_limiter: BandwidthLimiter,
    published_at: Duration,
    /// When the copy progress of other new replicas was last polled, and this one's floors were stored.
    polled_copies_at: Duration,
    /// Ranges whose hashes differ.
    suspect_ranges: Arc<SuspectRanges>,
}

impl AntiEntropy {
    /// Creates an idle worker.
    #[must_use]
    pub fn new(parts: AntiEntropyParts) -> Self {
        let stats = Arc::<AntiEntropyStats>::default();
        let waker = Arc::<ResponseWaker>::default();
        let queues = BTreeMap::new();
        let rebalancer = Rebalancer::new(parts.me);
        let suspect_ranges = Arc::new(SuspectRanges::new(Arc::clone(&waker)));
        AntiEntropy {
            parts,
            images: ImageCopier::new(Arc::clone(&stats), Arc::clone(&waker)),
            stats,
            waker,
            queues,
            extra_queues: BTreeMap::new(),
            rebalancer,
            moves_in_progress: BTreeSet::new(),
            handed_over_since: None,
            dropping: None,
            jobs_in_progress: BTreeSet::new(),
            data_loss: None,
            loss_repair: None,
            known_epoch: Epoch(u64::MAX),
            limiter: BandwidthLimiter::default(),
            move_limiter: BandwidthLimiter::default(),
            backlog_limiter: BandwidthLimiter::default(),
            published_at: Duration::ZERO,
            polled_copies_at: Duration::ZERO,
            suspect_ranges,
        }
    }

    /// Returns the worker's counters.
    #[must_use]
    pub fn stats(&self) -> Arc<AntiEntropyStats> {
        Arc::clone(&self.stats)
    }

    /// Returns the waker that is triggered by responses.
    #[must_use]
    pub fn waker(&self) -> Arc<ResponseWaker> {
        Arc::clone(&self.waker)
    }

    /// Returns the queue that accepts ranges whose hashes differ.
    #[must_use]
    pub fn suspect_ranges(&self) -> Arc<SuspectRanges> {
        Arc::clone(&self.suspect_ranges)
    }

    /// Keeps one queue per other member of `topology`.
    fn update_queues(&mut self, topology: &Topology, now: Duration) {
        let AntiEntropyParts { me, is_suspect, .. } = self.parts;
        self.queues.retain(|node, _| topology.member(*node).is_some());
        self.extra_queues.retain(|(node, _), _| topology.member(*node).is_some());
        let members = topology.members().iter().map(|member| member.number);
        for (index, node) in members.enumerate().filter(|(_, node)| *node != me) {
            let round_at = match is_suspect {
                true => now,
                false if me < node => now + FIRST_ROUND_DELAY,
                false => Duration::MAX,
            };
            let first = (index * usize::from(topology.layout().partitions()) / topology.members().len()) as u16;
            let new = || PeerQueue::new(first, round_at, now);
            self.queues.entry(node).or_insert_with(new);
            if !topology.in_same_dc(me, node) {
                for extra in 1..locality::CROSS_DC_QUEUES {
                    self.extra_queues.entry((node, extra)).or_insert_with(|| PeerQueue::extra(extra, first, now));
                }
            }
        }
        // After a recovery, a majority of the survivors may be missing a write that only one of them and the lost nodes
        // acknowledged.
        if topology.epoch().is_recovered_since(std::mem::replace(&mut self.known_epoch, topology.epoch())) {
            self.queues.iter_mut().filter(|(node, _)| me < **node).for_each(|(_, queue)| queue.round_at = now);
        }
        // Drop the marks of nodes that are no longer members.
        for node in self.parts.hints.dirty_nodes().into_iter().filter(|node| !self.queues.contains_key(node)) {
            self.drop_marks(node, |_| true);
        }
    }

    /// Drops the dirty marks of `node` for partitions that cannot be compared with it from here.
    fn drop_marks(&self, node: NodeNumber, is_idle: impl Fn(PartitionId) -> bool) {
        for (partition, number) in
            self.parts.hints.dirty_partitions(node).into_iter().filter(|(partition, _)| is_idle(*partition))
        {
            self.parts.hints.clear_mark(DirtyMark { node, partition }, number);
        }
    }

    fn is_shared(&self, placement: &PartitionPlacement, node: NodeNumber) -> bool {
        is_shared(placement, self.parts.me, node)
    }

    /// The limiters that apply to a step, each with its limit.
    fn limiters(&mut self, is_move: bool, adds_to_backlog: bool) -> impl Iterator<Item = (&mut BandwidthLimiter, u64)> {
        let configured = match is_move {
            true => (&mut self.move_limiter, self.parts.move_bandwidth.load(Ordering::Relaxed)),
            false => (&mut self.limiter, self.parts.bandwidth.load(Ordering::Relaxed).max(1)),
        };
        [configured].into_iter().chain(adds_to_backlog.then_some((&mut self.backlog_limiter, BANDWIDTH_WHILE_BEHIND)))
    }

    /// Runs one step of each job of a queue, and returns how long the queue will be idle.
    fn step(&mut self, node: NodeNumber, queue: &mut PeerQueue, topology: &Topology, now: Duration) -> Duration {
        if !self.parts.is_available(node) {
            // Let other members supply the moving partitions.
            queue.cancel(|_, reason| matches!(reason, SyncReason::Move));
            return POLL_INTERVAL;
        }
        queue.cancel_outdated(topology);
        if self.first_pass(node, topology).next().is_some() {
            // Another sync could wait for a lock that is released only after that pass.
            queue.cancel(|_, reason| !matches!(reason, SyncReason::FirstPass | SyncReason::Move));
        }
        let ending_pause = self.step_ending(node, queue, topology, now);
        ending_pause.min(self.step_current(node, queue, topology, now))
    }

    /// Checks the jobs that only wait for fsyncs, and returns how long they will be idle.
    fn step_ending(&mut self, node: NodeNumber, queue: &mut PeerQueue, topology: &Topology, now: Duration) -> Duration {
        if now >= queue.ending_at {
            let mut has_worked = false;
            for mut job in std::mem::take(&mut queue.ending) {
                let progress = self.run_job(node, queue, &mut job, SyncReason::Move, topology, now);
                match progress {
                    SyncProgress::Waiting => {}
                    SyncProgress::Later(pause) => queue.ending_at = queue.ending_at.max(now + pause),
                    _ => has_worked = true,
                }
                queue.ending.extend((!progress.is_final()).then_some(job));
            }
            if has_worked {
                return Duration::ZERO;
            }
        }
        if now < queue.ending_at { queue.ending_at - now } else { POLL_INTERVAL }
    }

    /// Runs one step of the job that transfers records, and returns how long it will be idle.
    fn step_current(
        &mut self,
        node: NodeNumber,
        queue: &mut PeerQueue,
        topology: &Topology,
        now: Duration,
    ) -> Duration {
        if now < queue.not_before {
            return (queue.not_before - now).min(POLL_INTERVAL);
        }
        self.start_job(node, queue, topology, now);
        let Some((mut job, reason)) = queue.job.take() else { return POLL_INTERVAL };
        let limiters = self.limiters(matches!(reason, SyncReason::Move), self.adds_to_backlog(&job));
        let pause = limiters.map(|(limiter, limit)| limiter.delay(limit, now)).max().unwrap_or_default();
        if !pause.is_zero() {
            queue.job = Some((job, reason));
            return pause;
        }
        let progress = self.run_job(node, queue, &mut job, reason, topology, now);
        if progress.is_final() {
            return Duration::ZERO;
        }
        if queue.can_set_aside(&job, reason) {
            queue.ending.push(job);
            return Duration::ZERO;
        }
        queue.job = Some((job, reason));
        match progress {
            SyncProgress::Waiting => TIMEOUT,
            SyncProgress::Later(pause) => {
                queue.not_before = now + pause;
                pause
            }
            _ => Duration::ZERO,
        }
    }

    fn adds_to_backlog(&self, job: &SyncJob) -> bool {
        job.is_storing() && self.parts.replica.engine().is_behind()
    }

    /// Runs one step of a job, and records its result if that is the last.
    fn run_job(
        &mut self,
        node: NodeNumber,
        queue: &mut PeerQueue,
        job: &mut SyncJob,
        reason: SyncReason,
        topology: &Topology,
        now: Duration,
    ) -> SyncProgress {
        let is_move = matches!(reason, SyncReason::Move);
        let adds_to_backlog = self.adds_to_backlog(job);
        let context = self.parts.sync_context(node, topology, &self.waker, &self.stats);
        let progress = job.work(&context).unwrap_or_else(|failure| {
            tracing::debug!(%failure, arc = job.partition.0, "cannot run anti-entropy for a partition now");
            SyncProgress::Failed
        });
        if let (SyncReason::FirstPass, SyncProgress::Refused, Some(repair)) = (reason, &progress, &mut self.loss_repair)
            && repair.add_fetch(node, job, topology)
        {
            queue.repeat(reason);
            return progress;
        }
        self.record_outcome(job, &progress);
        match progress {
            SyncProgress::Busy(bytes) => {
                if is_move {
                    AntiEntropyStats::add(&self.stats.moved_bytes, bytes);
                }
                self.limiters(is_move, adds_to_backlog).for_each(|(limiter, _)| limiter.consume(bytes));
            }
            SyncProgress::Waiting | SyncProgress::Later(_) => {}
            // This member supplied the initial copy, which must now be compared like that of any other member.
            SyncProgress::Done if !self.parts.replica.finish_comparison(job.partition, node) => queue.repeat(reason),
            SyncProgress::Done => self.complete_job(node, queue, job, reason, topology, now),
            SyncProgress::Refused => {
                match (reason, &mut self.loss_repair) {
                    (SyncReason::DataLoss, Some(repair)) => repair.add_refusal(&self.parts.replica, job, topology, now),
                    (SyncReason::Move, _) => self.rebalancer.add_refusal(job, node),
                    _ => {}
                }
                queue.postpone(job.partition, reason, now);
            }
            SyncProgress::Failed => {
                if let (SyncReason::DataLoss, Some(repair)) = (reason, &mut self.loss_repair) {
                    repair.retry_last(node, job.partition);
                }
                queue.fail(job.partition, reason, now);
            }
        }
        progress
    }

    /// Keeps what other jobs need to know of one that has ended.
    fn record_outcome(&mut self, job: &SyncJob, progress: &SyncProgress) {
        match progress {
            SyncProgress::Done => self.rebalancer.keep_floor(job),
            SyncProgress::Refused | SyncProgress::Failed => {
                AntiEntropyStats::add(&self.stats.failed, 1);
                self.rebalancer.mark_failed(job.partition);
            }
            SyncProgress::Busy(_) | SyncProgress::Waiting | SyncProgress::Later(_) => {}
        }
    }

    /// Records that a queue's job has succeeded.
    fn complete_job(
        &mut self,
        node: NodeNumber,
        queue: &mut PeerQueue,
        job: &SyncJob,
        reason: SyncReason,
        topology: &Topology,
        now: Duration,
    ) {
        AntiEntropyStats::add(&self.stats.partitions, 1);
        if let (SyncReason::DataLoss, Some(repair)) = (reason, &mut self.loss_repair)
            && !repair.add_sync(node, job, &*self.parts.transport, topology, now)
        {
            return queue.postpone(job.partition, reason, now);
        }
        queue.failures = 0;
        queue.deferred.remove(&job.partition);
        queue.postponed.remove(job.partition, reason);
        match reason {
            SyncReason::Move if (job.peer().is_partial() || job.peer().has_refused) && !job.peer().is_quarantined => {
                self.rebalancer.mark_synced_partly(job, node, topology);
                queue.backed_off.insert(job.partition, now + MOVE_BACKOFF);
            }
            SyncReason::Move if job.peer().is_quarantined && !self.rebalancer.is_outgoing(job.partition) => {
                self.rebalancer.mark_synced_quarantined(job.partition, job.changed, node, topology);
                queue.backed_off.insert(job.partition, now + MOVE_BACKOFF);
            }
            SyncReason::Move => self.rebalancer.mark_synced(job.partition, job.changed, node, topology),
            SyncReason::DroppedHints(number) => {
                self.parts.hints.clear_mark(DirtyMark { node, partition: job.partition }, number)
            }
            SyncReason::FirstPass | SyncReason::DataLoss => {}
            SyncReason::Requested(number) => self.parts.replica.sync_requests.complete(node, job.partition, number),
            SyncReason::Round(position) => queue.advance_round(position),
            // The replicas still differ, so the range is found again until their fences are equal.
            SyncReason::HashMismatch if job.was_fenced() => queue.range = None,
            SyncReason::HashMismatch => {
                queue.range.take().into_iter().for_each(|part| self.suspect_ranges.mark_compared(node, part))
            }
        }
    }

    /// Starts a job on a queue, unless it has one.
    fn start_job(&mut self, node: NodeNumber, queue: &mut PeerQueue, topology: &Topology, now: Duration) {
        if queue.job.is_none()
            && let Some((partition, reason)) = self.next_partition(node, queue, topology, now)
        {
            if let SyncReason::Move = reason {
                self.moves_in_progress.insert(partition);
                if self.rebalancer.restart_if_refused(partition, node, topology) {
                    self.parts.replica.set_bootstrap_source(partition, node);
                }
            }
            self.jobs_in_progress.insert((node, partition));
            let changed = topology.partition(partition).changed;
            let push_only = self.rebalancer.is_outgoing(partition);
            let job = SyncJob::new(&self.parts.replica, partition, changed, push_only);
            let job = match (reason, &queue.range) {
                (SyncReason::Move, _) => {
                    let job = if push_only { job } else { job.accepting_partial() };
                    let is_refused = self.rebalancer.keeps_refusing(partition, node, topology);
                    let job = if is_refused { job.accepting_refusals() } else { job };
                    let floor = self.rebalancer.unstored_floor(partition, changed);
                    job.for_move(&self.parts.replica, self.images.copied_until(partition), floor)
                }
                (SyncReason::DataLoss | SyncReason::FirstPass, _) if topology.partition(partition).is_pending(node) => {
                    job.accepting_partial().pulling_only()
                }
                (SyncReason::DataLoss | SyncReason::FirstPass, _) => job.accepting_partial().accepting_refusals(),
                (SyncReason::HashMismatch, Some(part)) => job.within(part.range.clone()),
                (SyncReason::DroppedHints(_) | SyncReason::Requested(_), _) => job.incremental(&self.parts.replica),
                (SyncReason::Round(_), _) if !queue.is_full_round() => job.incremental(&self.parts.replica),
                _ => job,
            };
            let job =
                if matches!(reason, SyncReason::FirstPass) { job.ignoring_locks(&self.parts.replica) } else { job };
            queue.job = Some((job, reason));
        } else if queue.job.is_none() && queue.index > 0 {
            queue.not_before = now + POLL_INTERVAL;
        }
    }

    /// Starts the repair of each local loss of data, and ends the quarantine as it proceeds.
    fn track_data_loss(&mut self, topology: &Topology, now: Duration) {
        let AntiEntropyParts { me, ref replica, .. } = self.parts;
        let data_loss = replica.data_loss();
        if data_loss != self.data_loss || self.loss_repair.as_ref().is_some_and(|repair| repair.is_outdated(replica)) {
            self.data_loss = data_loss;
            let repairable = data_loss.filter(|loss| !replica.is_salvage_pending(*loss));
            self.loss_repair = repairable.map(|loss| LossRepair::new(replica, me, loss, now));
            replica.set_repair_stalled(false);
            if data_loss.is_some() {
                self.rebalancer.reset(topology);
                self.images.reset();
                replica.reopen_bootstraps();
                self.extra_queues.values_mut().for_each(|queue| queue.restart(now));
                for (node, queue) in &mut self.queues {
                    queue.restart(now);
                    if self.loss_repair.as_ref().is_some_and(|repair| repair.covers_all(topology)) {
                        queue.end_round(me < *node, now);
                    }
                }
            }
        }
        if let Some(Err(error)) = self.loss_repair.as_mut().map(|repair| repair.track(&self.parts, topology, now)) {
            tracing::warn!(%error, "cannot record the progress of this node's repair in the ledger");
        }
    }

    /// Drops `partitions` on a thread of normal priority. Writes may wait for a drop, and on a busy machine their retries
    /// would starve this worker.
    fn start_drop(&mut self, partitions: Vec<PartitionId>) {
        let (sender, receiver) = oneshot::channel();
        let replica = Arc::clone(&self.parts.replica);
        let waker = Arc::clone(&self.waker);
        let job = move || match replica.drop_partitions(&partitions) {
            Ok(()) => {
                drop(sender.send(partitions));
                waker.wake();
            }
            Err(failure) => tracing::warn!(%failure, "cannot yet drop partitions that moved to other nodes"),
        };
        self.dropping = self.parts.pool.run_apart("drop", Priority::Normal, Box::new(job)).ok().map(|()| receiver);
    }

    /// Records the end of a drop, or returns `false` while it runs.
    fn finish_drop(&mut self) -> bool {
        match self.dropping.as_mut().map(oneshot::Receiver::try_recv) {
            Some(Err(TryRecvError::Empty)) => return false,
            Some(Ok(partitions)) => {
                self.rebalancer.mark_dropped(&partitions);
                self.handed_over_since = None;
            }
            Some(Err(TryRecvError::Closed)) | None => {}
        }
        self.dropping = None;
        true
    }

    /// Drops the partitions that were handed over, and publishes the progress of rebalancing.
    fn finish_moves(&mut self, topology: &Topology, now: Duration) {
        let gone = self.rebalancer.handed_over(topology);
        self.handed_over_since = (!gone.is_empty()).then(|| self.handed_over_since.unwrap_or(now));
        let is_due = |since| {
            let is_last = self.moves_in_progress.is_empty() && !topology.is_moving();
            is_last || now >= since + DROP_DELAY || self.parts.replica.engine().check_space().is_err()
        };
        if self.handed_over_since.is_some_and(is_due) {
            self.start_drop(gone);
        }
        let members = topology.members().iter().map(|member| member.number);
        let is_absent = |node: &NodeNumber| match *node == self.parts.me {
            true => self.parts.replica.has_quarantined_partitions(),
            false => self.parts.transport.is_down(*node),
        };
        let absent: BTreeSet<NodeNumber> = members.filter(is_absent).collect();
        self.rebalancer.set_absent(absent, topology);
        let moves = self.rebalancer.progress();
        let mut published = self.stats.moves.lock();
        if *published != moves {
            *published = moves;
        }
    }

    /// Publishes the number of partitions left for each member.
    fn publish_pending(&self, topology: &Topology, now: Duration) {
        let partitions = topology.layout().partitions();
        let in_round = |node, queue: &PeerQueue, position| {
            (position..partitions)
                .filter(|next| self.is_shared(topology.partition(queue.partition_at(*next, partitions)), node))
                .count() as u64
        };
        let left = self.queues.iter().map(|(node, queue)| {
            let marked = self.parts.hints.dirty_partitions(*node).len() as u64;
            let lost = self.loss_repair.as_ref().map_or(0, |repair| repair.left_with(*node, topology).count() as u64);
            (*node, marked + lost + queue.round.map_or(0, |position| in_round(*node, queue, position)))
        });
        *self.stats.pending.lock() = left.filter(|(_, left)| *left > 0).collect();
        *self.stats.repair_time_left.lock() =
            self.loss_repair.as_ref().and_then(|repair| repair.time_left(&*self.parts.transport, topology, now));
    }
}

impl Worker for AntiEntropy {
    fn name(&self) -> &'static str {
        "exchange"
    }

    fn work(&mut self) -> WorkState {
        // Under a newer topology, the same partitions could need another handover.
        let now = self.parts.clock.monotonic();
        if !self.finish_drop() || !self.images.finish_install(now) {
            return WorkState::Idle(POLL_INTERVAL);
        }
        let topology = Arc::clone(&self.parts.topology.borrow());
        self.update_queues(&topology, now);
        self.rebalancer.apply_topology(&topology, |partition| self.parts.replica.has_data(partition).unwrap_or(true));
        self.track_data_loss(&topology, now);
        if now >= self.polled_copies_at + POLL_INTERVAL {
            self.polled_copies_at = now;
            self.parts.replica.images().close_idle_exports(now);
            for node in self.rebalancer.awaited() {
                self.rebalancer.set_copied(node, self.parts.transport.copied_partitions(node), &topology);
            }
            if let Err(failure) = self.rebalancer.store_floors(&self.parts.replica) {
                tracing::debug!(%failure, "cannot store the purge floors of copied partitions now");
            }
        }
        let context = CopyContext { parts: &self.parts, rebalancer: &self.rebalancer, topology: &topology, now };
        let pause = self.images.step(&context, &mut self.move_limiter).min(POLL_INTERVAL);
        if self.images.is_installing() {
            return WorkState::Idle(POLL_INTERVAL);
        }
        let mut queues = std::mem::take(&mut self.queues);
        let mut extra_queues = std::mem::take(&mut self.extra_queues);
        (self.moves_in_progress, self.jobs_in_progress) = (BTreeSet::new(), BTreeSet::new());
        let all = queues.iter().map(|(node, queue)| (*node, queue));
        for (node, queue) in all.chain(extra_queues.iter().map(|((node, _), queue)| (*node, queue))) {
            for (partition, is_move) in queue.partitions() {
                self.jobs_in_progress.insert((node, partition));
                self.moves_in_progress.extend(is_move.then_some(partition));
            }
        }
        let all = queues.iter_mut().map(|(node, queue)| (*node, queue));
        let all = all.chain(extra_queues.iter_mut().map(|((node, _), queue)| (*node, queue)));
        let pause = all.map(|(node, queue)| self.step(node, queue, &topology, now)).fold(pause, Duration::min);
        (self.queues, self.extra_queues) = (queues, extra_queues);
        // Progress need not be published after every step.
        if !pause.is_zero() || now.saturating_sub(self.published_at) >= PUBLISH_INTERVAL {
            self.published_at = now;
            self.finish_moves(&topology, now);
            self.publish_pending(&topology, now);
        }
        if pause.is_zero() { WorkState::Busy } else { WorkState::Idle(pause) }
    }

    fn status(&self) -> Vec<WorkerField> {
        let field = |name, counter: &AtomicU64| WorkerField { name, value: counter.load(Ordering::Relaxed) };
        vec![
            field("arcs", &self.stats.partitions),
            field("received", &self.stats.received),
            field("sent", &self.stats.sent),
            field("received_bytes", &self.stats.received_bytes),
            field("sent_bytes", &self.stats.sent_bytes),
            field("failed", &self.stats.failed),
        ]
    }
}
