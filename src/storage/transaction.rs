//! Several keys changed as one: `begin` locks their shards, changes are staged, `commit` logs them in one frame.
//!
//! Invariant: shards are locked in ascending order and stay locked until the end, so that nobody sees a part.
//! Invariant: all records go to the log under one hold of its buffer: they are in one frame, and survive a crash all or none.
//! Invariant: of each key one entry takes effect, the last one: see `staging`.
//! Invariant: nothing is inserted before `commit`, so where `begin` found an entry it still is when it is read or replaced.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use parking_lot::{Mutex, MutexGuard};
use smallvec::{SmallVec, smallvec};

use crate::storage::draft::{Draft, Fetched, Read, Verdict};
use crate::storage::engine::{Ahead, Change, Counts, Engine, Insert, See, Shared, growth};
use crate::storage::error::Error;
use crate::storage::log::Growth;
use crate::storage::memtable::{Look, Position, Probe, Shard};
use crate::storage::staging::{Share, Staged};
use crate::storage::table::prefix;
use crate::types::Stamp;

/// As many keys as are put in order without an allocation.
const FEW: usize = 4;
/// Keys whose entries the processor fetches at the same time.
const SIDE_BY_SIDE: usize = 16;

/// Locks a shard, or gives up.
type Lock<'a> = fn(&'a Mutex<Shard>) -> Option<MutexGuard<'a, Shard>>;

/// What is to be done with the keys.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Access {
    /// They are looked at, which nothing keeps from it that keeps writes back.
    #[default]
    Look,
    /// They are changed.
    Change,
}

/// What came of the wish to begin.
#[expect(clippy::large_enum_variant, reason = "a box would be asked for at each command on several keys")]
#[must_use]
pub enum Begin<'a> {
    /// The keys are locked.
    Ready(Transaction<'a>),
    /// Only a device knows the record of some key. Fetch the keys and try again.
    Cold,
    /// The engine is behind with its background work. Try again a little later.
    Stalled,
    /// There is no room for what the tables have of the keys.
    Large,
}

/// Why keys that are locked cannot be worked on, as in [`Begin`], which is too long to be handed round.
enum Obstacle {
    Cold,
    Large,
}

/// Some keys, locked. Dropped without `commit`, it has changed nothing.
pub struct Transaction<'a> {
    shared: &'a Shared,
    access: Access,
    /// Bytes of records that may still be held.
    room: usize,
    shards: SmallVec<[(usize, MutexGuard<'a, Shard>); FEW]>,
    /// Each once, in ascending order.
    keys: Vec<Key<'a>>,
    /// The keys in the order in which they were named, as indices.
    named: SmallVec<[usize; FEW]>,
    /// Which of those named is expected next: commands mostly come to their keys in that order, scripts again and again to the last
    /// one, and then no key has to be searched for.
    next: usize,
    /// Of each key that was changed its newest state, in the order of their first changes.
    staged: SmallVec<[Changed; 1]>,
    /// What was written beside the keys, see [`Transaction::read_beside`].
    beside: BTreeMap<Vec<u8>, Staged>,
    share: Share,
    /// Whether every change is let in, or only what gives space back.
    is_open: bool,
    /// Why the changes cannot take effect.
    refusal: Option<Error>,
}

/// One of the keys, with what it has now.
struct Key<'a> {
    probe: Probe<'a>,
    /// Its shard, as an index of those locked.
    shard: usize,
    /// Its active entry, which the commit replaces.
    found: Option<Position>,
    /// What the tables have; outer `None` if memory knows the key.
    table_record: Option<Option<Vec<u8>>>,
    /// Where it was named first.
    named: usize,
    /// What is staged for it, as an index.
    staged: Option<usize>,
}

/// A key that was changed.
struct Changed {
    /// Which, as an index of the keys.
    key: usize,
    staged: Staged,
    /// Known before the commit, which must not look for it while it keeps others from the log.
    growth: Growth,
}

impl Engine {
    /// Locks `keys`, if all of them can be read without waiting; `fetched` is sorted, as [`Engine::fetch`] gives it. Of records
    /// from tables it holds `room` bytes at most.
    ///
    /// # Errors
    /// As [`Engine::update`].
    pub fn begin<'a>(
        &'a self,
        keys: &[&'a [u8]],
        fetched: &[Fetched],
        (access, room): (Access, usize),
    ) -> Result<Begin<'a>, Error> {
        self.begin_by(keys, fetched, (access, room), |shard| Some(shard.lock()))
    }

    /// The same, but `Stalled` too where somebody else has the lock of a key.
    ///
    /// # Errors
    /// As [`Engine::update`].
    pub fn begin_at_once<'a>(&'a self, keys: &[&'a [u8]], wish: (Access, usize)) -> Result<Begin<'a>, Error> {
        self.begin_by(keys, &[], wish, Mutex::try_lock)
    }

    fn begin_by<'a>(
        &'a self,
        keys: &[&'a [u8]],
        fetched: &[Fetched],
        (access, room): (Access, usize),
        lock: Lock<'a>,
    ) -> Result<Begin<'a>, Error> {
        let shared = self.shared();
        let is_open = shared.log.is_open();
        if access == Access::Change
            && !is_open
            && let Some(held) = shared.hold_back()
        {
            return held.map(|_| Begin::Stalled);
        }
        // The prefixes stand beside each other, so that sorting seldom has to look at a key.
        let mut sorted: SmallVec<[_; FEW]> =
            keys.iter().enumerate().map(|(named, key)| (prefix(key), *key, named)).collect();
        sorted.sort_unstable();
        let (keys, named) = (Vec::with_capacity(keys.len()), smallvec![0; keys.len()]);
        let (shards, staged, beside) = (SmallVec::new(), SmallVec::new(), BTreeMap::new());
        let (next, refusal, share) = (0, None, Share::default());
        let mut transaction =
            Transaction { shared, access, room, shards, keys, named, next, staged, beside, share, is_open, refusal };
        for (_, key, named) in sorted {
            let is_new = transaction.keys.last().is_none_or(|last| last.probe.key() != key);
            if is_new && !transaction.add((key, named), lock) {
                return Ok(Begin::Stalled);
            }
            transaction.named[named] = transaction.keys.len() - 1;
        }
        Ok(match transaction.look_up(fetched)? {
            None => Begin::Ready(transaction),
            Some(Obstacle::Cold) => Begin::Cold,
            Some(Obstacle::Large) => Begin::Large,
        })
    }
}

impl<'a> Transaction<'a> {
    /// Locks a key that is behind all others; whether that can be now.
    fn add(&mut self, (key, named): (&'a [u8], usize), lock: Lock<'a>) -> bool {
        let (index, probe) = (self.shared.shard_index(key), Probe::new(key));
        if self.shards.last().is_none_or(|(last, _)| *last != index) {
            let Some(locked) = lock(self.shared.shard(index)) else { return false };
            self.shards.push((index, locked));
        }
        let shard = self.shards.len() - 1;
        self.keys.push(Key { probe, shard, found: None, table_record: None, named, staged: None });
        self.access == Access::Look || !self.shards[shard].1.is_held()
    }

    /// Remembers where the records of all keys are; or says why that cannot be now.
    fn look_up(&mut self, fetched: &[Fetched]) -> Result<Option<Obstacle>, Error> {
        let Transaction { shared, shards, keys, room, .. } = self;
        for keys in keys.chunks_mut(SIDE_BY_SIDE) {
            if keys.len() > 1 {
                keys.iter().for_each(|key| shards[key.shard].1.approach(key.probe.tag()));
                keys.iter().for_each(|key| shards[key.shard].1.arrive(key.probe.tag()));
            }
            for key in keys {
                let Look { found, record } = shards[key.shard].1.look(&key.probe);
                key.found = found;
                if record.is_some() {
                    continue;
                }
                let consulted = shared.consult(key.probe.key(), Fetched::find(fetched, key.probe.key()))?;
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
    /// The key that comes next in the order in which they were named, or the last one.
    #[must_use]
    pub fn next_key(&self) -> Option<&'a [u8]> {
        self.expected().and_then(|index| self.keys.get(index)).map(|key| key.probe.key())
    }

    fn expected(&self) -> Option<usize> {
        self.named.get(self.next).or(self.named.last()).copied()
    }

    /// Shows the record of `key`, with the changes staged so far; `None` if the transaction did not begin with that key.
    pub fn read(&mut self, key: &[u8], see: See<'_>) -> Option<Stamp> {
        let index = self.index(key)?;
        let (record, stamp) = self.current(&self.keys[index]);
        see(record);
        Some(stamp)
    }

    /// Runs `change` on the record of `key` and stages what it puts. The stamp of what it saw; `None`, and nothing ran, if the
    /// transaction did not begin with that key.
    ///
    /// # Panics
    /// If it began to look at its keys.
    pub fn update(&mut self, key: &[u8], change: Change<'_>) -> Option<Stamp> {
        let index = self.index(key)?;
        let mut draft = Draft::new(key, !self.is_open);
        let of = &self.keys[index];
        let (record, stamp) = self.current(of);
        let verdict = change(record, &mut draft);
        if verdict == Verdict::Keep {
            return Some(stamp);
        }
        assert_eq!(self.access, Access::Change, "who only looks was let in beside a hold");
        let (entry, note) = draft.into_entry();
        if self.refusal.is_none() {
            let judged = if self.is_open { Ok(()) } else { self.shared.judge(verdict) };
            let replaced = self.staged_of(of).map_or(0, |staged| staged.entry.len());
            let staged = judged.and_then(|()| self.share.stage(&self.shared.staged_bytes, entry.len(), replaced));
            self.refusal = staged.err();
        }
        if self.refusal.is_some() {
            return Some(stamp);
        }
        let growth = growth(&self.shards[of.shard].1, of.found, entry.len());
        if let Some(changed) = of.staged.and_then(|staged| self.staged.get_mut(staged)) {
            changed.growth = growth;
            drop(changed.staged.follow((entry, note)));
        } else {
            self.keys[index].staged = Some(self.staged.len());
            self.staged.push(Changed { key: index, staged: Staged { entry, note }, growth });
        }
        Some(stamp)
    }

    /// As [`Engine::read`], for a cell that belongs to one of the keys: it lies in the same shard, which is locked.
    ///
    /// # Errors
    /// A table could not be read.
    pub fn read_beside(&self, cell: &[u8], fetched: &[Fetched], see: See<'_>) -> Result<Read, Error> {
        if let Some(staged) = self.beside.get(cell) {
            see(Some(staged.record()));
            return Ok(Read::Done(Stamp(0)));
        }
        if let Some(record) = self.shard_of(cell).look(&Probe::new(cell)).record {
            see(record.map(|entry| entry.value()));
            return Ok(Read::Done(record.map_or(Stamp(0), |entry| entry.stamp())));
        }
        Ok(match self.shared.consult(cell, Fetched::find(fetched, cell))?.record() {
            Some(record) => {
                see(record);
                Read::Done(Stamp(0))
            }
            None => Read::Cold,
        })
    }

    /// As [`Engine::approach`], for such a cell.
    #[must_use]
    pub fn approach(&self, cell: &[u8]) -> Ahead {
        let ahead = Ahead { shard: self.locked_index(cell), tag: Probe::new(cell).tag() };
        self.shards[ahead.shard].1.approach(ahead.tag);
        ahead
    }

    /// As [`Engine::arrive`].
    pub fn arrive(&self, ahead: Ahead) {
        self.shards[ahead.shard].1.arrive(ahead.tag);
    }

    /// Stages a record for such a cell. It is let in if the change of the key is that it belongs to. `keys` is by how much the cells of
    /// its slot and database get more.
    pub fn put_beside(&mut self, cell: Vec<u8>, record: &[u8], keys: i8) {
        assert_eq!(self.access, Access::Change, "who only looks was let in beside a hold");
        let (entry, note) = Draft::beside(&cell, record, keys).into_entry();
        let place = self.beside.entry(cell);
        let replaced = if let Entry::Occupied(staged) = &place { staged.get().entry.len() } else { 0 };
        if self.refusal.is_none() {
            self.refusal = self.share.stage(&self.shared.staged_bytes, entry.len(), replaced).err();
        }
        if self.refusal.is_some() {
            return;
        }
        match place {
            Entry::Occupied(mut staged) => drop(staged.get_mut().follow((entry, note))),
            Entry::Vacant(place) => _ = place.insert(Staged { entry, note }),
        }
    }

    fn shard_of(&self, cell: &[u8]) -> &Shard {
        &self.shards[self.locked_index(cell)].1
    }

    fn locked_index(&self, cell: &[u8]) -> usize {
        let index = self.shared.shard_index(cell);
        let found = self.shards.binary_search_by_key(&index, |(index, _)| *index);
        found.expect("a cell lies in the shard of its key")
    }

    /// Whether the changes so far could take effect. If not, the transaction has to be dropped.
    ///
    /// # Errors
    /// As [`Transaction::commit`].
    pub fn check(&mut self) -> Result<(), Error> {
        self.refusal.take().map_or(Ok(()), Err)
    }

    /// Makes all changes take effect. The stamp of the last, or of the newest record among the keys if there is none.
    ///
    /// # Errors
    /// `Full` if the disk has no room for one of the changes, `TooMuch` if they are too long together; none took effect. What stops a commit later shows when its
    /// stamp does not become durable.
    #[inline]
    pub fn commit(mut self) -> Result<Stamp, Error> {
        self.check()?;
        if !self.beside.is_empty() || self.staged.len() > 1 {
            return Ok(self.commit_many());
        }
        Ok(match self.staged.pop() {
            Some(changed) => self.commit_one(changed),
            None => self.keys.iter().map(|key| self.current(key).1).max().unwrap_or_default(),
        })
    }

    /// What most scripts and transactions come to, done as [`Engine::update`] does it.
    fn commit_one(&mut self, Changed { key, staged: Staged { entry, note }, growth }: Changed) -> Stamp {
        let Key { probe, shard, found, .. } = self.keys[key];
        let appended = self.shared.log.append(&note, &entry, growth);
        let old = self.shared.insert(&mut self.shards[shard].1, Insert { probe, found, bytes: entry, note, appended });
        self.unlock(old, appended.rotated);
        Stamp(appended.stamp)
    }

    fn commit_many(&mut self) -> Stamp {
        let (staged, beside) = (std::mem::take(&mut self.staged), std::mem::take(&mut self.beside));
        let mut appended = SmallVec::<[_; FEW]>::with_capacity(staged.len() + beside.len());
        let growth_of = |(cell, staged): (&Vec<u8>, &Staged)| {
            let shard = self.shard_of(cell);
            growth(shard, shard.find(&Probe::new(cell)), staged.entry.len())
        };
        let growths: Vec<Growth> = beside.iter().map(growth_of).collect();
        let records = staged.iter().map(|Changed { staged, growth, .. }| (&staged.note, &*staged.entry, *growth));
        let others = beside.values().zip(&growths).map(|(staged, growth)| (&staged.note, &*staged.entry, *growth));
        let records = records.chain(others);
        let rotated = self.shared.log.append_all((&[], self.share.bytes()), records, |each| appended.push(each));
        let (mut old, mut counts) = (SmallVec::<[_; FEW]>::with_capacity(appended.len()), Counts::default());
        let (of_keys, of_others) = appended.split_at(staged.len());
        for (Changed { key, staged: Staged { entry, note }, .. }, appended) in staged.into_iter().zip(of_keys) {
            let key = &self.keys[key];
            let shard = &mut *self.shards[key.shard].1;
            let probe = key.probe;
            // What was inserted before may have moved the entry.
            let found = key.found.and_then(|_| shard.find(&probe));
            let insert = Insert { probe, found, bytes: entry, note, appended: *appended };
            counts.add(insert.growth());
            old.extend(insert.into_shard(shard));
        }
        for ((cell, Staged { entry, note }), appended) in beside.into_iter().zip(of_others) {
            let (index, probe) = (self.locked_index(&cell), Probe::new(&cell));
            let shard = &mut *self.shards[index].1;
            let insert = Insert { probe, found: shard.find(&probe), bytes: entry, note, appended: *appended };
            counts.add(insert.growth());
            old.extend(insert.into_shard(shard));
        }
        self.shared.count(&counts);
        self.unlock(old, rotated);
        Stamp(appended.last().map_or(0, |last| last.stamp))
    }

    /// Lets others at the keys, and only then frees the entries that were replaced.
    fn unlock(&mut self, replaced: impl Sized, has_rotated: bool) {
        self.shards.clear();
        drop(replaced);
        if has_rotated {
            self.shared.wake_flush();
        }
    }

    fn current<'s>(&'s self, key: &'s Key<'_>) -> (Option<&'s [u8]>, Stamp) {
        if let Some(staged) = self.staged_of(key) {
            return (Some(staged.record()), Stamp(0));
        }
        if let Some(record) = &key.table_record {
            return (record.as_deref(), Stamp(0));
        }
        let look = self.shards[key.shard].1.look_from(key.found, &key.probe);
        look.record.flatten().map_or((None, Stamp(0)), |entry| (Some(entry.value()), entry.stamp()))
    }

    fn staged_of(&self, key: &Key<'_>) -> Option<&Staged> {
        key.staged.and_then(|index| self.staged.get(index)).map(|changed| &changed.staged)
    }

    fn index(&mut self, key: &[u8]) -> Option<usize> {
        // Mostly it is the very slice that `next_key` has lent.
        let is_it = |index: &usize| {
            let known = self.keys[*index].probe.key();
            std::ptr::eq(known, key) || known == key
        };
        let Some(index) = self.expected().filter(is_it) else {
            let index = self.keys.binary_search_by(|other| other.probe.key().cmp(key)).ok()?;
            self.next = self.keys[index].named + 1;
            return Some(index);
        };
        self.next += 1;
        Some(index)
    }
}
