//! Keeping up: connections follow the topology, and a node that has missed a topology learns it.
//!
//! Four ways lead a node to what was decided without it: whoever decided tells all at once; whoever refuses a message of an
//! older epoch sends the newer topology along ([`Agreement::note_newer`]); any message of a newer epoch makes it ask the
//! sender ([`Agreement::note_ahead`]); and once in a while it asks one of the others.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use tokio::time::{Instant, sleep, sleep_until};
use tokio_util::sync::CancellationToken;

use crate::paxos::Decided;
use crate::ring::{Candidate, Change, Member, Topology};
use crate::topology::{Agreement, Answer, Error, Request};
use crate::types::NodeId;

/// How often one of the others is asked, at most; at least twice as often.
const ASK_EVERY: Duration = Duration::from_secs(2);
/// How long its answer is waited for.
const PATIENCE: Duration = Duration::from_secs(1);
/// How long a node tries at a time to have the others know its addresses.
const ANNOUNCE: Duration = Duration::from_secs(10);

impl Agreement {
    /// Keeps up until `stopping`; must run on the runtime that is to serve the connections. `candidate` is what this node is
    /// to be in the topology: its present addresses, name and zone.
    pub async fn run(&self, candidate: Candidate, stopping: CancellationToken) {
        let mut changes = self.current.watch();
        let mut known = self.current.topology();
        self.peers.keep(&targets(&known));
        let connecting = async {
            while changes.changed().await.is_ok() {
                let topology = changes.borrow_and_update().clone();
                self.peers.keep(&self.targets(&topology, &known));
                known = topology;
            }
        };
        tokio::select! {
            biased;
            () = stopping.cancelled() => {}
            () = connecting => {}
            () = self.keep_up() => {}
            () = self.settle_votes() => {}
            () = self.announce(candidate) => {}
            () = self.reclaim() => {}
        }
        self.peers.keep(&BTreeMap::new());
    }

    /// Where the members are. One that was found at another address than `known` said stays there until a topology has a new word for it.
    fn targets(&self, topology: &Topology, known: &Topology) -> BTreeMap<NodeId, SocketAddr> {
        let mut targets = targets(topology);
        for (node, address) in &mut targets {
            let is_as_before = known.by_id(*node).is_some_and(|member| member.peer == *address);
            let standing = self.peers.get(node).filter(|peer| is_as_before && peer.is_connected());
            standing.into_iter().for_each(|peer| *address = peer.target().address);
        }
        targets
    }

    /// Makes the topology say of this node what `candidate` does, once.
    ///
    /// # Errors
    /// Those of [`Agreement::propose`].
    pub async fn present(&self, candidate: &Candidate) -> Result<(), Error> {
        let topology = self.current.topology();
        let Some(member) = topology.by_id(self.me) else { return Ok(()) };
        let mut candidate = candidate.clone();
        // The cluster renames a member that it replaces or reinstates, possibly after this process has started.
        if member.is_leaving || member.is_former_name(&candidate.name) {
            candidate.name.clone_from(&member.name);
        }
        if says(member, &candidate) {
            return Ok(());
        }
        tracing::info!(peer = %candidate.peer, clients = %candidate.clients, "this node has new addresses or names");
        self.propose(&Change::Present(candidate), Instant::now() + ANNOUNCE).await.map(drop)
    }

    /// Never ends. Looks again at every new topology: a process on a copy of this node's data may have announced itself in
    /// its place.
    async fn announce(&self, candidate: Candidate) {
        let mut changes = self.current.watch();
        loop {
            changes.mark_unchanged();
            match self.present(&candidate).await {
                Ok(()) => {}
                Err(error @ Error::NoMajority { .. }) => {
                    tracing::warn!(%error, "the others do not know this node's addresses");
                    sleep(ASK_EVERY).await;
                    continue;
                }
                // A later topology may allow it: a replaced node gets its name back when it is reinstated.
                Err(error) => tracing::error!(%error, "the cluster does not take what this node says of itself"),
            }
            if changes.changed().await.is_err() {
                return std::future::pending().await;
            }
        }
    }

    /// Never ends.
    async fn keep_up(&self) {
        loop {
            let nanos = ASK_EVERY.as_nanos() as u64;
            let pause = ASK_EVERY / 2 + Duration::from_nanos(self.env.random.next_u64() % (nanos / 2));
            tokio::select! {
                biased;
                () = self.is_behind.notified() => {}
                () = sleep_until(Instant::now() + pause) => {}
            }
            if let Some(decided) = self.newer().await
                && let Err(error) = self.learn(&decided).await
            {
                tracing::error!(%error, epoch = decided.instance.0, "a newer topology was not adopted");
            }
        }
    }

    /// A newer topology: one that was told, or one that another member is asked for.
    async fn newer(&self) -> Option<Decided> {
        let told = self.told.lock().take();
        if told.is_some() {
            return told;
        }
        match self.ask(self.whom_to_ask()?, &Request::Newer(self.current.epoch()), PATIENCE).await {
            Some(Answer::Newer(decided)) => Some(decided),
            _ => None,
        }
    }

    fn whom_to_ask(&self) -> Option<NodeId> {
        if let Some(node) = self.ahead.lock().take() {
            return Some(node);
        }
        let topology = self.current.topology();
        let ids = topology.members().iter().map(|member| member.id);
        let reachable: Vec<NodeId> =
            ids.filter(|id| self.peers.get(id).is_some_and(|peer| peer.is_connected())).collect();
        let index = self.env.random.next_u64().checked_rem(reachable.len() as u64)?;
        reachable.get(index as usize).copied()
    }
}

fn targets(topology: &Topology) -> BTreeMap<NodeId, SocketAddr> {
    topology.members().iter().map(|member| (member.id, member.peer)).collect()
}

/// Whether the topology says of a member what `candidate` does; a weight is changed by other means.
fn says(member: &Member, candidate: &Candidate) -> bool {
    let Candidate { id: _, name, dc, zone, weight: _, peer, clients, http } = candidate;
    (&member.name, &member.dc, &member.zone) == (name, dc, zone)
        && (member.peer, member.clients, member.http) == (*peer, *clients, *http)
}
