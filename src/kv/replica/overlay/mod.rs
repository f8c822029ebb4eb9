//! The overlay: an executor's private copy of the keys that a batch has locked on their replicas. Transactions run on it
//! one after the other, and their records reach the replicas only after the commit.
//!
//! It has three layers, of which the first that has a cell answers:
//!
//! | layer | contents |
//! | --- | --- |
//! | attempt | the writes of the running transaction |
//! | speculative | the writes of earlier attempts that used keys which are not locked yet |
//! | batch | the locked keys, with the writes of the finished transactions |
//!
//! The records of the attempt and of the batch are in one table of keys (`table.rs`).
//!
//! An attempt that uses an unlocked key goes on with a guess: the local copy, or nothing. It is then *speculative*, as is
//! every attempt that reads its writes. Speculative attempts only find out which keys to lock, and are run again. Fifty
//! scripts that each take a new job id from a counter thus find their fifty keys in one round.
//!
//! Invariant: results are computed versions under the ballot of each key's leader, as if that leader had computed them.

mod builds;
mod cells;
mod fetch;
mod listing;
mod micros;
mod table;
mod unit;
mod values;

pub(crate) use builds::{BuiltVersion, ChunkSetKey, SourceRequest};
pub(crate) use cells::{ChunkRequest, large_versions_hash};
pub(crate) use fetch::{ChunkFetch, ChunkFetches};
pub(crate) use listing::{KeyListing, MissingListing};
pub(crate) use micros::FirstMicro;
pub(crate) use values::ValueFetches;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use annulus_base::types::{Database, Lsn, NodeNumber};
use annulus_model::causality::{Ballot, RecordView, Time, has_kinds};
use smallvec::SmallVec;
use tokio_util::sync::CancellationToken;

use crate::grace::GRACE_MS;
use crate::planted::Bug;
use crate::replica::apply::{Applied, Workspace, needs_chunks, operand_bytes};
use crate::replica::cell_op::{CellOp, raw_view};
use crate::replica::expiry::fields::has_unconfirmed_field;
use crate::replica::key::key_head;
use crate::replica::large::LargeError;
use crate::replica::large::delta::{DeltaChain, ElementChange, put_replicated, put_written};
use crate::replica::large::omitted::OmittedString;
use crate::replica::large::replicate::{ChunkSupply, key_state};
use crate::replica::leader::has_unconfirmed_expiry;
use crate::replica::overlay::cells::OverlayCells;
use crate::replica::overlay::micros::BatchMicros;
use crate::replica::overlay::table::{KeyTable, KeyUse};
use crate::replica::overlay::unit::{ExecutionUnit, base_of};
use crate::replica::txn_log::{delta_bases, push_record};
use crate::replica::{Action, Retry, SparedSet};
use crate::replica::{
    BaseRule, DatabaseSet, Existed, Failure, LeaderContext, Moment, Operation, Outcome, Replica, Repropose, WatchedKey,
};
use crate::thresholds::Threshold;

/// A key that a majority of its replicas has locked for the batch.
#[derive(Clone, Debug)]
pub(crate) struct LockedKey {
    /// The ballot of its leader.
    pub ballot: Ballot,
    /// The greatest purge floor among the replicas.
    pub floor: Time,
    /// The replicas whose locks count: a majority that includes the leader.
    pub holders: SmallVec<NodeNumber, 4>,
    /// Whether all of those store the whole record.
    pub is_in_sync: bool,
    /// The strings that the record omits, each with a replica that has it, or `None` for the local one.
    pub omitted: Vec<(OmittedString, Option<NodeNumber>)>,
    /// The replica whose chunks the record refers to, or `None` for the local one.
    pub source: Option<NodeNumber>,
    /// The error for writes that need space, if the replicas have none.
    pub disk_full: Option<Arc<str>>,
    /// The merged record, as the source stores it. Empty if there is none.
    pub record: Arc<[u8]>,
}

#[derive(Default)]
struct Layer {
    /// Records and chunks by engine key. An empty value stands for none.
    cells: BTreeMap<Vec<u8>, Vec<u8>>,
    flushes: BTreeMap<Database, Time>,
    bytes: usize,
}

impl Layer {
    fn put(&mut self, cell: Vec<u8>, value: Vec<u8>) {
        self.bytes += value.len();
        self.bytes -= self.cells.insert(cell, value).map_or(0, |old| old.len());
    }

    fn absorb(&mut self, later: Layer) {
        later.cells.into_iter().for_each(|(cell, value)| self.put(cell, value));
        self.flushes.extend(later.flushes);
    }
}

/// What an attempt has used, and what it still needs.
#[derive(Default)]
pub(crate) struct Attempt {
    /// In the order of their first use.
    keys: Vec<KeyUse>,
    unit: ExecutionUnit,
    /// The databases that it has used as a whole.
    pub databases: DatabaseSet,
    has_flushed: bool,
    /// Whether it has flushed a database after reading from it.
    pub flushes_after_read: bool,
    /// Whether it has used a guess.
    pub is_speculative: bool,
    /// The chunks of locked keys that have to be fetched.
    pub missing_chunks: BTreeSet<Vec<u8>>,
    /// The engine keys whose omitted strings have to be fetched.
    pub missing_values: BTreeSet<Vec<u8>>,
    /// The sources of builds that have to be copied. An upload has its number in place of a chunk set, and names its node.
    pub missing_sources: BTreeMap<ChunkSetKey, Option<NodeNumber>>,
    /// The chunk sets that it has built, by engine key.
    built: BTreeMap<Vec<u8>, Vec<Arc<SparedSet>>>,
    /// The keys of a database that have to be listed or counted.
    pub missing_listing: Option<MissingListing>,
    /// Why it cannot commit.
    pub refusal: Option<Failure>,
    /// Its cells are chunks only, and its size includes the records in `keys`.
    layer: Layer,
}

impl Attempt {
    /// Begins its next execution unit.
    pub(crate) fn begin_unit(&mut self) {
        self.unit = self.unit.next();
    }

    /// Whether an operation could not run for lack of data.
    pub(crate) fn has_missing_data(&self) -> bool {
        let has_chunks = self.missing_chunks.is_empty() && self.missing_sources.is_empty();
        !has_chunks || !self.missing_values.is_empty() || self.missing_listing.is_some()
    }

    /// Whether it may depend on what `database` contained before its first flush, which is still to come.
    fn has_read(&self, database: Database) -> bool {
        !self.layer.flushes.contains_key(&database)
            && (self.databases.includes(DatabaseSet::of([database]))
                || self.cells().any(|cell| key_head(cell).is_some_and(|head| head.1 == database)))
    }

    /// Bytes of the records and chunks that it has written.
    pub(crate) fn written_bytes(&self) -> usize {
        self.layer.bytes
    }

    /// Whether it has changed a key or flushed a database.
    pub(crate) fn has_written(&self) -> bool {
        self.has_flushed || self.written().next().is_some()
    }
}

/// The replicas that a batch reads.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum ReadCoverage {
    /// A write that the batch misses is ordered after it, so it must not flush what it has read.
    #[default]
    Majority,
    /// It sees every write that a coordinator has stored.
    All,
    /// It needs all, but some have not answered. It commits only once their writes have timed out.
    Incomplete,
}

/// Locks and reads an engine key on the executor's own replica, if that is possible at once.
pub(crate) type OwnGrantFn = Box<dyn Fn(&[u8]) -> Option<LockedKey> + Send + Sync>;

/// The state of one batch of transactions.
pub(crate) struct Overlay {
    /// The executor's own ballot, which guesses are computed under.
    ballot: Ballot,
    /// The time at which attempts run. All keys were locked by then, and their transactions had arrived.
    pub(crate) time: Moment,
    pub(crate) micros: BatchMicros,
    pub(crate) coverage: ReadCoverage,
    /// Set in an early batch, whose grants no other replica has checked yet. It locks keys at their first use.
    pub(crate) own_grants: Option<OwnGrantFn>,
    /// The time up to which the replicas' fences may reject records.
    closed_until: Time,
    keys: KeyTable,
    /// How many of them omit a string.
    omitted_keys: usize,
    /// Bytes of omitted strings that were added, or are being fetched.
    pub(crate) value_bytes: usize,
    /// The local copies of chunk sets that other replicas store.
    copied_sources: BTreeMap<ChunkSetKey, Arc<SparedSet>>,
    /// Bytes of omitted strings that replicas store again for the finished transactions.
    finished_rewrites: usize,
    /// The engine keys of all rows in order, as of the last listing.
    sorted_keys: BTreeSet<Vec<u8>>,
    databases: DatabaseSet,
    /// Its cells are chunks only, and its size includes the records in `keys`.
    batch: Layer,
    speculative: Layer,
    pub(crate) attempt: Attempt,
    /// Bytes read of each large collection.
    chunk_reads: BTreeMap<Vec<u8>, usize>,
    /// The chunks that transactions have set out to fetch, each with a token for the end of that.
    requested_chunks: BTreeMap<Vec<u8>, CancellationToken>,
    listings: Vec<KeyListing>,
    counts: BTreeMap<Database, u64>,
    /// Bytes of the records to commit.
    record_bytes: usize,
    /// A buffer for the engine key of an operation.
    cell: Vec<u8>,
    /// The number of finished transactions.
    pub(crate) finished: usize,
    /// Whether the batch is ending. What the finished transactions still need is not refused for lack of room.
    is_sealed: bool,
}

impl Overlay {
    pub(crate) fn new(ballot: Ballot) -> Overlay {
        let (keys, databases, batch, speculative, attempt) = Default::default();
        let (chunk_reads, listings, counts, record_bytes, cell, finished) = Default::default();
        Overlay {
            ballot,
            time: Moment::default(),
            micros: BatchMicros::default(),
            coverage: ReadCoverage::Majority,
            own_grants: None,
            closed_until: Time::ZERO,
            keys,
            omitted_keys: 0,
            value_bytes: 0,
            copied_sources: BTreeMap::new(),
            finished_rewrites: 0,
            sorted_keys: BTreeSet::new(),
            databases,
            batch,
            speculative,
            attempt,
            chunk_reads,
            requested_chunks: BTreeMap::new(),
            listings,
            counts,
            record_bytes,
            cell,
            finished,
            is_sealed: false,
        }
    }

    /// Adds keys that are now locked.
    pub(crate) fn add_keys(&mut self, keys: impl ExactSizeIterator<Item = (Arc<[u8]>, LockedKey)>) {
        self.keys.reserve(keys.len());
        for (cell, key) in keys {
            self.batch.bytes += key.record.len();
            self.omitted_keys += usize::from(!key.omitted.is_empty());
            self.keys.add_locked(cell, key);
        }
    }

    /// Makes the writes of a finished attempt part of the batch. `encoded` has, by row, the records that are not replicated as staged.
    fn add_writes(&mut self, attempt: &mut Attempt, mut encoded: BTreeMap<usize, Vec<u8>>) {
        for entry in &mut attempt.keys {
            let row = &mut self.keys.rows[entry.row];
            row.was_read |= entry.unit.is_some() && entry.chain.is_none();
            let Some(staged) = entry.staged.take() else { continue };
            self.batch.bytes = self.batch.bytes + staged.len() - row.written().map_or(0, <[u8]>::len);
            row.changed = Some(staged);
            if entry.chain.is_some()
                && let Some(record) = encoded.remove(&entry.row).or_else(|| row.changed.take())
            {
                debug_assert!(
                    RecordView::decode(&record).is_ok_and(|record| record.newest_time() > self.closed_until),
                    "no fence may reject a committed record"
                );
                push_record(&mut row.records, record, &mut self.record_bytes);
            }
        }
        self.batch.absorb(std::mem::take(&mut attempt.layer));
    }

    /// Adds databases that are now locked.
    pub(crate) fn add_databases(&mut self, databases: DatabaseSet) {
        self.databases = self.databases.union(databases);
    }

    pub(crate) fn key(&self, cell: &[u8]) -> Option<&LockedKey> {
        self.keys.get(cell)
    }

    pub(crate) fn locked_keys(&self) -> impl Iterator<Item = (&Arc<[u8]>, &LockedKey)> {
        self.keys.rows.iter().filter_map(|row| Some((&row.cell, row.key.as_ref()?)))
    }

    /// Bytes of records and chunks in memory.
    pub(crate) fn bytes(&self) -> usize {
        self.batch.bytes + self.speculative.bytes + self.attempt.layer.bytes
    }

    /// Whether it takes milliseconds to process or to free, and its records to apply.
    pub(crate) fn is_large(&self) -> bool {
        self.bytes() + self.finished_rewrites > Threshold::LargeOverlayBytes.get()
            || self.keys.locked > Threshold::ShortTxnKeys.get()
    }

    /// Bytes of the records to commit.
    pub(crate) fn record_bytes(&self) -> usize {
        self.record_bytes
    }

    /// Forgets the speculative attempts, before they run again.
    pub(crate) fn clear_speculation(&mut self) {
        self.speculative = Layer::default();
    }

    /// Ends the attempt without a result. The writes of a speculative one stay visible to the attempts after it.
    pub(crate) fn abandon(&mut self) -> Attempt {
        let mut attempt = std::mem::take(&mut self.attempt);
        if attempt.is_speculative {
            for entry in attempt.keys.iter_mut().filter(|entry| entry.chain.is_some()) {
                if let Some(record) = entry.staged.take() {
                    self.speculative.put(entry.cell.to_vec(), record);
                }
            }
            self.speculative.absorb(std::mem::take(&mut attempt.layer));
        }
        attempt
    }

    /// The time up to which the batch has flushed `database`.
    fn flush_time(&mut self, database: Database) -> Time {
        self.attempt.is_speculative |= self.speculative.flushes.contains_key(&database);
        let layers = [&self.attempt.layer, &self.speculative, &self.batch];
        if Bug::BatchIgnoresOwnFlush.is_planted() {
            return Time::ZERO;
        }
        layers.iter().find_map(|layer| layer.flushes.get(&database).copied()).unwrap_or_default()
    }

    /// Records that the attempt uses `databases` as a whole, and returns whether they are locked.
    fn use_databases(&mut self, databases: DatabaseSet) -> bool {
        let is_locked = self.databases.includes(databases);
        self.attempt.databases = self.attempt.databases.union(databases);
        self.attempt.unit.databases = self.attempt.unit.databases.union(databases);
        self.attempt.is_speculative |= !is_locked;
        is_locked
    }
}

impl Replica {
    /// Makes all further writes to `overlay` later than `closed_until`, whatever this node's clock says.
    pub(crate) fn write_overlay_after(&self, overlay: &mut Overlay, closed_until: Time) {
        let closed_until = if Bug::FenceRejectsCommit.is_planted() { Time::ZERO } else { closed_until };
        self.clock.hlc().raise_floor(closed_until);
        overlay.closed_until = closed_until;
    }

    /// Like [`Replica::apply`], on `overlay`. `Cold` means that the attempt has to run again.
    pub(crate) fn apply_to_overlay(
        &self,
        overlay: &mut Overlay,
        operation: &Operation,
        work: Workspace<'_>,
    ) -> Applied {
        let Workspace { input, arena, scratch, now, .. } = work;
        debug_assert!(
            now.is_fixed() && now == overlay.time || Bug::keeps_arrival_time(),
            "an attempt has one time, taken after its locks"
        );
        let mut cell = std::mem::take(&mut overlay.cell);
        Replica::encode_cell(operation.database, operand_bytes(operation.key, input, arena), &mut cell);
        let limit = &mut scratch.work_limit;
        if !limit.may_build && overlay.attempt.built.contains_key(&cell) {
            // Its chunks may be on disk, and another attempt would build them again.
            limit.is_exceeded = true;
            return Applied::Failed { failure: Failure::Retry(Retry::Long), position: Lsn(0) };
        }
        if let Action::Build(recipe, params) = operation.action {
            // The key has to be locked, but nothing is learned about it.
            overlay.attempt.entry(&mut overlay.keys, &cell).unit.get_or_insert(u32::MAX);
            overlay.attempt.is_speculative |= overlay.key(&cell).is_none();
            let work = Workspace { input, arena, scratch, fetched: &[], now, replication: None, leader: None };
            return self.large().apply_build(
                &mut OverlayCells { overlay, replica: self },
                operation,
                recipe,
                params,
                work,
            );
        }
        let (leader, last_user) = self.use_key(overlay, &cell);
        if operation.action.needs_string() || overlay.would_keep_omitted_sibling(&cell, &operation.action) {
            self.supply_value(overlay, &cell);
        }
        let base = overlay.attempt.unit.base_rule(&cell, last_user, &operation.action);
        let leader = Some(LeaderContext { base, ..leader });
        let former_base =
            if base == BaseRule::OwnIfLive { overlay.record(&cell).and_then(|record| base_of(&record)) } else { None };
        let cells = &mut OverlayCells { overlay, replica: self };
        let before = operation.action.is_write().then(|| key_state(cells, &cell));
        scratch.delta = ElementChange::Nothing;
        let fetched = &[][..];
        let replication = None;
        let work = Workspace { input, arena: &mut *arena, scratch: &mut *scratch, fetched, now, replication, leader };
        let mut applied = self.apply_at_key(&mut *cells, &cell, operation, work);
        if needs_chunks(&applied) {
            self.supply_value(cells.overlay, &cell);
            let work = Workspace { input, arena, scratch: &mut *scratch, fetched, now, replication: None, leader };
            applied = self.large().apply_large_locked(&mut *cells, &cell, operation, work);
        }
        if let Some(base) = former_base
            && matches!(applied, Applied::Done { outcome: Outcome::Deleted(Existed::Yes), .. })
        {
            cells.overlay.attempt.unit.record_delete(&cell, base);
        }
        if matches!(applied, Applied::Cold) {
            overlay.request_chunks(&cell, scratch.take_missing());
        } else if let Some(before) = before
            && let after = key_state(cells, &cell)
            && after != before
        {
            let chain = overlay.attempt.entry(&mut overlay.keys, &cell).chain.get_or_insert_default();
            chain.extend(&before, &after, std::mem::take(&mut scratch.delta));
        }
        overlay.cell = cell;
        applied
    }

    /// Records that the attempt uses `cell`. Returns the authority to compute from it, and the last execution unit that has used it.
    fn use_key(&self, overlay: &mut Overlay, cell: &[u8]) -> (LeaderContext<'static>, Option<u32>) {
        let flushed = overlay.flush_time(key_head(cell).unwrap_or_default().1);
        if let Some(grant) = &overlay.own_grants
            && overlay.keys.row(cell).is_none()
            && let Some(key) = grant(cell)
        {
            overlay.add_keys([(cell.into(), key)].into_iter());
        }
        let last_user = overlay.attempt.use_cell(&mut overlay.keys, cell);
        let locked = overlay.keys.get(cell).map(|key| (key.ballot, key.floor));
        let (ballot, floor) = locked.unwrap_or((overlay.ballot, Time::ZERO));
        if locked.is_none() {
            overlay.attempt.is_speculative |= !Bug::UndeclaredKeyNotLocked.is_planted();
            if overlay.staged(cell).is_none() && !overlay.speculative.cells.contains_key(cell) {
                overlay.stage(cell, self.read_warm(cell).unwrap_or_default());
            }
        }
        (LeaderContext { floor: floor.max(flushed), ..LeaderContext::without_quorum(ballot) }, last_user)
    }

    /// Whether a watched key has changed, as `overlay` shows it.
    pub(crate) fn has_changed_in_overlay(&self, overlay: &mut Overlay, watched: WatchedKey<'_>, now: Moment) -> bool {
        let cell = Replica::cell(watched.database, watched.key);
        self.use_key(overlay, &cell);
        match CellOp::new(self, &mut OverlayCells { overlay, replica: self }, &cell, now).fingerprint() {
            Ok(Applied::Done { outcome: Outcome::Fingerprint(found), .. }) => {
                found.has_changed_since(watched.fingerprint) && !Bug::ExecutorIgnoresWatch.is_planted()
            }
            _ => true,
        }
    }

    /// Flushes `databases` within the attempt, at a time after everything that this node has observed.
    pub(crate) fn flush_overlay(&self, overlay: &mut Overlay, databases: &[Database], at_least: Time) {
        if databases.iter().any(|database| overlay.attempt.has_read(*database)) {
            overlay.attempt.flushes_after_read = true;
            overlay.attempt.is_speculative |= overlay.coverage == ReadCoverage::Majority;
        }
        overlay.use_databases(DatabaseSet::of(databases.iter().copied()));
        let time = self.clock.hlc_now().max(self.clock.hlc().last()).successor().max(at_least);
        self.clock.hlc().raise_floor(time);
        overlay.attempt.has_flushed = true;
        overlay.attempt.unit.record_flush(databases);
        overlay.attempt.layer.flushes.extend(databases.iter().map(|database| (*database, time)));
    }

    /// Makes the attempt's writes part of the batch and returns the attempt. Returns `None`, with the attempt still
    /// open, if chunks or strings have to be fetched first.
    ///
    /// # Errors
    /// Fails if a record cannot be encoded, or is too large for the replicas to apply.
    pub(crate) fn finish_attempt(&self, overlay: &mut Overlay) -> Result<Option<Attempt>, Failure> {
        if overlay.request_values_to_commit() {
            return Ok(None);
        }
        let rewritten = overlay.rewritten_bytes();
        let mut encoded = BTreeMap::new();
        for position in 0..overlay.attempt.keys.len() {
            let KeyUse { cell, staged: Some(staged), chain: Some(_), .. } = &overlay.attempt.keys[position] else {
                continue;
            };
            overlay.check_changeable(cell)?;
            // Only large collections are replicated in another encoding than they are stored in.
            if has_kinds(staged) && large_versions_hash(&raw_view(Some(staged))?).is_some() {
                let entry = &mut overlay.attempt.keys[position];
                let row = entry.row;
                let cell = Arc::clone(&entry.cell);
                let chain = std::mem::take(entry.chain.get_or_insert_default());
                let Some(record) = self.encode_result(overlay, &cell, &chain)? else { return Ok(None) };
                encoded.insert(row, record);
            }
        }
        let mut attempt = std::mem::take(&mut overlay.attempt);
        overlay.add_writes(&mut attempt, encoded);
        debug_assert!(
            !attempt.flushes_after_read || overlay.coverage != ReadCoverage::Majority,
            "a flush removes no acknowledged write that its transaction has missed"
        );
        overlay.finished += 1;
        overlay.finished_rewrites += rewritten;
        Ok(Some(attempt))
    }

    /// Encodes the attempt's record of the large collection at `cell`: as a delta if that starts from a version that the replicas
    /// will have, else with all elements.
    fn encode_result(
        &self,
        overlay: &mut Overlay,
        cell: &[u8],
        chain: &DeltaChain,
    ) -> Result<Option<Vec<u8>>, Failure> {
        let view = raw_view(overlay.staged(cell))?;
        let mut record = Vec::new();
        let mut missing = Vec::new();
        // The lock holders have staged these, with all later changes.
        let built = Vec::from_iter(view.versions().filter(|it| overlay.built_set(cell, it).is_some()).map(|it| it.dot));
        put_replicated(&view, Some(chain).filter(|chain| !built.iter().any(|dot| chain.leads_to(*dot))), &mut record);
        let before = raw_view(overlay.finished_record(cell))?;
        let is_known = |base| built.contains(&base) || before.versions().any(|version| version.dot == base);
        if delta_bases(&raw_view(Some(&record))?).into_iter().all(is_known) {
            return Ok(Some(record));
        }
        record.clear();
        let cells = &mut OverlayCells { overlay, replica: self };
        match self.large().put_full_record(
            cells,
            cell,
            ChunkSupply { fetched: &[], missing: &mut missing },
            &mut record,
        ) {
            Ok(_) => Ok(Some(record)),
            Err(LargeError::Failed(failure)) => Err(failure),
            Err(LargeError::Cold) => {
                overlay.request_chunks(cell, missing);
                Ok(None)
            }
        }
    }

    /// Ends the batch and returns the flushes that it commits with [`Overlay::records`].
    ///
    /// A key that was only read is written again unless its lock holders are in sync. *Breaks otherwise:* a transaction
    /// sees a value that only one replica has, and that value later disappears. So is one with a recent expiry, to confirm it.
    ///
    /// # Errors
    /// Fails if such a key cannot be written.
    pub(crate) fn seal_overlay(&self, overlay: &mut Overlay) -> Result<BTreeMap<Database, Time>, Failure> {
        (overlay.attempt, overlay.is_sealed) = (Attempt::default(), true);
        overlay.clear_speculation();
        let now = self.clock.txn_time();
        let is_settled = |key: &LockedKey| {
            let greatest = RecordView::decode(&key.record).unwrap_or_default().greatest();
            key.is_in_sync && !greatest.is_some_and(|version| has_unconfirmed_expiry(&version, now.own_ms(), GRACE_MS))
        };
        for index in 0..overlay.keys.rows.len() {
            let row = &overlay.keys.rows[index];
            if !row.was_read || !row.records.is_empty() {
                continue;
            }
            let has_expired_field = || {
                let greatest = raw_view(overlay.finished_record(&row.cell)).unwrap_or_default().greatest();
                greatest.is_some_and(|version| has_unconfirmed_field(&version, now.own_ms(), GRACE_MS))
            };
            if row.key.as_ref().is_none_or(|key| is_settled(key) && !has_expired_field()) {
                continue;
            }
            let cell = Arc::clone(&row.cell);
            let leader = LeaderContext { repropose: Repropose::ForTxnLog, ..self.use_key(overlay, &cell).0 };
            let cells = &mut OverlayCells { overlay, replica: self };
            let mut op = CellOp::new(self, cells, &cell, now).with_leader(Some(leader));
            if let Applied::Failed { failure, .. } = op.merge_quorum()? {
                return Err(failure);
            }
            // Large collections are always in sync, so the replicas have the elements of any that remain.
            let stored = overlay.attempt.entry(&mut overlay.keys, &cell).staged.take().ok_or(Failure::ReadTooLarge)?;
            let mut record = Vec::new();
            put_written(&raw_view(overlay.finished_record(&cell))?, &raw_view(Some(&stored))?, &mut record);
            push_record(&mut overlay.keys.rows[index].records, record, &mut overlay.record_bytes);
        }
        Ok(std::mem::take(&mut overlay.batch.flushes))
    }
}
