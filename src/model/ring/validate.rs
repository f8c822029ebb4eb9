//! Validation of the invariants that every topology must satisfy, wherever it came from.

use std::collections::BTreeSet;

use annulus_base::types::{DATABASES, Database, Epoch, NodeId, NodeNumber};

use crate::ring::apply::MAX_MEMBERS;
use crate::ring::{MAX_METADATA_BYTES, MAX_REPLICAS, Member, PartitionPlacement, ReplicaEntry, Topology};

/// Exclusive upper bound of a flush time: the hybrid clock's own limit.
const TIME_LIMIT: u64 = 1 << 62;

/// Returns the first invariant that `topology` violates, or `None` if it is valid.
pub(super) fn topology_error(topology: &Topology) -> Option<&'static str> {
    members_error(topology)
        .or_else(|| voters_error(&topology.voters))
        .or_else(|| {
            require(topology.voters.iter().all(|&node| topology.member(node).is_some()), "a voter is not a member")
        })
        .or_else(|| global_log_error(topology))
        .or_else(|| topology.flushes.iter().find_map(|(&database, &time)| flush_error(database, time)))
        .or_else(|| require(topology.metadata_bytes() <= MAX_METADATA_BYTES, "the metadata is too large"))
        .or_else(|| {
            require(topology.partitions.len() == usize::from(topology.layout.partitions()), "partitions are missing")
        })
        .or_else(|| topology.partitions.iter().find_map(|partition| placement_error(topology, partition)))
}

fn require(condition: bool, error: &'static str) -> Option<&'static str> {
    (!condition).then_some(error)
}

fn members_error(topology: &Topology) -> Option<&'static str> {
    let Topology { members, removed, next_number, epoch, replicas, .. } = topology;
    let ids: BTreeSet<NodeId> = members.iter().map(|member| member.id).collect();
    let is_numbered = |member: &Member| (1..*next_number).contains(&member.number.0);
    require(epoch.0 > 0, "the epoch is 0")
        .or_else(|| replicas.validation_error())
        .or_else(|| require((1..=MAX_MEMBERS).contains(&members.len()), "there is no member, or too many"))
        .or_else(|| require(members.is_sorted_by(|a, b| a.number < b.number), "members are not in order"))
        .or_else(|| require(members.iter().all(is_numbered), "a member's number was never assigned"))
        .or_else(|| require(ids.len() == members.len(), "two members have the same id"))
        .or_else(|| require(ids.is_disjoint(removed), "a member was removed"))
        .or_else(|| require(removed.len() + members.len() < usize::from(*next_number), "more nodes than numbers"))
        .or_else(|| members.iter().find_map(Member::validation_error))
}

/// Returns the reason why a list of voters is invalid, if it is.
pub(super) fn voters_error(voters: &[NodeNumber]) -> Option<&'static str> {
    require(matches!(voters.len(), 1 | 3 | 5 | 7), "the number of voters must be 1, 3, 5 or 7")
        .or_else(|| require(voters.is_sorted_by(|a, b| a < b), "voters are out of order or duplicated"))
}

fn global_log_error(topology: &Topology) -> Option<&'static str> {
    let log = topology.global_log()?;
    let is_valid = voters_error(&log.acceptors).is_none() && (Epoch(1)..=topology.epoch).contains(&log.changed);
    require(is_valid, "the placement of the transaction log is invalid")
}

/// Returns the reason why a flush is invalid, if it is.
pub(super) fn flush_error(database: Database, time: u64) -> Option<&'static str> {
    require(database.0 < DATABASES, "there is no such database")
        .or_else(|| require((1..TIME_LIMIT).contains(&time), "the time of a flush is out of range"))
}

fn placement_error(topology: &Topology, partition: &PartitionPlacement) -> Option<&'static str> {
    let known = Epoch(1)..=topology.epoch;
    let next = partition.next.iter().flatten();
    let agrees = |replica: &ReplicaEntry| {
        partition.replicas.iter().all(|old| old.node != replica.node || old.since == replica.since)
    };
    require(known.contains(&partition.changed), "a partition changed in an unknown epoch")
        .or_else(|| list_error(topology, &partition.replicas))
        .or_else(|| partition.next.as_ref().and_then(|next| list_error(topology, next)))
        .or_else(|| require(!partition.has_too_many_nodes(), "a partition has more than 64 replicas"))
        .or_else(|| require(next.clone().all(agrees), "the replica lists of a partition disagree"))
        .or_else(|| {
            require(
                partition.replicas.iter().chain(next).all(|r| known.contains(&r.since)),
                "a replica was added in an unknown epoch",
            )
        })
}

/// Returns the reason why a preference list is invalid, if it is.
fn list_error(topology: &Topology, list: &[ReplicaEntry]) -> Option<&'static str> {
    let members: Option<Vec<&Member>> = list.iter().map(|replica| topology.member(replica.node)).collect();
    let Some(members) = members else { return Some("a replica is not a member") };
    let is_twice = |index: usize| list[..index].iter().any(|replica| replica.node == list[index].node);
    let by_dc = || members.chunk_by(|a, b| a.dc == b.dc);
    require(!list.is_empty(), "a partition has no replica")
        .or_else(|| require(!(0..list.len()).any(is_twice), "a list has a node twice"))
        .or_else(|| require(members.is_sorted_by(|a, b| a.dc <= b.dc), "a list is not in the order of data centres"))
        .or_else(|| require(by_dc().all(|dc| dc.len() <= usize::from(MAX_REPLICAS)), "a list is too long"))
}
