//! The load report that each node gossips, and the autoscaling status derived from all reports.
//!
//! The value is encoded with postcard and contains, in order: the load (percentages for CPU, the busiest reactor and
//! write stalls); the autoscale mode with the minimum and maximum node count; and, on the controller only, the
//! assessment of each data centre and the recent decisions. One more byte, which older releases omit and ignore, has the
//! hottest key's share.

use std::collections::BTreeMap;

use annulus_base::types::NodeNumber;
use annulus_frontend::status::ScalingStatus;
use annulus_kv::gossip::Gossip;
use annulus_kv::topology::{AutoscaleMode, AutoscaleRules, NodeLoad, ScalingAssessment};
use annulus_model::membership::{Key, Liveness, MAX_VALUE_BYTES};
use annulus_model::ring::{MAX_NAME_BYTES, Member, Topology};
use serde::{Deserialize, Serialize};

/// The most data centres in one report.
const MAX_DATA_CENTRES: usize = 24;
/// The most decisions in one report.
const MAX_DECISIONS: usize = 10;
const MAX_MESSAGE_BYTES: usize = 300;

const _: () = assert!(
    MAX_DATA_CENTRES * (MAX_NAME_BYTES + MAX_MESSAGE_BYTES + 32) + MAX_DECISIONS * (MAX_MESSAGE_BYTES + 16) + 64
        <= MAX_VALUE_BYTES,
    "the decisions fit into a gossip value"
);

/// The value that a node gossips under [`Key::SCALING`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct LoadReport {
    pub(super) load: NodeLoad,
    /// The mode, and the minimum and maximum node count.
    rules: (u8, u32, u32),
    decided: Option<ScalingDecisions>,
    #[serde(skip)]
    pub(super) hot_key_percent: u8,
}

/// The controller's scaling decisions.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct ScalingDecisions {
    pub(super) assessments: Vec<ScalingAssessment>,
    /// Newest first, each with its wall-clock time in milliseconds.
    pub(super) decisions: Vec<(u64, String)>,
}

impl LoadReport {
    pub(super) fn new(load: NodeLoad, rules: &AutoscaleRules, decided: Option<&ScalingDecisions>) -> LoadReport {
        let short = |text: &str| {
            let letters = text.char_indices().take_while(|(at, letter)| at + letter.len_utf8() <= MAX_MESSAGE_BYTES);
            letters.map(|(_, letter)| letter).collect::<String>()
        };
        let assessment =
            |assessment: &ScalingAssessment| ScalingAssessment { says: short(&assessment.says), ..assessment.clone() };
        let decided = decided.map(|decided| ScalingDecisions {
            assessments: decided.assessments.iter().take(MAX_DATA_CENTRES).map(assessment).collect(),
            decisions: decided.decisions.iter().take(MAX_DECISIONS).map(|(ms, says)| (*ms, short(says))).collect(),
        });
        LoadReport { load, rules: (rules.mode as u8, rules.min_nodes, rules.max_nodes), decided, hot_key_percent: 0 }
    }

    pub(super) fn encode(&self) -> Vec<u8> {
        postcard::to_vec(&(self, self.hot_key_percent)).expect("encoding to memory cannot fail")
    }

    /// Decodes a report. Returns `None` if the bytes are malformed.
    pub(super) fn decode(bytes: &[u8]) -> Option<LoadReport> {
        let (report, rest) = postcard::take_from_bytes::<LoadReport>(bytes).ok()?;
        Some(LoadReport { hot_key_percent: rest.first().copied().unwrap_or(0), ..report })
    }

    /// Returns the report that `member` gossips.
    pub(super) fn from_gossip(gossip: &Gossip, member: &Member) -> Option<LoadReport> {
        LoadReport::decode(&gossip.value(member.id, Key::SCALING)?)
    }
}

/// Combines the reports of all members into the autoscaling status.
pub(crate) fn status(gossip: &Gossip, topology: &Topology) -> ScalingStatus {
    let view = gossip.view();
    let report =
        topology.members().iter().filter_map(|member| Some((member, LoadReport::from_gossip(gossip, member)?)));
    let report: Vec<(&Member, LoadReport)> = report.collect();
    let is_up = |member: &Member| !matches!(view.liveness(member.id), Some(Liveness::Down(_)));
    // A former controller withdraws its decisions, but may do so slightly late.
    let decided = |(member, report): &&(&Member, LoadReport)| report.decided.is_some() && is_up(member);
    let Some((controller, decider)) = report.iter().filter(decided).min_by_key(|(member, _)| member.number) else {
        return ScalingStatus { loads: loads(&report), ..ScalingStatus::default() };
    };
    let ScalingDecisions { assessments, decisions } = decider.decided.clone().unwrap_or_default();
    let others = report.iter().filter(|(member, other)| other.rules != decider.rules && is_up(member));
    let others: Vec<&str> = others.map(|(member, _)| member.name.as_str()).collect();
    let mut notices: Vec<String> = assessments
        .iter()
        .filter(|assessment| assessment.is_notice)
        .map(|assessment| assessment.says.clone())
        .collect();
    if !others.is_empty() {
        let (others, name) = (others.join(", "), &controller.name);
        notices.push(format!(
            "autoscale settings on {others} differ from those on the controller, {name}: use the same on all nodes"
        ));
    }
    ScalingStatus {
        controller: Some(controller.number),
        mode: [AutoscaleMode::Off, AutoscaleMode::Advise, AutoscaleMode::On]
            .into_iter()
            .find(|mode| *mode as u8 == decider.rules.0),
        assessments,
        loads: loads(&report),
        decisions,
        notices,
    }
}

fn loads(report: &[(&Member, LoadReport)]) -> BTreeMap<NodeNumber, NodeLoad> {
    report.iter().map(|(member, report)| (member.number, report.load)).collect()
}

#[cfg(test)]
mod tests {
    use annulus_kv::topology::{AutoscaleRules, NodeLoad, ScalingAssessment};
    use annulus_model::membership::MAX_VALUE_BYTES;

    use super::{LoadReport, ScalingDecisions};

    #[test]
    fn load_report_round_trips_and_fits_gossip_value() {
        let load = NodeLoad { processor: 71, reactor: 90, waits: 0 };
        let report = LoadReport::new(load, &AutoscaleRules::default(), None);
        let older = postcard::to_vec(&report).unwrap();
        assert_eq!(LoadReport::decode(&older).as_ref(), Some(&report));
        let report = LoadReport { hot_key_percent: 80, ..report };
        assert!(report.encode().len() < 16 && LoadReport::decode(&report.encode()) == Some(report));
        let assessment =
            ScalingAssessment { dc: "x".repeat(64), says: "\u{1f600}".repeat(1000), ..ScalingAssessment::default() };
        let decided = ScalingDecisions {
            assessments: vec![assessment; 99],
            decisions: vec![(u64::MAX, "\u{1f600}".repeat(1000)); 99],
        };
        let report = LoadReport::new(load, &AutoscaleRules::default(), Some(&decided));
        assert!(report.encode().len() <= MAX_VALUE_BYTES, "{}", report.encode().len());
        assert_eq!(LoadReport::decode(&report.encode()), Some(report));
        assert_eq!(LoadReport::decode(&[0xff]), None);
    }
}
