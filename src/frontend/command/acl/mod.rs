//! Users and their permissions (Redis 7.0's ACL), and the ACL command.
//!
//! ```text
//! categories  the categories of each command
//! rules       the rule language
//! check       whether a user may run a command
//! users       the users in effect on this node
//! changes     SETUSER, DELUSER, LOAD and SAVE
//! file        the ACL file
//! log         ACL LOG
//! audit       changes as the node's log shows them
//! ```
//!
//! `server::permissions` says where commands are checked.

mod audit;
pub(super) mod categories;
mod changes;
mod check;
mod file;
mod foreign;
mod log;
mod rules;
mod users;

pub use file::AclFileError;
pub(crate) use log::{DenialContext, DenialSource};
pub use users::{BUILT_IN_DEFAULT, UserSettings, Users};

use annulus_resp::Reply;

use crate::command::acl::categories::{CATEGORIES, ENTRIES, find_category};
use crate::command::acl::changes::{finish_deluser, plan_load, plan_save, plan_setuser};
use crate::command::acl::rules::hex;
use crate::command::arguments::{integer, is_word};
use crate::command::context::{FinishContext, FinishResult, finish_ok, plan_nothing};
use crate::command::error::{CommandError, Result};
use crate::command::help::reply_help;
use crate::command::lookup::resolve;
use crate::command::table::{Command, CommandFlags, CommandGroup, FinishFn, PlanFn};
use crate::session::Selector;

const COLD: CommandFlags =
    CommandFlags::UNBATCHED.with(CommandFlags::NOSCRIPT).with(CommandFlags::LOADING).with(CommandFlags::STALE);
const ADMIN: CommandFlags = COLD.with(CommandFlags::ADMIN);
/// A transaction holds locks, so it cannot wait for other nodes or for a file.
const WAITS: CommandFlags = ADMIN.with(CommandFlags::NO_MULTI);
const CHANGES: CommandFlags = WAITS.with(CommandFlags::AUDITED);

/// Maximum size of a generated password.
const MAX_PASSWORD_BITS: i64 = 4096;

/// This family's entries in the command table.
pub(super) static COMMANDS: &[Command] = &[Command::new("acl", -2, CommandFlags::NONE, (plan_nothing, finish_ok))
    .docs(CommandGroup::Server, "6.0.0", "Manages the users of the cluster.")
    .subcommands(SUBCOMMANDS)];

static SUBCOMMANDS: &[Command] = &[
    sub("cat [category]", -2, COLD, (plan_nothing, finish_cat), "Lists the categories, or the commands of one."),
    sub(
        "deluser username ...",
        -3,
        CHANGES,
        (plan_nothing, finish_deluser),
        "Deletes users on all nodes, and closes their connections.",
    ),
    sub(
        "dryrun username command [arg ...]",
        -4,
        ADMIN.with(CommandFlags::SECRET),
        (plan_nothing, finish_dryrun),
        "Checks whether a user may run a command, without running it.",
    ),
    sub("genpass [bits]", -2, COLD, (plan_nothing, finish_genpass), "Generates a password, by default of 256 bits."),
    sub("getuser username", 3, ADMIN, (plan_nothing, finish_getuser), "Returns the rules of a user."),
    sub("list", 2, ADMIN, (plan_nothing, finish_list), "Lists all users with their rules."),
    sub("load", 2, CHANGES, (plan_load, finish_ok), "Replaces the users of all nodes with this node's ACL file."),
    sub(
        "log [count | RESET]",
        -2,
        ADMIN,
        (plan_nothing, finish_log),
        "Lists or clears this node's recent denials and failed logins.",
    ),
    sub("save", 2, WAITS, (plan_save, finish_ok), "Writes all users to this node's ACL file."),
    sub(
        "setuser username [rule ...]",
        -3,
        CHANGES.with(CommandFlags::SECRET),
        (plan_setuser, finish_ok),
        "Creates or changes a user on all nodes.",
    ),
    sub("users", 2, ADMIN, (plan_nothing, finish_users), "Lists the names of all users."),
    sub("whoami", 2, COLD, (plan_nothing, finish_whoami), "Returns the user of this connection."),
    sub("help", 2, COLD, (plan_nothing, finish_help), "Lists the subcommands."),
];

const fn sub(
    usage: &'static str,
    arity: i16,
    flags: CommandFlags,
    run: (PlanFn, FinishFn),
    summary: &'static str,
) -> Command {
    Command::new(usage, arity, flags, run).docs(CommandGroup::Server, "6.0.0", summary)
}

fn finish_help(finishing: &mut FinishContext<'_>) -> FinishResult {
    reply_help(finishing, "ACL", SUBCOMMANDS)
}

fn reply_all(reply: &mut Reply<'_>, items: impl IntoIterator<Item = impl AsRef<[u8]>>) {
    let items: Vec<_> = items.into_iter().collect();
    reply.array(items.len());
    items.iter().for_each(|item| reply.bulk(item.as_ref()));
}

/// Answers a subcommand that takes one optional argument.
fn with_optional_argument(
    finishing: &mut FinishContext<'_>,
    answer: impl FnOnce(&mut FinishContext<'_>, Option<&[u8]>) -> Result<()>,
) -> FinishResult {
    let args = finishing.args;
    let answered = match args.count() {
        ..=3 => answer(finishing, args.iter().nth(2)),
        _ => Err(CommandError::quoting(
            "ERR unknown subcommand or wrong number of arguments for '",
            args.get(1),
            "'. Try ACL HELP.",
        )),
    };
    answered.map_or_else(|error| finishing.fail(&error), |()| FinishResult::Done)
}

fn finish_cat(finishing: &mut FinishContext<'_>) -> FinishResult {
    with_optional_argument(finishing, |finishing, name| {
        let Some(name) = name else {
            reply_all(&mut finishing.reply, CATEGORIES);
            return Ok(());
        };
        let category = find_category(name).ok_or_else(|| CommandError::quoting("ERR Unknown category '", name, "'"))?;
        reply_all(&mut finishing.reply, ENTRIES.iter().filter(|entry| entry.is_in(category)).map(|entry| &entry.name));
        Ok(())
    })
}

fn finish_genpass(finishing: &mut FinishContext<'_>) -> FinishResult {
    with_optional_argument(finishing, |finishing, bits| {
        let bits = bits.map_or(Ok(256), integer)?;
        if !(1..=MAX_PASSWORD_BITS).contains(&bits) {
            return Err(CommandError::text(
                "ERR ACL GENPASS argument must be the number of bits for the output password, a positive number up to \
                 4096",
            ));
        }
        let mut bytes = vec![0; (bits as usize).div_ceil(8)];
        finishing.services.users.random.fill(&mut bytes);
        finishing.reply.bulk(&hex(&bytes).as_bytes()[..(bits as usize).div_ceil(4)]);
        Ok(())
    })
}

fn finish_log(finishing: &mut FinishContext<'_>) -> FinishResult {
    with_optional_argument(finishing, |finishing, argument| {
        let log = &finishing.services.users.log;
        if argument.is_some_and(|word| is_word(word, "RESET")) {
            log.clear();
            finishing.reply.ok();
        } else {
            let count = usize::try_from(argument.map_or(Ok(10), integer)?).unwrap_or(0);
            log.reply(&mut finishing.reply, count, finishing.batch.now_ms(), finishing.services.digits());
        }
        Ok(())
    })
}

fn finish_dryrun(finishing: &mut FinishContext<'_>) -> FinishResult {
    let (name, args) = (finishing.args.get(2), finishing.args.from(3));
    let Some(user) = finishing.services.users.get(name) else {
        return finishing.fail(&CommandError::quoting("ERR User '", name, "' not found"));
    };
    match resolve(args).map(|resolved| user.check(resolved, args)) {
        Ok(Ok(())) => finishing.ok(),
        Ok(Err(forbidden)) => {
            finishing.reply.bulk(&forbidden.explanation());
            FinishResult::Done
        }
        Err(error) if error.is_wrong_arity() => finishing.fail(&error),
        Err(_) => finishing.fail(&CommandError::quoting("ERR Command '", args.get(0), "' not found")),
    }
}

fn finish_getuser(finishing: &mut FinishContext<'_>) -> FinishResult {
    let reply = &mut finishing.reply;
    let Some(user) = finishing.services.users.get(finishing.args.get(2)) else {
        reply.null();
        return FinishResult::Done;
    };
    reply.map(6);
    reply.bulk(b"flags");
    let flags = user.flags();
    reply.set(flags.len());
    flags.iter().for_each(|flag| reply.bulk(flag.as_bytes()));
    reply.bulk(b"passwords");
    reply_all(reply, user.passwords.iter().map(|hash| hex(hash)));
    reply_selector(reply, &user.root);
    reply.bulk(b"selectors");
    reply.array(user.selectors.len());
    for selector in &user.selectors {
        reply.map(3);
        reply_selector(reply, selector);
    }
    FinishResult::Done
}

fn reply_selector(reply: &mut Reply<'_>, selector: &Selector) {
    let fields = [
        ("commands", selector.describe_commands()),
        ("keys", selector.describe_keys()),
        ("channels", selector.describe_channels()),
    ];
    for (field, rules) in fields {
        reply.bulk(field.as_bytes());
        reply.bulk(&rules);
    }
}

fn finish_list(finishing: &mut FinishContext<'_>) -> FinishResult {
    let users = finishing.services.users.list();
    let lines = users.iter().map(|user| [b"user ", &user.name[..], b" ", &user.local_description()].concat());
    reply_all(&mut finishing.reply, lines);
    FinishResult::Done
}

fn finish_users(finishing: &mut FinishContext<'_>) -> FinishResult {
    reply_all(&mut finishing.reply, finishing.services.users.list().iter().map(|user| &user.name));
    FinishResult::Done
}

fn finish_whoami(finishing: &mut FinishContext<'_>) -> FinishResult {
    finishing.reply.bulk(&finishing.session.client.user_name());
    FinishResult::Done
}
