//! Makes scripts and flushes take simulated time. Unless a test asks for that, all computation is instantaneous.
//!
//! A script on a reactor reads the clock every few hundred instructions, so readings serve as the measure of work: many in
//! one tick put the machine's clocks ahead of the world. Its process and its messages then wait until the world has caught
//! up. A script on its own thread reads no clock, and takes a fixed time.
//!
//! A disk call cannot block here. On a disk with latency, every job or commit waits that long before it runs instead, and its own
//! readings of the clock show the latency of each call.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use annulus_env::sim::{OperationKind, SteppedPool};
use annulus_env::{Pool, PoolFull, Priority, Step, Wake};
use parking_lot::Mutex;
use tokio::time::Instant;

const FREE_READINGS_PER_TICK: u64 = 200;
const READING_NS: u64 = 40_000;

#[derive(Debug, Default)]
pub(crate) struct Cpu {
    script_ns: AtomicU64,
    flush_step_ms: AtomicU64,
    readings: AtomicU64,
    ahead_ns: AtomicU64,
    has_stopped_hash_checks: AtomicBool,
    disk_latency_ns: AtomicU64,
    has_slow_syncs: AtomicBool,
    /// The latency of the disk calls that the running job or commit has made, if one runs.
    disk_time: Mutex<Option<Duration>>,
}

impl Cpu {
    /// Ends the worker that compares range hashes, now and after restarts.
    pub(crate) fn stop_hash_checks(&self) {
        self.has_stopped_hash_checks.store(true, Ordering::Relaxed);
    }

    /// Sets how long a script on its own thread takes. Zero makes all scripts instantaneous.
    pub(crate) fn set_script_time(&self, time: Duration) {
        self.script_ns.store(time.as_nanos() as u64, Ordering::Relaxed);
    }

    /// Sets how long it takes to flush 64 KB of a memtable.
    pub(crate) fn set_flush_step_ms(&self, ms: u64) {
        self.flush_step_ms.store(ms, Ordering::Relaxed);
    }

    pub(crate) fn set_disk_latency(&self, kind: OperationKind, latency: Duration) {
        self.disk_latency_ns.store(latency.as_nanos() as u64, Ordering::Relaxed);
        self.has_slow_syncs.store(kind == OperationKind::Sync, Ordering::Relaxed);
    }

    fn disk_latency(&self) -> Duration {
        Duration::from_nanos(self.disk_latency_ns.load(Ordering::Relaxed))
    }

    pub(crate) fn count_slow_disk_call(&self) {
        self.disk_time.lock().iter_mut().for_each(|time| *time += self.disk_latency());
    }

    pub(crate) fn disk_time(&self) -> Duration {
        self.disk_time.lock().unwrap_or_default()
    }

    fn with_disk_time<T>(&self, work: impl FnOnce() -> T) -> T {
        *self.disk_time.lock() = Some(Duration::ZERO);
        let result = work();
        *self.disk_time.lock() = None;
        result
    }

    /// How far the machine's clocks are ahead of the world.
    pub(crate) fn ahead_ns(&self) -> u64 {
        self.ahead_ns.load(Ordering::Relaxed)
    }

    pub(crate) fn count_reading(&self) {
        if self.script_ns.load(Ordering::Relaxed) > 0
            && self.readings.fetch_add(1, Ordering::Relaxed) >= FREE_READINGS_PER_TICK
        {
            self.ahead_ns.fetch_add(READING_NS, Ordering::Relaxed);
        }
    }

    pub(crate) fn advance(&self, ns: u64) {
        self.readings.store(0, Ordering::Relaxed);
        self.ahead_ns.store(self.ahead_ns().saturating_sub(ns), Ordering::Relaxed);
    }
}

/// Pauses after each step of a flush, a millisecond at a time, because a wake-up ends a pause.
fn timed_flush(cpu: Arc<Cpu>, mut step: Box<dyn FnMut() -> Step + Send>) -> impl FnMut() -> Step + Send {
    let mut pause_ms = 0;
    move || {
        if pause_ms > 0 {
            pause_ms -= 1;
            return Step::After(Duration::from_millis(1));
        }
        let next = step();
        if next == Step::Again {
            pause_ms = cpu.flush_step_ms.load(Ordering::Relaxed);
        }
        next
    }
}

/// Pauses for the latency of an fsync before each step of the commit thread.
fn timed_commit(cpu: Arc<Cpu>, mut step: Box<dyn FnMut() -> Step + Send>) -> impl FnMut() -> Step + Send {
    let mut begun = None;
    move || {
        let latency = if cpu.has_slow_syncs.load(Ordering::Relaxed) { cpu.disk_latency() } else { Duration::ZERO };
        let left = latency.saturating_sub(begun.get_or_insert_with(Instant::now).elapsed());
        if !left.is_zero() {
            return Step::After(left);
        }
        begun = None;
        cpu.with_disk_time(&mut step)
    }
}

/// A pool in which flushes, the thread of a script and a slow disk take time.
pub(crate) struct TimedPool {
    pub(crate) pool: SteppedPool,
    pub(crate) cpu: Arc<Cpu>,
}

impl Pool for TimedPool {
    fn run(&self, job: Box<dyn FnOnce() + Send>) -> Result<(), PoolFull> {
        let (cpu, latency) = (Arc::clone(&self.cpu), self.cpu.disk_latency());
        if latency.is_zero() {
            return self.pool.run(job);
        }
        let (mut delay, mut job) = (Some(latency), Some(job));
        let step = move || {
            delay.take().map(Step::After).unwrap_or_else(|| {
                job.take().into_iter().for_each(|job| cpu.with_disk_time(job));
                Step::Done
            })
        };
        self.pool.drive("job", Priority::Normal, Box::new(step));
        Ok(())
    }

    fn drive(
        &self,
        name: &'static str,
        priority: Priority,
        mut step: Box<dyn FnMut() -> Step + Send>,
    ) -> Arc<dyn Wake> {
        if name == "flush" {
            return self.pool.drive(name, priority, Box::new(timed_flush(Arc::clone(&self.cpu), step)));
        }
        if name == "commit" {
            return self.pool.drive(name, priority, Box::new(timed_commit(Arc::clone(&self.cpu), step)));
        }
        if name == "sums" {
            let cpu = Arc::clone(&self.cpu);
            let step = move || if cpu.has_stopped_hash_checks.load(Ordering::Relaxed) { Step::Done } else { step() };
            return self.pool.drive(name, priority, Box::new(step));
        }
        let script_ns = self.cpu.script_ns.load(Ordering::Relaxed);
        let mut delay = (name == "script" && script_ns > 0).then_some(Duration::from_nanos(script_ns));
        self.pool.drive(name, priority, Box::new(move || delay.take().map_or_else(&mut step, Step::After)))
    }

    fn join(&self) {
        self.pool.join();
    }
}
