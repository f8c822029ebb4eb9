//! CLUSTER, READONLY, READWRITE and ASKING: presents the ring in the form that Redis Cluster clients expect.
//!
//! These clients expect one master and its replicas for each slot, and send everything to the master. The master shown
//! is the first node of the preference list that this node can reach, preferring its own data centre. When a node dies
//! another is shown as master, as after a Redis failover. Every node serves every key, so READONLY, READWRITE and
//! ASKING have no effect.
//!
//! A node that reaches no majority of a slot's replicas may be the one that is cut off, so it shows no failover of that slot.
//!
//! If the replicas would split the slots into more than [`MAX_RANGES`] ranges, only the masters are shown.
//!
//! With `cluster-mode no` these commands fail as on a standalone Redis, for clients that would otherwise disable
//! commands and databases. Every node still serves every key, and `RING` describes the cluster.

pub(super) mod consistency;
pub(super) mod diagnostics;
pub(super) mod receipts;
pub(super) mod ring;
pub(super) mod shard;
mod slot_stats;
pub(super) mod versions;

use std::collections::BTreeMap;
use std::net::SocketAddr;

use annulus_base::types::{Args, NodeNumber, PartitionId, SLOTS, Slot, hash_slot};
use annulus_kv::coordinator::GlobalRequest;
use annulus_kv::replica::{Outcome, PageLimit, PageRequest};
use annulus_model::ring::{Member, Topology};
use annulus_resp::{Reply, parse_i64};

use crate::command::context::{FinishContext, FinishResult, PlanContext, Services, finish_ok, plan_nothing};
use crate::command::error::{CommandError, Result};
use crate::command::help::reply_help;
use crate::command::inert::finish_replicas;
use crate::command::table::{Command, CommandFlags, CommandGroup};
use crate::session::SessionLevels;
use crate::status::{ClusterStatus, MemberHealth, NodeIdentity};

const COLD: CommandFlags = CommandFlags::UNBATCHED.with(CommandFlags::LOADING).with(CommandFlags::STALE);

/// The most slot ranges that are shown with their replicas. The default number of partitions never has more.
const MAX_RANGES: usize = 1024;

/// The first slot, the last slot and the replicas of a range.
type SlotRange<'a> = (u16, u16, Vec<&'a Member>);

/// This family's entries in the command table.
pub(super) static COMMANDS: &[Command] = &[
    Command::new("cluster", -2, CommandFlags::NONE, (plan_nothing, finish_ok))
        .docs(CommandGroup::Cluster, "3.0.0", "Describes the ring in Redis Cluster format.")
        .subcommands(SUBCOMMANDS),
    mode_command("readonly", "Accepted for Redis Cluster clients; every node serves reads."),
    mode_command("readwrite", "Accepted for Redis Cluster clients; every node serves writes."),
    mode_command("asking", "Accepted for Redis Cluster clients; every node serves every slot."),
];

static SUBCOMMANDS: &[Command] = &[
    sub("slots", 2, finish_slots, "Returns the mapping of slot ranges to nodes."),
    sub("shards", 2, finish_shards, "Returns the shards with their slots and nodes."),
    sub("nodes", 2, finish_nodes, "Describes every node in one line."),
    sub("info", 2, finish_info, "Returns the state of the cluster.").also(CommandFlags::ALLOW_BUSY),
    sub("myid", 2, finish_myid, "Returns the ID of this node."),
    sub("keyslot key", 3, finish_keyslot, "Returns the hash slot of a key."),
    Command::new("countkeysinslot slot", 3, COLD.with(CommandFlags::GLOBAL), (plan_count, finish_count)).docs(
        CommandGroup::Cluster,
        "3.0.0",
        "Returns the number of keys in a hash slot.",
    ),
    Command::new("getkeysinslot slot count", 4, COLD.with(CommandFlags::GLOBAL), (plan_keys, finish_keys)).docs(
        CommandGroup::Cluster,
        "3.0.0",
        "Returns the keys in a hash slot.",
    ),
    Command::new(
        "slot-stats SLOTSRANGE start end | ORDERBY metric [LIMIT limit] [ASC | DESC]",
        -4,
        COLD.with(CommandFlags::GLOBAL),
        (slot_stats::plan, slot_stats::finish),
    )
    .docs(CommandGroup::Cluster, "8.2.0", "Returns the number of keys in each of this node's slots."),
    sub("replicas node-id", 3, finish_replicas, "Returns an empty list: every node is shown as a master."),
    sub("slaves node-id", 3, finish_replicas, "Returns an empty list: every node is shown as a master."),
    sub("saveconfig", 2, finish_ok, "Does nothing: the topology is always on disk."),
    sub("help", 2, finish_help, "Lists the subcommands."),
];

const fn mode_command(name: &'static str, summary: &'static str) -> Command {
    let flags = CommandFlags::FAST.with(CommandFlags::LOADING).with(CommandFlags::STALE);
    Command::new(name, 1, flags, (plan_cluster, finish_ok)).docs(CommandGroup::Cluster, "3.0.0", summary)
}

const fn sub(usage: &'static str, arity: i16, finish: crate::command::FinishFn, summary: &'static str) -> Command {
    Command::new(usage, arity, COLD, (plan_cluster, finish)).docs(CommandGroup::Cluster, "3.0.0", summary)
}

/// Plans no operation, but fails if `cluster-mode` is off.
fn plan_cluster(planning: &mut PlanContext<'_>, _: Args<'_>) -> Result<()> {
    let is_shown = planning.services.admin.tunables().shows_cluster();
    if is_shown { Ok(()) } else { Err(CommandError::text("ERR This instance has cluster support disabled")) }
}

fn finish_help(finishing: &mut FinishContext<'_>) -> FinishResult {
    reply_help(finishing, "CLUSTER", SUBCOMMANDS)
}

/// Returns the address at which the client reaches `member`. For this node that is the address the client connected to,
/// unless the node announces another. For other members it is their announced client address, with their TLS
/// port if the client connected to this node's.
pub(super) fn endpoint(finishing: &FinishContext<'_>, member: &Member) -> SocketAddr {
    endpoint_for(finishing.services, finishing.session.client.local_address, member)
}

/// Like [`endpoint`], for a client that has connected to the address `local`.
pub(super) fn endpoint_for(services: &Services, local: SocketAddr, member: &Member) -> SocketAddr {
    let identity = services.admin.identity();
    let local = SocketAddr::new(local.ip().to_canonical(), local.port());
    let is_known = !local.ip().is_unspecified() && local.port() != 0;
    if member.id == identity.node_id && !identity.is_announced && is_known {
        return local;
    }
    let tls_port = |node| services.admin.tls_port(node);
    let port = (tls_port(identity.node_id) == Some(local.port())).then(|| tls_port(member.id)).flatten();
    SocketAddr::new(member.clients.ip(), port.unwrap_or(member.clients.port()))
}

/// Whether `member` is this node or reachable from it.
fn is_reachable(status: &ClusterStatus, identity: &NodeIdentity, member: &Member) -> bool {
    member.id == identity.node_id || status.view.is_reachable(member.id)
}

fn reaches_majority(status: &ClusterStatus, identity: &NodeIdentity, replicas: &[&Member]) -> bool {
    2 * replicas.iter().filter(|member| is_reachable(status, identity, member)).count() > replicas.len()
}

/// Returns the ranges of consecutive slots that have the same replicas in the same order: first slot, last slot and
/// replicas. Reachable replicas come first if they can serve the client, and among them those in this node's data centre.
fn slot_ranges<'a>(
    topology: &'a Topology,
    status: &ClusterStatus,
    identity: &'a NodeIdentity,
    levels: SessionLevels,
) -> Vec<SlotRange<'a>> {
    let needs_majority = levels.read().0.is_global_quorum() && levels.write().0.is_global_quorum();
    let layout = topology.layout();
    let mut runs: Vec<SlotRange<'_>> = Vec::new();
    for partition in (0..layout.partitions()).map(PartitionId) {
        let first = layout.first_slot(partition).0;
        let mut nodes = Vec::from_iter(topology.preference_list_for_dc(partition, &identity.dc));
        if !needs_majority || reaches_majority(status, identity, &nodes) {
            nodes.sort_by_key(|member| !is_reachable(status, identity, member));
        }
        let last = first + (layout.slots_per_partition() - 1);
        match runs.last_mut().filter(|(_, _, before)| *before == nodes) {
            Some(run) => run.1 = last,
            None => runs.push((first, last, nodes)),
        }
    }
    runs
}

/// Drops all replicas but the masters, and merges the adjacent ranges that have the same one.
fn master_ranges(mut ranges: Vec<SlotRange<'_>>) -> Vec<SlotRange<'_>> {
    ranges.iter_mut().for_each(|(.., nodes)| nodes.truncate(1));
    ranges.dedup_by(|next, before| {
        let is_same = next.2 == before.2;
        if is_same {
            before.1 = next.1;
        }
        is_same
    });
    ranges
}

/// Leaves out the replicas if the ranges are too many. Clients fetch the map again after each failure.
fn shown_ranges(ranges: Vec<SlotRange<'_>>) -> Vec<SlotRange<'_>> {
    if ranges.len() > MAX_RANGES { master_ranges(ranges) } else { ranges }
}

fn finish_slots(finishing: &mut FinishContext<'_>) -> FinishResult {
    let topology = finishing.services.topology.topology();
    let (cluster, identity) = (finishing.services.admin.cluster(), finishing.services.admin.identity());
    let runs = shown_ranges(slot_ranges(&topology, &cluster, identity, finishing.session.levels));
    finishing.reply.array(runs.len());
    for (first, last, mut nodes) in runs {
        // Omit unreachable replicas, as Redis does, but always keep a master.
        let master = nodes.first().map(|member| member.id);
        nodes.retain(|member| Some(member.id) == master || is_reachable(&cluster, identity, member));
        finishing.reply.array(2 + nodes.len());
        finishing.reply.integer(i64::from(first));
        finishing.reply.integer(i64::from(last));
        for member in nodes {
            let address = endpoint(finishing, member);
            let reply = &mut finishing.reply;
            reply.array(4);
            reply.bulk(address.ip().to_string().as_bytes());
            reply.integer(i64::from(address.port()));
            reply.bulk(member.id.to_string().as_bytes());
            reply.map(0);
        }
    }
    FinishResult::Done
}

fn finish_shards(finishing: &mut FinishContext<'_>) -> FinishResult {
    let topology = finishing.services.topology.topology();
    let (cluster, identity) = (finishing.services.admin.cluster(), finishing.services.admin.identity());
    // Ranges with the same replicas in the same order form one shard.
    let mut shards: Vec<(Vec<&Member>, Vec<u16>)> = Vec::new();
    let mut positions = BTreeMap::<Vec<NodeNumber>, usize>::new();
    for (first, last, nodes) in shown_ranges(slot_ranges(&topology, &cluster, identity, finishing.session.levels)) {
        let position = *positions.entry(nodes.iter().map(|member| member.number).collect()).or_insert(shards.len());
        match shards.get_mut(position) {
            Some((_, bounds)) => bounds.extend([first, last]),
            None => shards.push((nodes, vec![first, last])),
        }
    }
    finishing.reply.array(shards.len());
    for (nodes, bounds) in shards {
        finishing.reply.map(2);
        finishing.reply.bulk(b"slots");
        finishing.reply.array(bounds.len());
        bounds.iter().for_each(|bound| finishing.reply.integer(i64::from(*bound)));
        finishing.reply.bulk(b"nodes");
        finishing.reply.array(nodes.len());
        for (index, member) in nodes.into_iter().enumerate() {
            let address = endpoint(finishing, member);
            let role = if index == 0 { "master" } else { "replica" };
            let health = match cluster.state(member.id) {
                MemberHealth::Up | MemberHealth::Suspected => "online",
                MemberHealth::Unreachable | MemberHealth::Down => "fail",
            };
            reply_shard_node(&mut finishing.reply, (member, address), role, health);
        }
    }
    FinishResult::Done
}

fn reply_shard_node(reply: &mut Reply<'_>, (member, address): (&Member, SocketAddr), role: &str, health: &str) {
    let (id, ip) = (member.id.to_string(), address.ip().to_string());
    reply.map(7);
    reply.bulk(b"id");
    reply.bulk(id.as_bytes());
    reply.bulk(b"port");
    reply.integer(i64::from(address.port()));
    for (field, value) in [("ip", ip.as_str()), ("endpoint", &ip), ("role", role)] {
        reply.bulk(field.as_bytes());
        reply.bulk(value.as_bytes());
    }
    reply.bulk(b"replication-offset");
    reply.integer(0);
    reply.bulk(b"health");
    reply.bulk(health.as_bytes());
}

/// Shows every node as a master of the slots for which it is the first replica, since each node accepts reads and
/// writes of any key.
fn finish_nodes(finishing: &mut FinishContext<'_>) -> FinishResult {
    let topology = finishing.services.topology.topology();
    let identity = finishing.services.admin.identity();
    let cluster = finishing.services.admin.cluster();
    let mut ranges = BTreeMap::<NodeNumber, String>::new();
    for (first, last, masters) in master_ranges(slot_ranges(&topology, &cluster, identity, finishing.session.levels)) {
        for master in masters {
            ranges.entry(master.number).or_default().push_str(&format!(" {first}-{last}"));
        }
    }
    let mut text = String::new();
    for member in topology.members() {
        let (address, peers) = (endpoint(finishing, member), member.peer.port());
        let state = cluster.state(member.id);
        let flags = match state {
            _ if member.id == identity.node_id => "myself,master",
            MemberHealth::Up => "master",
            MemberHealth::Unreachable | MemberHealth::Suspected => "master,fail?",
            MemberHealth::Down => "master,fail",
        };
        let is_linked = cluster.view.is_reachable(member.id);
        let (epoch, link) = (topology.epoch().0, if is_linked { "connected" } else { "disconnected" });
        // No brackets even for IPv6, because clients split at the last colon.
        let (ip, port) = (address.ip(), address.port());
        text.push_str(&format!("{} {ip}:{port}@{peers} {flags} - 0 0 {epoch} {link}", member.id));
        text.push_str(ranges.get(&member.number).map_or("", String::as_str));
        text.push('\n');
    }
    finishing.reply.verbatim(&text);
    FinishResult::Done
}

/// A slot counts as healthy while a majority of its replicas is reachable, which the default levels need.
fn finish_info(finishing: &mut FinishContext<'_>) -> FinishResult {
    let topology = finishing.services.topology.topology();
    let (cluster, identity) = (finishing.services.admin.cluster(), finishing.services.admin.identity());
    let runs = slot_ranges(&topology, &cluster, identity, finishing.session.levels);
    let lost = runs
        .iter()
        .filter(|(_, _, replicas)| !reaches_majority(&cluster, identity, replicas))
        .map(|(first, last, _)| u64::from(last - first) + 1);
    let lost: u64 = lost.sum();
    let size = topology.shares().iter().filter(|share| share.primaries > 0).count();
    let epoch = topology.epoch().0;
    let fields: [(&str, u64); 9] = [
        ("cluster_slots_assigned", u64::from(SLOTS)),
        ("cluster_slots_ok", u64::from(SLOTS) - lost),
        ("cluster_slots_pfail", 0),
        ("cluster_slots_fail", lost),
        ("cluster_known_nodes", topology.members().len() as u64),
        ("cluster_size", size as u64),
        ("cluster_current_epoch", epoch),
        ("cluster_my_epoch", epoch),
        ("cluster_stats_messages_sent", 0),
    ];
    let mut text = format!("cluster_state:{}\r\n", if lost == 0 { "ok" } else { "fail" });
    for (field, value) in fields {
        text.push_str(&format!("{field}:{value}\r\n"));
    }
    text.push_str("cluster_stats_messages_received:0\r\ntotal_cluster_links_buffer_limit_exceeded:0\r\n");
    finishing.reply.verbatim(&text);
    FinishResult::Done
}

fn finish_myid(finishing: &mut FinishContext<'_>) -> FinishResult {
    finishing.reply.bulk(finishing.services.admin.identity().node_id.to_string().as_bytes());
    FinishResult::Done
}

fn finish_keyslot(finishing: &mut FinishContext<'_>) -> FinishResult {
    finishing.reply.integer(i64::from(hash_slot(finishing.args.get(2)).0));
    FinishResult::Done
}

fn plan_count(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    plan_cluster(planning, args)?;
    let slot = parse_slot(args.get(2))?;
    planning.batch.push_global(planning.session.database, GlobalRequest::CountSlot(Slot(slot)));
    Ok(())
}

fn finish_count(finishing: &mut FinishContext<'_>) -> FinishResult {
    if let Outcome::Count(count) = finishing.batch.outcome(finishing.first) {
        finishing.reply.integer(count as i64);
    }
    FinishResult::Done
}

fn plan_keys(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    plan_cluster(planning, args)?;
    let slot = parse_i64(args.get(2)).ok_or(CommandError::NOT_INTEGER)?;
    let wanted = parse_i64(args.get(3)).ok_or(CommandError::NOT_INTEGER)?;
    let slot = u16::try_from(slot).ok().filter(|slot| *slot < SLOTS);
    let (Some(slot), Ok(wanted)) = (slot, usize::try_from(wanted)) else {
        return Err(CommandError::text("ERR Invalid slot or number of keys"));
    };
    let request = PageRequest {
        cursor: u64::from(slot) << 32,
        end_slot: slot + 1,
        limit: PageLimit::First(wanted),
        pattern: None,
    };
    planning.batch.push_global(planning.session.database, GlobalRequest::Page(request));
    Ok(())
}

fn finish_keys(finishing: &mut FinishContext<'_>) -> FinishResult {
    if let Outcome::Page { first, count, .. } = finishing.batch.outcome(finishing.first) {
        finishing.reply.array(count);
        for key in finishing.batch.page_keys(first, count) {
            finishing.reply.bulk(finishing.batch.bytes(*key));
        }
    }
    FinishResult::Done
}

fn parse_slot(text: &[u8]) -> Result<u16> {
    let slot = parse_i64(text).ok_or(CommandError::NOT_INTEGER)?;
    let slot = u16::try_from(slot).ok().filter(|slot| *slot < SLOTS);
    slot.ok_or(CommandError::text("ERR Invalid slot"))
}
