//! The transaction log: one cell per partition, which its leader writes to a majority as a Paxos register.
//!
//! ```text
//! key     in database 32: a zero byte, then two bytes that hash to the partition's first slot
//! value   version u8 = 2 | count, varint | count x (ballot, two u64 | number of its last batch, varint)
//!         | count, varint | count x (database u8 | flush time u64)
//!         | to the end: engine key, prefixed | record, prefixed | count, varint | count x (node number, varint)
//! ```
//!
//! A record lists the replicas whose locks counted for it and which have not acknowledged it yet.
//!
//! Invariant: the log that a new executor finds is written again under its ballot before it sends any message. *Breaks
//! otherwise:* it misses a batch and releases the locks; the next executor finds that batch and applies it.
//! Invariant: the log is recovered without the partition's older log. *Breaks otherwise:* the recovery of that one waits
//! for locked keys, which only this one can release.

use std::collections::BTreeMap;
use std::sync::Arc;

use annulus_base::codec::{Reader, put_bytes, put_u64, put_varint};
use annulus_base::types::{Database, NodeNumber, PartitionId};
use annulus_model::causality::{Ballot, RecordView, Time};

use crate::coordinator::large_copy::yield_after_copy;
use crate::coordinator::locking::TxnLogWriter;
use crate::coordinator::locking::delivery::{CommittedRecord, Nodes};
use crate::coordinator::{Cluster, CommitQueue, Coordinator};
use crate::planted::Bug;
use crate::replica::{Failure, LeaderContext, Replica, TxnHistory, decode_key};

const VERSION: u8 = 2;
const KEY_BYTES: usize = 3;

/// Whether `key` is that of one of these logs. The key of an older log is shorter.
pub(in crate::coordinator) fn is_lock_log(database: Database, key: &[u8]) -> bool {
    database == Database::TXN_LOGS && key.len() == KEY_BYTES
}

/// The contents of a log.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct LogContents {
    pub(super) history: TxnHistory,
    /// Flushes that may not be in the topology yet.
    pub(super) flushes: BTreeMap<Database, Time>,
    /// Records in commit order, each with the replicas that have to acknowledge it.
    pub(super) records: Vec<(CommittedRecord, Nodes)>,
}

impl LogContents {
    fn encode(&self) -> Vec<u8> {
        let mut out = vec![VERSION];
        self.history.encode(&mut out);
        put_varint(&mut out, self.flushes.len() as u64);
        for (database, time) in &self.flushes {
            out.push(database.0);
            put_u64(&mut out, time.0);
        }
        for ((cell, record), holders) in &self.records {
            put_bytes(&mut out, &cell.0);
            put_bytes(&mut out, &record.0);
            put_varint(&mut out, holders.len() as u64);
            holders.iter().for_each(|node| put_varint(&mut out, node.0.into()));
        }
        out
    }

    fn decode(bytes: &[u8]) -> Option<LogContents> {
        let mut reader = Reader::new(bytes.strip_prefix(&[VERSION])?);
        let mut log = LogContents { history: TxnHistory::decode(&mut reader)?, ..LogContents::default() };
        for _ in 0..reader.varint().ok()? {
            log.flushes.insert(Database(reader.u8().ok()?), Time(reader.u64().ok()?));
        }
        while !reader.is_empty() {
            let (cell, record) = (reader.prefixed().ok()?, reader.prefixed().ok()?);
            decode_key(cell).and(RecordView::decode(record).ok())?;
            let count = reader.varint().ok()?;
            let holders = (0..count).map(|_| Some(NodeNumber(reader.varint().ok()?.try_into().ok()?)));
            log.records.push(((cell.into(), record.into()), holders.collect::<Option<_>>()?));
        }
        Some(log)
    }
}

/// Why a log was not written.
pub(super) struct WriteError {
    pub(super) failure: Failure,
    /// Whether a later executor may find the new contents.
    pub(super) may_be_written: bool,
}

/// Reads and writes one log on its leader.
#[derive(Clone, Copy)]
pub(super) struct LogAccess<'a> {
    pub(super) coordinator: &'a Coordinator,
    pub(super) cluster: &'a Cluster,
    pub(super) queue: Option<&'a Arc<CommitQueue>>,
    pub(super) log: PartitionId,
}

impl LogAccess<'_> {
    /// A leading zero does not change the CRC, so the key has the slot of its last two bytes.
    fn key(self) -> [u8; KEY_BYTES] {
        let [high, low] = self.coordinator.replica.txn_log().txn_log_key(self.log);
        [0, high, low]
    }

    /// Takes over the partition if necessary, and returns the ballot with the log's contents.
    pub(super) async fn recover(self) -> Result<(Ballot, LogContents), Failure> {
        let key = (Database::TXN_LOGS, self.key().to_vec());
        let found = self.coordinator.read_as_leader(self.cluster, key).await?;
        let contents = match found.record.view().greatest().filter(|version| !version.is_delete_marker()) {
            Some(version) => LogContents::decode(version.payload)
                .ok_or_else(|| Failure::Storage("the transaction log cannot be decoded".into()))?,
            None => LogContents::default(),
        };
        self.write_as(found.leadership(), &contents).await.map_err(|error| error.failure)?;
        Ok((found.ballot, contents))
    }

    /// Writes `contents` to a majority. After a failure this node no longer leads under `ballot`.
    pub(super) async fn write(self, ballot: Ballot, contents: &LogContents) -> Result<(), WriteError> {
        self.write_as(LeaderContext::without_quorum(ballot), contents).await
    }

    async fn write_as(self, leader: LeaderContext<'_>, contents: &LogContents) -> Result<(), WriteError> {
        let LogAccess { coordinator, cluster, queue, log: partition } = self;
        let writer = TxnLogWriter { coordinator, cluster, queue, partition, ballot: leader.ballot };
        let cell = Replica::cell(Database::TXN_LOGS, &self.key());
        let encoded = contents.encode();
        yield_after_copy(encoded.len()).await;
        let written = match writer.store_log((&cell, leader), &encoded).await {
            Ok(_) if Bug::LogNotReplicated.is_planted() => Ok(()),
            Ok((record, position)) => {
                yield_after_copy(record.len()).await;
                let replicated = writer.replicate([(&cell[..], &record[..])], position).await;
                replicated.map_err(|failure| WriteError { failure, may_be_written: true })
            }
            Err(failure) => Err(WriteError { failure, may_be_written: false }),
        };
        written.inspect_err(|_| writer.resign())
    }
}

#[cfg(test)]
mod tests {
    use annulus_base::types::{Database, NodeNumber, SLOTS, Slot, slot_of};
    use annulus_model::causality::{Ballot, RecordView, Time};

    use super::LogContents;
    use crate::replica::{Replica, put_record};

    #[test]
    fn the_format_is_stable() {
        let (mut log, mut record) = (LogContents::default(), Vec::new());
        let cell = Replica::cell(Database(0), b"k");
        put_record(&RecordView::default(), &mut record);
        log.history.record(Ballot::from_words([2, 3]).expect("a ballot"), 9);
        log.flushes.insert(Database(4), Time(5));
        log.records.push(((cell[..].into(), record[..].into()), [NodeNumber(1), NodeNumber(300)][..].into()));
        let head = b"\x02\x01\x02\0\0\0\0\0\0\0\x03\0\0\0\0\0\0\0\x09\x01\x04\x05\0\0\0\0\0\0\0\x09";
        let bytes = [&head[..], &cell, &[record.len() as u8], &record, b"\x02\x01\xac\x02"].concat();
        assert_eq!(log.encode(), bytes);
        assert_eq!(LogContents::decode(&bytes), Some(log));
        assert_eq!(LogContents::decode(&bytes[..bytes.len() - 1]), None);
    }

    #[test]
    fn a_leading_zero_keeps_the_slot() {
        for slot in (0..SLOTS).map(Slot) {
            assert_eq!(slot_of(Database::TXN_LOGS, &[&[0], &slot.some_key()[..]].concat()), slot);
        }
    }
}
