//! `redis.call`: builds a command from the arguments, has the host execute it, and converts the reply to a Lua value.
//!
//! ```text
//! fast path   arguments straight from the Lua stack, and a reply that is one integer, string or null:
//!             nearly all commands of short scripts
//! slow path   everything else, through mlua, which takes a few thousand more instructions; it also converts
//!             the reply of a command that the fast path has already executed
//! ```
//!
//! Invariant: wherever Lua may raise an error and jump over its callers' frames, none of them has anything to drop.

#![expect(unsafe_code, reason = "Lua C functions require unsafe, as does a host that lives for only one script")]

use std::cell::{Cell, RefCell};
use std::ffi::c_int;
use std::ptr::NonNull;
use std::rc::Rc;
use std::slice;

use annulus_base::types::{Args, Span};
use annulus_resp::{Digits, parse_i64};
use mlua::{Function, LightUserData, Lua, Value, ffi};

use crate::bridge::{self, LuaArgs, NativeError};
use crate::guard::{ScriptGuard, StopReason};
use crate::library::ScriptProtocol;
use crate::values::{ReplyDecoder, append_argument, error_table};
use crate::{CommandHost, Stopped};

/// Commands with more arguments take the slow path.
const MAX_FAST_ARGS: c_int = 32;
/// Larger buffers are not kept for the next command.
const BUFFER_BYTES: usize = 64 << 10;
/// Upper bounds on the Lua memory needed per byte of arguments or replies, and on the fixed overhead.
const VALUE_FACTOR: usize = 64;
const VALUE_OVERHEAD: usize = 16 << 10;

unsafe extern "C" {
    /// Whether the caller of the running function takes none of its results. `build.rs` adds it to Lua.
    fn lua_discardsresults(state: *mut ffi::lua_State) -> c_int;
}

/// The state behind `redis.call`.
pub(super) struct HostCall {
    guard: Rc<ScriptGuard>,
    protocol: Rc<ScriptProtocol>,
    memory_bytes: usize,
    /// The host, while a script runs and no command is executing.
    host: Cell<Option<NonNull<dyn CommandHost>>>,
    buffers: RefCell<CommandBuffers>,
    /// The outcome of an executed command whose reply the slow path must convert.
    pending: Cell<Option<Result<(), Stopped>>>,
}

/// One command and its reply.
#[derive(Default)]
struct CommandBuffers {
    input: Vec<u8>,
    spans: Vec<Span>,
    reply: Vec<u8>,
}

impl CommandBuffers {
    fn clear(&mut self) {
        let CommandBuffers { input, spans, reply } = self;
        if input.capacity().max(reply.capacity()) > BUFFER_BYTES {
            (*input, *reply) = (Vec::new(), Vec::new());
        }
        input.clear();
        spans.clear();
        reply.clear();
    }

    fn end_argument(&mut self) {
        let start = self.spans.last().map_or(0, |last| (last.start + last.len) as usize);
        self.spans.push(Span::new(start, self.input.len() - start));
    }
}

/// A reply that is a single value.
enum ScalarReply {
    Integer(i64),
    Bulk(*const u8, usize),
    Null,
}

impl HostCall {
    pub(super) fn new(
        guard: &Rc<ScriptGuard>,
        script_protocol: &Rc<ScriptProtocol>,
        memory_bytes: usize,
    ) -> Rc<HostCall> {
        let (guard, script_protocol) = (Rc::clone(guard), Rc::clone(script_protocol));
        Rc::new(HostCall {
            guard,
            protocol: script_protocol,
            memory_bytes,
            host: Cell::default(),
            buffers: RefCell::default(),
            pending: Cell::default(),
        })
    }

    /// Creates the function `redis.call`.
    pub(super) fn function(self: &Rc<Self>, lua: &Lua) -> mlua::Result<Function> {
        let own = Rc::clone(self);
        let slow = bridge::native_function(lua, move |lua, args| own.call_slow(lua, &args))?;
        let pointer = LightUserData(Rc::as_ptr(self).cast_mut().cast());
        // SAFETY: the closure takes the two values that were pushed for it and leaves one. The second keeps `self`,
        // which the first points to, alive for as long as the closure exists.
        unsafe { lua.exec_raw((pointer, slow), |state| ffi::lua_pushcclosure(state, call, 2)) }
    }

    /// Creates the function `redis.acl_check_cmd`.
    pub(super) fn check_function(self: &Rc<Self>, lua: &Lua) -> mlua::Result<Function> {
        let own = Rc::clone(self);
        bridge::native_function(lua, move |lua, args| {
            let mut buffers = own.buffers.try_borrow_mut().map_err(|_| Stopped)?;
            own.buffer_command(lua, &args, &mut buffers)?;
            let host = own.host.get().ok_or(Stopped)?;
            // SAFETY: the host is valid while a script runs, and it is set only while no command is executing.
            match unsafe { host.as_ref() }.may_call(Args::new(&buffers.input, &buffers.spans)) {
                Some(is_allowed) => Ok(is_allowed),
                None => {
                    Err(NativeError::Value(error_table(lua, b"ERR Invalid command passed to redis.acl_check_cmd()")?))
                }
            }
        })
    }

    /// Directs commands to `host` while `run` runs.
    pub(super) fn with_host<T>(&self, host: &mut dyn CommandHost, run: impl FnOnce() -> T) -> T {
        struct HostGuard<'a>(&'a HostCall);
        impl Drop for HostGuard<'_> {
            fn drop(&mut self) {
                self.0.host.set(None);
            }
        }
        // SAFETY: only the lifetime is erased, and the pointer is cleared when `run` ends, however it ends.
        let host: NonNull<dyn CommandHost> = unsafe {
            std::mem::transmute::<NonNull<dyn CommandHost + '_>, NonNull<dyn CommandHost + 'static>>(NonNull::from(
                host,
            ))
        };
        let _guard = HostGuard(self);
        self.host.set(Some(host));
        run()
    }

    /// Calls `make` to create Lua values from `bytes` bytes. Under a memory limit each value needs its own protected
    /// call, which dominates the cost of a short script, so the limit is lifted if all of them are sure to fit.
    pub(super) fn create_values<T>(
        &self,
        lua: &Lua,
        bytes: usize,
        make: impl FnOnce() -> mlua::Result<T>,
    ) -> mlua::Result<T> {
        let max_bytes = bytes.saturating_mul(VALUE_FACTOR).saturating_add(VALUE_OVERHEAD);
        if lua.used_memory().saturating_add(max_bytes) > self.memory_bytes {
            return make();
        }
        lua.set_memory_limit(0)?;
        let made = make();
        lua.set_memory_limit(self.memory_bytes)?;
        made
    }

    /// Executes the buffered command on the host.
    fn execute(
        &self,
        CommandBuffers { input, spans, reply }: &mut CommandBuffers,
        is_statement: bool,
    ) -> Result<(), Stopped> {
        let protocol = self.protocol.protocol.get();
        // Take the host, so that it cannot be borrowed twice.
        let called = self.host.take().ok_or(Stopped).and_then(|mut host| {
            // SAFETY: the host is valid while a script runs (see `lend`), and nothing else has access to it.
            let (target, args) = (unsafe { host.as_mut() }, Args::new(input, spans));
            let called = match is_statement {
                true => target.call_as_statement(args, protocol, reply),
                false => target.call(args, protocol, reply),
            };
            self.host.set(Some(host));
            called
        });
        called.map_err(|_| self.guard.stop(StopReason::Host))
    }

    /// Copies a function's arguments into `buffers` as a command.
    fn buffer_command(&self, lua: &Lua, args: &LuaArgs, buffers: &mut CommandBuffers) -> Result<(), NativeError> {
        let refused = |text: &str| Err(NativeError::Value(error_table(lua, text.as_bytes())?));
        self.guard.step_command()?;
        if args.count() == 0 {
            return refused("ERR Please specify at least one argument for this redis lib call");
        }
        buffers.clear();
        let mut are_texts = true;
        args.try_for_each(|value| {
            are_texts &= append_argument(value, self.protocol.digits.get(), &mut buffers.input);
            buffers.end_argument();
            self.guard.check_memory(buffers.input.len())
        })?;
        if are_texts { Ok(()) } else { refused("ERR Lua redis lib command arguments must be strings or integers") }
    }

    /// The slow path.
    fn call_slow(&self, lua: &Lua, args: &LuaArgs) -> Result<Value, NativeError> {
        let mut buffers = self.buffers.try_borrow_mut().map_err(|_| Stopped)?;
        match self.pending.take() {
            Some(pending) => pending?,
            None => {
                self.buffer_command(lua, args, &mut buffers)?;
                self.execute(&mut buffers, false)?;
            }
        }
        let value = self.create_values(lua, buffers.reply.len(), || ReplyDecoder(&buffers.reply).next(lua))?;
        if buffers.reply.first() == Some(&b'-') { Err(NativeError::Value(value)) } else { Ok(value) }
    }

    /// The fast path. Returns `None` if the slow path must make or finish the call.
    ///
    /// # Safety
    /// Must be called from a function that `state` is calling, with only its arguments on the stack.
    unsafe fn call_fast(&self, state: *mut ffi::lua_State) -> Option<ScalarReply> {
        // The previous call may have run out of stack or memory before its reply was picked up.
        self.pending.set(None);
        // SAFETY: the stack has `count` values. Strings do not move while they are on it, and no function called on
        // them here raises an error.
        let count = unsafe { ffi::lua_gettop(state) };
        if !(1..=MAX_FAST_ARGS).contains(&count) {
            return None;
        }
        let mut buffers = self.buffers.try_borrow_mut().ok()?;
        buffers.clear();
        for index in 1..=count {
            // SAFETY: as above.
            unsafe { append_stack_argument(state, index, self.protocol.digits.get(), &mut buffers.input) }?;
            buffers.end_argument();
        }
        self.guard.check_memory(buffers.input.len()).ok()?;
        // SAFETY: it only reads the frame of the running function.
        let is_statement = unsafe { lua_discardsresults(state) } != 0;
        let done = self.guard.step_command().and_then(|()| self.execute(&mut buffers, is_statement));
        let scalar = done.ok().and_then(|()| parse_scalar(&buffers.reply));
        if scalar.is_none() {
            self.pending.set(Some(done));
        }
        scalar
    }
}

/// Appends argument `index` if it is a string or a number.
///
/// # Safety
/// The stack must have a value at `index`.
unsafe fn append_stack_argument(
    state: *mut ffi::lua_State,
    index: c_int,
    digits: Digits,
    out: &mut Vec<u8>,
) -> Option<()> {
    // SAFETY: the string is read in place in Lua's memory, with its length, and copied at once.
    unsafe {
        match ffi::lua_type(state, index) {
            ffi::LUA_TSTRING => {
                let mut bytes = 0;
                let text = ffi::lua_tolstring(state, index, &raw mut bytes).cast::<u8>();
                out.extend_from_slice(slice::from_raw_parts(text, bytes));
            }
            ffi::LUA_TNUMBER => {
                append_argument(&Value::Number(ffi::lua_tonumber(state, index)), digits, out);
            }
            _ => return None,
        }
    }
    Some(())
}

/// Parses a reply that is a single value.
fn parse_scalar(reply: &[u8]) -> Option<ScalarReply> {
    let (kind, rest) = reply.split_first()?;
    let end = rest.iter().take(24).position(|byte| *byte == b'\r')?;
    let number = parse_i64(&rest[..end]).filter(|_| matches!(kind, b':' | b'$'))?;
    match kind {
        b':' => Some(ScalarReply::Integer(number)),
        _ if number < 0 => Some(ScalarReply::Null),
        _ => rest.get(end + 2..end + 2 + number as usize).map(|text| ScalarReply::Bulk(text.as_ptr(), text.len())),
    }
}

/// `redis.call`. Its upvalues are the `HostCall` and the slow-path function.
///
/// # Safety
/// Only Lua may call this.
unsafe extern "C-unwind" fn call(state: *mut ffi::lua_State) -> c_int {
    // SAFETY: the `HostCall` lives as long as this closure. Lua leaves room for 20 values above the arguments. Nothing
    // needs dropping when an error is raised here, and nothing changes the reply buffer while it is copied.
    unsafe {
        let host_call = ffi::lua_touserdata(state, ffi::lua_upvalueindex(1)).cast::<HostCall>();
        match (*host_call).call_fast(state) {
            Some(ScalarReply::Integer(number)) => ffi::lua_pushinteger(state, number as ffi::lua_Integer),
            Some(ScalarReply::Bulk(text, bytes)) => {
                ffi::lua_pushlstring(state, text.cast(), bytes);
            }
            Some(ScalarReply::Null) => ffi::lua_pushboolean(state, 0),
            None => {
                ffi::lua_pushvalue(state, ffi::lua_upvalueindex(2));
                ffi::lua_insert(state, 1);
                ffi::lua_call(state, ffi::lua_gettop(state) - 1, ffi::LUA_MULTRET);
                return ffi::lua_gettop(state);
            }
        }
        1
    }
}
