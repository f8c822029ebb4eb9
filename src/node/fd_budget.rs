//! Divides the process's open-file limit between the store, peer connections and client connections.
//!
//! Invariant: connections never use the descriptors that the store needs, because a flush that cannot open its SSTable
//! would stop the node.

use annulus_config::Settings;
use annulus_model::membership::SMALL_CLUSTER_MEMBERS;

/// SSTables that the store keeps open if the limit allows, even at the expense of connections.
const TABLE_FILES: u64 = 1_024;
/// SSTables that it keeps open if connections do not need the descriptors: enough for a few terabytes.
const MAX_TABLE_FILES: u64 = 1 << 17;
/// All other descriptors: WAL segments, manifests, SSTables being written, the HTTP port, standard streams and the
/// runtimes' own.
const OTHER_FILES: u64 = 192;
/// The connections to and from another member.
const FILES_PER_PEER: u64 = 2;
/// The connections of a member of the largest cluster.
const PEER_FILES: u64 = FILES_PER_PEER * 1_000;

/// How many files of each kind may be open.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct FdBudget {
    /// SSTables of the store, however many clients are allowed.
    tables: u64,
    /// Client connections.
    pub(super) clients: u64,
}

impl FdBudget {
    /// Returns how many SSTables may be open. The store also gets what neither `max-clients` nor any peers can use.
    pub(super) fn open_tables(self, settings: &Settings) -> usize {
        let unused = self.clients.saturating_sub(settings.count("max-clients") + PEER_FILES);
        self.tables.saturating_add(unused).min(MAX_TABLE_FILES) as usize
    }
}

/// Returns the open-file limit that a node with these settings can use.
pub(super) fn wanted_files(settings: &Settings) -> u64 {
    settings.count("max-clients") + MAX_TABLE_FILES + OTHER_FILES + PEER_FILES
}

/// Divides `open_files`: the store gets up to half, and connections get the rest. If the store has its full share, up
/// to half of that rest is reserved for the other `members` of a large cluster.
pub(super) fn divide(open_files: u64, members: usize) -> FdBudget {
    let store = (TABLE_FILES + OTHER_FILES).min(open_files / 2);
    let tables = store.saturating_sub(OTHER_FILES).max(store / 4);
    let connections = open_files - store;
    let reserves = members > SMALL_CLUSTER_MEMBERS && store == TABLE_FILES + OTHER_FILES;
    let peers = if reserves { (FILES_PER_PEER * (members as u64 - 1)).min(connections / 2) } else { 0 };
    FdBudget { tables, clients: (connections - peers).max(1) }
}

#[cfg(test)]
mod tests {
    use annulus_config::Settings;

    use super::{FdBudget, divide, wanted_files};

    #[test]
    fn store_gets_what_connections_cannot_use() {
        let settings = Settings::new();
        let wanted = wanted_files(&settings);
        for (open_files, tables) in
            [(1024, 320), (13_216, 1024), (65_536, 53_344), (wanted, 131_072), (u64::MAX, 131_072)]
        {
            assert_eq!(divide(open_files, 3).open_tables(&settings), tables, "{open_files}");
        }
    }

    #[test]
    fn store_keeps_its_share_under_low_limits() {
        for (open_files, tables, clients) in
            [(u64::MAX, 1024, u64::MAX - 1216), (11_216, 1024, 10_000), (1024, 320, 512), (100, 12, 50)]
        {
            assert_eq!(divide(open_files, 3), FdBudget { tables, clients }, "{open_files}");
        }
    }

    #[test]
    fn clients_leave_room_for_the_peers_of_a_large_cluster() {
        for (open_files, members, clients) in
            [(11_216, 16, 10_000), (11_216, 17, 9968), (13_216, 1000, 10_002), (4096, 1000, 1440), (1024, 100, 512)]
        {
            assert_eq!(divide(open_files, members).clients, clients, "{open_files} files, {members} members");
        }
    }
}
