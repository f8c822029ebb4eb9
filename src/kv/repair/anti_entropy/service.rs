//! The responding side of anti-entropy: answers other members' diff, range hash, purge and incarnation requests.
//!
//! Invariant: when a sync job ends, the records it sent are on stable storage here, whatever the durability mode. The
//! final, empty diff request is answered only after an fsync.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use annulus_base::types::NodeNumber;
use annulus_env::{Pool, Priority};
use annulus_model::causality::RecordView;
use annulus_storage::{ScanLimit, ScanRange, TableDamage};
use tokio::sync::oneshot;
use tokio::time::timeout;

use crate::hints::HintStore;
use crate::repair::anti_entropy::message::{self, DiffRecord, DiffResponseBuilder, PurgeRequest, RepairRequest};
use crate::repair::anti_entropy::range_diff::HashMatcher;
use crate::repair::range_hash::{HashRequest, leaves_response, partitions_response};
use crate::replica::{Failure, PurgeStep, Replica, decode_key};
use crate::thresholds::Threshold;
use crate::wire::{PeerMessage, Refusal, RefusalReason, RefusedFrame, topic};

/// Bytes scanned at a time while clients are active.
const MIN_PAGE_BYTES: usize = 128 << 10;
/// A page is at most this fraction of what rebalancing may transfer in a second.
const PAGES_PER_SECOND: u64 = 256;
/// Room in a response for its header and for the record that exceeds its limit.
const SPARE_BYTES: usize = 64 << 10;
/// How long a request waits for a transaction to release its locks.
const LOCK_TIMEOUT: Duration = Duration::from_millis(500);
/// Maximum total size of the pages scanned for one response.
pub(super) const MAX_SCANNED_BYTES: usize = 32 << 20;

/// Answers anti-entropy requests from this node's replica.
pub struct AntiEntropyService {
    replica: Arc<Replica>,
    pool: Arc<dyn Pool>,
    hints: Option<Arc<HintStore>>,
    move_bandwidth: Option<Arc<AtomicU64>>,
    /// The end of the WAL at the last diff request.
    last_lsn: AtomicU64,
}

/// The size limits of one diff response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct ResponseLimits {
    page_bytes: usize,
    response_bytes: usize,
}

/// What one diff response covers.
struct ResponsePart {
    range: ScanRange,
    /// The tables that have lost the range.
    corrupt: Vec<TableDamage>,
    /// If the range is a single key, the committed records that this replica cannot merge into it. *Breaks without
    /// them:* the other lock holder is replaced, and a move ends with a majority that lacks the transaction.
    unmerged: Vec<Arc<[u8]>>,
}

impl AntiEntropyService {
    /// Creates the service for `replica`, which is read on threads of `pool`. `hints` is this node's hint store.
    #[must_use]
    pub fn new(replica: Arc<Replica>, pool: Arc<dyn Pool>, hints: Option<Arc<HintStore>>) -> Self {
        AntiEntropyService { replica, pool, hints, move_bandwidth: None, last_lsn: AtomicU64::new(0) }
    }

    /// Makes responses longer while `move_bandwidth`, the current limit for rebalancing, is high or 0 for none, and
    /// nothing is written.
    #[must_use]
    pub fn with_move_bandwidth(self, move_bandwidth: Option<Arc<AtomicU64>>) -> Self {
        AntiEntropyService { move_bandwidth, ..self }
    }

    /// Answers the payload of a cold message of [`topic::ANTI_ENTROPY`] from `node`, a member with the same topology.
    /// `is_local_dc` is whether it is in this data centre.
    pub async fn answer(&self, node: NodeNumber, is_local_dc: bool, bytes: &[u8]) -> PeerMessage {
        let partitions = self.replica.layout().partitions();
        let request = match RepairRequest::decode(bytes) {
            Some(RepairRequest::Incarnation(incarnation)) => {
                return PeerMessage::cold_answer(
                    topic::ANTI_ENTROPY,
                    &self.replica.previous_incarnation(node, incarnation).0.to_le_bytes(),
                );
            }
            Some(RepairRequest::Purge(purge)) if purge.partitions.iter().all(|partition| partition.0 < partitions) => {
                // Stored hints must reach their targets before they would be rejected as late.
                if purge.step == PurgeStep::Close
                    && self.hints.as_ref().is_some_and(|hints| hints.has_pending_for(&purge.partitions))
                {
                    return refused(RefusalReason::Busy, "hints are still pending");
                }
                return self
                    .run_in_background(topic::ANTI_ENTROPY, Priority::Low, move |replica| {
                        run_purge_step(replica, node, &purge)
                    })
                    .await;
            }
            Some(RepairRequest::Hashes(HashRequest::Partitions(sum, of)))
                if of.iter().all(|partition| partition.0 < partitions) =>
            {
                return PeerMessage::cold_answer(
                    topic::ANTI_ENTROPY,
                    &partitions_response(sum, &of, |partition| self.replica.range_hash(partition)),
                );
            }
            Some(RepairRequest::Hashes(HashRequest::LeafList(partition))) if partition.0 < partitions => {
                return PeerMessage::cold_answer(
                    topic::ANTI_ENTROPY,
                    &leaves_response(self.replica.leaf_hashes(partition)),
                );
            }
            Some(RepairRequest::Compare(request)) if request.partition.0 < partitions => request,
            _ => return refused(RefusalReason::Malformed, "invalid anti-entropy request"),
        };
        let blockers = (!request.ignores_locks).then(|| self.replica.blockers_except_unmerged(request.partition));
        for locks in blockers.into_iter().flatten() {
            if timeout(LOCK_TIMEOUT, locks.released.cancelled()).await.is_err() {
                return refused(RefusalReason::Busy, "a transaction has locked keys of the partition");
            }
        }
        let lsn = self.replica.engine().appended().0;
        let is_idle = self.last_lsn.swap(lsn, Ordering::Relaxed) == lsn;
        let bandwidth = match &self.move_bandwidth {
            Some(limit) if is_idle => limit.load(Ordering::Relaxed),
            _ => 1,
        };
        let limits = response_limits(request.hashes.len(), is_local_dc, bandwidth);
        self.run_in_background(topic::ANTI_ENTROPY, Priority::Low, move |replica| {
            let was_quarantined = replica.is_quarantined(request.partition);
            let (mut answer, mut flags) = respond_despite_damage(replica, &request, limits)?;
            if was_quarantined || replica.is_quarantined(request.partition) {
                flags |= message::QUARANTINED;
            }
            if request.wants_quarantine {
                answer.push(flags);
            }
            Ok(answer)
        })
        .await
    }

    /// Runs `make` on a thread that no client waits for, and returns its response.
    pub(in crate::repair) async fn run_in_background(
        &self,
        topic: u8,
        priority: Priority,
        make: impl FnOnce(&Replica) -> Result<Vec<u8>, Failure> + Send + 'static,
    ) -> PeerMessage {
        let (sender, receiver) = oneshot::channel();
        let replica = Arc::clone(&self.replica);
        let job = Box::new(move || drop(sender.send(make(&replica))));
        let queued = self.pool.run_apart("compare", priority, job);
        match (queued, receiver.await) {
            (Ok(()), Ok(Ok(bytes))) => PeerMessage::cold_answer_from(topic, bytes),
            (Ok(()), Ok(Err(failure))) => refused(RefusalReason::Failed, &failure.to_string()),
            // The node is shutting down, or no thread is available.
            _ => refused(RefusalReason::Busy, ""),
        }
    }
}

fn refused(reason: RefusalReason, text: &str) -> PeerMessage {
    PeerMessage::refused(&RefusedFrame { refusal: Refusal { reason, text }, payload: &[] })
}

/// Executes the purge step that `node` requested. Blocks on disk IO.
fn run_purge_step(replica: &Replica, node: NodeNumber, purge: &PurgeRequest) -> Result<Vec<u8>, Failure> {
    let done = replica.purge_step(purge.step, node, purge.time, &purge.partitions)?;
    Ok(done.into_iter().map(u8::from).collect())
}

/// Returns the limits for a request with `hashes` record hashes, while rebalancing may use `bandwidth`.
///
/// The requester merges a response in one go while its clients wait, so responses are short unless the bandwidth is
/// high. They are also long where another request is expensive: from another data centre, or with
/// many hashes, which are sent again with each request.
fn response_limits(hashes: usize, is_local_dc: bool, bandwidth: u64) -> ResponseLimits {
    let share = if bandwidth == 0 { u64::MAX } else { bandwidth / PAGES_PER_SECOND };
    let page_bytes = share.max(MIN_PAGE_BYTES as u64).min(Threshold::SyncPageBytes.get() as u64) as usize;
    let most = Threshold::FrameBytes.get().max(page_bytes);
    let response_bytes = if is_local_dc { hashes.saturating_mul(128).clamp(page_bytes, most) } else { most };
    ResponseLimits { page_bytes, response_bytes }
}

/// Returns the response to a diff request, and its flags. If a corrupt table is in the way, the response ends where its
/// lost range begins or ends, so that only that range is partial. Blocks on disk IO.
fn respond_despite_damage(
    replica: &Replica,
    request: &message::DiffRequest,
    limits: ResponseLimits,
) -> Result<(Vec<u8>, u8), Failure> {
    let mut part = first_part(replica, request)?;
    let answer = match diff_response(replica, request, &part, limits) {
        Ok(answer) => answer,
        Err(failure) if !request.wants_quarantine => return Err(failure),
        Err(failure) => {
            (part.range, part.corrupt) = replica.first_part_of_damaged(&part.range).ok_or(failure)?;
            diff_response(replica, request, &part, limits)?
        }
    };
    let is_whole = part.corrupt.is_empty() && part.unmerged.is_empty();
    Ok((answer, if is_whole { 0 } else { message::PARTIAL }))
}

/// Splits the request's range so that a key with unmerged records has a response of its own. Only the salvage unlocks
/// that key, and it may be waiting for this sync.
fn first_part(replica: &Replica, request: &message::DiffRequest) -> Result<ResponsePart, Failure> {
    let mut part = ResponsePart { range: request.range.clone(), corrupt: Vec::new(), unmerged: Vec::new() };
    match replica.locks().first_unmerged(&request.range) {
        None => {}
        Some((_, unmerged)) if !request.wants_quarantine || !replica.has_partial_syncs() => {
            return Err(unmerged.failure);
        }
        Some((cell, _)) if cell > part.range.from => part.range.to = cell,
        Some((cell, unmerged)) => {
            part.range.to = [&cell[..], &[0]].concat();
            part.unmerged = unmerged.records;
        }
    }
    Ok(part)
}

/// Builds the response for the first `part` of a request's range. Blocks on disk IO.
fn diff_response(
    replica: &Replica,
    request: &message::DiffRequest,
    part: &ResponsePart,
    limits: ResponseLimits,
) -> Result<Vec<u8>, Failure> {
    let ResponseLimits { page_bytes, response_bytes } = limits;
    let partition = request.partition;
    let floor = replica.gc().floor(partition);
    let fence = replica.advertised_fence(partition);
    let mut matcher = HashMatcher::new(&request.hashes);
    let mut reply = DiffResponseBuilder::new();
    let ScanRange { from, to } = &part.range;
    if from >= to {
        replica.sync_to_disk()?;
    }
    // Record hashes depend on the purge floor, and only a replica that has fenced there is sure to have all records up to it.
    // The requester sees either reason in the response, and asks again.
    if floor > request.common.floor || request.is_incremental && fence < request.common.floor {
        return Ok(reply.finish(floor, fence, Some(&request.range.from), &matcher.unknown));
    }
    let whole = replica.partition_range(partition);
    let mut range = ScanRange { from: from.max(&whole.from).clone(), to: to.min(&whole.to).clone() };
    let mut scanned = 0;
    let mut bytes = Vec::new();
    let next = loop {
        let page = ScanLimit {
            entries: Threshold::SyncPageEntries.get(),
            bytes: page_bytes.min(response_bytes - reply.bytes()),
        };
        // The elements of collections can fill the response before the page ends.
        let mut first_left_out = None;
        let visit = &mut |cell_key: &[u8], record: &RecordView<'_>, hash: u64| {
            if reply.bytes() >= response_bytes {
                first_left_out.get_or_insert_with(|| cell_key.to_vec());
            } else if let Some(cell) = decode_key(cell_key)
                && !matcher.matches(hash)
            {
                bytes.clear();
                replica.large().put_for_repair(cell_key, record, &mut bytes);
                reply.reserve(response_bytes + SPARE_BYTES);
                reply.push(DiffRecord { database: cell.database, key: cell.key, record: &bytes });
            }
        };
        let hashed = match &part.corrupt[..] {
            [] => replica.scan_hashed(&range, page, request.common, request.is_incremental, visit)?,
            corrupt => {
                replica.scan_hashed_lost(corrupt, &range, page, request.common, request.is_incremental, visit)?
            }
        };
        scanned += page_bytes;
        // A last, short page is not worth another seek in every SSTable.
        let has_room = reply.bytes() < response_bytes - page_bytes / 2;
        match first_left_out.or(hashed.next) {
            Some(next) if has_room && scanned < MAX_SCANNED_BYTES => range.from = next,
            next => break next,
        }
    };
    if !part.unmerged.is_empty()
        && let Some(cell) = decode_key(from)
    {
        for record in &part.unmerged {
            reply.push(DiffRecord { database: cell.database, key: cell.key, record });
        }
        // The requester must not send its own record, which could not be merged either.
        matcher.unknown.fill(false);
    }
    let next = next.or_else(|| (*to < request.range.to).then(|| to.clone()));
    Ok(reply.finish(floor, fence, next.as_deref(), &matcher.unknown))
}
