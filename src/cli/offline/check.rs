//! `annulus check`: reads and verifies every file of a data directory, without changing anything.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;

use annulus_env::{Disk, OpenMode};
use annulus_kv::ledger::{self, Ledger, Reading};
use annulus_kv::replica::{decode_key, inconsistent_collections};
use annulus_node::Error;
use annulus_node::data_dir::check_store;
use annulus_node::wiring::repair::HINTS_FOLDER as HINTS;
use annulus_storage::{DueEntry, FOLDER, Finding, Inspection, Severity, StoreContents, has_store, inspect};

/// Verifies the data directory `dir`: its ledger, its store, its hints and its large collections.
///
/// # Errors
/// Fails if `dir` is not a data directory, is open in a node, was written by a later release, or cannot be read.
pub fn check(disk: &Arc<dyn Disk>, dir: &Path) -> Result<Inspection, Error> {
    let mut found = check_files(disk, dir)?;
    let findings = check_collections(disk, dir, &found)?.into_iter().map(|cell| {
        let what = format!("the chunks of {} do not match its element count or size", display_key(&cell));
        Finding::new(Severity::Damage, (&dir.join(FOLDER), 0), what)
    });
    found.findings.splice(0..0, findings);
    Ok(found)
}

/// Returns the engine keys of the collections whose chunks do not match their headers. Only a store in which
/// [`check_files`] has `found` no damage is examined.
pub(super) fn check_collections(
    disk: &Arc<dyn Disk>,
    dir: &Path,
    found: &Inspection,
) -> Result<BTreeSet<Vec<u8>>, Error> {
    let store = dir.join(FOLDER);
    if found.damages().any(|finding| finding.path.starts_with(&store)) || !has_store(&**disk, &store)? {
        return Ok(BTreeSet::new());
    }
    Ok(inconsistent_collections(&StoreContents::open(disk, &store)?)?)
}

/// Formats an engine key as the user's key and database.
pub(super) fn display_key(key: &[u8]) -> String {
    if DueEntry::decode(key).is_some() {
        return "an entry of the expiry index".to_owned();
    }
    match decode_key(key) {
        // A chunk is reported under its collection's key.
        Some(cell) => format!("\"{}\" (database {})", cell.key.escape_ascii(), cell.database.0 % 64),
        None => format!("\"{}\"", key.escape_ascii()),
    }
}

/// Like [`check`], without interpreting any record.
pub(super) fn check_files(disk: &Arc<dyn Disk>, dir: &Path) -> Result<Inspection, Error> {
    let names = match disk.list(dir) {
        Ok(names) => names,
        Err(source) => return Err(Error::Machine { tried: "cannot read the data directory", source }),
    };
    let has = |name: &str| names.iter().any(|found| found == name);
    if !has("ledger") && !has("ledger.copy") && !has(FOLDER) {
        let found = names.first().map(|found| format!("contains `{found}`, but neither a ledger nor a store"));
        let holds = found.unwrap_or_else(|| "is empty".to_owned());
        return Err(Error::NoData { path: dir.to_owned(), holds });
    }
    let (ledger, finding) = read_ledger(&**disk, dir)?;
    let mut found = Inspection::default();
    for folder in [FOLDER, HINTS].into_iter().filter(|folder| has(folder)) {
        found.add(inspect(&**disk, &dir.join(folder))?);
    }
    for name in ["ledger", "ledger.copy"].into_iter().filter(|name| has(name)) {
        let length = disk.open(&dir.join(name), OpenMode::Read).and_then(|file| file.len());
        found.count_file(length.map_err(|source| Error::Machine { tried: "cannot read the ledger", source })?);
    }
    found.findings.splice(0..0, finding);
    if let Some(ledger) = &ledger
        && let Err(error @ Error::LostStore { .. }) = check_store(&**disk, dir, &ledger.facts)
    {
        found.findings.insert(0, Finding::new(Severity::Damage, (&dir.join(FOLDER), 0), error.to_string()));
    }
    for name in ["ledger.next", "ledger.copy.next"].into_iter().filter(|name| has(name)) {
        let what = "temporary ledger file left by a crash; the next ledger write removes it";
        found.findings.push(Finding::new(Severity::Orphan, (&dir.join(name), 0), what));
    }
    Ok(found)
}

/// Reads the ledger and reports any damage. The returned reading keeps the ledger locked, so that no node starts
/// meanwhile.
pub(super) fn read_ledger(disk: &dyn Disk, dir: &Path) -> Result<(Option<Reading>, Option<Finding>), ledger::Error> {
    let path = dir.join("ledger");
    let finding = |severity, what: String| Some(Finding::new(severity, (&path, 0), what));
    match Ledger::read(disk, dir) {
        Ok(mut reading) => {
            let describe =
                |damage| format!("the other ledger file is intact, and the next start rewrites both: {damage}");
            let note = reading.copy_error.take().map(|damage| {
                let path = damage.path().unwrap_or(&path).to_owned();
                Finding::new(Severity::Note, (&path, 0), describe(damage))
            });
            Ok((Some(reading), note))
        }
        Err(ledger::Error::Missing { .. }) => Ok((None, finding(Severity::Damage, "the ledger is missing".to_owned()))),
        Err(ledger::Error::Lost { what, .. }) => Ok((None, finding(Severity::Damage, what))),
        Err(error) => Err(error),
    }
}
