//! A simulated pool without threads: jobs and background tasks run when the test steps it, in a seeded order.
//!
//! Invariant: each caller runs one job or step at a time, and with a single caller the same seed gives the same order.
//!
//! Invariant: a wake during a step causes one more step, as in the real pool.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Condvar, Mutex};
use rand::RngExt as _;

use crate::sim::random::{Generator, generator};
use crate::{Clock, Pool, PoolFull, Priority, Step, Wake};

/// This many steps without becoming idle count as an endless loop.
const STEPS_LIMIT: usize = 10_000_000;

/// When submitted jobs run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Jobs {
    /// Jobs are queued up to this limit; further ones are rejected.
    Queued(usize),
    /// Jobs run inside the call that submits them.
    AtOnce,
}

type Job = Box<dyn FnOnce() + Send>;
type StepFn = Box<dyn FnMut() -> Step + Send>;

/// A pool that a test steps. Clones share it.
#[derive(Clone)]
pub struct SteppedPool {
    inner: Arc<Inner>,
}

struct Inner {
    clock: Arc<dyn Clock>,
    jobs: Jobs,
    state: Mutex<State>,
    /// Signalled when a job or step on another thread ends.
    ended: Condvar,
}

struct State {
    generator: Generator,
    jobs: Vec<Job>,
    tasks: Vec<Task>,
    /// Indices of the tasks that are not done, in ascending order.
    unfinished: Vec<usize>,
    running: usize,
    /// No task is due before this time unless it is woken, so the search can be skipped.
    idle_until: Duration,
}

struct Task {
    name: &'static str,
    /// `None` while it runs.
    step: Option<StepFn>,
    next_step: NextStep,
    woken: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum NextStep {
    Now,
    At(Duration),
    Wake,
    Nothing,
}

/// How to treat tasks that asked for a delay.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Delays {
    /// Run them when their time has come.
    Wait,
    /// Run them at once, because nobody would advance the clock.
    Skip,
}

enum Runnable {
    Job(Job),
    Step(usize, StepFn),
}

impl SteppedPool {
    /// Creates a pool whose order depends on `seed` and whose delays follow `clock`.
    #[must_use]
    pub fn new(seed: u64, clock: Arc<dyn Clock>, jobs: Jobs) -> Self {
        let state = State {
            generator: generator(seed),
            jobs: Vec::new(),
            tasks: Vec::new(),
            unfinished: Vec::new(),
            running: 0,
            idle_until: Duration::ZERO,
        };
        SteppedPool { inner: Arc::new(Inner { clock, jobs, state: Mutex::new(state), ended: Condvar::new() }) }
    }

    /// Runs one job or one step that is due. Returns `false` if there is none.
    pub fn step(&self) -> bool {
        self.inner.step(Delays::Wait)
    }

    /// Runs jobs and steps until none is due, and returns how many ran.
    ///
    /// # Panics
    /// After ten million steps, because some task never becomes idle.
    pub fn run_until_idle(&self) -> usize {
        let count = (0..STEPS_LIMIT).take_while(|_| self.step()).count();
        assert!(count < STEPS_LIMIT, "{} never becomes idle", self.inner.names(|task| task.next_step == NextStep::Now));
        count
    }

    /// The monotonic time at which the next delayed task is due.
    #[must_use]
    pub fn next_due(&self) -> Option<Duration> {
        self.inner.state.lock().next_due()
    }

    /// Drops all waiting jobs and tasks, as the end of a process does. They refer to the pool, so nothing else frees them.
    pub fn kill(&self) {
        let mut state = self.inner.state.lock();
        let jobs = std::mem::take(&mut state.jobs);
        let steps: Vec<StepFn> = state.tasks.iter_mut().filter_map(|task| task.step.take()).collect();
        state.tasks.iter_mut().for_each(|task| task.next_step = NextStep::Nothing);
        state.unfinished.clear();
        // Their captured values may use the pool when they are dropped.
        drop(state);
        drop((jobs, steps));
    }
}

impl Pool for SteppedPool {
    fn run(&self, job: Job) -> Result<(), PoolFull> {
        match self.inner.jobs {
            Jobs::AtOnce => job(),
            Jobs::Queued(room) => {
                let mut state = self.inner.state.lock();
                if state.jobs.len() >= room {
                    return Err(PoolFull);
                }
                state.jobs.push(job);
            }
        }
        Ok(())
    }

    fn drive(&self, name: &'static str, priority: Priority, mut step: StepFn) -> Arc<dyn Wake> {
        let step = Box::new(move || priority.for_io(&mut step));
        let mut state = self.inner.state.lock();
        let index = state.tasks.len();
        state.unfinished.push(index);
        state.tasks.push(Task { name, step: Some(step), next_step: NextStep::Now, woken: false });
        state.idle_until = Duration::ZERO;
        Arc::new(SteppedWake { inner: Arc::clone(&self.inner), index })
    }

    /// Runs everything to completion on the calling thread, skipping delays.
    ///
    /// # Panics
    /// If a task is idle and nothing is left that could wake it.
    fn join(&self) {
        self.inner.run_until(|state| state.jobs.is_empty() && state.tasks.iter().all(Task::is_done));
    }
}

struct SteppedWake {
    inner: Arc<Inner>,
    index: usize,
}

impl Wake for SteppedWake {
    fn wake(&self) {
        let mut state = self.inner.state.lock();
        state.tasks[self.index].woken = true;
        state.idle_until = Duration::ZERO;
    }

    fn join(&self) {
        self.inner.run_until(|state| state.tasks[self.index].is_done());
    }
}

impl State {
    /// Indices of the tasks that are due.
    fn due(&self, now: Duration, delays: Delays) -> Vec<usize> {
        self.unfinished.iter().copied().filter(|index| self.tasks[*index].is_due(now, delays)).collect()
    }

    /// When the next delayed task is due.
    fn next_due(&self) -> Option<Duration> {
        let times = self.unfinished.iter().map(|index| self.tasks[*index].next_step);
        times.filter_map(|next_steps| if let NextStep::At(due) = next_steps { Some(due) } else { None }).min()
    }
}

impl Task {
    fn is_done(&self) -> bool {
        self.next_step == NextStep::Nothing
    }

    fn is_due(&self, now: Duration, delays: Delays) -> bool {
        let due = match self.next_step {
            NextStep::Now => true,
            NextStep::At(due) => self.woken || due <= now || delays == Delays::Skip,
            NextStep::Wake => self.woken,
            NextStep::Nothing => false,
        };
        due && self.step.is_some()
    }
}

impl Inner {
    fn step(&self, delays: Delays) -> bool {
        let Some(runnable) = self.take(delays) else { return false };
        match runnable {
            Runnable::Job(job) => {
                let _running = Running { inner: self, index: None };
                Priority::Normal.for_io(job);
            }
            Runnable::Step(index, mut step) => {
                let running = Running { inner: self, index: Some(index) };
                let answer = step();
                running.put_back(index, step, answer);
            }
        }
        true
    }

    /// Picks a random job or due task.
    fn take(&self, delays: Delays) -> Option<Runnable> {
        let now = self.clock.monotonic();
        let mut state = self.state.lock();
        if delays == Delays::Wait && state.jobs.is_empty() && now < state.idle_until {
            return None;
        }
        let due = state.due(now, delays);
        let count = state.jobs.len() + due.len();
        if count == 0 {
            state.idle_until = state.next_due().unwrap_or(Duration::MAX);
            return None;
        }
        state.running += 1;
        let drawn = state.generator.random_range(0..count);
        let Some(place) = drawn.checked_sub(state.jobs.len()) else {
            return Some(Runnable::Job(state.jobs.remove(drawn)));
        };
        let task = &mut state.tasks[due[place]];
        task.woken = false;
        let step = task.step.take().expect("a due task is not already running");
        Some(Runnable::Step(due[place], step))
    }

    fn run_until(&self, ended: impl Fn(&State) -> bool) {
        while !ended(&self.state.lock()) {
            if self.step(Delays::Skip) {
                continue;
            }
            // Another caller's step may have ended meanwhile, so check everything under one lock.
            let mut state = self.state.lock();
            if ended(&state) || !state.jobs.is_empty() || !state.due(Duration::ZERO, Delays::Skip).is_empty() {
                continue;
            }
            if state.running > 0 {
                self.ended.wait(&mut state);
                continue;
            }
            drop(state);
            panic!("{} would wait forever", self.names(|task| !task.is_done()));
        }
    }

    fn names(&self, which: impl Fn(&Task) -> bool) -> String {
        let state = self.state.lock();
        let names: Vec<&str> = state.tasks.iter().filter(|task| which(task)).map(|task| task.name).collect();
        names.join(", ")
    }
}

/// Counts a job or step as running until it ends or panics. A task that panics is done.
struct Running<'a> {
    inner: &'a Inner,
    index: Option<usize>,
}

impl Running<'_> {
    fn put_back(mut self, index: usize, step: StepFn, answer: Step) {
        let now = self.inner.clock.monotonic();
        let mut state = self.inner.state.lock();
        state.idle_until = Duration::ZERO;
        let task = &mut state.tasks[index];
        task.next_step = match answer {
            Step::Again => NextStep::Now,
            Step::After(pause) => NextStep::At(now.saturating_add(pause)),
            Step::Idle => NextStep::Wake,
            Step::Done => NextStep::Nothing,
        };
        // Drop a finished task outside the lock, because its captured values may use the pool.
        let finished = if answer == Step::Done { Some(step) } else { task.step.replace(step) };
        self.index = None;
        drop(state);
        drop(finished);
    }
}

impl Drop for Running<'_> {
    fn drop(&mut self) {
        let mut state = self.inner.state.lock();
        state.running -= 1;
        if let Some(index) = self.index {
            state.tasks[index].next_step = NextStep::Nothing;
        }
        let State { tasks, unfinished, .. } = &mut *state;
        unfinished.retain(|index| !tasks[*index].is_done());
        drop(state);
        self.inner.ended.notify_all();
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::time::Duration;

    use parking_lot::Mutex;

    use super::{Jobs, SteppedPool};
    use crate::sim::ManualClock;
    use crate::{Pool, PoolFull, Priority, Step};

    fn pool(seed: u64, jobs: Jobs) -> (SteppedPool, Arc<ManualClock>) {
        let clock = Arc::new(ManualClock::new(0));
        (SteppedPool::new(seed, Arc::<ManualClock>::clone(&clock), jobs), clock)
    }

    /// Starts a task that logs its name at each step and returns the given results in order.
    fn drive(
        pool: &SteppedPool,
        name: &'static str,
        log: &Arc<Mutex<Vec<&'static str>>>,
        mut next_steps: Vec<Step>,
    ) -> Arc<dyn crate::Wake> {
        let log = Arc::clone(log);
        next_steps.reverse();
        let step = move || {
            log.lock().push(name);
            next_steps.pop().unwrap_or(Step::Done)
        };
        pool.drive(name, Priority::Low, Box::new(step))
    }

    #[test]
    fn the_seed_decides_the_order() {
        let run = |seed| {
            let (pool, _) = pool(seed, Jobs::Queued(9));
            let log = Arc::default();
            for name in ["a", "b", "c"] {
                drive(&pool, name, &log, vec![Step::Again; 3]);
            }
            let also = Arc::clone(&log);
            pool.run(Box::new(move || also.lock().push("job"))).unwrap();
            assert_eq!(pool.run_until_idle(), 13);
            pool.join();
            log.lock().clone()
        };
        assert_eq!(run(1), run(1));
        assert!((2..10).any(|seed| run(seed) != run(1)));
    }

    #[test]
    fn delays_follow_the_clock_and_idle_tasks_need_a_wake() {
        let (pool, clock) = pool(1, Jobs::AtOnce);
        let log = Arc::default();
        let wake = drive(&pool, "a", &log, vec![Step::After(Duration::from_secs(1)), Step::Idle]);
        assert_eq!((pool.run_until_idle(), pool.next_due()), (1, Some(Duration::from_secs(1))));
        clock.advance(Duration::from_secs(1));
        assert_eq!((pool.run_until_idle(), pool.next_due()), (1, None));
        wake.wake();
        wake.wake();
        assert_eq!((pool.run_until_idle(), pool.run_until_idle()), (1, 0));
        wake.wake();
        assert!(!pool.step(), "a finished piece takes no step");
        wake.join();
    }

    #[test]
    fn wake_during_a_step_causes_one_more() {
        let (pool, _) = pool(1, Jobs::AtOnce);
        let own = Arc::new(Mutex::new(None::<Arc<dyn crate::Wake>>));
        let (inside, mut steps) = (Arc::clone(&own), 0);
        let step = move || {
            steps += 1;
            inside.lock().as_ref().unwrap().wake();
            if steps == 3 { Step::Done } else { Step::Idle }
        };
        let wake = pool.drive("self", Priority::Normal, Box::new(step));
        *own.lock() = Some(wake);
        assert_eq!(pool.run_until_idle(), 3);
    }

    #[test]
    fn join_skips_pauses_and_runs_jobs() {
        let (pool, _) = pool(1, Jobs::Queued(1));
        let log = Arc::default();
        drive(&pool, "a", &log, vec![Step::After(Duration::from_secs(9)); 3]);
        assert_eq!([pool.run(Box::new(|| ())), pool.run(Box::new(|| ()))], [Ok(()), Err(PoolFull)]);
        pool.join();
        assert_eq!((log.lock().len(), pool.step()), (4, false));
    }

    #[test]
    #[should_panic(expected = "sleeper would wait forever")]
    fn join_names_the_task_that_would_wait_for_ever() {
        let (pool, _) = pool(1, Jobs::AtOnce);
        drive(&pool, "sleeper", &Arc::default(), vec![Step::Idle]);
        pool.join();
    }
}
