//! RING CHECK: asks all members whether anything is wrong, or whether some of them can be stopped now.
//!
//! Gossip would not do: it is seconds old, and in a rolling restart the last seconds matter. For the same reason each member
//! pings all others.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use annulus_base::types::{Args, NodeNumber, plain};
use annulus_kv::coordinator::{Cluster, Coordinator, Rpc};
use annulus_kv::wire::{PeerMessage, topic};
use annulus_model::membership::ProtocolLevel;
use annulus_model::quorum::{ConsistencyLevel, lost_quorums};
use annulus_model::ring::Topology;
use annulus_resp::{Protocol, Reply};
use futures_util::future::join_all;
use serde::{Deserialize, Serialize};

use crate::command::arguments::is_word;
use crate::command::cluster::ring::links::Links;
use crate::command::cluster::ring::number_field;
use crate::command::context::{FinishContext, FinishResult, PlanContext, Services};
use crate::command::error::{CommandError, Result};

const REPORT: Rpc<(), MemberReport> = Rpc::new(topic::CHECK);

/// What a member says about itself.
#[derive(Default, Serialize, Deserialize)]
struct MemberReport {
    /// Why quorums cannot rely on it.
    fault: Option<String>,
    warnings: Vec<String>,
}

/// The reports of the members that have answered.
type Reports = BTreeMap<NodeNumber, MemberReport>;

#[derive(Default)]
struct Verdict {
    problems: Vec<String>,
    /// Whether the check would fail even if all members were well.
    is_permanent: bool,
}

impl Services {
    /// Answers another member's `RING CHECK`.
    pub(crate) fn answer_check(&self) -> PeerMessage {
        REPORT.answer(&own_report(self))
    }
}

fn own_report(services: &Services) -> MemberReport {
    let status = services.admin.status();
    let cluster = services.coordinator.cluster();
    let behind = cluster.map_or(0, |cluster| cluster.stats().catch_ups.running.load(Ordering::Relaxed));
    let faults = [
        services.admin.unready_reason(),
        (!status.store.accepts_writes).then(|| "the node's disk accepts no new values".to_owned()),
        status.store.damage.first().cloned(),
        (behind > 0).then(|| format!("the node is catching up with {behind} large collections")),
    ];
    let hints: u64 = status.hints.iter().flat_map(|hints| &hints.store.nodes).map(|(_, held)| held.count).sum();
    let mut warnings: Vec<_> = status.refusals.into_iter().chain(status.warnings).map(|it| it.text).collect();
    warnings.extend((hints > 0).then(|| format!("undelivered hints for other members: {hints}")));
    MemberReport { fault: faults.into_iter().flatten().next(), warnings }
}

async fn add_peer_reports(cluster: &Cluster, reports: &mut Reports) {
    let peers = cluster.responsive_peers();
    if cluster.level() < ProtocolLevel::DIAGNOSTICS {
        // Release 0.2.0 cannot be asked.
        let quarantine = cluster.quarantine();
        for node in peers {
            let fault = quarantine.suspects.contains_key(&node).then(|| "the node is quarantined".to_owned());
            reports.insert(node, MemberReport { fault, ..MemberReport::default() });
        }
        return;
    }
    let mut calls = REPORT.ask(cluster, &peers, &());
    while let Some((node, report)) = calls.next().await {
        reports.insert(node, report);
    }
}

/// Has the members that have reported test their links. Quorums cannot rely on one that fails to.
async fn test_links(coordinator: &Coordinator, cluster: &Cluster, reports: &mut Reports) -> Links {
    let mut links = Links::default();
    if cluster.level() < ProtocolLevel::LEADER_REQUESTS {
        return links;
    }
    let results = join_all(reports.keys().map(|node| coordinator.test_links_of(cluster, *node))).await;
    for ((node, report), silent) in reports.iter_mut().zip(results) {
        if let Some(silent) = silent {
            links.silent.insert(*node, silent);
        } else {
            report.fault.get_or_insert_with(|| "the node has not tested its links".to_owned());
        }
    }
    links
}

/// Returns a line for each member that quorums cannot rely on.
fn faults(topology: &Topology, reports: &Reports) -> BTreeMap<NodeNumber, String> {
    let lines = topology.members().iter().filter_map(|member| {
        let fault =
            reports.get(&member.number).map_or(Some("the node does not answer"), |report| report.fault.as_deref())?;
        Some((member.number, format!("{}: {}", member.name, plain(fault))))
    });
    lines.collect()
}

fn check_cluster(topology: &Topology, reports: &Reports, links: &Links) -> Verdict {
    let mut problems: Vec<String> = faults(topology, reports).into_values().collect();
    problems.extend(links.describe(topology));
    for member in topology.members() {
        let warnings = reports.get(&member.number).into_iter().flat_map(|report| &report.warnings);
        problems.extend(warnings.map(|warning| format!("{}: {}", member.name, plain(warning))));
    }
    let misplaced = topology.progress(&BTreeSet::new()).misplaced;
    problems.extend((misplaced > 0).then(|| format!("{misplaced} partitions have yet to move")));
    Verdict { problems, is_permanent: false }
}

fn check_stop(
    topology: &Topology,
    reports: &Reports,
    links: &Links,
    levels: &[ConsistencyLevel],
    stopping: &BTreeSet<NodeNumber>,
) -> Verdict {
    let faults = faults(topology, reports);
    let absent = faults.keys().copied().collect();
    let lost = lost_quorums(topology, levels, stopping, &absent);
    let lost_by_some = links.lost_quorums(topology, levels, stopping, &absent);
    if lost.is_empty() && lost_by_some.is_empty() {
        return Verdict::default();
    }
    let is_permanent = !topology.is_moving()
        && lost_by_some.is_empty()
        && lost == lost_quorums(topology, levels, stopping, &BTreeSet::new());
    let causes = faults.into_values().chain(links.describe(topology));
    Verdict { problems: lost.into_iter().chain(lost_by_some).chain(causes).collect(), is_permanent }
}

/// Returns the members that follow `STOP`, by default `me`.
fn parse_stop(args: Args<'_>, topology: &Topology, me: NodeNumber) -> Result<Option<BTreeSet<NodeNumber>>> {
    let find = |name: &[u8]| {
        let member = topology.members().iter().find(|member| member.name.as_bytes() == name);
        let unknown =
            || CommandError::line(format!("ERR no node is named '{:.64}'", plain(&String::from_utf8_lossy(name))));
        member.map(|member| member.number).ok_or_else(unknown)
    };
    match args.count() {
        2 => Ok(None),
        _ if !is_word(args.get(2), "STOP") => Err(CommandError::SYNTAX),
        3 => Ok(Some(BTreeSet::from([me]))),
        _ => args.iter().skip(3).map(find).collect::<Result<BTreeSet<_>>>().map(Some),
    }
}

/// `RING CHECK [STOP [node ...]]`
pub(super) fn plan_check(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    let services = planning.services;
    let me = services.admin.identity().node_number;
    let stopping = parse_stop(args, &services.topology.topology(), me)?;
    // Updates and transactions need a majority at any level.
    let levels = [ConsistencyLevel::Quorum, services.levels.read().0, services.levels.write().0];
    let mut reports = Reports::from([(me, own_report(services))]);
    let coordinator = Arc::clone(&services.coordinator);
    let current = Arc::clone(&services.topology);
    let protocol = if planning.session.protocol == 3 { Protocol::Resp3 } else { Protocol::Resp2 };
    planning.batch.wait_for_bytes(async move {
        let mut links = Links::default();
        if let Some(cluster) = coordinator.cluster() {
            add_peer_reports(cluster, &mut reports).await;
            links = test_links(&coordinator, cluster, &mut reports).await;
        }
        let verdict = match stopping {
            Some(stopping) => check_stop(&current.topology(), &reports, &links, &levels, &stopping),
            None => check_cluster(&current.topology(), &reports, &links),
        };
        let mut out = Vec::new();
        put_verdict(&verdict, &mut Reply::new(&mut out, protocol));
        Ok(out)
    });
    Ok(())
}

fn put_verdict(verdict: &Verdict, reply: &mut Reply<'_>) {
    reply.map(3);
    number_field(reply, "ok", u64::from(verdict.problems.is_empty()));
    number_field(reply, "permanent", u64::from(verdict.is_permanent));
    reply.bulk(b"problems");
    reply.array(verdict.problems.len());
    verdict.problems.iter().for_each(|problem| reply.bulk(problem.as_bytes()));
}

pub(super) fn finish_check(finishing: &mut FinishContext<'_>) -> FinishResult {
    let reply = std::mem::take(&mut finishing.batch.phase_state().bytes);
    finishing.reply.raw(&reply);
    FinishResult::Done
}
