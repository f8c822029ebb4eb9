//! The positions that a follower stores with each step, and the rules that decide what the next step reads.
//! `docs/architecture/steps.md` explains them, and `tests/models/steps.rs` checks them.
//!
//! Invariant: if a node is trusted with a partition, it lists each of its keys whose write the follower may lack or may
//! have wrongly.

use std::collections::BTreeMap;

use annulus_base::types::{ClusterId, Database, Lsn, NodeNumber, PartitionId};
use annulus_model::causality::ClockSlew;
use annulus_storage::{WalMark, WalPosition};
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use crate::coordinator::encode;

/// The first byte of encoded positions.
const FORMAT: u8 = 1;
/// A smaller step of the clock is ignored, because a busy machine sees many. It shifts only the expiries of the next two minutes.
const MIN_CLOCK_STEP_MS: u64 = 1000;

/// A bitmap of partitions.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct PartitionSet(Vec<u8>);

impl PartitionSet {
    pub(super) fn contains(&self, partition: PartitionId) -> bool {
        self.0.get(usize::from(partition.0 / 8)).is_some_and(|byte| byte >> (partition.0 % 8) & 1 == 1)
    }

    fn insert(&mut self, partition: PartitionId) {
        let index = usize::from(partition.0 / 8);
        self.0.resize(self.0.len().max(index + 1), 0);
        self.0[index] |= 1 << (partition.0 % 8);
    }
}

impl FromIterator<PartitionId> for PartitionSet {
    fn from_iter<I: IntoIterator<Item = PartitionId>>(partitions: I) -> Self {
        let mut set = PartitionSet::default();
        partitions.into_iter().for_each(|partition| set.insert(partition));
        set
    }
}

/// The encoded form of a [`WalPosition`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Place(u64, u64, u64);

impl From<WalPosition> for Place {
    fn from(position: WalPosition) -> Place {
        Place(position.lsn.0, position.segment, position.offset)
    }
}

impl From<Place> for WalPosition {
    fn from(Place(lsn, segment, offset): Place) -> WalPosition {
        WalPosition { lsn: Lsn(lsn), segment, offset }
    }
}

/// Where a node's WAL ended at a step.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct NodeMark {
    /// Identifies the node's process.
    pub(super) process: u64,
    pub(super) number: u64,
    pub(super) place: Place,
    /// The node's clock slew. A step has expiries in wall-clock time.
    pub(super) slew: (u64, u64),
}

impl NodeMark {
    fn clock_ahead_ms(self, wall_ms: u64) -> i64 {
        ClockSlew::new(self.slew.0, self.slew.1).ahead_ms(wall_ms)
    }

    pub(super) fn in_wal(self) -> WalMark {
        WalMark { number: self.number, position: self.place.into() }
    }
}

/// What a node says about its part of a step's snapshot.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct NodeReport {
    pub(super) mark: NodeMark,
    /// The partitions that have changed without WAL records since its previous mark. `None` if it cannot list from there.
    pub(super) unlogged: Option<PartitionSet>,
    /// Those with which it is not trusted yet, and which it has synced with their other replicas since it lists them.
    pub(super) synced: PartitionSet,
    /// The time of each database's last flush, if it has had one.
    pub(super) flush_times: Vec<(Database, u64)>,
}

/// How far a replica that lists a partition is from being trusted with it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) enum Trust {
    /// It lists from this mark on, and may have earlier writes that no other replica has.
    New,
    /// It passes those on to the others, which then list them.
    Syncing,
    Trusted,
}

/// A node's part in the last step that it took part in.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct NodePosition {
    pub(super) mark: NodeMark,
    /// The partitions of which it has been a replica in all steps since.
    partitions: BTreeMap<Trust, PartitionSet>,
}

impl NodePosition {
    pub(super) fn trust(&self, partition: PartitionId) -> Option<Trust> {
        self.partitions.iter().find(|(_, partitions)| partitions.contains(partition)).map(|(trust, _)| *trust)
    }
}

/// The state of a follower.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Positions {
    nodes: BTreeMap<NodeNumber, NodePosition>,
    flush_times: BTreeMap<Database, u64>,
}

/// The start of a part of a node's keys, which it sorts at a time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct BatchStart {
    pub(super) place: Place,
    /// In the first batch, the number of the mark there. That batch also has the keys that are listed again.
    pub(super) mark: Option<u64>,
}

/// A node that lists the keys of `partitions`.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Lister {
    pub(super) node: NodeNumber,
    pub(super) from: BatchStart,
    pub(super) partitions: PartitionSet,
}

/// What a step reads.
pub(super) struct StepPlan {
    pub(super) positions: Positions,
    pub(super) flushed: Vec<Database>,
    /// In ascending order.
    pub(super) whole: Vec<PartitionId>,
    /// The other partitions in which a replica may have a write that it does not list, in ascending order.
    pub(super) untrusted: Vec<PartitionId>,
    pub(super) listers: Vec<Lister>,
}

fn checksum(bytes: &[u8], cluster: ClusterId) -> [u8; 8] {
    xxh3_64_with_seed(bytes, xxh3_64(&cluster.0)).to_le_bytes()
}

impl Positions {
    pub(super) fn encode(&self, cluster: ClusterId) -> Vec<u8> {
        let mut bytes = [vec![FORMAT], encode(self)].concat();
        bytes.extend(checksum(&bytes, cluster));
        bytes
    }

    /// Returns `None` if `bytes` are damaged or of another cluster. No bytes stand for a follower without data.
    pub(super) fn decode(bytes: &[u8], cluster: ClusterId) -> Option<Positions> {
        if bytes.is_empty() {
            return Some(Positions::default());
        }
        let (body, sum) = bytes.split_last_chunk()?;
        if checksum(body, cluster) != *sum {
            return None;
        }
        postcard::from_bytes(body.strip_prefix(&[FORMAT])?).ok()
    }

    pub(super) fn of_node(&self, node: NodeNumber) -> Option<&NodePosition> {
        self.nodes.get(&node)
    }

    /// Plans the step to the snapshot of `wall_ms`, whose nodes have sent `reports`. `replicas` has those of each partition.
    pub(super) fn plan(
        &self,
        reports: &BTreeMap<NodeNumber, NodeReport>,
        replicas: &[Vec<NodeNumber>],
        wall_ms: u64,
    ) -> StepPlan {
        let partitions = || (0..replicas.len() as u16).map(PartitionId);
        let replicas_of = |partition: PartitionId| &replicas[usize::from(partition.0)];
        // `None` unless the node can list the partition in this step.
        let trust = |node: NodeNumber, partition| {
            reports.get(&node)?.unlogged.as_ref().filter(|unlogged| !unlogged.contains(partition))?;
            self.of_node(node)?.trust(partition)
        };
        let is_clock_stepped = reports.iter().any(|(node, NodeReport { mark, .. })| {
            let old = self.of_node(*node).map(|old| old.mark).filter(|old| old.process == mark.process);
            old.is_some_and(|old| {
                old.clock_ahead_ms(wall_ms).abs_diff(mark.clock_ahead_ms(wall_ms)) >= MIN_CLOCK_STEP_MS
            })
        });
        let has_trusted_majority = |partition| {
            let nodes = replicas_of(partition);
            let trusted = nodes.iter().filter(|node| trust(**node, partition) == Some(Trust::Trusted)).count();
            // A recovery shortens the list of replicas, and loses what only the others had.
            let earlier = self.nodes.values().filter(|old| old.trust(partition).is_some()).count();
            trusted > nodes.len().max(earlier) / 2
        };
        let whole = Vec::from_iter(partitions().filter(|it| is_clock_stepped || !has_trusted_majority(*it)));
        let has_untrusted = |partition: &PartitionId| {
            let mut present = replicas_of(*partition).iter().filter(|node| reports.contains_key(node));
            present.any(|node| trust(*node, *partition) != Some(Trust::Trusted))
        };
        let untrusted = partitions().filter(|it| whole.binary_search(it).is_err()).filter(has_untrusted).collect();

        let mut positions = Positions::default();
        let mut listed = BTreeMap::<NodeNumber, PartitionSet>::new();
        for partition in partitions() {
            let is_whole = whole.binary_search(&partition).is_ok();
            for &node in replicas_of(partition) {
                let (mark, next) = match (reports.get(&node), trust(node, partition)) {
                    (None, _) => match self.of_node(node).and_then(|old| Some((old.mark, old.trust(partition)?))) {
                        Some(kept) => kept,
                        None => continue,
                    },
                    // The partition is read from all its nodes.
                    (Some(report), _) if is_whole => (report.mark, Trust::Trusted),
                    (Some(report), None) => (report.mark, Trust::New),
                    (Some(report), Some(trust)) => {
                        listed.entry(node).or_default().insert(partition);
                        let is_trusted = trust == Trust::Trusted || report.synced.contains(partition);
                        (report.mark, if is_trusted { Trust::Trusted } else { Trust::Syncing })
                    }
                };
                let position =
                    positions.nodes.entry(node).or_insert(NodePosition { mark, partitions: BTreeMap::new() });
                position.partitions.entry(next).or_default().insert(partition);
            }
        }
        let lister = |(node, partitions)| {
            let NodeMark { place, number, .. } = self.nodes[&node].mark;
            Lister { node, from: BatchStart { place, mark: Some(number) }, partitions }
        };
        let listers = listed.into_iter().map(lister).collect();
        positions.flush_times = latest_flush_times(reports);
        let is_new = |(database, time): &(&Database, &u64)| {
            !self.nodes.is_empty() && self.flush_times.get(*database).is_none_or(|old| old < *time)
        };
        let flushed = positions.flush_times.iter().filter(is_new).map(|(database, _)| *database).collect();
        StepPlan { positions, flushed, whole, untrusted, listers }
    }
}

fn latest_flush_times(reports: &BTreeMap<NodeNumber, NodeReport>) -> BTreeMap<Database, u64> {
    let mut times = BTreeMap::new();
    for (database, time) in reports.values().flat_map(|report| &report.flush_times) {
        let latest = times.entry(*database).or_default();
        *latest = (*time).max(*latest);
    }
    times
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use annulus_base::types::{ClusterId, Database, NodeNumber, PartitionId};

    use super::{NodeMark, NodeReport, PartitionSet, Positions};

    fn listing() -> NodeReport {
        NodeReport { unlogged: Some(PartitionSet::default()), ..NodeReport::default() }
    }

    /// Takes a step of one partition on nodes 1 to 3, and returns whether it is read whole.
    fn step(positions: &mut Positions, nodes: &[u16], is_synced: bool) -> bool {
        let synced = is_synced.then_some(PartitionId(0)).into_iter().collect();
        let report = NodeReport { synced, ..listing() };
        let reports = BTreeMap::from_iter(nodes.iter().map(|node| (NodeNumber(*node), report.clone())));
        let plan = positions.plan(&reports, &[[1, 2, 3].map(NodeNumber).into()], 0);
        *positions = plan.positions;
        plan.whole == [PartitionId(0)]
    }

    #[test]
    fn new_replica_is_trusted_after_its_syncs() {
        for is_synced in [false, true] {
            let mut positions = Positions::default();
            assert!(step(&mut positions, &[1, 2], false));
            assert!(!step(&mut positions, &[1, 2, 3], true));
            assert!(!step(&mut positions, &[1, 2, 3], is_synced));
            assert_eq!(step(&mut positions, &[2, 3], true), !is_synced);
            assert!(!step(&mut positions, &[2, 3], false));
        }
    }

    #[test]
    fn survivor_of_a_recovery_is_read_whole() {
        let mut positions = Positions::default();
        step(&mut positions, &[1, 2, 3], false);
        let reports = BTreeMap::from([(NodeNumber(1), listing())]);
        assert_eq!(positions.plan(&reports, &[vec![NodeNumber(1)]], 0).whole, [PartitionId(0)]);
    }

    #[test]
    fn only_a_large_step_of_the_clock_counts() {
        let plan = |old: &Positions, slew, wall_ms| {
            let report = NodeReport { mark: NodeMark { slew, ..NodeMark::default() }, ..listing() };
            old.plan(&BTreeMap::from([(NodeNumber(1), report)]), &[vec![NodeNumber(1)]], wall_ms)
        };
        let first = plan(&Positions::default(), (0, 0), 1000).positions;
        assert_eq!(plan(&first, (2000, 1998), 2000).whole, []);
        let stepped = plan(&first, (5000, 2000), 5000);
        assert_eq!(stepped.whole, [PartitionId(0)]);
        // The step has been absorbed.
        assert_eq!(plan(&stepped.positions, (0, 0), 306_000).whole, []);
    }

    #[test]
    fn replica_that_misses_a_step_stays_trusted() {
        let mut positions = Positions::default();
        assert!(step(&mut positions, &[1, 2, 3], false));
        assert_eq!([[1, 2], [2, 3], [1, 3]].map(|nodes| step(&mut positions, &nodes, false)), [false; 3]);
    }

    #[test]
    fn damaged_or_foreign_positions_are_refused() {
        let cluster = ClusterId([1; 20]);
        let mut positions = Positions::default();
        step(&mut positions, &[1, 2, 3], false);
        positions.flush_times.insert(Database(2), 7);
        let mut bytes = positions.encode(cluster);
        assert_eq!(Positions::decode(&bytes, cluster), Some(positions));
        assert_eq!(Positions::decode(&bytes, ClusterId([2; 20])), None);
        for index in 0..bytes.len() {
            assert_eq!(Positions::decode(&bytes[..index], cluster).is_some(), index == 0);
            bytes[index] ^= 1;
            assert_eq!(Positions::decode(&bytes, cluster), None);
            bytes[index] ^= 1;
        }
    }
}
