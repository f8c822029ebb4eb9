//! Commands about parts of Redis that Annulus does not have. Tools call them while they inspect a server, and get the
//! answer of a Redis without replicas.

use crate::command::context::{FinishContext, FinishResult, finish_ok, plan_nothing};
use crate::command::error::CommandError;
use crate::command::help::reply_help;
use crate::command::modules::reply_modules;
use crate::command::table::{Command, CommandFlags, CommandGroup};
use crate::status::REDIS_VERSION;

const READ: CommandFlags = CommandFlags::READONLY.with(CommandFlags::FAST);
const ADMIN: CommandFlags = CommandFlags::ADMIN.with(CommandFlags::NOSCRIPT);

/// This family's entries in the command table.
pub(super) static COMMANDS: &[Command] = &[
    Command::new("lolwut [VERSION version]", -1, READ, (plan_nothing, finish_lolwut)).docs(
        CommandGroup::Server,
        "5.0.0",
        "Returns the version of Redis that this server is compatible with.",
    ),
    Command::new("module", -2, CommandFlags::NONE, (plan_nothing, finish_ok))
        .docs(CommandGroup::Server, "4.0.0", "Lists the built-in modules. No others can be loaded.")
        .subcommands(MODULE),
];

static MODULE: &[Command] = &[
    Command::new("list", 2, ADMIN, (plan_nothing, finish_modules)).docs(
        CommandGroup::Server,
        "4.0.0",
        "Returns the modules of Redis whose commands are built in.",
    ),
    Command::new("help", 2, CommandFlags::LOADING.with(CommandFlags::STALE), (plan_nothing, finish_help)).docs(
        CommandGroup::Server,
        "5.0.0",
        "Lists the subcommands.",
    ),
];

fn finish_lolwut(finishing: &mut FinishContext<'_>) -> FinishResult {
    finishing.reply.verbatim(&format!("Redis ver. {REDIS_VERSION}\n"));
    FinishResult::Done
}

fn finish_modules(finishing: &mut FinishContext<'_>) -> FinishResult {
    reply_modules(&mut finishing.reply, finishing.services.admin.protocol_level());
    FinishResult::Done
}

fn finish_help(finishing: &mut FinishContext<'_>) -> FinishResult {
    reply_help(finishing, "MODULE", MODULE)
}

/// CLUSTER REPLICAS: every member is shown as a master.
pub(super) fn finish_replicas(finishing: &mut FinishContext<'_>) -> FinishResult {
    let (topology, id) = (finishing.services.topology.topology(), finishing.args.get(2));
    if !topology.members().iter().any(|member| member.id.to_string().as_bytes() == id) {
        let id = String::from_utf8_lossy(&id[..id.len().min(128)]);
        return finishing.fail(&CommandError::line(format!("ERR Unknown node {id}")));
    }
    finishing.reply.array(0);
    FinishResult::Done
}

/// MEMORY MALLOC-STATS, as in a Redis that is built without jemalloc.
pub(super) fn finish_malloc_stats(finishing: &mut FinishContext<'_>) -> FinishResult {
    finishing.reply.bulk(b"Stats not supported for the current allocator");
    FinishResult::Done
}
