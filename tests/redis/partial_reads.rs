//! Tests of intersections, differences and geo searches on large collections, of which they read only a part.

use std::collections::BTreeSet;

use rustix::process::Signal;

use crate::bootstrap::wait_until;
use crate::everywhere::connected_cluster;
use crate::server::{Connection, Server, bulks};

const WRONG_TYPE: &str = "-WRONGTYPE Operation against a key holding the wrong kind of value\r\n";

fn run_cases(nodes: &[Server]) {
    let mut client = nodes[0].connect();
    let sets = fill_multiples(&mut client);
    fill_beyond_the_read_limit(&mut client);
    fill_grid(&mut client, 10);
    results_match_a_model(&mut nodes[nodes.len() - 1].connect(), &sets);
    for node in nodes {
        let mut client = node.connect();
        scores_and_errors_match_redis(&mut client);
        searches_find_the_neighbours(&mut client);
        inputs_may_exceed_the_read_limit(&mut client);
    }
}

#[test]
fn on_one_node() {
    let server = Server::start();
    run_cases(std::slice::from_ref(&server));
    let mut client = server.connect();
    client.check(&[("CONFIG RESETSTAT", "+OK\r\n"), ("SINTERCARD 2 {s}1 s300", ":10\r\n")]);
    assert!(client.line("INFO stats").contains("keyspace_hits:2\r\n"));
}

#[test]
fn through_any_node_of_three() {
    let nodes = connected_cluster(&["--request-timeout", "30s"]);
    run_cases(&nodes);
    // At this level the commands take no locks.
    let mut client = nodes[1].connect();
    client.check(&[("CONSISTENCY READ ONE", "+OK\r\n")]);
    client.until("SINTERCARD 3 {s}1 {s}7 s300", 2);
}

#[test]
fn few_blocks_are_read_from_disk() {
    let flags = ["--memtable-bytes", "4MB"];
    let mut server = Server::with(&flags);
    let mut client = server.connect();
    fill_grid(&mut client, 300);
    client.check(&[("SADD few 3:3 7:7 none", ":3\r\n")]);
    wait_until("a flush", || {
        let mut client = server.connect();
        (0..9).for_each(|key| drop(client.call(&[b"SET", &[key], &[b'x'; 500_000]])));
        !client.line("INFO persistence").contains("\ntables:0\r")
    });
    server.signal(Signal::TERM);
    server.wait_until_it_ends();
    server.start_again(&flags);
    let blocks_read = || {
        let metrics = server.http("/metrics");
        metrics.lines().find_map(|line| line.strip_prefix("annulus_cache_misses_total ")?.parse::<u64>().ok()).unwrap()
    };
    let (mut client, before) = (server.connect(), blocks_read());
    client.check(&[("ZINTERCARD 2 grid few", ":2\r\n"), ("ZDIFF 2 few grid", "*1\r\n$4\r\nnone\r\n")]);
    client.check(&[("ZINTERCARD 2 grid grid LIMIT 2", ":2\r\n")]);
    searches_find_the_neighbours(&mut client);
    let few = blocks_read() - before;
    assert_eq!(client.number("ZINTERCARD 2 grid grid"), 30_000);
    let all = blocks_read() - before;
    assert!(few > 0 && 3 * few < all, "{few} of {all} blocks");
}

/// Stores rows of a hundred points, 1.1 km apart.
fn fill_grid(client: &mut Connection, rows: u32) {
    for y in 0..rows {
        let point = |x| format!(" {} {} {x}:{y}", f64::from(x) / 100.0, f64::from(y) / 100.0);
        assert_eq!(client.number(&format!("GEOADD grid{}", (0..100_u32).map(point).collect::<String>())), 100);
    }
}

fn searches_find_the_neighbours(client: &mut Connection) {
    for line in ["GEOSEARCH grid FROMLONLAT 0.05 0.05 BYRADIUS 1.2 km", "GEORADIUSBYMEMBER grid 5:5 1200 m"] {
        let found = BTreeSet::from_iter(bulks(&client.line(line)));
        assert_eq!(Vec::from_iter(found), ["4:5", "5:4", "5:5", "5:6", "6:5"], "{line}");
    }
    client.check(&[
        ("GEOSEARCH grid FROMLONLAT 0.051 0.05 BYRADIUS 3 km COUNT 2", "*2\r\n$3\r\n5:5\r\n$3\r\n6:5\r\n"),
        ("GEOSEARCHSTORE result grid FROMMEMBER 5:5 BYBOX 3 5 km", ":15\r\n"),
        ("GEOSEARCHSTORE result grid FROMMEMBER 5:5 BYBOX 3 5 km COUNT 14 ANY", ":14\r\n"),
        ("GEOSEARCHSTORE result grid FROMMEMBER 5:5 BYRADIUS 900 km COUNT 3 ANY", ":3\r\n"),
        ("GEOSEARCH grid FROMMEMBER none BYRADIUS 1 km", "-ERR could not decode requested zset member\r\n"),
    ]);
}

/// Stores the multiples of a few numbers below 3,000 as sets and, with a `z` before the key, as sorted sets. The first
/// three are large, and share a slot with the fourth.
fn fill_multiples(client: &mut Connection) -> Vec<(&'static str, BTreeSet<String>)> {
    let keys = [("{s}1", 1), ("{s}2", 2), ("{s}7", 7), ("{s}250", 250), ("s300", 300)];
    let fill = |(key, step): (&'static str, usize)| {
        let numbers = || (0..3000).step_by(step);
        let members: BTreeSet<String> = numbers().map(|number| format!("member-{number:04}")).collect();
        let scored: String = numbers().map(|number| format!(" {number} member-{number:04}")).collect();
        client.line(&format!("SADD {key} {}", Vec::from_iter(members.clone()).join(" ")));
        client.line(&format!("ZADD z{key}{scored}"));
        (key, members)
    };
    keys.into_iter().map(fill).collect()
}

fn results_match_a_model(client: &mut Connection, sets: &[(&str, BTreeSet<String>)]) {
    for chosen in [&[0, 3][..], &[4, 0], &[2, 0], &[2, 1, 4], &[1, 2], &[2, 2], &[2]] {
        let (first, others) = (&sets[chosen[0]].1, || chosen[1..].iter().map(|index| &sets[*index].1));
        let common = others().fold(first.clone(), |result, set| &result & set);
        let only_first = others().fold(first.clone(), |result, set| &result - set);
        let keys = |prefix: &str| chosen.iter().map(|index| format!(" {prefix}{}", sets[*index].0)).collect::<String>();
        let (plain, sorted) = (keys(""), format!(" {}{}", chosen.len(), keys("z")));
        for (name, expected) in [("INTER", &common), ("DIFF", &only_first)] {
            for (line, store, read) in [
                (format!("S{name}{plain}"), format!("S{name}STORE result{plain}"), "SMEMBERS result"),
                (format!("Z{name}{sorted}"), format!("Z{name}STORE result{sorted}"), "ZRANGE result 0 -1"),
            ] {
                assert_eq!(&BTreeSet::from_iter(bulks(&client.line(&line))), expected, "{line}");
                assert_eq!(client.number(&store), expected.len() as i64, "{store}");
                assert_eq!(&BTreeSet::from_iter(bulks(&client.line(read))), expected, "{store}");
            }
        }
        for limit in [1, 6, 5000] {
            for line in [format!("SINTERCARD {}{plain}", chosen.len()), format!("ZINTERCARD{sorted}")] {
                assert_eq!(client.number(&format!("{line} LIMIT {limit}")), common.len().min(limit) as i64, "{line}");
            }
        }
    }
}

fn scores_and_errors_match_redis(client: &mut Connection) {
    let scored = |score: &str| format!("*2\r\n$11\r\nmember-0300\r\n${}\r\n{score}\r\n", score.len());
    client.line("ZADD one 1 member-0300 5 other");
    client.line("SET text x");
    client.check(&[
        ("ZINTER 3 z{s}1 one {s}2 WEIGHTS 2 10 7 WITHSCORES", &scored("617")),
        ("ZINTER 2 z{s}1 one AGGREGATE MAX WITHSCORES", &scored("300")),
        // The sum starts with the smallest key: (1 + 1e16) - 1e16.
        ("ZINTER 3 {s}1 {s}2 one WEIGHTS -1e16 1e16 1 WITHSCORES", &scored("0")),
        ("ZDIFF 2 one z{s}1 WITHSCORES", "*2\r\n$5\r\nother\r\n$1\r\n5\r\n"),
        ("SINTER {s}1 none", "*0\r\n"),
        ("SDIFF none {s}1", "*0\r\n"),
        ("SINTER {s}1 none text", WRONG_TYPE),
        ("SINTER s300 z{s}1", WRONG_TYPE),
        ("ZINTER 2 z{s}1 text WRONG", WRONG_TYPE),
        ("ZINTER 2 z{s}1 one WRONG", "-ERR syntax error\r\n"),
        ("EVAL return(#redis.call('SINTER','{s}1','s300')) 0", ":10\r\n"),
    ]);
}

/// Stores a set of 66 MB, and 400 names of which every tenth is in it.
fn fill_beyond_the_read_limit(client: &mut Connection) {
    for byte in 0..132 {
        assert_eq!(client.call(&[b"SADD", b"{h}set", &vec![byte; 512 << 10]]), b":1\r\n");
    }
    let names = |step| (0..400).step_by(step).map(|number| format!(" name-{number}")).collect::<String>();
    client.check(&[
        (&format!("SADD {{h}}set{}", names(10)), ":40\r\n"),
        (&format!("SADD names{}", names(1)), ":400\r\n"),
        ("SADD {h}few name-10 name-11", ":2\r\n"),
    ]);
}

fn inputs_may_exceed_the_read_limit(client: &mut Connection) {
    let (common, other) = ("*1\r\n$7\r\nname-10\r\n", "*1\r\n$7\r\nname-11\r\n");
    client.check(&[
        ("SINTER {h}set {h}few", common),
        ("SDIFF {h}few {h}set", other),
        ("ZINTER 2 {h}set {h}few", common),
        ("ZDIFF 2 {h}few {h}set", other),
        ("SINTERSTORE result {h}set {h}few", ":1\r\n"),
        // This takes several reads of the large key.
        ("SDIFFSTORE result names {h}set", ":360\r\n"),
    ]);
}
