//! What follows the write of a batch to its log: finding out whether a failed one has committed, and waiting for levels above a majority.

use std::time::Duration;

use annulus_base::types::PartitionId;
use annulus_model::quorum::ConsistencyLevel;
use futures_util::future::BoxFuture;
use tokio::time::{Instant, sleep, timeout_at};

use crate::coordinator::cluster::ClusterStats;
use crate::coordinator::leader::owned_key;
use crate::coordinator::locking::batch::{OpenBatch, TxnOutcome};
use crate::coordinator::locking::message::TxnRequest;
use crate::coordinator::{Batch, Cluster, CommandProgress, ConsistencyLevels, Transactions};
use crate::replica::{Action, Failure, Sequence, TxnHistory, is_voter_log};
use crate::wire::Blob;

const UNCONFIRMED: &str =
    "the transaction is committed, but fewer replicas than its level requires confirmed it in time";
/// Pause before the next executor is asked again.
const HISTORY_PAUSE: Duration = Duration::from_millis(20);

pub(super) fn timed_out(cluster: &Cluster, text: &str) -> Failure {
    ClusterStats::add(&cluster.stats().timeouts, 1);
    Failure::TimedOut(text.into())
}

/// Returns the later deadline of a question to the executor of `log`, if its recovery may be waiting for a stall or a transfer.
pub(super) fn extend_for_recovery(cluster: &Cluster, log: PartitionId, deadline: Instant) -> Instant {
    let view = cluster.view();
    let voters = view.topology.voters();
    let has_majority = match is_voter_log(log) {
        true => 2 * voters.iter().filter(|node| cluster.is_responsive(**node)).count() > voters.len(),
        false => {
            let nodes = || view.placement(log).nodes();
            2 * nodes().filter(|node| cluster.is_responsive(*node)).count() > nodes().count()
        }
    };
    let progress = if has_majority && !cluster.is_stopping() { cluster.last_progress() } else { None };
    progress.map_or(deadline, |progress| deadline.max(progress + cluster.options().timeout))
}

impl Transactions {
    /// Waits until the committed records of these engine keys have reached `level`.
    pub(super) async fn confirm_level(&self, cells: &[Blob], level: ConsistencyLevel) -> Result<(), Failure> {
        if cells.is_empty() {
            return Ok(());
        }
        // A read waits for the locks, and returns only once as many replicas as its level requires store the value.
        let keys: Vec<_> = cells.iter().filter_map(|cell| owned_key(&cell.0)).collect();
        let levels = ConsistencyLevels { read: level, write: level };
        let keys = keys.iter().map(|(database, key)| (*database, &key[..]));
        let mut read = Batch::for_keys(self.replica.clock().now(), levels, keys, Action::Stat);
        read.progress = Some(CommandProgress::start());
        // The read's own error may say that the command was not executed, upon which a client would repeat it.
        let confirmed = Box::pin(self.coordinator()?.run_to_end(&self.cluster, read)).await;
        confirmed.map(drop).map_err(|_| timed_out(&self.cluster, UNCONFIRMED))
    }

    /// Finds out once what has become of an undecided batch, and publishes its messages if it is committed.
    pub(super) fn decide_batch<'a>(&'a self, open: &'a OpenBatch) -> BoxFuture<'a, TxnOutcome> {
        let decision = async move {
            let outcome = self.ask_successor(open.executor.log, open.sequence).await;
            if outcome == TxnOutcome::Committed
                && let Ok(coordinator) = self.coordinator()
            {
                let messages = std::mem::take(&mut *open.messages.lock());
                coordinator.publish(messages).await;
            }
            outcome
        };
        Box::pin(async move { *open.decision.get_or_init(|| decision).await })
    }

    /// Asks the next executor of `log` whether `batch` is committed.
    async fn ask_successor(&self, log: PartitionId, batch: Sequence) -> TxnOutcome {
        let cluster = &self.cluster;
        let mut deadline = Instant::now() + cluster.options().timeout;
        let limit = cluster.options().timeout;
        let request = TxnRequest::History(log, batch.ballot);
        let ask = async || match self.ask_leader::<TxnHistory>(log, limit, &request).await {
            Some(history) => history.ok(),
            None => self.log_history(log, batch.ballot, None).await.ok(),
        };
        loop {
            let history = timeout_at(deadline, ask()).await.ok().flatten();
            deadline = extend_for_recovery(cluster, log, deadline);
            match history.map(|history| history.is_committed(batch.ballot, batch.number)) {
                Some(Some(true)) => return TxnOutcome::Committed,
                Some(Some(false)) => return TxnOutcome::Aborted,
                None if Instant::now() < deadline => sleep(HISTORY_PAUSE).await,
                _ => return TxnOutcome::Unknown,
            }
        }
    }
}
