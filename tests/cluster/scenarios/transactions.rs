//! Tests of WATCH, MULTI and EXEC through several nodes.

use std::net::SocketAddr;
use std::time::Duration;

use annulus_env::Stream;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use crate::sim::faults::{Fault, NAMES, others};
use crate::sim::machine::{CrashKind, PauseKind};
use crate::sim::net::ip;
use crate::sim::trio::{PORT, Trio};
use crate::sim::world::Host;

async fn connect(host: &Host, node: usize) -> Box<dyn Stream> {
    let address = SocketAddr::new(ip(NAMES[node]), PORT);
    host.boot.env.net.connect(address).await.unwrap()
}

/// Returns the reply to one line, which must fit into one segment.
async fn ask(stream: &mut dyn Stream, line: &str) -> String {
    stream.write_all(format!("{line}\r\n").as_bytes()).await.unwrap();
    let mut answer = vec![0; 4096];
    let count = stream.read(&mut answer).await.unwrap();
    String::from_utf8_lossy(&answer[..count]).into_owned()
}

/// Increments `n` the given number of times with WATCH and compare-and-set.
async fn count_up(host: Host, node: usize, times: u32) {
    let (mut done, mut stream) = (0, connect(&host, node).await);
    while done < times {
        ask(&mut *stream, "WATCH n").await;
        let shown = ask(&mut *stream, "GET n").await;
        let number: u32 = shown.split("\r\n").nth(1).unwrap().parse().unwrap();
        ask(&mut *stream, "MULTI").await;
        ask(&mut *stream, &format!("SET n {}", number + 1)).await;
        match &*ask(&mut *stream, "EXEC").await {
            "*1\r\n+OK\r\n" => done += 1,
            "*-1\r\n" => {}
            other => panic!("{other}"),
        }
    }
    host.log("has counted");
}

#[test]
fn watch_through_any_node_loses_no_update() {
    let mut trio = Trio::found(70);
    trio.expect_ok(0, "SET n 0");
    for node in 0..3 {
        trio.world.add_host(&format!("client-{node}"), move |host| count_up(host, node, 10));
    }
    trio.world.advance_until(Duration::from_secs(60), |events| {
        (0..3).all(|node| events.count(&format!("client-{node}"), "has counted") == 1)
    });
    assert_eq!(trio.get(0, "n").as_deref(), Some("30"));
}

#[test]
fn delete_of_absent_key_does_not_trigger_watch() {
    let mut trio = Trio::found(71);
    trio.expect_ok(0, "SET k v");
    assert_eq!((trio.ask(1, "DEL k"), trio.ask(2, "DEL k")), (":1\r\n".into(), ":0\r\n".into()));
    trio.world.advance(Duration::from_secs(1));
    trio.world.add_host("watcher", |host| async move {
        let (mut stream, mut other) = (connect(&host, 0).await, connect(&host, 1).await);
        for between in ["DEL k", "SET k v", "DEL k"] {
            for line in ["WATCH k", "MULTI", "INCR n", "GET k"] {
                ask(&mut *stream, line).await;
            }
            ask(&mut *other, between).await;
            let answer = ask(&mut *stream, "EXEC").await;
            host.log(&format!("{between}: {answer:?}"));
        }
        host.log("is through");
    });
    trio.world.advance_until(Duration::from_secs(10), |events| events.count("watcher", "is through") == 1);
    let text = trio.world.events.text();
    let reply: Vec<&str> = text.lines().filter(|line| line.contains("watcher: ")).collect();
    let ends = [r#"DEL k: "*2\r\n:1\r\n$-1\r\n""#, r#"SET k v: "*-1\r\n""#, r#"DEL k: "*-1\r\n""#];
    assert!(ends.iter().zip(&reply).all(|(end, line)| line.ends_with(end)), "{reply:#?}");
}

#[test]
fn own_writes_do_not_trigger_watch() {
    let mut trio = Trio::found(72);
    trio.expect_ok(0, "SET k v");
    trio.world.add_host("watcher", |host| async move {
        let mut stream = connect(&host, 0).await;
        for line in ["WATCH k", "MULTI", "MSET k 1 other 2", "SET k 3", "GET k"] {
            ask(&mut *stream, line).await;
        }
        let answer = ask(&mut *stream, "EXEC").await;
        host.log(&format!("is through: {answer:?}"));
    });
    let done = r#"is through: "*3\r\n+OK\r\n+OK\r\n$1\r\n3\r\n""#;
    trio.world.advance_until(Duration::from_secs(10), |events| events.count("watcher", done) == 1);
}

/// No lock covers keys in several slots, so the node that writes the watched key detects a change made after the last
/// check.
#[test]
fn concurrent_write_aborts_in_flight_transaction() {
    let mut trio = Trio::found(76);
    trio.world.advance(Duration::from_secs(2));
    for other in others(0) {
        trio.inject(Fault::Delay(0, other, 40));
    }
    let mut ended = 0;
    for round in 0..24 {
        let asked = trio.send(0, &format!("WATCH k{round}\nMULTI\nSET k{round} mine\nSET other mine\nEXEC"));
        trio.world.advance(Duration::from_millis(10 * round));
        trio.expect_ok(1, &format!("SET k{round} theirs"));
        let answer = trio.await_reply(&asked).unwrap();
        let was_changed = answer.ends_with("*-1\r\n");
        assert!(was_changed || answer.ends_with("*2\r\n+OK\r\n+OK\r\n"), "{round}: {answer}");
        if was_changed {
            ended += 1;
            assert_eq!(trio.get(1, &format!("k{round}")).as_deref(), Some("theirs"), "{round}");
        }
    }
    assert!(ended > 4, "{ended}\n{}", trio.world.events.text());
}

/// Repeatedly moves one from `{t}a` to `{t}b` and back, and checks that no other transfer is visible half done.
async fn transfer_client(host: Host, node: usize, times: u32) {
    let mut stream = connect(&host, node).await;
    for round in 0..times {
        let [from, to] = if round % 2 == 0 { ["a", "b"] } else { ["b", "a"] };
        let lines = format!("MULTI\r\nDECR {{t}}{from}\r\nMGET {{t}}a {{t}}b\r\nINCR {{t}}{to}\r\nEXEC");
        let mut answer = ask(&mut *stream, &lines).await;
        while !answer.contains("*2\r\n$") || !answer.ends_with("\r\n") {
            answer.push_str(&ask(&mut *stream, "PING").await);
        }
        let shown: Vec<i32> =
            answer.split("*2\r\n").last().unwrap().lines().skip(1).step_by(2).map_while(|n| n.parse().ok()).collect();
        assert_eq!(shown.iter().take(2).sum::<i32>(), -1, "another one is half done: {answer}");
    }
    host.log("is through");
}

#[test]
fn slot_transaction_is_atomic_through_any_node() {
    let mut trio = Trio::found(74);
    for node in 0..3 {
        trio.world.add_host(&format!("client-{node}"), move |host| transfer_client(host, node, 20));
    }
    trio.world.advance_until(Duration::from_secs(60), |events| {
        (0..3).all(|node| events.count(&format!("client-{node}"), "is through") == 1)
    });
    assert_eq!((trio.get(0, "{t}a").as_deref(), trio.get(1, "{t}b").as_deref()), (Some("0"), Some("0")));
}

#[test]
fn slot_transaction_accepts_every_kind_of_command() {
    let mut trio = Trio::found(77);
    trio.world.advance(Duration::from_secs(2));
    let script = "\"return redis.call('incr','{t}n')\"";
    for node in 0..3 {
        let digest = trio.ask(node, &format!("SCRIPT LOAD {script}"));
        let by_digest = format!("EVALSHA {} 0", digest.lines().last().unwrap());
        let lines = [
            ("PING", "+PONG"),
            ("SET {t}n 1", "+OK"),
            (&by_digest, ":2"),
            ("CLIENT SETNAME mine", "+OK"),
            ("EVALSHA 0000000000000000000000000000000000000000 0", "-NOSCRIPT No matching script. Please use EVAL."),
            ("BLPOP {t}none 0", "*-1"),
            ("COPY {t}n {t}m DB 4 REPLACE", ":1"),
            ("COPY {t}n {t}m DB 99", "-ERR DB index is out of range"),
            ("SELECT 4", "+OK"),
            ("INCR {t}m", ":3"),
        ];
        let (queued, replies) = (lines.map(|(line, _)| line).join("\n"), lines.map(|(_, reply)| reply).join("\r\n"));
        let answer = trio.ask(node, &format!("MULTI\n{queued}\nEXEC\nGET {{t}}m\nCLIENT GETNAME"));
        assert!(answer.ends_with(&format!("*10\r\n{replies}\r\n$1\r\n3\r\n$4\r\nmine\r\n")), "{node}: {answer}");
        trio.expect_ok(node, "SCRIPT FLUSH");
        // Its key is in another slot.
        let answer = trio.ask(node, &format!("MULTI\nSET u 1\nEVAL {script} 0\nEXEC"));
        assert!(answer.ends_with("*2\r\n+OK\r\n:3\r\n"), "{node}: {answer}");
    }
}

/// Job queue libraries add many jobs like this. Each script writes a key that it does not declare.
#[test]
fn hundred_scripts_with_undeclared_keys_commit_once() {
    let mut trio = Trio::found(79);
    trio.world.advance(Duration::from_secs(2));
    for node in 0..3 {
        let digest = trio.ask(node, "SCRIPT LOAD \"return redis.call('set','job'..redis.call('incr',KEYS[1]),1)\"");
        let scripts = format!("EVALSHA {} 1 id\n", digest.lines().last().unwrap()).repeat(100);
        let logged = |trio: &mut Trio| (0..3).map(|node| cluster_counter(trio, node, "journaled")).sum::<u64>();
        let before = logged(&mut trio);
        let answer = trio.ask(node, &format!("SELECT 16\nMULTI\n{scripts}EXEC\nDBSIZE"));
        assert!(answer.ends_with(&format!("*100\r\n{}:{}\r\n", "+OK\r\n".repeat(100), 100 * node + 101)), "{answer}");
        assert_eq!(logged(&mut trio), before + 1);
    }
}

fn cluster_counter(trio: &mut Trio, node: usize, name: &str) -> u64 {
    let reply = trio.ask(node, "INFO cluster");
    let number = reply.lines().find_map(|line| line.split_once(':').filter(|(field, _)| field.ends_with(name)));
    number.and_then(|(_, number)| number.parse().ok()).unwrap_or_else(|| panic!("{reply}"))
}

#[test]
fn script_stays_known_after_its_first_call_fails() {
    let mut trio = Trio::found(80);
    trio.world.advance(Duration::from_secs(2));
    for node in 0..3 {
        let loaded = trio.ask(node, &format!("SCRIPT LOAD \"return {node}\""));
        let digest = loaded.lines().last().unwrap();
        for other in (0..3).filter(|other| *other != node) {
            trio.inject(Fault::Die(other, CrashKind::Kill));
            trio.inject(Fault::Start(other));
            trio.wait_for_all();
        }
        trio.world.advance(Duration::from_secs(2));
        let answer = trio.ask(node, &format!("MULTI\nSET k v\nEVALSHA {digest} 2 k\nEVALSHA {digest} 1 k\nEXEC"));
        assert!(answer.ends_with(&format!("number of args\r\n:{node}\r\n")), "{answer}");
    }
}

#[test]
fn published_messages_keep_transaction_order() {
    let mut trio = Trio::found(69);
    trio.world.advance(Duration::from_secs(2));
    trio.world.add_host("listener", |host| async move {
        let mut stream = connect(&host, 0).await;
        let mut heard = ask(&mut *stream, "SUBSCRIBE news").await;
        while heard.matches("word").count() < 9 {
            heard.push_str(&ask(&mut *stream, "PING").await);
        }
        host.log(&format!("heard {}", heard.lines().filter_map(|line| line.strip_prefix("word")).collect::<String>()));
    });
    trio.world.advance(Duration::from_millis(20));
    for node in 0..3 {
        let script = "EVAL \"return redis.call('publish','news','word2')\" 1 k";
        trio.ask(node, &format!("MULTI\nPUBLISH news word1\n{script}\nPUBLISH news word3\nEXEC"));
    }
    trio.world.advance_until(Duration::from_secs(2), |events| events.count("listener", "heard 123123123") == 1);
}

#[test]
fn failed_transaction_has_no_side_effects() {
    let mut trio = Trio::found(78);
    trio.world.advance(Duration::from_secs(2));
    trio.inject(Fault::Die(2, CrashKind::Kill));
    trio.world.advance(Duration::from_secs(1));
    for node in [0, 1] {
        let lines =
            "CONSISTENCY WRITE ALL\nMULTI\nPUBLISH news done\nINCR n\nCLIENT SETNAME mine\nEXEC\nCLIENT GETNAME";
        let answer = trio.ask(node, lines);
        assert!(answer.matches("-UNAVAILABLE").count() == 3 && answer.ends_with("$-1\r\n"), "{node}: {answer}");
    }
}

#[test]
fn levels_set_before_multi_apply_to_exec() {
    let mut trio = Trio::found(73);
    trio.expect_ok(0, "SET k v");
    trio.inject(Fault::Die(2, CrashKind::Kill));
    trio.world.advance(Duration::from_secs(1));
    let transaction =
        |level: &str| format!("CONSISTENCY NEXT WRITE {level}\nMULTI\nSET a 1\nSET b 2\nINCR n\nEXEC\nSET c 3");
    let answer = trio.ask(0, &transaction("ALL"));
    assert_eq!(answer.matches("UNAVAILABLE write needs 3 of 3 replicas").count(), 3, "{answer}");
    assert!(answer.ends_with("\r\n+OK\r\n"), "what follows is written at the usual level: {answer}");
    for node in [0, 1] {
        let answer = trio.ask(node, "CONSISTENCY WRITE ALL\nMULTI\nSET {t}a 1\nINCR {t}n\nEXEC");
        assert_eq!(answer.matches("UNAVAILABLE write needs 3 of 3 replicas").count(), 2, "of one slot: {answer}");
    }
    trio.inject(Fault::Die(1, CrashKind::Kill));
    trio.world.advance(Duration::from_secs(1));
    let answer = trio.ask(0, "CONSISTENCY NEXT WRITE ONE\nMULTI\nSET a 1\nSET b 2\nEXEC\nSET c 3");
    assert_eq!(answer.matches("-UNAVAILABLE").count(), 3, "a transaction needs a majority at any level: {answer}");
    for line in ["RENAME k a", "MSETNX a 1 b 2", "COPY k {k}2"] {
        assert!(trio.ask_at(0, "ONE", line).starts_with("-UNAVAILABLE"), "{line}");
    }
    assert_eq!(trio.ask_at(0, "ONE", "EXISTS a b {k}2"), ":0\r\n");
    // Only a majority knows whether a watched key has changed. Without one, EXEC fails instead of retrying forever.
    let answer = trio.ask(0, "CONSISTENCY READ ONE WRITE ONE\nWATCH k\nMULTI\nSET k w\nEXEC\nGET k");
    assert!(answer.contains("*1\r\n-UNAVAILABLE") && answer.ends_with("$1\r\nv\r\n"), "{answer}");
    let answer = trio.ask(0, "CONSISTENCY READ ONE WRITE ONE\nWATCH k\nMULTI\nPING\nEXEC\nGET k");
    let refused = "-EXECABORT Transaction discarded because of: UNAVAILABLE read needs 2 of 3 replicas";
    assert!(answer.contains(refused) && answer.ends_with("$1\r\nv\r\n"), "{answer}");
}

/// A blocked client, like many applications, repeats a command whose error says that it was not executed.
#[test]
fn commit_that_misses_its_level_is_reported_as_committed() {
    let mut reported = 0;
    for silent in 0..3 {
        let mut trio = Trio::found(91);
        trio.world.advance(Duration::from_secs(3));
        let node = (silent + 1) % 3;
        assert_eq!(trio.ask(node, "RPUSH jobs a b c\nLMOVE jobs running LEFT RIGHT"), ":3\r\n$1\r\na\r\n");
        trio.inject(Fault::Pause(silent, PauseKind::Process));
        trio.world.advance(Duration::from_millis(300));
        let reply = trio.ask_at(node, "ALL", "LMOVE jobs running LEFT RIGHT");
        let is_committed = reply.starts_with("-TIMEOUT the transaction is committed");
        assert!(reply.starts_with('-') && !(is_committed && reply.contains("not executed")), "{reply}");
        assert_eq!(trio.ask(node, "LLEN running"), if is_committed { ":2\r\n" } else { ":1\r\n" }, "{reply}");
        reported += usize::from(is_committed);
    }
    assert!(reported > 0);
}

/// A replica that refused such a change would keep its lock forever.
#[test]
fn replicas_apply_a_change_beyond_their_limit_for_one_command_or_it_is_refused() {
    let mut trio = Trio::found(92);
    trio.world.advance(Duration::from_secs(3));
    let repeat = |count: usize, call: &str| {
        let script = format!("local job = string.rep('x',500000) for i=1,{count} do redis.call({call}) end");
        format!("EVAL \"{script} return redis.call('incr',KEYS[2])\" 2 list n")
    };
    let (push, pop) = (|count| repeat(count, "'rpush','list',job"), |count| repeat(count, "'lpop','list'"));
    for (number, count) in (1..).zip([10, 70, 70, 60]) {
        assert_eq!(trio.ask(0, &push(count)), format!(":{number}\r\n"));
    }
    let large = trio.send(0, &pop(210));
    // These share its batch, but not its error.
    let small = [(); 4].map(|()| trio.send(0, &repeat(1, "'lset','list',-1,'y'")));
    let refused = trio.await_reply(&large).unwrap();
    assert!(refused.starts_with("-ERR the transaction reads and writes more data than fits"), "{refused}");
    assert!(small.iter().all(|reply| trio.await_reply(reply).unwrap().starts_with(':')));
    assert_eq!(trio.ask(1, "LLEN list"), ":210\r\n");
    assert_eq!(trio.ask(0, &pop(140)), ":9\r\n");
    assert_eq!(trio.ask(2, "LLEN list\nINCR n"), ":70\r\n:10\r\n");
}
