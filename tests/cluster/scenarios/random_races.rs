//! Randomised tests of multi-step commands under faults.
//!
//! Only one client wins a contested key, every increment ends up under one of the counter's names, a copy is at least
//! as new as the writes acknowledged before it, and a lock has no second holder before it expires. Keys written before
//! a FLUSHALL never return, and keys written after it remain.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use tokio::time::sleep;

use crate::scenarios::multi_step_commands::PAYLOAD;
use crate::scenarios::random_registers::env_number;
use crate::sim::cluster::with_reactors;
use crate::sim::faults::{FaultKind, FaultScript, NAMES, Rng, random_script_of, selected_kinds, shrink};
use crate::sim::resp_value::{RespValue, ask_once};
use crate::sim::trio::Trio;
use crate::sim::world::Host;

const SECOND: Duration = Duration::from_secs(1);
const FAULT_TIME: Duration = Duration::from_secs(12);
const CLIENTS: u64 = 3;
const LOCK_TTL: Duration = Duration::from_millis(2000);
/// By how much nodes may differ about a lock's expiry.
const TOLERANCE: Duration = Duration::from_millis(600);

/// Commands with which only one client may create a key. `%` is the round, whose hash tag puts all its keys in one
/// slot; `@` is the client, and `#` a DUMP payload.
const CLAIM_COMMANDS: [&str; 6] = [
    "SET {%}take @ NX",
    "MSETNX {%}take @",
    "MSETNX {%}take @ {%}more@ @",
    "RENAMENX {%}mine@ {%}take",
    "COPY {%}mine@ {%}take",
    "RESTORE {%}take 0 #",
];
/// How long clients compete for the keys of one round.
const ROUND_MS: u128 = 250;

/// What the clients observed, and any violation.
#[derive(Default)]
struct Observations {
    is_over: Cell<bool>,
    violation: RefCell<Option<String>>,
    /// The command that won each round's key.
    winners: RefCell<BTreeMap<u128, String>>,
    /// The acknowledged increments of each round.
    counts: RefCell<BTreeMap<u128, u64>>,
    /// The highest acknowledged step of each round.
    steps: RefCell<BTreeMap<u128, i64>>,
    copies: Cell<u32>,
    /// Until when the lock is held, in simulated time.
    locked_until: Cell<Duration>,
    locks: Cell<u32>,
}

/// Claims contested keys, increments counters, and renames them.
async fn racing_client(host: Host, observed: Rc<Observations>, mut rng: Rng) {
    let mut batches = 0;
    while !observed.is_over.get() {
        sleep(Duration::from_millis(rng.below(30))).await;
        let round = host.events.now().as_millis() / ROUND_MS;
        let node = NAMES[rng.below(3) as usize];
        let line = |line: &str| line.replace('%', &round.to_string()).replace('@', &host.name).replace('#', PAYLOAD);
        match rng.below(8) {
            0..3 => {
                ask_once(&host, node, &line("SET {%}mine@ @")).await;
                let take = line(CLAIM_COMMANDS[round as usize % CLAIM_COMMANDS.len()]);
                let answer = ask_once(&host, node, &take).await;
                host.log(&format!("{node} {take}: {answer:?}"));
                if !matches!(answer, Some(RespValue::Integer(1) | RespValue::Simple(_))) {
                    continue;
                }
                if let Some(earlier) = observed.winners.borrow_mut().insert(round, take.clone()) {
                    observed.violation.replace(Some(format!("both succeeded: {earlier}, and {take}")));
                }
            }
            3 | 4 => {
                let answer = ask_once(&host, node, &line("INCR {%}hits")).await;
                host.log(&format!("{node} INCR {{{round}}}hits: {answer:?}"));
                if matches!(answer, Some(RespValue::Integer(_))) {
                    *observed.counts.borrow_mut().entry(round).or_default() += 1;
                }
            }
            5 => copy(&host, &observed, (round, node), NAMES[rng.below(3) as usize]).await,
            6 => {
                let answer = ask_once(&host, node, &line("INCR {%}steps")).await;
                host.log(&format!("{node} INCR {{{round}}}steps: {answer:?}"));
                if let Some(RespValue::Integer(step)) = answer {
                    let mut steps = observed.steps.borrow_mut();
                    let known = steps.entry(round).or_default();
                    *known = step.max(*known);
                }
            }
            _ => {
                batches += 1;
                let rename = line(&format!("RENAME {{%}}hits {{%}}batch-{batches}-@"));
                let answer = ask_once(&host, node, &rename).await;
                host.log(&format!("{node} {rename}: {answer:?}"));
            }
        }
    }
}

/// Copies a round's step counter through one node, and reads the copy through another.
async fn copy(host: &Host, observed: &Observations, (round, node): (u128, &str), other: &str) {
    let known = observed.steps.borrow().get(&round).copied().unwrap_or_default();
    let name = format!("{{{round}}}copy-{}", host.name);
    let answer = ask_once(host, node, &format!("COPY {{{round}}}steps {name} REPLACE")).await;
    host.log(&format!("{node} COPY {{{round}}}steps: {answer:?} after {known}"));
    let copied = match answer {
        Some(RespValue::Integer(0)) => 0,
        Some(RespValue::Integer(_)) => match ask_once(host, other, &format!("GET {name}")).await {
            Some(RespValue::Bulk(value)) => String::from_utf8(value).unwrap().parse().unwrap(),
            Some(RespValue::Nil) => 0,
            _ => return,
        },
        _ => return,
    };
    observed.copies.set(observed.copies.get() + 1);
    if copied < known {
        observed.violation.replace(Some(format!("a copy of {{{round}}}steps has {copied} of {known}")));
    }
}

/// Repeatedly tries to take a lock with a TTL.
async fn locker(host: Host, observed: Rc<Observations>, mut rng: Rng) {
    while !observed.is_over.get() {
        sleep(Duration::from_millis(rng.below(60))).await;
        let node = NAMES[rng.below(3) as usize];
        let asked = host.events.now();
        let command = format!("SET lock {} NX PX {}", host.name, LOCK_TTL.as_millis());
        if ask_once(&host, node, &command).await != Some(RespValue::Simple("OK".into())) {
            continue;
        }
        host.log(&format!("has the lock by way of {node}"));
        if host.events.now() < observed.locked_until.get() {
            let early = observed.locked_until.get() - host.events.now();
            observed.violation.replace(Some(format!("{} has the lock {early:?} before its time is over", host.name)));
        }
        observed.locked_until.set(asked + LOCK_TTL - TOLERANCE);
        observed.locks.set(observed.locks.get() + 1);
    }
}

/// Sums each counter over all its names.
async fn auditor(host: Host, observed: Rc<Observations>) {
    let counts = observed.counts.borrow().clone();
    for (round, acknowledged) in counts {
        let mut sum = 0;
        let Some(RespValue::Array(keys)) = ask_once(&host, NAMES[0], &format!("KEYS {{{round}}}*")).await else {
            panic!("no answer to KEYS");
        };
        for key in keys {
            let RespValue::Bulk(name) = key else { panic!("{key:?} is no key") };
            let name = String::from_utf8(name).unwrap();
            if name.contains("hits") || name.contains("batch") {
                let Some(RespValue::Bulk(value)) = ask_once(&host, NAMES[1], &format!("GET {name}")).await else {
                    continue;
                };
                sum += String::from_utf8(value).unwrap().parse::<u64>().unwrap();
            }
        }
        if sum < acknowledged {
            observed.violation.replace(Some(format!("of {acknowledged} counts of {{{round}}}hits {sum} are left")));
        }
    }
    host.log("is through");
}

/// Runs the clients under `script`. Returns their observations and the event log.
fn run(seed: u64, script: &FaultScript) -> (Rc<Observations>, String) {
    let (mut trio, observed) = (Trio::found_with(seed, with_reactors(seed, &[])), Rc::<Observations>::default());
    for number in 0..CLIENTS {
        let rng = seed.wrapping_mul(41).wrapping_add(number);
        let (shared, also) = (Rc::clone(&observed), Rc::clone(&observed));
        trio.world
            .add_host(&format!("meddler-{number}"), move |host| racing_client(host, Rc::clone(&shared), Rng(rng)));
        trio.world.add_host(&format!("locker-{number}"), move |host| locker(host, Rc::clone(&also), Rng(!rng)));
    }
    trio.play(script);
    trio.heal_all(script);
    trio.world.advance(3 * SECOND);
    observed.is_over.set(true);
    trio.wait_for_all();
    let shared = Rc::clone(&observed);
    trio.world.add_host("auditor", move |host| auditor(host, Rc::clone(&shared)));
    trio.world.advance_until(60 * SECOND, |events| events.count("auditor", "is through") == 1);
    (observed, trio.world.events.text())
}

#[test]
fn claims_are_exclusive_and_increments_survive_renames() {
    let (first, count) = (env_number("ANNULUS_CLUSTER_SEED", 0), env_number("ANNULUS_CLUSTER_SEEDS", 1));
    let (mut taken, mut counted, mut copied, mut locked) = (0, 0, 0, 0);
    for seed in first..first + count {
        let script = random_script_of(seed, FAULT_TIME, &selected_kinds(&[FaultKind::Clock, FaultKind::Clocks]));
        let (observed, text) = run(seed, &script);
        if let Some(violation) = observed.violation.take() {
            let least = shrink(script, |script| run(seed, script).0.violation.take().is_some());
            let (again, shorter) = run(seed, &least);
            let (violation, text) = again.violation.take().map_or((violation, text), |violation| (violation, shorter));
            panic!("seed {seed}: {violation}\nwith the faults {least:?}:\n{text}");
        }
        taken += observed.winners.borrow().len();
        counted += observed.counts.borrow().values().sum::<u64>();
        copied += observed.copies.get();
        locked += observed.locks.get();
    }
    println!("{count} runs: {taken} keys taken, {counted} counts, {copied} copies, {locked} locks");
    let count = count as u32;
    assert!(
        taken > 20 * count as usize && counted > 100 * u64::from(count) && copied > 20 * count && locked > 3 * count,
        "{taken} {counted} {copied} {locked}"
    );
}

/// What the writers and the flusher observed.
#[derive(Default)]
struct FlushObservations {
    is_over: Cell<bool>,
    violation: RefCell<Option<String>>,
    /// Acknowledged keys.
    keys: RefCell<BTreeMap<u64, FlushInterval>>,
    /// The number of flushes started; they run one at a time.
    begun: Cell<u32>,
    /// The last acknowledged flush.
    flushed: Cell<u32>,
    /// A flush with an unknown outcome may still take effect later.
    has_unknown_flush: Cell<bool>,
}

/// The flushes between which a key was written.
#[derive(Clone, Copy, Debug)]
struct FlushInterval {
    /// The last flush that had ended when the write was sent.
    after: u32,
    /// The last flush that had begun when the write was acknowledged.
    before: u32,
}

async fn writer(host: Host, observed: Rc<FlushObservations>, mut rng: Rng) {
    let first = rng.next() >> 20;
    for key in first.. {
        sleep(Duration::from_millis(rng.below(20))).await;
        if observed.is_over.get() {
            return;
        }
        let (node, after) = (NAMES[rng.below(3) as usize], observed.flushed.get());
        let answer = ask_once(&host, node, &format!("SET {key} v")).await;
        host.log(&format!("{node} SET {key}: {answer:?}"));
        if answer == Some(RespValue::Simple("OK".into())) {
            observed.keys.borrow_mut().insert(key, FlushInterval { after, before: observed.begun.get() });
        }
    }
}

async fn flusher(host: Host, observed: Rc<FlushObservations>, mut rng: Rng) {
    while !observed.is_over.get() {
        sleep(Duration::from_millis(200 + rng.below(800))).await;
        let known: Vec<u64> = observed.keys.borrow().keys().copied().collect();
        let node = NAMES[rng.below(3) as usize];
        observed.begun.set(observed.begun.get() + 1);
        let answer = ask_once(&host, node, "FLUSHALL").await;
        host.log(&format!("{node} FLUSHALL: {answer:?}"));
        if answer != Some(RespValue::Simple("OK".into())) {
            observed.has_unknown_flush.set(true);
            continue;
        }
        observed.flushed.set(observed.begun.get());
        for key in known.iter().rev().take(5) {
            let node = NAMES[rng.below(3) as usize];
            if let Some(RespValue::Bulk(_)) = ask_once(&host, node, &format!("GET {key}")).await {
                observed.violation.replace(Some(format!("{key} is there after a flush, by way of {node}")));
            }
        }
    }
}

/// Checks the final keys through each node.
async fn inspector(host: Host, observed: Rc<FlushObservations>) {
    for node in NAMES {
        let Some(RespValue::Array(keys)) = ask_once(&host, node, "KEYS *").await else { panic!("no answer to KEYS") };
        let there: BTreeSet<u64> = keys
            .iter()
            .map(|key| match key {
                RespValue::Bulk(name) => String::from_utf8_lossy(name).parse().unwrap(),
                other => panic!("{other:?} is no key"),
            })
            .collect();
        for (key, between) in &*observed.keys.borrow() {
            let is_gone = between.before < observed.flushed.get();
            let stays = between.after == observed.begun.get() && !observed.has_unknown_flush.get();
            let is_there = there.contains(key);
            if is_gone && is_there || stays && !is_there {
                let violation = format!("{key}, written {between:?}, is there by way of {node}: {is_there}");
                observed.violation.replace(Some(violation));
            }
        }
    }
    host.log("is through");
}

/// Runs writers and a flusher under `script`. Returns their observations and the event log.
fn run_flushes(seed: u64, script: &FaultScript) -> (Rc<FlushObservations>, String) {
    let (mut trio, observed) = (Trio::found_with(seed, with_reactors(seed, &[])), Rc::<FlushObservations>::default());
    for number in 0..CLIENTS {
        let (rng, shared) = (seed.wrapping_mul(43).wrapping_add(number), Rc::clone(&observed));
        trio.world.add_host(&format!("writer-{number}"), move |host| writer(host, Rc::clone(&shared), Rng(rng)));
    }
    let shared = Rc::clone(&observed);
    trio.world.add_host("flusher", move |host| flusher(host, Rc::clone(&shared), Rng(!seed)));
    trio.play(script);
    trio.heal_all(script);
    trio.world.advance(SECOND);
    observed.is_over.set(true);
    trio.wait_for_all();
    trio.world.advance(3 * SECOND);
    let shared = Rc::clone(&observed);
    trio.world.add_host("inspector", move |host| inspector(host, Rc::clone(&shared)));
    trio.world.advance_until(60 * SECOND, |events| events.count("inspector", "is through") == 1);
    (observed, trio.world.events.text())
}

#[test]
fn flush_removes_earlier_and_keeps_later_writes() {
    let (first, count) = (env_number("ANNULUS_CLUSTER_SEED", 0), env_number("ANNULUS_CLUSTER_SEEDS", 1));
    let (mut flushes, mut keys) = (0, 0);
    for seed in first..first + count {
        let script = random_script_of(seed, FAULT_TIME / 2, &selected_kinds(&[FaultKind::Clock, FaultKind::Clocks]));
        let (observed, text) = run_flushes(seed, &script);
        if let Some(violation) = observed.violation.take() {
            panic!("seed {seed}: {violation}\nwith the faults {script:?}:\n{text}");
        }
        flushes += u64::from(observed.flushed.get());
        keys += observed.keys.borrow().len() as u64;
    }
    println!("{count} runs: {flushes} flushes, {keys} keys");
    assert!(flushes > 4 * count && keys > 200 * count, "{flushes} {keys}");
}
