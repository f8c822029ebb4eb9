//! The ledger's two identical files, which keep a single corrupt byte from locking a node out.
//!
//! ```text
//! ledger.next, ledger.copy.next     both are written and fsynced
//! ledger,      ledger.copy          both are replaced by rename; then the directory is fsynced and the state is published
//! ```
//!
//! Each write has a higher *sequence number* than all earlier ones, which identifies the newer copy.
//!
//! Invariant: each name refers to a complete file at all times.
//!
//! Invariant: every published state is in both copies. A crash between the two renames leaves one copy that is ahead of
//! the published state. The newest intact copy is therefore complete, even if the other one is damaged then or later.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use annulus_env::{Disk, OpenMode};

use crate::ledger::error::Error;
use crate::ledger::format;
use crate::ledger::state::Facts;

/// The names of the files in the data directory.
pub(super) const NAMES: [&str; 2] = ["ledger", "ledger.copy"];
/// The temporary files that the next state is written to. The next write removes any that a crash left behind.
pub(super) const NEXT_NAMES: [&str; 2] = ["ledger.next", "ledger.copy.next"];

/// The contents of the newest intact copy.
pub(super) struct ValidCopy {
    pub(super) facts: Facts,
    pub(super) sequence: u64,
    /// The error of the other copy, if it could not be read.
    pub(super) copy_error: Option<Error>,
}

/// Returns whether `dir` has a copy, intact or not.
pub(super) fn exist(disk: &dyn Disk, dir: &Path) -> Result<bool, Error> {
    match disk.list(dir) {
        Ok(names) => Ok(names.iter().any(|name| NAMES.contains(&name.as_str()))),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(false),
        Err(error) => Err(error.into()),
    }
}

/// Reads the newest intact copy in `dir`.
pub(super) fn read(disk: &dyn Disk, dir: &Path) -> Result<ValidCopy, Error> {
    let [first, second] = NAMES.map(|name| read_one(disk, dir.join(name)));
    match (first, second) {
        // If a newer release wrote either copy, only that release can interpret the ledger.
        (Err(error @ Error::Future { .. }), _) | (_, Err(error @ Error::Future { .. })) => Err(error),
        (Ok((first, sequence)), Ok((_, other))) if sequence >= other => {
            Ok(ValidCopy { facts: first, sequence, copy_error: None })
        }
        (Ok(_), Ok((facts, sequence))) => Ok(ValidCopy { facts, sequence, copy_error: None }),
        (Ok((facts, sequence)), Err(copy_error)) | (Err(copy_error), Ok((facts, sequence))) => {
            // Formats without a sequence number had only one copy.
            let is_usual = sequence == 0 && matches!(copy_error, Error::Missing { .. });
            Ok(ValidCopy { facts, sequence, copy_error: if is_usual { None } else { Some(copy_error) } })
        }
        (Err(Error::Missing { path }), Err(Error::Missing { .. })) => Err(Error::Missing { path }),
        (Err(first), Err(second)) => Err(Error::Lost { dir: dir.to_owned(), what: format!("{first}; {second}") }),
    }
}

fn read_one(disk: &dyn Disk, path: PathBuf) -> Result<(Facts, u64), Error> {
    let file = match disk.open(&path, OpenMode::Read) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Err(Error::Missing { path }),
        opened => opened?,
    };
    let len = file.len()?;
    let Some(size) = usize::try_from(len).ok().filter(|&size| size <= format::MAX_BYTES) else {
        return Err(Error::TooLarge { path, bytes: len, limit: format::MAX_BYTES });
    };
    let mut bytes = vec![0; size];
    file.read_at(&mut bytes, 0)?;
    format::decode(&bytes).map_err(|copy_error| match copy_error {
        format::LedgerDecodeError::Future { version } => Error::Future { path, version, known: format::VERSION },
        format::LedgerDecodeError::Corrupt { offset, what } => Error::Corrupt { path, offset, what },
    })
}

/// Writes and fsyncs the temporary copies in `dir`. The current copies are untouched.
pub(super) fn prepare(disk: &dyn Disk, dir: &Path, facts: &Facts, sequence: u64) -> Result<(), Error> {
    let bytes = format::encode(facts, sequence);
    if bytes.len() > format::MAX_BYTES {
        let bytes = bytes.len() as u64;
        let limit = format::MAX_BYTES;
        return Err(Error::TooLarge { path: dir.join(NAMES[0]), bytes, limit });
    }
    for name in NEXT_NAMES {
        let next = dir.join(name);
        match disk.remove(&next) {
            Err(error) if error.kind() != ErrorKind::NotFound => return Err(error.into()),
            _ => {}
        }
        let file = disk.open(&next, OpenMode::CreateNew)?;
        file.write_at(&bytes, 0)?;
        file.sync()?;
    }
    Ok(())
}

/// Renames the prepared copies into place. After an error, it is unknown which state a restart finds.
pub(super) fn install(disk: &dyn Disk, dir: &Path) -> std::io::Result<()> {
    for (next, name) in NEXT_NAMES.iter().zip(NAMES) {
        disk.rename(&dir.join(next), &dir.join(name))?;
    }
    disk.sync_dir(dir)
}
