//! The end of a held upgrade, while clients work.

use crate::oracle::run::Run;

/// The protocol level of the previous release.
pub(super) const HELD_LEVEL: &str = "cluster_protocol_level:3\r";

impl Run {
    pub(super) fn expect_held_level(&mut self) {
        let info = self.cluster.ask(0, "INFO cluster");
        assert!(info.contains(HELD_LEVEL), "{info}");
    }

    pub(super) fn finalize(&mut self) {
        let by = self.bystander();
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
