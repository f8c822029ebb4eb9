//! Tests that transactions succeed through every node while replicas of their keys, or of their logs, are quarantined.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use annulus_base::types::{Database, PartitionId, PartitionLayout, slot_of};
use annulus_kv::ledger::Ledger;

use crate::scenarios::damaged_tables::SETTINGS;
use crate::scenarios::key_locks_cluster::incr_both;
use crate::sim::cluster::Cluster;
use crate::sim::faults::Fault;

const SECOND: Duration = Duration::from_secs(1);
/// The partitions below this number include all whose logs others share.
const SHARED_LOGS: u16 = 512;

/// Commands on the unused keys `#` and `#2`, with their replies.
const ONE_KEY: [(&str, &str); 4] = [
    ("DEL #", ":0\r\n"),
    ("EVAL \"return redis.call('INCR', KEYS[1])\" 1 #", ":1\r\n"),
    ("MULTI\nINCR #\nEXPIRE # 99\nEXEC", "+OK\r\n+QUEUED\r\n+QUEUED\r\n*2\r\n:1\r\n:1\r\n"),
    ("INCR #", ":1\r\n"),
];
const TWO_KEYS: [(&str, &str); 2] = [("MSET # 1 #2 2", "+OK\r\n"), ("MSETNX # 1 #2 2", ":1\r\n")];

fn partition_of(key: &str) -> PartitionId {
    PartitionLayout::default().partition_of(slot_of(Database(0), key.as_bytes()))
}

impl Cluster {
    /// Restarts `node` as after a restore, of which the partitions that are `is_intact` have been repaired.
    fn restart_quarantined(&mut self, node: usize, is_intact: impl Fn(u16) -> bool) {
        let ledger = Ledger::open(Arc::new(self.stop_for_damage(node)), Path::new("/data")).unwrap();
        ledger.mark_restored(1).unwrap();
        let partitions = 0..PartitionLayout::default().partitions();
        let intact = partitions.filter(|partition| is_intact(*partition)).map(PartitionId).collect();
        ledger.update(|facts| facts.intact = intact).unwrap();
        drop(ledger);
        self.inject(Fault::Start(node));
    }

    /// Sends each of `forms` through each of `nodes` several times and all at once, so that they share batches.
    #[track_caller]
    pub(super) fn expect_replies(
        &mut self,
        nodes: &[usize],
        forms: &[(&str, &str)],
        keys: &mut impl Iterator<Item = String>,
    ) {
        let mut sent = Vec::new();
        for node in nodes.repeat(4) {
            for (form, expected) in forms {
                let command = form.replace('#', &keys.next().unwrap());
                sent.push((self.send(node, &command), node, command, *expected));
            }
        }
        for (pending, node, command, expected) in sent {
            assert_eq!(self.await_reply(&pending).as_deref(), Some(expected), "{command} on {node}");
        }
    }

    #[track_caller]
    pub(super) fn expect_transactions(&mut self, nodes: &[usize], keys: &mut impl Iterator<Item = String>) {
        self.expect_replies(nodes, &[&ONE_KEY[..], &TWO_KEYS].concat(), keys);
    }
}

pub(super) fn unused_keys() -> impl Iterator<Item = String> {
    (0..).map(|number| format!("key{number}:"))
}

#[test]
fn clients_notice_nothing_from_the_start_of_a_quarantine_to_its_end() {
    for (count, intact) in [(3, 0), (3, SHARED_LOGS), (5, 0), (5, SHARED_LOGS)] {
        let mut cluster = Cluster::with_nodes(count, 9240, SETTINGS);
        let nodes = cluster.nodes();
        let mut keys = unused_keys();
        cluster.expect_transactions(&nodes, &mut keys);
        cluster.world.advance(SECOND);
        cluster.restart_quarantined(1, |partition| partition < intact);
        cluster.wait_for_all();
        let mut rounds = 0;
        while cluster.is_quarantined(1) {
            cluster.expect_transactions(&nodes, &mut keys);
            cluster.world.advance(SECOND);
            rounds += 1;
            assert!(rounds < 60, "{}", cluster.ask(1, "RING"));
        }
        assert!(rounds > 1, "{count} nodes, {intact} intact partitions");
        cluster.expect_transactions(&nodes, &mut keys);
    }
}

/// The executor of the global log is quarantined too, and every batch has keys for which some replica does not count.
#[test]
fn each_node_may_be_quarantined_for_other_partitions() {
    let mut trio = Cluster::with_nodes(3, 9241, SETTINGS);
    let mut keys = unused_keys();
    assert_eq!(trio.ask(0, &incr_both("a", "b")), ":1\r\n");
    trio.world.advance(SECOND);
    (0..3).for_each(|node| trio.restart_quarantined(node, |partition| usize::from(partition % 3) != node));
    trio.wait_for_all();
    trio.world.advance(SECOND);
    trio.expect_transactions(&[0, 1, 2], &mut keys);
    assert_eq!(trio.ask(0, &incr_both("a", "b")), ":2\r\n");
    assert!((0..3).all(|node| trio.is_quarantined(node)));
}

#[test]
fn repaired_partitions_do_not_depend_on_a_log_that_waits_for_a_dead_node() {
    let mut trio = Cluster::with_nodes(3, 9242, SETTINGS);
    trio.stop_for_damage(2);
    trio.restart_quarantined(1, |partition| partition >= SHARED_LOGS);
    trio.world.advance(10 * SECOND);
    trio.expect_replies(&[0, 1], &ONE_KEY, &mut unused_keys().filter(|key| partition_of(key).0 >= SHARED_LOGS));
    let key = unused_keys().find(|key| partition_of(key).0 < SHARED_LOGS).unwrap();
    let reply = trio.ask(0, &format!("DEL {key}"));
    assert!(reply.starts_with("-UNAVAILABLE") && reply.contains("RING UNQUARANTINE"), "{reply}");
}
