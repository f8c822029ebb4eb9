//! A sync job: brings one partition in sync between this node and one other member, in bounded steps.
//!
//! ```text
//! scan    hash local records until there are enough for a request
//! await   the member returns the records that match none of the hashes
//! merge   merge those records locally; small collections come with their elements
//! fetch   wait for a catch-up of each larger collection that is missing, and merge its record again
//! send    send the records that the member is missing; then go on to the next range
//! commit  wait until the local records are on disk
//! close   the member confirms that it has everything on disk
//! ```
//!
//! An *incremental* job leaves out the records up to the purge floor, which a purge round has found on all replicas. It
//! compares everything as soon as either side is not sure to have them still. A new replica is sure once it has
//! installed an [image](crate::repair::images).
//!
//! If the local replica may have gaps, or may have been restored with records that others have deleted and purged, this
//! node defers to each complete member: a local version up to that member's fence that the member does not know is
//! dropped.
//!
//! A member with a corrupt table sends what it can read, and marks the range as *partial*. Nothing is dropped for being
//! unknown there, and the job fails unless its caller accepts such a result.
//!
//! Invariant: a job succeeds only if nothing was refused and the records that each side received are on its stable
//! storage, whatever the durability mode. This includes the records of an earlier job that failed before its fsyncs.
//! The exceptions are records that a fence rejects while the local replica has no gaps, and records that the member
//! refuses for an old ballot or a missing base, if the local replica is a former one or its caller accepts that.

mod commit;

use std::sync::Arc;
use std::time::Duration;

use annulus_base::types::{Epoch, Lsn, NodeNumber, PartitionId};
use annulus_model::causality::{HashBounds, RecordDraft, RecordView, Time};
use annulus_storage::{Fetched, ScanLimit, ScanRange};

use crate::grace::GRACE_MS;
use crate::peer::CallContext;
use crate::repair::anti_entropy::coverage::PeerCopy;
use crate::repair::anti_entropy::message::{self, DiffRecord, RepairRequest};
use crate::repair::anti_entropy::missing_collections::{MissingCollection, MissingCollections};
use crate::repair::anti_entropy::range_diff::RangeDiff;
use crate::repair::anti_entropy::service::MAX_SCANNED_BYTES;
use crate::repair::anti_entropy::sync_job::commit::CommitState;
use crate::repair::pending_requests::{PendingRequests, ResponseWaker};
use crate::repair::{AntiEntropyStats, RepairTransport};
use crate::replica::{
    Blockers, Failure, MergeResult, ReadResult, RecordOrigin, Replica, decode_key, fetch_bytes, put_record,
};
use crate::thresholds::Threshold;
use crate::wire::{
    self, Frame, ITEMS_LIMIT, MessageBuilder, MessageKind, PeerMessage, PeerResponse, RefusalReason, WriteAnswer,
    WriteItem, topic,
};

/// How much one step reads or merges.
const STEP_LIMIT: ScanLimit = ScanLimit { entries: 4096, bytes: 256 << 10 };
/// Number of cells fetched from disk together.
const FETCH_AHEAD: usize = 64;
/// Delay before retrying a member that is busy or briefly on another topology.
const RETRY_DELAY: Duration = Duration::from_millis(20);

/// Delay between two checks whether transactions have released their locks.
const LOCK_POLL: Duration = Duration::from_millis(2);
/// The peer and the resources that a job step uses.
pub(crate) struct SyncContext<'a> {
    pub(crate) node: NodeNumber,
    pub(crate) replica: &'a Replica,
    pub(crate) transport: &'a dyn RepairTransport,
    pub(crate) waker: &'a Arc<ResponseWaker>,
    pub(crate) terms: CallContext,
    pub(crate) max_skew: Duration,
    pub(crate) stats: &'a AntiEntropyStats,
}

/// The result of one step.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum SyncProgress {
    /// More work is ready; this many bytes were read or sent.
    Busy(usize),
    /// A response is awaited.
    Waiting,
    /// More work is due after this delay.
    Later(Duration),
    /// Both replicas are in sync.
    Done,
    /// The rest is in sync, but one side has refused records that need a reproposal or a purge round first.
    Refused,
    /// The member did not answer, or could not store something.
    Failed,
}

impl SyncProgress {
    /// Whether the job has ended.
    pub(crate) fn is_final(&self) -> bool {
        matches!(self, SyncProgress::Done | SyncProgress::Refused | SyncProgress::Failed)
    }
}

/// The synchronisation of one partition with one member.
pub(crate) struct SyncJob {
    pub(crate) partition: PartitionId,
    /// The epoch in which the partition's replica lists last changed. The job counts only while they stay the same.
    pub(crate) changed: Epoch,
    diff: RangeDiff,
    step: SyncStep,
    requests: PendingRequests<Epoch>,
    /// Whether this job or an earlier one may have sent the member records that it does not have on disk yet.
    needs_remote_sync: bool,
    /// Whether the job only sends, because this node is no longer a replica of the partition.
    push_only: bool,
    /// Whether it only receives, because the member makes its own copy.
    pull_only: bool,
    /// Whether the local replica has gaps and so defers to the member.
    has_gaps: bool,
    /// In a move, the floor that the caller has to store once the job has succeeded.
    move_floor: Option<Time>,
    /// The time up to which an image has filled those gaps.
    copied_until: Time,
    has_refused: bool,
    /// Whether the local replica has refused a record for its ballot or its missing base.
    has_refused_locally: bool,
    /// Whether the member could not store a record.
    has_peer_failed: bool,
    missing: MissingCollections,
    /// Whether either side's fence has rejected a record.
    was_fenced: bool,
    /// Whether a handover has skipped a record that the member refused.
    has_skipped: bool,
    peer: PeerCopy,
    /// Whether the job succeeds although the member cannot read some ranges.
    accepts_partial: bool,
    /// Whether it succeeds although the member refuses records for their ballot or their missing base.
    accepts_refusals: bool,
    /// The transactions to wait for before the first scan. `None` until they have been looked up.
    blockers: Option<Blockers>,
}

enum SyncStep {
    Scan,
    Await,
    Merge(MergeState),
    CatchUp(SendState),
    Send(SendState),
    Commit(CommitState),
    Close,
}

/// A response that is being merged.
struct MergeState {
    frame: Frame,
    /// The number of its records merged so far, out of `count`.
    merged: usize,
    count: usize,
    to_send: SendState,
}

/// A record of the member.
struct Received<'a> {
    cell: &'a [u8],
    record: RecordView<'a>,
    /// The member's fence when it read the record.
    fence: Time,
    /// The catch-ups that have run for it.
    attempts: usize,
}

/// The records of a range that remain to be sent, and where the job continues afterwards.
struct SendState {
    /// Local keys in order, each with the state of the member's record.
    keys: Vec<(Vec<u8>, PeerRecord)>,
    /// How many of them have been processed.
    sent: usize,
    /// The member's purge floor.
    floor: Time,
    fence: Time,
    /// Whether the member may have records that it cannot read.
    is_partial: bool,
    next: Option<Vec<u8>>,
}

/// The member's record for a key whose local record hash it did not match.
#[derive(Clone, Copy, PartialEq, Eq)]
enum PeerRecord {
    Missing,
    Behind,
    /// A record that includes everything in the local one.
    UpToDate,
}

impl SyncJob {
    pub(crate) fn new(replica: &Replica, partition: PartitionId, changed: Epoch, push_only: bool) -> Self {
        // Versions that expired earlier count as reaped.
        let until_ms = replica.clock().hlc_now().wall_ms().saturating_sub(GRACE_MS);
        let common = HashBounds { floor: replica.gc().floor(partition), reaped_until_ms: until_ms };
        let diff = RangeDiff::new(partition, replica.partition_range(partition), common);
        let step = SyncStep::Scan;
        let requests = PendingRequests::default();
        let has_gaps = !push_only && replica.has_gaps(partition);
        SyncJob {
            partition,
            changed,
            diff,
            step,
            requests,
            needs_remote_sync: false,
            push_only,
            pull_only: false,
            has_gaps,
            move_floor: None,
            copied_until: Time::ZERO,
            has_refused: false,
            has_refused_locally: false,
            has_peer_failed: false,
            missing: MissingCollections::default(),
            was_fenced: false,
            has_skipped: false,
            peer: PeerCopy::default(),
            accepts_partial: false,
            accepts_refusals: false,
            blockers: None,
        }
    }

    /// Whether either side's fence has rejected a record, so that the two may still differ.
    pub(crate) fn was_fenced(&self) -> bool {
        self.was_fenced
    }

    pub(crate) fn has_refused_locally(&self) -> bool {
        self.has_refused_locally
    }

    /// Waits for no transaction, and so may miss a committed one. The job never succeeds, and ends as refused at best.
    pub(crate) fn ignoring_locks(mut self, replica: &Replica) -> Self {
        self.diff.ignores_locks = replica.has_partial_syncs();
        SyncJob { blockers: Some(Blockers::default()), has_refused: true, ..self }
    }

    /// Restricts the job to a range within the partition.
    pub(crate) fn within(self, range: ScanRange) -> Self {
        SyncJob { diff: RangeDiff::new(self.partition, range, self.diff.common()), has_gaps: false, ..self }
    }

    /// Lets the job succeed without the ranges that the member cannot read. The caller must get them from another.
    pub(crate) fn accepting_partial(self) -> Self {
        SyncJob { accepts_partial: true, ..self }
    }

    /// Lets the job succeed although the member refuses records. It has them reproposed, which may be possible only later.
    pub(crate) fn accepting_refusals(self) -> Self {
        SyncJob { accepts_refusals: true, ..self }
    }

    /// Sends the member no records.
    pub(crate) fn pulling_only(self) -> Self {
        SyncJob { pull_only: true, ..self }
    }

    /// Leaves out the records up to the purge floor, as far as that is safe. Call it before the first step.
    pub(crate) fn incremental(mut self, replica: &Replica) -> Self {
        let is_complete = self.is_complete_until(replica, self.diff.common().floor);
        self.diff.set_incremental(is_complete);
        self
    }

    /// Like [`SyncJob::incremental`], for a move. An image has brought every write up to `copied_until`. `floor` is the
    /// [`SyncJob::floor_to_store`] of an earlier job, unless it is stored by now.
    pub(crate) fn for_move(mut self, replica: &Replica, copied_until: Time, floor: Time) -> Self {
        self.move_floor = Some(Time::ZERO);
        self.copied_until = copied_until;
        self.diff.raise_floor(floor);
        self.incremental(replica)
    }

    /// The floor that must be in the ledger before this job counts towards its move.
    pub(crate) fn floor_to_store(&self) -> Option<Time> {
        self.move_floor.filter(|floor| *floor > Time::ZERO)
    }

    fn is_complete_until(&self, replica: &Replica, floor: Time) -> bool {
        match self.has_gaps {
            true => floor > Time::ZERO && self.copied_until >= floor,
            false => replica.is_complete_until(self.partition, floor),
        }
    }

    /// What the member has reported about its copy.
    pub(crate) fn peer(&self) -> &PeerCopy {
        &self.peer
    }

    /// Whether the next step stores records of the member, or lets catch-ups store its collections.
    pub(crate) fn is_storing(&self) -> bool {
        self.is_merging() || matches!(self.step, SyncStep::CatchUp(_))
    }

    fn is_merging(&self) -> bool {
        !self.push_only && matches!(&self.step, SyncStep::Merge(merging) if merging.count > 0)
    }

    /// Whether everything is transferred, and only the fsyncs of the two sides remain.
    pub(crate) fn is_ending(&self) -> bool {
        matches!(self.step, SyncStep::Commit(_) | SyncStep::Close)
    }

    fn is_move(&self) -> bool {
        self.move_floor.is_some()
    }

    /// Runs one bounded step.
    pub(crate) fn work(&mut self, context: &SyncContext<'_>) -> Result<SyncProgress, Failure> {
        if self.blockers.is_none() && context.replica.may_have_lost_locks() {
            return Ok(SyncProgress::Later(RETRY_DELAY));
        }
        let blockers = self.blockers.get_or_insert_with(|| context.replica.partition_blockers(self.partition));
        blockers.retain(|locks| !locks.released.is_cancelled());
        if !blockers.is_empty() {
            return Ok(SyncProgress::Later(LOCK_POLL));
        }
        match std::mem::replace(&mut self.step, SyncStep::Scan) {
            SyncStep::Scan => self.scan(context),
            SyncStep::Await => self.receive_diff(context, false),
            SyncStep::Merge(merging) => self.merge(merging, context),
            SyncStep::CatchUp(sending) => self.catch_up(sending, context),
            SyncStep::Send(sending) => self.send(sending, context),
            SyncStep::Commit(committing) => self.commit(committing, context),
            SyncStep::Close => self.receive_diff(context, true),
        }
    }

    fn scan(&mut self, context: &SyncContext<'_>) -> Result<SyncProgress, Failure> {
        let Some(range) = self.diff.unscanned() else { return Ok(self.request_diff(context, SyncStep::Await)) };
        let limit = ScanLimit { entries: STEP_LIMIT.entries.min(self.diff.room()), ..STEP_LIMIT };
        let diff = &mut self.diff;
        let mut bytes = 0;
        let common = diff.common();
        let is_incremental = diff.is_incremental();
        let visit = &mut |key: &[u8], record: &RecordView<'_>, hash: u64| {
            diff.add(key, hash);
            bytes += key.len() + record.versions().map(|version| version.payload.len()).sum::<usize>();
        };
        let page = context.replica.scan_hashed(&range, limit, common, is_incremental, visit)?;
        diff.scanned_to(page.next);
        Ok(SyncProgress::Busy(bytes + page.skipped_bytes))
    }

    /// Sends the diff request for the current range, which is empty for the closing request.
    fn request_diff(&mut self, context: &SyncContext<'_>, step: SyncStep) -> SyncProgress {
        // A record that matches may have been sent by a job that failed before the member's fsync.
        self.needs_remote_sync |= self.diff.hashes() > 0;
        let bytes = RepairRequest::Compare(self.diff.request()).encode();
        let message = PeerMessage::cold(topic::ANTI_ENTROPY, &bytes);
        self.step = step;
        if self.requests.send(context.node, context.terms.epoch, &message, &context.terms, context.transport).is_err() {
            return SyncProgress::Failed;
        }
        AntiEntropyStats::add(&context.stats.sent_bytes, bytes.len());
        SyncProgress::Busy(bytes.len())
    }

    /// Handles the response to a diff request; `closes` is whether it was the closing one.
    fn receive_diff(&mut self, context: &SyncContext<'_>, closes: bool) -> Result<SyncProgress, Failure> {
        let Some((_, epoch, frame)) = self.requests.collect(context.waker).pop() else {
            self.step = if closes { SyncStep::Close } else { SyncStep::Await };
            return Ok(SyncProgress::Waiting);
        };
        let Some(frame) = frame else { return Ok(SyncProgress::Failed) };
        match PeerResponse::decode(&frame) {
            Ok(PeerResponse::Cold { topic: topic::ANTI_ENTROPY, bytes }) if frame.header.epoch == epoch => {
                AntiEntropyStats::add(&context.stats.received_bytes, bytes.len());
                let Some(answer) = message::DiffResponse::decode(bytes, self.diff.hashes()) else {
                    return Ok(SyncProgress::Failed);
                };
                self.peer.add_response(&self.diff, &answer);
                if closes {
                    return Ok(SyncProgress::Done);
                }
                if self.has_gaps && answer.fence > Time::ZERO {
                    context.replica.fence_before_deferring(self.partition, answer.floor);
                }
                let common_floor = answer.floor.max(self.diff.common().floor);
                if self.diff.is_incremental()
                    && !(answer.fence >= common_floor && self.is_complete_until(context.replica, common_floor))
                {
                    self.diff.set_incremental(false);
                    return Ok(SyncProgress::Busy(0));
                }
                if self.diff.raise_floor(answer.floor) {
                    return Ok(SyncProgress::Busy(0));
                }
                let floor = answer.floor;
                let fence = answer.fence;
                let next = answer.next.map(<[u8]>::to_vec);
                let keys = if self.pull_only { Vec::new() } else { self.diff.keys_to_send(&answer) };
                let keys = keys.into_iter().map(|key| (key, PeerRecord::Missing)).collect();
                let count = answer.records().count();
                let left = SendState { keys, sent: 0, floor, fence, is_partial: answer.is_partial, next };
                // The local scan paces a full sync. In an incremental one, the member may have far more to read.
                let has_read_far = self.diff.is_incremental() && count == 0 && left.next.is_some();
                self.step = SyncStep::Merge(MergeState { frame, merged: 0, count, to_send: left });
                Ok(SyncProgress::Busy(if has_read_far { MAX_SCANNED_BYTES } else { 0 }))
            }
            // One of the two nodes has adopted another topology meanwhile.
            Ok(PeerResponse::Cold { .. }) => Ok(self.on_refusal(context, RefusalReason::Busy, &[], closes)),
            Ok(PeerResponse::Refused(refused)) => {
                Ok(self.on_refusal(context, refused.refusal.reason, refused.payload, closes))
            }
            _ => Ok(SyncProgress::Failed),
        }
    }

    /// Handles a refusal. A member that is busy or briefly on another topology is retried.
    fn on_refusal(
        &mut self,
        context: &SyncContext<'_>,
        reason: RefusalReason,
        help: &[u8],
        closes: bool,
    ) -> SyncProgress {
        match reason {
            RefusalReason::OtherEpoch => context.transport.on_epoch_mismatch(context.node, help),
            RefusalReason::Busy => {}
            _ => return SyncProgress::Failed,
        }
        // Request the scanned range again.
        self.step = SyncStep::Scan;
        if closes {
            self.needs_remote_sync = true;
        }
        SyncProgress::Later(RETRY_DELAY)
    }

    /// Merges some of the member's records.
    fn merge(&mut self, mut merging: MergeState, context: &SyncContext<'_>) -> Result<SyncProgress, Failure> {
        let mut bytes = 0;
        let mut fetched = Vec::new();
        let mut is_stalled = false;
        {
            let Some(answer) = decode_diff(&merging.frame, self.diff.hashes()) else { return Ok(SyncProgress::Failed) };
            let mut records = answer.records().skip(merging.merged);
            while let Some(remote) = records.next()
                && bytes < STEP_LIMIT.bytes
            {
                let Ok(record) = RecordView::decode(remote.record) else { return Ok(SyncProgress::Failed) };
                let cell = Replica::cell(remote.database, remote.key);
                if context.replica.partition_of(remote.database, remote.key) != self.partition {
                    return Ok(SyncProgress::Failed);
                }
                let received = Received { cell: &cell, record, fence: answer.fence, attempts: 0 };
                let merged = loop {
                    match self.merge_received(&received, &fetched, context)? {
                        MergeResult::Cold => fetched = fetch(context.replica, &cell, records.clone())?,
                        merged => break merged,
                    }
                };
                if merged == MergeResult::Busy {
                    is_stalled = true;
                    break;
                }
                self.on_merged(&received, merged, &mut merging.to_send, context)?;
                bytes += remote.record.len();
                merging.merged += 1;
                AntiEntropyStats::add(&context.stats.received, usize::from(!self.push_only));
            }
        }
        self.step =
            if merging.merged < merging.count { SyncStep::Merge(merging) } else { self.after_merge(merging.to_send) };
        Ok(if is_stalled { SyncProgress::Later(RETRY_DELAY) } else { SyncProgress::Busy(bytes) })
    }

    fn after_merge(&self, sending: SendState) -> SyncStep {
        if self.missing.is_empty() { SyncStep::Send(sending) } else { SyncStep::CatchUp(sending) }
    }

    /// Merges the collections whose catch-ups have ended, and starts the next ones.
    fn catch_up(&mut self, mut sending: SendState, context: &SyncContext<'_>) -> Result<SyncProgress, Failure> {
        let bytes = self.missing.poll(context);
        AntiEntropyStats::add(&context.stats.received_bytes, bytes);
        let mut progress = if bytes > 0 { SyncProgress::Busy(bytes) } else { SyncProgress::Waiting };
        while let Some(collection) = self.missing.next_fetched() {
            let MissingCollection { cell, record, fence, attempts } = &collection;
            let received = Received { cell, record: record.view(), fence: *fence, attempts: *attempts };
            let mut fetched = Vec::new();
            let merged = loop {
                match self.merge_received(&received, &fetched, context)? {
                    MergeResult::Cold => fetched = fetch(context.replica, cell, std::iter::empty())?,
                    merged => break merged,
                }
            };
            if merged == MergeResult::Busy {
                self.missing.put_back(collection);
                progress = if bytes > 0 { SyncProgress::Busy(bytes) } else { SyncProgress::Later(RETRY_DELAY) };
                break;
            }
            if matches!(merged, MergeResult::Stored(_)) {
                context.replica.large_store().forget_stored(cell, &received.record);
            }
            self.on_merged(&received, merged, &mut sending, context)?;
            progress = SyncProgress::Busy(bytes);
        }
        self.step = self.after_merge(sending);
        Ok(progress)
    }

    fn merge_received(
        &self,
        Received { cell, record, fence, .. }: &Received<'_>,
        fetched: &[Fetched],
        context: &SyncContext<'_>,
    ) -> Result<MergeResult, Failure> {
        if self.push_only {
            return Ok(MergeResult::Stored(Lsn(0)));
        }
        if self.has_gaps && (*fence > Time::ZERO || self.is_fenced_without_floor(context.replica)) {
            return context.replica.defer_to(cell, context.node, record, *fence, fetched);
        }
        context.replica.merge_record(cell, record, RecordOrigin::of_sync(context.node, *fence), fetched)
    }

    /// Whether the partition's first purge round has stopped after fencing this replica. The others may have no fence, and no
    /// further round runs while this one has gaps. *Breaks otherwise:* it rejects the records that it has lost, for ever.
    fn is_fenced_without_floor(&self, replica: &Replica) -> bool {
        let floor = self.diff.common().floor.max(replica.gc().floor(self.partition));
        !self.is_move() && floor == Time::ZERO && replica.gc().fence(self.partition) > Time::ZERO
    }

    /// Handles the result of merging a record, and notes whether the member needs the local one.
    fn on_merged(
        &mut self,
        received: &Received<'_>,
        merged: MergeResult,
        sending: &mut SendState,
        context: &SyncContext<'_>,
    ) -> Result<(), Failure> {
        let &Received { cell, ref record, fence, attempts } = received;
        match merged {
            MergeResult::Stored(_) if self.push_only => {}
            MergeResult::Stored(_) => {
                context.replica.clock().observe(record.newest_time(), context.max_skew);
            }
            MergeResult::Fenced(_) => self.on_fenced(),
            MergeResult::MissingBase => {
                let wanted = context.replica.large().version_to_fetch(cell, record, context.node)?;
                let record = RecordDraft::from_record(record).to_record();
                let collection = MissingCollection { cell: cell.to_vec(), record, fence, attempts };
                if wanted.is_some_and(|wanted| self.missing.add(collection, wanted)) {
                    return Ok(());
                }
                context.replica.leadership().queue_reproposal(cell);
                self.has_refused = true;
                self.has_refused_locally = true;
            }
            MergeResult::Deposed | MergeResult::TooFarAhead | MergeResult::Cold | MergeResult::Busy => {
                self.has_refused = true;
                self.has_refused_locally |= merged == MergeResult::Deposed;
            }
        }
        if let Ok(index) = sending.keys.binary_search_by(|(key, _)| key[..].cmp(cell)) {
            let adds = adds_to(context.replica, cell, record)?;
            sending.keys[index].1 = if adds { PeerRecord::Behind } else { PeerRecord::UpToDate };
        }
        Ok(())
    }

    /// Sends some of the records that the member is missing, or moves on to the next range.
    fn send(&mut self, mut sending: SendState, context: &SyncContext<'_>) -> Result<SyncProgress, Failure> {
        if !self.requests.is_empty() {
            return Ok(self.receive_ack(sending, context));
        }
        let mut batch = MessageBuilder::new(MessageKind::Write);
        let mut fetched = Vec::new();
        let mut is_stalled = false;
        let mut element_bytes = 0;
        while batch.count() < ITEMS_LIMIT && batch.body_bytes() + element_bytes < Threshold::FrameBytes.get() {
            let Some((cell_key, theirs)) = sending.keys.get(sending.sent) else { break };
            let ahead =
                || sending.keys[sending.sent + 1..].iter().take(FETCH_AHEAD).map(|(cell_key, _)| cell_key.clone());
            let fetch = || context.replica.fetch_batch(&context.replica.cold_cells(cell_key, ahead()));
            let is_absent = *theirs == PeerRecord::Missing && !sending.is_partial;
            let defers = self.has_gaps && is_absent && sending.fence > Time::ZERO;
            if defers && !self.diff.is_incremental() {
                let nothing = RecordView::default();
                match context.replica.defer_to(cell_key, context.node, &nothing, sending.fence, &fetched)? {
                    MergeResult::Cold => {
                        fetched = fetch()?;
                        continue;
                    }
                    MergeResult::Busy => {
                        is_stalled = true;
                        break;
                    }
                    _ => {}
                }
            }
            let cell = if *theirs == PeerRecord::UpToDate { None } else { decode_key(cell_key) };
            let Some(cell) = cell else {
                sending.sent += 1;
                continue;
            };
            let mut record = Vec::new();
            while context.replica.read_record(cell_key, &fetched, &mut |found| put_record(found, &mut record))?
                == ReadResult::Cold
            {
                fetched = fetch()?;
            }
            // The member may have left its record out, so only a full sync can tell whether an old version is stale.
            if defers && self.diff.is_incremental() && has_version_until(&record, sending.fence) {
                self.diff.set_incremental(false);
                return Ok(SyncProgress::Busy(0));
            }
            let database = cell.database;
            let key = cell.key;
            let fence = context.replica.advertised_fence(self.partition);
            batch.push(&WriteItem { origin: wire::WriteOrigin::AntiEntropy, database, fence, key, record: &record });
            element_bytes += fetch_bytes(&record);
            sending.sent += 1;
        }
        if batch.count() == 0 {
            if is_stalled {
                self.step = SyncStep::Send(sending);
                return Ok(SyncProgress::Later(RETRY_DELAY));
            }
            return self.next_range(&sending, context);
        }
        self.step = SyncStep::Send(sending);
        self.send_batch(batch, element_bytes, context)
    }

    /// Sends a message of records, whose collections have `element_bytes` that the member may fetch.
    fn send_batch(
        &mut self,
        batch: MessageBuilder,
        element_bytes: usize,
        context: &SyncContext<'_>,
    ) -> Result<SyncProgress, Failure> {
        // Make the records durable locally before the member receives them.
        context.replica.sync_to_disk()?;
        let count = batch.count();
        let message = batch.finish();
        if self.requests.send(context.node, context.terms.epoch, &message, &context.terms, context.transport).is_err() {
            return Ok(SyncProgress::Failed);
        }
        self.needs_remote_sync = true;
        AntiEntropyStats::add(&context.stats.sent, count);
        AntiEntropyStats::add(&context.stats.sent_bytes, message.body().len());
        Ok(SyncProgress::Busy(message.body().len() + element_bytes))
    }

    /// Handles the member's acknowledgement of the records sent.
    fn receive_ack(&mut self, sending: SendState, context: &SyncContext<'_>) -> SyncProgress {
        let ended = self.requests.collect(context.waker).pop();
        self.step = SyncStep::Send(sending);
        let Some((_, epoch, frame)) = ended else { return SyncProgress::Waiting };
        let Some(frame) = frame else { return SyncProgress::Failed };
        match PeerResponse::decode(&frame) {
            Ok(PeerResponse::Write(answers)) if frame.header.epoch == epoch => {
                answers.into_iter().for_each(|answer| self.on_answer(&answer, context.node));
                SyncProgress::Busy(0)
            }
            // The topology has changed meanwhile, so the range is compared again.
            Ok(PeerResponse::Write(_)) => self.on_refusal(context, RefusalReason::Busy, &[], false),
            Ok(PeerResponse::Refused(refused)) => {
                self.on_refusal(context, refused.refusal.reason, refused.payload, false)
            }
            _ => SyncProgress::Failed,
        }
    }

    /// A retry would be rejected too until a purge round makes the fences equal, and rounds wait for moves and dropped
    /// hints. So the job fails only if this replica has gaps, and cannot know that the record is stale.
    fn on_fenced(&mut self) {
        self.was_fenced = true;
        self.has_refused |= self.has_gaps;
    }

    fn on_answer(&mut self, answer: &WriteAnswer<'_>, node: NodeNumber) {
        match answer {
            WriteAnswer::Merged => {}
            WriteAnswer::Ignored => self.on_fenced(),
            // A former replica neither reproposes nor catches up, so a retry would normally be refused too.
            WriteAnswer::Refused(refusal) if self.push_only && refusal.reason == RefusalReason::Deposed => {
                if !std::mem::replace(&mut self.has_skipped, true) {
                    let partition = self.partition.0;
                    let member = node.0;
                    tracing::warn!(
                        partition,
                        member,
                        "a new replica refused records with an old ballot or a missing base; the handover skips them"
                    );
                }
            }
            WriteAnswer::Refused(refusal) if refusal.reason == RefusalReason::Deposed => {
                self.peer.has_refused = true;
                self.has_refused |= !self.accepts_refusals;
            }
            WriteAnswer::Refused(_) => self.has_peer_failed = true,
        }
    }
}

fn has_version_until(record: &[u8], time: Time) -> bool {
    RecordView::decode(record).is_ok_and(|record| record.versions().any(|version| version.dot.time <= time))
}

/// Decodes the diff response in a frame that was validated on arrival.
fn decode_diff(frame: &Frame, hash_count: usize) -> Option<message::DiffResponse<'_>> {
    match PeerResponse::decode(frame) {
        Ok(PeerResponse::Cold { bytes, .. }) => message::DiffResponse::decode(bytes, hash_count),
        _ => None,
    }
}

/// Fetches `cell` and the following cells from the SSTables.
fn fetch<'a>(
    replica: &Replica,
    cell: &[u8],
    ahead: impl Iterator<Item = DiffRecord<'a>>,
) -> Result<Vec<Fetched>, Failure> {
    let ahead = ahead.take(FETCH_AHEAD).map(|remote| Replica::cell(remote.database, remote.key));
    replica.fetch_batch(&replica.cold_cells(cell, ahead))
}

/// Whether the local record at `cell` contains anything that `theirs` does not.
fn adds_to(replica: &Replica, cell: &[u8], theirs: &RecordView<'_>) -> Result<bool, Failure> {
    let mut adds = true;
    // If the record is not in memory it is sent anyway, which is harmless.
    replica.read_record(cell, &[], &mut |own| adds = RecordDraft::from_record(own).adds_to(theirs))?;
    Ok(adds)
}
