//! RING CHECK and RING RESERVE: ask all members whether anything is wrong, or whether some of them can be stopped now.
//!
//! Gossip would not do: it is seconds old, and in a rolling restart the last seconds matter. For the same reason each member
//! pings all others, and makes new handshakes (`probes.rs`).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use annulus_base::types::{Args, NodeNumber, plain};
use annulus_kv::coordinator::{Cluster, Coordinator, Rpc};
use annulus_kv::replica::Failure;
use annulus_kv::topology::CurrentTopology;
use annulus_kv::wire::{PeerMessage, topic};
use annulus_model::quorum::{ConsistencyLevel, lost_quorums};
use annulus_model::ring::Topology;
use annulus_resp::{Protocol, Reply};
use futures_util::future::join_all;
use serde::{Deserialize, Serialize};

use crate::command::SharedScripts;
use crate::command::admin::Admin;
use crate::command::arguments::{integer, is_word};
use crate::command::cluster::diagnostics::node_status;
use crate::command::cluster::ring::links::Links;
use crate::command::cluster::ring::number_field;
use crate::command::cluster::ring::probes::Probes;
use crate::command::cluster::ring::reservations::{Reservations, wall_ms};
use crate::command::context::{FinishContext, FinishResult, PlanContext, Services};
use crate::command::error::{CommandError, Result};

const REPORT: Rpc<(), MemberReport> = Rpc::new(topic::CHECK);
const MAX_RESERVE_SECONDS: i64 = 3600;
/// How often a check runs if other reservations are made meanwhile.
const RESERVE_ATTEMPTS: usize = 3;

/// What a member says about itself.
#[derive(Clone, Default, Serialize, Deserialize)]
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
    /// They do not fail the check.
    advisories: Vec<String>,
}

impl Verdict {
    fn failed(problem: String) -> Verdict {
        Verdict { problems: vec![problem], ..Verdict::default() }
    }
}

/// The members that are to stop.
struct Stop {
    nodes: BTreeSet<NodeNumber>,
    /// For how long to reserve their stop, if at all.
    reserve_seconds: Option<u64>,
}

/// One `RING CHECK`.
struct Check {
    admin: Arc<dyn Admin>,
    coordinator: Arc<Coordinator>,
    current: Arc<CurrentTopology>,
    scripts: Arc<SharedScripts>,
    levels: [ConsistencyLevel; 3],
    stop: Option<Stop>,
}

impl Services {
    /// Answers another member's `RING CHECK`.
    pub fn answer_check(&self) -> PeerMessage {
        let mut report = own_report(&*self.admin, &self.coordinator, &self.shared_scripts);
        // A member of release 0.3.0 does not read the reservations itself.
        let reservations = Reservations::read(&self.coordinator, self.topology.topology().metadata());
        report.fault = report.fault.or_else(|| reservations.fault(self.admin.identity().node_number));
        REPORT.answer(&report)
    }
}

fn own_report(admin: &dyn Admin, coordinator: &Coordinator, scripts: &SharedScripts) -> MemberReport {
    let status = node_status(admin, scripts);
    let cluster = coordinator.cluster();
    let behind = cluster.map_or(0, |cluster| cluster.stats().catch_ups.running.load(Ordering::Relaxed));
    let faults = [
        admin.unready_reason(),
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
    let mut calls = REPORT.ask(cluster, &peers, &());
    while let Some((node, report)) = calls.next().await {
        reports.insert(node, report);
    }
}

/// Has the members that have reported test their links. Quorums cannot rely on one that fails to.
async fn test_links(coordinator: &Coordinator, reports: &mut Reports) -> Links {
    let mut links = Links::default();
    let Some(leader) = coordinator.leader() else {
        return links;
    };
    let results = join_all(reports.keys().map(|node| leader.test_links_of(*node))).await;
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
    Verdict { problems, ..Verdict::default() }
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
    Verdict {
        problems: lost.into_iter().chain(lost_by_some).chain(causes).collect(),
        is_permanent,
        advisories: Vec::new(),
    }
}

impl Check {
    async fn run(self) -> std::result::Result<Verdict, Failure> {
        for _ in 0..RESERVE_ATTEMPTS {
            // Read before the members report. Otherwise a report from before a stop could count once the node has restarted.
            let reservations = Reservations::read(&self.coordinator, self.current.topology().metadata());
            let verdict = self.judge(&reservations).await;
            let stop = self.stop.as_ref().filter(|_| verdict.problems.is_empty());
            let (Some(Stop { nodes, reserve_seconds: Some(seconds) }), Some(cluster)) =
                (stop, self.coordinator.cluster())
            else {
                return Ok(verdict);
            };
            let update = reservations.add(cluster, nodes, wall_ms(&self.coordinator) + *seconds * 1000);
            match self.admin.update_metadata(update).await {
                Err(Failure::Unchanged) => {}
                // An error would end the wait of a stop hook.
                Err(Failure::Refused(why)) => {
                    return Ok(Verdict::failed(format!("the reservation cannot be stored: {why}")));
                }
                result => return result.map(|()| verdict),
            }
        }
        Ok(Verdict::failed("other nodes are making reservations to stop".to_owned()))
    }

    async fn judge(&self, reservations: &Reservations) -> Verdict {
        let stopping = self.stop.as_ref().map(|stop| stop.nodes.clone()).unwrap_or_default();
        // First, because the members' warnings include the outcome.
        let probes = Probes::run(&self.admin, self.coordinator.cluster().map(Arc::as_ref), &stopping).await;
        let own = own_report(&*self.admin, &self.coordinator, &self.scripts);
        let mut reports = Reports::from([(self.admin.identity().node_number, own)]);
        let mut links = Links::default();
        if let Some(cluster) = self.coordinator.cluster() {
            add_peer_reports(cluster, &mut reports).await;
            links = test_links(&self.coordinator, &mut reports).await;
        }
        for (node, report) in &mut reports {
            report.fault = reservations.fault(*node).or(report.fault.take());
            if probes.lacks(*node) {
                report.fault.get_or_insert_with(|| "the node has not tested its handshakes".to_owned());
            }
        }
        let topology = self.current.topology();
        let mut verdict = if self.stop.is_none() {
            Verdict { advisories: probes.advisories(), ..check_cluster(&topology, &reports, &links) }
        } else {
            check_stop(&topology, &reports, &links, &self.levels, &stopping)
        };
        verdict.problems.extend(probes.restart_problems(&topology, &stopping));
        verdict
    }
}

/// Parses the members that follow `STOP` or the seconds, by default this node.
fn parse_nodes(services: &Services, args: Args<'_>) -> Result<BTreeSet<NodeNumber>> {
    let topology = services.topology.topology();
    let find = |name: &[u8]| {
        let member = topology.members().iter().find(|member| member.name.as_bytes() == name);
        let unknown =
            || CommandError::line(format!("ERR no node is named '{:.64}'", plain(&String::from_utf8_lossy(name))));
        member.map(|member| member.number).ok_or_else(unknown)
    };
    let mut nodes = args.iter().skip(3).map(find).collect::<Result<BTreeSet<_>>>()?;
    if nodes.is_empty() {
        nodes.insert(services.admin.identity().node_number);
    }
    Ok(nodes)
}

fn parse_seconds(word: &[u8]) -> Result<u64> {
    match integer(word)? {
        seconds @ 1..=MAX_RESERVE_SECONDS => Ok(seconds.unsigned_abs()),
        _ => Err(CommandError::line(format!("ERR a reservation lasts from 1 to {MAX_RESERVE_SECONDS} seconds"))),
    }
}

/// `RING CHECK [STOP [node ...]]`
pub(super) fn plan_check(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    let stop = match args.count() {
        2 => None,
        _ if is_word(args.get(2), "STOP") => {
            Some(Stop { nodes: parse_nodes(planning.services, args)?, reserve_seconds: None })
        }
        _ => return Err(CommandError::SYNTAX),
    };
    start_check(planning, stop);
    Ok(())
}

/// `RING RESERVE seconds [node ...]`. It is a command of its own, so that a user who may only check cannot hold up stops.
pub(super) fn plan_reserve(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    let reserve_seconds = Some(parse_seconds(args.get(2))?);
    let nodes = parse_nodes(planning.services, args)?;
    start_check(planning, Some(Stop { nodes, reserve_seconds }));
    Ok(())
}

fn start_check(planning: &mut PlanContext<'_>, stop: Option<Stop>) {
    let services = planning.services;
    let restore = stop.is_none().then(|| services.restore_concern());
    let check = Check {
        admin: Arc::clone(&services.admin),
        coordinator: Arc::clone(&services.coordinator),
        current: Arc::clone(&services.topology),
        scripts: Arc::clone(&services.shared_scripts),
        // Updates and transactions need a majority at any level.
        levels: [ConsistencyLevel::Quorum, services.levels.read().0, services.levels.write().0],
        stop,
    };
    let protocol = if planning.session.protocol == 3 { Protocol::Resp3 } else { Protocol::Resp2 };
    planning.batch.wait_for_bytes(async move {
        let restore = if let Some(restore) = restore { restore.await } else { None };
        check.run().await.map(|mut verdict| {
            verdict.problems.extend(restore.map(|concern| concern.text));
            let mut out = Vec::new();
            put_verdict(&verdict, &mut Reply::new(&mut out, protocol));
            out
        })
    });
}

/// Whether `reply` is a verdict with problems, in either protocol.
pub(in crate::command) fn is_failed_check(reply: &[u8]) -> bool {
    reply.splitn(2, |byte| *byte == b'\n').nth(1).is_some_and(|fields| fields.starts_with(b"$2\r\nok\r\n:0\r\n"))
}

fn put_verdict(verdict: &Verdict, reply: &mut Reply<'_>) {
    reply.map(4);
    number_field(reply, "ok", u64::from(verdict.problems.is_empty()));
    number_field(reply, "permanent", u64::from(verdict.is_permanent));
    for (name, lines) in [("problems", &verdict.problems), ("advisories", &verdict.advisories)] {
        reply.bulk(name.as_bytes());
        reply.array(lines.len());
        lines.iter().for_each(|line| reply.bulk(line.as_bytes()));
    }
}

pub(super) fn finish_check(finishing: &mut FinishContext<'_>) -> FinishResult {
    let reply = std::mem::take(&mut finishing.batch.phase_state().bytes);
    finishing.reply.raw(&reply);
    FinishResult::Done
}
