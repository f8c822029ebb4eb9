//! Runs a transaction's scripts on a thread of their own, without a time limit. They share that thread's interpreter.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use annulus_env::Clock;
use annulus_kv::coordinator::{NoMemory, TxnTurn};
use annulus_script::{RunningScript, ScriptLimits};
use parking_lot::Mutex;
use tokio::time::timeout;

use crate::command::Services;
use crate::server::pipeline::command::{ExecContext, ParsedCommand};
use crate::server::scripts::host::ScriptLocks;
use crate::server::scripts::program::{FoundFunction, called_function};
use crate::server::scripts::{ScriptContext, ScriptRun, ScriptRuntime};
use crate::server::txn::Abort;

/// How soon the end of an overdue script is noticed, if its thread goes on with other commands.
const OVERDUE_POLL: Duration = Duration::from_millis(20);

/// What a script's transaction decides about one call of it.
pub(in crate::server) struct ScriptCall {
    seed: u64,
    function: FoundFunction,
}

impl ScriptContext<'_> {
    /// Prepares the attempt's next call, for another thread.
    pub(in crate::server) fn next_call(&self, command: &ParsedCommand<'_>) -> ScriptCall {
        ScriptCall { seed: self.next_seed(), function: self.find_function(command) }
    }

    pub(in crate::server) fn new_thread(&self) -> Arc<ScriptThread> {
        let ScriptRuntime { services, clock, .. } = self.scripting;
        Arc::new(ScriptThread { services: Arc::clone(services), clock: Arc::clone(clock), state: Mutex::default() })
    }
}

/// What such a thread shares with the task that waits for it.
pub(in crate::server) struct ScriptThread {
    services: Arc<Services>,
    clock: Arc<dyn Clock>,
    state: Mutex<ThreadState>,
}

#[derive(Default)]
struct ThreadState {
    running: Option<Arc<RunningScript>>,
    /// Whether the task is gone.
    is_abandoned: bool,
}

impl ScriptThread {
    /// Creates the interpreters' owner. Call it on the thread.
    pub(in crate::server) fn runtime(&self) -> ScriptRuntime {
        ScriptRuntime::new(&self.services, &self.clock)
    }

    /// Makes `command` the running script, unless there is one. `SCRIPT KILL` then finds it, even before the thread has started.
    pub(in crate::server) fn begin(&self, command: &ParsedCommand<'_>, call: &ScriptCall) -> Arc<RunningScript> {
        let mut state = self.state.lock();
        let begin =
            || self.services.scripts.begin_exclusive(self.clock.monotonic(), called_function(&call.function, command));
        let script = Arc::clone(state.running.get_or_insert_with(begin));
        if state.is_abandoned {
            script.kill();
        }
        script
    }

    fn end(&self) {
        if let Some(script) = self.state.lock().running.take() {
            self.services.scripts.end_exclusive(&script);
        }
    }

    /// Runs a script: on `turn` if there is one, else under the exclusive lock that the batch owns.
    pub(in crate::server) fn run(
        &self,
        runtime: &ScriptRuntime,
        exec: &mut ExecContext<'_>,
        turn: Option<&mut TxnTurn>,
        command: &ParsedCommand<'_>,
        call: &ScriptCall,
    ) -> Result<(), Abort> {
        let limits = ScriptLimits { deadline: None, running: Some(self.begin(command, call)) };
        let locks = turn.map_or(ScriptLocks::Exclusive, |turn| ScriptLocks::locked(turn, true));
        let begun = self.clock.monotonic();
        let mut vm = runtime.vm(command);
        let refusal = vm.reserve_memory(&self.services, exec.batch.reserved_script_bytes());
        let run = ScriptRun { limits, seed: call.seed, begun };
        let result = exec.evaluate(&mut vm, locks, command, call.function.clone(), run);
        self.end();
        match refusal.get() {
            Some(bytes) => {
                exec.batch.set_missing_script_bytes(bytes);
                Err(Abort::Refused(NoMemory.into()))
            }
            None => result.map(drop).inspect(|()| exec.reserve_script_reply()),
        }
    }

    /// Awaits `thread`. Commands that wait for one of its scripts get `BUSY` once that has exceeded `busy-reply-threshold`.
    pub(in crate::server) async fn supervise<T>(&self, thread: impl Future<Output = T>) -> T {
        let _kill = KillOnDrop(self);
        let threshold = Duration::from_millis(self.services.admin.tunables().busy_reply_ms.load(Ordering::Relaxed));
        let mut thread = Box::pin(thread);
        if threshold.is_zero() {
            return thread.await;
        }
        let mut overdue = None;
        loop {
            let running = self.state.lock().running.clone();
            let elapsed = running.as_ref().map(|script| script.busy_time(self.clock.monotonic()));
            let left = threshold.saturating_sub(elapsed.unwrap_or_default());
            if let Some(script) = running
                && left.is_zero()
            {
                overdue.get_or_insert_with(|| self.services.coordinator.mark_script_overdue(script.kind()));
            } else {
                overdue = None;
            }
            if let Ok(result) = timeout(if left.is_zero() { OVERDUE_POLL } else { left }, &mut thread).await {
                return result;
            }
        }
    }
}

impl Drop for ScriptThread {
    fn drop(&mut self) {
        // The thread may not have started.
        self.end();
    }
}

/// Stops the scripts of a caller that is cancelled. They could never commit, but would keep their keys locked and their executor waiting.
struct KillOnDrop<'a>(&'a ScriptThread);

impl Drop for KillOnDrop<'_> {
    fn drop(&mut self) {
        let mut state = self.0.state.lock();
        state.is_abandoned = true;
        state.running.iter().for_each(|script| script.kill());
    }
}
