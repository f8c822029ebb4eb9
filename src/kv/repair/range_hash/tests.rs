//! Tests that two members detect and repair differences that nothing has reported.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use annulus_base::types::{Database, NodeNumber};
use annulus_env::sim::SimMachine;
use annulus_env::worker::{WorkState, Worker};
use annulus_model::causality::{Actor, Context, Dot, Hlc, RecordView, Time, Version, overwrite};
use annulus_model::membership::ProtocolLevel;
use annulus_model::ring::Topology;
use annulus_storage::{Durability, Engine, Options};
use tokio::sync::watch;

use crate::hints::{HintSettings, HintStore, HintStoreParts};
use crate::ledger::{Candidacy, ClusterId, Membership, Secret};
use crate::peer::{CallContext, CallError};
use crate::repair::tests::framed_at;
use crate::repair::{
    AntiEntropy, AntiEntropyParts, AntiEntropyService, HashChecker, HashCheckerParts, PendingResponse, RepairTransport,
};
use crate::replica::{
    MergeResult, PurgeFloors, PurgeStep, ReadResult, RecordOrigin, Replica, ReplicaOptions, ReplicaParts,
};
use crate::wire::{MessageBuilder, MessageKind, PeerMessage, PeerRequest, WriteAnswer};

const NOW: RecordOrigin = RecordOrigin {
    fence: Time::ZERO,
    latest: None,
    may_be_late: false,
    counts_for_quorum: false,
    bootstrap_source: None,
    commit: None,
};

/// A member with its own simulated machine and replica.
pub(in crate::repair) struct TestMember {
    pub(in crate::repair) machine: SimMachine,
    pub(in crate::repair) replica: Arc<Replica>,
    service: Arc<AntiEntropyService>,
}

impl TestMember {
    pub(in crate::repair) fn new(number: u64, topology: &Topology) -> TestMember {
        TestMember::with_ledger_of(NodeNumber(1), number, topology, Durability::None)
    }

    /// A member that takes itself for `node`, and has `number` as its seed.
    pub(in crate::repair) fn with_ledger_of(
        node: NodeNumber,
        number: u64,
        topology: &Topology,
        durability: Durability,
    ) -> TestMember {
        let machine = SimMachine::new(number);
        let env = machine.env();
        let dir = Path::new("data");
        let layout = topology.layout();
        let candidacy = Candidacy::begin(env.disk.clone(), &*env.random, dir).expect("an empty disk");
        let node_id = candidacy.id();
        let cluster_id = ClusterId([7; 20]);
        let secret = Secret([3; 32]);
        let membership = Membership {
            node_id,
            node_number: node,
            cluster_id,
            secret,
            layout,
            topology: None,
            formats: ProtocolLevel::OLDEST.formats(),
        };
        let ledger = candidacy.become_member(membership).expect("a sound disk");
        let actor = ledger.raise(env.clock.wall_ms()).expect("a sound disk");
        let floors = PurgeFloors::new(&ledger.facts());
        let filter = Arc::<PurgeFloors>::clone(&floors);
        let options = Options::new(dir.into(), durability);
        let engine = Arc::new(Engine::open(&env, options, filter).expect("an empty disk"));
        let hlc = Arc::new(Hlc::new(Time::ZERO));
        let parts = ReplicaParts { engine, ledger, floors, hlc, clock: env.clock, random: env.random };
        let replica = Arc::new(Replica::open(parts, ReplicaOptions { actor, layout, max_pair_bytes: 1 << 20 }));
        replica.join_cluster();
        let service = Arc::new(AntiEntropyService::new(Arc::clone(&replica), env.pool, None));
        TestMember { machine, replica, service }
    }

    /// Stores a write on this member only.
    pub(in crate::repair) fn put(&self, key: &str, time: u64) {
        self.put_value(key, key.as_bytes(), time);
    }

    pub(in crate::repair) fn put_value(&self, key: &str, payload: &[u8], time: u64) {
        self.put_version(key, payload, Dot::new(Actor::from_bits(7), Time::from_ms(time)));
    }

    pub(in crate::repair) fn put_version(&self, key: &str, payload: &[u8], dot: Dot) {
        let version = Version { dot, payload, expiry: None, ..Version::default() };
        let made = overwrite(&RecordView::default(), &Context::new(), Time::ZERO, version).expect("room").to_record();
        let taken = self.replica.merge_record(&Replica::cell(Database(0), key.as_bytes()), &made.view(), NOW, &[]);
        assert!(matches!(taken, Ok(MergeResult::Stored(_))), "{key}");
    }

    /// Opens its hint store.
    pub(in crate::repair) fn hints(&self, topology: watch::Receiver<Arc<Topology>>) -> Arc<HintStore> {
        let settings = HintSettings {
            dir: Path::new("data/hints").into(),
            durability: Durability::None,
            max_bytes: 1 << 20,
            max_age: Duration::from_secs(3600),
        };
        HintStore::open(HintStoreParts { env: self.machine.env(), topology, settings }).expect("a sound disk")
    }

    /// Creates the anti-entropy worker of the first member.
    pub(in crate::repair) fn anti_entropy(
        &self,
        peer: &TestMember,
        topology: watch::Receiver<Arc<Topology>>,
        is_suspect: bool,
    ) -> AntiEntropy {
        let env = self.machine.env();
        AntiEntropy::new(AntiEntropyParts {
            pool: env.pool,
            me: NodeNumber(1),
            hints: self.hints(topology.clone()),
            replica: Arc::clone(&self.replica),
            topology,
            transport: Arc::new(peer.transport()),
            clock: env.clock,
            bandwidth: Arc::new((1_u64 << 30).into()),
            move_bandwidth: Arc::default(),
            max_skew: Duration::from_secs(1),
            is_suspect,
            has_run_before: false,
        })
    }

    /// Returns a transport that reaches this member.
    pub(in crate::repair) fn transport(&self) -> DirectTransport {
        DirectTransport { replica: Arc::clone(&self.replica), service: Arc::clone(&self.service) }
    }

    pub(in crate::repair) fn has(&self, key: &str) -> bool {
        let mut has = false;
        let cell = Replica::cell(Database(0), key.as_bytes());
        let shown = self.replica.read_record(&cell, &[], &mut |record| has = record.winner(0).is_some());
        assert!(matches!(shown, Ok(ReadResult::Done(_))), "{key}");
        has
    }
}

/// A transport that calls one member directly.
pub(in crate::repair) struct DirectTransport {
    replica: Arc<Replica>,
    service: Arc<AntiEntropyService>,
}

impl RepairTransport for DirectTransport {
    fn is_reachable(&self, _: NodeNumber) -> bool {
        true
    }

    fn request(&self, _: NodeNumber, message: &PeerMessage, terms: &CallContext) -> Result<PendingResponse, CallError> {
        let asked = framed_at(message, terms.epoch, terms.time);
        let epoch = terms.epoch;
        let replica = Arc::clone(&self.replica);
        let service = Arc::clone(&self.service);
        Ok(Box::pin(async move {
            let answer = match PeerRequest::decode(&asked) {
                Ok(PeerRequest::Write(items)) => {
                    let mut answers = MessageBuilder::new(MessageKind::WriteAnswer);
                    for item in items {
                        let record = RecordView::decode(item.record).expect("a record");
                        let cell = Replica::cell(item.database, item.key);
                        let origin = RecordOrigin { fence: item.fence, ..NOW };
                        answers.push(&match replica.merge_record(&cell, &record, origin, &[]) {
                            Ok(MergeResult::Stored(_)) => WriteAnswer::Merged,
                            Ok(MergeResult::Fenced(_)) => WriteAnswer::Ignored,
                            other => panic!("{other:?}"),
                        });
                    }
                    answers.finish()
                }
                Ok(PeerRequest::Cold { bytes, .. }) => service.answer(NodeNumber(1), true, bytes).await,
                _ => panic!("another question"),
            };
            Ok(framed_at(&answer, epoch, replica.clock().hlc_now()))
        }))
    }

    fn has_gossip_from(&self, _: NodeNumber) -> bool {
        true
    }

    fn is_down(&self, _: NodeNumber) -> bool {
        false
    }

    fn on_epoch_mismatch(&self, _: NodeNumber, _: &[u8]) {}
}

/// Starts the repair workers of `one`. The result runs them for some seconds, and returns the records received and sent,
/// the bytes sent, and the time as of which the two members are in sync.
fn start_repair(one: &TestMember, two: &TestMember, topology: Topology) -> impl FnMut(u64) -> (u64, u64, u64, u64) {
    let (_, topology) = watch::channel(Arc::new(topology));
    let transport = || Arc::new(two.transport());
    let env = one.machine.env();
    let mut anti_entropy = one.anti_entropy(two, topology.clone(), false);
    two.replica.enable_range_hashes();
    let hash_all = |replica: &Replica| {
        for partition in (0..replica.layout().partitions()).map(annulus_base::types::PartitionId) {
            while replica.build_range_hash(partition, super::SCAN_STEP).expect("a sound disk").is_some() {}
        }
    };
    hash_all(&two.replica);
    let mut checker = HashChecker::new(HashCheckerParts {
        me: NodeNumber(1),
        replica: Arc::clone(&one.replica),
        topology,
        transport: transport(),
        clock: Arc::clone(&env.clock),
        suspect_ranges: anti_entropy.suspect_ranges(),
    });
    let mut idle = Duration::ZERO;
    move |seconds: u64| {
        for _ in 0..seconds * 100 {
            anti_entropy.work();
            // Responses are ready at their first poll, so nothing would wake the checker early.
            idle = idle.saturating_sub(Duration::from_millis(10));
            if idle.is_zero()
                && let WorkState::Idle(pause) = checker.work()
            {
                idle = pause;
            }
            [one, two].into_iter().for_each(|member| {
                member.machine.pool.run_until_idle();
                member.machine.clock.advance(Duration::from_millis(10));
            });
        }
        let compared = anti_entropy.stats();
        let known = checker.stats();
        let in_sync_ms = known.in_sync_ms.lock().get(&NodeNumber(2)).copied().unwrap_or_default();
        let load = |counter: &std::sync::atomic::AtomicU64| counter.load(Ordering::Relaxed);
        (load(&compared.received), load(&compared.sent), load(&compared.sent_bytes), in_sync_ms)
    }
}

#[test]
fn range_is_not_in_sync_while_a_fence_rejects_an_overwrite() {
    let topology = Topology::uniform(2, 2);
    let one = TestMember::new(1, &topology);
    let two = TestMember::new(2, &topology);
    let fence = |member: &TestMember| {
        member.replica.adopt_replica_lists(&topology).expect("a sound disk");
        let partition = member.replica.partition_of(Database(0), b"k");
        for step in [PurgeStep::Close, PurgeStep::Vote, PurgeStep::Fence] {
            let done = member.replica.purge_step(step, NodeNumber(1), Time::from_ms(10), &[partition]);
            assert_eq!(done.expect("a sound disk"), [true]);
        }
    };
    two.put("k", 5);
    one.put("k", 9);
    fence(&two);
    let mut pass = start_repair(&one, &two, topology.clone());
    let (.., in_sync_ms) = pass(60);
    assert_eq!(in_sync_ms, 0);
    fence(&one);
    let (.., in_sync_ms) = pass(30);
    assert!(in_sync_ms > 0 && two.has("k"));
}

#[test]
fn silent_divergence_is_detected_and_repaired_narrowly() {
    let topology = Topology::uniform(2, 2);
    let one = TestMember::new(1, &topology);
    let two = TestMember::new(2, &topology);
    for key in 0..500 {
        [&one, &two].into_iter().for_each(|member| member.put(&format!("k{key}"), 5));
    }
    let mut pass = start_repair(&one, &two, topology);
    let (.., begun_ms) = pass(15);
    assert!(begun_ms > 0, "both are the same");
    one.put("only-one", 9);
    two.put("only-two", 9);
    let (received, sent, bytes, in_sync_ms) = pass(30);
    assert!(one.has("only-two") && two.has("only-one"));
    assert_eq!((received, sent), (1, 1));
    assert!(bytes < 2000, "{bytes} bytes for two keys of 502");
    assert!(in_sync_ms > begun_ms + 15_000, "{begun_ms} {in_sync_ms}");
}
