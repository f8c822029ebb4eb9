//! What moves from one key to another of the same slot is neither lost nor doubled, and nobody sees it in both or in none, by way of
//! all nodes, while those die, stand still and do not see each other.

use std::cell::{Cell, RefCell};
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;

use tokio::time::{sleep, timeout};

use crate::answers::{Answer, ask, request};
use crate::churn::{Disks, churn};
use crate::company::{Company, LENGTH};
use crate::faults::{Dice, Kind, Script, object, script_of};
use crate::net::ip;
use crate::registers::wanted;
use crate::trio::PORT;
use crate::world::Host;

const SECOND: Duration = Duration::from_secs(1);
const FAULTS: Duration = Duration::from_secs(7);
const CLIENTS: u64 = 3;
const KEYS: u64 = 4;
/// What all keys hold together is always nothing.
const SHOW: &[&str] = &["MGET 0 1 2 3"];
/// What stands between the two halves of a transaction.
const BETWEEN: [&str; 5] = ["GET 0", "PUBLISH news moved", "BLPOP none 1", "COPY none other", "XREAD STREAMS none 0"];
/// Elements that each of two lists begins with: too many for one cell.
const JOBS: usize = 60;

/// What clients saw.
#[derive(Default)]
struct Seen {
    is_over: Cell<bool>,
    flaw: RefCell<Option<String>>,
    shown: Cell<u64>,
}

/// The last of the answers to some lines, in the database of one slot that belongs to the test.
async fn last_of(host: &Host, node: &str, lines: &[&str]) -> Option<Answer> {
    let connecting = host.life.env.net.connect(SocketAddr::new(ip(node), PORT));
    let mut stream = timeout(SECOND, connecting).await.ok()?.ok()?;
    let all = std::iter::once("SELECT 16").chain(lines.iter().copied());
    let words = |line: &str| line.split(' ').map(|word| word.replace('_', " ").into_bytes()).collect::<Vec<_>>();
    let requests: Vec<u8> = all.flat_map(|line| request(&words(line))).collect();
    ask(&mut *stream, &requests, lines.len() + 1).await?.pop()
}

/// The sum of what a list of numbers shows.
fn sum(answer: &Answer) -> Option<i64> {
    let Answer::List(list) = answer else { return None };
    let number = |answer: &Answer| match answer {
        Answer::Bytes(text) => std::str::from_utf8(text).ok()?.parse().ok(),
        Answer::Nothing => Some(0),
        _ => None,
    };
    list.iter().map(number).sum()
}

/// Has things change their place, and looks whether all are there.
async fn client(host: Host, seen: Rc<Seen>, company: Company, mut dice: Dice) {
    while !seen.is_over.get() {
        sleep(Duration::from_millis(dice.below(30))).await;
        let (node, from, to) = (company.any_node(&mut dice), dice.below(KEYS), dice.below(KEYS));
        let [taken, given] = [format!("DECR {from}"), format!("INCR {to}")];
        let script = format!(
            "EVAL redis.call('decr',KEYS[1])_redis.call('incr',KEYS[2])_return_redis.call('mget','0','1','2','3') 2 {from} {to}"
        );
        let by_script = format!("EVAL return_redis.call('incr','{to}') 0");
        let given = if dice.below(2) == 0 { &given } else { &by_script };
        let between = BETWEEN[dice.below(BETWEEN.len() as u64) as usize];
        let answer = match dice.below(6) {
            0 => last_of(&host, node, &["MULTI", &taken, between, given, SHOW[0], "EXEC"]).await.and_then(|answer| {
                match answer {
                    Answer::List(mut list) => list.pop(),
                    _ => None,
                }
            }),
            1 => last_of(&host, node, &[&script]).await,
            2 => last_of(&host, node, &[&format!("INCRBY {from} 0"), &format!("LSET l{} 0 {to:040}", from % 2)]).await,
            3 | 4 => {
                let moved = format!("LMOVE l{} l{} LEFT RIGHT", from % 2, 1 - from % 2);
                let count = format!(
                    "EVAL return_{{tostring(redis.call('llen',KEYS[1])+#redis.call('lrange',KEYS[2],0,-1)-2*{JOBS})}} 2 l0 l1"
                );
                last_of(&host, node, &[&moved, &count]).await
            }
            _ => {
                last_of(&host, node, &["EVAL return_redis.call('mget',KEYS[1],KEYS[2],KEYS[3],KEYS[4]) 4 0 1 2 3"])
                    .await
            }
        };
        host.note(&format!("{node} from {from} to {to}: {answer:?}"));
        match answer.as_ref().and_then(sum) {
            Some(0) => seen.shown.set(seen.shown.get() + 1),
            Some(sum) => {
                seen.flaw.borrow_mut().get_or_insert(format!("{sum} instead of nothing by way of {node}"));
            }
            None => {}
        }
    }
}

/// What clients saw under `script`, and what happened.
fn run(seed: u64, script: &Script, company: Company) -> (Rc<Seen>, String) {
    let (mut trio, seen) = (company.found(seed, &[]), Rc::<Seen>::default());
    // Until each knows that all know scripts, and these databases.
    trio.world.pass(2 * SECOND);
    let jobs = (0..JOBS).map(|job| format!("{job:040}")).collect::<Vec<_>>().join(" ");
    let filled = trio.ask(0, &format!("SELECT 16\r\nRPUSH l0 {jobs}\r\nRPUSH l1 {jobs}"));
    assert_eq!(filled, format!("+OK\r\n:{JOBS}\r\n:{JOBS}\r\n"));
    for number in 0..CLIENTS {
        let (dice, shared) = (Dice(seed.wrapping_mul(53).wrapping_add(number)), Rc::clone(&seen));
        trio.world
            .host(&format!("client-{number}"), move |host| client(host, Rc::clone(&shared), company, Dice(dice.0)));
    }
    trio.play(script);
    trio.mend(script);
    trio.world.pass(SECOND);
    seen.is_over.set(true);
    trio.wait_for_all();
    (seen, trio.world.events.text())
}

fn check_transfers(usual: u64, company: Company) {
    let (first, count) = (wanted("ANNULUS_CLUSTER_SEED", 41), wanted("ANNULUS_CLUSTER_SEEDS", usual));
    let mut shown = 0;
    for seed in first..first + count {
        let script = match company {
            Company::Churn => churn(seed, LENGTH, Disks::OneIsLost),
            _ => script_of(seed, FAULTS, &[Kind::Deaths, Kind::Links, Kind::Stops]),
        };
        let (seen, text) = run(seed, &script, company);
        if let Some(flaw) = seen.flaw.take() {
            object((seed, script), (flaw, text), |script| {
                let (seen, text) = run(seed, script, company);
                (seen.flaw.take(), text)
            });
        }
        shown += seen.shown.get();
    }
    println!("{count} runs: {shown} sums");
    assert!(shown > 100 * count, "{shown}");
}

#[test]
fn what_moves_between_keys_of_one_slot_is_always_in_one_of_them() {
    check_transfers(2, Company::Nobody);
}

#[test]
fn what_moves_between_keys_of_one_slot_is_in_one_of_them_while_members_come_and_go() {
    check_transfers(1, Company::Churn);
}
