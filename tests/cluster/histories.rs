//! Random clients and random faults at commands that compute from the old value, together with GET, SET and DEL: at QUORUM what
//! clients see of a key is what a server alone could have shown them, whatever happens.
//!
//! Clients ask nodes at random, one command or a few at a time, and go elsewhere when an answer fails to come. What they saw is
//! checked by [`crate::linear`], key by key. What nobody answered, or what was answered with TIMEOUT, may take effect at any later
//! time or never; what was answered with UNAVAILABLE must not.
//!
//! `ANNULUS_CLUSTER_SEEDS` says how many runs are made, `ANNULUS_CLUSTER_SEED` with which one they begin (0). `ANNULUS_CLUSTER_LINES`
//! leaves only the commands whose names it has: which of them a flaw takes.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;

use annulus::env::Stream;
use tokio::time::{sleep, timeout};

use crate::answers::{Answer, ask};
use crate::churn::{Disks, churn};
use crate::collections::has_logged_elements;
use crate::company::{Company, LENGTH, UNDERSTANDING};
use crate::faults::{Dice, Kind, Script, name, script, script_of, shrink};
use crate::history::{Begun, History};
use crate::linear::{STRIDE, check, only_reads};
use crate::net::ip;
use crate::registers::{keeps_clocks, wanted};
use crate::trio::PORT;
use crate::world::Host;

const CLIENTS: u64 = 4;
const FAULTS: Duration = Duration::from_secs(6);

/// Commands on a key with the weight of each, and what every key of its kind is called. `#` is a value that nobody wrote before,
/// `@` one of few members.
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

/// Members of which two make any collection too long for one cell, so that it keeps changing its form.
const LONG: usize = 2500;
const COLLECTIONS: [&str; 4] = ["set", "hash", "list", "sorted"];

/// Who else is there, and how many bytes a member of a collection has.
type Setting = (Company, usize);

/// What all clients saw.
#[derive(Default)]
struct Seen {
    company: Company,
    member_bytes: usize,
    values: Cell<u64>,
    is_over: Cell<bool>,
    may_flush: bool,
    /// The history of each key.
    histories: RefCell<BTreeMap<&'static str, History>>,
}

/// A command under way.
struct Asked {
    key: &'static str,
    command: String,
    begun: Begun,
}

impl Seen {
    /// Begins any command on any key, or on the one whose turn it is at `now`.
    fn draw(&self, dice: &mut Dice, now: Duration) -> Asked {
        // Strings have no long form, and a list is emptied so often that a wrong copy of it lasts only for moments.
        let keys: &[usize] = if self.member_bytes == LONG { &[2, 3, 4, 4, 4, 5] } else { &[0, 0, 0, 1, 1, 2, 3, 4, 5] };
        let drawn = keys[dice.below(keys.len() as u64) as usize];
        let (key, lines) = KEYS[if self.company == Company::Churn { self.company.group(now) as usize } else { drawn }];
        if self.company == Company::Churn && dice.below(5) == 0 {
            return self.begin(key, "DEL");
        }
        let names = std::env::var("ANNULUS_CLUSTER_LINES").unwrap_or_default();
        let is_wanted = |line: &str| names.is_empty() || names.split(' ').any(|name| line.starts_with(name));
        let lines: Vec<_> = lines.iter().filter(|(_, line)| only_reads(line) || is_wanted(line)).collect();
        let mut drawn = dice.below(lines.iter().map(|(weight, _)| weight).sum());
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
        let member = ["a", "b", "c"][dice.below(3) as usize].repeat(self.member_bytes);
        self.begin(key, &line.unwrap().1.replace('#', &value).replace('@', &member))
    }

    fn begin(&self, key: &'static str, command: &str) -> Asked {
        let begun = self.histories.borrow_mut().entry(key).or_default().begin(command);
        Asked { key, command: command.to_owned(), begun }
    }

    fn end(&self, asked: &Asked, answer: Option<Answer>) {
        self.histories.borrow_mut().entry(asked.key).or_default().end(asked.begun, answer);
    }
}

/// A command as clients send it.
fn line(asked: &Asked) -> String {
    let (name, rest) = asked.command.split_once(' ').unwrap_or((&asked.command, ""));
    format!("{name} {} {rest}\r\n", asked.key)
}

/// Asks until it is over.
async fn client(host: Host, seen: Rc<Seen>, mut dice: Dice) {
    while !seen.is_over.get() {
        let node = seen.company.any_node(&mut dice);
        let connecting = timeout(Duration::from_secs(1), host.life.env.net.connect(SocketAddr::new(ip(node), PORT)));
        let Ok(Ok(mut stream)) = connecting.await else {
            sleep(Duration::from_millis(20)).await;
            continue;
        };
        for _ in 0..5 + dice.below(30) {
            // Quickly for a while, then a rest: so that commands meet.
            let pause = if dice.below(6) == 0 { 30 + dice.below(80) } else { dice.below(3) };
            sleep(Duration::from_millis(pause)).await;
            let batch: Vec<Asked> = match dice.below(60) {
                0 if seen.may_flush => KEYS.iter().map(|(key, _)| seen.begin(key, "DEL")).collect(),
                drawn => (0..if drawn < 12 { 3 } else { 1 }).map(|_| seen.draw(&mut dice, host.events.now())).collect(),
            };
            let is_flush = batch.len() == KEYS.len();
            if !carry_out(&host, &seen, (node, &mut *stream), (batch, is_flush)).await || seen.is_over.get() {
                break;
            }
        }
    }
}

/// Has a node carry out commands, or delete all keys at once; whether there was an answer.
async fn carry_out(
    host: &Host,
    seen: &Seen,
    (node, stream): (&str, &mut dyn Stream),
    (batch, is_flush): (Vec<Asked>, bool),
) -> bool {
    let request = if is_flush { "FLUSHDB\r\n".to_owned() } else { batch.iter().map(line).collect() };
    let answers = ask(stream, request.as_bytes(), if is_flush { 1 } else { batch.len() }).await;
    host.note(&format!("{node} {}: {answers:?}", request.trim_end().replace("\r\n", "; ")));
    for (index, asked) in batch.iter().enumerate() {
        let answer = answers.as_ref().map(|answers| answers[if is_flush { 0 } else { index }].clone());
        // A flush that too few members agree to at the moment may still be decided.
        seen.end(asked, answer.filter(|answer| !is_flush || !matches!(answer, Answer::Error(_))));
    }
    answers.is_some()
}

/// What came of a run.
struct Run {
    text: String,
    histories: BTreeMap<&'static str, History>,
    /// Collections that were meant to be long, and that no majority is seen to have had in that form.
    short: Vec<&'static str>,
}

fn run(seed: u64, script: &Script, (company, member_bytes): Setting) -> Run {
    let mut trio = company.found(seed, &[("purge-interval", "4s")]);
    if member_bytes == LONG {
        trio.world.pass(UNDERSTANDING);
    }
    let seen = Rc::new(Seen { company, member_bytes, may_flush: keeps_clocks(script), ..Seen::default() });
    for number in 0..CLIENTS {
        let (shared, dice) = (Rc::clone(&seen), seed.wrapping_mul(37).wrapping_add(number));
        trio.world.host(&format!("client-{number}"), move |host| client(host, Rc::clone(&shared), Dice(dice)));
    }
    trio.play(script);
    trio.mend(script);
    trio.world.pass(Duration::from_secs(1));
    seen.is_over.set(true);
    trio.wait_for_all();
    let (shared, nodes) = (Rc::clone(&seen), trio.nodes());
    trio.world.host("auditor", move |host| look(host, Rc::clone(&shared), nodes.clone()));
    trio.world.until(Duration::from_secs(60), |events| events.count("auditor", "is through") == 1);
    let is_short =
        |key: &&str| trio.nodes().into_iter().filter(|node| has_logged_elements(&mut trio, *node, key)).count() < 2;
    let short = if member_bytes == LONG { COLLECTIONS.into_iter().filter(is_short).collect() } else { Vec::new() };
    Run { text: trio.world.events.text(), histories: seen.histories.take(), short }
}

/// Reads every key by way of each node.
async fn look(host: Host, seen: Rc<Seen>, nodes: Vec<usize>) {
    for node in nodes.into_iter().map(name) {
        // One may just have left.
        let Ok(mut stream) = host.life.env.net.connect(SocketAddr::new(ip(node), PORT)).await else { continue };
        let batch = KEYS.iter().map(|(key, lines)| seen.begin(key, lines[0].1)).collect();
        carry_out(&host, &seen, (node, &mut *stream), (batch, false)).await;
    }
    host.note("is through");
}

/// Why a run is none of a server alone, if it is none: with the key that tells.
fn flaw(run: &Run) -> Option<(&'static str, String)> {
    let stuck = |history: &History| check(&history.events).err();
    run.histories.iter().find_map(|(key, history)| stuck(history).map(|stuck| (*key, format!("{key}: {stuck:?}"))))
}

/// What happened around a key.
fn story(text: &str, key: &str) -> String {
    let is_told = |line: &&str| [&format!(" {key} "), "world:", "FLUSHDB"].iter().any(|word| line.contains(*word));
    text.lines().filter(is_told).collect::<Vec<_>>().join("\n")
}

/// The faults of a run. Clocks stay within `max-clock-skew` of each other, but for machines that were suspended.
fn faults_of(seed: u64, company: Company) -> Script {
    if company == Company::Churn {
        return churn(seed, LENGTH, Disks::OneIsLost);
    }
    match seed % 2 {
        0 => script(2 * seed, FAULTS),
        _ => script_of(seed, FAULTS, &[Kind::Deaths, Kind::Links, Kind::Stops, Kind::Sleeps]),
    }
}

fn check_histories(usual: u64, setting: Setting) {
    let (first, count) = (wanted("ANNULUS_CLUSTER_SEED", 0), wanted("ANNULUS_CLUSTER_SEEDS", usual));
    let (mut commands, mut open, mut refused) = (0, 0, 0);
    for seed in first..first + count {
        let script = faults_of(seed, setting.0);
        let run_of = run(seed, &script, setting);
        if let Some((key, told)) = flaw(&run_of) {
            eprintln!("seed {seed}: {told}\nwhich of its faults matter takes a while to find out");
            let least = shrink(script, |script| flaw(&run(seed, script, setting)).is_some());
            let again = run(seed, &least, setting);
            let (key, told, text) =
                flaw(&again).map_or((key, told, run_of.text), |(key, told)| (key, told, again.text));
            panic!("seed {seed}: {told}\nwith the faults {least:?}:\n{}", story(&text, key));
        }
        assert!(run_of.short.is_empty(), "seed {seed}: {:?} stayed in one cell", run_of.short);
        let events = || {
            run_of.histories.values().flat_map(|history| &history.events).filter(|event| !only_reads(&event.command))
        };
        commands += events().count();
        open += events().filter(|event| event.returned.is_none()).count();
        refused += run_of.histories.values().map(|history| history.refused).sum::<u64>();
    }
    println!("{count} runs: {commands} writes ({open} with unknown end), {refused} refused");
    assert!(commands > 200 * count as usize && open < commands / 4, "{commands} {open}");
}

#[test]
fn commands_that_compute_are_in_one_order_with_all_others_whatever_happens() {
    check_histories(2, (Company::Nobody, 1));
}

#[test]
fn commands_that_compute_are_in_one_order_with_all_others_while_arcs_move() {
    check_histories(1, (Company::Newcomer, 1));
}

#[test]
fn commands_that_compute_are_in_one_order_with_all_others_while_members_come_and_go() {
    check_histories(1, (Company::Churn, 1));
}

#[test]
fn changes_of_long_collections_are_in_one_order_whatever_happens() {
    check_histories(2, (Company::Nobody, LONG));
}

#[test]
fn changes_of_long_collections_are_in_one_order_while_arcs_move() {
    check_histories(1, (Company::Newcomer, LONG));
}

#[test]
fn commands_that_compute_are_in_one_order_with_all_others_when_all_is_well() {
    let calm = vec![(FAULTS / 3, crate::faults::Fault::Heal)];
    for seed in 0..2 {
        let run = run(seed, &calm, (Company::Nobody, 1));
        assert_eq!(flaw(&run).map(|(key, told)| (told, story(&run.text, key))), None, "seed {seed}");
    }
}
