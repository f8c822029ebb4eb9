//! The controller, which decides the cluster's next automatic topology change. It is a pure function of the topology,
//! the observed state of the members and the time.
//!
//! The *controller* is the live voter with the lowest number. Changes are idempotent, so two nodes that both act as
//! controller do no harm, and a new controller rediscovers everything that its predecessor knew.
//!
//! During a rebalance it takes the first of these actions that applies:
//!
//! 1. cancel stalled moves: the live nodes are a majority of a partition's old list but not of its new one, or an
//!    incoming
//!    replica stays down;
//! 2. end completed moves and start the next ones;
//! 3. remove members that have left;
//! 4. choose the best voters.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use annulus_base::types::{Epoch, NodeId, NodeNumber, PartitionId};
use annulus_model::ring::{MoveId, PartitionPlacement, RebalanceStep, ReplicaEntry, Topology, TopologyChange};

/// How long a move's new list may lack a live majority before the move is cancelled.
const NO_QUORUM_TIMEOUT: Duration = Duration::from_secs(5);
/// How long an incoming replica may be down before the moves that wait only for it are cancelled, and a leaving member before it is
/// taken for dead. The former loses the data that it has received, the latter the writes that it has not handed over.
const NODE_AWAY_TIMEOUT: Duration = Duration::from_secs(60);
/// Moves without progress for this long no longer count against the limit on concurrent moves.
const STUCK_TIMEOUT: Duration = Duration::from_secs(60);
/// How long completed moves wait for others, so that they end in the same epoch.
const COMMIT_DELAY: Duration = Duration::from_secs(5);
/// Delay between a node joining and the first move, so that nodes that join together are planned together.
const JOIN_GRACE: Duration = Duration::from_secs(10);
/// How long a node whose incoming moves were cancelled must be up before it gets partitions again. Doubles each time.
const PROBATION: Duration = Duration::from_secs(60);
/// Upper limit of the probation.
const MAX_PROBATION: Duration = Duration::from_secs(3600);

/// A node's view of the members, which is the controller's input.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ControllerView {
    /// Monotonic time.
    pub now: Duration,
    /// The members that this node can send to, including itself.
    pub live: BTreeSet<NodeNumber>,
    /// The status of the moves, or `None` on a standalone node.
    pub moves: Option<MoveStatus>,
}

/// The status of the moves, as reported by the members.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MoveStatus {
    /// Moves whose incoming replicas have all caught up.
    pub synced: BTreeSet<(PartitionId, Epoch)>,
    /// Members that several others consider down.
    pub down: BTreeSet<NodeNumber>,
    /// Members that are out of space.
    pub full: BTreeSet<NodeNumber>,
    /// Leaving members that no node needs any more.
    pub drained: BTreeSet<NodeNumber>,
    /// Maximum number of moving partitions that a node may take part in at a time.
    pub max_moves_per_node: u32,
}

/// The state that the controller keeps between calls.
#[derive(Debug, Default)]
pub struct Controller {
    /// The last epoch whose lists were found to be ordered.
    ordered: Epoch,
    /// For each stalled move, keyed by partition and starting epoch: when it stalled, and its timeout.
    stalled: BTreeMap<(PartitionId, Epoch), (Duration, Duration)>,
    /// The epoch and its number of completed moves, and when that pair last changed.
    progress: Option<((Epoch, usize), Duration)>,
    /// Since when there have been completed moves that are not yet ended.
    done_since: Option<Duration>,
    /// The last step that had no effect, and the epoch that it was tried on.
    last_idle_step: Option<(Epoch, RebalanceStep)>,
    /// The known members, and when the latest one joined.
    known_members: BTreeSet<NodeId>,
    last_join: Duration,
    /// Nodes whose incoming moves were cancelled.
    probation: BTreeMap<NodeNumber, Probation>,
    /// When each member was last seen up, and whether it was leaving then. One that was marked down before it was told to leave is absent.
    last_seen: BTreeMap<NodeNumber, (Duration, bool)>,
}

/// A period in which a node gets no partitions.
#[derive(Clone, Copy, Debug)]
struct Probation {
    /// How long the node must be up.
    length: Duration,
    /// Since when it has been up.
    up_since: Option<Duration>,
}

impl Controller {
    /// For a node that starts at time zero with `topology`. It cannot know for how long a leaving member has been down.
    #[must_use]
    pub fn new(topology: &Topology) -> Controller {
        let leavers = topology.members().iter().filter(|member| member.is_leaving);
        Controller {
            last_seen: leavers.map(|member| (member.number, (Duration::ZERO, true))).collect(),
            ..Controller::default()
        }
    }

    /// Returns the next change to propose, if `me` is the controller and there is one.
    #[must_use]
    pub fn next_change(
        &mut self,
        me: NodeNumber,
        topology: &Topology,
        view: &ControllerView,
    ) -> Option<TopologyChange> {
        self.observe(topology, view);
        if controller(topology, &view.live) != Some(me) {
            return None;
        }
        let change = view.moves.as_ref().and_then(|moves| {
            self.cancel_stalled(topology, view)
                .or_else(|| self.next_step(topology, view, moves))
                .or_else(|| self.remove_departed(topology, view.now, moves))
                .or_else(|| update_voters(topology, moves))
        });
        change.or_else(|| self.reorder(topology, view))
    }

    /// Records which nodes joined, which are up and which moves are stalled.
    fn observe(&mut self, topology: &Topology, view: &ControllerView) {
        let members: BTreeSet<NodeId> = topology.members().iter().map(|member| member.id).collect();
        if !members.is_subset(&self.known_members) && !self.known_members.is_empty() {
            self.last_join = view.now;
        }
        self.known_members = members;
        let is_seen = |node| view.live.contains(&node);
        let is_down = |node| view.moves.as_ref().is_some_and(|moves| moves.down.contains(&node));
        let awaited = topology.members().iter().filter(|member| member.is_leaving || !is_down(member.number));
        let last_seen = awaited.filter_map(|member| {
            if is_seen(member.number) {
                return Some((member.number, (view.now, member.is_leaving)));
            }
            let (time, was_leaving) = *self.last_seen.get(&member.number)?;
            // A node is replaced only once others have marked it down, which this one may learn later.
            (was_leaving || topology.replacement_of(member.id).is_none())
                .then_some((member.number, (time, was_leaving)))
        });
        self.last_seen = last_seen.collect();
        for (node, probation) in &mut self.probation {
            probation.up_since = view.live.contains(node).then(|| probation.up_since.unwrap_or(view.now));
        }
        let is_majority = |list: &[ReplicaEntry]| {
            2 * list.iter().filter(|replica| view.live.contains(&replica.node)).count() > list.len()
        };
        let is_away = |partition: &PartitionPlacement| {
            partition.nodes().any(|node| partition.is_pending(node) && !view.live.contains(&node))
        };
        let timeout = |partition: &PartitionPlacement| {
            let next = partition.next.as_ref()?;
            if !is_majority(&partition.replicas) {
                return None;
            }
            if is_majority(next) { is_away(partition).then_some(NODE_AWAY_TIMEOUT) } else { Some(NO_QUORUM_TIMEOUT) }
        };
        let since = |key| self.stalled.get(&key).map_or(view.now, |(since, _)| *since);
        let stalled = moving_partitions(topology)
            .filter_map(|(id, partition)| Some(((id, partition.changed), timeout(partition)?)));
        self.stalled = stalled.map(|(key, timeout)| (key, (since(key), timeout))).collect();
    }

    fn cancel_stalled(&mut self, topology: &Topology, view: &ControllerView) -> Option<TopologyChange> {
        let has_expired = |(since, timeout): &(Duration, Duration)| view.now.saturating_sub(*since) >= *timeout;
        let moves: Vec<MoveId> = self
            .stalled
            .iter()
            .filter(|(_, stall)| has_expired(stall))
            .map(|((partition, begun), _)| MoveId { partition: *partition, started: *begun })
            .collect();
        for move_id in &moves {
            let partition = topology.partition(move_id.partition);
            for node in partition.nodes().filter(|node| partition.is_pending(*node) && !view.live.contains(node)) {
                let is_known = self.probation.get(&node).filter(|probation| probation.up_since.is_none());
                if is_known.is_none() {
                    let before = self.probation.get(&node).map(|probation| 2 * probation.length);
                    let length = before.unwrap_or(PROBATION).min(MAX_PROBATION);
                    self.probation.insert(node, Probation { length, up_since: None });
                }
            }
        }
        (!moves.is_empty()).then_some(TopologyChange::Cancelled(moves))
    }

    /// Ends completed moves and starts new ones, once that is worth an epoch.
    fn next_step(&mut self, topology: &Topology, view: &ControllerView, moves: &MoveStatus) -> Option<TopologyChange> {
        let in_progress = moving_partitions(topology).count();
        let done: Vec<MoveId> = moving_partitions(topology)
            .map(|(partition, placement)| MoveId { partition, started: placement.changed })
            .filter(|move_id| moves.synced.contains(&(move_id.partition, move_id.started)))
            .collect();
        let since = if done.is_empty() { None } else { Some(self.done_since.unwrap_or(view.now)) };
        self.done_since = since;
        let position = (topology.epoch(), done.len());
        let unchanged_since =
            self.progress.filter(|(before, _)| *before == position).map_or(view.now, |(_, since)| since);
        self.progress = Some((position, unchanged_since));
        let is_stuck = view.now.saturating_sub(unchanged_since) >= STUCK_TIMEOUT;
        let stuck = if is_stuck { in_progress - done.len() } else { 0 };
        let is_time = 2 * done.len() >= in_progress
            || is_stuck
            || since.is_some_and(|since| view.now.saturating_sub(since) >= COMMIT_DELAY);
        let is_in_grace = done.is_empty() && view.now.saturating_sub(self.last_join) < JOIN_GRACE;
        if !is_time || is_in_grace {
            return None;
        }
        let is_on_probation = |(_, probation): &(&NodeNumber, &Probation)| {
            probation.up_since.is_none_or(|up| view.now.saturating_sub(up) < probation.length)
        };
        let on_probation = self.probation.iter().filter(is_on_probation).map(|(node, _)| *node);
        let full = moves.full.iter().copied().chain(on_probation).collect();
        let most = moves.max_moves_per_node.saturating_add(u32::try_from(stuck).unwrap_or(u32::MAX));
        let step = RebalanceStep { done, max_moves_per_node: most, down: moves.down.clone(), full };
        // Planning is expensive, so a step that had no effect is not planned again.
        let asked = (topology.epoch(), step);
        if self.last_idle_step.as_ref() == Some(&asked) {
            return None;
        }
        let change = TopologyChange::Step(asked.1.clone());
        if !changes_topology(topology, &change) {
            self.last_idle_step = Some(asked);
            return None;
        }
        self.last_idle_step = None;
        self.done_since = None;
        Some(change)
    }

    fn remove_departed(&self, topology: &Topology, now: Duration, moves: &MoveStatus) -> Option<TopologyChange> {
        let holds = |node| topology.partitions().iter().any(|partition| partition.includes(node));
        let may_return =
            |node| self.last_seen.get(&node).is_some_and(|(seen, _)| now.saturating_sub(*seen) < NODE_AWAY_TIMEOUT);
        let has_left = |node| moves.drained.contains(&node) || moves.down.contains(&node) && !may_return(node);
        let mut leavers = topology.members().iter().filter(|member| member.is_leaving);
        leavers
            .find(|member| has_left(member.number) && !holds(member.number) && !topology.is_log_acceptor(member.number))
            .map(|member| TopologyChange::Gone(member.id))
    }

    fn reorder(&mut self, topology: &Topology, view: &ControllerView) -> Option<TopologyChange> {
        let are_all_live = topology.members().iter().all(|member| view.live.contains(&member.number));
        if !are_all_live || topology.is_moving() || self.ordered == topology.epoch() {
            return None;
        }
        // Keep proposing until it is in effect, because a proposal may fail.
        if topology.is_ordered() {
            self.ordered = topology.epoch();
            return None;
        }
        Some(TopologyChange::Ordered)
    }
}

/// Returns the controller, given the `live` members.
#[must_use]
pub fn controller(topology: &Topology, live: &BTreeSet<NodeNumber>) -> Option<NodeNumber> {
    topology.voters().iter().copied().find(|voter| live.contains(voter))
}

fn moving_partitions(topology: &Topology) -> impl Iterator<Item = (PartitionId, &PartitionPlacement)> {
    (0..topology.layout().partitions())
        .map(PartitionId)
        .zip(topology.partitions())
        .filter(|(_, partition)| partition.is_moving())
}

fn changes_topology(topology: &Topology, change: &TopologyChange) -> bool {
    topology.apply(change).is_ok_and(|next| next.epoch() != topology.epoch())
}

/// Proposes a better set of voters, if there is one. A voter that is only briefly disconnected stays a voter.
fn update_voters(topology: &Topology, moves: &MoveStatus) -> Option<TopologyChange> {
    let numbers = topology.members().iter().map(|member| member.number);
    let fitting = topology.choose_voters(&numbers.filter(|node| !moves.down.contains(node)).collect());
    (fitting != topology.voters()).then_some(TopologyChange::Voters(fitting))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::time::Duration;

    use annulus_base::types::{Epoch, NodeNumber};
    use annulus_model::ring::{Topology, TopologyChange};

    use super::{
        Controller, ControllerView, JOIN_GRACE, MoveStatus, NO_QUORUM_TIMEOUT, NODE_AWAY_TIMEOUT, PROBATION,
        moving_partitions,
    };

    const ME: NodeNumber = NodeNumber(1);
    const SECOND: Duration = Duration::from_secs(1);

    /// A controller and a cluster whose members carry out its changes.
    struct Fixture {
        topology: Topology,
        controller: Controller,
        view: ControllerView,
        changes: Vec<TopologyChange>,
    }

    impl Fixture {
        fn new(nodes: u8) -> Fixture {
            let topology = Topology::uniform(nodes, 3);
            let live = topology.members().iter().map(|member| member.number).collect();
            let moves = MoveStatus { max_moves_per_node: 64, ..MoveStatus::default() };
            let view = ControllerView { now: SECOND, live, moves: Some(moves) };
            let mut fixture = Fixture { topology, controller: Controller::default(), view, changes: Vec::new() };
            fixture.advance(2 * JOIN_GRACE);
            assert!(fixture.changes.is_empty(), "a cluster at rest needs nothing: {:?}", fixture.changes);
            fixture
        }

        fn apply(&mut self, change: &TopologyChange) {
            self.topology = self.topology.apply(change).expect("it is allowed");
        }

        fn moves(&mut self) -> &mut MoveStatus {
            self.view.moves.as_mut().expect("they can move arcs")
        }

        /// Advances time. A move whose incoming replicas are all live is synced one second after it starts.
        fn advance(&mut self, time: Duration) {
            let end = self.view.now + time;
            while self.view.now < end {
                self.view.now += SECOND;
                let live = self.view.live.clone();
                let is_synced = |partition: &annulus_model::ring::PartitionPlacement| {
                    partition.nodes().filter(|node| partition.is_pending(*node)).all(|node| live.contains(&node))
                };
                let synced = moving_partitions(&self.topology)
                    .filter(|(_, partition)| is_synced(partition))
                    .map(|(id, partition)| (id, partition.changed));
                let synced = synced.collect();
                if let Some(change) = self.controller.next_change(ME, &self.topology, &self.view) {
                    self.apply(&change);
                    self.changes.push(change);
                }
                self.moves().synced = synced;
            }
        }

        fn join(&mut self, number: u8) -> NodeNumber {
            let four = Topology::uniform(number, 3);
            let member = four.members().last().expect("there are some");
            self.apply(&TopologyChange::Present(member.to_candidate()));
            let node = self.topology.members().last().expect("it is one").number;
            self.view.live.insert(node);
            node
        }

        fn partitions_of(&self, node: NodeNumber) -> u32 {
            let shares = self.topology.shares();
            shares.iter().find(|share| share.node == node).map_or(0, |share| share.partitions)
        }
    }

    #[cfg(feature = "slow-tests")]
    #[test]
    fn joining_node_is_filled_in_steps_and_leaver_is_removed() {
        let mut fixture = Fixture::new(3);
        let new = fixture.join(4);
        assert_eq!(fixture.partitions_of(new), 0, "a member, no more");
        fixture.advance(JOIN_GRACE - SECOND);
        assert!(!fixture.topology.is_moving(), "others may come");
        let mut most = 0;
        while fixture.partitions_of(new) < 768 || fixture.topology.is_moving() {
            fixture.advance(SECOND);
            most =
                most.max(moving_partitions(&fixture.topology).filter(|(_, partition)| partition.includes(new)).count());
            assert!(fixture.view.now < Duration::from_secs(600), "it never has its share");
        }
        assert!(most > 32 && most <= 64, "{most} at a time");
        let leaver = fixture.topology.members()[1].clone();
        fixture.apply(&TopologyChange::Absent(leaver.id));
        fixture.advance(Duration::from_secs(200));
        assert_eq!(
            (fixture.partitions_of(leaver.number), fixture.topology.is_member(leaver.id)),
            (0, true),
            "it keeps hints for others"
        );
        fixture.moves().drained.insert(leaver.number);
        fixture.advance(2 * SECOND);
        assert!(fixture.topology.was_removed(leaver.id));
        assert!(fixture.topology.is_placed() && fixture.topology.voters().len() == 3);
    }

    #[test]
    fn leaver_that_goes_down_is_awaited_and_a_dead_node_is_not() {
        for was_up in [true, false] {
            let mut fixture = Fixture::new(4);
            fixture.moves().max_moves_per_node = u32::MAX;
            let leaver = fixture.topology.members()[3].clone();
            fixture.view.live.remove(&leaver.number);
            if !was_up {
                fixture.moves().down.insert(leaver.number);
                fixture.advance(SECOND);
            }
            fixture.apply(&TopologyChange::Absent(leaver.id));
            fixture.moves().down.insert(leaver.number);
            fixture.advance(NODE_AWAY_TIMEOUT - SECOND);
            assert_eq!((fixture.partitions_of(leaver.number), fixture.topology.is_member(leaver.id)), (0, was_up));
            fixture.advance(SECOND);
            assert!(fixture.topology.was_removed(leaver.id));
        }
    }

    #[cfg(feature = "slow-tests")]
    #[test]
    fn moves_to_dead_new_nodes_are_cancelled() {
        let mut fixture = Fixture::new(2);
        let new = [fixture.join(3), fixture.join(4)];
        fixture.advance(JOIN_GRACE + SECOND);
        assert!(fixture.topology.is_moving());
        fixture.view.live.retain(|node| !new.contains(node));
        fixture.moves().synced.clear();
        fixture.advance(NO_QUORUM_TIMEOUT + 3 * SECOND);
        assert!(fixture.changes.iter().any(|change| matches!(change, TopologyChange::Cancelled(_))));
        let live = |list: &[annulus_model::ring::ReplicaEntry]| {
            list.iter().filter(|replica| !new.contains(&replica.node)).count()
        };
        let has_quorum = |partition: &annulus_model::ring::PartitionPlacement| {
            2 * live(partition.target()) > partition.target().len()
        };
        assert!(fixture.topology.partitions().iter().all(has_quorum), "their arcs are with those who live");
        assert_eq!(fixture.topology.voters(), [ME], "who holds nothing decides nothing");
        // They are back, but must stay up for a while before they get more partitions.
        fixture.view.live.extend(new);
        fixture.advance(PROBATION - 5 * SECOND);
        let given = fixture.partitions_of(new[0]);
        fixture.advance(15 * SECOND);
        assert!(
            given < 700 && fixture.partitions_of(new[0]) > given,
            "{given}, then {}",
            fixture.partitions_of(new[0])
        );
    }

    #[test]
    fn absent_new_node_does_not_block_other_moves() {
        let mut fixture = Fixture::new(3);
        let dead = fixture.join(4);
        fixture.advance(JOIN_GRACE + SECOND);
        assert!(fixture.topology.is_moving());
        fixture.view.live.remove(&dead);
        fixture.moves().synced.clear();
        let new = fixture.join(5);
        fixture.advance(NODE_AWAY_TIMEOUT - 10 * SECOND);
        assert!(fixture.partitions_of(dead) > 0, "it may only have been started again");
        fixture.advance(60 * SECOND);
        assert!(fixture.partitions_of(new) > 0, "somebody else gets them");
    }

    #[test]
    fn down_node_neither_triggers_nor_receives_moves() {
        let mut fixture = Fixture::new(5);
        let down = NodeNumber(3);
        fixture.view.live.remove(&down);
        fixture.moves().down.insert(down);
        fixture.advance(Duration::from_secs(60));
        assert!(!fixture.topology.is_moving());
        let new = fixture.join(6);
        fixture.advance(Duration::from_secs(60));
        let lists = fixture.topology.partitions().iter().filter(|partition| partition.includes(new));
        assert!(lists.clone().count() > 0, "arcs that do not concern it go on");
        for partition in lists.filter(|partition| partition.changed > Epoch(1)) {
            assert!(!partition.target().iter().any(|replica| replica.node == down), "{partition:?}");
        }
    }

    #[test]
    fn only_the_lowest_live_voter_proposes() {
        let mut fixture = Fixture::new(3);
        fixture.join(4);
        fixture.view.now += 2 * JOIN_GRACE;
        let mut others: Vec<Controller> = vec![Controller::default(), Controller::default()];
        let ask = |controller: &mut Controller, node: u16, view: &ControllerView| {
            controller.next_change(NodeNumber(node), &fixture.topology, view)
        };
        assert!(ask(&mut others[0], 2, &fixture.view).is_none());
        let without: BTreeSet<NodeNumber> = fixture.view.live.iter().copied().filter(|node| *node != ME).collect();
        let view = ControllerView { live: without, ..fixture.view.clone() };
        assert!(ask(&mut others[0], 2, &view).is_some() && ask(&mut others[1], 3, &view).is_none());
    }

    #[test]
    fn controller_proposes_reordering_until_it_is_applied() {
        let ordered = Topology::uniform(3, 3);
        let topology = ordered.with_rotated_lists();
        let live = topology.members().iter().map(|member| member.number).collect();
        let view = ControllerView { live, ..ControllerView::default() };
        let mut controller = Controller::default();
        let me = NodeNumber(1);
        for _ in 0..2 {
            assert_eq!(controller.next_change(me, &topology, &view), Some(TopologyChange::Ordered));
        }
        let next = topology.apply(&TopologyChange::Ordered).expect("it is allowed");
        assert_eq!(controller.next_change(me, &next, &view), None);
        assert_eq!(
            Controller::default().next_change(NodeNumber(2), &topology, &view),
            None,
            "another one is the steward"
        );
        let live = [me, NodeNumber(2)].into();
        assert_eq!(
            Controller::default().next_change(me, &topology, &ControllerView { live, ..view }),
            None,
            "somebody is away"
        );
    }
}
