//! What scripts find beside Lua's own functions, and in the place of those that could go on without a look at the clock.

mod bits;
mod json;
mod msgpack;
mod packing;
mod parse;
mod pattern;
mod random;
mod redis;
mod strings;

use std::rc::Rc;

use mlua::{Function, Lua, Table, Value};

use crate::script::bridge::{Fault, function, shifting};
use crate::script::guard::Guard;

pub(super) use json::Chosen;
pub(super) use random::Random;
pub(super) use redis::Speech;

/// What looking for garbage counts for: always a look at the clock.
const COLLECT_STEPS: u32 = 10_000;

/// What all of it works with.
pub(super) struct Surroundings {
    pub(super) guard: Rc<Guard>,
    pub(super) random: Rc<Random>,
    pub(super) speech: Rc<Speech>,
    pub(super) json: Chosen,
    /// `redis.call`.
    pub(super) call: Function,
}

/// The globals, and how scripts see them.
pub(super) fn open(lua: &Lua, surroundings: &Surroundings) -> mlua::Result<(Table, Table)> {
    let guard = &surroundings.guard;
    let native = lua.create_table()?;
    native.set("redis", redis::open(lua, surroundings)?)?;
    native.set("math", random::open(lua, &surroundings.random)?)?;
    let views = lua.create_table()?;
    native.set("table", tables(lua, &views)?)?;
    native.set("views", views)?;
    native.set("string", strings::open(lua, guard)?)?;
    let next = lua.globals().get("next")?;
    native.set("cjson", json::open(lua, guard, (&surroundings.json, &next))?)?;
    native.set("cmsgpack", msgpack::open(lua, guard)?)?;
    native.set("struct", packing::open(lua, guard)?)?;
    native.set("bit", bits::open(lua)?)?;
    let watching = Rc::clone(guard);
    native.set(
        "step",
        function(lua, move |lua, mut given| {
            let steps = given.number(lua, 0, "step")?;
            Ok(watching.step(steps as u32)?)
        })?,
    )?;
    let watching = Rc::clone(guard);
    native.set(
        "collectgarbage",
        function(lua, move |lua, mut given| {
            let kilobytes = lua.used_memory() as f64 / 1024.0;
            match given.take(0)? {
                Value::String(option) if option == "count" => Ok(kilobytes),
                Value::Nil => collect(lua, &watching),
                Value::String(option) if option == "collect" => collect(lua, &watching),
                // What else there is would outlive the script.
                _ => Ok(0.0),
            }
        })?,
    )?;
    lua.load(include_str!("prelude.lua")).set_name("=prelude").call(native)
}

fn collect(lua: &Lua, guard: &Guard) -> Result<f64, Fault> {
    guard.step(COLLECT_STEPS)?;
    lua.gc_collect()?;
    Ok(0.0)
}

/// The functions of `table` that write to one, but to none of `views`.
fn tables(lua: &Lua, views: &Table) -> mlua::Result<Table> {
    let (own, tables) = (lua.create_table()?, lua.globals().get::<Table>("table")?);
    for name in ["insert", "remove"] {
        own.set(name, shifting(lua, (&tables.get(name)?, views))?)?;
    }
    Ok(own)
}
