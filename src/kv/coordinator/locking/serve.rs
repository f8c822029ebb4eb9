//! The replica's side of transactions: merges committed records, and releases and grants locks.
//!
//! Invariant: a key is unlocked only once the records of it in the same message are merged. Otherwise it stays locked, and its records are
//! not acknowledged, so that every later message has them too.
//! Invariant: the response is sent only once the records, the locks and everything that it shows are durable.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use annulus_base::types::{Epoch, Lsn, PartitionId};
use annulus_model::causality::{RecordView, Time};
use annulus_model::membership::ProtocolLevel;
use annulus_storage::Update;
use futures_util::future::join_all;
use tokio::sync::MutexGuard;
use tokio::time::{Instant, sleep, timeout};

use crate::coordinator::catch_up::fetch_committed;
use crate::coordinator::cell_loader::CellLoader;
use crate::coordinator::large_copy::{CopyPacer, pause_after_keys, yield_after_copy};
use crate::coordinator::locking::message::{Exceptions, KeyRecord, KeyRequest, LockRequest, TxnRequest};
use crate::coordinator::refusals::{refusal_for, refusal_message};
use crate::coordinator::{CommitQueue, FETCH_KEYS, SnapshotKind, StallTimer, Transactions, encode};
use crate::replica::{
    Acquired, Committed, Failure, LOOK_AHEAD, Mark, MergeResult, OmittedString, RecordOrigin, Sequence, Unmerged,
    UnmergedRecords, is_global_log, is_valid_key,
};
use crate::wire::{Blob, PeerMessage, RefusalReason, append, topic};

/// How long the next batch waits for the commands that waited for the last one.
const WAITERS_TIMEOUT: Duration = Duration::from_millis(10);
/// How often a replica tries to take over the partitions of a request.
const TAKEOVER_ATTEMPTS: usize = 3;
/// How long a response waits for the recovery of a partition's older log. That may need keys which this very request has
/// locked, so it goes on in the background.
const RECOVERY_WAIT: Duration = Duration::from_millis(100);
/// How long a small release waits for another fsync to make it durable. No client waits for that, and a reader of its keys starts one.
const RELEASE_DELAY: Duration = Duration::from_millis(5);

/// Whether all keys are well-formed, and the log may lock what it asks for.
fn is_valid(request: &LockRequest<'_>) -> bool {
    (request.databases.is_empty() || is_global_log(request.log))
        && request.records.iter().all(|it| is_valid_key(it.cell))
        && request.keys.iter().all(|key| is_valid_key(key.cell))
}

/// A lock request whose records are merged, and whose locks have replaced earlier ones. No other request of its log is applied meanwhile.
pub(super) struct AppliedRequest<'a> {
    /// The log's latest message.
    last: MutexGuard<'a, Option<Sequence>>,
    quarantined: BTreeSet<PartitionId>,
    unmerged: Unmerged,
    /// `None` if the request was outdated.
    acquired: Option<Acquired>,
}

impl<'a> AppliedRequest<'a> {
    pub(super) async fn new(
        txns: &'a Transactions,
        request: &LockRequest<'_>,
        deadline: Instant,
    ) -> Result<AppliedRequest<'a>, Failure> {
        let last = if is_valid(request) { txns.replica.locks().applied(request.log) } else { None };
        // The mutex is fair, so the requests of one executor are applied in the order of their arrival.
        let mut last = last.ok_or_else(|| Failure::Refused("invalid lock request".into()))?.lock().await;
        if Instant::now() >= deadline {
            return Err(Failure::Busy { waited_ms: 0 });
        }
        let quarantined = txns.quarantined_partitions(request);
        pause_after_keys(request.records.len()).await;
        let unmerged = txns.merge_committed(request).await?;
        let mut acquired = None;
        if *last < Some(request.sequence) {
            *last = Some(request.sequence);
            acquired = Some(txns.replace_locks(request, &unmerged).await?);
        }
        Ok(AppliedRequest { last, quarantined, unmerged, acquired })
    }

    /// Whether all its records count as merged, and all its keys are locked.
    pub(super) fn is_complete(&self) -> bool {
        let is_granted = self.acquired.as_ref().is_some_and(|it| it.cells.iter().all(|is_granted| *is_granted));
        is_granted && self.quarantined.is_empty() && self.unmerged.is_empty()
    }
}

/// Waits until `position` is durable. If the request `is_delayed`, another fsync gets the chance to do that.
pub(super) async fn await_release_durable(
    txns: &Transactions,
    position: Lsn,
    is_delayed: bool,
    queue: Option<&Arc<CommitQueue>>,
) -> Result<(), Failure> {
    if is_delayed && txns.replica.engine().durable() < position {
        sleep(RELEASE_DELAY).await;
    }
    txns.io.await_durable(position, queue).await
}

/// Repeats a `write` of the locks until the store admits it.
async fn store_until_admitted(
    txns: &Transactions,
    write: impl Fn() -> Result<Update, Failure>,
) -> Result<Lsn, Failure> {
    let mut stall_timer = StallTimer::default();
    loop {
        match write()? {
            Update::Done(position) => return Ok(position),
            Update::Cold | Update::Stalled => txns.io.await_admission(&mut stall_timer).await?,
        }
    }
}

/// Writes or removes the mark of `log`, and returns the WAL position.
pub(super) async fn store_mark(txns: &Transactions, log: PartitionId, mark: Option<Arc<Mark>>) -> Result<Lsn, Failure> {
    store_until_admitted(txns, || txns.replica.locks().store_mark(txns.replica.engine(), log, mark.clone())).await
}

impl Transactions {
    /// Answers a message of [`topic::TXN`] from a member.
    pub(in crate::coordinator) async fn serve_txn_request(
        &self,
        queue: &Arc<CommitQueue>,
        bytes: &[u8],
        epoch: Epoch,
        deadline: Instant,
    ) -> PeerMessage {
        let request = postcard::from_bytes::<TxnRequest<'_>>(bytes);
        if request.as_ref().ok().and_then(TxnRequest::led_log).is_some_and(|log| !self.may_lead_log(log)) {
            return refusal_message(RefusalReason::NotMember, "this node cannot lead the transaction log now");
        }
        let answer = match request {
            Ok(TxnRequest::Lock(request)) => self.apply_lock_request(&request, Some(queue), epoch, deadline).await,
            Ok(TxnRequest::Resolve { log, node, batch }) => {
                self.resend_state(log, node, batch, Some(queue));
                Ok(encode(&self.describe_batch(log, batch)))
            }
            Ok(TxnRequest::History(log, after)) => {
                self.log_history(log, after, Some(queue)).await.map(|history| encode(&history))
            }
            Ok(TxnRequest::Chunks(request)) => self.serve_chunks(request).await.map(|chunks| encode(&chunks)),
            Ok(TxnRequest::Flush(database, time)) => {
                Ok(encode(&self.execute_flush(database, Time(time), None, Some(queue)).await))
            }
            Ok(TxnRequest::NumberedFlush { database, time, header }) => match self.accept_attempt(&header) {
                Some(attempt) => {
                    Ok(encode(&self.execute_flush(database, Time(time), Some(attempt.id), Some(queue)).await))
                }
                None => return refusal_message(RefusalReason::Malformed, "invalid attempt header"),
            },
            Ok(TxnRequest::Snapshot) => Ok(encode(&Box::pin(self.take_snapshot(SnapshotKind::Backup)).await)),
            Ok(TxnRequest::StepSnapshot(kind)) => Ok(encode(&Box::pin(self.take_snapshot(kind)).await)),
            Ok(TxnRequest::OpenView(request)) => {
                Ok(encode(&self.open_locked_view(request, SnapshotKind::Backup, deadline).await))
            }
            Ok(TxnRequest::OpenStepView(request, kind)) => {
                Ok(encode(&self.open_locked_view(request, kind, deadline).await))
            }
            Ok(TxnRequest::Store(log, request)) => self.log_access(log, Some(queue)).serve(&request).await,
            Ok(TxnRequest::LookUp(log, id)) => {
                self.serve_lookup(log, id, Some(queue)).await.map(|lookup| encode(&lookup))
            }
            Ok(TxnRequest::Acknowledge(log, acknowledgement)) => {
                self.acknowledge(log, acknowledgement);
                Ok(Vec::new())
            }
            Ok(TxnRequest::Holder(query)) => Ok(encode(&self.local_holder(&query))),
            Ok(TxnRequest::Values(requests)) => self.read_values(&requests).await.map(|values| encode(&values)),
            Ok(TxnRequest::Prefetch(cells)) => self.prefetch_locally(&cells).await.map(|bytes| encode(&bytes)),
            Ok(TxnRequest::SourcePage(request)) => self.serve_source_page(request).await.map(|page| encode(&page)),
            Ok(TxnRequest::Stage(request)) => Ok(encode(&self.serve_stage(request, None).await)),
            Ok(TxnRequest::Pause { log, cell, length }) => {
                self.pause_key(log, cell, length);
                Ok(Vec::new())
            }
            Err(_) => return refusal_message(RefusalReason::Malformed, "invalid transaction message"),
        };
        match answer {
            Ok(bytes) => {
                yield_after_copy(bytes.len()).await;
                PeerMessage::cold_answer(topic::TXN, &bytes)
            }
            Err(failure) => {
                tracing::debug!(%failure, "cannot serve a request for a transaction");
                let text = failure.to_string();
                refusal_message(refusal_for(&failure, &text).reason, &text)
            }
        }
    }

    /// Applies a request of the executor, which may be this node's. Returns the encoded response.
    pub(super) async fn apply_lock_request(
        &self,
        request: &LockRequest<'_>,
        queue: Option<&Arc<CommitQueue>>,
        epoch: Epoch,
        deadline: Instant,
    ) -> Result<Vec<u8>, Failure> {
        let is_delayed =
            request.batch.is_none() && !self.replica.locks().has_databases(request.log) && request.has_few_records();
        let mut applied = AppliedRequest::new(self, request, deadline).await?;
        let mut agrees = false;
        if let Some(condition) = &request.condition {
            if applied.is_complete() {
                self.prepare_ballots(&request.keys, queue, deadline).await?;
                agrees = condition.apply(self, request, epoch).await?;
            }
            applied.acquired = None;
        }
        let AppliedRequest { last, quarantined, unmerged, acquired } = applied;
        let ballot = last.unwrap_or(request.sequence).ballot;
        drop(last);
        if !is_delayed && let Some(queue) = queue {
            self.replica.engine().expedite(self.replica.visible_lsn());
            queue.start_commit(self.replica.visible_lsn());
        }
        let mut response = Vec::new();
        let mut databases = None;
        let key_count = acquired.as_ref().map_or(0, |acquired| acquired.cells.len());
        // Whether it counts is known only at the end.
        append(&mut response, &(false, ballot, key_count));
        if let Some(acquired) = acquired {
            if self.replica.engine().check_space().is_err() {
                self.leader.report_store_failure();
            }
            self.prepare_ballots(&request.keys, queue, deadline).await?;
            self.read_locked_keys(request, &acquired.cells, &quarantined, &unmerged, &mut response).await;
            let is_current = quarantined.is_empty() && !unmerged.keys().any(|cell| request.databases.has_cell(cell));
            databases = (acquired.databases && is_current).then(|| self.replica.max_dot_time().0);
        }
        if key_count > 0 && self.replica.has_flushed_after(epoch) {
            return Err(Failure::Moved);
        }
        let disk_full = self.replica.engine().check_space().err().map(|error| error.to_string());
        await_release_durable(self, self.replica.visible_lsn(), is_delayed, queue).await?;
        append(&mut response, &(databases, disk_full, self.closed_until(&request.keys).0));
        if !self.quarantined_partitions(request).is_subset(&quarantined) {
            return Ok(response);
        }
        let is_executor = request.sequence.ballot.node() == self.cluster.me();
        if quarantined.is_empty() && unmerged.is_empty() {
            response[0] = u8::from(true);
            append(&mut response, &(None::<Exceptions>, agrees));
        } else if is_executor || self.cluster.level() >= ProtocolLevel::PARTIAL_GRANTS {
            let unmerged = unmerged.keys().map(|cell| Blob::from(&**cell)).collect();
            append(&mut response, &Some(Exceptions { quarantined, unmerged }));
        }
        Ok(response)
    }

    /// The latest time of a purge round that has begun for one of `keys`. Call it once they are locked: later rounds wait for that.
    pub(super) fn closed_until(&self, keys: &[KeyRequest<'_>]) -> Time {
        let gc = self.replica.gc();
        let partitions = keys.iter().map(|key| self.replica.partition_of_cell(key.cell));
        partitions.map(|partition| gc.closed_until(partition).max(gc.fence(partition))).max().unwrap_or_default()
    }

    /// The partitions in which `request` stores or locks something, and towards whose quorums this replica does not count.
    fn quarantined_partitions(&self, request: &LockRequest<'_>) -> BTreeSet<PartitionId> {
        if !self.cluster.may_be_quarantined() {
            return BTreeSet::new();
        }
        let cells = request.records.iter().map(|it| it.cell).chain(request.keys.iter().map(|key| key.cell));
        let mut partitions: BTreeSet<_> = match request.databases.is_empty() {
            true => cells.map(|cell| self.replica.partition_of_cell(cell)).collect(),
            false => (0..self.replica.layout().partitions()).map(PartitionId).collect(),
        };
        partitions.retain(|partition| !self.cluster.counts_for([*partition]));
        partitions
    }

    /// Returns the locked keys whose records the store has failed to merge.
    async fn merge_committed(&self, request: &LockRequest<'_>) -> Result<Unmerged, Failure> {
        let mut unmerged = Unmerged::new();
        let mut loader = CellLoader::new(&self.io, &self.cluster);
        let mut pacer = CopyPacer::default();
        // Only the log's own requests change its locks, and they are applied one at a time.
        let are_locked = self.replica.locks().are_locked_by(request.log, request.records.iter().map(|it| it.cell));
        for (index, &KeyRecord { cell, record: bytes }) in request.records.iter().enumerate() {
            if index.is_multiple_of(LOOK_AHEAD) {
                self.replica.prefetch_cells(request.records[index..].iter().map(|it| it.cell));
            }
            pacer.after_record(bytes.len() + OmittedString::bytes_in(bytes)).await;
            let record = RecordView::decode(bytes).map_err(|error| Failure::Refused(error.to_string().into()))?;
            let is_locked = are_locked[index];
            // A lock has kept tombstone collection away from the key, however old the record is.
            let origin = RecordOrigin {
                fence: Time::ZERO,
                latest: None,
                may_be_late: !is_locked,
                counts_for_quorum: true,
                bootstrap_source: None,
                commit: Some(Committed { is_locked }),
            };
            let upcoming = || request.records[index + 1..].iter().take(FETCH_KEYS).map(|it| it.cell.to_vec()).collect();
            // A later delta of an unmerged key only lacks its base, but syncs have to pass it on too.
            if let Some(earlier) = unmerged.get_mut(cell) {
                earlier.records.push(bytes.into());
            }
            match loader.merge(cell, &upcoming, &record, origin).await {
                Ok(MergeResult::Busy | MergeResult::Cold | MergeResult::TooFarAhead) => {
                    return Err(Failure::Busy { waited_ms: 0 });
                }
                Err(failure @ Failure::Storage(_)) if is_locked => {
                    let first = || UnmergedRecords { failure, records: vec![bytes.into()] };
                    unmerged.entry(cell.into()).or_insert_with(first);
                }
                Err(failure) if is_locked => return Err(failure),
                // A committed record passes any ballot, so the loader refuses it only for a missing base. If a salvage has
                // removed that or the staged chunks, only the other lock holder has the record.
                Ok(MergeResult::Deposed) if is_locked => {
                    self.replica.require_all_replicas(self.replica.partition_of_cell(cell));
                }
                // Unless the ballot is old, a replica without the lock is repaired like one that has missed any other write.
                Ok(MergeResult::Deposed) => fetch_committed(&self.cluster, cell, &record),
                // A lock holder rejects only what is superseded: a repeated record whose key has since been purged, or a delta
                // whose base a later write has replaced.
                Ok(MergeResult::Stored(_) | MergeResult::Fenced(_) | MergeResult::MissingBase) | Err(_) => {}
            }
        }
        Ok(unmerged)
    }

    /// Releases the locks of the log's earlier batches, except those of `unmerged` keys, adds those of `request`, and stores the result.
    async fn replace_locks(&self, request: &LockRequest<'_>, unmerged: &Unmerged) -> Result<Acquired, Failure> {
        let locks = self.replica.locks();
        let log = request.log;
        let batch = request.batch.map(|number| Sequence { number, ..request.sequence });
        let next = batch.unwrap_or(request.sequence);
        let staged = &self.replica.large_store().staged;
        staged.pass_on(log, next, unmerged);
        let released = locks.release(log, next, unmerged);
        if batch.is_some()
            && let Some(released) = released.as_ref()
        {
            drop(timeout(WAITERS_TIMEOUT, released.await_waiters()).await);
        }
        let cells = request.keys.iter().map(|key| key.cell);
        let acquired = locks.acquire(log, next, cells, request.databases);
        if !locks.is_stored(log) || released.is_some() {
            self.store_locks(log, request.sequence).await?;
        }
        staged.release(log, Some(next));
        if locks.has_unused_mark(log, |mark| mark.ballot < next.ballot) {
            store_mark(self, log, None).await?;
        }
        Ok(acquired)
    }

    /// Writes the locks of `log`, which `message` has set, to the WAL.
    pub(super) async fn store_locks(&self, log: PartitionId, message: Sequence) -> Result<(), Failure> {
        store_until_admitted(self, || self.replica.store_locks(log, message)).await.map(drop)
    }

    /// Promises the requested ballots, and takes over the partitions that this node is asked to lead.
    async fn prepare_ballots(
        &self,
        keys: &[KeyRequest<'_>],
        queue: Option<&Arc<CommitQueue>>,
        deadline: Instant,
    ) -> Result<(), Failure> {
        let cluster = &self.cluster;
        let partition_of = |key: &KeyRequest<'_>| self.replica.partition_of_cell(key.cell);
        let promises: Vec<_> = keys.iter().filter_map(|key| Some((partition_of(key), key.promise?))).collect();
        if !promises.is_empty() {
            self.leader.promise(promises).await?;
        }
        let unreadable = self.unreadable_collections();
        let is_led = |key: &&KeyRequest<'_>| key.is_leader && !unreadable.contains(key.cell);
        let mut led: Vec<PartitionId> = keys.iter().filter(is_led).map(partition_of).collect();
        for _ in 0..TAKEOVER_ATTEMPTS {
            led.retain(|partition| !self.leader.is_ready_leader(*partition));
            led.retain(|partition| {
                let view = cluster.view();
                let placement = view.placement(*partition);
                cluster.coordinates(placement) && cluster.may_be_leader(&view, placement, false)
            });
            if led.is_empty() || Instant::now() >= deadline {
                break;
            }
            led.sort_unstable();
            led.dedup();
            for partition in &led {
                if self.leader.ballot(*partition).is_none() {
                    Box::pin(self.leader.take_leadership(*partition)).await?;
                }
            }
            let Ok(coordinator) = self.coordinator() else { break };
            let owned = Arc::clone(&self.cluster);
            let partitions = led.clone();
            let queue = queue.cloned();
            let recovery = cluster.background().spawn(async move {
                let recover = |partitions| coordinator.recover(&owned, partitions, queue.as_ref());
                let Err(failure) = recover(partitions.clone()).await else { return };
                tracing::debug!(%failure, "cannot recover the previous leader's transaction log now");
                // One damaged log fails the read of all.
                if matches!(failure, Failure::Storage(_)) && partitions.len() > 1 {
                    join_all(partitions.into_iter().map(|partition| recover(vec![partition]))).await;
                }
            });
            if timeout(RECOVERY_WAIT, recovery).await.is_err() {
                break;
            }
        }
        Ok(())
    }
}
