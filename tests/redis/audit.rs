//! Tests the log lines that say who has flushed, or changed libraries, users and settings.

use crate::bootstrap::{all_are_connected, cluster_info, start_cluster, wait_until};
use crate::server::Server;

const OK: &str = "+OK\r\n";

/// The commands that the node has logged for `user`.
fn logged(node: &Server, user: &str) -> Vec<String> {
    let end = format!("\" user=\"{user}\" client=127.0.0.1:");
    node.log()
        .lines()
        .filter_map(|line| Some(line.split_once("audit command=\"")?.1.split_once(&end)?.0.to_owned()))
        .collect()
}

#[test]
fn each_flush_is_logged_once_by_the_node_of_its_client() {
    let mut nodes = start_cluster(&["--request-timeout", "5s"]);
    let is_current = |node: &Server| cluster_info(node, "cluster_protocol_level") != "1";
    wait_until("that all are connected", || all_are_connected(&nodes) && nodes.iter().all(is_current));
    nodes.push(Server::start());
    for node in &nodes {
        let mut client = node.connect();
        client.check(&[("ACL SETUSER ann on >hunter2 ~* +@all", OK), ("AUTH ann hunter2", OK), ("FLUSHALL", OK)]);
        client.check(&[("SELECT 3", OK), ("MULTI", OK), ("FLUSHDB", "+QUEUED\r\n"), ("EXEC", "*1\r\n+OK\r\n")]);
        client.check(&[("EVAL redis.call('select',5);redis.call('flushdb') 0", "$-1\r\n")]);
        client.check(&[
            ("WATCH k", OK),
            ("SET k v", OK),
            ("MULTI", OK),
            ("FLUSHALL", "+QUEUED\r\n"),
            ("EXEC", "*-1\r\n"),
        ]);
        assert!(client.line("FLUSHALL NOW").starts_with("-ERR"));
    }
    for node in &nodes {
        assert_eq!(logged(node, "ann"), ["FLUSHALL", "FLUSHDB (database 3)", "FLUSHDB (database 5)"]);
    }
}

#[test]
fn changes_are_logged_without_secrets_or_control_characters() {
    let node = Server::start();
    let mut client = node.connect();
    client.check(&[("acl setuser ann on >hunter2", OK), ("RING CONFIG SET timeout 90", OK), ("RING REGROUP", OK)]);
    assert!(client.line("ACL SETUSER ann hunter2").starts_with("-ERR"));
    for read in ["RING CONFIG GET *", "RING REPLICAS", "RING HOTKEYS", "RING SLOWLOG", "RING CHECK"] {
        client.line(read);
    }
    client.call(&[b"ACL", b"DELUSER", b"a\nb"]);
    client.check(&[
        ("MULTI", OK),
        ("CONFIG SET timeout 80 requirepass hunter2", "+QUEUED\r\n"),
        ("EXEC", "*1\r\n+OK\r\n"),
    ]);
    let expected = [
        "ACL SETUSER ann on >(redacted)",
        "RING CONFIG SET timeout 90",
        "RING REGROUP",
        r"ACL DELUSER a\\nb",
        "CONFIG SET timeout 80 requirepass (redacted)",
    ];
    assert_eq!(logged(&node, "default"), expected);
    assert!(!node.log().contains("hunter2"));
}

#[test]
fn changes_of_libraries_and_a_shutdown_are_logged_without_code() {
    let mut node = Server::start();
    let mut client = node.connect();
    let library = b"#!lua name=shop\nredis.register_function('f', function() return 'hunter2' end)";
    assert_eq!(client.call(&[b"FUNCTION", b"LOAD", b"REPLACE", library]), b"$4\r\nshop\r\n");
    let dump = client.call(&[b"FUNCTION", b"DUMP"]);
    let start = dump.iter().position(|byte| *byte == b'\n').expect("a bulk string") + 1;
    client.check(&[("FUNCTION DELETE shop", OK), ("FUNCTION DELETE absent", "-ERR Library not found\r\n")]);
    assert_eq!(client.call(&[b"FUNCTION", b"RESTORE", &dump[start..dump.len() - 2]]), OK.as_bytes());
    client.check(&[("MULTI", OK), ("FUNCTION FLUSH", "+QUEUED\r\n"), ("EXEC", "*1\r\n+OK\r\n"), ("SCRIPT FLUSH", OK)]);
    client.send(&[b"SHUTDOWN"]);
    node.wait_until_it_ends();
    let expected = [
        "FUNCTION LOAD REPLACE (library shop)",
        "FUNCTION DELETE shop",
        "FUNCTION RESTORE (redacted)",
        "FUNCTION FLUSH",
        "SCRIPT FLUSH",
        "SHUTDOWN",
    ];
    assert_eq!(logged(&node, "default"), expected);
}

#[test]
fn script_cannot_forge_a_record() {
    let node = Server::start();
    let forged = b"x\n INFO audit command=\"FLUSHALL\" user=\"ann\" client=127.0.0.1:1 outcome=\"done\"";
    node.connect().call(&[b"EVAL", b"redis.log(redis.LOG_WARNING, ARGV[1])", b"0", forged]);
    node.wait_until_it_logs(r#"script log text="x\n INFO audit command=\"FLUSHALL\" user="#);
    assert!(logged(&node, "ann").is_empty());
}
