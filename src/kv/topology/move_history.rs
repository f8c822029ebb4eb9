//! The partition moves in progress and the outcomes of recent ones, as observed by one node. Used only for reports to
//! operators.
//!
//! Invariant: it is derived from the topologies that the node adopted, which may skip epochs. It starts empty after a
//! restart.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use annulus_base::types::{Epoch, NodeNumber, PartitionId};
use annulus_model::ring::{PartitionPlacement, PreferenceList, Topology};

/// The number of finished moves that are kept.
const MAX_FINISHED: usize = 100;
/// There is no estimate once no move has completed for this long, and for as long as this many moves have taken.
const STALL_TIME: Duration = Duration::from_secs(30);
const STALL_MOVES: u32 = 8;

/// A partition that is moving to other nodes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ObservedMove {
    /// The partition.
    pub partition: PartitionId,
    /// The outgoing replicas.
    pub from: Vec<NodeNumber>,
    /// The incoming replicas.
    pub to: Vec<NodeNumber>,
    /// When this node learned of the move, in milliseconds since the Unix epoch.
    pub since_ms: u64,
    started: Epoch,
    target: PreferenceList,
}

/// How a move ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MoveOutcome {
    /// The incoming replicas have the partition.
    Completed,
    /// The old replicas keep the partition, because the incoming ones were down too long or are leaving.
    Cancelled,
    /// The partition is now moving to different nodes.
    Redirected,
}

impl MoveOutcome {
    /// Returns the name shown to users.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            MoveOutcome::Completed => "arrived",
            MoveOutcome::Cancelled => "called off",
            MoveOutcome::Redirected => "redirected",
        }
    }
}

/// A move that has ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FinishedMove {
    /// The move.
    pub observed: ObservedMove,
    /// How it ended.
    pub outcome: MoveOutcome,
    /// When this node learned of the end, in milliseconds since the Unix epoch.
    pub ended_ms: u64,
}

/// The moves that a node has observed.
#[derive(Clone, Debug, Default)]
pub struct MoveHistory {
    last_epoch: Epoch,
    in_progress: BTreeMap<PartitionId, ObservedMove>,
    finished: VecDeque<FinishedMove>,
    /// The names of all members seen so far, so that removed nodes can be reported by name too.
    names: BTreeMap<NodeNumber, String>,
    completed: u64,
    /// When this node learned of the last completed move.
    completed_ms: u64,
    cancelled: u64,
    /// Since when partitions have been moving without a break, and the number of moves completed before.
    moving_since: Option<(u64, u64)>,
    /// The number of misplaced partitions, cached for the topology of this epoch.
    misplaced: (Epoch, u32),
}

impl MoveHistory {
    /// Records the topology that the node has at `now_ms`.
    pub fn observe(&mut self, topology: &Topology, now_ms: u64) {
        if topology.epoch() == self.last_epoch {
            return;
        }
        self.last_epoch = topology.epoch();
        let names = topology.members().iter().map(|member| (member.number, member.name.clone()));
        self.names.extend(names);
        for (partition, placement) in (0..).map(PartitionId).zip(topology.partitions()) {
            if let Some(observed) = self.in_progress.remove(&partition) {
                if placement.is_moving() && placement.changed == observed.started {
                    self.in_progress.insert(partition, observed);
                    continue;
                }
                self.finish(observed, placement, now_ms);
            }
            if let Some(next) = &placement.next {
                self.in_progress.insert(partition, new_move(partition, placement, next, now_ms));
            }
        }
        self.moving_since = topology.is_moving().then(|| self.moving_since.unwrap_or((now_ms, self.completed)));
    }

    /// How long rebalancing will take at its rate so far. `None` until a move has completed, while none is running, and
    /// while they are stalled.
    pub fn time_left(&mut self, topology: &Topology, now_ms: u64) -> Option<Duration> {
        let (since_ms, completed_before) = self.moving_since?;
        let mean_ms = self.completed_ms.saturating_sub(since_ms).checked_div(self.completed - completed_before)?;
        let silence = Duration::from_millis(now_ms.saturating_sub(self.completed_ms));
        if silence > STALL_TIME + Duration::from_millis(mean_ms) * STALL_MOVES {
            return None;
        }
        let scaled_ms = now_ms.saturating_sub(since_ms).saturating_mul(u64::from(self.misplaced(topology)));
        scaled_ms.checked_div(self.completed - completed_before).map(Duration::from_millis)
    }

    fn finish(&mut self, observed: ObservedMove, now: &PartitionPlacement, now_ms: u64) {
        let is_complete = observed.target.iter().all(|replica| now.replicas.contains(replica));
        let outcome = match (is_complete, now.is_moving()) {
            (true, _) => MoveOutcome::Completed,
            (false, true) => MoveOutcome::Redirected,
            (false, false) => MoveOutcome::Cancelled,
        };
        if outcome == MoveOutcome::Completed {
            self.completed += 1;
            self.completed_ms = now_ms;
        }
        self.cancelled += u64::from(outcome == MoveOutcome::Cancelled);
        if self.finished.len() == MAX_FINISHED {
            self.finished.pop_front();
        }
        self.finished.push_back(FinishedMove { observed, outcome, ended_ms: now_ms });
    }

    /// The moves in progress, in partition order.
    pub fn in_progress(&self) -> impl ExactSizeIterator<Item = &ObservedMove> {
        self.in_progress.values()
    }

    /// The most recently finished moves, newest first.
    pub fn finished(&self) -> impl ExactSizeIterator<Item = &FinishedMove> {
        self.finished.iter().rev()
    }

    /// The numbers of completed and of cancelled moves since the node started.
    #[must_use]
    pub fn counts(&self) -> (u64, u64) {
        (self.completed, self.cancelled)
    }

    /// The number of partitions not yet at their planned placement. This needs a plan, so it is computed once per
    /// topology.
    pub fn misplaced(&mut self, topology: &Topology) -> u32 {
        if self.misplaced.0 != topology.epoch() {
            self.misplaced = (topology.epoch(), topology.progress(&BTreeSet::new()).misplaced);
        }
        self.misplaced.1
    }

    /// The name of a current or former member.
    #[must_use]
    pub fn name(&self, node: NodeNumber) -> &str {
        self.names.get(&node).map_or("", String::as_str)
    }
}

fn new_move(
    partition: PartitionId,
    placement: &PartitionPlacement,
    next: &PreferenceList,
    now_ms: u64,
) -> ObservedMove {
    let without = |list: &PreferenceList, other: &PreferenceList| {
        let is_other = |node: &NodeNumber| other.iter().all(|replica| replica.node != *node);
        list.iter().map(|replica| replica.node).filter(is_other).collect()
    };
    let from = without(&placement.replicas, next);
    let to = without(next, &placement.replicas);
    ObservedMove { partition, from, to, since_ms: now_ms, started: placement.changed, target: next.clone() }
}

#[cfg(test)]
mod tests {
    use annulus_base::types::{NodeNumber, PartitionId};
    use annulus_model::ring::{MoveId, Topology, TopologyChange};

    use super::{MAX_FINISHED, MoveHistory, MoveOutcome};

    fn move_ids(topology: &Topology, range: std::ops::Range<usize>) -> Vec<MoveId> {
        let moving = (0..).map(PartitionId).zip(topology.partitions()).filter(|(_, partition)| partition.is_moving());
        let moves: Vec<MoveId> =
            moving.map(|(partition, placement)| MoveId { partition, started: placement.changed }).collect();
        moves[range].to_vec()
    }

    #[test]
    fn moves_are_recorded_from_start_to_finish() {
        let four = Topology::uniform(4, 3);
        let five = Topology::uniform(5, 3);
        let mut history = MoveHistory::default();
        history.observe(&four, 10);
        let mut topology = four;
        let mut pass = |change: TopologyChange, now_ms: u64| {
            topology = topology.apply(&change).expect("it is allowed");
            history.observe(&topology, now_ms);
            (topology.clone(), history.clone())
        };
        let newcomer = five.members().last().expect("there are five").to_candidate();
        pass(TopologyChange::Present(newcomer.clone()), 20);
        let (moving, begun) = pass(TopologyChange::Placed, 30);
        assert!(begun.in_progress().len() > MAX_FINISHED && begun.finished().len() == 0);
        let to = |one: &super::ObservedMove| one.to.iter().map(|node| begun.name(*node).to_owned()).collect::<Vec<_>>();
        assert_eq!(begun.clone().misplaced(&moving) as usize, begun.in_progress().len());
        assert!(begun.in_progress().all(|one| to(one) == ["node-5"] && one.from.len() == 1 && one.since_ms == 30));
        assert_eq!(begun.clone().time_left(&moving, 35), None);
        let (moved, history) = pass(TopologyChange::Moved(move_ids(&moving, 0..3)), 40);
        let time_left = history.clone().time_left(&moved, 60).map(|time| time.as_millis());
        assert_eq!(time_left, Some(10 * history.in_progress().len() as u128), "three moves took 30 ms");
        assert_eq!(history.clone().time_left(&moved, 60_000), None, "they have stalled");
        assert_eq!((history.in_progress().len(), history.counts()), (begun.in_progress().len() - 3, (3, 0)));
        let last = history.finished().next().expect("three have ended");
        assert_eq!((last.outcome, last.observed.since_ms, last.ended_ms), (MoveOutcome::Completed, 30, 40));
        let (_, history) = pass(TopologyChange::Cancelled(move_ids(&moving, 3..4)), 50);
        assert_eq!(
            (history.finished().next().map(|last| last.outcome), history.counts()),
            (Some(MoveOutcome::Cancelled), (3, 1))
        );
        // The new node leaves: all its moves are cancelled, and only the most recent ones are kept.
        let (_, history) = pass(TopologyChange::Absent(newcomer.id), 60);
        assert_eq!((history.in_progress().len(), history.finished().len()), (0, MAX_FINISHED));
        assert!(
            history.finished().all(|one| one.outcome == MoveOutcome::Cancelled && one.observed.to == [NodeNumber(5)])
        );
    }
}
