//! A round that interrupts early commits: the executor, its replicas and their messages fail between any two steps of one.

use std::rc::Rc;
use std::time::Duration;

use crate::oracle::clients::Round;
use crate::oracle::history::{Form, Request};
use crate::oracle::run::{RECOVERY_LIMIT, Run};
use crate::oracle::workload::Pipeline;
use crate::sim::faults::{Fault, node_name};
use crate::sim::machine::CrashKind;

/// Each runs on the keys X and Y. The first leaves X as it has read it.
const TRANSACTIONS: [&str; 2] = ["COPY X Y REPLACE", "APPEND X t; COPY X Y REPLACE"];

/// The executor, the replica that hears from it best, and another one.
#[derive(Clone, Copy)]
struct Roles {
    executor: usize,
    near: usize,
    far: usize,
}

impl Run {
    pub(super) fn early_commit_round(&mut self) {
        let round = self.begin_round();
        let keys = round.workload.borrow_mut().add_strings(2);
        let commands = self.rng.pick(&TRANSACTIONS).replace('X', &keys[0]).replace(" Y", &format!(" {}", keys[1]));
        let transaction = vec![Request::parse(Form::Multi, &commands)];
        let roles = self.draw_roles(&keys[0]);
        self.draw_latencies(&[0]);
        self.spawn(Rc::clone(&round).send_all(node_name(roles.executor), vec![transaction.clone(); 3]));
        self.await_clients(&round, self.now() + RECOVERY_LIMIT);

        if self.rng.one_in(5) {
            self.lose_unsynced_set(&round, &keys, transaction, roles);
        } else {
            self.race_with_set(&round, &keys, transaction, roles);
        }
        self.cluster.inject(Fault::Heal);
        self.cluster.world.slow_down(node_name(roles.executor), Duration::from_millis(1));
        self.end_round(&round, &self.cluster.nodes());
    }

    fn race_with_set(&mut self, round: &Rc<Round>, keys: &[String], transaction: Pipeline, roles: Roles) {
        let Roles { executor, near, far } = roles;
        self.weaken_links(roles);
        let disk_ms = self.rng.pick(&[1, 30]);
        self.cluster.world.slow_down(node_name(executor), Duration::from_millis(disk_ms));
        let set = round.workload.borrow_mut().lone_sets(&keys[..1]);
        let writer = self.rng.pick(&[executor, near, far]);
        self.spawn(Rc::clone(round).send_all(node_name(writer), set));
        self.advance_up_to(12);
        self.spawn(Rc::clone(round).send_all(node_name(executor), vec![transaction]));
        self.advance(2);
        let longest_ms = self.rng.pick(&[4, 12, 80]);
        self.advance_up_to(longest_ms);

        self.interrupt_commit(roles);
        if self.rng.one_in(2) {
            let read = Request::parse(Form::Plain, &format!("GET {}", keys[1]));
            self.spawn(Rc::clone(round).retry_all(node_name(near), vec![read]));
            self.advance_up_to(1500);
        }
        let absent = self.rng.pick(&[Some(near), Some(near), Some(executor), None]);
        self.read_without(absent, round, keys, roles);
    }

    /// The executor loses power with a SET that the transaction has read, and that only the near replica has on disk. Independent
    /// draws would meet all of that once in thousands of rounds.
    fn lose_unsynced_set(&mut self, round: &Rc<Round>, keys: &[String], transaction: Pipeline, roles: Roles) {
        let Roles { executor, near, far } = roles;
        self.cluster.inject(Fault::Hold(executor, far));
        self.cluster.world.slow_down(node_name(executor), Duration::from_millis(100));
        let set = round.workload.borrow_mut().lone_sets(&keys[..1]);
        self.spawn(Rc::clone(round).send_all(node_name(executor), set));
        self.advance(8);
        self.spawn(Rc::clone(round).send_all(node_name(executor), vec![transaction]));
        self.advance(20);

        self.cluster.inject(Fault::Die(executor, CrashKind::Power));
        self.cluster.inject(Fault::Cut(executor, far));
        self.cluster.world.slow_down(node_name(executor), Duration::from_millis(1));
        self.advance_up_to(1500);
        self.cluster.inject(Fault::Start(executor));
        self.read_without(Some(near), round, keys, roles);
    }

    fn draw_roles(&mut self, key: &str) -> Roles {
        let (executor, placement) = (self.leader_of(key), self.placement_of(key));
        let is_replica = |node: &usize| placement.contains(&format!("\r\n{}\r\n", node_name(*node)));
        let mut others = Vec::from_iter(self.cluster.nodes().into_iter().filter(is_replica));
        others.retain(|node| *node != executor);
        let near = others.swap_remove(self.rng.below(others.len() as u64) as usize);
        Roles { executor, near, far: self.rng.pick(&others) }
    }

    /// Makes the replicas differ in what they hear.
    fn weaken_links(&mut self, Roles { executor, near, far }: Roles) {
        let faults: &[Fault] = match self.rng.below(4) {
            0 => &[Fault::Hold(executor, far)],
            1 => &[Fault::Hold(executor, far), Fault::Hold(near, far)],
            2 => &[Fault::Delay(executor, near, 15), Fault::Delay(executor, far, 15)],
            _ => &[],
        };
        faults.iter().for_each(|fault| self.cluster.inject(*fault));
    }

    fn interrupt_commit(&mut self, Roles { executor, near, far }: Roles) {
        let kind = self.rng.below(5);
        if kind == 4 {
            // The executor still learns of the commit, but its release is lost, and nobody can take over.
            let cuts = [Fault::CutOneWay(executor, near), Fault::CutOneWay(executor, far), Fault::Cut(near, far)];
            cuts.into_iter().for_each(|cut| self.cluster.inject(cut));
            return self.advance_up_to(3000);
        }
        if kind == 0 {
            // The executor waits in vain for answers, while the others take over or not.
            self.cluster.world.log(&format!("{} hears nothing", node_name(executor)));
            [near, far]
                .into_iter()
                .for_each(|node| self.cluster.world.hold_one_way(node_name(node), node_name(executor)));
            return self.advance_up_to(1500);
        }
        self.cluster.inject(Fault::Die(executor, self.rng.pick(&[CrashKind::Power, CrashKind::Kill])));
        // What is still on its way from the dead process is lost.
        self.cluster.inject(Fault::Cut(executor, far));
        if kind == 1 {
            self.cluster.inject(Fault::Release(near, far));
            self.advance_up_to(1000);
        }
        self.cluster.inject(Fault::Start(executor));
    }

    /// Reads the written key and then the other one, through a majority that lacks the replica `absent`.
    fn read_without(&mut self, absent: Option<usize>, round: &Rc<Round>, keys: &[String], roles: Roles) {
        let Roles { executor, near, far } = roles;
        let reads = [1, 0].map(|key| Request::parse(Form::Plain, &format!("GET {}", keys[key])));
        self.cluster.inject(Fault::Heal);
        absent.into_iter().for_each(|node| self.cluster.isolate(node));
        for _ in 0..20 {
            let node = self.rng.pick(&if absent == Some(near) { [executor, far] } else { [near, far] });
            self.spawn(Rc::clone(round).try_all(node_name(node), reads.to_vec()));
            self.advance_up_to(40);
        }
    }
}
