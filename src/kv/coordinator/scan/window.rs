//! Chooses the range of the ring to scan next, and the members that cover it.

use annulus_base::types::{NodeNumber, PartitionId, SLOTS, Slot};
use annulus_model::quorum::{ConsistencyLevel, QuorumOp, QuorumUnavailable};
use annulus_model::ring::PartitionPlacement;

use crate::coordinator::ClusterView;

/// Preference lists remembered, so that the same members are not evaluated again for each partition.
const CACHED_LISTS: usize = 32;

/// A range of the ring, and members that together cover all of it.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct ScanWindow {
    /// The first slot after the range.
    pub(super) end_slot: u16,
    /// Includes as many replicas of each partition in the range as the level requires.
    pub(super) nodes: Vec<NodeNumber>,
}

/// Returns the longest window that starts at `from` and needs no more members than its first partition does, or than
/// the given maximum. `order` lists the usable replicas of a partition, nearest first.
///
/// # Errors
/// Fails if the first partition has too few usable replicas. If a later one has too few, the window ends before it.
pub(super) fn next_window(
    view: &ClusterView,
    level: ConsistencyLevel,
    max_nodes: usize,
    from: Slot,
    order: &mut dyn FnMut(&PartitionPlacement) -> Vec<NodeNumber>,
) -> Result<ScanWindow, QuorumUnavailable> {
    let layout = view.topology.layout();
    let first = layout.partition_of(from);
    let mut nodes: Vec<NodeNumber> = Vec::new();
    let mut known: Vec<&PartitionPlacement> = Vec::new();
    // Partitions with the same lists may then need different replicas.
    let has_quarantine = view.quarantine.if_active().is_some();
    for (partition, placement) in (0..layout.partitions()).zip(view.topology.partitions()).skip(usize::from(first.0)) {
        if known.iter().any(|known| known.replicas == placement.replicas && known.next == placement.next) {
            continue;
        }
        let requirement = view.read_requirement(level, PartitionId(partition));
        let asked = requirement.set_of(nodes.iter().copied());
        let more = requirement.choose(asked, &order(placement));
        let short = requirement.shortfall(QuorumOp::Read, asked.union(more));
        let is_too_much = more.count() > 0 && nodes.len() + more.count() > max_nodes;
        match short {
            Some(short) if partition == first.0 => return Err(short),
            None if partition == first.0 || !is_too_much => {}
            _ => return Ok(ScanWindow { end_slot: partition * layout.slots_per_partition(), nodes }),
        }
        nodes.extend(requirement.nodes_of(more));
        if known.len() < CACHED_LISTS && !has_quarantine {
            known.push(placement);
        }
    }
    Ok(ScanWindow { end_slot: SLOTS, nodes })
}
