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
//!   every table is used unless a valid frame records its removal. Of two tables with the same key, the one with the
//!   greater LSN is newer: flushes happen in LSN order, and compaction gives its outputs the greatest LSN of its inputs
//!   and greater file numbers. Tables that were already replaced do no harm below their replacements.
//! - **Key counts** are recomputed from the surviving records, with a function that the owner of the records supplies.
//!
//! Invariant: nothing is changed until every file to be removed has been linked into a separate directory. The rename
//! of `CURRENT` is the commit point, so a crash leaves either the corrupt store or the salvaged one.
//!
//! The caller raises the incarnation first. Records are not interpreted here.

mod assess;
mod rebuild;
#[cfg(test)]
mod tests;

use std::path::{Path, PathBuf};

use annulus_base::types::PartitionLayout;
use annulus_env::Env;

use crate::count_delta::CountDelta;
use crate::error::Error;
use crate::offline::inspection::{lock, lock_to_read};
use crate::offline::salvage::assess::assess;
use crate::offline::salvage::rebuild::rebuild;
use crate::options::Options;
use crate::table::LostKeys;
use crate::table_set::LoadedTables;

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
    let _lock = lock_to_read(&*env.disk, &options.dir)?;
    Ok(assess(&*env.disk, &options.dir)?.salvaged)
}

/// Rebuilds a valid store from the remains of the one in `options.dir`. Copies of all removed files go to `keep`, an
/// existing directory on the same filesystem. The caller must have raised the incarnation.
///
/// # Errors
/// `LockedKeys`, `FutureFormat`, or any I/O error. The store is then either unchanged or already salvaged.
pub fn salvage(env: &Env, options: &Options, keep: &Path, recount: Recount<'_>) -> Result<Salvaged, Error> {
    let _lock = lock(&*env.disk, &options.dir)?;
    let found = assess(&*env.disk, &options.dir)?;
    rebuild(env, options, (keep, recount), &found)?;
    Ok(found.salvaged)
}
