//! The placement planner: a pure function from the members, their weights and zones, and the current placement to the
//! target placement of each partition.
//!
//! Each data centre is planned separately. The goals, in order of priority: replicas in distinct zones where there are
//! enough zones, and spread as evenly as possible where there are not; shares proportional to the weights, as far as
//! attainable; few replica sets, if the cluster has groups; the fewest moves.
//!
//! 1. `data_centre.rs`: the planner's view of a data centre. `share.rs`: the attainable shares and each node's quota of
//!    partitions.
//! 2. `draft.rs`: partitions keep their replicas unless a rule forbids it.
//!    - With groups, `groups.rs` forms them, and `sets.rs` gives each partition one of a few replica sets.
//!    - Without, `fill.rs` fills vacancies by a clockwise walk of the ring. In `balance.rs`, overloaded nodes give partitions
//!      to underloaded ones, via other nodes if necessary.
//! 3. `order.rs`: the order within each list. In a new cluster, partitions with the same nodes are adjacent.
//!
//! Invariant: the same input gives the same plan on every machine. The planner uses only indices and sorted lists, and
//! only the basic floating-point operations, which IEEE 754 defines exactly. Moving partitions are left unchanged.

mod balance;
mod data_centre;
mod draft;
mod fill;
mod groups;
mod order;
mod sets;
mod share;

#[cfg(test)]
#[cfg(feature = "slow-tests")]
mod group_tests;
#[cfg(test)]
#[cfg(feature = "slow-tests")]
mod tests;

use annulus_base::types::{NodeNumber, PartitionLayout};
use smallvec::SmallVec;

use crate::ring::groups::Groups;
use crate::ring::plan::data_centre::DataCentre;
use crate::ring::plan::draft::{Draft, NodeIndices};
use crate::ring::plan::groups::Grouping;
use crate::ring::replication::ReplicationFactors;
use crate::ring::{Member, PartitionPlacement};

/// A planned preference list.
pub(super) type PlannedList = SmallVec<NodeNumber, 3>;

/// Returns the target list of each partition, with `replicas` per data centre. `partitions` is the current placement.
/// If the cluster has `groups`, updates them.
pub(super) fn plan(
    members: &[Member],
    replicas: &ReplicationFactors,
    groups: &mut Option<Groups>,
    partitions: &[PartitionPlacement],
) -> Vec<PlannedList> {
    let is_new_cluster = partitions.iter().all(|partition| partition.replicas.is_empty());
    let known = groups.as_mut().map(std::mem::take).unwrap_or_default();
    plan_each_dc(members, replicas, partitions, |draft| {
        let is_empty = draft.original.iter().all(NodeIndices::is_empty);
        if let Some(groups) = groups {
            let grouping = Grouping::new(draft, &known);
            sets::place(draft, &grouping);
            groups.extend(grouping.to_stored(&draft.dc.numbers));
        } else {
            fill::fill(draft);
            balance::balance(draft);
        }
        if is_empty {
            draft.group_equal_lists();
            let mut lists = order::order_from_scratch(draft);
            // With so many partitions the slot map shows only primaries, so each gets one range.
            if lists.len() > usize::from(PartitionLayout::default().partitions()) && is_new_cluster {
                lists.sort_unstable();
            }
            return lists;
        }
        order::order(draft)
    })
}

/// Returns the current lists, reordered to form long runs.
pub(super) fn order_in_runs(
    members: &[Member],
    replicas: &ReplicationFactors,
    partitions: &[PartitionPlacement],
) -> Vec<PlannedList> {
    plan_each_dc(members, replicas, partitions, |draft| order::order_from_scratch(draft))
}

/// Runs `plan` for each data centre and concatenates the resulting lists.
fn plan_each_dc(
    members: &[Member],
    replicas: &ReplicationFactors,
    partitions: &[PartitionPlacement],
    mut plan: impl FnMut(&mut Draft<'_>) -> Vec<NodeIndices>,
) -> Vec<PlannedList> {
    let mut lists = vec![PlannedList::new(); partitions.len()];
    for dc in DataCentre::all(members) {
        let goal = share::goal(&dc, usize::from(replicas.of(&dc.name)));
        let mut draft = Draft::new(&dc, goal, partitions);
        for (list, planned) in lists.iter_mut().zip(plan(&mut draft)) {
            list.extend(planned.into_iter().map(|index| dc.numbers[index]));
        }
    }
    for (list, partition) in lists.iter_mut().zip(partitions).filter(|(_, partition)| partition.is_moving()) {
        *list = partition.target().iter().map(|replica| replica.node).collect();
    }
    lists
}
