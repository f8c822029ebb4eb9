//! Replication of large collections: plain writes that race with their changes, and replicas that have missed changes.

use std::collections::BTreeSet;
use std::time::Duration;

use crate::scenarios::random_registers::env_number;
use crate::sim::client::PendingReply;
use crate::sim::faults::{Fault, NAMES, Rng};
use crate::sim::machine::CrashKind;
use crate::sim::trio::{Trio, preference_list};

const MS: Duration = Duration::from_millis(1);
const SECOND: Duration = Duration::from_secs(1);
const MB: usize = 1 << 20;
/// A delete that needs neither a leader nor locks.
const PLAIN_DELETE: &str = "CONSISTENCY ORDERING SLOT\nDEL KEY absent";

/// The commands for one type of collection. `KEY` and `NEW` stand for the key and an element.
pub(crate) struct CollectionType {
    pub(crate) add: &'static str,
    count: &'static str,
    pub(crate) read: &'static str,
}

const LIST: CollectionType = CollectionType { add: "RPUSH KEY NEW", count: "LLEN KEY", read: "LINDEX KEY -1" };
pub(crate) const TYPES: [CollectionType; 5] = [
    LIST,
    CollectionType { add: "SADD KEY NEW", count: "SCARD KEY", read: "SISMEMBER KEY x" },
    CollectionType { add: "HSET KEY NEW v", count: "HLEN KEY", read: "HGET KEY x" },
    CollectionType { add: "ZADD KEY 1 NEW", count: "ZCARD KEY", read: "ZSCORE KEY x" },
    CollectionType { add: "XADD KEY * f NEW", count: "XLEN KEY", read: "XREVRANGE KEY + - COUNT 1" },
];

pub(crate) fn for_key(key: &str, command: &str) -> String {
    command.replace("KEY", key)
}

pub(crate) fn is_error(answer: &str) -> bool {
    answer.lines().any(|line| line.starts_with('-'))
}

/// Three nodes, and the replicas of the slot of `{t}`, leader first.
fn found(seed: u64) -> (Trio, [usize; 3]) {
    let mut trio = Trio::found(seed);
    trio.world.advance(10 * SECOND);
    let replicas = preference_list(&mut trio, "{t}").try_into().unwrap();
    (trio, replicas)
}

/// Adds `count` elements of `bytes` each, and one short element.
fn fill(trio: &mut Trio, node: usize, add: &str, (count, bytes): (usize, usize)) {
    let elements = (0..count).map(|number| format!("{number}{}", "x".repeat(bytes))).chain(["last".to_owned()]);
    let commands: Vec<String> = elements.map(|element| add.replace("NEW", &element)).collect();
    for some in commands.chunks(10) {
        let answer = trio.ask(node, &some.join("\n"));
        assert!(!is_error(&answer), "{answer}");
    }
}

/// Starts `change` on the leader and `plain` on another replica, at every offset at which their messages can cross.
fn race(seed: u64, types: &[CollectionType], change: &str, plain: &str) {
    let (mut trio, [leader, second, third]) = found(seed);
    for (one, other) in [(leader, second), (leader, third), (second, third)] {
        trio.inject(Fault::Delay(one, other, 5));
    }
    // A flush takes effect some rounds later than a write.
    let start = if plain == "FLUSHDB" { 45 } else { 18 };
    let offsets = types.iter().flat_map(|kind| (0..12).map(move |step| (kind, 3 * step)));
    for (round, (kind, offset)) in offsets.enumerate() {
        let key = format!("{{t}}{round}");
        fill(&mut trio, leader, &for_key(&key, kind.add), (10, 600));
        let change = for_key(&key, &change.replace("ADD", kind.add).replace("NEW", "new"));
        let mut asked = [None, None];
        for now in 0..=offset.max(start) {
            asked[0] = asked[0].take().or_else(|| (now == start).then(|| trio.send(leader, &change)));
            asked[1] = asked[1].take().or_else(|| (now == offset).then(|| trio.send(second, &for_key(&key, plain))));
            trio.world.advance(MS);
        }
        let answers = asked.map(|asked| trio.await_reply(&asked.unwrap()).unwrap());
        let context = format!("{change:?} beside {plain:?} at {offset} ms: {answers:?}");
        assert!(!is_error(&answers.concat().replace("-WRONGTYPE", "")), "{context}");
        trio.world.advance(20 * MS);
        let counts = [leader, second, third].map(|node| trio.ask_at(node, "ONE", &for_key(&key, kind.count)));
        assert!(counts.iter().all(|count| *count == counts[0]), "{context}: {counts:?}");
        // Only a change that came after the plain write remains.
        let allowed: &[&str] = match plain {
            "SET KEY v" => &["-WRONGTYPE"],
            _ if answers[0].contains(":12\r\n") => &[":0\r\n"],
            _ if change.starts_with("RPUSH") => &[":1\r\n"],
            _ => &[":0\r\n", ":1\r\n"],
        };
        assert!(allowed.iter().any(|count| counts[0].starts_with(count)), "{context}: {counts:?}");
    }
}

#[test]
fn delete_racing_with_update_gives_no_error() {
    for delete in ["DEL KEY", PLAIN_DELETE] {
        race(721, &TYPES, "ADD", delete);
    }
}

#[test]
fn plain_write_racing_with_update_gives_no_error() {
    for plain in ["UNLINK KEY", "SET KEY v", "SET KEY v PXAT 1", "PEXPIREAT KEY 1"] {
        race(722, &[LIST], "ADD", plain);
    }
}

#[test]
fn flush_racing_with_update_gives_no_error() {
    race(723, &[LIST], "ADD", "FLUSHDB");
    race(724, &[LIST], "MULTI\nADD\nINCR {t}count\nEXEC", "FLUSHDB");
}

#[test]
fn delete_racing_with_transaction_gives_no_error() {
    for delete in ["DEL KEY", PLAIN_DELETE] {
        race(725, &[LIST], "MULTI\nADD\nEXEC", delete);
        race(726, &TYPES[..2], "MULTI\nADD\nINCR {t}count\nEXEC", delete);
        race(727, &[LIST], "LMOVE KEY KEYdone LEFT LEFT\nLMOVE KEY KEYdone LEFT LEFT", delete);
    }
}

#[test]
fn a_deposed_leaders_pop_is_refused_though_the_list_is_deleted() {
    let (mut trio, [leader, second, third]) = found(728);
    trio.ask(leader, "RPUSH {t} job");
    fill(&mut trio, leader, "RPUSH {t} NEW", (10, 600));
    [second, third].into_iter().for_each(|other| trio.inject(Fault::Delay(leader, other, 50)));
    let stale = trio.send(leader, "LPOP {t}");
    // The leader has popped, and its delta is in flight.
    trio.world.advance(120 * MS);
    [second, third].into_iter().for_each(|other| trio.inject(Fault::Hold(leader, other)));
    trio.world.advance(200 * MS);
    assert_eq!(trio.ask(second, "LPOP {t}"), "$3\r\njob\r\n");
    assert_eq!(trio.ask(second, &for_key("{t}", PLAIN_DELETE)), "+OK\r\n:1\r\n");
    assert!(!stale.is_finished());
    [second, third].into_iter().for_each(|other| trio.inject(Fault::Release(leader, other)));
    let answer = trio.await_reply(&stale).unwrap();
    assert!(answer.starts_with("-TIMEOUT "), "{answer}");
}

/// A client that repeats one command, in which `NEW` stands for an element that is new each time.
pub(crate) struct Client {
    node: usize,
    command: String,
    pending: Option<(PendingReply, Duration)>,
    pub(crate) answers: Vec<String>,
    slowest: Duration,
}

impl Client {
    pub(crate) fn new(node: usize, command: &str) -> Client {
        Client { node, command: command.to_owned(), pending: None, answers: Vec::new(), slowest: Duration::ZERO }
    }

    #[track_caller]
    pub(crate) fn assert_no_error(&self) {
        let error = self.answers.iter().find(|answer| is_error(answer));
        assert!(error.is_none() && !self.answers.is_empty(), "{} at {}: {error:?}", self.command, self.node);
    }
}

/// Runs the clients for `time`, and until each has its last answer. Returns the bytes sent meanwhile.
pub(crate) fn run(trio: &mut Trio, clients: &mut [Client], time: Duration) -> usize {
    let (before, end) = (trio.world.network.sent_bytes(), trio.world.elapsed() + time);
    while trio.world.elapsed() < end || clients.iter().any(|client| client.pending.is_some()) {
        step(trio, clients, end);
    }
    trio.world.network.sent_bytes() - before
}

/// Collects replies, has idle clients send again unless `end` has passed, and advances time.
pub(crate) fn step(trio: &mut Trio, clients: &mut [Client], end: Duration) {
    let now = trio.world.elapsed();
    for (number, client) in clients.iter_mut().enumerate() {
        if let Some((asked, begun)) = client.pending.take_if(|(asked, _)| asked.is_finished()) {
            client.answers.push(trio.await_reply(&asked).unwrap_or_else(|| "-no answer".to_owned()));
            client.slowest = client.slowest.max(now - begun);
        }
        if client.pending.is_none() && now < end {
            let command = client.command.replace("NEW", &format!("{number}.{}", now.as_millis()));
            client.pending = Some((trio.send(client.node, &command), now));
        }
    }
    trio.world.advance(100 * MS);
}

/// Kills `away`, runs `change` without it, and restarts it.
fn restart_after_missing(trio: &mut Trio, away: usize, change: &str) {
    trio.inject(Fault::Die(away, CrashKind::Kill));
    trio.world.advance(2 * SECOND);
    let answer = trio.ask((away + 1) % 3, change);
    assert!(!is_error(&answer), "{answer}");
    trio.inject(Fault::Start(away));
    while trio.try_ask(away, "PING").as_deref() != Some("+PONG\r\n") {
        trio.world.advance(MS);
    }
}

/// Restarts the replica at `place` while all nodes serve writers and readers of a collection of each type.
fn catch_up(seed: u64, place: usize) {
    let (mut trio, replicas) = found(seed);
    trio.world.network.limit_bandwidth(10 << 20);
    let of_each = |command: fn(&CollectionType) -> &str| -> Vec<String> {
        TYPES.iter().enumerate().map(|(number, kind)| for_key(&format!("{{t}}{number}"), command(kind))).collect()
    };
    let (adds, reads, counts) = (of_each(|kind| kind.add), of_each(|kind| kind.read), of_each(|kind| kind.count));
    adds.iter().for_each(|add| fill(&mut trio, replicas[0], add, (20, MB / 100)));
    restart_after_missing(&mut trio, replicas[place], &adds.join("\n").replace("NEW", "missed"));
    let mut clients: Vec<Client> =
        adds.iter().chain(&reads).flat_map(|command| [0, 1, 2].map(|node| Client::new(node, command))).collect();
    let bytes = run(&mut trio, &mut clients, SECOND / 2);
    clients.iter().for_each(Client::assert_no_error);
    assert!(bytes < MB * 3 / 2, "{bytes} bytes for collections of 1 MB in all");
    trio.world.advance(SECOND);
    for (add, count) in adds.iter().zip(&counts) {
        let added: usize = clients.iter().filter(|it| it.command == *add).map(|it| it.answers.len()).sum();
        for node in 0..3 {
            assert_eq!(trio.ask_at(node, "ONE", count), format!(":{}\r\n", 22 + added), "{add} at {node}");
        }
    }
}

#[test]
fn a_restarted_leader_fetches_each_collection_once() {
    catch_up(731, 0);
}

#[test]
fn a_restarted_follower_fetches_each_collection_once() {
    catch_up(732, 1);
}

/// The transfer takes longer than the request timeout. The counter has the same leader, so it shares forward batches and connections.
#[test]
fn a_slow_transfer_outlives_its_commands_and_stalls_no_other_key() {
    for place in [0, 2] {
        let (mut trio, replicas) = found(733);
        let counter =
            (0..200).map(|tag| format!("{tag}")).find(|tag| preference_list(&mut trio, tag)[0] == replicas[0]);
        let count = format!("INCR {}", counter.unwrap());
        fill(&mut trio, replicas[0], "RPUSH {t} NEW", (70, MB / 20));
        trio.world.network.limit_bandwidth(3 << 19);
        restart_after_missing(&mut trio, replicas[place], "RPUSH {t} missed");
        let commands = ["RPUSH {t} NEW", "LINDEX {t} -1", &count, "RPUSH {t} NEW", &count];
        let mut clients: Vec<Client> =
            (0..3).flat_map(|node| commands.map(|command| Client::new(node, command))).collect();
        let bytes = run(&mut trio, &mut clients, 4 * SECOND);
        assert!(bytes < 6 * MB, "{bytes} bytes");
        for client in &clients {
            assert!(!is_error(client.answers.last().unwrap()), "{}: {:?}", client.command, client.answers);
            if client.command == count {
                client.assert_no_error();
                assert!(client.slowest < SECOND, "{:?} at {}", client.slowest, client.node);
            }
        }
    }
}

#[test]
fn writes_that_need_a_lagging_replica_share_one_transfer() {
    let (mut trio, [leader, second, third]) = found(734);
    fill(&mut trio, leader, "RPUSH {t} NEW", (50, MB / 50));
    trio.world.network.limit_bandwidth(10 << 20);
    restart_after_missing(&mut trio, third, "RPUSH {t} missed");
    let before = trio.world.network.sent_bytes();
    trio.wait_for_all();
    trio.inject(Fault::Die(second, CrashKind::Kill));
    trio.world.advance(5 * MS);
    let commands = ["RPUSH {t} NEW", "LINDEX {t} -1", "MULTI\nRPUSH {t} NEW\nINCR {t}count\nEXEC"].repeat(3);
    let mut clients: Vec<Client> =
        commands.iter().flat_map(|command| [leader, third].map(|node| Client::new(node, command))).collect();
    run(&mut trio, &mut clients, SECOND);
    clients.iter().for_each(Client::assert_no_error);
    let bytes = trio.world.network.sent_bytes() - before;
    assert!(bytes < 2 * MB, "{bytes} bytes");
}

#[test]
fn a_replica_restored_from_a_snapshot_catches_up_with_a_busy_list() {
    let (mut trio, [leader, _, third]) = found(736);
    fill(&mut trio, leader, "RPUSH {t} NEW", (50, MB / 50));
    trio.inject(Fault::Die(third, CrashKind::Kill));
    let copy = trio.world.machine(NAMES[third]).copy_disk();
    trio.inject(Fault::Start(third));
    trio.wait_for_all();
    trio.world.advance(2 * SECOND);
    trio.inject(Fault::Die(third, CrashKind::Kill));
    assert_eq!(trio.ask(leader, "RPUSH {t} missed"), ":52\r\n");
    trio.world.machine(NAMES[third]).set_disk(copy);
    trio.world.network.limit_bandwidth(2 << 20);
    trio.inject(Fault::Start(third));
    let mut clients = [Client::new(leader, "RPUSH {t} NEW")];
    // The quarantine alone lasts for the longest possible `request-timeout`.
    let bytes = [(); 9].map(|()| run(&mut trio, &mut clients, SECOND));
    clients[0].assert_no_error();
    assert!(bytes.iter().sum::<usize>() < 3 * MB && bytes[8] < MB / 4, "{bytes:?} bytes in each second");
    assert_eq!(trio.ask_at(third, "ALL", "LLEN {t}"), format!(":{}\r\n", 52 + clients[0].answers.len()));
}

/// Each list takes two pages. If all were fetched at once, none would be complete before the first pages of all had been sent.
#[test]
fn a_node_fetches_few_collections_at_a_time() {
    let (mut trio, [leader, ..]) = found(737);
    let adds: Vec<String> = (0..12).map(|number| format!("RPUSH {{t}}{number} NEW")).collect();
    adds.iter().for_each(|add| fill(&mut trio, leader, add, (11, MB / 20)));
    trio.world.network.limit_bandwidth(10 << 20);
    restart_after_missing(&mut trio, leader, &adds.join("\n"));
    let before = trio.world.network.sent_bytes();
    let asked: Vec<PendingReply> = adds.iter().map(|add| trio.send(leader, add)).collect();
    while !asked.iter().any(PendingReply::is_finished) {
        trio.world.advance(MS);
    }
    let bytes = trio.world.network.sent_bytes() - before;
    assert!(bytes < 6 * MB, "{bytes} bytes before the first answer");
    for asked in &asked {
        assert_eq!(trio.await_reply(asked).unwrap(), ":14\r\n");
    }
}

#[test]
fn writes_wait_only_until_a_majority_has_caught_up() {
    let (mut trio, [leader, second, third]) = found(738);
    fill(&mut trio, leader, "RPUSH {t} NEW", (75, MB / 50));
    [second, third].into_iter().for_each(|other| trio.inject(Fault::Delay(leader, other, 50)));
    let lost = trio.send(leader, "RPUSH {t} lost");
    // Only the leader has the change.
    trio.world.advance(120 * MS);
    [second, third].into_iter().for_each(|other| trio.inject(Fault::Die(other, CrashKind::Kill)));
    assert!(is_error(&trio.await_reply(&lost).unwrap()));
    // The leader forgets its edit log, so the others need a copy.
    trio.inject(Fault::Die(leader, CrashKind::Kill));
    trio.inject(Fault::Heal);
    trio.world.network.limit_bandwidth(3 << 20);
    [leader, second, third].into_iter().for_each(|node| trio.inject(Fault::Start(node)));
    trio.wait_for_all();
    // The leader's hints have started both copies.
    trio.inject(Fault::Delay(leader, third, 250));
    let first = trio.send(leader, "RPUSH {t} first");
    trio.world.advance(SECOND);
    let mut clients = [Client::new(leader, "RPUSH {t} NEW")];
    let bytes = run(&mut trio, &mut clients, SECOND);
    assert!(bytes > MB / 4, "{bytes} bytes: no follower was fetching");
    clients[0].assert_no_error();
    assert!(clients[0].slowest < SECOND, "{:?}", clients[0].slowest);
    assert_eq!(trio.await_reply(&first).unwrap(), ":78\r\n");
}

/// The restarted leader finds its successor's last transaction in the transaction log.
#[test]
fn txn_log_recovery_fetches_a_collection_once() {
    let (mut trio, [leader, ..]) = found(735);
    fill(&mut trio, leader, "RPUSH {t} NEW", (50, MB / 50));
    trio.world.network.limit_bandwidth(10 << 20);
    let both = "MULTI\nRPUSH {t} NEW\nINCR {t}count\nEXEC";
    restart_after_missing(&mut trio, leader, &[both; 2].join("\n"));
    let mut clients: Vec<Client> = (0..9).map(|client| Client::new(client % 3, both)).collect();
    let bytes = run(&mut trio, &mut clients, SECOND);
    clients.iter().for_each(Client::assert_no_error);
    assert!(bytes < 2 * MB, "{bytes} bytes");
    let added = 2 + clients.iter().map(|client| client.answers.len()).sum::<usize>();
    assert_eq!(trio.ask(leader, "LLEN {t}\nINCRBY {t}count 0"), format!(":{}\r\n:{added}\r\n", 51 + added));
}

/// The link is so slow that most faults interrupt a transfer.
#[test]
fn a_queue_loses_and_repeats_nothing_when_transfers_are_interrupted() {
    for seed in (741..).take(env_number("ANNULUS_CLUSTER_SEEDS", 1) as usize) {
        let ((mut trio, [leader, ..]), mut rng) = (found(seed), Rng(seed));
        fill(&mut trio, leader, "RPUSH {t} NEW", (100, 1000));
        trio.world.network.limit_bandwidth(300 << 10);
        let commands = ["RPUSH {t} NEW", "RPOP {t}", "LMOVE {t} {t}done RIGHT LEFT", "LPUSH {t} NEW"];
        let mut clients: Vec<Client> =
            commands.iter().flat_map(|it| [0, 1, 2].map(|node| Client::new(node, it))).collect();
        for _ in 0..4 {
            let node = rng.below(3) as usize;
            let faults = match rng.below(3) {
                0 => [Fault::Cut(node, (node + 1) % 3), Fault::Heal],
                kind => {
                    [Fault::Die(node, if kind == 1 { CrashKind::Kill } else { CrashKind::Power }), Fault::Start(node)]
                }
            };
            for fault in faults {
                trio.inject(fault);
                (0..=rng.below(12)).for_each(|_| step(&mut trio, &mut clients, Duration::MAX));
            }
        }
        run(&mut trio, &mut clients, Duration::ZERO);
        trio.wait_for_all();
        let left = ["{t}", "{t}done"].map(|key| trio.retry_until_ok(0, "ALL", &format!("LRANGE {key} 0 -1")));
        let answers =
            |name: &'static str| clients.iter().filter(move |it| it.command.contains(name)).flat_map(|it| &it.answers);
        let lines = answers("RPOP").chain(&left).flat_map(|answer| answer.lines());
        let elements: Vec<&str> = lines.filter(|line| !line.starts_with(['-', '$', '*'])).collect();
        assert_eq!(
            elements.iter().collect::<BTreeSet<_>>().len(),
            elements.len(),
            "seed {seed}: an element came twice"
        );
        let pushed = 101 + answers("PUSH").filter(|answer| !is_error(answer)).count();
        let perhaps_popped = answers("RPOP").filter(|answer| is_error(answer)).count();
        assert!(elements.len() + perhaps_popped >= pushed, "seed {seed}: {} of {pushed} are there", elements.len());
        for node in 0..3 {
            assert!(trio.ask_at(node, "ONE", "LRANGE {t} 0 -1") == left[0], "seed {seed}: node {node} differs");
        }
    }
}
