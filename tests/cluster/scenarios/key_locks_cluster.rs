//! A cluster for the tests of key locks, in which a transaction can be stopped at each of its steps.
//!
//! A majority of the global log's acceptors stores neither key, so that the links of one can be held without the other's.
//! The five acceptors are `log`, `other` and the last of `replicas`.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use annulus_base::types::{Database, slot_of};
use annulus_model::ring::{Topology, TopologyChange};

use crate::sim::client::PendingReply;
use crate::sim::cluster::{Cluster, Overrides};
use crate::sim::cluster_shape::SETTLE_TIME;
use crate::sim::faults::{Fault, node_name};
use crate::sim::machine::CrashKind;

pub(crate) const MS: Duration = Duration::from_millis(1);
pub(crate) const SECOND: Duration = Duration::from_secs(1);
/// Enough for a few round trips and fsyncs, and too short for any failover.
pub(crate) const STEP: Duration = Duration::from_millis(30);

/// With seven, the nodes outside `log` are a majority and can confirm a restarted node.
const NODES: usize = 7;
/// Always gives the same ring.
const SEED: u64 = 1300;
/// A key in slot 0, whose replicas lead the global log.
pub(crate) const KEY_IN_FIRST_SLOT: &str = "06S";
const INCR_BOTH: &str = "\"redis.call('incr',KEYS[1]) return redis.call('incr',KEYS[2])\"";

/// Seven nodes with two keys in different partitions. Both keys start at 1.
pub(crate) struct LockCluster {
    pub(crate) cluster: Cluster,
    /// The first leader candidates of the global log. The first is its executor.
    pub(crate) log: [usize; 3],
    /// The seventh node.
    pub(crate) other: usize,
    /// The preference list of `x`.
    pub(crate) replicas: [usize; 3],
    /// A hash tag, so that appending to it gives further keys of its partition.
    pub(crate) x: String,
    /// Likewise. It has the replicas of `x`, and the second of those is its leader.
    pub(crate) y: String,
}

pub(crate) fn topology_of(cluster: &mut Cluster, node: usize) -> Arc<Topology> {
    cluster.world.with_coordinator(node_name(node), |coordinator| async move {
        Arc::clone(&coordinator.cluster().unwrap().view().topology)
    })
}

/// Whether the partition of `key` is moving to `node`.
pub(crate) fn is_moving_to(cluster: &mut Cluster, node: usize, key: &str) -> bool {
    let slot = slot_of(Database(0), key.as_bytes());
    cluster.world.with_coordinator(node_name(node), move |coordinator| async move {
        let own = coordinator.cluster().unwrap();
        let topology = &own.view().topology;
        topology.partition(topology.layout().partition_of(slot)).is_pending(own.me())
    })
}

/// Makes `nodes` the voters, and waits until the global log has followed.
fn set_voters(cluster: &mut Cluster, nodes: [usize; 5]) {
    let topology = topology_of(cluster, 0);
    let voters = nodes.map(|node| topology.find_member(node_name(node)).unwrap().number).to_vec();
    cluster.world.with_coordinator(node_name(0), |coordinator| async move {
        coordinator.cluster().unwrap().members().propose(TopologyChange::Voters(voters)).await.unwrap();
    });
    cluster.world.advance(SECOND);
    assert_eq!(topology_of(cluster, 0).global_log_move(), None);
}

pub(crate) fn preference_list(cluster: &mut Cluster, key: &str) -> [usize; 3] {
    let reply = cluster.ask(0, &format!("RING KEY {key}"));
    let position = |node: usize| reply.find(&format!("\r\n{}\r\n", node_name(node)));
    let mut list: Vec<usize> = (0..NODES).filter(|node| position(*node).is_some()).collect();
    list.sort_by_key(|node| position(*node));
    list.try_into().unwrap()
}

/// The nodes of a cluster of five, starting with the preference list of `key`.
pub(crate) fn replicas_first(cluster: &mut Cluster, key: &str) -> [usize; 5] {
    let replicas = preference_list(cluster, key);
    let others = (0..5).filter(|node| !replicas.contains(node));
    replicas.into_iter().chain(others).collect::<Vec<_>>().try_into().unwrap()
}

fn hash_tags() -> impl Iterator<Item = String> {
    (0..2000).map(|tag| format!("{{{tag}}}"))
}

/// Returns a hash tag whose preference list satisfies `is_wanted`.
pub(crate) fn find_key(cluster: &mut Cluster, is_wanted: impl Fn([usize; 3]) -> bool) -> String {
    hash_tags().find(|tag| is_wanted(preference_list(cluster, tag))).unwrap()
}

/// Returns three nodes outside `log`, a hash tag with that preference list, and one in which the first two are swapped.
fn find_pair(cluster: &mut Cluster, log: [usize; 3]) -> ([usize; 3], String, String) {
    let mut seen = BTreeMap::new();
    let pair = hash_tags().find_map(|tag| {
        let list @ [a, b, c] = preference_list(cluster, &tag);
        seen.insert(list, tag.clone());
        let other = seen.get(&[b, a, c]).filter(|_| list.iter().all(|node| !log.contains(node)))?;
        Some((list, tag, other.clone()))
    });
    pair.expect("the ring has no such pair of partitions")
}

/// A script that increments two keys and returns the second.
pub(crate) fn incr_both(first: &str, second: &str) -> String {
    format!("EVAL {INCR_BOTH} 2 {first} {second}")
}

impl LockCluster {
    pub(crate) fn found(overrides: Overrides) -> LockCluster {
        let mut cluster = Cluster::with_nodes(NODES, SEED, overrides);
        cluster.world.advance(SETTLE_TIME);
        cluster.suppress_health_reports();
        let log = preference_list(&mut cluster, KEY_IN_FIRST_SLOT);
        let (replicas, x, y) = find_pair(&mut cluster, log);
        let other = (0..NODES).find(|node| !log.contains(node) && !replicas.contains(node)).unwrap();
        set_voters(&mut cluster, [log[0], log[1], log[2], other, replicas[2]]);
        cluster.expect_ok(replicas[0], &format!("SET {x} 0"));
        cluster.expect_ok(replicas[1], &format!("SET {y} 0"));
        // The executor and both leaders take their ballots now, so that later transactions need no further round.
        assert_eq!(cluster.ask(log[0], &incr_both(&x, &y)), ":1\r\n");
        cluster.world.advance(SECOND / 2);
        LockCluster { cluster, log, other, replicas, x, y }
    }

    pub(crate) fn advance(&mut self, time: Duration) {
        self.cluster.world.advance(time);
    }

    /// Injects `fault` between each of `nodes` and each of `others`.
    pub(crate) fn between(&mut self, nodes: &[usize], others: &[usize], fault: impl Fn(usize, usize) -> Fault) {
        for node in nodes {
            others.iter().for_each(|other| self.cluster.inject(fault(*node, *other)));
        }
    }

    pub(crate) fn kill(&mut self, node: usize) {
        self.cluster.inject(Fault::Die(node, CrashKind::Kill));
    }

    /// Ends all faults of links.
    pub(crate) fn heal(&mut self) {
        self.cluster.inject(Fault::Heal);
    }

    /// Starts a transaction on `executor`, which locks its keys and runs it, but cannot write the log to a majority.
    pub(crate) fn run_until_commit(&mut self, executor: usize, command: &str) -> PendingReply {
        let followers: Vec<usize> = self.log.into_iter().chain([self.other]).filter(|node| *node != executor).collect();
        self.between(&[executor], &followers, Fault::Hold);
        let pending = self.cluster.send(executor, command);
        self.advance(STEP);
        pending
    }

    /// Commits a transaction on the first executor and returns its reply. The replicas in `locked` keep their locks,
    /// because they hear nothing more from `log`. Nor does `other`, which could otherwise take over for them.
    pub(crate) fn commit_without_release(&mut self, command: &str, locked: &[usize]) -> String {
        let log = self.log;
        let pending = self.run_until_commit(log[0], command);
        self.between(&log, locked, Fault::Hold);
        self.between(&log[1..], &[self.other], Fault::Hold);
        self.between(&log[..1], &log[1..], Fault::Release);
        self.reply(&pending)
    }

    #[track_caller]
    pub(crate) fn reply(&mut self, pending: &PendingReply) -> String {
        self.cluster.await_reply(pending).unwrap()
    }

    /// Asserts that a request is still unanswered after longer than it needs to try all replicas.
    #[track_caller]
    pub(crate) fn assert_waits(&mut self, pending: &PendingReply) {
        self.advance(200 * MS);
        assert!(!pending.is_finished(), "it did not wait:\n{}", self.cluster.world.events.text());
    }

    /// Whether a transaction holds locks on `node`.
    pub(crate) fn has_locks(&mut self, node: usize) -> bool {
        !self.cluster.ask(node, "INFO cluster").contains("cluster_lock_holders:0\r\n")
    }

    /// Advances in steps of `pause` until `is_done`.
    #[track_caller]
    pub(crate) fn wait_until(&mut self, pause: Duration, is_done: impl Fn(&mut LockCluster) -> bool) {
        let end = self.cluster.world.elapsed() + 60 * SECOND;
        while !is_done(self) {
            assert!(self.cluster.world.elapsed() < end, "it never happens:\n{}", self.cluster.world.events.text());
            self.advance(pause);
        }
    }

    /// Reads a counter from a majority, and repeats that until it succeeds.
    #[track_caller]
    pub(crate) fn read(&mut self, node: usize, key: &str) -> Option<i64> {
        let reply = self.cluster.retry_until_ok(node, "QUORUM", &format!("GET {key}"));
        reply.lines().nth(1).map(|value| value.parse().unwrap())
    }

    /// Reads `x` and `y` one after the other.
    #[track_caller]
    pub(crate) fn read_both(&mut self, node: usize) -> [Option<i64>; 2] {
        [self.x.clone(), self.y.clone()].map(|key| self.read(node, &key))
    }

    /// The transaction that increments `x` and `y`.
    pub(crate) fn incr_both(&self) -> String {
        incr_both(&self.x, &self.y)
    }
}
