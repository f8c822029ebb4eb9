//! The task that runs one catch-up.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Duration;

use annulus_base::types::NodeNumber;
use annulus_model::causality::{Dot, Record, RecordView, Time};
use tokio::time::{Instant, sleep, sleep_until, timeout, timeout_at};

use crate::coordinator::catch_up::message::{CatchUpRequest, SenderState, read_chunks, read_edits};
use crate::coordinator::catch_up::{CatchUp, POLL_PAUSE};
use crate::coordinator::cell_loader::CellLoader;
use crate::coordinator::cluster::ClusterStats;
use crate::coordinator::large_transfer::{PAGE_TIMEOUT, RETRY_PAUSE};
use crate::coordinator::leader::{LeaderRequest, OwnedKey};
use crate::coordinator::replica_io::MAX_PACE_PAUSE;
use crate::coordinator::{Cluster, Coordinator, StallTimer};
use crate::replica::{EditStep, Failure, Preparation, SyncCatchUp};
use crate::thresholds::Threshold;

/// Copies after which a catch-up gives up. Several are needed for siblings, or if the collection is replaced meanwhile.
const MAX_COPIES: usize = 4;
/// How long a request is retried. Requests are refused while the two nodes are in different epochs.
const MIN_RETRY_TIME: Duration = Duration::from_millis(200);
/// A copy retries for as long as it has run, up to this limit, because giving up wastes its work.
const MAX_RETRY_TIME: Duration = Duration::from_secs(10);

/// One catch-up. Dropping it ends the catch-up.
pub(super) struct CatchUpTask {
    pub(super) coordinator: Arc<Coordinator>,
    pub(super) cluster: Arc<Cluster>,
    pub(super) key: OwnedKey,
    pub(super) cell: Vec<u8>,
    pub(super) goal: Goal,
    pub(super) sources: Vec<NodeNumber>,
    /// The request of the sync job that has started it.
    pub(super) sync: Option<Weak<SyncCatchUp>>,
}

/// The version that a catch-up is for.
#[derive(Clone, Copy)]
pub(in crate::coordinator) enum Goal {
    /// This version or a later one.
    AtLeast(Dot),
    /// The version that the leader's majority read has found at this node. *Breaks otherwise:* the leader prepares a
    /// later one from a replica outside that majority, reads again, and still has the wrong version.
    AsAt(NodeNumber, Dot),
}

impl Goal {
    fn is_met_by(self, node: NodeNumber, record: &RecordView<'_>) -> bool {
        match self {
            Goal::AsAt(other, dot) if other != node => record.versions().any(|version| version.dot == dot),
            Goal::AtLeast(dot) | Goal::AsAt(_, dot) => record.covers(dot),
        }
    }
}

/// Another replica's record, with all steps that it has towards it.
struct Offer {
    record: Arc<Record>,
    fence: Time,
    chunk_sets: Vec<(Dot, u64)>,
    steps: BTreeMap<Dot, EditStep>,
    state: SenderState,
}

/// What an attempt to catch up from edits has come to.
enum EditResult {
    /// The record was merged or refused. This many of its versions were missing.
    Done(usize),
    /// This chunk set of that node has to be copied first.
    Copy(NodeNumber, u64),
}

impl Drop for CatchUpTask {
    fn drop(&mut self) {
        let mut ended = None;
        self.cluster.catch_ups().update(|running| ended = running.remove(&self.cell));
        self.cluster.stats().catch_ups.running.fetch_sub(1, Ordering::Relaxed);
        if let Some(catch_up) = ended {
            catch_up.done.cancel();
        }
    }
}

impl CatchUpTask {
    pub(super) async fn run(self) {
        let begun = Instant::now();
        let mut work = Box::pin(self.catch_up());
        // A node that stops waits for its tasks.
        while !self.cluster.background().is_closed() {
            match timeout(POLL_PAUSE, &mut work).await {
                Ok(Ok(())) => return,
                Ok(Err(failure)) => return tracing::debug!(%failure, "cannot catch up with a large collection now"),
                Err(_) => self.update_yielding(begun.elapsed()),
            }
        }
    }

    /// Decides whether this node yields, once the catch-up has run for `elapsed`.
    fn update_yielding(&self, elapsed: Duration) {
        let limit = self.cluster.options().timeout;
        let mut substitute = None;
        self.update(|it| {
            // Early enough for the commands that wait to run elsewhere in time. A catch-up that is slow only because
            // of round trips gets longer, since two changes of leader take more of them.
            it.is_slow |= elapsed >= if it.bytes >= Threshold::CatchUpPageBytes.get() { limit / 8 } else { limit / 2 };
            substitute = it.substitute;
        });
        // On a slow link a pong waits behind a page, so an overdue ping alone proves nothing.
        let is_gone = |node| {
            let pace = self.cluster.members().pace_if_reachable(node);
            pace.is_none_or(|pace| pace.is_unresponsive() && pace.silence >= limit)
        };
        if substitute.is_some_and(is_gone) {
            self.update(|it| it.substitute = None);
        }
    }

    fn update(&self, change: impl FnOnce(&mut CatchUp)) {
        self.cluster.catch_ups().update(|running| running.get_mut(&self.cell).map_or((), change));
    }

    async fn catch_up(&self) -> Result<(), Failure> {
        let stats = &self.cluster.stats().catch_ups;
        let (Goal::AtLeast(wanted) | Goal::AsAt(_, wanted)) = self.goal;
        for copies in 0.. {
            // Another replica may have taken the lead during a copy.
            match self.use_edits(if copies == 0 { self.goal } else { Goal::AtLeast(wanted) }).await? {
                EditResult::Done(versions) => {
                    ClusterStats::add(&stats.from_edits, u64::from(copies == 0 && versions > 0));
                    if versions > 0 {
                        self.cluster.catch_ups().record_progress(&self.cell, Instant::now());
                    }
                    return Ok(());
                }
                EditResult::Copy(..) if copies == MAX_COPIES => break,
                EditResult::Copy(node, chunk_set) => self.copy(node, chunk_set).await?,
            }
            ClusterStats::add(&stats.copies, 1);
        }
        Err(Failure::Changed)
    }

    /// Asks one source after the other for the missed edits, and merges the first record that they lead to.
    async fn use_edits(&self, goal: Goal) -> Result<EditResult, Failure> {
        let transfers = self.cluster.transfers();
        let mut to_copy = Vec::new();
        let _permit = transfers.follower_permit().await;
        let _buffer = transfers.buffer_deltas(&self.cell);
        for node in self.sources.iter().copied() {
            let Ok(Offer { record, fence, chunk_sets, steps, state }) = self.fetch_offer(node, goal).await else {
                continue;
            };
            let replica = Arc::clone(&self.coordinator.replica);
            let cell = self.cell.clone();
            let theirs = Arc::clone(&record);
            let prepared = self
                .coordinator
                .io
                .on_copy_thread(move || replica.large().prepare_versions(&cell, &theirs.view(), &steps));
            let (dot, is_final) = match prepared.await? {
                Preparation::Done(versions) => {
                    self.store(node, Arc::unwrap_or_clone(record), fence).await?;
                    return Ok(EditResult::Done(versions));
                }
                Preparation::NoPath(dot) => (dot, false),
                Preparation::NeedsCopy(dot) => (dot, true),
            };
            let chunk_set = chunk_sets.iter().find(|(other, _)| *other == dot);
            to_copy.extend(chunk_set.map(|(_, chunk_set)| (state.is_busy, node, *chunk_set)));
            if is_final {
                break;
            }
        }
        let best = to_copy.into_iter().min_by_key(|(is_busy, ..)| *is_busy);
        best.map(|(_, node, chunk_set)| EditResult::Copy(node, chunk_set)).ok_or(Failure::Changed)
    }

    /// The request of the sync job that waits for this catch-up, if there is one.
    fn sync(&self) -> Option<Arc<SyncCatchUp>> {
        self.sync.as_ref()?.upgrade()
    }

    /// Merges the record of `node`, whose versions are prepared.
    async fn store(&self, node: NodeNumber, record: Record, fence: Time) -> Result<(), Failure> {
        let sync = self.sync();
        if let Some(sync) = &sync {
            if sync.node == node {
                sync.set_record(record.clone(), fence);
            }
            // Only the job knows whether the sender is the bootstrap source.
            if self.coordinator.replica.has_old_ballot(&self.cell, &record.view()) {
                return Ok(());
            }
        }
        self.coordinator.store_fetched(&self.cluster, &self.cell, record, fence, sync.is_some()).await
    }

    async fn fetch_offer(&self, node: NodeNumber, goal: Goal) -> Result<Offer, Failure> {
        let replica = &self.coordinator.replica;
        let mut known = Vec::new();
        let mut loader = CellLoader::new(&self.coordinator.io, &self.cluster);
        loader
            .read(&self.cell, &Vec::new, &mut |mine| known = replica.large_store().base_versions(&self.cell, mine))
            .await?;
        let mut steps = BTreeMap::new();
        let mut bytes = 0;
        loop {
            let (state, answer) = self.ask(node, CatchUpRequest::edits(&known), MIN_RETRY_TIME).await?;
            let (fence, page) = read_edits(&answer).map_err(|_| self.unanswered(node))?;
            let record = Record::decode(page.record).map_err(|_| self.unanswered(node))?;
            if !goal.is_met_by(node, &record.view()) {
                return Err(Failure::Changed);
            }
            let ends = page.steps.chunk_by(|step, next| step.dot == next.base).filter_map(<[EditStep]>::last);
            known.extend(ends.map(|step| step.dot));
            bytes += page.steps.iter().map(EditStep::bytes).sum::<usize>();
            // The writers may be faster than this loop. A copy slows them down.
            let is_over = page.steps.is_empty() || bytes > replica.large_store().edit_log.catch_up_limit();
            steps.extend(page.steps.into_iter().map(|step| (step.dot, step)));
            if is_over || !page.has_more {
                return Ok(Offer { record: Arc::new(record), fence, chunk_sets: page.chunk_sets, steps, state });
            }
        }
    }

    /// Copies a chunk set of `node`.
    async fn copy(&self, node: NodeNumber, chunk_set: u64) -> Result<(), Failure> {
        let replica = &self.coordinator.replica;
        let catch_ups = self.cluster.catch_ups();
        let _permit = catch_ups.copy_permits.acquire().await;
        let copy = Arc::new(replica.large().begin_copy(&self.cell));
        let id = replica.next_random();
        let begun = Instant::now();
        for number in 0.. {
            let retry_time = begun.elapsed().clamp(MIN_RETRY_TIME, MAX_RETRY_TIME);
            let (state, answer) =
                self.ask(node, CatchUpRequest::Chunks { id, chunk_set, page: number }, retry_time).await?;
            let page = Arc::new(read_chunks(&answer).map_err(|_| self.unanswered(node))?);
            catch_ups.record_progress(&self.cell, Instant::now());
            let mut stall_timer = StallTimer::default();
            let position = loop {
                let replica = Arc::clone(replica);
                let copy = Arc::clone(&copy);
                let page = Arc::clone(&page);
                match self.coordinator.io.on_copy_thread(move || replica.large().write_chunk_page(&copy, &page)).await?
                {
                    Some(position) => break position,
                    None => self.coordinator.io.await_store(&mut stall_timer).await?,
                }
            };
            if page.end.is_some() {
                break;
            }
            // Keeps the fsyncs that clients wait for short.
            self.coordinator.io.await_copy_durable(position).await?;
            // If the sender is busy, this node does not yield, and its clients may be waiting.
            if !state.is_urgent && !state.is_busy {
                self.pause_after(answer.len()).await;
            }
        }
        Ok(())
    }

    /// Waits for the bandwidth of a page of `bytes`, and for the store. The pause is limited, so that the sender is asked
    /// again whether clients are waiting.
    async fn pause_after(&self, bytes: usize) {
        let latest = Instant::now() + MAX_PACE_PAUSE;
        self.cluster.catch_ups().record_progress(&self.cell, latest);
        if let Some(sync) = self.sync() {
            _ = timeout_at(latest, sync.await_bandwidth()).await;
        } else {
            sleep_until(self.cluster.catch_ups().pace(bytes, self.cluster.options().copy_bandwidth).min(latest)).await;
        }
        self.coordinator.io.pace_transfer(bytes, latest).await;
    }

    /// Sends a request, and repeats it for up to `retry_time` if it fails.
    async fn ask(
        &self,
        node: NodeNumber,
        request: CatchUpRequest,
        retry_time: Duration,
    ) -> Result<(SenderState, Vec<u8>), Failure> {
        // Any replica may have the edits, but a copy cannot change its sender.
        let has_other_source = matches!(request, CatchUpRequest::Edits(_)) && self.sources.last() != Some(&node);
        let cluster = &*self.cluster;
        let request = LeaderRequest::Missed(self.key.clone(), request);
        let mut give_up_at = None;
        loop {
            let answer = match has_other_source {
                true => self.coordinator.roles().leader.call_unless_hung(node, &request, PAGE_TIMEOUT).await,
                false => self.coordinator.roles().leader.call_with_timeout(node, PAGE_TIMEOUT, &request).await,
            };
            if let Some((state, rest)) = answer.as_deref().and_then(SenderState::decode) {
                self.update(|it| (it.substitute, it.bytes) = ((!state.is_busy).then_some(node), it.bytes + rest.len()));
                ClusterStats::add(&cluster.stats().catch_ups.received_bytes, rest.len() as u64);
                if let Some(sync) = self.sync() {
                    sync.add_bytes(rest.len());
                }
                return Ok((state, rest.to_vec()));
            }
            let is_hopeless = retry_time == MIN_RETRY_TIME && !cluster.is_reachable(node);
            if is_hopeless || Instant::now() >= *give_up_at.get_or_insert_with(|| Instant::now() + retry_time) {
                return Err(self.unanswered(node));
            }
            sleep(RETRY_PAUSE).await;
        }
    }

    fn unanswered(&self, node: NodeNumber) -> Failure {
        Failure::TimedOut(format!("{} did not send the collection", self.cluster.node_name(node)).into())
    }
}
