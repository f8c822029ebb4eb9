//! Recovers as much as possible from a corrupt store; this implements `annulus salvage`.
//!
//! `assess` reads everything and reports the losses, and `rebuild` builds a store from the rest. This is what is kept,
//! and why that is safe:
//!
//! - **Tables** that are intact stay in place. The intact blocks of a corrupt table are written to a new table that
//!   replaces it. A key whose newest entry was in a lost block shows an older value or none, and this is reported.
//! - **The WAL**: all valid frames are used, even after a corrupt one. A record is a full value rather than a delta, so
//!   the newest surviving record of a key is a state that the key once had. The result is no longer a prefix of the
//!   writes: a later write may survive while an earlier one to another key is lost. Each segment becomes a run newer
//!   than all before it, and a new WAL is started.
//! - **Without a manifest**, or with one that lost its last edits (files it lists are gone, and unlisted ones exist),
//!   every table is used unless a valid frame records its removal, or it has the differences of a read view.
//!   Of two tables with the same key, the one with the greater LSN is newer: flushes happen in LSN order, and compaction
//!   gives its outputs the greatest LSN of its inputs and greater file numbers. Tables that were already replaced do no
//!   harm below their replacements.
//! - **Records that depend on lost ones** are replaced by their owner, in a run newer than all others.
//! - **Key counts** are recomputed from the surviving records, with a function that the owner of the records supplies.
//!
//! Invariant: nothing is changed until every file to be removed has been linked into a separate directory. The rename
//! of `CURRENT` is the commit point, so a crash leaves either the corrupt store or the salvaged one.
//!
//! The caller raises the incarnation first. Records are not interpreted here.

mod assess;
mod contents;
mod rebuild;
#[cfg(test)]
mod tests;

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use annulus_base::types::PartitionLayout;
use annulus_env::{Env, FileLock};

use crate::count_delta::CountDelta;
use crate::engine::VisitEntry;
use crate::error::Error;
use crate::offline::inspection::{lock, lock_to_read};
use crate::offline::salvage::assess::{Assessment, assess};
use crate::offline::salvage::rebuild::rebuild;
use crate::options::Options;
use crate::table::{self, LostKeys, table_path};
use crate::table_set::LoadedTables;
use crate::transaction::Access;
use crate::types::ScanRange;

pub use contents::StoreContents;

/// Returns the entries to add to the salvaged contents.
type Amend<'a> = &'a mut dyn FnMut(&StoreContents) -> Result<BTreeMap<Vec<u8>, Vec<u8>>, Error>;

/// Returns a record's contribution to the key counts, as if its key were new.
pub type Recount<'a> = &'a dyn Fn(&[u8], &[u8]) -> CountDelta;

/// A report of what a salvage keeps and loses.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Salvaged {
    /// The losses.
    pub losses: Vec<Loss>,
    /// Number of entries recovered from corrupt tables and from the WAL.
    pub kept: u64,
    /// Number of intact tables, which stay as they are.
    pub sound_tables: u64,
    /// The files that are removed; copies of them are kept.
    pub removed: Vec<PathBuf>,
}

/// Data lost from one file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Loss {
    /// The file.
    pub path: PathBuf,
    /// The lost data.
    pub what: LossKind,
}

/// The kind of data that was lost.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LossKind {
    /// Entries of a table. Older values of their keys, including deleted ones, may reappear.
    Entries {
        /// Number of entries; `None` if unknown.
        count: Option<u64>,
        /// The ranges of engine keys that contained them.
        keys: Vec<LostKeys>,
    },
    /// Writes and deletes in the WAL.
    Writes {
        /// Bytes of lost records; `None` if everything up to the end is lost.
        bytes: Option<u64>,
    },
    /// The manifest: which tables were live, and which ranges were dropped since they were written.
    Manifest,
    /// The key counts, which are recomputed.
    Counters,
}

/// Infers the layout of the store in `options.dir` from its key counts: the one with the fewest partitions that fits
/// them, and no fewer than in `options`. Returns `None` if the store has no readable key counts. Changes nothing.
#[must_use]
pub fn infer_layout(env: &Env, options: &Options) -> Option<PartitionLayout> {
    let _lock = lock_to_read(&*env.disk, &options.dir).ok()?;
    let saved = LoadedTables::read(env, options).ok()?.key_counts().ok()??;
    let doubled = |layout: &PartitionLayout| PartitionLayout::new(layout.partitions() * 2).ok();
    std::iter::successors(Some(options.layout), doubled).find(|layout| saved.fits(*layout))
}

/// Reports what a salvage of the store in `options.dir` would keep and lose, without changing anything.
///
/// # Errors
/// As [`salvage`].
pub fn plan_salvage(env: &Env, options: &Options) -> Result<Salvaged, Error> {
    Ok(SalvagePlan::new(env, options, Access::Look)?.into_report())
}

/// Rebuilds a valid store from the remains of the one in `options.dir`. Copies of all removed files go to `keep`, an
/// existing directory on the same filesystem. The caller must have raised the incarnation.
///
/// # Errors
/// `LockedKeys`, `FutureFormat`, or any I/O error. The store is then either unchanged or already salvaged.
pub fn salvage(env: &Env, options: &Options, keep: &Path, recount: Recount<'_>) -> Result<Salvaged, Error> {
    SalvagePlan::new(env, options, Access::Change)?.apply(keep, recount, &mut |_| Ok(BTreeMap::new()))
}

/// A salvage that has read the store and changed nothing yet. It keeps the store locked.
pub struct SalvagePlan<'a> {
    env: &'a Env,
    options: &'a Options,
    found: Assessment,
    _lock: Option<Box<dyn FileLock>>,
}

impl<'a> SalvagePlan<'a> {
    /// Reads the whole store in `options.dir`. Only a plan with [`Access::Change`] may be applied.
    ///
    /// # Errors
    /// As [`salvage`].
    pub fn new(env: &'a Env, options: &'a Options, access: Access) -> Result<Self, Error> {
        let lock = match access {
            Access::Look => lock_to_read(&*env.disk, &options.dir)?,
            Access::Change => Some(lock(&*env.disk, &options.dir)?),
        };
        Ok(SalvagePlan { env, options, found: assess(&*env.disk, &options.dir)?, _lock: lock })
    }

    /// Returns what the salvage keeps and loses.
    #[must_use]
    pub fn into_report(self) -> Salvaged {
        self.found.salvaged
    }

    /// Key ranges that contain all lost entries of tables.
    #[must_use]
    pub fn lost(&self) -> &[ScanRange] {
        &self.found.lost
    }

    /// Passes the surviving entries that lie in `ranges`, or follow a lost part of the WAL, to `visit`. Of several
    /// entries with the same key, the newest comes last.
    ///
    /// # Errors
    /// As [`salvage`].
    pub fn visit_survivors(&self, ranges: &[ScanRange], visit: VisitEntry<'_>) -> Result<(), Error> {
        let (disk, dir, found) = (&*self.env.disk, &self.options.dir, &self.found);
        let overlaps =
            |first: &[u8], last: &[u8]| ranges.iter().any(|range| *range.from <= *last && *first < *range.to);
        let mut tables = Vec::from_iter(found.tables.iter().filter(|it| overlaps(&it.info.first, &it.info.last)));
        tables.sort_by_key(|it| (Reverse(it.level), it.run, it.info.max_lsn, it.info.number));
        for info in tables.into_iter().map(|placed| &placed.info) {
            table::verify(disk, &table_path(dir, info.number), &mut |key, value| {
                if *key >= *info.first && overlaps(key, key) && !found.drops.hides_key(key, info.age()) {
                    visit(key, value);
                }
                Ok(())
            })?;
        }
        found.visit_wal(disk, dir, &mut |write| {
            if found.wal_gap.is_some_and(|gap| write.lsn >= gap) || overlaps(write.key, write.key) {
                visit(write.key, write.value);
            }
        })
    }

    /// Like [`salvage`]. The entries that `amend` returns become part of the salvaged store, in the same atomic step.
    ///
    /// # Errors
    /// As [`salvage`].
    pub fn apply(self, keep: &Path, recount: Recount<'_>, amend: Amend<'_>) -> Result<Salvaged, Error> {
        rebuild(self.env, self.options, &self.found, keep, recount, amend)?;
        Ok(self.into_report())
    }
}
