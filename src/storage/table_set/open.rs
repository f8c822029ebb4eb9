//! Opens the table set in two steps. [`LoadedTables::read`] reads everything and changes nothing, so that a failed
//! start leaves the store as it was. [`LoadedTables::open`] writes a new manifest and removes unreferenced files.
//!
//! Invariant: a file is removed only after a manifest without it is on stable storage. The manifest that was read may
//! exist only in the page cache, if the device failed during an earlier run.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use annulus_base::types::{Lsn, PartitionLayout};
use annulus_env::{Disk, Env};
use arc_swap::ArcSwap;
use parking_lot::FairMutex;

use crate::background_stats::BackgroundCounters;
use crate::error::Error;
use crate::finding::Finding;
use crate::key_counts::{self, SavedCounts};
use crate::manifest::{
    self, FIRST_COPY, ManifestFile, ManifestState, SECOND_COPY, counts_path, read_counts, write_counts,
};
use crate::options::Options;
use crate::range_drop::RangeDrop;
use crate::run::Run;
use crate::table::{TableContext, table_path};
use crate::table_set::{LiveManifest, OpenViews, TableSet, TableSetShared, build_view};
use crate::view::TableView;
use crate::wal::WalMetadata;

/// The manifest state and tables as read at startup, before anything is modified.
pub(crate) struct LoadedTables {
    state: ManifestState,
    context: Arc<TableContext>,
    view: TableView,
    /// Whether there is no manifest yet.
    is_new: bool,
    /// Recomputed key counts that replace an unreadable file.
    recounted: Option<Vec<u8>>,
    /// Corruption in one copy of the manifest.
    pub(crate) findings: Vec<Finding>,
}

impl LoadedTables {
    /// Reads the store in `options.dir`. An empty directory is a new store.
    ///
    /// # Errors
    /// `Corrupt` if a file that the manifest lists is missing; `FutureFormat`; any I/O error.
    pub(crate) fn read(env: &Env, options: &Options) -> Result<Self, Error> {
        let (disk, dir) = (&env.disk, &options.dir);
        let manifest = manifest::read(&**disk, dir)?;
        let is_new = manifest.is_none();
        let (mut state, findings) = match manifest {
            Some(manifest) => (manifest.state.clone(), manifest.repaired_corruption()),
            None => (ManifestState::new(), Vec::new()),
        };
        state.prune_drops();
        state.shorten_bounds();
        check_tables(&**disk, dir, &state)?;
        let context = TableContext::new(Arc::clone(disk), dir.clone(), options.cache_bytes, options.open_tables);
        let view = build_view(&state, &context)?;
        reject_future_format(&view)?;
        Ok(LoadedTables { state, context, view, is_new, recounted: None, findings })
    }

    /// Writes the first manifest of a new store. It must precede the WAL, because a WAL without a manifest counts as
    /// corruption.
    ///
    /// # Errors
    /// Any I/O error.
    pub(crate) fn init_if_new(&self) -> Result<(), Error> {
        let TableContext { disk, dir, .. } = &*self.context;
        if self.is_new {
            let names = disk.list(dir).map_err(|source| Error::io(dir, source))?;
            ManifestFile::create(disk, dir, (free_number(&names, &self.state), &self.state))?;
        }
        Ok(())
    }

    /// The key counts of the last flush; `None` before the first.
    ///
    /// # Errors
    /// `Corrupt` if the file is unreadable or belongs to another flush; `FutureFormat`.
    pub(crate) fn key_counts(&self) -> Result<Option<SavedCounts>, Error> {
        let Some(path) = self.counts_path() else { return Ok(None) };
        let bytes = match read_counts(&*self.context.disk, &path) {
            Err(Error::Io { .. }) => return Err(Error::corrupt(&path, 0, "I/O error reading the key counts file")),
            read => read?,
        };
        let saved = key_counts::decode(&bytes).ok_or_else(|| Error::corrupt(&path, 0, key_counts::INVALID_COUNTS))?;
        match self.state.generation {
            Some(generation) if generation != saved.generation => {
                Err(Error::corrupt(&path, 0, "key counts file belongs to another flush"))
            }
            _ => Ok(Some(saved)),
        }
    }

    /// Whether the key counts can be recomputed. In older formats, only their file records how much of the WAL they
    /// cover.
    pub(crate) fn can_recount(&self) -> bool {
        self.state.generation.is_some()
    }

    /// Recomputes the key counts from all tables. `recount` returns the contribution of each entry.
    ///
    /// # Errors
    /// `Corrupt` if a table cannot be read.
    pub(crate) fn recount(
        &mut self,
        layout: PartitionLayout,
        count: key_counts::CountFn<'_>,
    ) -> Result<SavedCounts, Error> {
        let generation = self.state.generation.unwrap_or_default();
        let partitions = key_counts::recount(&self.view, layout, count)?;
        self.recounted = Some(key_counts::encode(generation, partitions.iter()));
        Ok(SavedCounts { generation, partitions: partitions.into_iter().enumerate().collect() })
    }

    pub(super) fn counts_path(&self) -> Option<PathBuf> {
        self.state.key_counts.map(|number| counts_path(&self.context.dir, number))
    }

    /// The manifest's information about the WAL. `saved` is the generation recorded in the key counts file.
    pub(crate) fn wal_metadata(&self, saved: Option<u64>) -> WalMetadata {
        self.state.wal_metadata(saved)
    }

    /// The range drops that may apply to WAL records with a lower LSN.
    pub(crate) fn drops(&self) -> impl Iterator<Item = RangeDrop> {
        self.state.drops.ranges().iter().map(|numbered| numbered.drop.clone())
    }

    /// Writes a new manifest with the given WAL segments and durable end, removes orphans, and returns the table set.
    ///
    /// # Errors
    /// Any I/O error; the next start then finds either the old manifest or the new one.
    pub(crate) fn open(self, env: &Env, options: &Options, wal: WalMetadata) -> Result<TableSet, Error> {
        let LoadedTables { mut state, context, view, recounted, .. } = self;
        let (disk, dir) = (&env.disk, &options.dir);
        state.generation = wal.generation;
        state.segments = wal.segments.unwrap_or_default();
        state.logged_to = wal.logged_to;
        let names = disk.list(dir).map_err(|source| Error::io(dir, source))?;
        let number = free_number(&names, &state);
        state.next_number = number + 1;
        if let Some(recounted) = recounted {
            write_counts(&**disk, &counts_path(dir, number), &recounted)?;
            state.key_counts = Some(number);
        }
        let file = ManifestFile::create(disk, dir, (number, &state))?;
        remove_orphans(&**disk, dir, &names, |kind, found| match kind {
            "table" => state.tables.contains_key(&found),
            "tally" | "hashes" => state.key_counts == Some(found),
            _ => found == number,
        })?;
        let shared = TableSetShared {
            options: options.clone(),
            clock: Arc::clone(&env.clock),
            context,
            numbers: Arc::new(AtomicU64::new(state.next_number)),
            view: ArcSwap::from_pointee(view),
            views: OpenViews::default(),
            counters: BackgroundCounters::default(),
            manifest: FairMutex::new(LiveManifest {
                file,
                state,
                pending_drops: Vec::new(),
                repaired: BTreeSet::new(),
            }),
        };
        Ok(TableSet { shared: Arc::new(shared) })
    }

    /// Every WAL record below this LSN has been flushed.
    pub(crate) fn flushed_to(&self) -> Lsn {
        self.state.flushed_to
    }
}

/// Checks that every table in the manifest exists, so that a missing one is reported now rather than on its first read.
fn check_tables(disk: &dyn Disk, dir: &Path, state: &ManifestState) -> Result<(), Error> {
    let names = disk.list(dir).map_err(|source| Error::io(dir, source))?;
    for number in state.tables.keys() {
        let path = table_path(dir, *number);
        let name = path.file_name().and_then(|name| name.to_str()).unwrap_or_default();
        if names.binary_search_by(|found| found.as_str().cmp(name)).is_err() {
            return Err(Error::corrupt(&path, 0, "SSTable listed in the manifest is missing"));
        }
    }
    Ok(())
}

/// Rejects a store with tables in a later format. Checking the newest table suffices: once such a table exists, no
/// older release opens the store and writes a newer one. A corrupt table is left for its readers to report.
fn reject_future_format(view: &TableView) -> Result<(), Error> {
    let newest = view.runs().flat_map(Run::tables).max_by_key(|table| table.info.number);
    match newest.map(|table| table.file.properties()) {
        Some(Err(error @ Error::FutureFormat { .. })) => Err(error),
        _ => Ok(()),
    }
}

/// A number above all in use, including those of crash leftovers, which are removed only after the new manifest is
/// written.
fn free_number(names: &[String], state: &ManifestState) -> u64 {
    let taken = names.iter().filter_map(|name| parse_file_name(name)).map(|(number, _)| number + 1).max();
    state.next_number.max(taken.unwrap_or(1))
}

/// The number and extension of a numbered store file.
fn parse_file_name(name: &str) -> Option<(u64, &str)> {
    let (stem, kind) = name.split_once('.')?;
    let number = stem.parse().ok()?;
    matches!(kind, "table" | "tally" | "hashes" | FIRST_COPY | SECOND_COPY).then_some((number, kind))
}

/// Removes the numbered store files for which `is_live(kind, number)` is false.
fn remove_orphans(
    disk: &dyn Disk,
    dir: &Path,
    names: &[String],
    is_live: impl Fn(&str, u64) -> bool,
) -> Result<(), Error> {
    for name in names {
        if parse_file_name(name).is_some_and(|(number, kind)| !is_live(kind, number)) {
            let path: PathBuf = dir.join(name);
            disk.remove(&path).map_err(|source| Error::io(&path, source))?;
        }
    }
    Ok(())
}
