//! Tests of `/ready`, of the checks of `annulus status`, and of the time of the last backup.

use rustix::process::Signal;

use crate::bootstrap::{start_cluster, wait_until};
use crate::command_line::annulus;
use crate::server::Server;

#[track_caller]
fn expect_status(node: &Server, flags: &str, code: i32, text: &str) {
    let line = format!("status --at 127.0.0.1:{} {flags}", node.port());
    let (found, output) = annulus(&line.split(' ').collect::<Vec<_>>());
    assert!(found == Some(code) && output.contains(text), "{flags}: {found:?} {output}");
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
