//! Range hash checks: detects within seconds whether the local replica is in sync with the others, without reading
//! records.
//!
//! Each node maintains a hash of each partition's records ([`Replica::range_hash`]), and saves the hashes now and then.
//! After a crash it completes them at low priority, from the keys that were not flushed. Every member queries every other one,
//! so that each knows its sync watermarks ([`SyncWatermarks`]):
//!
//! ```text
//! partitions  do all shared partitions have equal hashes? Mismatches are rechecked at once, since usually a write was in flight
//! leaves      for a partition that keeps differing: which of its leaves differ?
//! ranges      leaves with the same difference twice are compared record by record, see [`Doubts`]
//! ```
//!
//! Of two members, the one with the lower number starts the comparison; the other does so only if the difference
//! persists. Tombstones and values with a TTL do not contribute to the hashes; anti-entropy rounds and purge rounds compare them.
//!
//! Invariant: two replicas count as in sync up to a time only if every partition was found equal at that time or later.

mod message;
mod suspect;
#[cfg(test)]
pub(in crate::repair) mod tests;
mod watermarks;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use annulus_base::types::{Epoch, Lsn, NodeNumber, PartitionId};
use annulus_env::Clock;
use annulus_env::worker::{WorkState, Worker, WorkerField};
use annulus_model::ring::Topology;
use annulus_storage::ScanLimit;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::peer::CallContext;
use crate::repair::anti_entropy::suspect_ranges::{SuspectRange, SuspectRanges};
use crate::repair::pending_requests::{PendingRequests, ResponseWaker};
use crate::repair::range_hash::message::{HashResponse, combined_hash, read_leaves};
use crate::repair::range_hash::suspect::{Leaf, SuspectPartition, differences};
use crate::repair::{RepairTransport, is_shared};
use crate::replica::Replica;
use crate::wire::{Frame, PeerMessage, PeerResponse, RefusalReason, topic};

pub(super) use crate::repair::range_hash::message::{
    HashRequest, LEAVES_TAG, PARTITIONS_TAG, leaves_response, partitions_response,
};
pub(crate) use crate::repair::range_hash::watermarks::SyncWatermarks;

/// Time between two checks of all partitions.
const ROUND_INTERVAL: Duration = Duration::from_secs(10);
/// Delay before mismatching partitions are rechecked; below, the number of checks before they become suspects.
const RECHECK_DELAY: Duration = Duration::from_millis(100);
const MAX_RECHECKS: u32 = 5;
/// Time between two checks of a partition's leaves.
const LEAF_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Response timeout.
const TIMEOUT: Duration = Duration::from_secs(5);
/// How long a leaf difference that a comparison did not remove is ignored.
const KNOWN_DIFFERENCE_TTL: Duration = Duration::from_secs(24 * 3600);
/// Number of rounds for which a difference is left to the member with the lower number.
const DEFERRED_ROUNDS: u32 = 12;
/// With more differing leaves than this, the whole partition is compared.
const MAX_RANGES: usize = 32;

/// Time between two saves of the hashes, which take up to 2.6 MB per database.
const SAVE_INTERVAL: Duration = Duration::from_secs(60);

/// How much one step of the initial scan reads; below, from at most how many partitions.
const SCAN_STEP: ScanLimit = ScanLimit { entries: 2048, bytes: 256 << 10 };
const PARTITIONS_PER_STEP: usize = 64;
/// The initial scan idles this many times as long as it has worked.
const IDLE_FACTOR: u32 = 9;

/// The dependencies of the hash checker.
pub struct HashCheckerParts {
    /// This node.
    pub me: NodeNumber,
    /// The local replica.
    pub replica: Arc<Replica>,
    /// The current topology.
    pub topology: watch::Receiver<Arc<Topology>>,
    /// The transport to the other members.
    pub transport: Arc<dyn RepairTransport>,
    /// The clock for delays.
    pub clock: Arc<dyn Clock>,
    /// The queue for ranges that have to be compared.
    pub suspect_ranges: Arc<SuspectRanges>,
}

/// The results of the hash checks.
#[derive(Debug, Default)]
pub struct HashCheckerStats {
    /// For each member, the time up to which its replicas are known to be in sync with this node's, in milliseconds of
    /// cluster time.
    pub in_sync_ms: Mutex<BTreeMap<NodeNumber, u64>>,
    /// The sync watermark of each partition across all its replicas.
    pub synced: Mutex<SyncWatermarks>,
    /// Partitions whose initial scan is not complete.
    pub unhashed: AtomicU64,
    /// Leaves that differed and were queued for comparison.
    pub ranges_compared: AtomicU64,
}

/// The worker that compares range hashes with the other members.
pub struct HashChecker {
    parts: HashCheckerParts,
    stats: Arc<HashCheckerStats>,
    waker: Arc<ResponseWaker>,
    /// The partition that the initial scan is at.
    next: u16,
    scan_at: Duration,
    save_at: Duration,
    /// The end of the WAL and the position of the initial scan at the last save.
    saved: Option<(Lsn, u16)>,
    published_at: Duration,
    peers: BTreeMap<NodeNumber, PeerState>,
}

/// The state of the hash checks with one member.
#[derive(Default)]
struct PeerState {
    epoch: Epoch,
    /// The shared partitions, each with the time at which it was last known to be in sync, or zero.
    shared: BTreeMap<PartitionId, u64>,
    requests: PendingRequests<SentRequest>,
    /// Partitions that differed at the last check, or have yet to be checked in this round.
    unconfirmed: Vec<PartitionId>,
    checks: u32,
    next_at: Duration,
    round_at: Duration,
    suspects: BTreeMap<PartitionId, SuspectPartition>,
    /// The number of consecutive rounds in which each partition differed.
    differed: BTreeMap<PartitionId, u32>,
    /// Leaf differences that remained after a comparison.
    known_differences: BTreeMap<PartitionId, BTreeMap<Leaf, u64>>,
    forget_at: Duration,
}

/// An outstanding request.
enum SentRequest {
    /// A check of these partitions, with their local hashes and the time at which they were read.
    Partitions(Vec<(PartitionId, u64)>, u64),
    LeafList(PartitionId),
}

impl HashChecker {
    /// Creates the worker and starts maintaining the replica's hashes.
    #[must_use]
    pub fn new(parts: HashCheckerParts) -> Self {
        parts.replica.enable_range_hashes();
        let stats = Arc::new(HashCheckerStats::default());
        stats.unhashed.store(u64::from(parts.replica.layout().partitions()), Ordering::Relaxed);
        HashChecker {
            save_at: parts.clock.monotonic() + SAVE_INTERVAL,
            saved: None,
            parts,
            stats,
            waker: Arc::default(),
            next: 0,
            scan_at: Duration::ZERO,
            published_at: Duration::ZERO,
            peers: BTreeMap::new(),
        }
    }

    /// Returns the worker's results.
    #[must_use]
    pub fn stats(&self) -> Arc<HashCheckerStats> {
        Arc::clone(&self.stats)
    }

    /// Returns the waker that is triggered by responses.
    #[must_use]
    pub fn waker(&self) -> Arc<ResponseWaker> {
        Arc::clone(&self.waker)
    }

    /// Runs one step of the initial scan, and returns how long to idle afterwards.
    fn scan_step(&mut self, now: Duration) -> Duration {
        let partitions = self.parts.replica.layout().partitions();
        if self.next >= partitions {
            if now < self.scan_at {
                return ROUND_INTERVAL;
            }
            // After an SSTable was repaired, the data has to be scanned again.
            let first =
                (0..partitions).find(|partition| self.parts.replica.range_hash(PartitionId(*partition)).is_none());
            let Some(first) = first else {
                self.scan_at = now + LEAF_CHECK_INTERVAL;
                return ROUND_INTERVAL;
            };
            self.next = first;
        }
        if now < self.scan_at {
            return self.scan_at - now;
        }
        let mut bytes = 0;
        for _ in 0..PARTITIONS_PER_STEP {
            match self.parts.replica.build_range_hash(PartitionId(self.next), SCAN_STEP) {
                Ok(Some(read)) => bytes += read,
                Ok(None) => self.next += 1,
                Err(failure) => {
                    tracing::debug!(%failure, arc = self.next, "cannot hash a partition now");
                    self.scan_at = now + ROUND_INTERVAL;
                    return ROUND_INTERVAL;
                }
            }
            if bytes >= SCAN_STEP.bytes || self.next >= partitions {
                break;
            }
        }
        self.stats.unhashed.store(u64::from(partitions - self.next), Ordering::Relaxed);
        let idle = IDLE_FACTOR * self.parts.clock.monotonic().saturating_sub(now);
        self.scan_at = now + idle;
        idle
    }

    fn save_if_due(&mut self, now: Duration) {
        if now >= self.save_at {
            self.save_at = now + SAVE_INTERVAL;
            let current = (self.parts.replica.visible_lsn(), self.next);
            if self.saved.replace(current) != Some(current) {
                self.parts.replica.save_range_hashes();
                self.parts.replica.engine().flush_for_range_hashes();
            }
        }
    }

    /// Runs one step with a member, and returns how long it will be idle.
    fn step(&mut self, node: NodeNumber, peer: &mut PeerState, topology: &Topology, now: Duration) -> Duration {
        peer.apply_topology(topology, self.parts.me, node);
        for part in self.parts.suspect_ranges.compared(node) {
            peer.known_differences.entry(part.partition).or_default().extend(part.differences);
        }
        if now >= peer.forget_at {
            (peer.forget_at, _) = (now + KNOWN_DIFFERENCE_TTL, std::mem::take(&mut peer.known_differences));
        }
        for (_, sent, frame) in peer.requests.collect(&self.waker) {
            let Some(frame) = frame else {
                peer.back_off(now);
                continue;
            };
            if !self.handle_response(node, peer, sent, &frame, now) {
                peer.back_off(now);
            }
        }
        if !peer.requests.is_empty() {
            return TIMEOUT;
        }
        if !self.parts.transport.is_reachable(node) || !self.parts.transport.has_gossip_from(node) {
            return LEAF_CHECK_INTERVAL;
        }
        let Some(sent) = peer.next(now, |partition| self.parts.replica.range_hash(partition)) else {
            return peer.idle_until().saturating_sub(now).max(Duration::from_millis(1));
        };
        self.send_request(node, peer, sent);
        // A response wakes the worker only once the next step has polled for it.
        if peer.requests.is_empty() { TIMEOUT } else { Duration::ZERO }
    }

    fn send_request(&self, node: NodeNumber, peer: &mut PeerState, partitions: Option<PartitionId>) {
        let at = self.parts.replica.clock().hlc_now();
        let hashes = || {
            peer.unconfirmed
                .iter()
                .filter_map(|partition| Some((*partition, self.parts.replica.range_hash(*partition)?)))
        };
        let (request, sent) = match partitions {
            Some(partition) => (HashRequest::LeafList(partition), SentRequest::LeafList(partition)),
            None => {
                let hashes: Vec<(PartitionId, u64)> = hashes().collect();
                let hash = combined_hash(hashes.iter().map(|(_, hash)| *hash));
                (
                    HashRequest::Partitions(hash, hashes.iter().map(|(partition, _)| *partition).collect()),
                    SentRequest::Partitions(hashes, at.wall_ms()),
                )
            }
        };
        let now = Instant::now();
        let terms = CallContext { epoch: peer.epoch, time: at, now, deadline: now + TIMEOUT };
        let message = PeerMessage::cold(topic::ANTI_ENTROPY, &request.encode());
        // A request that could not be sent is repeated in the next round.
        let _ = peer.requests.send(node, sent, &message, &terms, &*self.parts.transport);
    }

    /// Handles a response. Returns `false` if it contains no usable information.
    fn handle_response(
        &self,
        node: NodeNumber,
        peer: &mut PeerState,
        sent: SentRequest,
        frame: &Frame,
        now: Duration,
    ) -> bool {
        let bytes = match PeerResponse::decode(frame) {
            Ok(PeerResponse::Cold { topic: topic::ANTI_ENTROPY, bytes }) if frame.header.epoch == peer.epoch => bytes,
            Ok(PeerResponse::Refused(refused)) => {
                if refused.refusal.reason == RefusalReason::OtherEpoch {
                    self.parts.transport.on_epoch_mismatch(node, refused.payload);
                }
                return false;
            }
            _ => return false,
        };
        match sent {
            SentRequest::Partitions(hashes, at_ms) => {
                let Some(response) = HashResponse::decode(bytes) else { return false };
                peer.compare_partitions(&hashes, &response, at_ms.min(frame.header.time.wall_ms()), now);
            }
            SentRequest::LeafList(partition) => {
                let Some(mine) = self.parts.replica.leaf_hashes(partition) else { return false };
                let Some(theirs) = read_leaves(bytes) else { return false };
                let Some(mut suspect) = peer.suspects.remove(&partition) else { return true };
                let none = BTreeMap::new();
                let known = peer.known_differences.get(&partition).unwrap_or(&none);
                let found = suspect.check(&differences(&mine, &theirs), known);
                if !found.is_empty() {
                    let rounds = peer.differed.entry(partition).or_default();
                    *rounds += 1;
                    if self.parts.me < node || *rounds > DEFERRED_ROUNDS {
                        self.queue_ranges(node, partition, &found);
                    }
                } else if suspect.is_cleared() {
                    peer.differed.remove(&partition);
                    peer.shared.entry(partition).and_modify(|in_sync_ms| *in_sync_ms = suspect.since_ms);
                } else {
                    suspect.next_at = now + LEAF_CHECK_INTERVAL;
                    peer.suspects.insert(partition, suspect);
                }
            }
        }
        true
    }

    /// Queues ranges of a partition for comparison record by record.
    fn queue_ranges(&self, node: NodeNumber, partition: PartitionId, found: &[(Leaf, u64)]) {
        self.stats.ranges_compared.fetch_add(found.len() as u64, Ordering::Relaxed);
        let range = |(database, index)| self.parts.replica.leaf_key_range(partition, database, index);
        let parts = if found.len() > MAX_RANGES {
            vec![SuspectRange {
                partition,
                range: self.parts.replica.partition_range(partition),
                differences: found.to_vec(),
            }]
        } else {
            let part = |one: &(Leaf, u64)| SuspectRange { partition, range: range(one.0), differences: vec![*one] };
            found.iter().map(part).collect()
        };
        self.parts.suspect_ranges.add(node, parts);
    }

    fn publish(&self) {
        let in_sync = self.peers.iter().filter_map(|(node, peer)| {
            let least = peer.shared.values().copied().min()?;
            (least > 0).then_some((*node, least))
        });
        *self.stats.in_sync_ms.lock() = in_sync.collect();
        let shared = self.peers.values().flat_map(|peer| &peer.shared);
        let partitions = shared.map(|(partition, in_sync_ms)| (*partition, *in_sync_ms));
        let now_ms = self.parts.replica.clock().hlc_now().wall_ms();
        self.stats.synced.lock().update(partitions, now_ms);
    }
}

impl PeerState {
    /// Applies `topology`, keeping the partitions that both members replicate and that are not moving.
    fn apply_topology(&mut self, topology: &Topology, me: NodeNumber, node: NodeNumber) {
        if self.epoch == topology.epoch() {
            return;
        }
        self.epoch = topology.epoch();
        let partitions = (0..topology.layout().partitions()).map(PartitionId);
        let stays = |partition: &PartitionId| {
            let placement = topology.partition(*partition);
            !placement.is_moving() && is_shared(placement, me, node)
        };
        let before = std::mem::take(&mut self.shared);
        self.shared = partitions
            .filter(stays)
            .map(|partition| (partition, before.get(&partition).copied().unwrap_or_default()))
            .collect();
        self.unconfirmed.retain(|partition| self.shared.contains_key(partition));
        self.suspects.retain(|partition, _| self.shared.contains_key(partition));
    }

    /// Returns the next request that is due: `Some(partition)` for its leaves, or `None` for all unconfirmed
    /// partitions, inside the outer `Some`.
    #[expect(clippy::option_option, reason = "the outer option says whether a request is due")]
    fn next(&mut self, now: Duration, hash_of: impl Fn(PartitionId) -> Option<u64>) -> Option<Option<PartitionId>> {
        if let Some((partition, _)) = self.suspects.iter().find(|(_, suspect)| suspect.next_at <= now) {
            return Some(Some(*partition));
        }
        if self.unconfirmed.is_empty() && now >= self.round_at {
            (self.round_at, self.next_at, self.checks) = (now + ROUND_INTERVAL, now, 0);
            let is_free =
                |partition: &PartitionId| !self.suspects.contains_key(partition) && hash_of(*partition).is_some();
            self.unconfirmed = self.shared.keys().copied().filter(is_free).collect();
        }
        (!self.unconfirmed.is_empty() && now >= self.next_at).then_some(None)
    }

    /// Returns the time at which the next request is due.
    fn idle_until(&self) -> Duration {
        let partitions = if self.unconfirmed.is_empty() { self.round_at } else { self.next_at };
        self.suspects.values().map(|suspect| suspect.next_at).fold(partitions, Duration::min)
    }

    /// Backs off after the member did not answer.
    fn back_off(&mut self, now: Duration) {
        (self.next_at, self.round_at) = (now + LEAF_CHECK_INTERVAL, now + ROUND_INTERVAL);
        self.suspects.values_mut().for_each(|suspect| suspect.next_at = now + LEAF_CHECK_INTERVAL);
    }

    fn compare_partitions(&mut self, mine: &[(PartitionId, u64)], response: &HashResponse, at_ms: u64, now: Duration) {
        let theirs: BTreeMap<PartitionId, u64> = match response {
            HashResponse::Same => mine.iter().copied().collect(),
            HashResponse::Each(hashes) => hashes.iter().copied().collect(),
        };
        self.unconfirmed.clear();
        for (partition, hash) in mine {
            match theirs.get(partition) {
                Some(their) if their == hash => {
                    self.differed.remove(partition);
                    self.shared.entry(*partition).and_modify(|in_sync_ms| *in_sync_ms = at_ms.max(*in_sync_ms));
                }
                Some(_) => self.unconfirmed.push(*partition),
                None => {}
            }
        }
        self.checks += 1;
        self.next_at = now + RECHECK_DELAY;
        if self.checks >= MAX_RECHECKS {
            let suspects = self.unconfirmed.drain(..).map(|partition| (partition, SuspectPartition::new(at_ms, now)));
            self.suspects.extend(suspects);
        }
    }
}

impl Worker for HashChecker {
    fn name(&self) -> &'static str {
        "sums"
    }

    fn work(&mut self) -> WorkState {
        let now = self.parts.clock.monotonic();
        let mut pause = self.scan_step(now);
        self.save_if_due(now);
        let topology = Arc::clone(&self.parts.topology.borrow());
        let others = topology.members().iter().map(|member| member.number).filter(|node| *node != self.parts.me);
        let mut peers: BTreeMap<NodeNumber, PeerState> =
            others.map(|node| (node, self.peers.remove(&node).unwrap_or_default())).collect();
        for (node, peer) in &mut peers {
            pause = pause.min(self.step(*node, peer, &topology, now));
        }
        self.peers = peers;
        // The scan and the suspect checks take many short steps, so publishing is rate-limited.
        let awaits_leaves = self.peers.values().any(|peer| !peer.suspects.is_empty() && !peer.requests.is_empty());
        if (pause >= LEAF_CHECK_INTERVAL && !awaits_leaves) || now >= self.published_at + LEAF_CHECK_INTERVAL {
            self.published_at = now;
            self.publish();
        }
        if pause.is_zero() { WorkState::Busy } else { WorkState::Idle(pause) }
    }

    fn status(&self) -> Vec<WorkerField> {
        let load = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        vec![
            WorkerField { name: "arcs_unknown", value: load(&self.stats.unhashed) },
            WorkerField { name: "parts_compared", value: load(&self.stats.ranges_compared) },
        ]
    }
}
