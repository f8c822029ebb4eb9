//! The contents of a txn log, and their encoding.
//!
//! ```text
//! version u8 = 1 | count, varint | count x (ballot, two u64 | number of its last entry, varint) | to the end: engine key, record, each prefixed
//! ```

use std::collections::BTreeMap;

use annulus_base::codec::{Reader, put_bytes, put_u64, put_varint};
use annulus_model::causality::{Ballot, RecordView, Time, has_kinds};
use serde::{Deserialize, Serialize};
use smallvec::SmallVec;

use crate::replica::{Coalesced, Failure, coalesce, decode_key};

const VERSION: u8 = 1;
/// Number of ballots remembered. Queries about a ballot arrive within a command's timeout.
const MAX_BALLOTS: usize = 8;

/// The value of a txn log cell.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct TxnLogCell {
    /// The committed entries.
    pub history: TxnHistory,
    /// The records of the last entry, until a majority is known to store them at their keys.
    pub changes: TxnRecords,
}

/// The number of the last entry for each recent ballot. That entry and all earlier ones are committed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct TxnHistory(BTreeMap<Ballot, u64>);

/// The records of one key. It has several only if each is a delta on top of the previous one.
pub(in crate::replica) type KeyRecords = SmallVec<Vec<u8>, 1>;

/// Adds the next record of a key, replacing the previous one if the two can be merged. `bytes` follows their size.
pub(in crate::replica) fn push_record(records: &mut KeyRecords, mut record: Vec<u8>, bytes: &mut usize) {
    let next = match records.last() {
        Some(last) if has_kinds(&record) => coalesce(last, &record),
        _ => Coalesced::Replace,
    };
    if next != Coalesced::Append {
        *bytes -= records.pop().map_or(0, |last| last.len());
    }
    if let Coalesced::Merged(both) = next {
        record = both;
    }
    *bytes += record.len();
    records.push(record);
}

/// Records by engine key.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct TxnRecords {
    records: BTreeMap<Vec<u8>, KeyRecords>,
    bytes: usize,
}

impl TxnLogCell {
    /// Decodes the txn log in `record`, or returns `None` if there is none yet.
    ///
    /// # Errors
    /// Fails if the value cannot be decoded.
    pub(crate) fn from_record(record: &RecordView<'_>) -> Result<Option<TxnLogCell>, Failure> {
        let Some(version) = record.greatest().filter(|version| !version.is_delete_marker()) else { return Ok(None) };
        let unreadable = || Failure::Storage("the transaction log of the key's partition cannot be read".into());
        TxnLogCell::decode(version.payload).map(Some).ok_or_else(unreadable)
    }

    /// Encodes a txn log with these contents.
    #[must_use]
    pub(crate) fn encode(history: &TxnHistory, changes: &TxnRecords) -> Vec<u8> {
        let mut out = vec![VERSION];
        history.encode(&mut out);
        for (cell, record) in changes.iter() {
            put_bytes(&mut out, cell);
            put_bytes(&mut out, record);
        }
        out
    }

    fn decode(bytes: &[u8]) -> Option<TxnLogCell> {
        let mut reader = Reader::new(bytes.strip_prefix(&[VERSION])?);
        let mut log = TxnLogCell { history: TxnHistory::decode(&mut reader)?, ..TxnLogCell::default() };
        while !reader.is_empty() {
            let cell = reader.prefixed().ok()?;
            let record = reader.prefixed().ok()?;
            decode_key(cell).and(RecordView::decode(record).ok())?;
            log.changes.bytes += record.len();
            log.changes.records.entry(cell.to_vec()).or_default().push(record.to_vec());
        }
        Some(log)
    }
}

impl TxnHistory {
    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        put_varint(out, self.0.len() as u64);
        for (ballot, last) in &self.0 {
            ballot.to_words().into_iter().for_each(|word| put_u64(out, word));
            put_varint(out, *last);
        }
    }

    pub(crate) fn decode(reader: &mut Reader<'_>) -> Option<TxnHistory> {
        let mut history = TxnHistory::default();
        for _ in 0..reader.varint().ok()? {
            let ballot = Ballot::from_words([reader.u64().ok()?, reader.u64().ok()?])?;
            history.record(ballot, reader.varint().ok()?);
        }
        Some(history)
    }

    /// Records that the entry `number` of `ballot` is committed.
    pub(crate) fn record(&mut self, ballot: Ballot, number: u64) {
        self.0.insert(ballot, number);
        if self.0.len() > MAX_BALLOTS {
            self.0.pop_first();
        }
    }

    /// Whether the entry `number` of `ballot` is committed, as seen by a later leader. Returns `None` if that ballot
    /// has been evicted.
    #[must_use]
    pub(crate) fn is_committed(&self, ballot: Ballot, number: u64) -> Option<bool> {
        let is_forgotten = self.0.len() == MAX_BALLOTS && self.0.keys().all(|known| *known > ballot);
        (!is_forgotten).then(|| self.0.get(&ballot).is_some_and(|last| number <= *last))
    }
}

impl TxnRecords {
    /// Adds the next record of `cell`.
    pub(crate) fn push(&mut self, cell: Vec<u8>, record: Vec<u8>) {
        push_record(self.records.entry(cell).or_default(), record, &mut self.bytes);
    }

    /// Returns the records of `cell`, in order.
    #[must_use]
    pub(crate) fn get(&self, cell: &[u8]) -> &[Vec<u8>] {
        self.records.get(cell).map_or(&[][..], SmallVec::as_slice)
    }

    /// Returns the distinct engine keys.
    pub(crate) fn cells(&self) -> impl Iterator<Item = &[u8]> {
        self.records.keys().map(Vec::as_slice)
    }

    /// Returns each record with its engine key.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (&[u8], &[u8])> {
        self.records.iter().flat_map(|(cell, records)| records.iter().map(move |record| (&cell[..], &record[..])))
    }

    /// Whether there is no record.
    #[must_use]
    pub(crate) fn is_empty(&self) -> bool {
        self.records.is_empty()
    }

    /// Total size of the records, in bytes.
    #[must_use]
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) fn oldest(&self) -> Option<Time> {
        self.iter().filter_map(|(_, record)| Some(RecordView::decode(record).ok()?.newest_time())).min()
    }
}

#[cfg(test)]
mod tests {
    use annulus_model::causality::{Ballot, Time};

    use super::{MAX_BALLOTS, TxnLogCell};

    fn ballot(turn: u64) -> Ballot {
        Ballot::from_words([1, turn]).expect("a ballot")
    }

    /// Encodes a plain write of `value` by actor 1.
    fn record(time: u64, value: &[u8]) -> Vec<u8> {
        [&[1][..], &1_u64.to_le_bytes(), &time.to_le_bytes(), value].concat()
    }

    #[test]
    fn txn_log_keeps_last_record_and_matches_golden_bytes() {
        let mut log = TxnLogCell::default();
        let cell = b"\0\0\0hash\x01k";
        log.history.record(ballot(2), 3);
        log.changes.push(cell.to_vec(), record(5, b"first"));
        log.changes.push(cell.to_vec(), record(6, b"v"));
        let bytes = TxnLogCell::encode(&log.history, &log.changes);
        let head = b"\x01\x01\x01\0\0\0\0\0\0\0\x02\0\0\0\0\0\0\0\x03";
        assert_eq!(bytes, [&head[..], b"\x09", cell, b"\x12", &record(6, b"v")].concat());
        assert_eq!(log.changes.oldest(), Some(Time(6)));
        assert_eq!(TxnLogCell::decode(&bytes), Some(log));
        for length in (0..bytes.len()).filter(|length| *length != head.len()) {
            assert_eq!(TxnLogCell::decode(&bytes[..length]), None, "{length} bytes");
        }
    }

    #[test]
    fn history_distinguishes_forgotten_from_uncommitted() {
        let mut history = TxnLogCell::default().history;
        history.record(ballot(2), 7);
        let committed =
            [(2, 7), (2, 8), (1, 1), (3, 1)].map(|(turn, number)| history.is_committed(ballot(turn), number));
        assert_eq!(committed, [true, false, false, false].map(Some));
        (0..MAX_BALLOTS as u64).for_each(|later| history.record(ballot(10 + 2 * later), 1));
        assert_eq!((history.is_committed(ballot(2), 7), history.is_committed(ballot(11), 1)), (None, Some(false)));
    }
}
