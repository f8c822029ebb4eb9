//! The replica side of quorum rounds: serves the reads and writes of a remote coordinator. Key scans are in
//! `coordinator/scan/serve.rs`.
//!
//! Invariant: an answer is sent only when everything that it shows, version or tombstone, and every record that it
//! reports as merged is durable. One wait covers all items of a message.
//! Invariant: a key that a transaction has locked is read only after the release. A write of it is stored at once, but
//! acknowledged only after the release. In a shared message, both are refused as locked instead.
//! Invariant: an answer exceeds [`Threshold::FrameBytes`] by at most one record; further records are refused as busy and
//! requested again. For a [limited](ReadExtent::Limited) read, the answer ends at that limit already. A replica thus needs
//! no reservation: it buffers little, or what the coordinator has reserved.
//!
//! Requests from an epoch other than [`MemberService::epoch`] are not refused here: the message dispatcher does that
//! for all kinds.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use annulus_base::types::{Database, Epoch, Lsn, NodeId, PartitionId, SLOTS, Slot};
use annulus_model::causality::{RecordDraft, RecordView, Time};
use annulus_storage::Fetched;
use smallvec::SmallVec;
use tokio::time::{Instant, sleep};

use crate::coordinator::large_transfer::WriteBlocking;
use crate::coordinator::leader::LeaderRequest;
use crate::coordinator::replicated::RelayedWrites;
use crate::coordinator::{Cluster, CommitQueue, Coordinator, FETCH_KEYS, ReplicaIo, StallTimer, encode};
use crate::peer::CallContext;
use crate::planted::Bug;
use crate::replica::{Blockers, Failure, MergeResult, ReadResult, RecordOrigin, Replica, has_delta, put_limited};
use crate::thresholds::Threshold;
use crate::wire::WriteOrigin::{Fresh, Hint, HintRelay, ReadRepair, Relay};
use crate::wire::{
    DigestEncoder, Frame, MessageBuilder, MessageItems, MessageKind, PeerMessage, PeerRequest, ReadAnswer, ReadExtent,
    ReadItem, Refusal, RefusalReason, RefusedFrame, WriteAnswer, WriteItem, topic,
};

/// Initial capacity of the buffer for engine keys; enough for most cells.
const CELL_BYTES: usize = 128;

/// Maximum number of records prefetched into the CPU cache at a time.
const PREFETCH_RECORDS: usize = 128;
/// A request with this many items is prefetched on its own, when it is served.
const MANY_ITEMS: usize = 8;

/// A forwarded command costs about as much as this many records.
const COMMAND_WORK: usize = 4;

/// How often to poll for an earlier write of the same key.
pub(super) const POLLS_PER_KEY: usize = 20;
/// Limit on such polls for all items of one message.
const POLLS_PER_MESSAGE: usize = 1000;
const POLL_PAUSE: Duration = Duration::from_millis(1);

/// For this long after a write of a key, it is worth waiting for a delta that another has overtaken.
pub(super) const HOT_KEY_MS: u64 = 1000;

/// How often the refused collections of one message are fetched or reproposed.
const COLLECTION_ATTEMPTS: usize = 4;

/// The reads of a round start no further fetch once they have waited this fraction of the request timeout for a node's disk.
const DISK_TIME_DIVISOR: u32 = 8;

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
        let mut keys = SmallVec::<[_; PREFETCH_RECORDS]>::new();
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
        let (coordinator, cluster) = (&*self.coordinator, &*self.cluster);
        let leader = &coordinator.roles().leader;
        let answer = match postcard::from_bytes(bytes) {
            Ok(LeaderRequest::Promise(asked)) => leader.promise(asked).await.map(|greater| encode(&greater)),
            Ok(LeaderRequest::StepDown(ballots)) => Ok(encode(&leader.serve_step_down(ballots).await)),
            Ok(LeaderRequest::Pause(epoch, partitions)) => {
                leader.pause_leading(epoch, &partitions).await;
                Ok(Vec::new())
            }
            Ok(LeaderRequest::Probe(targets)) => Ok(encode(&cluster.serve_probe(targets).await)),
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
                coordinator.catch_up(cluster, (&key, leader), &header).await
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

    async fn read(&self, items: MessageItems<'_, ReadItem<'_>>, frame: &Frame) -> PeerMessage {
        let (replica, txns) = (self.coordinator.replica(), &self.coordinator.roles().txns);
        let mut loader = CellLoader::new(&self.coordinator.io, &self.cluster);
        let mut batch = MessageBuilder::new(MessageKind::ReadAnswer);
        let (mut shown, mut has_promised) = (Lsn(0), false);
        let (mut cell, mut items) = (Vec::with_capacity(CELL_BYTES), items);
        loop {
            let rest = items.clone();
            let Some(item) = items.next() else { break };
            if item.ballot.is_some() && !has_promised {
                if let Err(failure) = self.promise(rest).await {
                    return refusal_message(RefusalReason::Failed, &failure.to_string());
                }
                has_promised = true;
            }
            Replica::encode_cell((item.database, item.key), &mut cell);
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
            if let Some(promised) =
                replica.leadership().promised(partition).filter(|own| item.ballot.is_some_and(|asked| *own > asked))
            {
                batch.push(&ReadAnswer::Deposed(promised));
                continue;
            }
            // Only now, because a leader has to learn of a promise that keeps its records from repairing this replica.
            if !counts {
                batch.push(&ReadAnswer::Refused(Refusal::bare(RefusalReason::NotMember)));
                continue;
            }
            let start = batch.body_bytes();
            match loader.answer(&cell, &upcoming, (item.extent, partition), &mut batch).await {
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
        self.finish_when_released((shown, Blockers::new()), batch, frame).await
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

    async fn write(&self, items: MessageItems<'_, WriteItem<'_>>, frame: &Frame) -> PeerMessage {
        let latest = self.coordinator.replica().clock().max_accepted_time(self.cluster.options().max_skew);
        let mut loader = CellLoader::new(&self.coordinator.io, &self.cluster);
        let mut batch = MessageBuilder::new(MessageKind::WriteAnswer);
        let (mut written, mut resolves, mut relayed) = (Lsn(0), ResolveBudget::default(), RelayedWrites::default());
        let (mut cell, mut items) = (Vec::with_capacity(CELL_BYTES), items);
        let (mut blockers, mut stalled_message) = (Blockers::new(), None);
        let refused = |reason| WriteAnswer::Refused(Refusal::bare(reason));
        while let Some(item) = items.next() {
            self.coordinator.io.track_if_stalled(&mut stalled_message);
            let origin = self.origin_of(&item, latest);
            let counts_for_quorum = origin.counts_for_quorum;
            Replica::encode_cell((item.database, item.key), &mut cell);
            let upcoming = || items.clone().map(|item| Replica::cell(item.database, item.key)).collect();
            let taken = match RecordView::decode(item.record) {
                // A quarantined replica may have forgotten its promises.
                Ok(record) if counts_for_quorum && record.may_be_computed() && !self.counts_for(&cell) => {
                    if has_delta(&record) {
                        // The elements would not arrive by any other path.
                        let origin = RecordOrigin { counts_for_quorum: false, ..origin };
                        drop(loader.merge(&cell, &upcoming, (&record, origin)).await);
                    }
                    Ok(MergeResult::Deposed)
                }
                Ok(record) => loop {
                    let taken = loader.merge(&cell, &upcoming, (&record, origin)).await;
                    let is_refused = matches!(taken, Ok(MergeResult::Deposed)) && !counts_for_quorum;
                    let Some(until) = is_refused.then(|| resolves.take(&record, frame)).flatten() else { break taken };
                    let rest: Vec<_> = std::iter::once(item).chain(items.clone()).collect();
                    Box::pin(self.coordinator.resolve_refused(&self.cluster, &rest, until)).await;
                },
                Err(error) => {
                    let text = error.to_string();
                    batch.push(&WriteAnswer::Refused(Refusal { reason: RefusalReason::Malformed, text: &text }));
                    continue;
                }
            };
            match taken {
                Ok(MergeResult::Stored(position)) => {
                    written = written.max(position);
                    self.expedite_if_log(item.database, position);
                    // A quarantined replica may have forgotten a lock that would hold back its acknowledgement.
                    let counts = !counts_for_quorum || self.counts_for(&cell);
                    let locks = self.coordinator.roles().txns.blockers(&cell).filter(|_| counts_for_quorum);
                    batch.push(&acknowledgement(counts, locks.is_some() && items.is_shared()));
                    blockers.extend(locks.filter(|_| !items.is_shared()).into_iter().flatten());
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
        self.finish_when_released((written, blockers), batch, frame).await
    }

    fn relay_context(&self) -> CallContext {
        let (time, now) = (self.coordinator.replica().clock().hlc_now(), Instant::now());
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
        (position, blockers): (Lsn, Blockers),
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
        (true, true) => WriteAnswer::Refused(Refusal::bare(RefusalReason::Locked)),
        (false, _) => WriteAnswer::Refused(Refusal::bare(RefusalReason::NotMember)),
    }
}

/// When the sender of a request that has just arrived stops waiting.
fn deadline_of(frame: &Frame) -> Instant {
    Instant::now() + Duration::from_millis(frame.header.time_left_ms.into())
}

/// Returns the cells that are needed next. On a cache miss, the cold ones among them are fetched too.
type UpcomingCells<'a> = &'a (dyn Fn() -> Vec<Vec<u8>> + Sync);

/// Reads and merges cells one at a time, fetching cold records from disk.
pub(super) struct CellLoader<'a> {
    io: &'a ReplicaIo,
    cluster: &'a Cluster,
    fetched: Vec<Fetched>,
    /// Remaining polls for overtaken deltas. Limited because other items wait for the same answer.
    polls_left: usize,
    /// The size of the values that its answers have left out.
    outlined_bytes: usize,
    disk_time: Duration,
    is_out_of_time: bool,
}

impl<'a> CellLoader<'a> {
    pub(super) fn new(io: &'a ReplicaIo, cluster: &'a Cluster) -> Self {
        let (fetched, outlined_bytes, disk_time, is_out_of_time) = Default::default();
        CellLoader { io, cluster, fetched, polls_left: POLLS_PER_MESSAGE, outlined_bytes, disk_time, is_out_of_time }
    }

    /// Whether the disk has taken so much of a round's time that it should be asked for nothing more.
    #[inline]
    pub(super) fn has_waited_long(&self) -> bool {
        !self.disk_time.is_zero() && self.disk_time >= self.cluster.options().timeout / DISK_TIME_DIVISOR
    }

    /// Whether `cell` and all after it are left to the next round, which has a timeout of its own.
    #[inline]
    pub(super) fn is_out_of_time(&mut self, cell: &[u8]) -> bool {
        self.is_out_of_time = self.is_out_of_time
            || self.has_waited_long() && matches!(self.try_read(cell, &mut |_| ()), Ok(ReadResult::Cold));
        self.is_out_of_time
    }

    /// Frees the records from disk unless they are small. Call it before a wait, because nobody has reserved memory for them.
    pub(super) fn drop_large_fetch(&mut self) {
        if self.fetched.iter().map(Fetched::value_bytes).sum::<usize>() > Threshold::FreeReadBytes.get() {
            self.fetched = Vec::new();
        }
    }

    /// Whether an answer of `bytes` takes no further item of this extent.
    fn is_answer_full(&self, extent: ReadExtent, bytes: usize) -> bool {
        match extent {
            ReadExtent::Context | ReadExtent::RecordDigest => false,
            ReadExtent::Record | ReadExtent::Header => bytes >= Threshold::FrameBytes.get(),
            ReadExtent::Limited(limit) => {
                bytes >= limit.max(Threshold::UnreservedAnswerBytes.get()).min(Threshold::FrameBytes.get())
                    || self.outlined_bytes >= Threshold::OutlinedBytes.get()
            }
        }
    }

    /// Passes the record of `cell` to the callback. Returns the position that must be durable before the record is
    /// revealed.
    pub(super) async fn read(
        &mut self,
        cell: &[u8],
        upcoming: UpcomingCells<'_>,
        visit: &mut (dyn FnMut(&RecordView<'_>) + Send),
    ) -> Result<Lsn, Failure> {
        loop {
            match self.io.replica.read_record(cell, &self.fetched, visit)? {
                ReadResult::Done(position) => return Ok(position),
                ReadResult::Cold => self.fetch(cell, upcoming).await?,
            }
        }
    }

    /// Like [`CellLoader::read`], unless that would have to wait for the disk.
    pub(super) fn try_read(&self, cell: &[u8], visit: &mut dyn FnMut(&RecordView<'_>)) -> Result<ReadResult, Failure> {
        self.io.replica.read_record(cell, &self.fetched, visit)
    }

    /// Appends the answer to a read of `cell`. Returns the position that must be durable before it is sent.
    async fn answer(
        &mut self,
        cell: &[u8],
        upcoming: UpcomingCells<'_>,
        (extent, partition): (ReadExtent, PartitionId),
        batch: &mut MessageBuilder,
    ) -> Result<Lsn, Failure> {
        let replica = &self.io.replica;
        let (floor, mut record) = (replica.gc().floor(partition), Vec::new());
        let mut value_bytes = 0;
        let position;
        match extent {
            ReadExtent::Record => (record, position) = self.read_with_elements(cell, upcoming).await?,
            ReadExtent::Header | ReadExtent::Limited(_) => {
                let limit = if let ReadExtent::Limited(limit) = extent { limit } else { usize::MAX };
                let put = &mut |found: &RecordView<'_>| value_bytes = put_limited(found, limit, &mut record);
                position = self.read(cell, upcoming, put).await?;
            }
            ReadExtent::Context | ReadExtent::RecordDigest => {
                let emit = &mut |record: &RecordView<'_>| batch.push(&DigestEncoder { record: *record, floor, extent });
                return self.read(cell, upcoming, emit).await;
            }
        }
        self.outlined_bytes += value_bytes;
        batch.push(&match value_bytes {
            0 => ReadAnswer::Record { floor, fence: replica.advertised_fence(partition), record: &record },
            _ => ReadAnswer::Outline { floor, value_bytes, record: &record },
        });
        Ok(position)
    }

    /// Returns the record of `cell` with all elements of large collections, and the position that must be durable
    /// before it is revealed.
    pub(super) async fn read_with_elements(
        &mut self,
        cell: &[u8],
        upcoming: UpcomingCells<'_>,
    ) -> Result<(Vec<u8>, Lsn), Failure> {
        let mut record = Vec::new();
        loop {
            match self.io.replica.read_full_record(cell, &self.fetched, &mut record)? {
                ReadResult::Done(position) => return Ok((record, position)),
                ReadResult::Cold => self.fetch(cell, upcoming).await?,
            }
        }
    }

    /// Merges `record` into the record of `cell`. Retries on [`MergeResult::Cold`], and for a limited time on
    /// [`MergeResult::Busy`]. A record whose elements are missing here and do not arrive shortly yields
    /// [`MergeResult::Deposed`], which is how senders learn that the key needs a repair.
    ///
    /// Advances the local clock past the merged record, within the allowed skew: a flush covers everything up to the
    /// greatest clock of the reachable members, which must include all that they store.
    pub(super) async fn merge(
        &mut self,
        cell: &[u8],
        upcoming: UpcomingCells<'_>,
        (record, origin): (&RecordView<'_>, RecordOrigin),
    ) -> Result<MergeResult, Failure> {
        let (mut stall_timer, mut polls, mut prepared) = (StallTimer::default(), 0, None);
        let mut fetches = 0;
        loop {
            if prepared.is_none() && self.io.replica.is_long_merge(cell, record, &self.fetched, fetches) {
                let (replica, cell) = (Arc::clone(&self.io.replica), cell.to_vec());
                let record = RecordDraft::from_record(record).to_record();
                let prepare = move || replica.prepare_merge(&cell, &record.view());
                prepared = Some(Box::pin(self.io.run_on_own_thread("long-merge", prepare)).await.unwrap_or_default());
            }
            match self.io.replica.merge_record(cell, (record, origin), &self.fetched)? {
                MergeResult::Cold => {
                    fetches += 1;
                    self.fetch(cell, upcoming).await?;
                }
                MergeResult::Busy => self.io.await_admission(&mut stall_timer).await?,
                MergeResult::MissingBase if self.buffer_delta(cell, record, origin) => return Ok(MergeResult::Deposed),
                MergeResult::MissingBase if self.await_earlier_delta(cell, origin, polls).await => polls += 1,
                MergeResult::MissingBase => {
                    if origin.counts_for_quorum && origin.latest.is_none() {
                        self.io.replica.leadership().queue_reproposal(cell);
                    }
                    return Ok(MergeResult::Deposed);
                }
                taken => {
                    if matches!(taken, MergeResult::Stored(_) | MergeResult::Fenced(_)) {
                        self.io.replica.clock().observe(record.newest_time(), self.cluster.options().max_skew);
                    }
                    return Ok(taken);
                }
            }
        }
    }

    /// Buffers a delta if its collection is being fetched, and returns whether it is.
    fn buffer_delta(&self, cell: &[u8], record: &RecordView<'_>, origin: RecordOrigin) -> bool {
        // A quarantined replica gets fresh writes too, but they do not count towards a quorum.
        (origin.counts_for_quorum || origin.latest.is_some())
            && self.cluster.transfers().keep_delta(cell, record, origin.fence)
    }

    /// Pauses for an earlier delta that a record has overtaken, given the number of polls so far, and returns whether
    /// it paused. A fresh write always waits a few times, and longer while its key is hot. A read repair waits only a
    /// few times, and only if the key is hot.
    async fn await_earlier_delta(&mut self, cell: &[u8], origin: RecordOrigin, polls: usize) -> bool {
        match (origin.latest.is_some(), polls < POLLS_PER_KEY) {
            (true, true) => self.pause().await,
            (true, false) | (false, true) => origin.counts_for_quorum && self.await_next_delta(cell).await,
            (false, false) => false,
        }
    }

    /// Pauses if more deltas of `cell` are probably in flight, and returns whether it paused.
    pub(super) async fn await_next_delta(&mut self, cell: &[u8]) -> bool {
        self.is_hot(cell) && self.pause().await
    }

    /// Pauses unless the polls for this message are used up, and returns whether it paused.
    async fn pause(&mut self) -> bool {
        let Some(polls) = self.polls_left.checked_sub(1) else { return false };
        self.polls_left = polls;
        sleep(POLL_PAUSE).await;
        true
    }

    /// Whether `cell` was written very recently, so that more writes are probably in flight.
    fn is_hot(&self, cell: &[u8]) -> bool {
        let (replica, mut newest) = (&self.io.replica, Time::ZERO);
        let shown = replica.read_record(cell, &self.fetched, &mut |record| newest = record.newest_time());
        shown.is_ok() && replica.clock().now().own_ms() < newest.wall_ms() + HOT_KEY_MS
    }

    async fn fetch(&mut self, cell: &[u8], upcoming: UpcomingCells<'_>) -> Result<(), Failure> {
        let others = upcoming().into_iter().take(FETCH_KEYS);
        let cold = self.io.replica.cold_cells(cell, others);
        let begun = Instant::now();
        self.fetched = self.io.fetch_first(cold).await?;
        self.disk_time += begun.elapsed();
        Ok(())
    }
}

pub(super) fn refusal_for<'a>(failure: &Failure, text: &'a str) -> Refusal<'a> {
    let reason = if matches!(failure, Failure::Busy { .. }) { RefusalReason::Busy } else { RefusalReason::Failed };
    Refusal { reason, text }
}

pub(super) fn refusal_message(reason: RefusalReason, text: &str) -> PeerMessage {
    PeerMessage::refused(&RefusedFrame { refusal: Refusal { reason, text }, payload: &[] })
}
