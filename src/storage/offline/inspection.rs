//! Verifies every file of a store that no process has open; this implements `annulus check`.
//!
//! It modifies nothing and trusts nothing: what the manifest records is compared with the files themselves.
//!
//! Invariant: every byte that startup, a read or a compaction would rely on is read, and each problem is reported with
//! its file and offset. Crash artefacts that startup repairs are reported too, but not as damage.
//!
//! Keys and values are not interpreted.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};

use annulus_env::{Disk, FileLock, OpenMode};

use crate::engine::LOCK;
use crate::error::Error;
use crate::finding::{Corruption, Finding, Severity};
use crate::key_counts;
use crate::manifest::{self, FIRST_COPY, ManifestState, PlacedTable, SECOND_COPY, counts_path, read_counts};
use crate::saved_hashes::hashes_path;
use crate::table::{self, TableReport, table_path};
use crate::wal::{self, SegmentReport, WalMetadata};

/// The result of inspecting a store.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Inspection {
    /// Problems and leftover files, damage first.
    pub findings: Vec<Finding>,
    /// Number of files read.
    pub files: u64,
    /// Their total size.
    pub bytes: u64,
    /// Number of tables.
    pub tables: u64,
    /// Number of entries in the tables, including superseded ones.
    pub entries: u64,
    /// Number of WAL segments.
    pub segments: u64,
    /// Number of unflushed WAL records.
    pub records: u64,
}

impl Inspection {
    /// The findings of severity `CorruptTables`.
    pub fn damages(&self) -> impl Iterator<Item = &Finding> {
        self.findings.iter().filter(|finding| finding.severity == Severity::Damage)
    }

    /// Merges another inspection into this one.
    pub fn add(&mut self, other: Inspection) {
        let Inspection { findings, files, bytes, tables, entries, segments, records } = other;
        self.findings.extend(findings);
        self.findings.sort_by_key(|finding| finding.severity);
        self.files += files;
        self.bytes += bytes;
        self.tables += tables;
        self.entries += entries;
        self.segments += segments;
        self.records += records;
    }

    /// Counts one more file.
    pub fn count_file(&mut self, bytes: u64) {
        self.files += 1;
        self.bytes += bytes;
    }
}

/// Verifies every file of the store in `dir`.
///
/// # Errors
/// `LockedKeys` while a process has the store open; `FutureFormat`; an I/O error on the directory; a permission error.
pub fn inspect(disk: &dyn Disk, dir: &Path) -> Result<Inspection, Error> {
    let _lock = lock_to_read(disk, dir)?;
    let mut inspector = Inspector { disk, dir, found: Inspection::default(), live: BTreeSet::new() };
    inspector.run()?;
    let mut found = inspector.found;
    found.findings.sort_by(|a, b| (a.severity, &a.path, a.offset).cmp(&(b.severity, &b.path, b.offset)));
    Ok(found)
}

/// Locks the store in `dir` exclusively. The directory must exist.
pub(crate) fn lock(disk: &dyn Disk, dir: &Path) -> Result<Box<dyn FileLock>, Error> {
    disk.list(dir).map_err(|source| Error::io(dir, source))?;
    let path = dir.join(LOCK);
    disk.lock(&path).map_err(|source| locked(path, source))
}

/// Locks the store in `dir` against writers, without creating a lock file. The directory must exist.
pub(crate) fn lock_to_read(disk: &dyn Disk, dir: &Path) -> Result<Option<Box<dyn FileLock>>, Error> {
    disk.list(dir).map_err(|source| Error::io(dir, source))?;
    let path = dir.join(LOCK);
    disk.lock_to_read(&path).map_err(|source| locked(path, source))
}

/// Lists `dir`. Fails if this user may not read a file of the store, which would otherwise be taken for damaged.
pub(crate) fn list_readable(disk: &dyn Disk, dir: &Path) -> Result<Vec<String>, Error> {
    let names = disk.list(dir).map_err(|source| Error::io(dir, source))?;
    for path in names.iter().filter(|name| is_store_file(name)).map(|name| dir.join(name)) {
        if let Err(source) = disk.open(&path, OpenMode::Read)
            && source.kind() == io::ErrorKind::PermissionDenied
        {
            return Err(Error::Io { path, source });
        }
    }
    Ok(names)
}

fn is_store_file(name: &str) -> bool {
    [".table", ".tally", ".hashes", ".manifest", ".mirror"].iter().any(|kind| name.ends_with(kind))
        || name == "CURRENT"
        || wal::segment_generation(name).is_some()
        || manifest::is_left_over(name)
}

fn locked(path: PathBuf, source: io::Error) -> Error {
    match source.kind() {
        io::ErrorKind::WouldBlock => Error::Locked { path },
        _ => Error::io(&path, source),
    }
}

struct Inspector<'a> {
    disk: &'a dyn Disk,
    dir: &'a Path,
    found: Inspection,
    /// Names of the files that belong to the store.
    live: BTreeSet<String>,
}

impl Inspector<'_> {
    fn run(&mut self) -> Result<(), Error> {
        let names = list_readable(self.disk, self.dir)?;
        let manifest = manifest::verify(self.disk, self.dir)?;
        self.live.extend([LOCK, crate::engine::RESERVE_FILE, "CURRENT"].map(str::to_owned));
        if let Some(number) = manifest.number {
            self.live.extend([FIRST_COPY, SECOND_COPY].map(|kind| format!("{number:012}.{kind}")));
            self.found.files += manifest.files;
            self.found.bytes += manifest.bytes;
        }
        let is_intact = manifest.findings.iter().all(|finding| finding.severity != Severity::Damage);
        self.found.findings.extend(manifest.findings);
        let mut wal = WalMetadata::default();
        match &manifest.state {
            Some(state) => {
                self.check_tables(state)?;
                wal = state.wal_metadata(self.check_key_counts(state)?);
            }
            // A store that never had a manifest is empty.
            None if is_intact => wal = ManifestState::new().wal_metadata(None),
            None => self.check_all_tables(&names)?,
        }
        self.check_wal(&wal)?;
        self.report_unreferenced(&names);
        Ok(())
    }

    // ---- Tables ----

    fn check_tables(&mut self, state: &ManifestState) -> Result<(), Error> {
        for placed in state.tables.values() {
            let path = table_path(self.dir, placed.info.number);
            if let Some(found) = self.check_table(&path)?
                && found.corruptions.is_empty()
                && let Some(what) = manifest_mismatch(placed, &found)
            {
                self.report_corruption(&path, Corruption { offset: 0, what });
            }
        }
        for placed in manifest::overlapping(state) {
            let corruption = Corruption { offset: 0, what: "the SSTable overlaps another in its run" };
            self.report_corruption(&table_path(self.dir, placed.info.number), corruption);
        }
        Ok(())
    }

    /// Checks every table file, because without a manifest it is unknown which ones are live.
    fn check_all_tables(&mut self, names: &[String]) -> Result<(), Error> {
        names
            .iter()
            .filter(|name| name.ends_with(".table"))
            .try_for_each(|name| self.check_table(&self.dir.join(name)).map(|_| ()))
    }

    fn check_table(&mut self, path: &Path) -> Result<Option<TableReport>, Error> {
        self.live.insert(name_of(path));
        let found = match table::verify(self.disk, path, &mut |_, _| Ok(())) {
            Err(Error::Io { source, .. }) => {
                let what = match source.kind() {
                    io::ErrorKind::NotFound => "file listed in the manifest is missing".to_owned(),
                    _ => source.to_string(),
                };
                self.found.findings.push(Finding::new(Severity::Damage, (path, 0), what));
                return Ok(None);
            }
            other => other?,
        };
        self.found.count_file(found.bytes);
        self.found.tables += 1;
        self.found.entries += found.keys;
        found.corruptions.iter().for_each(|corruption| self.report_corruption(path, *corruption));
        Ok(Some(found))
    }

    // ---- Key counts and WAL ----

    /// Checks the key counts file and returns the last flushed generation that it records.
    fn check_key_counts(&mut self, state: &ManifestState) -> Result<Option<u64>, Error> {
        let Some(number) = state.key_counts else { return Ok(Some(0)) };
        let path = counts_path(self.dir, number);
        self.live.insert(name_of(&path));
        // Damage in the range hashes only costs a scan.
        self.live.insert(name_of(&hashes_path(self.dir, number)));
        match read_counts(self.disk, &path) {
            Ok(bytes) => {
                self.found.count_file(bytes.len() as u64);
                let saved = key_counts::decode(&bytes);
                if saved.is_none() {
                    self.report_corruption(&path, Corruption { offset: 0, what: key_counts::INVALID_COUNTS });
                }
                Ok(saved.map(|saved| saved.generation))
            }
            Err(Error::Corrupt { offset, what, .. }) => {
                self.report_corruption(&path, Corruption { offset, what });
                Ok(None)
            }
            Err(Error::Io { source, .. }) => {
                self.found.findings.push(Finding::new(Severity::Damage, (&path, 0), source.to_string()));
                Ok(None)
            }
            Err(error) => Err(error),
        }
    }

    fn check_wal(&mut self, wal: &WalMetadata) -> Result<(), Error> {
        let report = wal::verify(self.disk, self.dir, wal, &mut |_, _| Ok(()))?;
        for SegmentReport { path, bytes, records, corruptions, torn, .. } in &report.segments {
            self.live.insert(name_of(path));
            self.found.count_file(*bytes);
            self.found.segments += 1;
            self.found.records += records;
            corruptions.iter().for_each(|corruption| self.report_corruption(path, *corruption));
            let note = |torn: &Corruption| Finding::new(Severity::Note, (path, torn.offset), torn.what);
            self.found.findings.extend(torn.iter().map(note));
        }
        report.missing.iter().for_each(|(path, corruption)| self.report_corruption(path, *corruption));
        Ok(())
    }

    // ---- Other files ----

    fn report_unreferenced(&mut self, names: &[String]) {
        for name in names.iter().filter(|name| !self.live.contains(*name)) {
            let (severity, what) = match is_store_file(name) {
                true => (Severity::Orphan, "unreferenced file; the next start removes it"),
                false => (Severity::Note, "not an Annulus file"),
            };
            self.found.findings.push(Finding::new(severity, (&self.dir.join(name), 0), what));
        }
    }

    fn report_corruption(&mut self, path: &Path, corruption: Corruption) {
        self.found.findings.push(Finding::new(Severity::Damage, (path, corruption.offset), corruption.what));
    }
}

/// Describes how an intact table differs from its manifest entry, if it does.
fn manifest_mismatch(placed: &PlacedTable, found: &TableReport) -> Option<&'static str> {
    let (info, own) = (&placed.info, found.properties.as_ref()?);
    // Compaction may have trimmed the table's start, and bounds of long keys may be shortened.
    let fits = info.bytes == found.bytes
        && info.keys == own.keys
        && info.max_lsn == own.max_lsn
        && (info.last == own.last || (own.last.len() > table::BOUND_BYTES && info.last > own.last))
        && (info.first >= own.first || own.first.starts_with(&info.first));
    (!fits).then_some("the SSTable does not match its manifest entry")
}

fn name_of(path: &Path) -> String {
    path.file_name().map(|name| name.to_string_lossy().into_owned()).unwrap_or_default()
}
