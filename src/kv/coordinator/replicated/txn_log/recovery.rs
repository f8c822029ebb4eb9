//! Transaction log recovery by a new leader before it runs updates, and the background sweep of logs that no command
//! touches.
//!
//! Invariant: the log that was found is rewritten under the new ballot before anything else, even if it has no entry.
//! *Breaks otherwise:* the next leader reads another majority and finds a different entry than the one completed, or
//! none.
//! Invariant: a whole recovery runs under one ballot, because between two ballots another leader may have written
//! further entries.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use annulus_base::types::{Database, Lsn, PartitionId};
use annulus_model::causality::{RecordView, Time, Version};
use annulus_model::quorum::ConsistencyLevel;
use annulus_storage::{Access, Fetched};
use futures_util::future::join_all;

use crate::coordinator::cluster::{Cluster, ClusterStats};
use crate::coordinator::large_transfer::TransferPermit;
use crate::coordinator::leader::{FlagGuard, LeaderRequest, OwnedKey, owned_key};
use crate::coordinator::locking::TxnLogWriter;
use crate::coordinator::replicated::read_set::{LeaderRead, ReadSet, ReadSetKey};
use crate::coordinator::replicated::txn_log::LeaderTerm;
use crate::coordinator::{Batch, CommitQueue, ConsistencyLevels, Coordinator};
use crate::replica::{Failure, KeySet, LeaderContext, LockedKeys, Retry, TxnHistory, TxnLogCell, TxnRecords};
use crate::thresholds::Threshold;

/// How long an entry stays in a log before members sweep it.
const SWEEP_AGE_MS: u64 = 1000;
/// Logs that are swept concurrently.
const SWEEP_CONCURRENCY: usize = 64;
/// Maximum number of element fetches for one key.
const MAX_FETCHES: usize = 256;

impl Coordinator {
    /// Recovers the transaction logs of `partitions` under this node's ballots. The caller must not hold a view.
    pub(in crate::coordinator) fn recover<'a>(
        &'a self,
        cluster: &'a Cluster,
        partitions: Vec<PartitionId>,
        queue: Option<&'a Arc<CommitQueue>>,
    ) -> Pin<Box<dyn Future<Output = Result<(), Failure>> + Send + 'a>> {
        Box::pin(async move {
            let keys: Vec<_> = partitions.iter().map(|partition| self.txn_log_key(*partition)).collect();
            let mut recoveries = Vec::with_capacity(partitions.len());
            for (partition, known) in partitions.into_iter().zip(self.read_for_recovery(cluster, &keys).await?.0) {
                let leader_read = known.leader_read.ok_or(Failure::Deposed)?;
                let writer = TxnLogWriter { io: &self.io, cluster, queue, partition, ballot: leader_read.ballot };
                recoveries.push(writer.begin_term(self, leader_read));
            }
            join_all(recoveries).await.into_iter().collect()
        })
    }

    /// Takes over partition `partition` if necessary and returns which of its entries are committed. Those of earlier ballots
    /// have been applied by then.
    pub(in crate::coordinator) async fn history(
        &self,
        cluster: &Cluster,
        partition: PartitionId,
    ) -> Result<TxnHistory, Failure> {
        if partition.0 >= self.replica.layout().partitions() {
            return Err(Failure::Moved);
        }
        let leader_read = self.read_as_leader(cluster, self.txn_log_key(partition)).await?;
        Ok(TxnLogCell::from_record(&leader_read.record.view())?.unwrap_or_default().history)
    }

    /// Asks the first leader candidate of `partition` to recover its transaction log and report which entries are committed.
    async fn request_history(&self, cluster: &Cluster, partition: PartitionId) -> Option<TxnHistory> {
        let first = *cluster.leader_candidates(cluster.view().placement(partition)).first()?;
        if first == cluster.me() {
            return self.history(cluster, partition).await.ok();
        }
        postcard::from_bytes(&self.roles().leader.call_member(first, &LeaderRequest::History(partition)).await?).ok()
    }

    /// Takes over the partition of `key` if necessary, and reads the key from a majority under this node's ballot.
    pub(in crate::coordinator) async fn read_as_leader(
        &self,
        cluster: &Cluster,
        key: OwnedKey,
    ) -> Result<LeaderRead, Failure> {
        let mut read_set = self.read_majority(cluster, &mut self.internal_batch(), &[key]).await?;
        read_set.keys.pop().and_then(|known| known.leader_read).ok_or(Failure::Deposed)
    }

    /// Sweeps logs with an old entry. Either the entry is applied and can be removed, or its leader has died and
    /// recovery must not wait for the next command.
    pub fn sweep_txn_logs(self: &Arc<Self>) {
        let Some(cluster) = self.cluster() else { return };
        if !self.replica.has_logged_txns() || self.roles().leader.txn_logs.is_sweeping.swap(true, Ordering::AcqRel) {
            return;
        }
        let coordinator = Arc::clone(self);
        let background = cluster.background();
        let cluster = Arc::clone(cluster);
        background.spawn(async move {
            let _guard = FlagGuard(&coordinator.roles().leader.txn_logs.is_sweeping);
            let replica = Arc::clone(&coordinator.replica);
            let time = Time::from_ms(replica.clock().now().own_ms().saturating_sub(SWEEP_AGE_MS));
            let partitions = coordinator.io.on_pool(move || Ok(replica.stale_txn_logs(time))).await.unwrap_or_default();
            for some in partitions.chunks(SWEEP_CONCURRENCY) {
                if !cluster.background().is_closed() {
                    join_all(some.iter().map(|partition| coordinator.sweep_txn_log(&cluster, *partition))).await;
                }
            }
        });
    }

    async fn sweep_txn_log(&self, cluster: &Cluster, partition: PartitionId) {
        let leader = &self.roles().leader;
        let Some(term) = leader.ballot(partition).and_then(|ballot| leader.txn_logs.term(partition, ballot)) else {
            return drop(self.request_history(cluster, partition).await);
        };
        let writer = TxnLogWriter { io: &self.io, cluster, queue: None, partition, ballot: term.ballot };
        if let Some(history) = &term.history
            && let Err(failure) = writer.write_log(history, &TxnRecords::default()).await
        {
            tracing::debug!(arc = partition.0, %failure, "cannot clear a transaction log now");
        }
    }

    fn txn_log_key(&self, partition: PartitionId) -> (Database, Vec<u8>) {
        (Database::TXN_LOGS, self.replica.txn_log().txn_log_key(partition).to_vec())
    }

    /// Reads `keys` from a majority without requiring recovered logs. Also returns the large collections fetched for
    /// them.
    async fn read_for_recovery(
        &self,
        cluster: &Cluster,
        keys: &[OwnedKey],
    ) -> Result<(Vec<ReadSetKey>, Vec<(OwnedKey, TransferPermit)>), Failure> {
        let mut batch = self.internal_batch();
        batch.is_recovery = true;
        let ReadSet { keys: known, collections, .. } = self.read_majority(cluster, &mut batch, keys).await?;
        // The local replica was counted towards the majority.
        self.io.await_durable(batch.position(), None).await?;
        Ok((known, collections))
    }

    fn internal_batch(&self) -> Batch {
        let mut batch = Batch::default();
        batch.clear(self.replica.clock().now());
        batch.set_levels(ConsistencyLevels { read: ConsistencyLevel::Quorum, write: ConsistencyLevel::Quorum });
        batch
    }
}

impl TxnLogWriter<'_> {
    /// Recovers the log that a majority read has `found`, unless another command already has.
    async fn begin_term(self, coordinator: &Coordinator, found: LeaderRead) -> Result<(), Failure> {
        let state = coordinator.roles().leader.txn_logs.partition(self.partition);
        let _guard = state.recovering.lock().await;
        if state.term.lock().as_ref().is_some_and(|term| term.ballot >= self.ballot) {
            return Ok(());
        }
        let history = match found.record.view().greatest() {
            None => None,
            Some(_) => Some(Box::pin(self.take_over(coordinator)).await?),
        };
        *state.term.lock() = Some(Arc::new(LeaderTerm { ballot: self.ballot, history }));
        Ok(())
    }

    async fn take_over(self, coordinator: &Coordinator) -> Result<TxnHistory, Failure> {
        // Reads again, because another command may have got halfway with a different majority.
        let key = [coordinator.txn_log_key(self.partition)];
        let (known, _) = coordinator.read_for_recovery(self.cluster, &key).await?;
        let record = self.leader_read(&known[0])?.record.view();
        let TxnLogCell { history, changes } = TxnLogCell::from_record(&record)?.unwrap_or_default();
        let is_own = |version: Version<'_>| version.derivation.is_some_and(|source| source.ballot == self.ballot);
        if !record.greatest().is_some_and(|version| is_own(version) && known[0].majority_context.covers(version.dot)) {
            self.write_log(&history, &changes).await?;
        }
        if !changes.is_empty() {
            self.complete(coordinator, &changes).await?;
            self.write_log(&history, &TxnRecords::default()).await?;
        }
        Ok(history)
    }

    /// Applies `changes` at their keys on a majority.
    async fn complete(self, coordinator: &Coordinator, changes: &TxnRecords) -> Result<(), Failure> {
        let replica = &self.io.replica;
        let keys: Vec<_> = changes.cells().filter_map(owned_key).collect();
        let (known, collections) = coordinator.read_for_recovery(self.cluster, &keys).await?;
        let mut written = TxnRecords::default();
        let mut position = Lsn(0);
        for (cell, known) in changes.cells().zip(&known) {
            let leader_read = self.leader_read(known)?;
            let records = changes.get(cell);
            let is_held = |record: RecordView<'_>| record.entries().all(|dot| known.majority_context.covers(dot));
            if records.iter().all(|record| RecordView::decode(record).is_ok_and(is_held)) {
                continue;
            }
            let roll = |locked: &mut LockedKeys<'_>, fetched: &[Fetched]| {
                replica.roll_forward(locked, cell, records, leader_read.leadership(), fetched)
            };
            let record;
            (record, position) =
                self.apply_locked(coordinator, &KeySet::from_cells(Access::Change, [cell]), roll).await?;
            written.push(cell.to_vec(), record);
            ClusterStats::add(&self.cluster.stats().txn_recovered, 1);
            if written.bytes() >= Threshold::FrameBytes.get() {
                self.replicate_recovered(coordinator, &std::mem::take(&mut written), position).await?;
            }
        }
        drop((known, collections));
        replica.signal_blocked(changes);
        self.replicate_recovered(coordinator, &written, position).await
    }

    /// Like [`TxnLogWriter::replicate`], but lets replicas that refuse a large collection fetch it first.
    async fn replicate_recovered(
        self,
        coordinator: &Coordinator,
        written: &TxnRecords,
        position: Lsn,
    ) -> Result<(), Failure> {
        let replicated = self.replicate(written.iter(), position).await;
        if !matches!(replicated, Err(Failure::Deposed)) {
            return replicated;
        }
        let keys: Vec<_> = written.cells().filter_map(owned_key).collect();
        for key in &keys {
            coordinator.update_followers(self.cluster, key, None).await;
        }
        self.replicate(written.iter(), position).await
    }

    /// Writes the transaction log to a majority.
    async fn write_log(self, history: &TxnHistory, changes: &TxnRecords) -> Result<(), Failure> {
        let cell = self.io.replica.txn_log().txn_log_cell(self.partition);
        let leader = LeaderContext::without_quorum(self.ballot);
        let (record, position) =
            self.store_log(&cell, leader, &Default::default(), &TxnLogCell::encode(history, changes)).await?;
        self.replicate([(&cell[..], &record[..])], position).await
    }

    /// Runs `stage` under the locks of `keys` and commits it, fetching any missing elements first.
    async fn apply_locked<T>(
        self,
        coordinator: &Coordinator,
        keys: &KeySet,
        stage: impl Fn(&mut LockedKeys<'_>, &[Fetched]) -> Result<T, Failure>,
    ) -> Result<(T, Lsn), Failure> {
        let mut fetched = Vec::new();
        for _ in 0..MAX_FETCHES {
            let missing = {
                let mut locked = coordinator.lock(keys).await?.ok_or(Failure::ReadTooLarge)?;
                match stage(&mut locked, &fetched) {
                    Err(Failure::Retry(_) | Failure::ReadTooLarge) if locked.has_missing_chunks() => {
                        locked.take_missing()
                    }
                    staged => return Ok((staged?, locked.commit()?)),
                }
            };
            let earlier = fetched.iter().map(|fetched| fetched.key().to_vec());
            let cells: std::collections::BTreeSet<_> = earlier.chain(missing).collect();
            fetched = self.io.fetch_some(cells.into_iter().collect()).await?;
        }
        Err(Failure::Retry(Retry::Fetch))
    }

    fn leader_read(self, known: &ReadSetKey) -> Result<&LeaderRead, Failure> {
        known.leader_read.as_ref().filter(|leader_read| leader_read.ballot == self.ballot).ok_or(Failure::Deposed)
    }
}
