//! The messages with which a node reads other nodes' snapshots, encoded with postcard.

use serde::{Deserialize, Serialize};

use crate::coordinator::Rpc;
use crate::coordinator::locking::Blob;
use crate::wire::topic;

pub(super) const BACKUP: Rpc<BackupRequest, BackupResponse> = Rpc::new(topic::BACKUP);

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
}
