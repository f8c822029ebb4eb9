//! Tests of the wake-ups of clients that block on streams: one for each entry and group, and none is missed.

use crate::bootstrap::wait_until;
use crate::everywhere::connected_cluster;
use crate::server::{Connection, Server};

fn run_cases(nodes: &[Server]) {
    an_entry_wakes_one_consumer_of_each_group(nodes);
    remaining_entries_go_to_the_next_consumers(nodes);
    a_consumer_that_leaves_passes_its_wakeup_on(nodes);
}

#[test]
fn on_one_node() {
    run_cases(&[Server::start()]);
}

#[test]
fn through_three_nodes() {
    run_cases(&connected_cluster(&["--request-timeout", "20s"]));
}

/// The sum of a field of INFO over all nodes.
fn total(nodes: &[Server], field: &str) -> usize {
    let value = |node: &Server| {
        let info = node.connect().line("INFO");
        info.lines().find_map(|line| line.strip_prefix(field)?.strip_prefix(':')?.parse::<usize>().ok()).unwrap_or(0)
    };
    nodes.iter().map(value).sum()
}

fn send(client: &mut Connection, line: &str) {
    client.send(&line.split(' ').map(str::as_bytes).collect::<Vec<_>>());
}

/// Blocks a client on each command, through the nodes in turn.
fn block(nodes: &[Server], lines: impl Iterator<Item = String>) -> Vec<Connection> {
    let start = |(line, node): (String, &Server)| {
        let mut client = node.connect();
        send(&mut client, &line);
        client
    };
    let clients: Vec<Connection> = lines.zip(nodes.iter().cycle()).map(start).collect();
    until_blocked(nodes, clients.len());
    clients
}

fn until_blocked(nodes: &[Server], count: usize) {
    wait_until(&format!("that {count} clients are blocked"), || total(nodes, "blocked_clients") == count);
}

fn an_entry_wakes_one_consumer_of_each_group(nodes: &[Server]) {
    let (groups, consumers, readers, entries) = (3, 12, 10, 8);
    let mut writer = nodes[0].connect();
    (0..groups).for_each(|group| writer.check(&[(&format!("XGROUP CREATE s g{group} $ MKSTREAM"), "+OK\r\n")]));
    let read = |index| format!("XREADGROUP GROUP g{} c{index} COUNT 1 BLOCK 0 STREAMS s >", index / consumers);
    let lines = (0..groups * consumers).map(read).chain(vec!["XREAD BLOCK 0 STREAMS other s $ $".to_owned(); readers]);
    let clients = block(nodes, lines);
    let before = total(nodes, "client_wakeups");
    // The entries are long enough for the stream to be split on the way.
    for entry in 1..=entries {
        writer.line(&format!("XADD s {entry}-1 field {}", "v".repeat(300)));
        until_blocked(nodes, groups * (consumers - entry));
        writer.send_bytes(format!("XACK s g0 {entry}-1\r\n").repeat(2).as_bytes());
        assert_eq!([writer.reply(), writer.reply()], [b":1\r\n", b":0\r\n"]);
        writer.line(&format!("XCLAIM s g1 other 0 {entry}-1"));
        writer.line("XTRIM s MAXLEN 6");
    }
    let (woken, served) = (total(nodes, "client_wakeups") - before, groups * entries + readers);
    // In a cluster, further nodes are woken while the first is slow. The simulation checks the upper bound there.
    let most = if nodes.len() == 1 { served } else { usize::MAX };
    assert!((served..=most).contains(&woken), "{woken} wake-ups for {served} replies");
    drop(clients);
    until_blocked(nodes, 0);
}

fn remaining_entries_go_to_the_next_consumers(nodes: &[Server]) {
    let mut writer = nodes[0].connect();
    writer.check(&[("XGROUP CREATE a g $ MKSTREAM", "+OK\r\n"), ("XGROUP CREATE b g $ MKSTREAM", "+OK\r\n")]);
    let clients =
        block(nodes, (0..9).map(|index| format!("XREADGROUP GROUP g c{index} COUNT 2 BLOCK 0 STREAMS a b > >")));
    writer.line("MULTI");
    (1..=5).for_each(|entry| drop(writer.line(&format!("XADD a {entry}-1 f v"))));
    writer.line("XADD b 1-1 f v");
    writer.line("EXEC");
    until_blocked(nodes, 5);
    writer.check(&[("XGROUP SETID a g 1-1", "+OK\r\n")]);
    until_blocked(nodes, 3);
    writer.check(&[("XGROUP DESTROY b g", ":1\r\n")]);
    until_blocked(nodes, 0);
    drop(clients);
}

/// The first consumer leaves between the write and its own attempt, or is served from its other stream.
fn a_consumer_that_leaves_passes_its_wakeup_on(nodes: &[Server]) {
    let (mut writer, last) = (nodes[0].connect(), &nodes[nodes.len() - 1]);
    writer.check(&[("XGROUP CREATE c g $ MKSTREAM", "+OK\r\n"), ("XGROUP CREATE d g $ MKSTREAM", "+OK\r\n")]);
    for exit in ["CLIENT KILL ID %", "CLIENT UNBLOCK % TIMEOUT", "CLIENT UNBLOCK % ERROR", "XADD d * f v"] {
        let (mut first, mut second) = (nodes[0].connect(), last.connect());
        let exit = exit.replace('%', &first.number("CLIENT ID").to_string());
        send(&mut first, "XREADGROUP GROUP g first COUNT 1 BLOCK 0 STREAMS c d > >");
        until_blocked(nodes, 1);
        send(&mut second, "XREADGROUP GROUP g second BLOCK 0 STREAMS c >");
        until_blocked(nodes, 2);
        for line in ["MULTI", "XADD d * f v", "XADD c * f v", "XADD c * f v", &exit, "EXEC"] {
            assert!(!writer.line(line).starts_with('-'), "{line}");
        }
        assert!(second.reply().starts_with(b"*1\r\n*2\r\n$1\r\nc\r\n"), "{exit}");
        until_blocked(nodes, 0);
        assert!(writer.line("XINFO GROUPS c").ends_with("lag\r\n:0\r\n"), "{exit}");
        writer.check(&[("XGROUP SETID d g $", "+OK\r\n")]);
    }
}
