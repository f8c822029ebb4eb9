//! Tests of scripts on a three-node cluster that need real threads: long ones, and those on whole databases.

use std::collections::BTreeSet;

use crate::bootstrap::{all_are_connected, start_cluster, wait_until};
use crate::server::{Connection, Server, bulks};

pub(crate) fn three_nodes(flags: &[&str]) -> Vec<Server> {
    let nodes = start_cluster(flags);
    wait_until("that all are connected", || all_are_connected(&nodes));
    let has_locks = |node: &Server| eval(&mut node.connect(), "return redis.call('exists','a','b')") == ":0\r\n";
    wait_until("that all use key locks", || nodes.iter().all(has_locks));
    nodes
}

pub(crate) fn send_eval(client: &mut Connection, script: &str) {
    client.send(&[b"EVAL", script.as_bytes(), b"0"]);
}

fn text_reply(client: &mut Connection) -> String {
    String::from_utf8_lossy(&client.reply()).into_owned()
}

pub(crate) fn eval(client: &mut Connection, script: &str) -> String {
    send_eval(client, script);
    text_reply(client)
}

#[test]
fn script_sees_its_own_writes_in_whole_database_commands() {
    let nodes = three_nodes(&[]);
    for mut client in nodes.iter().map(Server::connect) {
        client.check(&[("MSET job:1 a job:2 b job:3 c other d", "+OK\r\n")]);
        let change = "redis.call('del','job:1') redis.call('set','job:4','e')";
        let listed = eval(&mut client, &format!("{change} return redis.call('keys','job:*')"));
        assert_eq!(BTreeSet::from_iter(bulks(&listed)), ["job:2", "job:3", "job:4"].map(String::from).into());
        let scan = "redis.call('set','job:5','f') local cursor, count = '0', 0 \
            repeat local page = redis.call('scan',cursor,'count',2) cursor, count = page[1], count + #page[2] \
            until cursor == '0' return {count, redis.call('dbsize')}";
        assert_eq!(eval(&mut client, scan), "*2\r\n:5\r\n:5\r\n");
        let flush = "redis.call('flushdb') redis.call('set','last',1) return redis.call('randomkey')";
        assert_eq!(eval(&mut client, flush), "$4\r\nlast\r\n");
        client.check(&[("KEYS *", "*1\r\n$4\r\nlast\r\n"), ("DEL last", ":1\r\n")]);
    }
}

#[test]
fn script_may_run_for_longer_than_the_request_timeout() {
    let nodes = three_nodes(&["--request-timeout", "500ms"]);
    // The script's clock stands still, so the work is doubled until it has taken long enough.
    for (count, mut client) in (1..).zip(nodes.iter().cycle().map(Server::connect)) {
        let (work, begun) = (2_000_000_u64 << count, std::time::Instant::now());
        let script = format!("redis.call('incr','a') for i=1,{work} do end return redis.call('incr','b')");
        assert_eq!(eval(&mut client, &script), format!(":{count}\r\n"));
        if begun.elapsed().as_millis() > 2000 {
            return assert_eq!(client.number("INCRBY a 0"), count);
        }
    }
}

#[test]
fn runaway_script_makes_other_transactions_busy_until_it_is_killed_through_any_node() {
    let nodes = three_nodes(&["--busy-reply-threshold", "100"]);
    let transfer = |client: &mut Connection| {
        client.send(&[b"EVAL", b"redis.call('decr',KEYS[1]) return redis.call('incr',KEYS[2])", b"2", b"a", b"b"]);
    };
    let transferred = |client: &mut Connection| {
        transfer(client);
        text_reply(client)
    };
    let mut committed = 0;
    for (index, node) in nodes.iter().enumerate() {
        // These arrive together with the script, so they are candidates for its batch.
        let (mut runaway, mut others) = (node.connect(), [(); 8].map(|()| node.connect()));
        others[..4].iter_mut().for_each(transfer);
        send_eval(&mut runaway, "redis.call('exists','a','b') while true do end");
        others[4..].iter_mut().for_each(transfer);
        let mut is_busy = |reply: String| {
            assert!(reply.starts_with(':') || reply.starts_with("-BUSY "), "{reply}");
            committed += i64::from(reply.starts_with(':'));
            reply.starts_with('-')
        };
        others.iter_mut().for_each(|other| _ = is_busy(text_reply(other)));
        while !is_busy(transferred(&mut others[0])) {}
        nodes[(index + 1) % 3].connect().check(&[("SCRIPT KILL", "+OK\r\n")]);
        assert!(text_reply(&mut runaway).starts_with("-ERR Script killed by user"));
    }
    assert_eq!(transferred(&mut nodes[0].connect()), format!(":{}\r\n", committed + 1));
}

#[test]
fn runaway_script_without_keys_makes_its_callers_node_busy() {
    let nodes = three_nodes(&["--busy-reply-threshold", "50"]);
    for (index, node) in nodes.iter().enumerate() {
        let (mut runaway, mut other) = (node.connect(), node.connect());
        send_eval(&mut runaway, "while true do end");
        while !other.line("PING").starts_with("-BUSY ") {}
        for (command, start) in [("MULTI", "+OK"), ("INCR n", "-BUSY "), ("EXEC", "-EXECABORT ")] {
            assert!(other.line(command).starts_with(start), "{command}");
        }
        assert!(nodes[(index + 1) % 3].connect().line("FLUSHALL").starts_with("-BUSY "));
        other.check(&[("SCRIPT KILL", "+OK\r\n")]);
        assert!(text_reply(&mut runaway).starts_with("-ERR Script killed by user"));
        other.check(&[("EXISTS n", ":0\r\n")]);
    }
}

#[test]
fn copy_uses_its_last_db_option() {
    let nodes = three_nodes(&[]);
    let mut client = nodes[0].connect();
    client.check(&[("SET k v", "+OK\r\n"), ("COPY k k DB 0 DB 2", ":1\r\n"), ("SELECT 2", "+OK\r\n")]);
    client.check(&[("GET k", "$1\r\nv\r\n")]);
}
