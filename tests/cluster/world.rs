//! Hosts on a network in a time of their own, what is done to them, and what happened.
//!
//! Time passes in steps of a millisecond: what has arrived is handed out, then each process runs, in an order that the seed
//! decides.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::future::Future;
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use annulus::codec::crc64;
use annulus::env::LocalFuture;
use annulus::env::memory::MemoryDisk;

use crate::faults::Dice;
use crate::links::Flow;
use crate::machine::{Death, Life, Machine, Pause};
use crate::net::{Network, ip};
use crate::process::Process;

/// What passes at once.
const STEP: Duration = Duration::from_millis(1);

/// What happened, in order: all that two runs of a seed must have in common.
#[derive(Clone, Default)]
pub(crate) struct Events {
    now: Rc<Cell<Duration>>,
    lines: Rc<RefCell<Vec<String>>>,
}

impl Events {
    /// Notes an event of `host`, with the time.
    pub(crate) fn note(&self, host: &str, what: &str) {
        self.lines.borrow_mut().push(format!("{:>9.3} {host}: {what}", self.now.get().as_secs_f64()));
    }

    /// How much time has passed in the world.
    pub(crate) fn now(&self) -> Duration {
        self.now.get()
    }

    /// How many events of `host` have `what` in them.
    pub(crate) fn count(&self, host: &str, what: &str) -> usize {
        let of_host = format!(" {host}: ");
        self.lines.borrow().iter().filter(|line| line.contains(&of_host) && line.contains(what)).count()
    }

    /// All of them, for people.
    pub(crate) fn text(&self) -> String {
        self.lines.borrow().join("\n")
    }

    /// A number that changes with any of them.
    pub(crate) fn digest(&self) -> u64 {
        crc64(self.text().as_bytes())
    }
}

/// What runs on a host gets this at each start.
pub(crate) struct Host {
    pub(crate) name: String,
    pub(crate) life: Life,
    pub(crate) events: Events,
}

impl Host {
    pub(crate) fn note(&self, what: &str) {
        self.events.note(&self.name, what);
    }
}

/// A host: a machine, and the process that runs on it.
struct Home {
    machine: Machine,
    software: Box<dyn Fn(Host) -> LocalFuture>,
    process: Option<Process>,
    pause: Option<Pause>,
    /// What has passed of its time, and its process has not run yet.
    owed: Duration,
}

impl Home {
    fn step(&mut self) {
        self.owed += self.machine.pass(STEP, self.pause);
        if self.pause.is_some() {
            return;
        }
        // A runtime's time passes in whole milliseconds.
        let whole = Duration::from_millis(self.owed.as_millis() as u64);
        if let Some(process) = self.process.as_mut().filter(|_| !whole.is_zero()) {
            process.miss(whole.saturating_sub(STEP));
            process.run(STEP);
        }
        self.owed -= whole;
    }
}

/// Hosts and their network.
pub(crate) struct World {
    seed: u64,
    order: Dice,
    pub(crate) network: Arc<Network>,
    homes: BTreeMap<String, Home>,
    pub(crate) events: Events,
}

impl World {
    /// A world without hosts, in which messages take 0.1 to 2 ms.
    pub(crate) fn new(seed: u64) -> World {
        let network = Arc::new(Network::new(seed ^ 0x6e65_7477));
        World { seed, order: Dice(seed), network, homes: BTreeMap::new(), events: Events::default() }
    }

    /// Adds a host and starts `software` on it, with a machine of its own; again at each restart.
    pub(crate) fn host<F, Fut>(&mut self, name: &str, software: F)
    where
        F: Fn(Host) -> Fut + 'static,
        Fut: Future<Output = ()> + 'static,
    {
        self.host_with(name, None, software);
    }

    /// The same with a disk that another machine had, if there is one.
    pub(crate) fn host_with<F, Fut>(&mut self, name: &str, disk: Option<MemoryDisk>, software: F)
    where
        F: Fn(Host) -> Fut + 'static,
        Fut: Future<Output = ()> + 'static,
    {
        let seed = self.seed.wrapping_add(1 + self.homes.len() as u64);
        let mut machine = Machine::new(seed, self.elapsed(), ip(name), &self.network);
        if let Some(disk) = disk {
            machine.set_disk(disk);
        }
        let software = Box::new(move |host| Box::pin(software(host)) as LocalFuture);
        let home = Home { machine, software, process: None, pause: None, owed: Duration::ZERO };
        assert!(self.homes.insert(name.to_owned(), home).is_none(), "there is a host {name}");
        self.restart(name);
    }

    /// Whether there is such a host.
    pub(crate) fn has(&self, name: &str) -> bool {
        self.homes.contains_key(name)
    }

    fn home(&mut self, name: &str) -> &mut Home {
        self.homes.get_mut(name).unwrap_or_else(|| panic!("there is no host {name}"))
    }

    /// The address of a host, with a port.
    pub(crate) fn address(&self, name: &str, port: u16) -> SocketAddr {
        SocketAddr::new(ip(name), port)
    }

    /// Notes what is done to the world.
    pub(crate) fn note(&self, what: &str) {
        self.events.note("world", what);
    }

    /// How much time has passed.
    pub(crate) fn elapsed(&self) -> Duration {
        self.events.now()
    }

    fn step(&mut self) {
        let now = self.elapsed() + STEP;
        self.events.now.set(now);
        self.network.deliver(now);
        let mut homes: Vec<&mut Home> = self.homes.values_mut().collect();
        while !homes.is_empty() {
            let next = self.order.below(homes.len() as u64) as usize;
            homes.swap_remove(next).step();
        }
    }

    /// Lets time pass.
    pub(crate) fn pass(&mut self, time: Duration) {
        let end = self.elapsed() + time;
        while self.elapsed() < end {
            self.step();
        }
    }

    /// Lets time pass until `what` happens; answers how long it took.
    pub(crate) fn until(&mut self, limit: Duration, what: impl Fn(&Events) -> bool) -> Duration {
        let begun = self.elapsed();
        while !what(&self.events) {
            let passed = self.elapsed() - begun;
            assert!(passed < limit, "seed {}: not within {limit:?}:\n{}", self.seed, self.events.text());
            self.step();
        }
        self.elapsed() - begun
    }

    fn set_flow(&mut self, from: &str, to: &str, flow: Flow) {
        self.network.links(|links| links.set_flow(ip(from), ip(to), flow));
    }

    fn set_both(&mut self, one: &str, other: &str, flow: Flow) {
        self.set_flow(one, other, flow);
        self.set_flow(other, one, flow);
    }

    /// Messages between the two are lost from now on.
    pub(crate) fn partition(&mut self, one: &str, other: &str) {
        self.set_both(one, other, Flow::IsLost);
    }

    /// Messages from the one to the other are lost from now on; the other way they arrive.
    pub(crate) fn partition_one_way(&mut self, from: &str, to: &str) {
        self.set_flow(from, to, Flow::IsLost);
    }

    /// Messages between the two wait from now on.
    pub(crate) fn hold(&mut self, one: &str, other: &str) {
        self.set_both(one, other, Flow::Waits);
    }

    /// Messages between the two arrive again, and those that waited.
    pub(crate) fn heal(&mut self, one: &str, other: &str) {
        self.set_both(one, other, Flow::Arrives);
    }

    /// Such a share of the messages between the two is lost from now on.
    pub(crate) fn lose(&mut self, one: &str, other: &str, share: f64) {
        for (from, to) in [(one, other), (other, one)] {
            self.network.links(|links| links.set_loss(ip(from), ip(to), share));
        }
    }

    /// Every message between the two takes `time`; nothing: as long as at first.
    pub(crate) fn delay(&mut self, one: &str, other: &str, time: Option<Duration>) {
        for (from, to) in [(one, other), (other, one)] {
            self.network.links(|links| links.set_latency(ip(from), ip(to), time.map(|time| (time, time))));
        }
    }

    /// The wall clock of a host is set, so many milliseconds off.
    pub(crate) fn skew(&mut self, name: &str, ms: i64) {
        self.home(name).machine.skew(ms);
    }

    /// The wall clocks of all hosts are set, so many milliseconds off.
    pub(crate) fn skew_all(&mut self, ms: i64) {
        self.homes.values_mut().for_each(|home| home.machine.skew(ms));
    }

    /// Work in the background of a host waits for its turn so long from now on.
    pub(crate) fn slow_down(&mut self, name: &str, turn: Duration) {
        self.home(name).machine.slow_down(turn);
    }

    /// Puts the disk of each of two dead hosts into the other.
    pub(crate) fn swap_disks(&mut self, one: &str, other: &str) {
        let (first, second) = (self.machine(one).disk(), self.machine(other).disk());
        self.machine(one).set_disk(second);
        self.machine(other).set_disk(first);
    }

    /// What is done to the machine of a host.
    pub(crate) fn machine(&mut self, name: &str) -> &mut Machine {
        &mut self.home(name).machine
    }

    /// A host stands still until it [goes on](World::go_on).
    pub(crate) fn pause(&mut self, name: &str, pause: Pause) {
        self.home(name).pause = Some(pause);
        self.network.links(|links| links.set_open(ip(name), pause == Pause::Process));
    }

    /// A host runs again.
    pub(crate) fn go_on(&mut self, name: &str) {
        self.home(name).pause = None;
        self.network.links(|links| links.set_open(ip(name), true));
    }

    /// Ends what runs on a host.
    pub(crate) fn crash(&mut self, name: &str, death: Death) {
        self.go_on(name);
        let home = self.home(name);
        home.process = None;
        home.machine.die(death);
    }

    /// Whether what ran on a host has ended by itself.
    pub(crate) fn has_ended(&self, name: &str) -> bool {
        self.homes.get(name).and_then(|home| home.process.as_ref()).is_some_and(Process::has_ended)
    }

    /// Starts a host's software again after its crash.
    pub(crate) fn restart(&mut self, name: &str) {
        let events = self.events.clone();
        let home = self.home(name);
        let life = home.machine.start();
        home.owed = Duration::ZERO;
        home.process = Some(Process::start((home.software)(Host { name: name.to_owned(), life, events })));
    }
}
