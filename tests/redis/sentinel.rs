//! Tests of SENTINEL. `compat/run sentinel` tests it with real clients.

use std::time::{Duration, Instant};

use rustix::process::Signal;

use crate::bootstrap::{start_cluster, wait_until};
use crate::server::{Connection, Server, bulks, free_ports};
use crate::tls::pki::Pki;

const ASK: &str = "SENTINEL GET-MASTER-ADDR-BY-NAME shop";

fn master_port(node: &Server) -> Option<u16> {
    bulks(&node.connect().line(ASK)).get(1)?.parse().ok()
}

/// Waits until all nodes know each other and name the same master, and returns its index.
fn agreed_master(nodes: &[Server]) -> usize {
    let is_whole = |node: &Server| node.connect().line("SENTINEL CKQUORUM shop").starts_with("+OK 3 usable");
    let agree = || nodes.iter().all(|node| master_port(node) == master_port(&nodes[0]));
    wait_until("that all name one master", || nodes.iter().all(is_whole) && agree());
    nodes.iter().position(|node| Some(node.port()) == master_port(node)).expect("the master is a node")
}

fn subscribe(node: &Server) -> Connection {
    let mut subscriber = node.connect();
    subscriber.line("PSUBSCRIBE [-+]*");
    subscriber
}

/// Returns the next message on `channel` that is about the name `shop`.
fn next_message(subscriber: &mut Connection, channel: &str) -> String {
    loop {
        let mut words = bulks(&String::from_utf8_lossy(&subscriber.reply()));
        if words[2] == channel && words[3].contains("shop ") {
            return words.remove(3);
        }
    }
}

#[test]
fn standalone_node_names_itself_under_any_name() {
    let server = Server::start();
    let mut client = server.connect();
    assert_eq!(bulks(&client.line(ASK)), ["127.0.0.1".to_owned(), server.port().to_string()]);
    let master = bulks(&client.line("SENTINEL MASTER other")).join(" ");
    assert!(master.starts_with(&format!("name other ip 127.0.0.1 port {} runid ", server.port())), "{master}");
    assert!(master.contains(" flags master ") && master.contains(" num-other-sentinels 0 quorum 1 "), "{master}");
    assert!(client.line("SENTINEL MASTERS").starts_with("*1\r\n*38\r\n$4\r\nname\r\n$8\r\nmymaster\r\n"));
    assert_eq!(client.line("SENTINEL MYID"), client.line("CLUSTER MYID"));
    assert!(client.line("SENTINEL FAILOVER shop").starts_with("-ERR SENTINEL FAILOVER is not supported: "));
    client.check(&[
        ("SENTINEL REPLICAS shop", "*0\r\n"),
        ("SENTINEL SENTINELS shop", "*0\r\n"),
        ("SENTINEL MASTER", "-ERR wrong number of arguments for 'sentinel|master' command\r\n"),
        ("SENTINEL none", "-ERR unknown subcommand 'none'. Try SENTINEL HELP.\r\n"),
        ("CONFIG SET sentinel-master-names a,b", "+OK\r\n"),
    ]);
    client.line("HELLO 3");
    assert!(client.line("SENTINEL MASTERS").starts_with("*2\r\n%19\r\n$4\r\nname\r\n$1\r\na\r\n"));
}

#[test]
fn clients_cannot_publish_announcements() {
    let server = Server::start();
    let (mut client, mut subscriber) = (server.connect(), subscribe(&server));
    for channel in ["+switch-master", "+sdown", "-sdown", "+slave", "+sentinel"] {
        let publish = format!("PUBLISH {channel} forged");
        let script = format!("EVAL return(redis.call('PUBLISH','{channel}','forged')) 0");
        for lines in [&[publish.as_str()][..], &[&script], &["MULTI", &publish, "EXEC"]] {
            let replies: String = lines.iter().map(|line| client.line(line)).collect();
            assert!(replies.contains("reserved for Sentinel's announcements"), "{lines:?}: {replies}");
        }
    }
    client.check(&[("PUBLISH +15550100 ordinary", ":1\r\n")]);
    assert_eq!(bulks(&String::from_utf8_lossy(&subscriber.reply()))[3], "ordinary");
}

#[test]
fn starting_node_names_no_master() {
    let mut founder = Server::begin(&["--found", "3"]);
    founder.wait_until_it_listens();
    founder.connect().check(&[(ASK, "*-1\r\n"), ("SENTINEL MASTERS", "*0\r\n")]);
}

#[test]
fn master_changes_only_when_it_fails() {
    let mut nodes = start_cluster(&[]);
    let first = agreed_master(&nodes);
    let (witness, old) = ((first + 1) % 3, nodes[first].port());
    let mut subscriber = subscribe(&nodes[witness]);
    nodes[first].signal(Signal::KILL);
    nodes[first].wait_until_it_ends();
    assert_eq!(next_message(&mut subscriber, "+sdown"), format!("master shop 127.0.0.1 {old}"));
    let switch = next_message(&mut subscriber, "+switch-master");
    let new = master_port(&nodes[witness]).expect("a majority is up");
    assert!(new != old && switch == format!("shop 127.0.0.1 {old} 127.0.0.1 {new}"), "{switch}");
    assert_eq!(nodes[witness].connect().line("SENTINEL SLAVES shop").matches("s_down,slave").count(), 1);

    nodes[first].start_again(&[]);
    assert!(next_message(&mut subscriber, "-sdown").starts_with(&format!("slave 127.0.0.1:{old} ")));
    let second = agreed_master(&nodes);
    assert_eq!(nodes[second].port(), new);

    // A master that hangs closes no connection, so only the announcement makes clients leave it.
    let mut subscriber = subscribe(&nodes[first]);
    nodes[second].stand_still();
    assert!(next_message(&mut subscriber, "+switch-master").starts_with(&format!("shop 127.0.0.1 {new} ")));

    nodes[3 - first - second].signal(Signal::KILL);
    wait_until("that the last node names no master", || master_port(&nodes[first]).is_none());
    let mut alone = nodes[first].connect();
    alone.check(&[("SENTINEL MASTERS", "*0\r\n")]);
    assert!(
        ["MASTER", "CKQUORUM"].iter().all(|it| alone.line(&format!("SENTINEL {it} shop")).starts_with("-NOQUORUM"))
    );
}

/// ioredis stops reconnecting if it receives `+switch-master` while it asks for the new master.
#[test]
fn switch_is_announced_after_clients_have_reconnected() {
    let mut nodes = start_cluster(&[]);
    let first = agreed_master(&nodes);
    let (witness, old) = ((first + 1) % 3, nodes[first].port());
    let mut subscriber = subscribe(&nodes[witness]);
    let killed = Instant::now();
    nodes[first].signal(Signal::KILL);
    nodes[first].wait_until_it_ends();
    wait_until("that another master is named", || master_port(&nodes[witness]).is_some_and(|port| port != old));
    let mut reconnected = nodes[witness].connect();
    reconnected.line("SUBSCRIBE +switch-master");
    assert!(next_message(&mut subscriber, "+switch-master").starts_with(&format!("shop 127.0.0.1 {old} ")));
    assert!(killed.elapsed() >= Duration::from_secs(1));
    assert_eq!(bulks(&reconnected.line("PING")), ["pong", ""]);
}

#[test]
fn sentinel_port_is_only_a_sentinel() {
    let [port, ..] = free_ports();
    let server = Server::with(&["--sentinel-port", &port.to_string()]);
    let mut client = Connection::open(port);
    assert!(client.line("INFO server").contains("redis_mode:sentinel"));
    assert!(client.line("HELLO").contains("sentinel"));
    assert_eq!(bulks(&client.line("ROLE")), ["sentinel"]);
    assert_eq!(bulks(&client.line(ASK))[1], server.port().to_string());
    assert!(client.line("SET k v").starts_with("-ERR unknown command"));
    client.line("PSUBSCRIBE *");
    assert_eq!(server.connect().number("PUBLISH news private"), 0);
    assert_eq!(bulks(&client.line("PING")), ["pong", ""]);
}

#[test]
fn loss_of_the_master_of_another_data_centre_is_announced() {
    let ports = free_ports();
    let begin = |role: &str, index: usize| {
        let flags = format!("{role} --dc dc{index} --sentinel-port {}", ports[index]);
        Server::begin(&flags.split(' ').collect::<Vec<_>>())
    };
    let founder = begin("--found 3", 0);
    let join = format!("--join 127.0.0.1:{}", founder.peer_port());
    let mut nodes = [founder, begin(&join, 1), begin(&join, 2)];
    nodes.iter_mut().for_each(Server::wait_until_it_answers);
    wait_until("that all serve", || nodes[0].connect().line("SENTINEL CKQUORUM shop").starts_with("+OK 3 usable"));
    let mut subscribers = [subscribe(&nodes[0]), Connection::open(ports[0])];
    let sentinels = subscribers[1].line("SENTINEL SENTINELS shop");
    assert!(ports[1..].iter().all(|port| sentinels.contains(&format!("\r\n{port}\r\n"))), "{sentinels}");
    subscribers[1].send_bytes(b"SET a 1\r\nINCR b\r\n");
    (0..2).for_each(|_| assert!(subscribers[1].reply().starts_with(b"-ERR unknown command")));
    subscribers[1].line("PSUBSCRIBE *");
    nodes[2].signal(Signal::KILL);
    let switch = format!("shop 127.0.0.1 {} 127.0.0.1 {}", nodes[2].port(), nodes[0].port());
    for subscriber in &mut subscribers {
        assert_eq!(next_message(subscriber, "+switch-master"), switch);
    }
}

#[test]
fn clients_of_the_tls_port_get_tls_ports() {
    let (pki, tls_ports) = (Pki::new("ca"), free_ports());
    let begin = |role: &str, index: usize| {
        let flags = format!("{role} {} --tls-port {}", pki.flags("node"), tls_ports[index]);
        Server::begin(&flags.split_whitespace().collect::<Vec<_>>())
    };
    let founder = begin("--found 3", 0);
    let join = format!("--join 127.0.0.1:{}", founder.peer_port());
    let mut nodes = [founder, begin(&join, 1), begin(&join, 2)];
    nodes.iter_mut().for_each(Server::wait_until_it_answers);
    let (master, client) = (agreed_master(&nodes), pki.client(Some("app")));
    let witness = (master + 1) % 3;
    let mut stream = client.connect(tls_ports[witness]).unwrap();
    let mut read_until = |request: &str, wanted: &str| {
        std::io::Write::write_all(&mut stream, request.as_bytes()).unwrap();
        let (mut text, mut piece) = (String::new(), [0; 1024]);
        while !text.contains(wanted) {
            let count = std::io::Read::read(&mut stream, &mut piece).unwrap_or_default();
            assert!(count > 0, "no {wanted:?} in {text}");
            text.push_str(&String::from_utf8_lossy(&piece[..count]));
        }
    };
    read_until(&format!("{ASK}\r\n"), &format!("\r\n{}\r\n", tls_ports[master]));
    read_until("SUBSCRIBE +switch-master\r\n", ":1\r\n");
    nodes[master].signal(Signal::TERM);
    read_until("", &format!("shop 127.0.0.1 {} 127.0.0.1 ", tls_ports[master]));
}
