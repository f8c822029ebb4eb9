//! Runs the rounds of one seed, and checks the history of each.

mod availability;
mod backups;
mod early;
mod events;
mod pairs;
mod replicas;
mod schedules;
mod storage;
mod upgrade;

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use annulus_env::sim::OperationKind;
use annulus_kv::thresholds::Threshold;
use tokio::task::JoinHandle;

use crate::oracle::clients::Round;
use crate::oracle::history::{Command, Form, Operation, Outcome, PADDING, Request};
use crate::oracle::impairments::{Impairment, Impairments};
use crate::oracle::mix::{Feature, Mix};
use crate::oracle::model::Tolerance;
use crate::oracle::outage::{Outage, SECOND_FAULTS};
use crate::oracle::report::verify;
use crate::oracle::run::pairs::Overlap;
#[cfg(debug_assertions)]
use crate::oracle::thresholds::SmallThresholds;
use crate::oracle::workload::Workload;
use crate::sim::cluster::{Cluster, with_reactors};
use crate::sim::faults::{Fault, Rng, node_name};
use crate::sim::machine::CrashKind;
use crate::sim::world::Host;

const CLIENTS: &str = "clients";
/// A little more than a memtable holds.
const FILLER_BYTES: usize = 1_200_000;
/// The keys of one MSET. With the smallest frames, each takes three round trips of its own.
const FILLER_KEYS: usize = 50;
/// All commands must succeed through all nodes this soon after the faults end. Reconnecting can take 20 seconds.
const RECOVERY_LIMIT: Duration = Duration::from_secs(30);
/// No command that is sent this long after the last fault may fail, not even once.
const QUIET_TIME: Duration = Duration::from_secs(15);
/// Longest time for a rebalance or the repair of a restored node.
const BACKGROUND_LIMIT: Duration = Duration::from_secs(120);
/// By how much the nodes' times may differ before the first fault, and after it, when `max-clock-skew` is the bound.
const HEALTHY_SKEW_MS: i64 = 25;
const MAX_SKEW_MS: i64 = 500;
/// Time from a delete until its tombstone is collected.
const PURGE_DELAY_MS: u64 = 12_000;
/// The leader of this key's partition executes the transactions that span partitions.
const KEY_IN_FIRST_SLOT: &str = "06S";

pub(crate) struct Run {
    mix: Mix,
    rng: Rng,
    cluster: Cluster,
    host: Rc<Host>,
    rounds: Vec<Rc<Round>>,
    clients: Vec<JoinHandle<()>>,
    /// How many of the running clients only fill memtables.
    fillers: Rc<Cell<usize>>,
    /// Whether there has been no fault or overload, so that no request may fail.
    is_healthy: bool,
    impairments: Impairments,
    /// The nodes that the current long events happen to. They may be down at any time.
    victims: Vec<usize>,
    overlap: Option<Overlap>,
    /// Keys outside the histories, which make repairs and moves last.
    ballast: Vec<String>,
    /// Dropped after the cluster.
    #[cfg(debug_assertions)]
    thresholds: SmallThresholds,
}

impl Run {
    pub(crate) fn start(mix: Mix) -> Run {
        let mut rng = Rng(mix.seed ^ 0x0072_756e);
        #[cfg(debug_assertions)]
        let thresholds = SmallThresholds::draw(&mix);
        let mut cluster = Cluster::with_nodes(mix.nodes, mix.seed, with_reactors(mix.seed, mix.settings(&mut rng)));
        let slot = Rc::new(RefCell::new(None));
        let shared = Rc::clone(&slot);
        cluster.world.add_host(CLIENTS, move |host| {
            shared.replace(Some(Rc::new(host)));
            async {}
        });
        Run {
            mix,
            rng,
            cluster,
            host: slot.take().unwrap(),
            rounds: Vec::new(),
            clients: Vec::new(),
            fillers: Rc::default(),
            is_healthy: true,
            impairments: Impairments::default(),
            victims: Vec::new(),
            overlap: None,
            ballast: Vec::new(),
            #[cfg(debug_assertions)]
            thresholds,
        }
    }

    pub(crate) fn complete(mut self) {
        if self.mix.has(Feature::HeldLevel) {
            self.expect_held_level();
        }
        if self.mix.has(Feature::GroupLeaders) {
            self.cluster.expect_ok(0, "RING CONFIG SET cluster-mode no");
        }
        (0..self.mix.healthy_rounds()).for_each(|_| self.plain_round());
        if self.mix.has(Feature::ClientPauses) {
            (0..2).for_each(|_| self.client_pause_round());
        }
        let mut kinds = self.mix.faults();
        while !kinds.is_empty() {
            let kind = kinds.swap_remove(self.rng.below(kinds.len() as u64) as usize);
            self.run_fault(kind);
            self.plain_round();
        }
        if !self.is_healthy && !self.mix.is_focused() {
            self.quiet_round();
        }
        self.compare_replicas(&[]);
        self.read_old_keys();
        self.await_eviction();
        let all = Vec::from_iter(self.rounds.iter().flat_map(|round| round.history.take()));
        let failed = all.iter().filter(|operation| operation.outcome.is_failure()).count();
        println!("{} rounds, {} requests, {failed} failed, {:?}", self.rounds.len(), all.len(), self.now());
    }

    fn run_fault(&mut self, kind: Feature) {
        use Feature::*;
        self.begin_fault();
        // These overload or disturb more than a minority.
        if matches!(kind, Backlog | SlowWriters | ClosedConnections | EarlyCommits) {
            self.impair([Impairment::Cluster]);
        }
        match kind {
            Pairs => self.pair_round(self.mix.pair()),
            Joins | Replacements | Decommissions | Regroups | Damage | FileDamage => self.event_round(kind),
            Finalize => self.finalize(),
            Backlog => self.backlog_round(),
            Stalls => self.stall_round(),
            SlowWriters => self.slow_writer_round(),
            ClosedConnections => self.closing_round(),
            StrandedSets => self.stranded_round(),
            EarlyCommits => self.early_commit_round(),
            kind => self.fault_round(kind),
        }
        self.impairments.end_all(self.now() + QUIET_TIME);
    }

    fn begin_fault(&mut self) {
        self.is_healthy = false;
        if !self.mix.has(Feature::Availability) {
            self.impair([Impairment::Cluster]);
        }
    }

    /// Waits until no command may fail any more, and then takes each path through each node.
    fn quiet_round(&mut self) {
        self.await_quiet();
        let round = self.begin_round();
        self.start_clients(&round);
        self.end_round(&round, &self.cluster.nodes());
    }

    /// Lets the earlier faults pass, and waits until no command may fail any more.
    fn await_quiet(&mut self) {
        self.impairments.end_all(self.now() + QUIET_TIME);
        self.advance(self.impairments.quiet_from().saturating_sub(self.now()).as_millis() as u64);
    }

    fn now(&self) -> Duration {
        self.cluster.world.elapsed()
    }

    fn random_node(&mut self) -> &'static str {
        node_name(self.rng.pick(&self.cluster.nodes()))
    }

    /// The nodes that no long event happens to.
    fn bystanders(&self) -> Vec<usize> {
        self.cluster.nodes().into_iter().filter(|node| !self.victims.contains(node)).collect()
    }

    fn first_bystander(&self) -> usize {
        self.bystanders()[0]
    }

    fn bystander(&mut self) -> usize {
        self.rng.pick(&self.bystanders())
    }

    /// Advances time. The process of a node that has stopped exits.
    fn advance(&mut self, ms: u64) {
        for _ in 0..ms {
            self.cluster.world.advance(Duration::from_millis(1));
            self.flush_some_memtables();
            for node in self.cluster.nodes() {
                if self.cluster.world.has_ended(node_name(node)) {
                    self.cluster.inject(Fault::Die(node, CrashKind::Kill));
                }
            }
        }
    }

    fn advance_up_to(&mut self, ms: u64) {
        let drawn = self.rng.below(ms);
        self.advance(drawn);
    }

    fn spawn(&mut self, client: impl Future + 'static) {
        self.clients.push(self.cluster.world.spawn(CLIENTS, async { drop(client.await) }));
    }

    fn set_script_time(&mut self, ms: u64) {
        for node in self.cluster.nodes() {
            self.cluster.world.machine(node_name(node)).cpu().set_script_time(Duration::from_millis(ms));
        }
    }

    fn begin_round(&mut self) -> Rc<Round> {
        // These few clients would never make a node busy.
        #[cfg(debug_assertions)]
        annulus_kv::planted::force_spreading(self.mix.seed % 3 != self.rounds.len() as u64 % 3);
        let mut workload = Workload::new(&self.mix, self.rounds.len(), Rng(self.rng.next()));
        if self.overlap.is_some() {
            workload.forbid_flushes();
        }
        let declares_keys = !self.mix.has(Feature::UndeclaredKeys) || self.rng.one_in(2);
        let round = Rc::new(Round::new(&self.host, workload, declares_keys));
        round.history.replace(self.pending_flushes());
        round.judged.set(round.history.borrow().len());
        self.rounds.push(Rc::clone(&round));
        let script_ms = self.rng.pick(&[5, 40, 150]);
        self.set_script_time(if self.mix.has(Feature::SlowScripts) { script_ms } else { 0 });
        // Uneven latencies let a request overtake the replication of an earlier one.
        let longest_ms = self.rng.pick(if self.mix.has(Feature::UnevenLinks) { &[8, 12] } else { &[0, 0, 3, 8] });
        self.draw_latencies(&[0, longest_ms]);
        if self.mix.has(Feature::SlowDisks) && self.mix.nodes > 1 {
            let slower = node_name(self.mix.seed as usize % self.mix.nodes);
            self.cluster.world.machine(slower).set_disk_latency(OperationKind::Sync, Duration::from_millis(25));
        }
        if self.mix.has(Feature::Publish) {
            let subscriber = Rc::clone(&round).subscribe(self.random_node());
            let task = self.cluster.world.spawn(CLIENTS, subscriber);
            self.cluster.world.advance_until(RECOVERY_LIMIT, |_| round.is_subscribed.get() || task.is_finished());
        }
        if self.mix.has(Feature::FullMemtables) && self.rng.one_in(4) {
            self.fill_memtables(&round, 1);
        }
        round
    }

    /// Gives each link one of these latencies. Zero stands for the default.
    fn draw_latencies(&mut self, choices_ms: &[u64]) {
        for one in self.cluster.nodes() {
            for other in 0..one {
                let latency = Some(Duration::from_millis(self.rng.pick(choices_ms))).filter(|time| !time.is_zero());
                self.cluster.world.delay(node_name(one), node_name(other), latency);
            }
        }
    }

    fn draw_disk_times(&mut self, choices_ms: &[u64]) {
        for node in self.cluster.nodes().into_iter().filter(|_| self.mix.has(Feature::SlowDisks)) {
            self.cluster.world.slow_down(node_name(node), Duration::from_millis(self.rng.pick(choices_ms)));
        }
    }

    /// Lets the flushes of some nodes fall behind, so that flow control is active for the next seconds.
    fn overload_flushes(&mut self, round: &Rc<Round>) {
        self.impair([Impairment::Cluster]);
        self.draw_flush_times(&[0, 100, 150]);
        self.fill_memtables(round, 5);
        self.advance(1000);
        self.fill_memtables(round, 1);
        self.start_clients(round);
        self.advance_up_to(300);
        self.draw_flush_times(&[0]);
    }

    fn draw_flush_times(&mut self, choices_ms: &[u64]) {
        for node in self.cluster.nodes() {
            self.cluster.world.machine(node_name(node)).cpu().set_flush_step_ms(self.rng.pick(choices_ms));
        }
    }

    fn fill_memtables(&mut self, round: &Rc<Round>, count: usize) {
        let value_bytes = if self.mix.has(Feature::SizeLimits) { 1000 } else { 200_000 };
        let (node, keys) = (self.random_node(), count * FILLER_BYTES / value_bytes);
        for first in (0..keys).step_by(FILLER_KEYS) {
            let names = (first..keys.min(first + FILLER_KEYS)).map(|number| format!("{{filler}}{number}"));
            let filler = Rc::clone(round).fill(node, names.collect(), value_bytes);
            let running = Rc::clone(&self.fillers);
            running.update(|count| count + 1);
            self.spawn(async move {
                filler.await;
                running.update(|count| count - 1);
            });
        }
    }

    /// The recent flushes with an unknown outcome, which may still remove the keys of a new round.
    fn pending_flushes(&self) -> Vec<Operation> {
        let oldest_ms = self.now().saturating_sub(RECOVERY_LIMIT).as_millis() as i64;
        let Some(history) = self.rounds.last().map(|round| round.history.borrow()) else { return Vec::new() };
        let pending = history.iter().filter(|one| one.is_unknown_write() && has_flush(one) && one.call_ms >= oldest_ms);
        let request = Request::parse(Form::Plain, "FLUSHALL");
        pending.map(|flush| Operation { connection: 0, request: request.clone(), ..flush.clone() }).collect()
    }

    fn start_clients(&mut self, round: &Rc<Round>) {
        for _ in 0..2 + self.rng.below(4) {
            let count = if self.mix.has(Feature::ReadBack) { 2 } else { 0 };
            let read_nodes = Vec::from_iter((0..count).map(|_| self.random_node()));
            let client = Rc::clone(round).work(self.random_node(), read_nodes, Rng(self.rng.next()));
            self.spawn(client);
        }
    }

    /// Returns how long only fillers have run. With the smallest frames they take thousands of round trips, one after another.
    fn await_clients(&mut self, round: &Round, deadline: Duration) -> Duration {
        let mut filling = Duration::ZERO;
        while !self.clients.iter().all(JoinHandle::is_finished) {
            if self.clients.iter().filter(|client| !client.is_finished()).count() == self.fillers.get() {
                filling += Duration::from_millis(1);
            }
            if self.now() > deadline + filling.min(BACKGROUND_LIMIT) {
                let details = [last_failures(round), self.reported_problems().join("\n")].join("\n");
                self.fail(&format!("commands still fail or hang after {RECOVERY_LIMIT:?}:\n{details}"));
            }
            self.advance(1);
        }
        self.clients.clear();
        filling
    }

    /// Runs a client whose requests are in no history, and returns its result.
    fn await_client<T: 'static>(&mut self, client: impl Future<Output = Option<T>> + 'static) -> Option<T> {
        let result = Rc::new(RefCell::new(None));
        let shared = Rc::clone(&result);
        self.spawn(async move { shared.replace(client.await) });
        self.await_clients(&Rc::clone(self.rounds.last().unwrap()), self.now() + RECOVERY_LIMIT);
        result.take()
    }

    /// Waits for the clients, requires that reads succeed and that writes succeed through `nodes`, and checks the history.
    fn end_round(&mut self, round: &Rc<Round>, nodes: &[usize]) {
        let mut deadline = self.now() + RECOVERY_LIMIT;
        deadline += self.await_clients(round, deadline);
        let workload = round.workload.borrow();
        let reads = (node_name(self.bystander()), workload.reads());
        let probes = nodes.iter().map(|node| (node_name(*node), [workload.probes(), workload.reads()].concat()));
        for (node, requests) in [reads].into_iter().chain(probes) {
            self.spawn(Rc::clone(round).retry_all(node, requests));
            self.await_clients(round, deadline);
        }
        // Beyond a frame, the messages of a transaction on other keys may come between.
        let splits_messages = Threshold::FrameBytes.get() < 8 << 10;
        let tolerance = Tolerance {
            clock_ms: if self.is_healthy { HEALTHY_SKEW_MS } else { MAX_SKEW_MS },
            slot_order: self.mix.has(Feature::SlotOrdering),
            subscriber_count: !self.is_healthy,
            message_order: !self.is_healthy || !self.mix.has(Feature::MessageOrder) || splits_messages,
            time_order: !self.is_healthy && self.mix.has(Feature::ClockSteps),
            evictable: self.mix.evictable(),
        };
        if let Err(report) = verify(&round.history.borrow(), tolerance) {
            self.fail(&report);
        }
        self.check_availability(round);
    }

    fn plain_round(&mut self) {
        let round = self.begin_round();
        self.start_clients(&round);
        self.end_round(&round, &[]);
    }

    /// The clients work when the faults begin, at some time while they last, and when they end.
    fn fault_round(&mut self, kind: Feature) {
        let mut nodes = self.cluster.nodes();
        let victim = if self.rng.one_in(2) { self.executor() } else { self.rng.pick(&nodes) };
        let mut outages = vec![Outage::prepare(&mut self.cluster, kind, victim)];
        nodes.retain(|node| *node != victim);
        let second = self.rng.pick(&SECOND_FAULTS);
        if self.mix.has(second) && !nodes.is_empty() {
            let outage = Outage::prepare(&mut self.cluster, second, self.rng.pick(&nodes));
            outages.insert(self.rng.below(2) as usize, outage);
        }
        let round = self.begin_round();
        if self.mix.has(Feature::FullMemtables) && !self.mix.has(Feature::SizeLimits) && self.rng.one_in(4) {
            self.overload_flushes(&round);
        }
        let has_lagging_replica = kind == Feature::Restores && self.mix.has(Feature::LaggingReplica);
        if has_lagging_replica {
            self.leave_behind(&round, &nodes);
        }
        self.draw_disk_times(&[1, 5, 20]);
        for outage in &mut outages {
            self.start_clients(&round);
            self.advance(5);
            self.advance_up_to(40);
            let impairments = outage.begin(&mut self.cluster, &self.mix, &mut self.rng);
            self.impair(impairments);
        }
        if kind == Feature::FullDisks {
            (0..2).for_each(|_| self.fill_memtables(&round, 1));
        }
        let longest_ms = self.rng.pick(&[50, 500, 3000]);
        self.advance_up_to(longest_ms);
        self.start_clients(&round);
        self.advance_up_to(longest_ms);
        self.draw_disk_times(&[1]);
        if has_lagging_replica {
            self.cluster.inject(Fault::Heal);
        }
        outages.into_iter().for_each(|outage| outage.end(&mut self.cluster));
        self.advance_up_to(50);
        self.start_clients(&round);
        self.end_round(&round, &self.cluster.nodes());
        if kind == Feature::Restores {
            self.work_until(victim, "INFO persistence", |info| info.contains("data_setback:none"));
        }
    }

    /// Lets one of `nodes` miss some writes, and keeps the rest of them from repairing it.
    fn leave_behind(&mut self, round: &Rc<Round>, nodes: &[usize]) {
        let lagging = self.rng.pick(nodes);
        self.impair([Impairment::Failure, Impairment::Absence(lagging)]);
        self.cluster.inject(Fault::Die(lagging, CrashKind::Kill));
        self.start_clients(round);
        self.advance(300);
        for other in nodes.iter().filter(|other| **other != lagging) {
            self.cluster.inject(Fault::Hold(lagging, *other));
        }
        self.cluster.inject(Fault::Start(lagging));
    }

    fn executor(&mut self) -> usize {
        self.leader_of(KEY_IN_FIRST_SLOT)
    }

    /// The reply to RING KEY, which names the replicas in leader order.
    fn placement_of(&mut self, key: &str) -> String {
        self.cluster.ask(self.first_bystander(), &format!("RING KEY {key}"))
    }

    fn leader_of(&mut self, key: &str) -> usize {
        let reply = self.placement_of(key);
        let position = |node: &usize| reply.find(&format!("\r\n{}\r\n", node_name(*node))).unwrap_or(usize::MAX);
        self.cluster.nodes().into_iter().min_by_key(position).unwrap()
    }

    fn wait_until(&mut self, event: &str, mut has_happened: impl FnMut(&mut Run) -> bool) {
        let deadline = self.now() + BACKGROUND_LIMIT;
        while !has_happened(self) {
            if self.now() > deadline {
                self.fail(&format!("not within {BACKGROUND_LIMIT:?}: {event}"));
            }
            self.advance(200);
        }
    }

    /// Runs rounds until a node's reply to `command` satisfies `is_done`.
    fn work_until(&mut self, node: usize, command: &str, is_done: impl Fn(&str) -> bool) {
        let deadline = self.now() + BACKGROUND_LIMIT;
        loop {
            match self.cluster.try_ask(node, command) {
                Some(reply) if is_done(&reply) => return,
                reply if self.now() > deadline => self.fail(&format!("{command} still returns {reply:?}")),
                _ if self.rng.one_in(5) => self.plain_round(),
                _ => self.advance(200),
            }
        }
    }

    /// Checks that the keys since the last flush have survived all later faults, and that no deleted one is back.
    fn read_old_keys(&mut self) {
        if self.mix.has(Feature::Purges) && self.rng.one_in(3) {
            self.advance(PURGE_DELAY_MS);
        }
        let flushed = self.rounds.iter().rposition(|round| round.history.borrow().iter().any(has_flush));
        for round in self.rounds.clone().split_off(flushed.unwrap_or(0)) {
            self.end_round(&round, &[]);
        }
    }

    fn fail(&self, problem: &str) -> ! {
        let events = self.cluster.world.events.text();
        let faults = Vec::from_iter(events.lines().filter(|line| !line.contains(" client: ")).skip(self.mix.nodes));
        let seed = self.mix.seed;
        #[cfg(debug_assertions)]
        println!("{:?}", self.thresholds);
        panic!(
            "seed {seed}: {problem}\nfaults:\n{}\nreplay with ANNULUS_CLUSTER_SEED={seed} ANNULUS_CLUSTER_SEEDS=1",
            faults.join("\n")
        );
    }
}

fn has_flush(operation: &Operation) -> bool {
    matches!(operation.outcome, Outcome::Replied(_) | Outcome::Unknown(_))
        && operation.request.commands.iter().any(Command::is_flush)
}

fn last_failures(round: &Round) -> String {
    let history = round.history.borrow();
    let lines = Vec::from_iter(history.iter().filter(|one| one.outcome.is_failure()).map(Operation::to_string));
    lines[lines.len().saturating_sub(10)..].join("\n").replace(PADDING, "")
}
