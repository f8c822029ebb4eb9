//! CONSISTENCY: the levels that a connection reads and writes at; and the check of every command that runs under one.
//!
//! A choice takes effect when it is planned, so that it holds for the commands after it in a pipeline. A connection that has
//! chosen nothing pays one test of a flag per command.
//!
//! A level that asks for more replicas than a key has is refused when it is chosen. How many that are may change later, and a
//! server's own level is looked at, when it starts, for what its keys may ever have: so each command is checked too.

use std::borrow::Cow;

use crate::command::arguments::is_word;
use crate::command::cluster::receipts::{finish_last, plan_receipts};
use crate::command::context::{Finishing, Next, Planning, Services, finish_ok, plan_nothing};
use crate::command::error::{CommandError, Result};
use crate::command::help::reply_help;
use crate::command::table::{Command, Finish, Flags, Group, Plan};
use crate::coordinator::Levels;
use crate::quorum::{Dc, Level, Lists, Names, Numbered, Purpose, Requirement, Seat};
use crate::session::{LevelChoice, Session};
use crate::status::Identity;
use crate::types::{ArcId, Args, NodeNumber};

const QUICK: Flags = Flags::FAST.with(Flags::LOADING).with(Flags::STALE).with(Flags::NOSCRIPT);
const COLD: Flags = QUICK.with(Flags::ALONE);

/// The family's part of the table.
pub(in crate::command) static COMMANDS: &[Command] = &[Command::new(
    "consistency",
    -1,
    COLD,
    (plan_nothing, finish_show),
)
.docs(
    Group::Connection,
    "annulus",
    "Answers a map with the level of reads, that of writes, and for each where it comes from: default, connection or \
         next.",
)
.subcommands(SUBCOMMANDS)];

static SUBCOMMANDS: &[Command] = &[
    sub(
        "read level [WRITE level]",
        -3,
        QUICK,
        (plan_choice, finish_ok),
        "Sets the level of reads for this connection.",
    ),
    sub(
        "write level [READ level]",
        -3,
        QUICK,
        (plan_choice, finish_ok),
        "Sets the level of writes for this connection.",
    ),
    sub(
        "next [READ level] [WRITE level]",
        -4,
        QUICK,
        (plan_next, finish_ok),
        "Sets levels for the next command that reads or writes keys; said before MULTI, for all that EXEC runs.",
    ),
    sub("default", 2, QUICK, (plan_default, finish_ok), "Goes back to the server's levels."),
    sub(
        "last",
        2,
        COLD,
        (plan_nothing, finish_last),
        "Tells of the last command on keys, each of them (16 at most): command, key, level, milliseconds, coordinator, version \
         (who wrote what was shown or written, and when) and replicas, a line for each that was asked: node, dc, answer, ms, \
         repair. An EXEC is one command.",
    ),
    sub(
        "receipts ON | OFF",
        3,
        QUICK,
        (plan_receipts, finish_ok),
        "Whether this connection keeps what LAST tells; at the prompt of redis-cli it does.",
    ),
    sub(
        "levels",
        2,
        COLD,
        (plan_nothing, finish_levels),
        "Answers a map of the levels, with what each needs in this cluster now.",
    ),
    sub("help", 2, COLD, (plan_nothing, finish_help), "Lists the subcommands."),
];

const fn sub(usage: &'static str, arity: i16, flags: Flags, run: (Plan, Finish), summary: &'static str) -> Command {
    Command::new(usage, arity, flags, run).docs(Group::Connection, "annulus", summary)
}

fn finish_help(finishing: &mut Finishing<'_>) -> Next {
    reply_help(finishing, "CONSISTENCY", SUBCOMMANDS)
}

fn finish_show(finishing: &mut Finishing<'_>) -> Next {
    let levels = finishing.session.levels;
    let reply = &mut finishing.reply;
    reply.map(4);
    for (name, (level, source)) in [("read", levels.read()), ("write", levels.write())] {
        reply.bulk(name.as_bytes());
        reply.bulk(level.to_string().as_bytes());
        reply.bulk(format!("{name}-from").as_bytes());
        reply.bulk(source.name().as_bytes());
    }
    Next::Done
}

fn plan_choice(planning: &mut Planning<'_>, args: Args<'_>) -> Result<()> {
    let choice = parse_choice(args.from(1))?;
    check(planning.services, choice)?;
    planning.session.levels.choose(choice);
    Ok(())
}

fn plan_next(planning: &mut Planning<'_>, args: Args<'_>) -> Result<()> {
    let choice = parse_choice(args.from(2))?;
    check(planning.services, choice)?;
    planning.session.levels.choose_next(choice);
    Ok(())
}

fn plan_default(planning: &mut Planning<'_>, _: Args<'_>) -> Result<()> {
    planning.session.levels.reset();
    Ok(())
}

/// `READ level` and `WRITE level`, in any order, each at most once.
fn parse_choice(args: Args<'_>) -> Result<LevelChoice> {
    let mut choice = LevelChoice::default();
    for index in (0..args.count()).step_by(2) {
        let place = match args.get(index) {
            word if is_word(word, "READ") => &mut choice.read,
            word if is_word(word, "WRITE") => &mut choice.write,
            _ => return Err(CommandError::SYNTAX),
        };
        if place.is_some() || index + 1 == args.count() {
            return Err(CommandError::SYNTAX);
        }
        *place = Some(parse_level(args.get(index + 1))?);
    }
    Ok(choice)
}

fn parse_level(argument: &[u8]) -> Result<Level> {
    String::from_utf8_lossy(argument).parse().map_err(|error| CommandError::line(format!("ERR {error}")))
}

/// Refuses levels that ask for more replicas than a key has.
fn check(services: &Services, choice: LevelChoice) -> Result<()> {
    for level in [choice.read, choice.write].into_iter().flatten() {
        let Needs { told, are_there, .. } = needs(services, level);
        // Until a data centre has copies others answer for it.
        let is_local = matches!(level, Level::LocalOne | Level::LocalQuorum);
        if !are_there && !is_local {
            return Err(CommandError::line(format!("ERR level {level} needs {told}, more than there are")));
        }
    }
    Ok(())
}

/// What a level needs in this cluster now.
struct Needs {
    /// `2 of 3 replicas`.
    told: String,
    /// Whether there are as many.
    are_there: bool,
    /// The least number of replicas that have what was written at it.
    least: usize,
}

fn needs(services: &Services, level: Level) -> Needs {
    let identity = services.admin.identity();
    let view = services.coordinator.cluster().map(|cluster| cluster.view());
    // Every arc has as many replicas; whose they are does not matter here.
    let of_cluster = view.as_ref().map(|view| view.seating.requirement(level, view.placement(ArcId(0))));
    let requirement = of_cluster.unwrap_or_else(|| requirement(level, identity));
    let names: &dyn Names = view.as_ref().map_or(identity, |view| &view.seating);
    Needs {
        told: requirement.told(names),
        are_there: requirement.shortfall(Purpose::Read, requirement.everyone()).is_none(),
        least: requirement.least(),
    }
}

/// How many replicas have every write that was acknowledged to this connection; before its first one, how many will.
pub(in crate::command) fn copies(services: &Services, session: &Session) -> usize {
    let written = session.written.iter().map(|level| needs(services, *level).least);
    written.min().unwrap_or_else(|| needs(services, session.levels.write().0).least)
}

fn finish_levels(finishing: &mut Finishing<'_>) -> Next {
    finishing.reply.map(Level::NAMED.len());
    for level in Level::NAMED {
        let Needs { told, are_there, .. } = needs(finishing.services, level);
        let missing = if are_there { "" } else { "; more than there are" };
        let query = if level.has_query() { "; a write first asks a majority what it has seen" } else { "" };
        finishing.reply.bulk(level.to_string().as_bytes());
        finishing.reply.bulk(format!("{told}{query}{missing}").as_bytes());
    }
    Next::Done
}

/// Has a command run at the levels that its connection has chosen, and refuses one whose level no replicas of a node that
/// is alone can meet.
pub(in crate::command) fn choose(planning: &mut Planning<'_>, command: &Command) -> Result<()> {
    let levels = planning.session.levels;
    planning.batch.set_levels(Levels { read: levels.read().0, write: levels.write().0 });
    let (purpose, level) = if command.flags.has(Flags::WRITE) {
        planning.session.note_write(levels.write().0);
        (Purpose::Write, levels.write().0)
    } else if command.flags.has(Flags::READONLY) {
        (Purpose::Read, levels.read().0)
    } else {
        return Ok(());
    };
    planning.session.levels.end_next();
    if !planning.services.coordinator.is_alone() {
        // Whether the replicas of its key can meet it, the coordinator finds out.
        return Ok(());
    }
    let identity = planning.services.admin.identity();
    let requirement = requirement(level, identity);
    match requirement.shortfall(purpose, requirement.everyone()) {
        Some(short) => Err(CommandError::unavailable(&short, identity)),
        None => Ok(()),
    }
}

/// What a level requires of a ring whose only member is this node.
fn requirement(level: Level, identity: &Identity) -> Requirement {
    let seats = [Seat { node: identity.node_number, dc: Dc(0) }];
    Requirement::new(level, Lists { now: &seats, next: None, local: Dc(0), asked: Dc(0) })
}

impl Names for Identity {
    fn node(&self, node: NodeNumber) -> Cow<'_, str> {
        if node == self.node_number { Cow::Borrowed(&self.name) } else { Numbered.node(node) }
    }

    fn dc(&self, _: Dc) -> Cow<'_, str> {
        Cow::Borrowed(&self.dc)
    }
}
