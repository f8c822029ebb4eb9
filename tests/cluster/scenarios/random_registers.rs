//! Randomised tests that GET, SET and DEL at QUORUM are linearizable under any faults.
//!
//! FLUSHDB must delete every key as long as no two clocks differ by more than `max-clock-skew`. (A node whose clock is
//! further ahead writes versions that a flush by the other clocks does not reach.)
//!
//! Clients send one or a few commands at a time to random nodes, and switch nodes when a reply does not come.
//! `checkers/linearizability.rs` checks their history key by key. A write without a reply or with TIMEOUT may take effect
//! at any later time or never; one answered with UNAVAILABLE must not.
//!
//! `ANNULUS_CLUSTER_SEEDS` sets the number of runs (by default 1 to 5, depending on the test), and
//! `ANNULUS_CLUSTER_SEED` the first seed (0).

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;

use annulus_env::Stream;
use tokio::time::{sleep, timeout};

use crate::checkers::history::{CallId, KeyHistory};
use crate::checkers::linearizability::{STRIDE, check, is_read_only};
use crate::scenarios::tombstone_gc::parse_purge_floor;
use crate::sim::churn::{DiskLoss, churn_script};
use crate::sim::cluster_shape::{CHURN_RUN_TIME, ClusterShape};
use crate::sim::faults::{
    ALL_FAULT_KINDS, Fault, FaultScript, Rng, dead_after, random_script, random_script_of, selected_kinds, shrink,
};
use crate::sim::machine::PauseKind;
use crate::sim::net::ip;
use crate::sim::resp_value::{RespValue, ask};
use crate::sim::trio::{PORT, Trio};
use crate::sim::world::Host;

const KEYS: u64 = 2;
const CLIENTS: usize = 4;
const FAULT_TIME: Duration = Duration::from_secs(7);
/// Two clocks that are off by no more than this are within `max-clock-skew` (500 ms) of each other.
const HALF_SKEW_MS: u64 = 240;

/// What all clients observed.
#[derive(Default)]
struct Observations {
    shape: ClusterShape,
    values: Cell<u64>,
    is_over: Cell<bool>,
    may_flush: bool,
    histories: RefCell<BTreeMap<u64, KeyHistory>>,
}

impl Observations {
    /// A random command, without its key. Every written value is fresh.
    fn draw(&self, rng: &mut Rng) -> String {
        // Under churn, keys should mostly be deleted when their group rests.
        let deletes = if self.shape == ClusterShape::Churn { 3 } else { 1 };
        match rng.below(10) {
            drawn if drawn < deletes => "DEL".to_owned(),
            1..5 => {
                self.values.set(self.values.get() + 1);
                format!("SET {}", self.values.get() * STRIDE)
            }
            _ => "GET".to_owned(),
        }
    }

    /// Records the call of an operation on `key`. Its outcome is unknown until it ends.
    fn begin(&self, key: u64, command: &str) -> PendingOp {
        PendingOp { key, call: self.histories.borrow_mut().entry(key).or_default().begin(command) }
    }

    fn end(&self, begun: PendingOp, reply: Option<RespValue>) {
        self.histories.borrow_mut().entry(begun.key).or_default().end(begun.call, reply);
    }
}

/// An operation in flight.
struct PendingOp {
    key: u64,
    call: CallId,
}

fn line(key: u64, command: &str) -> String {
    let (name, value) = command.split_once(' ').unwrap_or((command, ""));
    format!("{name} key-{key} {value}\r\n")
}

/// Sends commands until the run is over.
async fn client(host: Host, observed: Rc<Observations>, mut rng: Rng) {
    while !observed.is_over.get() {
        let node = observed.shape.random_node(&mut rng);
        let address = SocketAddr::new(ip(node), PORT);
        let connecting = timeout(Duration::from_secs(1), host.boot.env.net.connect(address));
        let Ok(Ok(mut stream)) = connecting.await else {
            sleep(Duration::from_millis(20)).await;
            continue;
        };
        for _ in 0..5 + rng.below(30) {
            // Bursts with pauses in between, so that operations overlap.
            let pause = if rng.below(6) == 0 { 30 + rng.below(80) } else { rng.below(3) };
            sleep(Duration::from_millis(pause)).await;
            if rng.below(50) == 0 && observed.may_flush && !flush(&host, &observed, (node, &mut *stream)).await {
                break;
            }
            let count = if rng.below(5) == 0 { 3 } else { 1 };
            let first = KEYS * observed.shape.group(host.events.now());
            let batch: Vec<_> = (0..count).map(|_| (first + rng.below(KEYS), observed.draw(&mut rng))).collect();
            let request: String = batch.iter().map(|(key, op)| line(*key, op)).collect();
            let begun: Vec<PendingOp> = batch.into_iter().map(|(key, op)| observed.begin(key, &op)).collect();
            let answer = ask(&mut *stream, request.as_bytes(), count).await;
            host.log(&format!("{node} {request:?}: {answer:?}"));
            for (index, one) in begun.into_iter().enumerate() {
                observed.end(one, answer.as_ref().map(|replies| replies[index].clone()));
            }
            if answer.is_none() || observed.is_over.get() {
                break;
            }
        }
    }
}

/// Sends FLUSHDB and returns whether there was a reply.
async fn flush(host: &Host, observed: &Observations, (node, stream): (&str, &mut dyn Stream)) -> bool {
    let begun: Vec<PendingOp> = (0..KEYS * observed.shape.groups()).map(|key| observed.begin(key, "DEL")).collect();
    let answer = ask(stream, b"FLUSHDB\r\n", 1).await;
    host.log(&format!("{node} FLUSHDB: {answer:?}"));
    // A flush without a quorum now may still be decided later.
    let done = answer.iter().flatten().find(|reply| matches!(reply, RespValue::Simple(_)));
    begun.into_iter().for_each(|one| observed.end(one, done.cloned()));
    answer.is_some()
}

/// The result of a run.
struct Run {
    digest: u64,
    text: String,
    histories: BTreeMap<u64, KeyHistory>,
    /// The number of keys whose partitions have purged tombstones.
    purged: usize,
}

/// Whether no two clocks differ by more than `max-clock-skew` at any time.
pub(crate) fn clocks_stay_within_skew(script: &FaultScript) -> bool {
    !script.iter().any(|(_, fault)| match fault {
        Fault::Skew(_, ms) => ms.unsigned_abs() > HALF_SKEW_MS,
        Fault::SkewAll(_) | Fault::Pause(_, PauseKind::Suspension) => true,
        _ => false,
    })
}

fn run(seed: u64, script: &FaultScript, shape: ClusterShape) -> Run {
    let mut trio = shape.found(seed, &[("purge-interval", "10s")]);
    let observed =
        Rc::new(Observations { shape, may_flush: clocks_stay_within_skew(script), ..Observations::default() });
    for number in 0..CLIENTS {
        let (shared, rng) = (Rc::clone(&observed), seed.wrapping_mul(31).wrapping_add(number as u64));
        trio.world.add_host(&format!("client-{number}"), move |host| client(host, Rc::clone(&shared), Rng(rng)));
    }
    trio.play(script);
    trio.heal_all(script);
    trio.world.advance(Duration::from_secs(1));
    observed.is_over.set(true);
    trio.wait_for_all();
    for key in 0..KEYS * shape.groups() {
        for node in trio.nodes() {
            let begun = observed.begin(key, "GET");
            let answer = trio.try_ask(node, line(key, "GET").trim_end());
            observed.end(begun, answer.and_then(|text| RespValue::parse(text.as_bytes())).map(|(reply, _)| reply));
        }
    }
    let histories = observed.histories.borrow().clone();
    let (digest, text) = (trio.world.events.digest(), trio.world.events.text());
    let purged = (0..KEYS * shape.groups()).filter(|key| is_purged(&mut trio, &format!("key-{key}"))).count();
    Run { digest, text, histories, purged }
}

/// Whether any node has purged tombstones in a key's partition.
pub(crate) fn is_purged(trio: &mut Trio, key: &str) -> bool {
    let nodes = trio.nodes();
    let reply = |node| trio.try_ask(node, &format!("RING KEY {key}"));
    nodes.into_iter().filter_map(reply).any(|reply| parse_purge_floor(&reply) > Some(0))
}

/// Returns a description if the run is not linearizable.
fn find_violation(run: &Run) -> Option<String> {
    run.histories
        .iter()
        .find_map(|(key, history)| check(&history.events).err().map(|stuck| format!("key-{key}: {stuck:?}")))
}

/// The faults of a run: the basic kinds for even seeds, all kinds for odd ones.
fn fault_script(seed: u64, shape: ClusterShape) -> FaultScript {
    if shape == ClusterShape::Churn {
        return churn_script(seed, CHURN_RUN_TIME, DiskLoss::Once);
    }
    if seed.is_multiple_of(2) {
        random_script(seed, FAULT_TIME)
    } else {
        random_script_of(seed, FAULT_TIME, &selected_kinds(&ALL_FAULT_KINDS))
    }
}

/// Reads a number from an environment variable, with a default.
pub(crate) fn env_number(name: &str, usual: u64) -> u64 {
    std::env::var(name).ok().and_then(|text| text.parse().ok()).unwrap_or(usual)
}

#[test]
fn registers_are_linearizable_under_faults() {
    check_histories(5, ClusterShape::ThreeNodes);
}

#[test]
fn registers_are_linearizable_during_rebalance() {
    check_histories(3, ClusterShape::Rebalancing);
}

#[test]
fn registers_are_linearizable_across_data_centres() {
    check_histories(4, ClusterShape::TwoDataCentres);
}

#[test]
fn registers_are_linearizable_under_churn() {
    check_histories(1, ClusterShape::Churn);
}

fn check_histories(usual: u64, shape: ClusterShape) {
    let (first, count) = (env_number("ANNULUS_CLUSTER_SEED", 0), env_number("ANNULUS_CLUSTER_SEEDS", usual));
    let (mut writes, mut reads, mut open, mut refused, mut faults, mut purged) = (0, 0, 0, 0, 0, 0);
    for seed in first..first + count {
        let script = fault_script(seed, shape);
        let run_of = run(seed, &script, shape);
        if let Some(violation) = find_violation(&run_of) {
            let least = shrink(script, |script| rerun_for_violation(seed, script, shape).is_some());
            let (violation, text) = rerun_for_violation(seed, &least, shape).unwrap_or((violation, run_of.text));
            panic!("seed {seed}: {violation}\nwith the faults {least:?}:\n{text}");
        }
        for event in run_of.histories.values().flat_map(|history| &history.events) {
            if is_read_only(&event.command) {
                reads += 1;
            } else {
                writes += 1;
                open += usize::from(event.returned.is_none());
            }
        }
        refused += run_of.histories.values().map(|history| history.refused).sum::<u64>();
        purged += run_of.purged;
        faults += script.len();
    }
    println!(
        "{count} runs, {faults} faults: {writes} writes ({open} with unknown end), {reads} reads, {refused} refused, {purged} keys purged"
    );
    assert!(shape != ClusterShape::Churn || purged > 0, "nothing was forgotten");
    assert!(
        writes > 100 * count as usize && reads > 100 * count as usize && open < writes / 4,
        "{writes} {reads} {open}"
    );
}

fn rerun_for_violation(seed: u64, script: &FaultScript, shape: ClusterShape) -> Option<(String, String)> {
    let run = run(seed, script, shape);
    find_violation(&run).map(|violation| (violation, run.text))
}

#[test]
fn register_history_is_deterministic() {
    let (mut script, seed) = (random_script(3, FAULT_TIME / 2), 3);
    script.truncate(12);
    assert!(dead_after(&script).is_some() || script.iter().any(|(_, fault)| matches!(fault, Fault::Start(_))));
    let first = run(seed, &script, ClusterShape::ThreeNodes);
    let again = run(seed, &script, ClusterShape::ThreeNodes);
    assert_eq!((first.digest, &first.text), (again.digest, &again.text));
    assert!(first.text.lines().count() > 100);
    assert_ne!(first.digest, run(seed + 1, &script, ClusterShape::ThreeNodes).digest);
}
