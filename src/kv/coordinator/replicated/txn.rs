//! Slot transactions run on the partition's leader, under its local locks, as on a standalone node. They have one key,
//! or during a rolling upgrade several keys of one slot.
//!
//! ```text
//! read        read all keys from a majority
//! run         lock the keys, merge in that read and the pending transactions, and run the command
//! collect     before unlocking, copy the records that a majority may not have yet
//! replicate   send those to the other replicas, until the consistency level is met
//! ```
//!
//! A command that has several keys and writes, or that has read from a pending transaction, does not write its keys
//! directly but commits through the transaction log. A single written key is enough to require this: the write must not
//! surface much later, when the values that it was computed from have changed.
//!
//! Invariant: when the command is answered, everything that it read or wrote is stored on as many replicas as its level
//! requires.
//!
//! The choice of the leader ([`Coordinator::leader_candidates`]) and commands across slots are not handled here.

use std::collections::BTreeSet;
use std::sync::Arc;

use annulus_base::types::{Database, PartitionId};
use annulus_model::causality::{RecordView, Time};
use annulus_model::quorum::ConsistencyLevel;
use annulus_storage::{Access, Fetched};
use tokio::time::Instant;

use crate::coordinator::cluster::{Cluster, ClusterStats};
use crate::coordinator::replicated::read_set::{ReadSet, ReadSetKey};
use crate::coordinator::replicated::write_round::{DeposedWrite, LocalWrite, WriteRound};
use crate::coordinator::replicated::{DEPOSED_MESSAGE, is_at_most_a_majority};
use crate::coordinator::request::cell_operations;
use crate::coordinator::{Batch, Coordinator};
use crate::peer::CallContext;
use crate::replica::{
    Failure, KeyBaseline, KeySet, LockedKeys, Replica, Repropose, Retry, TxnEntry, TxnOutcome, TxnWrites,
};

const LOCK_TIMEOUT_MESSAGE: &str = "the keys could not be locked in time; the command was not executed";
const UNDECIDED_MESSAGE: &str =
    "too few replicas of the keys answered in time; the command may still take effect, entirely or not at all";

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
    /// These large collections have to be reproposed first.
    Stale(Vec<(Database, Vec<u8>)>),
    /// It only read.
    Read(Vec<TxnRecord>),
    /// It wrote its keys directly.
    Written(Vec<TxnRecord>),
    /// It was added to the pending transactions.
    Pending(Arc<TxnEntry>, Vec<TxnRecord>),
}

impl Coordinator {
    /// Has `run` carry out the next operations of the batch, and those that they lead to, under the locks of their keys and of
    /// `keys`, all of which are of one slot; if it answers `false`, nothing of that takes effect. `false` if more would have to be
    /// held than there is room for; then nothing was done.
    ///
    /// # Errors
    /// Why it was not carried out, or not on as many members as its level asks for. [`Failure::Retry`] or [`Failure::ReadTooLarge`]: nothing was done,
    /// and all has to begin again.
    pub async fn run_slot_txn(
        &self,
        batch: &mut Batch,
        input: &[u8],
        keys: &[(Database, Vec<u8>)],
        run: impl FnOnce(&mut LockedKeys<'_>, &mut Batch) -> bool,
    ) -> Result<bool, Failure> {
        let Some(cluster) = self.cluster() else { return Ok(false) };
        let planned = cell_operations(&batch.requests[batch.done()..]);
        let planned = planned.map(|operation| (operation.database, batch.operand(operation.key, input)));
        let named = distinct(keys.iter().map(|(database, key)| (*database, &**key)).chain(planned));
        let mut locks = KeySet::new(Access::Change);
        named.iter().for_each(|(database, key)| locks.add(*database, key));
        let partition =
            named.first().map(|(database, key)| self.replica.partition_of(*database, key)).unwrap_or_default();
        let until = Instant::now() + cluster.options().timeout;
        let (read_set, result) = loop {
            let read_set = self.read_majority(cluster, batch, &named).await?;
            self.await_admission(cluster, partition, read_set.terms.deadline).await;
            let mut waiter = None;
            for (database, key) in named.iter().filter(|_| self.lock_holders() > 0) {
                waiter = self.await_readable(&Replica::cell(*database, key), until).await?.or(waiter);
            }
            let Some(mut locked) = self.lock(&locks).await? else { return Ok(false) };
            let bases = match self.merge_read_set(&mut locked, batch, (partition, &read_set)) {
                // The placement or the ballot has changed, so the majority read is outdated, or a key is locked again.
                Err(Failure::Moved | Failure::Deposed | Failure::Locked) if Instant::now() < until => continue,
                Err(Failure::Retry(_) | Failure::ReadTooLarge) => {
                    break (read_set, TxnRunResult::MissingElements(locked.take_missing()));
                }
                joined => joined?,
            };
            if Instant::now() >= read_set.terms.deadline {
                return Err(Failure::TimedOut(LOCK_TIMEOUT_MESSAGE.into()));
            }
            let result = match run(&mut locked, batch) {
                _ if locked.has_missing_chunks() => TxnRunResult::MissingElements(locked.take_missing()),
                true => self.commit_and_unlock(cluster, (locked, bases), batch, (partition, &read_set))?,
                false => TxnRunResult::Aborted,
            };
            break (read_set, result);
        };
        self.finish_txn(cluster, batch, read_set, result).await.map(|()| true)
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

    /// Merges the pending transactions and the majority read into the local records. Returns the state of each key read
    /// under a ballot, from before the majority read was merged.
    fn merge_read_set(
        &self,
        locked: &mut LockedKeys<'_>,
        batch: &mut Batch,
        (partition, read_set): (PartitionId, &ReadSet),
    ) -> Result<Vec<KeyBaseline>, Failure> {
        if self.replica.has_moved(partition, read_set.terms.epoch) {
            return Err(Failure::Moved);
        }
        let mut bases = Vec::with_capacity(read_set.keys.len());
        for ReadSetKey { database, key, leader_read, .. } in &read_set.keys {
            if let Some(leader_read) = leader_read {
                let cell = Replica::cell(*database, key);
                bases.push(self.replica.stage_pending(locked, (partition, &cell), &batch.fetched)?);
                batch.raise_position(self.replica.merge_quorum_locked(locked, &cell, leader_read.leadership())?);
            }
        }
        Ok(bases)
    }

    /// Commits a command that has run, directly or as a pending transaction, and releases its locks.
    fn commit_and_unlock(
        &self,
        cluster: &Cluster,
        (mut locked, bases): (LockedKeys<'_>, Vec<KeyBaseline>),
        batch: &mut Batch,
        (partition, read_set): (PartitionId, &ReadSet),
    ) -> Result<TxnRunResult, Failure> {
        let first = read_set.keys.first().and_then(|known| known.leader_read.as_ref());
        if first.is_some_and(|leader_read| !self.replica.leadership().is_leader(partition, leader_read.ballot)) {
            // Its later operations may have been refused because leadership was lost.
            return Err(Failure::Retry(Retry::Aborted));
        }
        let has_written = locked.has_written();
        // A record written by VSET or VDEL may have no ballot for replicas to check; the transaction log always has
        // one.
        let has_no_ballot = locked.has_token_write() && !bases.is_empty();
        let needs_txn_log = has_written && (bases.len() > 1 || has_no_ballot) && cluster.has_txn_logs();
        if !needs_txn_log && !bases.iter().any(|base| base.has_pending) {
            let records = self.records_to_replicate(&mut locked, batch, read_set)?;
            batch.raise_position(locked.commit()?);
            return Ok(if has_written { TxnRunResult::Written(records) } else { TxnRunResult::Read(records) });
        }
        if bases.len() < read_set.keys.len() {
            // Ballots were enabled while the keys were being read.
            return Err(Failure::Retry(Retry::Aborted));
        }
        let (mut made, mut stale) = (TxnWrites::default(), Vec::new());
        for (ReadSetKey { database, key, majority_context: held, .. }, base) in read_set.keys.iter().zip(bases) {
            let cell = Replica::cell(*database, key);
            match self.replica.collect_txn_record(&mut locked, (cell, base, held), &batch.fetched, &mut made) {
                Ok(true) => {}
                Ok(false) => stale.push((*database, key.clone())),
                Err(Failure::Retry(_) | Failure::ReadTooLarge) => {
                    return Ok(TxnRunResult::MissingElements(locked.take_missing()));
                }
                Err(failure) => return Err(failure),
            }
        }
        if !stale.is_empty() {
            return Ok(TxnRunResult::Stale(stale));
        }
        // A log entry goes to a majority for all its commands. A command that needs more replicas, or a receipt, also
        // sends its own records.
        let wants_more = !is_at_most_a_majority(read_set.level) || batch.receipt().is_some();
        let records = if wants_more { self.records_to_replicate(&mut locked, batch, read_set)? } else { Vec::new() };
        ClusterStats::add(&cluster.stats().txn_logged, 1);
        match self.replica.defer_txn(locked, partition, made) {
            Err(Failure::Deposed) => Err(Failure::Retry(Retry::Aborted)),
            entry => Ok(TxnRunResult::Pending(entry?, records)),
        }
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
        let ReadSet { keys, view, terms, level, update_guard: _update_guard, .. } = read_set;
        // The next leader waits for old views only if ballots are not in use. Otherwise the view is dropped, because
        // this node may have to ask that leader.
        let _view = Some(view).filter(|_| !cluster.has_ballots());
        let deposed = match result {
            TxnRunResult::Aborted => return Ok(()),
            TxnRunResult::MissingElements(missing) => {
                return self.fetch_more(&mut batch.fetched, missing).await.and(Err(Failure::Retry(Retry::Fetch)));
            }
            TxnRunResult::Stale(keys) => {
                return match self
                    .repropose_locally(cluster, keys, (Repropose::ForTxnLog, ConsistencyLevel::Quorum))
                    .await
                {
                    // The retry gets the same error before anything has run.
                    Ok(()) | Err(Failure::Unavailable(_) | Failure::NotFirst | Failure::Deposed | Failure::Moved) => {
                        Err(Failure::Retry(Retry::Aborted))
                    }
                    failed => failed,
                };
            }
            TxnRunResult::Read(records) => {
                let deposed = self.replicate_records(cluster, batch, (terms, level), records).await?;
                if deposed.is_empty() {
                    return Ok(());
                }
                // The values that it read from different keys may no longer be consistent.
                drop(self.repropose_deposed(cluster, deposed).await);
                return Err(Failure::Retry(Retry::Aborted));
            }
            TxnRunResult::Written(records) => {
                match self.replicate_records(cluster, batch, (terms, level), records).await? {
                    deposed if deposed.is_empty() || keys.len() == 1 => deposed,
                    _ => return Err(Failure::TimedOut(DEPOSED_MESSAGE.into())),
                }
            }
            TxnRunResult::Pending(entry, records) => {
                match self.commit_entry(cluster, (&entry, terms.deadline), batch.commit_queue()).await {
                    TxnOutcome::Committed => {}
                    TxnOutcome::Aborted if Instant::now() < terms.deadline => {
                        return Err(Failure::Retry(Retry::Aborted));
                    }
                    TxnOutcome::Aborted => return Err(Failure::TimedOut(LOCK_TIMEOUT_MESSAGE.into())),
                    TxnOutcome::Unknown => return Err(Failure::TimedOut(UNDECIDED_MESSAGE.into())),
                }
                return self.replicate_committed(cluster, batch, (terms, level), records).await;
            }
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

    /// Replicates records that a majority has already stored or replaced.
    async fn replicate_committed(
        &self,
        cluster: &Cluster,
        batch: &mut Batch,
        (terms, level): (CallContext, ConsistencyLevel),
        records: Vec<TxnRecord>,
    ) -> Result<(), Failure> {
        let replicated = self.replicate_records(cluster, batch, (terms, level), records).await;
        if is_at_most_a_majority(level) {
            return Ok(());
        }
        let keys = replicated?.into_iter().map(|deposed| deposed.key).collect();
        let reproposed = self.repropose_locally(cluster, keys, (Repropose::Always, level)).await;
        reproposed.map_err(|_| Failure::TimedOut(DEPOSED_MESSAGE.into()))
    }

    /// Sends `records` to the other replicas and waits until the level is met. Returns the writes that a greater ballot
    /// prevented.
    async fn replicate_records(
        &self,
        cluster: &Cluster,
        batch: &mut Batch,
        (terms, level): (CallContext, ConsistencyLevel),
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

/// Returns each key once, in order of first appearance.
fn distinct<'a>(named: impl Iterator<Item = (Database, &'a [u8])>) -> Vec<(Database, Vec<u8>)> {
    let mut known = BTreeSet::new();
    named.filter(|key| known.insert(*key)).map(|(database, key)| (database, key.to_vec())).collect()
}
