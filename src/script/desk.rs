//! What `redis.call` does: a command is put together from the arguments, the host carries it out, its reply becomes a value.
//!
//! ```text
//! quick      words straight from the stack of Lua, a reply that is one number, string or null: nearly all commands of short scripts
//! thorough   everything else, by way of mlua, which takes some thousand instructions more; a command that was carried out
//!            already leaves it the reply
//! ```
//!
//! Invariant: where Lua may raise an error, and so leave the frames of its callers, none of them has anything to drop.

#![expect(
    unsafe_code,
    reason = "functions in C cannot be written without, nor can a host that does not outlive one script"
)]

use std::cell::{Cell, RefCell};
use std::ffi::c_int;
use std::ptr::NonNull;
use std::rc::Rc;
use std::slice;

use mlua::{Function, LightUserData, Lua, Value, ffi};

use crate::resp::parse_i64;
use crate::script::bridge::{self, Fault, Given};
use crate::script::guard::{Guard, Stop};
use crate::script::library::Speech;
use crate::script::values::{Replies, append_argument, error_table};
use crate::script::{Host, Stopped};
use crate::types::{Args, Span};

/// Commands of more words take the thorough way.
const FEW: c_int = 32;
/// Buffers beyond this are not kept for the next command.
const BUFFER_BYTES: usize = 64 << 10;
/// Bytes of Lua that become of a byte of arguments or replies, and of what comes with them, as upper bounds.
const VALUE_FACTOR: usize = 64;
const BESIDE_VALUES: usize = 16 << 10;

/// Where the commands of a script are put together.
pub(super) struct Desk {
    guard: Rc<Guard>,
    speech: Rc<Speech>,
    memory_bytes: usize,
    /// Who carries them out, while a script runs and asks for nothing yet.
    host: Cell<Option<NonNull<dyn Host>>>,
    words: RefCell<Words>,
    /// What came of a command whose reply is to be read the thorough way.
    left: Cell<Option<Result<(), Stopped>>>,
}

/// One command and its reply.
#[derive(Default)]
struct Words {
    input: Vec<u8>,
    spans: Vec<Span>,
    reply: Vec<u8>,
}

impl Words {
    fn clear(&mut self) {
        let Words { input, spans, reply } = self;
        if input.capacity().max(reply.capacity()) > BUFFER_BYTES {
            (*input, *reply) = (Vec::new(), Vec::new());
        }
        input.clear();
        spans.clear();
        reply.clear();
    }

    fn end_word(&mut self) {
        let start = self.spans.last().map_or(0, |last| (last.start + last.len) as usize);
        self.spans.push(Span::new(start, self.input.len() - start));
    }
}

/// A reply that is one value.
enum Plain {
    Whole(i64),
    Text(*const u8, usize),
    Null,
}

impl Desk {
    pub(super) fn new(guard: &Rc<Guard>, speech: &Rc<Speech>, memory_bytes: usize) -> Rc<Desk> {
        let (guard, speech) = (Rc::clone(guard), Rc::clone(speech));
        Rc::new(Desk {
            guard,
            speech,
            memory_bytes,
            host: Cell::default(),
            words: RefCell::default(),
            left: Cell::default(),
        })
    }

    /// The function `redis.call`.
    pub(super) fn function(self: &Rc<Self>, lua: &Lua) -> mlua::Result<Function> {
        let own = Rc::clone(self);
        let thorough = bridge::function(lua, move |lua, given| own.call(lua, &given))?;
        let place = LightUserData(Rc::as_ptr(self).cast_mut().cast());
        // SAFETY: the closure takes the two values that were pushed for it and leaves one. The second one keeps the desk, which the
        // first one points to, as long as the closure is there.
        unsafe { lua.exec_raw((place, thorough), |state| ffi::lua_pushcclosure(state, call, 2)) }
    }

    /// Has `host` carry out what is asked for while `run` runs.
    pub(super) fn lend<T>(&self, host: &mut dyn Host, run: impl FnOnce() -> T) -> T {
        struct TakenBack<'a>(&'a Desk);
        impl Drop for TakenBack<'_> {
            fn drop(&mut self) {
                self.0.host.set(None);
            }
        }
        // SAFETY: only its lifetime is forgotten, and the host is not to be found here once `run` is over, however that ends.
        let host: NonNull<dyn Host> =
            unsafe { std::mem::transmute::<NonNull<dyn Host + '_>, NonNull<dyn Host + 'static>>(NonNull::from(host)) };
        let _taken_back = TakenBack(self);
        self.host.set(Some(host));
        run()
    }

    /// Has `make` create values of Lua from so many bytes. While memory is limited each of them takes a protected call of its own,
    /// which is most of what a short script costs; so it is not where there is room for all.
    pub(super) fn create<T>(&self, lua: &Lua, bytes: usize, make: impl FnOnce() -> mlua::Result<T>) -> mlua::Result<T> {
        let most = bytes.saturating_mul(VALUE_FACTOR).saturating_add(BESIDE_VALUES);
        if lua.used_memory().saturating_add(most) > self.memory_bytes {
            return make();
        }
        lua.set_memory_limit(0)?;
        let made = make();
        lua.set_memory_limit(self.memory_bytes)?;
        made
    }

    /// Has the command that was put together carried out.
    fn carry_out(&self, Words { input, spans, reply }: &mut Words) -> Result<(), Stopped> {
        let protocol = self.speech.protocol.get();
        // Taken, so that nobody finds it a second time meanwhile.
        let called = self.host.take().ok_or(Stopped).and_then(|mut host| {
            // SAFETY: it is there while a script runs, see `lend`, and nobody else has it.
            let called = unsafe { host.as_mut() }.call(Args::new(input, spans), protocol, reply);
            self.host.set(Some(host));
            called
        });
        called.map_err(|_| self.guard.stop(Stop::Host))
    }

    /// The thorough way.
    fn call(&self, lua: &Lua, given: &Given) -> Result<Value, Fault> {
        let mut words = self.words.try_borrow_mut().map_err(|_| Stopped)?;
        match self.left.take() {
            Some(left) => left?,
            None => {
                let refused = |text: &str| Err(Fault::Value(error_table(lua, text.as_bytes())?));
                self.guard.step_command()?;
                if given.count() == 0 {
                    return refused("ERR Please specify at least one argument for this redis lib call");
                }
                words.clear();
                let mut are_texts = true;
                given.each(|value| {
                    are_texts &= append_argument(value, &mut words.input);
                    words.end_word();
                    self.guard.fit(words.input.len())
                })?;
                if !are_texts {
                    return refused("ERR Lua redis lib command arguments must be strings or integers");
                }
                self.carry_out(&mut words)?;
            }
        }
        let value = self.create(lua, words.reply.len(), || Replies(&words.reply).next(lua))?;
        if words.reply.first() == Some(&b'-') { Err(Fault::Value(value)) } else { Ok(value) }
    }

    /// The quick way; `None` if the thorough one has to do it, or the rest of it.
    ///
    /// # Safety
    /// For a function that `state` calls: its arguments are all that is on the stack.
    unsafe fn call_quickly(&self, state: *mut ffi::lua_State) -> Option<Plain> {
        // The previous call may have run out of stack or memory before its reply was picked up.
        self.left.set(None);
        // SAFETY: the stack has `count` values. Strings stay where they are as long as they are on it, and no function that is called
        // on them here raises an error.
        let count = unsafe { ffi::lua_gettop(state) };
        if !(1..=FEW).contains(&count) {
            return None;
        }
        let mut words = self.words.try_borrow_mut().ok()?;
        words.clear();
        for index in 1..=count {
            // SAFETY: as above.
            unsafe { append_word(state, index, &mut words.input) }?;
            words.end_word();
        }
        self.guard.fit(words.input.len()).ok()?;
        let done = self.guard.step_command().and_then(|()| self.carry_out(&mut words));
        let plain = done.ok().and_then(|()| plain(&words.reply));
        if plain.is_none() {
            self.left.set(Some(done));
        }
        plain
    }
}

/// Appends argument `index`, if it is a string or a number.
///
/// # Safety
/// There is one.
unsafe fn append_word(state: *mut ffi::lua_State, index: c_int, out: &mut Vec<u8>) -> Option<()> {
    // SAFETY: a string is shown as it lies in Lua's memory, with its length, and is copied at once.
    unsafe {
        match ffi::lua_type(state, index) {
            ffi::LUA_TSTRING => {
                let mut bytes = 0;
                let text = ffi::lua_tolstring(state, index, &raw mut bytes).cast::<u8>();
                out.extend_from_slice(slice::from_raw_parts(text, bytes));
            }
            ffi::LUA_TNUMBER => {
                let number = ffi::lua_tonumber(state, index);
                let whole = number as i64;
                let is_whole = (whole as f64).to_bits() == number.to_bits();
                append_argument(&if is_whole { Value::Integer(whole) } else { Value::Number(number) }, out);
            }
            _ => return None,
        }
    }
    Some(())
}

/// A reply, if it is one value.
fn plain(reply: &[u8]) -> Option<Plain> {
    let (kind, rest) = reply.split_first()?;
    let end = rest.iter().take(24).position(|byte| *byte == b'\r')?;
    let number = parse_i64(&rest[..end]).filter(|_| matches!(kind, b':' | b'$'))?;
    match kind {
        b':' => Some(Plain::Whole(number)),
        _ if number < 0 => Some(Plain::Null),
        _ => rest.get(end + 2..end + 2 + number as usize).map(|text| Plain::Text(text.as_ptr(), text.len())),
    }
}

/// `redis.call`, with the desk and the thorough function in its upvalues.
///
/// # Safety
/// For Lua to call.
unsafe extern "C-unwind" fn call(state: *mut ffi::lua_State) -> c_int {
    // SAFETY: the desk is there as long as this closure. Lua leaves room for 20 values above the arguments. Whatever raises an error here
    // does so with nothing to drop; the reply lies in the desk, which nobody changes while it is copied.
    unsafe {
        let desk = ffi::lua_touserdata(state, ffi::lua_upvalueindex(1)).cast::<Desk>();
        match (*desk).call_quickly(state) {
            Some(Plain::Whole(number)) => ffi::lua_pushinteger(state, number as ffi::lua_Integer),
            Some(Plain::Text(text, bytes)) => {
                ffi::lua_pushlstring(state, text.cast(), bytes);
            }
            Some(Plain::Null) => ffi::lua_pushboolean(state, 0),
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
