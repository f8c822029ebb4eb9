//! What the voters' logs need even without transactions: following the voters, repairing acceptors, and freeing space.

use std::sync::atomic::Ordering;

use annulus_base::types::{Epoch, NodeNumber};
use annulus_model::causality::Ballot;
use annulus_model::membership::ProtocolLevel;
use annulus_model::ring::TopologyChange;
use futures_util::future::join_all;

use crate::coordinator::Transactions;
use crate::coordinator::leader::FlagGuard;
use crate::coordinator::locking::store::LogAccess;
use crate::coordinator::locking::store::message::{StoreRequest, StoreResponse};
use crate::coordinator::locking::store::proposer::WrittenLog;
use crate::coordinator::locking::store::round::Call;
use crate::replica::{Failure, GLOBAL_LOG, voter_logs};

impl Transactions {
    /// Starts the maintenance unless it is running. Call it every few hundred milliseconds.
    pub(in crate::coordinator::locking) fn maintain_logs(&self) {
        if !self.cluster.is_ready() || self.stores.is_maintaining.swap(true, Ordering::AcqRel) {
            return;
        }
        let txns = self.owned();
        self.cluster.background().spawn(async move {
            let access = txns.log_access(GLOBAL_LOG, None);
            let _guard = FlagGuard(&access.stores().is_maintaining);
            let moved = access.finish_move().await;
            let repaired = access.track_repair().await;
            let led = access.prefer_one_leader().await;
            let maintained = join_all(voter_logs().map(|log| LogAccess { log, ..access }.maintain_acceptor())).await;
            if let Some(failure) = maintained.into_iter().chain([moved, repaired, led]).find_map(Result::err) {
                tracing::debug!(%failure, "cannot maintain the voters' transaction logs now");
            }
            join_all(voter_logs().map(|log| LogAccess { log, ..access }.resend_last_write())).await;
        });
    }
}

impl LogAccess<'_> {
    /// Makes the voters the acceptors, once this node has written the global log to a majority of both, and the executors
    /// of the auxiliary logs have written theirs.
    async fn finish_move(self) -> Result<(), Failure> {
        let epoch = self.voter_log().proposer.lock().written_in;
        if self.cluster.view().topology.global_log_move() != Some(epoch) {
            return Ok(());
        }
        let written = join_all(voter_logs().skip(1).map(|log| LogAccess { log, ..self }.request_rewrite(None))).await;
        if written.iter().any(|written_in| *written_in != Some(epoch)) {
            return Ok(());
        }
        self.cluster.members().propose(TopologyChange::LogMoved(epoch)).await
    }

    /// Ends an upgrade to early commits. All members have to change their choice of leaders in the same epoch.
    async fn prefer_one_leader(self) -> Result<(), Failure> {
        let change = self.cluster.view().topology.change_to_one_leader();
        match change {
            Some(change)
                if self.cluster.level() >= ProtocolLevel::EARLY_COMMITS && self.txns.is_log_leader(self.log) =>
            {
                self.cluster.members().propose(change).await
            }
            _ => Ok(()),
        }
    }

    async fn maintain_acceptor(self) -> Result<(), Failure> {
        let topology = self.cluster.view().topology.clone();
        let Some(placement) = topology.global_log() else { return Ok(()) };
        if topology.stores_global_log(self.cluster.me()) {
            let promised = self.suspect_promise().await?;
            if promised.is_some() || topology.global_log_move().is_some() {
                self.request_rewrite(promised).await;
            }
        } else {
            self.retire(placement.changed).await?;
        }
        self.delete_unused_parts().await
    }

    /// Returns the epoch in which the log's executor has last written it.
    async fn request_rewrite(self, promised: Option<Ballot>) -> Option<Epoch> {
        let call = Call::new(self.log, StoreRequest::Rewrite(self.cluster.me(), promised));
        for node in self.txns.log_leaders(self.log) {
            if self.cluster.is_responsive(node)
                && let Some(StoreResponse::WrittenIn(epoch)) = self.ask(node, &call).await
            {
                return Some(epoch);
            }
        }
        None
    }

    /// Begins a new term if the current one cannot write to `node`, or is for other acceptors.
    pub(super) fn start_rewrite(self, node: NodeNumber, promised: Option<Ballot>) -> Result<StoreResponse, Failure> {
        let LogAccess { txns, cluster, .. } = self;
        if !txns.may_lead_log(self.log) {
            return Err(Failure::NotFirst);
        }
        if let Some(promised) = promised {
            txns.observe_log_ballot(self.log, promised);
        }
        if txns.log_ballot(self.log).is_none() {
            txns.wake_executor(self.log);
        } else if cluster.view().topology.stores_global_log(node)
            && let Some(term) = &mut self.voter_log().proposer.lock().term
            && !term.behind.contains(&node)
        {
            term.behind.push(node);
        }
        Ok(StoreResponse::WrittenIn(self.voter_log().proposer.lock().written_in))
    }

    /// Brings the acceptors that have missed the last write up to date, so that they keep no deleted values.
    async fn resend_last_write(self) {
        let Some(last) = self.write_to_resend() else { return };
        let call = Call::new(self.log, StoreRequest::Accept(last.entry.clone(), Vec::new()));
        for &node in &last.behind {
            if self.cluster.is_responsive(node)
                && matches!(self.deliver(node, &call, &last.pieces).await, Some(StoreResponse::Done))
                && let Some(term) = &mut self.voter_log().proposer.lock().term
                && term.entry.sequence == last.entry.sequence
            {
                term.behind.retain(|behind| *behind != node);
            }
        }
    }

    fn write_to_resend(self) -> Option<WrittenLog> {
        let mut proposer = self.voter_log().proposer.lock();
        let term = proposer.term.as_mut()?;
        let last = std::mem::replace(&mut term.is_idle, true).then(|| term.clone());
        drop(proposer);
        last.filter(|last| last.behind.iter().any(|node| self.cluster.is_responsive(*node)))
    }
}
