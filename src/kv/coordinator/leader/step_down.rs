//! Ends a live leader's ballot without failing its updates.
//!
//! An update has no log. If the replicas refuse its result and the key is then written again, nobody can tell whether it
//! took effect. So the leader stops computing, and waits for the results in flight, *before* any replica refuses its ballot:
//!
//! ```text
//! takeover        the successor announces its ballots, and only then asks for promises
//! new lists       each replica has the leaders pause, and only then adopts the topology
//! graceful stop   the leader resigns, and only then tells the others that it stops
//! ```
//!
//! Invariant: safety depends on none of this, and every wait has a limit.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use annulus_base::types::{Epoch, NodeNumber, PartitionId};
use annulus_model::causality::Ballot;
use annulus_model::ring::Topology;
use futures_util::future::{BoxFuture, join, join_all};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use crate::coordinator::leader::{Leader, LeaderRequest, TAKEOVER_TIMEOUT};

/// How long a successor waits for the results in flight. Those that take longer are normally stored already, and wait for a
/// lock whose transaction waits for the successor.
const DRAIN_TIMEOUT: Duration = Duration::from_millis(250);
/// The same before new lists or a stop, where the acknowledgements have to arrive too.
const RESIGN_TIMEOUT: Duration = Duration::from_millis(500);
/// How long the other replicas leave a partition to a new leader, in addition to four round trips.
const SUCCESSOR_GRACE: Duration = Duration::from_millis(100);
/// How long a member that has connected to this node is awaited, until the connection back is open.
pub(in crate::coordinator) const CONNECT_BACK_WAIT: Duration = Duration::from_millis(250);
/// Pause before a member that uses another topology is asked again.
const RETRY_PAUSE: Duration = Duration::from_millis(3);
/// A node that has been away learns the current ballots from the answers to its first announcement.
const ANNOUNCEMENTS: usize = 2;

type Ballots = Vec<(PartitionId, Ballot)>;

/// The reasons why this node does not take over for now, each with its end.
#[derive(Default)]
pub(super) struct TakeoverDelays {
    successors: Mutex<BTreeMap<PartitionId, (NodeNumber, Instant)>>,
    /// The epoch that a replica is about to adopt. That replica may die before it passes the topology on.
    next_epoch: Mutex<Option<(Epoch, Instant)>>,
}

impl Leader {
    /// Whether `partition` is just getting a new leader or new lists, so that commands may arrive by an outdated route.
    pub(in crate::coordinator) fn is_changing_leader(&self, partition: PartitionId) -> bool {
        self.has_new_successor(partition) || self.announced_epoch().is_some()
    }

    /// Whether a takeover of `partition` has to wait.
    pub(super) fn delays_takeover(&self, partition: PartitionId) -> bool {
        self.has_new_successor(partition) || self.announced_epoch() > Some(self.cluster.view().topology.epoch())
    }

    fn has_new_successor(&self, partition: PartitionId) -> bool {
        let successor = self.delays.successors.lock().get(&partition).copied();
        successor.is_some_and(|(node, until)| Instant::now() < until && self.is_live_peer(node))
    }

    fn announced_epoch(&self) -> Option<Epoch> {
        let (epoch, until) = (*self.delays.next_epoch.lock())?;
        (Instant::now() < until).then_some(epoch)
    }

    /// Leaves the partitions to the owners of `ballots`, which can start after `delay` at the latest.
    pub(super) fn record_successors(&self, ballots: &[(PartitionId, Ballot)], delay: Duration) {
        for (partition, ballot) in ballots.iter().filter(|(_, ballot)| ballot.node() != self.cluster.me()) {
            let round_trip = self.cluster.members().pace(ballot.node()).median.unwrap_or_default();
            let until = Instant::now() + (delay + SUCCESSOR_GRACE + 4 * round_trip).min(self.step_down_timeout());
            self.delays.successors.lock().insert(*partition, (ballot.node(), until));
        }
    }

    /// Leaves the commands that wait for a change of leader enough time to run.
    fn step_down_timeout(&self) -> Duration {
        self.cluster.options().timeout / 2
    }

    fn is_live_peer(&self, node: NodeNumber) -> bool {
        self.cluster.is_responsive(node) || self.cluster.members().is_connecting_back(node)
    }

    /// Whether `ballot` belongs to another member that cannot be asked to step down.
    fn is_of_absent_leader(&self, ballot: Ballot) -> bool {
        let node = ballot.node();
        node != self.cluster.me() && self.cluster.view().topology.member(node).is_some() && !self.is_live_peer(node)
    }

    /// The other replicas of `partitions` that may be leading.
    fn live_replicas(&self, partitions: &[PartitionId]) -> Vec<NodeNumber> {
        let view = self.cluster.view();
        let nodes: BTreeSet<_> = partitions.iter().flat_map(|partition| view.placement(*partition).nodes()).collect();
        nodes.into_iter().filter(|node| *node != self.cluster.me() && self.is_live_peer(*node)).collect()
    }

    /// This node's partitions whose ballots end with `next`.
    fn changing_partitions(&self, next: &Topology) -> Vec<PartitionId> {
        let view = self.cluster.view();
        let is_changing = |partition: &PartitionId| {
            let placement = view.placement(*partition);
            placement.changed != next.partition(*partition).changed && placement.includes(self.cluster.me())
        };
        (0..next.layout().partitions()).map(PartitionId).filter(is_changing).collect()
    }

    /// Has the leaders finish the updates that this node would refuse once it has adopted `next`.
    pub fn prepare_adoption<'a>(&'a self, next: &'a Topology) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            let partitions = self.changing_partitions(next);
            if partitions.is_empty() {
                return;
            }
            // A member that refuses has normally adopted the topology already.
            let request = LeaderRequest::Pause(next.epoch(), partitions.clone());
            let nodes = self.live_replicas(&partitions).into_iter();
            let calls = nodes.map(|node| self.call_unless_hung(node, &request, self.step_down_timeout()));
            join(join_all(calls), self.pause_leading(next.epoch(), &partitions)).await;
        })
    }

    /// Stops coordinating for good, and waits for the batches and updates that this node runs as a leader.
    pub fn stop_leading(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            self.cluster.stop_coordinating();
            self.batches.drain(RESIGN_TIMEOUT).await;
            let partitions: Vec<_> = (0..self.replica.layout().partitions()).map(PartitionId).collect();
            self.resign_and_drain(&partitions).await;
        })
    }

    /// Picks the next ballots and has the current leaders step down. Returns those that no known ballot exceeds.
    pub(super) async fn announce_ballots(&self, partition: PartitionId) -> Ballots {
        let leadership = self.replica.leadership();
        let until = Instant::now() + self.step_down_timeout();
        let mut ballots = Ballots::new();
        for _ in 0..ANNOUNCEMENTS {
            ballots = self.next_ballots(&self.cluster.view(), partition);
            ballots.retain(|(partition, _)| !self.delays_takeover(*partition));
            let mut contested: Vec<_> = ballots.iter().map(|(partition, _)| *partition).collect();
            contested.retain(|it| !leadership.highest_ballot(*it).is_some_and(|last| self.is_of_absent_leader(last)));
            // Of two nodes that take over at once, the one with the lesser ballot thus gives way.
            self.observe_ballots(&ballots);
            let request = LeaderRequest::StepDown(ballots.clone());
            let nodes = self.live_replicas(&contested).into_iter();
            join_all(nodes.map(|node| self.request_step_down(node, &request, until))).await;
            let announced = ballots.len();
            ballots.retain(|(partition, ballot)| leadership.highest_ballot(*partition) == Some(*ballot));
            if ballots.len() == announced {
                break;
            }
        }
        ballots
    }

    async fn request_step_down(&self, node: NodeNumber, request: &LeaderRequest, until: Instant) {
        let cluster = &self.cluster;
        let begun = Instant::now();
        while Instant::now() < until {
            if let Some(answer) = self.call_unless_hung(node, request, until - Instant::now()).await {
                return self.observe_ballots(&postcard::from_bytes::<Ballots>(&answer).unwrap_or_default());
            }
            let may_answer = match cluster.is_reachable(node) {
                true => !cluster.is_hung(node),
                false => cluster.members().is_connecting_back(node) && begun.elapsed() < CONNECT_BACK_WAIT,
            };
            if !may_answer {
                return;
            }
            sleep(RETRY_PAUSE).await;
        }
    }

    /// Steps down for the `announced` ballots. Where a greater one is known, returns that instead.
    pub(in crate::coordinator) async fn serve_step_down(&self, announced: Ballots) -> Ballots {
        let mut accepted = Ballots::new();
        let mut greater = Ballots::new();
        for (partition, ballot) in announced {
            match self.replica.leadership().highest_ballot(partition) {
                Some(highest) if highest > ballot => greater.push((partition, highest)),
                _ => accepted.push((partition, ballot)),
            }
        }
        self.record_successors(&accepted, TAKEOVER_TIMEOUT + DRAIN_TIMEOUT);
        self.stop_computing(&accepted).await;
        if accepted.iter().any(|(partition, _)| self.has_own_promise(*partition)) {
            self.updates.drain(DRAIN_TIMEOUT).await;
        }
        self.record_successors(&accepted, Duration::ZERO);
        greater
    }

    /// Finishes the updates of `partitions`, and starts no more until this node has adopted `epoch`.
    pub(in crate::coordinator) async fn pause_leading(&self, epoch: Epoch, partitions: &[PartitionId]) {
        *self.delays.next_epoch.lock() = Some((epoch, Instant::now() + self.step_down_timeout()));
        self.resign_and_drain(partitions).await;
    }

    async fn resign_and_drain(&self, partitions: &[PartitionId]) {
        let mut next = Ballots::new();
        for partition in partitions.iter().copied() {
            if let Some(last) = self.replica.leadership().highest_ballot(partition)
                && last.node() == self.cluster.me()
            {
                next.extend(Ballot::after(Some(last), last.epoch(), last.node()).map(|ballot| (partition, ballot)));
            }
        }
        self.stop_computing(&next).await;
        if partitions.iter().any(|partition| self.has_own_promise(*partition)) {
            self.updates.drain(RESIGN_TIMEOUT).await;
        }
    }

    /// From the return on, nothing is computed under a lesser ballot than `next`. Returns whether this node was leading.
    pub(super) async fn stop_computing(&self, next: &[(PartitionId, Ballot)]) -> bool {
        let mut was_leading = false;
        for (partition, _) in next {
            was_leading |= self.last_ballot(*partition).is_some();
            self.set_ballot(*partition, None);
        }
        if was_leading {
            // Only briefly, because a batch may be waiting for the successor's grant. It can be run again.
            self.batches.drain(TAKEOVER_TIMEOUT).await;
        }
        self.observe_ballots(next);
        was_leading
    }

    pub(super) fn observe_ballots(&self, ballots: &[(PartitionId, Ballot)]) {
        for (partition, ballot) in ballots {
            self.replica.leadership().observe_ballot(*partition, *ballot);
        }
    }

    fn has_own_promise(&self, partition: PartitionId) -> bool {
        self.replica.leadership().promised(partition).is_some_and(|ballot| ballot.node() == self.cluster.me())
    }
}
