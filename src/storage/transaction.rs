//! Atomic updates of several keys: `begin` locks their shards, updates are staged, and `commit` logs them in one WAL
//! frame.
//!
//! Invariant: shards are locked in ascending order and stay locked until the end, so no reader sees a partial
//! transaction.
//!
//! Invariant: all records are appended under one lock of the WAL buffer. They share a frame, so all or none survive a
//! crash.
//!
//! Invariant: only the last entry of each key takes effect: see `staging`.
//!
//! Invariant: nothing is inserted before `commit`, so the positions that `begin` found stay valid.

use annulus_base::types::Lsn;
use parking_lot::{Mutex, MutexGuard};
use smallvec::SmallVec;

use crate::ExclusiveLock;
use crate::companions::Companions;
use crate::engine::{
    Change, DatabaseDeltas, Engine, EngineShared, PendingInsert, PrefetchHandle, RangeView, Visit, growth,
};
use crate::error::Error;
use crate::memtable::{EntryIndex, HashedKey, MemtableLookup, Shard};
use crate::prefetch::{prefetch_all, prefetch_block};
use crate::staging::{EditStaged, StagedEntry, StagingQuota};
use crate::table::prefix;
use crate::types::{Draft, Fetched, Read, Verdict};
use crate::wal::MemtableGrowth;

/// Number of keys that need no heap allocation.
const INLINE_KEYS: usize = 4;
/// Number of keys whose entries are prefetched together.
const PREFETCH_BATCH: usize = 16;

/// Locks a shard, or returns `None` to give up.
type LockFn<'a> = fn(&'a Mutex<Shard>) -> Option<MutexGuard<'a, Shard>>;

/// Whether a transaction may write.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Access {
    /// Read-only. Write stalls do not affect it.
    #[default]
    Look,
    /// Read and write.
    Change,
}

/// The outcome of beginning a transaction.
#[expect(clippy::large_enum_variant, reason = "boxing would allocate for every multi-key command")]
#[must_use]
pub enum Begin<'a> {
    /// The keys are locked.
    Ready(Transaction<'a>),
    /// The record of some key has to be read from disk. Fetch the keys and retry.
    Cold,
    /// Backpressure: background work is behind. Retry later.
    Stalled,
    /// The keys' records in the tables exceed the caller's size limit.
    Large,
}

/// Why locked keys cannot be used yet. Mirrors [`Begin`], which is too large to pass around.
enum Obstacle {
    Cold,
    Large,
}

/// A set of locked keys with staged updates. Dropping it without `commit` changes nothing.
pub struct Transaction<'a> {
    shared: &'a EngineShared,
    access: Access,
    /// Bytes of table records that may still be copied.
    read_budget: usize,
    shards: SmallVec<(usize, MutexGuard<'a, Shard>), INLINE_KEYS>,
    /// Sorted and without duplicates.
    keys: Vec<Key<'a>>,
    /// Indices into `keys`, in the order in which the caller listed the keys.
    caller_order: SmallVec<usize, INLINE_KEYS>,
    /// Position in `named` of the key expected next. Commands usually access their keys in that order, and scripts
    /// access the last one repeatedly, so most accesses need no search.
    next: usize,
    /// The newest state of each updated key, in order of first update.
    staged: SmallVec<UpdatedKey, 1>,
    /// Staged writes of companion cells, see [`Transaction::read_companion`].
    companions: Companions,
    quota: StagingQuota,
    /// Whether all writes are admitted, rather than only those that free space.
    admits_all: bool,
    /// The error that prevents the commit.
    error: Option<Error>,
}

/// A locked key and the location of its current record.
struct Key<'a> {
    probe: HashedKey<'a>,
    /// Index into the locked shards.
    shard: usize,
    /// Position of its entry in the active memtable, which the commit replaces.
    found: Option<EntryIndex>,
    /// The record from the tables; the outer `None` means that a memtable answers for the key.
    table_record: Option<Option<Vec<u8>>>,
    /// Its first position in the caller's list.
    first_position: usize,
    /// Index of its staged update.
    staged: Option<usize>,
    /// The earliest time at which its updates ask for an entry in the due index.
    due_ms: Option<u64>,
}

/// The staged update of one key.
struct UpdatedKey {
    /// Index into the transaction's keys.
    key: usize,
    staged: StagedEntry,
    /// Computed in advance, so that the commit does no lookups while it holds the WAL lock.
    growth: MemtableGrowth,
}

/// A staged companion cell and the location of the entry that it replaces.
struct LocatedCell<'c> {
    probe: HashedKey<'c>,
    staged: &'c mut StagedEntry,
    /// Index into the locked shards.
    shard: usize,
    found: Option<EntryIndex>,
    /// The [`Shard::layout`] in which `found` is valid.
    layout: (u64, usize),
    growth: MemtableGrowth,
}

impl Engine {
    /// Begins a transaction on `keys`, if all of them can be read without blocking. `fetched` must be sorted, as
    /// [`Engine::fetch`] returns it. At most `room` bytes of records are copied from tables.
    ///
    /// # Errors
    /// As [`Engine::update`].
    pub fn begin<'a>(
        &'a self,
        keys: &[&'a [u8]],
        fetched: &[Fetched],
        (access, room): (Access, usize),
    ) -> Result<Begin<'a>, Error> {
        self.begin_with(keys, fetched, (access, room), |shard| Some(shard.lock()))
    }

    /// Like `begin`, but also returns `Stalled` if another thread holds the lock of a key.
    ///
    /// # Errors
    /// As [`Engine::update`].
    pub fn begin_at_once<'a>(&'a self, keys: &[&'a [u8]], mode: (Access, usize)) -> Result<Begin<'a>, Error> {
        self.begin_with(keys, &[], mode, Mutex::try_lock)
    }

    /// Begins a transaction on companion cells of `key` that nothing refers to yet, so no lock of a key applies to them. Returns
    /// `None` during a write stall, and while the whole store is locked, unless by `own_lock`.
    ///
    /// # Errors
    /// As [`Engine::update`].
    pub fn begin_companions(
        &self,
        key: &[u8],
        own_lock: Option<&ExclusiveLock>,
    ) -> Result<Option<Transaction<'_>>, Error> {
        let Begin::Ready(mut transaction) = self.begin(&[], &[], (Access::Change, 0))? else { return Ok(None) };
        let index = self.shared().shard_index(key);
        let shard = self.shared().shard(index).lock();
        let is_blocked = shard.write_blockers() > usize::from(own_lock.is_some_and(ExclusiveLock::covers_all_keys));
        transaction.shards.push((index, shard));
        transaction.remove_size_limit();
        Ok((!is_blocked).then_some(transaction))
    }

    fn begin_with<'a>(
        &'a self,
        keys: &[&'a [u8]],
        fetched: &[Fetched],
        (access, room): (Access, usize),
        lock: LockFn<'a>,
    ) -> Result<Begin<'a>, Error> {
        let shared = self.shared();
        let is_open = shared.wal.is_open();
        if access == Access::Change
            && !is_open
            && let Some(held) = shared.check_backpressure()
        {
            return held.map(|_| Begin::Stalled);
        }
        keys.iter().skip(1).for_each(|key| prefetch_all(shared.shard(shared.shard_index(key))));
        // Sort by inline prefixes, so that full keys are rarely compared.
        let mut sorted: SmallVec<_, INLINE_KEYS> =
            keys.iter().enumerate().map(|(named, key)| (prefix(key), *key, named)).collect();
        sorted.sort_unstable();
        let mut transaction = Transaction {
            shared,
            access,
            read_budget: room,
            shards: SmallVec::new(),
            keys: Vec::with_capacity(keys.len()),
            caller_order: SmallVec::from_elem(0, keys.len()),
            next: 0,
            staged: SmallVec::new(),
            companions: Companions::default(),
            quota: StagingQuota::default(),
            admits_all: is_open,
            error: None,
        };
        let mut last = None;
        for (prefix, key, named) in sorted {
            let is_new = last.replace((prefix, key)) != Some((prefix, key));
            if is_new && !transaction.add((key, named), lock) {
                return Ok(Begin::Stalled);
            }
            transaction.caller_order[named] = transaction.keys.len() - 1;
        }
        Ok(match transaction.look_up(fetched)? {
            None => Begin::Ready(transaction),
            Some(Obstacle::Cold) => Begin::Cold,
            Some(Obstacle::Large) => Begin::Large,
        })
    }
}

impl<'a> Transaction<'a> {
    /// Locks a key greater than all keys added so far. Returns `false` if that is not possible now.
    fn add(&mut self, (key, named): (&'a [u8], usize), lock: LockFn<'a>) -> bool {
        let (index, probe) = (self.shared.shard_index(key), HashedKey::new(key));
        if self.shards.last().is_none_or(|(last, _)| *last != index) {
            let Some(locked) = lock(self.shared.shard(index)) else { return false };
            self.shards.push((index, locked));
        }
        let shard = self.shards.len() - 1;
        self.keys.push(Key {
            probe,
            shard,
            found: None,
            table_record: None,
            first_position: named,
            staged: None,
            due_ms: None,
        });
        self.access == Access::Look || !self.shards[shard].1.is_write_blocked(key)
    }

    /// Locates the records of all keys, or returns why that is not possible now.
    fn look_up(&mut self, fetched: &[Fetched]) -> Result<Option<Obstacle>, Error> {
        let Transaction { shared, shards, keys, read_budget: room, .. } = self;
        for keys in keys.chunks_mut(PREFETCH_BATCH) {
            if keys.len() > 1 {
                keys.iter().for_each(|key| shards[key.shard].1.prefetch_index(key.probe.tag()));
                keys.iter().for_each(|key| shards[key.shard].1.prefetch_entry(key.probe.tag()));
            }
            for key in keys {
                let MemtableLookup { found, record } = shards[key.shard].1.lookup(&key.probe);
                key.found = found;
                if record.is_some() {
                    continue;
                }
                let consulted = shared.lookup_in_tables(key.probe.key(), Fetched::find(fetched, key.probe.key()))?;
                let Some(record) = consulted.record() else { return Ok(Some(Obstacle::Cold)) };
                let Some(left) = room.checked_sub(record.map_or(0, <[u8]>::len)) else {
                    return Ok(Some(Obstacle::Large));
                };
                (*room, key.table_record) = (left, Some(record.map(<[u8]>::to_vec)));
            }
        }
        Ok(None)
    }
}

impl<'a> Transaction<'a> {
    /// The next key in the caller's order, or the last one.
    #[must_use]
    pub fn next_key(&self) -> Option<&'a [u8]> {
        self.expected().and_then(|index| self.keys.get(index)).map(|key| key.probe.key())
    }

    /// Moves past [`Transaction::next_key`] if its record, including staged updates, satisfies `is_skipped`. Returns the
    /// LSN of that record then.
    #[inline]
    pub fn skip_if(&mut self, is_skipped: impl FnOnce(Option<&[u8]>) -> bool) -> Option<Lsn> {
        let (record, lsn) = self.current(self.keys.get(self.expected()?)?);
        if !is_skipped(record) {
            return None;
        }
        self.next += 1;
        Some(lsn)
    }

    fn expected(&self) -> Option<usize> {
        self.caller_order.get(self.next).or(self.caller_order.last()).copied()
    }

    /// Passes the record of `key`, including staged updates, to the callback. Returns `None` if the key is not part of
    /// the transaction.
    pub fn read(&mut self, key: &[u8], visit: Visit<'_>) -> Option<Lsn> {
        let index = self.index(key)?;
        let (record, lsn) = self.current(&self.keys[index]);
        visit(record);
        Some(lsn)
    }

    /// Runs the update function on the record of `key` and stages the result. Returns the LSN of the record it read, or
    /// `None` without running it if the key is not part of the transaction.
    ///
    /// # Panics
    /// If the function writes in a read-only transaction.
    pub fn update(&mut self, key: &[u8], update_fn: Change<'_>) -> Option<Lsn> {
        let index = self.index(key)?;
        let mut draft = Draft::new(key, !self.admits_all);
        let (record, lsn) = self.current(&self.keys[index]);
        let verdict = update_fn(record, &mut draft);
        if let Some(due_ms) = draft.due_ms() {
            let earliest = self.keys[index].due_ms.get_or_insert(due_ms);
            *earliest = due_ms.min(*earliest);
        }
        let locked_key = &self.keys[index];
        if verdict == Verdict::Keep {
            return Some(lsn);
        }
        assert_eq!(self.access, Access::Change, "a read-only transaction was admitted during an exclusive lock");
        let (entry, delta) = draft.into_entry();
        if self.error.is_none() {
            let admitted = if self.admits_all { Ok(()) } else { self.shared.admit(verdict) };
            let replaced = self.staged_of(locked_key).map_or(0, |staged| staged.entry.len());
            let staged = admitted.and_then(|()| self.quota.stage(&self.shared.staged_bytes, entry.len(), replaced));
            self.error = staged.err();
        }
        if self.error.is_some() {
            return Some(lsn);
        }
        if delta.changes_counts() {
            self.shards[locked_key.shard].1.prefetch_key_counts();
        }
        let growth = growth(&self.shards[locked_key.shard].1, locked_key.found, entry.len());
        if let Some(changed) = locked_key.staged.and_then(|staged| self.staged.get_mut(staged)) {
            changed.growth = growth;
            drop(changed.staged.replace((entry, delta)));
        } else {
            self.keys[index].staged = Some(self.staged.len());
            self.staged.push(UpdatedKey { key: index, staged: StagedEntry { entry: entry.into_vec(), delta }, growth });
        }
        Some(lsn)
    }

    /// Calls `edit` if an update of at least `min_bytes` is staged for `key`, and any further one would be admitted.
    pub fn edit_staged(&mut self, key: &[u8], min_bytes: usize, edit: EditStaged<'_>) {
        if self.quota.bytes() < min_bytes || self.error.is_some() {
            return;
        }
        let Ok(index) = self.keys.binary_search_by(|other| other.probe.key().cmp(key)) else { return };
        let Key { shard, found, staged: Some(staged), .. } = self.keys[index] else { return };
        let updated = &mut self.staged[staged];
        let before = updated.staged.entry.len();
        let is_admitted = self.admits_all || self.shared.admit(Verdict::Put).is_ok();
        if before >= min_bytes && is_admitted && updated.staged.edit(edit).is_some() {
            let after = updated.staged.entry.len();
            updated.growth = growth(&self.shards[shard].1, found, after);
            self.error = self.quota.stage(&self.shared.staged_bytes, after, before).err();
        }
    }

    /// Like [`Engine::read`], for a companion cell: one that belongs to a locked key and therefore lies in a locked
    /// shard.
    ///
    /// # Errors
    /// A table could not be read.
    pub fn read_companion(&self, cell: &[u8], fetched: &[Fetched], visit: Visit<'_>) -> Result<Read, Error> {
        if let Some(staged) = self.companions.get(cell) {
            visit(Some(staged.record()));
            return Ok(Read::Done(Lsn(0)));
        }
        if let Some(record) = self.shard_of(cell).lookup(&HashedKey::new(cell)).record {
            visit(record.map(|entry| entry.value()));
            return Ok(Read::Done(record.map_or(Lsn(0), |entry| entry.lsn())));
        }
        Ok(match self.shared.lookup_in_tables(cell, Fetched::find(fetched, cell))?.record() {
            Some(record) => {
                visit(record);
                Read::Done(Lsn(0))
            }
            None => Read::Cold,
        })
    }

    /// Like [`Engine::prefetch_index`], for a companion cell.
    #[must_use]
    pub fn prefetch_index(&self, cell: &[u8]) -> PrefetchHandle {
        let ahead = PrefetchHandle { shard: self.locked_index(cell), tag: HashedKey::new(cell).tag() };
        self.shards[ahead.shard].1.prefetch_index(ahead.tag);
        ahead
    }

    /// Like [`Engine::prefetch_entry`], for a companion cell, which is read whole.
    pub fn prefetch_entry(&self, ahead: PrefetchHandle) {
        self.shards[ahead.shard].1.bytes_with_tag(ahead.tag).into_iter().for_each(prefetch_block);
    }

    /// Stages a record for a companion cell. It is admitted if the update of its key is. `keys` is the change in the
    /// cell count of its slot and database.
    pub fn put_companion(&mut self, cell: Vec<u8>, record: &[u8], keys: i8) {
        assert_eq!(self.access, Access::Change, "a read-only transaction was admitted during an exclusive lock");
        let (entry, delta) = Draft::companion(&cell, record, keys).into_entry();
        let known = self.companions.get_mut(&cell);
        let replaced = known.as_ref().map_or(0, |staged| staged.entry.len());
        if self.error.is_none() {
            self.error = self.quota.stage(&self.shared.staged_bytes, entry.len(), replaced).err();
        }
        if self.error.is_some() {
            return;
        }
        match known {
            Some(staged) => drop(staged.replace((entry, delta))),
            None => self.companions.insert(cell, StagedEntry { entry: entry.into_vec(), delta }),
        }
    }

    /// Opens a view of the companion cells that start with `prefix`, without staged updates.
    pub fn range_view(&mut self, prefix: Vec<u8>) -> RangeView {
        let index = self.locked_index(&prefix);
        RangeView::open(self.shared, &mut self.shards[index].1, prefix)
    }

    fn shard_of(&self, cell: &[u8]) -> &Shard {
        &self.shards[self.locked_index(cell)].1
    }

    fn locked_index(&self, cell: &[u8]) -> usize {
        let index = self.shared.shard_index(cell);
        let found = self.shards.binary_search_by_key(&index, |(index, _)| *index);
        found.expect("a cell lies in the shard of its key")
    }

    /// Lets the transaction stage any number of bytes, for a write that is already committed elsewhere.
    pub fn remove_size_limit(&mut self) {
        self.quota.is_unlimited = true;
    }

    /// Whether [`Transaction::remove_size_limit`] has not been called.
    #[must_use]
    pub fn has_size_limit(&self) -> bool {
        !self.quota.is_unlimited
    }

    /// Checks that the staged updates can be committed. After an error the transaction must be dropped.
    ///
    /// # Errors
    /// As [`Transaction::commit`].
    pub fn check(&mut self) -> Result<(), Error> {
        self.error.take().map_or(Ok(()), Err)
    }

    /// Commits all staged updates. Returns their greatest LSN, or that of the newest record among the keys if nothing
    /// was updated.
    ///
    /// # Errors
    /// `Full` if the disk has no space for an update, `TooMuch` if the updates are too large together; nothing takes
    /// effect then. A later failure shows as the LSN never becoming durable.
    #[inline]
    pub fn commit(mut self) -> Result<Lsn, Error> {
        self.check()?;
        if self.shared.entry_size.get().is_some() {
            self.count_bytes();
        }
        if self.staged.iter().any(|updated| self.keys[updated.key].due_ms.is_some()) {
            self.stage_due_entries();
        }
        if !self.companions.is_empty() || self.staged.len() > 1 {
            return Ok(self.commit_many());
        }
        Ok(match self.staged.pop() {
            Some(changed) => self.commit_one(changed),
            None => self.keys.iter().map(|key| self.current(key).1).max().unwrap_or_default(),
        })
    }

    /// Counts the staged updates in the sizes of their partitions.
    #[inline(never)]
    fn count_bytes(&mut self) {
        for UpdatedKey { key, staged, .. } in &self.staged {
            let key = &self.keys[*key];
            let Some(live) = &self.shards[key.shard].1.live_bytes else { continue };
            let replaced = live.size(key.probe.key(), self.stored(key).0);
            self.shards[key.shard].1.count_bytes(replaced, &staged.entry);
        }
    }

    /// Locks the shard of the due index, and stages the entries that the updates ask for.
    #[inline(never)]
    fn stage_due_entries(&mut self) {
        let (shared, index) = (self.shared, self.shared.due_shard());
        if self.shards.last().is_none_or(|(last, _)| *last != index) {
            self.shards.push((index, shared.shard(index).lock()));
        }
        for updated in &self.staged {
            let key = &self.keys[updated.key];
            let Some(due_ms) = key.due_ms else { continue };
            let cell = shared.new_due_cell(key.probe.key(), due_ms);
            let (entry, delta) = Draft::companion(&cell, &[], 0).into_entry();
            self.companions.insert(cell, StagedEntry { entry: entry.into_vec(), delta });
        }
    }

    /// Fast path for a single update, the usual case for scripts and transactions. It works like [`Engine::update`].
    fn commit_one(&mut self, UpdatedKey { key, staged: StagedEntry { entry, delta }, growth }: UpdatedKey) -> Lsn {
        let Key { probe, shard, found, .. } = self.keys[key];
        let appended = self.shared.wal.append(&delta, &entry, growth);
        let old = self
            .shared
            .insert(&mut self.shards[shard].1, PendingInsert { probe, found, bytes: entry.into(), delta, appended });
        self.unlock(old, appended.rotated);
        Lsn(appended.lsn)
    }

    fn commit_many(&mut self) -> Lsn {
        let (staged, mut companions) = (std::mem::take(&mut self.staged), std::mem::take(&mut self.companions));
        let mut appended = SmallVec::<_, INLINE_KEYS>::with_capacity(staged.len() + companions.len());
        let cells: Vec<LocatedCell<'_>> =
            companions.iter_mut().map(|(cell, staged)| self.locate(cell, staged)).collect();
        let records = staged.iter().map(|UpdatedKey { staged, growth, .. }| (&staged.delta, &*staged.entry, *growth));
        let others = cells.iter().map(|cell| (&cell.staged.delta, &*cell.staged.entry, cell.growth));
        let records = records.chain(others);
        let rotated = self.shared.wal.append_all((&[], self.quota.bytes()), records, |each| appended.push(each));
        let (mut old, mut counts) =
            (SmallVec::<_, INLINE_KEYS>::with_capacity(appended.len()), DatabaseDeltas::default());
        let (of_keys, of_others) = appended.split_at(staged.len());
        for (UpdatedKey { key, staged: StagedEntry { entry, delta }, .. }, appended) in staged.into_iter().zip(of_keys)
        {
            let key = &self.keys[key];
            let shard = &mut *self.shards[key.shard].1;
            let probe = key.probe;
            // Earlier inserts may have moved the entry.
            let found = key.found.and_then(|_| shard.find(&probe));
            let insert = PendingInsert { probe, found, bytes: entry.into(), delta, appended: *appended };
            counts.add(insert.key_delta());
            old.extend(insert.into_shard(shard));
        }
        for (LocatedCell { probe, staged, shard, found, layout, .. }, appended) in cells.into_iter().zip(of_others) {
            let shard = &mut *self.shards[shard].1;
            let found = found.filter(|_| shard.layout() == layout).or_else(|| shard.find(&probe));
            let (entry, delta) = (std::mem::take(&mut staged.entry), staged.delta);
            let insert = PendingInsert { probe, found, bytes: entry.into(), delta, appended: *appended };
            counts.add(insert.key_delta());
            old.extend(insert.into_shard(shard));
        }
        self.shared.apply_deltas(&counts);
        self.unlock(old, rotated);
        Lsn(appended.iter().map(|each| each.lsn).max().unwrap_or(0))
    }

    #[inline]
    fn locate<'c>(&self, cell: &'c [u8], staged: &'c mut StagedEntry) -> LocatedCell<'c> {
        let (index, probe) = (self.locked_index(cell), HashedKey::new(cell));
        let shard = &*self.shards[index].1;
        let found = shard.find(&probe);
        let growth = MemtableGrowth { reusable_lsn: shard.lsn_at(found).0, ..growth(shard, found, staged.entry.len()) };
        LocatedCell { probe, staged, shard: index, found, layout: shard.layout(), growth }
    }

    /// Unlocks the shards, and only then frees the replaced entries.
    fn unlock(&mut self, replaced: impl Sized, has_rotated: bool) {
        self.shards.clear();
        drop(replaced);
        if has_rotated {
            self.shared.wake_flush();
        }
    }

    fn current<'s>(&'s self, key: &'s Key<'_>) -> (Option<&'s [u8]>, Lsn) {
        self.staged_of(key).map_or_else(|| self.stored(key), |staged| (Some(staged.record()), Lsn(0)))
    }

    /// The record of `key` before this transaction.
    #[inline]
    fn stored<'s>(&'s self, key: &'s Key<'_>) -> (Option<&'s [u8]>, Lsn) {
        if let Some(record) = &key.table_record {
            return (record.as_deref(), Lsn(0));
        }
        let look = self.shards[key.shard].1.lookup_at(key.found, &key.probe);
        look.record.flatten().map_or((None, Lsn(0)), |entry| (Some(entry.value()), entry.lsn()))
    }

    fn staged_of(&self, key: &Key<'_>) -> Option<&StagedEntry> {
        key.staged.and_then(|index| self.staged.get(index)).map(|changed| &changed.staged)
    }

    fn index(&mut self, key: &[u8]) -> Option<usize> {
        // This is usually the same slice that `next_key` returned.
        let matches_key = |index: &usize| {
            let known = self.keys[*index].probe.key();
            std::ptr::eq(known, key) || known == key
        };
        let Some(index) = self.expected().filter(matches_key) else {
            let index = self.keys.binary_search_by(|other| other.probe.key().cmp(key)).ok()?;
            self.next = self.keys[index].first_position + 1;
            return Some(index);
        };
        self.next += 1;
        Some(index)
    }
}
