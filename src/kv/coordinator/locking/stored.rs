//! The transaction logs on the disk of a node that starts standalone after it had peers. No executor will recover them, and
//! its copies are the only ones left, so what they show is committed.
//!
//! Invariant: logs, locks and marks are dropped in one step, after the records are durable and before any client is served.
//! *Breaks otherwise:* a node joins, and the log is applied over keys that clients have written meanwhile.

use std::collections::BTreeMap;
use std::sync::Arc;

use annulus_base::types::{Database, Epoch, PartitionId, SLOTS, Slot};
use annulus_env::Pool;
use annulus_model::causality::{Record, RecordView, Time};
use annulus_storage::{Engine, ScanLimit, ScanRange, VisitEntry};

use crate::coordinator::locking::log::LogContents;
use crate::coordinator::locking::store::{is_lock_log, partition_log_images, voter_log_image};
use crate::coordinator::{ReplicaIo, StallTimer};
use crate::replica::{
    Committed, Failure, MergeResult, RecordOrigin, Replica, TxnLogCell, VOTER_LOGS, decode_key, display_key,
    unreadable_record, voter_logs,
};

const PAGE: ScanLimit = ScanLimit { entries: 4096, bytes: 1 << 20 };

/// As for a lock holder, which stores a record of any size, even on a full disk.
const ORIGIN: RecordOrigin = RecordOrigin {
    fence: Time::ZERO,
    latest: None,
    may_be_late: false,
    counts_for_quorum: false,
    bootstrap_source: None,
    commit: Some(Committed { is_locked: true }),
};

/// What this node's copies of all transaction logs show as committed.
#[derive(Default)]
pub struct StoredLogs {
    /// Where the logs, locks and marks are. Ascending, and empty if there are none.
    ranges: Vec<ScanRange>,
    flushes: BTreeMap<Database, Time>,
    /// With their engine keys, oldest first: a delta in one log may build on a record in another.
    records: Vec<(Vec<u8>, Record)>,
}

impl StoredLogs {
    /// Reads them. Blocks on disk.
    ///
    /// # Errors
    /// Fails if they cannot be read or decoded.
    pub fn read(replica: &Replica) -> Result<StoredLogs, Failure> {
        let engine = replica.engine();
        let mut logs = StoredLogs::default();
        let mut cells = BTreeMap::new();
        let slots = (0..SLOTS).filter(|slot| replica.count_in(Slot(*slot), Database::TXN_LOGS) > 0);
        for range in slots.map(log_keys_in).chain([slot_range(SLOTS, SLOTS + 1 + VOTER_LOGS)]) {
            let before = cells.len();
            scan(engine, range.clone(), &mut |key, value| drop(cells.insert(key.to_vec(), value.to_vec())))?;
            logs.ranges.extend((cells.len() > before).then_some(range));
        }
        for (_, bytes) in cells.iter().filter(|(cell, _)| is_older_log(cell)) {
            let older = TxnLogCell::from_record(&RecordView::decode(bytes).map_err(unreadable_record)?)?;
            older.unwrap_or_default().changes.iter().try_for_each(|(cell, record)| logs.add(cell, record))?;
        }
        let mut images = partition_log_images(&cells)?;
        for log in voter_logs() {
            images.push(voter_log_image(log, &cells)?);
        }
        for image in images {
            let (contents, batches) = LogContents::decode(&image)
                .ok_or_else(|| Failure::Storage("the transaction log cannot be decoded".into()))?;
            for (database, time) in contents.flushes {
                let latest = logs.flushes.entry(database).or_insert(time);
                *latest = time.max(*latest);
            }
            for (_, logged) in batches.iter().flat_map(|(section, _)| section.records(None)) {
                logs.add(logged.key.cell, logged.key.record)?;
            }
        }
        logs.records.sort_by_cached_key(|(_, record)| record.view().newest_time());
        Ok(logs)
    }

    fn add(&mut self, cell: &[u8], record: &[u8]) -> Result<(), Failure> {
        self.records.push((cell.to_vec(), Record::decode(record.to_vec()).map_err(unreadable_record)?));
        Ok(())
    }

    /// The committed flushes. They must be in the topology before [`StoredLogs::complete`].
    #[must_use]
    pub fn flushes(&self) -> &BTreeMap<Database, Time> {
        &self.flushes
    }

    /// Returns the latest epoch of a ballot in a logged or stored record. Blocks on disk, and reads all data.
    ///
    /// # Errors
    /// Returns storage errors.
    pub fn latest_ballot_epoch(&self, replica: &Replica) -> Result<Option<Epoch>, Failure> {
        let epoch_of =
            |record: RecordView<'_>| record.versions().filter_map(|it| Some(it.derivation?.ballot.epoch())).max();
        let mut latest = self.records.iter().filter_map(|(_, record)| epoch_of(record.view())).max();
        // A chunk is not a valid record.
        let visit =
            &mut |_: &[u8], value: &[u8]| latest = latest.max(RecordView::decode(value).ok().and_then(epoch_of));
        scan(replica.engine(), slot_range(0, SLOTS), visit)?;
        Ok(latest)
    }

    /// Merges the records, and drops the logs, locks and marks. After a crash it can be repeated.
    ///
    /// # Errors
    /// Returns storage errors. The logs are then still there.
    pub async fn complete(self, replica: &Arc<Replica>, pool: Arc<dyn Pool>) -> Result<(), Failure> {
        if self.ranges.is_empty() {
            return Ok(());
        }
        let io = ReplicaIo::new(Arc::clone(replica), pool);
        if !replica.large().check_restored_versions()? {
            tracing::warn!("a large result of a transaction is lost");
        }
        for (cell, record) in &self.records {
            if merge(&io, cell, record).await? == MergeResult::MissingBase {
                let key = display_key(cell);
                tracing::warn!(%key, "a transaction has changed a value that only the former members had; the change is lost");
            }
        }
        let engine = Arc::clone(replica.engine());
        // The drop begins with an fsync of the WAL.
        io.on_pool(move || Ok(engine.drop_ranges(&mut || self.ranges.clone())?)).await?;
        for log in (0..replica.layout().partitions()).map(PartitionId).chain(voter_logs()) {
            replica.large_store().staged.release(log, None);
        }
        tracing::info!("applied and removed the transaction logs of the former cluster");
        Ok(())
    }
}

async fn merge(io: &ReplicaIo, cell: &[u8], record: &Record) -> Result<MergeResult, Failure> {
    let replica = &io.replica;
    // Otherwise a large delta would be merged once for each chunk that it finds missing.
    let _prepared = replica.large().prepare_merge(cell, &record.view());
    let mut fetched = Vec::new();
    let mut stall_timer = StallTimer::default();
    loop {
        match replica.merge_record(cell, &record.view(), ORIGIN, &fetched)? {
            MergeResult::Cold => fetched = io.fetch_some(replica.cold_cells(cell, std::iter::empty())).await?,
            MergeResult::Busy => io.await_admission(&mut stall_timer).await?,
            result => return Ok(result),
        }
    }
}

fn is_older_log(cell: &[u8]) -> bool {
    decode_key(cell).is_some_and(|it| it.slot.0 < SLOTS && !is_lock_log(it.database, it.key))
}

fn log_keys_in(slot: u16) -> ScanRange {
    let bound = |database: u8| [&slot.to_be_bytes()[..], &[database]].concat();
    ScanRange { from: bound(Database::TXN_LOGS.0), to: bound(Database::TXN_LOGS.0 + 1) }
}

fn slot_range(first: u16, end: u16) -> ScanRange {
    ScanRange { from: first.to_be_bytes().to_vec(), to: end.to_be_bytes().to_vec() }
}

fn scan(engine: &Engine, mut range: ScanRange, visit: VisitEntry<'_>) -> Result<(), Failure> {
    while let Some(next) = engine.scan(&range, PAGE, visit)? {
        range.from = next;
    }
    Ok(())
}
