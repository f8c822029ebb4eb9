//! Tests of WAIT and WAITAOF, with replicas that are paused or dead.

use rustix::process::Signal;

use crate::bootstrap::wait_until;
use crate::everywhere::connected_cluster;
use crate::server::{Connection, Server};

const OK: &str = "+OK\r\n";

/// Ways to write, each with a command that reads what it wrote, and that command's reply. `#` stands for a number.
const WRITES: [(&[&str], &str, &str); 7] = [
    (&["SET plain# v"], "EXISTS plain#", ":1\r\n"),
    (&["INCR update#"], "EXISTS update#", ":1\r\n"),
    (&["DEL old#"], "EXISTS old#", ":0\r\n"),
    (&["MULTI", "RPUSH one# a", "SADD two# b", "EXEC"], "EXISTS one# two#", ":2\r\n"),
    (&["EVAL redis.call('set','undeclared#',1) 0"], "EXISTS undeclared#", ":1\r\n"),
    (&["SELECT 1", "SET moved# v", "MOVE moved# 0", "SELECT 0"], "EXISTS moved#", ":1\r\n"),
    (&["CONSISTENCY WRITE ONE", "SET weak# v", "INCR weaker#"], "EXISTS weak# weaker#", ":2\r\n"),
];

fn numbered(line: &str, number: usize) -> String {
    line.replace('#', &number.to_string())
}

/// Repeats the commands while they meet a leader that has just gone.
fn write(node: &Server, lines: &[&str], number: usize) -> Connection {
    let mut attempts = (0..20).map(|_| node.connect()).filter_map(|mut client| {
        let has_failed = |reply: String| reply.contains("-TIMEOUT") || reply.contains("-UNAVAILABLE");
        lines.iter().all(|line| !has_failed(client.line(&numbered(line, number)))).then_some(client)
    });
    attempts.next().expect("two of three nodes suffice")
}

/// A client that reads only the replica of its own node.
fn local_reader(node: &Server) -> Connection {
    let mut client = node.connect();
    client.check(&[("CONSISTENCY READ ONE", OK)]);
    client
}

fn blocked_clients(node: &Server) -> bool {
    !node.connect().line("INFO clients").contains("blocked_clients:0\r")
}

#[test]
fn wait_counts_only_the_replicas_that_have_the_writes() {
    let mut nodes = connected_cluster(&["--durability", "none"]);
    nodes[0].connect().check(&[("MSET old0 v old1 v old2 v old3 v old4 v", OK), ("WAIT 2 0", ":2\r\n")]);
    for (number, node) in nodes.iter().enumerate() {
        for (lines, read, expected) in WRITES {
            write(node, lines, number).check(&[("WAIT 2 0", ":2\r\n"), ("WAIT 9 0", ":2\r\n")]);
            nodes.iter().for_each(|node| local_reader(node).check(&[(&numbered(read, number), expected)]));
        }
    }
    nodes[2].stand_still();
    let mut waiting = write_without_the_third(&nodes[0], 3);
    nodes[2].signal(Signal::CONT);
    expect_the_third(&mut waiting, &nodes[2], 3);

    nodes[2].signal(Signal::KILL);
    nodes[2].wait_until_it_ends();
    let mut waiting = write_without_the_third(&nodes[1], 4);
    // More keys than a connection remembers one by one.
    let (mut bulk, keys) = (nodes[0].connect(), (0..5000).map(|number| format!(" bulk{number}")).collect::<Vec<_>>());
    keys.chunks(250).for_each(|keys| bulk.check(&[(&format!("MSET{} v", keys.join(" v")), OK)]));
    bulk.check(&[("WAIT 2 100", ":1\r\n")]);
    bulk.send(&[b"WAIT", b"2", b"0"]);
    nodes[0].connect().check(&[("WAIT 2 50", ":1\r\n")]);
    nodes[2].start_again(&["--durability", "none"]);
    assert_eq!(bulk.reply(), b":2\r\n");
    let mut reader = local_reader(&nodes[2]);
    keys.chunks(250).for_each(|keys| reader.check(&[(&format!("EXISTS{}", keys.concat()), ":250\r\n")]));
    expect_the_third(&mut waiting, &nodes[2], 4);
}

/// Writes in every way while the third node is away, and leaves each client waiting for it.
fn write_without_the_third(node: &Server, number: usize) -> Vec<Connection> {
    let start = |(lines, ..): &(&[&str], &str, &str)| {
        let mut client = write(node, lines, number);
        client.check(&[("WAIT 1 0", ":1\r\n"), ("WAIT 2 30", ":1\r\n"), ("WAITAOF 1 1 0", "*2\r\n:1\r\n:1\r\n")]);
        client.check(&[("MULTI", OK), ("WAIT 2 0", "+QUEUED\r\n"), ("EXEC", "*1\r\n:1\r\n")]);
        client.check(&[("WAITAOF 1 2 30", "*2\r\n:1\r\n:1\r\n")]);
        client.send(&[b"WAIT", b"2", b"0"]);
        client
    };
    WRITES.iter().map(start).collect()
}

fn expect_the_third(waiting: &mut [Connection], third: &Server, number: usize) {
    for (client, (_, read, expected)) in waiting.iter_mut().zip(WRITES) {
        assert_eq!(client.reply(), b":2\r\n", "{read}");
        local_reader(third).check(&[(&numbered(read, number), expected)]);
        client.check(&[("WAITAOF 1 2 0", "*2\r\n:1\r\n:2\r\n")]);
    }
}

#[test]
fn waitaof_fsyncs_every_replica_and_a_wait_can_be_ended() {
    let nodes = connected_cluster(&["--durability", "none", "--request-timeout", "1s"]);
    let (mut client, before) = (nodes[0].connect(), nodes.iter().map(fsyncs).collect::<Vec<_>>());
    client.check(&[("SET k v", OK), ("WAITAOF 0 0 0", "*2\r\n:0\r\n:0\r\n"), ("WAITAOF 1 2 0", "*2\r\n:1\r\n:2\r\n")]);
    nodes.iter().zip(before).for_each(|(node, before)| assert!(fsyncs(node) > before));
    client.check(&[("EVAL return(redis.call('wait',2,0)) 0", ":0\r\n")]);

    nodes[2].stand_still();
    client.check(&[("CONSISTENCY WRITE ALL", OK)]);
    let failed = client.line("SET k w");
    assert!(failed.starts_with("-TIMEOUT") || failed.starts_with("-UNAVAILABLE"), "{failed}");
    let (id, mut admin) = (client.number("CLIENT ID"), nodes[0].connect());
    for (how, expected) in [("TIMEOUT", ":"), ("ERROR", "-UNBLOCKED")] {
        client.send(&[b"WAIT", b"2", b"0"]);
        admin.until(&format!("CLIENT UNBLOCK {id} {how}"), 1);
        let reply = String::from_utf8_lossy(&client.reply()).into_owned();
        assert!(reply.starts_with(expected) && reply != ":2\r\n", "{reply}");
    }
    client.send(&[b"WAIT", b"2", b"0"]);
    wait_until("that the client is blocked", || blocked_clients(&nodes[0]));
    drop(client);
    wait_until("that its wait ends", || !blocked_clients(&nodes[0]));
}

#[test]
fn wait_asks_the_replicas_of_keys_that_the_node_does_not_store() {
    let mut nodes = connected_cluster(&["--replicas", "2"]);
    for node in &nodes {
        let mut client = node.connect();
        client.check(&[("CONSISTENCY WRITE ONE", OK)]);
        for key in ["a", "b", "c", "d", "e", "f"] {
            client.number(&format!("INCR {key}"));
            client.check(&[("WAIT 1 0", ":1\r\n"), ("WAITAOF 1 2 0", "*2\r\n:1\r\n:1\r\n")]);
        }
    }

    // A dead node matters only for the keys that it stores.
    let (mut client, third) = (nodes[0].connect(), format!(":{}\r\n", nodes[2].port()));
    let keys = (0..2000).map(|number| format!("k{number}"));
    let keys: Vec<_> = keys.filter(|key| !client.line(&format!("RING KEY {key}")).contains(&third)).collect();
    nodes[2].signal(Signal::KILL);
    nodes[2].wait_until_it_ends();
    nodes[0].connect().until("WAIT 1 1", 0);
    client.check(&[("CONSISTENCY ORDERING SLOT", OK)]);
    client.check(&[(&format!("MSET {} v", keys.join(" v ")), OK), ("WAITAOF 1 1 0", "*2\r\n:1\r\n:1\r\n")]);
    client.check(&[("WAIT 1 0", ":1\r\n"), ("WAITAOF 1 1 0", "*2\r\n:1\r\n:1\r\n")]);
}

#[test]
fn a_transaction_that_times_out_is_not_counted_as_confirmed() {
    let nodes = connected_cluster(&["--request-timeout", "1s"]);
    let prepare = |number: usize| {
        let mut client = write(&nodes[0], &["SET earlier# v"], number);
        client.check(&[("WAITAOF 1 2 0", "*2\r\n:1\r\n:2\r\n")]);
        let lines = [["MULTI", "INCR k#", "EXEC"], ["PING", "PING", "EVAL redis.call('incr',KEYS[1]) 1 k#"]];
        let [first, second, last] = lines[number % 2].map(|line| numbered(line, number));
        client.line(&first);
        client.line(&second);
        (client, last)
    };
    let mut clients: Vec<_> = (0..40).map(prepare).collect();
    nodes[2].stand_still();
    for (client, last) in &mut clients {
        client.send(&last.split(' ').map(str::as_bytes).collect::<Vec<_>>());
    }
    for (client, last) in &mut clients {
        let reply = String::from_utf8_lossy(&client.reply()).into_owned();
        assert!(reply.contains("-UNAVAILABLE") || client.number("WAIT 2 1") < 2, "{last}: {reply}");
    }
}

#[test]
fn a_wait_that_times_out_reports_the_replicas_that_have_answered() {
    let nodes = connected_cluster(&["--durability", "none"]);
    // A loaded machine may need more than 45 ms. After 50 ms, the paused node would no longer be awaited anyway.
    wait_until("that two answers count", || {
        let mut client = write(&nodes[0], &["SET k v"], 0);
        client.check(&[("WAIT 2 0", ":2\r\n")]);
        nodes[2].stand_still();
        let reply = client.line("WAITAOF 1 2 45");
        nodes[2].signal(Signal::CONT);
        reply == "*2\r\n:1\r\n:1\r\n"
    });
}

fn fsyncs(node: &Server) -> u64 {
    let metrics = node.http("/metrics");
    let count = metrics.lines().find_map(|line| line.strip_prefix("annulus_log_sync_duration_seconds_count "));
    count.and_then(|count| count.parse().ok()).expect("the metric exists")
}

#[test]
fn a_single_node_fsyncs_and_waits_for_no_replica() {
    for (durability, at_once) in [("none", 0), ("sync", 1)] {
        let server = Server::with(&["--durability", durability]);
        let (mut client, before) = (server.connect(), fsyncs(&server));
        client.check(&[
            ("SET k v", OK),
            ("WAIT 1 0", ":0\r\n"),
            ("WAITAOF 0 0 0", &format!("*2\r\n:{at_once}\r\n:0\r\n")),
        ]);
        client.check(&[("WAITAOF 1 1 0", "*2\r\n:1\r\n:0\r\n")]);
        assert!(fsyncs(&server) > before);
        client.check(&[
            ("WAITAOF 2 0 0", "-ERR value is out of range, value must between 0 and 1\r\n"),
            ("WAITAOF 0 -1 0", "-ERR value is out of range, must be positive\r\n"),
            ("WAITAOF 0 0 -1", "-ERR timeout is negative\r\n"),
        ]);
    }
}
