//! Autoscaling: measures and gossips this node's load. On the controller, it also decides the desired node count with
//! [`Autoscaler`] and removes a node if there are too many. The cluster never starts nodes itself; it only publishes
//! the desired count.

mod meter;
mod report;

use std::time::Duration;

use annulus_base::types::{NodeId, NodeNumber};
use annulus_config::Settings;
use annulus_env::Effort;
use annulus_kv::gossip::DiskUsage;
use annulus_kv::topology::{
    AutoscaleMode, AutoscaleRules, Autoscaler, ClientTraffic, ClusterObservation, ControllerView, NodeLoad,
    NodeObservation, ScaleInPolicy, controller,
};
use annulus_model::membership::{Key, Liveness, SMALL_CLUSTER_MEMBERS};
use annulus_model::ring::{Member, Topology, TopologyChange};

use crate::autoscale::meter::{LoadMeter, LoadSample};
use crate::autoscale::report::{LoadReport, ScalingDecisions};
use crate::wiring::controller::ControllerTask;

pub(super) use report::status;

/// The number of polls per `autoscale-timeout`, and the minimum and maximum polling interval.
const POLLS_PER_WINDOW: u32 = 18;
const MIN_INTERVAL: Duration = Duration::from_secs(1);
const MAX_INTERVAL: Duration = Duration::from_secs(10);
/// The longest period over which load is measured. A third of `autoscale-timeout` is used if that is shorter.
const MAX_LOAD_WINDOW: Duration = Duration::from_secs(60);
/// The number of recent decisions that are kept.
const MAX_DECISIONS: usize = 10;

#[derive(Clone, Copy, Debug)]
pub(super) struct AutoscaleSettings {
    rules: AutoscaleRules,
    /// The CPU cores against which this node's load is measured, if not all that are available.
    cores: Option<f64>,
}

impl AutoscaleSettings {
    pub(super) fn from_settings(settings: &Settings) -> AutoscaleSettings {
        let count = |name| u32::try_from(settings.count(name)).unwrap_or(u32::MAX);
        let rules = AutoscaleRules {
            mode: match settings.text("autoscale") {
                "off" => AutoscaleMode::Off,
                "on" => AutoscaleMode::On,
                _ => AutoscaleMode::Advise,
            },
            min_nodes: count("autoscale-min"),
            max_nodes: count("autoscale-max"),
            scale_in: if settings.text("autoscale-victim") == "highest" {
                ScaleInPolicy::Highest
            } else {
                ScaleInPolicy::Last
            },
            window: settings.duration("autoscale-patience"),
        };
        let percent = settings.count("autoscale-cpu-percent");
        AutoscaleSettings { rules, cores: (percent > 0).then_some(percent as f64 / 100.0) }
    }
}

/// The autoscaler's state between polls.
#[derive(Default)]
pub(super) struct AutoscaleTask {
    meter: LoadMeter,
    scaling: Autoscaler,
    decided: ScalingDecisions,
    /// The time of the last poll, and the member count at that time.
    last_poll: Option<(Duration, usize)>,
    /// When the last report was published, and whether this node was the controller then.
    published: Option<(Duration, bool)>,
}

impl AutoscaleTask {
    /// Measures and decides if the interval has passed or the member count has changed.
    pub(super) async fn poll(
        &mut self,
        task: &ControllerTask,
        me: NodeNumber,
        (topology, observation): (&Topology, &ControllerView),
    ) {
        let (AutoscaleSettings { rules, cores }, members) = (task.admin.scaling_settings(), topology.members().len());
        let pause = (rules.window / POLLS_PER_WINDOW).clamp(MIN_INTERVAL, MAX_INTERVAL);
        if self.last_poll.is_some_and(|(at, known)| observation.now < at + pause && members == known) {
            return;
        }
        self.last_poll = Some((observation.now, members));
        let effort = task.admin.reactors.effort().unwrap_or_default();
        let cores = cores.map_or(effort.cores, |cores| cores.min(effort.cores));
        let waited = task.admin.replica.engine().stats().stalled.time;
        let reading = LoadSample { at: observation.now, effort: Effort { cores, ..effort }, stalled: waited };
        let Some(load) = self.meter.record(reading, (rules.window / 3).clamp(MIN_INTERVAL, MAX_LOAD_WINDOW)) else {
            return;
        };
        let is_controller = controller(topology, &observation.live) == Some(me);
        let leaver = if is_controller {
            self.decide(task, &rules, (topology, &observe_load(task, topology, (observation.now, load))))
        } else {
            (self.scaling, self.decided) = Default::default();
            None
        };
        let mut report = LoadReport::new(load, &rules, is_controller.then_some(&self.decided));
        report.hot_key_percent = task.admin.hot_keys.hottest_percent(task.admin.env.clock.monotonic());
        // Every node receives every report, so the members of a large cluster publish fewer.
        let is_recent = |(at, was_controller): (Duration, bool)| {
            !was_controller && observation.now < at + task.gossip.report_interval()
        };
        if is_controller || members <= SMALL_CLUSTER_MEMBERS || !self.published.is_some_and(is_recent) {
            self.published = Some((observation.now, is_controller));
            if let Err(error) = task.gossip.set_value(Key::SCALING, &report.encode()) {
                tracing::warn!(%error, "cannot publish this node's load");
            }
        }
        if let Some(leaver) = leaver {
            task.propose(&TopologyChange::Absent(leaver)).await;
        }
    }

    /// Decides the node count of each data centre. Returns the node that must leave, if any.
    fn decide(
        &mut self,
        task: &ControllerTask,
        rules: &AutoscaleRules,
        (topology, cluster_load): (&Topology, &ClusterObservation),
    ) -> Option<NodeId> {
        let decisions = self.scaling.decide(topology, cluster_load, rules);
        for decision in decisions.iter().filter(|decision| decision.is_new) {
            let says = &decision.status.says;
            if decision.status.is_notice {
                tracing::error!("{says}")
            } else {
                tracing::info!("{says}")
            }
            self.decided.decisions.insert(0, (task.admin.env.clock.wall_ms(), says.clone()));
        }
        self.decided.decisions.truncate(MAX_DECISIONS);
        let leaver = decisions.iter().find_map(|decision| decision.leaver);
        self.decided.assessments = decisions.into_iter().map(|decision| decision.status).collect();
        leaver
    }
}

/// Collects the load of all members, including this node.
fn observe_load(task: &ControllerTask, topology: &Topology, (now, own): (Duration, NodeLoad)) -> ClusterObservation {
    let view = task.gossip.view();
    let load_of = |member: &Member| {
        let known = view.node(member.id);
        let load = if member.id == task.me {
            Some(own)
        } else {
            LoadReport::from_gossip(&task.gossip, member).map(|report| report.load)
        };
        let disk = known.and_then(|known| known.measurements.disk.as_ref()).map_or(0, DiskUsage::percent);
        NodeObservation { load, disk, is_down: matches!(view.liveness(member.id), Some(Liveness::Down(_))) }
    };
    let traffic_of = |member: &Member| {
        let commands_per_second = view.node(member.id)?.measurements.load.as_ref()?.commands_per_second;
        let hot_key_percent = LoadReport::from_gossip(&task.gossip, member)?.hot_key_percent;
        Some((member.number, ClientTraffic { commands_per_second, hot_key_percent }))
    };
    let clock = view.clock();
    let is_off = view.nodes().any(|(_, known)| known.clock_skew_ms.is_some_and(|ms| ms != 0));
    ClusterObservation {
        now,
        nodes: topology.members().iter().map(|member| (member.number, load_of(member))).collect(),
        traffic: topology.members().iter().filter_map(traffic_of).collect(),
        misplaced: task.admin.rebalance_progress().0,
        has_clock_skew: is_off || clock.is_skewed || clock.is_skewed_overall,
    }
}
