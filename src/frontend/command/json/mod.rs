//! The `JSON.*` commands of RedisJSON 2.8. A document is one value of compact text, which each write replaces.
//!
//! A command parses its arguments where the key is, so that all its work counts towards the limit for a reactor.
//!
//! Source: the command reference of RedisJSON, and the tests of its clients.

mod arrays;
mod call;
pub(super) mod copies;
mod multi;
mod read;
mod scalars;
mod write;

use annulus_kv::replica::Action;

use crate::command::context::{FinishContext, FinishResult, finish_ok, plan_nothing};
use crate::command::help::reply_help;
use crate::command::table::{Command, CommandFlags, CommandGroup, FinishFn, KeyRange, PlanFn};

const READ: CommandFlags = CommandFlags::READONLY;
const GROW: CommandFlags = CommandFlags::WRITE.with(CommandFlags::DENYOOM);
const SHRINK: CommandFlags = CommandFlags::WRITE;
/// The first version of Redis that has these commands built in.
const SINCE: &str = "8.0.0";

/// The plan of a command whose `handler` reads the key at argument `key`.
macro_rules! reads {
    ($handler:path) => {
        reads!($handler, 1)
    };
    ($handler:path, $key:literal) => {
        |planning, args| {
            let params = call::params(planning, args, $key)?;
            let action =
                Action::Examine(|current, inputs, arena| call::examine($handler, current, inputs, arena), params);
            planning.push_op(args, $key, action);
            Ok(())
        }
    };
}

/// The plan of a command whose `handler` may change its key.
macro_rules! updates {
    ($handler:path) => {
        |planning, args| {
            let params = call::params(planning, args, 1)?;
            let action =
                Action::Change(|current, inputs, draft| call::update($handler, current, inputs, draft), params);
            planning.push_op(args, 1, action);
            Ok(())
        }
    };
}

/// This family's entries in the command table.
pub(super) static COMMANDS: &[Command] = &[
    entry("json.set key path value [NX | XX]", -4, GROW, updates!(write::set), "Sets the JSON values at a path."),
    entry("json.merge key path value", 4, GROW, updates!(write::merge), "Merges a JSON value into those at a path."),
    entry("json.del key [path]", -2, SHRINK, updates!(write::delete), "Deletes the JSON values at a path."),
    entry("json.forget key [path]", -2, SHRINK, updates!(write::delete), "Another name of JSON.DEL."),
    entry(
        "json.clear key [path]",
        -2,
        SHRINK,
        updates!(write::clear),
        "Empties arrays and objects, and zeroes numbers.",
    ),
    entry(
        "json.get key [INDENT indent] [NEWLINE newline] [SPACE space] [path ...]",
        -2,
        READ,
        reads!(read::get),
        "Returns the JSON values at paths, as text.",
    ),
    entry(
        "json.resp key [path]",
        -2,
        READ,
        reads!(read::resp),
        "Returns the JSON values at a path, as nested replies.",
    ),
    entry("json.type key [path]", -2, READ, reads!(read::type_name), "Returns the types of the JSON values at a path."),
    entry("json.objkeys key [path]", -2, READ, reads!(read::names), "Returns the names in the objects at a path."),
    entry("json.objlen key [path]", -2, READ, reads!(read::object_len), "Returns the sizes of the objects at a path."),
    entry("json.strlen key [path]", -2, READ, reads!(scalars::len), "Returns the lengths of the strings at a path."),
    entry("json.strappend key [path] value", -3, GROW, updates!(scalars::append), "Appends to the strings at a path."),
    entry("json.toggle key path", 3, SHRINK, updates!(scalars::toggle), "Inverts the booleans at a path."),
    entry("json.numincrby key path value", 4, SHRINK, updates!(scalars::add), "Adds to the numbers at a path."),
    entry("json.nummultby key path value", 4, SHRINK, updates!(scalars::multiply), "Multiplies the numbers at a path."),
    entry(
        "json.numpowby key path value",
        4,
        SHRINK,
        updates!(scalars::power),
        "Raises the numbers at a path to a power.",
    ),
    entry("json.arrlen key [path]", -2, READ, reads!(arrays::len), "Returns the lengths of the arrays at a path."),
    entry(
        "json.arrindex key path value [start [stop]]",
        -4,
        READ,
        reads!(arrays::index_of),
        "Returns the first index of a value in the arrays at a path.",
    ),
    entry("json.arrappend key path value ...", -4, GROW, updates!(arrays::append), "Appends to the arrays at a path."),
    entry(
        "json.arrinsert key path index value ...",
        -5,
        GROW,
        updates!(arrays::insert),
        "Inserts into the arrays at a path.",
    ),
    entry(
        "json.arrpop key [path [index]]",
        -2,
        SHRINK,
        updates!(arrays::pop),
        "Takes an element from the arrays at a path.",
    ),
    entry(
        "json.arrtrim key path start stop",
        5,
        SHRINK,
        updates!(arrays::trim),
        "Trims the arrays at a path to a range.",
    ),
    Command::new(
        "json.mget key ... path",
        -3,
        READ.with(CommandFlags::UNBATCHED),
        (multi::plan_get, multi::finish_get),
    )
    .keys(KeyRange { first: 1, last: -2, step: 1 })
    .docs(CommandGroup::Json, SINCE, "Returns the JSON values at a path in several keys."),
    Command::new("json.mset (key path value) ...", -4, GROW, (multi::plan_set, multi::finish_set))
        .also(CommandFlags::UNBATCHED.with(CommandFlags::ATOMIC))
        .keys(KeyRange { first: 1, last: -1, step: 3 })
        .docs(CommandGroup::Json, SINCE, "Sets JSON values in several keys, or in none if one fails."),
    Command::new("json.debug", -2, CommandFlags::NONE, (plan_nothing, finish_ok))
        .docs(CommandGroup::Json, SINCE, "Inspects a JSON document.")
        .subcommands(DEBUG),
];

static DEBUG: &[Command] = &[
    entry("memory key [path]", -3, READ, reads!(read::memory, 2), "Returns the stored bytes of the values at a path.")
        .keys(KeyRange { first: 2, last: 2, step: 1 }),
    Command::new("help", 2, CommandFlags::LOADING.with(CommandFlags::STALE), (plan_nothing, finish_help)).docs(
        CommandGroup::Json,
        SINCE,
        "Lists the subcommands.",
    ),
];

const fn entry(usage: &'static str, arity: i16, flags: CommandFlags, plan: PlanFn, summary: &'static str) -> Command {
    let finish: FinishFn = |finishing| finishing.reply_encoded(0);
    Command::new(usage, arity, flags, (plan, finish)).keys(KeyRange::ONE).docs(CommandGroup::Json, SINCE, summary)
}

fn finish_help(finishing: &mut FinishContext<'_>) -> FinishResult {
    reply_help(finishing, "JSON.DEBUG", DEBUG)
}
