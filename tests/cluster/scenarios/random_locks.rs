//! Randomised tests of locks and counters through all nodes, under crashes, pauses and network partitions. A lock never
//! has two holders, and a counter returns each number at most once and loses none that it returned.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;

use tokio::time::{sleep, timeout};

use crate::scenarios::random_registers::env_number;
use crate::sim::faults::{FaultKind, FaultScript, NAMES, Rng, random_script_of, shrink_and_fail};
use crate::sim::net::ip;
use crate::sim::resp_value::{RespValue, ask, ask_once};
use crate::sim::trio::{PORT, Trio};
use crate::sim::world::Host;

const SECOND: Duration = Duration::from_secs(1);
const FAULT_TIME: Duration = Duration::from_secs(7);
const CLIENTS: u64 = 3;
/// When a lock expires if its holder does not release it.
const LOCK_TTL: Duration = Duration::from_millis(2000);
/// By how much nodes may differ about a lock's expiry.
const TOLERANCE: Duration = Duration::from_millis(600);

/// What the clients observed.
#[derive(Default)]
struct Observations {
    is_over: Cell<bool>,
    violation: RefCell<Option<String>>,
    /// Until when the lock is held, in simulated time.
    locked_until: Cell<Duration>,
    locks: Cell<u64>,
    numbers: RefCell<BTreeSet<i64>>,
    written: RefCell<BTreeSet<i64>>,
    /// Increments with an unknown outcome.
    unknown_increments: Cell<i64>,
}

impl Observations {
    fn report(&self, violation: String) {
        self.violation.borrow_mut().get_or_insert(violation);
    }
}

/// Takes the lock whenever it can, works, and releases it if it still owns it.
async fn locker(host: Host, observed: Rc<Observations>, mut rng: Rng) {
    for turn in 0.. {
        sleep(Duration::from_millis(rng.below(40))).await;
        if observed.is_over.get() {
            return;
        }
        let (token, asked) = (format!("{}:{turn}", host.name), host.events.now());
        let node = NAMES[rng.below(3) as usize];
        let answer = ask_once(&host, node, &format!("SET lock {token} NX PX {}", LOCK_TTL.as_millis())).await;
        host.log(&format!("{node} SET lock {token}: {answer:?}"));
        if answer != Some(RespValue::Simple("OK".into())) {
            continue;
        }
        let (now, end) = (host.events.now(), asked + LOCK_TTL - TOLERANCE);
        if now >= end {
            // A client that gets the reply this late no longer has the lock.
            continue;
        }
        if now < observed.locked_until.get() {
            observed.report(format!(
                "{token} has the lock {:?} before its time is over",
                observed.locked_until.get() - now
            ));
        }
        observed.locked_until.set(end);
        observed.locks.set(observed.locks.get() + 1);
        sleep(Duration::from_millis(rng.below(150))).await;
        if observed.locked_until.get() == end {
            observed.locked_until.set(Duration::ZERO);
        }
        let (node, was_mine) = (NAMES[rng.below(3) as usize], host.events.now() < end);
        let release = "return redis.call('get',KEYS[1])==ARGV[1] and redis.call('del',KEYS[1]) or 0";
        let answer = ask_once(&host, node, &format!("EVAL \"{release}\" 1 lock {token}")).await;
        host.log(&format!("{node} releases {token}: {answer:?}"));
        if was_mine && answer == Some(RespValue::Integer(0)) && host.events.now() < end {
            observed.report(format!("{token} had lost the lock before its time was over"));
        }
    }
}

/// Increments a counter and checks the replies.
async fn counter(host: Host, observed: Rc<Observations>, mut rng: Rng) {
    while !observed.is_over.get() {
        sleep(Duration::from_millis(rng.below(20))).await;
        let (node, last) =
            (NAMES[rng.below(3) as usize], observed.numbers.borrow().last().copied().unwrap_or_default());
        let answer = ask_once(&host, node, "INCR n").await;
        host.log(&format!("{node} INCR n: {answer:?}"));
        match answer {
            Some(RespValue::Integer(number)) => {
                if !observed.numbers.borrow_mut().insert(number) {
                    observed.report(format!("{number} was given twice"));
                } else if number < last {
                    observed.report(format!("{number} was given after {last}"));
                }
            }
            Some(RespValue::Error(text)) if text.starts_with("UNAVAILABLE") => {}
            _ => observed.unknown_increments.set(observed.unknown_increments.get() + 1),
        }
    }
}

/// Increments another key with WATCH and compare-and-set.
async fn watcher(host: Host, observed: Rc<Observations>, mut rng: Rng) {
    while !observed.is_over.get() {
        sleep(Duration::from_millis(rng.below(20))).await;
        let node = NAMES[rng.below(3) as usize];
        let Some(number) = compare_and_set(&host, node).await else { continue };
        host.log(&format!("{node} has written {number}"));
        if !observed.written.borrow_mut().insert(number) {
            observed.report(format!("{number} was written twice under WATCH"));
        }
    }
}

/// Returns the written number if the write is known to have succeeded.
async fn compare_and_set(host: &Host, node: &str) -> Option<i64> {
    let mut stream = timeout(SECOND, host.boot.env.net.connect(SocketAddr::new(ip(node), PORT))).await.ok()?.ok()?;
    let number = match &ask(&mut *stream, b"WATCH w\r\nGET w\r\n", 2).await?[..] {
        [RespValue::Simple(_), RespValue::Nil] => 1,
        [RespValue::Simple(_), RespValue::Bulk(text)] => String::from_utf8_lossy(text).parse::<i64>().unwrap() + 1,
        _ => return None,
    };
    let answers = ask(&mut *stream, format!("MULTI\r\nSET w {number}\r\nEXEC\r\n").as_bytes(), 3).await?;
    (answers[2] == RespValue::Array(vec![RespValue::Simple("OK".into())])).then_some(number)
}

/// Runs the clients under `script`. Returns their observations and the event log.
fn run(seed: u64, script: &FaultScript) -> (Rc<Observations>, String) {
    let (mut trio, observed) = (Trio::found(seed), Rc::<Observations>::default());
    for number in 0..CLIENTS {
        let rng = seed.wrapping_mul(47).wrapping_add(number);
        let (shared, also) = (Rc::clone(&observed), Rc::clone(&observed));
        trio.world.add_host(&format!("locker-{number}"), move |host| locker(host, Rc::clone(&shared), Rng(rng)));
        trio.world.add_host(&format!("counter-{number}"), move |host| counter(host, Rc::clone(&also), Rng(!rng)));
        let shared = Rc::clone(&observed);
        trio.world.add_host(&format!("watcher-{number}"), move |host| watcher(host, Rc::clone(&shared), Rng(rng << 8)));
    }
    trio.play(script);
    trio.heal_all(script);
    trio.world.advance(SECOND);
    observed.is_over.set(true);
    trio.wait_for_all();
    for node in 0..3 {
        let counted = trio.get(node, "n").map_or(0, |counted| counted.parse().unwrap());
        let (given, last) = (observed.numbers.borrow().len() as i64, observed.numbers.borrow().last().copied());
        if counted < last.unwrap_or_default() || counted < given || counted > given + observed.unknown_increments.get()
        {
            let open = observed.unknown_increments.get();
            observed.report(format!(
                "{counted} were counted, {given} numbers given, {open} counts are open; last {last:?}"
            ));
        }
    }
    (observed, trio.world.events.text())
}

#[test]
fn lock_is_exclusive_and_counter_values_are_unique() {
    let (first, count) = (env_number("ANNULUS_CLUSTER_SEED", 0), env_number("ANNULUS_CLUSTER_SEEDS", 2));
    let (mut locks, mut numbers) = (0, 0);
    for seed in first..first + count {
        let script = random_script_of(seed, FAULT_TIME, &[FaultKind::Deaths, FaultKind::Links, FaultKind::Stops]);
        let (observed, text) = run(seed, &script);
        if let Some(violation) = observed.violation.take() {
            shrink_and_fail((seed, script), (violation, text), |script| {
                let (observed, text) = run(seed, script);
                (observed.violation.take(), text)
            });
        }
        assert!(observed.written.borrow().len() > 10, "seed {seed}: {:?}", observed.written);
        locks += observed.locks.get();
        numbers += observed.numbers.borrow().len() as u64;
    }
    println!("{count} runs: {locks} locks, {numbers} numbers");
    assert!(locks > 10 * count && numbers > 100 * count, "{locks} {numbers}");
}
