//! Flow control: slows writers down to the pace of a replica whose flushes or compactions are behind.
//!
//! A quorum does not wait for the slowest replica, so nothing else limits the writes that queue there. Its own clients
//! would time out behind them, and so would everyone's once a second replica falls behind.
//!
//! Such a replica says so in its health report. After each [`Threshold::FlowWindowBytes`] that another node has sent to it, that node
//! holds back its replies to writes until the replica has worked off its queue. Replicas that hang, have a slow disk, or are
//! in another data centre, are not awaited; they get hints.
//!
//! Writes that are stalled nevertheless do not time out while flushes or compaction make progress. A node reports that progress to
//! its peers like that of a transfer (`peer/progress.rs`).
//!
//! Invariant: only replies wait, with no lock held, so no command's outcome depends on this.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use annulus_base::types::NodeNumber;
use futures_util::future::join_all;
use parking_lot::Mutex;
use tokio::time::{Instant, timeout};

use crate::coordinator::cluster::{Cluster, ClusterStats};
use crate::coordinator::leader::health::DiskRank;
use crate::coordinator::leader::{Leader, LeaderRequest};
use crate::thresholds::Threshold;

/// A stall makes a disk count as slow for about this long after its end.
const STALL_AFTERMATH: Duration = Duration::from_secs(11);

/// How many of the bytes sent to a replica it has worked off. Locked while it is being asked.
type Window = Arc<tokio::sync::Mutex<u64>>;

#[derive(Default)]
pub(super) struct FlowControl {
    /// Whether there are any windows.
    is_active: AtomicBool,
    windows: Mutex<BTreeMap<NodeNumber, Window>>,
}

impl Cluster {
    /// When flushes or compaction last made progress while writes were stalled.
    #[must_use]
    pub fn stall_progress(&self) -> Option<Instant> {
        *self.health.stall_progress.lock()
    }

    /// Whether this node's disk is bad for another reason than faster peers, or a stall that makes progress.
    pub(in crate::coordinator) fn may_have_hung_disk(&self) -> bool {
        self.unfit_nodes().is_some_and(|unfit| unfit.disk_rank(self.me()) == DiskRank::Unusable)
            && self.stall_progress().is_none_or(|last| last.elapsed() > STALL_AFTERMATH)
    }

    /// When a transfer to or from any member, or a stall on any, last made progress that this node can use.
    pub(in crate::coordinator) fn last_progress(&self) -> Option<Instant> {
        let view = self.view();
        let paces = view.topology.members().iter().filter_map(|member| self.members().pace_if_reachable(member.number));
        let of_peers = paces.filter_map(|pace| pace.since_progress).min().and_then(|it| Instant::now().checked_sub(it));
        let progress = of_peers.max(self.stall_progress())?;
        (!self.may_have_hung_disk()).then_some(progress)
    }
}

impl Leader {
    /// Replaces the set of members that are behind.
    pub(super) fn set_members_behind(&self, members: impl Iterator<Item = NodeNumber>) {
        let view = self.cluster.view();
        let is_local = |node| view.quorum_topology.dc_of(node) == Some(view.quorum_topology.local());
        let awaited = members.filter(|node| *node != self.cluster.me() && is_local(*node));
        let mut windows = self.flow_control.windows.lock();
        *windows = awaited.map(|node| (node, windows.remove(&node).unwrap_or_default())).collect();
        self.flow_control.is_active.store(!windows.is_empty(), Ordering::Relaxed);
    }

    /// Whether replies to writes have to wait for [`Leader::await_replicas_behind`].
    #[inline]
    #[must_use]
    pub fn has_replicas_behind(&self) -> bool {
        self.flow_control.is_active.load(Ordering::Relaxed)
    }

    /// Waits, for at most `limit`, for the replicas that are behind and have been sent too much.
    pub async fn await_replicas_behind(&self, limit: Duration) {
        let windows = self.flow_control.windows.lock().clone();
        let waits = windows.iter().map(|(node, window)| self.await_window(*node, window));
        drop(timeout(limit, join_all(waits)).await);
    }

    async fn await_window(&self, node: NodeNumber, window: &Window) {
        let cluster = &self.cluster;
        let position = cluster.members().sent_bytes(node);
        let mut drained = window.lock().await;
        let sent = cluster.members().sent_bytes(node);
        // The count restarts if the member's address changes.
        *drained = sent.min(*drained);
        let is_awaited = !cluster.is_hung(node) && !cluster.has_slow_disk(node);
        if position <= *drained + Threshold::FlowWindowBytes.get() as u64 || !is_awaited {
            return;
        }
        ClusterStats::add(&cluster.stats().flow_control_waits, 1);
        self.call_unless_hung(node, &LeaderRequest::DrainWrites, cluster.options().timeout).await;
        *drained = sent;
    }
}
