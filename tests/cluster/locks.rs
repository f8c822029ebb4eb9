//! What people build on one order of writes: a lock never has two holders, and a counter gives each number at most once and misses
//! none that it gave, by way of all nodes, while those die, stand still and do not see each other.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;

use tokio::time::{sleep, timeout};

use crate::answers::{Answer, ask, once};
use crate::faults::{Dice, Kind, NAMES, Script, object, script_of};
use crate::net::ip;
use crate::registers::wanted;
use crate::trio::{PORT, Trio};
use crate::world::Host;

const SECOND: Duration = Duration::from_secs(1);
const FAULTS: Duration = Duration::from_secs(7);
const CLIENTS: u64 = 3;
/// How long a lock is taken for, if its holder does not release it.
const LOCKED: Duration = Duration::from_millis(2000);
/// By so much nodes may differ about its end.
const TOLERANCE: Duration = Duration::from_millis(600);

/// What clients saw.
#[derive(Default)]
struct Seen {
    is_over: Cell<bool>,
    flaw: RefCell<Option<String>>,
    /// Until when the lock is somebody's, by the world's time.
    locked: Cell<Duration>,
    locks: Cell<u64>,
    numbers: RefCell<BTreeSet<i64>>,
    written: RefCell<BTreeSet<i64>>,
    /// Counts of which nobody knows whether they were done.
    open: Cell<i64>,
}

impl Seen {
    fn object(&self, flaw: String) {
        self.flaw.borrow_mut().get_or_insert(flaw);
    }
}

/// Takes the lock whenever it can, works, and releases it if it is still its own.
async fn locker(host: Host, seen: Rc<Seen>, mut dice: Dice) {
    for turn in 0.. {
        sleep(Duration::from_millis(dice.below(40))).await;
        if seen.is_over.get() {
            return;
        }
        let (token, asked) = (format!("{}:{turn}", host.name), host.events.now());
        let node = NAMES[dice.below(3) as usize];
        let answer = once(&host, node, &format!("SET lock {token} NX PX {}", LOCKED.as_millis())).await;
        host.note(&format!("{node} SET lock {token}: {answer:?}"));
        if answer != Some(Answer::Line("OK".into())) {
            continue;
        }
        let (now, end) = (host.events.now(), asked + LOCKED - TOLERANCE);
        if now >= end {
            // Whoever hears of it so late does not have it any more.
            continue;
        }
        if now < seen.locked.get() {
            seen.object(format!("{token} has the lock {:?} before its time is over", seen.locked.get() - now));
        }
        seen.locked.set(end);
        seen.locks.set(seen.locks.get() + 1);
        sleep(Duration::from_millis(dice.below(150))).await;
        if seen.locked.get() == end {
            seen.locked.set(Duration::ZERO);
        }
        let (node, was_mine) = (NAMES[dice.below(3) as usize], host.events.now() < end);
        let release = "return redis.call('get',KEYS[1])==ARGV[1] and redis.call('del',KEYS[1]) or 0";
        let answer = once(&host, node, &format!("EVAL \"{release}\" 1 lock {token}")).await;
        host.note(&format!("{node} releases {token}: {answer:?}"));
        if was_mine && answer == Some(Answer::Number(0)) && host.events.now() < end {
            seen.object(format!("{token} had lost the lock before its time was over"));
        }
    }
}

/// Counts.
async fn counter(host: Host, seen: Rc<Seen>, mut dice: Dice) {
    while !seen.is_over.get() {
        sleep(Duration::from_millis(dice.below(20))).await;
        let (node, last) = (NAMES[dice.below(3) as usize], seen.numbers.borrow().last().copied().unwrap_or_default());
        let answer = once(&host, node, "INCR n").await;
        host.note(&format!("{node} INCR n: {answer:?}"));
        match answer {
            Some(Answer::Number(number)) => {
                if !seen.numbers.borrow_mut().insert(number) {
                    seen.object(format!("{number} was given twice"));
                } else if number < last {
                    seen.object(format!("{number} was given after {last}"));
                }
            }
            Some(Answer::Error(text)) if text.starts_with("UNAVAILABLE") => {}
            _ => seen.open.set(seen.open.get() + 1),
        }
    }
}

/// Counts on another key, as clients do that compare and set.
async fn watcher(host: Host, seen: Rc<Seen>, mut dice: Dice) {
    while !seen.is_over.get() {
        sleep(Duration::from_millis(dice.below(20))).await;
        let node = NAMES[dice.below(3) as usize];
        let Some(number) = compare_and_set(&host, node).await else { continue };
        host.note(&format!("{node} has written {number}"));
        if !seen.written.borrow_mut().insert(number) {
            seen.object(format!("{number} was written twice under WATCH"));
        }
    }
}

/// The number that was written, if that is sure.
async fn compare_and_set(host: &Host, node: &str) -> Option<i64> {
    let mut stream = timeout(SECOND, host.life.env.net.connect(SocketAddr::new(ip(node), PORT))).await.ok()?.ok()?;
    let number = match &ask(&mut *stream, b"WATCH w\r\nGET w\r\n", 2).await?[..] {
        [Answer::Line(_), Answer::Nothing] => 1,
        [Answer::Line(_), Answer::Bytes(text)] => String::from_utf8_lossy(text).parse::<i64>().unwrap() + 1,
        _ => return None,
    };
    let answers = ask(&mut *stream, format!("MULTI\r\nSET w {number}\r\nEXEC\r\n").as_bytes(), 3).await?;
    (answers[2] == Answer::List(vec![Answer::Line("OK".into())])).then_some(number)
}

/// What clients saw under `script`, and what happened.
fn run(seed: u64, script: &Script) -> (Rc<Seen>, String) {
    let (mut trio, seen) = (Trio::found(seed), Rc::<Seen>::default());
    // Until each knows that all know scripts.
    trio.world.pass(2 * SECOND);
    for number in 0..CLIENTS {
        let dice = seed.wrapping_mul(47).wrapping_add(number);
        let (shared, also) = (Rc::clone(&seen), Rc::clone(&seen));
        trio.world.host(&format!("locker-{number}"), move |host| locker(host, Rc::clone(&shared), Dice(dice)));
        trio.world.host(&format!("counter-{number}"), move |host| counter(host, Rc::clone(&also), Dice(!dice)));
        let shared = Rc::clone(&seen);
        trio.world.host(&format!("watcher-{number}"), move |host| watcher(host, Rc::clone(&shared), Dice(dice << 8)));
    }
    trio.play(script);
    trio.mend(script);
    trio.world.pass(SECOND);
    seen.is_over.set(true);
    trio.wait_for_all();
    for node in 0..3 {
        let counted = trio.get(node, "n").map_or(0, |counted| counted.parse().unwrap());
        let (given, last) = (seen.numbers.borrow().len() as i64, seen.numbers.borrow().last().copied());
        if counted < last.unwrap_or_default() || counted < given || counted > given + seen.open.get() {
            let open = seen.open.get();
            seen.object(format!(
                "{counted} were counted, {given} numbers given, {open} counts are open; last {last:?}"
            ));
        }
    }
    (seen, trio.world.events.text())
}

#[test]
fn a_lock_never_has_two_holders_and_a_counter_gives_each_number_once() {
    let (first, count) = (wanted("ANNULUS_CLUSTER_SEED", 0), wanted("ANNULUS_CLUSTER_SEEDS", 2));
    let (mut locks, mut numbers) = (0, 0);
    for seed in first..first + count {
        let script = script_of(seed, FAULTS, &[Kind::Deaths, Kind::Links, Kind::Stops]);
        let (seen, text) = run(seed, &script);
        if let Some(flaw) = seen.flaw.take() {
            object((seed, script), (flaw, text), |script| {
                let (seen, text) = run(seed, script);
                (seen.flaw.take(), text)
            });
        }
        assert!(seen.written.borrow().len() > 10, "seed {seed}: {:?}", seen.written);
        locks += seen.locks.get();
        numbers += seen.numbers.borrow().len() as u64;
    }
    println!("{count} runs: {locks} locks, {numbers} numbers");
    assert!(locks > 10 * count && numbers > 100 * count, "{locks} {numbers}");
}
