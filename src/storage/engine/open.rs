//! Opens and closes the engine: the directory lock, the tables, WAL replay and the background threads.
//!
//! Startup first reads everything: tables, key counts and WAL. It changes files only once they are consistent, and in
//! an order such that nothing durable references a removed file.
//!
//! Invariant: a start that rejects a corrupt store has changed nothing, and one that fails later leaves a state that
//! the next start can recover.

use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::{io, iter};

use annulus_base::types::Lsn;
use annulus_env::{Disk, Env, FileLock, Priority, Step, Wake};
use parking_lot::{FairMutex, Mutex, RwLock};

use crate::engine::commit::{Committer, request_queue};
use crate::engine::corruption::CorruptTables;
use crate::engine::due_index::DueIndex;
use crate::engine::flush::Flusher;
use crate::engine::reserve::{DiskReserve, room};
use crate::engine::{Engine, EngineShared, PaddedShard, Wakers};
use crate::error::Error;
use crate::filter::Filter;
use crate::finding::Finding;
use crate::key_counts::{SavedCounts, SlotDb};
use crate::memtable::{HashedKey, MemtableEntry, Shard};
use crate::options::Options;
use crate::table_set::{Compactor, LoadedTables, ManifestEdit, RangeDrop};
use crate::wal::{ReplayedOp, Truncation, Wal, WalMetadata, WalRecovery, Write, replay};

/// The lock file that keeps a second process out.
pub(crate) const LOCK: &str = "lock";

impl Engine {
    /// Opens the store in `options.dir`, creating it if needed. `filter` is the compaction filter.
    ///
    /// # Errors
    /// `LockedKeys` if it is already open; `Corrupt` if durable data cannot be read; `FutureFormat`; any I/O error.
    pub fn open(env: &Env, options: Options, filter: Arc<dyn Filter>) -> Result<Engine, Error> {
        let disk = &env.disk;
        make_dir(&**disk, &options.dir)?;
        let lock = lock(&**disk, &options)?;
        let room = room(&**disk, &options);
        let options = options.shrink_to_fit(room);
        let mut found = LoadedTables::read(env, &options)?;
        found.findings.iter().for_each(warn_of_finding);
        let (memory, mut log) = RecoveredMemtable::recover(&**disk, &options, (&mut found, &*filter))?;
        // Nothing was modified before this point.
        let spare = DiskReserve::new(Arc::clone(disk), options.dir.clone(), options.unit_bytes());
        found.init_if_new()?;
        log.make_durable()?;
        let mut replayed = log.replayed();
        let cut = replayed.truncation.take();
        let segments = log.kept().chain([replayed.next_generation]).collect();
        let known = WalMetadata { segments: Some(segments), logged_to: log.end, ..memory.wal.clone() };
        let begun = Wal::create(env, &options, replayed, memory.bytes)?;
        let tables = found.open(env, &options, known)?;
        log.truncate_tail(&**disk, &options.dir)?;
        cut.iter().for_each(warn_of_truncation);
        tables.drop_logged(&memory.logged_drops)?;
        let registering = tables.clone();
        begun.register_with(Box::new(move |generation| {
            registering.record_wal_edit(&ManifestEdit { segments: vec![generation], ..ManifestEdit::default() })
        }));
        let compactor = tables.compactor(Arc::clone(&filter));
        let (wal_requests, requests) = request_queue();
        let shared = Arc::new(EngineShared {
            env: env.clone(),
            slot_shift: options.layout.slots_per_partition().trailing_zeros(),
            options,
            filter,
            _lock: lock,
            wakers: OnceLock::new(),
            drops: AtomicU64::new(0),
            longest_fetch_us: AtomicU64::new(0),
            marked_lsn: AtomicU64::new(begun.appended()),
            wal: begun,
            tables,
            compaction_queue: Arc::clone(compactor.queue()),
            database_keys: memory.database_keys(),
            closing: AtomicBool::new(false),
            is_locked_exclusively: AtomicBool::new(false),
            locked_keys: Mutex::default(),
            entry_size: OnceLock::new(),
            wal_requests,
            is_commit_wanted: AtomicBool::new(false),
            commit_target: AtomicU64::new(0),
            requested: AtomicU64::new(0),
            expedited: AtomicU64::new(0),
            writers: AtomicU64::new(0),
            staged_bytes: Arc::default(),
            stalls: AtomicU64::new(0),
            slow_downs: AtomicU64::new(0),
            background: Default::default(),
            due: DueIndex::default(),
            shards: memory.shards.into_iter().map(|shard| PaddedShard(Mutex::new(shard))).collect(),
            hook: RwLock::new(None),
            flusher: FairMutex::new(Flusher::new(spare)),
            drop_lock: FairMutex::new(()),
            hash_recovery: FairMutex::new(None),
            unlogged: Mutex::default(),
            last_error: Mutex::new(None),
            corrupt_tables: CorruptTables::default(),
        });
        shared.start(Committer::new(Arc::clone(&shared), requests), compactor);
        Ok(Engine { shared })
    }

    /// Starts `count` more compaction threads. Large compactions are divided among all of them by key range, so the
    /// [`Filter`] is then called concurrently.
    pub fn add_compaction_threads(&self, count: usize) {
        for _ in 0..count {
            let shared = Arc::clone(&self.shared);
            let step = Box::new(move || shared.compaction_helper_thread());
            self.shared.compaction_queue.add_helper(self.shared.drive("compaction", step));
        }
    }

    /// Makes this store's background IO take turns with that of `other`, which is on the same disk.
    pub fn share_disk_queue(&self, other: &Engine) {
        self.shared.tables.context().queue.store(other.shared.tables.context().queue.load_full());
    }

    /// Lowers [`Options::open_tables`] to `limit` if it is higher, and closes the excess files.
    pub fn lower_open_tables_limit(&self, limit: usize) {
        self.shared.tables.open_tables().lower_limit(limit);
    }

    /// Leaves the files as [`Engine::close`] does, for an engine that is still shared. It stays usable.
    ///
    /// # Errors
    /// As [`Engine::write_out`].
    pub fn sync_for_exit(&self) -> Result<(), Error> {
        // Recording the WAL's end lets recovery distinguish corruption of any record from a torn tail.
        let end = self.shared.sync_wal()?;
        match self.shared.wal.rejection() {
            Some(error @ Error::Poisoned { .. }) => Err(error),
            _ => self.shared.tables.record_wal_end(Lsn(end)),
        }
    }

    /// Writes and fsyncs the WAL and stops the threads. The memtables are not flushed; their contents stay in the WAL.
    ///
    /// # Errors
    /// As [`Engine::write_out`]; the threads are stopped regardless.
    pub fn close(self) -> Result<(), Error> {
        let synced = self.sync_for_exit();
        self.shared.closing.store(true, Ordering::Release);
        for thread in self.shared.threads() {
            thread.wake();
            thread.join();
        }
        synced
    }
}

fn warn_of_finding(finding: &Finding) {
    tracing::warn!(file = %finding.path.display(), offset = finding.offset, "{}", finding.what);
}

/// Logs a warning about a truncated WAL.
fn warn_of_truncation(Truncation { path, offset, bytes }: &Truncation) {
    tracing::warn!(
        file = %path.display(), offset, bytes,
        "truncated the WAL at an unreadable frame; the truncated part is not known to have been durable, but valid \
         frames followed it: the cause is a power loss or a damaged disk"
    );
}

/// Creates the directory and syncs its parent, so that it survives a crash.
fn make_dir(disk: &dyn Disk, dir: &Path) -> Result<(), Error> {
    let parent = match dir.parent() {
        Some(parent) if parent.as_os_str().is_empty() => Path::new("."),
        Some(parent) => parent,
        None => dir,
    };
    disk.make_dir(dir).and_then(|()| disk.sync_dir(parent)).map_err(|source| Error::io(dir, source))
}

fn lock(disk: &dyn Disk, options: &Options) -> Result<Box<dyn FileLock>, Error> {
    let path = options.dir.join(LOCK);
    disk.lock(&path).map_err(|source| match source.kind() {
        io::ErrorKind::WouldBlock => Error::Locked { path },
        _ => Error::io(&path, source),
    })
}

impl EngineShared {
    /// All background threads.
    pub(super) fn threads(&self) -> Vec<Arc<dyn Wake>> {
        let fixed = self.wakers.get().into_iter().flat_map(|wakes| [&wakes.commit, &wakes.flush, &wakes.compaction]);
        fixed.cloned().chain(self.compaction_queue.helpers()).collect()
    }

    /// Starts a task that yields the CPU to clients, except while their writes wait for it.
    fn drive(self: &Arc<Self>, name: &'static str, step: Box<dyn FnMut() -> Step + Send>) -> Arc<dyn Wake> {
        let shared = Arc::clone(self);
        self.env.pool.drive_boosted(name, Box::new(move || shared.wal.with_buffer(|buffer| buffer.is_behind())), step)
    }

    fn start(self: &Arc<Self>, mut committer: Committer, mut compactor: Compactor) {
        let engine = Arc::downgrade(self);
        let on_damage = move |error: &Error| {
            if let Some(engine) = engine.upgrade() {
                engine.record_corruption(error);
            }
        };
        self.tables.context().on_damage.get_or_init(|| Box::new(on_damage));
        let pool = &self.env.pool;
        let flushing = Arc::clone(self);
        let compacting = Arc::clone(self);
        let wakes = Wakers {
            commit: pool.drive("commit", Priority::Normal, Box::new(move || committer.step())),
            flush: self.drive("flush", Box::new(move || flushing.flush_thread())),
            compaction: self.drive("compaction", Box::new(move || compacting.compaction_thread(&mut compactor))),
        };
        // Wake-ups before this line were lost, which is harmless: each thread checks for work by itself.
        let _ = self.wakers.set(wakes);
    }
}

/// Loads the key counts of the last flush, or recomputes them if they are corrupt.
fn load_key_counts(found: &mut LoadedTables, (options, filter): (&Options, &dyn Filter)) -> Result<SavedCounts, Error> {
    let what = match found.key_counts() {
        Ok(saved) => return Ok(saved.unwrap_or_default()),
        Err(error @ Error::Corrupt { .. }) if found.can_recount() => error.to_string(),
        Err(error) => return Err(error),
    };
    tracing::warn!(%what, "key counts are damaged: rebuilding them from all SSTables, which may take a while");
    found.recount(options.layout, &|key, value| filter.count(key, value))
}

/// The memtable being rebuilt by WAL replay.
struct RecoveredMemtable {
    shards: Vec<Shard>,
    slot_shift: u32,
    bytes: u64,
    /// Range drops that are in the WAL but not in the manifest.
    logged_drops: Vec<RangeDrop>,
    /// The manifest's information about the WAL.
    wal: WalMetadata,
}

impl RecoveredMemtable {
    fn recover(
        disk: &dyn Disk,
        options: &Options,
        (found, filter): (&mut LoadedTables, &dyn Filter),
    ) -> Result<(Self, WalRecovery), Error> {
        let partitions = usize::from(options.layout.partitions());
        let saved = load_key_counts(found, (options, filter))?;
        if saved.partitions.iter().any(|(partition, _)| *partition >= partitions) {
            return Err(Error::corrupt(&options.dir, 0, "the key counts name a partition that does not exist"));
        }
        let known = found.wal_metadata(Some(saved.generation));
        let flushed_to = found.flushed_to();
        let mut memory = RecoveredMemtable {
            shards: iter::repeat_with(Shard::default).take(partitions).collect(),
            slot_shift: options.layout.slots_per_partition().trailing_zeros(),
            bytes: 0,
            logged_drops: Vec::new(),
            wal: known,
        };
        for (partition, key_counts) in saved.partitions {
            *memory.shards[partition].key_counts_mut() = key_counts;
        }
        let mut drops: Vec<RangeDrop> = found.drops().filter(|drop| drop.lsn > flushed_to).collect();
        drops.sort_by_key(|drop| drop.lsn);
        // Drops are sequential, so the manifest contains every drop before the last one it contains.
        let known = drops.last().map_or(flushed_to, |drop| drop.lsn);
        let mut drops = drops.into_iter().peekable();
        let known_log = memory.wal.clone();
        let recovery = replay(disk, &options.dir, &known_log, &mut |change| match change {
            ReplayedOp::Write(write) => {
                while let Some(drop) = drops.next_if(|drop| drop.lsn <= write.lsn) {
                    memory.apply_drop(drop);
                }
                memory.apply(&write);
            }
            ReplayedOp::Drop(drop) if drop.lsn > known => {
                memory.logged_drops.push(drop.clone());
                memory.apply_drop(drop);
            }
            ReplayedOp::Drop(_) => {}
        })?;
        drops.for_each(|drop| memory.apply_drop(drop));
        memory.shards.iter_mut().for_each(|shard| shard.set_generation(recovery.next_generation));
        Ok((memory, recovery))
    }

    fn index_of(&self, key: &[u8]) -> usize {
        (usize::from(SlotDb::from_key(key).slot) >> self.slot_shift).min(self.shards.len() - 1)
    }

    fn shard_of(&mut self, key: &[u8]) -> &mut Shard {
        let index = self.index_of(key);
        &mut self.shards[index]
    }

    fn apply(&mut self, write: &Write<'_>) {
        let entry = MemtableEntry::from_parts(write.key, write.value, write.lsn);
        let grown = entry.footprint();
        let probe = HashedKey::new(write.key);
        let shard = self.shard_of(write.key);
        let found = shard.lookup(&probe).found;
        let old = shard.put(0, found, entry);
        if write.delta.changes_counts() {
            shard.key_counts_mut().apply(SlotDb::from_key(write.key), &write.delta);
        }
        self.bytes = self.bytes + grown - old.map_or(0, |old| old.footprint());
    }

    fn apply_drop(&mut self, drop: RangeDrop) {
        let drop = Arc::new(drop);
        let shards = self.index_of(&drop.from)..=self.index_of(&drop.to);
        for shard in self.shards.get_mut(shards).unwrap_or_default() {
            shard.key_counts_mut().clear_range(&drop.from, &drop.to);
            let gone = shard.apply_drop(&drop);
            self.bytes -= gone.iter().map(MemtableEntry::footprint).sum::<u64>();
        }
    }

    fn database_keys(&self) -> Box<[AtomicI64]> {
        let counts: Box<[AtomicI64]> = iter::repeat_with(AtomicI64::default).take(256).collect();
        for (database, keys) in self.shards.iter().flat_map(|shard| shard.key_counts().databases()) {
            counts[usize::from(database)].fetch_add(keys, Ordering::Relaxed);
        }
        counts
    }
}
