//! The requests of a batch: operations on one cell, which a replica executes, and requests about whole databases, which
//! the coordinator handles itself.

use annulus_base::types::{Database, Slot};

use crate::replica::{Operand, Operation, PageRequest};

/// One request of a batch.
#[derive(Clone, Copy, Debug)]
pub(super) enum BatchRequest {
    /// An operation on one cell.
    Cell(Operation),
    /// A request about one database or all of them.
    GlobalRequest(Database, GlobalRequest),
}

// A pipeline of a thousand SETs stores a thousand of these.
const _: () = assert!(size_of::<BatchRequest>() == size_of::<Operation>());

impl BatchRequest {
    /// The operation, if the request is on one cell.
    #[inline]
    pub(super) fn cell(&self) -> Option<&Operation> {
        match self {
            BatchRequest::Cell(operation) => Some(operation),
            BatchRequest::GlobalRequest(..) => None,
        }
    }
}

/// The single-cell operations among `requests`.
#[inline]
pub(super) fn cell_operations(requests: &[BatchRequest]) -> impl Iterator<Item = &Operation> {
    requests.iter().filter_map(BatchRequest::cell)
}

/// A request that is not about a single key.
#[derive(Clone, Copy, Debug)]
pub enum GlobalRequest {
    /// A page of keys.
    Page(PageRequest),
    /// The number of keys in the database (`DBSIZE`).
    Count,
    /// The number of keys in a range of slots. Only in a cluster, and outside transactions.
    CountRange {
        /// The first slot.
        first: u16,
        /// The slot after the last.
        end: u16,
    },
    /// The number of local keys in one slot of the database.
    CountSlot(Slot),
    /// A random key of the database.
    RandomKey,
    /// Deletes all keys of the database.
    Flush,
    /// Deletes all keys of all databases.
    FlushAll,
    /// Writes a snapshot into the directory with this path.
    Snapshot(Operand),
    /// Sends this query to all other members and collects their answers.
    Broadcast(BroadcastKind, Operand),
    /// Awaits the future given to [`crate::coordinator::BatchPlan::wait_for`]. Touches no local data.
    External,
}

/// What a pub/sub request is for, which decides how long its sender waits for a silent member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BroadcastKind {
    /// A message, which that member delivers even if nobody waits for it.
    Message,
    /// A question, whose result would be incomplete without that member.
    Query,
}
