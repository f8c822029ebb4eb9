//! The conditions that block scaling even though the load calls for it.

use annulus_base::types::NodeNumber;
use annulus_model::ring::{Member, Topology};

use crate::topology::scaling::ClusterObservation;

/// The reason why no scaling happens.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ScalingBlocker {
    /// This member is down.
    Down(NodeNumber),
    /// This member is leaving.
    Leaving(NodeNumber),
    /// Some partitions are not yet at their planned placement.
    Moving,
    /// Clocks are skewed.
    ClockSkew,
    /// This member has not reported its load.
    NoLoadReport(NodeNumber),
    /// The previous change was too recent.
    Cooldown,
    /// The data centre has the maximum number of nodes.
    AtMaximum,
    /// One key causes most of the load, and more nodes would not give it more replicas.
    HotKey,
}

impl ScalingBlocker {
    /// Returns the condition that currently blocks scaling in the whole cluster, if any.
    pub(super) fn find(topology: &Topology, observed: &ClusterObservation) -> Option<ScalingBlocker> {
        let found = |matches: &dyn Fn(&Member) -> bool| {
            topology.members().iter().find(|member| matches(member)).map(|member| member.number)
        };
        let down = found(&|member| observed.node(member.number).is_down).map(ScalingBlocker::Down);
        let leaves = found(&|member| member.is_leaving).map(ScalingBlocker::Leaving);
        let moving = (topology.is_moving() || observed.misplaced > 0).then_some(ScalingBlocker::Moving);
        let clocks = observed.has_clock_skew.then_some(ScalingBlocker::ClockSkew);
        let silent = found(&|member| observed.node(member.number).load.is_none()).map(ScalingBlocker::NoLoadReport);
        down.or(leaves).or(moving).or(clocks).or(silent)
    }

    /// Describes the blocker for operators.
    pub(super) fn describe(self, topology: &Topology, most: u32) -> String {
        let name = |node| topology.member(node).map_or("a node", |member| &member.name);
        match self {
            ScalingBlocker::Down(node) => format!("{} is down", name(node)),
            ScalingBlocker::Leaving(node) => format!("{} is leaving", name(node)),
            ScalingBlocker::Moving => "rebalancing is in progress".to_owned(),
            ScalingBlocker::ClockSkew => "the clocks of the nodes do not agree".to_owned(),
            ScalingBlocker::NoLoadReport(node) => format!("{} has not reported its load yet", name(node)),
            ScalingBlocker::Cooldown => "cooling down after the last change".to_owned(),
            ScalingBlocker::HotKey => {
                "one hot key is the limit, so more nodes would not help; see RING HOTKEYS".to_owned()
            }
            ScalingBlocker::AtMaximum => format!("autoscale-max is {most}"),
        }
    }
}
