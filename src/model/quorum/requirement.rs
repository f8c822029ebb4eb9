//! Quorum requirements: how many members of which preference list must respond for a consistency level, and which to
//! ask.

use annulus_base::types::NodeNumber;
use smallvec::SmallVec;

use crate::quorum::{
    ConsistencyLevel, MemberSet, NodeNames, QuorumList, QuorumOp, QuorumStage, QuorumTimeout, QuorumUnavailable,
    QuotaScope,
};

/// A data centre, by its index in the topology.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct DcIndex(pub u8);

/// A member of a preference list, with its data centre.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ListMember {
    /// The node.
    pub node: NodeNumber,
    /// Its data centre.
    pub dc: DcIndex,
}

/// The preference lists of one partition, as seen from one node.
#[derive(Clone, Copy, Debug)]
pub struct PreferenceLists<'a> {
    /// The current list; during a move, the old one.
    pub current: &'a [ListMember],
    /// The new list during a move.
    pub next: Option<&'a [ListMember]>,
    /// The coordinator's data centre.
    pub local: DcIndex,
    /// The data centre of the node that the client is connected to. Local levels refer to it if it has replicas.
    pub client_dc: DcIndex,
}

impl PreferenceLists<'_> {
    /// The data centre that local levels count in `list`. Returns `None` if that data centre is losing the partition: a
    /// write must then reach the replicas that later reads will ask, from any data centre.
    fn local_dc(&self, list: QuorumList) -> Option<DcIndex> {
        let has = |list_members: &[ListMember]| list_members.iter().any(|member| member.dc == self.client_dc);
        let had = has(self.current);
        match self.next.filter(|_| list == QuorumList::New) {
            Some(next) if has(next) => Some(self.client_dc),
            Some(_) if had => None,
            _ => Some(if had { self.client_dc } else { self.local }),
        }
    }
}

/// Whether a quorum has been reached.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum QuorumStatus {
    /// Not yet, but it is still possible.
    Pending,
    /// It has been reached.
    Met,
    /// It can no longer be reached.
    OutOfReach,
}

/// A required number of responses from a set of members.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Quota {
    scope: QuotaScope,
    members: MemberSet,
    need: usize,
}

/// The quotas that a consistency level requires of one partition's members, in one epoch.
///
/// Members are identified by index: first those of the current list in order, then those that are only in the new list.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct QuorumRequirement {
    nodes: SmallVec<NodeNumber, 4>,
    quotas: SmallVec<Quota, 2>,
}

fn majority(count: usize) -> usize {
    count / 2 + 1
}

impl QuorumRequirement {
    /// The requirement of `level` for the members of `lists`.
    ///
    /// # Panics
    /// If the lists contain more than `MAX_MEMBERS` members.
    #[must_use]
    pub fn new(level: ConsistencyLevel, lists: PreferenceLists<'_>) -> Self {
        let mut requirement = QuorumRequirement { nodes: SmallVec::new(), quotas: SmallVec::new() };
        let now = if lists.next.is_some() { QuorumList::Old } else { QuorumList::Only };
        requirement.add(level, (now, lists.current), lists.local_dc(now));
        if let Some(next) = lists.next {
            requirement.add(level, (QuorumList::New, next), lists.local_dc(QuorumList::New));
        }
        requirement
    }

    /// The requirement of the query round before a write at `level`; `None` if the level has no query round.
    ///
    /// A majority suffices even for `ALL`, because it intersects every majority that acknowledged a write.
    #[must_use]
    pub(crate) fn for_query(level: ConsistencyLevel, lists: PreferenceLists<'_>) -> Option<Self> {
        let asked = if level == ConsistencyLevel::All { ConsistencyLevel::Quorum } else { level };
        level.has_query().then(|| QuorumRequirement::new(asked, lists))
    }

    fn add(
        &mut self,
        level: ConsistencyLevel,
        (list, list_members): (QuorumList, &[ListMember]),
        local_dc: Option<DcIndex>,
    ) {
        let mut all = MemberSet::EMPTY;
        let mut dcs: SmallVec<(DcIndex, MemberSet), 4> = SmallVec::new();
        for member in list_members {
            let index = self.index_or_insert(member.node);
            all.insert(index);
            match dcs.iter_mut().find(|(dc, _)| *dc == member.dc) {
                Some((_, members)) => members.insert(index),
                None => dcs.push((member.dc, MemberSet::single(index))),
            }
        }
        let here = dcs.iter().find(|(dc, _)| Some(*dc) == local_dc).map_or(MemberSet::EMPTY, |(_, members)| *members);
        let everywhere = QuotaScope { list, dc: None };
        let inside = |dc| QuotaScope { list, dc: Some(dc) };
        let mut quota = |scope, members, need| self.quotas.push(Quota { scope, members, need });
        match level {
            ConsistencyLevel::One => quota(everywhere, all, 1),
            ConsistencyLevel::Two => quota(everywhere, all, 2),
            ConsistencyLevel::Three => quota(everywhere, all, 3),
            ConsistencyLevel::Number(number) => quota(everywhere, all, usize::from(number)),
            ConsistencyLevel::LocalOne | ConsistencyLevel::LocalOneOf(_) => match local_dc {
                Some(local_dc) => quota(inside(local_dc), here, 1),
                None => quota(everywhere, all, 1),
            },
            ConsistencyLevel::Quorum => quota(everywhere, all, majority(all.count())),
            ConsistencyLevel::LocalQuorum | ConsistencyLevel::LocalQuorumOf(_) if local_dc.is_some() => {
                quota(QuotaScope { list, dc: local_dc }, here, majority(here.count()));
            }
            ConsistencyLevel::EachQuorum | ConsistencyLevel::LocalQuorum | ConsistencyLevel::LocalQuorumOf(_)
                if dcs.is_empty() =>
            {
                quota(everywhere, all, 1);
            }
            ConsistencyLevel::EachQuorum | ConsistencyLevel::LocalQuorum | ConsistencyLevel::LocalQuorumOf(_) => {
                dcs.iter().for_each(|(dc, members)| quota(inside(*dc), *members, majority(members.count())));
            }
            ConsistencyLevel::All => quota(everywhere, all, all.count().max(1)),
        }
    }

    fn index_or_insert(&mut self, node: NodeNumber) -> usize {
        self.index_of(node).unwrap_or_else(|| {
            self.nodes.push(node);
            self.nodes.len() - 1
        })
    }

    /// A lower bound on the number of responses that meet the requirement.
    #[must_use]
    pub fn min_responses(&self) -> usize {
        // The quotas of one list cover distinct members, but the two lists may share members.
        let of = |list: QuorumList| {
            let quotas = self.quotas.iter().filter(|quota| quota.scope.list == list);
            quotas.map(|quota| quota.need).sum()
        };
        [QuorumList::Only, QuorumList::Old, QuorumList::New].map(of).into_iter().max().unwrap_or(0)
    }

    /// The members of both lists.
    #[must_use]
    pub fn nodes(&self) -> &[NodeNumber] {
        &self.nodes
    }

    /// All members, as a set.
    #[must_use]
    pub fn all_members(&self) -> MemberSet {
        MemberSet::first(self.nodes.len())
    }

    /// The index of a member.
    #[must_use]
    pub(crate) fn index_of(&self, node: NodeNumber) -> Option<usize> {
        self.nodes.iter().position(|member| *member == node)
    }

    /// The nodes of a set, in the order of the lists.
    pub fn nodes_of(&self, set: MemberSet) -> impl Iterator<Item = NodeNumber> + '_ {
        set.iter().filter_map(|index| self.nodes.get(index).copied())
    }

    /// The set of those `nodes` that are members.
    #[must_use]
    pub fn set_of(&self, nodes: impl IntoIterator<Item = NodeNumber>) -> MemberSet {
        let mut set = MemberSet::EMPTY;
        nodes.into_iter().filter_map(|node| self.index_of(node)).for_each(|index| set.insert(index));
        set
    }

    /// The status of the quorum if `yes` have responded and `no` never will.
    #[must_use]
    pub(crate) fn status(&self, yes: MemberSet, no: MemberSet) -> QuorumStatus {
        let short = |set: MemberSet| self.quotas.iter().any(|quota| quota.missing(set) > 0);
        if !short(yes) {
            QuorumStatus::Met
        } else if short(self.all_members().without(no).union(yes)) {
            QuorumStatus::OutOfReach
        } else {
            QuorumStatus::Pending
        }
    }

    /// Chooses members to ask in addition to `asked`: in `order`, nearest first, each one that helps an unmet quota. If
    /// `order` has too few, the result does not meet the requirement.
    #[must_use]
    pub fn choose(&self, asked: MemberSet, order: &[NodeNumber]) -> MemberSet {
        let mut set = asked;
        for index in order.iter().filter_map(|node| self.index_of(*node)) {
            let helps = |quota: &Quota| quota.members.contains(index) && quota.missing(set) > 0;
            if !set.contains(index) && self.quotas.iter().any(helps) {
                set.insert(index);
            }
        }
        set.without(asked)
    }

    /// Chooses a replacement for a silent member: the nearest in `order` that is not in `out` and helps a quota that
    /// `have` does not meet.
    #[must_use]
    pub(crate) fn substitute(&self, (have, out): (MemberSet, MemberSet), order: &[NodeNumber]) -> Option<NodeNumber> {
        let is_fresh = |node: &NodeNumber| self.index_of(*node).is_some_and(|index| !out.contains(index));
        let fresh: SmallVec<NodeNumber, 4> = order.iter().copied().filter(is_fresh).collect();
        let useful = self.choose(have, &fresh);
        fresh.into_iter().find(|node| self.index_of(*node).is_some_and(|index| useful.contains(index)))
    }

    /// Describes the requirement, for example `2 of 3 replicas`.
    #[must_use]
    pub fn describe(&self, names: &dyn NodeNames) -> String {
        let each = |quota: &Quota| {
            format!("{} of {} replicas{}", quota.need, quota.members.count(), quota.scope.describe(names))
        };
        self.quotas.iter().map(each).collect::<Vec<_>>().join(" and ")
    }

    /// The error to report if only `reachable` can be asked; `None` if they suffice.
    #[must_use]
    pub fn shortfall(&self, purpose: QuorumOp, reachable: MemberSet) -> Option<QuorumUnavailable> {
        let quota = self.quotas.iter().find(|quota| quota.missing(reachable) > 0)?;
        Some(QuorumUnavailable {
            op: purpose,
            need: quota.need,
            total: quota.members.count(),
            reachable: quota.members.intersection(reachable).count(),
            down: self.nodes_of(quota.members.without(reachable)).collect(),
            scope: quota.scope,
        })
    }

    /// The error to report if only `got` have responded within `waited_ms`. It describes the first unmet quota, or the
    /// first quota if all are met.
    ///
    /// # Panics
    /// Never: every level has a quota.
    #[must_use]
    pub(crate) fn timeout(&self, stage: QuorumStage, got: MemberSet, waited_ms: u64) -> QuorumTimeout {
        let short = self.quotas.iter().find(|quota| quota.missing(got) > 0).or(self.quotas.first());
        let quota = short.expect("every level has a count");
        QuorumTimeout {
            stage,
            got: quota.members.intersection(got).count(),
            need: quota.need,
            waited_ms,
            scope: quota.scope,
        }
    }
}

impl Quota {
    /// How many more responses are needed if `set` has responded.
    fn missing(&self, set: MemberSet) -> usize {
        self.need.saturating_sub(self.members.intersection(set).count())
    }
}
