//! Turns the gossip state into a view for the rest of the node, emits events for changes, and detects newer topologies.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use annulus_base::types::{Epoch, Incarnation, NodeId};
use annulus_model::membership::{
    ClockReading, ClockSkew, Key, Liveness, Membership, Options, PeerClocks, SMALL_CLUSTER_MEMBERS, ZonedMember,
};
use annulus_model::ring::Topology;

use crate::gossip::{Gossip, GossipEvent, GossipListener, GossipView, NodeMeasurements, NodeView, values};
use crate::replica::TimeSource;

/// The mutable gossip state. Its lock is never held across an await or a call to the listener.
pub(super) struct GossipState {
    pub(super) membership: Membership,
    /// The epoch of this node's topology.
    pub(super) epoch: Epoch,
    me: NodeId,
    /// The members' names.
    names: BTreeMap<NodeId, String>,
    /// Members reported down and not yet back.
    down: BTreeSet<NodeId>,
    /// Other members that were reported reachable and still are.
    reachable: BTreeSet<NodeId>,
    /// Members that were reported to have no password and still have none.
    passwordless: BTreeSet<NodeId>,
    duplicate: Option<Incarnation>,
    /// The peers' clock samples, and the last estimate of this node's skew.
    pub(super) clocks: PeerClocks,
    clock: ClockSkew,
    /// Newly connected members, whose clocks are to be sampled at once, and others with which an exchange is urgent.
    pub(super) newly_connected: BTreeSet<NodeId>,
}

impl GossipState {
    pub(super) fn new(options: Options) -> Self {
        GossipState {
            membership: Membership::new(options, Duration::ZERO),
            epoch: Epoch(0),
            me: options.me,
            names: BTreeMap::new(),
            down: BTreeSet::new(),
            reachable: BTreeSet::new(),
            passwordless: BTreeSet::new(),
            duplicate: None,
            clocks: PeerClocks::default(),
            clock: ClockSkew::default(),
            newly_connected: BTreeSet::new(),
        }
    }

    pub(super) fn set_topology(&mut self, topology: &Topology, now: Duration) {
        // The same zone name in two data centres means two zones.
        let zone = |dc: &str, zone: &str| format!("{dc}/{zone}");
        let members = topology.members();
        let seen = members.iter().map(|member| ZonedMember { id: member.id, zone: zone(&member.dc, &member.zone) });
        let removed: Vec<NodeId> = topology.removed().collect();
        self.membership.set_members(&seen.collect::<Vec<_>>(), &removed, now);
        let is_new = |node: &NodeId| *node != self.me && !self.names.contains_key(node);
        for node in members.iter().map(|member| member.id).filter(is_new) {
            self.membership.connection_closed(node);
        }
        self.names = members.iter().map(|member| (member.id, member.name.clone())).collect();
        self.down.retain(|node| topology.is_member(*node));
        self.reachable.retain(|node| topology.is_member(*node));
        self.clocks.retain(|node| topology.is_member(node));
        self.epoch = topology.epoch();
        // Publish formats before the epoch, so that a node that knows the epoch also knows the formats.
        self.membership.publish_formats();
        if let Err(error) = self.membership.set(Key::EPOCH, &values::encode(Some(&self.epoch))) {
            tracing::warn!(%error, "cannot gossip this node's topology epoch");
        }
    }

    /// Records which members are connected.
    pub(super) fn set_connections(&mut self, connected: &[(NodeId, bool)]) {
        for &(node, is_connected) in connected.iter().filter(|(node, _)| *node != self.me) {
            if is_connected {
                self.membership.connection_opened(node);
            } else {
                self.membership.connection_closed(node);
            }
        }
    }

    fn view(&self, now: Duration) -> GossipView {
        let mut accused = self.membership.accused_members(now);
        let view = |&node| (node, self.node_view(node, accused.remove(&node).unwrap_or(Liveness::Up), now));
        let nodes = self.names.keys().map(view);
        let candidates = self.membership.candidates(now).map(|(node, reported)| (node, reported.to_vec()));
        GossipView {
            nodes: nodes.collect(),
            candidates: candidates.collect(),
            duplicate: self.membership.duplicate(),
            clock: self.clock,
        }
    }

    fn node_view(&self, node: NodeId, liveness: Liveness, now: Duration) -> NodeView {
        let value = |key| self.membership.value(node, key).unwrap_or_default();
        let reported = NodeMeasurements {
            load: values::decode(value(Key::LOAD)),
            disk: values::decode(value(Key::DISK)),
            hints: values::decode(value(Key::HINTS)),
            asks_password: values::decode(value(Key::PASSWORD)),
        };
        NodeView {
            liveness,
            is_reachable: self.membership.is_reachable(node, now),
            phi: self.membership.phi(node, now),
            incarnation: self.membership.incarnation(node),
            epoch: values::decode(value(Key::EPOCH)),
            clock_skew_ms: values::decode(value(Key::CLOCK)),
            addresses: values::decode(value(Key::ADDRESSES)),
            measurements: reported,
        }
    }

    /// Adjusts the node's time to the sampled clocks, and returns events for changes in skew. This node's skew is
    /// published while it exceeds the bound.
    fn update_clocks(&mut self, time: &TimeSource, max_skew: Duration) -> Vec<GossipEvent> {
        let at = time.uptime();
        let own = ClockReading { wall_ms: time.system_time_ms(), time_ms: time.confirmed_ms() };
        let estimate = self.clocks.estimate((at, own), max_skew);
        if self.is_majority(estimate.clocks) {
            time.apply_median(&estimate, at);
        }
        let before = std::mem::replace(&mut self.clock, estimate.skew);
        let ClockSkew { ahead_ms, is_skewed, skew_ms, is_skewed_overall } = self.clock;
        let mut events = Vec::new();
        if is_skewed != before.is_skewed {
            let reported = if is_skewed { values::encode(Some(&ahead_ms)) } else { Vec::new() };
            if let Err(error) = self.membership.set(Key::CLOCK, &reported) {
                tracing::warn!(%error, "cannot gossip this node's clock status");
            }
            events.push(if is_skewed { GossipEvent::ClockSkewed { ahead_ms } } else { GossipEvent::ClockRecovered });
        }
        if is_skewed_overall != before.is_skewed_overall {
            events.push(if is_skewed_overall {
                GossipEvent::ClocksDiverged { skew_ms }
            } else {
                GossipEvent::ClocksAgree
            });
        }
        events
    }

    /// Whether this many clocks are a majority of the members. A single node always uses its own clock.
    pub(super) fn is_majority(&self, clocks: usize) -> bool {
        self.names.len() > 1 && 2 * clocks > self.names.len()
    }

    /// Events for the changes in `view` that were not reported yet.
    pub(super) fn new_events(&mut self, view: &GossipView) -> Vec<GossipEvent> {
        let mut events = Vec::new();
        for (node, known) in view.nodes() {
            match &known.liveness {
                Liveness::Down(accusers) if self.down.insert(node) => {
                    events.push(GossipEvent::Down { node, accusers: accusers.clone() });
                }
                Liveness::Up if self.down.remove(&node) => events.push(GossipEvent::Back { node }),
                // A change in the number of accusers is not an event.
                Liveness::Up | Liveness::Suspected(_) | Liveness::Down(_) => {}
            }
            if !known.is_reachable {
                self.reachable.remove(&node);
            } else if node != self.me && self.reachable.insert(node) {
                events.push(GossipEvent::Reachable { node });
            }
        }
        let open: BTreeSet<NodeId> = view.passwordless_members().collect();
        events.extend(open.difference(&self.passwordless).map(|node| GossipEvent::NoPassword { node: *node }));
        self.passwordless = open;
        if let Some(incarnation) = view.duplicate
            && self.duplicate != view.duplicate
        {
            self.duplicate = view.duplicate;
            events.push(GossipEvent::DuplicateId { incarnation });
        }
        events
    }

    /// The reachable member with the newest topology, if that is newer than this node's.
    fn member_with_newer_topology(&self, view: &GossipView) -> Option<NodeId> {
        let reachable = view.nodes().filter(|(_, known)| known.is_reachable);
        let reported = reachable.filter_map(|(node, known)| known.epoch.map(|epoch| (epoch, node)));
        // In a large cluster the nodes choose different members, so that none has to send the topology to all.
        let is_spread = self.names.len() > SMALL_CLUSTER_MEMBERS;
        let rank =
            |node: NodeId| std::array::from_fn::<u8, 2, _>(|at| if is_spread { node.0[at] ^ self.me.0[at] } else { 0 });
        reported
            .max_by_key(|(epoch, node)| (*epoch, rank(*node), *node))
            .filter(|(epoch, _)| *epoch > self.epoch)
            .map(|(_, node)| node)
    }

    /// Logs an event.
    fn log(&self, event: &GossipEvent) {
        let name = |node: &NodeId| self.names.get(node).cloned().unwrap_or_default();
        match event {
            GossipEvent::Down { node, accusers } => {
                let accusers: Vec<String> = accusers.iter().map(name).collect();
                tracing::warn!(name = name(node), %node, not_heard_by = accusers.join(", "), "a node is down");
            }
            GossipEvent::Back { node } => tracing::info!(name = name(node), %node, "a node is back"),
            GossipEvent::ClockSkewed { ahead_ms } => tracing::error!(
                ahead_ms,
                "this node's clock differs from its peers' by more than max-clock-skew; using their time until it is \
                 corrected"
            ),
            GossipEvent::ClockRecovered => tracing::info!("this node's clock is back within max-clock-skew"),
            GossipEvent::ClocksDiverged { skew_ms } => tracing::warn!(
                apart_ms = skew_ms,
                "the clocks of two nodes differ by more than max-clock-skew; all nodes use the median, but one more \
                 wrong clock could make it unreliable: synchronize the clocks with NTP"
            ),
            GossipEvent::ClocksAgree => tracing::info!("the clocks of all nodes agree again"),
            GossipEvent::NoPassword { node } => tracing::warn!(
                name = name(node),
                %node,
                "a member requires no client password, although others do: anyone can read and delete all keys of the \
                 cluster through it; set requirepass there too"
            ),
            // The connection itself logs this.
            GossipEvent::Reachable { .. } => {}
            GossipEvent::DuplicateId { incarnation } => {
                let node = self.me;
                let new_incarnation = incarnation.0;
                tracing::error!(
                    %node,
                    life = new_incarnation,
                    "another process uses this node's id: its data directory was copied"
                );
            }
        }
    }
}

impl Gossip {
    /// Publishes the current view and emits events for its changes. Called by a single task.
    pub(super) fn publish(&self, listener: &dyn GossipListener) {
        let mut state = self.state.lock();
        let now = self.now();
        let clocks = state.update_clocks(&self.time, self.max_skew);
        let view = self.store_view(&state, now);
        let mut events = state.new_events(&view);
        let ahead = state.member_with_newer_topology(&view);
        events.extend(clocks);
        events.iter().for_each(|event| state.log(event));
        drop(state);
        events.iter().for_each(|event| listener.on_event(event));
        if let Some(node) = ahead {
            listener.on_newer_topology(node);
        }
    }

    /// Builds and stores the current view.
    pub(super) fn store_view(&self, state: &GossipState, now: Duration) -> Arc<GossipView> {
        let view = Arc::new(state.view(now));
        self.view.store(Arc::clone(&view));
        view
    }
}
