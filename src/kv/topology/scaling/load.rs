//! The load of a node, the total load of a data centre, and the number of nodes that it needs.

use serde::{Deserialize, Serialize};

/// An average load above this percentage is too high.
const HIGH_LOAD: u32 = 70;
/// Scaling out requests enough nodes to bring the load down to this percentage.
const TARGET_LOAD: u32 = 65;
/// A node can be removed if the load of the others would stay below this percentage.
const LOW_LOAD: u32 = 50;
/// The corresponding high and low thresholds for disk usage.
const HIGH_DISK: u32 = 75;
const LOW_DISK: u32 = 60;

const _: () = assert!(
    LOW_LOAD < TARGET_LOAD && TARGET_LOAD < HIGH_LOAD && LOW_DISK < TARGET_LOAD && TARGET_LOAD < HIGH_DISK,
    "scaling must not trigger the opposite change"
);

/// A node's recent load, in percent of its capacity.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeLoad {
    /// CPU usage, relative to the CPU time that it may use.
    pub processor: u16,
    /// Utilisation of its busiest reactor.
    pub reactor: u16,
    /// The share of time in which writes were stalled by flushes and compaction.
    pub waits: u16,
}

impl NodeLoad {
    /// The highest of the three, which is the node's bottleneck.
    #[must_use]
    pub fn load(&self) -> u16 {
        self.processor.max(self.reactor).max(self.waits)
    }
}

/// The total load of a data centre's nodes.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct DcLoad {
    /// The number of nodes.
    pub(super) nodes: u32,
    /// The sum of their loads.
    load: u32,
    /// The load of the busiest.
    highest: u32,
    /// The sums of the components: CPU, busiest reactor and write stalls.
    parts: [u32; 3],
    /// The usage of the fullest disk.
    disk: u32,
}

impl DcLoad {
    /// Sums up the nodes, each given as its load and disk usage.
    pub(super) fn from_nodes(nodes: impl Iterator<Item = (NodeLoad, u32)>) -> DcLoad {
        let mut all = DcLoad::default();
        for (node_load, disk) in nodes {
            all.nodes += 1;
            all.highest = all.highest.max(u32::from(node_load.load()));
            all.load += u32::from(node_load.load());
            let parts = [node_load.processor, node_load.reactor, node_load.waits];
            all.parts.iter_mut().zip(parts).for_each(|(sum, part)| *sum += u32::from(part));
            all.disk = all.disk.max(disk);
        }
        all
    }

    /// Returns whether there are too few nodes for the load.
    pub(super) fn is_high(&self) -> bool {
        self.is_busy() || self.needs_disk_space()
    }

    pub(super) fn is_busy(&self) -> bool {
        self.load > HIGH_LOAD * self.nodes
    }

    pub(super) fn needs_disk_space(&self) -> bool {
        self.disk > HIGH_DISK
    }

    pub(super) fn has_busy_node(&self) -> bool {
        self.highest > HIGH_LOAD
    }

    /// Returns whether one node fewer would suffice.
    pub(super) fn is_low(&self) -> bool {
        let rest = self.nodes.saturating_sub(1);
        self.load < LOW_LOAD * rest && self.disk * self.nodes < LOW_DISK * rest
    }

    /// The number of nodes to add.
    pub(super) fn nodes_to_add(&self) -> u32 {
        let for_disks = if self.disk > HIGH_DISK { (self.disk * self.nodes).div_ceil(TARGET_LOAD) } else { 0 };
        let needed = self.load.div_ceil(TARGET_LOAD).max(for_disks);
        needed.saturating_sub(self.nodes).clamp(1, (self.nodes / 2).max(1))
    }

    /// Describes the current load and the load expected with `then` nodes. `time` says how long the load has lasted.
    pub(super) fn describe(&self, then: u32, time: &str) -> String {
        let nodes = self.nodes.max(1);
        let then = then.max(1);
        let (name, of, sum) = if self.disk > HIGH_DISK && self.load <= HIGH_LOAD * self.nodes {
            ("fullest disk", "of", self.disk * nodes)
        } else {
            let names = ["CPU", "busiest reactor", "write stalls"];
            let greatest = self.parts.iter().zip(names).max_by_key(|(sum, _)| **sum);
            (greatest.map_or("load", |(_, name)| name), "averaged over", self.load)
        };
        let percent = |nodes: u32| (sum + nodes / 2) / nodes;
        let s = if nodes == 1 { "" } else { "s" };
        let now = format!("{name} {} %{time} {of} {nodes} node{s}", percent(nodes));
        if then == nodes { now } else { format!("{now}, {then} would be at {} %", percent(then)) }
    }
}
