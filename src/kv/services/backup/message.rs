//! The messages with which a node reads other nodes' snapshots, encoded with postcard.

use annulus_storage::ScanRange;
use serde::{Deserialize, Serialize};

use crate::coordinator::Rpc;
use crate::services::backup::ValueVersion;
use crate::services::backup::positions::{BatchStart, NodePosition, NodeReport, PartitionSet};
use crate::wire::{Blob, topic};

pub(super) const BACKUP: Rpc<BackupRequest, BackupResponse> = Rpc::new(topic::BACKUP);

/// Sorts after the engine keys of all clients.
pub(super) const AFTER_ALL_KEYS: &[u8] = &[u8::MAX];

/// Each request starts with the snapshot's id.
#[derive(Clone, Serialize, Deserialize)]
pub(super) enum BackupRequest {
    Keep(u64),
    Close(u64),
    Describe(u64),
    /// A page of records, from the first engine key up to the second.
    Page(u64, Blob, Blob),
    /// A piece of a large collection.
    Piece {
        id: u64,
        cell: Blob,
        version: usize,
        position: Blob,
    },
    /// The parts of a range that may have changed since the snapshot `since`.
    Changes {
        id: u64,
        since: u64,
        range: KeyRange,
    },
    /// A page of records from sorted ranges.
    PageOfRanges(u64, Vec<KeyRange>),
    /// The times up to which the view is complete, for these partitions.
    Floors(u64, Vec<u16>),
    /// The range will not be read again.
    Release(u64, KeyRange),
    /// The encodings of large collections that each fit into one piece: their engine keys, and the indexes of their versions.
    Collections(u64, Vec<(Blob, usize)>),
    /// How the node can take part in a step, given its position in the previous one.
    Report(u64, Option<NodePosition>),
    /// A page of the keys of `partitions` in the batch of the WAL that begins at `from`, from the key `first` on.
    Keys {
        id: u64,
        from: BatchStart,
        first: Blob,
        partitions: PartitionSet,
    },
    /// A page of the records of these ascending engine keys.
    Records {
        id: u64,
        cells: Vec<Blob>,
        omits_large_values: bool,
    },
    /// The edits that lead from the version `base` of a large value to `version`.
    Edits {
        id: u64,
        cell: Blob,
        base: ValueVersion,
        version: ValueVersion,
    },
    /// The next step must list these engine keys too.
    Relist(u64, Vec<Blob>),
}

impl BackupRequest {
    pub(super) fn snapshot_id(&self) -> u64 {
        use BackupRequest::*;
        let (Keep(id)
        | Close(id)
        | Describe(id)
        | Page(id, ..)
        | PageOfRanges(id, _)
        | Floors(id, _)
        | Release(id, _)
        | Collections(id, _)
        | Report(id, _)
        | Relist(id, _)
        | Keys { id, .. }
        | Records { id, .. }
        | Edits { id, .. }
        | Piece { id, .. }
        | Changes { id, .. }) = self;
        *id
    }
}

#[derive(Serialize, Deserialize)]
pub(super) enum BackupResponse {
    Done,
    /// The node has no such snapshot, and never will.
    Unknown,
    Failed(String),
    Described {
        own_ms: u64,
        topology: Blob,
    },
    /// Engine keys with their records, and the key to continue from.
    Page(Vec<(Blob, Blob)>, Blob),
    /// The bytes, and the position of the next piece.
    Piece(Blob, Option<Blob>),
    /// The changed ranges, and the key up to which there are no others.
    Changes(Vec<KeyRange>, Blob),
    Floors(Vec<u64>),
    /// The node no longer has these keys of the snapshot, for this reason.
    Lost(String),
    /// The whole encodings of the first collections. The reader asks for the others piece by piece.
    Collections(Vec<Blob>),
    Report(NodeReport),
    Keys(ListedKeys),
    /// `None` if the node does not have them all.
    Edits(Option<LoggedEdits>),
}

#[derive(Serialize, Deserialize)]
pub(super) struct LoggedEdits {
    /// Oldest first.
    pub(super) edits: Blob,
    /// The names of a stream's groups and consumers.
    pub(super) names: Vec<Blob>,
}

/// A page of the keys in a batch of a node's WAL.
#[derive(Serialize, Deserialize)]
pub(super) struct ListedKeys {
    /// In ascending order.
    pub(super) keys: Vec<Blob>,
    /// The key after them, unless the batch ends here.
    pub(super) next_key: Option<Blob>,
    /// The start of the next batch, unless this one reaches the view.
    pub(super) next_batch: Option<BatchStart>,
}

/// The engine keys from the first up to the second.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct KeyRange(Blob, Blob);

impl From<&ScanRange> for KeyRange {
    fn from(range: &ScanRange) -> KeyRange {
        KeyRange(range.from[..].into(), range.to[..].into())
    }
}

impl From<&KeyRange> for ScanRange {
    fn from(KeyRange(from, to): &KeyRange) -> ScanRange {
        ScanRange { from: from.0.to_vec(), to: to.0.to_vec() }
    }
}
