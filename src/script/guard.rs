//! Enforces a script's deadline, memory limit and kill flag.
//!
//! A Lua hook checks the clock every [`CHECK_INSTRUCTIONS`] instructions, and Rust functions that may take long count
//! their steps.
//!
//! Invariant: a stopped script does not continue, whatever errors it catches. From then on every instruction and every
//! command fails.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use annulus_env::Clock;
use mlua::{HookTriggers, Lua, VmState};

use crate::bridge::NativeError;
use crate::{RunningScript, Stopped};

/// Lua instructions between clock checks. They take about 5 us, though each may copy as much as fits in memory.
const CHECK_INSTRUCTIONS: u32 = 500;
/// Steps of Rust functions between clock checks, which take about as long.
const CHECK_STEPS: u32 = 10_000;
/// The steps charged for one command, which usually takes a microsecond or two.
const COMMAND_STEPS: u32 = 200;

/// Why a script was stopped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StopReason {
    /// Its deadline passed.
    TimedOut,
    /// It was killed.
    Killed,
    /// Its host stopped it.
    Host,
}

/// When a script must stop.
#[derive(Clone, Debug, Default)]
pub struct ScriptLimits {
    /// The deadline, on the monotonic clock.
    pub deadline: Option<Duration>,
    /// The handle through which it can be killed.
    pub running: Option<Arc<RunningScript>>,
}

/// Is told the bytes that a script uses, and returns whether it may continue.
pub type MemoryHook = Box<dyn FnMut(usize) -> bool>;

/// Enforces the limits of one script at a time.
pub(super) struct ScriptGuard {
    clock: Arc<dyn Clock>,
    limits: RefCell<ScriptLimits>,
    stopped: Cell<Option<StopReason>>,
    steps: Cell<u32>,
    /// The memory limit of scripts, which also applies to the total of Rust buffers built for them.
    max_bytes: usize,
    /// Bytes in Rust buffers that are being built while the script continues.
    reserved_bytes: Cell<usize>,
    /// Set when such a buffer exceeds the limit.
    pub(super) has_refused_memory: Cell<bool>,
    pub(super) memory_hook: RefCell<Option<MemoryHook>>,
}

/// Accounts for a Rust buffer that grows while the script continues and may start further ones.
pub(super) struct MemoryReservation<'a> {
    guard: &'a ScriptGuard,
    bytes: usize,
}

impl MemoryReservation<'_> {
    /// Sets the buffer's size and checks the memory limit.
    pub(super) fn resize(&mut self, bytes: usize) -> Result<(), NativeError> {
        let others = self.guard.reserved_bytes.get() - self.bytes;
        self.guard.reserved_bytes.set(others + bytes);
        self.bytes = bytes;
        self.guard.check_memory(0)
    }
}

impl Drop for MemoryReservation<'_> {
    fn drop(&mut self) {
        self.guard.reserved_bytes.set(self.guard.reserved_bytes.get() - self.bytes);
    }
}

impl ScriptGuard {
    pub(super) fn new(clock: Arc<dyn Clock>, max_bytes: usize) -> ScriptGuard {
        let (limits, stopped, steps) = (RefCell::default(), Cell::default(), Cell::default());
        ScriptGuard {
            clock,
            limits,
            stopped,
            steps,
            max_bytes,
            reserved_bytes: Cell::default(),
            has_refused_memory: Cell::default(),
            memory_hook: RefCell::default(),
        }
    }

    /// Starts accounting for a buffer, until the result is dropped.
    pub(super) fn reserve(&self) -> MemoryReservation<'_> {
        MemoryReservation { guard: self, bytes: 0 }
    }

    /// Fails if `bytes` more bytes would exceed the memory limit.
    pub(super) fn check_memory(&self, bytes: usize) -> Result<(), NativeError> {
        if bytes.saturating_add(self.reserved_bytes.get()) <= self.max_bytes {
            return Ok(());
        }
        self.has_refused_memory.set(true);
        Err(NativeError::Lua(mlua::Error::MemoryError(String::new())))
    }

    /// Resets the guard for a new script.
    pub(super) fn begin(&self, limits: ScriptLimits) {
        *self.limits.borrow_mut() = limits;
        self.stopped.set(None);
        self.steps.set(0);
    }

    /// Returns the time on the clock of deadlines.
    pub(super) fn now(&self) -> Duration {
        self.clock.monotonic()
    }

    /// Returns why the script was stopped, if it was.
    pub(super) fn stopped(&self) -> Option<StopReason> {
        self.stopped.get()
    }

    /// Stops the script. The first reason is kept.
    pub(super) fn stop(&self, reason: StopReason) -> Stopped {
        self.stopped.set(self.stopped.get().or(Some(reason)));
        Stopped
    }

    /// Counts steps of a function that may take long.
    #[inline]
    pub(super) fn step(&self, steps: u32) -> Result<(), Stopped> {
        self.steps.set(self.steps.get().saturating_add(steps));
        if self.steps.get() < CHECK_STEPS {
            return if self.stopped.get().is_some() { Err(Stopped) } else { Ok(()) };
        }
        self.steps.set(0);
        self.check()
    }

    /// Counts a command.
    pub(super) fn step_command(&self) -> Result<(), Stopped> {
        self.step(COMMAND_STEPS)
    }

    fn check(&self) -> Result<(), Stopped> {
        let limits = self.limits.borrow();
        if self.stopped.get().is_some() {
            return Err(Stopped);
        }
        if limits.running.as_ref().is_some_and(|running| running.is_killed()) {
            return Err(self.stop(StopReason::Killed));
        }
        let deadline = limits.deadline.or_else(|| limits.running.as_ref()?.deadline());
        if deadline.is_some_and(|deadline| self.clock.monotonic() >= deadline) {
            return Err(self.stop(StopReason::TimedOut));
        }
        Ok(())
    }

    fn report_memory(&self, lua: &Lua) -> Result<(), Stopped> {
        let mut hook = self.memory_hook.borrow_mut();
        let may_continue = hook.as_mut().is_none_or(|hook| hook(lua.used_memory() + self.reserved_bytes.get()));
        if may_continue { Ok(()) } else { Err(self.stop(StopReason::Host)) }
    }

    /// Installs the hook that checks the clock periodically, also in coroutines.
    pub(super) fn install_hook(self: &Rc<Self>, lua: &Lua) -> mlua::Result<()> {
        self.set_hook(lua, CHECK_INSTRUCTIONS)
    }

    fn set_hook(self: &Rc<Self>, lua: &Lua, instructions: u32) -> mlua::Result<()> {
        let guard = Rc::clone(self);
        lua.set_global_hook(HookTriggers::new().every_nth_instruction(instructions), move |lua, _| {
            if guard.check().and_then(|()| guard.report_memory(lua)).is_ok() {
                return Ok(VmState::Continue);
            }
            // This applies to the running coroutine. Each has its own hook, including those that wait for this one.
            guard.set_hook(lua, 1)?;
            Err(mlua::Error::runtime("the script was stopped"))
        })
    }
}
