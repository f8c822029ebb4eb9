//! The ledger: a node's durable metadata in one small file, kept in two copies.
//!
//! The file is replaced as a whole, in every durability mode: write a temporary file, fsync it, rename it and fsync the
//! directory. `format.rs` has the encoding and `copies.rs` the order of these steps.
//!
//! Invariant: a state is published only after it is durable, so that it survives along with everything done because of
//! it.
//!
//! Invariant: a node's identity never changes, and its incarnation, clock floor and flush times never decrease.
//!
//! Invariant: a vote on the next topology is durable before it is sent, and is discarded only by the write that makes
//! that topology durable.
//!
//! Invariant: data that was salvaged, copied for a restore or partly lost in a power failure is marked before it can be
//! used, and stays marked until the other members have repaired it.
//!
//! Invariant: only one process uses the ledger at a time. A lock file is held for as long as a handle exists. A
//! read-only user excludes others through the same file, but does not create it.
//!
//! Invariant: nothing depends on bytes that an earlier incarnation left in the page cache, because the device may have
//! failed. [`Ledger::raise`] rewrites everything, and precedes everything else that an incarnation does.
//!
//! Lock order: the single mutex of [`Ledger`] is held across a write. Readers do not take it.
//!
//! Deliberately not in this module: whether to initialise or reject an empty directory (the caller checks
//! [`Ledger::exists`]), keys and values, and the meaning of the topology's bytes.

mod candidate;
mod copies;
mod error;
mod format;
mod state;

pub use annulus_base::types::ClusterId;
pub use candidate::{Candidacy, Claim, FILES};
use std::collections::BTreeSet;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use annulus_base::types::{Incarnation, NodeId, NodeNumber, PartitionId, PartitionLayout};
use annulus_env::{Disk, FileLock, Random};
use annulus_model::causality::{Actor, MAX_INCARNATION, Time};
use annulus_model::membership::ProtocolLevel;
use arc_swap::ArcSwap;
use copies::{NAMES, ValidCopy};
pub use error::Error;
use parking_lot::FairMutex;
pub use state::{Cause, Facts, Membership, Running, Secret, SuspectData, TopologyValue};
pub(crate) use state::{Flush, KnownIncarnations, PartitionFacts};

/// The lock file that excludes other processes.
const LOCK_NAME: &str = "ledger.lock";

/// The node number of a cluster's founder.
const FOUNDER: NodeNumber = NodeNumber(1);

/// A handle to the node's durable metadata. Clones share it.
#[derive(Clone)]
pub struct Ledger {
    inner: Arc<Inner>,
}

struct Inner {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    _lock: Box<dyn FileLock>,
    shown: ArcSwap<Facts>,
    writer: FairMutex<Writer>,
}

/// The writer's state. Its mutex serialises writes.
struct Writer {
    /// The sequence number of the last write.
    sequence: u64,
    is_poisoned: bool,
}

/// A ledger opened read-only. No node can open the ledger while this value exists.
pub struct Reading {
    /// The ledger's state.
    pub facts: Facts,
    /// The error of one of the two copies, which the next start rewrites.
    pub copy_error: Option<Error>,
    _lock: Option<Box<dyn FileLock>>,
}

impl Ledger {
    /// Returns whether the data directory `dir` has a ledger.
    ///
    /// # Errors
    /// [`Error::Io`] if the directory cannot be read. A missing directory is not an error.
    pub fn exists(disk: &dyn Disk, dir: &Path) -> Result<bool, Error> {
        copies::exist(disk, dir)
    }

    /// Reads the ledger of the data directory `dir`, which may be on a read-only mount. Creates and changes nothing.
    ///
    /// # Errors
    /// Those of [`Ledger::open`].
    pub fn read(disk: &dyn Disk, dir: &Path) -> Result<Reading, Error> {
        let lock = disk.lock_to_read(&dir.join(LOCK_NAME)).map_err(|error| locked(error, dir))?;
        let ValidCopy { facts, copy_error, .. } = copies::read(disk, dir)?;
        Ok(Reading { facts, copy_error, _lock: lock })
    }

    /// Reads the ledger of the data directory `dir` without locking it. A running node may change it at any time.
    ///
    /// # Errors
    /// Those of [`Ledger::open`], except that a lock is not an error.
    pub fn peek(disk: &dyn Disk, dir: &Path) -> Result<Facts, Error> {
        copies::read(disk, dir).map(|found| found.facts)
    }

    /// Opens the ledger of the data directory `dir`. The incarnation must be raised before the first dot is issued.
    ///
    /// # Errors
    /// [`Error::Missing`], [`Error::Locked`], [`Error::Lost`], [`Error::Future`], or [`Error::Io`].
    pub fn open(disk: Arc<dyn Disk>, dir: &Path) -> Result<Self, Error> {
        if !Ledger::exists(&*disk, dir)? {
            return Err(Error::Missing { path: dir.join(NAMES[0]) });
        }
        let lock = take_lock(&*disk, dir)?;
        let found = copies::read(&*disk, dir)?;
        if let Some(copy_error) = &found.copy_error {
            tracing::warn!(flaw = %copy_error, "one of the two ledger copies is lost; rewriting it from the other");
        }
        // A process killed between the rename and the fsync leaves a state that is visible now but that a power loss
        // would undo. Make it durable before publishing it.
        disk.sync_dir(dir)?;
        Ok(Ledger::with(disk, dir, lock, found.facts, found.sequence))
    }

    /// Creates the ledger of a new node in `dir`, as the only member of a new cluster with the partitions of `layout`.
    ///
    /// # Errors
    /// [`Error::Exists`] if there is one already, [`Error::Locked`], or [`Error::Io`].
    pub fn found(disk: Arc<dyn Disk>, random: &dyn Random, dir: &Path, layout: PartitionLayout) -> Result<Self, Error> {
        let candidacy = Candidacy::begin(disk, random, dir)?;
        let membership = initial_membership(candidacy.id(), random, layout);
        candidacy.become_member(membership)
    }

    /// Writes a ledger with `facts` into `dir`, which must not have one, as part of a copy of a node and its store made
    /// at wall time `now_ms`. The copy is marked as restored, because starting from it is a restore.
    ///
    /// # Errors
    /// [`Error::Exists`] or [`Error::Io`].
    pub(crate) fn write_copy(disk: &dyn Disk, dir: &Path, facts: &Facts, now_ms: u64) -> Result<(), Error> {
        if Ledger::exists(disk, dir)? {
            return Err(Error::Exists { path: dir.join(NAMES[0]) });
        }
        let mut copy = Facts { has_store: true, ..facts.clone() };
        copy.mark_suspect(Cause::Restored, now_ms);
        copies::prepare(disk, dir, &copy, 1)?;
        Ok(copies::install(disk, dir)?)
    }

    fn with(disk: Arc<dyn Disk>, dir: &Path, lock: Box<dyn FileLock>, facts: Facts, sequence: u64) -> Self {
        let shown = ArcSwap::from_pointee(facts);
        let writer = FairMutex::new(Writer { sequence, is_poisoned: false });
        Ledger { inner: Arc::new(Inner { disk, dir: dir.to_owned(), _lock: lock, shown, writer }) }
    }

    /// The data directory, and the disk that it is on.
    #[must_use]
    pub fn place(&self) -> (&Arc<dyn Disk>, &Path) {
        (&self.inner.disk, &self.inner.dir)
    }

    /// Returns the current durable state. Never blocks.
    #[must_use]
    pub fn facts(&self) -> Arc<Facts> {
        self.inner.shown.load_full()
    }

    /// Returns whether a write failed halfway, so that the process must stop. Never blocks: returns `false` during a
    /// write.
    #[must_use]
    pub(crate) fn is_poisoned(&self) -> bool {
        self.inner.writer.try_lock().is_some_and(|writer| writer.is_poisoned)
    }

    /// Applies `change` to the state, makes the result durable and then publishes it. Blocks on the disk unless nothing
    /// changes.
    ///
    /// # Errors
    /// [`Error::Io`] or [`Error::TooLarge`] if nothing was changed. [`Error::Undecided`] if the outcome is unknown,
    /// after which every change returns [`Error::Poisoned`].
    ///
    /// # Panics
    /// If the change violates the module's invariants on identity, incarnation, clock or flushes.
    pub fn update(&self, change: impl FnOnce(&mut Facts)) -> Result<Arc<Facts>, Error> {
        let mut writer = self.inner.writer.lock();
        let old = self.facts();
        let mut facts = Facts::clone(&old);
        change(&mut facts);
        self.inner.put(&mut writer, &old, facts)
    }

    /// Durably records that a store exists. Must be called before any write to the store is acknowledged.
    ///
    /// # Errors
    /// Those of [`Ledger::update`].
    pub fn record_store(&self) -> Result<(), Error> {
        self.update(|facts| facts.has_store = true).map(|_| ())
    }

    /// Starts a new incarnation, higher than every earlier one and at least the wall time `now_ms`, and returns the
    /// actor to write as. Called at every start, and whenever data of owned partitions was dropped or wiped.
    ///
    /// # Errors
    /// Those of [`Ledger::update`]; [`Error::NoIncarnationLeft`].
    pub fn raise(&self, now_ms: u64) -> Result<Actor, Error> {
        self.begin_incarnation(now_ms, |_| ())
    }

    /// Like [`Ledger::raise`], and records the node as `running` until [`Ledger::end`]. If the previous incarnation may
    /// have lost data, the same write marks that.
    ///
    /// # Errors
    /// Those of [`Ledger::raise`].
    pub fn begin(&self, now_ms: u64, running: Running) -> Result<Actor, Error> {
        self.begin_incarnation(now_ms, |facts| facts.run(running, now_ms))
    }

    /// Records a clean shutdown: all data is on disk.
    ///
    /// # Errors
    /// Those of [`Ledger::update`].
    pub fn end(&self) -> Result<(), Error> {
        self.update(|facts| facts.running = None).map(|_| ())
    }

    /// Withdraws the record of a clean shutdown, because something that it left on disk was lost.
    ///
    /// # Errors
    /// Those of [`Ledger::update`].
    pub fn forget_end(&self) -> Result<(), Error> {
        self.update(|facts| facts.running = Some(facts.running.unwrap_or_default())).map(|_| ())
    }

    /// Clears the mark `suspect_data`, after the other members have repaired everything that was lost.
    ///
    /// # Errors
    /// Those of [`Ledger::update`].
    pub(crate) fn make_up_for(&self, suspect_data: SuspectData) -> Result<(), Error> {
        self.update(|facts| {
            if facts.awaits_repair_of(suspect_data) {
                facts.suspect_data = None;
                facts.intact.clear();
            }
        })
        .map(|_| ())
    }

    /// Records that the other members have repaired what `partitions` lost at `suspect_data`.
    ///
    /// # Errors
    /// Those of [`Ledger::update`].
    pub(crate) fn mark_intact(
        &self,
        suspect_data: SuspectData,
        partitions: &BTreeSet<PartitionId>,
    ) -> Result<(), Error> {
        self.update(|facts| {
            if facts.awaits_repair_of(suspect_data) {
                facts.intact.extend(partitions);
            }
        })
        .map(|_| ())
    }

    /// Marks the data as a restored copy, as reported by other members at wall time `now_ms`.
    ///
    /// # Errors
    /// Those of [`Ledger::update`].
    pub fn mark_restored(&self, now_ms: u64) -> Result<(), Error> {
        self.update(|facts| facts.mark_suspect(Cause::Restored, now_ms)).map(|_| ())
    }

    /// Marks the `damaged` partitions as salvaged at wall time `now_ms` by the current incarnation, which continues.
    ///
    /// # Errors
    /// Those of [`Ledger::update`].
    pub(crate) fn mark_salvaged_online(&self, damaged: &BTreeSet<PartitionId>, now_ms: u64) -> Result<(), Error> {
        self.update(|facts| facts.mark_damaged(damaged, now_ms)).map(|_| ())
    }

    /// Marks the data as salvaged at wall time `now_ms` and starts a new incarnation in the same write, so that no dot
    /// is issued twice whatever the WAL has lost. All flushes must be carried out again, because the data that they
    /// dropped may be back. Must be called before the salvage changes anything.
    ///
    /// # Errors
    /// Those of [`Ledger::raise`].
    pub fn mark_salvaged(&self, now_ms: u64) -> Result<Actor, Error> {
        self.begin_incarnation(now_ms, |facts| {
            facts.mark_suspect(Cause::Salvaged, now_ms);
            facts.flushes.values_mut().for_each(|flush| flush.is_applied = false);
        })
    }

    /// Marks the store as lost at wall time `now_ms`, like a salvage that finds nothing. The next start creates a new
    /// store.
    ///
    /// # Errors
    /// Those of [`Ledger::raise`].
    pub fn mark_store_lost(&self, now_ms: u64) -> Result<Actor, Error> {
        self.begin_incarnation(now_ms, |facts| {
            facts.mark_suspect(Cause::Salvaged, now_ms);
            facts.has_store = false;
        })
    }

    fn begin_incarnation(&self, now_ms: u64, change: impl FnOnce(&mut Facts)) -> Result<Actor, Error> {
        let mut writer = self.inner.writer.lock();
        let old = self.facts();
        let last = old.incarnation;
        if last >= MAX_INCARNATION {
            return Err(Error::NoIncarnationLeft { path: self.inner.path(), incarnation: last });
        }
        // A restored disk image has an old incarnation, and the wall time lifts it above those used since. A wall clock
        // beyond the representable range is clamped, so that it does not use up all incarnations at once.
        let wall = Time::from_ms(now_ms).wall_ms();
        let mut facts = Facts::clone(&old);
        facts.incarnation = Incarnation((last.0 + 1).max(wall));
        change(&mut facts);
        Ok(self.inner.put(&mut writer, &old, facts)?.actor())
    }
}

impl Inner {
    fn path(&self) -> PathBuf {
        self.dir.join(NAMES[0])
    }

    /// Makes `facts` durable and publishes them.
    fn put(&self, writer: &mut Writer, old: &Arc<Facts>, facts: Facts) -> Result<Arc<Facts>, Error> {
        if let Some(what) = facts.contradiction(old) {
            panic!("invalid ledger update: {what}");
        }
        if facts == **old {
            return Ok(Arc::clone(old));
        }
        self.replace(writer, &facts)?;
        let facts = Arc::new(facts);
        self.shown.store(Arc::clone(&facts));
        Ok(facts)
    }

    fn replace(&self, writer: &mut Writer, facts: &Facts) -> Result<(), Error> {
        if writer.is_poisoned {
            return Err(Error::Poisoned { path: self.path() });
        }
        let sequence = writer.sequence + 1;
        copies::prepare(&*self.disk, &self.dir, facts, sequence)?;
        // So far the old files are untouched. After a failure from here on, it is unknown which state a restart finds.
        // Continuing with either one could issue a dot twice, so this process stops writing.
        copies::install(&*self.disk, &self.dir).map_err(|source| {
            writer.is_poisoned = true;
            Error::Undecided { path: self.path(), source }
        })?;
        writer.sequence = sequence;
        Ok(())
    }
}

/// Creates `dir`, and makes the entries of all newly created directories durable.
fn make_dir(disk: &dyn Disk, dir: &Path) -> Result<(), Error> {
    let is_missing = |path: &&Path| disk.list(path).is_err_and(|error| error.kind() == ErrorKind::NotFound);
    let missing = dir.ancestors().filter(|path| !path.as_os_str().is_empty()).take_while(is_missing).count();
    disk.make_dir(dir)?;
    // Always fsync the parent, even if nothing was missing: a process killed right here leaves an unsynced entry.
    dir.ancestors().skip(1).take(missing.max(1)).try_for_each(|path| disk.sync_dir(path))?;
    Ok(())
}

fn take_lock(disk: &dyn Disk, dir: &Path) -> Result<Box<dyn FileLock>, Error> {
    disk.lock(&dir.join(LOCK_NAME)).map_err(|error| locked(error, dir))
}

fn locked(error: io::Error, dir: &Path) -> Error {
    match error.kind() {
        ErrorKind::WouldBlock => Error::Locked { path: dir.join(NAMES[0]) },
        _ => error.into(),
    }
}

fn initial_membership(node_id: NodeId, random: &dyn Random, layout: PartitionLayout) -> Membership {
    let mut cluster_id = ClusterId([0; 20]);
    let mut secret = Secret([0; 32]);
    random.fill(&mut cluster_id.0);
    random.fill(&mut secret.0);
    Membership {
        node_id,
        node_number: FOUNDER,
        cluster_id,
        secret,
        layout,
        topology: None,
        formats: ProtocolLevel::OLDEST.formats(),
    }
}

#[cfg(test)]
mod tests;
