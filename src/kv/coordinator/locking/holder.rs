//! Names the transaction behind whose lock a command has timed out, or reports `BUSY` if that is an overdue script.
//!
//! A replica learns what a batch runs when it asks the executor about an old lock. A coordinator asks the replicas only after a
//! timeout.
//!
//! Invariant: the text has no key, argument, user or address, because any client may get it.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use std::time::Duration;

use annulus_base::types::{NodeNumber, PartitionId};
use annulus_model::membership::ProtocolLevel;
use futures_util::future::BoxFuture;
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, timeout_at};

use crate::coordinator::locking::executor::{Executor, is_away};
use crate::coordinator::locking::message::{Blob, TxnRequest};
use crate::coordinator::{Batch, Cluster, Coordinator};
use crate::replica::{Blockers, Failure, LockHolder, Replica, Sequence, Timeout, split_cause};
use crate::wire::ErrorEffect;

/// How long an error waits for the replicas. It has to fit into the margin of a forwarded command's timeout.
const QUERY_TIMEOUT: Duration = Duration::from_millis(100);
/// A query takes no further key once it has this size.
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
    label: TxnLabel,
    /// Whether the batch has others.
    is_shared: bool,
}

impl Executor {
    pub(super) fn record_turn(&self, batch: Sequence, label: &TxnLabel) {
        let mut last = self.last_turn.lock();
        let is_shared = last.as_ref().is_some_and(|it| it.batch == batch && (it.is_shared || it.label != *label));
        *last = Some(LastTurn { batch, label: label.clone(), is_shared });
    }
}

impl Coordinator {
    /// Says what `batch` runs, if it is the last one of this node's executor of `log`.
    pub(super) fn describe_batch(&self, cluster: &Cluster, log: PartitionId, batch: Sequence) -> Option<LockHolder> {
        let executor = cluster.executors().get(log)?;
        let overdue = self.overdue_script().filter(|_| executor.is_running_turns.load(Ordering::Relaxed));
        let last = executor.last_turn.lock();
        let LastTurn { label, is_shared, .. } = last.as_ref().filter(|last| last.batch == batch)?;
        let script = label.script.as_ref().map(|script| format!(" with {script}")).unwrap_or_default();
        let client = label.client.map(|(node, id)| format!(" from client id={id} on {}", cluster.node_name(node)));
        let others = if *is_shared { " among others" } else { "" };
        Some(LockHolder { text: format!("{}{script}{}{others}", label.name, client.unwrap_or_default()), overdue })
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
        let (mut taken, mut bytes) = (Vec::new(), 0);
        for cell in cells {
            taken.push(Blob::from(cell.as_ref()));
            bytes += cell.as_ref().len();
            if bytes >= QUERY_BYTES {
                break;
            }
        }
        HolderQuery { cells: Some(taken), own_log: None }
    }
}

fn is_timeout(failure: &Failure) -> bool {
    matches!(failure, Failure::TimedOut(_) | Failure::Locked)
}

/// Replaces the cause in a timeout's text, and keeps what it says about the command's effect.
fn blame(holder: &LockHolder, failure: &Failure, may_write: bool) -> Failure {
    let has_no_effect = failure.class().effect == ErrorEffect::None;
    // Clients repeat a command after `BUSY`, so it must have had no effect.
    if let Some(kind) = holder.overdue.filter(|_| !may_write || has_no_effect) {
        return Failure::ScriptBusy(kind);
    }
    let text = failure.to_string();
    let (_, effect) = split_cause(&text);
    let text = format!("a transaction has held the key's lock for too long ({}){effect}", holder.text).into();
    Failure::TimedOut(Timeout { text, has_no_effect })
}

impl Coordinator {
    /// Describes the oldest of the locks on this node, if it is old enough to explain a timeout.
    pub(super) fn local_holder(&self, cluster: &Cluster, query: &HolderQuery) -> Option<LockHolder> {
        let locks = self.replica.locks();
        let blockers: Blockers = match &query.cells {
            Some(cells) => cells.iter().filter_map(|cell| locks.blockers(&cell.0, true)).flatten().collect(),
            None => locks.all(),
        };
        let oldest = blockers.iter().filter(|it| Some(it.log) != query.own_log).min_by_key(|it| it.since)?;
        let age = Some(oldest.since.elapsed()).filter(|age| *age >= cluster.options().timeout / MIN_AGE_DIVISOR)?;
        let described = oldest.description.lock().clone();
        let running = described.as_ref().map(|it| format!(", running {}", it.text)).unwrap_or_default();
        let text =
            format!("{} ms, executor {}{running}", age.as_millis(), cluster.node_name(oldest.batch.ballot.node()));
        Some(LockHolder { text, overdue: described.and_then(|it| it.overdue) })
    }

    async fn find_holder(&self, cluster: &Cluster, query: HolderQuery) -> Option<LockHolder> {
        let local = self.local_holder(cluster, &query);
        if local.is_some() || cluster.level() < ProtocolLevel::DIAGNOSTICS {
            return local;
        }
        let mut nodes = self.replicas_for(cluster, &query);
        nodes.retain(|node| *node != cluster.me() && !is_away(cluster, *node));
        let (request, deadline) = (TxnRequest::Holder(query), Instant::now() + QUERY_TIMEOUT);
        let mut calls = FuturesUnordered::new();
        for node in nodes {
            calls.push(self.ask_txn::<Option<LockHolder>>(cluster, (node, QUERY_TIMEOUT), &request));
        }
        loop {
            if let Ok(Some(holder)) = timeout_at(deadline, calls.next()).await.ok()?? {
                return Some(holder);
            }
        }
    }

    fn replicas_for(&self, cluster: &Cluster, query: &HolderQuery) -> BTreeSet<NodeNumber> {
        let view = cluster.view();
        let Some(cells) = &query.cells else {
            return view.topology.members().iter().map(|member| member.number).collect();
        };
        cells.iter().flat_map(|cell| view.placement(self.replica.partition_of_cell(&cell.0)).nodes()).collect()
    }

    /// If `failure` is a timeout and `query` finds an old lock, blames its transaction. The command must have had no effect.
    pub(in crate::coordinator) fn explain_timeout<'a>(
        &'a self,
        cluster: &'a Cluster,
        query: HolderQuery,
        failure: Failure,
    ) -> BoxFuture<'a, Failure> {
        Box::pin(async move {
            let holder = if is_timeout(&failure) { self.find_holder(cluster, query).await } else { None };
            holder.map(|holder| blame(&holder, &failure, false)).unwrap_or(failure)
        })
    }

    /// Likewise for the executed operations from `first` on. They have shared their messages, so one lock has held up all.
    pub(in crate::coordinator) async fn explain_timeouts(
        &self,
        cluster: &Cluster,
        batch: &mut Batch,
        input: &[u8],
        first: usize,
    ) {
        let (mut failures, mut cells) = (Vec::new(), Vec::new());
        for index in first..batch.done() {
            if let Some(failure) = batch.failure(index, index + 1).filter(|failure| is_timeout(failure))
                && let Some(operation) = batch.cell(index)
            {
                failures.push((index, failure.clone(), operation.action.is_write()));
                cells.push(Replica::cell(operation.database, batch.operand(operation.key, input)));
            }
        }
        if let Some(holder) = self.find_holder(cluster, HolderQuery::of_cells(cells.into_iter())).await {
            for (index, failure, may_write) in failures {
                batch.set_outcome(index, Err(blame(&holder, &failure, may_write)));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use annulus_base::types::ScriptKind;

    use super::blame;
    use crate::replica::{Failure, LockHolder};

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
