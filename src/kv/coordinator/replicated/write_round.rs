//! The write round: replicates locally written records to all other replicas, and waits for the acknowledgements that
//! each level requires.
//!
//! The client is then answered, and outstanding requests are tracked in the background. A replica that has not
//! acknowledged by the deadline gets a hint, whatever the client's reply was. If broken connections leave too few
//! replicas, the write is resent for a short time, because most reconnect at once. To overloaded replicas it is resent
//! until the deadline. If the waiting task is cancelled, for example when the connection of a forwarded command closes, all
//! replicas that have not acknowledged get a hint immediately.
//!
//! The time that a write spends behind a transfer that makes progress, its own too, does not count.

use std::ops::Range;
use std::sync::Arc;

use annulus_base::types::{Database, Epoch, NodeNumber, slot_of};
use annulus_model::causality::{Derivation, RecordView, Time, has_kinds};
use annulus_model::quorum::{ConsistencyLevel, QuorumRequirement, QuorumStatus, WriteQuorum};
use rustc_hash::FxHashMap;
use smallvec::SmallVec;
use tokio::time::Instant;

use crate::coordinator::cluster::EPOCH_PAUSE;
use crate::coordinator::cluster::{Cluster, ClusterStats, ClusterView, NodeOrder, UNSEEN_WRITE_WAIT};
use crate::coordinator::peer_calls::RECONNECT_WINDOW;
use crate::coordinator::receipt::{Receipt, ReplicaAnswer};
use crate::coordinator::replicated::RETRY_PAUSE;
use crate::coordinator::replicated::in_flight::{
    CompletedMessage, InFlight, ReplicaOp, ReplicaRequest, ReplicaRequests, ReplicaResponse, SentMessage,
    next_completed_of,
};
use crate::coordinator::replicated::read_round::is_ballot_refusal;
use crate::coordinator::replicated::receipt_recorder::ReceiptRecorder;
use crate::coordinator::replicated::relay::{Relays, keep_one_per_data_centre};
use crate::coordinator::replicated::shared::LockedWrites;
use crate::grace::MAX_REQUEST_TIMEOUT;
use crate::peer::CallContext;
use crate::planted::Bug;
use crate::replica::{Coalesced, Failure, coalesce, without_elements};
use crate::thresholds::Threshold;
use crate::wire::{self, RefusalReason, WriteAnswer, WriteItem};

/// A record that is being replicated.
#[derive(Clone)]
pub(super) struct PendingWrite {
    /// The operations that produced it. The last one's record subsumes those of the others.
    pub(super) indexes: SmallVec<usize, 1>,
    pub(super) database: Database,
    pub(super) key: Range<usize>,
    pub(super) record: Range<usize>,
    pub(super) fence: Time,
    pub(super) origin: wire::WriteOrigin,
    pub(super) level: ConsistencyLevel,
    pub(super) quorum: WriteQuorum,
    /// Replicas to resend the record to, for example because they used another topology.
    pub(super) resend_to: SmallVec<NodeNumber, 4>,
    /// Replicas that could not be reached, had no room, or whose connection closed before they answered.
    pub(super) disconnected: SmallVec<NodeNumber, 4>,
    /// Whether any of its operations was preceded by a majority query.
    pub(super) has_queried: bool,
    /// Whether it was superseded by a flush that this node did not know of when it wrote.
    pub(super) is_flushed: bool,
    /// Whether a replica refused it because its ballot is superseded there.
    pub(super) is_deposed: bool,
    /// Whether a replica has stored it without an acknowledgement, because its key is locked and the round is shared.
    pub(super) is_locked: bool,
}

impl PendingWrite {
    /// Whether it is undecided and has replicas to be resent to.
    fn needs_resend(&self) -> bool {
        !self.resend_to.is_empty() && self.quorum.status() == QuorumStatus::Pending
    }

    pub(super) fn is_pending(&self) -> bool {
        !self.is_flushed && self.quorum.status() == QuorumStatus::Pending
    }

    /// Whether it is the result of an update that a replica has refused. A reproposal helps sooner than an absent replica.
    fn needs_reproposal(&self, bytes: &[u8]) -> bool {
        self.is_deposed && source_of(slice_of(bytes, &self.record)).is_some()
    }

    /// Schedules a resend to the disconnected replicas if too few others remain, and returns whether it did.
    fn retry_disconnected(&mut self) -> bool {
        if self.disconnected.is_empty() || self.is_flushed || self.quorum.status() != QuorumStatus::OutOfReach {
            return false;
        }
        self.quorum.retry(&self.disconnected);
        self.resend_to.extend(self.disconnected.drain(..));
        true
    }
}

/// How long a round has taken.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum RoundLength {
    Usual,
    /// Longer than any request timeout.
    Long,
    /// Long, and its writes have been sent to the pending replicas again.
    Repeated,
}

/// The local write of one operation.
pub(super) struct LocalWrite<'a> {
    /// The index of the operation.
    pub(super) index: usize,
    /// Equal for operations on the same key.
    pub(super) cell: usize,
    pub(super) database: Database,
    pub(super) key: &'a [u8],
    /// The offset of its record in the buffer.
    pub(super) offset: usize,
    pub(super) level: ConsistencyLevel,
    pub(super) fence: Time,
    /// How the record is sent.
    pub(super) origin: wire::WriteOrigin,
    /// Whether a majority was queried first.
    pub(super) has_queried: bool,
}

/// The operations of a segment whose writes did not succeed.
pub(super) struct UnfinishedWrites {
    pub(super) failed: Vec<(usize, Failure)>,
    /// Superseded by a flush that this node did not know of.
    pub(super) flushed: Vec<usize>,
    /// Computed under a superseded ballot.
    pub(super) deposed: Vec<DeposedWrite>,
    pub(super) locked: Option<Box<LockedWrites>>,
    /// The failed ones that may have waited for a lock until the deadline.
    pub(super) late: Option<Box<LockedWrites>>,
}

/// A write whose ballot was superseded before a majority stored it.
pub(super) struct DeposedWrite {
    /// The operations that produced it.
    pub(super) indexes: SmallVec<usize, 1>,
    pub(super) key: (Database, Vec<u8>),
    pub(super) source: Derivation,
    /// The consistency level of the write.
    pub(super) level: ConsistencyLevel,
}

/// Writes with their own copies of keys and records, so that they can outlive the batch.
#[derive(Default)]
pub(super) struct PendingWrites {
    pub(super) all: Vec<PendingWrite>,
    pub(super) bytes: Vec<u8>,
    /// Fills in the receipt, if one was requested.
    pub(super) recorder: Option<Box<ReceiptRecorder>>,
    /// The replicas that relay some of the writes.
    pub(super) relays: Relays,
}

impl PendingWrites {
    /// Returns one request for each write and each other replica that `wants` selects.
    pub(super) fn requests(
        &self,
        me: NodeNumber,
        wants: impl Fn(&PendingWrite, NodeNumber) -> bool,
    ) -> ReplicaRequests {
        let mut requests = ReplicaRequests::new();
        for (job, write) in self.all.iter().enumerate() {
            let nodes = write.quorum.members().iter().copied().filter(|node| *node != me && wants(write, *node));
            requests.extend(nodes.map(|node| ReplicaRequest { node, job, op: ReplicaOp::Write }));
        }
        requests
    }

    /// Appends the record of a request to a message.
    pub(super) fn put(&self, request: ReplicaRequest, message: &mut wire::MessageBuilder) {
        let write = &self.all[request.job];
        message.push(&WriteItem {
            origin: if request.op == ReplicaOp::Relay { wire::WriteOrigin::Relay } else { write.origin },
            database: write.database,
            fence: write.fence,
            key: slice_of(&self.bytes, &write.key),
            record: slice_of(&self.bytes, &write.record),
        });
    }

    /// Processes a replica's response to a request that was sent in `epoch`.
    fn receive(&mut self, completed: &CompletedMessage, cluster: &Cluster, epoch: Epoch) {
        let node = completed.node;
        let jobs = completed.requests.iter().map(|request| request.job);
        match completed.response(epoch) {
            ReplicaResponse::Write(items) => {
                for (job, item) in jobs.zip(items) {
                    self.on_relay_response(job, node, item == WriteAnswer::Merged);
                    self.all[job].is_deposed |= is_ballot_refusal(&item);
                    let is_locked = matches!(item, WriteAnswer::Refused(it) if it.reason == RefusalReason::Locked);
                    self.all[job].is_locked |= is_locked;
                    let quorum = &mut self.all[job].quorum;
                    if is_locked {
                        // It has the record, and needs no hint.
                        quorum.delegate(node);
                    }
                    match item {
                        WriteAnswer::Merged => quorum.acknowledged(node, epoch),
                        _ if Bug::RefusalCountsAsAck.is_planted() => quorum.acknowledged(node, epoch),
                        WriteAnswer::Ignored | WriteAnswer::Refused(_) => quorum.failed(node),
                    };
                    if let Some(recorder) = &self.recorder {
                        let is_stored = item == WriteAnswer::Merged;
                        recorder.record_answer(
                            job,
                            node,
                            if is_stored { ReplicaAnswer::Stored } else { ReplicaAnswer::Error },
                        );
                    }
                }
            }
            ReplicaResponse::EpochMismatch(newer) => {
                cluster.members().on_topology_mismatch(node, newer);
                for job in jobs {
                    self.on_relay_response(job, node, false);
                    self.all[job].resend_to.push(node);
                }
            }
            ReplicaResponse::Stale => {}
            ReplicaResponse::Read(..) | ReplicaResponse::Failed => jobs.for_each(|job| {
                self.on_relay_response(job, node, false);
                self.all[job].quorum.failed(node);
                if completed.may_be_repeated() {
                    self.all[job].disconnected.push(node);
                }
            }),
        }
    }

    /// Stores hints for the replicas that have not acknowledged.
    fn store_hints(&mut self, cluster: &Cluster) {
        let PendingWrites { all, bytes, recorder, .. } = self;
        for (job, write) in all.iter_mut().enumerate().filter(|(_, write)| !write.is_flushed) {
            let mut missing = write.quorum.take_hint_targets();
            if let Some(recorder) = recorder {
                missing.iter().for_each(|node| recorder.record_answer(job, *node, ReplicaAnswer::Hint));
            }
            if missing.len() > 1 && cluster.borrow_view().quorum_topology.is_multi_dc() {
                keep_one_per_data_centre(&cluster.view().quorum_topology, &mut missing);
            }
            let record = slice_of(bytes, &write.record);
            let short = if missing.is_empty() || !has_kinds(record) { None } else { without_elements(record) };
            for node in missing {
                ClusterStats::add(&cluster.stats().hinted, 1);
                let record = short.as_deref().unwrap_or(record);
                cluster.hints().keep(node, write.database, slice_of(bytes, &write.key), record);
            }
        }
    }
}

pub(super) fn slice_of<'a>(bytes: &'a [u8], range: &Range<usize>) -> &'a [u8] {
    bytes.get(range.clone()).expect("writes lie inside their bytes")
}

/// Whether `next` may be replicated in place of `last`, an earlier record of the same key.
///
/// Replicas check the ballots of live versions only, and a refused result is identified by its base and ballot when it is reproposed.
/// So only a result with the same base and ballot may replace that of a read-modify-write. *Breaks otherwise:* a deposed leader runs
/// two RPOPs, with a DEL between them. The second is reproposed and accepted, and the first is acknowledged with it, although the new
/// leader has given that element to another client.
fn keeps_ballot_check(last: &[u8], next: &[u8]) -> bool {
    source_of(last).is_none_or(|source| source_of(next) == Some(source))
}

/// The base and ballot of a record's greatest version; `None` for a plain write.
fn source_of(record: &[u8]) -> Option<Derivation> {
    RecordView::decode(record).ok()?.greatest()?.derivation
}

/// The writes of one segment.
pub(super) struct WriteRound<'a> {
    cluster: &'a Cluster,
    terms: CallContext,
    /// The start of the first round that has sent the writes.
    begun: Instant,
    length: RoundLength,
    /// Whether the writes belong to several callers, so that none waits for a lock.
    pub(super) is_shared: bool,
    writes: PendingWrites,
    /// Bytes of the buffer that no write needs any more.
    stale_bytes: usize,
    /// The cell of the last write. It is usually the only one, which avoids allocating the map.
    newest: Option<usize>,
    /// The index of the last write to each other cell.
    cells: FxHashMap<usize, usize>,
}

impl<'a> WriteRound<'a> {
    pub(super) fn new(cluster: &'a Cluster, terms: CallContext) -> Self {
        WriteRound {
            cluster,
            terms,
            begun: terms.now,
            length: RoundLength::Usual,
            is_shared: false,
            writes: PendingWrites::default(),
            stale_bytes: 0,
            newest: None,
            cells: FxHashMap::default(),
        }
    }

    /// Continues `writes` of another round, which are sent to all their replicas again.
    pub(super) fn resume(cluster: &'a Cluster, terms: CallContext, begun: Instant, writes: PendingWrites) -> Self {
        let mut round = WriteRound::new(cluster, terms);
        round.begun = begun;
        round.writes = writes;
        for write in &mut round.writes.all {
            let members = NodeOrder::from(write.quorum.members());
            write.quorum.retry(&members);
            write.resend_to.clear();
            write.disconnected.clear();
            write.is_locked = false;
        }
        round
    }

    /// Whether nothing was written.
    pub(super) fn is_empty(&self) -> bool {
        self.writes.all.is_empty()
    }

    /// The epoch of the round.
    pub(super) fn epoch(&self) -> Epoch {
        self.terms.epoch
    }

    /// The buffer to which a record is appended before it is added.
    pub(super) fn records(&mut self) -> &mut Vec<u8> {
        &mut self.writes.bytes
    }

    /// Adds the record at the end of the buffer.
    pub(super) fn add(&mut self, written: &LocalWrite<'_>, requirement: impl FnOnce() -> Arc<QuorumRequirement>) {
        let LocalWrite { index, cell, database, key, offset: before, level, fence, origin, has_queried } = *written;
        let PendingWrites { all, bytes, .. } = &mut self.writes;
        let mut record = before..bytes.len();
        let last = self.newest.filter(|newest| *newest == cell).map(|_| all.len() - 1);
        let last = last.or_else(|| self.cells.get(&cell).copied());
        let last = last.and_then(|last| all.get_mut(last)).filter(|write| write.level == level);
        let last = last.filter(|write| keeps_ballot_check(slice_of(bytes, &write.record), slice_of(bytes, &record)));
        let next = match &last {
            Some(write) if has_kinds(slice_of(bytes, &record)) => {
                coalesce(slice_of(bytes, &write.record), slice_of(bytes, &record))
            }
            _ => Coalesced::Replace,
        };
        if let Some(write) = last
            && next != Coalesced::Append
        {
            write.indexes.push(index);
            if let Coalesced::Merged(both) = next {
                self.stale_bytes += record.len();
                record = bytes.len()..bytes.len() + both.len();
                bytes.extend_from_slice(&both);
            }
            self.stale_bytes += write.record.len();
            write.record = record;
            (write.fence, write.origin) = (fence, origin);
            write.has_queried |= has_queried;
            return self.compact_buffer();
        }
        if let Some(before) = self.newest.replace(cell) {
            self.cells.insert(before, all.len() - 1);
        }
        let place = record.end..record.end + key.len();
        bytes.extend_from_slice(key);
        let mut quorum = WriteQuorum::new(requirement(), self.terms.epoch);
        // The batch waits for its WAL position, so the local copy is durable before the client is answered.
        quorum.acknowledged(self.cluster.me(), self.terms.epoch);
        all.push(PendingWrite {
            indexes: SmallVec::from([index]),
            database,
            key: place,
            record,
            fence,
            origin,
            level,
            quorum,
            resend_to: SmallVec::new(),
            disconnected: SmallVec::new(),
            has_queried,
            is_flushed: false,
            is_deposed: false,
            is_locked: false,
        });
    }

    /// Records the write of operation `index`, and its later progress, in `receipt`.
    #[cold]
    pub(super) fn track_in_receipt(&mut self, receipt: &Arc<Receipt>, index: usize) {
        let PendingWrites { all, bytes, recorder, .. } = &mut self.writes;
        let Some(job) = all.iter().rposition(|write| write.indexes.contains(&index)) else { return };
        let write = &all[job];
        let place = receipt.index_of(write.database, slice_of(bytes, &write.key));
        let record = slice_of(bytes, &write.record);
        let recorder = recorder.get_or_insert_with(|| ReceiptRecorder::new(receipt));
        recorder.record_write(job, place, record, write.quorum.members());
    }

    /// Drops superseded records once they make up most of the buffer, so that each byte is moved about once.
    fn compact_buffer(&mut self) {
        let PendingWrites { all, bytes, .. } = &mut self.writes;
        if self.stale_bytes <= Threshold::StaleRecordBytes.get().max(bytes.len() / 2) {
            return;
        }
        let mut kept = Vec::with_capacity(bytes.len() - self.stale_bytes);
        for write in all {
            for range in [&mut write.key, &mut write.record] {
                let start = kept.len();
                kept.extend_from_slice(slice_of(bytes, range));
                *range = start..kept.len();
            }
        }
        (*bytes, self.stale_bytes) = (kept, 0);
    }

    /// Sends all writes and waits until each is decided. Returns those that did not succeed.
    pub(super) async fn finish(mut self) -> UnfinishedWrites {
        let mut flight = InFlight::new(self.cluster, self.terms);
        flight.is_shared = self.is_shared;
        // When to resend to replicas that used another topology, even if others are still silent, and to those behind a
        // silent relay.
        let mut retry_at = None;
        if self.cluster.borrow_view().quorum_topology.is_multi_dc() {
            retry_at = self.send_by_relays(&mut flight);
        } else {
            self.send(&mut flight, |_, _| true);
        }
        loop {
            self.await_decisions(&mut flight, retry_at.take()).await;
            if !self.repeat_to_pending_replicas(&mut flight) {
                break;
            }
        }
        let flushed = self.writes.all.iter().filter(|write| write.is_flushed).flat_map(|write| &write.indexes);
        let unfinished = UnfinishedWrites {
            flushed: flushed.copied().collect(),
            locked: self.take_locked(),
            deposed: self.take_deposed(),
            late: self.late_writes(),
            failed: self.failures(),
        };
        self.finish_in_background(flight.into_sent());
        unfinished
    }

    async fn await_decisions(&mut self, flight: &mut InFlight<'_>, mut retry_at: Option<Instant>) {
        while self.writes.all.iter().any(|write| write.is_pending() && !write.is_locked) {
            match flight.next_completed(retry_at).await {
                Some(completed) => {
                    self.follow_transfers(&completed, flight);
                    self.writes.receive(&completed, self.cluster, self.terms.epoch);
                    let is_retrying = self.retry_disconnected();
                    if self.writes.all.iter().any(PendingWrite::needs_resend) {
                        let soon = Instant::now() + if is_retrying { RETRY_PAUSE } else { EPOCH_PAUSE };
                        retry_at = Some(retry_at.map_or(soon, |retry_at| soon.min(retry_at)));
                    } else if self.writes.relays.is_empty() {
                        retry_at = None;
                    } else if flight.sent().is_empty() {
                        retry_at = Some(Instant::now());
                    }
                }
                None if retry_at.is_some() && Instant::now() < self.terms.deadline => {
                    retry_at = None;
                    let view = self.cluster.view();
                    if self.is_flushed_too_late(&view) {
                        break;
                    }
                    self.writes.bypass_relays();
                    self.resend(flight, &view);
                }
                None => break,
            }
            if self.give_up_on_hung_replicas() {
                retry_at.get_or_insert_with(|| Instant::now() + RETRY_PAUSE);
            }
        }
    }

    /// After a long round, a pending replica may have discarded a write for an image, and synced before the old replicas had it.
    /// Sends it once more where the quorum needs it, and returns whether it has.
    fn repeat_to_pending_replicas(&mut self, flight: &mut InFlight<'_>) -> bool {
        if self.length != RoundLength::Long {
            return false;
        }
        self.length = RoundLength::Repeated;
        let view = self.cluster.view();
        let PendingWrites { all, bytes, .. } = &mut self.writes;
        for write in all.iter_mut().filter(|write| write.quorum.status() == QuorumStatus::Met) {
            let slot = slot_of(write.database, slice_of(bytes, &write.key));
            let placement = view.topology.partition(view.topology.layout().partition_of(slot));
            write.quorum.revoke(|node| placement.is_pending(node));
            write.resend_to.clear();
            if write.quorum.status() != QuorumStatus::Met {
                let others = placement.nodes().filter(|node| *node != self.cluster.me());
                write.resend_to.extend(others.filter(|node| placement.is_pending(*node)));
                write.quorum.retry(&write.resend_to);
            }
        }
        let is_needed = all.iter().any(PendingWrite::needs_resend);
        if is_needed {
            self.renew_deadline(flight);
            self.resend(flight, &view);
        }
        is_needed
    }

    fn renew_deadline(&mut self, flight: &mut InFlight<'_>) {
        let now = Instant::now();
        (self.terms.now, self.terms.deadline) = (now, now + self.cluster.options().timeout);
        flight.terms = self.terms;
    }

    /// Gives a message that has found no room behind a transfer a new timeout. Once the writes have outlasted
    /// any timeout, a replica may have been restored from a backup, and have synced, since it acknowledged.
    fn follow_transfers(&mut self, completed: &CompletedMessage, flight: &mut InFlight<'_>) {
        let cluster = self.cluster;
        let begun = self.begun;
        if completed.is_queue_full && cluster.members().pace(completed.node).is_transferring() {
            self.renew_deadline(flight);
        }
        if begun.elapsed() > MAX_REQUEST_TIMEOUT {
            self.length = self.length.max(RoundLength::Long);
            let has_kept_running = |node| {
                let pace = cluster.members().pace_if_reachable(node);
                pace.is_some_and(|pace| pace.connected_at <= Some(begun) && pace.silence < MAX_REQUEST_TIMEOUT)
            };
            for write in self.writes.all.iter_mut().filter(|write| write.is_pending()) {
                write.quorum.revoke(|node| node != cluster.me() && !has_kept_running(node));
            }
        }
    }

    /// Schedules a resend of the writes that can reach too few replicas, and returns whether there are any.
    fn retry_disconnected(&mut self) -> bool {
        if self.writes.all.iter().all(|write| write.disconnected.is_empty()) {
            return false;
        }
        let is_over = Instant::now() >= self.terms.deadline;
        let PendingWrites { all, bytes, .. } = &mut self.writes;
        if self.terms.now.elapsed() >= RECONNECT_WINDOW {
            all.iter_mut().for_each(|write| write.disconnected.retain(|node| self.cluster.is_reachable(*node)));
        }
        let writes = all.iter_mut().filter(|write| !write.needs_reproposal(bytes));
        !is_over && writes.map(PendingWrite::retry_disconnected).fold(false, |one, other| one | other)
    }

    /// Stops waiting for hung replicas where another one has refused a result. Returns whether to check again later.
    fn give_up_on_hung_replicas(&mut self) -> bool {
        let PendingWrites { all, bytes, .. } = &mut self.writes;
        let mut is_waiting = false;
        for write in all.iter_mut().filter(|write| write.needs_reproposal(bytes) && write.is_pending()) {
            let hung: NodeOrder = write.quorum.silent().filter(|node| self.cluster.is_hung(*node)).collect();
            for node in hung {
                write.quorum.failed(node);
            }
            is_waiting |= write.is_pending();
        }
        is_waiting
    }

    /// Sends the records to the replicas in this data centre and to one relay in each other. Returns the deadline for
    /// the relays.
    #[cold]
    fn send_by_relays(&mut self, flight: &mut InFlight<'_>) -> Option<Instant> {
        let requests = self.writes.relayed_requests(self.cluster);
        flight.send(requests, |request, message| self.writes.put(request, message));
        let relays = &self.writes.relays;
        (!relays.is_empty()).then(|| Instant::now() + relays.timeout(self.cluster))
    }

    /// Sends each other replica the records that `wants` selects.
    fn send(&self, flight: &mut InFlight<'_>, wants: impl Fn(&PendingWrite, NodeNumber) -> bool) {
        let requests = self.writes.requests(self.cluster.me(), wants);
        flight.send(requests, |request, message| self.writes.put(request, message));
    }

    /// Whether a flush has removed a pending write that has outlasted [`UNSEEN_WRITE_WAIT`]. It must time out even
    /// if the request timeout is longer: the flushing transaction has waited no longer for the writes that it could not read.
    fn is_flushed_too_late(&self, view: &ClusterView) -> bool {
        let is_flushed = |write: &PendingWrite| {
            let flushed = Time(view.topology.flushed_to(write.database));
            let record = RecordView::decode(slice_of(&self.writes.bytes, &write.record));
            write.quorum.status() != QuorumStatus::Met && record.is_ok_and(|record| record.newest_time() <= flushed)
        };
        self.begun.elapsed() >= UNSEEN_WRITE_WAIT && self.writes.all.iter().any(is_flushed)
    }

    /// Resends records to replicas that used another topology. If this node has since adopted a newer one, sends them
    /// to all replicas in that topology and restarts the count: acknowledgements from different epochs are never added.
    fn resend(&mut self, flight: &mut InFlight<'_>, view: &ClusterView) {
        let epoch = view.topology.epoch();
        if epoch > self.terms.epoch {
            self.terms.epoch = epoch;
            flight.terms.epoch = epoch;
            self.restart_in_epoch(view);
        }
        self.send(flight, |write, node| write.resend_to.contains(&node));
        self.writes.all.iter_mut().for_each(|write| write.resend_to.clear());
    }

    /// Restarts the count under a newer topology, in which all replicas have to be sent the unfinished writes.
    ///
    /// A write that the new topology has flushed is acknowledged if a majority was queried first under the old one: the
    /// flush was not complete then, so it is ordered after the write. Written again, the value would reappear after the
    /// flush, although others had read it before. A write without a query may have begun after the flush completed, so
    /// it is not sent and has to be written again.
    fn restart_in_epoch(&mut self, view: &ClusterView) {
        let epoch = view.topology.epoch();
        let PendingWrites { all, bytes, .. } = &mut self.writes;
        for write in all.iter_mut().filter(|write| write.quorum.status() != QuorumStatus::Met) {
            let partition = view.topology.layout().partition_of(slot_of(write.database, slice_of(bytes, &write.key)));
            let requirement = view.requirement(write.level, partition);
            write.resend_to = SmallVec::from(requirement.nodes());
            write.quorum.restart(requirement, epoch);
            write.quorum.acknowledged(self.cluster.me(), epoch);
            let flushed = Time(view.topology.flushed_to(write.database));
            let record = RecordView::decode(slice_of(bytes, &write.record));
            write.is_flushed = !write.has_queried && record.is_ok_and(|record| record.newest_time() <= flushed);
            if write.is_flushed {
                write.resend_to.clear();
            }
        }
    }

    /// Returns the writes that locks kept from reaching their quorum. No operation waits for them in this round any more.
    fn take_locked(&mut self) -> Option<Box<LockedWrites>> {
        let PendingWrites { all, bytes, .. } = &mut self.writes;
        let mut locked = None;
        for write in
            all.iter_mut().filter(|it| it.is_locked && !it.is_flushed && it.quorum.status() != QuorumStatus::Met)
        {
            locked
                .get_or_insert_with(|| Box::new(LockedWrites::new(self.terms, self.begun)))
                .push(write.clone(), bytes);
            write.indexes.clear();
            write.is_deposed = false;
        }
        locked
    }

    /// Removes and returns the writes that a greater ballot kept from reaching their quorum.
    fn take_deposed(&mut self) -> Vec<DeposedWrite> {
        let PendingWrites { all, bytes, .. } = &mut self.writes;
        let is_deposed = |write: &&mut PendingWrite| write.is_deposed && write.quorum.status() != QuorumStatus::Met;
        let deposed = all.iter_mut().filter(is_deposed).filter_map(|write| {
            let source = source_of(slice_of(bytes, &write.record))?;
            let indexes = std::mem::take(&mut write.indexes);
            let key = slice_of(bytes, &write.key).to_vec();
            Some(DeposedWrite { indexes, key: (write.database, key), source, level: write.level })
        });
        deposed.collect()
    }

    /// Copies the writes for which an operation has waited until the deadline.
    fn late_writes(&self) -> Option<Box<LockedWrites>> {
        let is_late =
            |it: &&PendingWrite| it.quorum.status() != QuorumStatus::Met && !it.is_flushed && !it.indexes.is_empty();
        let mut writes = self.writes.all.iter().filter(is_late).peekable();
        writes.peek()?;
        if self.is_shared || Instant::now() < self.terms.deadline || self.is_flushed_too_late(&self.cluster.view()) {
            return None;
        }
        let mut late = Box::new(LockedWrites::new(self.terms, self.begun));
        writes.for_each(|write| late.push(write.clone(), &self.writes.bytes));
        Some(late)
    }

    fn failures(&self) -> Vec<(usize, Failure)> {
        if self.writes.all.iter().all(|write| write.quorum.status() == QuorumStatus::Met) {
            return Vec::new();
        }
        let waited = self.begun.elapsed().as_millis() as u64;
        let view = self.cluster.view();
        let is_undecided = |write: &&PendingWrite| !write.is_flushed && write.quorum.status() != QuorumStatus::Met;
        let failed = self.writes.all.iter().filter(is_undecided).flat_map(|write| {
            let text = write.quorum.timeout(waited).describe(&view.quorum_topology);
            let failure = if Bug::TimeoutClaimsNoEffect.is_planted() {
                Failure::Unavailable(text.into())
            } else {
                Failure::TimedOut(text.into())
            };
            write.indexes.iter().map(move |index| (*index, failure.clone()))
        });
        failed.collect()
    }

    /// Waits for outstanding requests in the background, then stores hints.
    fn finish_in_background(mut self, sent: Vec<SentMessage>) {
        let mut writes = std::mem::take(&mut self.writes);
        if writes.all.iter().all(|write| write.quorum.silent().next().is_none()) {
            return writes.store_hints(self.cluster);
        }
        self.cluster.track_in_background(BackgroundWrites { writes, sent, epoch: self.terms.epoch });
    }
}

/// Local writes must reach the other replicas even if the task is cancelled.
impl Drop for WriteRound<'_> {
    fn drop(&mut self) {
        self.writes.store_hints(self.cluster);
    }
}

/// Writes whose client has been answered.
pub(super) struct BackgroundWrites {
    pub(super) writes: PendingWrites,
    pub(super) sent: Vec<SentMessage>,
    pub(super) epoch: Epoch,
}

impl Cluster {
    /// Tracks writes until all replicas have answered or timed out, then stores hints.
    pub(super) fn track_in_background(&self, background: BackgroundWrites) {
        let Some(cluster) = self.weak_self() else { return };
        self.background().spawn(async move {
            let BackgroundWrites { mut writes, mut sent, epoch } = background;
            while !sent.is_empty() {
                let completed = next_completed_of(&mut sent).await;
                writes.receive(&completed, &cluster, epoch);
            }
            writes.store_hints(&cluster);
        });
    }
}
