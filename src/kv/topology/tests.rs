//! Tests with three members on a simulated network and in paused time: consensus, duelling proposers, absent members
//! and bootstrap.

use std::collections::BTreeMap;
use std::future::Future;
use std::io;
use std::net::SocketAddr;
use std::path::Path;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use annulus_base::types::{ClusterId, Database, Epoch, NodeId, NodeNumber, PartitionLayout};
use annulus_env::sim::{Jobs, ManualClock, SeededRandom, SimDisk, SimNet, SteppedPool};
use annulus_env::{BoxFuture, Env, Listener, Net, Stream};
use annulus_model::causality::{Hlc, Time};
use annulus_model::paxos::{self, Accept, PaxosBallot, PaxosValue, Prepare};
use annulus_model::ring::{Candidate, Topology, TopologyChange};
use parking_lot::Mutex;
use tokio::task::{JoinHandle, LocalSet};
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

use crate::ledger::{Candidacy, Claim, Ledger, Membership, Secret, TopologyValue};
use crate::peer::{
    IncomingRequest, LocalIdentity, Options, PeerAcceptor, PeerIdentity, PeerParts, PeerService, Peers, RemoteNode,
    ResponseFuture, ServiceResponse,
};
use crate::topology::{
    Agreement, AgreementParts, Error, JoinRequest, JoinResponse, JoinState, MetadataUpdate, PendingBootstrap,
    TopologyAdopter, TopologyRequest, TopologyResponse, join,
};
use crate::wire::PeerRequest as WireRequest;
use crate::wire::topic;

const DIR: &str = "data";
const CLUSTER: ClusterId = ClusterId([9; 20]);
const SECRET: Secret = Secret([5; 32]);
const LISTENER: Secret = Secret([4; 32]);
const MAX_SKEW: Duration = Duration::from_millis(500);
const TIMEOUT: Duration = Duration::from_secs(20);

fn run(test: impl Future<Output = ()>) {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().start_paused(true).build();
    LocalSet::new().block_on(&runtime.unwrap(), test);
}

async fn wait_until(done: impl Fn() -> bool) {
    for _ in 0..20_000 {
        if done() {
            return;
        }
        sleep(Duration::from_millis(5)).await;
    }
    panic!("it never happens");
}

fn claim(number: u8) -> Claim {
    Claim([number; 32])
}

fn id(number: u8) -> NodeId {
    claim(number).id()
}

fn candidate(number: u8) -> Candidate {
    Candidate {
        id: id(number),
        name: format!("n{number}"),
        dc: "dc1".into(),
        zone: format!("z{number}"),
        weight: 100,
        peer: SocketAddr::from(([10, 0, 0, number], 1)),
        clients: SocketAddr::from(([10, 0, 0, number], 2)),
        http: None,
    }
}

fn first_topology() -> Topology {
    Topology::bootstrap(CLUSTER, PartitionLayout::default(), 3, (1..=3).map(candidate).collect()).unwrap()
}

fn identity(number: u8, cluster: Option<ClusterId>) -> PeerIdentity {
    PeerIdentity { node: id(number), cluster, secret: SECRET, join_secret: LISTENER }
}

/// Records the adopted epochs, and checks that each topology is durable before it is adopted.
#[derive(Default)]
struct RecordingAdopter {
    epochs: Mutex<Vec<u64>>,
    ledger: Mutex<Option<Ledger>>,
    refuses: Mutex<bool>,
}

impl TopologyAdopter for RecordingAdopter {
    fn adopt(&self, topology: &Topology) -> Result<(), String> {
        if *self.refuses.lock() {
            return Err("the store failed".into());
        }
        let ledger = self.ledger.lock();
        assert_eq!(
            ledger.as_ref().expect("set before").facts().epoch(),
            topology.epoch(),
            "durable before it is adopted"
        );
        self.epochs.lock().push(topology.epoch().0);
        Ok(())
    }

    fn is_down(&self, _: NodeNumber) -> bool {
        true
    }
}

/// Serves a member's peer connections.
struct MemberService(Arc<Agreement>);

impl PeerService for MemberService {
    fn admit(&self, _: &RemoteNode) -> Result<(), String> {
        Ok(())
    }

    fn serve(&self, request: IncomingRequest) -> ResponseFuture<'_> {
        Box::pin(async move {
            let Ok(WireRequest::Cold { topic: topic::TOPOLOGY, bytes }) = WireRequest::decode(&request.frame) else {
                panic!()
            };
            let asked = TopologyRequest::decode(bytes).unwrap();
            let answer = self.0.handle(request.from.node, asked).await.unwrap();
            ServiceResponse { message: answer.message(), epoch: self.0.current().epoch(), time: Time(1) }
        })
    }
}

/// A running member.
struct TestMember {
    agreement: Arc<Agreement>,
    adopted: Arc<RecordingAdopter>,
    disk: SimDisk,
    stop: CancellationToken,
    tasks: Vec<JoinHandle<()>>,
}

impl TestMember {
    fn propose(&self, change: &TopologyChange) -> impl Future<Output = Result<Arc<Topology>, Error>> + use<> {
        let agreement = Arc::clone(&self.agreement);
        let change = change.clone();
        async move { agreement.propose(&change, Instant::now() + TIMEOUT).await }
    }

    fn epoch(&self) -> u64 {
        self.agreement.current().epoch().0
    }

    async fn stop(self) -> SimDisk {
        self.stop.cancel();
        for task in self.tasks {
            task.await.unwrap();
        }
        drop((self.agreement, self.adopted));
        self.disk.crash()
    }
}

fn env(number: u8, net: &SimNet, disk: &SimDisk) -> Env {
    let clock = Arc::new(ManualClock::new(1_767_225_600_000));
    Env {
        clock: Arc::<ManualClock>::clone(&clock),
        random: Arc::new(SeededRandom::new(u64::from(number))),
        disk: Arc::new(disk.clone()),
        net: Arc::new(net.clone()),
        pool: Arc::new(SteppedPool::new(1, clock, Jobs::AtOnce)),
    }
}

/// Returns a disk with the ledger of member `number` of the first topology.
fn member_disk(number: u8) -> SimDisk {
    let disk = SimDisk::new(u64::from(number));
    let topology = first_topology();
    let name = candidacy(&disk, number);
    let membership = Membership {
        formats: 0,
        node_id: id(number),
        node_number: topology.member_by_id(id(number)).unwrap().number,
        cluster_id: CLUSTER,
        secret: SECRET,
        layout: topology.layout(),
        topology: Some(TopologyValue { epoch: Epoch(1), bytes: topology.encode() }),
    };
    name.become_member(membership).unwrap();
    disk
}

/// Creates the data directory of candidate `number`, with a deterministic id.
fn candidacy(disk: &SimDisk, number: u8) -> Candidacy {
    struct Fixed(u8);
    impl annulus_env::Random for Fixed {
        fn fill(&self, bytes: &mut [u8]) {
            bytes.fill(self.0);
        }
    }
    Candidacy::begin(Arc::new(disk.clone()), &Fixed(number), Path::new(DIR)).unwrap()
}

async fn start(number: u8, net: &SimNet, disk: SimDisk) -> TestMember {
    start_as(candidate(number), net, number, disk).await
}

/// Starts a member that announces itself as `candidate`.
async fn start_as(candidate: Candidate, net: &SimNet, number: u8, disk: SimDisk) -> TestMember {
    let env = env(number, net, &disk);
    let ledger = Ledger::open(Arc::clone(&env.disk), Path::new(DIR)).unwrap();
    let local = Arc::new(LocalIdentity::new(identity(number, Some(CLUSTER))));
    let parts = PeerParts {
        net: Arc::clone(&env.net),
        random: Arc::clone(&env.random),
        local: Arc::clone(&local),
        options: Options::default(),
        observer: Arc::new(|_| ()),
    };
    let adopted = Arc::new(RecordingAdopter::default());
    *adopted.ledger.lock() = Some(ledger.clone());
    let agreement = Agreement::open(AgreementParts {
        ledger,
        peers: Arc::new(Peers::new(parts)),
        hlc: Arc::new(Hlc::new(Time::ZERO)),
        env: env.clone(),
        wall_clock: Arc::clone(&env.clock),
        adopter: Arc::<RecordingAdopter>::clone(&adopted),
        max_skew: MAX_SKEW,
    });
    let agreement = Arc::new(agreement.unwrap());
    let stop = CancellationToken::new();
    let listener = net.listen(candidate.peer).await.unwrap();
    let acceptor =
        PeerAcceptor::new(Rc::new(MemberService(Arc::clone(&agreement))), local, env.random, Options::default());
    let serving = tokio::task::spawn_local(Rc::new(acceptor).run(listener, stop.clone()));
    let following = Arc::clone(&agreement);
    let stopping = stop.clone();
    let following = tokio::task::spawn_local(async move { following.run(candidate, stopping).await });
    TestMember { agreement, adopted, disk, stop, tasks: vec![serving, following] }
}

async fn cluster(net: &SimNet) -> Vec<TestMember> {
    let mut members = Vec::new();
    for number in 1..=3 {
        members.push(start(number, net, member_disk(number)).await);
    }
    let all =
        |member: &TestMember| member.agreement.connected_members(&member.agreement.current().topology()).len() == 3;
    wait_until(|| members.iter().all(all)).await;
    members
}

fn weight(number: u16, weight: u32) -> TopologyChange {
    TopologyChange::Weight(NodeNumber(number), weight)
}

#[test]
fn proposed_change_reaches_all_members() {
    run(async {
        let net = SimNet::default();
        let members = cluster(&net).await;
        let topology = members[1].propose(&TopologyChange::Flush(Database(3), 77)).await.unwrap();
        assert_eq!((topology.epoch(), topology.flushed_to(Database(3))), (Epoch(2), 77));
        wait_until(|| members.iter().all(|member| member.epoch() == 2)).await;
        for member in &members {
            assert_eq!(*member.adopted.epochs.lock(), [1, 2]);
            let facts = member.agreement.ledger.facts();
            assert_eq!((facts.epoch(), facts.acceptor.clone()), (Epoch(2), None), "votes go with what they were about");
        }
        let again = members[0].propose(&TopologyChange::Flush(Database(3), 70)).await.unwrap();
        assert_eq!(again.epoch(), Epoch(2), "it holds already");
    });
}

#[test]
fn concurrent_proposals_all_take_effect() {
    run(async {
        let net = SimNet::default();
        let members = cluster(&net).await;
        let flush = |database: u8| TopologyChange::Flush(Database(database), 5);
        let duel =
            tokio::join!(members[0].propose(&flush(0)), members[1].propose(&flush(1)), members[2].propose(&flush(2)),);
        let _ = (duel.0.unwrap(), duel.1.unwrap(), duel.2.unwrap());
        wait_until(|| members.iter().all(|member| member.epoch() == 4)).await;
        let values: Vec<Vec<u8>> =
            members.iter().map(|member| member.agreement.current().topology().encode()).collect();
        assert!(values.windows(2).all(|pair| pair[0] == pair[1]), "one epoch, one topology");
        let topology = members[0].agreement.current().topology();
        assert!((0..3).all(|database| topology.flushed_to(Database(database)) == 5));
    });
}

#[test]
fn restarted_member_learns_missed_topologies() {
    run(async {
        let net = SimNet::default();
        let mut members = cluster(&net).await;
        let disk = members.pop().unwrap().stop().await;
        members[0].propose(&TopologyChange::Flush(Database(0), 5)).await.unwrap();
        members[1].propose(&TopologyChange::Flush(Database(1), 5)).await.unwrap();
        let away = start(3, &net, disk).await;
        assert_eq!(away.epoch(), 1);
        wait_until(|| away.epoch() == 3).await;
        assert_eq!(*away.adopted.epochs.lock(), [1, 3], "what lies between is not needed");
        // It can vote again at once, as one of the two remaining voters.
        members.pop().unwrap().stop().await;
        assert_eq!(away.propose(&TopologyChange::Flush(Database(2), 5)).await.unwrap().epoch(), Epoch(4));
    });
}

#[test]
fn nothing_is_decided_without_a_majority_of_voters() {
    run(async {
        let net = SimNet::default();
        let mut members = cluster(&net).await;
        let disks = [members.pop().unwrap().stop().await, members.pop().unwrap().stop().await];
        let refused = members[0].propose(&TopologyChange::Flush(Database(0), 5)).await.expect_err("it is alone");
        let expected = "a topology change needs 2 of 3 voters, 1 reachable; it may still take effect, which is \
                        decided within seconds once 2 are reachable; start the nodes";
        assert!(refused.to_string().starts_with(expected), "{refused}");
        assert_eq!(members[0].epoch(), 1);
        let [third, second] = disks;
        let second = start(2, &net, second).await;
        let third = start(3, &net, third).await;
        // The next proposer, whichever node that is, finds any value accepted back then.
        let topology = third.propose(&TopologyChange::Flush(Database(1), 5)).await.unwrap();
        assert_eq!(topology.flushed_to(Database(1)), 5);
        wait_until(|| second.epoch() == third.epoch() && members[0].epoch() == third.epoch()).await;
    });
}

#[test]
fn vote_survives_power_loss() {
    run(async {
        let net = SimNet::default();
        let member = start(1, &net, member_disk(1)).await;
        let prepare = |instance, round| {
            let ballot = PaxosBallot { round, proposer: id(2) };
            TopologyRequest::Vote(paxos::PaxosRequest::Prepare(Prepare { instance: Epoch(instance), ballot }))
        };
        let promised = member.agreement.handle(id(2), prepare(2, 5)).await.unwrap();
        assert!(matches!(promised, TopologyResponse::Vote(paxos::PaxosResponse::Promise(_))), "{promised:?}");
        let again = start(1, &net, member.stop().await).await;
        let refused = again.agreement.handle(id(2), prepare(2, 4)).await.unwrap();
        assert!(matches!(refused, TopologyResponse::Vote(paxos::PaxosResponse::Nack(_))), "{refused:?}");
        let early = again.agreement.handle(id(2), prepare(3, 9)).await.unwrap();
        assert_eq!(early, TopologyResponse::At(Epoch(1)), "what comes before has to be learned first");
        let late = again.agreement.handle(id(2), prepare(1, 9)).await.unwrap();
        assert_eq!(late, TopologyResponse::Vote(paxos::PaxosResponse::Decided(again.agreement.current().decided())));
    });
}

/// Simulates a proposer that sends `member` a prepare or an accept for a flush and then disappears.
async fn leave_round_open(member: &TestMember, is_accepted: bool) {
    let instance = Epoch(2);
    let ballot = PaxosBallot { round: 1, proposer: id(2) };
    let flushed = first_topology().apply(&TopologyChange::Flush(Database(3), 77)).unwrap();
    let vote = if is_accepted {
        paxos::PaxosRequest::Accept(Accept { instance, ballot, value: PaxosValue::new(&flushed.encode()).unwrap() })
    } else {
        paxos::PaxosRequest::Prepare(Prepare { instance, ballot })
    };
    let answer = member.agreement.handle(id(2), TopologyRequest::Vote(vote)).await.unwrap();
    assert!(
        matches!(answer, TopologyResponse::Vote(paxos::PaxosResponse::Accepted(_) | paxos::PaxosResponse::Promise(_))),
        "{answer:?}"
    );
}

fn flushed_to(member: &TestMember) -> u64 {
    member.agreement.current().topology().flushed_to(Database(3))
}

#[test]
fn abandoned_round_is_finished_once_within_seconds() {
    run(async {
        // A value accepted by a majority is decided, even though no node knows it yet.
        for (is_accepted, voters, time) in [(true, 2, 77), (false, 1, 0)] {
            let net = SimNet::default();
            let members = cluster(&net).await;
            for member in &members[..voters] {
                leave_round_open(member, is_accepted).await;
            }
            let begun = Instant::now();
            wait_until(|| members.iter().all(|member| member.epoch() == 2)).await;
            assert!(begun.elapsed() < Duration::from_secs(6), "{:?}", begun.elapsed());
            sleep(Duration::from_secs(60)).await;
            for member in &members {
                assert_eq!((member.epoch(), flushed_to(member)), (2, time));
                assert_eq!(member.agreement.ledger.facts().acceptor, None);
            }
        }
    });
}

#[cfg(feature = "slow-tests")]
#[test]
fn value_accepted_only_by_a_down_member_is_never_decided() {
    run(async {
        let net = SimNet::default();
        let mut members = cluster(&net).await;
        leave_round_open(&members[2], true).await;
        leave_round_open(&members[0], false).await;
        let disk = members.pop().unwrap().stop().await;
        wait_until(|| members.iter().all(|member| member.epoch() == 2)).await;
        sleep(Duration::from_secs(3600)).await;
        members.push(start(3, &net, disk).await);
        wait_until(|| members[2].epoch() == 2).await;
        sleep(Duration::from_secs(60)).await;
        assert!(members.iter().all(|member| (member.epoch(), flushed_to(member)) == (2, 0)));
    });
}

#[test]
fn open_round_is_finished_after_restart_once_majority_returns() {
    run(async {
        let net = SimNet::default();
        let member = start(1, &net, member_disk(1)).await;
        leave_round_open(&member, true).await;
        let member = start(1, &net, member.stop().await).await;
        sleep(Duration::from_secs(600)).await;
        assert_eq!(member.epoch(), 1, "it is alone");
        let ballot = |member: &TestMember| member.agreement.ledger.facts().acceptor.clone();
        let before = ballot(&member);
        sleep(Duration::from_secs(600)).await;
        assert_eq!(ballot(&member), before, "it writes nothing while there is no hope");
        let other = start(2, &net, member_disk(2)).await;
        let begun = Instant::now();
        wait_until(|| [&member, &other].iter().all(|member| flushed_to(member) == 77)).await;
        assert!(begun.elapsed() < Duration::from_secs(15), "{:?}", begun.elapsed());
    });
}

#[test]
fn failed_adoption_stays_invisible_and_is_retried_at_restart() {
    run(async {
        let net = SimNet::default();
        let mut members = cluster(&net).await;
        *members[2].adopted.refuses.lock() = true;
        members[0].propose(&TopologyChange::Flush(Database(0), 5)).await.unwrap();
        wait_until(|| members[2].agreement.ledger.facts().epoch() == Epoch(2)).await;
        assert_eq!(members[2].epoch(), 1, "durable, but not visible");
        let disk = members.pop().unwrap().stop().await;
        let again = start(3, &net, disk).await;
        assert_eq!((again.epoch(), again.adopted.epochs.lock().clone()), (2, vec![2]));
    });
}

#[test]
fn member_announces_its_new_address() {
    run(async {
        let net = SimNet::default();
        let mut members = cluster(&net).await;
        let clients = |member: &TestMember| member.agreement.current().topology().member_by_id(id(3)).unwrap().clients;
        let disk = members.pop().unwrap().stop().await;
        let moved = Candidate { clients: SocketAddr::from(([10, 0, 0, 3], 7)), ..candidate(3) };
        members.push(start_as(moved.clone(), &net, 3, disk).await);
        wait_until(|| members.iter().all(|member| clients(member) == moved.clients)).await;
        members[2].agreement.announce_once(&moved).await.unwrap();
        assert_eq!(members[2].epoch(), 2, "once is enough");
        // A process on a copy of its data announces the old address. The member corrects that.
        members[0].propose(&TopologyChange::Present(candidate(3))).await.unwrap();
        wait_until(|| members.iter().all(|member| member.epoch() == 4 && clients(member) == moved.clients)).await;
    });
}

#[test]
fn piggybacked_topology_is_adopted_without_fetching() {
    run(async {
        let net = SimNet::default();
        let members = cluster(&net).await;
        let second = members[0].propose(&weight(1, 7)).await.unwrap();
        let third = members[0].propose(&weight(1, 8)).await.unwrap();
        // There is no other node that it could ask.
        let isolated = start(3, &SimNet::default(), member_disk(3)).await;
        let first = first_topology().encode();
        let second = second.encode();
        let third = third.encode();
        assert!(!isolated.agreement.offer_topology(b"no topology") && !isolated.agreement.offer_topology(&first));
        assert!(isolated.agreement.offer_topology(&third) && isolated.agreement.offer_topology(&second));
        wait_until(|| isolated.epoch() == 3).await;
        assert_eq!(*isolated.adopted.epochs.lock(), [1, 3], "the older one is no news beside it");
        assert!(!isolated.agreement.offer_topology(&third));
        isolated.stop().await;
    });
}

#[test]
fn invalid_change_is_rejected_at_once() {
    run(async {
        let net = SimNet::default();
        let members = cluster(&net).await;
        assert!(matches!(members[0].propose(&weight(9, 1)).await, Err(Error::Refused(_))));
        assert_eq!(members[0].epoch(), 1);
    });
}

/// Appends `letter` to the value of the key `log`.
fn append(letter: u8) -> MetadataUpdate {
    Box::new(move |metadata| {
        metadata.entry(b"log".to_vec()).or_default().push(letter);
        Ok(())
    })
}

/// Returns the values of the key `log` that a listener on `member` sees from now on.
fn watch_log(member: &TestMember) -> Arc<Mutex<Vec<Vec<u8>>>> {
    let seen = Arc::<Mutex<Vec<Vec<u8>>>>::default();
    let log = Arc::clone(&seen);
    member.agreement.watch_metadata(Box::new(move |metadata| {
        log.lock().push(metadata.get(&b"log"[..]).cloned().unwrap_or_default());
    }));
    seen
}

#[test]
fn metadata_updates_are_serialised_and_applied_everywhere_before_the_reply() {
    run(async {
        let net = SimNet::default();
        let mut members = cluster(&net).await;
        let seen: Vec<_> = members.iter().map(watch_log).collect();
        members[0].propose(&weight(1, 7)).await.unwrap();
        members[0].agreement.update_metadata(append(b'a')).await.unwrap();
        seen.iter().for_each(|seen| assert_eq!(*seen.lock(), [&b""[..], b"a"]));
        let update = |index: usize, letter| members[index].agreement.update_metadata(append(letter));
        let (b, c, d) = tokio::join!(update(0, b'b'), update(1, b'c'), update(2, b'd'));
        assert!(b.is_ok() && c.is_ok() && d.is_ok());
        let log = seen[0].lock().last().unwrap().clone();
        assert!(b"abcd".iter().all(|letter| log.contains(letter)), "{log:?}");
        assert!(seen.iter().all(|seen| seen.lock().last() == Some(&log)));
        let disk = members.pop().unwrap().stop().await;
        assert_eq!(*watch_log(&start(3, &SimNet::default(), disk).await).lock(), [log], "it is durable");
    });
}

#[test]
fn metadata_update_on_a_stale_member_sees_the_latest_value() {
    run(async {
        let net = SimNet::default();
        let mut members = cluster(&net).await;
        let disk = members.pop().unwrap().stop().await;
        members[0].agreement.update_metadata(append(b'a')).await.unwrap();
        let stale = start(3, &net, disk).await;
        wait_until(|| stale.agreement.check_majority().is_ok()).await;
        assert_eq!(stale.epoch(), 1);
        let clear: MetadataUpdate = Box::new(|metadata| {
            metadata.clear();
            Ok(())
        });
        stale.agreement.update_metadata(clear).await.unwrap();
        assert!(members[0].agreement.current().topology().metadata().is_empty());
    });
}

#[test]
fn stale_member_does_not_answer_from_its_own_metadata() {
    let only = |key: &'static [u8]| -> MetadataUpdate {
        Box::new(move |metadata| {
            *metadata = [(key.to_vec(), Vec::new())].into();
            Ok(())
        })
    };
    let clear = || -> MetadataUpdate {
        Box::new(|metadata| {
            metadata.clear();
            Ok(())
        })
    };
    let delete = || -> MetadataUpdate {
        Box::new(|metadata| {
            metadata.remove(&b"b"[..]).map(drop).ok_or_else(|| crate::replica::Failure::Refused("not found".into()))
        })
    };
    for update in [clear(), delete()] {
        run(async {
            let net = SimNet::default();
            let mut members = cluster(&net).await;
            members[0].agreement.update_metadata(only(b"a")).await.unwrap();
            let epoch = members[0].epoch();
            members[0].agreement.update_metadata(delete()).await.unwrap_err();
            assert_eq!(members[0].epoch(), epoch, "all members confirm the refusal");
            let disk = members.pop().unwrap().stop().await;
            members[0].agreement.update_metadata(delete()).await.unwrap_err();
            members[0].agreement.update_metadata(clear()).await.unwrap();
            members[0].agreement.update_metadata(only(b"b")).await.unwrap();
            let stale = start(3, &net, disk).await;
            wait_until(|| stale.agreement.check_majority().is_ok()).await;
            assert_eq!(stale.epoch(), epoch);
            stale.agreement.update_metadata(update).await.unwrap();
            assert!(members[0].agreement.current().topology().metadata().is_empty());
        });
    }
}

#[test]
fn joining_node_receives_the_metadata() {
    run(async {
        let net = SimNet::default();
        let members = cluster(&net).await;
        let agreement = &members[0].agreement;
        agreement.update_metadata(append(b'a')).await.unwrap();
        let _listener = net.listen(candidate(4).peer).await.unwrap();
        let JoinResponse::Accepted(grant) = agreement.handle_join(&join_request(4), false).await else {
            panic!("refused")
        };
        assert_eq!(Topology::decode(grant.topology.value.bytes()).unwrap().metadata().len(), 1);
    });
}

fn join_request(number: u8) -> JoinRequest {
    JoinRequest { candidate: candidate(number), wall_ms: 1_767_225_600_000, claim: claim(number).0 }
}

#[test]
fn join_requests_are_accepted_or_rejected_with_a_reason() {
    run(async {
        let net = SimNet::default();
        let mut members = cluster(&net).await;
        let refused =
            async |member: &TestMember, request: &JoinRequest| match member.agreement.handle_join(request, false).await
            {
                JoinResponse::Refused(text) => text,
                other => panic!("{other:?}"),
            };
        assert!(refused(&members[0], &join_request(3)).await.contains("its data directory is a copy"));
        let called = |name: &str| Candidate { name: name.into(), ..candidate(4) };
        let asks = |candidate| JoinRequest { candidate, ..join_request(4) };
        assert!(
            refused(&members[0], &join_request(4)).await.contains("cannot reach this node"),
            "nobody listens there"
        );
        let listener = env(4, &net, &SimDisk::new(1)).net.listen(candidate(4).peer).await.unwrap();
        assert!(refused(&members[0], &asks(called("n3"))).await.contains("n3"), "n3 is up, and has its name");
        let late = JoinRequest { wall_ms: 1, ..join_request(4) };
        assert!(refused(&members[0], &late).await.contains("NTP"));
        let impostor = JoinRequest { claim: claim(4).0, ..join_request(3) };
        members.pop().unwrap().stop().await;
        wait_until(|| members[0].agreement.connected_members(&first_topology()).len() == 2).await;
        assert!(refused(&members[0], &impostor).await.contains("cannot prove"));
        match members[0].agreement.handle_join(&join_request(3), false).await {
            JoinResponse::Accepted(welcome) => assert_eq!((welcome.cluster, welcome.secret), (CLUSTER, SECRET.0)),
            other => panic!("{other:?}"),
        }
        // An empty node with the name of a down member replaces it. All other new nodes get partitions later.
        let held = |member: &TestMember, number: u8| {
            let topology = member.agreement.current().topology();
            let new = topology.member_by_id(id(number)).expect("a member").clone();
            (new.name, topology.partitions_of(new.number).count())
        };
        // A node with its own name does not replace the member, even though it has the member's address.
        let again = env(6, &net, &SimDisk::new(1)).net.listen(candidate(3).peer).await.unwrap();
        let elsewhere = Candidate { peer: candidate(3).peer, ..candidate(6) };
        let sixth = JoinRequest { candidate: elsewhere, ..join_request(6) };
        assert!(matches!(members[0].agreement.handle_join(&sixth, false).await, JoinResponse::Accepted(_)));
        assert_eq!(held(&members[0], 6), ("n6".to_owned(), 0));
        drop(again);
        assert!(matches!(
            members[0].agreement.handle_join(&asks(called("n3")), false).await,
            JoinResponse::Accepted(_)
        ));
        assert_eq!(held(&members[0], 4), ("n3".to_owned(), usize::from(PartitionLayout::default().partitions())));
        let _fifth = env(5, &net, &SimDisk::new(1)).net.listen(candidate(5).peer).await.unwrap();
        assert!(matches!(members[0].agreement.handle_join(&join_request(5), false).await, JoinResponse::Accepted(_)));
        assert_eq!(held(&members[0], 5), ("n5".to_owned(), 0));
        drop(listener);
    });
}

fn parts(number: u8, net: &SimNet) -> PeerParts {
    let env = env(number, net, &SimDisk::new(1));
    PeerParts {
        net: env.net,
        random: env.random,
        local: Arc::new(LocalIdentity::new(identity(number, None))),
        options: Options::default(),
        observer: Arc::new(|_| ()),
    }
}

/// A network whose only name first fails to resolve, then resolves to an unused address, and then also to `addresses`.
struct FakeDns {
    net: SimNet,
    looked_up: Mutex<usize>,
    addresses: Vec<SocketAddr>,
}

impl Net for FakeDns {
    fn listen(&self, address: SocketAddr) -> BoxFuture<'_, io::Result<Box<dyn Listener>>> {
        self.net.listen(address)
    }

    fn connect(&self, address: SocketAddr) -> BoxFuture<'_, io::Result<Box<dyn Stream>>> {
        self.net.connect(address)
    }

    fn resolve<'a>(&'a self, place: &'a str) -> BoxFuture<'a, io::Result<Vec<SocketAddr>>> {
        assert_eq!(place, "founder.example:1");
        let mut looked_up = self.looked_up.lock();
        *looked_up += 1;
        let empty = SocketAddr::from(([10, 0, 0, 99], 1));
        let found = match *looked_up {
            1 => Err(io::Error::other("founder.example is not known")),
            2 => Ok(vec![empty]),
            _ => Ok([&[empty], &self.addresses[..]].concat()),
        };
        Box::pin(async move { found })
    }
}

#[test]
fn seed_name_is_resolved_until_an_address_answers() {
    run(async {
        let net = SimNet::default();
        let member = start(1, &net, member_disk(1)).await;
        let addresses = vec![candidate(1).peer];
        let named = FakeDns { net: net.clone(), looked_up: Mutex::default(), addresses };
        let parts = PeerParts { net: Arc::new(named), ..parts(3, &net) };
        let states = Mutex::new(Vec::new());
        let reported = |state: &JoinState| states.lock().push(state.clone());
        let places = ["founder.example:1".to_owned()];
        let joining = join(parts, &places, false, || join_request(3), reported);
        let welcome = timeout(Duration::from_secs(30), joining).await.expect("it is looked up again").unwrap();
        assert_eq!(welcome.topology, member.agreement.current().decided());
        let states = states.into_inner();
        let JoinState::Unreachable(first) = &states[0] else { panic!("{states:?}") };
        assert!(first.contains("founder.example is not known"), "{states:?}");
    });
}

#[test]
fn three_candidates_bootstrap_in_any_start_order() {
    run(async {
        let net = SimNet::default();
        let states: Arc<Mutex<BTreeMap<u8, Vec<JoinState>>>> = Arc::default();
        let mut joining = Vec::new();
        for number in [2, 3] {
            let parts = parts(number, &net);
            let states = Arc::clone(&states);
            joining.push(tokio::task::spawn_local(async move {
                let reported = |state: &JoinState| states.lock().entry(number).or_default().push(state.clone());
                join(parts, &[candidate(1).peer.to_string()], false, || join_request(number), reported).await
            }));
        }
        sleep(Duration::from_secs(1)).await;
        assert!(matches!(states.lock()[&2][..], [JoinState::Unreachable(_)]), "{states:?}");

        let bootstrap = Rc::new(PendingBootstrap::new(candidate(1), 3, MAX_SKEW, env(1, &net, &SimDisk::new(1))));
        let listener = net.listen(candidate(1).peer).await.unwrap();
        let local = Arc::new(LocalIdentity::new(identity(1, None)));
        let acceptor = PeerAcceptor::new(
            Rc::<PendingBootstrap>::clone(&bootstrap),
            local,
            Arc::new(SeededRandom::new(1)),
            Options::default(),
        );
        let stop = CancellationToken::new();
        let serving = tokio::task::spawn_local(Rc::new(acceptor).run(listener, stop.clone()));
        let mut counted = Vec::new();
        let candidates = bootstrap.wait_for_candidates(|present| counted.push(present)).await;
        assert_eq!((counted[0], counted.last().copied(), candidates.len()), (1, Some(3), 3));
        stop.cancel();
        serving.await.unwrap();

        // The founder is a member now, and admits the others.
        let founder = start(1, &net, member_disk(1)).await;
        for joined in joining {
            let welcome = joined.await.unwrap().unwrap();
            assert_eq!(welcome.topology, founder.agreement.current().decided());
        }
        assert!(matches!(states.lock()[&3].last(), Some(JoinState::Waiting { wanted: 3, .. })), "{states:?}");
        let late = join(parts(4, &net), &[candidate(1).peer.to_string()], false, || join_request(4), |_| ()).await;
        let reported = late.expect_err("nobody listens there").to_string();
        assert!(reported.starts_with("10.0.0.1:1: the members cannot reach this node"), "{reported}");
        let strange = PeerParts {
            local: Arc::new(LocalIdentity::new(PeerIdentity { join_secret: SECRET, ..identity(5, None) })),
            ..parts(5, &net)
        };
        let reported = join(strange, &[candidate(1).peer.to_string()], false, || join_request(5), |_| ())
            .await
            .expect_err("another secret");
        assert!(reported.text.contains("cluster-secret"), "{reported}");
    });
}
