//! Calls from Lua to Rust functions.
//!
//! mlua keeps each value that it passes to Rust in a slot of its own, and fails when its roughly 8,000 slots run out.
//! Its errors also reach Lua as objects, not as strings that a script could inspect. Lua therefore calls a C
//! trampoline, which passes long argument lists as one table and raises errors itself.
//!
//! ```text
//! to Rust      number of arguments in the table, or 0 | the arguments, or the table
//! from Rust    DONE | results        or        RAISE or RAISE_HERE | error
//! ```

#![expect(unsafe_code, reason = "Lua C functions require unsafe; each calls only Lua and has nothing to drop")]

use std::ffi::c_int;

use mlua::{FromLuaMulti, Function, IntoLuaMulti, Lua, MultiValue, Table, Value, ffi};

use crate::Stopped;

/// Maximum number of arguments that are passed individually.
const MAX_DIRECT_ARGS: c_int = 64;
/// The longest table that a Lua function may shift, because it does not check the deadline meanwhile.
const MAX_SHIFTED_LEN: usize = 8 << 20;

const DONE: i64 = 0;
const RAISE: i64 = 1;
const RAISE_HERE: i64 = 2;

/// The error of a Rust function called from Lua.
#[derive(Debug)]
pub(super) enum NativeError {
    /// A message, which is prefixed with the caller's source position.
    Message(String),
    /// A value to raise as it is.
    Value(Value),
    /// A Lua operation failed.
    Lua(mlua::Error),
}

impl From<mlua::Error> for NativeError {
    fn from(error: mlua::Error) -> NativeError {
        NativeError::Lua(error)
    }
}

impl From<Stopped> for NativeError {
    fn from(_: Stopped) -> NativeError {
        NativeError::Message("the script was stopped".into())
    }
}

impl From<&str> for NativeError {
    fn from(text: &str) -> NativeError {
        NativeError::Message(text.into())
    }
}

impl From<String> for NativeError {
    fn from(text: String) -> NativeError {
        NativeError::Message(text)
    }
}

/// The arguments of a Rust function called from Lua.
pub(super) struct LuaArgs {
    values: MultiValue,
    /// The table that contains a long argument list, and its length.
    table: Option<(Table, usize)>,
}

impl FromLuaMulti for LuaArgs {
    fn from_lua_multi(mut values: MultiValue, _: &Lua) -> mlua::Result<LuaArgs> {
        let count = values.pop_front().and_then(|count| count.as_usize()).unwrap_or(0);
        let table = match values.front() {
            Some(Value::Table(table)) if count > 0 => Some((table.clone(), count)),
            _ => None,
        };
        Ok(LuaArgs { values, table })
    }
}

impl LuaArgs {
    pub(super) fn count(&self) -> usize {
        self.table.as_ref().map_or(self.values.len(), |(_, count)| *count)
    }

    /// Takes the argument at the zero-based `index`, or nil past the end.
    pub(super) fn take(&mut self, index: usize) -> mlua::Result<Value> {
        match &self.table {
            Some((table, _)) => table.raw_get(index + 1),
            None => Ok(self.values.get_mut(index).map_or(Value::Nil, |value| std::mem::replace(value, Value::Nil))),
        }
    }

    /// Visits all arguments in order.
    pub(super) fn try_for_each(
        &self,
        mut visit: impl FnMut(&Value) -> Result<(), NativeError>,
    ) -> Result<(), NativeError> {
        let Some((table, count)) = &self.table else { return self.values.iter().try_for_each(visit) };
        (1..=*count).try_for_each(|index| visit(&table.raw_get(index)?))
    }

    /// Returns argument `index` as a string, converting a number.
    pub(super) fn text(&mut self, lua: &Lua, index: usize, function: &str) -> Result<mlua::LuaString, NativeError> {
        let value = self.take(index)?;
        let name = type_name(&value, index >= self.count());
        let text = if matches!(value, Value::Table(_) | Value::UserData(_)) { None } else { lua.coerce_string(value)? };
        text.ok_or_else(|| bad_argument(index, function, &format!("string expected, got {name}")))
    }

    /// Returns argument `index` as a number, converting a string.
    pub(super) fn number(&mut self, lua: &Lua, index: usize, function: &str) -> Result<f64, NativeError> {
        let value = self.take(index)?;
        let name = type_name(&value, index >= self.count());
        let number = match value {
            Value::Integer(number) => Some(number as f64),
            Value::Number(number) => Some(number),
            Value::String(_) => lua.coerce_number(value)?,
            _ => None,
        };
        number.ok_or_else(|| bad_argument(index, function, &format!("number expected, got {name}")))
    }

    /// Returns argument `index` as a number, or `default` if it is nil or absent.
    pub(super) fn number_or(
        &mut self,
        lua: &Lua,
        (index, default): (usize, f64),
        function: &str,
    ) -> Result<f64, NativeError> {
        let is_absent = match self.table {
            Some(_) => self.take(index)?.is_nil(),
            None => self.values.get(index).is_none_or(Value::is_nil),
        };
        if is_absent { Ok(default) } else { self.number(lua, index, function) }
    }
}

/// Builds Lua's "bad argument" error for the zero-based `index`.
pub(super) fn bad_argument(index: usize, function: &str, why: &str) -> NativeError {
    NativeError::Message(format!("bad argument #{} to '{function}' ({why})", index + 1))
}

fn type_name(value: &Value, is_missing: bool) -> &'static str {
    match value {
        Value::Nil if is_missing => "no value",
        Value::LightUserData(_) => "userdata",
        Value::Integer(_) | Value::Number(_) => "number",
        value => value.type_name(),
    }
}

/// Wraps a Rust function so that scripts can call it.
pub(super) fn native_function<R: IntoLuaMulti>(
    lua: &Lua,
    run: impl Fn(&Lua, LuaArgs) -> Result<R, NativeError> + 'static,
) -> mlua::Result<Function> {
    let slot = lua.create_table()?;
    slot.raw_set(1, lua.create_function(move |lua, args| encode_result(lua, run(lua, args)))?)?;
    wrap_in_c_closure(lua, &slot)
}

/// Creates a trampoline that calls the function at index 1 of `slot`.
fn wrap_in_c_closure(lua: &Lua, slot: &Table) -> mlua::Result<Function> {
    // SAFETY: the closure takes the one value that was pushed for it and leaves one.
    unsafe { lua.exec_raw(slot, |state| ffi::lua_pushcclosure(state, trampoline, 1)) }
}

/// Encodes a Rust function's result for the trampoline.
fn encode_result<R: IntoLuaMulti>(lua: &Lua, result: Result<R, NativeError>) -> mlua::Result<MultiValue> {
    let raised = |status: i64, what: Value| Ok(MultiValue::from_vec(vec![Value::Integer(status), what]));
    match result {
        Ok(results) => {
            let mut results = results.into_lua_multi(lua)?;
            results.push_front(Value::Integer(DONE));
            Ok(results)
        }
        Err(NativeError::Message(text)) => raised(RAISE_HERE, Value::String(lua.create_string(text)?)),
        Err(NativeError::Value(value)) => raised(RAISE, value),
        Err(NativeError::Lua(mlua::Error::MemoryError(_))) => {
            raised(RAISE, Value::String(lua.create_string("not enough memory")?))
        }
        Err(NativeError::Lua(error)) => raised(RAISE_HERE, Value::String(lua.create_string(error.to_string())?)),
    }
}

/// Calls the function in its upvalue with its own arguments.
///
/// # Safety
/// Only Lua may call this, with a table that contains a function as the upvalue.
unsafe extern "C-unwind" fn trampoline(state: *mut ffi::lua_State) -> c_int {
    // SAFETY: Lua leaves room for 20 values above the arguments, and there are never more. Nothing here needs dropping
    // when an error jumps over this frame.
    unsafe {
        let count = ffi::lua_gettop(state);
        let many = if count > MAX_DIRECT_ARGS { count } else { 0 };
        if many > 0 {
            ffi::lua_createtable(state, count, 0);
            ffi::lua_insert(state, 1);
            for index in (1..=count).rev() {
                ffi::lua_rawseti(state, 1, index as ffi::lua_Integer);
            }
        }
        ffi::lua_rawgeti(state, ffi::lua_upvalueindex(1), 1);
        ffi::lua_insert(state, 1);
        ffi::lua_pushinteger(state, many as ffi::lua_Integer);
        ffi::lua_insert(state, 2);
        ffi::lua_call(state, ffi::lua_gettop(state) - 1, ffi::LUA_MULTRET);
        let status = ffi::lua_tointeger(state, 1) as i64;
        if status == DONE {
            return ffi::lua_gettop(state) - 1;
        }
        ffi::lua_settop(state, 2);
        if status == RAISE_HERE {
            ffi::luaL_where(state, 1);
            ffi::lua_insert(state, 2);
            ffi::lua_concat(state, 2);
        }
        ffi::lua_error(state)
    }
}

/// Calls `table.insert` or `table.remove` from the first upvalue, unless it would shift more elements than a table can
/// have. That would take minutes, with no deadline check. Tables that are keys of the second upvalue are refused as
/// read-only.
///
/// # Safety
/// Only Lua may call this. The upvalues must be a C function without upvalues, and a table.
unsafe extern "C-unwind" fn checked_shift(state: *mut ffi::lua_State) -> c_int {
    // SAFETY: this only inspects its arguments, then delegates to a function that Lua could have called instead.
    unsafe {
        let is_table = ffi::lua_type(state, 1) == ffi::LUA_TTABLE;
        // Lua truncates the position to an int, so one that is too large turns negative.
        let is_out_of_range =
            ffi::lua_gettop(state) > 2 && !(1.0..=f64::from(c_int::MAX)).contains(&ffi::lua_tonumber(state, 2));
        if is_table {
            ffi::lua_pushvalue(state, 1);
            ffi::lua_rawget(state, ffi::lua_upvalueindex(2));
            let is_view = ffi::lua_toboolean(state, -1) != 0;
            ffi::lua_pop(state, 1);
            if is_view {
                return ffi::luaL_error(state, c"Attempt to modify a readonly table".as_ptr());
            }
        }
        if is_table && (is_out_of_range || ffi::lua_objlen(state, 1) > MAX_SHIFTED_LEN) {
            return ffi::luaL_error(state, c"position out of bounds".as_ptr());
        }
        match ffi::lua_tocfunction(state, ffi::lua_upvalueindex(1)) {
            Some(native) => native(state),
            None => 0,
        }
    }
}

/// `pairs`. Its upvalues are `next`, and the iterator of each read-only table.
unsafe extern "C-unwind" fn pairs(state: *mut ffi::lua_State) -> c_int {
    // SAFETY: a C function has room for these values, and an error unwinds no Rust value.
    unsafe {
        ffi::luaL_checktype(state, 1, ffi::LUA_TTABLE);
        ffi::lua_pushvalue(state, 1);
        ffi::lua_rawget(state, ffi::lua_upvalueindex(2));
        if ffi::lua_isnil(state, -1) != 0 {
            ffi::lua_pushvalue(state, ffi::lua_upvalueindex(1));
        }
        ffi::lua_pushvalue(state, 1);
        ffi::lua_pushnil(state);
    }
    3
}

/// Returns a `pairs` that also sees the members of the read-only tables in `views`.
pub(super) fn pairs_function(lua: &Lua, next: &Function, views: &Table) -> mlua::Result<Function> {
    // SAFETY: as in `wrap_in_c_closure`.
    unsafe { lua.exec_raw((next, views), |state| ffi::lua_pushcclosure(state, pairs, 2)) }
}

/// Wraps `native`, which shifts table elements, with a bounds check. It refuses the read-only tables in `views`.
pub(super) fn wrap_shift(lua: &Lua, (native, views): (&Function, &Table)) -> mlua::Result<Function> {
    // SAFETY: as in `wrap_in_c_closure`.
    unsafe { lua.exec_raw((native, views), |state| ffi::lua_pushcclosure(state, checked_shift, 2)) }
}
