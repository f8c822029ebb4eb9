//! The contents of a transaction log, and their format. `store` keeps them on a majority.
//!
//! The *head* is replaced by every write. The records of a batch, and its replies for one origin, are each a *section*. A small
//! section lies in the head. A large or long-lived one becomes a *piece*, which is stored once.
//!
//! ```text
//! head 3    version u8 = 3 | `Head`, in postcard
//! head 2    version u8 = 2 | count, varint | count x (ballot, two u64 | number of its last batch, varint)
//!           | count, varint | count x (database u8 | flush time u64) | records
//! records   to the end: engine key, prefixed | record, prefixed | count, varint | count x (lock holder, varint)
//! replies   a list of `Completion`, in postcard
//! ```
//!
//! Version 2 is only read.

use std::collections::BTreeMap;

use annulus_base::codec::{Reader, put_bytes, put_varint};
use annulus_base::types::{Database, NodeNumber};
use annulus_model::causality::{RecordView, Time};
use serde::{Deserialize, Serialize};

use crate::coordinator::locking::completions::{AttemptId, Completions, OriginBounds};
use crate::coordinator::locking::delivery::{Deliveries, Delivery, Nodes};
use crate::coordinator::locking::message::KeyRecord;
use crate::coordinator::locking::store::LogImage;
use crate::replica::{TxnHistory, decode_key};
use crate::thresholds::Threshold;
use crate::wire::{Blob, encode_after};

const VERSION: u8 = 3;
const VERSION_WITHOUT_PIECES: u8 = 2;

/// The most bytes of sections that a head repeats from each of its two predecessors, and from earlier heads. Nearly all are
/// acknowledged by then.
const REPEATED_BYTES: [usize; 3] = [64 << 10, 64 << 10, 8 << 10];

/// A committed record, and the replicas whose locks counted for it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct LoggedRecord<'a> {
    pub(super) key: KeyRecord<'a>,
    pub(super) holders: Nodes,
}

impl<'a> LoggedRecord<'a> {
    fn put(&self, out: &mut Vec<u8>) {
        put_bytes(out, self.key.cell);
        put_bytes(out, self.key.record);
        put_varint(out, self.holders.len() as u64);
        self.holders.iter().for_each(|node| put_varint(out, node.0.into()));
    }

    fn take(reader: &mut Reader<'a>) -> Option<LoggedRecord<'a>> {
        let key = KeyRecord { cell: reader.prefixed().ok()?, record: reader.prefixed().ok()? };
        let holders = (0..reader.varint().ok()?).map(|_| Some(NodeNumber(reader.varint().ok()?.try_into().ok()?)));
        Some(LoggedRecord { key, holders: holders.collect::<Option<_>>()? })
    }
}

/// A part of the log that never changes. Lock requests take their records from it.
#[derive(Clone)]
pub(super) struct Section {
    bytes: Blob,
    piece: Option<u64>,
    /// How many heads have contained it.
    writes: usize,
}

impl Section {
    pub(super) fn new(bytes: &[u8]) -> Section {
        Section { bytes: bytes.into(), piece: None, writes: 0 }
    }

    pub(super) fn of_records(records: &[LoggedRecord<'_>]) -> Section {
        let mut bytes = Vec::with_capacity(records.iter().map(|it| it.key.cell.len() + it.key.record.len() + 16).sum());
        records.iter().for_each(|record| record.put(&mut bytes));
        Section::new(&bytes)
    }

    /// Returns itself if it consists of well-formed records.
    fn with_valid_records(self) -> Option<Section> {
        let mut reader = Reader::new(self.bytes());
        while !reader.is_empty() {
            let KeyRecord { cell, record } = LoggedRecord::take(&mut reader)?.key;
            decode_key(cell).and(RecordView::decode(record).ok())?;
        }
        Some(self)
    }

    /// Its records with their offsets. If given, only the `waiting` lock holders count, and records without one are left out.
    pub(super) fn records(&self, waiting: Option<Nodes>) -> impl Iterator<Item = (usize, LoggedRecord<'_>)> {
        let mut reader = Reader::new(self.bytes());
        let next = move || Some((self.bytes().len() - reader.remaining(), LoggedRecord::take(&mut reader)?));
        std::iter::from_fn(next).filter_map(move |(offset, mut record)| {
            if let Some(waiting) = &waiting {
                record.holders.retain(|node| waiting.contains(node));
            }
            (waiting.is_none() || !record.holders.is_empty()).then_some((offset, record))
        })
    }

    /// The one at an offset that [`Section::records`] has returned.
    pub(super) fn record(&self, offset: usize) -> KeyRecord<'_> {
        let mut reader = Reader::new(&self.bytes()[offset..]);
        let mut next = || reader.prefixed().expect("it has been decoded before");
        KeyRecord { cell: next(), record: next() }
    }

    pub(super) fn bytes(&self) -> &[u8] {
        &self.bytes.0
    }
}

#[derive(Serialize, Deserialize)]
enum StoredSection {
    Inline(Blob),
    Piece(u64),
}

#[derive(Serialize, Deserialize)]
struct Head {
    history: TxnHistory,
    flushes: Vec<(Database, u64)>,
    /// The records of batches in commit order, with the lock holders that have not acknowledged them.
    batches: Vec<(Vec<NodeNumber>, StoredSection)>,
    bounds: BTreeMap<NodeNumber, OriginBounds>,
    /// Each with its last unacknowledged attempt, so that a lost piece is not taken for attempts that never ran.
    replies: Vec<(AttemptId, StoredSection)>,
}

/// The contents of a log, as its executor has them.
#[derive(Default)]
pub(super) struct LogContents {
    pub(super) history: TxnHistory,
    /// Flushes that may not be in the topology yet.
    pub(super) flushes: BTreeMap<Database, Time>,
    pub(super) deliveries: Deliveries,
    pub(super) completions: Completions,
    last_piece: u64,
}

/// The records of one batch that a recovery has found, with the lock holders that may lack them if the head lists those.
pub(super) type RecoveredBatch = (Section, Option<Nodes>);

impl LogContents {
    /// Whether the stored log has something that has been acknowledged since.
    pub(super) fn has_shrunk(&self) -> bool {
        self.deliveries.has_shrunk || self.completions.has_shrunk
    }

    /// Returns what to store, with the records of a `new` batch that may not be delivered yet.
    pub(super) fn encode(&mut self, new: Option<&mut Delivery>) -> LogImage {
        self.deliveries.has_shrunk = false;
        self.completions.has_shrunk = false;
        let mut pieces = BTreeMap::new();
        let mut room = [Threshold::LogHeadBytes.get(), REPEATED_BYTES[0], REPEATED_BYTES[1], REPEATED_BYTES[2]];
        let mut place = |section: &mut Section| {
            let room = &mut room[section.writes.min(REPEATED_BYTES.len())];
            if let Some(left) = room.checked_sub(section.bytes().len())
                && section.piece.is_none()
            {
                *room = left;
                section.writes += 1;
                return StoredSection::Inline(section.bytes.clone());
            }
            self.last_piece += u64::from(section.piece.is_none());
            let id = *section.piece.get_or_insert(self.last_piece);
            pieces.insert(id, section.bytes.clone());
            StoredSection::Piece(id)
        };
        let batches = self.deliveries.batches.iter_mut().chain(new).filter(|batch| batch.holders().next().is_some());
        let head = Head {
            history: self.history.clone(),
            flushes: self.flushes.iter().map(|(database, time)| (*database, time.0)).collect(),
            batches: batches.map(|batch| (batch.holders().collect(), place(&mut batch.section))).collect(),
            bounds: self.completions.bounds.clone(),
            replies: self.completions.sections().map(|(last, section)| (last, place(section))).collect(),
        };
        LogImage { head: encode_after(vec![VERSION], &head), pieces }
    }

    /// Returns the contents without records, and the records that lock holders may still lack.
    pub(super) fn decode(image: &LogImage) -> Option<(LogContents, Vec<RecoveredBatch>)> {
        let head: Head = match image.head.split_first() {
            None => return Some(Default::default()),
            Some((&VERSION_WITHOUT_PIECES, bytes)) => return LogContents::decode_without_pieces(bytes),
            Some((&VERSION, bytes)) => postcard::from_bytes(bytes).ok()?,
            Some(_) => return None,
        };
        let load = |stored| match stored {
            StoredSection::Inline(bytes) => Some(Section { bytes, piece: None, writes: 1 }),
            StoredSection::Piece(id) => {
                Some(Section { bytes: image.pieces.get(&id)?.clone(), piece: Some(id), writes: 0 })
            }
        };
        let mut log = LogContents {
            history: head.history,
            flushes: head.flushes.into_iter().map(|(database, time)| (database, Time(time))).collect(),
            last_piece: image.pieces.keys().copied().max().unwrap_or_default(),
            ..LogContents::default()
        };
        log.completions.bounds = head.bounds;
        for (last, stored) in head.replies {
            log.completions.restore(last, load(stored)?)?;
        }
        let batch = |(holders, stored): (Vec<_>, _)| Some((load(stored)?.with_valid_records()?, Some(holders.into())));
        Some((log, head.batches.into_iter().map(batch).collect::<Option<_>>()?))
    }

    fn decode_without_pieces(bytes: &[u8]) -> Option<(LogContents, Vec<RecoveredBatch>)> {
        let mut reader = Reader::new(bytes);
        let mut log = LogContents { history: TxnHistory::decode(&mut reader)?, ..LogContents::default() };
        for _ in 0..reader.varint().ok()? {
            log.flushes.insert(Database(reader.u8().ok()?), Time(reader.u64().ok()?));
        }
        Some((log, vec![(Section::new(reader.rest()).with_valid_records()?, None)]))
    }
}

#[cfg(test)]
mod tests {
    use annulus_base::types::{Database, NodeNumber};
    use annulus_model::causality::{Ballot, RecordView, Time};

    use super::{KeyRecord, LogContents, LogImage, LoggedRecord, RecoveredBatch, Section};
    use crate::coordinator::locking::completions::{AttemptId, Completion, Lookup, Serial};
    use crate::coordinator::locking::delivery::{Delivery, DeliveryResult, Nodes};
    use crate::replica::{Replica, put_record};
    use crate::thresholds::Threshold;

    const HOLDERS: [NodeNumber; 2] = [NodeNumber(1), NodeNumber(300)];

    fn log_with(records: usize) -> LogContents {
        let mut log = LogContents::default();
        let section = Section::new(&record_bytes().repeat(records));
        log.flushes.insert(Database(4), Time(5));
        let section = Section::of_records(&Vec::from_iter(section.records(None).map(|(_, record)| record)));
        log.deliveries.push(Delivery::new(section, None, |_| Nodes::new()));
        log
    }

    fn cell_and_record() -> (Vec<u8>, Vec<u8>) {
        let mut record = Vec::new();
        put_record(&RecordView::default(), &mut record);
        (Replica::cell(Database(0), b"k"), record)
    }

    fn record_bytes() -> Vec<u8> {
        let (cell, record) = cell_and_record();
        [&b"\x09"[..], &cell, &[record.len() as u8], &record, b"\x02\x01\xac\x02"].concat()
    }

    fn assert_records((section, waiting): &RecoveredBatch, count: usize, holders: &[NodeNumber]) {
        let (cell, record) = cell_and_record();
        let expected = LoggedRecord { key: KeyRecord { cell: &cell, record: &record }, holders: holders.into() };
        assert_eq!(Vec::from_iter(section.records(waiting.clone()).map(|(_, record)| record)), vec![expected; count]);
    }

    #[test]
    fn version_2_is_read() {
        let mut log = log_with(1);
        log.history.record(Ballot::from_words([2, 3]).expect("a ballot"), 9);
        let head = b"\x02\x01\x02\0\0\0\0\0\0\0\x03\0\0\0\0\0\0\0\x09\x01\x04\x05\0\0\0\0\0\0\0";
        let mut image = LogImage { head: [&head[..], &record_bytes()].concat(), pieces: [].into() };
        let (read, batches) = LogContents::decode(&image).expect("a log");
        assert_eq!((read.history, read.flushes), (log.history, log.flushes));
        assert_records(&batches[0], 1, &HOLDERS);
        image.head.pop();
        assert!(LogContents::decode(&image).is_none());
    }

    #[test]
    fn version_3_is_stable() {
        let mut log = log_with(1);
        let id = |counter| AttemptId { origin: NodeNumber(2), serial: Serial { incarnation: 6, counter } };
        log.completions.add(vec![Completion { id: id(7), reply: b"OK"[..].into(), unconfirmed: Vec::new() }]);
        log.completions.look_up(id(8));
        let image = log.encode(None);
        let batches = [&b"\x01\x02\x01\xac\x02\0"[..], &[record_bytes().len() as u8], &record_bytes()].concat();
        let replies = b"\x01\x02\x06\x08\0\0\x01\x02\x06\x07\0\x08\x01\x02\x06\x07\x02OK\0";
        assert_eq!(image.head, [&b"\x03\0\x01\x04\x05"[..], &batches, replies].concat());
        let (mut read, batches) = LogContents::decode(&image).expect("a log");
        assert_records(&batches[0], 1, &HOLDERS);
        assert!(read.completions.is_fenced(id(8)) && matches!(read.completions.look_up(id(7)), Lookup::Committed(_)));
    }

    #[test]
    fn a_lost_reply_is_not_taken_for_an_attempt_that_never_ran() {
        let mut log = LogContents::default();
        let id = |counter| AttemptId { origin: NodeNumber(2), serial: Serial { incarnation: 6, counter } };
        let reply = vec![0_u8; Threshold::LogHeadBytes.get()];
        log.completions.add(vec![Completion { id: id(7), reply: reply[..].into(), unconfirmed: Vec::new() }]);
        let mut image = log.encode(None);
        image.pieces.values_mut().for_each(|piece| *piece = b""[..].into());
        let (mut read, _) = LogContents::decode(&image).expect("a log");
        assert!(matches!(read.completions.look_up(id(7)), Lookup::Forgotten));
        assert!(matches!(read.completions.look_up(id(8)), Lookup::NotExecuted));
    }

    #[test]
    fn records_that_stay_leave_the_head() {
        let mut log = log_with(1000);
        let images = [(); 5].map(|()| log.encode(None));
        assert!(images[0].pieces.is_empty() && images[3].head.len() < 32);
        assert_eq!(images[3].pieces, images[4].pieces);
        log.deliveries.take_for(HOLDERS[0], 1);
        log.deliveries.on_result(HOLDERS[0], 1, DeliveryResult::Stored);
        let (_, batches) = LogContents::decode(&log.encode(None)).expect("a log");
        assert_records(&batches[0], 1000, &HOLDERS[1..]);
    }
}
