//! A partition's log: hidden keys that its leader writes under its ballot. Repair and rebalancing carry them like any others.
//!
//! ```text
//! head key   in database 32: a zero byte, then two bytes that hash to the partition's first slot
//! value      only if parts may exist: a zero byte | `Index`, in postcard; then the head
//! part key   in database 32: cell number u32 BE | the least u32 BE with which the key lies in the partition
//! value      a part of a piece, or nothing. Cells are reused, the lowest first
//! ```
//!
//! Invariant: a majority stores a part before any head refers to it, and a head without it before its cell changes.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

use annulus_base::types::{Database, PartitionId, PartitionLayout, SLOTS, slot_of};
use annulus_model::causality::{Ballot, Context, RecordView};
use annulus_model::ring::PreferenceList;
use futures_util::future::{BoxFuture, try_join_all};
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use crate::coordinator::encode;
use crate::coordinator::large_copy::yield_after_copy;
use crate::coordinator::locking::TxnLogWriter;
use crate::coordinator::locking::store::message::StoreResponse;
use crate::coordinator::locking::store::votes::{NodeList, Quorum};
use crate::coordinator::locking::store::{
    Cells, LogAccess, LogImage, PARALLEL_PARTS, PART_BYTES, WriteError, piece_from,
};
use crate::coordinator::replicated::LeaderRead;
use crate::planted::Bug;
use crate::replica::{Failure, LeaderContext, Replica, decode_key, unreadable_record};
use crate::wire::Blob;

const HEAD_KEY_BYTES: usize = 3;
const INDEX_TAG: u8 = 0;
/// What a recovery writes if it finds nothing: an empty log that every release reads.
const EMPTY_HEAD: &[u8] = &[2, 0, 0];
/// A term that has had pieces keeps this many cells reserved.
const MIN_RESERVED: u32 = 4;

/// Whether `key` belongs to one of these logs. The key of an older log is shorter.
pub(in crate::coordinator) fn is_lock_log(database: Database, key: &[u8]) -> bool {
    database == Database::TXN_LOGS && key.len() >= HEAD_KEY_BYTES
}

fn part_key(layout: PartitionLayout, log: PartitionId, cell: u32) -> [u8; 8] {
    let mut keys = (0..=u32::MAX).map(|salt| ((u64::from(cell) << 32) | u64::from(salt)).to_be_bytes());
    keys.find(|key| layout.partition_of(slot_of(Database::TXN_LOGS, key)) == log).expect("two bytes reach every slot")
}

/// Where the pieces are.
#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Index {
    /// The cells from this number on are empty. It is stored before they are used, so that a recovery finds all orphans.
    reserved: u32,
    pieces: BTreeMap<u64, Vec<StoredPart>>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct StoredPart {
    cell: u32,
    checksum: u64,
}

impl Index {
    fn encode_with(&self, head: &[u8]) -> Vec<u8> {
        [&[INDEX_TAG][..], &encode(self), head].concat()
    }

    /// Returns the index and the head.
    fn split(value: &[u8]) -> Result<(Index, &[u8]), Failure> {
        let [INDEX_TAG, rest @ ..] = value else { return Ok((Index::default(), value)) };
        postcard::take_from_bytes(rest).map_err(|_| Failure::Storage("the transaction log cannot be decoded".into()))
    }

    fn used_cells(&self) -> BTreeSet<u32> {
        self.pieces.values().flatten().map(|part| part.cell).collect()
    }

    fn end(&self) -> u32 {
        self.used_cells().last().map_or(0, |last| last + 1)
    }
}

/// What a term knows about the cells of parts.
#[derive(Default)]
pub(super) struct PartCells {
    index: Index,
    /// The cells that it has written, whose next write needs no read.
    written: BTreeSet<u32>,
}

fn payload_of<'a>(record: &RecordView<'a>) -> &'a [u8] {
    let version = record.greatest().filter(|version| !version.is_delete_marker());
    version.map(|version| version.payload).unwrap_or_default()
}

fn value_of(found: &LeaderRead) -> &[u8] {
    payload_of(&found.record.view())
}

/// Returns the copies of partitions' logs among `cells`. It does without the layout, which a new ledger may have guessed.
pub(in crate::coordinator::locking) fn partition_log_images(cells: &Cells) -> Result<Vec<LogImage>, Failure> {
    let mut heads = Vec::new();
    let mut parts_by_checksum = BTreeMap::new();
    for (cell, bytes) in cells {
        let Some(cell) = decode_key(cell).filter(|it| it.slot.0 < SLOTS && is_lock_log(it.database, it.key)) else {
            continue;
        };
        let value = payload_of(&RecordView::decode(bytes).map_err(unreadable_record)?);
        if cell.key.len() == HEAD_KEY_BYTES {
            heads.push(Index::split(value)?);
        } else {
            parts_by_checksum.insert(xxh3_64(value), value);
        }
    }
    let piece = |parts: &[StoredPart]| piece_from(parts.iter().map(|it| parts_by_checksum.get(&it.checksum).copied()));
    let image = |(index, head): (Index, &[u8])| LogImage {
        head: head.to_vec(),
        pieces: index.pieces.iter().map(|(id, parts)| (*id, piece(parts))).collect(),
    };
    Ok(heads.into_iter().map(image).collect())
}

impl<'a> LogAccess<'a> {
    /// A leading zero does not change the CRC, so the key has the slot of its last two bytes.
    pub(super) fn head_key(self) -> [u8; HEAD_KEY_BYTES] {
        let [high, low] = self.txns.replica.txn_log().txn_log_key(self.log);
        [0, high, low]
    }

    pub(super) async fn recover_partition(self) -> Result<(Ballot, LogImage), Failure> {
        self.stores().part_cells.lock().remove(&self.log);
        let found = self.read_key(self.head_key().to_vec()).await?;
        let value = value_of(&found);
        let (index, head) = Index::split(value)?;
        let rewritten = if value.is_empty() { EMPTY_HEAD } else { value };
        self.write_key(&self.head_key(), found.leadership(), rewritten).await.map_err(|error| error.failure)?;
        let mut image = LogImage { head: head.to_vec(), pieces: BTreeMap::new() };
        for (id, parts) in &index.pieces {
            image.pieces.insert(*id, self.read_piece(found.ballot, parts).await?);
        }
        let reserved = (0..index.reserved).collect();
        let mut cells = PartCells { index, written: BTreeSet::new() };
        self.clear_unused(found.ballot, &mut cells, reserved).await?;
        cells.index.reserved = cells.index.end();
        if !image.pieces.is_empty() {
            self.stores().part_cells.lock().insert(self.log, cells);
        }
        Ok((found.ballot, image))
    }

    async fn read_piece(self, ballot: Ballot, stored: &[StoredPart]) -> Result<Blob, Failure> {
        let layout = self.txns.replica.layout();
        let mut parts = Vec::new();
        for part in stored {
            let found = self.read_in_term(ballot, part_key(layout, self.log, part.cell).to_vec()).await?;
            if xxh3_64(value_of(&found)) != part.checksum {
                // Failing would leave the log's locks in place for ever.
                tracing::error!(arc = self.log.0, "a piece of a transaction log was lost with its replicas");
                return Ok(Blob::from(&b""[..]));
            }
            parts.push(Blob::from(value_of(&found)));
        }
        self.join_parts(parts).await
    }

    pub(super) async fn write_partition(self, ballot: Ballot, image: &LogImage) -> Result<(), WriteError> {
        let cells = self.stores().part_cells.lock().remove(&self.log);
        if cells.is_none() && image.pieces.is_empty() {
            return self.write_key(&self.head_key(), LeaderContext::without_quorum(ballot), &image.head).await;
        }
        Box::pin(self.write_with_pieces(ballot, image, cells.unwrap_or_default())).await
    }

    /// The value of the head's key for `image`, if no part has to be written or emptied.
    pub(super) fn head_with_same_pieces(self, image: &LogImage) -> Option<Cow<'_, [u8]>> {
        match self.stores().part_cells.lock().get(&self.log) {
            None => image.pieces.is_empty().then(|| Cow::from(&image.head)),
            Some(PartCells { index, .. }) => {
                index.pieces.keys().eq(image.pieces.keys()).then(|| index.encode_with(&image.head).into())
            }
        }
    }

    async fn write_with_pieces(self, ballot: Ballot, image: &LogImage, mut cells: PartCells) -> Result<(), WriteError> {
        let used_before = cells.index.used_cells();
        self.add_pieces(ballot, image, &mut cells).await.map_err(WriteError::not_written)?;
        cells.index.pieces.retain(|id, _| image.pieces.contains_key(id));
        let value = cells.index.encode_with(&image.head);
        self.write_key(&self.head_key(), LeaderContext::without_quorum(ballot), &value).await?;
        // The log is written. The next recovery clears what is left.
        if self.clear_unused(ballot, &mut cells, used_before).await.is_err() {
            self.resign(ballot);
        }
        cells.index.reserved = cells.index.reserved.min(cells.index.end().max(MIN_RESERVED));
        self.stores().part_cells.lock().insert(self.log, cells);
        Ok(())
    }

    /// Writes the new pieces of `image` to free cells, and adds them to the index.
    async fn add_pieces(self, ballot: Ballot, image: &LogImage, cells: &mut PartCells) -> Result<(), Failure> {
        let used = cells.index.used_cells();
        let mut writes = Vec::new();
        let mut cell = 0;
        for (id, piece) in &image.pieces {
            if cells.index.pieces.contains_key(id) {
                continue;
            }
            let parts = cells.index.pieces.entry(*id).or_default();
            for bytes in piece.0.chunks(PART_BYTES) {
                while used.contains(&cell) {
                    cell += 1;
                }
                parts.push(StoredPart { cell, checksum: xxh3_64(bytes) });
                writes.push((cell, bytes));
                cell += 1;
                yield_after_copy(piece.0.len()).await;
            }
        }
        if cell > cells.index.reserved {
            cells.index.reserved = cell.max(MIN_RESERVED);
            let found = self.read_in_term(ballot, self.head_key().to_vec()).await?;
            let (stored, head) = Index::split(value_of(&found))?;
            let value = Index { reserved: cells.index.reserved, ..stored }.encode_with(head);
            self.write_key(&self.head_key(), found.leadership(), &value).await.map_err(|error| error.failure)?;
        }
        self.write_parts(ballot, cells, &writes).await
    }

    /// Empties those of `candidates` to which the index does not refer.
    async fn clear_unused(
        self,
        ballot: Ballot,
        cells: &mut PartCells,
        candidates: BTreeSet<u32>,
    ) -> Result<(), Failure> {
        let writes: Vec<_> = candidates.difference(&cells.index.used_cells()).map(|cell| (*cell, &b""[..])).collect();
        self.write_parts(ballot, cells, &writes).await
    }

    async fn write_parts(self, ballot: Ballot, cells: &mut PartCells, writes: &[(u32, &[u8])]) -> Result<(), Failure> {
        for some in writes.chunks(PARALLEL_PARTS) {
            let mut pending = Vec::new();
            for &(cell, bytes) in some {
                pending.push(self.write_part(ballot, cell, bytes, cells.written.insert(cell)));
            }
            try_join_all(pending).await?;
        }
        Ok(())
    }

    async fn write_part(self, ballot: Ballot, cell: u32, bytes: &[u8], is_first: bool) -> Result<(), Failure> {
        let key = part_key(self.txns.replica.layout(), self.log, cell);
        let found = if is_first { Some(self.read_in_term(ballot, key.to_vec()).await?) } else { None };
        let leader = found.as_ref().map_or(LeaderContext::without_quorum(ballot), LeaderRead::leadership);
        self.write_key(&key, leader, bytes).await.map_err(|error| error.failure)
    }

    /// Takes over the partition if necessary, and reads `key` from a majority.
    fn read_key(self, key: Vec<u8>) -> BoxFuture<'a, Result<LeaderRead, Failure>> {
        Box::pin(async move {
            let found = self.txns.coordinator()?.read_as_leader(self.cluster, (Database::TXN_LOGS, key)).await;
            found.map_err(|failure| if matches!(failure, Failure::NotFirst) { Failure::Moved } else { failure })
        })
    }

    async fn read_in_term(self, ballot: Ballot, key: Vec<u8>) -> Result<LeaderRead, Failure> {
        if self.txns.leader.ballot(self.log) != Some(ballot) {
            return Err(Failure::Deposed);
        }
        let found = self.read_key(key).await?;
        if found.ballot == ballot { Ok(found) } else { Err(Failure::Deposed) }
    }

    async fn write_key(self, key: &[u8], leader: LeaderContext<'_>, value: &[u8]) -> Result<(), WriteError> {
        let LogAccess { txns, cluster, queue, log: partition } = self;
        let writer = TxnLogWriter { io: &txns.io, cluster, queue, partition, ballot: leader.ballot };
        let cell = Replica::cell(Database::TXN_LOGS, key);
        let drafts = if key == self.head_key() { self.drafted() } else { Context::new() };
        yield_after_copy(value.len()).await;
        let written = match writer.store_log(&cell, leader, &drafts, value).await {
            Ok(_) if Bug::LogNotReplicated.is_planted() => Ok(()),
            Ok((record, position)) => {
                yield_after_copy(record.len()).await;
                writer.replicate([(&cell[..], &record[..])], position).await.map_err(WriteError::undecided)
            }
            Err(failure) => Err(WriteError::not_written(failure)),
        };
        written.inspect_err(|_| writer.resign())
    }

    pub(super) fn partition_quorum(self, ballot: Ballot) -> Result<Quorum, Failure> {
        let view = self.cluster.view();
        let placement = view.placement(self.log);
        if self.txns.leader.ballot(self.log) != Some(ballot) {
            return Err(Failure::Deposed);
        }
        let nodes = |list: &PreferenceList| list.iter().map(|replica| replica.node).collect::<NodeList>();
        self.if_reachable(Quorum::new([nodes(&placement.replicas), nodes(placement.target())], NodeList::new(), |_| {
            true
        }))
    }

    pub(super) fn check_partition_promise(self, ballot: Ballot) -> Result<StoreResponse, Failure> {
        let replica = &self.txns.replica;
        // Checked first, because a quarantine ends only after the promise was raised.
        let counts = self.log.0 < replica.layout().partitions() && self.cluster.counts_for([self.log]);
        match replica.leadership().promised(self.log).filter(|promised| *promised > ballot) {
            Some(promised) => Ok(StoreResponse::Outbid(promised)),
            None if counts => Ok(StoreResponse::Done),
            None => Err(Failure::Refused("this replica may have forgotten its promise".into())),
        }
    }
}

#[cfg(test)]
mod tests {
    use annulus_base::types::{Database, PartitionId, PartitionLayout, SLOTS, Slot, slot_of};

    use super::{EMPTY_HEAD, Index, StoredPart, is_lock_log, part_key};
    use crate::coordinator::locking::log::LogContents;

    #[test]
    fn the_format_is_stable() {
        let index = Index { reserved: 4, pieces: [(7, vec![StoredPart { cell: 1, checksum: 300 }])].into() };
        let bytes = b"\0\x04\x01\x07\x01\x01\xac\x02head";
        assert_eq!(index.encode_with(b"head"), bytes);
        assert_eq!(Index::split(bytes).unwrap(), (index, &b"head"[..]));
        assert!(Index::split(&bytes[..7]).is_err());
        assert_eq!(Index::split(EMPTY_HEAD).unwrap(), (Index::default(), EMPTY_HEAD));
        let image = super::LogImage { head: EMPTY_HEAD.to_vec(), pieces: [].into() };
        let (log, batches) = LogContents::decode(&image).expect("a log");
        assert!(log.flushes.is_empty() && batches.iter().all(|(section, _)| section.bytes().is_empty()));
        let key = part_key(PartitionLayout::default(), PartitionId(5), 2);
        assert_eq!(key, [0, 0, 0, 2, 0, 0, 3, 128]);
        assert!(is_lock_log(Database::TXN_LOGS, &key));
    }

    #[test]
    fn a_leading_zero_keeps_the_slot() {
        for slot in (0..SLOTS).map(Slot) {
            assert_eq!(slot_of(Database::TXN_LOGS, &[&[0], &slot.some_key()[..]].concat()), slot);
        }
    }
}
