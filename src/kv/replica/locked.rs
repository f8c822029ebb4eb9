//! Multi-key locking, for commands and transactions that take effect atomically.

use std::collections::BTreeMap;

use annulus_base::codec::MAX_VARINT_LEN;
use annulus_base::types::{Database, Lsn};
use annulus_model::causality::{RecordView, has_no_versions};
use annulus_storage::{Access, Begin, Fetched, MultiGet, Read, Transaction};
use smallvec::SmallVec;

use crate::replica::apply::{Applied, Scratch, Workspace, needs_chunks, operand_bytes};
use crate::replica::cell_op::{CellOp, applied, view};
use crate::replica::key::{HEAD_BYTES, append_key, encode_key, is_key_of, key_head};
use crate::replica::large::LargeError;
use crate::replica::large::delta::{DeltaChain, ElementChange};
use crate::replica::large::replicate::{ChunkSupply, key_state};
use crate::replica::leader::LeaderContext;
use crate::replica::operation::{Action, Existed, Fingerprint, Operation, Outcome};
use crate::replica::read::read_outcome;
use crate::replica::{Failure, Moment, Replica, Retry};

/// Maximum bytes of SSTable records that one group of commands may keep in memory.
pub const MAX_TXN_BYTES: usize = 64 << 20;

/// The keys that a group of commands may touch.
#[derive(Debug, Default)]
pub struct KeySet {
    access: Access,
    /// The engine keys, concatenated.
    bytes: Vec<u8>,
    /// The end offset of each key.
    ends: SmallVec<usize, 4>,
}

impl KeySet {
    /// Creates an empty set for the given kind of access.
    #[must_use]
    pub fn new(access: Access) -> KeySet {
        KeySet { access, bytes: Vec::new(), ends: SmallVec::new() }
    }

    /// Creates a read-only set of `keys`.
    pub(super) fn for_reading(keys: &[(Database, &[u8])]) -> KeySet {
        let bytes = Vec::with_capacity(keys.iter().map(|(_, key)| HEAD_BYTES + MAX_VARINT_LEN + key.len()).sum());
        let mut set = KeySet { access: Access::Look, bytes, ends: SmallVec::with_capacity(keys.len()) };
        keys.iter().for_each(|(database, key)| set.add(*database, key));
        set
    }

    /// Creates a set of engine keys.
    #[must_use]
    pub(crate) fn from_cells<'a>(access: Access, cells: impl IntoIterator<Item = &'a [u8]>) -> KeySet {
        let mut keys = KeySet::new(access);
        for cell in cells {
            keys.bytes.extend_from_slice(cell);
            keys.ends.push(keys.bytes.len());
        }
        keys
    }

    /// Replaces the contents with the keys of `operations`, in order.
    pub(crate) fn refill<'a>(
        &mut self,
        access: Access,
        operations: impl Iterator<Item = &'a Operation>,
        input: &[u8],
        arena: &[u8],
        scratch: &mut Scratch,
    ) {
        self.access = access;
        self.bytes.clear();
        self.ends.clear();
        for operation in operations {
            let key = operand_bytes(operation.key, input, arena);
            match scratch.next_prefetched_key(operation.database, key) {
                Some(made) => self.bytes.extend_from_slice(made),
                None => append_key(operation.database, key, &mut self.bytes),
            }
            self.ends.push(self.bytes.len());
        }
    }

    /// Returns the memory that the set retains, in bytes.
    #[must_use]
    pub(crate) fn capacity_bytes(&self) -> usize {
        self.bytes.capacity() + self.ends.capacity() * size_of::<usize>()
    }

    /// Adds a key of a database.
    pub fn add(&mut self, database: Database, key: &[u8]) {
        append_key(database, key, &mut self.bytes);
        self.ends.push(self.bytes.len());
    }

    pub(super) fn keys(&self) -> impl Iterator<Item = &[u8]> {
        let mut start = 0;
        self.ends.iter().map(move |end| self.bytes.get(std::mem::replace(&mut start, *end)..*end).unwrap_or(&[]))
    }
}

/// A set of locked keys. Changes take effect atomically at [`LockedKeys::commit`], or not at all.
pub struct LockedKeys<'a> {
    pub(super) transaction: Transaction<'a>,
    /// Chunks that must be fetched from disk. The operations that needed them did nothing.
    pub(super) missing: Vec<Vec<u8>>,
    /// Changes to large collections that must be replicated, by engine key.
    delta_chains: BTreeMap<Vec<u8>, DeltaChain>,
}

/// The result of locking a set of keys.
#[expect(clippy::large_enum_variant, reason = "boxing would allocate for every multi-key command")]
pub(crate) enum LockResult<'a> {
    /// All keys are locked and warm.
    Ready(LockedKeys<'a>),
    /// These keys, in ascending order, must be fetched from disk first. Nothing is locked.
    Cold(Vec<Vec<u8>>),
    /// Backpressure: there is no room in memory. Nothing is locked.
    Busy,
    /// The records exceed the size limit. Nothing is locked.
    TooLarge,
}

/// A key as `WATCH` saw it.
#[derive(Clone, Copy, Debug)]
pub struct WatchedKey<'a> {
    /// Its database.
    pub database: Database,
    /// The key.
    pub key: &'a [u8],
    /// The record's fingerprint at the time of `WATCH`.
    pub fingerprint: Fingerprint,
}

/// Whether a watched key has changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WatchState {
    /// The key is unchanged.
    Unchanged,
    /// The key has changed. The LSN must be durable before this is reported.
    Changed(Lsn),
}

impl<'a> LockedKeys<'a> {
    fn new(transaction: Transaction<'a>) -> LockedKeys<'a> {
        LockedKeys { transaction, missing: Vec::new(), delta_chains: BTreeMap::new() }
    }

    /// Whether an operation needed chunks that are not in memory. The whole transaction must then be retried.
    #[must_use]
    pub fn has_missing_chunks(&self) -> bool {
        !self.missing.is_empty()
    }

    /// Takes the keys of the chunks that must be fetched.
    #[must_use]
    pub(crate) fn take_missing(&mut self) -> Vec<Vec<u8>> {
        std::mem::take(&mut self.missing)
    }

    /// Appends all changes as one WAL frame and releases the locks. Returns the LSN that must be durable before the
    /// reply.
    ///
    /// # Errors
    /// Returns storage errors, in which case nothing was written.
    #[inline]
    pub fn commit(self) -> Result<Lsn, Failure> {
        Ok(self.transaction.commit()?)
    }
}

impl Replica {
    /// Starts a point-in-time read of `keys`.
    #[must_use]
    pub(crate) fn multi_get<'a>(&'a self, keys: &'a KeySet) -> MultiGet<'a> {
        self.engine.multi_get(keys.keys())
    }

    /// Like [`Replica::apply`], for a read-only operation on the key at `index` of a multi-get. Any other operation is
    /// reported as cold.
    pub(crate) fn apply_multi_get(
        &self,
        multi_get: &MultiGet<'_>,
        index: usize,
        operation: &Operation,
        work: Workspace<'_>,
    ) -> Applied {
        let flushed = self.flush_time(operation.database);
        let fetched = work.fetched;
        let now = self.clock.expiry_time(work.now);
        let mut work = Some(Workspace { now, ..work });
        let mut outcome = Ok(None);
        let read = multi_get.read(index, fetched, &mut |bytes| {
            if let Some(work) = work.take() {
                let answered = |record| read_outcome(operation, &record, flushed, work).transpose();
                outcome = view(bytes, flushed).and_then(answered);
            }
        });
        match read {
            // A multi-get cannot access chunks.
            Ok(Read::Done(_)) if matches!(outcome, Err(Failure::Retry(Retry::Large))) => Applied::Cold,
            Ok(Read::Done(position)) => outcome.transpose().map_or(Applied::Cold, |outcome| applied(outcome, position)),
            Ok(Read::Cold) => Applied::Cold,
            Err(error) => Applied::Failed { failure: error.into(), position: Lsn(0) },
        }
    }

    /// Locks `keys` if all of them are warm.
    ///
    /// # Errors
    /// Returns storage errors.
    pub(crate) fn lock<'a>(&'a self, keys: &'a KeySet, fetched: &[Fetched]) -> Result<LockResult<'a>, Failure> {
        if self.is_locked_exclusively() && keys.keys().any(|key| self.is_expiry_undecided(key, fetched)) {
            return Ok(LockResult::Busy);
        }
        let mut refs: SmallVec<&[u8], 4> = keys.keys().collect();
        Ok(match self.engine.begin(&refs, fetched, (keys.access, MAX_TXN_BYTES))? {
            Begin::Ready(transaction) => LockResult::Ready(LockedKeys::new(transaction)),
            Begin::Cold => {
                refs.sort_unstable();
                refs.dedup();
                LockResult::Cold(refs.into_iter().map(<[u8]>::to_vec).collect())
            }
            Begin::Stalled => LockResult::Busy,
            Begin::Large => LockResult::TooLarge,
        })
    }

    /// Applies an operation to locked keys. Any other key is reported as cold.
    pub(crate) fn apply_locked(
        &self,
        locked: &mut LockedKeys<'_>,
        operation: &Operation,
        work: Workspace<'_>,
    ) -> Applied {
        let transaction = &mut locked.transaction;
        let Workspace { input, arena, scratch, fetched, now, replication, .. } = work;
        let leader = None;
        let key = operand_bytes(operation.key, input, arena);
        // Usually this is the next locked key, which need not be encoded again.
        let next = transaction.next_key().filter(|next| is_key_of(next, operation.database, key));
        // A delete that finds nothing needs no update, unless the change feed traces it.
        if matches!(operation.action, Action::Delete)
            && next.is_some()
            && replication.is_none()
            && !self.changes.is_active()
            && let Some(position) = transaction.skip_if(|record| record.is_none_or(has_no_versions))
        {
            return Applied::Done { outcome: Outcome::Deleted(Existed::No), position };
        }
        let work = Workspace { input, arena: &mut *arena, scratch: &mut *scratch, fetched, now, replication, leader };
        let applied = match next {
            Some(next) => self.apply_at_key(&mut *transaction, next, operation, work),
            None => self.apply_to_cells(transaction, operation, work),
        };
        if !needs_chunks(&applied) {
            return applied;
        }
        let mut key = Vec::new();
        encode_key(operation.database, operand_bytes(operation.key, input, arena), &mut key);
        let work = Workspace { input, arena, scratch: &mut *scratch, fetched, now, replication: None, leader };
        let applied = self.large().apply_large_locked(transaction, &key, operation, work);
        if matches!(applied, Applied::Cold) {
            let mut missing = scratch.take_missing();
            // Storing a large value reaches this point even if its key is not locked, and a fetch would not lock it.
            if locked.transaction.read(&key, &mut |_| {}).is_some() {
                locked.missing.append(&mut missing);
            }
        }
        applied
    }

    /// Merges the quorum's record of a locked cell into the local one.
    /// Returns the LSN that must be durable before the reply.
    ///
    /// # Errors
    /// Fails like an update does, if the quorum must be read again or another leader has taken over.
    pub(crate) fn merge_quorum_locked(
        &self,
        locked: &mut LockedKeys<'_>,
        cell: &[u8],
        leader: LeaderContext<'_>,
    ) -> Result<Lsn, Failure> {
        let mut missing = Vec::new();
        let before = key_state(&mut locked.transaction, cell);
        let now = self.clock.now();
        let joined = self.large().merge_quorum_large(
            &mut locked.transaction,
            cell,
            leader,
            None,
            ChunkSupply { fetched: &[], missing: &mut missing },
            now,
        );
        let after = key_state(&mut locked.transaction, cell);
        if after != before {
            locked.delta_chains.entry(cell.to_vec()).or_default().extend(&before, &after, ElementChange::Nothing);
        }
        match joined.map_err(LargeError::into_failure)? {
            Applied::Done { position, .. } => Ok(position),
            Applied::Failed { failure, .. } => Err(failure),
            Applied::Cold | Applied::Busy => Err(Failure::Moved),
        }
    }

    /// Calls `visit` with the current record of a locked cell, without flushed versions. Returns the LSN that must be
    /// durable before the record is exposed.
    ///
    /// # Errors
    /// Fails if the record cannot be decoded.
    pub(crate) fn read_locked(
        &self,
        locked: &mut LockedKeys<'_>,
        cell: &[u8],
        visit: &mut dyn FnMut(&RecordView<'_>),
    ) -> Result<Lsn, Failure> {
        let (_, database) = key_head(cell).unwrap_or_default();
        let flushed = self.flush_time(database);
        let mut result = Ok(());
        let position = locked.transaction.read(cell, &mut |bytes| {
            result = view(bytes, flushed).map(|record| visit(&record));
        });
        result.map(|()| position.unwrap_or_default())
    }

    /// Appends the current record of a locked cell to `out` for replication.
    /// Returns the LSN that must be durable before the record is sent.
    ///
    /// # Errors
    /// Fails if the record cannot be decoded.
    pub(crate) fn encode_locked(
        &self,
        locked: &mut LockedKeys<'_>,
        cell: &[u8],
        out: &mut Vec<u8>,
    ) -> Result<Lsn, Failure> {
        let chain = locked.delta_chains.get(cell).cloned();
        self.read_locked(locked, cell, &mut |record| {
            self.large_store.put_logged(cell, record, chain.as_ref(), out);
        })
    }

    /// Checks whether a watched key has changed. A value that has expired since counts as changed, as in Redis 7. One
    /// that had already expired and has now been removed does not.
    pub fn check_watched(&self, locked: &mut LockedKeys<'_>, watched: WatchedKey<'_>, now: Moment) -> WatchState {
        let mut key = Vec::new();
        encode_key(watched.database, watched.key, &mut key);
        // An unreadable record counts as changed.
        let Some((found, position)) = self.fingerprint_locked(locked, &key, now) else {
            return WatchState::Changed(Lsn(0));
        };
        if found.has_changed_since(watched.fingerprint) { WatchState::Changed(position) } else { WatchState::Unchanged }
    }

    fn fingerprint_locked(&self, locked: &mut LockedKeys<'_>, cell: &[u8], now: Moment) -> Option<(Fingerprint, Lsn)> {
        match CellOp::new(self, &mut locked.transaction, cell, now).fingerprint() {
            Ok(Applied::Done { outcome: Outcome::Fingerprint(found), position }) => Some((found, position)),
            _ => None,
        }
    }
}
