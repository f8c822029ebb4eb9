//! Rebalancing state: tracks the partitions that this node must sync because it is gaining or has lost them.
//!
//! ```text
//! incoming   synced with the old replicas until that suffices ([`Topology::is_filled`]); then reported as filled
//! outgoing   synced with the new replicas until a majority has everything; then the local data is dropped
//! ```
//!
//! [`crate::repair::anti_entropy::locality`] decides which member a partition is copied from first.
//!
//! Invariant: none of this state is persisted. After a restart the node syncs everything again, and only missing
//! records are transferred.
//!
//! Invariant: a partition is reported as filled only once its source's purge floor is in the ledger. *Breaks otherwise:*
//! after a crash the new replica is complete but has no fence, and accepts a stale copy of a purged value.

use std::collections::{BTreeMap, BTreeSet};

use annulus_base::types::{Epoch, NodeNumber, PartitionId};
use annulus_model::causality::Time;
use annulus_model::ring::{PartitionPlacement, Topology};
use smallvec::SmallVec;

use crate::repair::anti_entropy::coverage::MissingKeys;
use crate::repair::anti_entropy::locality;
use crate::repair::anti_entropy::sync_job::SyncJob;
use crate::repair::is_replaced;
use crate::replica::{Failure, Replica};

/// After this many syncs with refused records, a reproposal is not expected any more.
const MAX_REFUSALS: u32 = 3;

/// In how many syncs of a partition each side has refused records.
#[derive(Default)]
struct Refusals {
    local: u32,
    remote: u32,
}

/// This node's rebalancing progress, from which moves are completed.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RebalanceProgress {
    /// Incoming partitions that this node has fully copied, each with the epoch in which its move began.
    pub filled: BTreeSet<(Epoch, PartitionId)>,
    /// Number of incoming partitions not yet fully copied.
    pub unfilled: usize,
    /// Number of outgoing partitions that still have local data.
    pub to_hand_over: usize,
    /// Whether this node is a replica of no partition in the topology from which these figures are.
    pub owns_none: bool,
}

/// The partitions synced for rebalancing since the start, and those still due.
pub(super) struct Rebalancer {
    me: NodeNumber,
    /// The members synced with, by partition and the epoch in which its replica lists changed.
    synced: BTreeMap<(PartitionId, Epoch), BTreeSet<NodeNumber>>,
    /// The members synced with while they were quarantined or damaged. They must be synced again, unless the others suffice.
    synced_quarantined: BTreeMap<(PartitionId, Epoch), BTreeSet<NodeNumber>>,
    /// Those of them that were not quarantined, and the keys that none of these could read.
    synced_partly: BTreeMap<(PartitionId, Epoch), (BTreeSet<NodeNumber>, MissingKeys)>,
    refusals: BTreeMap<(PartitionId, NodeNumber), Refusals>,
    /// The purge floors of the sources that are not in the ledger yet.
    unstored_floors: BTreeMap<(PartitionId, Epoch), Time>,
    /// Moving partitions that this node must sync with their old replicas.
    incoming: BTreeSet<PartitionId>,
    /// For partitions that need it, the members of this data centre one of which must be copied from first.
    sources: BTreeMap<PartitionId, SmallVec<NodeNumber, 4>>,
    /// The partitions fully copied by those sources that are new replicas themselves.
    copied: BTreeMap<NodeNumber, BTreeSet<(Epoch, PartitionId)>>,
    /// The partitions due to be synced with each node, precomputed because it is consulted for every job.
    due: BTreeMap<NodeNumber, BTreeSet<PartitionId>>,
    /// Partitions that other members now own and that still have local data.
    outgoing: BTreeSet<PartitionId>,
    /// Those of which a sync has failed.
    failed_handovers: BTreeSet<PartitionId>,
    /// The partitions that this node owned in the last topology seen; `None` before the first.
    held: Option<BTreeSet<PartitionId>>,
    epoch: Epoch,
    absent: BTreeSet<NodeNumber>,
    progress: RebalanceProgress,
}

fn placements(topology: &Topology) -> impl Iterator<Item = (PartitionId, &PartitionPlacement)> {
    (0..topology.layout().partitions()).map(PartitionId).zip(topology.partitions())
}

fn is_listed(placement: &PartitionPlacement, node: NodeNumber) -> bool {
    placement.replicas.iter().any(|replica| replica.node == node)
}

impl Rebalancer {
    pub(super) fn new(me: NodeNumber) -> Self {
        Rebalancer {
            me,
            synced: BTreeMap::new(),
            synced_quarantined: BTreeMap::new(),
            synced_partly: BTreeMap::new(),
            refusals: BTreeMap::new(),
            unstored_floors: BTreeMap::new(),
            incoming: BTreeSet::new(),
            sources: BTreeMap::new(),
            copied: BTreeMap::new(),
            due: BTreeMap::new(),
            outgoing: BTreeSet::new(),
            failed_handovers: BTreeSet::new(),
            held: None,
            epoch: Epoch(0),
            absent: BTreeSet::new(),
            progress: RebalanceProgress::default(),
        }
    }

    /// Applies `topology`. `has_any` returns whether a partition has local data.
    pub(super) fn apply_topology(&mut self, topology: &Topology, mut has_any: impl FnMut(PartitionId) -> bool) {
        if self.epoch == topology.epoch() {
            return;
        }
        self.epoch = topology.epoch();
        let held: BTreeSet<PartitionId> = topology.partitions_of(self.me).collect();
        let lost = placements(topology).map(|(partition, _)| partition).filter(|partition| !held.contains(partition));
        let lost = lost.filter(|partition| self.held.as_ref().is_none_or(|before| before.contains(partition)));
        self.outgoing.retain(|partition| !held.contains(partition));
        self.outgoing.extend(lost.filter(|partition| has_any(*partition)));
        self.held = Some(held);
        for synced in [&mut self.synced, &mut self.synced_quarantined] {
            synced.retain(|(partition, changed), _| topology.partition(*partition).changed == *changed);
        }
        let is_current =
            |(partition, changed): &(PartitionId, Epoch)| topology.partition(*partition).changed == *changed;
        self.synced_partly.retain(|key, _| is_current(key));
        self.unstored_floors.retain(|key, _| is_current(key));
        self.failed_handovers.retain(|partition| self.outgoing.contains(partition));
        let incoming =
            placements(topology).filter(|(_, placement)| topology.nodes_to_catch_up(placement).contains(&self.me));
        self.incoming = incoming.map(|(partition, _)| partition).collect();
        self.refusals.retain(|(partition, _), _| self.incoming.contains(partition));
        self.update_all(topology);
    }

    /// Sets the `absent` members, which are not waited for; see [`Topology::is_caught_up`].
    pub(super) fn set_absent(&mut self, absent: BTreeSet<NodeNumber>, topology: &Topology) {
        if self.absent != absent {
            self.absent = absent;
            self.update_all(topology);
        }
    }

    /// Returns the new replicas whose copy progress must be polled, because this node copies from them.
    pub(super) fn awaited(&self) -> Vec<NodeNumber> {
        self.copied.keys().copied().collect()
    }

    /// Records that `node` has fully copied these moving partitions.
    pub(super) fn set_copied(&mut self, node: NodeNumber, copied: BTreeSet<(Epoch, PartitionId)>, topology: &Topology) {
        let before = self.copied.insert(node, copied.clone()).unwrap_or_default();
        let partitions = topology.layout().partitions();
        for (_, partition) in copied.difference(&before).filter(|(_, partition)| partition.0 < partitions) {
            self.update_due(*partition, topology);
        }
    }

    /// Whether an incoming partition may be synced with `node` now.
    fn may_sync_with(&self, partition: PartitionId, placement: &PartitionPlacement, node: NodeNumber) -> bool {
        let Some(sources) = self.sources.get(&partition) else { return is_listed(placement, node) };
        if sources.contains(&node) {
            let has = |copied: &BTreeSet<(Epoch, PartitionId)>| copied.contains(&(placement.changed, partition));
            return is_listed(placement, node) || self.copied.get(&node).is_some_and(has);
        }
        // A sync with a quarantined source counts here too, because it transferred the data it has.
        let with = [&self.synced, &self.synced_quarantined]
            .into_iter()
            .filter_map(|with| with.get(&(partition, placement.changed)));
        is_listed(placement, node) && with.flatten().any(|source| sources.contains(source))
    }

    /// The members from which an incoming partition may be copied before any sync.
    pub(super) fn first_sources<'a>(
        &'a self,
        placement: &'a PartitionPlacement,
    ) -> impl Iterator<Item = NodeNumber> + 'a {
        placement.nodes().filter(|node| *node != self.me && self.may_sync_with(placement.id, placement, *node))
    }

    /// Forgets all progress, because the copied data may have been lost.
    pub(super) fn reset(&mut self, topology: &Topology) {
        self.synced.clear();
        self.synced_quarantined.clear();
        self.synced_partly.clear();
        self.update_all(topology);
    }

    fn update_all(&mut self, topology: &Topology) {
        let is_multi_dc = topology.dcs().len() > 1;
        let pending =
            self.incoming.iter().filter(|partition| is_multi_dc && topology.partition(**partition).is_pending(self.me));
        let sources = pending.map(|partition| {
            (*partition, locality::local_sources(topology, topology.partition(*partition), self.me, &self.absent))
        });
        self.sources = sources.filter(|(_, nodes)| !nodes.is_empty()).collect();
        let newcomers = self.sources.iter().flat_map(|(partition, nodes)| nodes.iter().map(|node| (*partition, *node)));
        let newcomers = newcomers.filter(|(partition, node)| topology.partition(*partition).is_pending(*node));
        self.copied = newcomers.map(|(_, node)| (node, BTreeSet::new())).collect();
        self.progress.filled.clear();
        self.due.clear();
        for partition in self.incoming.union(&self.outgoing).copied().collect::<Vec<_>>() {
            self.update_filled(partition, topology);
        }
    }

    /// Checks whether a moving partition is now fully copied, and updates what is due.
    fn update_filled(&mut self, partition: PartitionId, topology: &Topology) {
        let placement = topology.partition(partition);
        let nobody = BTreeSet::new();
        let with = self.synced_with(partition, placement).unwrap_or(&nobody);
        let quarantined = self.synced_quarantined.get(&(partition, placement.changed)).unwrap_or(&nobody);
        if self.incoming.contains(&partition)
            && (topology.is_caught_up((placement, self.me), with, &(&self.absent | quarantined))
                || self.has_all_readable(placement, with, topology))
        {
            self.progress.filled.insert((placement.changed, partition));
        }
        self.update_due(partition, topology);
    }

    /// Whether this node has everything that any old replica can still supply, and a copy of every key. It has synced
    /// fully `with` some, and partly with the others that have not been replaced.
    fn has_all_readable(
        &self,
        placement: &PartitionPlacement,
        with: &BTreeSet<NodeNumber>,
        topology: &Topology,
    ) -> bool {
        let Some((damaged, missing)) = self.synced_partly.get(&(placement.id, placement.changed)) else { return false };
        let sources = with | damaged;
        let gone = BTreeSet::from_iter(
            self.absent.iter().copied().filter(|node| *node == self.me || is_replaced(topology, *node)),
        );
        (!with.is_empty() || missing.is_empty()) && topology.is_caught_up((placement, self.me), &sources, &gone)
    }

    /// Returns the partitions due to be synced with `node`. All members are asked in the same order, so a partition is
    /// completed while its records are still in memory, and its move can end while others are copied.
    pub(super) fn due_with(&self, node: NodeNumber) -> impl Iterator<Item = PartitionId> + '_ {
        self.due.get(&node).into_iter().flatten().copied()
    }

    /// Recomputes the members with which `partition` is due to be synced.
    fn update_due(&mut self, partition: PartitionId, topology: &Topology) {
        let placement = topology.partition(partition);
        let is_given = self.outgoing.contains(&partition) && !self.is_handed_over(partition, placement);
        let is_wanted = is_given || self.incoming.contains(&partition);
        for node in placement.nodes() {
            let key = (partition, placement.changed);
            let has = |synced: &BTreeMap<_, BTreeSet<_>>| synced.get(&key).is_some_and(|with| with.contains(&node));
            let is_enough = self.progress.filled.contains(&(placement.changed, partition));
            let is_done = has(&self.synced) || is_enough && has(&self.synced_quarantined);
            let is_due = is_wanted && !is_done && self.may_sync_with(partition, placement, node);
            let due = self.due.entry(node).or_default();
            if is_due {
                due.insert(partition)
            } else {
                due.remove(&partition)
            };
        }
    }

    /// Whether `partition` is outgoing, so that this node only sends.
    pub(super) fn is_outgoing(&self, partition: PartitionId) -> bool {
        self.outgoing.contains(&partition)
    }

    /// Whether an outgoing partition can be handed over without `node`, to older replicas that are available. A new replica
    /// has no floor LSN yet, and would read the whole partition.
    pub(super) fn can_spare(
        &self,
        placement: &PartitionPlacement,
        node: NodeNumber,
        is_available: impl Fn(NodeNumber) -> bool,
    ) -> bool {
        if !self.outgoing.contains(&placement.id) || self.failed_handovers.contains(&placement.id) {
            return false;
        }
        let older = placement.replicas.iter().filter(|replica| Some(replica.since) < placement.since(node));
        2 * older.filter(|replica| is_available(replica.node)).count() > placement.replicas.len()
    }

    /// Records that a sync of `partition` has not succeeded.
    pub(super) fn mark_failed(&mut self, partition: PartitionId) {
        self.failed_handovers.extend(self.outgoing.get(&partition));
    }

    /// Records a sync with `node` in which records were refused.
    pub(super) fn add_refusal(&mut self, job: &SyncJob, node: NodeNumber) {
        let refusals = self.refusals.entry((job.partition, node)).or_default();
        refusals.local = refusals.local.saturating_add(job.has_refused_locally().into());
        refusals.remote = refusals.remote.saturating_add(job.peer().has_refused.into());
    }

    /// Whether `node` keeps refusing records of this new replica. Such a sync then counts like one with a damaged member, so
    /// this node has to ask all the others. *Breaks otherwise:* only this node can still read an update, and the move never ends.
    pub(super) fn keeps_refusing(&self, partition: PartitionId, node: NodeNumber, topology: &Topology) -> bool {
        topology.partition(partition).is_pending(self.me)
            && self.refusals.get(&(partition, node)).is_some_and(|refusals| refusals.remote >= MAX_REFUSALS)
    }

    /// Forgets the syncs of a partition if this node keeps refusing records of `node`, which must then become the bootstrap
    /// source. Returns whether it did. *Breaks otherwise:* one survivor of a replacement cannot read a key, so no majority can
    /// repropose it, and that survivor's salvage waits for the move.
    pub(super) fn restart_if_refused(&mut self, partition: PartitionId, node: NodeNumber, topology: &Topology) -> bool {
        let placement = topology.partition(partition);
        let is_copying =
            placement.is_pending(self.me) && !self.progress.filled.contains(&(placement.changed, partition));
        let refusals = self.refusals.get_mut(&(partition, node));
        let Some(refusals) = refusals.filter(|refusals| is_copying && refusals.local >= MAX_REFUSALS) else {
            return false;
        };
        refusals.local = 0;
        let key = (partition, placement.changed);
        self.synced.remove(&key);
        self.synced_quarantined.remove(&key);
        self.synced_partly.remove(&key);
        self.update_due(partition, topology);
        true
    }

    /// The floor that earlier jobs of a move have found, unless it is stored by now.
    pub(super) fn unstored_floor(&self, partition: PartitionId, changed: Epoch) -> Time {
        self.unstored_floors.get(&(partition, changed)).copied().unwrap_or(Time::ZERO)
    }

    /// Keeps the floor of a job that has succeeded.
    pub(super) fn keep_floor(&mut self, job: &SyncJob) {
        if let Some(floor) = job.floor_to_store() {
            let known = self.unstored_floors.entry((job.partition, job.changed)).or_default();
            *known = floor.max(*known);
        }
    }

    /// Writes the floors of the copied partitions to the ledger, if there are new ones. Blocks on disk.
    pub(super) fn store_floors(&mut self, replica: &Replica) -> Result<(), Failure> {
        let floors: Vec<_> = self.unstored_floors.iter().map(|((partition, _), floor)| (*partition, *floor)).collect();
        replica.gc().adopt_floors(&floors)?;
        self.unstored_floors.clear();
        Ok(())
    }

    /// Records that `partition`, whose replica lists changed in epoch `changed`, is in sync with `node`.
    pub(super) fn mark_synced(
        &mut self,
        partition: PartitionId,
        changed: Epoch,
        node: NodeNumber,
        topology: &Topology,
    ) {
        self.synced.entry((partition, changed)).or_default().insert(node);
        self.update_filled(partition, topology);
    }

    /// Records a sync of `partition` with a `node` that is quarantined and may be missing data.
    pub(super) fn mark_synced_quarantined(
        &mut self,
        partition: PartitionId,
        changed: Epoch,
        node: NodeNumber,
        topology: &Topology,
    ) {
        self.synced_quarantined.entry((partition, changed)).or_default().insert(node);
        self.update_filled(partition, topology);
    }

    /// Records a sync with a `node` that has lost nothing, but cannot read some ranges or has refused records.
    pub(super) fn mark_synced_partly(&mut self, job: &SyncJob, node: NodeNumber, topology: &Topology) {
        let key = (job.partition, job.changed);
        let (damaged, missing) = self.synced_partly.entry(key).or_default();
        damaged.insert(node);
        missing.remove_covered(job.peer());
        self.mark_synced_quarantined(job.partition, job.changed, node, topology);
    }

    fn synced_with(&self, partition: PartitionId, placement: &PartitionPlacement) -> Option<&BTreeSet<NodeNumber>> {
        self.synced.get(&(partition, placement.changed))
    }

    fn is_handed_over(&self, partition: PartitionId, placement: &PartitionPlacement) -> bool {
        let with = self.synced_with(partition, placement);
        2 * with.map_or(0, |with| with.iter().filter(|node| is_listed(placement, **node)).count())
            > placement.replicas.len()
    }

    /// Returns the outgoing partitions that a majority of their replicas has received.
    pub(super) fn handed_over(&self, topology: &Topology) -> Vec<PartitionId> {
        self.outgoing
            .iter()
            .copied()
            .filter(|partition| self.is_handed_over(*partition, topology.partition(*partition)))
            .collect()
    }

    /// Records that the local data of these partitions was dropped.
    pub(super) fn mark_dropped(&mut self, partitions: &[PartitionId]) {
        self.outgoing.retain(|partition| !partitions.contains(partition));
    }

    /// Returns the current progress.
    pub(super) fn progress(&self) -> RebalanceProgress {
        let mut filled = self.progress.filled.clone();
        for (partition, changed) in self.unstored_floors.keys() {
            filled.remove(&(*changed, *partition));
        }
        let unfilled = self.incoming.len() - filled.len();
        let to_hand_over = self.outgoing.len();
        RebalanceProgress {
            filled,
            unfilled,
            to_hand_over,
            owns_none: self.held.as_ref().is_some_and(BTreeSet::is_empty),
        }
    }
}

#[cfg(test)]
mod tests {
    use annulus_base::types::{NodeNumber, PartitionId};
    use annulus_model::ring::{Candidate, MoveId, Topology, TopologyChange};

    use super::Rebalancer;

    fn with(topology: &Topology, change: &TopologyChange) -> Topology {
        topology.apply(change).expect("it is allowed")
    }

    /// Nodes 4 to 6 join nodes 1 to 3 in a second data centre.
    #[test]
    fn new_data_centre_copies_a_partition_remotely_once() {
        let mut topology = Topology::uniform(3, 3);
        for member in &Topology::uniform(6, 3).members()[3..] {
            let candidate = Candidate { dc: "far".into(), ..member.to_candidate() };
            topology = with(&topology, &TopologyChange::Present(candidate));
        }
        let topology = with(&topology, &TopologyChange::Placed);
        let (partition, placement) = super::placements(&topology).next().expect("there are some");
        let changed = placement.changed;
        let new = placement.target().iter().map(|replica| replica.node).filter(|node| node.0 > 3);
        let [first, second, third] = new.collect::<Vec<_>>()[..] else { panic!("{placement:?}") };
        let filler = |node| {
            let mut filler = Rebalancer::new(node);
            filler.apply_topology(&topology, |_| false);
            filler
        };
        let sources = |filler: &Rebalancer| -> Vec<u16> {
            (1..=6).filter(|node| filler.due_with(NodeNumber(*node)).any(|due| due == partition)).collect()
        };
        assert_eq!(sources(&filler(first)), [1, 2, 3]);
        let mut other = filler(second);
        assert_eq!((sources(&other), other.awaited().contains(&first)), (vec![], true));
        other.set_copied(first, [(placement.changed, partition)].into(), &topology);
        assert_eq!(sources(&other), [first.0]);
        other.mark_synced(partition, changed, first, &topology);
        assert_eq!(sources(&other), [1, 2, 3], "it may still lack what was acknowledged meanwhile");
        for node in [1, 2, 3].map(NodeNumber) {
            assert!(!other.progress().filled.contains(&(placement.changed, partition)));
            other.mark_synced(partition, changed, node, &topology);
        }
        assert!(other.progress().filled.contains(&(placement.changed, partition)));
        // The earlier new replicas are down, so the next one copies remotely.
        let mut last = filler(third);
        last.set_absent([first, second].into(), &topology);
        assert_eq!(sources(&last), [1, 2, 3]);
    }

    #[test]
    fn quarantined_source_is_retried_unless_others_suffice() {
        let newcomer = Topology::uniform(4, 3).members()[3].to_candidate();
        let topology =
            with(&with(&Topology::uniform(3, 3), &TopologyChange::Present(newcomer)), &TopologyChange::Placed);
        let (partition, placement) =
            super::placements(&topology).find(|(_, partition)| partition.is_moving()).expect("there are some");
        let changed = placement.changed;
        let [one, two, three] = [1, 2, 3].map(NodeNumber);
        let mut new = Rebalancer::new(NodeNumber(4));
        new.apply_topology(&topology, |_| false);
        let is_due = |new: &Rebalancer, node| new.due_with(node).any(|due| due == partition);
        new.mark_synced_quarantined(partition, changed, one, &topology);
        new.mark_synced(partition, changed, two, &topology);
        new.set_absent([three].into(), &topology);
        assert!(new.progress().filled.is_empty() && is_due(&new, one) && !is_due(&new, two));
        new.mark_synced(partition, changed, one, &topology);
        assert_eq!(new.progress().filled.len(), 1);
        new.reset(&topology);
        assert!(new.progress().filled.is_empty() && is_due(&new, two));
        new.mark_synced_quarantined(partition, changed, one, &topology);
        [two, three].into_iter().for_each(|node| new.mark_synced(partition, changed, node, &topology));
        assert!(new.progress().filled.len() == 1 && !is_due(&new, one));
    }

    #[test]
    fn partition_fills_from_old_replicas_and_hands_over() {
        let three = Topology::uniform(3, 3);
        let newcomer = Topology::uniform(4, 3).members()[3].to_candidate();
        let topology = with(&with(&three, &TopologyChange::Present(newcomer)), &TopologyChange::Placed);
        let moving = |topology: &Topology| -> Vec<PartitionId> {
            super::placements(topology)
                .filter(|(_, partition)| partition.is_moving())
                .map(|(partition, _)| partition)
                .collect()
        };
        let to_come = moving(&topology);
        let all = [1, 2, 3].map(NodeNumber);
        let mut new = Rebalancer::new(NodeNumber(4));
        new.apply_topology(&topology, |_| false);
        for node in all {
            assert!(new.due_with(node).eq(to_come.iter().copied()), "from each of them");
            assert_eq!((new.progress().filled.len(), new.progress().unfilled), (0, to_come.len()));
            to_come.iter().for_each(|partition| {
                new.mark_synced(*partition, topology.partition(*partition).changed, node, &topology)
            });
            assert_eq!(new.due_with(node).count(), 0);
        }
        let progress = new.progress();
        assert_eq!((progress.filled.len(), progress.unfilled, progress.to_hand_over), (to_come.len(), 0, 0));
        // The leaving replica has nothing to do until the move completes.
        let leaving = |partition: &&PartitionId| topology.partition(**partition).is_leaving(NodeNumber(1));
        let gone: Vec<PartitionId> = to_come.iter().filter(leaving).copied().collect();
        let mut old = Rebalancer::new(NodeNumber(1));
        old.apply_topology(&topology, |_| true);
        assert!(!gone.is_empty() && all.iter().all(|node| old.due_with(*node).count() == 0));
        let moves = to_come
            .iter()
            .map(|partition| MoveId { partition: *partition, started: topology.partition(*partition).changed })
            .collect();
        let moved = with(&topology, &TopologyChange::Moved(moves));
        old.apply_topology(&moved, |partition| partition != gone[0]);
        assert_eq!(old.progress().to_hand_over, gone.len() - 1, "of one arc nothing lies there");
        assert!(old.due_with(NodeNumber(4)).eq(gone[1..].iter().copied()) && old.is_outgoing(gone[1]));
        let can_spare =
            |old: &Rebalancer, node, away| old.can_spare(moved.partition(gone[1]), NodeNumber(node), |it| it.0 != away);
        assert_eq!([(4, 0), (2, 0), (4, 3)].map(|(node, away)| can_spare(&old, node, away)), [true, false, false]);
        old.mark_failed(gone[1]);
        assert!(!can_spare(&old, 4, 0));
        for node in [2, 4].map(NodeNumber) {
            assert!(old.handed_over(&moved).is_empty());
            gone.iter()
                .for_each(|partition| old.mark_synced(*partition, moved.partition(*partition).changed, node, &moved));
        }
        assert_eq!(old.handed_over(&moved), gone[1..]);
        assert_eq!(old.due_with(NodeNumber(3)).count(), 0, "a majority is enough");
        old.mark_dropped(&gone);
        assert_eq!(old.progress().to_hand_over, 0);
        // After a restart it checks all partitions that others own.
        let mut again = Rebalancer::new(NodeNumber(1));
        again.apply_topology(&moved, |partition| partition == gone[2]);
        assert_eq!(again.progress().to_hand_over, 1);
    }
}
