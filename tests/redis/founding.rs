//! Clusters of several processes: founded, started again, and what is refused with what to do about it.

use std::time::{Duration, Instant};

use rustix::process::Signal;

use crate::command_line::annulus;
use crate::server::Server;

const PATIENCE: Duration = Duration::from_secs(30);

/// A founder that waits for three, and two that join it.
pub(crate) fn found(flags: &[&str]) -> Vec<Server> {
    let founder = Server::begin(&[&["--found", "3"], flags].concat());
    let joiner = |host| Server::begin(&[&["--join", &format!("{host}:{}", founder.peer_port())], flags].concat());
    let mut nodes = vec![joiner("127.0.0.1"), joiner("localhost"), founder];
    nodes.iter_mut().for_each(Server::wait_until_it_answers);
    nodes
}

#[track_caller]
pub(crate) fn until(what: &str, done: impl Fn() -> bool) {
    let deadline = Instant::now() + PATIENCE;
    while !done() {
        assert!(Instant::now() < deadline, "{what} never happens");
        std::thread::sleep(Duration::from_millis(20));
    }
}

/// The value of a line of `INFO cluster`.
fn fact(node: &Server, name: &str) -> String {
    let info = node.connect().line("INFO cluster");
    let line = info.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'));
    line.unwrap_or_else(|| panic!("{name} is not told: {info}")).to_owned()
}

pub(crate) fn all_are_connected(nodes: &[Server]) -> bool {
    nodes.iter().all(|node| fact(node, "cluster_nodes_unreachable") == "0")
}

#[test]
fn three_nodes_make_a_cluster_and_every_client_sees_all_of_them() {
    let nodes = found(&[]);
    let clusters: Vec<String> = nodes.iter().map(|node| fact(node, "cluster_id")).collect();
    assert!(clusters.iter().all(|cluster| *cluster == clusters[0]), "{clusters:?}");
    until("that all are connected", || all_are_connected(&nodes));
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
fn nodes_that_are_started_again_need_no_flag_and_find_each_other() {
    let mut nodes = found(&[]);
    let cluster = fact(&nodes[0], "cluster_id");
    until("that all are connected", || all_are_connected(&nodes));
    nodes[2].signal(Signal::KILL);
    nodes[2].wait_until_it_ends();
    until("that the others notice", || fact(&nodes[0], "cluster_nodes_unreachable") == "1");
    let lines = nodes[0].connect().line("CLUSTER NODES");
    assert_eq!((lines.matches(" disconnected").count(), lines.matches(",fail").count()), (1, 1), "{lines}");
    nodes[2].start_again(&[]);
    until("that it is back", || all_are_connected(&nodes));
    for node in &mut nodes {
        node.signal(Signal::TERM);
    }
    for node in &mut nodes {
        assert_eq!(node.wait_until_it_ends().0, Some(0), "{}", node.log());
    }
    let same = ["--join", "127.0.0.1:1"];
    nodes.iter_mut().for_each(|node| node.start_again(&same));
    assert!(nodes[0].log().contains("has a cluster already"), "{}", nodes[0].log());
    until("that all are back", || all_are_connected(&nodes));
    assert_eq!(fact(&nodes[0], "cluster_id"), cluster);
}

#[test]
fn clients_of_redis_cluster_are_sent_to_nodes_that_are_up() {
    let mut nodes = found(&[]);
    until("that all are connected", || all_are_connected(&nodes));
    let dead = nodes.pop().expect("three");
    let port = format!(":{}\r\n", dead.port());
    let mut client = nodes[0].connect();
    assert!(client.line("CLUSTER SLOTS").contains(&port));
    dead.signal(Signal::KILL);
    until("that it is noticed", || fact(&nodes[0], "cluster_nodes_unreachable") == "1");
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
    until("that it is noticed", || fact(&nodes[0], "cluster_nodes_unreachable") == "2");
    let info = client.line("CLUSTER INFO");
    assert!(info.contains("cluster_state:fail") && info.contains("cluster_slots_ok:0"), "{info}");
    client.check(&[("CONSISTENCY WRITE ONE", "+OK\r\n"), ("SET k 1", "+OK\r\n")]);
    until("that it is told", || {
        let health = nodes[0].http("/health");
        // A restart would help nothing, and another node is no better off.
        health.starts_with("HTTP/1.1 200") && health.contains("read needs 2 of 3 replicas, 1 is reachable")
    });
    assert!(nodes[0].http("/metrics").contains("\nannulus_healthy 0\n"));
    let refused = client.line("INCR k");
    assert!(refused.ends_with("needs a majority at any level\r\n"), "{refused}");
    let begun = Instant::now();
    let refused = client.line("FLUSHALL");
    assert!(refused.starts_with('-') && begun.elapsed() < Duration::from_secs(2), "{refused}");
}

#[test]
fn a_node_that_waits_for_others_says_so_to_probes_and_clients() {
    let mut nodes = [Server::begin(&["--found", "3"]), Server::begin(&["--join", "127.0.0.1:1"])];
    for (node, waits_for) in nodes.iter_mut().zip(["1 of the 3 nodes have come", "no node to join answers yet"]) {
        node.wait_until_it_listens();
        assert!(node.http("/live").starts_with("HTTP/1.1 200"));
        until("that it is told what it waits for", || node.http("/health").contains(waits_for));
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
fn members_that_all_have_new_addresses_find_each_other_where_they_joined() {
    let mut nodes = found(&[]);
    until("that all are connected", || all_are_connected(&nodes));
    nodes.iter().for_each(|node| node.signal(Signal::TERM));
    nodes.iter_mut().for_each(|node| drop(node.wait_until_it_ends()));
    // Each comes back where another one was: only by asking can it be known who is where.
    let places: Vec<String> = nodes.iter().map(|node| format!("127.0.0.1:{}", node.peer_port())).collect();
    let join = places.join(",");
    for (index, (node, place)) in nodes.iter_mut().zip(places.iter().cycle().skip(1)).enumerate() {
        let mut flags = vec!["--peer-listen", place.as_str()];
        // One of them searches for nobody: it is found, and told.
        if index > 0 {
            flags.extend(["--join", &join]);
        }
        node.start_again_without_waiting(&flags);
    }
    nodes.iter_mut().for_each(Server::wait_until_it_answers);
    until("that all are connected", || all_are_connected(&nodes));
    for (node, place) in nodes.iter().zip(places.iter().cycle().skip(1)) {
        until("that all know where it is", || {
            nodes.iter().all(|other| {
                let lines = other.connect().line("CLUSTER NODES");
                let port = place.rsplit(':').next().expect("it has a port");
                lines.contains(&format!("127.0.0.1:{}@{port} ", node.port()))
            })
        });
    }
    nodes[0].connect().check(&[("SET k 1", "+OK\r\n"), ("GET k", "$1\r\n1\r\n")]);
}

#[test]
fn one_address_is_enough_for_members_that_have_all_moved() {
    let mut nodes = found(&[]);
    until("that all are connected", || all_are_connected(&nodes));
    nodes[0].connect().check(&[("SET k 1", "+OK\r\n")]);
    nodes.iter().for_each(|node| node.signal(Signal::TERM));
    nodes.iter_mut().for_each(|node| drop(node.wait_until_it_ends()));
    nodes.iter_mut().for_each(Server::move_away);
    let place = format!("127.0.0.1:{}", nodes[1].peer_port());
    nodes.iter_mut().for_each(|node| node.start_again_without_waiting(&["--join", &place]));
    nodes.iter_mut().for_each(Server::wait_until_it_answers);
    until("that all are connected", || all_are_connected(&nodes));
    let ports: Vec<String> = nodes.iter().map(|node| format!("127.0.0.1:{}@", node.port())).collect();
    until("that clients are told where they are", || {
        let lines = nodes[2].connect().line("CLUSTER NODES");
        ports.iter().all(|port| lines.contains(port))
    });
    nodes[2].connect().check(&[("GET k", "$1\r\n1\r\n")]);
}

#[test]
fn who_looks_for_members_leaves_itself_out() {
    let mut nodes = found(&[]);
    until("that all are connected", || all_are_connected(&nodes));
    nodes.iter().for_each(|node| node.signal(Signal::TERM));
    nodes.iter_mut().for_each(|node| drop(node.wait_until_it_ends()));
    let join = format!("127.0.0.1:{},127.0.0.2:1", nodes[0].peer_port());
    nodes[0].start_again(&["--join", &join]);
    until("that it looks for the others", || nodes[0].log().contains("127.0.0.2:1: "));
    nodes[0].signal(Signal::TERM);
    let (_, log) = nodes[0].wait_until_it_ends();
    assert!(!log.contains("connected to itself"), "{log}");
}

#[test]
fn a_member_without_the_secret_says_why_it_is_alone() {
    let mut nodes = found(&["--cluster-secret", "known to all three", "--replicas", "2"]);
    until("that all are connected", || all_are_connected(&nodes));
    nodes[0].signal(Signal::TERM);
    nodes[0].wait_until_it_ends();
    nodes[0].start_again(&["--replicas", "5"]);
    let told = "do not have the same cluster-secret, and this one was started without any";
    until("that it is told", || nodes[0].http("/health").contains(told));
    assert!(nodes[0].http("/health").starts_with("HTTP/1.1 200"));
    until("that it is logged", || nodes[0].log().contains(told));
    let status = annulus(&["status", "--at", &format!("127.0.0.1:{}", nodes[0].port())]).1;
    assert!(status.contains(told), "{status}");
    assert!(nodes[0].log().contains("keys keep their number of copies"), "{}", nodes[0].log());
    assert!(nodes[0].connect().line("CONFIG GET replicas").contains("\r\n2\r\n"));
}

#[test]
fn levels_are_explained_with_the_names_of_the_data_centres() {
    let mut founder = Server::begin(&["--found", "2", "--dc", "east"]);
    let address = format!("127.0.0.1:{}", founder.peer_port());
    let _other = Server::begin(&["--join", &address, "--dc", "west"]);
    founder.wait_until_it_answers();
    let levels = founder.connect().line("CONSISTENCY LEVELS");
    assert!(levels.contains("1 of 1 replicas in east and 1 of 1 replicas in west"), "{levels}");
}

#[test]
fn a_client_port_is_no_place_to_join() {
    let node = Server::start();
    let (code, log) = Server::begin(&["--join", &format!("127.0.0.1:{}", node.port())]).wait_until_it_ends();
    assert!(code == Some(2) && log.contains("that for clients + 10000"), "{log}");
}

#[test]
fn a_cluster_that_runs_takes_another_node_in() {
    let nodes = found(&[]);
    nodes[0].connect().check(&[("SET k 1", "+OK\r\n")]);
    let mut late = Server::begin(&["--join", &format!("127.0.0.1:{}", nodes[0].peer_port()), "--name", "late"]);
    late.wait_until_it_answers();
    assert_eq!(fact(&late, "cluster_nodes"), "4");
    until("that it answers for keys of others", || late.connect().line("GET k") == "$1\r\n1\r\n");
    assert!(nodes[1].connect().line("RING").contains("late has 0 of the 7"));
}

#[test]
fn a_node_that_calls_itself_something_else_is_told_what_cannot_be() {
    let founder = Server::begin(&["--found", "4", "--name", "first"]);
    let address = format!("127.0.0.1:{}", founder.peer_port());
    let others = (0..3).map(|_| Server::begin(&["--join", &address, "--dc", "dc1", "--weight", "200"]));
    let mut nodes: Vec<Server> = std::iter::once(founder).chain(others).collect();
    nodes.iter_mut().for_each(Server::wait_until_it_answers);
    let name = fact(&nodes[3], "node_name");
    nodes[3].signal(Signal::TERM);
    nodes[3].wait_until_it_ends();
    for (flags, told) in [
        (["--dc", "paris"], "is in data centre dc1 and cannot go to another: set it to dc1, or leave it out"),
        (["--name", "first"], "another node is called first"),
    ] {
        nodes[3].start_again_without_waiting(&flags);
        let (code, log) = nodes[3].wait_until_it_ends();
        assert!(code == Some(2) && log.contains(told), "{code:?} {log}");
    }
    nodes[3].start_again(&["--zone", "zone2", "--weight", "300"]);
    let log = nodes[3].log();
    assert!(log.contains("in another zone now") && log.contains("change it with RING WEIGHT"), "{log}");
    until("that all know its zone", || {
        nodes.iter().all(|node| node.connect().line("RING NODES").contains("\r\nzone2\r\n"))
    });
    let ring = nodes[0].connect().line("RING NODES");
    assert!(ring.contains("arcs-then\r\n:1024\r\n"), "the only node of its zone gets a replica of every key: {ring}");
    let facts = ["node_name", "node_zone", "node_weight"].map(|name| fact(&nodes[3], name));
    assert_eq!(facts, [&*name, "zone2", "200"]);
    assert!(nodes[3].connect().line("CONFIG GET weight").contains("\r\n200\r\n"));
}

#[test]
fn an_empty_node_takes_the_place_of_a_member_whose_disk_is_lost() {
    let mut nodes = found(&[]);
    until("that all are connected", || all_are_connected(&nodes));
    nodes[1].connect().check(&[("SET k 1", "+OK\r\n")]);
    let name = fact(&nodes[0], "node_name");
    nodes[0].signal(Signal::KILL);
    nodes[0].wait_until_it_ends();
    std::fs::remove_dir_all(nodes[0].data()).expect("nobody uses it");
    let address = format!("127.0.0.1:{}", nodes[1].peer_port());
    nodes[0].start_again_without_waiting(&["--join", &address, "--name", &name]);
    nodes[0].wait_until_it_answers();
    assert!(nodes[0].log().contains("to be known as down by several members"), "{}", nodes[0].log());
    until("that it has all keys", || nodes[0].connect().line("INFO keyspace").contains("keys=1,"));
    nodes[1].connect().check(&[("SET k 2", "+OK\r\n"), ("GET k", "$1\r\n2\r\n")]);
}

#[test]
fn a_node_may_be_reached_elsewhere_than_it_listens() {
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
fn nodes_with_another_secret_or_the_same_name_are_told() {
    const SECRET: &str = "one that nobody guesses";
    let mut founder = Server::begin(&["--found", "3", "--cluster-secret", SECRET, "--name", "one"]);
    let address = format!("127.0.0.1:{}", founder.peer_port());
    let refused = |flags: &[&str], told: &str| {
        let mut node = Server::begin(&[&["--join", &address], flags].concat());
        let (code, log) = node.wait_until_it_ends();
        assert_eq!(code, Some(2), "{log}");
        assert!(log.contains(told), "{log}");
    };
    refused(&["--cluster-secret", "another that nobody knows"], "do not have the same cluster-secret");
    refused(&[], "do not have the same cluster-secret");
    refused(
        &["--cluster-secret", SECRET, "--name", "one"],
        "there is another node called one; give each its own --name",
    );
    // It still waits, and can be told to stop.
    founder.signal(Signal::TERM);
    let (code, log) = founder.wait_until_it_ends();
    assert_eq!(code, Some(0), "{log}");
    founder.start_again_without_waiting(&["--found", "3", "--cluster-secret", SECRET]);
    let joiner = || Server::begin(&["--join", &address, "--cluster-secret", SECRET]);
    let mut others = [joiner(), joiner()];
    others.iter_mut().for_each(Server::wait_until_it_answers);
    founder.wait_until_it_answers();
    assert_eq!(fact(&founder, "cluster_nodes"), "3");
}

#[test]
fn of_two_processes_on_copies_of_one_directory_the_one_that_is_up_stays() {
    let mut nodes = found(&[]);
    until("that all are connected", || all_are_connected(&nodes));
    nodes[1].signal(Signal::TERM);
    nodes[1].wait_until_it_ends();
    let mut original = nodes.remove(1);
    nodes.push(original.start_copy());
    nodes[2].wait_until_it_answers();
    until("that the copy has taken over", || all_are_connected(&nodes));
    original.start_again_without_waiting(&[]);
    let (code, log) = original.wait_until_it_ends();
    assert_eq!(code, Some(2), "{log}");
    assert!(log.contains("another process runs as node") && log.contains("was copied"), "{log}");
    let (code, log) = original.start_copy().wait_until_it_ends();
    assert_eq!(code, Some(2), "{log}");
    // Which message it is depends on whether the members answer before the copy's start stops waiting.
    assert!(log.contains("is a copy of the data of a node that is up") || log.contains("was copied"), "{log}");
    nodes[2].connect().check(&[("SET k v", "+OK\r\n")]);
}

#[test]
fn a_node_of_another_cluster_is_not_talked_to() {
    let mut nodes = found(&[]);
    let stranger = Server::start();
    // It comes to stand where a member was.
    nodes[0].signal(Signal::KILL);
    nodes[0].wait_until_it_ends();
    let moved = format!("127.0.0.1:{}", nodes[0].peer_port());
    let mut stranger = stranger;
    stranger.signal(Signal::TERM);
    stranger.wait_until_it_ends();
    stranger.start_again(&["--peer-listen", &moved]);
    until("that it is told", || nodes[1].log().contains("cannot talk"));
    assert_eq!(fact(&nodes[1], "cluster_nodes_unreachable"), "1");
}
