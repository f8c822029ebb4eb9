//! The autoscaler, which derives the number of nodes that each data centre should have from its load. It is a pure
//! function of the topology, the observed state of the nodes and the time. The controller calls it.
//!
//! | condition | duration | action |
//! | --- | --- | --- |
//! | the average load is above 70 %, or a disk is more than 75 % full | [`AutoscaleRules::window`] | add enough nodes to reach 65 %, at most 50 % more |
//! | with one node fewer, the load would be below 50 % and every disk below 60 % | 10 times that | remove one node |
//! | exactly one member is down | 5 times that | replace it with a node that has since joined its zone |
//!
//! A change is followed by a cooldown of twice the time that it took. The cooldown is at least 5/3 of the window before
//! nodes are added, and at least ten windows before one is removed. The thresholds apply to the load expected after a
//! change, so that no change undoes the previous one.
//!
//! Reading order: `load.rs` (a data centre's total load), `dc_scaler.rs` (its decisions), `wanted.rs` (the published
//! node count), `blocker.rs` (why nothing is done).
//!
//! Invariant: no node is added or removed while a member is down, is leaving or has not reported its load, while
//! partitions are moving, or while clocks are skewed. Only one node leaves at a time. No data centre shrinks below the
//! replication factor or the configured minimum, or grows beyond the maximum.
//!
//! Invariant: no state here has to survive a change of controller. The next controller measures again.

mod blocker;
mod dc_scaler;
mod load;
#[cfg(test)]
mod tests;
mod wanted;

use std::collections::BTreeMap;
use std::time::Duration;

use annulus_base::types::{NodeId, NodeNumber};
use annulus_model::ring::{Member, Topology};
use serde::{Deserialize, Serialize};

use crate::topology::scaling::blocker::ScalingBlocker;
use crate::topology::scaling::dc_scaler::{DcScaler, DcView};

pub use load::NodeLoad;
pub(crate) use wanted::WantedNodes;

/// Whether the autoscaler's decisions are carried out.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum AutoscaleMode {
    /// No decisions are made.
    Off,
    /// Decisions are only reported.
    #[default]
    Advise,
    /// Decisions are carried out.
    On,
}

impl AutoscaleMode {
    /// Returns the name shown to users.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            AutoscaleMode::Off => "off",
            AutoscaleMode::Advise => "advise",
            AutoscaleMode::On => "on",
        }
    }
}

/// How the node to remove is chosen.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ScaleInPolicy {
    /// The newest node of the zone with the most nodes.
    #[default]
    Last,
    /// The node whose name ends in the highest number. For orchestrators that reuse names and stop the highest first.
    Highest,
}

/// The autoscaler's settings.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct AutoscaleRules {
    /// Whether decisions are carried out.
    pub mode: AutoscaleMode,
    /// Minimum number of nodes per data centre.
    pub min_nodes: u32,
    /// Maximum number of nodes per data centre; zero means no limit.
    pub max_nodes: u32,
    /// How the node to remove is chosen.
    pub scale_in: ScaleInPolicy,
    /// How long the load must stay high before nodes are requested. All other durations are multiples of it.
    pub window: Duration,
}

/// The observed state of one member.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct NodeObservation {
    /// Its reported load, if it has reported one.
    pub load: Option<NodeLoad>,
    /// How full its disk is, in percent.
    pub disk: u32,
    /// Whether several members consider it down.
    pub is_down: bool,
}

/// The observed state of the cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClusterObservation {
    /// Monotonic time.
    pub now: Duration,
    /// The members.
    pub nodes: BTreeMap<NodeNumber, NodeObservation>,
    /// The number of partitions not yet at their planned placement.
    pub misplaced: u32,
    /// Whether a clock is wrong, or two clocks are too far apart.
    pub has_clock_skew: bool,
    /// What the clients of each member send, where that is known.
    pub traffic: BTreeMap<NodeNumber, ClientTraffic>,
}

/// The recent commands of one node's clients, wherever they were executed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClientTraffic {
    /// Their rate.
    pub commands_per_second: u64,
    /// The share of their key accesses that went to the hottest key.
    pub hot_key_percent: u8,
}

impl ClusterObservation {
    fn node(&self, node: NodeNumber) -> NodeObservation {
        self.nodes.get(&node).copied().unwrap_or_default()
    }
}

/// A data centre's scaling status, as published to all members.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ScalingAssessment {
    /// The data centre's name.
    pub dc: String,
    /// The number of nodes that it should have.
    pub wanted: WantedNodes,
    /// The decision and its reason, or the reason why there is none.
    pub says: String,
    /// Whether an operator should act: requested nodes have not arrived, or the maximum has been reached.
    pub is_notice: bool,
}

/// The decision for one data centre.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ScalingDecision {
    /// Its status.
    pub status: ScalingAssessment,
    /// Whether the decision differs from the previous one, and is more than "nothing to do".
    pub is_new: bool,
    /// The node that must leave.
    pub leaver: Option<NodeId>,
}

/// The autoscaling state that the controller keeps between calls.
#[derive(Debug, Default)]
pub struct Autoscaler {
    scalers: BTreeMap<String, DcScaler>,
    /// For each down member: since when it is down, and the highest node number at that time.
    down: BTreeMap<NodeNumber, (Duration, NodeNumber)>,
    /// Whether nothing blocked scaling at the previous call.
    was_unblocked: bool,
}

impl Autoscaler {
    /// Returns the current decision for each data centre, in name order.
    #[must_use]
    pub fn decide(
        &mut self,
        topology: &Topology,
        observed: &ClusterObservation,
        rules: &AutoscaleRules,
    ) -> Vec<ScalingDecision> {
        if rules.mode == AutoscaleMode::Off {
            *self = Autoscaler::default();
            return topology.dcs().into_iter().map(|dc| disabled_decision(topology, dc)).collect();
        }
        self.track_down_nodes(topology, observed);
        let mut blocker = ScalingBlocker::find(topology, observed);
        if blocker.is_none() && !self.was_unblocked {
            // Load measured while scaling was blocked says little about what follows.
            self.scalers.values_mut().for_each(DcScaler::reset_measurements);
        }
        self.was_unblocked = blocker.is_none();
        self.scalers.retain(|dc, _| topology.dcs().contains(dc.as_str()));
        let mut decisions = Vec::new();
        for dc in topology.dcs() {
            let view = DcView { topology, observed, rules, dc, blocker, down: &self.down };
            let decision = self.scalers.entry(dc.to_owned()).or_default().decide(&view);
            if rules.mode == AutoscaleMode::On {
                let leaver = decision.leaver.and_then(|id| topology.member_by_id(id));
                blocker = blocker.or(leaver.map(|leaver| ScalingBlocker::Leaving(leaver.number)));
            }
            decisions.push(decision);
        }
        decisions
    }

    fn track_down_nodes(&mut self, topology: &Topology, observed: &ClusterObservation) {
        let last = topology.members().iter().map(|member| member.number).max().unwrap_or(NodeNumber(0));
        let is_down = |member: &&Member| observed.node(member.number).is_down;
        let down = topology.members().iter().filter(is_down).map(|member| member.number);
        let since = |node| self.down.get(&node).copied().unwrap_or((observed.now, last));
        self.down = down.map(|node| (node, since(node))).collect();
    }
}

fn members_of<'a>(topology: &'a Topology, dc: &'a str) -> impl Iterator<Item = &'a Member> {
    topology.members().iter().filter(move |member| member.dc == dc)
}

fn disabled_decision(topology: &Topology, dc: &str) -> ScalingDecision {
    let wanted = WantedNodes::unchanged(members_of(topology, dc).count() as u32);
    let status = ScalingAssessment { dc: dc.to_owned(), wanted, says: "autoscale is off".to_owned(), is_notice: false };
    ScalingDecision { status, is_new: false, leaver: None }
}
