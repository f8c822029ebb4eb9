//! What the global log needs even without transactions: following the voters, repairing acceptors, and freeing space.

use std::sync::atomic::Ordering;

use annulus_base::types::NodeNumber;
use annulus_model::causality::Ballot;
use annulus_model::ring::TopologyChange;

use crate::coordinator::leader::FlagGuard;
use crate::coordinator::locking::store::LogAccess;
use crate::coordinator::locking::store::message::{StoreRequest, StoreResponse};
use crate::coordinator::locking::store::proposer::WrittenLog;
use crate::coordinator::locking::store::round::Call;
use crate::coordinator::{Cluster, Coordinator};
use crate::replica::{Failure, GLOBAL_LOG};

impl Coordinator {
    /// Starts the maintenance unless it is running. Call it every few hundred milliseconds.
    pub(in crate::coordinator::locking) fn maintain_logs(&self, cluster: &Cluster) {
        let Some((coordinator, owned)) = cluster.owned().filter(|_| cluster.is_ready()) else { return };
        if cluster.executors().stores.is_maintaining.swap(true, Ordering::AcqRel) {
            return;
        }
        cluster.background().spawn(async move {
            let access = LogAccess { coordinator: &coordinator, cluster: &owned, queue: None, log: GLOBAL_LOG };
            let _guard = FlagGuard(&access.stores().is_maintaining);
            let moved = access.finish_move().await;
            let maintained = access.maintain_acceptor().await;
            if let Err(failure) = moved.and(maintained) {
                tracing::debug!(%failure, "cannot maintain the global transaction log now");
            }
            access.resend_last_write().await;
        });
    }
}

impl LogAccess<'_> {
    /// Makes the voters the acceptors, once this node has written the log to a majority of both.
    async fn finish_move(self) -> Result<(), Failure> {
        let epoch = self.stores().proposer.lock().written_in;
        if self.cluster.view().topology.global_log_move() != Some(epoch) {
            return Ok(());
        }
        self.cluster.members().propose(TopologyChange::LogMoved(epoch)).await
    }

    async fn maintain_acceptor(self) -> Result<(), Failure> {
        let topology = self.cluster.view().topology.clone();
        let Some(placement) = topology.global_log() else { return Ok(()) };
        if topology.stores_global_log(self.cluster.me()) {
            let promised = self.track_repair().await?;
            if promised.is_some() || topology.global_log_move().is_some() {
                self.request_rewrite(promised).await;
            }
        } else {
            self.retire(placement.changed).await?;
        }
        self.delete_unused_parts().await
    }

    async fn request_rewrite(self, promised: Option<Ballot>) {
        let call = Call::new(StoreRequest::Rewrite(self.cluster.me(), promised));
        for node in self.coordinator.log_leaders(GLOBAL_LOG) {
            if self.is_responsive(node) && matches!(self.ask(node, &call).await, Some(StoreResponse::Done)) {
                return;
            }
        }
    }

    /// Begins a new term if the current one cannot write to `node`, or is for other acceptors.
    pub(super) fn start_rewrite(self, node: NodeNumber, promised: Option<Ballot>) -> Result<StoreResponse, Failure> {
        let LogAccess { coordinator, cluster, .. } = self;
        if !coordinator.may_lead_log(GLOBAL_LOG) {
            return Err(Failure::NotFirst);
        }
        if let Some(promised) = promised {
            coordinator.observe_log_ballot(cluster, GLOBAL_LOG, promised);
        }
        if coordinator.log_ballot(cluster, GLOBAL_LOG).is_none() {
            coordinator.wake_executor(cluster, GLOBAL_LOG);
        } else if let Some(term) = &mut self.stores().proposer.lock().term
            && !term.behind.contains(&node)
        {
            term.behind.push(node);
        }
        Ok(StoreResponse::Done)
    }

    /// Brings the acceptors that have missed the last write up to date, so that they keep no deleted values.
    async fn resend_last_write(self) {
        let Some(last) = self.write_to_resend() else { return };
        let call = Call::new(StoreRequest::Accept(last.entry.clone(), Vec::new()));
        for &node in &last.behind {
            if self.is_responsive(node)
                && matches!(self.deliver(node, &call, &last.pieces).await, Some(StoreResponse::Done))
                && let Some(term) = &mut self.stores().proposer.lock().term
                && term.entry.sequence == last.entry.sequence
            {
                term.behind.retain(|behind| *behind != node);
            }
        }
    }

    fn write_to_resend(self) -> Option<WrittenLog> {
        let mut proposer = self.stores().proposer.lock();
        let term = proposer.term.as_mut()?;
        let last = std::mem::replace(&mut term.is_idle, true).then(|| term.clone());
        drop(proposer);
        last.filter(|last| last.behind.iter().any(|node| self.is_responsive(*node)))
    }
}
