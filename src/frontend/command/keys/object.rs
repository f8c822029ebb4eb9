//! OBJECT and MEMORY: metadata about values and memory use.
//!
//! Values are stored as plain bytes, so Redis's metadata is derived: the encoding from the bytes, and the memory use from
//! the lengths.

use annulus_base::types::Args;
use annulus_kv::replica::{Action, Answer, Found, Params, Reach};

use crate::command::arguments::{integer, is_word};
use crate::command::context::{FinishContext, FinishResult, PlanContext, finish_ok, plan_nothing};
use crate::command::error::{CommandError, Result};
use crate::command::help::reply_help;
use crate::command::inert::finish_malloc_stats;
use crate::command::keys::encoding;
use crate::command::keys::idle::finish_idletime;
use crate::command::table::{Command, CommandFlags, CommandGroup, FinishFn, KeyRange, PlanFn};

/// This family's entries in the command table.
pub(in crate::command) static COMMANDS: &[Command] = &[
    Command::new("object", -2, CommandFlags::NONE, (plan_nothing, finish_ok))
        .docs(CommandGroup::Generic, "2.2.3", "Inspects the value of a key.")
        .subcommands(OBJECT),
    Command::new("memory", -2, CommandFlags::NONE, (plan_nothing, finish_ok))
        .docs(CommandGroup::Server, "4.0.0", "Reports memory usage.")
        .subcommands(MEMORY),
];

/// The key is argument 2.
const SECOND: KeyRange = KeyRange { first: 2, last: 2, step: 1 };

static OBJECT: &[Command] = &[
    key_subcommand(
        "encoding key",
        (plan_encoding, finish_encoding),
        "2.2.3",
        "Returns the encoding that Redis would use for the value.",
    )
    .also(CommandFlags::NO_TOUCH),
    key_subcommand("freq key", (plan_lookup, finish_freq), "4.0.0", "Not supported: access frequency is not tracked.")
        .also(CommandFlags::NO_TOUCH),
    key_subcommand(
        "idletime key",
        (plan_lookup, finish_idletime),
        "2.2.3",
        "Returns for how many seconds, at least, the key has not been used.",
    )
    .also(CommandFlags::NO_TOUCH.with(CommandFlags::BROADCAST)),
    key_subcommand("refcount key", (plan_lookup, finish_refcount), "2.2.3", "Returns 1 for every key that exists.")
        .also(CommandFlags::NO_TOUCH),
    help(finish_object_help, "6.2.0"),
];

static MEMORY: &[Command] =
    &[
        Command::new("doctor", 2, CommandFlags::UNBATCHED.with(CommandFlags::GLOBAL), (plan_nothing, finish_doctor))
            .docs(CommandGroup::Server, "4.0.0", "Reports the memory budgets that are nearly exhausted."),
        Command::new("stats", 2, CommandFlags::UNBATCHED.with(CommandFlags::GLOBAL), (plan_nothing, finish_stats))
            .also(CommandFlags::ALLOW_BUSY)
            .docs(CommandGroup::Server, "4.0.0", "Returns the node's memory usage and budgets."),
        Command::new("purge", 2, CommandFlags::NONE, (plan_nothing, finish_ok)).docs(
            CommandGroup::Server,
            "4.0.0",
            "Does nothing: free memory is returned to the system automatically.",
        ),
        Command::new("malloc-stats", 2, CommandFlags::NONE, (plan_nothing, finish_malloc_stats)).docs(
            CommandGroup::Server,
            "4.0.0",
            "Reports that the allocator has no statistics.",
        ),
        Command::new("usage key [SAMPLES count]", -3, CommandFlags::READONLY, (plan_usage, finish_usage))
            .also(CommandFlags::NO_TOUCH)
            .keys(SECOND)
            .key_flags(&["RO"])
            .docs(CommandGroup::Server, "4.0.0", "Estimates the memory usage of a key and its value, in bytes."),
        help(finish_memory_help, "4.0.0"),
    ];

const fn key_subcommand(
    usage: &'static str,
    run: (PlanFn, FinishFn),
    since: &'static str,
    summary: &'static str,
) -> Command {
    Command::new(usage, 3, CommandFlags::READONLY, run).keys(SECOND).key_flags(&["RO"]).docs(
        CommandGroup::Generic,
        since,
        summary,
    )
}

const fn help(finish: FinishFn, since: &'static str) -> Command {
    let flags = CommandFlags::LOADING.with(CommandFlags::STALE);
    Command::new("help", 2, flags, (plan_nothing, finish)).docs(CommandGroup::Generic, since, "Lists the subcommands.")
}

fn finish_object_help(finishing: &mut FinishContext<'_>) -> FinishResult {
    reply_help(finishing, "OBJECT", OBJECT)
}

fn finish_memory_help(finishing: &mut FinishContext<'_>) -> FinishResult {
    reply_help(finishing, "MEMORY", MEMORY)
}

fn plan_lookup(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    planning.push_op(args, 2, Action::Stat);
    Ok(())
}

fn plan_encoding(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    let params = Params { kind: None, reach: Reach::AllIfSmall, ..Params::default() };
    planning.push_op(args, 2, Action::Examine(encoding::read_value_stats, params));
    Ok(())
}

fn finish_encoding(finishing: &mut FinishContext<'_>) -> FinishResult {
    let Answer::Bytes(stats) = finishing.answer(0) else { return finishing.reply_answer(0) };
    let limits = &finishing.services.admin.tunables().encoding_limits;
    finishing.reply.bulk(encoding::encoding_name(finishing.batch.bytes(stats), limits).as_bytes());
    FinishResult::Done
}

/// Replies null for a missing key, and otherwise the number that `show` computes.
fn reply_number(finishing: &mut FinishContext<'_>, show: impl Fn(&FinishContext<'_>, Found) -> usize) -> FinishResult {
    match finishing.batch.found(finishing.first) {
        None => finishing.reply.null(),
        Some(found) => {
            let number = show(finishing, found);
            finishing.reply.integer(number as i64);
        }
    }
    FinishResult::Done
}

fn finish_freq(finishing: &mut FinishContext<'_>) -> FinishResult {
    match finishing.batch.found(finishing.first) {
        None => finishing.reply.null(),
        // Redis refuses it too, unless it evicts by frequency.
        Some(_) => {
            let line = "ERR OBJECT FREQ is not supported; RING HOTKEYS lists the hottest keys";
            return finishing.fail(&CommandError::text(line));
        }
    }
    FinishResult::Done
}

fn finish_refcount(finishing: &mut FinishContext<'_>) -> FinishResult {
    reply_number(finishing, |_, _| 1)
}

fn plan_usage(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    for index in (3..args.count()).step_by(2) {
        if !is_word(args.get(index), "SAMPLES") || index + 1 == args.count() {
            return Err(CommandError::SYNTAX);
        }
        // Nothing is sampled, so the count only has to be valid.
        if integer(args.get(index + 1))? < 0 {
            return Err(CommandError::SYNTAX);
        }
    }
    planning.push_op(args, 2, Action::Stat);
    Ok(())
}

/// Overhead of a memtable entry beyond key and value: its tree node, its address bytes and the record header.
const ENTRY_BYTES: usize = 64 + 8 + 32;

fn finish_usage(finishing: &mut FinishContext<'_>) -> FinishResult {
    reply_number(finishing, |finishing, found| {
        let expiry_bytes = if found.expiry.is_some() { 8 } else { 0 };
        ENTRY_BYTES + expiry_bytes + finishing.args.get(2).len() + found.value.len as usize
    })
}

fn finish_stats(finishing: &mut FinishContext<'_>) -> FinishResult {
    let status = finishing.services.admin.status();
    let keys = status.keyspace.iter().map(|database| database.keys).sum::<u64>();
    let process = status.process;
    let reply = &mut finishing.reply;
    reply.map(3 + 2 * status.budgets.len());
    let stats = [
        ("peak.allocated", process.resident_peak_bytes),
        ("total.allocated", process.resident_bytes),
        ("keys.count", keys),
    ];
    for (name, figure) in stats {
        reply.bulk(name.as_bytes());
        reply.integer(figure as i64);
    }
    for budget in &status.budgets {
        for (kind, bytes) in [("used", budget.used), ("limit", budget.limit)] {
            reply.bulk(format!("{}.{kind}", budget.name).as_bytes());
            reply.integer(bytes as i64);
        }
    }
    FinishResult::Done
}

fn finish_doctor(finishing: &mut FinishContext<'_>) -> FinishResult {
    let status = finishing.services.admin.status();
    let full = status.budgets.iter().filter(|budget| budget.used > budget.limit / 10 * 9);
    let mut text = String::new();
    for budget in full {
        text.push_str(&format!("{} uses {} of {} bytes.\n", budget.name, budget.used, budget.limit));
    }
    if text.is_empty() {
        text.push_str("No memory budget is more than 90% used.\n");
    }
    finishing.reply.verbatim(&text);
    FinishResult::Done
}
