//! COMMAND and its subcommands, which expose the command table to clients.

use annulus_base::types::{Args, glob_match};
use annulus_resp::Reply;

use crate::command::acl::categories::{ENTRIES, find_category, find_entry};
use crate::command::context::{FinishContext, FinishResult, plan_nothing};
use crate::command::error::{CommandError, Result};
use crate::command::help::reply_help;
use crate::command::keys::sort;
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
                || has_patterns(command)
                || command.flags.has(CommandFlags::STREAMS) =>
        {
            &["movablekeys"]
        }
        false => &[],
    };
    let shown = shown.into_iter().filter(|(flag, _)| command.flags.has(*flag)).map(|(_, name)| name);
    shown.chain(counted.iter().copied()).collect()
}

/// Whether it is SORT or SORT_RO, whose patterns name further keys.
fn has_patterns(command: &Command) -> bool {
    matches!(command.name, "sort" | "sort_ro")
}

/// Where the search for keys begins.
#[derive(Clone, Copy)]
enum Begin {
    Index(i16),
    /// After this word, which is sought from that index on.
    Keyword(&'static str, i16),
    Unknown,
}

/// Which arguments are keys from there on.
#[derive(Clone, Copy)]
enum Find {
    /// `last` is relative to the first key, unless it counts from the end. With a `limit` of 2, only half of the rest counts.
    Range {
        last: i16,
        step: i16,
        limit: i16,
    },
    /// As many as the first argument says.
    Counted {
        step: i16,
    },
    Unknown,
}

/// Returns the flags, the beginning and the extent of each key specification.
fn specifications(command: &Command) -> Vec<(&'static str, Begin, Find)> {
    const ONE_KEY: Find = Find::Range { last: 0, step: 1, limit: 0 };
    let KeyRange { first, last, step } = command.keys;
    let flags = command.declared_key_flags();
    let last_flags = flags[flags.len() - 1];
    if command.flags.has(CommandFlags::STREAMS) {
        let from = if command.flags.has(CommandFlags::WRITE) { 4 } else { 1 };
        return vec![(last_flags, Begin::Keyword("STREAMS", from), Find::Range { last: -1, step: 1, limit: 2 })];
    }
    let mut found = Vec::new();
    if has_patterns(command) {
        found.push((flags[0], Begin::Index(first), ONE_KEY));
        found.extend(flags.iter().map(|names| (*names, Begin::Unknown, Find::Unknown)));
    } else if !command.key_options.is_empty() {
        found.push((flags[0], Begin::Index(first), ONE_KEY));
        found
            .extend(command.key_options.iter().map(|word| (last_flags, Begin::Keyword(word, -command.arity), ONE_KEY)));
    } else if first > 0 {
        let ranged = flags.len() - usize::from(command.numkeys_index > 0);
        for (index, names) in flags.iter().take(ranged).enumerate() {
            let begin = first + index as i16 * step;
            // The final specification covers all remaining keys.
            let last = match last {
                _ if index + 1 < ranged => 0,
                last if last < 0 => last,
                last => last - begin,
            };
            found.push((*names, Begin::Index(begin), Find::Range { last, step, limit: 0 }));
        }
    }
    if command.numkeys_index > 0 {
        let find = Find::Counted { step: command.numkeys_step.into() };
        found.push((last_flags, Begin::Index(command.numkeys_index.into()), find));
    }
    found
}

fn describe_keys(reply: &mut Reply<'_>, command: &Command) {
    let specifications = specifications(command);
    reply.set(specifications.len());
    for (names, begin, find) in specifications {
        reply.map(3);
        reply.bulk(b"flags");
        describe_key_flags(reply, names);
        reply.bulk(b"begin_search");
        match begin {
            Begin::Index(index) => describe_search(reply, "index", None, &[("index", index)]),
            Begin::Keyword(word, from) => describe_search(reply, "keyword", Some(word), &[("startfrom", from)]),
            Begin::Unknown => describe_search(reply, "unknown", None, &[]),
        }
        reply.bulk(b"find_keys");
        match find {
            Find::Range { last, step, limit } => {
                describe_search(reply, "range", None, &[("lastkey", last), ("keystep", step), ("limit", limit)]);
            }
            Find::Counted { step } => {
                describe_search(reply, "keynum", None, &[("keynumidx", 0), ("firstkey", 1), ("keystep", step)]);
            }
            Find::Unknown => describe_search(reply, "unknown", None, &[]),
        }
    }
}

fn describe_search(reply: &mut Reply<'_>, kind: &str, keyword: Option<&str>, numbers: &[(&str, i16)]) {
    reply.map(2);
    reply.bulk(b"type");
    reply.bulk(kind.as_bytes());
    reply.bulk(b"spec");
    reply.map(usize::from(keyword.is_some()) + numbers.len());
    if let Some(keyword) = keyword {
        reply.bulk(b"keyword");
        reply.bulk(keyword.as_bytes());
    }
    for (field, number) in numbers {
        reply.bulk(field.as_bytes());
        reply.integer(i64::from(*number));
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
        Ok(keys) => {
            finishing.reply.array(keys.len());
            keys.iter().for_each(|(key, _)| finishing.reply.bulk(key));
            FinishResult::Done
        }
        Err(error) => finishing.fail(&error),
    }
}

fn finish_getkeysandflags(finishing: &mut FinishContext<'_>) -> FinishResult {
    match keys_of(finishing.args.from(2)) {
        Ok(keys) => {
            finishing.reply.array(keys.len());
            for (key, names) in keys {
                finishing.reply.array(2);
                finishing.reply.bulk(key);
                describe_key_flags(&mut finishing.reply, names);
            }
            FinishResult::Done
        }
        Err(error) => finishing.fail(&error),
    }
}

/// Resolves a full command line and returns the command and its keys.
fn keys_of(args: Args<'_>) -> Result<Vec<(&[u8], &'static str)>> {
    if find(args.get(0)).is_none() {
        return Err(CommandError::text("ERR Invalid command specified"));
    }
    let wrong = |_| CommandError::text("ERR Invalid number of arguments specified for command");
    let command = resolve(args).map_err(wrong)?.command;
    let mut keys: Vec<(usize, &str)> = command.keys_with_flags(args).collect();
    if has_patterns(command) {
        let destination = sort::destination(args);
        keys.retain(|(index, _)| *index == 1 || Some(*index) == destination);
    }
    let runs_script = command.flags.has(CommandFlags::RUNS_SCRIPT);
    if command.numkeys_index > 0 && command.counted_key_indexes(args).is_empty() && !runs_script {
        return Err(CommandError::text("ERR Invalid arguments specified for command"));
    }
    if keys.is_empty() && !runs_script {
        return Err(CommandError::text("ERR The command has no key arguments"));
    }
    Ok(keys.into_iter().map(|(index, names)| (args.get(index), names)).collect())
}
