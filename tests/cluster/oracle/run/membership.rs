//! Changes of the members and of the protocol level, while clients work.

use crate::oracle::run::{BACKGROUND_LIMIT, Run};
use crate::sim::faults::{Fault, node_name};

/// The protocol level of the previous release.
const HELD_LEVEL: &str = "cluster_protocol_level:2\r";

fn is_still(ring: &str) -> bool {
    ring.contains("moving-arcs\r\n:0\r\n")
}

impl Run {
    pub(super) fn join(&mut self) {
        let by = self.staying_node();
        let name = format!("\r\n{}\r\n", node_name(self.cluster.join(by)));
        // All moves may pass during one round, so RING need not show any.
        let placements = Vec::from_iter((0..40).map(|key| format!("RING KEY {key}"))).join("\n");
        self.work_until(by, &placements, |replies| replies.contains(&name));
        self.work_until(by, "RING", is_still);
    }

    pub(super) fn replace(&mut self) {
        let victim = if self.rng.one_in(2) { self.executor() } else { self.staying_node() };
        let by = self.cluster.nodes().into_iter().find(|node| *node != victim).unwrap();
        let round = self.begin_round();
        self.start_clients(&round);
        self.advance_up_to(40);
        self.cluster.inject(Fault::Replace(victim, by));
        self.start_clients(&round);
        self.wait_until("the new node serves", |run| {
            run.cluster.try_ask(victim, "PING").is_some_and(|reply| reply == "+PONG\r\n")
        });
        self.start_clients(&round);
        self.end_round(&round, &self.cluster.nodes());
        self.work_until(victim, "RING", is_still);
        self.wait_until("the new node is ready", |run| run.cluster.http_status(victim, "/ready") == Some(200));
    }

    pub(super) fn decommission(&mut self) {
        if self.cluster.nodes().len() <= self.mix.replicas() {
            self.join();
        }
        let victim = if self.rng.one_in(2) { self.executor() } else { self.staying_node() };
        self.leaving = Some(victim);
        let by = self.staying_node();
        let remove = format!("RING REMOVE {}", node_name(victim));
        self.cluster.world.log(&remove);
        self.work_until(by, &remove, |reply| reply == "+OK\r\n");
        self.wait_until("the node exits", |run| {
            if run.rng.one_in(5) {
                run.plain_round();
            }
            run.cluster.world.is_dead(node_name(victim))
        });
        self.cluster.wait_until_ended(victim, BACKGROUND_LIMIT);
        self.leaving = None;
        self.work_until(by, "RING", is_still);
    }

    pub(super) fn regroup(&mut self) {
        let by = self.staying_node();
        if self.cluster.try_ask(by, "INFO cluster").is_some_and(|info| info.contains(HELD_LEVEL)) {
            self.finalize();
        }
        self.cluster.world.log("RING REGROUP");
        self.work_until(by, "RING REGROUP", |reply| reply == "+OK\r\n");
        // The plan counts the moves that have yet to start.
        self.work_until(by, "RING PLAN REGROUP", is_still);
        self.work_until(by, "RING", is_still);
    }

    pub(super) fn expect_held_level(&mut self) {
        let info = self.cluster.ask(0, "INFO cluster");
        assert!(info.contains(HELD_LEVEL), "{info}");
    }

    pub(super) fn finalize(&mut self) {
        let by = self.staying_node();
        self.cluster.world.log("RING FINALIZE");
        self.wait_until("RING FINALIZE succeeds", |run| {
            let round = run.begin_round();
            run.start_clients(&round);
            run.advance_up_to(20);
            let pending = run.cluster.send(by, "RING FINALIZE");
            run.advance_up_to(200);
            run.start_clients(&round);
            let reply = run.cluster.await_reply(&pending);
            run.end_round(&round, &[]);
            reply.is_some_and(|reply| reply == "+OK\r\n")
        });
        self.work_until(by, "INFO cluster", |info| !info.contains(HELD_LEVEL));
    }
}
