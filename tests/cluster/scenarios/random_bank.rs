//! Randomised bank test: a transfer between keys of one slot is never lost, doubled or seen half done, through any
//! node, under crashes, pauses and network partitions.

use std::cell::{Cell, RefCell};
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;

use tokio::time::{sleep, timeout};

use crate::scenarios::random_registers::env_number;
use crate::sim::churn::{DiskLoss, churn_script};
use crate::sim::cluster_shape::{CHURN_RUN_TIME, ClusterShape};
use crate::sim::faults::{FaultKind, FaultScript, Rng, random_script_of, shrink_and_fail};
use crate::sim::net::ip;
use crate::sim::resp_value::{RespValue, ask, encode_command};
use crate::sim::trio::PORT;
use crate::sim::world::Host;

const SECOND: Duration = Duration::from_secs(1);
const FAULT_TIME: Duration = Duration::from_secs(7);
const CLIENTS: u64 = 3;
const KEYS: u64 = 4;
/// Reads all accounts, whose sum is always zero.
const SHOW: &[&str] = &["MGET 0 1 2 3"];
/// Commands to put between the two halves of a transaction.
const BETWEEN: [&str; 5] = ["GET 0", "PUBLISH news moved", "BLPOP none 1", "COPY none other", "XREAD STREAMS none 0"];
/// Initial elements in each of two lists; enough to make them large.
const JOBS: usize = 60;

/// What the clients observed.
#[derive(Default)]
struct Observations {
    is_over: Cell<bool>,
    violation: RefCell<Option<String>>,
    valid_sums: Cell<u64>,
}

/// Sends the lines to the test's single-slot database and returns the last reply.
async fn last_reply(host: &Host, node: &str, lines: &[&str]) -> Option<RespValue> {
    let connecting = host.boot.env.net.connect(SocketAddr::new(ip(node), PORT));
    let mut stream = timeout(SECOND, connecting).await.ok()?.ok()?;
    let all = std::iter::once("SELECT 16").chain(lines.iter().copied());
    let words = |line: &str| line.split(' ').map(|word| word.replace('_', " ").into_bytes()).collect::<Vec<_>>();
    let requests: Vec<u8> = all.flat_map(|line| encode_command(&words(line))).collect();
    ask(&mut *stream, &requests, lines.len() + 1).await?.pop()
}

/// The sum of an array reply of numbers.
fn sum(answer: &RespValue) -> Option<i64> {
    let RespValue::Array(list) = answer else { return None };
    let number = |answer: &RespValue| match answer {
        RespValue::Bulk(text) => std::str::from_utf8(text).ok()?.parse().ok(),
        RespValue::Nil => Some(0),
        _ => None,
    };
    list.iter().map(number).sum()
}

/// Makes random transfers and checks the totals.
async fn client(host: Host, observed: Rc<Observations>, shape: ClusterShape, mut rng: Rng) {
    while !observed.is_over.get() {
        sleep(Duration::from_millis(rng.below(30))).await;
        let (node, from, to) = (shape.random_node(&mut rng), rng.below(KEYS), rng.below(KEYS));
        let [taken, given] = [format!("DECR {from}"), format!("INCR {to}")];
        let script = format!(
            "EVAL redis.call('decr',KEYS[1])_redis.call('incr',KEYS[2])_return_redis.call('mget','0','1','2','3') 2 {from} {to}"
        );
        let by_script = format!("EVAL return_redis.call('incr','{to}') 0");
        let given = if rng.below(2) == 0 { &given } else { &by_script };
        let between = BETWEEN[rng.below(BETWEEN.len() as u64) as usize];
        let answer = match rng.below(6) {
            0 => {
                last_reply(&host, node, &["MULTI", &taken, between, given, SHOW[0], "EXEC"]).await.and_then(|answer| {
                    match answer {
                        RespValue::Array(mut list) => list.pop(),
                        _ => None,
                    }
                })
            }
            1 => last_reply(&host, node, &[&script]).await,
            2 => {
                last_reply(&host, node, &[&format!("INCRBY {from} 0"), &format!("LSET l{} 0 {to:040}", from % 2)]).await
            }
            3 | 4 => {
                let moved = format!("LMOVE l{} l{} LEFT RIGHT", from % 2, 1 - from % 2);
                let count = format!(
                    "EVAL return_{{tostring(redis.call('llen',KEYS[1])+#redis.call('lrange',KEYS[2],0,-1)-2*{JOBS})}} 2 l0 l1"
                );
                last_reply(&host, node, &[&moved, &count]).await
            }
            _ => {
                last_reply(&host, node, &["EVAL return_redis.call('mget',KEYS[1],KEYS[2],KEYS[3],KEYS[4]) 4 0 1 2 3"])
                    .await
            }
        };
        host.log(&format!("{node} from {from} to {to}: {answer:?}"));
        match answer.as_ref().and_then(sum) {
            Some(0) => observed.valid_sums.set(observed.valid_sums.get() + 1),
            Some(sum) => {
                observed.violation.borrow_mut().get_or_insert(format!("{sum} instead of nothing by way of {node}"));
            }
            None => {}
        }
    }
}

/// Runs the clients under `script`. Returns their observations and the event log.
fn run(seed: u64, script: &FaultScript, shape: ClusterShape) -> (Rc<Observations>, String) {
    let (mut trio, observed) = (shape.found(seed, &[]), Rc::<Observations>::default());
    let jobs = (0..JOBS).map(|job| format!("{job:040}")).collect::<Vec<_>>().join(" ");
    let filled = trio.ask(0, &format!("SELECT 16\r\nRPUSH l0 {jobs}\r\nRPUSH l1 {jobs}"));
    assert_eq!(filled, format!("+OK\r\n:{JOBS}\r\n:{JOBS}\r\n"));
    for number in 0..CLIENTS {
        let (rng, shared) = (Rng(seed.wrapping_mul(53).wrapping_add(number)), Rc::clone(&observed));
        trio.world
            .add_host(&format!("client-{number}"), move |host| client(host, Rc::clone(&shared), shape, Rng(rng.0)));
    }
    trio.play(script);
    trio.heal_all(script);
    trio.world.advance(SECOND);
    observed.is_over.set(true);
    trio.wait_for_all();
    (observed, trio.world.events.text())
}

fn check_transfers(usual: u64, shape: ClusterShape) {
    let (first, count) = (env_number("ANNULUS_CLUSTER_SEED", 41), env_number("ANNULUS_CLUSTER_SEEDS", usual));
    let mut shown = 0;
    for seed in first..first + count {
        let script = match shape {
            ClusterShape::Churn => churn_script(seed, CHURN_RUN_TIME, DiskLoss::Once),
            _ => random_script_of(seed, FAULT_TIME, &[FaultKind::Deaths, FaultKind::Links, FaultKind::Stops]),
        };
        let (observed, text) = run(seed, &script, shape);
        if let Some(violation) = observed.violation.take() {
            shrink_and_fail((seed, script), (violation, text), |script| {
                let (observed, text) = run(seed, script, shape);
                (observed.violation.take(), text)
            });
        }
        shown += observed.valid_sums.get();
    }
    println!("{count} runs: {shown} sums");
    assert!(shown > 100 * count, "{shown}");
}

#[test]
fn slot_transfers_conserve_the_total_under_faults() {
    check_transfers(2, ClusterShape::ThreeNodes);
}

#[test]
fn slot_transfers_conserve_the_total_under_churn() {
    check_transfers(1, ClusterShape::Churn);
}
