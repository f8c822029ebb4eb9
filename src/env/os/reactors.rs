//! Current-thread runtimes, one per thread, each with the tasks that stay on it.
//!
//! Invariant: a reactor ends with its one future; what that future left running on it is dropped.
//! Source: multi-thread tokio costs 25-50 % more processor time per command without pipelining, measured.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI32, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use parking_lot::Mutex;
use rustix::thread::gettid;
use tokio::runtime::Builder;
use tokio::task::LocalSet;

use crate::env::os::naps::{napper, with_naps};
use crate::env::os::pool::spawn;
use crate::env::os::processor::{cores, of_process, of_thread};
use crate::env::{Effort, MakeReactor, Reactors};

/// In the place of a thread's number before it has told it.
const STARTED: i32 = -1;

/// Runtimes of the machine, on threads named `name-0`, `name-1` and so on.
pub struct OsReactors {
    name: &'static str,
    nap: Duration,
    states: Arc<[State]>,
    threads: Mutex<Vec<JoinHandle<()>>>,
}

/// What is known of one reactor; in cache lines of its own, for it writes there with each batch.
#[derive(Default)]
#[repr(align(128))]
struct State {
    /// The number of its thread; zero if it was not started.
    thread: AtomicI32,
    expects_more: AtomicBool,
}

impl OsReactors {
    /// `count` reactors, none of them started, whose naps are of this length.
    #[must_use]
    pub fn new(name: &'static str, count: usize, nap: Duration) -> Self {
        let states = (0..count).map(|_| State::default()).collect();
        OsReactors { name, nap, states, threads: Mutex::new(Vec::new()) }
    }
}

impl Reactors for OsReactors {
    fn count(&self) -> usize {
        self.states.len()
    }

    fn run(&self, index: usize, make: MakeReactor) {
        let before = self.states[index].thread.swap(STARTED, Ordering::Relaxed);
        assert!(before == 0, "reactor {index} runs already");
        let (states, nap) = (Arc::clone(&self.states), self.nap);
        let thread = spawn(format!("{}-{index}", self.name), move || {
            let state = &states[index];
            state.thread.store(gettid().as_raw_nonzero().get(), Ordering::Relaxed);
            let runtime = Builder::new_current_thread().enable_all().build().expect("the machine makes a runtime");
            let local = LocalSet::new();
            let tasks = local.run_until(async move { make().await });
            match napper(nap) {
                Some(nap) => runtime.block_on(with_naps(tasks, &state.expects_more, nap)),
                None => runtime.block_on(tasks),
            }
        });
        self.threads.lock().push(thread);
    }

    fn expect_more(&self, index: usize) {
        self.states[index].expects_more.store(true, Ordering::Relaxed);
    }

    fn join(&self) {
        let threads = std::mem::take(&mut *self.threads.lock());
        for thread in threads {
            let name = thread.thread().name().unwrap_or_default().to_owned();
            assert!(thread.join().is_ok(), "{name} panicked");
        }
    }

    fn effort(&self) -> Option<Effort> {
        let threads = self.states.iter().map(|state| state.thread.load(Ordering::Relaxed)).filter(|thread| *thread > 0);
        Some(Effort { process: of_process(), reactors: threads.map(of_thread).collect(), cores: cores() })
    }
}

#[cfg(test)]
mod tests {
    use super::OsReactors;
    use crate::env::Reactors;
    use std::rc::Rc;
    use std::sync::{Arc, mpsc};
    use std::time::Duration;

    #[test]
    fn every_reactor_runs_its_local_tasks_on_its_own_thread() {
        let reactors = OsReactors::new("test", 2, Duration::from_micros(50));
        let (send, receive) = mpsc::channel();
        for index in 0..reactors.count() {
            let send = send.clone();
            let make = move || -> crate::env::LocalFuture {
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
    fn a_reactor_that_expects_more_takes_its_nap() {
        const NAP: Duration = Duration::from_millis(200);
        let (reactors, (send, receive)) = (Arc::new(OsReactors::new("test", 1, NAP)), mpsc::channel());
        let own = Arc::clone(&reactors);
        let make = move || -> crate::env::LocalFuture {
            Box::pin(async move {
                let begun = tokio::time::Instant::now();
                own.expect_more(0);
                for _ in 0..10 {
                    tokio::time::sleep(NAP / 100).await;
                }
                send.send(begun.elapsed()).unwrap();
            })
        };
        reactors.run(0, Box::new(make));
        assert!(receive.recv().unwrap() >= NAP);
        reactors.join();
    }

    #[test]
    #[should_panic(expected = "reactor 0 runs already")]
    fn a_reactor_starts_once() {
        let reactors = OsReactors::new("test", 1, Duration::ZERO);
        reactors.run(0, Box::new(|| Box::pin(async {})));
        reactors.run(0, Box::new(|| Box::pin(async {})));
    }
}
