//! Tests of `cluster-mode` in a cluster, and of the answers that clients combine from several nodes.

use rustix::process::Signal;

use crate::bootstrap::{start_cluster, start_cluster_of, wait_until};
use crate::server::{Server, bulks};

fn scan(node: &Server, options: &str) -> Vec<String> {
    let mut client = node.connect();
    let mut cursor = "0".to_owned();
    let mut keys = Vec::new();
    loop {
        let reply = client.line(&format!("SCAN {cursor} {options}"));
        cursor = bulks(&reply).remove(0);
        keys.extend(bulks(reply.splitn(4, "\r\n").last().expect("a page")));
        if cursor == "0" {
            keys.sort();
            return keys;
        }
    }
}

fn total_size(nodes: &[Server]) -> i64 {
    nodes.iter().map(|node| node.connect().number("DBSIZE")).sum()
}

fn assert_each_key_once(nodes: &[Server], keys: &[String]) {
    wait_until("that the sizes add up", || total_size(nodes) == keys.len() as i64);
    let mut all = Vec::new();
    for node in nodes {
        let mut own = bulks(&node.connect().line("KEYS *"));
        own.sort();
        assert_eq!(scan(node, "COUNT 3"), own);
        assert_eq!(scan(node, "TYPE string"), own);
        assert_eq!(scan(node, "SCOPE CLUSTER"), keys);
        all.extend(own);
    }
    all.sort();
    assert_eq!(all, keys);
}

fn wait_until_all_are_linked(nodes: &[Server]) {
    let is_linked = |node: &Server| node.connect().line("CLUSTER NODES").matches(" connected").count() == nodes.len();
    wait_until("that all nodes reach each other", || nodes.iter().all(is_linked));
}

#[test]
fn shards_of_three_nodes_add_up_to_the_cluster() {
    check_shards(3);
}

#[test]
fn shards_of_five_nodes_add_up_to_the_cluster() {
    check_shards(5);
}

fn check_shards(size: usize) {
    let mut nodes = start_cluster_of(size, &["--cluster-mode", "sharded", "--notify-keyspace-events", "EA"]);
    wait_until_all_are_linked(&nodes);
    let mut subscribers: Vec<_> = nodes.iter().map(Server::connect).collect();
    for subscriber in &mut subscribers {
        subscriber.line("SUBSCRIBE __keyevent@0__:set");
    }
    let mut client = nodes[0].connect();
    assert!(client.line("PUBSUB NUMSUB __keyevent@0__:set").ends_with(":1\r\n"));
    let keys: Vec<String> = (10..60).map(|index| format!("key{index}")).collect();
    keys.iter().for_each(|key| assert_eq!(client.line(&format!("SET {key} v")), "+OK\r\n"));
    assert_each_key_once(&nodes, &keys);
    for (node, subscriber) in nodes.iter().zip(&mut subscribers) {
        let own = scan(node, "COUNT 100");
        let mut events: Vec<_> =
            own.iter().map(|_| bulks(&String::from_utf8_lossy(&subscriber.reply())).remove(2)).collect();
        events.sort();
        assert_eq!(events, own);
    }
    assert_eq!(client.number("PUBLISH __keyevent@0__:set all"), size as i64);
    assert_eq!(client.number("EVAL return(redis.call('DBSIZE')) 0"), 50);
    assert_eq!(bulks(&client.line("CONFIG GET cluster-enabled"))[1], "yes");

    nodes[2].signal(Signal::KILL);
    nodes[2].wait_until_it_ends();
    drop(nodes.remove(2));
    assert_each_key_once(&nodes, &keys);
}

#[test]
fn cluster_mode_changes_on_all_nodes_and_outlasts_a_restart() {
    const OK: &str = "+OK\r\n";
    let is_standalone = |node: &Server| node.connect().line("INFO server").contains("\r\nredis_mode:standalone\r\n");
    let mut nodes = start_cluster(&[]);
    wait_until_all_are_linked(&nodes);
    let mut client = nodes[0].connect();
    let keys: Vec<String> = (10..30).map(|index| format!("key{index}")).collect();
    keys.iter().for_each(|key| assert_eq!(client.line(&format!("SET {key} v")), OK));

    client.check(&[("RING CONFIG SET cluster-mode sharded", OK), ("CONFIG SET cluster-enabled yes", OK)]);
    assert_each_key_once(&nodes, &keys);
    let refused = client.line("CONFIG SET cluster-enabled no");
    assert!(refused.contains("immutable config; use RING CONFIG SET cluster-mode"), "{refused}");

    client.check(&[
        ("RING CONFIG SET cluster-mode no", OK),
        ("CLUSTER INFO", "-ERR This instance has cluster support disabled\r\n"),
    ]);
    wait_until("that all nodes follow", || nodes.iter().all(is_standalone));
    nodes.iter().for_each(|node| assert_eq!(scan(node, "COUNT 3"), keys));

    nodes[1].signal(Signal::KILL);
    nodes[1].wait_until_it_ends();
    nodes[1].start_again(&["--cluster-mode", "yes"]);
    assert!(is_standalone(&nodes[1]));
    client.check(&[("RING CONFIG RESET cluster-mode", OK)]);
    wait_until("that all nodes return to their own mode", || !nodes.iter().any(is_standalone));
}

#[test]
fn ring_nodes_shows_the_leader_of_each_group() {
    let nodes = start_cluster_of(6, &[]);
    wait_until_all_are_linked(&nodes);
    let mut client = nodes[0].connect();
    let led = |reply: String| {
        let counts = reply.split("first-of\r\n:").skip(1).map(|rest| rest.lines().next().unwrap().parse().unwrap());
        Vec::<u64>::from_iter(counts.filter(|count| *count > 0))
    };
    assert_eq!(led(client.line("RING NODES")).len(), 6);
    client.check(&[("RING CONFIG SET cluster-mode no", "+OK\r\n")]);
    assert_eq!(led(client.line("RING NODES")), [512, 512]);
}

#[test]
fn client_list_includes_the_workers_of_other_nodes() {
    let nodes = start_cluster(&[]);
    let mut clients = [nodes[0].connect(), nodes[1].connect(), nodes[1].connect()];
    for (client, name) in clients.iter_mut().zip(["bull:cQ==", "bull:cQ==:w:far", "other"]) {
        client.line(&format!("CLIENT SETNAME {name}"));
    }
    let list = || nodes[0].connect().line("CLIENT LIST");
    wait_until("that both workers are listed", || list().matches(" name=bull:").count() == 2);
    let list = list();
    assert!(!list.contains(" name=other "), "{list}");
    let remote = list.lines().find(|line| line.contains(" node=")).unwrap();
    let id = remote.split(['=', ' ']).nth(1).unwrap();
    assert_eq!(clients[0].number(&format!("CLIENT KILL ID {id} SKIPME no")), 0);
    assert!(!clients[0].line("CLIENT LIST TYPE normal").contains(" node="));
}
