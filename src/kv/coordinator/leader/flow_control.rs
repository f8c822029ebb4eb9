//! Flow control: slows writers down to the pace of a replica whose flushes or compactions are behind.
//!
//! A quorum does not wait for the slowest replica, so nothing else limits the writes that queue there. Its own clients
//! would time out behind them, and so would everyone's once a second replica falls behind.
//!
//! Such a replica says so in its health report. After each [`Threshold::FlowWindowBytes`] that another node has sent to it, that node
//! holds back its replies to writes until the replica has worked off its queue. Replicas that hang, or are in another
//! data centre, are not awaited; they get hints.
//!
//! Invariant: only replies wait, with no lock held, so no command's outcome depends on this.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use annulus_base::types::NodeNumber;
use futures_util::future::join_all;
use parking_lot::Mutex;
use tokio::time::timeout;

use crate::coordinator::cluster::{Cluster, ClusterStats};
use crate::coordinator::leader::LeaderRequest;
use crate::coordinator::leader::in_flight::InFlightWork;
use crate::coordinator::{Coordinator, StallTimer};
use crate::replica::Failure;
use crate::thresholds::Threshold;

/// How many of the bytes sent to a replica it has worked off. Locked while it is being asked.
type Window = Arc<tokio::sync::Mutex<u64>>;

#[derive(Default)]
pub(super) struct FlowControl {
    /// Whether there are any windows.
    is_active: AtomicBool,
    windows: Mutex<BTreeMap<NodeNumber, Window>>,
    /// The writes that wait for this node's store.
    stalled_writes: InFlightWork,
}

impl Cluster {
    fn flow_control(&self) -> &FlowControl {
        &self.leader_state().flow_control
    }

    /// Replaces the set of members that are behind.
    pub(super) fn set_members_behind(&self, members: impl Iterator<Item = NodeNumber>) {
        let view = self.view();
        let is_local = |node| view.quorum_topology.dc_of(node) == Some(view.quorum_topology.local());
        let awaited = members.filter(|node| *node != self.me() && is_local(*node));
        let mut windows = self.flow_control().windows.lock();
        *windows = awaited.map(|node| (node, windows.remove(&node).unwrap_or_default())).collect();
        self.flow_control().is_active.store(!windows.is_empty(), Ordering::Relaxed);
    }

    /// Waits for the writes that are stalled here now.
    pub(super) async fn drain_stalled_writes(&self) {
        self.flow_control().stalled_writes.drain(self.options().timeout).await;
    }
}

impl Coordinator {
    /// Whether replies to writes have to wait for [`Coordinator::await_replicas_behind`].
    #[inline]
    #[must_use]
    pub fn has_replicas_behind(&self) -> bool {
        self.cluster().is_some_and(|cluster| cluster.flow_control().is_active.load(Ordering::Relaxed))
    }

    /// Waits, for at most `limit`, for the replicas that are behind and have been sent too much.
    pub async fn await_replicas_behind(&self, limit: Duration) {
        let Some(cluster) = self.cluster() else { return };
        let windows = cluster.flow_control().windows.lock().clone();
        let waits = windows.iter().map(|(node, window)| self.await_window(cluster, *node, window));
        drop(timeout(limit, join_all(waits)).await);
    }

    async fn await_window(&self, cluster: &Cluster, node: NodeNumber, window: &Window) {
        let position = cluster.members().sent_bytes(node);
        let mut drained = window.lock().await;
        let sent = cluster.members().sent_bytes(node);
        // The count restarts if the member's address changes.
        *drained = sent.min(*drained);
        if position <= *drained + Threshold::FlowWindowBytes.get() as u64 || cluster.is_hung(node) {
            return;
        }
        ClusterStats::add(&cluster.stats().flow_control_waits, 1);
        self.call_unless_hung(cluster, node, &LeaderRequest::DrainWrites, cluster.options().timeout).await;
        *drained = sent;
    }

    /// If the store is stalled, makes flow control wait until `guard` is dropped.
    #[inline]
    pub(in crate::coordinator) fn track_if_stalled(&self, guard: &mut Option<Arc<()>>) {
        if guard.is_none() && self.replica.engine().is_stalled() {
            *guard = self.cluster().map(|cluster| cluster.flow_control().stalled_writes.begin());
        }
    }

    /// Pauses before a write that the store has not admitted is retried. It counts as stalled until `timer` is dropped.
    pub(in crate::coordinator) async fn await_admission(&self, timer: &mut StallTimer) -> Result<(), Failure> {
        self.track_if_stalled(&mut timer.stalled_write);
        timer.wait().await
    }
}
