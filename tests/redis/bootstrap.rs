//! Tests of cluster bootstrap with several processes: founding, joining, restarting, and the errors for invalid setups.

use std::time::{Duration, Instant};

use rustix::process::Signal;

use crate::command_line::annulus;
use crate::server::Server;

const TIMEOUT: Duration = Duration::from_secs(30);

/// Starts a three-node cluster: a founder and two nodes that join it.
pub(crate) fn start_cluster(flags: &[&str]) -> Vec<Server> {
    start_cluster_of(3, flags)
}

pub(crate) fn start_cluster_of(size: usize, flags: &[&str]) -> Vec<Server> {
    let founder = Server::begin(&[&["--found", &size.to_string()], flags].concat());
    let joiner = |host| Server::begin(&[&["--join", &format!("{host}:{}", founder.peer_port())], flags].concat());
    let mut nodes: Vec<Server> = ["127.0.0.1", "localhost"].into_iter().cycle().take(size - 1).map(joiner).collect();
    nodes.push(founder);
    nodes.iter_mut().for_each(Server::wait_until_it_answers);
    nodes
}

#[track_caller]
pub(crate) fn wait_until(what: &str, done: impl Fn() -> bool) {
    wait_at_most(TIMEOUT, what, done);
}

#[track_caller]
pub(crate) fn wait_at_most(limit: Duration, what: &str, done: impl Fn() -> bool) {
    let deadline = Instant::now() + limit;
    while !done() {
        assert!(Instant::now() < deadline, "{what} never happens");
        std::thread::sleep(Duration::from_millis(20));
    }
}

/// Returns a field of `INFO cluster`.
pub(crate) fn cluster_info(node: &Server, name: &str) -> String {
    let info = node.connect().line("INFO cluster");
    let line = info.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'));
    line.unwrap_or_else(|| panic!("{name} is not told: {info}")).to_owned()
}

pub(crate) fn all_are_connected(nodes: &[Server]) -> bool {
    nodes.iter().all(|node| cluster_info(node, "cluster_nodes_unreachable") == "0")
}

#[test]
fn three_nodes_form_a_cluster_visible_to_clients() {
    let nodes = start_cluster(&[]);
    let clusters: Vec<String> = nodes.iter().map(|node| cluster_info(node, "cluster_id")).collect();
    assert!(clusters.iter().all(|cluster| *cluster == clusters[0]), "{clusters:?}");
    wait_until("that all are connected", || all_are_connected(&nodes));
    let mut client = nodes[0].connect();
    let lines = client.line("CLUSTER NODES");
    for node in &nodes {
        assert!(lines.contains(&format!("127.0.0.1:{}@{} ", node.port(), node.peer_port())), "{lines}");
        assert!(node.http("/health").starts_with("HTTP/1.1 200"));
        let metrics = node.http("/metrics");
        assert!(metrics.contains("\nannulus_cluster_nodes 3\n"), "{metrics}");
    }
    assert_eq!(lines.matches(",master").count() + lines.matches(" master ").count(), 3, "{lines}");
    assert_eq!(lines.matches(" connected ").count(), 3, "{lines}");
    let info = client.line("CLUSTER INFO");
    assert!(info.contains("cluster_known_nodes:3") && info.contains("cluster_size:3"), "{info}");
    let slots = client.line("CLUSTER SLOTS");
    assert!(nodes.iter().all(|node| slots.contains(&format!(":{}\r\n", node.port()))), "{slots}");
    let shards = client.line("CLUSTER SHARDS");
    let (masters, replicas) = (shards.matches("\r\nmaster\r\n").count(), shards.matches("\r\nreplica\r\n").count());
    assert!(masters > 1 && replicas == 2 * masters, "{shards}");
    let key = client.line("RING KEY foo");
    assert_eq!(key.matches("\r\nclients\r\n").count(), 3, "{key}");
}

#[test]
fn restarted_nodes_reconnect_without_flags() {
    let mut nodes = start_cluster(&[]);
    let cluster = cluster_info(&nodes[0], "cluster_id");
    wait_until("that all are connected", || all_are_connected(&nodes));
    nodes[2].signal(Signal::KILL);
    nodes[2].wait_until_it_ends();
    wait_until("that the others notice", || cluster_info(&nodes[0], "cluster_nodes_unreachable") == "1");
    let lines = nodes[0].connect().line("CLUSTER NODES");
    assert_eq!((lines.matches(" disconnected").count(), lines.matches(",fail").count()), (1, 1), "{lines}");
    nodes[2].start_again(&[]);
    wait_until("that it is back", || all_are_connected(&nodes));
    for node in &mut nodes {
        node.signal(Signal::TERM);
    }
    for node in &mut nodes {
        assert_eq!(node.wait_until_it_ends().0, Some(0), "{}", node.log());
    }
    let same = ["--join", "127.0.0.1:1"];
    nodes.iter_mut().for_each(|node| node.start_again(&same));
    assert!(nodes[0].log().contains("already belongs to a cluster"), "{}", nodes[0].log());
    wait_until("that all are back", || all_are_connected(&nodes));
    assert_eq!(cluster_info(&nodes[0], "cluster_id"), cluster);
}

#[test]
fn cluster_clients_are_routed_to_live_nodes() {
    let mut nodes = start_cluster(&[]);
    wait_until("that all are connected", || all_are_connected(&nodes));
    let dead = nodes.pop().expect("three");
    let port = format!(":{}\r\n", dead.port());
    let mut client = nodes[0].connect();
    assert!(client.line("CLUSTER SLOTS").contains(&port));
    dead.signal(Signal::KILL);
    wait_until("that it is noticed", || cluster_info(&nodes[0], "cluster_nodes_unreachable") == "1");
    assert!(!client.line("CLUSTER SLOTS").contains(&port));
    let lines = client.line("CLUSTER NODES");
    let line = lines.lines().find(|line| line.contains(&format!(":{}@", dead.port()))).expect("it is a member");
    assert!(line.ends_with(" disconnected"), "it has no slots: {line}");
    let shards = client.line("CLUSTER SHARDS");
    let masters = shards.split("\r\nmaster\r\n").skip(1);
    assert!(masters.into_iter().all(|rest| rest.split("health").nth(1).is_some_and(|rest| rest.contains("online"))));
    assert!(client.line("CLUSTER INFO").contains("cluster_state:ok"));

    let other = nodes.pop().expect("two");
    other.signal(Signal::KILL);
    wait_until("that it is noticed", || cluster_info(&nodes[0], "cluster_nodes_unreachable") == "2");
    let info = client.line("CLUSTER INFO");
    assert!(info.contains("cluster_state:fail") && info.contains("cluster_slots_ok:0"), "{info}");
    client.check(&[("CONSISTENCY WRITE ONE", "+OK\r\n"), ("SET k 1", "+OK\r\n")]);
    wait_until("that it is told", || {
        let health = nodes[0].http("/health");
        // The probe succeeds, because a restart would not help and no other node is healthier.
        health.starts_with("HTTP/1.1 200") && health.contains("read needs 2 of 3 replicas, 1 is reachable")
    });
    assert!(nodes[0].http("/metrics").contains("\nannulus_healthy 0\n"));
    let refused = client.line("INCR k");
    assert!(refused.ends_with("need a majority at any consistency level\r\n"), "{refused}");
    let begun = Instant::now();
    let refused = client.line("FLUSHALL");
    assert!(refused.starts_with('-') && begun.elapsed() < Duration::from_secs(2), "{refused}");
}

#[test]
fn starting_node_reports_what_it_waits_for() {
    let mut nodes = [Server::begin(&["--found", "3"]), Server::begin(&["--join", "127.0.0.1:1"])];
    for (node, waits_for) in nodes.iter_mut().zip(["1 of 3 nodes are present", "no seed node is reachable yet"]) {
        node.wait_until_it_listens();
        assert!(node.http("/live").starts_with("HTTP/1.1 200"));
        wait_until("that it is told what it waits for", || node.http("/health").contains(waits_for));
        let health = node.http("/health");
        assert!(health.starts_with("HTTP/1.1 503") && health.contains("\"status\":\"starting\""), "{health}");
        assert!(node.http("/metrics").contains("\nannulus_healthy 0\n"));
        assert!(node.http("/metrics").contains("\nannulus_writable 0\n"));
        let mut client = node.connect();
        let refused = client.line("PING");
        assert!(refused.starts_with("-LOADING ") && refused.contains(waits_for), "{refused}");
        assert!(client.line("INFO").contains("\r\nloading:1\r\n"));
        client.send(&[b"SHUTDOWN"]);
        let (code, log) = node.wait_until_it_ends();
        assert_eq!(code, Some(0), "{log}");
    }
}

#[test]
fn members_with_swapped_addresses_reconnect_through_join() {
    let mut nodes = start_cluster(&[]);
    wait_until("that all are connected", || all_are_connected(&nodes));
    nodes.iter().for_each(|node| node.signal(Signal::TERM));
    nodes.iter_mut().for_each(|node| drop(node.wait_until_it_ends()));
    // Each node restarts at another's old address, so they have to ask who is where.
    let peer_addresses: Vec<String> = nodes.iter().map(|node| format!("127.0.0.1:{}", node.peer_port())).collect();
    let join = peer_addresses.join(",");
    for (index, (node, peer_address)) in nodes.iter_mut().zip(peer_addresses.iter().cycle().skip(1)).enumerate() {
        let mut flags = vec!["--peer-listen", peer_address.as_str()];
        // One node has no join addresses, so the others must find it.
        if index > 0 {
            flags.extend(["--join", &join]);
        }
        node.start_again_without_waiting(&flags);
    }
    nodes.iter_mut().for_each(Server::wait_until_it_answers);
    wait_until("that all are connected", || all_are_connected(&nodes));
    for (node, peer_address) in nodes.iter().zip(peer_addresses.iter().cycle().skip(1)) {
        wait_until("that all know where it is", || {
            nodes.iter().all(|other| {
                let lines = other.connect().line("CLUSTER NODES");
                let port = peer_address.rsplit(':').next().expect("it has a port");
                lines.contains(&format!("127.0.0.1:{}@{port} ", node.port()))
            })
        });
    }
    nodes[0].connect().check(&[("SET k 1", "+OK\r\n"), ("GET k", "$1\r\n1\r\n")]);
}

#[test]
fn one_join_address_suffices_after_all_members_move() {
    let mut nodes = start_cluster(&[]);
    wait_until("that all are connected", || all_are_connected(&nodes));
    nodes[0].connect().check(&[("SET k 1", "+OK\r\n")]);
    nodes.iter().for_each(|node| node.signal(Signal::TERM));
    nodes.iter_mut().for_each(|node| drop(node.wait_until_it_ends()));
    nodes.iter_mut().for_each(Server::move_away);
    let peer_address = format!("127.0.0.1:{}", nodes[1].peer_port());
    nodes.iter_mut().for_each(|node| node.start_again_without_waiting(&["--join", &peer_address]));
    nodes.iter_mut().for_each(Server::wait_until_it_answers);
    wait_until("that all are connected", || all_are_connected(&nodes));
    let ports: Vec<String> = nodes.iter().map(|node| format!("127.0.0.1:{}@", node.port())).collect();
    wait_until("that clients are told where they are", || {
        let lines = nodes[2].connect().line("CLUSTER NODES");
        ports.iter().all(|port| lines.contains(port))
    });
    nodes[2].connect().check(&[("GET k", "$1\r\n1\r\n")]);
}

#[test]
fn member_search_skips_the_nodes_own_address() {
    let mut nodes = start_cluster(&[]);
    wait_until("that all are connected", || all_are_connected(&nodes));
    nodes.iter().for_each(|node| node.signal(Signal::TERM));
    nodes.iter_mut().for_each(|node| drop(node.wait_until_it_ends()));
    let join = format!("127.0.0.1:{},127.0.0.2:1", nodes[0].peer_port());
    nodes[0].start_again(&["--join", &join]);
    wait_until("that it looks for the others", || nodes[0].log().contains("127.0.0.2:1: "));
    nodes[0].signal(Signal::TERM);
    let (_, log) = nodes[0].wait_until_it_ends();
    assert!(!log.contains("connected to itself"), "{log}");
}

#[test]
fn member_without_the_secret_reports_why_it_is_isolated() {
    let mut nodes = start_cluster(&["--cluster-secret", "known to all three", "--replicas", "2"]);
    wait_until("that all are connected", || all_are_connected(&nodes));
    nodes[0].signal(Signal::TERM);
    nodes[0].wait_until_it_ends();
    nodes[0].start_again(&["--replicas", "5"]);
    let expected = "do not have the same cluster-secret, and this node was started without one";
    wait_until("that it is told", || nodes[0].http("/health").contains(expected));
    assert!(nodes[0].http("/health").starts_with("HTTP/1.1 200"));
    wait_until("that it is logged", || nodes[0].log().contains(expected));
    let status = annulus(&["status", "--at", &format!("127.0.0.1:{}", nodes[0].port())]).1;
    assert!(status.contains(expected), "{status}");
    assert!(nodes[0].log().contains("the replicas setting is ignored"), "{}", nodes[0].log());
    assert!(nodes[0].connect().line("CONFIG GET replicas").contains("\r\n2\r\n"));
}

#[test]
fn consistency_levels_name_the_data_centres() {
    let mut founder = Server::begin(&["--found", "2", "--dc", "east"]);
    let address = format!("127.0.0.1:{}", founder.peer_port());
    let _other = Server::begin(&["--join", &address, "--dc", "west"]);
    founder.wait_until_it_answers();
    let levels = founder.connect().line("CONSISTENCY LEVELS");
    assert!(levels.contains("1 of 1 replicas in east and 1 of 1 replicas in west"), "{levels}");
}

#[test]
fn joining_a_client_port_is_an_error() {
    let node = Server::start();
    let (code, log) = Server::begin(&["--join", &format!("127.0.0.1:{}", node.port())]).wait_until_it_ends();
    assert!(code == Some(2) && log.contains("the client port + 10000"), "{log}");
}

#[test]
fn running_cluster_admits_a_new_node() {
    let nodes = start_cluster(&[]);
    nodes[0].connect().check(&[("SET k 1", "+OK\r\n")]);
    let mut late = Server::begin(&["--join", &format!("127.0.0.1:{}", nodes[0].peer_port()), "--name", "late"]);
    late.wait_until_it_answers();
    assert_eq!(cluster_info(&late, "cluster_nodes"), "4");
    wait_until("that it answers for keys of others", || late.connect().line("GET k") == "$1\r\n1\r\n");
    assert!(nodes[1].connect().line("RING").contains("late has 0 of its 7"));
}

#[test]
fn restart_rejects_a_new_data_centre_or_duplicate_name() {
    let founder = Server::begin(&["--found", "4", "--name", "first"]);
    let address = format!("127.0.0.1:{}", founder.peer_port());
    let others = (0..3).map(|_| Server::begin(&["--join", &address, "--dc", "dc1", "--weight", "200"]));
    let mut nodes: Vec<Server> = std::iter::once(founder).chain(others).collect();
    nodes.iter_mut().for_each(Server::wait_until_it_answers);
    let name = cluster_info(&nodes[3], "node_name");
    nodes[3].signal(Signal::TERM);
    nodes[3].wait_until_it_ends();
    for (flags, expected) in [
        (["--dc", "paris"], "is in data centre dc1 and cannot move to another: set it to dc1, or leave it unset"),
        (["--name", "first"], "another node is already named first"),
    ] {
        nodes[3].start_again_without_waiting(&flags);
        let (code, log) = nodes[3].wait_until_it_ends();
        assert!(code == Some(2) && log.contains(expected), "{code:?} {log}");
    }
    nodes[3].start_again(&["--zone", "zone2", "--weight", "300"]);
    let log = nodes[3].log();
    assert!(log.contains("zone has changed") && log.contains("change it with RING WEIGHT"), "{log}");
    wait_until("that all know its zone", || {
        nodes.iter().all(|node| node.connect().line("RING NODES").contains("\r\nzone2\r\n"))
    });
    let ring = nodes[0].connect().line("RING NODES");
    assert!(ring.contains("arcs-then\r\n:1024\r\n"), "the only node of its zone gets a replica of every key: {ring}");
    let facts = ["node_name", "node_zone", "node_weight"].map(|name| cluster_info(&nodes[3], name));
    assert_eq!(facts, [&*name, "zone2", "200"]);
    assert!(nodes[3].connect().line("CONFIG GET weight").contains("\r\n200\r\n"));
}

#[test]
fn witness_joins_and_restarts_but_cannot_bootstrap() {
    let (code, log) = Server::begin(&["--found", "1", "--weight", "0"]).wait_until_it_ends();
    assert!(code == Some(2) && log.contains("can only join a cluster"), "{code:?} {log}");
    let nodes = start_cluster_of(2, &[]);
    wait_until("that a write succeeds", || nodes[0].connect().line("SET k 1") == "+OK\r\n");
    let address = format!("127.0.0.1:{}", nodes[0].peer_port());
    let mut witness = Server::begin(&["--join", &address, "--dc", "third", "--weight", "0"]);
    witness.wait_until_it_answers();
    witness.signal(Signal::TERM);
    witness.wait_until_it_ends();
    witness.start_again(&[]);
    assert_eq!(cluster_info(&witness, "node_weight"), "0");
    wait_until("that it answers for keys of others", || witness.connect().line("GET k") == "$1\r\n1\r\n");
}

#[test]
fn empty_node_replaces_a_member_that_lost_its_disk() {
    let mut nodes = start_cluster(&["--dc", "rome"]);
    wait_until("that all are connected", || all_are_connected(&nodes));
    nodes[1].connect().check(&[("SET k 1", "+OK\r\n")]);
    let name = cluster_info(&nodes[0], "node_name");
    nodes[0].signal(Signal::KILL);
    nodes[0].wait_until_it_ends();
    std::fs::remove_dir_all(nodes[0].data()).expect("nobody uses it");
    let address = format!("127.0.0.1:{}", nodes[1].peer_port());
    for dc in ["paris", "dc1"] {
        nodes[0].start_again_without_waiting(&["--join", &address, "--name", &name, "--dc", dc]);
        let (code, log) = nodes[0].wait_until_it_ends();
        assert!(code == Some(2) && log.contains("which is in data centre rome: set dc to rome"), "{code:?} {log}");
    }
    nodes[0].start_again_without_waiting(&["--join", &address, "--name", &name]);
    nodes[0].wait_until_it_answers();
    assert!(nodes[0].log().contains("to be marked down by several members"), "{}", nodes[0].log());
    wait_until("that it has all keys", || nodes[0].connect().line("INFO keyspace").contains("keys=1,"));
    nodes[1].connect().check(&[("SET k 2", "+OK\r\n"), ("GET k", "$1\r\n2\r\n")]);
}

#[test]
fn announced_address_may_differ_from_listen_address() {
    let node =
        Server::with(&["--announce-host", "localhost", "--announce-port", "7001", "--announce-peer-port", "7002"]);
    let mut client = node.connect();
    let lines = client.line("CLUSTER NODES");
    assert!(lines.contains(" 127.0.0.1:7001@7002 myself,master "), "{lines}");
    let slots = client.line("CLUSTER SLOTS");
    assert!(slots.contains(":7001\r\n") && !slots.contains(&format!(":{}\r\n", node.port())), "{slots}");
    assert!(client.line("RING NODES").contains("127.0.0.1:7002"));
}

#[test]
fn join_with_wrong_secret_or_duplicate_name_is_refused() {
    const SECRET: &str = "one that nobody guesses";
    let mut founder = Server::begin(&["--found", "3", "--cluster-secret", SECRET, "--name", "one"]);
    let address = format!("127.0.0.1:{}", founder.peer_port());
    let refused = |flags: &[&str], expected: &str| {
        let mut node = Server::begin(&[&["--join", &address], flags].concat());
        let (code, log) = node.wait_until_it_ends();
        assert_eq!(code, Some(2), "{log}");
        assert!(log.contains(expected), "{log}");
    };
    refused(&["--cluster-secret", "another that nobody knows"], "do not have the same cluster-secret");
    refused(&[], "do not have the same cluster-secret");
    refused(
        &["--cluster-secret", SECRET, "--name", "one"],
        "there is another node called one; give each its own --name",
    );
    // The founder is still waiting, and stops on a signal.
    founder.signal(Signal::TERM);
    let (code, log) = founder.wait_until_it_ends();
    assert_eq!(code, Some(0), "{log}");
    founder.start_again_without_waiting(&["--found", "3", "--cluster-secret", SECRET]);
    let joiner = || Server::begin(&["--join", &address, "--cluster-secret", SECRET]);
    let mut others = [joiner(), joiner()];
    others.iter_mut().for_each(Server::wait_until_it_answers);
    founder.wait_until_it_answers();
    assert_eq!(cluster_info(&founder, "cluster_nodes"), "3");
}

#[test]
fn copy_of_a_running_nodes_data_is_refused() {
    let mut nodes = start_cluster(&[]);
    wait_until("that all are connected", || all_are_connected(&nodes));
    nodes[1].signal(Signal::TERM);
    nodes[1].wait_until_it_ends();
    let mut original = nodes.remove(1);
    nodes.push(original.start_copy());
    nodes[2].wait_until_it_answers();
    wait_until("that the copy has taken over", || all_are_connected(&nodes));
    original.start_again_without_waiting(&[]);
    let (code, log) = original.wait_until_it_ends();
    assert_eq!(code, Some(2), "{log}");
    assert!(log.contains("another process is running as node") && log.contains("was copied"), "{log}");
    let (code, log) = original.start_copy().wait_until_it_ends();
    assert_eq!(code, Some(2), "{log}");
    // Which message it is depends on whether the members answer before the copy's start stops waiting.
    assert!(log.contains("is a copy of a running node's data") || log.contains("was copied"), "{log}");
    nodes[2].connect().check(&[("SET k v", "+OK\r\n")]);
}

#[test]
fn node_of_another_cluster_is_refused() {
    let mut nodes = start_cluster(&[]);
    let outsider = Server::start();
    // The outsider takes over a member's address.
    nodes[0].signal(Signal::KILL);
    nodes[0].wait_until_it_ends();
    let moved = format!("127.0.0.1:{}", nodes[0].peer_port());
    let mut outsider = outsider;
    outsider.signal(Signal::TERM);
    outsider.wait_until_it_ends();
    outsider.start_again(&["--peer-listen", &moved]);
    wait_until("that it is told", || nodes[1].log().contains("different clusters"));
    assert_eq!(cluster_info(&nodes[1], "cluster_nodes_unreachable"), "1");
}
