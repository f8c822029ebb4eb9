//! Starts a script and fetches its result.
//!
//! This uses Lua's C API directly, because each call through mlua creates a closure that must be collected.
//!
//! Invariant: the script's protected call is nested in another one. `lua_pcall` creates the message for an error in the
//! handler after its protection has ended, and running out of memory there would abort the process.

#![expect(unsafe_code, reason = "the raw Lua API requires unsafe; its speed advantage was measured")]

use std::cell::Cell;
use std::ffi::c_int;
use std::ptr::null_mut;

use annulus_base::types::Args;
use mlua::{Function, Lua, RegistryKey, Table, Value, ffi};

/// Maximum consecutive runs that share their `KEYS` and `ARGV` tables. A run that grew them to a million entries slows
/// down the following ones.
const MAX_TABLE_REUSES: u8 = 64;

unsafe extern "C" {
    /// The address of the state's flag that a failed allocation sets to 1. `build.rs` adds it to Lua.
    fn lua_outofmemoryflag(state: *mut ffi::lua_State) -> *mut u8;
}

/// Runs scripts.
pub(super) struct Launcher {
    /// Keeps `state`, its main thread, alive.
    lua: Lua,
    state: *mut ffi::lua_State,
    /// Points into `state`.
    out_of_memory: *mut u8,
    launch: RegistryKey,
    launch_function: RegistryKey,
    /// The registry slot through which mlua reads a script's result. It is never nil, so that the registry keeps the
    /// slot.
    result: RegistryKey,
    /// The last script with the lengths of its lists, and how many runs have used its tables.
    last: Cell<((c_int, [usize; 2]), u8)>,
}

/// `KEYS` and `ARGV`.
type Lists<'a> = [Args<'a>; 2];

impl Launcher {
    /// Creates a launcher that stores the lists in `globals` and uses `explain` as the error handler. Must not be
    /// called while Lua is running.
    pub(super) fn new(lua: &Lua, globals: &Table, explain: &Function) -> mlua::Result<Launcher> {
        let mut state = null_mut();
        // SAFETY: the closure takes the four values that were pushed for it and leaves one.
        let launch: Function = unsafe {
            lua.exec_raw(("KEYS", "ARGV", globals, explain), |main| {
                state = main;
                ffi::lua_pushcclosure(main, launch, 4);
            })
        }?;
        // SAFETY: the closure takes the one value that was pushed for it and leaves one.
        let launch_function: Function =
            unsafe { lua.exec_raw(explain, |main| ffi::lua_pushcclosure(main, launch_function, 1)) }?;
        let launch_function = lua.create_registry_value(launch_function)?;
        let (launch, result) = (lua.create_registry_value(launch)?, lua.create_registry_value(false)?);
        // SAFETY: the state is open.
        let out_of_memory = unsafe { lua_outofmemoryflag(state) };
        let last = Cell::default();
        let launcher = Launcher { lua: lua.clone(), state, out_of_memory, launch, launch_function, result, last };
        launcher.clear_failed_allocation();
        Ok(launcher)
    }

    /// Whether an allocation has failed since [`Launcher::clear_failed_allocation`].
    pub(super) fn has_failed_allocation(&self) -> bool {
        // SAFETY: `lua` keeps the flag alive, only this thread uses it, and `new` has initialised it.
        unsafe { self.out_of_memory.read() != 0 }
    }

    pub(super) fn clear_failed_allocation(&self) {
        // SAFETY: `lua` keeps the flag alive, and only this thread uses it.
        unsafe { self.out_of_memory.write(0) }
    }

    /// Runs the function at registry index `script`. Returns whether it succeeded, and its result or error. Must not be
    /// called while another script runs.
    pub(super) fn run(&self, script: c_int, lists: &Lists<'_>) -> mlua::Result<(bool, Value)> {
        let (run, (last, uses)) = ((script, lists.map(|list| list.count())), self.last.get());
        let may_reuse = run == last && uses < MAX_TABLE_REUSES;
        self.last.set((run, if may_reuse { uses + 1 } else { 1 }));
        // SAFETY: `launch` expects this type.
        unsafe { self.enter([self.launch.id(), script], lists, may_reuse) }
    }

    /// Like [`Launcher::run`], but passes each of `lists` as an argument.
    pub(super) fn call(&self, function: c_int, lists: &[Args<'_>]) -> mlua::Result<(bool, Value)> {
        // SAFETY: `launch_function` expects this type.
        unsafe { self.enter([self.launch_function.id(), function], &lists, false) }
    }

    /// Calls the first of `functions` with the second, a pointer to `lists`, and `may_reuse`.
    ///
    /// # Safety
    /// The first function must expect a pointer to a `T`.
    #[inline]
    unsafe fn enter<T>(&self, functions: [c_int; 2], lists: &T, may_reuse: bool) -> mlua::Result<(bool, Value)> {
        let state = self.state;
        // SAFETY: nothing is running in the state, so its stack has room for 20 values; it is restored afterwards. The
        // lists outlive the call.
        unsafe {
            let top = ffi::lua_gettop(state);
            for function in functions {
                ffi::lua_rawgeti(state, ffi::LUA_REGISTRYINDEX, function.into());
            }
            ffi::lua_pushlightuserdata(state, std::ptr::from_ref(lists).cast_mut().cast());
            ffi::lua_pushboolean(state, c_int::from(may_reuse));
            let is_done = ffi::lua_pcall(state, 3, 2, 0) == 0 && ffi::lua_toboolean(state, -2) != 0;
            let value = self.take_result();
            ffi::lua_settop(state, top);
            Ok((is_done, value?))
        }
    }

    /// Returns the value on top of the stack, and may pop it.
    ///
    /// # Safety
    /// The stack must have a value, and room for one more.
    unsafe fn take_result(&self) -> mlua::Result<Value> {
        let (state, index) = (self.state, self.result.id().into());
        // SAFETY: the registry already has the slot, so it does not grow.
        unsafe {
            match ffi::lua_type(state, -1) {
                ffi::LUA_TNIL => return Ok(Value::Nil),
                ffi::LUA_TNUMBER => return Ok(Value::Number(ffi::lua_tonumber(state, -1))),
                _ => {}
            }
            ffi::lua_rawseti(state, ffi::LUA_REGISTRYINDEX, index);
            let value = self.lua.registry_value(&self.result);
            ffi::lua_pushboolean(state, 0);
            ffi::lua_rawseti(state, ffi::LUA_REGISTRYINDEX, index);
            value
        }
    }
}

/// Sets `KEYS` and `ARGV`, and calls a script as `xpcall` would.
///
/// Creating and collecting the two tables takes a tenth of a short script's time. A script that runs again with as many
/// arguments therefore gets its own tables refilled, if it left nothing else in them. No other script gets them,
/// because `#` of a table with holes depends on its capacity, which is not visible here.
///
/// # Safety
/// Only [`Launcher::run`], which alone has the closure, may call this.
unsafe extern "C-unwind" fn launch(state: *mut ffi::lua_State) -> c_int {
    // SAFETY: the lists outlive the call, there is room for 20 more values, and nothing needs dropping when an error
    // jumps over this frame.
    unsafe {
        let lists = &*ffi::lua_touserdata(state, 2).cast::<Lists<'_>>();
        let may_reuse = ffi::lua_toboolean(state, 3) != 0;
        for (name, args) in (1..).zip(lists) {
            ffi::lua_settop(state, 2);
            ffi::lua_pushvalue(state, ffi::lua_upvalueindex(name));
            ffi::lua_rawget(state, ffi::lua_upvalueindex(3));
            if !(may_reuse && is_list(state, 3, args.count())) {
                ffi::lua_settop(state, 2);
                ffi::lua_createtable(state, args.count() as c_int, 0);
                ffi::lua_pushvalue(state, ffi::lua_upvalueindex(name));
                ffi::lua_pushvalue(state, 3);
                ffi::lua_rawset(state, ffi::lua_upvalueindex(3));
            }
            fill_list(state, 3, *args);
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

/// Calls a function as `xpcall` would, with a new table for each list.
///
/// # Safety
/// Only [`Launcher::call`], which alone has the closure, may call this, with at most two lists.
unsafe extern "C-unwind" fn launch_function(state: *mut ffi::lua_State) -> c_int {
    // SAFETY: as in `launch`.
    unsafe {
        let lists = *ffi::lua_touserdata(state, 2).cast::<&[Args<'_>]>();
        ffi::lua_settop(state, 2);
        ffi::lua_pushvalue(state, ffi::lua_upvalueindex(1));
        ffi::lua_pushvalue(state, 1);
        for args in lists {
            ffi::lua_createtable(state, args.count() as c_int, 0);
            fill_list(state, ffi::lua_gettop(state), *args);
        }
        let is_done = ffi::lua_pcall(state, lists.len() as c_int, 1, 3) == 0;
        ffi::lua_pushboolean(state, c_int::from(is_done));
        ffi::lua_insert(state, -2);
        2
    }
}

/// Stores `args` in the table at the stack index `table`.
///
/// # Safety
/// The index must be absolute, the stack must have room for a value, and the call must be protected.
#[inline]
unsafe fn fill_list(state: *mut ffi::lua_State, table: c_int, args: Args<'_>) {
    for index in 0..args.count() {
        let word = args.get(index);
        // SAFETY: Lua copies the word.
        unsafe {
            ffi::lua_pushlstring(state, word.as_ptr().cast(), word.len());
            ffi::lua_rawseti(state, table, (index + 1) as ffi::lua_Integer);
        }
    }
}

/// Whether the value at the given stack index is a table with exactly the keys 1 to `count` and no metatable. May leave
/// two values on the stack.
///
/// # Safety
/// The index must be absolute, and the stack must have room for those values.
unsafe fn is_list(state: *mut ffi::lua_State, index: c_int, count: usize) -> bool {
    // SAFETY: nothing here allocates, and `lua_next` is only given keys that it returned.
    unsafe {
        if ffi::lua_type(state, index) != ffi::LUA_TTABLE || ffi::lua_getmetatable(state, index) != 0 {
            return false;
        }
        ffi::lua_pushnil(state);
        let mut entries = 0;
        while ffi::lua_next(state, index) != 0 {
            ffi::lua_pop(state, 1);
            entries += 1;
            if ffi::lua_type(state, -1) != ffi::LUA_TNUMBER || ffi::lua_tonumber(state, -1) != entries as f64 {
                return false;
            }
        }
        entries == count
    }
}
