//! Randomised tests at level ONE: an acknowledged value remains until a writer that has seen it supersedes it, and a
//! superseded value never returns.
//!
//! Clients read with VGET and write with its token, or blindly without one. A token covers the values that it was
//! returned with, and those that they superseded. After all faults are healed and every replica is read, a key has
//! exactly the values that no acknowledged write has superseded. A write with an unknown outcome may be present or not,
//! and the values that it superseded may be gone.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;

use tokio::time::{sleep, timeout};

use crate::scenarios::random_registers::env_number;
use crate::sim::churn::{DiskLoss, churn_script};
use crate::sim::cluster_shape::{CHURN_RUN_TIME, ClusterShape};
use crate::sim::faults::{Fault, FaultScript, Rng, random_script, shrink};
use crate::sim::net::ip;
use crate::sim::raw_replies;
use crate::sim::trio::PORT;
use crate::sim::world::Host;

const KEYS: u64 = 3;
const CLIENTS: usize = 3;
const FAULT_TIME: Duration = Duration::from_secs(5);

/// One write of a value with a token.
struct Write {
    key: u64,
    /// The values that the token covered.
    covers: BTreeSet<u32>,
    is_acknowledged: bool,
}

/// The writes of all clients, by value.
#[derive(Default)]
struct WriteLog {
    shape: ClusterShape,
    values: Cell<u32>,
    is_over: Cell<bool>,
    finished_clients: Cell<usize>,
    writes: RefCell<BTreeMap<u32, Write>>,
}

impl WriteLog {
    /// Records a write with the token that was returned with `shown`, and returns its fresh value.
    fn begin(&self, key: u64, shown: &[u32]) -> u32 {
        let value = self.values.get() + 1;
        self.values.set(value);
        let mut writes = self.writes.borrow_mut();
        let mut covers: BTreeSet<u32> = shown.iter().copied().collect();
        covers.extend(shown.iter().filter_map(|value| writes.get(value)).flat_map(|write| &write.covers));
        writes.insert(value, Write { key, covers, is_acknowledged: false });
        value
    }

    fn acknowledge(&self, value: u32) {
        self.writes.borrow_mut().get_mut(&value).unwrap().is_acknowledged = true;
    }

    /// Returns a description if `found` cannot be the final values of `key`.
    fn find_violation(&self, key: u64, found: &BTreeSet<u32>) -> Option<String> {
        let writes = self.writes.borrow();
        let of_key = || writes.iter().filter(|(_, write)| write.key == key);
        for (value, write) in of_key() {
            let superseding = || of_key().filter(|(_, later)| later.covers.contains(value));
            if found.contains(value) && superseding().any(|(_, later)| later.is_acknowledged) {
                return Some(format!("key-{key}: {value} has come back, of {found:?}"));
            }
            if write.is_acknowledged && !found.contains(value) && superseding().next().is_none() {
                return Some(format!("key-{key}: {value} is lost, there are {found:?}"));
            }
        }
        let unwritten = found.iter().find(|value| writes.get(value).is_none_or(|write| write.key != key));
        unwritten.map(|value| format!("key-{key}: nobody wrote {value}"))
    }
}

/// The token and the values in a reply to VGET.
fn parse_vget(answer: &str) -> Option<(&str, Vec<u32>)> {
    let mut words = answer.strip_prefix('*')?.split("\r\n").skip(2).step_by(2);
    Some((words.next()?, words.filter_map(|word| word.parse().ok()).collect()))
}

async fn client(host: Host, log: Rc<WriteLog>, mut rng: Rng) {
    while !log.is_over.get() {
        let node = log.shape.random_node(&mut rng);
        let address = SocketAddr::new(ip(node), PORT);
        let connecting = timeout(Duration::from_secs(1), host.boot.env.net.connect(address));
        let Ok(Ok(mut stream)) = connecting.await else {
            sleep(Duration::from_millis(20)).await;
            continue;
        };
        if raw_replies::ask(&mut *stream, "CONSISTENCY READ ONE WRITE ONE\r\n", 1).await.is_none() {
            continue;
        }
        for _ in 0..3 + rng.below(10) {
            sleep(Duration::from_millis(rng.below(60))).await;
            let key = KEYS * log.shape.group(host.events.now()) + rng.below(KEYS);
            let reply = raw_replies::ask(&mut *stream, &format!("VGET key-{key}\r\n"), 1).await;
            let Some((token, shown)) = reply.as_deref().and_then(parse_vget) else { break };
            // Occasionally writes blindly, while there is room for siblings.
            let (token, shown) = if rng.below(4) == 0 && shown.len() < 5 { ("", Vec::new()) } else { (token, shown) };
            let value = log.begin(key, &shown);
            let command = format!("VSET key-{key} '{token}' {value}\r\n");
            let answer = raw_replies::ask(&mut *stream, &command, 1).await;
            host.log(&format!("{node} saw {shown:?}, {value} of key-{key}: {:?}", answer.as_deref().map(reply_tail)));
            match answer {
                Some(answer) if answer.starts_with('*') => log.acknowledge(value),
                Some(_) => {}
                None => break,
            }
            if log.is_over.get() {
                break;
            }
        }
    }
    log.finished_clients.set(log.finished_clients.get() + 1);
}

/// The end of a reply, which has the number of values. The token before it is long.
fn reply_tail(answer: &str) -> &str {
    answer.rsplit_once(':').map_or(answer, |(_, end)| end)
}

/// Runs a fault script. Returns any violation, the event log, and the number of acknowledged writes.
fn run(seed: u64, script: &FaultScript, shape: ClusterShape) -> (Option<String>, String, usize) {
    let mut trio = shape.found(seed, &[]);
    let log = Rc::new(WriteLog { shape, ..WriteLog::default() });
    for number in 0..CLIENTS {
        let (shared, rng) = (Rc::clone(&log), seed.wrapping_mul(37).wrapping_add(number as u64));
        trio.world.add_host(&format!("client-{number}"), move |host| client(host, Rc::clone(&shared), Rng(rng)));
    }
    trio.play(script);
    trio.heal_all(script);
    log.is_over.set(true);
    trio.wait_for_all();
    // A write in flight could supersede a value just after the final read.
    trio.world.advance_until(Duration::from_secs(60), |_| log.finished_clients.get() == CLIENTS);
    let nodes = trio.nodes();
    let violation = (0..KEYS * shape.groups()).find_map(|key| {
        let answer = trio.retry_until_ok(nodes[seed as usize % nodes.len()], "ALL", &format!("VGET key-{key}"));
        let found: BTreeSet<u32> =
            parse_vget(&answer).map(|(_, values)| values.into_iter().collect()).unwrap_or_default();
        log.find_violation(key, &found)
    });
    let acknowledged = log.writes.borrow().values().filter(|write| write.is_acknowledged).count();
    (violation, trio.world.events.text(), acknowledged)
}

/// Faults without clock skew, which could make nodes refuse tokens.
fn fault_script(seed: u64, shape: ClusterShape) -> FaultScript {
    if shape == ClusterShape::Churn {
        return churn_script(seed, CHURN_RUN_TIME / 2, DiskLoss::Never);
    }
    let mut script = random_script(seed, FAULT_TIME);
    script.retain(|(_, fault)| !matches!(fault, Fault::Skew(..)));
    script
}

#[test]
fn acknowledged_sibling_remains_until_superseded() {
    check_siblings(2, ClusterShape::ThreeNodes);
}

#[test]
fn acknowledged_sibling_remains_under_churn() {
    check_siblings(1, ClusterShape::Churn);
}

fn check_siblings(usual: u64, shape: ClusterShape) {
    let (first, count) = (env_number("ANNULUS_CLUSTER_SEED", 0), env_number("ANNULUS_CLUSTER_SEEDS", usual));
    let mut acknowledged = 0;
    for seed in first..first + count {
        let script = fault_script(seed, shape);
        let (violation, text, writes) = run(seed, &script, shape);
        if let Some(violation) = violation {
            let least = shrink(script, |script| run(seed, script, shape).0.is_some());
            let (violation, text) = match run(seed, &least, shape) {
                (Some(violation), text, _) => (violation, text),
                _ => (violation, text),
            };
            panic!("seed {seed}: {violation}\nwith the faults {least:?}:\n{text}");
        }
        acknowledged += writes;
    }
    println!("{count} runs: {acknowledged} acknowledged writes at ONE");
    assert!(acknowledged > 80 * count as usize, "{acknowledged}");
}

#[test]
fn lost_and_revived_values_are_found() {
    let log = WriteLog::default();
    let first = log.begin(0, &[]);
    log.acknowledge(first);
    let second = log.begin(0, &[first]);
    log.acknowledge(second);
    let (beside, open) = (log.begin(0, &[first]), log.begin(0, &[second]));
    log.acknowledge(beside);
    let violation = |found: &[u32]| log.find_violation(0, &found.iter().copied().collect());
    for fine in [&[second, beside][..], &[open, beside], &[second, open, beside], &[beside]] {
        assert_eq!(violation(fine), None, "{fine:?}");
    }
    for (found, reply) in [
        (&[second][..], "3 is lost"),
        (&[first, second, beside], "1 has come back"),
        (&[second, beside, 9], "nobody wrote 9"),
    ] {
        assert!(violation(found).is_some_and(|violation| violation.contains(reply)), "{found:?}");
    }
    let last = log.begin(0, &[open]);
    log.acknowledge(last);
    assert!(
        violation(&[last, beside, second]).is_some_and(|violation| violation.contains("2 has come back")),
        "what was covered before"
    );
}
