//! Tests that a standalone node serves woken clients before their writer continues. The writer waits only 5 ms for them, so
//! these need simulated time.

use std::time::Duration;

use crate::scenarios::wakeups::info;
use crate::sim::client::PendingReply;
use crate::sim::cluster::Cluster;

/// Starts a node and blocks one client with each command, in order.
fn node_with_blocked_clients(commands: &[&str]) -> (Cluster, Vec<PendingReply>) {
    let mut node = Cluster::with_nodes(1, 1, &[]);
    let mut clients = Vec::new();
    for command in commands {
        clients.push(node.send(0, command));
        node.world.advance(Duration::from_millis(20));
        assert_eq!(info(&mut node, 0, "blocked_clients"), clients.len() as u64);
    }
    (node, clients)
}

/// Runs `writes`, and checks that `keys` are gone for the next batch of the same pipeline. A script starts a batch.
#[track_caller]
fn expect_consumed(node: &mut Cluster, writes: &str, reply: &str, keys: &str) {
    let exists = format!("EVAL \"return redis.call('exists', unpack(KEYS))\" {} {keys}", keys.split(' ').count());
    assert_eq!(node.ask(0, &format!("{writes}\n{exists}")), format!("{reply}:0\r\n"));
}

fn replies(node: &mut Cluster, clients: &[PendingReply]) -> Vec<String> {
    clients.iter().map(|client| node.await_reply(client).unwrap()).collect()
}

#[test]
fn each_element_goes_to_the_client_that_came_first() {
    let (mut node, clients) =
        node_with_blocked_clients(&["BLPOP a b 0", "BRPOP b 0", "BLMPOP 0 2 c b LEFT COUNT 9", "BLPOP b 0"]);
    assert_eq!(node.ask(0, "SADD a x"), ":1\r\n");
    expect_consumed(&mut node, "RPUSH b 1 2 3 4", ":4\r\n", "b");
    let expected = [
        "*2\r\n$1\r\nb\r\n$1\r\n1\r\n",
        "*2\r\n$1\r\nb\r\n$1\r\n4\r\n",
        "*2\r\n$1\r\nb\r\n*2\r\n$1\r\n2\r\n$1\r\n3\r\n",
    ];
    assert_eq!(replies(&mut node, &clients[..3]), expected);
    expect_consumed(&mut node, "RPUSH b 5", ":1\r\n", "b");
    assert_eq!(replies(&mut node, &clients[3..]), ["*2\r\n$1\r\nb\r\n$1\r\n5\r\n"]);
    assert_eq!(info(&mut node, 0, "blocked_clients"), 0);
}

#[test]
fn blocked_clients_see_only_whole_transactions_and_scripts() {
    let (mut node, clients) = node_with_blocked_clients(&["BLPOP l 0", "BLPOP l 0"]);
    let reply = format!("+OK\r\n{}*4\r\n:1\r\n:1\r\n:1\r\n*-1\r\n", "+QUEUED\r\n".repeat(4));
    expect_consumed(&mut node, "MULTI\nRPUSH l a\nDEL l\nRPUSH l b\nBLPOP none 0\nEXEC", &reply, "l");
    let script = "EVAL \"redis.call('rpush','l','c') redis.call('lpop','l') return redis.call('rpush','l','d')\" 0";
    expect_consumed(&mut node, script, ":1\r\n", "l");
    assert_eq!(replies(&mut node, &clients), ["*2\r\n$1\r\nl\r\n$1\r\nb\r\n", "*2\r\n$1\r\nl\r\n$1\r\nd\r\n"]);
}

#[test]
fn blmove_passes_an_element_along_blocked_clients() {
    let commands = ["BLMOVE a b LEFT RIGHT 0", "BRPOPLPUSH b c 0", "BLPOP c 0", "BLMOVE d s LEFT LEFT 0"];
    let (mut node, clients) = node_with_blocked_clients(&commands);
    expect_consumed(&mut node, "RPUSH a x", ":1\r\n", "a b c");
    assert_eq!(node.ask(0, "SET s 1\nRPUSH d y"), "+OK\r\n:1\r\n");
    assert_eq!(node.ask(0, "LLEN d"), ":1\r\n");
    let wrong = "-WRONGTYPE Operation against a key holding the wrong kind of value\r\n";
    assert_eq!(replies(&mut node, &clients), ["$1\r\nx\r\n", "$1\r\nx\r\n", "*2\r\n$1\r\nc\r\n$1\r\nx\r\n", wrong]);
}
