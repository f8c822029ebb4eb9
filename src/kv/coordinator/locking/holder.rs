//! Finds out what a command has timed out behind. If that work makes progress, the command starts again. Otherwise its error
//! names the transaction that holds the lock, or is `BUSY` if that is an overdue script.
//!
//! A replica learns what a batch runs, and whether it makes progress, when it asks the executor about an old lock. A coordinator
//! asks the replicas only after a timeout.
//!
//! Invariant: the text has no key, argument, user or address, because any client may get it.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use annulus_base::types::{NodeNumber, PartitionId};
use futures_util::future::BoxFuture;
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, timeout_at};

use crate::coordinator::cluster::ClusterStats;
use crate::coordinator::locking::executor::{BatchStage, Executor};
use crate::coordinator::locking::message::{TxnRequest, default_if_absent};
use crate::coordinator::{Batch, Cluster, Transactions};
use crate::replica::{BatchLocks, Blockers, Failure, LockHolder, Replica, Sequence, Timeout, split_cause};
use crate::wire::{Blob, ErrorEffect};

/// How long an error waits for the replicas. It has to fit into the margin of a forwarded command's timeout.
const QUERY_TIMEOUT: Duration = Duration::from_millis(100);
/// A query for more bytes of keys asks about all locks instead.
const QUERY_BYTES: usize = 256 << 10;
/// A lock is blamed if it has lasted for this part of the request timeout.
const MIN_AGE_DIVISOR: u32 = 2;

/// What identifies a transaction to an operator.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct TxnLabel {
    /// A command's name, or a phrase such as "a pipeline".
    pub name: &'static str,
    /// Its first script or function, if that is known.
    pub script: Option<String>,
    /// The node of its client, and the client's id there.
    pub client: Option<(NodeNumber, u64)>,
}

/// The transaction that has had the last turn on an executor.
pub(super) struct LastTurn {
    batch: Sequence,
    time: Instant,
    label: TxnLabel,
    /// Whether the batch has others.
    is_shared: bool,
}

impl Executor {
    pub(super) fn record_turn(&self, batch: Sequence, label: &TxnLabel) {
        let mut last = self.last_turn.lock();
        let is_shared = last.as_ref().is_some_and(|it| it.batch == batch && (it.is_shared || it.label != *label));
        *last = Some(LastTurn { batch, time: Instant::now(), label: label.clone(), is_shared });
    }

    pub(super) fn last_turn_time(&self) -> Option<Instant> {
        self.last_turn.lock().as_ref().map(|last| last.time)
    }
}

impl LastTurn {
    fn describe(&self, cluster: &Cluster) -> String {
        let LastTurn { label, is_shared, .. } = self;
        let script = label.script.as_ref().map(|script| format!(" with {script}")).unwrap_or_default();
        let client = label.client.map(|(node, id)| format!(" from client id={id} on {}", cluster.node_name(node)));
        let others = if *is_shared { " among others" } else { "" };
        format!("{}{script}{}{others}", label.name, client.unwrap_or_default())
    }
}

/// What a node knows about the work that commands wait for.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct HolderReport {
    pub(super) holder: Option<LockHolder>,
    /// The time since it has last made progress, if it has. Release 0.3.0 neither sends nor reads the fields from here on.
    #[serde(deserialize_with = "default_if_absent")]
    pub(super) idle: Option<Duration>,
    /// Whether the executor has not begun to commit the batch that it was asked about.
    #[serde(deserialize_with = "default_if_absent")]
    pub(super) is_open: bool,
}

impl Transactions {
    /// Says what `batch` runs, if it is the last one of this node's executor of `log`, and whether that works on it.
    pub(super) fn describe_batch(&self, log: PartitionId, batch: Sequence) -> HolderReport {
        let cluster = &self.cluster;
        let Some(executor) = self.executor(log) else { return HolderReport::default() };
        let is_running = executor.is_running_turns.load(Ordering::Relaxed);
        let overdue = if is_running { self.coordinator().ok().and_then(|it| it.overdue_script()) } else { None };
        let has_good_disk = !cluster.may_have_hung_disk();
        let last = executor.last_turn.lock();
        // It may still be locking its keys, or be a recovered batch whose records are being delivered.
        let is_working =
            executor.is_working(cluster) && has_good_disk && last.as_ref().is_none_or(|last| last.batch <= batch);
        let text = last.as_ref().filter(|last| last.batch == batch).map(|last| last.describe(cluster));
        HolderReport {
            holder: text.map(|text| LockHolder { text, overdue }),
            idle: is_working.then_some(Duration::ZERO),
            is_open: *executor.stage.lock() == Some(BatchStage::Open(batch)),
        }
    }
}

/// The locks that a command may have waited for. By default, all.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(in crate::coordinator) struct HolderQuery {
    /// Engine keys.
    cells: Option<Vec<Blob>>,
    /// The log of the waiting transaction, whose locks cannot be in its way.
    pub(super) own_log: Option<PartitionId>,
}

impl HolderQuery {
    pub(in crate::coordinator) fn of_cells(cells: impl Iterator<Item = impl AsRef<[u8]>>) -> HolderQuery {
        let mut taken = Vec::new();
        let mut bytes = 0;
        for cell in cells {
            taken.push(Blob::from(cell.as_ref()));
            bytes += cell.as_ref().len();
            if bytes > QUERY_BYTES && taken.len() > 1 {
                return HolderQuery::default();
            }
        }
        HolderQuery { cells: Some(taken), own_log: None }
    }
}

/// Replaces the cause in a timeout's text, and keeps what it says about the command's effect.
fn blame(holder: &LockHolder, failure: &Failure, may_write: bool) -> Failure {
    let has_no_effect = failure.class().effect == ErrorEffect::None;
    // Clients repeat a command after `BUSY`, so it must have had no effect.
    if let Some(kind) = holder.overdue
        && (!may_write || has_no_effect)
    {
        return Failure::ScriptBusy(kind);
    }
    let text = failure.to_string();
    let (_, effect) = split_cause(&text);
    let text = format!("a transaction has held the key's lock for too long ({}){effect}", holder.text).into();
    Failure::TimedOut(Timeout { text, has_no_effect })
}

/// Describes `locks`, if they are old enough to explain a timeout.
fn describe_locks(cluster: &Cluster, locks: &BatchLocks) -> Option<LockHolder> {
    let age = Some(locks.since.elapsed()).filter(|age| *age >= cluster.options().timeout / MIN_AGE_DIVISOR)?;
    let described = locks.description.lock().clone();
    let running = described.as_ref().map(|it| format!(", running {}", it.text)).unwrap_or_default();
    let text = format!("{} ms, executor {}{running}", age.as_millis(), cluster.node_name(locks.batch.ballot.node()));
    Some(LockHolder { text, overdue: described.and_then(|it| it.overdue) })
}

impl HolderReport {
    /// When the work has last made progress, if that was after `since` and within the request timeout.
    fn progress_since(&self, cluster: &Cluster, since: Instant) -> Option<Instant> {
        let idle = self.idle.filter(|idle| *idle < cluster.options().timeout)?;
        Instant::now().checked_sub(idle).filter(|progress| *progress > since && !cluster.is_stopping())
    }
}

impl Transactions {
    /// Describes the oldest of the locks on this node, and says when a batch, a catch-up, a write stall or the detection of a slow disk
    /// has last made progress for the keys.
    pub(super) fn local_holder(&self, query: &HolderQuery) -> HolderReport {
        let cluster = &self.cluster;
        let locks = self.replica.locks();
        let mut blockers: Blockers = match &query.cells {
            Some(cells) => cells.iter().filter_map(|cell| locks.blockers(&cell.0, true)).flatten().collect(),
            None => locks.all(),
        };
        blockers.retain(|it| Some(it.log) != query.own_log);
        let holder = blockers.iter().min_by_key(|it| it.since).and_then(|oldest| describe_locks(cluster, oldest));
        let is_overdue = |it: &Arc<BatchLocks>| it.description.lock().as_ref().is_some_and(|it| it.overdue.is_some());
        if blockers.iter().any(is_overdue) {
            return HolderReport { holder, ..HolderReport::default() };
        }
        let of_cell =
            |cell: &Blob| locks.last_release(Some(&cell.0), query.own_log).max(cluster.catch_up_progress(&cell.0));
        let other_work = match &query.cells {
            Some(cells) => cells.iter().filter_map(of_cell).max(),
            None => locks.last_release(None, query.own_log),
        };
        let progress = blockers.iter().filter_map(|it| *it.progress.lock()).chain(other_work).max();
        let progress = progress.max(cluster.stall_progress()).max(self.leader.slow_disk_progress());
        HolderReport { holder, idle: progress.map(|progress| progress.elapsed()), is_open: false }
    }

    /// Returns the first report that `is_wanted`, starting with this node's.
    async fn find_report(&self, query: HolderQuery, is_wanted: impl Fn(&HolderReport) -> bool) -> Option<HolderReport> {
        let cluster = &self.cluster;
        let local = Some(self.local_holder(&query)).filter(&is_wanted);
        if local.is_some() {
            return local;
        }
        let mut nodes = self.replicas_for(&query);
        nodes.retain(|node| *node != cluster.me() && cluster.is_responsive(*node));
        let request = TxnRequest::Holder(query);
        let deadline = Instant::now() + QUERY_TIMEOUT;
        let mut calls = FuturesUnordered::new();
        for node in nodes {
            calls.push(self.ask_txn::<HolderReport>(node, QUERY_TIMEOUT, &request));
        }
        loop {
            if let Some(report) = timeout_at(deadline, calls.next()).await.ok()??.ok().filter(&is_wanted) {
                return Some(report);
            }
        }
    }

    async fn find_holder(&self, query: HolderQuery) -> Option<LockHolder> {
        self.find_report(query, |report| report.holder.is_some()).await?.holder
    }

    /// When the work that `query` asks about has last made progress, if that was after `since`.
    pub(in crate::coordinator) fn find_progress(
        &self,
        query: HolderQuery,
        since: Instant,
    ) -> BoxFuture<'_, Option<Instant>> {
        Box::pin(async move {
            let is_wanted = |it: &HolderReport| {
                it.holder.as_ref().is_some_and(|holder| holder.overdue.is_some())
                    || it.progress_since(&self.cluster, since).is_some()
            };
            self.find_report(query, is_wanted).await?.progress_since(&self.cluster, since)
        })
    }

    fn replicas_for(&self, query: &HolderQuery) -> BTreeSet<NodeNumber> {
        let view = self.cluster.view();
        let Some(cells) = &query.cells else {
            return view.topology.members().iter().map(|member| member.number).collect();
        };
        cells.iter().flat_map(|cell| view.placement(self.replica.partition_of_cell(&cell.0)).nodes()).collect()
    }

    /// Decides whether a command that has `begun` then, and has had no effect, starts again after `failure`. Returns the time from
    /// which its new timeout counts.
    ///
    /// # Errors
    /// The failure. If that is a timeout and `query` finds an old lock, it blames that transaction.
    pub(in crate::coordinator) fn check_progress(
        &self,
        query: HolderQuery,
        begun: Instant,
        failure: Failure,
    ) -> BoxFuture<'_, Result<Instant, Failure>> {
        Box::pin(async move {
            if !failure.is_timeout() {
                return Err(failure);
            }
            if let Some(progress) = self.find_progress(query.clone(), begun).await {
                return Ok(progress);
            }
            ClusterStats::add(&self.cluster.stats().timeouts, 1);
            let holder = self.find_holder(query).await;
            Err(holder.map(|holder| blame(&holder, &failure, false)).unwrap_or(failure))
        })
    }

    /// Counts the timeouts of the executed operations from `first` on, and blames an old lock for them. They have shared their
    /// messages, so one lock has held up all.
    pub(in crate::coordinator) async fn explain_timeouts(&self, batch: &mut Batch, input: &[u8], first: usize) {
        let mut failures = Vec::new();
        let mut cells = Vec::new();
        for index in first..batch.done() {
            if let Some(failure) = batch.failure(index, index + 1).filter(|failure| failure.is_timeout())
                && let Some(operation) = batch.cell(index)
            {
                failures.push((index, failure.clone(), operation.action.is_write()));
                cells.push(Replica::cell(operation.database, batch.operand(operation.key, input)));
            }
        }
        ClusterStats::add(&self.cluster.stats().timeouts, failures.len() as u64);
        if let Some(holder) = self.find_holder(HolderQuery::of_cells(cells.into_iter())).await {
            for (index, failure, may_write) in failures {
                batch.set_outcome(index, Err(blame(&holder, &failure, may_write)));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use annulus_base::types::ScriptKind;

    use super::{HolderReport, blame};
    use crate::coordinator::encode;
    use crate::replica::{Failure, LockHolder};

    #[test]
    fn report_is_compatible_with_the_previous_release() {
        let holder = Some(LockHolder { text: "a flush".into(), overdue: None });
        let old: HolderReport = postcard::from_bytes(&encode(&holder)).expect("a report");
        assert!(old.holder.is_some() && old.idle.is_none() && !old.is_open);
        let new = encode(&HolderReport { holder, idle: Some(Duration::from_millis(7)), is_open: true });
        assert_eq!(postcard::from_bytes::<HolderReport>(&new).expect("a report").idle, Some(Duration::from_millis(7)));
        assert!(postcard::from_bytes::<Option<LockHolder>>(&new).is_ok_and(|holder| holder.is_some()));
    }

    #[test]
    fn write_that_may_take_effect_never_gets_busy() {
        let holder = LockHolder { text: String::new(), overdue: Some(ScriptKind::Function) };
        for text in ["no answer; it may still take effect", "no answer", "quoted; it was not executed"] {
            assert!(matches!(blame(&holder, &Failure::TimedOut(text.into()), true), Failure::TimedOut(_)));
        }
        for failure in [Failure::Locked, Failure::not_executed("in any words")] {
            assert!(matches!(blame(&holder, &failure, true), Failure::ScriptBusy(ScriptKind::Function)));
        }
    }
}
