//! Rounds whose faults and requests follow a schedule, which aims at one part of the protocols.

use std::rc::Rc;
use std::time::Duration;

use crate::oracle::history::{Operation, Outcome};
use crate::oracle::impairments::Impairment;
use crate::oracle::mix::Feature;
use crate::oracle::run::{KEY_IN_FIRST_SLOT, RECOVERY_LIMIT, Run};
use crate::oracle::workload::{slow_script, writes_beside};
use crate::sim::faults::{Fault, Rng, node_name};
use crate::sim::machine::CrashKind;
use crate::sim::net::ip;

const BACKLOG_SCRIPTS: usize = 24;
/// All partitions are due for tombstone collection from the start until about this time.
const FIRST_PURGE_END: Duration = Duration::from_secs(14);
/// By then a SET that has reached a live node has its timestamp: a request timeout.
const TIMESTAMP_DELAY_MS: u64 = 2000;
const CLIENT_PAUSE_MS: i64 = 150;

impl Run {
    /// Holds back the messages to or from a busy leader while the others take over. Its links then resume one by one.
    pub(super) fn stall_round(&mut self) {
        let round = self.begin_round();
        let key = round.workload.borrow().keys().swap_remove(0);
        let victim = if self.rng.one_in(2) { self.executor() } else { self.leader_of(&key) };
        let others = self.cluster.nodes().into_iter().filter(|node| *node != victim);
        let mut links = Vec::from_iter(others.map(|other| [victim, other].map(node_name)));
        self.start_clients(&round);
        self.advance(5);
        self.advance_up_to(40);
        self.impair([Impairment::Failure, Impairment::Absence(victim)]);
        for [victim, other] in links.iter().copied() {
            self.cluster.world.log(&format!("Stalls between {victim} and {other}"));
            match self.rng.below(4) {
                0 => self.cluster.world.hold_one_way(other, victim),
                1 => self.cluster.world.hold_one_way(victim, other),
                _ => self.cluster.world.hold(victim, other),
            }
        }
        self.advance_up_to(900);
        while !links.is_empty() {
            self.start_clients(&round);
            self.advance_up_to(200);
            let [victim, other] = links.swap_remove(self.rng.below(links.len() as u64) as usize);
            self.cluster.world.log(&format!("{victim} and {other} resume"));
            self.cluster.world.heal(victim, other);
        }
        self.end_round(&round, &self.cluster.nodes());
    }

    /// Slows down all links of a leader but one, and sends the writes through it.
    pub(super) fn slow_writer_round(&mut self) {
        let round = self.begin_round();
        let reads = round.workload.borrow().reads();
        let writer = node_name(self.leader_of(reads[0].commands[0].keys()[0]));
        let mut others = Vec::from_iter(self.cluster.nodes().into_iter().map(node_name).filter(|node| *node != writer));
        let near = self.rng.below(others.len() as u64) as usize;
        others.rotate_left(near);
        self.draw_latencies(&[0]);
        for other in &others[1..] {
            self.cluster.world.delay(writer, other, Some(Duration::from_millis(25)));
        }
        for _ in 0..3 {
            let client = Rc::clone(&round).work(writer, Vec::new(), Rng(self.rng.next()));
            self.spawn(client);
        }
        for read in reads.into_iter().take(2) {
            self.spawn(Rc::clone(&round).poll(others.clone(), read));
        }
        self.end_round(&round, &[]);
    }

    /// Queues scripts that together take longer than the ten seconds by which tombstone collection lags.
    pub(super) fn backlog_round(&mut self) {
        if self.mix.has(Feature::Purges) && self.mix.nodes > 3 {
            // Each purge round on the executor advances its clock, which would hide a stale time.
            self.draw_latencies(&[0]);
            self.advance(FIRST_PURGE_END.saturating_sub(self.now()).as_millis() as u64);
        }
        let executor = node_name(self.executor());
        // The executor knows the fences of the keys that it stores, so other keys are the harder case.
        let mut tags = Vec::from_iter((0..80).map(|number| format!("{{q{number}}}")));
        tags.sort_by_cached_key(|tag| self.placement_of(tag).contains(&format!("\r\n{executor}\r\n")));
        // A purge round of many partitions is slow, so a later one on the executor would overtake it.
        tags.truncate(6);
        let round = self.begin_round();
        self.draw_latencies(&[0]);
        self.set_script_time(3500);
        // These use other partitions, because a lock holds up the purge rounds of its partition.
        for script in 0..4 {
            let keys = [format!("first{script}"), format!("second{script}")];
            self.spawn(Rc::clone(&round).send_all(executor, slow_script(&keys)));
        }
        self.advance(300);
        for (script, tag) in tags.iter().cycle().take(BACKLOG_SCRIPTS).enumerate() {
            let keys = [format!("{tag}{script}"), format!("{{{KEY_IN_FIRST_SLOT}}}{script}")];
            let node = if self.rng.one_in(4) { self.random_node() } else { executor };
            self.spawn(Rc::clone(&round).send_all(node, slow_script(&keys)));
        }
        self.advance(10_500);
        self.spawn(Rc::clone(&round).send_all(executor, writes_beside(&tags)));
        self.advance(3000);
        // Slow links make it likely that a key is locked in the middle of a purge round. The script has to be short, or a later
        // round on the executor advances its clock before it writes.
        self.set_script_time(1);
        self.draw_latencies(&[15]);
        self.await_clients(&round, self.now() + RECOVERY_LIMIT);
        self.draw_latencies(&[0]);
        self.end_round(&round, &self.cluster.nodes());
    }

    /// Resets connections to or from a busy node, while its pool is slow, so that it drops requests at their awaits.
    pub(super) fn closing_round(&mut self) {
        let round = self.begin_round();
        let key = round.workload.borrow().keys().swap_remove(0);
        let victim = if self.rng.one_in(4) { self.leader_of(&key) } else { self.executor() };
        let others = Vec::from_iter(self.cluster.nodes().into_iter().filter(|node| *node != victim).map(node_name));
        let pool_delay = Duration::from_millis(self.rng.pick(&[2, 5, 10]));
        self.cluster.world.slow_down(node_name(victim), pool_delay);
        for _ in 0..3 {
            self.start_clients(&round);
            for _ in 0..4 {
                let counts = round.workload.borrow_mut().counting_transactions();
                let client = Rc::clone(&round).send_all(self.rng.pick(&others), counts);
                self.spawn(client);
                self.advance_up_to(8);
            }
            self.advance(10);
            self.advance_up_to(60);
            for other in &others {
                let ends = [*other, node_name(victim)];
                let [client, server] = if self.rng.one_in(5) { [ends[1], ends[0]] } else { ends };
                self.cluster.world.log(&format!("the connection from {client} to {server} breaks"));
                self.cluster.world.network.break_connections(ip(client), ip(server));
            }
            // If the others noticed at once, they would mostly take over before the victim commits anything.
            let delay_ms = self.rng.pick(&[0, 40, 100, 100]);
            self.advance(delay_ms);
            self.cluster.world.network.reset_broken();
            self.await_clients(&round, self.now() + RECOVERY_LIMIT);
            self.advance_up_to(500);
        }
        self.cluster.world.slow_down(node_name(victim), Duration::from_millis(1));
        self.end_round(&round, &self.cluster.nodes());
    }

    /// Kills a node while it replicates SETs, and starts it again after other commands have overwritten their keys.
    pub(super) fn stranded_round(&mut self) {
        let round = self.begin_round();
        let keys = round.workload.borrow_mut().add_strings(6);
        let victim = self.leader_of(&keys[0]);
        let others = Vec::from_iter(self.cluster.nodes().into_iter().filter(|node| *node != victim));
        let sets = round.workload.borrow_mut().lone_sets(&keys);
        self.spawn(Rc::clone(&round).send_all(node_name(victim), sets));
        self.await_clients(&round, self.now() + RECOVERY_LIMIT);
        self.draw_latencies(&[5]);
        let sets = round.workload.borrow_mut().lone_sets(&keys);
        for set in sets {
            self.spawn(Rc::clone(&round).send_all(node_name(victim), vec![set]));
            self.advance(2);
        }
        // Some have then been stored, and are on their way to the other replicas.
        self.advance(6);
        self.advance_up_to(4);
        self.impair([Impairment::Failure, Impairment::Absence(victim)]);
        self.cluster.isolate(victim);
        self.advance(5);
        self.cluster.inject(Fault::Die(victim, CrashKind::Kill));
        self.cluster.inject(Fault::Heal);
        self.advance(TIMESTAMP_DELAY_MS);
        let is_lost_set = |one: &&mut Operation| one.is_unknown_write() && one.request.commands[0].name() == "SET";
        for set in round.history.borrow_mut().iter_mut().filter(is_lost_set) {
            set.outcome = Outcome::Stranded;
            set.return_ms = self.now().as_millis() as i64;
        }
        let overwrites = round.workload.borrow_mut().overwrites(&keys);
        let client = Rc::clone(&round).send_all(node_name(self.rng.pick(&others)), overwrites);
        self.spawn(client);
        self.await_clients(&round, self.now() + RECOVERY_LIMIT);
        self.cluster.inject(Fault::Start(victim));
        self.end_round(&round, &self.cluster.nodes());
    }

    /// Pauses the clients of all nodes, and checks that no write that was sent during the pause has returned before its end.
    pub(super) fn client_pause_round(&mut self) {
        let round = self.begin_round();
        self.set_script_time(0);
        self.start_clients(&round);
        self.advance(5);
        self.advance_up_to(20);
        let node = self.rng.pick(&self.cluster.nodes());
        let mode = self.rng.pick(&["WRITE", "ALL"]);
        let end_ms = self.now().as_millis() as i64 + CLIENT_PAUSE_MS;
        self.cluster.expect_ok(node, &format!("CLIENT PAUSE {CLIENT_PAUSE_MS} {mode}"));
        let paused_ms = self.now().as_millis() as i64;
        self.start_clients(&round);
        self.advance(CLIENT_PAUSE_MS as u64);
        self.end_round(&round, &[]);
        let must_wait = |one: &Operation| match one.request.commands[0].name() {
            "RECEIVE" => false,
            _ => mode == "ALL" || one.request.has_write(),
        };
        let history = round.history.borrow();
        let mut during = history.iter().filter(|one| one.call_ms >= paused_ms && one.latest_ms() < end_ms);
        if let Some(early) = during.find(|one| must_wait(one)) {
            self.fail(&format!("CLIENT PAUSE {mode} from {paused_ms} to {end_ms} did not hold\n{early}"));
        }
    }
}
