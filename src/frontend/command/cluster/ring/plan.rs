//! RING PLAN: a dry run that shows what adding, removing or reweighting nodes, a new replication factor or regrouping would move.
//!
//! ```text
//! RING PLAN [ADD name ... [DC dc] [ZONE zone]] [REMOVE (node ... | DC name)] [WEIGHT node weight ...]
//!           [REPLICAS factor [DC name]] [REGROUP] [FORCE]
//! ```
//!
//! Clauses may be repeated, and all are planned together. Sizes are estimates: each partition replica counts as an
//! equal share of the disk usage that its node reports.

use std::collections::{BTreeMap, BTreeSet};
use std::iter::Peekable;

use annulus_base::types::{Args, NodeNumber};
use annulus_kv::gossip::DiskUsage;
use annulus_model::ring::{ForecastChange, ForecastError, Member, NodeShare, Topology};
use annulus_resp::{Reply, parse_i64};

use crate::command::cluster::ring::replicas::{check_dc_exists, parse_factor};
use crate::command::cluster::ring::{number_field, text_field};
use crate::command::context::{FinishContext, FinishResult};
use crate::command::error::{CommandError, Result};
use crate::status::{ClusterStatus, MemberHealth};

/// The zone of a node that is started without one.
const DEFAULT_ZONE: &str = "zone1";
/// A node should have this many times the incoming bytes free.
const HEADROOM_FACTOR: f64 = 1.3;
const NO_CLAUSE: &str = "ERR RING PLAN requires at least one of ADD name ..., REMOVE node ..., WEIGHT node weight ..., REPLICAS factor or REGROUP";

pub(super) fn finish_plan(finishing: &mut FinishContext<'_>) -> FinishResult {
    let topology = finishing.services.topology.topology();
    let cluster = finishing.services.admin.cluster();
    let planned = parse(finishing.args.from(2), &topology, &finishing.services.admin.identity().dc).and_then(
        |(requests, is_forced)| {
            let after = topology.forecast(&requests).map_err(|error| to_command_error(&error))?;
            for request in requests.iter().filter(|_| !is_forced) {
                if let ForecastChange::Replicas { dc: Some(dc), .. } = request {
                    check_dc_exists(&after, dc)?;
                }
            }
            match after.check_replica_count(&topology) {
                Err(error) if !is_forced => Err(to_command_error(&error)),
                _ => Ok(after),
            }
        },
    );
    match planned {
        Ok(after) => PlanEstimate::new(&topology, &after, &cluster).reply(&mut finishing.reply),
        Err(error) => return finishing.fail(&error),
    }
    FinishResult::Done
}

fn to_command_error(error: &ForecastError) -> CommandError {
    let advice = match error {
        ForecastError::TooFewNodes { .. } => "; add a node first, or use FORCE to see the plan anyway",
        ForecastError::UnknownNode { .. } | ForecastError::UnknownDc { .. } | ForecastError::Refused(_) => "",
    };
    CommandError::line(format!("ERR {error}{advice}"))
}

/// The keyword that starts a clause of the command.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Clause {
    Add,
    Remove,
    Weight,
}

impl Clause {
    fn parse(word: &str) -> Option<Clause> {
        let parts = [("ADD", Clause::Add), ("REMOVE", Clause::Remove), ("WEIGHT", Clause::Weight)];
        parts.into_iter().find(|(name, _)| word.eq_ignore_ascii_case(name)).map(|(_, clause)| clause)
    }
}

/// Parses the requested changes, and whether to show the plan even if too few nodes would remain.
fn parse(args: Args<'_>, topology: &Topology, own_dc: &str) -> Result<(Vec<ForecastChange>, bool)> {
    let words: Vec<String> =
        (0..args.count()).map(|index| String::from_utf8_lossy(args.get(index)).into_owned()).collect();
    let mut requests = Vec::new();
    let (mut clause, mut begun, mut is_forced) = (None, 0, false);
    let mut words = words.into_iter().peekable();
    while let Some(word) = words.next() {
        if let Some(next) = Clause::parse(&word) {
            check_has_node(clause, requests.len() > begun)?;
            (clause, begun) = (Some(next), requests.len());
            continue;
        }
        if word.eq_ignore_ascii_case("FORCE") {
            is_forced = true;
            continue;
        }
        // REGROUP is newer than this command, so a node may have that name.
        let is_name = clause.is_some() && (requests.len() == begun || topology.find_member(&word).is_ok());
        let is_regroup = word.eq_ignore_ascii_case("REGROUP") && !is_name;
        if is_regroup || word.eq_ignore_ascii_case("REPLICAS") {
            check_has_node(clause.take(), requests.len() > begun)?;
            requests.push(if is_regroup { ForecastChange::Regroup } else { parse_replicas(&mut words)? });
            continue;
        }
        let is_location = word.eq_ignore_ascii_case("DC") || word.eq_ignore_ascii_case("ZONE");
        match clause {
            Some(Clause::Add) if is_location && requests.len() > begun => {
                let location = words.next().ok_or(CommandError::SYNTAX)?;
                requests[begun..]
                    .iter_mut()
                    .for_each(|request| set_location(request, word.eq_ignore_ascii_case("DC"), &location));
            }
            Some(Clause::Add) => {
                requests.push(ForecastChange::Add { name: word, dc: own_dc.to_owned(), zone: DEFAULT_ZONE.to_owned() })
            }
            Some(Clause::Remove) if word.eq_ignore_ascii_case("DC") => {
                let dc = words.next().ok_or(CommandError::SYNTAX)?;
                requests.extend(
                    topology
                        .member_names_in(&dc)
                        .map_err(|error| to_command_error(&error))?
                        .into_iter()
                        .map(ForecastChange::Remove),
                );
                is_forced = true;
            }
            Some(Clause::Remove) => requests.push(ForecastChange::Remove(word)),
            Some(Clause::Weight) => {
                let weight = parse_weight(&word, words.next().as_deref())?;
                requests.push(ForecastChange::Weight(word, weight));
            }
            None => return Err(CommandError::text(NO_CLAUSE)),
        }
    }
    check_has_node(clause, requests.len() > begun)?;
    if requests.is_empty() { Err(CommandError::SYNTAX) } else { Ok((requests, is_forced)) }
}

/// Parses the `factor [DC name]` of a REPLICAS clause.
fn parse_replicas(words: &mut Peekable<impl Iterator<Item = String>>) -> Result<ForecastChange> {
    let replicas = parse_factor(words.next().as_deref())?;
    let dc = words.next_if(|word| word.eq_ignore_ascii_case("DC")).map(|_| words.next().ok_or(CommandError::SYNTAX));
    Ok(ForecastChange::Replicas { dc: dc.transpose()?, replicas })
}

/// Parses `text` as the weight of the node `name`.
pub(super) fn parse_weight(name: &str, text: Option<&str>) -> Result<u32> {
    let weight = text.and_then(|text| parse_i64(text.as_bytes())).and_then(|weight| u32::try_from(weight).ok());
    let missing = || CommandError::line(format!("ERR the weight of {name} must be a number from 0 to 10000"));
    weight.ok_or_else(missing)
}

fn check_has_node(clause: Option<Clause>, is_named: bool) -> Result<()> {
    if clause.is_none() || is_named {
        Ok(())
    } else {
        Err(CommandError::text("ERR ADD, REMOVE and WEIGHT must be followed by a node"))
    }
}

/// Sets the data centre or zone of a node that is to be added.
fn set_location(request: &mut ForecastChange, is_dc: bool, location: &str) {
    if let ForecastChange::Add { dc, zone, .. } = request {
        location.clone_into(if is_dc { dc } else { zone });
    }
}

/// The number of partitions that move between each pair of nodes. No source means an added replica, and no target a
/// removed one.
type Flows = BTreeMap<(Option<NodeNumber>, Option<NodeNumber>), u32>;

/// The estimated effect of a plan.
struct PlanEstimate<'a> {
    before: &'a Topology,
    after: &'a Topology,
    flows: Flows,
    nodes: Vec<NodeEstimate<'a>>,
    /// Estimated bytes per partition replica, by node. The entry for `None` is the cluster average.
    partition_bytes: BTreeMap<Option<NodeNumber>, f64>,
}

/// The estimated effect of a plan on one node.
struct NodeEstimate<'a> {
    member: &'a Member,
    /// Its number of partitions before and after.
    partitions: (u32, u32),
    disk: Option<DiskUsage>,
    /// Bytes of its replicas before and after.
    bytes: (f64, f64),
    /// Partitions without a quorum if this node fails too: now, and during the rebalance.
    without_quorum: (u32, u32),
}

impl<'a> PlanEstimate<'a> {
    fn new(before: &'a Topology, after: &'a Topology, cluster: &ClusterStatus) -> PlanEstimate<'a> {
        let partitions = |shares: Vec<NodeShare>| -> BTreeMap<NodeNumber, u32> {
            shares.into_iter().map(|share| (share.node, share.partitions)).collect()
        };
        let (held, holds) = (partitions(before.shares()), partitions(after.shares()));
        let disk = |member: &Member| cluster.view.node(member.id).and_then(|node| node.measurements.disk);
        let used = |member: &Member| Some((disk(member)?.used_bytes as f64, f64::from(*held.get(&member.number)?)));
        let known: Vec<_> = before.members().iter().filter_map(|member| Some((member.number, used(member)?))).collect();
        let (bytes, copies) =
            known.iter().fold((0.0, 0.0), |sum, (_, (bytes, partitions))| (sum.0 + bytes, sum.1 + partitions));
        let each = known
            .iter()
            .filter(|(_, (_, partitions))| *partitions > 0.0)
            .map(|(node, (bytes, partitions))| (Some(*node), bytes / partitions));
        let weights: BTreeMap<_, _> = each.chain([(None, if copies > 0.0 { bytes / copies } else { 0.0 })]).collect();
        let flows = before.flows_to(after);
        let mut estimate = PlanEstimate { before, after, flows, nodes: Vec::new(), partition_bytes: weights };
        let is_down = |member: &&Member| cluster.state(member.id) == MemberHealth::Down;
        let down: BTreeSet<NodeNumber> = before.members().iter().filter(is_down).map(|member| member.number).collect();
        let lost = |topology: &Topology, node: NodeNumber| {
            topology.partitions_without_quorum(&down.iter().copied().chain([node]).collect())
        };
        let node_estimate = |member: &'a Member| {
            let node = member.number;
            let partitions = |shares: &BTreeMap<NodeNumber, u32>| shares.get(&node).copied().unwrap_or(0);
            let now = estimate.bytes_of(Some(node)) * f64::from(partitions(&held));
            let given = estimate.bytes(|(from, _)| *from == Some(node));
            let got = estimate.bytes(|(_, to)| *to == Some(node));
            NodeEstimate {
                member,
                partitions: (partitions(&held), partitions(&holds)),
                disk: disk(member),
                bytes: (now, (now - given + got).max(0.0)),
                without_quorum: (lost(before, node), lost(after, node)),
            }
        };
        estimate.nodes = after.members().iter().map(node_estimate).collect();
        estimate.nodes.sort_by(|one, next| one.member.name.cmp(&next.member.name));
        estimate
    }

    fn bytes_of(&self, node: Option<NodeNumber>) -> f64 {
        self.partition_bytes.get(&node).or_else(|| self.partition_bytes.get(&None)).copied().unwrap_or(0.0)
    }

    /// Returns the bytes transferred by the flows that `which` selects.
    fn bytes(&self, which: impl Fn(&(Option<NodeNumber>, Option<NodeNumber>)) -> bool) -> f64 {
        let flows = self.flows.iter().filter(|(flow, _)| which(flow));
        // `sum` of no values is -0.0, which would print as "-0 bytes".
        flows.fold(0.0, |sum, ((from, _), partitions)| sum + self.bytes_of(*from) * f64::from(*partitions))
    }

    fn name(&self, node: Option<NodeNumber>) -> &str {
        node.and_then(|node| self.after.member(node)).map_or("", |member| member.name.as_str())
    }

    fn reply(&self, reply: &mut Reply<'_>) {
        let moves: u32 = self.flows.iter().filter(|((_, to), _)| to.is_some()).map(|(_, partitions)| partitions).sum();
        reply.map(6);
        let (summary, concerns) = (self.summary(moves), self.concerns());
        list_field(reply, "summary", &summary);
        list_field(reply, "concerns", &concerns);
        number_field(reply, "moving-arcs", u64::from(moves));
        number_field(reply, "bytes", self.bytes(|(_, to)| to.is_some()) as u64);
        reply.bulk(b"flows");
        reply.array(self.flows.len());
        for ((from, to), partitions) in &self.flows {
            reply.map(4);
            text_field(reply, "from", self.name(*from));
            text_field(reply, "to", self.name(*to));
            number_field(reply, "arcs", u64::from(*partitions));
            number_field(
                reply,
                "bytes",
                if to.is_some() { (self.bytes_of(*from) * f64::from(*partitions)) as u64 } else { 0 },
            );
        }
        reply.bulk(b"nodes");
        reply.array(self.nodes.len());
        self.nodes.iter().for_each(|node| node.reply(reply));
    }

    /// Returns a human-readable summary of the plan.
    fn summary(&self, moves: u32) -> Vec<String> {
        let copies: u32 = self.nodes.iter().map(|node| node.partitions.1).sum();
        let share = 100.0 * f64::from(moves) / f64::from(copies.max(1));
        let bytes = human_bytes(self.bytes(|(_, to)| to.is_some()));
        let total = self.after.layout().partitions();
        let first = format!(
            "{moves} of {copies} partition replicas would move ({share:.0} %), about {bytes}; nothing was changed"
        );
        let share = |partitions: u32| 100.0 * f64::from(partitions) / f64::from(total);
        let line = |node: &NodeEstimate<'_>| {
            let NodeEstimate { member, partitions, bytes, .. } = node;
            let (before, after) = (share(partitions.0), share(partitions.1));
            let of = self.sources_text(member.number);
            format!(
                "{}: {before:.1} % -> {after:.1} % of all keys, {} -> {}{of}",
                member.name,
                human_bytes(bytes.0),
                human_bytes(bytes.1)
            )
        };
        let sets = (self.before.is_grouped() != self.after.is_grouped())
            .then(|| format!("replica sets: {} -> {}", self.before.replica_sets(), self.after.replica_sets()));
        std::iter::once(first).chain(sets).chain(self.nodes.iter().map(line)).collect()
    }

    /// Describes the nodes from which `node` receives data.
    fn sources_text(&self, node: NodeNumber) -> String {
        let sources = self.flows.iter().filter(|((_, to), _)| *to == Some(node));
        let described = sources.map(|((from, _), partitions)| {
            let bytes = human_bytes(self.bytes_of(*from) * f64::from(*partitions));
            let from = if from.is_some() { self.name(*from) } else { "other nodes" };
            format!("{bytes} from {from}")
        });
        let described: Vec<String> = described.collect();
        if described.is_empty() { String::new() } else { format!("; gets {}", described.join(", ")) }
    }

    /// Lists the risks of the plan.
    fn concerns(&self) -> Vec<String> {
        let mut concerns = Vec::new();
        if self.before.is_moving() {
            concerns.push("rebalancing is already in progress; this change would start when it completes".to_owned());
        }
        for NodeEstimate { member, disk, bytes: (now, then), .. } in &self.nodes {
            let gets = then - now;
            match disk {
                Some(disk) if gets * HEADROOM_FACTOR > disk.free_bytes as f64 => {
                    let (gets, free) = (human_bytes(gets), human_bytes(disk.free_bytes as f64));
                    concerns.push(format!("{} would receive {gets} more and has {free} free", member.name));
                }
                None if self.before.member(member.number).is_some() => {
                    concerns.push(format!("{} has not reported its data size; byte counts are estimates", member.name));
                }
                _ => {}
            }
        }
        let worst = self.nodes.iter().filter(|node| node.without_quorum.1 > 0).max_by_key(|node| node.without_quorum.1);
        if let Some(NodeEstimate { member, without_quorum: (now, then), .. }) = worst {
            let total = self.after.layout().partitions();
            concerns.push(format!(
                "if {} fails during rebalancing, {then} of {total} partitions lose their quorum until it returns \
                 (currently {now})",
                member.name
            ));
        }
        concerns
    }
}

impl NodeEstimate<'_> {
    fn reply(&self, reply: &mut Reply<'_>) {
        let NodeEstimate { member, partitions, disk, bytes, without_quorum: lost } = self;
        reply.map(10);
        text_field(reply, "name", &member.name);
        number_field(reply, "weight", if member.is_leaving { 0 } else { u64::from(member.weight) });
        number_field(reply, "arcs", u64::from(partitions.0));
        number_field(reply, "arcs-then", u64::from(partitions.1));
        number_field(reply, "bytes", bytes.0 as u64);
        number_field(reply, "bytes-then", bytes.1 as u64);
        let free = disk.map_or(0, |disk| disk.free_bytes);
        number_field(reply, "free", free);
        number_field(reply, "free-then", (free as f64 + bytes.0 - bytes.1).max(0.0) as u64);
        number_field(reply, "lost-without-it", u64::from(lost.0));
        number_field(reply, "lost-without-it-meanwhile", u64::from(lost.1));
    }
}

fn list_field(reply: &mut Reply<'_>, field: &str, lines: &[String]) {
    reply.bulk(field.as_bytes());
    reply.array(lines.len());
    lines.iter().for_each(|line| reply.bulk(line.as_bytes()));
}

/// Formats a byte count with a decimal unit.
fn human_bytes(bytes: f64) -> String {
    let units = ["bytes", "kB", "MB", "GB", "TB", "PB"];
    let unit = (0..units.len() - 1).find(|unit| bytes < 1000_f64.powi(*unit as i32 + 1)).unwrap_or(units.len() - 1);
    let value = bytes / 1000_f64.powi(unit as i32);
    if unit == 0 || value >= 100.0 {
        format!("{value:.0} {}", units[unit])
    } else {
        format!("{value:.1} {}", units[unit])
    }
}
