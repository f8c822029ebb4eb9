//! The messages between an executor and the nodes that store its log, encoded with postcard.

use std::collections::BTreeMap;

use annulus_base::types::{Epoch, NodeNumber};
use annulus_model::causality::Ballot;
use serde::{Deserialize, Serialize};

use crate::coordinator::locking::store::PART_BYTES;
use crate::replica::Sequence;
use crate::wire::Blob;

/// All but `Confirm` concern only the voters' logs.
#[derive(Clone, Serialize, Deserialize)]
pub(in crate::coordinator::locking) enum StoreRequest {
    /// Promise this ballot, and report the accepted entry.
    Prepare(Ballot),
    /// Store these parts, and the entry if all its parts are there.
    Accept(Entry, Vec<(PartId, Blob)>),
    /// Store a part for the entry with this sequence.
    PutPart(Sequence, PartId, Blob),
    GetPart(PartId),
    /// Report a greater promise.
    Confirm(Ballot),
    /// From an acceptor, with its promise, to a leader candidate: write the log to it, under the current placement.
    Rewrite(NodeNumber, Option<Ballot>),
}

#[derive(Serialize, Deserialize)]
pub(super) enum StoreResponse {
    Done,
    /// A suspect acceptor may have lost a later entry.
    Promised {
        accepted: Option<Entry>,
        is_suspect: bool,
    },
    /// Refused because of this promise.
    Outbid(Ballot),
    /// The entry can be accepted once these parts are stored.
    Missing(Vec<PartId>),
    Part(Blob),
    Failed(String),
    /// The answer to `Rewrite`: the epoch of the last ballot under which the candidate has written the log.
    WrittenIn(Epoch),
}

/// One value of a log's register. Acceptors store this encoding too.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::coordinator::locking) struct Entry {
    pub(super) sequence: Sequence,
    pub(super) pieces: BTreeMap<u64, PieceInfo>,
    pub(super) head: Blob,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct PieceInfo {
    /// The term that created the piece. Another may have used the same id in a write that failed.
    pub(super) ballot: Ballot,
    pub(super) parts: u16,
}

/// Names the same bytes on all nodes and at all times.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(in crate::coordinator::locking) struct PartId {
    pub(super) ballot: Ballot,
    pub(super) piece: u64,
    pub(super) index: u16,
}

impl Entry {
    pub(super) fn parts(&self) -> impl Iterator<Item = PartId> {
        self.pieces.iter().flat_map(|(piece, info)| info.part_ids(*piece))
    }

    pub(super) fn refers_to(&self, id: PartId) -> bool {
        self.pieces.get(&id.piece).is_some_and(|info| info.ballot == id.ballot)
    }
}

impl PieceInfo {
    pub(super) fn part_ids(self, piece: u64) -> impl Iterator<Item = PartId> {
        (0..self.parts).map(move |index| PartId { ballot: self.ballot, piece, index })
    }
}

impl PartId {
    pub(super) fn bytes_in(self, pieces: &BTreeMap<u64, Blob>) -> Option<&[u8]> {
        pieces.get(&self.piece)?.0.chunks(PART_BYTES).nth(self.index.into())
    }
}
