//! Advances each partition's *floor LSN*, up to which no record has a dot above the purge floor. Incremental syncs skip
//! the SSTables that were written up to it.
//!
//! ```text
//! sample  fsync the WAL and note its end; scan the records after the floor LSN for their newest dot
//! store   once the floor has reached that dot, the noted end becomes the floor LSN
//! ```
//!
//! The dot comes from the records themselves, so nothing depends on clocks or on how a record was written.
//!
//! Invariant: the WAL is fsynced before the scan. *Breaks otherwise:* a later write replaces a record in the WAL buffer, or
//! follows a crash, and gets an LSN up to the noted end.

use std::collections::BTreeMap;

use annulus_base::types::{Lsn, PartitionId};
use annulus_model::causality::{HashBounds, Time};
use annulus_storage::{ScanLimit, ScanRange};

use crate::ledger::Facts;
use crate::replica::{Failure, Replica};

/// How much one step reads.
const STEP_LIMIT: ScanLimit = ScanLimit { entries: 4096, bytes: 256 << 10 };
/// A long pass, such as the first, stores its samples whenever it has read this much.
const STORE_BYTES: usize = 256 << 20;

/// A candidate for a partition's floor LSN.
#[derive(Clone, Copy)]
struct Sample {
    /// The floor LSN after which the scan began.
    from: Lsn,
    to: Lsn,
    /// No record up to `to` has a later dot.
    newest: Time,
}

/// The scan for a sample.
struct Scan {
    partition: PartitionId,
    sample: Sample,
    range: ScanRange,
}

/// The state of the passes over all partitions.
#[derive(Default)]
pub(super) struct FloorLsns {
    /// The samples that wait for their floors.
    samples: BTreeMap<PartitionId, Sample>,
    /// The scans left in the current pass, if one is running.
    scans: Option<Vec<Scan>>,
    /// The bytes read since the samples were last stored.
    read_bytes: usize,
}

impl FloorLsns {
    /// Runs one step of a pass, and returns the bytes read, or `None` at its end. Blocks on disk.
    ///
    /// # Errors
    /// The WAL or the ledger cannot be written, which ends the pass.
    pub(super) fn step(&mut self, replica: &Replica) -> Result<Option<usize>, Failure> {
        let mut scans = match self.scans.take() {
            Some(scans) => scans,
            None => self.begin_pass(replica)?,
        };
        let Some(mut scan) = scans.pop() else { return self.store(replica).map(|()| None) };
        let bounds = HashBounds { floor: scan.sample.newest, reaped_until_ms: 0 };
        let mut bytes = 0;
        let page = replica.scan_hashed(&scan.range, STEP_LIMIT, bounds, true, &mut |key, record, _| {
            scan.sample.newest = scan.sample.newest.max(record.newest_time());
            bytes += key.len() + record.versions().map(|version| version.payload.len()).sum::<usize>();
        });
        match page.inspect(|page| bytes += page.skipped_bytes).map(|page| page.next) {
            Ok(Some(from)) => scans.push(Scan { range: ScanRange { from, ..scan.range }, ..scan }),
            Ok(None) => _ = self.samples.insert(scan.partition, scan.sample),
            Err(failure) => tracing::debug!(%failure, partition = scan.partition.0, "cannot advance a floor LSN now"),
        }
        self.read_bytes += bytes;
        if self.read_bytes >= STORE_BYTES {
            self.store(replica)?;
        }
        self.scans = Some(scans);
        Ok(Some(bytes))
    }

    /// Returns the scans for the partitions that have no sample. Those without new entries get one at once.
    fn begin_pass(&mut self, replica: &Replica) -> Result<Vec<Scan>, Failure> {
        self.store(replica)?;
        let facts = replica.ledger().facts();
        let end = replica.engine().mark_lsn();
        let is_due = |partition: &PartitionId| {
            facts.partition(*partition).floor > Time::ZERO
                && facts.floor_lsn(*partition) < end
                && replica.is_complete(*partition)
                && !self.samples.contains_key(partition)
        };
        let due: Vec<PartitionId> = facts.partitions.keys().copied().filter(is_due).collect();
        if !due.is_empty() {
            replica.engine().sync_to(end)?;
        }
        let mut scans = Vec::new();
        for partition in due {
            let sample = Sample { from: facts.floor_lsn(partition), to: end, newest: facts.partition(partition).floor };
            let range = replica.partition_range(partition);
            if replica.engine().may_have_entries_after(sample.from, &range) {
                scans.push(Scan { partition, sample, range });
            } else {
                self.samples.insert(partition, sample);
            }
        }
        Ok(scans)
    }

    /// Stores the samples that their floors have reached. A sample is void if the floor LSN was reset since it began.
    fn store(&mut self, replica: &Replica) -> Result<(), Failure> {
        let is_current = |facts: &Facts, partition, sample: &Sample| facts.floor_lsn(partition) == sample.from;
        let is_reached = |facts: &Facts, partition, sample: &Sample| {
            is_current(facts, partition, sample) && sample.newest <= facts.partition(partition).floor
        };
        self.read_bytes = 0;
        let mut facts = replica.ledger().facts();
        if self.samples.iter().any(|(partition, sample)| is_reached(&facts, *partition, sample)) {
            facts = replica.ledger().update(|facts| {
                for (partition, sample) in &self.samples {
                    if is_reached(facts, *partition, sample) {
                        facts.floor_lsns.insert(*partition, sample.to);
                    }
                }
            })?;
        }
        self.samples.retain(|partition, sample| is_current(&facts, *partition, sample));
        Ok(())
    }
}
