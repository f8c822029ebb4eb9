//! Has a node give up damaged data, which the other replicas then supply again.
//!
//! Invariant: of several replicas that begin to salvage a partition together, those with higher numbers give way.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use annulus_base::types::NodeNumber;
use annulus_kv::coordinator::Quarantine;
use annulus_kv::replica::{Damage, Failure, Replica};
use annulus_model::ring::Topology;
use tokio::time::{Instant, sleep};

use crate::wiring::quarantine::turn::SalvagePlan;
use crate::wiring::quarantine::{MonitorState, POLL_MAX, QuarantineMonitor, REPLY_TIMEOUT, leave_no_majority};

/// How long the other members may take to gossip that they know of the quarantine.
const ACKNOWLEDGEMENT_TIMEOUT: Duration = Duration::from_secs(20);
/// An assessment reads the corrupt tables, so it is kept for this long while the salvage waits.
const ASSESSMENT_LIFETIME: Duration = Duration::from_secs(60);

/// The damage that a waiting salvage has found.
pub(super) struct Assessment {
    damage: Damage,
    /// The number of corrupt tables then.
    tables: usize,
    expires: Instant,
}

fn log(error: &Failure) {
    tracing::error!(%error, "cannot rewrite damaged SSTables");
}

impl QuarantineMonitor {
    /// Quarantines the damaged partitions and removes the damaged data, if there is any and nothing holds that up.
    /// Returns `false` if it has failed. Anti-entropy may find another corrupt table afterwards.
    pub(super) async fn salvage(&self, topology: &Topology, state: &mut MonitorState) -> bool {
        let tables = self.replica.engine().damage().len();
        if tables == 0 && !self.replica.large_store().damaged_collections().has_repairable()
            || self.replica.failure().is_some()
        {
            state.assessment = None;
            self.replica.forget_damage();
            return true;
        }
        let is_current = |known: &Assessment| known.tables == tables && Instant::now() < known.expires;
        if let Some(known) = state.assessment.as_ref().filter(|known| is_current(known))
            && !self.may_begin(topology, &self.plan(topology, known.damage.clone()))
        {
            return true;
        }
        let replica = Arc::clone(&self.replica);
        let found = self.result_on_pool(move || replica.assess_damage().inspect_err(log)).await;
        let Some(damage) = found else { return false };
        let plan = self.plan(topology, damage);
        if !self.may_begin(topology, &plan) {
            let expires = Instant::now() + ASSESSMENT_LIFETIME;
            state.assessment = Some(Assessment { damage: plan.damage, tables, expires });
            return true;
        }
        state.assessment = None;
        self.carry_out(&plan, state).await
    }

    fn plan(&self, topology: &Topology, damage: Damage) -> SalvagePlan {
        let me = self.cluster.me();
        let quarantine = self.cluster.quarantine();
        let quarantined = topology.partitions().iter().filter(|placement| quarantine.contains(me, placement));
        SalvagePlan {
            me,
            loss: self.replica.loss_after_salvage(&damage),
            damage,
            quarantined: quarantined.map(|placement| placement.id).collect(),
            waived: self.replica.waived_for_salvage(),
        }
    }

    /// Returns whether nothing holds up `plan`, and publishes the members that do.
    fn may_begin(&self, topology: &Topology, plan: &SalvagePlan) -> bool {
        if leave_no_majority(topology, &BTreeSet::from([plan.me])) {
            return false;
        }
        let wait = plan.wait(topology, &self.read_reports(topology, None), self.cluster.members());
        let may_begin = wait.is_empty();
        self.replica.set_salvage_wait(wait);
        may_begin
    }

    /// Returns `false` if the salvage has failed.
    async fn carry_out(&self, plan: &SalvagePlan, state: &mut MonitorState) -> bool {
        let topology = Arc::clone(&self.cluster.view().topology);
        let before = self.read_reports(&topology, None);
        let was_suspect = self.replica.data_loss().is_some();
        let replica = Arc::clone(&self.replica);
        let damage = plan.damage.clone();
        if !self.on_pool(move || replica.begin_salvage(&damage)).await {
            return false;
        }
        let Some(has_turn) = self.wait_for_turn(plan, &before, state).await else {
            self.finish(was_suspect, state).await;
            return false;
        };
        let replica = Arc::clone(&self.replica);
        let damage = plan.damage.clone();
        // If it finds further damage, the next attempt includes that.
        let is_done =
            !has_turn || self.result_on_pool(move || replica.salvage(&damage).inspect_err(log)).await.is_some();
        self.finish(has_turn || was_suspect, state).await;
        if let Some(loss) = self.replica.data_loss() {
            let absent = plan.waived.iter().filter(|node| !self.cluster.members().is_reachable(**node));
            self.replica.update_repair_progress(loss, |progress| progress.skipped.extend(absent));
        }
        is_done
    }

    /// Starts the repair if the node `may_have_lost` data. Otherwise it counts towards quorums again at once.
    async fn finish(&self, may_have_lost: bool, state: &mut MonitorState) {
        let finish = if may_have_lost { Replica::end_salvage } else { Replica::cancel_salvage };
        loop {
            let replica = Arc::clone(&self.replica);
            if self.on_pool(move || finish(&replica)).await {
                return;
            }
            sleep(REPLY_TIMEOUT).await;
            self.refresh(state).await;
        }
    }

    /// Waits until the reachable members know of this node's quarantine, and returns whether it may go on, or `None` if
    /// they take too long. Any member that has begun a salvage before learning of this one has gossiped its own quarantine
    /// by then. Those with higher numbers give way, so their reports from `before` count.
    async fn wait_for_turn(&self, plan: &SalvagePlan, before: &Quarantine, state: &mut MonitorState) -> Option<bool> {
        let members = self.cluster.members();
        self.refresh(state).await;
        let begun = Instant::now();
        while begun.elapsed() < ACKNOWLEDGEMENT_TIMEOUT {
            sleep(POLL_MAX).await;
            self.refresh(state).await;
            let topology = Arc::clone(&self.cluster.view().topology);
            let mut reports = self.read_reports(&topology, self.replica.data_loss());
            let knows = |node: NodeNumber| reports.known_suspects.get(&node).is_some_and(|it| it.contains(&plan.me));
            let mut others = topology.members().iter().map(|member| member.number).filter(|node| *node != plan.me);
            // Requests that began before the quarantine need time to finish reading.
            if others.all(|node| knows(node) || !members.is_reachable(node)) && begun.elapsed() >= REPLY_TIMEOUT {
                reports.suspects.retain(|node, _| *node < plan.me);
                reports.suspects.extend(before.suspects.range(plan.me..).map(|(node, it)| (*node, it.clone())));
                return Some(plan.wait(&topology, &reports, members).is_empty());
            }
        }
        None
    }
}
