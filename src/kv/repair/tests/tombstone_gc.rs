//! Tests of purge rounds run by the first of four members.

use std::sync::Arc;
use std::time::Duration;

use annulus_base::types::{Database, NodeNumber, PartitionId};
use annulus_env::worker::{WorkState, Worker as _};
use annulus_model::causality::Time;
use annulus_model::ring::{PartitionPlacement, Topology};
use tokio::sync::watch;

use crate::hints::{DirtyMark, HintStore, HintWorker};
use crate::repair::range_hash::tests::TestMember;
use crate::repair::tests::ME;
use crate::repair::tests::rebalance::ClusterTransport;
use crate::repair::{AntiEntropy, AntiEntropyParts, TombstoneGc, TombstoneGcParts};
use crate::replica::PurgeStep;

const INTERVAL: Duration = Duration::from_secs(3600);

struct FourMembers {
    members: [TestMember; 4],
    topology: Arc<Topology>,
    hints: Arc<HintStore>,
    gc: TombstoneGc,
}

fn transport(members: &[TestMember]) -> Arc<ClusterTransport> {
    Arc::new(ClusterTransport((2..).map(NodeNumber).zip(members[1..].iter().map(TestMember::transport)).collect()))
}

fn start_gc(members: &[TestMember], hints: &Arc<HintStore>, topology: &Arc<Topology>) -> TombstoneGc {
    TombstoneGc::new(TombstoneGcParts {
        me: ME,
        hints: Arc::clone(hints),
        replica: Arc::clone(&members[0].replica),
        topology: watch::channel(Arc::clone(topology)).1,
        transport: transport(members),
        clock: members[0].machine.env().clock,
        interval: INTERVAL,
        bandwidth: Arc::new((1_u64 << 30).into()),
        max_skew: Duration::from_secs(1),
    })
}

impl FourMembers {
    fn new() -> FourMembers {
        let topology = Arc::new(Topology::uniform(4, 3));
        let members = [1, 2, 3, 4].map(|number| TestMember::new(number, &topology));
        members.iter().for_each(|member| member.replica.adopt_replica_lists(&topology).expect("a sound disk"));
        let watched = watch::channel(Arc::clone(&topology)).1;
        let hints = members[0].hints(watched);
        let mut worker = HintWorker::new(Arc::clone(&hints));
        while let WorkState::Busy = worker.work() {}
        let gc = start_gc(&members, &hints, &topology);
        FourMembers { members, topology, hints, gc }
    }

    fn partition(&self, key: &str) -> PartitionId {
        self.members[0].replica.partition_of(Database(0), key.as_bytes())
    }

    fn placement(&self, key: &str) -> &PartitionPlacement {
        self.topology.partition(self.partition(key))
    }

    /// Writes keys of the runner's partitions to the runner only.
    fn write(&self) -> Vec<String> {
        let keys = (0..).map(|key| format!("k{key}")).filter(|key| self.placement(key).nodes().next() == Some(ME));
        keys.take(20).inspect(|key| self.members[0].put(key, 5)).collect()
    }

    /// Runs one pass over all partitions.
    fn purge(&mut self) {
        while !matches!(self.gc.work(), WorkState::Idle(INTERVAL)) {
            self.advance(Duration::from_millis(1));
        }
    }

    fn advance(&self, by: Duration) {
        for member in &self.members {
            member.machine.pool.run_until_idle();
            member.machine.clock.advance(by);
        }
    }

    /// A former replica hands an overwrite over to the runner after its vote, so only the others fence. Returns the key's
    /// partition and their fence.
    fn fence_only_others(&mut self) -> (PartitionId, Time) {
        let key = &self.write()[0];
        self.purge();
        let partition = self.partition(key);
        let written = self.members[0].replica.gc().fence(partition).wall_ms() + 1;
        let fence = Time::from_ms(written + 1);
        self.members[0].put(key, written);
        for node in self.placement(key).nodes().skip(1) {
            for step in [PurgeStep::Close, PurgeStep::Vote, PurgeStep::Fence] {
                let done = self.members[usize::from(node.0) - 1].replica.purge_step(step, ME, fence, &[partition]);
                assert_eq!(done.expect("a sound disk"), [true]);
            }
        }
        self.advance(INTERVAL);
        (partition, fence)
    }

    fn is_purged(&self, key: &str) -> bool {
        self.members[0].replica.gc().floor(self.partition(key)) > Time::ZERO
    }
}

/// After the fence, the other replicas would reject the record forever.
#[test]
fn all_replicas_sync_before_a_partition_is_fenced() {
    let mut four = FourMembers::new();
    let keys = four.write();
    four.purge();
    for key in &keys {
        assert!(four.is_purged(key), "{key}");
        assert!(four.placement(key).nodes().all(|node| four.members[usize::from(node.0) - 1].has(key)), "{key}");
    }
}

#[test]
fn round_ends_although_the_fences_of_others_reject_a_write() {
    let mut four = FourMembers::new();
    let (partition, fence) = four.fence_only_others();
    four.purge();
    let gc = four.members[0].replica.gc();
    assert!(gc.fence(partition) > fence);
    assert!(gc.floor(partition) < fence, "the replicas still differ");
}

#[test]
fn round_without_a_floor_is_repeated_once_after_a_restart() {
    let mut four = FourMembers::new();
    let (partition, fence) = four.fence_only_others();
    four.purge();
    four.gc = start_gc(&four.members, &four.hints, &four.topology);
    let floors = [(); 2].map(|()| {
        four.advance(INTERVAL);
        four.purge();
        four.members[0].replica.gc().floor(partition)
    });
    assert!(floors[0] > fence);
    assert_eq!(floors[1], floors[0]);
}

/// An old write reaches the runner one step later in each round, until it falls between the vote and the fence.
#[test]
fn round_in_which_only_the_runner_did_not_fence_is_repeated_after_a_restart() {
    let mut four = FourMembers::new();
    let key = &four.write()[0];
    four.purge();
    let partition = four.partition(key);
    let other = four.placement(key).nodes().nth(1).expect("three replicas");
    let [runner, other] = [ME, other].map(|node| Arc::clone(&four.members[usize::from(node.0) - 1].replica));
    let are_fences_equal = || runner.gc().fence(partition) == other.gc().fence(partition);
    for steps in (0..200).take_while(|_| are_fences_equal()) {
        four.advance(Duration::from_secs(60));
        let fence_ms = runner.gc().fence(partition).wall_ms();
        four.members[0].put(key, fence_ms + 1);
        for _ in 0..steps {
            four.gc.work();
            four.advance(Duration::from_millis(1));
        }
        four.members[0].put(key, fence_ms + 2);
        four.purge();
    }
    assert!(!are_fences_equal());
    four.gc = start_gc(&four.members, &four.hints, &four.topology);
    four.advance(INTERVAL);
    four.purge();
    assert!(are_fences_equal());
}

/// No round starts until that sync has ended, and only a round makes the fences equal.
#[test]
fn sync_for_dropped_hints_ends_although_a_fence_rejects_a_write() {
    let mut four = FourMembers::new();
    let (partition, _) = four.fence_only_others();
    four.hints.mark_all_dirty();
    assert!(four.hints.has_pending_for(&[partition]));
    let (_sender, topology) = watch::channel(Arc::clone(&four.topology));
    let mut anti_entropy = AntiEntropy::new(AntiEntropyParts {
        pool: four.members[0].machine.env().pool,
        me: ME,
        hints: Arc::clone(&four.hints),
        replica: Arc::clone(&four.members[0].replica),
        topology,
        transport: transport(&four.members),
        clock: four.members[0].machine.env().clock,
        bandwidth: Arc::new((1_u64 << 30).into()),
        move_bandwidth: Arc::default(),
        max_skew: Duration::from_secs(1),
        is_suspect: false,
        has_run_before: false,
    });
    for _ in 0..30_000 {
        anti_entropy.work();
        four.advance(Duration::from_millis(10));
    }
    assert!(!four.hints.has_pending_for(&[partition]));
}

#[test]
fn pending_hints_block_only_their_partitions() {
    let mut four = FourMembers::new();
    let keys = four.write();
    let first = keys.iter().min_by_key(|key| four.partition(key)).expect("twenty");
    let is_spared = |node: &NodeNumber| keys.iter().any(|key| !four.placement(key).includes(*node));
    let owed = four.placement(first).nodes().find(is_spared).expect("lists differ");
    four.hints.mark_all_dirty();
    for node in (1..=4).map(NodeNumber).filter(|node| *node != owed) {
        four.hints
            .dirty_partitions(node)
            .into_iter()
            .for_each(|(partition, number)| four.hints.clear_mark(DirtyMark { node, partition }, number));
    }
    four.purge();
    for key in &keys {
        assert_eq!(four.is_purged(key), !four.placement(key).includes(owed), "{key}");
    }
}
