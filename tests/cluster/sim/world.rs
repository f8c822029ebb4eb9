//! The simulated world: hosts on a network in simulated time, fault injection, and the event log.
//!
//! Time advances in ticks of one millisecond. Each tick delivers the messages that have arrived and then runs every
//! process, in an order that the seed decides.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::future::Future;
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::{Arc, Weak};
use std::time::Duration;

use annulus_base::codec::crc64;
use annulus_env::LocalFuture;
use annulus_env::sim::SimDisk;
use annulus_kv::coordinator::Coordinator;
use annulus_kv::services::Backups;
use tokio::task::JoinHandle;

use crate::sim::faults::Rng;
use crate::sim::links::LinkState;
use crate::sim::machine::{CrashKind, Machine, MachineBoot, PauseKind};
use crate::sim::net::{Network, ip};
use crate::sim::process::Process;

const TICK: Duration = Duration::from_millis(1);

/// The ordered log of events, which must be identical in two runs of a seed.
#[derive(Clone, Default)]
pub(crate) struct EventLog {
    now: Rc<Cell<Duration>>,
    lines: Rc<RefCell<Vec<String>>>,
}

impl EventLog {
    /// Logs an event of `host` with the current time.
    pub(crate) fn log(&self, host: &str, what: &str) {
        self.lines.borrow_mut().push(format!("{:>9.3} {host}: {what}", self.now.get().as_secs_f64()));
    }

    /// The elapsed simulated time.
    pub(crate) fn now(&self) -> Duration {
        self.now.get()
    }

    /// The number of events of `host` that contain `what`.
    pub(crate) fn count(&self, host: &str, what: &str) -> usize {
        let of_host = format!(" {host}: ");
        self.lines.borrow().iter().filter(|line| line.contains(&of_host) && line.contains(what)).count()
    }

    /// The latest event of `host`.
    pub(crate) fn last_of(&self, host: &str) -> String {
        let of_host = format!(" {host}: ");
        self.lines.borrow().iter().rfind(|line| line.contains(&of_host)).cloned().unwrap_or_default()
    }

    /// The whole log as text.
    pub(crate) fn text(&self) -> String {
        self.lines.borrow().join("\n")
    }

    /// A checksum of the log.
    pub(crate) fn digest(&self) -> u64 {
        crc64(self.text().as_bytes())
    }
}

/// The handle that a host's main task gets at each start.
pub(crate) struct Host {
    pub(crate) name: String,
    pub(crate) boot: MachineBoot,
    coordinator: Rc<RefCell<Weak<Coordinator>>>,
    backups: Rc<RefCell<Weak<Backups>>>,
    pub(crate) events: EventLog,
}

impl Host {
    /// Makes the coordinator of the node on this host available to [`World::with_coordinator`].
    pub(crate) fn set_coordinator(&self, coordinator: &Arc<Coordinator>) {
        self.coordinator.replace(Arc::downgrade(coordinator));
    }

    /// Makes the backups of the node on this host available to [`World::with_backups`].
    pub(crate) fn set_backups(&self, backups: &Arc<Backups>) {
        self.backups.replace(Arc::downgrade(backups));
    }

    pub(crate) fn log(&self, what: &str) {
        self.events.log(&self.name, what);
    }
}

/// `ANNULUS_CLUSTER_LOG=debug` prints what the nodes log, with the simulated time.
fn print_logs_if_asked() {
    if let Ok(level) = std::env::var("ANNULUS_CLUSTER_LOG") {
        let level: tracing::Level = level.parse().expect("ANNULUS_CLUSTER_LOG is a log level");
        let logger = tracing_subscriber::fmt().with_max_level(level).without_time().with_ansi(false);
        // Only the first world sets it.
        drop(logger.with_test_writer().try_init());
    }
}

/// A machine and the process that runs on it.
struct HostState {
    /// Dropped before the machine, which drops the jobs that the process leaves behind.
    process: Option<Process>,
    machine: Machine,
    main: Box<dyn Fn(Host) -> LocalFuture>,
    coordinator: Rc<RefCell<Weak<Coordinator>>>,
    backups: Rc<RefCell<Weak<Backups>>>,
    pause: Option<PauseKind>,
    /// Time that has passed on the machine but that its process has not run yet.
    pending_time: Duration,
}

impl HostState {
    /// Returns the message of a panic.
    fn step(&mut self, network: &Network) -> Result<(), String> {
        self.pending_time += self.machine.advance(TICK, self.pause);
        if self.pause.is_some() || self.machine.cpu().ahead_ns() > 0 {
            return Ok(());
        }
        // A runtime's time advances in whole milliseconds.
        let whole = Duration::from_millis(self.pending_time.as_millis() as u64);
        if let Some(process) = self.process.as_mut().filter(|_| !whole.is_zero()) {
            let sent = network.links(|links| links.count());
            process.run(whole.saturating_sub(TICK), TICK)?;
            if let ahead_ns @ 1.. = self.machine.cpu().ahead_ns() {
                network.links(|links| links.postpone_since(sent, Duration::from_nanos(ahead_ns)));
            }
        }
        self.pending_time -= whole;
        Ok(())
    }
}

/// Hosts and their network.
pub(crate) struct World {
    seed: u64,
    order: Rng,
    pub(crate) network: Arc<Network>,
    hosts: BTreeMap<String, HostState>,
    pub(crate) events: EventLog,
}

impl World {
    /// A world without hosts, in which messages take 0.1 to 2 ms.
    pub(crate) fn new(seed: u64) -> World {
        print_logs_if_asked();
        // Its time is simulated, so it can yield to tests of real processes. A failure only makes those slower.
        let _ = rustix::process::setpriority_process(None, 19);
        let network = Arc::new(Network::new(seed ^ 0x6e65_7477));
        World { seed, order: Rng(seed), network, hosts: BTreeMap::new(), events: EventLog::default() }
    }

    /// Adds a host with its own machine and starts the given main task on it, now and at each restart.
    pub(crate) fn add_host<F, Fut>(&mut self, name: &str, main: F)
    where
        F: Fn(Host) -> Fut + 'static,
        Fut: Future<Output = ()> + 'static,
    {
        self.add_host_with_disk(name, None, main);
    }

    /// Like [`World::add_host`], optionally with an existing disk.
    pub(crate) fn add_host_with_disk<F, Fut>(&mut self, name: &str, disk: Option<SimDisk>, main: F)
    where
        F: Fn(Host) -> Fut + 'static,
        Fut: Future<Output = ()> + 'static,
    {
        let seed = self.seed.wrapping_add(1 + self.hosts.len() as u64);
        let mut machine = Machine::new(seed, self.elapsed(), ip(name), &self.network);
        if let Some(disk) = disk {
            machine.set_disk(disk);
        }
        let main = Box::new(move |host| Box::pin(main(host)) as LocalFuture);
        let state = HostState {
            process: None,
            machine,
            main,
            coordinator: Rc::default(),
            backups: Rc::default(),
            pause: None,
            pending_time: Duration::ZERO,
        };
        assert!(self.hosts.insert(name.to_owned(), state).is_none(), "there is a host {name}");
        self.restart(name);
    }

    /// Whether there is such a host.
    pub(crate) fn has_host(&self, name: &str) -> bool {
        self.hosts.contains_key(name)
    }

    fn host_state(&mut self, name: &str) -> &mut HostState {
        self.hosts.get_mut(name).unwrap_or_else(|| panic!("there is no host {name}"))
    }

    /// The address of a host, with a port.
    pub(crate) fn address(&self, name: &str, port: u16) -> SocketAddr {
        SocketAddr::new(ip(name), port)
    }

    /// Logs an action on the world.
    pub(crate) fn log(&self, what: &str) {
        self.events.log("world", what);
    }

    /// The elapsed simulated time.
    pub(crate) fn elapsed(&self) -> Duration {
        self.events.now()
    }

    /// The number of packets that all hosts have sent.
    pub(crate) fn packets(&self) -> u64 {
        self.network.links(|links| links.count())
    }

    fn step(&mut self) {
        let now = self.elapsed() + TICK;
        self.events.now.set(now);
        self.network.deliver(now);
        let mut hosts: Vec<(&String, &mut HostState)> = self.hosts.iter_mut().collect();
        while !hosts.is_empty() {
            let next = self.order.below(hosts.len() as u64) as usize;
            let (name, host) = hosts.swap_remove(next);
            let _span = tracing::error_span!("at", ms = now.as_millis(), host = %name).entered();
            if let Err(panic) = host.step(&self.network) {
                panic!("seed {}: after {now:?}, {name} {panic}", self.seed);
            }
        }
    }

    /// Advances time.
    pub(crate) fn advance(&mut self, time: Duration) {
        let end = self.elapsed() + time;
        while self.elapsed() < end {
            self.step();
        }
    }

    /// Advances time until `what` holds, and returns how long that took.
    pub(crate) fn advance_until(&mut self, limit: Duration, what: impl Fn(&EventLog) -> bool) -> Duration {
        let begun = self.elapsed();
        while !what(&self.events) {
            let passed = self.elapsed() - begun;
            assert!(passed < limit, "seed {}: not within {limit:?}:\n{}", self.seed, self.events.text());
            self.step();
        }
        self.elapsed() - begun
    }

    fn set_link(&mut self, from: &str, to: &str, link_state: LinkState) {
        self.network.links(|links| links.set_state(ip(from), ip(to), link_state));
    }

    fn set_links(&mut self, one: &str, other: &str, link_state: LinkState) {
        self.set_link(one, other, link_state);
        self.set_link(other, one, link_state);
    }

    /// Drops all messages between the two hosts from now on.
    pub(crate) fn partition(&mut self, one: &str, other: &str) {
        self.set_links(one, other, LinkState::Cut);
    }

    /// Drops messages in one direction from now on.
    pub(crate) fn partition_one_way(&mut self, from: &str, to: &str) {
        self.set_link(from, to, LinkState::Cut);
    }

    /// Holds messages between the two hosts from now on.
    pub(crate) fn hold(&mut self, one: &str, other: &str) {
        self.set_links(one, other, LinkState::Held);
    }

    /// Holds messages in one direction from now on.
    pub(crate) fn hold_one_way(&mut self, from: &str, to: &str) {
        self.set_link(from, to, LinkState::Held);
    }

    /// Delivers messages between the two hosts again, including held ones.
    pub(crate) fn heal(&mut self, one: &str, other: &str) {
        self.set_links(one, other, LinkState::Open);
    }

    /// Drops the given fraction of messages between the two hosts from now on.
    pub(crate) fn set_loss(&mut self, one: &str, other: &str, share: f64) {
        for (from, to) in [(one, other), (other, one)] {
            self.network.links(|links| links.set_loss(ip(from), ip(to), share));
        }
    }

    /// Sets the latency between the two hosts; `None` restores the default.
    pub(crate) fn delay(&mut self, one: &str, other: &str, time: Option<Duration>) {
        for (from, to) in [(one, other), (other, one)] {
            self.network.links(|links| links.set_latency(ip(from), ip(to), time.map(|time| (time, time))));
        }
    }

    /// Sets a host's wall clock off by the given number of milliseconds.
    pub(crate) fn skew(&mut self, name: &str, ms: i64) {
        self.host_state(name).machine.skew(ms);
    }

    /// Sets the wall clocks of all hosts off by the given number of milliseconds.
    pub(crate) fn skew_all(&mut self, ms: i64) {
        self.hosts.values_mut().for_each(|state| state.machine.skew(ms));
    }

    /// Sets how long a host's background work waits to run.
    pub(crate) fn slow_down(&mut self, name: &str, pool_delay: Duration) {
        self.host_state(name).machine.slow_down(pool_delay);
    }

    /// Swaps the disks of two dead hosts.
    pub(crate) fn swap_disks(&mut self, one: &str, other: &str) {
        let (first, second) = (self.machine(one).disk(), self.machine(other).disk());
        self.machine(one).set_disk(second);
        self.machine(other).set_disk(first);
    }

    /// The machine of a host.
    pub(crate) fn machine(&mut self, name: &str) -> &mut Machine {
        &mut self.host_state(name).machine
    }

    /// Runs `task` in the node on a host, and advances until it has returned.
    pub(crate) fn with_coordinator<F: Future + 'static>(
        &mut self,
        name: &str,
        task: impl FnOnce(Arc<Coordinator>) -> F,
    ) -> F::Output {
        let state = self.host_state(name);
        let task = task(state.coordinator.borrow().upgrade().unwrap());
        let output = Rc::new(RefCell::new(None));
        let shared = Rc::clone(&output);
        state.process.as_ref().unwrap().spawn(async move { drop(shared.replace(Some(task.await))) });
        self.advance_until(Duration::from_secs(30), |_| output.borrow().is_some());
        output.take().unwrap()
    }

    /// Like [`World::with_coordinator`], for the node's backups.
    pub(crate) fn with_backups<F: Future + 'static>(
        &mut self,
        name: &str,
        task: impl FnOnce(Arc<Backups>) -> F,
    ) -> F::Output {
        let backups = self.host_state(name).backups.borrow().upgrade().unwrap();
        self.with_coordinator(name, |_| task(backups))
    }

    /// Has the node on a host run `job` at its next step. Does nothing unless it serves.
    pub(crate) fn run_in_node(&mut self, name: &str, job: impl FnOnce(&Coordinator) + 'static) {
        let state = self.host_state(name);
        let coordinator = state.coordinator.borrow().clone();
        if let Some(process) = &state.process {
            process.spawn(async move { coordinator.upgrade().map(|coordinator| job(&coordinator)) });
        }
    }

    /// Adds a task to the process on a host.
    pub(crate) fn spawn<F: Future + 'static>(&mut self, name: &str, task: F) -> JoinHandle<F::Output> {
        self.host_state(name).process.as_ref().unwrap().spawn(task)
    }

    /// Pauses a host until [`World::resume`].
    pub(crate) fn pause(&mut self, name: &str, pause: PauseKind) {
        self.host_state(name).pause = Some(pause);
        self.network.links(|links| links.set_open(ip(name), pause == PauseKind::Process));
    }

    /// Resumes a paused host.
    pub(crate) fn resume(&mut self, name: &str) {
        self.host_state(name).pause = None;
        self.network.links(|links| links.set_open(ip(name), true));
    }

    /// Kills the process on a host.
    pub(crate) fn crash(&mut self, name: &str, kind: CrashKind) {
        self.resume(name);
        Arc::clone(&self.network).close_in_order(|| {
            let state = self.host_state(name);
            state.process = None;
            state.machine.crash(kind);
        });
    }

    /// Whether a host has crashed and not been restarted.
    pub(crate) fn is_dead(&self, name: &str) -> bool {
        self.hosts[name].process.is_none()
    }

    /// Whether a host's main task has returned.
    pub(crate) fn has_ended(&self, name: &str) -> bool {
        self.hosts.get(name).and_then(|state| state.process.as_ref()).is_some_and(Process::has_ended)
    }

    /// Starts a host's main task again after a crash.
    pub(crate) fn restart(&mut self, name: &str) {
        let events = self.events.clone();
        let state = self.host_state(name);
        let boot = state.machine.start();
        state.pending_time = Duration::ZERO;
        let coordinator = Rc::clone(&state.coordinator);
        let backups = Rc::clone(&state.backups);
        state.process =
            Some(Process::start((state.main)(Host { name: name.to_owned(), boot, coordinator, backups, events })));
    }
}
