//! Finds the members that this node cannot reach although others can, by indirect probes as in SWIM.
//!
//! A member that nobody reaches is dead or isolated, which says nothing about this node.
//! `RING CHECK` uses the same probes to test all links at once.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Duration;

use annulus_base::types::NodeNumber;
use futures_util::future::{BoxFuture, join_all};
use tokio::time::{Instant, sleep};

use crate::coordinator::cluster::Cluster;
use crate::coordinator::leader::{Leader, LeaderRequest};
use crate::coordinator::peer_calls::ping_all;

pub(super) const PROBE_INTERVAL: Duration = Duration::from_millis(500);
/// How long others must have reached a member in every round. One that starts connects to all nodes sooner.
const CUT_AFTER: Duration = Duration::from_millis(1500);
/// How long a link stays cut after the last such round.
const HEALED_AFTER: Duration = Duration::from_secs(3);
/// The members that are asked in one round.
const WITNESSES: usize = 3;
/// The members that are probed in one round.
const MAX_TARGETS: usize = 64;
/// How long a member may take to test its links. It exceeds the timeout of its pings, unlike a short `request-timeout`.
const TEST_TIMEOUT: Duration = Duration::from_secs(2);
/// A test that fails is repeated once after this time, in which a member catches up with a new topology.
const RETEST_DELAY: Duration = Duration::from_millis(100);

#[derive(Default)]
pub(super) struct LinkCheck {
    /// The first and the last round in which only others have reached each member.
    suspects: BTreeMap<NodeNumber, Range<Instant>>,
    round: usize,
}

impl LinkCheck {
    /// Runs one round, and returns the members to which the link is cut.
    pub(super) async fn run(&mut self, leader: &Leader) -> BTreeSet<NodeNumber> {
        let cluster = &leader.cluster;
        let targets = cluster.silent_members();
        let witnesses = if targets.is_empty() { Vec::new() } else { self.next_witnesses(cluster) };
        let request = LeaderRequest::Probe(targets.clone());
        let limit = cluster.options().timeout;
        let calls = witnesses.into_iter().map(|node| leader.call_unless_hung(node, &request, limit));
        let answers = join_all(calls).await;
        let now = Instant::now();
        for answer in answers.into_iter().flatten() {
            let reached: Vec<NodeNumber> = postcard::from_bytes(&answer).unwrap_or_default();
            for node in targets.iter().filter(|node| reached.contains(node)) {
                self.suspects.entry(*node).or_insert(now..now).end = now;
            }
        }
        let is_cut = |rounds: &Range<Instant>| rounds.end - rounds.start >= CUT_AFTER;
        self.suspects.retain(|_, rounds| rounds.end == now || is_cut(rounds) && now < rounds.end + HEALED_AFTER);
        self.suspects.iter().filter(|(_, rounds)| is_cut(rounds)).map(|(node, _)| *node).collect()
    }

    fn next_witnesses(&mut self, cluster: &Cluster) -> Vec<NodeNumber> {
        let mut peers = cluster.responsive_peers();
        // Witnesses that reach a member are kept, because the next ones might not.
        self.round += usize::from(self.suspects.is_empty());
        let first = (usize::from(cluster.me().0) + self.round * WITNESSES) % peers.len().max(1);
        peers.rotate_left(first);
        peers.truncate(WITNESSES);
        peers
    }
}

impl Leader {
    /// Has `node`, which may be this one, ping all other members now. Returns those that do not answer it, or `None` if
    /// it does not run the test.
    pub fn test_links_of(&self, node: NodeNumber) -> BoxFuture<'_, Option<BTreeSet<NodeNumber>>> {
        Box::pin(async move {
            let mut targets: Vec<_> =
                self.cluster.view().topology.members().iter().map(|member| member.number).collect();
            targets.retain(|target| *target != node);
            if let Some(silent) = self.silent_towards(node, &targets).await {
                targets = silent;
            }
            if !targets.is_empty() {
                sleep(RETEST_DELAY).await;
            }
            Some(self.silent_towards(node, &targets).await?.into_iter().collect())
        })
    }

    /// Returns those of `targets` that do not answer a ping from `node`.
    async fn silent_towards(&self, node: NodeNumber, targets: &[NodeNumber]) -> Option<Vec<NodeNumber>> {
        let probes = targets.chunks(MAX_TARGETS).map(|part| self.probe_from(node, part.to_vec()));
        let mut reached = BTreeSet::new();
        for answer in join_all(probes).await {
            reached.extend(answer?);
        }
        Some(targets.iter().copied().filter(|target| !reached.contains(target)).collect())
    }

    async fn probe_from(&self, node: NodeNumber, targets: Vec<NodeNumber>) -> Option<Vec<NodeNumber>> {
        if node == self.cluster.me() {
            return Some(self.cluster.serve_probe(targets).await);
        }
        let answer = self.call_with_timeout(node, TEST_TIMEOUT, &LeaderRequest::Probe(targets)).await?;
        postcard::from_bytes(&answer).ok()
    }
}

impl Cluster {
    /// The members that do not answer this node and are not known to be down.
    fn silent_members(&self) -> Vec<NodeNumber> {
        let view = self.view();
        let others = view.topology.members().iter().map(|member| member.number).filter(|node| *node != self.me());
        others.filter(|node| !self.is_responsive(*node) && !self.members().is_down(*node)).take(MAX_TARGETS).collect()
    }

    /// Returns those of `targets` that answer a ping.
    pub(in crate::coordinator) async fn serve_probe(&self, targets: Vec<NodeNumber>) -> Vec<NodeNumber> {
        ping_all(self, targets.into_iter().take(MAX_TARGETS)).await
    }
}
