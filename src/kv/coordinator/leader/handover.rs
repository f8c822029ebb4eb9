//! Leader handover when a new topology puts a different member first among a partition's replicas (`ranking.rs`).
//!
//! The first replica of a key runs its updates, under the key's lock. Members adopt a topology one after another,
//! so two might briefly both be first and update the same old value, which would lose one result. Therefore:
//!
//! - a member that becomes first asks its predecessors whether they have adopted the new topology and finished the work
//!   begun under older ones;
//! - a member that is no longer first starts no new updates: the command is rerouted
//!   ([`crate::replica::Failure::NotFirst`]).
//!
//! A task uses a topology for as long as it holds its [`ClusterView`].
//!
//! Invariant: no task holds a view while it waits here, so two nodes cannot wait for each other.
//! Invariant: a member that does not answer delays others by at most [`HANDOVER_TIMEOUT`]; it is then treated as dead.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use annulus_base::types::{Epoch, NodeNumber};
use annulus_model::causality::Time;
use annulus_model::ring::{PartitionPlacement, Topology};
use futures_util::future::join_all;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use crate::coordinator::cluster::{Cluster, ClusterView};
use crate::coordinator::leader::ranking::first_replica;
use crate::peer::CallContext;
use crate::topology::{TopologyRequest, TopologyResponse};

/// How long to wait for previous leaders.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(1);
/// Pause between two requests, and between two checks for the answer.
const POLL_PAUSE: Duration = Duration::from_millis(1);
/// How long commands routed by an older preference order may still arrive. Longer than any command is in flight.
const STALE_ROUTE_WINDOW: Duration = Duration::from_secs(5);

/// Tracks the previous leaders that this node has to wait for, and the local work that still uses older topologies.
#[derive(Default)]
pub(crate) struct LeaderHandover {
    /// Whether a predecessor has to be asked before any update runs.
    is_pending: AtomicBool,
    state: Mutex<HandoverState>,
}

#[derive(Default)]
struct HandoverState {
    /// Superseded views, kept while a task still uses them.
    old_views: Vec<(Epoch, Weak<ClusterView>)>,
    /// Members that may still be updating partitions that this node leads as of `epoch`.
    predecessors: BTreeSet<NodeNumber>,
    epoch: Epoch,
    is_asking: bool,
}

/// How long the partitions have had their current first replicas.
#[derive(Clone, Default)]
pub(crate) struct OrderAge {
    /// Whether any first replica has changed during this process's lifetime.
    has_changed: bool,
    /// When the current order was first used.
    begun: OnceLock<Instant>,
}

impl OrderAge {
    /// The age for `next`, the topology that follows `view`.
    pub(crate) fn after(view: &ClusterView, next: &Topology) -> OrderAge {
        match first_replicas(view, next).any(|(_, old, new)| old != new) {
            true => OrderAge { has_changed: true, begun: OnceLock::new() },
            false => view.order_age.clone(),
        }
    }

    /// Whether commands routed by the previous order may still arrive.
    fn is_recent(&self) -> bool {
        self.has_changed && self.begun.get_or_init(Instant::now).elapsed() < STALE_ROUTE_WINDOW
    }
}

/// Each partition's placement in `view`, and its first replica there and in `next`.
fn first_replicas<'a>(
    view: &'a ClusterView,
    next: &'a Topology,
) -> impl Iterator<Item = (&'a PartitionPlacement, Option<NodeNumber>, Option<NodeNumber>)> {
    let preferred = next.preferred_leaders();
    let partitions = view.topology.partitions().iter().zip(next.partitions());
    partitions.map(move |(old, new)| (old, first_replica(old, &view.preferred_leaders), first_replica(new, &preferred)))
}

impl LeaderHandover {
    /// Records that `next` will replace `view`. Must be called before any task uses `next`.
    pub(crate) fn prepare(&self, me: NodeNumber, view: &Arc<ClusterView>, next: &Topology) {
        let topology = &view.topology;
        // If epochs were skipped, any replica may have been first in between.
        let is_next = next.epoch().0 == topology.epoch().0 + 1;
        let taken = first_replicas(view, next).filter(|(_, old, new)| *new == Some(me) && *old != Some(me));
        let before =
            taken.flat_map(|(partition, old, _)| partition.nodes().filter(move |node| !is_next || old == Some(*node)));
        let mut state = self.state.lock();
        state.predecessors.extend(before.filter(|node| *node != me && next.member(*node).is_some()));
        state.epoch = next.epoch();
        state.old_views.retain(|(_, view)| view.strong_count() > 0);
        state.old_views.push((topology.epoch(), Arc::downgrade(view)));
        self.is_pending.store(!state.predecessors.is_empty(), Ordering::Release);
    }

    /// Whether a predecessor has to be asked before any update runs.
    #[inline]
    pub(crate) fn is_pending(&self) -> bool {
        self.is_pending.load(Ordering::Acquire)
    }

    /// Whether no task uses a topology older than `epoch` any more.
    fn has_drained(&self, epoch: Epoch) -> bool {
        self.state.lock().old_views.iter().all(|(past, view)| *past >= epoch || view.strong_count() == 0)
    }

    /// Returns the epoch and the predecessors to ask, or `None` if none are left or another task is already asking.
    fn begin_poll(&self) -> Option<(Epoch, BTreeSet<NodeNumber>)> {
        let mut state = self.state.lock();
        if state.predecessors.is_empty() || std::mem::replace(&mut state.is_asking, true) {
            return None;
        }
        Some((state.epoch, state.predecessors.clone()))
    }

    /// Removes the given predecessors, which have drained or timed out as of `epoch`.
    fn end_poll(&self, epoch: Epoch, drained: &[NodeNumber]) {
        let mut state = self.state.lock();
        state.is_asking = false;
        if state.epoch == epoch {
            state.predecessors.retain(|node| !drained.contains(node));
            self.is_pending.store(!state.predecessors.is_empty(), Ordering::Release);
        }
    }
}

impl Cluster {
    /// Whether this node has adopted `epoch` or a later one, and no local task uses an older topology.
    #[must_use]
    pub fn has_drained(&self, epoch: Epoch) -> bool {
        self.view().topology.epoch() >= epoch && self.handover().has_drained(epoch)
    }

    /// Waits until no predecessor runs updates on this node's partitions. The caller must not hold a view.
    pub(crate) async fn await_handover(&self) {
        let begun = Instant::now();
        while self.handover().is_pending() {
            let Some((epoch, before)) = self.handover().begin_poll() else {
                sleep(POLL_PAUSE).await;
                continue;
            };
            // If the waiting command is cancelled, the guard lets another task ask.
            let mut guard = PollGuard { handover: self.handover(), epoch, drained: Vec::new() };
            let is_late = begun.elapsed() >= HANDOVER_TIMEOUT;
            let asked =
                before.iter().map(async |node| (is_late || self.is_peer_drained(*node, epoch).await).then_some(*node));
            guard.drained = join_all(asked).await.into_iter().flatten().collect();
            drop(guard);
            sleep(POLL_PAUSE).await;
        }
    }

    /// Whether `node` has finished the work begun before `epoch`, or is unreachable.
    async fn is_peer_drained(&self, node: NodeNumber, epoch: Epoch) -> bool {
        if !self.is_responsive(node) {
            return true;
        }
        let now = Instant::now();
        let terms = CallContext { epoch, time: Time::ZERO, now, deadline: now + HANDOVER_TIMEOUT };
        match self.members().request(node, &TopologyRequest::Drained(epoch).message(), &terms) {
            Ok(answering) => match answering.await {
                Ok(frame) => TopologyResponse::decode(&frame) != Some(TopologyResponse::Drained(false)),
                Err(_) => true,
            },
            Err(_) => !self.is_reachable(node),
        }
    }

    /// Whether this node may run a partition's updates. It may if it is the first leader candidate, or if the order has
    /// not changed recently and no other node has deposed it.
    pub(crate) fn may_be_leader(&self, view: &ClusterView, placement: &PartitionPlacement, was_deposed: bool) -> bool {
        !(was_deposed || view.order_age.is_recent()) || self.is_first_candidate(placement)
    }
}

/// Ends a poll of the predecessors when dropped.
struct PollGuard<'a> {
    handover: &'a LeaderHandover,
    epoch: Epoch,
    drained: Vec<NodeNumber>,
}

impl Drop for PollGuard<'_> {
    fn drop(&mut self) {
        self.handover.end_poll(self.epoch, &self.drained);
    }
}
