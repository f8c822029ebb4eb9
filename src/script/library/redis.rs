//! The `redis` table, apart from the implementation of command calls.
//!
//! Redis's replication and debugging functions exist but do nothing.
//!
//! Source: Redis 7.0.15 `script_lua.c`, `eval.c`.

use std::cell::Cell;
use std::rc::Rc;

use annulus_resp::{Digits, Protocol};
use mlua::{Lua, Table, Value};

use crate::ScriptSha;
use crate::bridge::{LuaArgs, NativeError, native_function};
use crate::guard::ScriptGuard;
use crate::library::LibraryContext;
use crate::values::{error_table, single_field_table};

/// The Redis version reported to scripts.
const REDIS_VERSION: (&str, i64) = ("7.4.0", 0x0007_0400);

/// The RESP version in which a script receives replies from its host.
#[derive(Default)]
pub(crate) struct ScriptProtocol {
    pub(crate) protocol: Cell<Protocol>,
    pub(crate) digits: Cell<Digits>,
}

/// Builds an error as Redis raises its own: a table without a source position.
fn redis_error(lua: &Lua, text: &str) -> NativeError {
    error_table(lua, format!("ERR {text}").as_bytes()).map_or_else(NativeError::Lua, NativeError::Value)
}

pub(super) fn open(lua: &Lua, context: &LibraryContext) -> mlua::Result<Table> {
    let redis = lua.create_table()?;
    redis.set("call", &context.call)?;
    redis.set("acl_check_cmd", &context.acl_check)?;
    add_constants(&redis)?;
    add_string_functions(lua, &redis)?;
    let script_protocol = Rc::clone(&context.protocol);
    redis.set(
        "setresp",
        native_function(lua, move |lua, mut args| {
            if args.count() != 1 {
                return Err(redis_error(lua, "redis.setresp() requires one argument."));
            }
            script_protocol.protocol.set(match lua.coerce_integer(args.take(0)?)? {
                Some(2) => Protocol::Resp2,
                Some(3) => Protocol::Resp3,
                _ => return Err(redis_error(lua, "RESP version must be 2 or 3.")),
            });
            Ok(())
        })?,
    )?;
    let guard = Rc::clone(&context.guard);
    redis.set("log", native_function(lua, move |lua, args| log(lua, args, &guard))?)?;
    redis.set("replicate_commands", native_function(lua, |_, _| Ok(true))?)?;
    redis.set("breakpoint", native_function(lua, |_, _| Ok(false))?)?;
    redis.set("debug", native_function(lua, |_, _| Ok(()))?)?;
    redis.set(
        "set_repl",
        native_function(lua, |lua, mut args| {
            if args.count() != 1 {
                return Err(redis_error(lua, "redis.set_repl() requires one argument."));
            }
            let known = lua.coerce_integer(args.take(0)?)?.is_some_and(|flags| (0..4).contains(&flags));
            let message = "Invalid replication flags. Use REPL_AOF, REPL_REPLICA, REPL_ALL or REPL_NONE.";
            if known { Ok(()) } else { Err(redis_error(lua, message)) }
        })?,
    )?;
    Ok(redis)
}

fn add_constants(redis: &Table) -> mlua::Result<()> {
    redis.set("REDIS_VERSION", REDIS_VERSION.0)?;
    redis.set("REDIS_VERSION_NUM", REDIS_VERSION.1)?;
    let numbers = [
        ("LOG_DEBUG", 0),
        ("LOG_VERBOSE", 1),
        ("LOG_NOTICE", 2),
        ("LOG_WARNING", 3),
        ("REPL_NONE", 0),
        ("REPL_AOF", 1),
        ("REPL_SLAVE", 2),
        ("REPL_REPLICA", 2),
        ("REPL_ALL", 3),
    ];
    numbers.iter().try_for_each(|(name, number)| redis.set(*name, *number))
}

fn add_string_functions(lua: &Lua, redis: &Table) -> mlua::Result<()> {
    redis.set(
        "sha1hex",
        native_function(lua, |lua, mut args| match args.count() {
            1 => {
                let text = lua.coerce_string(args.take(0)?)?;
                Ok(text
                    .map_or_else(|| ScriptSha::compute(b""), |text| ScriptSha::compute(&text.as_bytes()))
                    .to_string())
            }
            _ => Err(redis_error(lua, "wrong number of arguments")),
        })?,
    )?;
    redis.set(
        "error_reply",
        native_function(lua, |lua, args| {
            let Some(text) = single_string_arg(args)? else { return Ok(wrong_type(lua)?) };
            let text = text.as_bytes();
            Ok(error_table(lua, text.strip_prefix(b"-").unwrap_or(&text))?)
        })?,
    )?;
    redis.set(
        "status_reply",
        native_function(lua, |lua, args| match single_string_arg(args)? {
            Some(text) => Ok(single_field_table(lua, "ok", Value::String(text))?),
            None => Ok(wrong_type(lua)?),
        })?,
    )
}

fn single_string_arg(mut args: LuaArgs) -> mlua::Result<Option<mlua::LuaString>> {
    Ok(match (args.count(), args.take(0)?) {
        (1, Value::String(text)) => Some(text),
        _ => None,
    })
}

fn wrong_type(lua: &Lua) -> mlua::Result<Value> {
    error_table(lua, b"ERR wrong number or type of arguments")
}

/// `redis.log(level, ..)`, which writes to the node's log.
fn log(lua: &Lua, mut args: LuaArgs, guard: &ScriptGuard) -> Result<(), NativeError> {
    if args.count() < 2 {
        return Err(redis_error(lua, "redis.log() requires two arguments or more."));
    }
    let Some(level) = lua.coerce_number(args.take(0)?).ok().flatten() else {
        return Err(redis_error(lua, "First argument must be a number (log level)."));
    };
    let mut text = Vec::new();
    for index in 1..args.count() {
        if let Some(part) = lua.coerce_string(args.take(index)?).ok().flatten() {
            text.extend_from_slice(if text.is_empty() { b"" } else { b" " });
            text.extend_from_slice(&part.as_bytes());
            guard.check_memory(text.len())?;
        }
    }
    // A string field is quoted, so it cannot pass for other fields.
    let text = String::from_utf8_lossy(&text).into_owned();
    match level as i64 {
        0 => tracing::debug!(text, "script log"),
        1 | 2 => tracing::info!(text, "script log"),
        3 => tracing::warn!(text, "script log"),
        _ => return Err(redis_error(lua, "Invalid debug level.")),
    }
    Ok(())
}
