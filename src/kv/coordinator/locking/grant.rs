//! The replica's answers for the keys that it has locked. Their size, and the time that they take, are limited as the executor asks.

use std::collections::BTreeSet;
use std::time::Duration;

use annulus_base::types::PartitionId;
use annulus_model::causality::RecordView;
use tokio::time::{Instant, timeout_at};

use crate::coordinator::cell_loader::CellLoader;
use crate::coordinator::large_copy::CopyPacer;
use crate::coordinator::locking::message::{Grant, KeyRequest, KeyResponse, LockRequest, ReadLimits};
use crate::coordinator::{FETCH_KEYS, Transactions};
use crate::replica::{Failure, LOOK_AHEAD, MAX_TXN_BYTES, ReadResult, Unmerged, put_omitting};
use crate::thresholds::Threshold;
use crate::wire::append;

/// How long a request waits for the disk before it defers keys. The fsync of its locks runs meanwhile.
pub(super) const DISK_WAIT: Duration = Duration::from_millis(2);
/// Room for a grant without its record, and for the end of the response.
const GRANT_OVERHEAD: usize = 64;

/// Reads the keys of one request.
struct GrantReader<'a> {
    request: &'a LockRequest<'a>,
    loader: CellLoader<'a>,
    /// When the wait for keys that may be deferred ends.
    deadline: Option<Instant>,
    /// The bytes of values that were read for such keys.
    deferrable_bytes: usize,
    /// The same for all keys.
    read_bytes: usize,
    pacer: CopyPacer,
}

impl GrantReader<'_> {
    fn limits(&self, index: usize) -> ReadLimits {
        self.request.limits.get(index).copied().unwrap_or(ReadLimits::NONE)
    }

    /// Replaces `record` with that of the key at `index`. Returns `false` if the key is deferred.
    async fn read(&mut self, index: usize, record: &mut Vec<u8>) -> Result<bool, Failure> {
        let request = self.request;
        let limits = self.limits(index);
        let cell = request.keys[index].cell;
        let mut bytes = 0;
        let has_read_too_much =
            self.read_bytes > Threshold::MaxGrantReadBytes.get() || self.loader.is_out_of_time(cell);
        if has_read_too_much || limits.may_defer && self.deferrable_bytes > Threshold::GrantReadBytes.get() {
            return Ok(false);
        }
        record.clear();
        let visit = &mut |found: &RecordView<'_>| {
            if found.entries().len() > 0 {
                bytes = found.versions().map(|version| version.payload.len()).sum();
                put_omitting(found, limits.max_string_bytes as usize, record);
            }
        };
        // A key that has to be read must not wait for those that need not.
        let upcoming = || {
            let has_same_limit =
                |at: &usize| request.limits.get(*at).is_some_and(|it| it.may_defer) == limits.may_defer;
            let later = (index + 1..request.keys.len()).take(FETCH_KEYS).filter(has_same_limit);
            later.map(|at| request.keys[at].cell.to_vec()).collect()
        };
        if !limits.may_defer {
            self.loader.read(cell, &upcoming, visit).await?;
        } else if self.loader.try_read(cell, visit)? == ReadResult::Cold {
            let deadline = *self.deadline.get_or_insert_with(|| Instant::now() + DISK_WAIT);
            if Instant::now() >= deadline {
                return Ok(false);
            }
            let read = Box::pin(timeout_at(deadline, self.loader.read(cell, &upcoming, visit)));
            let Ok(result) = read.await else { return Ok(false) };
            result?;
        }
        self.deferrable_bytes += if limits.may_defer { bytes } else { 0 };
        self.read_bytes += bytes;
        self.pacer.after_record(bytes).await;
        Ok(true)
    }
}

impl Transactions {
    /// Appends a [`KeyResponse`] for each key of `request`, given whether it is `granted`.
    pub(super) async fn read_locked_keys(
        &self,
        request: &LockRequest<'_>,
        granted: &[bool],
        quarantined: &BTreeSet<PartitionId>,
        unmerged: &Unmerged,
        out: &mut Vec<u8>,
    ) {
        let replica = &self.replica;
        let keys = &request.keys;
        let mut reader = GrantReader {
            request,
            loader: CellLoader::new(&self.io, &self.cluster),
            deadline: None,
            deferrable_bytes: 0,
            read_bytes: 0,
            pacer: CopyPacer::default(),
        };
        let mut record = Vec::new();
        let mut bytes = 0;
        let unreadable = self.unreadable_collections();
        out.reserve(keys.len() * GRANT_OVERHEAD);
        for (index, (&KeyRequest { cell, .. }, is_granted)) in keys.iter().zip(granted).enumerate() {
            if index.is_multiple_of(LOOK_AHEAD) {
                replica.prefetch_cells(keys[index..].iter().map(|key| key.cell));
            }
            let partition = replica.partition_of_cell(cell);
            let counts = !quarantined.contains(&partition);
            // Only the executor needs the copy of a quarantined replica, if that is its own.
            if !counts && request.sequence.ballot.node() != self.cluster.me() {
                append(out, &KeyResponse::Granted(Grant::uncounted(&[])));
                continue;
            }
            let own_failure = || unmerged.get(cell).map(|it| it.failure.clone());
            let failure = if *is_granted { own_failure() } else { replica.locks().unmerged(cell) };
            if let Some(failure) = failure {
                append(out, &KeyResponse::Failed(&failure.to_string()));
                continue;
            }
            if !is_granted || bytes > MAX_TXN_BYTES {
                append(out, &if *is_granted { KeyResponse::TooLarge } else { KeyResponse::Conflict });
                continue;
            }
            // Read before the record, so that no result of a lower ballot arrives unseen.
            let promised = replica.leadership().promised(partition);
            let floor = replica.gc().floor(partition).0;
            match reader.read(index, &mut record).await {
                Ok(true) => {
                    bytes += record.len();
                    let is_readable = !unreadable.contains(cell);
                    let is_leader =
                        is_readable && promised.is_some_and(|ballot| self.leader.leads_under(partition, ballot));
                    let may_lead = is_leader || is_readable && self.leader.may_lead(partition);
                    let is_copy_outpaced = replica.large().is_copy_outpaced(cell);
                    let record = &record[..];
                    let grant = Grant { promised, is_leader, may_lead, is_copy_outpaced, floor, record };
                    out.reserve(record.len() + GRANT_OVERHEAD);
                    append(out, &KeyResponse::Granted(if counts { grant } else { Grant::uncounted(record) }));
                }
                Ok(false) => append(out, &KeyResponse::Deferred),
                Err(failure) => {
                    // Otherwise this node would keep its ballot, and compete with the key's next leader.
                    self.leader.report_store_failure();
                    append(out, &KeyResponse::Failed(&failure.to_string()));
                }
            }
        }
    }
}
