//! Randomised tests that updates (read-modify-writes), together with GET, SET and DEL, are linearizable at QUORUM under
//! any faults.
//!
//! Clients send one or a few commands at a time to random nodes, and switch nodes when a reply does not come.
//! `tests/cluster/checkers/linearizability.rs` checks their history key by key. A command without a reply or with TIMEOUT may take effect
//! at any later time or never; one answered with UNAVAILABLE must not.
//!
//! `ANNULUS_CLUSTER_SEEDS` sets the number of runs and `ANNULUS_CLUSTER_SEED` the first seed (0).
//! `ANNULUS_CLUSTER_LINES` restricts the writes to the named commands, to find out which ones a failure needs.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;

use annulus_env::Stream;
use tokio::time::{sleep, timeout};

use crate::checkers::history::{CallId, KeyHistory};
use crate::checkers::linearizability::{STRIDE, check, is_read_only};
use crate::scenarios::large_collections::has_logged_elements;
use crate::scenarios::random_registers::{clocks_stay_within_skew, env_number};
use crate::sim::churn::{DiskLoss, churn_script};
use crate::sim::cluster_shape::{CHURN_RUN_TIME, ClusterShape};
use crate::sim::faults::{FaultKind, FaultScript, Rng, node_name, random_script, random_script_of, shrink};
use crate::sim::net::ip;
use crate::sim::resp_value::{RespValue, ask};
use crate::sim::trio::PORT;
use crate::sim::world::Host;

const CLIENTS: u64 = 4;
const FAULT_TIME: Duration = Duration::from_secs(6);

/// For each key, its name and its weighted commands. `#` is a fresh value, `@` one of a few members.
const KEYS: [(&str, &[(u64, &str)]); 6] = [
    (
        "number",
        &[
            (6, "GET"),
            (3, "SET #"),
            (1, "DEL"),
            (8, "INCR"),
            (2, "SET # NX"),
            (2, "SET # NX GET"),
            (2, "SET # XX GET"),
            (1, "SET # GET"),
            (2, "GETDEL"),
            (1, "EXPIRE 100000"),
            (1, "PERSIST"),
        ],
    ),
    ("text", &[(4, "GET"), (2, "SET #"), (1, "DEL"), (8, "APPEND #"), (1, "SET # XX GET"), (1, "GETDEL")]),
    ("set", &[(5, "SMEMBERS"), (6, "SADD @"), (5, "SREM @"), (1, "DEL")]),
    ("hash", &[(5, "HGETALL"), (9, "HINCRBY @ 1"), (1, "DEL")]),
    ("list", &[(2, "LRANGE 0 -1"), (1, "LLEN"), (5, "RPUSH @"), (6, "LPOP"), (1, "DEL")]),
    ("sorted", &[(2, "ZRANGE 0 -1 WITHSCORES"), (1, "ZCARD"), (7, "ZINCRBY 1 @"), (4, "ZPOPMIN"), (1, "DEL")]),
];

/// Two members of this size make any collection large, so that it keeps changing its storage form.
const LARGE_MEMBER_BYTES: usize = 2500;
const COLLECTIONS: [&str; 4] = ["set", "hash", "list", "sorted"];

/// The cluster shape, and the size of a collection member in bytes.
type Setting = (ClusterShape, usize);

/// What all clients observed.
#[derive(Default)]
struct Observations {
    shape: ClusterShape,
    member_bytes: usize,
    values: Cell<u64>,
    is_over: Cell<bool>,
    may_flush: bool,
    /// The history of each key.
    histories: RefCell<BTreeMap<&'static str, KeyHistory>>,
}

/// A command in flight.
struct PendingCommand {
    key: &'static str,
    command: String,
    begun: CallId,
}

impl Observations {
    /// Starts a random command on a random key or, under churn, on the key whose turn it is at `now`.
    fn draw(&self, rng: &mut Rng, now: Duration) -> PendingCommand {
        // Strings have no large form, and a list is emptied so often that a wrong replica of it lasts only briefly.
        let keys: &[usize] =
            if self.member_bytes == LARGE_MEMBER_BYTES { &[2, 3, 4, 4, 4, 5] } else { &[0, 0, 0, 1, 1, 2, 3, 4, 5] };
        let drawn = keys[rng.below(keys.len() as u64) as usize];
        let (key, lines) = KEYS[if self.shape == ClusterShape::Churn { self.shape.group(now) as usize } else { drawn }];
        if self.shape == ClusterShape::Churn && rng.below(5) == 0 {
            return self.begin(key, "DEL");
        }
        let names = std::env::var("ANNULUS_CLUSTER_LINES").unwrap_or_default();
        let is_wanted = |line: &str| names.is_empty() || names.split(' ').any(|name| line.starts_with(name));
        let lines: Vec<_> = lines.iter().filter(|(_, line)| is_read_only(line) || is_wanted(line)).collect();
        let mut drawn = rng.below(lines.iter().map(|(weight, _)| weight).sum());
        let line = lines.iter().find(|(weight, _)| {
            let is_it = drawn < *weight;
            drawn = drawn.saturating_sub(*weight);
            is_it
        });
        self.values.set(self.values.get() + 1);
        let value = match key {
            "text" => format!("{:05}.", self.values.get()),
            _ => (self.values.get() * STRIDE).to_string(),
        };
        let member = ["a", "b", "c"][rng.below(3) as usize].repeat(self.member_bytes);
        self.begin(key, &line.unwrap().1.replace('#', &value).replace('@', &member))
    }

    fn begin(&self, key: &'static str, command: &str) -> PendingCommand {
        let begun = self.histories.borrow_mut().entry(key).or_default().begin(command);
        PendingCommand { key, command: command.to_owned(), begun }
    }

    fn end(&self, asked: &PendingCommand, answer: Option<RespValue>) {
        self.histories.borrow_mut().entry(asked.key).or_default().end(asked.begun, answer);
    }
}

/// A command as clients send it.
fn line(asked: &PendingCommand) -> String {
    let (name, rest) = asked.command.split_once(' ').unwrap_or((&asked.command, ""));
    format!("{name} {} {rest}\r\n", asked.key)
}

/// Sends commands until the run is over.
async fn client(host: Host, observed: Rc<Observations>, mut rng: Rng) {
    while !observed.is_over.get() {
        let node = observed.shape.random_node(&mut rng);
        let connecting = timeout(Duration::from_secs(1), host.boot.env.net.connect(SocketAddr::new(ip(node), PORT)));
        let Ok(Ok(mut stream)) = connecting.await else {
            sleep(Duration::from_millis(20)).await;
            continue;
        };
        for _ in 0..5 + rng.below(30) {
            // Bursts with pauses in between, so that commands overlap.
            let pause = if rng.below(6) == 0 { 30 + rng.below(80) } else { rng.below(3) };
            sleep(Duration::from_millis(pause)).await;
            let batch: Vec<PendingCommand> = match rng.below(60) {
                0 if observed.may_flush => KEYS.iter().map(|(key, _)| observed.begin(key, "DEL")).collect(),
                drawn => {
                    (0..if drawn < 12 { 3 } else { 1 }).map(|_| observed.draw(&mut rng, host.events.now())).collect()
                }
            };
            let is_flush = batch.len() == KEYS.len();
            if !execute(&host, &observed, (node, &mut *stream), (batch, is_flush)).await || observed.is_over.get() {
                break;
            }
        }
    }
}

/// Sends a node the commands, or a flush. Returns whether it replied.
async fn execute(
    host: &Host,
    observed: &Observations,
    (node, stream): (&str, &mut dyn Stream),
    (batch, is_flush): (Vec<PendingCommand>, bool),
) -> bool {
    let request = if is_flush { "FLUSHDB\r\n".to_owned() } else { batch.iter().map(line).collect() };
    let answers = ask(stream, request.as_bytes(), if is_flush { 1 } else { batch.len() }).await;
    host.log(&format!("{node} {}: {answers:?}", request.trim_end().replace("\r\n", "; ")));
    for (index, asked) in batch.iter().enumerate() {
        let answer = answers.as_ref().map(|answers| answers[if is_flush { 0 } else { index }].clone());
        // A flush without a quorum now may still be decided later.
        observed.end(asked, answer.filter(|answer| !is_flush || !matches!(answer, RespValue::Error(_))));
    }
    answers.is_some()
}

/// The result of a run.
struct Run {
    text: String,
    histories: BTreeMap<&'static str, KeyHistory>,
    /// Collections that were meant to become large but are not known to have done so on a majority.
    stayed_small: Vec<&'static str>,
}

fn run(seed: u64, script: &FaultScript, (shape, member_bytes): Setting) -> Run {
    let mut trio = shape.found(seed, &[("purge-interval", "4s")]);
    let observed = Rc::new(Observations {
        shape,
        member_bytes,
        may_flush: clocks_stay_within_skew(script),
        ..Observations::default()
    });
    for number in 0..CLIENTS {
        let (shared, rng) = (Rc::clone(&observed), seed.wrapping_mul(37).wrapping_add(number));
        trio.world.add_host(&format!("client-{number}"), move |host| client(host, Rc::clone(&shared), Rng(rng)));
    }
    trio.play(script);
    trio.heal_all(script);
    trio.world.advance(Duration::from_secs(1));
    observed.is_over.set(true);
    trio.wait_for_all();
    let (shared, nodes) = (Rc::clone(&observed), trio.nodes());
    trio.world.add_host("auditor", move |host| read_all_keys(host, Rc::clone(&shared), nodes.clone()));
    trio.world.advance_until(Duration::from_secs(60), |events| events.count("auditor", "is through") == 1);
    let is_short =
        |key: &&str| trio.nodes().into_iter().filter(|node| has_logged_elements(&mut trio, *node, key)).count() < 2;
    let short = if member_bytes == LARGE_MEMBER_BYTES {
        COLLECTIONS.into_iter().filter(is_short).collect()
    } else {
        Vec::new()
    };
    Run { text: trio.world.events.text(), histories: observed.histories.take(), stayed_small: short }
}

/// Reads every key through each node.
async fn read_all_keys(host: Host, observed: Rc<Observations>, nodes: Vec<usize>) {
    for node in nodes.into_iter().map(node_name) {
        // A node may have just left.
        let Ok(mut stream) = host.boot.env.net.connect(SocketAddr::new(ip(node), PORT)).await else { continue };
        let batch = KEYS.iter().map(|(key, lines)| observed.begin(key, lines[0].1)).collect();
        execute(&host, &observed, (node, &mut *stream), (batch, false)).await;
    }
    host.log("is through");
}

/// Returns the key and a description if the run is not linearizable.
fn find_violation(run: &Run) -> Option<(&'static str, String)> {
    let stuck = |history: &KeyHistory| check(&history.events).err();
    run.histories.iter().find_map(|(key, history)| stuck(history).map(|stuck| (*key, format!("{key}: {stuck:?}"))))
}

/// The events that concern a key.
fn key_log(text: &str, key: &str) -> String {
    let is_relevant = |line: &&str| [&format!(" {key} "), "world:", "FLUSHDB"].iter().any(|word| line.contains(*word));
    text.lines().filter(is_relevant).collect::<Vec<_>>().join("\n")
}

/// The faults of a run. Clocks stay within `max-clock-skew` of each other, except on suspended machines.
fn fault_script(seed: u64, shape: ClusterShape) -> FaultScript {
    if shape == ClusterShape::Churn {
        return churn_script(seed, CHURN_RUN_TIME, DiskLoss::Once);
    }
    match seed % 2 {
        0 => random_script(2 * seed, FAULT_TIME),
        _ => random_script_of(
            seed,
            FAULT_TIME,
            &[FaultKind::Deaths, FaultKind::Links, FaultKind::Stops, FaultKind::Sleeps],
        ),
    }
}

fn check_histories(usual: u64, setting: Setting) {
    let (first, count) = (env_number("ANNULUS_CLUSTER_SEED", 0), env_number("ANNULUS_CLUSTER_SEEDS", usual));
    let (mut commands, mut open, mut refused) = (0, 0, 0);
    for seed in first..first + count {
        println!("seed {seed}");
        let script = fault_script(seed, setting.0);
        let run_of = run(seed, &script, setting);
        if let Some((key, violation)) = find_violation(&run_of) {
            eprintln!("seed {seed}: {violation}\nwhich of its faults matter takes a while to find out");
            let least = shrink(script, |script| find_violation(&run(seed, script, setting)).is_some());
            let again = run(seed, &least, setting);
            let (key, violation, text) = find_violation(&again)
                .map_or((key, violation, run_of.text), |(key, violation)| (key, violation, again.text));
            panic!("seed {seed}: {violation}\nwith the faults {least:?}:\n{}", key_log(&text, key));
        }
        assert!(run_of.stayed_small.is_empty(), "seed {seed}: {:?} stayed in one cell", run_of.stayed_small);
        let events = || {
            run_of.histories.values().flat_map(|history| &history.events).filter(|event| !is_read_only(&event.command))
        };
        commands += events().count();
        open += events().filter(|event| event.returned.is_none()).count();
        refused += run_of.histories.values().map(|history| history.refused).sum::<u64>();
    }
    println!("{count} runs: {commands} writes ({open} with unknown end), {refused} refused");
    assert!(commands > 200 * count as usize && open < commands / 4, "{commands} {open}");
}

#[test]
fn updates_are_linearizable_under_faults() {
    check_histories(2, (ClusterShape::ThreeNodes, 1));
}

#[test]
fn updates_are_linearizable_during_rebalance() {
    check_histories(2, (ClusterShape::Rebalancing, 1));
}

#[test]
fn updates_are_linearizable_under_churn() {
    check_histories(1, (ClusterShape::Churn, 1));
}

#[test]
fn large_collections_are_linearizable_under_faults() {
    check_histories(2, (ClusterShape::ThreeNodes, LARGE_MEMBER_BYTES));
}

#[test]
fn large_collections_are_linearizable_during_rebalance() {
    check_histories(2, (ClusterShape::Rebalancing, LARGE_MEMBER_BYTES));
}
