//! Applies a new topology to this node's replica and coordinator before the topology is published.

use std::sync::{Arc, OnceLock, Weak};

use annulus_base::types::{Epoch, NodeNumber};
use annulus_kv::coordinator::Cluster;
use annulus_kv::replica::Replica;
use annulus_kv::topology::TopologyAdopter;
use annulus_model::ring::Topology;
use futures_util::future::BoxFuture;

/// Applies topologies to this node's replica.
pub(crate) struct NodeAdopter {
    pub(crate) replica: Arc<Replica>,
    /// The coordinator's view of the cluster, once it exists. Weak, because it owns this adopter through its members.
    pub(crate) cluster: Arc<OnceLock<Weak<Cluster>>>,
    /// Whether this node can join others in a cluster. The error names the setting that prevents it.
    pub(crate) can_cluster: Result<(), String>,
}

impl NodeAdopter {
    fn cluster(&self) -> Option<Arc<Cluster>> {
        self.cluster.get()?.upgrade()
    }
}

impl TopologyAdopter for NodeAdopter {
    fn prepare<'a>(&'a self, topology: &'a Topology) -> Option<BoxFuture<'a, ()>> {
        let coordinator = self.cluster()?.coordinator()?;
        Some(Box::pin(async move {
            if let Some(leader) = coordinator.leader() {
                leader.prepare_adoption(topology).await;
            }
        }))
    }

    fn adopt(&self, topology: &Topology) -> Result<(), String> {
        // A failed store cannot apply anything. The node is about to stop, and retries at its next start.
        self.replica.failure().map_or(Ok(()), Err)?;
        let adopted = self.replica.adopt_replica_lists(topology).and_then(|()| self.replica.adopt_flushes(topology));
        adopted.map_err(|failure| failure.to_string())?;
        if let Some(cluster) = self.cluster() {
            cluster.adopt(Arc::new(topology.clone()));
        }
        Ok(())
    }

    fn has_drained(&self, epoch: Epoch) -> bool {
        self.cluster().is_none_or(|cluster| cluster.has_drained(epoch))
    }

    fn standalone_status(&self) -> Option<Result<(), String>> {
        self.cluster.get().is_none().then(|| self.can_cluster.clone())
    }

    fn is_down(&self, node: NodeNumber) -> bool {
        self.cluster().is_some_and(|cluster| cluster.members().is_down(node))
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;
    use std::sync::Arc;
    use std::time::Duration;

    use annulus_base::types::{Database, Epoch, NodeNumber};
    use annulus_config::Settings;
    use annulus_env::Env;
    use annulus_env::sim::{Jobs, SimMachine, SteppedPool};
    use annulus_kv::ledger::{Candidacy, Ledger, Membership, Secret, TopologyValue};
    use annulus_kv::peer::{LocalIdentity, Options, PeerIdentity, PeerParts, Peers};
    use annulus_kv::replica::{MergeResult, ReadResult, RecordOrigin, Replica};
    use annulus_kv::topology::{Agreement, AgreementParts, TopologyAdopter};
    use annulus_model::causality::{Actor, Context, Dot, Record, Time, Version, overwrite};
    use annulus_model::paxos::{Decided, PaxosValue};
    use annulus_model::ring::Topology;
    use futures_util::FutureExt as _;

    use crate::wiring::adopter::NodeAdopter;
    use crate::{data_dir, engine_options, start};

    const ME: NodeNumber = NodeNumber(2);
    const SECRET: Secret = Secret([5; 32]);

    /// Adopts the first topology, and simulates a crash before adopting any later one.
    struct CrashingAdopter(NodeAdopter);

    impl TopologyAdopter for CrashingAdopter {
        fn adopt(&self, topology: &Topology) -> Result<(), String> {
            if topology.epoch() == Epoch(1) { self.0.adopt(topology) } else { Err("it dies".into()) }
        }

        fn is_down(&self, _: NodeNumber) -> bool {
            false
        }
    }

    fn ledger(env: &Env, dir: &Path, first: &Topology) -> Ledger {
        let disk = Arc::clone(&env.disk);
        if Ledger::exists(&*disk, dir).expect("a sound disk") {
            return Ledger::open(disk, dir).expect("a ledger");
        }
        let candidacy = Candidacy::begin(disk, &*env.random, dir).expect("an empty disk");
        let membership = Membership {
            formats: 0,
            node_id: candidacy.id(),
            node_number: ME,
            cluster_id: first.cluster(),
            secret: SECRET,
            layout: first.layout(),
            topology: Some(TopologyValue { epoch: first.epoch(), bytes: first.encode() }),
        };
        candidacy.become_member(membership).expect("a sound disk")
    }

    /// Starts a member of `first`, or of a later topology in its ledger. The member has no peers.
    fn start(machine: &SimMachine, first: &Topology, dies: bool) -> (Arc<Replica>, Agreement) {
        start_with_pool(machine, first, dies, &SteppedPool::new(1, machine.clock.clone(), Jobs::AtOnce))
    }

    fn start_with_pool(
        machine: &SimMachine,
        first: &Topology,
        dies: bool,
        pool: &SteppedPool,
    ) -> (Arc<Replica>, Agreement) {
        let (env, settings) = (Env { pool: Arc::new(pool.clone()), ..machine.env() }, Settings::new());
        let dir = Path::new(settings.text("data"));
        let startup = data_dir::begin_incarnation(&env, ledger(&env, dir, first), false).expect("a sound disk");
        let (ledger, hlc) = (startup.ledger.clone(), Arc::clone(&startup.hlc));
        let options = engine_options::options(&settings, dir, first.layout());
        let replica = Arc::new(start::open_replica(&env, &settings, &options, startup).expect("a sound disk"));
        let adoption = NodeAdopter { replica: Arc::clone(&replica), cluster: Arc::default(), can_cluster: Ok(()) };
        let identity = PeerIdentity {
            node: ledger.facts().node_id,
            cluster: Some(first.cluster()),
            secret: SECRET,
            join_secret: SECRET,
        };
        let peers = PeerParts {
            net: Arc::clone(&env.net),
            random: Arc::clone(&env.random),
            local: Arc::new(LocalIdentity::new(identity)),
            options: Options::default(),
            observer: Arc::new(|_| ()),
        };
        let agreement = Agreement::open(AgreementParts {
            ledger,
            peers: Arc::new(Peers::new(peers)),
            hlc,
            wall_clock: Arc::clone(&env.clock),
            env,
            adopter: if dies { Arc::new(CrashingAdopter(adoption)) } else { Arc::new(adoption) },
            max_skew: Duration::from_millis(500),
        });
        (replica, agreement.expect("the first topology can be adopted"))
    }

    fn put(replica: &Replica, key: &str, time: Time) {
        let none = Record::decode(vec![0, 0, 0]).expect("the empty record");
        let version =
            Version { dot: Dot::new(Actor::from_bits(7), time), payload: b"v", expiry: None, ..Version::default() };
        let record = overwrite(&none.view(), &Context::new(), Time::ZERO, version).expect("room").to_record();
        let (cell, origin) = (
            Replica::cell(Database(0), key.as_bytes()),
            RecordOrigin {
                fence: Time::ZERO,
                latest: None,
                may_be_late: false,
                counts_for_quorum: false,
                bootstrap_source: None,
                commit: None,
            },
        );
        assert!(matches!(replica.merge_record(&cell, &record.view(), origin, &[]), Ok(MergeResult::Stored(_))));
    }

    fn has(replica: &Replica, key: &str) -> bool {
        let mut versions = 0;
        let cell = Replica::cell(Database(0), key.as_bytes());
        let shown = replica.read_record(&cell, &[], &mut |record| versions = record.versions().count());
        assert!(matches!(shown, Ok(ReadResult::Done(_))));
        versions > 0
    }

    /// The node loses a partition while it is down and is assigned it again later. In between, the other replicas may
    /// have garbage-collected the tombstones of values that it still stores.
    #[test]
    fn reassigned_partition_drops_stale_data() {
        let first = Topology::uniform(4, 3);
        let later = first.with_partitions_reassigned(ME, 20);
        let decided = Decided { instance: later.epoch(), value: PaxosValue::new(&later.encode()).expect("short") };
        for dies in [false, true] {
            let machine = SimMachine::new(1);
            let (replica, agreement) = start(&machine, &first, dies);
            let is_mine =
                |key: &String| first.partition(replica.partition_of(Database(0), key.as_bytes())).includes(ME);
            let keys: Vec<String> = (0..500).map(|number| format!("key{number}")).filter(is_mine).collect();
            keys.iter().for_each(|key| put(&replica, key, Time(9)));
            let learned = agreement.learn(&decided).now_or_never().expect("nobody is waited for");
            assert_eq!(learned.is_err(), dies);
            replica.engine().sync_to(replica.visible_lsn()).expect("a sound disk");
            let next = machine.kill();
            drop((replica, agreement));
            let (replica, agreement) = start(&next, &first, false);
            assert_eq!(agreement.current().epoch(), later.epoch());
            let (kept, gone): (Vec<&String>, Vec<&String>) = keys.iter().partition(|key| has(&replica, key));
            let since = |key: &String| later.partition(replica.partition_of(Database(0), key.as_bytes())).since(ME);
            assert!(kept.len() > 10 && kept.iter().all(|key| since(key) != Some(later.epoch())), "dies: {dies}");
            assert!(gone.len() > 10 && gone.iter().all(|key| since(key) == Some(later.epoch())), "dies: {dies}");
        }
    }

    /// A request that brings a topology is dropped when its connection closes, but its job on the pool runs on.
    #[test]
    fn cancelled_adoption_is_not_repeated_over_later_writes() {
        let first = Topology::uniform(4, 3);
        let later = first.with_partitions_reassigned(ME, 20);
        let decided = Decided { instance: later.epoch(), value: PaxosValue::new(&later.encode()).expect("short") };
        let machine = SimMachine::new(1);
        let pool = SteppedPool::new(1, machine.clock.clone(), Jobs::Queued(16));
        let (replica, agreement) = start_with_pool(&machine, &first, false, &pool);
        assert!(agreement.learn(&decided).now_or_never().is_none());
        pool.run_until_idle();
        let epoch = agreement.current().epoch();

        let is_mine = |key: &String| later.partition(replica.partition_of(Database(0), key.as_bytes())).includes(ME);
        let keys: Vec<String> = (0..500).map(|number| format!("key{number}")).filter(is_mine).collect();
        keys.iter().for_each(|key| put(&replica, key, replica.clock().hlc_now()));
        drop(agreement.learn(&decided).now_or_never());
        pool.run_until_idle();
        assert_eq!(keys.iter().filter(|key| !has(&replica, key)).count(), 0, "stored writes are gone");
        assert_eq!(epoch, later.epoch());
    }
}
