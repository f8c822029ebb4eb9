//! Tests of a three-node cluster: any node serves every key, and any one node may fail.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

use rustix::process::Signal;

use crate::bootstrap::{all_are_connected, start_cluster, wait_until};
use crate::server::{Connection, Server, bulks};

fn cluster(flags: &[&str]) -> Vec<Server> {
    let nodes = start_cluster(flags);
    wait_until("that all are connected", || all_are_connected(&nodes));
    nodes
}

#[test]
fn every_node_serves_every_key() {
    serve_every_key(&cluster(&[]), 3);
}

#[test]
fn node_forwards_keys_that_it_does_not_store() {
    serve_every_key(&cluster(&["--replicas", "1"]), 1);
}

/// A replica that is asked for its full record of a large collection sends all elements, which reads must avoid.
#[test]
fn reads_of_a_busy_large_list_transfer_no_elements() {
    const BYTES: usize = 2 << 20;
    let nodes = cluster(&["--reactors", "2"]);
    let mut client = nodes[0].connect();
    let long = [&b"RPUSH"[..], b"list"].into_iter().chain([&[b'x'; 1 << 10][..]; BYTES >> 10]).collect::<Vec<_>>();
    // Retry until every node knows that its peers support large collections.
    wait_until("that it is taken", || nodes[0].connect().call(&long).starts_with(b":"));
    let sent = || -> usize {
        let pages: String = nodes.iter().map(|node| node.http("/metrics")).collect();
        let lines = pages.lines().filter(|line| line.starts_with("annulus_peer_received_bytes_total"));
        lines.map(|line| line.rsplit(' ').next().unwrap().parse::<f64>().unwrap() as usize).sum()
    };
    client.check(&[("CONSISTENCY WRITE ALL", "+OK\r\n"), ("RPUSH list x", ":2049\r\n")]);
    let (before, is_over) = (sent(), AtomicBool::new(false));
    thread::scope(|scope| {
        for mut writer in nodes.iter().cycle().take(6).map(Server::connect) {
            let is_over = &is_over;
            scope.spawn(move || while !is_over.load(Ordering::Relaxed) && writer.number("RPUSH list x") > 0 {});
        }
        let mut readers: Vec<Connection> = nodes.iter().map(Server::connect).collect();
        let replies: Vec<String> = (0..150).map(|read| readers[read % 3].line("LINDEX list 2048")).collect();
        // A long read, which delays the writers.
        let whole = readers[1].line("LRANGE list 0 -1");
        is_over.store(true, Ordering::Relaxed);
        assert!(replies.iter().all(|reply| reply == "$1\r\nx\r\n"), "{replies:?}");
        assert!(whole.len() > BYTES, "{whole}");
    });
    // A node that pauses briefly may still be sent all elements.
    assert!(sent() - before < 8 * BYTES, "{} MB", (sent() - before) >> 20);
}

/// Returns the number of keys that a node stores locally.
fn held_by(node: &Server) -> usize {
    let info = node.connect().line("INFO keyspace");
    let line = info.lines().find_map(|line| line.strip_prefix("db0:keys="));
    line.and_then(|line| line.split(',').next()?.parse().ok()).unwrap_or(0)
}

fn serve_every_key(nodes: &[Server], copies: usize) {
    let mut clients: Vec<_> = nodes.iter().map(Server::connect).collect();
    assert_eq!(clients[0].line("SET k one EX 1000"), "+OK\r\n");
    assert_eq!(clients[1].line("GET k"), "$3\r\none\r\n");
    assert_eq!(clients[2].line("TTL k"), ":1000\r\n");
    for (index, reply) in (1..=9).zip([0, 1, 2].into_iter().cycle()) {
        assert_eq!(clients[reply].line("INCR n"), format!(":{index}\r\n"), "whoever is asked, one counts");
    }
    assert_eq!(clients[2].line("MSET a 1 b 2 c 3"), "+OK\r\n");
    assert_eq!(clients[0].line("MGET a b none c"), "*4\r\n$1\r\n1\r\n$1\r\n2\r\n$-1\r\n$1\r\n3\r\n");
    let held = || nodes.iter().map(held_by).sum::<usize>();
    wait_until("that each of five keys has its copies and no more", || held() == 5 * copies);
    assert_eq!(clients[1].line("DEL a b none"), ":2\r\n");
    assert_eq!(clients[2].line("EXISTS a b c k"), ":2\r\n");
    assert_eq!(clients[0].line("APPEND c 4"), ":2\r\n");
    assert_eq!(clients[1].line("RENAME c d"), "+OK\r\n");
    assert_eq!(clients[2].line("GET d"), "$2\r\n34\r\n");
    (0..12).for_each(|round| take_steps(&mut clients, round));
    assert_eq!(clients[1].line("FLUSHALL"), "+OK\r\n");
    for client in &mut clients {
        assert_eq!(client.line("GET k"), "$-1\r\n");
    }
    assert!(nodes.iter().all(|node| node.connect().line("DBSIZE") == ":0\r\n"));
    wait_until("that all have flushed", || nodes.iter().all(|node| held_by(node) == 0));
}

/// Runs multi-key commands that read before they write, each through a different node, on keys in one slot and in
/// several.
fn take_steps(clients: &mut [Connection], round: usize) {
    let script = [
        ("SET old% v", "+OK"),
        ("RENAME old% new%", "+OK"),
        ("RENAMENX new% old%", ":1"),
        ("COPY old% new%", ":1"),
        ("COPY old% new%", ":0"),
        ("RENAMENX old% new%", ":0"),
        ("EXISTS old% new%", ":2"),
        ("MSETNX {%}a 1 {%}b 2", ":1"),
        ("MSETNX {%}b 1 {%}c 2", ":0"),
        ("RENAME {%}a {%}b", "+OK"),
        ("RENAME {%}a {%}b", "-ERR no such key"),
        ("MGET {%}a {%}b {%}c", "*3\r\n$-1\r\n$1\r\n1\r\n$-1"),
        ("BITOP NOT {%}b {%}c", ":0"),
        ("EXISTS {%}b", ":0"),
    ];
    for (index, (line, expected)) in script.into_iter().enumerate() {
        let (node, line) = ((index + round) % clients.len(), line.replace('%', &round.to_string()));
        assert_eq!(clients[node].line(&line), format!("{expected}\r\n"), "{line} by way of {node}");
    }
}

/// Returns all keys of a full SCAN through one node, sorted.
fn scan(client: &mut Connection, options: &str) -> Vec<String> {
    let (mut cursor, mut found) = ("0".to_owned(), Vec::new());
    loop {
        let reply = client.line(format!("SCAN {cursor} {options}").trim_end());
        assert!(reply.starts_with("*2"), "{reply}");
        let (head, keys) = reply.split_at(reply.rfind('*').expect("two arrays"));
        found.extend(bulks(keys));
        cursor = bulks(head).remove(0);
        if cursor == "0" {
            found.sort_unstable();
            return found;
        }
    }
}

#[test]
fn any_node_lists_and_counts_the_keys_of_all() {
    let mut nodes = cluster(&["--replicas", "2"]);
    let mut client = nodes[0].connect();
    let mut keys: Vec<String> = (0..200).map(|index| format!("key:{index}")).collect();
    keys.iter().for_each(|key| assert_eq!(client.line(&format!("SET {key} v")), "+OK\r\n"));
    assert_eq!(client.line("SET short v PX 1"), "+OK\r\n");
    assert_eq!((client.line("SET gone v"), client.line("DEL gone")), ("+OK\r\n".into(), ":1\r\n".into()));
    keys.sort_unstable();
    let tens: Vec<String> = keys.iter().filter(|key| key.ends_with('0')).cloned().collect();
    let all_count_200 = |nodes: &[Server]| nodes.iter().all(|node| node.connect().number("DBSIZE") == 200);
    wait_until("that what has expired is gone", || all_count_200(&nodes));
    for node in &nodes {
        assert!((1..200).contains(&held_by(node)), "it holds a part");
        let mut client = node.connect();
        assert_eq!(scan(&mut client, ""), keys);
        assert_eq!(scan(&mut client, "COUNT 1000"), keys);
        assert_eq!(scan(&mut client, "MATCH *0 COUNT 50"), tens);
        assert_eq!(scan(&mut client, "TYPE list COUNT 50"), Vec::<String>::new());
        assert_eq!(scan(&mut client, "TYPE string COUNT 50"), keys);
        let mut listed = bulks(&client.line("KEYS *"));
        listed.sort_unstable();
        assert_eq!(listed, keys);
        let drawn = client.line("RANDOMKEY");
        assert!(keys.contains(&bulks(&format!("*1\r\n{drawn}")).remove(0)), "{drawn}");
        client.check(&[("SELECT 1", "+OK\r\n"), ("RANDOMKEY", "$-1\r\n"), ("DBSIZE", ":0\r\n")]);
        client.check(&[("SCAN 0 COUNT 9", "*2\r\n$1\r\n0\r\n*0\r\n"), ("KEYS *", "*0\r\n")]);
    }
    // With two replicas a majority needs both. One is enough for DBSIZE, and for listing at level ONE.
    nodes[2].signal(Signal::KILL);
    nodes[2].wait_until_it_ends();
    let refused = "-UNAVAILABLE read needs 2 of 2 replicas, 1 is reachable (";
    wait_until("that it is missed", || nodes[0].connect().line("KEYS *").starts_with(refused));
    client.check(&[("DBSIZE", ":200\r\n"), ("CONSISTENCY READ ONE", "+OK\r\n")]);
    assert_eq!(scan(&mut client, ""), keys);
    assert_eq!(client.line("CONSISTENCY READ QUORUM"), "+OK\r\n");
    nodes[2].start_again(&[]);
    wait_until("that it is back", || all_are_connected(&nodes));
    assert_eq!(scan(&mut nodes[2].connect(), "COUNT 30"), keys);
    // A restarted node counts the expired key again until its expiry timer has scanned the partition.
    wait_until("that the restarted node has found the expired key", || all_count_200(&nodes));
    client.check(&[("MULTI", "+OK\r\n"), ("DBSIZE", "+QUEUED\r\n"), ("KEYS key:7", "+QUEUED\r\n")]);
    client.check(&[("EXEC", "*2\r\n:200\r\n*1\r\n$5\r\nkey:7\r\n"), ("FLUSHDB", "+OK\r\n")]);
    for node in &nodes {
        node.connect().check(&[("DBSIZE", ":0\r\n"), ("RANDOMKEY", "$-1\r\n"), ("KEYS *", "*0\r\n")]);
    }
}

#[test]
fn repeated_deletes_count_a_key_once() {
    let nodes = cluster(&[]);
    for node in &nodes {
        let mut client = node.connect();
        client.check(&[("SET k v", "+OK\r\n"), ("DEL k none k", ":1\r\n"), ("EXISTS k", ":0\r\n")]);
        assert_eq!(client.line("SET k v"), "+OK\r\n");
        client.send_bytes(b"DEL k\r\nUNLINK k\r\nSET k w\r\nDEL k\r\nDEL k\r\n");
        for reply in [":1\r\n", ":0\r\n", "+OK\r\n", ":1\r\n", ":0\r\n"] {
            assert_eq!(client.reply(), reply.as_bytes());
        }
        assert_eq!(client.line("SET k v"), "+OK\r\n");
        client.send_bytes(b"GETDEL k\r\nDEL k\r\n");
        assert_eq!((client.reply(), client.reply()), (b"$1\r\nv\r\n".to_vec(), b":0\r\n".to_vec()));
    }
}

/// Whichever node receives the commands, it forwards some of the keys to their leaders.
#[test]
fn pipelined_select_does_not_affect_earlier_commands() {
    let nodes = cluster(&[]);
    let mut client = nodes[0].connect();
    for key in ["a", "b", "c", "d", "e", "f"] {
        client.send_bytes(format!("INCR {key}\r\nSELECT 1\r\nGET {key}\r\n").as_bytes());
        let replies: Vec<_> = (0..3).map(|_| String::from_utf8(client.reply()).expect("text")).collect();
        assert_eq!(replies, [":1\r\n", "+OK\r\n", "$-1\r\n"], "{key}");
        client.check(&[("SELECT 0", "+OK\r\n"), (&format!("GET {key}"), "$1\r\n1\r\n")]);
    }
}

#[test]
fn scan_survives_a_node_failure_and_includes_missed_writes() {
    let mut nodes = cluster(&[]);
    let mut client = nodes[0].connect();
    let mut keys: Vec<String> = (0..100).map(|index| format!("key:{index}")).collect();
    keys.iter().for_each(|key| assert_eq!(client.line(&format!("SET {key} v")), "+OK\r\n"));
    let first = client.line("SCAN 0 COUNT 20");
    nodes[1].signal(Signal::KILL);
    nodes[1].wait_until_it_ends();
    // Continue through another node, since the cursor is the scan's only state.
    let mut other = nodes[2].connect();
    let (mut found, mut reply) = (Vec::new(), first);
    loop {
        let (head, page) = reply.split_at(reply.rfind('*').expect("two arrays"));
        found.extend(bulks(page));
        let cursor = bulks(head).remove(0);
        if cursor == "0" {
            break;
        }
        reply = other.line(&format!("SCAN {cursor} COUNT 20"));
        assert!(reply.starts_with("*2"), "{reply}");
    }
    found.sort_unstable();
    keys.sort_unstable();
    assert_eq!(found, keys);
    assert_eq!((other.line("SET late v"), other.line("DEL key:0 key:1")), ("+OK\r\n".into(), ":2\r\n".into()));
    nodes[1].start_again(&[]);
    wait_until("that it is back", || all_are_connected(&nodes));
    keys.retain(|key| key != "key:0" && key != "key:1");
    keys.push("late".into());
    assert_eq!(scan(&mut nodes[1].connect(), ""), keys);
}

#[test]
fn majority_serves_and_minority_needs_level_one() {
    let mut nodes = cluster(&[]);
    assert_eq!(nodes[0].connect().line("SET k before"), "+OK\r\n");
    nodes[2].signal(Signal::KILL);
    nodes[2].wait_until_it_ends();
    let mut client = nodes[0].connect();
    assert_eq!(client.line("SET k after"), "+OK\r\n");
    assert_eq!(nodes[1].connect().line("GET k"), "$5\r\nafter\r\n");
    nodes[1].signal(Signal::KILL);
    nodes[1].wait_until_it_ends();
    let missed = || nodes[0].connect().line("GET k").starts_with("-UNAVAILABLE read needs 2 of 3 replicas, 1 is");
    wait_until("that both are missed", missed);
    let counted = client.line("INFO cluster");
    assert!(counted.contains("coordinated_writes:") && !counted.contains("coordinated_unavailable:0\r"), "{counted}");
    let refused = client.line("SET k never");
    assert!(refused.starts_with("-UNAVAILABLE write needs 2 of 3 replicas, 1 is reachable ("), "{refused}");
    assert_eq!(client.line("CONSISTENCY READ ONE WRITE ONE"), "+OK\r\n");
    assert_eq!((client.line("SET j alone"), client.line("GET j")), ("+OK\r\n".into(), "$5\r\nalone\r\n".into()));
    for node in &mut nodes[1..] {
        node.start_again(&[]);
    }
    wait_until("that all are back", || all_are_connected(&nodes));
    let mut late = nodes[2].connect();
    assert_eq!((late.line("GET k"), late.line("STRLEN k")), ("$5\r\nafter\r\n".into(), ":5\r\n".into()));
}

#[test]
fn wait_knows_at_once_what_the_write_level_guarantees() {
    let nodes = cluster(&[]);
    let refused = "-ERR level 7 needs 7 of 3 replicas, more than the cluster has\r\n";
    for (length, node) in (1..).zip(&nodes) {
        let mut client = node.connect();
        client.check(&[("CONSISTENCY WRITE ALL", "+OK\r\n"), ("SET k v", "+OK\r\n"), ("WAIT 0 0", ":2\r\n")]);
        client.check(&[("CONSISTENCY DEFAULT", "+OK\r\n"), ("APPEND n x", &format!(":{length}\r\n"))]);
        client.check(&[("WAIT 0 0", ":1\r\n"), ("CONSISTENCY WRITE 7", refused)]);
        client.check(&[("CONSISTENCY NEXT WRITE ONE", "+OK\r\n"), ("GET k", "$1\r\nv\r\n"), ("WAIT 0 0", ":1\r\n")]);
        client.check(&[("CONSISTENCY NEXT WRITE ONE", "+OK\r\n"), ("SET j w", "+OK\r\n"), ("WAIT 0 0", ":0\r\n")]);
    }
}

#[test]
fn concurrent_writes_become_siblings_that_a_client_resolves() {
    let nodes = cluster(&[]);
    let mut client = nodes[0].connect();
    // The second VSET counts the siblings on its own node.
    client.check(&[("CONSISTENCY NEXT WRITE ALL", "+OK\r\n")]);
    let first = client.line("VSET k '' one");
    assert!(first.contains(":1\r\n"), "{first}");
    // A second writer, also with an empty token.
    let second = nodes[1].connect().line("VSET k '' two");
    assert!(second.contains(":2\r\n"), "{second}");
    let seen = nodes[2].connect().line("VGET k");
    assert!(seen.contains("one") && seen.contains("two"), "{seen}");
    let siblings = client.line("SIBLINGS k");
    for (value, writer) in [("one", &nodes[0]), ("two", &nodes[1])] {
        let own = writer.connect().line("RING NODES");
        let own = own.split("*").find(|node| node.contains("self\r\n:1\r\n")).expect("it is a member");
        let name = own.split("\r\n").nth(4).expect("a name");
        let reported = siblings.split("\r\nvalue\r\n").find(|reported| reported.contains(value)).expect("it is there");
        assert!(reported.contains(&format!("\r\n{name}\r\n")), "{name} wrote {value}: {siblings}");
    }
    let token = seen.split("\r\n").nth(2).expect("the token comes first").to_owned();
    let resolved = nodes[2].connect().line(&format!("VSET k {token} both"));
    assert!(resolved.contains(":1\r\n"), "{resolved}");
    assert_eq!(client.line("GET k"), "$4\r\nboth\r\n");
}

/// Each writer stores increasing numbers in its own key through any live node. Its last acknowledged number must
/// survive.
#[test]
fn no_acknowledged_write_is_lost_when_nodes_are_killed() {
    let mut nodes = cluster(&["--durability", "everysec"]);
    let ports: Vec<u16> = nodes.iter().map(Server::port).collect();
    let stop = std::sync::atomic::AtomicBool::new(false);
    let reported: BTreeMap<usize, u64> = thread::scope(|scope| {
        let (stop, ports) = (&stop, &ports);
        let writers: Vec<_> = (0..4).map(|writer| scope.spawn(move || (writer, write(writer, ports, stop)))).collect();
        for round in 0..3 {
            let victim = round % 3;
            thread::sleep(std::time::Duration::from_millis(300));
            nodes[victim].signal(Signal::KILL);
            nodes[victim].wait_until_it_ends();
            thread::sleep(std::time::Duration::from_millis(300));
            nodes[victim].start_again(&[]);
            wait_until("that it is back", || all_are_connected(&nodes));
        }
        stop.store(true, std::sync::atomic::Ordering::Relaxed);
        writers.into_iter().map(|writer| writer.join().expect("a writer")).collect()
    });
    for (writer, last) in reported {
        assert!(last > 20, "writer {writer} was answered {last} times");
        for node in &nodes {
            let held = node.connect().line(&format!("GET w{writer}"));
            let held: u64 = held.split("\r\n").nth(1).and_then(|text| text.parse().ok()).expect("a number");
            assert!(held >= last, "writer {writer} was told {last}, a read gave {held}");
        }
    }
}

/// Writes increasing numbers until stopped, and returns the last acknowledged one.
fn write(writer: usize, ports: &[u16], stop: &std::sync::atomic::AtomicBool) -> u64 {
    use std::io::{Read, Write};
    let (mut last, mut next, mut turn) = (0, 0_u64, writer);
    while !stop.load(std::sync::atomic::Ordering::Relaxed) {
        turn += 1;
        let Ok(mut stream) = std::net::TcpStream::connect(("127.0.0.1", ports[turn % ports.len()])) else { continue };
        stream.set_read_timeout(Some(std::time::Duration::from_secs(5))).expect("a socket");
        // Stay with one node for a while, so that most writes use an open connection.
        for _ in 0..50 {
            next += 1;
            let mut reply = [0; 512];
            let sent = stream.write_all(format!("SET w{writer} {next}\r\n").as_bytes());
            match sent.and_then(|()| stream.read(&mut reply)) {
                Ok(count) if reply[..count].starts_with(b"+OK") => last = next,
                _ => break,
            }
        }
    }
    last
}
