//! Stores each log's locks in one cell of the engine, so that they survive a restart.
//!
//! The cells sort after the last slot. They therefore belong to no partition, and are never scanned, repaired or moved.
//!
//! ```text
//! key     16384 u16 BE | database 32 u8 | log u16 BE
//! value   0x80, which starts no record | version u8: 2 if it has staged versions, else 1
//!         | unless nothing is locked: ballot, two u64 | message varint | batch varint | databases varint
//!         | in version 2: varint count of staged versions, each: engine key, prefixed | actor u64 | time u64
//!           | chunk set u64 | LSN before its chunks u64 | LSN before its merge u64
//!           | varint count of chunks | header, prefixed
//!         | to the end: engine keys, each prefixed
//! ```

use std::sync::atomic::Ordering;
use std::time::Duration;

use annulus_base::codec::{Reader, put_bytes, put_u64, put_varint};
use annulus_base::types::{Database, PartitionId, SLOTS};
use annulus_model::causality::Ballot;
use annulus_model::collection::chunks::CHUNK_TAG;
use annulus_storage::{ScanLimit, ScanRange, Update};

use crate::replica::large::staged::StoredVersion;
use crate::replica::locks::mark::{Mark, mark_cell};
use crate::replica::locks::{BatchLocks, DatabaseSet, GLOBAL_LOG, Held, InlineCell, Sequence, Unmerged};
use crate::replica::{Failure, Replica};

pub(super) const PREFIX: [u8; 2] = [CHUNK_TAG, 1];
const STAGED_PREFIX: [u8; 2] = [CHUNK_TAG, 2];

/// The contents of a lock cell.
#[derive(Debug, PartialEq, Eq)]
struct StoredLocks<'a> {
    message: Sequence,
    batch: u64,
    databases: DatabaseSet,
    staged: Vec<StoredVersion>,
    cells: Vec<&'a [u8]>,
}

impl<'a> StoredLocks<'a> {
    fn encode(&self) -> Vec<u8> {
        let mut out = if self.staged.is_empty() { PREFIX } else { STAGED_PREFIX }.to_vec();
        self.message.ballot.to_words().into_iter().for_each(|word| put_u64(&mut out, word));
        [self.message.number, self.batch, self.databases.0].into_iter().for_each(|number| put_varint(&mut out, number));
        if !self.staged.is_empty() {
            put_varint(&mut out, self.staged.len() as u64);
            self.staged.iter().for_each(|version| version.encode(&mut out));
        }
        self.cells.iter().for_each(|cell| put_bytes(&mut out, cell));
        out
    }

    fn decode(bytes: &'a [u8]) -> Option<StoredLocks<'a>> {
        let (prefix, bytes) = bytes.split_first_chunk().filter(|(it, _)| [PREFIX, STAGED_PREFIX].contains(it))?;
        let mut reader = Reader::new(bytes);
        let ballot = Ballot::from_words([reader.u64().ok()?, reader.u64().ok()?])?;
        let message = Sequence { ballot, number: reader.varint().ok()? };
        let batch = reader.varint().ok()?;
        let databases = DatabaseSet(reader.varint().ok()?);
        let mut staged = Vec::new();
        let mut cells = Vec::new();
        for _ in 0..if *prefix == STAGED_PREFIX { reader.varint().ok()? } else { 0 } {
            staged.push(StoredVersion::decode(&mut reader).ok()?);
        }
        while !reader.is_empty() {
            cells.push(reader.prefixed().ok()?);
        }
        Some(StoredLocks { message, batch, databases, staged, cells })
    }
}

/// The engine key under which the locks of `log` are stored.
pub(super) fn lock_cell(log: PartitionId) -> Vec<u8> {
    [&SLOTS.to_be_bytes()[..], &[Database::TXN_LOGS.0], &log.0.to_be_bytes()].concat()
}

impl Replica {
    /// Writes the current locks of `log`, which `message` has set, to the WAL.
    ///
    /// # Errors
    /// Returns storage errors.
    pub(crate) fn store_locks(&self, log: PartitionId, message: Sequence) -> Result<Update, Failure> {
        let key = lock_cell(log);
        let mut value = PREFIX.to_vec();
        if let Some(held) = self.locks.table.lock().held.get(&log) {
            let batch = held.locks.batch.number;
            let cells = held.cells().collect();
            let staged = self.large_store.staged.stored(log, held.locks.batch, &self.engine);
            value = StoredLocks { message, batch, databases: held.databases, staged, cells }.encode();
        }
        // It is admitted on a full disk, where transactions that free space must work.
        let update = self.engine.overwrite(&key, &[&value])?;
        if let (Update::Done(_), Some(held)) = (update, self.locks.table.lock().held.get_mut(&log)) {
            held.is_stored = true;
        }
        Ok(update)
    }

    /// Restores the locks that were held when the node stopped. Executors count an answer for `timeout`. Blocks on disk.
    ///
    /// # Errors
    /// Fails if they cannot be read.
    pub(crate) fn load_locks(&self, timeout: Duration) -> Result<(), Failure> {
        self.locks.old_answers_until_ms.store((self.clock.monotonic() + timeout).as_millis() as u64, Ordering::Relaxed);
        let restore_mark = |log, bytes: &[u8]| self.locks.restore_mark(log, Mark::decode(bytes, self.layout())?);
        self.for_each_stored(|log, locks| self.restore_locks(log, locks), restore_mark)?;
        if !self.large().check_restored_versions()? {
            return Err(Failure::Storage("chunks of a transaction's result are missing".into()));
        }
        Ok(())
    }

    /// Keeps the chunks of the versions that were staged when the node stopped. Blocks on disk.
    pub(in crate::replica) fn restore_staged_versions(&self) -> Result<(), Failure> {
        let restore = |log, StoredLocks { message, batch, staged, .. }: StoredLocks<'_>| {
            let batch = Sequence { number: batch, ..message };
            staged.into_iter().for_each(|version| self.large().restore_staged(log, batch, version));
            Some(())
        };
        self.for_each_stored(restore, |_, _| Some(()))
    }

    /// Visits each log's locks, and then its mark.
    fn for_each_stored(
        &self,
        visit: impl Fn(PartitionId, StoredLocks<'_>) -> Option<()>,
        visit_mark: impl Fn(PartitionId, &[u8]) -> Option<()>,
    ) -> Result<(), Failure> {
        let mut range = ScanRange { from: lock_cell(PartitionId(0)), to: [&mark_cell(GLOBAL_LOG)[..], &[0]].concat() };
        let limit = ScanLimit { entries: 1024, bytes: 1 << 20 };
        let mut found = Vec::new();
        while let Some(next) = self.engine.scan(&range, limit, &mut |key, value| {
            found.extend((value != PREFIX).then(|| (key.to_vec(), value.to_vec())));
        })? {
            range.from = next;
        }
        for (key, value) in &found {
            let log = |high, low| PartitionId(u16::from_be_bytes([high, low]));
            let restored = match key[..] {
                [_, _, _, high, low] => StoredLocks::decode(value).and_then(|locks| visit(log(high, low), locks)),
                [_, _, _, high, low, 0] => visit_mark(log(high, low), value),
                _ => None,
            };
            restored.ok_or_else(|| Failure::Storage("the locks of a transaction cannot be decoded".into()))?;
        }
        Ok(())
    }

    /// Restores locks even if they conflict: a log may have released a key, and another locked it, before the release was stored.
    fn restore_locks(&self, log: PartitionId, stored: StoredLocks<'_>) -> Option<()> {
        let StoredLocks { message, batch, databases, cells, .. } = stored;
        *self.locks.applied(log)?.try_lock().ok()? = Some(message);
        let locks = BatchLocks::new(log, Sequence { number: batch, ..message }, Unmerged::new());
        locks.has_databases.store(!databases.is_empty(), Ordering::Release);
        let mut held = Held { locks, cells: Vec::new(), databases, is_stored: false };
        let mut table = self.locks.table.lock();
        for cell in cells {
            put_bytes(&mut held.cells, cell);
            table.logs_by_cell.entry(InlineCell::from(cell)).or_default().push(log);
        }
        table.held.insert(log, held);
        self.locks.holders.store(table.held.len(), Ordering::Release);
        Some(())
    }
}

#[cfg(test)]
mod tests {
    use annulus_base::types::Lsn;
    use annulus_model::causality::{Actor, Ballot, Dot, Time};

    use super::{DatabaseSet, Sequence, StoredLocks, StoredVersion};
    use crate::replica::StagedEnd;

    const GOLDEN_2: &str = include_str!("../../../../tests/data/key-locks-2.txt");

    #[test]
    fn the_format_is_stable() {
        let message = Sequence { ballot: Ballot::from_words([2, 3]).expect("a ballot"), number: 300 };
        let locks = StoredLocks { message, batch: 7, databases: DatabaseSet(5), staged: vec![], cells: vec![b"ab"] };
        let bytes = locks.encode();
        assert_eq!(bytes, b"\x80\x01\x02\0\0\0\0\0\0\0\x03\0\0\0\0\0\0\0\xac\x02\x07\x05\x02ab");
        assert_eq!(StoredLocks::decode(&bytes), Some(locks));
        assert_eq!(StoredLocks::decode(&bytes[..bytes.len() - 1]), None);
    }

    fn staged(
        cell: &[u8],
        [actor, time, chunk_set, first, last]: [u64; 5],
        chunks: u64,
        header: &[u8],
    ) -> StoredVersion {
        let dot = Dot::new(Actor::from_bits(actor), Time(time));
        let end = StagedEnd { header: header.to_vec(), chunks };
        StoredVersion { cell: cell.to_vec(), dot, chunk_set, written_after: Lsn(first), unmerged_at: Lsn(last), end }
    }

    #[test]
    fn the_format_with_staged_versions_matches_golden_file() {
        let message = Sequence { ballot: Ballot::from_words([2, 3]).expect("a ballot"), number: 300 };
        let staged = vec![
            staged(b"ab", [4, 5, 6, 0, 0], 9, b"one"),
            staged(b"cde", [260, 261, 262, 263, 264], 20_000, b"other"),
        ];
        let cells = vec![&b"ab"[..], b"cde"];
        let locks = StoredLocks { message, batch: 7, databases: DatabaseSet(5), staged, cells };
        let bytes = locks.encode();
        let hex: String = bytes.iter().map(|byte| format!("{byte:02x}")).collect();
        assert_eq!(hex, GOLDEN_2.split_whitespace().collect::<String>());
        assert_eq!(StoredLocks::decode(&bytes), Some(locks));
        let staged_end = bytes.len() - b"\x02ab\x03cde".len();
        assert!((0..staged_end).all(|len| StoredLocks::decode(&bytes[..len]).is_none()));
    }
}
