//! Wake-ups: how a client that is blocked on one node learns of a write through another.
//!
//! ```text
//! register  a node tells the key's leader what its clients wait for, and how long the first of them has waited
//! wake      the leader reads the key after each registration and each record that it stores, by whichever path; if the
//!           key has something, it wakes the node that has waited longest
//! try       the woken client runs its command; its node then registers again, or cancels
//! check     once per second, and when a member or the topology changes, a node renews its registrations and asks a
//!           majority of each key's replicas whether they have something
//! ```
//!
//! The leader's own clients take the same steps, so they have no advantage. No message is acknowledged or repeated: the
//! check covers lost ones, and writes that the leader has missed.
//!
//! Invariant: a wake-up only makes a client try. Elements are taken by ordinary commands, so a lost, late or duplicate
//! message neither loses nor duplicates one.

mod message;
mod readiness;

pub use readiness::are_untouched;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use annulus_base::types::{Epoch, NodeId, NodeNumber, PartitionId};
use futures_util::future::{join, join_all, join3};
use tokio::time::{Instant, sleep};

use crate::coordinator::{Cluster, ClusterStats, Coordinator, NodeOrder, UnfitNodes};
use crate::replica::{BlockedClients, Candidate, DueReason, Interest, InterestState};
use crate::services::wakeups::message::{Item, Purpose, WakeupRequest};
use crate::wire::{PeerMessage, topic};

/// How often a node checks the keys of its blocked clients.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How often a node looks whether leaders may have changed. This sends no message.
const WATCH_INTERVAL: Duration = Duration::from_millis(100);

/// Both sides of the protocol on one node.
#[derive(Clone, Copy)]
pub struct Wakeups<'a> {
    coordinator: &'a Coordinator,
    cluster: &'a Cluster,
    clients: &'a BlockedClients,
}

impl<'a> Wakeups<'a> {
    /// Returns `None` on a standalone node.
    #[must_use]
    pub fn new(coordinator: &'a Coordinator) -> Option<Self> {
        Some(Wakeups { coordinator, cluster: coordinator.cluster()?, clients: coordinator.replica().waiting() })
    }

    /// Registers this node's blocked clients, and wakes those that are registered here. Never returns.
    pub async fn run(self) {
        join3(self.keep_checking(), self.keep_registering(), self.keep_waking()).await;
    }

    /// Answers a request with [`topic::WAKEUP`]. Returns `None` if it is malformed or not from a member.
    pub async fn serve(self, from: NodeId, bytes: &[u8]) -> Option<PeerMessage> {
        let answer = self.answer(self.cluster.member(from)?, &WakeupRequest::decode(bytes)?).await;
        Some(PeerMessage::cold_answer(topic::WAKEUP, &answer))
    }
}

/// Everything that decides where interests are registered.
#[derive(PartialEq, Eq)]
struct Routing {
    epoch: Epoch,
    is_ready: bool,
    responsive: Vec<NodeNumber>,
    unfit: Option<Arc<UnfitNodes>>,
}

/// Finds the replicas to ask about keys. Engine keys in order come partition by partition, so it remembers the last.
struct ReplicaFinder<'a> {
    wakeups: Wakeups<'a>,
    last: Option<(PartitionId, Option<NodeOrder>)>,
}

impl ReplicaFinder<'_> {
    /// A majority of the key's replicas, its leader first, or `None` if too few are reachable.
    fn majority(&mut self, interest: &Interest) -> Option<NodeOrder> {
        let Wakeups { coordinator, cluster, .. } = self.wakeups;
        let partition = coordinator.replica().partition_of_cell(&interest.cell);
        self.last.take_if(|(last, _)| *last != partition);
        let (_, nodes) = self.last.get_or_insert_with(|| {
            let view = cluster.view();
            let placement = view.placement(partition);
            let nodes = cluster.leader_candidates(placement);
            let majority = placement.replicas.len() / 2 + 1;
            (partition, nodes.get(..majority).map(NodeOrder::from))
        });
        nodes.clone()
    }
}

/// The side of the blocked clients.
impl Wakeups<'_> {
    async fn keep_registering(self) {
        loop {
            let changed = self.clients.changed_interests().await;
            let mut finder = ReplicaFinder { wakeups: self, last: None };
            let now = Instant::now();
            let mut by_leader = BTreeMap::<NodeNumber, Vec<Item>>::new();
            for interest in changed {
                let demand = match self.clients.state_of(&interest, now) {
                    InterestState::Sleeping(demand) => Some(demand),
                    InterestState::Gone => None,
                    InterestState::Trying => continue,
                };
                if let Some(leader) = finder.majority(&interest).and_then(|nodes| nodes.first().copied()) {
                    by_leader.entry(leader).or_default().push((interest, demand));
                }
            }
            by_leader.into_iter().for_each(|(leader, items)| self.notify(leader, Purpose::Register, items));
        }
    }

    async fn keep_checking(self) {
        loop {
            let routing = self.routing();
            self.clients.with_registrations(|registrations| registrations.expire(Instant::now()));
            let interests = self.clients.interests();
            let rerouted = async {
                while self.routing() == routing {
                    sleep(WATCH_INTERVAL).await;
                }
            };
            tokio::select! {
                biased;
                _ = join(self.check(&interests), sleep(CHECK_INTERVAL)) => {}
                () = rerouted => {}
            }
        }
    }

    fn routing(self) -> Routing {
        let view = self.cluster.view();
        let cluster = self.cluster;
        Routing {
            epoch: view.topology.epoch(),
            is_ready: cluster.is_ready(),
            responsive: cluster.responsive_peers(),
            unfit: cluster.unfit_nodes(),
        }
    }

    /// Renews `interests` with their leaders, and wakes the clients for which one of a majority has something.
    async fn check(self, interests: &[Interest]) {
        let mut finder = ReplicaFinder { wakeups: self, last: None };
        let mut asked = BTreeMap::<(NodeNumber, Purpose), Vec<&Interest>>::new();
        for interest in interests {
            let Some(nodes) = finder.majority(interest) else {
                // Their commands report the outage, so that the clients can turn to another node.
                self.clients.wake_all(interest);
                continue;
            };
            for (index, node) in nodes.into_iter().enumerate() {
                let purpose = if index == 0 { Purpose::Renew } else { Purpose::Check };
                asked.entry((node, purpose)).or_default().push(interest);
            }
        }
        join_all(asked.into_iter().map(|((node, purpose), interests)| self.check_with(node, purpose, interests))).await;
    }

    /// Sends one request at a time, so that the receiver serves its clients in between.
    async fn check_with(self, node: NodeNumber, purpose: Purpose, interests: Vec<&Interest>) {
        let demand = |interest: &Interest| match self.clients.state_of(interest, Instant::now()) {
            InterestState::Sleeping(demand) => Some(demand),
            InterestState::Trying | InterestState::Gone => None,
        };
        // Evaluated as each request is filled, so that none undoes a later registration.
        let mut items = interests.into_iter().filter_map(|interest| Some((interest.clone(), Some(demand(interest)?))));
        while let Some(request) = WakeupRequest::fill(purpose, &mut items) {
            let answer = if node == self.cluster.me() {
                let answer = self.answer(node, &request).await;
                tokio::task::yield_now().await;
                Some(answer)
            } else {
                self.cluster.ask(&[node], topic::WAKEUP, &request.encode()).next().await.map(|(_, answer)| answer)
            };
            let Some(answer) = answer else { return };
            for ((interest, _), is_ready) in request.items.iter().zip(answer) {
                if is_ready == 1 && demand(interest).is_some() {
                    ClusterStats::add(&self.cluster.stats().late_wakeups, 1);
                    self.clients.wake(interest);
                }
            }
        }
    }
}

/// The side of the leader, and the delivery of requests.
impl Wakeups<'_> {
    async fn keep_waking(self) {
        loop {
            let candidates = self.clients.next_candidates().await;
            let interests: Vec<_> =
                candidates.iter().map(|next| (&next.interest, next.demand.after, next.trying)).collect();
            let are_ready = self.are_ready(&interests).await;
            let mut by_node = BTreeMap::<NodeNumber, Vec<Item>>::new();
            let now = Instant::now();
            for (Candidate { node, interest, .. }, _) in candidates.into_iter().zip(are_ready).filter(|pair| pair.1) {
                if self.cluster.is_responsive(node) {
                    self.clients.with_registrations(|registrations| registrations.mark_woken(node, &interest, now));
                    ClusterStats::add(&self.cluster.stats().wakeups, 1);
                    by_node.entry(node).or_default().push((interest, None));
                } else {
                    self.clients.with_registrations(|registrations| {
                        registrations.remove(node, &interest);
                        registrations.mark_due(&interest.cell, DueReason::Written);
                    });
                }
            }
            by_node.into_iter().for_each(|(node, items)| self.notify(node, Purpose::Wake, items));
        }
    }

    /// Sends `items` to `node`, which may be this one, without waiting for an answer.
    fn notify(self, node: NodeNumber, purpose: Purpose, items: Vec<Item>) {
        let mut items = items.into_iter();
        while let Some(request) = WakeupRequest::fill(purpose, &mut items) {
            match node == self.cluster.me() {
                true => self.apply(node, &request),
                false => drop(self.cluster.ask(&[node], topic::WAKEUP, &request.encode())),
            }
        }
    }

    async fn answer(self, from: NodeNumber, request: &WakeupRequest) -> Vec<u8> {
        self.apply(from, request);
        if matches!(request.purpose, Purpose::Register | Purpose::Wake) {
            return Vec::new();
        }
        let interests = request.items.iter().map(|(interest, demand)| (interest, demand.unwrap_or_default().after, 0));
        let are_ready = self.are_ready(&interests.collect::<Vec<_>>()).await;
        are_ready.into_iter().map(u8::from).collect()
    }

    /// Applies the effects of a request. This never waits, so the requests of one node take effect in order.
    fn apply(self, from: NodeNumber, WakeupRequest { purpose, items }: &WakeupRequest) {
        let now = Instant::now();
        match purpose {
            Purpose::Check => {}
            Purpose::Wake => items.iter().for_each(|(interest, _)| self.clients.wake(interest)),
            Purpose::Register | Purpose::Renew => self.clients.with_registrations(|registrations| {
                for (interest, demand) in items {
                    match demand {
                        Some(demand) => registrations.insert(from, interest, *demand, now),
                        None => registrations.remove(from, interest),
                    }
                    // The answer to a renewal already says whether the key has something.
                    if *purpose == Purpose::Register {
                        registrations.mark_due(&interest.cell, DueReason::Registered);
                    }
                }
            }),
        }
    }
}
