//! Transactions on one key run on the partition's leader, under its local lock, as on a standalone node.
//!
//! ```text
//! read        read the key from a majority
//! run         lock the key, merge in that read, and run the commands
//! collect     before unlocking, copy the record if a majority may not have it yet
//! replicate   send it to the other replicas, until the consistency level is met
//! ```
//!
//! Invariant: a write of VSET or VDEL is never committed here. *Breaks otherwise:* its record has no ballot for replicas to
//! check, so a deposed leader commits what it has computed from an outdated value.
//!
//! Invariant: when the command is answered, everything that it read or wrote is stored on as many replicas as its level
//! requires.
//!
//! The choice of the leader ([`Coordinator::leader_candidates`]) and transactions on several keys are not handled here.

use std::slice;

use annulus_base::types::{Database, PartitionId};
use annulus_model::causality::{RecordView, Time};
use annulus_model::quorum::ConsistencyLevel;
use annulus_storage::{Access, Fetched};
use tokio::time::Instant;

use crate::coordinator::cluster::{Cluster, ClusterStats};
use crate::coordinator::replicated::read_set::{ReadSet, ReadSetKey};
use crate::coordinator::replicated::write_round::{DeposedWrite, LocalWrite, WriteRound};
use crate::coordinator::replicated::{DEPOSED_MESSAGE, is_at_most_a_majority};
use crate::coordinator::{Batch, Coordinator};
use crate::peer::CallContext;
use crate::replica::{Failure, GRACE_MS, KeySet, LockedKeys, Replica, Repropose, Retry};

const LOCK_TIMEOUT_MESSAGE: &str = "the keys could not be locked in time; the command was not executed";

/// The record of a key at the end of a transaction.
struct TxnRecord {
    key: (Database, Vec<u8>),
    fence: Time,
    record: Vec<u8>,
}

/// The state of a transaction when its locks are released.
enum TxnRunResult {
    /// The command aborted.
    Aborted,
    /// These elements have to be fetched first.
    MissingElements(Vec<Vec<u8>>),
    /// It only read.
    Read(Vec<TxnRecord>),
    /// It wrote its key.
    Written(Vec<TxnRecord>),
}

impl Coordinator {
    /// Calls `run` under the lock of `key`, and commits its writes if it returns `true`. Returns `false`, with nothing done, if the
    /// transaction has to lock the key on its replicas instead: the value is too large or has just expired, or VSET or VDEL has
    /// written.
    ///
    /// # Errors
    /// Why it was not carried out, or not on as many members as its level asks for. [`Failure::Retry`] or [`Failure::ReadTooLarge`]: nothing was done,
    /// and all has to begin again.
    pub async fn run_slot_txn(
        &self,
        batch: &mut Batch,
        key: &(Database, Vec<u8>),
        run: impl FnOnce(&mut LockedKeys<'_>, &mut Batch) -> bool,
    ) -> Result<bool, Failure> {
        let Some(cluster) = self.cluster() else { return Ok(false) };
        let (database, name) = key;
        let mut locks = KeySet::new(Access::Change);
        locks.add(*database, name);
        let partition = self.replica.partition_of(*database, name);
        let until = Instant::now() + cluster.options().timeout;
        let (read_set, result) = loop {
            let read_set = self.read_majority(cluster, batch, slice::from_ref(key)).await?;
            let _waiter = match self.lock_holders() {
                0 => None,
                _ => self.await_readable(&Replica::cell(*database, name), until).await?,
            };
            let Some(mut locked) = self.lock(&locks).await? else { return Ok(false) };
            match self.merge_read_set(&mut locked, batch, partition, &read_set) {
                // The placement or the ballot has changed, so the majority read is outdated, or a key is locked again.
                Err(Failure::Moved | Failure::Deposed | Failure::Locked) if Instant::now() < until => continue,
                Err(Failure::Retry(_) | Failure::ReadTooLarge) => {
                    break (read_set, TxnRunResult::MissingElements(locked.take_missing()));
                }
                joined => joined?,
            }
            if Instant::now() >= read_set.terms.deadline {
                return Err(Failure::TimedOut(LOCK_TIMEOUT_MESSAGE.into()));
            }
            let result = match run(&mut locked, batch) {
                _ if locked.has_missing_chunks() => TxnRunResult::MissingElements(locked.take_missing()),
                true if locked.has_token_write() || self.has_read_expiry(&mut locked, key)? => return Ok(false),
                true => self.commit_and_unlock(locked, batch, partition, &read_set)?,
                false => TxnRunResult::Aborted,
            };
            break (read_set, result);
        };
        self.finish_txn(cluster, batch, read_set, result).await.map(|()| true)
    }

    /// Whether the transaction may have found `key` expired, and has written nothing that makes this final.
    fn has_read_expiry(&self, locked: &mut LockedKeys<'_>, key: &(Database, Vec<u8>)) -> Result<bool, Failure> {
        let mut has_expired = false;
        if !locked.has_written() {
            let (cell, now_ms) = (Replica::cell(key.0, &key.1), self.replica.clock().txn_time().own_ms());
            // The version's own time says nothing here: the merge may just have reproposed it.
            self.replica.read_locked(locked, &cell, &mut |record| {
                let value = record.greatest().filter(|version| !version.is_delete_marker());
                has_expired =
                    value.is_some_and(|it| it.is_expired(now_ms) && !it.is_expired(now_ms.saturating_sub(GRACE_MS)));
            })?;
        }
        Ok(has_expired)
    }

    /// Fetches missing elements in addition to those already fetched.
    pub(super) async fn fetch_more(
        &self,
        fetched: &mut Vec<Fetched>,
        mut missing: Vec<Vec<u8>>,
    ) -> Result<(), Failure> {
        missing.extend(fetched.iter().map(|fetched| fetched.key().to_vec()));
        missing.sort_unstable();
        missing.dedup();
        *fetched = self.fetch_some(missing).await?;
        Ok(())
    }

    /// Merges the majority read into the local record.
    fn merge_read_set(
        &self,
        locked: &mut LockedKeys<'_>,
        batch: &mut Batch,
        partition: PartitionId,
        read_set: &ReadSet,
    ) -> Result<(), Failure> {
        if self.replica.has_moved(partition, read_set.terms.epoch) {
            return Err(Failure::Moved);
        }
        for ReadSetKey { database, key, leader_read, .. } in &read_set.keys {
            if let Some(leader_read) = leader_read {
                let cell = Replica::cell(*database, key);
                batch.raise_position(self.replica.merge_quorum_locked(locked, &cell, leader_read.leadership())?);
            }
        }
        Ok(())
    }

    /// Commits a transaction that has run on this replica, and releases its lock.
    fn commit_and_unlock(
        &self,
        mut locked: LockedKeys<'_>,
        batch: &mut Batch,
        partition: PartitionId,
        read_set: &ReadSet,
    ) -> Result<TxnRunResult, Failure> {
        let first = read_set.keys.first().and_then(|known| known.leader_read.as_ref());
        if first.is_some_and(|leader_read| !self.replica.leadership().is_leader(partition, leader_read.ballot)) {
            // Its later operations may have been refused because leadership was lost.
            return Err(Failure::Retry(Retry::Aborted));
        }
        let has_written = locked.has_written();
        let records = self.records_to_replicate(&mut locked, batch, read_set)?;
        batch.raise_position(locked.commit()?);
        Ok(if has_written { TxnRunResult::Written(records) } else { TxnRunResult::Read(records) })
    }

    /// Returns the records that a majority does not have yet, whether this command or an earlier one wrote them.
    fn records_to_replicate(
        &self,
        locked: &mut LockedKeys<'_>,
        batch: &mut Batch,
        read_set: &ReadSet,
    ) -> Result<Vec<TxnRecord>, Failure> {
        let mut records = Vec::new();
        for known in &read_set.keys {
            let fence = self.replica.gc().fence(self.replica.partition_of(known.database, &known.key));
            let mut record = Vec::new();
            let is_held = |found: &RecordView<'_>| {
                is_at_most_a_majority(read_set.level) && found.entries().all(|dot| known.majority_context.covers(dot))
            };
            let position = self.replica.encode_locked(
                locked,
                &Replica::cell(known.database, &known.key),
                &is_held,
                &mut record,
            )?;
            batch.raise_position(position);
            if !record.is_empty() {
                records.push(TxnRecord { key: (known.database, known.key.clone()), fence, record });
            }
        }
        Ok(records)
    }

    /// Replicates and commits after the locks are released.
    async fn finish_txn(
        &self,
        cluster: &Cluster,
        batch: &mut Batch,
        read_set: ReadSet,
        result: TxnRunResult,
    ) -> Result<(), Failure> {
        let ReadSet { terms, level, update_guard: _update_guard, .. } = read_set;
        let deposed = match result {
            TxnRunResult::Aborted => return Ok(()),
            TxnRunResult::MissingElements(missing) => {
                return self.fetch_more(&mut batch.fetched, missing).await.and(Err(Failure::Retry(Retry::Fetch)));
            }
            TxnRunResult::Read(records) => {
                let deposed = self.replicate_records(cluster, batch, terms, level, records).await?;
                if deposed.is_empty() {
                    return Ok(());
                }
                // The value that it read may never reach a majority.
                drop(self.repropose_deposed(cluster, deposed).await);
                return Err(Failure::Retry(Retry::Aborted));
            }
            TxnRunResult::Written(records) => self.replicate_records(cluster, batch, terms, level, records).await?,
        };
        self.repropose_deposed(cluster, deposed).await
    }

    /// Reproposes the writes that a greater ballot kept from a majority, unless they have been replaced.
    async fn repropose_deposed(&self, cluster: &Cluster, deposed: Vec<DeposedWrite>) -> Result<(), Failure> {
        let mut is_done = true;
        for DeposedWrite { key, source, level, .. } in deposed {
            is_done &= self.repropose_locally(cluster, vec![key], (Repropose::IfStill(source), level)).await.is_ok();
        }
        if is_done { Ok(()) } else { Err(Failure::TimedOut(DEPOSED_MESSAGE.into())) }
    }

    /// Sends `records` to the other replicas and waits until the level is met. Returns the writes that a greater ballot
    /// prevented.
    async fn replicate_records(
        &self,
        cluster: &Cluster,
        batch: &mut Batch,
        terms: CallContext,
        level: ConsistencyLevel,
        records: Vec<TxnRecord>,
    ) -> Result<Vec<DeposedWrite>, Failure> {
        if records.is_empty() {
            return Ok(Vec::new());
        }
        ClusterStats::add(&cluster.stats().writes, records.len() as u64);
        let view = cluster.view();
        let mut writes = WriteRound::new(cluster, CallContext { epoch: view.topology.epoch(), ..terms });
        for (index, TxnRecord { key: (database, ref key), fence, record }) in records.into_iter().enumerate() {
            let before = writes.records().len();
            writes.records().extend_from_slice(&record);
            let origin = self.replica.origin_of(&record, cluster.options().max_skew);
            let written = LocalWrite {
                index,
                cell: index,
                database,
                key,
                offset: before,
                level,
                fence,
                origin,
                has_queried: true,
            };
            writes.add(&written, || view.requirement(level, self.replica.partition_of(database, key)));
            if let Some(receipt) = batch.receipt() {
                writes.track_in_receipt(receipt, index);
            }
        }
        if let Some(commit) = batch.commit_queue() {
            commit.start_commit(batch.position());
        }
        let unfinished = writes.finish().await;
        unfinished.failed.into_iter().next().map_or(Ok(unfinished.deposed), |(_, failure)| Err(failure))
    }
}
