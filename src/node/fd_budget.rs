//! Divides the process's open-file limit between the store and client connections.
//!
//! Invariant: connections never use the descriptors that the store needs, because a flush that cannot open its SSTable
//! would stop the node.

use crate::config::Settings;

/// SSTables that the store keeps open if the limit allows.
const TABLE_FILES: u64 = 1_024;
/// All other descriptors: WAL segments, manifests, SSTables being written, the HTTP port, standard streams and the
/// runtimes' own.
const OTHER_FILES: u64 = 192;
/// The connections to and from the other members of the largest cluster.
const PEER_FILES: u64 = 2 * 1_000;

/// How many files of each kind may be open.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct FdBudget {
    /// SSTables of the store.
    pub(super) tables: u64,
    /// Client connections.
    pub(super) clients: u64,
}

/// Returns the open-file limit that a node with these settings needs.
pub(super) fn wanted_files(settings: &Settings) -> u64 {
    settings.count("max-clients") + TABLE_FILES + OTHER_FILES + PEER_FILES
}

/// Divides `open_files`: the store gets up to half, and connections get the rest.
pub(super) fn divide(open_files: u64) -> FdBudget {
    let store = (TABLE_FILES + OTHER_FILES).min(open_files / 2);
    let tables = store.saturating_sub(OTHER_FILES).max(store / 4);
    FdBudget { tables, clients: open_files.saturating_sub(store).max(1) }
}

#[cfg(test)]
mod tests {
    use super::{FdBudget, divide};

    #[test]
    fn store_keeps_its_share_under_low_limits() {
        for (open_files, tables, clients) in
            [(u64::MAX, 1024, u64::MAX - 1216), (11_216, 1024, 10_000), (1024, 320, 512), (100, 12, 50)]
        {
            assert_eq!(divide(open_files), FdBudget { tables, clients }, "{open_files}");
        }
    }
}
