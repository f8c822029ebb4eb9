//! The scaling decisions of one data centre: how long its load has been high or low, which change is in progress, and
//! when the next one may start.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use annulus_base::types::{NodeId, NodeNumber};
use annulus_model::ring::{Member, Topology};

use crate::topology::scaling::blocker::ScalingBlocker;
use crate::topology::scaling::load::DcLoad;
use crate::topology::scaling::{
    AutoscaleMode, AutoscaleRules, ClusterObservation, ScaleInPolicy, ScalingAssessment, ScalingDecision, WantedNodes,
    members_of,
};

/// How long the load must be low before a node is removed, and the minimum cooldown before that, in windows.
const SCALE_IN_WINDOWS: u32 = 10;
/// How long a member must be down before it is replaced, and how long requested nodes may take to arrive, in windows.
const LOST_WINDOWS: u32 = 5;
/// A key with more than this share of a data centre's key accesses limits its throughput.
const HOT_KEY_PERCENT: u128 = 50;

/// The inputs for one decision about one data centre.
pub(super) struct DcView<'a> {
    pub(super) topology: &'a Topology,
    pub(super) observed: &'a ClusterObservation,
    pub(super) rules: &'a AutoscaleRules,
    pub(super) dc: &'a str,
    /// What currently blocks scaling in the whole cluster.
    pub(super) blocker: Option<ScalingBlocker>,
    /// For each down member: since when it is down, and the highest node number at that time.
    pub(super) down: &'a BTreeMap<NodeNumber, (Duration, NodeNumber)>,
}

/// The scaling state of one data centre.
#[derive(Debug, Default)]
pub(super) struct DcScaler {
    /// Since when the load has been too high, and since when it has been low.
    high_since: Option<Duration>,
    low_since: Option<Duration>,
    change: Option<PendingChange>,
    /// The end of the cooldown for adding nodes, and for removing one.
    cooldowns: (Duration, Duration),
    /// Whether the last request for nodes went unfulfilled.
    is_unfulfilled: bool,
    last_kind: Option<DecisionKind>,
}

/// A change in progress.
#[derive(Clone, Copy, Debug)]
struct PendingChange {
    since: Duration,
    target: ChangeTarget,
}

#[derive(Clone, Copy, Debug)]
enum ChangeTarget {
    /// The data centre has this many members.
    Members(u32),
    /// This node is no longer a member.
    Without(NodeId),
}

/// The kind of a decision. A repeat of the same kind is not reported as new.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum DecisionKind {
    /// There is nothing to do but wait.
    Idle,
    Add,
    Remove,
    Replace(NodeNumber),
    /// This member is down, and no replacement has joined.
    Missing(NodeNumber),
    Blocked(ScalingBlocker),
    Unfulfilled,
}

/// A decision before it is published.
struct DraftDecision {
    kind: DecisionKind,
    message: String,
    leaver: Option<NodeId>,
}

impl DraftDecision {
    fn new(kind: DecisionKind, message: String) -> DraftDecision {
        DraftDecision { kind, message, leaver: None }
    }
}

impl DcView<'_> {
    fn member_count(&self) -> u32 {
        members_of(self.topology, self.dc).count() as u32
    }

    /// The members that store data and are not leaving.
    fn data_nodes(&self) -> impl Iterator<Item = &Member> {
        members_of(self.topology, self.dc).filter(|member| member.weight > 0 && !member.is_leaving)
    }

    fn load(&self) -> DcLoad {
        let seen = self.data_nodes().map(|member| self.observed.node(member.number)).filter(|seen| !seen.is_down);
        DcLoad::from_nodes(seen.filter_map(|seen| Some((seen.load?, seen.disk))))
    }

    fn is_limited_by_hot_key(&self, load: &DcLoad) -> bool {
        let up = members_of(self.topology, self.dc).filter(|member| !self.observed.node(member.number).is_down);
        let mut all = 0_u128;
        let mut hot = 0_u128;
        for traffic in up.filter_map(|member| self.observed.traffic.get(&member.number)) {
            let rate = u128::from(traffic.commands_per_second);
            all += rate;
            hot += rate * u128::from(traffic.hot_key_percent);
        }
        hot > all * HOT_KEY_PERCENT && load.has_busy_node() && !load.needs_disk_space()
    }

    fn replicas(&self) -> u32 {
        u32::from(self.topology.replicas_in(self.dc))
    }

    /// The minimum number of data nodes. The replication factor raises it only if autoscaling is on.
    fn min_nodes(&self) -> u32 {
        let copies = self.replicas();
        let least =
            if self.rules.mode == AutoscaleMode::On { self.rules.min_nodes.max(copies) } else { self.rules.min_nodes };
        if self.rules.max_nodes > 0 { least.min(self.rules.max_nodes) } else { least }
    }

    /// The number of nodes that `load` calls for. Spare nodes add disk space, but little capacity for writes, because they make
    /// the batches of every group smaller. A busy data centre therefore completes a group.
    fn nodes_to_add(&self, load: &DcLoad) -> u32 {
        let step = if self.topology.is_grouped() && load.is_busy() { self.replicas() } else { 1 };
        let nodes = self.data_nodes().count() as u32;
        (nodes + load.nodes_to_add()).next_multiple_of(step) - nodes
    }

    /// If exactly one member is down and it is in this data centre, returns it, the time when it went down, and any
    /// node that has since joined its zone.
    fn lost_member(&self) -> Option<(&Member, Duration, Option<&Member>)> {
        if self.down.len() != 1 {
            return None;
        }
        let (node, (since, last)) = self.down.first_key_value()?;
        let lost = members_of(self.topology, self.dc).find(|member| member.number == *node && member.weight > 0)?;
        let takes_its_place = |member: &&Member| member.number > *last && member.zone == lost.zone;
        Some((lost, *since, self.data_nodes().find(takes_its_place)))
    }

    fn node_to_remove(&self) -> Option<&Member> {
        let in_zone = |zone: &str| self.data_nodes().filter(|member| member.zone == zone).count();
        let number = |name: &str| {
            let digits = name.len() - name.trim_end_matches(|letter: char| letter.is_ascii_digit()).len();
            name[name.len() - digits..].parse::<u64>().unwrap_or(0)
        };
        match self.rules.scale_in {
            ScaleInPolicy::Last => self.data_nodes().max_by_key(|member| (in_zone(&member.zone), member.number)),
            ScaleInPolicy::Highest => {
                self.data_nodes().max_by_key(|member| (number(&member.name), Reverse(member.number)))
            }
        }
    }
}

impl DcScaler {
    /// Forgets how long the load has been high or low.
    pub(super) fn reset_measurements(&mut self) {
        (self.high_since, self.low_since) = (None, None);
    }

    pub(super) fn decide(&mut self, view: &DcView<'_>) -> ScalingDecision {
        let load = view.load();
        let since = |is_so: bool, since: Option<Duration>| is_so.then(|| since.unwrap_or(view.observed.now));
        let has_hot_key = view.is_limited_by_hot_key(&load);
        // The load is an average, so it stays high for a while after the key has cooled down.
        self.high_since = since(load.is_high() && !has_hot_key, self.high_since);
        self.low_since = since(load.is_low(), self.low_since);
        let draft = self
            .replace(view)
            .or_else(|| self.track_change(view))
            .or_else(|| self.grow(view, &load))
            .or_else(|| self.shrink(view, &load))
            .or_else(|| has_hot_key.then(|| blocked(view, "added in", ScalingBlocker::HotKey)))
            .unwrap_or_else(|| DraftDecision::new(DecisionKind::Idle, load.describe(load.nodes, "")));
        self.finalise(view, draft)
    }

    fn finalise(&mut self, view: &DcView<'_>, draft: DraftDecision) -> ScalingDecision {
        let DraftDecision { kind, mut message, leaver } = draft;
        let is_on = view.rules.mode == AutoscaleMode::On;
        if !is_on && matches!(kind, DecisionKind::Add | DecisionKind::Remove | DecisionKind::Replace(_)) {
            message.push_str(" (advice: autoscale is not on)");
        }
        let is_new = kind != DecisionKind::Idle && self.last_kind != Some(kind);
        self.last_kind = Some(kind);
        let wanted = WantedNodes::unchanged(view.member_count());
        let wanted = match self.change {
            Some(PendingChange { target: ChangeTarget::Members(members), .. }) => wanted.requesting(members),
            _ if view.rules.scale_in == ScaleInPolicy::Highest => wanted,
            _ => wanted.with_replaced(u32::from(view.lost_member().is_some_and(|(.., by)| by.is_some()))),
        };
        let needs_attention =
            is_on && (self.is_unfulfilled || kind == DecisionKind::Blocked(ScalingBlocker::AtMaximum));
        let status = ScalingAssessment { dc: view.dc.to_owned(), wanted, says: message, is_notice: needs_attention };
        ScalingDecision { status, is_new, leaver: if is_on { leaver } else { None } }
    }

    /// Replaces a lost member with a node that has joined since. Where names are reused, the lost member comes back
    /// under its own name instead.
    fn replace(&mut self, view: &DcView<'_>) -> Option<DraftDecision> {
        let (lost, since, by) = view.lost_member()?;
        let time = LOST_WINDOWS * view.rules.window;
        let is_sustained = view.observed.now.saturating_sub(since) >= time;
        if !is_sustained || lost.is_leaving || view.rules.scale_in == ScaleInPolicy::Highest {
            return None;
        }
        let Member { name, zone, .. } = lost;
        let time = format_duration(time);
        let Some(by) = by else {
            let message =
                format!("{name} has been down for {time}: restart it, or start another node in its zone {zone}");
            return Some(DraftDecision::new(DecisionKind::Missing(lost.number), message));
        };
        let message = format!("{name} has been down for {time}: {}, which joined since, replaces it", by.name);
        self.begin(view, ChangeTarget::Without(lost.id));
        Some(DraftDecision { kind: DecisionKind::Replace(lost.number), message, leaver: Some(lost.id) })
    }

    fn begin(&mut self, view: &DcView<'_>, target: ChangeTarget) {
        if view.rules.mode == AutoscaleMode::On {
            self.change = Some(PendingChange { since: view.observed.now, target });
        }
    }

    /// Tracks the change in progress, and starts the cooldown when it ends.
    fn track_change(&mut self, view: &DcView<'_>) -> Option<DraftDecision> {
        let PendingChange { since, target } = self.change?;
        let now = view.observed.now;
        let window = view.rules.window;
        let members = view.member_count();
        let took = now.saturating_sub(since);
        let wait = |what: String| Some(DraftDecision::new(DecisionKind::Idle, what));
        match target {
            ChangeTarget::Members(asked) if members < asked => {
                let nodes = format_node_count(asked - members);
                if took < LOST_WINDOWS * window {
                    return wait(format!("waiting for {nodes} to join"));
                }
                self.change = None;
                self.is_unfulfilled = true;
                self.cooldowns.0 = now + window * 5 / 3;
                return Some(self.unfulfilled(view));
            }
            // The members did not agree on the removal, so it is decided again.
            ChangeTarget::Without(id) if view.topology.member_by_id(id).is_some_and(|member| !member.is_leaving) => {
                self.change = None;
                return None;
            }
            _ => {}
        }
        if let Some(blocker) = view.blocker {
            return wait(format!("a change is in progress: {}", blocker.describe(view.topology, view.rules.max_nodes)));
        }
        self.cooldowns = (now + (2 * took).max(window * 5 / 3), now + (2 * took).max(SCALE_IN_WINDOWS * window));
        (self.change, self.is_unfulfilled) = (None, false);
        self.reset_measurements();
        None
    }

    fn unfulfilled(&self, view: &DcView<'_>) -> DraftDecision {
        let time = format_duration(LOST_WINDOWS * view.rules.window);
        let message =
            format!("the nodes requested for {} did not join within {time}: is `annulus scaler` running?", view.dc);
        DraftDecision::new(DecisionKind::Unfulfilled, message)
    }

    /// Requests nodes if there are too few.
    fn grow(&mut self, view: &DcView<'_>, load: &DcLoad) -> Option<DraftDecision> {
        let now = view.observed.now;
        let AutoscaleRules { max_nodes: most, window, .. } = *view.rules;
        let members = view.member_count();
        let holders = view.data_nodes().count() as u32;
        let is_sustained = self.high_since.is_some_and(|since| now.saturating_sub(since) >= window);
        // With fewer nodes than replicas, every node stores everything, so an extra node would be just as busy.
        let would_help = holders >= view.replicas();
        let (more, why) = if holders < view.min_nodes() {
            (view.min_nodes() - holders, format!("it has {holders}, and the minimum is {}", view.min_nodes()))
        } else if is_sustained && would_help {
            let more = view.nodes_to_add(load);
            let more = if most == 0 { more } else { more.min(most.saturating_sub(members)) };
            (more, load.describe(load.nodes + more, &format!(" for {}", format_duration(window))))
        } else {
            self.is_unfulfilled &= self.high_since.is_some();
            return None;
        };
        let early = (now < self.cooldowns.0).then_some(ScalingBlocker::Cooldown);
        let full = (more == 0).then_some(ScalingBlocker::AtMaximum);
        if early.is_some() && self.is_unfulfilled {
            return Some(self.unfulfilled(view));
        }
        if let Some(blocker) = view.blocker.or(full).or(early) {
            return Some(blocked(view, "added in", blocker));
        }
        self.begin(view, ChangeTarget::Members(members + more));
        Some(DraftDecision::new(DecisionKind::Add, format!("add {} in {}: {why}", format_node_count(more), view.dc)))
    }

    /// Removes one node if there are too many.
    fn shrink(&mut self, view: &DcView<'_>, load: &DcLoad) -> Option<DraftDecision> {
        let now = view.observed.now;
        let time = SCALE_IN_WINDOWS * view.rules.window;
        let least = view.min_nodes().max(view.replicas());
        let is_sustained = self.low_since.is_some_and(|since| now.saturating_sub(since) >= time);
        if !is_sustained || view.data_nodes().count() as u32 <= least {
            return None;
        }
        let early = (now < self.cooldowns.1).then_some(ScalingBlocker::Cooldown);
        if let Some(blocker) = view.blocker.or(early) {
            return Some(blocked(view, "removed from", blocker));
        }
        let victim = view.node_to_remove()?;
        self.begin(view, ChangeTarget::Without(victim.id));
        let why = load.describe(load.nodes - 1, &format!(" for {}", format_duration(time)));
        let message = format!("remove {} from {}: {why}", victim.name, view.dc);
        Some(DraftDecision { kind: DecisionKind::Remove, message, leaver: Some(victim.id) })
    }
}

fn blocked(view: &DcView<'_>, what: &str, blocker: ScalingBlocker) -> DraftDecision {
    let why = blocker.describe(view.topology, view.rules.max_nodes);
    DraftDecision::new(DecisionKind::Blocked(blocker), format!("no node is {what} {}: {why}", view.dc))
}

fn format_node_count(nodes: u32) -> String {
    if nodes == 1 { "1 node".to_owned() } else { format!("{nodes} nodes") }
}

/// Formats a duration for operators.
fn format_duration(time: Duration) -> String {
    let seconds = time.as_secs();
    if seconds >= 60 && seconds.is_multiple_of(60) { format!("{} min", seconds / 60) } else { format!("{seconds} s") }
}
