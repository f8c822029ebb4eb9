//! Proposing: runs Paxos until a requested change is in effect.
//!
//! A proposer that loses an epoch applies its change to the winning topology and tries again. Changes describe states,
//! so it may find that its change is already in effect. Duelling proposers are separated by randomised exponential
//! backoff.

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use annulus_base::types::{Epoch, NodeId};
use annulus_model::paxos::{self, Decided, PaxosValue, Proposer, ProposerAction, RoundZero};
use annulus_model::ring::{Topology, TopologyChange};
use futures_util::future::join_all;
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use tokio::time::{Instant, sleep, timeout, timeout_at};

use crate::peer::PendingCall;
use crate::topology::{Agreement, Error, TopologyRequest, TopologyResponse};

/// How long an attempt waits for votes: many times a round trip with an fsync.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a flush waits for the others to adopt it. Until then they would refuse the release of its locks, which is
/// sent again only after a pause.
const FLUSH_ADOPTION_TIMEOUT: Duration = Duration::from_millis(10);

/// A pending vote: the voter, and its vote if one arrives.
type VoteFuture<'a> = Pin<Box<dyn Future<Output = (NodeId, Option<paxos::PaxosResponse>)> + Send + 'a>>;

impl Agreement {
    /// Puts `change` into effect and returns the resulting topology, which this node has then adopted. If the change is
    /// already in effect, that is the current topology. The other members are notified at once, but may not have it yet.
    ///
    /// # Errors
    /// [`Error::Refused`] if the change is not allowed. [`Error::NoMajority`] at `deadline`; the change may still take
    /// effect afterwards, within seconds or once enough voters are reachable.
    pub async fn propose(&self, change: &TopologyChange, deadline: Instant) -> Result<Arc<Topology>, Error> {
        let mut round_zero = self.proposing.lock().await;
        loop {
            let base = self.current.topology();
            let next = base.propose(change, &self.connected_members(&base))?;
            if next.epoch() == base.epoch() {
                return Ok(base);
            }
            let value = PaxosValue::new(&next.encode())?;
            if matches!(change, TopologyChange::Flush(..) | TopologyChange::FlushAll(..)) {
                self.propose_flush(&base, value, &mut round_zero, deadline).await?;
            } else {
                let decided = self.decide(&base, value, deadline).await?;
                self.learn(&decided).await?;
                self.broadcast();
            }
        }
    }

    /// Decides and adopts the epoch after `base` with fewer steps in a row, because test suites flush before every
    /// test. Other changes do without round zero: a node that is cut off would accept its own proposal, which could
    /// then take effect whenever it returns. A flush is committed in the global log already.
    async fn propose_flush(
        &self,
        base: &Topology,
        value: PaxosValue,
        round_zero: &mut Option<RoundZero>,
        deadline: Instant,
    ) -> Result<(), Error> {
        let mut proposer = self.proposer(base, value.clone()).with_round_zero(round_zero.take());
        let decided = self.run_proposer(base, &mut proposer, deadline, &mut |_| {}).await?;
        *round_zero = proposer.into_round_zero();
        if decided.value != value {
            return self.learn(&decided).await.map(|()| self.broadcast());
        }
        // A flush keeps the members of `base`, so they can adopt it while this node does.
        let adoptions = self.send_down_the_tree(base, None, &TopologyRequest::Decided(decided.clone()));
        self.learn(&decided).await?;
        drop(timeout(FLUSH_ADOPTION_TIMEOUT, join_all(adoptions)).await);
        Ok(())
    }

    /// Runs consensus on the epoch after `base`. Returns `value`, or another proposer's value if that won.
    pub(super) async fn decide(&self, base: &Topology, value: PaxosValue, deadline: Instant) -> Result<Decided, Error> {
        self.decide_observed(base, value, deadline, &mut |_| {}).await
    }

    /// Like [`Agreement::decide`], and shows `on_accept` each value that the voters are asked to accept.
    pub(super) async fn decide_observed(
        &self,
        base: &Topology,
        value: PaxosValue,
        deadline: Instant,
        on_accept: &mut (dyn FnMut(&PaxosValue) + Send),
    ) -> Result<Decided, Error> {
        self.run_proposer(base, &mut self.proposer(base, value), deadline, on_accept).await
    }

    /// Returns a proposer of `value` for the epoch after `base`.
    fn proposer(&self, base: &Topology, value: PaxosValue) -> Proposer {
        let voters = base.voters().iter().filter_map(|&voter| base.member(voter)).map(|member| member.id);
        Proposer::new(self.me, Epoch(base.epoch().0 + 1), voters.collect(), value)
    }

    /// Makes attempts until the epoch after `base` is decided.
    async fn run_proposer(
        &self,
        base: &Topology,
        proposer: &mut Proposer,
        deadline: Instant,
        on_accept: &mut (dyn FnMut(&PaxosValue) + Send),
    ) -> Result<Decided, Error> {
        let attempts = async {
            loop {
                if let Some(decided) = self.attempt(proposer, on_accept).await {
                    return decided;
                }
                if self.current.epoch() > base.epoch() {
                    return self.current.decided();
                }
                sleep(proposer.back_off(self.env.random.next_u64())).await;
            }
        };
        timeout_at(deadline, attempts).await.map_err(|_| self.no_majority(base))
    }

    /// Runs one attempt. Returns `None` if it decided nothing.
    async fn attempt(
        &self,
        proposer: &mut Proposer,
        on_accept: &mut (dyn FnMut(&PaxosValue) + Send),
    ) -> Option<Decided> {
        let time_limit = Instant::now() + ATTEMPT_TIMEOUT;
        let mut votes = FuturesUnordered::new();
        let first = proposer.start();
        proposer.voters().iter().for_each(|voter| votes.push(self.request_vote(*voter, first.clone())));
        loop {
            let (from, answer) = timeout_at(time_limit, votes.next()).await.ok()??;
            let Some(answer) = answer else { continue };
            match proposer.receive(from, &answer) {
                ProposerAction::Wait => {}
                ProposerAction::Send(request) => {
                    if let paxos::PaxosRequest::Accept(accept) = &request {
                        on_accept(&accept.value);
                    }
                    proposer.voters().iter().for_each(|voter| votes.push(self.request_vote(*voter, request.clone())));
                }
                ProposerAction::Retry => return None,
                ProposerAction::Decided { decided, .. } | ProposerAction::Overtaken(decided) => return Some(decided),
            }
        }
    }

    fn request_vote(&self, voter: NodeId, request: paxos::PaxosRequest) -> VoteFuture<'_> {
        Box::pin(async move {
            // A local vote that cannot be made durable is treated like that of a voter that is down.
            let answer = if voter == self.me {
                self.vote(request).await.ok().flatten()
            } else {
                self.request_remote_vote(voter, request).await
            };
            (voter, answer)
        })
    }

    async fn request_remote_vote(&self, voter: NodeId, request: paxos::PaxosRequest) -> Option<paxos::PaxosResponse> {
        let request = TopologyRequest::Vote(request);
        match self.call(voter, &request, ATTEMPT_TIMEOUT).await? {
            TopologyResponse::Vote(vote) => Some(vote),
            // The voter is behind: send it the current topology first.
            TopologyResponse::At(epoch) if epoch < self.current.epoch() => {
                self.call(voter, &TopologyRequest::Decided(self.current.decided()), ATTEMPT_TIMEOUT).await?;
                match self.call(voter, &request, ATTEMPT_TIMEOUT).await? {
                    TopologyResponse::Vote(vote) => Some(vote),
                    _ => None,
                }
            }
            _ => None,
        }
    }

    /// Sends a request to another node. Returns `None` if it does not answer.
    pub(super) async fn call(
        &self,
        node: NodeId,
        request: &TopologyRequest,
        time_limit: Duration,
    ) -> Option<TopologyResponse> {
        let call = self.peers.get(&node)?.call(&request.message(), &self.call_options(time_limit)).ok()?;
        TopologyResponse::decode(&call.await.ok()?)
    }

    /// Sends the current topology to every member, or to the first of a large cluster, which pass it on. Members that
    /// miss it fetch it later.
    pub(super) fn broadcast(&self) {
        let request = TopologyRequest::Decided(self.current.decided());
        drop(self.send_down_the_tree(&self.current.topology(), None, &request));
    }

    /// Tells the members below this node in the broadcast tree that it has `topology`. They fetch it from here.
    pub(super) fn relay(&self, topology: &Topology) {
        drop(self.send_down_the_tree(topology, Some(self.me), &TopologyRequest::Newer(topology.epoch())));
    }

    fn send_down_the_tree(
        &self,
        topology: &Topology,
        from: Option<NodeId>,
        request: &TopologyRequest,
    ) -> Vec<PendingCall> {
        let message = request.message();
        let context = self.call_options(ATTEMPT_TIMEOUT);
        let is_live = |id| id == self.me || self.peers.get(&id).is_some_and(|peer| peer.is_connected());
        let peers = topology.broadcast_targets(from, is_live).into_iter().filter_map(|id| self.peers.get(&id));
        peers.filter_map(|peer| peer.call(&message, &context).ok()).collect()
    }

    /// Checks that enough voters are reachable for a proposal to be decided, so that callers can fail fast instead of
    /// waiting.
    ///
    /// # Errors
    /// [`Error::NotProposed`].
    pub fn check_majority(&self) -> Result<(), Error> {
        let (needed, voters, reached) = self.voter_counts(&self.current.topology());
        if reached >= needed { Ok(()) } else { Err(Error::NotProposed { needed, voters, reached }) }
    }

    fn no_majority(&self, base: &Topology) -> Error {
        let (needed, voters, reached) = self.voter_counts(base);
        Error::NoMajority { needed, voters, reached }
    }

    /// Returns the numbers of voters that must agree, that exist and that are reachable.
    fn voter_counts(&self, base: &Topology) -> (usize, usize, usize) {
        let live = self.connected_members(base);
        let voters = base.voters();
        (voters.len() / 2 + 1, voters.len(), voters.iter().filter(|voter| live.contains(voter)).count())
    }
}
