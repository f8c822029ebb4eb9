//! Decides, for each partition, whether a replica that may have lost writes counts towards quorums.
//!
//! Such a replica is quarantined until it has been compared with the partition's other replicas, and answers nothing.
//! If that leaves no majority, the comparison could wait forever, because it needs leaders to release locks and to
//! repropose values. Quorum reads then go to all replicas, and the quarantined ones answer.
//!
//! Invariant: a quarantined replica answers only if every member in contact with it reads all replicas. *Breaks
//! otherwise:* a and c are restored and form a majority; an INCR on their stale value hides the newer one on b.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use annulus_base::types::{NodeNumber, PartitionId};
use annulus_model::quorum::{ConsistencyLevel, MemberSet, QuorumOp, QuorumRequirement};
use annulus_model::ring::PartitionPlacement;
use arc_swap::ArcSwap;

use crate::coordinator::cluster::{Cluster, ClusterView, NodeOrder};
use crate::planted::Bug;
use crate::replica::{Failure, RepairProgress};

/// What this node knows about lost data in the cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Quarantine {
    /// The members that may have lost writes, possibly including this node.
    pub suspects: BTreeMap<NodeNumber, RepairProgress>,
    /// The suspects that each other member takes into account.
    pub known_suspects: BTreeMap<NodeNumber, BTreeSet<NodeNumber>>,
    /// The members that have confirmed this node's data since its start. `None` once they are a majority.
    pub confirmed_by: Option<BTreeSet<NodeNumber>>,
    /// Whether this node is quarantined for any partition.
    pub has_own_partitions: bool,
}

impl Quarantine {
    /// Whether `node` is a quarantined replica of the partition.
    #[must_use]
    pub fn contains(&self, node: NodeNumber, placement: &PartitionPlacement) -> bool {
        self.suspects.get(&node).is_some_and(|progress| placement.includes(node) && !progress.covers(node, placement))
    }

    /// Whether `node` is quarantined for the partition, or counts towards its quorums before its repair has ended.
    #[must_use]
    pub fn may_have_gaps(&self, node: NodeNumber, placement: &PartitionPlacement) -> bool {
        let is_overridden = |progress: &RepairProgress| {
            !progress.intact.contains(&placement.id) && placement.nodes().any(|other| progress.skipped.contains(&other))
        };
        self.contains(node, placement) || self.suspects.get(&node).is_some_and(is_overridden)
    }

    /// Whether the replicas of the partition that are not quarantined are no majority.
    #[must_use]
    pub fn needs_all_replicas(&self, placement: &PartitionPlacement) -> bool {
        leaves_no_majority(placement, |node| self.contains(node, placement))
    }

    /// Whether `member` is known to read all replicas of the partition.
    fn reads_all_replicas(&self, member: NodeNumber, placement: &PartitionPlacement) -> bool {
        let Some(known) = self.known_suspects.get(&member) else { return false };
        leaves_no_majority(placement, |node| known.contains(&node) && self.contains(node, placement))
    }
}

fn leaves_no_majority(placement: &PartitionPlacement, is_excluded: impl Fn(NodeNumber) -> bool) -> bool {
    let mut lists = std::iter::once(&placement.replicas).chain(&placement.next);
    lists.any(|list| 2 * list.iter().filter(|replica| is_excluded(replica.node)).count() >= list.len())
}

/// The current [`Quarantine`], which all views of a cluster share.
#[derive(Default)]
pub(super) struct SharedQuarantine {
    has_suspects: AtomicBool,
    current: ArcSwap<Quarantine>,
}

impl SharedQuarantine {
    pub(super) fn store(&self, quarantine: Quarantine) {
        let has_suspects = !quarantine.suspects.is_empty();
        self.current.store(Arc::new(quarantine));
        self.has_suspects.store(has_suspects, Ordering::Release);
    }

    /// Returns `None` if no member is a suspect.
    #[inline]
    pub(super) fn if_active(&self) -> Option<Arc<Quarantine>> {
        self.has_suspects.load(Ordering::Acquire).then(|| self.current.load_full())
    }
}

impl ClusterView {
    /// Whether quarantined replicas could make up a quorum of `level`, so that it has to read all replicas.
    pub(super) fn reads_all_replicas(&self, level: ConsistencyLevel, partition: PartitionId) -> bool {
        if !level.has_query() {
            return false;
        }
        let Some(quarantine) = self.quarantine.if_active() else { return false };
        let placement = self.placement(partition);
        let dc = match level {
            ConsistencyLevel::LocalQuorum => Some(self.quorum_topology.local()),
            ConsistencyLevel::LocalQuorumOf(node) => self.quorum_topology.dc_of(node),
            _ => None,
        };
        let mut counted = placement.nodes().filter(|node| dc.is_none() || self.quorum_topology.dc_of(*node) == dc);
        quarantine.needs_all_replicas(placement) && counted.any(|node| quarantine.contains(node, placement))
    }

    /// The replicas in `requirement` that are neither pending nor may have lost data. Only their purge floors show that a version
    /// is stale: a salvage keeps the floor, and loses records below it.
    pub(super) fn complete_replicas(&self, requirement: &QuorumRequirement, partition: PartitionId) -> MemberSet {
        if Bug::AnswersIgnoreFloor.is_planted() {
            return MemberSet::EMPTY;
        }
        let placement = self.placement(partition);
        let quarantine = self.quarantine.if_active();
        let has_gaps = |node| quarantine.as_ref().is_some_and(|it| it.may_have_gaps(node, placement));
        requirement.set_of(placement.replicas.iter().map(|replica| replica.node).filter(|node| !has_gaps(*node)))
    }

    /// Returns which replicas a read or a lock at `level` needs.
    pub(super) fn read_requirement(&self, level: ConsistencyLevel, partition: PartitionId) -> Arc<QuorumRequirement> {
        let level = if self.reads_all_replicas(level, partition) { ConsistencyLevel::All } else { level };
        self.requirement(level, partition)
    }
}

impl Cluster {
    /// What this node knows about lost data in the cluster.
    #[must_use]
    pub fn quarantine(&self) -> Arc<Quarantine> {
        self.quarantine.current.load_full()
    }

    /// Whether enough members have confirmed that this node has not started from an unmarked copy of older data. If it
    /// is cut off from the majority, those in contact with it suffice, so that local levels keep working.
    #[must_use]
    pub fn is_confirmed(&self) -> bool {
        !self.may_be_quarantined()
            || self.quarantine().confirmed_by.is_none()
            || self.is_cut_off() && self.is_confirmed_by_contacts()
    }

    /// Whether a majority, or every member in contact with this node, has confirmed its data.
    #[must_use]
    pub fn is_confirmed_by_contacts(&self) -> bool {
        self.quarantine().confirmed_by.as_ref().is_none_or(|nodes| self.all_contacts(|node| nodes.contains(&node)))
    }

    fn all_contacts(&self, predicate: impl Fn(NodeNumber) -> bool) -> bool {
        let view = self.view();
        let mut others = view.topology.members().iter().map(|member| member.number).filter(|node| *node != self.me());
        others.all(|node| predicate(node) || !self.is_in_contact(node))
    }

    /// Whether this node is confirmed, and quarantined for no partition.
    #[inline]
    #[must_use]
    pub fn counts_in_quorum(&self) -> bool {
        !self.may_be_quarantined() || self.is_confirmed() && !self.quarantine().has_own_partitions
    }

    /// Whether the local replica counts towards the quorums of all `partitions`.
    #[inline]
    pub(crate) fn counts_for(&self, partitions: impl IntoIterator<Item = PartitionId>) -> bool {
        if !self.may_be_quarantined() {
            return true;
        }
        let view = self.view();
        let mut last = None;
        let mut distinct = partitions.into_iter().filter(|partition| last.replace(*partition) != Some(*partition));
        self.is_confirmed() && distinct.all(|partition| self.may_answer(view.placement(partition)))
    }

    #[cold]
    fn may_answer(&self, placement: &PartitionPlacement) -> bool {
        let quarantine = self.quarantine();
        !quarantine.contains(self.me(), placement)
            || quarantine.needs_all_replicas(placement)
                && self.all_contacts(|member| quarantine.reads_all_replicas(member, placement))
    }

    /// Whether this node may coordinate from its own replica. A quarantined one is the last resort for weak levels.
    #[inline]
    pub(super) fn may_use_own_replica(&self, placement: &PartitionPlacement) -> bool {
        let is_better = |node| self.is_reachable(node) && !self.quarantine().contains(node, placement);
        let is_last_resort = || !placement.replicas.iter().any(|replica| is_better(replica.node));
        !self.may_be_quarantined() || self.is_confirmed() && (self.may_answer(placement) || is_last_resort())
    }

    /// Fails if `level` depends on quarantined replicas that wait for an unreachable one.
    pub(super) fn check_quarantine(
        &self,
        view: &ClusterView,
        level: ConsistencyLevel,
        partition: PartitionId,
    ) -> Result<(), Failure> {
        if !level.has_query() {
            return Ok(());
        }
        let Some(quarantine) = self.quarantine.if_active() else { return Ok(()) };
        let placement = view.placement(partition);
        let (up, down): (NodeOrder, NodeOrder) = placement.nodes().partition(|node| self.is_reachable(*node));
        let (quarantined, intact): (NodeOrder, NodeOrder) =
            up.iter().copied().partition(|node| quarantine.contains(*node, placement));
        let is_met = |requirement: Arc<QuorumRequirement>, nodes: NodeOrder| {
            requirement.shortfall(QuorumOp::Read, requirement.set_of(nodes)).is_none()
        };
        let is_cause = !down.is_empty() && !quarantined.is_empty() && is_met(view.requirement(level, partition), up);
        if !is_cause || is_met(view.read_requirement(level, partition), intact) {
            return Ok(());
        }
        let [quarantined, down] = [quarantined, down]
            .map(|nodes| nodes.into_iter().map(|node| self.node_name(node)).collect::<Vec<_>>().join(", "));
        let text = format!(
            "the data on {quarantined} is quarantined until it has been compared with {down}; bring {down} back, or \
             accept the loss of acknowledged writes with RING UNQUARANTINE on {quarantined}"
        );
        Err(Failure::Unavailable(text.into()))
    }
}
