//! The simulated machine under one node. Its disk survives crashes as a real disk does and its clocks keep running;
//! everything else is recreated at each start.

use std::cell::Cell;
use std::net::IpAddr;
use std::path::Path;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};
use std::time::Duration;

use annulus::node::Resources;
use annulus_env::sim::{Jobs, OperationKind, SeededRandom, SimDisk, SteppedPool};
use annulus_env::{Clock, Disk as _, Effort, Env, LocalFuture, MakeReactor, OpenMode, Reactors};
use tokio::time::Instant;

use crate::sim::cpu::{Cpu, TimedPool};
use crate::sim::net::{HostNet, Network};

/// 2026-01-01, so that timestamps look realistic.
const START_MS: u64 = 1_767_225_600_000;
/// Capacity of the pool's job queue.
const POOL_QUEUE: usize = 1024;
/// Longest time that a job or background step waits to run, unless the machine is slowed down.
const POOL_DELAY: Duration = Duration::from_millis(1);

/// How a machine crashes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CrashKind {
    /// The process is killed; the disk retains everything written.
    Kill,
    /// The power fails; the disk retains an arbitrary part of the unsynced data.
    Power,
}

/// How a node pauses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PauseKind {
    /// The process is stopped, as by SIGSTOP. Clocks and network keep running, and the kernel accepts connections.
    Process,
    /// The machine sleeps. The monotonic clock stops, the wall clock runs, and the time asleep is reported.
    Sleep,
    /// A virtual machine is suspended. All its clocks stop, and nothing reports it.
    Suspension,
}

/// The state of a machine that persists across starts.
pub(crate) struct Machine {
    seed: u64,
    starts: u64,
    disk: SimDisk,
    clock: Arc<SimClock>,
    /// The pool of the running process.
    pool: Option<SteppedPool>,
    pool_delay: Rc<Cell<Duration>>,
    net: Arc<HostNet>,
    /// The CPU load in percent, and the accumulated busy time.
    busy: (u32, Arc<AtomicU64>),
}

/// The environment of one start of a machine.
#[derive(Clone)]
pub(crate) struct MachineBoot {
    pub(crate) env: Env,
    pool: SteppedPool,
    pool_delay: Rc<Cell<Duration>>,
    busy_ns: Arc<AtomicU64>,
}

impl Machine {
    /// Creates the machine of `host`, switched on at `now`.
    pub(crate) fn new(seed: u64, now: Duration, host: IpAddr, network: &Arc<Network>) -> Machine {
        let (disk, pool_delay) = (SimDisk::new(seed), Rc::new(Cell::new(POOL_DELAY)));
        let net = Arc::new(HostNet { network: Arc::clone(network), host });
        let (clock, busy) = (Arc::new(SimClock::new(now)), (0, Arc::default()));
        Machine { seed, starts: 0, disk, clock, pool: None, pool_delay, net, busy }
    }

    /// Starts the machine, with a fresh random seed.
    pub(crate) fn start(&mut self) -> MachineBoot {
        self.starts += 1;
        let seed = self.seed.wrapping_mul(1_000_003).wrapping_add(self.starts);
        let pool = SteppedPool::new(seed, Arc::<SimClock>::clone(&self.clock), Jobs::Queued(POOL_QUEUE));
        self.pool = Some(pool.clone());
        let env = Env {
            clock: Arc::<SimClock>::clone(&self.clock),
            random: Arc::new(SeededRandom::new(seed)),
            disk: Arc::new(self.disk.clone()),
            net: Arc::<HostNet>::clone(&self.net),
            pool: Arc::new(TimedPool { pool: pool.clone(), cpu: Arc::clone(&self.clock.cpu) }),
        };
        MachineBoot { env, pool, pool_delay: Rc::clone(&self.pool_delay), busy_ns: Arc::clone(&self.busy.1) }
    }

    /// Advances its clocks, and returns how much time passed by its own monotonic clock.
    pub(crate) fn advance(&mut self, time: Duration, pause: Option<PauseKind>) -> Duration {
        let (percent, busy_ns) = &self.busy;
        busy_ns.fetch_add(time.as_nanos() as u64 * u64::from(*percent) / 100, Ordering::Relaxed);
        self.clock.advance(time, pause)
    }

    /// Sets the load, in percent of its one core, that the machine reports from now on.
    pub(crate) fn keep_busy(&mut self, percent: u32) {
        self.busy.0 = percent;
    }

    pub(crate) fn cpu(&self) -> &Cpu {
        &self.clock.cpu
    }

    /// Sets the wall clock off by the given number of milliseconds.
    pub(crate) fn skew(&mut self, ms: i64) {
        self.clock.offset_ns.store(ms * NS_PER_MS, Ordering::Relaxed);
    }

    /// Makes its clocks run fast by the given parts per million.
    pub(crate) fn drift(&mut self, ppm: i64) {
        self.clock.drift_ppm.store(ppm, Ordering::Relaxed);
    }

    /// Sets how long jobs and background steps, including fsyncs, wait to run.
    pub(crate) fn slow_down(&mut self, pool_delay: Duration) {
        self.pool_delay.set(pool_delay);
    }

    /// Sets how long the disk takes for each fsync or each read, in place of any other latency or injected failure.
    pub(crate) fn set_disk_latency(&mut self, kind: OperationKind, latency: Duration) {
        let cpu = Arc::clone(&self.clock.cpu);
        cpu.set_disk_latency(kind, latency);
        self.disk.fail_where(move |call| {
            if call.kind == kind {
                cpu.count_slow_disk_call();
            }
            None
        });
    }

    /// The machine's disk, for use while nothing runs on it.
    pub(crate) fn disk(&self) -> SimDisk {
        self.disk.clone()
    }

    /// Replaces the disk of a dead machine.
    pub(crate) fn set_disk(&mut self, disk: SimDisk) {
        self.disk = disk;
    }

    /// Replaces the disk of a dead machine with an empty one.
    pub(crate) fn replace_disk(&mut self) {
        self.disk = SimDisk::new(self.seed.wrapping_add(1));
    }

    /// Copies all files to a new disk, like a backup of a stopped machine.
    pub(crate) fn copy_disk(&self) -> SimDisk {
        let copy = SimDisk::new(self.seed.wrapping_add(2));
        for path in self.disk.files() {
            let folder = path.parent().unwrap_or(Path::new("/"));
            copy.make_dir(folder).unwrap();
            let file = self.disk.open(&path, OpenMode::Read).unwrap();
            let mut bytes = vec![0; file.len().unwrap() as usize];
            file.read_at(&mut bytes, 0).unwrap();
            let copied = copy.open(&path, OpenMode::CreateNew).unwrap();
            copied.write_at(&bytes, 0).unwrap();
            copied.sync().unwrap();
            folder.ancestors().for_each(|folder| copy.sync_dir(folder).unwrap());
        }
        copy
    }

    /// Applies a crash to the disk, and then drops the background work, whose destructors must not reach the disk.
    pub(crate) fn crash(&mut self, death: CrashKind) {
        self.disk = match death {
            CrashKind::Kill => self.disk.kill(),
            CrashKind::Power => {
                self.clock.boots.fetch_add(1, Ordering::Relaxed);
                self.disk.crash()
            }
        };
        self.kill_pool();
    }

    fn kill_pool(&mut self) {
        if let Some(pool) = self.pool.take() {
            pool.kill();
        }
    }

    /// How many references to its clock exist besides its own. Nearly every part of a node has one.
    pub(crate) fn clock_references(&self) -> usize {
        Arc::strong_count(&self.clock) - 1
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        self.kill_pool();
    }
}

impl MachineBoot {
    /// Returns what a node needs from its process. Must be called on the host, where it starts running jobs and
    /// background steps.
    pub(crate) fn resources(&self) -> Resources {
        self.resources_with_reactors(1)
    }

    /// Like [`MachineBoot::resources`], with `count` reactors.
    pub(crate) fn resources_with_reactors(&self, count: usize) -> Resources {
        let (pool, pool_delay) = (self.pool.clone(), Rc::clone(&self.pool_delay));
        tokio::task::spawn_local(async move {
            loop {
                pool.run_until_idle();
                tokio::time::sleep(pool_delay.get()).await;
            }
        });
        let reactors = Arc::new(HostReactors { count, started: Instant::now(), busy_ns: Arc::clone(&self.busy_ns) });
        Resources { env: self.env.clone(), reactors, log: None, system: "simulated".into(), open_files: 10_000 }
    }
}

const NS_PER_MS: i64 = 1_000_000;

/// A machine's clocks, and the true time.
#[derive(Debug)]
struct SimClock {
    true_ns: AtomicU64,
    monotonic_ns: AtomicU64,
    asleep_ns: AtomicU64,
    /// How far the wall clock is ahead of the true time.
    offset_ns: AtomicI64,
    drift_ppm: AtomicI64,
    /// How often the machine was switched on.
    boots: AtomicU64,
    cpu: Arc<Cpu>,
}

impl SimClock {
    fn new(now: Duration) -> SimClock {
        let now_ns = now.as_nanos() as u64;
        SimClock {
            true_ns: AtomicU64::new(now_ns),
            monotonic_ns: AtomicU64::new(now_ns),
            asleep_ns: AtomicU64::new(0),
            offset_ns: AtomicI64::new(0),
            drift_ppm: AtomicI64::new(0),
            boots: AtomicU64::new(1),
            cpu: Arc::default(),
        }
    }

    fn advance(&self, time: Duration, pause: Option<PauseKind>) -> Duration {
        let true_ns = time.as_nanos() as i64;
        let drift_ns = true_ns * self.drift_ppm.load(Ordering::Relaxed) / 1_000_000;
        let own_ns = (true_ns + drift_ns) as u64;
        self.true_ns.fetch_add(true_ns as u64, Ordering::Relaxed);
        match pause {
            None | Some(PauseKind::Process) => {
                self.offset_ns.fetch_add(drift_ns, Ordering::Relaxed);
                self.monotonic_ns.fetch_add(own_ns, Ordering::Relaxed);
                self.cpu.advance(own_ns);
                return Duration::from_nanos(own_ns);
            }
            Some(PauseKind::Sleep) => drop(self.asleep_ns.fetch_add(own_ns, Ordering::Relaxed)),
            Some(PauseKind::Suspension) => drop(self.offset_ns.fetch_sub(true_ns, Ordering::Relaxed)),
        }
        Duration::ZERO
    }
}

impl Clock for SimClock {
    fn wall_ms(&self) -> u64 {
        let true_ns = self.true_ns.load(Ordering::Relaxed) + self.cpu.ahead_ns();
        let wall_ns = true_ns as i64 + self.offset_ns.load(Ordering::Relaxed);
        START_MS.saturating_add_signed(wall_ns.div_euclid(NS_PER_MS))
    }

    fn monotonic(&self) -> Duration {
        self.cpu.count_reading();
        Duration::from_nanos(self.monotonic_ns.load(Ordering::Relaxed) + self.cpu.ahead_ns()) + self.cpu.disk_time()
    }

    fn asleep(&self) -> Duration {
        Duration::from_nanos(self.asleep_ns.load(Ordering::Relaxed))
    }

    fn boot(&self) -> u64 {
        self.boots.load(Ordering::Relaxed)
    }
}

/// Reactors that share the host's runtime, and so interleave only where they await.
struct HostReactors {
    count: usize,
    started: Instant,
    busy_ns: Arc<AtomicU64>,
}

impl Reactors for HostReactors {
    fn count(&self) -> usize {
        self.count
    }

    fn run(&self, _index: usize, make: MakeReactor) {
        let reactor: LocalFuture = make();
        tokio::task::spawn_local(reactor);
    }

    /// The runtime ends with its host, so there is nothing to wait for.
    fn join(&self) {}

    fn effort(&self) -> Option<Effort> {
        let process = Duration::from_nanos(self.busy_ns.load(Ordering::Relaxed));
        // Every second one of several seems busier, so that it passes requests on.
        let extra = if self.count > 1 { self.started.elapsed() / 5 } else { Duration::ZERO };
        let reactors = [process + extra, process].into_iter().cycle().take(self.count).collect();
        Some(Effort { process, reactors, cores: 1.0 })
    }
}
