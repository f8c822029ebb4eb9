//! Which members are unfit to lead: those with a bad disk, and those at either end of a cut link.
//!
//! Each node checks itself (`disk_check.rs`, `disk_comparison.rs`, `link_check.rs`) and publishes a report by gossip. All nodes
//! derive the same order of leaders from the reports (`ranking.rs`). While all is well there are none, and commands read only
//! one flag.
//!
//! Lock order: the reports come before the leaf locks.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use annulus_base::types::{NodeNumber, PartitionId};
use annulus_model::membership::SMALL_CLUSTER_MEMBERS;
use annulus_model::ring::{PartitionPlacement, PreferenceList};
use arc_swap::ArcSwap;
use futures_util::future::{BoxFuture, join3};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, MissedTickBehavior, interval, sleep};

use crate::coordinator::cluster::{Cluster, NodeOrder};
use crate::coordinator::encode;
use crate::coordinator::leader::disk_check::{DiskCheck, DiskState, damage, write_refusal};
use crate::coordinator::leader::disk_comparison::{DiskComparison, SharedProbe};
use crate::coordinator::leader::link_check::{LinkCheck, PROBE_INTERVAL};
use crate::coordinator::leader::{Leader, other_members};

/// How often the disk is checked and, in a small cluster, the reports of the others are read.
const TICK: Duration = Duration::from_millis(100);
/// The most ticks between two readings of the reports.
const MAX_READ_TICKS: usize = 10;

/// What a node publishes about itself, encoded by postcard. Fields are only added at the end.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
struct HealthReport {
    disk: DiskState,
    /// The members that it cannot reach although others can.
    unreachable: BTreeSet<NodeNumber>,
    /// Whether its flushes or compactions are behind (`flow_control.rs`). It still leads.
    is_behind: bool,
}

impl HealthReport {
    fn is_unfit(&self) -> bool {
        self.disk != DiskState::Ok || !self.unreachable.is_empty()
    }
}

type Reports = BTreeMap<NodeNumber, HealthReport>;

/// How fit a member is to lead.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct NodeHealth {
    /// The state of its disk.
    pub disk: DiskState,
    /// The number of live members that it cannot reach, or that cannot reach it.
    pub cut_links: usize,
}

impl NodeHealth {
    /// Whether its disk is full, slow or failing.
    #[must_use]
    pub fn has_bad_disk(self) -> bool {
        self.disk != DiskState::Ok
    }
}

/// How well a disk serves commands, from best to worst.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum DiskRank {
    Good,
    Slow,
    /// It refuses some commands, or lets them time out.
    Unusable,
}

/// The members that are unfit to lead.
#[derive(Default, PartialEq, Eq)]
pub(crate) struct UnfitNodes {
    nodes: BTreeMap<NodeNumber, NodeHealth>,
    /// Those with a slow, hung or failing disk that no majority depends on.
    dispensable: BTreeSet<NodeNumber>,
}

impl UnfitNodes {
    fn from_reports(reports: &Reports) -> UnfitNodes {
        let mut unfit = UnfitNodes::default();
        let mut links = BTreeSet::new();
        for (&node, report) in reports.iter().filter(|(_, report)| report.is_unfit()) {
            unfit.nodes.entry(node).or_default().disk = report.disk;
            links.extend(report.unreachable.iter().map(|&other| [node.min(other), node.max(other)]));
        }
        for node in links.into_iter().flatten() {
            unfit.nodes.entry(node).or_default().cut_links += 1;
        }
        unfit
    }

    pub(super) fn contains(&self, node: NodeNumber) -> bool {
        self.nodes.contains_key(&node)
    }

    pub(super) fn health(&self, node: NodeNumber) -> NodeHealth {
        self.nodes.get(&node).copied().unwrap_or_default()
    }

    pub(in crate::coordinator) fn has_bad_disk(&self, node: NodeNumber) -> bool {
        self.health(node).has_bad_disk()
    }

    pub(super) fn disk_rank(&self, node: NodeNumber) -> DiskRank {
        match self.health(node).disk {
            DiskState::Ok => DiskRank::Good,
            DiskState::Slow => DiskRank::Slow,
            DiskState::Hung | DiskState::Full | DiskState::Failing => DiskRank::Unusable,
        }
    }
}

/// The results of the checks, which [`Leader`] publishes for all users of the cluster.
#[derive(Default)]
pub(in crate::coordinator) struct ClusterHealth {
    has_unfit: AtomicBool,
    unfit: ArcSwap<UnfitNodes>,
    /// See [`Cluster::stall_progress`].
    pub(super) stall_progress: Mutex<Option<Instant>>,
}

#[derive(Default)]
pub(super) struct HealthState {
    /// Only those that report a problem, including this node's.
    reports: Mutex<Reports>,
    /// Why a write was refused since the last check of the disk, if one was.
    refusal: Mutex<Option<DiskState>>,
    /// The result of the comparison with other disks.
    is_slower: AtomicBool,
    /// When that comparison has last come closer to a report.
    pub(super) last_slow_round: Mutex<Option<Instant>>,
    pub(super) probe: SharedProbe,
    is_suppressed: AtomicBool,
}

fn nodes_of(list: &PreferenceList) -> NodeOrder {
    list.iter().map(|replica| replica.node).collect()
}

pub(super) fn is_majority(nodes: &[NodeNumber], is_counted: impl Fn(NodeNumber) -> bool) -> bool {
    2 * nodes.iter().filter(|node| is_counted(**node)).count() > nodes.len()
}

impl Cluster {
    /// Returns `None` if all members are fit.
    #[inline]
    pub(crate) fn unfit_nodes(&self) -> Option<Arc<UnfitNodes>> {
        let state = &self.health;
        state.has_unfit.load(Ordering::Acquire).then(|| state.unfit.load_full())
    }

    /// Whether the disk of `node` is full, slow or failing.
    #[inline]
    pub(in crate::coordinator) fn has_bad_disk(&self, node: NodeNumber) -> bool {
        self.unfit_nodes().is_some_and(|unfit| unfit.has_bad_disk(node))
    }

    /// The names of the live members that report a slow disk, which may include this node.
    #[must_use]
    pub fn names_with_slow_disk(&self) -> Vec<String> {
        let unfit = self.unfit_nodes().unwrap_or_default();
        let slow = unfit.nodes.iter().filter(|(_, health)| matches!(health.disk, DiskState::Slow | DiskState::Hung));
        slow.map(|(node, _)| self.node_name(*node)).collect()
    }

    /// Whether this node is at either end of a cut link.
    pub(in crate::coordinator) fn has_cut_links(&self) -> bool {
        self.unfit_nodes().is_some_and(|unfit| unfit.health(self.me()).cut_links > 0)
    }

    /// Whether the disk of `node`, which may be this one, is not worth waiting for. It is while a majority needs it.
    pub(in crate::coordinator) fn has_slow_disk(&self, node: NodeNumber) -> bool {
        self.unfit_nodes().is_some_and(|unfit| unfit.dispensable.contains(&node))
    }

    /// Like [`Cluster::has_slow_disk`], but only for a disk that may not answer at all.
    pub(in crate::coordinator) fn has_hung_disk(&self, node: NodeNumber) -> bool {
        self.unfit_nodes()
            .is_some_and(|unfit| unfit.dispensable.contains(&node) && unfit.disk_rank(node) == DiskRank::Unusable)
    }

    /// Whether `node` is another member whose process or disk hangs. Repairs leave it out. A disk can stay slow for good, so that
    /// does not count.
    pub(in crate::coordinator) fn is_hung(&self, node: NodeNumber) -> bool {
        node != self.me() && (self.members().pace(node).is_unresponsive() || self.has_hung_disk(node))
    }

    /// Whether this node has a bad disk, and leaves the partition to a majority of replicas with better ones.
    #[inline]
    pub(in crate::coordinator) fn avoids_own_disk(&self, placement: &PartitionPlacement) -> bool {
        self.has_bad_disk(self.me()) && self.avoids_own_disk_among(&nodes_of(&placement.replicas))
    }

    /// Like [`Cluster::avoids_own_disk`], for any set of replicas.
    pub(in crate::coordinator) fn avoids_own_disk_among(&self, nodes: &[NodeNumber]) -> bool {
        let Some(unfit) = self.unfit_nodes() else { return false };
        let own_rank = unfit.disk_rank(self.me());
        is_majority(nodes, |node| unfit.disk_rank(node) < own_rank && self.can_stand_in(node))
    }

    /// Whether `node` answers and, as far as this node knows, counts towards all its quorums.
    pub(in crate::coordinator) fn can_stand_in(&self, node: NodeNumber) -> bool {
        self.is_responsive(node) && !self.quarantine().suspects.contains_key(&node)
    }
}

impl Leader {
    /// Keeps this process from reporting problems, so that tests can have two leaders compete.
    #[doc(hidden)]
    pub fn suppress_health_report(&self) {
        self.health.is_suppressed.store(true, Ordering::Relaxed);
    }

    fn may_report_health(&self) -> bool {
        !self.health.is_suppressed.load(Ordering::Relaxed)
    }

    fn update_own_report(&self, change: impl FnOnce(&mut HealthReport)) {
        let mut reports = self.health.reports.lock();
        let before = reports.get(&self.cluster.me()).cloned().unwrap_or_default();
        let mut report = before.clone();
        change(&mut report);
        if report == before || !self.may_report_health() {
            return;
        }
        self.log_changes(&before, &report);
        if report == HealthReport::default() {
            self.cluster.members().publish_health(&[]);
            reports.remove(&self.cluster.me());
        } else {
            self.cluster.members().publish_health(&encode(&report));
            reports.insert(self.cluster.me(), report);
        }
        self.apply_reports(&reports);
    }

    fn log_changes(&self, before: &HealthReport, report: &HealthReport) {
        match report.disk {
            disk if disk == before.disk => {}
            DiskState::Ok => tracing::info!("this node's disk has recovered; it leads again"),
            disk => tracing::warn!("this node's disk is {}; healthy replicas lead in its place", disk.name()),
        }
        for node in report.unreachable.difference(&before.unreachable) {
            tracing::warn!(
                name = self.cluster.node_name(*node),
                "cannot reach a node that others can reach; they lead instead"
            );
        }
        for node in before.unreachable.difference(&report.unreachable) {
            tracing::info!(name = self.cluster.node_name(*node), "the link to a node no longer counts as cut");
        }
    }

    fn read_reports(&self) {
        let view = self.cluster.view();
        let mut reports = self.health.reports.lock();
        reports.retain(|node, _| *node == self.cluster.me());
        for node in other_members(&view, self.cluster.me()) {
            // A node that is down cannot retract its report.
            if let Some(bytes) = self.cluster.members().health_report(node)
                && let Ok((report, _)) = postcard::take_from_bytes::<HealthReport>(&bytes)
                && !self.cluster.members().is_down(node)
            {
                reports.insert(node, report);
            }
        }
        self.apply_reports(&reports);
    }

    fn apply_reports(&self, reports: &Reports) {
        let state = &self.cluster.health;
        self.set_members_behind(reports.iter().filter(|(_, report)| report.is_behind).map(|(node, _)| *node));
        let has_unfit = reports.values().any(HealthReport::is_unfit);
        if !has_unfit && !state.has_unfit.load(Ordering::Acquire) {
            return;
        }
        let mut unfit = UnfitNodes::from_reports(reports);
        unfit.dispensable = self.dispensable_nodes(&unfit);
        *self.cluster.stats().health.lock() = unfit.health(self.cluster.me());
        state.unfit.store(Arc::new(unfit));
        state.has_unfit.store(has_unfit, Ordering::Release);
        if self.cluster.has_bad_disk(self.cluster.me()) {
            self.drop_avoided_ballots();
        }
    }

    /// With its ballots, this node would go on granting locks as the leader until another one has taken over.
    fn drop_avoided_ballots(&self) {
        let view = self.cluster.view();
        for partition in (0..view.topology.layout().partitions()).map(PartitionId) {
            if self.last_ballot(partition).is_some() && self.cluster.avoids_own_disk(view.placement(partition)) {
                self.set_ballot(partition, None);
            }
        }
    }

    fn dispensable_nodes(&self, unfit: &UnfitNodes) -> BTreeSet<NodeNumber> {
        let is_slow = |node: &NodeNumber| !matches!(unfit.health(*node).disk, DiskState::Ok | DiskState::Full);
        let mut slow: BTreeSet<_> = unfit.nodes.keys().copied().filter(is_slow).collect();
        if slow.is_empty() {
            return slow;
        }
        let live = self.cluster.responsive_peers().into_iter().chain([self.cluster.me()]);
        let usable: BTreeSet<_> = live.filter(|node| self.cluster.can_stand_in(*node)).collect();
        let view = self.cluster.view();
        let lists = view.topology.partitions().iter().flat_map(|it| std::iter::once(&it.replicas).chain(&it.next));
        for nodes in lists.map(nodes_of).chain([NodeOrder::from(view.topology.voters())]) {
            slow.retain(|node| {
                let is_better = |other| usable.contains(&other) && unfit.disk_rank(other) < unfit.disk_rank(*node);
                !nodes.contains(node) || is_majority(&nodes, is_better)
            });
        }
        slow
    }

    /// Keeps this node's report, and its view of the others', up to date. Never returns.
    pub fn run_health_checks(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            join3(self.keep_checking_disk(), self.keep_comparing_disk(), self.keep_checking_links()).await;
        })
    }

    /// Call it when the store has failed a command. Reports at once if it refuses writes, so that no command fails until the
    /// next periodic check, or if it is damaged, which takes a salvage a few seconds to find.
    pub(in crate::coordinator) fn report_store_failure(&self) {
        if let Some(disk) = write_refusal(&self.replica).or_else(|| damage(&self.replica)) {
            self.update_own_report(|report| {
                *self.health.refusal.lock() = Some(disk);
                report.disk = disk;
            });
        }
    }

    async fn keep_checking_disk(&self) {
        let mut check = DiskCheck::default();
        loop {
            let members = self.cluster.view().topology.members().len();
            for _ in 0..members.div_ceil(SMALL_CLUSTER_MEMBERS).clamp(1, MAX_READ_TICKS) {
                sleep(TICK).await;
                let disk = check.run(&self.replica, self.is_promising.load(Ordering::Acquire));
                if check.take_stall_with_progress(&self.replica) >= TICK / 2 {
                    *self.cluster.health.stall_progress.lock() = Some(Instant::now());
                }
                self.update_own_report(|report| {
                    let refusal = self.health.refusal.lock().take();
                    let disk = refusal.map_or(disk, |state| check.record_refusal(state));
                    let is_only_slower = disk == DiskState::Ok && self.health.is_slower.load(Ordering::Relaxed);
                    report.disk = if is_only_slower { DiskState::Slow } else { disk };
                    report.is_behind = check.was_recently_behind();
                });
            }
            self.read_reports();
        }
    }

    async fn keep_comparing_disk(&self) {
        let mut comparison = DiskComparison::default();
        let mut rounds = interval(PROBE_INTERVAL);
        rounds.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            rounds.tick().await;
            self.health.is_slower.store(comparison.run(self).await, Ordering::Relaxed);
        }
    }

    async fn keep_checking_links(&self) {
        let mut check = LinkCheck::default();
        loop {
            sleep(PROBE_INTERVAL).await;
            if self.may_report_health() {
                let unreachable = check.run(self).await;
                self.update_own_report(|report| report.unreachable = unreachable);
            }
        }
    }
}
