//! Autoscaling status: the load of the nodes and the desired cluster size.

use std::collections::BTreeMap;

use annulus_base::types::NodeNumber;
use annulus_kv::topology::{AutoscaleMode, NodeLoad, ScalingAssessment};
use annulus_model::ring::Topology;

/// The autoscaling state that the nodes report.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ScalingStatus {
    /// The controller, which makes the decisions, if it is known.
    pub controller: Option<NodeNumber>,
    /// How its decisions are acted on.
    pub mode: Option<AutoscaleMode>,
    /// The assessment of each data centre.
    pub assessments: Vec<ScalingAssessment>,
    /// The recent load of each node, as last reported.
    pub loads: BTreeMap<NodeNumber, NodeLoad>,
    /// Recent decisions, newest first, each with its wall time in milliseconds.
    pub decisions: Vec<(u64, String)>,
    /// Problems that need an operator's attention.
    pub notices: Vec<String>,
}

impl ScalingStatus {
    /// Returns each data centre of `topology` with its node count, its desired node count and the explanation.
    pub fn dcs<'a>(&'a self, topology: &'a Topology) -> impl ExactSizeIterator<Item = (&'a str, u32, u32, &'a str)> {
        let dcs: Vec<&str> = topology.dcs().into_iter().collect();
        dcs.into_iter().map(|dc| {
            let members = topology.members().iter().filter(|member| member.dc == dc).count() as u32;
            let assessment = self.assessments.iter().find(|assessment| assessment.dc == dc);
            let wanted = assessment.map_or(members, |assessment| assessment.wanted.count(members));
            (dc, members, wanted, assessment.map_or("", |assessment| &assessment.says))
        })
    }
}
