//! Plain writes (SET, DEL, RENAME, COPY, the STORE commands), read-modify-writes and reads on one key, from several clients, in
//! pipelines and transactions, while the key's leader changes. Every history must be linearizable.
//!
//! A run is a series of rounds. Each round has a fresh key and a short burst of random requests, so that they overlap and the
//! checker's search stays small. Every element is written once, so one that is popped twice or comes back is noticed.
//!
//! `ANNULUS_CLUSTER_SEEDS` sets the number of runs, `ANNULUS_CLUSTER_SEED` the first seed.

use std::time::Duration;

use crate::checkers::linearizability::STRIDE;
use crate::scenarios::random_registers::env_number;
use crate::sim::cluster::Overrides;
use crate::sim::faults::{Fault, Rng};
use crate::sim::machine::{CrashKind, PauseKind};
use crate::sim::schedule_runner::{ModelledCommand, Pipeline, ScheduleRunner};

/// Two elements are enough to store a collection in chunks.
const SMALL_CHUNKS: Overrides = &[("collection-inline-max", "64")];
const LARGE_ELEMENT_BYTES: usize = 40;
/// Long enough for the failure detector to notice a cut link.
const DETECTION: Duration = Duration::from_secs(5);
/// Latency of a slow link. Requests are sent within one round trip of it, so that they overlap.
const SLOW_MS: u64 = 30;

/// The commands of one data type. `#` is a new value; see [`Generator::replacement`] for RENAME, COPY and STORE.
struct Commands {
    /// Read-modify-writes; the first one can create the key.
    updates: &'static [&'static str],
    plain_writes: &'static [&'static str],
    read: &'static str,
}

const LIST: Commands = Commands {
    updates: &["RPUSH #", "RPOP", "RPOP", "LPOP"],
    plain_writes: &["DEL", "DEL", "DEL", "RENAME list", "RENAME list tagged", "COPY list", "STORE list"],
    read: "LRANGE 0 -1",
};
const SET: Commands = Commands {
    updates: &["SADD #", "SADD #", "SADD #", "EXPIRE 100000"],
    plain_writes: &["DEL", "DEL", "DEL", "RENAME set", "COPY set", "STORE set", "STORE set tagged"],
    read: "SMEMBERS",
};
const STRING: Commands =
    Commands { updates: &["INCR", "INCR", "GETDEL", "SET # NX"], plain_writes: &["DEL", "SET #"], read: "GET" };

/// The script of `EVAL`. It acts as INCR does, but its last write carries no ballot.
const INCR_AND_VSET: &str =
    "local n = redis.call('incr', KEYS[1]) redis.call('vset', KEYS[1], redis.call('vget', KEYS[1])[1], n) return n";

/// The faults of a run. The key's replicas are nodes 0, 1 and 2, in this order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Scenario {
    Healthy,
    /// Nodes 0 and 1 cannot reach each other, so they keep deposing each other through node 2.
    TwoLeaders,
    /// The leader crashes or pauses in the middle of each round, and then returns.
    Failover,
}

enum Event {
    Request(usize, Pipeline),
    Fault(Fault),
}

struct Round {
    /// Gives the key its first value, and makes this node its leader if it can be.
    first: (usize, Pipeline),
    /// Events with their times in milliseconds, in order.
    events: Vec<(u64, Event)>,
}

/// Generates rounds. `$key` in a command stands for the key of its round.
struct Generator {
    rng: Rng,
    tag: String,
    element_bytes: usize,
    values: u64,
    /// Commands that create the source keys of RENAME, COPY and the STORE commands.
    sources: Vec<String>,
}

impl Generator {
    fn round(&mut self, scenario: Scenario) -> Round {
        let types: &[&Commands] = match self.rng.below(8) {
            0..3 => &[&LIST],
            3..6 => &[&SET],
            6 => &[&STRING],
            _ => &[&LIST, &SET, &STRING],
        };
        let leader = if scenario == Scenario::TwoLeaders { self.pick(&[0, 1]) } else { 0 };
        let first = (leader, self.pipeline(&[types[0].updates[0]; 3]));
        let mut events = self.faults(scenario, leader);
        for _ in 0..3 + self.rng.below(3) {
            let count = self.pick(&[1, 1, 2, 2, 3]);
            let templates: Vec<&str> = (0..count).map(|_| self.template(types)).collect();
            let pipeline = Pipeline { is_transaction: self.rng.below(8) == 0, ..self.pipeline(&templates) };
            // The other nodes begin while the answers to the leader's first requests are in flight.
            let node = self.pick(&[leader, leader, leader, 1 - leader, 1 - leader, 2]);
            let at = if node == leader { self.rng.below(2 * SLOW_MS) } else { SLOW_MS + self.rng.below(SLOW_MS) };
            events.push((at, Event::Request(node, pipeline)));
        }
        events.sort_by_key(|(at, _)| *at);
        Round { first, events }
    }

    fn faults(&mut self, scenario: Scenario, leader: usize) -> Vec<(u64, Event)> {
        let mut faults = Vec::new();
        for (one, other) in [(0, 1), (0, 2), (1, 2)] {
            let ms = match scenario {
                Scenario::TwoLeaders if one == leader => SLOW_MS,
                Scenario::TwoLeaders => 1,
                _ => self.pick(&[1, 10, SLOW_MS]),
            };
            faults.push((0, Fault::Delay(one, other, ms)));
        }
        if scenario == Scenario::Failover {
            let (away, back) = match self.rng.below(3) {
                0 => (Fault::Die(leader, CrashKind::Kill), Fault::Start(leader)),
                1 => (Fault::Die(leader, CrashKind::Power), Fault::Start(leader)),
                _ => (Fault::Pause(leader, PauseKind::Process), Fault::GoOn(leader)),
            };
            let at = self.rng.below(4 * SLOW_MS);
            faults.extend([(at, away), (at + self.pick(&[20, 200, 1500]), back)]);
        }
        faults.into_iter().map(|(at, fault)| (at, Event::Fault(fault))).collect()
    }

    /// Plain writes are rarer than updates, because each one destroys the evidence of what came before it.
    fn template(&mut self, types: &[&Commands]) -> &'static str {
        let commands = self.pick(types);
        match self.rng.below(12) {
            0 => commands.read,
            1..4 => self.pick(commands.plain_writes),
            _ => self.pick(commands.updates),
        }
    }

    fn pipeline(&mut self, templates: &[&str]) -> Pipeline {
        Pipeline { commands: templates.iter().map(|template| self.command(template)).collect(), is_transaction: false }
    }

    fn command(&mut self, template: &str) -> ModelledCommand {
        if let [name @ ("RENAME" | "COPY" | "STORE"), kind, ref rest @ ..] = template.split(' ').collect::<Vec<_>>()[..]
        {
            let tag = if rest == ["tagged"] { self.tag.clone() } else { String::new() };
            return self.replacement(name, kind, &tag);
        }
        if template == "DEL" {
            // A DEL of one key would be an update.
            return ModelledCommand { line: "DEL $key absent".into(), modelled: "DEL".into() };
        }
        if template == "EVAL" {
            return ModelledCommand { line: format!("EVAL \"{INCR_AND_VSET}\" 1 $key"), modelled: "INCR".into() };
        }
        let value = if template.starts_with("SET") { self.number().to_string() } else { self.element() };
        on_key(&template.replace('#', &value))
    }

    /// A command that replaces the key with a new set or list. Without the key's tag its source is in another slot, which makes it a
    /// plain write.
    fn replacement(&mut self, name: &str, kind: &str, tag: &str) -> ModelledCommand {
        let source = format!("{tag}source-{}", self.sources.len());
        let elements = format!("{} {}", self.element(), self.element());
        self.sources.push(format!("{} {source} {elements}", if kind == "set" { "SADD" } else { "RPUSH" }));
        let line = match (name, kind) {
            ("RENAME", _) => format!("RENAME {source} $key"),
            ("COPY", _) => format!("COPY {source} $key REPLACE"),
            (_, "set") => format!("SUNIONSTORE $key {source}"),
            _ => format!("SORT {source} ALPHA STORE $key"),
        };
        ModelledCommand { line, modelled: format!("STORE {kind} {elements}") }
    }

    fn number(&mut self) -> u64 {
        self.values += 1;
        self.values * STRIDE
    }

    /// Elements sort in the order in which they are made.
    fn element(&mut self) -> String {
        let name = format!("e{:05}", self.number() / STRIDE);
        format!("{name:.<width$}", width = self.element_bytes)
    }

    fn pick<T: Copy>(&mut self, choices: &[T]) -> T {
        choices[self.rng.below(choices.len() as u64) as usize]
    }
}

fn on_key(modelled: &str) -> ModelledCommand {
    let (name, rest) = modelled.split_once(' ').unwrap_or((modelled, ""));
    ModelledCommand { line: format!("{name} $key {rest}"), modelled: modelled.to_owned() }
}

fn send(stage: &mut ScheduleRunner, node: usize, mut pipeline: Pipeline) {
    for command in &mut pipeline.commands {
        command.line = command.line.replace("$key", &stage.key());
    }
    stage.send(node, &pipeline);
}

/// Plays a round, then reads the key through every node.
fn play(
    stage: &mut ScheduleRunner,
    Round { first: (leader, first), events }: Round,
    scenario: Scenario,
) -> Result<(), String> {
    send(stage, leader, first);
    stage.wait();
    let mut now = 0;
    for (at, event) in events {
        stage.advance(at - now);
        now = at;
        match event {
            Event::Request(node, pipeline) => send(stage, node, pipeline),
            Event::Fault(fault) => stage.trio.inject(fault),
        }
    }
    stage.wait();
    if scenario == Scenario::Failover {
        stage.trio.wait_for_all();
    }
    let reads = Pipeline { commands: [LIST.read, SET.read, STRING.read].map(on_key).into(), is_transaction: false };
    let mut errors = stage.errors.len();
    (0..3).for_each(|node| send(stage, node, reads.clone()));
    stage.wait();
    // A read can time out while the leaders depose each other. That must not last.
    if scenario == Scenario::TwoLeaders && stage.errors.len() >= errors + reads.commands.len() {
        errors = stage.errors.len();
        (0..3).for_each(|node| send(stage, node, reads.clone()));
    }
    let verdict = stage.end_round();
    assert!(
        stage.errors.len() < errors + reads.commands.len(),
        "the final reads failed: {:?}",
        &stage.errors[errors..]
    );
    verdict
}

/// Plays the rounds that `generate` makes; returns the error replies. Odd seeds use large collections.
fn run(seed: u64, scenario: Scenario, generate: impl Fn(&mut Generator) -> Vec<Round>) -> Vec<String> {
    let (settings, element_bytes) = if seed % 2 == 1 { (SMALL_CHUNKS, LARGE_ELEMENT_BYTES) } else { (&[][..], 0) };
    let mut stage = ScheduleRunner::new(seed, [settings, &[("ordering", "slot")][..]].concat().leak());
    let tag = stage.tag.clone();
    let mut generator = Generator { rng: Rng(seed), tag, element_bytes, values: 0, sources: Vec::new() };
    let rounds = generate(&mut generator);
    let created = stage.trio.ask(0, &generator.sources.join("\n"));
    assert_eq!(created, ":2\r\n".repeat(generator.sources.len()));
    if scenario == Scenario::TwoLeaders {
        stage.trio.suppress_health_reports();
        stage.trio.inject(Fault::Cut(0, 1));
        stage.trio.world.advance(DETECTION);
    }
    let violations: Vec<_> = rounds.into_iter().filter_map(|round| play(&mut stage, round, scenario).err()).collect();
    let count = violations.len();
    assert!(count == 0, "seed {seed}: {count} rounds are not linearizable:\n{}", violations.join("\n\n"));
    assert!(scenario != Scenario::Healthy || stage.errors.is_empty(), "seed {seed}: {:#?}", stage.errors);
    stage.errors
}

fn check_random(scenario: Scenario, round_count: usize) {
    let first = env_number("ANNULUS_CLUSTER_SEED", 0);
    for seed in first..first + env_number("ANNULUS_CLUSTER_SEEDS", 2) {
        let errors = run(seed, scenario, |generator| (0..round_count).map(|_| generator.round(scenario)).collect());
        println!("seed {seed}: {} errors in {round_count} rounds", errors.len());
        // A command that fails may or may not take effect, so a run with mostly errors would prove little.
        assert!(errors.len() <= 3 * round_count, "seed {seed}: {errors:#?}");
    }
}

/// A pipeline with the time in milliseconds at which it is sent, and the node that gets it.
type Request<'a> = (u64, usize, &'a [&'a str]);

/// Plays each schedule on small and on large collections. Node 0 has created the key, and its links are slow.
fn check_schedules(scenario: Scenario, schedules: &[(&Commands, &[Request<'_>])]) {
    let round = |generator: &mut Generator, (commands, requests): &(&Commands, &[Request<'_>])| {
        let first = (0, generator.pipeline(&[commands.updates[0]; 3]));
        let slow = [1, 2].map(|other| (0, Event::Fault(Fault::Delay(0, other, SLOW_MS))));
        let requests = requests.iter().map(|(at, node, lines)| (*at, Event::Request(*node, generator.pipeline(lines))));
        Round { first, events: slow.into_iter().chain(requests).collect() }
    };
    for seed in 0..2 {
        run(seed, scenario, |generator| schedules.iter().map(|schedule| round(generator, schedule)).collect());
    }
}

#[test]
fn mixed_writes_are_linearizable_and_never_fail_in_a_healthy_cluster() {
    check_random(Scenario::Healthy, 40);
}

#[test]
fn mixed_writes_are_linearizable_while_two_leaders_compete() {
    check_random(Scenario::TwoLeaders, 60);
}

#[test]
fn mixed_writes_are_linearizable_across_failovers() {
    check_random(Scenario::Failover, 10);
}

/// Node 1 takes over and updates the key while node 2's answer to node 0 is in flight.
#[test]
fn a_deposed_leader_cannot_hide_an_update_behind_a_later_write() {
    check_schedules(
        Scenario::TwoLeaders,
        &[
            (&LIST, &[(0, 0, &["RPOP", "DEL"]), (40, 1, &["RPOP"])]),
            (&LIST, &[(0, 0, &["RPOP", "DEL", "RPUSH #"]), (40, 1, &["RPOP"])]),
            (&LIST, &[(0, 0, &["RPOP", "SET #"]), (40, 1, &["RPOP"])]),
            (&STRING, &[(0, 0, &["INCR", "SET #"]), (40, 1, &["INCR"])]),
            (&STRING, &[(0, 0, &["INCR", "SET #", "INCR"]), (40, 1, &["INCR"])]),
            (&STRING, &[(0, 0, &["EVAL"]), (40, 1, &["INCR"])]),
        ],
    );
}

/// Node 0's ballot ends while its update is in flight, because node 1 takes over for another key of the partition.
#[test]
fn a_refused_update_is_reproposed_before_the_pipeline_overwrites_it() {
    let errors = run(0, Scenario::TwoLeaders, |generator| {
        let other_key = ModelledCommand { line: "PERSIST $key-other".into(), modelled: "PERSIST".into() };
        let events = vec![
            (0, Event::Fault(Fault::Delay(0, 2, SLOW_MS))),
            (0, Event::Request(0, generator.pipeline(&["INCR", "SET #"]))),
            (40, Event::Request(1, Pipeline { commands: vec![other_key], is_transaction: false })),
        ];
        vec![Round { first: (0, generator.pipeline(&["INCR"])), events }]
    });
    assert!(errors.is_empty(), "{errors:?}");
}

/// Node 1 adds to the old collection, unaware of the DEL. Node 0 then finds that version beside its own.
#[test]
fn elements_do_not_return_after_a_delete_when_two_leaders_compete() {
    let schedule =
        |update: &'static [&'static str]| [(0, 0, &["DEL"][..]), (5, 0, update), (40, 1, update), (50, 0, update)];
    check_schedules(Scenario::TwoLeaders, &[(&SET, &schedule(&["SADD #"])), (&LIST, &schedule(&["RPUSH #"]))]);
}

/// Neither write has seen the other.
#[test]
fn replacing_a_collection_hides_concurrent_writes_to_the_old_one() {
    check_schedules(
        Scenario::Healthy,
        &[
            (&SET, &[(0, 0, &["SADD #"]), (40, 1, &["RENAME set"])]),
            (&SET, &[(0, 0, &["SADD #"]), (40, 1, &["STORE set"])]),
            (&LIST, &[(0, 0, &["RPUSH #"]), (40, 1, &["RENAME list"])]),
            (&LIST, &[(0, 0, &["RPUSH #"]), (40, 1, &["STORE list"])]),
            (&SET, &[(0, 0, &["STORE set"]), (110, 1, &["STORE set"])]),
        ],
    );
}
