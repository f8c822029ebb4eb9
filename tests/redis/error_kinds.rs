//! Tests that the kind of an error and the properties of a command decide, not their texts and names.

use crate::everywhere::connected_cluster;
use crate::server::{Connection, Server};

const FLAGS: &[&str] = &["--reactors", "4"];
const SMALL_SCRIPTS: &[&str] = &["--reactors", "4", "--script-memory-max", "4MB"];

fn call(client: &mut Connection, words: &[&str]) -> String {
    let words: Vec<&[u8]> = words.iter().map(|word| word.as_bytes()).collect();
    String::from_utf8_lossy(&client.call(&words)).into_owned()
}

/// Runs `command` between two increments of `n` in a transaction. Returns the reply and how much `n` has grown.
fn exec_between_increments(client: &mut Connection, command: &[&str]) -> (String, i64) {
    let before = client.number("INCRBY n 0");
    client.check(&[("MULTI", "+OK\r\n"), ("INCR n", "+QUEUED\r\n")]);
    assert_eq!(call(client, command), "+QUEUED\r\n");
    client.check(&[("INCR n", "+QUEUED\r\n")]);
    (client.line("EXEC"), client.number("INCRBY n 0") - before)
}

#[track_caller]
fn expect_aborted(client: &mut Connection, command: &[&str], error: &str) {
    let (reply, growth) = exec_between_increments(client, command);
    assert_eq!((reply.matches(error).count(), growth), (3, 0), "{:.60}: {reply}", command.join(" "));
}

#[track_caller]
fn expect_committed(client: &mut Connection, command: &[&str], error: &str) {
    let (reply, growth) = exec_between_increments(client, command);
    assert_eq!((reply.matches(error).count(), growth), (1, 2), "{command:?}: {reply}");
}

fn check_large_sources(node: &Server) {
    let mut client = node.connect();
    let script = format!("return 1 --{}", "x".repeat(5 << 20));
    let library = format!("#!lua name=large\n{script}");
    expect_aborted(&mut client, &["EVAL", &script, "0"], "-ERR script of 5242891 bytes exceeds");
    expect_aborted(&mut client, &["EVAL_RO", &script, "1", "n"], "-ERR script of ");
    expect_aborted(&mut client, &["SCRIPT", "LOAD", &script], "-ERR script of ");
    expect_aborted(&mut client, &["FUNCTION", "LOAD", &library], "-ERR library of ");
    for command in [&["EVAL", "return (", "0"][..], &["SCRIPT", "LOAD", "return ("], &["FUNCTION", "LOAD", "x"]] {
        expect_committed(&mut client, command, "-ERR ");
    }
    // A pipeline is no transaction.
    let before = client.number("INCRBY n 0");
    client.send(&[b"INCR", b"n"]);
    client.send(&[b"EVAL", script.as_bytes(), b"1", b"n"]);
    client.send(&[b"INCR", b"n"]);
    assert_eq!([(); 3].map(|()| client.reply()[0]), *b":-:");
    assert_eq!(client.number("INCRBY n 0"), before + 2);
}

#[test]
fn large_script_aborts_its_transaction_on_one_node() {
    check_large_sources(&Server::with(FLAGS));
}

#[test]
fn large_script_aborts_its_transaction_in_a_cluster() {
    connected_cluster(FLAGS).iter().for_each(check_large_sources);
}

fn check_imitated_errors(node: &Server) {
    let mut client = node.connect();
    for (ending, error) in [
        ("return redis.error_reply('ERR not enough memory')", "-ERR not enough memory\r\n"),
        ("error('not enough memory', 0)", "-ERR not enough memory script: "),
        ("return redis.error_reply('UNAVAILABLE no quorum')", "-UNAVAILABLE no quorum\r\n"),
    ] {
        let script = format!("redis.call('incr', KEYS[1]) {ending}");
        let before = client.number("INCRBY m 0");
        let reply = call(&mut client, &["EVAL", &script, "1", "m"]);
        assert!(reply.starts_with(error), "{reply}");
        assert_eq!(client.number("INCRBY m 0"), before + 1, "{ending}");
        expect_committed(&mut client, &["EVAL", &script, "1", "m"], error);
    }
}

#[test]
fn script_that_imitates_an_error_commits_on_one_node() {
    check_imitated_errors(&Server::with(FLAGS));
}

#[test]
fn script_that_imitates_an_error_commits_in_a_cluster() {
    connected_cluster(FLAGS).iter().for_each(check_imitated_errors);
}

fn check_memory_limit(node: &Server) {
    let mut client = node.connect();
    // The first exceeds the limit in Lua's allocator, and the second in a buffer outside Lua.
    for grow in ["local s = 'x' while true do s = s .. s end", "local s = ('x'):rep(1e7)"] {
        for script in [
            grow.to_owned(),
            format!("coroutine.wrap(function() {grow} end)()"),
            format!("local _, why = pcall(function() {grow} end) error('failed: ' .. why)"),
        ] {
            expect_aborted(&mut client, &["EVAL", &script, "0"], "not enough memory");
        }
        let recovers = format!("pcall(function() {grow} end) return 'recovered'");
        expect_committed(&mut client, &["EVAL", &recovers, "0"], "recovered");
        expect_committed(&mut client, &["EVAL", "error('other')", "0"], "other");
        expect_aborted(&mut client, &["FUNCTION", "LOAD", &format!("#!lua name=l\n{grow}")], "not enough memory");
    }
}

#[test]
fn memory_limit_aborts_however_its_error_is_worded() {
    check_memory_limit(&Server::with(SMALL_SCRIPTS));
    connected_cluster(SMALL_SCRIPTS).iter().for_each(check_memory_limit);
}

fn check_subscribed_connection(node: &Server) {
    let mut client = node.connect();
    assert!(client.line("SUBSCRIBE c").ends_with(":1\r\n"));
    for name in ["slowlog", "latency"] {
        let reply = client.line(&format!("{name} RESET"));
        assert!(reply.starts_with(&format!("-ERR Can't execute '{name}|reset': only ")), "{reply}");
    }
    for line in ["PING", "PSUBSCRIBE p", "SSUBSCRIBE s", "PUNSUBSCRIBE p", "SUNSUBSCRIBE s", "UNSUBSCRIBE other"] {
        assert!(client.line(line).starts_with('*'), "{line}");
    }
    client.check(&[("RESET", "+RESET\r\n"), ("SLOWLOG RESET", "+OK\r\n")]);
}

#[test]
fn subcommand_does_not_pass_for_reset_on_one_node() {
    check_subscribed_connection(&Server::with(FLAGS));
}

#[test]
fn subcommand_does_not_pass_for_reset_in_a_cluster() {
    connected_cluster(FLAGS).iter().for_each(check_subscribed_connection);
}

#[test]
fn internal_commands_are_unknown_to_clients() {
    assert!(Server::start().connect().line("probe-group k g").starts_with("-ERR unknown command"));
}
