//! The real reactors: one single-threaded tokio runtime per thread, each with its own local tasks.
//!
//! Invariant: a reactor ends with its main future, and any tasks still running on it are dropped.
//!
//! Measured: without pipelining, multi-threaded tokio uses 25-50 % more CPU time per command.

use std::future::{pending, poll_fn};
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::runtime::Builder;
use tokio::task::LocalSet;

use crate::os::platform::native::{cores, process_cpu_time, thread_cpu_time, thread_id};
use crate::os::pool::spawn;
use crate::urgent::URGENT_TASKS;
use crate::{Effort, MakeReactor, Reactors};

/// Placeholder for a thread id until the thread has stored it.
const STARTED: u32 = u32::MAX;

/// Reactors on threads named `name-0`, `name-1` and so on.
pub struct OsReactors {
    name: &'static str,
    /// The thread id of each reactor; zero until it is started.
    thread_ids: Arc<[AtomicU32]>,
    threads: Mutex<Vec<JoinHandle<()>>>,
}

impl OsReactors {
    /// Creates `count` reactors without starting them. Zero means one per core, less one core for commits, flushes and
    /// compaction, but at least one.
    #[must_use]
    pub fn with_threads(count: usize) -> Self {
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        OsReactors::named("reactor", if count == 0 { cores.saturating_sub(1).max(1) } else { count })
    }

    /// Creates `count` reactors without starting them; `_nap` is ignored.
    #[deprecated(note = "use `OsReactors::with_threads`")]
    #[must_use]
    pub fn new(name: &'static str, count: usize, _nap: Duration) -> Self {
        OsReactors::named(name, count)
    }

    fn named(name: &'static str, count: usize) -> Self {
        let thread_ids = (0..count).map(|_| AtomicU32::new(0)).collect();
        OsReactors { name, thread_ids, threads: Mutex::new(Vec::new()) }
    }
}

impl Reactors for OsReactors {
    fn count(&self) -> usize {
        self.thread_ids.len()
    }

    fn run(&self, index: usize, make: MakeReactor) {
        let before = self.thread_ids[index].swap(STARTED, Ordering::Relaxed);
        assert!(before == 0, "reactor {index} is already running");
        let thread_ids = Arc::clone(&self.thread_ids);
        let thread = spawn(format!("{}-{index}", self.name), move || {
            thread_ids[index].store(thread_id(), Ordering::Relaxed);
            let runtime =
                Builder::new_current_thread().enable_all().build().expect("failed to create the async runtime");
            let local = LocalSet::new();
            let urgent = Rc::new(LocalSet::new());
            URGENT_TASKS.set(Rc::downgrade(&urgent));
            // The outer set polls this future before each few dozen of its own tasks.
            runtime.block_on(local.run_until(async {
                let mut urgent = pin!(urgent.run_until(pending::<()>()));
                let mut main = make();
                poll_fn(|context| {
                    let _never_ready = urgent.as_mut().poll(context);
                    main.as_mut().poll(context)
                })
                .await;
            }));
        });
        self.threads.lock().push(thread);
    }

    fn join(&self) {
        let threads = std::mem::take(&mut *self.threads.lock());
        for thread in threads {
            let name = thread.thread().name().unwrap_or_default().to_owned();
            assert!(thread.join().is_ok(), "{name} panicked");
        }
    }

    fn effort(&self) -> Option<Effort> {
        let threads =
            self.thread_ids.iter().map(|id| id.load(Ordering::Relaxed)).filter(|id| ![0, STARTED].contains(id));
        Some(Effort { process: process_cpu_time(), reactors: threads.map(thread_cpu_time).collect(), cores: cores() })
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::rc::Rc;
    use std::sync::mpsc;

    use super::OsReactors;
    use crate::Reactors;

    #[test]
    fn urgent_task_does_not_wait_for_all_that_are_ready() {
        let reactors = OsReactors::named("test", 1);
        let (send, receive) = mpsc::channel();
        let make = move || -> crate::LocalFuture {
            Box::pin(async move {
                let done = Rc::new(Cell::new(0));
                let start = |done: Rc<Cell<usize>>| tokio::task::spawn_local(async move { done.set(done.get() + 1) });
                let tasks = Vec::from_iter((0..5000).map(|_| start(Rc::clone(&done))));
                crate::spawn_urgent(async move { send.send(done.get()).unwrap() });
                for task in tasks {
                    task.await.unwrap();
                }
            })
        };
        reactors.run(0, Box::new(make));
        reactors.join();
        assert!(receive.recv().unwrap() < 200);
    }

    #[test]
    fn every_reactor_runs_its_local_tasks_on_its_own_thread() {
        let reactors = OsReactors::named("test", 2);
        let (send, receive) = mpsc::channel();
        for index in 0..reactors.count() {
            let send = send.clone();
            let make = move || -> crate::LocalFuture {
                Box::pin(async move {
                    let local = Rc::new(index);
                    let answer = tokio::task::spawn_local(async move { *local }).await.unwrap();
                    send.send((answer, std::thread::current().name().map(str::to_owned))).unwrap();
                })
            };
            reactors.run(index, Box::new(make));
        }
        reactors.join();
        drop(send);
        let mut seen: Vec<_> = receive.iter().collect();
        seen.sort();
        assert_eq!(seen, [(0, Some("test-0".to_owned())), (1, Some("test-1".to_owned()))]);
    }

    #[test]
    #[should_panic(expected = "reactor 0 is already running")]
    fn a_reactor_starts_once() {
        let reactors = OsReactors::named("test", 1);
        reactors.run(0, Box::new(|| Box::pin(async {})));
        reactors.run(0, Box::new(|| Box::pin(async {})));
    }
}
