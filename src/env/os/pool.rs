//! The real thread pool: a few threads that share a bounded job queue, and one thread per background task. The thread of
//! a long job waits briefly for another of its kind, because anti-entropy starts hundreds a second.
//!
//! Invariant: no wake-up is lost. A wake sets a flag and then unparks; the task's thread clears the flag before it
//! decides to wait, and runs another step if it was set.
//!
//! A release build uses `panic = "abort"`, so nothing continues with half-updated state. Where panics unwind, as in
//! tests, a panicking job does not kill its thread, and a panicking task makes its `join` panic.

#![expect(clippy::disallowed_types, reason = "deadlines of this machine's threads")]

use std::collections::VecDeque;
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, mpsc};
use std::thread::{Builder, JoinHandle, Thread, ThreadId};
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};

use crate::os::platform::native;
use crate::{Pool, PoolFull, Priority, Step, Wake, once};

/// How long the thread of a long job waits for the next one.
const LINGER: Duration = Duration::from_millis(200);

type Job = Box<dyn FnOnce() + Send>;
type StepFn = Box<dyn FnMut() -> Step + Send>;
type IsAwaited = Arc<dyn Fn() -> bool + Send + Sync>;

/// A pool of operating system threads.
pub struct OsPool {
    queue: Arc<Queue>,
    tasks: Mutex<Vec<Arc<TaskThread>>>,
    idle: Arc<IdleThreads>,
}

impl OsPool {
    /// Starts `threads` threads that take jobs from a queue of the given capacity.
    ///
    /// # Panics
    /// If `threads` is zero, or a thread cannot be started.
    #[must_use]
    pub fn new(threads: usize, capacity: usize) -> Self {
        assert!(threads > 0, "a pool needs at least one thread");
        let queue = Arc::new(Queue::new(capacity));
        for index in 0..threads {
            let queue = Arc::clone(&queue);
            spawn(format!("pool-{index}"), move || queue.serve());
        }
        OsPool { queue, tasks: Mutex::new(Vec::new()), idle: Arc::default() }
    }
}

/// Starts a thread, or panics: a node cannot run without it.
pub(crate) fn spawn(name: String, run: impl FnOnce() + Send + 'static) -> JoinHandle<()> {
    Builder::new().name(name).spawn(run).expect(STARTS)
}

const STARTS: &str = "failed to spawn a thread";

impl OsPool {
    fn spawn_task(
        &self,
        name: &'static str,
        priority: Priority,
        step: Box<dyn FnMut() -> Step + Send>,
    ) -> io::Result<Arc<dyn Wake>> {
        let (woken, is_done) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicBool::new(false)));
        let thread = {
            let (woken, is_done) = (Arc::clone(&woken), Arc::clone(&is_done));
            Builder::new().name(name.to_owned()).spawn(move || {
                apply_priority(priority);
                priority.for_io(|| run_steps(&woken, step));
                is_done.store(true, Ordering::Release);
            })?
        };
        let (handle, end) = (thread.thread().clone(), Mutex::new(Some(thread)));
        let task = Arc::new(TaskThread { name, woken, is_done, thread: handle, join_handle: end });
        let mut all = self.tasks.lock();
        // Drop the handles of finished threads, which would otherwise keep their stacks.
        all.retain(|task| !task.is_done.load(Ordering::Acquire));
        all.push(Arc::clone(&task));
        Ok(task)
    }
}

impl Pool for OsPool {
    fn run(&self, job: Job) -> Result<(), PoolFull> {
        self.queue.push(job)
    }

    fn drive(&self, name: &'static str, priority: Priority, step: Box<dyn FnMut() -> Step + Send>) -> Arc<dyn Wake> {
        self.spawn_task(name, priority, step).expect(STARTS)
    }

    fn drive_boosted(
        &self,
        name: &'static str,
        is_awaited: Box<dyn Fn() -> bool + Send + Sync>,
        step: Box<dyn FnMut() -> Step + Send>,
    ) -> Arc<dyn Wake> {
        self.drive(name, Priority::Low, boosted(name, is_awaited.into(), step))
    }

    fn run_apart(&self, name: &'static str, priority: Priority, job: Job) -> Result<(), PoolFull> {
        let Err(job) = self.idle.offer((name, priority), job) else { return Ok(()) };
        let idle = Arc::clone(&self.idle);
        let jobs = move || {
            job();
            while let Some(job) = idle.wait_for_job((name, priority)) {
                job();
            }
        };
        self.spawn_task(name, priority, once(Box::new(jobs))).map(drop).map_err(|_| PoolFull)
    }

    fn join(&self) {
        self.idle.close();
        // New tasks may start while others end, so loop until none is left.
        loop {
            let Some(task) = self.tasks.lock().pop() else { break };
            task.join();
        }
        self.queue.wait_until_empty();
    }
}

impl Drop for OsPool {
    /// Lets the threads exit once the queue is empty. It does not wait, because the last owner may be one of them.
    fn drop(&mut self) {
        self.queue.close();
    }
}

/// Jobs that wait for a thread.
struct Queue {
    capacity: usize,
    state: Mutex<QueueState>,
    filled: Condvar,
    emptied: Condvar,
}

struct QueueState {
    jobs: VecDeque<Job>,
    running: usize,
    closed: bool,
}

impl Queue {
    fn new(capacity: usize) -> Self {
        let state = Mutex::new(QueueState { jobs: VecDeque::with_capacity(capacity), running: 0, closed: false });
        Queue { capacity, state, filled: Condvar::new(), emptied: Condvar::new() }
    }

    fn push(&self, job: Job) -> Result<(), PoolFull> {
        let mut state = self.state.lock();
        if state.jobs.len() >= self.capacity {
            return Err(PoolFull);
        }
        state.jobs.push_back(job);
        drop(state);
        self.filled.notify_one();
        Ok(())
    }

    /// Runs jobs until the queue is closed and empty.
    fn serve(&self) {
        let mut state = self.state.lock();
        loop {
            let Some(job) = state.jobs.pop_front() else {
                if state.closed {
                    return;
                }
                self.filled.wait(&mut state);
                continue;
            };
            state.running += 1;
            drop(state);
            // If panics unwind, the panic hook has reported it, and the job's caller sees its channel closed.
            let _ = catch_unwind(AssertUnwindSafe(job));
            state = self.state.lock();
            state.running -= 1;
            if state.running == 0 && state.jobs.is_empty() {
                self.emptied.notify_all();
            }
        }
    }

    fn wait_until_empty(&self) {
        let mut state = self.state.lock();
        while state.running > 0 || !state.jobs.is_empty() {
            self.emptied.wait(&mut state);
        }
    }

    fn close(&self) {
        self.state.lock().closed = true;
        self.filled.notify_all();
    }
}

/// The name and priority of a thread.
type ThreadKind = (&'static str, Priority);

/// The threads that have finished a long job and wait for another.
#[derive(Default)]
struct IdleThreads(Mutex<IdleState>);

#[derive(Default)]
struct IdleState {
    waiting: Vec<(ThreadKind, ThreadId, mpsc::Sender<Job>)>,
    is_closed: bool,
}

impl IdleThreads {
    /// Gives `job` to a waiting thread of this kind, or returns it.
    fn offer(&self, kind: ThreadKind, job: Job) -> Result<(), Job> {
        let mut state = self.0.lock();
        let Some(index) = state.waiting.iter().rposition(|(waits_for, ..)| *waits_for == kind) else { return Err(job) };
        state.waiting.remove(index).2.send(job).map_err(|unsent| unsent.0)
    }

    fn wait_for_job(&self, kind: ThreadKind) -> Option<Job> {
        let ((sender, receiver), me) = (mpsc::channel(), std::thread::current().id());
        Some(self.0.lock()).filter(|state| !state.is_closed)?.waiting.push((kind, me, sender));
        receiver.recv_timeout(LINGER).ok().or_else(|| {
            self.0.lock().waiting.retain(|(_, thread, _)| *thread != me);
            // A job may have been sent between the timeout and the lock.
            receiver.try_recv().ok()
        })
    }

    fn close(&self) {
        *self.0.lock() = IdleState { waiting: Vec::new(), is_closed: true };
    }
}

/// The thread of one background task.
struct TaskThread {
    name: &'static str,
    woken: Arc<AtomicBool>,
    /// Whether it has returned [`Step::Done`].
    is_done: Arc<AtomicBool>,
    thread: Thread,
    join_handle: Mutex<Option<JoinHandle<()>>>,
}

impl Wake for TaskThread {
    fn wake(&self) {
        if !self.woken.swap(true, Ordering::AcqRel) {
            self.thread.unpark();
        }
    }

    fn join(&self) {
        // Hold the lock while waiting, so that a second caller waits too.
        let mut end = self.join_handle.lock();
        if let Some(thread) = end.take() {
            assert!(thread.join().is_ok(), "the driven thread {} panicked", self.name);
        }
    }

    fn is_other_thread(&self) -> bool {
        self.thread.id() != std::thread::current().id()
    }
}

/// Returns a step that has a second thread run `step` while `is_awaited`. A thread needs privileges to raise its priority
/// again, and the second one keeps that of the caller. It ends when the result is dropped.
fn boosted(name: &'static str, is_awaited: IsAwaited, step: StepFn) -> StepFn {
    let (lend, lent) = mpsc::channel::<(IsAwaited, StepFn)>();
    let (give_back, given_back) = mpsc::channel();
    spawn(name.to_owned(), move || {
        for (is_awaited, mut step) in lent {
            let mut next = step();
            while next == Step::Again && is_awaited() {
                next = step();
            }
            // The task must be the last owner of what it refers to, so that all is released once it has been joined.
            drop(is_awaited);
            drop(give_back.send((next, step)));
        }
    });
    let mut own = Some(step);
    Box::new(move || {
        let mut step = own.take().expect("the step has been given back");
        let next;
        if is_awaited() {
            drop(lend.send((Arc::clone(&is_awaited), step)));
            (next, step) = given_back.recv().expect("the step has not panicked");
        } else {
            next = step();
        }
        own = Some(step);
        next
    })
}

fn apply_priority(priority: Priority) {
    if priority == Priority::Low {
        native::lower_thread_priority();
    }
}

fn run_steps(woken: &AtomicBool, mut step: Box<dyn FnMut() -> Step + Send>) {
    loop {
        match step() {
            Step::Again => {}
            Step::After(pause) => wait(woken, Some(pause)),
            Step::Idle => wait(woken, None),
            Step::Done => return,
        }
    }
}

/// Waits until woken or until `limit` has passed. Spurious unparks are harmless, because only the flag and the deadline
/// end the wait.
fn wait(woken: &AtomicBool, limit: Option<Duration>) {
    // A deadline that overflows means no deadline.
    let deadline = limit.and_then(|limit| Instant::now().checked_add(limit));
    while !woken.swap(false, Ordering::AcqRel) {
        let Some(deadline) = deadline else {
            std::thread::park();
            continue;
        };
        let left = deadline.saturating_duration_since(Instant::now());
        if left.is_zero() {
            return;
        }
        std::thread::park_timeout(left);
    }
}

/// Calls `job` after each `period`, on a thread that ends only with the process.
///
/// # Errors
/// The thread could not be started.
pub fn repeat_in_background(name: &str, period: Duration, job: fn()) -> io::Result<()> {
    let repeat = move || {
        loop {
            std::thread::park_timeout(period);
            job();
        }
    };
    Builder::new().name(name.to_owned()).spawn(repeat).map(drop)
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};
    use std::sync::{Arc, mpsc};
    use std::time::Duration;

    use parking_lot::{Condvar, Mutex};

    use super::OsPool;
    use crate::{Pool, PoolFull, Priority, Step};

    #[test]
    fn long_jobs_reuse_an_idle_thread_but_never_wait_for_a_busy_one() {
        let (pool, (sender, threads)) = (OsPool::new(1, 1), mpsc::channel());
        let (release, gate) = mpsc::channel::<()>();
        pool.run_apart("job", Priority::Low, Box::new(move || _ = gate.recv())).unwrap();
        let run = |name| {
            let sender = sender.clone();
            pool.run_apart(name, Priority::Low, Box::new(move || sender.send(std::thread::current()).unwrap()))
                .unwrap();
            threads.recv().unwrap()
        };
        let used: std::collections::HashSet<_> = (0..200).map(|_| run("job").id()).collect();
        assert!(used.len() < 100, "{} threads", used.len());
        assert_eq!(run("other").name(), Some("other"));
        drop(release);
        pool.join();
    }

    #[test]
    fn a_full_queue_refuses_and_join_waits_for_the_rest() {
        let pool = OsPool::new(1, 2);
        let (release, gate) = mpsc::channel::<()>();
        let (started, begun) = mpsc::channel();
        let first = move || {
            started.send(()).unwrap();
            gate.recv().unwrap();
        };
        pool.run(Box::new(first)).unwrap();
        begun.recv().unwrap();
        let done = Arc::new(AtomicUsize::new(0));
        let count = || {
            let done = Arc::clone(&done);
            Box::new(move || done.store(done.load(Ordering::Relaxed) + 1, Ordering::Relaxed))
        };
        assert_eq!([pool.run(count()), pool.run(count()), pool.run(count())], [Ok(()), Ok(()), Err(PoolFull)]);
        release.send(()).unwrap();
        pool.join();
        assert_eq!(done.load(Ordering::Relaxed), 2);
    }

    #[test]
    fn panicking_job_does_not_kill_its_thread() {
        let pool = OsPool::new(1, 8);
        let (send, receive) = mpsc::channel();
        pool.run(Box::new(|| panic!("as the test wants"))).unwrap();
        pool.run(Box::new(move || send.send(7).unwrap())).unwrap();
        assert_eq!(receive.recv(), Ok(7));
        pool.join();
    }

    /// Ping-pong between this thread and a task; any lost wake-up would hang it.
    #[test]
    fn no_wake_up_is_lost() {
        const ROUNDS: usize = 20_000;
        let pool = OsPool::new(1, 1);
        let shared = Arc::new((Mutex::new((0, 0)), Condvar::new()));
        let seen = Arc::clone(&shared);
        let step = move || {
            let mut counts = seen.0.lock();
            counts.1 = counts.0;
            seen.1.notify_one();
            if counts.0 == ROUNDS { Step::Done } else { Step::Idle }
        };
        let wake = pool.drive("ping", Priority::Normal, Box::new(step));
        for round in 1..=ROUNDS {
            shared.0.lock().0 = round;
            wake.wake();
            let mut counts = shared.0.lock();
            while counts.1 < round {
                shared.1.wait(&mut counts);
            }
        }
        wake.join();
        wake.join();
        pool.join();
    }

    #[test]
    fn task_thread_has_its_name_and_priority() {
        let pool = OsPool::new(1, 1);
        let (send, receive) = mpsc::channel();
        let mut steps = 0;
        let step = move || {
            steps += 1;
            let is_low = crate::os::platform::native::has_low_priority();
            send.send((std::thread::current().name().map(str::to_owned), is_low)).unwrap();
            if steps == 3 { Step::Done } else { Step::After(Duration::from_micros(1)) }
        };
        pool.drive("background", Priority::Low, Box::new(step)).join();
        let seen: Vec<_> = receive.iter().collect();
        assert_eq!(seen, vec![(Some("background".to_owned()), true); 3]);
    }

    #[test]
    fn boosted_task_has_normal_priority_only_while_it_is_awaited() {
        let (pool, steps, (send, receive)) = (OsPool::new(1, 1), Arc::new(AtomicUsize::new(0)), mpsc::channel());
        let done = Arc::clone(&steps);
        let is_awaited = move || [1, 2, 4].contains(&done.load(Ordering::Relaxed));
        let step = move || {
            send.send(crate::os::platform::native::has_low_priority()).unwrap();
            if steps.fetch_add(1, Ordering::Relaxed) == 4 { Step::Done } else { Step::Again }
        };
        pool.drive_boosted("boosted", Box::new(is_awaited), Box::new(step)).join();
        assert_eq!(receive.iter().collect::<Vec<_>>(), [true, false, false, true, false]);
    }

    #[test]
    #[should_panic(expected = "the driven thread broken panicked")]
    fn join_reports_a_task_that_panicked() {
        let pool = OsPool::new(1, 1);
        pool.drive("broken", Priority::Normal, Box::new(|| panic!("as the test wants")));
        pool.join();
    }
}
