//! Chooses the node that Sentinel clients are sent to: the member that has been serving for the longest time without
//! interruption, preferably in this data centre.
//!
//! Clients that ask several Sentinels expect one answer, and leave a hung node only when another one announces a
//! switch. So all nodes apply the same rule to the same gossiped times. A node that returns has the latest time, and
//! takes no clients back. The choice needs no consensus: every node serves every key, so a disagreement does no harm.
//!
//! ```text
//! gossip value   since when the node serves, in Unix milliseconds, as a little-endian u64; all ones if it does not
//! ```

use std::collections::BTreeSet;
use std::time::Duration;

use annulus_base::types::NodeId;
use annulus_kv::gossip::Gossip;
use annulus_model::membership::Key;
use annulus_model::quorum::ConsistencyLevel;
use annulus_model::ring::Member;
use tokio::time::Instant;

use crate::command::context::Services;

const NOT_SERVING: u64 = u64::MAX;
/// How long a master that was unreachable is passed over after its return. By then it has gossiped a new time, unless
/// only this node had lost it.
const HOLD_DOWN: Duration = Duration::from_secs(10);

/// A member that answers `SENTINEL`.
#[derive(Clone, PartialEq, Eq)]
pub(super) struct Instance {
    pub(super) member: Member,
    pub(super) is_reachable: bool,
    /// Since when it has been serving clients.
    pub(super) since_ms: Option<u64>,
}

impl Instance {
    /// Whether clients may be sent to it.
    pub(super) fn is_up(&self) -> bool {
        self.is_reachable && self.since_ms.is_some()
    }
}

/// The cluster as this node describes it to Sentinel clients.
#[derive(Clone, Default, PartialEq, Eq)]
pub(super) struct Roles {
    /// All members, including this node, except those that have not gossiped yet.
    pub(super) instances: Vec<Instance>,
    /// The master, or `None` while this node is cut off.
    pub(super) master: Option<Instance>,
}

impl Roles {
    /// Returns the instances other than `id`.
    pub(super) fn except(&self, id: NodeId) -> impl Iterator<Item = &Instance> {
        self.instances.iter().filter(move |instance| instance.member.id != id)
    }

    /// Returns the master of a data centre other than `dc` that has lost that role, or its address, in `after`.
    pub(super) fn replaced_remote_master(&self, after: &Roles, dc: &str) -> Option<&Instance> {
        let all: BTreeSet<&str> = self.instances.iter().map(|instance| instance.member.dc.as_str()).collect();
        let mut masters = all.into_iter().filter(|other| *other != dc).filter_map(|other| self.master_in(other));
        masters.find(|old| after.master_in(&old.member.dc).is_none_or(|new| new.member.clients != old.member.clients))
    }

    /// Returns the member of `dc` that the nodes there name.
    fn master_in(&self, dc: &str) -> Option<&Instance> {
        let candidates = self.instances.iter().filter(|it| it.member.dc == dc && it.is_up() && !it.member.is_leaving);
        candidates.min_by_key(|it| (it.since_ms, it.member.number))
    }
}

/// What this node remembers between two choices.
#[derive(Default)]
pub(super) struct MasterChoice {
    /// Since when this node has been serving.
    since_ms: Option<u64>,
    is_stopping: bool,
    /// The last master that was lost, with its time then, and when it was last seen unreachable.
    lost: Option<(NodeId, Option<u64>, Instant)>,
}

impl MasterChoice {
    /// Puts this node behind all others.
    pub(super) fn restart(&mut self) {
        self.since_ms = None;
    }

    /// Excludes this node from now on.
    pub(super) fn stop(&mut self) {
        self.is_stopping = true;
    }

    /// Publishes this node's time and returns the current roles. `previous` is the last master.
    pub(super) fn update(&mut self, services: &Services, gossip: &Gossip, previous: Option<&Instance>) -> Roles {
        let (identity, topology, view) = (services.admin.identity(), services.topology.topology(), gossip.view());
        let is_reachable = |member: &Member| member.id == identity.node_id || view.is_reachable(member.id);
        let has_quorum = has_quorum(services, topology.members(), is_reachable);
        let now_ms = || services.coordinator.replica().clock().hlc_now().wall_ms();
        self.since_ms = (has_quorum && !self.is_stopping).then(|| self.since_ms.unwrap_or_else(now_ms));
        let value = self.since_ms.unwrap_or(NOT_SERVING).to_le_bytes();
        if gossip.value(identity.node_id, Key::SERVING_SINCE).is_none_or(|published| published != value) {
            // Without the value, the other members do not choose this node.
            let _ = gossip.set_value(Key::SERVING_SINCE, &value);
        }
        let instance = |member: &Member| {
            let since_ms = if member.id == identity.node_id {
                self.since_ms
            } else {
                let since_ms = u64::from_le_bytes(*gossip.value(member.id, Key::SERVING_SINCE)?.first_chunk()?);
                (since_ms != NOT_SERVING).then_some(since_ms)
            };
            Some(Instance { member: member.clone(), is_reachable: is_reachable(member), since_ms })
        };
        let instances: Vec<Instance> = topology.members().iter().filter_map(instance).collect();
        if !has_quorum {
            self.lost = None;
            return Roles { instances, master: None };
        }
        let master = self.choose(&instances, previous.map(|master| master.member.id), &identity.dc).cloned();
        Roles { instances, master }
    }

    fn choose<'a>(&mut self, instances: &'a [Instance], previous: Option<NodeId>, dc: &str) -> Option<&'a Instance> {
        let unreachable =
            |id| instances.iter().find(|instance| Some(instance.member.id) == id && !instance.is_reachable);
        if let Some(lost) = unreachable(previous).or_else(|| unreachable(self.lost.map(|(id, ..)| id))) {
            self.lost = Some((lost.member.id, lost.since_ms, Instant::now()));
        }
        let held = self.lost.filter(|(.., at)| at.elapsed() < HOLD_DOWN).map(|(id, since_ms, _)| (id, since_ms));
        instances.iter().filter(|instance| instance.is_up()).min_by_key(|Instance { member, since_ms, .. }| {
            (member.is_leaving, member.dc != dc, held == Some((member.id, *since_ms)), *since_ms, member.number)
        })
    }
}

/// Whether this node reaches a majority of the members on which its default consistency levels depend.
fn has_quorum(services: &Services, members: &[Member], is_reachable: impl Fn(&Member) -> bool) -> bool {
    let dc = &services.admin.identity().dc;
    [services.levels.read().0, services.levels.write().0].into_iter().all(|level| {
        let counted = members.iter().filter(|member| level != ConsistencyLevel::LocalQuorum || member.dc == *dc);
        matches!(level, ConsistencyLevel::One | ConsistencyLevel::LocalOne)
            || 2 * counted.clone().filter(|member| is_reachable(member)).count() > counted.count()
    })
}
