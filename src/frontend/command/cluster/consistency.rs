//! CONSISTENCY: sets a connection's read and write consistency levels and its ordering, and checks each command against the levels.
//!
//! A choice takes effect during planning, so it applies to the following commands of a pipeline. A connection that has
//! chosen nothing pays one flag test per command.
//!
//! A level that needs more replicas than a key has is refused when it is chosen. Each command is checked as well,
//! because the number of replicas can change, and the server's default level is checked at startup only against the
//! most replicas that a key may ever have.

use std::borrow::Cow;
use std::sync::atomic::Ordering;

use annulus_base::types::{Args, NodeNumber, PartitionId};
use annulus_kv::coordinator::ConsistencyLevels;
use annulus_model::quorum::{
    ConsistencyLevel, DcIndex, ListMember, NodeNames, NumberedNames, PreferenceLists, QuorumOp, QuorumRequirement,
};

use crate::command::arguments::is_word;
use crate::command::cluster::receipts::{finish_last, plan_receipts};
use crate::command::context::{FinishContext, FinishResult, PlanContext, Services, finish_ok, plan_nothing};
use crate::command::error::{CommandError, Result};
use crate::command::help::reply_help;
use crate::command::role::CommandRole;
use crate::command::table::{Command, CommandFlags, CommandGroup, FinishFn, PlanFn};
use crate::session::{CommandOrdering, LevelChoice, Session};
use crate::status::NodeIdentity;

const QUICK: CommandFlags =
    CommandFlags::FAST.with(CommandFlags::LOADING).with(CommandFlags::STALE).with(CommandFlags::NOSCRIPT);
const COLD: CommandFlags = QUICK.with(CommandFlags::UNBATCHED);

/// This family's entries in the command table.
pub(in crate::command) static COMMANDS: &[Command] =
    &[Command::new("consistency", -1, COLD, (plan_nothing, finish_show))
        .docs(
            CommandGroup::Connection,
            "annulus",
            "Returns the read and write consistency levels, and the source of each: default, connection or next.",
        )
        .subcommands(SUBCOMMANDS)];

static SUBCOMMANDS: &[Command] = &[
    sub(
        "read level [WRITE level]",
        -3,
        QUICK,
        (plan_choice, finish_ok),
        "Sets the read consistency level of this connection.",
    )
    .role(CommandRole::SetLevels),
    sub(
        "write level [READ level]",
        -3,
        QUICK,
        (plan_choice, finish_ok),
        "Sets the write consistency level of this connection.",
    )
    .role(CommandRole::SetLevels),
    sub(
        "next [READ level] [WRITE level]",
        -4,
        QUICK,
        (plan_next, finish_ok),
        "Sets the levels for the next command on keys. Sent before MULTI, it applies to the whole transaction.",
    )
    .role(CommandRole::SetLevels),
    sub(
        "ordering [GLOBAL | SLOT | KEY]",
        -2,
        COLD,
        (plan_ordering, finish_ordering),
        "Sets or returns where this connection's commands stay in order and MSET, MGET and DEL are atomic: among all \
         keys, within a slot, or only for one key.",
    ),
    sub("default", 2, QUICK, (plan_default, finish_ok), "Restores the server's default levels and ordering.")
        .role(CommandRole::SetLevels),
    sub(
        "last",
        2,
        COLD,
        (plan_nothing, finish_last),
        "Returns the trace of the last command on keys, or of a whole EXEC. For each of up to 16 keys: command, key, \
         level, milliseconds, coordinator, version (which node wrote the value, and when) and replicas (node, dc, \
         answer, ms and repair for each replica contacted).",
    ),
    sub(
        "receipts ON | OFF",
        3,
        QUICK,
        (plan_receipts, finish_ok),
        "Turns tracing for LAST on or off. It is on by default at the interactive redis-cli prompt.",
    ),
    sub(
        "levels",
        2,
        COLD,
        (plan_nothing, finish_levels),
        "Returns the replicas that each level requires in this cluster.",
    ),
    sub("help", 2, COLD, (plan_nothing, finish_help), "Lists the subcommands."),
];

const fn sub(
    usage: &'static str,
    arity: i16,
    flags: CommandFlags,
    run: (PlanFn, FinishFn),
    summary: &'static str,
) -> Command {
    Command::new(usage, arity, flags, run).docs(CommandGroup::Connection, "annulus", summary)
}

fn finish_help(finishing: &mut FinishContext<'_>) -> FinishResult {
    reply_help(finishing, "CONSISTENCY", SUBCOMMANDS)
}

fn finish_show(finishing: &mut FinishContext<'_>) -> FinishResult {
    let levels = finishing.session.levels;
    let reply = &mut finishing.reply;
    reply.map(4);
    for (name, (level, source)) in [("read", levels.read()), ("write", levels.write())] {
        reply.bulk(name.as_bytes());
        reply.bulk(level.to_string().as_bytes());
        reply.bulk(format!("{name}-from").as_bytes());
        reply.bulk(source.name().as_bytes());
    }
    FinishResult::Done
}

fn plan_choice(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    let choice = parse_choice(args.from(1))?;
    check_levels(planning.services, choice)?;
    planning.session.levels.choose(choice);
    Ok(())
}

fn plan_next(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    let choice = parse_choice(args.from(2))?;
    check_levels(planning.services, choice)?;
    planning.session.levels.choose_next(choice);
    Ok(())
}

fn plan_default(planning: &mut PlanContext<'_>, _: Args<'_>) -> Result<()> {
    planning.session.levels.reset();
    planning.session.ordering = None;
    Ok(())
}

fn plan_ordering(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    planning.session.ordering = match args.count() {
        2 => return Ok(()),
        3 if is_word(args.get(2), "GLOBAL") => Some(CommandOrdering::Global),
        3 if is_word(args.get(2), "SLOT") => Some(CommandOrdering::Slot),
        3 if is_word(args.get(2), "KEY") => Some(CommandOrdering::Key),
        _ => return Err(CommandError::SYNTAX),
    };
    Ok(())
}

fn finish_ordering(finishing: &mut FinishContext<'_>) -> FinishResult {
    if finishing.args.count() > 2 {
        return finishing.ok();
    }
    let ordering = finishing.services.ordering(finishing.session);
    finishing.reply.bulk(ordering.name().as_bytes());
    FinishResult::Done
}

impl Services {
    /// The ordering that the connection has chosen, or else the server's.
    pub(crate) fn ordering(&self, session: &Session) -> CommandOrdering {
        session.ordering.unwrap_or_else(|| match self.admin.tunables().orders_by_slot.load(Ordering::Relaxed) {
            true => CommandOrdering::Slot,
            false => CommandOrdering::Global,
        })
    }
}

/// Parses `READ level` and `WRITE level`, in any order and each at most once.
fn parse_choice(args: Args<'_>) -> Result<LevelChoice> {
    let mut choice = LevelChoice::default();
    for index in (0..args.count()).step_by(2) {
        let field = match args.get(index) {
            word if is_word(word, "READ") => &mut choice.read,
            word if is_word(word, "WRITE") => &mut choice.write,
            _ => return Err(CommandError::SYNTAX),
        };
        if field.is_some() || index + 1 == args.count() {
            return Err(CommandError::SYNTAX);
        }
        *field = Some(parse_level(args.get(index + 1))?);
    }
    Ok(choice)
}

fn parse_level(argument: &[u8]) -> Result<ConsistencyLevel> {
    String::from_utf8_lossy(argument).parse().map_err(|error| CommandError::line(format!("ERR {error}")))
}

/// Refuses levels that need more replicas than a key has.
fn check_levels(services: &Services, choice: LevelChoice) -> Result<()> {
    for level in [choice.read, choice.write].into_iter().flatten() {
        let LevelNeeds { description, is_satisfiable, .. } = level_needs(services, level);
        // Until a data centre has replicas, the others answer for it.
        let is_local = matches!(level, ConsistencyLevel::LocalOne | ConsistencyLevel::LocalQuorum);
        if !is_satisfiable && !is_local {
            return Err(CommandError::line(format!(
                "ERR level {level} needs {description}, more than the cluster has"
            )));
        }
    }
    Ok(())
}

/// The replicas that a level needs in the current cluster.
struct LevelNeeds {
    /// For example `2 of 3 replicas`.
    description: String,
    /// Whether enough replicas exist.
    is_satisfiable: bool,
    /// The minimum number of replicas that store a write made at this level.
    min_replicas: usize,
}

fn level_needs(services: &Services, level: ConsistencyLevel) -> LevelNeeds {
    let identity = services.admin.identity();
    let view = services.coordinator.cluster().map(|cluster| cluster.view());
    // All partitions have the same number of replicas, except while that is changing, so any one will do.
    let of_cluster = view.as_ref().map(|view| view.quorum_topology.requirement(level, view.placement(PartitionId(0))));
    let requirement = of_cluster.unwrap_or_else(|| standalone_requirement(level, identity));
    let names: &dyn NodeNames = view.as_ref().map_or(identity, |view| &view.quorum_topology);
    LevelNeeds {
        description: requirement.describe(names),
        is_satisfiable: requirement.shortfall(QuorumOp::Read, requirement.all_members()).is_none(),
        min_replicas: requirement.min_responses(),
    }
}

/// Returns how many replicas are guaranteed to have every write acknowledged to this connection. Before its first
/// write, returns the number for its current level.
pub(in crate::command) fn acknowledged_replicas(services: &Services, session: &Session) -> usize {
    let written = session.write_levels.iter().map(|level| level_needs(services, *level).min_replicas);
    written.min().unwrap_or_else(|| level_needs(services, session.levels.write().0).min_replicas)
}

fn finish_levels(finishing: &mut FinishContext<'_>) -> FinishResult {
    finishing.reply.map(ConsistencyLevel::NAMED.len());
    for level in ConsistencyLevel::NAMED {
        let LevelNeeds { description, is_satisfiable, .. } = level_needs(finishing.services, level);
        let missing = if is_satisfiable { "" } else { "; more than the cluster has" };
        let query = if level.has_query() { "; a write first reads the version context from a majority" } else { "" };
        finishing.reply.bulk(level.to_string().as_bytes());
        finishing.reply.bulk(format!("{description}{query}{missing}").as_bytes());
    }
    FinishResult::Done
}

/// Applies the connection's levels to a command. On a standalone node, refuses a level that one replica cannot satisfy.
pub(in crate::command) fn apply_levels(planning: &mut PlanContext<'_>, command: &Command) -> Result<()> {
    let levels = planning.session.levels;
    planning.batch.set_levels(ConsistencyLevels { read: levels.read().0, write: levels.write().0 });
    let (purpose, level) = if command.flags.has(CommandFlags::WRITE) {
        planning.session.record_write(levels.write().0);
        (QuorumOp::Write, levels.write().0)
    } else if command.flags.has(CommandFlags::READONLY) {
        (QuorumOp::Read, levels.read().0)
    } else {
        return Ok(());
    };
    planning.session.levels.end_next();
    if !planning.services.coordinator.is_standalone() {
        // The coordinator checks whether the key's replicas can satisfy the level.
        return Ok(());
    }
    let identity = planning.services.admin.identity();
    let requirement = standalone_requirement(level, identity);
    match requirement.shortfall(purpose, requirement.all_members()) {
        Some(shortfall) => Err(CommandError::unavailable(&shortfall, identity)),
        None => Ok(()),
    }
}

/// Returns the requirement of a level in a ring whose only member is this node.
fn standalone_requirement(level: ConsistencyLevel, identity: &NodeIdentity) -> QuorumRequirement {
    let placements = [ListMember { node: identity.node_number, dc: DcIndex(0) }];
    QuorumRequirement::new(
        level,
        PreferenceLists { current: &placements, next: None, local: DcIndex(0), client_dc: DcIndex(0) },
    )
}

impl NodeNames for NodeIdentity {
    fn node(&self, node: NodeNumber) -> Cow<'_, str> {
        if node == self.node_number { Cow::Borrowed(&self.name) } else { NumberedNames.node(node) }
    }

    fn dc(&self, _: DcIndex) -> Cow<'_, str> {
        Cow::Borrowed(&self.dc)
    }
}
