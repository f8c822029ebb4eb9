//! Runs Lua scripts (EVAL) and functions (FCALL), on their own or inside MULTI/EXEC. Either is a transaction whose
//! commands arrive one by one: each is planned, executed and finished under the locks of the whole transaction.
//!
//! 1. It runs on the reactor under the locks of KEYS.
//! 2. If it needs a key that is not locked, it is restarted with it locked too, and the same random seed.
//! 3. If it takes too long, or works on whole databases, it is restarted on another thread: under the exclusive lock of a
//!    standalone node, or on an executor's overlay in a cluster (see `server::txn`).
//!
//! Invariant: a discarded attempt has no effect on any key or on its connection.

mod calls;
mod host;
mod program;
mod thread;

pub(super) use thread::{ScriptCall, ScriptThread};

use std::cell::{Cell, OnceCell, RefCell, RefMut};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use annulus_env::Clock;
use annulus_kv::coordinator::{MemoryUse, Reservation, TxnView};
use annulus_kv::wire::{ErrorClass, ErrorKind, ErrorReply};
use annulus_resp::{AuthState, Reply};
use annulus_script::{Interpreter, Options, ScriptLimits, StopReason};

use crate::command::{Catalog, CommandError, CommandFlags, CommandRole, REPLY_FULL, Services, USE_LIBRARIES};
use crate::server::pipeline::command::{ExecContext, ParsedCommand, protocol_of};
use crate::server::pipeline::is_monitored;
use crate::server::scripts::calls::ScriptCalls;
use crate::server::scripts::host::{ScriptHost, ScriptLocks};
use crate::server::scripts::program::{FoundFunction, Program, ScriptInput};
use crate::server::txn::{Abort, MAX_TXN_REPLY_BYTES};
use crate::session::{CommandSource, Session, monitor_line};

/// How long the top-level code of libraries may block the reactor, in addition to the time of the scripts. A call that
/// needs longer moves to its own thread, where it can be killed.
const LOAD_TIME: Duration = Duration::from_millis(20);

/// Lua memory is reserved in steps of this size, so a script that uses less is never refused.
const LUA_STEP_BYTES: usize = 1 << 20;

pub(super) const NO_SCRIPT: CommandError = CommandError::text("NOSCRIPT No matching script. Please use EVAL.");

/// The parameters of one run of a script.
struct ScriptRun {
    limits: ScriptLimits,
    /// The seed of its random numbers.
    seed: u64,
    /// The monotonic time from which its duration counts.
    begun: Duration,
}

/// The per-reactor state for running scripts.
pub(super) struct ScriptRuntime {
    services: Arc<Services>,
    clock: Arc<dyn Clock>,
    /// One for scripts and one for functions.
    vms: [RefCell<Option<ScriptVm>>; 2],
    /// The seed from which the next script's random seed is derived.
    seeds: Cell<u64>,
}

impl ScriptRuntime {
    pub(super) fn new(services: &Arc<Services>, clock: &Arc<dyn Clock>) -> ScriptRuntime {
        let services = Arc::clone(services);
        let clock = Arc::clone(clock);
        ScriptRuntime { services, clock, vms: Default::default(), seeds: Cell::default() }
    }

    /// The interpreter for `part`.
    fn vm(&self, part: &ParsedCommand<'_>) -> RefMut<'_, ScriptVm> {
        let generation = ScriptVm::generation(&self.services, part);
        RefMut::map(self.vms[usize::from(part.is_function())].borrow_mut(), |vm| {
            vm.take_if(|vm| vm.generation != generation || vm.interpreter.needs_replacing());
            vm.get_or_insert_with(|| ScriptVm::new(&self.services, &self.clock, generation))
        })
    }
}

/// A Lua interpreter with its session. Created for the first script, and replaced when it is worn out, the script
/// cache is flushed or, if it runs functions, a library changes.
struct ScriptVm {
    interpreter: Interpreter,
    clock: Arc<dyn Clock>,
    session: Session,
    /// [`ScriptVm::generation`] when this interpreter was created.
    generation: u64,
}

impl ScriptVm {
    fn new(services: &Services, clock: &Arc<dyn Clock>, generation: u64) -> ScriptVm {
        let options = Options { memory_bytes: services.admin.tunables().script_memory_bytes };
        let session = Session::new(services.registry.peer_client(), AuthState::Authenticated, services.levels);
        let interpreter = Interpreter::new(Arc::clone(clock), options);
        let clock = Arc::clone(clock);
        ScriptVm { interpreter, clock, session, generation }
    }

    /// Makes the interpreter reserve the memory that it uses beyond `reserved_bytes`, because the number of script threads has no
    /// limit. If that stops a script, the result gets the size that it has needed.
    fn reserve_memory(&self, services: &Services, reserved_bytes: usize) -> Rc<Cell<Option<usize>>> {
        let mut reservation = Reservation::new(services.coordinator.client_memory(), MemoryUse::Txn);
        // With more, the script's own replies would find no room.
        let max_bytes = services.coordinator.client_memory().limit(MemoryUse::Txn) / 3 * 2;
        let refusal = Rc::new(Cell::new(None));
        let reported = Rc::clone(&refusal);
        self.interpreter.set_memory_hook(Box::new(move |bytes| {
            let bytes = max_bytes.min(bytes / LUA_STEP_BYTES * LUA_STEP_BYTES);
            reservation
                .try_grow(bytes.saturating_sub(reserved_bytes))
                .inspect_err(|_| reported.set(Some(bytes)))
                .is_ok()
        }));
        refusal
    }

    /// Returns a number that changes when the interpreter for `part` has to drop what it has compiled.
    fn generation(services: &Services, part: &ParsedCommand<'_>) -> u64 {
        if part.is_function() { services.libraries.changes() } else { services.scripts.flushes() }
    }
}

/// What the scripts of one transaction share, across all of its attempts.
pub(super) struct ScriptContext<'a> {
    scripting: &'a ScriptRuntime,
    /// Drawn once, so that a retry sees the same random numbers.
    seed: OnceCell<u64>,
    /// The number of scripts that the attempt has run.
    calls: Cell<u64>,
    /// How much longer the scripts may block the reactor.
    time_left: Cell<Duration>,
    /// What is left of [`LOAD_TIME`].
    load_time_left: Cell<Duration>,
    /// The libraries as of the attempt's first function call, so that all its calls run the same version.
    catalog: RefCell<Option<Arc<Catalog>>>,
    /// Whether a script runs on past a key that is not locked, to discover further keys (see `caller`).
    pub(super) speculates: bool,
}

impl<'a> ScriptContext<'a> {
    pub(super) fn new(scripting: &'a ScriptRuntime) -> ScriptContext<'a> {
        let (seed, calls, time_left, load_time_left, catalog) = Default::default();
        ScriptContext { scripting, seed, calls, time_left, load_time_left, catalog, speculates: false }
    }

    /// The services, for work on another thread.
    pub(super) fn services(&self) -> &Arc<Services> {
        &self.scripting.services
    }

    pub(super) fn set_time_left(&self, time: Duration) {
        self.time_left.set(time);
        self.load_time_left.set(LOAD_TIME);
    }

    /// Starts the random numbers over, and refreshes the libraries.
    pub(super) fn begin_attempt(&self) {
        self.calls.set(0);
        self.refresh_libraries();
    }

    /// Makes the next function call use the node's latest libraries.
    pub(super) fn refresh_libraries(&self) {
        self.catalog.take();
    }

    /// If `command` carries libraries, makes the following function calls of the attempt use those.
    #[inline]
    pub(super) fn follow_libraries(&self, command: &ParsedCommand<'_>) {
        if std::ptr::eq(command.resolved.command, &USE_LIBRARIES) {
            self.catalog.replace(Some(Arc::new(Catalog::decode(command.args.from(1)))));
        }
    }

    fn find_function(&self, part: &ParsedCommand<'_>) -> FoundFunction {
        let name = part.is_function().then(|| part.args.get(1))?;
        self.catalog.borrow_mut().get_or_insert_with(|| self.scripting.services.libraries.catalog()).find(name)
    }

    /// Whether the scripts have used up their time on the reactor.
    pub(super) fn is_out_of_time(&self) -> bool {
        self.time_left.get().is_zero()
    }

    /// The seed for the attempt's next script, so that two calls do not draw the same numbers.
    fn next_seed(&self) -> u64 {
        let call = self.calls.replace(self.calls.get() + 1);
        self.seed().wrapping_add(call.wrapping_mul(0x9E37_79B9_7F4A_7C15))
    }

    pub(super) fn seed(&self) -> u64 {
        *self.seed.get_or_init(|| {
            let ScriptRuntime { seeds, clock, .. } = self.scripting;
            let last = if seeds.get() == 0 { clock.monotonic().as_nanos() as u64 | 1 } else { seeds.get() };
            // The multiplier of Knuth's generator, which spreads consecutive seeds far apart.
            seeds.set(last.wrapping_mul(0x5851_F42D_4C95_7F2D).rotate_left(32));
            seeds.get()
        })
    }
}

impl ParsedCommand<'_> {
    /// Whether the command runs a script or a function.
    pub(super) fn is_script(&self) -> bool {
        self.resolved.command.flags.has(CommandFlags::RUNS_SCRIPT)
    }

    /// Whether the command is FCALL or `FCALL_RO`.
    pub(super) fn is_function(&self) -> bool {
        self.resolved.command.role == CommandRole::FunctionCall
    }
}

impl ExecContext<'_> {
    /// Sends `commands` to the MONITOR clients, each script followed by the commands that it has called.
    #[cold]
    pub(super) fn feed_monitors(&mut self, commands: &[ParsedCommand<'_>]) {
        let trace = self.session.script_trace.take().unwrap_or_default();
        let now_ms = self.batch.now_ms();
        let caller = CommandSource::Client(&self.session.client.address);
        let mut scripts = trace.scripts(now_ms);
        for part in commands.iter().filter(|part| is_monitored(part.resolved.command)) {
            let mut lines = monitor_line(part.args, self.session.database, (caller, now_ms));
            if part.is_script() {
                lines.extend(scripts.next().unwrap_or_default());
            }
            self.services.monitors.broadcast(&lines, (&self.services.admin.tunables().message_limit, now_ms));
        }
    }

    /// Runs a script under `locked`.
    pub(super) fn run_script(
        &mut self,
        locked: &mut dyn TxnView,
        part: &ParsedCommand<'_>,
        context: &ScriptContext<'_>,
    ) -> Result<(), Abort> {
        let scripting = context.scripting;
        let seed = context.next_seed();
        let mut vm = scripting.vm(part);
        let function = context.find_function(part);
        if let Some((library, _)) = &function
            && vm.interpreter.preload(&library.source, &context.load_time_left).is_err()
        {
            context.time_left.set(Duration::ZERO);
            return Err(Abort::NeedsExclusive);
        }
        let begun = scripting.clock.monotonic();
        let limits = ScriptLimits { deadline: Some(begun + context.time_left.get()), running: None };
        let locks = ScriptLocks::locked(locked, context.speculates);
        let evaluated = self.evaluate(&mut vm, locks, part, function, ScriptRun { limits, seed, begun });
        drop(vm);
        // Excludes the wait for locks or for the disk.
        let spent = match &evaluated {
            Ok(elapsed) => *elapsed,
            Err(_) => scripting.clock.monotonic().saturating_sub(begun),
        };
        context.time_left.set(context.time_left.get().saturating_sub(spent));
        // What it retains is in no budget, so it must not stay until the next script.
        scripting.vms[usize::from(part.is_function())].borrow_mut().take_if(|vm| vm.interpreter.needs_replacing());
        evaluated.map(drop).inspect(|()| self.reserve_script_reply())
    }

    /// Aborts the attempt if there is no memory for the reply that a script has just written.
    #[inline]
    fn reserve_script_reply(&mut self) {
        if let Err(error) = self.reserve_txn_memory() {
            self.session.record_error(&error.0, true);
        }
    }

    /// Runs a script under the locks in `locks` and writes its reply. Returns the time elapsed since `run.begun`.
    fn evaluate(
        &mut self,
        vm: &mut ScriptVm,
        locks: ScriptLocks<'_>,
        part: &ParsedCommand<'_>,
        function: FoundFunction,
        run: ScriptRun,
    ) -> Result<Duration, Abort> {
        if self.output.len() > MAX_TXN_REPLY_BYTES {
            self.session.record_error(&REPLY_FULL.0, true);
            return Ok(Duration::ZERO);
        }
        let ScriptVm { interpreter, clock, session, .. } = vm;
        if let Some(trace) = &mut self.session.script_trace {
            trace.begin_script();
        }
        let (program, keys) = match Program::prepare(self.services, interpreter, part, function) {
            Ok(prepared) => prepared,
            Err(error) => {
                self.refuse_script(part, &error);
                return Ok(Duration::ZERO);
            }
        };
        (session.database, session.levels) = (self.session.database, self.session.levels);
        session.remote_subscribers.clone_from(&self.session.remote_subscribers);
        let before = self.output.len();
        let protocol = protocol_of(self.session);
        let is_read_only = program.is_read_only() || part.resolved.command.flags.has(CommandFlags::READONLY);
        let user = self.session.client.restricted_user();
        let mut caller = ScriptHost {
            session,
            services: self.services,
            batch: self.batch,
            locks,
            running: run.limits.running.clone().map(|script| (script, &**clock)),
            is_read_only,
            user: user.as_deref(),
            denials: &mut self.session.script_denials,
            trace: self.session.script_trace.as_deref_mut(),
            keys: self.session.script_keys.as_deref_mut(),
            missing: Vec::new(),
            calls: ScriptCalls::default(),
        };
        let input = ScriptInput::new(part.args, keys, run.seed);
        let result = program.run(interpreter, input, run.limits, &mut caller, &mut Reply::new(self.output, protocol));
        let ScriptHost { missing, calls, locks, .. } = caller;
        self.session.flushes.merge(std::mem::take(&mut session.flushes));
        self.session.guessed_channels.append(&mut session.guessed_channels);
        let error = session.txn_error.take().or_else(|| self.classify_script_reply(before, interpreter));
        let ended = match result {
            Err(StopReason::Killed) => Err(Abort::Killed),
            _ if !missing.is_empty() || locks.is_speculative() => Err(Abort::MissingKeys(missing)),
            _ if error.is_some() => Ok(()),
            Err(StopReason::TimedOut | StopReason::Host) => Err(Abort::NeedsExclusive),
            Ok(()) => Ok(()),
        };
        if part.is_function() && (ended.is_err() || error.is_some() || locks.has_missing_chunks()) {
            program.discard_state(interpreter);
        }
        ended?;
        self.session.txn_error = self.session.txn_error.take().or(error);
        let elapsed = clock.monotonic().saturating_sub(run.begun);
        self.count_script_calls(calls, elapsed, before);
        session.write_levels.drain(..).for_each(|level| self.session.record_write(level));
        self.session.writes.take_from(&mut session.writes, self.batch.now());
        self.end(before, Some(part.resolved));
        Ok(elapsed)
    }

    /// Replies with `error` to a command whose script cannot start.
    fn refuse_script(&mut self, part: &ParsedCommand<'_>, error: &CommandError) {
        let before = self.output.len();
        self.session.record_error(&error.0, true);
        self.reply().error(error.as_bytes());
        self.end(before, Some(part.resolved));
    }

    /// Records the class of a script's reply at offset `start`, if it is an error. Returns the error if it aborts the attempt,
    /// because the script has exceeded `script-memory-max`.
    #[inline]
    fn classify_script_reply(&mut self, start: usize, interpreter: &Interpreter) -> Option<Box<ErrorReply>> {
        let reply = self.output.get(start..).filter(|reply| reply.first() == Some(&b'-'))?;
        self.session.last_error = Some(ErrorClass::OTHER);
        let class = ErrorClass::no_effect(ErrorKind::Limit);
        interpreter.has_run_out_of_memory().then(|| Box::new(ErrorReply::from_encoded(class, reply)))
    }

    /// The script's reply starts at offset `start`.
    fn count_script_calls(&self, calls: ScriptCalls, elapsed: Duration, start: usize) {
        // The client's node does not learn what a forwarded script has called.
        if self.is_counted || self.batch.is_forwarded() {
            calls.count(&self.services.stats, elapsed, self.output.get(start..).unwrap_or_default());
        }
    }
}
