//! Differential test: a single client that sends commands one at a time through any node must see what a single Redis
//! would show, under any faults.
//!
//! After the cluster replies, a standalone node in the same simulation gets the same command, and the replies are
//! compared. No model is needed, so any command can be used. After a command with an unknown outcome, the client
//! continues with fresh keys in a fresh database. Around a key's expiry it waits, because no two clocks agree on the
//! exact moment. Every other run uses databases whose keys are all in one slot.
//!
//! Each run shrinks some thresholds, so that its small values take the paths of large ones.
//!
//! `ANNULUS_CLUSTER_SEEDS` sets the number of runs (2), `ANNULUS_CLUSTER_SEED` the first seed (0), and
//! `ANNULUS_CLUSTER_FAULTS` the kinds of faults (`Deaths Links Stops Sleeps Clock Clocks`, the variants of
//! [`FaultKind`]). `ANNULUS_CLUSTER_SHRINK_RUNS` limits the runs that reduce a failure (200).

use std::cell::RefCell;
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;

use annulus_env::Stream;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use crate::oracle::thresholds::SmallThresholds;
use crate::scenarios::random_registers::env_number;
use crate::sim::cluster::{Cluster, Overrides};
use crate::sim::faults::{ALL_FAULT_KINDS, Fault, FaultScript, NAMES, Rng, random_script_of, selected_kinds, shrink};
use crate::sim::net::ip;
use crate::sim::random_commands::{
    CommandGenerator, CommandLines, FAMILY_COUNT, LIBRARY, SCRIPT, command_name, has_template, is_keyspace_wide,
    is_read_only, key_count, short_ttl_ms,
};
use crate::sim::resp_value::{RespValue, TTL_TOLERANCE_MS, ask, encode_command};
use crate::sim::trio::{PORT, serve_standalone};
use crate::sim::world::Host;

const SECOND: Duration = Duration::from_secs(1);
const FAULT_TIME: Duration = Duration::from_secs(12);
const STEPS: usize = 160;
/// The steps of a run without faults.
const HEALTHY_STEPS: usize = 300;
/// Nearly every collection is large in the cluster, and none on the standalone node. A string of 1 KB is split when it is
/// edited, and a result from one of 2 KB is built.
const SETTINGS: Overrides = &[("collection-inline-max", "64"), ("max-pair-bytes", "4KB"), ("max-string-bytes", "64KB")];
/// The longest payload that RESTORE accepts with those settings.
const MAX_DUMP_BYTES: usize = 4000;
/// No command is sent from this long before a key's expiry until the next constant's time after it. A suspended machine
/// learns the time within a second.
const EXPIRY_MARGIN_BEFORE: Duration = Duration::from_millis(700);
const EXPIRY_MARGIN_AFTER: Duration = Duration::from_millis(1500);
/// A command that takes longer makes the start of its TTL too uncertain.
const SLOW: Duration = Duration::from_millis(300);
/// Longer than a cluster takes to notice that all clocks were stepped.
const STEP_DETECTION_TIME: Duration = Duration::from_secs(2);
/// Only the absolute expiry times of the random commands lie further ahead.
const ABSOLUTE_TTL_MS: i64 = 10 * 365 * 86_400_000;
/// Databases per run. The last one gets no commands about all keys.
const DATABASES: u64 = 16;
/// Longer than DBSIZE counts expired keys, even after a clock step.
const REAP_TIME: Duration = Duration::from_secs(40);
/// Maximum number of runs for shrinking a failure.
const MAX_SHRINK_RUNS: u64 = 200;

/// One request of the client.
#[derive(Clone, Debug)]
struct Step {
    pause: Duration,
    node: usize,
    lines: CommandLines,
}

/// The first database of a run.
fn first_database(seed: u64) -> u64 {
    seed % 2 * DATABASES
}

/// Steps on two families of keys, spread over the time of the faults.
fn random_steps(seed: u64) -> Vec<Step> {
    let mut rng = Rng(seed ^ 0x7374_6570);
    let families = vec![rng.below(2) as usize, rng.below(FAMILY_COUNT as u64) as usize];
    let mut generator = CommandGenerator { rng, families };
    let mut step = || {
        let rng = &mut generator.rng;
        let pause = Duration::from_millis(if rng.below(10) == 0 { rng.below(1500) } else { rng.below(50) });
        Step { pause, node: rng.below(3) as usize, lines: generator.request() }
    };
    (0..STEPS).map(|_| step()).collect()
}

/// Steps without pauses, most of them on the one family of keys that `seed` stands for.
fn healthy_steps(seed: u64) -> Vec<Step> {
    let mut rng = Rng(seed ^ 0x7374_6570);
    let mut families = vec![seed as usize % FAMILY_COUNT; 7];
    families.push(rng.below(FAMILY_COUNT as u64) as usize);
    let mut generator = CommandGenerator { rng, families };
    let step = || Step { pause: Duration::ZERO, node: generator.rng.below(3) as usize, lines: generator.request() };
    let never_waits = |step: &Step| step.lines.iter().all(|line| short_ttl_ms(line).is_none());
    std::iter::repeat_with(step).filter(never_waits).take(HEALTHY_STEPS).collect()
}

/// What the client observed.
#[derive(Default)]
struct Observations {
    has_loaded_library: bool,
    is_over: bool,
    /// The step that showed a difference, and its description.
    violation: Option<(usize, String)>,
    compared: usize,
    unknown: usize,
    /// When all clocks were last stepped.
    clock_step: Option<Duration>,
    /// Whether an absolute expiry was sent right after such a step.
    has_expiry_by_old_clock: bool,
}

/// A connection to a cluster node, and one to the standalone node for the same commands.
struct ConnectionPair {
    node: Box<dyn Stream>,
    standalone: Box<dyn Stream>,
}

struct Client {
    host: Host,
    pairs: [Option<ConnectionPair>; 3],
    first_database: u64,
    /// The number of commands with an unknown outcome so far.
    round: u64,
    /// The expiry times of keys with short TTLs.
    expiries: Vec<Instant>,
    dump: Vec<u8>,
    seen: Rc<RefCell<Observations>>,
}

/// The outcome of a step on the cluster.
enum StepOutcome {
    Done(Vec<RespValue>),
    /// Nothing was changed, or the node was unreachable.
    Refused,
    Unknown,
}

/// Whether an error is about the cluster's state rather than the command.
fn is_cluster_error(error: &str) -> bool {
    ["TIMEOUT ", "UNAVAILABLE ", "LOADING ", "BUSY ", "MISCONF "].iter().any(|word| error.starts_with(word))
}

/// Whether an error says that a command was not understood.
fn is_malformed(error: &str) -> bool {
    ["ERR syntax", "ERR wrong number", "ERR unknown", "ERR Function not found", "NOSCRIPT"]
        .iter()
        .any(|start| error.starts_with(start))
}

/// Classifies a step by its replies.
fn classify(lines: &CommandLines, answers: Vec<RespValue>) -> StepOutcome {
    let is_refused = |answer: &RespValue| answer.has_error(is_cluster_error);
    let may_be_done = |(line, answer): (&String, &RespValue)| {
        let is_whole =
            lines.len() == 1 && key_count(line) == 1 && !answer.has_error(|text| text.starts_with("TIMEOUT"));
        is_refused(answer) && !is_read_only(line) && !is_whole
    };
    if lines.iter().zip(&answers).any(may_be_done) {
        return StepOutcome::Unknown;
    }
    match &answers[..] {
        [answer] if is_refused(answer) => StepOutcome::Refused,
        _ => StepOutcome::Done(answers),
    }
}

impl Client {
    async fn connect(&self, name: &str) -> Option<Box<dyn Stream>> {
        let connecting = self.host.boot.env.net.connect(SocketAddr::new(ip(name), PORT));
        let mut stream = timeout(SECOND, connecting).await.ok()?.ok()?;
        let database = (self.first_database + self.round.min(DATABASES - 1)).to_string();
        let requests = format!("SELECT {database}\r\nSCRIPT LOAD \"{SCRIPT}\"\r\n");
        let answers = ask(&mut *stream, requests.as_bytes(), 2).await?;
        matches!(answers[..], [RespValue::Simple(_), RespValue::Bulk(_)]).then_some(stream)
    }

    async fn load_library(&self) {
        let request = encode_command(&["FUNCTION", "LOAD", LIBRARY].map(Vec::from));
        for name in [NAMES[0], "alone"] {
            let answers = ask(&mut *self.connect(name).await.unwrap(), &request, 1).await;
            assert_eq!(answers, Some(vec![RespValue::Bulk("random".into())]));
        }
        self.seen.borrow_mut().has_loaded_library = true;
    }

    /// The connections for `node`.
    async fn pair(&mut self, node: usize) -> Option<&mut ConnectionPair> {
        if self.pairs[node].is_none() {
            let node_stream = self.connect(NAMES[node]).await?;
            self.pairs[node] = Some(ConnectionPair { node: node_stream, standalone: self.connect("alone").await? });
        }
        self.pairs[node].as_mut()
    }

    /// Continues with keys that have never been written.
    fn switch_to_fresh_keys(&mut self) {
        self.round += 1;
        self.pairs = [None, None, None];
        self.expiries.clear();
        self.dump.clear();
        self.seen.borrow_mut().unknown += 1;
    }

    /// Waits until it is clear which keys have expired.
    async fn wait_out_expiries(&mut self) {
        while let Some(end) = self.expiries.iter().copied().find(|end| is_near(*end, Instant::now())) {
            sleep_until(end + EXPIRY_MARGIN_AFTER).await;
        }
        self.expiries.retain(|end| *end + EXPIRY_MARGIN_AFTER > Instant::now());
    }

    /// Whether a key may have expired since `begun`, which makes replies unreliable.
    fn may_have_expired_since(&self, begun: Instant) -> bool {
        self.expiries
            .iter()
            .any(|end| *end + EXPIRY_MARGIN_AFTER > begun && *end < Instant::now() + EXPIRY_MARGIN_BEFORE)
    }

    /// Fills in the placeholders of a line for one of the two servers. Returns `None` if a value is unavailable.
    async fn words(&self, line: &str, stream: &mut dyn Stream) -> Option<Vec<Vec<u8>>> {
        let key = |number: &str| format!("{}-{number}", self.round).into_bytes();
        let mut words = Vec::new();
        for word in line.split(' ') {
            words.push(match word.split_at(1) {
                ("%", number) => key(number),
                ("^", "") => (DATABASES - self.first_database).to_string().into_bytes(),
                ("#", "") if self.dump.is_empty() || self.dump.len() > MAX_DUMP_BYTES => return None,
                ("#", "") => self.dump.clone(),
                ("@", number) => match &ask(stream, &encode_command(&[b"VGET".to_vec(), key(number)]), 1).await?[..] {
                    [RespValue::Array(list)] => match list.first() {
                        Some(RespValue::Bulk(token)) => token.clone(),
                        _ => return None,
                    },
                    _ => return None,
                },
                _ => word.as_bytes().to_vec(),
            });
        }
        Some(words)
    }

    async fn ask(&self, lines: &CommandLines, stream: &mut dyn Stream) -> Option<Option<Vec<RespValue>>> {
        let mut requests = Vec::new();
        for line in lines {
            requests.extend(encode_command(&self.words(line, stream).await?));
        }
        Some(ask(stream, &requests, lines.len()).await)
    }

    /// Sends a step to the cluster.
    async fn ask_cluster(&mut self, step: &Step) -> StepOutcome {
        if self.pair(step.node).await.is_none() {
            return StepOutcome::Refused;
        }
        let mut pair = self.pairs[step.node].take().unwrap();
        let asked = self.ask(&step.lines, &mut *pair.node).await;
        self.host.log(&format!("{} {:?}: {asked:?}", NAMES[step.node], step.lines));
        match asked {
            // A placeholder could not be filled; its own request may have failed.
            None => StepOutcome::Refused,
            Some(None) if step.lines.iter().all(|line| is_read_only(line)) => StepOutcome::Refused,
            Some(None) => StepOutcome::Unknown,
            Some(Some(answers)) => {
                let outcome = classify(&step.lines, answers);
                // After a failed WATCH it is unknown which keys are watched.
                if !matches!(outcome, StepOutcome::Refused) || command_name(&step.lines[0]) != "WATCH" {
                    self.pairs[step.node] = Some(pair);
                }
                outcome
            }
        }
    }

    /// Runs a step. The error describes any difference.
    async fn run_step(&mut self, step: &Step) -> Result<(), String> {
        sleep(step.pause).await;
        self.wait_out_expiries().await;
        if self.round >= DATABASES - 1 && step.lines.iter().any(|line| is_keyspace_wide(line)) {
            return Ok(());
        }
        if let [line] = &step.lines[..]
            && is_keyspace_wide(line)
            && is_read_only(line)
        {
            return self.compare_keyspace(step.node, line).await;
        }
        let begun = Instant::now();
        match self.ask_cluster(step).await {
            StepOutcome::Refused => return Ok(()),
            StepOutcome::Unknown => {
                self.switch_to_fresh_keys();
                return Ok(());
            }
            // It is unknown when during that time the TTL started.
            StepOutcome::Done(_)
                if begun.elapsed() > SLOW && step.lines.iter().any(|line| short_ttl_ms(line).is_some()) =>
            {
                self.switch_to_fresh_keys();
                return Ok(());
            }
            StepOutcome::Done(answers) => self.compare(step, &answers).await?,
        }
        if self.may_have_expired_since(begun) {
            self.switch_to_fresh_keys();
        }
        let ttls = step.lines.iter().filter_map(|line| short_ttl_ms(line));
        self.expiries.extend(ttls.map(|ms| Instant::now() + Duration::from_millis(ms)));
        Ok(())
    }

    /// Sends the step to the standalone node and compares its replies with the cluster's.
    async fn compare(&mut self, step: &Step, answers: &[RespValue]) -> Result<(), String> {
        if self.is_step_recent() && step.lines.iter().any(|line| line.contains("EXAT ") || line.contains("EXPIREAT ")) {
            self.seen.borrow_mut().has_expiry_by_old_clock = true;
        }
        let Some(mut pair) = self.pairs[step.node].take() else { return Ok(()) };
        let begun = Instant::now();
        let expected =
            self.ask(&step.lines, &mut *pair.standalone).await.flatten().ok_or("the node alone does not answer")?;
        self.pairs[step.node] = Some(pair);
        if self.expiries.iter().any(|end| is_near(*end, begun)) {
            return Ok(());
        }
        let queued: Vec<&str> = step.lines.iter().map(String::as_str).skip(1).collect();
        for (line, (answer, expected)) in step.lines.iter().zip(answers.iter().zip(&expected)) {
            let is_same = match (answer, expected) {
                (RespValue::Array(list), RespValue::Array(wanted)) if line == "EXEC" && list.len() == wanted.len() => {
                    list.iter().zip(wanted).zip(&queued).all(|((one, other), line)| self.agree(one, other, line))
                }
                _ => self.agree(answer, expected, line) || answer.has_error(is_cluster_error),
            };
            if !is_same {
                return Err(format!("{line}: {answer:?}, and {expected:?} from a node alone"));
            }
            if expected.has_error(is_malformed) {
                return Err(format!("{line}: its template is wrong: {expected:?}"));
            }
            if let (RespValue::Bulk(bytes), "DUMP") = (answer, command_name(line)) {
                self.dump.clone_from(bytes);
            }
        }
        self.seen.borrow_mut().compared += step.lines.len();
        Ok(())
    }

    /// Whether two replies are equivalent. The standalone node notices a step of all clocks before the cluster does, so
    /// relative TTLs may then differ by 2 %, and absolute times that were sent or read in between by the step.
    fn agree(&self, answer: &RespValue, expected: &RespValue, line: &str) -> bool {
        if answer.is_equivalent(expected, line) {
            return true;
        }
        if let (RespValue::Array(fields), RespValue::Array(wanted)) = (answer, expected)
            && let Some(name @ ("TTL" | "PTTL" | "EXPIRETIME" | "PEXPIRETIME")) = command_name(line).strip_prefix('H')
        {
            return fields.len() == wanted.len()
                && fields.iter().zip(wanted).all(|(one, other)| self.agree(one, other, name));
        }
        let seen = self.seen.borrow();
        let (Some(_), &RespValue::Integer(answer @ 1..), &RespValue::Integer(expected @ 1..)) =
            (seen.clock_step, answer, expected)
        else {
            return false;
        };
        let now_ms = self.host.boot.env.clock.wall_ms() as i64;
        let (unit_ms, origin_ms) = match command_name(line) {
            "TTL" => (1000, 0),
            "PTTL" => (1, 0),
            "EXPIRETIME" => (1000, now_ms),
            "PEXPIRETIME" => (1, now_ms),
            _ => return false,
        };
        let ttl_ms = expected * unit_ms - origin_ms;
        if self.is_step_recent() && (origin_ms > 0 || ttl_ms > ABSOLUTE_TTL_MS) {
            return true;
        }
        if ttl_ms > ABSOLUTE_TTL_MS {
            return seen.has_expiry_by_old_clock;
        }
        (answer - expected).abs() * unit_ms <= ttl_ms / 49 + TTL_TOLERANCE_MS as i64
    }

    /// Whether the cluster may not have noticed the last step of all clocks.
    fn is_step_recent(&self) -> bool {
        self.seen.borrow().clock_step.is_some_and(|at| self.host.events.now() < at + STEP_DETECTION_TIME)
    }

    /// Compares the replies to a command about all keys.
    async fn compare_keyspace(&mut self, node: usize, line: &str) -> Result<(), String> {
        let begun = Instant::now();
        loop {
            let Some(reply) = self.all_keys(node, line).await else { return Ok(()) };
            self.host.log(&format!("{} {line}: {reply:?}", NAMES[node]));
            let keys = vec!["KEYS *".to_owned()];
            let Some(mut standalone) = self.connect("alone").await else { return Err("the node alone is gone".into()) };
            let expected = self.ask(&keys, &mut *standalone).await.flatten().and_then(|mut answers| answers.pop());
            let Some(RespValue::Array(expected)) = expected else {
                return Err("the node alone does not answer".into());
            };
            let is_same = match &reply {
                RespValue::Integer(count) => *count == expected.len() as i64,
                RespValue::Array(_) => reply.is_equivalent(&RespValue::Array(expected.clone()), "KEYS"),
                RespValue::Nil => expected.is_empty(),
                key => expected.contains(key),
            };
            if is_same || self.may_have_expired_since(begun) {
                self.seen.borrow_mut().compared += 1;
                return Ok(());
            }
            // DBSIZE counts expired keys for a while.
            if line != "DBSIZE" || begun.elapsed() > REAP_TIME {
                return Err(format!("{line}: {reply:?}, and a node alone has {expected:?}"));
            }
            sleep(SECOND / 2).await;
        }
    }

    /// The cluster's reply to a command about all keys. A SCAN switches nodes for each page.
    async fn all_keys(&mut self, node: usize, line: &str) -> Option<RespValue> {
        let (mut cursor, mut keys, mut node) = ("0".to_owned(), Vec::new(), node);
        loop {
            let lines = if line == "SCAN" { vec![format!("SCAN {cursor} COUNT 2")] } else { vec![line.to_owned()] };
            let StepOutcome::Done(mut answers) = self.ask_cluster(&Step { pause: Duration::ZERO, node, lines }).await
            else {
                return None;
            };
            let Some(RespValue::Array(mut page)) = (if line == "SCAN" { answers.pop() } else { return answers.pop() })
            else {
                return None;
            };
            let (Some(RespValue::Array(found)), Some(RespValue::Bulk(next))) = (page.pop(), page.pop()) else {
                return None;
            };
            keys.extend(found);
            cursor = String::from_utf8(next).unwrap();
            if cursor == "0" {
                keys.sort();
                keys.dedup();
                return Some(RespValue::Array(keys));
            }
            node = (node + 1) % 3;
        }
    }
}

fn is_near(end: Instant, now: Instant) -> bool {
    end < now + EXPIRY_MARGIN_BEFORE && now < end + EXPIRY_MARGIN_AFTER
}

async fn client(host: Host, (first_database, steps): (u64, Rc<Vec<Step>>), observed: Rc<RefCell<Observations>>) {
    let (shared, pairs) = (Rc::clone(&observed), [None, None, None]);
    let mut client =
        Client { host, pairs, first_database, round: 0, expiries: Vec::new(), dump: Vec::new(), seen: shared };
    client.load_library().await;
    for (index, step) in steps.iter().enumerate() {
        let rounds = client.round;
        if let Err(violation) = client.run_step(step).await {
            client.host.log(&violation);
            observed.borrow_mut().violation = Some((index, violation));
            break;
        }
        // It may take effect at any later time, on all databases.
        if client.round > rounds && step.lines.iter().any(|line| line == "FLUSHALL") {
            break;
        }
    }
    observed.borrow_mut().is_over = true;
}

/// Runs the client's steps under the faults. Returns its observations and the event log.
fn run(seed: u64, nodes: usize, script: &FaultScript, steps: &[Step]) -> (Observations, String) {
    let thresholds = SmallThresholds::of_seed(seed);
    let mut cluster = Cluster::with_nodes(nodes, seed, SETTINGS);
    cluster.world.log(&format!("{thresholds:?}"));
    cluster.world.add_host("alone", serve_standalone);
    cluster.world.advance_until(5 * SECOND, |events| events.count("alone", "serves") > 0);
    let (observed, steps) = (Rc::new(RefCell::new(Observations::default())), Rc::new(steps.to_vec()));
    let shared = Rc::clone(&observed);
    cluster
        .world
        .add_host("asker", move |host| client(host, (first_database(seed), Rc::clone(&steps)), Rc::clone(&shared)));
    while !observed.borrow().has_loaded_library {
        cluster.world.advance(SECOND / 10);
    }
    for (pause, fault) in script {
        if observed.borrow().is_over {
            break;
        }
        cluster.world.advance(*pause);
        cluster.inject(*fault);
        if matches!(fault, Fault::SkewAll(_)) {
            observed.borrow_mut().clock_step = Some(cluster.world.elapsed());
        }
    }
    cluster.heal_all(script);
    // Healing has stepped the clocks back.
    if let Some(stepped) = &mut observed.borrow_mut().clock_step {
        *stepped = cluster.world.elapsed();
    }
    while !observed.borrow().is_over {
        cluster.world.advance(SECOND / 10);
    }
    let text = cluster.world.events.text();
    drop(cluster);
    (observed.take(), text)
}

/// Removes the steps and faults that a failure does not need.
fn shrink_run(seed: u64, nodes: usize, mut script: FaultScript, mut steps: Vec<Step>) -> (FaultScript, Vec<Step>) {
    let mut left = env_number("ANNULUS_CLUSTER_SHRINK_RUNS", MAX_SHRINK_RUNS);
    let mut fails = |script: &FaultScript, steps: &[Step]| {
        left = left.saturating_sub(1);
        left > 0 && run(seed, nodes, script, steps).0.violation.is_some()
    };
    let mut size = steps.len() / 2;
    while size > 0 {
        let mut from = steps.len();
        while from > 0 {
            from = from.saturating_sub(size);
            let mut fewer = steps.clone();
            fewer.drain(from..(from + size).min(steps.len()));
            if fails(&script, &fewer) {
                steps = fewer;
            }
        }
        size /= 2;
    }
    script = shrink(script, |script| fails(script, &steps));
    (script, steps)
}

/// Runs the steps, and panics with a reduced history if a reply differs.
fn check(seed: u64, nodes: usize, script: FaultScript, mut steps: Vec<Step>) -> Observations {
    let (observed, text) = run(seed, nodes, &script, &steps);
    let Some((index, violation)) = observed.violation else { return observed };
    steps.truncate(index + 1);
    let (script, steps) = shrink_run(seed, nodes, script, steps);
    let (again, shorter) = run(seed, nodes, &script, &steps);
    let (violation, text) = again.violation.map_or((violation, text), |(_, violation)| (violation, shorter));
    let reply: Vec<&str> = text.lines().filter(|line| !line.contains(" client: ")).collect();
    panic!("seed {seed}: {violation}\nwith the faults {script:?}:\n{}", reply.join("\n"));
}

#[test]
fn one_client_sees_a_single_redis_under_faults() {
    let (first, count) = (env_number("ANNULUS_CLUSTER_SEED", 0), env_number("ANNULUS_CLUSTER_SEEDS", 2));
    let (mut compared, mut open) = (0, 0);
    for seed in first..first + count {
        let script = random_script_of(seed, FAULT_TIME, &selected_kinds(&ALL_FAULT_KINDS));
        let observed = check(seed, 3, script, random_steps(seed));
        compared += observed.compared;
        open += observed.unknown;
    }
    println!("{count} runs: {compared} commands compared, {open} with unknown end");
    assert!(compared > 40 * count as usize, "{compared} of {count} runs");
}

#[test]
fn healthy_cluster_answers_all_commands_as_a_single_node_does() {
    let first = env_number("ANNULUS_CLUSTER_SEED", 0);
    for seed in first..first + env_number("ANNULUS_CLUSTER_SEEDS", FAMILY_COUNT as u64) {
        let nodes = if seed % 4 < 2 { 5 } else { 3 };
        let observed = check(seed, nodes, FaultScript::new(), healthy_steps(seed));
        assert_eq!(observed.unknown, 0, "seed {seed}: commands have failed");
        assert!(observed.compared > HEALTHY_STEPS, "seed {seed}: {} commands compared", observed.compared);
    }
}

/// Adds the names of the commands on keys in a reply to COMMAND, and those of their subcommands.
fn add_key_commands(commands: &RespValue, names: &mut Vec<String>) {
    let RespValue::Array(commands) = commands else { panic!("{commands:?}") };
    for command in commands {
        let RespValue::Array(fields) = command else { panic!("{command:?}") };
        let [RespValue::Bulk(name), _, RespValue::Array(flags), first_key, .., subcommands] = &fields[..] else {
            panic!("{command:?}")
        };
        let has_flag = |flag: &str| flags.contains(&RespValue::Simple(flag.into()));
        // Shard channels are routed like keys.
        if (*first_key != RespValue::Integer(0) || has_flag("movablekeys")) && !has_flag("pubsub") {
            names.push(String::from_utf8_lossy(name).into_owned());
        }
        add_key_commands(subcommands, names);
    }
}

#[test]
fn every_command_on_keys_has_a_generator() {
    let table = Cluster::with_nodes(1, 0, &[]).ask(0, "COMMAND");
    let mut names = Vec::new();
    add_key_commands(&RespValue::parse(table.as_bytes()).unwrap().0, &mut names);
    assert!(["get", "zunion", "xinfo|groups"].iter().all(|known| names.iter().any(|name| name == known)), "{names:?}");
    names.retain(|name| !has_template(name));
    assert!(names.is_empty(), "add templates to `sim/random_commands.rs` for {names:?}");
}
