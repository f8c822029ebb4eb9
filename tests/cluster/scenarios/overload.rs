//! Tests of peer connections that have more requests than they serve at a time.

use annulus_kv::thresholds::Threshold;

use crate::scenarios::key_locks_cluster::{SECOND, find_key};
use crate::sim::faults::Fault;
use crate::sim::machine::CrashKind;
use crate::sim::trio::Trio;

/// Each command needs the other node's answers, and the commands alone exceed what a connection serves.
#[test]
fn commands_that_two_nodes_forward_to_each_other_do_not_block_their_writes() {
    let limit = Threshold::ServedBytes.least();
    Threshold::ServedBytes.set(limit);
    let mut trio = Trio::found(6801);
    trio.world.advance(10 * SECOND);
    let tags = [0, 1].map(|leader| find_key(&mut trio, |list| list[0] == leader));
    trio.inject(Fault::Die(2, CrashKind::Kill));
    trio.world.advance(2 * SECOND);
    let value = "x".repeat(limit / 4);
    let mut pending = Vec::new();
    for client in 0..56 {
        let tag = tags[client % 2].trim_matches(['{', '}']);
        pending.push(trio.send(1 - client % 2, &format!("HSET {{{tag}}}{client} body {value}")));
    }
    let replies: Vec<_> = pending.iter().map(|pending| trio.await_reply(pending).unwrap()).collect();
    drop(trio);
    Threshold::ServedBytes.set(Threshold::ServedBytes.production());
    assert_eq!(replies, [":1\r\n"; 56]);
}
