//! One Lua state and its compiled scripts. Each reactor has one, and a script that blocks writers gets its own.
//!
//! Invariant: between scripts, a state retains only its compiled scripts or libraries, and the last `KEYS` and `ARGV`.
//! If it retains much more, its owner replaces it.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::ffi::c_int;
use std::fmt::Display;
use std::rc::Rc;
use std::sync::Arc;

use annulus_base::types::Args;
use annulus_env::Clock;
use annulus_resp::{Protocol, Reply};
use mlua::chunk::{Chunk, ChunkMode};
use mlua::state::{GcIncParams, GcMode};
use mlua::{Lua, LuaOptions, RegistryKey, StdLib, Table, Value};

use crate::bytecode::may_set_globals;
use crate::functions::LoadedLibraries;
use crate::guard::{MemoryHook, ScriptGuard, ScriptLimits, StopReason};
use crate::host_call::HostCall;
use crate::launcher::Launcher;
use crate::library::{self, LibraryContext, Rand48, ScriptProtocol, SharedJsonSettings};
use crate::values::ResultEncoder;
use crate::{CommandHost, Script, ScriptSha, SourceError};

/// Number of compiled scripts at which a state is replaced.
const MAX_COMPILED: usize = 10_000;
/// Bytes that a state may retain between scripts, beyond its compiled scripts.
const MAX_RETAINED_BYTES: usize = 4 << 20;
/// Upper bound on the memory of a compiled script per byte of source.
const COMPILED_FACTOR: usize = 64;
/// Maximum number of Lua values that Rust references at once. Their slots are preallocated, so that they are available
/// at the memory limit.
const PREALLOCATED_REFS: usize = 6000;
/// Garbage is collected when memory use reaches this percentage of the live data. With Lua's default of 200 it does not
/// fit in a core's private cache.
const GC_PAUSE_PERCENT: c_int = 130;

/// Messages that `lua_resume` creates outside any protected call, where running out of memory aborts the process. They are kept
/// interned, so that creating them allocates nothing.
const RESUME_ERRORS: [&str; 2] = ["C stack overflow", "error in error handling"];

/// The chunk name of scripts, which appears in their errors.
const CHUNK_NAME: &str = "@user_script";

/// Resource limits of a Lua state.
#[derive(Clone, Copy, Debug)]
pub struct Options {
    /// The memory limit in bytes, including everything that scripts retain at a time.
    pub memory_bytes: usize,
}

/// One run of a script.
#[derive(Clone, Copy)]
pub struct Invocation<'a> {
    /// The script to run.
    pub script: &'a Script,
    /// `KEYS`.
    pub keys: Args<'a>,
    /// `ARGV`.
    pub arguments: Args<'a>,
    /// The random seed, so that a retried run draws the same numbers.
    pub seed: u64,
}

/// A Lua state.
pub struct Interpreter {
    pub(super) lua: Lua,
    pub(super) guard: Rc<ScriptGuard>,
    random: Rc<Rand48>,
    protocol: Rc<ScriptProtocol>,
    json: SharedJsonSettings,
    host_call: Rc<HostCall>,
    pub(super) globals: Table,
    pub(super) launcher: Launcher,
    compiled: RefCell<BTreeMap<ScriptSha, RegistryKey>>,
    pub(super) libraries: RefCell<LoadedLibraries>,
    compiled_bytes: Cell<usize>,
    options: Options,
}

impl Interpreter {
    /// Creates a state.
    ///
    /// # Panics
    /// If there is no memory for it.
    #[must_use]
    pub fn new(clock: Arc<dyn Clock>, options: Options) -> Interpreter {
        Interpreter::open(clock, options).expect("the libraries fit into an empty state")
    }

    fn open(clock: Arc<dyn Clock>, options: Options) -> mlua::Result<Interpreter> {
        let libraries = StdLib::STRING | StdLib::TABLE | StdLib::MATH;
        let lua = Lua::new_with(libraries, LuaOptions::new().catch_rust_panics(true))?;
        let (guard, random, protocol) =
            (Rc::new(ScriptGuard::new(clock, options.memory_bytes)), Rc::default(), Rc::default());
        let host_call = HostCall::new(&guard, &protocol, options.memory_bytes);
        let (json, call) = (SharedJsonSettings::default(), host_call.function(&lua)?);
        let context =
            LibraryContext { guard, random, protocol, json, call, acl_check: host_call.check_function(&lua)? };
        let (globals, view) = library::open(&lua, &context)?;
        lua.set_globals(view)?;
        let handler = lua.create_function(|lua, error: Value| describe_error(lua, &error))?;
        let launcher = Launcher::new(&lua, &globals, &handler)?;
        RESUME_ERRORS.iter().try_for_each(|message| lua.set_named_registry_value(message, true))?;
        // Clones of one value would share a slot.
        drop((0..PREALLOCATED_REFS).map(|_| lua.create_string("")).collect::<mlua::Result<Vec<_>>>()?);
        let LibraryContext { guard, random, protocol, json, .. } = context;
        guard.install_hook(&lua)?;
        lua.gc_set_mode(GcMode::Incremental(GcIncParams::default().pause(GC_PAUSE_PERCENT)));
        lua.set_memory_limit(options.memory_bytes)?;
        let (compiled, compiled_bytes) = (RefCell::default(), Cell::new(lua.used_memory()));
        Ok(Interpreter {
            lua,
            guard,
            random,
            protocol,
            json,
            host_call,
            globals,
            launcher,
            compiled,
            libraries: RefCell::default(),
            compiled_bytes,
            options,
        })
    }

    /// Has `hook` called every few microseconds while Lua runs. If it refuses, the script ends with [`StopReason::Host`].
    pub fn set_memory_hook(&self, hook: MemoryHook) {
        self.guard.memory_hook.replace(Some(hook));
    }

    /// Whether the state retains so much that it should be replaced.
    #[must_use]
    pub fn needs_replacing(&self) -> bool {
        let max_bytes = (self.compiled_bytes.get() + MAX_RETAINED_BYTES).min(self.options.memory_bytes / 2);
        self.compiled.borrow().len() >= MAX_COMPILED || self.lua.used_memory() > max_bytes
    }

    /// Whether the last script or function has exceeded the memory limit at any point, even if it has caught the error.
    #[must_use]
    pub fn has_run_out_of_memory(&self) -> bool {
        self.launcher.has_failed_allocation() || self.guard.has_refused_memory.get()
    }

    pub(super) fn clear_out_of_memory(&self) {
        self.launcher.clear_failed_allocation();
        self.guard.has_refused_memory.set(false);
    }

    /// Compiles a script, unless it is already compiled.
    ///
    /// # Errors
    /// The error line for the client.
    pub fn compile(&self, script: &Script) -> Result<(), SourceError> {
        self.registry_index(script).map(drop)
    }

    /// Returns the registry index of a script's function, compiling it if needed.
    #[inline]
    fn registry_index(&self, script: &Script) -> Result<c_int, SourceError> {
        let known = self.compiled.borrow().get(&script.digest).map(RegistryKey::id);
        known.map_or_else(|| self.compile_uncached(script).map_err(|error| compile_error(&error)), Ok)
    }

    #[cold]
    fn compile_uncached(&self, script: &Script) -> mlua::Result<c_int> {
        let function = chunk(&self.lua, script).into_function()?;
        if !may_set_globals(&function.dump(false)) {
            function.set_environment(self.globals.clone())?;
        }
        let key = self.lua.create_registry_value(function)?;
        let place = key.id();
        self.compiled.borrow_mut().insert(script.digest, key);
        self.allow_retained(script.bytes(), 0);
        Ok(place)
    }

    /// Lets the state retain the compiled form of a text of `source_bytes`, and `data_bytes` more.
    pub(super) fn allow_retained(&self, source_bytes: usize, data_bytes: usize) {
        self.compiled_bytes.set(self.compiled_bytes.get() + source_bytes * COMPILED_FACTOR + data_bytes);
    }

    /// Runs a script and writes its reply, which may be an error.
    ///
    /// # Errors
    /// Why the script was stopped; no reply is written.
    pub fn run(
        &self,
        invocation: &Invocation<'_>,
        limits: ScriptLimits,
        host: &mut dyn CommandHost,
        reply: &mut Reply<'_>,
    ) -> Result<(), StopReason> {
        self.clear_out_of_memory();
        let place = match self.registry_index(invocation.script) {
            Ok(place) => place,
            Err(error) => {
                reply.error(error.line());
                return Ok(());
            }
        };
        let launch = || self.launcher.run(place, &[invocation.keys, invocation.arguments]);
        self.execute((&invocation.script.digest, invocation.seed), limits, host, reply, launch)
    }

    /// Has `launch` run the script or function that errors call `name`, and writes its reply.
    #[inline]
    pub(super) fn execute(
        &self,
        (name, seed): (&dyn Display, u64),
        limits: ScriptLimits,
        host: &mut dyn CommandHost,
        reply: &mut Reply<'_>,
        launch: impl FnOnce() -> mlua::Result<(bool, Value)>,
    ) -> Result<(), StopReason> {
        self.guard.begin(limits);
        self.random.set_state(seed);
        self.protocol.protocol.set(Protocol::Resp2);
        let digits = host.digits();
        self.protocol.digits.set(digits);
        self.json.take();
        let before = reply.buffered_bytes();
        let ended = self.host_call.with_host(host, launch);
        let result = ended.and_then(|(is_done, value)| match (is_done, value) {
            (true, value) => {
                ResultEncoder { reply, protocol: self.protocol.protocol.get(), digits, guard: &self.guard }
                    .write(&value, 0)
            }
            (false, error) => {
                write_failure(name, &error, reply);
                Ok(())
            }
        });
        if let Some(stop) = self.guard.stopped() {
            reply.truncate(before);
            self.clean_up(true);
            return Err(stop);
        }
        if let Err(error) = result {
            reply.truncate(before);
            reply.error(format!("ERR {}", error_message(&error)));
        }
        self.clean_up(false);
        Ok(())
    }

    /// Removes anything a script left behind that could be large or would stop the next one.
    pub(super) fn clean_up(&self, was_stopped: bool) {
        if was_stopped {
            self.guard.begin(ScriptLimits::default());
            // This fails only for lack of memory, and it allocates none.
            let _ = self.guard.install_hook(&self.lua);
        }
        if self.needs_replacing() {
            // Collect first, because the next step needs a little memory.
            drop(self.lua.gc_collect());
            let cleared = ["KEYS", "ARGV"].iter().try_for_each(|name| self.globals.raw_set(*name, Value::Nil));
            // On failure the state still needs replacing.
            drop(cleared.and_then(|()| self.lua.gc_collect()));
        }
    }
}

/// Writes a script's error and its source position as the reply.
fn write_failure(name: &dyn Display, error: &Value, reply: &mut Reply<'_>) {
    let (mut line, place) = failure_parts(error);
    if !place.is_empty() {
        line.extend_from_slice(format!(" script: {name}, on ").as_bytes());
        line.extend_from_slice(&place);
        line.push(b'.');
    }
    reply.error(line);
}

/// Returns the text and the source position of an error that the launcher has caught.
pub(super) fn failure_parts(error: &Value) -> (Vec<u8>, Vec<u8>) {
    let bytes = |value: Option<Value>| match value {
        Some(Value::String(text)) => text.as_bytes().to_vec(),
        _ => Vec::new(),
    };
    match error {
        Value::Table(parts) => (bytes(parts.raw_get(1).ok()), bytes(parts.raw_get(2).ok())),
        // Lua had no memory or stack to run the error handler.
        error => ([b"ERR ", &bytes(Some(error.clone()))[..]].concat(), Vec::new()),
    }
}

/// Checks that a script compiles.
///
/// # Errors
/// The error line for the client.
pub fn check_syntax(script: &Script) -> Result<(), SourceError> {
    let lua = Lua::new_with(StdLib::NONE, LuaOptions::new()).map_err(|error| compile_error(&error))?;
    chunk(&lua, script).into_function().map(drop).map_err(|error| compile_error(&error))
}

fn chunk<'a>(lua: &Lua, script: &'a Script) -> Chunk<'a> {
    lua.load(script.body()).set_name(CHUNK_NAME).set_mode(ChunkMode::Text)
}

/// Returns the error for a script that does not compile.
fn compile_error(error: &mlua::Error) -> SourceError {
    let line = format!("ERR Error compiling script (new function): {}", error_message(error));
    SourceError::new(line, matches!(error, mlua::Error::MemoryError(_)))
}

/// Returns Lua's message without mlua's additions.
pub(super) fn error_message(error: &mlua::Error) -> String {
    match error {
        mlua::Error::SyntaxError { message, .. } => message.clone(),
        mlua::Error::RuntimeError(text) => text.clone(),
        mlua::Error::MemoryError(_) => "not enough memory".into(),
        mlua::Error::CallbackError { cause, .. } => error_message(cause),
        other => other.to_string(),
    }
}

/// The error handler: returns the reply text and the source position of an error. It runs before the stack is unwound.
fn describe_error(lua: &Lua, error: &Value) -> mlua::Result<Table> {
    let text = match error {
        Value::Table(table) => match table.raw_get::<Value>("err")? {
            Value::String(text) => text.as_bytes().to_vec(),
            _ => b"ERR unknown error".to_vec(),
        },
        Value::Error(error) => format!("ERR {}", error_message(error)).into_bytes(),
        other => match lua.coerce_string(other.clone())? {
            Some(text) => [b"ERR ", &*text.as_bytes()].concat(),
            None => b"ERR unknown error".to_vec(),
        },
    };
    let places = (1..).map_while(|level| {
        lua.inspect_stack(level, |at| {
            let source = at.source().source.map(|source| source.into_owned()).unwrap_or_default();
            at.current_line().filter(|_| source != "=prelude").map(|line| format!("{source}:{line}"))
        })
    });
    let place = places.flatten().next();
    let parts = lua.create_table_with_capacity(2, 0)?;
    parts.raw_set(1, lua.create_string(without_prelude(text, place.as_deref()))?)?;
    parts.raw_set(2, place)?;
    Ok(parts)
}

/// Replaces a prelude position at the start of an error text with the script's position.
fn without_prelude(text: Vec<u8>, place: Option<&str>) -> Vec<u8> {
    let Some(rest) = text.strip_prefix(b"ERR prelude:") else { return text };
    let rest = rest.iter().position(|byte| *byte == b' ').map_or(rest, |end| &rest[end + 1..]);
    let place = place.and_then(|place| place.strip_prefix('@')).map_or_else(String::new, |place| format!("{place}: "));
    [b"ERR ", place.as_bytes(), rest].concat()
}
