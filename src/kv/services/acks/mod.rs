//! Finds out how many replicas have a connection's writes, for `WAIT` and `WAITAOF`.
//!
//! A connection remembers only which keys it has written (`writes.rs`). The replicas of those keys are asked for their
//! causal contexts (`serve.rs`). Once enough have answered that one of them must have the write, the join of their
//! contexts is the *reference*, and a replica whose contexts cover it has the write. Nothing depends on who coordinated
//! the write or how it travelled.
//!
//! Invariant: a reference is kept while the replicas are asked again. *Breaks otherwise:* on a key that is written all
//! the time, the slowest replica never covers the newest reference.

mod serve;
mod writes;

pub use writes::{Acks, ClientWrites};

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use annulus_base::types::{NodeNumber, PartitionId};
use annulus_model::causality::Time;
use annulus_model::ring::PartitionPlacement;
use tokio::time::sleep;

use crate::coordinator::{Cluster, ClusterView, Coordinator, ReplicaIo, Transactions};
use crate::replica::{ContextKey, Replica};
use crate::services::acks::serve::{ACKS, AcksRequest, AcksResponse, MAX_RANGES};
use crate::services::acks::writes::WriteGroup;

/// How much earlier than its command a write's timestamp can be, apart from clock skew.
const TIME_MARGIN: Duration = Duration::from_secs(10);
/// The pause before the replicas are asked again doubles from the first of these to the second.
const MIN_PAUSE: Duration = Duration::from_millis(1);
const MAX_PAUSE: Duration = Duration::from_millis(200);
/// A check starts again after this many rounds. Its reference may have been flushed, or include a write that is lost.
const MAX_ROUNDS: u32 = 16;

/// Both sides of the protocol on one node.
#[derive(Clone, Copy)]
pub struct AckCounter<'a> {
    io: &'a ReplicaIo,
    replica: &'a Arc<Replica>,
    cluster: &'a Cluster,
    txns: &'a Transactions,
}

impl<'a> AckCounter<'a> {
    /// Returns `None` on a standalone node.
    #[must_use]
    pub fn new(coordinator: &'a Coordinator) -> Option<Self> {
        let cluster = coordinator.cluster()?;
        let txns = coordinator.transactions()?;
        Some(AckCounter { io: coordinator.io(), replica: coordinator.replica(), cluster, txns })
    }

    /// The least number of replicas that any partition has.
    #[must_use]
    pub fn replica_count(self) -> usize {
        self.cluster.view().topology.partitions().iter().map(|placement| placement.replicas.len()).min().unwrap_or(1)
    }

    /// The least number of responsive replicas that any partition has.
    #[must_use]
    pub fn live_replica_count(self) -> usize {
        let view = self.cluster.view();
        let peers = self.cluster.responsive_peers();
        let is_live = |node: &NodeNumber| *node == self.cluster.me() || peers.contains(node);
        let count = |placement| replicas_of(placement).filter(is_live).count();
        view.topology.partitions().iter().map(count).min().unwrap_or(1)
    }

    /// Waits until the sealed `writes` are on as many replicas as `goal` says, or on all. What it has learned stays in
    /// `writes` if it is cancelled.
    pub async fn wait(self, writes: &mut ClientWrites, goal: Acks) {
        let mut check = None;
        let mut rounds = 0;
        loop {
            let all = Acks::complete(self.replica_count());
            let goal = goal.min(all);
            // The weakest group decides the reply at a timeout, so it goes first.
            let short = writes.groups.iter().enumerate().filter(|(_, group)| !group.acks.reach(goal));
            let weakness = |acks: Acks| (acks.min(goal).synced, acks.stored);
            let Some((index, _)) = short.min_by_key(|(_, group)| weakness(group.acks)) else {
                if writes.acks(all).is_some() || Acks::complete(self.live_replica_count()).reach(goal) {
                    return;
                }
                // For a connection that has never written, a replica counts if it is alive.
                sleep(MAX_PAUSE).await;
                continue;
            };
            if check.is_none() {
                writes.groups[index].merge_ranges();
            }
            let group = &writes.groups[index];
            let running = check.get_or_insert_with(|| Check::new(self, group, goal));
            let acks = self.ask_replicas(running, group, goal).await.max(group.acks);
            if acks.min(goal) == group.acks.min(goal) {
                sleep(MAX_PAUSE.min(MIN_PAUSE * (1 << rounds.min(8)))).await;
                rounds += 1;
                check.take_if(|_| rounds % MAX_ROUNDS == 0);
                continue;
            }
            let checked = WriteGroup { acks, ..writes.split_off(index, running.end) };
            if !acks.reach(all) {
                writes.insert(checked);
            }
            (check, rounds) = (None, 0);
        }
    }

    /// Asks the responsive replicas once, and returns the counts that they prove. It returns as soon as those are closer
    /// to `goal`, so that a timeout loses nothing while a slow replica is awaited.
    async fn ask_replicas(self, check: &mut Check, group: &WriteGroup, goal: Acks) -> Acks {
        let view = self.cluster.view();
        let me = self.cluster.me();
        let mut peers = self.cluster.responsive_peers();
        peers.retain(|node| check.partitions(self.replica).any(|it| view.placement(it).includes(*node)));
        let is_live = |node: &NodeNumber| *node == me || peers.contains(node);
        let live =
            check.partitions(self.replica).map(|it| replicas_of(view.placement(it)).filter(is_live).count()).min();
        if group.acks.reach(goal.min(Acks::complete(live.unwrap_or(0)))) {
            // Only a replica that is away could add anything.
            return group.acks;
        }
        let mut calls = ACKS.ask(self.cluster, &peers, &check.request);
        let mut answers = vec![(me, self.answer(check.request.clone()).await)];
        loop {
            let acks = check.count(&Round { replica: self.replica, view: &view, me, answers: &answers }, group);
            if !group.acks.reach(acks.min(goal)) {
                return acks;
            }
            let Some(answer) = calls.next().await else { return acks };
            answers.push(answer);
        }
    }
}

fn replicas_of(placement: &PartitionPlacement) -> impl Iterator<Item = NodeNumber> {
    placement.replicas.iter().map(|replica| replica.node)
}

/// The check of the first ranges of a group.
struct Check {
    request: AcksRequest,
    /// It covers the group's positions below this one.
    end: u64,
    /// The context entries that a replica needs, with their times.
    reference: Option<BTreeMap<ContextKey, u64>>,
}

/// The answers to one request so far.
struct Round<'a> {
    replica: &'a Replica,
    view: &'a ClusterView,
    me: NodeNumber,
    answers: &'a [(NodeNumber, AcksResponse)],
}

impl Round<'_> {
    /// The replicas of `partition` that have answered for it, each with its purge floor.
    fn responders(&self, partition: PartitionId) -> impl Iterator<Item = (NodeNumber, &AcksResponse, u64)> {
        replicas_of(self.view.placement(partition)).filter_map(move |node| {
            let (_, answer) = self.answers.iter().find(|(from, _)| *from == node)?;
            let index = answer.page.partitions.binary_search_by_key(&partition.0, |(partition, _)| *partition).ok()?;
            Some((node, answer, answer.page.partitions[index].1))
        })
    }

    /// Whether each of the group's writes in `partition` must be on one of the responders.
    fn includes_writes(&self, partition: PartitionId, group: &WriteGroup) -> bool {
        let placement = self.view.placement(partition);
        let replicas = placement.replicas.len();
        let responders = self.responders(partition).count();
        // With a majority, a write that has timed out is found too if it has taken effect.
        let holders = group.acks.stored.max(group.guaranteed.min(replicas / 2 + 1));
        if responders > 0 && responders + holders > replicas {
            return true;
        }
        // A replica stores what it runs, and a majority stores the result of a transaction.
        let has_answered = |node| self.responders(partition).any(|(from, ..)| from == node);
        let mut executors = group.executors.iter().filter(|node| placement.includes(**node));
        2 * responders > replicas && has_answered(self.me) && executors.all(|node| has_answered(*node))
    }
}

impl Check {
    fn new(counter: AckCounter<'_>, group: &WriteGroup, goal: Acks) -> Check {
        let AckCounter { replica, cluster, .. } = counter;
        let by_partition = |range: &Range<u64>| {
            let end = range.end;
            let next = |start: &u64| Some(replica.partition_end(*start));
            let starts = std::iter::successors(Some(range.start), next).take_while(move |start| *start < end);
            starts.map(move |start| start..end.min(replica.partition_end(start)))
        };
        let ranges: Vec<_> = group.ranges.iter().flat_map(by_partition).take(MAX_RANGES).collect();
        let margin_ms = (TIME_MARGIN + cluster.options().max_skew).as_millis() as u64;
        // If all replicas have the writes, only an fsync is left to ask for.
        let is_stored = group.acks.stored >= counter.replica_count();
        let since = if is_stored { Time::LIMIT } else { Time::from_ms(group.since_ms.saturating_sub(margin_ms)) };
        let end = ranges.last().map_or(u64::MAX, |range| range.end);
        Check { request: AcksRequest { ranges, since: since.0, wants_sync: goal.synced > 0 }, end, reference: None }
    }

    fn partitions(&self, replica: &Replica) -> impl Iterator<Item = PartitionId> {
        let ranges = self.request.ranges.iter().take_while(|range| range.start < self.end);
        ranges.map(|range| replica.partition_at(range.start))
    }

    /// Returns the counts that the answers prove for all positions below `end`, which a short page lowers.
    fn count(&mut self, round: &Round<'_>, group: &WriteGroup) -> Acks {
        self.end = round.answers.iter().map(|(_, answer)| answer.page.end).fold(self.end, u64::min);
        let includes_writes = |partition| round.includes_writes(partition, group);
        if self.reference.is_none() && self.partitions(round.replica).all(includes_writes) {
            let mut joined = BTreeMap::new();
            for (key, time) in round.answers.iter().flat_map(|(_, answer)| &answer.page.entries) {
                joined.entry(*key).and_modify(|latest: &mut u64| *latest = (*latest).max(*time)).or_insert(*time);
            }
            self.reference = Some(joined);
        }
        let Some(reference) = &self.reference else { return Acks::default() };
        let mut needed = reference.iter().take_while(|(key, _)| key.position < self.end).peekable();
        let counts = self.partitions(round.replica).map(|partition| {
            let is_in_partition =
                |(key, _): &(&ContextKey, &u64)| round.replica.partition_at(key.position) <= partition;
            let needed: Vec<_> = std::iter::from_fn(|| needed.next_if(is_in_partition)).collect();
            let mut acks = Acks::default();
            for (node, answer, floor) in round.responders(partition) {
                let entries = &answer.page.entries;
                let time_of = |key| entries.binary_search_by_key(key, |entry| entry.0).map_or(0, |at| entries[at].1);
                // All replicas had the writes up to a purge floor, and may have dropped their entries since.
                if needed.iter().all(|(key, time)| **time <= floor.max(time_of(*key))) {
                    let is_local =
                        node == round.me || !replicas_of(round.view.placement(partition)).any(|it| it == round.me);
                    acks.stored += 1;
                    acks.synced += usize::from(answer.is_synced);
                    acks.is_synced_here |= answer.is_synced && is_local;
                }
            }
            acks
        });
        counts.reduce(Acks::min).unwrap_or_default()
    }
}
