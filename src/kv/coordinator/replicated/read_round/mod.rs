//! The read round: queries replicas for their causal contexts or records, with hedging and read repair.
//!
//! The state machines in [`annulus_model::quorum`], wrapped by [`CellRead`], make the decisions. This file turns their actions
//! into requests and answers this node's own part directly. For a cell that is only written, the local context is not
//! looked up: the write covers the local record under the key's lock anyway.
//!
//! Invariant: the records of a round are bounded on every node: this node stops reading its own, and other replicas
//! refuse the rest as busy. Later reads are deferred, but the first only if it waits for memory
//! (`memory.rs`).

mod memory;

use annulus_base::types::NodeNumber;
use annulus_model::causality::{Context, Record, RecordView, Time};
use annulus_model::quorum::{CellDigest, LiveDot, NodeList, QuorumAction, QuorumRequest, RecordResponse, ResponseForm};
use annulus_storage::PrefetchHandle;
use smallvec::SmallVec;
use tokio::time::Instant;

use crate::coordinator::cell_loader::{CellLoader, POLLS_PER_KEY};
use crate::coordinator::cluster::EPOCH_PAUSE;
use crate::coordinator::cluster::{Cluster, ClusterStats, ClusterView};
use crate::coordinator::receipt::{ReadRepairStatus, ReplicaAnswer};
use crate::coordinator::replicated::in_flight::{
    CompletedMessage, InFlight, ReplicaOp, ReplicaRequest, ReplicaRequests, ReplicaResponse,
};
use crate::coordinator::replicated::quorum_read::CellRead;
use crate::coordinator::replicated::read_round::memory::RoundMemory;
use crate::coordinator::replicated::receipt_recorder::ReceiptRecorder;
use crate::coordinator::replicated::segment::{BatchSegment, LocalOp, OpPlan};
use crate::coordinator::replicated::shared::ALONE;
use crate::coordinator::replicated::{RETRY_PAUSE, SegmentRun};
use crate::coordinator::{Batch, Coordinator};
use crate::peer::CallContext;
use crate::replica::{
    Failure, LOOK_AHEAD, MergeResult, RecordOrigin, Replica, Retry, has_delta, put_limited, put_record,
};
use crate::wire::{self, ReadAnswer, ReadExtent, ReadItem, RefusalReason, WriteAnswer, WriteItem};

/// How a read round ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RoundEnd {
    /// Every read has succeeded or failed.
    Answered,
    /// This node has adopted a newer topology, and the round has to be repeated.
    Outdated,
}

/// A read round in progress.
struct ReadRound<'a, 'b> {
    coordinator: &'a Coordinator,
    cluster: &'a Cluster,
    view: &'a ClusterView,
    reads: &'b mut [CellRead],
    /// How many of the reads complete in this round; the others are deferred.
    active: usize,
    memory: RoundMemory,
    batch: &'b mut Batch,
    input: &'b [u8],
    loader: CellLoader<'a>,
    cell: Vec<u8>,
    /// Requests to send. Each job is the index of a read.
    due: ReplicaRequests,
    /// Requests to members that used another topology, and when to retry them.
    retries: ReplicaRequests,
    retry_at: Option<Instant>,
    terms: CallContext,
    /// Whether the reads belong to several callers, so that none waits for a lock or for replicas that hang.
    is_shared: bool,
    /// Prefetches of the local records that are written next.
    prefetches: SmallVec<PrefetchHandle, 2>,
    /// Remaining pauses for deltas of large collections. Limited because no requests are sent meanwhile.
    polls_left: usize,
    /// Fills in the receipt, if one was requested.
    recorder: Option<Box<ReceiptRecorder>>,
}

impl SegmentRun<'_> {
    /// Runs the segment's reads. Operations whose reads exceed the memory limit are removed from the segment.
    pub(super) async fn run_read_round(&mut self, segment: &mut BatchSegment<'_>) -> RoundEnd {
        let recorder =
            if segment.is_replan { None } else { ReceiptRecorder::for_reads(self.batch, self.input, segment) };
        if segment.reads.is_empty() {
            return RoundEnd::Answered;
        }
        if !segment.is_replan {
            for (index, piggyback) in &self.batch.piggybacks {
                let plan = index.checked_sub(self.batch.done()).and_then(|place| segment.plans.get(place));
                if let Some(Ok(OpPlan::Local(LocalOp { read: Some(read), .. }))) = plan {
                    segment.reads[*read].accept_piggyback(piggyback);
                }
            }
        }
        let is_shared = self.isolates(segment);
        let mut round = ReadRound {
            coordinator: self.coordinator,
            cluster: self.cluster,
            view: &segment.view,
            active: segment.reads.len(),
            // The later operations of a batch may have run, so a retried one cannot be deferred.
            memory: RoundMemory {
                reserves: self.batch.uses_client_memory && !segment.is_replan,
                ..RoundMemory::default()
            },
            reads: &mut segment.reads,
            batch: &mut *self.batch,
            input: self.input,
            loader: CellLoader::new(&self.coordinator.io, self.cluster),
            cell: Vec::new(),
            due: ReplicaRequests::new(),
            retries: ReplicaRequests::new(),
            retry_at: None,
            terms: segment.terms,
            is_shared,
            prefetches: SmallVec::new(),
            polls_left: POLLS_PER_KEY,
            recorder,
        };
        for job in 0..round.reads.len() {
            if job >= round.active || round.memory.is_full() || round.is_out_of_time(job) {
                round.defer_from(job);
                break;
            }
            if job.is_multiple_of(LOOK_AHEAD) && job + 1 < round.reads.len() {
                round.prefetch_from(job);
            }
            let action = round.reads[job].begin();
            round.perform(job, action).await;
        }
        let end = round.run().await;
        let wanted = round.active;
        round.batch.set_missing_values(round.memory.missing_bytes);
        if self.coordinator.replica.has_flushed_after(segment.terms.epoch) {
            segment.truncate_to_reads(wanted);
            return Box::pin(self.discard_reads(segment)).await;
        }
        // A round under an outdated topology has no result and is repeated.
        if end == RoundEnd::Answered
            && let Some(recorder) = round.recorder.as_ref()
        {
            recorder.record_results(&round.reads[..wanted]);
        }
        segment.truncate_to_reads(wanted);
        end
    }

    /// Ends a round that this node's adoption of a flush has overtaken.
    async fn discard_reads(&mut self, segment: &mut BatchSegment<'_>) -> RoundEnd {
        if self.is_past_deadline() {
            let failure = self.deadline_error();
            segment.reads.iter_mut().for_each(|read| read.reject(failure.clone()));
            return RoundEnd::Answered;
        }
        self.cluster.await_view_after(segment.terms.epoch).await;
        RoundEnd::Outdated
    }
}

impl ReadRound<'_, '_> {
    async fn run(&mut self) -> RoundEnd {
        let mut flight = InFlight::new(self.cluster, self.terms);
        flight.is_shared = self.is_shared;
        loop {
            self.send(&mut flight);
            self.prefetches.drain(..).for_each(|ahead| self.coordinator.replica.engine().prefetch_entry(ahead));
            if self.reads[..self.active].iter().all(CellRead::has_ended) {
                // Requests still in flight need no answer.
                return RoundEnd::Answered;
            }
            self.loader.drop_large_fetch();
            let has_other_way = || self.is_shared || self.reads.iter().any(CellRead::awaits_reproposal);
            let hang_check = || (!flight.sent().is_empty() && has_other_way()).then(|| Instant::now() + RETRY_PAUSE);
            let until = self.next_hedge_check(&flight).or_else(hang_check).into_iter().chain(self.retry_at).min();
            let completed = flight.next_completed(until).await;
            let deadline = self.terms.deadline;
            let has_time = || Instant::now() < deadline;
            match completed {
                Some(completed) if completed.frame.is_some() || has_time() => self.receive(completed).await,
                None if self.retry_at.is_some() && has_time() => {
                    if self.cluster.view().topology.epoch() != self.terms.epoch {
                        return RoundEnd::Outdated;
                    }
                    self.retry_due();
                    self.hedge(&mut flight).await;
                }
                None if !flight.sent().is_empty() => self.hedge(&mut flight).await,
                _ => {
                    self.time_out();
                    return RoundEnd::Answered;
                }
            }
        }
    }

    /// Prefetches the local records of the next reads. Those of plain writes are prefetched while the other replicas are queried.
    fn prefetch_from(&self, job: usize) {
        let reads = self.reads[job..].iter().take(LOOK_AHEAD).filter(|read| read.reads_records());
        let keys: SmallVec<_, LOOK_AHEAD> =
            reads.map(|read| (read.database, self.batch.operand(read.key, self.input))).collect();
        self.coordinator.replica.prefetch_keys(&keys);
    }

    /// Queues the retries to members that used another topology, if they are due.
    fn retry_due(&mut self) {
        if self.retry_at.is_some_and(|at| at <= Instant::now()) {
            let reads = &*self.reads;
            let again = std::mem::take(&mut self.retries);
            self.due.extend(again.into_iter().filter(|request| !reads[request.job].has_ended()));
            self.retry_at = None;
        }
    }

    /// Returns when a request will have been in flight long enough to hedge, or `None` if no more hedging is possible.
    fn next_hedge_check(&self, flight: &InFlight<'_>) -> Option<Instant> {
        let now = Instant::now();
        let waiting = flight.sent().iter().filter(|sent| sent.hedged < sent.requests.len());
        let looks = waiting.map(|sent| self.cluster.next_hedge_check(sent.node, sent.sent_at, now));
        looks.min().filter(|look| *look < self.terms.deadline)
    }

    /// Hedges slow requests, within the hedging budget. A shared round does not wait for replicas that hang, nor does a
    /// read repair that a reproposal can replace.
    async fn hedge(&mut self, flight: &mut InFlight<'_>) {
        for sent in flight.sent_mut() {
            while let Some(ReplicaRequest { job, .. }) = sent.requests.get(sent.hedged).copied() {
                if !self.reads[job].has_ended() {
                    if !self.cluster.may_hedge(sent.node, sent.sent_at) {
                        break;
                    }
                    self.ask_substitutes(job, sent.node).await;
                }
                sent.hedged += 1;
            }
        }
        let is_stuck = || self.due.is_empty() && flight.sent().iter().all(|sent| self.cluster.is_hung(sent.node));
        if self.is_shared && self.retry_at.is_none() && is_stuck() {
            self.reads[..self.active].iter_mut().for_each(|read| read.end(Err(ALONE)));
        } else if self.reads.iter().any(CellRead::awaits_reproposal) && self.retry_at.is_none() && is_stuck() {
            self.time_out();
        }
    }

    /// Asks another replica instead of `slow`. While the partition moves, each of its two lists may need a different one.
    async fn ask_substitutes(&mut self, job: usize, slow: NodeNumber) {
        let read = &self.reads[job];
        let partition = self.coordinator.replica.partition_of(read.database, self.batch.operand(read.key, self.input));
        let lists = 1 + usize::from(self.view.placement(partition).next.is_some());
        for _ in 0..lists {
            if !self.reads[job].has_ended() {
                let action = self.reads[job].hedge(slow);
                self.perform(job, action).await;
            }
        }
    }

    /// Defers the reads from `job` on to a later round.
    fn defer_from(&mut self, job: usize) {
        self.active = self.active.min(job);
    }

    /// Performs the actions of a read's state machine. Requests are only queued.
    async fn perform(&mut self, job: usize, first: QuorumAction) {
        if job >= self.active || self.reads[job].is_isolated() {
            return;
        }
        let mut actions: SmallVec<QuorumAction, 2> = SmallVec::from([first]);
        while let Some(action) = actions.pop() {
            match action {
                QuorumAction::Wait => {}
                QuorumAction::Ask(asks) => {
                    if self.reads[job].lagging_large_read(self.cluster.me()).is_some()
                        && let Some(action) = Box::pin(self.reread_large_locally(job)).await
                    {
                        actions.push(action);
                        continue;
                    }
                    if let Some(bytes) = self.reads[job].outlined_bytes
                        && asks.iter().any(|ask| ask.form == ResponseForm::Record)
                        && !self.reserve(job, bytes)
                    {
                        return;
                    }
                    for QuorumRequest { node, form } in asks {
                        match (node == self.cluster.me(), form) {
                            (false, _) => self.due.push(ReplicaRequest { node, job, op: ReplicaOp::Read(form) }),
                            (true, ResponseForm::Context) => actions.push(self.answer_query_locally(job)),
                            (true, _) => actions.push(self.answer_locally(job).await),
                        }
                    }
                }
                QuorumAction::WriteBack(nodes) => {
                    for node in nodes {
                        let action = self.read_repair(job, node).await;
                        let released = if node == self.cluster.me() { self.await_release(job).await } else { Ok(()) };
                        match released {
                            Ok(()) => actions.push(action),
                            Err(Failure::Retry(Retry::Alone)) => return self.reads[job].end(Err(ALONE)),
                            Err(failure) => self.reads[job].end(Err(failure)),
                        }
                    }
                }
                QuorumAction::Done(nodes) => self.finish(job, nodes).await,
                QuorumAction::GiveUp => {
                    let waited = self.terms.now.elapsed().as_millis() as u64;
                    let local_error = self.reads[job].local_error.take();
                    let failure = local_error
                        .unwrap_or_else(|| self.reads[job].timeout_error(waited, &self.view.quorum_topology));
                    self.reads[job].end(Err(failure));
                }
                QuorumAction::Fail(error) => self.reads[job].end(Err(error.into())),
            }
        }
    }

    /// Completes a decided read and repairs the stale replicas, the local one immediately.
    async fn finish(&mut self, job: usize, stale_nodes: NodeList) {
        for node in stale_nodes {
            self.read_repair(job, node).await;
        }
        let ReadRound { coordinator, cluster, reads, .. } = self;
        let read = &mut reads[job];
        read.set_expiry_time(|| trusted_time(coordinator, cluster));
        // Without the merged record, this node would compute the update from a different value.
        let is_missing = read.merges && !read.has_ended() && !read.is_stored_on(cluster.me());
        let merged = if is_missing { self.merge_locally(job).await } else { Ok(()) };
        self.reads[job].end(merged);
    }

    /// Answers a context query for this node with an empty digest, because the write covers the local record anyway.
    /// Prefetches that record while the other replicas are queried.
    fn answer_query_locally(&mut self, job: usize) -> QuorumAction {
        self.put_cell(job);
        self.prefetches.push(self.coordinator.replica.engine().prefetch_index(&self.cell));
        self.reads[job].on_digest(self.cluster.me(), self.terms.epoch, CellDigest::default())
    }

    /// Reads the local record of a read's key, once no transaction has locked it. Also returns the size of the values that
    /// exceed `limit`, and which it therefore lacks.
    async fn read_locally(&mut self, job: usize, limit: usize) -> Result<(Record, usize), Failure> {
        self.put_cell(job);
        let ReadRound { coordinator, reads, batch, input, loader, cell, terms, is_shared, .. } = self;
        let waiter = match reads[job].waits_for_locks && coordinator.roles().txns.blockers(cell).is_some() {
            true if *is_shared => return Err(ALONE),
            true => {
                loader.drop_large_fetch();
                Box::pin(coordinator.roles().txns.await_readable(cell, terms.deadline)).await?
            }
            false => None,
        };
        let ahead = || {
            let cell_of = |read: &CellRead| Replica::cell(read.database, batch.operand(read.key, input));
            reads[job + 1..].iter().map(cell_of).collect()
        };
        let mut bytes = Vec::new();
        let mut outlined_bytes = 0;
        let put = &mut |record: &RecordView<'_>| outlined_bytes = put_limited(record, limit, &mut bytes);
        let position = loader.read(cell, &ahead, put).await?;
        batch.raise_position(position);
        drop(waiter);
        self.await_release(job).await?;
        Ok((decode(bytes)?, outlined_bytes))
    }

    /// Waits for the transactions that have locked the cell just read or written. What it contains may be a write that
    /// they have not seen, and which therefore comes after them.
    async fn await_release(&self, job: usize) -> Result<(), Failure> {
        let blockers =
            if self.reads[job].waits_for_locks { self.coordinator.roles().txns.blockers(&self.cell) } else { None };
        match blockers {
            Some(_) if self.is_shared => Err(ALONE),
            Some(blockers) => {
                Box::pin(self.coordinator.roles().txns.await_release(blockers, self.terms.deadline)).await
            }
            None => Ok(()),
        }
    }

    /// The local purge floor for a read. Take it before the record, which a later floor would not vouch for.
    fn local_floor(&self, job: usize) -> Time {
        let replica = &self.coordinator.replica;
        let read = &self.reads[job];
        replica.gc().floor(replica.partition_of(read.database, self.batch.operand(read.key, self.input)))
    }

    /// Answers a read from the local replica.
    async fn answer_locally(&mut self, job: usize) -> QuorumAction {
        let floor = self.local_floor(job);
        let Some(record) = self.read_reserved(job).await else { return QuorumAction::Wait };
        let replica = &self.coordinator.replica;
        let partition = replica.partition_of_cell(&self.cell);
        if let Some(recorder) = &self.recorder {
            recorder.record_answer(
                job,
                self.cluster.me(),
                if record.is_ok() { ReplicaAnswer::Context } else { ReplicaAnswer::Error },
            );
        }
        match record {
            Ok((record, outlined_bytes)) => {
                self.memory.local_bytes += record.as_bytes().len();
                self.memory.outlined_bytes += outlined_bytes;
                let hlc = trusted_time(self.coordinator, self.cluster);
                let reading = RecordResponse { record, floor, hlc };
                if outlined_bytes > 0 {
                    return self.reads[job].on_outline(self.cluster.me(), self.terms.epoch, reading, outlined_bytes);
                }
                self.reads[job].on_record(
                    self.cluster.me(),
                    Some(replica.advertised_fence(partition)),
                    self.terms.epoch,
                    reading,
                )
            }
            Err(Failure::Retry(Retry::Alone)) => self.isolate(job),
            // Other replicas may still be able to read the record.
            Err(failure) => {
                let read = &mut self.reads[job];
                read.local_error = Some(failure);
                read.on_failure(self.cluster.me())
            }
        }
    }

    /// Reads the local record again when another replica has a newer version of a large collection. On a hot key the
    /// missing deltas are in flight or have just arrived. Returns `None` if all elements have to be fetched.
    async fn reread_large_locally(&mut self, job: usize) -> Option<QuorumAction> {
        loop {
            let floor = self.local_floor(job);
            let (record, _) = self.read_locally(job, usize::MAX).await.ok()?;
            let ReadRound { coordinator, cluster, reads, loader, cell, polls_left, .. } = self;
            let reading = RecordResponse { record, floor, hlc: trusted_time(coordinator, cluster) };
            let action = reads[job].lagging_large_read(cluster.me())?.refresh_record(cluster.me(), reading);
            if action.is_some() || *polls_left == 0 || !loader.await_next_delta(cell).await {
                return action;
            }
            *polls_left -= 1;
        }
    }

    /// Sends the merged record to a stale replica.
    async fn read_repair(&mut self, job: usize, node: NodeNumber) -> QuorumAction {
        ClusterStats::add(&self.cluster.stats().read_repairs, 1);
        if node != self.cluster.me() {
            self.due.push(ReplicaRequest { node, job, op: ReplicaOp::Write });
            return QuorumAction::Wait;
        }
        let epoch = self.terms.epoch;
        match self.merge_locally(job).await {
            Ok(()) => self.reads[job].on_stored(node, epoch),
            Err(failure) => {
                self.reads[job].needs_reproposal |= matches!(failure, Failure::Deposed);
                self.reads[job].on_failure(node)
            }
        }
    }

    /// Merges the result of the read into the local record.
    async fn merge_locally(&mut self, job: usize) -> Result<(), Failure> {
        self.put_cell(job);
        let ReadRound { reads, batch, loader, cell, .. } = self;
        let read = &reads[job];
        let Some(merged) = read.merged() else { return Ok(()) };
        let fence = read.fence();
        match loader
            .merge(
                cell,
                &Vec::new,
                &merged.view(),
                RecordOrigin {
                    fence,
                    latest: None,
                    may_be_late: false,
                    counts_for_quorum: true,
                    bootstrap_source: None,
                    commit: None,
                },
            )
            .await?
        {
            MergeResult::Stored(position) => {
                batch.raise_position(position);
                if let Some(recorder) = &self.recorder {
                    recorder.record_repair(job, self.cluster.me(), ReadRepairStatus::Done);
                }
                Ok(())
            }
            MergeResult::Deposed | MergeResult::MissingBase => Err(Failure::Deposed),
            _ => Err(Failure::Unavailable("this replica has purged data that other replicas still store".into())),
        }
    }

    fn is_out_of_time(&mut self, job: usize) -> bool {
        self.loader.has_waited_long() && {
            self.put_cell(job);
            self.loader.is_out_of_time(&self.cell)
        }
    }

    fn put_cell(&mut self, job: usize) {
        let read = &self.reads[job];
        Replica::encode_cell(read.database, self.batch.operand(read.key, self.input), &mut self.cell);
    }

    fn send(&mut self, flight: &mut InFlight<'_>) {
        if self.due.is_empty() {
            return;
        }
        let mut due = std::mem::take(&mut self.due);
        due.retain(|request| request.job < self.active);
        // A member always answers the first item of a message.
        due.sort_by_key(|request| request.job);
        if let Some(recorder) = &self.recorder {
            recorder.record_sent(&due);
        }
        flight.send(due, |request, message| self.put(request, message));
    }

    /// Appends a request to a message.
    fn put(&self, request: ReplicaRequest, message: &mut wire::MessageBuilder) {
        let read = &self.reads[request.job];
        let database = read.database;
        let key = self.batch.operand(read.key, self.input);
        match request.op {
            ReplicaOp::Read(form) => {
                let wants = match form {
                    ResponseForm::Record => self.record_extent(read),
                    ResponseForm::Digest => ReadExtent::RecordDigest,
                    ResponseForm::Context => ReadExtent::Context,
                };
                message.push(&ReadItem { extent: wants, database, key, ballot: read.ballot });
            }
            ReplicaOp::Write | ReplicaOp::Relay => {
                let origin = wire::WriteOrigin::ReadRepair;
                let fence = read.fence();
                let record = read.merged().map_or(&[][..], Record::as_bytes);
                message.push(&WriteItem { origin, database, fence, key, record });
            }
        }
    }

    /// Whether to request a large collection without its elements, which are then transferred once for all commands.
    /// This requires a readable local record, and a reachable majority for the leader.
    fn wants_header(&self, read: &CellRead) -> bool {
        let partition = self.coordinator.replica.partition_of(read.database, self.batch.operand(read.key, self.input));
        let placement = self.view.placement(partition);
        read.local_error.is_none() && 2 * self.cluster.leader_candidates(placement).len() > placement.replicas.len()
    }

    /// Decodes the record that `node` answered with, and notes the large collections that it has.
    fn record_from(&mut self, job: usize, node: NodeNumber, bytes: &[u8]) -> Result<Record, Failure> {
        let read = &mut self.reads[job];
        let record = decode(bytes.to_vec())?;
        if has_delta(&record.view()) {
            read.headers.extend(record.view().versions().map(|version| (version.dot, node)));
        }
        Ok(record)
    }

    async fn receive(&mut self, completed: CompletedMessage) {
        let node = completed.node;
        let replica = &self.coordinator.replica;
        let max_skew = self.cluster.options().max_skew;
        let is_ahead =
            completed.frame.as_ref().is_some_and(|frame| !replica.clock().observe(frame.header.time, max_skew));
        let jobs = completed.requests.iter().map(|request| request.job);
        if let Some(recorder) = &self.recorder {
            recorder.record_response(&completed, self.terms.epoch);
        }
        match completed.response(self.terms.epoch) {
            ReplicaResponse::Read(time, items) => {
                // A clock that is far ahead must not expire anything.
                let caps = is_ahead && self.cluster.trusts_clock();
                let time = if caps { Time::ZERO } else { time };
                for (job, item) in jobs.zip(items) {
                    let action = self.read_answer(job, node, time, item);
                    self.perform(job, action).await;
                }
            }
            ReplicaResponse::Write(items) => {
                for (job, item) in jobs.zip(items) {
                    let action = match item {
                        WriteAnswer::Merged => self.reads[job].on_stored(node, self.terms.epoch),
                        WriteAnswer::Refused(refusal) if refusal.reason == RefusalReason::Locked => self.isolate(job),
                        WriteAnswer::Ignored | WriteAnswer::Refused(_) => {
                            self.reads[job].needs_reproposal |= is_ballot_refusal(&item);
                            self.reads[job].on_failure(node)
                        }
                    };
                    self.perform(job, action).await;
                }
            }
            // Other replicas are asked instead until one of the two nodes has caught up.
            ReplicaResponse::EpochMismatch(newer) => {
                self.cluster.members().on_topology_mismatch(node, newer);
                self.retry_at.get_or_insert_with(|| Instant::now() + EPOCH_PAUSE);
                self.retries.extend(&completed.requests);
                for job in jobs {
                    let action = self.reads[job].hedge(node);
                    self.perform(job, action).await;
                }
            }
            ReplicaResponse::Failed | ReplicaResponse::Stale => {
                for job in jobs {
                    let action = self.reads[job].on_failure(node);
                    self.perform(job, action).await;
                }
            }
        }
    }

    fn read_answer(&mut self, job: usize, node: NodeNumber, hlc: Time, answer: ReadAnswer<'_>) -> QuorumAction {
        if let ReadAnswer::Record { record, .. } = answer
            && !self.reserve(job, record.len())
        {
            return QuorumAction::Wait;
        }
        let read = &mut self.reads[job];
        let epoch = self.terms.epoch;
        let reading = match answer {
            ReadAnswer::RecordDigest(digest) => match decode_digest(&digest, hlc) {
                Some(digest) => return read.on_digest(node, epoch, digest),
                None => return read.on_failure(node),
            },
            ReadAnswer::Nothing => decode(Vec::new()).map(|record| (record, (Time::ZERO, None))),
            ReadAnswer::Record { floor, fence, record } => {
                self.record_from(job, node, record).map(|record| (record, (floor, Some(fence))))
            }
            ReadAnswer::Outline { floor, value_bytes, record } => match decode(record.to_vec()) {
                Ok(record) => return read.on_outline(node, epoch, RecordResponse { record, floor, hlc }, value_bytes),
                Err(_) => return read.on_failure(node),
            },
            ReadAnswer::Refused(refusal) if refusal.reason == RefusalReason::Busy && job > 0 => {
                self.defer_from(job);
                return QuorumAction::Wait;
            }
            ReadAnswer::Refused(refusal) if refusal.reason == RefusalReason::Locked => return self.isolate(job),
            ReadAnswer::Refused(_) => return read.on_failure(node),
            ReadAnswer::Deposed(ballot) => {
                let partition =
                    self.coordinator.replica.partition_of(read.database, self.batch.operand(read.key, self.input));
                self.coordinator.replica.leadership().observe_ballot(partition, ballot);
                read.end(Err(Failure::Deposed));
                return QuorumAction::Wait;
            }
        };
        let read = &mut self.reads[job];
        match reading {
            Ok((record, (floor, fence))) => read.on_record(node, fence, epoch, RecordResponse { record, floor, hlc }),
            Err(_) => read.on_failure(node),
        }
    }

    /// Leaves a read to its caller. Asking another replica instead would take a round trip, and the key is probably locked there too.
    fn isolate(&mut self, job: usize) -> QuorumAction {
        self.reads[job].end(Err(ALONE));
        QuorumAction::Wait
    }

    fn time_out(&mut self) {
        let waited = self.terms.now.elapsed().as_millis() as u64;
        for job in 0..self.active {
            if !self.reads[job].has_ended() {
                let failure = self.reads[job].timeout_error(waited, &self.view.quorum_topology);
                self.reads[job].end(Err(failure));
            }
        }
    }
}

/// Whether a record was refused because of the ballot that it was computed under.
pub(super) fn is_ballot_refusal(answer: &WriteAnswer<'_>) -> bool {
    matches!(answer, WriteAnswer::Refused(refusal) if refusal.reason == RefusalReason::Deposed)
}

/// The local time for evaluating expiry. An unreliable clock returns zero, which leaves the decision to the other
/// replicas.
fn trusted_time(coordinator: &Coordinator, cluster: &Cluster) -> Time {
    if cluster.trusts_clock() { coordinator.replica.clock().hlc_now() } else { Time::ZERO }
}

/// Decodes a local or remote record. Empty bytes stand for a key that was never written.
fn decode(bytes: Vec<u8>) -> Result<Record, Failure> {
    if bytes.is_empty() {
        let mut empty = Vec::new();
        put_record(&RecordView::default(), &mut empty);
        return decode(empty);
    }
    Record::decode(bytes).map_err(|error| Failure::Storage(format!("a record cannot be read: {error}").into()))
}

pub(in crate::coordinator) fn decode_digest(digest: &wire::RecordDigest<'_>, hlc: Time) -> Option<CellDigest> {
    let context = Context::join_of(digest.entries(), std::iter::empty()).ok()?;
    let live = digest.versions().into_iter().flatten();
    let live = live.map(|version| LiveDot { dot: version.dot, expiry: version.expiry, source: version.source });
    let live = live.collect();
    Some(CellDigest { live, context, floor: digest.floor(), complete_until: Time::ZERO, hlc })
}
