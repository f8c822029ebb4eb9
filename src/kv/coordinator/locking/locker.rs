//! The locking phase of a batch: asks the replicas for the locks of its keys until each is locked or has failed.
//!
//! Invariant: only answers to one message are counted together, within one request timeout and one topology. *Breaks
//! otherwise:* b answers, is restored from a backup and syncs with a; only then is a locked, and b counts without a lock.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::sync::OnceLock;
use std::sync::atomic::Ordering;
use std::time::Duration;

use annulus_base::types::{NodeNumber, PartitionId};
use annulus_model::causality::{Ballot, Time};
use annulus_model::quorum::{ConsistencyLevel, QuorumOp, QuorumRequirement};
use foldhash::fast::RandomState;
use smallvec::SmallVec;
use tokio::time::Instant;

use crate::coordinator::cluster::ClusterStats;
use crate::coordinator::large_copy::pause_after_keys;
use crate::coordinator::leader::owned_key;
use crate::coordinator::locking::batch::{Refusal, TurnRequest};
use crate::coordinator::locking::delivery::Nodes;
use crate::coordinator::locking::executor::{Answer, AskedKey, ExecutorTask, LockRound};
use crate::coordinator::locking::lagging::LaggingKey;
use crate::coordinator::locking::message::{Grants, KeyResponse, LockResponse, ReadLimits};
use crate::coordinator::locking::own_copy::count_without_stale_copy;
use crate::coordinator::locking::quorum::{NotLocked, Vote, count_votes, full_holders};
use crate::coordinator::locking::time::BatchTime;
use crate::coordinator::replicated::add_majority_hint;
use crate::coordinator::{Cluster, ClusterView};
use crate::replica::{DatabaseSet, Failure, GLOBAL_LOG, LockedKey, MAX_TXN_BYTES, ReadCoverage, Sequence};
use crate::thresholds::Threshold;
use crate::wire::Blob;

/// The pause in milliseconds before each further request for keys that are not locked yet.
const PAUSES_MS: [u64; 7] = [0, 1, 2, 4, 8, 16, 32];
/// Requests after which a large collection counts as lagging. Until then its deltas may just be in flight.
const LAGGING_AFTER: usize = 3;
/// After [`LAGGING_AFTER`] requests, a shared batch asks again only for this part of the request timeout. Its other transactions, and those
/// in the queue, would time out too.
const SHARED_TIME_DIVISOR: u32 = 4;
/// How often the replicas that have not answered are checked for signs of life.
pub(super) const CHECK_INTERVAL: Duration = Duration::from_millis(20);

/// Whether the grants of a key should carry a long string.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum StringNeed {
    /// No. It is fetched if an operation needs it.
    OnDemand,
    /// Yes, if the message has room.
    Likely,
    Certain,
}

/// A key that is not locked yet.
struct WantedKey {
    cell: Blob,
    partition: PartitionId,
    strings: StringNeed,
    may_defer: bool,
    votes: KeyVotes,
    /// The replicas that have answered that they cannot lead its partition now.
    declined: Nodes,
    result: Result<LockedKey, NotLocked>,
}

/// The votes on a key in one round.
#[derive(Default)]
struct KeyVotes {
    /// Each as the position of an answer in the round, and of the key in that answer.
    positions: SmallVec<(u32, u32), 3>,
    /// Whether further votes are of no use. One may still replace a lock holder whose disk is full.
    is_decided: bool,
    has_deferral: bool,
}

impl WantedKey {
    /// The replicas whose records `locked` may lack.
    fn unread(&self, view: &ClusterView, votes: &[Vote<'_>], locked: &LockedKey) -> Nodes {
        let agrees = |vote: &Vote<'_>| vote.grant().is_some_and(|grant| grant.promised == Some(locked.ballot));
        let is_read = |node| votes.iter().any(|vote| vote.node == node && agrees(vote));
        view.placement(self.partition).nodes().filter(|node| !is_read(*node)).collect()
    }

    /// `share` is the room for its string in an answer.
    fn limits(&self, share: usize) -> ReadLimits {
        let max_string_bytes = match self.strings {
            StringNeed::OnDemand => Threshold::GrantedStringBytes.get() as u32,
            StringNeed::Likely => share.max(Threshold::GrantedStringBytes.get()) as u32,
            StringNeed::Certain => u32::MAX,
        };
        ReadLimits { max_string_bytes, may_defer: self.may_defer }
    }
}

/// What a batch has locked or failed to lock.
#[derive(Default)]
pub(super) struct BatchKeys {
    /// Whether it takes any transaction, and not one that runs alone.
    pub(super) is_shared: bool,
    /// All that are wanted, locked or refused.
    keys: HashSet<Blob, RandomState>,
    refusals: HashMap<Blob, Refusal, RandomState>,
    wanted: Vec<WantedKey>,
    wanted_databases: DatabaseSet,
    pub(super) databases: DatabaseSet,
    database_refusal: Option<Refusal>,
    /// The nodes that have granted the wanted databases.
    database_grants: Vec<NodeNumber>,
    /// The nodes that were asked for locks.
    pub(super) asked: BTreeSet<NodeNumber>,
    /// The keys whose copies cannot keep up with the writers.
    outpaced: BTreeSet<Blob>,
    /// The time up to which some replica may reject their records.
    pub(super) closed_until: Time,
    pub(super) time: BatchTime,
    pub(super) coverage: ReadCoverage,
    required: RequiredNodes,
    /// Whether a replica has answered that its grants do not count.
    has_quarantined_replica: bool,
}

/// The nodes whose grants a round waits for even if it has a majority.
#[derive(Default)]
struct RequiredNodes {
    nodes: BTreeSet<NodeNumber>,
    /// Whether they have held up a lock that a majority had granted.
    have_delayed: bool,
}

impl BatchKeys {
    /// The number of keys so far.
    pub(super) fn len(&self) -> usize {
        self.keys.len()
    }

    /// Adds what `request` needs to the next round.
    pub(super) fn want(&mut self, request: &TurnRequest) {
        if request.reads_all_replicas && self.coverage == ReadCoverage::Majority {
            debug_assert!(self.keys.is_empty() && self.databases.is_empty(), "it has a batch of its own");
            self.coverage = ReadCoverage::All;
        }
        if self.keys.is_empty() {
            self.keys.reserve(request.cells.len());
            self.wanted.reserve(request.cells.len());
        }
        for (partition, cell) in &request.cells {
            if self.keys.insert(cell.clone()) {
                let result = Err(NotLocked::NoQuorum(None));
                let votes = KeyVotes::default();
                let declined = Nodes::new();
                let strings = if request.whole_cells.contains(cell) { StringNeed::Certain } else { request.strings };
                let cell = cell.clone();
                let partition = *partition;
                let may_defer = request.may_defer;
                self.wanted.push(WantedKey { cell, partition, strings, may_defer, votes, declined, result });
            }
        }
        if !self.databases.includes(request.databases) && self.database_refusal.is_none() {
            self.wanted_databases = self.wanted_databases.union(request.databases);
        }
    }

    /// Whether the last round has locked everything that `request` needs.
    pub(super) fn has_all(&self, request: &TurnRequest) -> bool {
        self.databases.includes(request.databases)
            && request.cells.iter().all(|(_, cell)| self.keys.contains(cell) && !self.refusals.contains_key(cell))
    }

    /// Why `request` cannot run in this batch.
    pub(super) fn refusal(&self, request: &TurnRequest) -> Option<Refusal> {
        let mut refusals = request.cells.iter().filter_map(|(_, cell)| self.refusals.get(cell).cloned());
        let refusal = refusals.next().map(|first| match first {
            Refusal::Lagging(mut keys) => {
                keys.extend(refusals.flat_map(|it| if let Refusal::Lagging(more) = it { more } else { Vec::new() }));
                Refusal::Lagging(keys)
            }
            first => first,
        });
        let waits = request.waits_for_copies && request.cells.iter().any(|(_, cell)| self.outpaced.contains(cell));
        let database_refusal = || {
            if self.databases.includes(request.databases) { None } else { self.database_refusal.clone() }
        };
        refusal.or_else(database_refusal).or(waits.then_some(Refusal::Later))
    }

    fn is_decided(&self) -> bool {
        self.wanted_databases.is_empty() && self.wanted.iter().all(|key| key.votes.is_decided)
    }

    /// Whether this round has locked some keys, and a replica has left others to the next because of their size.
    fn is_partly_read(&self) -> bool {
        self.wanted.iter().any(|key| key.result.is_err() && !key.may_defer && key.votes.has_deferral)
            && self.wanted.iter().any(|key| key.result.is_ok())
    }

    /// Refuses the wanted keys and databases, and the keys in `rest`.
    fn refuse_all(&mut self, rest: impl Iterator<Item = WantedKey>, refusal: &Refusal) {
        let refused = std::mem::take(&mut self.wanted).into_iter().chain(rest);
        self.refusals.extend(refused.map(|key| (key.cell, refusal.clone())));
        if !std::mem::take(&mut self.wanted_databases).is_empty() {
            self.database_refusal = Some(Refusal::Later);
        }
    }

    /// Whether an undecided round waits for `node`. Asking the others again, as during a takeover, beats waiting for a slow disk.
    fn awaits(&self, cluster: &Cluster, node: NodeNumber) -> bool {
        let is_needed = node == cluster.me() || self.has_quarantined_replica || self.required.nodes.contains(&node);
        // A large answer delays pings, and asking again would only queue another behind it.
        let is_sending = || cluster.members().pace_if_reachable(node).is_some_and(|pace| pace.is_transferring());
        (cluster.is_responsive(node) || is_sending()) && (is_needed || !cluster.has_slow_disk(node))
    }

    /// Fails what too few replicas are reachable for.
    fn fail_unavailable(&mut self, cluster: &Cluster, view: &ClusterView) {
        let are_all_up = view.topology.members().iter().all(|member| cluster.is_reachable(member.number));
        let check = |partition| match are_all_up {
            true => cluster.check_quarantine(view, ConsistencyLevel::Quorum, partition),
            false => check_reachable(cluster, view, ConsistencyLevel::Quorum, partition),
        };
        let refusal = |failure| Refusal::Failed(add_majority_hint(failure));
        self.wanted.retain(|key| {
            let Err(failure) = check(key.partition) else { return true };
            self.refusals.insert(key.cell.clone(), refusal(failure));
            false
        });
        if !self.wanted_databases.is_empty()
            && let Err(failure) = (0..view.topology.layout().partitions()).map(PartitionId).try_for_each(check)
        {
            (self.wanted_databases, self.database_refusal) = (DatabaseSet::default(), Some(refusal(failure)));
        }
    }

    /// What to ask the replicas for.
    fn requests(&self, cluster: &Cluster, view: &ClusterView) -> LockRound {
        let mut nodes = BTreeSet::new();
        if !self.wanted_databases.is_empty() {
            nodes.extend(view.topology.members().iter().map(|member| member.number));
        }
        let coordinates_all = cluster.coordinates_all(view);
        // Whether this node coordinates is all that can differ between partitions with the same list.
        let mut candidates = BTreeMap::new();
        let share = Threshold::GrantBytes.get() / self.wanted.len().max(1);
        let ask = |key @ WantedKey { cell, partition, declined, result, .. }: &WantedKey| {
            let placement = view.placement(*partition);
            let replicas: Nodes = placement.nodes().collect();
            let list = (replicas.clone(), placement.replicas.len(), coordinates_all || cluster.coordinates(placement));
            let ranked = candidates.entry(list).or_insert_with(|| {
                nodes.extend(&replicas);
                cluster.leader_candidates(placement)
            });
            let leader = ranked.iter().copied().find(|node| !declined.contains(node));
            let greatest = if let Err(NotLocked::NoQuorum(greatest)) = result { *greatest } else { None };
            let promise = greatest.filter(|ballot: &Ballot| ballot.epoch() == placement.changed);
            AskedKey { cell: cell.clone(), replicas, leader, promise, limits: key.limits(share) }
        };
        let keys = self.wanted.iter().map(ask).collect();
        LockRound { nodes, keys, databases: self.wanted_databases, condition: None }
    }

    /// Counts the last of the `answers` to the requests that were made under `view`.
    fn count(&mut self, task: &ExecutorTask, view: &ClusterView, answers: &[(NodeNumber, Grants<'_>)]) {
        let Some(&(node, ref grants)) = answers.last() else { return };
        self.closed_until = self.closed_until.max(Time(grants.closed_until));
        let mut votes = Vec::new();
        let asked = self.wanted.iter_mut().filter(|key| view.placement(key.partition).includes(node));
        for (key, (response, index)) in asked.zip(grants.keys.iter().zip(0..)).filter(|(key, _)| !key.votes.is_decided)
        {
            if let KeyResponse::Granted(grant) = response {
                key.declined.extend((!grant.may_lead).then_some(node));
                self.outpaced.extend(grant.is_copy_outpaced.then(|| key.cell.clone()));
            }
            key.declined.extend(matches!(response, KeyResponse::Failed(_)).then_some(node));
            key.votes.has_deferral |= matches!(response, KeyResponse::Deferred);
            key.votes.positions.push((answers.len() as u32 - 1, index));
            votes.clear();
            votes.extend(key.votes.positions.iter().map(|&(answer, index)| {
                let (node, grants) = &answers[answer as usize];
                Vote { node: *node, response: grants.keys[index as usize], disk_full: grants.disk_full }
            }));
            let requirement = view.read_requirement(ConsistencyLevel::Quorum, key.partition);
            drop_dispensable_failures(&task.cluster, &requirement, &mut votes);
            let complete = view.complete_replicas(&requirement, key.partition);
            let is_current = |locked: &LockedKey| locked.ballot.epoch() == view.placement(key.partition).changed;
            let count = |votes: &[Vote<'_>]| count_votes(&requirement, complete, task.cluster.me(), votes);
            key.result = match count_without_stale_copy(task.txns.replica.actor(), &mut votes, count) {
                Ok(locked) if !is_current(&locked) => Err(NotLocked::NoQuorum(None)),
                Ok(locked) if self.coverage == ReadCoverage::All => {
                    let unread = key.unread(view, &votes, &locked);
                    if accept_without(&unread, &mut self.required, &mut self.coverage) {
                        Ok(locked)
                    } else {
                        Err(NotLocked::NoQuorum(votes.iter().filter_map(|vote| vote.grant()?.promised).max()))
                    }
                }
                result => result,
            };
            let has_full_holder = |locked: &LockedKey| full_holders(&votes, &locked.holders).next().is_some();
            key.votes.is_decided = key.result.as_ref().is_ok_and(|it| it.disk_full.is_some() || !has_full_holder(it));
        }
        if let Some(newest) = grants.databases {
            task.txns.replica.clock().observe(Time(newest), task.cluster.options().max_skew);
            self.database_grants.push(node);
            let is_granted = |partition| {
                let requirement = view.read_requirement(ConsistencyLevel::Quorum, PartitionId(partition));
                requirement.shortfall(QuorumOp::Write, requirement.set_of(self.database_grants.clone())).is_none()
            };
            let members = view.topology.members().iter().map(|member| member.number);
            let unread: Nodes = members.filter(|node| !self.database_grants.contains(node)).collect();
            if !self.wanted_databases.is_empty()
                && (0..view.topology.layout().partitions()).all(is_granted)
                && accept_without(&unread, &mut self.required, &mut self.coverage)
            {
                self.databases = self.databases.union(std::mem::take(&mut self.wanted_databases));
            }
        }
    }

    /// Ends the round with this number. Moves its keys to `locked`, or keeps them if they are worth asking for again.
    fn end_round(&mut self, is_global: bool, round: usize, is_last: bool, locked: &mut Vec<(Blob, LockedKey)>) {
        locked.reserve(self.wanted.len());
        self.database_grants.clear();
        if is_last && !std::mem::take(&mut self.wanted_databases).is_empty() {
            self.database_refusal = Some(Refusal::Later);
        }
        for key in std::mem::take(&mut self.wanted) {
            let refusal = match key.result {
                Ok(result) => {
                    locked.push((key.cell, result));
                    continue;
                }
                Err(NotLocked::Conflict) if !is_global => Refusal::Conflict,
                Err(NotLocked::Deferred) if key.may_defer => Refusal::Deferred,
                Err(NotLocked::TooLarge) => Refusal::TooLarge,
                // Until then, the other replicas may yet lock it under another leader.
                Err(NotLocked::Failed(failure)) if round >= LAGGING_AFTER || is_last => Refusal::Failed(failure),
                Err(NotLocked::Lagging) if round >= LAGGING_AFTER || is_last => {
                    Refusal::Lagging(owned_key(&key.cell.0).map(LaggingKey::new).into_iter().collect())
                }
                Err(_) if is_last => Refusal::Later,
                Err(_) => {
                    // A replica that is slow to answer would otherwise send the string once for each round.
                    let strings = if key.strings == StringNeed::Certain { key.strings } else { StringNeed::OnDemand };
                    self.wanted.push(WantedKey { strings, votes: KeyVotes::default(), ..key });
                    continue;
                }
            };
            self.refusals.insert(key.cell, refusal);
        }
    }
}

/// Removes the votes of other replicas that have failed, if the rest can lock the key. That may take a change of leader.
fn drop_dispensable_failures(cluster: &Cluster, requirement: &QuorumRequirement, votes: &mut Vec<Vote<'_>>) {
    let has_failed = |vote: &Vote<'_>| matches!(vote.response, KeyResponse::Failed(_));
    let failed: Nodes = votes.iter().filter(|vote| has_failed(vote)).map(|vote| vote.node).collect();
    if failed.is_empty() || failed.contains(&cluster.me()) {
        return;
    }
    let rest = requirement.nodes().iter().copied().filter(|node| !failed.contains(node) && cluster.can_stand_in(*node));
    if requirement.shortfall(QuorumOp::Write, requirement.set_of(rest)).is_none() {
        votes.retain(|vote| !has_failed(vote));
    }
}

/// Whether a majority's lock counts without the grants of the `unread` nodes. If so, `coverage` records that they are missing.
fn accept_without(unread: &[NodeNumber], required: &mut RequiredNodes, coverage: &mut ReadCoverage) -> bool {
    if *coverage == ReadCoverage::All && !unread.is_empty() {
        if unread.iter().any(|node| required.nodes.contains(node)) {
            required.have_delayed = true;
            return false;
        }
        *coverage = ReadCoverage::Incomplete;
    }
    true
}

/// Fails unless enough replicas of a partition are reachable for a level.
pub(super) fn check_reachable(
    cluster: &Cluster,
    view: &ClusterView,
    level: ConsistencyLevel,
    partition: PartitionId,
) -> Result<(), Failure> {
    cluster.check_quarantine(view, level, partition)?;
    let requirement = view.read_requirement(level, partition);
    let up = requirement.set_of(requirement.nodes().iter().copied().filter(|node| cluster.is_reachable(*node)));
    let Some(short) = requirement.shortfall(QuorumOp::Write, up) else { return Ok(()) };
    ClusterStats::add(&cluster.stats().unavailable, 1);
    Err(Failure::Unavailable(short.describe(&view.quorum_topology).into()))
}

impl ExecutorTask {
    /// Locks the wanted keys and databases, and returns the keys that are newly locked.
    pub(super) async fn lock(&mut self, batch: Sequence, keys: &mut BatchKeys) -> Vec<(Blob, LockedKey)> {
        pause_after_keys(keys.wanted.len()).await;
        let count = keys.wanted.len();
        let mut rest = keys.wanted.split_off(count.min(Threshold::LockedKeysPerMessage.get())).into_iter();
        let mut locked = Vec::new();
        loop {
            self.lock_wanted(batch, keys, &mut locked).await;
            if keys.wanted.is_empty() && rest.as_slice().is_empty() {
                return locked;
            }
            let is_too_large = locked.iter().map(|(_, key)| key.record.len()).sum::<usize>() > MAX_TXN_BYTES;
            if is_too_large || locked.len() + keys.wanted.len() + rest.len() < count {
                let refusal = if is_too_large { Refusal::TooLarge } else { Refusal::Later };
                keys.refuse_all(rest, &refusal);
                return locked;
            }
            // The batch makes progress, so no transaction times out.
            self.executor.is_running_turns.store(true, Ordering::Relaxed);
            let room = Threshold::LockedKeysPerMessage.get() - keys.wanted.len();
            keys.wanted.extend(rest.by_ref().take(room));
            pause_after_keys(count).await;
        }
    }

    /// Locks at most [`Threshold::LockedKeysPerMessage`] keys within one request timeout, and appends them to `locked`. Keys stay
    /// wanted only if others were locked before the replicas had read too much.
    async fn lock_wanted(&mut self, batch: Sequence, keys: &mut BatchKeys, locked: &mut Vec<(Blob, LockedKey)>) {
        // A restored replica waits only for the highest request timeout before it syncs.
        let limit = self.cluster.options().timeout;
        let begun = Instant::now();
        let deadline = begun + limit;
        // The other half is left for a round that does without a slow node.
        let required_until = deadline - limit / 2;
        // A round that lacks a majority too, as behind another log's locks, is no reason to do without a node.
        let mut delayed_rounds = 0;
        for round in 1.. {
            let view = self.cluster.view();
            if !keys.is_decided() {
                keys.fail_unavailable(&self.cluster, &view);
            }
            if keys.is_decided() {
                break;
            }
            let requests = keys.requests(&self.cluster, &view);
            keys.asked.extend(&requests.nodes);
            keys.required = RequiredNodes::default();
            if keys.coverage == ReadCoverage::All && delayed_rounds < PAUSES_MS.len() && Instant::now() < required_until
            {
                keys.required.nodes.extend(requests.nodes.iter().filter(|node| self.cluster.is_responsive(**node)));
            }
            let round_end = if keys.required.nodes.is_empty() { deadline } else { required_until };
            let (message, silent) = self.send(&view, Some(batch.number), requests);
            self.await_grants(keys, &view, message, silent, round_end).await;
            drop(view);
            let is_leader = self.is_leading();
            delayed_rounds += usize::from(keys.required.have_delayed);
            let pause = PAUSES_MS.get(round - 1);
            let pause = if keys.required.have_delayed { pause.or(PAUSES_MS.last()) } else { pause };
            let time = if keys.is_shared && round >= LAGGING_AFTER { limit / SHARED_TIME_DIVISOR } else { limit };
            let pause = if is_leader && begun.elapsed() < time { pause } else { None };
            let is_global = self.executor.log == GLOBAL_LOG;
            if is_leader && keys.is_partly_read() {
                return keys.end_round(is_global, round, false, locked);
            }
            keys.end_round(is_global, round, pause.is_none(), locked);
            let until = Instant::now() + Duration::from_millis(pause.copied().unwrap_or_default());
            while !keys.is_decided() && Instant::now() < until {
                self.next_event(until).await;
            }
        }
    }

    /// Counts the answers of the `silent` nodes to `message` until the round is decided, none is worth waiting for, or `end`.
    async fn await_grants(
        &mut self,
        keys: &mut BatchKeys,
        view: &ClusterView,
        message: u64,
        mut silent: BTreeSet<NodeNumber>,
        end: Instant,
    ) {
        // The answers are slices of these.
        let responses: BTreeMap<_, OnceLock<LockResponse>> =
            silent.iter().map(|node| (*node, OnceLock::new())).collect();
        let mut answers = Vec::new();
        while !keys.is_decided() && silent.iter().any(|node| keys.awaits(&self.cluster, *node)) {
            self.note_catch_ups(silent.iter().copied().filter(|node| keys.awaits(&self.cluster, *node)));
            let answer = self.next_event(end.min(Instant::now() + CHECK_INTERVAL)).await;
            if Instant::now() >= end {
                break;
            }
            let Some(Answer { node, response, .. }) = answer.filter(|it| it.message == message) else { continue };
            let Some(response) = silent.remove(&node).then_some(response).flatten() else { continue };
            keys.has_quarantined_replica |= !response.counts;
            if let Some(grants) = responses[&node].get_or_init(|| response).counted_grants() {
                answers.push((node, grants));
                keys.count(self, view, &answers);
            } else {
                keys.wanted.iter_mut().for_each(|key| key.declined.push(node));
            }
        }
    }
}
