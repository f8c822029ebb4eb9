//! Function libraries: runs a library's top-level code, which registers its functions, and calls those.
//!
//! An interpreter loads a library when one of its functions is first called. Its local variables then live on between
//! calls. An interpreter that runs functions runs no scripts, because those leave `KEYS` and `ARGV` in the globals.

mod register;
mod source;

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use annulus_base::types::Args;
use annulus_resp::Reply;
use mlua::chunk::ChunkMode;
use mlua::{Function, RegistryKey, Table};

use crate::functions::register::Registered;
use crate::interpreter::{error_message, failure_parts};
use crate::{CommandHost, Interpreter, ScriptLimits, ScriptSha, SourceError, StopReason};

pub use register::FunctionInfo;
pub use source::LibrarySource;

/// How long the top-level code of a new library may run.
const LOAD_TIME: Duration = Duration::from_millis(500);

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

/// Why a library was not loaded.
enum LoadError {
    Stopped(StopReason),
    Refused(SourceError),
}

impl Interpreter {
    /// Loads a new library and returns its functions.
    ///
    /// # Errors
    /// The error line for the client.
    pub fn check_library(&self, library: &LibrarySource) -> Result<Vec<FunctionInfo>, SourceError> {
        self.clear_out_of_memory();
        let functions = match self.load(library, || self.limits_for(LOAD_TIME)) {
            Ok(Registered { functions, .. }) => functions,
            Err(LoadError::Refused(error)) => return Err(error),
            Err(LoadError::Stopped(_)) => {
                return Err("ERR Error registering functions: ERR FUNCTION LOAD timeout".into());
            }
        };
        if functions.is_empty() {
            return Err("ERR No functions registered".into());
        }
        // Every call would have to load it into a new interpreter.
        if self.needs_replacing() {
            let bytes = self.lua.used_memory();
            let line = format!("ERR the library keeps {bytes} bytes in memory; the limit is half of script-memory-max");
            return Err(SourceError::Limit(line));
        }
        Ok(functions)
    }

    /// Loads a library unless it is loaded, and deducts the time that this takes from `time_left`. An error in the
    /// library is left for [`Interpreter::call`] to report.
    ///
    /// # Errors
    /// The time did not suffice.
    pub fn preload(&self, library: &LibrarySource, time_left: &Cell<Duration>) -> Result<(), StopReason> {
        let mut begun = None;
        let loaded = self.ensure_loaded(library, || {
            begun = Some(self.guard.now());
            self.limits_for(time_left.get())
        });
        if let Some(begun) = begun {
            time_left.set(time_left.get().saturating_sub(self.guard.now().saturating_sub(begun)));
        }
        if let Err(LoadError::Stopped(reason)) = loaded { Err(reason) } else { Ok(()) }
    }

    /// Calls a function and writes its reply, which may be an error. If its library has to be loaded, `limits` apply to
    /// that too.
    ///
    /// # Errors
    /// Why the function was stopped; no reply is written.
    pub fn call(
        &self,
        call: &FunctionCall<'_>,
        limits: ScriptLimits,
        host: &mut dyn CommandHost,
        reply: &mut Reply<'_>,
    ) -> Result<(), StopReason> {
        self.clear_out_of_memory();
        let callback = self.ensure_loaded(call.library, || limits.clone()).and_then(|()| {
            let callbacks = &self.libraries.borrow().callbacks[&call.library.digest];
            let callback = callbacks.get(&call.name.to_ascii_lowercase()).map(RegistryKey::id);
            callback.ok_or_else(|| LoadError::Refused("ERR Function not found".into()))
        });
        match callback {
            Ok(callback) => {
                let launch = || self.launcher.call(callback, &[call.keys, call.arguments]);
                self.execute((&call.name, call.seed), limits, host, reply, launch)
            }
            Err(LoadError::Stopped(reason)) => Err(reason),
            Err(LoadError::Refused(error)) => {
                reply.error(error.line());
                Ok(())
            }
        }
    }

    /// Discards the local variables of a library. The next call runs its top-level code again.
    pub fn reset_library(&self, library: &LibrarySource) {
        self.libraries.borrow_mut().callbacks.remove(&library.digest);
        self.lua.expire_registry_values();
    }

    fn limits_for(&self, time: Duration) -> ScriptLimits {
        ScriptLimits { deadline: Some(self.guard.now() + time), running: None }
    }

    fn ensure_loaded(&self, library: &LibrarySource, limits: impl FnOnce() -> ScriptLimits) -> Result<(), LoadError> {
        if !self.libraries.borrow().callbacks.contains_key(&library.digest) {
            let callbacks = self.load(library, limits)?.callbacks;
            self.libraries.borrow_mut().callbacks.insert(library.digest, callbacks);
        }
        Ok(())
    }

    /// Runs a library's top-level code. Calls `limits` once that is compiled.
    fn load(&self, library: &LibrarySource, limits: impl FnOnce() -> ScriptLimits) -> Result<Registered, LoadError> {
        // The previous call's deadline must not stop `environment.lua`.
        self.guard.begin(ScriptLimits::default());
        let (is_new, before) = (!self.libraries.borrow().chunks.contains_key(&library.digest), self.lua.used_memory());
        if is_new {
            self.compile_library(library).map_err(|error| {
                let line = format!("ERR Error compiling function: {}", error_message(&error));
                LoadError::Refused(SourceError::new(line, self.has_run_out_of_memory()))
            })?;
        }
        let registered = Rc::new(RefCell::new(Some(Registered::default())));
        let failure = self.run_top_level(library, &registered, limits());
        let (registered, stopped) = (registered.take().unwrap_or_default(), self.guard.stopped());
        if is_new {
            self.allow_retained(library.text().len(), self.lua.used_memory().saturating_sub(before));
        }
        self.clean_up(stopped.is_some());
        if let Some(reason) = stopped {
            return Err(LoadError::Stopped(reason));
        }
        let why = match failure {
            Ok(None) => return Ok(registered),
            Ok(Some(line)) => String::from_utf8_lossy(&line).into_owned(),
            Err(error) => format!("ERR {}", error_message(&error)),
        };
        let is_limit = self.has_run_out_of_memory() || registered.is_too_large();
        Err(LoadError::Refused(SourceError::new(format!("ERR Error registering functions: {why}"), is_limit)))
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
        limits: ScriptLimits,
    ) -> mlua::Result<Option<Vec<u8>>> {
        let (lua, libraries) = (&self.lua, self.libraries.borrow());
        let create = libraries.environment.as_ref().expect("it is compiled before any library");
        let (environment, finish): (Table, Function) =
            lua.registry_value::<Function>(create)?.call((&self.globals, register::function(lua, registered)?))?;
        let chunk = &libraries.chunks[&library.digest];
        lua.registry_value::<Function>(chunk)?.set_environment(environment)?;
        self.guard.begin(limits);
        match self.launcher.call(chunk.id(), &[])? {
            (true, _) => finish.call::<()>(()).map(|()| None),
            (false, error) => Ok(Some(failure_parts(&error).0)),
        }
    }
}
