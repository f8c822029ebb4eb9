//! The engine cells in which an acceptor stores the global log or an auxiliary one.
//!
//! They sort after the last slot and after the locks. They belong to no partition, and are never counted, repaired or moved.
//!
//! ```text
//! key     16385 + the log's index, u16 BE | database 32 u8 | `Cell`, in postcard
//! value   0x80, which starts no record | unless deleted: version u8 = 1 | a ballot or an entry in postcard, or a part's bytes
//! ```

use std::sync::Arc;

use annulus_base::types::{Database, Lsn, PartitionId, SLOTS};
use annulus_model::causality::Ballot;
use annulus_model::collection::chunks::CHUNK_TAG;
use annulus_storage::{Engine, Fetched, Read, ScanLimit, ScanRange, Update};
use serde::{Deserialize, Serialize};

use crate::coordinator::StallTimer;
use crate::coordinator::locking::store::message::{Entry, PartId};
use crate::coordinator::locking::store::{Cells, LogAccess, LogImage, PART_BYTES, piece_from};
use crate::replica::{Failure, voter_log_index};
use crate::wire::Blob;

const KEY_PREFIX_BYTES: usize = 3;
const VALUE_PREFIX: &[u8] = &[CHUNK_TAG, 1];
/// Compaction drops a cell with this value.
const DELETED: &[u8] = &[CHUNK_TAG];

fn log_slot(log: PartitionId) -> u16 {
    SLOTS + 1 + voter_log_index(log)
}

fn key_prefix(log: PartitionId) -> Vec<u8> {
    [&log_slot(log).to_be_bytes()[..], &[Database::TXN_LOGS.0]].concat()
}

#[derive(Clone, Copy, Serialize, Deserialize)]
pub(super) enum Cell {
    Promise,
    Entry,
    Part(PartId),
}

impl Cell {
    fn key(self, log: PartitionId) -> Vec<u8> {
        postcard::serialize_with_flavor(&self, key_prefix(log)).expect("encoding into memory cannot fail")
    }
}

/// All cells, without the bytes of parts.
#[derive(Default)]
pub(super) struct StoredCells {
    pub(super) promised: Option<Ballot>,
    pub(super) accepted: Option<Entry>,
    pub(super) parts: Vec<PartId>,
}

impl StoredCells {
    fn scan(engine: &Engine, log: PartitionId) -> Result<StoredCells, Failure> {
        let mut range = ScanRange { from: key_prefix(log), to: (log_slot(log) + 1).to_be_bytes().to_vec() };
        let limit = ScanLimit { entries: 1024, bytes: PART_BYTES };
        let mut cells = StoredCells::default();
        let mut is_valid = true;
        while let Some(next) = engine.scan(&range, limit, &mut |key, value| {
            is_valid &= value == DELETED || cells.insert(key, value).is_some();
        })? {
            range.from = next;
        }
        if is_valid { Ok(cells) } else { Err(undecodable()) }
    }

    fn insert(&mut self, key: &[u8], value: &[u8]) -> Option<()> {
        let bytes = value.strip_prefix(VALUE_PREFIX)?;
        match postcard::from_bytes::<Cell>(key.get(KEY_PREFIX_BYTES..)?).ok()? {
            Cell::Promise => self.promised = Some(postcard::from_bytes(bytes).ok()?),
            Cell::Entry => self.accepted = Some(postcard::from_bytes(bytes).ok()?),
            Cell::Part(id) => self.parts.push(id),
        }
        Some(())
    }
}

/// Returns the entry of `log` that an acceptor with these `cells` has accepted.
pub(in crate::coordinator::locking) fn voter_log_image(log: PartitionId, cells: &Cells) -> Result<LogImage, Failure> {
    let value = |cell: Cell| cells.get(&cell.key(log))?.strip_prefix(VALUE_PREFIX);
    let Some(bytes) = value(Cell::Entry) else { return Ok(LogImage::default()) };
    let entry: Entry = postcard::from_bytes(bytes).map_err(|_| undecodable())?;
    let mut image = LogImage { head: entry.head.0.to_vec(), ..LogImage::default() };
    for (id, info) in entry.pieces {
        image.pieces.insert(id, piece_from(info.part_ids(id).map(|part| value(Cell::Part(part)))));
    }
    Ok(image)
}

fn undecodable() -> Failure {
    Failure::Storage("the global transaction log cannot be decoded".into())
}

impl LogAccess<'_> {
    pub(super) async fn load_cells(self) -> Result<StoredCells, Failure> {
        let engine = Arc::clone(self.txns.replica.engine());
        let log = self.log;
        self.txns.io.on_pool(move || StoredCells::scan(&engine, log)).await
    }

    pub(super) async fn read_cell(self, cell: Cell) -> Result<Option<Blob>, Failure> {
        let key = cell.key(self.log);
        let mut fetched = Vec::new();
        loop {
            let mut found = None;
            let read = self.txns.replica.engine().read(&key, Fetched::find(&fetched, &key), &mut |value| {
                found = value.and_then(|value| value.strip_prefix(VALUE_PREFIX)).map(Blob::from);
            })?;
            match read {
                Read::Done(_) => return Ok(found),
                Read::Cold => fetched = self.txns.io.fetch_some(vec![key.clone()]).await?,
            }
        }
    }

    /// Appends a write of `cell`, or its deletion, to the WAL. If the future is dropped, nothing has been written.
    pub(super) async fn write_cell(self, cell: Cell, bytes: Option<&[u8]>) -> Result<Lsn, Failure> {
        let key = cell.key(self.log);
        let prefix = if bytes.is_some() { VALUE_PREFIX } else { DELETED };
        let bytes = bytes.unwrap_or_default();
        let engine = self.txns.replica.engine();
        let mut stall_timer = StallTimer::default();
        loop {
            // It is admitted on a full disk, where transactions that free space must work.
            match engine.overwrite(&key, &[prefix, bytes])? {
                Update::Done(position) => return Ok(position),
                Update::Cold | Update::Stalled => self.txns.io.await_admission(&mut stall_timer).await?,
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use annulus_model::causality::Ballot;

    use super::{Cell, StoredCells};
    use crate::coordinator::encode;
    use crate::coordinator::locking::store::message::{Entry, PartId, PieceInfo};
    use crate::replica::{GLOBAL_LOG, Sequence, voter_logs};

    #[test]
    fn the_format_is_stable() {
        let ballot = Ballot::from_words([2, 3]).unwrap();
        let part = PartId { ballot, piece: 7, index: 0 };
        let pieces = [(7, PieceInfo { ballot, parts: 1 })].into();
        let entry = Entry { sequence: Sequence { ballot, number: 300 }, pieces, head: b"hi"[..].into() };
        let stored: [(Cell, &[u8], &[u8]); 3] = [
            (Cell::Promise, b"\x40\x01\x20\0", b"\x80\x01\x02\x03"),
            (Cell::Entry, b"\x40\x01\x20\x01", b"\x80\x01\x02\x03\xac\x02\x01\x07\x02\x03\x01\x02hi"),
            (Cell::Part(part), b"\x40\x01\x20\x02\x02\x03\x07\0", b"\x80\x01bytes"),
        ];
        let mut cells = StoredCells::default();
        for (cell, key, value) in stored {
            assert_eq!(cell.key(GLOBAL_LOG), key);
            assert_eq!(cells.insert(key, b"\x80\x02\x02\x03"), None, "a later version");
            cells.insert(key, value).unwrap();
        }
        assert_eq!(Cell::Entry.key(voter_logs().last().unwrap()), b"\x40\x07\x20\x01");
        assert_eq!(encode(&entry), stored[1].2[2..]);
        assert!(entry.parts().eq([part]));
        assert_eq!((cells.promised, cells.accepted, cells.parts), (Some(ballot), Some(entry), vec![part]));
    }
}
