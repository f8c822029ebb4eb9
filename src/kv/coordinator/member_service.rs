//! The replica side of quorum rounds: serves the reads and writes of a remote coordinator. Key scans are in
//! `coordinator/scan/serve.rs`.
//!
//! Invariant: an answer is sent only when everything that it shows, version or tombstone, and every record that it
//! reports as merged is durable. One wait covers all items of a message.
//! Invariant: a key that a transaction has locked is read only after the release. A write of it is stored at once, but
//! acknowledged only after the release. In a shared message, both are refused as locked instead.
//! Invariant: an answer exceeds `Threshold::FrameBytes` by at most one record; further records are refused as busy and
//! requested again. For a limited read (`ReadExtent::Limited`), the answer ends at that limit already. A replica thus needs
//! no reservation: it buffers little, or what the coordinator has reserved.
//!
//! Requests from an epoch other than [`MemberService::epoch`] are not refused here: the message dispatcher does that
//! for all kinds.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use annulus_base::types::{Database, Epoch, Lsn, NodeId, SLOTS, Slot};
use annulus_model::causality::{RecordView, Time};
use smallvec::SmallVec;
use tokio::time::Instant;

use crate::coordinator::cell_loader::CellLoader;
use crate::coordinator::large_transfer::WriteBlocking;
use crate::coordinator::leader::LeaderRequest;
use crate::coordinator::refusals::{refusal_for, refusal_message};
use crate::coordinator::replicated::RelayedWrites;
use crate::coordinator::{Cluster, CommitQueue, Coordinator, encode};
use crate::peer::CallContext;
use crate::planted::Bug;
use crate::replica::{Blockers, Failure, MergeResult, RecordOrigin, Replica, has_delta};
use crate::wire::WriteOrigin::{Fresh, Hint, HintRelay, ReadRepair, Relay};
use crate::wire::{
    Frame, MessageBuilder, MessageItems, MessageKind, PeerMessage, PeerRequest, ReadAnswer, ReadItem, Refusal,
    RefusalReason, WriteAnswer, WriteItem, topic,
};

/// Initial capacity of the buffer for engine keys; enough for most cells.
const CELL_BYTES: usize = 128;

/// Maximum number of records prefetched into the CPU cache at a time.
const PREFETCH_RECORDS: usize = 128;
/// A request with this many items is prefetched on its own, when it is served.
const MANY_ITEMS: usize = 8;

/// A forwarded command costs about as much as this many records.
const COMMAND_WORK: usize = 4;

/// How often the refused collections of one message are fetched or reproposed.
const COLLECTION_ATTEMPTS: usize = 4;

const LOCKED_READ: ReadAnswer<'static> = ReadAnswer::Refused(Refusal { reason: RefusalReason::Locked, text: "" });

/// Serves other members' requests to the local replica.
pub struct MemberService {
    coordinator: Arc<Coordinator>,
    cluster: Arc<Cluster>,
    commit: Arc<CommitQueue>,
}

impl MemberService {
    /// Creates a service whose answers wait in `commit`. It belongs to that queue's reactor.
    #[must_use]
    pub fn new(coordinator: Arc<Coordinator>, cluster: Arc<Cluster>, commit: Arc<CommitQueue>) -> Self {
        cluster.attach(&coordinator);
        MemberService { coordinator, cluster, commit }
    }

    pub(super) fn coordinator(&self) -> &Arc<Coordinator> {
        &self.coordinator
    }

    /// The epoch that requests must carry. A topology is adopted here before it is published.
    #[must_use]
    pub fn epoch(&self) -> Epoch {
        self.cluster.view().topology.epoch()
    }

    /// Whether the keys of a request have the same placement now as in the older epoch that it carries.
    #[must_use]
    pub fn is_epoch_compatible(&self, request: &Frame) -> bool {
        self.cluster.is_epoch_compatible(request)
    }

    /// Whether `node` is a member of the current topology.
    #[must_use]
    pub fn is_member(&self, node: NodeId) -> bool {
        self.cluster.view().topology.is_member(node)
    }

    /// Prefetches the first records of the short `requests` into the CPU cache.
    pub fn prefetch(&self, requests: &[Frame]) {
        let mut keys = SmallVec::<_, PREFETCH_RECORDS>::new();
        for request in requests {
            let room = PREFETCH_RECORDS - keys.len();
            match PeerRequest::decode(request) {
                Ok(PeerRequest::Read(items)) if items.len() < MANY_ITEMS => {
                    keys.extend(items.take(room).map(|item| (item.database, item.key)));
                }
                Ok(PeerRequest::Write(items)) if items.len() < MANY_ITEMS => {
                    keys.extend(items.take(room).map(|item| (item.database, item.key)));
                }
                _ => {}
            }
        }
        if keys.len() > 1 {
            self.coordinator.replica().prefetch_keys(&keys);
        }
    }

    fn prefetch_if_many<'a>(&self, keys: impl ExactSizeIterator<Item = (Database, &'a [u8])>) {
        if keys.len() >= MANY_ITEMS {
            self.coordinator.replica().prefetch_keys(&Vec::from_iter(keys.take(PREFETCH_RECORDS)));
        }
    }

    /// The cost of `request` in records, or zero if it has to start in the order of its connection. A delta that has
    /// overtaken another would have to poll for it.
    #[must_use]
    pub fn movable_work(request: &Frame) -> usize {
        let is_movable = |item: WriteItem<'_>| {
            item.database != Database::TXN_LOGS && RecordView::decode(item.record).is_ok_and(|it| !has_delta(&it))
        };
        match PeerRequest::decode(request) {
            Ok(PeerRequest::Forward(commands)) => COMMAND_WORK * commands.len(),
            Ok(PeerRequest::Read(items)) if items.clone().all(|item| item.database != Database::TXN_LOGS) => {
                items.len()
            }
            Ok(PeerRequest::Write(items)) if items.clone().all(is_movable) => items.len(),
            _ => 0,
        }
    }

    /// Counts a request that another reactor has passed to this one.
    pub fn count_moved_request(&self) {
        self.cluster.stats().moved_requests.fetch_add(1, Ordering::Relaxed);
    }

    /// Answers a message of [`topic::LEADER`] from a member.
    async fn serve_leader_request(&self, bytes: &[u8]) -> PeerMessage {
        let coordinator = &*self.coordinator;
        let cluster = &*self.cluster;
        let leader = &coordinator.roles().leader;
        let answer = match postcard::from_bytes(bytes) {
            Ok(LeaderRequest::Promise(asked)) => leader.promise(asked).await.map(|greater| encode(&greater)),
            Ok(LeaderRequest::StepDown(ballots)) => Ok(encode(&leader.serve_step_down(ballots).await)),
            Ok(LeaderRequest::Pause(epoch, partitions)) => {
                leader.pause_leading(epoch, &partitions).await;
                Ok(Vec::new())
            }
            Ok(LeaderRequest::Probe(targets)) => Ok(encode(&cluster.serve_probe(targets).await)),
            Ok(LeaderRequest::ProbeDisk) => Ok(encode(&leader.serve_disk_probe().await)),
            Ok(LeaderRequest::DrainWrites) => {
                coordinator.io.stalled_writes.drain(cluster.options().timeout).await;
                Ok(Vec::new())
            }
            Ok(LeaderRequest::Repropose(keys)) => {
                coordinator.repropose_for_peer(cluster, &keys, WriteBlocking::Never).await.map(|()| Vec::new())
            }
            Ok(LeaderRequest::ReproposeUrgently(keys)) => {
                coordinator.repropose_for_peer(cluster, &keys, WriteBlocking::UntilMajority).await.map(|()| Vec::new())
            }
            Ok(LeaderRequest::ConfirmExpiries(keys)) => {
                coordinator.confirm_expiries(cluster, &keys).await.map(|()| Vec::new())
            }
            Ok(LeaderRequest::Page { .. }) => {
                return refusal_message(RefusalReason::Failed, "collections are copied in chunks");
            }
            Ok(LeaderRequest::CatchUp { key, leader, header }) => {
                coordinator.catch_up(cluster, &key, leader, &header).await
            }
            Ok(LeaderRequest::Missed(key, request)) => request.serve(coordinator, cluster, &key).await,
            Ok(LeaderRequest::SmallCollections(keys)) => coordinator.serve_small_collections(keys).await,
            Ok(LeaderRequest::History(partition)) => {
                Box::pin(coordinator.history(cluster, partition)).await.map(|history| encode(&history))
            }
            Err(_) => return refusal_message(RefusalReason::Malformed, "invalid leadership message"),
        };
        match answer {
            Ok(bytes) => PeerMessage::cold_answer(topic::LEADER, &bytes),
            Err(failure) => refusal_message(RefusalReason::Failed, &failure.to_string()),
        }
    }

    /// Answers a read, write, scan, count, leadership or transaction request. Returns `None` for any other kind.
    pub async fn serve(&self, frame: &Frame) -> Option<PeerMessage> {
        let kind = frame.header.kind;
        if kind == MessageKind::Cold
            && let Ok(PeerRequest::Cold { topic: topic::LEADER, bytes }) = PeerRequest::decode(frame)
        {
            return Some(Box::pin(self.serve_leader_request(bytes)).await);
        }
        if kind == MessageKind::Cold
            && let Ok(PeerRequest::Cold { topic: topic::TXN, bytes }) = PeerRequest::decode(frame)
        {
            self.coordinator.replica().clock().observe(frame.header.time, self.cluster.options().max_skew);
            let served = self.coordinator.roles().txns.serve_txn_request(
                &self.commit,
                bytes,
                frame.header.epoch,
                deadline_of(frame),
            );
            return Some(Box::pin(served).await);
        }
        if !matches!(kind, MessageKind::Read | MessageKind::Write | MessageKind::Page | MessageKind::Count) {
            return None;
        }
        let observed = self.coordinator.replica().clock().observe(frame.header.time, self.cluster.options().max_skew);
        if !observed {
            tracing::debug!(time = ?frame.header.time, "rejected writes from a node whose clock is too far ahead");
        }
        let request = PeerRequest::decode(frame);
        if request.as_ref().is_ok_and(|request| !self.may_answer(request)) {
            return Some(refusal_message(
                RefusalReason::NotMember,
                "this node is quarantined until anti-entropy has repaired it",
            ));
        }
        Some(match request {
            Ok(PeerRequest::Read(items)) => {
                self.prefetch_if_many(items.clone().map(|item| (item.database, item.key)));
                self.read(items, frame).await
            }
            Ok(PeerRequest::Write(items)) => {
                self.prefetch_if_many(items.clone().map(|item| (item.database, item.key)));
                self.write(items, frame).await
            }
            Ok(PeerRequest::Page(ask)) => Box::pin(self.serve_page(&ask)).await,
            Ok(PeerRequest::Count(ask)) => Box::pin(self.serve_count(&ask)).await,
            Ok(_) => return None,
            Err(error) => refusal_message(RefusalReason::Malformed, &error.to_string()),
        })
    }

    /// Whether quarantine allows an answer to `request`. Reads and writes are also checked key by key.
    fn may_answer(&self, request: &PeerRequest<'_>) -> bool {
        let partition_of = |slot| self.coordinator.replica().layout().partition_of(slot);
        match request {
            PeerRequest::Read(items) => items.len() == 0 || self.cluster.is_confirmed(),
            PeerRequest::Page(ask) => {
                let slots = u16::try_from(ask.cursor >> 32).unwrap_or(SLOTS)..ask.end_slot;
                self.cluster.counts_for(slots.map(Slot).map(partition_of))
            }
            PeerRequest::Count(ask) => self.cluster.counts_for(ask.slots.iter().map(partition_of)),
            _ => true,
        }
    }

    /// Whether the local replica counts towards the quorums of `cell`.
    fn counts_for(&self, cell: &[u8]) -> bool {
        self.cluster.counts_for(std::iter::once_with(|| self.coordinator.replica().partition_of_cell(cell)))
    }

    /// Promises the ballots that `items` carry, unless a greater one is already promised.
    async fn promise(&self, items: MessageItems<'_, ReadItem<'_>>) -> Result<(), Failure> {
        let replica = self.coordinator.replica();
        let asked = items.filter_map(|item| {
            let ballot = item.ballot?;
            Some((replica.partition_of(item.database, item.key), ballot))
        });
        let mut fresh: Vec<_> =
            asked.filter(|(partition, ballot)| replica.leadership().promised(*partition) < Some(*ballot)).collect();
        fresh.dedup();
        if fresh.is_empty() {
            return Ok(());
        }
        Box::pin(self.coordinator.roles().leader.promise(fresh)).await.map(|_| ())
    }

    async fn read(&self, mut items: MessageItems<'_, ReadItem<'_>>, frame: &Frame) -> PeerMessage {
        let replica = self.coordinator.replica();
        let txns = &self.coordinator.roles().txns;
        let mut loader = CellLoader::new(&self.coordinator.io, &self.cluster);
        let mut batch = MessageBuilder::new(MessageKind::ReadAnswer);
        let mut shown = Lsn(0);
        let mut has_promised = false;
        let mut cell = Vec::with_capacity(CELL_BYTES);
        loop {
            let rest = items.clone();
            let Some(item) = items.next() else { break };
            if item.ballot.is_some() && !has_promised {
                if let Err(failure) = self.promise(rest).await {
                    return refusal_message(RefusalReason::Failed, &failure.to_string());
                }
                has_promised = true;
            }
            Replica::encode_cell(item.database, item.key, &mut cell);
            if loader.is_answer_full(item.extent, batch.body_bytes()) || loader.is_out_of_time(&cell) {
                batch.push(&ReadAnswer::Refused(Refusal::bare(RefusalReason::Busy)));
                continue;
            }
            let mut waiter = None;
            let counts = self.counts_for(&cell);
            if counts && txns.blockers(&cell).is_some() {
                if items.is_shared() {
                    batch.push(&LOCKED_READ);
                    continue;
                }
                loader.drop_large_fetch();
                let Ok(waited) = Box::pin(txns.await_readable(&cell, deadline_of(frame))).await else {
                    batch.push(&ReadAnswer::Refused(Refusal::bare(RefusalReason::Busy)));
                    continue;
                };
                waiter = waited;
            }
            let upcoming = || items.clone().map(|item| Replica::cell(item.database, item.key)).collect();
            let partition = replica.partition_of_cell(&cell);
            let promised = replica.leadership().promised(partition);
            if let Some(promised) = promised.filter(|own| item.ballot.is_some_and(|asked| *own > asked)) {
                batch.push(&ReadAnswer::Deposed(promised));
                continue;
            }
            // Only now, because a leader has to learn of a promise that keeps its records from repairing this replica.
            if !counts {
                batch.push(&ReadAnswer::Refused(Refusal::bare(RefusalReason::NotMember)));
                continue;
            }
            let start = batch.body_bytes();
            match loader.answer(&cell, &upcoming, item.extent, partition, &mut batch).await {
                Ok(position) => shown = shown.max(position),
                Err(failure) => batch.push(&ReadAnswer::Refused(refusal_for(&failure, &failure.to_string()))),
            }
            drop(waiter);
            // Before the next item, which may validate a read-only transaction and has to follow this read.
            let Some(blockers) = txns.blockers(&cell) else { continue };
            if items.is_shared() {
                batch.pop(start);
                batch.push(&LOCKED_READ);
            } else if let Err(failure) = Box::pin(txns.await_release(blockers, deadline_of(frame))).await {
                return refusal_message(RefusalReason::Busy, &failure.to_string());
            }
        }
        drop(loader);
        // An empty read asks only for the time.
        if !cell.is_empty() && replica.has_flushed_after(frame.header.epoch) {
            return refusal_message(RefusalReason::OtherEpoch, "this node has applied a later flush");
        }
        self.finish_when_released(shown, Blockers::new(), batch, frame).await
    }

    /// How `item` is merged, if this node accepts fresh timestamps up to `latest`.
    fn origin_of(&self, item: &WriteItem<'_>, latest: Time) -> RecordOrigin {
        // An unreliable clock cannot judge whether a timestamp is too far ahead.
        let is_fresh = matches!(item.origin, Fresh | Relay) && self.cluster.trusts_clock();
        RecordOrigin {
            fence: item.fence,
            latest: is_fresh.then_some(latest),
            may_be_late: matches!(item.origin, Fresh | Relay | Hint | HintRelay),
            counts_for_quorum: matches!(item.origin, Fresh | Relay | ReadRepair),
            bootstrap_source: None,
            commit: None,
        }
    }

    async fn write(&self, mut items: MessageItems<'_, WriteItem<'_>>, frame: &Frame) -> PeerMessage {
        let latest = self.coordinator.replica().clock().max_accepted_time(self.cluster.options().max_skew);
        let mut loader = CellLoader::new(&self.coordinator.io, &self.cluster);
        let mut batch = MessageBuilder::new(MessageKind::WriteAnswer);
        let mut written = Lsn(0);
        let mut resolves = ResolveBudget::default();
        let mut relayed = RelayedWrites::default();
        let mut cell = Vec::with_capacity(CELL_BYTES);
        let mut blockers = Blockers::new();
        let mut stalled_message = None;
        while let Some(item) = items.next() {
            self.coordinator.io.track_if_stalled(&mut stalled_message);
            let origin = self.origin_of(&item, latest);
            let counts_for_quorum = origin.counts_for_quorum;
            Replica::encode_cell(item.database, item.key, &mut cell);
            let upcoming = || items.clone().map(|item| Replica::cell(item.database, item.key)).collect();
            let taken = match RecordView::decode(item.record) {
                // A quarantined replica may have forgotten its promises.
                Ok(record) if counts_for_quorum && record.may_be_computed() && !self.counts_for(&cell) => {
                    if has_delta(&record) {
                        // The elements would not arrive by any other path.
                        let origin = RecordOrigin { counts_for_quorum: false, ..origin };
                        drop(loader.merge(&cell, &upcoming, &record, origin).await);
                    }
                    Ok(MergeResult::Deposed)
                }
                Ok(record) => loop {
                    let taken = loader.merge(&cell, &upcoming, &record, origin).await;
                    let is_refused = matches!(taken, Ok(MergeResult::Deposed)) && !counts_for_quorum;
                    let Some(until) = is_refused.then(|| resolves.take(&record, frame)).flatten() else { break taken };
                    let rest: Vec<_> = std::iter::once(item).chain(items.clone()).collect();
                    Box::pin(self.coordinator.resolve_refused(&self.cluster, &rest, until)).await;
                },
                Err(error) => {
                    batch.push(&malformed(&error.to_string()));
                    continue;
                }
            };
            match taken {
                Ok(MergeResult::Stored(position)) => {
                    written = written.max(position);
                    self.expedite_if_log(item.database, position);
                    // A quarantined replica may have forgotten a lock that would hold back its acknowledgement.
                    let counts = !counts_for_quorum || self.counts_for(&cell);
                    let locks = if counts_for_quorum { self.coordinator.roles().txns.blockers(&cell) } else { None };
                    batch.push(&acknowledgement(counts, locks.is_some() && items.is_shared()));
                    if !items.is_shared() {
                        blockers.extend(locks.into_iter().flatten());
                    }
                    if matches!(item.origin, Relay | HintRelay) {
                        relayed.add(&self.cluster, &item);
                    }
                }
                Ok(MergeResult::Fenced(position)) => {
                    written = written.max(position);
                    batch.push(&WriteAnswer::Ignored);
                }
                Ok(MergeResult::TooFarAhead) => batch.push(&refused(RefusalReason::Skew)),
                Ok(MergeResult::Deposed | MergeResult::MissingBase) => batch.push(&self.refuse_outdated(&cell, origin)),
                Ok(MergeResult::Cold | MergeResult::Busy) => batch.push(&refused(RefusalReason::Busy)),
                Err(failure) => batch.push(&WriteAnswer::Refused(refusal_for(&failure, &failure.to_string()))),
            }
        }
        drop((stalled_message, loader));
        relayed.send(&self.cluster, || self.relay_context());
        if !self.commit.is_durable(written) {
            self.commit.throttle().await;
        }
        self.finish_when_released(written, blockers, batch, frame).await
    }

    fn relay_context(&self) -> CallContext {
        let time = self.coordinator.replica().clock().hlc_now();
        let now = Instant::now();
        CallContext { epoch: self.epoch(), time, now, deadline: now + self.cluster.options().timeout }
    }

    /// An executor has gathered its batch already, so the write of its log waits for no further writers.
    fn expedite_if_log(&self, database: Database, position: Lsn) {
        if database == Database::TXN_LOGS {
            self.coordinator.replica().engine().expedite(position);
        }
    }

    /// Refuses a record with an old ballot or a missing base. The key of a hint or an anti-entropy record is then
    /// reproposed, unless its elements are on their way.
    fn refuse_outdated(&self, cell: &[u8], origin: RecordOrigin) -> WriteAnswer<'static> {
        if !origin.counts_for_quorum && !self.cluster.is_catching_up(cell) {
            self.coordinator.replica().leadership().queue_reproposal(cell);
        }
        WriteAnswer::Refused(Refusal::bare(RefusalReason::Deposed))
    }

    /// Returns the finished message once `position` is durable and `blockers` have released their locks.
    async fn finish_when_released(
        &self,
        position: Lsn,
        blockers: Blockers,
        batch: MessageBuilder,
        frame: &Frame,
    ) -> PeerMessage {
        if !blockers.is_empty()
            && let Err(failure) =
                Box::pin(self.coordinator.roles().txns.await_release(blockers, deadline_of(frame))).await
        {
            return refusal_message(RefusalReason::Busy, &failure.to_string());
        }
        match self.await_durable(if Bug::ReplicaSkipsFsync.is_planted() { Lsn(0) } else { position }).await {
            Ok(()) => batch.finish(),
            Err(error) => refusal_message(RefusalReason::Failed, &error.to_string()),
        }
    }

    pub(super) async fn await_durable(&self, position: Lsn) -> Result<(), String> {
        self.commit.wait(position).await.map_err(|error| error.to_string())
    }
}

/// Limits how often and how long the refused records of one message are resolved before it is answered.
#[derive(Default)]
struct ResolveBudget {
    attempts: usize,
    until: Option<Instant>,
}

impl ResolveBudget {
    /// Returns the deadline of another attempt for `record`, if one is left. A collection may need several, because its
    /// ballot can end while its elements are fetched, and the leader answers before a long repair is done.
    fn take(&mut self, record: &RecordView<'_>, frame: &Frame) -> Option<Instant> {
        let now = Instant::now();
        let until = *self.until.get_or_insert(now + Duration::from_millis(frame.header.time_left_ms.into()) / 2);
        if now >= until || self.attempts >= if has_delta(record) { COLLECTION_ATTEMPTS } else { 1 } {
            return None;
        }
        self.attempts += 1;
        Some(until)
    }
}

/// The answer to a record that is stored.
fn acknowledgement(counts: bool, is_locked: bool) -> WriteAnswer<'static> {
    match (counts, is_locked) {
        (true, false) => WriteAnswer::Merged,
        (true, true) => refused(RefusalReason::Locked),
        (false, _) => refused(RefusalReason::NotMember),
    }
}

fn refused(reason: RefusalReason) -> WriteAnswer<'static> {
    WriteAnswer::Refused(Refusal::bare(reason))
}

fn malformed(text: &str) -> WriteAnswer<'_> {
    WriteAnswer::Refused(Refusal { reason: RefusalReason::Malformed, text })
}

/// When the sender of a request that has just arrived stops waiting.
fn deadline_of(frame: &Frame) -> Instant {
    Instant::now() + Duration::from_millis(frame.header.time_left_ms.into())
}
