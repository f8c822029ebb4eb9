//! The file `range-hashes` in the data directory: the hashes at the last stop or periodic save.
//!
//! It is an encoded [`SavedHashes`]. The engine decides from its LSN which partitions are unchanged. Those need no reads after
//! a start.

use std::io::{self, ErrorKind};
use std::path::Path;

use annulus_base::types::PartitionLayout;
use annulus_env::Disk;
use annulus_storage::{Engine, SavedHashes};

const FILE_NAME: &str = "range-hashes";
const NEXT_NAME: &str = "range-hashes.next";

/// Returns the saved hashes, if the file is intact.
pub(super) fn load(disk: &dyn Disk, dir: &Path, layout: PartitionLayout) -> Option<SavedHashes> {
    SavedHashes::read(disk, &dir.join(FILE_NAME), layout)
}

/// Replaces the file. The directory is not fsynced, because the previous file is as valid as it was.
pub(super) fn save(engine: &Engine, disk: &dyn Disk, dir: &Path, saved: &SavedHashes) -> io::Result<()> {
    let next = dir.join(NEXT_NAME);
    remove_if_present(disk, &next)?;
    engine.write_range_hashes(&next, saved).map_err(io::Error::other)?;
    disk.rename(&next, &dir.join(FILE_NAME))
}

/// Removes the file durably.
pub(super) fn remove(disk: &dyn Disk, dir: &Path) -> io::Result<()> {
    if remove_if_present(disk, &dir.join(FILE_NAME))? { disk.sync_dir(dir) } else { Ok(()) }
}

fn remove_if_present(disk: &dyn Disk, path: &Path) -> io::Result<bool> {
    match disk.remove(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(false),
        removed => removed.map(|()| true),
    }
}
