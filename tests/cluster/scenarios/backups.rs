//! Cluster backups under faults: each one shows the data at one moment, whichever majorities it is read from.
//! Most of them read only what has changed since an earlier one. The same holds for the result of each step.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;

use tokio::time::{sleep, timeout};

use crate::scenarios::random_registers::env_number;
use crate::sim::churn::{DiskLoss, churn_script};
use crate::sim::cluster_shape::{CHURN_RUN_TIME, ClusterShape};
use crate::sim::faults::{FaultKind, FaultScript, Rng, random_script_of, shrink_and_fail};
use crate::sim::follower::Follower;
use crate::sim::net::ip;
use crate::sim::resp_value::{RespValue, ask, encode_command};
use crate::sim::trio::{PORT, Trio};
use crate::sim::world::Host;

const SECOND: Duration = Duration::from_secs(1);
const FAULT_TIME: Duration = Duration::from_secs(8);
/// Their sum is always zero. Transfers within a hash tag use a partition's log, and the others the global log.
const ACCOUNTS: [&str; 6] = ["{a}1", "{a}2", "{b}1", "{b}2", "c", "d"];
/// Each slot range is read through another node.
const RANGES: [(&str, &str); 3] = [("0", "5000"), ("5001", "12000"), ("12001", "16383")];

#[derive(Default)]
struct Observations {
    is_over: Cell<bool>,
    /// The greatest number whose SET of `first` and then of `second` were both acknowledged.
    acknowledged: Cell<i64>,
    /// Whether each of the keys that are written only once exists, as far as that is certain.
    settled: RefCell<BTreeMap<String, bool>>,
    backups: Cell<u64>,
    /// The keys that backups have taken from earlier ones.
    unchanged: Cell<usize>,
    violation: RefCell<Option<String>>,
}

pub(super) async fn call(host: &Host, node: &str, words: &[&[u8]]) -> Option<RespValue> {
    let connecting = host.boot.env.net.connect(SocketAddr::new(ip(node), PORT));
    let mut stream = timeout(SECOND, connecting).await.ok()?.ok()?;
    ask(&mut *stream, &encode_command(&Vec::from_iter(words.iter().map(|word| word.to_vec()))), 1).await?.pop()
}

async fn transfer(host: Host, observed: Rc<Observations>, shape: ClusterShape, mut rng: Rng) {
    let script = b"redis.call('decr',KEYS[1]) redis.call('incr',KEYS[2])";
    while !observed.is_over.get() {
        sleep(Duration::from_millis(rng.below(10))).await;
        let from = rng.below(ACCOUNTS.len() as u64) as usize;
        let to = if rng.below(3) > 0 { from ^ 1 } else { rng.below(ACCOUNTS.len() as u64) as usize };
        let words = [&b"EVAL"[..], script, b"2", ACCOUNTS[from].as_bytes(), ACCOUNTS[to].as_bytes()];
        call(&host, shape.random_node(&mut rng), &words).await;
    }
}

/// Counts in two keys with plain writes, `first` before `second`. It stops at an unknown outcome, which could take effect
/// at any later time.
async fn count(host: Host, observed: Rc<Observations>, shape: ClusterShape, mut rng: Rng) {
    while !observed.is_over.get() {
        let number = observed.acknowledged.get() + 1;
        for key in ["first", "second"] {
            loop {
                let text = number.to_string();
                match call(&host, shape.random_node(&mut rng), &[b"SET", key.as_bytes(), text.as_bytes()]).await {
                    Some(RespValue::Simple(_)) => break,
                    Some(RespValue::Error(text)) if !text.starts_with("TIMEOUT") => sleep(SECOND / 20).await,
                    _ => return,
                }
            }
        }
        observed.acknowledged.set(number);
    }
}

/// Creates keys, and deletes every second one a little later. A backup that misses such a change never recovers.
async fn create_and_delete(host: Host, observed: Rc<Observations>, shape: ClusterShape, mut rng: Rng) {
    for number in (0_u64..).take_while(|_| !observed.is_over.get()) {
        sleep(Duration::from_millis(rng.below(100))).await;
        let key = format!("once:{number}");
        if let Some(RespValue::Simple(_)) =
            call(&host, shape.random_node(&mut rng), &[b"SET", key.as_bytes(), b"1"]).await
        {
            observed.settled.borrow_mut().insert(key, true);
        }
        let key = format!("once:{}", number.wrapping_sub(10));
        if number % 2 == 0
            && observed.settled.borrow_mut().remove(&key).is_some()
            && let Some(RespValue::Integer(_)) =
                call(&host, shape.random_node(&mut rng), &[b"DEL", key.as_bytes()]).await
        {
            observed.settled.borrow_mut().insert(key, false);
        }
    }
}

/// Decodes a string that is stored as an integer.
fn number(value: &[u8]) -> i64 {
    match *value {
        [0, 0xC0, byte] => i64::from(byte.cast_signed()),
        [0, 0xC1, low, high] => i64::from(i16::from_le_bytes([low, high])),
        _ => panic!("{value:?} is no small number"),
    }
}

/// The keys and values of a snapshot.
struct Backup {
    token: Vec<u8>,
    by_position: BTreeMap<Vec<u8>, (String, i64)>,
    unchanged: usize,
}

impl Backup {
    /// Adds a reply to BACKUP READ, and returns its cursor.
    fn add_page(&mut self, reply: &[RespValue], earlier: Option<&Backup>) -> Vec<u8> {
        let [RespValue::Bulk(next), RespValue::Array(items), _, rest @ ..] = reply else { panic!("{reply:?}") };
        for item in items {
            let RespValue::Array(item) = item else { panic!("{item:?}") };
            let [RespValue::Bulk(position), _, RespValue::Bulk(key), .., RespValue::Bulk(value)] = &item[..] else {
                panic!("{item:?}")
            };
            let key = String::from_utf8_lossy(key).into_owned();
            assert_eq!(self.by_position.insert(position.clone(), (key, number(value))), None);
        }
        let Some(earlier) = earlier else { return next.clone() };
        let [RespValue::Array(bounds)] = rest else { panic!("{reply:?}") };
        for range in bounds.chunks(2) {
            let [RespValue::Bulk(from), RespValue::Bulk(to)] = range else { panic!("{range:?}") };
            for (position, item) in earlier.by_position.range(from.clone()..to.clone()) {
                assert_eq!(self.by_position.insert(position.clone(), item.clone()), None);
                self.unchanged += 1;
            }
        }
        next.clone()
    }
}

/// Reads all keys of a snapshot. Returns `None` if too many requests fail.
async fn read(
    host: &Host,
    token: &[u8],
    earlier: Option<&Backup>,
    shape: ClusterShape,
    rng: &mut Rng,
) -> Option<Backup> {
    let mut backup = Backup { token: token.to_vec(), by_position: BTreeMap::new(), unchanged: 0 };
    let mut failures = 0;
    for (first, last) in RANGES {
        let mut cursor = Some(Vec::new());
        while let Some(position) = &cursor {
            let mut words: Vec<&[u8]> =
                vec![b"BACKUP", b"READ", token, first.as_bytes(), last.as_bytes(), position, b"THROTTLE"];
            words.extend(earlier.iter().flat_map(|earlier| [&b"SINCE"[..], &earlier.token[..]]));
            let Some(RespValue::Array(reply)) = call(host, shape.random_node(rng), &words).await else {
                failures = Some(failures + 1).filter(|failures| *failures < 5)?;
                continue;
            };
            cursor = Some(backup.add_page(&reply, earlier)).filter(|next| !next.is_empty());
        }
        if rng.below(2) == 0 {
            let words = [b"BACKUP", &b"RELEASE"[..], token, first.as_bytes(), last.as_bytes()];
            call(host, shape.random_node(rng), &words).await;
        }
    }
    Some(backup)
}

async fn back_up(host: Host, observed: Rc<Observations>, shape: ClusterShape, mut rng: Rng) {
    let mut latest: Option<Backup> = None;
    while !observed.is_over.get() {
        sleep(Duration::from_millis(rng.below(200))).await;
        let (acknowledged, node) = (observed.acknowledged.get(), shape.random_node(&mut rng));
        let mut settled = observed.settled.borrow().clone();
        let Some(RespValue::Array(start)) = call(&host, node, &[b"BACKUP", b"START"]).await else { continue };
        settled.retain(|key, exists| observed.settled.borrow().get(key) == Some(&*exists));
        let RespValue::Bulk(token) = &start[1] else { panic!("{start:?}") };
        let earlier = latest.as_ref().filter(|_| rng.below(8) > 0);
        let backup = read(&host, token, earlier, shape, &mut rng).await;
        call(&host, node, &[b"BACKUP", b"END", token]).await;
        let Some(backup) = backup else { continue };
        host.log(&format!("backup {start:?}: {} unchanged", backup.unchanged));
        observed.check(&host, backup.by_position.values().cloned().collect(), &settled, acknowledged);
        observed.unchanged.set(observed.unchanged.get() + backup.unchanged);
        latest = Some(backup);
    }
}

async fn follow(host: Host, observed: Rc<Observations>, shape: ClusterShape, mut rng: Rng) {
    let mut follower = Follower::default();
    while !observed.is_over.get() {
        sleep(Duration::from_millis(rng.below(200))).await;
        let (acknowledged, node) = (observed.acknowledged.get(), shape.random_node(&mut rng));
        let mut settled = observed.settled.borrow().clone();
        let mut ask =
            async |words: Vec<Vec<u8>>| call(&host, node, &Vec::from_iter(words.iter().map(Vec::as_slice))).await;
        let step = follower.step(&mut ask, false).await;
        host.log(&format!("step through {node}: {step:?}"));
        let Ok(step) = step else { continue };
        settled.retain(|key, exists| observed.settled.borrow().get(key) == Some(&*exists));
        let entries = follower.entries.values();
        let values = entries.map(|entry| (String::from_utf8_lossy(&entry.key).into_owned(), number(&entry.value)));
        observed.check(&host, values.collect(), &settled, acknowledged);
        if step.whole_slots == 0 {
            observed.unchanged.set(observed.unchanged.get() + follower.entries.len().saturating_sub(step.listed));
        }
    }
}

impl Observations {
    /// Checks the keys of a snapshot, before which `settled` and `acknowledged` were known.
    fn check(
        &self,
        host: &Host,
        mut values: BTreeMap<String, i64>,
        settled: &BTreeMap<String, bool>,
        acknowledged: i64,
    ) {
        if let Some((key, exists)) = settled.iter().find(|(key, exists)| values.contains_key(*key) != **exists) {
            let wrong = if *exists { "lacks" } else { "has the deleted key" };
            self.violation.borrow_mut().get_or_insert(format!("snapshot {} {wrong} {key}", self.backups.get()));
        }
        values.retain(|key, _| !key.starts_with("once:"));
        host.log(&format!("snapshot {}: {values:?}", self.backups.get()));
        let value = |key: &str| values.get(key).copied().unwrap_or_default();
        let is_one_moment = (0..=1).contains(&(value("first") - value("second")));
        if ACCOUNTS.map(value).iter().sum::<i64>() != 0 || value("second") < acknowledged || !is_one_moment {
            self.violation.borrow_mut().get_or_insert(format!("{values:?} after {acknowledged} was acknowledged"));
        }
        self.backups.set(self.backups.get() + 1);
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Reader {
    Backups,
    Steps,
}

fn run(seed: u64, script: &FaultScript, shape: ClusterShape, reader: Reader) -> (Rc<Observations>, String) {
    let (mut cluster, observed) = (shape.found(seed, &[]), Rc::<Observations>::default());
    cluster.world.advance(2 * SECOND);
    for client in 0..7 {
        let (seed, observed) = (seed.wrapping_mul(59).wrapping_add(client), Rc::clone(&observed));
        cluster.world.add_host(&format!("client-{client}"), move |host| {
            let (observed, rng) = (Rc::clone(&observed), Rng(seed));
            async move {
                match client {
                    0 if reader == Reader::Steps => follow(host, observed, shape, rng).await,
                    0 => back_up(host, observed, shape, rng).await,
                    1 => count(host, observed, shape, rng).await,
                    6 => create_and_delete(host, observed, shape, rng).await,
                    _ => transfer(host, observed, shape, rng).await,
                }
            }
        });
    }
    cluster.play(script);
    cluster.heal_all(script);
    cluster.world.advance(2 * SECOND);
    observed.is_over.set(true);
    cluster.wait_for_all();
    (observed, cluster.world.events.text())
}

fn check_backups(shape: ClusterShape, reader: Reader) {
    let (first, count) = (env_number("ANNULUS_CLUSTER_SEED", 1), env_number("ANNULUS_CLUSTER_SEEDS", 1));
    let mut backups = 0;
    let mut unchanged = 0;
    for seed in first..first + count {
        let script = match shape {
            ClusterShape::Churn => churn_script(seed, CHURN_RUN_TIME, DiskLoss::Once),
            _ => random_script_of(seed, FAULT_TIME, &[FaultKind::Deaths, FaultKind::Links, FaultKind::Stops]),
        };
        let (observed, text) = run(seed, &script, shape, reader);
        if let Some(violation) = observed.violation.take() {
            shrink_and_fail((seed, script), (violation, text), |script| {
                let (observed, text) = run(seed, script, shape, reader);
                (observed.violation.take(), text)
            });
        }
        backups += observed.backups.get();
        unchanged += observed.unchanged.get();
    }
    println!("{count} runs: {backups} backups, which did not read {unchanged} keys");
    assert!(backups > 3 * count && unchanged > 0, "{backups}, {unchanged}");
}

#[test]
fn backups_show_one_moment_under_faults() {
    check_backups(ClusterShape::ThreeNodes, Reader::Backups);
}

#[test]
fn backups_show_one_moment_under_churn() {
    check_backups(ClusterShape::Churn, Reader::Backups);
}

#[test]
fn steps_show_one_moment_under_faults() {
    check_backups(ClusterShape::ThreeNodes, Reader::Steps);
}

#[test]
fn steps_show_one_moment_under_churn() {
    check_backups(ClusterShape::Churn, Reader::Steps);
}

#[test]
fn abandoned_snapshots_expire() {
    let mut trio = Trio::found(1);
    for _ in 0..4 {
        assert!(trio.ask(1, "BACKUP START").starts_with("*12\r\n"));
    }
    trio.world.advance(280 * SECOND);
    assert!(trio.ask(2, "BACKUP START").starts_with("-ERR 4 backups are in progress"));
    trio.world.advance(30 * SECOND);
    assert!(trio.ask(2, "BACKUP START").starts_with("*12\r\n"));
}
