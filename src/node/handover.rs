//! Tells a node that has handed over its data from one that was removed without doing so, as when it was down or cut off.
//!
//! The topology is the same in both cases. Only the node itself knows, and it leaves a file for later starts and for the tools.
//!
//! Invariant: without that file, nothing deletes the data or says that it can be deleted.

use std::path::Path;

use annulus_env::{Disk, OpenMode};

use crate::Node;
use crate::error::Error;

const FILE: &str = "handed-over";

impl Node {
    /// Records it if this removed node owns no partition, and other nodes have received all that it stored.
    pub(super) fn record_handover(&self) {
        let has_handed_over = self.admin.anti_entropy_stats().is_some_and(|stats| {
            let moves = stats.moves.lock();
            moves.owns_none && moves.to_hand_over == 0
        });
        let (disk, data) = self.admin.replica.ledger().place();
        if has_handed_over
            && !is_recorded(&**disk, data)
            && let Err(error) = disk.open(&data.join(FILE), OpenMode::CreateNew).and_then(|_| disk.sync_dir(data))
        {
            tracing::warn!(%error, "this node has handed over its data, but cannot record that");
        }
    }
}

impl Error {
    /// Returns what to tell about the data directory of a node that is no longer a member: [`Error::Left`] or [`Error::Removed`].
    #[must_use]
    pub fn for_former_member(disk: &dyn Disk, data: &Path) -> Error {
        let path = data.to_owned();
        if is_recorded(disk, data) { Error::Left { path } } else { Error::Removed { path } }
    }
}

/// Whether the removed node whose files are in `data` has handed over its data.
pub(super) fn is_recorded(disk: &dyn Disk, data: &Path) -> bool {
    disk.open(&data.join(FILE), OpenMode::Read).is_ok()
}
