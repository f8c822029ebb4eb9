//! Tests that the clients of other nodes do not notice when a node stops gracefully.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use rustix::process::Signal;

use crate::bootstrap::{all_are_connected, start_cluster, wait_until};
use crate::server::Connection;

/// Increments counters that only this client uses, and returns the unexpected replies.
fn count(mut client: Connection, name: &str, (calls, is_done): (&AtomicUsize, &AtomicBool)) -> Vec<String> {
    let numbers = (0..).take_while(|_| !is_done.load(Ordering::Relaxed));
    let unexpected = numbers.filter_map(|number: usize| {
        let reply = client.line(&format!("INCR {name}:{}", number % 20));
        calls.fetch_add(1, Ordering::Relaxed);
        (reply != format!(":{}\r\n", number / 20 + 1)).then_some(reply)
    });
    unexpected.collect()
}

/// The member may have a forwarded write in its queue, which the stop would cut off.
#[test]
fn stopping_node_waits_for_a_stalled_member() {
    let mut nodes = start_cluster(&[]);
    let has_gossip = || nodes[0].connect().line("SENTINEL CKQUORUM any").starts_with("+OK 3 usable");
    wait_until("that the first node has the gossip of all", has_gossip);
    nodes[1].stand_still();
    let begun = Instant::now();
    nodes[0].signal(Signal::TERM);
    nodes[0].wait_until_it_ends();
    assert!(begun.elapsed() >= Duration::from_secs(1));
}

#[test]
fn updates_succeed_while_their_leader_stops() {
    let flags = ["--request-timeout", "5s"];
    let mut nodes = start_cluster(&flags);
    for stopped in 0..nodes.len() {
        wait_until("that all are connected", || all_are_connected(&nodes));
        let (calls, is_done) = (AtomicUsize::new(0), AtomicBool::new(false));
        let wait_for_calls = || {
            let goal = calls.load(Ordering::Relaxed) + 200;
            wait_until("that the clients continue", || calls.load(Ordering::Relaxed) >= goal);
        };
        let unexpected: Vec<String> = std::thread::scope(|scope| {
            let start = |index: usize| {
                let (client, shared) = (nodes[(stopped + 1 + index % 2) % 3].connect(), (&calls, &is_done));
                scope.spawn(move || count(client, &format!("{stopped}:{index}"), shared))
            };
            let clients: Vec<_> = (0..8).map(start).collect();
            wait_for_calls();
            nodes[stopped].signal(Signal::TERM);
            nodes[stopped].wait_until_it_ends();
            wait_for_calls();
            is_done.store(true, Ordering::Relaxed);
            clients.into_iter().flat_map(|client| client.join().unwrap()).collect()
        });
        assert_eq!(unexpected, [""; 0]);
        nodes[stopped].start_again(&flags);
    }
}
