//! Hinted handoff: delivers stored hints to members that are reachable again.
//!
//! Each node with hints has a queue that scans them one page at a time, with one page in flight. A page is sent when
//! the node is reachable and the bandwidth limit allows. Delivered hints are removed; refused ones stay. After a full
//! scan the queue pauses, with exponential backoff after failures, and starts again.
//!
//! The current topology decides where a hint goes: to its node if that is still a replica of the partition, and to all
//! replicas if it is not or while the partition moves. Hints for removed nodes are therefore not lost.
//!
//! A hint for another data centre is stored once for all replicas there. Any of them can receive it and relay it to the
//! others.
//!
//! Invariant: a replica keeps a hint until all its targets have acknowledged it; see `in_flight.rs` for other nodes.
//!
//! Source: Apache Cassandra's hinted handoff, for paging and throttling.

pub(crate) mod in_flight;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use annulus_base::types::{Database, Epoch, NodeNumber, slot_of};
use annulus_env::Clock;
use annulus_env::worker::{WorkState, Worker, WorkerField};
use annulus_model::causality::Hlc;
use annulus_model::ring::Topology;
use annulus_storage as storage;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::hints::{Hint, HintStore};
use crate::peer::CallContext;
use crate::repair::handoff::in_flight::{AddressedHint, HintBatch};
use crate::repair::rate_limit::BandwidthLimiter;
use crate::repair::{RepairTransport, ResponseWaker};
use crate::replica::fetch_bytes;
use crate::thresholds::Threshold;
use crate::wire::WriteOrigin;

/// Response timeout.
const TIMEOUT: Duration = Duration::from_secs(5);
/// Minimum time between two runs of the worker.
const MIN_POLL_INTERVAL: Duration = Duration::from_millis(2);
/// How often the worker checks for reachable nodes and new hints.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Pause after a scan without failures.
const BASE_BACKOFF: Duration = Duration::from_secs(1);
/// Maximum pause after failed scans.
const MAX_BACKOFF: Duration = Duration::from_secs(60);
/// Maximum pause on a node that is leaving, which cannot exit before its hints are delivered.
const MAX_BACKOFF_LEAVING: Duration = Duration::from_secs(4);

/// The dependencies and settings of the handoff worker.
pub struct HandoffParts {
    /// This node.
    pub me: NodeNumber,
    /// The hint store.
    pub hints: Arc<HintStore>,
    /// The current topology.
    pub topology: watch::Receiver<Arc<Topology>>,
    /// The transport to the other members.
    pub transport: Arc<dyn RepairTransport>,
    /// The clock for delays.
    pub clock: Arc<dyn Clock>,
    /// This node's hybrid clock.
    pub hlc: Arc<Hlc>,
    /// Maximum bytes per second that are read or sent.
    pub bandwidth: u64,
}

/// Handoff counters since the start.
#[derive(Debug, Default)]
pub struct HandoffStats {
    /// Hints delivered.
    pub delivered: AtomicU64,
    /// Bytes that were sent.
    pub sent_bytes: AtomicU64,
    /// Records that were refused; their hints are kept.
    pub refused: AtomicU64,
    /// Messages that were not sent, not answered or refused as a whole.
    pub failed: AtomicU64,
}

/// Delivers hints.
pub struct HintedHandoff {
    parts: HandoffParts,
    stats: Arc<HandoffStats>,
    waker: Arc<ResponseWaker>,
    queues: BTreeMap<NodeNumber, DeliveryQueue>,
    limiter: BandwidthLimiter,
}

/// The delivery state of one node's hints.
#[derive(Default)]
struct DeliveryQueue {
    in_flight: Option<(HintBatch, Duration)>,
    /// Where the next page starts; `None` at the start of a scan.
    from: Option<Vec<u8>>,
    not_before: Duration,
    /// Number of consecutive scans with failures, since the last delivery.
    failures: u32,
    has_failed: bool,
    was_reachable: bool,
    /// While the node is unreachable: the epoch for which all hints that go to other members have been delivered.
    scanned_epoch: Option<Epoch>,
    /// The epoch in which the current scan began. Its first pages were addressed by that topology.
    scan_epoch: Epoch,
}

impl HintedHandoff {
    /// Creates an idle worker.
    #[must_use]
    pub fn new(parts: HandoffParts) -> Self {
        HintedHandoff {
            parts,
            stats: Arc::default(),
            waker: Arc::default(),
            queues: BTreeMap::new(),
            limiter: BandwidthLimiter::default(),
        }
    }

    /// Returns the waker that is triggered by responses.
    #[must_use]
    pub fn waker(&self) -> Arc<ResponseWaker> {
        Arc::clone(&self.waker)
    }

    /// Returns the worker's counters.
    #[must_use]
    pub fn stats(&self) -> Arc<HandoffStats> {
        Arc::clone(&self.stats)
    }

    /// Keeps one queue per node with hints. A queue with a page in flight is kept until that completes.
    fn update_queues(&mut self) {
        let nodes: Vec<NodeNumber> = self.parts.hints.nodes().into_iter().map(|(node, _)| node).collect();
        self.queues.retain(|node, queue| queue.in_flight.is_some() || nodes.contains(node));
        for node in nodes {
            self.queues.entry(node).or_default();
        }
    }

    /// Processes the responses to a queue's page in flight.
    fn collect_responses(&self, node: NodeNumber, queue: &mut DeliveryQueue, now: Duration) {
        let Some((in_flight, until)) = &mut queue.in_flight else { return };
        if !in_flight.poll(&*self.parts.transport, &self.waker) {
            if now < *until {
                return;
            }
            in_flight.abandon();
        }
        let Some((in_flight, _)) = queue.in_flight.take() else { return };
        let (delivered, errors) = in_flight.finish();
        add(&self.stats.delivered, delivered.len() as u64);
        add(&self.stats.failed, errors.failed);
        add(&self.stats.refused, errors.refused);
        for hint in &delivered {
            if let Err(error) = self.parts.hints.remove_delivered(node, hint) {
                tracing::warn!(%error, "cannot remove a delivered hint; it will be delivered again");
                queue.has_failed = true;
                break;
            }
        }
        if !delivered.is_empty() {
            queue.failures = 0;
        }
        if errors.refused > 0 || errors.failed > 0 {
            (queue.has_failed, queue.scanned_epoch) = (true, None);
        }
        if errors.failed > 0 {
            // Continue past the failed page, with backoff, so that one undeliverable page cannot block the rest.
            queue.failures = queue.failures.saturating_add(1);
            queue.not_before = now + backoff(queue.failures);
        }
        if queue.from.is_none() {
            queue.end_scan(now);
        }
    }

    /// Sends a queue's next page, if it is due.
    fn send(&mut self, node: NodeNumber, queue: &mut DeliveryQueue, now: Duration) -> Result<(), storage::Error> {
        let topology = Arc::clone(&self.parts.topology.borrow());
        let relays = self.relay_candidates(node, &topology);
        let is_reachable = self.parts.transport.is_reachable(node)
            || relays.iter().any(|other| self.parts.transport.is_reachable(*other));
        if is_reachable && !queue.was_reachable {
            (queue.not_before, queue.failures, queue.from) = (now, 0, None);
        }
        queue.was_reachable = is_reachable;
        if topology.member(self.parts.me).is_some_and(|me| me.is_leaving) {
            queue.not_before = queue.not_before.min(now + MAX_BACKOFF_LEAVING);
        }
        let is_due = now >= queue.not_before && self.limiter.delay(self.parts.bandwidth, now).is_zero();
        if !is_due || (!is_reachable && queue.scanned_epoch == Some(topology.epoch())) {
            return Ok(());
        }
        if queue.from.is_none() {
            queue.scan_epoch = topology.epoch();
        }
        let mut page = self.parts.hints.page(node, queue.from.take(), Threshold::HandoffPageBytes.get())?;
        let mut element_bytes = 0;
        // Hints for an unreachable node are mostly skipped.
        page.truncate(node, |hint| {
            let has_room = element_bytes < Threshold::CatchUpPageBytes.get();
            element_bytes += if has_room && is_reachable { fetch_bytes(&hint.record) } else { 0 };
            has_room
        });
        queue.from = page.next;
        let read: usize = page.hints.iter().map(|hint| hint.key.len() + hint.record.len()).sum();
        let addressed = self.address(node, &relays, page.hints, &topology, queue);
        let in_flight = HintBatch::start(addressed, &*self.parts.transport, &self.terms(topology.epoch()));
        add(&self.stats.sent_bytes, in_flight.bytes as u64);
        self.limiter.consume(read.max(in_flight.bytes + element_bytes));
        queue.in_flight = Some((in_flight, now + 2 * TIMEOUT));
        if queue.from.is_none() && !is_reachable {
            // If a hint for other members did not reach them, the scan has failed and must be repeated in this epoch.
            queue.scanned_epoch = (!queue.has_failed).then_some(queue.scan_epoch);
        }
        self.collect_responses(node, queue, now);
        Ok(())
    }

    /// Pairs hints with their targets, skipping hints with an unreachable target.
    fn address(
        &self,
        node: NodeNumber,
        relays: &[NodeNumber],
        hints: Vec<Hint>,
        topology: &Topology,
        queue: &mut DeliveryQueue,
    ) -> Vec<AddressedHint> {
        let mut addressed = Vec::with_capacity(hints.len());
        for hint in hints {
            let mut nodes = recipients(topology, self.parts.me, node, hint.database, &hint.key);
            let is_unreachable = |to: &NodeNumber| !self.parts.transport.is_reachable(*to);
            let mut origin = WriteOrigin::Hint;
            if nodes == [node] && !relays.is_empty() {
                let holds = |other: &&NodeNumber| {
                    topology.placement_at(slot_of(hint.database, &hint.key)).includes(**other) && !is_unreachable(other)
                };
                origin = WriteOrigin::HintRelay;
                nodes = vec![*relays.iter().find(holds).unwrap_or(&node)];
            }
            if !nodes.iter().any(is_unreachable) {
                let is_replica = topology.placement_at(slot_of(hint.database, &hint.key)).includes(self.parts.me);
                addressed.push(AddressedHint { hint, nodes, origin, is_replica });
            } else if nodes != [node] {
                queue.has_failed = true;
            }
        }
        addressed
    }

    /// Returns the members of `node`'s data centre that can relay its hints, `node` first. Empty if it is in this data
    /// centre.
    fn relay_candidates(&self, node: NodeNumber, topology: &Topology) -> Vec<NodeNumber> {
        let dc = |node| topology.member(node).map(|member| member.dc.as_str());
        if dc(node).is_none() || dc(node) == dc(self.parts.me) {
            return Vec::new();
        }
        let others = topology.members().iter().map(|member| member.number);
        std::iter::once(node).chain(others.filter(|other| *other != node && dc(*other) == dc(node))).collect()
    }

    fn terms(&self, epoch: Epoch) -> CallContext {
        let now = Instant::now();
        let time = self.parts.hlc.reading(self.parts.clock.wall_ms());
        CallContext { epoch, time, now, deadline: now + TIMEOUT }
    }

    /// Returns the time until the worker has something to do.
    fn idle_time(&mut self, now: Duration) -> Duration {
        let free_at = now + self.limiter.delay(self.parts.bandwidth, now);
        let next = |queue: &DeliveryQueue| match &queue.in_flight {
            // Responses wake the worker earlier.
            Some((_, until)) => *until,
            None => queue.not_before.max(free_at),
        };
        let pauses = self.queues.values().map(|queue| next(queue).saturating_sub(now).max(MIN_POLL_INTERVAL));
        pauses.min().unwrap_or(POLL_INTERVAL).min(POLL_INTERVAL)
    }
}

impl Worker for HintedHandoff {
    fn name(&self) -> &'static str {
        "handoff"
    }

    fn work(&mut self) -> WorkState {
        let now = self.parts.clock.monotonic();
        self.update_queues();
        let mut queues = std::mem::take(&mut self.queues);
        for (node, queue) in &mut queues {
            if queue.in_flight.is_some() {
                self.collect_responses(*node, queue, now);
            } else if let Err(error) = self.send(*node, queue, now) {
                tracing::warn!(%error, "hints cannot be read");
                (queue.has_failed, queue.from) = (true, None);
                queue.end_scan(now);
            }
        }
        self.queues = queues;
        WorkState::Idle(self.idle_time(now))
    }

    fn status(&self) -> Vec<WorkerField> {
        let field = |name, counter: &AtomicU64| WorkerField { name, value: counter.load(Ordering::Relaxed) };
        vec![
            field("delivered", &self.stats.delivered),
            field("sent_bytes", &self.stats.sent_bytes),
            field("refused", &self.stats.refused),
            field("failed", &self.stats.failed),
        ]
    }
}

impl DeliveryQueue {
    fn end_scan(&mut self, now: Duration) {
        self.failures = if self.has_failed { self.failures.saturating_add(1) } else { 0 };
        self.has_failed = false;
        self.not_before = now + backoff(self.failures);
    }
}

/// Returns the pause after `failures` consecutive failed scans.
fn backoff(failures: u32) -> Duration {
    BASE_BACKOFF.saturating_mul(1 << failures.min(6)).min(MAX_BACKOFF)
}

/// Returns the targets of a hint stored for `node`. Empty if this node, `me`, is now the partition's only replica.
pub(super) fn recipients(
    topology: &Topology,
    me: NodeNumber,
    node: NodeNumber,
    database: Database,
    key: &[u8],
) -> Vec<NodeNumber> {
    let placement = topology.placement_at(slot_of(database, key));
    if placement.includes(node) && !placement.is_moving() {
        return vec![node];
    }
    placement.nodes().filter(|member| *member != me).collect()
}

fn add(counter: &AtomicU64, count: u64) {
    counter.fetch_add(count, Ordering::Relaxed);
}
