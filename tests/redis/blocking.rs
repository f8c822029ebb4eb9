//! Tests of the blocking commands. Blocked clients send first and read their replies later; INFO shows when they have
//! blocked.

use std::time::{Duration, Instant};

use crate::bootstrap::{all_are_connected, start_cluster, wait_until};
use crate::server::{Connection, Server};

/// Sends each command on its own connection and waits until it blocks, so that the clients are queued in order.
fn blocked_clients(server: &Server, lines: &[&str]) -> Vec<Connection> {
    let mut observer = server.connect();
    let waits = |(index, line): (usize, &&str)| {
        let mut client = server.connect();
        client.send(&line.split(' ').map(str::as_bytes).collect::<Vec<_>>());
        until_blocked(&mut observer, index + 1);
        client
    };
    lines.iter().enumerate().map(waits).collect()
}

fn until_blocked(observer: &mut Connection, count: usize) {
    let (line, begun) = (format!("blocked_clients:{count}\r\n"), Instant::now());
    while !observer.line("INFO clients").contains(&line) {
        assert!(begun.elapsed() < Duration::from_secs(20), "{count} clients wait");
    }
}

fn replies(clients: &mut [Connection]) -> Vec<String> {
    clients.iter_mut().map(|client| String::from_utf8_lossy(&client.reply()).into_owned()).collect()
}

#[test]
fn element_goes_to_next_client_if_the_first_fails() {
    let server = Server::start();
    server.connect().check(&[("SET s x", "+OK\r\n")]);
    let mut clients = blocked_clients(&server, &["BLMOVE q s LEFT LEFT 0", "BLPOP q 0"]);
    server.connect().check(&[("LPUSH q 1", ":1\r\n")]);
    assert!(replies(&mut clients)[0].starts_with("-WRONGTYPE ") && server.connect().line("EXISTS q") == ":0\r\n");
    let mut quiet = server.connect();
    quiet.send(&[b"CLIENT", b"REPLY", b"OFF"]);
    quiet.send(&[b"BLPOP", b"q", b"0"]);
    until_blocked(&mut server.connect(), 1);
    server.connect().check(&[("LPUSH q 1", ":1\r\n")]);
    until_blocked(&mut server.connect(), 0);
    server.connect().check(&[("EXISTS q", ":0\r\n")]);
}

#[test]
fn block_ends_on_timeout_unblock_or_disconnect() {
    let server = Server::start();
    server.connect().check(&[
        ("BLPOP l 0.01", "*-1\r\n"),
        ("BLMOVE l l LEFT LEFT 0.01", "*-1\r\n"),
        ("BLPOP l -1", "-ERR timeout is negative\r\n"),
        ("BLPOP l x", "-ERR timeout is not a float or out of range\r\n"),
    ]);
    let mut clients = blocked_clients(&server, &["BLPOP l 0", "BLPOP l 0", "BLPOP l 0"]);
    let mut observer = server.connect();
    let list = observer.line("CLIENT LIST");
    let blocked = list.split("id=").filter(|line| line.contains("flags=b ") && line.contains("cmd=blpop"));
    let ids: Vec<String> = blocked.filter_map(|line| line.split(' ').next().map(str::to_owned)).collect();
    assert_eq!(ids.len(), 3, "{list}");
    observer.check(&[
        (&format!("CLIENT UNBLOCK {} ERROR", ids[0]), ":1\r\n"),
        (&format!("CLIENT UNBLOCK {}", ids[1]), ":1\r\n"),
    ]);
    let unblocked = "-UNBLOCKED client unblocked via CLIENT UNBLOCK\r\n";
    assert_eq!(replies(&mut clients[..2]), [unblocked, "*-1\r\n"]);
    drop(clients);
    until_blocked(&mut observer, 0);
    observer.check(&[("RPUSH l a", ":1\r\n"), ("LLEN l", ":1\r\n")]);
}

/// Runs the commands as a transaction.
fn exec(client: &mut Connection, lines: &[&str]) {
    client.check(&[("MULTI", "+OK\r\n")]);
    lines.iter().for_each(|line| client.check(&[(line, "+QUEUED\r\n")]));
    let reply = client.line("EXEC");
    assert!(reply.starts_with('*') && !reply.contains("\n-"), "{lines:?}: {reply}");
}

#[test]
fn keys_are_served_in_the_order_in_which_they_were_written() {
    let server = Server::start();
    let mut writer = server.connect();
    let lists = ("BLMPOP 0 1 a LEFT", "BLMPOP 0 2 b a LEFT", ["RPUSH a 1 2 3", "RPUSH b 4"]);
    let sorted = ("BZMPOP 0 1 a MIN", "BZMPOP 0 2 b a MIN", ["ZADD a 1 1 2 2 3 3", "ZADD b 4 4"]);
    for (one, both, writes) in [lists, sorted] {
        let mut clients = blocked_clients(&server, &[one, one, both, both]);
        exec(&mut writer, &writes);
        let replies = replies(&mut clients);
        let served: Vec<Vec<&str>> = replies.iter().map(|reply| words(reply)[..2].to_vec()).collect();
        assert_eq!(served, [["a", "1"], ["a", "2"], ["a", "3"], ["b", "4"]], "{both}");
    }
}

/// The contents of the bulk strings in a reply.
fn words(reply: &str) -> Vec<&str> {
    reply.lines().filter(|line| !line.starts_with(['*', '$'])).collect()
}

#[test]
fn consumers_of_a_group_are_served_in_the_order_in_which_they_came() {
    let server = Server::with(&["--reactors", "4"]);
    let mut writer = server.connect();
    writer.check(&[("XGROUP CREATE s g $ MKSTREAM", "+OK\r\n")]);
    let mut clients = blocked_clients(&server, &["XREADGROUP GROUP g c COUNT 1 BLOCK 0 STREAMS s >"; 8]);
    exec(&mut writer, &["XADD s 0-* f v"; 8]);
    for (reply, number) in replies(&mut clients).iter().zip(1..) {
        assert_eq!(words(reply)[1], format!("0-{number}"));
    }
}

const STREAM_GONE: &str = "-UNBLOCKED the stream key no longer exists\r\n";
const GROUP_GONE: &str = "-NOGROUP the consumer group this client was blocked on no longer exists\r\n";

/// Checks that consumers blocked at `server` get an error when `writer` removes their stream or groups.
fn check_stream_removal(server: &Server, writer: &mut Connection) {
    let changes: [(&[&str], &str); 10] = [
        (&["DEL s"], STREAM_GONE),
        (&["PEXPIRE s 50"], STREAM_GONE),
        (&["FLUSHDB"], STREAM_GONE),
        (&["RENAME s {s}new"], STREAM_GONE),
        (&["SET s x"], STREAM_GONE),
        (&["SADD {s}set x", "SUNIONSTORE s {s}set"], STREAM_GONE),
        (&["EVAL return(redis.call('unlink',KEYS[1])) 1 s"], STREAM_GONE),
        (&["XADD s 1 f v", "DEL s", "RPUSH s x"], STREAM_GONE),
        (&["XGROUP DESTROY s g", "XGROUP DESTROY s h"], GROUP_GONE),
        (&["DEL s", "XADD s 1 f v"], GROUP_GONE),
    ];
    for (change, error) in changes {
        exec(writer, &["DEL s", "XGROUP CREATE s g $ MKSTREAM", "XGROUP CREATE s h $"]);
        let (g, h) = ("XREADGROUP GROUP g c BLOCK 0 STREAMS s >", "XREADGROUP GROUP h c BLOCK 0 STREAMS s >");
        let mut clients = blocked_clients(server, &[g, g, h]);
        exec(writer, change);
        assert_eq!(replies(&mut clients), [error; 3], "{change:?}");
    }
}

#[test]
fn a_consumer_gets_an_error_when_its_stream_or_group_goes_away() {
    let server = Server::start();
    check_stream_removal(&server, &mut server.connect());
}

#[test]
fn a_later_consumer_notices_the_expiry_after_the_first_one_has_left() {
    let server = Server::start();
    let mut writer = server.connect();
    writer.check(&[("XGROUP CREATE s g $ MKSTREAM", "+OK\r\n")]);
    let mut clients = blocked_clients(&server, &["XREADGROUP GROUP g c BLOCK 0 STREAMS s >"; 2]);
    writer.check(&[("PEXPIRE s 200", ":1\r\n")]);
    drop(clients.remove(0));
    assert_eq!(replies(&mut clients), [STREAM_GONE]);
}

#[test]
fn other_clients_stay_blocked_when_their_key_changes_its_type() {
    let server = Server::start();
    let mut writer = server.connect();
    let mut clients = blocked_clients(&server, &["XREAD BLOCK 0 STREAMS s $", "BLMOVE l to LEFT LEFT 0"]);
    exec(&mut writer, &["XADD s 1 f v", "DEL s", "RPUSH s x", "RPUSH l x", "SET l x"]);
    // Leave time for a wrong reply to arrive.
    writer.check(&[("BLPOP none 0.05", "*-1\r\n")]);
    exec(&mut writer, &["DEL s l", "XADD s 2 f v", "RPUSH l y"]);
    let replies = replies(&mut clients);
    assert_eq!((words(&replies[0]), words(&replies[1])), (vec!["s", "2-0", "f", "v"], vec!["y"]));
}

#[test]
fn xread_gets_an_entry_of_a_transaction_that_locks_the_whole_store() {
    let server = Server::start();
    let mut clients = blocked_clients(&server, &["XREAD BLOCK 0 STREAMS s $"]);
    exec(&mut server.connect(), &["XADD s 1 f v", "KEYS *"]);
    assert_eq!(words(&replies(&mut clients)[0]), ["s", "1-0", "f", "v"]);
}

fn three_nodes() -> Vec<Server> {
    let nodes = start_cluster(&[]);
    wait_until("that all are connected", || all_are_connected(&nodes));
    wait_until("that all take collections", || {
        nodes.iter().all(|node| node.connect().line("RPUSH any x").starts_with(':'))
    });
    nodes
}

#[test]
fn consumer_gets_an_error_when_another_node_removes_its_stream() {
    let nodes = three_nodes();
    check_stream_removal(&nodes[0], &mut nodes[1].connect());
}

#[test]
fn cluster_replies_at_once_if_a_command_need_not_block() {
    let nodes = three_nodes();
    let mut client = nodes[0].connect();
    client.check(&[
        ("BLMPOP 0 1 none UP", "-ERR syntax error\r\n"),
        ("SET text x", "+OK\r\n"),
        ("BLPOP none text 0", "-WRONGTYPE Operation against a key holding the wrong kind of value\r\n"),
        ("BLPOP none any 0", "*2\r\n$3\r\nany\r\n$1\r\nx\r\n"),
        ("XGROUP CREATE s g $ MKSTREAM", "+OK\r\n"),
        ("XREADGROUP GROUP g c BLOCK 0 STREAMS s 0", "*1\r\n*2\r\n$1\r\ns\r\n*0\r\n"),
        ("XREADGROUP GROUP g c BLOCK 1 STREAMS s >", "*-1\r\n"),
    ]);
    assert!(client.line("XREADGROUP GROUP h c BLOCK 0 STREAMS s >").starts_with("-NOGROUP No such key"));
}

#[test]
fn disconnected_client_consumes_no_write_from_another_node() {
    let nodes = three_nodes();
    let (mut observer, mut writer) = (nodes[0].connect(), nodes[1].connect());
    // Each blocking command, the write that would serve it, and a command that finds what was written.
    let commands = [
        ("BLPOP % 0", "RPUSH % x", "LPOP %"),
        ("BLMOVE % %to LEFT LEFT 0", "RPUSH % x", "LPOP %"),
        ("BZMPOP 0 1 % MIN", "ZADD % 1 x", "ZPOPMIN %"),
        ("XREADGROUP GROUP g c NOACK BLOCK 0 STREAMS % >", "XADD % 1 f x", "XREADGROUP GROUP g d STREAMS % >"),
    ];
    for (round, (command, write, take)) in commands.into_iter().enumerate() {
        let on_keys = |line: &str| (0..40).map(|key| line.replace('%', &format!("{{{round}-{key}}}"))).collect();
        let [creates, commands, writes, takes]: [Vec<String>; 4] =
            ["XGROUP CREATE % g $ MKSTREAM", command, write, take].map(on_keys);
        creates.iter().filter(|_| write.starts_with("XADD")).for_each(|line| writer.check(&[(line, "+OK\r\n")]));
        let mut clients = blocked_clients(&nodes[0], &commands[..30].iter().map(String::as_str).collect::<Vec<_>>());
        clients.reverse();
        // Some of the first thirty disconnect while they poll, the others during their first attempt.
        for (command, write) in commands.iter().zip(&writes) {
            Connection::disconnect(clients.pop().unwrap_or_else(|| {
                let mut client = nodes[0].connect();
                client.check(&[("PING", "+PONG\r\n")]);
                client.send_bytes(format!("{command}\r\n").as_bytes());
                client
            }));
            assert!(!writer.line(write).starts_with('-'), "{write}");
        }
        until_blocked(&mut observer, 0);
        takes.iter().for_each(|take| assert!(words(&writer.line(take)).contains(&"x"), "{take}"));
    }
}
