//! SCRIPT, and the table entries of EVAL and its variants, which `server::scripts` runs.
//!
//! Source: Redis 7.0.15 `eval.c`.

use std::sync::Arc;

use annulus_base::types::{Args, ScriptKind};
use annulus_script::{Script, ScriptOrigin, ScriptSha, check_syntax};

use crate::command::connection::shared_scripts::KillResult;
use crate::command::context::{FinishContext, FinishResult, PlanContext, finish_ok, plan_nothing};
use crate::command::error::{CommandError, Result};
use crate::command::help::reply_help;
use crate::command::limits::SCRIPT_CACHE_FULL;
use crate::command::role::CommandRole;
use crate::command::table::{Command, CommandFlags, CommandGroup, FinishFn, PlanFn};

pub(in crate::command) const EVAL: CommandFlags = CommandFlags::UNBATCHED
    .with(CommandFlags::ATOMIC)
    .with(CommandFlags::RUNS_SCRIPT)
    .with(CommandFlags::NOSCRIPT)
    .with(CommandFlags::STALE);
pub(in crate::command) const EVAL_RO: CommandFlags = EVAL.with(CommandFlags::READONLY);
const SCRIPT: CommandFlags = CommandFlags::UNBATCHED.with(CommandFlags::NOSCRIPT);

pub(in crate::command) const fn eval_command(
    usage: &'static str,
    flags: CommandFlags,
    since: &'static str,
    summary: &'static str,
) -> Command {
    let uses = if flags.has(CommandFlags::READONLY) { &["RO access"] } else { &["RW access update"] };
    let command = Command::new(usage, -3, flags, (plan_nothing, finish_ok)).numkeys_at(2).key_flags(uses);
    command.docs(CommandGroup::Scripting, since, summary)
}

/// This family's entries in the command table.
pub(in crate::command) static COMMANDS: &[Command] = &[
    eval_command("eval script numkeys [key ...] [arg ...]", EVAL, "2.6.0", "Runs a Lua script."),
    eval_command(
        "evalsha sha1 numkeys [key ...] [arg ...]",
        EVAL,
        "2.6.0",
        "Runs a cached Lua script by its SHA-1 digest.",
    )
    .role(CommandRole::EvalSha),
    eval_command("eval_ro script numkeys [key ...] [arg ...]", EVAL_RO, "7.0.0", "Runs a read-only Lua script."),
    eval_command(
        "evalsha_ro sha1 numkeys [key ...] [arg ...]",
        EVAL_RO,
        "7.0.0",
        "Runs a cached read-only Lua script by its SHA-1 digest.",
    )
    .role(CommandRole::EvalSha),
    Command::new("script", -2, CommandFlags::UNBATCHED, (plan_nothing, finish_ok))
        .docs(CommandGroup::Scripting, "2.6.0", "Manages the script cache.")
        .subcommands(SUBCOMMANDS),
];

static SUBCOMMANDS: &[Command] = &[
    sub(
        "debug (YES | SYNC | NO)",
        3,
        (plan_nothing, finish_debug),
        "Script debugging is not supported: only NO is accepted.",
    ),
    sub("exists sha1 ...", -3, (plan_exists, finish_exists), "Checks whether scripts are in the cache.")
        .role(CommandRole::ScriptExists),
    sub("flush [ASYNC | SYNC]", -2, (plan_nothing, finish_flush), "Removes all scripts from the cache.")
        .also(CommandFlags::AUDITED)
        .role(CommandRole::ScriptFlush),
    sub("help", 2, (plan_nothing, finish_help), "Lists the subcommands."),
    sub(
        "kill",
        2,
        (plan_nothing, |finishing| finish_kill(finishing, ScriptKind::Eval)),
        "Kills the script that is blocking writes, and discards its changes.",
    )
    .also(CommandFlags::ALLOW_BUSY),
    Command::new("load script", 3, SCRIPT.with(CommandFlags::STALE), (plan_load, finish_load))
        .role(CommandRole::ScriptLoad)
        .docs(CommandGroup::Scripting, "2.6.0", "Loads a script into the cache and returns its SHA-1 digest."),
];

const fn sub(usage: &'static str, arity: i16, run: (PlanFn, FinishFn), summary: &'static str) -> Command {
    Command::new(usage, arity, SCRIPT, run).docs(CommandGroup::Scripting, "2.6.0", summary)
}

fn finish_help(finishing: &mut FinishContext<'_>) -> FinishResult {
    reply_help(finishing, "SCRIPT", SUBCOMMANDS)
}

fn plan_load(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    let script = Script::new(args.get(2)).and_then(|script| check_syntax(&script).map(|()| script));
    let script = Arc::new(script?);
    if !planning.services.scripts.insert(&script, ScriptOrigin::Loaded) {
        return Err(SCRIPT_CACHE_FULL);
    }
    // A transaction may hold locks, so it does not wait for other nodes.
    let announced = planning.services.shared_scripts.announce_load(&script, !planning.session.in_exec);
    if let Some(announced) = announced {
        planning.batch.wait_for(announced);
    }
    Ok(())
}

fn plan_exists(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    // EXEC has fetched the scripts of its commands before it began.
    if !planning.session.in_exec
        && let Some(fetched) = planning.services.shared_scripts.fetch_missing([args])
    {
        planning.batch.wait_for(fetched);
    }
    Ok(())
}

fn finish_load(finishing: &mut FinishContext<'_>) -> FinishResult {
    finishing.reply.bulk(ScriptSha::compute(finishing.args.get(2)).to_string().as_bytes());
    FinishResult::Done
}

fn finish_exists(finishing: &mut FinishContext<'_>) -> FinishResult {
    let digests = finishing.args.from(2);
    finishing.reply.array(digests.count());
    for digest in digests.iter() {
        let is_known = ScriptSha::parse(digest).is_some_and(|digest| finishing.services.scripts.contains(digest));
        finishing.reply.integer(i64::from(is_known));
    }
    FinishResult::Done
}

fn finish_flush(finishing: &mut FinishContext<'_>) -> FinishResult {
    if finishing.phase > 0 {
        return finishing.ok();
    }
    let mode = finishing.args.get(2);
    let is_mode = mode.eq_ignore_ascii_case(b"ASYNC") || mode.eq_ignore_ascii_case(b"SYNC");
    if finishing.args.count() > 3 || finishing.args.count() == 3 && !is_mode {
        return finishing.fail(&CommandError::text("ERR SCRIPT FLUSH only support SYNC|ASYNC option"));
    }
    finishing.services.scripts.clear();
    let Some(announced) = finishing.services.shared_scripts.announce_flush(!finishing.session.in_exec) else {
        return finishing.ok();
    };
    finishing.batch.wait_for(announced);
    FinishResult::More
}

/// SCRIPT KILL and FUNCTION KILL.
pub(in crate::command) fn finish_kill(finishing: &mut FinishContext<'_>, kind: ScriptKind) -> FinishResult {
    let shared = &finishing.services.shared_scripts;
    let here = if finishing.phase > 0 { KillResult::Killed } else { shared.kill_here(kind) };
    let Some(error) = here.error(kind) else { return finishing.ok() };
    let Some(killed) = shared.kill_elsewhere(kind, here).filter(|_| !finishing.session.in_exec) else {
        return finishing.fail(&CommandError::text(error));
    };
    finishing.batch.wait_for(killed);
    FinishResult::More
}

fn finish_debug(finishing: &mut FinishContext<'_>) -> FinishResult {
    let mode = finishing.args.get(2);
    let is = |word: &[u8]| mode.eq_ignore_ascii_case(word);
    if is(b"NO") {
        return finishing.ok();
    }
    finishing.fail(&match is(b"YES") || is(b"SYNC") {
        true => {
            CommandError::text("ERR script debugging is not supported; debug the script on Redis with redis-cli --ldb")
        }
        false => CommandError::text("ERR Use SCRIPT DEBUG YES/SYNC/NO"),
    })
}
