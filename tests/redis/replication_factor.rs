//! Tests of RING REPLICAS, which changes the replication factor of a running cluster.

use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use rustix::process::Signal;

use crate::bootstrap::{all_are_connected, start_cluster, wait_until};
use crate::command_line::annulus;
use crate::server::{Server, bulks};

const KEYS: usize = 200;

/// The number of keys that `nodes` store together, counting each replica.
fn stored(nodes: &[Server]) -> usize {
    let of_node = |node: &Server| {
        let info = node.connect().line("INFO keyspace");
        let line = info.lines().find_map(|line| line.strip_prefix("db0:keys="));
        line.and_then(|line| line.split(',').next()?.parse().ok()).unwrap_or(0)
    };
    nodes.iter().map(of_node).sum()
}

fn wait_until_stored(nodes: &[Server], replicas: usize) {
    let is_placed = |node: &Server| {
        let ring = node.connect().line("RING");
        ring.contains("moving-arcs\r\n:0\r\n") && ring.contains("progress\r\n*0\r\n")
    };
    let deadline = Instant::now() + Duration::from_secs(180);
    while stored(nodes) != replicas || !nodes.iter().all(is_placed) {
        assert!(Instant::now() < deadline, "{} replicas, not {replicas}: {}", stored(nodes), nodes[0].log());
        thread::sleep(Duration::from_millis(200));
    }
}

/// Sets the flag when a test ends, even by a panic.
struct SetOnDrop<'a>(&'a AtomicBool);

impl Drop for SetOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

#[test]
fn factor_grows_and_shrinks_under_load_without_losing_writes() {
    let mut nodes = start_cluster(&["--replicas", "1"]);
    wait_until("that all are connected", || all_are_connected(&nodes));
    let mut client = nodes[0].connect();
    (0..KEYS).for_each(|key| client.check(&[(&format!("SET k{key} 0"), "+OK\r\n")]));
    let is_over = AtomicBool::new(false);
    let acknowledged = thread::scope(|scope| {
        let writer = scope.spawn(|| {
            let (mut clients, mut acknowledged) = (Vec::from_iter(nodes.iter().map(Server::connect)), [0; KEYS]);
            for step in (1_usize..).take_while(|_| !is_over.load(Ordering::Relaxed)) {
                if clients[step % 3].line(&format!("SET k{} {step}", step % KEYS)) == "+OK\r\n" {
                    acknowledged[step % KEYS] = step;
                }
                thread::sleep(Duration::from_millis(5));
            }
            acknowledged
        });
        let stop = SetOnDrop(&is_over);
        for factor in [3, 1, 3] {
            client.check(&[(&format!("RING REPLICAS {factor}"), "+OK\r\n")]);
            assert_eq!(nodes[1].connect().line("RING REPLICAS"), format!("*2\r\n$3\r\ndc1\r\n:{factor}\r\n"));
            wait_until_stored(&nodes, factor * KEYS);
        }
        drop(stop);
        writer.join().expect("the writer does not panic")
    });
    nodes[2].signal(Signal::KILL);
    nodes[2].wait_until_it_ends();
    for (key, step) in acknowledged.into_iter().enumerate() {
        let reply = client.line(&format!("GET k{key}"));
        let found = reply.lines().nth(1).and_then(|value| value.parse::<usize>().ok());
        assert!(found >= Some(step), "k{key} is {reply}, after {step} was acknowledged");
    }
    nodes[2].start_again(&["--replicas", "1"]);
    assert_eq!(bulks(&nodes[2].connect().line("CONFIG GET replicas")), ["replicas", "3"]);
    nodes[2].wait_until_it_logs("change it with RING REPLICAS");
}

#[test]
fn new_data_centre_gets_its_own_factor() {
    let east = start_cluster(&["--dc", "east"]);
    wait_until("that all are connected", || all_are_connected(&east));
    let mut client = east[0].connect();
    (0..KEYS).for_each(|key| client.check(&[(&format!("SET k{key} v"), "+OK\r\n")]));
    client.check(&[("RING REPLICAS 1 DC west FORCE", "+OK\r\n")]);
    let seed = format!("127.0.0.1:{}", east[1].peer_port());
    let mut west = [(); 2].map(|()| Server::begin(&["--join", &seed, "--dc", "west"]));
    west.iter_mut().for_each(Server::wait_until_it_answers);
    wait_until_stored(&west, KEYS);
    wait_until_stored(&east, 3 * KEYS);
    assert!(west[0].connect().line("INFO cluster").contains("cluster_replicas:1\r\n"));
    assert!(east[2].http("/metrics").contains("\nannulus_replication_factor{dc=\"west\"} 1\n"));
    let (_, status) = annulus(&["status", "--at", &format!("127.0.0.1:{}", east[0].port())]);
    assert!(status.contains("replication factor 3 in east and 1 in west, "), "{status}");
    let plan = client.line("RING PLAN REPLICAS 2 DC west");
    assert!(plan.contains("1024 of 5120 partition replicas would move"), "{plan}");
}

#[test]
fn invalid_factor_is_refused_with_the_reason() {
    let server = Server::with(&["--write-consistency", "THREE"]);
    let mut client = server.connect();
    for (line, text) in [
        ("RING REPLICAS 0", "-ERR the replication factor must be a number from 1 to 15"),
        ("RING REPLICAS 16 DC dc1", "-ERR the replication factor must be a number from 1 to 15"),
        ("RING REPLICAS FORCE", "-ERR syntax error"),
        ("RING REPLICAS 3 DC", "-ERR syntax error"),
        ("RING REPLICAS 5 DC west", "-ERR no data centre is called west; there are dc1; use FORCE"),
        ("RING REPLICAS 2", "-ERR this node's write-consistency is THREE, and a key would have only 2 replicas"),
        ("RING PLAN REPLICAS x", "-ERR the replication factor must be a number from 1 to 15"),
        ("RING PLAN REPLICAS 5 DC west", "-ERR no data centre is called west"),
        ("RING PLAN REPLICAS 2 DC west ADD a b c DC west", "*12\r\n"),
        ("RING REPLICAS", "*2\r\n$3\r\ndc1\r\n:3\r\n"),
        ("RING REPLICAS 2 FORCE", "+OK\r\n"),
    ] {
        let reply = client.line(line);
        assert!(reply.starts_with(text), "{line}: {reply}");
    }
    assert!(server.http("/health").contains("level THREE can never be met: the replication factor is 2"));
}
