//! Tombstone garbage collection on a standalone node: a worker that raises purge floors, so that compaction can drop
//! tombstones and the context entries of earlier incarnations.
//!
//! The node is the only replica of its partitions, so a round needs no anti-entropy and no vote. It sets T to the clock
//! minus [`GRACE_MS`] and advances the clock past T. It takes each partition's lock once, so that every local write
//! with a dot up to T is in the WAL, and fsyncs the WAL. It then sets the closed time, fence and floor to T in one
//! durable ledger update, and only then publishes the floor to writes and compaction.
//!
//! Invariant: after a round, no write of this or a later incarnation gets a dot up to T, because the same ledger update
//! raises the clock floor.
//!
//! Invariant: a round covers only partitions written since their floor was set, and does not run if there are none.

use std::sync::Arc;
use std::time::Duration;

use annulus_base::types::PartitionId;
use annulus_env::worker::{WorkState, Worker, WorkerField};
use annulus_model::causality::Time;

use crate::grace::GRACE_MS;
use crate::replica::newest::NewestDots;
use crate::replica::{Failure, Replica};

/// Maximum delay before a failed round is retried.
const RETRY_DELAY: Duration = Duration::from_secs(5);

/// Raises purge floors in the background.
pub(crate) struct Purger {
    replica: Arc<Replica>,
    interval: Duration,
    rounds: u64,
    partitions_purged: u64,
    failures: u64,
}

impl Purger {
    /// Creates a purger that starts a round every `interval`. The first starts at once, because data from earlier
    /// incarnations is already old.
    #[must_use]
    pub(crate) fn new(replica: Arc<Replica>, interval: Duration) -> Self {
        Purger { replica, interval, rounds: 0, partitions_purged: 0, failures: 0 }
    }
}

impl Worker for Purger {
    fn name(&self) -> &'static str {
        "purge"
    }

    fn work(&mut self) -> WorkState {
        match self.replica.raise_floors() {
            Ok(partitions) => {
                self.rounds += u64::from(partitions > 0);
                self.partitions_purged += partitions as u64;
                WorkState::Idle(self.interval)
            }
            Err(failure) => {
                tracing::warn!(%failure, "purge floors could not be raised");
                self.failures += 1;
                WorkState::Idle(self.interval.min(RETRY_DELAY))
            }
        }
    }

    fn status(&self) -> Vec<WorkerField> {
        let field = |name, value| WorkerField { name, value };
        vec![
            field("rounds", self.rounds),
            field("arcs_purged", self.partitions_purged),
            field("failures", self.failures),
        ]
    }
}

impl Replica {
    /// Runs one round over all partitions written since their floor was set, and returns their number. Blocks on disk.
    fn raise_floors(&self) -> Result<usize, Failure> {
        let now_ms = self.clock.hlc_now().wall_ms();
        let time = Time::from_ms(now_ms.saturating_sub(GRACE_MS));
        let is_behind = |(partition, newest): &(PartitionId, Time)| {
            let floor = self.gc.floors.floor(*partition);
            floor < *newest && floor < time
        };
        let newest = self.newest.iter().map(NewestDots::of_all);
        let partitions: Vec<PartitionId> =
            (0..).map(PartitionId).zip(newest).filter(is_behind).map(|(partition, _)| partition).collect();
        if partitions.is_empty() {
            return Ok(0);
        }
        self.clock.hlc().raise_floor(time);
        // A writer allocates its dot and appends under the shard lock, so taking the lock waits for all dots up to T.
        partitions.iter().for_each(|partition| drop(self.engine.databases_of(*partition)));
        self.engine.sync_to(self.engine.appended())?;
        self.check_watches_before_purge(&partitions, time);
        self.ledger.update(|facts| {
            for partition in &partitions {
                facts.close(*partition, time);
                facts.raise_floor(*partition, time);
            }
        })?;
        partitions.iter().for_each(|partition| self.gc.floors.raise_floor(*partition, time));
        Ok(partitions.len())
    }
}
