//! How Lua calls functions in Rust.
//!
//! The library between them, mlua, keeps each value that it hands to Rust in a place of its own, and ends the process when it runs
//! out of some 8,000 of them; and what a function in Rust fails with is for Lua no text that a script could look at. So the function
//! that Lua sees is one in C: it hands over many arguments as one table, and raises errors itself.
//!
//! ```text
//! to Rust      how many arguments the table holds, or 0 | the arguments, or the table
//! from Rust    DONE | results        or        RAISE or RAISE_HERE | error
//! ```

#![expect(
    unsafe_code,
    reason = "functions in C cannot be written without; each calls only Lua, and has nothing to drop"
)]

use std::cell::Cell;
use std::ffi::c_int;

use mlua::{FromLuaMulti, Function, IntoLuaMulti, LightUserData, Lua, MultiValue, RegistryKey, Table, Value, ffi};

use crate::script::Stopped;
use crate::types::Args;

/// So many arguments are handed over one by one.
const FEW: c_int = 64;
/// The longest table that a function of Lua may shift: it does not look at the clock meanwhile.
const SHIFTED: usize = 8 << 20;

/// So many runs in a row may get the same tables for their keys and arguments: one that has made room in them for a million slows
/// the next ones down.
const REUSES: u8 = 64;

const DONE: i64 = 0;
const RAISE: i64 = 1;
const RAISE_HERE: i64 = 2;

/// Why a function in Rust has no results.
#[derive(Debug)]
pub(super) enum Fault {
    /// A text; where the function was called is written in front of it.
    Here(String),
    /// This is what is raised.
    Value(Value),
    /// Lua could not do what was asked of it.
    Lua(mlua::Error),
}

impl From<mlua::Error> for Fault {
    fn from(error: mlua::Error) -> Fault {
        Fault::Lua(error)
    }
}

impl From<Stopped> for Fault {
    fn from(_: Stopped) -> Fault {
        Fault::Here("the script was stopped".into())
    }
}

impl From<&str> for Fault {
    fn from(text: &str) -> Fault {
        Fault::Here(text.into())
    }
}

impl From<String> for Fault {
    fn from(text: String) -> Fault {
        Fault::Here(text)
    }
}

/// The arguments of a function in Rust.
pub(super) struct Given {
    values: MultiValue,
    /// What they are in if they are many, and how many.
    table: Option<(Table, usize)>,
}

impl FromLuaMulti for Given {
    fn from_lua_multi(mut values: MultiValue, _: &Lua) -> mlua::Result<Given> {
        let count = values.pop_front().and_then(|count| count.as_usize()).unwrap_or(0);
        let table = match values.front() {
            Some(Value::Table(table)) if count > 0 => Some((table.clone(), count)),
            _ => None,
        };
        Ok(Given { values, table })
    }
}

impl Given {
    /// How many there are.
    pub(super) fn count(&self) -> usize {
        self.table.as_ref().map_or(self.values.len(), |(_, count)| *count)
    }

    /// Takes argument `index`, counted from 0, out; nil past the end, and if there are more than any function with named arguments
    /// has.
    pub(super) fn take(&mut self, index: usize) -> Value {
        match self.table {
            Some(_) => Value::Nil,
            None => self.values.get_mut(index).map_or(Value::Nil, |value| std::mem::replace(value, Value::Nil)),
        }
    }

    /// Shows all of them in their order.
    pub(super) fn each(&self, mut see: impl FnMut(&Value) -> Result<(), Fault>) -> Result<(), Fault> {
        let Some((table, count)) = &self.table else { return self.values.iter().try_for_each(see) };
        (1..=*count).try_for_each(|index| see(&table.raw_get(index)?))
    }

    /// Argument `index` as bytes: a string, or a number's text.
    pub(super) fn text(&mut self, lua: &Lua, index: usize, function: &str) -> Result<mlua::String, Fault> {
        let value = self.take(index);
        let name = type_name(&value, index >= self.count());
        let text = if matches!(value, Value::Table(_) | Value::UserData(_)) { None } else { lua.coerce_string(value)? };
        text.ok_or_else(|| bad_argument(index, function, &format!("string expected, got {name}")))
    }

    /// Argument `index` as a number, be it written as a string.
    pub(super) fn number(&mut self, lua: &Lua, index: usize, function: &str) -> Result<f64, Fault> {
        let value = self.take(index);
        let name = type_name(&value, index >= self.count());
        let number = match value {
            Value::Integer(number) => Some(number as f64),
            Value::Number(number) => Some(number),
            Value::String(_) => lua.coerce_number(value)?,
            _ => None,
        };
        number.ok_or_else(|| bad_argument(index, function, &format!("number expected, got {name}")))
    }

    /// The same, or `default` if there is none.
    pub(super) fn number_or(
        &mut self,
        lua: &Lua,
        (index, default): (usize, f64),
        function: &str,
    ) -> Result<f64, Fault> {
        match self.values.get(index) {
            None | Some(Value::Nil) => Ok(default),
            Some(_) => self.number(lua, index, function),
        }
    }
}

/// What Lua says of an argument that it cannot take; `index` is counted from 0.
pub(super) fn bad_argument(index: usize, function: &str, why: &str) -> Fault {
    Fault::Here(format!("bad argument #{} to '{function}' ({why})", index + 1))
}

fn type_name(value: &Value, is_missing: bool) -> &'static str {
    match value {
        Value::Nil if is_missing => "no value",
        Value::LightUserData(_) => "userdata",
        Value::Integer(_) | Value::Number(_) => "number",
        value => value.type_name(),
    }
}

/// A function that scripts can call.
pub(super) fn function<R: IntoLuaMulti>(
    lua: &Lua,
    run: impl Fn(&Lua, Given) -> Result<R, Fault> + 'static,
) -> mlua::Result<Function> {
    let slot = lua.create_table()?;
    slot.raw_set(1, lua.create_function(move |lua, given| answer(lua, run(lua, given)))?)?;
    function_of(lua, &slot)
}

/// A function that scripts can call, which does what the function in place 1 of `slot` does.
fn function_of(lua: &Lua, slot: &Table) -> mlua::Result<Function> {
    // SAFETY: the closure takes the one value that was pushed for it and leaves one.
    unsafe { lua.exec_raw(slot, |state| ffi::lua_pushcclosure(state, enter, 1)) }
}

/// Runs scripts. All of it is one call by way of mlua, each of which makes a closure that has to be collected.
pub(super) struct Launcher {
    launch: Function,
    /// The script that ran last with the lengths of its lists, and how often it has had its tables.
    last: Cell<((c_int, [usize; 2]), u8)>,
}

/// `KEYS` and `ARGV`.
type Lists<'a> = [Args<'a>; 2];

impl Launcher {
    /// One that puts lists into `globals`, and has `explain` make what a script fails with.
    pub(super) fn new(lua: &Lua, globals: &Table, explain: &Function) -> mlua::Result<Launcher> {
        // SAFETY: the closure takes the four values that were pushed for it and leaves one.
        unsafe { lua.exec_raw(("KEYS", "ARGV", globals, explain), |state| ffi::lua_pushcclosure(state, launch, 4)) }
            .map(|launch| Launcher { launch, last: Cell::default() })
    }

    /// Whether `script` came to its end, and with what.
    pub(super) fn run(&self, script: &RegistryKey, lists: &Lists<'_>) -> mlua::Result<(bool, Value)> {
        let (run, (last, uses)) = ((script.id(), lists.map(|list| list.count())), self.last.get());
        let may_reuse = run == last && uses < REUSES;
        self.last.set((run, if may_reuse { uses + 1 } else { 1 }));
        self.launch.call((script, LightUserData(std::ptr::from_ref(lists).cast_mut().cast()), may_reuse))
    }
}

/// Sets the lists, and calls a script as `xpcall` would. To make and collect their tables was a tenth of a short script, so one that
/// runs again with as many words has its own filled anew, if it has left nothing else in them. No other script gets them: `#` of a
/// table with holes depends on the room that the table has, which cannot be seen from here.
///
/// # Safety
/// For [`Launcher::run`] to call, which alone has the closure.
unsafe extern "C-unwind" fn launch(state: *mut ffi::lua_State) -> c_int {
    // SAFETY: the lists outlive the call, there is room for 20 values more, and nothing has to be dropped if there is no memory for
    // one of them.
    unsafe {
        let lists = &*ffi::lua_touserdata(state, 2).cast::<Lists<'_>>();
        let may_reuse = ffi::lua_toboolean(state, 3) != 0;
        for (name, words) in (1..).zip(lists) {
            ffi::lua_settop(state, 2);
            ffi::lua_pushvalue(state, ffi::lua_upvalueindex(name));
            ffi::lua_rawget(state, ffi::lua_upvalueindex(3));
            if !(may_reuse && is_list(state, 3, words.count())) {
                ffi::lua_settop(state, 2);
                ffi::lua_createtable(state, words.count() as c_int, 0);
                ffi::lua_pushvalue(state, ffi::lua_upvalueindex(name));
                ffi::lua_pushvalue(state, 3);
                ffi::lua_rawset(state, ffi::lua_upvalueindex(3));
            }
            for index in 0..words.count() {
                let word = words.get(index);
                ffi::lua_pushlstring(state, word.as_ptr().cast(), word.len());
                ffi::lua_rawseti(state, 3, (index + 1) as ffi::lua_Integer);
            }
        }
        ffi::lua_settop(state, 2);
        ffi::lua_pushvalue(state, ffi::lua_upvalueindex(4));
        ffi::lua_pushvalue(state, 1);
        let is_done = ffi::lua_pcall(state, 0, 1, 3) == 0;
        ffi::lua_pushboolean(state, c_int::from(is_done));
        ffi::lua_insert(state, -2);
        2
    }
}

/// Whether the value at `place` is a table with the keys from 1 to `count`, and neither others nor a metatable. It may leave two values
/// on the stack.
///
/// # Safety
/// `place` is counted from the bottom, and there is room for these.
unsafe fn is_list(state: *mut ffi::lua_State, place: c_int, count: usize) -> bool {
    // SAFETY: nothing here allocates, and `lua_next` is only given keys that it has handed out.
    unsafe {
        if ffi::lua_type(state, place) != ffi::LUA_TTABLE || ffi::lua_getmetatable(state, place) != 0 {
            return false;
        }
        ffi::lua_pushnil(state);
        let mut seen = 0;
        while ffi::lua_next(state, place) != 0 {
            ffi::lua_pop(state, 1);
            seen += 1;
            if ffi::lua_type(state, -1) != ffi::LUA_TNUMBER || ffi::lua_tonumber(state, -1) != seen as f64 {
                return false;
            }
        }
        seen == count
    }
}

/// What a function in Rust hands back to the one in C.
fn answer<R: IntoLuaMulti>(lua: &Lua, result: Result<R, Fault>) -> mlua::Result<MultiValue> {
    let raised = |how: i64, what: Value| Ok(MultiValue::from_vec(vec![Value::Integer(how), what]));
    match result {
        Ok(results) => {
            let mut results = results.into_lua_multi(lua)?;
            results.push_front(Value::Integer(DONE));
            Ok(results)
        }
        Err(Fault::Here(text)) => raised(RAISE_HERE, Value::String(lua.create_string(text)?)),
        Err(Fault::Value(value)) => raised(RAISE, value),
        Err(Fault::Lua(mlua::Error::MemoryError(_))) => {
            raised(RAISE, Value::String(lua.create_string("not enough memory")?))
        }
        Err(Fault::Lua(error)) => raised(RAISE_HERE, Value::String(lua.create_string(error.to_string())?)),
    }
}

/// Calls the function in its upvalue with what it was given.
///
/// # Safety
/// For Lua to call, with a table that holds a function.
unsafe extern "C-unwind" fn enter(state: *mut ffi::lua_State) -> c_int {
    // SAFETY: Lua leaves room for 20 values above the arguments, and at no time are there more. Nothing here has to be dropped
    // when an error jumps over this frame.
    unsafe {
        let count = ffi::lua_gettop(state);
        let many = if count > FEW { count } else { 0 };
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
        let how = ffi::lua_tointeger(state, 1) as i64;
        if how == DONE {
            return ffi::lua_gettop(state) - 1;
        }
        ffi::lua_settop(state, 2);
        if how == RAISE_HERE {
            ffi::luaL_where(state, 1);
            ffi::lua_insert(state, 2);
            ffi::lua_concat(state, 2);
        }
        ffi::lua_error(state)
    }
}

/// `table.insert` or `table.remove`, the function of Lua in the upvalue, unless it would shift more than a table can hold: then it
/// would go on for minutes, and no look at the clock would end it. Tables that the second upvalue has are refused.
///
/// # Safety
/// For Lua to call, with a function in C that has no upvalues, and a table.
unsafe extern "C-unwind" fn shift(state: *mut ffi::lua_State) -> c_int {
    // SAFETY: it only looks at its arguments, and then leaves all to a function that Lua could have called instead.
    unsafe {
        let is_table = ffi::lua_type(state, 1) == ffi::LUA_TTABLE;
        let is_far = ffi::lua_gettop(state) > 2 && ffi::lua_tonumber(state, 2) < 1.0;
        if is_table {
            ffi::lua_pushvalue(state, 1);
            ffi::lua_rawget(state, ffi::lua_upvalueindex(2));
            let is_view = ffi::lua_toboolean(state, -1) != 0;
            ffi::lua_pop(state, 1);
            if is_view {
                return ffi::luaL_error(state, c"Attempt to modify a readonly table".as_ptr());
            }
        }
        if is_table && (is_far || ffi::lua_objlen(state, 1) > SHIFTED) {
            return ffi::luaL_error(state, c"position out of bounds".as_ptr());
        }
        match ffi::lua_tocfunction(state, ffi::lua_upvalueindex(1)) {
            Some(native) => native(state),
            None => 0,
        }
    }
}

/// `native`, which shifts the elements of a table, for scripts: those of `views` it leaves alone.
pub(super) fn shifting(lua: &Lua, (native, views): (&Function, &Table)) -> mlua::Result<Function> {
    // SAFETY: as in `function_of`.
    unsafe { lua.exec_raw((native, views), |state| ffi::lua_pushcclosure(state, shift, 2)) }
}
