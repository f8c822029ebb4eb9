//! FUNCTION, and the table entries of FCALL and `FCALL_RO`, which `server::scripts` runs.
//!
//! Libraries are part of the cluster-wide metadata (`store`). Every node keeps a decoded copy (`libraries`), and
//! `changes` edits them.

mod changes;
mod draft;
mod libraries;
mod payload;
mod store;

use annulus_base::types::{Args, ScriptKind, glob_match};
use annulus_resp::Reply;

use crate::command::arguments::is_word;
use crate::command::connection::scripting::{EVAL, EVAL_RO, eval_command, finish_kill};
use crate::command::connection::shared_scripts::RunningFunction;
use crate::command::context::{FinishContext, FinishResult, PlanContext, finish_ok, plan_nothing};
use crate::command::error::{CommandError, Result};
use crate::command::functions::changes::{finish_load, plan_change};
use crate::command::help::reply_help;
use crate::command::role::CommandRole;
use crate::command::table::{Command, CommandFlags, CommandGroup, FinishFn, PlanFn};

pub(crate) use draft::{LibraryDraft, USE_LIBRARIES, resolve_in_txn};
pub(crate) use libraries::Catalog;
pub use libraries::Libraries;
pub(crate) use payload::put_library;
pub(crate) use store::Library;

const READS: CommandFlags = CommandFlags::UNBATCHED.with(CommandFlags::NOSCRIPT);
const REMOVES: CommandFlags =
    READS.with(CommandFlags::WRITE).with(CommandFlags::CHANGES_LIBRARIES).with(CommandFlags::AUDITED);
const ADDS: CommandFlags = REMOVES.with(CommandFlags::DENYOOM);
const HELP: CommandFlags = CommandFlags::UNBATCHED.with(CommandFlags::LOADING).with(CommandFlags::STALE);

/// This family's entries in the command table.
pub(super) static COMMANDS: &[Command] = &[
    eval_command("fcall function numkeys [key ...] [arg ...]", EVAL, "7.0.0", "Calls a function.")
        .role(CommandRole::FunctionCall),
    eval_command("fcall_ro function numkeys [key ...] [arg ...]", EVAL_RO, "7.0.0", "Calls a read-only function.")
        .role(CommandRole::FunctionCall),
    Command::new("function", -2, CommandFlags::NONE, (plan_nothing, finish_ok))
        .docs(CommandGroup::Scripting, "7.0.0", "Manages the function libraries of the cluster.")
        .subcommands(SUBCOMMANDS),
];

static SUBCOMMANDS: &[Command] = &[
    sub("delete library-name", 3, REMOVES, (plan_change, finish_ok), "Deletes a library and its functions."),
    sub("dump", 2, READS, (plan_nothing, finish_dump), "Returns all libraries as a payload for FUNCTION RESTORE."),
    sub("flush [ASYNC | SYNC]", -2, REMOVES, (plan_change, finish_ok), "Deletes all libraries."),
    sub("help", 2, HELP, (plan_nothing, finish_help), "Lists the subcommands."),
    sub(
        "kill",
        2,
        READS,
        (plan_nothing, |finishing| finish_kill(finishing, ScriptKind::Function)),
        "Kills the function that is blocking writes, and discards its changes.",
    )
    .also(CommandFlags::ALLOW_BUSY),
    sub(
        "list [LIBRARYNAME library-name-pattern] [WITHCODE]",
        -2,
        READS,
        (plan_nothing, finish_list),
        "Lists the libraries and their functions.",
    ),
    sub("load [REPLACE] function-code", -3, ADDS, (plan_change, finish_load), "Stores a library and returns its name."),
    sub(
        "restore serialized-value [FLUSH | APPEND | REPLACE]",
        -3,
        ADDS,
        (plan_change, finish_ok),
        "Stores the libraries in a payload of FUNCTION DUMP.",
    ),
    sub(
        "stats",
        2,
        READS,
        (plan_stats, finish_stats),
        "Returns the function that is blocking writes, and the numbers of libraries and functions.",
    )
    .also(CommandFlags::ALLOW_BUSY),
];

const fn sub(
    usage: &'static str,
    arity: i16,
    flags: CommandFlags,
    run: (PlanFn, FinishFn),
    summary: &'static str,
) -> Command {
    Command::new(usage, arity, flags, run).docs(CommandGroup::Scripting, "7.0.0", summary)
}

fn finish_help(finishing: &mut FinishContext<'_>) -> FinishResult {
    reply_help(finishing, "FUNCTION", SUBCOMMANDS)
}

fn finish_dump(finishing: &mut FinishContext<'_>) -> FinishResult {
    let catalog = finishing.services.libraries.catalog();
    finishing.reply.bulk(&payload::encode(catalog.libraries.values().map(|library| library.source.text())));
    FinishResult::Done
}

/// Returns the pattern of FUNCTION LIST, in lower case, and whether it shows code.
fn parse_list(args: Args<'_>) -> Result<(Option<Vec<u8>>, bool)> {
    let (mut pattern, mut shows_code, mut words) = (None, false, args.iter().skip(2));
    while let Some(word) = words.next() {
        if !shows_code && is_word(word, "WITHCODE") {
            shows_code = true;
        } else if pattern.is_none() && is_word(word, "LIBRARYNAME") {
            let given = words.next().ok_or(CommandError::text("ERR library name argument was not given"))?;
            pattern = Some(given.to_ascii_lowercase());
        } else {
            return Err(CommandError::line(format!("ERR Unknown argument {}", String::from_utf8_lossy(word))));
        }
    }
    Ok((pattern, shows_code))
}

fn finish_list(finishing: &mut FinishContext<'_>) -> FinishResult {
    let (pattern, shows_code) = match parse_list(finishing.args) {
        Ok(options) => options,
        Err(error) => return finishing.fail(&error),
    };
    let catalog = finishing.services.libraries.catalog();
    let matches = |name: &[u8]| pattern.as_ref().is_none_or(|pattern| glob_match(pattern, &name.to_ascii_lowercase()));
    let listed: Vec<_> = catalog.libraries.iter().filter(|(name, _)| matches(name)).collect();
    finishing.reply.array(listed.len());
    listed.into_iter().for_each(|(_, library)| describe_library(library, shows_code, &mut finishing.reply));
    FinishResult::Done
}

fn describe_library(library: &Library, shows_code: bool, reply: &mut Reply<'_>) {
    reply.map(3 + usize::from(shows_code));
    for word in ["library_name", &library.source.name, "engine", "LUA", "functions"] {
        reply.bulk(word.as_bytes());
    }
    reply.array(library.functions.len());
    for function in &library.functions {
        reply.map(3);
        ["name", &function.name, "description"].iter().for_each(|word| reply.bulk(word.as_bytes()));
        match &function.description {
            Some(description) => reply.bulk(description),
            None => reply.null(),
        }
        reply.bulk(b"flags");
        reply.set(function.flag_names().count());
        function.flag_names().for_each(|flag| reply.simple(flag));
    }
    if shows_code {
        reply.bulk(b"library_code");
        reply.bulk(library.source.text());
    }
}

/// Asks the other members if no function is running here, because a function runs on the node that leads its keys.
fn plan_stats(planning: &mut PlanContext<'_>, _: Args<'_>) -> Result<()> {
    let shared = &planning.services.shared_scripts;
    if !planning.session.in_exec
        && shared.running_function().is_none()
        && let Some(found) = shared.find_running_function()
    {
        planning.batch.wait_for_bytes(found);
    }
    Ok(())
}

fn finish_stats(finishing: &mut FinishContext<'_>) -> FinishResult {
    let running = match finishing.end > finishing.first {
        true => RunningFunction::decode(&std::mem::take(&mut finishing.batch.phase_state().bytes)),
        false => finishing.services.shared_scripts.running_function(),
    };
    let (catalog, reply) = (finishing.services.libraries.catalog(), &mut finishing.reply);
    reply.map(2);
    reply.bulk(b"running_script");
    match running {
        Some(RunningFunction { name, command, duration_ms }) => {
            reply.map(3);
            ["name", &name, "command"].iter().for_each(|word| reply.bulk(word.as_bytes()));
            reply.array(command.len());
            command.iter().for_each(|argument| reply.bulk(argument));
            reply.bulk(b"duration_ms");
            reply.integer(duration_ms as i64);
        }
        None => reply.null(),
    }
    reply.bulk(b"engines");
    reply.map(1);
    reply.bulk(b"LUA");
    reply.map(2);
    reply.bulk(b"libraries_count");
    reply.integer(catalog.libraries.len() as i64);
    reply.bulk(b"functions_count");
    reply.integer(catalog.functions.len() as i64);
    FinishResult::Done
}
