//! Tracks the syncs that repair a local loss of data: each partition that may have lost writes, with each other replica.
//!
//! All members get the partitions in the same order, so that the quarantine ends for one after another.
//!
//! After a salvage that has removed only known records, a member that is down is not waited for once replicas that are not
//! quarantined have supplied their range, in two cases: the records are below the purge floor, or the member has been
//! replaced. The replacement is then asked in its place, because it may have copied them before the damage.
//!
//! A sync may need a leader, to repropose a key or to release a lock. Without that member, the leader may need
//! this node for its majority. The node then makes a *first pass*, which needs no leader: it fetches what the survivors and the
//! replacement have. After that it counts again, because it has its lost records back, or every quorum has all survivors.
//!
//! Invariant: only syncs that began after the loss count, so the worker replaces this state and its jobs at each loss.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use annulus_base::types::{NodeNumber, PartitionId};
use annulus_model::ring::{PartitionPlacement, Topology};

use crate::ledger::{Cause, SuspectData};
use crate::repair::anti_entropy::AntiEntropyParts;
use crate::repair::anti_entropy::coverage::MissingKeys;
use crate::repair::anti_entropy::sync_job::SyncJob;
use crate::repair::{RepairTransport, is_replaced, is_shared};
use crate::replica::{Failure, LostRecords, Replica};

/// Repaired partitions are stored together, because each time takes two writes of the ledger.
const STORE_INTERVAL: Duration = Duration::from_secs(1);
/// The repair is stalled after this many failed syncs in a row, and this long without one that counts.
const STALL_FAILURES: u32 = 3;
const STALL_TIME: Duration = Duration::from_secs(15);

/// The repair of one loss.
pub(super) struct LossRepair {
    loss: SuspectData,
    me: NodeNumber,
    /// The partitions that were not intact at the beginning.
    lost: Vec<PartitionId>,
    /// Those that are not synced with each member yet, whether it is a replica of them or not.
    left: BTreeMap<NodeNumber, VecDeque<PartitionId>>,
    /// The members that have been reachable with nothing left to sync.
    compared: BTreeSet<NodeNumber>,
    /// The syncs, by member and partition, that have found the member quarantined.
    found_quarantined: BTreeSet<(NodeNumber, PartitionId)>,
    /// The partitions that were synced with any member, and are not stored as intact yet.
    synced: BTreeSet<PartitionId>,
    store_at: Duration,
    /// When the first sync ended, and how many have since.
    rate: Option<(Duration, u32)>,
    /// When the last sync counted, or the repair began, and how many have failed since.
    progressed_at: Duration,
    failures: u32,
    /// The members that the first pass does without.
    absent: BTreeSet<NodeNumber>,
    /// The syncs of the first pass that have ended, by member and partition.
    fetched: BTreeSet<(NodeNumber, PartitionId)>,
    /// What was lost, if that is known.
    records: Option<LostRecords>,
    /// What no complete replica has been able to read so far.
    missing: BTreeMap<PartitionId, MissingKeys>,
    /// The partitions whose lost records up to the purge floor a complete replica has supplied.
    restored_to_floor: BTreeSet<PartitionId>,
    has_warned_of_overlap: bool,
}

impl LossRepair {
    pub(super) fn new(replica: &Replica, me: NodeNumber, loss: SuspectData, now: Duration) -> LossRepair {
        let lost = replica.all_partitions().into_iter().filter(|partition| replica.has_lost(*partition)).collect();
        LossRepair {
            loss,
            me,
            lost,
            left: BTreeMap::new(),
            compared: BTreeSet::new(),
            found_quarantined: BTreeSet::new(),
            synced: BTreeSet::new(),
            store_at: Duration::ZERO,
            rate: None,
            progressed_at: now,
            failures: 0,
            absent: BTreeSet::new(),
            fetched: BTreeSet::new(),
            records: replica.lost_records(loss),
            missing: BTreeMap::new(),
            restored_to_floor: BTreeSet::new(),
            has_warned_of_overlap: false,
        }
    }

    /// Whether a partition has come to need all replicas. The repair then begins again, because it may have left one out.
    pub(super) fn is_outdated(&self, replica: &Replica) -> bool {
        self.records != replica.lost_records(self.loss)
    }

    /// Whether it syncs every partition.
    pub(super) fn covers_all(&self, topology: &Topology) -> bool {
        self.lost.len() == topology.partitions().len()
    }

    /// The partitions to sync with `node`, in order.
    pub(super) fn left_with<'a>(
        &'a self,
        node: NodeNumber,
        topology: &'a Topology,
    ) -> impl Iterator<Item = PartitionId> + 'a {
        let left = self.left.get(&node).into_iter().flatten().copied();
        left.filter(move |partition| {
            let placement = topology.partition(*partition);
            is_shared(placement, self.me, node) || self.records.is_some() && self.is_stand_in(node, placement, topology)
        })
    }

    /// Whether `node` is copying a partition of this node in which a replica has been replaced.
    fn is_stand_in(&self, node: NodeNumber, placement: &PartitionPlacement, topology: &Topology) -> bool {
        placement.is_pending(node)
            && placement.replicas.iter().any(|replica| replica.node == self.me)
            && placement.replicas.iter().any(|replica| is_replaced(topology, replica.node))
    }

    /// Records a finished sync, and returns whether it counts. A partial one does once complete replicas have covered its
    /// gaps. *Breaks otherwise:* no replica can read a key, and it silently becomes absent or old.
    pub(super) fn add_sync(
        &mut self,
        node: NodeNumber,
        job: &SyncJob,
        transport: &dyn RepairTransport,
        topology: &Topology,
        now: Duration,
    ) -> bool {
        let partition = job.partition;
        let placement = topology.partition(partition);
        let peer = job.peer();
        let mut lost = self.lost_keys();
        let missing = self.missing.entry(partition).or_insert_with(|| lost.clone());
        lost.remove_covered(peer);
        if !peer.is_quarantined && !placement.is_pending(node) {
            missing.remove_covered(peer);
            if lost.is_empty() && !peer.is_below_floor {
                self.restored_to_floor.insert(partition);
            }
        }
        let is_any_down = self.records.is_some() && placement.nodes().any(|other| transport.is_down(other));
        // A quarantined member is asked again if this node may have to do without another.
        let needs_cover = if peer.is_quarantined { is_any_down } else { peer.is_partial() };
        let is_uncovered = needs_cover && !missing.is_empty();
        // It may have passed a write on to a member that was asked earlier, and then lost it.
        let is_new_loss = peer.is_quarantined && self.found_quarantined.insert((node, partition));
        // The others may have been quarantined when they were asked.
        if is_new_loss || is_uncovered && peer.is_partial() {
            self.ask_all_again(partition);
        }
        if is_uncovered {
            self.count_failure();
            return false;
        }
        if !lost.is_empty()
            && !self.needs_one_replica(partition)
            && !std::mem::replace(&mut self.has_warned_of_overlap, true)
        {
            tracing::warn!(
                partition = partition.0,
                member = topology.member(node).map(|member| member.name.as_str()),
                "another replica is damaged where this node has lost data; a write that only these two had is lost"
            );
        }
        self.progressed_at = now;
        self.failures = 0;
        self.left.entry(node).and_modify(|left| left.retain(|other| *other != partition));
        self.synced.insert(partition);
        self.rate = Some(self.rate.map_or((now, 0), |(since, count)| (since, count + 1)));
        true
    }

    /// Records a sync in which a record was refused. If reproposals keep failing although no replica is absent, the partition
    /// needs them all from now on, and may then take every result. *Breaks otherwise:* no majority can read the key, and
    /// the salvage of the damaged replica waits for this repair.
    pub(super) fn add_refusal(&mut self, replica: &Replica, job: &SyncJob, topology: &Topology, now: Duration) {
        let partition = job.partition;
        self.count_failure();
        let is_stuck = job.has_refused_locally() && self.is_stalled(now) && replica.is_quarantined(partition);
        let is_any_absent = topology.partition(partition).nodes().any(|node| self.absent.contains(&node));
        if is_stuck && self.needs_one_replica(partition) && !is_any_absent {
            tracing::info!(
                partition = partition.0,
                "updates that this node has missed cannot be reproposed, so its repair needs all replicas"
            );
            replica.require_all_replicas(partition);
        }
    }

    fn ask_all_again(&mut self, partition: PartitionId) {
        for left in self.left.values_mut().filter(|left| !left.contains(&partition)) {
            left.push_back(partition);
        }
    }

    /// Whether the absent members leave the other replicas of a partition no majority without this node.
    fn needs_own_vote(&self, placement: &PartitionPlacement) -> bool {
        let others = || placement.replicas.iter().map(|replica| replica.node).filter(|node| *node != self.me);
        others().any(|node| self.absent.contains(&node) && is_shared(placement, self.me, node))
            && 2 * others().filter(|node| !self.absent.contains(node)).count() <= placement.replicas.len()
    }

    /// The partitions that the first pass has yet to fetch from `node`.
    pub(super) fn left_to_fetch<'a>(
        &'a self,
        replica: &'a Replica,
        node: NodeNumber,
        topology: &'a Topology,
    ) -> impl Iterator<Item = PartitionId> + 'a {
        let lost = if self.absent.is_empty() { &[] } else { &self.lost[..] };
        lost.iter().copied().filter(move |partition| {
            let placement = topology.partition(*partition);
            self.needs_own_vote(placement)
                && placement.includes(node)
                && !self.is_fetched(node, *partition, topology)
                && replica.is_quarantined(*partition)
        })
    }

    /// Whether the first pass may ask `node` now. The survivors come first. *Breaks otherwise:* the fence rejects a record of the
    /// replacement for an old sibling that this node has lost, and with it a write that only the replacement has.
    pub(super) fn may_fetch(&self, node: NodeNumber, partition: PartitionId, topology: &Topology) -> bool {
        let placement = topology.partition(partition);
        !placement.is_pending(node) || placement.replicas.iter().all(|it| self.is_fetched(it.node, partition, topology))
    }

    fn is_fetched(&self, node: NodeNumber, partition: PartitionId, topology: &Topology) -> bool {
        node == self.me || is_replaced(topology, node) || self.fetched.contains(&(node, partition))
    }

    /// Records a sync of the first pass, and returns whether it counts.
    pub(super) fn add_fetch(&mut self, node: NodeNumber, job: &SyncJob, topology: &Topology) -> bool {
        let partition = job.partition;
        let is_pending = topology.partition(partition).is_pending(node);
        // A reproposal would overwrite a write that only the replacement has.
        if is_pending && job.has_refused_locally() && !self.needs_one_replica(partition) {
            return false;
        }
        let mut lost = self.lost_keys();
        lost.remove_covered(job.peer());
        let has_supplied_all = !is_pending && !job.peer().is_quarantined && lost.is_empty();
        if has_supplied_all && !job.peer().is_below_floor {
            self.restored_to_floor.insert(partition);
        }
        let counts = is_pending || has_supplied_all;
        if counts {
            self.fetched.insert((node, partition));
        } else {
            self.count_failure();
        }
        counts
    }

    fn needs_one_replica(&self, partition: PartitionId) -> bool {
        self.records.as_ref().is_some_and(|records| records.needs_one_replica(partition))
    }

    fn lost_keys(&self) -> MissingKeys {
        self.records.as_ref().map(|it| MissingKeys::within(it.ranges.clone())).unwrap_or_default()
    }

    /// Lets this node count in the partitions of the absent `node`, if the first pass has ended for all of them. If the loss is
    /// unknown, an operator has to accept it, and the pass only saves what the replacement has.
    fn count_without(&self, replica: &Replica, node: NodeNumber, topology: &Topology) {
        let Some(records) = &self.records else { return };
        let placements = self.lost.iter().map(|partition| topology.partition(*partition));
        let mut shared = placements.filter(|it| is_shared(it, self.me, node) && replica.has_lost(it.id)).peekable();
        let is_ready = |placement: &PartitionPlacement| {
            let is_restored = records.needs_one_replica(placement.id) && self.restored_to_floor.contains(&placement.id);
            let is_fetched = |other| self.is_fetched(other, placement.id, topology);
            self.needs_own_vote(placement)
                && (is_restored || is_replaced(topology, node) && placement.nodes().all(is_fetched))
        };
        if shared.peek().is_some() && shared.all(is_ready) {
            replica.update_repair_progress(self.loss, |progress| {
                if progress.skipped.insert(node) {
                    tracing::info!(
                        member = topology.member(node).map(|member| member.name.as_str()),
                        "this node counts towards quorums before its repair ends, because an absent node leaves no other majority"
                    );
                }
            });
        }
    }

    fn count_failure(&mut self) {
        self.failures = self.failures.saturating_add(1);
    }

    fn is_stalled(&self, now: Duration) -> bool {
        self.failures >= STALL_FAILURES && now >= self.progressed_at + STALL_TIME
    }

    /// Whether `node`, which is down, can have no lost write that this node may still get and does not have.
    fn can_do_without(&self, node: NodeNumber, topology: &Topology) -> bool {
        let Some(records) = &self.records else { return false };
        let has_asked_stand_ins = |partition: PartitionId| {
            let placement = topology.partition(partition);
            let is_asked = |other: NodeNumber| self.left.get(&other).is_some_and(|left| !left.contains(&partition));
            placement.nodes().filter(|other| *other != self.me && placement.is_pending(*other)).all(is_asked)
        };
        let is_replaced = is_replaced(topology, node);
        self.left_with(node, topology).all(|partition| {
            let is_covered = self.missing.get(&partition).is_some_and(MissingKeys::is_empty);
            records.needs_one_replica(partition) && self.restored_to_floor.contains(&partition)
                || is_replaced && is_covered && has_asked_stand_ins(partition)
        })
    }

    /// Moves a partition whose sync has failed behind the others.
    pub(super) fn retry_last(&mut self, node: NodeNumber, partition: PartitionId) {
        self.count_failure();
        if let Some(left) = self.left.get_mut(&node) {
            left.retain(|other| *other != partition);
            left.push_back(partition);
        }
    }

    /// How long the remaining syncs will take at the rate so far. `None` while some of them cannot proceed.
    pub(super) fn time_left(
        &self,
        transport: &dyn RepairTransport,
        topology: &Topology,
        now: Duration,
    ) -> Option<Duration> {
        let is_awaited = |node: &NodeNumber| self.left_with(*node, topology).next().is_some();
        if self.is_stalled(now) || self.left.keys().any(|node| !transport.is_reachable(*node) && is_awaited(node)) {
            return None;
        }
        let (since, count) = self.rate?;
        let left: usize = self.left.keys().map(|node| self.left_with(*node, topology).count()).sum();
        Some(now.saturating_sub(since).checked_div(count)?.saturating_mul(left as u32))
    }

    /// Publishes the progress, and ends the quarantine of the partitions that are repaired. Blocks on disk.
    pub(super) fn track(
        &mut self,
        parts: &AntiEntropyParts,
        topology: &Topology,
        now: Duration,
    ) -> Result<(), Failure> {
        let AntiEntropyParts { replica, transport, .. } = parts;
        let me = self.me;
        self.left.retain(|node, _| topology.member(*node).is_some());
        self.update_absent(&**transport, topology);
        let mut is_complete = topology.members().len() > 1;
        for node in topology.members().iter().map(|member| member.number).filter(|node| *node != me) {
            self.left.entry(node).or_insert_with(|| self.lost.iter().copied().collect());
            if transport.is_down(node) && self.can_do_without(node, topology) {
                self.stop_waiting_for(node, topology);
            }
            if self.absent.contains(&node) {
                self.count_without(replica, node, topology);
            }
            let is_synced = self.left_with(node, topology).next().is_none();
            if is_synced && transport.is_reachable(node) && transport.has_gossip_from(node) {
                self.compared.insert(node);
            }
            // A member that has none of the partitions cannot supply anything.
            let has_both = |placement: &PartitionPlacement| placement.includes(node) && placement.includes(me);
            let has_any = || self.lost.iter().any(|partition| has_both(topology.partition(*partition)));
            is_complete &= is_synced && (self.compared.contains(&node) || !has_any());
        }
        replica.set_repair_stalled(self.is_stalled(now));
        let awaits_log = topology.stores_global_log(me) && replica.global_log_loss().is_some();
        if is_complete && !awaits_log {
            replica.mark_repaired(self.loss)?;
            tracing::info!("quarantine ended: anti-entropy has repaired this node from all other replicas");
        } else if now >= self.store_at && !self.synced.is_empty() {
            self.store_at = now + STORE_INTERVAL;
            let is_repaired = |partition: &PartitionId| self.is_repaired(topology.partition(*partition));
            let repaired: BTreeSet<PartitionId> = self.synced.iter().copied().filter(is_repaired).collect();
            if !repaired.is_empty() {
                replica.mark_intact(self.loss, &repaired)?;
                self.synced.retain(|partition| !repaired.contains(partition));
            }
        }
        Ok(())
    }

    fn update_absent(&mut self, transport: &dyn RepairTransport, topology: &Topology) {
        let is_below_floor = self.records.as_ref().is_some_and(|records| records.is_below_floor);
        let is_absent = |node: &NodeNumber| {
            self.loss.cause == Cause::Salvaged && is_replaced(topology, *node)
                || is_below_floor && *node != self.me && transport.is_down(*node)
        };
        self.absent = topology.members().iter().map(|member| member.number).filter(is_absent).collect();
    }

    fn stop_waiting_for(&mut self, node: NodeNumber, topology: &Topology) {
        let partitions: BTreeSet<PartitionId> = self.left_with(node, topology).collect();
        if partitions.is_empty() {
            return;
        }
        if partitions.iter().any(|partition| !self.needs_one_replica(*partition)) {
            tracing::warn!(
                partitions = partitions.len(),
                member = topology.member(node).map(|member| member.name.as_str()),
                "a replaced node is not waited for; a write that only it and the damaged blocks had is lost"
            );
        }
        self.left.entry(node).and_modify(|left| left.retain(|partition| !partitions.contains(partition)));
        self.compared.insert(node);
    }

    /// During a move, every write is on a majority of the old replicas too, so the pending ones need not be asked.
    fn is_repaired(&self, placement: &PartitionPlacement) -> bool {
        let is_synced = |node: NodeNumber| self.left.get(&node).is_some_and(|left| !left.contains(&placement.id));
        placement.replicas.iter().any(|replica| replica.node == self.me)
            && placement.replicas.iter().all(|replica| replica.node == self.me || is_synced(replica.node))
    }
}
