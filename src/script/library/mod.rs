//! The libraries available to scripts, including replacements for Lua functions that could run without checking the
//! deadline.

mod bit;
mod json;
mod json_decode;
mod msgpack;
mod pattern;
mod random;
mod redis;
mod strings;
mod struct_pack;

use std::rc::Rc;

use mlua::{Function, Lua, Table, Value};

use crate::bridge::{NativeError, native_function, pairs_function, wrap_shift};
use crate::guard::ScriptGuard;

pub(super) use json::SharedJsonSettings;
pub(super) use random::Rand48;
pub(super) use redis::ScriptProtocol;

/// The steps charged for a garbage collection: enough to force a clock check.
const COLLECT_STEPS: u32 = 10_000;

/// The state that the libraries share.
pub(super) struct LibraryContext {
    pub(super) guard: Rc<ScriptGuard>,
    pub(super) random: Rc<Rand48>,
    pub(super) protocol: Rc<ScriptProtocol>,
    pub(super) json: SharedJsonSettings,
    /// `redis.call`.
    pub(super) call: Function,
    /// `redis.acl_check_cmd`.
    pub(super) acl_check: Function,
}

/// Loads the libraries, and returns the globals and the read-only view that scripts see.
pub(super) fn open(lua: &Lua, context: &LibraryContext) -> mlua::Result<(Table, Table)> {
    let guard = &context.guard;
    let native = lua.create_table()?;
    native.set("redis", redis::open(lua, context)?)?;
    native.set("math", random::open(lua, &context.random)?)?;
    let views = lua.create_table()?;
    native.set("table", table_overrides(lua, &views)?)?;
    let next = lua.globals().get("next")?;
    native.set("pairs", pairs_function(lua, &next, &views)?)?;
    native.set("views", views)?;
    native.set("string", strings::open(lua, guard)?)?;
    native.set("cjson", json::open(lua, guard, (&context.json, &next))?)?;
    native.set("cmsgpack", msgpack::open(lua, guard)?)?;
    native.set("struct", struct_pack::open(lua, guard)?)?;
    native.set("bit", bit::open(lua)?)?;
    let guard_ref = Rc::clone(guard);
    native.set("clock", native_function(lua, move |_, _| Ok(guard_ref.now().as_secs_f64()))?)?;
    let guard_ref = Rc::clone(guard);
    native.set(
        "step",
        native_function(lua, move |lua, mut args| {
            let steps = args.number(lua, 0, "step")?;
            Ok(guard_ref.step(steps as u32)?)
        })?,
    )?;
    let guard_ref = Rc::clone(guard);
    native.set(
        "collectgarbage",
        native_function(lua, move |lua, mut args| {
            let kilobytes = lua.used_memory() as f64 / 1024.0;
            match args.take(0)? {
                Value::String(option) if option == "count" => Ok(kilobytes),
                Value::Nil => collect(lua, &guard_ref),
                Value::String(option) if option == "collect" => collect(lua, &guard_ref),
                // The other options would outlive the script.
                _ => Ok(0.0),
            }
        })?,
    )?;
    lua.load(include_str!("prelude.lua")).set_name("=prelude").call(native)
}

fn collect(lua: &Lua, guard: &ScriptGuard) -> Result<f64, NativeError> {
    guard.step(COLLECT_STEPS)?;
    lua.gc_collect()?;
    Ok(0.0)
}

/// Returns the `table` functions that modify a table, wrapped to refuse those in `views`.
fn table_overrides(lua: &Lua, views: &Table) -> mlua::Result<Table> {
    let (own, tables) = (lua.create_table()?, lua.globals().get::<Table>("table")?);
    for name in ["insert", "remove"] {
        own.set(name, wrap_shift(lua, (&tables.get(name)?, views))?)?;
    }
    Ok(own)
}
