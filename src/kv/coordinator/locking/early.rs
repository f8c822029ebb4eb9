//! Early commits: the executor runs a batch on its own grants, and sends the log's entry with the request for the other replicas' locks.
//! That takes one round trip and one fsync. `docs/architecture/early-commits.md` has the rules and why each is needed.
//!
//! Invariant: the executor stores the entry only after another replica has.
//! Invariant: once the entry has been sent, nothing is released or retried until a majority stores it, or a later head without it.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use annulus_base::types::{Epoch, Lsn, NodeNumber};
use annulus_model::causality::{Ballot, RecordView};
use annulus_model::membership::ProtocolLevel;
use foldhash::fast::RandomState;
use tokio::time::Instant;

use crate::coordinator::ClusterView;
use crate::coordinator::cluster::ClusterStats;
use crate::coordinator::locking::batch::{BatchOutcome, OpenBatch, TurnRequest};
use crate::coordinator::locking::condition::{Condition, GrantHasher, is_sound};
use crate::coordinator::locking::delivery::{Delivery, DeliveryResult, NextStep, Nodes};
use crate::coordinator::locking::executor::{Answer, AskedKey, ExecutorTask, LockRound};
use crate::coordinator::locking::locker::CHECK_INTERVAL;
use crate::coordinator::locking::log::Section;
use crate::coordinator::locking::message::{LockRequest, LockResponse, ReadLimits};
use crate::coordinator::locking::own_grants::{OwnGrants, leads};
use crate::coordinator::locking::serve::{AppliedRequest, await_release_durable, store_mark};
use crate::coordinator::locking::store::EarlyEntry;
use crate::planted::Bug;
use crate::replica::{Mark, Overlay, Sequence};
use crate::thresholds::Threshold;
use crate::wire::Blob;

/// The most batches that take the ordinary path after an early one has failed.
const MAX_BACK_OFF: u32 = 1023;

/// What a term knows about its early commits.
#[derive(Default)]
pub(super) struct EarlyCommits {
    /// Where they are possible in this epoch.
    scope: Option<(Epoch, Option<Scope>)>,
    /// The WAL position of the mark.
    marked_at: Lsn,
    /// How many batches the last failure has sent to the ordinary path, and how many of those are left.
    back_off: u32,
    skipped: u32,
}

impl EarlyCommits {
    /// A failure costs about twice what a success saves, so it counts twice.
    fn record_failure(&mut self) {
        self.back_off = MAX_BACK_OFF.min(4 * self.back_off + 1);
        self.skipped = self.back_off;
    }
}

/// The partitions whose three replicas are the nodes that store the log.
#[derive(Clone)]
struct Scope {
    peers: [NodeNumber; 2],
    mark: Arc<Mark>,
}

/// A batch that runs on its executor's grants.
pub(super) struct EarlyBatch {
    grants: Arc<OwnGrants>,
    peers: [NodeNumber; 2],
    epoch: Epoch,
}

/// What the other replicas have to confirm of an early batch that has run.
pub(super) struct UncheckedGrants {
    batch: EarlyBatch,
    keys: Arc<[AskedKey]>,
    hash: u128,
    /// What has to be durable before the batch leaves this node.
    position: Lsn,
}

impl ExecutorTask {
    /// Locks the keys of `requests` on this node and adds them to the overlay, if their batch may commit early. Adds to the
    /// nodes that may be `asked` for locks.
    pub(super) async fn begin_early(
        &mut self,
        batch: &OpenBatch,
        requests: &[TurnRequest],
        asked: &mut BTreeSet<NodeNumber>,
    ) -> Option<EarlyBatch> {
        let (epoch, Scope { peers, mark }) = self.scope_for(requests)?;
        let me = self.cluster.me();
        asked.extend([me, peers[0], peers[1]]);
        let mut granted = None;
        if self.release_locally(batch.sequence, &mark).await {
            let grants = Arc::new(OwnGrants {
                txns: Arc::clone(&self.txns),
                log: self.executor.log,
                batch: batch.sequence,
                mark,
                holders: Nodes::from([me, peers[0], peers[1]]),
                begun: self.txns.replica.clock().hlc_now(),
                reads: Default::default(),
            });
            granted = grants.grant_all(requests).map(|keys| (grants, keys));
        }
        let Some((grants, keys)) = granted else {
            self.state.term.as_mut()?.early.record_failure();
            return None;
        };
        let mut overlay = batch.overlay.lock().await;
        overlay.add_keys(keys.into_iter());
        let own = Arc::clone(&grants);
        overlay.own_grants = Some(Box::new(move |cell| own.grant(cell)));
        Some(EarlyBatch { grants, peers, epoch })
    }

    fn scope_for(&mut self, requests: &[TurnRequest]) -> Option<(Epoch, Scope)> {
        let view = self.cluster.view();
        let epoch = view.topology.epoch();
        if self.cluster.level() < ProtocolLevel::EARLY_COMMITS || !is_sound(&self.txns) {
            // A salvage may remove the stored mark, so it is written again afterwards.
            self.state.term.as_mut()?.early.scope = None;
            return None;
        }
        let term = self.state.term.as_ref()?;
        let scope = match &term.early.scope {
            Some((known, scope)) if *known == epoch => scope.clone(),
            _ => self.find_scope(&view, term.ballot),
        };
        let term = self.state.term.as_mut()?;
        term.early.scope = Some((epoch, scope.clone()));
        let scope = scope?;
        if let Some(left) = term.early.skipped.checked_sub(1) {
            term.early.skipped = left;
            return None;
        }
        let is_covered = |request: &TurnRequest| {
            let mut partitions = request.cells.iter().map(|(partition, _)| *partition);
            request.databases.is_empty()
                && request.last_turn.is_none()
                && partitions.all(|it| scope.mark.partitions.contains(&it) && leads(&self.txns, it))
        };
        let me = self.cluster.me();
        let deliveries = &term.log.deliveries;
        // The entry has to repeat the records that are not acknowledged. A round of locking gets rid of those first.
        let is_light = deliveries.held_bytes(me) <= Threshold::RepeatedReleaseBytes.get()
            && deliveries.next_step(me) == NextStep::Send;
        let is_possible = is_light
            && scope.peers.iter().any(|node| self.cluster.is_responsive(*node))
            && !self.executor.queue.lock().pause.is_active()
            && requests.iter().all(is_covered);
        is_possible.then_some((epoch, scope))
    }

    fn find_scope(&self, view: &ClusterView, ballot: Ballot) -> Option<Scope> {
        let nodes = self.log().fixed_nodes(view, ballot)?;
        let others: Nodes = nodes.iter().copied().filter(|node| *node != self.cluster.me()).collect();
        let &[first, second] = &others[..] else { return None };
        if nodes.len() != 3 {
            return None;
        }
        let placements = view.topology.partitions().iter().filter(|placement| {
            !placement.is_moving() && placement.replicas.len() == 3 && placement.nodes().all(|it| nodes.contains(&it))
        });
        let partitions = placements.map(|placement| placement.id).collect();
        let mark = Arc::new(Mark { ballot, layout: view.topology.layout(), partitions });
        Some(Scope { peers: [first, second], mark })
    }

    /// Merges this node's records of earlier batches, releases their locks, and stores `mark`. Waits for no fsync. Returns whether
    /// `batch` may lock keys here now.
    async fn release_locally(&mut self, batch: Sequence, mark: &Arc<Mark>) -> bool {
        let Some(term) = &mut self.state.term else { return false };
        let txns = Arc::clone(&self.txns);
        let log = self.executor.log;
        let node = self.cluster.me();
        self.state.counter += 1;
        let message = self.state.counter;
        term.deferred.remove(&node);
        self.state.dirty.remove(&node);
        let records = term.log.deliveries.take_for(node, message);
        let sequence = Sequence { number: message, ..batch };
        let request =
            LockRequest { batch: Some(batch.number), records: records.to_vec(), ..LockRequest::new(log, sequence) };
        let deadline = Instant::now() + self.cluster.options().timeout;
        let applied = AppliedRequest::new(&txns, &request, deadline).await;
        let mut is_ready = applied.as_ref().is_ok_and(AppliedRequest::is_complete);
        if is_ready && txns.replica.locks().mark(log).is_none_or(|stored| !Arc::ptr_eq(&stored, mark)) {
            let stored = store_mark(&txns, log, Some(Arc::clone(mark))).await;
            is_ready = stored.map(|position| term.early.marked_at = position).is_ok();
        }
        drop(applied);
        if !is_ready {
            term.log.deliveries.on_result(node, message, DeliveryResult::Failed);
        } else if !request.records.is_empty() {
            let queue = self.queue.clone();
            let is_delayed = request.has_few_records();
            let position = txns.replica.visible_lsn();
            self.in_flight.push(Box::pin(async move {
                let durable = await_release_durable(&txns, position, is_delayed, queue.as_ref()).await;
                Answer { node, message, response: durable.ok().map(|()| LockResponse::stored(batch.ballot)) }
            }));
        }
        is_ready
    }

    /// Describes the grants that `batch` has used.
    pub(super) fn unchecked_grants(&self, batch: EarlyBatch, overlay: &Overlay) -> UncheckedGrants {
        let mut hasher = GrantHasher::default();
        let mut keys = Vec::new();
        for (cell, key) in overlay.locked_keys() {
            let record = RecordView::decode(&key.record).unwrap_or_default();
            hasher.add(Some(key.ballot), key.floor, &record, overlay.time.own_ms());
            let cell = Blob(Arc::clone(cell));
            let replicas = Nodes::from(&batch.peers[..]);
            keys.push(AskedKey { cell, replicas, leader: None, promise: Some(key.ballot), limits: ReadLimits::NONE });
        }
        let position = self.position_of_grants(&batch.grants, overlay);
        UncheckedGrants { batch, keys: keys.into(), hash: hasher.finish(), position }
    }

    /// The WAL position of the mark, and of the records that were read. Those that the log keeps for this node need no fsync.
    fn position_of_grants(&self, grants: &OwnGrants, overlay: &Overlay) -> Lsn {
        let Some(term) = &self.state.term else { return Lsn(0) };
        let unsynced = std::mem::take(&mut grants.reads.lock().unsynced);
        if unsynced.is_empty() || Bug::GrantsUnsyncedRecord.is_planted() {
            return term.early.marked_at;
        }
        let kept = term.log.deliveries.held_records(self.cluster.me());
        let kept: HashMap<_, _, RandomState> = kept.map(|it| (it.cell, it.record)).collect();
        let is_kept = |cell: &[u8]| {
            let Some((kept, read)) = kept.get(cell).zip(overlay.key(cell)) else { return false };
            let [kept, read] = [*kept, &read.record].map(|record| RecordView::decode(record).unwrap_or_default());
            read.entries().all(|entry| kept.covers(entry))
        };
        let positions = unsynced.iter().filter(|(cell, _)| !is_kept(cell)).map(|(_, position)| *position);
        positions.fold(term.early.marked_at, Lsn::max)
    }

    /// Has the other replicas lock the keys of `batch`, and store its entry if they agree. Gives the batch up if none does.
    pub(super) async fn commit_early(
        &mut self,
        batch: &OpenBatch,
        unchecked: UncheckedGrants,
        section: Section,
        count: usize,
    ) -> BatchOutcome {
        let UncheckedGrants { batch: EarlyBatch { grants, peers, epoch }, keys, hash, position } = unchecked;
        let Sequence { ballot, number } = batch.sequence;
        let replica = &self.txns.replica;
        if replica.engine().durable() < position {
            replica.engine().expedite(position);
            if let Err(failure) = self.txns.io.await_durable(position, self.queue.as_ref()).await {
                return BatchOutcome::Failed(failure);
            }
        }
        let view = self.cluster.view();
        if view.topology.epoch() != epoch || replica.has_flushed_after(epoch) || !is_sound(&self.txns) {
            return self.repeat_batch();
        }
        let begun = grants.begun.min(replica.clock().hlc_now()).0;
        self.drop_replies();
        let me = self.cluster.me();
        let listed = Bug::EntryListsOnlyExecutor.is_planted().then(|| Nodes::from([me]));
        let mut delivery = self.address(section, listed);
        let Some(term) = &mut self.state.term else { return BatchOutcome::Aborted };
        let completions = std::mem::take(&mut *batch.completions.lock());
        let is_read = count == 0 && completions.is_empty();
        let old_history = term.log.history.clone();
        let old_completions = term.log.completions.sections().count();
        term.log.history.record(ballot, number);
        term.log.completions.add(completions);
        let image = term.log.encode(Some(&mut delivery));
        let entry = self.log().draft(ballot, &image);
        let incarnation = self.cluster.members().incarnation(me);
        let condition = Some(Condition { grants: hash, begun, incarnation, entry: entry.clone() });
        let round = LockRound { nodes: peers.into(), keys, condition, ..LockRound::default() };
        let (message, mut silent) = self.send(&view, Some(number), round);
        drop(view);
        silent.retain(|node| peers.contains(node));
        let agreed = self.await_agreement(batch.sequence, message, silent, entry.as_ref()).await;
        let agreed = agreed.filter(|nodes| entry.iter().all(|entry| self.log().confirm_early(entry, &image, nodes)));
        let Some(holder) = agreed.and_then(|nodes| nodes.first().copied()) else {
            if let Some(term) = &mut self.state.term {
                term.log.history = old_history;
                term.log.completions.truncate(old_completions);
            }
            return self.give_batch_up(is_read).await;
        };
        let delivery = self.address(delivery.section, Some(Nodes::from([me, holder])));
        self.end_early(entry.is_some(), delivery, count, is_read).await
    }

    async fn end_early(&mut self, is_logged: bool, delivery: Delivery, count: usize, is_read: bool) -> BatchOutcome {
        self.state.term.iter_mut().for_each(|term| term.early.back_off /= 2);
        if !is_logged {
            return self.write_batch(delivery, count, is_read).await;
        }
        ClusterStats::add(&self.cluster.stats().txn_early, 1);
        ClusterStats::add(&self.cluster.stats().writes, count as u64);
        self.deliver(delivery);
        BatchOutcome::Committed
    }

    /// Waits until one of the `silent` replicas has agreed, and two nodes store the `entry`, if there is one. Returns those nodes.
    async fn await_agreement(
        &mut self,
        batch: Sequence,
        message: u64,
        mut silent: BTreeSet<NodeNumber>,
        entry: Option<&EarlyEntry>,
    ) -> Option<Nodes> {
        let me = self.cluster.me();
        let mut end = Instant::now() + self.cluster.options().timeout;
        let mut agreed = Nodes::new();
        // Its answer also acknowledges the records that this node has merged.
        self.state.counter += 1;
        let own_message = self.state.counter;
        if let Some(entry) = entry
            && Bug::ExecutorStoresFirst.is_planted()
        {
            self.store_own_copy(batch.ballot, own_message, entry).await;
        }
        while agreed.len() < 1 + usize::from(entry.is_some()) {
            let is_awaited = |node: &NodeNumber| *node == me || !self.cluster.is_hung(*node);
            if !silent.iter().any(is_awaited) || Instant::now() >= end {
                return None;
            }
            let Some(answer) = self.next_event(end.min(Instant::now() + CHECK_INTERVAL)).await else { continue };
            let expected = if answer.node == me { own_message } else { message };
            if answer.message != expected || !silent.remove(&answer.node) {
                continue;
            }
            let Some(response) = answer.response else { continue };
            if answer.node != me && !response.counted_grants().is_some_and(|grants| grants.agrees) {
                // The other replica probably differs too, and the ordinary path need not wait for it.
                end = if agreed.is_empty() { end.min(Instant::now() + CHECK_INTERVAL) } else { end };
                continue;
            }
            agreed.push(answer.node);
            if let (Some(entry), 1) = (entry, agreed.len()) {
                end = Instant::now() + self.cluster.options().timeout;
                silent.insert(me);
                self.store_own_copy(batch.ballot, own_message, entry).await.then_some(())?;
            }
        }
        Some(agreed)
    }

    /// Appends `entry` to this node's WAL, and has `message` answered once that is durable. Returns `false` if this node refuses it.
    async fn store_own_copy(&mut self, ballot: Ballot, message: u64, entry: &EarlyEntry) -> bool {
        let txns = Arc::clone(&self.txns);
        let queue = self.queue.clone();
        let node = self.cluster.me();
        if !matches!(txns.log_access(self.executor.log, None).append(entry).await, Ok(true)) {
            return false;
        }
        let position = txns.replica.visible_lsn();
        txns.replica.engine().expedite(position);
        self.in_flight.push(Box::pin(async move {
            let is_stored = txns.io.await_durable(position, queue.as_ref()).await.is_ok() && is_sound(&txns);
            Answer { node, message, response: is_stored.then(|| LockResponse::stored(ballot)) }
        }));
        true
    }

    /// Writes the log without the batch, whose entry a replica may have stored unheard.
    async fn give_batch_up(&mut self, is_read: bool) -> BatchOutcome {
        if Bug::BatchGivenUpWithoutWrite.is_planted() || self.write_log(None).await.is_ok() {
            return self.repeat_batch();
        }
        self.end_term();
        if is_read { BatchOutcome::Aborted } else { BatchOutcome::Undecided }
    }

    fn repeat_batch(&mut self) -> BatchOutcome {
        ClusterStats::add(&self.cluster.stats().txn_given_up, 1);
        self.state.term.iter_mut().for_each(|term| term.early.record_failure());
        BatchOutcome::GivenUp
    }

    /// Removes the mark of an idle executor, so that a restart locks nothing.
    pub(super) async fn remove_mark(&mut self) {
        let locks = self.txns.replica.locks();
        let log = self.executor.log;
        let Some(applied) = locks.mark(log).and(locks.applied(log)) else { return };
        let _applied = applied.lock().await;
        if locks.has_unused_mark(log, |_| true) {
            drop(store_mark(&self.txns, log, None).await);
        }
    }
}
