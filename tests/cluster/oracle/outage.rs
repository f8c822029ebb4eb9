//! The faults of a round: how each begins and ends.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use annulus_env::sim::{Fault as DiskFault, OperationKind, SimDisk};
use annulus_kv::ledger::Ledger;

use crate::oracle::impairments::Impairment;
use crate::oracle::mix::{Feature, Mix};
use crate::sim::cluster::Cluster;
use crate::sim::faults::{Fault, Rng, node_name};
use crate::sim::machine::{CrashKind, PauseKind};

/// The faults that may come on top of another, on a second node.
pub(crate) const SECOND_FAULTS: [Feature; 4] = [Feature::Kills, Feature::Pauses, Feature::Cuts, Feature::SlowLinks];
const OTHER_FAULTS: &[Feature] = &[
    Feature::PowerLoss,
    Feature::FullDisks,
    Feature::FailingDisks,
    Feature::ClockSteps,
    Feature::Restores,
    Feature::NarrowLinks,
    Feature::GracefulStops,
];
/// The faults that a focused mix does not repeat.
pub(crate) const LONG_FAULTS: [Feature; 7] = [
    Feature::Pairs,
    Feature::Joins,
    Feature::Backlog,
    Feature::Replacements,
    Feature::Decommissions,
    Feature::Finalize,
    Feature::Regroups,
];
/// The faults that have a schedule of their own.
const SCHEDULED_FAULTS: &[Feature] = &[
    Feature::Stalls,
    Feature::SlowWriters,
    Feature::ClosedConnections,
    Feature::Damage,
    Feature::StrandedSets,
    Feature::FileDamage,
    Feature::EarlyCommits,
];
/// Longest time from SHUTDOWN until the process exits.
const STOP_LIMIT: Duration = Duration::from_secs(30);

pub(crate) fn all_faults() -> Vec<Feature> {
    [&SECOND_FAULTS[..], OTHER_FAULTS, &LONG_FAULTS, SCHEDULED_FAULTS].concat()
}

/// One fault of one node.
pub(crate) struct Outage {
    kind: Feature,
    node: usize,
    /// The old data that a restore goes back to.
    snapshot: Option<SimDisk>,
    /// How often the node has exited before.
    exits: usize,
}

impl Outage {
    pub(crate) fn prepare(cluster: &mut Cluster, kind: Feature, node: usize) -> Outage {
        let snapshot = (kind == Feature::Restores).then(|| cluster.world.machine(node_name(node)).copy_disk());
        Outage { kind, node, snapshot, exits: cluster.world.events.count(node_name(node), "ended") }
    }

    pub(crate) fn begin(&mut self, cluster: &mut Cluster, mix: &Mix, rng: &mut Rng) -> Vec<Impairment> {
        let node = self.node;
        let mut impairments = vec![Impairment::Failure, Impairment::Absence(node)];
        let disk = cluster.world.machine(node_name(node)).disk();
        cluster.world.log(&format!("{:?} on {}", self.kind, node_name(node)));
        match self.kind {
            Feature::Kills => cluster.inject(Fault::Die(node, CrashKind::Kill)),
            Feature::PowerLoss => {
                for node in if rng.one_in(3) { cluster.nodes() } else { vec![node] } {
                    cluster.inject(Fault::Die(node, CrashKind::Power));
                    impairments.push(Impairment::Absence(node));
                }
            }
            Feature::Pauses => cluster.inject(Fault::Pause(node, PauseKind::Process)),
            Feature::Cuts | Feature::SlowLinks => self.disturb_links(cluster, rng),
            Feature::FullDisks => disk.set_capacity(Some(disk.used_bytes())),
            Feature::FailingDisks => {
                let failing = rng.pick(&[OperationKind::Write, OperationKind::Sync]);
                disk.fail_where(move |operation| (operation.kind == failing).then_some(DiskFault::Io));
            }
            Feature::ClockSteps => {
                let step_ms = rng.pick(&[-1, 1]) * rng.pick(&[50, 400, 20_000, 86_400_000]);
                cluster.inject(rng.pick(&[Fault::Skew(node, step_ms), Fault::SkewAll(step_ms)]));
                impairments = vec![Impairment::Cluster];
            }
            Feature::Restores => {
                let snapshot = self.snapshot.take().unwrap();
                Ledger::open(Arc::new(snapshot.clone()), Path::new("/data")).unwrap().mark_restored(1).unwrap();
                cluster.inject(Fault::Die(node, CrashKind::Kill));
                cluster.world.machine(node_name(node)).set_disk(snapshot);
                cluster.inject(Fault::Start(node));
                impairments.push(Impairment::Loss(node));
            }
            Feature::NarrowLinks => {
                let factor = if mix.has(Feature::FullMemtables) { 64 } else { 1 };
                cluster.world.network.limit_bandwidth(factor * rng.pick(&[4 << 10, 16 << 10, 64 << 10]));
                impairments = vec![Impairment::Cluster];
            }
            Feature::GracefulStops => {
                cluster.send(node, "SHUTDOWN");
                impairments = vec![Impairment::Absence(node)];
            }
            other => panic!("{other:?} is no fault"),
        }
        impairments
    }

    /// Affects all links of the node, or about half of them, so that the other nodes disagree about it.
    fn disturb_links(&self, cluster: &mut Cluster, rng: &mut Rng) {
        let node = self.node;
        let shape = rng.below(3);
        let is_total = rng.one_in(2);
        for other in cluster.nodes().into_iter().filter(|other| *other != node) {
            let fault = match (self.kind, shape) {
                (Feature::Cuts, 0) => Fault::Cut(node, other),
                (Feature::Cuts, 1) => Fault::CutOneWay(node, other),
                (Feature::Cuts, _) => Fault::CutOneWay(other, node),
                (_, 0) => Fault::Hold(node, other),
                _ => Fault::Delay(node, other, rng.pick(&[3, 10, 30, 200])),
            };
            if is_total || rng.one_in(2) {
                cluster.inject(fault);
            }
        }
    }

    pub(crate) fn await_exit(&self, cluster: &mut Cluster) {
        let name = node_name(self.node);
        cluster.world.advance_until(STOP_LIMIT, |events| events.count(name, "ended") > self.exits);
        if cluster.world.has_ended(name) {
            cluster.inject(Fault::Die(self.node, CrashKind::Kill));
        }
    }

    pub(crate) fn end(self, cluster: &mut Cluster) {
        let disk = cluster.world.machine(node_name(self.node)).disk();
        match self.kind {
            Feature::Pauses => cluster.inject(Fault::GoOn(self.node)),
            Feature::Cuts | Feature::SlowLinks => cluster.inject(Fault::Heal),
            Feature::FullDisks => disk.set_capacity(None),
            Feature::FailingDisks => {
                disk.heal();
                cluster.inject(Fault::Die(self.node, CrashKind::Power));
            }
            Feature::ClockSteps => {
                cluster.inject(Fault::SkewAll(0));
                // A step that a crash keeps from being saved shifts expiry, as it would in Redis.
                cluster.world.advance(Duration::from_millis(1100));
            }
            Feature::NarrowLinks => {
                let drained_at = cluster.world.network.lift_bandwidth_limit();
                cluster.world.advance(drained_at.saturating_sub(cluster.world.elapsed()));
            }
            Feature::GracefulStops => self.await_exit(cluster),
            _ => {}
        }
        for node in cluster.nodes() {
            if cluster.world.is_dead(node_name(node)) {
                cluster.inject(Fault::Start(node));
            }
        }
    }
}
