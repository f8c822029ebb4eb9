//! The writing half of a salvage: writes new tables, key counts and a manifest, switches `CURRENT`, and removes the old
//! files.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use annulus_base::types::Lsn;
use annulus_env::{Disk, Env};

use crate::error::Error;
use crate::file_copy::link_or_copy;
use crate::key_counts;
use crate::manifest::{ManifestFile, ManifestState, PlacedTable, counts_path, write_counts};
use crate::offline::salvage::assess::Assessment;
use crate::offline::salvage::contents::{StoreContents, table_context};
use crate::offline::salvage::{Amend, Recount};
use crate::options::Options;
use crate::range_drop::TableAge;
use crate::table::{self, Compression, RunOptions, RunWriter, TableContext, TableOptions, table_path};
use crate::wal::{self, ReplayedOp};

/// Writes the salvaged store.
pub(super) fn rebuild(
    env: &Env,
    options: &Options,
    assessment: &Assessment,
    keep: &Path,
    recount: Recount<'_>,
    amend: Amend<'_>,
) -> Result<(), Error> {
    let (disk, dir) = (&env.disk, &options.dir);
    keep_copies(&**disk, keep, assessment)?;
    let mut builder = Builder::new(env, options, assessment);
    let mut state = builder.rebuild_tables()?;
    builder.flush_wal(&mut state)?;
    // The report comes from an earlier read, and a failing disk may not return the same data twice.
    if builder.entries_read != assessment.salvaged.kept {
        let why = "two reads of the store returned different data; copy it to another disk and salvage the copy";
        return Err(Error::io(dir, std::io::Error::other(why)));
    }
    let entries = amend(&StoreContents::of_tables(&state, &builder.context)?)?;
    builder.flush(&mut state, SegmentWrites { entries, end: assessment.end })?;
    let counts = builder.recount_keys(&state, recount)?;
    let number = builder.next_number();
    write_counts(&**disk, &counts_path(dir, number), &counts)?;
    disk.sync_dir(dir).map_err(|source| Error::io(dir, source))?;
    state.key_counts = Some(number);
    let manifest = builder.next_number();
    state.next_number = manifest + 1;
    ManifestFile::create(disk, dir, (manifest, &state))?;
    // The store is valid from here on; the next start would remove any old files that remain.
    for path in assessment.salvaged.removed.iter().filter(|path| !path.ends_with("CURRENT")) {
        match disk.remove(path) {
            Err(error) if error.kind() != std::io::ErrorKind::NotFound => return Err(Error::io(path, error)),
            _ => {}
        }
    }
    disk.sync_dir(dir).map_err(|source| Error::io(dir, source))
}

/// Durably links or copies every file to be removed into `keep`.
fn keep_copies(disk: &dyn Disk, keep: &Path, assessment: &Assessment) -> Result<(), Error> {
    for path in &assessment.salvaged.removed {
        if let Some(name) = path.file_name() {
            link_or_copy(disk, path, &keep.join(name))?;
        }
    }
    disk.sync_dir(keep).map_err(|source| Error::io(keep, source))
}

struct Builder<'a> {
    options: &'a Options,
    assessment: &'a Assessment,
    context: Arc<TableContext>,
    numbers: Arc<AtomicU64>,
    /// Entries read from corrupt tables and from the WAL.
    entries_read: u64,
}

impl<'a> Builder<'a> {
    fn new(env: &Env, options: &'a Options, assessment: &'a Assessment) -> Self {
        let context = table_context(&env.disk, &options.dir);
        let numbers = Arc::new(AtomicU64::new(assessment.next_number));
        Builder { options, assessment, context, numbers, entries_read: 0 }
    }

    fn next_number(&self) -> u64 {
        self.numbers.fetch_add(1, Ordering::Relaxed)
    }

    fn writer(&self, level: u8, age: TableAge) -> RunWriter {
        let compression = if level == 0 { Compression::FAST } else { Compression::Zstd(1) };
        let Options { block_bytes, layout, table_bytes, .. } = *self.options;
        let table = TableOptions { level, compression, block_bytes };
        let options = RunOptions { table, table_bytes, layout, age };
        RunWriter::new(Arc::clone(&self.context), Arc::clone(&self.numbers), options)
    }

    /// Builds a state from the intact tables, and from new tables with the intact blocks of the others.
    fn rebuild_tables(&mut self) -> Result<ManifestState, Error> {
        let mut state = ManifestState {
            drops: self.assessment.drops.clone(),
            flushed_to: self.assessment.end,
            generation: Some(self.assessment.generation),
            logged_to: self.assessment.end,
            ..ManifestState::default()
        };
        for placed in &self.assessment.tables {
            if !self.assessment.damaged.contains(&placed.info.number) {
                state.tables.insert(placed.info.number, placed.clone());
                continue;
            }
            let mut writer = self.writer(placed.level, placed.info.age());
            let path = table_path(&self.options.dir, placed.info.number);
            let found = table::verify(&*self.context.disk, &path, &mut |key, value| match key
                >= placed.info.first.as_slice()
            {
                true => writer.add(key, value),
                false => Ok(()),
            })?;
            self.entries_read += found.keys;
            self.add_run(&mut state, writer, (placed.level, placed.run))?;
        }
        Ok(state)
    }

    fn add_run(&self, state: &mut ManifestState, writer: RunWriter, (level, run): (u8, u64)) -> Result<(), Error> {
        for info in writer.finish()? {
            state.tables.insert(info.number, PlacedTable { level, run, info });
        }
        Ok(())
    }

    /// Writes each WAL segment as a run.
    fn flush_wal(&mut self, state: &mut ManifestState) -> Result<(), Error> {
        let mut generation = 0;
        let mut entries_read = 0;
        let mut writes = SegmentWrites::default();
        wal::verify(&*self.context.disk, &self.options.dir, &self.assessment.wal, &mut |segment, op| {
            // The assessment has already collected the drops.
            let ReplayedOp::Write(write) = op else { return Ok(()) };
            entries_read += 1;
            if segment != generation {
                self.flush(state, std::mem::take(&mut writes))?;
                generation = segment;
            }
            if !self.assessment.is_dropped(&write) {
                writes.entries.insert(write.key.to_vec(), write.value.to_vec());
            }
            writes.end = write.lsn;
            Ok(())
        })?;
        self.entries_read += entries_read;
        self.flush(state, writes)?;
        if self.assessment.wal.flushed_to.is_none() {
            assign_runs(state);
        }
        Ok(())
    }

    fn flush(&self, state: &mut ManifestState, writes: SegmentWrites) -> Result<(), Error> {
        if writes.entries.is_empty() {
            return Ok(());
        }
        let mut writer = self.writer(0, TableAge { max_lsn: writes.end, cleaned: 0 });
        for (key, value) in &writes.entries {
            writer.add(key, value)?;
        }
        self.add_run(state, writer, (0, self.next_number()))
    }

    /// Recomputes and encodes the key counts of the tables in `state`.
    fn recount_keys(&self, state: &ManifestState, recount: Recount<'_>) -> Result<Vec<u8>, Error> {
        let view = StoreContents::of_tables(state, &self.context)?.tables;
        let partitions = key_counts::recount(&view, self.options.layout, recount)?;
        Ok(key_counts::encode(self.assessment.generation, partitions.iter()))
    }
}

/// Assigns runs to tables when there is no manifest. Each goes to the lowest run above all older tables that it
/// overlaps. A greater LSN, and then a greater number, means newer.
fn assign_runs(state: &mut ManifestState) {
    let mut placed: Vec<PlacedTable> = std::mem::take(&mut state.tables).into_values().collect();
    placed.sort_by_key(|placed| (placed.info.max_lsn, placed.info.number));
    for PlacedTable { info, .. } in placed {
        let overlaps = |other: &&PlacedTable| other.info.first <= info.last && info.first <= other.info.last;
        let run = state.tables.values().filter(overlaps).map(|other| other.run + 1).max().unwrap_or(0);
        state.tables.insert(info.number, PlacedTable { level: 0, run, info });
    }
}

/// The writes of one WAL segment.
#[derive(Default)]
struct SegmentWrites {
    entries: BTreeMap<Vec<u8>, Vec<u8>>,
    end: Lsn,
}
