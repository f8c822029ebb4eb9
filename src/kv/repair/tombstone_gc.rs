//! Tombstone garbage collection. A tombstone is dropped only after every replica has stored it. This worker runs the
//! purge rounds of the partitions for which this node is the first live replica.
//!
//! ```text
//! close   every replica stops accepting late writes up to time T
//! sync    this node syncs the partitions with each other replica
//! vote    has any replica learned something up to T since the close? Then restart
//! fence   every replica rejects unknown versions up to T
//! floor   every replica learns that all do: tombstones up to T may be dropped
//! ```
//!
//! If a fence rejected a record during the sync, the partition gets no floor until the next pass.
//!
//! A round covers partitions with the same replicas, all of which must be reachable; an unreachable member delays GC
//! for its partitions. Its syncs are incremental, and the floor that it sets is what keeps later ones short. So every
//! partition that was written gets a round in each pass. After its rounds, the pass advances the local [`FloorLsns`].
//!
//! Each replica's part of a step is in [`Replica::purge_step`].
//!
//! Invariant: any failure ends the round harmlessly; what was closed or fenced stays so.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use annulus_base::types::{Epoch, NodeNumber, PartitionId};
use annulus_env::Clock;
use annulus_env::worker::{WorkState, Worker, WorkerField};
use annulus_model::causality::Time;
use annulus_model::ring::{PartitionPlacement, Topology};
use tokio::sync::watch;
use tokio::time::Instant;

use crate::grace::GRACE_MS;
use crate::hints::HintStore;
use crate::peer::CallContext;
use crate::repair::anti_entropy::message::{PurgeRequest, RepairRequest};
use crate::repair::anti_entropy::sync_job::{SyncContext, SyncJob, SyncProgress};
use crate::repair::floor_lsn::FloorLsns;
use crate::repair::pending_requests::{PendingRequests, ResponseWaker};
use crate::repair::rate_limit::BandwidthLimiter;
use crate::repair::{AntiEntropyStats, RepairTransport};
use crate::replica::{Failure, PurgeStep, Replica};
use crate::wire::{PeerMessage, PeerResponse, topic};

/// Maximum number of partitions in a round.
const PARTITIONS_PER_ROUND: usize = 64;
/// How often a round restarts after a failed vote before it gives up on those partitions.
const MAX_RESTARTS: u32 = 4;
/// Response timeout.
const TIMEOUT: Duration = Duration::from_secs(20);

/// The dependencies and settings of the tombstone GC worker.
pub struct TombstoneGcParts {
    /// This node.
    pub me: NodeNumber,
    /// The hint store. A partition's hints must be delivered before it is purged.
    pub hints: Arc<HintStore>,
    /// The local replica.
    pub replica: Arc<Replica>,
    /// The current topology.
    pub topology: watch::Receiver<Arc<Topology>>,
    /// The transport to the other members.
    pub transport: Arc<dyn RepairTransport>,
    /// The clock for delays.
    pub clock: Arc<dyn Clock>,
    /// Time from the end of one pass over all partitions to the next.
    pub interval: Duration,
    /// Maximum bytes per second read or sent.
    pub bandwidth: Arc<AtomicU64>,
    /// The maximum allowed clock skew.
    pub max_skew: Duration,
}

/// The worker that runs purge rounds.
pub struct TombstoneGc {
    parts: TombstoneGcParts,
    waker: Arc<ResponseWaker>,
    /// Counters of its sync jobs, which are not reported.
    sync_stats: AntiEntropyStats,
    round: Option<GcRound>,
    floor_lsns: FloorLsns,
    /// The next partition to consider.
    next: u16,
    limiter: BandwidthLimiter,
    rounds: u64,
    purged: u64,
    failures: u64,
}

/// A running purge round.
struct GcRound {
    time: Time,
    epoch: Epoch,
    partitions: Vec<PartitionId>,
    others: Vec<NodeNumber>,
    stage: GcStage,
    restarts: u32,
    /// Partitions whose replicas may still differ, because a fence rejected a record. They are fenced but not purged.
    unsynced: BTreeSet<PartitionId>,
}

enum GcStage {
    /// A step was requested from all replicas. `done` has one flag per partition, set if all have completed it.
    Ask {
        step: PurgeStep,
        requests: PendingRequests<()>,
        missing: usize,
        done: Vec<bool>,
    },
    Sync {
        left: VecDeque<(PartitionId, NodeNumber)>,
        job: Option<(Box<SyncJob>, NodeNumber)>,
    },
}

/// The result of one step of a round.
enum GcProgress {
    Work(usize),
    Wait,
    Later(Duration),
    Done,
    Failed,
}

impl TombstoneGc {
    /// Creates an idle worker.
    #[must_use]
    pub fn new(parts: TombstoneGcParts) -> Self {
        let waker = Arc::default();
        let sync_stats = AntiEntropyStats::default();
        let rounds = 0;
        let purged = 0;
        let failures = 0;
        TombstoneGc {
            parts,
            waker,
            sync_stats,
            round: None,
            floor_lsns: FloorLsns::default(),
            next: 0,
            limiter: BandwidthLimiter::default(),
            rounds,
            purged,
            failures,
        }
    }

    /// Returns the waker that is triggered by responses.
    #[must_use]
    pub fn waker(&self) -> Arc<ResponseWaker> {
        Arc::clone(&self.waker)
    }

    fn terms(&self, epoch: Epoch) -> CallContext {
        let now = Instant::now();
        CallContext { epoch, time: self.parts.replica.clock().hlc_now(), now, deadline: now + TIMEOUT }
    }

    /// Builds a round from the next partitions that are due. Returns `None` when the pass is complete.
    fn next_round(&mut self, topology: &Topology) -> Option<GcRound> {
        if self.next >= topology.layout().partitions() {
            return None;
        }
        let mut partitions: Vec<PartitionId> = Vec::new();
        let mut members: BTreeSet<NodeNumber> = BTreeSet::new();
        while self.next < topology.layout().partitions() && partitions.len() < PARTITIONS_PER_ROUND {
            let partition = PartitionId(self.next);
            let placement = topology.partition(partition);
            let is_due = self.is_runner(placement) && self.is_due(partition);
            if is_due && !self.parts.hints.has_pending_for(&[partition]) {
                let nodes: BTreeSet<NodeNumber> = placement.nodes().collect();
                if partitions.is_empty() {
                    members = nodes;
                } else if members != nodes {
                    break;
                }
                partitions.push(partition);
            }
            self.next += 1;
        }
        if partitions.is_empty() {
            return None;
        }
        let time = Time::from_ms(self.parts.replica.clock().hlc_now().wall_ms().saturating_sub(GRACE_MS));
        let others = members.into_iter().filter(|node| *node != self.parts.me).collect();
        let stage = GcStage::Sync { left: VecDeque::new(), job: None };
        Some(GcRound {
            time,
            epoch: topology.epoch(),
            partitions,
            others,
            stage,
            restarts: 0,
            unsynced: BTreeSet::new(),
        })
    }

    /// Whether this node is the first live replica of a partition that is not moving and whose other replicas are all
    /// available.
    fn is_runner(&self, placement: &PartitionPlacement) -> bool {
        let me = self.parts.me;
        let transport = &self.parts.transport;
        let is_available =
            |node: NodeNumber| node == me || (transport.is_reachable(node) && transport.has_gossip_from(node));
        !placement.is_moving()
            && placement.nodes().find(|node| *node == me || transport.is_reachable(*node)) == Some(me)
            && placement.nodes().all(is_available)
    }

    /// Whether a partition needs a round.
    fn is_due(&self, partition: PartitionId) -> bool {
        let replica = &self.parts.replica;
        let gc = replica.gc();
        // A round without a floor may have left unequal fences, and a key that only some of them reject is unavailable. Every
        // replica closes durably before any fences, and so does a new one, so whichever runs the next pass knows.
        gc.closed_until(partition).max(gc.fence(partition)) > gc.floor(partition)
            || replica.has_writes_above_floor(partition)
    }

    /// Requests `step` from the other replicas, and executes it locally.
    fn request_step(&self, round: &mut GcRound, step: PurgeStep) -> Result<(), Failure> {
        let mut requests = PendingRequests::default();
        let terms = self.terms(round.epoch);
        let request = PurgeRequest { step, time: round.time, partitions: round.partitions.clone() };
        let message = PeerMessage::cold(topic::ANTI_ENTROPY, &RepairRequest::Purge(request).encode());
        let mut missing = 0;
        for node in &round.others {
            missing += 1;
            if requests.send(*node, (), &message, &terms, &*self.parts.transport).is_err() {
                // This member will never answer, so make the count unreachable.
                missing = usize::MAX / 2;
            }
        }
        let done = self.parts.replica.purge_step(step, self.parts.me, round.time, &round.partitions)?;
        round.stage = GcStage::Ask { step, requests, missing, done };
        Ok(())
    }

    /// Runs one step of a round.
    fn advance(&mut self, round: &mut GcRound, topology: &Topology) -> Result<GcProgress, Failure> {
        if topology.epoch() != round.epoch {
            return Ok(GcProgress::Failed);
        }
        match &mut round.stage {
            GcStage::Ask { requests, missing, done, .. } => {
                for (_, (), frame) in requests.collect(&self.waker) {
                    let Some(frame) = frame else { return Ok(GcProgress::Failed) };
                    let Ok(PeerResponse::Cold { topic: topic::ANTI_ENTROPY, bytes }) = PeerResponse::decode(&frame)
                    else {
                        return Ok(GcProgress::Failed);
                    };
                    if frame.header.epoch != round.epoch || bytes.len() != done.len() {
                        return Ok(GcProgress::Failed);
                    }
                    done.iter_mut().zip(bytes).for_each(|(done, reported)| *done &= *reported == 1);
                    *missing -= 1;
                }
                match (*missing, requests.is_empty()) {
                    (0, _) => self.on_step_done(round),
                    (_, true) => Ok(GcProgress::Failed),
                    _ => Ok(GcProgress::Wait),
                }
            }
            GcStage::Sync { left, job } => {
                if job.is_none() {
                    let Some((partition, node)) = left.pop_front() else {
                        self.request_step(round, PurgeStep::Vote)?;
                        return Ok(GcProgress::Work(0));
                    };
                    let changed = topology.partition(partition).changed;
                    let new =
                        SyncJob::new(&self.parts.replica, partition, changed, false).incremental(&self.parts.replica);
                    *job = Some((Box::new(new), node));
                }
                let Some((work, node)) = job else { return Ok(GcProgress::Failed) };
                let context = SyncContext {
                    node: *node,
                    replica: &self.parts.replica,
                    transport: &*self.parts.transport,
                    waker: &self.waker,
                    terms: self.terms(round.epoch),
                    max_skew: self.parts.max_skew,
                    stats: &self.sync_stats,
                };
                Ok(match work.work(&context)? {
                    SyncProgress::Busy(bytes) => GcProgress::Work(bytes),
                    SyncProgress::Waiting => GcProgress::Wait,
                    SyncProgress::Later(pause) => GcProgress::Later(pause),
                    SyncProgress::Failed => GcProgress::Failed,
                    // The other partitions go on, or one busy key would keep the floors of all from rising.
                    SyncProgress::Refused => {
                        let refused = work.partition;
                        round.partitions.retain(|partition| *partition != refused);
                        left.retain(|(partition, _)| *partition != refused);
                        *job = None;
                        if round.partitions.is_empty() { GcProgress::Failed } else { GcProgress::Work(0) }
                    }
                    SyncProgress::Done => {
                        round.unsynced.extend(work.was_fenced().then_some(work.partition));
                        *job = None;
                        GcProgress::Work(0)
                    }
                })
            }
        }
    }

    /// Runs one step of the end of a pass.
    fn finish_pass(&mut self) -> WorkState {
        match self.floor_lsns.step(&self.parts.replica) {
            Ok(Some(bytes)) => {
                self.limiter.consume(bytes);
                return WorkState::Busy;
            }
            Ok(None) => {}
            Err(failure) => tracing::debug!(%failure, "cannot store the floor LSNs now"),
        }
        self.next = 0;
        WorkState::Idle(self.parts.interval)
    }

    /// Continues a round after all replicas have answered a step.
    fn on_step_done(&mut self, round: &mut GcRound) -> Result<GcProgress, Failure> {
        let GcStage::Ask { step, done, .. } = &round.stage else { return Ok(GcProgress::Failed) };
        let step = *step;
        if step == PurgeStep::Vote && done.contains(&false) && round.restarts < MAX_RESTARTS {
            round.restarts += 1;
            self.request_step(round, PurgeStep::Close)?;
            return Ok(GcProgress::Work(0));
        }
        let done = done.clone();
        let mut flags = done.iter();
        round.partitions.retain(|_| flags.next() == Some(&true));
        if step == PurgeStep::Fence {
            round.partitions.retain(|partition| !round.unsynced.contains(partition));
        }
        if round.partitions.is_empty() {
            return Ok(GcProgress::Failed);
        }
        match step {
            PurgeStep::Close => {
                let pairs =
                    round.others.iter().flat_map(|node| round.partitions.iter().map(|partition| (*partition, *node)));
                round.stage = GcStage::Sync { left: pairs.collect(), job: None };
            }
            PurgeStep::Vote => self.request_step(round, PurgeStep::Fence)?,
            PurgeStep::Fence => self.request_step(round, PurgeStep::Floor)?,
            PurgeStep::Floor => {
                self.purged += round.partitions.len() as u64;
                return Ok(GcProgress::Done);
            }
        }
        Ok(GcProgress::Work(0))
    }
}

impl Worker for TombstoneGc {
    fn name(&self) -> &'static str {
        "purge"
    }

    fn work(&mut self) -> WorkState {
        let now = self.parts.clock.monotonic();
        let pause = self.limiter.delay(self.parts.bandwidth.load(Ordering::Relaxed).max(1), now);
        if !pause.is_zero() {
            return WorkState::Throttled(pause);
        }
        let topology = Arc::clone(&self.parts.topology.borrow());
        let next = match self.round.take() {
            Some(mut round) => self.advance(&mut round, &topology).map(|next| (round, next)),
            None => match self.next_round(&topology) {
                Some(mut round) => {
                    self.request_step(&mut round, PurgeStep::Close).map(|()| (round, GcProgress::Work(0)))
                }
                None => return self.finish_pass(),
            },
        };
        match next {
            Ok((round, GcProgress::Work(bytes))) => {
                self.limiter.consume(bytes);
                self.round = Some(round);
                WorkState::Busy
            }
            Ok((round, GcProgress::Wait)) => {
                self.round = Some(round);
                WorkState::Idle(TIMEOUT)
            }
            Ok((round, GcProgress::Later(pause))) => {
                self.round = Some(round);
                WorkState::Idle(pause)
            }
            Ok((_, GcProgress::Done)) => {
                self.rounds += 1;
                WorkState::Busy
            }
            Ok((_, GcProgress::Failed)) => {
                self.failures += 1;
                WorkState::Busy
            }
            Err(failure) => {
                tracing::warn!(%failure, "aborted a tombstone GC round");
                self.failures += 1;
                WorkState::Idle(self.parts.interval)
            }
        }
    }

    fn status(&self) -> Vec<WorkerField> {
        let field = |name, value| WorkerField { name, value };
        vec![field("rounds", self.rounds), field("arcs_purged", self.purged), field("failures", self.failures)]
    }
}
