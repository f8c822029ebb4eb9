//! The first step of `RING CHECK`: the members make new handshakes with each other, and report their advisories.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use annulus_base::types::{NodeNumber, plain};
use annulus_kv::coordinator::{Cluster, Rpc};
use annulus_kv::wire::{PeerMessage, topic};
use annulus_model::membership::ProtocolLevel;
use annulus_model::ring::Topology;
use serde::{Deserialize, Serialize};

use crate::command::admin::Admin;
use crate::command::context::Services;
use crate::status::HandshakeReport;

/// The request has the members that are to stop. It is never empty, unlike the other request of its topic.
const PROBE: Rpc<BTreeSet<NodeNumber>, ProbeReport> = Rpc::new(topic::CHECK);
/// Exceeds the time in which a handshake times out.
const PROBE_TIMEOUT: Duration = Duration::from_secs(8);

#[derive(Serialize, Deserialize)]
struct ProbeReport {
    handshakes: HandshakeReport,
    advisories: Vec<String>,
}

/// What the members have found.
pub(super) struct Probes {
    reports: BTreeMap<NodeNumber, ProbeReport>,
    /// Whether the protocol level is too low to ask the other members.
    is_local: bool,
}

impl Services {
    /// Makes the handshakes of another member's `RING CHECK`. Returns `None` if the request is malformed.
    pub async fn answer_probe(&self, request: &[u8]) -> Option<PeerMessage> {
        let stopping = postcard::from_bytes(request).ok()?;
        Some(PROBE.answer(&own_report(&self.admin, stopping).await))
    }
}

async fn own_report(admin: &Arc<dyn Admin>, stopping: BTreeSet<NodeNumber>) -> ProbeReport {
    let handshakes = Arc::clone(admin).test_handshakes(stopping).await;
    ProbeReport { handshakes, advisories: admin.status().advisories.into_iter().map(|it| it.text).collect() }
}

impl Probes {
    pub(super) async fn run(
        admin: &Arc<dyn Admin>,
        cluster: Option<&Cluster>,
        stopping: &BTreeSet<NodeNumber>,
    ) -> Probes {
        let is_local = cluster.is_some_and(|cluster| cluster.level() < ProtocolLevel::HANDSHAKE_CHECKS);
        let others = async {
            let mut reports = BTreeMap::new();
            if !is_local && let Some(cluster) = cluster {
                let mut calls = PROBE.ask_within(cluster, &cluster.responsive_peers(), stopping, PROBE_TIMEOUT);
                while let Some((node, report)) = calls.next().await {
                    reports.insert(node, report);
                }
            }
            reports
        };
        let (mut reports, own) = tokio::join!(others, own_report(admin, stopping.clone()));
        reports.insert(admin.identity().node_number, own);
        Probes { reports, is_local }
    }

    /// Whether `node` should have reported, but has not.
    pub(super) fn lacks(&self, node: NodeNumber) -> bool {
        !self.is_local && !self.reports.contains_key(&node)
    }

    /// The advisories of all members, each once.
    pub(super) fn advisories(&self) -> Vec<String> {
        let all = self.reports.values().flat_map(|report| &report.advisories);
        let mut advisories: BTreeSet<String> = all.map(|text| plain(text).into_owned()).collect();
        if self.is_local {
            let text = "until the upgrade is complete, only the queried node tests its handshakes and max-clients";
            advisories.insert(text.to_owned());
        }
        advisories.into_iter().collect()
    }

    /// Describes why members of `stopping`, or without any, members whose files have changed, could not connect again after a restart.
    pub(super) fn restart_problems(&self, topology: &Topology, stopping: &BTreeSet<NodeNumber>) -> Vec<String> {
        // What is in use says nothing about a node that restarts with other files.
        let has_new_files =
            |node: &NodeNumber| self.reports.get(node).is_some_and(|it| it.handshakes.restart_problems.is_some());
        let mut lines = Vec::new();
        for member in topology.members() {
            let Some(ProbeReport { handshakes, .. }) = self.reports.get(&member.number) else { continue };
            let failures = handshakes.failures.iter().filter(|(peer, _)| {
                let ends = [member.number, **peer];
                ends.iter().any(|end| stopping.contains(end)) && !ends.iter().any(has_new_files)
            });
            let problems = failures.map(|(_, text)| text).chain(handshakes.restart_problems.iter().flatten());
            lines.extend(problems.map(|text| format!("{}: {}", member.name, plain(text))));
        }
        lines
    }
}
