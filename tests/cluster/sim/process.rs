//! A simulated process: all tasks of a host, on their own runtime with their own time.
//!
//! It runs only when the world steps it. In between it is frozen, whatever arrives or becomes due.

use std::time::Duration;

use annulus_env::LocalFuture;
use tokio::runtime::{Builder, Runtime};
use tokio::task::{JoinHandle, LocalSet};
use tokio::time::{advance, sleep};

use crate::sim::panics;

/// Dropping it kills the process: the runtime is dropped before its tasks.
pub(crate) struct Process {
    runtime: Runtime,
    tasks: LocalSet,
    main_task: JoinHandle<()>,
}

impl Process {
    pub(crate) fn start(main_task: LocalFuture) -> Process {
        let runtime = Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();
        // Timers have millisecond resolution; this aligns the runtime's time to it.
        runtime.block_on(async { sleep(Duration::from_millis(1)).await });
        let tasks = LocalSet::new();
        let main_task = tasks.spawn_local(main_task);
        Process { runtime, tasks, main_task }
    }

    /// Runs the process for `time`. Before that, its time advances by `skipped`, so that timers due meanwhile fire late.
    ///
    /// # Errors
    /// Returns the message of the first panic in any of its tasks.
    pub(crate) fn run(&mut self, skipped: Duration, time: Duration) -> Result<(), String> {
        panics::watch(|| {
            if !skipped.is_zero() {
                self.runtime.block_on(advance(skipped));
            }
            self.runtime.block_on(self.tasks.run_until(async { sleep(time).await }));
        })
    }

    /// Adds a task.
    pub(crate) fn spawn<F: Future + 'static>(&self, task: F) -> JoinHandle<F::Output> {
        self.tasks.spawn_local(task)
    }

    /// Whether its main task has returned.
    pub(crate) fn has_ended(&self) -> bool {
        self.main_task.is_finished()
    }
}
