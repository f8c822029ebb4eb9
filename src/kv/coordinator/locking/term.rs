//! An executor's term: the period in which it writes a log under one ballot.
//!
//! Invariant: no message is sent for a term before its log is recovered and its flushes are in the topology.
//! Invariant: after a write of the log that may have succeeded in part, the term is over and nothing is released. The next
//! executor decides.
//! Invariant: the log is recovered without the partition's older log. *Breaks otherwise:* the recovery of that one waits
//! for locked keys, which only this one can release.

use std::collections::BTreeMap;

use annulus_base::types::{Epoch, NodeNumber};
use annulus_model::causality::Ballot;
use tokio::sync::oneshot;
use tokio::time::Instant;

use crate::coordinator::cluster::ClusterStats;
use crate::coordinator::large_copy::yield_after_copy;
use crate::coordinator::locking::completions::{AttemptId, Lookup};
use crate::coordinator::locking::delivery::{Delivery, Nodes};
use crate::coordinator::locking::early::EarlyCommits;
use crate::coordinator::locking::executor::{ExecutorTask, Outgoing, RESEND_PAUSE};
use crate::coordinator::locking::log::{LogContents, Section};
use crate::coordinator::locking::store::{LogAccess, WriteError};
use crate::planted::Bug;
use crate::replica::{Failure, is_voter_log};

pub(super) struct Term {
    pub(super) ballot: Ballot,
    pub(super) log: LogContents,
    /// The topology in which all recipients of records are known to be replicas.
    pub(super) checked_epoch: Option<Epoch>,
    /// For each node, the latest lock request if it waits for records that are in flight, with its epoch.
    pub(super) deferred: BTreeMap<NodeNumber, (Outgoing, Epoch)>,
    pub(super) early: EarlyCommits,
}

impl ExecutorTask {
    pub(super) fn log(&self) -> LogAccess<'_> {
        self.txns.log_access(self.executor.log, self.queue.as_ref())
    }

    /// Whether this node still leads under the ballot of its term, as far as it knows.
    pub(super) fn is_leading(&self) -> bool {
        let ballot = self.txns.log_ballot(self.executor.log);
        self.state.term.as_ref().is_some_and(|term| Some(term.ballot) == ballot)
    }

    pub(super) fn end_term_if_deposed(&mut self) {
        if self.state.term.is_some() && !self.is_leading() {
            self.release();
            self.end_term();
        }
    }

    /// Leaves the undelivered records to the next executor, and to hints.
    pub(super) fn end_term(&mut self) {
        self.give_up(|_| true);
        self.state.term = None;
        // Running them here would depose the rightful leader.
        if !self.txns.is_log_leader(self.executor.log) {
            self.fail_waiting(&Failure::NotFirst);
        }
    }

    /// Recovers the log unless a term is running.
    pub(super) async fn begin_term(&mut self) -> Result<(), Failure> {
        if self.state.term.is_none() {
            let (ballot, image) = Box::pin(self.log().recover()).await?;
            let (log, batches) = LogContents::decode(&image)
                .ok_or_else(|| Failure::Storage("the transaction log cannot be decoded".into()))?;
            *self.executor.recovered.lock() = Some((ballot, log.history.clone()));
            let (deferred, early) = Default::default();
            self.state.term = Some(Term { ballot, log, checked_epoch: None, deferred, early });
            for (section, waiting) in batches {
                ClusterStats::add(&self.cluster.stats().txn_recovered, section.records(waiting.clone()).count() as u64);
                if !Bug::RecoveryDropsRecords.is_planted() {
                    self.deliver(self.address(section, waiting));
                }
            }
        }
        self.complete_flushes().await
    }

    /// Recovers the older logs, without which this node grants no lock as leader. That reads the logged keys,
    /// so earlier locks are released first, and no batch has locked them again yet.
    pub(super) async fn recover_older_log(&mut self) {
        let log = self.executor.log;
        if is_voter_log(log) {
            return;
        }
        let mut partitions = vec![log];
        // An older log without an entry can be recovered while the keys are locked, which saves a round trip.
        if self.txns.replica.has_logged_txns() {
            let queue = self.executor.queue.lock();
            let sharing = queue.waiting.iter().filter_map(|request| Some(request.cells.first()?.0));
            partitions.extend(sharing.filter(|partition| self.txns.leader.ballot(*partition).is_some()));
        }
        partitions.sort_unstable();
        partitions.dedup();
        partitions.retain(|partition| !self.txns.leader.is_ready_leader(*partition));
        if partitions.is_empty() {
            return;
        }
        self.state.dirty.extend(self.cluster.view().placement(log).nodes());
        self.release();
        // Further pages, and the release behind them, are sent only while answers are awaited.
        while self.has_deferred_request() {
            self.next_event(Instant::now() + RESEND_PAUSE).await;
        }
        if let Err(failure) = self.coordinator.recover(&self.cluster, partitions, self.queue.as_ref()).await {
            tracing::debug!(%failure, "cannot recover the previous leader's transaction log now");
        }
    }

    fn has_deferred_request(&self) -> bool {
        self.state.term.as_ref().is_some_and(|term| term.deferred.keys().any(|node| self.is_catching_up(*node)))
    }

    /// Addresses the records of `section` to their replicas.
    pub(super) fn address(&self, section: Section, waiting: Option<Nodes>) -> Delivery {
        let view = self.cluster.view();
        Delivery::new(section, waiting, |cell| {
            if Bug::EntryListsOnlyExecutor.is_planted() {
                return Nodes::new();
            }
            view.placement(self.txns.replica.partition_of_cell(cell)).nodes().collect()
        })
    }

    /// Queues committed records for their replicas.
    pub(super) fn deliver(&mut self, batch: Delivery) {
        let Some(term) = &mut self.state.term else { return };
        term.log.deliveries.push(batch);
        self.state.dirty.extend(term.log.deliveries.recipients());
    }

    /// Removes the replies that their origins have acknowledged or are too late for.
    pub(super) fn drop_replies(&mut self) {
        let acknowledgements = std::mem::take(&mut self.executor.queue.lock().acknowledgements);
        let Some(Term { log: LogContents { completions, .. }, .. }) = &mut self.state.term else { return };
        acknowledgements.iter().for_each(|acknowledgement| completions.acknowledge(acknowledgement));
        completions.expire(Instant::now());
        if !completions.bounds.is_empty() {
            let view = self.cluster.view();
            completions.bounds.retain(|origin, _| !view.topology.has_left(*origin));
        }
    }

    /// Whether the attempt must not run, because its origin may have been told so. The fence of a former member is dropped.
    pub(super) fn is_fenced(&self, id: AttemptId) -> bool {
        self.state.term.as_ref().is_none_or(|term| term.log.completions.is_fenced(id))
            || self.cluster.view().topology.has_left(id.origin)
    }

    /// Writes the log, with the records of a `new` batch. After a failure this node no longer leads.
    pub(super) async fn write_log(&mut self, new: Option<&mut Delivery>) -> Result<(), WriteError> {
        let term = self.state.term.as_mut().ok_or(WriteError { failure: Failure::Deposed, may_be_written: false })?;
        let ballot = term.ballot;
        let image = term.log.encode(new);
        yield_after_copy(image.head.len()).await;
        let written = self.log().write(ballot, &image).await;
        if let Err(error) = &written {
            tracing::debug!(arc = self.executor.log.0, failure = %error.failure, "cannot write a transaction log");
            self.txns.resign_log(self.executor.log, ballot);
            if error.may_be_written {
                self.end_term();
            }
        }
        written
    }

    /// Answers origins that have lost an attempt. No batch is running, and the write shows that no later executor has run one.
    pub(super) async fn answer_lookups(&mut self, lookups: Vec<(AttemptId, oneshot::Sender<Lookup>)>) {
        let Some(term) = &mut self.state.term else { return };
        let answers: Vec<_> =
            lookups.into_iter().map(|(id, sender)| (sender, term.log.completions.look_up(id))).collect();
        if self.write_log(None).await.is_ok() {
            answers.into_iter().for_each(|(sender, answer)| drop(sender.send(answer)));
        }
    }

    /// Removes what is acknowledged from the log, so that it keeps no deleted values.
    pub(super) async fn clean_up(&mut self) {
        self.give_up(|_| true);
        self.drop_replies();
        self.remove_mark().await;
        let has_shrunk = self.state.term.as_ref().is_some_and(|term| term.log.has_shrunk());
        if has_shrunk && self.is_leading() && !self.cluster.background().is_closed() {
            drop(self.write_log(None).await);
        }
    }
}
