//! Tells a node that has handed over its data from one that was removed without doing so, as when it was down or cut off.
//!
//! The topology is the same in both cases. Only the node itself knows, and it leaves a file for later starts and for the tools.
//!
//! Invariant: without that file, nothing says that the data directory can be deleted.

use std::path::Path;

use annulus_env::{Disk, OpenMode};

use crate::Node;
use crate::error::Error;

const FILE: &str = "handed-over";

impl Node {
    /// Returns whether the node owns no partition, and other nodes have received all that it stored. Unless that holds at
    /// [`Ending::Left`](crate::Ending::Left), its data directory may have the only copy of some writes.
    #[must_use]
    pub fn has_handed_over(&self) -> bool {
        self.admin.anti_entropy_stats().is_some_and(|stats| {
            let moves = stats.moves.lock();
            moves.owns_none && moves.to_hand_over == 0
        })
    }
}

impl Error {
    /// Returns what to tell about the data directory of a node that is no longer a member: [`Error::Left`] or [`Error::Removed`].
    #[must_use]
    pub fn for_former_member(disk: &dyn Disk, data: &Path) -> Error {
        let path = data.to_owned();
        if disk.open(&data.join(FILE), OpenMode::Read).is_ok() { Error::Left { path } } else { Error::Removed { path } }
    }
}

/// Records that the removed node in `data` has handed over its data.
pub(super) fn record(disk: &dyn Disk, data: &Path) {
    if let Err(error) = disk.open(&data.join(FILE), OpenMode::CreateNew).and_then(|_| disk.sync_dir(data)) {
        tracing::warn!(%error, "this node has handed over its data, but cannot record that");
    }
}
