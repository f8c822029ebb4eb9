//! Tests of RING CONFIG, which sets a runtime setting on all nodes, durably.

use rustix::process::Signal;

use crate::bootstrap::{all_are_connected, start_cluster, wait_until};
use crate::command_line::annulus;
use crate::server::{Server, bulks};

const OK: &str = "+OK\r\n";

fn cluster(flags: &[&str]) -> Vec<Server> {
    let nodes = start_cluster(flags);
    wait_until("that all are connected", || all_are_connected(&nodes));
    nodes
}

fn value(node: &Server, name: &str) -> String {
    bulks(&node.connect().line(&format!("CONFIG GET {name}"))).pop().expect("the setting exists")
}

fn values(nodes: &[Server], name: &str) -> Vec<String> {
    nodes.iter().map(|node| value(node, name)).collect()
}

fn kill(node: &mut Server) {
    node.signal(Signal::KILL);
    node.wait_until_it_ends();
}

fn join(member: &Server) -> Server {
    let mut node = Server::begin(&["--join", &format!("127.0.0.1:{}", member.peer_port())]);
    node.wait_until_it_answers();
    node
}

#[test]
fn setting_reaches_running_absent_and_new_nodes() {
    let mut nodes = cluster(&[]);
    let mut client = nodes[0].connect();
    client.check(&[("MSET a 1 b 2", OK), ("RING CONFIG SET keys-reply-max 1 MAXCLIENTS 500 loglevel verbose", OK)]);
    assert!(nodes.iter().all(|node| node.connect().line("KEYS *").starts_with("-ERR")));
    assert_eq!(
        bulks(&nodes[1].connect().line("RING CONFIG GET max* loglevel")),
        ["log-level", "debug", "max-clients", "500"]
    );
    kill(&mut nodes[2]);
    client.check(&[("RING CONFIG SET move-bandwidth 20mb", OK), ("RING CONFIG RESET keys-reply-max loglevel", OK)]);
    nodes[2].start_again(&["--move-bandwidth", "1MB"]);
    wait_until("that it catches up", || value(&nodes[2], "move-bandwidth") == "20MB");
    nodes.push(join(&nodes[1]));
    assert_eq!(values(&nodes, "move-bandwidth"), ["20MB"; 4]);
    assert_eq!(values(&nodes, "keys-reply-max"), ["1000000"; 4]);
    nodes.iter_mut().for_each(kill);
    nodes[3].start_again(&[]);
    assert_eq!(value(&nodes[3], "max-clients"), "500", "from its own disk");
    let refused = nodes[3].connect().line("RING CONFIG SET timeout 5");
    assert!(refused.starts_with("-UNAVAILABLE"), "{refused}");
}

#[test]
fn config_set_overrides_the_cluster_until_the_setting_is_set_again() {
    let nodes = cluster(&["--slowlog-max-len", "1"]);
    let mut client = nodes[0].connect();
    client.check(&[("RING CONFIG SET slowlog-max-len 2", OK), ("RING CONFIG DRIFT", "*0\r\n")]);
    nodes[1].connect().check(&[("CONFIG SET slowlog-max-len 3", OK)]);
    client.check(&[("RING CONFIG SET timeout 600", OK)]);
    assert_eq!(values(&nodes, "slowlog-max-len"), ["2", "3", "2"]);
    let drift = || nodes[2].connect().line("RING CONFIG DRIFT");
    wait_until("that the drift is shown", || drift().starts_with("*1\r\n"));
    assert!(drift().contains("slowlog-max-len\r\n$5\r\nvalue\r\n$1\r\n3\r\n$6\r\nreason\r\n$24\r\noverridden by"));
    client.check(&[("RING CONFIG SET slowlog-max-len 2", OK)]);
    assert_eq!(values(&nodes, "slowlog-max-len"), ["2"; 3]);
    wait_until("that the drift is gone", || drift() == "*0\r\n");
    client.check(&[("RING CONFIG RESET slowlog-max-len", OK), ("RING CONFIG GET slowlog*", "*0\r\n")]);
    assert_eq!(values(&nodes, "slowlog-max-len"), ["1"; 3]);
}

#[test]
fn node_that_cannot_apply_a_value_starts_and_reports_it() {
    let mut nodes = cluster(&[]);
    nodes[0].connect().check(&[("RING CONFIG SET autoscale-max 4 timeout 600", OK)]);
    kill(&mut nodes[1]);
    nodes[1].start_again(&["--autoscale-min", "5"]);
    assert_eq!([value(&nodes[1], "autoscale-max"), value(&nodes[1], "timeout")], ["0", "600"]);
    let warning = "cannot apply autoscale-max 4 from RING CONFIG: must not be less than autoscale-min (5)";
    nodes[1].wait_until_it_logs(warning);
    assert!(nodes[1].http("/health").contains(warning));
    assert!(nodes[1].http("/metrics").contains("\nannulus_cluster_settings_unapplied 1\n"));
    wait_until("that others show it", || nodes[2].connect().line("RING CONFIG DRIFT").contains("autoscale-min (5)"));
    nodes[1].connect().check(&[("CONFIG SET autoscale-min 1", OK)]);
    wait_until("that it is applied", || value(&nodes[1], "autoscale-max") == "4");
    assert!(nodes[1].http("/metrics").contains("\nannulus_cluster_settings_unapplied 0\n"));
}

#[test]
fn settings_survive_growth_from_one_node_and_recovery() {
    let mut first = Server::with(&["--name", "first"]);
    first.connect().check(&[("RING CONFIG SET timeout 600", OK)]);
    let mut second = join(&first);
    assert_eq!(value(&second, "timeout"), "600");
    first.wait_until_it_logs("restarted in cluster mode");
    first.wait_until_it_answers();
    assert_eq!(value(&first, "timeout"), "600");
    [&mut first, &mut second].into_iter().for_each(kill);
    let data = second.data();
    let (code, error) = annulus(&["recover", "--data", data.to_str().expect("UTF-8"), "--lost", "first", "--write"]);
    assert_eq!(code, Some(0), "{error}");
    second.start_again(&[]);
    assert_eq!(value(&second, "timeout"), "600");
    second.connect().check(&[("RING CONFIG RESET timeout", OK)]);
    assert_eq!(value(&second, "timeout"), "0");
}

#[test]
fn invalid_change_is_refused_whole_and_secrets_are_not_kept() {
    let server = Server::with(&["--slowlog-log-slower-than", "0"]);
    let mut client = server.connect();
    for (line, text) in [
        ("SET timeout 5 requirepass hunter2", "'requirepass') - it would be stored in clear; set a password for all"),
        ("SET timeout 5 nothing 1", "'nothing') - there is no such setting"),
        ("SET timeout 5 durability none", "'durability') - can't set immutable config"),
        ("SET timeout 5 max-clients many", "'max-clients') - argument couldn't be parsed into an integer"),
        ("SET maxclients 5 max-clients 6", "'max-clients') - duplicate parameter"),
        ("SET autoscale on", "'autoscale') - set autoscale-max too"),
        ("SET hash-max-listpack-entries 5", "use CONFIG SET"),
        ("RESET nothing", "'nothing') - there is no such setting"),
        ("SET timeout", "wrong number of arguments"),
        ("GET", "wrong number of arguments"),
        ("REWRITE", "requires one of GET, SET, RESET or DRIFT"),
    ] {
        let reply = client.line(&format!("RING CONFIG {line}"));
        assert!(reply.starts_with("-ERR ") && reply.contains(text), "{line}: {reply}");
    }
    client.check(&[("RING CONFIG GET *", "*0\r\n"), ("RING CONFIG RESET timeout", OK)]);
    assert_eq!(value(&server, "timeout"), "0");
    assert!(!client.line("SLOWLOG GET 100").contains("hunter2") && !server.log().contains("hunter2"));
}
