//! Derives quorum requirements from a topology: each member's data centre, and the names used in error messages.

use std::borrow::Cow;

use annulus_base::types::NodeNumber;
use smallvec::SmallVec;

use crate::quorum::{ConsistencyLevel, DcIndex, ListMember, NodeNames, PreferenceLists, QuorumRequirement};
use crate::ring::{Member, PartitionPlacement, ReplicaEntry};

/// The members of one topology with their data centres, from one node's point of view. Built once per topology.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct QuorumTopology {
    /// The sorted data centre names; a [`DcIndex`] is an index into them.
    dcs: Vec<String>,
    /// Sorted by node number.
    members: Vec<NamedMember>,
    local: DcIndex,
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct NamedMember {
    member: ListMember,
    name: String,
}

impl QuorumTopology {
    /// Indexes `members` for a node in data centre `local`.
    #[must_use]
    pub fn new(members: &[Member], local: &str) -> Self {
        let mut dcs: Vec<String> = members.iter().map(|member| member.dc.clone()).collect();
        dcs.push(local.to_owned());
        dcs.sort_unstable();
        dcs.dedup();
        let dc_index = |dc: &str| dcs.iter().position(|name| name == dc).and_then(|index| u8::try_from(index).ok());
        let located = members.iter().filter_map(|member| {
            let list_member = ListMember { node: member.number, dc: DcIndex(dc_index(&member.dc)?) };
            Some(NamedMember { member: list_member, name: member.name.clone() })
        });
        let mut named: Vec<NamedMember> = located.collect();
        named.sort_unstable_by_key(|named| named.member.node);
        let local = DcIndex(dc_index(local).unwrap_or_default());
        QuorumTopology { dcs, members: named, local }
    }

    /// Whether there are members in several data centres.
    #[inline]
    #[must_use]
    pub fn is_multi_dc(&self) -> bool {
        self.dcs.len() > 1
    }

    /// The data centre of a member.
    #[must_use]
    pub fn dc_of(&self, node: NodeNumber) -> Option<DcIndex> {
        Some(self.find(node)?.member.dc)
    }

    /// This node's data centre.
    #[must_use]
    pub fn local(&self) -> DcIndex {
        self.local
    }

    /// The requirement of `level` for a partition.
    #[must_use]
    pub fn requirement(&self, level: ConsistencyLevel, placement: &PartitionPlacement) -> QuorumRequirement {
        self.with_lists(level, placement, |lists| QuorumRequirement::new(level, lists))
    }

    /// The requirement of the query round before a write at `level`; `None` if the level has no query round.
    #[must_use]
    pub fn query(&self, level: ConsistencyLevel, placement: &PartitionPlacement) -> Option<QuorumRequirement> {
        self.with_lists(level, placement, |lists| QuorumRequirement::for_query(level, lists))
    }

    fn with_lists<T>(
        &self,
        level: ConsistencyLevel,
        placement: &PartitionPlacement,
        count: impl FnOnce(PreferenceLists<'_>) -> T,
    ) -> T {
        let now = self.list_members(&placement.replicas);
        let next = placement.next.as_ref().map(|next| self.list_members(next));
        let client_dc = level.client_node().and_then(|node| self.dc_of(node)).unwrap_or(self.local);
        count(PreferenceLists { current: &now, next: next.as_deref(), local: self.local, client_dc })
    }

    fn list_members(&self, replicas: &[ReplicaEntry]) -> SmallVec<ListMember, 4> {
        replicas.iter().filter_map(|replica| Some(self.find(replica.node)?.member)).collect()
    }

    fn find(&self, node: NodeNumber) -> Option<&NamedMember> {
        let index = self.members.binary_search_by_key(&node, |named| named.member.node).ok()?;
        self.members.get(index)
    }
}

impl NodeNames for QuorumTopology {
    fn node(&self, node: NodeNumber) -> Cow<'_, str> {
        match self.find(node) {
            Some(named) => Cow::Borrowed(&named.name),
            None => format!("node-{}", node.0).into(),
        }
    }

    fn dc(&self, dc: DcIndex) -> Cow<'_, str> {
        match self.dcs.get(usize::from(dc.0)) {
            Some(name) => Cow::Borrowed(name),
            None => format!("dc-{}", dc.0).into(),
        }
    }
}

#[cfg(test)]
mod tests {
    use annulus_base::types::{Epoch, NodeId, NodeNumber, PartitionId};

    use super::QuorumTopology;
    use crate::quorum::{ConsistencyLevel, QuorumOp};
    use crate::ring::{Member, PartitionPlacement, ReplicaEntry};

    fn member(number: u16, dc: &str) -> Member {
        let address = std::net::SocketAddr::from(([127, 0, 0, 1], 6379));
        Member {
            number: NodeNumber(number),
            id: NodeId([number as u8; 20]),
            name: format!("host-{number}"),
            dc: dc.into(),
            zone: "z".into(),
            weight: 100,
            peer: address,
            clients: address,
            http: None,
            is_leaving: false,
        }
    }

    #[test]
    fn local_levels_count_the_clients_data_centre() {
        let members = [member(1, "west"), member(2, "east"), member(3, "east"), member(4, "east"), member(9, "west")];
        let list = |numbers: &[u16]| {
            numbers.iter().map(|number| ReplicaEntry { node: NodeNumber(*number), since: Epoch(1) }).collect()
        };
        let mut placement =
            PartitionPlacement { id: PartitionId(0), replicas: list(&[2, 3, 4, 1]), next: None, changed: Epoch(1) };
        let (west, east) = (QuorumTopology::new(&members, "west"), QuorumTopology::new(&members, "east"));
        let error_text = |topology: &QuorumTopology, level, placement: &PartitionPlacement, up: &[u16]| {
            let requirement = topology.requirement(level, placement);
            let up = requirement.set_of(up.iter().copied().map(NodeNumber));
            requirement.shortfall(QuorumOp::Read, up).map(|short| short.describe(topology))
        };
        assert_eq!(error_text(&west, ConsistencyLevel::LocalQuorum, &placement, &[1]), None);
        let expected = "read needs 2 of 3 replicas in east, 0 are reachable (host-2, host-3, host-4 down)";
        assert_eq!(error_text(&east, ConsistencyLevel::LocalQuorum, &placement, &[1]).as_deref(), Some(expected));
        let nowhere = QuorumTopology::new(&members, "north");
        let expected = "read needs 1 of 0 replicas in north, 0 are reachable";
        assert_eq!(error_text(&nowhere, ConsistencyLevel::LocalOne, &placement, &[1]).as_deref(), Some(expected));
        placement.next = Some(list(&[2, 3, 4, 9]));
        let expected = "read needs 1 of 1 replicas of the new replica set in west, 0 are reachable (host-9 down)";
        assert_eq!(error_text(&west, ConsistencyLevel::LocalOne, &placement, &[1]).as_deref(), Some(expected));
        // The data centre is about to lose its replica.
        placement.next = Some(list(&[2, 3, 4]));
        let expected =
            "read needs 2 of 3 replicas of the new replica set in east, 1 is reachable (host-3, host-4 down)";
        assert_eq!(error_text(&west, ConsistencyLevel::LocalQuorum, &placement, &[1, 2]).as_deref(), Some(expected));
        assert_eq!(error_text(&west, ConsistencyLevel::LocalOne, &placement, &[1, 2]), None);
        assert!(
            west.query(ConsistencyLevel::One, &placement).is_none()
                && west.query(ConsistencyLevel::All, &placement).is_some()
        );
        // For a client in another data centre, that centre's replicas count. Until it has any, the coordinator's count.
        let of_west = ConsistencyLevel::LocalQuorum.for_client_of(NodeNumber(1));
        placement.next = None;
        assert_eq!(error_text(&east, of_west, &placement, &[1]), None);
        placement.replicas.truncate(3);
        assert_eq!(error_text(&east, of_west, &placement, &[2, 3]), None);
        placement.next = Some(list(&[2, 3, 4, 1]));
        let expected = "read needs 1 of 1 replicas of the new replica set in west, 0 are reachable (host-1 down)";
        assert_eq!(error_text(&east, of_west, &placement, &[2, 3, 4]).as_deref(), Some(expected));
    }
}
