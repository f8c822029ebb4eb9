//! Tests a new node that copies partitions while one of three sources is down.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use annulus_base::types::{Database, NodeNumber, PartitionId};
use annulus_env::worker::{WorkState, Worker as _};
use annulus_model::causality::Time;
use annulus_model::ring::{Candidate, MoveId, Topology, TopologyChange};
use annulus_storage::Durability;
use tokio::sync::watch;

use crate::peer::{CallContext, CallError};
use crate::repair::range_hash::tests::{DirectTransport, TestMember};
use crate::repair::{AntiEntropy, AntiEntropyParts, PendingResponse, RepairTransport};
use crate::replica::{PurgeStep, ReadResult, Replica};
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
    joining_in("dc")
}

/// Like [`joining`], with the fourth node in the data centre `dc`. The others are in "dc".
fn joining_in(dc: &str) -> Arc<Topology> {
    let three = Topology::uniform(3, 3);
    let newcomer = Candidate { dc: dc.into(), ..Topology::uniform(4, 3).members()[3].to_candidate() };
    let topology =
        three.apply(&TopologyChange::Present(newcomer)).and_then(|joined| joined.apply(&TopologyChange::Placed));
    Arc::new(topology.expect("it may come"))
}

/// The worker of the fourth node, which reaches the first two.
fn new_worker(topology: &Arc<Topology>, [one, two, new]: [&TestMember; 3]) -> AntiEntropy {
    worker_following(watch::channel(Arc::clone(topology)).1, [one, two, new])
}

fn worker_following(topology: watch::Receiver<Arc<Topology>>, [one, two, new]: [&TestMember; 3]) -> AntiEntropy {
    let env = new.machine.env();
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
        has_run_before: false,
    })
}

#[test]
fn floors_are_stored_together_and_before_their_partitions_count_as_filled() {
    let topology = joining();
    let floor = Time::from_ms(10);
    let moving = topology.partitions().iter().filter(|partition| partition.is_moving()).count();
    let [one, two, new] = [1, 2, 4].map(|number| TestMember::new(number, &topology));
    for member in [&one, &two] {
        let all = Vec::from_iter(member.replica.all_partitions());
        member.replica.purge_step(PurgeStep::Floor, NodeNumber(1), floor, &all).unwrap();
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
        let filled = worker.stats().moves.lock().filled.clone();
        let facts = new.replica.ledger().facts();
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

/// Two sources with the same keys, each in a moving partition of its own, and the new node.
struct Join {
    topology: watch::Sender<Arc<Topology>>,
    members: [TestMember; 3],
    keys: BTreeMap<PartitionId, String>,
    worker: AntiEntropy,
}

impl Join {
    /// The keys lie in the first `partitions` that move.
    fn new(partitions: usize, durability: Durability) -> Join {
        Join::with_topology(joining(), NodeNumber(1), partitions, durability)
    }

    /// The members take themselves for `node`.
    fn with_topology(topology: Arc<Topology>, node: NodeNumber, partitions: usize, durability: Durability) -> Join {
        let members = [1, 2, 4].map(|number| TestMember::with_ledger_of(node, number, &topology, durability));
        let partition_of = |key: String| (members[0].replica.partition_of(Database(0), key.as_bytes()), key);
        let all = BTreeMap::from_iter((0..20_000).map(|number| partition_of(format!("k{number}"))));
        let moving = all.into_iter().filter(|(partition, _)| topology.partition(*partition).is_moving());
        let keys = BTreeMap::from_iter(moving.take(partitions));
        for member in &members[..2] {
            keys.values().for_each(|key| member.put(key, 5));
        }
        let (topology, receiver) = watch::channel(topology);
        let worker = worker_following(receiver, members.each_ref());
        Join { topology, members, keys, worker }
    }

    fn cancel_moves(&self) {
        let before = Arc::clone(&self.topology.borrow());
        let move_of =
            |partition: &PartitionId| MoveId { partition: *partition, started: before.partition(*partition).changed };
        let after = before.apply(&TopologyChange::Cancelled(self.keys.keys().map(move_of).collect())).unwrap();
        self.topology.send_replace(Arc::new(after));
    }

    /// Runs the worker once. A millisecond passes if it has to wait, and a tenth of that otherwise.
    fn step(&mut self) {
        let micros = if self.worker.work() == WorkState::Busy { 100 } else { 1000 };
        for member in &self.members {
            member.machine.pool.run_until_idle();
            member.machine.clock.advance(Duration::from_micros(micros));
        }
    }

    fn new_replica(&self) -> &Replica {
        &self.members[2].replica
    }

    /// Whether a power loss would leave `key` on the new node.
    fn is_durable(&self, key: &str) -> bool {
        let read = self.new_replica().read_record(&Replica::cell(Database(0), key.as_bytes()), &[], &mut |_| ());
        let is_synced = matches!(read, Ok(ReadResult::Done(lsn)) if self.new_replica().engine().is_synced(lsn));
        is_synced && self.members[2].has(key)
    }

    fn completed_syncs(&self) -> u64 {
        self.worker.stats().partitions.load(Ordering::Relaxed)
    }

    /// Runs `event` once the first syncs have received their records, and returns how many of them complete.
    fn syncs_completed_after(mut self, event: fn(&Join)) -> u64 {
        let has_waiting_syncs = (0..100).any(|_| {
            self.step();
            self.worker.stats().received.load(Ordering::Relaxed) > 2
        });
        assert_eq!((has_waiting_syncs, self.completed_syncs()), (true, 0));
        event(&self);
        // The sources answer no further request, so no other sync can end.
        for _ in 0..100 {
            self.worker.work();
            self.members[2].machine.clock.advance(Duration::from_millis(1));
        }
        self.completed_syncs()
    }
}

#[test]
fn moves_share_their_fsyncs_and_count_only_after_them() {
    for (partitions, durability) in [(60, Durability::Sync), (600, Durability::Sync), (600, Durability::None)] {
        let mut join = Join::new(partitions, durability);
        let mut left = join.keys.clone();
        let mut steps = 0;
        while !left.is_empty() {
            join.step();
            steps += 1;
            assert!(steps < 50_000, "{} of {partitions} partitions are left", left.len());
            let filled = join.worker.stats().moves.lock().filled.clone();
            for key in filled.iter().filter_map(|(_, partition)| left.remove(partition)) {
                assert!(join.is_durable(&key), "{key} {durability:?}");
            }
        }
        let fsyncs = join.new_replica().engine().stats().syncs.count();
        assert!(fsyncs <= partitions as u64 / 3, "{fsyncs} fsyncs for {partitions} partitions, {durability:?}");
    }
}

#[test]
fn sync_that_waits_for_its_fsync_is_cancelled_by_a_loss_of_data_or_new_replica_lists() {
    let lose_data: fn(&Join) = |join| join.new_replica().mark_restored().unwrap();
    let cancel_moves: fn(&Join) = Join::cancel_moves;
    let nothing: fn(&Join) = |_| ();
    for (index, (event, is_completed)) in
        [(nothing, true), (lose_data, false), (cancel_moves, false)].iter().enumerate()
    {
        let completed = Join::new(100, Durability::None).syncs_completed_after(*event);
        assert_eq!(completed > 0, *is_completed, "event {index}");
    }
}

#[test]
fn loss_of_data_cancels_the_concurrent_syncs_with_another_data_centre() {
    let events: [fn(&Join); 2] = [|_| (), |join| join.new_replica().mark_restored().unwrap()];
    let [undisturbed, after_loss] = events.map(|event| {
        Join::with_topology(joining_in("far"), NodeNumber(1), 100, Durability::None).syncs_completed_after(event)
    });
    println!("{undisturbed} syncs complete, and {after_loss} after a loss of data");
    // One on each of the eight queues for each of the two sources.
    assert_eq!((undisturbed, after_loss), (16, 0));
}
