//! Tests of blocked clients in a cluster: they are woken by messages, promptly and in turn, and faults delay them only
//! briefly.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use crate::scenarios::anti_entropy::coordinator_counter;
use crate::scenarios::random_registers::env_number;
use crate::sim::cluster::{Cluster, PORT};
use crate::sim::faults::{Fault, Rng, node_name};
use crate::sim::machine::{CrashKind, PauseKind};
use crate::sim::net::ip;
use crate::sim::raw_replies::end_of;
use crate::sim::world::Host;

const MS: Duration = Duration::from_millis(1);
const SECOND: Duration = Duration::from_secs(1);

/// Each blocking command, with the write that serves it with an `x`. `%` stands for the key.
const COMMANDS: [(&str, &str); 5] = [
    ("BLPOP % 0", "RPUSH % x"),
    ("BLMOVE % %done LEFT LEFT 0", "RPUSH % x"),
    ("BZPOPMIN % 0", "ZADD % 1 x"),
    ("XREAD BLOCK 0 STREAMS % $", "XADD % * f x"),
    ("XREADGROUP GROUP g c COUNT 1 BLOCK 0 STREAMS % >", "XADD % * f x"),
];

/// The replies that workers have received, each with its worker's index.
type Replies = Rc<RefCell<Vec<(usize, String)>>>;

/// Starts clients that each repeat a command through a node, without a timeout.
fn start_workers(cluster: &mut Cluster, workers: Vec<(usize, String)>) -> Replies {
    let replies = Replies::default();
    let shared = Rc::clone(&replies);
    cluster.world.add_host("workers", move |host| {
        let (host, workers, replies) = (Rc::new(host), workers.clone(), Rc::clone(&shared));
        async move {
            for (index, (node, command)) in workers.into_iter().enumerate() {
                tokio::task::spawn_local(work(Rc::clone(&host), (index, node), command, Rc::clone(&replies)));
            }
            std::future::pending::<()>().await;
        }
    });
    cluster.world.advance(SECOND / 2);
    replies
}

/// Repeats `command`, and reconnects after an error.
async fn work(host: Rc<Host>, (index, node): (usize, usize), command: String, replies: Replies) {
    loop {
        if let Ok(mut stream) = host.boot.env.net.connect(SocketAddr::new(ip(node_name(node)), PORT)).await {
            let mut is_usable = true;
            while is_usable && stream.write_all(format!("{command}\r\n").as_bytes()).await.is_ok() {
                let mut bytes = Vec::new();
                while is_usable && end_of(&bytes, 1).is_none() {
                    is_usable = stream.read_buf(&mut bytes).await.is_ok_and(|count| count > 0);
                }
                if is_usable {
                    is_usable = bytes[0] != b'-';
                    replies.borrow_mut().push((index, String::from_utf8(bytes).unwrap()));
                }
            }
        }
        tokio::time::sleep(100 * MS).await;
    }
}

/// A number in the reply to INFO.
pub(crate) fn info(cluster: &mut Cluster, node: usize, field: &str) -> u64 {
    let reply = cluster.ask(node, "INFO");
    let value = reply.lines().find_map(|line| line.strip_prefix(field)?.strip_prefix(':')?.parse().ok());
    value.unwrap_or_else(|| panic!("no {field} in {reply}"))
}

/// The sum of a number in the replies of all nodes to INFO.
pub(crate) fn total(cluster: &mut Cluster, field: &str) -> u64 {
    cluster.nodes().into_iter().map(|node| info(cluster, node, field)).sum()
}

/// The leader of `key`, found by blocking on it. No other client may be blocked.
fn leader_of(cluster: &mut Cluster, key: &str) -> usize {
    let blocked = cluster.send(0, &format!("BLPOP {key} 0.5"));
    cluster.world.advance(100 * MS);
    let leader = cluster.nodes().into_iter().find(|node| info(cluster, *node, "cluster_wakeup_registrations") > 0);
    assert_eq!(cluster.await_reply(&blocked).as_deref(), Some("*-1\r\n"));
    leader.unwrap()
}

/// Sends `write` and returns how long it takes until `is_served`.
fn time_until(cluster: &mut Cluster, (node, write): (usize, &str), is_served: impl Fn() -> bool) -> Duration {
    cluster.send(node, write);
    cluster.world.advance_until(5 * SECOND, |_| is_served())
}

fn time_of(cluster: &mut Cluster, node: usize, command: &str) -> Duration {
    let pending = cluster.send(node, command);
    cluster.world.advance_until(5 * SECOND, |_| pending.is_answered())
}

fn elements(replies: &Replies) -> Vec<String> {
    let replies = replies.borrow();
    let popped = replies.iter().filter(|(_, reply)| reply.starts_with("*2"));
    popped.map(|(_, reply)| reply.lines().last().unwrap().to_owned()).collect()
}

fn packets_in(cluster: &mut Cluster, time: Duration) -> u64 {
    let before = cluster.world.packets();
    cluster.world.advance(time);
    cluster.world.packets() - before
}

#[test]
fn idle_blocked_clients_cause_few_messages_and_no_reads() {
    const WORKERS: usize = 600;
    let mut cluster = Cluster::with_nodes(5, 3601, &[]);
    let key = |index: usize| format!("{{{index}}}");
    let groups = (4..WORKERS).step_by(5).map(|index| format!("XGROUP CREATE {} g $ MKSTREAM\n", key(index)));
    cluster.ask(0, &groups.collect::<String>());
    let usual = packets_in(&mut cluster, 5 * SECOND);
    let worker = |index: usize| (index / 5 % 5, COMMANDS[index % 5].0.replace('%', &key(index)));
    let replies = start_workers(&mut cluster, (0..WORKERS).map(worker).collect());
    cluster.world.advance(2 * SECOND);
    assert_eq!(total(&mut cluster, "blocked_clients"), WORKERS as u64);
    let reads = total(&mut cluster, "coordinated_reads");
    // Longer than a registration lasts unless it is renewed.
    let idle = packets_in(&mut cluster, 15 * SECOND) / 3;
    // Each second, each node sends each other node a renewal and a check, and gets two answers.
    assert!(idle <= usual + 5 * (5 * 4 * 4), "{idle} packets in five seconds, {usual} without blocked clients");
    assert_eq!(total(&mut cluster, "coordinated_reads"), reads);
    assert_eq!(total(&mut cluster, "cluster_wakeup_registrations"), WORKERS as u64);
    assert_eq!(total(&mut cluster, "coordinated_wakeups") + total(&mut cluster, "coordinated_late_wakeups"), 0);
    let writes = (0..WORKERS).map(|index| COMMANDS[index % 5].1.replace('%', &key(index)) + "\n");
    cluster.ask(1, &writes.collect::<String>());
    cluster.world.advance(200 * MS);
    let served = replies.borrow().iter().filter(|(_, reply)| reply.contains("\r\nx\r\n")).count();
    assert_eq!((served, replies.borrow().len()), (WORKERS, WORKERS));
}

#[test]
fn pop_from_one_key_is_a_transaction_only_from_quorum_up() {
    let mut cluster = Cluster::with_nodes(5, 3630, &[]);
    cluster.world.advance(5 * SECOND);
    cluster.ask(0, &format!("RPUSH k{}", " x".repeat(10)));
    for (level, expected) in [("ONE", 0), ("QUORUM", 5)] {
        for node in 0..5 {
            assert_eq!(cluster.ask_at(node, level, "BLPOP k 0"), "*2\r\n$1\r\nk\r\n$1\r\nx\r\n");
        }
        let logged: u64 = (0..5).map(|node| coordinator_counter(&mut cluster, node, "journaled")).sum();
        assert_eq!(logged, expected, "{level}");
    }
    assert_eq!(cluster.ask(0, "LLEN k"), ":0\r\n");
}

/// With five nodes, each key has a leader, two followers and two nodes that do not store it.
#[test]
fn write_reaches_a_waiter_on_any_node_within_twice_the_time_of_an_incr() {
    const HOP: Duration = Duration::from_millis(4);
    let mut cluster = Cluster::with_nodes(5, 3602, &[]);
    let hosts: Vec<&str> = (0..5).map(node_name).chain(["client"]).collect();
    hosts.iter().for_each(|one| hosts.iter().for_each(|other| cluster.world.delay(one, other, Some(HOP))));
    cluster.world.advance(5 * SECOND);
    // The leader takes over, and recovers the transaction log.
    cluster.ask(0, "MULTI\nINCR {k}n\nEXEC");
    cluster.world.advance(25 * HOP);
    // Every request of the test client opens a connection first.
    let connecting = time_of(&mut cluster, 0, "PING") - 2 * HOP;
    let incr: Vec<Duration> = (0..5).map(|node| time_of(&mut cluster, node, "INCR {k}n") - connecting).collect();
    for (round, (command, write)) in COMMANDS.into_iter().enumerate() {
        let key = format!("{{k}}{round}");
        if command.contains("GROUP") {
            cluster.expect_ok(0, &format!("XGROUP CREATE {key} g $ MKSTREAM"));
        }
        for (writer, waiter) in (0..5).flat_map(|writer| (0..5).map(move |waiter| (writer, waiter))) {
            let blocked = cluster.send(waiter, &command.replace('%', &key));
            cluster.world.advance(25 * HOP);
            let took = time_until(&mut cluster, (writer, &write.replace('%', &key)), || blocked.is_answered());
            assert!(cluster.await_reply(&blocked).unwrap().contains("\r\nx\r\n"));
            let (took, limit) = (took - connecting, 2 * incr[writer].max(incr[waiter]));
            assert!(took <= limit, "{command} at {waiter}, written at {writer}: {took:?}; INCR takes {incr:?}");
        }
    }
}

#[test]
fn workers_get_equal_shares_whichever_node_they_use() {
    for (command, write) in [COMMANDS[0], COMMANDS[2], COMMANDS[4]] {
        let mut cluster = Cluster::with_nodes(5, 3603, &[]);
        if command.contains("GROUP") {
            cluster.expect_ok(0, "XGROUP CREATE jobs g $ MKSTREAM");
        }
        let nodes = [0, 1, 1, 2, 2, 2, 2, 2, 3, 4];
        let replies = start_workers(&mut cluster, nodes.map(|node| (node, command.replace('%', "jobs"))).into());
        for job in 0..100 {
            cluster.ask(job % 5, &write.replace('%', "jobs"));
            cluster.world.advance(15 * MS);
        }
        cluster.world.advance(100 * MS);
        let share = |worker| replies.borrow().iter().filter(|(index, _)| *index == worker).count();
        let shares: Vec<usize> = (0..nodes.len()).map(share).collect();
        assert_eq!(shares.iter().sum::<usize>(), 100, "{command}");
        assert!(shares.iter().all(|share| (9..=11).contains(share)), "{command}: {shares:?}");
    }
}

#[test]
fn one_write_serves_as_many_waiters_as_it_has_elements() {
    let mut cluster = Cluster::with_nodes(3, 3604, &[("collection-inline-max", "64")]);
    cluster.expect_ok(0, "XGROUP CREATE {s} g $ MKSTREAM");
    let entries = format!("MULTI\n{}EXEC", "XADD {s} * field of-a-stream-that-is-stored-in-chunks\n".repeat(9));
    let push = format!("RPUSH {{l}}{}", " of-a-list-that-is-stored-in-chunks".repeat(9));
    for (command, key, write) in [(COMMANDS[0].0, "{l}", &push), (COMMANDS[4].0, "{s}", &entries)].repeat(2) {
        let blocked: Vec<_> = (0..9).map(|index| cluster.send(index % 3, &command.replace('%', key))).collect();
        let readers = [0, 1, 1, 2].map(|node| cluster.send(node, "XREAD BLOCK 500 STREAMS {s} $"));
        cluster.world.advance(100 * MS);
        let took = time_until(&mut cluster, (0, write), || blocked.iter().all(|pending| pending.is_answered()));
        assert!(took < 100 * MS, "{command}: {took:?}");
        assert!(blocked.iter().all(|pending| cluster.await_reply(pending).unwrap().contains("-in-chunks")));
        for reader in readers {
            assert_eq!(cluster.await_reply(&reader).unwrap().contains("-in-chunks"), key == "{s}");
        }
    }
}

/// Blocks a client with each command, through its node, and returns their replies to a transaction of `writes`.
fn replies_to(cluster: &mut Cluster, commands: &[(usize, String)], writes: &str) -> Vec<String> {
    let mut blocked = Vec::new();
    for (node, command) in commands {
        blocked.push(cluster.send(*node, command));
        cluster.world.advance(100 * MS);
    }
    cluster.ask(1, &format!("MULTI\n{writes}\nEXEC"));
    cluster.world.advance(500 * MS);
    assert!(blocked.iter().all(|pending| pending.is_answered()), "{commands:?}");
    blocked.iter().map(|pending| cluster.await_reply(pending).unwrap()).collect()
}

#[test]
fn waiter_is_served_from_the_key_that_a_transaction_wrote_first() {
    let cases = [
        ("BLPOP %a %b %c 0", "RPUSH % x"),
        ("BZPOPMIN %a %b %c 0", "ZADD % 1 x"),
        ("XREAD BLOCK 0 STREAMS %a %b %c $ $ $", "XADD % * f x"),
        ("XREADGROUP GROUP g me BLOCK 0 STREAMS %a %b %c > > >", "XADD % * f x"),
    ];
    for nodes in [3, 5] {
        let mut cluster = Cluster::with_nodes(nodes, 3631, &[]);
        cluster.world.advance(5 * SECOND);
        for (case, (command, write)) in cases.into_iter().enumerate() {
            for (node, names) in [["a", "b", "c"], ["b", "c", "a"], ["c", "b", "a"]].into_iter().enumerate() {
                let prefix = format!("{case}:{node}:");
                let keys = names.map(|name| format!("{prefix}{name}"));
                for key in keys.iter().filter(|_| command.contains("GROUP")) {
                    cluster.expect_ok(0, &format!("XGROUP CREATE {key} g $ MKSTREAM"));
                }
                let writes = keys.each_ref().map(|key| write.replace('%', key)).join("\n");
                let replies = replies_to(&mut cluster, &[(node, command.replace('%', &prefix))], &writes);
                assert!(replies[0].contains(&keys[0]), "{nodes} nodes, {writes}: {replies:?}");
            }
        }
    }
}

#[test]
fn idle_keys_that_the_node_stores_cost_a_woken_client_no_read() {
    let mut cluster = Cluster::with_nodes(3, 3633, &[]);
    cluster.world.advance(5 * SECOND);
    cluster.ask(1, "RPUSH b x\nLPOP b");
    let [alone, with_others] = ["BLPOP b 0", "BLPOP a b c 0"].map(|command| {
        let blocked = cluster.send(0, command);
        cluster.world.advance(100 * MS);
        let before = total(&mut cluster, "coordinated_reads");
        cluster.ask(1, "RPUSH b x");
        assert!(cluster.await_reply(&blocked).unwrap().ends_with("x\r\n"));
        total(&mut cluster, "coordinated_reads") - before
    });
    assert_eq!(alone, with_others);
}

#[test]
fn waiters_drain_the_first_key_in_their_order_of_arrival() {
    let mut cluster = Cluster::with_nodes(3, 3632, &[]);
    cluster.world.advance(5 * SECOND);
    let mut popped = |commands: &[(usize, &str)], writes: &str| {
        let commands = Vec::from_iter(commands.iter().map(|(node, command)| (*node, (*command).to_owned())));
        let replies = replies_to(&mut cluster, &commands, writes);
        replies.iter().filter_map(|reply| reply.lines().last()).collect::<String>()
    };
    assert_eq!(popped(&[(0, "BLPOP a b 0"); 4], "RPUSH b 1 2 3\nRPUSH a 4"), "1234");
    for node in 0..3 {
        assert_eq!(popped(&[(0, "BLPOP b 0"), (node, "BLPOP a b 0")], "RPUSH b 1\nRPUSH a 2"), "12");
    }
}

#[test]
fn an_entry_wakes_one_consumer_of_each_group() {
    const GROUPS: usize = 8;
    const ENTRIES: usize = 10;
    let mut cluster = Cluster::with_nodes(3, 3613, &[]);
    (0..GROUPS).for_each(|group| cluster.expect_ok(0, &format!("XGROUP CREATE jobs g{group} $ MKSTREAM")));
    let read = |index: usize| format!("XREADGROUP GROUP g{} c{index} COUNT 1 BLOCK 0 STREAMS jobs >", index / 6);
    let replies = start_workers(&mut cluster, (0..6 * GROUPS).map(|index| (index % 3, read(index))).collect());
    for entry in 1..=ENTRIES {
        let took =
            time_until(&mut cluster, (entry % 3, "XADD jobs * f x"), || replies.borrow().len() == entry * GROUPS);
        assert!(took < 200 * MS, "{took:?}");
        cluster.world.advance(50 * MS);
    }
    // The periodic check may also find an entry that is on its way.
    let woken = total(&mut cluster, "client_wakeups") - total(&mut cluster, "coordinated_late_wakeups");
    assert!(woken <= (ENTRIES * GROUPS) as u64, "{woken} wake-ups");
}

/// The executor of a transaction computes the result, and the key's leader gets it as a record to merge.
#[test]
fn record_that_the_leader_merges_wakes_a_waiter() {
    let mut cluster = Cluster::with_nodes(3, 3605, &[]);
    cluster.ask(0, "ZADD source 1 x");
    for (writer, waiter) in (0..3).flat_map(|writer| (0..3).map(move |waiter| (writer, waiter))) {
        let blocked = cluster.send(waiter, "BZPOPMIN jobs 0");
        cluster.world.advance(70 * MS);
        let write = "ZUNIONSTORE jobs 1 source";
        let took = time_until(&mut cluster, (writer, write), || blocked.is_answered());
        assert!(took < 60 * MS, "written at {writer}, awaited at {waiter}: {took:?}");
    }
    assert!(total(&mut cluster, "coordinated_wakeups") >= 9);
}

#[test]
fn unused_wakeup_goes_to_a_waiter_on_another_node() {
    let mut cluster = Cluster::with_nodes(3, 3606, &[]);
    cluster.expect_ok(0, "SET {q}text x");
    for first in 0..3 {
        let refused = cluster.send(first, "BLMOVE {q} {q}text LEFT LEFT 0");
        cluster.world.advance(50 * MS);
        let second = cluster.send((first + 1) % 3, "BLPOP {q} 0");
        cluster.world.advance(50 * MS);
        let took = time_until(&mut cluster, (0, "RPUSH {q} x"), || second.is_answered());
        assert!(took < 60 * MS, "{took:?}");
        assert!(cluster.await_reply(&refused).unwrap().starts_with("-WRONGTYPE"));
    }
}

#[test]
fn consumers_learn_that_their_group_or_stream_is_gone() {
    let mut cluster = Cluster::with_nodes(3, 3607, &[]);
    for (write, error, limit) in [
        ("XGROUP DESTROY s g", "-NOGROUP", 100 * MS),
        ("DEL s", "-UNBLOCKED", 100 * MS),
        ("SET s text", "-UNBLOCKED", 100 * MS),
        ("FLUSHALL", "-UNBLOCKED", 1200 * MS),
        ("PEXPIRE s 100", "-UNBLOCKED", 1200 * MS),
    ] {
        cluster.ask(0, "DEL s\nXGROUP CREATE s g $ MKSTREAM");
        let blocked = [0, 1, 2, 2].map(|node| cluster.send(node, &COMMANDS[4].0.replace('%', "s")));
        cluster.world.advance(100 * MS);
        let took = time_until(&mut cluster, (1, write), || blocked.iter().all(|pending| pending.is_answered()));
        assert!(took < limit, "{write}: {took:?}");
        for reply in blocked.map(|pending| cluster.await_reply(&pending).unwrap()) {
            assert!(reply.starts_with(error), "{write}: {reply}");
        }
    }
}

#[test]
fn waiter_follows_a_change_of_leader() {
    let mut cluster = Cluster::with_nodes(3, 3608, &[]);
    let leader = leader_of(&mut cluster, "jobs");
    let (waiter, writer) = ((leader + 1) % 3, (leader + 2) % 3);
    let replies = start_workers(&mut cluster, vec![(waiter, "BLPOP jobs 0".to_owned())]);
    for (fault, noticed_in) in [
        (Fault::Die(leader, CrashKind::Kill), 150 * MS),
        (Fault::Start(leader), 5 * SECOND),
        (Fault::Pause(leader, PauseKind::Process), 2 * SECOND),
        (Fault::GoOn(leader), 5 * SECOND),
    ] {
        cluster.inject(fault);
        cluster.world.advance(noticed_in);
        // Several times, so that the periodic check cannot serve them all.
        for _ in 0..3 {
            let before = elements(&replies).len();
            let took = time_until(&mut cluster, (writer, "RPUSH jobs x"), || elements(&replies).len() > before);
            assert!(took < 60 * MS, "after {fault:?}: {took:?}");
            cluster.world.advance(100 * MS);
        }
    }
}

/// The leader still answers the waiter's node, but gets no writes: another replica leads in its place.
#[test]
fn check_finds_a_write_that_the_leader_has_missed() {
    let mut cluster = Cluster::with_nodes(5, 3609, &[]);
    let leader = leader_of(&mut cluster, "{jobs}");
    cluster.expect_ok(0, "SET {jobs}marker 1");
    cluster.world.advance(100 * MS);
    let stores_key = |cluster: &mut Cluster, node: usize| cluster.ask(node, "INFO keyspace").contains("keys=1");
    let (replicas, others): (Vec<usize>, Vec<usize>) = (0..5).partition(|node| stores_key(&mut cluster, *node));
    let followers: Vec<usize> = replicas.into_iter().filter(|node| *node != leader).collect();
    cluster.suppress_health_reports();
    followers.iter().for_each(|follower| cluster.inject(Fault::Cut(leader, *follower)));
    cluster.world.advance(5 * SECOND);
    // The first attempt reads from a follower, once the leader has failed to.
    let replies = start_workers(&mut cluster, vec![(others[0], "XREAD BLOCK 0 STREAMS {jobs} 0".to_owned())]);
    cluster.world.advance(SECOND);
    let is_served = || replies.borrow().iter().any(|(_, reply)| reply.contains("\r\nx\r\n"));
    let took = time_until(&mut cluster, (followers[0], "XADD {jobs} * f x"), is_served);
    assert!(took < 1200 * MS, "{took:?}");
    assert!(info(&mut cluster, others[0], "coordinated_late_wakeups") > 0);
}

#[test]
fn element_of_a_lost_wakeup_goes_to_another_node() {
    let mut cluster = Cluster::with_nodes(3, 3610, &[]);
    let leader = leader_of(&mut cluster, "jobs");
    let (first, second) = ((leader + 1) % 3, (leader + 2) % 3);
    let cut_off = cluster.send_blocking(first, "BLPOP jobs 0");
    cluster.world.advance(50 * MS);
    let blocked = cluster.send(second, "BLPOP jobs 0");
    cluster.world.advance(50 * MS);
    cluster.isolate(first);
    let took = time_until(&mut cluster, (leader, "RPUSH jobs x"), || blocked.is_answered());
    assert!(took < 1500 * MS, "{took:?}");
    assert_eq!(cluster.await_reply(&blocked).unwrap(), "*2\r\n$4\r\njobs\r\n$1\r\nx\r\n");
    cluster.world.advance(9000 * MS);
    let reply = cluster.await_reply(&cut_off).expect("a client learns that its node is cut off");
    assert!(reply.starts_with("-UNAVAILABLE") || reply.starts_with("-TIMEOUT"), "{reply}");
}

#[test]
fn registrations_end_with_their_clients_or_their_node() {
    let mut cluster = Cluster::with_nodes(3, 3611, &[]);
    let registered = |cluster: &mut Cluster| [0, 1].map(|node| info(cluster, node, "cluster_wakeup_registrations"));
    let keys: String = (0..30).map(|key| format!(" {key}")).collect();
    cluster.send(2, &format!("BLPOP{keys} 0.5"));
    cluster.world.advance(400 * MS);
    assert_eq!(total(&mut cluster, "cluster_wakeup_registrations"), 30);
    cluster.world.advance(400 * MS);
    assert_eq!(total(&mut cluster, "cluster_wakeup_registrations"), 0);
    cluster.send(2, &format!("BLPOP{keys} 0"));
    cluster.world.advance(400 * MS);
    cluster.inject(Fault::Die(2, CrashKind::Kill));
    assert!(registered(&mut cluster).iter().all(|count| *count > 0));
    cluster.world.advance(12 * SECOND);
    assert_eq!(registered(&mut cluster), [0, 0]);
}

#[test]
fn each_job_is_delivered_once_and_promptly_while_nodes_join() {
    const KEYS: usize = 40;
    let (mut cluster, mut rng) = (Cluster::with_nodes(3, 3612, &[]), Rng(3612));
    let workers = (0..2 * KEYS).map(|index| (index % 3, format!("BLPOP jobs{} 0", index / 2)));
    let replies = start_workers(&mut cluster, workers.collect());
    let new = [cluster.join(0), cluster.join(1)];
    let (mut pushed, mut has_moved, mut slowest) = (BTreeSet::new(), false, Duration::ZERO);
    loop {
        for _ in 0..5 {
            let job = pushed.len().to_string();
            let write = format!("RPUSH jobs{} {job}", rng.below(KEYS as u64));
            let took = time_until(&mut cluster, (pushed.len() % 3, &write), || elements(&replies).contains(&job));
            slowest = slowest.max(took);
            pushed.insert(job);
            cluster.world.advance(100 * MS);
        }
        let is_moving = !cluster.ask(0, "RING").contains("moving-arcs\r\n:0\r\n");
        has_moved |= is_moving;
        if has_moved && !is_moving {
            break;
        }
        assert!(pushed.len() < 2000, "the rebalancing does not end");
    }
    cluster.world.advance(SECOND);
    assert!(slowest < 1200 * MS, "{slowest:?}");
    assert_eq!(replies.borrow().iter().find(|(_, reply)| reply.starts_with('-')), None);
    assert_eq!((replies.borrow().len(), BTreeSet::from_iter(elements(&replies))), (pushed.len(), pushed));
    assert!(new.iter().all(|node| info(&mut cluster, *node, "cluster_wakeup_registrations") > 0));
}

/// A pop whose reply is an error may have taken its element, so each error may account for one.
#[test]
fn no_job_is_stranded_or_delivered_twice_under_faults() {
    let first = env_number("ANNULUS_CLUSTER_SEED", 3620);
    for seed in first..first + env_number("ANNULUS_CLUSTER_SEEDS", 1) {
        let (mut cluster, mut rng) = (Cluster::with_nodes(5, seed, &[]), Rng(seed));
        let replies =
            start_workers(&mut cluster, (0..6).map(|index| (index % 3, "BLPOP a b c 0".to_owned())).collect());
        let mut pushes = Vec::new();
        for _ in 0..6 {
            let (node, other) = (rng.below(5) as usize, 3 + rng.below(2) as usize);
            let (fault, repair) = match rng.below(3) {
                0 => (Fault::Die(other, CrashKind::Kill), Fault::Start(other)),
                1 => (Fault::Pause(node, PauseKind::Process), Fault::GoOn(node)),
                _ => (Fault::Cut(node % 3, other), Fault::Heal),
            };
            for change in [fault, repair] {
                cluster.inject(change);
                for _ in 0..20 {
                    let write = format!("RPUSH {} {}", ["a", "b", "c"][rng.below(3) as usize], pushes.len());
                    pushes.push(cluster.send(rng.below(3) as usize, &write));
                    cluster.world.advance(MS * rng.below(100) as u32);
                }
            }
        }
        cluster.world.advance(10 * SECOND);
        assert_eq!(cluster.ask(0, "EXISTS a b c"), ":0\r\n", "seed {seed}");
        let delivered = BTreeSet::from_iter(elements(&replies));
        assert_eq!(delivered.len(), elements(&replies).len(), "seed {seed}: a job came twice");
        let is_stored = |job: &usize| cluster.await_reply(&pushes[*job]).is_some_and(|reply| reply.starts_with(':'));
        let missing = (0..pushes.len()).filter(is_stored).filter(|job| !delivered.contains(&job.to_string())).count();
        let errors = replies.borrow().len() - delivered.len();
        assert!(missing <= errors && delivered.len() > 150, "seed {seed}: {missing}, {errors}, {}", delivered.len());
    }
}
