//! Tests a new node that copies partitions while one of three sources is down.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use annulus_base::types::{NodeNumber, PartitionId};
use annulus_env::worker::{WorkState, Worker as _};
use annulus_model::causality::Time;
use annulus_model::ring::{Topology, TopologyChange};
use tokio::sync::watch;

use crate::peer::{CallContext, CallError};
use crate::repair::range_hash::tests::{DirectTransport, TestMember};
use crate::repair::{AntiEntropy, AntiEntropyParts, PendingResponse, RepairTransport};
use crate::replica::PurgeStep;
use crate::wire::PeerMessage;

/// A transport to the members that are up.
pub(super) struct ClusterTransport(pub(super) BTreeMap<NodeNumber, DirectTransport>);

impl RepairTransport for ClusterTransport {
    fn is_reachable(&self, node: NodeNumber) -> bool {
        self.0.contains_key(&node)
    }

    fn request(
        &self,
        node: NodeNumber,
        message: &PeerMessage,
        terms: &CallContext,
    ) -> Result<PendingResponse, CallError> {
        self.0.get(&node).ok_or(CallError::NotConnected)?.request(node, message, terms)
    }

    fn has_gossip_from(&self, _: NodeNumber) -> bool {
        true
    }

    fn is_down(&self, node: NodeNumber) -> bool {
        !self.is_reachable(node)
    }

    fn on_epoch_mismatch(&self, _: NodeNumber, _: &[u8]) {}
}

/// Three nodes, and a fourth to which partitions are moving.
fn joining() -> Arc<Topology> {
    let three = Topology::uniform(3, 3);
    let newcomer = Topology::uniform(4, 3).members()[3].to_candidate();
    let topology =
        three.apply(&TopologyChange::Present(newcomer)).and_then(|joined| joined.apply(&TopologyChange::Placed));
    Arc::new(topology.expect("it may come"))
}

/// The worker of the fourth node, which reaches the first two.
fn new_worker(topology: &Arc<Topology>, [one, two, new]: [&TestMember; 3]) -> AntiEntropy {
    let (env, topology) = (new.machine.env(), watch::channel(Arc::clone(topology)).1);
    AntiEntropy::new(AntiEntropyParts {
        pool: env.pool,
        me: NodeNumber(4),
        hints: new.hints(topology.clone()),
        replica: Arc::clone(&new.replica),
        topology,
        transport: Arc::new(ClusterTransport(
            [(NodeNumber(1), one.transport()), (NodeNumber(2), two.transport())].into(),
        )),
        clock: env.clock,
        bandwidth: Arc::new((1_u64 << 30).into()),
        move_bandwidth: Arc::default(),
        max_skew: Duration::from_secs(1),
        is_suspect: false,
    })
}

#[test]
fn floors_are_stored_together_and_before_their_partitions_count_as_filled() {
    let (topology, floor) = (joining(), Time::from_ms(10));
    let moving = topology.partitions().iter().filter(|partition| partition.is_moving()).count();
    let [one, two, new] = [1, 2, 4].map(|number| TestMember::new(number, &topology));
    for member in [&one, &two] {
        let all = Vec::from_iter(member.replica.all_partitions());
        member.replica.purge_step((PurgeStep::Floor, NodeNumber(1), floor), &all).unwrap();
    }
    // Every test member has the first node's ledger, so this one is not pending. A loss leaves the same gaps.
    new.replica.mark_restored().unwrap();
    let mut worker = new_worker(&topology, [&one, &two, &new]);
    let mut reported = BTreeSet::new();
    for _ in 0..50_000 {
        worker.work();
        for member in [&one, &two, &new] {
            member.machine.pool.run_until_idle();
            member.machine.clock.advance(Duration::from_millis(1));
        }
        let (filled, facts) = (worker.stats().moves.lock().filled.clone(), new.replica.ledger().facts());
        if reported.insert(filled.len()) {
            assert!(filled.iter().all(|(_, partition)| facts.partition(*partition).floor == floor));
        }
        if filled.len() == moving {
            break;
        }
    }
    assert!(reported.contains(&moving) && reported.len() < moving / 10, "{reported:?}");
}

#[test]
fn quarantined_member_does_not_count_towards_filling() {
    let topology = joining();
    let moving = topology.partitions().iter().filter(|partition| partition.is_moving()).count();
    let [one, two, new] = [1, 2, 4].map(|number| TestMember::new(number, &topology));
    [&one, &two].into_iter().for_each(|member| (0..50).for_each(|key| member.put(&format!("k{key}"), 5)));
    let mut anti_entropy = new_worker(&topology, [&one, &two, &new]);
    let mut filled_after = |seconds: u64| {
        for _ in 0..seconds * 10 {
            while let WorkState::Busy = anti_entropy.work() {
                for member in [&one, &two, &new] {
                    member.machine.pool.run_until_idle();
                }
            }
            for member in [&one, &two, &new] {
                member.machine.pool.run_until_idle();
                member.machine.clock.advance(Duration::from_millis(100));
            }
        }
        let stats = anti_entropy.stats();
        let moves = stats.moves.lock();
        assert_eq!(moves.filled.len() + moves.unfilled, moving);
        moves.filled.len()
    };
    one.replica.set_quarantined((0..one.replica.layout().partitions()).map(PartitionId));
    assert_eq!(filled_after(30), 0);
    assert!((0..50).any(|key| new.has(&format!("k{key}"))), "what there is is taken all the same");
    one.replica.set_quarantined([]);
    assert!(filled_after(30) > 0);
}
