//! RING: describes the ring and the placement of its partitions. CLUSTER shows the same in Redis Cluster's terms.

mod change;
mod check;
mod config;
mod dc_loss;
mod hot_keys;
mod links;
mod moves;
mod plan;
mod probes;
mod replicas;
mod reservations;
mod scale;
mod slowlog;

use std::net::SocketAddr;
use std::sync::Arc;

use annulus_base::types::{Args, NodeId, SLOTS, slot_of};
use annulus_model::ring::{Member, Topology};
use annulus_resp::Reply;

use crate::command::cluster::endpoint;
use crate::command::cluster::ring::change::{plan_regroup, plan_remove, plan_weight};
use crate::command::cluster::ring::check::{finish_check, plan_check, plan_reserve};
use crate::command::cluster::ring::config::{finish_config, plan_config};
use crate::command::cluster::ring::dc_loss::{reply_losses, stalled_moves};
use crate::command::cluster::ring::hot_keys::{finish_hot_keys, plan_hot_keys};
use crate::command::cluster::ring::moves::finish_moves;
use crate::command::cluster::ring::plan::finish_plan;
use crate::command::cluster::ring::replicas::{finish_replicas, plan_replicas, reply_factors};
use crate::command::cluster::ring::scale::finish_scale;
use crate::command::cluster::ring::slowlog::{finish_slowlog, plan_slowlog};
use crate::command::context::{FinishContext, FinishResult, PlanContext, finish_ok, plan_nothing};
use crate::command::error::{CommandError, Result};
use crate::command::help::reply_help;
use crate::command::table::{Command, CommandFlags, CommandGroup, FinishFn, PlanFn};
use crate::status::{Concern, NodeStatus};

pub(in crate::command) use check::is_failed_check;

const COLD: CommandFlags = CommandFlags::UNBATCHED
    .with(CommandFlags::LOADING)
    .with(CommandFlags::STALE)
    .with(CommandFlags::ALLOW_BUSY)
    .with(CommandFlags::ALLOW_PAUSED);
const ADMIN: CommandFlags =
    CommandFlags::UNBATCHED.with(CommandFlags::ADMIN).with(CommandFlags::NO_MULTI).with(CommandFlags::NOSCRIPT);
const CHANGES: CommandFlags = ADMIN.with(CommandFlags::AUDITED);

/// This family's entries in the command table.
pub(in crate::command) static COMMANDS: &[Command] = &[Command::new("ring", -1, COLD, (plan_nothing, finish_ring))
    .docs(CommandGroup::Cluster, "annulus", "Returns a summary of the cluster topology.")
    .subcommands(SUBCOMMANDS)];

static SUBCOMMANDS: &[Command] = &[
    sub(
        "nodes",
        2,
        finish_nodes,
        "Returns each node's identity, location, share of the data, state, and hints held for it and by it.",
    ),
    sub("key key", 3, finish_key, "Returns a key's slot, partition and replicas, in leader order."),
    sub(
        "plan [ADD name ... [DC dc] [ZONE zone]] [REMOVE (node ... | DC name)] [WEIGHT (node weight) ...] \
         [REPLICAS factor [DC name]] [REGROUP] [FORCE]",
        -3,
        finish_plan,
        "Dry run: shows the data that regrouping, a new replication factor, or adding, removing or reweighting \
         nodes would move, by source and destination.",
    ),
    mutating(
        "remove (node [node ...] | DC name) [FORCE]",
        -3,
        plan_remove,
        "Decommissions nodes or a whole data centre: they stream their data to other nodes, then exit. FORCE allows \
         fewer remaining nodes than the replication factor.",
    ),
    mutating(
        "weight node weight [FORCE]",
        -4,
        plan_weight,
        "Sets a node's share of the data. The default is 100; with 0 it stores no data but still serves clients.",
    ),
    mutating(
        "regroup",
        2,
        plan_regroup,
        "Moves the partitions online to groups of nodes that store the same ones, so that writes scale. It cannot be \
         undone. PLAN REGROUP shows what would move.",
    ),
    Command::new("replicas [factor [DC name] [FORCE]]", -2, CHANGES, (plan_replicas, finish_replicas)).docs(
        CommandGroup::Cluster,
        "annulus",
        "Returns the replication factor of each data centre, or sets it for one or all of them. Replicas are then \
         added or dropped online.",
    ),
    Command::new(
        "config (GET pattern ... | SET (name value) ... | RESET name ... | DRIFT)",
        -3,
        CHANGES.with(CommandFlags::SECRET),
        (plan_config, finish_config),
    )
    .docs(
        CommandGroup::Cluster,
        "annulus",
        "Shows, sets or removes settings that hold on all nodes and survive restarts. DRIFT lists the nodes that use \
         other values.",
    ),
    mutating(
        "finalize",
        2,
        plan_finalize,
        "Completes an upgrade that upgrade-hold has held: raises the protocol level, after which no node can go back to \
         the previous release.",
    ),
    mutating(
        "unquarantine [FORCE]",
        -2,
        plan_unquarantine,
        "Lets this quarantined node count towards the quorums of partitions with an unreachable replica, or with FORCE \
         of all. Writes that it lacks can be lost.",
    ),
    sub(
        "moves",
        2,
        finish_moves,
        "Returns the moving partitions with source, destination and start time, and the outcome of the last 100 moves.",
    ),
    sub(
        "scale",
        2,
        finish_scale,
        "Returns the load of the nodes, the desired node count and recent autoscaling decisions.",
    ),
    Command::new(
        "check [STOP [node ...]]",
        -2,
        COLD.with(CommandFlags::NO_MULTI).with(CommandFlags::NOSCRIPT),
        (plan_check, finish_check),
    )
    .docs(
        CommandGroup::Cluster,
        "annulus",
        "Lists the problems of all nodes, or with STOP the quorums that would be lost without some nodes.",
    ),
    Command::new("reserve seconds [node ...]", -3, COLD.with(CHANGES), (plan_reserve, finish_check)).docs(
        CommandGroup::Cluster,
        "annulus",
        "Like CHECK STOP. If it succeeds, later checks count these nodes as stopped until they restart or the time is over.",
    ),
    Command::new("hotkeys [count]", -2, ADMIN, (plan_hot_keys, finish_hot_keys)).docs(
        CommandGroup::Cluster,
        "annulus",
        "Returns the most accessed keys of the whole cluster, from a sample of the last 10 to 20 seconds.",
    ),
    Command::new("slowlog [count]", -2, ADMIN, (plan_slowlog, finish_slowlog)).docs(
        CommandGroup::Cluster,
        "annulus",
        "Returns the newest slow commands of the whole cluster.",
    ),
    sub("help", 2, finish_help, "Lists the subcommands."),
];

const fn mutating(usage: &'static str, arity: i16, plan: PlanFn, summary: &'static str) -> Command {
    Command::new(usage, arity, CHANGES, (plan, finish_ok)).docs(CommandGroup::Cluster, "annulus", summary)
}

const fn sub(usage: &'static str, arity: i16, finish: FinishFn, summary: &'static str) -> Command {
    Command::new(usage, arity, COLD, (plan_nothing, finish)).docs(CommandGroup::Cluster, "annulus", summary)
}

/// The ring as this node sees it.
struct RingView {
    topology: Arc<Topology>,
    own: NodeId,
}

impl RingView {
    fn new(finishing: &FinishContext<'_>) -> RingView {
        let services = finishing.services;
        RingView { topology: services.topology.topology(), own: services.admin.identity().node_id }
    }

    fn reply_node(&self, reply: &mut Reply<'_>, (member, clients): (&Member, SocketAddr)) {
        text_field(reply, "name", &member.name);
        number_field(reply, "number", u64::from(member.number.0));
        text_field(reply, "id", &member.id.to_string());
        text_field(reply, "dc", &member.dc);
        text_field(reply, "zone", &member.zone);
        text_field(reply, "clients", &clients.to_string());
        number_field(reply, "self", u64::from(member.id == self.own));
    }
}

/// The number of fields that [`RingView::reply_node`] writes.
const NODE_FIELDS: usize = 7;

fn plan_finalize(planning: &mut PlanContext<'_>, _: Args<'_>) -> Result<()> {
    planning.batch.wait_for(planning.services.admin.finalize_upgrade());
    Ok(())
}

fn plan_unquarantine(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    let is_forced = args.count() == 3 && args.get(2).eq_ignore_ascii_case(b"FORCE");
    if args.count() > 2 && !is_forced {
        return Err(CommandError::SYNTAX);
    }
    planning.batch.wait_for(planning.services.admin.override_quarantine(is_forced));
    Ok(())
}

fn finish_help(finishing: &mut FinishContext<'_>) -> FinishResult {
    reply_help(finishing, "RING", SUBCOMMANDS)
}

fn finish_ring(finishing: &mut FinishContext<'_>) -> FinishResult {
    let ring = RingView::new(finishing);
    let status = finishing.services.status();
    let reply = &mut finishing.reply;
    reply.map(19);
    let topology = &ring.topology;
    number_field(reply, "epoch", topology.epoch().0);
    number_field(reply, "nodes", topology.members().len() as u64);
    number_field(reply, "replicas", u64::from(topology.replicas()));
    number_field(reply, "slots", u64::from(SLOTS));
    number_field(reply, "arcs", u64::from(topology.layout().partitions()));
    number_field(
        reply,
        "moving-arcs",
        topology.partitions().iter().filter(|partition| partition.is_moving()).count() as u64,
    );
    reply.bulk(b"concerns");
    reply.array(status.refusals.len() + status.warnings.len());
    status.refusals.iter().chain(&status.warnings).for_each(|concern| reply.bulk(concern.text.as_bytes()));
    let concerns = [status.concerns(), status.cluster.concerns(topology)].concat();
    let progress = rebalance_lines(topology, &status);
    reply.bulk(b"progress");
    reply.array(progress.len());
    progress.iter().for_each(|line| reply.bulk(line.as_bytes()));
    reply_synced(reply, status.hints.and_then(|hints| hints.anti_entropy.synced_ms));
    reply.bulk(b"data-centre-loss");
    reply_losses(reply, topology);
    reply.bulk(b"replicas-by-dc");
    reply_factors(reply, topology);
    number_field(reply, "protocol-level", u64::from(status.upgrade.level));
    number_field(reply, "upgrade-held", u64::from(status.upgrade.is_held()));
    let upgrade = status.upgrade.lines();
    reply.bulk(b"upgrade");
    reply.array(upgrade.len());
    upgrade.iter().for_each(|line| reply.bulk(line.as_bytes()));
    reply_remedies(reply, &concerns);
    let scans = finishing.services.coordinator.replica().describe_scans();
    reply.bulk(b"scans");
    reply.array(scans.len());
    scans.iter().for_each(|line| reply.bulk(line.as_bytes()));
    text_field(reply, "placement", topology.placement_name());
    number_field(reply, "replica-sets", topology.replica_sets() as u64);
    reply.bulk(b"advisories");
    reply.array(status.advisories.len());
    status.advisories.iter().for_each(|advisory| reply.bulk(advisory.text.as_bytes()));
    FinishResult::Done
}

/// Describes the progress of rebalancing, and what holds it up.
pub(crate) fn rebalance_lines(topology: &Topology, status: &NodeStatus) -> Vec<String> {
    let down = status.cluster.down(topology);
    let mut lines = topology.progress_lines(&down);
    let minutes = status.partitions.time_left.map(|time| time.as_secs().div_ceil(60).max(1));
    lines.extend(minutes.map(|minutes| format!("rebalancing: about {minutes} min left")));
    lines.extend(stalled_moves(topology, &down));
    lines
}

fn reply_remedies(reply: &mut Reply<'_>, concerns: &[Concern]) {
    reply.bulk(b"remedies");
    reply.array(concerns.len());
    for concern in concerns {
        reply.map(2);
        text_field(reply, "concern", &concern.text);
        text_field(reply, "remedy", &concern.remedy);
    }
}

fn finish_nodes(finishing: &mut FinishContext<'_>) -> FinishResult {
    let ring = RingView::new(finishing);
    let cluster = finishing.services.admin.cluster();
    finishing.reply.array(ring.topology.members().len());
    let progress = ring.topology.progress(&cluster.down(&ring.topology));
    let parts = ring.topology.shares().into_iter().zip(progress.nodes);
    let leaders = ring.topology.preferred_leaders();
    for (member, (share, forecast)) in ring.topology.members().iter().zip(parts) {
        let clients = endpoint(finishing, member);
        let reply = &mut finishing.reply;
        reply.map(NODE_FIELDS + 14);
        ring.reply_node(reply, (member, clients));
        text_field(reply, "peers", &member.peer.to_string());
        text_field(reply, "http", &member.http.map_or_else(String::new, |http| http.to_string()));
        number_field(reply, "weight", u64::from(member.weight));
        number_field(reply, "arcs", u64::from(share.partitions));
        let led = leaders.iter().filter(|leader| **leader == member.number).count() as u64;
        number_field(reply, "first-of", if leaders.is_empty() { u64::from(share.primaries) } else { led });
        text_field(reply, "state", cluster.state(member.id).name());
        let accusers = cluster.accusers(member.id, &ring.topology);
        reply.bulk(b"accusers");
        reply.array(accusers.len());
        accusers.iter().for_each(|accuser| reply.bulk(accuser.name.as_bytes()));
        reply.bulk(b"clock-off-ms");
        reply.integer(cluster.clock_off_ms(member));
        number_field(reply, "hints", cluster.hints_for(member));
        number_field(reply, "hints-kept", cluster.hints_kept_by(member));
        text_field(reply, "password", cluster.requires_password(member));
        text_field(reply, "stage", forecast.role.name());
        number_field(reply, "arcs-now", u64::from(forecast.current));
        number_field(reply, "arcs-then", u64::from(forecast.target));
    }
    FinishResult::Done
}

fn finish_key(finishing: &mut FinishContext<'_>) -> FinishResult {
    let ring = RingView::new(finishing);
    let slot = slot_of(finishing.session.database, finishing.args.get(2));
    let layout = ring.topology.layout();
    let partition = layout.partition_of(slot);
    let first = layout.first_slot(partition).0;
    let dc = finishing.services.admin.identity().dc.clone();
    let mut replicas: Vec<&Member> = ring.topology.preference_list_for_dc(partition, &dc).collect();
    let leader = ring.topology.preferred_leaders().get(usize::from(partition.0)).copied();
    replicas.sort_by_key(|member| (member.dc != dc, Some(member.number) != leader));
    let purged = finishing.services.coordinator.replica().gc().floor(partition).wall_ms();
    let reply = &mut finishing.reply;
    reply.map(8);
    number_field(reply, "slot", u64::from(slot.0));
    number_field(reply, "arc", u64::from(partition.0));
    number_field(reply, "first-slot", u64::from(first));
    number_field(reply, "last-slot", u64::from(first + (layout.slots_per_partition() - 1)));
    number_field(reply, "epoch", ring.topology.epoch().0);
    number_field(reply, "purged-until", purged);
    reply.bulk(b"replicas");
    reply.array(replicas.len());
    for member in replicas {
        let clients = endpoint(finishing, member);
        finishing.reply.map(NODE_FIELDS);
        ring.reply_node(&mut finishing.reply, (member, clients));
    }
    reply_synced(&mut finishing.reply, finishing.services.admin.synced_ms(partition));
    FinishResult::Done
}

fn reply_synced(reply: &mut Reply<'_>, as_of_ms: Option<u64>) {
    reply.bulk(b"synced-as-of");
    match as_of_ms {
        Some(ms) => reply.integer(ms as i64),
        None => reply.null(),
    }
}

fn text_field(reply: &mut Reply<'_>, field: &str, value: &str) {
    reply.bulk(field.as_bytes());
    reply.bulk(value.as_bytes());
}

fn number_field(reply: &mut Reply<'_>, field: &str, value: u64) {
    reply.bulk(field.as_bytes());
    reply.integer(value as i64);
}
