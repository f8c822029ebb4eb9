//! COMMAND and its subcommands, which expose the command table to clients.

use annulus_base::types::{Args, glob_match};
use annulus_resp::Reply;

use crate::command::acl::categories::{ENTRIES, find_category, find_entry};
use crate::command::context::{FinishContext, FinishResult, plan_nothing};
use crate::command::error::{CommandError, Result};
use crate::command::help::reply_help;
use crate::command::limits::{MAX_REPLY_BYTES, REPLY_TOO_LARGE};
use crate::command::lookup::{find, resolve};
use crate::command::modules::group_of;
use crate::command::syntax::{self, parse};
use crate::command::table::{Command, CommandFlags, CommandGroup, KeyRange, commands};

const COLD: CommandFlags = CommandFlags::UNBATCHED.with(CommandFlags::LOADING).with(CommandFlags::STALE);

/// This family's entries in the command table.
pub(in crate::command) static COMMANDS: &[Command] =
    &[Command::new("command", -1, COLD, (plan_nothing, finish_command))
        .docs(CommandGroup::Server, "2.8.13", "Describes every command.")
        .subcommands(SUBCOMMANDS)];

static SUBCOMMANDS: &[Command] = &[
    sub("count", 2, finish_count, "Counts the commands."),
    sub("info [command-name ...]", -2, finish_info, "Describes the given commands.").also(CommandFlags::ALLOW_BUSY),
    sub(
        "list [FILTERBY (MODULE module-name | ACLCAT category | PATTERN pattern)]",
        -2,
        finish_list,
        "Lists the names of commands.",
    ),
    sub("docs [command-name ...]", -2, finish_docs, "Returns the documentation of commands."),
    sub("getkeys command argument ...", -4, finish_getkeys, "Extracts the keys from a full command."),
    sub(
        "getkeysandflags command argument ...",
        -4,
        finish_getkeysandflags,
        "Extracts the keys and their access flags from a full command.",
    ),
    sub("help", 2, finish_help, "Lists the subcommands."),
];

const fn sub(usage: &'static str, arity: i16, finish: crate::command::FinishFn, summary: &'static str) -> Command {
    Command::new(usage, arity, COLD, (plan_nothing, finish)).docs(CommandGroup::Server, "2.8.13", summary)
}

fn finish_help(finishing: &mut FinishContext<'_>) -> FinishResult {
    reply_help(finishing, "COMMAND", SUBCOMMANDS)
}

fn finish_command(finishing: &mut FinishContext<'_>) -> FinishResult {
    finishing.reply.array(commands().count());
    commands().for_each(|command| describe(&mut finishing.reply, None, command));
    FinishResult::Done
}

fn finish_count(finishing: &mut FinishContext<'_>) -> FinishResult {
    finishing.reply.integer(commands().count() as i64);
    FinishResult::Done
}

fn finish_info(finishing: &mut FinishContext<'_>) -> FinishResult {
    if finishing.args.count() == 2 {
        return finish_command(finishing);
    }
    let start = finishing.reply.buffered_bytes();
    finishing.reply.array(finishing.args.count() - 2);
    for name in finishing.args.iter().skip(2) {
        match find_by_full_name(name) {
            Some((container, command)) => describe(&mut finishing.reply, container, command),
            None => finishing.reply.null(),
        }
        if finishing.reply.buffered_bytes() - start > MAX_REPLY_BYTES {
            finishing.reply.truncate(start);
            return finishing.fail(&REPLY_TOO_LARGE);
        }
    }
    FinishResult::Done
}

/// Finds a command by name. A subcommand is named `container|name`.
fn find_by_full_name(name: &[u8]) -> Option<(Option<&'static str>, &'static Command)> {
    let mut words = name.splitn(2, |byte| *byte == b'|');
    let command = find(words.next()?)?.command;
    match words.next() {
        None => Some((None, command)),
        Some(word) => {
            let is_named = |sub: &&Command| sub.name.as_bytes().eq_ignore_ascii_case(word);
            command.subcommands.iter().find(is_named).map(|sub| (Some(command.name), sub))
        }
    }
}

/// Writes the ten fields of a command: name, arity, flags, three key positions, categories, tips, key specifications
/// and subcommands.
fn describe(reply: &mut Reply<'_>, container: Option<&str>, command: &Command) {
    let name = full_name(container, command);
    reply.array(10);
    reply.bulk(name.as_bytes());
    reply.integer(i64::from(command.arity));
    let flags = flag_names(command);
    reply.set(flags.len());
    flags.iter().for_each(|flag| reply.simple(flag));
    let KeyRange { first, last, step } = command.keys;
    [first, last, step].into_iter().for_each(|position| reply.integer(i64::from(position)));
    let categories: Vec<_> =
        find_entry(name.as_bytes()).iter().flat_map(|index| ENTRIES[*index].categories()).collect();
    reply.set(categories.len());
    categories.iter().for_each(|category| reply.simple(&format!("@{category}")));
    reply.set(0);
    describe_keys(reply, command);
    reply.set(command.subcommands.len());
    command.subcommands.iter().for_each(|sub| describe(reply, Some(command.name), sub));
}

fn full_name(container: Option<&str>, command: &Command) -> String {
    container.map_or_else(|| command.name.to_owned(), |container| format!("{container}|{}", command.name))
}

fn flag_names(command: &Command) -> Vec<&'static str> {
    let shown = [
        (CommandFlags::WRITE, "write"),
        (CommandFlags::READONLY, "readonly"),
        (CommandFlags::DENYOOM, "denyoom"),
        (CommandFlags::ADMIN, "admin"),
        (CommandFlags::PUBSUB, "pubsub"),
        (CommandFlags::NOSCRIPT, "noscript"),
        (CommandFlags::BLOCKING, "blocking"),
        (CommandFlags::LOADING, "loading"),
        (CommandFlags::STALE, "stale"),
        (CommandFlags::FAST, "fast"),
        (CommandFlags::NO_AUTH, "no_auth"),
        (CommandFlags::NO_MULTI, "no_multi"),
    ];
    let counted: &[&str] = match command.flags.has(CommandFlags::RUNS_SCRIPT) {
        true => &["skip_monitor", "no_mandatory_keys", "movablekeys"],
        false
            if command.numkeys_index > 0
                || !command.key_options.is_empty()
                || command.flags.has(CommandFlags::STREAMS) =>
        {
            &["movablekeys"]
        }
        false => &[],
    };
    let shown = shown.into_iter().filter(|(flag, _)| command.flags.has(*flag)).map(|(_, name)| name);
    shown.chain(counted.iter().copied()).collect()
}

/// Writes one key specification per entry of the command's key flags. The last one covers the keys that `numkeys`
/// counts, if any.
fn describe_keys(reply: &mut Reply<'_>, command: &Command) {
    let KeyRange { first, last, step } = command.keys;
    let flags = command.declared_key_flags();
    let counted = flags.last().filter(|_| command.numkeys_index > 0);
    let ranged = if first == 0 { 0 } else { flags.len() - usize::from(counted.is_some()) };
    reply.set(ranged + usize::from(counted.is_some()));
    for (index, names) in flags.iter().take(ranged).enumerate() {
        let begin = first + index as i16 * step;
        // The last key is relative to the first, unless it counts from the end. The final specification covers all
        // remaining keys.
        let last = match last {
            _ if index + 1 < ranged => 0,
            last if last < 0 => last,
            last => last - begin,
        };
        describe_specification(reply, names, begin, ("range", &[("lastkey", last), ("keystep", step), ("limit", 0)]));
    }
    if let Some(names) = counted {
        let fields = [("keynumidx", 0), ("firstkey", 1), ("keystep", i16::from(command.numkeys_step))];
        describe_specification(reply, names, i16::from(command.numkeys_index), ("keynum", &fields));
    }
}

/// Writes one key specification: its flags, the argument where the search begins, and how keys are found from there.
fn describe_specification(reply: &mut Reply<'_>, names: &str, begin: i16, (kind, fields): (&str, &[(&str, i16)])) {
    reply.map(3);
    reply.bulk(b"flags");
    describe_key_flags(reply, names);
    for (part, kind, fields) in [("begin_search", "index", &[("index", begin)][..]), ("find_keys", kind, fields)] {
        reply.bulk(part.as_bytes());
        reply.map(2);
        reply.bulk(b"type");
        reply.bulk(kind.as_bytes());
        reply.bulk(b"spec");
        reply.map(fields.len());
        for (field, value) in fields {
            reply.bulk(field.as_bytes());
            reply.integer(i64::from(*value));
        }
    }
}

fn describe_key_flags(reply: &mut Reply<'_>, names: &str) {
    reply.set(names.split(' ').count());
    names.split(' ').for_each(|name| reply.simple(name));
}

fn finish_list(finishing: &mut FinishContext<'_>) -> FinishResult {
    match list_names(finishing.args) {
        Ok(names) => {
            finishing.reply.array(names.len());
            names.iter().for_each(|name| finishing.reply.bulk(name.as_bytes()));
            FinishResult::Done
        }
        Err(error) => finishing.fail(&error),
    }
}

fn list_names(args: Args<'_>) -> Result<Vec<String>> {
    let all =
        || crate::command::lookup::all_commands().map(|(container, command)| (full_name(container, command), command));
    if args.count() == 2 {
        return Ok(all().map(|(name, _)| name).collect());
    }
    if args.count() != 5 || !args.get(2).eq_ignore_ascii_case(b"FILTERBY") {
        return Err(CommandError::SYNTAX);
    }
    let (filter, wanted) = (args.get(3), args.get(4));
    if filter.eq_ignore_ascii_case(b"PATTERN") {
        let wanted = wanted.to_ascii_lowercase();
        return Ok(all().filter(|(name, _)| glob_match(&wanted, name.as_bytes())).map(|(name, _)| name).collect());
    }
    if filter.eq_ignore_ascii_case(b"ACLCAT") {
        let category = find_category(wanted);
        let entries = ENTRIES.iter().filter(|entry| category.is_some_and(|category| entry.is_in(category)));
        return Ok(entries.map(|entry| entry.name.clone()).collect());
    }
    if filter.eq_ignore_ascii_case(b"MODULE") {
        return Ok(all()
            .filter(|(_, command)| Some(command.group) == group_of(wanted))
            .map(|(name, _)| name)
            .collect());
    }
    Err(CommandError::SYNTAX)
}

fn finish_docs(finishing: &mut FinishContext<'_>) -> FinishResult {
    let wanted: Vec<_> = if finishing.args.count() == 2 {
        // redis-cli requests all docs before it shows its prompt, so enable receipts for the interactive user.
        finishing.session.receipts.set_enabled(true);
        commands().map(|command| (None, command)).collect()
    } else {
        finishing.args.iter().skip(2).filter_map(find_by_full_name).collect()
    };
    let start = finishing.reply.buffered_bytes();
    finishing.reply.map(wanted.len());
    for (container, command) in wanted {
        document(&mut finishing.reply, container, command);
        if finishing.reply.buffered_bytes() - start > MAX_REPLY_BYTES {
            finishing.reply.truncate(start);
            return finishing.fail(&REPLY_TOO_LARGE);
        }
    }
    FinishResult::Done
}

fn document(reply: &mut Reply<'_>, container: Option<&str>, command: &Command) {
    reply.bulk(full_name(container, command).as_bytes());
    let arguments = parse(command.syntax);
    let has = [!arguments.is_empty(), !command.subcommands.is_empty()];
    reply.map(3 + has.into_iter().filter(|has| *has).count());
    let fields = [("summary", command.summary), ("since", command.since), ("group", command.group.name())];
    for (field, value) in fields {
        reply.bulk(field.as_bytes());
        reply.bulk(value.as_bytes());
    }
    if !arguments.is_empty() {
        reply.bulk(b"arguments");
        let last = command.declared_key_flags().len() - 1;
        syntax::write_docs(reply, &arguments, &mut (0..).map(|key: usize| key.min(last)));
    }
    if !command.subcommands.is_empty() {
        reply.bulk(b"subcommands");
        reply.map(command.subcommands.len());
        command.subcommands.iter().for_each(|sub| document(reply, Some(command.name), sub));
    }
}

fn finish_getkeys(finishing: &mut FinishContext<'_>) -> FinishResult {
    match keys_of(finishing.args.from(2)) {
        Ok((_, keys)) => {
            finishing.reply.array(keys.len());
            keys.iter().for_each(|key| finishing.reply.bulk(key));
            FinishResult::Done
        }
        Err(error) => finishing.fail(&error),
    }
}

fn finish_getkeysandflags(finishing: &mut FinishContext<'_>) -> FinishResult {
    let args = finishing.args.from(2);
    match keys_of(args) {
        Ok((command, keys)) => {
            finishing.reply.array(keys.len());
            for (index, names) in command.keys_with_flags(args) {
                finishing.reply.array(2);
                finishing.reply.bulk(args.get(index));
                describe_key_flags(&mut finishing.reply, names);
            }
            FinishResult::Done
        }
        Err(error) => finishing.fail(&error),
    }
}

/// Resolves a full command line and returns the command and its keys.
fn keys_of(args: Args<'_>) -> Result<(&'static Command, Vec<&[u8]>)> {
    if find(args.get(0)).is_none() {
        return Err(CommandError::text("ERR Invalid command specified"));
    }
    let wrong = |_| CommandError::text("ERR Invalid number of arguments specified for command");
    let command = resolve(args).map_err(wrong)?.command;
    let keys: Vec<&[u8]> = command.key_indexes(args).map(|index| args.get(index)).collect();
    let runs_script = command.flags.has(CommandFlags::RUNS_SCRIPT);
    if command.numkeys_index > 0 && command.counted_key_indexes(args).is_empty() && !runs_script {
        return Err(CommandError::text("ERR Invalid arguments specified for command"));
    }
    if keys.is_empty() && !runs_script {
        return Err(CommandError::text("ERR The command has no key arguments"));
    }
    Ok((command, keys))
}
