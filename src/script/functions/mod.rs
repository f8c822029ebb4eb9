//! Function libraries: runs a library's top-level code, which registers its functions, and calls those.
//!
//! An interpreter loads a library when one of its functions is first called. Its local variables then live on between
//! calls. An interpreter that runs functions runs no scripts, because those leave `KEYS` and `ARGV` in the globals.

mod register;
mod source;

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::ffi::c_int;
use std::rc::Rc;
use std::time::Duration;

use annulus_base::types::Args;
use annulus_resp::Reply;
use mlua::chunk::ChunkMode;
use mlua::{Function, RegistryKey, Table};

use crate::functions::register::Registered;
use crate::interpreter::{error_message, failure_parts};
use crate::{CommandHost, Interpreter, ScriptLimits, ScriptSha, StopReason};

pub use register::FunctionInfo;
pub use source::LibrarySource;

/// How long the top-level code of a new library may run.
const LOAD_TIME: Duration = Duration::from_millis(500);
/// The same for a library that has been accepted, and must not fail just because this machine is busier.
const RELOAD_TIME: Duration = Duration::from_secs(10);

/// One call of a function.
#[derive(Clone, Copy)]
pub struct FunctionCall<'a> {
    /// The library that registers it.
    pub library: &'a LibrarySource,
    /// Its name, as it was registered.
    pub name: &'a str,
    /// Its first parameter.
    pub keys: Args<'a>,
    /// Its second parameter.
    pub arguments: Args<'a>,
    /// The random seed, so that a retried call draws the same numbers.
    pub seed: u64,
}

/// The libraries of one interpreter.
#[derive(Default)]
pub(crate) struct LoadedLibraries {
    /// Their compiled top-level code.
    chunks: BTreeMap<ScriptSha, RegistryKey>,
    /// What that code has registered, by name in lower case.
    callbacks: BTreeMap<ScriptSha, BTreeMap<String, RegistryKey>>,
    /// `environment.lua`, compiled.
    environment: Option<RegistryKey>,
}

impl Interpreter {
    /// Loads a new library and returns its functions.
    ///
    /// # Errors
    /// The error line for the client.
    pub fn check_library(&self, library: &LibrarySource) -> Result<Vec<FunctionInfo>, String> {
        let functions = self.load(library, LOAD_TIME)?.functions;
        if functions.is_empty() { Err("ERR No functions registered".into()) } else { Ok(functions) }
    }

    /// Calls a function and writes its reply, which may be an error. Loading its library does not count towards the
    /// deadline.
    ///
    /// # Errors
    /// Why the function was stopped; no reply is written.
    pub fn call(
        &self,
        call: &FunctionCall<'_>,
        mut limits: ScriptLimits,
        host: &mut dyn CommandHost,
        reply: &mut Reply<'_>,
    ) -> Result<(), StopReason> {
        match self.callback(call, &mut limits) {
            Ok(callback) => {
                let launch = || self.launcher.call(callback, &[call.keys, call.arguments]);
                self.execute((&call.name, call.seed), limits, host, reply, launch)
            }
            Err(error) => {
                reply.error(error);
                Ok(())
            }
        }
    }

    /// Discards the local variables of a library. The next call runs its top-level code again.
    pub fn reset_library(&self, library: &LibrarySource) {
        self.libraries.borrow_mut().callbacks.remove(&library.digest);
        self.lua.expire_registry_values();
    }

    /// Returns the registry index of a function. If its library has to be loaded, extends the deadline by that time.
    fn callback(&self, call: &FunctionCall<'_>, limits: &mut ScriptLimits) -> Result<c_int, String> {
        let digest = call.library.digest;
        if !self.libraries.borrow().callbacks.contains_key(&digest) {
            let begun = self.guard.now();
            let callbacks = self.load(call.library, RELOAD_TIME)?.callbacks;
            self.libraries.borrow_mut().callbacks.insert(digest, callbacks);
            limits.deadline = limits.deadline.map(|deadline| deadline + self.guard.now().saturating_sub(begun));
        }
        let callback =
            self.libraries.borrow().callbacks[&digest].get(&call.name.to_ascii_lowercase()).map(RegistryKey::id);
        callback.ok_or_else(|| "ERR Function not found".into())
    }

    /// Runs a library's top-level code, for at most `time`.
    fn load(&self, library: &LibrarySource, time: Duration) -> Result<Registered, String> {
        // The previous call's deadline must not stop `environment.lua`.
        self.guard.begin(ScriptLimits::default());
        let (is_new, before) = (!self.libraries.borrow().chunks.contains_key(&library.digest), self.lua.used_memory());
        if is_new {
            let compiled = self.compile_library(library);
            compiled.map_err(|error| format!("ERR Error compiling function: {}", error_message(&error)))?;
        }
        let registered = Rc::new(RefCell::new(Some(Registered::default())));
        let failure = self.run_top_level(library, &registered, time);
        let (registered, is_late) = (registered.take().unwrap_or_default(), self.guard.stopped().is_some());
        if is_new {
            self.allow_retained(library.text().len(), self.lua.used_memory().saturating_sub(before));
        }
        self.clean_up(is_late);
        let why = match failure {
            _ if is_late => "ERR FUNCTION LOAD timeout".to_owned(),
            Ok(None) => return Ok(registered),
            Ok(Some(line)) => String::from_utf8_lossy(&line).into_owned(),
            Err(error) => format!("ERR {}", error_message(&error)),
        };
        Err(format!("ERR Error registering functions: {why}"))
    }

    fn compile_library(&self, library: &LibrarySource) -> mlua::Result<()> {
        let compile = |name: &str, text: &[u8]| {
            self.lua
                .create_registry_value(self.lua.load(text).set_name(name).set_mode(ChunkMode::Text).into_function()?)
        };
        let libraries = &mut *self.libraries.borrow_mut();
        if libraries.environment.is_none() {
            // Errors are not attributed to a chunk of this name.
            libraries.environment = Some(compile("=prelude", include_bytes!("environment.lua"))?);
        }
        libraries.chunks.insert(library.digest, compile("@user_function", library.body())?);
        Ok(())
    }

    /// Returns the error that the code of a compiled library raises.
    fn run_top_level(
        &self,
        library: &LibrarySource,
        registered: &Rc<RefCell<Option<Registered>>>,
        time: Duration,
    ) -> mlua::Result<Option<Vec<u8>>> {
        let (lua, libraries) = (&self.lua, self.libraries.borrow());
        let create = libraries.environment.as_ref().expect("it is compiled before any library");
        let (environment, finish): (Table, Function) =
            lua.registry_value::<Function>(create)?.call((&self.globals, register::function(lua, registered)?))?;
        let chunk = &libraries.chunks[&library.digest];
        lua.registry_value::<Function>(chunk)?.set_environment(environment)?;
        self.guard.begin(ScriptLimits { deadline: Some(self.guard.now() + time), running: None });
        match self.launcher.call(chunk.id(), &[])? {
            (true, _) => finish.call::<()>(()).map(|()| None),
            (false, error) => Ok(Some(failure_parts(&error).0)),
        }
    }
}
