//! The last step of a decommission: the node disconnects its clients as at a graceful stop, and only then lets the controller
//! remove it.
//!
//! Invariant: a leaving node has no clients when it reports that it has handed everything over. *Breaks otherwise:* the other
//! members refuse the commands that it coordinates after its removal.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use annulus_frontend::server::{ClientListeners, Lifecycle};
use annulus_model::ring::Topology;
use tokio::time::{sleep, timeout};

use crate::CUT_TIMEOUT;
use crate::admin::NodeAdmin;

const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The clients of a node that may be decommissioned.
pub(super) struct LeaverClients {
    pub(super) listeners: ClientListeners,
    pub(super) lifecycle: Arc<Lifecycle>,
}

impl LeaverClients {
    /// Disconnects them once nothing else keeps the node from leaving. Never returns.
    pub(super) async fn disconnect_after_handover(self, admin: &NodeAdmin) {
        while !has_handed_over(admin) {
            sleep(POLL_INTERVAL).await;
        }
        tracing::info!("this node has handed over its data; closing the connections of its clients");
        self.lifecycle.stop();
        self.listeners.close().await;
        let drain_timeout = admin.current_settings().duration("drain-timeout");
        if timeout(drain_timeout, wait_for_last_client(admin)).await.is_err() {
            self.listeners.kill_connections();
            drop(timeout(CUT_TIMEOUT, wait_for_last_client(admin)).await);
        }
        admin.has_disconnected_clients.store(true, Ordering::Release);
        std::future::pending().await
    }
}

/// Whether the removal of this node has to wait for its clients.
pub(crate) fn waits_for_clients(admin: &NodeAdmin, topology: &Topology) -> bool {
    !is_replaced(admin, topology) && !admin.has_disconnected_clients.load(Ordering::Acquire)
}

/// A node that has been replaced may still take its place back, so it keeps its ports.
fn is_replaced(admin: &NodeAdmin, topology: &Topology) -> bool {
    topology.replacement_of(admin.identity.node_id).is_some()
}

fn has_handed_over(admin: &NodeAdmin) -> bool {
    let topology = admin.agreement.current().topology();
    let me = admin.identity.node_number;
    if !topology.member(me).is_some_and(|member| member.is_leaving) || is_replaced(admin, &topology) {
        return false;
    }
    let has_no_data = admin.anti_entropy_stats().is_some_and(|stats| {
        let moves = stats.moves.lock();
        moves.owns_none && moves.to_hand_over == 0
    });
    has_no_data && !topology.is_log_acceptor(me) && !admin.hints().is_some_and(|hints| hints.has_pending())
}

async fn wait_for_last_client(admin: &NodeAdmin) {
    while admin.registry.count() > 0 {
        sleep(POLL_INTERVAL).await;
    }
}
