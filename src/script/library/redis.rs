//! The table `redis`, but for what it asks of others.
//!
//! What is about copies and debugging in Redis is there and does nothing.
//!
//! Source: Redis 7.0.15 `script_lua.c`, `eval.c`.

use std::cell::Cell;
use std::rc::Rc;

use mlua::{Lua, Table, Value};

use crate::resp::Protocol;
use crate::script::Digest;
use crate::script::bridge::{Fault, Given, function};
use crate::script::guard::Guard;
use crate::script::library::Surroundings;
use crate::script::values::{error_table, single};

/// The release of Redis that scripts are told they run on.
const RELEASE: (&str, i64) = ("7.0.15", 0x0007_000F);

/// What a script speaks with its host.
#[derive(Default)]
pub(in crate::script) struct Speech {
    pub(in crate::script) protocol: Cell<Protocol>,
}

/// An error as Redis raises its own: a table, without the place where it was.
fn refusal(lua: &Lua, text: &str) -> Fault {
    error_table(lua, format!("ERR {text}").as_bytes()).map_or_else(Fault::Lua, Fault::Value)
}

pub(super) fn open(lua: &Lua, surroundings: &Surroundings) -> mlua::Result<Table> {
    let redis = lua.create_table()?;
    redis.set("call", &surroundings.call)?;
    constants(&redis)?;
    texts(lua, &redis)?;
    let speech = Rc::clone(&surroundings.speech);
    redis.set(
        "setresp",
        function(lua, move |lua, mut given| {
            if given.count() != 1 {
                return Err(refusal(lua, "redis.setresp() requires one argument."));
            }
            speech.protocol.set(match lua.coerce_integer(given.take(0)?)? {
                Some(2) => Protocol::Resp2,
                Some(3) => Protocol::Resp3,
                _ => return Err(refusal(lua, "RESP version must be 2 or 3.")),
            });
            Ok(())
        })?,
    )?;
    let guard = Rc::clone(&surroundings.guard);
    redis.set("log", function(lua, move |lua, given| log(lua, given, &guard))?)?;
    redis.set("replicate_commands", function(lua, |_, _| Ok(true))?)?;
    redis.set("breakpoint", function(lua, |_, _| Ok(false))?)?;
    redis.set("debug", function(lua, |_, _| Ok(()))?)?;
    redis.set(
        "set_repl",
        function(lua, |lua, mut given| {
            if given.count() != 1 {
                return Err(refusal(lua, "redis.set_repl() requires one argument."));
            }
            let known = lua.coerce_integer(given.take(0)?)?.is_some_and(|flags| (0..4).contains(&flags));
            let told = "Invalid replication flags. Use REPL_AOF, REPL_REPLICA, REPL_ALL or REPL_NONE.";
            if known { Ok(()) } else { Err(refusal(lua, told)) }
        })?,
    )?;
    Ok(redis)
}

fn constants(redis: &Table) -> mlua::Result<()> {
    redis.set("REDIS_VERSION", RELEASE.0)?;
    redis.set("REDIS_VERSION_NUM", RELEASE.1)?;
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

fn texts(lua: &Lua, redis: &Table) -> mlua::Result<()> {
    redis.set(
        "sha1hex",
        function(lua, |lua, mut given| match given.count() {
            1 => {
                let text = lua.coerce_string(given.take(0)?)?;
                Ok(text.map_or_else(|| Digest::of(b""), |text| Digest::of(&text.as_bytes())).to_string())
            }
            _ => Err(refusal(lua, "wrong number of arguments")),
        })?,
    )?;
    redis.set(
        "error_reply",
        function(lua, |lua, given| {
            let Some(text) = only_text(given)? else { return Ok(wrong_type(lua)?) };
            let text = text.as_bytes();
            Ok(error_table(lua, text.strip_prefix(b"-").unwrap_or(&text))?)
        })?,
    )?;
    redis.set(
        "status_reply",
        function(lua, |lua, given| match only_text(given)? {
            Some(text) => Ok(single(lua, "ok", Value::String(text))?),
            None => Ok(wrong_type(lua)?),
        })?,
    )
}

fn only_text(mut given: Given) -> mlua::Result<Option<mlua::LuaString>> {
    Ok(match (given.count(), given.take(0)?) {
        (1, Value::String(text)) => Some(text),
        _ => None,
    })
}

fn wrong_type(lua: &Lua) -> mlua::Result<Value> {
    error_table(lua, b"ERR wrong number or type of arguments")
}

/// `redis.log(level, ..)`: into the log of the node.
fn log(lua: &Lua, mut given: Given, guard: &Guard) -> Result<(), Fault> {
    if given.count() < 2 {
        return Err(refusal(lua, "redis.log() requires two arguments or more."));
    }
    let Some(level) = lua.coerce_number(given.take(0)?).ok().flatten() else {
        return Err(refusal(lua, "First argument must be a number (log level)."));
    };
    let mut text = Vec::new();
    for index in 1..given.count() {
        if let Some(part) = lua.coerce_string(given.take(index)?).ok().flatten() {
            text.extend_from_slice(if text.is_empty() { b"" } else { b" " });
            text.extend_from_slice(&part.as_bytes());
            guard.fit(text.len())?;
        }
    }
    let text = String::from_utf8_lossy(&text);
    match level as i64 {
        0 => tracing::debug!(%text, "a script says"),
        1 | 2 => tracing::info!(%text, "a script says"),
        3 => tracing::warn!(%text, "a script says"),
        _ => return Err(refusal(lua, "Invalid debug level.")),
    }
    Ok(())
}
