//! Tests that coalesced pipelined operations on one collection give the same replies as sequential ones, and write
//! less.

use rustix::process::Signal;

use crate::server::{Connection, Server};

fn pipeline(client: &mut Connection, lines: &[String]) -> Vec<String> {
    client.send_bytes((lines.join("\r\n") + "\r\n").as_bytes());
    lines.iter().map(|_| String::from_utf8_lossy(&client.reply()).into_owned()).collect()
}

/// Returns `count` copies of `line`, each with a different number in place of `#`.
fn lines(line: &str, count: usize) -> Vec<String> {
    (0..count).map(|number| line.replace('#', &(number * 7 % 61).to_string())).collect()
}

fn logged(client: &mut Connection) -> u64 {
    let info = client.line("INFO everything");
    info.lines().find_map(|line| line.split_once("log_bytes:")?.1.parse().ok()).expect("INFO tells it")
}

#[test]
fn coalesced_pipeline_matches_sequential_execution() {
    ["64", "4096"].into_iter().for_each(compare);
}

fn compare(inline_bytes: &str) {
    let mut server = Server::with(&["--collection-inline-max", inline_bytes, "--durability", "none"]);
    let (mut together, mut separate) = (server.connect(), server.connect());
    separate.line("SELECT 1");
    let long = format!("RPUSH l #{}", "x".repeat(5000));
    let looks = ["LRANGE l 0 -1", "SORT s ALPHA", "ZRANGE z 0 -1 WITHSCORES", "HLEN h", "HGET h f7", "EXPIRETIME z"];
    let steps = [
        "RPUSH l a# b#",
        "LPUSH l c#",
        "LSET l # d#",
        "LPOP l 0",
        "RPOP l",
        "LPOP l 3",
        &long,
        "LPOP l",
        "RPUSH l e#",
        "SADD s m# n#",
        "SREM s m#",
        "SADD s# other",
        "SISMEMBER s n#",
        "SREM s n#",
        "SADD s o#",
        "HSET h f# #",
        "HSET h f14 text",
        "HINCRBY h f# 2",
        "HDEL h f1#",
        "HEXPIREAT h 4102444800 FIELDS 1 f2#",
        "HEXPIREAT h 1 FIELDS 1 f#",
        "SADD h m#",
        "ZADD z # m#",
        "ZPOPMIN z",
        "ZADD z # m# 1# n#",
        "EXPIREAT z 4102444800",
        "ZINCRBY z -#.5 m#",
        "ZRANK z m#",
        "ZREVRANGE z # 70",
        "ZREMRANGEBYSCORE z # #",
        "ZREM z m1#",
    ];
    for step in steps {
        // Another key in the middle ends the coalescing.
        let other = step.replacen(' ', " other-", 1);
        let lines = [lines(step, 70), lines(&other, 2), lines(step, 30), looks.map(String::from).to_vec()].concat();
        for (line, reply) in lines.iter().zip(pipeline(&mut together, &lines)) {
            assert_eq!(reply, separate.line(line), "{line} in {step}");
        }
    }
    let left = looks.map(|line| separate.line(line));
    server.signal(Signal::KILL);
    server.wait_until_it_ends();
    server.start_again(&[]);
    assert_eq!(looks.map(|line| server.connect().line(line)), left);
}

/// Sends each step as a pipeline in database 0 and command by command in database 1. `looks` follow each step.
fn assert_same_replies(server: &Server, steps: &[Vec<String>], looks: &[&str]) {
    let (mut together, mut separate) = (server.connect(), server.connect());
    separate.line("SELECT 1");
    for step in steps {
        let lines: Vec<String> = step.iter().cloned().chain(looks.iter().map(|&look| look.to_owned())).collect();
        for (line, reply) in lines.iter().zip(pipeline(&mut together, &lines)) {
            assert_eq!(reply, separate.line(line), "{line} after {}", step[0]);
        }
    }
}

#[test]
fn coalesced_stream_commands_match_sequential_execution() {
    let server = Server::with(&["--durability", "none"]);
    let value = "x".repeat(400);
    let steps = [
        vec!["XGROUP CREATE x g 0 MKSTREAM".to_owned()],
        lines(&format!("XADD x 1-* f# {value}"), 200),
        lines("XADD x 2-# f refused-unless-greater", 40),
        lines("XDEL x 1-# 1-1#", 30),
        lines(&format!("XADD x MAXLEN 15# 3-* f# {value}"), 70),
        lines("XACK x g 1-1#", 5),
        lines("XADD x MINID 3-# 4-* f v", 70),
        lines("XADD x MAXLEN # 5-* f v", 70),
    ];
    let looks = [
        "XLEN x",
        "XRANGE x - +",
        "XREVRANGE x 3-40 - COUNT 7",
        "XREADGROUP GROUP g c COUNT 9 STREAMS x >",
        "XPENDING x g",
    ];
    assert_same_replies(&server, &steps, &looks);
}

#[test]
fn coalesced_multi_key_writes_match_sequential_execution() {
    let mut server = Server::with(&["--max-pair-bytes", "4096", "--durability", "none"]);
    let refused = ["MSET k1 a k2 b", &format!("MSET k3 c k4 {}", "x".repeat(4095)), "MSET k1 d k5", "MSET k2 e k6 f"];
    let steps = [
        lines("MSET k# a# k1# b k# c#", 70),
        lines("DEL k1# k2# k1#", 70),
        refused.map(String::from).to_vec(),
        ["RPUSH k7 a", "DEL k7 k8", "DEL k7", "DEL k9 k10 k9", "MSET k7 x k8 y", "UNLINK k7 k0"]
            .map(String::from)
            .to_vec(),
    ];
    let all = format!("MGET {}", lines("k#", 61).join(" "));
    assert_same_replies(&server, &steps, &[&all, "DBSIZE"]);
    let left = [&all, "DBSIZE"].map(|line| server.connect().line(line));
    server.signal(Signal::KILL);
    server.wait_until_it_ends();
    server.start_again(&[]);
    assert_eq!([&all, "DBSIZE"].map(|line| server.connect().line(line)), left);
}

#[test]
fn pipelined_msets_of_the_same_keys_are_logged_together() {
    let server = Server::start();
    let mut client = server.connect();
    let before = logged(&mut client);
    client.line("MSET a 10 b 10");
    let after_one = logged(&mut client);
    pipeline(&mut client, &lines("MSET a # b #", 64));
    let (one, all) = (after_one - before, logged(&mut client) - after_one);
    assert!(all < 16 * one, "{all} bytes, {one} for one");
}

#[test]
fn pipelined_stream_entries_are_logged_once() {
    let server = Server::start();
    let mut client = server.connect();
    let sixteen = lines(&format!("XADD x * f {}", "x".repeat(400)), 16);
    (0..100).for_each(|_| drop(pipeline(&mut client, &sixteen)));
    let before = logged(&mut client);
    (0..100).for_each(|_| drop(pipeline(&mut client, &sixteen)));
    let each = (logged(&mut client) - before) / 1600;
    assert!(each < 500, "{each} bytes for an entry");
}

#[test]
fn a_pipeline_writes_the_cell_of_the_key_once() {
    let server = Server::start();
    let mut client = server.connect();
    pipeline(&mut client, &lines("RPUSH l #", 1000));
    let before = logged(&mut client);
    pipeline(&mut client, &lines("RPUSH l #", 64));
    let bytes = logged(&mut client) - before;
    assert!(bytes < 2000, "{bytes}");
}

#[test]
fn rejected_element_does_not_fail_its_neighbours() {
    let server = Server::with(&["--collection-inline-max", "64", "--max-pair-bytes", "4096"]);
    let mut client = server.connect();
    pipeline(&mut client, &lines("SADD s m#", 61));
    let replies = pipeline(&mut client, &["a", &"x".repeat(5000), "b"].map(|member| format!("SADD s {member}")));
    assert_eq!([&replies[0], &replies[1][..1], &replies[2]], [":1\r\n", "-", ":1\r\n"]);
    assert_eq!(client.number("SCARD s"), 63);
}
