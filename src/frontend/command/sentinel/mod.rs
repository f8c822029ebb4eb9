//! SENTINEL: presents the cluster to clients that fail over by Redis Sentinel.
//!
//! Every node is a Sentinel. One node is shown as the master of any name (`master.rs`), and the others as its replicas.
//! A node that is cut off names no master, so that clients ask the next one.
//!
//! Source: the replies of Redis Sentinel 7.0.15.

mod channels;
mod events;
mod master;

pub(super) use channels::is_sentinel_channel;
pub use events::Sentinel;

use std::net::SocketAddr;

use annulus_base::types::Args;

use crate::command::cluster::endpoint;
use crate::command::context::{FinishContext, FinishResult, PlanContext, finish_ok, plan_nothing};
use crate::command::error::{CommandError, Result};
use crate::command::help::reply_help;
use crate::command::sentinel::events::{announced_address, configured_names, is_on_tls_port};
use crate::command::sentinel::master::{Instance, Roles};
use crate::command::table::{Command, CommandFlags, CommandGroup, FinishFn};

const FLAGS: CommandFlags = CommandFlags::ADMIN
    .with(CommandFlags::UNBATCHED)
    .with(CommandFlags::NOSCRIPT)
    .with(CommandFlags::NO_MULTI)
    .with(CommandFlags::LOADING)
    .with(CommandFlags::STALE)
    .with(CommandFlags::ALLOW_PAUSED);

/// This family's entries in the command table.
pub(super) static COMMANDS: &[Command] =
    &[Command::new("sentinel", -2, CommandFlags::ADMIN, (plan_nothing, finish_ok))
        .docs(CommandGroup::Server, "2.8.4", "Describes the cluster to Redis Sentinel clients.")
        .subcommands(SUBCOMMANDS)];

static SUBCOMMANDS: &[Command] = &[
    named("get-master-addr-by-name name", finish_address, "Returns the address of the node that clients should use."),
    named("master name", finish_master, "Describes the node that clients should use."),
    sub("masters", finish_masters, "Describes that node under each name in sentinel-master-names."),
    named("replicas name", finish_replicas, "Describes the other nodes as its replicas."),
    named("slaves name", finish_replicas, "The same as REPLICAS."),
    named("sentinels name", finish_sentinels, "Describes all nodes but this one as Sentinels."),
    named("ckquorum name", finish_quorum, "Checks that this node reaches enough others to name a master."),
    sub("myid", finish_myid, "Returns the ID of this node."),
    sub("help", finish_help, "Lists the subcommands."),
    unsupported("config [arg ...]"),
    unsupported("debug [arg ...]"),
    unsupported("failover [arg ...]"),
    unsupported("flushconfig [arg ...]"),
    unsupported("info-cache [arg ...]"),
    unsupported("is-master-down-by-addr [arg ...]"),
    unsupported("monitor [arg ...]"),
    unsupported("pending-scripts [arg ...]"),
    unsupported("remove [arg ...]"),
    unsupported("reset [arg ...]"),
    unsupported("set [arg ...]"),
    unsupported("simulate-failure [arg ...]"),
];

const NO_QUORUM: CommandError = CommandError::text("NOQUORUM this node does not reach a majority; ask another node");

const fn sub(usage: &'static str, finish: FinishFn, summary: &'static str) -> Command {
    Command::new(usage, 2, FLAGS, (plan_nothing, finish)).docs(CommandGroup::Server, "2.8.4", summary)
}

const fn named(usage: &'static str, finish: FinishFn, summary: &'static str) -> Command {
    Command::new(usage, 3, FLAGS, (plan_named, finish)).docs(CommandGroup::Server, "2.8.4", summary)
}

const fn unsupported(usage: &'static str) -> Command {
    Command::new(usage, -2, FLAGS, (plan_unsupported, finish_ok)).docs(CommandGroup::Server, "2.8.4", "Not supported.")
}

/// Whether the Sentinel port serves the command `name`.
pub(crate) fn is_sentinel_command(name: &[u8]) -> bool {
    const NAMES: &str =
        "auth client command hello info ping psubscribe punsubscribe quit role sentinel subscribe unsubscribe";
    NAMES.split(' ').any(|known| name.eq_ignore_ascii_case(known.as_bytes()))
}

/// ROLE on the Sentinel port.
pub(super) fn finish_sentinel_role(finishing: &mut FinishContext<'_>) -> FinishResult {
    let names = configured_names(finishing.services);
    finishing.reply.array(2);
    finishing.reply.bulk(b"sentinel");
    finishing.reply.array(names.len());
    names.iter().for_each(|name| finishing.reply.bulk(name.as_bytes()));
    FinishResult::Done
}

fn plan_named(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    planning.services.sentinel.remember(args.get(2));
    Ok(())
}

fn plan_unsupported(_: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    let reason = " is not supported: every node accepts writes, so there is no failover to configure or force";
    Err(CommandError::quoting("ERR SENTINEL ", &args.get(1).to_ascii_uppercase(), reason))
}

fn finish_help(finishing: &mut FinishContext<'_>) -> FinishResult {
    reply_help(finishing, "SENTINEL", SUBCOMMANDS)
}

fn finish_myid(finishing: &mut FinishContext<'_>) -> FinishResult {
    finishing.reply.bulk(finishing.services.admin.identity().node_id.to_string().as_bytes());
    FinishResult::Done
}

fn roles(finishing: &FinishContext<'_>) -> Roles {
    finishing.services.sentinel.roles(finishing.services)
}

/// Returns the address at which the client reaches `instance`. In a cluster, all nodes give the same one.
fn address(finishing: &FinishContext<'_>, instance: &Instance) -> SocketAddr {
    let services = finishing.services;
    if services.coordinator.is_standalone() {
        let mut address = endpoint(finishing, &instance.member);
        if finishing.session.client.is_on_sentinel_port() {
            address.set_port(instance.member.clients.port());
        }
        return address;
    }
    announced_address(services, &instance.member, is_on_tls_port(services, &finishing.session.client))
}

fn finish_address(finishing: &mut FinishContext<'_>) -> FinishResult {
    match roles(finishing).master.map(|master| address(finishing, &master)) {
        Some(address) => {
            finishing.reply.array(2);
            finishing.reply.bulk(address.ip().to_string().as_bytes());
            finishing.reply.bulk_integer(i64::from(address.port()));
        }
        None => finishing.reply.null_array(),
    }
    FinishResult::Done
}

fn finish_master(finishing: &mut FinishContext<'_>) -> FinishResult {
    let (roles, args) = (roles(finishing), finishing.args);
    let Some(master) = &roles.master else { return finishing.fail(&NO_QUORUM) };
    reply_master(finishing, args.get(2), master, &roles);
    FinishResult::Done
}

/// Lists only the configured names. A name that some client has asked for would be gone after a restart.
fn finish_masters(finishing: &mut FinishContext<'_>) -> FinishResult {
    let (roles, names) = (roles(finishing), configured_names(finishing.services));
    finishing.reply.array(if roles.master.is_some() { names.len() } else { 0 });
    for name in &names {
        finishing.services.sentinel.remember(name.as_bytes());
        if let Some(master) = &roles.master {
            reply_master(finishing, name.as_bytes(), master, &roles);
        }
    }
    FinishResult::Done
}

fn reply_master(finishing: &mut FinishContext<'_>, name: &[u8], master: &Instance, roles: &Roles) {
    let others = roles.instances.len().saturating_sub(1).to_string();
    let fields = [
        ("role-reported", "master"),
        ("role-reported-time", "0"),
        // It grows with every switch to a node that has been serving for a shorter time.
        ("config-epoch", &(master.since_ms.unwrap_or_default() / 1000).to_string()),
        ("num-slaves", &others),
        ("num-other-sentinels", &others),
        ("quorum", &(roles.instances.len() / 2 + 1).to_string()),
        ("failover-timeout", "0"),
        ("parallel-syncs", "1"),
    ];
    let address = address(finishing, master);
    reply_instance(finishing, name, "master", master, address, &fields);
}

fn finish_replicas(finishing: &mut FinishContext<'_>) -> FinishResult {
    let roles = roles(finishing);
    let Some(master) = &roles.master else {
        finishing.reply.array(0);
        return FinishResult::Done;
    };
    let master_address = address(finishing, master);
    finishing.reply.array(roles.except(master.member.id).count());
    for replica in roles.except(master.member.id) {
        let fields = [
            ("role-reported", "slave"),
            ("role-reported-time", "0"),
            ("master-link-down-time", "0"),
            ("master-link-status", if replica.is_up() { "ok" } else { "err" }),
            ("master-host", &master_address.ip().to_string()),
            ("master-port", &master_address.port().to_string()),
            ("slave-priority", "100"),
            ("slave-repl-offset", "0"),
            ("replica-announced", "1"),
        ];
        let address = address(finishing, replica);
        reply_instance(finishing, address.to_string().as_bytes(), "slave", replica, address, &fields);
    }
    FinishResult::Done
}

/// A client of the Sentinel port is sent only to other Sentinel ports.
fn sentinel_address(finishing: &FinishContext<'_>, instance: &Instance) -> Option<SocketAddr> {
    let mut address = address(finishing, instance);
    if finishing.session.client.is_on_sentinel_port() {
        address.set_port(finishing.services.sentinel.port_of(&instance.member)?);
    }
    Some(address)
}

fn finish_sentinels(finishing: &mut FinishContext<'_>) -> FinishResult {
    let (roles, me) = (roles(finishing), finishing.services.admin.identity().node_id);
    let others: Vec<_> =
        roles.except(me).filter_map(|other| Some((other, sentinel_address(finishing, other)?))).collect();
    finishing.reply.array(others.len());
    for (other, address) in others {
        let fields = [("last-hello-message", "0"), ("voted-leader", "?"), ("voted-leader-epoch", "0")];
        reply_instance(finishing, other.member.id.to_string().as_bytes(), "sentinel", other, address, &fields);
    }
    FinishResult::Done
}

/// Replies with the fields of every kind of instance, followed by `more`. Timers that do not exist here are 0.
fn reply_instance(
    finishing: &mut FinishContext<'_>,
    name: &[u8],
    role: &str,
    instance: &Instance,
    address: SocketAddr,
    more: &[(&str, &str)],
) {
    let flags = if instance.is_up() { role.to_owned() } else { format!("s_down,{role},disconnected") };
    let fields = [
        ("ip", &*address.ip().to_string()),
        ("port", &address.port().to_string()),
        ("runid", &instance.member.id.to_string()),
        ("flags", &flags),
        ("link-pending-commands", "0"),
        ("link-refcount", "1"),
        ("last-ping-sent", "0"),
        ("last-ok-ping-reply", "0"),
        ("last-ping-reply", "0"),
        ("down-after-milliseconds", "0"),
    ];
    let reply = &mut finishing.reply;
    reply.map(1 + fields.len() + more.len());
    reply.bulk(b"name");
    reply.bulk(name);
    for (field, value) in fields.iter().chain(more) {
        reply.bulk(field.as_bytes());
        reply.bulk(value.as_bytes());
    }
}

fn finish_quorum(finishing: &mut FinishContext<'_>) -> FinishResult {
    let roles = roles(finishing);
    if roles.master.is_none() {
        return finishing.fail(&NO_QUORUM);
    }
    let usable = roles.instances.iter().filter(|instance| instance.is_up()).count();
    finishing.reply.simple(&format!("OK {usable} usable Sentinels. Quorum and failover authorization can be reached"));
    FinishResult::Done
}
