//! Replicas that have missed changes to a large collection catch up from the edit log or by a copy, while writes go on.

use std::cell::OnceCell;
use std::rc::Rc;
use std::time::Duration;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use crate::scenarios::large_transfers::{Client, TYPES, for_key, is_error, run, step};
use crate::scenarios::random_registers::env_number;
use crate::sim::cluster::{Cluster, Overrides, PORT};
use crate::sim::faults::{Fault, Rng, node_name, others};
use crate::sim::machine::{CrashKind, PauseKind};
use crate::sim::raw_replies;
use crate::sim::trio::{Trio, preference_list};

const SECOND: Duration = Duration::from_secs(1);
const MB: usize = 1 << 20;

/// An edit log of 1 MB, and copies that take about two seconds per page.
const SMALL_LOG: Overrides = &[("memtable-bytes", "1MB"), ("max-pair-bytes", "256KB"), ("repair-bandwidth", "256KB")];

/// For each of [`TYPES`]: a command that removes an element, and one that reads all.
const REMOVE_AND_READ: [(&str, &str); 5] = [
    ("LPOP KEY", "LRANGE KEY 0 -1"),
    ("SPOP KEY", "SMEMBERS KEY"),
    ("HDEL KEY NEW", "HGETALL KEY"),
    ("ZPOPMIN KEY", "ZRANGE KEY 0 -1 WITHSCORES"),
    ("XTRIM KEY MAXLEN 400", "XRANGE KEY - +"),
];

/// Three nodes, and the replicas of the slot of `{t}`, leader first.
fn found(seed: u64) -> (Trio, [usize; 3]) {
    let mut trio = Trio::found_with(seed, SMALL_LOG);
    trio.world.advance(10 * SECOND);
    let replicas = preference_list(&mut trio, "{t}").try_into().unwrap();
    (trio, replicas)
}

/// Adds `count` elements of about `bytes` each.
fn fill(cluster: &mut Cluster, node: usize, add: &str, (count, bytes): (usize, usize)) {
    let commands: Vec<String> =
        (0..count).map(|it| add.replace("NEW", &format!("{it}{}", "x".repeat(bytes)))).collect();
    for some in commands.chunks(100) {
        let answer = cluster.ask(node, &some.join("\n"));
        assert!(!is_error(&answer), "{answer}");
    }
}

/// Runs `change` while `away` is down, and evicts it from the other nodes' edit logs.
fn miss_for_long(trio: &mut Trio, away: usize, change: &str) {
    let by = (away + 1) % 3;
    trio.inject(Fault::Die(away, CrashKind::Kill));
    trio.world.advance(2 * SECOND);
    // As a pipeline they would be a transaction, whose log could still deliver them after the restart.
    for command in change.lines() {
        let answer = trio.ask(by, command);
        assert!(!is_error(&answer), "{answer}");
    }
    evict_edits(trio, by);
}

fn evict_edits(trio: &mut Trio, by: usize) {
    fill(trio, by, "RPUSH filler NEW", (24, MB / 20));
    assert_eq!(trio.ask(by, "DEL filler"), ":1\r\n");
}

fn start(cluster: &mut Cluster, node: usize) {
    cluster.inject(Fault::Start(node));
    while cluster.try_ask(node, "PING").as_deref() != Some("+PONG\r\n") {
        cluster.world.advance(SECOND / 1000);
    }
}

fn counter(cluster: &mut Cluster, node: usize, name: &str) -> usize {
    let info = cluster.ask(node, "INFO cluster");
    info.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':')?.parse().ok()).unwrap()
}

/// Runs the clients until `is_done`, and until each has its last answer.
#[track_caller]
fn run_until(cluster: &mut Cluster, clients: &mut [Client], mut is_done: impl FnMut(&mut Cluster) -> bool) {
    let end = cluster.world.elapsed() + 120 * SECOND;
    while !is_done(cluster) {
        assert!(cluster.world.elapsed() < end, "it does not end");
        step(cluster, clients, Duration::MAX);
    }
    run(cluster, clients, Duration::ZERO);
}

fn is_copying(cluster: &mut Cluster, node: usize) -> bool {
    counter(cluster, node, "collections_behind") > 0 && counter(cluster, node, "collection_received_bytes") > MB / 4
}

fn has_copied(cluster: &mut Cluster, node: usize, copies: usize) -> bool {
    counter(cluster, node, "collection_copies") >= copies && counter(cluster, node, "collections_behind") == 0
}

/// Checks that the `nodes` themselves soon store the same elements.
#[track_caller]
fn assert_replicas_equal(cluster: &mut Cluster, nodes: &[usize], read: &str) {
    let end = cluster.world.elapsed() + 30 * SECOND;
    loop {
        cluster.world.advance(SECOND);
        let stored = |node: &usize| {
            // A node that is behind would pass the read on.
            let is_behind = counter(cluster, *node, "collections_behind") > 0;
            let mut lines: Vec<String> = cluster.ask_at(*node, "ONE", read).lines().map(str::to_owned).collect();
            if read.starts_with(['S', 'H']) {
                lines.sort_unstable();
            }
            if is_behind { Vec::new() } else { lines }
        };
        let all: Vec<Vec<String>> = nodes.iter().map(stored).collect();
        if all.iter().all(|lines| lines.len() > 100 && *lines == all[0]) {
            return;
        }
        let sizes: Vec<usize> = all.iter().map(Vec::len).collect();
        assert!(cluster.world.elapsed() < end, "{read}: the replicas differ, with {sizes:?} lines");
    }
}

fn keyed(commands: impl IntoIterator<Item = &'static str>) -> Vec<String> {
    commands.into_iter().enumerate().map(|(number, command)| for_key(&format!("{{t}}{number}"), command)).collect()
}

#[test]
fn a_rolling_restart_needs_only_the_missed_edits() {
    let (mut trio, replicas) = found(751);
    let adds = keyed(TYPES.map(|kind| kind.add));
    adds.iter().for_each(|add| fill(&mut trio, replicas[0], add, (200, 1000)));
    let commands = [adds.clone(), keyed(REMOVE_AND_READ.map(|(remove, _)| remove))].concat();
    let others = ["EXPIRE {t}0 1000", "MULTI\nRPUSH {t}0 NEW\nSADD {t}1 NEW\nEXEC", "MULTI\nRPUSH {t}0 NEW\nEXEC"];
    for away in replicas {
        let commands = commands.iter().map(String::as_str).chain(others);
        let mut clients: Vec<Client> = commands.map(|command| Client::new((away + 1) % 3, command)).collect();
        trio.inject(Fault::Die(away, CrashKind::Kill));
        trio.world.advance(SECOND);
        run(&mut trio, &mut clients, SECOND);
        start(&mut trio, away);
        run(&mut trio, &mut clients, 3 * SECOND);
        clients.iter().for_each(Client::assert_no_error);
        assert!(counter(&mut trio, away, "collection_catch_ups_from_edits") >= TYPES.len());
        assert!(counter(&mut trio, away, "collection_received_bytes") < 50_000);
        assert_eq!(replicas.map(|node| counter(&mut trio, node, "collection_copies")), [0; 3]);
    }
    for read in keyed(REMOVE_AND_READ.map(|(_, read)| read)) {
        assert_replicas_equal(&mut trio, &replicas, &read);
    }
}

/// The missed change leaves the hash's header as it was.
#[test]
fn a_transaction_of_a_leader_that_has_just_caught_up_keeps_the_missed_edits() {
    let (mut trio, replicas @ [leader, second, third]) = found(750);
    fill(&mut trio, leader, "HSET {t} NEW old", (200, 100));
    let overwrite = |value: usize| format!("HSET {{t}} {value}{} new", "x".repeat(100));
    for round in 0..4 {
        trio.inject(Fault::Die(leader, CrashKind::Kill));
        trio.world.advance(SECOND);
        assert_eq!(trio.ask(second, &overwrite(round)), ":0\r\n");
        [second, third].into_iter().for_each(|other| trio.inject(Fault::Delay(leader, other, 5)));
        start(&mut trio, leader);
        let exec = format!("MULTI\n{}\nEXEC", overwrite(100 + round));
        let mut sent = Vec::new();
        for _ in 0..100 {
            sent.push(trio.send(leader, &exec));
            trio.world.advance(SECOND / 200);
        }
        // They race with the change of leader, so they may time out.
        sent.iter().for_each(|sent| drop(trio.await_reply(sent)));
        trio.world.advance(SECOND);
        assert!(!is_error(&trio.ask(leader, &exec)));
    }
    assert_replicas_equal(&mut trio, &replicas, "HGETALL {t}");
    assert_eq!(replicas.map(|node| counter(&mut trio, node, "collection_copies")), [0; 3]);
}

#[test]
fn edits_that_the_leader_has_forgotten_come_from_another_replica() {
    let (mut trio, [leader, _, third]) = found(752);
    fill(&mut trio, leader, "RPUSH {t} NEW", (200, 1000));
    trio.inject(Fault::Die(third, CrashKind::Kill));
    assert_eq!(trio.ask(leader, "RPUSH {t} missed"), ":201\r\n");
    trio.inject(Fault::Die(leader, CrashKind::Kill));
    start(&mut trio, leader);
    trio.world.advance(2 * SECOND);
    start(&mut trio, third);
    let mut clients = [Client::new(leader, "RPUSH {t} NEW")];
    run(&mut trio, &mut clients, 3 * SECOND);
    let counters = ["collection_catch_ups_from_edits", "collection_copies"].map(|name| counter(&mut trio, third, name));
    assert!(counters[0] > 0 && counters[1] == 0, "{counters:?}");
    assert_replicas_equal(&mut trio, &[leader, third], "LRANGE {t} 0 -1");
}

/// The copies take many request timeouts. Meanwhile, all nodes serve writers and readers of each collection.
#[test]
fn a_leader_that_needs_a_copy_yields_until_it_has_caught_up() {
    let (mut trio, replicas @ [leader, ..]) = found(753);
    let adds = keyed(TYPES.map(|kind| kind.add));
    // The pause after a page is at most two seconds, so a long copy needs several pages.
    adds.iter().for_each(|add| fill(&mut trio, leader, add, (1200, 1000)));
    miss_for_long(&mut trio, leader, &adds.join("\n").replace("NEW", "missed"));
    start(&mut trio, leader);
    let commands =
        [adds, keyed(REMOVE_AND_READ.map(|(remove, _)| remove)), keyed(TYPES.map(|kind| kind.read))].concat();
    let others = ["EXISTS {t}0 {t}1 other", "MULTI\nRPUSH {t}0 NEW\nINCR {t}count\nEXEC"];
    let commands = commands.iter().map(String::as_str).chain(others);
    let mut clients: Vec<Client> =
        commands.flat_map(|command| [leader, replicas[2]].map(|node| Client::new(node, command))).collect();
    let begun = trio.world.elapsed();
    run_until(&mut trio, &mut clients, |trio| has_copied(trio, leader, TYPES.len()));
    assert!(trio.world.elapsed() > begun + 5 * SECOND, "the copies ignore repair-bandwidth");
    clients.iter().for_each(Client::assert_no_error);
    assert_eq!(counter(&mut trio, leader, "collection_copies"), TYPES.len());
    for read in keyed(REMOVE_AND_READ.map(|(_, read)| read)) {
        assert_replicas_equal(&mut trio, &replicas, &read);
    }
    let forwarded = counter(&mut trio, leader, "coordinated_forwarded");
    assert!(!is_error(&trio.ask(leader, "RPUSH {t}0 last")));
    assert_eq!(counter(&mut trio, leader, "coordinated_forwarded"), forwarded, "it has not taken the lead back");
}

#[test]
fn two_replicas_that_copy_from_each_other_do_not_both_yield() {
    let (mut trio, [leader, second, third]) = found(754);
    ["RPUSH {t}0 NEW", "RPUSH {t}1 NEW"].iter().for_each(|add| fill(&mut trio, leader, add, (100, MB / 50)));
    miss_for_long(&mut trio, leader, "RPUSH {t}0 missed");
    trio.world.network.limit_bandwidth(1 << 20);
    start(&mut trio, leader);
    run_until(&mut trio, &mut [], |trio| is_copying(trio, leader));
    // The leader is still behind with one list when the second replica misses a change to the other.
    trio.inject(Fault::Die(second, CrashKind::Kill));
    trio.retry_until_ok(third, "QUORUM", "RPUSH {t}1 missed");
    [leader, third].into_iter().for_each(|node| trio.inject(Fault::Die(node, CrashKind::Kill)));
    trio.world.network.limit_bandwidth(600 << 10);
    [leader, second].into_iter().for_each(|node| start(&mut trio, node));
    let mut writers = [Client::new(leader, "RPUSH {t}0 NEW"), Client::new(second, "RPUSH {t}1 NEW")];
    while !(is_copying(&mut trio, leader) && is_copying(&mut trio, second)) {
        assert!(trio.world.elapsed() < 60 * SECOND, "they never copy at the same time");
        step(&mut trio, &mut writers, Duration::MAX);
    }
    for node in [leader, second, leader] {
        trio.world.advance(SECOND / 4);
        assert_eq!(trio.ask_at(node, "ONE", "GET {t}other"), "$-1\r\n");
    }
}

#[test]
fn a_replica_does_not_yield_to_a_dead_sender() {
    let (mut trio, [leader, second, third]) = found(763);
    fill(&mut trio, leader, "RPUSH {t} NEW", (200, MB / 50));
    miss_for_long(&mut trio, leader, "RPUSH {t} missed");
    start(&mut trio, leader);
    let mut clients = [Client::new(leader, "RPUSH {t} NEW")];
    run_until(&mut trio, &mut clients, |trio| counter(trio, leader, "collection_received_bytes") > 2 * MB);
    [second, third].into_iter().for_each(|node| trio.inject(Fault::Die(node, CrashKind::Kill)));
    trio.world.advance(SECOND / 2);
    assert_eq!(trio.ask_at(leader, "ONE", "GET {t}other"), "$-1\r\n");
    assert!(is_copying(&mut trio, leader), "the copy no longer waits for its sender");
}

/// Unless they wait, the writers change more chunks during each round trip than a page carries. In `command`, `CHANGE`
/// stands for a write of many fields.
fn outpace_a_copy(command: &str) {
    let (mut trio, replicas @ [leader, second, third]) = found(755);
    let fields = |some: std::ops::Range<usize>, value: &str| -> String {
        format!("HSET {{t}}{}", some.map(|field| format!(" {field} {value}")).collect::<Vec<_>>().concat())
    };
    for first in (0..6000).step_by(100) {
        assert_eq!(trio.ask(leader, &fields(first..first + 100, &"x".repeat(300))), ":100\r\n");
    }
    miss_for_long(&mut trio, third, "HSET {t} missed v");
    [leader, second].into_iter().for_each(|other| trio.inject(Fault::Delay(other, third, 100)));
    start(&mut trio, third);
    let writer = |first: usize| Client::new(leader, &command.replace("CHANGE", &fields(first..first + 2000, "NEW")));
    let mut clients = [6000, 8000].map(writer);
    let end = trio.world.elapsed() + 20 * SECOND;
    run_until(&mut trio, &mut clients, |trio| {
        assert!(trio.world.elapsed() < end, "the copy does not end");
        has_copied(trio, third, 1)
    });
    clients.iter().for_each(Client::assert_no_error);
    assert_replicas_equal(&mut trio, &replicas, "HGETALL {t}");
}

#[test]
fn writers_that_outpace_a_copy_are_slowed_down() {
    outpace_a_copy("CHANGE");
}

#[test]
fn transactions_that_outpace_a_copy_are_slowed_down() {
    outpace_a_copy("MULTI\nCHANGE\nINCR {t}count\nEXEC");
}

/// At `repair-bandwidth`, the copy would take 15 seconds.
#[test]
fn a_copy_that_a_transaction_waits_for_runs_at_full_speed() {
    // With the second key, the transaction uses the global log, whose executor may be another node.
    for other in ["{t}count", "count"] {
        let (mut trio, [leader, second, third]) = found(764);
        fill(&mut trio, leader, "RPUSH {t} NEW", (200, MB / 50));
        miss_for_long(&mut trio, third, "RPUSH {t} missed");
        start(&mut trio, third);
        run_until(&mut trio, &mut [], |trio| is_copying(trio, third));
        trio.inject(Fault::Die(second, CrashKind::Kill));
        let mut clients = [Client::new(third, &format!("MULTI\nRPUSH {{t}} NEW\nINCR {other}\nEXEC"))];
        run(&mut trio, &mut clients, 5 * SECOND);
        assert!(!is_error(clients[0].answers.last().unwrap()), "{other}: {:?}", clients[0].answers);
    }
}

fn wait_for_a_copy(commands: &[&str]) {
    let (mut trio, [leader, second, third]) = found(765);
    fill(&mut trio, leader, "RPUSH {t} NEW", (200, MB / 50));
    miss_for_long(&mut trio, third, "RPUSH {t} missed");
    trio.world.network.limit_bandwidth(950 << 10);
    start(&mut trio, third);
    run_until(&mut trio, &mut [], |trio| is_copying(trio, third));
    trio.inject(Fault::Die(second, CrashKind::Kill));
    trio.world.advance(SECOND / 10);
    let mut clients = Vec::from_iter(commands.iter().flat_map(|it| [leader, third].map(|node| Client::new(node, it))));
    let begun = trio.world.elapsed();
    run(&mut trio, &mut clients, SECOND / 20);
    let waited = trio.world.elapsed() - begun;
    let answers = Vec::from_iter(clients.iter().flat_map(|client| &client.answers));
    assert!(!answers.iter().any(|answer| is_error(answer)) && waited > SECOND * 5 / 2, "{waited:?}: {answers:?}");
    assert_eq!(trio.ask(third, "LLEN {t}"), format!(":{}\r\n", 201 + clients.len()));
}

#[test]
fn writes_wait_for_a_copy_that_their_majority_needs() {
    wait_for_a_copy(&["RPUSH {t} NEW"]);
}

/// The transactions keep locking the key meanwhile, without progress of their own.
#[test]
fn writes_and_transactions_wait_for_a_copy_together() {
    wait_for_a_copy(&["RPUSH {t} NEW", "MULTI\nRPUSH {t} NEW\nINCR count\nEXEC"]);
}

/// Takes the leader of five collections away and back while the other nodes serve writers and readers, and returns their errors.
fn errors_after_a_leader_returns(seed: u64) -> Vec<String> {
    let (mut trio, [leader, second, third]) = found(seed);
    let adds = keyed(TYPES.map(|kind| kind.add));
    adds.iter().for_each(|add| fill(&mut trio, leader, add, (100, 1000)));
    let commands = [adds, keyed(TYPES.map(|kind| kind.read))].concat();
    let commands = commands.iter().map(String::as_str).chain(["MULTI\nRPUSH {t}0 NEW\nSADD {t}1 NEW\nEXEC"]);
    let mut clients = Vec::from_iter(commands.flat_map(|it| [second, third].map(|node| Client::new(node, it))));
    for node in [leader, second, third] {
        trio.inject(Fault::Delay(node, (node + 1) % 3, [1, 10, 30][seed as usize % 3]));
    }
    let is_paused = seed.is_multiple_of(2);
    trio.inject(if is_paused { Fault::Pause(leader, PauseKind::Process) } else { Fault::Die(leader, CrashKind::Kill) });
    trio.world.advance(2 * SECOND);
    let (back, end) = (trio.world.elapsed() + 2 * SECOND, trio.world.elapsed() + 7 * SECOND);
    while trio.world.elapsed() < back {
        step(&mut trio, &mut clients, end);
    }
    trio.inject(if is_paused { Fault::GoOn(leader) } else { Fault::Start(leader) });
    run(&mut trio, &mut clients, 5 * SECOND);
    assert_replicas_equal(&mut trio, &[leader, second, third], "LRANGE {t}0 0 -1");
    let errors = clients.iter().flat_map(|client| &client.answers).filter(|answer| is_error(answer));
    errors.map(|error| format!("seed {seed}: {error}")).collect()
}

#[test]
fn a_returning_leader_fails_no_command_on_a_busy_collection() {
    let first = env_number("ANNULUS_CLUSTER_SEED", 770);
    let errors =
        Vec::from_iter((first..first + env_number("ANNULUS_CLUSTER_SEEDS", 2)).flat_map(errors_after_a_leader_returns));
    assert!(errors.is_empty(), "{errors:#?}");
}

#[test]
fn a_long_copy_does_not_hold_up_the_catch_up_of_another_replica() {
    let (mut trio, [leader, second, third]) = found(756);
    fill(&mut trio, leader, "RPUSH {t} NEW", (200, MB / 50));
    miss_for_long(&mut trio, third, "RPUSH {t} missed");
    trio.world.network.limit_bandwidth(300 << 10);
    start(&mut trio, third);
    let mut clients = [Client::new(leader, "RPUSH {t} NEW")];
    run_until(&mut trio, &mut clients, |trio| is_copying(trio, third));
    trio.inject(Fault::Die(second, CrashKind::Kill));
    let waiting = trio.send(leader, "RPUSH {t} unacknowledged");
    trio.world.advance(2 * SECOND);
    assert!(!waiting.is_finished() || is_error(&trio.await_reply(&waiting).unwrap()));
    start(&mut trio, second);
    run(&mut trio, &mut clients, 3 * SECOND);
    assert!(!is_error(clients[0].answers.last().unwrap()), "{:?}", clients[0].answers);
    assert!(is_copying(&mut trio, third));
}

#[test]
fn a_write_that_needs_all_replicas_does_not_hold_up_other_writes() {
    let (mut trio, [leader, _, third]) = found(760);
    fill(&mut trio, leader, "RPUSH {t} NEW", (200, MB / 50));
    miss_for_long(&mut trio, third, "RPUSH {t} missed");
    trio.world.network.limit_bandwidth(300 << 10);
    start(&mut trio, third);
    run_until(&mut trio, &mut [], |trio| is_copying(trio, third));
    let everywhere = trio.send_at_level(leader, "ALL", "RPUSH {t} everywhere");
    let mut clients = [Client::new(leader, "RPUSH {t} NEW")];
    run(&mut trio, &mut clients, 5 * SECOND);
    clients[0].assert_no_error();
    assert!(!everywhere.is_finished() && is_copying(&mut trio, third));
}

#[test]
fn writes_that_need_all_replicas_wait_for_a_copy() {
    for (by_leader, command) in [
        (true, "RPUSH {t} last"),
        (false, "RPUSH {t} last"),
        (false, "EVAL \"return redis.call('rpush', KEYS[1], 'last')\" 1 {t}"),
    ] {
        let (mut trio, [leader, second, third]) = found(760);
        fill(&mut trio, leader, "RPUSH {t} NEW", (200, MB / 50));
        miss_for_long(&mut trio, third, "RPUSH {t} missed");
        trio.world.network.limit_bandwidth(400 << 10);
        start(&mut trio, third);
        run_until(&mut trio, &mut [], |trio| is_copying(trio, third));
        let address = trio.world.address(node_name(if by_leader { leader } else { second }), PORT);
        // The other clients give up too soon.
        let answer = Rc::new(OnceCell::new());
        let slot = Rc::clone(&answer);
        trio.world.add_host("patient", move |host| {
            let slot = Rc::clone(&slot);
            async move {
                let mut stream = host.boot.env.net.connect(address).await.unwrap();
                stream.write_all(format!("CONSISTENCY READ ALL WRITE ALL\r\n{command}\r\n").as_bytes()).await.unwrap();
                let mut replies = Vec::new();
                while raw_replies::end_of(&replies, 2).is_none() && stream.read_buf(&mut replies).await.unwrap() > 0 {}
                slot.set(String::from_utf8(replies).unwrap()).unwrap();
            }
        });
        run_until(&mut trio, &mut [], |_| answer.get().is_some());
        assert_eq!(answer.get().unwrap(), "+OK\r\n:202\r\n", "{command}");
        assert!(has_copied(&mut trio, third, 1));
        assert_eq!(trio.ask_at(third, "ONE", "LLEN {t}"), ":202\r\n");
    }
}

#[test]
fn a_copy_resumes_after_its_connection_was_lost() {
    let (mut trio, replicas @ [leader, _, third]) = found(757);
    fill(&mut trio, leader, "RPUSH {t} NEW", (200, MB / 50));
    miss_for_long(&mut trio, third, "RPUSH {t} missed");
    start(&mut trio, third);
    run_until(&mut trio, &mut [], |trio| is_copying(trio, third));
    trio.suppress_health_reports();
    run_until(&mut trio, &mut [], |trio| counter(trio, third, "collection_received_bytes") > 3 * MB);
    // The next request arrives, and its answer is lost.
    trio.inject(Fault::CutOneWay(leader, third));
    trio.world.advance(7 * SECOND);
    trio.inject(Fault::Heal);
    run_until(&mut trio, &mut [], |trio| has_copied(trio, third, 1));
    assert!(counter(&mut trio, third, "collection_received_bytes") < 5 * MB);
    assert_replicas_equal(&mut trio, &replicas, "LRANGE {t} 0 -1");
}

#[test]
fn a_lost_last_page_does_not_restart_a_copy() {
    let (mut trio, replicas @ [leader, _, third]) = found(762);
    // Four full pages and a short one.
    fill(&mut trio, leader, "RPUSH {t} NEW", (112, MB / 50));
    miss_for_long(&mut trio, third, "RPUSH {t} missed");
    start(&mut trio, third);
    run_until(&mut trio, &mut [], |trio| is_copying(trio, third));
    trio.suppress_health_reports();
    run_until(&mut trio, &mut [], |trio| counter(trio, third, "collection_received_bytes") > 2 * MB);
    assert!(is_copying(&mut trio, third));
    trio.inject(Fault::CutOneWay(leader, third));
    trio.world.advance(4 * SECOND);
    trio.inject(Fault::Heal);
    run_until(&mut trio, &mut [], |trio| has_copied(trio, third, 1));
    let bytes = counter(&mut trio, third, "collection_received_bytes");
    assert!(bytes < 3 * MB, "{bytes} bytes");
    assert_replicas_equal(&mut trio, &replicas, "LRANGE {t} 0 -1");
}

#[test]
fn a_copy_that_a_crash_interrupts_leaves_the_old_version() {
    let (mut trio, replicas @ [leader, _, third]) = found(758);
    fill(&mut trio, leader, "RPUSH {t} NEW", (100, MB / 50));
    trio.world.advance(SECOND);
    miss_for_long(&mut trio, third, "LPOP {t}\nLPOP {t}");
    start(&mut trio, third);
    run_until(&mut trio, &mut [], |trio| is_copying(trio, third));
    trio.inject(Fault::Die(third, CrashKind::Power));
    trio.isolate(third);
    start(&mut trio, third);
    let old = trio.retry_until_ok(third, "ONE", "LRANGE {t} 0 -1");
    assert!(old.starts_with("*100\r\n") && old.len() > 2 * MB, "{}", &old[..20]);
    trio.inject(Fault::Heal);
    let mut clients = [Client::new(leader, "RPUSH {t} NEW")];
    run_until(&mut trio, &mut clients, |trio| has_copied(trio, third, 1));
    assert_replicas_equal(&mut trio, &replicas, "LRANGE {t} 0 -1");
}

#[test]
fn a_joining_node_copies_queues_that_are_in_use() {
    let mut cluster = Cluster::with_nodes(3, 759, SMALL_LOG);
    cluster.world.advance(10 * SECOND);
    let keys = ["a", "b"];
    keys.iter().for_each(|key| fill(&mut cluster, 0, &for_key(key, "RPUSH KEY NEW"), (60, MB / 50)));
    let commands = keys.iter().flat_map(|key| ["RPUSH KEY NEW", "LPUSH KEY NEW"].map(|it| for_key(key, it)));
    let mut clients: Vec<Client> = commands.map(|command| Client::new(1, &command)).collect();
    let new = cluster.join(0);
    run_until(&mut cluster, &mut clients, |cluster| cluster.world.events.count(node_name(new), "serves") > 0);
    // The new node then has to store every key.
    cluster.leave(0, &[2]);
    run_until(&mut cluster, &mut clients, |cluster| cluster.world.events.count(node_name(2), "ended: Left") > 0);
    clients.iter().for_each(Client::assert_no_error);
    assert_eq!(counter(&mut cluster, new, "collection_copies"), keys.len());
    for (key, clients) in keys.iter().zip(clients.chunks(2)) {
        assert_replicas_equal(&mut cluster, &[0, 1, new], &for_key(key, "LRANGE KEY 0 -1"));
        let pushed = 60 + clients.iter().map(|client| client.answers.len()).sum::<usize>();
        assert_eq!(cluster.ask(new, &for_key(key, "LLEN KEY")), format!(":{pushed}\r\n"));
    }
}

/// Runs the clients, without a break, until none has had an error for longer than `request-timeout`.
fn run_until_recovered(trio: &mut Trio, clients: &mut [Client], context: &str) {
    let errors = |clients: &[Client]| clients.iter().flat_map(|it| &it.answers).filter(|it| is_error(it)).count();
    let begun = trio.world.elapsed();
    let mut last_error = begun;
    while trio.world.elapsed() < last_error + 3 * SECOND {
        let before = errors(clients);
        step(trio, clients, Duration::MAX);
        if errors(clients) > before {
            last_error = trio.world.elapsed();
            assert!(last_error < begun + 15 * SECOND, "{context}: commands still fail");
        }
    }
    run(trio, clients, Duration::ZERO);
}

/// Messages take long enough for most faults to interrupt a write. A replica that stands in for the leader may need a
/// copy too: it can be deposed with an edit that no other replica has accepted.
#[test]
fn after_a_fault_commands_recover_and_no_other_follower_needs_a_copy() {
    for seed in (env_number("ANNULUS_CLUSTER_SEED", 766)..).take(env_number("ANNULUS_CLUSTER_SEEDS", 1) as usize) {
        let ((mut trio, replicas @ [leader, second, _]), mut rng) = (found(seed), Rng(seed));
        fill(&mut trio, leader, "RPUSH {t} NEW", (200, 1000));
        for (one, other) in [(0, 1), (0, 2), (1, 2)] {
            trio.inject(Fault::Delay(one, other, 5 + rng.below(40)));
        }
        let commands =
            ["RPUSH {t} NEW", "LPOP {t}", "LMOVE {t} {t} LEFT RIGHT", "MULTI\nLPUSH {t} NEW\nINCR {t}n\nEXEC"];
        let mut clients: Vec<Client> =
            commands.iter().flat_map(|it| [0, 1, 2].map(|node| Client::new(node, it))).collect();
        for round in 0..6 {
            let node = if rng.below(2) == 0 { leader } else { rng.below(3) as usize };
            let copies = |trio: &mut Trio| -> Vec<usize> {
                let never_deposed = others(node).into_iter().filter(|other| node != leader || *other != second);
                never_deposed.map(|other| counter(trio, other, "collection_copies")).collect()
            };
            let before = copies(&mut trio);
            let faults = match rng.below(2) {
                0 => [Fault::Pause(node, PauseKind::Process), Fault::GoOn(node)],
                _ => [Fault::Die(node, CrashKind::Kill), Fault::Start(node)],
            };
            for fault in faults {
                (0..3 + rng.below(12)).for_each(|_| step(&mut trio, &mut clients, Duration::MAX));
                trio.inject(fault);
            }
            let context = format!("seed {seed}, round {round}, {faults:?}");
            run_until_recovered(&mut trio, &mut clients, &context);
            assert_eq!(copies(&mut trio), before, "{context}");
        }
        assert_replicas_equal(&mut trio, &replicas, "LRANGE {t} 0 -1");
    }
}
