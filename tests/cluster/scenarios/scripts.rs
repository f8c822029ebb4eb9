//! Tests of Lua scripts in a cluster, and of the atomicity of scripts and large-collection updates across crashes.

use std::net::SocketAddr;
use std::time::Duration;

use crate::sim::faults::Rng;
use crate::sim::machine::CrashKind;
use crate::sim::net::ip;
use crate::sim::raw_replies::ask;
use crate::sim::trio::{PORT, Trio, serve_standalone};
use crate::sim::world::{Host, World};

/// Decrements the first key and increments the others, which it does not declare.
const MOVE: &str = "EVAL \"redis.call('decr',KEYS[1]) for i=1,ARGV[1] do redis.call('incr','to:'..i) end return 'moved'\" 1 from 3\r\n";
const RETURN_KEY_SHA: &str = "4a2267357833227dd98abdedb8cf24b15a986445";
const SHOW: &str = "MGET from to:1 to:2 to:3\r\n";

/// Repeatedly runs the script on the standalone node. On each new connection it first logs whether the keys are
/// consistent.
async fn move_client(host: Host) {
    let address = SocketAddr::new(ip("alone"), PORT);
    loop {
        tokio::time::sleep(Duration::from_millis(1)).await;
        let Ok(mut stream) = host.boot.env.net.connect(address).await else { continue };
        if let Some(shown) = ask(&mut *stream, SHOW, 1).await.filter(|shown| shown.starts_with('*')) {
            let numbers: Vec<i64> = shown.split("\r\n").filter_map(|word| word.parse().ok()).collect();
            let are_even = numbers.iter().skip(1).all(|number| *number == -numbers[0]);
            host.log(if are_even { "all or nothing" } else { "a part" });
        }
        while ask(&mut *stream, MOVE, 1).await.is_some_and(|reply| reply == "$5\r\nmoved\r\n") {
            host.log("moved");
        }
    }
}

#[test]
fn script_is_atomic_across_crashes() {
    let (mut world, mut rng) = (World::new(80), Rng(80));
    world.add_host("alone", serve_standalone);
    world.add_host("client", move_client);
    for round in 0..12 {
        let before = world.events.count("client", "all or nothing");
        world.advance_until(Duration::from_secs(30), |events| {
            events.count("client", "all or nothing") > before.min(round)
        });
        world.advance(Duration::from_micros(20_000 + rng.below(20_000)));
        world.crash("alone", if round % 2 == 0 { CrashKind::Kill } else { CrashKind::Power });
        world.advance(Duration::from_millis(5));
        world.restart("alone");
    }
    world.advance_until(Duration::from_secs(30), |events| events.count("client", "all or nothing") > 10);
    assert_eq!(world.events.count("client", "a part"), 0, "{}", world.events.text());
    assert!(world.events.count("client", "moved") > 20, "{}", world.events.text());
}

/// Adds numbers to large collections, ten at a time. On each new connection it first logs whether each collection is
/// complete.
async fn add_client(host: Host) {
    const CHECK: &str = "EVAL \"local c, whole = redis.call, true \
        for _, of in ipairs{{c('llen','l'), c('lrange','l',0,-1)}, {c('scard','s'), c('sort','s')}, {c('zcard','z'), c('zrange','z',0,-1)}} do \
        whole = whole and of[1] == #of[2] and of[1] % 10 == 0 \
        for i, v in ipairs(of[2]) do whole = whole and tonumber(v) == i end end \
        return whole and c('llen','l')..' '..c('scard','s')..' '..c('zcard','z') or 'torn'\" 0\r\n";
    let address = SocketAddr::new(ip("alone"), PORT);
    loop {
        tokio::time::sleep(Duration::from_millis(1)).await;
        let Ok(mut stream) = host.boot.env.net.connect(address).await else { continue };
        let Some(reported) = ask(&mut *stream, CHECK, 1).await.filter(|reported| reported.starts_with('$')) else {
            continue;
        };
        let mut counts: Vec<usize> = reported.split_whitespace().filter_map(|word| word.parse().ok()).collect();
        host.log(if counts.len() == 3 { "whole" } else { "torn" });
        for turn in (0..counts.len()).cycle() {
            let element = |number| if turn == 2 { format!(" {number} {number:060}") } else { format!(" {number:060}") };
            let elements: String = (counts[turn] + 1..=counts[turn] + 10).map(element).collect();
            let command = format!("{}{elements}\r\n", ["RPUSH l", "SADD s", "ZADD z"][turn]);
            if ask(&mut *stream, &command, 1).await.is_none_or(|reply| !reply.starts_with(':')) {
                break;
            }
            counts[turn] += 10;
            host.log("added");
        }
    }
}

#[test]
fn large_collection_update_is_atomic_across_crashes() {
    let (mut world, mut rng) = (World::new(82), Rng(82));
    world.add_host("alone", serve_standalone);
    world.add_host("client", add_client);
    let checks =
        |events: &crate::sim::world::EventLog| events.count("client", "whole") + events.count("client", "torn");
    for round in 0..16 {
        world.advance_until(Duration::from_secs(30), |events| checks(events) > round);
        world.advance(Duration::from_micros(10_000 + rng.below(20_000)));
        world.crash("alone", if round % 4 == 0 { CrashKind::Kill } else { CrashKind::Power });
        world.advance(Duration::from_millis(5));
        world.restart("alone");
    }
    world.advance_until(Duration::from_secs(30), |events| checks(events) > 16);
    assert_eq!(world.events.count("client", "torn"), 0, "{}", world.events.text());
    assert!(world.events.count("client", "added") > 45, "they outgrow one cell:\n{}", world.events.text());
}

#[test]
fn scripts_through_any_node_lose_nothing() {
    let mut trio = Trio::found(81);
    let script = "EVAL \"local n = redis.call('get',KEYS[1]) or 0 redis.call('set',KEYS[1],n+1) return redis.call('incr','{k}other')\" 1 {k}\r\n";
    for count in 1..10 {
        let reply = trio.ask(count % 3, script.trim_end());
        assert_eq!(reply, format!(":{count}\r\n"));
    }
    assert_eq!(trio.get(1, "{k}").as_deref(), Some("9"));
    let nameless = "EVAL \"return redis.call('incr','{k}other')\" 0";
    (0..3).for_each(|node| assert_eq!(trio.ask(node, nameless), format!(":{}\r\n", 10 + node)));
    // The digest is the SHA-1 of "return KEYS[1]". A client that has sent a script once uses its digest from then on.
    for node in 0..3 {
        assert_eq!(trio.ask(node, "EVAL \"return KEYS[1]\" 1 {k}"), "$3\r\n{k}\r\n");
        assert_eq!(trio.ask(node, &format!("EVALSHA {RETURN_KEY_SHA} 1 {{k}}")), "$3\r\n{k}\r\n", "node {node}");
    }
    // Every node reports the compile error, and none caches the script.
    for node in 0..3 {
        let reply = trio.ask(node, "EVAL \"return +\" 1 {k}");
        assert!(reply.starts_with("-ERR Error compiling script"), "{reply}");
        assert_eq!(
            trio.ask(node, "SCRIPT EXISTS 1fd5091818ea327c4e55ed84125fdc6179ae44cf"),
            "*1\r\n:0\r\n",
            "node {node}"
        );
    }
    let across = trio.ask(0, "EVAL \"redis.call('set','a',1) redis.call('set','b',1)\" 0");
    assert_eq!((&*across, &*trio.ask(1, "EXISTS a b")), ("$-1\r\n", ":2\r\n"));
}

#[test]
fn script_stores_large_collection_at_undeclared_key() {
    let mut trio = Trio::found_with(83, &[("collection-inline-max", "64")]);
    trio.world.advance(Duration::from_secs(10));
    let members: Vec<String> = (0..100).map(|number| number.to_string()).collect();
    assert_eq!(trio.ask(0, &format!("SADD {{k}}from {}", members.join(" "))), ":100\r\n");
    let stores = [
        ("SUNIONSTORE {k}set {k}from", "SCARD {k}set"),
        ("ZUNIONSTORE {k}sorted 1 {k}from", "ZCARD {k}sorted"),
        ("SORT {k}from STORE {k}list", "LLEN {k}list"),
    ];
    for (node, (store, count)) in stores.into_iter().enumerate() {
        assert_eq!(trio.ask(node, &format!("EVAL return(redis.call(unpack(ARGV))) 0 {store}")), ":100\r\n", "{store}");
        assert_eq!(trio.ask((node + 1) % 3, count), ":100\r\n");
    }
}

/// Job queues clean up like this. A chain, in which each value names the next key, cannot be predicted.
#[test]
fn script_walks_a_thousand_undeclared_keys() {
    let mut trio = Trio::found(81);
    trio.world.advance(Duration::from_secs(2));
    let run = |trio: &mut Trio, node: usize, script: &str| {
        trio.ask(node, &format!("EVAL \"local n=0 {script} return n\" 1 {{q}}"))
    };
    let fill = "for i=1,500 do redis.call('sadd','{q}job'..i,'a','b') redis.call('set','{q}next'..i,i+1) end";
    assert_eq!(run(&mut trio, 0, fill), ":0\r\n");
    let chain = "local i=1 while i do redis.call('incr',KEYS[1]) i=redis.call('get','{q}next'..i) end";
    assert_eq!(run(&mut trio, 1, chain), ":0\r\n");
    assert_eq!(trio.ask(1, "GETDEL {q}"), "$3\r\n501\r\n");
    // The speculative run reaches a key in another slot.
    let clean = "for i=1,500 do local all=redis.call('smembers','{q}job'..i) if #all==0 then redis.call('del','far') end \
                 n=n+#all+redis.call('del','{q}job'..i,'{q}next'..i) end";
    assert_eq!(run(&mut trio, 2, clean), ":2000\r\n");
    assert_eq!(trio.ask(0, "DBSIZE"), ":0\r\n");
}

#[test]
fn script_on_a_whole_database_sees_the_earlier_commands_of_its_exec() {
    let mut trio = Trio::found(84);
    trio.world.advance(Duration::from_secs(2));
    let script = "EVAL \"redis.call('set',KEYS[1],1) return redis.call('dbsize')\" 1 {k}";
    for node in 0..3 {
        let replies = trio.ask(node, &format!("MULTI\nINCR a\n{script}\nINCR b\nEXEC\nDEL a b {{k}}"));
        assert!(replies.ends_with("*3\r\n:1\r\n:2\r\n:1\r\n:3\r\n"), "{replies}");
    }
}
