//! Tests of `/ready`, of the checks of `annulus status`, and of the time of the last backup.

use std::time::Duration;

use rustix::process::Signal;

use crate::bootstrap::{start_cluster, wait_until};
use crate::command_line::annulus;
use crate::server::Server;

#[track_caller]
pub(crate) fn expect_status(node: &Server, flags: &str, code: i32, text: &str) {
    let line = format!("status --at 127.0.0.1:{} {flags}", node.port());
    let (found, output) = annulus(&line.split(' ').collect::<Vec<_>>());
    assert!(found == Some(code) && output.contains(text), "{flags}: {found:?} {output}");
}

/// Waits until the status page of `viewer` and the log of `node` show `problem`, and `node` exports `sample`.
pub(crate) fn expect_shown(viewer: &Server, node: &Server, problem: &str, sample: &str) {
    wait_until("that the page shows it", || viewer.http("/page/cluster.json").contains(problem));
    node.wait_until_it_logs(problem);
    let metrics = node.http("/metrics");
    assert!(metrics.lines().any(|line| line == sample), "no {sample} in {metrics}");
}

fn kill(node: &mut Server) {
    node.signal(Signal::KILL);
    node.wait_until_it_ends();
}

#[test]
fn isolated_node_is_healthy_but_not_ready() {
    let mut nodes = start_cluster(&[]);
    expect_status(&nodes[0], "--check --wait 60", 0, "all nodes are ready");
    expect_status(&nodes[0], "--can-stop --wait 60", 0, "safe to stop");
    expect_status(&nodes[2], "--can-stop --reserve 600 --wait 60", 0, "safe to stop");
    expect_status(&nodes[0], "--can-stop --reserve 600", 1, "has a reservation to stop");
    kill(&mut nodes[2]);
    expect_status(&nodes[0], "--check --json", 1, "\"ok\": 0");
    expect_status(&nodes[0], "--can-stop", 1, "not safe to stop now");
    assert!(nodes[0].http("/ready").starts_with("HTTP/1.1 200"));
    kill(&mut nodes[1]);
    wait_until("that it notices", || nodes[0].http("/ready").starts_with("HTTP/1.1 503"));
    assert!(nodes[0].http("/health").starts_with("HTTP/1.1 200"));
}

#[test]
fn single_node_is_ready_and_never_safe_to_stop() {
    let node = Server::start();
    wait_until("that it is ready", || node.http("/ready").contains("\"ready\":true"));
    expect_status(&node, "--can-stop --wait 60", 1, "even with all other nodes up");
    expect_status(&node, "--can-stop nobody", 1, "no node is named 'nobody'");
    expect_status(&node, "--wait 1", 2, "required");
    expect_status(&node, "--can-stop --reserve 60 --wait 60", 1, "even with all other nodes up");
    expect_status(&node, "--can-stop --reserve 0 --wait 60", 1, "from 1 to 3600 seconds");
    expect_status(&node, "--check --reserve 60", 2, "cannot be used with");
    node.connect().check(&[("RING CHECK RESERVE 60", "-ERR syntax error\r\n")]);
}

#[test]
fn reservation_needs_its_own_permission_and_is_logged() {
    let nodes = start_cluster(&[]);
    let node = &nodes[0];
    expect_status(node, "--check --wait 60", 0, "all nodes are ready");
    node.connect().check(&[
        ("ACL SETUSER watcher on >x +ring -@admin +ring|check", "+OK\r\n"),
        ("ACL SETUSER hook on >x +ring|reserve", "+OK\r\n"),
    ]);
    expect_status(node, "--user watcher --requirepass x --can-stop --reserve 60 --wait 60", 2, "+ring|reserve");
    expect_status(node, "--user watcher --requirepass x --can-stop --wait 60", 0, "safe to stop");
    expect_status(node, "--user hook --requirepass x --can-stop --reserve 600 --wait 60", 0, "safe to stop");
    node.wait_until_it_logs("audit command=\"RING RESERVE 600\" user=\"hook\"");
    expect_status(&nodes[1], "--can-stop --reserve 600", 1, "has a reservation to stop");
    assert!(!nodes[1].log().contains("RING RESERVE"));
}

#[test]
fn reservation_that_cannot_be_stored_is_a_problem_to_wait_for() {
    const PATTERN_BYTES: usize = 16_000;
    let nodes = start_cluster(&["--request-timeout", "5s"]);
    expect_status(&nodes[0], "--check --wait 60", 0, "all nodes are ready");
    let mut client = nodes[0].connect();
    let mut set_user = |user: usize, bytes: usize| client.line(&format!("ACL SETUSER u{user} ~{}", "x".repeat(bytes)));
    let mut replies = (0..100).map(|user| (user, set_user(user, PATTERN_BYTES)));
    let (user, refusal) = replies.find(|(_, reply)| reply.contains("the limit is")).expect("the metadata fills");
    let sizes: Vec<usize> = refusal.split_whitespace().filter_map(|word| word.parse().ok()).collect();
    assert_eq!(set_user(user, PATTERN_BYTES - (sizes[0] - sizes[1])), "+OK\r\n");
    expect_status(&nodes[0], "--can-stop --wait 60", 0, "safe to stop");
    expect_status(&nodes[0], "--can-stop --reserve 60", 1, "not safe to stop now:\n  the reservation cannot be stored");
    client.check(&[("ACL DELUSER u0", ":1\r\n")]);
    expect_status(&nodes[0], "--can-stop --reserve 60 --wait 60", 0, "safe to stop");
}

#[test]
fn stop_is_reserved_beside_a_runaway_script() {
    let nodes = start_cluster(&["--busy-reply-threshold", "50"]);
    expect_status(&nodes[0], "--check --wait 60", 0, "all nodes are ready");
    let (mut runaway, mut other) = (nodes[0].connect(), nodes[0].connect());
    runaway.send(&[b"EVAL", b"while true do end", b"0"]);
    wait_until("that the node is busy", || nodes[0].connect().line("PING").starts_with("-BUSY "));
    expect_status(&nodes[0], "--can-stop --reserve 60 --wait 20", 0, "safe to stop");
    other.check(&[("SCRIPT KILL", "+OK\r\n")]);
}

#[test]
fn stop_check_waits_for_a_free_connection() {
    let node = Server::start();
    let (mut client, at) = (node.connect(), format!("127.0.0.1:{}", node.port()));
    client.check(&[("CONFIG SET max-clients 1", "+OK\r\n")]);
    let check = std::thread::spawn(move || annulus(&["status", "--at", &at, "--can-stop", "--wait", "60"]));
    while !check.is_finished() && client.line("INFO stats").contains("rejected_connections:0\r\n") {
        std::thread::sleep(Duration::from_millis(20));
    }
    client.check(&[("CONFIG SET max-clients 10", "+OK\r\n")]);
    let (_, output) = check.join().unwrap();
    assert!(output.contains("even with all other nodes up"), "{output}");
}

#[test]
fn stop_check_does_not_wait_for_a_node_that_hangs() {
    let node = Server::start();
    let at = format!("127.0.0.1:{}", node.port());
    node.stand_still();
    let check = std::thread::spawn(move || annulus(&["status", "--at", &at, "--can-stop", "--wait", "600"]));
    wait_until("that the check ends", || check.is_finished());
    let (code, output) = check.join().unwrap();
    assert!(code == Some(1) && output.contains("is not responding"), "{output}");
}

#[test]
fn looping_script_is_reported_through_every_node() {
    const PROBLEM: &str = "holds up other commands; SCRIPT KILL stops it";
    let flags = ["--busy-reply-threshold", "50"];
    for nodes in [vec![Server::with(&flags)], start_cluster(&flags)] {
        expect_status(&nodes[0], "--check --wait 60", 0, "all nodes are ready");
        let mut runaway = nodes[0].connect();
        runaway.send(&[b"EVAL", b"while true do end", b"0"]);
        for node in &nodes {
            wait_until("that the page shows it", || node.http("/page/cluster.json").contains(PROBLEM));
            expect_status(node, "--check", 1, PROBLEM);
            expect_status(node, "--json", 0, "\"epoch\"");
        }
        nodes[0].connect().check(&[("SCRIPT KILL", "+OK\r\n")]);
        runaway.reply();
        expect_status(&nodes[0], "--check --wait 60", 0, "all nodes are ready");
    }
}

#[test]
fn unfinished_restore_is_reported_through_every_node() {
    const PROBLEM: &str = "a restore is running or was interrupted";
    for nodes in [vec![Server::start()], start_cluster(&[])] {
        expect_status(&nodes[0], "--check --wait 60", 0, "all nodes are ready");
        let mut client = nodes[0].connect();
        client.check(&[(r#"SET annulus:unfinished-restore {"backup":"b","run":1,"positions":[]}"#, "+OK\r\n")]);
        for node in &nodes {
            expect_status(node, "--check", 1, PROBLEM);
            wait_until("that the page shows it", || node.http("/page/cluster.json").contains(PROBLEM));
        }
        client.check(&[("DEL annulus:unfinished-restore", ":1\r\n")]);
        expect_status(&nodes[0], "--check --wait 60", 0, "all nodes are ready");
    }
}

#[test]
fn client_pause_is_reported_through_every_node() {
    const PROBLEM: &str = "CLIENT PAUSE holds";
    for nodes in [vec![Server::start()], start_cluster(&[])] {
        expect_status(&nodes[0], "--check --wait 60", 0, "all nodes are ready");
        for mode in ["WRITE", "ALL"] {
            nodes[0].connect().check(&[(&format!("CLIENT PAUSE 3600000 {mode}"), "+OK\r\n")]);
            for node in &nodes {
                expect_status(node, "--check", 1, PROBLEM);
                expect_status(node, "--json", 0, PROBLEM);
                expect_shown(node, node, PROBLEM, "annulus_clients_paused 1");
                assert!(node.http("/ready").starts_with("HTTP/1.1 200"));
            }
            nodes[0].connect().check(&[("CLIENT UNPAUSE", "+OK\r\n")]);
            expect_status(&nodes[0], "--check --wait 60", 0, "all nodes are ready");
            assert!(nodes[0].http("/metrics").contains("annulus_clients_paused 0\n"));
        }
    }
}

/// Expects that `problem` is printed, but fails only a strict check.
#[track_caller]
fn expect_advisory(viewer: &Server, node: &Server, problem: &str) {
    expect_status(viewer, "--check --wait 60", 0, problem);
    expect_status(viewer, "--check --strict", 1, problem);
    expect_status(viewer, "--check --strict --json", 1, "\"ok\": 0");
    assert!(node.http("/ready").starts_with("HTTP/1.1 200"));
    assert!(node.http("/health").contains("\"status\":\"ok\""));
}

#[test]
fn node_at_max_clients_fails_only_a_strict_check() {
    const PROBLEM: &str = "has reached its limit of 1 clients";
    let nodes = start_cluster(&[]);
    expect_status(&nodes[0], "--check --wait 60", 0, "report no problem");
    let mut client = nodes[1].connect();
    client.check(&[("CONFIG SET max-clients 1", "+OK\r\n")]);
    expect_advisory(&nodes[0], &nodes[1], PROBLEM);
    expect_shown(&nodes[0], &nodes[1], PROBLEM, "annulus_connections_at_limit 1");
    expect_status(&nodes[1], "--check", 1, "ask another node");
    client.check(&[("CONFIG SET max-clients 10", "+OK\r\n")]);
    expect_status(&nodes[0], "--check --strict --wait 60", 0, "report no problem");
    expect_status(&nodes[0], "--can-stop --strict", 2, "--strict");
}

#[test]
fn too_few_replicas_fail_only_a_strict_check() {
    for (nodes, factor) in [(vec![Server::start()], 3), (start_cluster(&[]), 5)] {
        let node = &nodes[0];
        expect_status(node, "--check --wait 60", 0, "all nodes are ready");
        node.connect().check(&[(&format!("RING REPLICAS {factor}"), "+OK\r\n")]);
        let problem = format!("keys in dc1 have only {} of {factor} replicas", nodes.len());
        expect_advisory(node, node, &problem);
        expect_shown(node, node, &problem, "annulus_replicas_missing{dc=\"dc1\"} 2");
        expect_status(node, "--json", 0, &problem);
        node.connect().check(&[(&format!("RING REPLICAS {}", nodes.len()), "+OK\r\n")]);
        expect_status(node, "--check --strict --wait 60", 0, "report no problem");
    }
}

#[test]
fn single_replica_on_several_nodes_fails_only_a_strict_check() {
    let nodes = start_cluster(&[]);
    expect_status(&nodes[0], "--check --wait 60", 0, "report no problem");
    nodes[0].connect().check(&[("RING REPLICAS 1", "+OK\r\n")]);
    expect_advisory(&nodes[0], &nodes[0], "keys in dc1 have only 1 replica");
}

#[test]
fn check_of_a_held_upgrade_says_what_it_leaves_out() {
    let nodes = start_cluster(&["--upgrade-hold", "yes"]);
    expect_advisory(&nodes[0], &nodes[0], "only the queried node tests its handshakes");
    expect_status(&nodes[0], "--can-stop --wait 60", 0, "safe to stop");
}

#[test]
fn time_of_the_last_backup_survives_a_restart() {
    let last_backup = |node: &Server| {
        let metrics = node.http("/metrics");
        metrics.lines().find_map(|line| line.strip_prefix("annulus_last_backup_timestamp_seconds ")).map(str::to_owned)
    };
    let mut node = Server::start();
    wait_until("that it reports no backup", || last_backup(&node).as_deref() == Some("0"));
    let (code, output) = annulus(&["backup", "--at", &format!("127.0.0.1:{}", node.port()), "--to", "backups"]);
    assert_eq!(code, Some(0), "{output}");
    let time = last_backup(&node);
    assert_ne!(time.as_deref(), Some("0"));
    node.connect().check(&[("BACKUP DONE 1", "+OK\r\n"), ("BACKUP DONE -1", "-ERR invalid backup time\r\n")]);
    kill(&mut node);
    node.start_again(&[]);
    wait_until("that it reports the same time", || last_backup(&node) == time);
}
